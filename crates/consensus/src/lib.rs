//! BFT consensus among a federation's validators, tolerating fewer than a third that are Byzantine or offline.
//!
//! The algorithm is Tendermint as implemented by Malachite. A [`Replica`] adds what the library leaves to its user:
//! transactions, a write-ahead log, double-sign protection, block sync and equivocation evidence. It is sans-I/O, with
//! no clock, disk or network. The driver supplies messages and the time and executes the [`ReplicaEffects`], so simulations
//! run the same code as a node.
//!
//! A height starts only when there is something to decide: an idle federation produces no blocks.
//!
//! # Example
//!
//! Two validators with the signing `keys` commit a block on top of `chain`, the state at genesis. A real driver also
//! persists the effects before it sends their messages.
//!
//! ```
//! use bizra_consensus::{ClockReading, Replica};
//! use bizra_domain::chain::{TransactionPayload, GovernanceMotion};
//! # use {bizra_domain::chain::{BlockchainState, Validator}, bizra_proof::identity::NodeKey};
//! # let keys = [1, 2].map(|seed| std::sync::Arc::new(NodeKey::from_secret(&[seed; 32])));
//! # let public = keys.iter().map(|key| *key.public_key());
//! # let validators = public.map(|key| Validator { key, identity: key, name: "node".into() });
//! # let chain = BlockchainState {
//! #     federation: [0; 32].into(), head: [0; 32].into(), constitution: [0; 32].into(), height: 0, at_ms: 0,
//! #     limits: Default::default(), validators: validators.collect(), motions: Vec::new(), logs: Default::default(),
//! # };
//!
//! let mut replicas = keys.clone().map(|key| Replica::new(key, chain.clone(), Vec::new(), None));
//! replicas[0].submit(TransactionPayload::Motion(GovernanceMotion::Constitution([1; 32].into())))?;
//!
//! let now = ClockReading::default();
//! for (from, to) in [(0, 1), (1, 0)].repeat(10) {
//!     let messages = replicas[from].poll(now).messages.into_iter().map(|(_, message)| message);
//!     for message in messages.chain([replicas[from].status_message_for(keys[to].public_key())]) {
//!         replicas[to].handle_peer_message(now, *keys[from].public_key(), message, true);
//!     }
//! }
//! assert!(replicas.iter().all(|replica| replica.chain().height == 1));
//! # Ok::<(), bizra_domain::chain::ChainError>(())
//! ```

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod context;
mod replica;
mod rounds;

use bizra_domain::chain::{
    Block, CommittedBlock, Equivocation, SignedVoteOrProposal, Transaction, VoteOrProposal,
};
use bizra_proof::identity::PublicKey;
pub use replica::Replica;
pub use rounds::WalEntry;
use serde::{Deserialize, Serialize};

/// Message between the consensus replicas of two nodes. Any message may be lost, duplicated or delayed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaMessage {
    /// Periodic report of the sender's chain height, from which a lagging receiver learns that it must fetch blocks.
    Status {
        /// Height of the sender's last block.
        height: u64,
        /// The receiver's own latest vote or proposal, echoed back so that the receiver can detect that it has lost
        /// data.
        receiver_last_signed: Option<SignedVoteOrProposal>,
    },
    /// Request for the committed blocks from this height on.
    Fetch(u64),
    /// Requested blocks, in height order.
    Blocks(Vec<CommittedBlock>),
    /// Transaction for the next block.
    Transaction(Box<Transaction>),
    /// A block to vote on.
    Proposal(SignedVoteOrProposal, Box<Block>),
    /// A prevote or precommit.
    Vote(SignedVoteOrProposal),
    /// A quorum of prevotes for one block.
    Polka(Vec<SignedVoteOrProposal>),
    /// Round certificate: votes that prove which round other validators have reached.
    Round(Vec<SignedVoteOrProposal>),
    /// Evidence of equivocation (double signing).
    Evidence(Box<Equivocation>),
}

impl ReplicaMessage {
    /// Returns the transactions in this message, which the receiving node must validate.
    pub fn transactions(&self) -> &[Transaction] {
        match self {
            Self::Transaction(transaction) => std::slice::from_ref(transaction),
            Self::Proposal(_, block) => &block.transactions,
            _ => &[],
        }
    }

    /// Returns the block height that this message helps to decide, if any.
    fn height(&self) -> Option<u64> {
        match self {
            Self::Transaction(transaction) => Some(transaction.height),
            Self::Proposal(signed, _) | Self::Vote(signed) => Some(signed.ballot.height),
            Self::Polka(votes) | Self::Round(votes) => Some(votes.first()?.ballot.height),
            _ => None,
        }
    }
}

/// I/O that a consensus replica asks its caller to perform, in field order: disk writes, then network messages.
///
/// **No message may be sent before `blocks`, `wal` and `last_signed` are safely on disk.** If they cannot be written,
/// the replica must be dropped.
#[derive(Debug, Default)]
pub struct ReplicaEffects {
    /// Blocks to persist together with [`Replica::chain`]. If there are any, the write-ahead log must be cleared.
    pub blocks: Vec<CommittedBlock>,
    /// Entries to append to the write-ahead log.
    pub wal: Vec<WalEntry>,
    /// Last vote or proposal that this validator signed, to be persisted separately from the write-ahead log. Prevents
    /// double signing if that log is lost.
    pub last_signed: Option<VoteOrProposal>,
    /// Messages to send to one member, or to broadcast (`None`).
    pub messages: Vec<(Option<PublicKey>, ReplicaMessage)>,
    /// Block requests to answer with [`ReplicaMessage::Blocks`]: the requesting member and the first height that it
    /// needs.
    pub block_requests: Vec<(PublicKey, u64)>,
    /// Newly detected proofs that a validator signed conflicting votes or proposals. A replica reports each validator
    /// once.
    pub evidence: Vec<Equivocation>,
}

/// Current wall-clock and monotonic time, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClockReading {
    /// Wall clock since the Unix epoch, for block timestamps.
    pub wall_ms: i64,
    /// Monotonic clock, for timeouts.
    pub monotonic_ms: u64,
}
