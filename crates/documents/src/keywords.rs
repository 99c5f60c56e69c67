//! Keyword search with BM25 (Robertson and Zaragoza, 2009), at k1 = 1.2 and b = 0.75.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::hash::Hash;
use std::sync::LazyLock;

use bm25::{Embedder, EmbedderBuilder, Embedding, Scorer, TokenEmbedding, Tokenizer};
use frostem::{Algorithm, Stemmer};

/// Assumed mean number of terms in a chunk. A constant, since the library fixes a chunk's weights when it is added.
const CHUNK_TERMS: f32 = 80.0;

/// Number of a query's terms that are searched for: those with a digit, and then the last.
const QUERY_TERMS_MAX: usize = 32;

/// Number of chunks up to which a term with a digit identifies them, as an invoice's number does and a year does not.
const IDENTIFIED_CHUNKS_MAX: usize = 4;

static STOP_WORDS: LazyLock<HashSet<&str>> =
    LazyLock::new(|| stop_words::get("en").iter().copied().collect());

fn has_digit(term: &str) -> bool {
    term.contains(|it: char| it.is_ascii_digit())
}

/// Splits a text into lower-case words, with English stemming and without English stop words.
#[derive(Default)]
struct Terms;

impl Tokenizer for Terms {
    fn tokenize(&self, text: &str) -> Vec<String> {
        let (text, stemmer) = (text.to_lowercase(), Stemmer::new(Algorithm::English));
        // Chinese and Japanese have no spaces, so each character is a term.
        let is_ideograph = |it: char| matches!(it, '\u{3040}'..='\u{9fff}');
        let words = text.split(|it: char| !it.is_alphanumeric() || is_ideograph(it));
        let words = words.filter(|it| !it.is_empty() && !STOP_WORDS.contains(it));
        // The stemmer is for words, not for a line of base64.
        let terms =
            words.map(|it| if it.len() > 40 { it.into() } else { stemmer.stem(it).into_owned() });
        // `INV-20417` is also written `INV20417`, and the parts of `2025-01` say little alone.
        let codes = text
            .split(|it: char| !it.is_ascii_alphanumeric() && it != '-')
            .map(|it| it.trim_matches('-'));
        let codes =
            codes.filter(|it| it.contains('-') && has_digit(it)).map(|it| it.replace('-', ""));
        terms.chain(codes).chain(text.matches(is_ideograph).map(str::to_owned)).collect()
    }
}

/// A chunk that has some of a query's terms.
#[derive(Clone, Debug, PartialEq)]
pub struct KeywordHit<Id> {
    /// The chunk.
    pub id: Id,
    /// BM25 score, above 0.
    pub score: f32,
    /// Whether it has more than half of the terms.
    pub has_most_terms: bool,
    /// Whether it has a number or code of the query that at most four chunks have, and a further term unless the query has none.
    pub has_identifier: bool,
}

/// An inverted index of one collection, which has its own term statistics. It holds hashes of terms, and no text.
pub struct KeywordIndex<Id> {
    embedder: Embedder<u32, Terms>,
    /// By row, since an id is repeated for each of its terms.
    scorer: Scorer<u32, u32>,
    ids: HashMap<u32, Id>,
    last_row: u32,
}

impl<Id> fmt::Debug for KeywordIndex<Id> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeywordIndex of {} chunks", self.ids.len())
    }
}

impl<Id> Default for KeywordIndex<Id> {
    fn default() -> Self {
        let embedder = EmbedderBuilder::with_avgdl(CHUNK_TERMS).build();
        Self { embedder, scorer: Scorer::new(), ids: HashMap::new(), last_row: 0 }
    }
}

impl<Id: Clone + Ord + Hash> KeywordIndex<Id> {
    /// Removes the chunks that are not among `ids`, and returns those of `ids` that are not in the index.
    pub fn retain(&mut self, mut ids: HashSet<Id>) -> Vec<Id> {
        self.ids.extract_if(|_, id| !ids.remove(id)).for_each(|(row, _)| self.scorer.remove(&row));
        ids.into_iter().collect()
    }

    /// Adds a chunk that is not in the index.
    pub fn insert(&mut self, id: Id, text: &str) {
        self.last_row = self.last_row.wrapping_add(1);
        self.scorer.upsert(&self.last_row, self.embed(text));
        self.ids.insert(self.last_row, id);
    }

    /// The library keeps a weight for each occurrence of a term, and scans them all.
    fn embed(&self, text: &str) -> Embedding<u32> {
        let mut embedding = self.embedder.embed(text);
        embedding.sort_unstable_by_key(|it| it.index);
        embedding.dedup_by_key(|it| it.index);
        embedding.shrink_to_fit();
        embedding
    }

    /// Returns the best `limit` chunks for `query` that `is_wanted`, the best first.
    pub fn search(
        &self,
        query: &str,
        limit: usize,
        is_wanted: impl Fn(&Id) -> bool,
    ) -> Vec<KeywordHit<Id>> {
        let mut seen = HashSet::new();
        let terms = Terms.tokenize(query).into_iter().rev().filter(|it| seen.insert(it.clone()));
        let mut terms: Vec<_> = terms.collect();
        terms.sort_by_key(|it| !has_digit(it));
        terms.truncate(QUERY_TERMS_MAX);
        // Per row: the score, the number of terms, and whether one is an identifier.
        let mut rows = HashMap::<u32, (f32, usize, bool)>::new();
        for term in &terms {
            let index = <u32 as bm25::TokenEmbedder>::embed(term);
            let matches =
                self.scorer.matches(&Embedding(vec![TokenEmbedding { index, value: 1.0 }]));
            let is_identifier =
                matches.len() <= IDENTIFIED_CHUNKS_MAX && term.len() >= 3 && has_digit(term);
            for it in matches {
                let row = rows.entry(it.id).or_default();
                *row = (row.0 + it.score, row.1 + 1, row.2 || is_identifier);
            }
        }
        let hits = rows.into_iter().filter_map(|(row, it)| Some((self.ids.get(&row)?, it)));
        let mut hits: Vec<_> = hits.filter(|it| is_wanted(it.0)).collect();
        hits.sort_unstable_by(|(id, a), (other, b)| {
            b.0.total_cmp(&a.0).then_with(|| id.cmp(other))
        });
        let hits =
            hits.into_iter().take(limit).map(|(id, (score, count, has_identifier))| KeywordHit {
                id: id.clone(),
                score,
                has_most_terms: 2 * count > terms.len(),
                has_identifier: has_identifier && count >= terms.len().min(2),
            });
        hits.collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
            #[test]
            fn a_number_is_found_between_any_punctuation(wanted in 0..60_u32, before in "[-,;#/ (_:]", after in "[,;.\t)]") {
                let mut index = KeywordIndex::default();
                for id in 0..60 {
                    index.insert(id, &format!("Invoices of 2024, total 7{before}{}{after}5", 20_400 + id));
                }
                let filler: String = ('a'..='z').map(|it| format!(" x{it} y{it}")).collect();
                let query = format!("INV-{} of 2024:{filler}. What is its total?", 20_400 + wanted);
                let unrelated = format!("Boeing {}", 20_400 + wanted);
    prop_assert!(!index.search(&unrelated, 1, |_| true)[0].has_identifier);
                let hits = index.search(&query, 2, |_| true);
                prop_assert_eq!((hits[0].id, hits[0].has_identifier, hits[1].has_identifier), (wanted, true, false));
                prop_assert_eq!(index.retain((0..=60).filter(|it| *it != wanted).collect()), [60]);
                prop_assert!(index.search(&query, 60, |_| true).iter().all(|it| it.id != wanted));
            }
        }
}
