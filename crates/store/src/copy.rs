//! Consistent snapshots of a live store. A plain file copy would be torn.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::panic::catch_unwind;
use std::path::Path;

use redb::backends::FileBackend;
use redb::{
    ConcurrencyMode, Database, Key, ReadTransaction, ReadableDatabase, ReadableTable,
    TableDefinition, TableHandle, Value, WriteTransaction,
};

use super::anchor::DurableEnvelopeCount;
use super::metadata::FileIdentity;
use super::{
    CACHE_BYTES, FILE, Store, StoreError, StoreIoBackend, conversations, federation, log, metadata,
    missing_table_as_none, patterns, preferences, proposals, replay, reputations, rows, tree, wal,
};

/// Name of a database table that earlier versions created and that is no longer used.
const OBSOLETE_TABLE: &str = "pattern_observations";

/// Tables excluded from backups. They hold this node's peer-to-peer key and its agents: a restored copy would look to
/// peers like the same machine, and would run the agents twice. The fingerprints of secrets are useless without their
/// key, which no backup has.
const NOT_BACKED_UP: &[&str] = &["federation", "chain", "agents", "agent_code", "secrets"];

/// Copies database tables from one read snapshot into a new database.
pub(super) struct TableCopier<'a> {
    read_txn: &'a ReadTransaction,
    pub(super) write_txn: &'a WriteTransaction,
    /// Names of the tables not yet copied.
    remaining: Vec<String>,
}

impl TableCopier<'_> {
    pub(super) fn copy<K: Key + 'static, V: Value + 'static>(
        &mut self,
        table: TableDefinition<'_, K, V>,
    ) -> Result<(), redb::Error> {
        if self.remaining.extract_if(.., |name| name == table.name()).count() == 0 {
            return Ok(());
        }
        let Some(from) = missing_table_as_none(self.read_txn.open_table(table))? else {
            return Ok(());
        };
        let mut to = self.write_txn.open_table(table)?;
        for row in from.iter()? {
            let (key, value) = row?;
            to.insert(key.value(), value.value())?;
        }
        Ok(())
    }
}

/// Runs crash recovery on the store in `data_dir`, so that [`snapshot_store_to_dir`] can read it. No node may be
/// running on it.
///
/// Writes as little as possible, since the disk may be full.
///
/// # Errors
/// As [`Store::open`].
pub fn run_crash_recovery(data_dir: &Path) -> Result<(), StoreError> {
    let open = || {
        let db = (StoreIoBackend::on_disk(data_dir, 0).ok()?.open)(false).ok()?;
        metadata::StoreMetadata::read(&db).ok().filter(metadata::StoreMetadata::has_current_format)
    };
    // redb panics on some corrupt pages.
    match catch_unwind(open) {
        Ok(Some(_)) => Ok(()),
        // Initializes a new store, or reports the error.
        _ => Store::open(data_dir, 0).map(drop),
    }
}

/// Writes a point-in-time copy of the store in `data_dir` to the new directory `to`.
///
/// The node may keep running and writing. If none is running, the store must have been closed cleanly;
/// [`run_crash_recovery`] ensures that.
///
/// # Errors
/// [`StoreError::Open`] with the file that could not be read or written.
pub fn snapshot_store_to_dir(data_dir: &Path, to: &Path) -> Result<(), StoreError> {
    let to = to.join(FILE);
    let file = create_owner_only(&to).map_err(|error| StoreError::Open {
        path: to.display().to_string(),
        reason: error.to_string(),
    })?;
    snapshot_store_to_file(data_dir, file)
}

/// Writes a point-in-time copy of the store into `to`, an empty file that is open for reading and writing.
///
/// # Errors
/// As [`snapshot_store_to_dir`].
pub fn snapshot_store_to_file(data_dir: &Path, to: File) -> Result<(), StoreError> {
    let from = data_dir.join(FILE);
    let open_error =
        |path: &Path, reason: String| StoreError::Open { path: path.display().to_string(), reason };
    // Read the anchor and the WAL before the tables: any record removed from the WAL by then is already in the tables.
    let anchor = DurableEnvelopeCount::read(data_dir);
    let wal_bytes = wal::read_wal_file(data_dir);
    let wal_bytes =
        wal_bytes.map_err(|error| open_error(&data_dir.join(wal::FILE), error.to_string()))?;
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_concurrency_mode(ConcurrencyMode::SingleWriter);
    let store = builder.open_read_only(&from);
    let store = store.map_err(|error| open_error(&from, error.to_string()))?;
    let read_txn = store.begin_read().map_err(|error| open_error(&from, error.to_string()))?;
    let result = copy_tables(&read_txn, to, NOT_BACKED_UP, |write_txn| {
        metadata::set_file_identity(write_txn, FileIdentity::BACKUP)?;
        wal::apply_records_to_tables(
            write_txn,
            &wal::read_unapplied_records(&read_txn, &wal_bytes, anchor)?.0,
        )
    });
    result.map_err(|error| open_error(&from, format!("failed to copy: {error}")))
}

/// Writes a compacted copy of the whole store, without its free pages, that can replace the original file.
pub(super) fn write_compacted_copy(
    read_txn: &ReadTransaction,
    to: &Path,
) -> Result<(), redb::Error> {
    let file = create_owner_only(to)?;
    let file_identity = FileIdentity::from_metadata(&file.metadata()?);
    copy_tables(read_txn, file, &[], |write_txn| {
        metadata::set_file_identity(write_txn, file_identity)
    })
}

fn create_owner_only(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
}

/// Copies all tables except `excluded_tables` in one transaction, and calls `before_commit` before the commit.
fn copy_tables(
    read_txn: &ReadTransaction,
    destination: File,
    excluded_tables: &[&str],
    before_commit: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
) -> Result<(), redb::Error> {
    let copy = Database::builder()
        .set_cache_size(CACHE_BYTES)
        .create_with_backend(FileBackend::new(destination)?)?;
    let write_txn = copy.begin_write()?;
    let remaining = read_txn.list_tables()?.map(|table| table.name().to_owned());
    let remaining = remaining
        .filter(|name| name != OBSOLETE_TABLE && !excluded_tables.contains(&name.as_str()))
        .collect();
    let mut tables = TableCopier { read_txn, write_txn: &write_txn, remaining };
    let copy_fns = [
        metadata::copy_metadata_table,
        log::copy_log_tables,
        tree::copy_tree_table,
        replay::copy_replay_tables,
        reputations::copy_reputation_table,
        proposals::copy_proposal_tables,
        patterns::copy_pattern_tables,
        preferences::copy_preference_table,
        conversations::copy_conversation_tables,
        federation::copy_federation_table,
        rows::copy_row_tables,
    ];
    copy_fns.iter().try_for_each(|copy| copy(&mut tables))?;
    if let Some(name) = tables.remaining.first() {
        return Err(redb::Error::TableDoesNotExist(format!(
            "{name} (unknown to this version of bizra)"
        )));
    }
    before_commit(&write_txn)?;
    write_txn.commit()?;
    Ok(copy.close()?)
}
