//! Ed25519 keys, signatures and their verification (RFC 8032).
//!
//! Verification is strict, so that two verifiers never disagree: signatures must be canonical, and keys that are weak,
//! non-canonical or have a torsion component are rejected during key validation.

mod key_cache;

use std::fmt;
use std::sync::Arc;

use ed25519_dalek::{Signer, SigningKey, Verifier, VerifyingKey};
use sha2::{Digest as _, Sha256};

use crate::bytes;
use crate::digest::domain_separated_digest;
use crate::id::NodeId;
use crate::rotation::KeyRotation;

/// Domain separation tag for raw messages, which are signed without prehashing.
const MESSAGE_TAG: &[u8] = b"bizra-message-v1:";

/// Domain separation tag for envelope headers.
const ENVELOPE_TAG: &[u8] = b"bizra-pci-env-v2:";

/// Domain separation tag for human approvals.
const APPROVAL_TAG: &[u8] = b"bizra-pci-approval-v1:";

/// Domain separation tag for signatures about WebAssembly agents: the permit that grants an agent its permissions, and
/// the acknowledgement that it has moved to another node.
const AGENT_TAG: &[u8] = b"bizra-agent-v1:";

/// Domain separation tag for the old key's signature on a rotation record.
const ROTATION_TAG: &[u8] = b"bizra-pci-rotation-v1:";

/// Domain separation tag for the new key's signature on a rotation record.
const ROTATION_PROOF_TAG: &[u8] = b"bizra-pci-rotation-proof-v1:";

/// Domain separation tag for signatures on proposals that the federation votes on.
const PROPOSAL_TAG: &[u8] = b"bizra-fed-proposal-v1:";

/// Domain separation tag for validator votes.
const VOTE_TAG: &[u8] = b"bizra-fed-vote-v1:";

/// Domain separation tag for signed feedback on a pattern (a text in the node's memory).
const FEEDBACK_TAG: &[u8] = b"bizra-pattern-feedback-v1:";

/// Domain separation tag for the announcement in which a node describes itself to its peers.
const MEMBER_TAG: &[u8] = b"bizra-fed-member-v1:";

/// Domain separation tag for transparency log checkpoints. It is also the start of a checkpoint's first line.
pub(crate) const LOG_TAG: &[u8] = b"bizra-log-v1/";

/// Canonical encoding of the Ed25519 curve's identity point. A signature whose `R` equals it is rejected.
const IDENTITY_POINT: [u8; 32] = {
    let mut bytes = [0; 32];
    bytes[0] = 1;
    bytes
};

/// Maximum length in characters of the label that the owner gives a signing key.
pub const LABEL_CHARS_MAX: usize = 64;

/// A validated Ed25519 public key: canonical, not of small order, and torsion-free.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct PublicKey(VerifyingKey);

impl PublicKey {
    /// Validates a public key.
    ///
    /// Validation costs more than verifying a signature, so [`PublicKey::verify`] does not repeat it and recently
    /// validated keys are cached.
    ///
    /// # Errors
    /// [`VerifyError::WeakKey`] if the key is not a curve point, non-canonical, of small order or not torsion-free.
    pub fn from_bytes(bytes: &[u8; 32]) -> Result<Self, VerifyError> {
        if let Some(key) = key_cache::get(bytes) {
            return Ok(key);
        }
        let key = Self::decode_and_validate_point(bytes)?;
        key_cache::insert(key);
        Ok(key)
    }

    fn decode_and_validate_point(bytes: &[u8; 32]) -> Result<Self, VerifyError> {
        let key = VerifyingKey::from_bytes(bytes).map_err(|_| VerifyError::WeakKey)?;
        let point = key.to_edwards();
        let is_canonical = point.compress().as_bytes() == bytes;
        if !is_canonical || key.is_weak() || !point.is_torsion_free() {
            return Err(VerifyError::WeakKey);
        }
        Ok(Self(key))
    }

    /// Parses and validates a key from 64 lower-case hex digits.
    ///
    /// # Errors
    /// [`VerifyError::MalformedKey`] for other text, otherwise as [`PublicKey::from_bytes`].
    pub fn from_hex(text: &str) -> Result<Self, VerifyError> {
        Self::from_bytes(&bytes::from_hex(text).map_err(|_| VerifyError::MalformedKey)?)
    }

    /// The key's 32 bytes.
    pub fn as_bytes(&self) -> &[u8; 32] {
        self.0.as_bytes()
    }

    /// Encodes the key as 64 lower-case hex digits.
    pub fn to_hex(&self) -> String {
        bytes::to_hex(self.as_bytes())
    }

    /// The id of the node with this key.
    pub fn node_id(&self) -> NodeId {
        NodeId::from_public_key(self.as_bytes())
    }

    /// Verifies strictly that this key signed `message` for `purpose`.
    ///
    /// # Errors
    /// [`VerifyError::Mismatch`] if the signature is not by this key over `message`.
    pub fn verify(
        &self,
        purpose: SignaturePurpose,
        message: &[u8],
        signature: &Signature,
    ) -> Result<(), VerifyError> {
        let signature = ed25519_dalek::Signature::from_bytes(&signature.0);
        let is_valid = purpose.with_domain_separated_message(message, |bytes| {
            let is_valid = self.is_valid_signature_strict(bytes, &signature);
            debug_assert_eq!(is_valid, self.0.verify_strict(bytes, &signature).is_ok());
            is_valid
        });
        if is_valid { Ok(()) } else { Err(VerifyError::Mismatch) }
    }

    /// Verifies a signature over an arbitrary message, in either the prehashed ([`SignaturePurpose::Message`]) or the
    /// raw ([`SignaturePurpose::RawMessage`]) scheme.
    ///
    /// The two schemes sign different bytes, so accepting both admits no signature that the key's owner did not make
    /// over this message.
    ///
    /// # Errors
    /// [`VerifyError::Mismatch`] if the signature is not by this key over `message`.
    pub fn verify_prehashed_or_raw_message(
        &self,
        message: &[u8],
        signature: &Signature,
    ) -> Result<(), VerifyError> {
        self.verify(SignaturePurpose::Message, message, signature)
            .or_else(|_| self.verify(SignaturePurpose::RawMessage, message, signature))
    }

    /// Verifies an Ed25519 signature with the same result as dalek's `verify_strict`, in three quarters of the time.
    ///
    /// `verify_strict` decompresses R to check that it is a point and not of small order, then compares its bytes with
    /// R' = sB - kA. Equal bytes imply a valid point. R' is torsion-free because the validated key A is, and the only
    /// torsion-free point of small order is the identity.
    fn is_valid_signature_strict(
        &self,
        bytes: &[u8],
        signature: &ed25519_dalek::Signature,
    ) -> bool {
        #[expect(
            clippy::disallowed_methods,
            reason = "the key is validated, R is not the identity"
        )]
        let is_valid = self.0.verify(bytes, signature).is_ok();
        is_valid && signature.r_bytes() != &IDENTITY_POINT
    }
}

bytes::serde_as_hex!(PublicKey, PublicKey::from_hex);
bytes::serde_as_hex!(Signature, Signature::from_hex);

impl Ord for PublicKey {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl PartialOrd for PublicKey {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A node's secret key. Zeroized on drop and omitted from `Debug` output.
pub struct NodeKey {
    signing: SigningKey,
    public: PublicKey,
}

impl NodeKey {
    /// Creates a key from a 32-byte seed. The caller generates and zeroizes the seed.
    pub fn from_secret(secret: &[u8; 32]) -> Self {
        let signing = SigningKey::from_bytes(secret);
        // The public key is a clamped multiple of the base point, so it is never weak and is torsion-free.
        let public = PublicKey(signing.verifying_key());
        Self { signing, public }
    }

    /// The corresponding public key.
    pub fn public_key(&self) -> &PublicKey {
        &self.public
    }

    /// The secret seed. Only the keystore may call this, to persist the key.
    pub fn expose_secret(&self) -> &[u8; 32] {
        self.signing.as_bytes()
    }

    /// Signs `message` for `purpose`. Signing is deterministic.
    pub fn sign(&self, purpose: SignaturePurpose, message: &[u8]) -> SignatureWithSigner {
        let signature =
            purpose.with_domain_separated_message(message, |bytes| self.signing.sign(bytes));
        SignatureWithSigner {
            signature: Signature(signature.to_bytes()),
            public_key: self.public,
            node_id: self.public.node_id(),
        }
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKey").field("public_key", &self.public).finish_non_exhaustive()
    }
}

/// An Ed25519 signature, 64 bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Signature(pub [u8; 64]);

impl Signature {
    /// Reads 128 lower-case hex digits.
    ///
    /// # Errors
    /// [`VerifyError::MalformedSignature`] for anything else.
    pub fn from_hex(text: &str) -> Result<Self, VerifyError> {
        bytes::from_hex(text).map(Self).map_err(|_| VerifyError::MalformedSignature)
    }

    /// 128 lower-case hex digits.
    pub fn to_hex(&self) -> String {
        bytes::to_hex(&self.0)
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A signature with its signer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignatureWithSigner {
    /// Ed25519 signature made with the key `public_key`.
    pub signature: Signature,
    /// Signer's public key.
    pub public_key: PublicKey,
    /// Signer's node id.
    pub node_id: NodeId,
}

/// Prefix of the bytes that are signed for an in-toto attestation, as defined by DSSE 1.0 (Dead Simple Signing
/// Envelope, section "Signature Definition").
const ATTESTATION_TAG: &[u8] = b"DSSEv1 ";

/// Signature purpose, for domain separation.
///
/// The signed bytes of different uses never collide, so a signature for one use is invalid for every other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SignaturePurpose {
    /// Signing the hash of an arbitrary message, for compatibility with older nodes. The signed bytes are the 64 hex
    /// digits of the domain-separated hash. All other purposes sign bytes that start with a non-hex tag, so the
    /// signature is not valid for them.
    Message,
    /// An arbitrary message, signed unhashed after a fixed prefix, so that standard Ed25519 tools can verify it (see
    /// `docs/signatures.md`). The prefix prevents collisions with other uses.
    RawMessage,
    /// Signing the canonical header of an envelope.
    Envelope,
    /// A human's approval of a risky action, as canonical JSON.
    Approval,
    /// Signing the permissions of a WebAssembly agent, or the confirmation that such an agent has moved to this node.
    Agent,
    /// Signing a key rotation record with the old key.
    Rotation,
    /// Signing a key rotation record with the new key, as proof of possession.
    RotationProof,
    /// A proposal for the federation to vote on, as canonical JSON, signed by its proposer.
    Proposal,
    /// A validator's vote on a proposal, as canonical JSON.
    Vote,
    /// Feedback on a pattern (a text in the node's memory), as canonical JSON.
    Feedback,
    /// Signing an envelope exported as an in-toto statement; see [`crate::attestation`].
    Attestation,
    /// Signing a peer record (a node's description of itself for its peers), as canonical JSON.
    Member,
    /// Signing a transparency log checkpoint; see [`crate::tlog`].
    Log,
    /// A witness cosignature on another node's checkpoint; see [`crate::tlog::Witness`].
    Cosignature,
    /// Signing the id of the genesis document, which lists a federation's first consensus validators, in order to
    /// approve it. See `bizra_domain::chain`.
    Genesis,
    /// A block proposal or a vote on a block in BFT consensus.
    ConsensusMessage,
    /// A validator's transaction for inclusion in a block.
    Transaction,
    /// A record of the tokens that one federation member served to another, signed by both.
    Usage,
}

impl SignaturePurpose {
    /// The SHA-256 of the bytes that Ed25519 signs for `message`.
    pub(crate) fn sha256_of_signing_input(self, message: &[u8]) -> [u8; 32] {
        self.with_domain_separated_message(message, |bytes| Sha256::digest(bytes).into())
    }

    /// Calls `callback` with the domain-separated bytes that Ed25519 signs for `message`.
    fn with_domain_separated_message<T>(
        self,
        message: &[u8],
        callback: impl FnOnce(&[u8]) -> T,
    ) -> T {
        let tag = match self {
            Self::Message => {
                return callback(domain_separated_digest(message).to_hex().as_bytes());
            }
            Self::RawMessage => MESSAGE_TAG,
            Self::Envelope => ENVELOPE_TAG,
            Self::Approval => APPROVAL_TAG,
            Self::Agent => AGENT_TAG,
            Self::Rotation => ROTATION_TAG,
            Self::RotationProof => ROTATION_PROOF_TAG,
            Self::Proposal => PROPOSAL_TAG,
            Self::Vote => VOTE_TAG,
            Self::Feedback => FEEDBACK_TAG,
            Self::Attestation => ATTESTATION_TAG,
            Self::Member => MEMBER_TAG,
            Self::Log => LOG_TAG,
            Self::Cosignature => b"cosignature/v1\n",
            Self::Genesis => b"bizra-genesis-v1:",
            Self::ConsensusMessage => b"bizra-ballot-v1:",
            Self::Transaction => b"bizra-transaction-v1:",
            Self::Usage => b"bizra-usage-v1:",
        };
        callback(&[tag, message].concat())
    }
}

/// Public information about one signing key (identity) in the keystore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdentityInfo {
    /// First 16 bytes of the public key.
    pub node_id: NodeId,
    /// The public key.
    pub public_key: PublicKey,
    /// Label assigned by the owner.
    pub label: Option<String>,
    /// Whether this is the active signing identity.
    pub is_active: bool,
    /// Rotation record that retired this key, if any. A retired key no longer signs.
    pub rotation: Option<Arc<KeyRotation>>,
}

/// Result of a key rotation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyRotationOutcome {
    /// The new active identity.
    pub new: IdentityInfo,
    /// The signed rotation record.
    pub rotation: Arc<KeyRotation>,
}

/// Whether `label` may name an identity: 1 to [`LABEL_CHARS_MAX`] characters, no control characters.
pub fn is_valid_identity_label(label: &str) -> bool {
    // A character has at most four bytes, so the length check avoids scanning long input.
    let is_short = label.len() <= 4 * LABEL_CHARS_MAX && label.chars().count() <= LABEL_CHARS_MAX;
    !label.is_empty() && is_short && !label.chars().any(char::is_control)
}

/// Error from using or creating an identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    /// No such identity in the keystore.
    #[error("identity {0} not found in the keystore")]
    Unknown(String),
    /// The keystore is full.
    #[error("the keystore is full: the limit is {max} identities")]
    Full {
        /// Maximum number of identities.
        max: usize,
    },
    /// The key was rotated and no longer signs.
    #[error("identity {old} was rotated to {new} and can no longer sign")]
    Retired {
        /// The retired identity.
        old: NodeId,
        /// The successor identity.
        new: NodeId,
    },
    /// The identity is already in the keystore.
    #[error("identity {0} already exists in the keystore")]
    Exists(NodeId),
    /// The passphrase is wrong.
    #[error("the passphrase is wrong")]
    Passphrase,
    /// The input is not a valid identity export.
    #[error("invalid identity export: {0}")]
    Export(String),
    /// The label is empty, too long or has control characters.
    #[error("an identity label must have 1 to 64 characters and no control characters")]
    Label,
    /// A batch signing request has too many messages.
    #[error("signing batch too large: at most {max} messages are allowed")]
    Batch {
        /// Maximum batch size.
        max: usize,
    },
    /// The keystore could not be written or read.
    #[error("keystore: {0}")]
    Store(String),
}

/// Untrusted input for signature verification: message, signature and public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignatureVerificationInput {
    /// The signed bytes.
    pub message: ::bytes::Bytes,
    /// The signature in hex.
    pub signature: String,
    /// The public key in hex.
    pub public_key: String,
}

/// Signature verification error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// The signature is not 128 lower-case hex digits.
    #[error("the signature is not 128 lower-case hex digits")]
    MalformedSignature,
    /// The key is not 64 lower-case hex digits.
    #[error("the public key is not 64 lower-case hex digits")]
    MalformedKey,
    /// The key is weak, non-canonical or has a torsion component.
    #[error("the public key is weak or not canonical")]
    WeakKey,
    /// The signature was not made by this key over this message.
    #[error("the signature does not match the message and the public key")]
    Mismatch,
    /// A batch verification request has too many signatures.
    #[error("verification batch too large: at most 1024 signatures are allowed")]
    Batch,
}

/// Parses the hex-encoded key and signature and verifies the signature over the message.
///
/// # Errors
/// [`VerifyError`]. Encodings are checked first, then the key, then the signature.
pub fn verify_encoded_signature(
    unverified: &SignatureVerificationInput,
) -> Result<(), VerifyError> {
    let signature = Signature::from_hex(&unverified.signature)?;
    let key = PublicKey::from_hex(&unverified.public_key)?;
    key.verify_prehashed_or_raw_message(&unverified.message, &signature)
}

/// Verifies several hex-encoded signatures in order. Consecutive ones with the same public key validate it only once.
pub fn verify_encoded_signatures(
    signatures: &[SignatureVerificationInput],
) -> Vec<Result<(), VerifyError>> {
    let mut last_key: Option<(&str, Result<PublicKey, VerifyError>)> = None;
    let mut results = Vec::with_capacity(signatures.len());
    for SignatureVerificationInput { message, signature, public_key } in signatures {
        results.push(Signature::from_hex(signature).and_then(|signature| {
            let key = match last_key {
                Some((text, key)) if text == public_key => key,
                _ => PublicKey::from_hex(public_key),
            };
            last_key = Some((public_key, key));
            key?.verify_prehashed_or_raw_message(message, &signature)
        }));
    }
    results
}

#[cfg(test)]
mod tests;
