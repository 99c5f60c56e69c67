//! Development tasks. Needs cargo and nothing else, so that a fresh clone can run them.

use std::env;
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

mod bench;
mod check;
mod coding_agents;
mod docs;
mod program;
mod python;
mod real_model;
mod replicas;
mod suites;

/// Cargo flags shared by every dev build. Other flags would change dependency features and force a rebuild.
const WORKSPACE_FLAGS: [&str; 3] = ["--workspace", "--all-features", "--locked"];

const HELP: &str = "\
Development tasks of bizra-omega.

Usage: cargo xtask <TASK> [-- ARGUMENTS]

Tasks:
  check       before a commit: formatting, clippy, and the unit tests of the crates that differ from
              HEAD, or from the revision in ARGUMENTS
  test        every test: Rust, Python, and with a real model; prints the time per suite.
              With ARGUMENTS only cargo test runs, as in: cargo xtask test --test it http::stream
  test-model  compares a real model's answers with llama.cpp's; downloads both with pip and micromamba
  test-agents long tasks of Claude Code and Codex, aider and the Ollama CLI against a scripted model;
              downloads them. ARGUMENTS name tests, as in: test_agents.Long.test_codex
  test-replicas
              three replicas on PostgreSQL behind nginx, with crashes and outages; downloads both with
              micromamba. ARGUMENTS name tests, as in: test_replicas.Faults
  test-python the tests of the Python packages, against a freshly built wheel
  test-docs   builds the book, checks the links of all Markdown files, and runs the guides' commands
  docs        builds the documentation as a searchable site in target/book; downloads mdBook with micromamba
  lint        formatting, clippy and documentation, with warnings as errors
  bench       runs the benchmark that ARGUMENTS name, or lists the benchmarks
  wheel       builds the optimised Python wheel, with the three binaries, in target/wheels; then installs
              it in a clean environment and runs a smoke test; needs Python 3
  screenshots regenerates the README screenshots; needs Python 3 and Chromium
  test-images builds the container image and injects faults into a three-node federation; needs Docker and Compose
  openapi     regenerates docs/openapi.json from the code
  eval-snr    pass rates of the SNR scorer over a directory of texts: DIR [OPTIONS]
  eval-harm   rejection rates of the harm gate over a directory of labelled texts: DIR [--wrong FILE]
  snr-tables  generates the tables of the SNR scorer: DIR... --out FILE
  help        this text
";

/// One cargo invocation of a task.
struct CargoStep<'a> {
    args: Vec<&'a str>,
    /// Environment variables for this command only.
    env: Vec<(&'a str, &'a str)>,
}

impl<'a> CargoStep<'a> {
    fn new(args: &[&'a str]) -> Self {
        Self { args: args.to_vec(), env: Vec::new() }
    }
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let rest = args.get(1..).unwrap_or_default();
    let rest = rest.strip_prefix(&["--"]).unwrap_or(rest);
    let steps = match args.first() {
        Some(&"check") if rest.len() <= 1 => {
            return report(check::run(rest.first().unwrap_or(&"HEAD")));
        }
        Some(&"test") if rest.is_empty() => return report(suites::run()),
        Some(&"test") => vec![workspace_step("test", rest)],
        Some(&"test-model") if rest.is_empty() => return report(real_model::test("real_model")),
        Some(&"test-agents") => return report(coding_agents::test(rest)),
        Some(&"test-replicas") => return report(replicas::build_and_test(rest)),
        Some(&"screenshots") if rest.is_empty() => {
            return report(real_model::test("the_readme_shows"));
        }
        Some(&"test-python") if rest.is_empty() => return report(python::test()),
        Some(&"test-docs") if rest.is_empty() => return report(docs::build_and_test()),
        Some(&"docs") if rest.is_empty() => return report(docs::build()),
        Some(&"wheel") if rest.is_empty() => return report(python::wheel()),
        Some(&"test-images") if rest.is_empty() => return run_script("deploy/test-images.sh", &[]),
        Some(&"bench") => return report(bench::run(rest)),
        Some(&"eval-snr") => vec![snr_tool_step("eval", rest)],
        Some(&"eval-harm") => vec![snr_tool_step("harm", rest)],
        Some(&"snr-tables") => vec![snr_tool_step("tables", rest)],
        Some(&"openapi") if rest.is_empty() => vec![openapi()],
        Some(&"lint") if rest.is_empty() => lint(),
        Some(&("help" | "--help" | "-h")) => return print_stderr(&HELP, ExitCode::SUCCESS),
        Some(&"check") => {
            return print_stderr(&"check takes one revision at most", ExitCode::from(2));
        }
        Some(
            task @ (&"test-model" | &"test-python" | &"test-images" | &"wheel" | &"screenshots"
            | &"openapi" | &"lint" | &"test-docs" | &"docs"),
        ) => {
            return print_stderr(&format!("{task} takes no arguments"), ExitCode::from(2));
        }
        Some(task) => {
            return print_stderr(&format!("unknown task {task}\n\n{HELP}"), ExitCode::from(2));
        }
        None => return print_stderr(&HELP, ExitCode::from(2)),
    };
    report(steps.iter().try_for_each(run))
}

fn report(result: Result<(), String>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => print_stderr(&format!("xtask: {reason}"), ExitCode::FAILURE),
    }
}

/// Runs a script that implements the whole task.
fn run_script(program: &str, arguments: &[&str]) -> ExitCode {
    report(program::run(Path::new(program), arguments, Path::new(".")))
}

/// Returns the value, or prints a notice and returns `None` if a suite's downloads failed. In CI that is an error.
fn unless_skipped<T>(suite: &str, fetched: Result<T, String>) -> Result<Option<T>, String> {
    match fetched {
        Err(reason) if env::var_os("CI").is_none() => {
            print_stderr(
                &format!("xtask: SKIPPED {suite}: {reason} (with CI=true this is an error)"),
                ExitCode::SUCCESS,
            );
            Ok(None)
        }
        fetched => fetched.map(Some),
    }
}

fn workspace_step<'a>(command: &'a str, rest: &[&'a str]) -> CargoStep<'a> {
    CargoStep::new(&[&[command], &WORKSPACE_FLAGS[..], rest].concat())
}

fn cargo_step<'a>(args: &[&'a str], rest: &[&'a str]) -> CargoStep<'a> {
    CargoStep::new(&[args, rest].concat())
}

/// Returns the step that runs `snr-tool`. It is a separate binary, so that other tasks need not build it.
fn snr_tool_step<'a>(command: &'a str, rest: &[&'a str]) -> CargoStep<'a> {
    let run =
        ["run", "--quiet", "--profile", "dist", "--locked", "--package", "snr-tool", "--", command];
    cargo_step(&run, rest)
}

/// Returns the step that regenerates `docs/openapi.json`: the test that compares the committed copy rewrites it when
/// `BIZRA_RENEW_OPENAPI` is set.
fn openapi<'a>() -> CargoStep<'a> {
    let test = "the_committed_copy_is_what_the_code_says";
    let mut step = workspace_step("test", &["--test", "it", test]);
    step.env = vec![("BIZRA_RENEW_OPENAPI", "1")];
    step
}

fn lint<'a>() -> Vec<CargoStep<'a>> {
    let mut doc = workspace_step("doc", &["--no-deps"]);
    doc.env = vec![("RUSTDOCFLAGS", "-D warnings")];
    format_and_clippy().into_iter().chain([doc]).collect()
}

fn format_and_clippy<'a>() -> [CargoStep<'a>; 2] {
    [
        CargoStep::new(&["fmt", "--all", "--check"]),
        workspace_step("clippy", &["--all-targets", "--", "-D", "warnings"]),
    ]
}

/// Prints the command and runs it with the cargo that started xtask.
fn run(step: &CargoStep<'_>) -> Result<(), String> {
    let mut command_line = String::from("$ ");
    let mut command = program::command(program::cargo());
    for (name, value) in &step.env {
        let _ = write!(command_line, "{name}='{value}' ");
        command.env(name, value);
    }
    let _ = write!(command_line, "cargo {}", step.args.join(" "));
    print_stderr(&command_line, ExitCode::SUCCESS);
    match command.args(&step.args).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("cargo {} failed with {status}", step.args[0])),
        Err(error) => Err(format!("failed to start cargo: {error}")),
    }
}

/// Prints `text` to standard error, like cargo, and returns `code`.
fn print_stderr(text: &dyn std::fmt::Display, code: ExitCode) -> ExitCode {
    let _ = writeln!(std::io::stderr().lock(), "{text}");
    code
}
