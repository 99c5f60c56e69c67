//! Documents: long texts that are stored as one pattern per chunk, and are private to an account.
//!
//! Chunks share the index and the tables with other patterns, but nothing else. They count only against their account's
//! quota, are never evicted, and cannot be listed, rated or proposed to the federation.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::embedding::EmbedderId;
use crate::pattern::PatternError;

/// Maximum length of a document name, in characters.
pub const NAME_CHARS_MAX: usize = 255;

/// Maximum size of a document's text, in bytes: about 1,500 pages. All its chunks are stored in one transaction.
pub const TEXT_BYTES_MAX: usize = 4 << 20;

/// Maximum chunk size, in tokens. Longer document chunks would mix topics and take up too much of the prompt.
const CHUNK_TOKENS_MAX: usize = 256;

/// Bytes per token assumed when sizing chunks. English prose averages about 4.7. A chunk that turns out to have too
/// many tokens is split again.
const BYTES_PER_TOKEN: usize = 4;

/// Places where a chunk may end, best first: paragraphs, sentences, lines, words.
const SEPARATORS: [&[&str]; 4] =
    [&["\n\n"], &[". ", ".\n", "? ", "! ", "\u{3002}", "\u{61f} "], &["\n"], &[" "]];

/// Identity of a document. Adding a document with the same identity replaces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
    /// Embedding model that was used for the document's chunks.
    pub embedder: Arc<EmbedderId>,
    /// Time at which the document was added, in Unix milliseconds.
    pub added_at_ms: i64,
}

/// Returns the chunk size in bytes for an embedding model with a context window of `context_tokens`.
pub fn chunk_bytes_max(context_tokens: Option<usize>) -> usize {
    BYTES_PER_TOKEN * context_tokens.unwrap_or(usize::MAX).min(CHUNK_TOKENS_MAX)
}

/// Splits a text into trimmed, non-empty chunks of at most `bytes_max` bytes, or of one character if that is longer.
/// Only whitespace between chunks is lost.
///
/// A Markdown heading starts a new chunk, unless the current one is very short. Otherwise a chunk ends at the best
/// separator in its last two thirds.
///
/// ```
/// use bizra_domain::pattern::document::split_into_chunks;
///
/// assert_eq!(split_into_chunks("Herons fish. They stand still.", 24), ["Herons fish.", "They stand still."]);
/// ```
pub fn split_into_chunks(text: &str, bytes_max: usize) -> Vec<&str> {
    let (mut chunks, mut rest) = (Vec::new(), text.trim());
    while !rest.is_empty() {
        let (chunk, after) = rest.split_at(first_chunk_end_offset(rest, bytes_max));
        chunks.push(chunk.trim_end());
        rest = after.trim_start();
    }
    chunks
}

/// Splits the text of the document `name` as [`split_into_chunks`] does, except for a table (`.csv` or `.tsv`): each of its chunks
/// is the header and whole rows. A row that is too long for that is split as text.
pub fn split_document(name: &str, text: &str, bytes_max: usize) -> Vec<String> {
    let as_text = |text: &str| {
        Vec::from_iter(split_into_chunks(text, bytes_max).into_iter().map(str::to_owned))
    };
    let extension = name.rsplit_once('.').map(|it| it.1.to_ascii_lowercase());
    // A line break between quotes belongs to a field (RFC 4180). Tab-separated values have no quoting.
    let (has_quoting, mut is_quoted, mut may_open) =
        (extension.as_deref() == Some("csv"), false, true);
    // Excel may name the separator in a line before the header.
    let table = text
        .split_once('\n')
        .filter(|it| it.0.starts_with("sep=") && it.0.len() == 5)
        .map_or(text, |it| it.1);
    let rows = table.split(|it| {
        // A quote opens only at the start of a field, or as the second of two. Elsewhere it is text, as in `27" monitor`.
        let is_delimiter = has_quoting && it == '"' && (is_quoted || may_open);
        (is_quoted, may_open) = (is_quoted != is_delimiter, is_delimiter || ",;\n".contains(it));
        it == '\n' && !is_quoted
    });
    let mut rows = rows.filter(|it| !it.trim().is_empty()).peekable();
    let header = match rows.next() {
        Some(header)
            if matches!(extension.as_deref(), Some("csv" | "tsv")) && rows.peek().is_some() =>
        {
            header
        }
        _ => return as_text(text),
    };
    // Otherwise the chunks would be mostly header.
    if header.len() > bytes_max * 3 / 4 {
        return as_text(text);
    }
    let mut chunks = Vec::new();
    while let Some(row) = rows.next() {
        let mut chunk = format!("{header}\n{row}");
        while let Some(row) = rows.next_if(|it| chunk.len() + 1 + it.len() <= bytes_max) {
            chunk.extend(["\n", row]);
        }
        chunks.extend(if chunk.len() > bytes_max { as_text(&chunk) } else { vec![chunk] });
    }
    chunks
}

fn first_chunk_end_offset(text: &str, bytes_max: usize) -> usize {
    let window = &text[..text.floor_char_boundary(bytes_max).max(text.ceil_char_boundary(1))];
    let is_heading = |offset: &usize| text[offset + 2..].trim_start_matches('#').starts_with(' ');
    let mut headings = window.match_indices("\n\n#").map(|(offset, _)| offset).filter(is_heading);
    if let Some(offset) = headings.find(|offset| *offset > bytes_max / 8) {
        return offset;
    }
    if window.len() == text.len() {
        return text.len();
    }
    let last_end = |separators: &&[&str]| {
        let ends = separators.iter().filter_map(|it| Some(window.rfind(it)? + it.len()));
        ends.max().filter(|end| *end > bytes_max / 3)
    };
    SEPARATORS.iter().find_map(last_end).unwrap_or(window.len())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_chunk_of_a_table_has_the_header_and_whole_rows(
            rows in prop::collection::vec("[0-9]{1,5},([a-z]{0,9}|27\" wide|\"[a-z,\n]{0,9}\")", 1..40),
            bytes_max in 26..200_usize,
        ) {
            let chunks = split_document("a.CSV", &format!("id,name\n{}\n", rows.join("\n")), bytes_max);
            prop_assert!(chunks.iter().all(|it| it.len() <= bytes_max && it.replace("27\"", "").matches('"').count() % 2 == 0));
            let bodies: Option<Vec<_>> = chunks.iter().map(|it| it.strip_prefix("id,name\n")).collect();
            prop_assert_eq!(bodies.map(|it| it.join("\n")), Some(rows.join("\n")));
        }

        #[test]
        fn chunks_fit_and_lose_only_whitespace(
            text in "([a-z]{1,9}|[ .\n#]|\n\n# |\u{6f22}|\u{3002}|\u{1f600}){0,80}",
            bytes_max in 0..64_usize,
        ) {
            let chunks = split_into_chunks(&text, bytes_max);
            for chunk in &chunks {
                prop_assert!(!chunk.is_empty() && (chunk.len() <= bytes_max || chunk.chars().count() == 1));
            }
            let strip_whitespace = |text: &str| text.split_whitespace().collect::<String>();
            prop_assert_eq!(strip_whitespace(&chunks.concat()), strip_whitespace(&text));
        }
    }

    #[test]
    fn a_section_keeps_its_heading_and_starts_a_chunk() {
        let text = "# House\n\n## Boiler\n\nIt is serviced in May.\n\n#hashtag\n\n## Bins\n\nThey go out on Monday.";
        assert_eq!(
            split_into_chunks(text, 128),
            [
                "# House\n\n## Boiler\n\nIt is serviced in May.\n\n#hashtag",
                "## Bins\n\nThey go out on Monday."
            ]
        );
    }
}
