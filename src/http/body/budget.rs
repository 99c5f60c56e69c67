//! Shared memory budget for large request bodies.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_domain::rate::ClientIdentity;

/// Per-client accounting of the bytes of large request bodies in flight. Small bodies are bounded by the limit on
/// concurrent requests and are not counted, so large ones cannot starve them.
#[derive(Debug)]
pub(in crate::http) struct BodyMemoryLimiter {
    bytes_max: usize,
    /// Reserved bytes by client. Clients with none have no entry.
    reservations: Mutex<HashMap<ClientIdentity, usize>>,
}

impl BodyMemoryLimiter {
    pub(in crate::http) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, reservations: Mutex::default() })
    }

    /// Creates a reservation of zero bytes in the shared memory budget for a request body from `client`. It grows as
    /// the body is read.
    pub(in crate::http) fn empty_permit(
        self: &Arc<Self>,
        client: ClientIdentity,
    ) -> BodyMemoryPermit {
        BodyMemoryPermit { limiter: Arc::clone(self), client, bytes: 0 }
    }

    fn lock_reservations(&self) -> MutexGuard<'_, HashMap<ClientIdentity, usize>> {
        self.reservations.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One body's share of the [`BodyMemoryLimiter`], released on drop.
#[derive(Debug)]
pub(in crate::http) struct BodyMemoryPermit {
    limiter: Arc<BodyMemoryLimiter>,
    client: ClientIdentity,
    bytes: usize,
}

impl BodyMemoryPermit {
    /// Grows the reservation to `bytes`. Returns false if that would exceed the budget, or half of it for this client.
    /// Never waits, because bodies with partial reservations could deadlock.
    pub(super) fn try_grow(&mut self, bytes: usize) -> bool {
        let (mut reservations, extra_bytes) =
            (self.limiter.lock_reservations(), bytes.saturating_sub(self.bytes));
        let (total_bytes, client_bytes) = (
            reservations.values().sum::<usize>(),
            reservations.get(&self.client).copied().unwrap_or(0),
        );
        let fits = total_bytes + extra_bytes <= self.limiter.bytes_max
            && client_bytes + extra_bytes <= self.limiter.bytes_max / 2;
        if fits && extra_bytes > 0 {
            reservations.insert(self.client, client_bytes + extra_bytes);
            self.bytes += extra_bytes;
        }
        fits
    }

    pub(in crate::http) fn is_empty(&self) -> bool {
        self.bytes == 0
    }
}

impl Drop for BodyMemoryPermit {
    fn drop(&mut self) {
        if !self.is_empty() {
            self.limiter.lock_reservations().retain(|client, client_bytes| {
                *client_bytes -= if *client == self.client { self.bytes } else { 0 };
                *client_bytes > 0
            });
        }
    }
}
