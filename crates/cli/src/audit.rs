//! `bizra audit`: verifies and prints the audit log of privileged calls, without a running node.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufReader, Write};
use std::path::{Path, PathBuf};

use bizra_proof::audit::{
    ANCHOR_NAME, AuditChainBounds, AuditChainError, AuditChainHead, AuditChainIntegrity,
    AuditRecord, FILE_NAME, LINE_BYTES_MAX, parse_archive_name, read_and_verify_records,
};
use bizra_proof::bytes;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use jiff::Timestamp;
use serde_json::{Value, json};

/// Paths of an audit log's files, oldest first, and the log's expected start and end for detecting truncation.
#[derive(Debug)]
struct AuditFiles {
    paths: Vec<PathBuf>,
    /// Expected start and end of the log, used to detect truncation; `None` for a standalone file.
    anchor: Option<AuditChainBounds>,
}

/// Result of verifying an audit log.
#[derive(Debug, Default)]
struct AuditVerificationReport {
    records: u64,
    first_seq: u64,
    head: Option<AuditChainHead>,
    /// Size in bytes of a partially written record at the end of the log.
    torn_bytes: u64,
    /// File, line number and description of the first problem.
    failure: Option<(PathBuf, u64, String)>,
}

/// Verifies the audit log in `data_dir`, or at `file` if given. Returns exit code 1 if the hash chain is broken.
///
/// # Errors
/// Fails if the files cannot be read or `out` cannot be written.
pub(super) fn verify(
    file: Option<&Path>,
    data_dir: &Path,
    out: &mut dyn Write,
    is_json: bool,
) -> Result<u8, CliError> {
    let files = match file {
        Some(file) if !file.is_dir() => AuditFiles::from_single_file(file)?,
        Some(dir) => AuditFiles::from_directory(dir)?,
        None => AuditFiles::from_directory(data_dir)?,
    };
    let spinner = Spinner::start("Verifying the audit log");
    let report = files.verify_records(&mut |_| {})?;
    drop(spinner);
    if is_json {
        write!(
            out,
            "{}",
            printable::format_terminal_safe_json(&report.to_json(files.anchor.is_some()), true)
        )?;
    } else {
        write!(out, "{}", report.to_text(files.anchor.is_some()))?;
    }
    Ok(u8::from(report.failure.is_some()))
}

/// Prints the last `limit` records of the audit log in `data_dir`.
///
/// # Errors
/// Same as [`verify`].
pub(super) fn print_last_records(
    limit: usize,
    data_dir: &Path,
    out: &mut dyn Write,
    is_json: bool,
) -> Result<u8, CliError> {
    let mut tail: VecDeque<AuditRecord> = VecDeque::new();
    let report = AuditFiles::from_directory(data_dir)?.verify_records(&mut |record| {
        if tail.len() == limit {
            tail.pop_front();
        }
        tail.push_back(record);
    })?;
    if is_json {
        let records: Vec<Value> = tail.iter().map(audit_record_to_json).collect();
        write!(
            out,
            "{}",
            printable::format_terminal_safe_json(&json!({ "records": records }), true)
        )?;
    } else {
        for record in &tail {
            let event = printable::escape_line(&record.event.to_string());
            writeln!(out, "{:>6}  {}  {event}", record.seq, format_time(record.at_ms))?;
        }
    }
    if let (Some(failure), false) = (&report.failure, is_json) {
        writeln!(out, "{}", format_hash_chain_error(failure))?;
    }
    Ok(u8::from(report.failure.is_some()))
}

impl AuditFiles {
    fn from_directory(dir: &Path) -> Result<Self, CliError> {
        let anchor = read_anchor_file(&dir.join(ANCHOR_NAME))?;
        let anchor_seq = anchor.map_or(0, |anchor| anchor.first.seq);
        let mut paths = Vec::new();
        for entry in std::fs::read_dir(dir).map_err(|error| file_read_error(dir, &error))? {
            let entry = entry.map_err(|error| file_read_error(dir, &error))?;
            // Skip archives that precede the anchor's start: rotation was about to delete them.
            let is_kept = |first_seq: u64| first_seq > anchor_seq;
            if entry.file_name().to_str().and_then(parse_archive_name).is_some_and(is_kept) {
                paths.push(entry.path());
            }
        }
        paths.sort();
        let current = dir.join(FILE_NAME);
        if current.try_exists().map_err(|error| file_read_error(&current, &error))?
            || paths.is_empty()
        {
            paths.push(current);
        }
        // Assume an anchor: without one, even an emptied log would pass as complete.
        Ok(Self { paths, anchor: Some(anchor.unwrap_or(AuditChainBounds::START)) })
    }

    /// Selects a single audit log file, such as an archive or a copy. Only the live file (`FILE_NAME`) is checked for
    /// truncation, using the separately stored position of the log's last record.
    fn from_single_file(path: &Path) -> Result<Self, CliError> {
        let mut anchor = None;
        if path.file_name().is_some_and(|name| name == FILE_NAME) {
            anchor = read_anchor_file(&path.with_file_name(ANCHOR_NAME))?;
        }
        Ok(Self { paths: vec![path.to_owned()], anchor })
    }

    fn verify_records(
        &self,
        visit: &mut dyn FnMut(AuditRecord),
    ) -> Result<AuditVerificationReport, CliError> {
        let expected_head = self.anchor.map_or(AuditChainHead::START, |anchor| anchor.last);
        let mut report = AuditVerificationReport::default();
        let mut head = match (self.anchor, self.paths.as_slice()) {
            (Some(anchor), paths) if paths.len() > 1 || anchor.first == AuditChainHead::START => {
                anchor.first
            }
            (_, paths) => read_hash_chain_start(paths.first().map(PathBuf::as_path))?,
        };
        report.first_seq = head.seq + 1;
        for (index, path) in self.paths.iter().enumerate() {
            let file = File::open(path).map_err(|error| file_read_error(path, &error))?;
            let length = file.metadata().map_err(|error| file_read_error(path, &error))?.len();
            let mut reader = BufReader::new(file);
            let records_before = report.records;
            let integrity =
                read_and_verify_records(&mut reader, &mut head, expected_head, &mut |record| {
                    report.records += 1;
                    visit(record);
                });
            let is_last = index + 1 == self.paths.len();
            let line = report.records - records_before + 1;
            let failure = match integrity.map_err(|error| file_read_error(path, &error))? {
                AuditChainIntegrity::Complete => None,
                AuditChainIntegrity::Torn { offset } if is_last => {
                    report.torn_bytes = length - offset;
                    None
                }
                AuditChainIntegrity::Torn { .. } => Some(AuditChainError::NotARecord.to_string()),
                AuditChainIntegrity::Broken { problem, .. } => Some(problem.to_string()),
            };
            if let Some(problem) = failure {
                report.failure = Some((path.clone(), line, problem));
                break;
            }
            if is_last && head.seq < expected_head.seq {
                let problem =
                    format!("log is truncated: expected records up to {}", expected_head.seq);
                report.failure = Some((path.clone(), line, problem));
            }
        }
        // Without a recorded last position, truncation of a non-empty log cannot be ruled out.
        if report.failure.is_none()
            && report.records > 0
            && expected_head == AuditChainHead::START
            && self.anchor.is_some()
            && let Some(path) = self.paths.last()
        {
            let problem = "anchor file is missing, so the log may be truncated".to_owned();
            report.failure = Some((path.with_file_name(ANCHOR_NAME), 1, problem));
        }
        report.head = Some(head);
        Ok(report)
    }
}

impl AuditVerificationReport {
    fn to_json(&self, was_truncation_checked: bool) -> Value {
        let (file, line, problem) = match &self.failure {
            Some((file, line, problem)) => {
                (json!(file.display().to_string()), json!(line), json!(problem))
            }
            None => (Value::Null, Value::Null, Value::Null),
        };
        let head = self.head.unwrap_or(AuditChainHead::START);
        json!({
            "valid": self.failure.is_none(),
            "records": self.records,
            "first": self.first_seq,
            "last": head.seq,
            "hash": bytes::to_hex(&head.hash),
            "end_known": was_truncation_checked,
            "unfinished_bytes": self.torn_bytes,
            "file": file,
            "line": line,
            "problem": problem,
        })
    }

    fn to_text(&self, was_truncation_checked: bool) -> String {
        let head = self.head.unwrap_or(AuditChainHead::START);
        let mut text = match (&self.failure, self.records) {
            (Some(failure), _) => format!("{}\n", format_hash_chain_error(failure)),
            (None, 0) => "valid: no records\n".to_owned(),
            (None, _) => format!(
                "valid: records {} to {}, last hash {}\n",
                self.first_seq,
                head.seq,
                bytes::to_hex(&head.hash)
            ),
        };
        if self.torn_bytes > 0 {
            text.push_str(&format!(
                "{} trailing bytes of an incomplete record, which was never acknowledged\n",
                self.torn_bytes
            ));
        }
        if !was_truncation_checked {
            text.push_str("records before and after this file were not checked\n");
        }
        text
    }
}

fn format_hash_chain_error((file, line, problem): &(PathBuf, u64, String)) -> String {
    printable::escape_line(&format!("broken: {}:{line}: {problem}", file.display()))
}

fn audit_record_to_json(record: &AuditRecord) -> Value {
    let mut value = record.event.to_json();
    value["seq"] = json!(record.seq);
    value["at"] = json!(format_time(record.at_ms));
    value["hash"] = json!(record.hash.to_hex());
    value
}

fn format_time(at_ms: i64) -> String {
    Timestamp::from_millisecond(at_ms).map_or_else(|_| at_ms.to_string(), |at| at.to_string())
}

/// Returns the starting point for verifying an audit file's hash chain: the previous sequence number and hash, as
/// stated in the file's first record.
fn read_hash_chain_start(path: Option<&Path>) -> Result<AuditChainHead, CliError> {
    use std::io::{BufRead, Read};
    let Some(path) = path else { return Ok(AuditChainHead::START) };
    let file = File::open(path).map_err(|error| file_read_error(path, &error))?;
    let mut line = Vec::new();
    let result = BufReader::new(file.take(LINE_BYTES_MAX as u64)).read_until(b'\n', &mut line);
    result.map_err(|error| file_read_error(path, &error))?;
    let first = line.strip_suffix(b"\n").map(AuditRecord::parse);
    // A malformed first line is reported later, when the whole file is read.
    Ok(first.and_then(Result::ok).map_or(AuditChainHead::START, |record| record.previous_head()))
}

fn read_anchor_file(path: &Path) -> Result<Option<AuditChainBounds>, CliError> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(AuditChainBounds::from_bytes(&bytes)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_read_error(path, &error)),
    }
}

fn file_read_error(path: &Path, error: &std::io::Error) -> CliError {
    CliError::Usage(format!("{}: {error}", path.display()))
}
