//! Tables for replay protection: the nonces of accepted envelopes. A nonce is removed once the eviction cutoff has
//! reached its expiry.

use bizra_proof::envelope::EnvelopeId;
use bizra_proof::replay::Nonce;
use redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};

use super::copy::TableCopier;
use super::{NonceCheckResult, StoredReplayWindow, missing_table_as_none};

/// Maximum expired nonces removed per transaction, which keeps it short after a long idle period.
const EXPIRED_MAX: usize = 512;

/// Maximum rows scanned when checking whether an envelope id was already accepted. Senders choose the ids, so any
/// number of senders could use the same one.
const SAME_ID_MAX: usize = 16;

/// Table from nonce (sender's public key and envelope id) to its expiry, in Unix milliseconds.
const NONCES: TableDefinition<'_, &[u8; 48], i64> = TableDefinition::new("nonces");
/// Index of nonces by expiry.
const EXPIRIES: TableDefinition<'_, (i64, &[u8; 48]), ()> = TableDefinition::new("nonce_expiries");
/// Table from envelope id and sender's public key to the content hash of the accepted envelope.
const CONTENT_HASHES: TableDefinition<'_, &[u8; 48], &[u8; 32]> =
    TableDefinition::new("nonce_contents");
const META: TableDefinition<'_, &str, i64> = TableDefinition::new("meta");
const EVICTION_CUTOFF_KEY: &str = "replay_closed_until_ms";
const HISTORY_START_KEY: &str = "replay_unknown_until_ms";

/// Replay protection tables (nonces of accepted envelopes), open for writing.
pub(super) struct ReplayProtectionTables<'t> {
    nonces: redb::Table<'t, &'static [u8; 48], i64>,
    expiries: redb::Table<'t, (i64, &'static [u8; 48]), ()>,
    content_hashes: redb::Table<'t, &'static [u8; 48], &'static [u8; 32]>,
    meta: redb::Table<'t, &'static str, i64>,
}

impl<'t> ReplayProtectionTables<'t> {
    pub(super) fn open(txn: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self {
            nonces: txn.open_table(NONCES)?,
            expiries: txn.open_table(EXPIRIES)?,
            content_hashes: txn.open_table(CONTENT_HASHES)?,
            meta: txn.open_table(META)?,
        })
    }

    pub(super) fn insert_nonce_if_new(
        &mut self,
        nonce: &Nonce,
        content_hash: &[u8; 32],
        expires_ms: i64,
    ) -> Result<NonceCheckResult, redb::Error> {
        let key = nonce_key_sender_first(nonce);
        if self.nonces.get(&key)?.is_some() {
            return Ok(NonceCheckResult::Seen);
        }
        self.nonces.insert(&key, expires_ms)?;
        self.expiries.insert((expires_ms, &key), ())?;
        self.content_hashes.insert(&nonce_key_envelope_id_first(nonce), content_hash)?;
        Ok(NonceCheckResult::New)
    }

    /// Marks the stored nonces as incomplete up to `until_ms` (Unix milliseconds), so that envelopes dated up to then
    /// count as possible replay attacks.
    pub(super) fn mark_nonces_incomplete_until(
        &mut self,
        until_ms: i64,
    ) -> Result<(), redb::Error> {
        self.meta.remove(EVICTION_CUTOFF_KEY)?;
        self.meta.insert(HISTORY_START_KEY, until_ms)?;
        Ok(())
    }

    /// Raises the stored eviction cutoff to `cutoff_ms`, and removes a batch of the nonces that expired by then.
    pub(super) fn evict_expired(&mut self, cutoff_ms: i64) -> Result<(), redb::Error> {
        let previous = self.meta.get(EVICTION_CUTOFF_KEY)?.map(|previous| previous.value());
        if previous.is_none_or(|previous| previous < cutoff_ms) {
            self.meta.insert(EVICTION_CUTOFF_KEY, cutoff_ms)?;
        }
        for _ in 0..EXPIRED_MAX {
            let first = self.expiries.first()?.map(|(key, _)| {
                let (expires_ms, key) = key.value();
                (expires_ms, *key)
            });
            let Some((expires_ms, key)) = first.filter(|first| first.0 <= cutoff_ms) else {
                break;
            };
            self.expiries.remove((expires_ms, &key))?;
            self.nonces.remove(&key)?;
            self.content_hashes.remove(&nonce_key_envelope_id_first(&nonce_from_key(&key)))?;
        }
        Ok(())
    }
}

/// Loads at most `nonces_max` unexpired nonces, latest expiry first. If some do not fit, raises the returned
/// `eviction_cutoff_ms` to their latest expiry, so that their envelopes are rejected rather than accepted twice.
pub(super) fn load_replay_window(
    txn: &ReadTransaction,
    nonces_max: usize,
) -> Result<StoredReplayWindow, redb::Error> {
    let mut window = StoredReplayWindow {
        nonces: Vec::new(),
        eviction_cutoff_ms: i64::MIN,
        history_start_ms: i64::MIN,
    };
    if let Some(table) = missing_table_as_none(txn.open_table(META))? {
        let read_time_ms = |key| -> Result<i64, redb::Error> {
            Ok(table.get(key)?.map_or(i64::MIN, |row| row.value()))
        };
        window.eviction_cutoff_ms = read_time_ms(EVICTION_CUTOFF_KEY)?;
        window.history_start_ms = read_time_ms(HISTORY_START_KEY)?;
    }
    let Some(table) = missing_table_as_none(txn.open_table(EXPIRIES))? else { return Ok(window) };
    for entry in table.iter()?.rev() {
        let (entry, _) = entry?;
        let (expires_ms, key) = entry.value();
        // Nonces that expire by the cutoff may not be deleted yet; their envelopes are rejected either way.
        if expires_ms <= window.eviction_cutoff_ms {
            break;
        }
        if window.nonces.len() == nonces_max {
            window.eviction_cutoff_ms = expires_ms;
            break;
        }
        window.nonces.push((nonce_from_key(key), expires_ms));
    }
    Ok(window)
}

/// Whether an envelope with this id and content hash was accepted before, and its nonce has not expired.
pub(super) fn was_envelope_accepted(
    txn: &ReadTransaction,
    id: EnvelopeId,
    content_hash: &[u8; 32],
) -> Result<bool, redb::Error> {
    let Some(table) = missing_table_as_none(txn.open_table(CONTENT_HASHES))? else {
        return Ok(false);
    };
    let (first, last) = ([0; 32], [0xff; 32]);
    let (first, last) = (Nonce { public_key: first, id }, Nonce { public_key: last, id });
    for entry in table
        .range::<&[u8; 48]>(
            &nonce_key_envelope_id_first(&first)..=&nonce_key_envelope_id_first(&last),
        )?
        .take(SAME_ID_MAX)
    {
        if entry?.1.value() == content_hash {
            return Ok(true);
        }
    }
    Ok(false)
}

fn nonce_key_sender_first(nonce: &Nonce) -> [u8; 48] {
    let mut key = [0; 48];
    key[..32].copy_from_slice(&nonce.public_key);
    key[32..].copy_from_slice(&nonce.id.0);
    key
}

fn nonce_from_key(key: &[u8; 48]) -> Nonce {
    let mut nonce = Nonce { public_key: [0; 32], id: EnvelopeId([0; 16]) };
    nonce.public_key.copy_from_slice(&key[..32]);
    nonce.id.0.copy_from_slice(&key[32..]);
    nonce
}

fn nonce_key_envelope_id_first(nonce: &Nonce) -> [u8; 48] {
    let mut key = [0; 48];
    key[..16].copy_from_slice(&nonce.id.0);
    key[16..].copy_from_slice(&nonce.public_key);
    key
}

pub(super) fn copy_replay_tables(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(NONCES)?;
    tables.copy(EXPIRIES)?;
    tables.copy(CONTENT_HASHES)?;
    tables.copy(META)
}
