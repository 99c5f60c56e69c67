//! Per-client rate limiting by route category.
//!
//! Loopback clients are exempt by default, since they can exhaust this machine's resources anyway. Clients behind an
//! untrusted proxy on this machine share one bucket.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bizra_domain::rate::{ClientIdentity, ClientTokenBuckets, TokenBucketParams};
use hyper::HeaderMap;
use tokio::time::Instant;

use crate::http::auth::{CallerNetworkLocation, classify_caller_location};
use crate::http::error::ApiError;
use crate::http::server::PeerAddr;

/// Maximum number of clients that the rate limiter tracks; their token buckets take about 1 MB in total.
const CLIENTS_MAX: usize = 16_384;

/// Route category, which selects the limit in [`RequestRateLimits`] that a request counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateLimitClass {
    /// Public routes and unknown paths, limited by [`RequestRateLimits::open`].
    Open,
    /// Read-only routes, limited by [`RequestRateLimits::read`].
    Read,
    /// Routes that do work, such as inference, limited by [`RequestRateLimits::act`].
    Act,
    /// Administrative routes, limited by [`RequestRateLimits::privileged`].
    Privileged,
}

/// Rate limits in requests per second per client; 0 is unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestRateLimits {
    /// Requests per second per client to public routes and unknown paths. Default 50.
    pub open: u32,
    /// Requests per second per client to read-only routes. Default 50.
    pub read: u32,
    /// Requests per second to routes that run work, such as inference. Default 20, since each can take seconds of model
    /// time.
    pub act: u32,
    /// Requests per second per client to privileged routes. Default 10, since each request writes to the audit log.
    pub privileged: u32,
    /// Burst size, in seconds' worth of requests. Default 4, enough for a page load or client startup.
    pub burst_seconds: u32,
    /// Invalid bearer tokens allowed per client and minute, also as a burst; further ones get 429. A valid token is
    /// always accepted. Default 10.
    pub bad_tokens_per_minute: u32,
    /// Whether the rate limits also apply to clients on a loopback address. Default false.
    pub is_loopback_limited: bool,
}

impl Default for RequestRateLimits {
    fn default() -> Self {
        Self {
            open: 50,
            read: 50,
            act: 20,
            privileged: 10,
            burst_seconds: 4,
            bad_tokens_per_minute: 10,
            is_loopback_limited: false,
        }
    }
}

/// Index of the rate limit bucket for failed authentication attempts; 0 to 3 belong to the route classes.
const BAD_TOKEN_BUCKET: usize = 4;

/// Index of the bucket for an account's audited calls.
const ACCOUNT_CHANGE_BUCKET: usize = 5;

/// Audited calls per account and hour, also as a burst. More would let a key holder push older records out of the audit
/// log, or fill the ledger with the labels of short-lived keys.
const ACCOUNT_CHANGES_PER_HOUR: u32 = 100;

/// Per-client token bucket rate limiter; cheap to clone. Uses a mutex rather than an actor, because it is on the path
/// of every remote request and is held for one in-memory lookup.
#[derive(Clone, Debug)]
pub(super) struct HttpRateLimiter(Arc<HttpRateLimiterInner>);

#[derive(Debug)]
struct HttpRateLimiterInner {
    buckets: Mutex<ClientTokenBuckets<6>>,
    started_at: Instant,
    is_loopback_limited: bool,
}

impl HttpRateLimiter {
    pub(super) fn new(rates: &RequestRateLimits) -> Self {
        let second = Duration::from_secs(1);
        let per_second = |count: u32| {
            TokenBucketParams::new(count, second, count.saturating_mul(rates.burst_seconds))
        };
        let bad_tokens = rates.bad_tokens_per_minute;
        let bucket_params = [
            per_second(rates.open),
            per_second(rates.read),
            per_second(rates.act),
            per_second(rates.privileged),
            TokenBucketParams::new(bad_tokens, 60 * second, bad_tokens),
            TokenBucketParams::new(
                ACCOUNT_CHANGES_PER_HOUR,
                3600 * second,
                ACCOUNT_CHANGES_PER_HOUR,
            ),
        ];
        Self(Arc::new(HttpRateLimiterInner {
            buckets: Mutex::new(ClientTokenBuckets::new(bucket_params, CLIENTS_MAX)),
            started_at: Instant::now(),
            is_loopback_limited: rates.is_loopback_limited,
        }))
    }

    /// Counts a request against the client's rate limit for the endpoint class `rate`.
    ///
    /// # Errors
    /// 429 with the retry delay if the limit is exceeded.
    pub(super) fn enforce_rate_limit(
        &self,
        rate: RateLimitClass,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        let bucket = match rate {
            RateLimitClass::Open => 0,
            RateLimitClass::Read => 1,
            RateLimitClass::Act => 2,
            RateLimitClass::Privileged => 3,
        };
        let error = "rate limit exceeded";
        self.apply_limit_unless_exempt(peer, headers, |buckets, client, now_ns| {
            buckets.try_take_token(client, bucket, now_ns)
        })
        .map_err(|retry_after| ApiError::too_many_requests("RATE_LIMITED", error, retry_after))
    }

    /// Counts an invalid bearer token against the client's limit on failed authentication attempts.
    ///
    /// # Errors
    /// 429 if the limit is exceeded.
    pub(super) fn enforce_invalid_token_limit(
        &self,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        let error = "too many requests with an invalid token";
        self.apply_limit_unless_exempt(peer, headers, |buckets, client, now_ns| {
            buckets.try_take_token(client, BAD_TOKEN_BUCKET, now_ns)
        })
        .map_err(|retry_after| {
            ApiError::too_many_requests("TOO_MANY_BAD_TOKENS", error, retry_after)
        })
    }

    /// Counts an audited call against the limit of the caller's account, wherever it calls from. The owner has no limit.
    ///
    /// # Errors
    /// 429 if the limit is exceeded.
    pub(super) fn enforce_account_change_limit(
        &self,
        client: ClientIdentity,
    ) -> Result<(), ApiError> {
        if client.is_owner() {
            return Ok(());
        }
        let mut buckets = self.0.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        let taken =
            buckets.try_take_token(client.without_key(), ACCOUNT_CHANGE_BUCKET, self.now_ns());
        let error = "this account has made too many changes; retry later, or ask the node's owner";
        taken.map_err(|retry_after| ApiError::too_many_requests("RATE_LIMITED", error, retry_after))
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.0.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn apply_limit_unless_exempt(
        &self,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
        take_from_bucket: impl FnOnce(
            &mut ClientTokenBuckets<6>,
            ClientIdentity,
            u64,
        ) -> Result<(), Duration>,
    ) -> Result<(), Duration> {
        if classify_caller_location(peer, headers) == CallerNetworkLocation::Loopback
            && !self.0.is_loopback_limited
        {
            return Ok(());
        }
        let unknown_address = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let client =
            ClientIdentity::from(peer.map_or(unknown_address, |PeerAddr(address)| address.ip()));
        let mut buckets = self.0.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        take_from_bucket(&mut buckets, client, self.now_ns())
    }
}
