//! Per-peer stream and rate limits, so that one peer cannot starve the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::rate::{ClientTokenBuckets, TokenBucketParams};
use tokio::time::Instant;

use crate::actors::gossip::peer_inference::client_identity_for_peer;

/// Maximum concurrent streams per peer.
const STREAMS_MAX: usize = 32;

/// Rate limit on membership requests per peer, as (per second, burst). A member normally sends one per second.
const REQUEST_RATE: (u32, u32) = (8, 32);

/// Maximum number of peers with individual rate limit buckets.
const NODES_MAX: usize = 256;

const SECOND: Duration = Duration::from_secs(1);

/// Index of the token bucket that rate-limits a peer's membership requests.
const REQUEST_BUCKET: usize = 0;
const REPORT_BUCKET: usize = 1;

/// Tracks open streams and request rates per peer.
#[derive(Debug)]
pub(super) struct PeerRequestLimiter {
    started_at: Instant,
    buckets: ClientTokenBuckets<2>,
    /// Counter of open streams per peer: each stream holds a clone of the `Arc`.
    open_streams: HashMap<String, Arc<()>>,
}

/// Error for a peer that exceeds its request rate limit or has too many open streams.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PeerLimitExceeded {
    /// Whether to report the peer for flooding: true for its first violation within a second.
    pub(super) should_report: bool,
}

impl PeerRequestLimiter {
    pub(super) fn new() -> Self {
        let params = [
            TokenBucketParams::new(REQUEST_RATE.0, SECOND, REQUEST_RATE.1),
            TokenBucketParams::new(1, SECOND, 1),
        ];
        Self {
            started_at: Instant::now(),
            buckets: ClientTokenBuckets::new(params, NODES_MAX),
            open_streams: HashMap::new(),
        }
    }

    /// Admits a stream and returns a permit that must be held while the stream is open.
    pub(super) fn try_acquire(
        &mut self,
        peer_id: &str,
        counts_toward_rate_limit: bool,
    ) -> Result<Arc<()>, PeerLimitExceeded> {
        let now_ns = u64::try_from(self.started_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let client = client_identity_for_peer(peer_id);
        self.open_streams.retain(|_, counter| Arc::strong_count(counter) > 1);
        let counter = self.open_streams.entry(peer_id.to_owned()).or_default();
        let has_too_many_streams = Arc::strong_count(counter) > STREAMS_MAX;
        if has_too_many_streams
            || counts_toward_rate_limit
                && self.buckets.try_take_token(client, REQUEST_BUCKET, now_ns).is_err()
        {
            return Err(PeerLimitExceeded {
                should_report: self.buckets.try_take_token(client, REPORT_BUCKET, now_ns).is_ok(),
            });
        }
        Ok(Arc::clone(counter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn flooding_peer_is_limited_without_affecting_others() {
        let mut limiter = PeerRequestLimiter::new();
        let count_admitted = |limiter: &mut PeerRequestLimiter, peer_id: &str| {
            (0..1000).filter(|_| limiter.try_acquire(peer_id, true).is_ok()).count()
        };
        assert_eq!(count_admitted(&mut limiter, "flood"), 32);
        assert_eq!(
            limiter.try_acquire("flood", true),
            Err(PeerLimitExceeded { should_report: false })
        );
        assert!(limiter.try_acquire("member", true).is_ok());
        tokio::time::advance(SECOND).await;
        assert_eq!(count_admitted(&mut limiter, "flood"), 8);
        let permits: Vec<_> = (0..40).map(|_| limiter.try_acquire("flood", false)).collect();
        assert_eq!(permits.iter().filter(|it| it.is_ok()).count(), 32);
        drop(permits);
        assert!(
            limiter.try_acquire("flood", false).is_ok(),
            "dropping the permits frees the peer's stream slots"
        );
    }
}
