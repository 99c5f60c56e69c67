//! Tests that documents and preferences apply only to the requests of their own account.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_proof::question::Salt;

mod retrieval;

use super::*;
use crate::live::programs::BIZRA;
use crate::support::tiny_bert;
use crate::{python, tools};

const DOCUMENTS: &str = "/memory/documents";
const BOILER: &str = "The boiler is serviced in May.";
const PDF: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/heron.pdf");

/// Starts a team whose node has an embedding model. Its arbitrary weights make all texts similar.
async fn start(configure: impl FnOnce(&mut Config)) -> Team {
    Team::start_with(Upstream::start("small").await, |config| {
        tiny_bert::install(&config.node.data_dir, "embedder");
        configure(config);
    })
    .await
}

async fn post_ok(client: &Client, path: &str, body: Value) -> Value {
    let (status, response) = client.post(path, &body).await;
    assert_eq!(status, 200, "{path}: {response}");
    response
}

async fn add_document(client: &Client, name: &str, text: &str) -> Value {
    post_ok(client, DOCUMENTS, json!({ "name": name, "text": text })).await
}

fn column(rows: &Value, field: &str) -> Vec<Value> {
    rows.as_array().unwrap().iter().map(|it| it[field].clone()).collect()
}

async fn document_names(client: &Client) -> Vec<Value> {
    column(&client.get(DOCUMENTS).await.1["documents"], "name")
}

async fn search(client: &Client) -> Value {
    post_ok(client, "/memory/search", json!({ "query": BOILER, "limit": 100 })).await["sources"]
        .take()
}

fn chat(messages: &[Value]) -> Value {
    json!({ "model": "small", "messages": messages, "bizra": { "memory": true } })
}

fn message(role: &str, text: &str) -> Value {
    json!({ "role": role, "content": text })
}

impl Team {
    /// Returns the messages that the model last received.
    fn last_prompt(&self) -> Vec<Value> {
        self.upstream.requests().pop().unwrap()["messages"].as_array().unwrap().clone()
    }

    fn last_prompt_has(&self, text: &str) -> bool {
        json!(self.last_prompt()).to_string().contains(text)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn documents_are_private_to_their_account() {
    let team = start(|config| {
        (config.patterns.account_chunks_max, config.patterns.patterns_max) = (2, 1);
        config.patterns.source_patterns_max = 1;
    })
    .await;
    let Team { alice, bob, owner, .. } = &team;
    add_document(alice, "a/b.md", BOILER).await;
    add_document(alice, "bins.md", "Bins go out on Monday.").await;
    let (status, full) = alice.post(DOCUMENTS, &json!({ "name": "third", "text": "More." })).await;
    assert_eq!((status, &full["code"]), (409, &json!("DOCUMENTS_FULL")));
    add_document(alice, "bins.md", "Bins go out on Friday.").await;
    add_document(bob, "a/b.md", BOILER).await;
    for content in ["Evicted by the next.", BOILER] {
        let learned = post_ok(owner, "/patterns", json!({ "content": content })).await;
        assert_eq!(learned["similar"], json!([]));
    }
    assert_eq!(column(&search(alice).await, "text"), [BOILER, "Bins go out on Friday."]);
    assert_eq!(column(&search(bob).await, "document"), ["a/b.md"]);
    assert_eq!(column(&search(owner).await, "document"), [Value::Null]);
    assert!(document_names(owner).await.is_empty());

    let chunk = format!("/patterns/{}", search(alice).await[0]["pattern"].as_str().unwrap());
    assert_eq!(owner.get(&chunk).await.0, 404);
    assert_eq!(owner.delete(&chunk).await.unwrap().0, 404);
    for action in ["pin", "feedback", "elevate"] {
        assert_eq!(
            owner.post(&format!("{chunk}/{action}"), &json!({ "positive": true })).await.0,
            404,
            "{action}"
        );
    }
    let recalled =
        post_ok(owner, "/patterns/recall", json!({ "query": BOILER, "min_similarity": -1 })).await;
    assert_eq!(column(&recalled["patterns"], "source"), ["local"]);
    assert_eq!(column(&owner.get("/patterns").await.1["patterns"], "source"), ["local"]);
    assert_eq!(owner.get("/patterns/stats").await.1["patterns"], 1);

    assert_eq!(bob.delete("/memory/documents/bins.md").await.unwrap().0, 404);
    assert_eq!(bob.delete("/memory/documents/a%2Fb.md").await.unwrap().0, 200);
    assert!(document_names(bob).await.is_empty());

    let Team { node, dir, upstream, alice, .. } = team;
    node.shutdown().await;
    drop(node);
    let node = node::start(config(dir.path(), &upstream)).await.unwrap();
    let (alice, owner) = (
        Client::with_token(node.address(), alice.token()),
        Client::new(node.address(), dir.path()),
    );
    assert_eq!(document_names(&alice).await, ["a/b.md", "bins.md"]);

    let id = bizra_domain::pattern::PatternId::from_text(chunk.trim_start_matches("/patterns/"))
        .unwrap();
    post_ok(&alice, "/preferences/set", json!({ "type": "style", "value": "formal" })).await;
    assert_eq!(owner.delete("/accounts/alice").await.unwrap().0, 200);
    let successor =
        Client::with_token(node.address(), &create_key(&owner, "alice", json!({})).await);
    assert_eq!(search(&successor).await, json!([]));
    assert_eq!(successor.get("/preferences/own").await.1["preferences"], json!([]));
    let erased = async {
        while node.store().pattern_texts(&[id]).unwrap() != [None] {
            tokio::time::sleep(SECOND / 10).await;
        }
    };
    tokio::time::timeout(60 * SECOND, erased).await.expect("the documents are deleted");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_owners_documents_stay_private_while_the_last_account_is_replaced() {
    let team = start(|_| {}).await;
    add_document(&team.owner, "house.md", BOILER).await;
    for name in ["alice", "bob"] {
        assert_eq!(team.owner.delete(&format!("/accounts/{name}")).await.unwrap().0, 200);
    }
    for path in [DOCUMENTS, "/patterns/stats"] {
        assert_eq!(team.without_key().get(path).await.0, 401, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_work_counts_once_against_a_keys_rate_limit() {
    let team = start(|_| {}).await;
    let secret = create_key(&team.owner, "carol", json!({ "requests_per_minute": 2 })).await;
    let carol = Client::with_token(team.node.address(), &secret);
    add_document(&carol, "house.md", BOILER).await;
    post_ok(&carol.at_root(), "/v1/chat/completions", chat(&[message("user", BOILER)])).await;
    let (status, error) = carol.post("/memory/search", &json!({ "query": BOILER })).await;
    assert_eq!((status, &error["code"]), (429, &json!("KEY_RATE_LIMITED")));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_prompt_extends_the_previous_one_and_can_be_proven() {
    let team = start(|_| {}).await;
    let client = team.alice.at_root();
    add_document(&team.alice, "house.md", BOILER).await;
    let call =
        json!({ "id": "1", "type": "function", "function": { "name": "look", "arguments": "{}" } });
    let turns = [
        vec![message("user", "When is it serviced?")],
        vec![
            json!({ "role": "assistant", "content": null, "tool_calls": [call] }),
            json!({ "role": "tool", "tool_call_id": "1", "content": "Nothing." }),
        ],
        vec![message("assistant", "In May [1]."), message("user", "And the bins?")],
        vec![message("assistant", "Monday [2]."), message("user", "Thanks.")],
    ];
    let (mut messages, mut previous) = (Vec::new(), Vec::new());
    for (turn, source_count) in turns.into_iter().zip([1, 1, 2, 2]) {
        messages.extend(turn);
        let response = post_ok(&client, "/v1/chat/completions", chat(&messages)).await;
        let (prompt, proof) = (team.last_prompt(), &response["bizra"]);
        assert!(prompt.starts_with(&previous), "{prompt:#?}");
        assert!(team.last_prompt_has(&format!("[1] house.md\\n{BOILER}")));
        previous = prompt;

        let (sources, salt) =
            (&proof["memory"]["sources"], Salt::from_hex(proof["salt"].as_str().unwrap()).unwrap());
        assert_eq!(column(sources, "number"), (1..=source_count).collect::<Vec<_>>());
        assert_eq!(proof["envelope"]["payload"]["source_hashes"], json!(column(sources, "hash")));
        assert_eq!(sources[0]["hash"], salt.hash(BOILER));
        let path = format!("/pci/envelope/{}/bundle", proof["envelope_id"].as_str().unwrap());
        post_ok(&team.alice, &path, json!({ "request": chat(&messages), "response": response }))
            .await;
        // A new document must not change the prompt while the model is calling tools.
        add_document(&team.alice, "bins.md", "Bins go out on Monday.").await;
    }
    post_ok(&team.bob.at_root(), "/v1/chat/completions", chat(&messages)).await;
    assert_eq!(team.last_prompt(), messages);
    team.alice.delete("/memory/documents/house.md").await.unwrap();
    post_ok(&client, "/v1/chat/completions", chat(&messages)).await;
    assert!(!team.last_prompt_has(BOILER) && team.last_prompt_has("[2] bins.md"));
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_is_requested_in_every_api_or_by_the_key() {
    let team = start(|_| {}).await;
    let (client, request) = (team.alice.at_root(), chat(&[message("user", "When?")]));
    add_document(&team.alice, "house.md", BOILER).await;
    post_ok(&team.alice, "/preferences/set", json!({ "type": "language", "value": "French" }))
        .await;
    post_ok(&team.alice, "/preferences/set", json!({ "type": "language", "value": "German" }))
        .await;
    let for_other_subject = json!({ "subject": "bob", "type": "style", "value": "formal" });
    assert_eq!(team.alice.post("/preferences/set", &for_other_subject).await.0, 403);
    let applied = || (team.last_prompt_has(BOILER), team.last_prompt_has("Answer in German."));
    let body_with = |field: &str| json!({ "model": "small", field: "When?", "stream": false, "bizra": { "memory": true } });
    for (path, mut body) in [
        ("/v1/messages", request.clone()),
        ("/api/chat", request),
        ("/v1/responses", body_with("input")),
        ("/api/generate", body_with("prompt")),
    ] {
        body["stream"] = false.into();
        assert_eq!(
            post_ok(&client, path, body).await["bizra"]["memory"]["sources"][0]["text"],
            BOILER,
            "{path}"
        );
        assert_eq!(applied(), (true, true), "{path}");
    }
    assert_eq!(client.post("/v1/completions", &body_with("prompt")).await.0, 400);
    for (limits, memory, expected) in [
        (json!({}), None, (false, false)),
        (json!({}), Some(true), (true, true)),
        (json!({ "memory": true }), None, (true, true)),
        (json!({ "memory": true }), Some(false), (false, false)),
        (json!({ "preferences": true }), None, (false, true)),
    ] {
        post_ok(&team.owner, "/keys/alice/limits", limits.clone()).await;
        post_ok(&team.alice, GENERATE, json!({ "prompt": "When?", "memory": memory })).await;
        assert_eq!(applied(), expected, "{limits} {memory:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn retrieved_sources_follow_the_egress_rules_of_the_prompt() {
    let team = start(|config| config.inference.openai[0].external = Some(true)).await;
    let secret = ["ghp", "R8x2Lq9Zt4Vb7Nc1Md6Kf3Hs5Jw0Ye8Ua2Pi"].join("_");
    add_document(&team.alice, "ci.md", &format!("CI: {secret}")).await;
    let request = json!({ "prompt": "Which token?", "model": "small", "memory": true });
    post_ok(&team.alice, GENERATE, request.clone()).await;
    assert!(team.last_prompt_has("[1] ci.md") && !team.last_prompt_has(&secret));
    post_ok(&team.owner, "/keys/alice/limits", json!({ "never_external": true })).await;
    assert_eq!(team.alice.post(GENERATE, &request).await.0, 400);
    assert_eq!(team.upstream.requests().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn models_are_used_as_they_are_installed() {
    let team = Team::start().await;
    let (owner, dir) = (&team.owner, team.dir.path());
    post_ok(owner, "/patterns", json!({ "content": BOILER })).await;

    tiny_bert::install(dir, "embedder");
    // One token per letter: chunks of the usual size overflow the model's window.
    let words: Vec<_> = ('a'..='z').map(|letter| letter.to_string().repeat(9)).collect();
    add_document(owner, "words", &words.join(" ")).await;
    let found = post_ok(owner, "/memory/search", json!({ "query": BOILER, "limit": 100 })).await;
    let mut texts: Vec<_> = column(&found["sources"], "text")
        .iter()
        .map(|it| it.as_str().unwrap().to_owned())
        .collect();
    texts.sort();
    assert_eq!((texts.remove(0), &found["rerank_model"]), (BOILER.to_owned(), &Value::Null));
    assert_eq!(texts.join(" "), words.join(" "));
    assert!(
        texts.iter().all(|it| it.replace(' ', "").len() + 2 <= tiny_bert::CONTEXT),
        "{texts:?}"
    );

    tiny_bert::install(dir, "reranker");
    let reranked = post_ok(owner, "/memory/search", json!({ "query": BOILER, "limit": 100 })).await;
    let documents = column(&reranked["sources"], "text");
    let ranks =
        post_ok(&owner.at_root(), "/v1/rerank", json!({ "query": BOILER, "documents": documents }))
            .await;
    assert_eq!(reranked["rerank_model"], "reranker");
    let (search_scores, rerank_scores) =
        (column(&reranked["sources"], "score"), column(&ranks["results"], "relevance_score"));
    assert!(
        search_scores
            .iter()
            .zip(&rerank_scores)
            .all(|(a, b)| (a.as_f64().unwrap() - b.as_f64().unwrap()).abs() < 1e-4),
        "{search_scores:?} {rerank_scores:?}"
    );

    let rows: String = (400..460).map(|it| format!("{it},{}\n", it % 7)).collect();
    add_document(owner, "orders.csv", &format!("id,n\n{rows}")).await;
    for order in [403, 431, 459] {
        let found =
            post_ok(owner, "/memory/search", json!({ "query": format!("order {order}") })).await;
        assert!(
            found["sources"][0]["text"].as_str().unwrap().contains(&format!("\n{order},")),
            "{found}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_adds_a_pdf_and_lists_an_answers_sources() {
    let team = start(|_| {}).await;
    let bizra = async |args: &[&str]| {
        let mut command = tokio::process::Command::new(&*BIZRA);
        let output =
            command.arg("--data-dir").arg(team.dir.path()).args(args).output().await.unwrap();
        let (code, stdout, stderr) = live::exit_and_output(output);
        assert_eq!(code, 0, "{args:?}: {stderr}");
        stdout + &stderr
    };
    assert!(
        bizra(&["documents", "add", PDF, "--name", "heron.pdf"])
            .await
            .starts_with("added heron.pdf")
    );
    bizra(&["preferences", "set", "owner", "verbosity", "brief"]).await;
    assert!(
        bizra(&["generate", "--memory", "Where do herons wade?"])
            .await
            .contains("heron.pdf, page 1")
    );
    assert!(
        team.last_prompt_has("Herons wade in shallow water.")
            && team.last_prompt_has("a few sentences")
    );
    bizra(&["documents", "rm", "heron.pdf"]).await;
    assert!(bizra(&["documents", "list"]).await.starts_with("no documents"));

    // Larger than the limit of other request bodies.
    let data = BASE64_STANDARD.encode(format!("{}{BOILER}", " ".repeat(2 << 20)));
    assert_eq!(
        post_ok(&team.owner, DOCUMENTS, json!({ "name": "wide", "data": data })).await["chunks"],
        1
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_question_finds_the_number_or_the_file_that_it_names() {
    let Team { alice, bob, .. } = &start(|_| {}).await;
    let sources = async |client, query: &str| {
        post_ok(client, "/memory/search", json!({ "query": query })).await["sources"].take()
    };
    let rows: String = (400..460).map(|it| format!("{it},{}\n", it % 7)).collect();
    add_document(alice, "orders.csv", &format!("id,n\n{rows}")).await;
    add_document(alice, "home/house.md", BOILER).await;
    for order in [403, 431, 459] {
        let found = sources(alice, &format!("Where is order {order}?")).await;
        let text = found[0]["text"].as_str().unwrap();
        assert!(text.starts_with("id,n\n") && text.contains(&format!("\n{order},")), "{found}");
    }
    assert_eq!(column(&sources(alice, "Summarize house.md").await, "text"), [BOILER]);
    assert!(
        column(&sources(alice, "Is 431 of orders.csv in house.md?").await, "text")
            .contains(&json!(BOILER))
    );
    assert_eq!(sources(bob, "431 in orders.csv").await, json!([]));

    add_document(alice, "late.txt", "Order 977 is late.").await;
    assert_eq!(sources(alice, "Where is order 977?").await[0]["document"], "late.txt");
    alice.delete("/memory/documents/late.txt").await.unwrap();
    assert!(!sources(alice, "Where is order 977?").await.to_string().contains("late"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_adds_a_folder_and_replaces_nothing_unasked() {
    let (team, folder) = (start(|_| {}).await, tempfile::tempdir().unwrap());
    for (path, bytes) in [
        ("2024/.env", &b"hidden"[..]),
        ("2024/a\tb.txt", b"A tab."),
        ("2024/empty.txt", b""),
        ("2024/image.png", b"\x89PNG\0\0\x01\x02"),
        ("2024/invoice.txt", b"Der K\xe4se ist sch\xf6n."),
        ("2025/invoice.txt", b"\xff\xfeH\0i\0"),
    ] {
        let path = folder.path().join(path);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, bytes).unwrap();
    }
    let bizra = async |args: &str, expected: &str| {
        let mut command = tokio::process::Command::new(&*BIZRA);
        command.current_dir(&folder).arg("--data-dir").arg(team.dir.path()).args(args.split(' '));
        let (code, stdout, stderr) = live::exit_and_output(command.output().await.unwrap());
        assert!(format!("{stdout}{stderr}").contains(expected), "{args}: {stdout}{stderr}");
        code
    };
    std::os::unix::fs::symlink("../2025/invoice.txt", folder.path().join("2024/link.txt")).unwrap();
    assert_eq!(bizra("documents add ./2024", "skipped 2024/image.png: unsupported").await, 1);
    assert_eq!(bizra("documents add 2025/invoice.txt", "added 2025/invoice.txt").await, 0);
    assert_eq!(bizra("documents add 2025", "--replace").await, 1);
    assert_eq!(bizra("documents add 2025 --replace", "replaced 2025/invoice.txt").await, 0);
    assert_eq!(document_names(&team.owner).await, ["2024/invoice.txt", "2025/invoice.txt"]);
    assert_eq!(bizra("documents search invoice.txt", "Der K\u{e4}se").await, 0);
    assert_eq!(bizra("documents share 2025 alice", "documents accept \"2025\" owner").await, 0);
    assert_eq!(bizra("documents rm 2024/", "deleted 2024/invoice.txt").await, 0);
    assert_ne!(bizra("patterns learn 2025/invoice.txt", "bizra documents add").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_memory_view_works_for_a_key_and_for_the_owner() {
    let python = python::interpreter();
    let browser = tools::browser();
    let team = start(|_| {}).await;
    let mut script = tokio::process::Command::new(python);
    script
        .arg(python::script("page_memory.py"))
        .arg(browser)
        .arg(format!("http://{}", team.node.address()));
    let output =
        script.args([team.owner.token(), team.alice.token(), PDF]).kill_on_drop(true).output();
    let output = tokio::time::timeout(600 * SECOND, output).await.expect("page_memory.py exits");
    let (code, stdout, stderr) = live::exit_and_output(output.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
}
