//! `cargo xtask test` and `test-long`: one build, the installation of the tools, and every suite under nextest.

use std::env;
use std::process::Command;
use std::thread::{self, ScopedJoinHandle};
use std::time::Instant;

use crate::program::{self, WORKSPACE_FLAGS, note};
use crate::tools::{self, Tool};
use crate::{bench, python};

/// Arguments of `cargo xtask bench` for the scripts that test a release build, and fail if it behaves wrongly.
const RELEASE_TESTS: [&str; 11] = [
    "streams --kills 100",
    "soak --minutes 10",
    "sharing",
    "clients",
    "replicas faults",
    "replicas rolling",
    "machines faults",
    "machines nat",
    "machines symmetric-nat",
    "machines consensus --nodes 4",
    "machines substitution",
];

/// Shell command that succeeds if `benches/machines.py` can create its networks.
const NAMESPACE_PROBE: &str = "PATH=$PATH:/usr/sbin unshare -rn sh -c 'ip link && nft list tables'";

/// Runs the tests that the nextest `arguments` select, or all of them, with soak and fuzz tests at a small size.
pub(crate) fn run(arguments: &[&str]) -> Result<(), String> {
    let mut report = Report::new();
    run_suites(&mut report, tools::DEFAULT.iter(), arguments, &[("PROPTEST_CASES", "32")]);
    report.finish()
}

/// Runs the tests like [`run`], at full size. Without `arguments`, also tests a release build and the wheel.
pub(crate) fn run_long(arguments: &[&str]) -> Result<(), String> {
    let mut report = Report::new();
    let variables = [("BIZRA_TEST_LONG", "1"), ("NEXTEST_PROFILE", "long")];
    run_suites(&mut report, tools::DEFAULT.iter().chain(&tools::LONG), arguments, &variables);
    if arguments.is_empty() {
        let mut probe = program::command("sh");
        let has_namespaces = succeeds(probe.args(["-c", NAMESPACE_PROBE]));
        for command in RELEASE_TESTS {
            if command.starts_with("machines") && !has_namespaces {
                report.skipped.push((command, "they need ip, nft and user namespaces".to_owned()));
                continue;
            }
            let arguments: Vec<_> = command.split(' ').collect();
            report.phases.push(timed(command, || bench::run(&arguments)));
        }
        report.phases.push(timed("wheel", python::wheel));
    }
    report.finish()
}

/// Installs nextest, and creates its command for the workspace.
pub(crate) fn nextest() -> Result<Command, String> {
    // Without a network, the machine's own nextest can still run the Rust tests.
    let mut nextest = match tools::NEXTEST.program("cargo-nextest") {
        Ok(path) => program::command(path),
        Err(_) if succeeds(&mut program::cargo(&["nextest", "--version"])) => program::cargo(&[]),
        Err(reason) => {
            return Err(format!("{reason}, or run cargo install --locked cargo-nextest"));
        }
    };
    nextest.args(["nextest", "run"]).args(WORKSPACE_FLAGS);
    if env::var_os("NEXTEST_TEST_THREADS").is_none() {
        // Most tests wait for timers and child processes for about as long as they compute.
        let cores = thread::available_parallelism().map_or(1, usize::from);
        nextest.env("NEXTEST_TEST_THREADS", (3 * cores).min(cores + 8).to_string());
    }
    // The threads of candle spin while they wait for each other, which is wasted when other tests use the cores too.
    nextest.envs([("RAYON_NUM_THREADS", "1"), ("CANDLE_NUM_THREADS", "1")]);
    Ok(nextest)
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}

fn run_suites<'a>(
    report: &mut Report,
    tools: impl Iterator<Item = &'a Tool> + Send,
    arguments: &[&str],
    variables: &[(&str, &str)],
) {
    // Unlike the build of nextest, both include the Python extension. The first also checks the benchmarks.
    let targets =
        if arguments.is_empty() { &["--all-targets"][..] } else { &["--lib", "--test", "it"] };
    let mut missing = Vec::new();
    let setup = timed("build and installation", || {
        let (build, failures) = thread::scope(|scope| {
            let failures = scope.spawn(|| {
                tools.filter_map(|it| Some((it, it.install().err()?))).collect::<Vec<_>>()
            });
            (program::run(&mut program::workspace("build", targets)), join(failures))
        });
        for (tool, reason) in failures {
            missing.push(tool.name);
            report.skipped.push((tool.suite, reason));
        }
        build?;
        if missing.contains(&tools::PYTHON.name) { Ok(()) } else { python::install_for_tests() }
    });
    let is_ready = setup.result.is_ok();
    report.phases.push(setup);
    if !is_ready {
        return;
    }
    thread::scope(|scope| {
        let doc_tests = || timed("doc tests (in parallel)", doc_tests);
        let doc_tests = arguments.is_empty().then(|| scope.spawn(doc_tests));
        report.phases.push(timed("tests", || {
            let mut nextest = nextest()?;
            nextest.envs(variables.iter().copied()).env("BIZRA_TEST_SKIP", missing.join(","));
            program::run(nextest.args(arguments))
        }));
        report.phases.extend(doc_tests.map(join));
    });
}

/// Runs the examples in doc comments, which nextest cannot. Their output is shown only if one fails.
fn doc_tests() -> Result<(), String> {
    let output = program::workspace("test", &["--doc", "--no-fail-fast", "--quiet"]).output();
    let output = output.map_err(|error| format!("failed to start cargo: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    note(&String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
    Err("a doc test failed".to_owned())
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

struct Phase {
    name: &'static str,
    seconds: u64,
    result: Result<(), String>,
}

fn timed(name: &'static str, work: impl FnOnce() -> Result<(), String>) -> Phase {
    let start = Instant::now();
    let result = work();
    Phase { name, seconds: start.elapsed().as_secs(), result }
}

/// The last lines of a run.
struct Report {
    start: Instant,
    phases: Vec<Phase>,
    /// Subjects of the tests that could not run, with the reason.
    skipped: Vec<(&'static str, String)>,
}

impl Report {
    fn new() -> Self {
        Self { start: Instant::now(), phases: Vec::new(), skipped: Vec::new() }
    }

    /// Prints the report. Fails if a phase failed, or if a suite was skipped in CI.
    fn finish(self) -> Result<(), String> {
        for Phase { name, seconds, result } in &self.phases {
            note(&format!(
                "{seconds:>6} s  {name}: {}",
                if result.is_ok() { "ok" } else { "FAILED" }
            ));
        }
        note(&format!("{:>6} s  total", self.start.elapsed().as_secs()));
        for (suite, reason) in &self.skipped {
            note(&format!(" SKIPPED  the tests of {suite}: {reason}"));
        }
        self.phases.into_iter().try_for_each(|phase| phase.result)?;
        if !self.skipped.is_empty() && env::var_os("CI").is_some() {
            return Err("no suite may be skipped when CI is set".to_owned());
        }
        Ok(())
    }
}
