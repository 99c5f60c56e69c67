//! Shared handler state and request extractors.

use std::convert::Infallible;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::FromRequestParts;
use bizra_domain::embedding::EmbedderId;
use bizra_domain::inference::ModelInfo;
use bizra_domain::ledger::AccountLookup;
use bizra_domain::rate::ClientIdentity;
use bizra_os::clock;
use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use hyper::http::request::Parts;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use crate::adapters::extract::FileReader;
use crate::http::auth::{
    AccessClass, CallerNetworkLocation, TokenAuthPolicy, classify_caller_location, extract_api_key,
};
use crate::http::body::budget::BodyMemoryLimiter;
use crate::http::docs::CachedOpenApiJson;
use crate::http::error::ApiError;
use crate::http::health::HealthCache;
use crate::http::limits::HttpLimits;
use crate::http::metrics::MetricsScrapeCache;
use crate::http::origin::OriginAllowlist;
use crate::http::proxies::origin_address;
use crate::http::rate_limit::{HttpRateLimiter, RequestRateLimits};
use crate::http::resumable::ResumableStreams;
use crate::http::server::{PeerAddr, ServerShutdownState};
use crate::messages::addr::Deadline;
use crate::messages::handles::ActorHandles;
use crate::metrics::Metrics;
use crate::reloadable::Reloadable;

/// State shared by all handlers: actor handles, limits and access rules. Cheap to clone.
#[derive(Clone, Debug)]
pub struct AppState(Arc<AppStateInner>);

#[derive(Debug)]
struct AppStateInner {
    parameters: AppStateArgs,
    rate_limiter: Reloadable<(RequestRateLimits, HttpRateLimiter)>,
    /// Permits that limit concurrent requests.
    request_permits: Arc<Semaphore>,
    openapi_document: CachedOpenApiJson,
    health_cache: HealthCache,
    metrics_cache: MetricsScrapeCache,
    file_reader: FileReader,
    resumable_streams: ResumableStreams,
    body_memory_limiter: Arc<BodyMemoryLimiter>,
}

/// Constructor arguments of an [`AppState`].
#[derive(Debug)]
pub struct AppStateArgs {
    /// Handles of the actors that handlers may call.
    pub handles: ActorHandles,
    /// The node's metrics.
    pub metrics: Metrics,
    /// Authentication and authorization policy.
    pub auth: TokenAuthPolicy,
    /// Allowed `Host` and `Origin` values.
    pub origins: Reloadable<OriginAllowlist>,
    /// Resource limits and timeouts.
    pub limits: Reloadable<HttpLimits>,
    /// Readiness state, which signals when the node is draining.
    pub readiness: ServerShutdownState,
    /// Start time of the node.
    pub started_at: Instant,
    /// Data directory, used to report free space in `/status`.
    pub data_dir: PathBuf,
    /// Whether the fault injection API may also make actors panic, stop, freeze or die, besides returning an error.
    /// Default: false.
    pub may_inject_faults: bool,
    /// Id of the embedding model that the node uses to index stored patterns (short texts searched by similarity).
    pub embedder: EmbedderId,
}

impl AppState {
    /// Creates the handler state.
    pub fn new(parameters: AppStateArgs) -> Self {
        let limits = parameters.limits.get();
        let rate_limiter = (limits.rates, HttpRateLimiter::new(&limits.rates)).into();
        let request_permits = Arc::new(Semaphore::new(limits.requests_max));
        Self(Arc::new(AppStateInner {
            body_memory_limiter: BodyMemoryLimiter::new(limits.large_bodies_bytes_max),
            parameters,
            rate_limiter,
            request_permits,
            openapi_document: CachedOpenApiJson::default(),
            health_cache: HealthCache::default(),
            metrics_cache: MetricsScrapeCache::default(),
            file_reader: FileReader::default(),
            resumable_streams: ResumableStreams::default(),
        }))
    }

    /// Returns the memory budget for large request bodies.
    pub(super) fn body_memory_limiter(&self) -> &Arc<BodyMemoryLimiter> {
        &self.0.body_memory_limiter
    }

    /// Lists the models that `client` may use.
    ///
    /// # Errors
    /// If the router is busy or down.
    pub(super) async fn allowed_models(
        &self,
        client: ClientIdentity,
        deadline: Deadline,
    ) -> Result<Vec<ModelInfo>, ApiError> {
        let mut models = self.handles.inference.models(deadline).await?;
        self.handles.accounts.retain_allowed_models(client, &mut models);
        Ok(models)
    }

    /// Returns the file reader that all requests share.
    pub(super) fn file_reader(&self) -> &FileReader {
        &self.0.file_reader
    }

    /// Returns the responses that go on without their clients.
    pub(super) fn resumable_streams(&self) -> &ResumableStreams {
        &self.0.resumable_streams
    }

    /// Like [`Self::identify_client`], after loading the account of the request's API key.
    pub(super) async fn load_and_identify_client(
        &self,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> Result<ClientIdentity, ApiError> {
        let identified = self.identify_client(peer, headers);
        let Some(secret) = identified.as_ref().err().and(extract_api_key(headers)) else {
            return identified;
        };
        Box::pin(self.handles.accounts.load(&AccountLookup::of_secret(secret))).await?;
        self.identify_client(peer, headers)
    }

    /// Resolves a request's credentials to a client. In this order, it is the holder of an API key, the owner (identified
    /// by IP address), the key that its network is mapped to, or a [guest](ClientIdentity::Anonymous).
    ///
    /// # Errors
    /// 401 if the caller is none of them, 429 after too many invalid tokens, 503 after a replica's grace period.
    pub(super) fn identify_client(
        &self,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> Result<ClientIdentity, ApiError> {
        if let Some(secret) = extract_api_key(headers) {
            return Ok(self.handles.accounts.authenticate(secret)?);
        }
        let location = classify_caller_location(peer, headers);
        // A valid token is accepted even after invalid attempts: all callers behind a proxy may count as one client, and
        // 32 random bytes cannot be guessed.
        let error = match self.auth.verify_owner_token(headers) {
            Err(error) if !self.auth.trusts_as_owner(location) => error,
            _ => {
                // The token may have been rotated too. On the machine itself, the owner could read it anyway.
                if location != CallerNetworkLocation::Loopback {
                    self.handles.accounts.lock_key_registry().check_grace_period(clock::now_ms())?;
                }
                return Ok(peer.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |it| it.0.ip()).into());
            }
        };
        // An invalid token is ignored where none is needed, because OpenAI clients always send a key.
        {
            let registry = self.handles.accounts.lock_key_registry();
            let address = origin_address(peer, headers);
            let mapped = address.and_then(|it| registry.authenticate_address(it, clock::now_ms()));
            if let Some(client) = mapped {
                return Ok(client?);
            }
            if self.auth.admits_as_guest(location) && registry.admits_guests() {
                return Ok(ClientIdentity::Anonymous);
            }
        }
        if headers.contains_key(AUTHORIZATION) {
            self.rate_limiter().enforce_invalid_token_limit(peer, headers)?;
        }
        Err(match location {
            CallerNetworkLocation::Proxied => error.with_details(
                "the request came through a proxy on this machine, so it does not count as local",
            ),
            _ if self.auth.admits_as_guest(location) => error.with_details(
                "this node has accounts, so programs on its own machine need an API key too",
            ),
            _ => error,
        })
    }

    /// Returns the cached OpenAPI document.
    pub(super) fn openapi_document(&self) -> &CachedOpenApiJson {
        &self.0.openapi_document
    }

    /// Returns the cache of the latest health snapshot.
    pub(super) fn health_cache(&self) -> &HealthCache {
        &self.0.health_cache
    }

    /// Returns the cache of the latest metrics scrape.
    pub(super) fn metrics_cache(&self) -> &MetricsScrapeCache {
        &self.0.metrics_cache
    }

    /// Returns the per-client rate limiter, which starts anew when a reload changes the rates.
    pub(super) fn rate_limiter(&self) -> HttpRateLimiter {
        let rates = self.limits.get().rates;
        if self.0.rate_limiter.get().0 != rates {
            self.0.rate_limiter.set((rates, HttpRateLimiter::new(&rates)));
        }
        self.0.rate_limiter.get().1.clone()
    }

    /// Acquires a permit for one concurrent request. Health checks need none (`None`), so they are served even under
    /// overload.
    ///
    /// # Errors
    /// 503 if the concurrent request limit is reached.
    pub(super) fn try_acquire_request_permit(
        &self,
        class: AccessClass,
    ) -> Result<Option<OwnedSemaphorePermit>, ApiError> {
        if class == AccessClass::Open {
            return Ok(None);
        }
        let permit = Arc::clone(&self.0.request_permits).try_acquire_owned();
        let error = "too many concurrent requests";
        permit.map(Some).map_err(|_| ApiError::unavailable("OVERLOADED", error))
    }
}

impl Deref for AppState {
    type Target = AppStateArgs;

    fn deref(&self) -> &AppStateArgs {
        &self.0.parameters
    }
}

/// Extractor for the deadline after which the request fails with a timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestDeadline(pub(super) Deadline);

impl FromRequestParts<AppState> for RequestDeadline {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let deadline = parts.extensions.get::<Self>().copied();
        Ok(deadline.unwrap_or_else(|| Self(Deadline::after(app.limits.get().request_timeout))))
    }
}

/// Extractor for the timeout that the client declares in a request header, as OpenAI's SDKs do.
///
/// The Python SDK applies its timeout to each read, the Node SDK to the response headers.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClientTimeout(Option<Duration>);

impl ClientTimeout {
    const HEADERS: [&str; 2] = ["x-stainless-read-timeout", "x-stainless-timeout"];

    /// Shortens `deadline` to just before the client times out, since it would not see a later response. Streams are
    /// exempt: a client keeps reading while data arrives.
    pub(super) fn shorten_deadline(self, deadline: Deadline, is_stream: bool) -> Deadline {
        match self.0 {
            Some(timeout) if !is_stream => {
                deadline.capped_to_timeout(timeout - (timeout / 10).min(Duration::from_secs(2)))
            }
            _ => deadline,
        }
    }
}

impl FromRequestParts<AppState> for ClientTimeout {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &AppState) -> Result<Self, Infallible> {
        let timeouts = Self::HEADERS.iter().filter_map(|name| {
            let seconds: f64 = parts.headers.get(*name)?.to_str().ok()?.parse().ok()?;
            Duration::try_from_secs_f64(seconds).ok().filter(|timeout| !timeout.is_zero())
        });
        Ok(Self(timeouts.min()))
    }
}

/// Extractor for the client that [`AppState::identify_client`] resolved. Work is scheduled fairly between these clients.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdentifiedClient(pub(super) ClientIdentity);

impl FromRequestParts<AppState> for IdentifiedClient {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &AppState) -> Result<Self, Infallible> {
        Ok(parts.extensions.get::<Self>().copied().unwrap_or(Self(ClientIdentity::Anonymous)))
    }
}

/// Extractor that is true if the caller may see internal diagnostics, such as the reason for a failed health check.
/// The owner and guests may; callers with an API key may not.
#[derive(Clone, Copy, Debug)]
pub(super) struct MaySeeDiagnostics(pub(super) bool);

impl FromRequestParts<AppState> for MaySeeDiagnostics {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, Infallible> {
        let peer = parts.extensions.get::<PeerAddr>().copied();
        let client = app.identify_client(peer, &parts.headers);
        Ok(Self(client.is_ok_and(|it| !it.is_api_key_or_federation_peer())))
    }
}
