//! Tests of the transparency log as third parties use it: with the commands in `docs/log.md`, and against a node that
//! rewrites its history.

use std::path::Path;

use redb::{Database, TableDefinition};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::signatures::{run_shell, shell_blocks};
use crate::live::{Process, bizra};
use crate::{python, tools};

const PAGE: &str = include_str!("../../../docs/log.md");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn third_parties_verify_inclusion_with_the_documented_commands() {
    let _ = (python::interpreter(), tools::shell_path());
    let (data_dir, work_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (data_dir, work_dir) = (data_dir.path(), work_dir.path());
    let node = Process::start(data_dir).await;
    // Enough entries for an inclusion proof with both left and right siblings.
    for number in 0..5 {
        assert_eq!(node.client().create_envelope(json!(number)).await.0, 200);
    }
    let mut output = String::new();
    for block in shell_blocks(PAGE) {
        let (code, stdout, stderr) = run_shell(block, work_dir, data_dir).await;
        assert_eq!(code, 0, "{block}\n{stdout}{stderr}");
        output.push_str(&stdout);
    }
    for expected in [
        "entry 6 of 6",
        "Signature Verified Successfully",
        "The answer is in the log.",
        "continued",
    ] {
        assert!(output.contains(expected), "{output}");
    }
    // Another answer is not in the log, and the proof does not verify for it.
    let proof = work_dir.join("answer.tlog-proof");
    let other = work_dir.join("other.json");
    let (_, envelope) = node.client().create_envelope(json!("another")).await;
    std::fs::write(&other, envelope["envelope"].to_string()).unwrap();
    let proof_args = ["--proof", proof.to_str().unwrap()];
    let verify = [&["envelope", "verify", other.to_str().unwrap()][..], &proof_args].concat();
    let (code, stdout, _) = bizra(data_dir, None, &verify).await;
    assert!(code == 1 && stdout.contains("RejectHashMismatch"), "{stdout}");

    // After a key change the node signs for the same log.
    let answer = work_dir.join("answer.json");
    assert_eq!(bizra(data_dir, None, &["identity", "rotate"]).await.0, 0);
    let id: Value = serde_json::from_slice(&std::fs::read(&answer).unwrap()).unwrap();
    let id = id["envelope"]["id"].as_str().unwrap();
    let (_, text, _) = bizra(data_dir, None, &["envelope", "export", "--proof", id]).await;
    std::fs::write(&proof, text).unwrap();
    let verify = [&["envelope", "verify", answer.to_str().unwrap()][..], &proof_args].concat();
    let (code, stdout, _) = bizra(data_dir, None, &verify).await;
    assert!(code == 1 && stdout.contains("RejectSignature"), "{stdout}");
    let key = get(&node, "/log/key").await.2;
    let key = String::from_utf8(key).unwrap();
    let with_key = ["--log-key", key.trim()];
    let (code, stdout, stderr) = bizra(data_dir, None, &[&verify[..], &with_key].concat()).await;
    assert!(code == 0 && stdout.contains("entry 6 of 7"), "{stdout}{stderr}");
    let checkpoint_file = work_dir.join("node.checkpoint");
    let check = ["log", "check", checkpoint_file.to_str().unwrap()];
    let (code, _, stderr) = bizra(data_dir, None, &check).await;
    assert!(code == 2 && stderr.contains("--log-key"), "the saved key was rotated out: {stderr}");
    let (code, stdout, stderr) = bizra(data_dir, None, &[&check[..], &with_key].concat()).await;
    assert_eq!(code, 0, "{stdout}{stderr}");
    assert_eq!(bizra(data_dir, None, &check).await.0, 0, "the file has the new key");
}

/// Sends a GET without a token; returns the status, `cache-control` and body.
async fn get(node: &Process, path: &str) -> (u16, String, Vec<u8>) {
    let response = reqwest::get(format!("http://{}{path}", node.address)).await.unwrap();
    let cache = response.headers()["cache-control"].to_str().unwrap().to_owned();
    (response.status().as_u16(), cache, response.bytes().await.unwrap().to_vec())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_is_served_as_cacheable_files() {
    let data_dir = tempfile::tempdir().unwrap();
    let node = Process::start(data_dir.path()).await;
    assert_eq!(get(&node, "/log/tile/0/000.p/1").await.0, 404, "it is empty");
    let (status, cache, checkpoint) = get(&node, "/log/checkpoint").await;
    assert_eq!((status, cache.as_str()), (200, "no-cache"));
    assert_eq!(String::from_utf8(checkpoint).unwrap().lines().nth(1), Some("0"));
    for number in 0..3 {
        assert_eq!(node.client().create_envelope(json!(number)).await.0, 200);
    }
    let (status, cache, hashes) = get(&node, "/log/tile/0/000.p/3").await;
    assert_eq!((status, hashes.len()), (200, 3 * 32));
    assert!(cache.contains("immutable"), "{cache}");
    let (_, _, entries) = get(&node, "/log/tile/entries/000.p/3").await;
    assert_eq!(entries.len(), 3 * 34);
    for (entry, hash) in entries.chunks(34).zip(hashes.chunks(32)) {
        assert_eq!(entry[..2], [0, 32]);
        assert_eq!(Sha256::digest([&[0], &entry[2..]].concat())[..], *hash);
    }
    for other in ["0/000", "0/000.p/4", "1/000.p/1", "0/001.p/1", "0/0", "data/000", "..%2f..%2fx"]
    {
        assert_eq!(get(&node, &format!("/log/tile/{other}")).await.0, 404, "{other}");
    }
}

async fn seal(node: &Process, count: usize) {
    for number in 0..count {
        assert_eq!(node.client().create_envelope(json!(number)).await.0, 200);
    }
}

async fn stop(mut node: Process) {
    node.terminate();
    node.wait_for_exit().await;
}

/// Runs `bizra log check`; returns its exit code and output.
async fn check(data_dir: &Path, checkpoint_file: &Path) -> (i32, Value) {
    let args = ["log", "check", checkpoint_file.to_str().unwrap(), "--json"];
    let (code, stdout, stderr) = bizra(data_dir, None, &args).await;
    (code, serde_json::from_str(&stdout).unwrap_or_else(|_| panic!("{stdout}{stderr}")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saved_checkpoint_detects_a_rewritten_history() {
    let work_dir = tempfile::tempdir().unwrap();
    let (data_dir, checkpoint_file) = (work_dir.path().join("node"), work_dir.path().join("kept"));
    let (backup, restored) = (work_dir.path().join("backup"), work_dir.path().join("restored"));
    let node = Process::start(&data_dir).await;
    seal(&node, 3).await;
    let (code, first) = check(&data_dir, &checkpoint_file).await;
    assert_eq!((code, &first["entries"]), (0, &json!(3)), "{first}");
    bizra_os::private_file::write(work_dir.path(), "passphrase", b"correct horse").unwrap();
    let passphrase = work_dir.path().join("passphrase");
    let passphrase = passphrase.to_str().unwrap();
    let backup_args = ["backup", backup.to_str().unwrap(), "--passphrase-file", passphrase];
    let result = bizra(&data_dir, None, &backup_args).await;
    assert_eq!(result.0, 0, "{result:?}");
    let checkpoint_at_backup = std::fs::read(&checkpoint_file).unwrap();
    seal(&node, 4).await;
    let (code, grown) = check(&data_dir, &checkpoint_file).await;
    assert_eq!((code, &grown["entries_before"], &grown["entries"]), (0, &json!(3), &json!(7)));
    stop(node).await;

    // The node's owner, who has its keys, replaces an entry.
    {
        let db = Database::create(data_dir.join("node.redb")).unwrap();
        let write = db.begin_write().unwrap();
        let tree: TableDefinition<'_, (u8, u64), &[u8; 32]> = TableDefinition::new("log_tree");
        assert!(write.open_table(tree).unwrap().insert((0, 1), &[7; 32]).unwrap().is_some());
        write.commit().unwrap();
    }
    let node = Process::start(&data_dir).await;
    seal(&node, 2).await;
    let before = std::fs::read(&checkpoint_file).unwrap();
    let (code, report) = check(&data_dir, &checkpoint_file).await;
    assert_eq!((code, &report["continued"]), (1, &json!(false)), "{report}");
    assert!(report["remark"].as_str().unwrap().contains("rewritten"), "{report}");
    assert!(
        report["checkpoint"].as_str().unwrap().contains("\n9\n"),
        "the conflicting checkpoint is shown"
    );
    assert_eq!(std::fs::read(&checkpoint_file).unwrap(), before);
    stop(node).await;

    // A restored log either lacks entries of the saved checkpoint, or extends it and is reported as restored.
    let restore = ["restore", backup.to_str().unwrap(), "--passphrase-file", passphrase];
    let result = bizra(&restored, None, &restore).await;
    assert_eq!(result.0, 0, "{result:?}");
    let node = Process::start_with(&restored, &[("BIZRA_PASSPHRASE_FILE", passphrase)]).await;
    seal(&node, 5).await;
    let (code, report) = check(&restored, &checkpoint_file).await;
    assert!(code == 1 && report["remark"].as_str().unwrap().contains("missing"), "{report}");
    std::fs::write(&checkpoint_file, checkpoint_at_backup).unwrap();
    let (code, report) = check(&restored, &checkpoint_file).await;
    assert!(code == 0 && report["remark"].as_str().unwrap().contains("restored"), "{report}");
}
