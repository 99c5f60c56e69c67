//! Data of the saved KV cache states: anonymous files in memory, and files in one private directory.
//!
//! Engines read and write states themselves, by a file name in that directory. For a state in memory the name is a
//! symbolic link to a memfd of this process, so its contents never reach the disk and vanish with the process. All
//! functions block.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Seek};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bizra_gateway::{Conversation, SavedState, StateId, StorageTier};
use serde::{Deserialize, Serialize};

/// Name of the directory in the data directory.
pub const DIR_NAME: &str = "prompt-cache";

/// Whether this system can hold states in memory.
pub const HAS_MEMORY_TIER: bool = cfg!(target_os = "linux");

/// File with the number of bytes that were written on the day of its modification time.
const WRITTEN_FILE: &str = "written";

/// Extensions of a state's files: what the engine wrote, its [`StateRecord`], and the link to one in memory.
const DATA: &str = "kv";
const RECORD: &str = "json";
const LINK: &str = "link";

/// Description of a state on disk. It is written last, and its modification time is that of the state's last use.
#[derive(Deserialize, Serialize)]
struct StateRecord {
    format: String,
    account: String,
    tokens: Vec<u32>,
    size: usize,
    /// BLAKE3 of the data, in hex. An engine would load a damaged file, and answer wrongly.
    checksum: String,
}

/// Files that an earlier process left in the directory.
#[derive(Debug, Default)]
pub struct StoredStates {
    /// The states, the least recently used first.
    pub states: Vec<SavedState>,
    /// Bytes that were written on the current UTC day.
    pub written_bytes: u64,
}

/// Store of the saved states. The scheduler has their index, and decides what is kept.
#[derive(Debug)]
pub struct StateStore {
    dir: PathBuf,
    in_memory: BTreeMap<StateId, File>,
    /// States whose deletion has failed.
    undeleted: BTreeSet<StateId>,
}

impl StateStore {
    /// Opens or creates the store in `dir`, with mode 0700, and deletes what is not a complete state.
    ///
    /// # Errors
    /// If the directory cannot be created or read.
    pub fn open(dir: PathBuf) -> io::Result<(Self, StoredStates)> {
        let mut store = Self { dir, in_memory: BTreeMap::new(), undeleted: BTreeSet::new() };
        let mut states = BTreeMap::new();
        for entry in fs::read_dir(store.create_dir()?)? {
            let path = entry?.path();
            let Some(id) = path.file_stem().and_then(|it| it.to_str()?.parse().ok()) else {
                continue;
            };
            let state = states.entry(id).or_insert_with(|| store.read_state(StateId(id)).ok());
            let is_leftover = state.is_none() || path.extension().is_some_and(|it| it == LINK);
            if is_leftover && remove_if_exists(&path).is_err() {
                store.undeleted.insert(StateId(id));
            }
        }
        let mut states: Vec<_> = states.into_values().flatten().collect();
        states.sort_by_key(|it| it.used_ms);
        let written = store.dir.join(WRITTEN_FILE);
        let day = |ms: i64| ms / 86_400_000;
        let is_of_today =
            modified_ms(&written).is_ok_and(|it| day(it) >= day(bizra_os::clock::now_ms()));
        let written = fs::read_to_string(written).ok().filter(|_| is_of_today);
        let written_bytes = written.and_then(|it| it.parse().ok()).unwrap_or(0);
        Ok((store, StoredStates { states, written_bytes }))
    }

    /// Returns the directory, after creating it if necessary. People delete caches to free space.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn create_dir(&self) -> io::Result<PathBuf> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        Ok(self.dir.clone())
    }

    fn path(&self, id: StateId, extension: &str) -> PathBuf {
        self.dir.join(file_name(id, extension))
    }

    fn read_record(&self, id: StateId) -> io::Result<StateRecord> {
        Ok(serde_json::from_slice(&fs::read(self.path(id, RECORD))?)?)
    }

    fn read_state(&self, id: StateId) -> io::Result<SavedState> {
        let StateRecord { format, account, tokens, size, .. } = self.read_record(id)?;
        let (account, tokens) = (account.into(), tokens.into());
        Ok(SavedState {
            id,
            format: format.into(),
            conversation: Conversation { account, tokens, size, may_persist: true },
            bytes: fs::metadata(self.path(id, DATA))?.len(),
            tier: StorageTier::Disk,
            used_ms: modified_ms(&self.path(id, RECORD))?,
        })
    }

    /// Creates an empty state, and returns the file name under which an engine can write it.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn create(&mut self, state: &SavedState) -> io::Result<String> {
        if state.tier == StorageTier::Disk {
            self.create_file(state.id, DATA)?;
            return Ok(file_name(state.id, DATA));
        }
        self.in_memory.insert(state.id, create_memory_file()?);
        self.verify(state.id)
    }

    fn create_file(&self, id: StateId, extension: &str) -> io::Result<File> {
        self.create_dir()?;
        OpenOptions::new().write(true).create_new(true).mode(0o600).open(self.path(id, extension))
    }

    /// Completes a state of `tokens` tokens that an engine has written, and returns its size in bytes.
    ///
    /// # Errors
    /// If it is empty, or its record cannot be written.
    pub fn commit(&mut self, state: &SavedState, tokens: usize) -> io::Result<u64> {
        let bytes = match self.in_memory.get(&state.id) {
            Some(file) => file.metadata()?.len(),
            None => self.write_record(state, tokens)?,
        };
        if bytes == 0 { Err(io::Error::other("the engine wrote nothing")) } else { Ok(bytes) }
    }

    /// Writes no `fsync`: after a power failure the checksum tells whether the data is complete.
    fn write_record(&self, state: &SavedState, size: usize) -> io::Result<u64> {
        let Conversation { account, tokens, .. } = &state.conversation;
        let (checksum, bytes) = self.checksum(state.id)?;
        let (format, account) = (state.format.to_string(), account.to_string());
        let record = StateRecord { format, account, tokens: tokens.to_vec(), size, checksum };
        let mut file = self.create_file(state.id, RECORD)?;
        io::Write::write_all(&mut file, &serde_json::to_vec(&record)?)?;
        file.set_modified(UNIX_EPOCH + Duration::from_millis(state.used_ms.unsigned_abs()))?;
        Ok(bytes)
    }

    fn checksum(&self, id: StateId) -> io::Result<(String, u64)> {
        let mut hasher = blake3::Hasher::new();
        hasher.update_reader(File::open(self.path(id, DATA))?)?;
        Ok((hasher.finalize().to_hex().to_string(), hasher.count()))
    }

    /// Returns the file name under which an engine can read a state.
    ///
    /// # Errors
    /// If the state is missing or damaged.
    pub fn verify(&self, id: StateId) -> io::Result<String> {
        if let Some(file) = self.in_memory.get(&id) {
            let link = self.create_dir()?.join(file_name(id, LINK));
            remove_if_exists(&link)?;
            symlink(format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd()), link)?;
            return Ok(file_name(id, LINK));
        }
        if self.read_record(id)?.checksum != self.checksum(id)?.0 {
            return Err(io::Error::other("the file is damaged"));
        }
        // Only the order of eviction depends on it.
        let _ = File::open(self.path(id, RECORD)).and_then(|it| it.set_modified(SystemTime::now()));
        Ok(file_name(id, DATA))
    }

    /// Moves a state from memory to disk.
    ///
    /// # Errors
    /// If it is not in memory, or cannot be written.
    pub fn spill(&mut self, state: &SavedState) -> io::Result<()> {
        let mut source = self.take_from_memory(state.id)?.ok_or(io::ErrorKind::NotFound)?;
        source.rewind()?;
        io::copy(&mut source, &mut self.create_file(state.id, DATA)?)?;
        self.write_record(state, state.conversation.size).map(drop)
    }

    /// Removes the link before its descriptor can be closed, and its number given to another file.
    fn take_from_memory(&mut self, id: StateId) -> io::Result<Option<File>> {
        remove_if_exists(&self.path(id, LINK))?;
        Ok(self.in_memory.remove(&id))
    }

    /// Deletes whatever there is of these states, and of those whose deletion has failed before.
    ///
    /// # Errors
    /// If a file cannot be removed.
    pub fn delete(&mut self, ids: &[StateId]) -> io::Result<()> {
        let mut result = Ok(());
        for id in std::mem::take(&mut self.undeleted).into_iter().chain(ids.iter().copied()) {
            let removed = self.take_from_memory(id).and_then(|_| {
                [DATA, RECORD].into_iter().try_for_each(|it| remove_if_exists(&self.path(id, it)))
            });
            self.undeleted.extend(removed.is_err().then_some(id));
            result = result.and(removed);
        }
        result
    }

    /// Records the bytes written today, so that a restart does not renew the daily limit.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn record_written_bytes(&self, bytes: u64) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(self.dir.join(WRITTEN_FILE))?;
        io::Write::write_all(&mut file, bytes.to_string().as_bytes())
    }
}

impl Drop for StateStore {
    fn drop(&mut self) {
        for id in self.in_memory.keys() {
            // The next `open` removes what is left.
            let _ = fs::remove_file(self.path(*id, LINK));
        }
    }
}

fn file_name(id: StateId, extension: &str) -> String {
    format!("{}.{extension}", id.0)
}

fn modified_ms(path: &Path) -> io::Result<i64> {
    let since_epoch =
        fs::metadata(path)?.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(target_os = "linux")]
fn create_memory_file() -> io::Result<File> {
    Ok(rustix::fs::memfd_create(DIR_NAME, rustix::fs::MemfdFlags::CLOEXEC)?.into())
}

#[cfg(not(target_os = "linux"))]
fn create_memory_file() -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}
