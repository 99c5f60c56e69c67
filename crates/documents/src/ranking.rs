//! Ranking of chunks by meaning and keywords together, and by the files that a question names.

use std::collections::{HashMap, HashSet};
use std::hash::Hash;

use icu_normalizer::ComposingNormalizerBorrowed;

use crate::keywords::KeywordHit;

/// Weight of the similarity, as in Bruch, Gai and Ingber, "An Analysis of Fusion Functions for Hybrid Retrieval" (2023).
const SIMILARITY_WEIGHT: f32 = 0.8;

/// Least [rescaled](Baseline::rescale) similarity at which a chunk is relevant. With all-MiniLM, e5, multi-qa-MiniLM and
/// multilingual MiniLM alike, unrelated requests stay below about this, and paraphrased questions above.
pub const SIMILARITY_MIN: f32 = 0.2;

/// Highest baseline. A model whose baseline is higher tells no texts apart, and rescaling would only amplify its noise.
const BASELINE_MAX: f32 = 0.85;

/// Returns sentences on unrelated subjects, against which a [`Baseline`] is measured.
pub fn baseline_texts() -> impl Iterator<Item = &'static str> {
    include_str!("baseline.txt").lines()
}

/// Cosine similarity of a query to texts that have nothing to do with it: about 0 with all-MiniLM, and 0.73 with e5.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Baseline(f32);

impl Baseline {
    /// Takes the median of the query's similarities to the [`baseline_texts`], since it may be about one of them.
    pub fn new(mut similarities: Vec<f32>) -> Self {
        similarities.sort_by(f32::total_cmp);
        Self(similarities.get(similarities.len() / 2).map_or(0.0, |it| it.min(BASELINE_MAX)))
    }

    /// Maps a cosine similarity to a scale that all models share, on which the baseline is 0 and an equal text 1, as
    /// BERTScore does (Zhang et al., 2020).
    pub fn rescale(self, cosine: f32) -> f32 {
        (cosine - self.0) / (1.0 - self.0)
    }

    /// Inverts [`Self::rescale`].
    pub fn cosine(self, similarity: f32) -> f32 {
        self.0 + similarity * (1.0 - self.0)
    }
}

/// The chunks that a vector search found.
#[derive(Clone, Debug)]
pub struct SimilarChunks<Id> {
    /// With their rescaled similarity, at least `similarity_min`.
    pub chunks: Vec<(Id, f32)>,
    /// Least rescaled similarity that was asked for.
    pub similarity_min: f32,
    /// Whether further chunks may be similar enough.
    pub is_cut_off: bool,
}

/// A chunk in a ranking.
#[derive(Clone, Debug, PartialEq)]
pub struct RankedChunk<Id> {
    /// The chunk.
    pub id: Id,
    /// From 0 to 1; higher is more relevant.
    pub score: f32,
    /// See [`KeywordHit::has_identifier`].
    pub has_identifier: bool,
}

/// Ranks chunks by a convex combination of their similarity and their BM25 score, each scaled from its least possible value
/// to the best one found. Returns the best first.
///
/// A chunk that is not similar enough needs most of the terms or an identifier, since one common word shows no relevance. One
/// for which not `has_vector` is ranked by BM25 alone, and needs only some terms.
pub fn fuse<Id: Clone + Eq + Hash>(
    SimilarChunks { chunks: similar, similarity_min, is_cut_off }: &SimilarChunks<Id>,
    keywords: &[KeywordHit<Id>],
    has_vector: impl Fn(&Id) -> bool,
) -> Vec<RankedChunk<Id>> {
    let similarities = || similar.iter().map(|it| it.1);
    let best = similarities().fold(*similarity_min, f32::max);
    let unlisted = if *is_cut_off { similarities().fold(best, f32::min) } else { *similarity_min };
    let hits: HashMap<_, _> = keywords.iter().map(|it| (&it.id, it)).collect();
    let keyword_best = keywords.iter().map(|it| it.score).fold(f32::MIN_POSITIVE, f32::max);
    let others = keywords.iter().filter(|it| {
        let has_terms =
            if has_vector(&it.id) { *is_cut_off || it.has_most_terms } else { it.has_some_terms };
        (has_terms || it.has_identifier) && similar.iter().all(|(id, _)| *id != it.id)
    });
    let candidates =
        similar.iter().map(|it| (&it.0, it.1)).chain(others.map(|it| (&it.id, unlisted)));
    let scored = candidates.map(|(id, similarity)| {
        let hit = hits.get(id);
        let has_identifier = hit.is_some_and(|it| it.has_identifier);
        let words = hit.map_or(0.0, |it| it.score / keyword_best);
        let meaning = match (has_identifier, has_vector(id)) {
            // Embeddings hardly tell one number from another.
            (true, _) => 1.0,
            (false, true) => (similarity + 1.0) / (best + 1.0).max(f32::EPSILON),
            (false, false) => words,
        };
        let score = SIMILARITY_WEIGHT * meaning + (1.0 - SIMILARITY_WEIGHT) * words;
        RankedChunk { id: id.clone(), score, has_identifier }
    });
    let mut ranked: Vec<_> = scored.collect();
    ranked.sort_by(|a, b| b.score.total_cmp(&a.score));
    ranked
}

/// Whether `text` has a dot before a letter, as a file name with an extension does.
pub fn may_name_a_file(text: &str) -> bool {
    text.split('.').skip(1).any(|it| it.starts_with(char::is_alphabetic))
}

/// macOS stores the accents of file names as separate characters.
fn to_comparable(text: &str) -> String {
    ComposingNormalizerBorrowed::new_nfc().normalize(text).to_lowercase()
}

/// Returns those of the document `names` that `query` names by their file name, with its extension, in any case. Of
/// several with one file name, those whose folders it gives most of.
pub fn named_documents(query: &str, names: Vec<String>) -> Vec<String> {
    let query = to_comparable(query);
    let is_in_name = |it: char| it.is_ascii_alphanumeric() || "_-".contains(it);
    let is_named = |name: &&str| {
        query.match_indices(*name).any(|(at, _)| {
            let after = &query[at + name.len()..];
            !query[..at].ends_with(|it| is_in_name(it) || it == '.')
                && !after.strip_prefix('.').unwrap_or(after).starts_with(is_in_name)
        })
    };
    let named = names.into_iter().filter_map(|name| {
        let path = to_comparable(&name);
        let end = path_ends(&path).find(is_named).filter(|it| may_name_a_file(it))?;
        Some((format!("/{end}"), name))
    });
    let named: Vec<_> = named.collect();
    let ends: HashSet<_> = named.iter().map(|it| &it.0).collect();
    let shadowed: HashSet<_> =
        ends.iter().flat_map(|end| end.match_indices('/').skip(1).map(|it| &end[it.0..])).collect();
    named.iter().filter(|it| !shadowed.contains(it.0.as_str())).map(|it| it.1.clone()).collect()
}

/// Returns `query` without the names of `documents`, and in lower case if it had one. Each chunk of a file would match its name.
pub fn without_names<'n>(query: &str, documents: impl Iterator<Item = &'n str>) -> String {
    let mut query = query.to_owned();
    for path in documents.map(to_comparable).filter(|it| may_name_a_file(it)) {
        let comparable = to_comparable(&query);
        if let Some(name) = path_ends(&path).find(|it| comparable.contains(it)) {
            query = comparable.replace(name, " ");
        }
    }
    query.trim().to_owned()
}

/// Iterates over `path` and what follows each of its `/`.
fn path_ends(path: &str) -> impl Iterator<Item = &str> {
    [path].into_iter().chain(path.match_indices('/').map(|it| &path[it.0 + 1..]))
}

/// Returns up to `count` items at even distances, starting with the first.
pub fn spread<T>(items: &[T], count: usize) -> impl Iterator<Item = &T> {
    let count = count.min(items.len());
    (0..count).map(move |it| &items[it * items.len() / count])
}

/// Reorders `ranked` so that each document has its best chunk before any has its second, and so on.
pub fn interleave<T, Name: Eq + Hash>(ranked: Vec<T>, document: impl Fn(&T) -> Name) -> Vec<T> {
    let mut counts = HashMap::new();
    let mut rank =
        |it: &T| *counts.entry(document(it)).and_modify(|it| *it += 1).or_insert(0_usize);
    let mut ranked = Vec::from_iter(ranked.into_iter().map(|it| (rank(&it), it)));
    ranked.sort_by_key(|it| it.0);
    ranked.into_iter().map(|it| it.1).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identifier_comes_first_and_one_common_word_is_no_match() {
        let hit = |id, score, has_identifier| KeywordHit {
            id,
            score,
            has_most_terms: false,
            has_some_terms: true,
            has_identifier,
        };
        let keywords =
            [hit("row", 5.0, true), hit("similar", 4.0, false), hit("unrelated", 3.0, false)];
        let chunks = vec![("nearest", 0.8), ("similar", 0.7)];
        let similar = SimilarChunks { chunks, similarity_min: 0.2, is_cut_off: false };
        let ranking = |without_vector| {
            Vec::from_iter(
                fuse(&similar, &keywords, |it| *it != without_vector).iter().map(|it| it.id),
            )
        };
        assert_eq!(ranking(""), ["row", "similar", "nearest"]);
        assert_eq!(ranking("unrelated"), ["row", "similar", "nearest", "unrelated"]);
    }

    #[test]
    fn a_file_is_named_by_a_whole_word() {
        let names = [
            "house.md",
            "warehouse.md",
            "2024/invoice.txt",
            "2025/invoice.txt",
            "My Lease.pdf",
            "notes",
            "Re\u{301}sume\u{301}.txt",
        ];
        for (query, named) in [
            ("Summarize house.md.", &[0][..]),
            ("Is warehouse.md in my notes?", &[1]),
            ("Compare 'my lease.PDF' with `house.md`", &[0, 4]),
            ("Sum up invoice.txt", &[2, 3]),
            ("Sum up 2025/invoice.txt", &[3]),
            ("Summarize R\u{e9}sum\u{e9}.txt", &[6]),
            ("house.mdx, house.md.bak or old-house.md", &[]),
        ] {
            let expected = Vec::from_iter(named.iter().map(|it| names[*it]));
            assert_eq!(named_documents(query, names.map(String::from).into()), expected, "{query}");
        }
    }

    #[test]
    fn only_the_name_is_removed_from_a_question() {
        let question = "2025/Big.md\u{91cc}\u{9505}\u{7089}";
        assert_eq!(
            without_names(question, ["bills/2025/big.md"].into_iter()),
            "\u{91cc}\u{9505}\u{7089}"
        );
    }

    #[test]
    fn each_document_gets_a_turn() {
        let ranked = interleave(vec!["a1", "a2", "a3", "b1", "c1", "b2"], |it| it.as_bytes()[0]);
        assert_eq!(ranked, ["a1", "b1", "c1", "a2", "b2", "a3"]);
    }
}
