//! Metadata, retention and query types for the log that stores the envelopes (signed records) created by this node.

use serde_json::{Value, json};

use super::{EnvelopeId, SealedEnvelope, format_timestamp, parse_timestamp_ms};
use crate::bytes;
use crate::id::NodeId;
use crate::question::Salt;

/// Maximum number of envelopes per page when the log is listed.
pub const PAGE_MAX: usize = 1000;

/// Metadata of a signed envelope (id, time, hashes and signer), for listing or citing it without loading its payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EnvelopeSummary {
    /// Envelope id.
    pub id: EnvelopeId,
    /// Header timestamp in Unix milliseconds.
    pub at_ms: i64,
    /// Digest of the payload.
    pub content_hash: [u8; 32],
    /// Hash of the constitution (gate policy file) in force when the envelope was signed.
    pub constitution: [u8; 32],
    /// Signer's public key.
    pub public_key: [u8; 32],
}

impl EnvelopeSummary {
    /// Encoded size in bytes: time (big-endian), content hash, constitution and key. Excludes the id.
    pub const BYTES: usize = 8 + 3 * 32;

    /// Extracts the metadata from the JSON of an envelope that this node signed.
    ///
    /// # Errors
    /// The name of the field that is missing or wrong.
    pub(super) fn from_envelope(envelope: &Value) -> Result<Self, String> {
        let text = |name: &str| envelope.get(name).and_then(Value::as_str);
        let hex = |name: &str| -> Result<[u8; 32], String> {
            let found = text(name).and_then(|text| bytes::from_hex(text).ok());
            found.ok_or_else(|| format!("envelope field {name} is missing or invalid"))
        };
        let at_ms = text("timestamp").and_then(parse_timestamp_ms);
        Ok(Self {
            id: text("id")
                .and_then(EnvelopeId::from_text)
                .ok_or("envelope field id is missing or invalid")?,
            at_ms: at_ms.ok_or("envelope field timestamp is missing or invalid")?,
            content_hash: hex("content_hash")?,
            constitution: hex("constitution")?,
            public_key: hex("public_key")?,
        })
    }

    /// Encodes all fields except the id, for storage.
    pub fn to_bytes(&self) -> [u8; Self::BYTES] {
        let mut encoded = [0; Self::BYTES];
        encoded[..8].copy_from_slice(&self.at_ms.to_be_bytes());
        encoded[8..40].copy_from_slice(&self.content_hash);
        encoded[40..72].copy_from_slice(&self.constitution);
        encoded[72..].copy_from_slice(&self.public_key);
        encoded
    }

    /// Decodes the output of [`EnvelopeSummary::to_bytes`].
    pub fn from_bytes(id: EnvelopeId, bytes: &[u8; Self::BYTES]) -> Self {
        let mut at_ms = [0; 8];
        at_ms.copy_from_slice(&bytes[..8]);
        let hash = |at: usize| {
            let mut hash = [0; 32];
            hash.copy_from_slice(&bytes[at..at + 32]);
            hash
        };
        Self {
            id,
            at_ms: i64::from_be_bytes(at_ms),
            content_hash: hash(8),
            constitution: hash(40),
            public_key: hash(72),
        }
    }

    /// JSON form for the HTTP API and the CLI.
    pub fn to_json(&self) -> Value {
        json!({
            "id": self.id.to_string(),
            "at": format_timestamp(self.at_ms),
            "sender": NodeId::from_public_key(&self.public_key).to_hex(),
            "content_hash": bytes::to_hex(&self.content_hash),
            "constitution": bytes::to_hex(&self.constitution),
        })
    }
}

/// An entry of the envelope log.
#[derive(Clone, Debug, PartialEq)]
pub struct LoggedEnvelope {
    /// Metadata, which is retained permanently.
    pub summary: EnvelopeSummary,
    /// The full signed envelope; `None` if it was erased, pruned or never stored.
    pub envelope: Option<SealedEnvelope>,
    /// Account that requested the signed answer; `None` if the envelope is not an answer or predates this field.
    pub owner: Option<String>,
    /// Salt of an answer's `prompt_hash`; stored and removed with the envelope.
    pub salt: Option<Salt>,
}

/// Selection of envelopes to erase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EnvelopesToErase {
    /// Envelopes with these ids.
    Ids(Vec<EnvelopeId>),
    /// Envelopes of the answers that the named account requested, under any of its storage ids or under the given one.
    Owner(String),
    /// All envelopes.
    All,
}

/// Retention policy of the envelope log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EnvelopeRetentionPolicy {
    /// Maximum envelope age in milliseconds; `None` for no limit.
    pub age_ms_max: Option<i64>,
    /// Maximum total size of envelopes in bytes; `None` for no limit.
    pub bytes_max: Option<u64>,
}

/// Earliest plausible clock reading in Unix milliseconds: 2026-01-01, before this program's first release.
pub const CLOCK_MIN_MS: i64 = 1_767_225_600_000;

const DAY_MS: i64 = 86_400_000;

/// An implausible system clock reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImplausibleSystemClock {
    /// The system clock shows a date before 2026 ([`CLOCK_MIN_MS`]).
    Behind,
    /// The system clock is more than a year ahead of the newest stored envelope.
    Ahead,
}

impl ImplausibleSystemClock {
    /// Message that warns the operator about the implausible system clock.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Behind => {
                "the system clock is earlier than this version's release date; correct it, or envelopes will have wrong timestamps"
            }
            Self::Ahead => {
                "the system clock is more than a year ahead of the newest envelope; correct it, or ignore this if the node \
                 was offline for that long"
            }
        }
    }
}

/// Clock for deciding which stored envelopes have expired, protected against forward jumps of the system clock.
///
/// Follows the wall clock, but advances by at most one day per elapsed hour, and by at most one day across a restart. A
/// clock that is wrong for an hour therefore cannot purge a log with a retention of one month.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EnvelopeRetentionClock {
    /// Current time of this clock in Unix milliseconds; `None` until the first plausible system clock reading.
    at_ms: Option<i64>,
}

impl EnvelopeRetentionClock {
    /// Creates a retention clock that continues from `newest_envelope_ms`, the timestamp of the newest log entry.
    pub fn resume_from(newest_envelope_ms: Option<i64>) -> Self {
        let plausible_ms =
            newest_envelope_ms.filter(|newest_envelope_ms| *newest_envelope_ms >= CLOCK_MIN_MS);
        Self {
            at_ms: plausible_ms.map(|newest_envelope_ms| newest_envelope_ms.saturating_add(DAY_MS)),
        }
    }

    /// Sets this clock to the system time `wall_clock_ms`, and returns its new time in Unix milliseconds. To resist
    /// jumps of the system clock, it advances by at most 24 times `elapsed_ms`, the real time since the last call.
    pub fn advance_toward_wall_clock(&mut self, wall_clock_ms: i64, elapsed_ms: i64) -> i64 {
        if wall_clock_ms >= CLOCK_MIN_MS {
            let upper_bound = |at_ms: i64| at_ms.saturating_add(elapsed_ms.saturating_mul(24));
            self.at_ms = Some(
                self.at_ms.map_or(wall_clock_ms, |at_ms| wall_clock_ms.min(upper_bound(at_ms))),
            );
        }
        self.at_ms.unwrap_or(wall_clock_ms)
    }

    /// Checks the wall clock reading `clock_ms` for plausibility.
    pub fn check_wall_clock(&self, clock_ms: i64) -> Option<ImplausibleSystemClock> {
        if clock_ms < CLOCK_MIN_MS {
            return Some(ImplausibleSystemClock::Behind);
        }
        let is_ahead = |at_ms: i64| clock_ms.saturating_sub(at_ms) > 366 * DAY_MS;
        self.at_ms.is_some_and(is_ahead).then_some(ImplausibleSystemClock::Ahead)
    }
}

/// Query for one page of the envelope log, newest entries first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EnvelopeLogPageQuery {
    /// Page size, at most [`PAGE_MAX`].
    pub limit: usize,
    /// Inclusive lower bound on the timestamp, in Unix milliseconds.
    pub since_ms: i64,
    /// Pagination cursor: the last entry of the previous page. An unknown id yields an empty page.
    pub after: Option<EnvelopeId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;
    const NOW_MS: i64 = CLOCK_MIN_MS + 100 * DAY_MS;

    #[test]
    fn forward_jump_advances_retention_clock_one_day_per_hour() {
        let mut clock = EnvelopeRetentionClock::resume_from(None);
        assert_eq!(clock.advance_toward_wall_clock(NOW_MS, 0), NOW_MS);
        assert_eq!(clock.advance_toward_wall_clock(NOW_MS + HOUR_MS, HOUR_MS), NOW_MS + HOUR_MS);
        let far_future_ms = NOW_MS + 500 * DAY_MS;
        assert_eq!(
            clock.advance_toward_wall_clock(far_future_ms, HOUR_MS),
            NOW_MS + HOUR_MS + DAY_MS
        );
        assert_eq!(clock.check_wall_clock(far_future_ms), Some(ImplausibleSystemClock::Ahead));
        // The log clock recovers once the wall clock is correct again.
        let correct_ms = NOW_MS + 3 * HOUR_MS;
        assert_eq!(
            (
                clock.advance_toward_wall_clock(correct_ms, HOUR_MS),
                clock.check_wall_clock(correct_ms)
            ),
            (correct_ms, None)
        );
    }

    #[test]
    fn unset_wall_clock_is_ignored() {
        let mut clock = EnvelopeRetentionClock::resume_from(None);
        assert_eq!(clock.advance_toward_wall_clock(5, 0), 5);
        assert_eq!(clock.check_wall_clock(5), Some(ImplausibleSystemClock::Behind));
        assert_eq!(clock.advance_toward_wall_clock(NOW_MS, 10), NOW_MS);
        assert_eq!(clock.advance_toward_wall_clock(5, 10), NOW_MS);
    }

    #[test]
    fn retention_clock_catches_up_after_downtime() {
        let mut clock = EnvelopeRetentionClock::resume_from(Some(NOW_MS));
        let month_later_ms = NOW_MS + 30 * DAY_MS;
        assert_eq!(clock.advance_toward_wall_clock(month_later_ms, 0), NOW_MS + DAY_MS);
        assert_eq!(clock.check_wall_clock(month_later_ms), None);
        assert_eq!(clock.advance_toward_wall_clock(month_later_ms, 30 * HOUR_MS), month_later_ms);
    }
}
