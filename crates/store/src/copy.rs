//! Copies a store while its node writes to it. A copy of the file itself would be torn.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::panic::catch_unwind;
use std::path::Path;

use redb::backends::FileBackend;
use redb::{
    ConcurrencyMode, Database, Key, ReadTransaction, ReadableDatabase, ReadableTable,
    TableDefinition, TableHandle, Value, WriteTransaction,
};

use super::{
    CACHE_BYTES, FILE, Medium, Store, StoreError, about, log, patterns, preferences, proposals,
    replay, reputations, rows, tree, unless_absent, wal,
};

/// Tables that no copy has: one of earlier versions that nobody reads, and the membership in a federation, with
/// whose transport key the copy and the original would be one machine to the others.
const LEFT_OUT: [&str; 3] = ["pattern_observations", "federation", "chain"];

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
        self.left.retain(|name| name != table.name());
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
    let (from, to) = (data_dir.join(FILE), to.join(FILE));
    let failed =
        |path: &Path, reason: String| StoreError::Open { path: path.display().to_string(), reason };
    // Before the tables: what has left this file by then is in them.
    let ahead = wal::read(data_dir);
    let ahead = ahead.map_err(|error| failed(&data_dir.join(wal::FILE), error.to_string()))?;
    let mut builder = Database::builder();
    builder.set_cache_size(CACHE_BYTES).set_concurrency_mode(ConcurrencyMode::SingleWriter);
    let store = builder.open_read_only(&from);
    let store = store.map_err(|error| failed(&from, error.to_string()))?;
    let read = store.begin_read().map_err(|error| failed(&from, error.to_string()))?;
    let write = || -> Result<(), redb::Error> {
        let file =
            OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&to)?;
        let copy = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create_with_backend(FileBackend::new(file)?)?;
        let write = copy.begin_write()?;
        let left = read.list_tables()?.map(|table| table.name().to_owned());
        let left = left.filter(|name| !LEFT_OUT.contains(&name.as_str())).collect();
        let mut tables = TableCopier { read: &read, write: &write, left };
        about::copy(&mut tables)?;
        log::copy(&mut tables)?;
        tree::copy(&mut tables)?;
        replay::copy(&mut tables)?;
        reputations::copy(&mut tables)?;
        proposals::copy(&mut tables)?;
        patterns::copy(&mut tables)?;
        preferences::copy(&mut tables)?;
        rows::copy(&mut tables)?;
        if let Some(name) = tables.left.first() {
            return Err(redb::Error::TableDoesNotExist(format!("{name} (in this version)")));
        }
        wal::apply(&write, &wal::unapplied(&read, &ahead)?)?;
        write.commit()?;
        Ok(copy.close()?)
    };
    write().map_err(|error| failed(&to, error.to_string()))
}
