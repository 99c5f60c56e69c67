//! Simulated clients, engines and storage around a [`Scheduler`], in simulated time.
//!
//! The engines behave as llama.cpp was measured to: batches are filled in slot order, a stop takes effect late, and a
//! slot reuses whatever prefix it is allowed to. They panic if the scheduler breaks a rule.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bizra_gateway::{
    EngineId, EngineSpec, Interruption, Limits, ModelId, ModelSpec, Operation, Outcome, Progress,
    Prompt, RequestId, Scheduler, Start, StateId, Status, Submission,
};

/// Speeds of a mid-sized model on one consumer GPU, in seconds per token, step, byte and load.
const PREFILL_S: f64 = 1.0 / 2000.0;
const DECODE_STEP_S: f64 = 1.0 / 40.0;
const MEMORY_BYTE_S: f64 = 1.0 / 8e9;
const DISK_BYTE_S: f64 = 1.0 / 1.5e9;
const LOAD_S: f64 = 5.0;

/// One request of a client.
#[derive(Clone, Debug)]
pub(crate) struct Turn {
    /// Seconds between the end of the previous answer and this request.
    pub(crate) pause_s: f64,
    /// Tokens kept from the previous prompt, and tokens added to them.
    pub(crate) repeated: usize,
    pub(crate) new: usize,
    pub(crate) output: usize,
    pub(crate) interruption: Interruption,
    /// Seconds after which the client gives up.
    pub(crate) timeout_s: f64,
}

impl Turn {
    pub(crate) fn new(pause_s: f64, repeated: usize, new: usize, output: usize) -> Self {
        let (interruption, timeout_s) = (Interruption::Resume, f64::INFINITY);
        Self { pause_s, repeated, new, output, interruption, timeout_s }
    }
}

/// A conversation, and what its client has seen.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) submission: Submission,
    pub(crate) turns: VecDeque<Turn>,
    tokens: Vec<u32>,
    idle_since_s: f64,
    request: Option<Request>,
    /// Time to the first token and to the end of each answer, in seconds.
    pub(crate) answers: Vec<(f64, f64)>,
    pub(crate) rejected: usize,
    pub(crate) generated: usize,
}

#[derive(Debug)]
struct Request {
    id: RequestId,
    turn: Turn,
    sent_s: f64,
    first_token_s: Option<f64>,
    generated: usize,
    /// The latest run that an engine has taken.
    start: Option<Start>,
}

impl Client {
    pub(crate) fn new(submission: Submission, turns: impl IntoIterator<Item = Turn>) -> Self {
        Self {
            submission,
            turns: turns.into_iter().collect(),
            tokens: Vec::new(),
            idle_since_s: 0.0,
            request: None,
            answers: Vec::new(),
            rejected: 0,
            generated: 0,
        }
    }
}

/// A KV cache, with the account whose tokens it really holds.
#[derive(Clone, Debug, Default)]
struct Cache {
    account: Arc<str>,
    tokens: Vec<u32>,
}

#[derive(Debug)]
struct Run {
    client: usize,
    start: Start,
    prompt: Vec<u32>,
    remaining: usize,
    /// Whether it has run for one step since it was told to stop.
    has_overrun: bool,
}

#[derive(Debug)]
struct Engine {
    id: EngineId,
    model: ModelSpec,
    slots: Vec<(Cache, Option<Run>)>,
}

#[derive(Debug)]
pub(crate) struct World {
    pub(crate) scheduler: Scheduler,
    pub(crate) clients: Vec<Client>,
    limits: Limits,
    spec: EngineSpec,
    engines: BTreeMap<ModelId, Engine>,
    states: BTreeMap<StateId, Cache>,
    files: BTreeMap<StateId, u64>,
    /// Disk space that the files may take.
    pub(crate) disk_bytes: i64,
    /// End of the spill that runs in the background.
    spill_end_s: Option<f64>,
    /// Every n-th operation fails; 0 for none.
    pub(crate) failure_period: usize,
    operations: usize,
    next_token: u32,
    pub(crate) now_s: f64,
    pub(crate) loads: usize,
    pub(crate) starts: usize,
    pub(crate) prompt_tokens: usize,
    pub(crate) prefilled_tokens: usize,
    pub(crate) written_bytes: u64,
}

impl World {
    pub(crate) fn new(limits: Limits, spec: EngineSpec, clients: Vec<Client>) -> Self {
        Self {
            scheduler: Scheduler::new(limits),
            clients,
            limits,
            spec,
            engines: BTreeMap::new(),
            states: BTreeMap::new(),
            files: BTreeMap::new(),
            disk_bytes: i64::MAX,
            spill_end_s: None,
            failure_period: 0,
            operations: 0,
            next_token: 0,
            now_s: 0.0,
            loads: 0,
            starts: 0,
            prompt_tokens: 0,
            prefilled_tokens: 0,
            written_bytes: 0,
        }
    }

    /// Runs until `end_s` or until all clients are done, and returns whether they are.
    pub(crate) fn run_until(&mut self, end_s: f64) -> bool {
        while self.now_s < end_s {
            (0..self.clients.len()).for_each(|index| self.step_client(index));
            let models: Vec<_> = self.engines.keys().copied().collect();
            let engine_s: f64 = models.into_iter().map(|it| self.step_engine(it)).sum();
            let busy_s = engine_s + self.step_operation();
            self.now_s += if busy_s > 0.0 { busy_s } else { DECODE_STEP_S };
            let is_idle = |it: &Client| it.request.is_none() && it.turns.is_empty();
            let is_operating =
                self.scheduler.operation().is_some() || !self.scheduler.deleted_states().is_empty();
            if self.clients.iter().all(is_idle) && !is_operating {
                return true;
            }
        }
        false
    }

    /// Kills all engines.
    pub(crate) fn crash(&mut self) {
        for engine in std::mem::take(&mut self.engines).into_values() {
            self.scheduler.detach_engine(engine.id);
            let runs = engine.slots.into_iter().flat_map(|(_, run)| run);
            runs.for_each(|run| self.interrupt(&run));
        }
        // Those that were given a slot, and had yet to start in it.
        for request in self.clients.iter().flat_map(|it| &it.request) {
            self.scheduler.requeue(request.id);
        }
    }

    /// Whether a slot or a saved state holds tokens of `account`.
    pub(crate) fn holds_tokens_of(&self, account: &str) -> bool {
        let slots = self.engines.values().flat_map(|it| &it.slots).map(|(cache, _)| cache);
        slots.chain(self.states.values()).any(|it| *it.account == *account && !it.tokens.is_empty())
    }

    fn step_client(&mut self, index: usize) {
        let client = &mut self.clients[index];
        let Some(request) = &mut client.request else {
            let is_due = |turn: &mut Turn| client.idle_since_s + turn.pause_s <= self.now_s;
            let Some(turn) = client.turns.pop_front_if(is_due) else { return };
            client.tokens.truncate(turn.repeated);
            client.tokens.extend(self.next_token..self.next_token + turn.new as u32);
            self.next_token += turn.new as u32;
            self.prompt_tokens += client.tokens.len();
            let id = self.scheduler.submit(client.submission.clone()).unwrap();
            let (sent_s, first_token_s) = (self.now_s, None);
            client.request =
                Some(Request { id, turn, sent_s, first_token_s, generated: 0, start: None });
            return self.step_client(index);
        };
        let (id, model) = (request.id, client.submission.model);
        let prompt = || {
            let answer = std::iter::repeat_n(u32::MAX, request.generated);
            client.tokens.iter().copied().chain(answer).collect::<Vec<_>>()
        };
        match self.scheduler.status(id) {
            Status::Running(start) if request.start != Some(start) => {
                let (prompt, remaining) = (prompt(), request.turn.output - request.generated);
                request.start = Some(start);
                self.starts += 1;
                let (cache, run) = &mut self.engines.get_mut(&model.id).unwrap().slots[start.slot];
                assert!(run.is_none(), "a slot was assigned twice");
                let account = &client.submission.account;
                let is_foreign = cache.account != *account && !cache.tokens.is_empty();
                assert!(
                    !(start.may_reuse_cache && is_foreign),
                    "another account's cache is reused"
                );
                let pairs = cache.tokens.iter().zip(&prompt[..prompt.len() - 1]);
                let processed = pairs.take_while(|(a, b)| start.may_reuse_cache && a == b).count();
                cache.tokens.truncate(processed);
                cache.account = Arc::clone(account);
                self.scheduler
                    .record(start.run, Progress::Prefill { length: prompt.len(), processed });
                *run = Some(Run { client: index, start, prompt, remaining, has_overrun: false });
            }
            Status::Rejected => {
                client.rejected += 1;
                self.end_request(index);
            }
            _ if self.now_s - request.sent_s > request.turn.timeout_s => self.end_request(index),
            Status::Preparing => {
                let max_tokens = request.turn.output - request.generated;
                let prompt = Prompt::new(prompt(), max_tokens, request.turn.interruption);
                let engine = self.load(model);
                self.scheduler.enqueue(id, engine, prompt);
            }
            _ => {}
        }
    }

    fn end_request(&mut self, index: usize) {
        let client = &mut self.clients[index];
        client.idle_since_s = self.now_s;
        self.scheduler.release(client.request.take().unwrap().id);
    }

    fn load(&mut self, model: ModelSpec) -> EngineId {
        if !self.engines.contains_key(&model.id) {
            let id = self.scheduler.attach_engine(model.id, self.spec.clone()).unwrap();
            let slots = (0..self.spec.slots).map(|_| Default::default()).collect();
            self.engines.insert(model.id, Engine { id, model, slots });
            self.loads += 1;
            self.now_s += LOAD_S;
            let sum = |size: fn(&ModelSpec) -> u64| {
                self.engines.values().map(|it| size(&it.model)).sum::<u64>()
            };
            assert!(
                sum(|it| it.ram_bytes) <= self.limits.ram_bytes,
                "main memory is overcommitted"
            );
            assert!(sum(|it| it.gpu_permille) <= 1000, "the GPU is overcommitted");
            assert_eq!(self.engines.values().filter(|it| it.model.file == model.file).count(), 1);
        }
        self.engines[&model.id].id
    }

    /// Requeues the request of a run that has stopped, unless its client has left.
    fn interrupt(&mut self, run: &Run) {
        let request = self.clients[run.client].request.as_mut();
        let Some(request) = request.filter(|it| it.start == Some(run.start)) else { return };
        if request.turn.interruption != Interruption::Resume {
            request.generated = 0;
        }
        self.scheduler.requeue(request.id);
    }

    /// Runs one batch, and returns its duration in seconds.
    fn step_engine(&mut self, model: ModelId) -> f64 {
        let mut engine = self.engines.remove(&model).unwrap();
        let (mut batch, mut is_decoding) = (0, false);
        for (cache, slot) in &mut engine.slots {
            let Some(run) = slot else { continue };
            let id = run.start.run;
            let is_stopping = self.scheduler.is_stopping(id);
            if is_stopping && std::mem::replace(&mut run.has_overrun, true) {
                let request = self.clients[run.client].request.as_ref();
                let was_cut = |it: &Request| {
                    it.start == Some(run.start)
                        && it.generated > 0
                        && it.turn.interruption == Interruption::Never
                };
                assert!(
                    !request.is_some_and(was_cut),
                    "an answer that cannot be stopped was stopped"
                );
                self.interrupt(run);
                *slot = None;
                self.scheduler.end_run(id);
            } else if let Some(unread @ [_, ..]) = run.prompt.get(cache.tokens.len()..) {
                let count = unread.len().min(self.spec.batch_tokens - batch);
                cache.tokens.extend(&unread[..count]);
                batch += count;
                let (length, processed) = (run.prompt.len(), cache.tokens.len());
                self.scheduler.record(id, Progress::Prefill { length, processed });
            } else {
                cache.tokens.push(u32::MAX);
                is_decoding = true;
                if is_stopping {
                    continue;
                }
                self.scheduler.record(id, Progress::Token);
                run.remaining -= 1;
                let (index, client) = (run.client, &mut self.clients[run.client]);
                let request = client.request.as_mut().unwrap();
                let waited_s = self.now_s - request.sent_s;
                let first_token_s = *request.first_token_s.get_or_insert(waited_s);
                request.generated += 1;
                client.generated += 1;
                if run.remaining == 0 {
                    client.answers.push((first_token_s, waited_s));
                    *slot = None;
                    self.scheduler.end_run(id);
                    self.end_request(index);
                }
            }
        }
        let running = engine.slots.iter().filter(|(_, run)| run.is_some());
        let used: usize = running.map(|(cache, _)| cache.tokens.len()).sum();
        assert!(used <= self.spec.capacity, "the KV cache overflows: {used}");
        // As llama.cpp does if the scheduler is late: empty the lowest idle slot.
        while engine.slots.iter().map(|it| it.0.tokens.len()).sum::<usize>() > self.spec.capacity {
            let idle = engine.slots.iter_mut().find(|it| it.1.is_none() && !it.0.tokens.is_empty());
            idle.unwrap().0 = Cache::default();
        }
        self.engines.insert(model, engine);
        self.prefilled_tokens += batch;
        batch as f64 * PREFILL_S + if is_decoding { DECODE_STEP_S } else { 0.0 }
    }

    /// Carries out the scheduler's operation, and returns for how many seconds that stalls the engines.
    fn step_operation(&mut self) -> f64 {
        let (operation, deleted) =
            (self.scheduler.operation().cloned(), self.scheduler.deleted_states());
        if let Some(Operation::Spill(state)) = &operation {
            let end_s = self.now_s + state.bytes as f64 * DISK_BYTE_S;
            if self.now_s < *self.spill_end_s.get_or_insert(end_s) {
                return 0.0;
            }
        }
        if operation.is_none() && deleted.is_empty() {
            return 0.0;
        }
        self.spill_end_s = None;
        self.states.retain(|id, _| !deleted.contains(id));
        self.files.retain(|id, _| !deleted.contains(id));
        let deleted = deleted.len();
        self.tick();
        self.operations += 1;
        let fails = self.operations.is_multiple_of(self.failure_period);
        let (outcome, stall_s) = operation.map(|it| self.operate(it, fails)).unzip();
        self.scheduler.finish_operation(deleted, outcome);
        let (usage, limits) = (self.scheduler.cache_usage(), self.limits.cache);
        assert!(usage.disk_bytes <= limits.disk_bytes, "{usage:?}");
        stall_s.unwrap_or(0.0) + f64::MIN_POSITIVE
    }

    pub(crate) fn tick(&mut self) {
        self.scheduler
            .tick((self.now_s * 1000.0) as i64, self.disk_bytes - self.file_bytes() as i64);
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.files.values().sum()
    }

    fn write(&mut self, id: StateId, bytes: u64) {
        self.written_bytes += bytes;
        self.files.insert(id, bytes);
    }

    fn operate(&mut self, operation: Operation, fails: bool) -> (Outcome, f64) {
        let (engine, slot, state) = match &operation {
            Operation::Unload(model) => {
                let slots = self.engines.remove(model).into_iter().flat_map(|it| it.slots);
                assert!(slots.into_iter().all(|it| it.1.is_none()), "a model in use was unloaded");
                return (Outcome::Done, 0.0);
            }
            Operation::Spill(_) if fails => return (Outcome::Failed, 0.0),
            Operation::Spill(state) => {
                assert!(state.conversation.may_persist);
                self.write(state.id, state.bytes);
                return (Outcome::Done, 0.0);
            }
            Operation::Erase { engine, slot } => (*engine, *slot, None),
            Operation::Save { engine, slot, state }
            | Operation::Restore { engine, slot, state } => (*engine, *slot, Some(state)),
        };
        let Some(engine) = self.engines.values_mut().find(|it| it.id == engine) else {
            return (Outcome::EngineExited, 0.0);
        };
        let (cache, run) = &mut engine.slots[slot];
        assert!(run.is_none(), "an operation on a busy slot");
        let Some(state) = state else {
            *cache = Cache::default();
            return (Outcome::Done, 0.0);
        };
        let is_on_disk = state.tier == bizra_gateway::StorageTier::Disk;
        let stall_s = state.bytes as f64 * if is_on_disk { DISK_BYTE_S } else { MEMORY_BYTE_S };
        if fails {
            return (Outcome::Failed, stall_s);
        }
        if let Operation::Restore { .. } = operation {
            assert!(cache.tokens.is_empty(), "a restore into a used slot");
            let Some(saved) = self.states.get(&state.id) else { return (Outcome::Failed, 0.0) };
            cache.clone_from(saved);
            return (Outcome::Done, stall_s);
        }
        let tokens = cache.tokens.len();
        assert!(
            tokens == 0 || cache.account == state.conversation.account,
            "saved for another account"
        );
        assert!(state.conversation.may_persist || !is_on_disk);
        let bytes = tokens as u64 * self.spec.bytes_per_token;
        self.states.insert(state.id, cache.clone());
        if is_on_disk {
            self.write(state.id, bytes);
        }
        (Outcome::Saved { tokens, bytes }, stall_s)
    }
}
