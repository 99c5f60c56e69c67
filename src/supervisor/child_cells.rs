//! Registry of the child actor instances from which a supervisor still expects supervision events.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ractor::{ActorCell, ActorId};

type ChildCellsByActorId = HashMap<ActorId, (usize, u64, ActorCell)>;

/// Handles (ractor `ActorCell`s) of a supervisor's current child actors. The supervisor uses them to identify the child
/// that an event came from, and ignores events from actors that are not registered here.
#[derive(Clone, Debug, Default)]
pub(super) struct ChildCellRegistry(Arc<Mutex<ChildCellsByActorId>>);

impl ChildCellRegistry {
    fn lock(&self) -> MutexGuard<'_, ChildCellsByActorId> {
        // The map is consistent after every statement, so poisoning is harmless.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn insert(&self, child: usize, generation: u64, cell: ActorCell) {
        self.lock().insert(cell.get_id(), (child, generation, cell));
    }

    /// Unregisters a child actor instance after its final supervision event, and returns its child index and
    /// generation.
    pub(super) fn remove_by_cell(&self, cell: &ActorCell) -> Option<(usize, u64)> {
        self.lock().remove(&cell.get_id()).map(|(child, generation, _)| (child, generation))
    }

    /// Removes a child actor instance from the registry, so that its later supervision events are ignored.
    pub(super) fn remove_by_child_and_generation(
        &self,
        child: usize,
        generation: u64,
    ) -> Option<ActorCell> {
        let mut cells = self.lock();
        let id = cells
            .iter()
            .find(|(_, (cell_child, cell_generation, _))| {
                (*cell_child, *cell_generation) == (child, generation)
            })
            .map(|(id, _)| *id)?;
        cells.remove(&id).map(|(_, _, cell)| cell)
    }

    pub(super) fn kill_all(&self) {
        for (_, _, cell) in self.lock().values() {
            cell.kill();
        }
    }

    pub(super) fn kill(&self, child: usize, generation: u64) {
        for (cell_child, cell_generation, cell) in self.lock().values() {
            if (*cell_child, *cell_generation) == (child, generation) {
                cell.kill();
            }
        }
    }
}
