//! Audit log: a tamper-evident hash chain of authorized privileged calls.
//!
//! A record is one line of canonical JSON. It holds the previous record's hash and its own, which covers all its other
//! fields, so changing, removing, inserting or moving a record breaks the chain at that point. The [`AuditChainBounds`], stored
//! next to the records, detects truncation at the end.

use std::fmt;
use std::io::{self, BufRead, Read};

use serde_json::{Map, Value, json};

use crate::digest::Digest;
use crate::{bytes, json as strict};

/// Name of the active audit log file in the data directory.
pub const FILE_NAME: &str = "audit.log";
/// Name of the file that records the audit log's first and last position, so that truncation is detected.
pub const ANCHOR_NAME: &str = "audit.head";
/// Name prefix of a rotated audit log file; followed by its first sequence number and `.log`.
pub const ARCHIVE_PREFIX: &str = "audit-";

/// Domain separation prefix for record hashes.
const DOMAIN: &[u8] = b"bizra-audit-v1:";

/// Maximum length in bytes of a valid line of the audit log. A typical record has about 350 bytes.
pub const LINE_BYTES_MAX: usize = 4096;

/// Size in bytes of the file that records the audit log's first and last position. Fixed, so that a single write
/// replaces it.
const ANCHOR_BYTES: usize = 256;

/// Name of the rotated audit log file whose first record has the sequence number `first_seq`. Names sort
/// chronologically.
pub fn archive_name(first_seq: u64) -> String {
    format!("{ARCHIVE_PREFIX}{first_seq:020}.log")
}

/// Parses the first sequence number from a rotated file's name; `None` for any other name.
pub fn parse_archive_name(name: &str) -> Option<u64> {
    let digits = name.strip_prefix(ARCHIVE_PREFIX)?.strip_suffix(".log")?;
    let is_number = digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().ok()).flatten()
}

/// Metadata of a privileged API call, as recorded in the audit log. Never includes a secret or a prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditedApiCall {
    /// Request id, which the records of the call and of its outcome have in common.
    pub request_id: String,
    /// The HTTP method.
    pub method: String,
    /// Path of the request, which names its target. Older records have the route pattern.
    pub route: String,
    /// Network location of the client: `loopback` (this machine), `relayed` (through a proxy) or `distant` (remote).
    pub peer: String,
    /// Client address without the port.
    pub address: String,
    /// `owner`, or the name of the caller's API key; empty in older records.
    pub caller: String,
}

/// Event in the audit log: an authorized API call, its outcome, or the truncation of a torn write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditEvent {
    /// A call was authorized and is about to take effect. An [`Outcome`](Self::Outcome) follows, unless the node
    /// stops first.
    Call(AuditedApiCall),
    /// A call has ended.
    Outcome {
        /// The call, as in its first record.
        call: AuditedApiCall,
        /// Fields of the request that say what was to change, as JSON text; may be empty or cut short.
        change: String,
        /// HTTP status, followed by the error code if the call failed.
        outcome: String,
    },
    /// An incomplete record, left by a crash or a full disk, was removed from the end of the log. Its write had never
    /// been acknowledged.
    Truncated {
        /// Number of bytes removed.
        bytes: u64,
    },
}

/// One record of the audit log: an event with its sequence number and its link in the hash chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditRecord {
    /// Sequence number, starting at 1.
    pub seq: u64,
    /// Creation time in Unix milliseconds.
    pub at_ms: i64,
    /// The recorded event.
    pub event: AuditEvent,
    /// Hash of the previous record.
    pub prev: Digest,
    /// Hash of this record.
    pub hash: Digest,
}

/// Sequence number and hash of the last record in the audit log's hash chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditChainHead {
    /// Sequence number; 0 for an empty chain.
    pub seq: u64,
    /// Record hash; all zeros for an empty chain.
    pub hash: [u8; 32],
}

/// First and last position of the audit log's hash chain, stored in a separate file to detect removed records. Written
/// after the records, so it is never ahead of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditChainBounds {
    /// Sequence number and hash of the record before the oldest retained one.
    pub first: AuditChainHead,
    /// Sequence number and hash of the last audit record that was on disk when the `audit.head` file was written.
    pub last: AuditChainHead,
}

/// Reason why a line of the audit log fails hash chain verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuditChainError {
    /// The line is not a record in canonical form.
    #[error("not a valid audit record")]
    NotARecord,
    /// The hash does not match the record's content.
    #[error("the record was modified: hash mismatch")]
    HashMismatch,
    /// The sequence number is not the next one.
    #[error(
        "expected record {expected}, found record {found}: audit records are missing or out of order"
    )]
    OutOfOrder {
        /// Expected sequence number.
        expected: u64,
        /// Actual sequence number.
        found: u64,
    },
    /// `prev` is not the hash of the previous record.
    #[error("broken hash chain: the record does not link to the previous record")]
    BrokenLink,
    /// The record's hash differs from the one that `audit.head` stores for this sequence number.
    #[error("the audit record's hash differs from the one saved for it in the file {ANCHOR_NAME}")]
    AnchorMismatch,
}

/// Outcome of reading an audit log file and verifying its hash chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditChainIntegrity {
    /// The file ends with a complete record, or is empty.
    Complete,
    /// The file ends mid-line, as after a crash.
    Torn {
        /// Byte offset of the incomplete line.
        offset: u64,
    },
    /// The chain is broken; the rest of the file was not read.
    Broken {
        /// Line number, starting at 1.
        line: u64,
        /// Byte offset of the line at which the hash chain breaks.
        offset: u64,
        /// Reason why the audit log's hash chain failed verification.
        problem: AuditChainError,
    },
}

impl AuditEvent {
    /// JSON object with the event's fields as they appear in a record.
    pub fn to_json(&self) -> Value {
        match self {
            Self::Call(call) => json!({
                "event": "call",
                "request_id": call.request_id,
                "method": call.method,
                "route": call.route,
                "peer": call.peer,
                "address": call.address,
                "caller": call.caller,
            }),
            Self::Outcome { call, change, outcome } => {
                let mut fields = Self::Call(call.clone()).to_json();
                fields["event"] = json!("outcome");
                fields["change"] = json!(change);
                fields["outcome"] = json!(outcome);
                fields
            }
            Self::Truncated { bytes } => json!({ "event": "cut", "bytes": bytes }),
        }
    }
}

impl AuditChainHead {
    /// Head of an empty chain.
    pub const START: Self = Self { seq: 0, hash: [0; 32] };

    /// Creates the next audit record for `event`, advances the chain to it, and returns it as a newline-terminated
    /// line.
    pub fn append_record(&mut self, event: &AuditEvent, at_ms: i64) -> Vec<u8> {
        let seq = self.seq + 1;
        let mut record = event.to_json();
        record["seq"] = json!(seq);
        record["at_ms"] = json!(at_ms);
        record["prev"] = json!(bytes::to_hex(&self.hash));
        // Strings and small integers always have a canonical form, so this is never empty.
        let unhashed = strict::to_canonical_bytes(&record).unwrap_or_default();
        let hash = record_hash(&unhashed);
        record["hash"] = json!(bytes::to_hex(&hash));
        let mut line = strict::to_canonical_bytes(&record).unwrap_or_default();
        line.push(b'\n');
        *self = Self { seq, hash };
        line
    }

    /// Verifies `line` (without its newline) as the next record and advances the head.
    ///
    /// # Errors
    /// The [`AuditChainError`] with the line; the head is then unchanged.
    pub fn verify_next(&mut self, line: &[u8]) -> Result<AuditRecord, AuditChainError> {
        let record = AuditRecord::parse(line)?;
        let expected = self.seq + 1;
        if record.seq != expected {
            return Err(AuditChainError::OutOfOrder { expected, found: record.seq });
        }
        if *record.prev.as_bytes() != self.hash {
            return Err(AuditChainError::BrokenLink);
        }
        *self = Self { seq: record.seq, hash: *record.hash.as_bytes() };
        Ok(record)
    }
}

impl AuditRecord {
    /// Parses one line and verifies its hash, but not its link to the chain.
    ///
    /// # Errors
    /// [`AuditChainError::NotARecord`] or [`AuditChainError::HashMismatch`].
    pub fn parse(line: &[u8]) -> Result<Self, AuditChainError> {
        let Ok(Value::Object(mut object)) = strict::parse(line) else {
            return Err(AuditChainError::NotARecord);
        };
        let canonical = strict::to_canonical_bytes(&Value::Object(object.clone()));
        if canonical.as_deref() != Ok(line) {
            return Err(AuditChainError::NotARecord);
        }
        let hash = object
            .remove("hash")
            .as_ref()
            .and_then(parse_digest)
            .ok_or(AuditChainError::NotARecord)?;
        let record = Self::from_object(&object, hash).ok_or(AuditChainError::NotARecord)?;
        let unhashed = strict::to_canonical_bytes(&Value::Object(object)).unwrap_or_default();
        if record_hash(&unhashed) != *hash.as_bytes() {
            return Err(AuditChainError::HashMismatch);
        }
        Ok(record)
    }

    /// Sequence number and hash of the record before this one.
    pub fn previous_head(&self) -> AuditChainHead {
        AuditChainHead { seq: self.seq.saturating_sub(1), hash: *self.prev.as_bytes() }
    }

    fn from_object(object: &Map<String, Value>, hash: Digest) -> Option<Self> {
        let text = |key: &str| object.get(key).and_then(Value::as_str).map(str::to_owned);
        let call = || {
            Some(AuditedApiCall {
                request_id: text("request_id")?,
                method: text("method")?,
                route: text("route")?,
                peer: text("peer")?,
                address: text("address")?,
                caller: text("caller").unwrap_or_default(),
            })
        };
        let event = match text("event")?.as_str() {
            "call" => AuditEvent::Call(call()?),
            "outcome" => AuditEvent::Outcome {
                call: call()?,
                change: text("change")?,
                outcome: text("outcome")?,
            },
            "cut" => AuditEvent::Truncated { bytes: object.get("bytes")?.as_u64()? },
            _ => return None,
        };
        Some(Self {
            seq: object.get("seq")?.as_u64()?,
            at_ms: object.get("at_ms")?.as_i64()?,
            event,
            prev: parse_digest(object.get("prev")?)?,
            hash,
        })
    }
}

impl AuditChainBounds {
    /// First and last position of an empty audit log.
    pub const START: Self = Self { first: AuditChainHead::START, last: AuditChainHead::START };

    /// Serializes the audit log's first and last position for the `audit.head` file: one JSON line, padded to 256
    /// bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let head_to_json =
            |head: &AuditChainHead| json!({ "seq": head.seq, "hash": bytes::to_hex(&head.hash) });
        let value = json!({ "first": head_to_json(&self.first), "last": head_to_json(&self.last) });
        let mut line = value.to_string().into_bytes();
        line.resize(ANCHOR_BYTES - 1, b' ');
        line.push(b'\n');
        line
    }

    /// Parses the output of [`AuditChainBounds::to_bytes`]; `None` if malformed.
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let value = strict::parse(bytes).ok()?;
        let parse_head = |key: &str| {
            let head = value.get(key)?;
            let hash = *parse_digest(head.get("hash")?)?.as_bytes();
            Some(AuditChainHead { seq: head.get("seq")?.as_u64()?, hash })
        };
        let bounds = Self { first: parse_head("first")?, last: parse_head("last")? };
        (bounds.first.seq <= bounds.last.seq).then_some(bounds)
    }
}

/// Verifies the records in `file` starting from `head`, and passes each to `visit`.
///
/// Stops at the first broken link. The record with the sequence number of `expected_head` must have its hash.
///
/// # Errors
/// When the file cannot be read.
pub fn read_and_verify_records(
    file: &mut impl BufRead,
    head: &mut AuditChainHead,
    expected_head: AuditChainHead,
    visit: &mut dyn FnMut(AuditRecord),
) -> io::Result<AuditChainIntegrity> {
    let (mut line, mut offset) = (1, 0);
    let mut bytes = Vec::new();
    loop {
        bytes.clear();
        let bytes_read =
            file.by_ref().take(LINE_BYTES_MAX as u64 + 1).read_until(b'\n', &mut bytes)?;
        if bytes_read == 0 {
            return Ok(AuditChainIntegrity::Complete);
        }
        let broken = |problem| Ok(AuditChainIntegrity::Broken { line, offset, problem });
        let Some(text) = bytes.strip_suffix(b"\n") else {
            return if bytes_read > LINE_BYTES_MAX {
                broken(AuditChainError::NotARecord)
            } else {
                Ok(AuditChainIntegrity::Torn { offset })
            };
        };
        let before = *head;
        let record = match head.verify_next(text) {
            Ok(record) => record,
            Err(problem) => return broken(problem),
        };
        if head.seq == expected_head.seq && *head != expected_head {
            *head = before;
            return broken(AuditChainError::AnchorMismatch);
        }
        visit(record);
        line += 1;
        offset += bytes_read as u64;
    }
}

fn parse_digest(value: &Value) -> Option<Digest> {
    Digest::from_hex(value.as_str()?).ok()
}

fn record_hash(record_without_hash: &[u8]) -> [u8; 32] {
    *blake3::Hasher::new().update(DOMAIN).update(record_without_hash).finalize().as_bytes()
}

impl fmt::Display for AuditEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Call(AuditedApiCall { request_id, method, route, peer, address, caller }) => {
                let by = if caller.is_empty() { "" } else { " by " };
                write!(
                    f,
                    "{method} {route}{by}{caller} from {address} ({peer}), request {request_id}"
                )
            }
            Self::Outcome { call, change, outcome } => {
                let AuditedApiCall { request_id, method, route, .. } = call;
                let space = if change.is_empty() { "" } else { " " };
                write!(f, "{method} {route}{space}{change}: {outcome}, request {request_id}")
            }
            Self::Truncated { bytes } => {
                write!(f, "truncated {bytes} bytes of an incomplete write")
            }
        }
    }
}

#[cfg(test)]
mod tests;
