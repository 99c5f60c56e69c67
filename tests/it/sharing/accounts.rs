//! Tests of accounts: data that outlives keys, sign-in links, network mappings and the audit log.

use bizra_proof::audit::{AuditEvent, AuditRecord};

use super::*;

async fn post_ok(client: &Client, path: &str, body: Value) -> Value {
    let (status, response) = client.post(path, &body).await;
    assert_eq!(status, 200, "{path}: {response}");
    response
}

impl Team {
    /// Returns a client with the secret that `issuer` gets from `path`.
    async fn issued(&self, issuer: &Client, path: &str, body: Value) -> Client {
        self.client(post_ok(issuer, path, body).await["secret"].as_str().unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_budget_and_prompt_cache_outlive_every_key() {
    let team = Team::start().await;
    let envelope = generate_envelope(&team.alice, "Hello").await;
    let chat = json!({ "revision": 0, "content": { "title": "Plans", "messages": [] } });
    post_ok(&team.alice, "/conversations/plans", chat).await;
    post_ok(&team.alice, "/preferences/set", json!({ "type": "verbosity", "value": "brief" }))
        .await;
    let preferences = team.alice.get("/preferences/own").await;
    let check = async |client: &Client, answers: u64| {
        assert_eq!(client.get(&envelope).await.0, 200);
        assert_eq!(client.get("/conversations/plans").await.0, 200);
        assert_eq!(client.get("/preferences/own").await, preferences);
        generate_envelope(client, "Hello").await;
        assert_eq!(client.get("/key").await.1["tokens_today"], 26 * answers);
        let requests = team.upstream.requests();
        assert_eq!(requests[0]["cache_salt"], requests[requests.len() - 1]["cache_salt"]);
    };

    let phone = team.issued(&team.alice, "/keys/alice:phone", json!({})).await;
    check(&phone, 2).await;
    let rotated = team.issued(&team.owner, "/keys/alice/rotate", json!({})).await;
    check(&rotated, 3).await;
    assert_eq!(team.alice.get("/key").await.0, 401);
    team.owner.delete("/keys/alice:phone").await.unwrap();
    assert_eq!(rotated.get("/key").await.1["keys"][0]["tokens_today"], 2 * 26);
    assert_eq!(team.owner.delete("/keys/alice").await.unwrap().0, 200);
    for client in [&phone, &rotated] {
        assert_eq!(client.get("/key").await.0, 401);
    }
    let renewed = team.issued(&team.owner, "/keys/alice", json!({})).await;
    check(&renewed, 4).await;

    let Team { node, dir, upstream, alice, .. } = team;
    node.shutdown().await;
    drop(node);
    let node = node::start(config(dir.path(), &upstream)).await.unwrap();
    for (client, status) in [(alice, 401), (phone, 401), (rotated, 401), (renewed, 200)] {
        assert_eq!(
            Client::with_token(node.address(), client.token()).get(&envelope).await.0,
            status
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_or_rotating_a_key_ends_its_requests_and_no_others() {
    let team = Team::start().await;
    let phone = team.issued(&team.owner, "/keys/alice:phone", json!({})).await;
    let [laptop, phone] = [team.alice.clone(), phone]
        .map(|client| tokio::spawn(async move { generate(&client, "endless").await }));
    while team.upstream.requests().len() < 2 {
        tokio::time::sleep(SECOND / 100).await;
    }
    team.alice.delete("/keys/alice:phone").await.unwrap();
    assert_eq!(phone.await.unwrap().0, 401);
    assert_ne!(team.alice.get("/key").await.1["tokens_reserved"], 0);
    post_ok(&team.owner, "/keys/alice/rotate", json!({})).await;
    assert_eq!(laptop.await.unwrap().0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_changes_of_different_limits_all_apply() {
    let team = Team::start().await;
    let fields = ["tokens_per_day", "requests_per_minute", "priority"];
    for value in 1..=10 {
        let changes =
            fields.map(|it| post_ok(&team.owner, "/keys/bob/change", json!({ it: value })));
        futures_util::future::join_all(changes).await;
        let (_, account) = team.bob.get("/key").await;
        assert!(fields.iter().all(|it| account["limits"][*it] == value), "{account}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_link_signs_in_once() {
    let team = Team::start().await;
    let anybody = team.without_key();
    for (issuer, path, role, account) in [
        (&team.owner, "/sign-in/link", "owner", None),
        (&team.owner, "/keys/carol/invite", "account", Some("carol")),
        (&team.alice, "/keys/alice:phone/invite", "account", Some("alice")),
    ] {
        let link = post_ok(issuer, path, json!({ "url": "https://example.com/ai/" })).await;
        let code = link["link"].as_str().unwrap().strip_prefix("https://example.com/ai/#sign-in=");
        assert_eq!(team.client(code.unwrap()).get("/session").await.0, 401);
        let request = json!({ "code": code });
        let mut attempts = <[_; 2]>::from(tokio::join!(
            anybody.post("/sign-in", &request),
            anybody.post("/sign-in", &request)
        ));
        attempts.sort_by_key(|it| it.0);
        assert_eq!((attempts[0].0, attempts[1].0), (200, 401), "{path}");
        let (_, session) =
            team.client(attempts[0].1["secret"].as_str().unwrap()).get("/session").await;
        assert_eq!(
            (session["role"].as_str(), session["account"]["name"].as_str()),
            (Some(role), account)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mapped_network_acts_as_its_key_but_not_through_a_known_proxy() {
    let team = Team::start().await;
    let local = team.without_key();
    assert_eq!(generate(&local, "Hello").await.0, 401);
    let mapping = json!({ "networks": ["127.0.0.0/8"] });
    assert_eq!(team.alice.post("/keys/alice:lan", &mapping).await.0, 403);
    post_ok(&team.owner, "/keys/alice:lan", mapping).await;
    assert_eq!(team.alice.get(&generate_envelope(&local, "Hello").await).await.0, 200);
    assert_eq!(team.alice.get("/key/usage").await.1["usage"][0]["account"], "key:alice/lan");
    assert_eq!(local.post("/keys/alice:mine", &json!({})).await.0, 403);
    assert!(team.socket(&[]).await.is_some());
    assert!(team.socket(&[("x-forwarded-for", "127.0.0.1".into())]).await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_names_caller_target_change_and_outcome_but_no_secret() {
    let team = Team::start().await;
    post_ok(&team.owner, "/keys/bob/change", json!({ "tokens_per_day": 5 })).await;
    team.alice.delete("/keys/bob").await.unwrap();
    team.owner.delete(&format!("/keys/{}", team.bob.token())).await.unwrap();
    team.owner.delete(&format!("/keys/{}", team.owner.token())).await.unwrap();
    post_ok(&team.owner, "/keys/bob/change", json!({ "models": ["bizra-key-"], "priority": 2 }))
        .await;
    let long = "\"".repeat(9000);
    team.owner.post(&format!("/keys/{}", "a".repeat(5000)), &json!({ "name": long })).await;
    team.owner.post("/keys/long", &json!({ "models": [long] })).await;
    team.owner.create_envelope(json!("a private payload")).await;
    let read =
        || std::fs::read_to_string(team.dir.path().join(bizra_proof::audit::FILE_NAME)).unwrap();
    while read().matches("\"outcome\":").count() < 10 {
        tokio::time::sleep(SECOND / 100).await;
    }
    let log = read();
    assert!(!log.contains(team.bob.token()) && !log.contains("private"), "{log}");
    assert!(!log.contains(team.owner.token()), "{log}");
    assert!(log.lines().all(|it| it.len() < bizra_proof::audit::LINE_BYTES_MAX));
    let outcome = |line: &str| match AuditRecord::parse(line.as_bytes()).unwrap().event {
        AuditEvent::Outcome { call, change, outcome } => {
            Some(format!("{} {} {} {change} {outcome}", call.caller, call.method, call.route))
        }
        _ => None,
    };
    let outcomes: Vec<_> = log.lines().filter_map(outcome).collect();
    for expected in [
        r#"owner POST /api/v1/keys/bob/change {"tokens_per_day":5} 200"#,
        r#"owner POST /api/v1/keys/bob/change {"models":["bizra-key-"],"priority":2} 200"#,
        "alice:default DELETE /api/v1/keys/bob  403 NOT_FOR_KEYS",
    ] {
        assert!(outcomes.iter().any(|it| it == expected), "{outcomes:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_can_neither_flood_the_audit_log_nor_block_its_revocation() {
    let team = Team::start().await;
    let revoke = async |client: &Client| client.delete("/keys/nobody").await.unwrap().0;
    let limited = team.issued(&team.owner, "/keys/alice:agent", json!({ "priority": 1 })).await;
    let statuses = futures_util::future::join_all((0..110).map(|_| revoke(&limited))).await;
    assert!(statuses.iter().all(|it| *it == 403));
    let stolen = team.issued(&team.alice, "/keys/alice:phone", json!({})).await;
    let statuses = futures_util::future::join_all((0..110).map(|_| revoke(&stolen))).await;
    assert!(statuses.contains(&429));
    assert_eq!(team.alice.delete("/keys/alice:phone").await.unwrap().0, 200);
    assert_eq!([revoke(&team.bob).await, revoke(&team.owner).await], [403, 404]);
}
