//! `bizra completions` and `bizra man`: shell completions and manual pages, generated from the clap definitions.

use std::io;
use std::path::PathBuf;

use bizra_terminal::args::NodeArgs;
use bizra_terminal::error::CliError;
use clap::{Args, Command, CommandFactory, ValueEnum};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::args::BizraArgs;
use crate::commands::CommandOutputStreams;

/// Binary to generate completions or manual pages for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DocumentedBinary {
    /// The command-line client
    Bizra,
    /// The node server
    BizraApi,
}

impl DocumentedBinary {
    fn clap_command(self) -> Command {
        match self {
            Self::Bizra => BizraArgs::command(),
            Self::BizraApi => NodeArgs::command(),
        }
    }
}

/// Arguments of `bizra completions`.
#[derive(Debug, Args)]
pub(super) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
    /// Binary to generate completions for
    #[arg(long, default_value = "bizra")]
    program: DocumentedBinary,
}

/// Arguments of `bizra man`.
#[derive(Debug, Args)]
pub(super) struct ManArgs {
    /// Write one man page for each command of bizra and bizra-api into this directory
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Binary whose manual page to print
    #[arg(long, default_value = "bizra", conflicts_with = "out")]
    program: DocumentedBinary,
}

/// Prints a completion script.
///
/// # Errors
/// Fails if the script cannot be written.
pub(super) fn print_completions(
    args: &CompletionsArgs,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let mut command = args.program.clap_command();
    let name = command.get_name().to_owned();
    // Buffer the script, because `clap_complete` panics on write errors.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, name, &mut script);
    output.out.write_all(&script)?;
    output.out.flush()?;
    Ok(0)
}

/// Prints a manual page, or writes all of them.
///
/// # Errors
/// Fails if a page cannot be written.
pub(super) fn output_man_pages(
    args: ManArgs,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let Some(dir) = args.out else {
        output.out.write_all(&render_page(args.program.clap_command())?)?;
        output.out.flush()?;
        return Ok(0);
    };
    std::fs::create_dir_all(&dir).map_err(|error| man_page_write_error(&dir, &error))?;
    for program in DocumentedBinary::value_variants() {
        let command = program.clap_command();
        clap_mangen::generate_to(command, &dir)
            .map_err(|error| man_page_write_error(&dir, &error))?;
    }
    Ok(0)
}

fn render_page(command: Command) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    Man::new(command).render(&mut page)?;
    Ok(page)
}

fn man_page_write_error(dir: &std::path::Path, error: &io::Error) -> CliError {
    CliError::Usage(format!("{}: {error}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Visits a command and all its subcommands, each with its full command path.
    fn walk(command: &Command, path: &str, visit: &mut dyn FnMut(&str, &Command)) {
        let path = format!("{path} {}", command.get_name());
        visit(path.trim_start(), command);
        for command in command.get_subcommands().filter(|it| it.get_name() != "help") {
            walk(command, &path, visit);
        }
    }

    fn visit_all_commands(visit: &mut dyn FnMut(&str, &Command)) {
        for program in DocumentedBinary::value_variants() {
            let mut command = program.clap_command();
            command.build();
            walk(&command, "", visit);
        }
    }

    #[test]
    fn every_command_and_argument_has_help() {
        let mut missing = Vec::new();
        let mut command_count = 0;
        visit_all_commands(&mut |path, command| {
            command_count += 1;
            if command.get_about().is_none_or(|about| about.to_string().trim().is_empty()) {
                missing.push(path.to_owned());
            }
            for argument in command.get_arguments() {
                let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
                if help.trim().is_empty() {
                    missing.push(format!("{path}: {}", argument.get_id()));
                }
                // Help texts appear in lists, so they must not end in a period.
                if help.ends_with('.') {
                    missing.push(format!("{path}: {}: full stop", argument.get_id()));
                }
            }
        });
        assert!(command_count > 30, "{command_count}");
        assert_eq!(missing, Vec::<String>::new());
    }

    #[test]
    fn man_pages_list_their_subcommands() {
        visit_all_commands(&mut |path, command| {
            let text = String::from_utf8(render_page(command.clone()).unwrap()).unwrap();
            assert!(text.contains(".SH NAME") && text.contains(".SH SYNOPSIS"), "{path}: {text}");
            for subcommand in command.get_subcommands().filter(|it| it.get_name() != "help") {
                let name = subcommand.get_name().replace('-', "\\-");
                assert!(text.contains(&name), "{path}: no {name} in {text}");
            }
        });
    }

    #[test]
    fn every_shell_completes_every_command() {
        for program in DocumentedBinary::value_variants() {
            for shell in Shell::value_variants() {
                let mut command = program.clap_command();
                let name = command.get_name().to_owned();
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut command, name, &mut script);
                let script = String::from_utf8(script).unwrap();
                for subcommand in command.get_subcommands() {
                    assert!(
                        script.contains(subcommand.get_name()),
                        "{shell}: {}",
                        subcommand.get_name()
                    );
                }
                assert!(script.contains("data-dir"), "{shell}");
            }
        }
    }
}
