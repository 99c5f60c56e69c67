//! Measures how failures and overload affect the callers of a supervised actor. Exits with an error if any call is lost
//! or takes effect twice.
//!
//! Without `--bench`, or with `--test`, each part lasts 100 ms. With `--long`, only the overload part runs, and its
//! highest load lasts a minute.

use std::io::{self, Write};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use bizra_domain::restart::{
    Backoff, ChildRestartPolicy, RestartIntensity, SupervisorRestartPolicy,
};
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::messages::addr::{ActorMessage, Addr, CallError, Deadline, Reply};
use bizra_omega::messages::event::EventBus;
use bizra_omega::messages::supervisor::{InjectableFault, SupervisorMsg};
use bizra_omega::metrics::Metrics;
use bizra_omega::supervisor::{ChildSpec, LivenessSettings, RootSupervisor, SupervisorSettings};
use tokio::runtime::Runtime;
use tokio::time::MissedTickBehavior;

#[path = "chaos/overload.rs"]
mod overload;

const CALLERS: usize = 16;

/// Latency histogram with buckets about 3 % wide. The size is fixed, so that a million samples do not show up as memory
/// growth.
struct Latencies {
    buckets: Vec<AtomicU64>,
    max_ns: AtomicU64,
}

impl Latencies {
    fn new() -> Self {
        let buckets = std::iter::repeat_with(AtomicU64::default).take(60 * 32).collect();
        Self { buckets, max_ns: AtomicU64::default() }
    }

    fn add(&self, duration: Duration) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let shift = (63 - (ns | 32).leading_zeros()) - 5;
        // The lowest 32 values have shift 0 and no leading one.
        let bucket = (shift << 5) as usize + (ns >> shift) as usize;
        self.buckets[bucket.min(self.buckets.len() - 1)].fetch_add(1, Ordering::Relaxed);
        self.max_ns.fetch_max(ns, Ordering::Relaxed);
    }

    fn count(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).sum()
    }

    /// Returns the lower bound of the bucket that holds `quantile` (0 to 1), in microseconds.
    fn quantile_us(&self, quantile: f64) -> f64 {
        let mut remaining = (self.count() as f64 * quantile).ceil();
        for (bucket, count) in self.buckets.iter().enumerate() {
            remaining -= count.load(Ordering::Relaxed) as f64;
            if remaining <= 0.0 {
                let shift = (bucket >> 5).saturating_sub(1);
                return (bucket - (shift << 5)) as f64 * 2_f64.powi(shift as i32) / 1e3;
            }
        }
        0.0
    }

    fn max_us(&self) -> f64 {
        self.max_ns.load(Ordering::Relaxed) as f64 / 1e3
    }
}

/// Effect counts for one kind of write, indexed by write number.
#[derive(Default)]
struct Writes {
    next: AtomicU64,
    effects: Mutex<Vec<u8>>,
}

impl Writes {
    fn effects(&self) -> std::sync::MutexGuard<'_, Vec<u8>> {
        self.effects.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self, number: u64, effect: impl FnOnce(&mut u8)) {
        let number = number as usize;
        let mut effects = self.effects();
        if effects.len() <= number {
            effects.resize(number + 1, 0);
        }
        effect(&mut effects[number]);
    }
}

/// State shared by all incarnations of the ledger.
#[derive(Default)]
struct SharedLedger {
    sets: Writes,
    adds: Writes,
    starts: AtomicU64,
    /// Point in the next message at which the ledger panics; 0 means no panic.
    panics_at: AtomicU8,
}

const BEFORE_WRITE: u8 = 1;
const AFTER_WRITE: u8 = 2;

impl SharedLedger {
    fn panic_if_armed(&self, point: u8) {
        let exchange =
            self.panics_at.compare_exchange(point, 0, Ordering::AcqRel, Ordering::Relaxed);
        assert!(exchange.is_err(), "injected: panic while handling a message");
    }
}

enum LedgerMsg {
    /// Marks the number as written. Idempotent.
    Set { number: u64, reply: Reply<()> },
    /// Increments the number's count. Not idempotent.
    Add { number: u64, reply: Reply<()> },
}

impl ActorMessage for LedgerMsg {
    fn kind(&self) -> &'static str {
        match self {
            Self::Set { .. } => "set",
            Self::Add { .. } => "add",
        }
    }

    fn is_idempotent(&self) -> bool {
        matches!(self, Self::Set { .. })
    }

    fn is_abandoned(&self) -> bool {
        match self {
            Self::Set { reply, .. } | Self::Add { reply, .. } => reply.is_closed(),
        }
    }
}

struct Ledger(Arc<SharedLedger>);

impl Actor for Ledger {
    type Msg = LedgerMsg;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        self.0.starts.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn handle(
        &self,
        message: LedgerMsg,
        _: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let ledger = &self.0;
        ledger.panic_if_armed(BEFORE_WRITE);
        let reply = match message {
            LedgerMsg::Set { number, reply } => {
                ledger.sets.write(number, |effect| *effect = 1);
                reply
            }
            LedgerMsg::Add { number, reply } => {
                ledger.adds.write(number, |effect| *effect = effect.saturating_add(1));
                reply
            }
        };
        // Yield so that a kill lands at the worst moment: after the write and before the reply.
        tokio::task::yield_now().await;
        ledger.panic_if_armed(AFTER_WRITE);
        reply.send(());
        Ok(())
    }
}

/// Starts a root supervisor with one permanent child, an unlimited restart budget and no backoff. The kills come within
/// 100 ms of each start and would count as a crash loop, whose growing backoff is right in a node but would dominate
/// the measurement here.
async fn start_supervised<A: Actor>(
    mailbox_capacity: usize,
    metrics: &Metrics,
    make_actor: impl Fn() -> A + Send + Sync + 'static,
) -> (RootSupervisor, Addr<A::Msg>) {
    let second = Duration::from_secs(1);
    let zero = Duration::ZERO;
    let intensity = RestartIntensity { restarts_max: u32::MAX, window: second };
    let settings = SupervisorSettings {
        restart_policy: SupervisorRestartPolicy {
            intensity,
            backoff: Backoff { initial_delay: zero, delay_max: zero, stable_uptime: zero },
            retry_interval: second,
        },
        liveness: LivenessSettings {
            heartbeat_interval: second,
            heartbeat_timeout: 2 * second,
            start_timeout: second,
        },
        metrics: metrics.clone(),
        events: EventBus::new(metrics.dropped_events_counter()),
    };
    let restart_policy = ChildRestartPolicy { is_critical: false, intensity };
    let (spec, addr) = ChildSpec::for_actor(
        "child",
        restart_policy,
        second,
        mailbox_capacity,
        metrics,
        make_actor,
    );
    let root = RootSupervisor::start(RootSupervisor::create_addr(metrics), settings, vec![spec]);
    (root.await.expect("the child starts"), addr)
}

fn call_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(5))
}

/// Alternately kills the ledger and makes it panic, once per `interval`.
async fn inject_faults(
    root: Addr<SupervisorMsg>,
    ledger: Arc<SharedLedger>,
    interval: Duration,
    deadline: Instant,
) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    for round in 0_u64.. {
        ticks.tick().await;
        if Instant::now() >= deadline {
            return;
        }
        match round % 4 {
            1 => ledger.panics_at.store(BEFORE_WRITE, Ordering::Release),
            3 => ledger.panics_at.store(AFTER_WRITE, Ordering::Release),
            _ => {
                let (name, fault) = ("child", InjectableFault::Kill);
                // Fails between two incarnations, when the actor is down anyway.
                let _ = root.inject_fault(call_deadline(), name.to_owned(), fault).await;
            }
        }
    }
}

/// Outcomes observed by the callers of one kind of write.
struct CallOutcomes {
    latencies: Latencies,
    acked: Mutex<Vec<u64>>,
    /// Calls that failed because the ledger died while handling them; expected for non-idempotent writes.
    down: AtomicU64,
    /// Calls that timed out or were shed.
    late: AtomicU64,
}

impl CallOutcomes {
    fn new() -> Self {
        let (down, late) = (AtomicU64::default(), AtomicU64::default());
        Self { latencies: Latencies::new(), acked: Mutex::default(), down, late }
    }
}

/// Writes consecutive numbers, alternating between idempotent and non-idempotent writes.
async fn write_loop(
    addr: Addr<LedgerMsg>,
    ledger: Arc<SharedLedger>,
    outcomes: Arc<[CallOutcomes; 2]>,
    deadline: Instant,
) {
    let mut acked = [Vec::new(), Vec::new()];
    let mut started_at = Instant::now();
    for kind in [0, 1].into_iter().cycle() {
        let writes = if kind == 0 { &ledger.sets } else { &ledger.adds };
        let number = writes.next.fetch_add(1, Ordering::Relaxed);
        let answer = match kind {
            0 => addr.call(call_deadline(), |reply| LedgerMsg::Set { number, reply }).await,
            _ => addr.call(call_deadline(), |reply| LedgerMsg::Add { number, reply }).await,
        };
        let now = Instant::now();
        match answer {
            Ok(()) => {
                acked[kind].push(number);
                outcomes[kind].latencies.add(now - started_at);
            }
            Err(error) => {
                let is_down = matches!(error, CallError::Down { .. });
                let count = if is_down { &outcomes[kind].down } else { &outcomes[kind].late };
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
        if now >= deadline {
            break;
        }
        started_at = now;
    }
    for (outcomes, mut acked) in outcomes.iter().zip(acked) {
        outcomes.acked.lock().unwrap_or_else(PoisonError::into_inner).append(&mut acked);
    }
}

/// Reads the number of messages that were retried on a later incarnation.
fn retries(metrics: &Metrics) -> u64 {
    let text = metrics.encode().unwrap_or_default();
    let line = text.lines().find(|line| line.contains("_retries_total{actor=\"child\"}"));
    line.and_then(|line| line.rsplit(' ').next()?.parse().ok()).unwrap_or_default()
}

/// Prints the callers' results under failures. Returns true if no write was lost or duplicated.
async fn bench_failures(out: &mut (impl Write + Send), duration: Duration) -> io::Result<bool> {
    writeln!(out, "{CALLERS} callers, {duration:?} each, alternating kill and panic; times in us")?;
    writeln!(
        out,
        "failures writes        acks lost double  down late   success restarts retries    \
         p50    p99    max p99 x"
    )?;
    let mut is_consistent = true;
    let mut baseline_p99 = [0.0; 2];
    for (label, interval_ms) in [("none", 0), ("10 ms", 10), ("1 ms", 1)] {
        let metrics = Metrics::new();
        let ledger = Arc::new(SharedLedger::default());
        let actor_ledger = Arc::clone(&ledger);
        let make_actor = move || Ledger(Arc::clone(&actor_ledger));
        let (root, addr) = start_supervised(4 * CALLERS, &metrics, make_actor).await;
        let outcomes = Arc::new([CallOutcomes::new(), CallOutcomes::new()]);
        let deadline = Instant::now() + duration;
        let mut tasks = tokio::task::JoinSet::new();
        if interval_ms > 0 {
            let interval = Duration::from_millis(interval_ms);
            tasks.spawn(inject_faults(
                root.addr().clone(),
                Arc::clone(&ledger),
                interval,
                deadline,
            ));
        }
        for _ in 0..CALLERS {
            tasks.spawn(write_loop(
                addr.clone(),
                Arc::clone(&ledger),
                Arc::clone(&outcomes),
                deadline,
            ));
        }
        tasks.join_all().await;
        root.shutdown(Duration::from_secs(5)).await;
        let restarts = ledger.starts.load(Ordering::Relaxed).saturating_sub(1);
        for (kind, name) in ["idempotent", "counted"].into_iter().enumerate() {
            let outcomes = &outcomes[kind];
            let effects = if kind == 0 { ledger.sets.effects() } else { ledger.adds.effects() };
            let acked = outcomes.acked.lock().unwrap_or_else(PoisonError::into_inner);
            let is_lost = |number: &&u64| effects.get(**number as usize).is_none_or(|e| *e == 0);
            let lost = acked.iter().filter(is_lost).count();
            let duplicated = effects.iter().filter(|effect| **effect > 1).count();
            is_consistent &= lost == 0 && duplicated == 0;
            let [down, late] =
                [&outcomes.down, &outcomes.late].map(|count| count.load(Ordering::Relaxed));
            let total = acked.len() as u64 + down + late;
            let success = 100.0 * acked.len() as f64 / total as f64;
            let p99 = outcomes.latencies.quantile_us(0.99);
            if interval_ms == 0 {
                baseline_p99[kind] = p99;
            }
            let p50 = outcomes.latencies.quantile_us(0.5);
            let (max, ratio) = (outcomes.latencies.max_us(), p99 / baseline_p99[kind]);
            let (acks, retry_count) = (acked.len(), retries(&metrics));
            writeln!(
                out,
                "{label:<8} {name:<10} {acks:>7} {lost:>4} {duplicated:>6} {down:>5} {late:>4} \
                 {success:>8.4}% {restarts:>8} {retry_count:>7} {p50:>6.1} {p99:>6.1} {max:>6.0} \
                 {ratio:>5.2}"
            )?;
        }
    }
    Ok(is_consistent)
}

fn main() -> io::Result<ExitCode> {
    let has_flag = |flag: &str| std::env::args().any(|argument| argument == flag);
    let is_short = has_flag("--test") || !has_flag("--bench");
    let is_long = has_flag("--long");
    let default_hook = std::panic::take_hook();
    // Injected panics are expected; a backtrace for each would bury the results.
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload_as_str().is_none_or(|text| !text.starts_with("injected")) {
            default_hook(panic);
        }
    }));
    let runtime = Runtime::new()?;
    // Run on the actors' runtime, as the node's own callers do, not on a separate thread.
    let is_consistent =
        runtime.block_on(runtime.spawn(run(is_short, is_long))).map_err(io::Error::other)??;
    Ok(if is_consistent { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

async fn run(is_short: bool, is_long: bool) -> io::Result<bool> {
    let mut out = io::stdout();
    let duration = Duration::from_millis(if is_short { 100 } else { 5000 });
    // `--long` skips the failure benchmark.
    let is_consistent = is_long || bench_failures(&mut out, duration).await?;
    overload::bench_overload(&mut out, is_short, is_long).await?;
    Ok(is_consistent)
}
