//! Payload of the envelope that a node signs for an answer. Its schema is `AnswerPayload` in `docs/openapi.json`.
//!
//! A payload records a hash of the prompt, the generated output and the model. It does not claim that the answer is
//! true.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use crate::envelope::EnvelopeSummary;
use crate::json::to_canonical_bytes;

/// Value of a signed payload's `type` for an answer that passed the gates (guardrail checks).
pub const INFERENCE: &str = "inference";

/// Value of a signed payload's `type` for an answer that the gates (guardrail checks) refused. Such a payload omits the
/// answer's text.
pub const REFUSAL: &str = "refusal";

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns the SHA-256, in hex, from which [`AnswerPayload::response_hash`] is made; `None` if `response` is not an
/// object with a canonical form.
///
/// It leaves out what the node adds after signing, and what SDKs add: null fields outside a tool's `input`, and an
/// `output_text` that equals `signed_text`.
pub fn response_sha256(response: &Value, signed_text: &str) -> Option<String> {
    fn without_nulls(value: &Value) -> Value {
        match value {
            Value::Array(items) => items.iter().map(without_nulls).collect(),
            Value::Object(fields) => {
                let present = fields.iter().filter(|(_, it)| !it.is_null());
                present
                    .map(|(key, it)| {
                        (key.clone(), if key == "input" { it.clone() } else { without_nulls(it) })
                    })
                    .collect()
            }
            other => other.clone(),
        }
    }
    let Value::Object(mut fields) = without_nulls(response) else { return None };
    // The Responses API keeps the provider's id.
    let has_own_id = !fields.contains_key("output");
    fields.retain(|key, value| match &**key {
        "id" => !has_own_id,
        "output_text" => value != signed_text,
        key => key != "bizra",
    });
    Some(crate::digest::sha256_hex(&to_canonical_bytes(&Value::Object(fields)).ok()?))
}

/// Signed record of one answer. Fields that are false, empty or unknown are omitted.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AnswerPayload {
    /// `inference`, or `refusal` if the gates refused the answer.
    pub r#type: String,
    /// Id of the request, as in the node's logs.
    pub request_id: String,
    /// Salted hash of the model's whole input (messages, tools and output format), prefixed with `sha256:`; see
    /// `docs/signatures.md`. Earlier versions signed an unsalted BLAKE3 digest of the last message here.
    pub prompt_hash: String,
    /// Kind of request, such as `completion` or `embedding`; omitted for a chat.
    #[serde(skip_serializing_if = "is_default")]
    pub form: Option<String>,
    /// Parameters with which the answer was generated.
    pub parameters: GenerationSettings,
    /// Name of the model that the backend was asked for.
    pub model: String,
    /// Model name in the model server's response, if it differs from `model`.
    #[serde(skip_serializing_if = "is_default")]
    pub served_model: Option<String>,
    /// Digest of the model. For a node's own engines, `sha256:` and the SHA-256 of the GGUF file.
    #[serde(skip_serializing_if = "is_default")]
    pub model_digest: Option<String>,
    /// SHA-256 of each safetensors file on the hub from which the GGUF file was converted.
    #[serde(skip_serializing_if = "is_default")]
    pub converted_from: Vec<String>,
    /// Name and build of the engine, if a node's own engine generated the answer.
    #[serde(skip_serializing_if = "is_default")]
    pub engine: Option<String>,
    /// Class of backend that answered: `Edge` (the node's own engine), `Local` (a separate model server) or `Pool`
    /// (usually a peer node).
    #[serde(skip_serializing_if = "is_default")]
    pub tier: Option<String>,
    /// Class of backend (tier) that the client requested.
    #[serde(skip_serializing_if = "is_default")]
    pub requested_tier: Option<String>,
    /// Whether the request fell back to a lower class of backend (tier) than the client requested.
    #[serde(skip_serializing_if = "is_default")]
    pub degraded: bool,
    /// Backends that were tried, in order; omitted if the node's own engine answered on the first attempt.
    #[serde(skip_serializing_if = "is_default")]
    pub attempts: Vec<BackendAttemptSummary>,
    /// Models of the requested alias that were passed over, in order.
    #[serde(skip_serializing_if = "is_default")]
    pub fallbacks: Vec<ModelFallback>,
    /// Cost of the answer at a cloud provider; omitted for other backends, and if the price is unknown.
    #[serde(skip_serializing_if = "is_default")]
    pub cost: Option<AnswerCost>,
    /// Generated text; omitted for a refusal.
    #[serde(skip_serializing_if = "is_default")]
    pub text: Option<String>,
    /// Generated tool calls, in order.
    #[serde(skip_serializing_if = "is_default")]
    pub tool_calls: Vec<SignedToolCall>,
    /// Text of each generated token, for structured output and forced tool calls, whose tokens cannot be recovered from
    /// the text. Tokens that end inside a character are joined with the next.
    #[serde(skip_serializing_if = "is_default")]
    pub token_texts: Vec<String>,
    /// Domain-separated BLAKE3 digest of the model's reasoning, in hex.
    #[serde(skip_serializing_if = "is_default")]
    #[serde(rename = "thoughts_hash")]
    pub reasoning_hash: Option<String>,
    /// Salted hash of the log probabilities, in hex: `SHA-256(salt || hex(BLAKE3 digest))`.
    #[serde(skip_serializing_if = "is_default")]
    pub logprobs_hash: Option<String>,
    /// Salted hash of the embeddings or rerank scores, in hex: `SHA-256(salt || hex(BLAKE3 digest))`.
    #[serde(skip_serializing_if = "is_default")]
    pub vectors_hash: Option<String>,
    /// Salted hash of a provider's own response as the client got it, or of the last event of its stream, in hex; see
    /// `docs/signatures.md`.
    #[serde(skip_serializing_if = "is_default")]
    pub response_hash: Option<String>,
    /// Number of prompt tokens.
    #[serde(skip_serializing_if = "is_default")]
    pub prompt_tokens: Option<usize>,
    /// Number of generated tokens.
    #[serde(skip_serializing_if = "is_default")]
    pub completion_tokens: Option<usize>,
    /// Whether the token counts are estimates.
    #[serde(skip_serializing_if = "is_default")]
    pub tokens_estimated: bool,
    /// Reason why generation ended: `stop`, `length`, `tool_calls`, `content_filter` or `timeout`.
    #[serde(skip_serializing_if = "is_default")]
    pub finish_reason: Option<String>,
    /// Segments of the answer, in order, if its generation was interrupted and then resumed.
    #[serde(skip_serializing_if = "is_default")]
    pub parts: Vec<AnswerPart>,
    /// Requests that were sent outside the owner's network.
    #[serde(skip_serializing_if = "is_default")]
    pub egress: Vec<EgressRecord>,
    /// Salted hash of each passage that was retrieved from the node's memory and added to the prompt, in hex:
    /// `SHA-256(salt || text)`.
    #[serde(skip_serializing_if = "is_default")]
    pub source_hashes: Vec<String>,
    /// Turn number of this answer and link to the previous one, if the client identified the conversation.
    #[serde(skip_serializing_if = "is_default")]
    pub conversation: Option<ConversationChainLink>,
    /// Payload fields unknown to this version of the node, such as the unsalted `system_hash` and `history_hash` that
    /// earlier versions signed.
    #[serde(flatten)]
    #[schema(ignore)]
    pub other: Map<String, Value>,
}

impl AnswerPayload {
    /// Parses the payload of an answer or a refusal, of any version.
    ///
    /// # Errors
    /// A description of the problem, if it is another kind of payload or a field has the wrong type.
    pub fn from_value(payload: &Value) -> Result<Self, String> {
        if payload["type"] != INFERENCE && payload["type"] != REFUSAL {
            return Err("the signed record (envelope) does not hold a model's answer: its payload type is neither `inference` nor `refusal`".to_owned());
        }
        // The canonical form turns the `4.0` of some JSON libraries back into an integer.
        let canonical = to_canonical_bytes(payload).map_err(|error| error.to_string())?;
        serde_json::from_slice(&canonical)
            .map_err(|error| format!("invalid answer payload: {error}"))
    }

    /// Whether `prompt_hash` is salted; false only for requests made by earlier versions of the node.
    pub fn has_salted_prompt_hash(&self) -> bool {
        self.prompt_hash.starts_with("sha256:")
    }
}

/// Sampling parameters with which an answer was generated. For a node's own engines the list is complete; a separate
/// model server may apply its own defaults for omitted parameters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct GenerationSettings {
    /// Maximum number of tokens to generate; omitted if the backend was given no limit.
    #[serde(skip_serializing_if = "is_default")]
    pub max_tokens: Option<usize>,
    /// Temperature, 0 (greedy) to 2.
    #[serde(skip_serializing_if = "is_default")]
    pub temperature: Option<f64>,
    /// Number of likeliest tokens to sample from; 0 means all.
    #[serde(skip_serializing_if = "is_default")]
    pub top_k: Option<u32>,
    /// Probability mass for nucleus sampling, 0 to 1.
    #[serde(skip_serializing_if = "is_default")]
    pub top_p: Option<f64>,
    /// Minimum probability of a token relative to the likeliest, 0 to 1.
    #[serde(skip_serializing_if = "is_default")]
    pub min_p: Option<f64>,
    /// Random seed for sampling, given by the client or else chosen by the node that received the request.
    #[serde(skip_serializing_if = "is_default")]
    pub seed: Option<u64>,
    /// Multiplicative repetition penalty for tokens that occur among the last 64; 1 (none) if omitted.
    #[serde(skip_serializing_if = "is_default")]
    pub repeat_penalty: Option<f64>,
    /// Amount subtracted from a token's logit for each time that it occurs among the last 64 tokens; 0 if omitted.
    #[serde(skip_serializing_if = "is_default")]
    pub frequency_penalty: Option<f64>,
    /// Amount subtracted once from a token's logit if it occurs among the last 64 tokens; 0 if omitted.
    #[serde(skip_serializing_if = "is_default")]
    pub presence_penalty: Option<f64>,
    /// Bias added to the logits, keyed by token id.
    #[serde(skip_serializing_if = "is_default")]
    pub logit_bias: BTreeMap<String, f64>,
    /// Stop sequences.
    #[serde(skip_serializing_if = "is_default")]
    pub stop: Vec<String>,
    /// Model name in the client's request, if it is not the payload's `model`, as with an alias.
    #[serde(skip_serializing_if = "is_default")]
    pub model: Option<String>,
    /// Number of likeliest tokens whose log probabilities were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub top_logprobs: Option<u32>,
    /// Whether the prompt's log probabilities were requested.
    #[serde(skip_serializing_if = "is_default")]
    pub prompt_logprobs: bool,
    /// Reasoning effort, from `none` to `max`.
    #[serde(skip_serializing_if = "is_default")]
    pub reasoning_effort: Option<String>,
    /// Names of further parameters that the engine was given. Their values are part of the question.
    #[serde(skip_serializing_if = "is_default")]
    pub extra: Vec<String>,
}

/// A model's tool call, as recorded in a signed answer or in the chat history of its prompt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "id": "call_1", "name": "add", "arguments": "{}" })))]
pub struct SignedToolCall {
    /// Arguments as the model generated them; should be a JSON object.
    pub arguments: String,
    /// Id by which the tool result refers to this call.
    pub id: String,
    /// Tool name.
    pub name: String,
}

/// A model of a fallback chain that did not answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ModelFallback {
    /// Model name, as the alias has it.
    pub model: String,
    /// `unavailable`, `rate_limited`, `wait`, `budget`, `context_length`, `unsupported`, `rejected`, `unknown_model`,
    /// `not_allowed` (it is external), or `conversation` (another model answered the last turn).
    pub reason: String,
}

/// Cost of one answer at a provider, with the prices used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AnswerCost {
    /// Total, in billionths of a US dollar.
    pub nanousd: u64,
    /// `provider` if it reported the total, `config` for a price in `inference.prices`, or else the entry of the
    /// price table, as `table:PROVIDER/MODEL`.
    pub source: String,
    /// The charges that add up to the total; absent if the provider reported it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub items: Vec<CostItem>,
}

/// One charge of an answer. No token is in two of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CostItem {
    /// `input`, `cache_read`, `cache_write`, `cache_write_1h`, `input_audio`, `output`, `reasoning` or `output_audio`
    /// for tokens; `web_search` or `request`.
    pub unit: String,
    /// Number of units.
    pub count: u64,
    /// Price of a million units, in billionths of a US dollar.
    pub nanousd_per_million: u64,
}

/// One attempt to serve the request on a backend.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Attempt, examples(json!({ "tier": "Edge", "backend": "edge", "outcome": "ok", "ms": 41.5 })))]
pub struct BackendAttemptSummary {
    /// Class of the backend (tier): the node's own engine, a separate model server or the pool of peers.
    #[schema(pattern = "^(Edge|Local|Pool)$")]
    pub tier: String,
    /// Backend name.
    pub backend: String,
    /// Outcome of the attempt, such as `ok`, `busy` or `timeout`.
    pub outcome: String,
    /// Duration of the attempt, in milliseconds.
    #[schema(minimum = 0)]
    pub ms: f64,
}

/// A segment of an answer that one engine generated without interruption.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct AnswerPart {
    /// Class of the backend (tier): the node's own engine, a separate model server or the pool of peers.
    pub tier: String,
    /// Backend name.
    pub backend: String,
    /// Node id of the backend, if it is a federation member.
    pub node_id: Option<String>,
    /// Name of the model at that backend.
    pub model: String,
    /// Digest of the model, if the backend knows one.
    pub model_digest: Option<String>,
    /// Name and build of the engine, if known.
    pub engine: Option<String>,
    /// Length of the part's text, in UTF-8 bytes. The parts' texts concatenate to the answer.
    pub text_bytes: usize,
    /// Length of the part's reasoning, in UTF-8 bytes.
    #[serde(rename = "thoughts_bytes")]
    pub reasoning_bytes: usize,
}

/// Record of one request that was sent to an external backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EgressRecord {
    /// Backend name.
    pub backend: String,
    /// Host of the external server, or the federation member's account name in the usage ledger.
    pub destination: String,
    /// Treatment of secrets: `redact`, `refuse` or `allow`.
    pub mode: String,
    /// Number of distinct redacted values, by kind.
    pub redacted: BTreeMap<String, usize>,
    /// Salted hash of the request body, in hex: `SHA-256(salt || hex(SHA-256(body)))`. Null if the backend did not
    /// answer.
    pub sha256: Option<String>,
    /// Salted hash of the response body, like `sha256`, if the request was forwarded in its own API. It covers the
    /// fields and events that the node does not know.
    #[serde(skip_serializing_if = "is_default")]
    pub response_sha256: Option<String>,
    /// Number of secrets in the request that the destination had got before they were known.
    #[serde(skip_serializing_if = "is_default")]
    pub exposed: usize,
    /// Number of tool calls with a placeholder that was not restored. Such calls are blocked.
    pub unrestored_calls: usize,
}

/// Link in the hash chain of a conversation's answers. Each signed answer includes the hash of the previous one, so
/// that a missing turn can be detected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
#[schema(as = ConversationLink)]
pub struct ConversationChainLink {
    /// Conversation id, 32 hex digits: a hash of the client's account and of the session id that it sent.
    pub id: String,
    /// Number of this turn, from 1.
    pub turn: u64,
    /// `content_hash` of the previous turn's envelope; omitted in the first turn.
    #[serde(skip_serializing_if = "is_default")]
    pub previous: Option<String>,
}

impl ConversationChainLink {
    /// Returns the hash chain link for the next answer in conversation `conversation_id`. `previous_turn` is the
    /// previous answer's turn number and envelope, or `None` if there is no previous answer.
    pub fn for_next_turn(
        conversation_id: &str,
        previous_turn: Option<&(u64, EnvelopeSummary)>,
    ) -> Self {
        Self {
            id: conversation_id.to_owned(),
            turn: previous_turn.map_or(1, |(turn, _)| turn + 1),
            previous: previous_turn.map(|(_, summary)| crate::bytes::to_hex(&summary.content_hash)),
        }
    }
}
