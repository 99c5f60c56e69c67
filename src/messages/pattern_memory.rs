//! Requests to the pattern-memory actor, which stores learned patterns and searches them by similarity.

use std::sync::Arc;

use bizra_domain::federation::{ProposalError, RecordedProposal};
use bizra_domain::pattern::feedback::PatternFeedback;
use bizra_domain::pattern::table::PatternInsertReport;
use bizra_domain::pattern::view::{NearDuplicate, PatternMemoryStats, RecallQuery};
use bizra_domain::pattern::{
    Pattern, PatternDraft, PatternError, PatternId, PatternPagination, PatternWithContent,
};

use crate::messages::consensus::ConsensusError;
use crate::messages::requests::requests;

requests! {
    /// Requests to the pattern-memory actor.
    PatternMemoryMsg {
        /// Stores at most [`BATCH_MAX`](bizra_domain::pattern::BATCH_MAX) patterns (texts with tags), in order and
        /// independently. Replies once the results are persisted.
        learn => Learn { lessons: Vec<PatternDraft> }
            -> Result<Vec<Result<PatternInsertReport, PatternError>>, PatternMemoryError>;
        /// Returns the persisted patterns most similar to a query, most similar first.
        recall => Recall { query: Box<RecallQuery> } -> Result<Vec<PatternMatch>, PatternMemoryError>;
        /// Looks up a pattern by id.
        find => Find { id: PatternId } -> Result<Option<PatternWithContent>, PatternMemoryError>;
        /// Lists patterns, newest first.
        list => List { page: PatternPagination } -> Result<Vec<PatternWithContent>, PatternMemoryError>;
        /// Returns the pattern memory's size, capacity limits and pattern counts.
        stats => Stats {} -> Result<PatternMemoryStats, PatternMemoryError>;
        /// Returns the number of stored patterns.
        count => Count {} -> u64;
        /// Records feedback on a pattern. Signed feedback counts only once.
        feedback => Feedback { id: PatternId, opinion: PatternFeedback }
            -> Result<PatternChangeResult, PatternMemoryError>, once if opinion.signer_and_sequence_number().is_none();
        /// Pins or unpins a pattern. Pinned patterns are never evicted.
        pin => Pin { id: PatternId, is_pinned: bool } -> Result<PatternChangeResult, PatternMemoryError>;
        /// Deletes a pattern and all its associated data.
        forget => Forget { id: PatternId } -> Result<PatternChangeResult, PatternMemoryError>, once;
        /// Asks the federation to vote on elevating (endorsing) a pattern, which takes effect once consensus commits
        /// it.
        elevate => Elevate { id: PatternId } -> Result<PatternEndorsementOutcome, PatternMemoryError>;
    }
}

/// Pattern returned by a similarity search.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternMatch {
    /// The matching pattern.
    pub pattern: Arc<Pattern>,
    /// Text of the pattern.
    pub content: String,
    /// Cosine similarity to the query, -1 to 1.
    pub similarity: f32,
    /// Near-duplicates of the matched pattern.
    pub similar: Vec<NearDuplicate>,
}

/// Result of changing a stored pattern, such as by recording feedback on it.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternChangeResult {
    /// The updated pattern, or its last state if it was deleted.
    pub pattern: Arc<Pattern>,
    /// Whether anything changed. Repeated identical feedback is not counted twice.
    pub is_counted: bool,
}

/// Result of asking the federation to vote on elevating (endorsing) a pattern.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternEndorsementOutcome {
    /// Current state of the pattern.
    pub pattern: Arc<Pattern>,
    /// Record of the consensus proposal; `None` if the pattern was decided earlier and that record is no longer stored.
    pub record: Option<Box<RecordedProposal>>,
}

/// Error from the pattern-memory actor.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum PatternMemoryError {
    /// The request is invalid for the pattern store, or exceeds one of its limits.
    #[error(transparent)]
    Pattern(#[from] PatternError),
    /// The pattern cannot be turned into a valid consensus proposal.
    #[error(transparent)]
    Proposal(#[from] ProposalError),
    /// The proposal could not be put to the vote.
    #[error(transparent)]
    Consensus(#[from] ConsensusError),
    /// The disk is full.
    #[error("{0}")]
    DiskFull(String),
    /// The text could not be embedded.
    #[error("failed to embed the text: {0}")]
    Embedding(String),
    /// The node's database, or an actor that the pattern memory depends on, failed.
    #[error("pattern memory is temporarily unavailable: {0}")]
    Unavailable(String),
}
