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
    let mut all: Vec<_> =
        keys.iter().map(|key| Replica::new(key.clone(), chain.clone(), Vec::new(), None)).collect();
    let others = |from| (0..validator_count).filter(move |to| *to != from);
    let status = all[0].status_message_for(keys[0].public_key());
    let pairs = (0..validator_count).flat_map(|from| others(from).map(move |to| (from, to)));
    let mut queue: VecDeque<_> = pairs.map(|(from, to)| (from, to, status.clone())).collect();
    for height in 1..=HEIGHTS {
        let mut at = 0;
        all[at].submit(common::something(height)).unwrap();
        loop {
            for (_, message) in all[at].poll(now).messages {
                queue.extend(others(at).map(|to| (at, to, message.clone())));
            }
            let Some((from, to, message)) = queue.pop_front() else { break };
            all[to].handle_peer_message(now, *keys[from].public_key(), message, true);
            at = to;
        }
        assert!(all.iter().all(|replica| replica.chain().height == height));
    }
}

fn bench_bare_malachite_library(validator_count: usize) {
    let (keys, genesis) = common::federation(validator_count);
    let chain = BlockchainState::from_genesis(&genesis).unwrap();
    let (validators, id) = (chain.validator_keys(), chain.federation);
    for height in 1..=HEIGHTS {
        let (mut states, starts): (Vec<_>, Vec<_>) =
            validators.iter().map(|own| initial_state(*own, &validators, height)).unzip();
        let mut queue: VecDeque<(usize, Input<BftContext>)> =
            starts.into_iter().enumerate().collect();
        let mut has_decided = vec![false; validator_count];
        while let Some((at, input)) = queue.pop_front() {
            if has_decided[at] {
                continue;
            }
            states[at].params.value_payload = malachite::ValuePayload::ProposalOnly;
            let mut coroutine = Gen::new(|co| malachite::handle(co, &mut states[at], &(), input));
            let mut resume = Resume::Start;
            while let CoResult::Yielded(effect) = coroutine.resume_with(resume) {
                resume = Resume::Continue;
                match effect {
                    Effect::SignVote(it, _) => {
                        resume = Resume::SignedVote(to_malachite(&it.ballot.sign(id, &keys[at])))
                    }
                    Effect::SignProposal(it, _) => {
                        resume =
                            Resume::SignedProposal(to_malachite(&it.ballot.sign(id, &keys[at])))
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
                        at,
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
                                .filter(|to| *to != at)
                                .map(|to| (to, input.clone())),
                        );
                    }
                    Effect::Decide(..) => has_decided[at] = true,
                    _ => {}
                }
            }
        }
        assert!(!has_decided.contains(&false));
    }
}

fn main() {
    for count in [4, 7] {
        let rate = |run: fn(usize)| {
            let began = Instant::now();
            run(count);
            HEIGHTS as f64 / began.elapsed().as_secs_f64()
        };
        let mut pairs: Vec<_> = (0..9)
            .map(|_| (rate(bench_consensus_replicas), rate(bench_bare_malachite_library)))
            .collect();
        pairs.sort_by(|a, b| (a.0 / a.1).total_cmp(&(b.0 / b.1)));
        let (ours, alone) = pairs[pairs.len() / 2];
        println!(
            "{count} validators: {ours:.0} heights/s, Malachite alone {alone:.0}, ratio {:.2}",
            ours / alone
        );
    }
}
