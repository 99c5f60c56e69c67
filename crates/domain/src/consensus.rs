//! Decisions and certificates in solo mode, where the node is the only validator and its signature decides.
//!
//! A certificate is a JSON object with exactly these members:
//!
//! | member | value |
//! |---|---|
//! | `type` | `bizra-decision-v1` |
//! | `mode` | `solo`: there was one validator |
//! | `height` | sequence number of the decision, from 1 |
//! | `proposal` | id (digest) of the decided proposal |
//! | `constitution` | digest of the constitution that the proposal was evaluated under |
//! | `decided_at` | decision time: RFC 3339, UTC, milliseconds, `Z` |
//! | `validators` | the public key of the validator, in an array |
//! | `quorum` | number of votes required: 1 |
//! | `votes` | the validator's `public_key` and `signature`, in an array |
//!
//! The signature is over `bizra-fed-vote-v1:` and the canonical form (RFC 8785) of all members but `votes`. A
//! certificate is self-contained: anyone who trusts the validator can verify it offline.

use bizra_proof::digest::Digest;
use bizra_proof::envelope::{format_timestamp, parse_timestamp_ms};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{PublicKey, Signature, SignaturePurpose};
use bizra_proof::json;
use bizra_proof::json::{INTEGER_MAX, JsonError};
use serde_json::{Value, json};

use crate::federation::ProposalId;

/// Value of the JSON `type` field that identifies a node's signed acceptance of a pattern proposal.
pub const TYPE: &str = "bizra-decision-v1";

/// Summary of the consensus decisions in a node's database: the latest height and the number of accepted patterns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsensusStats {
    /// Sequence number of the last decision; 0 before the first.
    pub height: u64,
    /// Number of accepted patterns whose consensus decision is still in the store.
    pub patterns: u64,
}

/// Record, not yet signed, that a node outside any federation has accepted a proposal to adopt a pattern (a learned
/// text).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProposalDecision {
    height: u64,
    proposal: ProposalId,
    constitution: Digest,
    decided_at: String,
    validator: PublicKey,
}

/// Signed record that a node outside any federation has accepted a pattern proposal. After parsing one, call
/// [`SignedProposalDecision::verify`] before trusting it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedProposalDecision {
    decision: ProposalDecision,
    signature: Signature,
}

/// Parse or verification error of a signed consensus decision (a certificate).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SignedDecisionError {
    /// The named field of the certificate's JSON is missing or invalid.
    #[error("decision certificate field {0} is missing or invalid")]
    InvalidField(&'static str),
    /// The certificate's JSON has unexpected fields or values.
    #[error("the consensus commit certificate has unexpected JSON fields or values")]
    Malformed,
    /// The validator's signature is invalid.
    #[error("the consensus commit certificate has an invalid signature from validator {0}")]
    Signature(NodeId),
    /// The certificate cannot be serialized as canonical JSON (RFC 8785).
    #[error("the decision certificate cannot be serialized as canonical JSON: {0}")]
    Json(#[from] JsonError),
}

impl ProposalDecision {
    /// Creates an unsigned record that `validator` accepted `proposal`. `height` is its sequence number, from 1.
    ///
    /// # Errors
    /// [`SignedDecisionError::InvalidField`] if the height or the time is out of range.
    pub fn new(
        height: u64,
        proposal: ProposalId,
        constitution: Digest,
        at_ms: i64,
        validator: PublicKey,
    ) -> Result<Self, SignedDecisionError> {
        if !(1..=INTEGER_MAX.unsigned_abs()).contains(&height) {
            return Err(SignedDecisionError::InvalidField("height"));
        }
        let decided_at =
            format_timestamp(at_ms).ok_or(SignedDecisionError::InvalidField("decided_at"))?;
        Ok(Self { height, proposal, constitution, decided_at, validator })
    }

    /// The bytes that the validator signs with [`SignaturePurpose::Vote`].
    ///
    /// # Errors
    /// None in practice: strings and an integer always have a canonical form.
    pub fn signing_bytes(&self) -> Result<Vec<u8>, SignedDecisionError> {
        Ok(json::to_canonical_bytes(&self.to_json())?)
    }

    /// Verifies `signature` over this decision, and returns the signed decision.
    ///
    /// # Errors
    /// As [`SignedProposalDecision::verify`].
    pub fn with_verified_signature(
        self,
        signature: Signature,
    ) -> Result<SignedProposalDecision, SignedDecisionError> {
        let certificate = SignedProposalDecision { decision: self, signature };
        certificate.verify()?;
        Ok(certificate)
    }

    fn to_json(&self) -> Value {
        json!({
            "type": TYPE,
            "mode": "solo",
            "height": self.height,
            "proposal": self.proposal.to_string(),
            "constitution": self.constitution.to_hex(),
            "decided_at": self.decided_at,
            "validators": [self.validator.to_hex()],
            "quorum": 1,
        })
    }
}

impl SignedProposalDecision {
    /// Sequence number of the decision, from 1.
    pub fn height(&self) -> u64 {
        self.decision.height
    }

    /// Id of the decided proposal.
    pub fn proposal_id(&self) -> ProposalId {
        self.decision.proposal
    }

    /// Digest of the constitution (gate configuration) that the proposal was checked against.
    pub fn constitution_digest(&self) -> Digest {
        self.decision.constitution
    }

    /// Public key of the deciding validator.
    pub fn validator(&self) -> &PublicKey {
        &self.decision.validator
    }

    /// Checks the signature.
    ///
    /// # Errors
    /// [`SignedDecisionError::Signature`].
    pub fn verify(&self) -> Result<(), SignedDecisionError> {
        let (validator, statement) = (self.validator(), self.decision.signing_bytes()?);
        let result = validator.verify(SignaturePurpose::Vote, &statement, &self.signature);
        result.map_err(|_| SignedDecisionError::Signature(validator.node_id()))
    }

    /// Serializes the signed decision as a JSON object.
    pub fn to_json(&self) -> Value {
        let (public_key, signature) = (self.validator().to_hex(), self.signature.to_hex());
        let mut object = self.decision.to_json();
        object["votes"] = json!([{ "public_key": public_key, "signature": signature }]);
        object
    }

    /// Parses the output of [`SignedProposalDecision::to_json`], without verifying the signature.
    ///
    /// # Errors
    /// [`SignedDecisionError`] for any deviation from that format.
    pub fn from_json(value: &Value) -> Result<Self, SignedDecisionError> {
        use SignedDecisionError::InvalidField;
        let string_field = |pointer, name| {
            value.pointer(pointer).and_then(Value::as_str).ok_or(InvalidField(name))
        };
        let height = value.get("height").and_then(Value::as_u64).ok_or(InvalidField("height"))?;
        let proposal = ProposalId::from_text(string_field("/proposal", "proposal")?);
        let constitution = Digest::from_hex(string_field("/constitution", "constitution")?);
        let at_ms = parse_timestamp_ms(string_field("/decided_at", "decided_at")?);
        let validator = PublicKey::from_hex(string_field("/validators/0", "validators")?);
        let signature = Signature::from_hex(string_field("/votes/0/signature", "votes")?);
        let decision = ProposalDecision::new(
            height,
            proposal.ok_or(InvalidField("proposal"))?,
            constitution.map_err(|_| InvalidField("constitution"))?,
            at_ms.ok_or(InvalidField("decided_at"))?,
            validator.map_err(|_| InvalidField("validators"))?,
        )?;
        let parsed = Self { decision, signature: signature.map_err(|_| InvalidField("votes"))? };
        // All other members are derived from these.
        if parsed.to_json() == *value { Ok(parsed) } else { Err(SignedDecisionError::Malformed) }
    }
}

#[cfg(test)]
mod tests {
    use bizra_proof::digest::domain_separated_digest;
    use bizra_proof::identity::NodeKey;
    use proptest::prelude::*;

    use super::*;

    const NOW_MS: i64 = 1_767_225_600_123;

    fn key(secret: u8) -> NodeKey {
        NodeKey::from_secret(&[secret; 32])
    }

    fn decide(height: u64, at_ms: i64) -> Result<ProposalDecision, SignedDecisionError> {
        let constitution = domain_separated_digest(b"constitution");
        ProposalDecision::new(
            height,
            ProposalId([3; 32]),
            constitution,
            at_ms,
            *key(1).public_key(),
        )
    }

    fn signed_for(
        purpose: SignaturePurpose,
    ) -> Result<SignedProposalDecision, SignedDecisionError> {
        let decision = decide(7, NOW_MS).unwrap();
        let signed = key(1).sign(purpose, &decision.signing_bytes().unwrap());
        decision.with_verified_signature(signed.signature)
    }

    fn parse_and_verify(value: &Value) -> Result<(), SignedDecisionError> {
        SignedProposalDecision::from_json(value)?.verify()
    }

    #[test]
    fn an_out_of_range_height_or_time_is_rejected() {
        assert_eq!(decide(0, NOW_MS), Err(SignedDecisionError::InvalidField("height")));
        assert_eq!(decide(1 << 53, NOW_MS), Err(SignedDecisionError::InvalidField("height")));
        assert_eq!(decide(1, i64::MAX), Err(SignedDecisionError::InvalidField("decided_at")));
        assert!(decide(INTEGER_MAX.unsigned_abs(), NOW_MS).is_ok());
    }

    #[test]
    fn signature_for_another_purpose_is_rejected() {
        let expected = Err(SignedDecisionError::Signature(key(1).public_key().node_id()));
        for purpose in [
            SignaturePurpose::Message,
            SignaturePurpose::Envelope,
            SignaturePurpose::Proposal,
            SignaturePurpose::Rotation,
        ] {
            assert_eq!(signed_for(purpose), expected, "{purpose:?}");
        }
    }

    #[test]
    fn changing_any_field_invalidates_the_certificate() {
        let certificate = signed_for(SignaturePurpose::Vote).unwrap().to_json();
        assert_eq!(parse_and_verify(&certificate), Ok(()));
        for (pointer, value) in [
            ("/type", json!("bizra-decision-v2")),
            ("/mode", json!("federated")),
            ("/height", json!(8)),
            ("/height", json!(0)),
            ("/height", json!("7")),
            ("/height", json!(7.5)),
            ("/proposal", json!(format!("prop_{}", "4".repeat(64)))),
            ("/proposal", json!("x")),
            ("/constitution", json!("0".repeat(64))),
            ("/constitution", json!(1)),
            ("/decided_at", json!("2026-01-01T00:00:00.124Z")),
            ("/decided_at", json!("2026-01-01T00:00:00.123+00:00")),
            ("/validators", json!([])),
            ("/validators", json!("x")),
            ("/validators/0", json!(key(9).public_key().to_hex())),
            ("/validators/0", json!("0".repeat(64))),
            ("/validators/0", json!("\u{e9}")),
            ("/quorum", json!(0)),
            ("/votes", json!([])),
            ("/votes", json!({})),
            ("/votes/0", json!("x")),
            ("/votes/0/public_key", json!(key(9).public_key().to_hex())),
            ("/votes/0/signature", json!("0".repeat(128))),
            ("/votes/0/signature", json!("\u{6f22}")),
        ] {
            let mut changed = certificate.clone();
            let field = changed.pointer_mut(pointer).unwrap();
            assert_ne!(*field, value, "{pointer}");
            *field = value;
            assert!(parse_and_verify(&changed).is_err(), "{pointer}: {changed}");
        }
        for name in certificate.as_object().unwrap().keys() {
            let mut missing_field = certificate.clone();
            missing_field.as_object_mut().unwrap().remove(name);
            assert!(parse_and_verify(&missing_field).is_err(), "without {name}");
        }
        let mut extra_field = certificate.clone();
        extra_field["note"] = json!("x");
        assert!(
            parse_and_verify(&extra_field).is_err(),
            "an unsigned extra field must be rejected"
        );
        assert!(parse_and_verify(&json!(null)).is_err() && parse_and_verify(&json!([1])).is_err());
    }

    proptest! {
        #[test]
        fn any_bit_flip_invalidates_the_certificate(at in any::<prop::sample::Index>()) {
            let certificate = signed_for(SignaturePurpose::Vote).unwrap();
            let mut bytes = json::to_canonical_bytes(&certificate.to_json()).unwrap();
            let bit = at.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let is_valid = json::parse(&bytes).is_ok_and(|value| parse_and_verify(&value).is_ok());
            prop_assert!(!is_valid, "bit {bit}");
        }
    }
}
