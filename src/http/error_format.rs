//! Error body formats of the native, OpenAI, Anthropic and Ollama APIs.

use axum::extract::Request;
use hyper::StatusCode;
use serde_json::{Value, json};

use crate::http::error::ApiError;

/// JSON format of an error body, which depends on the API that was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorFormat {
    /// The node's native error format, used for paths outside the OpenAI, Anthropic and Ollama APIs.
    Native,
    /// `{"error":{"message","type","param","code"},"request_id"}`, used under `/v1`.
    OpenAi,
    /// `{"type":"error","error":{"type","message"},"request_id"}`, used under `/v1/messages`.
    Anthropic,
    /// Ollama's error body, `{"error","request_id"}`, used for paths under `/api` except `/api/v1`.
    Ollama,
}

impl ErrorFormat {
    /// All error formats.
    pub(super) const ALL: [Self; 4] = [Self::Native, Self::OpenAi, Self::Anthropic, Self::Ollama];

    /// Returns the error format set in the request's extensions, or else the one for its path.
    pub(super) fn for_request(request: &Request) -> Self {
        let explicit = request.extensions().get::<Self>().copied();
        explicit.unwrap_or_else(|| Self::for_path(request.uri().path()))
    }

    /// Returns the error body format for a request path.
    pub(super) fn for_path(path: &str) -> Self {
        let is_under = |root: &str| {
            path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        match path {
            _ if is_under("/v1/messages") => Self::Anthropic,
            _ if ["/v1", "/v2/rerank", "/infill"].into_iter().any(is_under) => Self::OpenAi,
            _ if ["/tokenize", "/detokenize", "/tokenizer_info"].contains(&path) => Self::OpenAi,
            _ if is_under("/api") && !is_under("/api/v1") => Self::Ollama,
            _ => Self::Native,
        }
    }

    /// Returns the prefix of this format's OpenAPI schema names.
    pub(super) fn schema_name_prefix(self) -> &'static str {
        match self {
            Self::Native => "",
            Self::OpenAi => "OpenAi",
            Self::Anthropic => "Anthropic",
            Self::Ollama => "Ollama",
        }
    }

    /// Renders an error's status and body in this format.
    pub(super) fn render(self, error: &ApiError, request_id: &str) -> (StatusCode, Value) {
        match self {
            Self::Native => (error.status(), error.to_json(request_id)),
            Self::OpenAi => {
                let mut json = to_openai_json(error);
                json["request_id"] = request_id.into();
                (compat_api_status_code(error), json)
            }
            Self::Anthropic => {
                let message = message_with_field_path(error);
                // Coding agents match on this phrase to know that they must compact the conversation.
                let message = match error.code() {
                    "PROMPT_TOO_LONG" | "HISTORY_TOO_LONG" => {
                        format!("prompt is too long: {message}")
                    }
                    _ => message,
                };
                // After a 400, Claude Code turns off one feature after another and tries again.
                let status = match error.code() {
                    "STOPPED" => StatusCode::FORBIDDEN,
                    _ => compat_api_status_code(error),
                };
                let error_object =
                    json!({ "type": anthropic_error_type(status), "message": message });
                (
                    status,
                    json!({ "type": "error", "error": error_object, "request_id": request_id }),
                )
            }
            Self::Ollama => (
                compat_api_status_code(error),
                json!({ "error": message_with_field_path(error), "request_id": request_id }),
            ),
        }
    }
}

/// Prefixes the message with the path of the invalid field, for formats that have no separate key for it.
fn message_with_field_path(error: &ApiError) -> String {
    let (message, _) = error.message_and_extra_body_fields();
    match error.details().and_then(|path| path.strip_prefix("$.")) {
        Some(path) => format!("{path}: {message}"),
        None => message.to_owned(),
    }
}

/// Maps a status to Anthropic's error `type`.
fn anthropic_error_type(status: StatusCode) -> &'static str {
    match status {
        StatusCode::NOT_FOUND => "not_found_error",
        StatusCode::PAYLOAD_TOO_LARGE => "request_too_large",
        StatusCode::PAYMENT_REQUIRED => "billing_error",
        status if matches!(status.as_u16(), 503 | 529) => "overloaded_error",
        status if status.is_server_error() => "api_error",
        status => openai_error_type(status),
    }
}

/// Returns the HTTP status of an error for the OpenAI, Anthropic and Ollama APIs, which use 400 instead of 422.
fn compat_api_status_code(error: &ApiError) -> StatusCode {
    match error.status() {
        StatusCode::UNPROCESSABLE_ENTITY => StatusCode::BAD_REQUEST,
        status => status,
    }
}

/// Renders an error in OpenAI's format. If a gate rejected the content, the `bizra` field has the gates' verdicts,
/// which list what was detected but not the content.
pub(super) fn to_openai_json(error: &ApiError) -> Value {
    let (message, extras) = error.message_and_extra_body_fields();
    let mut rendered = json!({
        "message": message,
        "type": openai_error_type(error.status()),
        "param": error.details().and_then(|path| path.strip_prefix("$.")),
        "code": openai_error_code(error.code()),
    });
    if let Some(cause) = error.provider_error() {
        // Clients act on the provider's `type` and `code`, and some on further fields.
        for (key, value) in
            cause.fields.iter().filter(|(key, it)| *key != "message" && !it.is_null())
        {
            rendered[key] = value.clone();
        }
        rendered["bizra"] = json!({ "code": error.code(), "backend": cause.backend });
    }
    if let Some(receipt) = extras.get("receipt") {
        rendered["bizra"] = json!({ "code": error.details(), "receipt": receipt });
    }
    json!({ "error": rendered })
}

/// Maps a status to OpenAI's error `type`.
fn openai_error_type(status: StatusCode) -> &'static str {
    match status {
        StatusCode::UNAUTHORIZED => "authentication_error",
        StatusCode::FORBIDDEN => "permission_error",
        StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
        status if status.is_client_error() => "invalid_request_error",
        _ => "server_error",
    }
}

/// Maps an error code to OpenAI's equivalent, if there is one.
fn openai_error_code(native_code: &'static str) -> &'static str {
    match native_code {
        "NOT_FOUND" => "unknown_url",
        "UNAUTHORIZED" => "invalid_api_key",
        "UNKNOWN_MODEL" => "model_not_found",
        "PROMPT_TOO_LONG" | "HISTORY_TOO_LONG" => "context_length_exceeded",
        "RATE_LIMITED" => "rate_limit_exceeded",
        "UNSUPPORTED_PARAMETER" => "unsupported_parameter",
        "UNSUPPORTED_VALUE" => "unsupported_value",
        "REFUSED_BY_GATES" => "CONSTITUTION_VIOLATION",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use bizra_domain::inference::InferenceError;
    use bizra_proof::reject::RejectCode;

    use super::*;

    fn render_openai(error: &ApiError) -> (u16, Value) {
        let (status, json) = ErrorFormat::OpenAi.render(error, "id");
        (status.as_u16(), json["error"].clone())
    }

    #[test]
    fn openai_error_has_type_param_and_code() {
        let new_error =
            |status, code| ApiError::new(StatusCode::from_u16(status).unwrap(), code, "so");
        for (error, status, kind, param, code) in [
            (
                new_error(422, "INVALID_FIELD").with_details("$.a[0].b"),
                400,
                "invalid",
                "a[0].b",
                "INVALID_FIELD",
            ),
            (new_error(401, "UNAUTHORIZED"), 401, "authentication", "", "invalid_api_key"),
            (
                new_error(404, "UNKNOWN_MODEL").with_details("$.model"),
                404,
                "invalid",
                "model",
                "model_not_found",
            ),
            (new_error(404, "NOT_FOUND"), 404, "invalid", "", "unknown_url"),
            (
                new_error(413, "BODY_TOO_LARGE").with_details("text"),
                413,
                "invalid",
                "",
                "BODY_TOO_LARGE",
            ),
            (new_error(429, "RATE_LIMITED"), 429, "rate_limit", "", "rate_limit_exceeded"),
            (new_error(503, "ACTOR_DOWN"), 503, "server", "", "ACTOR_DOWN"),
        ] {
            let (actual_status, json) = render_openai(&error);
            let kind = match kind {
                "invalid" => "invalid_request_error".to_owned(),
                kind => format!("{kind}_error"),
            };
            let param = Some(param).filter(|param| !param.is_empty());
            let expected = json!({ "message": "so", "type": kind, "param": param, "code": code });
            assert_eq!((actual_status, json), (status, expected));
        }
    }

    #[test]
    fn gate_rejection_includes_the_receipt() {
        let error = ApiError::from(InferenceError::Refused {
            code: RejectCode::RejectGateIhsan,
            reason: "the harm is above 0.3".into(),
            receipt: Box::new(json!({ "passed": false })),
        });
        let (status, json) = render_openai(&error);
        let expected = json!({
            "message": "the harm is above 0.3",
            "type": "permission_error",
            "param": null,
            "code": "CONSTITUTION_VIOLATION",
            "bizra": { "code": RejectCode::RejectGateIhsan.as_str(), "receipt": { "passed": false } },
        });
        assert_eq!((status, json), (403, expected));
    }

    #[test]
    fn a_format_without_a_param_key_has_the_path_in_the_message() {
        let error = ApiError::bad_request("PROMPT_TOO_LONG", "so").with_details("$.messages");
        let error_object = json!({
            "type": "invalid_request_error", "message": "prompt is too long: messages: so",
        });
        let json = json!({ "type": "error", "error": error_object, "request_id": "id" });
        assert_eq!(ErrorFormat::Anthropic.render(&error, "id"), (StatusCode::BAD_REQUEST, json));
        let json = json!({ "error": "messages: so", "request_id": "id" });
        assert_eq!(ErrorFormat::Ollama.render(&error, "id"), (StatusCode::BAD_REQUEST, json));
    }

    #[test]
    fn format_follows_path_unless_set_in_request_extensions() {
        let request = |path: &str| Request::builder().uri(path).body(axum::body::Body::empty());
        for (path, expected) in [
            ("/v1", ErrorFormat::OpenAi),
            ("/v1/", ErrorFormat::OpenAi),
            ("/v1/none?a=b", ErrorFormat::OpenAi),
            ("/v10/models", ErrorFormat::Native),
            ("/api/v1/models", ErrorFormat::Native),
            ("/v1/messages", ErrorFormat::Anthropic),
            ("/v1/messages/count_tokens", ErrorFormat::Anthropic),
            ("/api/chat", ErrorFormat::Ollama),
            ("/", ErrorFormat::Native),
        ] {
            assert_eq!(ErrorFormat::for_request(&request(path).unwrap()), expected, "{path}");
        }
        let mut websocket_request = request("/v1/models").unwrap();
        websocket_request.extensions_mut().insert(ErrorFormat::Native);
        assert_eq!(ErrorFormat::for_request(&websocket_request), ErrorFormat::Native);
    }
}
