//! HTTP client for downloads from the Hugging Face Hub and of engine releases.
//!
//! Redirects are followed manually to enforce a policy: TLS only, never from a remote host to loopback, and the token
//! is sent only to the hub itself. (The `hf-hub` crate covers only the hub, so engine downloads would need all of this
//! anyway.)

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bizra_backends::upstream::{read_body_limited, root_cause_message};
use bizra_config::secrets::redact_value;
use bizra_domain::model_store::transfer::{
    BACKOFF_INITIAL, DownloadResponseHead, NextDownloadAction, PermanentDownloadError,
    REDIRECTS_MAX, RangeRequest, may_follow_redirect, next_download_action, retry_backoff,
};
use bizra_os::clock;
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG,
    HeaderMap, HeaderName, HeaderValue, IF_RANGE, LINK, LOCATION, RANGE, RETRY_AFTER,
};
use reqwest::{Client, Response, Url, redirect};
use rustls::{ClientConfig, RootCertStore};

use crate::ModelStoreError;
use crate::plan::PeerModelSource;

/// Maximum attempts to download a repository listing or a small file.
const READ_ATTEMPTS: u32 = 3;

/// Timeouts, minimum transfer rate and retry backoff for requests to the Hugging Face Hub.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HubTimeouts {
    /// Connect timeout, including the TLS handshake.
    pub connect: Duration,
    /// Timeout for receiving the response headers.
    pub response_headers: Duration,
    /// Idle timeout between two chunks of a body.
    pub idle: Duration,
    /// Period over which the download rate is measured: at least [`HubTimeouts::window_bytes_min`] must arrive in it.
    pub rate_window: Duration,
    /// Minimum bytes that must arrive per [`HubTimeouts::rate_window`]; a slower download counts as stalled.
    pub window_bytes_min: u64,
    /// Overall timeout of one pull, including backoff.
    pub total: Duration,
    /// Initial retry backoff; doubles after each failure.
    pub initial_backoff: Duration,
}

impl Default for HubTimeouts {
    /// Returns the default download timeouts: 10 s to connect, 30 s for the response headers, and 12 h in total (about
    /// 5 GB at 100 KB/s). A download counts as stalled after a minute below 1 KiB/s.
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(10),
            response_headers: Duration::from_secs(30),
            idle: Duration::from_secs(30),
            rate_window: Duration::from_secs(60),
            window_bytes_min: 60 << 10,
            total: Duration::from_secs(12 * 3600),
            initial_backoff: BACKOFF_INITIAL,
        }
    }
}

/// Client for the Hugging Face Hub (or a mirror), which can try to copy model files from peer nodes first. Cheap to
/// clone.
#[derive(Clone)]
pub struct HubClient {
    pub(crate) endpoint: Url,
    pub(crate) peers: Option<Arc<dyn PeerModelSource>>,
    /// `Authorization` header value, marked sensitive to keep it out of debug output.
    token: Option<HeaderValue>,
    is_offline: bool,
    pub(crate) timeouts: HubTimeouts,
    clients: Arc<[OnceLock<Result<HubHttpClient, String>>; 2]>,
}

impl std::fmt::Debug for HubClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let endpoint = redact_value(self.endpoint.as_str());
        f.debug_struct("HubClient").field("endpoint", &endpoint).finish_non_exhaustive()
    }
}

/// HTTP client, with a flag for whether any root certificates were found.
#[derive(Debug)]
struct HubHttpClient {
    client: Client,
    has_root_certificates: bool,
}

/// Failure of one request attempt, classified by how to recover.
#[derive(Debug)]
pub(crate) enum HubAttemptError {
    /// Transient failure; retry, not before `after` if it is set.
    Retry { reason: String, after: Option<Duration> },
    /// The partial download cannot be resumed; restart from byte 0.
    Restart,
    /// Permanent failure; do not retry.
    Fatal(ModelStoreError),
}

/// Successful response whose body has not been read yet.
#[derive(Debug)]
pub(crate) struct HubDownloadResponse {
    pub(crate) response: Response,
    /// Whether the body continues the partial download; otherwise it is the whole file.
    pub(crate) is_appended: bool,
    /// `ETag` header of the response.
    pub(crate) etag: Option<String>,
}

impl HubClient {
    /// Creates a client from the `[inference.models]` configuration.
    ///
    /// # Errors
    /// As [`HubClient::new`].
    pub fn from_config(models: &bizra_config::ModelsConfig) -> Result<Self, ModelStoreError> {
        Self::new(&models.endpoint, models.token.expose(), models.offline, HubTimeouts::default())
    }

    /// Creates a client for the hub at `endpoint`, which must be an https URL or an http URL on loopback. `token` may
    /// be empty. Does not connect yet.
    ///
    /// # Errors
    /// If `endpoint` is not such a URL, or `token` is not a valid header value.
    pub fn new(
        endpoint: &str,
        token: &str,
        is_offline: bool,
        timeouts: HubTimeouts,
    ) -> Result<Self, ModelStoreError> {
        let url = parse_secure_url(endpoint)
            .filter(|url| url.username().is_empty() && url.password().is_none());
        let endpoint = url.ok_or_else(|| {
            ModelStoreError::Address(format!(
                "inference.models.endpoint {:?} is not an https URL without a user name (http is \
                 allowed for loopback only)",
                redact_value(endpoint)
            ))
        })?;
        let token = Some(token.trim()).filter(|token| !token.is_empty()).map(|token| {
            let header = HeaderValue::from_str(&format!("Bearer {token}"));
            header.map(|mut header| {
                header.set_sensitive(true);
                header
            })
        });
        let token = token
            .transpose()
            .map_err(|_| ModelStoreError::Address("HF_TOKEN contains invalid characters".into()))?;
        Ok(Self { endpoint, peers: None, token, is_offline, timeouts, clients: Arc::default() })
    }

    /// Makes downloads try `peers` before the hub.
    #[must_use]
    pub fn with_peers(self, peers: Arc<dyn PeerModelSource>) -> Self {
        Self { peers: Some(peers), ..self }
    }

    /// Returns the hub's host name, for display.
    pub fn host(&self) -> &str {
        self.endpoint.host_str().unwrap_or_default()
    }

    pub(crate) fn is_offline(&self) -> bool {
        self.is_offline
    }

    pub(crate) fn timeouts(&self) -> &HubTimeouts {
        &self.timeouts
    }

    /// Returns the HTTP client for `url`. Root certificates are loaded once, on first use.
    fn client(&self, url: &Url) -> Result<&Client, ModelStoreError> {
        // One for this machine, which no proxy can reach, and one for all others.
        let client = &self.clients[usize::from(is_loopback(url))];
        match client.get_or_init(|| build_client(&self.timeouts, is_loopback(url))) {
            Ok(http) if http.has_root_certificates || url.scheme() == "http" => Ok(&http.client),
            Ok(_) => Err(ModelStoreError::Address(
                "no CA certificates found, so the hub's certificate cannot be verified; install \
                 the ca-certificates package"
                    .into(),
            )),
            Err(reason) => Err(ModelStoreError::Address(reason.clone())),
        }
    }

    /// Reads a body of at most `bytes_max` bytes into memory, with retries. Also returns the URL of the next page from
    /// the `Link` header, if any.
    pub(crate) async fn get_bytes(
        &self,
        url: &Url,
        bytes_max: usize,
    ) -> Result<(Vec<u8>, Option<Url>), ModelStoreError> {
        let mut failures = 0;
        loop {
            let (reason, retry_after) = match self.try_get_bytes(url, bytes_max).await {
                Ok(page) => return Ok(page),
                Err(HubAttemptError::Fatal(error)) => return Err(error),
                Err(HubAttemptError::Retry { reason, after }) => (reason, after),
                Err(HubAttemptError::Restart) => {
                    ("unexpected byte range in the HTTP response".to_owned(), None)
                }
            };
            failures += 1;
            // Few retries, because the user is waiting without a progress display.
            let Some(backoff) = retry_backoff(
                failures,
                self.timeouts.initial_backoff,
                clock::random_fraction(),
                retry_after,
            )
            .filter(|_| failures < READ_ATTEMPTS) else {
                return Err(ModelStoreError::Unreachable {
                    host: url.host_str().unwrap_or_default().to_owned(),
                    reason,
                });
            };
            tokio::time::sleep(backoff).await;
        }
    }

    async fn try_get_bytes(
        &self,
        url: &Url,
        bytes_max: usize,
    ) -> Result<(Vec<u8>, Option<Url>), HubAttemptError> {
        let response = self.start_download(url, 0, None, None).await?.response;
        let links = header_text(response.headers(), &LINK).unwrap_or_default();
        let next = links
            .split(',')
            .find(|link| link.contains("rel=\"next\""))
            .and_then(|link| link.split(['<', '>']).nth(1));
        let next = next.map(|link| resolve_redirect(is_loopback(url), url, link)).transpose()?;
        match tokio::time::timeout(
            self.timeouts.rate_window * 5,
            read_body_limited(response, bytes_max),
        )
        .await
        {
            Ok(Ok(bytes)) => Ok((bytes, next)),
            Ok(Err(error)) => Err(retryable_error(error.to_string())),
            Err(_) => Err(retryable_error("transfer too slow".to_owned())),
        }
    }

    /// Sends a GET for `start_url` and follows redirects. `total_bytes` is the expected file size, or `None` for any size. If
    /// `offset` is not 0, requests the range from that byte, conditional on `etag` (`If-Range`).
    pub(crate) async fn start_download(
        &self,
        start_url: &Url,
        offset: u64,
        total_bytes: Option<u64>,
        etag: Option<&str>,
    ) -> Result<HubDownloadResponse, HubAttemptError> {
        let mut url = start_url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let is_hub = url.origin() == self.endpoint.origin();
            let token = self.token.as_ref().filter(|_| is_hub);
            let response = self.send_get(&url, offset, etag, token).await?;
            let request = RangeRequest {
                offset,
                total: total_bytes.unwrap_or(u64::MAX),
                has_token: token.is_some(),
            };
            let mut head = parse_status_and_headers(&response);
            head.length = head.length.filter(|_| total_bytes.is_some());
            let is_appended = match next_download_action(&request, &head) {
                NextDownloadAction::FollowRedirect => {
                    let location = header_text(response.headers(), &LOCATION).unwrap_or_default();
                    url = resolve_redirect(is_loopback(start_url), &url, &location)?;
                    continue;
                }
                NextDownloadAction::Append => true,
                NextDownloadAction::Overwrite => false,
                NextDownloadAction::Restart => return Err(HubAttemptError::Restart),
                NextDownloadAction::Retry { reason, after } => {
                    return Err(HubAttemptError::Retry { reason, after });
                }
                // The token is only sent to the hub, so do not suggest one for other hosts.
                NextDownloadAction::GiveUp(PermanentDownloadError::TokenMissing(status))
                    if start_url.origin() != self.endpoint.origin() =>
                {
                    return Err(HubAttemptError::Fatal(
                        PermanentDownloadError::Status(status).into(),
                    ));
                }
                NextDownloadAction::GiveUp(error) => {
                    return Err(HubAttemptError::Fatal(error.into()));
                }
            };
            let etag = header_text(response.headers(), &ETAG);
            return Ok(HubDownloadResponse { response, is_appended, etag });
        }
        let reason = format!("the server redirected more than {REDIRECTS_MAX} times");
        Err(HubAttemptError::Fatal(ModelStoreError::Address(reason)))
    }

    async fn send_get(
        &self,
        url: &Url,
        start_offset: u64,

        etag: Option<&str>,
        token: Option<&HeaderValue>,
    ) -> Result<Response, HubAttemptError> {
        let client = self.client(url).map_err(HubAttemptError::Fatal)?;
        // The digest covers the file itself, not a compressed encoding.
        let mut request = client.get(url.clone()).header(ACCEPT_ENCODING, "identity");

        if start_offset > 0 {
            request = request.header(RANGE, format!("bytes={start_offset}-"));
            if let Some(etag) = etag {
                request = request.header(IF_RANGE, etag);
            }
        }
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token.clone());
        }
        match tokio::time::timeout(self.timeouts.response_headers, request.send()).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(retryable_error(root_cause_message(&error))),
            Err(_) => {
                let reason = format!(
                    "the download server sent no response within {} s",
                    self.timeouts.response_headers.as_secs_f64()
                );
                Err(retryable_error(reason))
            }
        }
    }
}

/// Parses `text` as a URL, accepting only https, or http on loopback.
pub(crate) fn parse_secure_url(text: &str) -> Option<Url> {
    let url: Url = text.trim_end_matches('/').parse().ok()?;
    let is_safe = url.scheme() == "https" || (url.scheme() == "http" && is_loopback(&url));
    (is_safe && url.has_host()).then_some(url)
}

/// Appends the `path` segments, which may contain slashes, to `base`.
pub(crate) fn join_url(base: &Url, path: &[&str]) -> Url {
    let mut url = base.clone();
    if let Ok(mut segments) = url.path_segments_mut() {
        segments.pop_if_empty().extend(path.iter().flat_map(|it| it.split('/')));
    }
    url
}

/// Resolves a link or redirect against `current_url`, and checks that the redirect policy allows following it.
fn resolve_redirect(
    is_from_loopback: bool,
    current_url: &Url,
    location: &str,
) -> Result<Url, HubAttemptError> {
    let fatal_error = |reason: String| HubAttemptError::Fatal(ModelStoreError::Address(reason));
    let target = current_url.join(location);
    let target = target.map_err(|error| fatal_error(format!("invalid redirect URL: {error}")))?;
    let is_tls = target.scheme() == "https";
    let is_http = is_tls || target.scheme() == "http";
    if is_http && may_follow_redirect(is_from_loopback, is_tls, is_loopback(&target)) {
        return Ok(target);
    }
    let origin = format!("{}://{}", target.scheme(), target.host_str().unwrap_or_default());
    let origin: String = origin.chars().take(128).collect();
    Err(fatal_error(format!("the server redirected to {origin}, which is not allowed")))
}

fn retryable_error(reason: String) -> HubAttemptError {
    HubAttemptError::Retry { reason, after: None }
}

/// Whether the URL's host is a loopback address or a `localhost` name. Does no DNS lookup.
fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    match host.trim_matches(['[', ']']).parse::<std::net::IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host == "localhost" || host.ends_with(".localhost"),
    }
}

fn build_client(timeouts: &HubTimeouts, is_loopback: bool) -> Result<HubHttpClient, String> {
    // Use the system's root certificates, which its administrator chooses and keeps up to date.
    let mut roots = RootCertStore::empty();
    let native = rustls_native_certs::load_native_certs();
    // Unparsable certificates are skipped.
    let (added_count, _) = roots.add_parsable_certificates(native.certs);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let builder = Client::builder()
        .use_preconfigured_tls(config)
        .user_agent(concat!("bizra-omega/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(timeouts.connect)
        .redirect(redirect::Policy::none());
    // Every other URL has TLS, so a proxy from `HTTPS_PROXY` sees no token.
    let builder = if is_loopback { builder.no_proxy() } else { builder };
    builder
        .build()
        .map(|client| HubHttpClient { client, has_root_certificates: added_count > 0 })
        .map_err(|error| root_cause_message(&error))
}

fn parse_status_and_headers(response: &Response) -> DownloadResponseHead {
    let headers = response.headers();
    DownloadResponseHead {
        status: response.status().as_u16(),
        length: header_text(headers, &CONTENT_LENGTH).and_then(|length| length.parse().ok()),
        range: header_text(headers, &CONTENT_RANGE),
        encoding: header_text(headers, &CONTENT_ENCODING),
        retry_after: header_text(headers, &RETRY_AFTER).and_then(|after| parse_retry_after(&after)),
        has_location: headers.contains_key(LOCATION),
    }
}

fn header_text(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_owned)
}

/// Parses a `Retry-After` value, in seconds or as an HTTP date, into a delay.
fn parse_retry_after(text: &str) -> Option<Duration> {
    if let Ok(seconds) = text.trim().parse::<u32>() {
        return Some(Duration::from_secs(seconds.into()));
    }
    let date = jiff::fmt::rfc2822::parse(text.trim()).ok()?;
    let wait_ms = date.timestamp().as_millisecond().saturating_sub(clock::now_ms());
    Some(Duration::from_millis(u64::try_from(wait_ms).unwrap_or(0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_must_be_https_or_loopback() {
        for (endpoint, is_accepted) in [
            ("https://huggingface.co", true),
            ("https://mirror.example/hf/", true),
            ("http://127.0.0.1:8080", true),
            ("http://[::1]:8080", true),
            ("http://localhost", true),
            ("http://mirror.example", false),
            ("http://127.0.0.1.evil.example", false),
            ("http://localhost.evil.example", false),
            ("https://user:secret@huggingface.co", false),
            ("ftp://127.0.0.1", false),
            ("file:///etc/passwd", false),
            ("huggingface.co", false),
            ("", false),
        ] {
            let hub = HubClient::new(endpoint, "", false, HubTimeouts::default());
            assert_eq!(hub.is_ok(), is_accepted, "{endpoint}");
        }
    }

    #[test]
    fn a_token_is_never_printed() {
        let hub = HubClient::new("https://x", "hf_secret", false, HubTimeouts::default()).unwrap();
        assert!(!format!("{hub:?}").contains("secret"));
        assert!(HubClient::new("https://x", "a\nb", false, HubTimeouts::default()).is_err());
        let error =
            HubClient::new("https://x", "hf_s\u{0}", false, HubTimeouts::default()).unwrap_err();
        assert!(!error.to_string().contains("hf_s"));
    }

    #[test]
    fn retry_after_is_parsed_as_seconds_or_date() {
        assert_eq!(parse_retry_after("7"), Some(Duration::from_secs(7)));
        assert_eq!(parse_retry_after("Wed, 21 Oct 2015 07:28:00 GMT"), Some(Duration::ZERO));
        let later = parse_retry_after("Thu, 21 Oct 2100 07:28:00 GMT").unwrap();
        assert!(later > Duration::from_secs(1 << 30), "{later:?}");
        for text in ["", "soon", "-1", "1.5", "\u{e9}"] {
            assert_eq!(parse_retry_after(text), None, "{text}");
        }
    }
}
