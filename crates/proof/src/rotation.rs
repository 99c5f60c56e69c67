//! Key rotation records: the holder of a key names its successor.
//!
//! A record is a JSON object with exactly these string members:
//!
//! | member | value |
//! |---|---|
//! | `type` | `bizra-key-rotation-v1` |
//! | `old_public_key` | the retired key, 64 lower-case hex digits |
//! | `new_public_key` | the successor, a different key, 64 lower-case hex digits |
//! | `at` | time claimed by the key holder: RFC 3339, UTC, milliseconds, `Z` |
//! | `signature` | by the old key, 128 lower-case hex digits |
//! | `proof` | by the new key, 128 lower-case hex digits |
//!
//! `signature` covers `bizra-pci-rotation-v1:` and the canonical form (RFC 8785) of the first four members. `proof`
//! covers `bizra-pci-rotation-proof-v1:` and the canonical form of the first five, and proves possession of the new
//! key. Anyone who trusts the old key can verify a record on its own. It asserts nothing about the time before `at`. A
//! stolen key can also name a successor, so the first record seen wins.

use serde_json::{Map, Value};

use crate::envelope::{format_timestamp, parse_timestamp_ms};
use crate::identity::{NodeKey, PublicKey, Signature, SignaturePurpose, VerifyError};
use crate::json::{self, JsonError};

/// Value of the `type` field in a key rotation record.
pub const TYPE: &str = "bizra-key-rotation-v1";

/// JSON field names of a key rotation record, in serialization order.
const MEMBERS: [&str; 6] = ["type", "old_public_key", "new_public_key", "at", "signature", "proof"];

/// A verified key rotation record, in which an old signing key names its successor; signed by both keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRotation {
    old: PublicKey,
    new: PublicKey,
    at: String,
    signature: Signature,
    proof: Signature,
}

/// Error from creating or verifying a rotation record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    /// The key rotation record is not valid strict JSON (I-JSON).
    #[error("not a key rotation record: {0}")]
    Json(#[from] JsonError),
    /// The record is not a JSON object with exactly the six expected string fields.
    #[error("a rotation record must be an object with exactly these string members: {}", MEMBERS.join(", "))]
    InvalidFields,
    /// Unsupported type or version.
    #[error("unsupported key rotation record: its type is not {TYPE}")]
    Type,
    /// A key or signature is malformed, or a key is weak.
    #[error("{member}: {error}")]
    MalformedField {
        /// Name of the invalid JSON field in the key rotation record.
        member: &'static str,
        /// Reason why the key or signature is invalid.
        error: VerifyError,
    },
    /// The timestamp is out of range or not in the canonical format.
    #[error(
        "invalid key rotation record: `at` must be a timestamp such as 2026-01-31T12:00:00.000Z"
    )]
    Time,
    /// The old and the new key are identical.
    #[error("the old and the new key of the key rotation are the same")]
    SameKey,
    /// The old key's signature is invalid.
    #[error("the old key did not sign this rotation record")]
    Signature,
    /// The new key's proof of possession is invalid.
    #[error("the new key did not sign this rotation record")]
    Proof,
}

impl KeyRotation {
    /// Creates a record that rotates `old` to `new` at `at_ms` (Unix milliseconds).
    ///
    /// # Errors
    /// If the time is not representable or the keys are identical.
    pub fn sign(old: &NodeKey, new: &NodeKey, at_ms: i64) -> Result<Self, RotationError> {
        let at = format_timestamp(at_ms).ok_or(RotationError::Time)?;
        let (old_key, new_key) = (*old.public_key(), *new.public_key());
        if old_key == new_key {
            return Err(RotationError::SameKey);
        }
        let statement = signing_bytes(&old_key, &new_key, &at, None)?;
        let signature = old.sign(SignaturePurpose::Rotation, &statement).signature;
        let statement = self::signing_bytes(&old_key, &new_key, &at, Some(&signature))?;
        let proof = new.sign(SignaturePurpose::RotationProof, &statement).signature;
        Ok(Self { old: old_key, new: new_key, at, signature, proof })
    }

    /// Parses a record and verifies both signatures.
    ///
    /// # Errors
    /// [`RotationError`] if the record is malformed or a signature is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Self, RotationError> {
        Self::from_json(&json::parse(bytes)?)
    }

    /// Reads a key rotation record from a JSON value, with the same checks as [`KeyRotation::parse`].
    ///
    /// # Errors
    /// As [`KeyRotation::parse`].
    pub fn from_json(record: &Value) -> Result<Self, RotationError> {
        let members = record.as_object().ok_or(RotationError::InvalidFields)?;
        let text = |member: &&str| members.get(*member).and_then(Value::as_str);
        let texts: Vec<&str> = MEMBERS.iter().filter_map(text).collect();
        let [kind, old, new, at, signature, proof] = texts[..] else {
            return Err(RotationError::InvalidFields);
        };
        if members.len() != MEMBERS.len() {
            return Err(RotationError::InvalidFields);
        }
        if kind != TYPE {
            return Err(RotationError::Type);
        }
        let at_ms = parse_timestamp_ms(at).ok_or(RotationError::Time)?;
        let malformed = |member| move |error| RotationError::MalformedField { member, error };
        let signature = Signature::from_hex(signature).map_err(malformed("signature"))?;
        let proof = Signature::from_hex(proof).map_err(malformed("proof"))?;
        let old = PublicKey::from_hex(old).map_err(malformed("old_public_key"))?;
        let new = PublicKey::from_hex(new).map_err(malformed("new_public_key"))?;
        if old == new {
            return Err(RotationError::SameKey);
        }
        let at = format_timestamp(at_ms).ok_or(RotationError::Time)?;
        old.verify(SignaturePurpose::Rotation, &signing_bytes(&old, &new, &at, None)?, &signature)
            .map_err(|_| RotationError::Signature)?;
        new.verify(
            SignaturePurpose::RotationProof,
            &signing_bytes(&old, &new, &at, Some(&signature))?,
            &proof,
        )
        .map_err(|_| RotationError::Proof)?;
        Ok(Self { old, new, at, signature, proof })
    }

    /// The retired key.
    pub fn old_key(&self) -> &PublicKey {
        &self.old
    }

    /// The successor key.
    pub fn new_key(&self) -> &PublicKey {
        &self.new
    }

    /// Rotation time claimed by the key holder (RFC 3339).
    pub fn rotated_at(&self) -> &str {
        &self.at
    }

    /// The record as a JSON object.
    pub fn to_json(&self) -> Value {
        let mut record =
            rotation_json_fields(&self.old, &self.new, &self.at, Some(&self.signature));
        record.insert("proof".to_owned(), Value::String(self.proof.to_hex()));
        Value::Object(record)
    }

    /// Serializes the record as canonical JSON.
    ///
    /// # Errors
    /// Never fails in practice: strings always have a canonical form.
    pub fn to_bytes(&self) -> Result<Vec<u8>, RotationError> {
        Ok(json::to_canonical_bytes(&self.to_json())?)
    }
}

/// Returns the bytes to sign for a key rotation record. When the new key signs, they include the old key's
/// `old_key_signature`.
fn signing_bytes(
    old: &PublicKey,
    new: &PublicKey,
    timestamp: &str,
    old_key_signature: Option<&Signature>,
) -> Result<Vec<u8>, JsonError> {
    json::to_canonical_bytes(&Value::Object(rotation_json_fields(
        old,
        new,
        timestamp,
        old_key_signature,
    )))
}

fn rotation_json_fields(
    old: &PublicKey,
    new: &PublicKey,
    timestamp: &str,
    old_key_signature: Option<&Signature>,
) -> Map<String, Value> {
    let fields = [
        ("type", Some(TYPE.to_owned())),
        ("old_public_key", Some(old.to_hex())),
        ("new_public_key", Some(new.to_hex())),
        ("at", Some(timestamp.to_owned())),
        ("signature", old_key_signature.map(Signature::to_hex)),
    ];
    let present = fields.into_iter().filter_map(|(member, text)| Some((member, text?)));
    present.map(|(member, text)| (member.to_owned(), Value::String(text))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    const AT_MS: i64 = 1_767_225_600_123;

    fn keys() -> [NodeKey; 3] {
        [1, 2, 3].map(|byte| NodeKey::from_secret(&[byte; 32]))
    }

    fn record() -> Value {
        let [old, new, _] = keys();
        KeyRotation::sign(&old, &new, AT_MS).unwrap().to_json()
    }

    #[test]
    fn record_round_trips() {
        let [old, new, _] = keys();
        let rotation = KeyRotation::sign(&old, &new, AT_MS).unwrap();
        assert_eq!(KeyRotation::parse(&rotation.to_bytes().unwrap()), Ok(rotation.clone()));
        assert_eq!((rotation.old_key(), rotation.new_key()), (old.public_key(), new.public_key()));
        assert_eq!(rotation.rotated_at(), "2026-01-01T00:00:00.123Z");
    }

    #[test]
    fn record_encoding_is_stable() {
        // Other implementations verify these.
        let digest = domain_hash(&record());
        assert_eq!(digest, "a3c3828d20b1b70d35af0526e365f4edf0a99ba34c7566fee3992fd9d494855a");
    }

    fn domain_hash(record: &Value) -> String {
        let bytes = json::to_canonical_bytes(record).unwrap();
        crate::digest::domain_separated_digest(&bytes).to_hex()
    }

    #[test]
    fn tampered_record_is_rejected() {
        let [_, _, third] = keys();
        let other = third.public_key().to_hex();
        for (member, value, error) in [
            ("type", json!("bizra-key-rotation-v2"), RotationError::Type),
            ("old_public_key", json!(other), RotationError::Signature),
            ("new_public_key", json!(other), RotationError::Signature),
            ("at", json!("2026-01-01T00:00:00.124Z"), RotationError::Signature),
            ("at", json!("2026-01-01T00:00:00Z"), RotationError::Time),
            ("at", json!("2026-01-01T00:00:00.123+00:00"), RotationError::Time),
            ("at", json!(1), RotationError::InvalidFields),
            ("signature", json!("00".repeat(64)), RotationError::Signature),
            ("proof", json!("00".repeat(64)), RotationError::Proof),
            ("more", json!(""), RotationError::InvalidFields),
        ] {
            let mut changed = record();
            changed[member] = value;
            assert_eq!(KeyRotation::from_json(&changed), Err(error), "{member}");
        }
        for member in MEMBERS {
            let mut incomplete = record();
            incomplete.as_object_mut().unwrap().remove(member);
            assert_eq!(
                KeyRotation::from_json(&incomplete),
                Err(RotationError::InvalidFields),
                "{member}"
            );
        }
        let mut weak = record();
        weak["new_public_key"] = json!(format!("01{}", "00".repeat(31)));
        let error = VerifyError::WeakKey;
        assert_eq!(
            KeyRotation::from_json(&weak),
            Err(RotationError::MalformedField { member: "new_public_key", error })
        );
        let duplicate_key = record().to_string().replacen('{', "{\"at\":\"x\",", 1);
        assert!(matches!(
            KeyRotation::parse(duplicate_key.as_bytes()),
            Err(RotationError::Json(_))
        ));
    }

    #[test]
    fn rotation_requires_proof_of_possession() {
        let [old, new, _] = keys();
        let at = format_timestamp(AT_MS).unwrap();
        let (old_key, new_key) = (old.public_key(), new.public_key());
        let first = signing_bytes(old_key, new_key, &at, None).unwrap();
        let signature = old.sign(SignaturePurpose::Rotation, &first).signature;
        let second = signing_bytes(old_key, new_key, &at, Some(&signature)).unwrap();
        let mut record = record();
        // Proofs by the wrong key, for the wrong use, or over the wrong statement.
        for proof in [
            old.sign(SignaturePurpose::RotationProof, &second),
            new.sign(SignaturePurpose::Rotation, &second),
            new.sign(SignaturePurpose::Message, &second),
            new.sign(SignaturePurpose::Envelope, &second),
            new.sign(SignaturePurpose::RotationProof, &first),
        ] {
            record["proof"] = json!(proof.signature.to_hex());
            assert_eq!(KeyRotation::from_json(&record), Err(RotationError::Proof));
        }
    }

    #[test]
    fn a_key_cannot_rotate_to_itself() {
        let [old, new, _] = keys();
        assert_eq!(KeyRotation::sign(&old, &old, AT_MS), Err(RotationError::SameKey));
        assert_eq!(KeyRotation::sign(&old, &new, -1), Err(RotationError::Time));
        let mut same = record();
        same["new_public_key"] = same["old_public_key"].clone();
        assert_eq!(KeyRotation::from_json(&same), Err(RotationError::SameKey));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            prop_assert!(KeyRotation::parse(&bytes).is_err());
        }

        #[test]
        fn any_bit_flip_is_detected(bit in any::<prop::sample::Index>()) {
            let [old, new, _] = keys();
            let rotation = KeyRotation::sign(&old, &new, AT_MS).unwrap();
            let mut bytes = rotation.to_bytes().unwrap();
            let bit = bit.index(8 * bytes.len());
            bytes[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(KeyRotation::parse(&bytes).is_err());
        }
    }
}
