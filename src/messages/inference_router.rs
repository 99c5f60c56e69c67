//! Requests to the inference router, which routes prompts to backends and seals the answers.

use std::sync::Arc;
use std::time::Duration;

use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::{
    AnswerChunk, BackendAttempt, GenerationResult, InferenceError, InferenceRequest, KeepAlive,
    ModelInfo, Tier,
};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::{PhaseTimes, Wait};
use bizra_gates::gate::GateCheckReceipt;
use bizra_proof::answer::ModelFallback;
use bizra_proof::envelope::{EnvelopeId, SealedEnvelope};
use bizra_proof::question::Salt;
use tokio::sync::mpsc;

use crate::messages::accounts::TokenBudgetHold;
use crate::messages::requests::requests;

/// One of several answers to a request that has been admitted as a whole.
#[derive(Clone, Debug)]
pub struct AdmittedChoice {
    /// Id of the answer's envelope; `None` for a random one.
    pub envelope_id: Option<EnvelopeId>,
    /// This answer's part of the request's token reservation.
    pub hold: Arc<TokenBudgetHold>,
}

/// Generated answer with its signed envelope and routing details.
#[derive(Clone, Debug)]
pub struct SignedAnswer {
    /// Request id, used in logs and in the envelope.
    pub request_id: String,
    /// Tier that the client requested, if any.
    pub requested_tier: Option<Tier>,
    /// Backend tier (edge, local or pool) that answered.
    pub tier: Tier,
    /// Whether the router fell back to a lower backend tier than requested, in the order `pool`, `local`, `edge`.
    pub is_degraded: bool,
    /// Every backend that was tried, in order.
    pub attempts: Vec<BackendAttempt>,
    /// Models of the requested alias that were passed over, in order.
    pub fallbacks: Vec<ModelFallback>,
    /// Time in each phase, as in the request's record.
    pub times: PhaseTimes,
    /// Speed after the first token, if it could be measured.
    pub tokens_per_second: Option<f64>,
    /// Reason why the prompt cache of the turn before was not reused.
    pub cache_miss: Option<String>,
    /// Number of images in the chat history replaced by text notes, because no eligible model supports vision.
    pub omitted_images: usize,
    /// Whether the answer ends at a `max_tokens` that the configuration or a budget has lowered.
    pub hit_lowered_limit: bool,
    /// Output of the backend.
    pub generated: GenerationResult,
    /// Latency from arrival at the router to the sealed answer.
    pub elapsed: Duration,
    /// Signed envelope of the answer.
    pub envelope: SealedEnvelope,
    /// Salt of the envelope's `prompt_hash`.
    pub salt: Option<Salt>,
    /// Results of the gate checks, each with the name under which the envelope records it.
    pub receipts: Vec<(&'static str, GateCheckReceipt)>,
}

/// Streaming update sent before the answer is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GenerationProgress {
    /// Reason why the request is waiting. Sent about once a second while that is known.
    Waiting(Wait),
    /// Next chunk of the answer.
    Chunk(AnswerChunk),
}

/// Backend tier (`edge`, `local` or `pool`) recommended for a prompt, based on its estimated complexity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TierRecommendation {
    /// Recommended tier.
    pub tier: Tier,
    /// Estimated prompt complexity: `simple`, `medium`, `complex` or `expert`.
    pub complexity: &'static str,
    /// Human-readable explanation.
    pub reasoning: String,
    /// Backend tiers that currently have a backend able to serve a request.
    pub available: Vec<Tier>,
}

/// Status and load of a backend.
#[derive(Clone, Debug, PartialEq)]
pub struct BackendInfo {
    /// Name of the backend.
    pub name: String,
    /// Backend type, such as `edge` or `ollama`.
    pub kind: &'static str,
    /// Routing tier: `edge` (run by this node), `local` (a separate model server) or `pool` (typically a peer).
    pub tier: Tier,
    /// Whether other nodes of the federation may use this backend.
    pub is_shared: bool,
    /// Worst state among the backend's per-model circuit breakers: `closed`, `half_open` or `open`.
    pub breaker: &'static str,
    /// Maximum concurrent requests.
    pub concurrency_max: usize,
    /// Number of running requests.
    pub running: usize,
    /// Number of queued requests.
    pub queued: usize,
    /// Median time to first token of recent answers.
    pub first_token_p50: Option<Duration>,
    /// 95th percentile of the time to first token of recent answers.
    pub first_token_p95: Option<Duration>,
    /// Last failure attributed to the backend.
    pub last_error: Option<LastBackendError>,
}

/// Most recent failure of a backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastBackendError {
    /// One-word error class, the same as in an answer's list of backend attempts.
    pub class: &'static str,
    /// Time since the failure.
    pub age: Duration,
}

requests! {
    /// Requests to the inference router.
    InferenceMsg {
        /// Runs the gates on the prompt, generates, runs the gates on the answer, and seals it.
        ///
        /// `request_id` identifies the request in logs and in the envelope; a retry with the same id yields the same
        /// envelope. Queued requests are scheduled fairly across clients, and `client` is billed. `progress` receives
        /// the chunks; a streaming caller may choose `envelope_id` to know the id up front. Generation stops shortly
        /// before the deadline and returns the text so far. If the router or a backend fails, generation resumes after
        /// the text already sent to `progress`.
        generate => Generate {
            request_id: String,
            client: ClientIdentity,
            request: Box<InferenceRequest>,
            progress: Option<mpsc::Sender<GenerationProgress>>,
            envelope_id: Option<EnvelopeId>,
        } -> Result<Box<SignedAnswer>, InferenceError>;
        /// Admits a request for `choice_count` answers (at least 1) as one request: the client's limits are checked
        /// once, so that either all choices may run or none. Returns the request as the limits changed it, and each
        /// choice's part of the reservation.
        admit_choices => AdmitChoices {
            client: ClientIdentity,
            request: Box<InferenceRequest>,
            choice_count: usize,
        } -> Result<(Box<InferenceRequest>, Vec<Arc<TokenBudgetHold>>), InferenceError>;
        /// Like `generate`, for one choice of a request that `admit_choices` returned.
        generate_choice => GenerateChoice {
            request_id: String,
            client: ClientIdentity,
            request: Box<InferenceRequest>,
            progress: Option<mpsc::Sender<GenerationProgress>>,
            choice: AdmittedChoice,
        } -> Result<Box<SignedAnswer>, InferenceError>;
        /// Loads or unloads the named model, or the default one, on its backend, and returns the name under which the model
        /// is listed.
        keep_alive => KeepAlive {
            client: ClientIdentity,
            model: Option<String>,
            keep_alive: Option<KeepAlive>,
        } -> Result<String, InferenceError>;
        /// Runs the tokenizer of the named model, or of the only one that `client` can use. With `is_counted`, it counts
        /// as a request of that client.
        tokenize => Tokenize {
            client: ClientIdentity,
            model: Option<String>,
            request: Arc<TokenizerRequest>,
            is_counted: bool,
        } -> Result<TokenizerResponse, InferenceError>;
        /// Lists the models that backends have reported, starting with those that the node runs itself (the `edge` tier).
        models => Models {} -> Vec<ModelInfo>;
        /// Describes a model that is not listed, but that a server's `models`, `SERVER/MODEL` or an alias would serve.
        unlisted_model => UnlistedModel { name: String } -> Option<ModelInfo>;
        /// Readiness check: succeeds if a working backend can serve a request that names no model, and otherwise
        /// returns the reason.
        ready => Ready {} -> Result<(), String>;
        /// Returns the status of each backend, in configuration order.
        backends => Backends {} -> Vec<BackendInfo>;
        /// Recommends a tier for a prompt without generating. `max_tokens` is the requested output limit;
        /// `is_latency_sensitive` prefers speed over quality.
        recommend => Recommend { prompt: String, max_tokens: usize, is_latency_sensitive: bool }
            -> TierRecommendation;
    }
}
