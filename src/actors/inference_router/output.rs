//! Builds the output gates' inputs: the answer and its metadata.

use std::collections::BTreeSet;
use std::time::Duration;

use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{GenerationResult, InferenceRequest};
use bizra_gates::gate::{ContentMetadata, GateInput};
use bizra_gates::harm::{self, HarmCategory};
use bizra_gates::ihsan::contract::OutputConstraint;
use bizra_gates::ihsan::{ResourceBudgetUsage, ResponseUsageMetric};

/// Maximum number of distinct secrets in an answer that are looked up in its conversation. Further secrets are treated as
/// absent from the conversation, and so as possible leaks.
const SECRETS_MAX: usize = 1024;

/// Whether a credential in the answer to `request` reveals nothing: the conversation has it already, or it has expired.
pub(super) fn is_harmless_credential(request: &InferenceRequest, credential: &str) -> bool {
    // A patch puts a `+` before each line of a key, which is also a digit of base64.
    let credential = credential.strip_prefix('+').unwrap_or(credential);
    harm::is_expired_jwt(credential, bizra_os::clock::now_ms())
        || request.any_message_contains(credential)
}

/// Generated answer with the context that the output gates need.
#[derive(Debug)]
pub(super) struct AnswerForOutputGates<'a> {
    pub(super) request: &'a InferenceRequest,
    pub(super) generated: &'a GenerationResult,
    /// Time that the request was allowed to take.
    pub(super) timeout: Duration,
    pub(super) elapsed: Duration,
    /// Number of recent answers that each backend generated, which shows how evenly requests are distributed.
    pub(super) answers_per_backend: Vec<u64>,
}

impl AnswerForOutputGates<'_> {
    /// Returns the gate inputs, keyed by their names in the envelope: the answer text, any tool calls (which have
    /// effects beyond text), any reasoning, and the other strings of a provider's own answer.
    pub(super) fn gate_inputs(&self) -> Vec<(&'static str, GateInput)> {
        let GenerationResult { tool_calls, reasoning, .. } = self.generated;
        let calls = (!tool_calls.is_empty()).then(|| {
            let decoded = tool_calls
                .iter()
                .map(ToolCall::to_text_for_content_scan)
                .collect::<Vec<_>>()
                .join("\n\n");
            let secrets_already_in_conversation = self.secrets_already_in_conversation(&decoded);
            let metadata = (!secrets_already_in_conversation.is_empty()).then(|| {
                Box::new(ContentMetadata {
                    secrets_already_in_conversation,
                    ..ContentMetadata::default()
                })
            });
            ("calls", GateInput { metadata, ..GateInput::from_plain_text(decoded) })
        });
        let reasoning = (!reasoning.trim().is_empty()).then(|| {
            let metadata = Some(Box::new(ContentMetadata {
                is_reasoning: true,
                ..ContentMetadata::default()
            }));
            ("thoughts", GateInput { metadata, ..GateInput::from_plain_text(reasoning.clone()) })
        });
        let other_text = self.generated.forwarded.as_ref().map_or("", |it| &it.other_text);
        let other = (!other_text.trim().is_empty()).then(|| {
            let metadata = Some(Box::new(ContentMetadata {
                secrets_already_in_conversation: self.secrets_already_in_conversation(other_text),
                skips_advisory_snr: true,
                ..ContentMetadata::default()
            }));
            (
                "other_output",
                GateInput { metadata, ..GateInput::from_plain_text(other_text.to_owned()) },
            )
        });
        [("output", self.answer_text_gate_input())]
            .into_iter()
            .chain(calls)
            .chain(reasoning)
            .chain(other)
            .collect()
    }

    /// Returns the secrets in `text` that the conversation already contains, which are therefore not leaks.
    fn secrets_already_in_conversation(&self, text: &str) -> Vec<String> {
        let spans = harm::find_sensitive_spans(text)
            .into_iter()
            .filter(|it| it.kind.category() == HarmCategory::Secrets);
        let secrets: BTreeSet<&str> = spans.map(|it| it.longest_word(text)).collect();
        secrets
            .into_iter()
            .take(SECRETS_MAX)
            .filter(|it| is_harmless_credential(self.request, it))
            .map(str::to_owned)
            .collect()
    }

    fn answer_text_gate_input(&self) -> GateInput {
        let Self { request, generated, .. } = self;
        let (used, max) = (to_u64(generated.completion_tokens), to_u64(request.max_tokens));
        let excludes = request.stop.iter().cloned().map(OutputConstraint::Excludes);
        let metadata = ContentMetadata {
            contract: [OutputConstraint::TokensMax(max)].into_iter().chain(excludes).collect(),
            tokens: Some(used),
            budgets: vec![
                ResourceBudgetUsage { resource: ResponseUsageMetric::Tokens, used, allowed: max },
                ResourceBudgetUsage {
                    resource: ResponseUsageMetric::LatencyMs,
                    used: millis(self.elapsed),
                    allowed: millis(self.timeout),
                },
            ],
            provider_counts: self.answers_per_backend.clone(),
            secrets_already_in_conversation: self.secrets_already_in_conversation(&generated.text),
            ..ContentMetadata::default()
        };
        let metadata = Some(Box::new(metadata));
        GateInput { metadata, ..GateInput::from_plain_text(generated.text.clone()) }
    }
}

fn to_u64(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
