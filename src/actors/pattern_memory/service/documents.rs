//! Adding, reading and deleting documents.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bizra_cluster::Database;
use bizra_cluster::items::ItemKind;
use bizra_documents::chunking::{Chunk, Splitter, page_marker};
use bizra_domain::inference::estimate::estimate_text_tokens;
use bizra_domain::ledger::{
    ANONYMOUS_CLIENT_ID, AccountLookup, OWNER_ACCOUNT, account_from_client_storage_id,
};
use bizra_domain::pattern::document::{
    DocumentId, DocumentSelection, DocumentSummary, TEXT_BYTES_MAX, chunk_tags, is_in_folder,
    new_chunk, no_embedder,
};
use bizra_domain::pattern::{
    Pattern, PatternEmbedding, PatternError, StorePatternInput, normalize_unicode_and_line_ends,
};
use tokio::sync::watch;
use tracing::{info, warn};

use super::{PatternService, lock_ignoring_poison, map_store_error, unavailable_error};
use crate::actors::pattern_memory::encoders::InstalledEncoder;
use crate::actors::pattern_memory::job::PatternWriteJob;
use crate::messages::accounts::ClientAccounts;
use crate::messages::addr::{Addr, Reply};
use crate::messages::backend::BackendMsg;
use crate::messages::pattern_memory::{DocumentListing, DocumentProgress, PatternMemoryError};

/// Maximum chunk size, in tokens. Longer chunks would mix topics and take up too much of the prompt.
const CHUNK_TOKENS_MAX: usize = 256;

/// Time in which a client may still save the conversation of an attachment, in milliseconds.
const ORPHAN_GRACE_MS: i64 = 600_000;

/// Number of documents that the listing of a share names.
const SHARED_NAMES_MAX: usize = 100;

/// Number of chunks per embedding request. Kept small, so that embedding a long document does not delay other users'
/// searches.
const CHUNKS_PER_BATCH: usize = 8;

/// Dependencies and limits for embedding and searching uploaded documents. The default value has no room for any.
#[derive(Clone, Debug, Default)]
pub struct DocumentIndexingDependencies {
    /// Backend of the node's own engines, which run the embedding and rerank models.
    pub edge: Option<Addr<BackendMsg>>,
    /// Registry of API keys, used to find and delete the documents of removed accounts.
    pub accounts: ClientAccounts,
    /// The replicas' database. It then has the documents, and the store has copies of those that are in use.
    pub database: Option<Database>,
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
        let upload_guard = lock.lock_owned().await;
        self.refresh_copies(&document.account).await?;
        let encoders = self.installed_encoders().await?;
        let embedder = self.choose_embedder(&encoders);
        let splitter = choose_splitter(embedder, &text).await?;
        let (snapshot, document) = (self.snapshot.load_full(), Arc::new(document));
        let (document_id, chunks_max) =
            (Arc::clone(&document), self.deps.documents.account_chunks_max);
        let split = move || {
            let text = normalize_unicode_and_line_ends(text.trim_start_matches('\u{feff}'));
            // The quota is checked again when the document is stored. Failing early saves minutes of embedding.
            let free = snapshot.check_document_quota(&document_id, 0, chunks_max)?;
            let chunks = splitter.split(&document_id.name, &text, free);
            snapshot.check_document_quota(&document_id, chunks.len(), chunks_max)?;
            // The thread holds the guard, since it continues if the client disconnects.
            Ok((chunks, upload_guard))
        };
        let (chunks, _upload_guard) = self.run_blocking_limited(split).await?;
        let chunks = self.embed_chunks(embedder, &document.name, chunks, progress).await?;
        match self.database() {
            Some(database) => self.upload_document(database, document, chunks).await,
            None => {
                self.store_document(document, chunks, chunks_max, (self.deps.now_ms)(), None).await
            }
        }
    }

    /// Writes a document to this node's store; see [`PatternWriteJob::ReplaceDocument`].
    pub(super) async fn store_document(
        self: &Arc<Self>,
        document: Arc<DocumentId>,
        chunks: Vec<StorePatternInput>,
        chunks_max: usize,
        added_at_ms: i64,
        original: Option<Arc<Pattern>>,
    ) -> Result<DocumentSummary, PatternMemoryError> {
        let (reply, result) = Reply::channel();
        self.submit(PatternWriteJob::ReplaceDocument {
            document,
            chunks,
            chunks_max,
            original,
            added_at_ms,
            reply,
        })
        .await;
        result.await.map_err(unavailable_error)?
    }

    /// Lists an account's documents, and the installed embedding and rerank models.
    pub(crate) async fn list_documents(
        self: &Arc<Self>,
        account: String,
    ) -> Result<DocumentListing, PatternMemoryError> {
        self.refresh_copies(&account).await?;
        let (snapshot, encoders) = (self.snapshot.load_full(), self.installed_encoders().await?);
        let (embedder, id) = (self.choose_embedder(&encoders), account.clone());
        let documents = self.run_blocking_limited(move || Ok(snapshot.documents(&id))).await?;
        let mut shares = Vec::new();
        for same_owner in
            self.shares_of(&account).await?.chunk_by(|a, b| a.folder.account == b.folder.account)
        {
            let names = self.document_names(same_owner[0].folder.account.clone()).await?;
            shares.extend(same_owner.iter().map(|share| {
                let shared = names.iter().filter(|it| is_in_folder(it, &share.folder.name));
                (share.clone(), shared.take(SHARED_NAMES_MAX).cloned().collect())
            }));
        }
        Ok(DocumentListing {
            reindexing: embedder.and_then(|it| self.reindexing_progress(it, &account, &documents)),
            shares,
            documents,
            chunks_max: self.deps.documents.account_chunks_max,
            embedding_model: embedder.map(|it| it.model.name.clone()),
            rerank_model: encoders.reranker().map(|it| it.model.name.clone()),
        })
    }

    /// Lists the names of an account's documents in order. A replica does not copy them for that.
    async fn document_names(&self, account: String) -> Result<Vec<String>, PatternMemoryError> {
        if let Some(database) = self.database() {
            return Ok(database
                .list_items(ItemKind::Documents, &account, 0)
                .await?
                .items
                .into_iter()
                .map(|it| it.key)
                .collect());
        }
        let snapshot = self.snapshot.load_full();
        self.run_blocking_limited(move || {
            Ok(snapshot.documents(&account).into_iter().map(|it| it.name).collect())
        })
        .await
    }

    /// Returns the chunks of a document in order, separated by blank lines and page markers; `None` if there is no such document.
    pub(crate) async fn read_document(
        self: &Arc<Self>,
        document: DocumentId,
    ) -> Result<Option<String>, PatternMemoryError> {
        self.refresh_copies(&document.account).await?;
        let chunks = self.read_chunks(document).await?;
        let pages = chunks.chunk_by(|a, b| a.1.page == b.1.page).map(|chunks| {
            let marker = chunks[0].1.page.map(|it| page_marker(it) + "\n").unwrap_or_default();
            marker + &Vec::from_iter(chunks.iter().map(|it| it.1.text.as_str())).join("\n\n")
        });
        Ok((!chunks.is_empty()).then(|| Vec::from_iter(pages).join("\n\n")))
    }

    /// Returns the chunks of a document in order; none if there is no such document.
    pub(super) async fn read_chunks(
        &self,
        document: DocumentId,
    ) -> Result<Vec<(Arc<Pattern>, Chunk)>, PatternMemoryError> {
        let (snapshot, store) = (self.snapshot.load_full(), Arc::clone(&self.deps.store));
        self.run_blocking_limited(move || {
            let patterns = snapshot.document_chunks(&[document]).concat();
            let ids = Vec::from_iter(patterns.iter().map(|it| it.id));
            let texts = store.pattern_texts(&ids).map_err(map_store_error)?;
            let chunks = patterns.into_iter().zip(texts).map(|(pattern, text)| {
                let chunk = Chunk { text: text?, page: pattern.page() };
                Some((pattern, chunk))
            });
            let chunks: Option<_> = chunks.collect();
            chunks.ok_or_else(|| unavailable_error("the document changed while it was read"))
        })
        .await
    }

    /// Deletes the selected documents, also from the keyword indexes, and returns the number of chunks deleted.
    pub(crate) async fn delete_documents(
        self: &Arc<Self>,
        selection: DocumentSelection,
    ) -> Result<usize, PatternMemoryError> {
        if let Some(database) = self.database() {
            return self.delete_shared_documents(database, selection).await;
        }
        match &selection {
            DocumentSelection::Account(account) => {
                self.end_shares(account, |it| it.involves(account)).await?
            }
            // Or a later document of that name would be shared.
            DocumentSelection::One(document)
                if !self.snapshot.load().document_chunks(std::slice::from_ref(document))[0]
                    .is_empty() =>
            {
                self.end_shares(&document.account, |it| it.folder == *document).await?
            }
            _ => {}
        }
        self.delete_stored_documents(selection).await
    }

    /// Deletes documents from this node's store, and returns the number of their chunks.
    pub(super) async fn delete_stored_documents(
        self: &Arc<Self>,
        selection: DocumentSelection,
    ) -> Result<usize, PatternMemoryError> {
        let (reply, result) = Reply::channel();
        self.submit(PatternWriteJob::ForgetDocuments { selection: selection.clone(), reply }).await;
        let chunks = result.await.map_err(unavailable_error)??;
        if chunks > 0 {
            self.remove_from_keyword_indexes(selection).await?;
        }
        Ok(chunks)
    }

    /// Deletes the attachments whose conversation has expired, or was deleted while they were uploaded. The replicas' database
    /// does that itself, so a replica deletes its copies of whatever is gone there.
    pub(crate) async fn delete_orphaned_attachments(
        self: &Arc<Self>,
    ) -> Result<(), PatternMemoryError> {
        if let Some(database) = self.database() {
            return self.prune_copies(database).await;
        }
        let (snapshot, store) = (self.snapshot.load_full(), Arc::clone(&self.deps.store));
        let added_before_ms = (self.deps.now_ms)() - ORPHAN_GRACE_MS;
        let find = move || {
            let mut conversations = BTreeMap::<_, BTreeSet<_>>::new();
            let old =
                snapshot.patterns_and_chunks().filter(|it| it.learned_at_ms < added_before_ms);
            for document in old.filter_map(|it| it.document.as_deref()) {
                if let Some(id) = document.conversation() {
                    conversations.entry(&document.account).or_default().insert(id);
                }
            }
            let mut orphans = Vec::new();
            for (account, mut ids) in conversations {
                for saved in store.account_conversations(account).map_err(map_store_error)? {
                    ids.remove(saved.id.as_str());
                }
                orphans.extend(
                    ids.into_iter().map(|id| DocumentId::attachment_folder(account.clone(), id)),
                );
            }
            Ok(orphans)
        };
        for folder in self.run_blocking_limited(find).await? {
            self.delete_documents(DocumentSelection::Folder(folder)).await?;
        }
        Ok(())
    }

    /// Deletes the documents and shares of removed accounts. Runs periodically, so that none are left behind by an upload that
    /// finishes after the removal.
    pub(crate) async fn delete_documents_of_removed_accounts(self: &Arc<Self>) {
        if self.database().is_some() {
            return;
        }
        let mut accounts = BTreeSet::from_iter(self.snapshot.load().account_chunks.keys().cloned());
        for share in self.shares.load().iter() {
            accounts.extend([share.folder.account.clone(), share.reader.clone()]);
        }
        for account in accounts {
            let registry = &self.deps.documents.accounts;
            let name = account_from_client_storage_id(&account).trim_start_matches("key:");
            if registry.load_from_store(&AccountLookup::Name(name.to_owned())).await.is_err()
                || !registry.lock_key_registry().is_id_of_removed_account(&account)
            {
                continue;
            }
            match self.delete_documents(DocumentSelection::Account(account.clone())).await {
                Ok(chunks) => info!(account, chunks, "deleted the documents of a removed account"),
                Err(error) => {
                    warn!(account, %error, "failed to delete the documents of a removed account; will retry")
                }
            }
        }
    }

    /// Moves the documents that earlier versions stored for local callers without a token to the owner, since guests have
    /// no documents. Runs periodically, because it needs room in the owner's quota.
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
        let original = DocumentId { account: ANONYMOUS_CLIENT_ID.to_owned(), name: name.clone() };
        let Some(text) = self.read_document(original.clone()).await? else { return Ok(()) };
        self.refresh_copies(OWNER_ACCOUNT).await?;
        let snapshot = self.snapshot.load_full();
        let mut names = (1..).map(|number| match number {
            1 => name.clone(),
            2 => format!("{name:.100} (guest)"),
            _ => format!("{name:.100} (guest {number})"),
        });
        let owned = |name| DocumentId { account: OWNER_ACCOUNT.to_owned(), name };
        let moved = names.find_map(|it| {
            Some(owned(it))
                .filter(|it| snapshot.document_chunks(std::slice::from_ref(it))[0].is_empty())
        });
        let Some(moved) = moved else { return Ok(()) };
        self.add_document(moved, text.into(), &watch::Sender::default()).await?;
        self.delete_documents(DocumentSelection::One(original)).await?;
        warn!(
            "a document that was uploaded without a credential now belongs to the owner; review it in the web UI"
        );
        Ok(())
    }

    /// Embeds the chunks of the document `name` in order, or marks them as having no embedder. A chunk that exceeds the model's
    /// context window is split and retried.
    pub(super) async fn embed_chunks(
        &self,
        embedder: Option<&InstalledEncoder>,
        name: &str,
        chunks: Vec<Chunk>,
        progress: &watch::Sender<DocumentProgress>,
    ) -> Result<Vec<StorePatternInput>, PatternMemoryError> {
        let to_input =
            |chunk: &Chunk, embedding| new_chunk(&chunk.text, chunk_tags(chunk.page), embedding);
        let Some(embedder) = embedder else {
            let none = PatternEmbedding::new(no_embedder(), &[1.0])?;
            return chunks.iter().map(|it| Ok(to_input(it, none.clone())?)).collect();
        };
        let mut inputs = Vec::with_capacity(chunks.len());
        // A stack, with the next batch on top.
        let mut batches =
            Vec::from_iter(chunks.chunks(CHUNKS_PER_BATCH).rev().map(<[Chunk]>::to_vec));
        let mut chunks = chunks.len();
        while let Some(mut batch) = batches.pop() {
            progress.send_replace(DocumentProgress { embedded: inputs.len(), chunks });
            let _permit = self.upload_permits.acquire().await;
            let texts = batch.iter().map(|it| it.text.clone()).collect();
            match (embedder.embed(texts, false).await?, batch.as_slice()) {
                (Some(embeddings), _) => {
                    self.record_embedder(embeddings.first());
                    for (chunk, embedding) in batch.iter().zip(embeddings) {
                        inputs.push(to_input(chunk, embedding)?);
                    }
                }
                (None, [Chunk { text, page }]) => {
                    let splitter =
                        Splitter { tokens_max: text.len() * 2 / 3, count_tokens: str::len };
                    let parts = splitter.split(name, text, usize::MAX).into_iter();
                    let parts = Vec::from_iter(parts.map(|it| Chunk { page: *page, ..it }));
                    if parts.iter().all(|it| it.text.len() >= text.len()) {
                        return Err(embedder.model_error(
                            "its context window is too small for even one character",
                        ));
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
}

/// Returns a splitter for chunks that fill most of `embedder`'s context window, or of [`CHUNK_TOKENS_MAX`].
///
/// Only the engine has the model's tokenizer, so tokens are estimated, and the estimate is scaled by the model's count for a
/// sample. A multilingual model needs a third of the tokens of an English one for Arabic.
async fn choose_splitter(
    embedder: Option<&InstalledEncoder>,
    text: &str,
) -> Result<Splitter, PatternMemoryError> {
    let window = embedder.and_then(|it| it.model.context_length).unwrap_or(usize::MAX);
    // The eighth is for special tokens, and for chunks that are denser than the sample.
    let tokens_max = window.min(CHUNK_TOKENS_MAX) * 7 / 8;
    let splitter = Splitter { tokens_max, count_tokens: estimate_text_tokens };
    let middle = &text[text.floor_char_boundary(text.len() / 2)..];
    let sample = &middle[..middle.floor_char_boundary(2 * tokens_max)];
    let Some(embedder) =
        embedder.filter(|_| text.len() > 8 * tokens_max && !sample.trim().is_empty())
    else {
        return Ok(splitter);
    };
    let counted = embedder.count_tokens(sample.to_owned()).await?;
    let scaled =
        (tokens_max * estimate_text_tokens(sample)).checked_div(counted).unwrap_or(tokens_max);
    Ok(Splitter { tokens_max: scaled.clamp(tokens_max / 2, 3 * tokens_max), ..splitter })
}
