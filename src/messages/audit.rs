//! Requests to the audit actor, which writes the audit log of privileged calls.

use bizra_proof::audit::AuditEvent;

use crate::messages::requests::requests;

/// Error writing a call to the audit log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AuditWriteError(pub String);

requests! {
    /// Requests to the audit actor.
    AuditMsg {
        /// Records a privileged call or its outcome, and returns the record's number once it is persisted.
        /// Duplicate records of one call have the same request id.
        record => Record { event: AuditEvent } -> Result<u64, AuditWriteError>;
    }
}
