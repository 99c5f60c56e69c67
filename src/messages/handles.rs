//! The addresses of all actors, for the HTTP server and for programs that embed a node.

use crate::messages::accounts::ClientAccounts;
use crate::messages::addr::Addr;
use crate::messages::agents::AgentsMsg;
use crate::messages::audit::AuditMsg;
use crate::messages::backend::BackendMsg;
use crate::messages::cluster::ClusterMsg;
use crate::messages::config::ConfigMsg;
use crate::messages::consensus::ConsensusMsg;
use crate::messages::envelope::EnvelopeMsg;
use crate::messages::event::EventBus;
use crate::messages::gate_chain::GateChainMsg;
use crate::messages::gossip::GossipMsg;
use crate::messages::hunter::HunterMsg;
use crate::messages::identity::IdentityMsg;
use crate::messages::inference_router::InferenceMsg;
use crate::messages::ledger::LedgerMsg;
use crate::messages::models::ModelsMsg;
use crate::messages::pattern_memory::PatternMemoryMsg;
use crate::messages::preferences::PreferencesMsg;
use crate::messages::request_records::{RequestRecordsMsg, RequestTracker};
use crate::messages::secrets::SecretsMsg;
use crate::messages::store::StoreMsg;
use crate::messages::supervisor::SupervisorMsg;

/// The addresses of all actors; cheap to clone.
#[derive(Clone, Debug)]
pub struct ActorHandles {
    /// The root supervisor.
    pub supervisor: Addr<SupervisorMsg>,
    /// Store actor, which serves the saved conversations.
    pub store: Addr<StoreMsg>,
    /// Identity actor, which holds the node's secret keys and signs with them.
    pub identity: Addr<IdentityMsg>,
    /// Gate-chain actor, which checks content against the constitution (the gate policy).
    pub gate_chain: Addr<GateChainMsg>,
    /// Seals and verifies envelopes.
    pub envelope: Addr<EnvelopeMsg>,
    /// Audit actor, which logs privileged API calls.
    pub audit: Addr<AuditMsg>,
    /// Reloads the configuration, and manages the providers in it.
    pub config: Addr<ConfigMsg>,
    /// Manages API keys and reports usage.
    pub ledger: Addr<LedgerMsg>,
    /// Shares keys, usage and envelopes with the other replicas; `None` unless the node is a replica.
    pub cluster: Option<Addr<ClusterMsg>>,
    /// Authenticates API keys and enforces their limits.
    pub accounts: ClientAccounts,
    /// Routes prompts to backends and seals the answers.
    pub inference: Addr<InferenceMsg>,
    /// Runs the node's own models, and keeps their prompt cache.
    pub edge: Addr<BackendMsg>,
    /// Manages federation membership and peers.
    pub gossip: Addr<GossipMsg>,
    /// Consensus actor, which runs the federation's votes on proposals.
    pub consensus: Addr<ConsensusMsg>,
    /// Pulls and stores models.
    pub models: Addr<ModelsMsg>,
    /// Pattern-memory actor, which stores texts and searches them by similarity.
    pub pattern_memory: Addr<PatternMemoryMsg>,
    /// Learns users' response preferences.
    pub preferences: Addr<PreferencesMsg>,
    /// Keeps each account's secrets from external backends.
    pub secrets: Addr<SecretsMsg>,
    /// The records of inference requests.
    pub request_records: Addr<RequestRecordsMsg>,
    /// Takes the records of requests that never reach the router.
    pub request_tracker: RequestTracker,
    /// Detects anomalies and raises alerts.
    pub hunter: Addr<HunterMsg>,
    /// Runs agents and tools.
    pub agents: Addr<AgentsMsg>,
    /// Event bus of the node.
    pub events: EventBus,
}
