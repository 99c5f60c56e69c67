//! Parsing of the command line, with the one-screen overview of `bizra --help` and the former names of commands.

use std::ffi::OsString;

use clap::{Args, Command, CommandFactory, FromArgMatches};

use crate::args::{BizraArgs, CommonArgs};

/// Text of `bizra --help`. Written by hand, because clap cannot group subcommands; a test keeps it complete.
const OVERVIEW: &str = "\
Usage: bizra <COMMAND> [OPTIONS]

Everyday commands:
  serve   Start a node (the server); --lan shares it with your network
  run     Chat with a model, or answer one prompt
  pull    Download a model
  list    List the models that you can run
  ps      List the models that are loaded in memory
  show    Show the details of a model
  stop    Unload a model; --node stops the node itself
  rm      Delete a model
  launch  Start a coding agent on the node's models
  keys    Manage API keys and their quotas

More commands:
  Inference   open, generate, models, providers, engine, documents, patterns
  Monitoring  status, health, top, doctor, usage, requests, findings, why
  Supervisor  actors, chaos, agent
  Proofs      envelope, log, audit, identity, check-endpoint, gates
  Sharing     accounts, secrets, preferences, invite, join, peers, federation
  Setup       reload, token, constitution, backup, restore, completions, man

bizra COMMAND --help explains one; --help-all adds global options, exit codes.
";

/// Subcommands of `bizra federation` that used to be top-level commands, and still work as such.
///
/// They are rewritten before parsing, because clap would offer hidden subcommands in completions and suggestions.
const MOVED_TO_FEDERATION: [&str; 9] =
    ["remove", "rename", "forgive", "compare", "leave", "genesis", "vote", "block", "pool"];

/// Parses a command line, whose first element is the program name.
///
/// # Errors
/// Returns the usage error, or the help or version text to print.
pub(crate) fn parse(mut args: Vec<OsString>) -> Result<BizraArgs, clap::Error> {
    // In `bizra help vote`, the name follows `help`.
    let name_index =
        subcommand_position(&args).map(|index| index + usize::from(args[index] == "help"));
    if let Some(index) = name_index
        && args.get(index).is_some_and(|arg| MOVED_TO_FEDERATION.iter().any(|name| *arg == *name))
    {
        args.insert(index, "federation".into());
    }
    let mut command = BizraArgs::command();
    if !args.iter().any(|arg| arg == "--help-all") {
        command = command.override_help(OVERVIEW);
    }
    BizraArgs::from_arg_matches(&command.try_get_matches_from(args)?)
}

/// Returns the position of the command's name in `args`, after the program name and any global options.
pub(crate) fn subcommand_position(args: &[OsString]) -> Option<usize> {
    let globals = CommonArgs::augment_args(Command::new("bizra")).allow_external_subcommands(true);
    let matches = globals.try_get_matches_from(args).ok()?;
    let trailing_count =
        matches.subcommand()?.1.get_many::<OsString>("").map_or(0, Iterator::count);
    args.len().checked_sub(trailing_count + 1)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn parse_line(line: &str) -> Result<String, String> {
        let parsed = parse(line.split(' ').map(OsString::from).collect());
        parsed.map(|it| format!("{it:?}")).map_err(|it| it.to_string())
    }

    #[test]
    fn credentials_and_texts_may_start_with_a_hyphen() {
        for line in [
            "bizra --token -aB3 status",
            "bizra status --token -aB3",
            "bizra generate hi --stop -aB3",
            "bizra run m --system -aB3",
            "bizra check-endpoint http://localhost/v1 --model m --api-key -aB3",
        ] {
            assert!(parse_line(line).unwrap().contains("-aB3"), "{line}");
        }
    }

    #[test]
    fn the_overview_fits_one_screen_and_lists_exactly_the_commands() {
        let help = parse_line("bizra --help").unwrap_err();
        assert!(help.lines().count() < 24 && help.lines().all(|it| it.len() < 80), "{help}");
        let (everyday, more) = help.split_once("More commands:").unwrap();
        let parse_rows = |text: &str| -> Vec<Vec<String>> {
            let rows = text.lines().filter(|line| line.starts_with("  "));
            rows.map(|it| it.replace(',', "").split_whitespace().map(Into::into).collect())
                .collect()
        };
        let mut listed: BTreeSet<_> =
            parse_rows(everyday).into_iter().map(|it| it[0].clone()).collect();
        listed.extend(parse_rows(more).into_iter().flat_map(|row| row.into_iter().skip(1)));
        let command = BizraArgs::command();
        assert_eq!(listed, command.get_subcommands().map(|it| it.get_name().to_owned()).collect());
        assert!(parse_line("bizra --help-all").unwrap_err().contains("Exit codes:"));
    }

    #[test]
    fn former_names_work_but_are_never_suggested() {
        for line in [
            "remove a",
            "rename a",
            "forgive a",
            "compare a b",
            "leave",
            "genesis",
            "vote admit a",
            "block export",
            "pool balance",
        ] {
            let moved = parse_line(&format!("bizra --data-dir leave federation {line} --json"));
            let former = parse_line(&format!("bizra --data-dir leave {line} --json"));
            assert_eq!(former.unwrap(), moved.unwrap());
        }
        for name in MOVED_TO_FEDERATION {
            let moved = parse_line(&format!("bizra help federation {name}"));
            assert_eq!(parse_line(&format!("bizra help {name}")), moved);
        }
        for typo in ["bizra rem x", "bizra remov x", "bizra rmm x"] {
            assert!(!parse_line(typo).unwrap_err().contains("remove"), "{typo}");
        }
    }
}
