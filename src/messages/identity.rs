//! Requests to the identity actor, the only holder of the node's secret keys.

use bizra_domain::passphrase::Passphrase;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{
    IdentityError, IdentityInfo, KeyRotationOutcome, SignaturePurpose, SignatureVerificationInput,
    SignatureWithSigner, VerifyError,
};
use bizra_proof::tlog::{Checkpoint, SignedCheckpoint};
use bytes::Bytes;

use crate::messages::addr::{Addr, Deadline};
use crate::messages::requests::requests;

/// Maximum messages to sign, or signatures to verify, per batch.
pub const BATCH_MAX: usize = 1024;

requests! {
    /// Requests to the identity actor.
    IdentityMsg {
        /// Signs at most [`BATCH_MAX`] messages with the active key, and returns the signatures in order. Idempotent,
        /// since Ed25519 is deterministic.
        sign => Sign { key_use: SignaturePurpose, messages: Vec<Bytes> } -> Result<Vec<SignatureWithSigner>, IdentityError>;
        /// Strictly verifies at most [`BATCH_MAX`] signatures, each with its message and public key, and returns the
        /// results in order.
        verify => Verify { claims: Vec<SignatureVerificationInput> } -> Vec<Result<(), VerifyError>>;
        /// Generates and stores a signing key, and makes it the active one if `activate`. Existing identities are retained.
        generate => Generate { label: Option<String>, activate: bool }
            -> Result<IdentityInfo, IdentityError>, once;
        /// Makes a stored identity the active signer.
        activate => Activate { id: NodeId } -> Result<IdentityInfo, IdentityError>;
        /// Replaces the active key with a new one, under the old label if none is given. `at_ms` (Unix milliseconds)
        /// goes into the rotation record that both keys sign.
        rotate => Rotate { label: Option<String>, at_ms: i64 } -> Result<KeyRotationOutcome, IdentityError>, once;
        /// Exports an identity as file contents encrypted with `passphrase`, for use on another machine.
        export => Export { id: NodeId, passphrase: Passphrase } -> Result<Bytes, IdentityError>;
        /// Imports an exported identity. It does not sign until it is activated.
        import => Import { export: Bytes, passphrase: Passphrase, label: Option<String> }
            -> Result<IdentityInfo, IdentityError>, once;
        /// Returns the active identity.
        active => Active {} -> IdentityInfo;
        /// Lists all identities in the keystore, the active one first.
        list => List {} -> Vec<IdentityInfo>;
    }
}

impl Addr<IdentityMsg> {
    /// Signs a checkpoint of the transparency log with the active key. Fails as [`Self::sign`] does.
    pub(crate) async fn sign_checkpoint(
        &self,
        deadline: Deadline,
        checkpoint: Checkpoint,
    ) -> Result<SignedCheckpoint, Box<dyn std::error::Error + Send + Sync>> {
        let messages = vec![checkpoint.signing_bytes().into()];
        let signatures = self.sign(deadline, SignaturePurpose::Log, messages).await??;
        let signature = signatures.first().ok_or("the identity actor returned no signature")?;
        Ok(checkpoint.attach_signature(signature))
    }
}
