//! Encoder for OpenAI completion responses, streaming and non-streaming.
//!
//! Chunk order: role; reasoning and text; tool calls; finish reason with all log probabilities (if requested) and the
//! proof in `bizra`; usage (if requested); `[DONE]`. Chunks name the requested model until a backend accepts the
//! request.

use bizra_api::schema::{AnyJson, FinishReasonName};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::http::error::ApiError;
use crate::http::error_format;
use crate::http::generation::{AnswerWithRequestChanges, ResponseEncoder, sse_event};
use crate::http::openai::completion_response::{
    BizraResponseMetadata, CompletionCommonFields, CompletionEndpoint, FinishedCompletion,
    OpenAiUsage, build_response, now_unix_s, to_reasoning_details,
};
use crate::http::openai::logprobs::{chat_logprobs, text_completion_logprobs};
use crate::http::openai::parameters::OpenAiParameters;
use crate::http::openai::rewrite_error_path_for_openai;
use crate::http::openai::tools::OpenAiToolCall;

/// Sentinel event that ends the stream.
const DONE: &str = "data: [DONE]\n\n";

/// Chunk of a streamed chat completion.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct ChatCompletionChunk<'c> {
    /// Fields common to all chunks. `model` is the requested model until the serving model is known.
    #[serde(flatten)]
    head: &'c CompletionCommonFields,
    /// The choice's delta; empty in the usage chunk.
    #[schema(max_items = 1)]
    choices: Vec<ChatChunkChoice>,
    /// Token usage. With `stream_options.include_usage`, set in the last chunk and null in earlier ones; otherwise
    /// absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<OpenAiUsage>)]
    usage: Option<Option<OpenAiUsage>>,
    /// Routing details and the signed envelope; only in the chunk with a `finish_reason`.
    #[serde(skip_serializing_if = "Option::is_none")]
    bizra: Option<BizraResponseMetadata>,
}

/// Choice of a chat completion chunk.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiChatChunkChoice)]
struct ChatChunkChoice {
    /// Index of the choice; always 0.
    index: u32,
    /// New content of the message.
    delta: OpenAiDelta,
    /// Log probabilities of all tokens, in the chunk with a `finish_reason`; null unless requested.
    #[schema(value_type = Option<AnyJson>, required)]
    logprobs: Value,
    /// Reason why generation stopped; null until then.
    #[schema(value_type = Option<FinishReasonName>, required)]
    finish_reason: Option<&'static str>,
}

/// New content of the assistant message; empty in the chunk with a `finish_reason`.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = OpenAiDelta, examples(json!({ "content": " the number" })))]
struct OpenAiDelta {
    /// `assistant`, in the first chunk only.
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<String>,
    /// Newly generated text.
    #[serde(skip_serializing_if = "Option::is_none")]
    content: Option<String>,
    /// Newly generated reasoning.
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<String>,
    /// State of a provider that comes with the tool calls. Send it back unchanged with this message.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<AnyJson>)]
    reasoning_details: Option<Value>,
    /// One complete tool call.
    #[serde(skip_serializing_if = "Option::is_none")]
    tool_calls: Option<Vec<OpenAiToolCallDelta>>,
}

/// Tool call in a stream.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiCallDelta)]
struct OpenAiToolCallDelta {
    /// Zero-based index among the answer's tool calls.
    index: usize,
    /// Id, function name and arguments of the tool call.
    #[serde(flatten)]
    call: OpenAiToolCall,
}

/// Chunk of a streamed text completion.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct TextCompletionChunk<'c> {
    /// Fields common to all chunks. `model` is the requested model until the serving model is known.
    #[serde(flatten)]
    head: &'c CompletionCommonFields,
    /// The choice's new text; empty in the usage chunk.
    #[schema(max_items = 1)]
    choices: Vec<TextChunkChoice>,
    /// Token usage. With `stream_options.include_usage`, set in the last chunk and null in earlier ones; otherwise
    /// absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<OpenAiUsage>)]
    usage: Option<Option<OpenAiUsage>>,
    /// Routing details and the signed envelope; only in the chunk with a `finish_reason`.
    #[serde(skip_serializing_if = "Option::is_none")]
    bizra: Option<BizraResponseMetadata>,
}

/// Choice of a text completion chunk.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiTextChunkChoice)]
struct TextChunkChoice {
    /// Index of the choice; always 0.
    index: u32,
    /// Newly generated text.
    #[schema(example = " the number")]
    text: String,
    /// Log probabilities of all tokens, in the chunk with a `finish_reason`; null unless requested.
    #[schema(value_type = Option<AnyJson>, required)]
    logprobs: Value,
    /// Reason why generation stopped; null until then.
    #[schema(value_type = Option<FinishReasonName>, required)]
    finish_reason: Option<&'static str>,
}

/// Fields set only in the stream chunk that finishes an answer: finish reason, log probabilities and vendor metadata.
#[derive(Debug, Default)]
struct FinalChunkFields {
    finish_reason: Option<&'static str>,
    logprobs: Value,
    bizra: Option<BizraResponseMetadata>,
}

/// Encodes an answer as OpenAI completion chunks or as a single response.
#[derive(Debug)]
pub(in crate::http) struct OpenAiCompletionEncoder {
    endpoint: CompletionEndpoint,
    head: CompletionCommonFields,
    include_usage: bool,
    /// Echoed prompt that precedes the completion; empty unless `echo` is set.
    echoed_prompt: String,
    /// The parts of a text chunk before and after the text, as long as `head` stays the same.
    text_template: Option<(String, String)>,
}

impl OpenAiCompletionEncoder {
    /// Creates an encoder for a request with these parameters.
    pub(super) fn new(endpoint: CompletionEndpoint, parameters: &OpenAiParameters) -> Self {
        let head = CompletionCommonFields {
            id: String::new(),
            object: match endpoint {
                CompletionEndpoint::Chat => "chat.completion.chunk",
                CompletionEndpoint::Completion => "text_completion",
            },
            created: now_unix_s(),
            model: parameters.model().to_owned(),
            system_fingerprint: None,
        };
        Self {
            endpoint,
            head,
            include_usage: parameters.wants_usage_chunk(),
            echoed_prompt: String::new(),
            text_template: None,
        }
    }

    /// Makes the completion start with `echoed_prompt` (OpenAI's `echo`).
    pub(super) fn with_echo(self, echoed_prompt: String) -> Self {
        Self { echoed_prompt, ..self }
    }

    /// Encodes `delta` as one stream chunk. For `/v1/completions`, only `delta.content` is used.
    fn encode_chunk(&self, delta: OpenAiDelta, final_fields: FinalChunkFields) -> String {
        let FinalChunkFields { finish_reason, logprobs, bizra } = final_fields;
        let (head, usage) = (&self.head, self.include_usage.then_some(None));
        match self.endpoint {
            CompletionEndpoint::Chat => {
                let choices = vec![ChatChunkChoice { index: 0, delta, logprobs, finish_reason }];
                sse_event(None, &ChatCompletionChunk { head, choices, usage, bizra })
            }
            CompletionEndpoint::Completion => {
                let text = delta.content.unwrap_or_default();
                let choices = vec![TextChunkChoice { index: 0, text, logprobs, finish_reason }];
                sse_event(None, &TextCompletionChunk { head, choices, usage, bizra })
            }
        }
    }

    fn encode_delta(&self, delta: OpenAiDelta) -> String {
        self.encode_chunk(delta, FinalChunkFields::default())
    }
}

impl ResponseEncoder for OpenAiCompletionEncoder {
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        let mut completion = FinishedCompletion::from(finished);
        completion.text.insert_str(0, &self.echoed_prompt);
        JsonText::from_serializable(&build_response(self.endpoint, completion))
    }

    fn start(&mut self, id: EnvelopeId) -> String {
        self.head.id = self.endpoint.completion_id(id);
        // Text completions have no role chunk.
        if self.endpoint == CompletionEndpoint::Completion && self.echoed_prompt.is_empty() {
            return String::new();
        }
        let (role, content) = (Some("assistant".to_owned()), Some(self.echoed_prompt.clone()));
        self.encode_delta(OpenAiDelta { role, content, ..OpenAiDelta::default() })
    }

    fn record_model_and_prompt_tokens(&mut self, model: String, _prompt_tokens: usize) {
        (self.head.model, self.text_template) = (model, None);
    }

    fn reasoning_delta(&mut self, reasoning: String) -> String {
        if self.endpoint == CompletionEndpoint::Completion {
            return String::new();
        }
        // Field name used by DeepSeek, llama.cpp and vLLM.
        self.encode_delta(OpenAiDelta {
            reasoning_content: Some(reasoning),
            ..OpenAiDelta::default()
        })
    }

    fn text_delta(&mut self, text: String) -> String {
        let (before, after) = self.text_template.take().unwrap_or_else(|| {
            let empty = self.encode_delta(OpenAiDelta {
                content: Some(String::new()),
                ..OpenAiDelta::default()
            });
            // No string follows the text.
            let (before, after) = empty.rsplit_once("\"\"").unwrap_or_default();
            (before.to_owned(), after.to_owned())
        });
        let mut event = Vec::with_capacity(before.len() + 2 * text.len() + 2 + after.len());
        event.extend_from_slice(before.as_bytes());
        bizra_proof::json::write_string(&text, &mut event);
        event.extend_from_slice(after.as_bytes());
        self.text_template = Some((before, after));
        String::from_utf8(event).unwrap_or_default()
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        let completion = FinishedCompletion::from(finished);
        let usage = Some(Some(OpenAiUsage::from(&completion)));
        self.head.model = completion.model;
        let mut events = String::new();
        let mut state = completion.reasoning_state.map(to_reasoning_details);
        for (index, call) in completion.tool_calls.into_iter().enumerate() {
            let tool_calls = Some(vec![OpenAiToolCallDelta { index, call: call.into() }]);
            events += &self.encode_delta(OpenAiDelta {
                reasoning_details: state.take(),
                tool_calls,
                ..OpenAiDelta::default()
            });
        }
        self.head.system_fingerprint = completion.fingerprint;
        let logprobs = match self.endpoint {
            CompletionEndpoint::Chat => chat_logprobs(&completion.logprobs),
            CompletionEndpoint::Completion => text_completion_logprobs(&completion.logprobs),
        };
        let final_fields = FinalChunkFields {
            finish_reason: Some(completion.finish_reason),
            logprobs,
            bizra: Some(completion.metadata),
        };
        events += &self.encode_chunk(OpenAiDelta::default(), final_fields);
        if self.include_usage {
            // Without choices, the chunks of both endpoints have the same shape.
            let (head, choices) = (&self.head, Vec::new());
            events += &sse_event(None, &ChatCompletionChunk { head, choices, usage, bizra: None });
        }
        events + DONE
    }

    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String {
        sse_event(None, &error_format::ErrorFormat::OpenAi.render(&error, request_id).1)
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        rewrite_error_path_for_openai(error, self.endpoint)
    }
}
