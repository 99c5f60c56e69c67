//! The state machine: its inputs and outputs. The decisions are in the submodules.

mod cache;
mod memory;
mod turns;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::models::{ExceedsBudget, ModelId, ModelSpec, Models, Residency};
use crate::shares::Shares;
use crate::slots::{
    Engine, EngineId, EngineSpec, Interruption, Prompt, RunId, Slot, SlotUsage, Start,
};
use crate::states::{CacheLimits, CacheUsage, SavedState, StateId, States, StorageTier};

/// Work of generating a token, where prefilling one is 1. Measured ratios range from 4 on a CPU to 50 on a GPU.
const DECODE_WORK: usize = 16;

/// Number of generated tokens after which a run makes the scheduler reconsider who should wait.
const RECONSIDER_TOKENS: usize = 8;

/// Limits of one backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Main memory for the loaded models and the saved states, in bytes.
    pub ram_bytes: u64,
    /// Maximum number of requests that wait for their first turn, for generation and for encoders each.
    pub queued_max: usize,
    /// Limits of the saved states.
    pub cache: CacheLimits,
}

impl Default for Limits {
    fn default() -> Self {
        Self { ram_bytes: u64::MAX, queued_max: 64, cache: CacheLimits::default() }
    }
}

/// Identifies a submitted request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(u64);

/// A request, before it is tokenized.
#[derive(Clone, Debug)]
pub struct Submission {
    /// The account that shares the work with other accounts, and that owns what is cached.
    pub account: Arc<str>,
    /// The account's weight, 1 to 10.
    pub weight: u8,
    /// The model that the request needs.
    pub model: ModelSpec,
    /// Whether it generates text. Other requests have a queue limit of their own.
    pub is_generation: bool,
    /// Whether its conversation may be written to disk.
    pub may_persist: bool,
}

impl Submission {
    /// Creates a request for text with a weight of 1.
    pub fn new(account: &str, model: ModelSpec) -> Self {
        Self { account: account.into(), weight: 1, model, is_generation: true, may_persist: true }
    }
}

/// Instruction to the driver about a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// Wait for the model's memory. A queued request returns here if its engine exits or is unloaded.
    Waiting,
    /// Load the model if necessary, tokenize the prompt, and call [`Scheduler::enqueue`].
    Preparing,
    /// Wait for a slot.
    Queued,
    /// Start it in the engine. After its run was stopped, call [`Scheduler::requeue`].
    Running(Start),
    /// The queue is full, and this request's account has the most in it.
    Rejected,
}

/// Report of a running request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// `processed` of the prompt's `length` tokens are in the KV cache, including those that were reused.
    Prefill {
        /// Length of the prompt, in tokens.
        length: usize,
        /// Tokens in the KV cache.
        processed: usize,
    },
    /// A token of text or reasoning was generated.
    Token,
    /// A token was generated after which the answer cannot be resumed, such as one of a tool call.
    UnresumableToken,
    /// An encoder has read this many tokens.
    Encoded(usize),
    /// The engine ran out of KV cache and failed the run, which the next reservation should prevent.
    Overflow,
}

/// Work for the driver, which must report it to [`Scheduler::finish_operation`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Save an idle slot as `state`, in that state's tier.
    Save {
        /// The engine process.
        engine: EngineId,
        /// Index of the slot.
        slot: usize,
        /// The state to create.
        state: SavedState,
    },
    /// Load `state` into an empty slot.
    Restore {
        /// The engine process.
        engine: EngineId,
        /// Index of the slot.
        slot: usize,
        /// The state to load, which is kept.
        state: SavedState,
    },
    /// Empty an idle slot.
    Erase {
        /// The engine process.
        engine: EngineId,
        /// Index of the slot.
        slot: usize,
    },
    /// Move a state from memory to disk.
    Spill(SavedState),
    /// Stop the model's engine, if it has one, and wait until its memory is free.
    Unload(ModelId),
}

impl Operation {
    /// Name of the operation in logs and metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Save { .. } => "save",
            Self::Restore { .. } => "restore",
            Self::Erase { .. } => "erase",
            Self::Spill(_) => "spill",
            Self::Unload(_) => "unload",
        }
    }
}

/// Result of an [`Operation`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// An operation other than a save succeeded.
    Done,
    /// A save succeeded.
    Saved {
        /// Tokens in the state.
        tokens: usize,
        /// Size of the state, in bytes.
        bytes: u64,
    },
    /// The run failed, and its state is of no use.
    Failed,
    /// The engine has exited, which says nothing about the state.
    EngineExited,
}

#[derive(Debug)]
enum Phase {
    Waiting,
    Preparing,
    Queued {
        engine: EngineId,
        prompt: Prompt,
        /// Estimated number of tokens to prefill.
        uncached: usize,
        /// Size in tokens of the state that it is expected to restore; 0 for none.
        state_size: usize,
    },
    Running(Start),
    Rejected,
}

#[derive(Debug)]
struct Request {
    submission: Submission,
    phase: Phase,
    has_started: bool,
    /// The backend's total work when the request began to wait for memory.
    waiting_since: f64,
    /// Furthest position, in tokens, at which it was paused.
    paused_at: usize,
    /// Number of times that it was paused in the middle of its answer.
    pauses: usize,
    /// Whether it was ever paused so that another request could have its slot or its space.
    was_preempted: bool,
    /// Size in tokens at which it did not fit. Reserving less would only get it stopped again.
    overflowed_at: usize,
    /// Whether its account was erased, so that nothing of it may be kept.
    is_erased: bool,
}

/// Decides which requests run, which models are loaded, and which conversations are in slots, in memory and on disk.
#[derive(Debug)]
pub struct Scheduler {
    queued_max: usize,
    requests: BTreeMap<RequestId, Request>,
    accounts: Shares<Arc<str>>,
    /// Shares of the requests within each account that has some.
    account_requests: BTreeMap<Arc<str>, Shares<RequestId>>,
    /// Total work so far, which is the clock for waits that only work can prolong.
    work_done: f64,
    models: Models,
    engines: BTreeMap<EngineId, Engine>,
    states: States,
    /// One at a time: they compete for the same bus and disk, and each changes what the next should be.
    operation: Option<Operation>,
    /// The request for which the latest restore began.
    restored_for: Option<RequestId>,
    is_closing: bool,
    /// Source of ids, and of the order of uses.
    clock: u64,
    revision: u64,
}

impl Scheduler {
    /// Creates a scheduler without models or states.
    pub fn new(limits: Limits) -> Self {
        Self {
            queued_max: limits.queued_max,
            requests: BTreeMap::new(),
            accounts: Shares::default(),
            account_requests: BTreeMap::new(),
            work_done: 0.0,
            models: Models { budget_bytes: limits.ram_bytes, all: BTreeMap::new() },
            engines: BTreeMap::new(),
            states: States::new(limits.cache),
            operation: None,
            restored_for: None,
            is_closing: false,
            clock: 0,
            revision: 0,
        }
    }

    /// A number that changes whenever an output may have. Most tokens leave it as it is.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    fn next_id(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Adds a request. The driver must later [`release`](Self::release) it.
    ///
    /// # Errors
    /// If its model can never be loaded.
    pub fn submit(&mut self, submission: Submission) -> Result<RequestId, ExceedsBudget> {
        submission.model.check_fits(self.models.budget_bytes)?;
        let id = RequestId(self.next_id());
        let account = &submission.account;
        self.accounts.join(Arc::clone(account), submission.weight);
        self.account_requests.entry(Arc::clone(account)).or_default().join(id, 1);
        let request = Request {
            submission,
            phase: Phase::Waiting,
            has_started: false,
            waiting_since: self.work_done,
            paused_at: 0,
            pauses: 0,
            was_preempted: false,
            overflowed_at: 0,
            is_erased: false,
        };
        self.requests.insert(id, request);
        self.schedule();
        Ok(id)
    }

    /// Returns what to do with a request; `Rejected` for one that was released.
    pub fn status(&self, id: RequestId) -> Status {
        match self.requests.get(&id).map(|it| &it.phase) {
            Some(Phase::Waiting) => Status::Waiting,
            Some(Phase::Preparing) => Status::Preparing,
            Some(Phase::Queued { .. }) => Status::Queued,
            Some(Phase::Running(start)) => Status::Running(*start),
            Some(Phase::Rejected) | None => Status::Rejected,
        }
    }

    /// Number of requests that are ahead of this one for the same model; `None` unless it waits.
    pub fn position(&self, id: RequestId) -> Option<usize> {
        let model = |id: &RequestId| self.requests.get(id).map(|it| it.submission.model.id);
        self.waiting_order().iter().filter(|it| model(it) == model(&id)).position(|it| *it == id)
    }

    /// Whether the present operation restores a state for this request.
    pub fn is_restoring(&self, id: RequestId) -> bool {
        matches!(self.operation, Some(Operation::Restore { .. })) && self.restored_for == Some(id)
    }

    /// Returns the use of a model's engine; `None` if it has none.
    pub fn slot_usage(&self, model: ModelId) -> Option<SlotUsage> {
        self.engines.values().find(|it| it.model == model).map(Engine::usage)
    }

    /// Number of requests that wait for memory or for a slot.
    pub fn queued_count(&self) -> usize {
        self.requests.values().filter(|it| it.is_waiting()).count()
    }

    /// Queues a prepared request for a slot of `engine`.
    pub fn enqueue(&mut self, id: RequestId, engine: EngineId, prompt: Prompt) {
        let Some(request) = self.requests.get(&id) else { return };
        let account = &request.submission.account;
        let owner = self.engines.get(&engine);
        let in_slot =
            owner.and_then(|it| it.longest_prefix(account, &prompt.tokens)).map_or(0, |it| it.1);
        let format = owner.and_then(|it| it.spec.state_format.as_ref());
        let saved = format.and_then(|it| self.states.longest_prefix(it, account, &prompt.tokens));
        let saved = saved.filter(|(_, shared)| *shared > in_slot);
        let (state_size, cached) =
            saved.map_or((0, in_slot), |(it, shared)| (it.conversation.size, shared));
        let uncached = prompt.length.saturating_sub(cached);
        self.set_phase(id, Phase::Queued { engine, prompt, uncached, state_size });
        self.schedule();
    }

    /// Makes a request wait again, with its place in the fair order, after its run was stopped or its engine exited.
    pub fn requeue(&mut self, id: RequestId) {
        if matches!(self.status(id), Status::Running(_) | Status::Queued) {
            self.stop_runs_of(id);
            self.set_phase(id, Phase::Waiting);
            self.schedule();
        }
    }

    /// Removes a request. If it is running, its slot stays taken until [`end_run`](Self::end_run).
    pub fn release(&mut self, id: RequestId) {
        let Some(Request { submission, .. }) = self.requests.remove(&id) else { return };
        self.stop_runs_of(id);
        self.forget_paused_prefill(id);
        if let Some(shares) = self.account_requests.get_mut(&submission.account) {
            shares.remove(&id);
            if shares.is_idle() {
                self.account_requests.remove(&submission.account);
                self.accounts.leave(&submission.account);
            }
        }
        self.schedule();
    }

    /// Whether the driver must stop a run in the engine, and then call [`end_run`](Self::end_run).
    pub fn is_stopping(&self, run: RunId) -> bool {
        let mut runs = self.engines.values().flat_map(|it| &it.slots).flat_map(|it| &it.run);
        runs.any(|it| it.start.run == run && it.is_stopping)
    }

    /// Records the progress of a run, and charges its account.
    pub fn record(&mut self, run: RunId, progress: Progress) {
        let Some(run) = slot_of(&mut self.engines, run).and_then(|it| it.run.as_mut()) else {
            return;
        };
        let work = match progress {
            Progress::Prefill { length, processed } => {
                // The first report says what was reused.
                let before = if run.has_reported { run.prefilled } else { processed };
                self.states.dropped +=
                    u64::from(run.is_restored && before == 0 && !run.has_reported);
                (run.prompt.length, run.prefilled, run.has_reported) = (length, processed, true);
                processed.saturating_sub(before)
            }
            Progress::Token | Progress::UnresumableToken => {
                (run.prefilled, run.generated) = (run.prompt.length, run.generated + 1);
                if progress == Progress::UnresumableToken
                    && run.prompt.interruption == Interruption::Resume
                {
                    run.prompt.interruption = Interruption::Restart;
                }
                DECODE_WORK
            }
            Progress::Encoded(tokens) => tokens,
            Progress::Overflow => {
                if let Some(request) = self.requests.get_mut(&run.request) {
                    request.overflowed_at = run.reserved.max(run.position());
                }
                0
            }
        };
        run.has_overwritten |= run.position() > 0 && progress != Progress::Overflow;
        let (request, generated) = (run.request, run.generated);
        self.charge(request, work);
        if generated.is_multiple_of(RECONSIDER_TOKENS)
            || self.engines.values().any(Engine::is_overflowing)
        {
            self.reconsider();
        }
    }

    /// Reports that a run has failed or is being stopped, though the engine may still work on it.
    pub fn stop_run(&mut self, run: RunId) {
        if let Some(slot) = slot_of(&mut self.engines, run) {
            slot.stop();
            self.schedule();
        }
    }

    /// Frees the slot of a run that the engine no longer works on. What it computed stays there for reuse.
    pub fn end_run(&mut self, run: RunId) {
        let last_use = self.next_id();
        let Some(slot) = slot_of(&mut self.engines, run) else { return };
        let Some(run) = slot.run.take() else { return };
        let size = run.size_when_stopped();
        match &mut slot.conversation {
            Some(conversation) if run.start.may_reuse_cache || run.has_overwritten => {
                conversation.size = size;
            }
            // An encoder leaves nothing.
            _ if size == 0 => slot.conversation = None,
            // The slot may still hold another account's conversation.
            _ => slot.invalidate(),
        }
        (slot.last_use, slot.is_settled, slot.may_checkpoint) = (last_use, false, true);
        self.schedule();
    }

    /// Records whether a model's engine is starting, during which the model is not unloaded.
    pub fn set_loading(&mut self, model: ModelId, is_loading: bool) {
        if let Some(model) = self.models.all.get_mut(&model) {
            model.is_loading = is_loading;
        }
        self.schedule();
    }

    /// Sets whether a model is evicted only after all others.
    pub fn set_pinned(&mut self, model: ModelId, is_pinned: bool) {
        if let Some(model) = self.models.all.get_mut(&model) {
            model.is_pinned = is_pinned;
        }
    }

    /// Adds the engine process of a model, in place of an earlier one. Returns `None` if the model has no memory.
    pub fn attach_engine(&mut self, model: ModelId, mut spec: EngineSpec) -> Option<EngineId> {
        self.models.residency(model).filter(|it| *it != Residency::Reserved)?;
        spec.state_format.take_if(|_| !self.states.is_enabled());
        let id = EngineId(self.next_id());
        let slots = std::iter::repeat_with(Slot::default).take(spec.slots.max(1)).collect();
        self.engines.retain(|_, it| it.model != model);
        self.engines.insert(id, Engine { model, spec, slots, fixed_bytes: 0 });
        self.schedule();
        Some(id)
    }

    /// Removes an engine that has exited. Its runs are over, and its model keeps its memory for a restart.
    pub fn detach_engine(&mut self, engine: EngineId) {
        self.engines.remove(&engine);
        self.schedule();
    }

    /// Begins to unload the selected models among those that no request needs.
    pub fn unload_idle(&mut self, is_selected: impl Fn(ModelId) -> bool) {
        let selected = |id: &ModelId| self.request_count(*id) == 0 && is_selected(*id);
        let selected: Vec<_> = self.models.all.keys().copied().filter(selected).collect();
        selected.into_iter().for_each(|id| self.begin_unloading(id));
        self.reconsider();
    }

    /// Whether a model is on its way out of memory.
    pub fn is_unloading(&self, model: ModelId) -> bool {
        self.models.residency(model) == Some(Residency::Unloading)
    }

    /// Whether a model is in memory and not being unloaded, or has been promised memory.
    pub fn is_staying(&self, model: ModelId) -> bool {
        self.models.residency(model).is_some_and(|it| it != Residency::Unloading)
    }

    /// Number of requests for a model.
    pub fn request_count(&self, model: ModelId) -> usize {
        self.requests.values().filter(|it| it.submission.model.id == model).count()
    }

    /// Whether any request for text has been submitted and not released.
    pub fn is_generating(&self) -> bool {
        self.requests.values().any(|it| it.submission.is_generation)
    }

    /// Main memory of the loaded models, in bytes.
    pub fn resident_bytes(&self) -> u64 {
        self.models.used_bytes()
    }

    /// Adds what an earlier process left on disk, before any engine is attached: its `states`, the least recently used
    /// first, and the bytes that it wrote on the day of `now_ms`, in Unix milliseconds.
    pub fn load_states(&mut self, states: Vec<SavedState>, written_bytes: u64, now_ms: i64) {
        for state in states {
            self.clock = self.clock.max(state.id.0);
            self.states.insert(state);
        }
        (self.states.written_bytes_today, self.states.now_ms) = (written_bytes, now_ms);
    }

    /// Reports the time in Unix milliseconds, and the free disk space that states may still take, which is negative if
    /// they must give some back. Call it after the deletions and before each operation, and about once a minute.
    pub fn tick(&mut self, now_ms: i64, spare_disk_bytes: i64) {
        // This state is in the index, but takes no space yet.
        let unwritten = match &self.operation {
            Some(Operation::Save { state, .. }) if state.tier == StorageTier::Disk => state.bytes,
            _ => 0,
        };
        self.states.tick(now_ms, spare_disk_bytes.saturating_sub_unsigned(unwritten));
        self.schedule();
    }

    /// Forgets the conversations of `account`, or of all accounts, wherever they are, including those that are running.
    /// The saved ones are gone once [`deleted_states`](Self::deleted_states) is empty.
    pub fn erase(&mut self, account: Option<&str>) {
        let is_selected = |owner: &str| account.is_none_or(|it| it == owner);
        self.states.delete(|it| is_selected(&it.conversation.account));
        let slots = self.engines.values_mut().flat_map(|it| &mut it.slots);
        slots
            .filter(|slot| slot.conversation.as_ref().is_some_and(|it| is_selected(&it.account)))
            .for_each(Slot::invalidate);
        for request in self.requests.values_mut() {
            request.is_erased |= is_selected(&request.submission.account);
        }
        self.schedule();
    }

    /// Unloads all models and moves all states to disk, as far as the limits allow.
    pub fn close(&mut self) {
        self.is_closing = true;
        let models: Vec<_> = self.models.all.keys().copied().collect();
        models.into_iter().for_each(|id| self.begin_unloading(id));
        self.schedule();
    }

    /// Whether nothing is left to save after [`close`](Self::close).
    pub fn is_closed(&self) -> bool {
        self.engines.is_empty() && self.operation.is_none() && self.states.deleted.is_empty()
    }

    /// The operation that the driver should carry out, after deleting the [`deleted_states`](Self::deleted_states).
    pub fn operation(&self) -> Option<&Operation> {
        self.operation.as_ref()
    }

    /// The states whose data the driver should delete, if there is any.
    pub fn deleted_states(&self) -> &[StateId] {
        &self.states.deleted
    }

    /// Reports that the first `deleted` of the [`deleted_states`](Self::deleted_states) are gone, and the `outcome` of the
    /// operation if there was one.
    pub fn finish_operation(&mut self, deleted: usize, outcome: Option<Outcome>) {
        self.states.deleted.drain(..deleted.min(self.states.deleted.len()));
        if let Some(outcome) = outcome
            && let Some(operation) = self.operation.take()
        {
            self.apply_outcome(operation, outcome);
        }
        self.schedule();
    }

    /// Returns the size of the saved states.
    pub fn cache_usage(&self) -> CacheUsage {
        self.states.usage()
    }

    /// Makes all decisions that are due, after an input that changes an output in any case.
    fn schedule(&mut self) {
        self.revision += 1;
        self.reconsider();
    }

    fn reconsider(&mut self) {
        let deleted = self.states.deleted.len();
        let order = self.waiting_order();
        self.assign_memory(&order);
        let engines: Vec<_> = self.engines.keys().copied().collect();
        for engine in &engines {
            self.keep_runs_within_cache(*engine);
            self.assign_slots(*engine, &order);
            self.pause_long_prefills(*engine);
        }
        self.shed();
        self.maintain_cache(&engines);
        self.revision += u64::from(self.states.deleted.len() != deleted);
    }

    fn set_phase(&mut self, id: RequestId, phase: Phase) {
        let Some(request) = self.requests.get_mut(&id) else { return };
        if matches!(phase, Phase::Waiting) {
            request.waiting_since = self.work_done;
        }
        request.phase = phase;
        self.revision += 1;
    }

    fn stop_runs_of(&mut self, id: RequestId) {
        let slots = self.engines.values_mut().flat_map(|it| &mut it.slots);
        slots.filter(|it| it.run.as_ref().is_some_and(|it| it.request == id)).for_each(Slot::stop);
        self.revision += 1;
    }

    fn forget_paused_prefill(&mut self, id: RequestId) {
        let slots = self.engines.values_mut().flat_map(|it| &mut it.slots);
        slots.for_each(|it| _ = it.paused_prefill.take_if(|paused| *paused == id));
    }

    fn charge(&mut self, id: RequestId, work: usize) {
        let work = work as f64;
        self.work_done += work;
        let Some(Request { submission, .. }) = self.requests.get(&id) else { return };
        self.accounts.charge(&submission.account, work);
        if let Some(shares) = self.account_requests.get_mut(&submission.account) {
            shares.charge(&id, work);
        }
    }
}

impl Request {
    fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting | Phase::Queued { .. })
    }
}

fn slot_of(engines: &mut BTreeMap<EngineId, Engine>, run: RunId) -> Option<&mut Slot> {
    let mut slots = engines.values_mut().flat_map(|it| &mut it.slots);
    slots.find(|slot| slot.run.as_ref().is_some_and(|it| it.start.run == run))
}
