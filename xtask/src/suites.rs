//! `cargo xtask test`: one build, then the suites, and a table of their wall times.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::process::ExitCode;
use std::time::Instant;
use std::{env, thread};

use crate::{
    coding_agents, docs, print_stderr, program, python, real_model, replicas, workspace_step,
};

/// Log of the Python suites, printed after the output of the Rust suite that runs in parallel.
const PYTHON_LOG: &str = "target/python-tests.log";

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

fn in_parallel(one: impl FnOnce() -> Phase, other: impl FnOnce() -> Phase + Send) -> [Phase; 2] {
    thread::scope(|scope| {
        let other = scope.spawn(other);
        [one(), other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))]
    })
}

/// Runs every suite, even after one has failed.
pub(crate) fn run() -> Result<(), String> {
    let start = Instant::now();
    let mut phases = Vec::from(in_parallel(
        || timed("build", || crate::run(&workspace_step("test", &["--no-run"]))),
        || {
            timed("downloads (during the build)", || {
                // Each suite tries again and reports what is missing.
                let _ = (
                    python::ensure_test_venv(),
                    real_model::install_model_and_server(),
                    coding_agents::install(),
                );
                let _ = (docs::install_tools(), replicas::install());
                Ok(())
            })
        },
    ));
    if phases[0].result.is_ok() {
        // This suite runs alone, because it compares two engines that each use every core.
        phases.push(timed("real model", || real_model::test("real_model")));
        phases.push(timed("coding agents", coding_agents::test_short));
        phases.push(timed("replicas", || replicas::test(&[])));
        phases.push(timed("documentation", docs::test));
        phases.extend(in_parallel(
            || timed("Rust", || crate::run(&workspace_step("test", &["--no-fail-fast"]))),
            || timed("Python (parallel to Rust)", run_python_tests_to_log),
        ));
        print_stderr(&fs::read_to_string(PYTHON_LOG).unwrap_or_default(), ExitCode::SUCCESS);
    }
    let mut table = String::new();
    for Phase { name, seconds, result } in &phases {
        let verdict = if result.is_ok() { "ok" } else { "FAILED" };
        let _ = writeln!(table, "{seconds:>6} s  {name}: {verdict}");
    }
    print_stderr(&format!("{table}{:>6} s  total", start.elapsed().as_secs()), ExitCode::SUCCESS);
    phases.into_iter().try_for_each(|phase| phase.result)
}

/// Runs `test-python` as a child process, so that its output goes to a file.
fn run_python_tests_to_log() -> Result<(), String> {
    let run = || {
        fs::create_dir_all("target")?;
        let log = File::create(PYTHON_LOG)?;
        program::command(env::current_exe()?)
            .arg("test-python")
            .stdout(log.try_clone()?)
            .stderr(log)
            .status()
    };
    match run() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!("the Python tests failed; see {PYTHON_LOG}")),
        Err(error) => Err(format!("failed to start the Python tests: {error}")),
    }
}
