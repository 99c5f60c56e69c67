//! What a federation has decided: a chain of blocks that begins with its genesis document.
//!
//! [`ChainState`] holds all that the next block is checked against. Its rules read no clock and no gates, so every
//! member, and anybody with the files, comes to the same verdict. How validators agree on a block is in the crate
//! `bizra-consensus`.

mod ballot;
mod block;
mod genesis;

use std::collections::BTreeMap;

pub use ballot::{Ballot, BallotStep, Equivocation, SignedBallot};
use bizra_proof::digest::Digest;
use bizra_proof::envelope::timestamp_text;
use bizra_proof::identity::{PublicKey, is_label};
use bizra_proof::json;
use bizra_proof::tlog::{Checkpoint, SignedCheckpoint, is_consistent};
pub use block::{
    Block, BlockHeader, CommitCertificate, DecidedBlock, Motion, Operation, PatternOffer,
    Transaction,
};
pub use genesis::{ChainLimits, Genesis, GenesisError, SignedGenesis};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

/// How far the time of a block or a genesis document may be ahead of the clock of whoever signs it.
pub const AHEAD_MS_MAX: i64 = 300_000;

/// Open motions that one validator backs; for one more it leaves the oldest.
const BACKED_MAX: usize = 8;
/// Logs of one validator. It gets another one when its store is copied.
const LOGS_MAX: usize = 8;

/// Votes that decide among so many validators: more than two thirds.
pub const fn quorum(validators: usize) -> usize {
    validators * 2 / 3 + 1
}

/// How many of so many validators may lie or be away: none of fewer than four.
pub const fn fault_tolerance(validators: usize) -> usize {
    validators.saturating_sub(quorum(validators))
}

/// A member that votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Validator {
    /// Signs its votes: the key of its transport, which stays when its identity changes and is in no backup.
    pub key: PublicKey,
    /// Its identity when it became a validator.
    pub identity: PublicKey,
    /// What its owner calls the machine.
    pub name: String,
}

/// Its name and the beginning of its node id: machines often share a name.
impl std::fmt::Display for Validator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({:.8})", self.name, self.identity.to_hex())
    }
}

/// Why a block or a transaction is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    /// It is too large or too deep, or has a number that JSON does not carry.
    #[error("it is too large, or has no canonical form")]
    Form,
    /// It belongs to another federation, height or parent, or its header is not that of its body.
    #[error("it does not follow block {0} of this federation, or was changed")]
    Misplaced(u64),
    /// Who made it has no vote.
    #[error("its author is no validator")]
    Stranger,
    /// Its author did not sign it.
    #[error("a transaction is not signed by its author")]
    Signature,
    /// Too few voted for it.
    #[error("it has {found} valid votes of different validators, and needs {needed}")]
    Votes {
        /// Votes that hold.
        found: usize,
        /// Votes that decide.
        needed: usize,
    },
    /// What it asks for breaks a rule.
    #[error("{0}")]
    Rule(String),
}

fn rule(text: impl ToString) -> ChainError {
    ChainError::Rule(text.to_string())
}

/// The canonical form (RFC 8785).
fn canonical(value: &impl Serialize) -> Result<Vec<u8>, ChainError> {
    let value = serde_json::to_value(value).map_err(|_| ChainError::Form)?;
    json::canonical(&value).map_err(|_| ChainError::Form)
}

/// Ids are plain SHA-256, so that standard tools compute them.
fn sha256(bytes: &[u8]) -> Digest {
    <[u8; 32]>::from(Sha256::digest(bytes)).into()
}

/// A motion that too few back so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenMotion {
    /// What is to change.
    pub motion: Motion,
    /// The validators that are for it.
    pub backers: Vec<PublicKey>,
}

/// The last checkpoint of a log that a block holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgreedLog {
    /// The validator whose log it is.
    pub author: PublicKey,
    /// The checkpoint, as its node signed it.
    pub note: String,
}

/// What the blocks up to a height come to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChainState {
    /// Id of the genesis document.
    pub federation: Digest,
    /// Of the genesis document.
    pub limits: ChainLimits,
    /// Number of the last block; 0 before the first.
    pub height: u64,
    /// Its id, or that of the genesis document.
    pub head: Digest,
    /// When it was made, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// Who votes on the next one.
    pub validators: Vec<Validator>,
    /// Digest of the constitution that patterns must have passed.
    pub constitution: Digest,
    /// Oldest first.
    pub motions: Vec<OpenMotion>,
    /// By the name of the log.
    pub logs: BTreeMap<String, AgreedLog>,
}

impl ChainState {
    /// The state before the first block.
    ///
    /// # Errors
    /// When too few founders signed, or the document breaks a rule.
    pub fn found(signed: &SignedGenesis) -> Result<Self, GenesisError> {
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

    /// Their keys, in the order in which they take turns.
    pub fn keys(&self) -> Vec<PublicKey> {
        self.validators.iter().map(|validator| validator.key).collect()
    }

    /// Backers that carry a motion: more than half.
    pub fn majority(&self) -> usize {
        self.validators.len() / 2 + 1
    }

    /// The last checkpoint of the log of this name.
    pub fn checkpoint(&self, origin: &str) -> Option<Checkpoint> {
        Checkpoint::of_note(&self.logs.get(origin)?.note)
    }

    /// The next block, with these transactions. They are not checked.
    ///
    /// # Errors
    /// When they are too large together.
    pub fn block(
        &self,
        maker: PublicKey,
        at_ms: i64,
        transactions: Vec<Transaction>,
    ) -> Result<Block, ChainError> {
        Ok(Block { header: self.header(maker, at_ms, &transactions)?, transactions })
    }

    fn header(
        &self,
        maker: PublicKey,
        at_ms: i64,
        transactions: &[Transaction],
    ) -> Result<BlockHeader, ChainError> {
        let (body, at_ms) = (canonical(&transactions)?, at_ms.max(self.at_ms));
        if body.len() > self.limits.block_bytes_max || timestamp_text(at_ms).is_none() {
            return Err(ChainError::Form);
        }
        let patterns = transactions.iter().filter_map(Transaction::pattern);
        let proposals = patterns.map(|offer| Ok(offer.proposal()?.id().to_string()));
        Ok(BlockHeader {
            federation: self.federation,
            height: self.height + 1,
            parent: self.head,
            at_ms,
            maker,
            validators: self.keys(),
            constitution: self.constitution,
            body: sha256(&body),
            proposals: proposals.collect::<Result<_, ChainError>>()?,
        })
    }

    /// Checks that this may be the next block. Transactions that `is_checked` knows are not checked again.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn check_block(
        &self,
        Block { header, transactions }: &Block,
        is_checked: impl Fn(&Transaction) -> bool,
    ) -> Result<(), ChainError> {
        self.validator(&header.maker).ok_or(ChainError::Stranger)?;
        if *header != self.header(header.maker, header.at_ms, transactions)? {
            return Err(ChainError::Misplaced(self.height));
        }
        if !transactions.is_sorted_by(|a, b| a.author < b.author) {
            return Err(rule("a block has one transaction of each author, in their order"));
        }
        transactions.iter().filter(|it| !is_checked(it)).try_for_each(|it| self.check(it))
    }

    /// Checks that the next block may hold this transaction.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn check(&self, transaction: &Transaction) -> Result<(), ChainError> {
        if transaction.height != self.height + 1 {
            return Err(ChainError::Misplaced(self.height));
        }
        self.validator(&transaction.author).ok_or(ChainError::Stranger)?;
        transaction.verify(self.federation)?;
        self.check_operation(&transaction.author, &transaction.operation)
    }

    /// Checks that `author` may ask for this now.
    ///
    /// # Errors
    /// The first rule that it breaks.
    pub fn check_operation(
        &self,
        author: &PublicKey,
        operation: &Operation,
    ) -> Result<(), ChainError> {
        self.validator(author).ok_or(ChainError::Stranger)?;
        match operation {
            Operation::Pattern(offer) => offer.record(self.constitution).map(drop),
            Operation::Motion(motion) => self.check_motion(motion),
            Operation::Checkpoint { note, key, consistency } => {
                let new = SignedCheckpoint::open(note, key).map_err(rule)?.checkpoint;
                if note.lines().count() != 5 {
                    return Err(rule("a checkpoint comes with the signature of its node alone"));
                }
                self.check_log(author, &new, consistency)
            }
        }
    }

    fn check_motion(&self, motion: &Motion) -> Result<(), ChainError> {
        let is_full = self.validators.len() >= self.limits.validators_max;
        Err(rule(match motion {
            Motion::Admit(new) if self.validator(&new.key).is_some() => "it is a validator already",
            Motion::Admit(new) if !is_label(&new.name) => "it has no usable name",
            Motion::Admit(_) if is_full => "there are as many validators as the genesis allows",
            Motion::Expel(key) if self.validator(key).is_none() => "it is no validator",
            Motion::Constitution(digest) if *digest == self.constitution => {
                "this is the constitution of the federation already"
            }
            _ => return Ok(()),
        }))
    }

    fn check_log(
        &self,
        author: &PublicKey,
        new: &Checkpoint,
        consistency: &[Digest],
    ) -> Result<(), ChainError> {
        let origin = new.origin();
        let Some((log, old)) = self.logs.get(&origin).zip(self.checkpoint(&origin)) else {
            let logs = self.logs.values().filter(|log| log.author == *author).count();
            return if logs < LOGS_MAX { Ok(()) } else { Err(rule("it has begun too many logs")) };
        };
        if log.author != *author {
            return Err(rule("another validator has a log of this name"));
        }
        let proof: Vec<_> = consistency.iter().map(|hash| *hash.as_bytes()).collect();
        if !is_consistent((old.size, &old.root), (new.size, &new.root), &proof) {
            let size = old.size;
            return Err(rule(format!("the log does not begin with its {size} witnessed entries")));
        }
        Ok(())
    }

    /// Checks a block and its votes, and moves on to it. Returns it without the votes that do not hold.
    ///
    /// # Errors
    /// The first rule that it breaks; nothing changed then.
    pub fn follow(&mut self, decided: DecidedBlock) -> Result<DecidedBlock, ChainError> {
        let DecidedBlock { certificate, transactions } = decided;
        let certificate = certificate.verify()?;
        let block = Block { header: certificate.header.clone(), transactions };
        self.check_block(&block, |_| false)?;
        self.apply(block.header.id()?, &block);
        Ok(DecidedBlock { certificate, transactions: block.transactions })
    }

    /// Moves on to a block that was checked and decided.
    pub fn apply(&mut self, id: Digest, block: &Block) {
        (self.height, self.head, self.at_ms) = (block.header.height, id, block.header.at_ms);
        for Transaction { author, operation, .. } in &block.transactions {
            match operation {
                Operation::Pattern(_) => {}
                Operation::Motion(motion) => self.back(*author, motion),
                Operation::Checkpoint { note, .. } => {
                    let origin = note.lines().next().unwrap_or_default();
                    // Of two that claim a name in one block the first has it.
                    if self.logs.get(origin).is_none_or(|log| log.author == *author) {
                        let log = AgreedLog { author: *author, note: note.clone() };
                        self.logs.insert(origin.to_owned(), log);
                    }
                }
            }
        }
    }

    fn back(&mut self, backer: PublicKey, motion: &Motion) {
        // An earlier transaction of the block may have settled it.
        if self.validator(&backer).is_none() || self.check_motion(motion).is_err() {
            return;
        }
        let place = self.motions.iter().position(|open| open.motion == *motion);
        let mut backers = place.map_or_else(Vec::new, |place| self.motions.remove(place).backers);
        if !backers.contains(&backer) {
            backers.push(backer);
        }
        // Nobody needs the consent of others to leave.
        if backers.len() < self.majority() && *motion != Motion::Expel(backer) {
            self.motions.push(OpenMotion { motion: motion.clone(), backers });
            let backed = self.motions.iter_mut().rev().filter(|it| it.backers.contains(&backer));
            backed.skip(BACKED_MAX).for_each(|open| open.backers.retain(|key| *key != backer));
        } else {
            match motion {
                Motion::Admit(new) => self.validators.push(new.clone()),
                Motion::Constitution(digest) => self.constitution = *digest,
                Motion::Expel(gone) => {
                    // The way out for a validator that lost entries, and against one that took the name of another's log.
                    if *gone != backer {
                        self.logs.retain(|_, log| log.author != *gone);
                    }
                    self.validators.retain(|validator| validator.key != *gone);
                    self.motions.iter_mut().for_each(|open| open.backers.retain(|key| key != gone));
                }
            }
        }
        self.motions.retain(|open| !open.backers.is_empty());
    }
}
