//! How often a caller may call, by where it is and what it calls.
//!
//! Callers on this machine are not limited unless the configuration says so: what they could
//! exhaust they have anyway. Behind a proxy on this machine all callers are one.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bizra_domain::rate::{BucketRule, Buckets, ClientAddr};
use hyper::HeaderMap;
use tokio::time::Instant;

use crate::http::auth::{Locality, locality};
use crate::http::error::ApiError;
use crate::http::server::PeerAddr;

/// Clients whose buckets are remembered: a megabyte.
const CLIENTS_MAX: usize = 16_384;

/// Which of the [`Rates`] a call counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateLimit {
    /// [`Rates::open`].
    Open,
    /// [`Rates::read`].
    Read,
    /// [`Rates::act`].
    Act,
    /// [`Rates::privileged`].
    Privileged,
}

/// Requests a second and client; zero is no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rates {
    /// Of what everybody may call, and of paths that do not exist. Default 50.
    pub open: u32,
    /// Of what only looks. Default 50.
    pub read: u32,
    /// Of what uses the node. Default 20: each takes seconds of a model.
    pub act: u32,
    /// Of what uses its keys. Default 10: each is a write to the audit record.
    pub privileged: u32,
    /// Seconds of these that may come at once. Default 4: a page that loads, a client that starts.
    pub burst_seconds: u32,
    /// Wrong tokens a minute, that many of them at once; beyond it 429. The right one is always taken. Default
    /// 10.
    pub bad_tokens_per_minute: u32,
    /// Whether callers on this machine are limited as well. Default no.
    pub is_loopback_limited: bool,
}

impl Default for Rates {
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

/// What is counted beside the calls.
const BAD_TOKEN: usize = 4;

/// Counts what clients do; cheap to clone. A lock and not an actor: it is held for one lookup in
/// memory, on the way of every request from elsewhere.
#[derive(Clone, Debug)]
pub(super) struct Limiter(Arc<LimiterInner>);

#[derive(Debug)]
struct LimiterInner {
    buckets: Mutex<Buckets<5>>,
    started: Instant,
    is_loopback_limited: bool,
}

impl Limiter {
    pub(super) fn new(rates: &Rates) -> Self {
        let second = Duration::from_secs(1);
        let per_second =
            |count: u32| BucketRule::new(count, second, count.saturating_mul(rates.burst_seconds));
        let bad_tokens = rates.bad_tokens_per_minute;
        let rules = [
            per_second(rates.open),
            per_second(rates.read),
            per_second(rates.act),
            per_second(rates.privileged),
            BucketRule::new(bad_tokens, 60 * second, bad_tokens),
        ];
        Self(Arc::new(LimiterInner {
            buckets: Mutex::new(Buckets::new(rules, CLIENTS_MAX)),
            started: Instant::now(),
            is_loopback_limited: rates.is_loopback_limited,
        }))
    }

    /// Whether one more call that counts against this rate may come from there now.
    ///
    /// # Errors
    /// 429 with the time after which it may.
    pub(super) fn admit(
        &self,
        rate: RateLimit,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        let kind = match rate {
            RateLimit::Open => 0,
            RateLimit::Read => 1,
            RateLimit::Act => 2,
            RateLimit::Privileged => 3,
        };
        let error = "this client calls too often";
        self.count(peer, headers, |buckets, client, now_ns| buckets.take(client, kind, now_ns))
            .map_err(|wait| ApiError::too_many("RATE_LIMITED", error, wait))
    }

    /// Counts a wrong token.
    ///
    /// # Errors
    /// 429 after too many.
    pub(super) fn count_bad_token(
        &self,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
    ) -> Result<(), ApiError> {
        let error = "this client gave too many wrong tokens";
        self.count(peer, headers, |buckets, client, now_ns| buckets.take(client, BAD_TOKEN, now_ns))
            .map_err(|wait| ApiError::too_many("TOO_MANY_BAD_TOKENS", error, wait))
    }

    fn count(
        &self,
        peer: Option<PeerAddr>,
        headers: &HeaderMap,
        act: impl FnOnce(&mut Buckets<5>, ClientAddr, u64) -> Result<(), Duration>,
    ) -> Result<(), Duration> {
        if locality(peer, headers) == Locality::Loopback && !self.0.is_loopback_limited {
            return Ok(());
        }
        let nowhere = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let client = ClientAddr::from(peer.map_or(nowhere, |PeerAddr(address)| address.ip()));
        let now_ns = u64::try_from(self.0.started.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let mut buckets = self.0.buckets.lock().unwrap_or_else(PoisonError::into_inner);
        act(&mut buckets, client, now_ns)
    }
}
