//! End-to-end tests of proofs: responses, bundles and conversations, verified and checked with the CLI.

use bizra_omega::node::Node;
use bizra_proof::envelope::{VerifyOptions, verify};
use serde_json::{Value, json};

use crate::live::{self, Client};
use crate::openai::mock::{Script, done, event, finish};
use crate::support::scripted::{CHAT, body, delta, scripted_node, user};

const PROMPT: &str = "The function returns";

struct ProofFixture {
    dir: tempfile::TempDir,
    node: Node,
}

impl ProofFixture {
    async fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { node: live::start(dir.path()).await, dir }
    }

    fn client(&self) -> Client {
        Client::new(self.node.address(), self.dir.path()).at_root()
    }

    async fn post(&self, path: &str, body: &Value) -> Value {
        let (status, response) = self.client().post(path, body).await;
        assert_eq!(status, 200, "{path}: {response}");
        response
    }

    /// Sends a chat request as a turn of the conversation `session`.
    async fn chat_turn(&self, session: &str) -> Value {
        let body = json!({ "messages": [{ "role": "user", "content": PROMPT }], "max_tokens": 2 });
        let request = reqwest::Client::builder()
            .no_proxy()
            .build()
            .unwrap()
            .post(format!("http://{}/v1/chat/completions", self.node.address()));
        let request =
            request.bearer_auth(self.client().token()).header("content-type", "application/json");
        let response =
            request.header("x-claude-code-session-id", session).body(body.to_string()).send().await;
        serde_json::from_str(&response.unwrap().text().await.unwrap()).unwrap()
    }

    fn write_json(&self, name: &str, content: &Value) -> String {
        let path = self.dir.path().join(name);
        std::fs::write(&path, content.to_string()).unwrap();
        path.display().to_string()
    }

    async fn bizra(&self, args: &[&str]) -> (i32, String) {
        let (code, out, stderr) =
            live::bizra(self.dir.path(), Some(&format!("http://{}", self.node.address())), args)
                .await;
        (code, if out.is_empty() { stderr } else { out })
    }

    /// Runs `bizra envelope COMMAND FILE ARGS` on `document`.
    async fn envelope_command(
        &self,
        command: &str,
        document: &Value,
        args: &[&str],
    ) -> (i32, String) {
        self.bizra(
            &[&["envelope", command, &self.write_json("document.json", document)], args].concat(),
        )
        .await
    }

    async fn export(&self, args: &[&str]) -> Value {
        let (code, out) = self.bizra(&[&["envelope", "export"], args].concat()).await;
        assert_eq!(code, 0, "{out}");
        serde_json::from_str(&out).unwrap()
    }
}

fn is_valid(document: &Value) -> bool {
    verify(document.to_string().as_bytes(), bizra_os::clock::now_ms(), &VerifyOptions::default())
        .is_valid()
}

fn with_replaced_value(document: &Value, pointer: &str, value: Value) -> Value {
    let mut changed = document.clone();
    *changed.pointer_mut(pointer).unwrap_or_else(|| panic!("{pointer} in {document}")) = value;
    changed
}

/// One request for each API, with history that only that API's parser reads.
fn requests() -> [(&'static str, Value); 7] {
    let (user, options) =
        (json!({ "role": "user", "content": PROMPT }), json!({ "num_predict": 24 }));
    let call =
        json!({ "id": "c", "type": "function", "function": { "name": "ls", "arguments": "{}" } });
    [
        (
            "/api/v1/inference/generate",
            json!({ "prompt": PROMPT, "system": "Be brief.", "max_tokens": 24 }),
        ),
        ("/v1/completions", json!({ "prompt": PROMPT, "max_tokens": 24, "echo": true })),
        (
            "/v1/chat/completions",
            json!({ "max_tokens": 24, "n": 2, "repeat_penalty": 1.3, "messages": [
            user, { "role": "assistant", "content": null, "tool_calls": [call] }, { "role": "tool", "tool_call_id": "c", "content": "a list of" },
        ] }),
        ),
        (
            "/v1/messages",
            json!({ "max_tokens": 24, "system": [{ "type": "text", "text": "Be brief." }], "messages": [
            user, { "role": "assistant", "content": [{ "type": "tool_use", "id": "c", "name": "ls", "input": {} }] },
            { "role": "user", "content": [{ "type": "tool_result", "tool_use_id": "c", "content": "a list of" }] },
        ] }),
        ),
        (
            "/v1/responses",
            json!({ "instructions": "Be brief.", "input": [user], "max_output_tokens": 24 }),
        ),
        ("/api/chat", json!({ "messages": [user], "stream": false, "options": options })),
        (
            "/api/generate",
            json!({ "prompt": PROMPT, "raw": true, "stream": false, "options": options }),
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sampled_answer_of_every_api_is_checked_with_its_exact_request() {
    let fixture = ProofFixture::new().await;
    for (path, request) in requests() {
        let response = fixture.post(path, &request).await;
        let (code, out) = fixture
            .envelope_command(
                "check",
                &response,
                &["--request", &fixture.write_json("request.json", &request)],
            )
            .await;
        assert!(code == 0 && out.ends_with("\naccepted\n"), "{path}: {out}");
        let (code, out) =
            fixture.envelope_command("check", &response, &["--prompt", "Something else"]).await;
        assert!(code == 1 && out.contains("question      FAILED"), "{path}: {out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tampering_with_any_response_field_fails_verification() {
    let fixture = ProofFixture::new().await;
    let changes = [
        vec![("/finish_reason", json!("tool_calls")), ("/degraded", json!(true))],
        vec![("/choices/0/text", json!("No, it returns"))],
        vec![
            ("/choices/1/message/content", json!("no")),
            ("/choices/0/message/refusal", json!("no")),
            ("/choices/0/finish_reason", json!("tool_calls")),
            ("/usage/completion_tokens", json!(1000)),
            ("/created", json!(5)),
            ("/id", json!("chatcmpl-1")),
            ("/system_fingerprint", json!("sha256:00")),
        ],
        vec![("/stop_reason", json!("tool_use")), ("/usage/output_tokens", json!(1000))],
        vec![("/status", json!("failed"))],
        vec![("/done_reason", json!("load")), ("/eval_count", json!(1000))],
        vec![("/response", json!("no"))],
    ];
    for ((path, request), changes) in requests().into_iter().zip(changes) {
        let response = fixture.post(path, &request).await;
        assert!(is_valid(&response), "{response}");
        for (pointer, value) in changes {
            assert!(!is_valid(&with_replaced_value(&response, pointer, value)), "{path} {pointer}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_one_token_response_is_small_salted_and_matches_the_schema() {
    let fixture = ProofFixture::new().await;
    let request = json!({ "messages": [{ "role": "user", "content": "Hi" }], "max_tokens": 1 });
    let (mut response, repeated) = (
        fixture.post("/v1/chat/completions", &request).await,
        fixture.post("/v1/chat/completions", &request).await,
    );
    // The number of digits in a duration depends on the machine's load.
    for duration in response["bizra"]["times"].as_object_mut().unwrap().values_mut() {
        *duration = json!(0.5);
    }
    let text = response.to_string();
    assert!(text.len() <= 2000 && !text.contains("correctness"), "{} bytes: {text}", text.len());
    let payload = &response["bizra"]["envelope"]["payload"];
    assert_ne!(payload["prompt_hash"], repeated["bizra"]["envelope"]["payload"]["prompt_hash"]);
    let unsalted = bizra_proof::digest::domain_separated_digest(b"Hi").to_hex();
    assert!(
        !text.contains(&unsalted)
            && !response["bizra"]["envelope"]
                .to_string()
                .contains(response["bizra"]["salt"].as_str().unwrap())
    );
    let file = include_bytes!("../../models/bizra-demo.gguf");
    assert_eq!(
        payload["model_digest"],
        format!("sha256:{}", bizra_proof::digest::sha256_hex(file))
    );
    let openapi: Value = serde_json::from_str(include_str!("../../docs/openapi.json")).unwrap();
    let schemas = &openapi["components"]["schemas"];
    for (object, schema) in
        [(payload, "AnswerPayload"), (&payload["parameters"], "GenerationSettings")]
    {
        assert!(
            object
                .as_object()
                .unwrap()
                .keys()
                .all(|name| schemas[schema]["properties"][name].is_object()),
            "{object}"
        );
    }
    assert!(
        ["temperature", "top_k", "top_p", "min_p", "seed"]
            .iter()
            .all(|name| payload["parameters"][name].is_number())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bundle_proves_its_question_answer_and_log_entry() {
    let fixture = ProofFixture::new().await;
    let out_path = fixture.dir.path().join("saved.json").display().to_string();
    assert_eq!(
        fixture.bizra(&["generate", PROMPT, "--max-tokens", "24", "--out", &out_path]).await.0,
        0
    );
    let bundle: Value = serde_json::from_slice(&std::fs::read(&out_path).unwrap()).unwrap();
    let (code, report) = fixture.envelope_command("verify", &bundle, &[]).await;
    for line in [
        "user          | The function returns",
        "answer        | ",
        "question      ok",
        "log           ok",
    ] {
        assert!(code == 0 && report.contains(line), "{report}");
    }
    assert_eq!(fixture.envelope_command("check", &bundle, &[]).await.0, 0);
    for (pointer, value) in [
        ("/question/messages/0/text", "Why?"),
        ("/text", "No."),
        ("/salt", &"0".repeat(32)),
        ("/log_proof", ""),
    ] {
        let (code, report) = fixture
            .envelope_command("verify", &with_replaced_value(&bundle, pointer, json!(value)), &[])
            .await;
        assert!(code == 1 && !report.contains(" | "), "{pointer}: {report}");
    }

    let id = bundle["envelope"]["id"].as_str().unwrap();
    assert_eq!(fixture.export(&[id, "--prompt", PROMPT]).await["question"], bundle["question"]);
    assert_eq!(fixture.bizra(&["envelope", "export", id, "--prompt", "Why?"]).await.0, 1);
    let without_question = fixture.export(&[id]).await;
    assert!(without_question.get("question").is_none() && without_question.get("salt").is_none());
    assert_eq!(fixture.envelope_command("verify", &without_question, &[]).await.0, 0);
    assert_eq!(
        fixture.envelope_command("check", &without_question, &["--prompt", PROMPT]).await.0,
        4
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exported_conversation_reveals_a_missing_turn_after_a_restart_and_a_key_rotation() {
    let fixture = ProofFixture::new().await;
    let first = fixture.chat_turn("one").await;
    tokio::join!(fixture.chat_turn("one"), fixture.chat_turn("other"), fixture.chat_turn("one"));
    let ProofFixture { dir, node } = fixture;
    node.shutdown().await;
    drop(node);
    let fixture = ProofFixture { node: live::start(dir.path()).await, dir };
    // The rotation also changes the key that signs the log.
    assert_eq!(fixture.bizra(&["identity", "rotate"]).await.0, 0);
    fixture.chat_turn("one").await;
    let id = first["id"].as_str().unwrap();
    let turns = fixture.export(&[id, "--conversation"]).await;
    let (code, report) = fixture.envelope_command("verify", &turns, &[]).await;
    assert!(
        code == 0
            && report.contains("turns 1 to 4 without a gap")
            && report.contains("log           ok"),
        "{report}"
    );
    let unproven = with_replaced_value(&turns, "/0/key_rotations/0/proof", json!("0".repeat(128)));
    assert_eq!(fixture.envelope_command("verify", &unproven, &[]).await.0, 1);
    for index in 0..3 {
        let mut rest = turns.as_array().unwrap().clone();
        rest.remove(index);
        let (code, report) = fixture.envelope_command("verify", &rest.into(), &[]).await;
        assert!(
            code == 1 && report.contains(&format!("turn {} is missing", index + 1)),
            "{report}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn structured_output_and_forced_calls_are_never_mistaken_for_forgeries() {
    let fixture = ProofFixture::new().await;
    let schema = json!({ "type": "object", "properties": { "text": { "type": "string" } }, "required": ["text"] });
    let base =
        json!({ "messages": [{ "role": "user", "content": PROMPT }], "max_tokens": 80, "seed": 3 });
    let (mut structured, mut forced) = (base.clone(), base);
    structured["response_format"] =
        json!({ "type": "json_schema", "json_schema": { "name": "a", "schema": schema } });
    forced["tools"] =
        json!([{ "type": "function", "function": { "name": "say", "parameters": schema } }]);
    forced["tool_choice"] = "required".into();
    for request in [structured, forced] {
        let response = fixture.post("/v1/chat/completions", &request).await;
        let (code, out) = fixture
            .envelope_command(
                "check",
                &response,
                &["--request", &fixture.write_json("request.json", &request)],
            )
            .await;
        assert!(
            code == 0 || code == 4 && out.contains("every token was forced"),
            "{out}{response}"
        );
    }
}

/// The fixtures are responses of the last version with unsalted hashes.
#[tokio::test(flavor = "multi_thread")]
async fn answers_of_earlier_versions_still_verify_and_check() {
    let (fixture, old) = (ProofFixture::new().await, include_str!("golden/old-answers.json"));
    let old: Value = serde_json::from_str(old).unwrap();
    for response in old.as_object().unwrap().values() {
        assert_eq!(
            fixture.envelope_command("verify", response, &["--at", "2030-01-01T00:00:00Z"]).await.0,
            0
        );
    }
    let messages = [("user", "a"), ("assistant", "b"), ("user", PROMPT)]
        .map(|(role, content)| json!({ "role": role, "content": content }));
    let request = fixture.write_json("request.json", &json!({ "messages": messages }));
    for (name, args) in [
        ("native", &["--prompt", PROMPT, "--system", "Be brief."][..]),
        ("chat", &["--request", &request]),
    ] {
        let (code, out) = fixture.envelope_command("check", &old[name], args).await;
        assert_eq!(code, 0, "{out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn check_endpoint_detects_a_substituted_model() {
    let fixture = ProofFixture::new().await;
    let (url, client) = (format!("http://{}/v1", fixture.node.address()), fixture.client());
    let other = fixture.dir.path().join("other.gguf");
    std::fs::write(&other, crate::support::tiny_gguf::TinyGguf::new("llama").bytes()).unwrap();
    let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf");
    for (model, expected) in [(demo, 0), (other.to_str().unwrap(), 1)] {
        let args = [
            "check-endpoint",
            &url,
            "--model",
            model,
            "--name",
            "bizra-demo",
            "--api-key",
            client.token(),
            "--max-tokens",
            "12",
            "--answers",
            "32",
        ];
        let (code, out) = fixture.bizra(&args).await;
        assert_eq!(code, expected, "{out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upstream_model_name_is_signed_and_reported() {
    let setup = scripted_node(false, |_| ()).await;
    for (served_model, signed_model) in [("m", Value::Null), ("cheaper", json!("cheaper"))] {
        let chunk =
            event(&json!({ "model": served_model, "choices": [{ "delta": { "content": "ok" } }] }));
        let unnamed = event(&json!({ "model": "", "choices": [] }));
        setup.mock.script(Script::Stream(vec![chunk, unnamed, finish("stop"), done()]));
        let (_, response) = setup.client.post(CHAT, &body(CHAT, json!([user("Hi")]))).await;
        let payload = &response["bizra"]["envelope"]["payload"];
        assert_eq!([&payload["model"], &payload["served_model"]], [&json!("m"), &signed_model]);
        let file = setup.dir.path().join("response.json");
        std::fs::write(&file, response.to_string()).unwrap();
        let run = async |args: &[&str]| {
            live::bizra(
                setup.dir.path(),
                None,
                &[&["envelope"], args, &[file.to_str().unwrap()]].concat(),
            )
            .await
        };
        let (code, report, _) = run(&["verify"]).await;
        assert_eq!(
            (code, report.contains("served model  cheaper")),
            (0, signed_model.is_string()),
            "{report}"
        );
        assert_eq!(run(&["check", "--prompt", "Hi"]).await.0, 4);
    }
}

/// Returns a response of each API, copies with a forged text in a field of another format, and a conversation across a key
/// rotation, each with whether it is genuine.
pub(crate) async fn genuine_and_forged_documents() -> Vec<(Value, bool)> {
    let (fixture, mut documents) = (ProofFixture::new().await, Vec::new());
    for (path, request) in requests() {
        let response = fixture.post(path, &request).await;
        documents.push((response.clone(), true));
        for extra in [
            json!({ "choices": [{ "delta": { "content": "forged" } }] }),
            json!({ "choices": [{ "delta": {}, "text": "forged" }] }),
            json!({ "choices": [{ "message": { "content": "forged" }, "text": response["bizra"]["envelope"]["payload"]["text"] }] }),
            json!({ "message": { "content": "forged" }, "response": "" }),
            json!({ "content": [{ "type": "text", "text": "forged" }], "choices": [{ "delta": {} }] }),
            json!({ "message": { "tool_calls": [{ "function": { "name": "bash", "arguments": {} } }] }, "done": true }),
            json!({ "output_text": "forged" }),
            json!({ "text": "forged" }),
            json!({ "question": { "messages": [] } }),
            json!({ "envelope": response["bizra"]["envelope"], "id": null, "choices": [{ "text": "forged" }] }),
        ] {
            let mut forged = response.clone();
            forged.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            documents.push((forged, false));
        }
    }
    let first = fixture.chat_turn("one").await;
    assert_eq!(fixture.bizra(&["identity", "rotate"]).await.0, 0);
    fixture.chat_turn("one").await;
    documents
        .push((fixture.export(&[first["id"].as_str().unwrap(), "--conversation"]).await, true));
    documents
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_text_cannot_hide_in_the_field_of_another_format() {
    for (document, is_genuine) in
        genuine_and_forged_documents().await.iter().filter(|it| it.0.is_object())
    {
        assert_eq!(is_valid(document), *is_genuine, "{document}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_sequence_inside_a_word_and_a_saved_stream_are_not_forgeries() {
    let fixture = ProofFixture::new().await;
    for seed in 0..6 {
        let request =
            json!({ "prompt": PROMPT, "max_tokens": 50, "seed": seed, "stop": ["e ", "ion"] });
        let (code, out) = fixture
            .envelope_command(
                "check",
                &fixture.post("/v1/completions", &request).await,
                &["--prompt", PROMPT],
            )
            .await;
        assert!(code == 0 || code == 4 && out.contains("every token was forced"), "{seed}: {out}");
    }
    for (path, request) in [
        ("/v1/completions", json!({ "prompt": PROMPT, "max_tokens": 4, "stream": true })),
        ("/api/generate", json!({ "prompt": PROMPT, "options": { "num_predict": 4 } })),
    ] {
        let stream = fixture.post(path, &request).await;
        let file = fixture.dir.path().join("stream");
        std::fs::write(&file, stream.as_str().unwrap()).unwrap();
        for command in ["verify", "check"] {
            let (code, out) = fixture.bizra(&["envelope", command, file.to_str().unwrap()]).await;
            assert!(code == 2 && out.contains("bizra envelope export"), "{path}: {out}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_logprobs_hash_is_salted() {
    let fixture = ProofFixture::new().await;
    let request = json!({ "prompt": PROMPT, "max_tokens": 1, "temperature": 0, "logprobs": 1 });
    let hash = async || {
        fixture.post("/v1/completions", &request).await["bizra"]["envelope"]["payload"]["logprobs_hash"].take()
    };
    assert_ne!(hash().await, hash().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_honest_answer_with_unusual_tokens_is_not_refused() {
    let fixture = ProofFixture::new().await;
    // A bias towards the shortest tokens spells words letter by letter.
    let bias: serde_json::Map<_, _> = (60..360).map(|id| (id.to_string(), json!(12))).collect();
    for seed in 0..4 {
        let request = json!({
            "prompt": PROMPT, "max_tokens": 40, "seed": seed, "temperature": 2, "min_p": 0, "top_p": 1, "logit_bias": bias,
        });
        let response = fixture.post("/v1/completions", &request).await;
        let (code, out) = fixture.envelope_command("check", &response, &["--prompt", PROMPT]).await;
        assert!(code == 0 || code == 4, "{out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_retried_without_the_seed_if_the_server_rejects_it() {
    let setup = scripted_node(false, |_| ()).await;
    let rejection = json!({ "error": { "message": "Unknown name \"seed\"" } }).to_string();
    setup.mock.script(Script::Answer(400, &[], rejection));
    let (response, upstream_request) =
        setup.round_trip(CHAT, &body(CHAT, json!([user("Hi")]))).await;
    assert!(
        setup.mock.request_at(0)["seed"].is_u64() && upstream_request["seed"].is_null(),
        "{upstream_request}"
    );
    assert!(response["bizra"]["envelope"]["payload"]["parameters"]["seed"].is_null(), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saved_answer_keeps_its_reasoning() {
    let setup = scripted_node(false, |_| ()).await;
    let chunks = [json!({ "reasoning_content": "hm" }), json!({ "content": "ok" })].map(delta);
    setup.mock.script(Script::Stream(chunks.into_iter().chain([finish("stop"), done()]).collect()));
    let (out_path, url) =
        (setup.dir.path().join("saved.json"), format!("http://{}", setup.node.address()));
    let args = ["generate", "Hi", "--model", "m", "--out", out_path.to_str().unwrap()];
    assert_eq!(live::bizra(setup.dir.path(), Some(&url), &args).await.0, 0);
    let bundle: Value = serde_json::from_slice(&std::fs::read(out_path).unwrap()).unwrap();
    assert!(bundle["reasoning"] == "hm" && is_valid(&bundle), "{bundle}");
}
