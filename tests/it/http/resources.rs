//! Tests of the REST endpoints over the real actors.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_domain::embedding::ngram::NgramEmbedder;
use bizra_domain::federation::ProposalRetentionLimits;
use bizra_gates::constitution::Constitution;
use bizra_omega::actors::consensus::{self, ConsensusActor};
use bizra_omega::actors::envelope::{self, EnvelopeActor};
use bizra_omega::actors::identity::{self, IdentityActor};
use bizra_omega::actors::pattern_memory::{
    self, PatternMemoryActor, PatternService, PatternServiceDeps,
};
use bizra_omega::actors::{gate_chain, gossip};
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::messages::supervisor::ActorState;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use bizra_proof::replay::ReplayWindowLimits;
use bizra_proof::rotation::KeyRotation;
use bizra_store::Store;
use bizra_store::keystore::Keystore;
use serde_json::{Value, json};

use crate::http::fixture::{LOCAL, REMOTE, TestApp, TestResponse, handles, test_app_with_handles};
use crate::support::{self, SECOND, gate_chain_actor, permanent, settings, until_state};

pub(crate) struct RestFixture {
    pub(crate) app: TestApp,
    root: RootSupervisor,
    _data_dir: tempfile::TempDir,
}

pub(crate) async fn start_node() -> RestFixture {
    let settings = settings();
    let metrics = &settings.metrics;
    let data_dir = tempfile::tempdir().unwrap();
    let keystore = Arc::new(Keystore::new(data_dir.path()));
    let store = Arc::new(Store::open(data_dir.path(), 0).unwrap());
    let runner = GateRunner::new(Constitution::default(), metrics);
    let gate_chain_template = gate_chain_actor(&runner, &store);
    let mut handles = handles(metrics);
    let (identity_child, identity) =
        ChildSpec::for_actor(identity::NAME, permanent(), SECOND, 64, metrics, move || {
            IdentityActor { keystore: keystore.clone() }
        });
    let (gate_chain_child, gate_chain) =
        ChildSpec::for_actor(gate_chain::NAME, permanent(), SECOND, 64, metrics, move || {
            gate_chain_template.clone()
        });
    let (signer, gates) = (identity.clone(), gate_chain.clone());
    let (events, meter) = (settings.events.clone(), metrics.federation_meter());
    let gossip_template = support::gossip(&settings, &identity, &runner, &store);
    let (gossip_child, gossip) =
        ChildSpec::for_actor(gossip::NAME, permanent(), SECOND, 64, metrics, move || {
            gossip_template.clone()
        });
    let consensus_template = ConsensusActor {
        shared: crate::support::standalone_chain(),
        identity: identity.clone(),
        gates: runner,
        store: store.clone(),
        retention: ProposalRetentionLimits::default(),
        now_ms: bizra_os::clock::now_ms,
        events: events.clone(),
        meter,
    };
    let (consensus_child, consensus) =
        ChildSpec::for_actor(consensus::NAME, permanent(), SECOND, 64, metrics, move || {
            consensus_template.clone()
        });
    let memory_template = PatternMemoryActor {
        service: Arc::new(PatternService::new(PatternServiceDeps {
            store: store.clone(),
            embedder: Arc::new(NgramEmbedder::default()),
            documents: Default::default(),
            limits: bizra_domain::pattern::PatternLimits::default(),
            concurrency_max: 2,
            now_ms: bizra_os::clock::now_ms,
            events: events.clone(),
            meter: metrics.pattern_meter(),
        })),
        identity: identity.clone(),
        consensus: consensus.clone(),
        now_ms: bizra_os::clock::now_ms,
    };
    let (memory_child, pattern_memory) =
        ChildSpec::for_actor(pattern_memory::NAME, permanent(), SECOND, 64, metrics, move || {
            memory_template.clone()
        });
    let meter = metrics.envelope_meter();
    let (envelope_child, envelope) =
        ChildSpec::for_actor(envelope::NAME, permanent(), SECOND, 64, metrics, move || {
            EnvelopeActor {
                database: None,
                identity: signer.clone(),
                gates: gates.clone(),
                store: store.clone(),
                limits: ReplayWindowLimits::default(),
                now_ms: bizra_os::clock::now_ms,
                events: events.clone(),
                meter: meter.clone(),
            }
        });
    handles.supervisor = RootSupervisor::create_addr(metrics);
    handles.identity = identity;
    handles.envelope = envelope;
    handles.gate_chain = gate_chain;
    handles.gossip = gossip;
    handles.consensus = consensus;
    handles.pattern_memory = pattern_memory;
    let children = vec![
        identity_child,
        gate_chain_child,
        envelope_child,
        gossip_child,
        consensus_child,
        memory_child,
    ];
    let root = RootSupervisor::start(handles.supervisor.clone(), settings.clone(), children)
        .await
        .unwrap();
    let app =
        test_app_with_handles(handles, settings.metrics, AuthMode::Local, HttpLimits::default());
    RestFixture { app, root, _data_dir: data_dir }
}

impl RestFixture {
    pub(crate) async fn post(&self, path: &str, body: &Value) -> TestResponse {
        self.app.post(&format!("/api/v1/{path}"), body.to_string()).await
    }

    pub(crate) async fn post_ok(&self, path: &str, body: &Value) -> Value {
        let answer = self.post(path, body).await;
        assert_eq!(answer.status, 200, "{path}: {}", answer.json);
        answer.json
    }

    pub(crate) async fn get(&self, path: &str) -> Value {
        let request = self.app.request(Method::GET, &format!("/api/v1/{path}"));
        let answer = self.app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
        assert_eq!(answer.status, 200, "{path}: {}", answer.json);
        answer.json
    }
}

#[tokio::test]
async fn only_the_nodes_own_signatures_verify() {
    let node = start_node().await;
    for (message, raw) in [
        ("", None),
        ("hello bizra", None),
        ("hello bizra", Some(true)),
        ("\u{6f22}\u{1f600}\u{0}", Some(false)),
        ("\u{6f22}\u{1f600}\u{0}", Some(true)),
    ] {
        let request = json!({ "message": message, "raw": raw });
        let signed = node.post_ok("identity/sign", &request).await;
        assert_eq!(signed["node_id"], signed["public_key"].as_str().unwrap()[..32]);
        let verify_request = json!({
            "message": message,
            "signature": signed["signature"],
            "public_key": signed["public_key"],
        });
        let verdict = node.post_ok("identity/verify", &verify_request).await;
        assert_eq!(verdict, json!({ "valid": true, "reason": null }));
        for (field, value) in [
            ("message", "another"),
            ("signature", ""),
            ("signature", "\u{6f22}"),
            ("signature", "a\u{e9}"),
            ("signature", &signed["signature"].as_str().unwrap().to_uppercase()),
            ("signature", &"0".repeat(128)),
            ("public_key", &"0".repeat(64)),
            ("public_key", "\u{e9}"),
        ] {
            let mut tampered = verify_request.clone();
            tampered[field] = value.into();
            let verdict = node.post_ok("identity/verify", &tampered).await;
            assert_eq!(verdict["valid"], false, "{field} {value}");
            assert!(verdict["reason"].is_string());
        }
    }
    let bytes = node.post_ok("identity/sign", &json!({ "message_b64": "aGVsbG8=" })).await;
    let text = node.post_ok("identity/sign", &json!({ "message": "hello" })).await;
    assert_eq!(bytes, text);
}

#[tokio::test]
async fn a_new_identity_is_active_by_default() {
    let node = start_node().await;
    let first = node.get("status").await["node_id"].clone();
    let spare =
        node.post_ok("identity/generate", &json!({ "label": "spare", "activate": false })).await;
    assert_eq!((&spare["label"], &spare["active"]), (&json!("spare"), &json!(false)));
    assert_eq!(node.get("status").await["node_id"], first);
    let request = node.app.request(Method::POST, "/api/v1/identity/generate");
    let bodiless_response = node.app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
    assert_eq!((bodiless_response.status, &bodiless_response.json["active"]), (200, &json!(true)));
    assert_eq!(node.get("status").await["node_id"], bodiless_response.json["node_id"]);
    assert_eq!(
        bodiless_response.json.as_object().unwrap().len(),
        4,
        "the secret key must not be returned"
    );
    for label in ["", "a\nb", &"\u{6f22}".repeat(65)] {
        let response = node.post("identity/generate", &json!({ "label": label })).await;
        response.assert_error(400, "INVALID_LABEL");
    }
}

#[tokio::test]
async fn the_keys_are_listed_activated_and_rotated() {
    let node = start_node().await;
    let first = node.get("identity").await["identities"][0].clone();
    assert_eq!((&first["active"], &first["rotation"]), (&json!(true), &Value::Null));
    assert_eq!(first["node_id"], node.get("status").await["node_id"]);
    let spare = node.post_ok("identity/generate", &json!({ "activate": false })).await;
    let activated =
        node.post_ok("identity/activate", &json!({ "node_id": spare["node_id"] })).await;
    let mut expected = spare.clone();
    expected["active"] = json!(true);
    assert_eq!(activated, expected);

    let rotated = node.post_ok("identity/rotate", &json!({ "label": "new" })).await;
    assert_eq!((&rotated["label"], &rotated["active"]), (&json!("new"), &json!(true)));
    let record = KeyRotation::from_json(&rotated["rotation"]).unwrap();
    assert_eq!(record.old_key().to_hex(), spare["public_key"]);
    assert_eq!(record.new_key().to_hex(), rotated["public_key"]);
    let all = node.get("identity").await["identities"].clone();
    let all = all.as_array().unwrap();
    assert_eq!((all.len(), &all[0]["node_id"]), (3, &rotated["node_id"]));
    let old = all.iter().find(|it| it["node_id"] == spare["node_id"]).unwrap();
    assert_eq!(old["rotation"], rotated["rotation"]);
    // Without a body there is no new label, so the old one stays.
    let request = node.app.request(Method::POST, "/api/v1/identity/rotate");
    let bodiless_response = node.app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
    assert_eq!((bodiless_response.status, &bodiless_response.json["label"]), (200, &json!("new")));
    assert_eq!(node.get("status").await["node_id"], bodiless_response.json["node_id"]);

    for (body, status, code) in [
        (json!({ "node_id": spare["node_id"] }), 409, "IDENTITY_RETIRED"),
        (json!({ "node_id": "00".repeat(16) }), 404, "IDENTITY_UNKNOWN"),
        (json!({ "node_id": "\u{6f22}" }), 400, "INVALID_NODE_ID"),
        (json!({}), 422, "INVALID_FIELD"),
        (json!({ "node_id": 1 }), 422, "INVALID_FIELD"),
    ] {
        node.post("identity/activate", &body).await.assert_error(status, code);
    }
    let response = node.post("identity/rotate", &json!({ "label": "" })).await;
    response.assert_error(400, "INVALID_LABEL");
    // Not available over HTTP, even with the token.
    for path in ["identity/export", "identity/import"] {
        node.post(path, &json!({})).await.assert_error(404, "NOT_FOUND");
    }
}

#[tokio::test]
async fn an_envelope_verifies_flat_or_nested_but_not_when_tampered() {
    let node = start_node().await;
    let payload = json!({ "text": "\u{6f22}", "x": 0.9396554707778659, "n": null, "deep": [[[]]] });
    let created = node.post_ok("pci/envelope/create", &json!({ "payload": payload })).await;
    let envelope = created["envelope"].clone();
    for (field, value) in envelope.as_object().unwrap() {
        assert_eq!(&created[field], value, "{field} should also be a top-level field");
    }
    assert_eq!((&created["version"], &created["ttl"]), (&json!("2.0"), &json!(3600)));
    assert_eq!(created["payload"], payload);
    for form in [&created, &envelope, &json!({ "envelope": envelope })] {
        let report = node.post_ok("pci/envelope/verify", form).await;
        assert_eq!((&report["valid"], &report["code"]), (&json!(true), &Value::Null), "{report}");
        assert!(report["checks"].as_array().is_some_and(|checks| !checks.is_empty()));
    }
    for (field, value) in [
        ("payload", json!({ "text": "x" })),
        ("ttl", json!(60)),
        ("sender", json!("00".repeat(16))),
        ("signature", json!("00".repeat(64))),
        ("version", json!("1.0")),
        ("id", json!("\u{e9}")),
        ("more", json!(1)),
    ] {
        let mut tampered = envelope.clone();
        tampered[field] = value;
        let report = node.post_ok("pci/envelope/verify", &tampered).await;
        assert_eq!(report["valid"], false, "{field}: {report}");
        assert!(report["code"].as_str().unwrap().starts_with("Reject"), "{report}");
    }
}

#[tokio::test]
async fn an_envelope_is_consumed_once() {
    let node = start_node().await;
    let created = node.post_ok("pci/envelope/create", &json!({ "payload": 1, "ttl": 60 })).await;
    let consume = "pci/envelope/verify?consume=true";
    let mut anonymous = node.app.request(Method::POST, &format!("/api/v1/{consume}"));
    anonymous.headers_mut().unwrap().remove(header::AUTHORIZATION);
    let anonymous = anonymous.body(created["envelope"].to_string().into()).unwrap();
    node.app.send(anonymous, LOCAL).await.assert_error(401, "UNAUTHORIZED");
    assert_eq!(node.post_ok(consume, &created["envelope"]).await["valid"], true);
    let again = node.post_ok(consume, &created["envelope"]).await;
    assert_eq!((&again["valid"], &again["code"]), (&json!(false), &json!("RejectReplay")));
    let report = node.post_ok("pci/envelope/verify", &created["envelope"]).await;
    assert_eq!(report["valid"], true, "verifying without `consume` should ignore replays");
    node.post("pci/envelope/verify?consume=maybe", &created)
        .await
        .assert_error(400, "INVALID_QUERY");
}

#[tokio::test]
async fn a_locally_created_envelope_is_found_by_its_id() {
    let node = start_node().await;
    let created = node.post_ok("pci/envelope/create", &json!({ "payload": { "n": 1 } })).await;
    let id = created["id"].as_str().unwrap();
    let found = node.get(&format!("pci/envelope/{id}")).await;
    let constitution = node.get("constitution").await["digest"].clone();
    let expected = json!({
        "issued": true,
        "id": id,
        "at": created["timestamp"],
        "sender": created["sender"],
        "content_hash": created["content_hash"],
        "constitution": constitution,
        "envelope": created["envelope"],
    });
    assert_eq!(found, expected);
    assert_eq!(node.post_ok("pci/envelope/verify", &found).await["valid"], true);
    let get = |path: &str| {
        let request = node.app.request(Method::GET, &format!("/api/v1/{path}"));
        node.app.send(request.body(Body::empty()).unwrap(), LOCAL)
    };
    let unknown = format!("pci/envelope/pci_{}", "0".repeat(32));
    get(&unknown).await.assert_error(404, "ENVELOPE_UNKNOWN");
    for id in ["x", "pci_", "pci_0123456789abcdef", "%e2%82%ac", &id.to_uppercase(), "..%2f"] {
        get(&format!("pci/envelope/{id}")).await.assert_error(400, "INVALID_HEX");
    }
    get("pci/envelope/%ff").await.assert_error(400, "INVALID_PATH");
    // `create` is a route of its own, not an envelope id.
    get("pci/envelope/create").await.assert_error(405, "METHOD_NOT_ALLOWED");
}

#[tokio::test]
async fn the_log_is_read_in_bounded_pages_and_only_with_the_token() {
    let node = start_node().await;
    let mut ids = Vec::new();
    for n in 0..5 {
        let created = node.post_ok("pci/envelope/create", &json!({ "payload": n })).await;
        ids.push(created["id"].clone());
    }
    let all = node.get("pci/envelopes").await;
    let listed = all["envelopes"].as_array().unwrap();
    assert_eq!((listed.len(), &all["next"]), (5, &Value::Null));
    let times: Vec<&str> = listed.iter().map(|entry| entry["at"].as_str().unwrap()).collect();
    assert!(times.is_sorted_by(|newer, older| newer >= older), "{times:?}");
    assert!(
        listed.iter().all(|entry| ids.contains(&entry["id"]) && entry.get("payload").is_none())
    );
    let first = node.get("pci/envelopes?limit=3").await;
    assert_eq!(first["envelopes"].as_array().unwrap()[..], listed[..3]);
    let next = first["next"].as_str().unwrap();
    let second = node.get(&format!("pci/envelopes?limit=3&after={next}")).await;
    assert_eq!(second, json!({ "envelopes": listed[3..], "next": null }));
    let later = node.get("pci/envelopes?since=9999-01-01T00:00:00Z").await;
    assert_eq!(later, json!({ "envelopes": [], "next": null }));
    for (query, code) in [
        ("limit=0", "OUT_OF_RANGE"),
        ("limit=1001", "OUT_OF_RANGE"),
        ("limit=-1", "INVALID_QUERY"),
        ("limit=many", "INVALID_QUERY"),
        ("since=yesterday", "INVALID_TIME"),
        ("after=x", "INVALID_HEX"),
    ] {
        let request = node.app.request(Method::GET, &format!("/api/v1/pci/envelopes?{query}"));
        let answer = node.app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
        answer.assert_error(400, code);
    }
}

#[tokio::test]
async fn non_json_is_malformed_and_non_strict_json_is_invalid() {
    let node = start_node().await;
    let verify = "/api/v1/pci/envelope/verify";
    for body in ["", "nonsense", "{}x", "{\"envelope\":"] {
        node.app.post(verify, body).await.assert_error(400, "INVALID_JSON");
    }
    let bomb = "[".repeat(100_000);
    for body in ["{}", "[]", "1", "{\"a\":1,\"a\":1}", "{\"x\":1e999}", bomb.as_str()] {
        let answer = node.app.post(verify, body.to_owned()).await;
        assert_eq!((answer.status, &answer.json["valid"]), (200, &json!(false)), "{}", answer.json);
    }
}

#[tokio::test]
async fn gate_results_have_all_fields_that_clients_read() {
    let node = start_node().await;
    // The request from the integration guide: plain text, two scores, no ids.
    let request =
        json!({ "content": "content to validate", "snr_score": 0.92, "ihsan_score": 0.97 });
    let passed = node.post_ok("pci/gates/check", &request).await;
    assert_eq!(
        (&passed["passed"], &passed["all_passed"]),
        (&json!(true), &json!(true)),
        "{passed}"
    );
    assert_eq!((&passed["code"], &passed["reason"]), (&Value::Null, &Value::Null));
    assert_eq!(passed["results"].as_array().unwrap().len(), 3);
    assert_eq!(passed["results"][1]["source"], "claimed");
    assert_eq!(passed["constitution_digest"].as_str().unwrap().len(), 64);
    for (fields, code) in [
        (json!({ "content": "a", "snr_score": 0.92 }), "RejectGateIhsan"),
        (json!({ "content": "a", "ihsan_score": 0.97 }), "RejectGateSNR"),
        (json!({ "content": "a", "snr_score": 0.92, "ihsan_score": 0.9 }), "RejectGateIhsan"),
        (
            json!({ "content": "a", "content_type": "application/json", "snr_score": 1, "ihsan_score": 1 }),
            "RejectGateSchema",
        ),
        (
            json!({ "content": "a", "sender_id": "x", "snr_score": 1, "ihsan_score": 1 }),
            "RejectGateSchema",
        ),
        (json!({ "content_b64": "/w==", "snr_score": 1, "ihsan_score": 1 }), "RejectGateSchema"),
    ] {
        let response = node.post_ok("pci/gates/check", &fields).await;
        assert_eq!(
            (&response["passed"], &response["code"]),
            (&json!(false), &json!(code)),
            "{response}"
        );
        assert!(response["reason"].is_string());
    }
}

#[tokio::test]
async fn the_constitution_is_served_and_checks_facts() {
    let node = start_node().await;
    let constitution = node.get("constitution").await;
    assert_eq!(
        (&constitution["version"], &constitution["ihsan_threshold"]),
        (&json!("1.0.0"), &json!(0.95))
    );
    assert_eq!(constitution["snr_threshold"], 0.85);
    assert_eq!(constitution["digest"], node.get("status").await["constitution_digest"]);
    assert_eq!(
        constitution["penalties"].as_object().unwrap().len(),
        constitution["rules"].as_array().unwrap().len()
    );
    let full =
        json!({ "ihsan_score": 1, "snr_score": 1, "has_signature": true, "has_provenance": true });
    for (facts, verdict) in [
        (full, "compliant"),
        (json!({ "has_signature": true, "has_provenance": true }), "indeterminate"),
        (json!({}), "violation"),
        (json!({ "ihsan_score": 0.1, "snr_score": 1, "has_signature": true }), "violation"),
    ] {
        let result = node.post_ok("constitution/check", &facts).await;
        assert_eq!(
            (&result["verdict"], &result["compliant"]),
            (&json!(verdict), &json!(verdict == "compliant"))
        );
        assert!(result["checks"][0]["rule"].is_string());
    }
}

#[tokio::test]
async fn the_node_reports_its_status() {
    let node = start_node().await;
    let health = node.get("health").await;
    assert_eq!(health["status"], "degraded", "no inference backend is running: {health}");
    assert_eq!(health["actors"]["identity"], "running");
    let status = node.get("status").await;
    for key in ["uptime_secs", "uptime_seconds", "total_requests", "requests_served"] {
        assert!(status[key].is_number(), "{key}");
    }
    assert_eq!(status["identity_initialized"], true);
    assert_eq!(status["federation_connected"], false);
    assert!(status["data_dir_free_bytes"].as_u64().unwrap() > 0);
    assert_eq!(status["supervision"]["envelope"]["restarts"], 0);
    let actors = node.get("actors").await;
    assert_eq!(actors["actors"][0]["name"], "identity");
    assert_eq!(actors["actors"][0]["incarnation"], 1);
}

#[tokio::test]
async fn a_stopped_identity_actor_restarts_with_the_same_key() {
    let node = start_node().await;
    let before = node.post_ok("identity/sign", &json!({ "message": "a" })).await;
    let stopped = node.post_ok("actors/identity/stop", &json!({})).await;
    assert_eq!(stopped, json!({ "actor": "identity", "kind": "error" }));
    let after = node.post_ok("identity/sign", &json!({ "message": "a" })).await;
    assert_eq!(before, after);
    until_state(&node.root, "identity", ActorState::Running).await;
    let restarted = node.get("actors").await["actors"][0].clone();
    assert_eq!((&restarted["restarts"], &restarted["incarnation"]), (&json!(1), &json!(2)));
    assert_eq!(restarted["last_failure"]["class"], "error");
    assert_eq!(restarted["failures"], json!([restarted["last_failure"]]));
    let request = node.app.request(Method::GET, "/api/v1/metrics");
    let request = request.header(header::ACCEPT, "text/plain").body(Body::empty()).unwrap();
    assert_eq!(node.app.send(request, LOCAL).await.status, 200);
    let text = node.app.metrics.encode().unwrap();
    assert!(
        text.contains("bizra_actor_restarts_total{actor=\"identity\",reason=\"error\"} 1"),
        "{text}"
    );
    assert!(text.contains("bizra_actor_waiting{actor=\"identity\"} 0"), "{text}");

    for name in ["nobody", "\u{6f22}", "%2e%2e"] {
        let path = format!("actors/{}/stop", name.replace('\u{6f22}', "%E6%BC%A2"));
        node.post(&path, &json!({})).await.assert_error(404, "ACTOR_UNKNOWN");
    }
    node.post("actors/%FF/stop", &json!({})).await.assert_error(400, "INVALID_PATH");
    let request = node.app.request(Method::POST, "/api/v1/actors/identity/stop");
    let mut request = request.body(Body::empty()).unwrap();
    request.headers_mut().remove(header::AUTHORIZATION);
    node.app.send(request, REMOTE).await.assert_error(401, "UNAUTHORIZED");
}
