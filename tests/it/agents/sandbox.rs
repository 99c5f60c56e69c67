//! Tests of the sandbox child process: crashes, freezes, and a node without the sandbox binary.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::{
    crash, post, run_agent, run_request, send, start_agent_node, start_fetch_agent,
    wait_for_process_row,
};
use crate::live::programs::SANDBOX;
use crate::live::{Client, Process};

/// Waits until the only sandbox has restarted `restarts` times; returns its row in the actor tree and its pid.
async fn wait_for_sandbox(client: &Client, restarts: u64) -> (Value, Pid) {
    let row = wait_for_process_row(client, "agents:sandbox:", "restarts", restarts).await;
    let pid = Pid::from_raw(row["pid"].as_i64().unwrap().try_into().unwrap()).unwrap();
    (row, pid)
}

fn write_script(path: &Path, body: &str) {
    // Copied by another process: a descriptor open for writing here could leak into a concurrent fork (ETXTBSY).
    let source = path.with_extension("txt");
    std::fs::write(&source, format!("#!/bin/sh\n{body}\n")).unwrap();
    assert!(std::process::Command::new("cp").arg(source).arg(path).status().unwrap().success());
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o700)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_turn_is_retried_when_the_sandbox_is_killed_or_frozen() {
    for (signal, reason) in [(Signal::KILL, "SIGKILL"), (Signal::STOP, "ping")] {
        let node = start_agent_node(|_| ()).await;
        let (listener, command) = start_fetch_agent(&node).await;
        send(&node, "web", "skept").await;
        let fault = async {
            let _unanswered = listener.accept().await.unwrap();
            kill_process(wait_for_sandbox(&node, 0).await.1, signal).unwrap();
            axum::serve(listener, axum::Router::new().fallback(async || "the second try")).await
        };
        tokio::select! {
            reply = send(&node, "web", &command) => assert_eq!(reply, "the second try"),
            result = fault => panic!("{result:?}"),
        }
        let (restarted, _) = wait_for_sandbox(&node, 1).await;
        assert!(
            restarted["failures"][0]["reason"].as_str().unwrap().contains(reason),
            "{restarted}"
        );
        crash(&node, restarted["name"].as_str().unwrap()).await;
        wait_for_process_row(&node, "agents:sandbox:", "state", "stopped").await;
        assert_eq!(send(&node, "web", "k").await, "kept");
        wait_for_sandbox(&node, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_sandbox_crashes_fail_the_turn_but_not_other_agents() {
    let node = start_agent_node(|_| ()).await;
    let (listener, command) = start_fetch_agent(&node).await;
    let fault = async {
        for restarts in 0.. {
            let _unanswered = listener.accept().await.unwrap();
            let (_, pid) = wait_for_sandbox(&node, restarts).await;
            if restarts == 2 {
                run_agent(&node, "other", "storage", json!({})).await;
            }
            kill_process(pid, Signal::KILL).unwrap();
        }
    };
    tokio::select! {
        reply = send(&node, "web", &command) => assert!(reply.contains("the sandbox crashed"), "{reply}"),
        () = fault => {}
    }
    assert_eq!(send(&node, "other", "{}").await, "{}");
    wait_for_sandbox(&node, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_binary_the_routes_explain_how_to_install_it() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("sandbox");
    let node = start_agent_node(|config| config.agents.sandbox = Some(program.clone())).await;
    let run_body = run_request("one", "storage", json!({}));
    let assert_sandbox_missing = |(status, body): (u16, Value)| {
        assert_eq!((status, body["code"].as_str()), (501, Some("SANDBOX_MISSING")), "{body}");
        assert!(body["error"].as_str().unwrap().contains("--bin bizra-sandbox"), "{body}");
    };
    assert_sandbox_missing(node.post("/agents/run", &run_body).await);
    assert_sandbox_missing(node.post("/agents/one/send", &json!({ "text": "k" })).await);
    assert_sandbox_missing(node.post("/agents/one/kill", &json!({})).await);
    assert_sandbox_missing(node.get("/agents").await);
    assert_sandbox_missing(node.get("/agents/one/logs").await);
    assert_eq!(node.get("/health").await.1["status"], "healthy");

    // The real binary, called as if the node had another protocol version.
    let outdated = format!("exec '{}' serve 0", *SANDBOX);
    for body in [&outdated, "exit 127"] {
        write_script(&program, body);
        assert_sandbox_missing(node.post("/agents/run", &run_body).await);
    }

    // Starts, and dies when it is given a component.
    write_script(&program, "[ -S /dev/stdin ] || exit 0; kill -9 $$");
    let (status, body) = node.post("/agents/run", &run_body).await;
    assert!(status == 400 && body.to_string().contains("crashed"), "{body}");

    std::fs::remove_file(&program).unwrap();
    symlink(&*SANDBOX, &program).unwrap();
    post(&node, "/agents/run", run_body).await;
    assert_eq!(send(&node, "one", "{}").await, "{}", "installing it needs no restart");

    std::fs::remove_file(&program).unwrap();
    write_script(&program, &outdated);
    assert_sandbox_missing(node.post("/agents/one/send", &json!({ "text": "k" })).await);
    assert_eq!(node.get("/agents").await.1["agents"][0]["name"], "one");
    assert_eq!(post(&node, "/agents/one/kill", json!({})).await["state"], "ended");
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn killing_an_agent_stops_its_thread_and_killing_the_node_stops_the_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Process::start_with(dir.path(), &[("BIZRA_AGENTS__SANDBOX", &SANDBOX)]).await;
    let client = node.client();
    let mut endless = run_request("endless", "storage", json!({ "fuel": 1_u64 << 52 }));
    endless["input"] = "l".into();
    post(&client, "/agents/run", endless).await;
    let (_, pid) = wait_for_sandbox(&client, 0).await;
    let status_path = format!("/proc/{}/status", pid.as_raw_pid());
    let wait_for_status = async |is_met: fn(&str) -> bool| {
        for _ in 0..3000 {
            if is_met(&std::fs::read_to_string(&status_path).unwrap_or_default()) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("{:?}", std::fs::read_to_string(&status_path));
    };
    wait_for_process_row(&client, "agents:endless", "handling", "turn").await;
    wait_for_status(|status| status.contains("Threads:\t2\n")).await;
    post(&client, "/agents/endless/kill", json!({})).await;
    wait_for_status(|status| status.contains("Threads:\t1\n")).await;
    node.child.kill().await.unwrap();
    wait_for_status(|status| status.is_empty() || status.contains("zombie")).await;
}
