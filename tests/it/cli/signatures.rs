//! Runs the commands in `docs/signatures.md` verbatim, with third-party tools only.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use crate::live::programs::BIZRA;
use crate::live::{Process, exit_and_output};
use crate::python;

const PAGE: &str = include_str!("../../../docs/signatures.md");

/// Extracts the shell code blocks of a Markdown page.
pub(super) fn shell_blocks(page: &str) -> Vec<&str> {
    page.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

/// Provides a stand-in for `b3sum --no-names` on standard input, since `b3sum` is rarely installed. It uses the same
/// BLAKE3 reference code through Python.
fn provide_b3sum(work_dir: &Path) {
    let Some(python) = python::interpreter() else { return };
    let script = "import blake3, sys; print(blake3.blake3(sys.stdin.buffer.read()).hexdigest())";
    let program = work_dir.join("b3sum");
    fs::write(&program, format!("#!/bin/sh\nexec '{}' -c '{script}'\n", python.display())).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Returns whether a tool that the commands need is missing. In CI every tool must be installed.
#[expect(clippy::print_stderr, reason = "whoever runs it should know what was not tested")]
pub(super) async fn is_tool_missing(block: &str, work_dir: &Path, data_dir: &Path) -> bool {
    let is_needed = |tool: &&str| block.split_whitespace().any(|word| word == *tool);
    for tool in ["openssl", "jq", "xxd", "b3sum"].into_iter().filter(is_needed) {
        if run_shell(&format!("command -v {tool}"), work_dir, data_dir).await.0 != 0 {
            assert!(std::env::var_os("CI").is_none(), "{tool} is not installed");
            eprintln!("skipped, because {tool} is not installed");
            return true;
        }
    }
    false
}

/// Runs shell commands in a directory, with access to `bizra` and the running node. Stops at the first error.
pub(super) async fn run_shell(
    commands: &str,
    work_dir: &Path,
    data_dir: &Path,
) -> (i32, String, String) {
    let bin_dir = Path::new(BIZRA.as_str()).parent().unwrap().display().to_string();
    let path = std::env::var("PATH").unwrap_or_default();
    let mut shell = Command::new("sh");
    shell.args(["-e", "-u", "-c", commands]).current_dir(work_dir).stdin(Stdio::null());
    let local_bin_dir = work_dir.display();
    shell.env("PATH", format!("{bin_dir}:{path}:{local_bin_dir}")).env("BIZRA_DATA_DIR", data_dir);
    exit_and_output(shell.output().await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn third_parties_verify_signatures_with_the_documented_commands() {
    let (data_dir, work_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (data_dir, work_dir) = (data_dir.path(), work_dir.path());
    tokio::task::block_in_place(|| provide_b3sum(work_dir));
    let _node = Process::start(data_dir).await;
    let mut verified = 0;
    for block in shell_blocks(PAGE) {
        if is_tool_missing(block, work_dir, data_dir).await {
            return;
        }
        let (code, stdout, stderr) = run_shell(block, work_dir, data_dir).await;
        assert_eq!(code, 0, "{block}\n{stdout}{stderr}");
        if block.contains("openssl") {
            assert!(stdout.contains("Signature Verified Successfully"), "{stdout}{stderr}");
            verified += 1;
            // The same command rejects different bytes.
            let check = block.lines().last().unwrap();
            let tampered = format!("printf x >> signed-bytes\n{check}");
            assert_ne!(run_shell(&tampered, work_dir, data_dir).await.0, 0, "{block}");
        }
    }
    assert_eq!(verified, 4, "a message in both forms, an envelope, and one as an attestation");
    securesystemslib_verifies(work_dir).await;
}

/// Verifies the page's last attestation with the third-party library securesystemslib.
async fn securesystemslib_verifies(work_dir: &Path) {
    let Some(python) = tokio::task::block_in_place(python::interpreter) else { return };
    let mut check = Command::new(python);
    check.args(["-I", "-W", "error"]).arg(python::script("attestation.py"));
    let (code, stdout, stderr) =
        exit_and_output(check.arg(work_dir.join("answer.dsse.json")).output().await.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
}
