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
pub(super) struct ActorInstanceTracker {
    pub(super) state: AddrBindingState,
    last_exited_generation: u64,
}

impl ActorInstanceTracker {
    /// Registers the actor instance with start count `generation` as running, unless it has exited or been replaced. Returns
    /// whether it was registered.
    pub(super) fn bind(&mut self, generation: u64) -> bool {
        let is_newer = match self.state {
            AddrBindingState::Live(live) => live < generation,
            AddrBindingState::Unbound | AddrBindingState::Gone => true,
        };
        let can_bind = is_newer && self.last_exited_generation < generation;
        if can_bind {
            self.state = AddrBindingState::Live(generation);
        }
        can_bind
    }

    /// Records that the actor instance `generation` exited, and returns whether the state changed. `is_final_exit` means that
    /// no restart follows.
    pub(super) fn record_exit(&mut self, generation: u64, is_final_exit: bool) -> bool {
        self.last_exited_generation = self.last_exited_generation.max(generation);
        let changes_state = match self.state {
            AddrBindingState::Live(live) => live <= generation,
            AddrBindingState::Unbound => is_final_exit,
            AddrBindingState::Gone => !is_final_exit,
        };
        if changes_state {
            self.state =
                if is_final_exit { AddrBindingState::Gone } else { AddrBindingState::Unbound };
        }
        changes_state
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
        let behind =
            self.newest.checked_sub(generation).and_then(|offset| u32::try_from(offset).ok());
        behind.and_then(|offset| self.bits.checked_shr(offset)).is_some_and(|bits| bits & 1 == 1)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn instance_that_exited_before_bind_is_not_bound() {
        for is_final_exit in [false, true] {
            let mut tracker = ActorInstanceTracker::default();
            tracker.record_exit(1, is_final_exit);
            assert!(!tracker.bind(1), "an exited instance must not be bound");
            assert_ne!(tracker.state, AddrBindingState::Live(1));
            assert!(tracker.bind(2));
            assert_eq!(tracker.state, AddrBindingState::Live(2));
        }
    }

    #[test]
    fn late_exit_of_previous_instance_is_ignored() {
        let mut tracker = ActorInstanceTracker::default();
        assert!(tracker.bind(1) && tracker.bind(2));
        assert!(!tracker.record_exit(1, true) && !tracker.bind(1));
        assert_eq!(tracker.state, AddrBindingState::Live(2));
    }

    proptest! {
        #[test]
        fn contains_exactly_the_killed_generations(
            killed in proptest::collection::vec(0..70_u64, 0..20),
        ) {
            let mut set = KilledActorInstanceSet::default();
            killed.iter().for_each(|generation| set.add(*generation));
            let newest = killed.iter().copied().max().unwrap_or(0);
            let killed: BTreeSet<_> = killed.into_iter().collect();
            for generation in newest.saturating_sub(63)..80 {
                prop_assert_eq!(set.contains(generation), killed.contains(&generation));
            }
        }
    }
}
