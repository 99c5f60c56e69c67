//! Verifies with llama.cpp that a model generated an answer. `llama-server` returns no logits for prompt tokens, so it
//! is asked for one token at a time, each time with the claimed tokens so far as the prompt. The prompt cache makes
//! that as fast as generating.

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::check::{
    CANDIDATES_MAX, ClaimedAnswer, ModelCheckEvidence, required_top_logit_count,
};
use bizra_domain::inference::continuation::AnswerPrefix;
use bizra_domain::inference::conversation::{ChatMessage, InferenceRequestKind};
use bizra_domain::inference::task::Task;
use bizra_engine::check::{
    RawAnswerText, SENTINEL, TeacherForcing, TokenWithText, TopTokenLogits, teacher_force_answer,
};
use bizra_engine::sampler::REPEAT_LAST_N;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use super::LlamaServer;

/// Logit biases, tried in order, that force `llama-server` to sample a fixed dummy token when only the next-token
/// probabilities are needed.
///
/// This is necessary because the server returns no probabilities if the sampled token ends inside a UTF-8 character.
/// The bias keeps the probability ratios of all other tokens, unless they underflow an `f32`.
const DUMMY_TOKEN_BIASES: [f64; 2] = [55.0, 90.0];

/// Unique string sent as a dummy tool result. Its position in the rendered chat template shows where the preceding
/// model answer ends.
const TOOL_RESULT_MARKER: &str = "8c1f0b6e5d7a4932";

struct LlamaAnswerScorer<'s> {
    server: &'s LlamaServer,
    request: &'s InferenceRequest,
    prompt: Vec<u32>,
    /// Id of a dummy token that `llama-server` is forced to sample, so that it always returns token probabilities.
    dummy_token: u32,
    /// Whether the answer's text includes the chat template's control tokens.
    has_control_tokens: bool,
}

fn missing_response_field_error(field_name: &str) -> ServerError {
    ServerError::InvalidResponse(format!("no {field_name} in the response"))
}

/// Parses a token's id and text from `llama-server`'s JSON. The text is in `text_field`, as a string or as a list of
/// bytes.
fn parse_token_piece(token: &Value, text_field: &str) -> Option<TokenWithText> {
    let bytes = token[text_field]
        .as_str()
        .map(Vec::from)
        .or_else(|| Vec::deserialize(&token[text_field]).ok())?;
    Some(TokenWithText { id: u32::deserialize(&token["id"]).ok()?, bytes })
}

impl TeacherForcing for LlamaAnswerScorer<'_> {
    type Error = ServerError;

    async fn tokenize(&mut self, text: &str) -> Result<Vec<TokenWithText>, ServerError> {
        let body = json!({ "content": text, "with_pieces": true, "parse_special": self.has_control_tokens });
        let response = self.server.client.request_json("tokenize", Some(&body)).await?;
        let tokens = response["tokens"]
            .as_array()
            .and_then(|items| items.iter().map(|it| parse_token_piece(it, "piece")).collect());
        tokens.ok_or_else(|| missing_response_field_error("tokens"))
    }

    async fn predict(
        &mut self,
        answer_tokens: &[u32],
        start_index: usize,
    ) -> Result<Vec<TopTokenLogits>, ServerError> {
        let sampling = &self.request.sampling;
        let count = required_top_logit_count(sampling).unwrap_or(CANDIDATES_MAX) + 1;
        let mut last_error = missing_response_field_error("probabilities");
        for dummy_bias in DUMMY_TOKEN_BIASES {
            let biases = sampling.logit_bias.iter().map(|(token, bias)| (*token, *bias));
            let body = json!({
                "prompt": ([&self.prompt, &answer_tokens[..start_index]].concat()),
                "n_predict": 1,
                "cache_prompt": true,
                "samplers": ["penalties", "top_k"],
                "top_k": count,
                "mirostat": 0,
                "repeat_last_n": REPEAT_LAST_N,
                "repeat_penalty": sampling.repeat_penalty.unwrap_or(1.0),
                "frequency_penalty": sampling.frequency_penalty.unwrap_or(0.0),
                "presence_penalty": sampling.presence_penalty.unwrap_or(0.0),
                "logit_bias": biases.chain([(self.dummy_token, dummy_bias)]).collect::<Vec<_>>(),
                "n_probs": count,
                // Probabilities before sampling would make the server sort the whole vocabulary.
                "post_sampling_probs": true,
                "response_fields": ["completion_probabilities"],
            });
            let response = match self.server.client.request_json("completion", Some(&body)).await {
                Err(error @ ServerError::Failed(_)) => {
                    last_error = error;
                    continue;
                }
                response => response?,
            };
            let top = response["completion_probabilities"][0]["top_probs"]
                .as_array()
                .into_iter()
                .flatten();
            let top = top.filter_map(|it| {
                Some((parse_token_piece(it, "bytes")?, it["prob"].as_f64()?.ln() as f32))
            });
            let prediction: TopTokenLogits = top
                .filter(|(token, logit)| token.id != self.dummy_token && logit.is_finite())
                .collect();
            if !prediction.is_empty() {
                return Ok(vec![prediction]);
            }
        }
        Err(last_error)
    }
}

impl LlamaServer {
    /// Checks whether this model generated `answer` to `request`. `now` is the date that was passed to the chat
    /// template. No other request may run on the server meanwhile.
    ///
    /// # Errors
    /// [`ServerError::CannotContinue`] if the chat template does not reproduce the answer's reasoning or tool calls, and
    /// other errors if it rejects the conversation, the context window is too small, or the process fails.
    pub(crate) async fn check_answer_provenance(
        &self,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        now: Timestamp,
    ) -> Result<ModelCheckEvidence, ServerError> {
        let prompt_text = self.render_prompt(request, now).await?;
        let body = json!({ "content": prompt_text, "add_special": true });
        let prompt =
            Vec::deserialize(&self.client.request_json("tokenize", Some(&body)).await?["tokens"]);
        let prompt: Vec<u32> = prompt.map_err(|_| missing_response_field_error("tokens"))?;
        let is_tool_call_required = request.tools.as_ref().is_some_and(|it| it.must_call);
        let has_control_tokens =
            !answer.reasoning.is_empty() || !answer.tool_calls.is_empty() && !is_tool_call_required;
        let raw = if has_control_tokens {
            let rendered =
                self.render_prompt(&request_with_answer_appended(request, answer), now).await?;
            let rendered = rendered
                .strip_prefix(&prompt_text)
                .and_then(|it| it.split(TOOL_RESULT_MARKER).next());
            rendered.and_then(|it| RawAnswerText::from_rendered(it, answer)).ok_or_else(|| {
                ServerError::CannotContinue(
                    "the chat template does not reproduce this answer's reasoning or tool calls"
                        .to_owned(),
                )
            })?
        } else {
            RawAnswerText::from_text(request, answer)
        };
        let prompt_tokens = prompt.len();
        let mut verifier =
            LlamaAnswerScorer { server: self, request, prompt, dummy_token: 0, has_control_tokens };
        verifier.dummy_token = verifier
            .tokenize(SENTINEL)
            .await?
            .pop()
            .ok_or_else(|| missing_response_field_error("tokens"))?
            .id;
        let predictions = teacher_force_answer(&mut verifier, request, &raw).await?;
        let (request, answer) = (request.clone(), answer.clone());
        let evidence_task = tokio::task::spawn_blocking(move || {
            predictions.into_model_check_evidence(&request, &answer, prompt_tokens)
        });
        evidence_task.await.map_err(|error| ServerError::Failed(error.to_string()))
    }

    /// Returns the prompt text that the chat template renders for `request`.
    async fn render_prompt(
        &self,
        request: &InferenceRequest,
        now: Timestamp,
    ) -> Result<String, ServerError> {
        let (kind, body, _) = self.prepare_request(request, 0, now).await?;
        let rendered = match kind {
            InferenceRequestKind::Chat => {
                self.client.request_json("apply-template", Some(&body.into())).await?
            }
            _ => body.into(),
        };
        rendered["prompt"]
            .as_str()
            .map(str::to_owned)
            .ok_or_else(|| missing_response_field_error("prompt"))
    }
}

/// Returns a copy of `request` whose conversation ends with the model's `answer`.
///
/// The answer becomes an assistant prefill or, if it has tool calls, a message followed by dummy tool results. These
/// forms are used because chat templates may omit the reasoning of other assistant messages.
fn request_with_answer_appended(
    request: &InferenceRequest,
    answer: &ClaimedAnswer,
) -> InferenceRequest {
    let mut prefix = request.prefix.as_deref().cloned().unwrap_or_default();
    prefix.text += &answer.text;
    prefix.reasoning += &answer.reasoning;
    if answer.tool_calls.is_empty() {
        return InferenceRequest { prefix: Some(Box::new(prefix)), ..request.clone() };
    }
    let AnswerPrefix { text, reasoning, .. } = prefix;
    let mut messages = request.task.chat_messages().to_vec();
    messages.push(
        ChatMessage::assistant(text)
            .with_reasoning(reasoning)
            .with_tool_calls(answer.tool_calls.clone()),
    );
    messages.extend(
        answer.tool_calls.iter().map(|it| ChatMessage::tool_result(&it.id, TOOL_RESULT_MARKER)),
    );
    InferenceRequest {
        task: Task::Chat(messages).into(),
        prefix: None,
        estimated_prompt_tokens: None,
        ..request.clone()
    }
}
