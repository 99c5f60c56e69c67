//! Eviction of patterns when a capacity limit is reached.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, HashSet, VecDeque};
use std::sync::Arc;

use super::PatternTable;
use crate::pattern::view::PatternCountAndSize;
use crate::pattern::{Pattern, PatternError, PatternId, PatternSubmitterName};

/// Number of eviction candidates collected per scan of all patterns; enough for a whole batch of insertions to share
/// one scan.
const CANDIDATES_PER_SCAN: usize = 256;

/// Cached ids of the patterns to evict next, lowest retention score first. Chosen either from one submitter's patterns
/// or from all patterns.
#[derive(Debug)]
pub(super) struct EvictionCandidates {
    source: Option<PatternSubmitterName>,
    ids: VecDeque<PatternId>,
}

/// A pattern with its eviction score. Patterns with lower scores are evicted first.
#[derive(PartialEq)]
struct PatternEvictionCandidate {
    worth: f64,
    /// Insertion sequence number of the pattern. Among equal scores, the older pattern is evicted first.
    number: u64,
    id: PatternId,
}

impl Eq for PatternEvictionCandidate {}

impl PartialOrd for PatternEvictionCandidate {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for PatternEvictionCandidate {
    fn cmp(&self, other: &Self) -> Ordering {
        self.worth.total_cmp(&other.worth).then(self.number.cmp(&other.number))
    }
}

impl PatternTable {
    /// Evicts patterns until a new pattern of size `bytes` fits, and returns the evicted ids. On error nothing is
    /// evicted.
    ///
    /// # Errors
    /// [`PatternError::Full`] if the remaining patterns are exempt from eviction, [`PatternError::TooLarge`] if the
    /// pattern alone exceeds a limit.
    pub(super) fn evict_until_fits(
        &mut self,
        submitter: &PatternSubmitterName,
        bytes: u64,
        now_ms: i64,
    ) -> Result<Vec<PatternId>, PatternError> {
        let bounds = self.view.bounds;
        for (max, what) in
            [(bounds.bytes_max, "all patterns"), (bounds.source_bytes_max, "one source")]
        {
            if bytes > max {
                return Err(PatternError::TooLarge { bytes, max, what });
            }
        }
        let mut own = self.sources.get(submitter).copied().unwrap_or_default();
        let mut all = self.view.held;
        let mut gone = Vec::new();
        let mut chosen = HashSet::new();
        let is_over = |held: PatternCountAndSize, patterns_max, bytes_max| {
            held.patterns + 1 > patterns_max || held.bytes + bytes > bytes_max
        };
        loop {
            // The per-source limit comes first: a source over its quota evicts its own patterns, not others'.
            let scope = if is_over(own, bounds.source_patterns_max, bounds.source_bytes_max) {
                Some(submitter)
            } else if is_over(all, bounds.patterns_max, bounds.bytes_max) {
                None
            } else {
                break;
            };
            let what = if scope.is_some() { "the patterns of this source" } else { "all patterns" };
            let weakest = self.next_pattern_to_evict(scope, now_ms, &chosen);
            let id = weakest.ok_or(PatternError::Full { what })?;
            let pattern = self.pattern(id)?;
            let size = pattern.quota_usage_bytes();
            if pattern.source == *submitter {
                (own.patterns, own.bytes) = (own.patterns - 1, own.bytes - size);
            }
            (all.patterns, all.bytes) = (all.patterns - 1, all.bytes - size);
            chosen.insert(id);
            gone.push(id);
        }
        for id in &gone {
            self.forget(*id)?;
        }
        Ok(gone)
    }

    /// The lowest-scoring evictable pattern that is not in `excluded`.
    fn next_pattern_to_evict(
        &mut self,
        submitter: Option<&PatternSubmitterName>,
        now_ms: i64,
        excluded: &HashSet<PatternId>,
    ) -> Option<PatternId> {
        loop {
            let Some(at) =
                self.eviction_cache.iter().position(|it| it.source.as_ref() == submitter)
            else {
                let found = self.find_eviction_candidates(submitter, now_ms, excluded);
                if found.ids.is_empty() {
                    return None;
                }
                self.eviction_cache.push(found);
                continue;
            };
            while let Some(id) = self.eviction_cache[at].ids.pop_front() {
                let may_go =
                    self.pattern(id).is_ok_and(|pattern| !pattern.is_exempt_from_eviction());
                if may_go && !excluded.contains(&id) {
                    return Some(id);
                }
            }
            // The cache is exhausted: rescan, which also finds patterns added or weakened since.
            self.eviction_cache.swap_remove(at);
        }
    }

    fn find_eviction_candidates(
        &self,
        source: Option<&PatternSubmitterName>,
        now_ms: i64,
        excluded: &HashSet<PatternId>,
    ) -> EvictionCandidates {
        let may_go = |pattern: &&Arc<Pattern>| {
            !pattern.is_exempt_from_eviction()
                && source.is_none_or(|source| pattern.source == *source)
                && !excluded.contains(&pattern.id)
        };
        let mut weakest = BinaryHeap::with_capacity(CANDIDATES_PER_SCAN + 1);
        for pattern in self.view.patterns().filter(may_go) {
            let worth = pattern.retention_score_at(now_ms);
            weakest.push(PatternEvictionCandidate {
                worth,
                number: pattern.number,
                id: pattern.id,
            });
            if weakest.len() > CANDIDATES_PER_SCAN {
                weakest.pop();
            }
        }
        let ids = weakest.into_sorted_vec().into_iter().map(|it| it.id).collect();
        EvictionCandidates { source: source.cloned(), ids }
    }
}
