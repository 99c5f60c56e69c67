//! Chain validation rules, and replica behavior after state loss.

mod common;

use std::convert::Infallible;
use std::sync::Arc;

use bizra_consensus::{ClockReading, Replica, ReplicaEffects, ReplicaMessage, WalEntry};
use bizra_domain::chain::{
    Ballot, BallotStep, Block, BlockchainState, ChainError, CommitCertificate, CommittedBlock,
    Equivocation, GovernanceMotion, SignedBallot, SignedGenesis, Transaction, TransactionPayload,
    Validator,
};
use bizra_proof::identity::{NodeKey, SignaturePurpose};
use bizra_proof::tlog::{Checkpoint, MerkleTree, Witness, leaf_hash};
use common::{federation, something};
use serde_json::{Value, json};

struct Four {
    keys: Vec<Arc<NodeKey>>,
    chain: BlockchainState,
}

impl Four {
    fn new() -> Self {
        let (keys, genesis) = federation(4);
        Self { keys, chain: BlockchainState::from_genesis(&genesis).unwrap() }
    }

    fn block(&self, author: usize, operation: TransactionPayload) -> Block {
        let (chain, key) = (&self.chain, &self.keys[author]);
        let transaction =
            Transaction::sign(chain.federation, chain.height + 1, operation, key).unwrap();
        chain.build_block(*self.keys[0].public_key(), 1000, vec![transaction]).unwrap()
    }

    fn ballot(&self, key: &NodeKey, step: BallotStep, block: &Block) -> SignedBallot {
        let (height, block, validator) =
            (block.header.height, block.header.id().ok(), *key.public_key());
        Ballot { height, round: 0, step, block, valid_round: None, validator }
            .sign(self.chain.federation, key)
    }

    fn voted(&self, block: Block, step: BallotStep, voters: &[Arc<NodeKey>]) -> CommittedBlock {
        let vote = |key: &Arc<NodeKey>| {
            (key.public_key().to_hex(), self.ballot(key, step, &block).signature.to_hex())
        };
        let votes = voters.iter().map(vote).collect();
        CommittedBlock {
            certificate: CommitCertificate { header: block.header, round: 0, votes },
            transactions: block.transactions,
        }
    }

    fn decide(&mut self, block: Block) -> Result<CommittedBlock, ChainError> {
        self.chain.verify_and_apply(self.voted(block, BallotStep::Precommit, &self.keys))
    }

    /// Starts the first validator from `before` and delivers the proposer's `block` to it.
    fn shown(
        &self,
        block: &Block,
        before: ReplicaEffects,
        echo: Option<SignedBallot>,
    ) -> (Replica, ReplicaEffects) {
        let mut replica =
            Replica::new(self.keys[0].clone(), self.chain.clone(), before.wal, before.guard);
        let proposal = self.ballot(&self.keys[1], BallotStep::Propose, block);
        let messages = [
            (1, ReplicaMessage::Proposal(proposal, Box::new(block.clone()))),
            (1, ReplicaMessage::Status { height: 0, yours: None }),
            (2, ReplicaMessage::Status { height: 0, yours: echo }),
        ];
        for (from, message) in messages {
            replica.handle_peer_message(
                ClockReading::default(),
                *self.keys[from].public_key(),
                message,
                true,
            );
        }
        let effects = replica.poll(ClockReading::default());
        (replica, effects)
    }
}

fn last_vote(effects: &ReplicaEffects) -> Option<SignedBallot> {
    effects
        .messages
        .iter()
        .rev()
        .find_map(|(_, it)| if let ReplicaMessage::Vote(vote) = it { Some(*vote) } else { None })
}

/// Every document that differs from `value` in one number or text, or has one more member.
fn changed(value: &Value) -> Vec<Value> {
    let with = |edit: &dyn Fn(&mut Value)| {
        let mut copy = value.clone();
        edit(&mut copy);
        copy
    };
    match value {
        Value::Number(number) => vec![json!(number.as_u64().unwrap() + 1)],
        Value::String(text) => {
            vec![json!(format!("{}{}", u8::from(text.starts_with('0')), &text[1..]))]
        }
        Value::Array(items) => {
            let all = items
                .iter()
                .enumerate()
                .flat_map(|(at, item)| changed(item).into_iter().map(move |new| (at, new)));
            all.map(|(at, new)| with(&|it| it[at] = new.clone())).collect()
        }
        Value::Object(members) => {
            let all = members.iter().flat_map(|(name, it)| {
                changed(it).into_iter().map(move |new| (name.as_str(), new))
            });
            all.chain([("status", json!(1))])
                .map(|(name, new)| with(&|it| it[name] = new.clone()))
                .collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn nothing_in_a_genesis_document_or_a_block_can_be_changed_or_added() {
    for document in changed(&json!(federation(4).1)) {
        let read = serde_json::from_value::<SignedGenesis>(document.clone());
        assert!(!read.is_ok_and(|it| it.verify().is_ok()), "{document}");
    }
    let mut four = Four::new();
    let block = four.voted(four.block(1, something(1)), BallotStep::Precommit, &four.keys[1..]);
    for document in changed(&json!(block)) {
        let read = serde_json::from_value(document.clone());
        assert!(!read.is_ok_and(|it| four.chain.verify_and_apply(it).is_ok()), "{document}");
    }
    four.chain.verify_and_apply(block.clone()).unwrap();
    assert_eq!(four.chain.verify_and_apply(block), Err(ChainError::NotNextBlock(1)));
}

#[test]
fn only_precommits_of_a_quorum_of_the_real_validators_decide() {
    let mut four = Four::new();
    let (block, strangers) = (four.block(0, something(1)), federation(8).0.split_off(4));
    let named = |voters: &[Arc<NodeKey>]| {
        let mut block = block.clone();
        block.header.validators = voters.iter().map(|key| *key.public_key()).collect();
        four.voted(block, BallotStep::Precommit, voters)
    };
    let (alone, repeated) = (named(&four.keys[..1]), named(&vec![four.keys[0].clone(); 4]));
    assert!(alone.certificate.verify().is_err() && repeated.certificate.verify().is_err());
    let refused = [
        named(&strangers),
        four.voted(block.clone(), BallotStep::Precommit, &[&four.keys[..2], &strangers].concat()),
        four.voted(block.clone(), BallotStep::Prevote, &four.keys),
    ];
    refused.into_iter().for_each(|block| assert!(four.chain.verify_and_apply(block).is_err()));

    // Junk added to a certificate's votes does not invalidate the decision.
    let mut decided = four.voted(block, BallotStep::Precommit, &four.keys[1..]);
    decided
        .certificate
        .votes
        .extend([four.keys[0].public_key().to_hex(), "x".into()].map(|key| (key, "junk".into())));
    assert_eq!(four.chain.verify_and_apply(decided).unwrap().certificate.votes.len(), 3);
}

#[test]
fn all_votes_do_not_make_a_block_good_that_breaks_the_rules() {
    let mut four = Four::new();
    let old = four.decide(four.block(1, something(1))).unwrap().transactions;
    let good = four.block(1, something(2));
    let forged = Transaction { author: *four.keys[2].public_key(), ..good.transactions[0].clone() };
    let foreign = Transaction::sign([1; 32].into(), 2, something(2), &four.keys[1]).unwrap();
    let strange =
        Transaction::sign(four.chain.federation, 2, something(2), &NodeKey::from_secret(&[99; 32]))
            .unwrap();
    for transactions in
        [old, vec![forged], vec![foreign], vec![strange], vec![good.transactions[0].clone(); 2]]
    {
        assert!(
            four.decide(four.chain.build_block(good.header.maker, 1000, transactions).unwrap())
                .is_err()
        );
    }
    let (mut earlier, mut orphan) = (good.clone(), good.clone());
    (earlier.header.at_ms, orphan.header.parent) = (999, four.chain.federation);
    assert!(four.decide(earlier).is_err() && four.decide(orphan).is_err());
    let huge = TransactionPayload::Checkpoint {
        note: "x".repeat(1 << 20),
        key: good.header.maker,
        consistency: vec![],
    };
    assert_eq!(
        Transaction::sign(four.chain.federation, 2, huge, &four.keys[1]),
        Err(ChainError::Malformed)
    );
    four.decide(good).unwrap();
}

#[test]
fn a_motion_takes_a_majority_and_leaving_takes_nobody() {
    let mut four = Four::new();
    let key = *NodeKey::from_secret(&[99; 32]).public_key();
    let admit = TransactionPayload::Motion(GovernanceMotion::Admit(Validator {
        key,
        identity: key,
        name: "new".into(),
    }));
    for (author, validators) in [(0, 4), (0, 4), (0, 4), (1, 4), (2, 5)] {
        four.decide(four.block(author, admit.clone())).unwrap();
        assert_eq!(four.chain.validators.len(), validators);
    }
    let expel = TransactionPayload::Motion(GovernanceMotion::Expel(*four.keys[3].public_key()));
    for (author, validators) in [(0, 5), (3, 4)] {
        four.decide(four.block(author, expel.clone())).unwrap();
        assert_eq!(four.chain.validators.len(), validators);
    }
    (0..20).for_each(|number| drop(four.decide(four.block(1, something(number))).unwrap()));
    assert_eq!(four.chain.motions.len(), 8);
}

#[test]
fn a_rewritten_log_finds_no_witness() {
    let (mut four, identity) = (Four::new(), NodeKey::from_secret(&[50; 32]));
    let checkpoint = |entries: &[u8], old_size| {
        let size = entries.len() as u64;
        let mut tree = MerkleTree::new(size, |_| {
            Ok::<_, Infallible>(entries.iter().map(|it| leaf_hash(&[*it])).collect())
        });
        let checkpoint = Checkpoint { log: [1; 16], size, root: tree.root().unwrap() };
        let signed = identity.sign(SignaturePurpose::Log, &checkpoint.signing_bytes());
        let consistency =
            tree.consistency_proof(old_size).unwrap().into_iter().map(Into::into).collect();
        TransactionPayload::Checkpoint {
            note: checkpoint.attach_signature(&signed).note,
            key: signed.public_key,
            consistency,
        }
    };
    four.decide(four.block(0, checkpoint(b"abc", 0))).unwrap();
    for (author, entries) in [(0, "aXcde"), (0, "ab"), (0, "abX"), (0, "acde"), (1, "abcde")] {
        assert!(
            four.decide(four.block(author, checkpoint(entries.as_bytes(), 3))).is_err(),
            "{entries}"
        );
    }
    four.decide(four.block(0, checkpoint(b"abcde", 3))).unwrap();

    let agreed = four.chain.latest_log_checkpoint(four.chain.logs.keys().next().unwrap()).unwrap();
    let (line, witness) =
        (Witness::cosign(&four.keys[1], &agreed, 7), Witness(*four.keys[1].public_key()));
    assert!(witness.is_valid_cosignature(&agreed, &line));
    assert!(!Witness(*four.keys[2].public_key()).is_valid_cosignature(&agreed, &line));
    assert!(!witness.is_valid_cosignature(&Checkpoint { size: 4, ..agreed }, &line));
}

#[test]
fn whatever_a_validator_has_forgotten_it_casts_no_second_vote() {
    let four = Four::new();
    let (first, second) = (four.block(1, something(1)), four.block(1, something(2)));
    let before = || four.shown(&first, ReplicaEffects::default(), None).1;
    let vote = last_vote(&before());
    assert_eq!(vote.unwrap().ballot.block, first.header.id().ok());
    let (_, again) = four.shown(&second, before(), None);
    assert_eq!((last_vote(&again), again.evidence.len()), (vote, 1));

    let mut diverged = before();
    diverged.wal[0] = WalEntry::Timeout(0, BallotStep::Propose);
    let old_store = ReplicaEffects { wal: Vec::new(), ..before() };
    for (memory, echo) in [(diverged, None), (old_store, None), (ReplicaEffects::default(), vote)] {
        let (replica, effects) = four.shown(&second, memory, echo);
        assert!(replica.abstention_reason().is_some() && last_vote(&effects).is_none());
    }
}

#[test]
fn nobody_is_silenced_or_accused_with_a_ballot_that_they_did_not_sign() {
    let four = Four::new();
    let block = four.block(1, something(1));
    let vote = four.ballot(&four.keys[0], BallotStep::Prevote, &block);
    let forged = SignedBallot { ballot: Ballot { block: None, ..vote.ballot }, ..vote };
    assert_eq!(
        last_vote(&four.shown(&block, ReplicaEffects::default(), Some(forged)).1),
        Some(vote)
    );
    for other in [forged, vote, four.ballot(&four.keys[0], BallotStep::Precommit, &block)] {
        assert!(!Equivocation(vote, other).is_valid(four.chain.federation));
    }
}

#[test]
fn a_block_from_the_future_gets_no_vote() {
    let four = Four::new();
    let mut block = four.block(1, something(1));
    block.header.at_ms = 3_600_000;
    assert_eq!(
        last_vote(&four.shown(&block, ReplicaEffects::default(), None).1).unwrap().ballot.block,
        None
    );
}

/// Runs four replicas for three seconds. The last one sends each the Byzantine message `lie` for the height after their
/// next.
fn talk(
    four: &Four,
    offer: Option<TransactionPayload>,
    lie: impl Fn(u64) -> ReplicaMessage,
) -> Vec<CommittedBlock> {
    let keys = four.chain.validator_keys();
    let mut all: Vec<_> = four
        .keys
        .iter()
        .map(|key| Replica::new(key.clone(), four.chain.clone(), Vec::new(), None))
        .collect();
    let mut queue: Vec<_> = (0..4)
        .map(|from| (from, all[0].status_message_for(&keys[0])))
        .chain([(3, lie(1)), (3, lie(2))])
        .collect();
    let (mut blocks, mut offer) = (Vec::new(), offer);
    for steady_ms in (0..3000).step_by(50) {
        let (now, sent) =
            (ClockReading { wall_ms: 0, monotonic_ms: steady_ms }, std::mem::take(&mut queue));
        for (at, replica) in all.iter_mut().enumerate() {
            sent.iter().filter(|it| it.0 != at).for_each(|(from, it)| {
                replica.handle_peer_message(now, keys[*from], it.clone(), true)
            });
            offer.take().into_iter().for_each(|it| replica.submit(it).unwrap());
            let effects = replica.poll(now);
            queue.extend(effects.messages.into_iter().map(|(_, message)| (at, message)));
            for block in effects.blocks.into_iter().filter(|_| at == 0) {
                queue.push((3, lie(block.certificate.header.height + 2)));
                blocks.push(block);
            }
        }
    }
    blocks
}

#[test]
fn who_always_comes_first_keeps_nobody_out_of_the_chain() {
    let four = Four::new();
    let early = |height| {
        Transaction::sign(four.chain.federation, height, something(height), &four.keys[3]).unwrap()
    };
    let blocks = talk(&four, Some(something(0)), |height| {
        ReplicaMessage::Transaction(Box::new(early(height)))
    });
    let holds =
        |block: &&CommittedBlock| block.transactions.iter().any(|it| it.operation == something(0));
    assert_eq!(
        (blocks[..5].iter().filter(holds).count(), blocks.iter().filter(holds).count()),
        (1, 1)
    );
}

#[test]
fn nobody_fills_the_chain_with_empty_blocks_or_their_own() {
    let mut four = Four::new();
    let vote = four.ballot(&four.keys[3], BallotStep::Prevote, &four.block(3, something(0)));
    assert_eq!(
        talk(&four, None, |height| ReplicaMessage::Vote(SignedBallot {
            ballot: Ballot { height, ..vote.ballot },
            ..vote
        }))
        .len(),
        1
    );

    let mut replica = Replica::new(four.keys[0].clone(), four.chain.clone(), Vec::new(), None);
    let from = *four.keys[1].public_key();
    while replica.submit(something(0)).is_ok() {
        let block = four.decide(four.block(0, something(1))).unwrap();
        replica.handle_peer_message(
            ClockReading::default(),
            from,
            ReplicaMessage::Blocks(vec![block]),
            true,
        );
        assert!(replica.chain().height < 4096);
    }
    replica.poll(ClockReading { wall_ms: 60_000, monotonic_ms: 0 });
    replica.submit(something(0)).unwrap();
}
