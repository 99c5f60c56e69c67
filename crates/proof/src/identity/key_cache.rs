//! Cache of recently validated public keys.
//!
//! Validation is an expensive pure function of the key bytes, and most messages come from few senders. The cache is
//! direct-mapped: a new key evicts the one in its slot. Crafted collisions only force revalidation, which costs the
//! same as having no cache.

use std::sync::{Mutex, PoisonError};

use super::PublicKey;

/// Capacity of the cache of validated public keys (about 100 KB): more than the number of senders that a node sees in
/// one second.
const SLOTS: usize = 512;

static CACHE: [Mutex<Option<PublicKey>>; SLOTS] = [const { Mutex::new(None) }; SLOTS];

pub(super) fn get(bytes: &[u8; 32]) -> Option<PublicKey> {
    let slot = cache_slot_for_key(bytes).lock().unwrap_or_else(PoisonError::into_inner);
    slot.filter(|key| key.as_bytes() == bytes)
}

pub(super) fn insert(key: PublicKey) {
    *cache_slot_for_key(key.as_bytes()).lock().unwrap_or_else(PoisonError::into_inner) = Some(key);
}

fn cache_slot_for_key(bytes: &[u8; 32]) -> &'static Mutex<Option<PublicKey>> {
    let number = usize::from(u16::from_le_bytes([bytes[0], bytes[1]]));
    &CACHE[number % SLOTS]
}
