//! Private documents, and the sources that answers cite from them: `/api/v1/memory`.
//!
//! A streamed upload has the events `progress` ([`DocumentProgressEvent`]), then `done` ([`DocumentResponse`]) or `error`
//! ([`ErrorBody`](crate::error::ErrorBody)).

use bizra_domain::pattern::document::{DocumentSummary, NAME_CHARS_MAX};
use bizra_domain::pattern::sources::{RecalledSource, SOURCES_PER_TURN};
use bizra_domain::pattern::{CONTENT_BYTES_MAX, PatternId, RECALL_MAX};
use bizra_proof::envelope::format_timestamp;
use bizra_proof::question::Salt;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::patterns::Embedder;
use crate::schema::{NO_CONTROLS, PatternIdText, TimeText};

/// Request to add a document, with either `text` or `data`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "name": "house.md", "text": "The boiler is serviced in May." })))]
pub struct AddDocumentRequest {
    /// Name of the document, usually its file name. A document of the same name is replaced.
    #[schema(min_length = 1, extensions(("maxLength" = json!(NAME_CHARS_MAX)), ("pattern" = json!(NO_CONTROLS))))]
    pub name: String,
    /// Plain text or Markdown, at most 4 MiB.
    pub text: Option<String>,
    /// A PDF or a UTF-8 text file, in base64.
    pub data: Option<String>,
    /// Whether to report progress as server-sent events.
    #[schema(default = false)]
    pub stream: Option<bool>,
}

/// Progress of adding a document.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct DocumentProgressEvent {
    /// Number of chunks that have been embedded.
    pub embedded: usize,
    /// Total number of chunks; 0 while the file is being read. Grows if chunks have to be split.
    pub chunks: usize,
}

/// A stored document.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DocumentResponse {
    /// Name of the document.
    pub name: String,
    /// Number of distinct chunks.
    pub chunks: usize,
    /// Size of the stored text, in bytes.
    pub bytes: u64,
    /// Embedder of the chunks: the model's name, `@` and the start of its digest.
    pub embedder: Embedder,
    /// Time at which the document was added.
    #[schema(value_type = TimeText)]
    pub added_at: String,
}

impl From<DocumentSummary> for DocumentResponse {
    fn from(
        DocumentSummary { name, chunks, bytes, embedder, added_at_ms }: DocumentSummary,
    ) -> Self {
        let added_at = format_timestamp(added_at_ms).unwrap_or_default();
        Self { name, chunks, bytes, embedder: embedder.as_ref().into(), added_at }
    }
}

/// The caller's documents.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DocumentListResponse {
    /// Account that owns the documents: `owner`, `key:NAME`, or `anonymous` for callers on this machine without credentials
    /// once the node has API keys.
    pub account: String,
    /// Documents, by name.
    pub documents: Vec<DocumentResponse>,
    /// Maximum number of chunks of all the caller's documents.
    pub chunks_max: usize,
    /// Model that embeds new documents; null if none is installed.
    #[schema(required)]
    pub embedding_model: Option<String>,
    /// Model that reranks search results; null if none is installed.
    #[schema(required)]
    pub rerank_model: Option<String>,
}

/// Confirmation that a document was deleted.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeleteDocumentResponse {
    /// Name of the document.
    pub name: String,
    /// Number of chunks that were deleted.
    pub chunks: usize,
}

/// Request to search the caller's memory as a chat would.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "query": "When is the boiler serviced?" })))]
pub struct MemorySearchRequest {
    /// Question or search text.
    #[schema(min_length = 1, extensions(("maxLength" = json!(CONTENT_BYTES_MAX))))]
    pub query: String,
    /// Maximum number of results.
    #[schema(minimum = 1, extensions(("maximum" = json!(RECALL_MAX))), default = json!(SOURCES_PER_TURN))]
    pub limit: Option<usize>,
}

/// Results of a search of the caller's memory.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemorySearchResponse {
    /// Matches, most relevant first.
    pub sources: Vec<MemorySource>,
    /// Model that reranked the matches; null if they are ordered by cosine similarity.
    #[schema(required)]
    pub rerank_model: Option<String>,
}

/// A recalled chunk of a document, or a pattern.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemorySource {
    /// Number by which an answer cites the source, as in `[1]`. Numbers continue through a conversation.
    pub number: usize,
    /// Index of the user message that the source was put in front of, counting only user messages, from 0.
    pub turn: usize,
    /// Id of the pattern.
    #[schema(value_type = PatternIdText)]
    pub pattern: String,
    /// Name of the document; null for a pattern that is not part of one.
    #[schema(required)]
    pub document: Option<String>,
    /// Hex SHA-256 of the answer's salt followed by `text`, as in the envelope's `source_hashes`; absent in search results.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
    /// The reranker's score, or else the cosine similarity. Higher is more relevant.
    pub score: f32,
    /// Text of the source.
    pub text: String,
}

impl MemorySource {
    /// Describes a source; `salt` is that of the answer whose prompt had it, if any.
    pub fn new(source: RecalledSource, salt: Option<Salt>) -> Self {
        let RecalledSource { number, turn, pattern, document, score, text } = source;
        let hash = salt.map(|salt| salt.hash(&text));
        Self { number, turn, pattern: pattern.to_string(), document, hash, score, text }
    }

    /// Converts back, to rebuild a prompt from a saved response; `None` if the pattern id is malformed.
    pub fn into_recalled(self) -> Option<RecalledSource> {
        let Self { number, turn, pattern, document, score, text, .. } = self;
        Some(RecalledSource {
            number,
            turn,
            pattern: PatternId::from_text(&pattern)?,
            document,
            score,
            text,
        })
    }
}

/// The sources that were added to a prompt.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct AppliedMemory {
    /// All sources of the prompt, including those of earlier turns. Empty if nothing matched.
    pub sources: Vec<MemorySource>,
    /// Number of matches that did not fit the model's context window.
    pub left_out: usize,
}
