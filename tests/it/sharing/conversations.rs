//! Tests of saved conversations: privacy, concurrent saves, limits, erasure and backups.

use super::data::is_in_files;
use super::*;

async fn save(client: &Client, id: &str, revision: u32, messages: Value) -> (u16, Value) {
    let body = json!({ "revision": revision, "content": { "title": id, "messages": messages } });
    client.post(&format!("/conversations/{id}"), &body).await
}

async fn create(client: &Client, id: &str, text: &str) {
    let (status, saved) = save(client, id, 0, json!([{ "role": "user", "text": text }])).await;
    assert_eq!(status, 200, "{saved}");
}

/// Returns the sorted ids of the conversations that match `search`.
async fn ids(client: &Client, search: &str) -> Vec<String> {
    let (_, list) = client.get(&format!("/conversations?search={search}")).await;
    let list = list["conversations"].as_array().unwrap().iter();
    let mut ids: Vec<_> = list.map(|it| it["id"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

#[tokio::test(flavor = "multi_thread")]
async fn a_conversation_is_private_to_its_account() {
    let team = Team::start().await;
    let clients = [("alice", &team.alice), ("bob", &team.bob), ("owner", &team.owner)];
    for (name, client) in clients {
        create(client, name, "A secret").await;
    }
    for (name, client) in clients {
        assert_eq!(ids(client, "").await, [name]);
        assert_eq!(ids(client, "secret").await, [name]);
        for (other, _) in clients.iter().filter(|it| it.0 != name) {
            let path = format!("/conversations/{other}");
            assert_eq!(client.get(&path).await.0, 404, "{name} reads {other}");
            assert_eq!(client.delete(&path).await.unwrap().0, 404, "{name} deletes {other}");
            assert_eq!(save(client, other, 1, json!([])).await.0, 409, "{name} changes {other}");
        }
    }
    assert_eq!(team.without_key().get("/conversations").await.0, 401);
    assert_eq!(team.owner.delete("/accounts/alice").await.unwrap().0, 200);
    let secret = create_key(&team.owner, "alice", json!({})).await;
    assert!(ids(&Client::with_token(team.node.address(), &secret), "").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn conversations_are_searched_bounded_and_never_overwritten_unnoticed() {
    let Team { alice, node: _node, dir: _dir, .. } = Team::start().await;
    create(&alice, "bread", "\u{c4}pfel und Brot").await;
    // Larger than an ordinary request body.
    create(&alice, "long", &"brot ".repeat(300_000)).await;
    assert_eq!(ids(&alice, "BROT").await, ["bread", "long"]);
    assert_eq!(ids(&alice, "bread+%C3%A4pfel").await, ["bread"]);

    let update = |text| save(&alice, "bread", 1, json!([{ "role": "user", "text": text }]));
    let (first, second) = tokio::join!(update("first"), update("second"));
    let (winner, conflict) = if first.0 == 200 { ("first", second) } else { ("second", first) };
    assert_eq!((conflict.0, &conflict.1["code"]), (409, &json!("CONVERSATION_CONFLICT")));
    let (_, stored) = alice.get("/conversations/bread").await;
    assert_eq!(
        (&stored["revision"], &stored["content"]["messages"][0]["text"]),
        (&json!(2), &json!(winner))
    );

    let too_large = json!([{ "role": "user", "text": "a".repeat(8 << 20) }]);
    assert_eq!(save(&alice, "large", 0, too_large).await.0, 413);
    let zeros = vec![0_u8; 100_000];
    let too_many_values = json!([{ "role": "user", "text": "", "metadata": { "zeros": zeros } }]);
    assert_eq!(save(&alice, "zeros", 0, too_many_values).await.0, 413);
    assert_eq!(alice.delete("/conversations/long").await.unwrap().0, 200);
    assert_eq!(ids(&alice, "").await, ["bread"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn erasure_covers_conversations_and_a_snapshot_keeps_them() {
    let team = Team::start().await;
    let dir = team.dir.path();
    let erase =
        async |body| assert_eq!(team.owner.post("/pci/envelopes/erase", &body).await.0, 200);
    let envelope = generate_envelope(&team.alice, "Hello").await;
    let id = envelope.rsplit('/').next().unwrap();
    let messages = json!([
        { "role": "user", "text": "question of alice" },
        { "role": "assistant", "text": "swordfish", "envelope_id": id, "metadata": { "reasoning": "swordfish" } },
    ]);
    assert_eq!(save(&team.alice, "a", 0, messages.clone()).await.0, 200);
    create(&team.bob, "b", "question of bob").await;
    let backup = tempfile::tempdir().unwrap();
    bizra_store::snapshot_store_to_dir(dir, backup.path()).unwrap();
    assert!(is_in_files(dir, b"swordfish") && is_in_files(backup.path(), b"question of bob"));

    erase(json!({ "ids": [id] })).await;
    assert_eq!(save(&team.alice, "a", 1, messages).await.0, 409);
    assert!(!is_in_files(dir, b"swordfish"));
    assert_eq!(ids(&team.alice, "question").await, ["a"]);
    erase(json!({ "key": "alice" })).await;
    assert!(!is_in_files(dir, b"question of alice"));
    assert_eq!(ids(&team.bob, "question").await, ["b"]);
    erase(json!({ "all": true })).await;
    assert!(!is_in_files(dir, b"question of bob"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_keeps_no_answer_text_keeps_no_conversation() {
    let upstream = Upstream::start("small").await;
    let team = Team::start_with(upstream, |it| it.store.keep_answer_text = false).await;
    let (status, error) = save(&team.alice, "a", 0, json!([])).await;
    assert_eq!((status, &error["code"]), (409, &json!("CONVERSATIONS_DISABLED")));
}
