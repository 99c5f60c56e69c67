//! Decides who runs: the order of the queue, and which runs are paused for others.
//!
//! One comparison serves all of it: the [lead](Scheduler::lead) of one request over another. Between accounts it is the
//! difference of the work that they have received, and within an account that of the requests.

use std::collections::BTreeMap;

use super::cache::Placement;
use super::{Phase, Request, RequestId, Scheduler};
use crate::models::Residency;
use crate::shares::LAG_MAX;
use crate::slots::{Engine, EngineId, Interruption, Run};
use crate::states::{TOKENS_MIN, TRANSFER_SPEEDUP};

/// Lead at which a request gives way to one of another account: 64 generated tokens.
const SLICE: f64 = 1024.0;

/// Lead at which a request gives way to one of its own account. Taking turns only delays the end of all of them, so this
/// is longer than most answers.
const OWN_SLICE: f64 = 12_288.0;

/// A run whose tokens would have to be computed again is preempted only with a lead of this many times as much, so that
/// most of the work stays useful.
const RECOMPUTE_PENALTY: usize = 8;

/// Work of starting a request, apart from its tokens.
pub(super) const START_WORK: usize = 64;

/// Maximum number of pauses in the middle of one answer. Each adds a part to its envelope, which holds 256.
const PAUSES_MAX: usize = 200;

/// Work that a waiting request is expected to need until its first token, as far as that decides the order.
fn prefill_work(request: &Request) -> f64 {
    match request.phase {
        Phase::Queued { uncached, .. } => ((START_WORK + uncached) as f64).min(LAG_MAX),
        _ => START_WORK as f64,
    }
}

impl Scheduler {
    /// Returns the waiting requests in the order in which they would end under fair sharing, counting only their
    /// prefills. So cached conversations and short prompts go first, by a bounded distance.
    pub(super) fn waiting_order(&self) -> Vec<RequestId> {
        let waiting = self.requests.iter().filter(|(_, it)| it.is_waiting());
        let mut order: Vec<_> =
            waiting.map(|(id, it)| (self.request_service(*id) + prefill_work(it), *id)).collect();
        let sort = |order: &mut [(f64, RequestId)]| order.sort_by(|a, b| a.0.total_cmp(&b.0));
        sort(&mut order);
        let mut finishes = BTreeMap::new();
        for (key, id) in &mut order {
            let request = &self.requests[id];
            let account = &request.submission.account;
            let finish = finishes.entry(account).or_insert_with(|| self.accounts.service(account));
            *finish += prefill_work(request) / f64::from(request.submission.weight.max(1));
            *key = *finish;
        }
        sort(&mut order);
        order.into_iter().map(|(_, id)| id).collect()
    }

    fn request_service(&self, id: RequestId) -> f64 {
        let account = &self.requests[&id].submission.account;
        self.account_requests.get(account).map_or(0.0, |it| it.service(&id))
    }

    /// Returns how much more work `request` has received than `other`, and whether both are of the same account.
    fn lead(&self, request: RequestId, other: RequestId) -> (f64, bool) {
        let [own, theirs] = [request, other].map(|id| &self.requests[&id].submission.account);
        match own == theirs {
            true => (self.request_service(request) - self.request_service(other), true),
            false => (self.accounts.service(own) - self.accounts.service(theirs), false),
        }
    }

    /// Whether `run` is ahead of the request `other` by a time slice, plus the `work` of exchanging them.
    fn must_give_way(&self, run: &Run, other: RequestId, work: f64) -> bool {
        let (lead, is_same_account) = self.lead(run.request, other);
        let slice = match () {
            // It takes a slice to stop, and pausing it changes no answer.
            () if run.is_long_prefill() => -SLICE / 4.0,
            () if is_same_account => OWN_SLICE,
            () if self.requests[&other].has_started => SLICE,
            // Somebody is waiting for a first token.
            () => SLICE / 2.0,
        };
        lead > work + slice
    }

    /// Starts the queued requests of an engine in `order`, or makes space for the first that cannot start.
    pub(super) fn assign_slots(&mut self, engine: EngineId, order: &[RequestId]) {
        let mut blocked = None;
        let mut held_accounts = Vec::new();
        for id in order.iter().copied() {
            let Phase::Queued { engine: wanted, uncached, .. } = self.requests[&id].phase else {
                continue;
            };
            let account = &self.requests[&id].submission.account;
            if wanted != engine || held_accounts.contains(account) {
                continue;
            }
            // During a prefill, the other slots get one token per batch. So it waits until they have had their share.
            let is_behind = |run: &Run| self.lead(id, run.request).0 > -SLICE;
            let owner = &self.engines[&engine];
            if uncached > owner.spec.batch_tokens && owner.active_runs().any(is_behind) {
                // Its account's other requests would keep the account ahead, and so this one waiting.
                held_accounts.push(account.clone());
                continue;
            }
            if blocked.is_some_and(|blocked| !self.may_overtake(engine, id, blocked)) {
                continue;
            }
            match self.place(engine, id) {
                Placement::Started => {}
                Placement::InProgress => return,
                Placement::Full { tokens } if blocked.is_none() => {
                    if self.try_preempt(engine, id, tokens) {
                        return;
                    }
                    blocked = Some((id, tokens));
                }
                Placement::Full { .. } => {}
            }
        }
    }

    /// Whether a queued request may start before the one that is `blocked` for want of a slot or of `tokens` of cache.
    fn may_overtake(
        &self,
        engine: EngineId,
        id: RequestId,
        (blocked, tokens): (RequestId, usize),
    ) -> bool {
        let (engine, request) = (&self.engines[&engine], &self.requests[&id]);
        let [Phase::Queued { prompt, .. }, Phase::Queued { prompt: blocked_prompt, .. }] =
            [&request.phase, &self.requests[&blocked].phase]
        else {
            return false;
        };
        // Backfilling: the blocked request still fits as soon as the older ones have ended.
        let younger = engine.active_runs().filter(|it| it.request > blocked);
        let tokens = tokens + engine.reservation(prompt, request.overflowed_at);
        let is_harmless = younger.clone().count() + 2 <= engine.slots.len()
            && prompt.interruption != Interruption::Never
            && engine.fits(blocked_prompt, tokens, younger);
        // The blocked request may be waiting for the slot of a paused prefill.
        let is_paused_prefill = engine.slots.iter().any(|it| it.paused_prefill == Some(id));
        is_harmless || is_paused_prefill || self.lead(id, blocked).0 <= SLICE
    }

    /// Pauses the runs that are furthest ahead of a queued request, if that frees a slot and `tokens` of cache for it.
    fn try_preempt(&mut self, engine_id: EngineId, id: RequestId, tokens: usize) -> bool {
        let engine = &self.engines[&engine_id];
        let Phase::Queued { prompt, .. } = &self.requests[&id].phase else { return false };
        let swap_work = |run: &Run| {
            let work = match self.can_save(engine, run.position()) {
                true => (run.position() + tokens) / TRANSFER_SPEEDUP,
                false => run.position() * RECOMPUTE_PENALTY,
            };
            // With a lead of less than this prefill, the run would be first in the queue again and take its place back.
            prefill_work(&self.requests[&id]).max(work as f64)
        };
        let mut candidates: Vec<_> = engine
            .active_runs()
            .filter(|it| self.can_preempt(engine, it) && self.must_give_way(it, id, swap_work(it)))
            .collect();
        // Between runs of one account, the one that has had the most.
        let rank = |run: &Run| (self.lead(run.request, id).0, self.request_service(run.request));
        candidates
            .sort_by(|a, b| rank(b).partial_cmp(&rank(a)).unwrap_or(std::cmp::Ordering::Equal));
        let candidates: Vec<_> = candidates.into_iter().map(|it| it.request).collect();
        let frees_enough = |victims: &&[RequestId]| {
            engine.fits(
                prompt,
                tokens,
                engine.active_runs().filter(|it| !victims.contains(&it.request)),
            )
        };
        let victims = (1..=candidates.len()).map(|count| &candidates[..count]).find(frees_enough);
        victims.into_iter().flatten().for_each(|victim| self.preempt(engine_id, *victim));
        victims.is_some()
    }

    /// Pauses the long prefills that are ahead of another run. llama.cpp fills its batches in the order of the slots, so
    /// a prefill would otherwise hold up everything else until its end.
    pub(super) fn pause_long_prefills(&mut self, engine: EngineId) {
        let runs = || self.engines[&engine].active_runs();
        // Two prefills take turns less often than a prefill and an answer.
        let is_ahead = |run: &Run| {
            let mut others = runs().filter(|other| other.request != run.request);
            others.any(|other| {
                self.must_give_way(
                    run,
                    other.request,
                    if other.is_long_prefill() { SLICE } else { 0.0 },
                )
            })
        };
        let ahead = runs().filter(|it| it.is_long_prefill() && self.can_pause(it) && is_ahead(it));
        for (id, slot) in ahead.map(|it| (it.request, it.start.slot)).collect::<Vec<_>>() {
            self.pause(engine, id);
            self.engines.entry(engine).and_modify(|it| it.slots[slot].paused_prefill = Some(id));
        }
    }

    /// Stops the youngest runs, first of those that can be resumed, until the rest fit in the KV cache, as vLLM does
    /// (Kwon et al., SOSP 2023, section 4.5).
    pub(super) fn keep_runs_within_cache(&mut self, engine_id: EngineId) {
        loop {
            let engine = &self.engines[&engine_id];
            let stoppable = engine
                .active_runs()
                .filter(|it| it.prompt.interruption != Interruption::Never || it.generated == 0);
            let youngest = stoppable
                .max_by_key(|it| (it.prompt.interruption == Interruption::Resume, it.request));
            let Some(run) = youngest.filter(|_| engine.is_overflowing()) else { return };
            let (id, size) = (run.request, engine.claimed(run));
            self.requests.entry(id).and_modify(|it| it.overflowed_at = size);
            self.pause(engine_id, id);
        }
    }

    /// Whether a run can give up its slot. If its tokens cannot be saved it does so only once, or it might never end.
    pub(super) fn can_preempt(&self, engine: &Engine, run: &Run) -> bool {
        self.can_pause(run)
            && (self.can_save(engine, run.position()) || !self.requests[&run.request].was_preempted)
    }

    pub(super) fn preempt(&mut self, engine: EngineId, id: RequestId) {
        self.requests.entry(id).and_modify(|it| it.was_preempted = true);
        self.pause(engine, id);
    }

    /// Whether a run can be stopped without losing anything, and has got further than when it was stopped last.
    fn can_pause(&self, run: &Run) -> bool {
        let request = &self.requests[&run.request];
        let is_resumable = match run.generated {
            // A last batch may already have produced the first token.
            0 => run.is_long_prefill(),
            _ => run.prompt.interruption == Interruption::Resume && request.pauses < PAUSES_MAX,
        };
        let has_advanced =
            request.paused_at == 0 || run.position() > request.paused_at + TOKENS_MIN;
        is_resumable && has_advanced && !request.is_erased
    }

    fn pause(&mut self, engine: EngineId, id: RequestId) {
        let run = self.engines[&engine].active_runs().find(|it| it.request == id);
        if let Some((run, request)) = run.zip(self.requests.get_mut(&id)) {
            request.paused_at = request.paused_at.max(run.position()).max(1);
            request.pauses += usize::from(run.generated > 0);
        }
        self.stop_runs_of(id);
    }

    /// Rejects the newest requests of the accounts with the most, until the queue is within its limit.
    pub(super) fn shed(&mut self) {
        for is_generation in [true, false] {
            while self.requests.len() > self.queued_max {
                let mut accounts = BTreeMap::<_, (usize, RequestId)>::new();
                for (id, request) in &self.requests {
                    if request.submission.is_generation == is_generation
                        && self.is_sheddable(*id, request)
                    {
                        let entry = accounts.entry(&request.submission.account).or_insert((0, *id));
                        *entry = (entry.0 + 1, *id);
                    }
                }
                let count: usize = accounts.values().map(|it| it.0).sum();
                let Some((_, newest)) = accounts.into_values().max() else { break };
                if count <= self.queued_max {
                    break;
                }
                self.set_phase(newest, Phase::Rejected);
            }
        }
    }

    /// Whether a request waits for its first turn, and not merely for its memory or its slot to be made ready.
    fn is_sheddable(&self, id: RequestId, request: &Request) -> bool {
        let is_blocked = match &request.phase {
            Phase::Waiting => {
                let model = request.submission.model.id;
                self.models.residency(model) != Some(Residency::Reserved)
                    || self.requests.range(..id).any(|(_, it)| it.submission.model.id == model)
            }
            Phase::Queued { engine, prompt, .. } => self.engines.get(engine).is_some_and(|it| {
                !it.fits(prompt, it.reservation(prompt, request.overflowed_at), it.active_runs())
                    || self.operation.is_none()
            }),
            _ => false,
        };
        is_blocked && !request.has_started
    }
}
