//! Shapes of answers that the node builds as JSON, described for those who read them. The contract
//! test holds the answers of a live node to them.
#![expect(dead_code, reason = "these describe values that are made elsewhere")]

use bizra_gates::constitution::document::Enforcement;
use bizra_gates::profile::{Gate, GateProfile};
use bizra_gates::score::{Score, ScoreSource};
use bizra_proof::envelope::TTL_S_MAX;
use utoipa::ToSchema;

use crate::http::openapi::forms::{
    AnyJson, DigestHex, EnvelopeIdText, NodeIdHex, PublicKeyHex, RejectCodeName, RequestIdText,
    SignatureHex, TimeText,
};

/// Every error. Some endpoints add keys.
#[derive(Debug, ToSchema)]
#[schema(as = ApiError, examples(json!({
    "error": "missing field `prompt`",
    "code": "INVALID_FIELD",
    "details": "$.prompt",
    "request_id": "5f0c9a1e7b3d4c2890ab12cd34ef5678",
})))]
pub(in crate::http) struct ErrorSchema {
    /// What is wrong, in words.
    error: String,
    /// What is wrong, for programs: a stable code word.
    #[schema(pattern = "^[A-Z][A-Z0-9_]*$")]
    code: String,
    /// Where it is wrong (a path into the request's JSON) or what else there is to say.
    details: Option<String>,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    request_id: String,
}

/// Every error below `/v1`, as OpenAI's clients read it.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct OpenAiError {
    /// What is wrong.
    error: OpenAiErrorBody,
}

/// What is wrong.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({
    "message": "n is 2; one answer is made for each request",
    "type": "invalid_request_error",
    "param": "n",
    "code": "unsupported_value",
})))]
pub(in crate::http) struct OpenAiErrorBody {
    /// In words.
    message: String,
    /// The family of the error.
    #[schema(pattern = "^[a-z_]+_error$")]
    r#type: String,
    /// The parameter at fault.
    #[schema(required)]
    param: Option<String>,
    /// For programs: OpenAI's code where it has one, otherwise the code word of this node.
    #[schema(pattern = "^[A-Za-z][A-Za-z0-9_]*$")]
    code: String,
    /// Of a refusal of the gates: their receipt. Absent otherwise.
    #[schema(value_type = AnyJson, required = false)]
    bizra: serde_json::Value,
}

/// Every error below `/v1/messages`, as Anthropic's clients read it.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct AnthropicError {
    /// Always `error`.
    r#type: String,
    /// What is wrong.
    error: AnthropicErrorBody,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    request_id: String,
}

/// What is wrong.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "type": "invalid_request_error", "message": "max_tokens: it is at least 1" })))]
pub(in crate::http) struct AnthropicErrorBody {
    /// The family of the error.
    #[schema(pattern = "^[a-z_]+$")]
    r#type: String,
    /// In words, after the place of what is wrong.
    message: String,
}

/// Every error of Ollama's interface, as its clients read it.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "error": "max_tokens: it is at least 1" })))]
pub(in crate::http) struct OllamaError {
    /// What is wrong, in words, after its place.
    error: String,
}

/// An envelope of version 2.0: a header, the signature over it, and the payload that the header
/// names by its hash.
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
    /// Its id, the random half of its nonce.
    #[schema(value_type = EnvelopeIdText)]
    id: String,
    /// The version of its format.
    #[schema(pattern = "^2\\.0$")]
    version: String,
    /// The node that sealed it.
    #[schema(value_type = NodeIdHex)]
    sender: String,
    /// The key that signed it.
    #[schema(value_type = PublicKeyHex)]
    public_key: String,
    /// When it was sealed.
    #[schema(value_type = TimeText)]
    timestamp: String,
    /// Seconds it is valid.
    #[schema(minimum = 1, extensions(("maximum" = json!(TTL_S_MAX))))]
    ttl: u32,
    /// The only node that may consume it; null for any.
    #[schema(value_type = Option<NodeIdHex>, required)]
    audience: Option<String>,
    /// Digest of the payload's canonical form.
    #[schema(value_type = DigestHex)]
    content_hash: String,
    /// What it was made from.
    provenance: Vec<ParentSchema>,
    /// Digest of the constitution it was made under.
    #[schema(value_type = DigestHex)]
    constitution: String,
    /// What the gates said, where they judged.
    #[schema(required)]
    gates: Option<Receipts>,
    /// Over the canonical form of everything but payload and signature.
    #[schema(value_type = SignatureHex)]
    signature: String,
    /// What is proven.
    #[schema(value_type = AnyJson)]
    payload: serde_json::Value,
}

/// An envelope that another was made from.
#[derive(Debug, ToSchema)]
#[schema(as = Parent, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
})))]
pub(in crate::http) struct ParentSchema {
    /// Its id.
    #[schema(value_type = EnvelopeIdText)]
    id: String,
    /// Digest of its payload.
    #[schema(value_type = DigestHex)]
    content_hash: String,
}

/// What the gates said of what was asked and of what was answered.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "input": null, "system": null, "output": null })))]
pub(in crate::http) struct Receipts {
    /// Of the prompt.
    input: Option<ReceiptSchema>,
    /// Of the system text.
    system: Option<ReceiptSchema>,
    /// Of what was said before the prompt; absent if nothing was.
    #[schema(required = false)]
    history: Option<ReceiptSchema>,
    /// Of the answer.
    output: Option<ReceiptSchema>,
}

/// What a run of gates leaves in an envelope.
#[derive(Debug, ToSchema)]
#[schema(as = Receipt, examples(json!({
    "profile": "inference-output",
    "passed": true,
    "constitution": "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881",
    "input_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "gates": [],
})))]
pub(in crate::http) struct ReceiptSchema {
    /// Which gates judged.
    #[schema(value_type = GateProfile)]
    profile: String,
    /// Whether no strict gate refused.
    passed: bool,
    /// Digest of the constitution they judged by.
    #[schema(value_type = DigestHex)]
    constitution: String,
    /// Digest of what was judged.
    #[schema(value_type = DigestHex)]
    input_hash: String,
    /// Of the first strict gate that failed; absent if none did.
    #[schema(value_type = RejectCodeName, required = false)]
    code: String,
    /// Why it failed; absent if none did.
    #[schema(required = false)]
    reason: String,
    /// What each gate said, in order.
    gates: Vec<ReceiptGate>,
}

/// What one gate said.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({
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
pub(in crate::http) struct ReceiptGate {
    /// Its name.
    #[schema(value_type = Gate)]
    gate: String,
    /// Whether the content passed it.
    passed: bool,
    /// Why not.
    #[schema(value_type = Option<RejectCodeName>, required)]
    code: Option<String>,
    /// What was compared.
    #[schema(value_type = Option<Score>, required)]
    score: Option<f64>,
    /// With what.
    #[schema(value_type = Option<Score>, required)]
    threshold: Option<f64>,
    /// Who vouches for the score.
    #[schema(value_type = ScoreSource)]
    source: String,
    /// What not passing means.
    #[schema(value_type = Enforcement)]
    enforcement: String,
    /// What measured the score.
    #[schema(required)]
    scorer: Option<String>,
    /// Its version.
    #[schema(required)]
    version: Option<String>,
    /// What the verdict rests on; never holds content.
    #[schema(value_type = Option<AnyJson>, required)]
    evidence: Option<serde_json::Value>,
}

/// An envelope that was made here: all its fields, and the whole once more.
#[derive(Debug, ToSchema)]
#[schema(as = Sealed)]
pub(in crate::http) struct SealedSchema {
    /// The fields of the envelope.
    #[serde(flatten)]
    fields: EnvelopeSchema,
    /// The envelope, byte for byte what was signed.
    envelope: EnvelopeSchema,
}

/// Whether an envelope is valid.
#[derive(Debug, ToSchema)]
#[schema(as = Report, examples(json!({
    "valid": false,
    "code": "RejectExpired",
    "error": "expired 12 s ago",
    "checks": [{ "check": "time", "passed": false, "detail": "expired 12 s ago" }],
})))]
pub(in crate::http) struct ReportSchema {
    /// Whether every check held.
    valid: bool,
    /// Why not; null when valid.
    #[schema(value_type = Option<RejectCodeName>, required)]
    code: Option<String>,
    /// The same in words.
    #[schema(required)]
    error: Option<String>,
    /// The checks in order, up to the first that failed.
    checks: Vec<ReportCheck>,
}

/// One step of verification.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "check": "signature", "passed": true, "detail": null })))]
pub(in crate::http) struct ReportCheck {
    /// Its name.
    check: String,
    /// Whether it held.
    passed: bool,
    /// What was seen.
    #[schema(required)]
    detail: Option<String>,
}

/// What the log knows of an envelope.
#[derive(Debug, ToSchema)]
#[schema(as = Head, examples(json!({
    "id": "pci_79b5562e8fe654f94078b112e8a98ba7",
    "at": "2026-01-31T12:00:00.000Z",
    "sender": "2152f8d19b791d24453242e15f2eab6c",
    "content_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "constitution": "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881",
})))]
pub(in crate::http) struct HeadSchema {
    /// Its id.
    #[schema(value_type = EnvelopeIdText)]
    id: String,
    /// When it was sealed.
    #[schema(value_type = TimeText)]
    at: String,
    /// The identity that sealed it.
    #[schema(value_type = NodeIdHex)]
    sender: String,
    /// Digest of its payload.
    #[schema(value_type = DigestHex)]
    content_hash: String,
    /// Digest of the constitution it was made under.
    #[schema(value_type = DigestHex)]
    constitution: String,
}

/// An envelope that this node made.
#[derive(Debug, ToSchema)]
#[schema(as = Found)]
pub(in crate::http) struct FoundSchema {
    /// What the log knows of it.
    #[serde(flatten)]
    head: HeadSchema,
    /// True: this node made it.
    issued: bool,
    /// The envelope itself; null when it was removed for its age or for want of room.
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
    /// `application/vnd.in-toto+json`.
    #[serde(rename = "payloadType")]
    payload_type: String,
    /// The statement, in base64.
    payload: String,
    /// One, by the node's active key.
    signatures: Vec<AttestationSignature>,
}

/// A signature of a DSSE envelope.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct AttestationSignature {
    /// The public key, in hex.
    #[schema(value_type = DigestHex)]
    keyid: String,
    /// Ed25519 over DSSE's pre-authentication encoding, in base64.
    sig: String,
}

/// A page of the log, newest first.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "envelopes": [], "next": null })))]
pub(in crate::http) struct LogPage {
    /// As many as were asked for, or fewer at the end.
    envelopes: Vec<HeadSchema>,
    /// What to give as `after` for the next page; null at the end.
    #[schema(value_type = Option<EnvelopeIdText>, required)]
    next: Option<String>,
}

/// By this record one key took the place of another. Both signed it.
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
    /// The form of the record.
    r#type: String,
    /// The key that signs no more.
    #[schema(value_type = PublicKeyHex)]
    old_public_key: String,
    /// The key in its place.
    #[schema(value_type = PublicKeyHex)]
    new_public_key: String,
    /// When.
    #[schema(value_type = TimeText)]
    at: String,
    /// Of the old key, over the above.
    #[schema(value_type = SignatureHex)]
    signature: String,
    /// Of the new key, over the above with the signature.
    #[schema(value_type = SignatureHex)]
    proof: String,
}

/// That the node is there.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "status": "alive" })))]
pub(in crate::http) struct Signal {
    /// alive or ready, as was asked.
    status: String,
}
