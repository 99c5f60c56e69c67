//! Gate checks and receipts: `/api/v1/pci/gates/check`.

use bizra_gates::constitution::document::Enforcement;
use bizra_gates::gate::{GateCheckReceipt, GateVerdict};
use bizra_gates::profile::{Gate, GateProfile};
use bizra_gates::score::{Score, ScoreSource};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::schema::{AnyJson, Base64Text, DigestHex, RejectCodeName};

/// Content to run through the gates (guardrail checks). Give exactly one of `content` and `content_b64`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = GatesCheckRequest, examples(json!({
    "content": "The node measures what it judges.",
    "snr_score": 0.9,
    "ihsan_score": 0.97,
})))]
pub struct GatesCheckRequest {
    /// Content to check, as text.
    pub content: Option<String>,
    /// Content as base64-encoded bytes.
    #[schema(value_type = Option<Base64Text>)]
    pub content_b64: Option<String>,
    /// `text/plain` or `application/json`. Default: JSON if `sender_id` or `envelope_id` is set, otherwise text.
    #[schema(pattern = "^(text/plain|application/json)(;.*)?$")]
    pub content_type: Option<String>,
    /// Signal-to-noise score claimed by the author. If the node also measures this score, the lower of the two is used.
    #[schema(value_type = Option<Score>)]
    pub snr_score: Option<f64>,
    /// Ihsan (quality) score claimed by the content's author. If the node also measures this score, the lower of the
    /// two is used.
    #[schema(value_type = Option<Score>)]
    pub ihsan_score: Option<f64>,
    /// Id of the content's sender. If set, the content is treated as the payload of a signed envelope.
    pub sender_id: Option<String>,
    /// Id of the envelope that the content comes from.
    pub envelope_id: Option<String>,
    /// Name of the gate profile, which selects the gates to run. Default: `check`.
    #[schema(value_type = Option<GateProfile>)]
    pub profile: Option<String>,
    /// Source texts against which the content's claims are checked.
    pub sources: Option<Vec<String>>,
}

/// Result of a gate check.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = GatesChecked)]
pub struct GatesCheckResponse {
    /// True unless a blocking ("strict") gate rejected the content.
    pub passed: bool,
    /// Alias of `passed`, for older clients.
    pub all_passed: bool,
    /// Reason for the rejection; null if the content passed.
    #[schema(required)]
    pub reason: Option<String>,
    /// Machine-readable rejection code of the first strict (blocking) gate that failed.
    #[schema(value_type = Option<RejectCodeName>, required)]
    pub code: Option<String>,
    /// Warnings from failed gates (guardrail checks) in advisory mode, which do not reject the content.
    pub warnings: Vec<String>,
    /// Named set of gates (guardrail checks) that was run.
    pub profile: GateProfile,
    /// Result of each gate, in order.
    pub results: Vec<SingleGateResult>,
    /// Digest of the constitution (the gate policy file) that was applied.
    #[schema(value_type = DigestHex)]
    pub constitution_digest: String,
}

impl From<GateCheckReceipt> for GatesCheckResponse {
    fn from(receipt: GateCheckReceipt) -> Self {
        let to_result = |(index, verdict): (usize, &GateVerdict)| SingleGateResult {
            gate: verdict.gate,
            passed: verdict.passed,
            code: verdict.code.map(|code| code.as_str().to_owned()),
            score: verdict.score,
            threshold: verdict.threshold,
            source: verdict.source,
            enforcement: verdict.enforcement,
            scorer: verdict.scorer_name_and_version().map(|(scorer, _)| scorer.to_owned()),
            version: verdict.scorer_name_and_version().map(|(_, version)| version.to_owned()),
            evidence: verdict.evidence.as_ref().map(|it| json!(it)),
            duration_us: receipt
                .gate_duration(index)
                .map_or(0, |duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)),
        };
        Self {
            passed: receipt.passed(),
            all_passed: receipt.passed(),
            reason: receipt.rejection_reason(),
            code: receipt.rejection_code().map(|code| code.as_str().to_owned()),
            warnings: receipt.warnings(),
            profile: receipt.profile(),
            results: receipt.verdicts().iter().enumerate().map(to_result).collect(),
            constitution_digest: receipt.constitution_digest().to_string(),
        }
    }
}

/// Result of one gate.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = GateResult)]
pub struct SingleGateResult {
    /// Gate name.
    pub gate: Gate,
    /// Whether the content passed this gate.
    pub passed: bool,
    /// Reject code, if the content did not pass.
    #[schema(value_type = Option<RejectCodeName>, required)]
    pub code: Option<String>,
    /// Score that this gate compared with its threshold.
    #[schema(required)]
    pub score: Option<Score>,
    /// Threshold that this gate compared the score with.
    #[schema(required)]
    pub threshold: Option<Score>,
    /// Origin of the gate's score, such as measured by the node or claimed by the caller.
    pub source: ScoreSource,
    /// Effect of failing the gate: `strict` refuses the content, `advisory` warns, and `monitoring` only counts.
    pub enforcement: Enforcement,
    /// Name of the algorithm that computed the gate's score.
    #[schema(required, example = "snr-text")]
    pub scorer: Option<String>,
    /// Version of the scorer.
    #[schema(required, example = "1.0.0")]
    pub version: Option<String>,
    /// Details that explain the gate's verdict. Never includes the checked content.
    #[schema(value_type = Option<AnyJson>, required)]
    pub evidence: Option<Value>,
    /// Evaluation time, in microseconds.
    pub duration_us: u64,
}

/// Gate receipt: the results of all guardrail checks on one piece of content, as recorded in a signed envelope.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Receipt, examples(json!({
    "profile": "inference-output",
    "passed": true,
    "constitution": "2d711642b726b04401627ca9fbac32f5c8530fb1903cc4db02258717921a4881",
    "input_hash": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "gates": [],
})))]
pub struct GateReceipt {
    /// Name of the set of gates (guardrail checks) that was run, such as `inference-output`.
    #[schema(value_type = GateProfile)]
    pub profile: String,
    /// Whether the content passed all strict (blocking) gates.
    pub passed: bool,
    /// Digest of the constitution (the gate policy file) that was applied.
    #[schema(value_type = DigestHex)]
    pub constitution: String,
    /// Digest of the checked content.
    #[schema(value_type = DigestHex)]
    pub input_hash: String,
    /// Machine-readable rejection code of the first strict (blocking) gate that failed; absent if none did.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = RejectCodeName, required = false)]
    pub code: Option<String>,
    /// Reason why a strict (blocking) gate rejected the content; absent if none did.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = String, required = false)]
    pub reason: Option<String>,
    /// Verdict of each gate, in order.
    pub gates: Vec<GateReceiptVerdict>,
}

/// Verdict of one gate.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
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
pub struct GateReceiptVerdict {
    /// Gate name.
    #[schema(value_type = Gate)]
    pub gate: String,
    /// Whether the content passed the gate.
    pub passed: bool,
    /// Reject code, if the gate failed.
    #[schema(value_type = Option<RejectCodeName>, required)]
    pub code: Option<String>,
    /// Score that the gate gave the content and compared with its threshold.
    #[schema(value_type = Option<Score>, required)]
    pub score: Option<f64>,
    /// Threshold with which the gate compared the content's score.
    #[schema(value_type = Option<Score>, required)]
    pub threshold: Option<f64>,
    /// Origin of the gate's score, such as measured by the node or claimed by the caller.
    #[schema(value_type = ScoreSource)]
    pub source: String,
    /// Effect of failing the gate: `strict` refuses the content, `advisory` warns, and `monitoring` only counts.
    #[schema(value_type = Enforcement)]
    pub enforcement: String,
    /// Name of the scoring method that produced the gate's score.
    #[schema(required)]
    pub scorer: Option<String>,
    /// Version of the algorithm that computed the gate's score.
    #[schema(required)]
    pub version: Option<String>,
    /// Details that explain the gate's verdict. They never include the checked content.
    #[schema(value_type = Option<AnyJson>, required)]
    pub evidence: Option<serde_json::Value>,
}
