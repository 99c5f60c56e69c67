//! Tables of the envelope log. If retention is configured, the oldest envelopes are pruned. An erased envelope leaves
//! an entry with only its timestamp. Summaries (envelope metadata) are never removed, so the node can still attest to
//! what it produced.
//!
//! Envelopes share field names and gates, so each is compressed with a preset dictionary, to about a quarter of its
//! size.

pub(super) mod export;

use std::cell::RefCell;
use std::io::{self, Read};

use bizra_domain::envelope_search::{EnvelopeMatch, EnvelopeSearch};
use bizra_domain::ledger::{PrivateAnswerMetadata, account_from_client_storage_id};
use bizra_domain::personal_data::selects_owner;
use bizra_domain::replica::StoredEnvelope;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{
    ENVELOPE_BYTES_MAX, EnvelopeId, EnvelopeLogPageQuery, EnvelopeRetentionPolicy, EnvelopeSummary,
};
use bizra_proof::question::Salt;
use bizra_proof::tlog::Hash;
use flate2::bufread::ZlibDecoder;
use flate2::{Compress, Compression, Decompress, FlushCompress, Status};
use redb::{
    Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};

use super::copy::TableCopier;
use super::tree::MerkleTreeTable;
use super::{AppendOutcome, BATCH_MAX, missing_table_as_none, wal};

/// Main table of the envelope log: sequence number to append time (big-endian Unix milliseconds, from the
/// [`EnvelopeRetentionClock`]) and compressed envelope JSON.
const ENVELOPES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("envelopes");
/// Table from envelope id to sequence number and metadata, so that listing and parent lookups read no payloads.
const SUMMARIES: TableDefinition<'_, &[u8; 16], (u64, &[u8; EnvelopeSummary::BYTES])> =
    TableDefinition::new("log_heads");
/// Index of the logged envelopes by timestamp and id.
const TIME_INDEX: TableDefinition<'_, (i64, &[u8; 16]), ()> =
    TableDefinition::new("envelope_times");
/// Table from an envelope's sequence number to the account that may read it.
const OWNERS: TableDefinition<'_, u64, &str> = TableDefinition::new("envelope_owners");

/// Table from an answer's sequence number to the salt of its `prompt_hash`. A row lives as long as its envelope.
const SALTS: TableDefinition<'_, u64, &[u8; 16]> = TableDefinition::new("envelope_salts");
/// Table from conversation id and turn number to envelope id. As with envelope metadata, rows are never removed.
const TURNS: TableDefinition<'_, (&str, u64), &[u8; 16]> =
    TableDefinition::new("conversation_turns");

/// Table of the envelope log's counters: its size in bytes, and whether free pages may hold removed envelopes.
const STATE: TableDefinition<'_, &str, u64> = TableDefinition::new("log_state");
const SIZE_BYTES_KEY: &str = "bytes";

/// Key of a flag that is set while free pages of the database file may hold envelopes that were removed.
const NEEDS_COMPACTION_KEY: &str = "stale";

/// Estimated storage overhead per envelope in bytes: its metadata, both index entries and slack.
const ENTRY_OVERHEAD_BYTES: u64 = 256;

/// Maximum number of old envelopes deleted per transaction. Larger than the number that one transaction can add, so
/// that deletion keeps up, but small enough to keep the transaction short.
const PRUNED_MAX: usize = wal::RECORDS_MAX + 2 * BATCH_MAX;

/// Tables of the envelope log, open for writing.
pub(super) struct EnvelopeLogTables<'t> {
    envelopes: redb::Table<'t, u64, &'static [u8]>,
    summaries: redb::Table<'t, &'static [u8; 16], (u64, &'static [u8; EnvelopeSummary::BYTES])>,
    time_index: redb::Table<'t, (i64, &'static [u8; 16]), ()>,
    state: redb::Table<'t, &'static str, u64>,
    owners: redb::Table<'t, u64, &'static str>,
    salts: redb::Table<'t, u64, &'static [u8; 16]>,
    turns: redb::Table<'t, (&'static str, u64), &'static [u8; 16]>,
    tree: MerkleTreeTable<'t>,
}

impl<'t> EnvelopeLogTables<'t> {
    pub(super) fn open(txn: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self {
            envelopes: txn.open_table(ENVELOPES)?,
            summaries: txn.open_table(SUMMARIES)?,
            time_index: txn.open_table(TIME_INDEX)?,
            state: txn.open_table(STATE)?,
            owners: txn.open_table(OWNERS)?,
            salts: txn.open_table(SALTS)?,
            turns: txn.open_table(TURNS)?,
            tree: MerkleTreeTable::open(txn)?,
        })
    }

    /// Appends an envelope and its transparency log entry, unless the id exists. Retention counts from `logged_ms`, not
    /// from the envelope's own timestamp.
    pub(super) fn append(
        &mut self,
        summary: &EnvelopeSummary,
        entry: &Hash,
        json: &[u8],
        attribution: Option<&PrivateAnswerMetadata>,
        logged_ms: i64,
    ) -> Result<AppendOutcome, redb::Error> {
        let existing = self.summaries.get(&summary.id.0)?.map(|row| row.value().0);
        if let Some(seq) = existing {
            let entry = self.envelopes.get(seq)?;
            let json = entry.map(|entry| decode_envelope_row_json(entry.value())).transpose()?;
            return Ok(AppendOutcome::Existing(json.flatten()));
        }
        self.append_encoded([(
            summary,
            entry,
            encode_envelope_row(logged_ms, json)?.as_slice(),
            attribution,
        )])?;
        Ok(AppendOutcome::New)
    }

    /// Appends envelopes, already compressed by [`encode_envelope_row`], whose ids are known to be new.
    pub(super) fn append_encoded<'a>(
        &mut self,
        rows: impl IntoIterator<
            Item = (&'a EnvelopeSummary, &'a Hash, &'a [u8], Option<&'a PrivateAnswerMetadata>),
        >,
    ) -> Result<(), redb::Error> {
        let mut bytes = self.size_bytes()?;
        for (seq, (summary, entry, encoded, attribution)) in (self.envelope_count()?..).zip(rows) {
            self.envelopes.insert(seq, encoded)?;
            self.summaries.insert(&summary.id.0, (seq, &summary.to_bytes()))?;
            self.time_index.insert((summary.at_ms, &summary.id.0), ())?;
            self.tree.append_leaf(seq, entry)?;
            if let Some(owner) = attribution.and_then(|it| it.owner.as_deref()) {
                self.owners.insert(seq, owner)?;
            }
            if let Some(salt) = attribution.and_then(|it| it.salt) {
                self.salts.insert(seq, &salt.0)?;
            }
            if let Some((conversation, turn)) = attribution.and_then(|it| it.turn.as_ref()) {
                self.turns.insert((conversation.as_str(), *turn), &summary.id.0)?;
            }
            bytes += encoded.len() as u64 + ENTRY_OVERHEAD_BYTES;
        }
        self.state.insert(SIZE_BYTES_KEY, bytes)?;
        Ok(())
    }

    /// Returns the number of envelopes ever added; see [`appended_envelope_count`].
    pub(super) fn envelope_count(&self) -> Result<u64, redb::Error> {
        next_sequence_number(&self.envelopes)
    }

    fn size_bytes(&self) -> Result<u64, redb::Error> {
        Ok(self.state.get(SIZE_BYTES_KEY)?.map_or(0, |bytes| bytes.value()))
    }

    /// Erases the selected envelopes that were stored up to `until_ms`, keeping only the timestamp of each log entry.
    /// Returns how many were erased.
    pub(super) fn erase(
        &mut self,
        erasure: &EnvelopesToErase,
        until_ms: i64,
    ) -> Result<u64, redb::Error> {
        let mut seqs = Vec::new();
        match erasure {
            EnvelopesToErase::Ids(ids) => {
                for id in ids {
                    seqs.extend(self.summaries.get(&id.0)?.map(|row| row.value().0));
                }
            }
            EnvelopesToErase::Owner(account) => {
                for row in self.owners.iter()? {
                    let (seq, owner) = row?;
                    seqs.extend(selects_owner(account, owner.value()).then(|| seq.value()));
                }
            }
            EnvelopesToErase::All => seqs.extend(0..self.envelope_count()?),
        }
        // An envelope selected by id existed when the erasure was requested, so the time limit does not apply.
        let until_ms =
            if matches!(erasure, EnvelopesToErase::Ids(_)) { i64::MAX } else { until_ms };
        let (mut erased, mut bytes) = (0, self.size_bytes()?);
        for seq in seqs {
            let entry = self
                .envelopes
                .get(seq)?
                .map(|it| (envelope_row_timestamp_ms(it.value()), it.value().len()));
            if let Some((logged_ms, length)) =
                entry.filter(|(at_ms, length)| *at_ms <= until_ms && *length > TIMESTAMP_BYTES)
            {
                self.envelopes.insert(seq, &logged_ms.to_be_bytes()[..])?;
                self.salts.remove(seq)?;
                (erased, bytes) =
                    (erased + 1, bytes.saturating_sub((length - TIMESTAMP_BYTES) as u64));
            }
        }
        self.state.insert(SIZE_BYTES_KEY, bytes)?;
        // Set even if nothing was erased: an earlier version may have pruned without compacting.
        self.request_compaction()?;
        Ok(erased)
    }

    /// Records that free pages hold removed text, so that the database is compacted in the background.
    pub(super) fn request_compaction(&mut self) -> Result<(), redb::Error> {
        self.state.insert(NEEDS_COMPACTION_KEY, 1)?;
        Ok(())
    }

    /// Removes the oldest envelopes until the log is within its size and age limits. Their metadata is kept.
    pub(super) fn prune(
        &mut self,
        retention: EnvelopeRetentionPolicy,
        now_ms: i64,
    ) -> Result<(), redb::Error> {
        let since_ms = retention.age_ms_max.map_or(i64::MIN, |age| now_ms.saturating_sub(age));
        let bytes_max = retention.bytes_max.unwrap_or(u64::MAX);
        let mut bytes = self.size_bytes()?;
        let last = self.envelopes.last()?.map(|(seq, _)| seq.value());
        for _ in 0..PRUNED_MAX {
            let first = self.envelopes.first()?.map(|(seq, entry)| {
                (seq.value(), envelope_row_timestamp_ms(entry.value()), entry.value().len())
            });
            let Some((seq, logged_ms, entry_bytes)) = first.filter(|first| Some(first.0) != last)
            else {
                break;
            };
            if bytes <= bytes_max && logged_ms >= since_ms {
                break;
            }
            self.envelopes.remove(seq)?;
            self.salts.remove(seq)?;
            self.request_compaction()?;
            bytes = bytes.saturating_sub(entry_bytes as u64 + ENTRY_OVERHEAD_BYTES);
            self.state.insert(SIZE_BYTES_KEY, bytes)?;
        }
        Ok(())
    }
}

/// Returns the next sequence number. The newest entry is never pruned, so numbers are never reused.
fn next_sequence_number(
    envelopes: &impl ReadableTable<u64, &'static [u8]>,
) -> Result<u64, redb::Error> {
    Ok(envelopes.last()?.map_or(0, |(seq, _)| seq.value() + 1))
}

/// Returns the number of envelopes ever added to the tables.
pub(super) fn appended_envelope_count(txn: &ReadTransaction) -> Result<u64, redb::Error> {
    missing_table_as_none(txn.open_table(ENVELOPES))?
        .map_or(Ok(0), |table| next_sequence_number(&table))
}

/// Length in bytes of the timestamp that precedes the compressed JSON in a log entry.
const TIMESTAMP_BYTES: usize = 8;

fn envelope_row_timestamp_ms(entry: &[u8]) -> i64 {
    entry.first_chunk().map_or(i64::MIN, |time| i64::from_be_bytes(*time))
}

/// Preset compression dictionary. Entries can be read only with the dictionary they were written with, so changing it
/// requires a new format version.
const DICTIONARY: &[u8] = include_bytes!("common.txt");

/// Encodes a log entry: the timestamp, then the envelope's JSON compressed with DEFLATE (RFC 1951) and the preset
/// [`DICTIONARY`]. Empty JSON yields only the timestamp.
pub(super) fn encode_envelope_row(logged_ms: i64, json: &[u8]) -> io::Result<Vec<u8>> {
    if json.is_empty() {
        return Ok(logged_ms.to_be_bytes().to_vec());
    }
    thread_local! {
        /// Per-thread deflate compressor. Reused, since creating one takes as long as compressing a log entry.
        static DEFLATE: RefCell<Compress> = Compress::new(Compression::new(3), false).into();
    }
    DEFLATE.with_borrow_mut(|deflate| {
        deflate.reset();
        deflate.set_dictionary(DICTIONARY)?;
        let mut entry = logged_ms.to_be_bytes().to_vec();
        loop {
            entry.reserve(json.len() / 4 + 64);
            let rest = &json[deflate.total_in() as usize..];
            if deflate.compress_vec(rest, &mut entry, FlushCompress::Finish)? == Status::StreamEnd {
                return Ok(entry);
            }
        }
    })
}

/// Decompresses the envelope JSON of a log entry; `None` if the entry holds only its timestamp.
///
/// # Errors
/// If the entry is damaged.
pub fn decode_envelope_row_json(entry: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let Some(compressed @ [_, ..]) = entry.get(TIMESTAMP_BYTES..) else { return Ok(None) };
    let mut inflate = Decompress::new(false);
    inflate.set_dictionary(DICTIONARY)?;

    let decoder = ZlibDecoder::new_with_decompress(compressed, inflate);
    let mut json = Vec::new();
    decoder.take((DICTIONARY.len() + ENVELOPE_BYTES_MAX) as u64).read_to_end(&mut json)?;
    Ok(Some(json))
}

/// Returns the time at which the newest envelope was appended to the envelope log, in Unix milliseconds.
pub(super) fn last_envelope_append_time_ms(db: &Database) -> Result<Option<i64>, redb::Error> {
    let Some(entries) = missing_table_as_none(db.begin_read()?.open_table(ENVELOPES))? else {
        return Ok(None);
    };
    Ok(entries.last()?.map(|(_, entry)| envelope_row_timestamp_ms(entry.value())))
}

pub(super) fn find_envelope_json(
    txn: &ReadTransaction,
    id: EnvelopeId,
) -> Result<Option<Vec<u8>>, redb::Error> {
    let Some(summaries) = missing_table_as_none(txn.open_table(SUMMARIES))? else {
        return Ok(None);
    };
    let Some(seq) = summaries.get(&id.0)?.map(|row| row.value().0) else { return Ok(None) };
    let entry = txn.open_table(ENVELOPES)?.get(seq)?;
    Ok(entry.map(|entry| decode_envelope_row_json(entry.value())).transpose()?.flatten())
}

pub(super) fn find_envelope_owner(
    txn: &ReadTransaction,
    id: EnvelopeId,
) -> Result<Option<String>, redb::Error> {
    let (Some(seq), Some(owners)) =
        (sequence_number(txn, id)?, missing_table_as_none(txn.open_table(OWNERS))?)
    else {
        return Ok(None);
    };
    Ok(owners.get(seq)?.map(|owner| owner.value().to_owned()))
}

pub(super) fn find_salt(
    txn: &ReadTransaction,
    id: EnvelopeId,
) -> Result<Option<Salt>, redb::Error> {
    let (Some(seq), Some(salts)) =
        (sequence_number(txn, id)?, missing_table_as_none(txn.open_table(SALTS))?)
    else {
        return Ok(None);
    };
    Ok(salts.get(seq)?.map(|salt| Salt(*salt.value())))
}

/// Whether `account` owns any envelope, including erased and pruned ones.
pub(super) fn owns_any_envelope(txn: &ReadTransaction, account: &str) -> Result<bool, redb::Error> {
    let Some(owners) = missing_table_as_none(txn.open_table(OWNERS))? else { return Ok(false) };
    for row in owners.iter()? {
        if account_from_client_storage_id(row?.1.value()) == account {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Lists the latest `count` turns of a conversation, newest first.
pub(super) fn latest_conversation_turns(
    txn: &ReadTransaction,
    conversation: &str,
    count: usize,
) -> Result<Vec<(u64, EnvelopeSummary)>, redb::Error> {
    let Some(table) = missing_table_as_none(txn.open_table(TURNS))? else { return Ok(Vec::new()) };
    let mut turns = Vec::new();
    for row in table.range((conversation, 0)..=(conversation, u64::MAX))?.rev().take(count) {
        let (key, id) = row?;
        turns.extend(
            read_envelope_summary(txn, EnvelopeId(*id.value()))?
                .map(|summary| (key.value().1, summary)),
        );
    }
    Ok(turns)
}

/// Whether free pages of the database file may still hold the bytes of removed envelopes.
pub(super) fn free_pages_may_hold_erased_data(txn: &ReadTransaction) -> Result<bool, redb::Error> {
    let Some(state) = missing_table_as_none(txn.open_table(STATE))? else { return Ok(false) };
    Ok(state.get(NEEDS_COMPACTION_KEY)?.is_some())
}

pub(super) fn read_envelope_summary(
    txn: &ReadTransaction,
    id: EnvelopeId,
) -> Result<Option<EnvelopeSummary>, redb::Error> {
    let Some(table) = missing_table_as_none(txn.open_table(SUMMARIES))? else { return Ok(None) };
    Ok(table.get(&id.0)?.map(|row| EnvelopeSummary::from_bytes(id, row.value().1)))
}

/// Returns an envelope's sequence number, which is also its index in the transparency log.
pub(super) fn sequence_number(
    txn: &ReadTransaction,
    id: EnvelopeId,
) -> Result<Option<u64>, redb::Error> {
    let Some(table) = missing_table_as_none(txn.open_table(SUMMARIES))? else { return Ok(None) };
    Ok(table.get(&id.0)?.map(|row| row.value().0))
}

pub(super) fn newest_envelope_summary(
    txn: &ReadTransaction,
) -> Result<Option<EnvelopeSummary>, redb::Error> {
    let newest = EnvelopeLogPageQuery { limit: 1, since_ms: i64::MIN, after: None };
    Ok(list_envelope_summaries(txn, &newest)?.into_iter().next())
}

pub(super) fn list_envelope_summaries(
    txn: &ReadTransaction,
    page: &EnvelopeLogPageQuery,
) -> Result<Vec<EnvelopeSummary>, redb::Error> {
    let Some(time_index) = missing_table_as_none(txn.open_table(TIME_INDEX))? else {
        return Ok(Vec::new());
    };
    let end = match page.after {
        None => (i64::MAX, [0xff; 16]),
        Some(after) => match read_envelope_summary(txn, after)? {
            Some(summary) => (summary.at_ms, after.0),
            None => return Ok(Vec::new()),
        },
    };
    if page.since_ms > end.0 {
        return Ok(Vec::new());
    }
    let mut summaries = Vec::new();
    for entry in
        time_index.range((page.since_ms, &[0; 16])..(end.0, &end.1))?.rev().take(page.limit)
    {
        let (key, ()) = entry.map(|(key, _)| (key, ()))?;
        let id = EnvelopeId(*key.value().1);
        summaries.extend(read_envelope_summary(txn, id)?);
    }
    Ok(summaries)
}

/// Maximum bytes of decompressed JSON that one search of the envelope log scans: about 5,000 typical answers.
const SEARCH_BYTES_MAX: usize = 8 << 20;

/// Bytes counted against [`SEARCH_BYTES_MAX`] for every log entry visited, so that a search is bounded even if it skips
/// all entries because they belong to other accounts.
const SEARCH_ENTRY_BYTES: usize = 128;

/// Returns the matches, newest first, and the cursor of the next page if the search stopped at a limit.
pub(super) fn search_envelopes(
    txn: &ReadTransaction,
    search: &EnvelopeSearch,
) -> Result<(Vec<EnvelopeMatch>, Option<u64>), redb::Error> {
    let (mut matches, mut scanned_bytes) = (Vec::new(), 0);
    let Some(envelopes) = missing_table_as_none(txn.open_table(ENVELOPES))? else {
        return Ok((matches, None));
    };
    let owners = missing_table_as_none(txn.open_table(OWNERS))?;
    let oldest = envelopes.first()?.map_or(0, |(seq, _)| seq.value());
    for index in (oldest..search.before.min(next_sequence_number(&envelopes)?)).rev() {
        if matches.len() >= search.limit || scanned_bytes >= SEARCH_BYTES_MAX {
            return Ok((matches, Some(index + 1)));
        }
        scanned_bytes += SEARCH_ENTRY_BYTES;
        let owner = owners.as_ref().map(|table| table.get(index)).transpose()?.flatten();
        let owner = owner.as_ref().map(|it| it.value());
        if !search.scope.includes(owner) {
            continue;
        }
        let Some(entry) = envelopes.get(index)? else { continue };
        let stored_ms = envelope_row_timestamp_ms(entry.value());
        matches.extend(match_envelope_row(
            search,
            (index, stored_ms),
            owner,
            entry.value(),
            &mut scanned_bytes,
        )?);
    }
    Ok((matches, None))
}

/// Searches `envelopes`, which were read from the cluster's shared database as (position, envelope) pairs, newest
/// first. Returns the matches and, if the search stopped at its limit, the cursor to pass as `before` next time.
///
/// # Errors
/// If an envelope is damaged.
pub fn search_cluster_envelopes(
    search: &EnvelopeSearch,
    envelopes: &[(u64, StoredEnvelope)],
) -> io::Result<(Vec<EnvelopeMatch>, Option<u64>)> {
    let (mut matches, mut scanned_bytes) = (Vec::new(), 0);
    for (position, it) in
        envelopes.iter().filter(|(_, it)| search.scope.includes(it.owner.as_deref()))
    {
        if matches.len() >= search.limit || scanned_bytes >= SEARCH_BYTES_MAX {
            return Ok((matches, Some(position + 1)));
        }
        let entry = it.compressed.as_deref().unwrap_or_default();
        matches.extend(match_envelope_row(
            search,
            (*position, it.stored_ms),
            it.owner.as_deref(),
            entry,
            &mut scanned_bytes,
        )?);
    }
    Ok((matches, None))
}

/// Matches one log entry against the search text, and adds its decompressed size to `scanned_bytes`.
fn match_envelope_row(
    search: &EnvelopeSearch,
    (index, stored_ms): (u64, i64),
    owner: Option<&str>,
    encoded_row: &[u8],
    scanned_bytes: &mut usize,
) -> io::Result<Option<EnvelopeMatch>> {
    let (account, mut envelope) = (owner.map(account_from_client_storage_id), None);
    if let Some(json) = decode_envelope_row_json(encoded_row)? {
        *scanned_bytes += json.len();
        envelope = search.preview_if_matching(&serde_json::from_slice(&json)?, account);
    }
    let is_match = envelope.is_some() || search.matches_everything();
    Ok(is_match.then(|| EnvelopeMatch {
        index,
        stored_ms,
        account: account.map(str::to_owned),
        envelope,
    }))
}

pub(super) fn copy_log_tables(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(ENVELOPES)?;
    tables.copy(SUMMARIES)?;
    tables.copy(TIME_INDEX)?;
    tables.copy(OWNERS)?;
    tables.copy(SALTS)?;
    tables.copy(TURNS)?;
    tables.copy(STATE)?;
    tables.write_txn.open_table(STATE)?.remove(NEEDS_COMPACTION_KEY)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::write::DeflateEncoder;

    use super::*;

    #[test]
    fn rows_round_trip_with_a_reused_compressor() {
        let mut noise = vec![0; 300_000];
        getrandom::fill(&mut noise).unwrap();
        for json in [DICTIONARY, &noise, b"", &noise[..70], &DICTIONARY.repeat(100), DICTIONARY] {
            assert_eq!(
                decode_envelope_row_json(&encode_envelope_row(5, json).unwrap())
                    .unwrap()
                    .unwrap_or_default(),
                json
            );
        }
    }

    #[test]
    fn legacy_row_compressed_after_a_dictionary_prefix_is_decoded() {
        let json = [&DICTIONARY[100..900], b"and something of its own"].concat();
        // As earlier versions wrote it.
        let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(DICTIONARY).and_then(|()| encoder.flush()).unwrap();
        *encoder.get_mut() = vec![0; TIMESTAMP_BYTES];
        encoder.write_all(&json).unwrap();
        assert_eq!(decode_envelope_row_json(&encoder.finish().unwrap()).unwrap().unwrap(), json);
    }
}
