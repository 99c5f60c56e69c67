//! Tests of what a chat gets from documents: with any embedder or none, from named files, and from shares.

use bizra_domain::model_store::ModelName;
use bizra_models::ModelStore;

use super::*;

const CHAT: &str = "/v1/chat/completions";
const SHARES: &str = "/memory/shares";

/// Returns the documents of the passages that `query` finds.
async fn found(client: &Client, query: &str) -> Vec<Value> {
    column(
        &post_ok(client, "/memory/search", json!({ "query": query })).await["sources"],
        "document",
    )
}

/// Waits until all of the client's documents are embedded with `model`, and returns their list.
async fn until_embedded_with(client: &Client, model: &str) -> Value {
    let embedded = async {
        loop {
            let (_, listing) = client.get(DOCUMENTS).await;
            let is_current =
                |it: &Value| it["name"].as_str().is_some_and(|it| it.starts_with(model));
            let is_done = column(&listing["documents"], "embedder").iter().all(is_current);
            if listing["embedding_model"] == model {
                assert_eq!(listing["reindexing"].is_null(), is_done, "{listing}");
            }
            if is_done {
                return listing;
            }
            tokio::time::sleep(SECOND / 2).await;
        }
    };
    tokio::time::timeout(240 * SECOND, embedded).await.expect("the documents are reindexed")
}

#[tokio::test(flavor = "multi_thread")]
async fn documents_follow_the_installed_embedder_and_unrelated_requests_get_no_source() {
    let models = ["all-MiniLM-L6-v2", "e5-small-v2"]
        .map(|it| (it.to_lowercase(), tools::path(&format!("hub/{it}"))));
    let team = Team::start().await;
    let Team { alice, owner, dir, .. } = &team;
    let house =
        add_document(alice, "house.pdf", "[Page 2]\nThe boiler is serviced every May by Nordwarm.")
            .await;
    add_document(alice, "lease.md", "The tenant pays 1,250 euros on the first of each month.")
        .await;
    assert_eq!(house["embedder"], Value::Null);
    assert_eq!(found(alice, "Who maintains the boiler?").await, ["house.pdf"]);
    assert!(found(alice, "How much is the rent?").await.is_empty());

    for (name, path) in &models {
        let store = ModelStore::new(dir.path(), 0);
        store
            .import(
                path.as_ref(),
                ModelName::parse(name).ok(),
                &Default::default(),
                false,
                1,
                &|_| {},
            )
            .unwrap();
        if *name != models[0].0 {
            post_ok(owner, "/models/remove", json!({ "name": models[0].0, "force": true })).await;
        }
        post_ok(&alice.at_root(), CHAT, chat(&[message("user", "Who maintains the boiler?")]))
            .await;
        assert!(team.last_prompt_has("[1] house.pdf, page 2"), "{name}");
        let listing = until_embedded_with(alice, name).await;
        assert_eq!(listing["documents"][0]["added_at"], house["added_at"]);
        assert_eq!(found(alice, "How much is the rent?").await[0], "lease.md", "{name}");
        for request in
            ["Write a haiku about cats.", "What is gravity?", "Explain quicksort in Python."]
        {
            assert_eq!(found(alice, request).await, [""; 0], "{name}: {request}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_named_document_is_read_whole_if_it_fits_and_searched_otherwise() {
    let team = Team::start().await;
    let (alice, root) = (&team.alice, team.alice.at_root());
    let pages = |count| {
        String::from_iter((1..=count).map(|it| format!("[Page {it}]\nRoom {} is dry.\n", 700 + it)))
    };
    let (short, long) = ("short.pdf", ".chats/c1/long.pdf");
    add_document(alice, short, &pages(20)).await;
    add_document(alice, long, &pages(80)).await;
    let pages_read = async |text: &str, bizra: Value| {
        let request =
            json!({ "model": "small", "messages": [message("user", text)], "bizra": bizra });
        let response = post_ok(&root, CHAT, request.clone()).await;
        let path =
            format!("/pci/envelope/{}/bundle", response["bizra"]["envelope_id"].as_str().unwrap());
        post_ok(alice, &path, json!({ "request": request, "response": response })).await;
        column(&response["bizra"]["memory"]["sources"], "page")
    };
    assert_eq!(
        pages_read("Summarize short.pdf", json!({ "memory": true })).await,
        Vec::from_iter(1..=20)
    );
    assert_eq!(
        pages_read("Summarize this", json!({ "documents": [long] })).await,
        [1, 11, 21, 31, 41, 51, 61, 71]
    );
    assert_eq!(pages_read("What of 777?", json!({ "documents": [long] })).await[0], 77);
    assert!(team.last_prompt_has("[1] long.pdf, page 77"));
    assert_eq!(pages_read("Not 701", json!({ "documents": [long], "query": "777" })).await[0], 77);
    // An attachment is for its own conversation only, even if another one starts with the same words.
    let messages =
        [message("user", "What of 777?"), message("assistant", "Dry."), message("user", "Soup?")];
    post_ok(&root, CHAT, chat(&messages)).await;
    assert!(!team.last_prompt_has("long.pdf"));
    assert_eq!(found(alice, "777 long.pdf").await, [""; 0]);
    let request = json!({ "model": "small", "messages": [message("user", "Hi")], "bizra": { "documents": [long] } });
    assert_eq!(team.bob.at_root().post(CHAT, &request).await.0, 404);

    add_document(alice, ".chats/c10/a.txt", BOILER).await;
    post_ok(
        alice,
        "/conversations/c1",
        json!({ "revision": 0, "content": { "title": "", "messages": [] } }),
    )
    .await;
    assert_eq!(alice.delete("/conversations/c1").await.unwrap().0, 200);
    assert_eq!(document_names(alice).await, [".chats/c10/a.txt", short]);
    add_document(&team.bob, ".chats/c1/b.txt", BOILER).await;
    post_ok(&team.owner, "/pci/envelopes/erase", json!({ "key": "alice" })).await;
    assert_eq!(document_names(alice).await, [short]);
    assert_eq!(document_names(&team.bob).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_folder_is_searched_from_its_acceptance_until_its_end() {
    let team = Team::start().await;
    let Team { alice, bob, owner, .. } = &team;
    let change = |action: &str, folder: &str, account: &str| json!({ "action": action, "folder": folder, "account": account });
    for name in ["house/boiler.md", "household/boiler.md", ".chats/c1/boiler.md"] {
        add_document(alice, name, BOILER).await;
    }
    let limited = post_ok(alice, "/keys/alice:script", json!({ "tokens_per_day": 9 })).await;
    for (client, request, status) in [
        (bob, change("accept", "house", "alice"), 404),
        (alice, change("share", "hous", "bob"), 404),
        (alice, change("share", ".chats", "bob"), 404),
        (alice, change("share", "house", "nobody"), 404),
        (&team.client(limited["secret"].as_str().unwrap()), change("share", "house", "bob"), 403),
        (alice, change("share", "house/", "bob"), 200),
        (alice, change("share", "house", "owner"), 200),
        (alice, change("accept", "house", "bob"), 404),
    ] {
        assert_eq!(client.post(SHARES, &request).await.0, status, "{request}");
    }
    assert_eq!(search(bob).await, json!([]));
    let offer = json!({ "folder": "house", "from": "alice", "to": "bob", "accepted": false, "documents": ["house/boiler.md"] });
    assert_eq!(bob.get(DOCUMENTS).await.1["shares"], json!([offer]));
    for reader in [bob, owner] {
        post_ok(reader, SHARES, change("accept", "house", "alice")).await;
    }
    add_document(alice, "house/bins.md", "Bins go out on Monday.").await;
    assert_eq!(found(bob, "Summarize bins.md").await, ["house/bins.md"]);
    assert_eq!(bob.delete("/memory/documents/house%2Fbins.md").await.unwrap().0, 404);
    let mut messages = vec![message("user", "When is the boiler serviced?")];
    let sources =
        &post_ok(&bob.at_root(), CHAT, chat(&messages)).await["bizra"]["memory"]["sources"];
    assert_eq!(
        [column(sources, "document"), column(sources, "shared_by")],
        [["house/boiler.md"], ["alice"]]
    );

    post_ok(alice, SHARES, change("unshare", "house", "bob")).await;
    messages.extend([message("assistant", "Soon."), message("user", "And the boiler?")]);
    post_ok(&bob.at_root(), CHAT, chat(&messages)).await;
    assert!(!team.last_prompt_has(BOILER));

    add_document(bob, "note.txt", BOILER).await;
    post_ok(bob, SHARES, change("share", "note.txt", "alice")).await;
    bob.delete("/memory/documents/note.txt").await.unwrap();
    assert_eq!(bob.get(DOCUMENTS).await.1["shares"], json!([]));

    let Team { node, dir, upstream, .. } = team;
    node.shutdown().await;
    drop(node);
    let node = node::start(config(dir.path(), &upstream)).await.unwrap();
    let owner = Client::new(node.address(), dir.path());
    assert_eq!(found(&owner, BOILER).await, ["house/boiler.md"]);
    assert_eq!(owner.delete("/accounts/alice").await.unwrap().0, 200);
    assert_eq!(
        (search(&owner).await, owner.get(DOCUMENTS).await.1["shares"].take()),
        (json!([]), json!([]))
    );
}
