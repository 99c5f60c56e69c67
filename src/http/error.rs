//! The error type of the HTTP API, and conversions into it from all other errors.

use std::borrow::Cow;
use std::time::Duration;

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::response::{IntoResponse, Response};
use bizra_api::error::ErrorBody;
use bizra_domain::inference::InferenceError;
use bizra_domain::inference::request::RequestError;
use bizra_domain::model_store::listing::ModelStoreOperationError;
use bizra_proof::envelope::SealError;
use bizra_proof::identity::IdentityError;
use bizra_proof::reject::RejectCode;
use bizra_protocol::error::ProviderError;
use hyper::StatusCode;
use hyper::header::{HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::messages::addr::CallError;
use crate::messages::cluster::ClusterError;
use crate::messages::consensus::ConsensusError;
use crate::messages::gate_chain::ConstitutionReloadError;
use crate::messages::supervisor::InjectFaultError;

/// Default `Retry-After` in seconds when an actor is unavailable: restarts take milliseconds, and a full queue drains
/// in about a second.
const RETRY_AFTER_S: u32 = 1;

/// Cap on an estimated `Retry-After`, in seconds. Clients sleep that long silently, and capacity may free up sooner.
const RETRY_AFTER_S_MAX: u32 = 5;

/// Header that controls whether OpenAI's SDKs retry a request. By default they retry twice.
pub(super) const X_SHOULD_RETRY: HeaderName = HeaderName::from_static("x-should-retry");

/// Error code for an answer that violates the requested output format. Clients are told not to retry: the same model is
/// unlikely to do better, and generation is expensive.
const FORMAT_VIOLATION_CODE: &str = "FORMAT_NOT_KEPT";

/// An HTTP error response. The outermost HTTP middleware renders it, with the request id, as `{"error", "code",
/// "details", "request_id"}`.
#[derive(Clone, Debug)]
pub struct ApiError(Box<ApiErrorInner>);

#[derive(Clone, Debug)]
struct ApiErrorInner {
    status: StatusCode,
    code: &'static str,
    message: Cow<'static, str>,
    details: Option<String>,
    retry_after_s: Option<u32>,
    /// Internal reason, which is logged and never sent to the caller.
    log_reason: Option<String>,
    /// Additional keys that an endpoint includes in its error responses.
    extra: Map<String, Value>,
    call_error: Option<CallError>,
    provider_error: Option<Box<ProviderError>>,
}

impl ApiError {
    /// `Retry-After` delay for a request that was rejected because the node is briefly at capacity.
    pub const SHORT_RETRY_DELAY: Duration = Duration::from_secs(RETRY_AFTER_S as u64);

    /// Creates an error with an HTTP status, a machine-readable code and a message.
    pub fn new(
        status: StatusCode,
        code: &'static str,
        message: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self(Box::new(ApiErrorInner {
            status,
            code,
            message: message.into(),
            details: None,
            retry_after_s: None,
            log_reason: None,
            extra: Map::new(),
            call_error: None,
            provider_error: None,
        }))
    }

    /// Creates a 400 Bad Request error.
    pub fn bad_request(code: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, code, message)
    }

    /// Creates a 403 Forbidden error.
    pub fn forbidden(code: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(StatusCode::FORBIDDEN, code, message)
    }

    /// Creates a 500 Internal Server Error. `log_reason` is logged and not sent to the caller.
    pub fn internal(log_reason: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL", "internal server error")
            .with_log_reason(log_reason)
    }

    /// Creates a 503 Service Unavailable error with a `Retry-After` of one second.
    pub fn unavailable(code: &'static str, message: impl Into<Cow<'static, str>>) -> Self {
        let mut error = Self::new(StatusCode::SERVICE_UNAVAILABLE, code, message);
        error.0.retry_after_s = Some(RETRY_AFTER_S);
        error
    }

    /// Creates the 503 error for a request that is not served because the node is shutting down.
    pub fn shutting_down() -> Self {
        Self::unavailable("SHUTTING_DOWN", "the node is shutting down")
    }

    /// Creates a 429 Too Many Requests error with `retry_after` as its `Retry-After`, clamped to 1 to 5 seconds.
    pub fn too_many_requests(
        code: &'static str,
        message: impl Into<Cow<'static, str>>,
        retry_after: Duration,
    ) -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, code, message).with_retry_after(retry_after)
    }

    /// Sets `Retry-After` to `delay`, clamped to 1 to 5 seconds.
    #[must_use]
    pub fn with_retry_after(mut self, delay: Duration) -> Self {
        // Round up, because a client that retries early is rejected again.
        let seconds = delay.as_secs().saturating_add(u64::from(delay.subsec_nanos() > 0));
        let seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
        self.0.retry_after_s = Some(seconds.clamp(1, RETRY_AFTER_S_MAX));
        self
    }

    /// Sets `Retry-After` without a cap, for a delay that is known rather than estimated.
    #[must_use]
    pub(super) fn with_uncapped_retry_after(mut self, delay: Duration) -> Self {
        self.0.retry_after_s = Some(u32::try_from(delay.as_secs() + 1).unwrap_or(u32::MAX));
        self
    }

    /// Creates a 504 Gateway Timeout error. Clients are told not to retry, since the same work would take as long
    /// again.
    pub fn timeout() -> Self {
        Self::new(StatusCode::GATEWAY_TIMEOUT, "TIMEOUT", "the request timed out")
    }

    /// Creates a 413 Payload Too Large error.
    pub fn body_too_large(bytes_max: usize) -> Self {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "BODY_TOO_LARGE",
            format!("the body has more than {bytes_max} bytes"),
        )
    }

    /// Sets the error's `details` field: the JSON path of an invalid value, a gate's rejection code, or a hint.
    #[must_use]
    pub fn with_details(mut self, details: impl Into<String>) -> Self {
        self.0.details = Some(details.into());
        self
    }

    /// Sets additional top-level keys that the endpoint includes in its error responses.
    #[must_use]
    pub fn with_extra_body_fields(mut self, extra: Map<String, Value>) -> Self {
        self.0.extra = extra;
        self
    }

    /// Creates the error for a bare status that the framework produced, such as 404 or 405.
    pub fn from_status(status: StatusCode) -> Self {
        match status {
            StatusCode::NOT_FOUND => Self::new(
                status,
                "NOT_FOUND",
                "path not found; OpenAI clients need a base URL that ends in /v1, Anthropic and Ollama \
                 clients one without it; /docs on this node lists all paths",
            ),
            StatusCode::METHOD_NOT_ALLOWED => {
                Self::new(status, "METHOD_NOT_ALLOWED", "method not allowed for this path")
            }
            status if status.is_client_error() => Self::new(status, "BAD_REQUEST", "bad request"),
            status => {
                let mut error =
                    Self::internal(format!("responded with {status} without an error body"));
                error.0.status = status;
                error
            }
        }
    }

    /// Returns the HTTP status.
    pub fn status(&self) -> StatusCode {
        self.0.status
    }

    /// Returns the machine-readable error code.
    pub fn code(&self) -> &'static str {
        self.0.code
    }

    /// Returns the `details` field, which is often the JSON path of the invalid value.
    pub fn details(&self) -> Option<&str> {
        self.0.details.as_deref()
    }

    /// Returns the error message and the additional top-level keys of the response body.
    pub fn message_and_extra_body_fields(&self) -> (&str, &Map<String, Value>) {
        (&self.0.message, &self.0.extra)
    }

    /// Returns the internal reason, which is only for the log.
    pub fn log_only_reason(&self) -> Option<&str> {
        self.0.log_reason.as_deref()
    }

    /// Returns the failed actor call that caused this error, if any.
    pub fn call_error(&self) -> Option<&CallError> {
        self.0.call_error.as_ref()
    }

    /// Returns the provider's error that this one passes on, if any.
    pub(super) fn provider_error(&self) -> Option<&ProviderError> {
        self.0.provider_error.as_deref()
    }

    /// Renders the JSON body that the caller receives.
    pub fn to_json(&self, request_id: &str) -> Value {
        let mut json = self.0.extra.clone();
        let body = ErrorBody {
            error: self.0.message.to_string(),
            code: self.0.code.to_owned(),
            details: self.0.details.clone(),
            request_id: request_id.to_owned(),
        };
        if let Value::Object(fields) = json!(body) {
            json.extend(fields);
        }
        Value::Object(json)
    }

    /// Sets an internal reason, which is logged and not sent to the caller.
    pub(super) fn with_log_reason(mut self, reason: impl Into<String>) -> Self {
        self.0.log_reason = Some(reason.into());
        self
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let mut response = self.0.status.into_response();
        if let Some(seconds) = self.0.retry_after_s {
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        let non_retryable_statuses =
            [StatusCode::GATEWAY_TIMEOUT, StatusCode::INSUFFICIENT_STORAGE];
        let is_unavailable_indefinitely =
            self.0.status == StatusCode::SERVICE_UNAVAILABLE && self.0.retry_after_s.is_none();
        let is_permanent = match self.provider_error() {
            Some(error) => error.status < 500 && !error.is_transient(),
            None => {
                is_unavailable_indefinitely
                    || non_retryable_statuses.contains(&self.0.status)
                    || self.0.code == FORMAT_VIOLATION_CODE
            }
        };
        // Clients ignore a `Retry-After` of more than a minute and retry immediately.
        if is_permanent || self.0.retry_after_s > Some(61) {
            response.headers_mut().insert(X_SHOULD_RETRY, HeaderValue::from_static("false"));
        }
        if self.0.status == StatusCode::UNAUTHORIZED {
            let bearer = HeaderValue::from_static("Bearer realm=\"bizra\"");
            response.headers_mut().insert(WWW_AUTHENTICATE, bearer);
        }
        response.extensions_mut().insert(self);
        response
    }
}

/// Creates a 400 error whose `details` is the JSON path of `field_path`, such as `messages[0].role`.
pub(super) fn bad_request_at_json_path(
    code: &'static str,
    field_path: impl std::fmt::Display,
    message: impl Into<Cow<'static, str>>,
) -> ApiError {
    ApiError::bad_request(code, message).with_details(format!("$.{field_path}"))
}

/// Returns the error for data that the store cannot read or write. `reason` is only logged.
pub(super) fn store_error(reason: String) -> ApiError {
    ApiError::unavailable("STORE_UNAVAILABLE", "the store is temporarily unavailable")
        .with_log_reason(reason)
}

/// Creates a 400 `INVALID_FIELD` error for the field at `json_path`.
pub(super) fn invalid_field(
    json_path: impl std::fmt::Display,
    message: impl Into<Cow<'static, str>>,
) -> ApiError {
    bad_request_at_json_path("INVALID_FIELD", json_path, message)
}

/// Creates a 400 `INVALID_HEX` error for the value at `path`.
pub(super) fn invalid_hex(path: &str, error: &impl ToString) -> ApiError {
    ApiError::bad_request("INVALID_HEX", error.to_string()).with_details(path)
}

/// Deserializes the JSON of a stored or signed record into the API response type `T`.
///
/// # Errors
/// 500 if the JSON does not match `T`.
pub(super) fn deserialize_as_api_response<T: DeserializeOwned + serde::Serialize>(
    record: Value,
) -> Result<T, ApiError> {
    let response =
        T::deserialize(&record).map_err(|error| ApiError::internal(error.to_string()))?;
    // Makes every test of such an endpoint fail if the record gains a key that the response type would drop.
    debug_assert!(
        has_all_keys(&json!(response), &record),
        "the response type drops a key of {record}"
    );
    Ok(response)
}

/// Whether `value` has every key that is not null in `original`, at any depth.
fn has_all_keys(value: &Value, original: &Value) -> bool {
    match original {
        Value::Object(members) => members.iter().all(|(key, it)| has_all_keys(&value[key], it)),
        Value::Array(items) => {
            items.iter().enumerate().all(|(index, it)| has_all_keys(&value[index], it))
        }
        _ => original.is_null() || !value.is_null(),
    }
}

impl From<CallError> for ApiError {
    fn from(error: CallError) -> Self {
        let mut api_error = match error {
            CallError::Busy { .. } => Self::unavailable("ACTOR_BUSY", error.to_string()),
            CallError::Down { .. } => Self::unavailable("ACTOR_DOWN", error.to_string()),
            CallError::Timeout { .. } => Self::timeout().with_details(error.to_string()),
        };
        api_error.0.call_error = Some(error);
        api_error
    }
}

impl From<IdentityError> for ApiError {
    fn from(error: IdentityError) -> Self {
        match error {
            IdentityError::Unknown(_) => {
                Self::new(StatusCode::NOT_FOUND, "IDENTITY_UNKNOWN", error.to_string())
            }
            IdentityError::Full { .. } => {
                Self::new(StatusCode::CONFLICT, "KEYSTORE_FULL", error.to_string())
            }
            IdentityError::Retired { .. } => {
                Self::new(StatusCode::CONFLICT, "IDENTITY_RETIRED", error.to_string())
            }
            IdentityError::Exists(_) => {
                Self::new(StatusCode::CONFLICT, "IDENTITY_EXISTS", error.to_string())
            }
            IdentityError::Passphrase => {
                Self::new(StatusCode::FORBIDDEN, "WRONG_PASSPHRASE", error.to_string())
            }
            IdentityError::Export(_) => Self::bad_request("INVALID_EXPORT", error.to_string()),
            IdentityError::Label => Self::bad_request("INVALID_LABEL", error.to_string()),
            IdentityError::Batch { .. } => Self::bad_request("BATCH_TOO_LARGE", error.to_string()),
            IdentityError::Store(reason) => Self::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "KEYSTORE_FAILED",
                "failed to access the keystore",
            )
            .with_log_reason(reason),
        }
    }
}

impl From<ConstitutionReloadError> for ApiError {
    fn from(error: ConstitutionReloadError) -> Self {
        let code = match error {
            ConstitutionReloadError::BuiltIn => "CONSTITUTION_BUILT_IN",
            ConstitutionReloadError::File(_) => "CONSTITUTION_UNREADABLE",
            ConstitutionReloadError::Document(_) => "CONSTITUTION_INVALID",
        };
        Self::new(StatusCode::CONFLICT, code, error.to_string())
    }
}

impl From<SealError> for ApiError {
    fn from(error: SealError) -> Self {
        match error {
            SealError::Invalid(reason) => Self::bad_request("INVALID_ENVELOPE", reason),
            SealError::Unavailable(reason) => Self::unavailable(
                "ENVELOPE_UNAVAILABLE",
                "envelope signing is temporarily unavailable",
            )
            .with_log_reason(reason),
            SealError::Full(reason) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL", reason)
                    .with_details(RejectCode::RejectQuota.as_str())
            }
        }
    }
}

impl From<ClusterError> for ApiError {
    fn from(error: ClusterError) -> Self {
        let text = "this request needs the PostgreSQL database that the replicas share, which is unavailable; retry later, or \
                    run `bizra health` for the reason";
        Self::unavailable(ClusterError::CODE, text).with_log_reason(error.to_string())
    }
}

impl From<ConsensusError> for ApiError {
    fn from(error: ConsensusError) -> Self {
        match error {
            ConsensusError::Refused { code, reason } => {
                Self::forbidden("REFUSED_BY_GATES", reason).with_details(code.as_str())
            }
            ConsensusError::DiskFull(reason) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL", reason)
                    .with_details(RejectCode::RejectQuota.as_str())
            }
            ConsensusError::Conflict(reason) => {
                Self::new(StatusCode::CONFLICT, "FEDERATION_CONFLICT", reason)
            }
            ConsensusError::Undecided(_) => Self::unavailable("UNDECIDED", error.to_string()),
            ConsensusError::DatabaseCopied => Self::unavailable("STORE_COPIED", error.to_string()),
            ConsensusError::Unavailable(reason) => {
                Self::unavailable("CONSENSUS_UNAVAILABLE", "consensus is temporarily unavailable")
                    .with_log_reason(reason)
            }
        }
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        Self::bad_request(error.code(), error.to_string())
            .with_details(format!("$.{}", error.field()))
    }
}

impl From<InferenceError> for ApiError {
    fn from(error: InferenceError) -> Self {
        match error {
            // The message says what the operator must do, so it is exposed even though this is a 5xx.
            InferenceError::Unavailable(reason) => {
                Self::unavailable("INFERENCE_UNAVAILABLE", reason.clone()).with_log_reason(reason)
            }
            InferenceError::OutOfService { reason, retry_after } => {
                let error = Self::new(
                    StatusCode::SERVICE_UNAVAILABLE,
                    "INFERENCE_UNAVAILABLE",
                    reason.clone(),
                )
                .with_log_reason(reason);
                match retry_after {
                    Some(wait) => error.with_uncapped_retry_after(wait),
                    None => error,
                }
            }
            InferenceError::PoolUnavailable(reason) => {
                Self::unavailable("POOL_UNAVAILABLE", reason.clone()).with_log_reason(reason)
            }
            InferenceError::Denied(denial) => denial.into(),
            InferenceError::Busy { wait } => {
                Self::unavailable("INFERENCE_BUSY", error.to_string()).with_retry_after(wait)
            }
            InferenceError::TooLong { .. } => {
                Self::bad_request("PROMPT_TOO_LONG", error.to_string()).with_details("$.prompt")
            }
            InferenceError::Provider(cause) => {
                let status = StatusCode::from_u16(cause.status).unwrap_or(StatusCode::BAD_GATEWAY);
                let mut error = Self::new(status, "PROVIDER_ERROR", cause.to_string());
                error.0.retry_after_s =
                    cause.retry_after.and_then(|it| it.as_secs().try_into().ok());
                error.0.provider_error = Some(cause);
                error
            }
            InferenceError::Rejected(reason) => Self::bad_request("REQUEST_REJECTED", reason),
            InferenceError::Stopped(reason) => Self::bad_request("STOPPED", reason),
            InferenceError::Unsupported { field, reason } => {
                Self::bad_request("MODEL_UNABLE", reason).with_details(format!("$.{field}"))
            }
            InferenceError::Format(_) => {
                Self::new(StatusCode::BAD_GATEWAY, FORMAT_VIOLATION_CODE, error.to_string())
            }
            InferenceError::UnknownModel { .. } => {
                Self::new(StatusCode::NOT_FOUND, "UNKNOWN_MODEL", error.to_string())
            }
            InferenceError::Refused { code, reason, receipt } => {
                let extra = Map::from_iter([("receipt".to_owned(), *receipt)]);
                Self::forbidden("REFUSED_BY_GATES", reason)
                    .with_details(code.as_str())
                    .with_extra_body_fields(extra)
            }
            InferenceError::DiskFull(reason) => SealError::Full(reason).into(),
            InferenceError::Timeout => Self::timeout(),
            InferenceError::Stalled(reason) => {
                Self::new(StatusCode::GATEWAY_TIMEOUT, "TIMEOUT", reason)
            }
            InferenceError::Cancelled => {
                Self::unavailable("CANCELLED", "the request was cancelled")
            }
            // The peer failed, not the model. The reason is exposed so that the caller can investigate that peer.
            InferenceError::PeerFailed(reason) => {
                Self::new(StatusCode::BAD_GATEWAY, "PEER_FAILED", reason)
            }
            InferenceError::Interrupted { ref cause, .. } => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "INFERENCE_FAILED", error.to_string())
                    .with_log_reason(cause.clone())
            }
            InferenceError::Failed(reason) => Self::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "INFERENCE_FAILED",
                "the model failed while generating",
            )
            .with_log_reason(reason),
        }
    }
}

impl From<ModelStoreOperationError> for ApiError {
    fn from(error: ModelStoreOperationError) -> Self {
        let text = error.to_string();
        match error {
            ModelStoreOperationError::NotFound(_) => {
                Self::new(StatusCode::NOT_FOUND, "UNKNOWN_MODEL", text)
            }
            ModelStoreOperationError::Conflict(_) => {
                Self::new(StatusCode::CONFLICT, "MODEL_CONFLICT", text)
            }
            ModelStoreOperationError::DiskFull(_) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL", text)
            }
            ModelStoreOperationError::TooManyPulls { .. } => Self::unavailable("PULLS_FULL", text),
            ModelStoreOperationError::Cancelled => Self::timeout()
                .with_details("to verify a large model store, run: bizra models verify"),
            // The text says what the operator must do.
            ModelStoreOperationError::Failed(_) => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, "MODELS_FAILED", text)
            }
        }
    }
}

impl From<InjectFaultError> for ApiError {
    fn from(error: InjectFaultError) -> Self {
        match error {
            InjectFaultError::Unknown(_) => {
                Self::new(StatusCode::NOT_FOUND, "ACTOR_UNKNOWN", error.to_string())
            }
            InjectFaultError::NotRunning { .. } => {
                Self::new(StatusCode::CONFLICT, "ACTOR_NOT_RUNNING", error.to_string())
            }
            InjectFaultError::CannotFreezeRoot | InjectFaultError::CannotFreezeProcess => {
                Self::bad_request("UNKNOWN_FAULT", error.to_string())
            }
        }
    }
}

impl From<QueryRejection> for ApiError {
    fn from(rejection: QueryRejection) -> Self {
        Self::bad_request("INVALID_QUERY", rejection.body_text())
    }
}

impl From<PathRejection> for ApiError {
    fn from(rejection: PathRejection) -> Self {
        Self::bad_request("INVALID_PATH", rejection.body_text())
    }
}

#[cfg(test)]
mod tests;
