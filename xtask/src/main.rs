//! Development tasks. They need cargo, a C compiler and Python 3, and install their tools below `target`.

use std::env;
use std::process::ExitCode;

use crate::program::{cargo, note, run, workspace};

mod bench;
mod check;
mod program;
mod python;
mod test;
mod tools;

const HELP: &str = "\
Development tasks of bizra-omega.

Usage: cargo xtask <TASK> [-- ARGUMENTS]

Tasks:
  check       before a commit: formatting, clippy, and the unit tests of the crates that differ from
              HEAD, or from the revision in ARGUMENTS
  test        every test; installs what the tests need in target/tools. ARGUMENTS go to nextest and
              select tests, as in: cargo xtask test http::stream
  test-long   the same with soak and fuzz tests at full size, long tasks of coding agents, faults in a
              release build, and the wheel; takes hours. ARGUMENTS select tests as above
  docs        builds the documentation as a searchable site in target/book
  lint        formatting, clippy and documentation, with warnings as errors
  bench       runs the benchmark that ARGUMENTS name, or lists the benchmarks
  wheel       builds the optimised Python wheel, with the three binaries, in target/wheels; then installs
              it in a clean environment and runs a smoke test
  screenshots regenerates the README screenshots
  test-images builds the container image and injects faults into a three-node federation; needs Docker and Compose
  openapi     regenerates docs/openapi.json from the code
  eval-snr    pass rates of the SNR scorer over a directory of texts: DIR [OPTIONS]
  eval-harm   rejection rates of the harm gate over a directory of labelled texts: DIR [--wrong FILE]
  snr-tables  generates the tables of the SNR scorer: DIR... --out FILE
  help        this text
";

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let (task, rest) = args.split_first().unwrap_or((&"", &[]));
    let result = match (*task, rest.strip_prefix(&["--"]).unwrap_or(rest)) {
        ("check", []) => check::run("HEAD"),
        ("check", [base]) => check::run(base),
        ("test", rest) => test::run(rest),
        ("test-long", rest) => test::run_long(rest),
        ("test-images", []) => run(&mut program::command("deploy/test-images.sh")),
        ("screenshots", []) => test::run(&["--run-ignored=only", "the_readme_shows"]),
        ("docs", []) => {
            tools::BOOK.program("mdbook").and_then(|it| run(program::command(it).arg("build")))
        }
        ("lint", []) => lint(),
        ("bench", rest) => bench::run(rest),
        ("wheel", []) => python::wheel(),
        ("openapi", []) => openapi(),
        ("eval-snr", rest) => snr_tool("eval", rest),
        ("eval-harm", rest) => snr_tool("harm", rest),
        ("snr-tables", rest) => snr_tool("tables", rest),
        ("help" | "--help" | "-h", _) => {
            note(HELP);
            Ok(())
        }
        _ => {
            note(&format!("{HELP}\nxtask: no task matches `{}`", args.join(" ")));
            return ExitCode::from(2);
        }
    };
    result
        .inspect_err(|it| note(&format!("xtask: {it}")))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// Runs `snr-tool`. It is a separate binary, so that other tasks need not build it.
fn snr_tool(command: &str, rest: &[&str]) -> Result<(), String> {
    let mut tool = cargo(&["run", "--quiet", "--profile", "dist", "--locked"]);
    run(tool.args(["--package", "snr-tool", "--", command]).args(rest))
}

/// Regenerates `docs/openapi.json`: the test that compares the committed copy rewrites it when `BIZRA_RENEW_OPENAPI` is
/// set.
fn openapi() -> Result<(), String> {
    let mut test = workspace("test", &["--test", "it", "the_committed_copy_is_what_the_code_says"]);
    run(test.env("BIZRA_RENEW_OPENAPI", "1"))
}

fn lint() -> Result<(), String> {
    format_and_clippy()?;
    run(workspace("doc", &["--no-deps"]).env("RUSTDOCFLAGS", "-D warnings"))
}

fn format_and_clippy() -> Result<(), String> {
    run(&mut cargo(&["fmt", "--all", "--check"]))?;
    run(&mut workspace("clippy", &["--all-targets", "--", "-D", "warnings"]))
}
