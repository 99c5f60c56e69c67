//! Hybrid search in an account's documents: by meaning, by keywords, and by the files that the question names.

use std::collections::HashMap;
use std::sync::Arc;

use bizra_documents::keywords::{KeywordHit, KeywordIndex};
use bizra_documents::ranking::{fuse, interleave, may_name_a_file, named_documents};
use bizra_domain::pattern::document::MemoryAccessScope;
use bizra_domain::pattern::snapshot::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use bizra_domain::pattern::sources::{
    RERANK_CANDIDATES, RetrievedPassage, SEARCH_CANDIDATES, SIMILARITY_MIN,
};
use bizra_domain::pattern::{Pattern, PatternId};
use tracing::warn;

use super::{PatternService, lock_ignoring_poison, map_store_error};
use crate::messages::pattern_memory::{PassageSearchResult, PatternMemoryError};

/// Largest gap to the best reranker score, in logits, at which a search result is still kept. Has no effect on
/// rerankers that return probabilities, whose scores differ by at most 1.
const RERANK_GAP_MAX: f32 = 10.0;

/// Number of texts that are read at once for the keyword index.
const TEXTS_PER_READ: usize = 256;

/// A chunk with the name of its document, or a pattern.
type PassageId = (PatternId, Option<String>);

fn passage_id(pattern: &Pattern) -> PassageId {
    (pattern.id, pattern.document.as_ref().map(|it| it.name.clone()))
}

/// The keyword index of what one account may read.
#[derive(Debug, Default)]
pub(super) struct AccountKeywords {
    index: KeywordIndex<PassageId>,
    /// The revision of the snapshot that it matches, and whether it has the patterns.
    contents: Option<(u64, bool)>,
}

impl PatternService {
    /// Finds the `limit` stored passages of an account that are most relevant to `query_text`, and reranks them if a
    /// reranker is installed. If it names documents, all are from those.
    pub(crate) async fn search_passages(
        self: &Arc<Self>,
        account: MemoryAccessScope,
        query_text: &str,
        limit: usize,
    ) -> Result<PassageSearchResult, PatternMemoryError> {
        let mut result = PassageSearchResult::default();
        if query_text.trim().is_empty() {
            return Ok(result);
        }
        let (query, mut documents) = (Arc::<str>::from(query_text), Vec::new());
        if may_name_a_file(&query) {
            let (snapshot, id, query) =
                (self.snapshot.load_full(), account.id.clone(), Arc::clone(&query));
            let names = move || snapshot.documents(&id).into_iter().map(|it| it.name).collect();
            documents =
                self.run_blocking_limited(move || Ok(named_documents(&query, names()))).await?;
        }
        let is_named = !documents.is_empty();
        let mut sources =
            self.rank_passages(account, documents, query, limit.max(RERANK_CANDIDATES)).await?;
        if !sources.is_empty()
            && let Some(reranker) = self.installed_encoders().await?.reranker()
        {
            match reranker
                .rerank(query_text, sources.iter().map(|it| it.text.clone()).collect())
                .await
            {
                Ok(scores) => {
                    sources.iter_mut().zip(scores).for_each(|(source, score)| source.score = score);
                    sources.sort_by(|a, b| b.score.total_cmp(&a.score));
                    let best = sources[0].score;
                    sources.retain(|it| is_named || best - it.score <= RERANK_GAP_MAX);
                    result.rerank_model = Some(reranker.model.name.clone());
                }
                Err(error) => {
                    warn!(%error, "reranking failed; ordering sources by meaning and keywords")
                }
            }
        }
        if is_named {
            interleave(&mut sources, |it| it.document.clone());
        }
        result.sources = (1..=limit)
            .zip(sources)
            .map(|(number, it)| RetrievedPassage { number, ..it })
            .collect();
        Ok(result)
    }

    /// Returns the best `limit` passages by meaning and keywords; only those of `documents`, unless that is empty.
    async fn rank_passages(
        self: &Arc<Self>,
        account: MemoryAccessScope,
        documents: Vec<String>,
        query: Arc<str>,
        limit: usize,
    ) -> Result<Vec<RetrievedPassage>, PatternMemoryError> {
        let (is_named, candidates) = (!documents.is_empty(), limit.max(SEARCH_CANDIDATES));
        // "Summarize house.md" is not similar to the text of that file.
        let similarity_min = if is_named { -1.0 } else { SIMILARITY_MIN };
        let keywords = self.search_keywords(
            account.clone(),
            documents.clone(),
            Arc::clone(&query),
            candidates,
        );
        let filter = RecallFilter { account: Some(account), documents, ..RecallFilter::default() };
        let query = RecallQuery::new(
            QueryTextOrEmbedding::Text(query),
            candidates,
            Some(similarity_min),
            filter,
        )?;
        let (matches, keywords) = tokio::try_join!(self.search_patterns(query), keywords)?;
        let similar =
            Vec::from_iter(matches.iter().map(|it| (passage_id(&it.pattern), it.similarity)));
        let mut ranked =
            fuse(&similar, similarity_min as f32, similar.len() == candidates, &keywords);
        if is_named {
            interleave(&mut ranked, |((_, document), _)| document.clone());
        }
        ranked.truncate(limit);
        let mut texts: HashMap<_, _> =
            matches.into_iter().map(|it| (it.pattern.id, it.content)).collect();
        let unread =
            Vec::from_iter(ranked.iter().map(|it| it.0.0).filter(|it| !texts.contains_key(it)));
        if !unread.is_empty() {
            let ids = unread.clone();
            let read = self.deps.store.run_blocking(move |store| store.pattern_texts(&ids)).await;
            // A pattern that was deleted meanwhile has no text.
            texts.extend(
                unread
                    .into_iter()
                    .zip(read.map_err(map_store_error)?)
                    .filter_map(|it| Some((it.0, it.1?))),
            );
        }
        let passages = ranked.into_iter().filter_map(|((pattern, document), score)| {
            Some(RetrievedPassage {
                number: 0,
                turn: 0,
                pattern,
                document,
                score,
                text: texts.remove(&pattern)?,
            })
        });
        Ok(passages.collect())
    }

    /// Brings the account's keyword index up to date, and searches it.
    async fn search_keywords(
        self: &Arc<Self>,
        account: MemoryAccessScope,
        documents: Vec<String>,
        query: Arc<str>,
        limit: usize,
    ) -> Result<Vec<KeywordHit<PassageId>>, PatternMemoryError> {
        if !account.can_read_patterns
            && !self.snapshot.load().account_chunks.contains_key(&account.id)
        {
            return Ok(Vec::new());
        }
        let keywords = Arc::clone(
            lock_ignoring_poison(&self.keyword_indexes).entry(account.id.clone()).or_default(),
        );
        // Before the permit, so that searches that wait for one account's index hold up no other account.
        let (mut keywords, service) = (keywords.lock_owned().await, Arc::clone(self));
        self.run_blocking_limited(move || {
            let snapshot = service.snapshot.load_full();
            let contents = Some((snapshot.revision, account.can_read_patterns));
            if keywords.contents != contents {
                let filter = RecallFilter { account: Some(account), ..RecallFilter::default() };
                let all = snapshot.indexes.iter().flat_map(|(_, index)| index.patterns());
                let missing = keywords
                    .index
                    .retain(all.filter(|it| filter.matches(it)).map(|it| passage_id(it)).collect());
                for batch in missing.chunks(TEXTS_PER_READ) {
                    let ids = Vec::from_iter(batch.iter().map(|it| it.0));
                    let texts = service.deps.store.pattern_texts(&ids).map_err(map_store_error)?;
                    for (id, text) in batch.iter().zip(texts).filter_map(|it| Some((it.0, it.1?))) {
                        let name = id.1.as_deref().unwrap_or_default();
                        keywords.index.insert(id.clone(), &format!("{name} {text}"));
                    }
                }
                keywords.contents = contents;
            }
            let is_wanted = |(_, name): &PassageId| {
                documents.is_empty() || name.as_ref().is_some_and(|it| documents.contains(it))
            };
            Ok(keywords.index.search(&query, limit, is_wanted))
        })
        .await
    }
}
