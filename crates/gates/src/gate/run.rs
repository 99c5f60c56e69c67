//! Runs the gates (content checks) of a profile in order and collects their results in a receipt.

use std::time::Duration;

use bizra_proof::digest::domain_separated_digest;
use bizra_proof::json;
use bizra_proof::reject::RejectCode;
use serde_json::json;

use crate::constitution::Constitution;
use crate::constitution::document::{AnswerRefusalPolicy, Enforcement, HarmSettings};
use crate::fate::{self, FateThresholds, ScorerId};
use crate::gate::measure::LazyContentScores;
use crate::gate::{
    CONTENT_BYTES_MAX, ContentMetadata, ContentType, GateCheckReceipt, GateContext, GateEvidence,
    GateInput, GateVerdict,
};
use crate::harm::{HarmCategory, HarmKind, HarmReport};
use crate::ihsan::{self, IhsanAssessment, IhsanDimension, TooFewVerifiedDimensions};
use crate::profile::{Gate, GateProfile};
use crate::score::{Score, ScoreSource, min_of_measured_and_claimed};
use crate::{harm, snr};

/// Checks `input` with the gates of `profile` in order, stopping at the first strict failure, and returns their
/// results.
///
/// Verdicts do not depend on elapsed time. Work is linear in the content size. Content other than a prompt is limited
/// to [`CONTENT_BYTES_MAX`] bytes.
pub fn run(
    constitution: &Constitution,
    profile: GateProfile,
    input: GateInput,
    context: &GateContext,
) -> GateCheckReceipt {
    run_gates_with_callback(constitution, profile, input, context, |_| ())
}

/// Checks `input` with the gates of `profile` like [`run`], and also records how long each gate took.
///
/// A separate function because reading the clock costs as much as the cheapest gates.
pub fn run_gates_timed(
    constitution: &Constitution,
    profile: GateProfile,
    input: GateInput,
    context: &GateContext,
    mut clock: impl FnMut() -> Duration,
) -> GateCheckReceipt {
    let mut before = clock();
    run_gates_with_callback(constitution, profile, input, context, |receipt| {
        let now = clock();
        receipt.record_last_gate_duration(now.saturating_sub(before));
        before = now;
    })
}

fn run_gates_with_callback(
    constitution: &Constitution,
    profile: GateProfile,
    input: GateInput,
    context: &GateContext,
    mut after_each_gate: impl FnMut(&mut GateCheckReceipt),
) -> GateCheckReceipt {
    let mut receipt = GateCheckReceipt::new(profile, constitution.digest());
    let empty_metadata = ContentMetadata::default();
    let metadata = input.metadata.as_deref().unwrap_or(&empty_metadata);
    let scores = LazyContentScores::new(
        &input,
        metadata,
        metadata.reusable_message_harm_scans(constitution, profile),
    );
    let mut state =
        GateRunState { constitution, profile, input: &input, metadata, context, scores };
    for gate in profile.gates() {
        if *gate == Gate::Snr && metadata.should_skip_snr_gate(constitution, profile) {
            continue;
        }
        let is_rejected = receipt.record_verdict_and_check_rejected(state.evaluate_gate(*gate));
        after_each_gate(&mut receipt);
        if is_rejected {
            break;
        }
    }
    receipt.with_content(input.content)
}

/// Policy, input and cached scores that the gates share while checking one piece of content.
struct GateRunState<'i> {
    constitution: &'i Constitution,
    profile: GateProfile,
    input: &'i GateInput,
    metadata: &'i ContentMetadata,
    context: &'i GateContext,
    scores: LazyContentScores<'i>,
}

impl GateRunState<'_> {
    fn evaluate_gate(&mut self, gate: Gate) -> GateVerdict {
        match gate {
            Gate::Schema => self.check_schema(),
            Gate::Signature => self.check_signature(),
            Gate::Rate => self.check_sender_reputation(),
            Gate::Harm => self.check_harm(),
            Gate::Ihsan => self.check_ihsan(),
            Gate::Snr => self.check_snr(),
            Gate::Fate => self.check_fate(),
            // Not in any profile: it needs a model, and `ModerationSettings::append_verdict` adds its verdict.
            Gate::Meaning => self.pass_fail_verdict(gate, false, None),
        }
    }

    /// Creates a failed verdict for the check `gate`, with its enforcement mode but no score or evidence. Callers
    /// override the fields that they need.
    fn default_failed_verdict(&self, gate: Gate) -> GateVerdict {
        GateVerdict {
            gate,
            passed: false,
            code: None,
            score: None,
            threshold: None,
            source: ScoreSource::Measured,
            enforcement: match self.constitution.enforcement(self.profile, gate) {
                Enforcement::Strict if self.metadata.is_reasoning && gate != Gate::Schema => {
                    Enforcement::Advisory
                }
                enforcement => enforcement,
            },
            evidence: None,
        }
    }

    /// Creates a verdict from a check result, with the gate's reject code on failure.
    fn pass_fail_verdict(
        &self,
        gate: Gate,
        passed: bool,
        evidence: Option<GateEvidence>,
    ) -> GateVerdict {
        let code = (!passed).then_some(reject_code(gate));
        GateVerdict { passed, code, evidence, ..self.default_failed_verdict(gate) }
    }

    fn is_strict(&self, gate: Gate) -> bool {
        self.constitution.enforcement(self.profile, gate) == Enforcement::Strict
    }

    /// Checks the content's size and format.
    fn check_schema(&self) -> GateVerdict {
        let content = &self.input.content;

        // Prompts are exempt: a long conversation can be larger, and the request limits bound it.
        if content.len() > CONTENT_BYTES_MAX && self.profile != GateProfile::InferenceInput {
            let reason = format!("the content exceeds the limit of {CONTENT_BYTES_MAX} bytes");
            return self.pass_fail_verdict(
                Gate::Schema,
                false,
                Some(GateEvidence::Failure(reason)),
            );
        }

        let reason = match self.input.content_type {
            ContentType::Text => self
                .scores
                .content_as_utf8()
                .err()
                .map(|error| format!("the content is not UTF-8: {error}")),
            ContentType::Json => json::validate(content)
                .err()
                .map(|error| format!("the content is not I-JSON: {error}")),
        };

        self.pass_fail_verdict(Gate::Schema, reason.is_none(), reason.map(GateEvidence::Failure))
    }

    /// Checks that the content is signed. The caller that set `sender` has verified the signature.
    fn check_signature(&self) -> GateVerdict {
        let is_signed = self.metadata.sender.is_some();
        let reason = || GateEvidence::Failure("the content has no verified signature".into());
        self.pass_fail_verdict(Gate::Signature, is_signed, (!is_signed).then(reason))
    }

    /// Checks that the sender's trust score meets the minimum and that it is not temporarily blocked.
    fn check_sender_reputation(&self) -> GateVerdict {
        if self.metadata.sender.is_none() {
            let reason = "cannot check reputation: the sender is unknown";
            return self.pass_fail_verdict(
                Gate::Rate,
                false,
                Some(GateEvidence::Failure(reason.into())),
            );
        }
        let settings = &self.constitution.document().trust;
        let GateContext { now_ms, reputation, .. } = self.context;
        let block_reason = reputation.block_reason(*now_ms, settings);
        GateVerdict {
            score: Some(reputation.trust_at(*now_ms, settings)),
            threshold: Some(settings.minimum),
            ..self.pass_fail_verdict(
                Gate::Rate,
                block_reason.is_none(),
                block_reason.map(GateEvidence::Reputation),
            )
        }
    }

    /// Checks that the harm score (secrets, personal data, prompt injection) does not exceed the configured maximum.
    fn check_harm(&self) -> GateVerdict {
        let ceiling = self.constitution.harm_score_max();
        let harm = self.scores.harm_report().clone();
        let value = harm.overall_score();
        // No findings is the common case and needs no evidence.
        let mut verdict = self.pass_fail_verdict(Gate::Harm, value <= ceiling, None);
        let is_strict_on_answer = self.profile == GateProfile::InferenceOutput
            && verdict.enforcement == Enforcement::Strict;
        if is_strict_on_answer && !verdict.passed && !self.should_block_answer(&harm) {
            verdict.enforcement = Enforcement::Advisory;
        }
        let evidence = (value > Score::ZERO).then_some(GateEvidence::Harm(Box::new(harm)));
        GateVerdict { score: Some(value), threshold: Some(ceiling), evidence, ..verdict }
    }

    /// Whether the harm detected in a completion is severe enough, and of a kind configured, to block it. Secrets that
    /// already occur in the conversation do not count.
    fn should_block_answer(&self, harm: &HarmReport) -> bool {
        let HarmSettings { ceiling, answers } = self.constitution.document().harm;
        let policy = answers.unwrap_or(AnswerRefusalPolicy::Credentials);
        if policy == AnswerRefusalPolicy::All
            && harm
                .category_score(HarmCategory::Personal)
                .max(harm.category_score(HarmCategory::Injection))
                > ceiling
        {
            return true;
        }
        let is_blocking = |kind: HarmKind, weight: Score| {
            weight > ceiling
                && (kind.is_credential()
                    || policy != AnswerRefusalPolicy::Credentials
                        && kind.category() == HarmCategory::Secrets)
        };
        let text = self.scores.content_as_utf8().unwrap_or_default();
        let mut spans = harm::find_sensitive_spans(text);
        spans.retain(|it| is_blocking(it.kind, it.weight));
        // A finding without a span is obfuscated with homoglyphs.
        let is_obfuscated =
            harm.findings().iter().filter(|it| is_blocking(it.kind, it.weight)).count()
                > spans.len();
        is_obfuscated
            || spans.iter().any(|span| {
                !self
                    .metadata
                    .secrets_already_in_conversation
                    .iter()
                    .any(|it| it == span.longest_word(text))
            })
    }

    /// Checks the Ihsan (quality) score against its threshold. Excessive harm fails the check regardless of the score.
    fn check_ihsan(&mut self) -> GateVerdict {
        let ceiling = self.constitution.harm_score_max();
        let threshold = Some(self.constitution.ihsan_threshold());
        let harm = self.scores.harm_report();
        if harm.overall_score() > ceiling {
            let evidence = Some(GateEvidence::HarmVeto(Box::new(harm.clone())));
            return GateVerdict {
                threshold,
                ..self.pass_fail_verdict(Gate::Ihsan, false, evidence)
            };
        }
        if self.input.metadata.is_none() && harm.overall_score() == Score::ZERO {
            let measured = self.constitution.safety_only_ihsan_score(self.profile);
            return self.threshold_verdict(
                Gate::Ihsan,
                threshold,
                measured,
                Some(GateEvidence::SafetyOnly),
            );
        }
        let (assessment, overall_score) = self.assess_ihsan();
        let (measured, shortfall) = match overall_score {
            Ok(score) => (Some(score), None),
            Err(shortfall) => (None, Some(Box::new(shortfall))),
        };
        let evidence = GateEvidence::Ihsan(Box::new(assessment), shortfall);
        self.threshold_verdict(Gate::Ihsan, threshold, measured, Some(evidence))
    }

    /// Returns the per-dimension Ihsan (quality) results, and the overall score if enough dimensions were verified.
    fn assess_ihsan(&mut self) -> (IhsanAssessment, Result<Score, TooFewVerifiedDimensions>) {
        let settings = self.constitution.profile_settings(self.profile);
        let assessment = self.scores.ihsan_assessment();
        let overall_score =
            assessment.score_if_coverage_met(&settings.must_verify, settings.coverage_min);
        (assessment, overall_score)
    }

    /// Checks the measured or caller-supplied signal-to-noise score against its threshold.
    fn check_snr(&self) -> GateVerdict {
        let threshold = Some(self.constitution.snr_threshold());
        let (measured, evidence) = match self.scores.snr() {
            Ok(snr) => (Some(snr.score), GateEvidence::Snr(Box::new(snr))),
            Err(error) => (None, GateEvidence::SnrUnavailable(error)),
        };
        self.threshold_verdict(Gate::Snr, threshold, measured, Some(evidence))
    }

    /// Checks the intended action for fidelity, accountability, transparency and ethics (FATE).
    fn check_fate(&mut self) -> GateVerdict {
        let Some(action) = &self.metadata.action else {
            let reason = "the FATE gate needs an intended action, but none was given";
            return self.pass_fail_verdict(
                Gate::Fate,
                false,
                Some(GateEvidence::Failure(reason.into())),
            );
        };
        let (assessment, overall_score) = self.assess_ihsan();
        let harm = self.scores.harm_report();
        let evidence = json!({ "harm": harm.to_evidence_json(), "ihsan": assessment });
        // Detector and verifier output always has a canonical form.
        let evidence = json::to_canonical_bytes(&evidence).ok();
        let scorers = [
            ScorerId { name: harm::DETECTOR, version: harm::VERSION },
            ScorerId { name: ihsan::SCORER, version: ihsan::VERSION },
            ScorerId { name: snr::SCORER, version: snr::version() },
        ];
        let inputs = fate::FateInputs {
            intent_declared: action.intent_declared,
            intent_of_output: action.intent_of_output,
            contract_holds: assessment
                .dimension_score(IhsanDimension::Correctness)
                .map(|it| it == Score::ONE),
            signer: action.signer,
            known_keys: action.known_keys.as_deref(),
            receipt_ready: action.receipt_ready,
            inputs: action.inputs,
            model: action.model.as_deref(),
            scorers: Some(&scorers),
            evidence: evidence.map(|evidence| domain_separated_digest(&evidence)),
            harm: Some(harm.overall_score()),
            ihsan: overall_score.ok(),
            cost: action.cost,
            cost_max: action.cost_max,
            autonomy: action.autonomy,
            // The content's harm score is a lower bound on the risk of any action.
            risk: Some(action.risk.unwrap_or(Score::ZERO).max(harm.overall_score())),
            is_reversible: action.is_reversible,
            approval: action.approval.as_ref(),
        };
        let document = self.constitution.document();
        let report = fate::evaluate_fate_predicates(
            &inputs,
            &FateThresholds {
                harm_max: document.harm.ceiling,
                ihsan_min: document.ihsan.threshold,
                risk_max: document.autonomy.risk_max,
                approval_above: document.autonomy.approval_above,
            },
        );
        self.pass_fail_verdict(
            Gate::Fate,
            report.passed(),
            Some(GateEvidence::Fate(Box::new(report))),
        )
    }

    /// Compares a gate's score with `threshold`. Uses the measured or the caller-supplied score; if both exist, the
    /// lower one.
    fn threshold_verdict(
        &self,
        gate: Gate,
        threshold: Option<Score>,
        measured: Option<Score>,
        evidence: Option<GateEvidence>,
    ) -> GateVerdict {
        let claim = match gate {
            Gate::Snr => self.input.snr_claim,
            _ => self.input.ihsan_claim,
        };
        let effective = min_of_measured_and_claimed(measured, claim);
        let passed = effective.score.is_some() && effective.score >= threshold;
        // A missing score is not a violation, but a strict gate still rejects it.
        let is_violation = !passed && (self.is_strict(gate) || effective.score.is_some());
        GateVerdict {
            passed,
            code: is_violation.then_some(reject_code(gate)),
            score: effective.score,
            threshold,
            source: effective.source,
            evidence,
            ..self.default_failed_verdict(gate)
        }
    }
}

/// Machine-readable error code that is reported when `gate` fails.
fn reject_code(gate: Gate) -> RejectCode {
    match gate {
        Gate::Schema => RejectCode::RejectGateSchema,
        Gate::Signature => RejectCode::RejectGateSig,
        Gate::Rate => RejectCode::RejectGateRate,
        // Harm is the measure of safety, an Ihsan dimension.
        Gate::Harm | Gate::Meaning | Gate::Ihsan => RejectCode::RejectGateIhsan,
        Gate::Snr => RejectCode::RejectGateSNR,
        Gate::Fate => RejectCode::RejectGateFATE,
    }
}
