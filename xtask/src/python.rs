//! Builds the Python packages and tests the builds in a dedicated virtual environment in cargo's target directory.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use crate::program::{self, run};
use crate::unless_skipped;

/// Directory for the virtual environment and the test wheels.
const WORK_DIR: &str = "target/python";

/// Test requirements, including transitive dependencies.
const REQUIREMENTS: &str = "bindings/python/tests/requirements.txt";

const BINDINGS: &str = "bindings/python";

/// Data directory that maturin looks for next to `pyproject.toml`, named after the module: extra files for the wheel.
const WHEEL_DATA: &str = "bizra._native.data";

/// Binaries included in the wheel.
const BINARIES: [&str; 3] = ["bizra", "bizra-api", "bizra-sandbox"];

/// Directory of the pure-Python package.
const SOVEREIGN: &str = "bindings/sovereign";

/// Runs all tests of the packages against a wheel built in the dev profile, which reuses cargo's artifacts. If Python
/// or its packages are unavailable, reports that the tests were skipped; in CI that is a failure.
pub(crate) fn test() -> Result<(), String> {
    unless_skipped("the tests of the Python packages", ensure_test_venv())?
        .map_or(Ok(()), |python| run_tests(&python))
}

/// Builds the optimised wheel into `target/wheels` and smoke-tests it in a clean environment. The wheel includes the
/// binaries, so that `pip install` also provides them on a machine without Rust.
pub(crate) fn wheel() -> Result<(), String> {
    let (python, cwd, dir) = (ensure_test_venv()?, Path::new("."), Path::new(BINDINGS));
    let profile = ["--profile", "dist", "--locked"];
    let bin_flags: Vec<_> = BINARIES.iter().flat_map(|name| ["--bin", name]).collect();
    run(&program::cargo(), &[&["build", "--workspace"], &profile[..], &bin_flags].concat(), cwd)?;
    let data = dir.join(WHEEL_DATA);
    let wheel = link_binaries(&data.join("scripts"))
        .map_err(|error| format!("{}: {error}", data.display()))
        .and_then(|()| build_wheel(&python, "target/wheels", &profile));
    // The test wheels must not include the binaries.
    let _ = fs::remove_dir_all(&data);
    let (wheel, clean_venv) = (wheel?, format!("{WORK_DIR}/clean"));
    let _ = fs::remove_dir_all(&clean_venv);
    let python = program::ensure_venv(&clean_venv, &wheel, &["--no-index", &wheel])?;
    run(&python, &["-I", "bindings/python/tests/smoke.py"], cwd)
}

/// Symlinks the binaries into `scripts`, whose contents maturin packages and pip installs into `bin`.
fn link_binaries(scripts: &Path) -> io::Result<()> {
    fs::create_dir_all(scripts)?;
    for name in BINARIES {
        let (program, link) =
            (env::current_dir()?.join("target/dist").join(name), scripts.join(name));
        let _ = fs::remove_file(&link);
        symlink(program, link)?;
    }
    Ok(())
}

fn run_tests(python: &Path) -> Result<(), String> {
    let cwd = Path::new(".");
    let options =
        ["--profile", "dev", "--locked", "--features", "like-tests", "--auditwheel", "skip"];
    let wheel = build_wheel(python, &format!("{WORK_DIR}/wheels"), &options)?;
    let pip = ["-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-input"];
    // All dependencies are installed already, and the packages built here are on no index.
    let offline = ["--no-index", "--no-deps", "--no-build-isolation", "--force-reinstall"];
    let packages = [wheel.as_str(), "./bindings/sovereign"];
    run(python, &[&pip[..], &offline[..], &packages[..]].concat(), cwd)?;
    let bindings = Path::new(BINDINGS);
    // Check that the stubs match the module, then type-check the package.
    run(python, &["-m", "mypy.stubtest", "bizra"], bindings)?;
    run(python, &["-m", "mypy", "python"], bindings)?;
    let pytest = ["-W", "error", "-m", "pytest", "-p", "no:cacheprovider"];
    run(python, &pytest, bindings)?;
    run(python, &pytest, Path::new(SOVEREIGN))
}

/// Builds a wheel with maturin into the emptied directory `wheels` and returns its path.
fn build_wheel(python: &Path, wheels: &str, options: &[&str]) -> Result<String, String> {
    let _ = fs::remove_dir_all(wheels);
    let manifest = format!("{BINDINGS}/Cargo.toml");
    let interpreter = python.display().to_string();
    let build = [
        "-m",
        "maturin",
        "build",
        "--manifest-path",
        &manifest,
        "--interpreter",
        &interpreter,
        "--out",
        wheels,
    ];
    // Not run in the package's directory, whose cargo configuration sets another target directory.
    run(python, &[&build[..], options].concat(), Path::new("."))?;
    let entries = fs::read_dir(wheels).map_err(|error| format!("{wheels}: {error}"))?;
    let entries: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    match &entries[..] {
        [wheel] => Ok(wheel.display().to_string()),
        _ => Err(format!("{wheels} has {} files where one wheel is expected", entries.len())),
    }
}

/// Sets up the virtual environment for the tests and returns its interpreter.
pub(crate) fn ensure_test_venv() -> Result<PathBuf, String> {
    let requirements = fs::read_to_string(REQUIREMENTS);
    let requirements = requirements.map_err(|error| format!("{REQUIREMENTS}: {error}"))?;
    program::ensure_venv(
        &format!("{WORK_DIR}/venv"),
        &requirements,
        &["--quiet", "-r", REQUIREMENTS],
    )
}
