//! Signing keys and signatures: `/api/v1/identity`.

use bizra_proof::identity::IdentityInfo;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::schema::{Base64Text, LabelText, NodeIdHex, PublicKeyHex, SignatureHex, TimeText};

/// Options for a new signing key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = IdentityGenerateRequest, examples(json!({ "label": "laptop", "activate": false })))]
pub struct IdentityGenerateRequest {
    /// Optional label for the key.
    #[schema(value_type = Option<LabelText>)]
    pub label: Option<String>,
    /// Whether the new key becomes the active signing key. Default: true.
    #[schema(default = true)]
    pub activate: Option<bool>,
}

/// Public information about one of the node's Ed25519 signing keys. The secret key stays on the node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Identity)]
pub struct IdentityResponse {
    /// Node id derived from the key.
    #[schema(value_type = NodeIdHex)]
    pub node_id: String,
    /// Ed25519 public key.
    #[schema(value_type = PublicKeyHex)]
    pub public_key: String,
    /// Label given by the owner.
    #[schema(value_type = Option<LabelText>, required)]
    pub label: Option<String>,
    /// Whether this is the active signing key.
    pub active: bool,
}

impl From<IdentityInfo> for IdentityResponse {
    fn from(info: IdentityInfo) -> Self {
        Self {
            node_id: info.node_id.to_hex(),
            public_key: info.public_key.to_hex(),
            label: info.label,
            active: info.is_active,
        }
    }
}

/// A signing key of the node, with the record of its rotation.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = IdentityRecorded)]
pub struct SigningKeyWithRotationRecord {
    /// Public information about the key.
    #[serde(flatten)]
    pub identity: IdentityResponse,
    /// Rotation record; null if the key neither replaced another nor was replaced.
    #[schema(value_type = Option<RotationRecord>, required)]
    pub rotation: Option<Value>,
}

/// All signing keys in the node's keystore.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Keystore)]
pub struct KeystoreResponse {
    /// Signing keys, the active one first.
    pub identities: Vec<SigningKeyWithRotationRecord>,
}

/// Request to make a key in the keystore the node's active signing key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = ActivateRequest, examples(json!({ "node_id": "2152f8d19b791d24453242e15f2eab6c" })))]
pub struct ActivateIdentityRequest {
    /// Node id derived from the signing key to activate.
    #[schema(value_type = NodeIdHex)]
    pub node_id: String,
}

/// Options for a key rotation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = RotateRequest, examples(json!({ "label": "laptop, since 2026" })))]
pub struct RotateIdentityRequest {
    /// Label for the new key. Default: the label of the old key.
    #[schema(value_type = Option<LabelText>)]
    pub label: Option<String>,
}

/// The message to sign. Give exactly one of `message` and `message_b64`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "message": "hello" })))]
pub struct SignRequest {
    /// Message as text.
    pub message: Option<String>,
    /// Message as base64-encoded bytes.
    #[schema(value_type = Option<Base64Text>)]
    pub message_b64: Option<String>,
    /// If true, signs `bizra-message-v1:` followed by the message, so that standard Ed25519 tools can verify the
    /// signature. If false (the default), signs the message's digest, as older nodes expect.
    pub raw: Option<bool>,
}

/// A signature and its signer.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Signature)]
pub struct MessageSignature {
    /// Ed25519 signature over the 64 hex digits of the message's domain-separated digest (BLAKE3 of `bizra-pci-v1:` and
    /// the message); with `raw`, over `bizra-message-v1:` and the message.
    #[schema(value_type = SignatureHex)]
    pub signature: String,
    /// Public key that verifies the signature.
    #[schema(value_type = PublicKeyHex)]
    pub public_key: String,
    /// Id of the node that owns the key.
    #[schema(value_type = NodeIdHex)]
    pub node_id: String,
}

/// A signature to verify. Give exactly one of `message` and `message_b64`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = VerifyRequest, examples(json!({
    "message": "hello",
    "signature": "5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
                  5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d",
    "public_key": "2152f8d19b791d24453242e15f2eab6cb7cffa7b6a5ed30097960e069881db12",
})))]
pub struct SignatureVerifyRequest {
    /// Message as text.
    pub message: Option<String>,
    /// Message as base64-encoded bytes.
    #[schema(value_type = Option<Base64Text>)]
    pub message_b64: Option<String>,
    /// Signature as 128 lower-case hex digits; anything else is invalid.
    pub signature: String,
    /// Public key as 64 lower-case hex digits; anything else is invalid.
    pub public_key: String,
}

/// Result of a signature verification. A malformed key or signature counts as invalid.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = SignatureVerdict, examples(json!({ "valid": true, "reason": null })))]
pub struct SignatureVerdict {
    /// Whether the key signed the message.
    pub valid: bool,
    /// Reason why the signature is invalid; null if it is valid.
    #[schema(required)]
    pub reason: Option<String>,
}

/// Key rotation record, signed by both the old and the new key.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({
    "type": "bizra-key-rotation-v1",
    "old_public_key": "2152f8d19b791d24453242e15f2eab6cb7cffa7b6a5ed30097960e069881db12",
    "new_public_key": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "at": "2026-01-31T12:00:00.000Z",
    "signature": "5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
                  5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d",
    "proof": "5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
              5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d",
})))]
pub struct RotationRecord {
    /// Format identifier of the record.
    pub r#type: String,
    /// Retired public key.
    #[schema(value_type = PublicKeyHex)]
    pub old_public_key: String,
    /// Replacement public key.
    #[schema(value_type = PublicKeyHex)]
    pub new_public_key: String,
    /// Time of the rotation.
    #[schema(value_type = TimeText)]
    pub at: String,
    /// Signature by the old key over the rotation record's type, public keys and time.
    #[schema(value_type = SignatureHex)]
    pub signature: String,
    /// Signature by the new key over the rotation record's type, public keys, time and `signature`.
    #[schema(value_type = SignatureHex)]
    pub proof: String,
}
