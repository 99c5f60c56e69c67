//! Tests of chat completions that go on without their client.

use super::*;

/// Starts a streamed answer with the id `stream`, and disconnects once its headers have arrived.
async fn start_and_leave(team: &Team, stream: &str, prompt: &str) {
    let body = json!({ "model": "small", "stream": true, "messages": [{ "role": "user", "content": prompt }] });
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = http.post(format!("http://{}/v1/chat/completions", team.node.address()));
    let request = request.bearer_auth(team.alice.token()).header("x-bizra-stream-id", stream);
    let response =
        request.header("content-type", "application/json").body(body.to_string()).send().await;
    assert_eq!(response.unwrap().status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_account_can_resume_or_cancel_an_answer_until_it_is_erased() {
    let team = Team::start().await;
    let id = |number: usize| format!("{number:016}");
    let path = |number| format!("/streams/{}", id(number));
    start_and_leave(&team, &id(0), "held").await;
    for other in [&team.bob, &team.owner] {
        assert_eq!(other.get(&path(0)).await.0, 404);
        other.delete(&path(0)).await;
    }
    team.upstream.release.notify_one();
    let (_, events) = team.alice.get(&path(0)).await;
    assert!(
        events.as_str().unwrap().contains("held")
            && events.as_str().unwrap().ends_with("[DONE]\n\n"),
        "{events}"
    );
    assert_eq!((team.alice.get(&path(0)).await.1, team.upstream.requests().len()), (events, 1));

    start_and_leave(&team, &id(1), "endless").await;
    team.alice.delete(&path(1)).await;
    assert_eq!(team.alice.get(&path(1)).await.0, 404);
    let cancelled = async {
        while team.alice.get("/requests").await.1["ended"].as_array().unwrap().len() < 2 {
            tokio::time::sleep(SECOND / 4).await;
        }
    };
    tokio::time::timeout(60 * SECOND, cancelled).await.expect("the generation ends");

    let conversation = json!({ "revision": 0, "content": { "title": "", "messages": [] } });
    assert_eq!(team.alice.post("/conversations/c1", &conversation).await.0, 200);
    start_and_leave(&team, &format!("c1.{}", id(1)), "short").await;
    team.alice.delete("/conversations/c1").await.unwrap();
    assert_eq!(team.alice.get(&format!("/streams/c1.{}", id(1))).await.0, 404);

    // The seventeenth takes the place of the oldest.
    for number in 2..=17 {
        start_and_leave(&team, &id(number), "short").await;
    }
    assert_eq!([team.alice.get(&path(0)).await.0, team.alice.get(&path(2)).await.0], [404, 200]);
    assert_eq!(team.owner.post("/pci/envelopes/erase", &json!({ "key": "alice" })).await.0, 200);
    assert_eq!(team.alice.get(&path(2)).await.0, 404);
}
