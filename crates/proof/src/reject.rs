//! Machine-readable reject codes for envelopes and content.

use std::fmt;

/// Reason for a rejection. The number and the name are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum RejectCode {
    /// Not rejected.
    Success = 0,
    /// Malformed JSON, a wrong type, an unknown field, or a value out of its range.
    RejectSchema = 1,
    /// A required field is absent.
    RejectMissingField = 2,
    /// Unsupported envelope version.
    RejectVersion = 3,
    /// The signature was not made by the stated key over this header.
    RejectSignature = 10,
    /// The TTL has expired.
    RejectExpired = 11,
    /// The envelope's id was already seen, so the message is a replay.
    RejectReplay = 12,
    /// The timestamp is in the future by more than the tolerated clock skew.
    RejectFuture = 13,
    /// The sender's node id does not match the public key, whose first 16 bytes it must be.
    RejectSenderMismatch = 14,
    /// The content does not match its signed hash.
    RejectHashMismatch = 15,
    /// The key is of small order, has a torsion component or is non-canonical.
    RejectWeakKey = 16,
    /// The envelope is addressed to another node.
    RejectAudience = 17,
    /// The content is malformed or too large (schema gate).
    RejectGateSchema = 20,
    /// The content has no verified signature (signature gate).
    RejectGateSig = 21,
    /// The sender's trust score is too low, or it is temporarily blocked (rate gate).
    RejectGateRate = 22,
    /// The content's signal-to-noise score is too low or unavailable (SNR gate).
    RejectGateSNR = 23,
    /// The action fails the check for fidelity, accountability, transparency and ethics (FATE gate).
    RejectGateFATE = 24,
    /// The content's quality score is too low or unavailable (Ihsan gate), or harm detection or moderation flagged it.
    RejectGateIhsan = 25,
    /// A capacity limit, such as that of a queue or of the replay window, is reached.
    RejectQuota = 40,
    /// The operation timed out.
    RejectTimeout = 42,
    /// Internal error in the node.
    RejectInternal = 50,
}

impl RejectCode {
    /// All codes in numeric order.
    pub const ALL: [Self; 21] = [
        Self::Success,
        Self::RejectSchema,
        Self::RejectMissingField,
        Self::RejectVersion,
        Self::RejectSignature,
        Self::RejectExpired,
        Self::RejectReplay,
        Self::RejectFuture,
        Self::RejectSenderMismatch,
        Self::RejectHashMismatch,
        Self::RejectWeakKey,
        Self::RejectAudience,
        Self::RejectGateSchema,
        Self::RejectGateSig,
        Self::RejectGateRate,
        Self::RejectGateSNR,
        Self::RejectGateFATE,
        Self::RejectGateIhsan,
        Self::RejectQuota,
        Self::RejectTimeout,
        Self::RejectInternal,
    ];

    /// The numeric code.
    pub fn number(self) -> u8 {
        self as u8
    }

    /// The name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Success => "Success",
            Self::RejectSchema => "RejectSchema",
            Self::RejectMissingField => "RejectMissingField",
            Self::RejectVersion => "RejectVersion",
            Self::RejectSignature => "RejectSignature",
            Self::RejectExpired => "RejectExpired",
            Self::RejectReplay => "RejectReplay",
            Self::RejectFuture => "RejectFuture",
            Self::RejectSenderMismatch => "RejectSenderMismatch",
            Self::RejectHashMismatch => "RejectHashMismatch",
            Self::RejectWeakKey => "RejectWeakKey",
            Self::RejectAudience => "RejectAudience",
            Self::RejectGateSchema => "RejectGateSchema",
            Self::RejectGateSig => "RejectGateSig",
            Self::RejectGateRate => "RejectGateRate",
            Self::RejectGateSNR => "RejectGateSNR",
            Self::RejectGateFATE => "RejectGateFATE",
            Self::RejectGateIhsan => "RejectGateIhsan",
            Self::RejectQuota => "RejectQuota",
            Self::RejectTimeout => "RejectTimeout",
            Self::RejectInternal => "RejectInternal",
        }
    }

    /// Whether a later retry of the same request may succeed.
    pub fn is_retryable(self) -> bool {
        matches!(self, Self::RejectGateRate | Self::RejectQuota | Self::RejectTimeout)
    }

    fn description(self) -> &'static str {
        match self {
            Self::Success => "success",
            Self::RejectSchema => "the input is malformed",
            Self::RejectMissingField => "a field is missing",
            Self::RejectVersion => "the version is not supported",
            Self::RejectSignature => "the signature does not match",
            Self::RejectExpired => "the envelope has expired",
            Self::RejectReplay => "the envelope was replayed",
            Self::RejectFuture => "the timestamp is in the future",
            Self::RejectSenderMismatch => "the sender does not match the public key",
            Self::RejectHashMismatch => "the content is not what was signed",
            Self::RejectWeakKey => "the public key is weak or not canonical",
            Self::RejectAudience => "the envelope is for another node",
            Self::RejectGateSchema => "the content is malformed",
            Self::RejectGateSig => "the content is not signed",
            Self::RejectGateRate => "the sender is rate limited",
            Self::RejectGateSNR => "the signal-to-noise score is too low",
            Self::RejectGateFATE => "a FATE predicate does not hold",
            Self::RejectGateIhsan => "the Ihsan (excellence) score is too low",
            Self::RejectQuota => "quota exceeded",
            Self::RejectTimeout => "the operation timed out",
            Self::RejectInternal => "internal error",
        }
    }
}

impl fmt::Display for RejectCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PCI-{:02}: {}", self.number(), self.description())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_keep_their_numbers_and_names() {
        let numbers = RejectCode::ALL.map(RejectCode::number);
        assert_eq!(
            numbers,
            [0, 1, 2, 3, 10, 11, 12, 13, 14, 15, 16, 17, 20, 21, 22, 23, 24, 25, 40, 42, 50]
        );
        for code in RejectCode::ALL {
            assert_eq!(code.as_str(), format!("{code:?}"));
        }
        assert_eq!(RejectCode::RejectSchema.to_string(), "PCI-01: the input is malformed");
        assert_eq!(RejectCode::RejectInternal.to_string(), "PCI-50: internal error");
    }

    #[test]
    fn only_transient_codes_are_retryable() {
        let retryable: Vec<_> =
            RejectCode::ALL.into_iter().filter(|code| code.is_retryable()).collect();
        assert_eq!(
            retryable,
            [RejectCode::RejectGateRate, RejectCode::RejectQuota, RejectCode::RejectTimeout]
        );
    }
}
