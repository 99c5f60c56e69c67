//! Decisions, and the certificates that prove them. A node that is alone is the only validator, so its
//! signature decides.
//!
//! A certificate is a JSON object with exactly these members:
//!
//! | member | value |
//! |---|---|
//! | `type` | `bizra-decision-v1` |
//! | `mode` | `solo`: there was one validator |
//! | `height` | the number of the decision: 1, 2, 3 and so on |
//! | `proposal` | the id of what was decided, which is the digest of what it says |
//! | `constitution` | digest of the constitution that it was judged under |
//! | `decided_at` | when: RFC 3339, UTC, milliseconds, `Z` |
//! | `validators` | the public key of the validator, in an array |
//! | `quorum` | how many had to vote: 1 |
//! | `votes` | its `public_key` and `signature`, in an array |
//!
//! The signature is over `bizra-fed-vote-v1:` and the canonical form (RFC 8785) of all members but
//! `votes`. Whoever trusts the validator can check a certificate with nothing but the certificate.

use bizra_proof::digest::Digest;
use bizra_proof::envelope::{timestamp_ms, timestamp_text};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{KeyUse, PublicKey, Signature};
use bizra_proof::json;
use bizra_proof::json::{INTEGER_MAX, JsonError};
use serde_json::{Value, json};

use crate::federation::ProposalId;

/// What `type` says.
pub const TYPE: &str = "bizra-decision-v1";

/// How far the decisions are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Decisions {
    /// The height of the last; 0 before the first.
    pub height: u64,
    /// Patterns that a decision speaks for that is kept.
    pub patterns: u64,
}

/// What the validator signs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    height: u64,
    proposal: ProposalId,
    constitution: Digest,
    at: String,
    validator: PublicKey,
}

/// A signed decision. It may be a lie until [`SignedDecision::verify`] said otherwise, unless
/// [`Decision::certify`] made it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedDecision {
    decision: Decision,
    signature: Signature,
}

/// Why something is no certificate that holds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// A member is missing or cannot be what it is.
    #[error("{0} is missing or wrong")]
    Member(&'static str),
    /// It is not spelled as the certificate of this decision is.
    #[error("it has other members or values than the certificate of this decision")]
    Form,
    /// The signature is not by this key over this decision.
    #[error("the vote of {0} is not signed by it")]
    Signature(NodeId),
    /// It has no canonical form.
    #[error("not a certificate: {0}")]
    Json(#[from] JsonError),
}

impl Decision {
    /// That `validator` decides `proposal` at `height`, a whole number from 1 on.
    ///
    /// # Errors
    /// [`CertificateError::Member`] for a height or time that none can have.
    pub fn new(
        height: u64,
        proposal: ProposalId,
        constitution: Digest,
        at_ms: i64,
        validator: PublicKey,
    ) -> Result<Self, CertificateError> {
        if !(1..=INTEGER_MAX.unsigned_abs()).contains(&height) {
            return Err(CertificateError::Member("height"));
        }
        let at = timestamp_text(at_ms).ok_or(CertificateError::Member("decided_at"))?;
        Ok(Self { height, proposal, constitution, at, validator })
    }

    /// The bytes that the validator signs with [`KeyUse::Vote`].
    ///
    /// # Errors
    /// None: texts and a whole number always have a canonical form.
    pub fn statement(&self) -> Result<Vec<u8>, CertificateError> {
        Ok(json::canonical(&self.to_json())?)
    }

    /// The certificate with this signature, if it holds.
    ///
    /// # Errors
    /// As [`SignedDecision::verify`].
    pub fn certify(self, signature: Signature) -> Result<SignedDecision, CertificateError> {
        let certificate = SignedDecision { decision: self, signature };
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
            "decided_at": self.at,
            "validators": [self.validator.to_hex()],
            "quorum": 1,
        })
    }
}

impl SignedDecision {
    /// The number of the decision.
    pub fn height(&self) -> u64 {
        self.decision.height
    }

    /// What was decided.
    pub fn proposal(&self) -> ProposalId {
        self.decision.proposal
    }

    /// Digest of the constitution that it was judged under.
    pub fn constitution(&self) -> Digest {
        self.decision.constitution
    }

    /// Who decided.
    pub fn validator(&self) -> &PublicKey {
        &self.decision.validator
    }

    /// Checks the signature.
    ///
    /// # Errors
    /// [`CertificateError::Signature`].
    pub fn verify(&self) -> Result<(), CertificateError> {
        let (validator, statement) = (self.validator(), self.decision.statement()?);
        let verified = validator.verify(KeyUse::Vote, &statement, &self.signature);
        verified.map_err(|_| CertificateError::Signature(validator.node_id()))
    }

    /// As an object.
    pub fn to_json(&self) -> Value {
        let (public_key, signature) = (self.validator().to_hex(), self.signature.to_hex());
        let mut members = self.decision.to_json();
        members["votes"] = json!([{ "public_key": public_key, "signature": signature }]);
        members
    }

    /// Reads what [`SignedDecision::to_json`] wrote, without believing it.
    ///
    /// # Errors
    /// [`CertificateError`] for whatever is spelled differently.
    pub fn from_json(value: &Value) -> Result<Self, CertificateError> {
        use CertificateError::Member;
        let text =
            |pointer, name| value.pointer(pointer).and_then(Value::as_str).ok_or(Member(name));
        let height = value.get("height").and_then(Value::as_u64).ok_or(Member("height"))?;
        let proposal = ProposalId::from_text(text("/proposal", "proposal")?);
        let constitution = Digest::from_hex(text("/constitution", "constitution")?);
        let at_ms = timestamp_ms(text("/decided_at", "decided_at")?);
        let validator = PublicKey::admit_hex(text("/validators/0", "validators")?);
        let signature = Signature::from_hex(text("/votes/0/signature", "votes")?);
        let decision = Decision::new(
            height,
            proposal.ok_or(Member("proposal"))?,
            constitution.map_err(|_| Member("constitution"))?,
            at_ms.ok_or(Member("decided_at"))?,
            validator.map_err(|_| Member("validators"))?,
        )?;
        let read = Self { decision, signature: signature.map_err(|_| Member("votes"))? };
        // All the rest follows from these.
        if read.to_json() == *value { Ok(read) } else { Err(CertificateError::Form) }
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

    fn decide(height: u64, at_ms: i64) -> Result<Decision, CertificateError> {
        let constitution = domain_separated_digest(b"constitution");
        Decision::new(height, ProposalId([3; 32]), constitution, at_ms, *key(1).public_key())
    }

    fn signed_for(key_use: KeyUse) -> Result<SignedDecision, CertificateError> {
        let decision = decide(7, NOW_MS).unwrap();
        let signed = key(1).sign(key_use, &decision.statement().unwrap());
        decision.certify(signed.signature)
    }

    fn checked(value: &Value) -> Result<(), CertificateError> {
        SignedDecision::from_json(value)?.verify()
    }

    #[test]
    fn what_no_decision_can_be_is_not_made() {
        assert_eq!(decide(0, NOW_MS), Err(CertificateError::Member("height")));
        assert_eq!(decide(1 << 53, NOW_MS), Err(CertificateError::Member("height")));
        assert_eq!(decide(1, i64::MAX), Err(CertificateError::Member("decided_at")));
        assert!(decide(INTEGER_MAX.unsigned_abs(), NOW_MS).is_ok());
    }

    #[test]
    fn a_signature_for_anything_else_is_no_vote() {
        let expected = Err(CertificateError::Signature(key(1).public_key().node_id()));
        for key_use in [KeyUse::Message, KeyUse::Envelope, KeyUse::Proposal, KeyUse::Rotation] {
            assert_eq!(signed_for(key_use), expected, "{key_use:?}");
        }
    }

    #[test]
    fn a_certificate_holds_until_any_field_is_changed() {
        let whole = signed_for(KeyUse::Vote).unwrap().to_json();
        assert_eq!(checked(&whole), Ok(()));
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
            let mut changed = whole.clone();
            let place = changed.pointer_mut(pointer).unwrap();
            assert_ne!(*place, value, "{pointer}");
            *place = value;
            assert!(checked(&changed).is_err(), "{pointer}: {changed}");
        }
        for name in whole.as_object().unwrap().keys() {
            let mut less = whole.clone();
            less.as_object_mut().unwrap().remove(name);
            assert!(checked(&less).is_err(), "without {name}");
        }
        let mut more = whole.clone();
        more["note"] = json!("x");
        assert!(checked(&more).is_err(), "what nobody signed is not in it");
        assert!(checked(&json!(null)).is_err() && checked(&json!([1])).is_err());
    }

    proptest! {
        #[test]
        fn no_flipped_bit_leaves_a_certificate_that_holds(at in any::<prop::sample::Index>()) {
            let whole = signed_for(KeyUse::Vote).unwrap();
            let mut bytes = json::canonical(&whole.to_json()).unwrap();
            let bit = at.index(bytes.len() * 8);
            bytes[bit / 8] ^= 1 << (bit % 8);
            let holds = json::parse(&bytes).is_ok_and(|value| checked(&value).is_ok());
            prop_assert!(!holds, "bit {bit}");
        }
    }
}
