//! Measures the recovery time of each child of a node as its callers see it: from fault injection to the first reply of
//! the next incarnation. Each child gets every kind of fault in turn, with enough time between faults that they do not
//! count as a crash loop.
//!
//! Without `--bench`, or with `--test`, one round is run.

use std::io::{self, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bizra_config::Config;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::event::{ActorLifecycleChange, Event, EventOrLag, Topic, TopicEvent};
use bizra_omega::messages::supervisor::{ActorInfo, InjectableFault};
use bizra_omega::node::{self, Node};
use bizra_proof::envelope::EnvelopeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

const ROUNDS: usize = 100;

/// Interval between two faults of a child, longer than `bizra_domain::restart::QUICK_EXIT_UPTIME`.
const FAULT_INTERVAL: Duration = Duration::from_millis(115);

const FAULTS: [InjectableFault; 4] =
    [InjectableFault::Panic, InjectableFault::Kill, InjectableFault::Error, InjectableFault::Stop];

/// Measurements of one child.
struct ChildRecoveryStats {
    name: &'static str,
    /// Target for the median; set only for children that have no state to load.
    median_ms_max: Option<f64>,
    baseline_latencies: Vec<Duration>,
    recovery_times: Vec<Duration>,
    restart_times: Vec<Duration>,
    unanswered: usize,
    failed_injections: usize,
}

impl ChildRecoveryStats {
    fn new(name: &'static str, is_stateless: bool) -> Self {
        Self {
            name,
            median_ms_max: is_stateless.then_some(1.0),
            baseline_latencies: Vec::new(),
            recovery_times: Vec::new(),
            restart_times: Vec::new(),
            unanswered: 0,
            failed_injections: 0,
        }
    }

    /// Sends the child a cheap request; returns false if it gets no reply. Backends have no address outside the
    /// supervision tree, so they are reached through the router, which waits for them.
    async fn probe(&self, node: &Node) -> bool {
        let (handles, deadline) = (node.handles(), call_deadline());
        match self.name {
            "identity" => handles.identity.active(deadline).await.is_ok(),
            "gate-chain" => handles.gate_chain.constitution(deadline).await.is_ok(),
            "envelope" => {
                matches!(handles.envelope.find(deadline, EnvelopeId([0; 16])).await, Ok(Ok(None)))
            }
            // A connection waits in the listen backlog until the actor accepts again.
            "http" => check_health(node.address()).await.is_ok_and(|is_healthy| is_healthy),
            _ => {
                let models = handles.inference.models(deadline);
                models.await.is_ok_and(|models| models.iter().any(|model| model.is_available))
            }
        }
    }

    /// Injects a fault and records the recovery times.
    async fn measure_recovery(&mut self, node: &Node, fault: InjectableFault) {
        let mut events = node.handles().events.subscribe(Topic::Actors);
        let name = self.name;
        if !matches!(
            node.handles().supervisor.inject_fault(call_deadline(), name.to_owned(), fault).await,
            Ok(Ok(()))
        ) {
            self.failed_injections += 1;
            return;
        }
        let started_at = Instant::now();
        let recovery_time = async { self.probe(node).await.then(|| started_at.elapsed()) };
        let restart_time = async {
            while let Some(item) = events.next().await {
                if let EventOrLag::Event(TopicEvent { event: Event::Actor(event), .. }) = item
                    && event.change == ActorLifecycleChange::Restarted
                    && event.actor.as_str() == self.name
                {
                    return Some(started_at.elapsed());
                }
            }
            None
        };
        let restart_time = tokio::time::timeout(Duration::from_secs(10), restart_time);
        let (recovery_time, restart_time) = tokio::join!(recovery_time, restart_time);
        self.unanswered += usize::from(recovery_time.is_none());
        self.recovery_times.extend(recovery_time);
        self.restart_times.extend(restart_time.ok().flatten());
    }
}

fn call_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(10))
}

/// Requests the health endpoint over a new connection; returns whether the node reports healthy.
async fn check_health(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let request =
        format!("GET /api/v1/health HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.1 200 "))
}

fn config(data_dir: &std::path::Path) -> Config {
    let mut config = Config::default();
    config.node.data_dir = data_dir.to_owned();
    config.http.port = 0;
    config.chaos.enabled = true;
    config.supervisor.max_restarts = 1_000_000;
    config.supervisor.group_max_restarts = 1_000_000;
    // Nothing listens on this port, so a local Ollama is never used.
    config.inference.ollama.url = "http://127.0.0.1:9".to_owned();
    config
}

/// Returns the given quantile (0 to 1) of the samples, in milliseconds.
fn quantile_ms(samples: &[Duration], quantile: f64) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    let rank = (sorted.len() as f64 * quantile).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).map_or(f64::NAN, |time| time.as_secs_f64() * 1e3)
}

fn report(
    out: &mut impl Write,
    children: &[ChildRecoveryStats],
    tree: &[ActorInfo],
) -> io::Result<()> {
    writeln!(out, "failure to first answer, in ms; goals: median < 1 if stateless, p99 < 10")?;
    writeln!(
        out,
        "child            faults undisturbed  median     p99     max restarted     p99 \
         restarts unanswered median    p99"
    )?;
    let verdict = |is_met: bool| if is_met { "met" } else { "MISSED" };
    for child in children {
        let actors = tree.iter().flat_map(|info| std::iter::once(info).chain(&info.children));
        let restarts = actors.filter(|info| info.name.as_str() == child.name).map(|i| i.restarts);
        let restarts: u64 = restarts.sum();
        let baseline = quantile_ms(&child.baseline_latencies, 0.5);
        let [median, p99, max] =
            [0.5, 0.99, 1.0].map(|quantile| quantile_ms(&child.recovery_times, quantile));
        let [restart_p50, restart_p99] =
            [0.5, 0.99].map(|quantile| quantile_ms(&child.restart_times, quantile));
        let (name, faults) = (child.name, child.recovery_times.len());
        let failed = child.unanswered + child.failed_injections;
        let median_verdict = child.median_ms_max.map_or("-", |max| verdict(median < max));
        let p99_verdict = verdict(p99 < 10.0);
        writeln!(
            out,
            "{name:<16} {faults:>6} {baseline:>11.3} {median:>7.3} {p99:>7.3} {max:>7.3} \
             {restart_p50:>9.3} {restart_p99:>7.3} {restarts:>8} {failed:>10} {median_verdict:>6} {p99_verdict:>6}"
        )?;
    }
    // Per fault, because the code paths differ: a stop is graceful, and a panic unwinds.
    writeln!(out, "\nmedian and max by fault, in ms")?;
    write!(out, "{:<17}", "child")?;
    for fault in FAULTS {
        write!(out, " {:>17}", fault.as_str())?;
    }
    writeln!(out)?;
    for child in children {
        write!(out, "{:<17}", child.name)?;
        for fault_index in 0..FAULTS.len() {
            let samples =
                child.recovery_times.iter().copied().skip(fault_index).step_by(FAULTS.len());
            let times: Vec<_> = samples.collect();
            let (median, max) = (quantile_ms(&times, 0.5), quantile_ms(&times, 1.0));
            write!(out, " {median:>8.3} {max:>8.3}")?;
        }
        writeln!(out)?;
    }
    Ok(())
}

async fn measure(mut out: impl Write + Send, rounds: usize) -> io::Result<()> {
    let dir = tempfile::tempdir()?;
    let node = node::start(config(dir.path())).await.map_err(io::Error::other)?;
    let mut children = vec![
        ChildRecoveryStats::new("identity", false),
        ChildRecoveryStats::new("gate-chain", true),
        ChildRecoveryStats::new("envelope", false),
        ChildRecoveryStats::new("edge", true),
        ChildRecoveryStats::new("ollama", true),
        ChildRecoveryStats::new("inference-router", true),
        ChildRecoveryStats::new("inference", false),
        ChildRecoveryStats::new("http", true),
    ];
    for child in &mut children {
        // The model loads in the background after startup and is not listed until then.
        let deadline = Instant::now() + Duration::from_secs(10);
        while !child.probe(&node).await && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for _ in 0..rounds {
            let started_at = Instant::now();
            if child.probe(&node).await {
                child.baseline_latencies.push(started_at.elapsed());
            }
        }
    }
    for round in 0..rounds {
        tokio::time::sleep(FAULT_INTERVAL).await;
        for child in &mut children {
            child.measure_recovery(&node, FAULTS[round % FAULTS.len()]).await;
        }
    }
    let tree = node.handles().supervisor.tree(call_deadline()).await.map_err(io::Error::other)?;
    node.shutdown().await;
    report(&mut out, &children, &tree)
}

fn main() -> io::Result<()> {
    let has_flag = |flag: &str| std::env::args().any(|argument| argument == flag);
    let is_short = has_flag("--test") || !has_flag("--bench");
    let default_hook = std::panic::take_hook();
    // Injected panics are expected; a backtrace for each would bury the results.
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload_as_str().is_none_or(|text| !text.starts_with("injected")) {
            default_hook(panic);
        }
    }));
    let rounds = if is_short { 1 } else { ROUNDS };
    let runtime = Runtime::new()?;
    // Run on the actors' runtime, as the node's own callers do, not on a separate thread.
    runtime.block_on(runtime.spawn(measure(io::stdout(), rounds))).map_err(io::Error::other)?
}
