//! `bizra chaos`: injects faults into the actors of a running node while probing its endpoints, and measures the impact
//! on clients.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use bizra_api::actors::ActorTree;
use bizra_domain::fault::InjectableFault;
use bizra_proof::answer::AnswerPayload;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use reqwest::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::chaos_report::{
    ChaosReport, EndpointProbeStats, InjectedFault, InterruptedStreamCounts,
};
use crate::client::NodeClient;

/// Interval between the test requests sent to one endpoint. A few hundred requests per second are enough to hit
/// restarts that take milliseconds, without saturating the machine.
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// Interval for polling the supervision tree while an actor recovers, and so the resolution of recovery times.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time after which an actor counts as not recovered. Longer than any restart backoff in the default configuration.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout of a probe request; exceeding it counts as a failure.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Parameters of a fault injection run.
#[derive(Clone, Debug)]
pub(crate) struct ChaosPlan {
    /// Duration of the fault injection run.
    pub duration: Duration,
    /// Interval between faults.
    pub interval: Duration,
    /// Names of the actors and inference engines to inject faults into; empty means all leaf actors.
    pub actors: Vec<String>,
    /// Fault kinds to choose from.
    pub kinds: Vec<InjectableFault>,
    /// Seed for the random choice of actors and fault kinds.
    pub seed: u64,
}

/// Injects faults as `plan` specifies until its duration elapses or Ctrl-C is pressed, and reports the impact on
/// clients.
///
/// # Errors
/// Fails if the node is unreachable, does not allow fault injection, or lacks a requested actor.
pub(crate) async fn run_chaos_test(
    plan: &ChaosPlan,
    client: &NodeClient,
    diagnostics: &mut dyn Write,
) -> Result<ChaosReport, CliError> {
    let initial_leaves = collect_leaf_actors(&client.get_as(&["actors"]).await?);
    let actors = select_fault_target_actors(plan, &initial_leaves)?;
    let names = printable::escape_line(&actors.join(", "));
    writeln!(diagnostics, "bizra: seed {}, actors: {names}", plan.seed)?;

    let spinner = Spinner::start(&format!("Injecting faults for {:?}", plan.duration));
    let created =
        client.post(&["pci", "envelope", "create"], &json!({ "payload": "chaos" })).await?;
    let cancel = CancellationToken::new();
    let mut probes = JoinSet::new();
    let sign_body = json!({ "message": "chaos" });
    let verify_body = json!({ "envelope": created["envelope"] });
    let generate_body = json!({ "prompt": "The", "max_tokens": 3 });
    for (name, path, body) in [
        ("health", &["health"][..], None),
        ("identity/sign", &["identity", "sign"], Some(sign_body)),
        ("envelope/verify", &["pci", "envelope", "verify"], Some(verify_body)),
        ("inference/generate", &["inference", "generate"], Some(generate_body)),
    ] {
        probes.spawn(probe_endpoint(name, path, body, client.clone(), cancel.clone()));
    }

    let stream_task = tokio::spawn(probe_streaming_endpoint(client.clone(), cancel.clone()));

    let started_at = Instant::now();
    let outcome = inject_faults(plan, &actors, client).await;
    let elapsed = started_at.elapsed();
    cancel.cancel();
    let mut probes = probes.join_all().await;
    let (stream_probe, streams) = stream_task.await.map_err(std::io::Error::other)?;
    probes.push(stream_probe);
    probes.sort_by_key(|probe| probe.name);
    drop(spinner);
    let faults = outcome?;

    // Report the measurements even if the node did not survive the run.
    let total_restarts = |tree: &LeafActors| {
        let relevant =
            tree.iter().filter(|(name, _)| !is_child_process_name(name) || actors.contains(name));
        relevant.map(|(_, leaf)| leaf.restarts).sum::<u64>()
    };
    let restarts = match client.get_as(&["actors"]).await {
        Ok(tree) => Some(
            total_restarts(&collect_leaf_actors(&tree))
                .saturating_sub(total_restarts(&initial_leaves)),
        ),
        Err(error) => {
            writeln!(diagnostics, "bizra: warning: {}", error.to_text())?;
            let hint = "if the node shut itself down, raise supervisor.max_restarts and \
                        supervisor.group_max_restarts";
            writeln!(diagnostics, "bizra: {hint}")?;
            None
        }
    };
    Ok(ChaosReport { seed: plan.seed, elapsed, probes, streams, faults, restarts })
}

/// State of a leaf of the supervision tree: an actor without children, an engine or an agent.
#[derive(Clone, Debug, PartialEq)]
struct LeafActor {
    is_running: bool,
    incarnation: u64,
    restarts: u64,
}

type LeafActors = BTreeMap<String, LeafActor>;

fn collect_leaf_actors(tree: &ActorTree) -> LeafActors {
    let mut leaves = LeafActors::new();
    let mut stack = vec![&tree.actors];
    while let Some(actors) = stack.pop() {
        for actor in actors {
            stack.push(&actor.processes);
            if !actor.children.is_empty() {
                stack.push(&actor.children);
                continue;
            }
            let leaf = LeafActor {
                is_running: actor.state == "running",
                incarnation: actor.incarnation,
                restarts: actor.restarts,
            };
            leaves.insert(actor.name.clone(), leaf);
        }
    }
    leaves
}

/// Whether `name` refers to a child process of an actor (an inference engine or an agent), which is named `ACTOR:NAME`.
fn is_child_process_name(name: &str) -> bool {
    name.contains(':')
}

fn select_fault_target_actors(
    plan: &ChaosPlan,
    leaves: &LeafActors,
) -> Result<Vec<String>, CliError> {
    let leaf_names = || leaves.keys().cloned().collect::<Vec<_>>();
    if let Some(name) = plan.actors.iter().find(|name| !leaves.contains_key(*name)) {
        let available = leaf_names().join(", ");
        return Err(CliError::Usage(format!("unknown actor {name}; available: {available}")));
    }
    let actors = if plan.actors.is_empty() {
        leaf_names().into_iter().filter(|name| !is_child_process_name(name)).collect()
    } else {
        plan.actors.clone()
    };
    if actors.is_empty() {
        return Err(CliError::Usage(
            "cannot inject faults: the node has no actors to target".to_owned(),
        ));
    }
    Ok(actors)
}

/// Repeats one API request during fault injection until `cancel` is cancelled, recording latencies and failures.
async fn probe_endpoint(
    name: &'static str,
    path: &'static [&'static str],
    body: Option<Value>,
    client: NodeClient,
    cancel: CancellationToken,
) -> EndpointProbeStats {
    let method = if body.is_some() { Method::POST } else { Method::GET };
    let mut probe = EndpointProbeStats::new(name);
    while !cancel.is_cancelled() {
        let sent_at = Instant::now();
        let response = client.send(method.clone(), path, body.as_ref(), PROBE_TIMEOUT).await;
        let failure = match response {
            Ok(response) if response.status != 200 => {
                Some(response.body["code"].as_str().unwrap_or("no code").to_owned())
            }
            Ok(response) if response.body["valid"] == false => Some("wrong answer".to_owned()),
            Ok(_) => None,
            Err(CliError::Unreachable { .. }) => Some("no connection".to_owned()),
            Err(_) => Some("no JSON".to_owned()),
        };
        probe.record_request(sent_at.elapsed(), failure);
        sleep(PROBE_INTERVAL).await;
    }
    probe
}

/// Requests streamed answers back to back until `cancel` is cancelled.
async fn probe_streaming_endpoint(
    client: NodeClient,
    cancel: CancellationToken,
) -> (EndpointProbeStats, InterruptedStreamCounts) {
    let (mut probe, mut counts) =
        (EndpointProbeStats::new("inference/stream"), InterruptedStreamCounts::default());
    while !cancel.is_cancelled() {
        let (sent_at, mut text) = (Instant::now(), String::new());
        let failure = match stream_probe_answer(&client, &mut text).await {
            Ok(payload) if payload.text.as_ref() != Some(&text) => Some("wrong text".to_owned()),
            Ok(payload) => {
                let was_interrupted = u64::from(!payload.parts.is_empty());
                counts.interrupted += was_interrupted;
                counts.continued += was_interrupted;
                None
            }
            Err(code) => Some(code),
        };
        counts.interrupted += u64::from(failure.is_some() && !text.is_empty());
        probe.record_request(sent_at.elapsed(), failure);
        sleep(PROBE_INTERVAL).await;
    }
    (probe, counts)
}

/// Sends a test prompt and streams the answer into `text`. Returns its signed payload, or the error code.
async fn stream_probe_answer(
    client: &NodeClient,
    text: &mut String,
) -> Result<AnswerPayload, String> {
    let body = json!({ "prompt": "Tell a story.", "max_tokens": 32, "stream": true });
    let append = |chunk: &str| {
        text.push_str(chunk);
        Ok(())
    };
    match crate::generate::stream_generation(client, &body, PROBE_TIMEOUT, append).await {
        Ok(response) => AnswerPayload::from_value(&response["envelope"]["payload"])
            .map_err(|_| "no proof".to_owned()),
        Err(error @ (CliError::ErrorResponse { .. } | CliError::StreamInterrupted { .. })) => {
            Err(error.code().to_owned())
        }
        Err(_) => Err("no connection".to_owned()),
    }
}

async fn inject_faults(
    plan: &ChaosPlan,
    actors: &[String],
    client: &NodeClient,
) -> Result<Vec<InjectedFault>, CliError> {
    let mut rng = StdRng::seed_from_u64(plan.seed);
    let mut faults = Vec::new();
    let mut recovering: JoinSet<InjectedFault> = JoinSet::new();
    let mut busy: Vec<String> = Vec::new();
    let mut ticks = tokio::time::interval(plan.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let deadline = Instant::now() + plan.duration;
    let mut ctrl_c = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        tokio::select! {
            () = sleep_until(deadline) => break,
            _ = &mut ctrl_c => break,
            Some(Ok(fault)) = recovering.join_next() => {
                busy.retain(|name| *name != fault.actor);
                faults.push(fault);
            }
            _ = ticks.tick() => {
                let candidates: Vec<&String> = actors.iter().filter(|name| !busy.contains(name)).collect();
                let (Some(name), Some(kind)) = (candidates.choose(&mut rng), plan.kinds.choose(&mut rng))
                else {
                    continue;
                };
                if let Some(incarnation) = inject_actor_fault(client, name, *kind).await? {
                    busy.push((*name).clone());
                    let (client, name, kind) = (client.clone(), (*name).clone(), *kind);
                    recovering.spawn(wait_for_recovery(client, name, kind, incarnation, Instant::now()));
                }
            }
        }
    }
    faults.extend(recovering.join_all().await);
    Ok(faults)
}

/// Injects one fault into an actor. Returns the actor's start count at that moment, so that a restart can be detected,
/// or `None` if the actor was busy or not running.
async fn inject_actor_fault(
    client: &NodeClient,
    name: &str,
    kind: InjectableFault,
) -> Result<Option<u64>, CliError> {
    let Ok(tree) = client.get_as(&["actors"]).await else { return Ok(None) };
    let Some(leaf) = collect_leaf_actors(&tree).remove(name).filter(|leaf| leaf.is_running) else {
        return Ok(None);
    };
    match client.post(&["actors", name, "stop"], &json!({ "kind": kind.as_str() })).await {
        Ok(_) => Ok(Some(leaf.incarnation)),
        // The actor has stopped or is busy, which is no reason to abort the run.
        Err(CliError::ErrorResponse { status: 409 | 503 | 504, .. }) => Ok(None),
        // The failed actor may have been on the request path, so the response was lost.
        Err(CliError::Unreachable { .. }) => Ok(Some(leaf.incarnation)),
        Err(error) => Err(error),
    }
}

/// Waits up to `RECOVERY_TIMEOUT` for the actor to restart, that is, to run with a start count above
/// `start_count_at_fault`.
async fn wait_for_recovery(
    client: NodeClient,
    actor: String,
    kind: InjectableFault,
    start_count_at_fault: u64,
    injected_at: Instant,
) -> InjectedFault {
    let mut recovery_time = None;
    while recovery_time.is_none() && injected_at.elapsed() < RECOVERY_TIMEOUT {
        if let Ok(tree) = client.get_as(&["actors"]).await
            && let Some(leaf) = collect_leaf_actors(&tree).get(&actor)
            && leaf.is_running
            && leaf.incarnation > start_count_at_fault
        {
            recovery_time = Some(injected_at.elapsed());
        } else {
            sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }
    InjectedFault { actor, kind: kind.as_str(), recovery_time }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(interval_ms: u64, actors: &[&str]) -> ChaosPlan {
        ChaosPlan {
            duration: Duration::from_secs(60),
            interval: Duration::from_millis(interval_ms),
            actors: actors.iter().map(|name| name.to_string()).collect(),
            kinds: vec![InjectableFault::Panic],
            seed: 1,
        }
    }

    fn tree() -> ActorTree {
        let actor = |name: &str, state: &str, restarts: u64, children: &[Value]| {
            json!({
                "name": name, "state": state, "incarnation": restarts + 1, "restarts": restarts,
                "children": children, "queue_depth": 0, "queue_depth_max": 1, "critical": false,
                "handled": [], "failures": [], "callers": {}, "processes": [],
            })
        };
        let edge = actor("edge", "failed", 8, &[]);
        let actors =
            [actor("identity", "running", 1, &[]), actor("inference", "running", 0, &[edge])];
        serde_json::from_value(json!({ "actors": actors })).unwrap()
    }

    #[test]
    fn faults_target_only_leaf_actors() {
        let leaves = collect_leaf_actors(&tree());
        let edge = LeafActor { is_running: false, incarnation: 9, restarts: 8 };
        assert_eq!(leaves.keys().collect::<Vec<_>>(), ["edge", "identity"]);
        assert_eq!(leaves["edge"], edge);
        assert_eq!(
            select_fault_target_actors(&plan(1, &[]), &leaves).unwrap(),
            ["edge", "identity"]
        );
        assert_eq!(select_fault_target_actors(&plan(1, &["edge"]), &leaves).unwrap(), ["edge"]);
        let error =
            select_fault_target_actors(&plan(1, &["inference"]), &leaves).unwrap_err().to_string();
        assert_eq!(error, "unknown actor inference; available: edge, identity");
        assert!(select_fault_target_actors(&plan(1, &[]), &LeafActors::new()).is_err());
    }
}
