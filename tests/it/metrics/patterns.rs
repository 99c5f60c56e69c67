//! Workloads that change the metrics of pattern memory, preferences and pulls.

use std::time::Instant;

use serde_json::{Value, json};

use crate::live::SECOND;
use crate::metrics::fixture::MetricChanges;

pub(super) async fn exercise_patterns(changes: &mut MetricChanges<'_>) {
    let client = &changes.fixture.client;
    let request = json!({ "content": "Ask before you act." });
    let learned = [
        "bizra_pattern_stored",
        "bizra_pattern_stored_bytes",
        "bizra_pattern_submissions_total{outcome=\"new\"}",
        "bizra_actor_handle_seconds_count{actor=\"pattern-memory\",message=\"learn\"}",
    ];
    // These two calls need the embedding model, whose actor accepts only one waiting message in this test.
    let post_until_accepted = async |path: &str, body: &Value| {
        let deadline = Instant::now() + 30 * SECOND;
        loop {
            let (status, response) = client.post(path, body).await;
            if status != 503 || Instant::now() > deadline {
                assert_eq!(status, 200, "{response}");
                return response;
            }
        }
    };
    let created =
        changes.assert_increase(&learned, post_until_accepted("/patterns", &request)).await;
    let path = format!("/patterns/{}", created["id"].as_str().unwrap());
    let query = json!({ "query": "ask before you act" });
    let recall = post_until_accepted("/patterns/recall", &query);
    changes.assert_increase(&["bizra_pattern_recall_seconds_count"], recall).await;
    let feedbacks = ["bizra_pattern_feedbacks_total{outcome=\"positive\"}"];
    changes
        .assert_increase(&feedbacks, async {
            // Three keys of this node, three times each.
            for _ in 0..3 {
                for number in 1..=3 {
                    let sign = format!("{path}/feedback/sign");
                    let feedback = json!({ "positive": true, "number": number });
                    let (_, signed) = client.post(&sign, &feedback).await;
                    let (status, response) =
                        client.post(&format!("{path}/feedback"), &signed).await;
                    assert_eq!(status, 200, "{response}");
                }
                client.post("/identity/generate", &json!({})).await;
            }
        })
        .await;
    let (elevate, empty_body) = (format!("{path}/elevate"), json!({}));
    let elevate = client.post(&elevate, &empty_body);
    let (status, response) =
        changes.assert_increase(&["bizra_pattern_elevated_total"], elevate).await;
    assert_eq!(status, 200, "{response}");
    let forgotten = ["bizra_pattern_removed_total{reason=\"forgotten\"}"];
    changes.assert_increase(&forgotten, client.delete(&path)).await;
}

/// Learns more preferences than are applied to one prompt.
pub(super) async fn exercise_preferences(changes: &mut MetricChanges<'_>) {
    let client = &changes.fixture.client;
    let observe = async |number: usize| {
        let key = format!("k{}", number % 17);
        let body = json!({ "subject": "ann", "type": "custom", "key": key, "value": "x" });
        assert_eq!(client.post("/preferences/observe", &body).await.0, 200);
    };
    let learned =
        ["bizra_preference_subjects", "bizra_preference_observations_total{effect=\"activated\"}"];
    let observed = async {
        for number in 0..17 * 6 {
            observe(number).await;
        }
    };
    changes.assert_increase(&learned, observed).await;
    let ann = json!({ "subject": "ann" });
    let applied = ["bizra_preference_rendered_total", "bizra_preference_omitted_total"];
    changes.assert_increase(&applied, client.post("/preferences/apply", &ann)).await;
    changes
        .assert_increase(
            &["bizra_preference_forgotten_total"],
            client.post("/preferences/forget", &ann),
        )
        .await;
}

/// Starts a pull from an unreachable hub.
pub(super) async fn exercise_pulls(changes: &mut MetricChanges<'_>) {
    let fixture = changes.fixture;
    let client = &fixture.client;
    let smollm = json!({ "name": "smollm2-135m-instruct" });
    let pull = changes
        .assert_increase(&["bizra_model_pulls_open"], client.post("/models/pull", &smollm))
        .await;
    let cancel = format!("/models/pulls/{}/cancel", pull.1["id"].as_str().unwrap());
    let ended = ["bizra_model_pulls_total{outcome=\"cancelled\"}"];
    assert_eq!(changes.assert_increase(&ended, client.post(&cancel, &json!({}))).await.0, 200);
    fixture.until("bizra_model_pulls_open", |open| open == 0.0).await;
}
