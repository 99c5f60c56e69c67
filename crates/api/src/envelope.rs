//! Signed envelopes and their log: `/api/v1/pci/envelope`.

use std::collections::BTreeMap;

use bizra_domain::envelope_search::EnvelopeMatch;
use bizra_gates::gate::GateSummary;
use bizra_proof::envelope::TTL_S_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::gates::GateReceipt;
use crate::schema::{
    AnyJson, DigestHex, EnvelopeIdText, NodeIdHex, PublicKeyHex, RejectCodeName, SignatureHex,
    TimeText,
};

/// Request to create a signed envelope: its payload and header fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = EnvelopeCreateRequest, examples(json!({ "payload": { "answer": 42 }, "ttl": 600 })))]
pub struct EnvelopeCreateRequest {
    /// Any I-JSON value, at most 1 MiB in its canonical form.
    #[schema(value_type = AnyJson)]
    pub payload: Value,
    /// Lifetime in seconds, 1 to 3600. Default: 3600.
    #[schema(
        extensions(("minimum" = json!(1)), ("maximum" = json!(TTL_S_MAX))),
        default = json!(TTL_S_MAX)
    )]
    pub ttl: Option<i64>,
    /// Parent envelopes that the payload was derived from.
    pub provenance: Option<Vec<UnvalidatedParentEnvelopeRef>>,
    /// Id of the only node that may accept the envelope as a one-time message (`consume` in verification). Default: any
    /// node.
    #[schema(value_type = Option<NodeIdHex>)]
    pub audience: Option<String>,
}

/// Reference to a parent envelope: an earlier signed record that the new payload was derived from.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = ParentRequest, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
})))]
pub struct UnvalidatedParentEnvelopeRef {
    /// Id of the parent envelope.
    #[schema(value_type = EnvelopeIdText)]
    pub id: String,
    /// Digest of the parent's payload, as in its header.
    #[schema(value_type = DigestHex)]
    pub content_hash: String,
}

/// The envelopes to erase. Give exactly one field.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = EraseRequest, examples(json!({ "key": "alice" })))]
pub struct EraseEnvelopesRequest {
    /// Ids of the envelopes to erase, or of their API responses (such as `chatcmpl-...`).
    pub ids: Option<Vec<String>>,
    /// Erases all answers generated for the API key with this name, even if the key has been revoked.
    pub key: Option<String>,
    /// Set to true to erase every envelope.
    pub all: Option<bool>,
}

/// Result of erasing envelopes from the log.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Erased)]
pub struct EraseEnvelopesResponse {
    /// Number of envelopes erased.
    pub erased: u64,
    /// Cluster replicas that still have copies of the erased envelopes, because they are stopped, unreachable or still
    /// compacting their database. An offline replica erases them when it reconnects; if it never will, delete its data
    /// directory. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_replicas: Vec<String>,
}

/// Request body for exporting an answer as a proof bundle (a file that can be verified offline). The client sends its
/// original request and the response again, because the node does not store all of their content.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "request": { "prompt": "The function returns" } })))]
pub struct BundleRequest {
    /// Body of the request that was answered, in any supported API format. Without it, the bundle omits the question (the
    /// messages, tools and required format).
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    pub request: Value,
    /// The node's original response, or just its `bizra` field. Supplies what the node does not store: the model's
    /// reasoning, the user preferences added to the prompt, and the envelope if it has been deleted.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    pub response: Value,
}

/// Envelope, version 2.0: a header, a signature over the header, and a payload that the header references by hash.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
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
pub struct Envelope {
    /// Random envelope ID. Together with the sender's public key, it is the nonce for replay protection.
    #[schema(value_type = EnvelopeIdText)]
    pub id: String,
    /// Version of the envelope format.
    #[schema(pattern = "^2\\.0$")]
    pub version: String,
    /// Id of the node that signed the envelope.
    #[schema(value_type = NodeIdHex)]
    pub sender: String,
    /// Public key of the signer.
    #[schema(value_type = PublicKeyHex)]
    pub public_key: String,
    /// Time at which the envelope was signed.
    #[schema(value_type = TimeText)]
    pub timestamp: String,
    /// Validity period, in seconds.
    #[schema(minimum = 1, extensions(("maximum" = json!(TTL_S_MAX))))]
    pub ttl: u32,
    /// Id of the intended recipient node; no other node accepts the envelope as a one-time message. Null if any node
    /// may.
    #[schema(value_type = Option<NodeIdHex>, required)]
    pub audience: Option<String>,
    /// Digest of the payload's canonical form.
    #[schema(value_type = DigestHex)]
    pub content_hash: String,
    /// Parent envelopes that this one was derived from.
    pub provenance: Vec<EnvelopeParent>,
    /// Digest of the constitution (the gate policy file) in force when the envelope was signed.
    #[schema(value_type = DigestHex)]
    pub constitution: String,
    /// Results of the gates (guardrail checks) by checked part, such as `input` and `output`; null if no gates ran.
    #[schema(required)]
    pub gates: Option<BTreeMap<String, SignedGateResults>>,
    /// Signature over the canonical form of all fields except `payload` and `signature`.
    #[schema(value_type = SignatureHex)]
    pub signature: String,
    /// Content that the envelope signs. For an answer or a refusal, its schema is `AnswerPayload`.
    #[schema(value_type = AnyJson)]
    pub payload: serde_json::Value,
}

/// Reference to a parent envelope.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Parent, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
})))]
pub struct EnvelopeParent {
    /// ID of the parent envelope.
    #[schema(value_type = EnvelopeIdText)]
    pub id: String,
    /// Digest of the parent's payload.
    #[schema(value_type = DigestHex)]
    pub content_hash: String,
}

/// Results of the gates (guardrail checks) for one part of an exchange, such as its input or output.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
#[schema(examples(json!({ "passed": ["schema", "harm"] })))]
pub enum SignedGateResults {
    /// Summary of the gate results, as recorded in the envelope of an answer.
    Summary(GateSummary),
    /// Detailed verdict of every gate (guardrail check). Recorded when a request is refused; earlier versions of the
    /// node also recorded it for answers.
    Receipt(Option<GateReceipt>),
}

/// Response with a newly signed envelope, given twice: as top-level fields, and unchanged in `envelope`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Sealed)]
pub struct CreatedEnvelope {
    /// The fields of the envelope.
    #[serde(flatten)]
    #[schema(value_type = Envelope)]
    pub fields: serde_json::Value,
    /// The envelope, byte for byte as signed.
    #[schema(value_type = Envelope)]
    pub envelope: serde_json::Value,
}

/// Envelope verification report.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Report, examples(json!({
    "valid": false,
    "code": "RejectExpired",
    "error": "expired 12 s ago",
    "checks": [{ "check": "time", "passed": false, "detail": "expired 12 s ago" }],
})))]
pub struct VerifyEnvelopeResponse {
    /// Whether all checks passed.
    pub valid: bool,
    /// Machine-readable code for why the envelope is invalid; null if it is valid.
    #[schema(value_type = Option<RejectCodeName>, required)]
    pub code: Option<String>,
    /// Human-readable reason why the envelope is invalid; null if it is valid.
    #[schema(required)]
    pub error: Option<String>,
    /// Verification checks of the envelope, in the order run, up to the first that failed.
    pub checks: Vec<VerificationCheckResult>,
}

/// Result of one check of an envelope's verification, such as its signature or expiry.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "check": "signature", "passed": true, "detail": null })))]
#[schema(as = ReportCheck)]
pub struct VerificationCheckResult {
    /// Name of the check.
    pub check: String,
    /// Whether the check passed.
    pub passed: bool,
    /// Explanation of the check's result, such as the signer's node id or the reason for a failure.
    #[schema(required)]
    pub detail: Option<String>,
}

/// Entry in the node's log of issued envelopes: id, time, signer and digests, without the payload.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Head, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "at": "2026-01-31T12:00:00.000Z",
    "sender": "2152f8d19b791d24453242e15f2eab6c",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "constitution": "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881",
})))]
pub struct EnvelopeLogEntry {
    /// Envelope ID.
    #[schema(value_type = EnvelopeIdText)]
    pub id: String,
    /// Time at which the envelope was signed.
    #[schema(value_type = TimeText)]
    pub at: Option<String>,
    /// Id of the node that signed the envelope.
    #[schema(value_type = NodeIdHex)]
    pub sender: String,
    /// Digest of the payload.
    #[schema(value_type = DigestHex)]
    pub content_hash: String,
    /// Digest of the constitution (the gate policy file) in force when the envelope was signed.
    #[schema(value_type = DigestHex)]
    pub constitution: String,
}

/// Result of looking up an envelope (signed record) that this node issued: its log entry and, if still stored, the
/// envelope.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Found)]
pub struct EnvelopeLookupResponse {
    /// Log entry of the envelope.
    #[serde(flatten)]
    pub entry: EnvelopeLogEntry,
    /// Always true: this node issued the envelope.
    pub issued: bool,
    /// The envelope; null if it was pruned because of its age or to free space.
    #[schema(value_type = Option<Envelope>, required)]
    pub envelope: Option<serde_json::Value>,
}

/// A DSSE envelope (DSSE 1.0) with an in-toto statement.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Attestation, examples(json!({
    "payloadType": "application/vnd.in-toto+json",
    "payload": "eyJfdHlwZSI6Imh0dHBzOi8vaW4tdG90by5pby9TdGF0ZW1lbnQvdjEifQ==",
    "signatures": [{
        "keyid": "2152f8d19b791d24453242e15f2eab6cb7cffa7b6a5ed30097960e069881db12",
        "sig": "3q2+7w==",
    }],
})))]
pub struct Attestation {
    /// Media type of the payload; always `application/vnd.in-toto+json`.
    #[serde(rename = "payloadType")]
    pub payload_type: String,
    /// The in-toto statement, in base64.
    pub payload: String,
    /// Exactly one signature, by the node's active key.
    pub signatures: Vec<AttestationSignature>,
}

/// A signature of a DSSE envelope.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AttestationSignature {
    /// Public key of the signer, in hex.
    #[schema(value_type = DigestHex)]
    pub keyid: String,
    /// Ed25519 over DSSE's pre-authentication encoding, in base64.
    pub sig: String,
}

/// One page of the node's log of issued envelopes, newest first.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = LogPage, examples(json!({ "envelopes": [], "next": null })))]
pub struct EnvelopeLogPage {
    /// Up to `limit` log entries.
    pub envelopes: Vec<EnvelopeLogEntry>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<EnvelopeIdText>, required)]
    pub next: Option<String>,
}

/// One page of the results of a search in the stored envelopes, newest first.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "matches": [], "next": null })))]
pub struct EnvelopeSearchPage {
    /// Up to `limit` matches. Each request searches only part of the store, so a page can be short or empty even though
    /// more pages follow.
    pub matches: Vec<EnvelopeMatch>,
    /// Cursor to pass as `before` for the next page; null once the oldest envelope has been searched.
    #[schema(required)]
    pub next: Option<u64>,
}
