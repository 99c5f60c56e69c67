//! Runs the commands in `docs/signatures.md` verbatim, with third-party tools only.

use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

use crate::live::programs::BIZRA;
use crate::live::{Process, exit_and_output};
use crate::{python, tools};

const PAGE: &str = include_str!("../../../docs/signatures.md");

/// Extracts the shell code blocks of a Markdown page.
pub(super) fn shell_blocks(page: &str) -> Vec<&str> {
    page.split("```sh\n").skip(1).map(|rest| rest.split("```").next().unwrap()).collect()
}

/// Stand-ins for `b3sum --no-names` and `xxd [-r] -p` on standard input, as shell functions. Both are often missing.
const STAND_INS: &str = r#"
b3sum() { "$PYTHON" -c 'import blake3, sys; print(blake3.blake3(sys.stdin.buffer.read()).hexdigest())'; }
command -v xxd > /dev/null || xxd() {
    case $1 in
        -r) "$PYTHON" -c 'import sys; sys.stdout.buffer.write(bytes.fromhex(sys.stdin.read()))' ;;
        *) "$PYTHON" -c 'import sys; print(sys.stdin.buffer.read().hex())' ;;
    esac
}
"#;

/// Runs shell commands in a directory, with access to `bizra` and the running node. Stops at the first error.
pub(super) async fn run_shell(
    commands: &str,
    work_dir: &Path,
    data_dir: &Path,
) -> (i32, String, String) {
    let bin_dir = Path::new(BIZRA.as_str()).parent().unwrap().display().to_string();
    let mut shell = Command::new("sh");
    shell.args(["-e", "-u", "-c", &format!("{STAND_INS}{commands}")]);
    shell.current_dir(work_dir).stdin(Stdio::null()).env("BIZRA_DATA_DIR", data_dir);
    shell.env("PATH", format!("{bin_dir}:{}", tools::shell_path()));
    shell.env("PYTHON", python::interpreter());
    exit_and_output(shell.output().await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn third_parties_verify_signatures_with_the_documented_commands() {
    let _ = (python::interpreter(), tools::shell_path());
    let (data_dir, work_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (data_dir, work_dir) = (data_dir.path(), work_dir.path());
    let _node = Process::start(data_dir).await;
    let mut verified = 0;
    for block in shell_blocks(PAGE) {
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
    let python = python::interpreter();
    let mut check = Command::new(python);
    check.args(["-I", "-W", "error"]).arg(python::script("attestation.py"));
    let (code, stdout, stderr) =
        exit_and_output(check.arg(work_dir.join("answer.dsse.json")).output().await.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
}
