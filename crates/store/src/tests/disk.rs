//! In-memory disk with fault injection: lost unsynced data, I/O errors and torn writes.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use redb::{Database, StorageBackend};

use super::super::{DatabaseFileFingerprint, HEADER_BYTES, Store, StoreIoBackend};

/// Atomic write unit in bytes.
const SECTOR_BYTES: usize = 512;

/// Crash images recorded per flush.
const CRASH_IMAGES_PER_FLUSH: u64 = 8;

/// The tables and the write-ahead log.
type Files = [Vec<u8>; 2];
const TABLES: usize = 0;
const WAL: usize = 1;

#[derive(Clone, Debug, Default)]
pub(super) struct SimulatedDisk {
    written: Arc<Mutex<Files>>,
    flushed: Arc<Mutex<Files>>,
    /// Number of operations that still succeed while `injects_failures` is set.
    ops_before_failure: Arc<AtomicI64>,
    injects_failures: Arc<AtomicBool>,
    is_full: Arc<AtomicBool>,
    records_crash_images: Arc<AtomicBool>,
    crash_images: Arc<Mutex<Vec<Files>>>,
    rng_state: Arc<AtomicU64>,
    was_repaired: Arc<AtomicBool>,
    free_bytes: Arc<AtomicU64>,
    /// Simulated wall clock; 0 selects the system clock.
    clock_ms: Arc<AtomicI64>,
}

impl SimulatedDisk {
    pub(super) fn open(&self) -> Store {
        self.open_with_free_bytes_min(0)
    }

    pub(super) fn open_with_free_bytes_min(&self, free_bytes_min: u64) -> Store {
        self.try_open(free_bytes_min).unwrap()
    }

    pub(super) fn try_open(&self, free_bytes_min: u64) -> Result<Store, String> {
        let (disk, probe_disk, free) = (self.clone(), self.clone(), Arc::clone(&self.free_bytes));
        let (fingerprint_disk, clock_disk) = (self.clone(), self.clone());
        let (wal_reader, wal_writer) = (self.clone(), self.clone());
        let open = move |check_integrity| {
            let repaired = Arc::clone(&disk.was_repaired);
            let opened = Database::builder()
                .set_repair_callback(move |_| repaired.store(true, Ordering::SeqCst))
                .set_check_integrity_on_open(check_integrity)
                .create_with_backend(disk.clone());
            opened.map_err(|error| error.to_string())
        };
        let backend = StoreIoBackend {
            open: Box::new(open),
            read_wal: Box::new(move || Ok(wal_reader.written.lock().unwrap()[WAL].clone())),
            write_wal: Box::new(move |offset, bytes| {
                wal_writer.write_to(WAL, offset, bytes)?;
                wal_writer.flush(WAL)
            }),
            probe: Box::new(move || match probe_disk.is_full.load(Ordering::SeqCst) {
                true => Err(std::io::ErrorKind::StorageFull.into()),
                false => probe_disk.fail_if_due(),
            }),
            free_bytes: Box::new(move || Some(free.load(Ordering::SeqCst))),
            free_bytes_min,
            read_fingerprint: Box::new(move || {
                let (mut header, written) =
                    ([0; HEADER_BYTES], fingerprint_disk.written.lock().unwrap());
                header.copy_from_slice(&written[TABLES][..HEADER_BYTES]);
                Ok(DatabaseFileFingerprint { header, is_same_file: true })
            }),
            now_ms: Box::new(move || match clock_disk.clock_ms.load(Ordering::SeqCst) {
                0 => bizra_os::clock::now_ms(),
                clock_ms => clock_ms,
            }),
            file_identity: None,
            data_dir: None,
        };
        Store::start(backend)
    }

    pub(super) fn was_repaired(&self) -> bool {
        self.was_repaired.load(Ordering::SeqCst)
    }

    pub(super) fn set_free_bytes(&self, bytes: u64) {
        self.free_bytes.store(bytes, Ordering::SeqCst);
    }

    /// Simulates a full disk, which rejects new files but allows overwrites.
    pub(super) fn set_full(&self, is_full: bool) {
        self.is_full.store(is_full, Ordering::SeqCst);
        self.set_free_bytes(if is_full { 0 } else { u64::MAX });
    }

    pub(super) fn set_clock(&self, clock_ms: i64) {
        self.clock_ms.store(clock_ms, Ordering::SeqCst);
    }

    /// Every operation after the next `count` fails.
    pub(super) fn fail_after(&self, count: i64) {
        self.ops_before_failure.store(count, Ordering::SeqCst);
        self.injects_failures.store(true, Ordering::SeqCst);
    }

    pub(super) fn recover(&self) {
        self.injects_failures.store(false, Ordering::SeqCst);
    }

    fn fail_if_due(&self) -> Result<(), std::io::Error> {
        let is_failure_due = || self.ops_before_failure.fetch_sub(1, Ordering::SeqCst) <= 0;
        if self.injects_failures.load(Ordering::SeqCst) && is_failure_due() {
            return Err(std::io::Error::other("no space left on device"));
        }
        Ok(())
    }

    fn from_files(files: Files) -> Self {
        let disk = Self::default();
        disk.written.lock().unwrap().clone_from(&files);
        *disk.flushed.lock().unwrap() = files;
        disk
    }

    /// Returns the disk's state after a power failure.
    pub(super) fn after_power_cut(&self) -> Self {
        Self::from_files(self.flushed.lock().unwrap().clone())
    }

    pub(super) fn record_crash_images(&self, is_enabled: bool) {
        self.records_crash_images.store(is_enabled, Ordering::SeqCst);
    }

    /// Returns the crash images: possible states after a power failure during a flush.
    pub(super) fn take_crash_images(&self) -> Vec<Self> {
        std::mem::take(&mut *self.crash_images.lock().unwrap())
            .into_iter()
            .map(Self::from_files)
            .collect()
    }

    fn write_to(&self, file: usize, offset: u64, data: &[u8]) -> Result<(), std::io::Error> {
        self.fail_if_due()?;
        let (file, start) = (&mut self.written.lock().unwrap()[file], offset as usize);
        file.resize(file.len().max(start + data.len()), 0);
        file[start..start + data.len()].copy_from_slice(data);
        Ok(())
    }

    fn flush(&self, file: usize) -> Result<(), std::io::Error> {
        self.fail_if_due()?;
        let (written, mut flushed) = (self.written.lock().unwrap(), self.flushed.lock().unwrap());
        if self.records_crash_images.load(Ordering::SeqCst) {
            self.capture_crash_images(&written, &flushed);
        }
        flushed[file].clone_from(&written[file]);
        Ok(())
    }

    /// Records crash images in which each unsynced sector is randomly persisted or lost.
    fn capture_crash_images(&self, written: &Files, flushed: &Files) {
        for _ in 0..CRASH_IMAGES_PER_FLUSH {
            let mut images = flushed.clone();
            for (written, image) in written.iter().zip(&mut images) {
                image.resize(written.len(), 0);
                for (new, old) in written.chunks(SECTOR_BYTES).zip(image.chunks_mut(SECTOR_BYTES)) {
                    if new != old && self.random_bool() {
                        old.copy_from_slice(new);
                    }
                }
            }
            self.crash_images.lock().unwrap().push(images);
        }
    }

    /// Deterministic coin flip (`SplitMix64`).
    fn random_bool(&self) -> bool {
        let seed = self.rng_state.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::SeqCst);
        let mixed = (seed ^ (seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed >> 33) & 1 == 1
    }
}

impl StorageBackend for SimulatedDisk {
    fn len(&self) -> Result<u64, std::io::Error> {
        Ok(self.written.lock().unwrap()[TABLES].len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), std::io::Error> {
        let start = offset as usize;
        out.copy_from_slice(&self.written.lock().unwrap()[TABLES][start..start + out.len()]);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), std::io::Error> {
        self.fail_if_due()?;
        self.written.lock().unwrap()[TABLES].resize(len as usize, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), std::io::Error> {
        self.flush(TABLES)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), std::io::Error> {
        self.write_to(TABLES, offset, data)
    }
}
