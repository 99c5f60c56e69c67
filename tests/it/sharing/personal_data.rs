//! Tests of exporting an account's data, and of removing an account.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use bizra_domain::conversation::ConversationContent;
use bizra_domain::pattern::document::DocumentId;
use bizra_omega::messages::addr::Deadline;

use super::data::{is_in_files, stored_bytes};
use super::*;
use crate::live::programs::BIZRA;
use crate::support::tiny_bert;

async fn start() -> Team {
    Team::start_with(Upstream::start("small").await, |config| {
        tiny_bert::install(&config.node.data_dir, "embedder");
        config.http.rate.act_per_second = 0;
        config.http.rate.privileged_per_second = 0;
    })
    .await
}

/// A text of several chunks.
fn document(phrase: &str) -> String {
    (0..12).map(|number| format!("Line {number} has {phrase}.")).collect::<Vec<_>>().join(" ")
}

/// Stores `phrase` in a conversation, a document, a preference and their names.
async fn plant(client: &Client, phrase: &str) {
    let content = json!({ "title": phrase, "messages": [{ "role": "user", "text": phrase }] });
    for (path, body) in [
        (&*format!("/conversations/{phrase}"), json!({ "revision": 0, "content": content })),
        ("/memory/documents", json!({ "name": phrase, "text": document(phrase) })),
        ("/preferences/set", json!({ "type": "custom", "key": "fish", "value": phrase })),
    ] {
        let (status, response) = client.post(path, &body).await;
        assert_eq!(status, 200, "{path}: {response}");
    }
}

fn parse_lines(text: &str) -> Vec<Value> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the records of an export, without the first, which has the time.
async fn export(client: &Client, name: &str) -> Vec<Value> {
    let (status, text) = client.get(&format!("/accounts/{name}/export")).await;
    assert_eq!(status, 200, "{text}");
    parse_lines(text.as_str().unwrap()).split_off(1)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_has_all_data_of_one_account() {
    let team = start().await;
    let dir = team.dir.path();
    plant(&team.alice, "swordfish").await;
    plant(&team.bob, "marlin").await;
    generate_envelope(&team.bob, "marlin").await;
    // More than one page.
    let answers: Vec<_> = (0..101).map(|number| format!("swordfish {number}")).collect();
    for answer in &answers {
        generate_envelope(&team.alice, answer).await;
    }

    let out = tempfile::tempdir().unwrap();
    let file = out.path().join("alice.jsonl");
    let command = ["accounts", "export", "alice", "--out", file.to_str().unwrap()];
    let (code, _, stderr) = live::bizra(dir, None, &command).await;
    assert_eq!(code, 0, "{stderr}");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o077, 0);
    let text = fs::read_to_string(&file).unwrap();
    assert!(!text.contains("marlin") && !text.contains(team.alice.token()));
    let records = parse_lines(&text);
    let [account, usage, preferences, conversation, exported, answered @ .., end] = &records[..]
    else {
        panic!("{text}")
    };
    let (envelopes, requests) = answered.split_at(answered.len() / 2);
    assert!(requests.iter().all(|it| it["type"] == "request" && it["account"] == "alice"));
    assert_eq!(account["account"]["name"], "alice");
    assert_eq!(usage["usage"][0]["requests"], 101);
    assert_eq!(preferences["preferences"][0]["value"], "swordfish");
    assert_eq!(conversation["content"]["messages"][0]["text"], "swordfish");
    let exported = exported["text"].as_str().unwrap();
    assert!(exported.contains("\n\n"), "the document has several chunks");
    assert_eq!(exported.replace("\n\n", " "), document("swordfish"));
    let texts = envelopes.iter().rev().map(|it| it["bundle"]["text"].as_str().unwrap());
    assert_eq!(texts.collect::<Vec<_>>(), answers);
    assert_eq!(*end, json!({ "type": "end", "records": records.len() - 1 }));

    let bundle = out.path().join("bundle.json");
    assert!(envelopes[0]["bundle"]["log_proof"].is_string());
    fs::write(&bundle, envelopes[0]["bundle"].to_string()).unwrap();
    let (code, stdout, _) =
        live::bizra(dir, None, &["envelope", "verify", bundle.to_str().unwrap()]).await;
    assert_eq!(code, 0, "{stdout}");

    assert_eq!(export(&team.alice, "alice").await.len(), records.len() - 1);
    let limited = create_key(&team.owner, "alice:agent", json!({ "tokens_per_day": 5 })).await;
    for client in [&team.bob, &Client::with_token(team.node.address(), &limited)] {
        assert_eq!(client.get("/accounts/alice/export").await.0, 403);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_account_is_in_no_file_and_others_lose_nothing() {
    let team = start().await;
    let dir = team.dir.path();
    let envelope = generate_envelope(&team.alice, "The password is swordfish").await;
    let compressed = stored_bytes(dir);
    plant(&team.alice, "swordfish").await;
    // Its name begins with the removed one.
    let other = create_key(&team.owner, "alice2", json!({})).await;
    let other = Client::with_token(team.node.address(), &other);
    plant(&other, "marlin").await;
    generate_envelope(&other, "marlin").await;
    let kept = export(&other, "alice2").await;

    assert_eq!(team.alice.delete("/accounts/alice").await.unwrap().0, 403);
    assert_eq!(team.owner.delete("/accounts/alice:default").await.unwrap().0, 400);
    assert_eq!(team.owner.delete("/accounts/alcie").await.unwrap().0, 404);
    let (code, _, stderr) = live::bizra(dir, None, &["accounts", "remove", "alice"]).await;
    assert!(code == 2 && stderr.contains("--yes"), "{stderr}");
    let remove_typing = |answer| {
        let mut command = std::process::Command::new(BIZRA.as_str());
        command.env_clear().env("BIZRA_DATA_DIR", dir).args(["accounts", "remove", "alice"]);
        tokio::task::block_in_place(|| live::run_interactive(command, "name: ", answer))
    };
    assert_eq!(remove_typing("\n").0, 2);
    assert_eq!(team.alice.get("/key").await.0, 200);
    assert!(is_in_files(dir, b"swordfish") && is_in_files(dir, &compressed));

    let (code, output) = remove_typing("alice\n");
    assert_eq!(code, 0, "{output}");
    assert!(!is_in_files(dir, b"swordfish") && !is_in_files(dir, &compressed));
    assert_eq!(team.alice.get("/key").await.0, 401);
    assert_eq!(team.owner.get("/accounts/alice/export").await.0, 404);
    assert_eq!(team.owner.get(&format!("{envelope}/proof")).await.0, 200);
    assert_eq!(export(&other, "alice2").await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_removal_can_be_repeated_and_data_without_an_account_is_removed() {
    let team = start().await;
    let dir = team.dir.path();
    plant(&team.alice, "swordfish").await;
    // The compacted copy cannot be created while a directory has its name.
    let obstacle = dir.join("node.redb.new");
    fs::create_dir(&obstacle).unwrap();
    assert!(team.owner.delete("/accounts/alice").await.unwrap().0 >= 500);
    assert_eq!(team.alice.get("/key").await.0, 401);
    fs::remove_dir(&obstacle).unwrap();
    assert_eq!(team.owner.delete("/accounts/alice").await.unwrap().0, 200);
    assert!(!is_in_files(dir, b"swordfish"));

    // What an earlier version left of a revoked key.
    let title = "barracuda".to_owned();
    let content = ConversationContent { title, messages: Vec::new(), metadata: Value::Null };
    let owners = vec!["key:carol#0123456789abcdef".to_owned()];
    team.node.store().save_conversation(owners, "old".to_owned(), 0, &content, 0).await.unwrap();
    let (code, _, stderr) = live::bizra(dir, None, &["accounts", "remove", "carol", "--yes"]).await;
    assert_eq!(code, 0, "{stderr}");
    assert!(!is_in_files(dir, b"barracuda"));
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_key_ends_its_export() {
    let team = start().await;
    // More than the buffers of a socket hold.
    let content =
        json!({ "title": "Plans", "messages": [{ "role": "user", "text": "a ".repeat(400_000) }] });
    for number in 0..24 {
        let chat = json!({ "revision": 0, "content": content });
        assert_eq!(team.alice.post(&format!("/conversations/c{number}"), &chat).await.0, 200);
    }
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let url = format!("http://{}/api/v1/accounts/alice/export", team.node.address());
    let mut download = http.get(url).bearer_auth(team.alice.token()).send().await.unwrap();
    assert_eq!(team.owner.delete("/keys/alice").await.unwrap().0, 200);
    let mut bytes = 0;
    while let Ok(Some(chunk)) = download.chunk().await {
        bytes += chunk.len();
    }
    assert!(bytes < 23 * 800_000, "{bytes}");
}

#[tokio::test(flavor = "multi_thread")]
async fn documents_of_keyless_callers_move_to_the_owner_and_replace_none() {
    let team = start().await;
    let memory = &team.node.handles().pattern_memory;
    let deadline = || Deadline::after(60 * SECOND);
    for (account, name) in [("owner", "notes"), ("owner", "notes (guest)"), ("anonymous", "notes")]
    {
        let id = DocumentId { account: account.into(), name: name.into() };
        let text = format!("{account} has {name}.").into();
        memory.add_document(deadline(), id, text, Default::default()).await.unwrap().unwrap();
    }
    let read = async |account: &str, name: &str| {
        memory
            .read_document(deadline(), account.into(), name.into())
            .await
            .unwrap()
            .unwrap_or_default()
    };
    while read("anonymous", "notes").await.is_some() {
        tokio::time::sleep(SECOND / 20).await;
    }
    for (name, text) in
        [("notes (guest)", "owner has notes (guest)."), ("notes (guest 3)", "anonymous has notes.")]
    {
        assert_eq!(read("owner", name).await.as_deref(), Some(text));
    }
}
