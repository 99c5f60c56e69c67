//! Typed questions and the probabilities of their answers, as llama.cpp, Ollama and others take them at
//! `/v1/systemone`.

use std::time::Duration;

use bizra_domain::inference::FinishReason;
use bizra_domain::inference::answer::{AnswerEnd, AnswerPart, ServerError};
use reqwest::{Client, Url};
use serde_json::{Map, Value};

use crate::openai::OpenAiStream;
use crate::upstream::call;

/// Has `model` answer `questions`, a JSON object with `state` and `questions`, at `path` below `url`. The text of the answer is
/// the object `answers`.
///
/// # Errors
/// When the server is not there, refuses, does not answer in `wait`, or not in this form.
pub(super) async fn decide(
    client: &Client,
    url: &Url,
    path: &str,
    model: &str,
    questions: &str,
    wait: Duration,
) -> Result<OpenAiStream, ServerError> {
    let mut url = url.clone();
    url.set_path(&format!("{}{path}", url.path()));
    // Another node may have sent anything, and the server says what is wrong with it.
    let mut body: Map<String, Value> = serde_json::from_str(questions).unwrap_or_default();
    body.insert("model".to_owned(), model.into());
    let answer = call(client, url, Some(&Value::Object(body)), model, wait).await?;
    let Some(answers) = answer.get("answers").filter(|answers| answers.is_object()) else {
        return Err(ServerError::Unreadable("an answer without answers".to_owned()));
    };
    let tokens = answer["usage"]["input_tokens"].as_u64();
    let end = AnswerEnd {
        prompt_tokens: tokens.and_then(|tokens| tokens.try_into().ok()),
        // It reads and writes nothing.
        completion_tokens: Some(0),
        ..AnswerEnd::new(FinishReason::Stop)
    };
    // In reverse order.
    Ok(OpenAiStream::Whole(vec![AnswerPart::End(end), AnswerPart::Text(answers.to_string())]))
}
