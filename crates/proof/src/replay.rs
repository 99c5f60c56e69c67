//! Replay protection: remembers the ids (nonces) of accepted envelopes until they expire.
//!
//! A nonce is retained until its envelope expires. The window is bounded per sender and in total; when full, it rejects
//! new nonces and never evicts a live one. Envelopes that expire no later than the last evicted nonce (the eviction
//! cutoff) are always rejected, so a clock rollback cannot enable replays.
//!
//! A clock that is far ahead can move the cutoff into the future, which rejects every new envelope. Once the clock is
//! corrected, the cutoff is reset, and only envelopes created before the reset (plus the tolerated skew) are rejected.

use std::collections::{BTreeSet, HashMap};

use crate::envelope::verify::FUTURE_MS_MAX;
use crate::envelope::{EnvelopeId, TTL_S_MAX};

/// Longest time in milliseconds that a nonce must be kept to detect replays: an envelope's maximum time to live, plus
/// twice the tolerated clock skew.
const NONCE_LIFETIME_MS_MAX: i64 = TTL_S_MAX as i64 * 1000 + 2 * FUTURE_MS_MAX;

/// Sender's public key and envelope id, which together identify a message in order to detect replay attacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Nonce {
    /// The sender's key.
    pub public_key: [u8; 32],
    /// The envelope id.
    pub id: EnvelopeId,
}

/// Limits on the number of nonces that are retained to detect replayed envelopes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplayWindowLimits {
    /// Maximum total number of nonces. Each takes about 200 bytes of memory.
    pub nonces_max: usize,
    /// Maximum nonces per sender, so that one sender cannot fill the window.
    pub per_sender_max: usize,
}

impl Default for ReplayWindowLimits {
    /// Returns the default limits: about 20 MB of nonces in total, and 10,000 nonces per sender.
    fn default() -> Self {
        Self { nonces_max: 100_000, per_sender_max: 10_000 }
    }
}

/// Reason why replay protection rejected an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// An envelope with this id and sender was already accepted.
    #[error("replay detected: this envelope was already accepted once")]
    Replayed,
    /// The envelope is too old to be checked for replay: its nonce may already have been evicted.
    #[error("the envelope is too old to rule out a replay attack; ask its sender for a new one")]
    TooOld,
    /// The envelope may be a replay attack that cannot be detected, because it is older than this node's record of
    /// accepted ids. That record starts anew after a database copy or a clock correction.
    #[error(
        "cannot rule out a replay attack: the envelope is older than this node's record of accepted \
         envelopes; ask its sender for a new one"
    )]
    BeforeHistory,
    /// The sender has reached its limit of accepted, unexpired envelopes.
    #[error(
        "too many recent envelopes from this sender: the node remembers at most {max} per sender to detect \
         replay attacks; retry when some have expired"
    )]
    SenderFull {
        /// Maximum nonces per sender.
        max: usize,
    },
    /// The limit of accepted, unexpired envelopes from all senders is reached.
    #[error(
        "too many recent envelopes: the node remembers at most {max} to detect replay attacks; retry when \
         some have expired"
    )]
    Full {
        /// Maximum total number of nonces.
        max: usize,
    },
}

/// Bounded set of the ids (nonces) of accepted, unexpired envelopes, used to reject replays.
#[derive(Clone, Debug)]
pub struct ReplayWindow {
    limits: ReplayWindowLimits,
    expires_ms: HashMap<Nonce, i64>,
    by_expiry: BTreeSet<(i64, Nonce)>,
    per_sender: HashMap<[u8; 32], usize>,
    /// Cutoff in Unix milliseconds: envelopes that expire by then are rejected, since their nonces may already have
    /// been evicted.
    eviction_cutoff_ms: i64,
    /// Start of the nonce history, in Unix milliseconds. Envelopes created at or before it are rejected, because the
    /// node cannot tell whether it has already accepted them.
    history_start_ms: i64,
}

impl ReplayWindow {
    /// Creates an empty set of used nonces for detecting replay attacks.
    ///
    /// Envelopes that expire by `nonces_evicted_until_ms` or were created by `history_starts_after_ms` (both in Unix
    /// milliseconds) are always rejected, since their nonces may no longer be on record.
    pub fn new(
        limits: ReplayWindowLimits,
        nonces_evicted_until_ms: i64,
        history_starts_after_ms: i64,
    ) -> Self {
        Self {
            limits,
            expires_ms: HashMap::new(),
            by_expiry: BTreeSet::new(),
            per_sender: HashMap::new(),
            eviction_cutoff_ms: nonces_evicted_until_ms,
            history_start_ms: history_starts_after_ms,
        }
    }

    /// Number of retained nonces.
    pub fn len(&self) -> usize {
        self.expires_ms.len()
    }

    /// Whether no nonces are retained for replay detection.
    pub fn is_empty(&self) -> bool {
        self.expires_ms.is_empty()
    }

    /// Eviction cutoff in Unix milliseconds: nonces that expired by this time may have been evicted.
    pub fn nonce_eviction_cutoff_ms(&self) -> i64 {
        self.eviction_cutoff_ms
    }

    /// Marks an envelope's nonce as used, and remembers it until `expires_ms` to reject replays. `created_ms` is the
    /// envelope's timestamp.
    ///
    /// # Errors
    /// [`ReplayError`]; the window is then unchanged.
    pub fn consume_nonce(
        &mut self,
        nonce: Nonce,
        created_ms: i64,
        expires_ms: i64,
    ) -> Result<(), ReplayError> {
        if self.expires_ms.contains_key(&nonce) {
            return Err(ReplayError::Replayed);
        }
        if created_ms <= self.history_start_ms {
            return Err(ReplayError::BeforeHistory);
        }
        if expires_ms <= self.eviction_cutoff_ms {
            return Err(ReplayError::TooOld);
        }
        if self.len() >= self.limits.nonces_max {
            return Err(ReplayError::Full { max: self.limits.nonces_max });
        }
        let sender_count = self.per_sender.get(&nonce.public_key).copied().unwrap_or(0);
        if sender_count >= self.limits.per_sender_max {
            return Err(ReplayError::SenderFull { max: self.limits.per_sender_max });
        }
        self.restore_persisted_nonce(nonce, expires_ms);
        Ok(())
    }

    /// Re-adds a persisted nonce after a restart, ignoring the capacity limits.
    pub fn restore_persisted_nonce(&mut self, nonce: Nonce, expires_ms: i64) {
        if self.expires_ms.insert(nonce, expires_ms).is_none() {
            self.by_expiry.insert((expires_ms, nonce));
            *self.per_sender.entry(nonce.public_key).or_default() += 1;
        }
    }

    /// Releases a nonce that could not be persisted, so that the envelope can be retried.
    pub fn release_nonce(&mut self, nonce: &Nonce) {
        if let Some(expires_ms) = self.expires_ms.remove(nonce) {
            self.by_expiry.remove(&(expires_ms, *nonce));
            if let Some(count) = self.per_sender.get_mut(&nonce.public_key) {
                *count -= 1;
                if *count == 0 {
                    self.per_sender.remove(&nonce.public_key);
                }
            }
        }
    }

    /// Resets replay protection after a system clock that was far ahead has been corrected, so that new envelopes are
    /// accepted again.
    ///
    /// Applies if the eviction cutoff is further in the future than any envelope can live, or the nonce history starts
    /// further in the future than the tolerated clock skew. Returns the timestamp up to which envelopes are now
    /// rejected as uncheckable, or `None` if nothing was reset.
    pub fn recover_from_clock_jump(&mut self, now_ms: i64) -> Option<i64> {
        let timestamp_ms_max = now_ms.saturating_add(FUTURE_MS_MAX);
        let is_cutoff_too_far =
            self.eviction_cutoff_ms > now_ms.saturating_add(NONCE_LIFETIME_MS_MAX);
        if !is_cutoff_too_far && self.history_start_ms <= timestamp_ms_max {
            return None;
        }
        (self.eviction_cutoff_ms, self.history_start_ms) = (i64::MIN, timestamp_ms_max);
        Some(timestamp_ms_max)
    }

    /// Evicts nonces that expired before `now_ms`. From then on, envelopes that expire no later than the last evicted
    /// one are rejected.
    ///
    /// The cutoff is not `now_ms`, so an idle node need not reject envelopes that it has never seen.
    pub fn evict_expired(&mut self, now_ms: i64) {
        while let Some((expires_ms, nonce)) = self.by_expiry.first().copied()
            && expires_ms < now_ms
        {
            self.eviction_cutoff_ms = self.eviction_cutoff_ms.max(expires_ms);
            self.release_nonce(&nonce);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    fn nonce(sender: u8, id: u8) -> Nonce {
        Nonce { public_key: [sender; 32], id: EnvelopeId([id; 16]) }
    }

    fn window() -> ReplayWindow {
        ReplayWindow::new(
            ReplayWindowLimits { nonces_max: 4, per_sender_max: 2 },
            i64::MIN,
            i64::MIN,
        )
    }

    #[test]
    fn nonce_is_accepted_once() {
        let mut window = window();
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Ok(()));
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Err(ReplayError::Replayed));
        // A nonce is scoped by sender, not by time.
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 99), Err(ReplayError::Replayed));
        assert_eq!(window.consume_nonce(nonce(2, 1), 0, 10), Ok(()));
    }

    #[test]
    fn full_window_rejects_new_nonces_without_evicting() {
        let mut window = window();
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Ok(()));
        assert_eq!(window.consume_nonce(nonce(1, 2), 0, 10), Ok(()));
        assert_eq!(
            window.consume_nonce(nonce(1, 3), 0, 10),
            Err(ReplayError::SenderFull { max: 2 })
        );
        assert_eq!(window.consume_nonce(nonce(2, 1), 0, 10), Ok(()));
        assert_eq!(window.consume_nonce(nonce(3, 1), 0, 10), Ok(()));
        assert_eq!(window.consume_nonce(nonce(4, 1), 0, 10), Err(ReplayError::Full { max: 4 }));
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Err(ReplayError::Replayed));
        window.evict_expired(11);
        assert!(window.is_empty());
        assert_eq!(window.consume_nonce(nonce(4, 1), 0, 12), Ok(()));
    }

    #[test]
    fn a_clock_set_back_does_not_reopen_the_window() {
        let mut window = window();
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Ok(()));
        window.evict_expired(10);
        assert_eq!(window.len(), 1, "a nonce is retained through its expiry millisecond");
        window.evict_expired(11);
        window.evict_expired(5);
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Err(ReplayError::TooOld));
        assert_eq!(window.nonce_eviction_cutoff_ms(), 10);
    }

    #[test]
    fn forward_clock_jump_moves_cutoff_only_to_last_evicted_nonce() {
        let mut window = window();
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Ok(()));
        window.evict_expired(i64::MAX);
        assert_eq!(window.consume_nonce(nonce(1, 2), 0, 11), Ok(()));
    }

    #[test]
    fn the_window_recovers_when_the_clock_does() {
        const YEAR_MS: i64 = 365 * 86_400_000;
        const HOUR_MS: i64 = 3_600_000;
        let mut window = window();
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, HOUR_MS), Ok(()));
        assert_eq!(window.consume_nonce(nonce(1, 2), YEAR_MS, YEAR_MS + HOUR_MS), Ok(()));
        window.evict_expired(YEAR_MS + 2 * HOUR_MS);
        assert_eq!(window.recover_from_clock_jump(YEAR_MS + 2 * HOUR_MS), None);
        // The clock is corrected.
        let now_ms = 1000;
        assert_eq!(
            window.consume_nonce(nonce(1, 3), now_ms, now_ms + HOUR_MS),
            Err(ReplayError::TooOld)
        );
        let history_start_ms = window.recover_from_clock_jump(now_ms).unwrap();
        assert_eq!(
            window.consume_nonce(nonce(1, 1), 0, HOUR_MS),
            Err(ReplayError::BeforeHistory),
            "a replay"
        );
        let now_ms = history_start_ms + 1;
        assert_eq!(window.recover_from_clock_jump(now_ms), None);
        assert_eq!(window.consume_nonce(nonce(1, 3), now_ms, now_ms + HOUR_MS), Ok(()));
    }

    #[test]
    fn small_clock_rollback_does_not_reset_window() {
        let mut window = window();
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, NONCE_LIFETIME_MS_MAX), Ok(()));
        window.evict_expired(NONCE_LIFETIME_MS_MAX + 1);
        assert_eq!(window.recover_from_clock_jump(0), None);
        assert_eq!(
            window.consume_nonce(nonce(1, 1), 0, NONCE_LIFETIME_MS_MAX),
            Err(ReplayError::TooOld)
        );
    }

    #[test]
    fn a_nonce_that_was_not_persisted_can_be_retried() {
        let mut window = window();
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Ok(()));
        window.release_nonce(&nonce(1, 1));
        assert_eq!(window.consume_nonce(nonce(1, 1), 0, 10), Ok(()));
    }

    proptest! {
        /// Checks against a reference model that never evicts.
        #[test]
        fn no_nonce_is_accepted_twice(
            steps in prop::collection::vec((0_u8..3, 0_u8..4, 0_i64..20), 0..60)
        ) {
            let mut window = window();
            let mut accepted = HashSet::new();
            // The expiry is signed, so it is the same on every delivery.
            for (sender, id, now) in steps {
                window.evict_expired(now);
                let expires_ms = i64::from(sender) * 5 + i64::from(id);
                if window.consume_nonce(nonce(sender, id), 0, expires_ms).is_ok() {
                    prop_assert!(accepted.insert((sender, id)));
                }
                prop_assert!(window.len() <= 4);
                let live: usize = window.per_sender.values().sum();
                prop_assert_eq!(live, window.len());
                prop_assert_eq!(window.by_expiry.len(), window.len());
            }
        }
    }
}
