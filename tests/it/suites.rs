//! The suites that are written in Python, and the link check. They run under nextest so that one scheduler shares the
//! cores among all tests.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::live::programs::BIZRA;
use crate::tools;

/// Runs the command, whose output becomes the test's.
#[track_caller]
fn assert_succeeds(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

/// Creates the command `python -m ARGUMENTS` in `dir`, in the environment that has both of our packages.
fn python_module(dir: &str, arguments: &[&str]) -> Command {
    python_module_in("python", dir, arguments)
}

fn python_module_in(environment: &str, dir: &str, arguments: &[&str]) -> Command {
    let mut python = Command::new(tools::path(&format!("{environment}/bin/python")));
    python.args(["-W", "error", "-m"]).args(arguments).current_dir(dir);
    python.env("BIZRA_TEST_PROGRAMS", Path::new(BIZRA.as_str()).with_file_name(""));
    python.env("BIZRA_API_BIN", env!("CARGO_BIN_EXE_bizra-api"));
    python
}

/// Creates the command that runs the tests in `dir` whose names match the pytest expression `selection`.
fn pytest(dir: &str, selection: &str) -> Command {
    python_module(dir, &["pytest", "-p", "no:cacheprovider", "--durations=5", "-k", selection])
}

/// Like [`pytest`], for the suites that test only the programs. Their harnesses leave pipes to the garbage collector.
fn system_tests(dir: &str, selection: &str) -> Command {
    let mut pytest = pytest(dir, selection);
    pytest.args(["-W", "default"]).env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1");
    pytest
}

#[test]
fn python_module_passes_its_tests() {
    assert_succeeds(&mut pytest("bindings/python", ""));
}

#[test]
fn python_module_matches_its_stubs() {
    assert_succeeds(&mut python_module("bindings/python", &["mypy.stubtest", "bizra"]));
    assert_succeeds(&mut python_module("bindings/python", &["mypy", "python"]));
}

#[test]
fn python_client_package_passes_its_tests() {
    assert_succeeds(&mut pytest("bindings/sovereign", ""));
}

fn replicas(file: &str) -> Command {
    let mut pytest = system_tests("tests/replicas", "");
    pytest.arg(file).env("BIZRA_TEST_POSTGRES", tools::path("replicas/bin/postgres"));
    pytest.env("BIZRA_TEST_NGINX", tools::path("replicas/bin/nginx"));
    pytest.env("PATH", tools::shell_path());
    pytest
}

#[test]
fn replicas_share_keys_and_envelopes() {
    assert_succeeds(replicas("test_replicas.py").args(["-k", "not Faults"]));
}

#[test]
fn replicas_survive_faults() {
    assert_succeeds(&mut replicas("test_replicas.py::Faults"));
}

#[test]
fn replicas_share_the_data_of_accounts() {
    assert_succeeds(&mut replicas("test_data.py"));
}

#[test]
fn replicas_work_through_pgbouncer() {
    let pgbouncer = tools::path("pgbouncer/pgbouncer");
    assert_succeeds(replicas("test_pgbouncer.py").env("BIZRA_TEST_PGBOUNCER", pgbouncer));
}

#[test]
fn replicas_match_a_model_under_random_faults() {
    assert_succeeds(&mut replicas("test_model.py"));
}

#[test]
fn replicas_have_valid_kubernetes_manifests() {
    let mut validate = Command::new(tools::path("kubernetes/bin/kubernetes-validate"));
    assert_succeeds(validate.args(["--strict", "deploy/kubernetes.yaml"]));
}

/// Runs the tests of coding agents that match `selection`, with Claude Code, Codex and the directories `more` in their
/// `PATH`.
fn coding_agents(selection: &str, more: &[&str]) {
    let dirs = ["agents/claude_agent_sdk/_bundled", "agents/codex_cli_bin/bin"].iter().chain(more);
    let path = env::join_paths(dirs.map(|dir| PathBuf::from(tools::path(dir)))).unwrap();
    assert_succeeds(system_tests("tests/coding_agents", selection).env("BIZRA_TEST_AGENTS", path));
}

#[test]
fn coding_agents_edit_a_file() {
    coding_agents("Short", &[]);
}

/// Run only by `cargo xtask test-long`.
#[test]
fn coding_agents_finish_long_tasks() {
    coding_agents("Long", &["aider/bin", "ollama/bin"]);
}

/// Like [`system_tests`], in the environment that has the packages of others.
fn tests_with_clients(dir: &str) -> Command {
    let arguments = ["pytest", "-p", "no:cacheprovider", "-W", "default", "--quiet"];
    let mut pytest = python_module_in("clients", dir, &arguments);
    pytest.env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1");
    pytest
}

#[test]
fn recorded_provider_traffic_passes_unchanged() {
    assert_succeeds(
        tests_with_clients("tests/providers").env("BIZRA_TEST_CASSETTES", tools::path("cassettes")),
    );
}

#[test]
fn providers_fallback_chains_budgets_and_reloads_work() {
    assert_succeeds(tests_with_clients("tests/cloud").env("BIZRA_TEST_BROWSER", tools::browser()));
}

#[test]
fn the_commands_of_the_guides_work() {
    assert_succeeds(system_tests("tests/docs", "").env("PATH", tools::shell_path()));
}

/// Checks links and anchors in the Markdown files and in the built site. Links to the internet are not checked.
#[test]
fn the_links_of_the_documentation_resolve() {
    assert_succeeds(Command::new(tools::path("book/bin/mdbook")).arg("build"));
    // The 404 page has absolute links, which resolve only on a web server.
    for inputs in
        [["--extensions", "md", "."], ["--exclude-path", "404.html", "target/book/**/*.html"]]
    {
        let mut lychee = Command::new(tools::path("book/bin/lychee"));
        assert_succeeds(
            lychee.args(["--offline", "--include-fragments", "--no-progress"]).args(inputs),
        );
    }
}
