//! Adding documents, and recalling them as sources for a chat.

use std::sync::Arc;

use bizra_domain::ledger::{ANONYMOUS_CLIENT_ID, OWNER_ACCOUNT};
use bizra_domain::pattern::document::{
    DocumentId, DocumentSummary, MemoryAccessScope, TEXT_BYTES_MAX, chunk_bytes_max, split_document,
};
use bizra_domain::pattern::sources::{
    RetrievalQuery, RetrievedPassage, RetrievedPromptContext, SOURCES_PER_TURN,
};
use bizra_domain::pattern::{
    PatternError, PatternSubmitterName, PatternTags, StorePatternInput,
    normalize_unicode_and_line_ends,
};
use tokio::sync::{Semaphore, watch};
use tracing::{info, warn};

use super::{PatternService, lock_ignoring_poison, map_store_error, unavailable_error};
use crate::actors::pattern_memory::encoders::InstalledEncoder;
use crate::actors::pattern_memory::job::PatternWriteJob;
use crate::messages::accounts::ClientAccounts;
use crate::messages::addr::{Addr, Reply};
use crate::messages::backend::BackendMsg;
use crate::messages::pattern_memory::{DocumentListing, DocumentProgress, PatternMemoryError};

/// Number of chunks per embedding request. Kept small, so that embedding a long document does not delay other users'
/// searches.
const CHUNKS_PER_BATCH: usize = 8;

/// Dependencies and limits for embedding and searching uploaded documents. The default value has no embedding backend,
/// so it rejects all uploads.
#[derive(Clone, Debug, Default)]
pub struct DocumentIndexingDependencies {
    /// Backend of the node's own engines, which run the embedding and rerank models.
    pub edge: Option<Addr<BackendMsg>>,
    /// Registry of API keys, used to find and delete the documents of removed accounts.
    pub accounts: ClientAccounts,
    /// Maximum number of document chunks that one account may store.
    pub account_chunks_max: usize,
}

impl PatternService {
    /// Chunks, embeds and stores a document. An earlier version stays in place until the new one is durable.
    pub(crate) async fn add_document(
        self: &Arc<Self>,
        document: DocumentId,
        text: Arc<str>,
        progress: &watch::Sender<DocumentProgress>,
    ) -> Result<DocumentSummary, PatternMemoryError> {
        if text.trim().is_empty() || text.len() > TEXT_BYTES_MAX {
            return Err(PatternError::DocumentSize { found: text.trim_start().len() }.into());
        }
        // One at a time, or many uploads would all pass the quota check and crowd out other accounts.
        let lock = {
            let mut upload_locks = lock_ignoring_poison(&self.upload_locks);
            upload_locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            Arc::clone(upload_locks.entry(document.account.clone()).or_default())
        };
        let _upload_guard = lock.lock().await;
        let encoders = self.installed_encoders().await?;
        let embedder =
            self.choose_embedder(&encoders).ok_or(PatternMemoryError::NoEmbeddingModel)?;
        let bytes_max = chunk_bytes_max(embedder.model.context_length);
        let (snapshot, document) = (self.snapshot.load_full(), Arc::new(document));
        let (document_id, chunks_max) =
            (Arc::clone(&document), self.deps.documents.account_chunks_max);
        let split = move || {
            let text = normalize_unicode_and_line_ends(text.trim_start_matches('\u{feff}'));
            let chunks = split_document(&document_id.name, &text, bytes_max);
            // The quota is checked again when the document is stored. Failing early saves minutes of embedding.
            snapshot.check_document_quota(&document_id, chunks.len(), chunks_max)?;
            Ok(chunks)
        };
        let texts = self.run_blocking_limited(split).await?;
        let chunks =
            embed_chunks(embedder, &document.name, &texts, &self.upload_permits, progress).await?;
        let (reply, result) = Reply::channel();
        self.submit(PatternWriteJob::ReplaceDocument { document, chunks, chunks_max, reply }).await;
        result.await.map_err(unavailable_error)?
    }

    /// Lists an account's documents, and the installed embedding and rerank models.
    pub(crate) async fn list_documents(
        &self,
        account: String,
    ) -> Result<DocumentListing, PatternMemoryError> {
        let (snapshot, encoders) = (self.snapshot.load_full(), self.installed_encoders().await?);
        Ok(DocumentListing {
            documents: self.run_blocking_limited(move || Ok(snapshot.documents(&account))).await?,
            chunks_max: self.deps.documents.account_chunks_max,
            embedding_model: self.choose_embedder(&encoders).map(|it| it.model.name.clone()),
            rerank_model: encoders.reranker().map(|it| it.model.name.clone()),
        })
    }

    /// Returns the chunks of a document in order, separated by blank lines; `None` if there is no such document.
    pub(crate) async fn read_document(
        &self,
        account: String,
        name: String,
    ) -> Result<Option<String>, PatternMemoryError> {
        let snapshot = self.snapshot.load_full();
        let store = Arc::clone(&self.deps.store);
        self.run_blocking_limited(move || {
            let ids = snapshot.document_chunk_ids(&account, &name);
            let texts = store.pattern_texts(&ids).map_err(map_store_error)?;
            let chunks: Option<Vec<String>> = texts.into_iter().collect();
            let chunks = chunks
                .ok_or_else(|| unavailable_error("the document changed while it was read"))?;
            Ok((!chunks.is_empty()).then(|| chunks.join("\n\n")))
        })
        .await
    }

    /// Deletes an account's document of this name, or all its documents, and returns the number of chunks deleted.
    pub(crate) async fn delete_documents(
        self: &Arc<Self>,
        account: String,
        name: Option<String>,
    ) -> Result<usize, PatternMemoryError> {
        let (reply, result) = Reply::channel();
        self.submit(PatternWriteJob::ForgetDocuments { account: account.clone(), name, reply })
            .await;
        lock_ignoring_poison(&self.keyword_indexes).remove(&account);
        result.await.map_err(unavailable_error)?
    }

    /// Deletes the documents of removed accounts. Runs periodically, so that none are left behind on a replica, or by an
    /// upload that finishes after the removal.
    pub(crate) async fn delete_documents_of_removed_accounts(self: &Arc<Self>) {
        let mut accounts: Vec<_> = self.snapshot.load().account_chunks.keys().cloned().collect();
        accounts.retain(|it| {
            self.deps.documents.accounts.lock_key_registry().is_id_of_removed_account(it)
        });
        for account in accounts {
            match self.delete_documents(account.clone(), None).await {
                Ok(chunks) => info!(account, chunks, "deleted the documents of a removed account"),
                Err(error) => {
                    warn!(account, %error, "failed to delete the documents of a removed account; will retry")
                }
            }
        }
    }

    /// Moves the documents that earlier versions stored for local callers without a token to the owner, since guests have
    /// no documents. Runs periodically, because it needs the embedding model and room in the owner's quota.
    pub(crate) async fn move_guest_documents_to_owner(
        self: &Arc<Self>,
    ) -> Result<(), PatternMemoryError> {
        let snapshot = self.snapshot.load_full();
        if !snapshot.account_chunks.contains_key(ANONYMOUS_CLIENT_ID) {
            return Ok(());
        }
        let mut result = Ok(());
        for DocumentSummary { name, .. } in snapshot.documents(ANONYMOUS_CLIENT_ID) {
            // One document that does not fit must not hold up the others.
            result = result.and(self.move_guest_document_to_owner(name).await);
        }
        result
    }

    async fn move_guest_document_to_owner(
        self: &Arc<Self>,
        name: String,
    ) -> Result<(), PatternMemoryError> {
        let guest = || ANONYMOUS_CLIENT_ID.to_owned();
        let Some(text) = self.read_document(guest(), name.clone()).await? else { return Ok(()) };
        let snapshot = self.snapshot.load_full();
        let mut names = (1..).map(|number| match number {
            1 => name.clone(),
            2 => format!("{name:.100} (guest)"),
            _ => format!("{name:.100} (guest {number})"),
        });
        let new_name = names.find(|it| snapshot.document_chunk_ids(OWNER_ACCOUNT, it).is_empty());
        let moved =
            DocumentId { account: OWNER_ACCOUNT.to_owned(), name: new_name.unwrap_or_default() };
        self.add_document(moved, text.into(), &watch::Sender::default()).await?;
        self.delete_documents(guest(), Some(name)).await?;
        warn!(
            "a document that was uploaded without a credential now belongs to the owner; review it in the web UI"
        );
        Ok(())
    }

    /// Selects the passages to insert into a chat prompt (retrieval-augmented generation): those retrieved for earlier
    /// turns, plus the search results for the last user message.
    pub(crate) async fn retrieve_prompt_context(
        self: &Arc<Self>,
        account: MemoryAccessScope,
        query: &RetrievalQuery,
    ) -> Result<RetrievedPromptContext, PatternMemoryError> {
        let (mut context, needs_search) =
            lock_ignoring_poison(&self.retrieval_history).previously_retrieved_context(query);
        let ids: Vec<_> = context.sources.iter().map(|it| it.pattern).collect();
        let texts = self.deps.store.run_blocking(move |store| store.pattern_texts(&ids)).await;
        // A pattern that was deleted meanwhile has no text.
        let earlier = context.sources.drain(..).zip(texts.map_err(map_store_error)?);
        context.sources =
            earlier.filter_map(|(it, text)| Some(RetrievedPassage { text: text?, ..it })).collect();
        if needs_search {
            let search_result =
                self.search_passages(account, &query.text, SOURCES_PER_TURN).await?;
            context.extend(query, search_result.sources);
            lock_ignoring_poison(&self.retrieval_history).record(query, context.clone());
        }
        Ok(context)
    }
}

/// Embeds the chunks of a document, in order. A chunk that exceeds the model's context window is split and retried.
async fn embed_chunks(
    embedder: &InstalledEncoder,
    name: &str,
    texts: &[String],
    concurrency_limit: &Semaphore,
    progress: &watch::Sender<DocumentProgress>,
) -> Result<Vec<StorePatternInput>, PatternMemoryError> {
    let source = PatternSubmitterName::new("document")?;
    let mut inputs = Vec::with_capacity(texts.len());
    // A stack, with the next batch on top.
    let mut batches: Vec<_> =
        texts.chunks(CHUNKS_PER_BATCH).rev().map(<[String]>::to_vec).collect();
    let mut chunks = texts.len();
    while let Some(mut batch) = batches.pop() {
        progress.send_replace(DocumentProgress { embedded: inputs.len(), chunks });
        let _permit = concurrency_limit.acquire().await;
        match (embedder.embed(batch.clone(), false).await?, batch.as_slice()) {
            (Some(embeddings), _) => {
                for (text, embedding) in batch.iter().zip(embeddings) {
                    inputs.push(StorePatternInput::new(
                        text,
                        PatternTags::default(),
                        source.clone(),
                        Some(embedding),
                    )?);
                }
            }
            (None, [text]) => {
                let parts = split_document(name, text, text.len() * 2 / 3);
                if parts.len() < 2 {
                    return Err(embedder
                        .model_error("its context window is too small for even one character"));
                }
                chunks += parts.len() - 1;
                batches.push(parts);
            }
            (None, _) => {
                let second_half = batch.split_off(batch.len() / 2);
                batches.extend([second_half, batch]);
            }
        }
    }
    progress.send_replace(DocumentProgress { embedded: chunks, chunks });
    Ok(inputs)
}
