//! Tests of the federation endpoints over the real actors.

use axum::body::Body;
use axum::http::{Method, header};
use bizra_domain::federation::RecordedProposal;
use serde_json::{Value, json};

use crate::http::fixture::LOCAL;
use crate::http::resources::{RestFixture, start_node};

fn proposal(number: usize) -> Value {
    json!({
        "pattern_id": format!("pat_{number}"),
        "pattern_embedding": [0.25, -1, 1e-7],
        "source_node": "ab".repeat(16),
        // An integer is a valid confidence too, and round-trips.
        "confidence": if number == 1 { json!(0.97) } else { json!(1) },
        "content": "Ask before you act.",
    })
}

async fn assert_request_fails(
    node: &RestFixture,
    method: Method,
    path: &str,
    status: u16,
    code: &str,
) {
    let request = node.app.request(method, &format!("/api/v1/{path}"));
    let answer = node.app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
    answer.assert_error(status, code);
}

#[tokio::test]
async fn single_node_status_has_all_fields_that_clients_read() {
    let node = start_node().await;
    let status = node.get("federation/status").await;
    // The fields that the integration guide reads.
    assert_eq!((&status["connected"], &status["peers"]), (&json!(false), &json!(0)));
    let node_id = node.get("status").await["node_id"].clone();
    let expected = json!({
        "connected": false,
        "mode": "solo",
        "node_id": node_id,
        "name": null,
        "peer_id": null,
        "role": null,
        "listen_addrs": [],
        "gossip_port": 7946,
        "peers": 0,
        "peer_count": 0,
        "peer_list": [],
        "nearby": [],
        "gossip_round": 0,
        "refused_messages": 0,
        "consensus_height": 0,
        "pattern_count": 0,
        "decided_count": 0,
        "pending_count": 0,
        "validators": 1,
        "fault_tolerance": 0,
        "quorum": 1,
    });
    assert_eq!(status, expected);
    assert_eq!(node.get("federation/peers").await, json!({ "peers": [] }));
    assert_eq!(node.get("status").await["federation_connected"], false);
}

#[tokio::test]
async fn a_proposal_is_committed_with_a_verifiable_certificate() {
    let node = start_node().await;
    let proposed = node.post_ok("federation/propose", &proposal(1)).await;
    let id = proposed["proposal_id"].as_str().unwrap();
    let expected = json!({
        "proposal_id": id,
        "status": "committed",
        "mode": "solo",
        "quorum_needed": 1,
        "votes_received": 1,
        "height": 1,
    });
    assert_eq!(proposed, expected);
    // Resubmitting, in any JSON spelling, returns the same proposal.
    assert_eq!(node.post_ok("federation/propose", &proposal(1)).await, proposed);
    let mut equivalent = proposal(1);
    equivalent["pattern_embedding"] = json!([0.25, -1.0, 0.000_000_1]);
    equivalent["more"] = json!("is left out");
    assert_eq!(node.post_ok("federation/propose", &equivalent).await, proposed);

    let found = node.get(&format!("federation/proposals/{id}")).await;
    assert_eq!((&found["status"], &found["height"]), (&json!("committed"), &json!(1)));
    assert_eq!(found["proposal"]["content"], "Ask before you act.");
    assert_eq!(found["certificate"]["mode"], "solo");
    let record = RecordedProposal::from_json(&found).unwrap();
    record.verify().unwrap();
    let status = node.get("federation/status").await;
    assert_eq!((&status["consensus_height"], &status["decided_count"]), (&json!(1), &json!(1)));
}

#[tokio::test]
async fn a_proposal_that_fails_the_gates_is_forbidden_and_recorded() {
    let node = start_node().await;
    let mut leak = proposal(1);
    leak["content"] = json!("The key is AKIAQX7C5WTRB3DKM2LF.");
    let answer = node.post("federation/propose", &leak).await;
    answer.assert_error(403, "REFUSED_BY_GATES");
    assert_eq!(answer.json["details"], "RejectGateIhsan");
    assert_eq!(
        (&answer.json["status"], &answer.json["height"]),
        (&json!("rejected"), &Value::Null)
    );
    assert_eq!(answer.json["gates"]["passed"], false);
    let id = answer.json["proposal_id"].as_str().unwrap();
    let found = node.get(&format!("federation/proposals/{id}")).await;
    assert_eq!((&found["status"], &found["certificate"]), (&json!("rejected"), &Value::Null));
    assert!(found["proposal"]["content"].is_null() && !found.to_string().contains("AKIA"));
    assert!(found["proposal"]["content_hash"].is_string());
    let again = node.post("federation/propose", &leak).await;
    assert_eq!((again.status, &again.json["proposal_id"]), (403, &json!(id)));
}

#[tokio::test]
async fn each_invalid_value_is_rejected_with_its_field() {
    let node = start_node().await;
    let long = "\u{6f22}".repeat(6000);
    let large_embedding: Vec<f64> = (0..4096).map(|i| 0.1 + f64::from(i) / 7919.0).collect();
    for (field, value, status, code) in [
        ("pattern_id", json!(""), 400, "INVALID_PATTERN_ID"),
        ("pattern_id", json!("a/b"), 400, "INVALID_PATTERN_ID"),
        ("pattern_id", json!("\u{6f22}"), 400, "INVALID_PATTERN_ID"),
        ("pattern_id", json!("x".repeat(129)), 400, "INVALID_PATTERN_ID"),
        ("pattern_id", json!(1), 422, "INVALID_FIELD"),
        ("pattern_id", json!(null), 422, "INVALID_FIELD"),
        ("pattern_embedding", json!([]), 400, "INVALID_EMBEDDING"),
        ("pattern_embedding", json!(vec![0.5; 4097]), 400, "INVALID_EMBEDDING"),
        ("pattern_embedding", json!([1e7]), 400, "INVALID_EMBEDDING"),
        ("pattern_embedding", json!(1), 422, "INVALID_FIELD"),
        ("source_node", json!(""), 400, "INVALID_NODE_ID"),
        ("source_node", json!("AB".repeat(16)), 400, "INVALID_NODE_ID"),
        ("source_node", json!("\u{e9}".repeat(16)), 400, "INVALID_NODE_ID"),
        ("confidence", json!(1.01), 400, "INVALID_SCORE"),
        ("confidence", json!(-0.5), 400, "INVALID_SCORE"),
        ("confidence", json!("0.97"), 422, "INVALID_FIELD"),
        ("confidence", json!(0.94), 403, "CONFIDENCE_TOO_LOW"),
        ("content", json!(long), 400, "CONTENT_TOO_LONG"),
        ("content", json!(1), 422, "INVALID_FIELD"),
    ] {
        let mut invalid = proposal(1);
        invalid[field] = value;
        let answer = node.post("federation/propose", &invalid).await;
        answer.assert_error(status, code);
        assert_eq!(answer.json["details"], format!("$.{field}"), "{}", answer.json);
    }
    let mut invalid = proposal(1);
    invalid["pattern_embedding"] = json!([1, "x"]);
    let answer = node.post("federation/propose", &invalid).await;
    answer.assert_error(422, "INVALID_FIELD");
    assert_eq!(answer.json["details"], "$.pattern_embedding[1]");
    invalid["pattern_embedding"] = json!(large_embedding);
    node.post("federation/propose", &invalid).await.assert_error(400, "PROPOSAL_TOO_LARGE");
    for field in ["pattern_id", "pattern_embedding", "source_node", "confidence"] {
        let mut incomplete = proposal(1);
        incomplete.as_object_mut().unwrap().remove(field);
        let answer = node.post("federation/propose", &incomplete).await;
        answer.assert_error(422, "INVALID_FIELD");
        assert_eq!(answer.json["details"], format!("$.{field}"));
    }
    for body in ["", "{", "{\"confidence\":NaN}", "{\"pattern_embedding\":[1e999]}", "[1,1}"] {
        let answer = node.app.post("/api/v1/federation/propose", body).await;
        answer.assert_error(400, "INVALID_JSON");
    }
    // None of the invalid proposals was stored.
    let status = node.get("federation/status").await;
    assert_eq!((&status["consensus_height"], &status["pending_count"]), (&json!(0), &json!(0)));
    assert_eq!(node.get("federation/proposals").await, json!({ "proposals": [], "next": null }));
}

#[tokio::test]
async fn a_guest_reads_the_status_but_neither_reads_nor_makes_proposals() {
    let node = start_node().await;
    for (method, path, status) in [
        (Method::POST, "federation/propose", 401),
        (Method::GET, "federation/status", 200),
        (Method::GET, "federation/peers", 200),
        (Method::GET, "federation/proposals", 401),
    ] {
        let mut request = node.app.request(method, &format!("/api/v1/{path}"));
        request.headers_mut().unwrap().remove(header::AUTHORIZATION);
        let request = request.body(proposal(1).to_string().into()).unwrap();
        assert_eq!(node.app.send(request, LOCAL).await.status, status, "{path}");
    }
}

#[tokio::test]
async fn proposals_are_listed_in_bounded_pages_newest_first() {
    let node = start_node().await;
    for number in 0..5 {
        node.post_ok("federation/propose", &proposal(number)).await;
    }
    let all = node.get("federation/proposals").await;
    let listed = all["proposals"].as_array().unwrap();
    assert_eq!((listed.len(), &all["next"]), (5, &Value::Null));
    let heights: Vec<_> = listed.iter().map(|it| it["height"].as_u64().unwrap()).collect();
    assert_eq!(heights, [5, 4, 3, 2, 1]);
    let is_summary = |it: &Value| it.get("proposal").is_none() && it.get("certificate").is_none();
    assert!(listed.iter().all(is_summary), "a page should contain only summaries: {all}");
    let first = node.get("federation/proposals?limit=3").await;
    assert_eq!(first["proposals"].as_array().unwrap()[..], listed[..3]);
    let next = first["next"].as_str().unwrap();
    let second = node.get(&format!("federation/proposals?limit=3&after={next}")).await;
    assert_eq!(second, json!({ "proposals": listed[3..], "next": null }));
    for (query, code) in [
        ("limit=0", "OUT_OF_RANGE"),
        ("limit=101", "OUT_OF_RANGE"),
        ("limit=-1", "INVALID_QUERY"),
        ("limit=many", "INVALID_QUERY"),
        ("after=x", "INVALID_HEX"),
        ("after=%E6%BC%A2", "INVALID_HEX"),
    ] {
        let path = format!("federation/proposals?{query}");
        assert_request_fails(&node, Method::GET, &path, 400, code).await;
    }
    let unknown = format!("federation/proposals/prop_{}", "0".repeat(64));
    assert_request_fails(&node, Method::GET, &unknown, 404, "PROPOSAL_UNKNOWN").await;
    for id in ["x", "prop_", "prop_12", "%E6%BC%A2", &"0".repeat(64)] {
        let path = format!("federation/proposals/{id}");
        assert_request_fails(&node, Method::GET, &path, 400, "INVALID_HEX").await;
    }
    assert_request_fails(&node, Method::GET, "federation/proposals/%ff", 400, "INVALID_PATH").await;
    assert_request_fails(&node, Method::POST, "federation/status", 405, "METHOD_NOT_ALLOWED").await;
    assert_request_fails(&node, Method::GET, "federation/propose", 405, "METHOD_NOT_ALLOWED").await;
}
