//! Tests of the pattern endpoints over the real actors.

use axum::body::Body;
use axum::http::{Method, header};
use bizra_domain::pattern::PatternId;
use bizra_domain::pattern::feedback::feedback_signing_bytes;
use bizra_proof::identity::{NodeKey, SignaturePurpose};
use serde_json::{Value, json};

use crate::http::fixture::{LOCAL, REMOTE, TestResponse};
use crate::http::resources::{RestFixture, start_node};

fn learn_request(content: &str) -> Value {
    json!({ "content": content, "tags": ["style"], "source": "laptop" })
}

/// Returns a learn request with an explicit embedding.
fn learn_request_with_embedding(content: &str, embedding: &[f64]) -> Value {
    let embedder = json!({ "name": "own", "version": 1, "dimension": embedding.len() });
    json!({ "content": content, "embedding": embedding, "embedder": embedder })
}

fn embedding_query(embedding: &[f64]) -> Value {
    let embedder = json!({ "name": "own", "version": 1, "dimension": embedding.len() });
    json!({ "embedding": embedding, "embedder": embedder })
}

async fn send(node: &RestFixture, method: Method, path: &str) -> TestResponse {
    let request = node.app.request(method, &format!("/api/v1/{path}"));
    node.app.send(request.body(Body::empty()).unwrap(), LOCAL).await
}

async fn learn(node: &RestFixture, request: &Value) -> String {
    node.post_ok("patterns", request).await["id"].as_str().unwrap().to_owned()
}

/// Returns feedback with sequence number `number`, signed by the test key derived from the byte `key`.
fn signed_feedback(id: &str, key: u8, is_positive: bool, number: u64) -> Value {
    let key = NodeKey::from_secret(&[key; 32]);
    let pattern = PatternId::from_text(id).unwrap();
    let signed = key.sign(
        SignaturePurpose::Feedback,
        &feedback_signing_bytes(pattern, is_positive, number).unwrap(),
    );
    json!({ "positive": is_positive, "signed": {
        "public_key": key.public_key().to_hex(),
        "number": number,
        "signature": signed.signature.to_hex(),
    }})
}

#[tokio::test]
async fn a_pattern_is_learned_recalled_rated_and_forgotten() {
    let node = start_node().await;
    let learned = node.post_ok("patterns", &learn_request("Ask before you delete a file.")).await;
    let id = learned["id"].as_str().unwrap();
    let expected = json!({
        "id": id, "outcome": "new", "similar": [], "confidence": 0.5, "evidence": 1,
        "evicted": [], "code": null, "error": null,
    });
    assert_eq!(learned, expected);
    let again = node.post_ok("patterns", &learn_request("Ask before you delete a file.")).await;
    assert_eq!((&again["id"], &again["outcome"]), (&json!(id), &json!("known")));
    let mut other = learn_request("Ask before you delete a file.");
    other["source"] = json!("phone");
    let merged = node.post_ok("patterns", &other).await;
    assert_eq!(merged["outcome"], "merged");
    assert_eq!((&merged["id"], &merged["evidence"]), (&json!(id), &json!(2)));

    let query = json!({ "query": "ask before you delete it", "min_similarity": 0.1 });
    let recalled = node.post_ok("patterns/recall", &query).await;
    let first = &recalled["patterns"][0];
    assert_eq!((&first["id"], &first["tags"]), (&json!(id), &json!(["style"])));
    assert_eq!(first["content"], "Ask before you delete a file.");
    assert!(first["similarity"].as_f64().unwrap() > 0.3 && first["age_seconds"].is_u64());
    let found = node.get(&format!("patterns/{id}")).await;
    assert_eq!((&found["source"], &found["is_elevated"]), (&json!("laptop"), &json!(false)));
    assert_eq!(found["embedder"]["dimension"], 384);
    assert_eq!(found["elevation"], Value::Null);

    let feedback =
        node.post_ok(&format!("patterns/{id}/feedback"), &json!({ "positive": true })).await;
    assert_eq!(
        (&feedback["counted"], &feedback["pattern"]["confidence"]),
        (&json!(true), &json!(0.55))
    );
    let feedback =
        node.post_ok(&format!("patterns/{id}/feedback"), &json!({ "positive": false })).await;
    assert_eq!(feedback["pattern"]["confidence"], 0.52);
    let pinned = node.post_ok(&format!("patterns/{id}/pin"), &json!({})).await;
    assert_eq!(pinned["pinned"], true);
    assert_eq!(node.get("patterns/stats").await["pinned"], 1);
    assert_eq!(
        send(&node, Method::POST, &format!("patterns/{id}/unpin")).await.json["pinned"],
        false
    );
    assert_eq!(node.get("federation/status").await["pattern_count"], 1);

    let deleted = send(&node, Method::DELETE, &format!("patterns/{id}")).await;
    assert_eq!((deleted.status, deleted.json), (200, json!({ "id": id, "forgotten": true })));
    for (method, path) in [
        (Method::GET, format!("patterns/{id}")),
        (Method::DELETE, format!("patterns/{id}")),
        (Method::POST, format!("patterns/{id}/pin")),
        (Method::POST, format!("patterns/{id}/elevate")),
    ] {
        send(&node, method, &path).await.assert_error(404, "PATTERN_UNKNOWN");
    }
    assert_eq!(node.post_ok("patterns/recall", &query).await, json!({ "patterns": [] }));
    assert_eq!(node.get("federation/status").await["pattern_count"], 0);
}

#[tokio::test]
async fn a_correction_is_not_merged_with_the_pattern_it_contradicts() {
    let node = start_node().await;
    let text = "The team meets on Monday at ten. Deployments on Friday afternoon are";
    let original = node.post_ok("patterns", &learn_request(&format!("{text} allowed."))).await;
    let corrected = node.post_ok("patterns", &learn_request(&format!("{text} not allowed."))).await;
    assert_eq!((&corrected["outcome"], &corrected["evidence"]), (&json!("new"), &json!(1)));
    assert_eq!(corrected["similar"][0]["id"], original["id"]);
    let query = json!({ "query": format!("{text} not allowed."), "limit": 1 });
    let recalled = &node.post_ok("patterns/recall", &query).await["patterns"][0];
    assert_eq!(recalled["content"], format!("{text} not allowed."));
    assert_eq!(recalled["similar"][0]["id"], original["id"]);
}

#[tokio::test]
async fn recall_is_filtered_limited_and_in_order() {
    let node = start_node().await;
    for (content, embedding) in [
        ("east", [1.0, 0.0]),
        ("north-east", [1.0, 1.0]),
        ("north", [0.0, 1.0]),
        ("west", [-1.0, 0.0]),
    ] {
        let mut request = learn_request_with_embedding(content, &embedding);
        request["tags"] = json!(["way", content]);
        learn(&node, &request).await;
    }
    let recall_contents = |extra: Value| {
        let mut query = embedding_query(&[2.0, 0.5]);
        query.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let node = &node;
        async move {
            let recalled = node.post_ok("patterns/recall", &query).await;
            let all = recalled["patterns"].as_array().unwrap();
            all.iter().map(|it| it["content"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        }
    };
    assert_eq!(
        recall_contents(json!({})).await,
        ["east", "north-east"],
        "min_similarity defaults to 0.5"
    );
    let all = recall_contents(json!({ "min_similarity": -1 })).await;
    assert_eq!(all, ["east", "north-east", "north", "west"]);
    assert_eq!(recall_contents(json!({ "min_similarity": -1, "limit": 1 })).await, ["east"]);
    let tagged = recall_contents(json!({ "min_similarity": -1, "tags": ["north", "way"] })).await;
    assert_eq!(tagged, ["north"]);
    assert!(recall_contents(json!({ "source": "laptop" })).await.is_empty());
    assert!(recall_contents(json!({ "elevated": true })).await.is_empty());
    assert_eq!(recall_contents(json!({ "elevated": false })).await.len(), 2);
    // A text query uses the node's embedder, so it matches none of these.
    let by_text =
        node.post_ok("patterns/recall", &json!({ "query": "east", "min_similarity": -1 })).await;
    assert_eq!(by_text, json!({ "patterns": [] }));
}

#[tokio::test]
async fn a_batch_is_learned_in_order_and_an_invalid_one_not_at_all() {
    let node = start_node().await;
    let batch = json!({ "patterns": [learn_request_with_embedding("a", &[1.0, 0.0]), learn_request_with_embedding("b", &[0.0, 1.0]),
        learn_request_with_embedding("c", &[1.0, 0.01])] });
    let learned = node.post_ok("patterns/batch", &batch).await;
    let outcomes: Vec<_> =
        learned["results"].as_array().unwrap().iter().map(|it| &it["outcome"]).collect();
    assert_eq!(outcomes, ["new", "new", "new"]);
    let similar = &learned["results"][2]["similar"];
    assert_eq!(similar.as_array().unwrap().len(), 1);
    assert_eq!(similar[0]["id"], learned["results"][0]["id"]);
    let mut invalid = batch.clone();
    invalid["patterns"][1]["content"] = json!("");
    invalid["patterns"][0]["content"] = json!("d");
    let answer = node.post("patterns/batch", &invalid).await;
    answer.assert_error(400, "INVALID_CONTENT");
    assert_eq!(answer.json["details"], "$.patterns[1].content");
    assert_eq!(node.get("patterns/stats").await["patterns"], 3);
    for patterns in [json!([]), json!(vec![learn_request("x"); 257])] {
        let answer = node.post("patterns/batch", &json!({ "patterns": patterns })).await;
        answer.assert_error(400, "BATCH_TOO_LARGE");
    }
}

#[tokio::test]
async fn each_invalid_value_is_rejected_with_its_field() {
    let node = start_node().await;
    let long = "\u{6f22}".repeat(11_000);
    for (field, value, status, code) in [
        ("content", json!(""), 400, "INVALID_CONTENT"),
        ("content", json!(long), 400, "INVALID_CONTENT"),
        ("content", json!(1), 422, "INVALID_FIELD"),
        ("content", json!(null), 422, "INVALID_FIELD"),
        ("tags", json!(vec!["x"; 17]), 400, "INVALID_TAGS"),
        ("tags", json!([""]), 400, "INVALID_TAGS"),
        ("tags", json!(["a\u{0}"]), 400, "INVALID_TAGS"),
        ("tags", json!("x"), 422, "INVALID_FIELD"),
        ("source", json!(""), 400, "INVALID_SOURCE"),
        ("source", json!("a b"), 400, "INVALID_SOURCE"),
        ("source", json!("\u{e9}"), 400, "INVALID_SOURCE"),
        ("embedding", json!([]), 400, "INVALID_EMBEDDING"),
        ("embedding", json!([1.0, 2.0, 3.0]), 400, "INVALID_EMBEDDING"),
        ("embedding", json!([0.0, 0.0]), 400, "INVALID_EMBEDDING"),
        ("embedding", json!({}), 422, "INVALID_FIELD"),
    ] {
        let mut invalid = learn_request_with_embedding("a", &[1.0, 0.0]);
        invalid[field] = value;
        let answer = node.post("patterns", &invalid).await;
        answer.assert_error(status, code);
        assert_eq!(answer.json["details"], format!("$.{field}"), "{}", answer.json);
    }
    for embedder in [
        json!({ "name": "", "version": 1, "dimension": 2 }),
        json!({ "name": "x".repeat(129), "version": 1, "dimension": 2 }),
        json!({ "name": "own", "version": 1, "dimension": 0 }),
        json!({ "name": "own", "version": 1, "dimension": 4097 }),
    ] {
        let mut invalid = learn_request_with_embedding("a", &[1.0, 0.0]);
        invalid["embedder"] = embedder;
        node.post("patterns", &invalid).await.assert_error(400, "INVALID_EMBEDDER");
    }
    let mut without_embedder = learn_request_with_embedding("a", &[1.0, 0.0]);
    without_embedder.as_object_mut().unwrap().remove("embedder");
    node.post("patterns", &without_embedder).await.assert_error(400, "TEXT_OR_EMBEDDING");
    node.post("patterns", &learn_request(" \n\t ")).await.assert_error(400, "INVALID_CONTENT");
    node.post("patterns", &learn_request("\u{0}")).await.assert_error(400, "TEXT_NOT_EMBEDDED");
    for body in ["", "{", "{\"content\":\"a\",\"embedding\":[NaN]}", "{\"embedding\":[1e999]}"] {
        node.app.post("/api/v1/patterns", body).await.assert_error(400, "INVALID_JSON");
    }
    for (query, code, field) in [
        (json!({}), "TEXT_OR_EMBEDDING", None),
        (json!({ "query": "" }), "OUT_OF_RANGE", Some("query")),
        (json!({ "query": "x".repeat(40_000) }), "OUT_OF_RANGE", Some("query")),
        (json!({ "query": "a", "limit": 0 }), "OUT_OF_RANGE", Some("limit")),
        (json!({ "query": "a", "limit": 101 }), "OUT_OF_RANGE", Some("limit")),
        (json!({ "query": "a", "min_similarity": 1.1 }), "OUT_OF_RANGE", Some("min_similarity")),
        (json!({ "query": "a", "tags": [""] }), "INVALID_TAGS", Some("tags")),
        (json!({ "query": "a", "source": "/" }), "INVALID_SOURCE", Some("source")),
        (embedding_query(&[0.0, -0.0]), "INVALID_EMBEDDING", Some("embedding")),
    ] {
        let answer = node.post("patterns/recall", &query).await;
        answer.assert_error(400, code);
        if let Some(field) = field {
            assert_eq!(answer.json["details"], format!("$.{field}"), "{query}");
        }
    }
    let mut both = embedding_query(&[1.0]);
    both["query"] = json!("a");
    node.post("patterns/recall", &both).await.assert_error(400, "TEXT_OR_EMBEDDING");
    assert_eq!(node.get("patterns/stats").await["patterns"], 0);
}

#[tokio::test]
async fn feedback_is_bound_to_its_signer_and_counts_once() {
    let node = start_node().await;
    let id = learn(&node, &learn_request("Ask before you act.")).await;
    let path = format!("patterns/{id}/feedback");
    let first = node.post_ok(&path, &signed_feedback(&id, 1, true, 5)).await;
    assert_eq!(
        (&first["counted"], &first["pattern"]["signed_positive"]),
        (&json!(true), &json!(1))
    );
    assert_eq!(node.post_ok(&path, &signed_feedback(&id, 1, true, 5)).await["counted"], false);
    node.post(&path, &signed_feedback(&id, 1, true, 4)).await.assert_error(409, "FEEDBACK_STALE");
    // A signature by another key, and one over other content.
    let mut forged = signed_feedback(&id, 1, true, 6);
    forged["signed"]["public_key"] =
        signed_feedback(&id, 2, true, 6)["signed"]["public_key"].clone();
    node.post(&path, &forged).await.assert_error(403, "FEEDBACK_SIGNATURE");
    let mut flipped = signed_feedback(&id, 1, true, 6);
    flipped["positive"] = json!(false);
    node.post(&path, &flipped).await.assert_error(403, "FEEDBACK_SIGNATURE");
    for (field, value) in [("signature", "x"), ("public_key", "\u{6f22}"), ("public_key", "AB")] {
        let mut invalid = signed_feedback(&id, 1, true, 6);
        invalid["signed"][field] = json!(value);
        let answer = node.post(&path, &invalid).await;
        answer.assert_error(400, "INVALID_HEX");
        assert_eq!(answer.json["details"], format!("$.signed.{field}"));
    }
    let mut weak_key = signed_feedback(&id, 1, true, 6);
    weak_key["signed"]["public_key"] = json!("0".repeat(64));
    node.post(&path, &weak_key).await.assert_error(403, "FEEDBACK_SIGNATURE");
    let found = node.get(&format!("patterns/{id}")).await;
    assert_eq!((&found["positive"], &found["negative"]), (&json!(1), &json!(0)));

    // Feedback signed by the node is accepted here and by any node that holds the pattern.
    let node_signed =
        node.post_ok(&format!("{path}/sign"), &json!({ "positive": true, "number": 7 })).await;
    assert_eq!(node_signed["signed"]["number"], 7);
    assert_eq!(node.post_ok(&path, &node_signed).await["counted"], true);
    let response =
        node.post(&format!("{path}/sign"), &json!({ "positive": true, "number": 0 })).await;
    response.assert_error(400, "OUT_OF_RANGE");
    for id in ["x", "pat_", "pat_12", "%E6%BC%A2", &"0".repeat(32)] {
        let path = format!("patterns/{id}/feedback");
        node.post(&path, &json!({ "positive": true })).await.assert_error(400, "INVALID_HEX");
    }
}

#[tokio::test]
async fn elevation_needs_a_decision_and_must_pass_the_gates() {
    let node = start_node().await;
    let id = learn(&node, &learn_request("Ask before you act.")).await;
    let leak = learn(&node, &learn_request("The key is AKIAQX7C5WTRB3DKM2LF.")).await;
    let answer = send(&node, Method::POST, &format!("patterns/{id}/elevate")).await;
    answer.assert_error(409, "NOT_A_CANDIDATE");
    for id in [&id, &leak] {
        for (key, number) in (1..=3).flat_map(|key| (1..=3).map(move |number| (key, number))) {
            node.post_ok(
                &format!("patterns/{id}/feedback"),
                &signed_feedback(id, key, true, number),
            )
            .await;
        }
    }
    assert_eq!(node.get("patterns/stats").await["candidates"], 2);
    let elevated = node.post_ok(&format!("patterns/{id}/elevate"), &json!({})).await;
    assert_eq!(
        (&elevated["is_elevated"], &elevated["proposal"]["status"]),
        (&json!(true), &json!("committed"))
    );
    assert_eq!(
        (&elevated["elevation"]["mode"], &elevated["elevation"]["height"]),
        (&json!("solo"), &json!(1))
    );
    assert_eq!(elevated["elevation"]["validators"], 1);
    let proposal = elevated["proposal"]["proposal_id"].as_str().unwrap();
    let record = node.get(&format!("federation/proposals/{proposal}")).await;
    assert_eq!(record["proposal"]["pattern_id"], json!(id));
    let again = node.post_ok(&format!("patterns/{id}/elevate"), &json!({})).await;
    assert_eq!(again, elevated);
    let response = send(&node, Method::POST, &format!("patterns/{leak}/elevate")).await;
    response.assert_error(403, "REFUSED_BY_GATES");
    assert_eq!(node.get(&format!("patterns/{leak}")).await["is_elevated"], false);
    let elevated_query = json!({ "query": "Ask before you act.", "elevated": true });
    assert_eq!(
        node.post_ok("patterns/recall", &elevated_query).await["patterns"][0]["id"],
        json!(id)
    );
}

#[tokio::test]
async fn patterns_are_listed_in_bounded_pages_newest_first() {
    let node = start_node().await;
    let embeddings: Vec<Vec<f64>> =
        (0..5).map(|i| (0..5).map(|it| f64::from(u8::from(it == i))).collect()).collect();
    for (i, embedding) in embeddings.iter().enumerate() {
        learn(&node, &learn_request_with_embedding(&format!("lesson {i}"), embedding)).await;
    }
    let all = node.get("patterns").await;
    let listed = all["patterns"].as_array().unwrap();
    assert_eq!((listed.len(), &all["next"]), (5, &Value::Null));
    assert!(listed.iter().enumerate().all(|(i, it)| it["content"] == format!("lesson {}", 4 - i)));
    let first = node.get("patterns?limit=3").await;
    let next = first["next"].as_str().unwrap();
    let second = node.get(&format!("patterns?limit=3&after={next}")).await;
    let contents = |page: &Value| {
        page["patterns"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| it["content"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!([contents(&first), contents(&second)].concat(), contents(&all));
    for (query, code) in [
        ("limit=0", "OUT_OF_RANGE"),
        ("limit=101", "OUT_OF_RANGE"),
        ("limit=x", "INVALID_QUERY"),
        ("after=x", "INVALID_HEX"),
    ] {
        send(&node, Method::GET, &format!("patterns?{query}")).await.assert_error(400, code);
    }
    let stats = node.get("patterns/stats").await;
    assert_eq!((&stats["patterns"], &stats["sources"]), (&json!(5), &json!(1)));
    assert_eq!(stats["embedders"][0]["patterns"], 5);
}

#[tokio::test]
async fn even_local_callers_need_the_token() {
    let node = start_node().await;
    let id = learn(&node, &learn_request("Ask before you act.")).await;
    for (method, path) in [
        (Method::GET, "patterns".to_owned()),
        (Method::GET, format!("patterns/{id}")),
        (Method::GET, "patterns/stats".to_owned()),
        (Method::POST, format!("patterns/{id}/pin")),
        (Method::POST, format!("patterns/{id}/elevate")),
        (Method::POST, format!("patterns/{id}/feedback/sign")),
        (Method::DELETE, format!("patterns/{id}")),
    ] {
        for peer in [REMOTE, LOCAL] {
            let mut request = node.app.request(method.clone(), &format!("/api/v1/{path}"));
            request.headers_mut().unwrap().remove(header::AUTHORIZATION);
            let request = request.body(Body::empty()).unwrap();
            assert_eq!(node.app.send(request, peer).await.status, 401, "{method} {path} {peer}");
        }
    }
}
