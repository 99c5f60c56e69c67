//! Tracks which instance of a restartable actor is running at an address, and which were killed. Instances are
//! identified by their generation (start count).

/// Whether an actor instance is running at an address.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum AddrBindingState {
    /// No actor instance yet, or between restarts.
    #[default]
    Unbound,
    /// The actor instance with this generation number is running.
    Live(u64),
    /// No actor instance, and none is expected: the actor has failed or was shut down.
    Gone,
}

/// Tracks which instance of a restartable actor is running at an address. Also remembers the last instance that exited,
/// so that a late start notification cannot register a dead actor.
#[derive(Debug, Default)]
pub(super) struct RunningActorInstanceTracker {
    pub(super) serving: AddrBindingState,
    ended: u64,
}

impl RunningActorInstanceTracker {
    /// Registers the actor instance with start count `generation` as running, unless it has exited or been replaced. Returns
    /// whether it was registered.
    pub(super) fn bind(&mut self, generation: u64) -> bool {
        let is_newer = match self.serving {
            AddrBindingState::Live(live) => live < generation,
            AddrBindingState::Unbound | AddrBindingState::Gone => true,
        };
        let is_due = is_newer && self.ended < generation;
        if is_due {
            self.serving = AddrBindingState::Live(generation);
        }
        is_due
    }

    /// Records that the actor instance `generation` exited, and returns whether the state changed. `is_final_exit` means that
    /// no restart follows.
    pub(super) fn record_exit(&mut self, generation: u64, is_final_exit: bool) -> bool {
        self.ended = self.ended.max(generation);
        let is_current = match self.serving {
            AddrBindingState::Live(live) => live <= generation,
            AddrBindingState::Unbound => is_final_exit,
            AddrBindingState::Gone => !is_final_exit,
        };
        if is_current {
            self.serving =
                if is_final_exit { AddrBindingState::Gone } else { AddrBindingState::Unbound };
        }
        is_current
    }
}

/// Set of an actor's recent instances (the last 64 starts) that were killed from outside. Used to avoid blaming such an
/// exit on the message that the actor was handling.
#[derive(Debug, Default)]
pub(super) struct KilledActorInstanceSet {
    newest: u64,
    /// Bit `n` is set if the actor instance with start count `newest - n` was killed.
    bits: u64,
}

impl KilledActorInstanceSet {
    pub(super) fn add(&mut self, generation: u64) {
        if let Some(ahead) = generation.checked_sub(self.newest) {
            let ahead = u32::try_from(ahead).unwrap_or(u32::MAX);
            self.bits = self.bits.checked_shl(ahead).unwrap_or(0) | 1;
            self.newest = generation;
        } else {
            let behind = u32::try_from(self.newest - generation).unwrap_or(u32::MAX);
            self.bits |= 1_u64.checked_shl(behind).unwrap_or(0);
        }
    }

    pub(super) fn contains(&self, generation: u64) -> bool {
        let behind = self.newest.checked_sub(generation).and_then(|by| u32::try_from(by).ok());
        behind.and_then(|by| self.bits.checked_shr(by)).is_some_and(|bits| bits & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_incarnation_that_ended_before_it_was_bound_never_serves() {
        for is_gone in [false, true] {
            let mut succession = RunningActorInstanceTracker::default();
            succession.record_exit(1, is_gone);
            assert!(!succession.bind(1), "it is dead");
            assert_ne!(succession.serving, AddrBindingState::Live(1));
            assert!(succession.bind(2));
            assert_eq!(succession.serving, AddrBindingState::Live(2));
        }
    }

    #[test]
    fn a_late_end_of_a_predecessor_changes_nothing() {
        let mut succession = RunningActorInstanceTracker::default();
        assert!(succession.bind(1) && succession.bind(2));
        assert!(!succession.record_exit(1, true) && !succession.bind(1));
        assert_eq!(succession.serving, AddrBindingState::Live(2));
    }

    proptest! {
        #[test]
        fn contains_exactly_the_killed_generations(
            killed in proptest::collection::vec(0..70_u64, 0..20),
        ) {
            let mut known = KilledActorInstanceSet::default();
            killed.iter().for_each(|generation| known.add(*generation));
            let newest = killed.iter().copied().max().unwrap_or(0);
            let killed: BTreeSet<_> = killed.into_iter().collect();
            for generation in newest.saturating_sub(63)..80 {
                prop_assert_eq!(known.contains(generation), killed.contains(&generation));
            }
        }
    }
}
