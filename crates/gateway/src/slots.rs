//! The slots of one engine, and the KV cache that they share.
//!
//! llama.cpp neither queues nor preempts when its unified cache fills: it empties idle slots without saying so, and then
//! fails every running request. So the scheduler keeps the accounts, and makes space before the engine has to.

use std::sync::Arc;

use crate::models::ModelId;
use crate::scheduler::RequestId;
use crate::states::{Conversation, TOKENS_MIN, TRANSFER_SPEEDUP};

/// Identifies one engine process. What was decided for it never applies to its successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EngineId(pub(crate) u64);

/// Identifies an uninterrupted stay of a request in a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunId(pub(crate) u64);

/// An engine process as the scheduler sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineSpec {
    /// Number of requests that it runs at once; at least 1.
    pub slots: usize,
    /// Size of the KV cache that the slots share, in tokens.
    pub capacity: usize,
    /// Number of prompt tokens that it reads in one batch, which nothing interrupts.
    pub batch_tokens: usize,
    /// Key that engines have in common if they can restore each other's states, which requires the same weights, build
    /// and cache settings. `None` if this engine cannot save or safely restore a slot.
    pub state_format: Option<Arc<str>>,
    /// Estimated size of a saved state, in bytes per token.
    pub bytes_per_token: u64,
}

/// Present use of an engine's slots and KV cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SlotUsage {
    /// Number of slots.
    pub slots: usize,
    /// Number of them that have a run.
    pub running: usize,
    /// Size of the KV cache, in tokens.
    pub capacity: usize,
    /// Tokens of the runs in it.
    pub running_tokens: usize,
    /// Tokens of idle slots in it.
    pub idle_tokens: usize,
}

/// Effect on an answer if its run is stopped. A prefill keeps its progress in every case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// The answer continues where it was, so it can be paused for another request.
    Resume,
    /// The generated text is lost, so it is stopped only if the KV cache is full.
    Restart,
    /// The run cannot be stopped after its first token, so it starts only if it fits at its maximum length.
    Never,
}

/// A tokenized request.
#[derive(Clone, Debug)]
pub struct Prompt {
    /// Token ids of the prompt, as far as they are known.
    pub tokens: Arc<[u32]>,
    /// Length of the prompt in tokens, including images.
    pub length: usize,
    /// Maximum number of tokens to generate.
    pub max_tokens: usize,
    /// Effect of a stop on the answer.
    pub interruption: Interruption,
}

impl Prompt {
    /// Creates a prompt without images.
    pub fn new(tokens: Vec<u32>, max_tokens: usize, interruption: Interruption) -> Self {
        Self { length: tokens.len(), tokens: tokens.into(), max_tokens, interruption }
    }
}

/// Permission to start a request in an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Start {
    /// The run, whose progress and end the driver must report.
    pub run: RunId,
    /// Index of the slot, from 0.
    pub slot: usize,
    /// Whether the slot's contents are of the same account. If not, the engine must discard them.
    pub may_reuse_cache: bool,
}

#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) start: Start,
    pub(crate) request: RequestId,
    pub(crate) prompt: Prompt,
    /// The engine's [`EngineSpec::batch_tokens`].
    pub(crate) batch_tokens: usize,
    /// KV cache tokens set aside for it when it started.
    pub(crate) reserved: usize,
    /// Prompt tokens in the KV cache; a prediction until `has_reported`.
    pub(crate) prefilled: usize,
    pub(crate) has_reported: bool,
    /// Tokens that were in the slot when it started. They are there until `has_reported`.
    pub(crate) inherited: usize,
    /// Whether a state was restored for it, which the engine may still find unusable.
    pub(crate) is_restored: bool,
    /// Whether the engine has certainly replaced what was in the slot before.
    pub(crate) has_overwritten: bool,
    pub(crate) generated: usize,
    /// Whether it was paused or cancelled, but the engine has not stopped yet.
    pub(crate) is_stopping: bool,
}

impl Run {
    pub(crate) fn position(&self) -> usize {
        self.prefilled + self.generated
    }

    /// Tokens that the slot will hold if the run stops now.
    pub(crate) fn size_when_stopped(&self) -> usize {
        // An engine reads one or two more batches before it notices.
        let unreported = if self.generated == 0 { 2 * self.batch_tokens } else { 0 };
        (self.prefilled + unreported).min(self.prompt.length) + self.generated
    }

    /// Whether so much of the prompt is left that stopping it would let others run sooner.
    pub(crate) fn is_long_prefill(&self) -> bool {
        self.prompt.length.saturating_sub(self.prefilled) > self.batch_tokens
    }
}

#[derive(Debug, Default)]
pub(crate) struct Slot {
    pub(crate) conversation: Option<Conversation>,
    /// Tokens in the slot that nobody may reuse, since their account is unknown or was erased.
    pub(crate) stale_tokens: usize,
    pub(crate) run: Option<Run>,
    pub(crate) last_use: u64,
    /// Whether the conversation was saved as it is, or cannot be.
    pub(crate) is_settled: bool,
    /// The request whose prefill was paused here only to let others compute, and not for its space.
    pub(crate) paused_prefill: Option<RequestId>,
    /// Whether the conversation was restored, and has not run since.
    pub(crate) is_restored: bool,
    /// Whether it is yet to be decided if the last run is worth a checkpoint.
    pub(crate) may_checkpoint: bool,
}

impl Slot {
    /// Tokens that the slot holds while it is idle.
    pub(crate) fn size(&self) -> usize {
        self.conversation.as_ref().map_or(self.stale_tokens, |it| it.size)
    }

    fn active_run(&self) -> Option<&Run> {
        self.run.as_ref().filter(|it| !it.is_stopping)
    }

    /// Tells the slot's run to stop.
    pub(crate) fn stop(&mut self) {
        let Some(run) = &mut self.run else { return };
        run.is_stopping = true;
        // The request may be queued again before the engine has stopped, and needs to know how much is left.
        self.conversation.iter_mut().for_each(|it| it.size = run.size_when_stopped());
    }

    /// Makes the conversation unusable, so that it is erased.
    pub(crate) fn invalidate(&mut self) {
        self.stale_tokens = self.size().max(1);
        self.conversation = None;
    }
}

#[derive(Debug)]
pub(crate) struct Engine {
    pub(crate) model: ModelId,
    pub(crate) spec: EngineSpec,
    pub(crate) slots: Vec<Slot>,
    /// Size of the last saved state beyond its bytes per token: sliding windows, recurrent layers and their checkpoints.
    pub(crate) fixed_bytes: u64,
}

impl Engine {
    /// The runs that have not been told to stop.
    pub(crate) fn active_runs(&self) -> impl Iterator<Item = &Run> + Clone {
        self.slots.iter().filter_map(Slot::active_run)
    }

    pub(crate) fn usage(&self) -> SlotUsage {
        let runs = || self.slots.iter().flat_map(|it| &it.run);
        SlotUsage {
            slots: self.slots.len(),
            running: runs().count(),
            capacity: self.spec.capacity,
            running_tokens: runs().map(Run::position).sum(),
            idle_tokens: self.slots.iter().filter(|it| it.run.is_none()).map(Slot::size).sum(),
        }
    }

    /// Estimates the size of a saved state of `tokens` tokens, in bytes.
    pub(crate) fn state_bytes(&self, tokens: usize) -> u64 {
        self.spec.bytes_per_token.saturating_mul(tokens as u64).saturating_add(self.fixed_bytes)
    }

    fn size_max(&self, prompt: &Prompt) -> usize {
        prompt.length.saturating_add(prompt.max_tokens).min(self.spec.capacity)
    }

    /// Tokens to set aside for a prompt whose answer is known to reach `size_min` tokens with it.
    pub(crate) fn reservation(&self, prompt: &Prompt, size_min: usize) -> usize {
        // Clients ask for 32,000 tokens or for no limit, and get a few hundred. Reserving all would serialize them.
        let headroom = (self.spec.capacity / 16).max(64);
        (prompt.length.max(size_min) + headroom).min(self.size_max(prompt))
    }

    /// Tokens that a run holds, plus those that it generates before a stop takes effect.
    fn used(&self, run: &Run) -> usize {
        let margin = (self.spec.capacity / 64).clamp(24, 256);
        (run.prompt.length + run.generated + margin).min(self.size_max(&run.prompt))
    }

    pub(crate) fn claimed(&self, run: &Run) -> usize {
        self.used(run).max(run.reserved)
    }

    /// Whether there is a slot and `tokens` of cache for `prompt` beside `runs`.
    pub(crate) fn fits<'r>(
        &self,
        prompt: &Prompt,
        tokens: usize,
        runs: impl Iterator<Item = &'r Run> + Clone,
    ) -> bool {
        let pinned = |prompt: &Prompt| match prompt.interruption {
            Interruption::Never => self.size_max(prompt),
            _ => 0,
        };
        let claimed = tokens + runs.clone().map(|it| self.claimed(it)).sum::<usize>();
        let pinned = pinned(prompt) + runs.clone().map(|it| pinned(&it.prompt)).sum::<usize>();
        runs.count() < self.slots.len() && claimed.max(pinned) <= self.spec.capacity
    }

    /// Whether the active runs are about to outgrow the cache.
    pub(crate) fn is_overflowing(&self) -> bool {
        self.active_runs().map(|it| self.used(it)).sum::<usize>() > self.spec.capacity
    }

    /// Tokens that the slots hold or have claimed, without slot `except`.
    pub(crate) fn occupied(&self, except: Option<usize>) -> usize {
        let slots = self.slots.iter().enumerate().filter(|(index, _)| Some(*index) != except);
        slots.map(|(_, it)| it.run.as_ref().map_or(it.size(), |run| self.claimed(run))).sum()
    }

    /// Tokens beyond their claims that runs which have just started have yet to discard.
    pub(crate) fn untrimmed(&self) -> usize {
        let starting = self.slots.iter().flat_map(|it| &it.run).filter(|it| !it.has_reported);
        starting.map(|it| it.inherited.saturating_sub(self.claimed(it))).sum()
    }

    /// The least recently used idle slot that holds something, other than `except`.
    pub(crate) fn oldest_idle_slot(&self, except: Option<usize>) -> Option<usize> {
        let slots = self.slots.iter().enumerate().filter(|(index, _)| Some(*index) != except);
        let idle = slots.filter(|(_, it)| it.run.is_none() && it.size() > 0);
        Some(
            idle.min_by_key(|(_, it)| {
                (it.conversation.is_some(), it.paused_prefill.is_some(), it.last_use)
            })?
            .0,
        )
    }

    /// The slot without an active run that is cheapest to overwrite.
    pub(crate) fn spare_slot(&self) -> Option<usize> {
        let spare = self.slots.iter().enumerate().filter(|(_, it)| it.active_run().is_none());
        let cost = |it: &Slot| {
            (it.conversation.is_some(), it.paused_prefill.is_some(), it.run.is_some(), it.last_use)
        };
        Some(spare.min_by_key(|(_, it)| cost(it))?.0)
    }

    /// The slot without an active run that has the longest prefix of `tokens` worth having, and that prefix's length.
    pub(crate) fn longest_prefix(&self, account: &str, tokens: &[u32]) -> Option<(usize, usize)> {
        let spare = self.slots.iter().enumerate().filter(|(_, it)| it.active_run().is_none());
        let prefixes = spare.filter_map(|(index, slot)| {
            let conversation = slot.conversation.as_ref()?;
            let shared = conversation.shared_prefix(account, tokens);
            // Another conversation is overwritten for its system prompt only if that pays for saving it first.
            let shared_min = match self.spec.state_format {
                Some(_) => TOKENS_MIN.max(conversation.size / TRANSFER_SPEEDUP),
                None => usize::MAX,
            };
            let is_continuation = shared > 0 && 2 * shared >= conversation.known_tokens().len();
            (is_continuation || shared >= shared_min).then_some((index, shared))
        });
        prefixes.max_by_key(|(index, shared)| (*shared, self.slots[*index].last_use))
    }
}
