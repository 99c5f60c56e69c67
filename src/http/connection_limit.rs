//! Per-client connection limit, so that one client cannot exhaust the server's connections.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_domain::rate::ClientIdentity;
use tokio::sync::OwnedSemaphorePermit;

use crate::http::proxies::TrustedProxies;

/// Per-client counter with a limit. Clients with a count of zero use no memory.
#[derive(Debug)]
pub(super) struct PerClientCounter {
    counts: HashMap<ClientIdentity, usize>,
    per_client_max: usize,
}

impl PerClientCounter {
    pub(super) fn new(per_client_max: usize) -> Self {
        Self { counts: HashMap::new(), per_client_max }
    }

    /// Increments the count of `client`; returns false if it is at the limit.
    pub(super) fn try_acquire(&mut self, client: ClientIdentity) -> bool {
        let count = self.counts.get(&client).copied().unwrap_or_default();
        if count >= self.per_client_max {
            return false;
        }
        self.counts.insert(client, count + 1);
        true
    }

    /// Returns the number of clients with a nonzero count.
    #[cfg(test)]
    pub(super) fn client_count(&self) -> usize {
        self.counts.len()
    }

    /// Decrements the count of `client`.
    pub(super) fn release(&mut self, client: ClientIdentity) {
        if let Some(count) = self.counts.get_mut(&client) {
            *count -= 1;
            if *count == 0 {
                self.counts.remove(&client);
            }
        }
    }
}

/// Open connections per client. The map's size is bounded by the number of connections.
#[derive(Clone, Debug)]
pub(super) struct PerClientConnectionLimiter(Arc<Mutex<PerClientCounter>>);

/// Guard that counts one open connection against the global and the per-client limit.
#[derive(Debug)]
pub(super) struct ConnectionLimitGuard {
    _permit: OwnedSemaphorePermit,
    client_slot: Option<(PerClientConnectionLimiter, ClientIdentity)>,
}

impl PerClientConnectionLimiter {
    pub(super) fn new(per_client_max: usize) -> Self {
        Self(Arc::new(Mutex::new(PerClientCounter::new(per_client_max))))
    }

    /// Counts a connection from `address` until the guard is dropped; `None` if the client is at its limit. Loopback
    /// addresses (the owner's programs) and `proxies` (which serve many clients) are exempt.
    pub(super) fn admit(
        &self,
        address: IpAddr,
        proxies: &TrustedProxies,
        permit: OwnedSemaphorePermit,
    ) -> Option<ConnectionLimitGuard> {
        if address.to_canonical().is_loopback() || proxies.contains(address) {
            return Some(ConnectionLimitGuard { _permit: permit, client_slot: None });
        }
        let client = ClientIdentity::from(address);
        let client_slot = self.lock().try_acquire(client).then(|| (self.clone(), client));
        client_slot.map(|client_slot| ConnectionLimitGuard {
            _permit: permit,
            client_slot: Some(client_slot),
        })
    }

    fn lock(&self) -> MutexGuard<'_, PerClientCounter> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ConnectionLimitGuard {
    fn drop(&mut self) {
        if let Some((limiter, client)) = self.client_slot.take() {
            limiter.lock().release(client);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::Semaphore;

    use super::*;

    #[test]
    fn connection_limit_applies_per_client() {
        let semaphore = Arc::new(Semaphore::new(100));
        let limiter = PerClientConnectionLimiter::new(2);
        let admit = |address: &str| {
            let permit = Arc::clone(&semaphore).try_acquire_owned().unwrap();
            limiter.admit(address.parse().unwrap(), &TrustedProxies::default(), permit)
        };
        let first = admit("192.0.2.1").unwrap();
        let _second = admit("192.0.2.1").unwrap();
        assert!(admit("192.0.2.1").is_none());
        assert!(admit("::ffff:192.0.2.1").is_none());
        let _other = admit("192.0.2.2").unwrap();
        drop(first);
        let _third = admit("192.0.2.1").unwrap();
        let same_subnet: Vec<_> = (1..=2).map(|it| admit(&format!("2001:db8::{it}"))).collect();
        assert!(same_subnet.iter().all(Option::is_some));
        assert!(admit("2001:db8::3").is_none());
        let local: Vec<_> = (0..9).map(|_| admit("127.0.0.1")).collect();
        assert!(local.iter().all(Option::is_some));
        assert_eq!(semaphore.available_permits(), 100 - 5 - 9);
        drop((same_subnet, local));
        assert_eq!(limiter.lock().client_count(), 2);
    }
}
