//! Single-threaded throughput in heights per second for four and seven validators, without disk or network.
//!
//! The baseline is Malachite alone, agreeing on bare ids and verifying the signatures that it requests.

#![expect(clippy::print_stdout, reason = "it prints what it measured")]

#[path = "../tests/common/mod.rs"]
mod common;

use std::collections::VecDeque;
use std::time::Instant;

use bizra_consensus::context::{
    BftContext, MalachiteNewtype, from_malachite, initial_state, to_malachite,
};
use bizra_consensus::{ClockReading, Replica};
use bizra_domain::chain::BlockchainState;
use malachite::r#gen::{CoResult, Gen};
use malachite::{ConsensusMsg, Effect, Input, LocallyProposedValue, Resume, SignedConsensusMsg};

const HEIGHTS: u64 = 100;

fn bench_consensus_replicas(validator_count: usize) {
    let (keys, genesis) = common::federation(validator_count);
    let (chain, now) = (BlockchainState::from_genesis(&genesis).unwrap(), ClockReading::default());
    let mut replicas: Vec<_> =
        keys.iter().map(|key| Replica::new(key.clone(), chain.clone(), Vec::new(), None)).collect();
    let others = |from| (0..validator_count).filter(move |to| *to != from);
    let status = replicas[0].status_message_for(keys[0].public_key());
    let pairs = (0..validator_count).flat_map(|from| others(from).map(move |to| (from, to)));
    let mut queue: VecDeque<_> = pairs.map(|(from, to)| (from, to, status.clone())).collect();
    for height in 1..=HEIGHTS {
        let mut index = 0;
        replicas[index].submit(common::sample_operation(height)).unwrap();
        loop {
            for (_, message) in replicas[index].poll(now).messages {
                queue.extend(others(index).map(|to| (index, to, message.clone())));
            }
            let Some((from, to, message)) = queue.pop_front() else { break };
            replicas[to].handle_peer_message(now, *keys[from].public_key(), message, true);
            index = to;
        }
        assert!(replicas.iter().all(|replica| replica.chain().height == height));
    }
}

fn bench_bare_malachite_library(validator_count: usize) {
    let (keys, genesis) = common::federation(validator_count);
    let chain = BlockchainState::from_genesis(&genesis).unwrap();
    let (validators, id) = (chain.validator_keys(), chain.federation);
    for height in 1..=HEIGHTS {
        let (mut states, starts): (Vec<_>, Vec<_>) =
            validators.iter().map(|own_key| initial_state(*own_key, &validators, height)).unzip();
        let mut queue: VecDeque<(usize, Input<BftContext>)> =
            starts.into_iter().enumerate().collect();
        let mut has_decided = vec![false; validator_count];
        while let Some((index, input)) = queue.pop_front() {
            if has_decided[index] {
                continue;
            }
            states[index].params.value_payload = malachite::ValuePayload::ProposalOnly;
            let mut coroutine =
                Gen::new(|co| malachite::handle(co, &mut states[index], &(), input));
            let mut resume = Resume::Start;
            while let CoResult::Yielded(effect) = coroutine.resume_with(resume) {
                resume = Resume::Continue;
                match effect {
                    Effect::SignVote(it, _) => {
                        resume = Resume::SignedVote(to_malachite(&it.ballot.sign(id, &keys[index])))
                    }
                    Effect::SignProposal(it, _) => {
                        resume =
                            Resume::SignedProposal(to_malachite(&it.ballot.sign(id, &keys[index])))
                    }
                    Effect::VerifySignature(signed, ..) => {
                        let signed =
                            signed.map(|(ConsensusMsg::Vote(it) | ConsensusMsg::Proposal(it))| it);
                        resume = Resume::SignatureValidity(from_malachite(signed).is_valid(id));
                    }
                    // Skipped in the baseline's favour: these votes were already verified individually.
                    Effect::VerifyCommitCertificate(..) => {
                        resume = Resume::CertificateValidity(Ok(()))
                    }
                    Effect::GetValue(height, round, ..) => queue.push_back((
                        index,
                        Input::Propose(LocallyProposedValue::new(
                            height,
                            round,
                            MalachiteNewtype(id),
                        )),
                    )),
                    Effect::PublishConsensusMsg(message, _) => {
                        let input = match message {
                            SignedConsensusMsg::Vote(vote) => Input::Vote(vote),
                            SignedConsensusMsg::Proposal(proposal) => Input::Proposal(proposal),
                        };
                        queue.extend(
                            (0..validator_count)
                                .filter(|to| *to != index)
                                .map(|to| (to, input.clone())),
                        );
                    }
                    Effect::Decide(..) => has_decided[index] = true,
                    _ => {}
                }
            }
        }
        assert!(!has_decided.contains(&false));
    }
}

fn main() {
    for count in [4, 7] {
        let measure_rate = |run: fn(usize)| {
            let started_at = Instant::now();
            run(count);
            HEIGHTS as f64 / started_at.elapsed().as_secs_f64()
        };
        let mut pairs: Vec<_> = (0..9)
            .map(|_| {
                (measure_rate(bench_consensus_replicas), measure_rate(bench_bare_malachite_library))
            })
            .collect();
        pairs.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
        let (replica_rate, baseline_rate) = pairs[pairs.len() / 2];
        println!(
            "{count} validators: {replica_rate:.0} heights/s, Malachite alone {baseline_rate:.0}, ratio {:.2}",
            replica_rate / baseline_rate
        );
    }
}
