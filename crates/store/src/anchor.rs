//! `node.anchor`: the log id and the number of acknowledged envelopes.
//!
//! Neither `node.redb` nor `node.wal` can detect its own data loss. The anchor is written after each fsync and is not
//! synced itself, so it may lag after a power failure but never overcounts.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// Name of the file, in the data directory, that records the envelope log's size in order to detect data loss.
pub const FILE: &str = "node.anchor";

/// Number of envelopes safely written to disk, with the id of their log. Stored outside the database, in the file
/// `node.anchor`, so that lost envelopes are detected at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct DurableEnvelopeCount {
    pub(super) log_id: [u8; 16],
    pub(super) envelopes: u64,
}

impl DurableEnvelopeCount {
    /// Reads the `node.anchor` file in `data_dir`; `None` if it is missing or damaged.
    pub(super) fn read(data_dir: &Path) -> Option<Self> {
        let bytes = fs::read(data_dir.join(FILE)).ok()?;
        let (log_id, rest) = bytes.split_first_chunk()?;
        let anchor = Self { log_id: *log_id, envelopes: u64::from_be_bytes(*rest.first_chunk()?) };
        (anchor.to_bytes() == bytes).then_some(anchor)
    }

    /// Writes the log id and envelope count over the contents of `file`.
    pub(super) fn write(self, file: &File) -> io::Result<()> {
        file.write_all_at(&self.to_bytes(), 0)
    }

    fn to_bytes(self) -> Vec<u8> {
        let body = [&self.log_id[..], &self.envelopes.to_be_bytes()].concat();
        [&body[..], &blake3::hash(&body).as_bytes()[..8]].concat()
    }
}

/// Opens or creates `node.anchor` (mode 0600), the file that counts acknowledged envelopes in order to detect data
/// loss.
pub(super) fn open_envelope_count_file(data_dir: &Path) -> io::Result<File> {
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(data_dir.join(FILE))
}
