//! How many calls of one program an actor is asked to take at once.
//!
//! An address refuses what it has no place for, which is right for strangers. A program that holds a
//! node would rather wait its turn, so its calls wait here, in their order and until their deadline,
//! and leave half of the places to the actors that call each other.

use std::sync::Arc;

use bizra_omega::config::Config;
use bizra_omega::messages::addr::{ActorMessage, Addr};
use bizra_omega::messages::handles::Handles;
use tokio::sync::Semaphore;

/// The places, by actor.
#[derive(Debug)]
pub(super) struct Lanes {
    pub(super) identity: Arc<Semaphore>,
    pub(super) gates: Arc<Semaphore>,
    pub(super) envelopes: Arc<Semaphore>,
    /// Quick questions to the router.
    pub(super) router: Arc<Semaphore>,
    /// Prompts.
    pub(super) prompts: Arc<Semaphore>,
    pub(super) ledger: Arc<Semaphore>,
    pub(super) gossip: Arc<Semaphore>,
    pub(super) consensus: Arc<Semaphore>,
    pub(super) preferences: Arc<Semaphore>,
    pub(super) patterns: Arc<Semaphore>,
    pub(super) supervisor: Arc<Semaphore>,
}

impl Lanes {
    pub(super) fn new(handles: &Handles, config: &Config) -> Self {
        // Prompts that wait for a backend are kept there in a queue of its own, which refuses too.
        let queue = config.inference.queue.waiting_max / 2;
        let running = config.inference.edge.parallel.max(1);
        let places = (running + queue).min(handles.inference.waiting_max() / 4).max(1);
        Self {
            identity: half(&handles.identity),
            gates: half(&handles.gate_chain),
            envelopes: half(&handles.envelope),
            router: half(&handles.inference),
            prompts: Arc::new(Semaphore::new(places)),
            ledger: half(&handles.ledger),
            gossip: half(&handles.gossip),
            consensus: half(&handles.consensus),
            preferences: half(&handles.preferences),
            patterns: half(&handles.pattern_memory),
            supervisor: half(&handles.supervisor),
        }
    }
}

fn half<M: ActorMessage>(addr: &Addr<M>) -> Arc<Semaphore> {
    Arc::new(Semaphore::new((addr.waiting_max() / 2).max(1)))
}
