//! Gates: side-effect-free checks (guardrails) on content, grouped into one fixed profile per kind of content.
//!
//! A run evaluates the profile's gates in order and stops at the first strict gate that fails. Scores are measured from
//! the content; a claimed score can only lower a measured one. The result is a [`GateCheckReceipt`], which the
//! content's envelope summarizes.

mod measure;
pub mod moderation;
mod receipt;
mod run;

use std::fmt;
use std::ops::Range;

use bizra_proof::digest::Digest;
use bizra_proof::identity::PublicKey;
use bizra_proof::reject::RejectCode;
use bytes::Bytes;
use serde::{Serialize, Serializer};

use crate::constitution::Constitution;
use crate::constitution::document::Enforcement;
use crate::fate::approval::VerifiedHumanApproval;
use crate::fate::{self, ActionCost, AutonomyLevel, FateReport};
pub use crate::gate::receipt::{GateCheckReceipt, GateSummary};
pub use crate::gate::run::{run, run_gates_timed};
use crate::harm::{self, CachedHarmScan, HarmReport};
use crate::ihsan::contract::OutputConstraint;
use crate::ihsan::{
    self, IhsanAssessment, ParentEnvelopeCounts, ResourceBudgetUsage, TooFewVerifiedDimensions,
};
use crate::profile::{Gate, GateProfile};
use crate::score::{Score, ScoreSource};
use crate::snr::{self, SnrError, SnrReport};
use crate::trust::{Reputation, SenderBlockReason};

/// Maximum size in bytes of the content that the gates check; equals the envelope payload limit.
pub const CONTENT_BYTES_MAX: usize = 1024 * 1024;

/// Format of the content that the gates check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContentType {
    /// UTF-8 text.
    Text,
    /// Strict JSON (I-JSON, RFC 7493). Only the strings in it are scored.
    Json,
}

/// Content for the gates (guardrail checks) to evaluate, with optional metadata and caller-supplied scores.
#[derive(Clone, Debug)]
pub struct GateInput {
    /// Bytes to check, such as a prompt, a completion or a peer's message.
    pub content: Bytes,
    /// Format of the content.
    pub content_type: ContentType,
    /// Signal-to-noise score reported by the caller. It can lower a measured score but not raise it.
    pub snr_claim: Option<Score>,
    /// Ihsan (quality) score reported by the caller. It can lower a measured score but not raise it.
    pub ihsan_claim: Option<Score>,
    /// Metadata that some gates need, such as the sender or source texts.
    pub metadata: Option<Box<ContentMetadata>>,
}

impl GateInput {
    /// Creates an input of plain text, without caller-supplied scores or metadata.
    pub fn from_plain_text(content: impl Into<Bytes>) -> Self {
        let content = content.into();
        let (content_type, metadata) = (ContentType::Text, None);
        Self { content, content_type, snr_claim: None, ihsan_claim: None, metadata }
    }

    /// Creates an input by joining chat messages with blank lines. Each message comes with a cache for its scan for
    /// secrets, personal data and prompt injection, so that unchanged history need not be scanned again.
    pub fn from_messages(messages: Vec<(&str, CachedHarmScan)>, skips_advisory_snr: bool) -> Self {
        let mut content = String::with_capacity(messages.iter().map(|it| it.0.len() + 2).sum());
        let append = |(index, (text, scan)): (usize, (&str, CachedHarmScan))| {
            content.extend([if index == 0 { "" } else { "\n\n" }, text]);
            (content.len() - text.len()..content.len(), scan)
        };
        let messages = messages.into_iter().enumerate().map(append).collect();
        let metadata =
            ContentMetadata { messages, skips_advisory_snr, ..ContentMetadata::default() };
        Self { metadata: Some(Box::new(metadata)), ..Self::from_plain_text(content) }
    }

    /// Estimates the cost of checking this input, as a number of bytes to scan. Messages whose cached scan result can
    /// be reused add almost nothing.
    pub fn estimated_bytes_to_scan(
        &self,
        constitution: &Constitution,
        profile: GateProfile,
    ) -> usize {
        let metadata =
            self.metadata.as_ref().filter(|it| it.should_skip_snr_gate(constitution, profile));
        let messages = metadata
            .map(|it| it.reusable_message_harm_scans(constitution, profile))
            .unwrap_or_default();
        if messages.is_empty() {
            return self.content.len();
        }
        let unscanned = messages.iter().filter(|(_, scan)| !scan.is_done());
        // Scanned text is only validated as UTF-8.
        self.content.len() / 256 + unscanned.map(|(range, _)| range.len()).sum::<usize>()
    }
}

/// Maximum number of source texts that a caller may supply to check an answer's grounding; each is read on every check.
pub const SOURCES_MAX: usize = 32;

/// Metadata about checked content, such as its sender and sources. The gates report absent values as missing and assume
/// no defaults.
#[derive(Clone, Debug, Default)]
pub struct ContentMetadata {
    /// Reference texts that should support the content's sentences, for the grounding score.
    pub sources: Vec<String>,
    /// Constraints that the content must satisfy, such as valid JSON or a maximum length.
    pub contract: Vec<OutputConstraint>,
    /// Token count reported by the model.
    pub tokens: Option<u64>,
    /// Resource budgets and usage for generating the content.
    pub budgets: Vec<ResourceBudgetUsage>,
    /// Number of parent envelopes that the content cites, and how many of them this node has.
    pub provenance: Option<ParentEnvelopeCounts>,
    /// Number of recent responses from each model provider, including this response; measures how evenly work is
    /// spread.
    pub provider_counts: Vec<u64>,
    /// Signer of the content. Set this only after verifying the signature.
    pub sender: Option<PublicKey>,
    /// Action that would be taken on the content, which the FATE policy check evaluates.
    pub action: Option<FateProposedAction>,
    /// Secrets that the prompt or chat history already contains; a completion that repeats one is not blocked. A secret
    /// of several words is stored as its longest word.
    pub secrets_already_in_conversation: Vec<String>,
    /// Whether the content is a model's reasoning text. Reasoning is rejected only if malformed; other gates merely
    /// warn.
    pub is_reasoning: bool,
    /// Byte range of each chat message in the content, with its cached scan for secrets, personal data and prompt
    /// injection. Set by [`GateInput::from_messages`]. If the list is empty, the content is scanned as one text.
    pub messages: Vec<(Range<usize>, CachedHarmScan)>,
    /// Whether to skip the signal-to-noise check when it is configured only to warn or count, and so cannot reject the
    /// content.
    pub skips_advisory_snr: bool,
}

impl ContentMetadata {
    /// Returns each message's cached scan for secrets, personal data and prompt injection. Returns an empty slice if a
    /// detection could reject the content: all messages must then be scanned as one text, to catch a phrase split
    /// between two of them.
    fn reusable_message_harm_scans(
        &self,
        constitution: &Constitution,
        profile: GateProfile,
    ) -> &[(Range<usize>, CachedHarmScan)] {
        let is_strict = |gate| constitution.enforcement(profile, gate) == Enforcement::Strict;
        if self.messages.is_empty() || is_strict(Gate::Harm) || is_strict(Gate::Ihsan) {
            &[]
        } else {
            &self.messages
        }
    }

    fn should_skip_snr_gate(&self, constitution: &Constitution, profile: GateProfile) -> bool {
        self.skips_advisory_snr
            && constitution.enforcement(profile, Gate::Snr) != Enforcement::Strict
    }
}

/// Action that would be taken on the checked content, with its cost and risk, as input for the FATE policy check.
///
/// A field that is `None` fails the check, except for `risk` and `approval`. Harm, Ihsan (quality) and compliance with
/// the output constraints are not supplied here, because the gates measure them.
#[derive(Clone, Debug, Default)]
pub struct FateProposedAction {
    /// Hash of the action's declared intent (its stated purpose).
    pub intent_declared: Option<Digest>,
    /// Hash of the intent (purpose) that the content claims to serve; must equal `intent_declared`.
    pub intent_of_output: Option<Digest>,
    /// Public key that will sign the content.
    pub signer: Option<PublicKey>,
    /// Public keys that this node knows; `signer` must be among them.
    pub known_keys: Option<Vec<PublicKey>>,
    /// Whether the store for gate receipts (records of check results) is available and writable.
    pub receipt_ready: Option<bool>,
    /// Hash of the action's inputs. The transparency check requires it to be set, but does not verify its value.
    pub inputs: Option<Digest>,
    /// Name of the model that produced the content.
    pub model: Option<String>,
    /// Cost of the action.
    pub cost: Option<ActionCost>,
    /// Maximum allowed cost.
    pub cost_max: Option<ActionCost>,
    /// Degree to which the action runs without human oversight, which selects its risk limit.
    pub autonomy: Option<AutonomyLevel>,
    /// Risk of the action, 0 if `None`. The gate uses the greater of this and the content's harm score.
    pub risk: Option<Score>,
    /// Whether the action is reversible.
    pub is_reversible: Option<bool>,
    /// Signed human approval, which a risky and irreversible action needs.
    pub approval: Option<VerifiedHumanApproval>,
}

/// Node state that the gates need besides the content: the current time and the sender's reputation.
#[derive(Clone, Copy, Debug)]
pub struct GateContext {
    /// The wall clock, in milliseconds since the Unix epoch.
    pub now_ms: i64,
    /// The sender's reputation.
    pub reputation: Reputation,
}

impl Default for GateContext {
    /// Returns a context in which the sender has full trust and the current time is the Unix epoch.
    fn default() -> Self {
        Self { now_ms: 0, reputation: Reputation::FULL }
    }
}

/// Result of one gate (content check): pass or fail, with the score and supporting details.
#[derive(Clone, Debug, PartialEq)]
pub struct GateVerdict {
    /// The gate that ran.
    pub gate: Gate,
    /// Whether the content passed the gate. If the gate is only advisory, a failure does not stop the later gates.
    pub passed: bool,
    /// Machine-readable reason for the failure. `None` if the gate passed, or if a non-strict gate had no score to
    /// evaluate.
    pub code: Option<RejectCode>,
    /// Evaluated score, if the gate uses one and it was available.
    pub score: Option<Score>,
    /// Threshold for the score, if the gate uses one.
    pub threshold: Option<Score>,
    /// Whether the score was measured by this node, claimed by the caller or unavailable.
    pub source: ScoreSource,
    /// Effect of a failure of this gate: reject, warn or only count.
    pub enforcement: Enforcement,
    /// Details that explain the result, such as the detected secrets or the score's components.
    pub evidence: Option<GateEvidence>,
}

impl GateVerdict {
    /// Name and version of the scoring algorithm behind this verdict; `None` if the evidence names none.
    pub fn scorer_name_and_version(&self) -> Option<(&'static str, &'static str)> {
        match self.evidence.as_ref()? {
            GateEvidence::Harm(_) | GateEvidence::HarmVeto(_) => {
                Some((harm::DETECTOR, harm::VERSION))
            }
            GateEvidence::Ihsan(..) | GateEvidence::SafetyOnly => {
                Some((ihsan::SCORER, ihsan::VERSION))
            }
            GateEvidence::Snr(_) | GateEvidence::SnrUnavailable(_) => {
                Some((snr::SCORER, snr::version()))
            }
            GateEvidence::Fate(_) => Some((fate::CHECK_NAME, fate::VERSION)),
            GateEvidence::Moderation(_)
            | GateEvidence::Failure(_)
            | GateEvidence::Reputation(_) => None,
        }
    }
}

/// Details that explain why a gate (content check) passed or failed.
#[derive(Clone, Debug, PartialEq)]
pub enum GateEvidence {
    /// Description of a format error, or of why the gate could not be evaluated.
    Failure(String),
    /// Reason why the sender is blocked.
    Reputation(SenderBlockReason),
    /// Secrets, personal data and prompt injection that were detected.
    Harm(Box<HarmReport>),
    /// Per-dimension results of the Ihsan (quality) score, and what is lacking if too few dimensions were verified.
    Ihsan(Box<IhsanAssessment>, Option<Box<TooFewVerifiedDimensions>>),
    /// No metadata was supplied and no harm was found, so safety is the only verified dimension of the Ihsan (quality)
    /// score.
    SafetyOnly,
    /// Detected harm above the allowed maximum, which fails the Ihsan (quality) gate regardless of its score.
    HarmVeto(Box<HarmReport>),
    /// Components of the signal-to-noise score.
    Snr(Box<SnrReport>),
    /// Reason why the signal-to-noise score could not be measured.
    SnrUnavailable(SnrError),
    /// Comparisons made by the FATE policy check of an action.
    Fate(Box<FateReport>),
    /// Probability that a moderation model assigned to the text being objectionable.
    Moderation(Box<moderation::ModerationScore>),
}

impl GateEvidence {
    /// Whether this evidence is a complete rejection reason by itself, such as a format error or a blocked sender, so
    /// that no score needs to be quoted.
    fn fully_explains_rejection(&self) -> bool {
        match self {
            Self::Failure(_)
            | Self::Reputation(_)
            | Self::HarmVeto(_)
            | Self::Moderation(_)
            | Self::Fate(_) => true,
            Self::Harm(_)
            | Self::Ihsan(..)
            | Self::SafetyOnly
            | Self::Snr(_)
            | Self::SnrUnavailable(_) => false,
        }
    }
}

/// Serializes the details of a check's result as a JSON object or string. Never includes the checked content.
impl Serialize for GateEvidence {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Failure(_) | Self::Reputation(_) | Self::SnrUnavailable(_) => {
                serializer.collect_str(self)
            }
            Self::Harm(harm) | Self::HarmVeto(harm) => {
                harm.to_evidence_json().serialize(serializer)
            }
            Self::Ihsan(assessment, _) => assessment.serialize(serializer),
            Self::SafetyOnly => ihsan::assessment_for_harmless_content().serialize(serializer),
            Self::Snr(snr) => snr.to_evidence_json().serialize(serializer),
            Self::Fate(report) => report.to_json().serialize(serializer),
            Self::Moderation(score) => score.serialize(serializer),
        }
    }
}

/// Formats the details of a gate's result as a human-readable rejection reason.
impl fmt::Display for GateEvidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failure(message) => f.write_str(message),
            Self::Reputation(reason) => reason.fmt(f),
            Self::Harm(harm) => write_harm_findings(harm, f),
            Self::HarmVeto(harm) => {
                write!(
                    f,
                    "harm score {} exceeds the limit (veto): ",
                    harm.overall_score().value()
                )?;
                write_harm_findings(harm, f)
            }
            Self::Ihsan(_, Some(shortfall)) => shortfall.fmt(f),
            Self::Ihsan(_, None) => f.write_str("measured"),
            Self::SafetyOnly => f.write_str("only the safety dimension is verified"),
            Self::Snr(snr) => write!(f, "measured over {} words", snr.words),
            Self::SnrUnavailable(error) => error.fmt(f),
            Self::Moderation(it) => write!(
                f,
                "moderation model {} flagged the text starting at byte {} with probability {:.2}",
                it.model,
                it.at,
                it.probability.value()
            ),
            Self::Fate(report) => {
                f.write_str(report.failure_reason().as_deref().unwrap_or("all FATE checks passed"))
            }
        }
    }
}

/// Maximum number of harm detections that a rejection message lists; the JSON evidence has the rest.
const LISTED_FINDINGS_MAX: usize = 3;

/// Writes the kind and byte offset of the first few harm detections, never the matched text.
fn write_harm_findings(harm: &HarmReport, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    for (index, finding) in harm.findings().iter().take(LISTED_FINDINGS_MAX).enumerate() {
        let comma = if index == 0 { "" } else { ", " };
        write!(f, "{comma}{} at byte {}", finding.kind.description(), finding.offset)?;
    }
    match harm.finding_count().saturating_sub(LISTED_FINDINGS_MAX) {
        0 => Ok(()),
        more => write!(f, " and {more} more"),
    }
}

#[cfg(test)]
mod tests;
