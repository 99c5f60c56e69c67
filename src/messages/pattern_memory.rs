//! Requests to the pattern-memory actor, which stores learned patterns and searches them by similarity.

use std::sync::Arc;

use bizra_domain::federation::{ProposalError, RecordedProposal};
use bizra_domain::pattern::document::{
    DocumentId, DocumentSelection, DocumentSummary, FolderShare, MemoryAccessScope, SHARES_MAX,
};
use bizra_domain::pattern::feedback::PatternFeedback;
use bizra_domain::pattern::snapshot::{NearDuplicate, PatternMemoryStats, RecallQuery};
use bizra_domain::pattern::sources::{RetrievalQuery, RetrievedPassage, RetrievedPromptContext};
use bizra_domain::pattern::table::PatternInsertReport;
use bizra_domain::pattern::{
    Pattern, PatternError, PatternId, PatternPagination, PatternWithContent, StorePatternInput,
};
use tokio::sync::watch;

use crate::messages::consensus::ConsensusError;
use crate::messages::requests::requests;

/// Result of storing each text of a batch as a pattern.
pub type PatternInsertResults = Vec<Result<PatternInsertReport, PatternError>>;

requests! {
    /// Requests to the pattern-memory actor.
    PatternMemoryMsg {
        /// Stores at most [`BATCH_MAX`](bizra_domain::pattern::BATCH_MAX) patterns (texts with tags), in order and
        /// independently. Replies once the results are persisted.
        learn => Learn { new_patterns: Vec<StorePatternInput> }
            -> Result<PatternInsertResults, PatternMemoryError>;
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
        feedback => Feedback { id: PatternId, feedback: PatternFeedback }
            -> Result<PatternChangeResult, PatternMemoryError>, once if feedback.signer_and_sequence_number().is_none();
        /// Pins or unpins a pattern. Pinned patterns are never evicted.
        pin => Pin { id: PatternId, is_pinned: bool } -> Result<PatternChangeResult, PatternMemoryError>;
        /// Deletes a pattern and all its associated data.
        forget => Forget { id: PatternId } -> Result<PatternChangeResult, PatternMemoryError>, once;
        /// Asks the federation to vote on elevating (endorsing) a pattern, which takes effect once consensus commits
        /// it.
        elevate => Elevate { id: PatternId } -> Result<PatternEndorsementOutcome, PatternMemoryError>;
        /// Chunks, embeds and stores a document, in place of any with the same id. Replies once it is persisted.
        add_document => AddDocument { document: DocumentId, text: Arc<str>, progress: watch::Sender<DocumentProgress> }
            -> Result<DocumentSummary, PatternMemoryError>;
        /// Lists the documents of an account.
        list_documents => ListDocuments { account: String } -> Result<DocumentListing, PatternMemoryError>;
        /// Returns the text of a document: its chunks in order, separated by blank lines.
        read_document => ReadDocument { account: String, name: String } -> Result<Option<String>, PatternMemoryError>;
        /// Deletes the selected documents, and returns their number of chunks. The shares of one document or one account end too.
        forget_documents => ForgetDocuments { selection: DocumentSelection }
            -> Result<usize, PatternMemoryError>, once if matches!(selection, DocumentSelection::One(_));
        /// Offers a folder to `reader`, records that `reader` accepts it, or ends that share. Returns the share, as it last was if it ended.
        change_share => ChangeShare { folder: DocumentId, reader: String, change: ShareChange }
            -> Result<FolderShare, PatternMemoryError>, once if *change == ShareChange::End;
        /// Returns up to `limit` patterns that an account may read, most relevant to `text` first.
        search_sources => SearchSources { account: MemoryAccessScope, text: String, limit: usize }
            -> Result<PassageSearchResult, PatternMemoryError>;
        /// Retrieves the passages to insert into a chat prompt, and caches the selection for the conversation's later
        /// turns.
        choose_sources => ChooseSources { account: MemoryAccessScope, query: Box<RetrievalQuery> }
            -> Result<RetrievedPromptContext, PatternMemoryError>;
    }
}

/// A change to a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareChange {
    /// The folder's owner offers it.
    Offer,
    /// The reader accepts it.
    Accept,
    /// Either ends it.
    End,
}

/// Progress of embedding documents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DocumentProgress {
    /// Number of chunks that have been embedded.
    pub embedded: usize,
    /// Total number of chunks; 0 until the text has been split.
    pub chunks: usize,
}

/// The documents of an account, and the embedding and rerank models used to search them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentListing {
    /// Documents, by name.
    pub documents: Vec<DocumentSummary>,
    /// Maximum number of chunks per account.
    pub chunks_max: usize,
    /// Model that embeds new documents, if one is installed.
    pub embedding_model: Option<String>,
    /// Model that reranks matches, if one is installed.
    pub rerank_model: Option<String>,
    /// Progress of embedding the documents with `embedding_model`, unless all are.
    pub reindexing: Option<DocumentProgress>,
    /// Shares that the account gives or gets, each with the names of its first 100 documents.
    pub shares: Vec<(FolderShare, Vec<String>)>,
}

/// Passages found by a similarity search over the documents and stored texts that an account may read.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PassageSearchResult {
    /// Matches, most relevant first, numbered from 1.
    pub sources: Vec<RetrievedPassage>,
    /// Model that reranked the matches, if any did.
    pub rerank_model: Option<String>,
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
    pub near_duplicates: Vec<NearDuplicate>,
}

/// Result of changing a stored pattern, such as by recording feedback on it.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternChangeResult {
    /// The updated pattern, or its last state if it was deleted.
    pub pattern: Arc<Pattern>,
    /// Whether anything changed. Repeated identical feedback is not counted twice.
    pub has_changed: bool,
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
    /// An embedding or rerank model failed.
    #[error("the model {model} failed: {reason}")]
    Model {
        /// Name of the model.
        model: String,
        /// Error message of the model. May contain local file paths.
        reason: String,
    },
    /// The caller has no document or folder of this name.
    #[error("you have no document or folder named {0:?}; to list them, run: bizra documents list")]
    UnknownDocument(String),
    /// There is no such share.
    #[error("there is no such share; to list them, run: bizra documents list")]
    UnknownShare,
    /// The account gives too many shares.
    #[error("an account can give {SHARES_MAX} shares; share a folder instead of its documents")]
    SharesFull,
    /// The node's database, or an actor that the pattern memory depends on, failed.
    #[error("pattern memory is temporarily unavailable: {0}")]
    Unavailable(String),
}
