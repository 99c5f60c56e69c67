//! Per-client rate limiting with token buckets, for a bounded number of clients.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

/// Identity of a client. IPv6 addresses are grouped by /64, because one subscriber holds a whole prefix (RFC 6177).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ClientIdentity {
    /// An IPv4 address.
    V4(u32),
    /// The first 64 bits of an IPv6 address.
    V6(u64),
    /// A guest: a local client without credentials, on a node without accounts.
    Anonymous,
    /// A client authenticated by an API key, whatever its IP address: bytes 0 to 7 of its account's id, and bytes 8
    /// to 15 of the key's digest.
    Key([u8; 16]),
    /// Another node in the federation, identified by its node id.
    Member(bizra_proof::id::NodeId),
    /// A WebAssembly agent running on this node, identified by its name, padded with spaces to 24 bytes.
    Agent([u8; 24]),
}

impl ClientIdentity {
    /// Whether the client is the node's owner, who is identified by address once the token is verified.
    pub fn is_owner(self) -> bool {
        matches!(self, Self::V4(_) | Self::V6(_))
    }

    /// Returns the identity that all keys of an account have in common. Shared resources are divided by it, so that more
    /// keys do not get a larger share.
    #[must_use]
    pub fn without_key(mut self) -> Self {
        if let Self::Key(id) = &mut self {
            id[8..].fill(0);
        }
        self
    }

    /// Whether the client is an API key holder or a federation member, who must not learn the node's addresses and file
    /// paths.
    pub fn is_api_key_or_federation_peer(self) -> bool {
        matches!(self, Self::Key(_) | Self::Member(_))
    }
}

impl From<IpAddr> for ClientIdentity {
    fn from(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(v4) => Self::V4(v4.to_bits()),
            IpAddr::V6(v6) => Self::V6((v6.to_bits() >> 64) as u64),
        }
    }
}

/// Parameters of a token bucket: burst size and refill rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenBucketParams {
    /// Refill time of one token, in nanoseconds.
    interval_ns: u64,
    /// Refill time of the whole bucket, in nanoseconds.
    refill_ns: u64,
}

impl TokenBucketParams {
    /// Allows a sustained rate of `count` per `period`, with bursts of up to `burst` (at least 1). `None` for a count
    /// of zero, which means no limit.
    pub fn new(count: u32, period: Duration, burst: u32) -> Option<Self> {
        let period_ns = u64::try_from(period.as_nanos()).unwrap_or(u64::MAX);
        let interval_ns = period_ns.checked_div(u64::from(count))?.max(1);
        Some(Self { interval_ns, refill_ns: interval_ns.saturating_mul(u64::from(burst.max(1))) })
    }
}

/// State of a token bucket, stored as the time at which it will be full again, in nanoseconds; zero means full. This is
/// the "theoretical arrival time" of the generic cell rate algorithm (ITU-T I.371).
type BucketFullAtNs = u64;

/// Token buckets of all clients: each client has one bucket for each of `KINDS` separate rate limits.
///
/// When the client table is full, new clients share one set of buckets, so that they cannot hurt known clients.
#[derive(Debug)]
pub struct ClientTokenBuckets<const KINDS: usize> {
    limits: [Option<TokenBucketParams>; KINDS],
    clients: HashMap<ClientIdentity, [BucketFullAtNs; KINDS]>,
    clients_max: usize,
    overflow_buckets: [BucketFullAtNs; KINDS],
    /// Earliest time of the next sweep for idle clients.
    sweep_at_ns: u64,
}

/// Minimum interval between sweeps of the client table, which take about a millisecond.
const SWEEP_INTERVAL_NS: u64 = 1_000_000_000;

impl<const KINDS: usize> ClientTokenBuckets<KINDS> {
    /// Creates a rate limiter whose token buckets start full. `limits` holds the parameters of each rate limit; `None`
    /// means unlimited.
    pub fn new(limits: [Option<TokenBucketParams>; KINDS], clients_max: usize) -> Self {
        let overflow_buckets = [0; KINDS];
        Self { limits, clients: HashMap::new(), clients_max, overflow_buckets, sweep_at_ns: 0 }
    }

    /// Takes one token from a client's bucket. `now_ns` must be monotonic.
    ///
    /// # Errors
    /// The time until a token is available, if the bucket is empty.
    pub fn try_take_token(
        &mut self,
        client: ClientIdentity,
        rate_limit_index: usize,
        now_ns: u64,
    ) -> Result<(), Duration> {
        let Some(params) = self.limits.get(rate_limit_index).copied().flatten() else {
            return Ok(());
        };
        let bucket = &mut self.buckets_for_client(client, now_ns)[rate_limit_index];
        let full_at_ns = (*bucket).max(now_ns).saturating_add(params.interval_ns);
        check_burst_allowance(full_at_ns, params, now_ns)?;
        *bucket = full_at_ns;
        Ok(())
    }

    /// Number of tracked clients.
    pub fn client_count(&self) -> usize {
        self.clients.len()
    }

    fn buckets_for_client(
        &mut self,
        client: ClientIdentity,
        now_ns: u64,
    ) -> &mut [BucketFullAtNs; KINDS] {
        if self.clients.len() >= self.clients_max && !self.clients.contains_key(&client) {
            if now_ns >= self.sweep_at_ns {
                // A client with full buckets is equivalent to an unknown one.
                self.clients
                    .retain(|_, buckets| buckets.iter().any(|full_at_ns| *full_at_ns > now_ns));
                self.sweep_at_ns = now_ns.saturating_add(SWEEP_INTERVAL_NS);
            }
            if self.clients.len() >= self.clients_max {
                return &mut self.overflow_buckets;
            }
        }
        self.clients.entry(client).or_insert([0; KINDS])
    }
}

/// Checks that a token bucket is not overdrawn: `full_at_ns`, the time at which it would be full again, must be at most
/// one complete refill away. Otherwise returns the time to wait.
fn check_burst_allowance(
    full_at_ns: u64,
    params: TokenBucketParams,
    now_ns: u64,
) -> Result<(), Duration> {
    let wait_ns = (full_at_ns - now_ns).saturating_sub(params.refill_ns);
    if wait_ns == 0 { Ok(()) } else { Err(Duration::from_nanos(wait_ns)) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SECOND: u64 = 1_000_000_000;
    const A: ClientIdentity = ClientIdentity::V4(1);
    const B: ClientIdentity = ClientIdentity::V4(2);

    fn buckets(per_second: u32, burst: u32, clients_max: usize) -> ClientTokenBuckets<2> {
        let params = TokenBucketParams::new(per_second, Duration::from_secs(1), burst);
        ClientTokenBuckets::new([params, None], clients_max)
    }

    #[test]
    fn burst_is_allowed_then_rate_is_limited() {
        let mut buckets = buckets(10, 3, 100);
        let now = 5 * SECOND;
        for _ in 0..3 {
            assert_eq!(buckets.try_take_token(A, 0, now), Ok(()));
        }
        assert_eq!(buckets.try_take_token(A, 0, now), Err(Duration::from_millis(100)));
        assert_eq!(buckets.try_take_token(A, 0, now + SECOND / 10), Ok(()));
        assert!(buckets.try_take_token(A, 0, now + SECOND / 10).is_err());
        // Idle time refills the bucket only up to its capacity.
        let allowed =
            (0..100).filter(|_| buckets.try_take_token(A, 0, now + 3600 * SECOND).is_ok()).count();
        assert_eq!(allowed, 3);
    }

    #[test]
    fn buckets_are_per_client_and_per_limit() {
        let mut buckets = buckets(1, 1, 100);
        assert_eq!(buckets.try_take_token(A, 0, 0), Ok(()));
        assert!(buckets.try_take_token(A, 0, 0).is_err());
        assert_eq!(buckets.try_take_token(B, 0, 0), Ok(()));
        for _ in 0..1000 {
            assert_eq!(buckets.try_take_token(A, 1, 0), Ok(()), "this limit is disabled");
            assert_eq!(
                buckets.try_take_token(A, 9, 0),
                Ok(()),
                "an unknown limit index is unlimited"
            );
        }
    }

    #[test]
    fn new_clients_share_a_bucket_when_the_table_is_full() {
        let mut buckets = buckets(1, 2, 10);
        for client in 0..10 {
            assert_eq!(buckets.try_take_token(ClientIdentity::V4(client), 0, 0), Ok(()));
        }
        let allowed =
            (10..10_000).filter(|&it| buckets.try_take_token(ClientIdentity::V4(it), 0, 0).is_ok());
        assert_eq!(allowed.count(), 2);
        assert_eq!(buckets.client_count(), 10);
        assert_eq!(buckets.try_take_token(ClientIdentity::V4(5), 0, 0), Ok(()));
        // Idle clients are later swept, which frees entries for others.
        assert_eq!(buckets.try_take_token(ClientIdentity::V4(77), 0, 9 * SECOND), Ok(()));
        assert_eq!(buckets.client_count(), 1);
    }

    #[test]
    fn ipv6_addresses_are_grouped_by_64_bit_prefix() {
        let client = |text: &str| ClientIdentity::from(text.parse::<IpAddr>().unwrap());
        assert_eq!(client("2001:db8:0:1::1"), client("2001:db8:0:1:ffff::9"));
        assert_ne!(client("2001:db8:0:1::1"), client("2001:db8:0:2::1"));
        assert_eq!(client("::ffff:192.0.2.1"), client("192.0.2.1"));
        assert_ne!(client("192.0.2.1"), client("192.0.2.2"));
    }

    #[test]
    fn zero_is_no_limit() {
        assert_eq!(TokenBucketParams::new(0, Duration::from_secs(1), 5), None);
        assert!(TokenBucketParams::new(u32::MAX, Duration::from_nanos(1), 0).is_some());
    }

    proptest! {
        /// No time window admits more than the burst plus the refill during the window.
        #[test]
        fn no_window_exceeds_burst_plus_refill(
            gaps in proptest::collection::vec(0..3 * SECOND, 1..200),
            per_second in 1..20_u32,
            burst in 1..20_u32,
        ) {
            let mut buckets = buckets(per_second, burst, 4);
            let (mut now, mut allowed) = (0, Vec::new());
            for gap in gaps {
                now += gap / u64::from(per_second);
                if buckets.try_take_token(A, 0, now).is_ok() {
                    allowed.push(now);
                }
            }
            for (from, start) in allowed.iter().enumerate() {
                for (to, end) in allowed.iter().enumerate().skip(from) {
                    let refilled = (end - start) as f64 / SECOND as f64 * f64::from(per_second);
                    let count = (to - from + 1) as f64;
                    prop_assert!(count <= f64::from(burst) + refilled + 1e-3, "{} in {}", count, refilled);
                }
            }
        }
    }
}
