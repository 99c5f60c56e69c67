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

/// Interval between two faults of a child, longer than `bizra_domain::restart::QUICK`.
const REST: Duration = Duration::from_millis(115);

const FAULTS: [InjectableFault; 4] =
    [InjectableFault::Panic, InjectableFault::Kill, InjectableFault::Error, InjectableFault::Stop];

/// Measurements of one child.
struct Child {
    name: &'static str,
    /// Target for the median; set only for children that have no state to load.
    median_ms_max: Option<f64>,
    undisturbed: Vec<Duration>,
    answered: Vec<Duration>,
    restarted: Vec<Duration>,
    unanswered: usize,
    refused: usize,
}

impl Child {
    fn new(name: &'static str, is_stateless: bool) -> Self {
        Self {
            name,
            median_ms_max: is_stateless.then_some(1.0),
            undisturbed: Vec::new(),
            answered: Vec::new(),
            restarted: Vec::new(),
            unanswered: 0,
            refused: 0,
        }
    }

    /// Sends the child a cheap request; returns false if it gets no reply. Backends have no address outside the
    /// supervision tree, so they are reached through the router, which waits for them.
    async fn ask(&self, node: &Node) -> bool {
        let (handles, wait) = (node.handles(), wait());
        match self.name {
            "identity" => handles.identity.active(wait).await.is_ok(),
            "gate-chain" => handles.gate_chain.constitution(wait).await.is_ok(),
            "envelope" => {
                matches!(handles.envelope.find(wait, EnvelopeId([0; 16])).await, Ok(Ok(None)))
            }
            // A connection waits in the listen backlog until the actor accepts again.
            "http" => health(node.address()).await.is_ok_and(|is_well| is_well),
            _ => {
                let models = handles.inference.models(wait);
                models.await.is_ok_and(|models| models.iter().any(|model| model.is_available))
            }
        }
    }

    /// Injects a fault and records the recovery times.
    async fn fail(&mut self, node: &Node, fault: InjectableFault) {
        let mut events = node.handles().events.subscribe(Topic::Actors);
        let name = self.name;
        if !matches!(
            node.handles().supervisor.inject_fault(wait(), name.to_owned(), fault).await,
            Ok(Ok(()))
        ) {
            self.refused += 1;
            return;
        }
        let began = Instant::now();
        let answered = async { self.ask(node).await.then(|| began.elapsed()) };
        let restarted = async {
            while let Some(heard) = events.next().await {
                if let EventOrLag::Event(TopicEvent { event: Event::Actor(event), .. }) = heard
                    && event.change == ActorLifecycleChange::Restarted
                    && event.actor.as_str() == self.name
                {
                    return Some(began.elapsed());
                }
            }
            None
        };
        let restarted = tokio::time::timeout(Duration::from_secs(10), restarted);
        let (answered, restarted) = tokio::join!(answered, restarted);
        self.unanswered += usize::from(answered.is_none());
        self.answered.extend(answered);
        self.restarted.extend(restarted.ok().flatten());
    }
}

fn wait() -> Deadline {
    Deadline::after(Duration::from_secs(10))
}

/// Requests the health endpoint over a new connection; returns whether the node reports healthy.
async fn health(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address).await?;
    let request =
        format!("GET /api/v1/health HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    Ok(answer.starts_with(b"HTTP/1.1 200 "))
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

/// Returns the `share` quantile of the samples, in milliseconds.
fn quantile_ms(samples: &[Duration], share: f64) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable();
    let place = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(place.saturating_sub(1)).map_or(f64::NAN, |time| time.as_secs_f64() * 1e3)
}

fn report(out: &mut impl Write, children: &[Child], tree: &[ActorInfo]) -> io::Result<()> {
    writeln!(out, "failure to first answer, in ms; goals: median < 1 if stateless, p99 < 10")?;
    writeln!(
        out,
        "child            faults undisturbed  median     p99     max restarted     p99 \
         restarts unanswered median    p99"
    )?;
    let goal = |is_met: bool| if is_met { "met" } else { "MISSED" };
    for child in children {
        let all = tree.iter().flat_map(|info| std::iter::once(info).chain(&info.children));
        let restarts = all.filter(|info| info.name.as_str() == child.name).map(|i| i.restarts);
        let restarts: u64 = restarts.sum();
        let undisturbed = quantile_ms(&child.undisturbed, 0.5);
        let [median, p99, max] = [0.5, 0.99, 1.0].map(|share| quantile_ms(&child.answered, share));
        let [again, again_p99] = [0.5, 0.99].map(|share| quantile_ms(&child.restarted, share));
        let (name, faults) = (child.name, child.answered.len());
        let failed = child.unanswered + child.refused;
        let is_quick = child.median_ms_max.map_or("-", |max| goal(median < max));
        let is_even = goal(p99 < 10.0);
        writeln!(
            out,
            "{name:<16} {faults:>6} {undisturbed:>11.3} {median:>7.3} {p99:>7.3} {max:>7.3} \
             {again:>9.3} {again_p99:>7.3} {restarts:>8} {failed:>10} {is_quick:>6} {is_even:>6}"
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
        for turn in 0..FAULTS.len() {
            let of_fault = child.answered.iter().copied().skip(turn).step_by(FAULTS.len());
            let times: Vec<_> = of_fault.collect();
            let (median, max) = (quantile_ms(&times, 0.5), quantile_ms(&times, 1.0));
            write!(out, " {median:>8.3} {max:>8.3}")?;
        }
        writeln!(out)?;
    }
    Ok(())
}

async fn measure(mut out: impl Write + Send, rounds: usize) -> io::Result<()> {
    let folder = tempfile::tempdir()?;
    let node = node::start(config(folder.path())).await.map_err(io::Error::other)?;
    let mut children = vec![
        Child::new("identity", false),
        Child::new("gate-chain", true),
        Child::new("envelope", false),
        Child::new("edge", true),
        Child::new("ollama", true),
        Child::new("inference-router", true),
        Child::new("inference", false),
        Child::new("http", true),
    ];
    for child in &mut children {
        // The model loads in the background after startup and is not listed until then.
        let given_up = Instant::now() + Duration::from_secs(10);
        while !child.ask(&node).await && Instant::now() < given_up {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        for _ in 0..rounds {
            let began = Instant::now();
            if child.ask(&node).await {
                child.undisturbed.push(began.elapsed());
            }
        }
    }
    for round in 0..rounds {
        tokio::time::sleep(REST).await;
        for child in &mut children {
            child.fail(&node, FAULTS[round % FAULTS.len()]).await;
        }
    }
    let tree = node.handles().supervisor.tree(wait()).await.map_err(io::Error::other)?;
    node.shutdown().await;
    report(&mut out, &children, &tree)
}

fn main() -> io::Result<()> {
    let has = |flag: &str| std::env::args().any(|argument| argument == flag);
    let is_short = has("--test") || !has("--bench");
    let usual = std::panic::take_hook();
    // Injected panics are expected; a backtrace for each would bury the results.
    std::panic::set_hook(Box::new(move |panic| {
        if panic.payload_as_str().is_none_or(|text| !text.starts_with("chaos")) {
            usual(panic);
        }
    }));
    let rounds = if is_short { 1 } else { ROUNDS };
    let runtime = Runtime::new()?;
    // Run on the actors' runtime, as the node's own callers do, not on a separate thread.
    runtime.block_on(runtime.spawn(measure(io::stdout(), rounds))).map_err(io::Error::other)?
}
