//! Private documents, and the sources that answers cite from them: `/api/v1/memory`.
//!
//! A streamed upload has the events `progress` ([`DocumentProgressEvent`]), then `done` ([`DocumentResponse`]) or `error`
//! ([`ErrorBody`](crate::error::ErrorBody)).

use bizra_domain::ledger::account_from_client_storage_id;
use bizra_domain::pattern::document::{DocumentSummary, FolderShare, NAME_CHARS_MAX, no_embedder};
use bizra_domain::pattern::sources::{RetrievedPassage, SOURCES_PER_TURN};
use bizra_domain::pattern::{CONTENT_BYTES_MAX, PatternId, RECALL_MAX};
use bizra_proof::envelope::format_timestamp;
use bizra_proof::question::Salt;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::patterns::EmbeddingModelDescriptor;
use crate::schema::{NO_CONTROL_CHARS_REGEX, PatternIdText, TimeText};

/// Request to add a document, with either `text` or `data`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "name": "house.md", "text": "The boiler is serviced in May." })))]
pub struct AddDocumentRequest {
    /// Name of the document, usually its file name. A document of the same name is replaced.
    #[schema(min_length = 1, extensions(("maxLength" = json!(NAME_CHARS_MAX)), ("pattern" = json!(NO_CONTROL_CHARS_REGEX))))]
    pub name: String,
    /// Plain text or Markdown, at most 4 MiB.
    pub text: Option<String>,
    /// A PDF, DOCX or HTML file, or a text file in UTF-8, UTF-16 or a legacy encoding, in base64.
    pub data: Option<String>,
    /// Whether to report progress as server-sent events.
    #[schema(default = false)]
    pub stream: Option<bool>,
}

/// Progress of embedding documents.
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
    /// Model that embedded the document's chunks. Its name has the form `MODEL@DIGEST_PREFIX`. Null if none was
    /// installed.
    #[schema(required)]
    pub embedder: Option<EmbeddingModelDescriptor>,
    /// Time at which the document was added.
    #[schema(value_type = TimeText)]
    pub added_at: String,
    /// Sentences on parts of the file that may be missing or wrong, such as scanned pages. Only in the response to an upload.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl From<DocumentSummary> for DocumentResponse {
    fn from(
        DocumentSummary { name, chunks, bytes, embedder, added_at_ms }: DocumentSummary,
    ) -> Self {
        let added_at = format_timestamp(added_at_ms).unwrap_or_default();
        Self {
            name,
            chunks,
            bytes,
            embedder: (*embedder != no_embedder()).then(|| embedder.as_ref().into()),
            added_at,
            warnings: Vec::new(),
        }
    }
}

/// The caller's documents.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DocumentListResponse {
    /// Account that owns the documents: `owner`, `key:NAME`, or `anonymous`. A local caller without credentials is
    /// `anonymous` if the node has any API keys.
    pub account: String,
    /// Documents, by name.
    pub documents: Vec<DocumentResponse>,
    /// Maximum total number of document chunks that the caller may store.
    pub chunks_max: usize,
    /// Model that embeds new documents; null if none is installed.
    #[schema(required)]
    pub embedding_model: Option<String>,
    /// Model that reranks search results; null if none is installed.
    #[schema(required)]
    pub rerank_model: Option<String>,
    /// Progress of embedding the documents with `embedding_model` in the background; null if all are. Meanwhile keywords find
    /// the others.
    #[schema(required)]
    pub reindexing: Option<DocumentProgressEvent>,
    /// Folders that the caller shares, and those that others share with the caller.
    #[serde(default)]
    pub shares: Vec<ShareResponse>,
}

/// A folder of documents that one account shares with another.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ShareResponse {
    /// The folder, or a single document.
    pub folder: String,
    /// Name of the account that owns it; `owner` for the node's owner.
    pub from: String,
    /// Name of the account that may read it.
    pub to: String,
    /// Whether that account has accepted. Until then its chats do not use the folder.
    pub accepted: bool,
    /// Names of the first 100 documents in the folder. Only in the list of documents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub documents: Vec<String>,
}

impl From<FolderShare> for ShareResponse {
    fn from(FolderShare { folder, reader, is_accepted }: FolderShare) -> Self {
        let (from, to) = (account_name(&folder.account), account_name(&reader));
        Self { folder: folder.name, from, to, accepted: is_accepted, documents: Vec::new() }
    }
}

fn account_name(storage_id: &str) -> String {
    let account = account_from_client_storage_id(storage_id);
    account.strip_prefix("key:").unwrap_or(account).to_owned()
}

/// A change to a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ShareAction {
    /// Offers a folder of the caller to the account, with all documents that it has or gets.
    Share,
    /// Ends that share.
    Unshare,
    /// Lets the caller's chats use a folder that the account has offered.
    Accept,
    /// Refuses or leaves that share.
    Decline,
}

/// Request to change a share.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "action": "share", "folder": "manuals", "account": "carol" })))]
pub struct ChangeShareRequest {
    /// The change.
    pub action: ShareAction,
    /// A folder, which is the start of document names up to a `/`, or the name of one document.
    pub folder: String,
    /// Name of the other account; `owner` for the node's owner.
    pub account: String,
}

/// Request for the text of a file.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "name": "note.txt", "data": "SGVsbG8u" })))]
pub struct ExtractTextRequest {
    /// File name. Its extension tells HTML from text.
    pub name: String,
    /// A PDF, DOCX or HTML file, or a text file in UTF-8, UTF-16 or a legacy encoding, in base64.
    pub data: String,
}

/// The text of a file.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ExtractTextResponse {
    /// At most 4 MiB. Markdown for DOCX and HTML. In a PDF, a line such as `[Page 1]` starts each page.
    pub text: String,
    /// Estimated number of tokens.
    pub tokens: usize,
    /// Sentences on parts of the file that may be missing or wrong, such as scanned pages.
    pub warnings: Vec<String>,
}

/// Confirmation that a document was deleted.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeleteDocumentResponse {
    /// Name of the document.
    pub name: String,
    /// Number of chunks that were deleted.
    pub chunks: usize,
}

/// Request to search the caller's stored documents and texts, with the same retrieval that chat requests use (RAG).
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

/// Results of a search of the caller's stored documents and texts.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemorySearchResponse {
    /// Matches, most relevant first.
    pub sources: Vec<MemoryPassage>,
    /// Model that reranked the matches; null if they are ordered by meaning and keywords.
    #[schema(required)]
    pub rerank_model: Option<String>,
}

/// Passage found by semantic search: a chunk of a document, or a pattern (a short stored text).
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = MemorySource)]
pub struct MemoryPassage {
    /// Number by which an answer cites the source, as in `[1]`. Numbering does not restart in later turns of a
    /// conversation.
    pub number: usize,
    /// Zero-based index, among the user messages, of the message to which this retrieved passage was prepended.
    pub turn: usize,
    /// Id of the pattern (stored text) that holds this passage.
    #[schema(value_type = PatternIdText)]
    pub pattern: String,
    /// Name of the document that the passage comes from; null for a text that was stored on its own.
    #[schema(required)]
    pub document: Option<String>,
    /// Number of the passage's page in a PDF, from 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub page: Option<u32>,
    /// Name of the account that shares the document; absent for the caller's own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_by: Option<String>,
    /// Salted hash of this passage, as signed in the answer's `source_hashes`: the hex SHA-256 of the answer's `salt`
    /// followed by `text`. Absent in search results.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
    /// The reranker's score, or else that of the hybrid search, from 0 to 1. Higher is more relevant.
    pub score: f32,
    /// Text of the source.
    pub text: String,
}

impl MemoryPassage {
    /// Converts a retrieved passage to its API form. If it was used for an answer, pass that answer's `salt` to include
    /// the passage's salted hash.
    pub fn new(source: RetrievedPassage, salt: Option<Salt>) -> Self {
        let RetrievedPassage {
            number, turn, pattern, document, page, shared_by, score, text, ..
        } = source;
        let shared_by = shared_by.as_deref().map(account_name);
        let hash = salt.map(|salt| salt.hash(&text));
        Self {
            number,
            turn,
            pattern: pattern.to_string(),
            document,
            page,
            shared_by,
            hash,
            score,
            text,
        }
    }

    /// Converts this passage from its API form to a [`RetrievedPassage`], for rebuilding the prompt of a saved response;
    /// `None` if the pattern id is malformed.
    pub fn into_retrieved_passage(self) -> Option<RetrievedPassage> {
        let Self { number, turn, pattern, document, page, score, text, .. } = self;
        Some(RetrievedPassage {
            number,
            turn,
            pattern: PatternId::from_text(&pattern)?,
            origin: None,
            document,
            page,
            shared_by: None,
            score,
            text,
        })
    }
}

/// Stored passages that were retrieved and added to a prompt (RAG).
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = AppliedMemory)]
pub struct RetrievedContext {
    /// All retrieved passages in the prompt, including those retrieved for earlier messages. Empty if nothing matched.
    pub sources: Vec<MemoryPassage>,
    /// Number of matches that did not fit the model's context window.
    pub left_out: usize,
}
