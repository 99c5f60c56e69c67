//! Adding and removing the chunks of documents.

use std::sync::Arc;

use super::PatternTable;
use crate::pattern::document::{DocumentId, DocumentSelection, DocumentSummary};
use crate::pattern::{PatternError, StorePatternInput};

impl PatternTable {
    /// Stores a document's `chunks` with their embeddings, replacing any earlier version of the document. Identical
    /// chunks are stored once.
    ///
    /// # Errors
    /// [`PatternError`] if there are no chunks, they do not all have the same embedder, or the account would have more
    /// than `account_chunks_max` chunks. Nothing changes then.
    pub fn replace_document(
        &mut self,
        document: &Arc<DocumentId>,
        chunks: &[StorePatternInput],
        account_chunks_max: usize,
        now_ms: i64,
    ) -> Result<DocumentSummary, PatternError> {
        self.state.check_document_quota(document, chunks.len(), account_chunks_max)?;
        let first = chunks.first().and_then(StorePatternInput::embedding);
        let embedder = first.ok_or(PatternError::DocumentSize { found: 0 })?.embedder();
        let mut chunks_with_ids = Vec::with_capacity(chunks.len());
        for chunk in chunks {
            let embedding = chunk.embedding().filter(|it| it.embedder() == embedder);
            let embedding = embedding.ok_or(PatternError::InvalidEmbedder)?;
            let chunk = StorePatternInput { document: Some(Arc::clone(document)), ..chunk.clone() };
            chunks_with_ids.push((chunk.pattern_and_submission_ids(embedder)?, chunk, embedding));
        }
        // The last step that can fail.
        self.find_or_create_index(embedder)?;
        self.remove_documents(&DocumentSelection::One((**document).clone()));
        let (name, embedder) = (document.name.clone(), Arc::clone(embedder));
        let mut summary =
            DocumentSummary { name, chunks: 0, bytes: 0, embedder, added_at_ms: now_ms };
        for ((id, submission_id), chunk, embedding) in chunks_with_ids {
            if self.pattern(id).is_err() {
                self.insert_pattern(&chunk, embedding, id, submission_id, now_ms)?;
                summary.chunks += 1;
                summary.bytes += chunk.content.len() as u64;
            }
        }
        Ok(summary)
    }

    /// Removes the selected documents, and returns the number of chunks removed.
    pub fn remove_documents(&mut self, selection: &DocumentSelection) -> usize {
        let chunks = self.state.patterns_and_chunks();
        let selected =
            chunks.filter(|it| it.document.as_ref().is_some_and(|it| selection.contains(it)));
        let ids: Vec<_> = selected.map(|it| it.id).collect();
        ids.into_iter().filter(|id| self.remove(*id).is_ok()).count()
    }
}
