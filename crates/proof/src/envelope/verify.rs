//! Envelope verification: ordered checks, cheapest first, and their report.

use serde_json::{Map, Value};

use super::response::{EnvelopeWithUnsignedFields, extract_envelopes};
use super::{
    ENVELOPE_BYTES_MAX, EnvelopeId, GATES_BYTES_MAX, PARENTS_MAX, PAYLOAD_BYTES_MAX,
    ParentEnvelopeRef, TTL_S_MAX, VERSION, parse_timestamp_ms,
};
use crate::bundle::{BUNDLE_BYTES_MAX, ProofBundle};
use crate::bytes;
use crate::digest::{Digest, domain_separated_digest};
use crate::id::NodeId;
use crate::identity::{PublicKey, Signature, SignaturePurpose};
use crate::json::{DEPTH_MAX, parse_with_max_depth, to_canonical_bytes};
use crate::reject::RejectCode;

/// Tolerated clock skew: maximum milliseconds that a timestamp may be ahead of the verifier's clock.
pub const FUTURE_MS_MAX: i64 = 30_000;

/// Maximum JSON nesting depth of a document to verify: [`DEPTH_MAX`] for the payload, plus one level each for the
/// envelope, the `bizra` member and the API response around it.
pub(super) const DOCUMENT_DEPTH_MAX: usize = DEPTH_MAX + 3;

/// Required JSON fields of an envelope. `payload` is not among them, because an envelope may be shared without it.
pub(super) const FIELDS: [&str; 12] = [
    "id",
    "version",
    "sender",
    "public_key",
    "timestamp",
    "ttl",
    "audience",
    "content_hash",
    "provenance",
    "constitution",
    "gates",
    "signature",
];

/// Limits on an envelope's age and recipient that verification enforces in addition to the signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifyOptions {
    /// Maximum milliseconds that a timestamp may be in the future.
    pub future_ms_max: i64,
    /// Maximum accepted TTL in seconds.
    pub ttl_s_max: u32,
    /// Whether to reject an envelope whose time to live has expired (default: true). This guards against replay
    /// attacks; turn it off to verify an old answer.
    pub requires_fresh: bool,
    /// Node ids that the envelope may be addressed to; any other recipient is rejected. `None` skips this check, which
    /// is enough if only the signature matters.
    pub audiences: Option<Vec<NodeId>>,
    /// Maximum size of the document in bytes. Default: [`ENVELOPE_BYTES_MAX`].
    pub bytes_max: usize,
}

impl Default for VerifyOptions {
    fn default() -> Self {
        Self {
            future_ms_max: FUTURE_MS_MAX,
            ttl_s_max: TTL_S_MAX,
            requires_fresh: true,
            audiences: None,
            bytes_max: ENVELOPE_BYTES_MAX,
        }
    }
}

/// Result of one step of envelope verification, such as the signature check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerificationStepResult {
    /// Name of the verification step, such as `signature`.
    pub check: &'static str,
    /// Whether the check passed.
    pub passed: bool,
    /// Additional detail, or the error message.
    pub detail: Option<String>,
}

/// Result of verifying an envelope: the checks performed and, if one failed, the error.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// Machine-readable reason why the envelope is invalid; `None` when it is valid.
    pub code: Option<RejectCode>,
    /// Error message; `None` when valid.
    pub error: Option<String>,
    /// The checks in order, up to the first that failed.
    pub checks: Vec<VerificationStepResult>,
}

impl VerifyReport {
    /// Whether every check passed. A report without checks is not valid.
    pub fn is_valid(&self) -> bool {
        self.code.is_none() && !self.checks.is_empty()
    }

    /// Records a passed check.
    pub fn record_pass(&mut self, check_name: &'static str, detail: Option<String>) {
        self.checks.push(VerificationStepResult { check: check_name, passed: true, detail });
    }

    /// Records the failed check and sets the reject code.
    pub fn record_failure(&mut self, check_name: &'static str, code: RejectCode, error: String) {
        self.checks.push(VerificationStepResult {
            check: check_name,
            passed: false,
            detail: Some(error.clone()),
        });
        self.code = Some(code);
        self.error = Some(error);
    }

    /// JSON form for the HTTP API and the CLI.
    pub fn to_json(&self) -> Value {
        let checks: Vec<Value> = self
            .checks
            .iter()
            .map(|check| {
                serde_json::json!({
                    "check": check.check,
                    "passed": check.passed,
                    "detail": check.detail,
                })
            })
            .collect();
        serde_json::json!({
            "valid": self.is_valid(),
            "code": self.code.map(RejectCode::as_str),
            "error": self.error,
            "checks": checks,
        })
    }
}

/// Parsed fields of an envelope that passed verification.
#[derive(Clone, Debug, PartialEq)]
pub struct VerifiedEnvelope {
    /// Envelope id.
    pub id: EnvelopeId,
    /// Signer's public key.
    pub public_key: PublicKey,
    /// Creation time in Unix milliseconds.
    pub timestamp_ms: i64,
    /// Time to live in seconds.
    pub ttl_s: u32,
    /// Id of the node that the envelope is addressed to; `None` if any node may accept it.
    pub audience: Option<NodeId>,
    /// Digest of the payload.
    pub content_hash: Digest,
    /// Earlier envelopes that this one claims to derive from; verification does not look them up.
    pub provenance: Vec<ParentEnvelopeRef>,
    /// Hash of the constitution (gate policy file) in force when the envelope was signed.
    pub constitution: Digest,
    /// The signed content; `None` if the envelope was shared without it, with only its hash.
    pub payload: Option<Value>,
}

impl VerifiedEnvelope {
    /// Expiry in Unix milliseconds, including the tolerated clock skew. Replay detection retains the id until then.
    pub fn expires_ms(&self) -> i64 {
        self.timestamp_ms + i64::from(self.ttl_s) * 1000 + FUTURE_MS_MAX
    }
}

/// Verifies a serialized envelope; see [`verify_and_parse`].
pub fn verify(bytes: &[u8], now_ms: i64, options: &VerifyOptions) -> VerifyReport {
    let (mut report, verified) = verify_and_parse(bytes, now_ms, options);
    if let Some(verified) = verified
        && !verified.provenance.is_empty()
    {
        let parents = verified.provenance.len();
        report
            .record_pass("provenance", Some(format!("unresolved: {parents} of {parents} parents")));
    }
    report
}

/// Verifies each serialized envelope in order, exactly as [`verify`] does, and returns the reports.
pub fn verify_many<B: AsRef<[u8]>>(
    envelopes: &[B],
    now_ms: i64,
    options: &VerifyOptions,
) -> Vec<VerifyReport> {
    envelopes.iter().map(|bytes| verify(bytes.as_ref(), now_ms, options)).collect()
}

/// Verifies a serialized envelope and returns the report and, if valid, its fields.
///
/// Checks, in order: size, parse, version, form, sender, key, ttl, time, content hash, signature, audience. Replay and
/// provenance checks need state and are left to the caller.
///
/// `bytes` is an envelope, a [`ProofBundle`] or another object with an `envelope` member, or an OpenAI, Anthropic or Ollama
/// response with an envelope in `bizra`. The unsigned fields outside the envelope must equal the signed values, so that
/// the client reads what was signed. Of several choices all are verified, and the first is returned.
pub fn verify_and_parse(
    bytes: &[u8],
    now_ms: i64,
    options: &VerifyOptions,
) -> (VerifyReport, Option<VerifiedEnvelope>) {
    let (report, verified) = verify_envelope_or_response(bytes, now_ms, options);
    let take_payload = |(verified, mut bundle): (_, ProofBundle)| VerifiedEnvelope {
        payload: bundle.envelope.get_mut("payload").map(Value::take),
        ..verified
    };
    (report, verified.map(take_payload))
}

/// Verifies like [`verify_and_parse`], and also returns a [`ProofBundle`]: the envelope with the prompt and proofs that came
/// with it. The bundle's transparency log proof (`log_proof`) is not verified here.
pub fn verify_and_extract_bundle(
    bytes: &[u8],
    now_ms: i64,
    options: &VerifyOptions,
) -> (VerifyReport, Option<(VerifiedEnvelope, ProofBundle)>) {
    let (report, verified) = verify_envelope_or_response(bytes, now_ms, options);
    let copy_payload = |(verified, bundle): (_, ProofBundle)| {
        (VerifiedEnvelope { payload: bundle.envelope.get("payload").cloned(), ..verified }, bundle)
    };
    (report, verified.map(copy_payload))
}

/// Verifies every envelope in `bytes` (an OpenAI response has one per choice), and returns the first if all are valid.
fn verify_envelope_or_response(
    bytes: &[u8],
    now_ms: i64,
    options: &VerifyOptions,
) -> (VerifyReport, Option<(VerifiedEnvelope, ProofBundle)>) {
    let mut report = VerifyReport::default();
    let verified =
        parse_envelopes(bytes, options.bytes_max, &mut report).and_then(|(first, others)| {
            let first = run_checks(first, now_ms, options, &mut report)?;
            for (index, other) in (1..).zip(others) {
                let choice_error =
                    |code, error| FailedCheck("choices", code, format!("choice {index}: {error}"));
                let (other, _) =
                    run_checks(other, now_ms, options, &mut VerifyReport::default())
                        .map_err(|FailedCheck(_, code, error)| choice_error(code, error))?;
                if other.public_key != first.0.public_key
                    || other.id != first.0.id.for_completion_choice(index)
                {
                    return Err(choice_error(
                        RejectCode::RejectHashMismatch,
                        "the envelope belongs to another response".to_owned(),
                    ));
                }
            }
            Ok(first)
        });
    match verified {
        Ok(verified) => (report, Some(verified)),
        Err(FailedCheck(check, code, error)) => {
            report.record_failure(check, code, error);
            (report, None)
        }
    }
}

/// Extracts the envelope from a document: the document itself, or its member `envelope` or `bizra.envelope`.
///
/// # Errors
/// The reject code and message if the input is too large or not a strict JSON object.
pub fn extract_envelope(bytes: &[u8]) -> Result<Value, (RejectCode, String)> {
    let mut report = VerifyReport::default();
    parse_envelopes(bytes, BUNDLE_BYTES_MAX, &mut report)
        .map(|(first, _)| Value::Object(first.envelope))
        .map_err(|FailedCheck(_, code, error)| (code, error))
}

/// Extracts the envelope from a JSON document, as [`extract_envelope`] does, and validates its field formats. Does not
/// verify hashes, times or the signature.
///
/// # Errors
/// As [`extract_envelope`]; also if the version is unsupported or a field is missing, unknown or malformed.
pub fn extract_well_formed_envelope(bytes: &[u8]) -> Result<Value, (RejectCode, String)> {
    let result = parse_envelopes(bytes, ENVELOPE_BYTES_MAX, &mut VerifyReport::default()).and_then(
        |(EnvelopeWithUnsignedFields { envelope, .. }, _)| {
            check_version(&envelope)?;
            UnverifiedEnvelopeHeader::from_json(&envelope)?;
            Ok(Value::Object(envelope))
        },
    );
    result.map_err(|FailedCheck(_, code, error)| (code, error))
}

struct FailedCheck(&'static str, RejectCode, String);

fn schema_error(check_name: &'static str, error: impl Into<String>) -> FailedCheck {
    FailedCheck(check_name, RejectCode::RejectSchema, error.into())
}

/// Parses a JSON document and returns its first envelope, plus those of any further OpenAI completion choices.
fn parse_envelopes(
    bytes: &[u8],
    bytes_max: usize,
    report: &mut VerifyReport,
) -> Result<
    (EnvelopeWithUnsignedFields, impl Iterator<Item = EnvelopeWithUnsignedFields> + use<>),
    FailedCheck,
> {
    if bytes.len() > bytes_max {
        let error = format!(
            "envelope is too large: {} bytes, at most {bytes_max} are allowed",
            bytes.len()
        );
        return Err(schema_error("size", error));
    }
    report.record_pass("size", None);
    let value = parse_with_max_depth(bytes, DOCUMENT_DEPTH_MAX)
        .map_err(|error| schema_error("parse", error.to_string()))?;
    let Value::Object(fields) = value else {
        return Err(schema_error("parse", "the document to verify is not a JSON object"));
    };
    let mut envelopes =
        extract_envelopes(fields).map_err(|error| schema_error("parse", error))?.into_iter();
    let first =
        envelopes.next().ok_or_else(|| schema_error("parse", "the document has no envelope"))?;
    report.record_pass("parse", None);
    Ok((first, envelopes))
}

fn run_checks(
    EnvelopeWithUnsignedFields { mut envelope, claims }: EnvelopeWithUnsignedFields,
    now_ms: i64,
    options: &VerifyOptions,
    report: &mut VerifyReport,
) -> Result<(VerifiedEnvelope, ProofBundle), FailedCheck> {
    check_version(&envelope)?;
    report.record_pass("version", None);

    let header = UnverifiedEnvelopeHeader::from_json(&envelope)?;
    report.record_pass("form", None);

    if header.sender != NodeId::from_public_key(&header.key) {
        let error =
            "the sender id does not match public_key (the id must be the key's first 16 bytes)"
                .to_owned();
        return Err(FailedCheck("sender", RejectCode::RejectSenderMismatch, error));
    }
    report.record_pass("sender", None);
    let public_key = PublicKey::from_bytes(&header.key)
        .map_err(|error| FailedCheck("key", RejectCode::RejectWeakKey, error.to_string()))?;
    report.record_pass("key", None);

    let ttl_s = u32::try_from(header.ttl).ok().filter(|ttl| (1..=options.ttl_s_max).contains(ttl));
    let Some(ttl_s) = ttl_s else {
        return Err(schema_error(
            "ttl",
            format!("ttl {} is not between 1 and {} seconds", header.ttl, options.ttl_s_max),
        ));
    };
    report.record_pass("ttl", None);
    report.record_pass("time", check_freshness(&header, ttl_s, now_ms, options)?);

    let payload = envelope.shift_remove("payload");
    report.record_pass("content_hash", verify_payload_hash(payload.as_ref(), header.content_hash)?);

    let signature = envelope.shift_remove("signature");
    let mut envelope = Value::Object(envelope);
    let signing_bytes = to_canonical_bytes(&envelope)
        .map_err(|error| schema_error("signature", format!("header: {error}")))?;
    public_key.verify(SignaturePurpose::Envelope, &signing_bytes, &header.signature).map_err(
        |error| FailedCheck("signature", RejectCode::RejectSignature, error.to_string()),
    )?;
    report.record_pass("signature", Some(format!("by node {}", header.sender.to_hex())));

    if let (Some(accepted_audiences), Some(audience)) = (&options.audiences, header.audience)
        && !accepted_audiences.contains(&audience)
    {
        let error = format!("the envelope is addressed to another node: {audience}");
        return Err(FailedCheck("audience", RejectCode::RejectAudience, error));
    }
    report.record_pass("audience", header.audience.map(|node| format!("for node {node}")));

    if let Some(payload) = payload {
        envelope["payload"] = payload;
    }
    envelope["signature"] = signature.into();
    let mut question = None;
    if let Some(claims) = &claims {
        let mismatch =
            |check| move |error| FailedCheck(check, RejectCode::RejectHashMismatch, error);
        claims.check_answer_matches_envelope(&envelope).map_err(mismatch("answer"))?;
        report.record_pass("answer", None);
        question =
            claims.check_question_matches_envelope(&envelope).map_err(mismatch("question"))?;
        if question.is_some() {
            report.record_pass("question", None);
        }
    }

    let verified = VerifiedEnvelope {
        id: header.id,
        public_key,
        timestamp_ms: header.timestamp_ms,
        ttl_s,
        audience: header.audience,
        content_hash: header.content_hash,
        provenance: header.provenance,
        constitution: header.constitution,
        // The callers take or copy it from the bundle.
        payload: None,
    };
    Ok((verified, claims.unwrap_or_default().into_bundle(envelope, question)))
}

/// Rejects every version except [`VERSION`].
fn check_version(envelope: &Map<String, Value>) -> Result<(), FailedCheck> {
    match required_field(envelope, "version", "version")? {
        Value::String(version) if version == VERSION => Ok(()),
        Value::String(version) => {
            // Truncate: the string is untrusted.
            let version: String = version.chars().take(16).collect();
            let error = format!("unsupported envelope version {version:?}; expected {VERSION:?}");
            Err(FailedCheck("version", RejectCode::RejectVersion, error))
        }
        _ => Err(schema_error("version", "version is not a string")),
    }
}

/// Parsed fields of an envelope's header, not yet verified.
struct UnverifiedEnvelopeHeader {
    id: EnvelopeId,
    sender: NodeId,
    key: [u8; 32],
    timestamp_ms: i64,
    ttl: i64,
    audience: Option<NodeId>,
    content_hash: Digest,
    provenance: Vec<ParentEnvelopeRef>,
    constitution: Digest,
    signature: Signature,
}

impl UnverifiedEnvelopeHeader {
    fn from_json(envelope: &Map<String, Value>) -> Result<Self, FailedCheck> {
        for name in FIELDS {
            required_field(envelope, "form", name)?;
        }
        let is_known = |name: &str| name == "payload" || FIELDS.contains(&name);
        if let Some(name) = envelope.keys().find(|name| !is_known(name)) {
            let name: String = name.chars().take(32).collect();
            return Err(schema_error("form", format!("unknown field {name:?}")));
        }
        validate_gate_results_field(&envelope["gates"])?;
        let audience = match &envelope["audience"] {
            Value::Null => None,
            _ => Some(parse_field(envelope, "audience", |text| NodeId::from_hex(text).ok())?),
        };
        // Some JSON libraries rewrite 3600 as 3600.0, which has the same canonical form.
        let ttl = envelope["ttl"]
            .as_f64()
            .filter(|ttl| ttl.fract() == 0.0)
            .map(|ttl| ttl as i64)
            .ok_or_else(|| schema_error("form", "ttl is not an integer"))?;
        Ok(Self {
            id: parse_field(envelope, "id", EnvelopeId::from_text)?,
            sender: parse_field(envelope, "sender", |text| NodeId::from_hex(text).ok())?,
            key: parse_field(envelope, "public_key", |text| bytes::from_hex(text).ok())?,
            timestamp_ms: parse_field(envelope, "timestamp", parse_timestamp_ms)?,
            ttl,
            audience,
            content_hash: parse_field(envelope, "content_hash", |text| {
                Digest::from_hex(text).ok()
            })?,
            provenance: parse_parents(&envelope["provenance"])?,
            constitution: parse_field(envelope, "constitution", |text| {
                Digest::from_hex(text).ok()
            })?,
            signature: parse_field(envelope, "signature", |text| Signature::from_hex(text).ok())?,
        })
    }
}

fn required_field<'a>(
    envelope: &'a Map<String, Value>,
    check_name: &'static str,
    name: &str,
) -> Result<&'a Value, FailedCheck> {
    let missing =
        || FailedCheck(check_name, RejectCode::RejectMissingField, format!("{name} is missing"));
    envelope.get(name).ok_or_else(missing)
}

fn parse_field<T>(
    envelope: &Map<String, Value>,
    name: &str,
    from_text: impl FnOnce(&str) -> Option<T>,
) -> Result<T, FailedCheck> {
    let value = envelope.get(name).and_then(Value::as_str).and_then(from_text);
    value.ok_or_else(|| schema_error("form", format!("{name} is malformed")))
}

fn parse_parents(provenance: &Value) -> Result<Vec<ParentEnvelopeRef>, FailedCheck> {
    let malformed = || schema_error("form", "provenance is not a list of {id, content_hash}");
    let parents = provenance.as_array().ok_or_else(malformed)?;
    if parents.len() > PARENTS_MAX {
        let error = format!(
            "envelope provenance has too many parents: {}; at most {PARENTS_MAX} are allowed",
            parents.len()
        );
        return Err(schema_error("form", error));
    }
    let parent = |parent: &Value| {
        let fields = parent.as_object().filter(|fields| fields.len() == 2)?;
        let id = EnvelopeId::from_text(fields.get("id")?.as_str()?)?;
        let content_hash = bytes::from_hex(fields.get("content_hash")?.as_str()?).ok()?;
        Some(ParentEnvelopeRef { id, content_hash })
    };
    parents.iter().map(|value| parent(value).ok_or_else(malformed)).collect()
}

fn validate_gate_results_field(gates: &Value) -> Result<(), FailedCheck> {
    match gates {
        Value::Null => Ok(()),
        Value::Object(_) => match to_canonical_bytes(gates) {
            Ok(bytes) if bytes.len() <= GATES_BYTES_MAX => Ok(()),
            Ok(_) => Err(schema_error(
                "form",
                format!("the envelope's gates field exceeds {GATES_BYTES_MAX} bytes"),
            )),
            Err(error) => Err(schema_error("form", format!("gates: {error}"))),
        },
        _ => Err(schema_error("form", "the envelope's gates field is neither an object nor null")),
    }
}

/// Checks that the envelope is neither expired nor dated in the future. If it has expired and `options` allows that,
/// returns its age as text.
fn check_freshness(
    header: &UnverifiedEnvelopeHeader,
    ttl_s: u32,
    now_ms: i64,
    options: &VerifyOptions,
) -> Result<Option<String>, FailedCheck> {
    let age_ms = now_ms.saturating_sub(header.timestamp_ms);
    if age_ms > i64::from(ttl_s) * 1000 {
        if !options.requires_fresh {
            return Ok(Some(describe_age(age_ms / 1000)));
        }
        let error = format!(
            "the envelope has expired: it is {} s old and its ttl is {ttl_s} s",
            age_ms / 1000
        );
        return Err(FailedCheck("time", RejectCode::RejectExpired, error));
    }
    if age_ms < -options.future_ms_max {
        let error = format!("the envelope's timestamp is {} s in the future", -(age_ms / 1000));
        return Err(FailedCheck("time", RejectCode::RejectFuture, error));
    }
    Ok(None)
}

/// Formats an age in its largest whole unit, such as `made 1 day ago`.
fn describe_age(age_s: i64) -> String {
    let units = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let (unit_s, unit) = units.into_iter().find(|it| age_s >= it.0).unwrap_or((1, "second"));
    let count = age_s / unit_s;
    format!("made {count} {unit}{} ago", if count == 1 { "" } else { "s" })
}

/// Checks that the payload matches its signed hash. If the envelope was shared without its payload, succeeds with a
/// note for the verification report.
fn verify_payload_hash(
    payload: Option<&Value>,
    hash: Digest,
) -> Result<Option<String>, FailedCheck> {
    let Some(payload) = payload else {
        return Ok(Some(
            "payload withheld: its hash is signed, but the content was not checked".to_owned(),
        ));
    };
    let bytes = to_canonical_bytes(payload)
        .map_err(|error| schema_error("content_hash", format!("payload: {error}")))?;
    if bytes.len() > PAYLOAD_BYTES_MAX {
        let error = format!(
            "payload is too large: {} bytes, at most {PAYLOAD_BYTES_MAX} are allowed",
            bytes.len()
        );
        return Err(schema_error("content_hash", error));
    }
    if domain_separated_digest(&bytes) != hash {
        let error = "content_hash is not the digest of the payload".to_owned();
        return Err(FailedCheck("content_hash", RejectCode::RejectHashMismatch, error));
    }
    Ok(None)
}
