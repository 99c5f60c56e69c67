//! How the validators of a federation agree on the next block, while fewer than a third of them lie or are away.
//!
//! The algorithm is Tendermint as Malachite implements it. A [`Replica`] adds what the library leaves to its user:
//! transactions, a write-ahead log, guards against signing twice, catching up, and evidence. It has no clock, disk
//! or network. Whoever drives it gives it messages and the time, and carries out its [`Effects`]; so a simulation
//! runs the same code as a node.
//!
//! A height begins only when somebody has something to decide: an idle federation makes no blocks.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod context;
mod replica;
mod rounds;

use bizra_domain::chain::{Ballot, Block, DecidedBlock, Equivocation, SignedBallot, Transaction};
use bizra_proof::identity::PublicKey;
pub use replica::Replica;
pub use rounds::WalEntry;
use serde::{Deserialize, Serialize};

/// What replicas say to each other. Any of it may be lost, repeated or late.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaMessage {
    /// How far the sender is.
    Status {
        /// Number of its last block.
        height: u64,
        /// The last ballot that it saw of the receiver, who may have forgotten it.
        yours: Option<SignedBallot>,
    },
    /// Asks for the blocks from this height on.
    Fetch(u64),
    /// Blocks that were asked for, in their order.
    Blocks(Vec<DecidedBlock>),
    /// What the sender wants in the next block.
    Transaction(Box<Transaction>),
    /// A block to vote on.
    Proposal(SignedBallot, Box<Block>),
    /// A prevote or precommit.
    Vote(SignedBallot),
    /// A quorum of prevotes for one block.
    Polka(Vec<SignedBallot>),
    /// Votes that show in which round the others are.
    Round(Vec<SignedBallot>),
    /// Somebody signed twice.
    Evidence(Box<Equivocation>),
}

impl ReplicaMessage {
    /// The transactions that the receiver is asked to accept.
    pub fn transactions(&self) -> &[Transaction] {
        match self {
            Self::Transaction(transaction) => std::slice::from_ref(transaction),
            Self::Proposal(_, block) => &block.transactions,
            _ => &[],
        }
    }

    /// The height that it helps to decide.
    fn height(&self) -> Option<u64> {
        match self {
            Self::Transaction(transaction) => Some(transaction.height),
            Self::Proposal(signed, _) | Self::Vote(signed) => Some(signed.ballot.height),
            Self::Polka(votes) | Self::Round(votes) => Some(votes.first()?.ballot.height),
            _ => None,
        }
    }
}

/// What a replica wants done, in the order of the fields. **No message may leave before the first three are on
/// disk**; if they cannot be written, the replica must be dropped.
#[derive(Debug, Default)]
pub struct Effects {
    /// Blocks to keep, together with [`Replica::chain`]. If there are any, the write-ahead log begins anew.
    pub blocks: Vec<DecidedBlock>,
    /// What to add to the write-ahead log.
    pub wal: Vec<WalEntry>,
    /// The last ballot that this validator signed. It is kept apart from the log, and shows when that was lost.
    pub guard: Option<Ballot>,
    /// What to send to one member, or to all.
    pub messages: Vec<(Option<PublicKey>, ReplicaMessage)>,
    /// Who is to be sent [`ReplicaMessage::Blocks`], from which height on.
    pub fetches: Vec<(PublicKey, u64)>,
    /// Validators that were found out, each once in the life of a replica.
    pub evidence: Vec<Equivocation>,
}

/// The time, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moment {
    /// Since the Unix epoch; dates blocks.
    pub wall_ms: i64,
    /// By a clock that never jumps; ends timeouts.
    pub steady_ms: u64,
}
