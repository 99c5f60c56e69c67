//! Limits concurrent WebSocket connections, in total and per client.

use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_domain::rate::ClientIdentity;

use crate::http::error::ApiError;
use crate::http::limits::WebSocketLimits;
use crate::http::peers::PerClientCounter;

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
    registry: Arc<WebSocketConnectionLimiter>,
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
        let mut inside = self.lock_counts();
        if inside.total >= self.max {
            let error = format!("too many open sockets (limit {})", self.max);
            return Err(ApiError::unavailable("TOO_MANY_SOCKETS", error));
        }
        if !inside.by_client.try_acquire(client) {
            let error =
                format!("too many open sockets for this client (limit {})", self.per_client_max);
            return Err(ApiError::too_many_requests(
                "TOO_MANY_SOCKETS",
                error,
                ApiError::SHORT_RETRY_DELAY,
            ));
        }
        inside.total += 1;
        drop(inside);
        Ok(WebSocketConnectionPermit { registry: Arc::clone(self), client })
    }

    fn lock_counts(&self) -> MutexGuard<'_, SocketCounts> {
        // Nothing panics while the lock is held.
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for WebSocketConnectionPermit {
    fn drop(&mut self) {
        let mut inside = self.registry.lock_counts();
        inside.total -= 1;
        inside.by_client.release(self.client);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crowd(sockets_max: usize, per_client_max: usize) -> Arc<WebSocketConnectionLimiter> {
        WebSocketConnectionLimiter::new(&WebSocketLimits {
            sockets_max,
            per_client_max,
            ..WebSocketLimits::default()
        })
    }

    fn refused(crowd: &Arc<WebSocketConnectionLimiter>, address: &str) -> Option<u16> {
        let entered = crowd.try_acquire(address.parse().unwrap());
        entered.err().map(|error| error.status().as_u16())
    }

    #[test]
    fn the_per_client_limit_covers_mapped_addresses_and_ipv6_networks() {
        let crowd = crowd(100, 2);
        let _first = crowd.try_acquire("192.0.2.1".parse().unwrap()).unwrap();
        let second = crowd.try_acquire("::ffff:192.0.2.1".parse().unwrap()).unwrap();
        assert_eq!(refused(&crowd, "192.0.2.1"), Some(429));
        assert_eq!(refused(&crowd, "192.0.2.2"), None);
        drop(second);
        assert_eq!(refused(&crowd, "192.0.2.1"), None);

        let _one = crowd.try_acquire("2001:db8::1".parse().unwrap()).unwrap();
        let _two = crowd.try_acquire("2001:db8::ffff:0:1".parse().unwrap()).unwrap();
        assert_eq!(refused(&crowd, "2001:db8::2"), Some(429));
        assert_eq!(refused(&crowd, "2001:db8:0:1::2"), None);
    }

    #[test]
    fn the_total_limit_applies_and_rejections_leak_nothing() {
        let crowd = crowd(2, 10);
        let seats =
            ["192.0.2.1", "192.0.2.2"].map(|it| crowd.try_acquire(it.parse().unwrap()).unwrap());
        assert_eq!(refused(&crowd, "192.0.2.3"), Some(503));
        drop(seats);
        let inside = crowd.lock_counts();
        assert_eq!((inside.total, inside.by_client.client_count()), (0, 0));
    }
}
