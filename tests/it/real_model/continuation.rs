//! Tests that llama.cpp continues text, reasoning and structured output after an engine restart.

use std::fs;

use bizra_config::ModelSettings;
use rustix::process::Signal;
use serde_json::json;

use super::{config_with_engine, fetched};
use crate::continuation::{Stream, constant, interrupted, kill};
use crate::engines::{engines, send};
use crate::live::Client;

/// Chat template that makes any model reason first, as Qwen's does.
pub(super) const TEMPLATE: &str = "{% for m in messages %}<|im_start|>{{ m.role + '\\n' }}\
    {% if m.reasoning_content %}{{ '<think>\\n' + m.reasoning_content + '\\n</think>\\n\\n' }}{% endif %}\
    {{ m.content + '<|im_end|>\\n' }}{% endfor %}\
    {% if add_generation_prompt %}{{ '<|im_start|>assistant\\n<think>\\n' }}{% endif %}";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "cargo xtask test runs it, with a model and a server that it fetches"]
async fn an_answer_of_any_kind_outlives_its_engine() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config_with_engine(dir.path());
    let [smol, thinker, template] =
        ["smol.gguf", "thinker.gguf", "think.jinja"].map(|it| dir.path().join(it));
    fs::write(&template, TEMPLATE).unwrap();
    for path in [&smol, &thinker] {
        fs::copy(fetched("BIZRA_TEST_MODEL"), path).unwrap();
    }
    let args = vec!["--chat-template-file".to_owned(), template.display().to_string()];
    config.inference.edge.model_settings = vec![ModelSettings {
        name: "thinker".into(),
        engine_args: args,
        ..ModelSettings::default()
    }];
    (config.inference.edge.model, config.inference.edge.models) = (Some(smol), vec![thinker]);
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let crash = async || send(Signal::KILL, &engines(dir.path()));

    for bytes in [1, 13, 20] {
        interrupted(&client, &constant(), bytes, crash).await;
    }
    let mut grammar =
        json!({ "grammar": format!("root ::= \"{}\"", "one two ".repeat(20)), "temperature": 0 });
    let replayed = interrupted(&client, &grammar, 10, crash).await;
    assert_eq!(replayed["payload"]["text"], "one two ".repeat(20));
    grammar["temperature"] = 1.into();
    let sampled = interrupted(&client, &grammar, 10, crash).await;
    assert_eq!(sampled["payload"]["text"], "one two ".repeat(20));

    // Counting leaves the model no near ties, so the text is the same with and without a fault.
    let messages = json!([{ "role": "user", "content": "Count to 50." }, { "role": "assistant", "content": "1, 2, 3, 4," }]);
    let count = json!({ "messages": messages, "temperature": 0, "max_tokens": 60 });
    let whole = Stream::open(&client, &count).await.end().await.unwrap()["payload"].take();
    for actor in ["edge", "inference-router"] {
        let payload =
            &interrupted(&client, &count, 12, async || kill(&client, actor).await).await["payload"];
        for key in ["text", "prompt_tokens", "completion_tokens"] {
            assert_eq!(payload[key], whole[key], "{actor}");
        }
    }

    let think = json!({ "model": "thinker", "temperature": 0, "max_tokens": 60 });
    let mut stream = Stream::open(&client, &think).await;
    stream.read(40).await;
    let begun = stream.thoughts.clone();
    crash().await;
    let parts = stream.end().await.unwrap()["payload"]["parts"].take();
    assert!(parts[1]["thoughts_bytes"].as_u64() > Some(0), "{parts}");
    assert_eq!(stream.thoughts.matches(begun.trim()).count(), 1, "{}", stream.thoughts);

    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "cargo xtask test runs it, with a model and a server that it fetches"]
async fn ollama_does_not_continue_a_chat_whose_template_closes_the_prefill() {
    let (theirs, ours) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let model = fetched("BIZRA_TEST_MODEL");
    let open = format!(
        "{model}\nTEMPLATE \"\"\"{{{{ range .Messages }}}}{{{{ .Content }}}}{{{{ end }}}}\"\"\""
    );
    let (_server, url) =
        super::tasks::ollama(theirs.path(), &[("closed", &model), ("open", &open)]).await;
    let mut config = crate::live::config(ours.path());
    config.inference.ollama.url = url;
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), ours.path());
    let messages = json!([{ "role": "user", "content": "Count on: 1, 2, 3, 4, 5, 6," }]);
    let mut body =
        json!({ "model": "open", "messages": messages, "temperature": 0.01, "max_tokens": 60 });
    let continued = interrupted(&client, &body, 2, async || kill(&client, "ollama").await).await;
    let text = continued["payload"]["text"].as_str().unwrap();
    assert!(text.starts_with(" 7, 8, 9"), "{text}");

    body["model"] = "closed".into();
    body["messages"][0]["content"] = "Write a long essay about rivers.".into();
    let mut stream = Stream::open(&client, &body).await;
    stream.read(6).await;
    kill(&client, "ollama").await;
    // Regenerated with the same seed, and not continued from a prefill that the template would close.
    match stream.end().await {
        Ok(envelope) => {
            body["seed"] = envelope["payload"]["parameters"]["seed"].clone();
            let whole = Stream::open(&client, &body).await.end().await.unwrap();
            assert_eq!(envelope["payload"]["text"], whole["payload"]["text"]);
        }
        Err(error) => assert!(error.contains("regenerated text differs"), "{error}"),
    }
    node.shutdown().await;
    // Ollama's runners would outlive it.
    send(Signal::KILL, &engines(theirs.path()));
}
