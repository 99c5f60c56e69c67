//! Chain validation rules, and replica behavior after state loss.

mod common;

use std::convert::Infallible;
use std::sync::Arc;

use bizra_consensus::{ClockReading, Replica, ReplicaEffects, ReplicaMessage, WalEntry};
use bizra_domain::chain::{
    Block, BlockchainState, ChainError, CommitCertificate, CommittedBlock, Equivocation,
    GovernanceMotion, RoundStep, SignedGenesis, SignedVoteOrProposal, Transaction,
    TransactionPayload, Validator, VoteOrProposal,
};
use bizra_proof::identity::{NodeKey, SignaturePurpose};
use bizra_proof::tlog::{Checkpoint, MerkleTree, Witness, leaf_hash};
use common::{federation, sample_operation};
use serde_json::{Value, json};

struct FourValidatorFixture {
    keys: Vec<Arc<NodeKey>>,
    chain: BlockchainState,
}

impl FourValidatorFixture {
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

    fn ballot(&self, key: &NodeKey, step: RoundStep, block: &Block) -> SignedVoteOrProposal {
        let (height, block, validator) =
            (block.header.height, block.header.id().ok(), *key.public_key());
        VoteOrProposal { height, round: 0, step, block, valid_round: None, validator }
            .sign(self.chain.federation, key)
    }

    fn certify(&self, block: Block, step: RoundStep, voters: &[Arc<NodeKey>]) -> CommittedBlock {
        let vote = |key: &Arc<NodeKey>| {
            (key.public_key().to_hex(), self.ballot(key, step, &block).signature.to_hex())
        };
        let votes = voters.iter().map(vote).collect();
        CommittedBlock {
            certificate: CommitCertificate { header: block.header, round: 0, votes },
            transactions: block.transactions,
        }
    }

    fn commit(&mut self, block: Block) -> Result<CommittedBlock, ChainError> {
        self.chain.verify_and_apply(self.certify(block, RoundStep::Precommit, &self.keys))
    }

    /// Starts the first validator from the `persisted` state and delivers the proposer's `block` to it. `echoed_vote`
    /// is the validator's own last vote, as a peer reports it.
    fn deliver_proposal(
        &self,
        block: &Block,
        persisted: ReplicaEffects,
        echoed_vote: Option<SignedVoteOrProposal>,
    ) -> (Replica, ReplicaEffects) {
        let mut replica = Replica::new(
            self.keys[0].clone(),
            self.chain.clone(),
            persisted.wal,
            persisted.last_signed,
        );
        let proposal = self.ballot(&self.keys[1], RoundStep::Propose, block);
        let messages = [
            (1, ReplicaMessage::Proposal(proposal, Box::new(block.clone()))),
            (1, ReplicaMessage::Status { height: 0, receiver_last_signed: None }),
            (2, ReplicaMessage::Status { height: 0, receiver_last_signed: echoed_vote }),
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

fn last_vote(effects: &ReplicaEffects) -> Option<SignedVoteOrProposal> {
    effects
        .messages
        .iter()
        .rev()
        .find_map(|(_, it)| if let ReplicaMessage::Vote(vote) = it { Some(*vote) } else { None })
}

/// Every document that differs from `value` in one number or text, or has one more member.
fn json_mutations(value: &Value) -> Vec<Value> {
    let edited_copy = |edit: &dyn Fn(&mut Value)| {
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
            let mutations = items.iter().enumerate().flat_map(|(index, item)| {
                json_mutations(item).into_iter().map(move |new| (index, new))
            });
            mutations.map(|(index, new)| edited_copy(&|it| it[index] = new.clone())).collect()
        }
        Value::Object(members) => {
            let mutations = members.iter().flat_map(|(name, it)| {
                json_mutations(it).into_iter().map(move |new| (name.as_str(), new))
            });
            mutations
                .chain([("status", json!(1))])
                .map(|(name, new)| edited_copy(&|it| it[name] = new.clone()))
                .collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn any_mutation_invalidates_a_genesis_document_or_block() {
    for document in json_mutations(&json!(federation(4).1)) {
        let parsed = serde_json::from_value::<SignedGenesis>(document.clone());
        assert!(!parsed.is_ok_and(|it| it.verify().is_ok()), "{document}");
    }
    let mut fixture = FourValidatorFixture::new();
    let block = fixture.certify(
        fixture.block(1, sample_operation(1)),
        RoundStep::Precommit,
        &fixture.keys[1..],
    );
    for document in json_mutations(&json!(block)) {
        let parsed = serde_json::from_value(document.clone());
        assert!(!parsed.is_ok_and(|it| fixture.chain.verify_and_apply(it).is_ok()), "{document}");
    }
    fixture.chain.verify_and_apply(block.clone()).unwrap();
    assert_eq!(fixture.chain.verify_and_apply(block), Err(ChainError::NotNextBlock(1)));
}

#[test]
fn commit_requires_precommits_from_a_quorum_of_validators() {
    let mut fixture = FourValidatorFixture::new();
    let (block, non_validators) =
        (fixture.block(0, sample_operation(1)), federation(8).0.split_off(4));
    let with_validator_set = |voters: &[Arc<NodeKey>]| {
        let mut block = block.clone();
        block.header.validators = voters.iter().map(|key| *key.public_key()).collect();
        fixture.certify(block, RoundStep::Precommit, voters)
    };
    let (single_voter, duplicate_voters) = (
        with_validator_set(&fixture.keys[..1]),
        with_validator_set(&vec![fixture.keys[0].clone(); 4]),
    );
    assert!(
        single_voter.certificate.verify().is_err()
            && duplicate_voters.certificate.verify().is_err()
    );
    let invalid_blocks = [
        with_validator_set(&non_validators),
        fixture.certify(
            block.clone(),
            RoundStep::Precommit,
            &[&fixture.keys[..2], &non_validators].concat(),
        ),
        fixture.certify(block.clone(), RoundStep::Prevote, &fixture.keys),
    ];
    invalid_blocks
        .into_iter()
        .for_each(|block| assert!(fixture.chain.verify_and_apply(block).is_err()));

    // Junk added to a certificate's votes does not invalidate the decision.
    let mut committed = fixture.certify(block, RoundStep::Precommit, &fixture.keys[1..]);
    committed.certificate.votes.extend(
        [fixture.keys[0].public_key().to_hex(), "x".into()].map(|key| (key, "junk".into())),
    );
    assert_eq!(fixture.chain.verify_and_apply(committed).unwrap().certificate.votes.len(), 3);
}

#[test]
fn invalid_block_is_rejected_despite_unanimous_votes() {
    let mut fixture = FourValidatorFixture::new();
    let replayed = fixture.commit(fixture.block(1, sample_operation(1))).unwrap().transactions;
    let valid_block = fixture.block(1, sample_operation(2));
    let forged = Transaction {
        author: *fixture.keys[2].public_key(),
        ..valid_block.transactions[0].clone()
    };
    let other_federation =
        Transaction::sign([1; 32].into(), 2, sample_operation(2), &fixture.keys[1]).unwrap();
    let from_non_validator = Transaction::sign(
        fixture.chain.federation,
        2,
        sample_operation(2),
        &NodeKey::from_secret(&[99; 32]),
    )
    .unwrap();
    for transactions in [
        replayed,
        vec![forged],
        vec![other_federation],
        vec![from_non_validator],
        vec![valid_block.transactions[0].clone(); 2],
    ] {
        assert!(
            fixture
                .commit(
                    fixture
                        .chain
                        .build_block(valid_block.header.proposer, 1000, transactions)
                        .unwrap()
                )
                .is_err()
        );
    }
    let (mut earlier, mut orphan) = (valid_block.clone(), valid_block.clone());
    (earlier.header.at_ms, orphan.header.parent) = (999, fixture.chain.federation);
    assert!(fixture.commit(earlier).is_err() && fixture.commit(orphan).is_err());
    let huge = TransactionPayload::Checkpoint {
        note: "x".repeat(1 << 20),
        key: valid_block.header.proposer,
        consistency: vec![],
    };
    assert_eq!(
        Transaction::sign(fixture.chain.federation, 2, huge, &fixture.keys[1]),
        Err(ChainError::Malformed)
    );
    fixture.commit(valid_block).unwrap();
}

#[test]
fn motion_needs_a_majority_except_to_remove_oneself() {
    let mut fixture = FourValidatorFixture::new();
    let key = *NodeKey::from_secret(&[99; 32]).public_key();
    let admit = TransactionPayload::Motion(GovernanceMotion::Admit(Validator {
        key,
        identity: key,
        name: "new".into(),
    }));
    for (author, validators) in [(0, 4), (0, 4), (0, 4), (1, 4), (2, 5)] {
        fixture.commit(fixture.block(author, admit.clone())).unwrap();
        assert_eq!(fixture.chain.validators.len(), validators);
    }
    let expel = TransactionPayload::Motion(GovernanceMotion::Expel(*fixture.keys[3].public_key()));
    for (author, validators) in [(0, 5), (3, 4)] {
        fixture.commit(fixture.block(author, expel.clone())).unwrap();
        assert_eq!(fixture.chain.validators.len(), validators);
    }
    (0..20).for_each(|number| {
        drop(fixture.commit(fixture.block(1, sample_operation(number))).unwrap())
    });
    assert_eq!(fixture.chain.motions.len(), 8);
}

#[test]
fn checkpoint_of_a_rewritten_log_is_rejected() {
    let (mut fixture, identity) = (FourValidatorFixture::new(), NodeKey::from_secret(&[50; 32]));
    let checkpoint = |entries: &[u8], old_size| {
        let size = entries.len() as u64;
        let mut tree = MerkleTree::new(size, |_| {
            Ok::<_, Infallible>(entries.iter().map(|it| leaf_hash(&[*it])).collect())
        });
        let checkpoint = Checkpoint { log_id: [1; 16], size, root: tree.root().unwrap() };
        let signed = identity.sign(SignaturePurpose::Log, &checkpoint.signing_bytes());
        let consistency =
            tree.consistency_proof(old_size).unwrap().into_iter().map(Into::into).collect();
        TransactionPayload::Checkpoint {
            note: checkpoint.attach_signature(&signed).note,
            key: signed.public_key,
            consistency,
        }
    };
    fixture.commit(fixture.block(0, checkpoint(b"abc", 0))).unwrap();
    for (author, entries) in [(0, "aXcde"), (0, "ab"), (0, "abX"), (0, "acde"), (1, "abcde")] {
        assert!(
            fixture.commit(fixture.block(author, checkpoint(entries.as_bytes(), 3))).is_err(),
            "{entries}"
        );
    }
    fixture.commit(fixture.block(0, checkpoint(b"abcde", 3))).unwrap();

    let committed =
        fixture.chain.latest_log_checkpoint(fixture.chain.logs.keys().next().unwrap()).unwrap();
    let (line, witness) =
        (Witness::cosign(&fixture.keys[1], &committed, 7), Witness(*fixture.keys[1].public_key()));
    assert!(witness.is_valid_cosignature(&committed, &line));
    assert!(!Witness(*fixture.keys[2].public_key()).is_valid_cosignature(&committed, &line));
    assert!(!witness.is_valid_cosignature(&Checkpoint { size: 4, ..committed }, &line));
}

#[test]
fn validator_never_double_votes_after_state_loss() {
    let fixture = FourValidatorFixture::new();
    let (first, second) =
        (fixture.block(1, sample_operation(1)), fixture.block(1, sample_operation(2)));
    let state_after_vote = || fixture.deliver_proposal(&first, ReplicaEffects::default(), None).1;
    let vote = last_vote(&state_after_vote());
    assert_eq!(vote.unwrap().ballot.block, first.header.id().ok());
    let (_, after_restart) = fixture.deliver_proposal(&second, state_after_vote(), None);
    assert_eq!((last_vote(&after_restart), after_restart.evidence.len()), (vote, 1));

    let mut diverged = state_after_vote();
    diverged.wal[0] = WalEntry::Timeout(0, RoundStep::Propose);
    let old_store = ReplicaEffects { wal: Vec::new(), ..state_after_vote() };
    for (persisted, echoed_vote) in
        [(diverged, None), (old_store, None), (ReplicaEffects::default(), vote)]
    {
        let (replica, effects) = fixture.deliver_proposal(&second, persisted, echoed_vote);
        assert!(replica.abstention_reason().is_some() && last_vote(&effects).is_none());
    }
}

#[test]
fn forged_vote_causes_neither_abstention_nor_equivocation_evidence() {
    let fixture = FourValidatorFixture::new();
    let block = fixture.block(1, sample_operation(1));
    let vote = fixture.ballot(&fixture.keys[0], RoundStep::Prevote, &block);
    let forged =
        SignedVoteOrProposal { ballot: VoteOrProposal { block: None, ..vote.ballot }, ..vote };
    assert_eq!(
        last_vote(&fixture.deliver_proposal(&block, ReplicaEffects::default(), Some(forged)).1),
        Some(vote)
    );
    for other in [forged, vote, fixture.ballot(&fixture.keys[0], RoundStep::Precommit, &block)] {
        assert!(!Equivocation(vote, other).is_valid(fixture.chain.federation));
    }
}

#[test]
fn a_block_from_the_future_gets_no_vote() {
    let fixture = FourValidatorFixture::new();
    let mut block = fixture.block(1, sample_operation(1));
    block.header.at_ms = 3_600_000;
    assert_eq!(
        last_vote(&fixture.deliver_proposal(&block, ReplicaEffects::default(), None).1)
            .unwrap()
            .ballot
            .block,
        None
    );
}

/// Runs four replicas for three simulated seconds, and returns the first one's committed blocks. The last replica also
/// broadcasts `byzantine_message`, always one height ahead of the block being decided.
fn run_with_byzantine_peer(
    fixture: &FourValidatorFixture,
    operation: Option<TransactionPayload>,
    byzantine_message: impl Fn(u64) -> ReplicaMessage,
) -> Vec<CommittedBlock> {
    let keys = fixture.chain.validator_keys();
    let mut replicas: Vec<_> = fixture
        .keys
        .iter()
        .map(|key| Replica::new(key.clone(), fixture.chain.clone(), Vec::new(), None))
        .collect();
    let mut queue: Vec<_> = (0..4)
        .map(|from| (from, replicas[0].status_message_for(&keys[0])))
        .chain([(3, byzantine_message(1)), (3, byzantine_message(2))])
        .collect();
    let (mut blocks, mut operation) = (Vec::new(), operation);
    for monotonic_ms in (0..3000).step_by(50) {
        let (now, sent) = (ClockReading { wall_ms: 0, monotonic_ms }, std::mem::take(&mut queue));
        for (index, replica) in replicas.iter_mut().enumerate() {
            sent.iter().filter(|it| it.0 != index).for_each(|(from, it)| {
                replica.handle_peer_message(now, keys[*from], it.clone(), true)
            });
            operation.take().into_iter().for_each(|it| replica.submit(it).unwrap());
            let effects = replica.poll(now);
            queue.extend(effects.messages.into_iter().map(|(_, message)| (index, message)));
            for block in effects.blocks.into_iter().filter(|_| index == 0) {
                queue.push((3, byzantine_message(block.certificate.header.height + 2)));
                blocks.push(block);
            }
        }
    }
    blocks
}

#[test]
fn front_running_validator_cannot_starve_other_transactions() {
    let fixture = FourValidatorFixture::new();
    let early_transaction = |height| {
        Transaction::sign(
            fixture.chain.federation,
            height,
            sample_operation(height),
            &fixture.keys[3],
        )
        .unwrap()
    };
    let blocks = run_with_byzantine_peer(&fixture, Some(sample_operation(0)), |height| {
        ReplicaMessage::Transaction(Box::new(early_transaction(height)))
    });
    let has_operation = |block: &&CommittedBlock| {
        block.transactions.iter().any(|it| it.operation == sample_operation(0))
    };
    assert_eq!(
        (
            blocks[..5].iter().filter(has_operation).count(),
            blocks.iter().filter(has_operation).count()
        ),
        (1, 1)
    );
}

#[test]
fn cooldown_and_quota_limit_chain_growth() {
    let mut fixture = FourValidatorFixture::new();
    let vote = fixture.ballot(
        &fixture.keys[3],
        RoundStep::Prevote,
        &fixture.block(3, sample_operation(0)),
    );
    assert_eq!(
        run_with_byzantine_peer(&fixture, None, |height| ReplicaMessage::Vote(
            SignedVoteOrProposal { ballot: VoteOrProposal { height, ..vote.ballot }, ..vote }
        ))
        .len(),
        1
    );

    let mut replica =
        Replica::new(fixture.keys[0].clone(), fixture.chain.clone(), Vec::new(), None);
    let from = *fixture.keys[1].public_key();
    while replica.submit(sample_operation(0)).is_ok() {
        let block = fixture.commit(fixture.block(0, sample_operation(1))).unwrap();
        replica.handle_peer_message(
            ClockReading::default(),
            from,
            ReplicaMessage::Blocks(vec![block]),
            true,
        );
        assert!(replica.chain().height < 4096);
    }
    replica.poll(ClockReading { wall_ms: 60_000, monotonic_ms: 0 });
    replica.submit(sample_operation(0)).unwrap();
}
