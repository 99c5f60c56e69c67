//! Opening, reading, writing and rotating the audit files.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bizra_proof::audit::{
    ANCHOR_NAME, AuditChainBounds, AuditChainError, AuditChainHead, AuditChainIntegrity,
    AuditEvent, AuditRecord, FILE_NAME, LINE_BYTES_MAX, archive_name, parse_archive_name,
    read_and_verify_records,
};
use rustix::fs::OFlags;

use super::{AuditError, AuditLogRotationLimits};

/// Active audit file and the head of the hash chain.
#[derive(Debug)]
pub(super) struct AuditFile {
    dir: PathBuf,
    limits: AuditLogRotationLimits,
    now_ms: fn() -> i64,
    file: File,
    anchor_file: File,
    anchor: AuditChainBounds,
    /// Expected file length; any other length means an external write.
    expected_len: u64,
    /// Sequence number of the file's first record, or of the next record if the file is empty.
    first_seq: u64,
}

impl AuditFile {
    /// Opens or creates the audit log's files in `dir`. A partially written last record is cut off, and that is
    /// recorded in the log.
    pub(super) fn open(
        dir: &Path,
        limits: AuditLogRotationLimits,
        now_ms: fn() -> i64,
    ) -> Result<Self, AuditError> {
        let anchor = match read_chain_bounds_file(dir)? {
            Some(anchor) => anchor,
            None if has_records(dir)? => {
                return Err(AuditError::AnchorMissing { path: dir.join(ANCHOR_NAME) });
            }
            None => AuditChainBounds::START,
        };
        Self::open_and_verify(dir, limits, now_ms, anchor)
    }

    /// Reopens the files after a failure and verifies them against the last acknowledged record.
    pub(super) fn reopen(&mut self) -> Result<(), AuditError> {
        *self = Self::open_and_verify(&self.dir.clone(), self.limits, self.now_ms, self.anchor)?;
        Ok(())
    }

    fn open_and_verify(
        dir: &Path,
        limits: AuditLogRotationLimits,
        now_ms: fn() -> i64,
        expected_bounds: AuditChainBounds,
    ) -> Result<Self, AuditError> {
        let path = dir.join(FILE_NAME);
        let io_error = |source| AuditError::Io { path: path.clone(), source };
        let is_new = !path.try_exists().map_err(io_error)?;
        remove_old_archives(dir, expected_bounds.first.seq)?;
        let mut head = archived_chain_head(dir, expected_bounds)?;
        let first_seq = head.seq + 1;
        if is_new && head.seq < expected_bounds.last.seq {
            return Err(AuditError::Truncated {
                path,
                found: head.seq,
                expected: expected_bounds.last.seq,
            });
        }
        let file = open_owner_only_file(&path, true).map_err(io_error)?;
        let mut reader = BufReader::new(file.try_clone().map_err(io_error)?);
        let integrity =
            read_and_verify_records(&mut reader, &mut head, expected_bounds.last, &mut |_| {})
                .map_err(io_error)?;
        let length = file.metadata().map_err(io_error)?.len();
        let valid_len = match integrity {
            AuditChainIntegrity::Complete => length,
            AuditChainIntegrity::Torn { offset } | AuditChainIntegrity::Broken { offset, .. }
                if head.seq >= expected_bounds.last.seq =>
            {
                offset
            }
            AuditChainIntegrity::Torn { .. } => {
                return Err(AuditError::Truncated {
                    path,
                    found: head.seq,
                    expected: expected_bounds.last.seq,
                });
            }
            AuditChainIntegrity::Broken { line, problem, .. } => {
                return Err(AuditError::Damaged { path, line, problem });
            }
        };
        if head.seq < expected_bounds.last.seq {
            return Err(AuditError::Truncated {
                path,
                found: head.seq,
                expected: expected_bounds.last.seq,
            });
        }
        let anchor_path = dir.join(ANCHOR_NAME);
        let anchor_file = open_owner_only_file(&anchor_path, false)
            .map_err(|source| AuditError::Io { path: anchor_path, source })?;
        let anchor = AuditChainBounds { first: expected_bounds.first, last: head };
        let mut log = Self {
            dir: dir.to_owned(),
            limits,
            now_ms,
            file,
            anchor_file,
            anchor,
            expected_len: valid_len,
            first_seq,
        };
        if valid_len < length {
            log.file.set_len(valid_len).and_then(|()| log.file.sync_all()).map_err(io_error)?;
            log.append(&[AuditEvent::Truncated { bytes: length - valid_len }])?;
        } else if is_new {
            log.write_chain_bounds_file()?;
            log.anchor_file.sync_all().and_then(|()| log.file.sync_all()).map_err(io_error)?;
            sync_dir(dir).map_err(io_error)?;
        }
        log.write_chain_bounds_file()?;
        Ok(log)
    }

    /// Appends `events` in order and returns the first sequence number once all are durable.
    pub(super) fn append(&mut self, events: &[AuditEvent]) -> Result<u64, AuditError> {
        let at_ms = (self.now_ms)();
        let first_seq = self.anchor.last.seq + 1;
        let mut head = self.anchor.last;
        let lines: Vec<u8> =
            events.iter().flat_map(|event| head.append_record(event, at_ms)).collect();
        if self.expected_len > 0
            && self.expected_len + lines.len() as u64 > self.limits.file_bytes_max
        {
            self.rotate()?;
        }
        let path = self.dir.join(FILE_NAME);
        let io_error = |source| AuditError::Io { path: path.clone(), source };
        let metadata = self.file.metadata().map_err(io_error)?;
        if metadata.nlink() == 0 || metadata.len() != self.expected_len {
            return Err(AuditError::ModifiedExternally { path });
        }
        self.file.write_all(&lines).and_then(|()| self.file.sync_data()).map_err(io_error)?;
        self.expected_len += lines.len() as u64;
        self.anchor.last = head;
        self.write_chain_bounds_file()?;
        Ok(first_seq)
    }

    /// Saves the first and last position of the audit log to `audit.head`, so that removed records can be detected.
    ///
    /// No fsync is needed: the records are written first, so an outdated `audit.head` is still valid.
    fn write_chain_bounds_file(&self) -> Result<(), AuditError> {
        self.anchor_file
            .write_all_at(&self.anchor.to_bytes(), 0)
            .map_err(|source| AuditError::Io { path: self.dir.join(ANCHOR_NAME), source })
    }

    /// Archives the active audit log file and starts a new one. A crash after any step leaves the files as one valid hash chain.
    fn rotate(&mut self) -> Result<(), AuditError> {
        let path = self.dir.join(FILE_NAME);
        let io_error = |source| AuditError::Io { path: path.clone(), source };
        fs::rename(&path, self.dir.join(archive_name(self.first_seq))).map_err(io_error)?;
        self.file = open_owner_only_file(&path, true).map_err(io_error)?;
        (self.expected_len, self.first_seq) = (0, self.anchor.last.seq + 1);
        sync_dir(&self.dir).map_err(io_error)?;
        let archives = list_archives(&self.dir)?;
        let surplus = archives.len().saturating_sub(self.limits.archives_max);
        if let Some((_, oldest_kept)) = archives.get(surplus).filter(|_| surplus > 0) {
            self.anchor.first = first_record(oldest_kept)?.previous_head();
        } else if surplus > 0 {
            self.anchor.first = self.anchor.last;
        }
        if surplus > 0 {
            self.write_chain_bounds_file()?;
            self.anchor_file.sync_all().map_err(io_error)?;
            remove_old_archives(&self.dir, self.anchor.first.seq)?;
        }
        Ok(())
    }
}

/// Returns the sequence number and hash of the last audit record before the current log file, from which verification
/// of that file starts.
fn archived_chain_head(
    dir: &Path,
    chain_bounds: AuditChainBounds,
) -> Result<AuditChainHead, AuditError> {
    let path = dir.join(FILE_NAME);
    let newest_archive = list_archives(dir)?.pop();
    if newest_archive.is_some() && path.try_exists().unwrap_or(true) {
        match first_record(&path) {
            Ok(record) => return Ok(record.previous_head()),
            // Empty, torn in its first record, or corrupt; the full read reports which.
            Err(AuditError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    // The chain continues from the newest archive.
    let Some((_, newest_archive)) = newest_archive else { return Ok(chain_bounds.first) };
    let io_error = |source| AuditError::Io { path: newest_archive.clone(), source };
    let mut head = first_record(&newest_archive)?.previous_head();
    let mut reader = BufReader::new(File::open(&newest_archive).map_err(io_error)?);
    match read_and_verify_records(&mut reader, &mut head, chain_bounds.last, &mut |_| {})
        .map_err(io_error)?
    {
        AuditChainIntegrity::Complete => Ok(head),
        AuditChainIntegrity::Torn { .. } => Err(AuditError::Truncated {
            path: newest_archive,
            found: head.seq,
            expected: chain_bounds.last.seq,
        }),
        AuditChainIntegrity::Broken { line, problem, .. } => {
            Err(AuditError::Damaged { path: newest_archive, line, problem })
        }
    }
}

fn first_record(path: &Path) -> Result<AuditRecord, AuditError> {
    let io_error = |source| AuditError::Io { path: path.to_owned(), source };
    let mut line = Vec::new();
    let file = File::open(path).map_err(io_error)?.take(LINE_BYTES_MAX as u64);
    BufReader::new(file).read_until(b'\n', &mut line).map_err(io_error)?;
    let line = line.strip_suffix(b"\n").unwrap_or_default();
    AuditRecord::parse(line).map_err(|problem| AuditError::Damaged {
        path: path.to_owned(),
        line: 1,
        problem,
    })
}

/// Lists the archived audit log files, oldest first, each with the sequence number of its first record.
fn list_archives(dir: &Path) -> Result<Vec<(u64, PathBuf)>, AuditError> {
    let io_error = |source| AuditError::Io { path: dir.to_owned(), source };
    let mut archives = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error)? {
        let entry = entry.map_err(io_error)?;
        if let Some(first_seq) = entry.file_name().to_str().and_then(parse_archive_name) {
            archives.push((first_seq, entry.path()));
        }
    }
    archives.sort();
    Ok(archives)
}

/// Deletes the archived audit log files whose first record's sequence number is at most `retention_start_seq`.
fn remove_old_archives(dir: &Path, retention_start_seq: u64) -> Result<(), AuditError> {
    for (_, path) in
        list_archives(dir)?.into_iter().filter(|(first_seq, _)| *first_seq <= retention_start_seq)
    {
        fs::remove_file(&path).map_err(|source| AuditError::Io { path, source })?;
    }
    Ok(())
}

fn has_records(dir: &Path) -> Result<bool, AuditError> {
    let path = dir.join(FILE_NAME);
    match fs::metadata(&path) {
        Ok(metadata) if metadata.len() > 0 => Ok(true),
        Ok(_) => Ok(!list_archives(dir)?.is_empty()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Ok(!list_archives(dir)?.is_empty())
        }
        Err(source) => Err(AuditError::Io { path, source }),
    }
}

fn read_chain_bounds_file(dir: &Path) -> Result<Option<AuditChainBounds>, AuditError> {
    let path = dir.join(ANCHOR_NAME);
    match fs::read(&path) {
        // A crash came between creating the file and writing it.
        Ok(bytes) if bytes.is_empty() => Ok(None),
        Ok(bytes) => match AuditChainBounds::from_bytes(&bytes) {
            Some(anchor) => Ok(Some(anchor)),
            None => {
                let problem = AuditChainError::NotARecord;
                Err(AuditError::Damaged { path, line: 1, problem })
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(AuditError::Io { path, source }),
    }
}

/// Opens or creates a file with mode 0600, without following a symlink.
fn open_owner_only_file(path: &Path, should_append: bool) -> io::Result<File> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .append(should_append)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .custom_flags(OFlags::NOFOLLOW.bits().cast_signed())
        .open(path)
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir).and_then(|dir| dir.sync_all())
}
