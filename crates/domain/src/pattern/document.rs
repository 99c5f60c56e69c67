//! Documents: long texts that are stored as one pattern per chunk, and are private to an account.
//!
//! Chunks share the index and the tables with other patterns, but nothing else. They count only against their account's
//! quota, are never evicted, and cannot be listed, rated or proposed to the federation.

use std::collections::BTreeSet;
use std::sync::Arc;

use bizra_proof::envelope::log::EnvelopesToErase;
use serde::{Deserialize, Serialize};

use crate::embedding::EmbedderId;
use crate::ledger::account_from_client_storage_id;
use crate::pattern::{
    Pattern, PatternEmbedding, PatternError, PatternSubmitterName, PatternTags, StorePatternInput,
};

/// Maximum length of a document name, in characters.
pub const NAME_CHARS_MAX: usize = 255;

/// Maximum size of a document's text, in bytes: about 1,500 pages. All its chunks are stored in one transaction.
pub const TEXT_BYTES_MAX: usize = 4 << 20;

/// Folder of the files that are attached to saved conversations, as `.chats/CONVERSATION/FILE`. They are searched only where a
/// request names them, and are deleted with their conversation.
const ATTACHMENT_FOLDER: &str = ".chats";

/// Maximum number of shares that an account may give.
pub const SHARES_MAX: usize = 256;

/// Prefix of the tag in which a chunk has the number of its page.
const PAGE_TAG_PREFIX: &str = "page:";

/// Identity of a document. Adding a document with the same identity replaces it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct DocumentId {
    /// Id of the account that owns the document; see [`MemoryAccessScope::id`].
    pub account: String,
    /// Document name chosen by the client, usually a file name.
    pub name: String,
}

impl DocumentId {
    /// Validates a document name.
    ///
    /// # Errors
    /// [`PatternError::DocumentName`].
    pub fn new(account: &MemoryAccessScope, name: &str) -> Result<Self, PatternError> {
        // URL parsers remove the path segments `.` and `..`, so such a document could not be deleted.
        let is_valid = !matches!(name.trim(), "" | "." | "..")
            && name.chars().count() <= NAME_CHARS_MAX
            && !name.chars().any(char::is_control);
        let id = || Self { account: account.id.clone(), name: name.to_owned() };
        is_valid.then(id).ok_or(PatternError::DocumentName)
    }

    /// Whether this document is `folder` itself or below it.
    pub fn is_in(&self, folder: &Self) -> bool {
        self.account == folder.account && is_in_folder(&self.name, &folder.name)
    }

    /// Returns the folder for the attachments of a saved conversation.
    pub fn attachment_folder(account: String, conversation: &str) -> Self {
        Self { account, name: format!("{ATTACHMENT_FOLDER}/{conversation}") }
    }

    /// Returns the id of the conversation that this document is attached to, if any.
    pub fn conversation(&self) -> Option<&str> {
        self.name.strip_prefix(ATTACHMENT_FOLDER)?.strip_prefix('/')?.split('/').next()
    }

    /// Returns the file name of an attachment; `None` for any other document.
    pub fn attachment_name(&self) -> Option<&str> {
        self.name.rsplit('/').next().filter(|_| is_in_folder(&self.name, ATTACHMENT_FOLDER))
    }
}

/// Whether the document `name` is `folder` itself or below it.
pub fn is_in_folder(name: &str, folder: &str) -> bool {
    name.strip_prefix(folder).is_some_and(|it| it.is_empty() || it.starts_with('/'))
}

/// Selection of documents to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DocumentSelection {
    /// One document.
    One(DocumentId),
    /// Several documents.
    Many(BTreeSet<DocumentId>),
    /// The documents in a folder.
    Folder(DocumentId),
    /// All documents of the account with this id.
    Account(String),
    /// The attachments of the conversations of this ledger account, or of all.
    Attachments(Option<String>),
}

impl DocumentSelection {
    /// Selects the attachments of the conversations that `erasure` deletes; `None` if it deletes only some answers.
    pub fn attachments_of(erasure: &EnvelopesToErase) -> Option<Self> {
        match erasure {
            EnvelopesToErase::Ids(_) => None,
            EnvelopesToErase::Owner(account) => Some(Self::Attachments(Some(account.clone()))),
            EnvelopesToErase::All => Some(Self::Attachments(None)),
        }
    }

    /// Whether `document` is selected.
    pub fn contains(&self, document: &DocumentId) -> bool {
        match self {
            Self::One(it) => document == it,
            Self::Many(it) => it.contains(document),
            Self::Folder(it) => document.is_in(it),
            Self::Account(it) => document.account == *it,
            Self::Attachments(account) => {
                let owner = account_from_client_storage_id(&document.account);
                document.attachment_name().is_some()
                    && account.as_ref().is_none_or(|it| it == owner)
            }
        }
    }
}

/// Read access of another account to a folder of documents.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FolderShare {
    /// The folder, without a final `/`, or a single document.
    pub folder: DocumentId,
    /// Id of the account that may read it; see [`MemoryAccessScope::id`].
    pub reader: String,
    /// Whether the reader has agreed. Until then nothing is searched, or anybody could put text into another's prompts.
    pub is_accepted: bool,
}

impl FolderShare {
    /// Returns the key under which it is stored. No part can contain a line feed.
    pub fn row_key(&self) -> String {
        format!("{}\n{}\n{}", self.folder.account, self.folder.name, self.reader)
    }

    /// Whether the account with this id gives or gets the share.
    pub fn involves(&self, account: &str) -> bool {
        self.folder.account == account || self.reader == account
    }
}

/// Returns the chunk of a document with this text, tags and embedding.
///
/// # Errors
/// [`PatternError::ContentSize`].
pub fn new_chunk(
    text: &str,
    tags: PatternTags,
    embedding: PatternEmbedding,
) -> Result<StorePatternInput, PatternError> {
    StorePatternInput::new(text, tags, PatternSubmitterName::new("document")?, Some(embedding))
}

/// Returns the tags of a chunk that is on `page`.
pub fn chunk_tags(page: Option<u32>) -> PatternTags {
    PatternTags(page.map(|it| format!("{PAGE_TAG_PREFIX}{it}").into()).into_iter().collect())
}

impl Pattern {
    /// Returns the number of the page that a chunk is on, if its document has pages.
    pub fn page(&self) -> Option<u32> {
        let tag = self.document.as_ref().and(self.tags.iter().next())?;
        tag.strip_prefix(PAGE_TAG_PREFIX)?.parse().ok()
    }
}

/// Access scope of a client: the account whose stored documents it may read, and whether it may also read the node's
/// patterns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryAccessScope {
    /// Id of the client that owns the documents, from [`client_storage_id`](crate::ledger::client_storage_id). A new
    /// account gets a new id even if it reuses a removed account's name.
    pub id: String,
    /// Whether the client may also read the node's standalone patterns (stored texts outside any document). False for
    /// API keys and federation members.
    pub can_read_patterns: bool,
}

/// Size and embedder of a stored document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DocumentSummary {
    /// Name of the document.
    pub name: String,
    /// Number of distinct chunks.
    pub chunks: usize,
    /// Total size of the chunks, in bytes.
    pub bytes: u64,
    /// Embedding model that was used for the document's chunks, or [`no_embedder`].
    pub embedder: Arc<EmbedderId>,
    /// Time at which the document was added, in Unix milliseconds.
    pub added_at_ms: i64,
}

/// Returns the embedder of chunks that were stored while no model was installed. Their vector is `[1]`, and only keywords find
/// them.
pub fn no_embedder() -> EmbedderId {
    EmbedderId { name: "none".to_owned(), version: 0, dimension: 1 }
}
