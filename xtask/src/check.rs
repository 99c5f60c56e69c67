//! `cargo xtask check`: formatting, clippy, and the unit tests of the changed crates.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use crate::{format_and_clippy, program, test};

/// Checks what differs from the revision `base`, including untracked files.
pub(crate) fn run(base: &str) -> Result<(), String> {
    let files = git(&["diff", "--name-only", "--no-renames", "-z", base, "--"])?
        + &git(&["ls-files", "--others", "--exclude-standard", "-z"])?;
    format_and_clippy()?;
    let manifests: BTreeSet<_> = files.split('\0').filter_map(manifest_of).collect();
    let manifests = manifests.iter().filter_map(|it| fs::read_to_string(it).ok());
    let packages: Vec<_> =
        manifests.filter_map(|it| Some(format!("package(={})", package_name(&it)?))).collect();
    if packages.is_empty() {
        program::note(&format!("xtask: no crate differs from {base}"));
        return Ok(());
    }
    // The integration tests of the root package take minutes; those of the crates, seconds.
    let filter = format!("({}) - (package(=bizra-omega) & kind(test))", packages.join(" | "));
    program::run(test::nextest()?.args(["--no-tests=pass", "--filterset", &filter]))
}

fn git(arguments: &[&str]) -> Result<String, String> {
    match program::command("git").args(arguments).stderr(Stdio::inherit()).output() {
        Ok(output) if output.status.success() => {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        }
        Ok(output) => Err(format!("git failed with {}", output.status)),
        Err(error) => Err(format!("failed to start git: {error}")),
    }
}

/// Returns the manifest of the package that would contain `file`. Both are relative to the repository.
fn manifest_of(file: &str) -> Option<PathBuf> {
    match file.split('/').collect::<Vec<_>>()[..] {
        [group @ ("crates" | "tools"), name, _, ..] => {
            Some([group, name, "Cargo.toml"].iter().collect())
        }
        ["xtask", ..] => Some("xtask/Cargo.toml".into()),
        ["src" | "web", ..] | ["Cargo.toml"] => Some("Cargo.toml".into()),
        _ => None,
    }
}

fn package_name(manifest: &str) -> Option<&str> {
    Some(manifest.split_once("[package]\nname = \"")?.1.split_once('"')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_selects_its_package() {
        let package = |file| {
            let path = PathBuf::from("..").join(manifest_of(file)?);
            Some(package_name(&fs::read_to_string(path).ok()?)?.to_owned())
        };
        assert_eq!(package("crates/api/src/lib.rs").as_deref(), Some("bizra-api-types"));
        assert_eq!(package("src/http/status.rs").as_deref(), Some("bizra-omega"));
        assert_eq!(package("docs/api.md"), None);
        assert_eq!(package("tools/README.md"), None);
    }
}
