//! The Python packages: builds them, and runs their tests against what was built, in a virtual
//! environment of their own in cargo's target directory.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use crate::program::{self, run};
use crate::unless_skipped;

/// Where the environment and the wheels of the tests lie.
const PLACE: &str = "target/python";

/// What the tests need, and all that comes with it.
const REQUIREMENTS: &str = "bindings/python/tests/requirements.txt";

const BINDINGS: &str = "bindings/python";

/// What maturin looks for beside `pyproject.toml`, by the name of the module: more files for the wheel.
const WHEEL_DATA: &str = "bizra._native.data";

/// The programs in the wheel.
const PROGRAMS: [&str; 3] = ["bizra", "bizra-api", "bizra-sandbox"];

/// The package of pure Python beside it.
const SOVEREIGN: &str = "bindings/sovereign";

/// Runs every test of the packages, against the wheel as maturin builds it in the dev profile: it
/// then shares what cargo has compiled. Without Python, or where its packages cannot be fetched, it
/// says that nothing was tested; in CI that is a failure.
pub(crate) fn test() -> Result<(), String> {
    unless_skipped("the tests of the Python packages", environment())?
        .map_or(Ok(()), |python| tested(&python))
}

/// Builds the optimised wheel where `pip install target/wheels/bizra-*.whl` finds it, and tries it in a clean
/// environment. It holds the programs as well, so that a machine without Rust gets them by the same command.
pub(crate) fn wheel() -> Result<(), String> {
    let (python, here, dir) = (environment()?, Path::new("."), Path::new(BINDINGS));
    let profile = ["--profile", "dist", "--locked"];
    let programs: Vec<_> = PROGRAMS.iter().flat_map(|name| ["--bin", name]).collect();
    run(&program::cargo(), &[&["build", "--workspace"], &profile[..], &programs].concat(), here)?;
    let data = dir.join(WHEEL_DATA);
    let wheel = link_programs(&data.join("scripts"))
        .map_err(|error| format!("{}: {error}", data.display()))
        .and_then(|()| built(&python, "target/wheels", &profile));
    // The wheels of the tests do without.
    let _ = fs::remove_dir_all(&data);
    let (wheel, clean) = (wheel?, format!("{PLACE}/clean"));
    let _ = fs::remove_dir_all(&clean);
    let python = program::environment(&clean, &wheel, &["--no-index", &wheel])?;
    run(&python, &["-I", "bindings/python/tests/smoke.py"], here)
}

/// Puts links to the programs where maturin takes what pip puts into `bin`.
fn link_programs(scripts: &Path) -> io::Result<()> {
    fs::create_dir_all(scripts)?;
    for name in PROGRAMS {
        let (program, link) =
            (env::current_dir()?.join("target/dist").join(name), scripts.join(name));
        let _ = fs::remove_file(&link);
        symlink(program, link)?;
    }
    Ok(())
}

fn tested(python: &Path) -> Result<(), String> {
    let here = Path::new(".");
    let options =
        ["--profile", "dev", "--locked", "--features", "like-tests", "--auditwheel", "skip"];
    let wheel = built(python, &format!("{PLACE}/wheels"), &options)?;
    let pip = ["-m", "pip", "--disable-pip-version-check", "install", "--quiet", "--no-input"];
    // Everything they need is there; what is built here has no other source.
    let offline = ["--no-index", "--no-deps", "--no-build-isolation", "--force-reinstall"];
    let packages = [wheel.as_str(), "./bindings/sovereign"];
    run(python, &[&pip[..], &offline[..], &packages[..]].concat(), here)?;
    let bindings = Path::new(BINDINGS);
    // The stubs say what the module has, and the types in the package agree with each other.
    run(python, &["-m", "mypy.stubtest", "bizra"], bindings)?;
    run(python, &["-m", "mypy", "python"], bindings)?;
    let pytest = ["-W", "error", "-m", "pytest", "-p", "no:cacheprovider"];
    run(python, &pytest, bindings)?;
    run(python, &pytest, Path::new(SOVEREIGN))
}

/// The one wheel that maturin puts into an empty folder.
fn built(python: &Path, wheels: &str, options: &[&str]) -> Result<String, String> {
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
    // Not from the package's folder, whose cargo configuration names another target directory.
    run(python, &[&build[..], options].concat(), Path::new("."))?;
    let found = fs::read_dir(wheels).map_err(|error| format!("{wheels}: {error}"))?;
    let found: Vec<PathBuf> = found.flatten().map(|entry| entry.path()).collect();
    match &found[..] {
        [wheel] => Ok(wheel.display().to_string()),
        _ => Err(format!("{wheels} has {} files where one wheel is expected", found.len())),
    }
}

/// The interpreter of the environment.
pub(crate) fn environment() -> Result<PathBuf, String> {
    let wanted = fs::read_to_string(REQUIREMENTS);
    let wanted = wanted.map_err(|error| format!("{REQUIREMENTS}: {error}"))?;
    program::environment(&format!("{PLACE}/venv"), &wanted, &["--quiet", "-r", REQUIREMENTS])
}
