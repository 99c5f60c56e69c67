//! Which models are in memory, and which have to leave for another.

use std::collections::BTreeMap;
use std::fmt;

/// Identifies a model in one kind of engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelId(pub u64);

/// A model and the memory that it needs while loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModelSpec {
    /// Identity of the model.
    pub id: ModelId,
    /// Identity of its weights. Models with the same value are never loaded together.
    pub file: u64,
    /// Main memory, in bytes.
    pub ram_bytes: u64,
    /// Share of the GPU memory, 0 to 1,000.
    pub gpu_permille: u64,
}

/// Error: a model needs more main memory than all models together may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExceedsBudget {
    bytes: u64,
    budget_bytes: u64,
}

impl fmt::Display for ExceedsBudget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { bytes, budget_bytes } = self;
        write!(
            f,
            "the model needs {bytes} bytes, but the memory budget for all models is {budget_bytes} bytes"
        )
    }
}

impl std::error::Error for ExceedsBudget {}

impl ModelSpec {
    /// Checks that the model fits in `budget_bytes` of main memory when it is alone.
    ///
    /// # Errors
    /// If it does not.
    pub fn check_fits(&self, budget_bytes: u64) -> Result<(), ExceedsBudget> {
        let bytes = self.ram_bytes;
        if bytes > budget_bytes { Err(ExceedsBudget { bytes, budget_bytes }) } else { Ok(()) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Residency {
    /// Gets the memory of the models that are being unloaded.
    Reserved,
    Resident,
    /// Takes no more requests, and is unloaded once its runs have stopped and its slots are saved.
    Unloading,
}

#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) spec: ModelSpec,
    pub(crate) residency: Residency,
    pub(crate) is_loading: bool,
    /// Whether the model is meant to stay loaded, and so is evicted last.
    pub(crate) is_pinned: bool,
    pub(crate) last_use: u64,
    /// The backend's total work when the model got its memory.
    pub(crate) resident_since: f64,
}

#[derive(Debug)]
pub(crate) struct Models {
    pub(crate) budget_bytes: u64,
    pub(crate) all: BTreeMap<ModelId, Model>,
}

impl Models {
    fn fits<'m>(&self, spec: &ModelSpec, others: impl Iterator<Item = &'m Model>) -> bool {
        let (mut ram_bytes, mut gpu_permille) = (spec.ram_bytes, spec.gpu_permille.min(1000));
        for other in others {
            if other.spec.file == spec.file {
                return false;
            }
            ram_bytes = ram_bytes.saturating_add(other.spec.ram_bytes);
            gpu_permille += other.spec.gpu_permille.min(1000);
        }
        ram_bytes <= self.budget_bytes && gpu_permille <= 1000
    }

    /// Returns the models that must be unloaded for `spec`: pinned ones last, idle ones before busy ones, and otherwise
    /// the least recently used. None of them could stay.
    pub(crate) fn victims(
        &self,
        spec: &ModelSpec,
        is_busy: impl Fn(ModelId) -> bool,
    ) -> Vec<ModelId> {
        let mut staying: Vec<_> =
            self.all.values().filter(|it| it.residency != Residency::Unloading).collect();
        staying.sort_by_cached_key(|it| (it.is_pinned, is_busy(it.spec.id), it.last_use));
        let (mut kept, mut victims) = (Vec::new(), Vec::new());
        for model in staying.into_iter().rev() {
            match self.fits(spec, kept.iter().copied().chain([model])) {
                true => kept.push(model),
                false => victims.push(model.spec.id),
            }
        }
        victims
    }

    /// Makes the reserved models resident whose memory has become free.
    pub(crate) fn promote_reserved(&mut self, work_done: f64) {
        while let Some(id) = self.next_to_promote()
            && let Some(model) = self.all.get_mut(&id)
        {
            (model.residency, model.resident_since) = (Residency::Resident, work_done);
        }
    }

    fn next_to_promote(&self) -> Option<ModelId> {
        let mut reserved = self.all.values().filter(|it| it.residency == Residency::Reserved);
        Some(reserved.find(|it| self.fits(&it.spec, self.in_memory()))?.spec.id)
    }

    fn in_memory(&self) -> impl Iterator<Item = &Model> {
        self.all.values().filter(|it| it.residency != Residency::Reserved)
    }

    pub(crate) fn residency(&self, id: ModelId) -> Option<Residency> {
        self.all.get(&id).map(|it| it.residency)
    }

    /// Main memory of the models that are in memory, in bytes.
    pub(crate) fn used_bytes(&self) -> u64 {
        self.in_memory().map(|it| it.spec.ram_bytes).fold(0, u64::saturating_add)
    }
}
