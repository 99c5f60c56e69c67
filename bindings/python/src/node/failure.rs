//! Converts node errors to Python exceptions. The codes match those of the HTTP API, where it has one; a gate rejection
//! carries the reject code of the first gate that failed.

use bizra_omega::config::ConfigError;
use bizra_omega::domain::federation::ProposalError;
use bizra_omega::domain::inference::InferenceError;
use bizra_omega::domain::inference::request::RequestError;
use bizra_omega::domain::ledger::ApiKeyDenial;
use bizra_omega::messages::addr::CallError;
use bizra_omega::messages::consensus::ConsensusError;
use bizra_omega::messages::ledger::UsageLedgerError;
use bizra_omega::messages::supervisor::InjectFaultError;
use bizra_omega::node::StartError;
use bizra_omega::proof::envelope::SealError;
use bizra_omega::proof::identity::IdentityError;
use serde_json::json;

use crate::error::{Error, ExceptionClass};

/// Creates an `InvalidInput` exception that names the invalid argument in its details.
pub(super) fn invalid_argument(
    argument: &str,
    code: &'static str,
    message: impl Into<String>,
) -> Error {
    Error::invalid(message).with_code(code).with_details(json!({ "argument": argument }))
}

/// Creates a `NotFound` exception with the given code.
pub(super) fn not_found(code: &'static str, message: impl Into<String>) -> Error {
    Error::new(ExceptionClass::NotFound, message).with_code(code)
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        let message = error.to_string();
        match error {
            CallError::Busy { actor, waiting_max } => Error::unavailable(message)
                .with_code("ACTOR_BUSY")
                .with_details(json!({ "actor": actor.as_str(), "waiting_max": waiting_max })),
            CallError::Down { actor } => Error::unavailable(message)
                .with_code("ACTOR_DOWN")
                .with_details(json!({ "actor": actor.as_str() })),
            CallError::Timeout { actor } => Error::new(ExceptionClass::Timeout, message)
                .with_details(json!({ "actor": actor.as_str() })),
        }
    }
}

impl From<IdentityError> for Error {
    fn from(error: IdentityError) -> Self {
        let message = error.to_string();
        match error {
            IdentityError::Unknown(_) => not_found("IDENTITY_UNKNOWN", message),
            IdentityError::Full { .. } => Error::unavailable(message).with_code("KEYSTORE_FULL"),
            IdentityError::Retired { .. } => Error::invalid(message).with_code("IDENTITY_RETIRED"),
            IdentityError::Exists(_) => Error::invalid(message).with_code("IDENTITY_EXISTS"),
            IdentityError::Passphrase => Error::invalid(message).with_code("WRONG_PASSPHRASE"),
            IdentityError::Export(_) => Error::invalid(message).with_code("INVALID_EXPORT"),
            IdentityError::Label => invalid_argument("label", "INVALID_LABEL", message),
            IdentityError::Batch { .. } => Error::invalid(message).with_code("BATCH_TOO_LARGE"),
            IdentityError::Store(_) => Error::unavailable(message).with_code("KEYSTORE_FAILED"),
        }
    }
}

impl From<SealError> for Error {
    fn from(error: SealError) -> Self {
        match error {
            SealError::Invalid(reason) => Error::invalid(reason).with_code("INVALID_ENVELOPE"),
            SealError::Unavailable(reason) => {
                Error::unavailable(reason).with_code("ENVELOPE_UNAVAILABLE")
            }
            SealError::Full(reason) => Error::unavailable(reason).with_code("DISK_FULL"),
        }
    }
}

impl From<ConsensusError> for Error {
    fn from(error: ConsensusError) -> Self {
        let message = error.to_string();
        match error {
            ConsensusError::Refused { code, .. } => {
                Error::new(ExceptionClass::GateRejected, message).with_code(code.as_str())
            }
            ConsensusError::DiskFull(_) => Error::unavailable(message).with_code("DISK_FULL"),
            ConsensusError::Conflict(_) => {
                Error::unavailable(message).with_code("FEDERATION_CONFLICT")
            }
            ConsensusError::Undecided(_) => Error::unavailable(message).with_code("UNDECIDED"),
            ConsensusError::Copied => Error::unavailable(message).with_code("STORE_COPIED"),
            ConsensusError::Unavailable(_) => {
                Error::unavailable(message).with_code("CONSENSUS_UNAVAILABLE")
            }
        }
    }
}

impl From<ProposalError> for Error {
    fn from(error: ProposalError) -> Self {
        invalid_argument(error.field().unwrap_or("proposal"), error.code(), error.to_string())
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        invalid_argument(error.field(), error.code(), error.to_string())
    }
}

impl From<InferenceError> for Error {
    fn from(error: InferenceError) -> Self {
        let message = error.to_string();
        match error {
            InferenceError::Unavailable(_) | InferenceError::OutOfService { .. } => {
                Error::unavailable(message).with_code("INFERENCE_UNAVAILABLE")
            }
            InferenceError::PoolUnavailable(_) => {
                Error::unavailable(message).with_code("POOL_UNAVAILABLE")
            }
            InferenceError::Denied(denial) => denial.into(),
            InferenceError::Busy { wait } => Error::unavailable(message)
                .with_code("INFERENCE_BUSY")
                .with_details(json!({ "retry_after_seconds": wait.as_secs_f64() })),
            InferenceError::TooLong { .. } => {
                invalid_argument("prompt", "PROMPT_TOO_LONG", message)
            }
            InferenceError::Rejected(_) => invalid_argument("prompt", "REQUEST_REJECTED", message),
            InferenceError::UnknownModel { available, .. } => {
                not_found("UNKNOWN_MODEL", message).with_details(json!({ "available": available }))
            }
            InferenceError::Refused { code, receipt, .. } => {
                Error::new(ExceptionClass::GateRejected, message)
                    .with_code(code.as_str())
                    .with_details(json!({ "receipt": *receipt }))
            }
            InferenceError::DiskFull(_) => Error::unavailable(message).with_code("DISK_FULL"),
            InferenceError::Timeout | InferenceError::Stalled(_) => {
                Error::new(ExceptionClass::Timeout, message)
            }
            InferenceError::Cancelled => Error::unavailable(message).with_code("CANCELLED"),
            InferenceError::PeerFailed(_) => Error::unavailable(message).with_code("PEER_FAILED"),
            InferenceError::Interrupted { .. } | InferenceError::Failed(_) => {
                Error::unavailable(message).with_code("INFERENCE_FAILED")
            }
            InferenceError::Unsupported { .. } => Error::invalid(message).with_code("MODEL_UNABLE"),
            InferenceError::Format(_) => Error::unavailable(message).with_code("FORMAT_NOT_KEPT"),
        }
    }
}

impl From<InjectFaultError> for Error {
    fn from(error: InjectFaultError) -> Self {
        let message = error.to_string();
        match error {
            InjectFaultError::Unknown(_) => not_found("ACTOR_UNKNOWN", message),
            InjectFaultError::NotRunning { .. } => {
                Error::unavailable(message).with_code("ACTOR_NOT_RUNNING")
            }
            InjectFaultError::CannotFreezeRoot | InjectFaultError::CannotFreezeProcess => {
                invalid_argument("kind", "UNKNOWN_FAULT", message)
            }
        }
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        let message = error.to_string();
        let wrong = Error::invalid(message).with_code("CONFIG");
        match error {
            ConfigError::Value { key, .. } => wrong.with_details(json!({ "key": key })),
            ConfigError::HomeNotSet { key } => wrong.with_details(json!({ "key": key })),
            ConfigError::Unreadable { .. } | ConfigError::Syntax { .. } => wrong,
        }
    }
}

impl From<StartError> for Error {
    fn from(error: StartError) -> Self {
        let message = error.to_string();
        if let Some(key) = error.config_key() {
            return Error::invalid(message).with_code("CONFIG").with_details(json!({ "key": key }));
        }
        let code = match error {
            StartError::Lock(_) => "DATA_DIR",
            StartError::Keystore(_) => "KEYSTORE_FAILED",
            StartError::Store(_) => "STORE_FAILED",
            StartError::Bind { .. } => "BIND_FAILED",
            _ => "START_FAILED",
        };
        Error::unavailable(message).with_code(code)
    }
}

impl From<ApiKeyDenial> for Error {
    fn from(denial: ApiKeyDenial) -> Self {
        let (code, message) = (denial.code(), denial.to_string());
        match denial {
            ApiKeyDenial::Key | ApiKeyDenial::Suspended | ApiKeyDenial::Model(_) => {
                Self::new(ExceptionClass::Forbidden, message)
            }
            ApiKeyDenial::Reserved => Self::unavailable(message),
            ApiKeyDenial::Rate(wait) | ApiKeyDenial::Spent { wait, .. } => {
                Self::unavailable(message)
                    .with_details(json!({ "retry_after_seconds": wait.as_secs_f64() }))
            }
        }
        .with_code(code)
    }
}

impl From<UsageLedgerError> for Error {
    fn from(error: UsageLedgerError) -> Self {
        match error {
            UsageLedgerError::Key(_) => Self::invalid(error.to_string()),
            UsageLedgerError::Unavailable(_) => Self::unavailable(error.to_string()),
        }
        .with_code(error.code())
    }
}
