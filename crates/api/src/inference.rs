//! Generation, model discovery and tier recommendation: `/api/v1/inference`.
//!
//! A stream has the events `token` ([`TextDeltaEvent`]), then `done` ([`GeneratedAnswer`]) or `error`
//! ([`ErrorBody`](crate::error::ErrorBody)).

use std::collections::BTreeMap;

use bizra_domain::inference::EngineUsage;
use bizra_domain::inference::ModelInfo;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::MODEL_CHARS_MAX;
use bizra_domain::request_record::PhaseTimes;
use bizra_proof::answer::{AnswerCost, BackendAttemptSummary, ModelFallback};
use bizra_proof::json::JsonText;
use bizra_proof::question::Salt;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::envelope::Envelope;
use crate::memory::RetrievedContext;
use crate::parameters::GenerationParameters;
use crate::preferences::AppliedPreferences;
use crate::schema::{
    AnyJson, EpochMs, FinishReasonName, MaxTokens, RequestIdText, SubjectText, TierName,
};

/// A prompt with its generation parameters.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = InferenceGenerateRequest)]
pub struct InferenceGenerateRequest {
    /// Prompt and routing options.
    #[serde(flatten)]
    pub prompt: PromptWithRoutingOptions,
    /// Sampling and output parameters.
    #[serde(flatten)]
    pub generation: GenerationParameters,
}

/// A prompt with its routing options.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = InferencePrompt, examples(json!({ "prompt": "The function returns" })))]
pub struct PromptWithRoutingOptions {
    /// Prompt text; must not be blank. The combined length of `prompt` and `system` is limited.
    #[schema(pattern = "\\S")]
    pub prompt: String,
    /// System prompt.
    pub system: Option<String>,
    /// Subject (user name) whose stored preferences are appended to `system`. Default: none.
    #[schema(value_type = Option<SubjectText>)]
    pub preferences_of: Option<String>,
    /// Whether to add relevant passages of the caller's stored documents (RAG) and the caller's preferences to the
    /// prompt. Default: the API key's `memory` setting, otherwise false.
    pub memory: Option<bool>,
    /// Highest backend tier to run on (`edge`, `local` or `pool`), case-insensitive. Default: chosen from the prompt's
    /// estimated complexity.
    #[schema(pattern = "^([Ee][Dd][Gg][Ee]|[Nn][Aa][Nn][Oo]|[Ll][Oo][Cc][Aa][Ll]|\
                        [Mm][Ee][Dd][Ii][Uu][Mm]|[Pp][Oo][Oo][Ll]|[Ll][Aa][Rr][Gg][Ee])$")]
    pub tier: Option<String>,
    /// Model name, as in `inference/models`. Default: any model.
    #[schema(
        min_length = 1,
        pattern = "^[^\\u0000-\\u001f\\u007f-\\u009f]+$",
        extensions(("maxLength" = json!(MODEL_CHARS_MAX)))
    )]
    pub model: Option<String>,
    /// Restricts the request to one backend, given by name or by a member's node id. Default: any backend.
    pub backend: Option<String>,
    /// Whether to stream the text as server-sent events.
    #[schema(default = false)]
    pub stream: Option<bool>,
}

/// A generated answer with its signed envelope.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Generated)]
pub struct GeneratedAnswer {
    /// Id of the request.
    #[schema(value_type = RequestIdText)]
    pub request_id: String,
    /// Generated text, without the prompt or the stop sequence.
    #[schema(example = " the number of bytes.")]
    pub text: String,
    /// The model's reasoning (thinking) output; absent unless the model returned it separately from the answer.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    pub reasoning: String,
    /// Name of the model that generated the text.
    #[schema(example = "bizra-demo")]
    pub model: String,
    /// Model name that the model server reported in its response; present only if it differs from `model`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub served_model: Option<String>,
    /// Kind of backend that answered: `edge` (this node), `local` (a model server) or `pool` (another machine).
    #[schema(value_type = TierName)]
    pub tier: String,
    /// Backend tier that the client asked for (`edge`, `local` or `pool`); null if none was requested.
    #[schema(value_type = Option<TierName>, required)]
    pub requested_tier: Option<String>,
    /// Whether the request fell back to a lower backend tier than requested. From high to low: `pool`, `local`, `edge`.
    pub degraded: bool,
    /// The backends that were tried, in order.
    pub attempts: Vec<BackendAttemptSummary>,
    /// Models of the requested alias that were passed over, in order; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub fallbacks: Vec<ModelFallback>,
    /// Cost of the answer at a cloud provider; absent for other backends, and if the price is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cost: Option<AnswerCost>,
    /// Number of prompt tokens.
    pub prompt_tokens: usize,
    /// Number of generated tokens.
    pub completion_tokens: usize,
    /// Whether the token counts are estimates.
    pub tokens_estimated: bool,
    /// Reason why generation stopped.
    #[schema(value_type = FinishReasonName)]
    pub finish_reason: String,
    /// Total duration, in milliseconds.
    #[schema(minimum = 0)]
    pub duration_ms: f64,
    /// Time spent queued for busy backends, in milliseconds.
    #[schema(minimum = 0)]
    pub queue_ms: f64,
    /// Time to first token, in milliseconds.
    #[schema(minimum = 0)]
    pub ttft_ms: f64,
    /// Time in each phase, as in the request's record.
    #[serde(default)]
    pub times: PhaseTimes,
    /// Reason why the prompt cache of the turn before was not reused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_miss: Option<String>,
    /// Generated tokens per second.
    #[schema(minimum = 0)]
    pub tokens_per_second: f64,
    /// Preferences passed to the model; null unless requested. They are part of the system prompt, whose hash is in the
    /// envelope.
    #[schema(required)]
    pub preferences: Option<AppliedPreferences>,
    /// Stored passages that were retrieved and added to the prompt (RAG); absent unless `memory` was enabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<RetrievedContext>,
    /// Scores from the moderation model and from guardrail checks (gates) that failed, keyed by the checked text (such
    /// as `input`), then by gate name. Not covered by the signature; absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schema(value_type = AnyJson, required = false)]
    pub scores: GateScores,
    /// Salt of the envelope's `prompt_hash`. Anyone with the salt can test a guessed prompt against that hash.
    #[schema(value_type = Salt)]
    pub salt: Option<Salt>,
    /// Signed envelope of the answer.
    #[schema(value_type = Envelope)]
    pub envelope: JsonText,
}

/// The models discovered on the backends.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Models)]
pub struct DiscoveredModelList {
    /// Models, grouped by backend.
    pub models: Vec<DiscoveredModel>,
}

/// A model discovered on a backend. Values that the backend does not report are `null`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = Model, examples(json!({
    "name": "bizra-demo",
    "tier": "Edge",
    "backend": "edge",
    "external": false,
    "parameters": 2_400_000,
    "quantization": "Q8_0",
    "context_length": 512,
    "file_bytes": 2_600_000,
    "memory_bytes": 3_100_000,
    "gpu_bytes": 0,
    "available": true,
    "loaded": true,
    "calls_tools": false,
    "reads_images": false,
    "decides": false,
    "capabilities": ["completion"],
    "expires": null,
    "last_seen": 1_767_225_600_123_u64,
    "note": "a demo: it knows nothing",
})))]
pub struct DiscoveredModel {
    /// Model name.
    pub name: String,
    /// Tier that the model runs on: `edge` (this node), `local` (a model server) or `pool` (another machine or a
    /// cloud provider).
    #[schema(value_type = TierName)]
    pub tier: String,
    /// Name of the backend that serves the model; `alias` for a fallback chain.
    pub backend: String,
    /// Whether requests for it can leave the owner's network, as for a cloud provider.
    #[serde(default)]
    #[schema(required)]
    pub external: bool,
    /// Parameter count.
    #[schema(required)]
    pub parameters: Option<u64>,
    /// Quantization of the weights, such as `Q8_0`.
    #[schema(required)]
    pub quantization: Option<String>,
    /// Context window in tokens, covering prompt and answer.
    #[schema(required)]
    pub context_length: Option<usize>,
    /// Size of the model's files, in bytes; 0 if unknown.
    #[serde(default)]
    #[schema(required)]
    pub file_bytes: u64,
    /// Estimated memory for the weights and the KV cache while the model is loaded, in bytes; 0 if unknown.
    #[serde(default)]
    #[schema(required)]
    pub memory_bytes: u64,
    /// Part of `memory_bytes` that is in GPU memory.
    #[serde(default)]
    #[schema(required)]
    pub gpu_bytes: u64,
    /// Present use of its slots and KV cache, if the node's own engine has loaded it. API keys do not get it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineUsage>,
    /// Whether the model can serve requests now.
    pub available: bool,
    /// Whether the model is loaded in memory.
    pub loaded: bool,
    /// Whether the model supports tool calls, according to its backend.
    pub calls_tools: bool,
    /// Whether the model accepts images, according to its backend.
    pub reads_images: bool,
    /// Whether this is a decision model (a classifier for `/v1/systemone`), according to its backend.
    pub decides: bool,
    /// Features that the model supports: any of `completion`, `tools`, `vision`, `insert`, `embedding`, `rerank` and
    /// `decision`.
    pub capabilities: Vec<String>,
    /// Time at which the model is unloaded unless it is used again; `null` if it is not loaded or stays loaded.
    #[schema(required, value_type = Option<EpochMs>)]
    pub expires: Option<u64>,
    /// Time at which the backend last reported the model.
    #[schema(value_type = EpochMs)]
    pub last_seen: u64,
    /// Additional information, such as the reason why the model is unavailable.
    #[schema(required)]
    pub note: Option<String>,
}

impl From<ModelInfo> for DiscoveredModel {
    fn from(model: ModelInfo) -> Self {
        Self {
            capabilities: model.capabilities().into_iter().map(str::to_owned).collect(),
            expires: model.footprint.expires_ms,
            file_bytes: model.footprint.file_bytes,
            memory_bytes: model.footprint.bytes,
            gpu_bytes: model.footprint.gpu_bytes,
            engine: model.footprint.engine,
            name: model.name,
            tier: model.tier.as_str().to_owned(),
            backend: model.backend,
            external: model.is_external,
            parameters: model.parameters,
            quantization: model.quantization,
            context_length: model.context_length,
            available: model.is_available,
            loaded: model.is_loaded,
            calls_tools: model.supports_tools,
            reads_images: model.supports_images,
            decides: model.request_kinds.contains(&InferenceRequestKind::Decision),
            last_seen: model.last_seen_ms,
            note: model.note,
        }
    }
}

/// Request to recommend a backend tier (`edge`, `local` or `pool`) for a prompt.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = TierRequest, examples(json!({ "prompt": "Prove that there are infinitely many primes." })))]
pub struct RecommendTierRequest {
    /// Prompt text; must not be blank.
    #[schema(pattern = "\\S")]
    pub prompt: String,
    /// Maximum number of tokens to generate.
    #[schema(value_type = Option<MaxTokens>)]
    pub max_tokens: Option<i64>,
    /// Whether latency matters more than quality. Default: false.
    #[schema(default = false)]
    pub latency_sensitive: Option<bool>,
}

/// A tier recommendation for a prompt.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Recommended, examples(json!({
    "recommended_tier": "Local",
    "complexity": "complex",
    "reasoning": "asks for a proof",
    "available": ["Edge"],
})))]
pub struct RecommendTierResponse {
    /// Recommended backend tier: edge (this node), local (a model server) or pool (another machine).
    #[schema(value_type = TierName)]
    pub recommended_tier: String,
    /// Estimated complexity of the prompt.
    #[schema(pattern = "^(simple|medium|complex|expert)$")]
    pub complexity: String,
    /// Reason for the recommendation.
    pub reasoning: String,
    /// Backend tiers (`edge`, `local`, `pool`) that are currently available for the prompt.
    #[schema(value_type = Vec<TierName>)]
    pub available: Vec<String>,
}

/// Scores (0 to 1) of guardrail checks, keyed by the checked text (such as `input` or `output`), then by gate name.
pub type GateScores = BTreeMap<String, BTreeMap<String, f64>>;

/// Chunk of streamed text.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Token, examples(json!({ "text": " the number" })))]
pub struct TextDeltaEvent {
    /// Newly generated text.
    #[schema(min_length = 1)]
    pub text: String,
}
