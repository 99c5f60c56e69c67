//! Admission and preemption for an engine whose slots share one KV cache.
//!
//! llama.cpp neither queues nor preempts when its unified cache fills: it fails every running request. So a sequence
//! is admitted when its prompt and some headroom fit, and when growing sequences are about to fill the cache the
//! youngest is preempted and later recomputed, as in vLLM (Kwon et al., SOSP 2023, section 4.5).
//!
//! The scheduler also assigns slots, so that a slot's prompt cache is reused only by the account that filled it.

use std::collections::VecDeque;

/// Maximum number of preempted requests whose token count is remembered, so that enough KV cache is reserved when they
/// resume.
const PREEMPTED_MAX: usize = 64;

/// A request for space in an engine's KV cache. Sizes are in tokens.
#[derive(Clone, Debug)]
pub struct KvAllocationRequest {
    /// Arrival time in any unit; earlier requests have priority. A preempted request keeps this value when it is queued
    /// again.
    pub arrival: i128,
    /// Key that keeps clients' prompt caches apart: a cached prefix is reused only by requests with the same value.
    pub cache_salt: Option<String>,
    /// Token ids of the prompt, as far as they are known. Used to find a cached prefix.
    pub token_ids: Vec<u32>,
    /// Length of the prompt, in tokens.
    pub prompt_tokens: usize,
    /// Maximum number of tokens to generate.
    pub max_tokens: usize,
    /// Whether the answer can be interrupted and resumed.
    pub is_preemptible: bool,
}

/// Handle of a sequence in a [`KvScheduler`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SequenceId(u64);

/// The engine slot (one of the sequences that an engine decodes in parallel) assigned to an admitted request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotAssignment {
    /// Index of the slot, from 0.
    pub slot: usize,
    /// Whether the request may reuse the prompt cached in this slot. False unless it was cached for the same client
    /// (the same cache salt); the cache must then be discarded.
    pub may_reuse_cache: bool,
}

/// A queued or running request.
#[derive(Debug)]
struct ScheduledSequence {
    id: SequenceId,
    request: KvAllocationRequest,
    /// KV cache tokens reserved for the sequence when it was admitted.
    reserved_tokens: usize,
    generated_tokens: usize,
    /// Engine slot in which the sequence runs; `None` while it is queued.
    assignment: Option<SlotAssignment>,
    /// Whether the sequence was preempted or cancelled but still occupies the KV cache, because the engine has not
    /// stopped it yet.
    is_stopping: bool,
}

/// Prompt cache state of one engine slot.
#[derive(Clone, Debug, Default)]
struct CacheSlot {
    /// Cache salt and prompt tokens of the content in this slot's KV cache; `None` if the content is unknown.
    cached: Option<(Option<String>, Vec<u32>)>,
    last_used: u64,
}

/// Scheduler that assigns one engine's slots and KV cache capacity to requests.
#[derive(Debug)]
pub struct KvScheduler {
    capacity: usize,
    slots: Vec<CacheSlot>,
    /// Queued and running sequences, in arrival order. Bounded by the requests that the backend accepts at once.
    sequences: Vec<ScheduledSequence>,
    /// Arrival time and size in tokens of each preempted request, remembered for its readmission.
    preempted: VecDeque<(i128, usize)>,
    clock: u64,
}

impl KvScheduler {
    /// Creates a scheduler for an empty KV cache of `capacity` tokens, shared by up to `slots` concurrent requests.
    pub fn new(capacity: usize, slots: usize) -> Self {
        let slots = vec![CacheSlot::default(); slots.max(1)];
        Self { capacity, slots, sequences: Vec::new(), preempted: VecDeque::new(), clock: 0 }
    }

    /// Size of the cache, in tokens.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// Queues a request for KV cache space. The caller must later pass the returned id to [`release`](Self::release).
    pub fn enqueue(&mut self, request: KvAllocationRequest) -> SequenceId {
        self.clock += 1;
        let id = SequenceId(self.clock);
        // Reserve at least the size at which the request was preempted, or it would be readmitted into the same space
        // and preempted again.
        let earlier = self.preempted.iter().filter(|(arrival, _)| *arrival == request.arrival);
        let size = earlier.map(|(_, size)| *size).fold(request.prompt_tokens, usize::max);
        // Clients ask for 32,000 tokens or for no limit, and get a few hundred. Reserving all would serialize them.
        let reserved_tokens = size + (self.capacity / 16).max(64);
        let index = self.sequences.partition_point(|it| it.request.arrival <= request.arrival);
        let sequence = ScheduledSequence {
            id,
            request,
            reserved_tokens,
            generated_tokens: 0,
            assignment: None,
            is_stopping: false,
        };
        self.sequences.insert(index, sequence);
        self.admit_queued_sequences();
        id
    }

    /// Returns the engine slot assigned to a sequence; `None` while the sequence is queued.
    pub fn assignment(&self, id: SequenceId) -> Option<SlotAssignment> {
        self.sequences.iter().find(|it| it.id == id)?.assignment
    }

    /// Whether a sequence was preempted or cancelled, and so has to stop generating.
    pub fn is_preempted_or_cancelled(&self, id: SequenceId) -> bool {
        self.sequences.iter().any(|it| it.id == id && it.is_stopping)
    }

    /// Sets a sequence's prompt length to the token count that the engine reported. Returns whether any sequence was
    /// preempted because the KV cache is now over capacity.
    pub fn set_prompt_tokens(&mut self, id: SequenceId, tokens: usize) -> bool {
        self.update_sequence(id, |sequence| sequence.request.prompt_tokens = tokens);
        self.preempt_if_over_capacity()
    }

    /// Counts one generated token for a sequence. Returns whether any sequence was preempted because the KV cache is
    /// now full.
    pub fn record_generated_token(&mut self, id: SequenceId) -> bool {
        self.update_sequence(id, |sequence| sequence.generated_tokens += 1);
        self.preempt_if_over_capacity()
    }

    /// Marks a sequence as cancelled. Its tokens occupy the KV cache until the engine has stopped generating it.
    pub fn cancel(&mut self, id: SequenceId) {
        self.update_sequence(id, |sequence| sequence.is_stopping = true);
    }

    /// Marks a sequence as preempted, and records its size in tokens for when it is readmitted.
    pub fn mark_preempted(&mut self, id: SequenceId) {
        let Some(sequence) = self.sequences.iter().find(|it| it.id == id) else { return };
        let entry = (sequence.request.arrival, self.used_or_reserved_tokens(sequence));
        if self.preempted.len() == PREEMPTED_MAX {
            self.preempted.pop_front();
        }
        self.preempted.push_back(entry);
        self.cancel(id);
    }

    /// Frees the slot and the tokens of a sequence that the engine no longer runs.
    pub fn release(&mut self, id: SequenceId) {
        let Some(index) = self.sequences.iter().position(|it| it.id == id) else { return };
        let ScheduledSequence { request, generated_tokens, assignment, .. } =
            self.sequences.remove(index);
        if let Some(SlotAssignment { slot, may_reuse_cache }) = assignment {
            self.clock += 1;
            // A request that was cancelled before it ran leaves the previous account's prompt in the slot.
            let is_content_known = may_reuse_cache || generated_tokens > 0;
            let cached = is_content_known.then_some((request.cache_salt, request.token_ids));
            self.slots[slot] = CacheSlot { cached, last_used: self.clock };
        }
        self.admit_queued_sequences();
    }

    fn update_sequence(&mut self, id: SequenceId, change: impl FnOnce(&mut ScheduledSequence)) {
        if let Some(sequence) = self.sequences.iter_mut().find(|it| it.id == id) {
            change(sequence);
        }
    }

    /// Maximum number of KV cache tokens that a sequence can grow to.
    fn tokens_max(&self, sequence: &ScheduledSequence) -> usize {
        let KvAllocationRequest { prompt_tokens, max_tokens, .. } = sequence.request;
        prompt_tokens.saturating_add(max_tokens).min(self.capacity)
    }

    /// KV cache tokens that a sequence holds, plus a margin for those it generates before a preemption takes effect.
    fn used_tokens(&self, sequence: &ScheduledSequence) -> usize {
        let margin = (self.capacity / 64).clamp(24, 256);
        (sequence.request.prompt_tokens + sequence.generated_tokens + margin)
            .min(self.tokens_max(sequence))
    }

    /// Tokens of a sequence that are unavailable to new requests: its usage or its reservation, whichever is larger.
    fn used_or_reserved_tokens(&self, sequence: &ScheduledSequence) -> usize {
        self.used_tokens(sequence).max(sequence.reserved_tokens.min(self.tokens_max(sequence)))
    }

    fn running(&self) -> impl DoubleEndedIterator<Item = &ScheduledSequence> {
        self.sequences.iter().filter(|it| it.assignment.is_some() && !it.is_stopping)
    }

    /// Whether `sequence` and `others` fit in the KV cache together. Sequences that cannot be preempted must fit at
    /// their maximum length.
    fn fits_in_cache<'s>(
        &self,
        sequence: &'s ScheduledSequence,
        others: impl Iterator<Item = &'s ScheduledSequence>,
    ) -> bool {
        let (mut claimed, mut pinned) = (0, 0);
        for it in others.chain([sequence]) {
            claimed += self.used_or_reserved_tokens(it);
            pinned += if it.request.is_preemptible { 0 } else { self.tokens_max(it) };
        }
        claimed.max(pinned) <= self.capacity
    }

    fn admit_queued_sequences(&mut self) {
        // Wait for stopping sequences: their space is not free yet, and a client that cancels and retries should get
        // the same slot.
        if self.sequences.iter().any(|it| it.is_stopping && it.assignment.is_some()) {
            return;
        }
        let mut blocked: Option<usize> = None;
        for index in 0..self.sequences.len() {
            let sequence = &self.sequences[index];
            if sequence.assignment.is_some() || sequence.is_stopping {
                continue;
            }
            // Backfilling: overtake only if the blocked request still fits once the older ones have finished.
            let would_delay = |blocked: usize| {
                let younger = self.sequences[blocked..].iter().filter(|it| it.assignment.is_some());
                !self.fits_in_cache(&self.sequences[blocked], younger.chain([sequence]))
            };
            if !self.fits_in_cache(sequence, self.running()) || blocked.is_some_and(would_delay) {
                blocked.get_or_insert(index);
                continue;
            }
            self.sequences[index].assignment = self.choose_slot(&sequence.request);
        }
    }

    /// The idle slot with the longest cached prefix, or else the least recently used one.
    fn choose_slot(&self, request: &KvAllocationRequest) -> Option<SlotAssignment> {
        let is_idle =
            |slot: &usize| self.running().all(|it| it.assignment.is_none_or(|it| it.slot != *slot));
        let cached_prefix_len = |slot: usize| {
            let (_, cached) =
                self.slots[slot].cached.as_ref().filter(|(salt, _)| *salt == request.cache_salt)?;
            Some(cached.iter().zip(&request.token_ids).take_while(|(a, b)| a == b).count())
        };
        // llama.cpp's threshold: the few tokens of a chat template are no reason to overwrite a conversation.
        let useful_prefix_len =
            |slot| cached_prefix_len(slot).filter(|tokens| tokens * 10 > request.token_ids.len());
        let idle = (0..self.slots.len()).filter(is_idle);
        let slot = idle.min_by_key(|slot| {
            (std::cmp::Reverse(useful_prefix_len(*slot)), self.slots[*slot].last_used)
        })?;
        Some(SlotAssignment { slot, may_reuse_cache: cached_prefix_len(slot).is_some() })
    }

    /// Preempts the youngest sequences until the rest fit in the KV cache. Returns whether any was preempted.
    fn preempt_if_over_capacity(&mut self) -> bool {
        let mut has_preempted = false;
        while self.running().map(|it| self.used_tokens(it)).sum::<usize>() > self.capacity {
            let youngest = self.running().rfind(|it| it.request.is_preemptible).map(|it| it.id);
            let Some(youngest) = youngest else { break };
            self.mark_preempted(youngest);
            has_preempted = true;
        }
        has_preempted
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn request(arrival: i128, prompt_tokens: usize, max_tokens: usize) -> KvAllocationRequest {
        let token_ids = vec![7; prompt_tokens];
        KvAllocationRequest {
            arrival,
            cache_salt: None,
            token_ids,
            prompt_tokens,
            max_tokens,
            is_preemptible: true,
        }
    }

    #[test]
    fn large_prompts_run_serially_while_a_small_one_backfills() {
        let mut scheduler = KvScheduler::new(512, 4);
        let ids = [(273, 60), (273, 60), (3, 8)].into_iter().zip(0..);
        let ids: Vec<_> = ids
            .map(|((prompt, max), arrival)| scheduler.enqueue(request(arrival, prompt, max)))
            .collect();
        let admitted = |scheduler: &KvScheduler| {
            ids.iter().map(|id| scheduler.assignment(*id).is_some()).collect::<Vec<_>>()
        };
        assert_eq!(admitted(&scheduler), [true, false, true]);
        scheduler.release(ids[0]);
        assert_eq!(admitted(&scheduler), [false, true, true]);
    }

    #[test]
    fn small_requests_do_not_starve_a_large_one() {
        let mut scheduler = KvScheduler::new(512, 4);
        let first = scheduler.enqueue(request(0, 100, 10));
        let large = scheduler.enqueue(request(1, 450, 10));
        let small = scheduler.enqueue(request(2, 100, 10));
        assert_eq!(scheduler.assignment(small), None);
        scheduler.release(first);
        assert!(scheduler.assignment(large).is_some());
    }

    #[test]
    fn requests_without_a_limit_run_together_until_the_youngest_is_preempted() {
        let mut scheduler = KvScheduler::new(512, 4);
        let [old, young] =
            [0, 1].map(|arrival| scheduler.enqueue(request(arrival, 100, usize::MAX)));
        assert!(scheduler.assignment(young).is_some());
        while !scheduler.record_generated_token(old) && !scheduler.record_generated_token(young) {}
        assert_eq!([old, young].map(|id| scheduler.is_preempted_or_cancelled(id)), [false, true]);
        scheduler.release(young);
        let requeued = scheduler.enqueue(request(1, 100, usize::MAX));
        assert_eq!(scheduler.assignment(requeued), None, "it would only be preempted again");
        scheduler.release(old);
        assert!(scheduler.assignment(requeued).is_some());
    }

    #[test]
    fn a_prompt_cache_is_reused_only_under_its_salt() {
        let mut scheduler = KvScheduler::new(512, 2);
        let mut run = |salt: &str, generates: bool| {
            let id = scheduler.enqueue(KvAllocationRequest {
                cache_salt: Some(salt.into()),
                ..request(0, 50, 5)
            });
            let SlotAssignment { slot, may_reuse_cache } = scheduler.assignment(id).unwrap();
            if generates {
                scheduler.record_generated_token(id);
            }
            scheduler.release(id);
            (slot, may_reuse_cache)
        };
        assert_eq!(
            [run("a", true), run("b", true), run("a", true)],
            [(0, false), (1, false), (0, true)]
        );
        // Cancelled before the engine replaced b's prompt.
        assert_eq!(run("c", false), (1, false));
        assert!(!run("c", true).1);
    }

    proptest! {
    #[test]
    fn every_request_finishes_and_the_cache_never_overflows(
    shapes in proptest::collection::vec((1..500_usize, 1..600_usize, any::<bool>()), 1..8),
    ) {
    let mut scheduler = KvScheduler::new(512, 4);
    let mut unfinished = Vec::new();
    for ((prompt, max, is_preemptible), arrival) in shapes.into_iter().zip(0..) {
    let request = KvAllocationRequest { is_preemptible, ..request(arrival, prompt, max) };
    unfinished.push((scheduler.enqueue(request.clone()), request, 0));
    }
    for _ in 0..20_000 {
    unfinished.retain_mut(|(id, request, generated)| {
    if scheduler.is_preempted_or_cancelled(*id) {
    assert!(request.is_preemptible);
    scheduler.release(*id);
    (*id, *generated) = (scheduler.enqueue(request.clone()), 0);
    } else if scheduler.assignment(*id).is_some() {
    *generated += 1;
    scheduler.record_generated_token(*id);
    }
    let is_done = *generated == request.max_tokens.min(512 - request.prompt_tokens);
    if is_done {
    scheduler.release(*id);
    }
    !is_done
    });
    let held = unfinished.iter().filter(|(id, ..)| scheduler.assignment(*id).is_some());
    let held: usize = held.map(|(_, request, generated)| request.prompt_tokens + generated).sum();
    prop_assert!(held <= 512, "{held}");
    }
    prop_assert!(unfinished.is_empty());
    }
    }
}
