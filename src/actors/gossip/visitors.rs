//! Per-peer stream and rate limits, so that one peer cannot starve the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::rate::{ClientTokenBuckets, TokenBucketParams};
use tokio::time::Instant;

use crate::actors::gossip::work::client_identity_for_peer;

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
    began: Instant,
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
        let rules = [
            TokenBucketParams::new(REQUEST_RATE.0, SECOND, REQUEST_RATE.1),
            TokenBucketParams::new(1, SECOND, 1),
        ];
        Self {
            began: Instant::now(),
            buckets: ClientTokenBuckets::new(rules, NODES_MAX),
            open_streams: HashMap::new(),
        }
    }

    /// Admits a stream and returns a permit that must be held while the stream is open.
    pub(super) fn try_acquire(
        &mut self,
        peer_id: &str,
        counts_toward_rate_limit: bool,
    ) -> Result<Arc<()>, PeerLimitExceeded> {
        let now_ns = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        let node = client_identity_for_peer(peer_id);
        self.open_streams.retain(|_, held| Arc::strong_count(held) > 1);
        let held = self.open_streams.entry(peer_id.to_owned()).or_default();
        let is_many = Arc::strong_count(held) > STREAMS_MAX;
        if is_many
            || counts_toward_rate_limit
                && self.buckets.try_take_token(node, REQUEST_BUCKET, now_ns).is_err()
        {
            return Err(PeerLimitExceeded {
                should_report: self.buckets.try_take_token(node, REPORT_BUCKET, now_ns).is_ok(),
            });
        }
        Ok(Arc::clone(held))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_node_that_floods_costs_the_others_nothing() {
        let mut visitors = PeerRequestLimiter::new();
        let admitted = |visitors: &mut PeerRequestLimiter, peer_id: &str| {
            (0..1000).filter(|_| visitors.try_acquire(peer_id, true).is_ok()).count()
        };
        assert_eq!(admitted(&mut visitors, "flood"), 32);
        assert_eq!(
            visitors.try_acquire("flood", true),
            Err(PeerLimitExceeded { should_report: false })
        );
        assert!(visitors.try_acquire("member", true).is_ok());
        tokio::time::advance(SECOND).await;
        assert_eq!(admitted(&mut visitors, "flood"), 8);
        let prompts: Vec<_> = (0..40).map(|_| visitors.try_acquire("flood", false)).collect();
        assert_eq!(prompts.iter().filter(|it| it.is_ok()).count(), 32);
        drop(prompts);
        assert!(visitors.try_acquire("flood", false).is_ok(), "its streams have ended");
    }
}
