//! Parses client frames and builds response frames.

use bizra_api::ws::ServerMessage;
use serde_json::{Map, Value};

use crate::http::error::ApiError;

/// Maximum length of a frame id, in characters; enough for all common id schemes.
const ID_CHARS_MAX: usize = 128;

/// Correlation id chosen by the client and echoed in responses: a string or an integer.
pub(super) type FrameId = Value;

/// A parsed client frame.
#[derive(Debug, PartialEq)]
pub(super) struct ClientFrame {
    pub(super) id: Option<FrameId>,
    pub(super) command: FrameCommand,
}

/// The command in a client frame.
#[derive(Debug, PartialEq)]
pub(super) enum FrameCommand {
    Ping,
    Status,
    Subscribe(String),
    Unsubscribe(String),
    Call {
        method: String,
        params: Option<Value>,
    },
    /// Starts a generation; holds the fields of the generation request.
    Generate(Map<String, Value>),
    /// Cancels the call or generation with this id.
    Cancel(FrameId),
}

impl ClientFrame {
    /// Parses a decoded frame.
    ///
    /// # Errors
    /// The validation error, with the frame's id if it has a valid one.
    pub(super) fn from_json_value(value: Value) -> Result<Self, (Option<FrameId>, ApiError)> {
        let Value::Object(mut frame) = value else {
            return Err((
                None,
                ApiError::bad_request("INVALID_FRAME", "a frame must be an object"),
            ));
        };
        let id = match frame.remove("id") {
            None | Some(Value::Null) => None,
            Some(id) if is_valid_frame_id(&id) => Some(id),
            Some(_) => {
                let error =
                    format!("id must be an integer or a string of 1 to {ID_CHARS_MAX} characters");
                return Err((
                    None,
                    ApiError::bad_request("INVALID_ID", error).with_details("$.id"),
                ));
            }
        };
        match FrameCommand::from_json_object(frame, id.as_ref()) {
            Ok(command) => Ok(Self { id, command }),
            Err(error) => Err((id, error)),
        }
    }
}

impl FrameCommand {
    fn from_json_object(
        mut frame: Map<String, Value>,
        id: Option<&FrameId>,
    ) -> Result<Self, ApiError> {
        let kind = take_string(&mut frame, "type")?;
        Ok(match kind.as_str() {
            "ping" => Self::Ping,
            "status" => Self::Status,
            "subscribe" => Self::Subscribe(take_string(&mut frame, "topic")?),
            "unsubscribe" => Self::Unsubscribe(take_string(&mut frame, "topic")?),
            "call" => {
                let method = take_string(&mut frame, "method")?;
                let params = frame.remove("params").filter(|params| !params.is_null());
                Self::Call { method, params }
            }
            "generate" => Self::Generate(frame),
            "cancel" => match id {
                Some(id) => Self::Cancel(id.clone()),
                None => {
                    return Err(invalid_field(
                        "id",
                        "is missing; a cancel frame needs the id of the call or generation to cancel",
                    ));
                }
            },
            _ => {
                let valid_types = "ping, status, subscribe, unsubscribe, call, generate, cancel";
                let error = format!("unknown frame type; expected one of: {valid_types}");
                return Err(ApiError::bad_request("UNKNOWN_TYPE", error));
            }
        })
    }
}

fn is_valid_frame_id(id: &Value) -> bool {
    match id {
        Value::String(text) => (1..=ID_CHARS_MAX).contains(&text.chars().count()),
        Value::Number(number) => number.is_i64(),
        _ => false,
    }
}

fn take_string(frame: &mut Map<String, Value>, field: &'static str) -> Result<String, ApiError> {
    match frame.remove(field) {
        Some(Value::String(text)) => Ok(text),
        Some(_) => Err(invalid_field(field, "is not a string")),
        None => Err(invalid_field(field, "is missing")),
    }
}

fn invalid_field(field: &str, problem: &str) -> ApiError {
    ApiError::bad_request("INVALID_FRAME", format!("{field} {problem}"))
        .with_details(format!("$.{field}"))
}

/// Serializes `message` as a WebSocket frame. The keys `type` and `id` come last, as in [`server_frame`].
pub(super) fn message_frame(id: Option<&FrameId>, message: &ServerMessage) -> Value {
    let mut body = serde_json::to_value(message).unwrap_or_default();
    let kind = body.as_object_mut().and_then(|fields| fields.shift_remove("type"));
    server_frame(kind.as_ref().and_then(Value::as_str).unwrap_or_default(), id, body)
}

/// Builds a server frame of type `kind` from the fields of `body`.
pub(super) fn server_frame(kind: &str, id: Option<&FrameId>, body: Value) -> Value {
    let mut frame = match body {
        Value::Object(members) => members,
        _ => Map::new(),
    };
    frame.insert("type".into(), kind.into());
    if let Some(id) = id {
        frame.insert("id".into(), id.clone());
    }
    Value::Object(frame)
}

/// Builds an error frame for an error that has no HTTP request, and therefore no request id.
pub(super) fn error_frame(id: Option<&FrameId>, error: &ApiError) -> Value {
    let mut body = error.to_json("");
    if let Some(fields) = body.as_object_mut() {
        fields.remove("request_id");
    }
    http_error_frame(id, Some(error.status().as_u16()), body)
}

/// Converts an HTTP error body into an error frame: renames `error` to `message` and adds `status`. An error within a
/// stream has no status.
pub(super) fn http_error_frame(
    id: Option<&FrameId>,
    status: Option<u16>,
    mut error_body: Value,
) -> Value {
    if let Some(fields) = error_body.as_object_mut() {
        let message = fields.remove("error").unwrap_or_default();
        fields.insert("message".into(), message);
        if let Some(status) = status {
            fields.insert("status".into(), status.into());
        }
    }
    server_frame("error", id, error_body)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse_error(frame: Value) -> (Option<FrameId>, &'static str) {
        let (id, error) = ClientFrame::from_json_value(frame).unwrap_err();
        (id, error.code())
    }

    #[test]
    fn an_invalid_frame_is_rejected_with_its_id_if_it_has_one() {
        for (frame, id, expected) in [
            (json!([]), None, "INVALID_FRAME"),
            (json!("ping"), None, "INVALID_FRAME"),
            (json!({}), None, "INVALID_FRAME"),
            (json!({"id": 1}), Some(json!(1)), "INVALID_FRAME"),
            (json!({"id": "a", "type": 1}), Some(json!("a")), "INVALID_FRAME"),
            (json!({"id": "a", "type": "Ping"}), Some(json!("a")), "UNKNOWN_TYPE"),
            (json!({"type": "subscribe"}), None, "INVALID_FRAME"),
            (json!({"type": "subscribe", "topic": []}), None, "INVALID_FRAME"),
            (json!({"type": "call", "params": {}}), None, "INVALID_FRAME"),
            (json!({"type": "cancel"}), None, "INVALID_FRAME"),
            (json!({"type": "ping", "id": {}}), None, "INVALID_ID"),
            (json!({"type": "ping", "id": 1.5}), None, "INVALID_ID"),
            (json!({"type": "ping", "id": ""}), None, "INVALID_ID"),
            (json!({"type": "ping", "id": "x".repeat(129)}), None, "INVALID_ID"),
        ] {
            assert_eq!(parse_error(frame.clone()), (id, expected), "{frame}");
        }
    }

    #[test]
    fn response_has_an_id_only_if_the_request_had_one() {
        let frame = ClientFrame::from_json_value(json!({"type": "ping", "id": "a"})).unwrap();
        assert_eq!(frame, ClientFrame { id: Some(json!("a")), command: FrameCommand::Ping });
        let response = server_frame("pong", frame.id.as_ref(), json!({"timestamp": 1}));
        assert_eq!(response, json!({"type": "pong", "id": "a", "timestamp": 1}));
        assert_eq!(server_frame("pong", None, json!({})), json!({"type": "pong"}));
    }

    #[test]
    fn an_error_has_code_and_message() {
        let frame = error_frame(None, &ApiError::bad_request("CODE", "why").with_details("$.x"));
        let expected = json!({
            "type": "error", "code": "CODE", "message": "why", "details": "$.x", "status": 400,
        });
        assert_eq!(frame, expected);
    }
}
