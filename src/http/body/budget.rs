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
    held: Mutex<HashMap<ClientIdentity, usize>>,
}

impl BodyMemoryLimiter {
    pub(in crate::http) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, held: Mutex::default() })
    }

    /// Creates a reservation of zero bytes in the shared memory budget for a request body from `client`. It grows as
    /// the body is read.
    pub(in crate::http) fn new_zero_byte_permit(
        self: &Arc<Self>,
        client: ClientIdentity,
    ) -> BodyMemoryPermit {
        BodyMemoryPermit { budget: Arc::clone(self), client, bytes: 0 }
    }

    fn lock_reservations(&self) -> MutexGuard<'_, HashMap<ClientIdentity, usize>> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One body's share of the [`BodyMemoryLimiter`], released on drop.
#[derive(Debug)]
pub(in crate::http) struct BodyMemoryPermit {
    budget: Arc<BodyMemoryLimiter>,
    client: ClientIdentity,
    bytes: usize,
}

impl BodyMemoryPermit {
    /// Grows the reservation to `bytes`. Returns false if that would exceed the budget, or half of it for this client.
    /// Never waits, because bodies with partial reservations could deadlock.
    pub(super) fn try_grow(&mut self, bytes: usize) -> bool {
        let (mut held, more) = (self.budget.lock_reservations(), bytes.saturating_sub(self.bytes));
        let (all, own) =
            (held.values().sum::<usize>(), held.get(&self.client).copied().unwrap_or(0));
        let fits = all + more <= self.budget.bytes_max && own + more <= self.budget.bytes_max / 2;
        if fits && more > 0 {
            held.insert(self.client, own + more);
            self.bytes += more;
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
            self.budget.lock_reservations().retain(|client, own| {
                *own -= if *client == self.client { self.bytes } else { 0 };
                *own > 0
            });
        }
    }
}
