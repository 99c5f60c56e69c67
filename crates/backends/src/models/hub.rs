//! HTTP requests for the files of the model hub and for engine releases.
//!
//! Redirects are followed here and not by the HTTP client, because each is a decision: over TLS only,
//! never from the outside to this machine, and the token goes to nobody but the hub itself. (The crate
//! `hf-hub` knows only the hub, so all of this would be needed beside it for engines.)

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bizra_domain::model_store::transfer::{
    PAUSE_FIRST, REDIRECTS_MAX, RangeRequest, ResponseHead, TransferError, TransferStep, judge,
    may_follow, pause,
};
use bizra_os::clock;
use reqwest::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG,
    HeaderMap, HeaderName, HeaderValue, IF_RANGE, LINK, LOCATION, RANGE, RETRY_AFTER,
};
use reqwest::{Client, Response, Url, redirect};
use rustls::{ClientConfig, RootCertStore};

use crate::models::ModelStoreError;
use crate::models::plan::Members;
use crate::upstream::{read_at_most, reason_of};

/// Attempts at a listing or a small file.
const READ_TRIES: u32 = 3;

/// How long a hub may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HubWaits {
    /// Until a connection stands, TLS included.
    pub connect: Duration,
    /// Until the head of an answer.
    pub head: Duration,
    /// Between two pieces of a file.
    pub idle: Duration,
    /// In each of these [`HubWaits::pace_bytes`] must come.
    pub pace: Duration,
    /// Bytes in each [`HubWaits::pace`].
    pub pace_bytes: u64,
    /// For one pull, its pauses included.
    pub total: Duration,
    /// The first pause after a failure; it doubles.
    pub pause: Duration,
}

impl Default for HubWaits {
    /// 10 s and 30 s are what a hub under load needs; less than 1 KiB/s for a minute is nobody's
    /// line; 12 h are 5 GB at 100 KB/s.
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(10),
            head: Duration::from_secs(30),
            idle: Duration::from_secs(30),
            pace: Duration::from_secs(60),
            pace_bytes: 60 << 10,
            total: Duration::from_secs(12 * 3600),
            pause: PAUSE_FIRST,
        }
    }
}

/// The sources of downloads; cheap to clone.
#[derive(Clone, Debug)]
pub struct Hub {
    pub(super) endpoint: Url,
    pub(super) members: Option<Arc<dyn Members>>,
    /// Marked as sensitive, so that nothing prints it.
    token: Option<HeaderValue>,
    is_offline: bool,
    pub(super) waits: HubWaits,
    client: Arc<OnceLock<Result<Trusting, String>>>,
}

/// A client, and whether it can trust anybody.
#[derive(Debug)]
struct Trusting {
    client: Client,
    has_authorities: bool,
}

/// Why there is no body to read.
#[derive(Debug)]
pub(super) enum Missed {
    /// Another try may come to more.
    Retry { reason: String, after: Option<Duration> },
    /// What is here is worth nothing.
    Restart,
    /// Another try would change nothing.
    Fatal(ModelStoreError),
}

/// A body to read.
#[derive(Debug)]
pub(super) struct HubBody {
    pub(super) response: Response,
    /// Whether it goes on where the bytes here end; otherwise it is the whole file.
    pub(super) is_appended: bool,
    /// What the server calls this version.
    pub(super) etag: Option<String>,
}

impl Hub {
    /// What the configuration names.
    ///
    /// # Errors
    /// As [`Hub::new`].
    pub fn from_config(models: &bizra_config::ModelsConfig) -> Result<Self, ModelStoreError> {
        Self::new(&models.endpoint, models.token.expose(), models.offline, HubWaits::default())
    }

    /// The hub at `endpoint`, an https address or http on this machine. `token` may be empty. Connects to nothing yet.
    ///
    /// # Errors
    /// When the address is none of these, or the token cannot be sent.
    pub fn new(
        endpoint: &str,
        token: &str,
        is_offline: bool,
        waits: HubWaits,
    ) -> Result<Self, ModelStoreError> {
        let url =
            address(endpoint).filter(|url| url.username().is_empty() && url.password().is_none());
        let endpoint = url.ok_or_else(|| {
            ModelStoreError::Address(format!(
                "inference.models.endpoint {endpoint:?} is not an https address (http is for this \
                 machine only)"
            ))
        })?;
        let token = Some(token.trim()).filter(|token| !token.is_empty()).map(|token| {
            let header = HeaderValue::from_str(&format!("Bearer {token}"));
            header.map(|mut header| {
                header.set_sensitive(true);
                header
            })
        });
        let token = token.transpose().map_err(|_| {
            ModelStoreError::Address("HF_TOKEN has characters that no token has".into())
        })?;
        Ok(Self { endpoint, members: None, token, is_offline, waits, client: Arc::default() })
    }

    /// The same, which first asks `members` for each file.
    #[must_use]
    pub fn with_members(self, members: Arc<dyn Members>) -> Self {
        Self { members: Some(members), ..self }
    }

    /// The name of the hub's server, for people.
    pub fn host(&self) -> &str {
        self.endpoint.host_str().unwrap_or_default()
    }

    pub(super) fn is_offline(&self) -> bool {
        self.is_offline
    }

    pub(super) fn waits(&self) -> &HubWaits {
        &self.waits
    }

    /// The client for `url`. The authorities are read once, when they are first needed.
    fn client(&self, url: &Url) -> Result<&Client, ModelStoreError> {
        match self.client.get_or_init(|| client(&self.waits)) {
            Ok(made) if made.has_authorities || url.scheme() == "http" => Ok(&made.client),
            Ok(_) => Err(ModelStoreError::Address(
                "this system trusts no certificate authorities, so no hub can be trusted; install \
                 its package of them (ca-certificates)"
                    .into(),
            )),
            Err(reason) => Err(ModelStoreError::Address(reason.clone())),
        }
    }

    /// Reads a body of at most `bytes_max` into memory, with the address of the next page if there is one.
    pub(super) async fn read(
        &self,
        url: &Url,
        bytes_max: usize,
    ) -> Result<(Vec<u8>, Option<Url>), ModelStoreError> {
        let mut failures = 0;
        loop {
            let (reason, after) = match self.try_read(url, bytes_max).await {
                Ok(page) => return Ok(page),
                Err(Missed::Fatal(error)) => return Err(error),
                Err(Missed::Retry { reason, after }) => (reason, after),
                Err(Missed::Restart) => ("an unexpected range".to_owned(), None),
            };
            failures += 1;
            // Somebody waits for this without any progress to look at.
            let Some(wait) = pause(failures, self.waits.pause, clock::random_fraction(), after)
                .filter(|_| failures < READ_TRIES)
            else {
                return Err(ModelStoreError::Unreachable {
                    host: url.host_str().unwrap_or_default().to_owned(),
                    reason,
                });
            };
            tokio::time::sleep(wait).await;
        }
    }

    async fn try_read(
        &self,
        url: &Url,
        bytes_max: usize,
    ) -> Result<(Vec<u8>, Option<Url>), Missed> {
        let response = self.open(url, 0, None, None).await?.response;
        let links = text(response.headers(), &LINK).unwrap_or_default();
        let next = links
            .split(',')
            .find(|link| link.contains("rel=\"next\""))
            .and_then(|link| link.split(['<', '>']).nth(1));
        let next = next.map(|link| follow(is_loopback(url), url, link)).transpose()?;
        match tokio::time::timeout(self.waits.pace * 5, read_at_most(response, bytes_max)).await {
            Ok(Ok(bytes)) => Ok((bytes, next)),
            Ok(Err(error)) => Err(retry(error.to_string())),
            Err(_) => Err(retry("it comes too slowly".to_owned())),
        }
    }

    /// Asks for what is at `start`: a file of `total` bytes, from byte `from` on if that is more than
    /// none, and only if it is the version `etag` still; or, without `total`, a body of any size.
    pub(super) async fn open(
        &self,
        start: &Url,
        from: u64,
        total: Option<u64>,
        etag: Option<&str>,
    ) -> Result<HubBody, Missed> {
        let mut url = start.clone();
        for _ in 0..=REDIRECTS_MAX {
            let is_hub = url.origin() == self.endpoint.origin();
            let token = self.token.as_ref().filter(|_| is_hub);
            let response = self.ask(&url, from, etag, token).await?;
            let asked = RangeRequest {
                from,
                total: total.unwrap_or(u64::MAX),
                with_token: token.is_some(),
            };
            let mut head = head(&response);
            head.length = head.length.filter(|_| total.is_some());
            let is_appended = match judge(&asked, &head) {
                TransferStep::Follow => {
                    let location = text(response.headers(), &LOCATION).unwrap_or_default();
                    url = follow(is_loopback(start), &url, &location)?;
                    continue;
                }
                TransferStep::Append => true,
                TransferStep::Overwrite => false,
                TransferStep::Restart => return Err(Missed::Restart),
                TransferStep::Retry { reason, after } => {
                    return Err(Missed::Retry { reason, after });
                }
                // The token is for the hub alone.
                TransferStep::GiveUp(TransferError::TokenMissing(status))
                    if start.origin() != self.endpoint.origin() =>
                {
                    return Err(Missed::Fatal(TransferError::Status(status).into()));
                }
                TransferStep::GiveUp(refusal) => return Err(Missed::Fatal(refusal.into())),
            };
            let etag = text(response.headers(), &ETAG);
            return Ok(HubBody { response, is_appended, etag });
        }
        let reason = format!("the server sent the request on more than {REDIRECTS_MAX} times");
        Err(Missed::Fatal(ModelStoreError::Address(reason)))
    }

    async fn ask(
        &self,
        url: &Url,
        from: u64,

        etag: Option<&str>,
        token: Option<&HeaderValue>,
    ) -> Result<Response, Missed> {
        let client = self.client(url).map_err(Missed::Fatal)?;
        // What is hashed is the file, not a packed form of it.
        let mut request = client.get(url.clone()).header(ACCEPT_ENCODING, "identity");

        if from > 0 {
            request = request.header(RANGE, format!("bytes={from}-"));
            if let Some(etag) = etag {
                request = request.header(IF_RANGE, etag);
            }
        }
        if let Some(token) = token {
            request = request.header(AUTHORIZATION, token.clone());
        }
        match tokio::time::timeout(self.waits.head, request.send()).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(retry(reason_of(&error))),
            Err(_) => {
                let reason = format!("no answer within {} s", self.waits.head.as_secs_f64());
                Err(retry(reason))
            }
        }
    }
}

/// An https address, or one of http on this machine.
pub(super) fn address(text: &str) -> Option<Url> {
    let url: Url = text.trim_end_matches('/').parse().ok()?;
    let is_safe = url.scheme() == "https" || (url.scheme() == "http" && is_loopback(&url));
    (is_safe && url.has_host()).then_some(url)
}

/// The address below `base` with these segments, which may hold slashes.
pub(super) fn below(base: &Url, path: &[&str]) -> Url {
    let mut url = base.clone();
    if let Ok(mut segments) = url.path_segments_mut() {
        segments.pop_if_empty().extend(path.iter().flat_map(|it| it.split('/')));
    }
    url
}

/// Where a link or a redirect leads, if it may be followed from an address on this machine or from
/// one elsewhere.
fn follow(is_from_loopback: bool, from: &Url, link: &str) -> Result<Url, Missed> {
    let refused = |reason: String| Missed::Fatal(ModelStoreError::Address(reason));
    let target = from.join(link);
    let target = target.map_err(|error| {
        refused(format!("the server sent the request on to no address: {error}"))
    })?;
    let is_tls = target.scheme() == "https";
    let is_web = is_tls || target.scheme() == "http";
    if is_web && may_follow(is_from_loopback, is_tls, is_loopback(&target)) {
        return Ok(target);
    }
    let place = format!("{}://{}", target.scheme(), target.host_str().unwrap_or_default());
    let place: String = place.chars().take(128).collect();
    Err(refused(format!("the server sent the request on to {place}, which is not followed")))
}

fn retry(reason: String) -> Missed {
    Missed::Retry { reason, after: None }
}

/// Whether an address is on this machine by its text; names are not looked up.
fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let host = host.trim_start_matches('[').trim_end_matches(']');
    match host.parse::<IpAddr>() {
        Ok(address) => address.to_canonical().is_loopback(),
        Err(_) => host == "localhost" || host.ends_with(".localhost"),
    }
}

fn client(waits: &HubWaits) -> Result<Trusting, String> {
    // The system's own authorities: its owner decides whom it trusts, and keeps them up to date.
    let mut roots = RootCertStore::empty();
    let found = rustls_native_certs::load_native_certs();
    // What cannot be read is left out.
    let (taken, _) = roots.add_parsable_certificates(found.certs);
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Client::builder()
        .use_preconfigured_tls(config)
        .user_agent(concat!("bizra-omega/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(waits.connect)
        .redirect(redirect::Policy::none())
        // The environment must not send the token elsewhere.
        .no_proxy()
        .build()
        .map(|client| Trusting { client, has_authorities: taken > 0 })
        .map_err(|error| reason_of(&error))
}

fn head(response: &Response) -> ResponseHead {
    let headers = response.headers();
    ResponseHead {
        status: response.status().as_u16(),
        length: text(headers, &CONTENT_LENGTH).and_then(|length| length.parse().ok()),
        range: text(headers, &CONTENT_RANGE),
        encoding: text(headers, &CONTENT_ENCODING),
        retry_after: text(headers, &RETRY_AFTER).and_then(|after| retry_after(&after)),
        has_location: headers.contains_key(LOCATION),
    }
}

fn text(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    headers.get(name)?.to_str().ok().map(str::to_owned)
}

/// Seconds, or the time until a date.
fn retry_after(text: &str) -> Option<Duration> {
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
    fn an_endpoint_is_https_or_here() {
        for (endpoint, is_taken) in [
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
            let hub = Hub::new(endpoint, "", false, HubWaits::default());
            assert_eq!(hub.is_ok(), is_taken, "{endpoint}");
        }
    }

    #[test]
    fn a_token_is_never_printed() {
        let hub = Hub::new("https://x", "hf_secret", false, HubWaits::default()).unwrap();
        assert!(!format!("{hub:?}").contains("secret"));
        assert!(Hub::new("https://x", "a\nb", false, HubWaits::default()).is_err());
        let error = Hub::new("https://x", "hf_s\u{0}", false, HubWaits::default()).unwrap_err();
        assert!(!error.to_string().contains("hf_s"));
    }

    #[test]
    fn a_wait_is_told_in_seconds_or_as_a_date() {
        assert_eq!(retry_after("7"), Some(Duration::from_secs(7)));
        assert_eq!(retry_after("Wed, 21 Oct 2015 07:28:00 GMT"), Some(Duration::ZERO));
        let later = retry_after("Thu, 21 Oct 2100 07:28:00 GMT").unwrap();
        assert!(later > Duration::from_secs(1 << 30), "{later:?}");
        for text in ["", "soon", "-1", "1.5", "\u{e9}"] {
            assert_eq!(retry_after(text), None, "{text}");
        }
    }
}
