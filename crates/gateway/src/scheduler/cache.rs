//! Moves conversations between slots, memory and disk.
//!
//! Nothing is planned ahead. Each call finds the one operation that comes next, so a request that is cancelled or an
//! operation that fails leaves nothing to undo.

use super::turns::START_WORK;
use super::{Operation, Outcome, Phase, RequestId, Scheduler};
use crate::slots::{Engine, EngineId, Run, RunId, Slot, Start};
use crate::states::{
    Conversation, SavedState, Space, StateId, StorageTier, TOKENS_MIN, TRANSFER_SPEEDUP,
    negligible_tokens,
};

/// Fewest unsaved tokens for which an idle slot is saved in case its engine crashes.
const CHECKPOINT_TOKENS_MIN: usize = 256;

/// Result of trying to give a queued request a slot.
pub(super) enum Placement {
    Started,
    /// The request starts once an operation has finished or a run has stopped.
    InProgress,
    /// The running requests leave no slot, or not these `tokens` of KV cache.
    Full {
        tokens: usize,
    },
}

/// Reason for saving a slot.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SaveReason {
    /// The conversation is about to be overwritten or erased.
    Eviction,
    /// The engine might crash.
    Checkpoint,
}

impl Scheduler {
    /// Starts a queued request in the slot that has the most of its prompt, or takes the next step toward that.
    pub(super) fn place(&mut self, engine_id: EngineId, id: RequestId) -> Placement {
        let (engine, request) = (&self.engines[&engine_id], &self.requests[&id]);
        let Phase::Queued { prompt, state_size, .. } = &request.phase else {
            return Placement::InProgress;
        };
        let reserved = engine.reservation(prompt, request.overflowed_at);
        let fits = |tokens| engine.fits(prompt, tokens, engine.active_runs());
        // A state is restored whole. Waiting for that much space pays only if the prompt is not much shorter.
        let is_worth_waiting = |size| size <= engine.spec.capacity.min(2 * reserved);
        let Some(spare_slot) = engine.spare_slot().filter(|_| fits(reserved)) else {
            let restored = Some(*state_size).filter(|it| is_worth_waiting(*it));
            return Placement::Full { tokens: reserved.max(restored.unwrap_or(0)) };
        };
        let account = &request.submission.account;
        let in_slot = engine.longest_prefix(account, &prompt.tokens);
        let (mut slot, mut shared) = in_slot.unwrap_or((spare_slot, 0));
        let saved = engine.spec.state_format.as_ref();
        let saved = saved.and_then(|it| self.states.longest_prefix(it, account, &prompt.tokens));
        let saved = saved.filter(|(state, saved_prefix)| {
            let size = state.conversation.size;
            saved_prefix.saturating_sub(shared) >= negligible_tokens(size)
                && *saved_prefix >= size / TRANSFER_SPEEDUP
                && (fits(size) || is_worth_waiting(size))
        });
        let saved = saved.map(|(state, _)| state.clone());
        let tokens = reserved.max(saved.as_ref().map_or(0, |it| it.conversation.size));
        if !fits(tokens) {
            return Placement::Full { tokens };
        }
        if saved.is_some() {
            (slot, shared) = (spare_slot, 0);
        }

        let target = &engine.slots[slot];
        if target.run.is_some() || self.is_operating_on(engine_id, slot) {
            return Placement::InProgress;
        }
        let overwritten = target
            .conversation
            .as_ref()
            .map_or(0, |it| it.known_tokens().len().saturating_sub(shared));
        let (is_empty, is_crowded) =
            (target.size() == 0, engine.occupied(Some(slot)) + tokens > engine.spec.capacity);
        let is_space_free =
            engine.occupied(Some(slot)) + engine.untrimmed() + tokens <= engine.spec.capacity;
        let oldest = engine.oldest_idle_slot(Some(slot));
        let is_evicted = overwritten >= negligible_tokens(target.size()) || shared == 0;
        let evicted = [Some(slot).filter(|_| is_evicted), oldest.filter(|_| is_crowded)];
        if evicted.into_iter().flatten().any(|it| self.is_kept_for_another(engine, it, id)) {
            return Placement::Full { tokens };
        }
        if is_evicted && !self.settle(engine_id, slot, SaveReason::Eviction) {
            return Placement::InProgress;
        }
        if is_crowded {
            // Without an idle slot, the space is that of a run which is stopping.
            oldest.into_iter().for_each(|oldest| self.evict(engine_id, oldest));
        } else if saved.is_some() && !is_empty {
            // A sliding-window model answered wrongly after a restore into a used slot.
            self.begin(Operation::Erase { engine: engine_id, slot });
        } else if let Some(state) = saved {
            // Unlike a prompt, a restore fails if the space is not free yet.
            if is_space_free {
                self.begin_restore(engine_id, slot, state, id);
            }
        } else {
            self.start(engine_id, slot, id, reserved, shared);
            return Placement::Started;
        }
        Placement::InProgress
    }

    /// Whether an idle slot holds the paused prefill of a request other than `id`, which evicting it would undo.
    fn is_kept_for_another(&self, engine: &Engine, slot: usize, id: RequestId) -> bool {
        let slot = &engine.slots[slot];
        slot.paused_prefill.is_some_and(|it| it != id) && !self.can_save(engine, slot.size())
    }

    /// Whether a conversation of `size` tokens could leave its slot without any being lost.
    pub(super) fn can_save(&self, engine: &Engine, size: usize) -> bool {
        engine.spec.state_format.is_some() && self.states.has_space(engine.state_bytes(size))
    }

    fn start(
        &mut self,
        engine: EngineId,
        slot: usize,
        id: RequestId,
        reserved: usize,
        shared: usize,
    ) {
        let run = RunId(self.next_id());
        self.forget_paused_prefill(id);
        let Some(request) = self.requests.get_mut(&id) else { return };
        let Some(Engine { spec, slots, .. }) = self.engines.get_mut(&engine) else { return };
        let target = &mut slots[slot];
        let Phase::Queued { prompt, .. } = &request.phase else { return };
        let account = &request.submission.account;
        let may_reuse_cache = target.conversation.as_ref().is_some_and(|it| it.account == *account);
        // Not before, or the charge could put another request first, whose restore would undo this one.
        let restore_work = if target.is_restored { target.size() / TRANSFER_SPEEDUP } else { 0 };
        let start = Start { run, slot, may_reuse_cache };
        let conversation = Conversation {
            account: account.clone(),
            tokens: prompt.tokens.clone(),
            size: prompt.length,
            may_persist: request.submission.may_persist,
        };
        let run = Run {
            start,
            request: id,
            prompt: prompt.clone(),
            batch_tokens: spec.batch_tokens,
            reserved,
            prefilled: shared,
            has_reported: false,
            inherited: target.size(),
            is_restored: target.is_restored,
            has_overwritten: false,
            generated: 0,
            is_stopping: false,
        };
        *target = Slot { conversation: Some(conversation), run: Some(run), ..Slot::default() };
        if request.is_erased {
            target.invalidate();
        }
        request.has_started = true;
        self.set_phase(id, Phase::Running(start));
        self.charge(id, START_WORK + restore_work);
    }

    fn begin_restore(&mut self, engine: EngineId, slot: usize, state: SavedState, id: RequestId) {
        if self.operation.is_some() {
            return;
        }
        let last_use = self.next_id();
        // At once, so that the slot counts against the capacity and an erasure finds it.
        if let Some(target) = self.slot_mut(engine, slot) {
            let conversation = Some(state.conversation.clone());
            *target = Slot { conversation, last_use, is_restored: true, ..Slot::default() };
        }
        self.restored_for = Some(id);
        self.states.mark_used(state.id);
        self.begin(Operation::Restore { engine, slot, state });
    }

    /// Takes the next step toward emptying an idle slot.
    fn evict(&mut self, engine: EngineId, slot: usize) {
        if self.settle(engine, slot, SaveReason::Eviction) {
            self.begin(Operation::Erase { engine, slot });
        }
    }

    /// Takes the next step toward saving all slots, the most recently used first. Returns whether nothing is left to do.
    pub(super) fn save_all_slots(&mut self, engine: EngineId) -> bool {
        let slots = &self.engines[&engine].slots;
        let mut order: Vec<_> = (0..slots.len()).collect();
        order.sort_by_key(|index| std::cmp::Reverse(slots[*index].last_use));
        order.into_iter().all(|slot| self.settle(engine, slot, SaveReason::Eviction))
    }

    /// Takes the next step toward saving an idle slot, if that is possible and pays. Returns whether nothing is left to do.
    fn settle(&mut self, engine: EngineId, slot: usize, reason: SaveReason) -> bool {
        let owner @ Engine { spec, slots, .. } = &self.engines[&engine];
        let conversation = slots[slot].conversation.as_ref().filter(|_| !slots[slot].is_settled);
        let Some(conversation) =
            conversation.filter(|it| it.size >= TOKENS_MIN && !it.tokens.is_empty())
        else {
            return true;
        };
        let Some(format) = spec.state_format.clone() else {
            return self.give_up(engine, slot, reason);
        };
        let (size, unsaved) =
            (conversation.size, self.states.unsaved_tokens(&format, conversation));
        let is_worthwhile = match reason {
            SaveReason::Eviction => unsaved > 0,
            // At geometric intervals, so that all checkpoints together copy a conversation only a few times.
            SaveReason::Checkpoint => unsaved >= CHECKPOINT_TOKENS_MIN.max(size / 4),
        };
        if !is_worthwhile {
            return true;
        }
        if self.operation.is_some() {
            return false;
        }
        let is_final = self.is_closing && conversation.may_persist;
        let state = SavedState {
            id: StateId(self.clock + 1),
            format,
            conversation: conversation.clone(),
            bytes: owner.state_bytes(size),
            tier: if is_final { StorageTier::Disk } else { StorageTier::Memory },
            used_ms: self.states.now_ms,
        };
        match self.states.make_space(&state, reason == SaveReason::Eviction) {
            Space::Free(tier) => {
                self.next_id();
                let state = SavedState { tier, ..state };
                // At once, so that an erasure finds it.
                self.states.insert(state.clone());
                self.begin(Operation::Save { engine, slot, state });
            }
            Space::AfterSpilling(oldest) => self.begin(Operation::Spill(oldest)),
            Space::None => return self.give_up(engine, slot, reason),
        }
        false
    }

    fn give_up(&mut self, engine: EngineId, slot: usize, reason: SaveReason) -> bool {
        if reason == SaveReason::Eviction
            && let Some(target) = self.slot_mut(engine, slot)
        {
            target.is_settled = true;
            self.states.dropped += 1;
        }
        true
    }

    /// Begins an operation that no request waits for, if there is no other.
    pub(super) fn maintain_cache(&mut self, engines: &[EngineId]) {
        for id in engines.iter().copied() {
            let engine = &self.engines[&id];
            let stale = |it: &Slot| it.run.is_none() && it.conversation.is_none() && it.size() > 0;
            // An answer grows into the space of idle conversations.
            let is_crowded = engine.occupied(None) > engine.spec.capacity;
            if self.operation.is_none()
                && (is_crowded || engine.slots.iter().any(stale))
                && let Some(oldest) = engine.oldest_idle_slot(None)
            {
                self.evict(id, oldest);
            }
        }
        for id in engines.iter().copied() {
            for slot in 0..self.engines[&id].slots.len() {
                let target = &self.engines[&id].slots[slot];
                if target.may_checkpoint && self.operation.is_none() {
                    self.settle(id, slot, SaveReason::Checkpoint);
                    self.slot_mut(id, slot).into_iter().for_each(|it| it.may_checkpoint = false);
                }
            }
        }
        if self.operation.is_none()
            && let Some(state) = self.states.next_to_spill(self.is_closing)
        {
            self.begin(Operation::Spill(state));
        }
    }

    /// Makes `operation` the current one, unless there is one already.
    pub(super) fn begin(&mut self, operation: Operation) {
        if self.operation.is_none() {
            self.operation = Some(operation);
            self.revision += 1;
        }
    }

    fn is_operating_on(&self, engine_id: EngineId, index: usize) -> bool {
        match self.operation {
            Some(
                Operation::Save { engine, slot, .. }
                | Operation::Restore { engine, slot, .. }
                | Operation::Erase { engine, slot },
            ) => (engine, slot) == (engine_id, index),
            _ => false,
        }
    }

    fn slot_mut(&mut self, engine: EngineId, slot: usize) -> Option<&mut Slot> {
        self.engines.get_mut(&engine)?.slots.get_mut(slot)
    }

    pub(super) fn apply_outcome(&mut self, operation: Operation, outcome: Outcome) {
        match operation {
            Operation::Save { engine, slot, mut state } => {
                self.slot_mut(engine, slot).into_iter().for_each(|it| it.is_settled = true);
                let Outcome::Saved { tokens: tokens @ 1.., bytes } = outcome else {
                    return self.states.drop_state(state.id);
                };
                (state.conversation.size, state.bytes) = (tokens, bytes);
                if let Some(engine) = self.engines.get_mut(&engine) {
                    let growing_bytes = engine.spec.bytes_per_token.saturating_mul(tokens as u64);
                    engine.fixed_bytes = bytes.saturating_sub(growing_bytes);
                    engine.slots[slot].conversation.iter_mut().for_each(|it| it.size = tokens);
                }
                self.states.commit(state);
            }
            Operation::Restore { engine, slot, state } if outcome != Outcome::Done => {
                self.slot_mut(engine, slot).into_iter().for_each(Slot::invalidate);
                if outcome == Outcome::Failed {
                    self.states.drop_state(state.id);
                }
            }
            Operation::Restore { .. } => {}
            // An engine that cannot erase a slot empties it by itself when it needs the space.
            Operation::Erase { engine, slot } => {
                self.slot_mut(engine, slot).into_iter().for_each(|it| *it = Slot::default());
            }
            Operation::Spill(state) if outcome == Outcome::Done => {
                self.states.commit(SavedState { tier: StorageTier::Disk, ..state });
            }
            Operation::Spill(state) => self.states.drop_state(state.id),
            Operation::Unload(model) => {
                self.engines.retain(|_, it| it.model != model);
                self.models.all.remove(&model);
            }
        }
    }
}
