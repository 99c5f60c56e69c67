//! Limits concurrent WebSocket connections, in total and per client.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_domain::rate::ClientIdentity;

use crate::http::connection_limit::PerClientCounter;
use crate::http::error::ApiError;
use crate::http::limits::WebSocketLimits;

/// Counts of open WebSockets, which enforce the total and per-client limits.
#[derive(Debug)]
pub(super) struct WebSocketConnectionLimiter {
    max: usize,
    per_client_max: usize,
    counts: Mutex<SocketCounts>,
}

#[derive(Debug)]
struct SocketCounts {
    total: usize,
    by_client: PerClientCounter,
}

/// Permit for one open WebSocket, released on drop.
#[derive(Debug)]
pub(super) struct WebSocketConnectionPermit {
    limiter: Arc<WebSocketConnectionLimiter>,
    client: ClientIdentity,
}

impl WebSocketConnectionLimiter {
    pub(super) fn new(limits: &WebSocketLimits) -> Arc<Self> {
        Arc::new(Self {
            max: limits.sockets_max,
            per_client_max: limits.per_client_max,
            counts: Mutex::new(SocketCounts {
                total: 0,
                by_client: PerClientCounter::new(limits.per_client_max),
            }),
        })
    }

    /// Acquires a permit for a client at this address.
    ///
    /// # Errors
    /// 503 if the total limit is reached, 429 if this client's limit is reached.
    pub(super) fn try_acquire(
        self: &Arc<Self>,
        address: IpAddr,
    ) -> Result<WebSocketConnectionPermit, ApiError> {
        let client = ClientIdentity::from(address);
        let mut counts = self.lock_counts();
        if counts.total >= self.max {
            let error = format!("too many open sockets (limit {})", self.max);
            return Err(ApiError::unavailable("TOO_MANY_SOCKETS", error));
        }
        if !counts.by_client.try_acquire(client) {
            let error =
                format!("too many open sockets for this client (limit {})", self.per_client_max);
            return Err(ApiError::too_many_requests(
                "TOO_MANY_SOCKETS",
                error,
                ApiError::SHORT_RETRY_DELAY,
            ));
        }
        counts.total += 1;
        drop(counts);
        Ok(WebSocketConnectionPermit { limiter: Arc::clone(self), client })
    }

    fn lock_counts(&self) -> MutexGuard<'_, SocketCounts> {
        // Nothing panics while the lock is held.
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for WebSocketConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.lock_counts();
        counts.total -= 1;
        counts.by_client.release(self.client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_limiter(sockets_max: usize, per_client_max: usize) -> Arc<WebSocketConnectionLimiter> {
        WebSocketConnectionLimiter::new(&WebSocketLimits {
            sockets_max,
            per_client_max,
            ..WebSocketLimits::default()
        })
    }

    fn rejection_status(limiter: &Arc<WebSocketConnectionLimiter>, address: &str) -> Option<u16> {
        let result = limiter.try_acquire(address.parse().unwrap());
        result.err().map(|error| error.status().as_u16())
    }

    #[test]
    fn the_per_client_limit_covers_mapped_addresses_and_ipv6_networks() {
        let limiter = new_limiter(100, 2);
        let _first = limiter.try_acquire("192.0.2.1".parse().unwrap()).unwrap();
        let second = limiter.try_acquire("::ffff:192.0.2.1".parse().unwrap()).unwrap();
        assert_eq!(rejection_status(&limiter, "192.0.2.1"), Some(429));
        assert_eq!(rejection_status(&limiter, "192.0.2.2"), None);
        drop(second);
        assert_eq!(rejection_status(&limiter, "192.0.2.1"), None);

        let _one = limiter.try_acquire("2001:db8::1".parse().unwrap()).unwrap();
        let _two = limiter.try_acquire("2001:db8::ffff:0:1".parse().unwrap()).unwrap();
        assert_eq!(rejection_status(&limiter, "2001:db8::2"), Some(429));
        assert_eq!(rejection_status(&limiter, "2001:db8:0:1::2"), None);
    }

    #[test]
    fn the_total_limit_applies_and_rejections_leak_nothing() {
        let limiter = new_limiter(2, 10);
        let permits =
            ["192.0.2.1", "192.0.2.2"].map(|it| limiter.try_acquire(it.parse().unwrap()).unwrap());
        assert_eq!(rejection_status(&limiter, "192.0.2.3"), Some(503));
        drop(permits);
        let counts = limiter.lock_counts();
        assert_eq!((counts.total, counts.by_client.client_count()), (0, 0));
    }
}
