//! `cargo xtask check`: formatting, clippy, and the unit tests of the changed crates.

use std::collections::BTreeSet;
use std::env;
use std::path::{Path, PathBuf};
use std::process::{ExitCode, Stdio};

use crate::{format_and_clippy, print_stderr, program, workspace_step};

/// Checks what differs from the revision `base`, including untracked files.
pub(crate) fn run(base: &str) -> Result<(), String> {
    let git = Path::new("git");
    let files = capture_stdout(git, &["diff", "--name-only", "--no-renames", "-z", base, "--"])?
        + &capture_stdout(git, &["ls-files", "--others", "--exclude-standard", "-z"])?;
    format_and_clippy().iter().try_for_each(crate::run)?;
    let root = env::current_dir().map_err(|error| error.to_string())?;
    let changed: BTreeSet<_> =
        files.split('\0').filter_map(package_of).map(|it| root.join(it)).collect();
    if changed.is_empty() {
        print_stderr(&format!("xtask: no crate differs from {base}"), ExitCode::SUCCESS);
        return Ok(());
    }
    // `--package` would change the features of dependencies and compile them again, so build the workspace
    // and pick the test binaries.
    let build = workspace_step(
        "test",
        &["--tests", "--no-run", "--message-format", "json-render-diagnostics"],
    );
    for (package, executable) in
        capture_stdout(&program::cargo(), &build.args)?.lines().filter_map(parse_test_binary)
    {
        // The integration tests of the root package take minutes; those of the crates, seconds.
        let name = executable.file_name().unwrap_or_default().to_string_lossy();
        if changed.contains(&package) && (package != root || name.starts_with("bizra_omega-")) {
            program::run(&executable, &["--quiet"], &package)?;
        }
    }
    Ok(())
}

fn capture_stdout(name: &Path, arguments: &[&str]) -> Result<String, String> {
    match program::command(name).args(arguments).stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(output) => Err(format!("{} failed with {}", name.display(), output.status)),
        Err(error) => Err(format!("failed to start {}: {error}", name.display())),
    }
}

/// Returns the directory of the package that contains `file`. Both are relative to the repository.
fn package_of(file: &str) -> Option<PathBuf> {
    match file.split('/').collect::<Vec<_>>()[..] {
        [group @ ("crates" | "tools"), name, _, ..] => Some([group, name].iter().collect()),
        ["xtask", ..] => Some("xtask".into()),
        ["src", ..] | ["Cargo.toml"] => Some(PathBuf::new()),
        _ => None,
    }
}

/// Parses a cargo JSON message into package directory and executable, if it describes a test binary.
fn parse_test_binary(message: &str) -> Option<(PathBuf, PathBuf)> {
    let path_field = |key: &str| {
        Some(Path::new(message.split_once(&format!("\"{key}\":\""))?.1.split_once('"')?.0))
    };
    let is_test = message.split_once("\"profile\":")?.1.contains("\"test\":true");
    is_test.then_some((
        path_field("manifest_path")?.parent()?.into(),
        path_field("executable")?.into(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_selects_its_package() {
        assert_eq!(package_of("crates/store/src/wal.rs"), Some("crates/store".into()));
        assert_eq!(package_of("src/http/status.rs"), Some("".into()));
        assert_eq!(package_of("docs/api.md"), None);
        assert_eq!(package_of("tools/README.md"), None);
    }

    #[test]
    fn only_programs_built_as_tests_are_run() {
        let message = |is_test| {
            format!(
                r#"{{"manifest_path":"/a/Cargo.toml","target":{{"test":true}},"profile":{{"test":{is_test}}},"executable":"/t/x"}}"#
            )
        };
        assert_eq!(parse_test_binary(&message(true)), Some(("/a".into(), "/t/x".into())));
        assert_eq!(parse_test_binary(&message(false)), None);
    }
}
