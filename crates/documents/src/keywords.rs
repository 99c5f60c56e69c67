//! Keyword search with BM25 (Robertson and Zaragoza, 2009), at k1 = 1.2 and b = 0.75.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::fmt;
use std::hash::Hash;
use std::sync::LazyLock;

use bm25::{Embedder, EmbedderBuilder, TokenEmbedder, Tokenizer};
use frostem::{Algorithm, Stemmer};
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};

/// Assumed mean number of terms in a chunk. A constant, since the library fixes a chunk's weights when it is added.
const CHUNK_TERMS: f32 = 80.0;

/// Number of a query's terms that are searched for: those with a digit, and then the last.
const QUERY_TERMS_MAX: usize = 32;

/// Number of chunks up to which a term with a digit identifies them, as an invoice's number does and a year does not.
const IDENTIFIED_CHUNKS_MAX: usize = 4;

/// Words that make a question a request, and that the library's list lacks.
const REQUEST_WORDS: [&str; 6] = ["could", "hello", "please", "tell", "thanks", "would"];

static STOP_WORDS: LazyLock<HashSet<&str>> =
    LazyLock::new(|| stop_words::get("en").iter().copied().chain(REQUEST_WORDS).collect());

/// Returns `text` in lower case, without the accents and vowel signs that people often do not type.
fn fold(text: &str) -> String {
    let is_optional = |it: &char| matches!(it, '\u{300}'..='\u{36f}' | '\u{591}'..='\u{5bd}' | '\u{64b}'..='\u{655}');
    let lower = text.to_lowercase();
    if lower.is_ascii() {
        return lower;
    }
    let bare = DecomposingNormalizerBorrowed::new_nfd()
        .normalize_iter(lower.chars())
        .filter(|it| !is_optional(it));
    ComposingNormalizerBorrowed::new_nfc().normalize_iter(bare).collect()
}

fn has_digit(term: &str) -> bool {
    term.contains(|it: char| it.is_ascii_digit())
}

/// Splits a text into lower-case words, with English stemming and without English stop words.
#[derive(Default)]
struct Terms;

impl Tokenizer for Terms {
    fn tokenize(&self, text: &str) -> Vec<String> {
        let (text, stemmer) = (fold(text), Stemmer::new(Algorithm::English));
        // Chinese and Japanese have no spaces, so each character is a term.
        let is_ideograph = |it: char| matches!(it, '\u{3040}'..='\u{9fff}');
        let words = text.split(|it: char| !it.is_alphanumeric() || is_ideograph(it));
        let words = words.filter(|it| !it.is_empty() && !STOP_WORDS.contains(it));
        // The Arabic article is written as part of its word.
        let words = words
            .map(|it| it.strip_prefix("\u{627}\u{644}").filter(|it| it.len() > 4).unwrap_or(it));
        // The stemmer is for words, not for a line of base64.
        let terms =
            words.map(|it| if it.len() > 40 { it.into() } else { stemmer.stem(it).into_owned() });
        // `INV-20417` is also written `INV20417`, as `Wi-Fi` is `WiFi`, and the parts of `2025-01` say little alone.
        let codes = text
            .split(|it: char| !it.is_ascii_alphanumeric() && it != '-')
            .map(|it| it.trim_matches('-'));
        let codes = codes
            .filter(|it| it.contains('-') && (has_digit(it) || it.len() <= 6))
            .map(|it| it.replace('-', ""));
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
    /// Whether it has half of the terms, or two.
    pub has_some_terms: bool,
    /// Whether it has a number or code of the query that at most four chunks have, and a further term unless the query has none.
    pub has_identifier: bool,
}

/// An inverted index of one collection, which has its own term statistics. It holds hashes of terms, and no text.
///
/// The library weighs the terms. Its own index scans a chunk for each of its matching terms, which is fifty times slower.
pub struct KeywordIndex<Id> {
    embedder: Embedder<u32, Terms>,
    /// For the hash of each term, the rows that have it and its weight there.
    postings: HashMap<u32, Vec<(u32, f32)>>,
    /// By row.
    ids: Vec<Id>,
}

impl<Id> fmt::Debug for KeywordIndex<Id> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "KeywordIndex of {} chunks", self.ids.len())
    }
}

impl<Id> Default for KeywordIndex<Id> {
    fn default() -> Self {
        let embedder = EmbedderBuilder::with_avgdl(CHUNK_TERMS).build();
        Self { embedder, postings: HashMap::new(), ids: Vec::new() }
    }
}

impl<Id: Clone + Ord + Hash> KeywordIndex<Id> {
    /// Removes the chunks that are not among `ids`, and returns those of `ids` that are not in the index.
    pub fn retain(&mut self, mut ids: HashSet<Id>) -> Vec<Id> {
        self.remove(|id| !ids.remove(id));
        ids.into_iter().collect()
    }

    /// Removes the chunks that are `is_removed` with all their terms, and returns whether there were any.
    pub fn remove(&mut self, mut is_removed: impl FnMut(&Id) -> bool) -> bool {
        let (mut new_rows, mut kept) = (Vec::with_capacity(self.ids.len()), 0);
        self.ids.retain(|id| {
            let is_kept = !is_removed(id);
            new_rows.push(is_kept.then_some(kept));
            kept += u32::from(is_kept);
            is_kept
        });
        let has_changed = self.ids.len() < new_rows.len();
        if has_changed {
            self.postings.retain(|_, rows| {
                rows.retain_mut(|(row, _)| new_rows[*row as usize].map(|new| *row = new).is_some());
                !rows.is_empty()
            });
        }
        has_changed
    }

    /// Adds a chunk that is not in the index.
    pub fn insert(&mut self, id: Id, text: &str) {
        let row = self.ids.len() as u32;
        self.ids.push(id);
        for term in self.embedder.embed(text).iter() {
            let rows = self.postings.entry(term.index).or_default();
            // The library repeats a term's weight for each occurrence.
            if rows.last().is_none_or(|it| it.0 != row) {
                rows.push((row, term.value));
            }
        }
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
        let mut rows = vec![(0.0_f32, 0_usize, false); self.ids.len()];
        for term in &terms {
            let Some(matches) = self.postings.get(&<u32 as TokenEmbedder>::embed(term)) else {
                continue;
            };
            let (all, matching) = (self.ids.len() as f32, matches.len() as f32);
            let inverse_frequency = ((all - matching + 0.5) / (matching + 0.5)).ln_1p();
            let is_identifier =
                matches.len() <= IDENTIFIED_CHUNKS_MAX && term.len() >= 3 && has_digit(term);
            for (row, weight) in matches {
                let row = &mut rows[*row as usize];
                *row = (row.0 + inverse_frequency * weight, row.1 + 1, row.2 || is_identifier);
            }
        }
        // Best first, so that `is_wanted` is asked only until there are enough.
        let matching = self.ids.iter().zip(&rows).enumerate().filter(|it| it.1.1.1 > 0);
        // The bits of positive numbers are ordered as the numbers are.
        let mut heap = BinaryHeap::from_iter(
            matching.map(|(row, (id, it))| (it.0.to_bits(), Reverse(id), row)),
        );
        let hits = std::iter::from_fn(|| heap.pop()).map(|(_, Reverse(id), row)| (id, rows[row]));
        let hits = hits.filter(|it| is_wanted(it.0));
        let hits = hits.take(limit).map(|(id, (score, count, has_identifier))| KeywordHit {
            id: id.clone(),
            score,
            has_most_terms: 2 * count > terms.len(),
            has_some_terms: count >= terms.len().div_ceil(2).min(2),
            has_identifier: has_identifier && count >= terms.len().min(2),
        });
        hits.collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_word_is_found_as_people_type_it() {
        for (text, query) in [
            ("The wifi password is on the box.", "What is the Wi-Fi password?"),
            ("The password is on the box.", "Could you tell me the password, please?"),
            ("Le caf\u{e9} est ferm\u{e9}.", "cafe ferme"),
            (
                "\u{627}\u{644}\u{63a}\u{64e}\u{644}\u{627}\u{64a}\u{629}",
                "\u{63a}\u{644}\u{627}\u{64a}\u{629}",
            ),
        ] {
            let mut index = KeywordIndex::default();
            index.insert(0, text);
            assert!(index.search(query, 1, |_| true).iter().any(|it| it.has_some_terms), "{query}");
        }
    }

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
