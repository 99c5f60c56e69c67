//! Signed human approvals of risky actions.
//!
//! A [`VerifiedHumanApproval`] can only be constructed by verifying the signature of a listed human approver.

use bizra_proof::digest::Digest;
use bizra_proof::identity::{PublicKey, Signature, SignaturePurpose};
use bizra_proof::json;
use serde_json::json;

use crate::score::Score;

/// Maximum number of public keys that are accepted as human approvers.
pub const APPROVERS_MAX: usize = 64;

/// Maximum approval lifetime in milliseconds: one day, so that no approval is permanent.
pub const LIFETIME_MS_MAX: u64 = 24 * 3600 * 1000;

/// Statement that a human signs to approve an action: its intent, a risk limit and an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApprovalStatement {
    /// Hash of the approved action's intent (its stated purpose).
    pub intent: Digest,
    /// Highest risk score of the action that the approval covers.
    pub risk_max: Score,
    /// Expiry in Unix milliseconds, inclusive.
    pub not_after_ms: u64,
}

/// Error from verifying a signed human approval of an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApprovalError {
    /// The signing key is not on the list of human approvers.
    #[error("the key that signed the approval is not authorized as a human approver")]
    NotAnApprover,
    /// The approval has expired.
    #[error("the human approval of this action has expired; request a new one")]
    Expired,
    /// The approval expires too far in the future: more than [`LIFETIME_MS_MAX`] (one day) from now.
    #[error("a human approval of an action must expire within one day from now")]
    LifetimeTooLong,
    /// The signature does not verify for the approver's key and the approved statement.
    #[error(
        "the approval's signature does not match the approver's key and the approved statement"
    )]
    Signature,
}

/// A human's approval of a risky action, with its signature and expiry verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedHumanApproval {
    statement: ApprovalStatement,
    key: PublicKey,
}

impl ApprovalStatement {
    /// Message to sign with [`SignaturePurpose::Approval`].
    ///
    /// Canonical JSON (RFC 8785) of the intent in hex, the risk, and the expiry as a string, since it may exceed the
    /// exact range of a double.
    pub fn to_bytes(&self) -> Vec<u8> {
        let value = json!({
            "intent": self.intent.to_hex(),
            "not_after_ms": self.not_after_ms.to_string(),
            "risk_max": self.risk_max,
        });
        // Strings and a finite number always have a canonical form.
        json::to_canonical_bytes(&value).unwrap_or_default()
    }
}

impl VerifiedHumanApproval {
    /// Verifies an approval at `now_ms` (Unix milliseconds).
    ///
    /// `approver_keys` lists the keys to which the operator assigned the human role; a key cannot assert its own role.
    ///
    /// # Errors
    /// [`ApprovalError`]. The cheap checks run before signature verification.
    pub fn verify(
        statement: ApprovalStatement,
        key: PublicKey,
        signature: &Signature,
        approver_keys: &[PublicKey],
        now_ms: u64,
    ) -> Result<Self, ApprovalError> {
        if !approver_keys.iter().take(APPROVERS_MAX).any(|approver| *approver == key) {
            return Err(ApprovalError::NotAnApprover);
        }
        match statement.not_after_ms.checked_sub(now_ms) {
            None => return Err(ApprovalError::Expired),
            Some(remaining_ms) if remaining_ms > LIFETIME_MS_MAX => {
                return Err(ApprovalError::LifetimeTooLong);
            }
            Some(_) => {}
        }
        key.verify(SignaturePurpose::Approval, &statement.to_bytes(), signature)
            .map_err(|_| ApprovalError::Signature)?;
        Ok(Self { statement, key })
    }

    /// Hash of the approved action's intent (its stated purpose).
    pub fn intent_hash(&self) -> Digest {
        self.statement.intent
    }

    /// Highest risk score of the action that the approval covers.
    pub fn risk_max(&self) -> Score {
        self.statement.risk_max
    }

    /// Approver's public key.
    pub fn approver_key(&self) -> &PublicKey {
        &self.key
    }
}
