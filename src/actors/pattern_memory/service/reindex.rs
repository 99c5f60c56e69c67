//! Embeds documents again in the background when the embedding model has changed. Keywords find them meanwhile.
//!
//! There is no list of work to lose in a crash: a document is outdated as long as its chunks name another embedder.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::pattern::document::{DocumentId, DocumentSummary};
use bizra_domain::pattern::{PatternEmbedding, PatternError};
use tokio::sync::watch;
use tracing::{info, warn};

use super::{PatternService, lock_ignoring_poison};
use crate::actors::pattern_memory::encoders::InstalledEncoder;
use crate::messages::pattern_memory::{DocumentProgress, PatternMemoryError};

/// Interval at which the installed models are compared with those of the documents.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// Longest delay after failures. It doubles with each.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(600);

/// State of reindexing.
#[derive(Debug, Default)]
pub(super) struct ReindexState {
    /// Embedder of the latest vector from an installed model. Only a vector tells which weights a model has now.
    latest_embedder: Option<Arc<EmbedderId>>,
    /// The document that is being embedded.
    current: Option<(Arc<DocumentId>, watch::Receiver<DocumentProgress>)>,
}

impl ReindexState {
    /// Whether the vectors of `embedder` cannot be compared with those of `model`.
    fn is_outdated(&self, embedder: &EmbedderId, model: &InstalledEncoder) -> bool {
        let latest = self.latest_embedder.as_deref().filter(|it| model.has_name_of(it));
        !model.has_name_of(embedder) || latest.is_some_and(|it| it != embedder)
    }
}

impl PatternService {
    /// Records the weights with which an installed model has just made `embedding`.
    pub(super) fn record_embedder(&self, embedding: Option<&PatternEmbedding>) {
        lock_ignoring_poison(&self.reindexing).latest_embedder =
            embedding.map(|it| Arc::clone(it.embedder()));
    }

    /// Returns how many chunks of an account's `documents` are embedded with `model`; `None` if all are.
    pub(super) fn reindexing_progress(
        &self,
        model: &InstalledEncoder,
        account: &str,
        documents: &[DocumentSummary],
    ) -> Option<DocumentProgress> {
        let state = lock_ignoring_poison(&self.reindexing);
        let current = state.current.as_ref().filter(|it| it.0.account == account);
        let outdated = documents.iter().filter(|it| state.is_outdated(&it.embedder, model));
        let remaining = outdated.map(|document| {
            let embedded =
                current.filter(|it| it.0.name == document.name).map(|it| it.1.borrow().embedded);
            document.chunks.saturating_sub(embedded.unwrap_or(0))
        });
        let remaining = remaining.reduce(|a, b| a + b)?;
        let chunks = documents.iter().map(|it| it.chunks).sum();
        Some(DocumentProgress { embedded: chunks - remaining, chunks })
    }

    /// Reindexes the documents that are or become outdated. Never returns.
    pub(crate) async fn reindex_loop(self: Arc<Self>) {
        let mut delay = CHECK_INTERVAL;
        loop {
            tokio::time::sleep(delay).await;
            delay = match self.reindex_outdated().await {
                Ok(()) => CHECK_INTERVAL,
                Err(error) => {
                    warn!(%error, "failed to reindex a document; keywords still find it; will retry");
                    (2 * delay).min(RETRY_DELAY_MAX)
                }
            };
        }
    }

    async fn reindex_outdated(self: &Arc<Self>) -> Result<(), PatternMemoryError> {
        if self.snapshot.load().account_chunks.is_empty() {
            return Ok(());
        }
        let encoders = self.installed_encoders().await?;
        let Some(model) = self.choose_embedder(&encoders) else { return Ok(()) };
        let outdated: BTreeSet<_> = {
            let (snapshot, state) = (self.snapshot.load(), lock_ignoring_poison(&self.reindexing));
            let indexes = snapshot.indexes.iter().filter(|it| state.is_outdated(&it.0, model));
            indexes.flat_map(|it| it.1.patterns()).filter_map(|it| it.document.clone()).collect()
        };
        if !outdated.is_empty() {
            info!(documents = outdated.len(), model = model.model.name, "reindexing documents");
        }
        let mut result = Ok(());
        for document in outdated {
            // One document that fails must not hold up the others.
            result = result.and(self.reindex(document, model).await);
            lock_ignoring_poison(&self.reindexing).current = None;
        }
        result
    }

    async fn reindex(
        self: &Arc<Self>,
        document: Arc<DocumentId>,
        model: &InstalledEncoder,
    ) -> Result<(), PatternMemoryError> {
        let (patterns, chunks): (Vec<_>, _) =
            self.read_chunks((*document).clone()).await?.into_iter().unzip();
        let Some(original) = patterns.into_iter().next() else { return Ok(()) };
        let (progress, receiver) = watch::channel(DocumentProgress::default());
        lock_ignoring_poison(&self.reindexing).current = Some((Arc::clone(&document), receiver));
        let chunks = self.embed_chunks(Some(model), &document.name, chunks, &progress).await?;
        // A model with a smaller context window splits chunks, and a document that was accepted must stay searchable.
        match self
            .store_document(document, chunks, usize::MAX, original.learned_at_ms, Some(original))
            .await
        {
            Ok(_) | Err(PatternMemoryError::Pattern(PatternError::NotFound(_))) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
