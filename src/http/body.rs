//! Request body extractors: strict I-JSON, with size limits, timeouts and the JSON path of an invalid field.

pub(super) mod budget;
mod strict;

use std::collections::BTreeMap;
use std::io::{self, Write};

use axum::body::Body as AxumBody;
use axum::extract::{FromRequest, Request};
use bizra_proof::json;
use bizra_proof::json::{JsonError, JsonErrorKind};
use bizra_protocol::strings::json_value_count_upper_bound;
use bytes::Bytes;
use flate2::write::MultiGzDecoder;
use http_body_util::{BodyExt, Collected, LengthLimitError, Limited};
use hyper::body::Body as _;
use hyper::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use hyper::{HeaderMap, StatusCode};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::time::timeout;

use crate::http::app::AppState;
use crate::http::audit::AuditedChange;
use crate::http::body::budget::BodyMemoryPermit;
use crate::http::body::strict::StrictDeserializer;
pub(super) use crate::http::body::strict::field_names;
use crate::http::error::ApiError;
use crate::http::error_format::ErrorFormat;
use crate::http::limits::HttpLimits;
use crate::http::memory::{DOCUMENTS_PATH, EXTRACT_PATH};

/// Size in bytes above which a JSON body is parsed on a blocking thread and checked against the limit on the number of
/// JSON values.
const LARGE_BODY_BYTES: usize = 1 << 20;

/// Maximum bytes allocated for a body before any of it has arrived.
const PREALLOCATED_BYTES_MAX: usize = 256 << 10;

/// Extractor that deserializes a JSON body into `T`. Unknown keys are ignored, since older clients send extra ones.
#[derive(Debug)]
pub(super) struct JsonBody<T>(pub(super) T);

/// Like [`JsonBody`], for a handler that reads a JSON object in several passes. Yields the parsed tree without copying it.
#[derive(Debug)]
pub(super) struct JsonObjectBody(pub(super) Value);

/// Like [`JsonBody`], but an empty body yields `T::default()`.
#[derive(Debug)]
pub(super) struct OptionalBody<T>(pub(super) T);

/// Extractor for an unparsed JSON body of up to twice the usual size limit, used to receive signed envelopes for
/// verification.
#[derive(Debug)]
pub(super) struct RawBody(pub(super) Bytes);

impl<T: DeserializeOwned + Send + 'static> FromRequest<AppState> for JsonBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &AppState) -> Result<Self, ApiError> {
        read_json_body_with_limit(request, app.limits.get().body_bytes_max, &app.limits.get())
            .await
            .map(Self)
    }
}

impl FromRequest<AppState> for JsonObjectBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &AppState) -> Result<Self, ApiError> {
        let parse = |format, bytes: &[u8]| match parse_request_body(format, bytes)? {
            object @ Value::Object(_) => Ok(object),
            // Deserialize only to produce serde's type error. Uses `BTreeMap`, because `serde_json::Map` would accept
            // null.
            other => deserialize_value::<BTreeMap<String, IgnoredAny>>(&other).map(|_| other),
        };
        read_and_parse(request, app.limits.get().body_bytes_max, &app.limits.get(), parse)
            .await
            .map(Self)
    }
}

/// Reads a body like [`JsonBody`], with a route-specific size limit.
pub(super) async fn read_json_body_with_limit<T: DeserializeOwned + Send + 'static>(
    request: Request,
    bytes_max: usize,
    limits: &HttpLimits,
) -> Result<T, ApiError> {
    read_and_parse(request, bytes_max, limits, deserialize_request_body).await
}

async fn read_and_parse<T: Send + 'static>(
    request: Request,
    bytes_max: usize,
    limits: &HttpLimits,
    parse: fn(ErrorFormat, &[u8]) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let error_format = ErrorFormat::for_request(&request);
    require_json_content_type(error_format, request.headers())?;
    let (parts, body) = request.into_parts();
    let bytes = match parts.extensions.get::<BufferedBodyMarker>() {
        Some(_) => body.collect().await.map(Collected::to_bytes).unwrap_or_default(),
        None => read_body(&parts.headers, body, bytes_max, limits, None).await?,
    };
    if bytes.len() <= LARGE_BODY_BYTES {
        parts.extensions.get::<AuditedChange>().inspect(|change| change.record_body(&bytes));
        return parse(error_format, &bytes);
    }
    let values_max = limits.body_values_max;
    let parse_task = bizra_os::task::spawn_blocking(move || {
        if json_value_count_upper_bound(&bytes) > values_max {
            let error = format!("the body has more than {values_max} JSON values");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "BODY_TOO_LARGE", error));
        }
        parse(error_format, &bytes)
    });
    parse_task.await.map_err(|error| ApiError::internal(error.to_string()))?
}

impl<T: DeserializeOwned + Default + Send + 'static> FromRequest<AppState> for OptionalBody<T> {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &AppState) -> Result<Self, ApiError> {
        if request.body().is_end_stream() {
            return Ok(Self(T::default()));
        }
        let JsonBody(body) = JsonBody::from_request(request, app).await?;
        Ok(Self(body))
    }
}

impl FromRequest<AppState> for RawBody {
    type Rejection = ApiError;

    async fn from_request(request: Request, app: &AppState) -> Result<Self, ApiError> {
        require_json_content_type(ErrorFormat::Native, request.headers())?;
        let (parts, body) = request.into_parts();
        let bytes_max = app.limits.get().body_bytes_max.saturating_mul(2);
        Ok(Self(read_body(&parts.headers, body, bytes_max, &app.limits.get(), None).await?))
    }
}

/// Request extension that marks a body as being in memory and within its limits.
#[derive(Clone, Copy, Debug)]
struct BufferedBodyMarker;

/// Buffers the whole JSON body, so that the handler's timeout starts after the upload. A body that is not JSON is left
/// unread for the handler to reject. The size of a large body is reserved from the shared memory budget through
/// `permit`.
///
/// # Errors
/// The size, timeout and encoding errors of [`JsonBody`].
pub(super) async fn buffer_json_body(
    mut request: Request,
    limits: &HttpLimits,
    permit: &mut BodyMemoryPermit,
) -> Result<Request, ApiError> {
    let error_format = ErrorFormat::for_request(&request);
    if require_json_content_type(error_format, request.headers()).is_err() {
        return Ok(request);
    }
    let body = std::mem::take(request.body_mut());
    let path = request.uri().path();
    let has_prompt = error_format != ErrorFormat::Native
        || path.ends_with("/bundle")
        || [DOCUMENTS_PATH, EXTRACT_PATH].contains(&path)
        || path.starts_with("/api/v1/conversations/");
    let bytes_max = if has_prompt { limits.prompt_bytes_max } else { limits.body_bytes_max };
    let bytes = read_body(request.headers(), body, bytes_max, limits, Some(permit)).await?;
    request.headers_mut().remove(CONTENT_ENCODING);
    request.extensions_mut().insert(BufferedBodyMarker);
    *request.body_mut() = AxumBody::from(bytes);
    Ok(request)
}

/// Requires a JSON content type and a supported content encoding.
///
/// Browsers send this content type cross-origin only after a CORS preflight, so this also blocks cross-site form posts.
/// Ollama clients do not always set it, so on that API only the `Origin` check keeps web pages out.
fn require_json_content_type(
    error_format: ErrorFormat,
    headers: &HeaderMap,
) -> Result<(), ApiError> {
    let unsupported = |error| {
        Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "UNSUPPORTED_MEDIA_TYPE", error))
    };
    let content_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    if error_format != ErrorFormat::Ollama && !content_type.is_some_and(is_json) {
        return unsupported("the content type must be application/json");
    }
    match headers.get(CONTENT_ENCODING) {
        Some(encoding) if encoding != "identity" && !is_gzip(headers) => {
            unsupported("the content encoding must be gzip or none")
        }
        _ => Ok(()),
    }
}

fn is_gzip(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_ENCODING).is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"gzip"))
}

/// Size-limited buffer for the decompressed body.
struct BoundedBodyBuffer<'p> {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// Largest body size, in bytes, that is not charged to the shared memory budget.
    unmetered_bytes_max: usize,
    permit: Option<&'p mut BodyMemoryPermit>,
    /// Error to return if a size or memory limit stopped a write to the buffer.
    limit_error: Option<ApiError>,
}

impl Write for BoundedBodyBuffer<'_> {
    fn write(&mut self, chunk: &[u8]) -> io::Result<usize> {
        let size = self.bytes.len() + chunk.len();
        if size > self.bytes_max {
            self.limit_error = Some(ApiError::body_too_large(self.bytes_max));
        } else if size > self.unmetered_bytes_max
            && self.permit.as_mut().is_some_and(|it| !it.try_grow(size))
        {
            let error =
                "too many large requests in flight (http.large_bodies_bytes_max); try again";
            self.limit_error = Some(ApiError::unavailable("OVERLOADED", error));
        }
        if self.limit_error.is_some() {
            Err(io::ErrorKind::OutOfMemory.into())
        } else {
            self.bytes.write(chunk)
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Whether the content type is `application/json` or has a `+json` suffix (RFC 6839), with no charset other than UTF-8.
fn is_json(content_type: &str) -> bool {
    let mut parts = content_type.split(';').map(str::trim);
    let essence = parts.next().unwrap_or_default().to_ascii_lowercase();
    let is_json = essence == "application/json"
        || (essence.starts_with("application/") && essence.ends_with("+json"));
    is_json
        && parts.all(|parameter| match parameter.split_once('=') {
            Some((name, value)) if name.eq_ignore_ascii_case("charset") => {
                value.trim_matches('"').eq_ignore_ascii_case("utf-8")
            }
            _ => true,
        })
}

/// Reads and decompresses the body. An oversized `Content-Length` is rejected before anything is read. The wait for
/// each chunk is limited by `header_timeout`, and the whole body by `request_timeout`.
async fn read_body(
    headers: &HeaderMap,
    body: AxumBody,
    bytes_max: usize,
    limits: &HttpLimits,
    permit: Option<&mut BodyMemoryPermit>,
) -> Result<Bytes, ApiError> {
    let content_length = headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    // The server has already rejected a non-numeric length.
    let content_length = content_length.and_then(|text| text.parse::<usize>().ok());
    if content_length.is_some_and(|it| it > bytes_max) {
        return Err(ApiError::body_too_large(bytes_max));
    }
    let mut body = Limited::new(body, bytes_max);
    let mut buffer = BoundedBodyBuffer {
        bytes: Vec::with_capacity(content_length.unwrap_or(0).min(PREALLOCATED_BYTES_MAX)),
        bytes_max,
        unmetered_bytes_max: limits.body_bytes_max,
        permit,
        limit_error: None,
    };
    let mut copy_to = async |writer: &mut (dyn Write + Send)| loop {
        let frame = timeout(limits.header_timeout, body.frame());
        match frame.await.map_err(|_| body_timeout_error())? {
            // Trailers are ignored.
            Some(Ok(frame)) => writer
                .write_all(&frame.into_data().unwrap_or_default())
                .map_err(invalid_gzip_error)?,
            Some(Err(error)) if error.is::<LengthLimitError>() => {
                return Err(ApiError::body_too_large(bytes_max));
            }
            Some(Err(_)) => {
                return Err(ApiError::bad_request(
                    "BODY_INCOMPLETE",
                    "the request body is incomplete",
                ));
            }
            None => return Ok(()),
        }
    };
    let read_all = async {
        if !is_gzip(headers) {
            return copy_to(&mut buffer).await;
        }
        let mut decoder = MultiGzDecoder::new(&mut buffer);
        copy_to(&mut decoder).await?;
        decoder.try_finish().map_err(invalid_gzip_error)
    };
    let result =
        timeout(limits.request_timeout, read_all).await.map_err(|_| body_timeout_error())?;
    buffer.limit_error.map_or(result, Err).map(|()| buffer.bytes.into())
}

fn invalid_gzip_error(error: io::Error) -> ApiError {
    ApiError::bad_request("BODY_INCOMPLETE", format!("the body is not valid gzip: {error}"))
}

/// Replaces each escaped lone surrogate with U+FFFD. JavaScript emits one when it truncates a string inside an emoji.
fn replace_lone_surrogates(json: &[u8]) -> Vec<u8> {
    let code_unit_at = |index: usize| {
        let digits = json.get(index..index + 6)?.strip_prefix(b"\\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };
    let (mut replaced, mut index) = (json.to_vec(), 0);
    while let Some(offset) =
        json.get(index..).and_then(|rest| rest.iter().position(|it| *it == b'\\'))
    {
        index += offset;
        index += match (code_unit_at(index), code_unit_at(index + 6)) {
            (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => 12,
            (Some(0xD800..=0xDFFF), _) => {
                replaced[index + 2..index + 6].copy_from_slice(b"fffd");
                6
            }
            _ => 2,
        };
    }
    replaced
}

/// Returns the 408 error for a slow upload (RFC 9110, section 15.5.9).
fn body_timeout_error() -> ApiError {
    let error = "timed out reading the request body";
    ApiError::new(StatusCode::REQUEST_TIMEOUT, "REQUEST_TIMEOUT", error)
}

/// Parses a request body into `T` as I-JSON (RFC 7493, a strict subset of JSON). On the OpenAI, Anthropic and Ollama
/// APIs, integers beyond 2^53, deep nesting and unpaired UTF-16 surrogates are tolerated, since clients send them.
///
/// # Errors
/// 400 if the body is not I-JSON; 422 with the JSON path if a field is missing or has the wrong type.
pub(super) fn deserialize_request_body<T: DeserializeOwned>(
    error_format: ErrorFormat,
    bytes: &[u8],
) -> Result<T, ApiError> {
    deserialize_value(&parse_request_body(error_format, bytes)?)
}

fn parse_request_body(error_format: ErrorFormat, bytes: &[u8]) -> Result<Value, ApiError> {
    match parse_strict_json(bytes) {
        Err(JsonError {
            problem:
                JsonErrorKind::UnsafeInteger | JsonErrorKind::LoneSurrogate | JsonErrorKind::Depth(_),
            ..
        }) if error_format != ErrorFormat::Native => {
            serde_json::from_slice(&replace_lone_surrogates(bytes))
                .map_err(|error| ApiError::bad_request("INVALID_JSON", error.to_string()))
        }
        parsed => parsed.map_err(malformed_json_error),
    }
}

/// Parses strict I-JSON. Allows two more nesting levels than a signed payload may have, since a request may contain an
/// envelope that contains the payload.
///
/// # Errors
/// If the input is not I-JSON.
pub(super) fn parse_strict_json(bytes: &[u8]) -> Result<Value, JsonError> {
    json::parse_with_max_depth(bytes, json::DEPTH_MAX + 2)
}

/// Returns the 400 error for input that is not I-JSON.
pub(super) fn malformed_json_error(error: JsonError) -> ApiError {
    ApiError::bad_request("INVALID_JSON", error.to_string())
}

/// Deserializes a parsed JSON value into `T`.
///
/// # Errors
/// 422 with the JSON path if a field is missing or has the wrong type.
pub(super) fn deserialize_value<T: DeserializeOwned>(value: &Value) -> Result<T, ApiError> {
    serde_path_to_error::deserialize(StrictDeserializer(value)).map_err(field_error)
}

fn field_error(error: serde_path_to_error::Error<serde_json::Error>) -> ApiError {
    let mut path = match error.path().to_string() {
        path if path == "." => "$".to_owned(),
        path if path.starts_with('[') => format!("${path}"),
        path => format!("$.{path}"),
    };
    let reason = error.into_inner().to_string();
    // For a missing field, serde's path ends at the parent object.
    if let Some(field) = parse_missing_field_name(&reason) {
        path = format!("{path}.{field}");
    }
    ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "INVALID_FIELD", reason).with_details(path)
}

/// Extracts the name of a missing field from serde's message, the only place where serde reports it.
fn parse_missing_field_name(reason: &str) -> Option<&str> {
    reason.strip_prefix("missing field `")?.strip_suffix('`')
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, Default, Deserialize, PartialEq)]
    struct Form {
        name: String,
        #[serde(default)]
        parts: Vec<Part>,
    }

    #[derive(Debug, Deserialize, PartialEq)]
    struct Part {
        size: u32,
    }

    fn parse_error(text: &[u8]) -> (u16, &'static str, Value) {
        let error = deserialize_request_body::<Form>(ErrorFormat::Native, text).unwrap_err();
        (error.status().as_u16(), error.code(), error.to_json("")["details"].clone())
    }

    #[test]
    fn body_that_is_not_i_json_is_rejected_as_malformed() {
        let deep = format!("{}{}", "[".repeat(67), "]".repeat(67));
        let very_deep = "[".repeat(100_000);
        let cases: &[&[u8]] = &[
            b"",
            b"{",
            b"{\"name\":}",
            b"{\"name\":\"a\"} x",
            b"{\"name\":\"a\",\"name\":\"b\"}",
            b"{\"name\":\"a\",\"x\":9007199254740993}",
            b"{\"name\":\"a\",\"x\":1e999}",
            b"{\"name\":NaN}",
            b"{\"name\":\"\\ud800\"}",
            b"{\"name\":\"\xff\"}",
            b"\xef\xbb\xbf{\"name\":\"a\"}",
            deep.as_bytes(),
            very_deep.as_bytes(),
        ];
        for text in cases {
            let (status, code, _) = parse_error(text);
            assert_eq!((status, code), (400, "INVALID_JSON"), "{}", text.escape_ascii());
        }
    }

    #[test]
    fn a_missing_or_mistyped_field_is_named_with_its_path() {
        for (text, path) in [
            ("{}", "$.name"),
            ("[]", "$"),
            ("[\"a\"]", "$"),
            ("{\"name\":\"a\",\"parts\":[[1]]}", "$.parts[0]"),
            ("null", "$"),
            ("{\"name\":1}", "$.name"),
            ("{\"name\":null}", "$.name"),
            ("{\"name\":\"a\",\"parts\":{}}", "$.parts"),
            ("{\"name\":\"a\",\"parts\":[{\"size\":1},{\"size\":\"1\"}]}", "$.parts[1].size"),
            ("{\"name\":\"a\",\"parts\":[{}]}", "$.parts[0].size"),
            ("{\"name\":\"a\",\"parts\":[{\"size\":-1}]}", "$.parts[0].size"),
        ] {
            assert_eq!(parse_error(text.as_bytes()), (422, "INVALID_FIELD", path.into()), "{text}");
        }
    }

    #[test]
    fn accepts_non_ascii_text_and_unknown_keys() {
        let text = "{\"name\":\"\u{6f22}\u{1f600}\",\"more\":[1.5,null]}";
        let form: Form = deserialize_request_body(ErrorFormat::Native, text.as_bytes()).unwrap();
        assert_eq!(form.name, "\u{6f22}\u{1f600}");
    }

    #[test]
    fn compatible_apis_replace_only_lone_surrogates() {
        let text = br#"{"name":"\ud83d \ude00 \ud83d\ude00 \\ud83d \ud83d\ud83d\ude00 \ud83d"}"#;
        let form: Form = deserialize_request_body(ErrorFormat::Anthropic, text).unwrap();
        assert_eq!(form.name, "\u{fffd} \u{fffd} \u{1f600} \\ud83d \u{fffd}\u{1f600} \u{fffd}");
    }

    #[test]
    fn recognizes_json_content_types() {
        for content_type in [
            "application/json",
            "Application/JSON",
            "application/json; charset=utf-8",
            "application/json;charset=\"UTF-8\"",
            "application/merge-patch+json",
            "application/json; version=1",
        ] {
            assert!(is_json(content_type), "{content_type}");
        }
        for content_type in [
            "",
            "text/plain",
            "text/json",
            "application/x-www-form-urlencoded",
            "application/jsonp",
            "application/json; charset=latin1",
            "application/json, text/plain",
            "json",
        ] {
            assert!(!is_json(content_type), "{content_type}");
        }
    }
}
