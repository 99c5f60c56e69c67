//! Simulation of agents that migrate between three nodes, with fault injection.
//!
//! Messages are lost, duplicated and delayed, nodes are full or partitioned for longer than the migration timeout,
//! clocks are skewed, and nodes crash before and after every write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bizra_agents::agent::{AgentEvent, AgentNextAction};
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::registry::{
    AgentLocation, AgentRecord, AgentRegistry, AgentRegistryChanges, NextAgentStep,
};
use bizra_agents::turn::AgentInvocationEffects;
use bizra_fixtures::soak_size;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::fixture::agent;
use crate::registry::{MIGRATION_TIMEOUT_MS, empty_registry};

const AGENTS: usize = 3;
const MIGRATIONS: u64 = 8;

#[derive(Clone, Copy, Debug)]
enum Message {
    Offer,
    Ready,
    Refused,
    Commit,
    QueryDecision,
    Decided(bool),
}

struct MigrationSimulation {
    seed: u64,
    rng: StdRng,
    registries: [AgentRegistry; 3],
    disks: [BTreeMap<String, Vec<u8>>; 3],
    /// In-flight messages: source, destination, message and agent.
    network: Vec<(usize, usize, Message, Arc<AgentRecord>)>,
    partitioned_node: Option<usize>,
    has_faults: bool,
    now_ms: u64,
    /// Persisted turns per agent, over all disks.
    turns: BTreeMap<String, u64>,
    crash_points: BTreeSet<String>,
}

impl MigrationSimulation {
    fn should_inject_fault(&mut self, probability: f64) -> bool {
        self.has_faults && self.rng.random_bool(probability)
    }

    fn clock(&self, node: usize) -> u64 {
        self.now_ms + node as u64 * 3 * MIGRATION_TIMEOUT_MS
    }

    /// Persists the changes and returns whether the node survives to act on them.
    fn persist(&mut self, node: usize, point: &str, changes: AgentRegistryChanges) -> bool {
        let (crashes_before, crashes_after) =
            (self.should_inject_fault(0.05), self.should_inject_fault(0.05));
        for (key, row) in changes.rows.iter().filter(|_| !crashes_before) {
            self.disks[node].insert(key.clone(), serde_json::to_vec(row).unwrap());
            *self.turns.entry(key.clone()).or_default() += u64::from(point == "turn");
        }
        self.registries[node].apply_persisted_entries(changes.rows);
        if crashes_before || crashes_after {
            self.crash_points.insert(format!(
                "crash {} {point}",
                if crashes_before { "before" } else { "after" }
            ));
            self.registries[node] = empty_registry(node);
            let rows = self.disks[node].iter();
            self.registries[node].apply_persisted_entries(
                rows.map(|(key, row)| (key.clone(), serde_json::from_slice(row).unwrap())),
            );
        }
        !(crashes_before || crashes_after)
    }

    fn run_due_step(&mut self, node: usize, agent_index: usize) {
        let (registry, now_ms) = (&self.registries[node], self.clock(node));
        let Ok(record) = registry.find(&format!("{agent_index:032x}")).cloned() else { return };
        let (point, changes) = match AgentRegistry::next_due_step(&record, now_ms) {
            None => return,
            Some(NextAgentStep::Turn(event)) => {
                let mut effects = AgentInvocationEffects::unchanged(&record.agent);
                let turns = effects.storage.get("turns").map_or(0, |it| it.parse().unwrap());
                assert_eq!(
                    turns,
                    self.turns[record.id()],
                    "seed {}: agent resumed from stale state",
                    self.seed
                );
                if let AgentEvent::Arrived(name) = event {
                    assert_eq!(*name, node.to_string(), "seed {}", self.seed);
                }
                effects.storage.insert("turns".into(), (turns + 1).to_string());
                let next =
                    AgentNextAction::Go(((node + self.rng.random_range(1..3)) % 3).to_string());
                (
                    "turn",
                    registry.record_invocation_result(&record, event, (effects, Ok(next)), now_ms),
                )
            }
            Some(NextAgentStep::Seal(_)) => {
                ("seal", registry.store_result_envelope(&record, json!({}), now_ms))
            }
            Some(NextAgentStep::Offer(target)) if now_ms >= target.expires_ms => {
                ("expiry", registry.abort_migration(&record, "late", now_ms))
            }
            Some(NextAgentStep::Offer(target)) => {
                return self.network.push((
                    node,
                    target.to.parse().unwrap_or(0),
                    Message::Offer,
                    record,
                ));
            }
            Some(NextAgentStep::QueryDecision(peer)) => {
                return self.network.push((
                    node,
                    peer.parse().unwrap(),
                    Message::QueryDecision,
                    record,
                ));
            }
        };
        self.persist(node, point, changes);
    }

    fn deliver(&mut self) {
        let index = self.rng.random_range(0..self.network.len());
        let is_duplicated = self.should_inject_fault(0.2);
        let (from, node, message, record) = if is_duplicated {
            self.network[index].clone()
        } else {
            self.network.swap_remove(index)
        };
        if self.should_inject_fault(0.15)
            || [Some(from), Some(node)].contains(&self.partitioned_node)
        {
            return;
        }
        let (registry, now_ms, agent) = (&self.registries[node], self.clock(node), &record.agent);
        let admit =
            || registry.validate_incoming_agent(agent, (node != 0).then_some("0"), now_ms).ok();
        let (point, changes, reply) = match message {
            Message::Offer => {
                let reply = admit().map_or(Message::Refused, |_| Message::Ready);
                return self.network.push((node, from, reply, record));
            }
            Message::Refused => {
                ("refusal", registry.abort_migration(&record, "refused", now_ms), None)
            }
            Message::Ready => {
                let Ok(changes) = registry.mark_migration_as_committing(&record, &from.to_string())
                else {
                    return;
                };
                ("commit", changes, Some(Message::Commit))
            }
            Message::Commit | Message::QueryDecision => {
                let validated = matches!(message, Message::Commit).then(admit).flatten();
                let (is_accepted, changes) = registry
                    .accept_or_refuse_migration(
                        &from.to_string(),
                        &agent.permit,
                        agent.migration_seq,
                        validated,
                        now_ms,
                    )
                    .unwrap();
                (
                    if is_accepted { "yes" } else { "no" },
                    changes,
                    Some(Message::Decided(is_accepted)),
                )
            }
            Message::Decided(is_accepted) => (
                "settle",
                registry.apply_migration_decision(&record, is_accepted.then(String::new), now_ms),
                None,
            ),
        };
        if self.persist(node, point, changes) {
            self.network.extend(reply.map(|reply| (node, from, reply, record)));
        }
    }

    fn step(&mut self) {
        self.now_ms += 50;
        if self.should_inject_fault(0.005) {
            // A partition lasts two migration timeouts on average. The values 3 and 4 match no node, which heals the
            // partition.
            self.partitioned_node = Some(self.rng.random_range(0..5));
        }
        if self.network.is_empty() || self.rng.random_bool(0.4) {
            let (node, agent_index) =
                (self.rng.random_range(0..3), self.rng.random_range(0..AGENTS));
            self.run_due_step(node, agent_index);
        } else {
            self.deliver();
        }
        for agent_index in 0..AGENTS {
            let id = format!("{agent_index:032x}");
            let locations =
                || self.registries.iter().filter_map(|it| Some(&it.find(&id).ok()?.location));
            let copies = locations()
                .filter(|it| matches!(it, AgentLocation::Here | AgentLocation::Leaving(_)))
                .count();
            let is_in_doubt = locations().any(|it| matches!(it, AgentLocation::InDoubt(..)));
            assert!(
                copies == 1 || (copies == 0 && is_in_doubt),
                "seed {}: {copies} copies",
                self.seed
            );
        }
    }

    fn is_quiescent(&self) -> bool {
        self.network.is_empty()
            && self
                .registries
                .iter()
                .flat_map(AgentRegistry::records)
                .all(|it| it.has_ended_or_migrated_away())
    }
}

#[test]
fn agent_is_never_duplicated_and_exit_result_reaches_home_node() {
    let mut crash_points = BTreeSet::new();
    for seed in 0..soak_size(40, 1000) {
        let mut sim = MigrationSimulation {
            seed,
            rng: StdRng::seed_from_u64(seed),
            registries: [0, 1, 2].map(empty_registry),
            disks: Default::default(),
            network: Vec::new(),
            partitioned_node: None,
            has_faults: false,
            now_ms: 0,
            turns: BTreeMap::new(),
            crash_points,
        };
        for agent_index in 0..AGENTS {
            let agent = agent(
                agent_index,
                AgentCapabilityGrant { trips: MIGRATIONS, ..AgentCapabilityGrant::default() },
            );
            sim.persist(0, "launch", sim.registries[0].launch(agent, Vec::new(), 0).unwrap());
        }
        sim.has_faults = true;
        (0..1000).for_each(|_| sim.step());
        (sim.has_faults, sim.partitioned_node) = (false, None);
        while !sim.is_quiescent() {
            sim.step();
            assert!(
                sim.now_ms < 100 * MIGRATION_TIMEOUT_MS,
                "seed {seed}: simulation did not terminate"
            );
        }
        for record in sim.registries[0].records() {
            let exit_reason = &record.agent.exit_result.as_ref().unwrap().text;
            assert_eq!(exit_reason, "the agent exhausted a quota: trips", "seed {seed}");
            assert_eq!(sim.turns[record.id()], MIGRATIONS + 1, "seed {seed}");
        }
        crash_points = sim.crash_points;
    }
    assert_eq!(
        crash_points.len(),
        2 * 8,
        "a crash before and after each kind of write: {crash_points:?}"
    );
}
