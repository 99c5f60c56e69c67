//! Helpers for running external commands.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs};

use crate::print_stderr;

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

/// Returns the path of the cargo that started xtask.
pub(crate) fn cargo() -> PathBuf {
    env::var_os("CARGO").unwrap_or_else(|| "cargo".into()).into()
}

/// Prints the command and runs it in `dir`.
pub(crate) fn run(program: &Path, arguments: &[&str], dir: &Path) -> Result<(), String> {
    let name = program.display();
    print_stderr(&format!("$ {name} {}", arguments.join(" ")), ExitCode::SUCCESS);
    match command(program).args(arguments).current_dir(dir).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{name} failed with {status}")),
        Err(error) => Err(format!("failed to start {name}: {error}")),
    }
}

/// Returns the interpreter of the virtual environment at `venv_dir`. Recreates the environment and installs `packages`
/// unless it was built with the same `cache_key`.
pub(crate) fn ensure_venv(
    venv_dir: &str,
    cache_key: &str,
    packages: &[&str],
) -> Result<PathBuf, String> {
    let venv_dir = env::current_dir().map_err(|error| error.to_string())?.join(venv_dir);
    let (python, stamp_file) = (venv_dir.join("bin/python"), venv_dir.join("ready"));
    if fs::read_to_string(&stamp_file).is_ok_and(|stored_key| stored_key == cache_key) {
        return Ok(python);
    }
    let cwd = Path::new(".");
    run(Path::new("python3"), &["-m", "venv", "--clear", &venv_dir.display().to_string()], cwd)?;
    // Most installed modules are never imported, and compiling them all takes minutes.
    let pip = ["-m", "pip", "--disable-pip-version-check", "install", "--no-input", "--no-compile"];
    run(&python, &[&pip[..], packages].concat(), cwd)?;
    fs::write(&stamp_file, cache_key).map_err(|error| error.to_string())?;
    Ok(python)
}

/// Runs the Python unittest cases `names` (all if empty) in `dir` against the built binaries, with extra environment
/// `variables`.
pub(crate) fn unittest(
    dir: &str,
    names: &[&str],
    variables: &[(&str, &Path)],
) -> Result<(), String> {
    // The xtask binary is in the same directory as the node's binaries.
    let xtask_exe = env::current_exe().map_err(|error| error.to_string())?;
    let mut python = command("python3");
    python.args(["-B", "-m", "unittest", "--verbose"]).args(names).current_dir(dir);
    python.envs(variables.iter().copied()).env("BIZRA_TEST_PROGRAMS", xtask_exe.with_file_name(""));
    match python.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!("the tests in {dir} failed")),
        Err(error) => Err(format!("failed to start python3: {error}")),
    }
}
