//! Copies a store while its node writes to it. A copy of the file itself would be torn.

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

use super::about::Place;
use super::anchor::Anchor;
use super::{
    CACHE_BYTES, FILE, Medium, Store, StoreError, about, federation, log, patterns, preferences,
    proposals, replay, reputations, rows, tree, unless_absent, wal,
};

/// A table of earlier versions that nobody reads.
const OBSOLETE: &str = "pattern_observations";

/// Tables that no backup has. With the membership's transport key the copy and the original would be one machine to
/// the others, and agents would exist twice.
const NOT_BACKED_UP: &[&str] = &["federation", "chain", "agents", "agent_code"];

/// Copies tables as they were at one moment.
pub(super) struct TableCopier<'a> {
    read: &'a ReadTransaction,
    pub(super) write: &'a WriteTransaction,
    /// Names of those that are still to be copied.
    left: Vec<String>,
}

impl TableCopier<'_> {
    pub(super) fn copy<K: Key + 'static, V: Value + 'static>(
        &mut self,
        table: TableDefinition<'_, K, V>,
    ) -> Result<(), redb::Error> {
        if self.left.extract_if(.., |name| name == table.name()).count() == 0 {
            return Ok(());
        }
        let Some(from) = unless_absent(self.read.open_table(table))? else { return Ok(()) };
        let mut to = self.write.open_table(table)?;
        for row in from.iter()? {
            let (key, value) = row?;
            to.insert(key.value(), value.value())?;
        }
        Ok(())
    }
}

/// Puts right what a crash left in the store in `data_dir`, on which no node runs, so that [`snapshot`] can read it.
/// Where it can it does no more: the disk may be full, and an earlier version may be started on it again.
///
/// # Errors
/// As [`Store::open`].
pub fn repair(data_dir: &Path) -> Result<(), StoreError> {
    let open = || {
        let db = (Medium::of(data_dir, 0).ok()?.open)(false).ok()?;
        about::About::read(&db).ok().filter(about::About::has_present_tables)
    };
    // The library panics at some pages that it cannot read.
    match catch_unwind(open) {
        Ok(Some(_)) => Ok(()),
        // Brings it up to date, or says what is wrong.
        _ => Store::open(data_dir, 0).map(drop),
    }
}

/// Writes a copy of the store in `data_dir`, as it is at this moment, to the new directory `to`. The node
/// may run and goes on writing. Without one the store must have been closed in order:
/// [`repair`] sees to that.
///
/// # Errors
/// [`StoreError::Open`] with the file that could not be read or written.
pub fn snapshot(data_dir: &Path, to: &Path) -> Result<(), StoreError> {
    let to = to.join(FILE);
    let file = create(&to).map_err(|error| StoreError::Open {
        path: to.display().to_string(),
        reason: error.to_string(),
    })?;
    snapshot_into(data_dir, file)
}

/// As [`snapshot`], into an empty file that is open for reading and writing.
///
/// # Errors
/// As [`snapshot`].
pub fn snapshot_into(data_dir: &Path, to: File) -> Result<(), StoreError> {
    let from = data_dir.join(FILE);
    let failed =
        |path: &Path, reason: String| StoreError::Open { path: path.display().to_string(), reason };
    // Before the tables: what has left these files by then is in them.
    let anchor = Anchor::read(data_dir);
    let ahead = wal::read(data_dir);
    let ahead = ahead.map_err(|error| failed(&data_dir.join(wal::FILE), error.to_string()))?;
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_concurrency_mode(ConcurrencyMode::SingleWriter);
    let store = builder.open_read_only(&from);
    let store = store.map_err(|error| failed(&from, error.to_string()))?;
    let read = store.begin_read().map_err(|error| failed(&from, error.to_string()))?;
    let copied = copy_tables(&read, to, NOT_BACKED_UP, |write| {
        about::set_place(write, Place::BACKUP)?;
        wal::apply(write, &wal::unapplied(&read, &ahead, anchor)?.0)
    });
    copied.map_err(|error| failed(&from, format!("cannot be copied: {error}")))
}

/// Writes the whole store to a new file, which has none of the old one's free pages and can take its place.
pub(super) fn rewrite(read: &ReadTransaction, to: &Path) -> Result<(), redb::Error> {
    let file = create(to)?;
    let place = Place::of(&file.metadata()?);
    copy_tables(read, file, &[], |write| about::set_place(write, place))
}

fn create(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(path)
}

/// Copies all tables but those `left_out` in one transaction, which ends with `finish`.
fn copy_tables(
    read: &ReadTransaction,
    to: File,
    left_out: &[&str],
    finish: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
) -> Result<(), redb::Error> {
    let copy = Database::builder()
        .set_cache_size(CACHE_BYTES)
        .create_with_backend(FileBackend::new(to)?)?;
    let write = copy.begin_write()?;
    let left = read.list_tables()?.map(|table| table.name().to_owned());
    let left = left.filter(|name| name != OBSOLETE && !left_out.contains(&name.as_str())).collect();
    let mut tables = TableCopier { read, write: &write, left };
    let subjects = [
        about::copy,
        log::copy,
        tree::copy,
        replay::copy,
        reputations::copy,
        proposals::copy,
        patterns::copy,
        preferences::copy,
        federation::copy,
        rows::copy,
    ];
    subjects.iter().try_for_each(|copy| copy(&mut tables))?;
    if let Some(name) = tables.left.first() {
        return Err(redb::Error::TableDoesNotExist(format!("{name} (in this version)")));
    }
    finish(&write)?;
    write.commit()?;
    Ok(copy.close()?)
}
