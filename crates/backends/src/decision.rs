//! Client for `/v1/systemone`, the endpoint of llama.cpp, Ollama and others for decision models: classifiers that
//! return a probability for each possible answer to a question.

use std::time::Duration;

use bizra_domain::inference::FinishReason;
use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use reqwest::{Client, Url};
use serde_json::{Map, Value};

use crate::openai::OpenAiStream;
use crate::upstream::request_json;

/// Sends a classification request to `model` and returns the probability of each possible answer.
///
/// `questions_json` is a JSON object with `state` (the input to classify) and `questions`; it is posted to `path` under
/// `url`. The text of the returned stream is the response's `answers` object as JSON.
///
/// # Errors
/// If the server is unreachable, rejects the request, does not respond within `timeout`, or sends no `answers` object.
pub(super) async fn query_decision_model(
    client: &Client,
    url: &Url,
    path: &str,
    model: &str,
    questions_json: &str,
    timeout: Duration,
) -> Result<OpenAiStream, ServerError> {
    let mut url = url.clone();
    url.set_path(&format!("{}{path}", url.path()));
    // The input may come from a peer and be malformed; the server validates it and reports the error.
    let mut body: Map<String, Value> = serde_json::from_str(questions_json).unwrap_or_default();
    body.insert("model".to_owned(), model.into());
    let response = request_json(client, url, Some(&Value::Object(body)), model, timeout).await?;
    let Some(answers) = response.get("answers").filter(|answers| answers.is_object()) else {
        return Err(ServerError::InvalidResponse(
            "the decision model's response has no `answers` object".to_owned(),
        ));
    };
    let tokens = response["usage"]["input_tokens"].as_u64();
    let end = GenerationEndEvent {
        prompt_tokens: tokens.and_then(|tokens| tokens.try_into().ok()),
        // A decision model only reads the prompt; it generates no tokens.
        completion_tokens: Some(0),
        ..GenerationEndEvent::new(FinishReason::Stop)
    };
    // The stream pops events from the back, so they are listed in reverse order.
    Ok(OpenAiStream::Complete(vec![
        GenerationEvent::from(end),
        GenerationEvent::Text(answers.to_string()),
    ]))
}
