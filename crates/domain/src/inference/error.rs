//! Inference errors: those of one backend, and those returned to the caller.

use std::fmt;
use std::time::Duration;

use bizra_proof::reject::RejectCode;
use bizra_protocol::error::ProviderError;
use serde_json::Value;

use crate::inference::Tier;
use crate::inference::route::is_same_model;

/// Stage of a request at which a timeout occurred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeoutStage {
    /// The timeout occurred while waiting for the first token.
    FirstToken,
    /// While waiting for the next token after the first.
    BetweenTokens,
    /// The caller's overall deadline passed.
    Total,
}

impl fmt::Display for TimeoutStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FirstToken => "timed out before the first token",
            Self::BetweenTokens => "stalled in the middle of the answer",
            Self::Total => "did not finish before the deadline",
        })
    }
}

/// Request fields that need a capability which not every backend has.
pub const CAPABILITY_FIELDS: [&str; 11] = [
    "images",
    "tools",
    "tool_choice",
    "logprobs",
    "echo",
    "logit_bias",
    "grammar",
    "questions",
    "suffix",
    "prefix",
    "external",
];

/// The `field` of an `Unsupported` error for a request that can only be forwarded, to a backend that would translate it.
pub const UNTRANSLATABLE_FIELD: &str = "request";

/// Failure of a request at one backend.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// The backend is known to be down or has no model, so the request was not sent to it. The message includes a
    /// remedy.
    #[error("{0}")]
    Unavailable(String),
    /// The model cannot be loaded, and a retry will not help. The message includes a remedy.
    #[error("{0}")]
    Unusable(String),
    /// The connection failed, or broke before the answer began. The message includes the address and a remedy.
    #[error("{0}")]
    Unreachable(String),
    /// The backend is at capacity. This node rejected the request before sending it.
    #[error("{backend} is busy")]
    Busy {
        /// Backend name.
        backend: String,
    },
    /// The server is temporarily unavailable: status 429, 502, 503 or 504.
    #[error("{backend} is temporarily unavailable (HTTP {status})")]
    RetryableStatus {
        /// Backend name.
        backend: String,
        /// HTTP status code.
        status: u16,
        /// Retry delay requested by the server, if any.
        retry_after: Option<Duration>,
    },
    /// The backend does not have the model.
    #[error("model not found: {model}; available: {}", format_model_names(available))]
    UnknownModel {
        /// Requested model.
        model: String,
        /// Available models.
        available: Vec<String>,
    },
    /// The backend lacks a capability that the request needs, such as tool calls. Another backend may have it.
    #[error("{reason}")]
    Unsupported {
        /// The request field that needs the capability; one of [`CAPABILITY_FIELDS`].
        field: &'static str,
        /// Explanation and remedy.
        reason: String,
    },
    /// The prompt leaves no space for an answer in the context window.
    #[error("{}", prompt_too_long_message(*tokens, *context))]
    TooLong {
        /// Number of prompt tokens.
        tokens: usize,
        /// Context length, in tokens.
        context: usize,
    },
    /// The backend or its server rejected the request as invalid, with a 4xx status that has no more specific variant.
    #[error("{backend} rejected the request with status {status}: {reason}")]
    Rejected {
        /// Backend name.
        backend: String,
        /// HTTP status code.
        status: u16,
        /// Error message of the backend.
        reason: String,
    },
    /// An external provider reported an error.
    #[error("{0}")]
    Provider(Box<ProviderError>),
    /// The request timed out.
    #[error("{backend} {stage}")]
    Timeout {
        /// Backend name.
        backend: String,
        /// Stage at which the timeout occurred.
        stage: TimeoutStage,
    },
    /// The caller cancelled the request.
    #[error("cancelled")]
    Cancelled,
    /// The connection or the engine process ended in the middle of the answer.
    #[error("{backend}: {reason}")]
    Disconnected {
        /// Backend name.
        backend: String,
        /// Cause of the interruption.
        reason: String,
    },
    /// A federation member disconnected in the middle of its answer. The message names the member and the cause.
    #[error("{0}")]
    PeerLeft(String),
    /// A federation member's answer failed verification. The message names the member and the reason.
    #[error("{0}")]
    PeerFailed(String),
    /// The backend failed during generation.
    #[error("{backend}: {reason}")]
    Failed {
        /// Backend name.
        backend: String,
        /// Error message of the backend.
        reason: String,
    },
}

/// Evidence that an outcome gives about a backend's health, as input to its circuit breaker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendHealthSignal {
    /// The backend works.
    Healthy,
    /// The backend is at fault.
    Unhealthy,
    /// The outcome says nothing about the backend's health: the request, the caller or this node caused the failure.
    None,
}

impl BackendError {
    /// One-word label for attempts, metrics and logs.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Provider(error) if error.is_transient() => "busy",
            Self::Unavailable(_)
            | Self::Unusable(_)
            | Self::Unreachable(_)
            | Self::RetryableStatus { status: 502 | 504, .. } => "unavailable",
            Self::Busy { .. } | Self::RetryableStatus { .. } => "busy",
            Self::Timeout { .. } => "timeout",
            Self::Cancelled => "cancelled",
            Self::Unsupported { .. } => "unable",
            Self::UnknownModel { .. }
            | Self::TooLong { .. }
            | Self::Rejected { .. }
            | Self::Disconnected { .. }
            | Self::PeerLeft(_)
            | Self::PeerFailed(_)
            | Self::Provider(_)
            | Self::Failed { .. } => "failed",
        }
    }

    /// Classifies the error for the circuit breaker.
    ///
    /// Status 429 and the caller's own deadline are not the backend's fault. Errors from a backend that is known to be
    /// down are ignored too: it is health-checked separately, and requests to it already fail fast.
    pub fn circuit_breaker_signal(&self) -> BackendHealthSignal {
        match self {
            Self::Provider(error) => match error.status {
                429 => BackendHealthSignal::None,
                500.. => BackendHealthSignal::Unhealthy,
                _ => BackendHealthSignal::Healthy,
            },
            Self::Unreachable(_)
            | Self::Disconnected { .. }
            | Self::PeerLeft(_)
            | Self::PeerFailed(_)
            | Self::Failed { .. } => BackendHealthSignal::Unhealthy,
            Self::Timeout {
                stage: TimeoutStage::FirstToken | TimeoutStage::BetweenTokens, ..
            } => BackendHealthSignal::Unhealthy,
            Self::RetryableStatus { status, .. } if *status != 429 => {
                BackendHealthSignal::Unhealthy
            }
            Self::UnknownModel { .. } | Self::TooLong { .. } | Self::Rejected { .. } => {
                BackendHealthSignal::Healthy
            }
            Self::RetryableStatus { .. }
            | Self::Unavailable(_)
            | Self::Unusable(_)
            | Self::Unsupported { .. }
            | Self::Busy { .. }
            | Self::Timeout { .. }
            | Self::Cancelled => BackendHealthSignal::None,
        }
    }

    /// Whether the error is transient, so that the same backend may be retried if nothing was streamed yet.
    ///
    /// Timeouts are not retried: the backend would repeat the same work just as slowly.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Provider(error) => error.is_transient(),
            _ => matches!(self, Self::Unreachable(_) | Self::RetryableStatus { .. }),
        }
    }
}

/// Failure of an inference request, as returned to the caller.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum InferenceError {
    /// The limits of the caller's API key deny the request.
    #[error(transparent)]
    Denied(#[from] crate::ledger::ApiKeyDenial),
    /// No backend can serve the request. The message lists the attempts and a remedy.
    #[error("{0}")]
    Unavailable(String),
    /// No backend can serve the request soon: a circuit breaker is open, or an operator has to act.
    #[error("{reason}")]
    OutOfService {
        /// Error message that lists the backends that were tried and suggests a remedy.
        reason: String,
        /// Time until a retry can succeed; `None` if waiting does not help.
        retry_after: Option<Duration>,
    },
    /// The request asked for the `pool` tier (other machines), but none is available and no other tier can replace it.
    #[error("{0}")]
    PoolUnavailable(String),
    /// All suitable backends are at capacity.
    #[error("all backends are busy")]
    Busy {
        /// Estimated time until a backend has capacity.
        wait: Duration,
    },
    /// The prompt leaves no space for an answer in the context window.
    #[error("{}", prompt_too_long_message(*tokens, *context))]
    TooLong {
        /// Number of prompt tokens.
        tokens: usize,
        /// Context length, in tokens.
        context: usize,
    },
    /// The backend rejected the request as invalid, for this reason.
    #[error("{0}")]
    Rejected(String),
    /// An external provider reported an error, which the caller gets with its status and delay.
    #[error("{0}")]
    Provider(Box<ProviderError>),
    /// No model has a capability that the request needs.
    #[error("{reason}")]
    Unsupported {
        /// The request field that needs the capability.
        field: &'static str,
        /// Error message that says which capability is missing and what to do.
        reason: String,
    },
    /// The answer violates the required format, or lacks a required tool call.
    #[error("the answer does not match the requested format: {0}; retry or use another model")]
    Format(String),
    /// The model does not exist, or not in the requested tier.
    #[error("model not found: {model}{}; available: {}{}", format_tier_for_error_message(*tier), format_model_names(available), tier.map_or(UNKNOWN_MODEL_ADVICE, |_| ""))]
    UnknownModel {
        /// Requested model.
        model: String,
        /// Requested tier.
        tier: Option<Tier>,
        /// Available models.
        available: Vec<String>,
    },
    /// The gates refused the prompt or the answer.
    #[error("{reason}")]
    Refused {
        /// Reject code of the first gate that refused.
        code: RejectCode,
        /// Human-readable reason.
        reason: String,
        /// Verdicts of the gates as an envelope would record them, without the inspected text.
        receipt: Box<Value>,
    },
    /// The disk is too full to store the answer's signed envelope.
    #[error("{0}")]
    DiskFull(String),
    /// The request timed out.
    #[error("the request timed out")]
    Timeout,
    /// A backend sent nothing for longer than its timeout. The message names the configuration setting for that
    /// timeout.
    #[error("{0}")]
    Stalled(String),
    /// The caller cancelled the request.
    #[error("cancelled")]
    Cancelled,
    /// Somebody cancelled the request, or its conversation is stopped, at its limit or stuck. A retry would not help.
    #[error("{0}")]
    Stopped(String),
    /// A peer failed in the middle of its answer, and no other backend could take over. The text names the peer and the
    /// cause.
    #[error("{0}")]
    PeerFailed(String),
    /// A stream was interrupted in mid-answer, and could not be continued.
    #[error("the answer was interrupted and could not be resumed: {reason}; retry the request")]
    Interrupted {
        /// Reason why the answer could not be resumed; safe to show to any caller.
        reason: String,
        /// Error that interrupted the answer; for the log only.
        cause: String,
    },
    /// A backend failed and no other could take over.
    #[error("{0}")]
    Failed(String),
}

impl InferenceError {
    /// Redacts the error for an API key holder or a federation member: removes addresses, file paths, and models that
    /// are not in `allowed_models` (`None` allows all).
    #[must_use]
    pub fn without_internal_details(mut self, allowed_models: Option<&[String]>) -> Self {
        match &mut self {
            Self::Unavailable(reason)
            | Self::PoolUnavailable(reason)
            | Self::OutOfService { reason, .. } => {
                "no backend can serve this request at present; the reason is in the node's log"
                    .clone_into(reason);
            }
            Self::PeerFailed(reason) | Self::Failed(reason) => {
                "the backend failed; the reason is in the node's log".clone_into(reason);
            }
            // The caller needs the server's message to fix the request.
            Self::Rejected(reason) => {
                let words = reason
                    .split(' ')
                    .map(|word| if looks_like_path_or_address(word) { "[hidden]" } else { word });
                *reason = words.collect::<Vec<_>>().join(" ");
            }
            Self::UnknownModel { available, .. } => {
                if let Some(allowed_models) = allowed_models {
                    available
                        .retain(|name| allowed_models.iter().any(|it| is_same_model(it, name)));
                }
            }
            _ => {}
        }
        self
    }
}

/// Whether a word looks like a path, a URL, an IP address or `host:port`.
fn looks_like_path_or_address(word: &str) -> bool {
    let trimmed = word.trim_matches(|it: char| !it.is_alphanumeric());
    let has_port = trimmed.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    word.matches(['/', '\\']).count() > 1 || has_port || trimmed.parse::<std::net::IpAddr>().is_ok()
}

fn prompt_too_long_message(prompt_tokens: usize, context_tokens: usize) -> String {
    format!(
        "the prompt has {prompt_tokens} tokens; the context holds {context_tokens}, the answer included. Shorten it, or use a \
         model with a longer context"
    )
}

/// Lists the first 64 names, since a provider may have thousands.
fn format_model_names(names: &[String]) -> String {
    match names.split_at_checked(64) {
        _ if names.is_empty() => "none".to_owned(),
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

const UNKNOWN_MODEL_ADVICE: &str =
    ". The owner can add a model with `bizra pull`, or a name in inference.aliases";

fn format_tier_for_error_message(tier: Option<Tier>) -> String {
    tier.map(|tier| format!(" in tier {tier}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_classified_by_health_and_retryability() {
        let backend = || "b".to_owned();
        let retryable = |status| BackendError::RetryableStatus {
            backend: backend(),
            status,
            retry_after: None,
        };
        let timeout = |stage| BackendError::Timeout { backend: backend(), stage };
        let rejected =
            BackendError::Rejected { backend: backend(), status: 400, reason: "no".into() };
        let unknown = BackendError::UnknownModel { model: "m".into(), available: vec![] };
        let too_long = BackendError::TooLong { tokens: 9, context: 9 };
        let failed = BackendError::Failed { backend: backend(), reason: "no".into() };
        let unsupported = BackendError::Unsupported { field: "tools", reason: "no".into() };
        for (error, label, signal, is_transient) in [
            (
                BackendError::Unavailable("a".into()),
                "unavailable",
                BackendHealthSignal::None,
                false,
            ),
            (
                BackendError::Unreachable("a".into()),
                "unavailable",
                BackendHealthSignal::Unhealthy,
                true,
            ),
            (BackendError::Busy { backend: backend() }, "busy", BackendHealthSignal::None, false),
            (retryable(429), "busy", BackendHealthSignal::None, true),
            (retryable(502), "unavailable", BackendHealthSignal::Unhealthy, true),
            (retryable(503), "busy", BackendHealthSignal::Unhealthy, true),
            (retryable(504), "unavailable", BackendHealthSignal::Unhealthy, true),
            (unknown, "failed", BackendHealthSignal::Healthy, false),
            (too_long, "failed", BackendHealthSignal::Healthy, false),
            (rejected, "failed", BackendHealthSignal::Healthy, false),
            (timeout(TimeoutStage::FirstToken), "timeout", BackendHealthSignal::Unhealthy, false),
            (
                timeout(TimeoutStage::BetweenTokens),
                "timeout",
                BackendHealthSignal::Unhealthy,
                false,
            ),
            (timeout(TimeoutStage::Total), "timeout", BackendHealthSignal::None, false),
            (BackendError::Cancelled, "cancelled", BackendHealthSignal::None, false),
            (unsupported, "unable", BackendHealthSignal::None, false),
            (
                BackendError::PeerFailed("it left".into()),
                "failed",
                BackendHealthSignal::Unhealthy,
                false,
            ),
            (failed, "failed", BackendHealthSignal::Unhealthy, false),
        ] {
            let actual = (error.label(), error.circuit_breaker_signal(), error.is_transient());
            assert_eq!(actual, (label, signal, is_transient), "{error}");
        }
    }
}
