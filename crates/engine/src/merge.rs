//! Greedy merging of adjacent symbols, best pair first, until no pair can be merged.
//!
//! Byte-pair encoding (Sennrich et al., 2016) and SentencePiece's score-driven merging (Kudo and Richardson, 2018)
//! differ only in which pairs can be merged and how they are ranked.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// Byte span of the input text, with the token that it currently maps to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenSpan {
    /// Start offset, in bytes.
    pub start: usize,
    /// Length, in bytes.
    pub len: usize,
    /// Token id, if the span is in the vocabulary.
    pub token: Option<u32>,
}

/// BPE merge rule: the token that a pair of adjacent symbols merges into, and the priority of that merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeRule {
    /// Priority: the lowest rank is merged first, ties from the left.
    pub rank: u64,
    /// Resulting token id.
    pub token: u32,
}

const NONE: usize = usize::MAX;

/// Entry of the BPE priority queue: a pair of adjacent symbols that can be merged. Skipped if their combined length no
/// longer equals `len`, because one of them has been merged since.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MergeCandidate {
    rank: u64,
    left: usize,
    right: usize,
    len: usize,
    token: u32,
}

/// Repeatedly merges the best-ranked adjacent pair of `symbols` (text spans), as in BPE. `find_merge_rule` returns the
/// merge rule for a pair, if there is one.
///
/// Takes O(n log n) steps for n symbols, whatever the text.
pub fn merge_symbols(
    mut symbols: Vec<TokenSpan>,
    find_merge_rule: impl Fn(&TokenSpan, &TokenSpan) -> Option<MergeRule>,
) -> Vec<TokenSpan> {
    let count = symbols.len();
    let mut previous: Vec<usize> = (0..count).map(|i| i.wrapping_sub(1)).collect();
    let mut next: Vec<usize> = (1..=count).map(|i| if i < count { i } else { NONE }).collect();
    let mut queue = BinaryHeap::new();
    let push = |queue: &mut BinaryHeap<_>, symbols: &[TokenSpan], left: usize, right: usize| {
        if left == NONE || right == NONE {
            return;
        }
        let (a, b) = (&symbols[left], &symbols[right]);
        if let Some(MergeRule { rank, token }) = find_merge_rule(a, b) {
            queue.push(Reverse(MergeCandidate { rank, left, right, len: a.len + b.len, token }));
        }
    };
    for right in 1..count {
        push(&mut queue, &symbols, right - 1, right);
    }
    while let Some(Reverse(MergeCandidate { left, right, len, token, .. })) = queue.pop() {
        let is_fresh = next[left] == right
            && symbols[left].len > 0
            && symbols[right].len > 0
            && symbols[left].len + symbols[right].len == len;
        if !is_fresh {
            continue;
        }
        symbols[left].len = len;
        symbols[left].token = Some(token);
        symbols[right].len = 0;
        next[left] = next[right];
        if next[left] != NONE {
            previous[next[left]] = left;
        }
        push(&mut queue, &symbols, previous[left], left);
        push(&mut queue, &symbols, left, next[left]);
    }
    symbols.retain(|symbol| symbol.len > 0);
    symbols
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Merges the characters of `text` by a list of pairs in priority order.
    fn merged(text: &str, pairs: &[(&str, &str)]) -> Vec<String> {
        let symbols =
            (0..text.len()).map(|start| TokenSpan { start, len: 1, token: None }).collect();
        let find_rule = |a: &TokenSpan, b: &TokenSpan| {
            let (a, b) = (&text[a.start..a.start + a.len], &text[b.start..b.start + b.len]);
            let rank = pairs.iter().position(|pair| *pair == (a, b))?;
            Some(MergeRule { rank: rank as u64, token: rank as u32 })
        };
        let symbols = merge_symbols(symbols, find_rule);
        symbols.iter().map(|s| text[s.start..s.start + s.len].to_owned()).collect()
    }

    #[test]
    fn lowest_rank_is_merged_first() {
        assert_eq!(merged("abc", &[("b", "c"), ("a", "b")]), ["a", "bc"]);
        assert_eq!(merged("abc", &[("a", "b"), ("b", "c")]), ["ab", "c"]);
        assert_eq!(merged("abc", &[("b", "c"), ("a", "bc")]), ["abc"]);
    }

    #[test]
    fn ties_are_merged_from_the_left() {
        assert_eq!(merged("aaaaa", &[("a", "a")]), ["aa", "aa", "a"]);
        assert_eq!(merged("aaaaa", &[("a", "a"), ("aa", "aa")]), ["aaaa", "a"]);
    }

    #[test]
    fn empty_and_single_symbol_inputs_are_unchanged() {
        assert!(merged("", &[("a", "a")]).is_empty());
        assert_eq!(merged("a", &[("a", "a")]), ["a"]);
    }

    #[test]
    fn a_long_run_takes_no_quadratic_time() {
        let text = "a".repeat(200_000);
        let pairs = [("a", "a"), ("aa", "aa"), ("aaaa", "aaaa")];
        assert_eq!(merged(&text, &pairs).len(), 25_000);
    }
}
