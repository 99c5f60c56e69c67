//! Builds the envelopes of answers and refusals.

use bizra_domain::inference::check::tokens_concatenate_to_answer;
use bizra_domain::inference::continuation::{AnswerOffset, AnswerSegment, SEGMENTS_MAX};
use bizra_domain::inference::logprobs::logprobs_digest;
use bizra_domain::inference::task::vectors_digest;
use bizra_domain::inference::{
    BackendAttempt, GenerationResult, InferenceError, InferenceRequest, Tier,
    is_single_edge_attempt,
};
use bizra_gates::gate::GateCheckReceipt;
use bizra_os::clock;
use bizra_proof::answer::{
    AnswerPart, AnswerPayload, EgressRecord, INFERENCE, ModelFallback, REFUSAL,
};
use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::envelope::{EnvelopeDraft, EnvelopeId};
use bizra_proof::json::JsonText;
use serde_json::{Value, json};

/// Time to live of an answer's envelope, in seconds: one hour, the maximum that the format allows.
const TTL_S: u32 = 3600;

/// Maximum number of per-token strings recorded in an answer's signed envelope, to keep it within its size limit.
const TOKEN_TEXTS_MAX: usize = 32_768;

/// Inputs for building the envelope of an answer or a refusal.
#[derive(Debug)]
pub(super) struct AnswerEnvelopeInputs<'a> {
    pub(super) request_id: &'a str,
    /// Envelope id, if the requester chose one; otherwise a random id is used.
    pub(super) id: Option<EnvelopeId>,
    pub(super) request: &'a InferenceRequest,
    pub(super) generated: &'a GenerationResult,
    /// Requests sent to external backends.
    pub(super) egress: &'a [EgressRecord],
}

/// Routing details of an answer, such as the backends that generated it.
#[derive(Debug)]
pub(super) struct AnswerRoute<'a> {
    pub(super) tier: Tier,
    pub(super) is_degraded: bool,
    pub(super) attempts: &'a [BackendAttempt],
    pub(super) fallbacks: Vec<ModelFallback>,
    /// Segments of the answer, each with its backend; several if it was continued after an interruption.
    pub(super) segments: &'a [AnswerSegment],
}

impl AnswerEnvelopeInputs<'_> {
    /// Builds the unsigned envelope of an answer. The id and timestamp are fixed here, so that signing and storing it
    /// can be retried. `receipts` holds the gates' verdicts on each checked text, labeled with a name such as `output`.
    pub(super) fn answer_envelope_draft<'r>(
        &self,
        route: &AnswerRoute<'_>,
        receipts: impl Iterator<Item = &'r (&'static str, GateCheckReceipt)> + Clone,
    ) -> Result<EnvelopeDraft, InferenceError> {
        let Self { request, generated, .. } = self;
        let Some((_, output)) = receipts.clone().find(|(name, _)| *name == "output") else {
            return Err(InferenceError::Failed(
                "cannot sign the answer: the output gates gave no verdict".into(),
            ));
        };
        let logprobs =
            (!generated.logprobs.is_empty()).then(|| logprobs_digest(&generated.logprobs));
        let logprobs =
            logprobs.transpose().map_err(|error| InferenceError::Failed(error.to_string()))?;
        let is_direct = is_single_edge_attempt(route.tier, route.attempts);
        // The gates check only the text and the tool calls, so omit the tokens unless they concatenate to exactly
        // those.
        let has_tokens = generated.token_texts.len() <= TOKEN_TEXTS_MAX
            && tokens_concatenate_to_answer(
                &generated.token_texts,
                &generated.text,
                &generated.tool_calls,
            );
        let withheld = generated.forwarded.as_ref().and_then(|it| it.withheld.as_ref());
        let payload = AnswerPayload {
            r#type: INFERENCE.to_owned(),
            model_digest: generated.model_digest.clone(),
            converted_from: generated.converted_from.clone(),
            engine: generated.engine.clone(),
            tier: Some(route.tier.to_string()),
            requested_tier: request.tier.map(|it| it.to_string()),
            degraded: route.is_degraded,
            attempts: route.attempts.iter().filter(|_| !is_direct).map(Into::into).collect(),
            fallbacks: route.fallbacks.clone(),
            text: Some(generated.text.clone()),
            tool_calls: generated.tool_calls.iter().map(Into::into).collect(),
            token_texts: if has_tokens { generated.token_texts.clone() } else { Vec::new() },
            reasoning_hash: (!generated.reasoning.is_empty())
                .then(|| domain_separated_digest(generated.reasoning.as_bytes()).to_hex()),
            logprobs_hash: logprobs.map(|it| request.salted_digest(&it.to_hex())),
            vectors_hash: (!generated.vectors.is_empty())
                .then(|| request.salted_digest(&vectors_digest(&generated.vectors).to_hex())),
            response_hash: withheld
                .and_then(|it| {
                    bizra_proof::answer::response_sha256(it.proof_holder()?, &generated.text)
                })
                .map(|it| request.salted_digest(&it)),
            prompt_tokens: Some(generated.prompt_tokens),
            completion_tokens: Some(generated.completion_tokens),
            tokens_estimated: generated.is_estimated,
            finish_reason: Some(generated.finish_reason.as_str().to_owned()),
            parts: answer_parts(route, generated),
            ..self.base_answer_payload()
        };
        let gates = receipts.map(|(name, receipt)| (*name, json!(receipt.summary()))).collect();
        let draft = self.new_envelope_draft(output.constitution_digest(), gates, &payload)?;
        Ok(EnvelopeDraft { provenance: generated.parent.iter().cloned().collect(), ..draft })
    }

    /// Builds the unsigned envelope that records that the gates (guardrail checks) refused an answer. `receipt` is the
    /// JSON record of their verdicts, which has the hash of the refused text but not the text.
    pub(super) fn refusal_envelope_draft(
        &self,
        receipt: &Value,
    ) -> Result<EnvelopeDraft, InferenceError> {
        let constitution = serde_json::from_value(receipt["constitution"].clone());
        let constitution =
            constitution.map_err(|error| InferenceError::Failed(error.to_string()))?;
        let payload = AnswerPayload { r#type: REFUSAL.to_owned(), ..self.base_answer_payload() };
        self.new_envelope_draft(constitution, json!({ "refused": receipt }), &payload)
    }

    fn base_answer_payload(&self) -> AnswerPayload {
        let Self { request, generated, .. } = self;
        let salted = |record: &EgressRecord| EgressRecord {
            sha256: record.sha256.as_deref().map(|it| request.salted_digest(it)),
            response_sha256: record.response_sha256.as_deref().map(|it| request.salted_digest(it)),
            ..record.clone()
        };
        let mut payload = AnswerPayload {
            request_id: self.request_id.to_owned(),
            model: generated.model.clone(),
            served_model: generated.served_model.clone(),
            cost: generated.cost.as_deref().cloned(),
            egress: self.egress.iter().map(salted).collect(),
            source_hashes: request
                .source_texts
                .iter()
                .filter_map(|it| Some(request.salt?.hash(it)))
                .collect(),
            ..request.to_answer_payload()
        };
        let parameters = &mut payload.parameters;
        for name in &generated.omitted_parameters {
            match name.as_str() {
                "max_tokens" => parameters.max_tokens = None,
                "temperature" => parameters.temperature = None,
                "top_p" => parameters.top_p = None,
                "top_k" => parameters.top_k = None,
                "min_p" => parameters.min_p = None,
                "repeat_penalty" => parameters.repeat_penalty = None,
                "frequency_penalty" => parameters.frequency_penalty = None,
                "presence_penalty" => parameters.presence_penalty = None,
                "logit_bias" => parameters.logit_bias.clear(),
                "seed" => parameters.seed = None,
                "reasoning_effort" => parameters.reasoning_effort = None,
                _ => {}
            }
        }
        payload.parameters.model.take_if(|name| *name == payload.model);
        payload
    }

    fn new_envelope_draft(
        &self,
        constitution: Digest,
        gates: Value,
        payload: &AnswerPayload,
    ) -> Result<EnvelopeDraft, InferenceError> {
        Ok(EnvelopeDraft {
            id: self.id.map_or_else(|| random_bytes().map(EnvelopeId), Ok)?,
            timestamp_ms: clock::now_ms().max(0),
            ttl_s: TTL_S,
            audience: None,
            provenance: Vec::new(),
            constitution,
            gates: Some(JsonText::from(gates)),
            payload: json!(payload),
        })
    }
}

pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N], InferenceError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| InferenceError::Failed(format!("failed to get random bytes: {error}")))?;
    Ok(bytes)
}

/// Returns the parts of an answer that was interrupted. The router sees those of a stream, and the backend reports the
/// others.
fn answer_parts(route: &AnswerRoute<'_>, generated: &GenerationResult) -> Vec<AnswerPart> {
    if route.segments.len() > 1 {
        return route.segments.iter().map(segment_to_envelope_record).collect();
    }
    let GenerationResult { text, reasoning, resumed_at, .. } = generated;
    let end = AnswerOffset { text_bytes: text.len(), reasoning_bytes: reasoning.len() };
    let ends =
        resumed_at.iter().take(SEGMENTS_MAX).chain([&end]).filter(|_| !resumed_at.is_empty());
    let starts = [AnswerOffset::default()].into_iter().chain(resumed_at.iter().copied());
    let to_part = |(start, end): (AnswerOffset, &AnswerOffset)| AnswerPart {
        tier: route.tier.to_string(),
        backend: route.attempts.last().map(|it| it.backend.clone()).unwrap_or_default(),
        node_id: None,
        model: generated.model.clone(),
        model_digest: generated.model_digest.clone(),
        engine: generated.engine.clone(),
        text_bytes: end.text_bytes.saturating_sub(start.text_bytes),
        reasoning_bytes: end.reasoning_bytes.saturating_sub(start.reasoning_bytes),
    };
    starts.zip(ends).map(to_part).collect()
}

fn segment_to_envelope_record(segment: &AnswerSegment) -> AnswerPart {
    let AnswerSegment { tier, backend, node_id, producer, text_bytes, reasoning_bytes } =
        segment.clone();
    AnswerPart {
        tier: tier.to_string(),
        backend,
        node_id,
        model: producer.model,
        model_digest: producer.model_digest,
        engine: producer.engine,
        text_bytes,
        reasoning_bytes,
    }
}
