//! Tests of agent migration between live nodes. `crates/agents/tests` simulates every order of failures.

use bizra_agents::agent::AgentExitResult;

use super::*;

/// Joins the two nodes in a federation and returns the second node's id.
async fn join(home: &Client, remote: &Client) -> String {
    let invitation = post(home, "/federation/invitations", json!({})).await["invitation"].take();
    post(remote, "/federation/join", json!({ "invitation": invitation })).await;
    home.get("/federation/peers").await.1["peers"][0]["node_id"].as_str().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migrated_agent_uses_a_remote_model_and_returns_a_signed_result() {
    let (home, remote) = tokio::join!(
        start_agent_node(|_| ()),
        start_agent_node(|config| {
            with_model(config);
            (config.agents.visitors_max, config.agents.visitors.tokens) = (1, 1000);
        })
    );
    let node_id = join(&home, &remote).await;
    let id = run_agent(&home, "asker", "model", json!({ "tokens": 500, "trips": 1 })).await;
    let state = "x".repeat(65_000);
    send(&home, &id, &format!("s{state}")).await;
    send(&home, &id, &format!("g{node_id}")).await;
    assert!(wait_for_agent_text(&home, &id, "\"away\"").await["receipt"].is_string());
    assert!(send(&home, &id, "k").await.contains("AGENT_CONFLICT"));
    assert_eq!(send(&remote, &id, "k").await, state);
    let answer = send(&remote, &id, "cOnce upon a time").await;
    send(&remote, &id, "dthe result").await;

    let envelope = exit_envelope(&home, "asker").await;
    assert_eq!(
        (&envelope["payload"]["text"], &envelope["sender"]),
        (&json!("the result"), &json!(node_id)),
        "{envelope}"
    );
    run_agent(&remote, "own", "model", json!({ "tokens": 500 })).await;
    send(&remote, "own", "cOnce upon a time").await;
    let usage = remote.get("/usage?days=2").await.1.to_string();
    assert!(usage.contains("\"member:") && usage.contains("\"agent:own\""), "{usage}");
    let permit = serde_json::from_value(envelope["payload"]["permit"].clone()).unwrap();
    let mut exit_result = AgentExitResult {
        is_done: true,
        text: "the result".into(),
        envelope: Some(envelope.clone()),
    };
    let key = envelope["public_key"].as_str().unwrap();
    assert!(
        exit_result.has_valid_envelope(&permit, key)
            && !exit_result.has_valid_envelope(&permit, &permit.issuer)
    );
    exit_result.text = "another".into();
    assert!(!exit_result.has_valid_envelope(&permit, key));
    exit_result.envelope.as_mut().unwrap()["payload"]["text"] = "another".into();
    assert!(!exit_result.has_valid_envelope(&permit, key));
    let parent = envelope["provenance"][0]["id"].as_str().expect(&answer);
    assert_eq!(remote.get(&format!("/pci/envelope/{parent}")).await.0, 200);
    assert!(wait_for_agent_text(&home, &id, "done").await["tokens"].as_u64().unwrap() > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_migration_resumes_the_agent_with_the_reason() {
    let (home, remote) = tokio::join!(
        start_agent_node(|_| ()),
        start_agent_node(|config| config.agents.visitors_max = 1)
    );
    let id = run_agent(&home, "asker", "model", json!({ "tokens": 500, "trips": 9 })).await;
    send(&home, &id, "gnowhere").await;
    wait_for_agent_text(&home, &id, "not in a federation").await;
    let node_id = join(&home, &remote).await;
    for (to, reason) in [("nowhere", "no other member"), (&node_id, "`tokens` is not granted")] {
        send(&home, &id, &format!("g{to}")).await;
        wait_for_agent_text(&home, &id, reason).await;
    }
    assert_eq!(remote.get("/agents").await.1["agents"], json!([]));

    let home_id = remote.get("/federation/peers").await.1["peers"][0]["node_id"].take();
    run_agent(&remote, "guest", "storage", json!({ "trips": 1 })).await;
    send(&remote, "guest", &format!("g{}", home_id.as_str().unwrap())).await;
    wait_for_agent_text(&remote, "guest", "agents.visitors_max is 0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_to_a_stopped_node_times_out() {
    let (home, remote) = tokio::join!(
        start_agent_node(|config| config.agents.trip_seconds = 1),
        start_agent_node(|_| ())
    );
    let node_id = join(&home, &remote).await;
    remote.node.shutdown().await;
    run_agent(&home, "one", "storage", json!({ "trips": 1 })).await;
    send(&home, "one", &format!("g{node_id}")).await;
    wait_for_agent_text(&home, "one", "the trip failed").await;
    assert_eq!(send(&home, "one", "{}").await, "{}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_migration_happens_exactly_once_despite_actor_crashes() {
    let (home, remote) = tokio::join!(
        start_agent_node(|_| ()),
        start_agent_node(|config| config.agents.visitors_max = 1)
    );
    let node_id = join(&home, &remote).await;
    let id = run_agent(&home, "commuter", "storage", json!({ "trips": 12 })).await;
    let mut log = Vec::new();
    for hop in 0..12 {
        let (from, to, name) =
            if hop % 2 == 0 { (&home, &remote, &*node_id) } else { (&remote, &home, "home") };
        send(from, &id, &format!("s{hop}")).await;
        send(from, &id, &format!("g{name}")).await;
        // A crash must be survivable at any moment; this spreads the crashes over the migration.
        tokio::time::sleep(Duration::from_millis(hop)).await;
        let (node, actor) = [(from, "agents"), (to, "agents"), (to, "gossip")][hop as usize % 3];
        crash(node, actor).await;
        wait_for_agent_text(from, &id, "\"away\"").await;
        wait_for_agent_text(to, &id, "\"here\"").await;
        assert_eq!(send(to, &id, "k").await, hop.to_string());
        log.extend([format!("leaves for {name}"), name.to_owned()]);
    }
    assert_eq!(wait_for_agent_text(&home, &id, "").await["log"], json!(log));
}

/// Starts an agent on `home`, migrates it to `remote`, and returns its id.
async fn run_and_migrate(home: &Client, remote: &Client, node_id: &str, name: &str) -> String {
    let id = run_agent(home, name, "storage", json!({ "trips": 1, "fuel": 1_u64 << 52 })).await;
    send(home, &id, &format!("g{node_id}")).await;
    wait_for_agent_text(remote, &id, "\"here\"").await;
    send(remote, &id, "k").await;
    id
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migrated_agent_ends_when_its_home_node_kills_it_or_leaves() {
    let (home, remote) = tokio::join!(
        start_agent_node(|_| ()),
        start_agent_node(|config| config.agents.visitors_max = 2)
    );
    let node_id = join(&home, &remote).await;
    let (one, two) = (
        run_and_migrate(&home, &remote, &node_id, "one").await,
        run_and_migrate(&home, &remote, &node_id, "two").await,
    );
    post(&home, "/agents/one/kill", json!({})).await;
    wait_for_agent_text(&remote, &one, "it was killed").await;
    assert_eq!(send(&remote, &format!("two@{two:.8}"), "{}").await, "{}");
    post(&home, "/federation/leave", json!({})).await;
    assert!(send(&remote, &two, "{}").await.contains("ended"));
}

#[tokio::test(flavor = "multi_thread")]
async fn looping_visitors_do_not_starve_the_owners_agents() {
    let (home, remote) = tokio::join!(
        start_agent_node(|_| ()),
        start_agent_node(|config| {
            (config.agents.visitors_max, config.agents.parallel, config.agents.visitors.fuel) =
                (2, 2, 1 << 52);
        })
    );
    let node_id = join(&home, &remote).await;
    let (one, two) = (
        run_and_migrate(&home, &remote, &node_id, "one").await,
        run_and_migrate(&home, &remote, &node_id, "two").await,
    );
    let local_agent_reply = async {
        for name in ["agents:one@", "agents:two@"] {
            wait_for_process_row(&remote, name, "queue_depth", 1).await;
        }
        run_agent(&remote, "own", "storage", json!({})).await;
        send(&remote, "own", "{}").await
    };
    tokio::select! {
        reply = local_agent_reply => assert_eq!(reply, "{}"),
        reply = send(&remote, &one, "l") => panic!("{reply}"),
        reply = send(&remote, &two, "l") => panic!("{reply}"),
    }
    for name in ["one", "two"] {
        post(&home, &format!("/agents/{name}/kill"), json!({})).await;
    }
}
