//! Export of an envelope for supply-chain tools: an in-toto statement in a DSSE envelope.
//!
//! Sources: in-toto Attestation Framework 1.0, "Statement"; DSSE 1.0, "Protocol".

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::digest::sha256_hex;
use crate::identity::SignatureWithSigner;
use crate::json::{JsonError, to_canonical_bytes};

/// DSSE payload type of an in-toto statement; covered by the signature.
const PAYLOAD_TYPE: &str = "application/vnd.in-toto+json";

/// Predicate type URI. The predicate is the whole envelope, as described in `docs/signatures.md`.
const PREDICATE_TYPE: &str = "https://github.com/bizra/bizra-omega/envelope/v2";

/// An unsigned in-toto statement.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InTotoStatement(Vec<u8>);

impl InTotoStatement {
    /// Builds the statement for `envelope`.
    ///
    /// The subject is the completion text, byte for byte as the client received it, or else the payload in canonical
    /// JSON (RFC 8785).
    ///
    /// # Errors
    /// If the payload has no canonical form, which cannot happen for an envelope created or verified by this crate.
    pub fn from_envelope(envelope: &Value) -> Result<Self, JsonError> {
        let payload = &envelope["payload"];
        let (name, content) = match payload["text"].as_str() {
            Some(text) if payload["type"] == "inference" => {
                ("answer.txt", text.as_bytes().to_vec())
            }
            _ => ("payload.json", to_canonical_bytes(payload)?),
        };
        let statement = json!({
            "_type": "https://in-toto.io/Statement/v1",
            "subject": [{ "name": name, "digest": { "sha256": sha256_hex(&content) } }],
            "predicateType": PREDICATE_TYPE,
            "predicate": envelope,
        });
        Ok(Self(statement.to_string().into_bytes()))
    }

    /// Message to sign with [`SignaturePurpose::Attestation`]: DSSE's pre-authentication encoding without its `DSSEv1 `
    /// prefix.
    ///
    /// [`SignaturePurpose::Attestation`]: crate::identity::SignaturePurpose::Attestation
    pub fn signing_bytes(&self) -> Vec<u8> {
        let length = self.0.len();
        let mut bytes = format!("{} {PAYLOAD_TYPE} {length} ", PAYLOAD_TYPE.len()).into_bytes();
        bytes.extend_from_slice(&self.0);
        bytes
    }

    /// Builds the DSSE envelope. The `keyid` is the public key in hex.
    pub fn into_dsse(self, signed: &SignatureWithSigner) -> Value {
        json!({
            "payloadType": PAYLOAD_TYPE,
            "payload": STANDARD.encode(self.0),
            "signatures": [{
                "keyid": signed.public_key.to_hex(),
                "sig": STANDARD.encode(signed.signature.0),
            }],
        })
    }
}
