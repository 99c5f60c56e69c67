//! Overloads one actor: accepted calls must complete in time, and the rest must be shed immediately.

use std::hint::black_box;
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::messages::addr::{ActorMessage, Addr, CallError, Reply};
use bizra_omega::metrics::Metrics;
use bizra_os::process;

use super::{Latencies, call_deadline, start_supervised};

/// Mailbox capacity of the overloaded actor.
const MAILBOX_CAPACITY: usize = 64;

/// Work per message of the overloaded actor.
const WORK: Duration = Duration::from_micros(50);

/// Number of callers that saturates the actor without filling its mailbox; used to measure its capacity.
const CALLERS_AT_CAPACITY: usize = 32;

/// Sampling interval for resident memory.
const RSS_SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// CPU-bound actor. Computes for a fixed number of rounds, not a fixed time, so that CPU contention shows in the
/// results.
#[derive(Clone, Copy)]
struct CpuBoundActor {
    rounds: u64,
}

impl CpuBoundActor {
    /// Creates an actor that takes [`WORK`] per message on this machine when idle.
    fn calibrated() -> Self {
        let probe = Self { rounds: 100_000 };
        let measure = |input| {
            let started_at = Instant::now();
            black_box(probe.compute(input));
            started_at.elapsed()
        };
        let best = (0..50).map(measure).min().unwrap_or(WORK).as_secs_f64();
        Self { rounds: (probe.rounds as f64 * WORK.as_secs_f64() / best) as u64 }
    }

    fn compute(self, input: u64) -> u64 {
        (0..self.rounds).fold(black_box(input) | 1, |x, _| {
            let x = x ^ (x << 13);
            let x = x ^ (x >> 7);
            x ^ (x << 17)
        })
    }
}

struct ComputeRequest {
    input: u64,
    reply: Reply<u64>,
}

impl ActorMessage for ComputeRequest {
    fn kind(&self) -> &'static str {
        "grind"
    }

    fn is_idempotent(&self) -> bool {
        true
    }

    fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
    }
}

impl Actor for CpuBoundActor {
    type Msg = ComputeRequest;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: ComputeRequest,
        _: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        message.reply.send(self.compute(message.input));
        Ok(())
    }
}

/// Outcomes of the offered calls.
struct LoadStats {
    accepted: Latencies,
    shed: Latencies,
    /// Like `shed`, but measured from when the caller's task started running, which excludes scheduling delay.
    shed_in_task: Latencies,
    failed: AtomicU64,
    peak_kib: AtomicU64,
}

impl LoadStats {
    fn new() -> Arc<Self> {
        let (failed, peak_kib) = (AtomicU64::default(), AtomicU64::default());
        let [accepted, shed, shed_in_task] = std::array::from_fn(|_| Latencies::new());
        Arc::new(Self { accepted, shed, shed_in_task, failed, peak_kib })
    }
}

async fn call(addr: Addr<ComputeRequest>, stats: Arc<LoadStats>, started_at: Instant) {
    let task_started_at = Instant::now();
    let answer = addr.call(call_deadline(), |reply| ComputeRequest { input: 1, reply }).await;
    match answer {
        Ok(_) => stats.accepted.add(started_at.elapsed()),
        Err(CallError::Busy { .. }) => {
            stats.shed_in_task.add(task_started_at.elapsed());
            stats.shed.add(started_at.elapsed());
        }
        Err(_) => {
            stats.failed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Measures the actor's throughput at saturation, in messages per second.
async fn measure_capacity(addr: &Addr<ComputeRequest>, duration: Duration) -> f64 {
    let stats = LoadStats::new();
    let started_at = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..CALLERS_AT_CAPACITY {
        let (addr, stats) = (addr.clone(), Arc::clone(&stats));
        tasks.spawn(async move {
            while started_at.elapsed() < duration {
                call(addr.clone(), Arc::clone(&stats), Instant::now()).await;
            }
        });
    }
    tasks.join_all().await;
    stats.accepted.count() as f64 / started_at.elapsed().as_secs_f64()
}

/// Generates open-loop load of `rate` calls per second, each in its own task.
async fn generate_load(
    addr: Addr<ComputeRequest>,
    stats: Arc<LoadStats>,
    rate: f64,
    duration: Duration,
) {
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let started_at = Instant::now();
    let mut sampled_at = started_at;
    let mut offered = 0;
    while started_at.elapsed() < duration {
        ticks.tick().await;
        let due = (started_at.elapsed().min(duration).as_secs_f64() * rate) as u64;
        for _ in offered..due {
            tokio::spawn(call(addr.clone(), Arc::clone(&stats), Instant::now()));
        }
        offered = due;
        if sampled_at.elapsed() >= RSS_SAMPLE_INTERVAL
            && let Some(kib) = resident_kib()
        {
            stats.peak_kib.fetch_max(kib, Ordering::Relaxed);
            sampled_at = Instant::now();
        }
    }
    while addr.mailbox_len() > 0 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

/// Returns the resident memory of this process, if the OS reports it.
fn resident_kib() -> Option<u64> {
    process::stats().resident_bytes.map(|bytes| bytes / 1024)
}

/// Prints the callers' results when the actor is overloaded. With `is_long`, the highest load lasts a minute.
pub(super) async fn bench_overload(
    out: &mut (impl Write + Send),
    is_short: bool,
    is_long: bool,
) -> io::Result<()> {
    let actor = CpuBoundActor::calibrated();
    let (root, addr) = start_supervised(MAILBOX_CAPACITY, &Metrics::new(), move || actor).await;
    let duration =
        |seconds: u64| Duration::from_millis(if is_short { 100 } else { seconds * 1000 });
    let capacity = measure_capacity(&addr, duration(2)).await;
    writeln!(
        out,
        "\n{MAILBOX_CAPACITY} mailbox slots, {WORK:?} of work per message, capacity {capacity:.0} per second; times \
         in ms; full queue is {:.1} ms",
        MAILBOX_CAPACITY as f64 / capacity * 1e3
    )?;
    writeln!(
        out,
        "load offered/s accepted   shed failed    p50    p99    max shed p50 shed p99 \
         inside p99 goodput    growth    after"
    )?;
    for (load_factor, seconds) in [(2_u32, 3_u64), (10, if is_long { 60 } else { 5 })] {
        let stats = LoadStats::new();
        let before = resident_kib();
        let started_at = Instant::now();
        let rate = capacity * f64::from(load_factor);
        generate_load(addr.clone(), Arc::clone(&stats), rate, duration(seconds)).await;
        let elapsed = started_at.elapsed().as_secs_f64();
        let (accepted, shed) = (stats.accepted.count(), stats.shed.count());
        let offered = (accepted + shed) as f64 / elapsed;
        let shed_percent = 100.0 * shed as f64 / (accepted + shed) as f64;
        let goodput = accepted as f64 / elapsed / capacity;
        let failed = stats.failed.load(Ordering::Relaxed);
        let [p50, p99] = [0.5, 0.99].map(|quantile| stats.accepted.quantile_us(quantile) / 1e3);
        let [shed_p50, shed_p99] =
            [0.5, 0.99].map(|quantile| stats.shed.quantile_us(quantile) / 1e3);
        let in_task_p99 = stats.shed_in_task.quantile_us(0.99) / 1e3;
        let max = stats.accepted.max_us() / 1e3;
        let growth = |now: Option<u64>| match (before, now) {
            (Some(before), Some(now)) => format!("{} KiB", now.saturating_sub(before)),
            _ => "-".to_owned(),
        };
        let peak = growth(Some(stats.peak_kib.load(Ordering::Relaxed)).filter(|kib| *kib > 0));
        let after = growth(resident_kib());
        writeln!(
            out,
            "{load_factor:>3}x {offered:>9.0} {accepted:>8} {shed_percent:>5.1}% {failed:>6} {p50:>6.2} \
             {p99:>6.2} {max:>6.2} {shed_p50:>8.4} {shed_p99:>8.4} {in_task_p99:>10.4} {goodput:>7.3} {peak:>9} \
             {after:>8}"
        )?;
    }
    root.shutdown(Duration::from_secs(5)).await;
    Ok(())
}
