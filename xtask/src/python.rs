//! Builds the Python packages: the wheel for users, and an installation for the tests.

use std::env::consts::DLL_EXTENSION;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::{env, fs, io};

use crate::program::{self, run};
use crate::tools;

/// Data directory that maturin looks for next to `pyproject.toml`, named after the module: extra files for the wheel.
const WHEEL_DATA: &str = "bindings/python/bizra._native.data";

/// Binaries included in the wheel.
const BINARIES: [&str; 3] = ["bizra", "bizra-api", "bizra-sandbox"];

const WHEELS: &str = "target/wheels";

/// Builds the optimised wheel into `target/wheels` and smoke-tests it in a clean environment. The wheel includes the
/// binaries, so that `pip install` also provides them on a machine without Rust.
pub(crate) fn wheel() -> Result<(), String> {
    let python = tools::PYTHON.program("python")?;
    let profile = ["--profile", "dist", "--locked"];
    let bin_flags = BINARIES.iter().flat_map(|name| ["--bin", name]);
    run(program::cargo(&["build", "--workspace"]).args(profile).args(bin_flags))?;
    let _ = fs::remove_dir_all(WHEELS);
    // Not run in the package's directory, whose cargo configuration sets another target directory.
    let mut maturin = program::command(&python);
    maturin.args(["-m", "maturin", "build", "--manifest-path", "bindings/python/Cargo.toml"]);
    maturin.args(["--out", WHEELS, "--interpreter"]).arg(&python).args(profile);
    let built = link_binaries(&Path::new(WHEEL_DATA).join("scripts"))
        .map_err(|error| format!("{WHEEL_DATA}: {error}"))
        .and_then(|()| run(&mut maturin));
    // A plain `maturin build` must not include the binaries.
    let _ = fs::remove_dir_all(WHEEL_DATA);
    built?;
    run(program::command("python3").args(["-m", "venv", "--clear", "target/wheel-check"]))?;
    let python = Path::new("target/wheel-check/bin/python");
    let install = ["-m", "pip", "install", "--no-index", "--find-links", WHEELS, "bizra"];
    run(program::command(python).args(install))?;
    run(program::command(python).args(["-I", "bindings/python/tests/smoke.py"]))
}

/// Symlinks the binaries into `scripts`, whose contents maturin packages and pip installs into `bin`.
fn link_binaries(scripts: &Path) -> io::Result<()> {
    fs::create_dir_all(scripts)?;
    for name in BINARIES {
        let program = env::current_dir()?.join("target/dist").join(name);
        let link = scripts.join(name);
        let _ = fs::remove_file(&link);
        symlink(program, link)?;
    }
    Ok(())
}

/// Installs both packages in the environment of their tests, with the extension module of the workspace's dev build.
///
/// maturin is not used here: it selects one package, which changes the features of dependencies, so cargo would compile
/// the whole node a second time after each change.
pub(crate) fn install_for_tests() -> Result<(), String> {
    // xtask is in the same directory as the libraries of the workspace.
    let library = env::current_exe().map_err(|error| error.to_string())?;
    let library = library.with_file_name(format!("lib_native.{DLL_EXTENSION}"));
    let mut python = program::command(tools::PYTHON.program("python")?);
    run(python.args(["xtask/install.py", "bindings"]).arg(library))
}
