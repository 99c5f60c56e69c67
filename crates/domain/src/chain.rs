//! The federation's replicated log: a chain of blocks that starts at the genesis document.
//!
//! [`BlockchainState`] holds everything that the next block is validated against. Validation is deterministic (no clock, no
//! gates), so every member, and anybody with the files, gets the same result. BFT consensus on blocks is in the crate
//! `bizra-consensus`.

mod ballot;
mod block;
mod genesis;

use std::collections::BTreeMap;

pub use ballot::{Equivocation, RoundStep, SignedVoteOrProposal, VoteOrProposal};
use bizra_proof::digest::Digest;
use bizra_proof::envelope::format_timestamp;
use bizra_proof::identity::{PublicKey, is_valid_identity_label};
use bizra_proof::json;
use bizra_proof::tlog::{Checkpoint, SignedCheckpoint, is_valid_consistency_proof};
pub use block::{
    Block, BlockHeader, CommitCertificate, CommittedBlock, GovernanceMotion, SignedPatternProposal,
    Transaction, TransactionPayload,
};
pub use genesis::{ChainLimits, Genesis, GenesisError, SignedGenesis};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// Maximum time by which a block or genesis timestamp may be ahead of the signer's clock, in milliseconds.
pub const CLOCK_AHEAD_MS_MAX: i64 = 300_000;

/// Maximum number of open governance motions that one validator supports; supporting another drops the oldest.
const BACKED_MOTIONS_MAX: usize = 8;
/// Maximum number of transparency logs that the chain tracks per validator. A validator starts a new log whenever it
/// runs from a copy of its database, such as a restored backup.
const LOGS_MAX: usize = 8;

/// Quorum size for a validator set: more than two thirds.
pub const fn quorum(validators: usize) -> usize {
    validators * 2 / 3 + 1
}

/// Number of Byzantine or offline validators that a set tolerates; 0 for fewer than four validators.
pub const fn max_faulty_validators(validators: usize) -> usize {
    validators.saturating_sub(quorum(validators))
}

/// A federation member that votes on blocks in BFT consensus.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Validator {
    /// Public key of the validator's consensus votes. This is its libp2p transport key, which does not change with the
    /// node's identity and is excluded from backups.
    pub key: PublicKey,
    /// The node's identity (envelope-signing) key at the time it became a validator.
    pub identity: PublicKey,
    /// Machine name, chosen by the owner.
    pub name: String,
}

/// Formats the name with a prefix of the node id, because machines often share a name.
impl std::fmt::Display for Validator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({:.8})", self.name, self.identity.to_hex())
    }
}

/// Validation error of a block or a transaction.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// The block or transaction is too large, too deeply nested, or contains a number that JSON cannot represent.
    #[error("the block or transaction is too large or has no canonical JSON form")]
    Malformed,
    /// The block or transaction has the wrong federation, height or parent, or its header does not match its body.
    #[error(
        "the block or transaction does not extend this federation's blockchain at height {0}, or was modified"
    )]
    NotNextBlock(u64),
    /// The author of the transaction or block is not in the validator set.
    #[error("the block's or transaction's author is not a validator")]
    NotValidator,
    /// The author's signature is invalid.
    #[error("a transaction is not signed by its author")]
    Signature,
    /// The votes do not reach a quorum.
    #[error("no quorum: {found} valid votes from distinct validators, {needed} required")]
    NoQuorum {
        /// Number of valid votes.
        found: usize,
        /// Quorum size.
        needed: usize,
    },
    /// The operation violates a rule of the chain, described by this message.
    #[error("{0}")]
    Rule(String),
}

fn rule_violation(text: impl ToString) -> ChainError {
    ChainError::Rule(text.to_string())
}

/// Serializes to canonical JSON (RFC 8785).
fn to_canonical_json(value: &impl Serialize) -> Result<Vec<u8>, ChainError> {
    let value = serde_json::to_value(value).map_err(|_| ChainError::Malformed)?;
    json::to_canonical_bytes(&value).map_err(|_| ChainError::Malformed)
}

/// Computes a block or genesis id as plain SHA-256, so that standard tools can reproduce it.
fn sha256(bytes: &[u8]) -> Digest {
    <[u8; 32]>::from(Sha256::digest(bytes)).into()
}

/// A proposed governance change that a majority of the validators does not support yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingGovernanceMotion {
    /// The proposed change to the validator set or the constitution.
    pub motion: GovernanceMotion,
    /// Keys of the validators that voted for the motion.
    pub backers: Vec<PublicKey>,
}

/// The latest signed Merkle root (checkpoint) of a validator's transparency log that the blockchain has recorded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedCheckpoint {
    /// Public key of the validator that owns the transparency log.
    pub author: PublicKey,
    /// The checkpoint in the signed-note text format, signed by the log's node.
    pub note: String,
}

/// State of the federation's block chain after all blocks up to a height: validators, open motions and log checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockchainState {
    /// Federation id: the hash of its genesis document.
    pub federation: Digest,
    /// Maximum validator count and block size, from the genesis document.
    pub limits: ChainLimits,
    /// Height of the last block; 0 before the first.
    pub height: u64,
    /// Id of the last block, or of the genesis document.
    pub head: Digest,
    /// Timestamp of the last block, or of the genesis document, in Unix milliseconds.
    pub at_ms: i64,
    /// Validator set for the next block.
    pub validators: Vec<Validator>,
    /// Digest of the federation's content policy (constitution), which every proposed pattern must satisfy.
    pub constitution: Digest,
    /// Governance motions that have no majority yet, oldest first.
    pub motions: Vec<PendingGovernanceMotion>,
    /// Latest checkpoint of each validator's transparency log, keyed by the log's name (origin).
    pub logs: BTreeMap<String, CommittedCheckpoint>,
}

impl BlockchainState {
    /// Verifies a genesis document and returns the state before the first block.
    ///
    /// # Errors
    /// When too few founders signed, or the document is invalid.
    pub fn from_genesis(signed: &SignedGenesis) -> Result<Self, GenesisError> {
        let (federation, genesis) = (signed.verify()?, &signed.genesis);
        Ok(Self {
            federation,
            limits: genesis.limits,
            height: 0,
            head: federation,
            at_ms: genesis.at_ms,
            validators: genesis.founders.clone(),
            constitution: genesis.constitution,
            motions: Vec::new(),
            logs: BTreeMap::new(),
        })
    }

    /// The validator with this key.
    pub fn validator(&self, key: &PublicKey) -> Option<&Validator> {
        self.validators.iter().find(|validator| validator.key == *key)
    }

    /// Validator keys, in proposer rotation order.
    pub fn validator_keys(&self) -> Vec<PublicKey> {
        self.validators.iter().map(|validator| validator.key).collect()
    }

    /// Number of supporters needed to pass a governance motion: more than half of the validators.
    pub fn votes_needed_to_pass_motion(&self) -> usize {
        self.validators.len() / 2 + 1
    }

    /// Latest committed checkpoint of the transparency log named `origin`.
    pub fn latest_log_checkpoint(&self, origin: &str) -> Option<Checkpoint> {
        Checkpoint::from_note(&self.logs.get(origin)?.note)
    }

    /// Builds the next block from `transactions`, without validating them.
    ///
    /// # Errors
    /// When the body exceeds the block size limit, or the timestamp is out of range.
    pub fn build_block(
        &self,
        proposer: PublicKey,
        at_ms: i64,
        transactions: Vec<Transaction>,
    ) -> Result<Block, ChainError> {
        Ok(Block { header: self.build_header(proposer, at_ms, &transactions)?, transactions })
    }

    fn build_header(
        &self,
        proposer: PublicKey,
        at_ms: i64,
        transactions: &[Transaction],
    ) -> Result<BlockHeader, ChainError> {
        let (body, at_ms) = (to_canonical_json(&transactions)?, at_ms.max(self.at_ms));
        if body.len() > self.limits.block_bytes_max || format_timestamp(at_ms).is_none() {
            return Err(ChainError::Malformed);
        }
        let patterns = transactions.iter().filter_map(Transaction::pattern_proposal);
        let proposals = patterns.map(|proposal| Ok(proposal.parse_proposal()?.id().to_string()));
        Ok(BlockHeader {
            federation: self.federation,
            height: self.height + 1,
            parent: self.head,
            at_ms,
            proposer,
            validators: self.validator_keys(),
            constitution: self.constitution,
            body: sha256(&body),
            proposals: proposals.collect::<Result<_, ChainError>>()?,
        })
    }

    /// Validates a candidate for the next block. Transactions for which `is_already_validated` is true are not
    /// validated again.
    ///
    /// # Errors
    /// The first rule violation.
    pub fn check_block(
        &self,
        Block { header, transactions }: &Block,
        is_already_validated: impl Fn(&Transaction) -> bool,
    ) -> Result<(), ChainError> {
        self.validator(&header.proposer).ok_or(ChainError::NotValidator)?;
        if *header != self.build_header(header.proposer, header.at_ms, transactions)? {
            return Err(ChainError::NotNextBlock(self.height));
        }
        if !transactions.is_sorted_by(|a, b| a.author < b.author) {
            return Err(rule_violation(
                "a block must have at most one transaction per author, sorted by author",
            ));
        }
        transactions
            .iter()
            .filter(|it| !is_already_validated(it))
            .try_for_each(|it| self.check_transaction(it))
    }

    /// Validates a transaction for the next block.
    ///
    /// # Errors
    /// The first rule violation.
    pub fn check_transaction(&self, transaction: &Transaction) -> Result<(), ChainError> {
        if transaction.height != self.height + 1 {
            return Err(ChainError::NotNextBlock(self.height));
        }
        self.validator(&transaction.author).ok_or(ChainError::NotValidator)?;
        transaction.verify(self.federation)?;
        self.check_transaction_payload(&transaction.author, &transaction.operation)
    }

    /// Checks that `author` may submit `operation` in the current state.
    ///
    /// # Errors
    /// The first rule violation.
    pub fn check_transaction_payload(
        &self,
        author: &PublicKey,
        operation: &TransactionPayload,
    ) -> Result<(), ChainError> {
        self.validator(author).ok_or(ChainError::NotValidator)?;
        match operation {
            TransactionPayload::Pattern(proposal) => {
                proposal.to_verified_record(self.constitution).map(drop)
            }
            TransactionPayload::Motion(motion) => self.check_motion(motion),
            TransactionPayload::Checkpoint { note, key, consistency } => {
                let checkpoint = SignedCheckpoint::parse_and_verify(note, key)
                    .map_err(rule_violation)?
                    .checkpoint;
                if note.lines().count() != 5 {
                    return Err(rule_violation(
                        "a checkpoint must carry only the signature of its node",
                    ));
                }
                self.check_checkpoint_consistency(author, &checkpoint, consistency)
            }
        }
    }

    fn check_motion(&self, motion: &GovernanceMotion) -> Result<(), ChainError> {
        let is_full = self.validators.len() >= self.limits.validators_max;
        Err(rule_violation(match motion {
            GovernanceMotion::Admit(candidate) if self.validator(&candidate.key).is_some() => {
                "the member is already a validator"
            }
            GovernanceMotion::Admit(candidate) if !is_valid_identity_label(&candidate.name) => {
                "the member's name is invalid"
            }
            GovernanceMotion::Admit(_) if is_full => {
                "the validator limit of the genesis document is reached"
            }
            GovernanceMotion::Expel(key) if self.validator(key).is_none() => {
                "the member is not a validator"
            }
            GovernanceMotion::Constitution(digest) if *digest == self.constitution => {
                "the federation already uses this constitution"
            }
            _ => return Ok(()),
        }))
    }

    fn check_checkpoint_consistency(
        &self,
        author: &PublicKey,
        new_checkpoint: &Checkpoint,
        consistency_proof: &[Digest],
    ) -> Result<(), ChainError> {
        let origin = new_checkpoint.origin();
        let Some((log, old)) = self.logs.get(&origin).zip(self.latest_log_checkpoint(&origin))
        else {
            let log_count = self.logs.values().filter(|log| log.author == *author).count();
            return if log_count < LOGS_MAX {
                Ok(())
            } else {
                Err(rule_violation("the validator has too many transparency logs"))
            };
        };
        if log.author != *author {
            return Err(rule_violation("another validator has a transparency log of this name"));
        }
        let proof: Vec<_> = consistency_proof.iter().map(|hash| *hash.as_bytes()).collect();
        if !is_valid_consistency_proof(
            (old.size, &old.root),
            (new_checkpoint.size, &new_checkpoint.root),
            &proof,
        ) {
            let size = old.size;
            return Err(rule_violation(format!(
                "the transparency log is inconsistent with its witnessed checkpoint of {size} entries"
            )));
        }
        Ok(())
    }

    /// Validates a block and its commit certificate, then applies it. Returns the block without invalid votes.
    ///
    /// # Errors
    /// The first rule violation; the state is then unchanged.
    pub fn verify_and_apply(
        &mut self,
        committed: CommittedBlock,
    ) -> Result<CommittedBlock, ChainError> {
        let CommittedBlock { certificate, transactions } = committed;
        let certificate = certificate.verify()?;
        let block = Block { header: certificate.header.clone(), transactions };
        self.check_block(&block, |_| false)?;
        self.apply_block(block.header.id()?, &block);
        Ok(CommittedBlock { certificate, transactions: block.transactions })
    }

    /// Applies a block that has been validated and committed.
    pub fn apply_block(&mut self, id: Digest, block: &Block) {
        (self.height, self.head, self.at_ms) = (block.header.height, id, block.header.at_ms);
        for Transaction { author, operation, .. } in &block.transactions {
            match operation {
                TransactionPayload::Pattern(_) => {}
                TransactionPayload::Motion(motion) => self.record_motion_vote(*author, motion),
                TransactionPayload::Checkpoint { note, .. } => {
                    let origin = note.lines().next().unwrap_or_default();
                    // If two authors claim an origin in one block, the first wins.
                    if self.logs.get(origin).is_none_or(|log| log.author == *author) {
                        let log = CommittedCheckpoint { author: *author, note: note.clone() };
                        self.logs.insert(origin.to_owned(), log);
                    }
                }
            }
        }
    }

    fn record_motion_vote(&mut self, voter: PublicKey, motion: &GovernanceMotion) {
        // An earlier transaction of this block may have expelled the voter or already passed the motion.
        if self.validator(&voter).is_none() || self.check_motion(motion).is_err() {
            return;
        }
        let index = self.motions.iter().position(|pending| pending.motion == *motion);
        let mut backers = index.map_or_else(Vec::new, |index| self.motions.remove(index).backers);
        if !backers.contains(&voter) {
            backers.push(voter);
        }
        // A validator can leave without a majority.
        if backers.len() < self.votes_needed_to_pass_motion()
            && *motion != GovernanceMotion::Expel(voter)
        {
            self.motions.push(PendingGovernanceMotion { motion: motion.clone(), backers });
            let backed = self.motions.iter_mut().rev().filter(|it| it.backers.contains(&voter));
            backed
                .skip(BACKED_MOTIONS_MAX)
                .for_each(|pending| pending.backers.retain(|key| *key != voter));
        } else {
            match motion {
                GovernanceMotion::Admit(candidate) => self.validators.push(candidate.clone()),
                GovernanceMotion::Constitution(digest) => self.constitution = *digest,
                GovernanceMotion::Expel(expelled) => {
                    // Drop the validator's logs, unless it is leaving by its own vote. This is the remedy when a validator has lost entries or
                    // claimed the name of another's log.
                    if *expelled != voter {
                        self.logs.retain(|_, log| log.author != *expelled);
                    }
                    self.validators.retain(|validator| validator.key != *expelled);
                    self.motions
                        .iter_mut()
                        .for_each(|pending| pending.backers.retain(|key| key != expelled));
                }
            }
        }
        self.motions.retain(|pending| !pending.backers.is_empty());
    }
}
