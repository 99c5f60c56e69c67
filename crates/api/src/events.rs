//! Payloads of the events that a WebSocket can subscribe to, one type per topic.
//!
//! `S` is the type of names and codes. The node publishes borrowed ones, so that an event without subscribers is cheap.

use bizra_domain::gossip::FederationMode;
use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::listing::ModelIntegrityReport;
use bizra_domain::model_store::pulls::PullInfo;
use bizra_gates::score::Score;
use serde::{Deserialize, Serialize};

/// Lifecycle transition of an actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ActorLifecycleChange {
    /// The actor started for the first time.
    Started,
    /// The actor stopped on request.
    Stopped,
    /// The actor exited unexpectedly or failed to start.
    Failed,
    /// The actor started again after an exit.
    Restarted,
}

impl ActorLifecycleChange {
    /// Returns the name used on the wire and in logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Restarted => "restarted",
        }
    }
}

/// Event about federation membership or connectivity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum FederationEvent {
    /// The gossip actor, which manages peer connections, started.
    Started {
        /// Mode in which the node takes part in the peer-to-peer network.
        mode: FederationMode,
        /// Whether the peer-to-peer socket is open.
        connected: bool,
        /// Number of known peers.
        peers: usize,
    },
    /// A node joined the federation.
    Joined {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
    },
    /// A node left the federation, or was removed from it.
    Left {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
    },
    /// A member is reachable again.
    Reachable {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
    },
    /// A member became unreachable.
    Unreachable {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
        /// Cause of the disconnection.
        reason: String,
    },
    /// A member returned an answer that failed verification.
    BadAnswer {
        /// Node id of the member.
        node_id: String,
        /// Reason why the answer was rejected.
        reason: String,
    },
}

/// Event about a model on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum ModelEvent {
    /// Progress of a pull: sent on each change, and once a second while downloading.
    Pull(PullInfo),
    /// A model's files were checked against their digests.
    Verified(ModelIntegrityReport),
    /// A model was removed.
    Removed {
        /// Name of the model.
        name: ModelName,
    },
}

/// Lifecycle event of an actor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActorEvent<S = String> {
    /// Name of the actor.
    #[serde(rename = "name")]
    pub actor: S,
    /// Lifecycle transition.
    #[serde(rename = "what")]
    pub change: ActorLifecycleChange,
    /// Start count of the affected actor instance; 1 for the first start.
    pub incarnation: u64,
    /// Failure reason, if the actor failed.
    pub reason: Option<String>,
}

/// Event about an inference request or backend. Never includes the prompt or the generated text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum InferenceEvent<S = String> {
    /// The inference router began to process a request.
    Started {
        /// Request id, the same as in the response.
        request_id: String,
    },
    /// The request completed.
    Finished {
        /// Request id.
        request_id: String,
        /// Backend tier that answered: `edge`, `local` or `pool`.
        tier: S,
        /// The model that answered.
        model: String,
        /// Latency from arrival at the router until the answer was signed and stored, in milliseconds.
        ms: u64,
        /// Tokens generated.
        tokens: usize,
    },
    /// A gate (guardrail check) refused the prompt or the answer.
    Refused {
        /// Request id.
        request_id: String,
        /// Reject code of the first gate that refused.
        code: S,
    },
    /// A backend's circuit breaker opened after too many failures.
    BreakerOpened {
        /// Name of the backend.
        backend: String,
        /// Time for which the breaker stays open, in seconds.
        seconds: u64,
    },
    /// A backend recovered, and its circuit breaker closed.
    BreakerClosed {
        /// Name of the backend.
        backend: String,
    },
    /// A budget in money is spent to 80 %.
    BudgetNearlySpent(bizra_domain::ledger::BudgetStatus),
    /// The request failed.
    Failed {
        /// Request id.
        request_id: String,
        /// Error code: `unavailable`, `pool_unavailable`, `busy`, `too_long`, `unknown_model`, `timeout`, `cancelled`
        /// (by the client) or `failed`.
        code: S,
    },
}

/// Event about an envelope. Never includes the payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum EnvelopeEvent<S = String> {
    /// This node signed and stored an envelope.
    Created {
        /// Envelope id.
        id: String,
    },
    /// An envelope passed verification.
    Verified {
        /// Envelope id.
        id: String,
        /// Whether the envelope's nonce was also recorded, so that a replay is rejected.
        consumed: bool,
    },
    /// An envelope failed verification.
    Refused {
        /// Machine-readable reason why the envelope was rejected.
        code: S,
    },
}

/// Event about a proposal or block. Never includes a proposal's content or embedding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum ConsensusEvent<S = String> {
    /// The federation's validators committed a consensus block.
    Block {
        /// Block height.
        height: u64,
        /// Consensus round in which the block was decided; 0 unless a validator was slow, offline or voted against the
        /// block.
        round: u32,
    },
    /// A validator signed two conflicting votes in the same step of a consensus round.
    Equivocated {
        /// Node id of the validator.
        node_id: String,
        /// Display name of the validator that signed conflicting votes.
        name: String,
    },
    /// A proposed pattern (stored text) passed the guardrail checks and was saved; the validators now vote on it.
    Proposal {
        /// Proposal id.
        proposal_id: String,
        /// Id of the pattern (stored text) that is proposed.
        pattern_id: String,
    },
    /// A proposal was committed, was rejected, or expired.
    Decided {
        /// Proposal id.
        proposal_id: String,
        /// `committed`, `rejected` or `expired`.
        status: S,
        /// Consensus height (sequence number) at which the proposal was committed; `None` if it was not.
        height: Option<u64>,
    },
}

/// Event about a pattern (a stored text with an embedding). Never includes its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum PatternEvent<S = String> {
    /// A new pattern (a short text with an embedding) was stored.
    Learned {
        /// Pattern id.
        id: String,
        /// Name of the node or client that submitted the pattern.
        source: String,
    },
    /// A different node or client submitted a pattern that was already stored, which increased its count of submitters.
    Merged {
        /// Pattern id.
        id: String,
        /// Number of sources that have submitted the pattern.
        evidence: u64,
    },
    /// A pattern received feedback.
    Feedback {
        /// Pattern id.
        id: String,
        /// Whether the feedback was positive.
        positive: bool,
        /// Updated confidence in the pattern.
        confidence: Score,
    },
    /// A pattern was deleted on request.
    Forgotten {
        /// Pattern id.
        id: String,
    },
    /// A pattern was evicted to free space.
    Evicted {
        /// Pattern id.
        id: String,
    },
    /// The federation voted to elevate (endorse) a pattern.
    Elevated {
        /// Pattern id.
        id: String,
        /// Id of the committed proposal.
        proposal_id: String,
        /// Consensus height (sequence number) at which the proposal was committed.
        height: u64,
        /// Consensus mode of the decision: `solo` if this node decided alone.
        mode: S,
    },
}

/// Event about an alert of the anomaly detector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnomalyAlertEvent<S = String> {
    /// Change of the alert: `found` when it opens, `resolved` when it ends.
    #[serde(rename = "what")]
    pub change: S,
    /// Alert id.
    pub id: u32,
    /// Id shared by alerts that started at about the same time; it is the id of the first of them.
    pub group: u32,
    /// Severity of the alert.
    pub severity: bizra_hunter::AlertSeverity,
    /// Description of the problem.
    pub summary: String,
}
