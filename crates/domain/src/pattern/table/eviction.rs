//! Eviction of patterns when a capacity limit is reached.

use std::cmp::Ordering;
use std::collections::{BinaryHeap, HashSet, VecDeque};
use std::sync::Arc;

use super::PatternTable;
use crate::pattern::snapshot::PatternCountAndSize;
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
    retention_score: f64,
    /// Insertion sequence number of the pattern. Among equal scores, the older pattern is evicted first.
    sequence: u64,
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
        self.retention_score
            .total_cmp(&other.retention_score)
            .then(self.sequence.cmp(&other.sequence))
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
        let limits = self.state.limits;
        for (max, what) in
            [(limits.bytes_max, "all patterns"), (limits.source_bytes_max, "one source")]
        {
            if bytes > max {
                return Err(PatternError::TooLarge { bytes, max, what });
            }
        }
        let mut source_usage = self.usage_by_source.get(submitter).copied().unwrap_or_default();
        let mut total_usage = self.state.usage;
        let mut evicted = Vec::new();
        let mut excluded = HashSet::new();
        let would_exceed = |usage: PatternCountAndSize, patterns_max, bytes_max| {
            usage.patterns + 1 > patterns_max || usage.bytes + bytes > bytes_max
        };
        loop {
            // The per-source limit comes first: a source over its quota evicts its own patterns, not others'.
            let scope = if would_exceed(
                source_usage,
                limits.source_patterns_max,
                limits.source_bytes_max,
            ) {
                Some(submitter)
            } else if would_exceed(total_usage, limits.patterns_max, limits.bytes_max) {
                None
            } else {
                break;
            };
            let what = if scope.is_some() { "the patterns of this source" } else { "all patterns" };
            let victim = self.next_pattern_to_evict(scope, now_ms, &excluded);
            let id = victim.ok_or(PatternError::Full { what })?;
            let pattern = self.pattern(id)?;
            let size = pattern.quota_usage_bytes();
            if pattern.source == *submitter {
                (source_usage.patterns, source_usage.bytes) =
                    (source_usage.patterns - 1, source_usage.bytes - size);
            }
            (total_usage.patterns, total_usage.bytes) =
                (total_usage.patterns - 1, total_usage.bytes - size);
            excluded.insert(id);
            evicted.push(id);
        }
        for id in &evicted {
            self.remove(*id)?;
        }
        Ok(evicted)
    }

    /// The lowest-scoring evictable pattern that is not in `excluded`.
    fn next_pattern_to_evict(
        &mut self,
        submitter: Option<&PatternSubmitterName>,
        now_ms: i64,
        excluded: &HashSet<PatternId>,
    ) -> Option<PatternId> {
        loop {
            let Some(slot) =
                self.eviction_cache.iter().position(|it| it.source.as_ref() == submitter)
            else {
                let candidates = self.find_eviction_candidates(submitter, now_ms, excluded);
                if candidates.ids.is_empty() {
                    return None;
                }
                self.eviction_cache.push(candidates);
                continue;
            };
            while let Some(id) = self.eviction_cache[slot].ids.pop_front() {
                let is_evictable =
                    self.pattern(id).is_ok_and(|pattern| !pattern.is_exempt_from_eviction());
                if is_evictable && !excluded.contains(&id) {
                    return Some(id);
                }
            }
            // The cache is exhausted: rescan, which also finds patterns added or weakened since.
            self.eviction_cache.swap_remove(slot);
        }
    }

    fn find_eviction_candidates(
        &self,
        source: Option<&PatternSubmitterName>,
        now_ms: i64,
        excluded: &HashSet<PatternId>,
    ) -> EvictionCandidates {
        let is_evictable = |pattern: &&Arc<Pattern>| {
            !pattern.is_exempt_from_eviction()
                && source.is_none_or(|source| pattern.source == *source)
                && !excluded.contains(&pattern.id)
        };
        let mut candidates = BinaryHeap::with_capacity(CANDIDATES_PER_SCAN + 1);
        for pattern in self.state.patterns().filter(is_evictable) {
            let retention_score = pattern.retention_score_at(now_ms);
            candidates.push(PatternEvictionCandidate {
                retention_score,
                sequence: pattern.sequence,
                id: pattern.id,
            });
            if candidates.len() > CANDIDATES_PER_SCAN {
                candidates.pop();
            }
        }
        let ids = candidates.into_sorted_vec().into_iter().map(|it| it.id).collect();
        EvictionCandidates { source: source.cloned(), ids }
    }
}
