//! Per-actor concurrency limits for calls from Python.
//!
//! A full mailbox rejects calls, which is right for remote clients. An application that embeds a node would rather
//! wait, so its calls queue here in FIFO order until their deadline. They leave half of each mailbox free for calls
//! between actors.

use std::sync::Arc;

use bizra_omega::config::Config;
use bizra_omega::messages::addr::{ActorMessage, Addr};
use bizra_omega::messages::handles::ActorHandles;
use tokio::sync::Semaphore;

/// One semaphore per actor that limits concurrent calls from Python.
#[derive(Debug)]
pub(super) struct ActorConcurrencyLimits {
    pub(super) identity: Arc<Semaphore>,
    pub(super) gates: Arc<Semaphore>,
    pub(super) envelopes: Arc<Semaphore>,
    /// Limits concurrent short calls to the inference router, such as listing models.
    pub(super) router: Arc<Semaphore>,
    /// Limits concurrent text generation requests.
    pub(super) generation: Arc<Semaphore>,
    pub(super) ledger: Arc<Semaphore>,
    pub(super) gossip: Arc<Semaphore>,
    pub(super) consensus: Arc<Semaphore>,
    pub(super) preferences: Arc<Semaphore>,
    pub(super) patterns: Arc<Semaphore>,
    pub(super) supervisor: Arc<Semaphore>,
}

impl ActorConcurrencyLimits {
    pub(super) fn new(handles: &ActorHandles, config: &Config) -> Self {
        // Generation requests also wait in the backend's queue, which rejects when full, so use at most half of it.
        let queued_max = config.inference.queue.waiting_max / 2;
        let running_max = config.inference.edge.parallel.max(1);
        let generation_permits =
            (running_max + queued_max).min(handles.inference.mailbox_capacity() / 4).max(1);
        Self {
            identity: mailbox_semaphore(&handles.identity),
            gates: mailbox_semaphore(&handles.gate_chain),
            envelopes: mailbox_semaphore(&handles.envelope),
            router: mailbox_semaphore(&handles.inference),
            generation: Arc::new(Semaphore::new(generation_permits)),
            ledger: mailbox_semaphore(&handles.ledger),
            gossip: mailbox_semaphore(&handles.gossip),
            consensus: mailbox_semaphore(&handles.consensus),
            preferences: mailbox_semaphore(&handles.preferences),
            patterns: mailbox_semaphore(&handles.pattern_memory),
            supervisor: mailbox_semaphore(&handles.supervisor),
        }
    }

    /// Returns the semaphore of the actor that serves `path`, which is relative to `/api/v1/`.
    pub(super) fn for_path(&self, path: &str) -> &Arc<Semaphore> {
        match path.split(['/', '?']).next().unwrap_or_default() {
            "identity" => &self.identity,
            "constitution" => &self.gates,
            "pci" => &self.envelopes,
            "inference" => &self.router,
            "keys" => &self.ledger,
            "federation" if path == "federation/peers" => &self.gossip,
            "federation" => &self.consensus,
            "preferences" => &self.preferences,
            "patterns" => &self.patterns,
            _ => &self.supervisor,
        }
    }
}

fn mailbox_semaphore<M: ActorMessage>(addr: &Addr<M>) -> Arc<Semaphore> {
    Arc::new(Semaphore::new((addr.mailbox_capacity() / 2).max(1)))
}
