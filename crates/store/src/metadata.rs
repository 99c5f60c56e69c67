//! Store metadata: format version, owner, file identity and copy detection.
//!
//! A copy may be older than its original, or the original may still be running. A copy therefore starts with a reset
//! replay window, and [`Store::database_copy_detected_ms`] lets callers avoid actions, such as consensus votes, that
//! could conflict with those of the original.

use std::fs::Metadata;
use std::mem::take;
use std::os::unix::fs::MetadataExt;
use std::panic::catch_unwind;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use bizra_os::clock;
use bizra_proof::bytes::{from_hex, to_hex};
use bizra_proof::envelope::verify::FUTURE_MS_MAX;
use bizra_proof::id::NodeId;
use redb::{
    ConcurrencyMode, Database, ReadTransaction, ReadableDatabase, ReadableTable, TableDefinition,
    WriteTransaction,
};
use tracing::{error, warn};

use super::anchor::DurableEnvelopeCount;
use super::copy::TableCopier;
use super::replay::ReplayProtectionTables;
use super::wal::WalRecord;
use super::writer::WriteOp;
use super::{
    Store, StoreError, StoreIoBackend, begin_durable_write, ledger, log, missing_table_as_none, wal,
};

const METADATA: TableDefinition<'_, &str, &str> = TableDefinition::new("about");
/// Metadata key for the format version of the tables.
const FORMAT_KEY: &str = "format";
/// Metadata key for the id of the node that this database belongs to, as of the node's last start.
const OWNER_KEY: &str = "owner";
/// Metadata key for the database file's inode number and creation time, used to detect that the file was copied.
const FILE_IDENTITY_KEY: &str = "place";
/// Metadata key for the time at which this file was first opened, as a new store or as a copy, in Unix milliseconds.
const FIRST_OPENED_KEY: &str = "began_ms";
/// Metadata key for the time at which the database was detected to be a copy (such as a restored backup), in Unix
/// milliseconds. Removed by `bizra restore --accept`.
const COPY_DETECTED_KEY: &str = "copied_ms";

/// Metadata key for the description of data that was found missing. Removed when the operator accepts the loss.
const DATA_LOSS_KEY: &str = "loss";

/// Metadata key for the id of the transparency log: 128 random bits in hex.
const LOG_ID_KEY: &str = "log";

/// Version of the database format. Stores of any other version are refused.
const FORMAT_CURRENT: u64 = 5;

/// Error text for an unreadable store file.
pub(super) const DAMAGED_MESSAGE: &str = "the file is damaged, or was copied while its node was running; restore a backup \
                                  (made with `bizra backup`), or move it and node.wal elsewhere to start empty";

/// File identity: inode number and birth time in nanoseconds. Copying a file changes it; renaming does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileIdentity {
    inode: u64,
    created_ns: Option<u128>,
}

impl FileIdentity {
    /// Placeholder inode and birth time written into backups. No real file has them, so a restored backup is always
    /// detected as a copy.
    pub(super) const BACKUP: Self = Self { inode: 0, created_ns: Some(1) };

    pub(super) fn from_metadata(metadata: &Metadata) -> Self {
        let created =
            metadata.created().ok().and_then(|created| created.duration_since(UNIX_EPOCH).ok());
        Self { inode: metadata.ino(), created_ns: created.map(|created| created.as_nanos()) }
    }

    /// Whether this is a different file than `before`. Compares birth times where available, since two fresh file
    /// systems assign the same inode numbers.
    fn differs_from(self, before: Self) -> bool {
        match (self.created_ns, before.created_ns) {
            (Some(current), Some(before)) => current != before,
            _ => self.inode != before.inode,
        }
    }

    fn to_text(self) -> String {
        format!("{} {}", self.inode, self.created_ns.unwrap_or_default())
    }

    fn from_text(text: &str) -> Option<Self> {
        let (inode, created) = text.split_once(' ')?;
        let created_ns = Some(created.parse().ok()?).filter(|created| *created > 0);
        Some(Self { inode: inode.parse().ok()?, created_ns })
    }
}

/// Metadata of the database file: format version, file identity, and any detected copy or data loss.
#[derive(Debug, Default)]
pub(super) struct StoreMetadata {
    /// Format version; `None` for a new store.
    format: Option<u64>,
    file_identity: Option<FileIdentity>,
    pub(super) first_opened_ms: Option<i64>,
    pub(super) copied_ms: Option<i64>,
    pub(super) loss: Option<String>,
}

impl StoreMetadata {
    pub(super) fn has_current_format(&self) -> bool {
        self.format == Some(FORMAT_CURRENT)
    }

    /// Checks that the store is new or has the current format.
    pub(super) fn check_format(&self) -> Result<(), String> {
        let Some(format) = self.format else { return Ok(()) };
        match format.cmp(&FORMAT_CURRENT) {
            std::cmp::Ordering::Equal => Ok(()),
            std::cmp::Ordering::Greater => Err(format!(
                "written by a newer version of the node (format {format}; this version reads format \
                 {FORMAT_CURRENT}); reinstall that version, or restore an earlier backup"
            )),
            std::cmp::Ordering::Less => Err(format!(
                "written by an early development build (format {format}; this version reads format \
                 {FORMAT_CURRENT}); to upgrade it, start a build of commit 3f3f64db on it once, or use another \
                 data directory to start empty"
            )),
        }
    }

    pub(super) fn read(db: &impl ReadableDatabase) -> Result<Self, redb::Error> {
        let read = db.begin_read()?;
        // Format 1 had tables, but no version number.
        let unnumbered_format = read.list_tables()?.next().map(|_| 1);
        let Some(table) = missing_table_as_none(read.open_table(METADATA))? else {
            return Ok(Self { format: unnumbered_format, ..Self::default() });
        };
        let text = |key| -> Result<Option<String>, redb::Error> {
            Ok(table.get(key)?.map(|text| text.value().to_owned()))
        };
        Ok(Self {
            format: text(FORMAT_KEY)?.and_then(|text| text.parse().ok()).or(unnumbered_format),
            file_identity: text(FILE_IDENTITY_KEY)?.and_then(|text| FileIdentity::from_text(&text)),
            first_opened_ms: text(FIRST_OPENED_KEY)?.and_then(|text| text.parse().ok()),
            copied_ms: text(COPY_DETECTED_KEY)?.and_then(|text| text.parse().ok()),
            loss: text(DATA_LOSS_KEY)?,
        })
    }
}

/// Checks the format of the database at `path` without opening it for writing, which would change its bytes.
///
/// A file that is missing, damaged or in need of crash recovery passes; [`open_database`] checks again.
pub(super) fn check_format_read_only(path: &Path) -> Result<(), String> {
    let read = || {
        let mut builder = Database::builder();
        builder.set_concurrency_mode(ConcurrencyMode::SingleWriter);
        StoreMetadata::read(&builder.open_read_only(path).ok()?).ok()
    };
    // redb panics on some corrupt pages.
    catch_unwind(read).ok().flatten().map_or(Ok(()), |metadata| metadata.check_format())
}

/// Opens or initializes the database. Also returns the write-ahead log records that are not yet in the tables.
pub(super) fn open_database(
    io_backend: &StoreIoBackend,
) -> Result<(Database, StoreMetadata, Vec<WalRecord>), String> {
    let to_message = |error: redb::Error| error.to_string();
    let mut db = (io_backend.open)(false)?;
    let mut metadata = StoreMetadata::read(&db).map_err(to_message)?;
    metadata.check_format()?;
    let is_copy = match (io_backend.file_identity, metadata.file_identity) {
        (Some(current), Some(before)) => current.differs_from(before),
        _ => false,
    };
    if is_copy {
        // A file copied during a write may be torn yet look valid, so reopen it with an integrity check.
        drop(db);
        db = (io_backend.open)(true)?;
    }
    let durable_count = io_backend.data_dir.as_deref().and_then(DurableEnvelopeCount::read);
    let (mut unapplied, mut lost) = (Vec::new(), 0);
    if metadata.format.is_some() {
        let bytes = (io_backend.read_wal)().map_err(|error| format!("{}: {error}", wal::FILE))?;
        let read = db.begin_read().map_err(|error| error.to_string())?;
        (unapplied, lost) =
            wal::read_unapplied_records(&read, &bytes, durable_count).map_err(to_message)?;
    }
    let loss = match durable_count {
        Some(DurableEnvelopeCount { envelopes, .. }) if metadata.format.is_none() => Some(format!(
            "node.redb was missing or replaced, and the store started empty: its API keys, usage and {envelopes} envelopes are gone"
        )),
        _ if lost > 0 => Some(format!(
            "{lost} acknowledged envelopes and their usage are lost: node.wal was damaged or removed, or node.redb is an older copy"
        )),
        _ => None,
    };
    if is_copy
        || loss.is_some()
        || metadata.format.is_none()
        || (metadata.file_identity.is_none() && io_backend.file_identity.is_some())
    {
        let mut new_log_id = [0; 16];
        getrandom::fill(&mut new_log_id).map_err(|error| error.to_string())?;
        let is_restored = is_copy && metadata.file_identity == Some(FileIdentity::BACKUP);
        let diagnostics = StoreOpenDiagnostics {
            file_identity: io_backend.file_identity,
            is_copy,
            is_restored,
            loss,
        };
        write_metadata(&db, diagnostics, &to_hex(&new_log_id), &take(&mut unapplied))
            .map_err(to_message)?;
        metadata = StoreMetadata::read(&db).map_err(to_message)?;
    }
    if let Some(loss) = &metadata.loss {
        error!("{loss}");
    }
    if metadata.copied_ms.is_some() {
        warn!(
            "this database was copied or restored from a backup: the node does not take part in consensus \
             until you confirm that the original has stopped (bizra restore --accept)"
        );
    }
    Ok((db, metadata, unapplied))
}

/// Conditions detected while opening a store: whether its database file was copied or restored, and whether data was
/// lost.
struct StoreOpenDiagnostics {
    file_identity: Option<FileIdentity>,
    is_copy: bool,
    /// Whether the file is a restored backup, made by [`snapshot_store_to_dir`](super::copy::snapshot_store_to_dir).
    is_restored: bool,
    loss: Option<String>,
}

/// Persists the store's metadata after the startup checks. `new_log` becomes the transparency log id if the store has
/// none or is a copy.
fn write_metadata(
    db: &Database,
    StoreOpenDiagnostics { file_identity, is_copy, is_restored, loss }: StoreOpenDiagnostics,
    new_log: &str,
    unapplied: &[WalRecord],
) -> Result<(), redb::Error> {
    let (write, now_ms) = (begin_durable_write(db)?, clock::now_ms());
    // Apply first: the records' checksums cover the log id, which may change below.
    wal::apply_records_to_tables(&write, unapplied)?;
    if is_restored {
        ledger::suspend_all_api_keys(&write)?;
    }
    {
        let mut table = write.open_table(METADATA)?;
        let is_new = table.get(FIRST_OPENED_KEY)?.is_none();
        table.insert(FORMAT_KEY, FORMAT_CURRENT.to_string().as_str())?;
        if let Some(file_identity) = file_identity {
            table.insert(FILE_IDENTITY_KEY, file_identity.to_text().as_str())?;
        }
        if let Some(loss) = loss {
            table.insert(DATA_LOSS_KEY, loss.as_str())?;
        }
        if is_new || is_copy {
            table.insert(FIRST_OPENED_KEY, now_ms.to_string().as_str())?;
        }
        if is_copy || table.get(LOG_ID_KEY)?.is_none() {
            table.insert(LOG_ID_KEY, new_log)?;
        }
        if is_copy {
            table.insert(COPY_DETECTED_KEY, now_ms.to_string().as_str())?;
            // Nonces consumed since the copy was made are unknown.
            ReplayProtectionTables::open(&write)?
                .mark_nonces_incomplete_until(now_ms.saturating_add(FUTURE_MS_MAX))?;
        }
    }
    write.commit()?;
    Ok(())
}

/// Reads the id of the transparency log.
pub(super) fn read_transparency_log_id(read: &ReadTransaction) -> Result<[u8; 16], redb::Error> {
    let log =
        read.open_table(METADATA)?.get(LOG_ID_KEY)?.and_then(|log| from_hex(log.value()).ok());
    log.ok_or_else(|| redb::Error::Corrupted("the transparency log id is missing".to_owned()))
}

pub(super) fn copy_metadata_table(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(METADATA)
}

pub(super) fn set_file_identity(
    write: &WriteTransaction,
    identity: FileIdentity,
) -> Result<(), redb::Error> {
    write.open_table(METADATA)?.insert(FILE_IDENTITY_KEY, identity.to_text().as_str())?;
    Ok(())
}

/// Metadata table, open for writing.
pub(super) struct MetadataTable<'t>(redb::Table<'t, &'static str, &'static str>);

impl<'t> MetadataTable<'t> {
    pub(super) fn open(write: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self(write.open_table(METADATA)?))
    }

    pub(super) fn set_owning_node_id(&mut self, owner: NodeId) -> Result<(), redb::Error> {
        self.0.insert(OWNER_KEY, owner.to_hex().as_str())?;
        Ok(())
    }

    pub(super) fn clear_copy_and_loss_flags(&mut self) -> Result<(), redb::Error> {
        self.0.remove(COPY_DETECTED_KEY)?;
        self.0.remove(DATA_LOSS_KEY)?;
        Ok(())
    }
}

impl Store {
    /// Returns the id of the node that this database belongs to, as recorded at its last start. If none is recorded,
    /// returns the signer of the newest envelope. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn owner_node_id(&self) -> Result<Option<NodeId>, StoreError> {
        self.read(|read| {
            if let Some(table) = missing_table_as_none(read.open_table(METADATA))?
                && let Some(owner) = table.get(OWNER_KEY)?
            {
                return Ok(NodeId::from_hex(owner.value()).ok());
            }
            let newest = log::newest_envelope_summary(read)?;
            Ok(newest.map(|summary| NodeId::from_public_key(&summary.public_key)))
        })
    }

    /// Records the id of the node that this store belongs to. Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn set_owner_node_id(&self, owner: NodeId) -> Result<(), StoreError> {
        if self.owner_node_id()? == Some(owner) {
            return Ok(());
        }
        self.submit_write_and_wait(WriteOp::SetOwner(owner)).await.map(|_| ())
    }

    /// Time at which the database file was found to be a copy (such as a restored backup), in Unix milliseconds; `None`
    /// if it is not a copy or [`Store::acknowledge_restored_copy`] was called.
    ///
    /// While this is set, the node must not make decisions, such as consensus votes, that may conflict with those of the
    /// node that uses the original database.
    pub fn database_copy_detected_ms(&self) -> Option<i64> {
        Some(self.shared.copy_detected_ms.load(Ordering::Acquire))
            .filter(|copied_ms| *copied_ms != 0)
    }

    /// Describes the committed data that was found missing at startup; `None` if there is none or
    /// [`Store::acknowledge_restored_copy`] was called.
    pub fn data_loss_message(&self) -> Option<Arc<String>> {
        self.shared.data_loss.load_full()
    }

    /// Confirms that this copied or restored database replaces the original, so that the node may vote in consensus
    /// again. The caller asserts that the original node has stopped and its decisions are known.
    ///
    /// Also accepts a [loss](Store::data_loss_message). Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn acknowledge_restored_copy(&self) -> Result<(), StoreError> {
        self.submit_write_and_wait(WriteOp::AcceptCopy).await?;
        self.shared.copy_detected_ms.store(0, Ordering::Release);
        self.shared.data_loss.store(None);
        Ok(())
    }

    /// Records that another node signed with this node's key at `at_ms` (Unix milliseconds). Signatures made before this
    /// database file was first opened are ignored.
    pub fn record_duplicate_node(&self, at_ms: i64) {
        if at_ms > self.shared.first_opened_ms && self.shared.duplicate_node_ms.set(at_ms).is_ok() {
            error!(
                at_ms,
                "another node is signing with this node's key; stop one of them and give it its own key"
            );
        }
    }

    /// Time at which another node was first seen signing with this node's key, in Unix milliseconds.
    pub fn duplicate_node_detected_ms(&self) -> Option<i64> {
        self.shared.duplicate_node_ms.get().copied()
    }
}
