//! Converts node errors to Python exceptions. The codes match those of the HTTP API, where it has one; a gate rejection
//! carries the reject code of the first gate that failed.

use bizra_omega::config::ConfigError;
use bizra_omega::domain::inference::InferenceError;
use bizra_omega::domain::ledger::ApiKeyDenial;
use bizra_omega::messages::addr::CallError;
use bizra_omega::node::{ApiError, StartError};
use serde_json::{Map, Value, json};

use crate::error::{Error, ExceptionClass};

/// Creates an `InvalidInput` exception that names the invalid argument in its details.
pub(super) fn invalid_argument(
    argument: &str,
    code: &'static str,
    message: impl Into<String>,
) -> Error {
    Error::invalid(message).with_code(code).with_details(json!({ "argument": argument }))
}

/// Returns the exception class for an error of the API.
fn exception_class(http_status: u16, error_code: &str) -> ExceptionClass {
    match (http_status, error_code) {
        (_, "REFUSED_BY_GATES") => ExceptionClass::GateRejected,
        (_, "INTERNAL") => ExceptionClass::InternalError,
        (400 | 405 | 413 | 422, _)
        | (403, "CHAOS_DISABLED" | "CONFIDENCE_TOO_LOW")
        | (404 | 409, "KEY_EXISTS" | "KEY_UNKNOWN" | "TOO_MANY_KEYS")
        | (409, "FEEDBACK_STALE" | "IDENTITY_RETIRED" | "NOT_A_CANDIDATE" | "NOT_PROPOSABLE") => {
            ExceptionClass::InvalidInput
        }
        (401 | 403, _) => ExceptionClass::Forbidden,
        (404, _) => ExceptionClass::NotFound,
        (504, _) => ExceptionClass::Timeout,
        _ => ExceptionClass::Unavailable,
    }
}

/// Returns the Python argument that an error refers to. `field_path` is a query parameter, a JSON path such as
/// `$.patterns[3].tags`, or empty.
fn python_argument_for_error<'a>(error_code: &str, field_path: &'a str) -> Option<&'a str> {
    match (error_code, field_path) {
        ("INVALID_LABEL", _) => Some("label"),
        ("CHAOS_DISABLED" | "UNKNOWN_FAULT", _) => Some("kind"),
        ("REQUEST_REJECTED", _) => Some("prompt"),
        (_, "$.patterns") => Some("lessons"),
        (_, "$.query") => Some("text"),
        _ => field_path
            .rsplit(['$', ']'])
            .next()
            .and_then(|name| name.trim_start_matches('.').split('.').next())
            .filter(|name| !name.is_empty()),
    }
}

/// Builds the `details` of the Python exception for content that a gate (content check) rejected, from the extra fields
/// of the API's error response.
fn gate_rejection_details(mut extra_error_fields: Map<String, Value>) -> Option<Value> {
    match extra_error_fields.shift_remove("gates") {
        Some(receipt) => Some(json!({ "proposal": extra_error_fields, "receipt": receipt })),
        None => (!extra_error_fields.is_empty()).then(|| extra_error_fields.into()),
    }
}

impl From<ApiError> for Error {
    fn from(error: ApiError) -> Self {
        if let Some(failed_call) = error.call_error() {
            return failed_call.clone().into();
        }
        let (message, extra) = error.message_and_extra_body_fields();
        let (code, api_details) = (error.code(), error.details().unwrap_or_default());
        if code == "INVALID_FIELD" && message.starts_with("invalid type") {
            return Self::new(ExceptionClass::TypeError, format!("{api_details}: {message}"));
        }
        let class = exception_class(error.status().as_u16(), code);
        let (code, details) = match class {
            ExceptionClass::GateRejected => (api_details, gate_rejection_details(extra.clone())),
            ExceptionClass::InvalidInput | ExceptionClass::Forbidden => (
                code,
                python_argument_for_error(code, api_details)
                    .map(|name| json!({ "argument": name })),
            ),
            _ => (code, None),
        };
        // The owner may see the reason that is withheld from remote clients.
        let reason = error.log_only_reason().filter(|reason| *reason != message);
        let message =
            reason.map_or_else(|| message.to_owned(), |reason| format!("{message}: {reason}"));
        Self::new(class, message).with_code(code.to_owned()).with_details(details)
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        let message = error.to_string();
        match error {
            CallError::Busy { actor, capacity: waiting_max } => Error::unavailable(message)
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

impl From<InferenceError> for Error {
    fn from(error: InferenceError) -> Self {
        let details = match &error {
            InferenceError::Busy { wait }
            | InferenceError::Denied(
                ApiKeyDenial::RateLimited(wait) | ApiKeyDenial::BudgetSpent { wait, .. },
            ) => Some(json!({ "retry_after_seconds": wait.as_secs_f64() })),
            InferenceError::UnknownModel { available, .. } => {
                Some(json!({ "available": available }))
            }
            _ => None,
        };
        let message = error.to_string();
        Self::from(ApiError::from(error)).with_message(message).with_details(details)
    }
}

impl From<ConfigError> for Error {
    fn from(error: ConfigError) -> Self {
        let message = error.to_string();
        let exception = Error::invalid(message).with_code("CONFIG");
        match error {
            ConfigError::Value { key, .. } => exception.with_details(json!({ "key": key })),
            ConfigError::HomeNotSet { key } => exception.with_details(json!({ "key": key })),
            ConfigError::Unreadable { .. } | ConfigError::Syntax { .. } => exception,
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
