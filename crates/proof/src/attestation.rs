//! An envelope in the form that supply-chain tools read: an in-toto statement in a DSSE envelope.
//!
//! Sources: in-toto Attestation Framework 1.0, "Statement"; DSSE 1.0, "Protocol".

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::bytes::to_hex;
use crate::identity::Signed;
use crate::json::{JsonError, canonical};

/// The media type of an in-toto statement, which is signed with it.
const PAYLOAD_TYPE: &str = "application/vnd.in-toto+json";

/// What the predicate is: the whole envelope, as `docs/signatures.md` describes it.
const PREDICATE_TYPE: &str = "https://github.com/bizra/bizra-omega/envelope/v2";

/// A statement that awaits its signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement(Vec<u8>);

impl Statement {
    /// States what `envelope` says of its subject: the text of an answer, byte by byte as the caller got it, or
    /// else the payload in canonical JSON (RFC 8785).
    ///
    /// # Errors
    /// None for an envelope that was made or verified here: what has no canonical form is refused before.
    pub fn of(envelope: &Value) -> Result<Self, JsonError> {
        let payload = &envelope["payload"];
        let (name, content) = match payload["text"].as_str() {
            Some(text) if payload["type"] == "inference" => {
                ("answer.txt", text.as_bytes().to_vec())
            }
            _ => ("payload.json", canonical(payload)?),
        };
        let statement = json!({
            "_type": "https://in-toto.io/Statement/v1",
            "subject": [{ "name": name, "digest": { "sha256": to_hex(&Sha256::digest(content)) } }],
            "predicateType": PREDICATE_TYPE,
            "predicate": envelope,
        });
        Ok(Self(statement.to_string().into_bytes()))
    }

    /// What [`KeyUse::Attestation`] signs: DSSE's pre-authentication encoding after its `DSSEv1 `.
    ///
    /// [`KeyUse::Attestation`]: crate::identity::KeyUse::Attestation
    pub fn signing_bytes(&self) -> Vec<u8> {
        let length = self.0.len();
        let mut bytes = format!("{} {PAYLOAD_TYPE} {length} ", PAYLOAD_TYPE.len()).into_bytes();
        bytes.extend_from_slice(&self.0);
        bytes
    }

    /// The DSSE envelope. Its `keyid` is the public key, in hex.
    pub fn into_dsse(self, signed: &Signed) -> Value {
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
