//! What the audit actor can be asked. It keeps the record of privileged calls.

use bizra_proof::audit::Call;

use crate::messages::requests::requests;

/// Why a call is not on record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NotRecorded(pub String);

requests! {
    /// Requests to the audit actor.
    AuditMsg {
        /// Records a privileged call before it takes effect; answers the record's number when it is
        /// on disk. Two records of one call have the same request id.
        record => Record { call: Call } -> Result<u64, NotRecorded>;
    }
}
