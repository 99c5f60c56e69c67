//! Simulation of agents that migrate in a cycle between three places, with fault injection.
//!
//! Messages are lost, duplicated and delayed, places are full or partitioned for longer than a ticket, clocks are
//! skewed, and nodes crash before and after every write.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bizra_agents::agent::{AgentEvent, AgentNextAction};
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::place::{
    AgentLocation, AgentRecord, AgentRegistry, AgentRegistryChanges, NextAgentStep,
};
use bizra_agents::turn::AgentInvocationEffects;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use crate::fixture::agent;
use crate::place::{TICKET_MS, place};

const AGENTS: usize = 3;
const TRIPS: u64 = 8;

#[derive(Clone, Copy, Debug)]
enum Message {
    Offer,
    Ready,
    Refused,
    Commit,
    Ask,
    Decided(bool),
}

struct World {
    seed: u64,
    random: StdRng,
    places: [AgentRegistry; 3],
    disks: [BTreeMap<String, Vec<u8>>; 3],
    /// In-flight messages: source, destination, message and agent.
    network: Vec<(usize, usize, Message, Arc<AgentRecord>)>,
    cut_off: Option<usize>,
    has_faults: bool,
    now_ms: u64,
    /// Persisted turns per agent, over all disks.
    turns: BTreeMap<String, u64>,
    seen: BTreeSet<String>,
}

impl World {
    fn is_faulty(&mut self, probability: f64) -> bool {
        self.has_faults && self.random.random_bool(probability)
    }

    fn clock(&self, at: usize) -> u64 {
        self.now_ms + at as u64 * 3 * TICKET_MS
    }

    /// Persists the changes and returns whether the node survives to act on them.
    fn write(&mut self, at: usize, point: &str, changes: AgentRegistryChanges) -> bool {
        let (before, after) = (self.is_faulty(0.05), self.is_faulty(0.05));
        for (key, row) in changes.rows.iter().filter(|_| !before) {
            self.disks[at].insert(key.clone(), serde_json::to_vec(row).unwrap());
            *self.turns.entry(key.clone()).or_default() += u64::from(point == "turn");
        }
        self.places[at].apply_persisted_entries(changes.rows);
        if before || after {
            self.seen.insert(format!("crash {} {point}", if before { "before" } else { "after" }));
            self.places[at] = place(at);
            let rows = self.disks[at].iter();
            self.places[at].apply_persisted_entries(
                rows.map(|(key, row)| (key.clone(), serde_json::from_slice(row).unwrap())),
            );
        }
        !(before || after)
    }

    fn work(&mut self, at: usize, number: usize) {
        let (place, now_ms) = (&self.places[at], self.clock(at));
        let Ok(record) = place.find(&format!("{number:032x}")).cloned() else { return };
        let (point, changes) = match AgentRegistry::next_due_step(&record, now_ms) {
            None => return,
            Some(NextAgentStep::Turn(event)) => {
                let mut effects = AgentInvocationEffects::unchanged(&record.agent);
                let turns = effects.storage.get("turns").map_or(0, |it| it.parse().unwrap());
                assert_eq!(turns, self.turns[record.id()], "seed {}: an old checkpoint", self.seed);
                if let AgentEvent::Arrived(name) = event {
                    assert_eq!(*name, at.to_string(), "seed {}", self.seed);
                }
                effects.storage.insert("turns".into(), (turns + 1).to_string());
                let next =
                    AgentNextAction::Go(((at + self.random.random_range(1..3)) % 3).to_string());
                (
                    "turn",
                    place.record_invocation_result(&record, event, (effects, Ok(next)), now_ms),
                )
            }
            Some(NextAgentStep::Seal(_)) => {
                ("seal", place.store_signed_agent_result(&record, json!({}), now_ms))
            }
            Some(NextAgentStep::Offer(ticket)) if now_ms >= ticket.expires_ms => {
                ("expiry", place.abort_migration(&record, "late", now_ms))
            }
            Some(NextAgentStep::Offer(ticket)) => {
                return self.network.push((
                    at,
                    ticket.to.parse().unwrap_or(0),
                    Message::Offer,
                    record,
                ));
            }
            Some(NextAgentStep::QueryDecision(peer)) => {
                return self.network.push((at, peer.parse().unwrap(), Message::Ask, record));
            }
        };
        self.write(at, point, changes);
    }

    fn deliver(&mut self) {
        let index = self.random.random_range(0..self.network.len());
        let is_doubled = self.is_faulty(0.2);
        let (from, at, message, record) =
            if is_doubled { self.network[index].clone() } else { self.network.swap_remove(index) };
        if self.is_faulty(0.15) || [Some(from), Some(at)].contains(&self.cut_off) {
            return;
        }
        let (place, now_ms, agent) = (&self.places[at], self.clock(at), &record.agent);
        let admit = || place.validate_incoming_agent(agent, (at != 0).then_some("0"), now_ms).ok();
        let (point, changes, answer) = match message {
            Message::Offer => {
                let answer = admit().map_or(Message::Refused, |_| Message::Ready);
                return self.network.push((at, from, answer, record));
            }
            Message::Refused => {
                ("refusal", place.abort_migration(&record, "refused", now_ms), None)
            }
            Message::Ready => {
                let Ok(changes) = place.mark_migration_as_committing(&record, &from.to_string())
                else {
                    return;
                };
                ("commit", changes, Some(Message::Commit))
            }
            Message::Commit | Message::Ask => {
                let arrival = matches!(message, Message::Commit).then(admit).flatten();
                let (is_taken, changes) = place
                    .accept_or_refuse_migration(
                        &from.to_string(),
                        &agent.permit,
                        agent.hop,
                        arrival,
                        now_ms,
                    )
                    .unwrap();
                (if is_taken { "yes" } else { "no" }, changes, Some(Message::Decided(is_taken)))
            }
            Message::Decided(is_taken) => (
                "settle",
                place.apply_migration_decision(&record, is_taken.then(String::new), now_ms),
                None,
            ),
        };
        if self.write(at, point, changes) {
            self.network.extend(answer.map(|answer| (at, from, answer, record)));
        }
    }

    fn step(&mut self) {
        self.now_ms += 50;
        if self.is_faulty(0.005) {
            // A partition lasts two tickets on average; 3 and 4 partition no node.
            self.cut_off = Some(self.random.random_range(0..5));
        }
        if self.network.is_empty() || self.random.random_bool(0.4) {
            let (at, number) =
                (self.random.random_range(0..3), self.random.random_range(0..AGENTS));
            self.work(at, number);
        } else {
            self.deliver();
        }
        for number in 0..AGENTS {
            let id = format!("{number:032x}");
            let all = || self.places.iter().filter_map(|it| Some(&it.find(&id).ok()?.location));
            let copies = all()
                .filter(|it| matches!(it, AgentLocation::Here | AgentLocation::Leaving(_)))
                .count();
            let is_in_doubt = all().any(|it| matches!(it, AgentLocation::InDoubt(..)));
            assert!(
                copies == 1 || (copies == 0 && is_in_doubt),
                "seed {}: {copies} copies",
                self.seed
            );
        }
    }

    fn is_at_rest(&self) -> bool {
        self.network.is_empty()
            && self
                .places
                .iter()
                .flat_map(AgentRegistry::records)
                .all(|it| it.has_ended_or_migrated_away())
    }
}

#[test]
fn there_is_never_a_second_copy_and_every_obituary_comes_home() {
    let mut seen = BTreeSet::new();
    for seed in 0..200 {
        let mut world = World {
            seed,
            random: StdRng::seed_from_u64(seed),
            places: [0, 1, 2].map(place),
            disks: Default::default(),
            network: Vec::new(),
            cut_off: None,
            has_faults: false,
            now_ms: 0,
            turns: BTreeMap::new(),
            seen,
        };
        for number in 0..AGENTS {
            let agent = agent(
                number,
                AgentCapabilityGrant { trips: TRIPS, ..AgentCapabilityGrant::default() },
            );
            world.write(0, "launch", world.places[0].launch(agent, Vec::new(), 0).unwrap());
        }
        world.has_faults = true;
        (0..1000).for_each(|_| world.step());
        (world.has_faults, world.cut_off) = (false, None);
        while !world.is_at_rest() {
            world.step();
            assert!(world.now_ms < 100 * TICKET_MS, "seed {seed}: no end");
        }
        for record in world.places[0].records() {
            let obituary = &record.agent.ending.as_ref().unwrap().text;
            assert_eq!(obituary, "the agent exhausted a quota: trips", "seed {seed}");
            assert_eq!(world.turns[record.id()], TRIPS + 1, "seed {seed}");
        }
        seen = world.seen;
    }
    assert_eq!(seen.len(), 2 * 8, "a crash before and after each kind of write: {seen:?}");
}
