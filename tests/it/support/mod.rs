//! Test fixtures: a small actor that fails on demand, and a supervision tree for it.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bizra_config::GossipConfig;
use bizra_domain::inference::request::RequestLimits;
use bizra_domain::restart::{
    Backoff, ChildRestartPolicy, RestartIntensity, SupervisorRestartPolicy,
};
use bizra_models::ModelStore;
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::actors::consensus::ConsensusSharedState;
use bizra_omega::actors::gate_chain::GateChainActor;
use bizra_omega::actors::gossip::GossipActor;
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::messages::addr::{ActorMessage, Addr, CallError, Deadline, Reply};
use bizra_omega::messages::event::EventBus;
use bizra_omega::messages::identity::IdentityMsg;
use bizra_omega::messages::supervisor::{ActorInfo, ActorState, InjectableFault};
use bizra_omega::metrics::Metrics;
use bizra_omega::supervisor::{ChildSpec, LivenessSettings, RootSupervisor, SupervisorSettings};
use bizra_p2p::link::PeerRoutingEntry;
use bizra_proof::envelope::{EnvelopeId, EnvelopeSummary, SealedEnvelope};
use bizra_store::Store;

pub(crate) mod random;
pub(crate) mod remote;
pub(crate) mod scripted;
pub(crate) mod tiny_bert;
pub(crate) mod tiny_gguf;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Returns a deadline long enough for any reply on a busy machine.
pub(crate) fn test_deadline() -> Deadline {
    Deadline::after(20 * SECOND)
}

/// Messages of a [`Fragile`].
#[derive(Debug)]
pub(crate) enum FragileMsg {
    /// Replies with the number and the incarnation. Idempotent.
    Echo { number: u64, reply: Reply<(u64, u64)> },
    /// Records the number in the journal, then replies. Not idempotent.
    Write { number: u64, reply: Reply<u64> },
    /// Records the number in the journal and panics before replying. Not idempotent.
    WriteAndDie { number: u64, reply: Reply<u64> },
    /// Panics. Idempotent, so that it is retried.
    Poison { reply: Reply<()> },
    /// Sleeps in the handler, then replies. Idempotent.
    Sleep { pause: Duration, is_long: bool, reply: Reply<()> },
    /// Busy-loops for `time` without yielding (the first time only), then replies. Idempotent.
    Spin { time: Duration, reply: Reply<()> },
    /// Replies with the tracing spans of the handler and of its spawned work, outermost first.
    Spans { reply: Reply<[String; 2]> },
    /// Spawns work that never ends, except in the fifth incarnation, which replies. Idempotent.
    Hang { reply: Reply<()> },
    /// Spawns a durable write, which sleeps and then records the number. Not idempotent.
    WriteLater { number: u64, pause: Duration, reply: Reply<()> },
    /// Spawns work that panics, on a task or a blocking thread. Not idempotent.
    PanicInSpawnedWork { is_blocking: bool, reply: Reply<()> },
}

impl ActorMessage for FragileMsg {
    fn kind(&self) -> &'static str {
        match self {
            Self::Echo { .. } => "echo",
            Self::Write { .. } => "write",
            Self::WriteAndDie { .. } => "write_and_die",
            Self::Poison { .. } => "poison",
            Self::Sleep { .. } => "sleep",
            Self::Spin { .. } => "spin",
            Self::Spans { .. } => "spans",
            Self::Hang { .. } => "hang",
            Self::WriteLater { .. } => "write_later",
            Self::PanicInSpawnedWork { .. } => "lose_work",
        }
    }

    fn is_idempotent(&self) -> bool {
        matches!(
            self,
            Self::Echo { .. }
                | Self::Poison { .. }
                | Self::Sleep { .. }
                | Self::Spin { .. }
                | Self::Hang { .. }
        )
    }

    fn is_abandoned(&self) -> bool {
        match self {
            Self::Echo { reply, .. } => reply.is_closed(),
            Self::Write { reply, .. } | Self::WriteAndDie { reply, .. } => reply.is_closed(),
            Self::Poison { reply } => reply.is_closed(),
            Self::Spans { reply } => reply.is_closed(),
            Self::Hang { reply } => reply.is_closed(),
            Self::Sleep { reply, .. } | Self::Spin { reply, .. } => reply.is_closed(),
            Self::WriteLater { reply, .. } | Self::PanicInSpawnedWork { reply, .. } => {
                reply.is_closed()
            }
        }
    }
}

/// Ordered event log of a [`Fragile`], which survives its restarts.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal {
    pub(crate) lines: Arc<Mutex<Vec<String>>>,
    pub(crate) starts: Arc<AtomicU64>,
}

impl Journal {
    pub(crate) fn write(&self, line: impl Into<String>) {
        self.lines.lock().unwrap().push(line.into());
    }

    pub(crate) fn read(&self) -> Vec<String> {
        self.lines.lock().unwrap().clone()
    }

    pub(crate) fn count(&self, line: &str) -> usize {
        self.read().iter().filter(|written| *written == line).count()
    }
}

/// Test actor that fails on demand.
#[derive(Clone, Debug)]
pub(crate) struct Fragile {
    pub(crate) name: &'static str,
    pub(crate) journal: Journal,
    /// Number of initial starts that fail.
    pub(crate) failing_starts: u64,
    /// Duration of each start.
    pub(crate) start_delay: Duration,
    /// Duration of a graceful stop.
    pub(crate) stop_delay: Duration,
}

impl Fragile {
    pub(crate) fn new(name: &'static str, journal: &Journal) -> Self {
        Self {
            name,
            journal: journal.clone(),
            failing_starts: 0,
            start_delay: Duration::ZERO,
            stop_delay: Duration::ZERO,
        }
    }
}

impl Actor for Fragile {
    type Msg = FragileMsg;
    /// Incarnation number.
    type State = u64;

    async fn start(&self) -> Result<u64, ActorError> {
        let incarnation = self.journal.starts.fetch_add(1, Ordering::SeqCst) + 1;
        if !self.start_delay.is_zero() {
            tokio::time::sleep(self.start_delay).await;
        }
        if incarnation <= self.failing_starts {
            return Err("not yet".into());
        }
        self.journal.write(format!("start {}", self.name));
        Ok(incarnation)
    }

    async fn handle(
        &self,
        message: FragileMsg,
        context: ActorMessageContext,
        incarnation: &mut u64,
    ) -> Result<(), ActorError> {
        match message {
            FragileMsg::Echo { number, reply } => reply.send((number, *incarnation)),
            FragileMsg::Write { number, reply } => {
                self.journal.write(number.to_string());
                reply.send(number);
            }
            FragileMsg::WriteAndDie { number, .. } => {
                self.journal.write(number.to_string());
                panic!("died over {number}");
            }
            FragileMsg::Poison { .. } => panic!("poisoned"),
            FragileMsg::Sleep { pause, is_long, reply } => {
                if is_long {
                    context.extend_watchdog_deadline(pause + SECOND);
                }
                self.journal.write("sleep");
                tokio::time::sleep(pause).await;
                reply.send(());
            }
            FragileMsg::Spin { time, reply } => {
                let started_at = std::time::Instant::now();
                while *incarnation == 1 && started_at.elapsed() < time {
                    std::hint::spin_loop();
                }
                reply.send(());
            }
            FragileMsg::Spans { reply } => {
                let handler_spans = spans();
                context.spawn(async move { reply.send([handler_spans, spans()]) });
            }
            FragileMsg::Hang { reply } if *incarnation == 5 => reply.send(()),
            FragileMsg::Hang { reply } => {
                self.journal.write("hang");
                context.spawn(async move {
                    let _reply = reply;
                    std::future::pending().await
                });
            }
            FragileMsg::WriteLater { number, pause, reply } => {
                let journal = self.journal.clone();
                context.spawn_uncancellable(async move {
                    tokio::time::sleep(pause).await;
                    journal.write(number.to_string());
                    reply.send(());
                });
            }
            FragileMsg::PanicInSpawnedWork { is_blocking, reply } => {
                let work = move || panic!("lost with blocking {is_blocking}");
                if is_blocking {
                    context.spawn_blocking(reply, work);
                } else {
                    context.spawn(async move {
                        let _reply = reply;
                        work()
                    });
                }
            }
        }
        Ok(())
    }

    async fn stop(&self, _: &mut u64, _: bool) {
        tokio::time::sleep(self.stop_delay).await;
        self.journal.write(format!("stop {}", self.name));
    }
}

/// Returns the names of the current tracing spans, outermost first.
fn spans() -> String {
    use tracing_subscriber::registry::{LookupSpan, Registry};
    let id = tracing::Span::current().id();
    tracing::dispatcher::get_default(|dispatch| {
        let registry = dispatch.downcast_ref::<Registry>();
        let span = registry.zip(id.as_ref()).and_then(|(registry, id)| registry.span(id));
        let names = span.map(|span| span.scope().from_root().map(|span| span.name()).collect());
        names.map(|names: Vec<_>| names.join("/")).unwrap_or_default()
    })
}

/// Returns a gate-chain actor that enforces `gates`.
pub(crate) fn gate_chain_actor(gates: &GateRunner, store: &Arc<Store>) -> GateChainActor {
    let (gates, store, now_ms) = (gates.clone(), Arc::clone(store), bizra_os::clock::now_ms);
    GateChainActor { gates, constitution_path: None, store, now_ms }
}

/// Returns the consensus setup of a node that never joins a federation.
pub(crate) fn standalone_chain() -> ConsensusSharedState {
    ConsensusSharedState::new(Default::default(), Default::default(), Duration::MAX)
}

/// Returns a gossip actor without any invitations.
pub(crate) fn gossip(
    settings: &SupervisorSettings,
    identity: &Addr<IdentityMsg>,
    gates: &GateRunner,
    store: &Arc<Store>,
) -> GossipActor {
    let (metrics, events) = (&settings.metrics, settings.events.clone());
    GossipActor {
        models: ModelStore::new(Path::new("absent"), 0),
        config: GossipConfig::default(),
        membership: Default::default(),
        identity: identity.clone(),
        inference: Addr::new("inference-router", 16, metrics.actor_call_meter("inference-router")),
        limits: RequestLimits::default(),
        gates: gates.clone(),
        store: Arc::clone(store),
        peer_slots: PeerRoutingEntry::empty_routing_table(),
        edge: Addr::new("edge", 16, metrics.actor_call_meter("edge")),
        events,
        meter: metrics.federation_meter(),
    }
}

pub(crate) fn restart_intensity(restarts_max: u32, seconds: u64) -> RestartIntensity {
    RestartIntensity { restarts_max, window: Duration::from_secs(seconds) }
}

pub(crate) fn permanent() -> ChildRestartPolicy {
    ChildRestartPolicy { is_critical: false, intensity: restart_intensity(1000, 10) }
}

pub(crate) fn settings() -> SupervisorSettings {
    let metrics = Metrics::new();
    SupervisorSettings {
        restart_policy: SupervisorRestartPolicy {
            intensity: restart_intensity(10_000, 60),
            backoff: Backoff {
                initial_delay: Duration::from_millis(10),
                delay_max: Duration::from_secs(10),
                stable_uptime: Duration::from_secs(30),
            },
            retry_interval: Duration::from_secs(30),
        },
        liveness: LivenessSettings {
            heartbeat_interval: Duration::from_millis(100),
            heartbeat_timeout: Duration::from_millis(500),
            start_timeout: SECOND,
        },
        events: EventBus::new(metrics.dropped_events_counter()),
        metrics,
    }
}

/// Returns the child spec and address of `fragile`, with a mailbox capacity of `waiting_max`.
pub(crate) fn child(
    settings: &SupervisorSettings,
    rules: ChildRestartPolicy,
    waiting_max: usize,
    fragile: Fragile,
) -> (ChildSpec, Addr<FragileMsg>) {
    let name = fragile.name;
    let make_actor = move || fragile.clone();
    ChildSpec::for_actor(name, rules, SECOND, waiting_max, &settings.metrics, make_actor)
}

pub(crate) async fn root(
    settings: &SupervisorSettings,
    children: Vec<ChildSpec>,
) -> RootSupervisor {
    let addr = RootSupervisor::create_addr(&settings.metrics);
    RootSupervisor::start(addr, settings.clone(), children).await.unwrap()
}

/// Starts a root with one permanent [`Fragile`] called `fragile`.
pub(crate) async fn single_child_tree() -> (RootSupervisor, Addr<FragileMsg>, Journal) {
    let settings = settings();
    let journal = Journal::default();
    let fragile = Fragile::new("fragile", &journal);
    let (spec, addr) = child(&settings, permanent(), 64, fragile);
    (root(&settings, vec![spec]).await, addr, journal)
}

pub(crate) async fn inject_fault(root: &RootSupervisor, name: &str, fault: InjectableFault) {
    root.addr()
        .inject_fault(Deadline::after(SECOND), name.to_owned(), fault)
        .await
        .unwrap()
        .unwrap();
}

pub(crate) async fn tree(root: &RootSupervisor) -> Vec<ActorInfo> {
    root.addr().tree(Deadline::after(SECOND)).await.unwrap()
}

pub(crate) async fn info(root: &RootSupervisor, name: &str) -> ActorInfo {
    find(root, name).await.unwrap()
}

/// Finds an actor in the tree. A group that is between two incarnations shows no children.
async fn find(root: &RootSupervisor, name: &str) -> Option<ActorInfo> {
    let tree = tree(root).await;
    let mut all = tree.iter().chain(tree.iter().flat_map(|info| &info.children));
    all.find(|info| info.name.as_str() == name).cloned()
}

/// Waits until `name` is in `state`; panics after a minute.
pub(crate) async fn until_state(root: &RootSupervisor, name: &str, state: ActorState) {
    let reached = async {
        while find(root, name).await.is_none_or(|info| info.state != state) {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, reached).await.unwrap();
}

/// Waits until `condition` holds; panics after a minute.
pub(crate) async fn until(condition: impl Fn() -> bool) {
    let reached = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, reached).await.unwrap();
}

pub(crate) async fn echo(addr: &Addr<FragileMsg>, number: u64) -> Result<(u64, u64), CallError> {
    addr.call(Deadline::after(5 * SECOND), |reply| FragileMsg::Echo { number, reply }).await
}

pub(crate) async fn write(addr: &Addr<FragileMsg>, number: u64) -> Result<u64, CallError> {
    addr.call(Deadline::after(5 * SECOND), |reply| FragileMsg::Write { number, reply }).await
}

/// Returns an unsigned envelope for scripted actors to reply with.
pub(crate) fn unsigned_envelope(id: EnvelopeId, json: serde_json::Value) -> SealedEnvelope {
    let summary = EnvelopeSummary::from_bytes(id, &[0; EnvelopeSummary::BYTES]);
    SealedEnvelope { summary, json: json.into() }
}
