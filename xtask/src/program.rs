//! Helpers for running external commands.

use std::env;
use std::ffi::OsStr;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::Command;

/// Cargo flags shared by every dev build. Other flags would change dependency features and force a rebuild.
pub(crate) const WORKSPACE_FLAGS: [&str; 3] = ["--workspace", "--all-features", "--locked"];

/// Creates a command without the package variables that cargo sets for xtask. Some build scripts track them and would
/// rerun whenever cargo is started in a different way.
pub(crate) fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        let is_package_variable =
            |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
        if name.to_str().is_some_and(is_package_variable) {
            command.env_remove(name);
        }
    }
    command
}

/// Creates a command of the cargo that started xtask.
pub(crate) fn cargo(arguments: &[&str]) -> Command {
    let mut cargo = command(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(arguments);
    cargo
}

/// Creates the command `cargo SUBCOMMAND` for the whole workspace.
pub(crate) fn workspace(subcommand: &str, arguments: &[&str]) -> Command {
    cargo(&[&[subcommand], &WORKSPACE_FLAGS[..], arguments].concat())
}

/// Prints the command and runs it.
///
/// # Errors
/// If it cannot be started, or exits with a status other than 0.
pub(crate) fn run(command: &mut Command) -> Result<(), String> {
    let name = Path::new(command.get_program()).file_name().unwrap_or_default().to_owned();
    let words = [&*name].into_iter().chain(command.get_args()).map(OsStr::to_string_lossy);
    note(&format!("$ {}", words.collect::<Vec<_>>().join(" ")));
    match command.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{} failed with {status}", name.display())),
        Err(error) => Err(format!("failed to start {}: {error}", name.display())),
    }
}

/// Prints a line to standard error, like cargo.
pub(crate) fn note(text: &str) {
    let _ = writeln!(io::stderr().lock(), "{text}");
}
