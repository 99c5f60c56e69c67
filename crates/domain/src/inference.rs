//! Inference requests and results, and the policies that route requests to backends.

pub mod admission;
pub mod affinity;
pub mod analysis;
pub mod answer;
pub mod breaker;
pub mod check;
pub mod continuation;
pub mod conversation;
pub mod egress;
pub mod eligibility;
pub mod estimate;
pub mod extra;
pub mod fairness;
pub mod fallback;
pub mod image;
pub mod logprobs;
pub mod memory;
pub mod recorded;
pub mod request;
pub mod retry;
pub mod role_order;
pub mod route;
pub mod schema;
pub mod task;
pub mod tokenizer;
pub mod tools;
pub mod ttft;
pub mod work_share;

mod error;
mod grammar;

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bizra_proof::answer::{AnswerCost, BackendAttemptSummary};
use bizra_proof::envelope::ParentEnvelopeRef;
use bizra_proof::question::Salt;
use bizra_protocol::answer::{Event, Withheld};
use bizra_protocol::opaque::ReasoningState;
use bizra_protocol::request::ClientRequest;
use bizra_protocol::usage::UsageDetails;
pub use error::{
    BackendError, BackendHealthSignal, CAPABILITY_FIELDS, InferenceError, TimeoutStage,
    UNTRANSLATABLE_FIELD,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};

use crate::inference::continuation::{AnswerPrefix, ModelAndEngineId};
use crate::inference::conversation::InferenceRequestKind;
use crate::inference::extra::ExtraParameters;

use crate::inference::logprobs::{LogprobsOptions, TokenLogprobs};
use crate::inference::route::PromptComplexity;
use crate::inference::task::{EncoderOutputVector, Task};
use crate::inference::tools::{StructuredOutputFormat, ToolCall, ToolCallingOptions};

/// Class of backend that serves a request: the node's own engines, a separate model server, or other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Tier {
    /// A model that the node runs itself.
    Edge,
    /// A separate model server, such as Ollama or vLLM.
    Local,
    /// Another node of the federation, or an external backend such as a cloud provider.
    Pool,
}

impl Tier {
    /// Serialized name of the tier.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Edge => "Edge",
            Self::Local => "Local",
            Self::Pool => "Pool",
        }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Parse error of a tier name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "unknown tier {0:?}; expected edge, local or pool (or their aliases nano, medium or large)"
)]
pub struct UnknownTier(
    /// The invalid name, truncated to 32 characters.
    pub String,
);

/// Maximum number of characters of an invalid name that an error quotes.
const NAME_ECHO_CHARS_MAX: usize = 32;

impl FromStr for Tier {
    type Err = UnknownTier;

    /// Parses a tier's name or its alias, ignoring case.
    fn from_str(name: &str) -> Result<Self, UnknownTier> {
        [
            ("edge", Self::Edge),
            ("nano", Self::Edge),
            ("local", Self::Local),
            ("medium", Self::Local),
            ("pool", Self::Pool),
            ("large", Self::Pool),
        ]
        .into_iter()
        .find(|(known, _)| known.eq_ignore_ascii_case(name))
        .map(|(_, tier)| tier)
        .ok_or_else(|| UnknownTier(name.chars().take(NAME_ECHO_CHARS_MAX).collect()))
    }
}

/// Name of the demo model that every node has.
pub const DEMO_MODEL_NAME: &str = "bizra-demo";

/// Model name with which a client leaves the choice to the node.
pub const AUTO_MODEL_NAME: &str = "auto";

/// Default sampling temperature for models that the node runs itself.
pub const TEMPERATURE_DEFAULT: f64 = 0.7;

/// Default `top_k` for models that the node runs itself. Like `top_p` and `min_p`, it is llama.cpp's default.
///
/// Without this cutoff, a small model eventually samples one of its many unlikely, wrong tokens.
pub const TOP_K_DEFAULT: u32 = 40;
/// Default `top_p` for models that the node runs itself; see [`TOP_K_DEFAULT`].
pub const TOP_P_DEFAULT: f64 = 0.95;
/// Default `min_p` for models that the node runs itself; see [`TOP_K_DEFAULT`].
pub const MIN_P_DEFAULT: f64 = 0.05;

/// Sampling parameters. For a field that is `None`, the node's own engines use their default, and a separate model
/// server uses its own configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct SamplingParams {
    /// Temperature, 0 (greedy) to 2. The edge engine defaults to [`TEMPERATURE_DEFAULT`].
    pub temperature: Option<f64>,
    /// Probability mass for nucleus sampling, 0 to 1; 0 leaves only the most likely token.
    pub top_p: Option<f64>,
    /// Random seed, for reproducible sampling.
    pub seed: Option<u64>,
    /// Number of most likely tokens to sample from; 0 means all.
    pub top_k: Option<u32>,
    /// Minimum probability of a token relative to the most likely one, 0 to 1.
    pub min_p: Option<f64>,
    /// Multiplicative penalty on the logits of recent tokens, 0.1 to 10; 1 disables it.
    pub repeat_penalty: Option<f64>,
    /// Penalty subtracted from a token's logit for each recent occurrence, -2 to 2.
    pub frequency_penalty: Option<f64>,
    /// Penalty subtracted from a token's logit if it occurred recently, -2 to 2.
    pub presence_penalty: Option<f64>,
    /// Bias added to the logits, keyed by token id; -100 to 100.
    pub logit_bias: BTreeMap<u32, f64>,
}

/// Reduces a sampling seed to 32 bits for llama.cpp. Never returns `u32::MAX`, which llama.cpp reads as "pick a random
/// seed".
pub fn seed_as_u32(seed: u64) -> u32 {
    (seed % u64::from(u32::MAX)) as u32
}

impl SamplingParams {
    /// Fills in unset sampling parameters with the defaults of the node's own engines, so that any engine samples the
    /// same way.
    #[must_use]
    pub fn with_engine_defaults(self) -> Self {
        let temperature = Some(self.temperature.unwrap_or(TEMPERATURE_DEFAULT));
        if temperature == Some(0.0) {
            return self;
        }
        Self {
            temperature,
            top_k: self.top_k.or(Some(TOP_K_DEFAULT)),
            top_p: self.top_p.or(Some(TOP_P_DEFAULT)),
            min_p: self.min_p.or(Some(MIN_P_DEFAULT)),
            ..self
        }
    }

    /// Lists the parameters that are set, other than `temperature`, `top_p` and `seed`, under the names that envelopes,
    /// Ollama and llama.cpp use.
    pub fn extra_parameters(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let bias = Some(&self.logit_bias).filter(|bias| !bias.is_empty());
        let extras = [
            ("logit_bias", bias.map(|bias| json!(bias))),
            ("top_k", self.top_k.map(Value::from)),
            ("min_p", self.min_p.map(Value::from)),
            ("repeat_penalty", self.repeat_penalty.map(Value::from)),
            ("frequency_penalty", self.frequency_penalty.map(Value::from)),
            ("presence_penalty", self.presence_penalty.map(Value::from)),
        ];
        extras.into_iter().filter_map(|(name, value)| Some((name, value?)))
    }
}

/// Time for which an idle model stays loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeepAlive {
    /// Idle time in milliseconds; 0 unloads the model as soon as no request uses it.
    For(u64),
    /// Stays loaded until another model needs the memory.
    Forever,
}

impl KeepAlive {
    /// Converts from seconds. A negative number (Ollama's convention) or more than ten years means forever.
    pub fn from_seconds(seconds: f64) -> Self {
        if (0.0..3.2e8).contains(&seconds) {
            Self::For((seconds * 1e3).ceil() as u64)
        } else {
            Self::Forever
        }
    }

    /// Converts to seconds; the inverse of [`Self::from_seconds`].
    pub fn seconds(self) -> f64 {
        match self {
            Self::For(ms) => ms as f64 / 1e3,
            Self::Forever => -1.0,
        }
    }
}

/// Client options for loading a model. They do not change the answer, and are not sent to other federation members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ModelLoadOptions {
    /// Time for which the model stays loaded after the request (Ollama's `keep_alive`).
    pub keep_alive: Option<KeepAlive>,
    /// Ollama's `num_ctx`: the minimum context length, in tokens, requested from an Ollama backend.
    pub context_tokens: Option<usize>,
}

/// Reasoning effort: one of [`request::REASONING_EFFORTS`].
pub type ReasoningEffort = &'static str;

/// A validated inference request. Every attempt gets a clone, so all that grows with the conversation is shared.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct InferenceRequest {
    /// The model's input. Edit it through [`Self::task_mut`].
    pub task: Arc<Task>,
    /// Text already generated for an interrupted answer, which the backend is to continue. Set by the router, or by the
    /// peer node that sent the request.
    #[serde(default)]
    pub prefix: Option<Box<AnswerPrefix>>,
    /// Options for loading the model.
    #[serde(skip)]
    pub load: ModelLoadOptions,

    /// Whether images may be replaced by text notes for a model without vision.
    #[serde(skip)]
    pub may_omit_images: bool,
    /// Whether the request must not be sent to an external backend.
    #[serde(default)]
    pub never_external: bool,
    /// Whether the router is sending this request to an external backend, such as a cloud provider. If so, the result
    /// includes the hash of the request body that was sent.
    #[serde(skip)]
    pub is_outbound: bool,
    /// The caller's own API key for a provider. The router passes it only to a backend with `forward_key`.
    #[serde(skip)]
    pub caller_key: Option<egress::CallerKey>,
    /// The request as the client sent it, if a backend of this node accepts its API. The router passes it only to such
    /// a backend, which forwards it; the other fields are then the node's reading of it.
    #[serde(skip)]
    pub original: Option<Arc<ClientRequest>>,

    /// The tools that the model may call.
    pub tools: Option<Arc<ToolCallingOptions>>,
    /// Required format of the answer (structured output).
    pub format: Option<Box<StructuredOutputFormat>>,
    /// Maximum number of tokens to generate; a full context window ends the answer earlier. 0 only if just the prompt's
    /// log probabilities are requested.
    pub max_tokens: usize,
    /// Whether neither the client, the configuration nor a budget limits the answer, so that `max_tokens` is only the
    /// node's default. A provider is then sent no limit, since it may reject one above its own.
    #[serde(skip)]
    pub is_max_tokens_implicit: bool,
    /// Whether `max_tokens` is below what the client asked for, because of the configuration or a budget.
    #[serde(skip)]
    pub is_max_tokens_lowered: bool,
    /// Requested log probabilities, if any.
    pub logprobs: Option<LogprobsOptions>,
    /// Sampling parameters.
    pub sampling: SamplingParams,
    /// Parameters that the node does not know.
    #[serde(default)]
    pub extra: Arc<ExtraParameters>,
    /// Reasoning effort for a reasoning model: one of [`request::REASONING_EFFORTS`].
    #[serde(deserialize_with = "deserialize_effort")]
    pub reasoning_effort: Option<ReasoningEffort>,
    /// Stop sequences, which end the answer and are excluded from it; at most [`request::STOP_STRINGS_MAX`].
    pub stop: Vec<String>,
    /// Requested tier, which is also the highest that may see the request.
    pub tier: Option<Tier>,
    /// Highest tier that may see a request which the node makes on behalf of another, such as for moderation.
    #[serde(skip)]
    pub tier_max: Option<Tier>,
    /// Requested model.
    pub model: Option<String>,
    /// Whether the client left the choice of the model to the node, or its API key replaced the model. Set by the
    /// router, which then uses no external backend.
    #[serde(skip)]
    pub is_default_model: bool,
    /// Whether the request comes from a peer. Such requests are not forwarded, which prevents routing loops.
    pub is_from_peer: bool,
    /// Key that keeps clients' prompt caches apart: a cached prompt is reused only by requests with the same value. Set
    /// by the router; `None` for requests of the node's owner.
    pub cache_salt: Option<String>,
    /// Client that the request is scheduled for. Set by the router for each attempt; `None` for the node's own probes.
    #[serde(skip)]
    pub flow: Option<Box<fairness::FairQueueClient>>,
    /// Random salt for the prompt hash in the answer's signed envelope, so that the prompt cannot be guessed from the
    /// hash. Set by the router or the requesting peer; `None` in health checks and for old, unsalted envelopes.
    #[serde(skip)]
    pub salt: Option<Salt>,
    /// Conversation id chosen by the client. The signed envelopes of answers with the same id are linked to each other.
    #[serde(skip)]
    pub session_id: Option<String>,
    /// Name and version of the client program, for the request's record.
    #[serde(skip)]
    pub client_program: Option<String>,
    /// Receiver of the request's phases and attempts. Set by the router.
    #[serde(skip)]
    pub observer: crate::request_record::Observer,
    /// Passages retrieved from stored documents and patterns (RAG) and inserted into the messages. The answer's signed
    /// envelope lists their hashes.
    #[serde(skip)]
    pub source_texts: Vec<String>,
    /// Whether text is streamed to the caller, and so cannot be retracted. Set by the router.
    pub is_streamed: bool,
    /// The only backend that may serve the request, if set: a backend name, or the node id of a federation member.
    pub backend: Option<String>,
    /// Estimated difficulty of the conversation's hardest message. Using the hardest keeps an easy follow-up from being
    /// routed to a smaller model.
    pub complexity: PromptComplexity,
    /// Prompt token estimate ([`estimate::estimate_prompt_tokens`]), cached by the router.
    #[serde(skip)]
    pub estimated_prompt_tokens: Option<usize>,
}

impl InferenceRequest {
    /// Kind of the request's task.
    pub fn kind(&self) -> InferenceRequestKind {
        self.task.kind()
    }

    /// Lowers `max_tokens` to `limit`, if it is higher.
    pub fn limit_max_tokens(&mut self, limit: usize) {
        self.is_max_tokens_lowered |= limit < self.max_tokens;
        self.max_tokens = self.max_tokens.min(limit);
    }

    /// Returns the task for editing, as a copy if another request shares it, and forgets its token estimate.
    pub fn task_mut(&mut self) -> &mut Task {
        self.estimated_prompt_tokens = None;
        Arc::make_mut(&mut self.task)
    }
}

fn deserialize_effort<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<ReasoningEffort>, D::Error> {
    let name = Option::<String>::deserialize(deserializer)?;
    Ok(name.and_then(|name| request::REASONING_EFFORTS.into_iter().find(|known| *known == name)))
}

/// Reason why generation ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum FinishReason {
    /// The model ended its answer, or generated a stop sequence.
    #[default]
    Stop,
    /// `max_tokens` or the end of the context window was reached.
    Length,
    /// The time limit was reached, or the caller's deadline was about to pass. The text is partial.
    Timeout,
    /// The model waits for the results of its tool calls.
    ToolCalls,
    /// A provider's safety filter stopped the answer. The text is partial.
    ContentFilter,
}

impl FinishReason {
    /// Serialized name of the finish reason.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Length => "length",
            Self::Timeout => "timeout",
            Self::ToolCalls => "tool_calls",
            Self::ContentFilter => "content_filter",
        }
    }
}

/// Result of a request at one backend, with usage and timings.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct GenerationResult {
    /// Generated text, without the prompt and the stop sequence.
    pub text: String,
    /// Reasoning that preceded the text; empty unless the backend reports it.
    pub reasoning: String,
    /// Contents of a forwarded answer besides text, reasoning and tool calls; `None` if the request was translated.
    pub forwarded: Option<Box<ForwardedAnswer>>,
    /// Names of the request's parameters that the backend was not sent, and that are therefore not signed.
    pub omitted_parameters: Vec<String>,
    /// Names of the [extra parameters](InferenceRequest::extra) that the backend was sent.
    pub carried_parameters: Vec<String>,
    /// Number of messages whose [`ReasoningState`] the backend was sent.
    pub carried_states: usize,
    /// State that the provider wants back with the results of the tool calls.
    pub reasoning_state: Option<Arc<ReasoningState>>,
    /// Places at which generation was interrupted and then resumed, in order.
    pub resumed_at: Vec<continuation::AnswerOffset>,
    /// SHA-256, in hex, of the request body sent to an external backend.
    pub sent_sha256: Option<String>,
    /// The stop sequence that ended the text, if the backend reports it.
    pub stop_sequence: Option<String>,
    /// Tool calls, in order.
    pub tool_calls: Vec<ToolCall>,
    /// Log probabilities of the generated tokens, preceded by the prompt's if those were requested. Empty if they were
    /// not requested, or if the answer is a tool call.
    pub logprobs: Vec<TokenLogprobs>,
    /// Embeddings or rerank scores, one per input; empty for text generation.
    pub vectors: Vec<EncoderOutputVector>,
    /// The answer split into its tokens, for checking later which model generated it ([`check::ClaimedAnswer`]). Empty
    /// unless one of the node's own engines generated output constrained by a JSON schema.
    pub token_texts: Vec<String>,
    /// Effective sampling parameters, if the backend or the router filled in values that the request left unset.
    pub sampling: Option<Box<SamplingParams>>,
    /// Model name.
    pub model: String,
    /// Model name in the model server's response, if it differs from `model`.
    pub served_model: Option<String>,
    /// Digest of the model's files, as the backend reports it. For a model that the node runs itself, `sha256:`
    /// followed by hex digits.
    pub model_digest: Option<String>,
    /// Hex SHA-256 of each safetensors file that the model was converted from.
    pub converted_from: Vec<String>,
    /// Number of prompt tokens.
    pub prompt_tokens: usize,
    /// Number of prompt tokens served from the prompt cache, if the server reports it.
    pub cached_tokens: Option<usize>,
    /// Number of generated tokens.
    pub completion_tokens: usize,
    /// The parts of the token counts that a provider prices separately.
    pub usage_details: UsageDetails,
    /// Cost of the answer at a provider, if that is known. Set by the router.
    pub cost: Option<Box<AnswerCost>>,
    /// Whether the prompt or completion token count is an estimate, because the backend did not report it.
    pub is_estimated: bool,
    /// Name and build of the inference engine, if known. At temperature 0, the same engine and model reproduce the
    /// text.
    pub engine: Option<String>,
    /// Reason why generation ended.
    pub finish_reason: FinishReason,
    /// Signed envelope of the peer that generated the answer, if it was not this node.
    pub parent: Option<ParentEnvelopeRef>,
    /// Time from the request's arrival at the backend to the first token.
    pub time_to_first_token: Duration,
    /// Time from the request's arrival at the backend to the end of the answer.
    pub duration: Duration,
}

/// The parts of a provider's answer that only a client with the same API can use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardedAnswer {
    /// The response, or the events that wait for the gates. `None` if the answer has to be translated after all,
    /// because the provider did not stream as it was asked to, or because it continues an interrupted stream.
    pub withheld: Option<Withheld>,
    /// End of the answer's text, which is in the withheld events.
    pub withheld_text: String,
    /// The strings that are neither text, reasoning nor tool calls, for the gates.
    pub other_text: String,
    /// SHA-256, in hex, of the response body.
    pub sha256: String,
}

impl GenerationResult {
    /// Whether the client gets the provider's answer as it came.
    pub fn is_passed_through(&self) -> bool {
        self.forwarded.as_ref().is_some_and(|it| it.withheld.is_some())
    }

    /// Reports what the backend was not sent as omitted, and takes it out of `request`, so that it is not signed.
    pub fn omit_uncarried(&mut self, request: &mut InferenceRequest) {
        let mut extra = std::mem::take(&mut request.extra);
        let states = request.retain_reasoning_state(|_| false);
        // A forwarded request is signed whole.
        if self.forwarded.is_some() {
            return;
        }
        let carried = Arc::make_mut(&mut extra);
        carried.retain(|name| self.carried_parameters.iter().any(|it| it == name));
        let state = (states > self.carried_states).then(|| "reasoning_state".to_owned());
        self.omitted_parameters.extend(carried.take_omitted().into_iter().chain(state));
        request.extra = extra;
    }

    /// Drops tool calls that a stop sequence truncated, and all but the first if parallel calls are disabled.
    pub fn drop_truncated_and_excess_tool_calls(&mut self, request: &InferenceRequest) {
        if !request.stop.is_empty() {
            self.tool_calls.retain(ToolCall::has_valid_arguments);
        }
        if request.tools.as_ref().is_some_and(|tools| tools.is_parallel == Some(false)) {
            self.tool_calls.truncate(1);
        }
        if self.tool_calls.is_empty() && self.finish_reason == FinishReason::ToolCalls {
            self.finish_reason = FinishReason::Stop;
        }
    }

    /// Checks that the result has the required format, or the required tool call.
    ///
    /// Truncated answers pass. So does invalid JSON if the request has stop sequences, because one may have cut it.
    ///
    /// # Errors
    /// A description of the violation.
    pub fn check_output_constraints(&self, request: &InferenceRequest) -> Result<(), String> {
        if let Task::EmbedOrRerank(input) = &*request.task {
            return input.check_vectors(&self.vectors);
        }
        if self.finish_reason != FinishReason::Stop {
            return Ok(());
        }
        let may_be_truncated = !request.stop.is_empty();
        if request.tools.as_ref().is_some_and(|tools| tools.must_call) && !may_be_truncated {
            return Err("a tool call is required, but the model made none".to_owned());
        }
        match &request.format {
            Some(_)
                if may_be_truncated && serde_json::from_str::<IgnoredAny>(&self.text).is_err() =>
            {
                Ok(())
            }
            Some(format) => format.validate_answer(&self.text),
            None => Ok(()),
        }
    }

    /// Speed after the first token; see [`tokens_per_second`]. `None` for a provider's answer that came in one piece.
    pub fn tokens_per_second(&self) -> Option<f64> {
        if self
            .forwarded
            .as_ref()
            .is_some_and(|it| matches!(it.withheld, Some(Withheld::Response(_))))
        {
            return None;
        }
        tokens_per_second(
            self.completion_tokens,
            self.duration.saturating_sub(self.time_to_first_token),
        )
    }
}

/// Returns the speed of an answer of `tokens` tokens whose first and last were `decoding` apart; `None` if it has only one,
/// or no time was measured. The wait for the first token is prefill, and says nothing about this speed.
pub fn tokens_per_second(tokens: usize, decoding: Duration) -> Option<f64> {
    (tokens > 1 && !decoding.is_zero()).then(|| (tokens - 1) as f64 / decoding.as_secs_f64())
}

/// Minimum interval between signals that generation is still progressing, for tokens that are not streamed to the
/// caller.
pub const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// An event in the stream of an answer, from a backend to the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerChunk {
    /// Prompt processing has started. Repeated when the token count is refined, and when another backend takes over.
    Started {
        /// Model name.
        model: String,
        /// Number of prompt tokens: the backend's count, otherwise an estimate.
        prompt_tokens: usize,
    },
    /// The model and engine that produce the following chunks. Sent again whenever an interrupted answer is resumed.
    Producer(ModelAndEngineId),
    /// The next chunk of reasoning; never empty.
    Reasoning(String),
    /// The request is being forwarded, so the provider's own events will announce the answer.
    Forwarding,
    /// An event of the provider, in the client's API.
    Event(Box<Event>),
    /// The next chunk of text; never empty.
    Text(String),
}

/// A model offered by a backend.
#[derive(Clone, Debug, PartialEq)]
pub struct ModelInfo {
    /// Primary name, as listed.
    pub name: String,
    /// Alternative names; see [`route::find_model`].
    pub aliases: Vec<String>,
    /// Tier of the backend.
    pub tier: Tier,
    /// Name of the backend.
    pub backend: String,
    /// Parameter count, if reported.
    pub parameters: Option<u64>,
    /// Quantization of the weights, if reported.
    pub quantization: Option<String>,
    /// Context length in tokens, if reported.
    pub context_length: Option<usize>,
    /// Whether the backend can currently serve requests for this model.
    pub is_available: bool,
    /// Whether the model is loaded in memory.
    pub is_loaded: bool,
    /// Whether the model supports tool calls, according to its backend.
    pub supports_tools: bool,
    /// Whether the model accepts images, according to its backend.
    pub supports_images: bool,
    /// Supported kinds of request, according to the backend.
    pub request_kinds: Vec<InferenceRequestKind>,
    /// Memory that the model takes, and the time at which it will be unloaded.
    pub footprint: ModelMemoryFootprint,
    /// Whether requests for it can leave the owner's network. Set by the router.
    pub is_external: bool,
    /// Whether this is the demo model, which answers only if no other model can.
    pub is_demo: bool,
    /// Time at which the backend last listed this model, in Unix milliseconds.
    pub last_seen_ms: u64,
    /// Note for operators, for instance that this is a demo.
    pub note: Option<String>,
    /// Current concurrency limit of the model's backend, if it depends on how many servers are behind it.
    pub backend_parallel: Option<usize>,
}

impl ModelInfo {
    /// Returns what can be assumed of a chat model that a provider does not list. It has no name yet.
    pub fn unlisted() -> Self {
        Self {
            name: String::new(),
            aliases: Vec::new(),
            tier: Tier::Pool,
            backend: String::new(),
            parameters: None,
            quantization: None,
            context_length: None,
            is_available: true,
            is_loaded: false,
            supports_tools: true,
            supports_images: true,
            request_kinds: vec![InferenceRequestKind::Chat],
            footprint: ModelMemoryFootprint::default(),
            is_external: true,
            is_demo: false,
            last_seen_ms: 0,
            note: None,
            backend_parallel: None,
        }
    }

    /// Whether the model only embeds or reranks, and so cannot generate text.
    pub fn is_encoder(&self) -> bool {
        !self.request_kinds.is_empty()
            && self.request_kinds.iter().all(|kind| kind.is_embedding_or_rerank())
    }

    /// Capability names as in Ollama's `/api/show`, plus `rerank` and `decision`.
    pub fn capabilities(&self) -> Vec<&'static str> {
        let supports = |kind| self.request_kinds.contains(&kind);
        let all = [
            ("completion", supports(InferenceRequestKind::Chat)),
            ("tools", self.supports_tools && supports(InferenceRequestKind::Chat)),
            ("vision", self.supports_images && supports(InferenceRequestKind::Chat)),
            ("insert", supports(InferenceRequestKind::Infill)),
            ("embedding", supports(InferenceRequestKind::Embedding)),
            ("rerank", supports(InferenceRequestKind::Rerank)),
            ("decision", supports(InferenceRequestKind::Decision)),
        ];
        all.into_iter().filter(|(_, is_supported)| *is_supported).map(|(name, _)| name).collect()
    }
}

/// Memory footprint of a model. 0 means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ModelMemoryFootprint {
    /// Size of the model's files, in bytes.
    pub file_bytes: u64,
    /// Estimated bytes of weights and KV cache when it is loaded.
    pub bytes: u64,
    /// Portion of the model's memory use (`bytes`) that is in GPU memory, in bytes.
    pub gpu_bytes: u64,
    /// Time at which the model is unloaded if it stays idle, in Unix milliseconds.
    pub expires_ms: Option<u64>,
    /// Use of the node's own engine, if it has loaded the model.
    pub engine: Option<EngineUsage>,
}

/// Present use of one of the node's own engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct EngineUsage {
    /// Number of requests that it can run at once.
    pub slots: usize,
    /// Number of requests that it runs.
    pub running: usize,
    /// Size of its KV cache, in tokens.
    pub kv_capacity_tokens: usize,
    /// Tokens of running requests in it.
    pub kv_running_tokens: usize,
    /// Tokens of idle conversations in it, which give way when space is needed.
    pub kv_idle_tokens: usize,
    /// Memory of all GPUs that it can use, in bytes; 0 without any.
    pub gpu_total_bytes: u64,
}

/// Outcome of sending a request to one backend; listed under `attempts` in the response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackendAttempt {
    /// Tier of the backend that was tried.
    pub tier: Tier,
    /// Name of the backend that this attempt called.
    pub backend: String,
    /// `ok`, the error's [`BackendError::label`], or `open` if the circuit breaker rejected the call.
    pub outcome: &'static str,
    /// Duration of the attempt.
    pub elapsed: Duration,
}

/// Whether the request was served by the node's own engine (tier `edge`) without any retry or failover. The list of
/// attempts is then omitted.
pub fn is_single_edge_attempt(tier: Tier, attempts: &[BackendAttempt]) -> bool {
    tier == Tier::Edge && attempts.len() == 1
}

impl From<&BackendAttempt> for BackendAttemptSummary {
    fn from(attempt: &BackendAttempt) -> Self {
        let (tier, outcome) = (attempt.tier.to_string(), attempt.outcome.to_owned());
        Self { tier, backend: attempt.backend.clone(), outcome, ms: attempt.elapsed_ms() }
    }
}

impl BackendAttempt {
    /// Duration in milliseconds, rounded to three decimals, so that responses and envelopes show the same number.
    pub fn elapsed_ms(&self) -> f64 {
        (self.elapsed.as_secs_f64() * 1e6).round() / 1e3
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inference::request::{RawInferenceRequest, RequestLimits};
    use crate::inference::tools::Tool;

    #[test]
    fn tier_names_and_aliases_parse_case_insensitively() {
        for (names, tier) in [
            (["edge", "Nano"], Tier::Edge),
            (["LOCAL", "medium"], Tier::Local),
            (["Pool", "lArGe"], Tier::Pool),
        ] {
            for name in names {
                assert_eq!(name.parse(), Ok(tier));
            }
            assert_eq!(tier.to_string().parse(), Ok(tier));
        }
    }

    #[test]
    fn an_unknown_tier_is_rejected_and_truncated_in_the_error() {
        for name in ["", " edge", "edge ", "\u{ff45}dge", "cloud"] {
            assert!(name.parse::<Tier>().is_err(), "{name}");
        }
        let UnknownTier(echo) = "\u{1f600}".repeat(1000).parse::<Tier>().unwrap_err();
        assert_eq!(echo.chars().count(), NAME_ECHO_CHARS_MAX);
    }

    fn request_with(stop: &[&str], has_tools: bool) -> InferenceRequest {
        let tool = Tool {
            name: "add".into(),
            description: None,
            parameters: serde_json::json!({}),
            is_strict: false,
        };
        let raw = RawInferenceRequest {
            task: Task::from_prompt("a"),
            stop: stop.iter().map(|it| (*it).to_owned()).collect(),
            tools: if has_tools { vec![tool] } else { vec![] },
            parallel_tool_calls: Some(false),
            format: Some(StructuredOutputFormat::JsonObject).filter(|_| !has_tools),
            ..RawInferenceRequest::default()
        };
        raw.validate(&RequestLimits::default()).unwrap()
    }

    fn generation_result(text: &str, calls: &[&str]) -> GenerationResult {
        let call = |arguments: &&str| ToolCall {
            id: String::new(),
            name: "add".to_owned(),
            arguments: (*arguments).to_owned(),
        };
        let finish_reason =
            if calls.is_empty() { FinishReason::Stop } else { FinishReason::ToolCalls };
        GenerationResult {
            text: text.to_owned(),
            tool_calls: calls.iter().map(call).collect(),
            prompt_tokens: 1,
            completion_tokens: 1,
            finish_reason,

            ..GenerationResult::default()
        }
    }

    #[test]
    fn truncated_and_surplus_tool_calls_are_dropped() {
        let filter_calls = |stop: &[&str], calls: &[&str]| {
            let mut answer = generation_result("", calls);
            answer.drop_truncated_and_excess_tool_calls(&request_with(stop, true));
            (answer.tool_calls.len(), answer.finish_reason)
        };
        assert_eq!(filter_calls(&["b"], &[r#"{"a":""#]), (0, FinishReason::Stop));
        assert_eq!(filter_calls(&["b"], &["{}"]), (1, FinishReason::ToolCalls));
        // Without a stop sequence invalid JSON is the model's mistake, which agents report back to it.
        assert_eq!(filter_calls(&[], &[r#"{"a":""#]), (1, FinishReason::ToolCalls));
        assert_eq!(filter_calls(&[], &["{}", "{}"]), (1, FinishReason::ToolCalls));
    }

    #[test]
    fn only_a_truncated_answer_may_violate_its_format() {
        for (stop, text, is_valid) in
            [(&[][..], "{}", true), (&[], "{", false), (&["}"], "{", true), (&["}"], "[]", false)]
        {
            let result =
                generation_result(text, &[]).check_output_constraints(&request_with(stop, false));
            assert_eq!(result.is_ok(), is_valid, "{text} {stop:?}");
        }
    }
}
