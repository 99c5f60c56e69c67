//! Decides which models get memory. Requests for a loaded model go first, until others have waited for a time slice.

use super::{Operation, Phase, RequestId, Scheduler};
use crate::models::{Model, ModelId, ModelSpec, Residency};

/// Work that a busy model does before it has to leave for a waiting one: 4,096 generated tokens, which take a minute or
/// so on a GPU. A swap takes several seconds.
const MODEL_SLICE: f64 = 65_536.0;

/// Maximum number of requests that one engine tokenizes at once. llama.cpp has few HTTP threads, and its health check
/// needs one of them.
const PREPARING_MAX: usize = 4;

impl Scheduler {
    pub(super) fn assign_memory(&mut self, order: &[RequestId]) {
        // A reservation ends with its requests.
        let unwanted = |it: &&Model| {
            it.residency == Residency::Reserved && self.request_count(it.spec.id) == 0
        };
        let unwanted: Vec<_> =
            self.models.all.values().filter(unwanted).map(|it| it.spec.id).collect();
        unwanted.into_iter().for_each(|id| self.begin_unloading(id));

        let mut is_memory_promised = self.is_closing;
        for id in order {
            let request = &self.requests[id];
            let spec = request.submission.model;
            if matches!(request.phase, Phase::Waiting)
                && !is_memory_promised
                && self.models.residency(spec.id).is_none()
            {
                let is_overdue = self.work_done - request.waiting_since > MODEL_SLICE;
                // Otherwise small models could keep taking the memory that a large one waits for.
                is_memory_promised = !self.try_reserve(spec, is_overdue) && is_overdue;
            }
        }
        self.models.promote_reserved(self.work_done);
        self.states.set_free_memory(self.models.budget_bytes.saturating_sub(self.resident_bytes()));

        for id in order {
            let model = self.requests[id].submission.model.id;
            let is_resident = self.models.residency(model) == Some(Residency::Resident);
            if let Phase::Queued { engine, .. } = self.requests[id].phase
                && !(is_resident && self.engines.contains_key(&engine))
            {
                self.set_phase(*id, Phase::Waiting);
            }
            if matches!(self.requests[id].phase, Phase::Waiting)
                && is_resident
                && self.preparing_count(model) < PREPARING_MAX
            {
                self.set_phase(*id, Phase::Preparing);
                let now = self.next_id();
                self.models.all.entry(model).and_modify(|it| it.last_use = now);
            }
        }
        self.continue_unloading();
    }

    /// Reserves memory for a model, unless that takes it from a busy model which may keep it.
    fn try_reserve(&mut self, spec: ModelSpec, is_overdue: bool) -> bool {
        let victims = self.models.victims(&spec, |id| self.is_needed(id));
        let must_leave = |id: &ModelId| {
            let model = &self.models.all[id];
            let has_had_slice = model.residency == Residency::Resident
                && self.work_done - model.resident_since > MODEL_SLICE;
            !self.is_needed(*id) || is_overdue && has_had_slice
        };
        if !victims.iter().all(must_leave) {
            return false;
        }
        victims.into_iter().for_each(|id| self.begin_unloading(id));
        let model = Model {
            spec,
            residency: Residency::Reserved,
            is_loading: false,
            is_pinned: false,
            last_use: self.next_id(),
            resident_since: self.work_done,
        };
        self.models.all.insert(spec.id, model);
        true
    }

    /// Whether a request needs the model now or is waiting for it. One whose client is still reading its end does not.
    fn is_needed(&self, model: ModelId) -> bool {
        let mut requests = self.requests.values().filter(|it| it.submission.model.id == model);
        self.is_in_use(model) || requests.any(|it| it.is_waiting())
    }

    fn is_in_use(&self, model: ModelId) -> bool {
        let mut slots =
            self.engines.values().filter(|it| it.model == model).flat_map(|it| &it.slots);
        slots.any(|it| it.run.is_some())
            || self.preparing_count(model) > 0
            || self.models.all.get(&model).is_some_and(|it| it.is_loading)
    }

    fn preparing_count(&self, model: ModelId) -> usize {
        let requests = self.requests.values().filter(|it| it.submission.model.id == model);
        requests.filter(|it| matches!(it.phase, Phase::Preparing)).count()
    }

    pub(super) fn begin_unloading(&mut self, id: ModelId) {
        let Some(model) = self.models.all.get_mut(&id) else { return };
        match model.residency {
            Residency::Reserved => _ = self.models.all.remove(&id),
            Residency::Resident => model.residency = Residency::Unloading,
            Residency::Unloading => return,
        }
        self.revision += 1;
    }

    /// Pauses the runs of the models that are leaving, saves their slots, and then unloads them.
    fn continue_unloading(&mut self) {
        let models = self.models.all.keys().copied();
        let leaving: Vec<_> = models.filter(|it| self.is_unloading(*it)).collect();
        for model in leaving {
            let engine = self.engines.iter().find(|(_, it)| it.model == model).map(|(id, _)| *id);
            if let Some(engine) = engine {
                let owner = &self.engines[&engine];
                let runs = owner.active_runs().filter(|it| self.can_preempt(owner, it));
                let requests: Vec<_> = runs.map(|it| it.request).collect();
                requests.into_iter().for_each(|id| self.preempt(engine, id));
            }
            if self.operation.is_some() || self.is_in_use(model) {
                continue;
            }
            if engine.is_none_or(|engine| self.save_all_slots(engine)) {
                self.begin(Operation::Unload(model));
            }
        }
    }
}
