//! The items of documents and of their shares.

use std::collections::HashSet;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::pattern::document::{FolderShare, new_chunk};
use bizra_domain::pattern::{PatternEmbedding, PatternTags, StorePatternInput};
use serde::{Deserialize, Serialize};

use crate::DatabaseError;
use crate::items::NewItem;

/// Head of a document's item.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DocumentHead {
    /// Number of distinct chunks.
    pub chunks: usize,
    /// Time at which it was added, in Unix milliseconds. It differs between versions, and so identifies a replica's copy.
    pub added_at_ms: i64,
}

/// First line of a document's body. The embeddings follow as little-endian `f32`, of shape `[chunks, dimension]`.
#[derive(Serialize, Deserialize)]
struct Texts {
    embedder: EmbedderId,
    /// Text and tags.
    chunks: Vec<(String, Vec<String>)>,
}

fn damaged(reason: impl std::fmt::Display) -> DatabaseError {
    DatabaseError(format!("invalid document: {reason}"))
}

/// Returns the number of distinct `chunks`, and the body of their document. They need embeddings of one embedder.
///
/// # Errors
/// If the first has none.
pub fn encode_document(chunks: &[StorePatternInput]) -> Result<(usize, Vec<u8>), DatabaseError> {
    let first = chunks
        .first()
        .and_then(StorePatternInput::embedding)
        .ok_or_else(|| damaged("no chunks"))?;
    let to_text = |it: &StorePatternInput| {
        (it.content().to_string(), it.tags().iter().map(str::to_owned).collect())
    };
    let texts = Texts {
        embedder: (**first.embedder()).clone(),
        chunks: chunks.iter().map(to_text).collect(),
    };
    let mut body = serde_json::to_vec(&texts)?;
    body.push(b'\n');
    for embedding in chunks.iter().filter_map(StorePatternInput::embedding) {
        body.extend(embedding.unit_vector().iter().flat_map(|it| it.to_le_bytes()));
    }
    Ok((HashSet::<_>::from_iter(&texts.chunks).len(), body))
}

/// Parses a body from [`encode_document`].
///
/// # Errors
/// If it is damaged.
pub fn decode_document(body: &[u8]) -> Result<Vec<StorePatternInput>, DatabaseError> {
    let line_end =
        body.iter().position(|it| *it == b'\n').ok_or_else(|| damaged("no embeddings"))?;
    let Texts { embedder, chunks } = serde_json::from_slice(&body[..line_end])?;
    let mut numbers = body[line_end + 1..].as_chunks().0.iter().map(|it| f32::from_le_bytes(*it));
    let decode = |(text, tags): (String, _)| {
        let vector = Vec::from_iter(numbers.by_ref().take(embedder.dimension));
        new_chunk(&text, PatternTags::new(tags)?, PatternEmbedding::from_f32(&embedder, &vector)?)
    };
    chunks.into_iter().map(decode).collect::<Result<_, _>>().map_err(damaged)
}

/// Returns the item of a share, which belongs to the folder's account.
pub fn share_item(share: &FolderShare) -> NewItem {
    NewItem {
        tags: vec![share.folder.account.clone(), share.reader.clone()],
        ..NewItem::new(share.row_key(), share)
    }
}
