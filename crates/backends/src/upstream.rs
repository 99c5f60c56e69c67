//! Code shared by the model server clients: HTTP and TLS setup, timeouts, model descriptions and error parsing.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bizra_config::ModelServerHeaders;
use bizra_config::secrets::{redact_message, redact_value};
use bizra_domain::inference::ModelMemoryFootprint;
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::egress::CallerKey;
use bizra_domain::inference::fairness::FairQueueClient;
use bizra_proof::json::to_compact_bytes;
use bizra_protocol::error::ProviderError;
use futures_util::FutureExt;
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER};
use reqwest::{Client, Proxy, Response, StatusCode, Url, redirect};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;

use crate::model_server::ServerKind;

/// Maximum models read from a server's list. Servers list their newest models first.
pub(super) const MODELS_MAX: usize = 4096;

/// Maximum length of a model name in characters, the same as in a request.
pub(super) const NAME_CHARS_MAX: usize = 256;

/// Maximum size of a non-streaming response, in bytes. Allows for model metadata with a license and a vocabulary.
pub(super) const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// Maximum text of one answer, in bytes, so that it fits in a signed envelope after JSON escaping.
pub(super) const TEXT_BYTES_MAX: usize = 512 * 1024;

/// Maximum number of per-token log probabilities kept for one answer. Real answers have fewer tokens than this.
pub(super) const LOGPROBS_MAX: usize = 1 << 16;

/// Maximum bytes read of a model server's error response.
pub(super) const ERROR_BYTES_MAX: usize = 64 * 1024;
/// Maximum characters of a model server's error that are quoted in messages.
const ERROR_CHARS_MAX: usize = 300;

/// Maximum characters of a provider's error message. It is longer, since it is all that the client has to go by.
const PROVIDER_ERROR_CHARS_MAX: usize = 2000;

/// Timeout for draining a stream after its last event, so that the connection can be reused.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Upper bound applied to a server's `Retry-After`.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(3600);

/// Maximum idle connections in the HTTP connection pool. A pool smaller than the request concurrency would reconnect on
/// every burst.
const IDLE_CONNECTIONS_MAX: usize = 1024;
/// Time after which an idle pooled connection is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeouts for requests to a model server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServerTimeouts {
    /// Connect timeout.
    pub connect: Duration,
    /// Timeout for listing models, which also serves as the health check.
    pub probe: Duration,
    /// Timeout for the first token, including model loading and prefill.
    pub first_token: Duration,
    /// Timeout between two tokens.
    pub between_tokens: Duration,
}

impl ServerTimeouts {
    /// Multiplies the inter-token timeout by five if `has_tools`. Ollama and others send nothing while the model
    /// generates a tool call, which can contain a whole file.
    #[must_use]
    pub fn extended_for_tool_calls(self, has_tools: bool) -> Self {
        Self { between_tokens: self.between_tokens * if has_tools { 5 } else { 1 }, ..self }
    }
}

impl Default for ServerTimeouts {
    /// Returns the default timeouts: 2 s to connect or list models, which normally takes milliseconds; 5 minutes to load a
    /// model, as in Ollama; 2 minutes between tokens, during which llama.cpp may prefill another request on a slow machine.
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(2),
            probe: Duration::from_secs(2),
            first_token: Duration::from_secs(300),
            between_tokens: Duration::from_secs(120),
        }
    }
}

/// Authentication, TLS and proxy settings for connecting to a server.
#[derive(Clone, Default)]
pub struct ConnectOptions {
    /// API key, sent as a bearer token in the `Authorization` header.
    pub api_key: Option<Arc<str>>,
    /// PEM file of CA certificates to trust instead of the system's roots.
    pub ca_file: Option<PathBuf>,
    /// Proxy URL.
    pub proxy: Option<String>,
    /// Whether `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` apply without a `proxy`. Never for the owner's own servers,
    /// whose prompts must not leave the network because of a variable that was meant for downloads.
    pub uses_proxy_variables: bool,
    /// Whether the server closes keep-alive connections. If so, each request uses a new connection.
    pub closes_connections: bool,
    /// Extra request headers. Outside [`with_client_headers`], the fairness id is `node` and the priority is 1.
    pub headers: ModelServerHeaders,
    /// Host name, and the address to use instead of resolving it. The `Host` header and TLS still use the name.
    pub pinned_address: Option<(String, IpAddr)>,
}

impl std::fmt::Debug for ConnectOptions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectOptions")
            .field("has_key", &self.api_key.is_some())
            .field("ca_file", &self.ca_file)
            .field("proxy", &self.proxy.as_deref().map(redact_value))
            .field("closes_connections", &self.closes_connections)
            .field("headers", &self.headers)
            .field("pinned_address", &self.pinned_address)
            .finish()
    }
}

/// Model metadata reported by a server. `None` means that the server does not report the value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerModelInfo {
    /// Model name, including its tag if it has one.
    pub name: String,
    /// Modification time as the server formats it. Cached model metadata is valid until this time changes.
    pub modified_at: String,
    /// Digest of the model's files.
    pub digest: Option<String>,
    /// Parameter count.
    pub parameters: Option<u64>,
    /// Quantization type, such as `Q4_K_M`.
    pub quantization: Option<String>,
    /// Context length, in tokens.
    pub context_length: Option<usize>,
    /// Supported request kinds. A model that reports none is assumed to be a chat model.
    pub request_kinds: Vec<InferenceRequestKind>,
    /// Whether the model is loaded in the server's memory.
    pub is_loaded: bool,
    /// Whether the model supports tool calls. Assumed true if not reported.
    pub supports_tools: bool,
    /// Whether the model accepts images. Assumed true if not reported.
    pub supports_images: bool,
    /// File size, memory use and unload time.
    pub footprint: ModelMemoryFootprint,
}

impl ServerModelInfo {
    /// Whether the model supports requests of kind `kind`.
    pub fn supports(&self, kind: InferenceRequestKind) -> bool {
        self.request_kinds.contains(&kind)
    }
}

/// Returns the request kinds (chat, embedding, ...) that are paired with `true` in `flags`. If chat is enabled, text
/// completion is included too.
pub fn enabled_request_kinds(flags: &[(InferenceRequestKind, bool)]) -> Vec<InferenceRequestKind> {
    let enabled = flags.iter().filter(|(_, is_enabled)| *is_enabled);
    enabled
        .flat_map(|(kind, _)| {
            [
                Some(*kind),
                (*kind == InferenceRequestKind::Chat).then_some(InferenceRequestKind::Completion),
            ]
        })
        .flatten()
        .collect()
}

/// Builds an HTTP client that follows no redirects.
pub fn build_http_client(
    timeouts: ServerTimeouts,
    options: &ConnectOptions,
) -> Result<Client, ServerError> {
    let to_error = |reason: String| ServerError::Unreachable(reason);
    let mut headers = render_headers(&options.headers, "node", 1);
    if let Some(key) = &options.api_key {
        let value = HeaderValue::from_str(&format!("Bearer {key}"));
        let mut value =
            value.map_err(|_| to_error("API key is not a valid header value".into()))?;
        // Keeps the key out of debug output.
        value.set_sensitive(true);
        headers.insert(AUTHORIZATION, value);
    }
    let builder = Client::builder()
        .use_preconfigured_tls(build_tls_config(options)?)
        .default_headers(headers)
        .connect_timeout(timeouts.connect)
        .pool_max_idle_per_host(if options.closes_connections { 0 } else { IDLE_CONNECTIONS_MAX })
        .pool_idle_timeout(IDLE_TIMEOUT)
        .redirect(redirect::Policy::none());
    let builder = match &options.pinned_address {
        // Port 0 stands for the port of the URL.
        Some((host, address)) => builder.resolve(host, SocketAddr::new(*address, 0)),
        None => builder,
    };
    let builder = match &options.proxy {
        Some(proxy) => {
            builder.proxy(Proxy::all(proxy).map_err(|error| to_error(root_cause_message(&error)))?)
        }
        None if options.uses_proxy_variables => builder,
        None => builder.no_proxy(),
    };
    builder.build().map_err(|error| to_error(root_cause_message(&error)))
}

/// Builds a TLS configuration that trusts the CA file if one is set, otherwise the system's roots. If the system has
/// none, every certificate is rejected at connection time.
pub fn build_tls_config(options: &ConnectOptions) -> Result<rustls::ClientConfig, ServerError> {
    let mut roots = rustls::RootCertStore::empty();
    match &options.ca_file {
        Some(path) => {
            let to_error = |reason: &dyn std::fmt::Display| {
                ServerError::Unreachable(format!("{}: {reason}", path.display()))
            };
            let bytes = std::fs::read(path).map_err(|error| to_error(&error))?;
            for certificate in CertificateDer::pem_slice_iter(&bytes) {
                let certificate = certificate.map_err(|error| to_error(&error))?;
                roots.add(certificate).map_err(|error| to_error(&error))?;
            }
            if roots.is_empty() {
                return Err(to_error(&"file contains no certificate"));
            }
        }
        None => {
            let system = rustls_native_certs::load_native_certs();
            // System stores contain old certificates that no longer parse.
            let _ = roots.add_parsable_certificates(system.certs);
        }
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| ServerError::Unreachable(error.to_string()))?;
    Ok(config.with_root_certificates(roots).with_no_client_auth())
}

/// Requests JSON from `url`: POST with a `body`, GET without. `model` is used in errors.
///
/// # Errors
/// If the server is unreachable, rejects the request, does not respond within `request_timeout`, or sends invalid JSON.
pub(super) async fn request_json(
    client: &Client,
    url: Url,
    body: Option<&Value>,
    model: &str,
    request_timeout: Duration,
) -> Result<Value, ServerError> {
    let request = match body {
        Some(body) => build_json_post(client, url, to_compact_bytes(body)),
        None => client.get(url),
    };
    let fetch = async {
        let response = request.send().await;
        let response =
            response.map_err(|error| ServerError::Unreachable(root_cause_message(&error)))?;
        if !response.status().is_success() {
            return Err(error_from_response(response, model, request_timeout).await);
        }
        let bytes = read_body_limited(response, RESPONSE_BYTES_MAX).await?;
        serde_json::from_slice(&bytes)
            .map_err(|error| ServerError::InvalidResponse(error.to_string()))
    };
    tokio::time::timeout(request_timeout, fetch)
        .await
        .unwrap_or(Err(ServerError::ResponseTimeout(request_timeout)))
}

/// Converts a response with an error status into a `ServerError`. `model` is the requested model.
pub(super) async fn error_from_response(
    response: Response,
    model: &str,
    body_timeout: Duration,
) -> ServerError {
    let status = response.status();
    let retry_after = response
        .headers()
        .get(RETRY_AFTER)
        .and_then(|value| value.to_str().ok()?.trim().parse().ok())
        .map(|seconds| Duration::from_secs(seconds).min(RETRY_AFTER_MAX));
    let text = tokio::time::timeout(body_timeout, read_body_limited(response, ERROR_BYTES_MAX));
    let text = text.await.ok().and_then(Result::ok).unwrap_or_default();
    let body: Value = serde_json::from_slice(&text).unwrap_or_default();
    let cause = match &body {
        // A proxy's error page says nothing that its status does not.
        Value::Null if text.trim_ascii_start().starts_with(b"<") => Value::Null,
        Value::Null => String::from_utf8_lossy(&text).into(),
        body => body.clone(),
    };
    let cause = ProviderError { retry_after, ..ProviderError::new(Some(status.as_u16()), &cause) };
    record_provider_error(cause);
    let message = extract_error_message(&body);
    let reason = match &message {
        Some(message) => sanitize_message(message),
        None => format!("status {}", status.as_u16()),
    };
    match status {
        // A wrong URL also gives 404, but without mentioning a model. So does a model that needs another API.
        StatusCode::NOT_FOUND
            if message.is_some_and(|it| {
                it.contains("model") && !it.contains(crate::openai::RESPONSES_PATH)
            }) =>
        {
            ServerError::UnknownModel(model.to_owned())
        }
        StatusCode::TOO_MANY_REQUESTS
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT => {
            ServerError::TemporarilyUnavailable { status: status.as_u16(), retry_after }
        }
        // Anthropic's status for an overload.
        status if status.as_u16() == 529 => {
            ServerError::TemporarilyUnavailable { status: 503, retry_after }
        }
        status if status.is_client_error() => {
            if let Some((tokens, context)) = parse_context_overflow(&body) {
                return ServerError::TooLong { tokens, context };
            }
            ServerError::Rejected { status: status.as_u16(), reason }
        }
        _ => classify_server_error(&reason),
    }
}

tokio::task_local! {
    /// The last request that was posted within [`record_exchange`].
    static EXCHANGE: RefCell<Exchange>;
    /// Headers for the requests that are posted within [`with_client_headers`].
    static CLIENT_HEADERS: HeaderMap;
    /// The key with which requests are posted within [`with_caller_key`], and the header that carries it.
    static CALLER_KEY: Option<(HeaderName, CallerKey)>;
}

/// Runs `work`, whose POST requests to a server of this `kind` carry `key`. The key is masked in their errors.
pub fn with_caller_key<F: Future>(
    kind: ServerKind,
    key: Option<CallerKey>,
    work: F,
) -> impl Future<Output = F::Output> {
    let header = if kind == ServerKind::Anthropic {
        HeaderName::from_static("x-api-key")
    } else {
        AUTHORIZATION
    };
    CALLER_KEY.scope(key.map(|key| (header, key)), work)
}

fn caller_key() -> Option<(HeaderName, CallerKey)> {
    CALLER_KEY.try_with(Clone::clone).ok().flatten()
}

/// Masks the secrets of the configuration, and the caller's key.
fn redact_secrets(text: &str) -> String {
    let text = redact_message(text);
    caller_key().map_or_else(|| text.clone(), |(_, key)| text.replace(key.reveal(), "***"))
}

/// Runs `work`, whose POST requests get `headers` with the fairness id and priority of `flow`.
pub fn with_client_headers<F: Future>(
    headers: &ModelServerHeaders,
    flow: Option<&FairQueueClient>,
    work: F,
) -> impl Future<Output = F::Output> + use<F> {
    let flow = flow.filter(|_| !headers.is_empty());
    let rendered = flow.map(|it| render_headers(headers, &it.fairness_id(), it.priority));
    CLIENT_HEADERS.scope(rendered.unwrap_or_default(), work)
}

fn render_headers(headers: &ModelServerHeaders, fairness_id: &str, priority: u8) -> HeaderMap {
    // Nothing is dropped here: `ModelServerHeaders` holds only valid names and values.
    let parsed = headers.render(fairness_id, priority).into_iter().filter_map(|(name, value)| {
        let mut value = HeaderValue::try_from(value).ok()?;
        value.set_sensitive(true);
        Some((HeaderName::try_from(name).ok()?, value))
    });
    parsed.collect()
}

/// Record of a request to an external provider.
#[derive(Debug, Default)]
pub struct Exchange {
    /// SHA-256 of the request body, in hex.
    pub sent_sha256: Option<String>,
    /// The error that the provider reported, as it came, except that the secrets of the configuration are masked.
    pub error: Option<ProviderError>,
}

/// Runs `work`, and also returns the record of the last request that it sent to a server.
pub async fn record_exchange<T>(work: impl Future<Output = T>) -> (T, Exchange) {
    EXCHANGE.scope(RefCell::default(), async { (work.await, EXCHANGE.with(RefCell::take)) }).await
}

/// Records `error` for [`record_exchange`], and returns its class.
pub(super) fn record_provider_error(mut error: ProviderError) -> ServerError {
    let (status, reason) = (error.status, sanitize_message(&error.message));
    let class = match status {
        429 | 502..=504 | 529 => ServerError::TemporarilyUnavailable {
            status: if status == 529 { 503 } else { status },
            retry_after: error.retry_after,
        },
        400..500 => ServerError::Rejected { status, reason },
        _ => classify_server_error(&reason),
    };
    let _ = EXCHANGE.try_with(|exchange| {
        let mut fields = Value::Object(std::mem::take(&mut error.fields));
        bizra_protocol::strings::edit_json_strings(None, &mut fields, &mut |_, text| {
            *text = redact_secrets(text);
        });
        error.fields = serde_json::from_value(fields).unwrap_or_default();
        error.message = sanitize(&error.message, PROVIDER_ERROR_CHARS_MAX);
        error.has_callers_key = caller_key().is_some();
        exchange.borrow_mut().error = Some(error);
    });
    class
}

/// Whether the last error within [`record_exchange`] is OpenAI's `invalid_request_error`.
pub(super) fn was_request_invalid() -> bool {
    let is_invalid = |it: &ProviderError| it.field("type") == Some("invalid_request_error");
    EXCHANGE.try_with(|it| it.borrow().error.as_ref().is_some_and(is_invalid)).unwrap_or(false)
}

/// Discards the rest of a response in the background, so that the connection can be reused.
pub(super) fn drain_in_background(response: Option<Response>) {
    let Some(mut response) = response else { return };
    // The end has usually arrived with the last event.
    if let Some(Ok(None)) = response.chunk().now_or_never() {
        return;
    }
    let drain = async move { while let Ok(Some(_)) = response.chunk().await {} };
    tokio::spawn(tokio::time::timeout(DRAIN_TIMEOUT, drain));
}

/// Builds a POST request with the JSON text `body`, records the body's hash for [`record_exchange`], and adds
/// the headers of [`with_client_headers`]. Every request with a prompt must be built here.
pub(super) fn build_json_post(
    client: &Client,
    url: impl reqwest::IntoUrl,
    body: Vec<u8>,
) -> reqwest::RequestBuilder {
    let _ = EXCHANGE.try_with(|it| {
        it.replace(Exchange {
            sent_sha256: Some(bizra_proof::digest::sha256_hex(&body)),
            error: None,
        })
    });
    let mut headers = CLIENT_HEADERS.try_with(HeaderMap::clone).unwrap_or_default();
    if let Some((name, key)) = caller_key()
        && let scheme = if name == AUTHORIZATION { "Bearer " } else { "" }
        && let Ok(mut value) = HeaderValue::try_from([scheme, key.reveal()].concat())
    {
        value.set_sensitive(true);
        headers.insert(name, value);
    }
    client
        .post(url)
        .headers(headers)
        .header(reqwest::header::CONTENT_TYPE, "application/json")
        .body(body)
}

/// Classifies an error message that a server reports in a 5xx response or inside a stream.
pub(super) fn classify_server_error(reason: &str) -> ServerError {
    // llama.cpp sends this to every running request when their shared KV cache is full.
    if reason.starts_with("Context size has been exceeded") {
        ServerError::Preempted
    } else if reason.starts_with("input") && reason.contains("is too large to process") {
        // llama.cpp sends this for an embedding or rerank input that exceeds its batch size.
        ServerError::Rejected { status: 400, reason: sanitize_message(reason) }
    } else {
        ServerError::Failed(sanitize_message(reason))
    }
}

/// Extracts the prompt and context lengths, in tokens, from a context overflow error.
fn parse_context_overflow(error_body: &Value) -> Option<(usize, usize)> {
    let error = &error_body["error"];
    // llama.cpp's format.
    if error["type"] == "exceed_context_size_error" {
        let count = |name| error[name].as_u64().and_then(|count| usize::try_from(count).ok());
        return Some((count("n_prompt_tokens")?, count("n_ctx")?));
    }
    // OpenAI's message, also used by vLLM and others: "... maximum context length is 4096 tokens. However, your
    // messages resulted in 5000 tokens".
    let message = extract_error_message(error_body)?;
    let (_, counts) = message.split_once("maximum context length is ")?;
    let mut counts =
        counts.split(|c: char| !c.is_ascii_digit()).filter_map(|text| text.parse().ok());
    let context = counts.next()?;
    Some((counts.next()?, context))
}

/// Extracts the error message from a JSON response, in any of the formats that servers use.
pub(super) fn extract_error_message(object: &Value) -> Option<String> {
    // Gemini wraps its errors in an array.
    let object = object.get(0).unwrap_or(object);
    let message_of = |value: &Value| match value {
        Value::String(text) => Some(text.clone()).filter(|text| !text.is_empty()),
        Value::Object(object) => {
            let message = object.get("message").or_else(|| object.get("detail"));
            Some(match message {
                Some(Value::String(message)) => message.clone(),
                _ => value.to_string(),
            })
        }
        Value::Null | Value::Bool(false) => None,
        other => Some(other.to_string()),
    };
    if object["object"] == "error" {
        return message_of(object);
    }
    object.get("error").and_then(message_of).or_else(|| object.get("detail").and_then(message_of))
}

/// Reads a response body, failing if it exceeds `bytes_max` bytes.
pub async fn read_body_limited(
    mut response: Response,
    bytes_max: usize,
) -> Result<Vec<u8>, ServerError> {
    let mut bytes = Vec::new();
    loop {
        let chunk = response.chunk().await;
        let chunk = chunk.map_err(|error| ServerError::Unreachable(root_cause_message(&error)))?;
        let Some(chunk) = chunk else { return Ok(bytes) };
        bytes.extend_from_slice(&chunk);
        if bytes.len() > bytes_max {
            return Err(ServerError::InvalidResponse(format!(
                "response exceeds {bytes_max} bytes"
            )));
        }
    }
}

/// Returns the message of the root cause. reqwest's own message only says that a request to a URL failed.
pub fn root_cause_message(error: &reqwest::Error) -> String {
    let mut cause: &dyn std::error::Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    sanitize_message(&cause.to_string())
}

/// Masks the secrets in an untrusted message, truncates it to 300 characters and replaces control characters with spaces.
pub fn sanitize_message(text: &str) -> String {
    sanitize(text, ERROR_CHARS_MAX)
}

fn sanitize(text: &str, chars_max: usize) -> String {
    let text = redact_secrets(text);
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(chars_max).collect()
}

/// Whether a model name from a server is valid in requests and safe to print.
pub(super) fn is_valid_model_name(name: &str) -> bool {
    (1..=NAME_CHARS_MAX).contains(&name.chars().count()) && !name.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn error_message_is_extracted_from_all_formats() {
        for (object, expected) in [
            (json!({ "error": "out of memory" }), Some("out of memory")),
            (json!({ "error": { "message": "too long", "code": 400 } }), Some("too long")),
            (json!({ "error": { "code": 400 } }), Some("{\"code\":400}")),
            (json!({ "object": "error", "message": "no such model" }), Some("no such model")),
            (json!({ "detail": "Not Found" }), Some("Not Found")),
            (json!({ "error": null, "choices": [] }), None),
            (json!({ "choices": [] }), None),
            (json!([]), None),
            (json!("error"), None),
        ] {
            assert_eq!(extract_error_message(&object).as_deref(), expected, "{object}");
        }
    }

    #[test]
    fn context_overflow_is_parsed_from_server_errors() {
        let llama_cpp = json!({ "error": {
            "code": 400, "type": "exceed_context_size_error", "n_prompt_tokens": 5000, "n_ctx": 4096,
            "message": "the prompt does not fit",
        } });
        let message =
            "This model's maximum context length is 4096 tokens. However, you asked for 5000";
        for error in
            [llama_cpp, json!({ "error": { "message": message } }), json!({ "detail": message })]
        {
            assert_eq!(parse_context_overflow(&error), Some((5000, 4096)), "{error}");
        }
        for error in [json!({}), json!({ "error": "maximum context length is unknown" })] {
            assert_eq!(parse_context_overflow(&error), None);
        }
    }

    #[test]
    fn api_key_is_hidden_in_debug_output() {
        let options =
            ConnectOptions { api_key: Some("sk-secret".into()), ..ConnectOptions::default() };
        assert!(!format!("{options:?}").contains("secret"));
        let client = build_http_client(ServerTimeouts::default(), &options).unwrap();
        assert!(!format!("{client:?}").contains("secret"));
    }

    #[test]
    fn model_name_must_be_short_and_single_line() {
        for (name, is_valid) in [("a", true), ("\u{e9}/b:c d", true), ("", false), ("a\nb", false)]
        {
            assert_eq!(is_valid_model_name(name), is_valid, "{name}");
        }
        assert!(!is_valid_model_name(&"x".repeat(NAME_CHARS_MAX + 1)));
    }
}
