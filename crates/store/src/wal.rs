//! The write-ahead log: new envelopes that are on disk and not yet in the tables.
//!
//! A transaction writes a dozen pages and syncs twice; a record here takes one write and one fsync. The next
//! transaction of any kind first applies all records to the tables, and writing then restarts at offset 0. The file is
//! never truncated, so an fsync has no new length to record.
//!
//! Record layout: length (32 bits, big-endian), BLAKE3 checksum of the log id and the body, then the body: sequence
//! number, id, summary, transparency log entry, length and JSON of the attribution, compressed envelope. The checksum
//! detects torn records and records of another store; the sequence number identifies stale records from before writing
//! restarted at offset 0. Only the [anchor](super::anchor) distinguishes a torn record, which was never acknowledged,
//! from a corrupt one.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bizra_domain::ledger::PrivateAnswerMetadata;
use bizra_proof::envelope::{EnvelopeId, EnvelopeSummary};
use bizra_proof::tlog::Hash;
use redb::{ReadTransaction, WriteTransaction};

use super::anchor::DurableEnvelopeCount;
use super::log::{self, EnvelopeLogTables};
use super::{ledger, metadata};

/// File name of the write-ahead log in the data directory.
pub(super) const FILE: &str = "node.wal";

/// Maximum write-ahead log records not yet copied to the tables. Applying this many takes a few milliseconds, during
/// which appends wait.
pub(super) const RECORDS_MAX: usize = 512;

/// Maximum size of the write-ahead log file in bytes.
pub(super) const BYTES_MAX: usize = 1 << 20;

/// End marker of the write-ahead log: an all-zero length and checksum, which no real record has.
pub(super) const END_MARKER: [u8; 36] = [0; 36];

/// Creates the write-ahead log file in `data_dir` (mode 0600) if it is missing.
pub(super) fn create_file_if_missing(data_dir: &Path) -> io::Result<()> {
    OpenOptions::new().append(true).create(true).mode(0o600).open(data_dir.join(FILE)).map(drop)
}

/// Reads the whole write-ahead log file; a missing file reads as empty.
pub(super) fn read_wal_file(data_dir: &Path) -> io::Result<Vec<u8>> {
    match fs::read(data_dir.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        result => result,
    }
}

/// Writes `bytes` at `offset` of the write-ahead log and syncs it. The file is opened on each call, so that no write
/// goes to an unlinked file. A missing file is recreated only at offset 0.
pub(super) fn write_and_sync_at(data_dir: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let open = || OpenOptions::new().write(true).open(data_dir.join(FILE));
    let file = match open() {
        Err(error) if error.kind() == io::ErrorKind::NotFound && offset == 0 => {
            create_file_if_missing(data_dir)?;
            File::open(data_dir)?.sync_all()?;
            open()?
        }
        opened => opened?,
    };
    // A record written after a hole would not be found.
    if (&file).seek(SeekFrom::End(0))? < offset {
        return Err(io::Error::other("the write-ahead log was truncated by another program"));
    }
    file.write_all_at(bytes, offset)?;
    file.sync_data()
}

/// Write-ahead log record: one envelope with its metadata, transparency log entry and usage charge.
#[derive(Debug)]
pub(super) struct WalRecord {
    /// Sequence number of the envelope in the envelope log.
    pub(super) seq: u64,
    pub(super) summary: EnvelopeSummary,
    pub(super) entry: Hash,
    pub(super) attribution: Option<PrivateAnswerMetadata>,
    /// Timestamp and compressed envelope JSON, from [`log::encode_envelope_row`].
    pub(super) encoded: Vec<u8>,
}

impl WalRecord {
    pub(super) fn owner(&self) -> Option<&str> {
        self.attribution.as_ref()?.owner.as_deref()
    }

    /// Serializes the record and appends it to `out`. The checksum covers the transparency log's id `log_id`, so that
    /// another store rejects the record.
    pub(super) fn encode(&self, log_id: &[u8; 16], out: &mut Vec<u8>) {
        // Cannot fail: the fields are strings and numbers.
        let attribution = serde_json::to_vec(&self.attribution).unwrap_or_default();
        let body = [
            &self.seq.to_be_bytes()[..],
            &self.summary.id.0,
            &self.summary.to_bytes(),
            &self.entry,
            &length_prefix(&attribution),
            &attribution,
            &self.encoded,
        ]
        .concat();
        out.extend_from_slice(&length_prefix(&body));
        out.extend_from_slice(&checksum(log_id, &body));
        out.extend_from_slice(&body);
    }

    /// Consumes the first record of `bytes`; `None` if they do not start with a valid record of this log.
    fn decode(log_id: &[u8; 16], bytes: &mut &[u8]) -> Option<Self> {
        let (length, stored_checksum) =
            (u32::from_be_bytes(take_byte_array(bytes)?), take_byte_array(bytes)?);
        let body = &mut bytes
            .split_off(..length as usize)
            .filter(|it| checksum(log_id, it) == stored_checksum)?;
        let seq = u64::from_be_bytes(take_byte_array(body)?);
        let summary = EnvelopeSummary::from_bytes(
            EnvelopeId(take_byte_array(body)?),
            &take_byte_array(body)?,
        );
        let (entry, length) = (take_byte_array(body)?, u32::from_be_bytes(take_byte_array(body)?));
        let attribution = serde_json::from_slice(body.split_off(..length as usize)?).ok()?;
        Some(Self { seq, summary, entry, attribution, encoded: body.to_vec() })
    }
}

fn take_byte_array<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

/// Encodes the length of `bytes` in four bytes, saturating on overflow. That is safe, because a record of 4 GiB exceeds
/// the size limit of the write-ahead log and is never written.
fn length_prefix(bytes: &[u8]) -> [u8; 4] {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX).to_be_bytes()
}

fn checksum(log_id: &[u8; 16], body: &[u8]) -> [u8; 32] {
    blake3::Hasher::new().update(log_id).update(body).finalize().into()
}

/// Parses the write-ahead log `bytes` for crash recovery. Returns the records that are not yet in the database, and the
/// number of envelopes that were reported as stored but are lost. Valid records after a corrupt one are kept and
/// renumbered, which is safe because no signed checkpoint covers them yet.
pub(super) fn read_unapplied_records(
    txn: &ReadTransaction,
    mut bytes: &[u8],
    expected_count: Option<DurableEnvelopeCount>,
) -> Result<(Vec<WalRecord>, u64), redb::Error> {
    let (log_id, first_seq) =
        (metadata::read_transparency_log_id(txn)?, log::appended_envelope_count(txn)?);
    let acknowledged = expected_count.filter(|it| it.log_id == log_id).map_or(0, |it| it.envelopes);
    let (mut records, mut next_seq, mut lost) = (Vec::new(), first_seq, 0);
    while let [_, rest @ ..] = bytes {
        match WalRecord::decode(&log_id, &mut bytes) {
            Some(record)
                if record.seq == next_seq || (next_seq..acknowledged).contains(&record.seq) =>
            {
                (lost, next_seq) = (lost + record.seq - next_seq, record.seq + 1);
                records.push(WalRecord { seq: first_seq + records.len() as u64, ..record });
            }
            // The tables are older than this file.
            Some(record) if record.seq > next_seq => {
                return Ok((records, lost + record.seq + 1 - next_seq));
            }
            Some(_) => {}
            None if next_seq < acknowledged => bytes = rest,
            None => break,
        }
    }
    Ok((records, lost + acknowledged.saturating_sub(next_seq)))
}

/// Copies write-ahead log records to the envelope tables, and their charges to the usage ledger. Skips records already
/// applied by a transaction that reached the disk despite reporting failure.
pub(super) fn apply_records_to_tables(
    txn: &WriteTransaction,
    records: &[WalRecord],
) -> Result<(), redb::Error> {
    if records.is_empty() {
        return Ok(());
    }
    let mut log = EnvelopeLogTables::open(txn)?;
    let applied_count = log.envelope_count()?;
    let records = &records[records.partition_point(|it| it.seq < applied_count)..];
    log.append_encoded(
        records
            .iter()
            .map(|it| (&it.summary, &it.entry, it.encoded.as_slice(), it.attribution.as_ref())),
    )?;
    let attributions = records.iter().filter_map(|it| it.attribution.as_ref());
    ledger::add_to_daily_totals(txn, &attributions.map(|it| &it.debit).collect::<Vec<_>>())
}
