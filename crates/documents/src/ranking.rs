//! Ranking of chunks by meaning and keywords together, and by the files that a question names.

use std::collections::HashMap;
use std::hash::Hash;

use crate::keywords::KeywordHit;

/// Weight of the similarity, as in Bruch, Gai and Ingber, "An Analysis of Fusion Functions for Hybrid Retrieval" (2023).
const SIMILARITY_WEIGHT: f32 = 0.8;

/// Ranks chunks by a convex combination of their cosine similarity and their BM25 score, each scaled from its least
/// possible value to the best one found. Returns scores from 0 to 1, the best first.
///
/// `similar` has the chunks of at least `similarity_min`; `is_cut_off` says that there may be more. A chunk that is not
/// similar enough needs most of the terms or an identifier, since one common word shows no relevance.
pub fn fuse<Id: Clone + Eq + Hash>(
    similar: &[(Id, f32)],
    similarity_min: f32,
    is_cut_off: bool,
    keywords: &[KeywordHit<Id>],
) -> Vec<(Id, f32)> {
    let similarities = || similar.iter().map(|it| it.1);
    let best = similarities().fold(similarity_min, f32::max);
    let unlisted = if is_cut_off { similarities().fold(best, f32::min) } else { similarity_min };
    let hits: HashMap<_, _> = keywords.iter().map(|it| (&it.id, it)).collect();
    let keyword_best = keywords.iter().map(|it| it.score).fold(f32::MIN_POSITIVE, f32::max);
    let others = keywords.iter().filter(|it| {
        (is_cut_off || it.has_most_terms || it.has_identifier)
            && similar.iter().all(|(id, _)| *id != it.id)
    });
    let candidates =
        similar.iter().map(|it| (&it.0, it.1)).chain(others.map(|it| (&it.id, unlisted)));
    let scored = candidates.map(|(id, similarity)| {
        let hit = hits.get(id);
        // Embeddings hardly tell one number from another.
        let similarity = if hit.is_some_and(|it| it.has_identifier) { best } else { similarity };
        let meaning = (similarity + 1.0) / (best + 1.0).max(f32::EPSILON);
        let words = hit.map_or(0.0, |it| it.score / keyword_best);
        (id.clone(), SIMILARITY_WEIGHT * meaning + (1.0 - SIMILARITY_WEIGHT) * words)
    });
    let mut ranked: Vec<_> = scored.collect();
    ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
    ranked
}

/// Whether `text` has a dot before a letter, as a file name with an extension does.
pub fn may_name_a_file(text: &str) -> bool {
    text.split('.').skip(1).any(|it| it.starts_with(char::is_alphabetic))
}

/// Returns those of the document `names` that `query` names by their file name, with its extension, in any case. Of
/// several with one file name, those whose folders it gives most of.
pub fn named_documents(query: &str, names: Vec<String>) -> Vec<String> {
    let query = query.to_lowercase();
    let is_in_name = |it: char| it.is_ascii_alphanumeric() || "_-".contains(it);
    let is_named = |name: &&str| {
        query.match_indices(*name).any(|(at, _)| {
            let after = &query[at + name.len()..];
            !query[..at].ends_with(|it| is_in_name(it) || it == '.')
                && !after.strip_prefix('.').unwrap_or(after).starts_with(is_in_name)
        })
    };
    let named = names.into_iter().filter_map(|name| {
        let path = name.to_lowercase();
        let mut ends =
            [&*path].into_iter().chain(path.match_indices('/').map(|it| &path[it.0 + 1..]));
        let end = ends.find(is_named).filter(|it| may_name_a_file(it))?;
        Some((format!("/{end}"), name))
    });
    let named: Vec<_> = named.collect();
    let is_shadowed =
        |end: &str| named.iter().any(|it| it.0.len() > end.len() && it.0.ends_with(end));
    named.iter().filter(|it| !is_shadowed(&it.0)).map(|it| it.1.clone()).collect()
}

/// Reorders `ranked` so that each document has its best chunk before any has its second, and so on.
pub fn interleave<T, Name: Eq + Hash>(ranked: &mut [T], document: impl Fn(&T) -> Name) {
    let mut counts = HashMap::new();
    let ranks =
        ranked.iter().map(|it| *counts.entry(document(it)).and_modify(|it| *it += 1).or_insert(0));
    let mut ranks: Vec<usize> = ranks.collect();
    // Insertion sort, which is stable; there are at most a few hundred.
    for end in 1..ranked.len() {
        let start = ranks[..end].partition_point(|it| *it <= ranks[end]);
        ranks[start..=end].rotate_right(1);
        ranked[start..=end].rotate_right(1);
    }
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
            has_identifier,
        };
        let keywords =
            [hit("row", 5.0, true), hit("similar", 4.0, false), hit("unrelated", 3.0, false)];
        let ranked = fuse(&[("nearest", 0.8), ("similar", 0.7)], 0.2, false, &keywords);
        assert_eq!(Vec::from_iter(ranked.iter().map(|it| it.0)), ["row", "similar", "nearest"]);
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
        ];
        for (query, named) in [
            ("Summarize house.md.", &[0][..]),
            ("Is warehouse.md in my notes?", &[1]),
            ("Compare 'my lease.PDF' with `house.md`", &[0, 4]),
            ("Sum up invoice.txt", &[2, 3]),
            ("Sum up 2025/invoice.txt", &[3]),
            ("house.mdx, house.md.bak or old-house.md", &[]),
        ] {
            let expected = Vec::from_iter(named.iter().map(|it| names[*it]));
            assert_eq!(named_documents(query, names.map(String::from).into()), expected, "{query}");
        }
    }

    #[test]
    fn each_document_gets_a_turn() {
        let mut ranked = ["a1", "a2", "a3", "b1", "c1", "b2"];
        interleave(&mut ranked, |it| it.as_bytes()[0]);
        assert_eq!(ranked, ["a1", "b1", "c1", "a2", "b2", "a3"]);
    }
}
