//! Sender reputation: trust, which penalties lower and time restores, and cooldowns, which block a sender.
//!
//! A sender is identified by its signing key. Only penalized senders are tracked. Times are in Unix milliseconds.

use std::collections::HashMap;

use crate::constitution::document::{Penalty, TrustSettings};
use crate::score::Score;

/// Maximum number of message senders whose reputation is tracked (about a megabyte of memory).
///
/// A sender can always evade a penalty by generating a new signing key. This limit only bounds memory.
pub const SENDERS_MAX: usize = 10_000;

const DAY_MS: i64 = 24 * 3600 * 1000;

/// A sender's public key.
pub type SenderKey = [u8; 32];

/// Reputation of a message sender: a trust score that penalties lower and time restores, and any temporary block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reputation {
    /// Trust score at the time `at_ms`, from 0 to 1 (full trust).
    pub trust: Score,
    /// Time of the last update, in Unix milliseconds.
    pub at_ms: i64,
    /// End of the sender's temporary block (cooldown) in Unix milliseconds; in the past if there is none.
    pub cooldown_until_ms: i64,
}

impl Reputation {
    /// Reputation of a sender without penalties: full trust and not blocked.
    pub const FULL: Self = Self { trust: Score::ONE, at_ms: i64::MIN, cooldown_until_ms: i64::MIN };

    /// Trust at `now_ms`, including linear recovery since `at_ms`.
    pub fn trust_at(&self, now_ms: i64, settings: &TrustSettings) -> Score {
        let elapsed_ms = now_ms.saturating_sub(self.at_ms).max(0);
        // The rounding error is negligible at a scale of days.
        #[expect(clippy::cast_precision_loss, reason = "centuries of milliseconds are exact")]
        let days = elapsed_ms as f64 / DAY_MS as f64;
        let restored = self.trust.value() + days * settings.recovery_per_day.value();
        Score::try_from(restored.min(1.0)).unwrap_or(Score::ONE)
    }

    /// Reason for rejecting the sender at `now_ms`, if any.
    pub fn block_reason(&self, now_ms: i64, settings: &TrustSettings) -> Option<SenderBlockReason> {
        if self.cooldown_until_ms > now_ms {
            let remaining_ms = self.cooldown_until_ms.saturating_sub(now_ms);
            return Some(SenderBlockReason::Cooldown { seconds: (remaining_ms - 1) / 1000 + 1 });
        }
        let trust = self.trust_at(now_ms, settings);
        (trust < settings.minimum)
            .then_some(SenderBlockReason::Trust { trust, minimum: settings.minimum })
    }

    fn has_recovered(&self, now_ms: i64, settings: &TrustSettings) -> bool {
        self.cooldown_until_ms <= now_ms && self.trust_at(now_ms, settings) == Score::ONE
    }
}

/// Reason why the gates block all messages from a sender, such as a temporary penalty (cooldown).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SenderBlockReason {
    /// The sender is temporarily blocked as a penalty.
    #[error("the sender is temporarily blocked (cooldown); {seconds} s remaining")]
    Cooldown {
        /// Remaining seconds, rounded up.
        seconds: i64,
    },
    /// The sender's trust is below the minimum.
    #[error("the sender's trust score {} is below the minimum of {}", trust.value(), minimum.value())]
    Trust {
        /// The sender's current trust score.
        trust: Score,
        /// Minimum trust score for a sender's messages to be accepted.
        minimum: Score,
    },
}

/// A change to [`ReputationTable`] that the caller must persist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReputationChange {
    /// The penalized sender.
    pub sender: SenderKey,
    /// The sender's new reputation.
    pub reputation: Reputation,
    /// Senders that were removed from the full reputation table to make room.
    pub evicted: Vec<SenderKey>,
}

/// Bounded table of the reputations of penalized senders.
#[derive(Clone, Debug, Default)]
pub struct ReputationTable(HashMap<SenderKey, Reputation>);

impl ReputationTable {
    /// Rebuilds the table from persisted sender reputations. Entries beyond [`SENDERS_MAX`] are dropped.
    pub fn restore(entries: impl IntoIterator<Item = (SenderKey, Reputation)>) -> Self {
        Self(entries.into_iter().take(SENDERS_MAX).collect())
    }

    /// Reputation of `sender`; full trust if it is not tracked.
    pub fn reputation_of(&self, sender: &SenderKey) -> Reputation {
        self.0.get(sender).copied().unwrap_or(Reputation::FULL)
    }

    /// Number of senders whose reputation is in the table.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether no sender is tracked.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies `penalties` to `sender`. Returns the change, or `None` if no penalty affects reputation.
    pub fn penalize(
        &mut self,
        sender: &SenderKey,
        penalties: &[Penalty],
        settings: &TrustSettings,
        now_ms: i64,
    ) -> Option<ReputationChange> {
        let before = self.reputation_of(sender);
        let mut trust = before.trust_at(now_ms, settings).value();
        let mut cooldown_until_ms = before.cooldown_until_ms;
        let mut is_changed = false;
        for penalty in penalties {
            match penalty {
                Penalty::Reject | Penalty::None => continue,
                Penalty::Trust { amount } => trust -= amount.value(),
                Penalty::Cooldown { seconds } => {
                    let until_ms = now_ms.saturating_add(i64::from(*seconds) * 1000);
                    cooldown_until_ms = cooldown_until_ms.max(until_ms);
                }
            }
            is_changed = true;
        }
        if !is_changed {
            return None;
        }
        // Differences of scores are finite; adding zero turns -0 into 0.
        let trust = Score::try_from(trust.max(0.0) + 0.0).unwrap_or(Score::ZERO);
        let reputation = Reputation { trust, at_ms: now_ms, cooldown_until_ms };
        let evicted = self.evict_if_full(sender, settings, now_ms);
        self.0.insert(*sender, reputation);
        Some(ReputationChange { sender: *sender, reputation, evicted })
    }

    /// Makes room in a full reputation table: evicts all senders whose penalties have worn off or, if there are none,
    /// the sender with the best reputation.
    fn evict_if_full(
        &mut self,
        sender: &SenderKey,
        settings: &TrustSettings,
        now_ms: i64,
    ) -> Vec<SenderKey> {
        if self.0.len() < SENDERS_MAX || self.0.contains_key(sender) {
            return Vec::new();
        }
        let has_recovered = |(_, reputation): &(&SenderKey, &Reputation)| {
            reputation.has_recovered(now_ms, settings)
        };
        let mut evicted: Vec<_> =
            self.0.iter().filter(has_recovered).map(|(sender, _)| *sender).collect();
        if evicted.is_empty() {
            let best = self.0.iter().max_by_key(|(sender, reputation)| {
                let is_cooldown_over = reputation.cooldown_until_ms <= now_ms;
                // Break ties by key, so that eviction is deterministic.
                (is_cooldown_over, reputation.trust_at(now_ms, settings), **sender)
            });
            evicted.extend(best.map(|(sender, _)| *sender));
        }
        for sender in &evicted {
            self.0.remove(sender);
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: i64 = 1_800_000_000_000;

    fn score(value: f64) -> Score {
        Score::try_from(value).unwrap()
    }

    fn settings() -> TrustSettings {
        TrustSettings { minimum: score(0.25), recovery_per_day: score(0.5) }
    }

    fn trust(amount: f64) -> Penalty {
        Penalty::Trust { amount: score(amount) }
    }

    fn sender(number: usize) -> SenderKey {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&number.to_le_bytes());
        key
    }

    #[test]
    fn a_sender_without_penalties_has_full_trust_and_no_entry() {
        let mut reputations = ReputationTable::default();
        assert_eq!(reputations.reputation_of(&sender(1)).block_reason(NOW, &settings()), None);
        assert_eq!(reputations.reputation_of(&sender(1)).trust_at(NOW, &settings()), Score::ONE);
        assert_eq!(
            reputations.penalize(&sender(1), &[Penalty::Reject, Penalty::None], &settings(), NOW),
            None
        );
        assert!(reputations.is_empty());
    }

    #[test]
    fn penalties_accumulate_until_blocked_and_trust_recovers() {
        let mut reputations = ReputationTable::default();
        for expected in [0.75, 0.5, 0.25] {
            reputations.penalize(&sender(1), &[trust(0.25)], &settings(), NOW).unwrap();
            assert_eq!(reputations.reputation_of(&sender(1)).trust, score(expected));
            assert_eq!(reputations.reputation_of(&sender(1)).block_reason(NOW, &settings()), None);
        }
        let change = reputations.penalize(&sender(1), &[trust(0.25)], &settings(), NOW).unwrap();
        assert_eq!(change.reputation.trust, Score::ZERO);
        let reason = SenderBlockReason::Trust { trust: Score::ZERO, minimum: score(0.25) };
        assert_eq!(change.reputation.block_reason(NOW, &settings()), Some(reason));
        assert!(change.reputation.block_reason(NOW + DAY_MS / 2 - 1000, &settings()).is_some());
        assert_eq!(change.reputation.block_reason(NOW + DAY_MS / 2, &settings()), None);
        assert_eq!(change.reputation.trust_at(NOW + 3 * DAY_MS, &settings()), Score::ONE);
        assert_eq!(
            reputations.reputation_of(&sender(2)).block_reason(NOW, &settings()),
            None,
            "other senders are unaffected"
        );
    }

    #[test]
    fn cooldown_expires_and_is_never_shortened() {
        let mut reputations = ReputationTable::default();
        let cooldown = |seconds| Penalty::Cooldown { seconds };
        reputations.penalize(&sender(1), &[cooldown(60)], &settings(), NOW).unwrap();
        reputations.penalize(&sender(1), &[cooldown(1)], &settings(), NOW).unwrap();
        let reputation = reputations.reputation_of(&sender(1));
        assert_eq!(
            reputation.block_reason(NOW, &settings()),
            Some(SenderBlockReason::Cooldown { seconds: 60 })
        );
        let last = reputation.block_reason(NOW + 59_999, &settings());
        assert_eq!(last, Some(SenderBlockReason::Cooldown { seconds: 1 }));
        assert_eq!(reputation.block_reason(NOW + 60_000, &settings()), None);
        assert_eq!(reputation.trust, Score::ONE);
    }

    #[test]
    fn backward_clock_jump_restores_no_trust() {
        let mut reputations = ReputationTable::default();
        reputations.penalize(&sender(1), &[trust(0.5)], &settings(), NOW).unwrap();
        assert_eq!(
            reputations.reputation_of(&sender(1)).trust_at(NOW - DAY_MS, &settings()),
            score(0.5)
        );
        assert_eq!(
            reputations.reputation_of(&sender(1)).trust_at(i64::MIN, &settings()),
            score(0.5)
        );
        assert_eq!(
            reputations.reputation_of(&sender(1)).trust_at(i64::MAX, &settings()),
            Score::ONE
        );
    }

    #[test]
    fn full_table_evicts_best_reputation_first() {
        let mut reputations = ReputationTable::default();
        for number in 0..SENDERS_MAX {
            reputations.penalize(&sender(number), &[trust(1.0)], &settings(), NOW).unwrap();
        }
        reputations.penalize(&sender(7), &[trust(0.1)], &settings(), NOW).unwrap();
        assert_eq!(reputations.len(), SENDERS_MAX);
        // The first new sender evicts one of the equally ranked entries.
        let change =
            reputations.penalize(&sender(SENDERS_MAX), &[trust(0.1)], &settings(), NOW).unwrap();
        assert_eq!(change.evicted.len(), 1);
        // The second evicts the first, which has the best reputation.
        let change = reputations
            .penalize(&sender(SENDERS_MAX + 1), &[trust(0.2)], &settings(), NOW)
            .unwrap();
        assert_eq!(change.evicted, [sender(SENDERS_MAX)]);
        assert_eq!(reputations.len(), SENDERS_MAX);
        // Two days later everybody else has recovered.
        let later = NOW + 2 * DAY_MS;
        let change = reputations
            .penalize(&sender(SENDERS_MAX + 2), &[trust(0.1)], &settings(), later)
            .unwrap();
        assert_eq!(change.evicted.len(), SENDERS_MAX);
        assert_eq!(reputations.len(), 1);
    }

    #[test]
    fn restore_respects_sender_limit() {
        let entries = (0..SENDERS_MAX + 5).map(|number| (sender(number), Reputation::FULL));
        assert_eq!(ReputationTable::restore(entries).len(), SENDERS_MAX);
    }

    proptest! {
        #[test]
        fn penalize_handles_arbitrary_amounts_and_times(
            steps in proptest::collection::vec((0.0..=1.0f64, any::<i64>(), 1..u32::MAX), 1..20),
        ) {
            let mut reputations = ReputationTable::default();
            for (amount, now_ms, seconds) in steps {
                let penalties = [trust(amount), Penalty::Cooldown { seconds }];
                let change = reputations.penalize(&sender(1), &penalties, &settings(), now_ms).unwrap();
                prop_assert!(change.reputation.cooldown_until_ms >= now_ms);
                prop_assert!(change.reputation.block_reason(now_ms, &settings()).is_some()
                    || change.reputation.cooldown_until_ms == i64::MAX || now_ms == i64::MAX);
            }
        }
    }
}
