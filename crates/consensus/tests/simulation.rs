//! Deterministic simulation of four and seven validators, with seeded fault injection.
//! `cargo xtask test-long safety_and_liveness --no-capture` runs more of them.
//!
//! A Byzantine validator is two replicas with one key, each visible to some of the others (Bano et al.: Twins, 2021).
//! They also alter their votes and proposals at random.

#![expect(clippy::print_stdout, reason = "it prints what it measured")]

mod common;

use std::collections::BTreeMap;
use std::sync::Arc;

use bizra_consensus::{ClockReading, Replica, ReplicaMessage, WalEntry};
use bizra_domain::chain::{
    BlockchainState, CommittedBlock, RoundStep, VoteOrProposal, max_faulty_validators,
};
use bizra_fixtures::soak_size;
use bizra_proof::digest::Digest;
use bizra_proof::identity::{NodeKey, PublicKey};
use common::{federation, sample_operation};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Time at which fault injection stops; only the Byzantine validators misbehave afterwards.
const FAULTS_END_MS: u64 = 4000;

#[derive(Clone)]
struct Disk {
    chain: BlockchainState,
    blocks: Vec<CommittedBlock>,
    wal: Vec<WalEntry>,
}

struct SimulatedValidator {
    key: Arc<NodeKey>,
    is_byzantine: bool,
    replica: Replica,
    disk: Disk,
    backup: Disk,
    last_signed: Option<VoteOrProposal>,
    /// Network partition; only machines in the same partition can communicate.
    partition: u8,
}

impl SimulatedValidator {
    fn restart(&mut self) {
        let Disk { chain, wal, .. } = self.disk.clone();
        self.replica = Replica::new(self.key.clone(), chain, wal, self.last_signed);
    }
}

struct ConsensusSimulation {
    seed: u64,
    rng: StdRng,
    now_ms: u64,
    machines: Vec<SimulatedValidator>,
    /// Messages keyed by arrival time and a tiebreaker.
    in_flight: BTreeMap<(u64, u64), (PublicKey, usize, ReplicaMessage)>,
    decided: BTreeMap<u64, Digest>,
    has_conflict: bool,
    /// Ballots sent by honest validators.
    ballots: BTreeMap<(PublicKey, (u64, u32, RoundStep)), VoteOrProposal>,
    equivocation_reports: usize,
    loss_rate: f64,
    delay_ms_max: u64,
}

impl ConsensusSimulation {
    fn new(seed: u64, count: usize, byzantine_count: usize) -> Self {
        let (keys, genesis) = federation(count);
        let chain = BlockchainState::from_genesis(&genesis).unwrap();
        let machine = |index: usize| {
            let key = keys[(index + seed as usize / 2) % count].clone();
            let disk = Disk { chain: chain.clone(), blocks: Vec::new(), wal: Vec::new() };
            let replica = Replica::new(key.clone(), chain.clone(), Vec::new(), None);
            SimulatedValidator {
                key,
                is_byzantine: index < byzantine_count,
                replica,
                backup: disk.clone(),
                disk,
                last_signed: None,
                partition: 0,
            }
        };
        let mut rng = StdRng::seed_from_u64(seed);
        Self {
            seed,
            now_ms: 0,
            machines: (0..count).chain(0..byzantine_count).map(machine).collect(),
            in_flight: BTreeMap::new(),
            decided: BTreeMap::new(),
            has_conflict: false,
            ballots: BTreeMap::new(),
            equivocation_reports: 0,
            loss_rate: rng.random_range(0.0..0.15),
            delay_ms_max: [20, 100, 500][rng.random_range(0..3)],
            rng,
        }
    }

    fn should_inject_fault(&mut self, probability: f64) -> bool {
        self.now_ms < FAULTS_END_MS && self.rng.random_bool(probability)
    }

    fn send(&mut self, from: usize, to: Option<PublicKey>, message: &ReplicaMessage) {
        let SimulatedValidator { is_byzantine, partition, .. } = self.machines[from];
        let key = self.machines[from].key.clone();
        if let ReplicaMessage::Vote(signed) | ReplicaMessage::Proposal(signed, _) = message
            && !is_byzantine
            && signed.ballot.validator == *key.public_key()
        {
            let ballot = signed.ballot;
            let first = self
                .ballots
                .entry((ballot.validator, ballot.height_round_step()))
                .or_insert(ballot);
            assert_eq!(*first, ballot, "seed {}: an honest validator signed twice", self.seed);
        }
        for index in 0..self.machines.len() {
            let other = *self.machines[index].key.public_key();
            let is_recipient = other != *key.public_key() && to.is_none_or(|to| to == other);
            let loss_rate =
                if partition == self.machines[index].partition { self.loss_rate } else { 1.0 };
            if !is_recipient || self.should_inject_fault(loss_rate) {
                continue;
            }
            let mut message = message.clone();
            let federation = self.machines[from].disk.chain.federation;
            match &mut message {
                // Hide the echoed vote from a Byzantine replica, which would otherwise detect its twin and abstain.
                ReplicaMessage::Status { receiver_last_signed, .. }
                    if self.machines[index].is_byzantine =>
                {
                    *receiver_last_signed = None
                }
                ReplicaMessage::Vote(signed) if is_byzantine && self.rng.random_bool(0.2) => {
                    let block = self.rng.random_bool(0.5).then(|| [7; 32].into());
                    *signed = VoteOrProposal { block, ..signed.ballot }.sign(federation, &key);
                }
                ReplicaMessage::Proposal(signed, block)
                    if is_byzantine && self.rng.random_bool(0.3) =>
                {
                    block.header.at_ms += 1;
                    *signed = VoteOrProposal { block: block.header.id().ok(), ..signed.ballot }
                        .sign(federation, &key);
                }
                _ => {}
            }
            let delay_ms_max = if self.now_ms < FAULTS_END_MS { self.delay_ms_max } else { 20 };
            let arrival =
                (self.now_ms + self.rng.random_range(1..=delay_ms_max), self.rng.random());
            self.in_flight.insert(arrival, (*key.public_key(), index, message));
        }
    }

    fn clock(&self) -> ClockReading {
        ClockReading { wall_ms: self.now_ms as i64, monotonic_ms: self.now_ms }
    }

    /// Carries out a replica's effects, unless it crashes between two of them.
    fn poll(&mut self, index: usize) {
        let (now, seed) = (self.clock(), self.seed);
        let effects = self.machines[index].replica.poll(now);
        let is_crash = effects.last_signed.is_some() && self.should_inject_fault(0.03);
        let completed_steps = if is_crash { self.rng.random_range(0..3) } else { 3 };
        let machine = &mut self.machines[index];
        if let Some(reason) = machine.replica.abstention_reason().filter(|_| !machine.is_byzantine)
        {
            assert!(reason.contains("missing from its store"), "seed {seed}: {reason}");
        }
        for block in effects.blocks.iter().filter(|_| !machine.is_byzantine) {
            let header = &block.certificate.header;
            let id = header.id().unwrap();
            self.has_conflict |= *self.decided.entry(header.height).or_insert(id) != id;
        }
        if completed_steps > 0 {
            if !effects.blocks.is_empty() {
                (machine.disk.chain, machine.disk.wal) =
                    (machine.replica.chain().clone(), Vec::new());
            }
            machine.disk.blocks.extend(effects.blocks);
            machine.disk.wal.extend(effects.wal);
        }
        if completed_steps > 1 {
            machine.last_signed = effects.last_signed.or(machine.last_signed);
        }
        if is_crash {
            return machine.restart();
        }
        for (to, message) in &effects.messages {
            self.send(index, *to, message);
        }
        for (to, first_height) in effects.block_requests {
            let blocks = self.machines[index].disk.blocks[first_height as usize - 1..].to_vec();
            self.send(index, Some(to), &ReplicaMessage::Blocks(blocks));
        }
        for evidence in effects.evidence {
            let accused =
                self.machines.iter().find(|it| *it.key.public_key() == evidence.validator());
            assert!(accused.unwrap().is_byzantine, "seed {seed}: an honest validator is accused");
            self.equivocation_reports += 1;
        }
    }

    /// Advances the simulation by one millisecond.
    fn step(&mut self) {
        while let Some(entry) = self.in_flight.first_entry().filter(|it| it.key().0 <= self.now_ms)
        {
            let (from, to, message) = entry.remove();
            // Gates differ from machine to machine.
            let (now, is_acceptable) = (self.clock(), !self.should_inject_fault(0.03));
            self.machines[to].replica.handle_peer_message(now, from, message, is_acceptable);
            self.poll(to);
        }
        for index in 0..self.machines.len() {
            let is_heartbeat = self.now_ms % 500 == index as u64;
            if is_heartbeat {
                for to in self.machines[index].disk.chain.validator_keys() {
                    self.send(
                        index,
                        Some(to),
                        &self.machines[index].replica.status_message_for(&to),
                    );
                }
                if !self.should_inject_fault(0.7) {
                    self.machines[index]
                        .replica
                        .submit(sample_operation(self.rng.random()))
                        .unwrap();
                }
            }
            if is_heartbeat || self.machines[index].replica.next_deadline_ms() <= self.now_ms {
                self.poll(index);
            }
        }
        self.now_ms += 1;
    }

    /// Injects partitions and crashes, and rolls back the stores of the machines in `restored`.
    fn run_with_faults(&mut self, restored: std::ops::Range<usize>) {
        while self.now_ms < FAULTS_END_MS {
            if self.should_inject_fault(0.002) {
                let partition_count = self.rng.random_range(1..=2);
                self.machines
                    .iter_mut()
                    .for_each(|it| it.partition = self.rng.random_range(0..partition_count));
            }
            if self.should_inject_fault(0.002) {
                let index = self.rng.random_range(0..self.machines.len());
                let machine = &mut self.machines[index];
                if restored.contains(&index) {
                    machine.disk = machine.backup.clone();
                }
                machine.restart();
            }
            if self.should_inject_fault(0.001) {
                self.machines.iter_mut().for_each(|it| it.backup = it.disk.clone());
            }
            self.step();
        }
    }

    /// Returns the milliseconds until every honest machine has committed a new block.
    fn run_until_progress(&mut self) -> u64 {
        let height = self.decided.len() as u64;
        while self.machines.iter().any(|it| !it.is_byzantine && it.disk.chain.height <= height) {
            assert!(self.now_ms < FAULTS_END_MS + 30_000, "seed {}: no progress", self.seed);
            self.step();
        }
        self.now_ms - FAULTS_END_MS
    }
}

#[test]
fn safety_and_liveness_hold_with_fewer_than_a_third_faulty() {
    let schedules = soak_size(8, 1000);
    let (mut recoveries, mut blocks, mut equivocation_reports) = (Vec::new(), 0, 0);
    for seed in 0..schedules {
        let count = [4, 7][seed as usize % 2];
        // A validator that lost its votes abstains for a height, so it counts as faulty.
        let faulty = max_faulty_validators(count);
        let byzantine_count = faulty - usize::from(seed % 3 == 0);
        let mut simulation = ConsensusSimulation::new(seed, count, byzantine_count);
        simulation.run_with_faults(byzantine_count..faulty);
        recoveries.push(simulation.run_until_progress());
        assert!(!simulation.has_conflict, "seed {seed}: two blocks at one height");
        blocks += simulation.decided.len();
        equivocation_reports += simulation.equivocation_reports;
    }
    assert!(equivocation_reports > 0);
    recoveries.sort_unstable();
    let [median, p99, max] = [50, 99, 100].map(|it| recoveries[(recoveries.len() - 1) * it / 100]);
    let late = recoveries.iter().filter(|ms| **ms > 2000).count();
    println!("{schedules} schedules, {blocks} blocks, {equivocation_reports} accusations");
    println!("progress after {median} ms (median), {p99} (99 %), {max} (max); {late} above 2 s");
}

#[test]
fn rolling_back_every_store_causes_no_double_signing() {
    for seed in 0..10 {
        let mut simulation = ConsensusSimulation::new(seed, 4, 1);
        simulation.run_with_faults(0..4);
        assert!(!simulation.has_conflict, "seed {seed}");
    }
}

/// Shows that the simulation can detect a safety violation.
#[test]
fn two_byzantine_validators_of_four_can_fork_the_chain() {
    assert!((0..50).any(|seed| {
        let mut simulation = ConsensusSimulation::new(seed, 4, 2);
        simulation.machines[3..].iter_mut().for_each(|machine| machine.partition = 1);
        (0..FAULTS_END_MS).any(|_| {
            simulation.step();
            simulation.has_conflict
        })
    }));
}
