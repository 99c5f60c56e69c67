//! OpenAPI schemas of responses that the node builds as untyped JSON. The contract test validates the responses of a
//! live node against them.
#![expect(dead_code, reason = "schema-only types for JSON that is built elsewhere")]

use std::collections::BTreeMap;

use bizra_gates::constitution::document::Enforcement;
use bizra_gates::gate::GateSummary;
use bizra_gates::profile::{Gate, GateProfile};
use bizra_gates::score::{Score, ScoreSource};
use bizra_proof::envelope::TTL_S_MAX;
use utoipa::ToSchema;

use crate::http::openapi::forms::{
    AnyJson, DigestHex, EnvelopeIdText, NodeIdHex, PublicKeyHex, RejectCodeName, RequestIdText,
    SignatureHex, TimeText,
};

/// Error response of the native API. Some endpoints add further JSON fields.
#[derive(Debug, ToSchema)]
#[schema(as = ApiError, examples(json!({
    "error": "missing field `prompt`",
    "code": "INVALID_FIELD",
    "details": "$.prompt",
    "request_id": "5f0c9a1e7b3d4c2890ab12cd34ef5678",
})))]
pub(in crate::http) struct ErrorSchema {
    /// Human-readable error message.
    error: String,
    /// Stable, machine-readable error code.
    #[schema(pattern = "^[A-Z][A-Z0-9_]*$")]
    code: String,
    /// JSON path of the offending request field, or other details.
    details: Option<String>,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    request_id: String,
}

/// OpenAI-format error response, used under `/v1`.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct OpenAiError {
    /// Error details.
    error: OpenAiErrorBody,
}

/// Details of an OpenAI-format error.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({
    "message": "n must be 1 to 8",
    "type": "invalid_request_error",
    "param": "n",
    "code": "OUT_OF_RANGE",
})))]
pub(in crate::http) struct OpenAiErrorBody {
    /// Human-readable error message.
    message: String,
    /// Error category.
    #[schema(pattern = "^[a-z_]+_error$")]
    r#type: String,
    /// Offending parameter.
    #[schema(required)]
    param: Option<String>,
    /// Machine-readable code: OpenAI's where one exists, otherwise the node's own.
    #[schema(pattern = "^[A-Za-z][A-Za-z0-9_]*$")]
    code: String,
    /// Results of the gates (guardrail checks); present only if they rejected the request or answer.
    #[schema(value_type = AnyJson, required = false)]
    bizra: serde_json::Value,
}

/// Anthropic-format error response, used under `/v1/messages`.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct AnthropicError {
    /// Always `error`.
    r#type: String,
    /// Error details.
    error: AnthropicErrorBody,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    request_id: String,
}

/// Details of an Anthropic-format error.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "type": "invalid_request_error", "message": "max_tokens: it is at least 1" })))]
pub(in crate::http) struct AnthropicErrorBody {
    /// Error category.
    #[schema(pattern = "^[a-z_]+$")]
    r#type: String,
    /// Human-readable error message, prefixed with the path of the offending field.
    message: String,
}

/// Ollama-format error response.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "error": "max_tokens: it is at least 1" })))]
pub(in crate::http) struct OllamaError {
    /// Human-readable error message, prefixed with the path of the offending field.
    error: String,
}

/// Envelope, version 2.0: a header, a signature over the header, and a payload that the header references by hash.
#[derive(Debug, ToSchema)]
#[schema(as = Envelope, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "version": "2.0",
    "sender": "2152f8d19b791d24453242e15f2eab6c",
    "public_key": "2152f8d19b791d24453242e15f2eab6cb7cffa7b6a5ed30097960e069881db12",
    "timestamp": "2026-01-31T12:00:00.000Z",
    "ttl": 3600,
    "audience": null,
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "provenance": [],
    "constitution": "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881",
    "gates": null,
    "signature": "5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
                  5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d",
    "payload": { "answer": 42 },
})))]
pub(in crate::http) struct EnvelopeSchema {
    /// Random envelope ID. Together with the sender's public key, it is the nonce for replay protection.
    #[schema(value_type = EnvelopeIdText)]
    id: String,
    /// Version of the envelope format.
    #[schema(pattern = "^2\\.0$")]
    version: String,
    /// Id of the node that signed the envelope.
    #[schema(value_type = NodeIdHex)]
    sender: String,
    /// Public key of the signer.
    #[schema(value_type = PublicKeyHex)]
    public_key: String,
    /// Time at which the envelope was signed.
    #[schema(value_type = TimeText)]
    timestamp: String,
    /// Validity period, in seconds.
    #[schema(minimum = 1, extensions(("maximum" = json!(TTL_S_MAX))))]
    ttl: u32,
    /// Id of the intended recipient node; other nodes refuse to consume the envelope. Null if any node may consume it.
    #[schema(value_type = Option<NodeIdHex>, required)]
    audience: Option<String>,
    /// Digest of the payload's canonical form.
    #[schema(value_type = DigestHex)]
    content_hash: String,
    /// Parent envelopes that this one was derived from.
    provenance: Vec<ParentEnvelopeRefSchema>,
    /// Digest of the constitution (the gate policy file) in force when the envelope was signed.
    #[schema(value_type = DigestHex)]
    constitution: String,
    /// Results of the gates (guardrail checks) by checked part, such as `input` and `output`; null if no gates ran.
    #[schema(required)]
    gates: Option<BTreeMap<String, SignedGateResults>>,
    /// Signature over the canonical form of all fields except `payload` and `signature`.
    #[schema(value_type = SignatureHex)]
    signature: String,
    /// Content that the envelope signs. For an answer or a refusal, its schema is `AnswerPayload`.
    #[schema(value_type = AnyJson)]
    payload: serde_json::Value,
}

/// Reference to a parent envelope.
#[derive(Debug, ToSchema)]
#[schema(as = Parent, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
})))]
pub(in crate::http) struct ParentEnvelopeRefSchema {
    /// ID of the parent envelope.
    #[schema(value_type = EnvelopeIdText)]
    id: String,
    /// Digest of the parent's payload.
    #[schema(value_type = DigestHex)]
    content_hash: String,
}

/// Results of the gates (guardrail checks) for one part of an exchange, such as its input or output.
#[derive(Debug, ToSchema)]
#[serde(untagged)]
#[schema(examples(json!({ "passed": ["schema", "harm"] })))]
pub(in crate::http) enum SignedGateResults {
    /// Summary of the gate results, as recorded in the envelope of an answer.
    Summary(GateSummary),
    /// Full gate receipt, as recorded for a refusal, and for answers signed by earlier versions of the node.
    Receipt(Option<GateReceiptSchema>),
}

/// Gate receipt: the results of all guardrail checks on one piece of content, as recorded in a signed envelope.
#[derive(Debug, ToSchema)]
#[schema(as = Receipt, examples(json!({
    "profile": "inference-output",
    "passed": true,
    "constitution": "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881",
    "input_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "gates": [],
})))]
pub(in crate::http) struct GateReceiptSchema {
    /// Gate profile, which selects the gates that ran.
    #[schema(value_type = GateProfile)]
    profile: String,
    /// Whether the content passed all strict (blocking) gates.
    passed: bool,
    /// Digest of the constitution (the gate policy file) that was applied.
    #[schema(value_type = DigestHex)]
    constitution: String,
    /// Digest of the checked content.
    #[schema(value_type = DigestHex)]
    input_hash: String,
    /// Machine-readable rejection code of the first strict (blocking) gate that failed; absent if none did.
    #[schema(value_type = RejectCodeName, required = false)]
    code: String,
    /// Reason why a strict (blocking) gate rejected the content; absent if none did.
    #[schema(required = false)]
    reason: String,
    /// Verdict of each gate, in order.
    gates: Vec<GateVerdictSchema>,
}

/// Verdict of one gate.
#[derive(Debug, ToSchema)]
#[schema(as = ReceiptGate, examples(json!({
    "gate": "schema",
    "passed": true,
    "code": null,
    "score": null,
    "threshold": null,
    "source": "measured",
    "enforcement": "strict",
    "scorer": null,
    "version": null,
    "evidence": null,
})))]
pub(in crate::http) struct GateVerdictSchema {
    /// Gate name.
    #[schema(value_type = Gate)]
    gate: String,
    /// Whether the content passed the gate.
    passed: bool,
    /// Reject code, if the gate failed.
    #[schema(value_type = Option<RejectCodeName>, required)]
    code: Option<String>,
    /// Score that the gate gave the content and compared with its threshold.
    #[schema(value_type = Option<Score>, required)]
    score: Option<f64>,
    /// Threshold with which the gate compared the content's score.
    #[schema(value_type = Option<Score>, required)]
    threshold: Option<f64>,
    /// Origin of the gate's score, such as measured by the node or claimed by the caller.
    #[schema(value_type = ScoreSource)]
    source: String,
    /// Effect of failing the gate: `strict` refuses the content, `advisory` warns, and `monitoring` only counts.
    #[schema(value_type = Enforcement)]
    enforcement: String,
    /// Name of the scoring method that produced the gate's score.
    #[schema(required)]
    scorer: Option<String>,
    /// Version of the algorithm that computed the gate's score.
    #[schema(required)]
    version: Option<String>,
    /// Details that explain the gate's verdict. They never include the checked content.
    #[schema(value_type = Option<AnyJson>, required)]
    evidence: Option<serde_json::Value>,
}

/// Response with a newly signed envelope, given twice: as top-level fields, and unchanged in `envelope`.
#[derive(Debug, ToSchema)]
#[schema(as = Sealed)]
pub(in crate::http) struct CreatedEnvelopeSchema {
    /// The fields of the envelope.
    #[serde(flatten)]
    fields: EnvelopeSchema,
    /// The envelope, byte for byte as signed.
    envelope: EnvelopeSchema,
}

/// Envelope verification report.
#[derive(Debug, ToSchema)]
#[schema(as = Report, examples(json!({
    "valid": false,
    "code": "RejectExpired",
    "error": "expired 12 s ago",
    "checks": [{ "check": "time", "passed": false, "detail": "expired 12 s ago" }],
})))]
pub(in crate::http) struct VerificationReportSchema {
    /// Whether all checks passed.
    valid: bool,
    /// Machine-readable code for why the envelope is invalid; null if it is valid.
    #[schema(value_type = Option<RejectCodeName>, required)]
    code: Option<String>,
    /// Human-readable reason why the envelope is invalid; null if it is valid.
    #[schema(required)]
    error: Option<String>,
    /// Verification checks of the envelope, in the order run, up to the first that failed.
    checks: Vec<VerificationCheckResult>,
}

/// Result of one check of an envelope's verification, such as its signature or expiry.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "check": "signature", "passed": true, "detail": null })))]
#[schema(as = ReportCheck)]
pub(in crate::http) struct VerificationCheckResult {
    /// Name of the check.
    check: String,
    /// Whether the check passed.
    passed: bool,
    /// Explanation of the check's result, such as the signer's node id or the reason for a failure.
    #[schema(required)]
    detail: Option<String>,
}

/// Entry in the node's log of issued envelopes: id, time, signer and digests, without the payload.
#[derive(Debug, ToSchema)]
#[schema(as = Head, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "at": "2026-01-31T12:00:00.000Z",
    "sender": "2152f8d19b791d24453242e15f2eab6c",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "constitution": "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881",
})))]
pub(in crate::http) struct EnvelopeLogEntrySchema {
    /// Envelope ID.
    #[schema(value_type = EnvelopeIdText)]
    id: String,
    /// Time at which the envelope was signed.
    #[schema(value_type = TimeText)]
    at: String,
    /// Id of the node that signed the envelope.
    #[schema(value_type = NodeIdHex)]
    sender: String,
    /// Digest of the payload.
    #[schema(value_type = DigestHex)]
    content_hash: String,
    /// Digest of the constitution (the gate policy file) in force when the envelope was signed.
    #[schema(value_type = DigestHex)]
    constitution: String,
}

/// An envelope that this node issued.
#[derive(Debug, ToSchema)]
#[schema(as = Found)]
pub(in crate::http) struct EnvelopeLookupSchema {
    /// Log entry of the envelope.
    #[serde(flatten)]
    head: EnvelopeLogEntrySchema,
    /// Always true: this node issued the envelope.
    issued: bool,
    /// The envelope; null if it was pruned because of its age or to free space.
    #[schema(required)]
    envelope: Option<EnvelopeSchema>,
}

/// A DSSE envelope (DSSE 1.0) with an in-toto statement.
#[derive(Debug, ToSchema)]
#[schema(as = Attestation, examples(json!({
    "payloadType": "application/vnd.in-toto+json",
    "payload": "eyJfdHlwZSI6Imh0dHBzOi8vaW4tdG90by5pby9TdGF0ZW1lbnQvdjEifQ==",
    "signatures": [{
        "keyid": "2152f8d19b791d24453242e15f2eab6cb7cffa7b6a5ed30097960e069881db12",
        "sig": "3q2+7w==",
    }],
})))]
pub(in crate::http) struct AttestationSchema {
    /// Media type of the payload; always `application/vnd.in-toto+json`.
    #[serde(rename = "payloadType")]
    payload_type: String,
    /// The in-toto statement, in base64.
    payload: String,
    /// Exactly one signature, by the node's active key.
    signatures: Vec<AttestationSignature>,
}

/// A signature of a DSSE envelope.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct AttestationSignature {
    /// Public key of the signer, in hex.
    #[schema(value_type = DigestHex)]
    keyid: String,
    /// Ed25519 over DSSE's pre-authentication encoding, in base64.
    sig: String,
}

/// One page of the node's log of issued envelopes, newest first.
#[derive(Debug, ToSchema)]
#[schema(as = LogPage, examples(json!({ "envelopes": [], "next": null })))]
pub(in crate::http) struct EnvelopeLogPageSchema {
    /// Up to `limit` log entries.
    envelopes: Vec<EnvelopeLogEntrySchema>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<EnvelopeIdText>, required)]
    next: Option<String>,
}

/// Key rotation record, signed by both the old and the new key.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({
    "type": "bizra-key-rotation-v1",
    "old_public_key": "2152f8d19b791d24453242e15f2eab6cb7cffa7b6a5ed30097960e069881db12",
    "new_public_key": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "at": "2026-01-31T12:00:00.000Z",
    "signature": "5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
                  5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d",
    "proof": "5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d\
              5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d5d",
})))]
pub(in crate::http) struct RotationRecord {
    /// Format identifier of the record.
    r#type: String,
    /// Retired public key.
    #[schema(value_type = PublicKeyHex)]
    old_public_key: String,
    /// Replacement public key.
    #[schema(value_type = PublicKeyHex)]
    new_public_key: String,
    /// Time of the rotation.
    #[schema(value_type = TimeText)]
    at: String,
    /// Signature by the old key over the rotation record's type, public keys and time.
    #[schema(value_type = SignatureHex)]
    signature: String,
    /// Signature by the new key over the rotation record's type, public keys, time and `signature`.
    #[schema(value_type = SignatureHex)]
    proof: String,
}

/// Response of a liveness or readiness probe.
#[derive(Debug, ToSchema)]
#[schema(as = Signal, examples(json!({ "status": "alive" })))]
pub(in crate::http) struct ProbeResponse {
    /// `alive` or `ready`, depending on the probe.
    status: String,
}
