//! Requests that are forwarded in the client's own API, and answers that `bizra_protocol` reads. See ADR 0033.

use std::time::Duration;

use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{FinishReason, ForwardedAnswer, InferenceRequest};
use bizra_domain::sse::SseParser;
use bizra_proof::bytes::to_hex;
use bizra_protocol::Api;
use bizra_protocol::answer::{AnswerReader, Output, ReadError, StopReason};
use bizra_protocol::request::RequestEdits;
use bizra_protocol::strings::json_value_count_upper_bound;
use reqwest::Response;
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout_at};

use crate::upstream::{ServerTimeouts, TEXT_BYTES_MAX, record_provider_error, root_cause_message};

/// Maximum size of a response, in bytes, streamed or not. Generated images take several megabytes each.
const BODY_BYTES_MAX: usize = 64 << 20;

/// Maximum number of JSON values in a response. A value takes about 40 times its smallest size in memory.
const BODY_VALUES_MAX: usize = 4_000_000;

/// Timeout for the usage that follows the finish reason.
const USAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a response that is not streamed. Effectively unlimited: the request's deadline expires first.
pub(crate) const NON_STREAMING_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Returns the edits that every forwarded request needs.
pub(crate) fn request_edits<'e>(model: &'e str, request: &InferenceRequest) -> RequestEdits<'e> {
    RequestEdits {
        model,
        max_tokens: (!request.is_max_tokens_implicit).then_some(request.max_tokens),
        seed: request.sampling.seed,
        ..RequestEdits::default()
    }
}

/// Returns the timeout for the response headers of `request`.
pub(crate) fn response_timeout(request: &InferenceRequest, timeouts: ServerTimeouts) -> Duration {
    match &request.original {
        Some(original) if *original.field("stream") != true => NON_STREAMING_TIMEOUT,
        _ => timeouts.first_token,
    }
}

/// Answer of a provider, streamed or not. Dropping it closes the connection, which cancels generation.
#[derive(Debug)]
pub struct ProviderStream {
    /// `None` once the body has ended.
    response: Option<Response>,
    /// `None` until the first byte shows whether the body is JSON or events.
    body: Option<BodyFormat>,
    pub(crate) reader: AnswerReader,
    timeouts: ServerTimeouts,
    /// Whether the request was forwarded, and if so, whether the client asked for a stream.
    is_client_streaming: Option<bool>,
    pub(crate) omitted_parameters: Vec<String>,
    has_started: bool,
    hash: Sha256,
    body_bytes: usize,
    body_values: usize,
    text_bytes: usize,
}

#[derive(Debug)]
enum BodyFormat {
    Json(Vec<u8>),
    Events(SseParser),
}

impl ProviderStream {
    /// Wraps the successful `response` to `request`, which was forwarded if it has an original.
    pub(crate) fn new(
        api: Api,
        response: Response,
        request: &InferenceRequest,
        timeouts: ServerTimeouts,
    ) -> Self {
        let is_client_streaming = request.original.as_ref().map(|it| *it.field("stream") == true);
        let mut reader = AnswerReader::new(api, is_client_streaming == Some(true));
        // A self-hosted server may share its cache between accounts, and a hit would confirm another's prompt.
        reader.hides_cache_usage = !request.is_outbound && request.cache_salt.is_some();
        Self {
            response: Some(response),
            body: None,
            reader,
            // Providers send nothing while a model reasons or a hosted tool runs.
            timeouts: timeouts
                .extended_for_tool_calls(request.tools.is_some() || is_client_streaming.is_some()),
            is_client_streaming,
            omitted_parameters: request
                .original
                .iter()
                .flat_map(|it| it.omitted_hosted_tools())
                .cloned()
                .collect(),
            has_started: false,
            hash: Sha256::new(),
            body_bytes: 0,
            body_values: 0,
            text_bytes: 0,
        }
    }

    /// Returns the next event. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// If the connection breaks, the server reports an error or times out, or the answer is invalid or too long.
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        let mut deadline = None;
        loop {
            if let Some(output) = self.reader.next_output() {
                return self.convert_output(output);
            }
            if self.reader.is_complete() || self.response.is_none() && self.reader.has_stopped() {
                return self.finish();
            }
            if let Some(BodyFormat::Events(parser)) = &mut self.body
                && let Some(event) = parser.next_event().map_err(invalid_response)?
            {
                self.count_values(event.data.as_bytes())?;
                // Pings are not progress.
                if self.reader.read_event(&event.name, &event.data).map_err(read_error)? {
                    (self.has_started, deadline) = (true, None);
                }
                continue;
            }
            let timeout = self.timeout();
            let Some(response) = &mut self.response else {
                return Err(
                    self.connection_error("stream ended without its final event".to_owned())
                );
            };
            let deadline = *deadline.get_or_insert_with(|| Instant::now() + timeout);
            match timeout_at(deadline, response.chunk()).await {
                Ok(Ok(Some(bytes))) => self.push(&bytes)?,
                Ok(Ok(None)) => self.end_body()?,
                // The answer is complete; only its usage is missing.
                Ok(Err(_)) | Err(_) if self.reader.has_stopped() => self.response = None,
                Ok(Err(error)) => return Err(self.connection_error(root_cause_message(&error))),
                Err(_) if self.has_started => return Err(ServerError::Stalled(timeout)),
                Err(_) => return Err(ServerError::ResponseTimeout(timeout)),
            }
        }
    }

    fn timeout(&self) -> Duration {
        match () {
            () if self.reader.has_stopped() => USAGE_TIMEOUT,
            () if self.is_client_streaming == Some(false) => NON_STREAMING_TIMEOUT,
            () if self.has_started => self.timeouts.between_tokens,
            () => self.timeouts.first_token,
        }
    }

    fn connection_error(&self, reason: String) -> ServerError {
        if self.has_started {
            ServerError::Disconnected(reason)
        } else {
            ServerError::Unreachable(reason)
        }
    }

    fn push(&mut self, bytes: &[u8]) -> Result<(), ServerError> {
        self.hash.update(bytes);
        self.body_bytes += bytes.len();
        if self.body_bytes > BODY_BYTES_MAX {
            return Err(invalid_response(format_args!("response exceeds {BODY_BYTES_MAX} bytes")));
        }
        // OpenRouter and DeepSeek keep the connection alive with blank lines, in either format.
        let body = match (&mut self.body, bytes.trim_ascii_start().first()) {
            (Some(body), _) => body,
            (None, None) => return Ok(()),
            (body, Some(b'{' | b'[')) => body.insert(BodyFormat::Json(Vec::new())),
            (body, Some(_)) => body.insert(BodyFormat::Events(SseParser::new(BODY_BYTES_MAX))),
        };
        match body {
            BodyFormat::Json(json) => json.extend_from_slice(bytes),
            BodyFormat::Events(parser) => parser.push(bytes).map_err(invalid_response)?,
        }
        Ok(())
    }

    fn end_body(&mut self) -> Result<(), ServerError> {
        self.response = None;
        match self.body.take() {
            Some(BodyFormat::Json(json)) => {
                self.count_values(&json)?;
                let response = serde_json::from_slice(&json).map_err(invalid_response)?;
                let is_kept = self.is_client_streaming == Some(false);
                self.reader.read_response(response, is_kept).map_err(read_error)?;
            }
            Some(BodyFormat::Events(mut parser)) => {
                if let Some(event) = parser.finish().map_err(invalid_response)? {
                    self.count_values(event.data.as_bytes())?;
                    self.reader.read_event(&event.name, &event.data).map_err(read_error)?;
                }
            }
            None => {}
        }
        Ok(())
    }

    fn convert_output(&mut self, output: Output) -> Result<GenerationEvent, ServerError> {
        if let Output::Text(text) | Output::Reasoning(text) = &output {
            self.count_text(text.len())?;
        }
        Ok(match output {
            Output::Event(event) => GenerationEvent::Forwarded(event),
            Output::Text(text) => GenerationEvent::Text(text),
            Output::Reasoning(reasoning) => GenerationEvent::Reasoning(reasoning),
        })
    }

    fn count_values(&mut self, json: &[u8]) -> Result<(), ServerError> {
        self.body_values += json_value_count_upper_bound(json);
        if self.body_values > BODY_VALUES_MAX {
            return Err(invalid_response(format_args!(
                "response exceeds {BODY_VALUES_MAX} JSON values"
            )));
        }
        Ok(())
    }

    fn count_text(&mut self, bytes: usize) -> Result<(), ServerError> {
        self.text_bytes += bytes;
        if self.text_bytes > TEXT_BYTES_MAX {
            return Err(invalid_response(format_args!("answer exceeds {TEXT_BYTES_MAX} bytes")));
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<GenerationEvent, ServerError> {
        let summary = self.reader.finish();
        let calls: Vec<ToolCall> = summary.tool_calls.into_iter().map(ToolCall::from).collect();
        let call_bytes = calls.iter().map(|it| it.name.len() + it.arguments.len());
        self.count_text(summary.withheld_text.len() + call_bytes.sum::<usize>())?;
        let count = |tokens: Option<u64>| tokens.and_then(|it| usize::try_from(it).ok());
        let mut end = GenerationEndEvent {
            prompt_tokens: count(summary.input_tokens),
            cached_tokens: count(summary.cached_tokens),
            completion_tokens: count(summary.output_tokens),
            usage_details: summary.usage_details,
            stop_sequence: summary.stop_sequence,
            model: summary.model,
            reasoning_items: summary.reasoning_items,
            omitted_parameters: std::mem::take(&mut self.omitted_parameters),
            ..GenerationEndEvent::new(match summary.stop_reason {
                StopReason::End => FinishReason::Stop,
                StopReason::Length => FinishReason::Length,
                StopReason::ContentFilter => FinishReason::ContentFilter,
            })
        }
        .with_tool_calls(calls.clone());
        if summary.withheld.is_some() {
            // The client gets every call as it came, so the gates and the envelope must have each one too.
            end.tool_calls = calls;
        }
        end.forwarded = self.is_client_streaming.map(|_| {
            Box::new(ForwardedAnswer {
                withheld: summary.withheld,
                withheld_text: summary.withheld_text,
                other_text: summary.other_text,
                sha256: to_hex(&std::mem::take(&mut self.hash).finalize()),
            })
        });
        crate::upstream::drain_in_background(self.response.take());
        Ok(GenerationEvent::from(end))
    }
}

fn invalid_response(reason: impl std::fmt::Display) -> ServerError {
    ServerError::InvalidResponse(reason.to_string())
}

fn read_error(error: ReadError) -> ServerError {
    match error {
        ReadError::Invalid(reason) => ServerError::InvalidResponse(reason),
        ReadError::Provider(error) => record_provider_error(*error),
    }
}
