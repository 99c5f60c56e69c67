//! What the identity actor can be asked. It is the only holder of the node's secret keys.

use bizra_domain::passphrase::Passphrase;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{
    Claim, IdentityError, IdentityInfo, KeyUse, Rotated, Signed, VerifyError,
};
use bytes::Bytes;

use crate::messages::requests::requests;

/// Messages or claims in one batch.
pub const BATCH_MAX: usize = 1024;

requests! {
    /// Requests to the identity actor.
    IdentityMsg {
        /// Signs at most [`BATCH_MAX`] messages with the active key; the signatures come in order.
        /// Ed25519 is deterministic, so signing twice is signing once.
        sign => Sign { key_use: KeyUse, messages: Vec<Bytes> } -> Result<Vec<Signed>, IdentityError>;
        /// Verifies at most [`BATCH_MAX`] claims strictly; the results come in order.
        verify => Verify { claims: Vec<Claim> } -> Vec<Result<(), VerifyError>>;
        /// Makes a key and keeps it, active or not; the former identities stay.
        generate => Generate { label: Option<String>, activate: bool }
            -> Result<IdentityInfo, IdentityError>, once;
        /// Makes another identity of the keystore the one that signs.
        activate => Activate { id: NodeId } -> Result<IdentityInfo, IdentityError>;
        /// Replaces the active key by a new one, under the old label if none is given. `at_ms` goes
        /// into the record that both keys sign, in milliseconds since the Unix epoch.
        rotate => Rotate { label: Option<String>, at_ms: i64 } -> Result<Rotated, IdentityError>, once;
        /// Encrypts an identity with `passphrase` for another machine: the bytes of a file.
        export => Export { id: NodeId, passphrase: Passphrase } -> Result<Bytes, IdentityError>;
        /// Takes in an exported identity. It does not sign until it is activated.
        import => Import { export: Bytes, passphrase: Passphrase, label: Option<String> }
            -> Result<IdentityInfo, IdentityError>, once;
        /// The identity that signs.
        active => Active {} -> IdentityInfo;
        /// Every identity of the keystore, the active one first.
        list => List {} -> Vec<IdentityInfo>;
    }
}
