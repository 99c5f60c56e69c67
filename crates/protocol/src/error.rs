//! Errors of providers, in the shapes that they send.

use std::fmt;
use std::time::Duration;

use serde_json::{Map, Value};

/// Error that a provider reported, with its cause, class and delay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProviderError {
    /// Name of the backend.
    pub backend: String,
    /// HTTP status, 400 to 599. For an error inside an answer, the status that fits its type.
    pub status: u16,
    /// The provider's message.
    pub message: String,
    /// The provider's error object, with `type`, `code`, `param` and whatever else it holds.
    pub fields: Map<String, Value>,
    /// The provider's `Retry-After`.
    pub retry_after: Option<Duration>,
    /// Whether the request was sent with the caller's own API key.
    pub has_callers_key: bool,
}

impl ProviderError {
    /// Reads the body of an error response. `status` is `None` for an error in a stream or in a response with status
    /// 200. A body that is not JSON is passed as a string.
    pub fn new(status: Option<u16>, body: &Value) -> Self {
        // Gemini wraps its errors in an array, and Mistral and Cerebras have no `error` field.
        let body = body.get(0).unwrap_or(body);
        let nested = [&body["error"], &body["response"]["error"], &body["detail"]];
        let error = nested.into_iter().find(|it| !it.is_null()).unwrap_or(body);
        let message = match error.get("message").unwrap_or(error) {
            Value::String(text) => text.clone(),
            Value::Null => String::new(),
            other => other.to_string(),
        };
        Self {
            status: status.filter(|it| (400..600).contains(it)).unwrap_or_else(|| status_of(error)),
            message,
            fields: error.as_object().cloned().unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Returns a string field of the provider's error object.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name)?.as_str()
    }

    /// Whether the same request may succeed shortly.
    pub fn is_transient(&self) -> bool {
        // OpenAI reports an account without credit with status 429.
        let is_out_of_credit = ["code", "type"].map(|it| self.field(it)).contains(&Some(NO_CREDIT));
        matches!(self.status, 429 | 502 | 503 | 504 | 529) && !is_out_of_credit
    }

    /// Whether the request is at fault, so that another backend would reject it too.
    pub const fn is_caused_by_request(&self) -> bool {
        self.status < 500 && !matches!(self.status, 401 | 402 | 403 | 408 | 429)
    }
}

const NO_CREDIT: &str = "insufficient_quota";

/// Returns the HTTP status that fits an error object.
fn status_of(error: &Value) -> u16 {
    let by_name = |name: &Value| match name.as_str()? {
        "overloaded_error" => Some(529),
        "server_is_overloaded" => Some(503),
        "rate_limit_error" | "rate_limit_exceeded" | NO_CREDIT => Some(429),
        "authentication_error" => Some(401),
        "billing_error" => Some(402),
        "permission_error" => Some(403),
        "invalid_request_error" | "invalid_prompt" | "context_length_exceeded" => Some(400),
        _ => None,
    };
    let by_number =
        |it: &Value| u16::try_from(it.as_u64()?).ok().filter(|it| (400..600).contains(it));
    ["status_code", "code", "type"]
        .iter()
        .find_map(|key| by_number(&error[key]).or_else(|| by_name(&error[key])))
        .unwrap_or(500)
}

impl fmt::Display for ProviderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { backend, status, message, .. } = self;
        match status {
            // Otherwise clients would look for the fault in their own key.
            401..=403 if !self.has_callers_key => write!(
                f,
                "{backend} refused the node's account with status {status}, which the node's owner has to fix: {message}"
            ),
            _ if message.is_empty() => write!(f, "{backend} responded with status {status}"),
            _ => f.write_str(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn every_shape_of_error_keeps_its_message_and_class() {
        for (status, body, expected, is_transient) in [
            (Some(429), json!({ "error": { "message": "m", "code": NO_CREDIT } }), 429, false),
            (Some(429), json!([{ "error": { "message": "m", "code": 429 } }]), 429, true),
            (Some(401), json!({ "message": "m" }), 401, false),
            (Some(422), json!({ "detail": "m" }), 422, false),
            (Some(502), json!("m"), 502, true),
            (None, json!({ "error": { "type": "overloaded_error", "message": "m" } }), 529, true),
            (None, json!({ "error": { "code": 402, "message": "m" } }), 402, false),
            (None, json!({ "type": "error", "code": "other", "message": "m" }), 500, false),
            (
                None,
                json!({ "response": { "error": { "code": "rate_limit_exceeded", "message": "m" } } }),
                429,
                true,
            ),
        ] {
            let error = ProviderError::new(status, &body);
            assert_eq!(
                (error.status, &*error.message, error.is_transient()),
                (expected, "m", is_transient),
                "{body}"
            );
        }
    }
}
