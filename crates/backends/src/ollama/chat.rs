//! Request body and response stream of Ollama's `/api/chat` and `/api/generate`.

use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::conversation::{ChatMessage, InferenceRequestKind};
use bizra_domain::inference::image::Image;
use bizra_domain::inference::logprobs::TokenLogprobs;
use bizra_domain::inference::tools::{StructuredOutputFormat, ToolCall};
use bizra_domain::inference::{FinishReason, InferenceRequest};
use ollama_rs::generation::completion::request::GenerationRequest;
use reqwest::Response;
use serde_json::{Value, json};

use crate::ollama::frames::{OllamaFrame, OllamaFrameParser, OllamaStreamError};
use crate::openai::chat::tool_json;
use crate::upstream::{LOGPROBS_MAX, ServerTimeouts, root_cause_message};

/// Streaming response from an Ollama server. Dropping it closes the connection, which cancels generation.
#[derive(Debug)]
pub struct OllamaStream {
    response: Response,
    parser: OllamaFrameParser,
    timeouts: ServerTimeouts,
    has_started: bool,
    max_tokens: usize,
    tool_calls: Vec<ToolCall>,
    logprobs: Vec<TokenLogprobs>,
}

impl OllamaStream {
    /// Wraps the streaming HTTP response `response`.
    pub(super) fn new(response: Response, timeouts: ServerTimeouts, max_tokens: usize) -> Self {
        let (parser, tool_calls, logprobs) = (OllamaFrameParser::default(), Vec::new(), Vec::new());
        Self { response, parser, timeouts, has_started: false, max_tokens, tool_calls, logprobs }
    }

    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// If the connection breaks, the server reports an error or times out, or the stream ends without its final frame
    /// and may therefore be truncated.
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        loop {
            while let Some(frame) = self.parser.next_frame()? {
                if let Some(event) = self.handle_frame(frame) {
                    return Ok(event);
                }
                if self.logprobs.len() > LOGPROBS_MAX {
                    let reason = format!(
                        "the server sent more than {LOGPROBS_MAX} log probabilities for one answer"
                    );
                    return Err(ServerError::InvalidResponse(reason));
                }
            }
            let timeout = if self.has_started {
                self.timeouts.between_tokens
            } else {
                self.timeouts.first_token
            };
            match tokio::time::timeout(timeout, self.response.chunk()).await {
                Ok(Ok(Some(bytes))) => self.parser.push(&bytes)?,
                Ok(Ok(None)) => match self.parser.finish() {
                    Err(error @ OllamaStreamError::Truncated) => {
                        return Err(self.connection_error(error.to_string()));
                    }
                    result => result?,
                },
                Ok(Err(error)) => {
                    return Err(self.connection_error(root_cause_message(&error)));
                }
                Err(_) if self.has_started => return Err(ServerError::Stalled(timeout)),
                Err(_) => return Err(ServerError::ResponseTimeout(timeout)),
            }
        }
    }

    /// Classifies a broken connection: unreachable if nothing was received yet, otherwise interrupted.
    fn connection_error(&self, reason: String) -> ServerError {
        if self.has_started {
            ServerError::Disconnected(reason)
        } else {
            ServerError::Unreachable(reason)
        }
    }

    fn handle_frame(&mut self, frame: OllamaFrame) -> Option<GenerationEvent> {
        self.has_started = true;
        match frame {
            OllamaFrame::Text(text) => (!text.is_empty()).then_some(GenerationEvent::Text(text)),
            OllamaFrame::Reasoning(reasoning) => Some(GenerationEvent::Reasoning(reasoning)),
            OllamaFrame::ToolCalls(calls) => {
                self.tool_calls.extend(calls);
                None
            }
            OllamaFrame::Logprobs(logprobs) => {
                self.logprobs.extend(logprobs);
                None
            }
            OllamaFrame::End { prompt_tokens, completion_tokens, reason } => {
                let hit_token_limit = match reason.as_deref() {
                    Some(reason) => reason == "length",
                    // Servers before 0.1.43 send no `done_reason`.
                    None => completion_tokens.is_some_and(|count| count >= self.max_tokens),
                };
                let finish_reason =
                    if hit_token_limit { FinishReason::Length } else { FinishReason::Stop };
                let end = GenerationEndEvent::new(finish_reason)
                    .with_tool_calls(std::mem::take(&mut self.tool_calls));
                let logprobs = std::mem::take(&mut self.logprobs);
                let model = self.parser.model.take();
                let end =
                    GenerationEndEvent { prompt_tokens, completion_tokens, logprobs, model, ..end };
                Some(GenerationEvent::from(end))
            }
        }
    }
}

/// Returns the endpoint for a request kind, relative to `api/`.
pub(super) const fn endpoint_path(kind: InferenceRequestKind) -> &'static str {
    match kind {
        InferenceRequestKind::Chat => "chat",
        _ => "generate",
    }
}

/// Request field for the reasoning effort. Servers reject it for models without reasoning.
pub(super) const THINK_FIELD: &str = "think";

/// Builds the JSON request body.
pub(super) fn request_body(model: &str, request: &InferenceRequest) -> Value {
    let mut body = match request.kind() {
        // Built by hand: the messages of ollama-rs 0.3 cannot name the tool call that a result belongs to.
        InferenceRequestKind::Chat => {
            let calls = || request.task.history().iter().flat_map(ChatMessage::tool_calls);
            let tool_name = |id: &str| calls().find(|call| call.id == id).map(|call| &call.name);
            let messages = request.messages().map(|source| {
                let mut message = json!({ "role": source.role.as_str(), "content": source.text });
                if let Some(id) = source.call_id {
                    message["tool_call_id"] = id.into();
                    message["tool_name"] = json!(tool_name(id));
                }
                if !source.reasoning.is_empty() {
                    message["thinking"] = source.reasoning.into();
                }
                if !source.images.is_empty() {
                    message["images"] = source.images.iter().map(Image::to_base64).collect();
                }
                if !source.tool_calls.is_empty() {
                    message["tool_calls"] = source.tool_calls.iter().map(tool_call_json).collect();
                }
                message
            });
            json!({ "model": model, "messages": messages.collect::<Vec<_>>() })
        }
        // The model's template has the fill-in-the-middle tokens, but is applied only if the suffix is not empty.
        InferenceRequestKind::Infill => {
            let suffix = request.task.suffix().filter(|it| !it.is_empty()).unwrap_or("\n");
            json!({ "model": model, "prompt": request.task.prompt(), "suffix": suffix })
        }
        // Raw mode: no template is applied.
        _ => {
            let prompt = request.task.prompt();
            json!(GenerationRequest::new(model.to_owned(), prompt).raw(true))
        }
    };
    body["options"] = options_json(request);
    if let Some(keep_alive) = request.load.keep_alive {
        body["keep_alive"] = keep_alive.seconds().into();
    }
    if let Some(effort) = request.reasoning_effort {
        body[THINK_FIELD] = match effort {
            "none" => false.into(),
            "minimal" | "low" => "low".into(),
            "medium" => "medium".into(),
            _ => "high".into(),
        };
    }
    if let Some(logprobs) = request.logprobs {
        body["logprobs"] = true.into();
        body["top_logprobs"] = logprobs.top.into();
    }
    if let Some(tools) = &request.tools {
        body["tools"] = tools.tools.iter().map(tool_json).collect();
    }
    match request.format.as_deref() {
        Some(StructuredOutputFormat::JsonObject) => body["format"] = "json".into(),
        Some(StructuredOutputFormat::JsonSchema(schema)) => body["format"] = schema.clone(),
        Some(StructuredOutputFormat::Grammar(_)) | None => {}
    }
    body["stream"] = true.into();
    // Otherwise the server silently drops the start of a prompt that exceeds its context.
    body["truncate"] = false.into();
    body["shift"] = false.into();
    body
}

/// Serializes a tool call for Ollama, which takes the arguments as an object rather than a JSON string.
fn tool_call_json(call: &ToolCall) -> Value {
    json!({ "id": call.id, "function": { "name": call.name, "arguments": call.arguments_object() } })
}

fn options_json(request: &InferenceRequest) -> Value {
    let sampling = &request.sampling;
    let mut options = json!({ "num_predict": request.max_tokens });
    if let Some(temperature) = sampling.temperature {
        options["temperature"] = temperature.into();
    }
    if let Some(top_p) = sampling.top_p {
        options["top_p"] = top_p.into();
    }
    if let Some(seed) = sampling.seed {
        options["seed"] = seed.into();
    }
    for (name, value) in sampling.extra_parameters() {
        options[name] = value;
    }
    if !request.stop.is_empty() {
        options["stop"] = json!(request.stop);
    }
    options
}
