//! OpenAI response types, with the signed envelope that proves the answer in the vendor field `bizra`.

use bizra_api::envelope::Envelope;
use bizra_api::inference::{GateScores, GeneratedAnswer};
use bizra_api::memory::RetrievedContext;
use bizra_api::preferences::AppliedPreferences;
use bizra_api::schema::{AnyJson, EnvelopeIdText, FinishReasonName, TierName};
use bizra_domain::inference::logprobs::TokenLogprobs;
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{FinishReason, is_single_edge_attempt};
use bizra_domain::request_record::PhaseTimes;
use bizra_os::clock;
use bizra_proof::answer::{AnswerCost, BackendAttemptSummary, ModelFallback};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use bizra_proof::question::Salt;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::http::generation::AnswerWithRequestChanges;
use crate::http::history::{ContentSubstitution, SubstitutionAction};
use crate::http::openai::logprobs::{chat_logprobs, text_completion_logprobs};
use crate::http::openai::tools::OpenAiToolCall;

/// OpenAI completion endpoint, which determines the response format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum CompletionEndpoint {
    /// `/v1/chat/completions`
    Chat,
    /// The legacy text completion endpoint, `/v1/completions`.
    Completion,
}

impl CompletionEndpoint {
    /// Returns the completion ID derived from an envelope ID.
    pub(in crate::http) fn completion_id(self, envelope: EnvelopeId) -> String {
        let prefix = match self {
            Self::Chat => "chatcmpl",
            Self::Completion => "cmpl",
        };
        format!("{prefix}-{}", envelope.to_hex())
    }

    /// Returns the JSON path of the prompt in a request.
    pub(super) fn prompt_json_path(self) -> &'static str {
        match self {
            Self::Chat => "$.messages",
            Self::Completion => "$.prompt",
        }
    }
}

/// Non-streaming response of `/v1/chat/completions` or `/v1/completions`.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum CompletionResponse {
    Chat(ChatCompletion),
    Completion(TextCompletion),
}

/// Chat completion response.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct ChatCompletion {
    /// Fields common to all completions.
    #[serde(flatten)]
    head: CompletionCommonFields,
    /// Generated answers, `n` of them. Each after the first has its signed envelope in its own `bizra` field.
    choices: Vec<ChatChoice>,
    /// Token usage.
    usage: OpenAiUsage,
    /// Routing details and the signed envelope.
    bizra: BizraResponseMetadata,
}

/// Text completion response.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct TextCompletion {
    /// Fields common to all completions.
    #[serde(flatten)]
    head: CompletionCommonFields,
    /// Generated answers, `n` of them. Each after the first has its signed envelope in its own `bizra` field.
    choices: Vec<TextChoice>,
    /// Token usage.
    usage: OpenAiUsage,
    /// Routing details and the signed envelope.
    bizra: BizraResponseMetadata,
}

/// Fields common to all completions and chunks.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiHead, examples(json!({
    "id": "chatcmpl-5f0c9a1e7b3d4c2890ab12cd34ef5678",
    "object": "chat.completion",
    "created": 1_767_225_600,
    "model": "bizra-demo",
    "system_fingerprint": null,
})))]
pub(in crate::http) struct CompletionCommonFields {
    /// Completion ID, with the 32 hex digits of the envelope ID. `/api/v1/pci/envelope/{id}` accepts it to look up the
    /// proof.
    pub(super) id: String,
    /// Object type, such as `chat.completion`.
    pub(super) object: &'static str,
    /// Creation time, in Unix seconds.
    pub(super) created: u64,
    /// Model that generated the answer.
    pub(super) model: String,
    /// Digest of the model, if its backend reports one.
    #[schema(required)]
    pub(super) system_fingerprint: Option<String>,
}

/// One choice of a chat completion.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiChatChoice)]
pub(in crate::http) struct ChatChoice {
    /// Zero-based index of the choice.
    index: u32,
    /// Generated assistant message.
    message: OpenAiAssistantMessage,
    /// Token log probabilities, listed in `content`; null unless requested.
    #[schema(value_type = Option<AnyJson>, required)]
    logprobs: Value,
    /// Reason why generation stopped.
    #[schema(value_type = FinishReasonName)]
    finish_reason: &'static str,
}

/// Generated assistant message.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiAnswer, examples(json!({
    "role": "assistant",
    "content": " the number of bytes.",
    "refusal": null,
})))]
pub(in crate::http) struct OpenAiAssistantMessage {
    /// Always `assistant`.
    role: &'static str,
    /// Message text; null if the message has only tool calls.
    #[schema(required)]
    content: Option<String>,
    /// Reasoning that preceded the answer; absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    reasoning_content: Option<String>,
    /// State of a provider that came with the tool calls. Send it back unchanged with this message.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<AnyJson>)]
    reasoning_details: Option<Value>,
    /// Tool calls; absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    tool_calls: Vec<OpenAiToolCall>,
    /// Always null: refusals are returned as errors.
    #[schema(value_type = Option<AnyJson>, required)]
    refusal: Option<()>,
}

/// One choice of a text completion.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiTextChoice)]
pub(in crate::http) struct TextChoice {
    /// Zero-based index of the choice.
    index: u32,
    /// Generated text.
    #[schema(example = " the number of bytes.")]
    text: String,
    /// Log probabilities in the lists `tokens`, `token_logprobs`, `top_logprobs` and `text_offset` (in characters);
    /// null unless requested.
    #[schema(value_type = Option<AnyJson>, required)]
    logprobs: Value,
    /// Reason why generation stopped.
    #[schema(value_type = FinishReasonName)]
    finish_reason: &'static str,
}

/// Token usage, as counted by the model.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[schema(as = OpenAiUsage)]
pub(in crate::http) struct OpenAiUsage {
    /// Number of prompt tokens.
    prompt_tokens: usize,
    /// Number of generated tokens.
    completion_tokens: usize,
    /// Sum of prompt and generated tokens.
    total_tokens: usize,
    /// Breakdown of the prompt tokens; absent if the backend does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    prompt_tokens_details: Option<PromptTokensDetails>,
}

/// Breakdown of the prompt tokens.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
#[schema(as = OpenAiPromptTokens)]
pub(in crate::http) struct PromptTokensDetails {
    /// Prompt tokens served from the prompt cache.
    cached_tokens: usize,
}

/// Routing details, timings and the signed envelope of an answer. Fields that are null, false or empty are absent.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiProof)]
pub(in crate::http) struct BizraResponseMetadata {
    /// Tier of the backend that ran the model: `edge`, `local` or `pool`.
    #[schema(value_type = TierName)]
    tier: String,
    /// Backend tier (`edge`, `local` or `pool`) that the client requested, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<TierName>)]
    requested_tier: Option<String>,
    /// Whether the router fell back to a lower backend tier than requested, in the order `pool`, `local`, `edge`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    degraded: bool,
    /// Model name that the model server reported, if it differs from the response's `model`.
    #[serde(skip_serializing_if = "Option::is_none")]
    served_model: Option<String>,
    /// The backends that were tried, in order; absent if the node's own engine answered on the first attempt.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    attempts: Vec<BackendAttemptSummary>,
    /// Models of the requested alias that were passed over, in order.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    fallbacks: Vec<ModelFallback>,
    /// The model that answered instead of them. A stream may have named another one at its start.
    #[serde(skip_serializing_if = "Option::is_none")]
    model: Option<String>,
    /// Cost of the answer at a cloud provider, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    cost: Option<AnswerCost>,
    /// Total duration, in milliseconds.
    #[schema(minimum = 0)]
    duration_ms: f64,
    /// Time to first token, in milliseconds.
    #[schema(minimum = 0)]
    ttft_ms: f64,
    /// Time in each phase, as in the request's record.
    times: PhaseTimes,
    /// Reason why the prompt cache of the turn before was not reused.
    #[serde(skip_serializing_if = "Option::is_none")]
    cache_miss: Option<String>,
    /// Generation speed, in tokens per second.
    #[schema(minimum = 0)]
    tokens_per_second: f64,
    /// Whether the token counts are estimates.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    tokens_estimated: bool,
    /// Preferences added to the system prompt, if requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    preferences: Option<AppliedPreferences>,
    /// Retrieved passages that were added to the prompt, if retrieval (`memory`) was enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    memory: Option<RetrievedContext>,
    /// Request content that was replaced or omitted before it reached the model; absent if there is none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    substitutions: Vec<ContentSubstitution>,
    /// Scores of the failed gates and of the moderation model, by checked part (such as `input`) and gate. Not covered by
    /// the signature.
    #[serde(skip_serializing_if = "GateScores::is_empty")]
    #[schema(value_type = AnyJson, required = false)]
    scores: GateScores,
    /// Salt of the envelope's `prompt_hash`. Anyone with the salt can test a guessed prompt against that hash.
    #[schema(value_type = Salt)]
    salt: Option<Salt>,
    /// Id of the envelope, as in the header `x-bizra-envelope`.
    #[schema(value_type = EnvelopeIdText)]
    envelope_id: String,
    /// Signed envelope.
    #[schema(value_type = Envelope)]
    envelope: JsonText,
}

/// Wraps encoded reasoning state in OpenRouter's form, the only one that clients of chat completions send back.
pub(super) fn to_reasoning_details(state: String) -> Value {
    serde_json::json!([{ "type": "reasoning.encrypted", "data": state, "format": "unknown", "index": 0 }])
}

/// API-independent parts of a finished answer, from which encoders build responses.
#[derive(Debug)]
pub(in crate::http) struct FinishedCompletion {
    pub(in crate::http) id: EnvelopeId,
    pub(in crate::http) text: String,
    /// Reasoning that preceded the text.
    pub(in crate::http) reasoning: String,
    /// Encoded state that the client is to send back with the results of the tool calls.
    pub(in crate::http) reasoning_state: Option<String>,
    /// Stop sequence that ended generation, if known.
    pub(in crate::http) stop_sequence: Option<String>,
    pub(in crate::http) tool_calls: Vec<ToolCall>,
    pub(in crate::http) logprobs: Vec<TokenLogprobs>,
    pub(in crate::http) model: String,
    pub(in crate::http) fingerprint: Option<String>,
    pub(in crate::http) finish_reason: &'static str,
    pub(in crate::http) prompt_tokens: usize,
    /// Prompt tokens served from the prompt cache, if known.
    pub(in crate::http) cached_tokens: Option<usize>,
    pub(in crate::http) completion_tokens: usize,
    pub(in crate::http) metadata: BizraResponseMetadata,
}

impl From<AnswerWithRequestChanges> for FinishedCompletion {
    fn from(mut finished: AnswerWithRequestChanges) -> Self {
        let id = finished.answer.envelope.summary.id;
        let is_direct = is_single_edge_attempt(finished.answer.tier, &finished.answer.attempts);
        let generated = &mut finished.answer.generated;
        let fingerprint = generated.model_digest.clone();
        let (tool_calls, cached_tokens) =
            (std::mem::take(&mut generated.tool_calls), generated.cached_tokens);
        let logprobs = std::mem::take(&mut generated.logprobs);
        let reasoning = std::mem::take(&mut generated.reasoning);
        let reasoning_state = generated.reasoning_state.as_ref().map(|it| it.encode());
        let (stop_sequence, finish_reason) =
            (generated.stop_sequence.take(), generated.finish_reason);
        let mut substitutions = std::mem::take(&mut finished.request_changes.substitutions);
        substitutions.record_substitution(
            "image",
            SubstitutionAction::Note,
            "messages",
            finished.answer.omitted_images,
        );
        let count = finished.answer.hit_lowered_limit.into();
        substitutions.record_substitution(
            "max_tokens",
            SubstitutionAction::Lowered,
            "max_tokens",
            count,
        );
        // No limit is sent only if the client set none, or one above the provider's own.
        for name in
            finished.answer.generated.omitted_parameters.iter().filter(|it| *it != "max_tokens")
        {
            substitutions.record_substitution(name, SubstitutionAction::Omitted, name, 1);
        }
        let answer = GeneratedAnswer::from(finished);
        Self {
            id,
            text: answer.text,
            reasoning,
            reasoning_state,
            stop_sequence,
            tool_calls,
            logprobs,
            model: answer.model.clone(),
            fingerprint,
            // OpenAI clients have no `timeout` finish reason; the envelope still records it.
            finish_reason: match finish_reason {
                FinishReason::Timeout => FinishReason::Length.as_str(),
                reason => reason.as_str(),
            },
            prompt_tokens: answer.prompt_tokens,
            cached_tokens,
            completion_tokens: answer.completion_tokens,
            metadata: BizraResponseMetadata {
                served_model: answer.served_model,
                tier: answer.tier,
                requested_tier: answer.requested_tier,
                degraded: answer.degraded,
                attempts: if is_direct { Vec::new() } else { answer.attempts },
                model: Some(answer.model).filter(|_| !answer.fallbacks.is_empty()),
                fallbacks: answer.fallbacks,
                cost: answer.cost,
                duration_ms: answer.duration_ms,
                ttft_ms: answer.ttft_ms,
                times: answer.times,
                cache_miss: answer.cache_miss,
                tokens_per_second: answer.tokens_per_second,
                tokens_estimated: answer.tokens_estimated,
                preferences: answer.preferences,
                memory: answer.memory,
                substitutions: substitutions.0,
                scores: answer.scores,
                salt: answer.salt,
                envelope_id: id.to_string(),
                envelope: answer.envelope,
            },
        }
    }
}

impl From<&FinishedCompletion> for OpenAiUsage {
    fn from(completion: &FinishedCompletion) -> Self {
        let FinishedCompletion { prompt_tokens, cached_tokens, completion_tokens, .. } =
            *completion;
        Self {
            prompt_tokens,
            completion_tokens,
            total_tokens: prompt_tokens.saturating_add(completion_tokens),
            prompt_tokens_details: cached_tokens
                .map(|cached_tokens| PromptTokensDetails { cached_tokens }),
        }
    }
}

/// Builds the non-streaming response for `endpoint`.
pub(super) fn build_response(
    endpoint: CompletionEndpoint,
    completion: FinishedCompletion,
) -> CompletionResponse {
    let usage = OpenAiUsage::from(&completion);
    let FinishedCompletion {
        id,
        text,
        reasoning,
        reasoning_state,
        tool_calls,
        logprobs,
        model,
        fingerprint,
        finish_reason,
        metadata: bizra,
        ..
    } = completion;
    let tool_calls: Vec<_> = tool_calls.into_iter().map(OpenAiToolCall::from).collect();
    let head = CompletionCommonFields {
        id: endpoint.completion_id(id),
        object: match endpoint {
            CompletionEndpoint::Chat => "chat.completion",
            CompletionEndpoint::Completion => "text_completion",
        },
        created: now_unix_s(),
        model,
        system_fingerprint: fingerprint,
    };
    let index = 0;
    match endpoint {
        CompletionEndpoint::Chat => {
            let content = Some(text).filter(|text| tool_calls.is_empty() || !text.is_empty());
            let message = OpenAiAssistantMessage {
                role: "assistant",
                content,
                reasoning_content: Some(reasoning).filter(|reasoning| !reasoning.is_empty()),
                reasoning_details: reasoning_state.map(to_reasoning_details),
                tool_calls,
                refusal: None,
            };
            let logprobs = chat_logprobs(&logprobs);
            let choices = vec![ChatChoice { index, message, logprobs, finish_reason }];
            CompletionResponse::Chat(ChatCompletion { head, choices, usage, bizra })
        }
        CompletionEndpoint::Completion => {
            let logprobs = text_completion_logprobs(&logprobs);
            let choices = vec![TextChoice { index, text, logprobs, finish_reason }];
            CompletionResponse::Completion(TextCompletion { head, choices, usage, bizra })
        }
    }
}

/// Returns the current time in Unix seconds, for `created` fields.
pub(super) fn now_unix_s() -> u64 {
    clock::now_unsigned_ms() / 1000
}
