//! Envelopes, version "2.0": a payload, its hash, and a signed header that anyone can check.
//!
//! The signature covers the canonical JSON of every field but `payload` and `signature` itself.
//! The header names the payload by its hash only, so a payload can be withheld and the rest still
//! verifies. Making is here; checking is in `envelope::verify`.

use std::fmt;

use serde::Serialize;
use serde_json::{Value, json};

use crate::bytes;
use crate::digest::{Digest, domain_separated_digest};
use crate::id::NodeId;
use crate::identity::{KeyUse, PublicKey, Signed};
use crate::json::{JsonError, JsonText, canonical};
use crate::tlog::Hash;

pub mod log;
pub mod verify;

pub use log::{
    CLOCK_MIN_MS, ClockFault, EnvelopeHead, LogClock, LogRange, LogRetention, LoggedEnvelope,
};
pub use verify::{Check, Options, VerifiedEnvelope, VerifyReport, examine, verify, verify_many};

/// The version made and read here.
pub const VERSION: &str = "2.0";

/// The longest time to live: an hour, so that a replay window stays small.
pub const TTL_S_MAX: u32 = 3600;

/// Parents of one envelope.
pub const PARENTS_MAX: usize = 64;

/// Canonical bytes of a payload: what the HTTP interface takes in one request.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// Canonical bytes of a gate receipt: some dozens of gates with their evidence.
pub const GATES_BYTES_MAX: usize = 64 << 10;

/// Bytes of a whole envelope as received: a payload in its longest reasonable spelling.
pub const ENVELOPE_BYTES_MAX: usize = 2 << 20;

/// Bytes of a canonical header without gates and parents, and of each parent; only to save growing.
const HEADER_BYTES: usize = 512;
const PARENT_BYTES: usize = 136;

/// The last millisecond of the year 9999, the last that RFC 3339 can write.
const TIMESTAMP_MS_MAX: i64 = 253_402_300_799_999;

/// Before the digits of an id.
const ID_PREFIX: &str = "pci_";

/// 128 random bits: names the envelope and is its replay nonce. `pci_` and 32 hex digits as text.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct EnvelopeId(pub [u8; 16]);

impl EnvelopeId {
    /// The proof of the answer that a client knows by this id: after a prefix of the client's interface it has
    /// the same 32 hex digits. `None` if it has none.
    pub fn of_answer(id: &str) -> Option<Self> {
        let digits = id.rsplit(['_', '-']).next()?;
        bytes::from_hex(digits).ok().map(Self)
    }

    /// The id of choice `index` (from 0) of the answer that has this id, so that all choices can be found from it.
    #[must_use]
    pub fn of_choice(self, index: u64) -> Self {
        let mut id = self.0;
        if index > 0 {
            blake3::Hasher::new()
                .update(&self.0)
                .update(&index.to_be_bytes())
                .finalize_xof()
                .fill(&mut id);
        }
        Self(id)
    }

    /// Its 32 hex digits.
    pub fn to_hex(&self) -> String {
        bytes::to_hex(&self.0)
    }

    /// Reads `pci_` and 32 lower-case hex digits; `None` for anything else.
    pub fn from_text(text: &str) -> Option<Self> {
        bytes::from_hex(text.strip_prefix(ID_PREFIX)?).ok().map(Self)
    }
}

impl fmt::Display for EnvelopeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ID_PREFIX}{}", bytes::to_hex(&self.0))
    }
}

impl fmt::Debug for EnvelopeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A parent of an envelope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parent {
    /// Its id.
    pub id: EnvelopeId,
    /// Its content hash.
    pub content_hash: [u8; 32],
}

/// What is to be sealed. The caller draws `id` and reads the clock, so that making the same
/// envelope twice gives the same bytes.
#[derive(Clone, Debug, PartialEq)]
pub struct EnvelopeDraft {
    /// Random, drawn by the caller.
    pub id: EnvelopeId,
    /// Milliseconds since the Unix epoch.
    pub timestamp_ms: i64,
    /// Seconds it is valid, 1..=3600.
    pub ttl_s: u32,
    /// The only node that may consume it.
    pub audience: Option<NodeId>,
    /// What it was made from, at most 64.
    pub provenance: Vec<Parent>,
    /// Digest of the constitution it is made under.
    pub constitution: Digest,
    /// The receipt of the gates that judged the payload.
    pub gates: Option<JsonText>,
    /// Any I-JSON value.
    pub payload: Value,
}

impl EnvelopeDraft {
    /// Lays out the envelope for the node with this key, ready to be signed.
    ///
    /// # Errors
    /// [`SealError::Invalid`] if the draft breaks a rule of the format.
    pub fn prepare(self, key: &PublicKey) -> Result<Unsigned, SealError> {
        if !(1..=TTL_S_MAX).contains(&self.ttl_s) {
            return Err(invalid(format!("ttl {} is not in 1..={TTL_S_MAX} seconds", self.ttl_s)));
        }
        if self.provenance.len() > PARENTS_MAX {
            return Err(invalid(format!(
                "{} parents where at most {PARENTS_MAX} are allowed",
                self.provenance.len()
            )));
        }
        let timestamp = timestamp_text(self.timestamp_ms).ok_or_else(|| {
            invalid(format!("time {} ms is not representable", self.timestamp_ms))
        })?;
        let payload = canonical(&self.payload).map_err(|error| unfit("payload", error))?;
        bounded("payload", &payload, PAYLOAD_BYTES_MAX)?;
        if self.gates.as_ref().is_some_and(|gates| !gates.as_str().starts_with('{')) {
            return Err(invalid("gates is not an object".to_owned()));
        }
        let header = SignedHeader {
            id: self.id,
            timestamp,
            timestamp_ms: self.timestamp_ms,
            ttl_s: self.ttl_s,
            audience: self.audience,
            content_hash: domain_separated_digest(&payload),
            provenance: self.provenance,
            constitution: self.constitution,
            gates: self.gates,
        };
        let signing_bytes = header.canonical(key)?;
        Ok(Unsigned { key: *key, header, signing_bytes, payload: self.payload })
    }
}

/// What is signed but for the key.
#[derive(Clone, Debug)]
struct SignedHeader {
    id: EnvelopeId,
    timestamp: String,
    timestamp_ms: i64,
    ttl_s: u32,
    audience: Option<NodeId>,
    content_hash: Digest,
    provenance: Vec<Parent>,
    constitution: Digest,
    gates: Option<JsonText>,
}

impl SignedHeader {
    /// The canonical form of the header fields of [`Shown`], written in the order that
    /// it has. All text in it is plain: hex digits and names.
    fn canonical(&self, key: &PublicKey) -> Result<Vec<u8>, SealError> {
        let gates_bytes = self.gates.as_ref().map_or(0, |gates| gates.as_str().len());
        let mut out =
            Vec::with_capacity(HEADER_BYTES + gates_bytes + PARENT_BYTES * self.provenance.len());
        out.extend_from_slice(b"{\"audience\":");
        match self.audience {
            None => out.extend_from_slice(b"null"),
            Some(node) => quoted(&mut out, &[&node.to_hex()]),
        }
        out.extend_from_slice(b",\"constitution\":");
        quoted(&mut out, &[&self.constitution.to_hex()]);
        out.extend_from_slice(b",\"content_hash\":");
        quoted(&mut out, &[&self.content_hash.to_hex()]);
        out.extend_from_slice(b",\"gates\":");
        let before = out.len();
        match &self.gates {
            None => out.extend_from_slice(b"null"),
            Some(gates) => gates.canonical_within(1, &mut out).map_err(|it| unfit("gates", it))?,
        }
        bounded("gates", &out[before..], GATES_BYTES_MAX)?;
        out.extend_from_slice(b",\"id\":");
        quoted(&mut out, &[ID_PREFIX, &bytes::to_hex(&self.id.0)]);
        out.extend_from_slice(b",\"provenance\":[");
        for (index, parent) in self.provenance.iter().enumerate() {
            let before: &[u8] = if index == 0 { b"" } else { b"," };
            out.extend_from_slice(before);
            out.extend_from_slice(b"{\"content_hash\":");
            quoted(&mut out, &[&bytes::to_hex(&parent.content_hash)]);
            out.extend_from_slice(b",\"id\":");
            quoted(&mut out, &[ID_PREFIX, &bytes::to_hex(&parent.id.0)]);
            out.push(b'}');
        }
        out.extend_from_slice(b"],\"public_key\":");
        quoted(&mut out, &[&key.to_hex()]);
        out.extend_from_slice(b",\"sender\":");
        quoted(&mut out, &[&key.node_id().to_hex()]);
        out.extend_from_slice(b",\"timestamp\":");
        quoted(&mut out, &[&self.timestamp]);
        out.extend_from_slice(b",\"ttl\":");
        out.extend_from_slice(self.ttl_s.to_string().as_bytes());
        out.extend_from_slice(b",\"version\":");
        quoted(&mut out, &[VERSION]);
        out.push(b'}');
        Ok(out)
    }
}

/// The fields of an envelope, in the order in which they are shown.
#[derive(Serialize)]
struct Shown {
    id: String,
    version: &'static str,
    sender: String,
    public_key: String,
    timestamp: String,
    ttl: u32,
    audience: Option<String>,
    content_hash: String,
    provenance: Vec<Value>,
    constitution: String,
    gates: Option<JsonText>,
    payload: Value,
    signature: String,
}

fn quoted(out: &mut Vec<u8>, parts: &[&str]) {
    out.push(b'"');
    for part in parts {
        out.extend_from_slice(part.as_bytes());
    }
    out.push(b'"');
}

/// An envelope that lacks its signature.
#[derive(Clone, Debug)]
pub struct Unsigned {
    key: PublicKey,
    header: SignedHeader,
    signing_bytes: Vec<u8>,
    payload: Value,
}

impl Unsigned {
    /// The canonical header, to be signed with [`KeyUse::Envelope`].
    pub fn signing_bytes(&self) -> &[u8] {
        &self.signing_bytes
    }

    /// Its entry in the transparency log: what [`entry_of`](crate::tlog::entry_of) finds of it once it is signed.
    pub fn log_entry(&self) -> Hash {
        KeyUse::Envelope.signed_sha256(&self.signing_bytes)
    }

    /// Names another key in the header, whose signature it then needs.
    ///
    /// # Errors
    /// [`SealError::Invalid`], as for [`EnvelopeDraft::prepare`].
    pub fn with_key(mut self, key: &PublicKey) -> Result<Self, SealError> {
        self.signing_bytes = self.header.canonical(key)?;
        self.key = *key;
        Ok(self)
    }

    /// Puts the signature in.
    ///
    /// # Errors
    /// [`SealError::Unavailable`] if another key signed than the header names; the draft has to be
    /// prepared again for that key.
    pub fn finish(self, signed: &Signed) -> Result<SealedEnvelope, SealError> {
        if signed.public_key != self.key {
            return Err(SealError::Unavailable("the active identity changed".to_owned()));
        }
        let Self { key, header, payload, .. } = self;
        let parent = |parent: &Parent| {
            let content_hash = bytes::to_hex(&parent.content_hash);
            json!({ "id": parent.id.to_string(), "content_hash": content_hash })
        };
        let json = JsonText::of(&Shown {
            id: header.id.to_string(),
            version: VERSION,
            sender: key.node_id().to_hex(),
            public_key: key.to_hex(),
            timestamp: header.timestamp,
            ttl: header.ttl_s,
            audience: header.audience.map(|node| node.to_hex()),
            content_hash: header.content_hash.to_hex(),
            provenance: header.provenance.iter().map(parent).collect(),
            constitution: header.constitution.to_hex(),
            gates: header.gates,
            payload,
            signature: signed.signature.to_hex(),
        });
        let head = EnvelopeHead {
            id: header.id,
            at_ms: header.timestamp_ms,
            content_hash: *header.content_hash.as_bytes(),
            constitution: *header.constitution.as_bytes(),
            public_key: *key.as_bytes(),
        };
        Ok(SealedEnvelope { head, json })
    }
}

/// A finished envelope.
#[derive(Clone, Debug, PartialEq)]
pub struct SealedEnvelope {
    /// Its id, and who made it when and of what.
    pub head: EnvelopeHead,
    /// The whole object, as in `pci.md`, in one line.
    pub json: JsonText,
}

impl SealedEnvelope {
    /// The bytes of its JSON.
    pub fn to_bytes(&self) -> Vec<u8> {
        self.json.as_str().into()
    }

    /// Builds the tree of its JSON.
    pub fn to_value(&self) -> Value {
        self.json.to_value()
    }

    /// Reads back what [`SealedEnvelope::to_bytes`] wrote to a place that is trusted: nothing is verified.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub fn from_trusted_bytes(bytes: &[u8]) -> Result<Self, String> {
        let json = crate::json::parse_nested(bytes, verify::DOCUMENT_DEPTH_MAX)
            .map_err(|error| error.to_string())?;
        Ok(Self { head: EnvelopeHead::of(&json)?, json: json.into() })
    }

    /// Whether both were sealed from one draft, whichever key sealed them: the question when an id
    /// comes again.
    pub fn is_of_the_draft_of(&self, other: &Self) -> bool {
        let fields = |sealed: &Self| {
            let Value::Object(mut fields) = sealed.to_value() else { return None };
            for name in ["sender", "public_key", "signature"] {
                fields.remove(name);
            }
            // 1.0 and 1 are one number, and what was read back has the shorter spelling.
            canonical(&Value::Object(fields)).ok()
        };
        let mine = fields(self);
        mine.is_some() && mine == fields(other)
    }
}

/// Why an envelope could not be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SealError {
    /// The draft breaks a rule of the format.
    #[error("{0}")]
    Invalid(String),
    /// The log or the key could not be used.
    #[error("{0}")]
    Unavailable(String),
    /// The log may not grow: the disk is nearly full.
    #[error("{0}")]
    Full(String),
}

fn invalid(text: String) -> SealError {
    SealError::Invalid(text)
}

fn unfit(name: &str, error: JsonError) -> SealError {
    SealError::Invalid(format!("{name}: {error}"))
}

fn bounded(name: &str, bytes: &[u8], bytes_max: usize) -> Result<(), SealError> {
    if bytes.len() > bytes_max {
        return Err(invalid(format!("{name} has {} bytes, at most {bytes_max}", bytes.len())));
    }
    Ok(())
}

/// RFC 3339 in UTC with milliseconds: one time has one spelling, 24 characters long.
pub fn timestamp_text(ms: i64) -> Option<String> {
    if !(0..=TIMESTAMP_MS_MAX).contains(&ms) {
        return None;
    }
    let time = jiff::Timestamp::from_millisecond(ms).ok()?;
    Some(format!("{time:.3}"))
}

/// Reads what [`timestamp_text`] writes and nothing else.
pub fn timestamp_ms(text: &str) -> Option<i64> {
    if text.len() != "1970-01-01T00:00:00.000Z".len() {
        return None;
    }
    let ms = text.parse::<jiff::Timestamp>().ok()?.as_millisecond();
    (timestamp_text(ms)? == text).then_some(ms)
}

#[cfg(test)]
pub(crate) mod tests;
