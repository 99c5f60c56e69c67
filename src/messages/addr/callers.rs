//! Tracks which actors wait for which. A call is counted only once it has to wait, so immediate replies cost nothing.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::ActorName;

tokio::task_local! {
    /// Actor on whose behalf the current task runs.
    static CALLER: ActorName;
}

impl ActorName {
    /// Runs `work` and records this actor as the caller of any actor calls that it makes, for the supervision tree's
    /// counts of pending calls.
    pub(crate) fn run_as_caller<W: Future>(self, work: W) -> impl Future<Output = W::Output> {
        CALLER.scope(self, work)
    }
}

/// Number of pending calls to one address, by calling actor.
#[derive(Debug, Default)]
pub(super) struct PendingCallCounts(Mutex<BTreeMap<ActorName, usize>>);

/// Guard that counts a pending call until dropped.
pub(super) struct PendingCallGuard<'c>(&'c PendingCallCounts, ActorName);

impl PendingCallCounts {
    fn counts(&self) -> MutexGuard<'_, BTreeMap<ActorName, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a pending call of the current task, if the task belongs to an actor.
    pub(super) fn track_pending_call(&self) -> Option<PendingCallGuard<'_>> {
        let caller = CALLER.try_with(Clone::clone).ok()?;
        *self.counts().entry(caller.clone()).or_default() += 1;
        Some(PendingCallGuard(self, caller))
    }

    pub(super) fn snapshot(&self) -> BTreeMap<ActorName, usize> {
        let mut counts = self.counts().clone();
        counts.retain(|_, calls| *calls > 0);
        counts
    }
}

impl Drop for PendingCallGuard<'_> {
    fn drop(&mut self) {
        if let Some(calls) = self.0.counts().get_mut(&self.1) {
            *calls -= 1;
        }
    }
}
