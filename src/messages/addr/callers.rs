//! Who waits for whom. A call counts once it has to wait, so those that are answered at once pay nothing.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::ActorName;

tokio::task_local! {
    /// The actor whose work this task does.
    static CALLER: ActorName;
}

impl ActorName {
    /// Runs `work`, whose calls count as this actor's.
    pub(crate) fn calling<W: Future>(self, work: W) -> impl Future<Output = W::Output> {
        CALLER.scope(self, work)
    }
}

/// Calls that wait behind one address, by the actor that made them: one entry for each actor at most.
#[derive(Debug, Default)]
pub(super) struct Callers(Mutex<BTreeMap<ActorName, usize>>);

/// A call that is counted until this is dropped.
pub(super) struct WaitingCall<'c>(&'c Callers, ActorName);

impl Callers {
    fn counts(&self) -> MutexGuard<'_, BTreeMap<ActorName, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a call of the present task, if that works for an actor.
    pub(super) fn enter(&self) -> Option<WaitingCall<'_>> {
        let caller = CALLER.try_with(Clone::clone).ok()?;
        *self.counts().entry(caller.clone()).or_default() += 1;
        Some(WaitingCall(self, caller))
    }

    pub(super) fn now(&self) -> BTreeMap<ActorName, usize> {
        let mut counts = self.counts().clone();
        counts.retain(|_, calls| *calls > 0);
        counts
    }
}

impl Drop for WaitingCall<'_> {
    fn drop(&mut self) {
        if let Some(calls) = self.0.counts().get_mut(&self.1) {
            *calls -= 1;
        }
    }
}
