//! Gate receipts: records of which checks ran on a piece of content and with what result.

use std::time::Duration;

use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::reject::RejectCode;
use bytes::Bytes;
use serde::ser::{Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};
use smallvec::SmallVec;

use crate::constitution::document::Enforcement;
use crate::gate::{GateEvidence, GateVerdict};
use crate::profile::{Gate, GateProfile};

/// Number of gate results that a receipt stores inline, without heap allocation; enough for the most common set of
/// gates. Avoids cross-thread frees when content is checked in parallel.
const INLINE_VERDICTS: usize = 3;

/// Record of the gates (checks) run on a piece of content: each gate's result, the content, and the hash of the policy
/// in force.
///
/// The content is hashed only on demand.
#[derive(Clone, Debug)]
pub struct GateCheckReceipt {
    profile: GateProfile,
    code: Option<RejectCode>,
    /// Reason why no gate could run.
    error: Option<Box<str>>,
    verdicts: SmallVec<[GateVerdict; INLINE_VERDICTS]>,
    constitution: Digest,
    content: Bytes,
    durations: Vec<Duration>,
}

impl GateCheckReceipt {
    /// Creates an empty record of check results. [`Self::passed`] is false until a result is added.
    pub(super) fn new(profile: GateProfile, constitution: Digest) -> Self {
        Self {
            profile,
            code: None,
            error: None,
            verdicts: SmallVec::new(),
            constitution,
            content: Bytes::new(),
            durations: Vec::new(),
        }
    }

    /// Attaches the checked content to the receipt.
    pub(super) fn with_content(self, content: Bytes) -> Self {
        Self { content, ..self }
    }

    /// Creates a failed receipt for content that no gate could check, because of a timeout, overload or internal error.
    pub fn rejected_without_checks(
        profile: GateProfile,
        constitution: Digest,
        content: Bytes,
        code: RejectCode,
        reason: &str,
    ) -> Self {
        let receipt = Self::new(profile, constitution).with_content(content);
        Self { code: Some(code), error: Some(reason.into()), ..receipt }
    }

    /// Appends a gate's result; returns whether it is a strict failure, after which no further gate runs.
    pub(super) fn record_verdict_and_check_rejected(&mut self, verdict: GateVerdict) -> bool {
        let is_rejected = !verdict.passed && verdict.enforcement == Enforcement::Strict;
        if is_rejected {
            self.code = verdict.code;
        }
        self.verdicts.push(verdict);
        is_rejected
    }

    /// Records the duration of the last gate.
    pub(super) fn record_last_gate_duration(&mut self, duration: Duration) {
        self.durations.push(duration);
    }

    /// The profile (set of gates for one kind of content) that was run.
    pub fn profile(&self) -> GateProfile {
        self.profile
    }

    /// Whether every strict gate passed. False if no gate ran.
    pub fn passed(&self) -> bool {
        self.code.is_none() && !self.verdicts.is_empty()
    }

    /// Machine-readable reason for the rejection: from the first failed strict gate, or the error that prevented the
    /// checks.
    pub fn rejection_code(&self) -> Option<RejectCode> {
        self.code
    }

    /// Human-readable rejection reason; `None` if there is no reject code.
    pub fn rejection_reason(&self) -> Option<String> {
        self.code?;
        match &self.error {
            Some(error) => Some(error.to_string()),
            None => self.verdicts.last().map(failure_reason),
        }
    }

    /// Warning messages from failed advisory gates.
    pub fn warnings(&self) -> Vec<String> {
        let is_warning = |verdict: &&GateVerdict| {
            verdict.code.is_some() && verdict.enforcement == Enforcement::Advisory
        };
        self.verdicts.iter().filter(is_warning).map(failure_reason).collect()
    }

    /// Results of the gates in evaluation order, up to and including the first failed strict gate.
    pub fn verdicts(&self) -> &[GateVerdict] {
        &self.verdicts
    }

    /// Duration of the gate at `index`, if the run was timed.
    pub fn gate_duration(&self, index: usize) -> Option<Duration> {
        self.durations.get(index).copied()
    }

    /// Hash of the constitution (gate policy) under which the content was checked.
    pub fn constitution_digest(&self) -> Digest {
        self.constitution
    }

    /// The checked content.
    pub fn content(&self) -> &[u8] {
        &self.content
    }

    /// Domain-separated BLAKE3 hash of the checked content, recomputed on each call.
    pub fn input_hash(&self) -> Digest {
        domain_separated_digest(&self.content)
    }

    /// Returns the names of the passed and failed gates, as recorded in an answer's envelope.
    pub fn summary(&self) -> GateSummary {
        let gates_where = |is_wanted: fn(&GateVerdict) -> bool| {
            self.verdicts.iter().filter(|it| is_wanted(it)).map(|it| it.gate).collect()
        };
        let moderation = self.verdicts.iter().find_map(|it| match &it.evidence {
            Some(GateEvidence::Moderation(score)) => Some(score),
            _ => None,
        });
        GateSummary {
            passed: gates_where(|it| it.passed),
            failed: gates_where(|it| !it.passed && (it.code.is_some() || it.score.is_some())),
            moderation_model: moderation.map(|it| it.model.clone()),
            moderation_model_digest: moderation.and_then(|it| it.model_digest.clone()),
        }
    }

    /// Serializes the receipt to a JSON value.
    pub fn to_json(&self) -> Value {
        json!(self)
    }
}

/// Names of the gates (guardrail checks) that a prompt or an answer passed and failed. Passing does not mean that the
/// text is factually correct.
///
/// Gates that could not score the text are omitted. Scores and hashes are omitted too, because they would let an
/// attacker confirm a guess at the prompt.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize, utoipa::ToSchema)]
#[schema(examples(json!({ "passed": ["schema", "harm"], "failed": ["snr"] })))]
pub struct GateSummary {
    /// Gates that the text passed, in order.
    pub passed: Vec<Gate>,
    /// Gates (checks) that the text failed; omitted if there are none. A failure rejects the text only if that gate's
    /// enforcement is `strict`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub failed: Vec<Gate>,
    /// Name of the classifier model that the moderation gate (`meaning`) used, if that gate ran.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moderation_model: Option<String>,
    /// Digest of the moderation model, if its backend reports one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moderation_model_digest: Option<String>,
}

/// Serializes the receipt for API responses and proposals, without the content or timings.
impl Serialize for GateCheckReceipt {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("profile", self.profile.as_str())?;
        map.serialize_entry("passed", &self.passed())?;
        map.serialize_entry("constitution", &self.constitution.to_hex())?;
        map.serialize_entry("input_hash", &self.input_hash().to_hex())?;
        if let (Some(code), Some(reason)) = (self.code, self.rejection_reason()) {
            map.serialize_entry("code", code.as_str())?;
            map.serialize_entry("reason", &reason)?;
        }
        map.serialize_entry("gates", self.verdicts())?;
        map.end()
    }
}

impl Serialize for GateVerdict {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (scorer, version) = self.scorer_name_and_version().unzip();
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("gate", self.gate.as_str())?;
        map.serialize_entry("passed", &self.passed)?;
        map.serialize_entry("code", &self.code.map(RejectCode::as_str))?;
        map.serialize_entry("score", &self.score)?;
        map.serialize_entry("threshold", &self.threshold)?;
        map.serialize_entry("source", self.source.as_str())?;
        map.serialize_entry("enforcement", self.enforcement.as_str())?;
        map.serialize_entry("scorer", &scorer)?;
        map.serialize_entry("version", &version)?;
        map.serialize_entry("evidence", &self.evidence)?;
        map.end()
    }
}

/// Formats the reason why a gate failed.
fn failure_reason(verdict: &GateVerdict) -> String {
    let gate = verdict.gate.as_str();
    let evidence = verdict.evidence.as_ref();
    match (evidence, verdict.score, verdict.threshold) {
        (Some(GateEvidence::Harm(harm)), _, Some(ceiling)) => {
            let (value, ceiling) = (harm.overall_score().value(), ceiling.value());
            let findings = GateEvidence::Harm(harm.clone());
            format!("the text appears to contain {findings} (harm score {value}, limit {ceiling})")
        }
        (Some(evidence), _, _) if evidence.fully_explains_rejection() => evidence.to_string(),
        (_, Some(score), Some(threshold)) => {
            format!("the {gate} score {} is below {}", score.value(), threshold.value())
        }
        (Some(evidence), _, _) => format!("the {gate} score is missing: {evidence}"),
        (None, _, _) => format!("the {gate} score is missing"),
    }
}

/// Equality ignores timings.
impl PartialEq for GateCheckReceipt {
    fn eq(&self, other: &Self) -> bool {
        self.profile == other.profile
            && self.code == other.code
            && self.error == other.error
            && self.verdicts == other.verdicts
            && self.constitution == other.constitution
            && self.content == other.content
    }
}
