//! Feedback on patterns, optionally signed.
//!
//! The signature is over `bizra-pattern-feedback-v1:` and the canonical form (RFC 8785) of
//! `{type, pattern, positive, number}`. Pattern ids are content digests, so a feedback is valid on every node that has
//! the pattern. `number` increases per key and pattern, so a replayed feedback is not counted twice.

use bizra_proof::identity::{PublicKey, Signature, SignaturePurpose};
use bizra_proof::json;
use bizra_proof::json::INTEGER_MAX;
use serde_json::json;

use crate::pattern::{PatternError, PatternId};

/// Value of the `type` field in the JSON that a client signs to upvote or downvote a stored pattern.
pub const TYPE: &str = "bizra-pattern-feedback-v1";

/// Returns the bytes that a client signs, with [`SignaturePurpose::Feedback`], to upvote or downvote a stored pattern.
///
/// # Errors
/// [`PatternError::InvalidSequenceNumber`] if `sequence_number` is zero or not exactly representable in JSON.
pub fn feedback_signing_bytes(
    pattern: PatternId,
    is_positive: bool,
    sequence_number: u64,
) -> Result<Vec<u8>, PatternError> {
    if !(1..=INTEGER_MAX.unsigned_abs()).contains(&sequence_number) {
        return Err(PatternError::InvalidSequenceNumber);
    }
    Ok(json::to_canonical_bytes(&json!({
        "type": TYPE,
        "pattern": pattern.to_string(),
        "positive": is_positive,
        "number": sequence_number,
    }))?)
}

/// An upvote or downvote on a pattern (a text in the node's memory). Its signature, if any, has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatternFeedback {
    is_positive: bool,
    signer: Option<(PublicKey, u64)>,
}

impl PatternFeedback {
    /// Creates unsigned feedback, which changes a pattern's confidence but does not count towards proposing it to the
    /// federation.
    pub fn unsigned(is_positive: bool) -> Self {
        Self { is_positive, signer: None }
    }

    /// Verifies feedback signed by `key`.
    ///
    /// # Errors
    /// [`PatternError::InvalidSignature`] for an invalid signature, [`PatternError::InvalidSequenceNumber`] for an invalid number.
    pub fn verify_signed(
        pattern: PatternId,
        is_positive: bool,
        sequence_number: u64,
        key: PublicKey,
        signature: &Signature,
    ) -> Result<Self, PatternError> {
        let statement = feedback_signing_bytes(pattern, is_positive, sequence_number)?;
        let verified = key.verify(SignaturePurpose::Feedback, &statement, signature);
        verified.map_err(|_| PatternError::InvalidSignature)?;
        Ok(Self { is_positive, signer: Some((key, sequence_number)) })
    }

    /// Whether the feedback is positive.
    pub fn is_positive(&self) -> bool {
        self.is_positive
    }

    /// The signer's key and the sequence number, if the feedback is signed.
    pub fn signer_and_sequence_number(&self) -> Option<(PublicKey, u64)> {
        self.signer
    }
}

#[cfg(test)]
mod tests {
    use bizra_proof::identity::NodeKey;

    use super::*;

    const ID: PatternId = PatternId([7; 16]);

    #[test]
    fn signature_binds_key_pattern_rating_and_sequence_number() {
        let key = NodeKey::from_secret(&[1; 32]);
        let signed =
            key.sign(SignaturePurpose::Feedback, &feedback_signing_bytes(ID, true, 1).unwrap());
        let verify = |pattern, is_positive, number, key| {
            PatternFeedback::verify_signed(pattern, is_positive, number, key, &signed.signature)
        };
        let signer = *key.public_key();
        assert_eq!(
            verify(ID, true, 1, signer).unwrap().signer_and_sequence_number(),
            Some((signer, 1))
        );
        let other = *NodeKey::from_secret(&[2; 32]).public_key();
        for tampered in [
            verify(PatternId([8; 16]), true, 1, signer),
            verify(ID, false, 1, signer),
            verify(ID, true, 2, signer),
            verify(ID, true, 1, other),
        ] {
            assert_eq!(tampered, Err(PatternError::InvalidSignature));
        }
        assert_eq!(verify(ID, true, 0, signer), Err(PatternError::InvalidSequenceNumber));
        assert_eq!(verify(ID, true, 1 << 53, signer), Err(PatternError::InvalidSequenceNumber));
    }

    #[test]
    fn signature_for_another_purpose_is_rejected() {
        let key = NodeKey::from_secret(&[1; 32]);
        let statement = feedback_signing_bytes(ID, true, 1).unwrap();
        for purpose in [
            SignaturePurpose::Message,
            SignaturePurpose::Proposal,
            SignaturePurpose::Vote,
            SignaturePurpose::Approval,
        ] {
            let signed = key.sign(purpose, &statement);
            let result =
                PatternFeedback::verify_signed(ID, true, 1, *key.public_key(), &signed.signature);
            assert_eq!(result, Err(PatternError::InvalidSignature), "{purpose:?}");
        }
    }
}
