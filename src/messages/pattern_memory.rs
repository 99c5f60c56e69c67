//! Requests to the pattern-memory actor, which keeps what the node has learned.

use std::sync::Arc;

use bizra_domain::federation::{ProposalError, RecordedProposal};
use bizra_domain::pattern::feedback::Opinion;
use bizra_domain::pattern::ledger::Learned;
use bizra_domain::pattern::view::{PatternFigures, Query, Similar};
use bizra_domain::pattern::{Lesson, Pattern, PatternError, PatternId, PatternRange, Remembered};

use crate::messages::consensus::ConsensusError;
use crate::messages::requests::requests;

requests! {
    /// Requests to the pattern-memory actor.
    PatternMemoryMsg {
        /// Learns at most [`BATCH_MAX`](bizra_domain::pattern::BATCH_MAX) lessons, in order, each by
        /// itself. What was learned is on disk when the answer comes.
        learn => Learn { lessons: Vec<Lesson> }
            -> Result<Vec<Result<Learned, PatternError>>, MemoryError>;
        /// The patterns nearest to something, the nearest first, as of what was last on disk.
        recall => Recall { query: Box<Query> } -> Result<Vec<Recalled>, MemoryError>;
        /// One pattern, if it is held.
        find => Find { id: PatternId } -> Result<Option<Remembered>, MemoryError>;
        /// Patterns, newest first.
        list => List { page: PatternRange } -> Result<Vec<Remembered>, MemoryError>;
        /// Counts what is held, by kind and source.
        stats => Stats {} -> Result<PatternFigures, MemoryError>;
        /// How many patterns are held.
        count => Count {} -> u64;
        /// Records what somebody says of a pattern. A signed opinion counts once.
        feedback => Feedback { id: PatternId, opinion: Opinion }
            -> Result<Changed, MemoryError>, once if opinion.signer().is_none();
        /// Keeps a pattern from being removed to make room, or no longer.
        pin => Pin { id: PatternId, is_pinned: bool } -> Result<Changed, MemoryError>;
        /// Removes a pattern with all that belongs to it.
        forget => Forget { id: PatternId } -> Result<Changed, MemoryError>, once;
        /// Puts a candidate to the vote. It is elevated when a decision says so.
        elevate => Elevate { id: PatternId } -> Result<Elevated, MemoryError>;
    }
}

/// A pattern that was recalled.
#[derive(Clone, Debug, PartialEq)]
pub struct Recalled {
    /// The pattern.
    pub pattern: Arc<Pattern>,
    /// What it says.
    pub content: String,
    /// Cosine, -1 to 1.
    pub similarity: f32,
    /// Other patterns that are similar to it.
    pub similar: Vec<Similar>,
}

/// A pattern that was changed.
#[derive(Clone, Debug, PartialEq)]
pub struct Changed {
    /// As it is now; as it was, if it is gone.
    pub pattern: Arc<Pattern>,
    /// Whether anything was changed. What was said before in the same words is not counted twice.
    pub is_counted: bool,
}

/// A pattern that was put to the vote.
#[derive(Clone, Debug, PartialEq)]
pub struct Elevated {
    /// As it is now.
    pub pattern: Arc<Pattern>,
    /// What became of its proposal; none if the record of an earlier decision is no longer kept.
    pub record: Option<Box<RecordedProposal>>,
}

/// Why something was not done.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum MemoryError {
    /// It breaks a rule of patterns.
    #[error(transparent)]
    Pattern(#[from] PatternError),
    /// It cannot be proposed as it is.
    #[error(transparent)]
    Proposal(#[from] ProposalError),
    /// It could not be put to the vote.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    /// The disk has no room.
    #[error("{0}")]
    DiskFull(String),
    /// The text could not be embedded.
    #[error("the text cannot be embedded: {0}")]
    Embedding(String),
    /// The store or another actor did not do its part.
    #[error("patterns cannot be dealt with at present: {0}")]
    Unavailable(String),
}
