//! Tests that llama.cpp continues text, reasoning and structured output after an engine restart.

use std::fs;

use bizra_config::ModelSettings;
use bizra_fixtures::soak_size;
use rustix::process::Signal;
use serde_json::json;

use super::{config_with_engine, long_answer_engine};
use crate::continuation::{Stream, forced_text_request, kill, stream_with_fault};
use crate::engines::{engine_pids, send_signal};
use crate::live::Client;
use crate::tools;

/// Chat template that makes any model reason first, as Qwen's does.
pub(super) const TEMPLATE: &str = "{% for m in messages %}<|im_start|>{{ m.role + '\\n' }}\
    {% if m.reasoning_content %}{{ '<think>\\n' + m.reasoning_content + '\\n</think>\\n\\n' }}{% endif %}\
    {{ m.content + '<|im_end|>\\n' }}{% endfor %}\
    {% if add_generation_prompt %}{{ '<|im_start|>assistant\\n<think>\\n' }}{% endif %}";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_answer_continues_after_an_engine_crash() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config_with_engine(dir.path(), long_answer_engine());
    let [smol, thinker, template] =
        ["smol.gguf", "thinker.gguf", "think.jinja"].map(|it| dir.path().join(it));
    fs::write(&template, TEMPLATE).unwrap();
    std::os::unix::fs::symlink(tools::smollm2(), &smol).unwrap();
    // A second link would be the same model.
    fs::copy(tools::smollm2(), &thinker).unwrap();
    let args = vec!["--chat-template-file".to_owned(), template.display().to_string()];
    config.inference.edge.model_settings = vec![ModelSettings {
        name: "thinker".into(),
        engine_args: args,
        ..ModelSettings::default()
    }];
    (config.inference.edge.model, config.inference.edge.models) = (Some(smol), vec![thinker]);
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let crash = async || send_signal(Signal::KILL, &engine_pids(dir.path()));

    for &bytes in soak_size(&[13][..], &[1, 13, 20]) {
        stream_with_fault(&client, &forced_text_request(), bytes, crash).await;
    }
    let words = "one two ".repeat(soak_size(8, 20));
    let mut grammar = json!({ "grammar": format!("root ::= \"{words}\""), "temperature": 0 });
    let replayed = stream_with_fault(&client, &grammar, 10, crash).await;
    assert_eq!(replayed["payload"]["text"], words);
    grammar["temperature"] = 1.into();
    let sampled = stream_with_fault(&client, &grammar, 10, crash).await;
    assert_eq!(sampled["payload"]["text"], words);

    // Counting leaves the model no near ties, so the text is the same with and without a fault.
    let messages = json!([{ "role": "user", "content": "Count to 50." }, { "role": "assistant", "content": "1, 2, 3, 4," }]);
    let counting_request = json!({ "messages": messages, "temperature": 0, "max_tokens": 24 });
    let uninterrupted =
        Stream::open(&client, &counting_request).await.end().await.unwrap()["payload"].take();
    for actor in ["edge", "inference-router"] {
        let payload =
            &stream_with_fault(&client, &counting_request, 12, async || kill(&client, actor).await)
                .await["payload"];
        for key in ["text", "prompt_tokens", "completion_tokens"] {
            assert_eq!(payload[key], uninterrupted[key], "{actor}");
        }
    }

    let reasoning_request = json!({ "model": "thinker", "temperature": 0, "max_tokens": 40 });
    let mut stream = Stream::open(&client, &reasoning_request).await;
    stream.read(40).await;
    let reasoning_prefix = stream.reasoning.clone();
    crash().await;
    let parts = stream.end().await.unwrap()["payload"]["parts"].take();
    assert!(parts[1]["thoughts_bytes"].as_u64() > Some(0), "{parts}");
    assert_eq!(
        stream.reasoning.matches(reasoning_prefix.trim()).count(),
        1,
        "{}",
        stream.reasoning
    );

    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ollama_does_not_continue_a_chat_whose_template_closes_the_prefill() {
    let (ollama_dir, node_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let model = tools::smollm2();
    let open_modelfile = format!(
        "{model}\nTEMPLATE \"\"\"{{{{ range .Messages }}}}{{{{ .Content }}}}{{{{ end }}}}\"\"\""
    );
    let (_server, url) = super::tasks::start_ollama(
        ollama_dir.path(),
        &[("closed", &model), ("open", &open_modelfile)],
    )
    .await;
    let mut config = crate::live::config(node_dir.path());
    config.inference.ollama.url = url;
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), node_dir.path());
    let messages = json!([{ "role": "user", "content": "Count on: 1, 2, 3, 4, 5, 6," }]);
    let mut body =
        json!({ "model": "open", "messages": messages, "temperature": 0.01, "max_tokens": 60 });
    let continued =
        stream_with_fault(&client, &body, 2, async || kill(&client, "ollama").await).await;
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
            let uninterrupted = Stream::open(&client, &body).await.end().await.unwrap();
            assert_eq!(envelope["payload"]["text"], uninterrupted["payload"]["text"]);
        }
        Err(error) => assert!(error.contains("regenerated text differs"), "{error}"),
    }
    node.shutdown().await;
    // Ollama's runners would outlive it.
    send_signal(Signal::KILL, &engine_pids(ollama_dir.path()));
}
