//! Remote inference on another member. Its text is accepted only with an envelope that this member signed for this
//! request.

use std::fmt::Display;
use std::time::{Duration, Instant};

use bizra_domain::gossip::wire::{
    INFERENCE_HEARTBEAT_INTERVAL, INFERENCE_PROTOCOL, PeerInferenceChunk, PeerInferenceRequest,
    SharedModel,
};
use bizra_domain::inference::check::ClaimedAnswer;
use bizra_domain::inference::continuation::ModelAndEngineId;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::{MODEL_CHARS_MAX, RawInferenceRequest};
use bizra_domain::inference::task::{
    DIMENSIONS_MAX, EncoderOutputVector, INPUTS_MAX, vectors_digest,
};

use bizra_domain::inference::{
    AnswerChunk, BackendError, GenerationResult, InferenceRequest, ModelInfo, ModelMemoryFootprint,
    SamplingParams, Tier, TimeoutStage, estimate,
};
use bizra_domain::model_store::SHARDS_MAX;
use bizra_os::clock;
use bizra_p2p::link::{AvailablePeer, InvalidPeerAnswer, PeerRoutingEntry, SpotCheckCandidate};
use bizra_p2p::{FRAME_BYTES_MAX, FrameStream, P2pError};
use bizra_proof::answer::{AnswerPayload, INFERENCE};
use bizra_proof::digest::{Digest, domain_separated_digest, sha256_hex};
use bizra_proof::envelope::{
    EnvelopeId, PAYLOAD_BYTES_MAX, ParentEnvelopeRef, VerifiedEnvelope, VerifyOptions,
    verify_and_parse,
};
use bizra_proof::identity::PublicKey;
use bizra_proof::question::Salt;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::{timeout, timeout_at};

use crate::actor::run_blocking;
use crate::actors::inference_router::answer_envelope::random_bytes;
use crate::messages::addr::Deadline;

/// Number of consecutive polls that must find a peer missing before its in-progress answer is abandoned.
///
/// A peer that is merely busy drops out of the router's backends for fewer polls than this. Polling is needed because
/// yamux 0.14 does not wake a stream's reader when this node closes the connection.
const VACANT_POLLS_MAX: u32 = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Timeouts for an unresponsive member.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerInferenceTimeouts {
    /// Maximum time without progress from the member's model.
    pub(super) progress: Duration,
    /// Number of heartbeats that a peer may miss while streaming an answer before it is given up. `None` (no limit) if
    /// no other backend could continue the answer.
    pub(super) heartbeats_missed_max: Option<u32>,
}

/// Maximum time to wait for gossip to deliver the new public key of a member that just changed its signing key.
const NEW_KEY_TIMEOUT: Duration = Duration::from_secs(8);
const NEW_KEY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Request types that may be sent to members.
const PEER_REQUEST_KINDS: [InferenceRequestKind; 5] = [
    InferenceRequestKind::Chat,
    InferenceRequestKind::Completion,
    InferenceRequestKind::Infill,
    InferenceRequestKind::Embedding,
    InferenceRequestKind::Rerank,
];

/// Returns the models of the federation member in the router slot `slot`.
pub(super) fn peer_models(slot: &PeerRoutingEntry) -> Vec<ModelInfo> {
    let Some(peer) = slot.current_peer() else { return Vec::new() };
    let model = |model: &SharedModel| ModelInfo {
        backend_parallel: None,
        name: model.name.clone(),
        aliases: Vec::new(),
        tier: Tier::Pool,
        backend: slot.name().to_owned(),
        parameters: model.parameters,
        quantization: model.quantization.clone(),
        context_length: model.context_length,
        is_available: true,
        is_loaded: model.is_loaded,
        supports_tools: model.supports_tools,
        supports_images: false,
        request_kinds: PEER_REQUEST_KINDS
            .into_iter()
            .filter(|kind| model.request_kinds.iter().any(|name| name == kind.as_str()))
            .collect(),
        footprint: ModelMemoryFootprint::default(),
        is_external: false,
        is_demo: false,
        last_seen_ms: peer.seen_ms,
        note: Some(format!("on {}", peer.name)),
    };
    peer.models.iter().map(model).collect()
}

/// Sends an inference request to the federation member assigned to `slot`, and returns its answer. Dropping the future
/// cancels the remote work.
pub(super) async fn generate(
    slot: &PeerRoutingEntry,
    request: &mut InferenceRequest,
    chunk_sender: Option<mpsc::Sender<AnswerChunk>>,
    deadline: Deadline,
    timeouts: PeerInferenceTimeouts,
) -> Result<GenerationResult, BackendError> {
    let started_at = Instant::now();
    let Some(peer) = slot.current_peer() else {
        let reason = "the other node has left the federation; see bizra peers".to_owned();
        return Err(BackendError::Unavailable(reason));
    };
    let unsupported_fields = [
        ("images", request.has_images()),
        ("logprobs", request.logprobs.is_some()),
        ("questions", request.kind() == InferenceRequestKind::Decision),
    ];
    if let Some((field, _)) = unsupported_fields.into_iter().find(|(_, is_used)| *is_used) {
        let reason = format!("{}: requests with {field} are not sent to other nodes", peer.name);
        return Err(BackendError::Unsupported { field, reason });
    }
    let id =
        random_bytes().map(EnvelopeId).map_err(|error| backend_error(slot, error.to_string()))?;
    let new_salt =
        random_bytes().map(Salt).map_err(|error| backend_error(slot, error.to_string()))?;
    // A health check has no salt yet.
    let salt = *request.salt.get_or_insert(new_salt);
    let request = &*request;
    let remaining = deadline.remaining();
    let peer_request = PeerInferenceRequest {
        envelope_id: id.to_hex(),
        request: RawInferenceRequest {
            model: request.model.clone(),
            // The member cannot tell whether the client named the model.
            never_external: request.never_external || request.is_default_model,
            ..RawInferenceRequest::from(request)
        },
        wait_ms: u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX),
        // Even if the caller does not stream: nothing else distinguishes a working member from a hung one.
        is_streamed: true,
        salt,
    };
    let frame = serde_json::to_vec(&peer_request).unwrap_or_default();
    let (frame_bytes, sent_sha256) = (frame.len(), request.is_outbound.then(|| sha256_hex(&frame)));
    drop(frame);
    if frame_bytes > FRAME_BYTES_MAX {
        let reason = format!(
            "{}: a request to another node may have at most {FRAME_BYTES_MAX} bytes",
            peer.name
        );
        return Err(BackendError::Unsupported { field: "prompt", reason });
    }
    let unreachable =
        |error: P2pError| BackendError::Unreachable(format!("{}: {error}", peer.name));
    let (peer_id, addresses) = (&peer.peer_id, &peer.addresses);
    let mut received = PeerAnswerAccumulator::default();
    let answer = async {
        let response = timeout(
            timeouts.progress,
            peer.network.request(peer_id, addresses, INFERENCE_PROTOCOL, &peer_request),
        )
        .await;
        let (first_chunk, frames) =
            response.map_err(|_| timeout_error(slot, None))?.map_err(unreachable)?;
        tokio::select! {
            result = received.forward_chunks(first_chunk, frames, request, (slot, &peer), chunk_sender, timeouts) => result,
            () = wait_until_peer_leaves(slot) => Err(peer_left_error(&peer, &"it stopped responding")),
        }
    };
    let deadline_error =
        BackendError::Timeout { backend: slot.name().to_owned(), stage: TimeoutStage::Total };
    let result = timeout_at(deadline.instant(), answer).await.unwrap_or(Err(deadline_error));
    let PeerAnswerAccumulator { text, reasoning, producer, first_token_at, vectors } = received;
    let queue_spot_check =
        |answer: ClaimedAnswer, has_seed: bool, (model, model_digest), envelope| {
            if let (Some(model_digest), None) = (model_digest, answer.unverifiable_reason(request))
            {
                let sampling = SamplingParams {
                    seed: request.sampling.seed.filter(|_| has_seed),
                    ..request.sampling.clone()
                };
                let (peer_id, request) =
                    (peer.peer_id.clone(), InferenceRequest { sampling, ..request.clone() });
                slot.queue_for_spot_check(SpotCheckCandidate {
                    peer_id,
                    request,
                    answer,
                    model,
                    model_digest,
                    envelope,
                });
            }
        };
    let envelope = match result {
        Ok(envelope) => envelope,
        Err(error) => {
            // Spot-check the partial text too, or a member could get arbitrary text continued and sealed by leaving
            // before it sends its envelope.
            if let Some(producer) = producer.filter(|_| request.is_streamed && !text.is_empty()) {
                let answer = ClaimedAnswer { text, reasoning, ..ClaimedAnswer::default() };
                // Without an envelope it is unknown whether the member's engine used the seed.
                queue_spot_check(
                    answer,
                    false,
                    (producer.model, producer.model_digest),
                    Vec::new(),
                );
            }
            return Err(error);
        }
    };
    let streamed = StreamedPeerAnswerContent {
        text: request.is_streamed.then_some(text),
        reasoning_hash: (!reasoning.is_empty())
            .then(|| domain_separated_digest(reasoning.as_bytes()).to_hex()),
        vectors_hash: (!vectors.is_empty()).then(|| vectors_digest(&vectors).to_hex()),
        producer,
    };
    let (key, sent_request) = (expected_signer(slot, &peer, &envelope).await, request.clone());
    // Parses up to 2 MiB.
    let verification =
        run_blocking(move || verify_answer(&envelope, id, &key, &sent_request, &streamed));
    let (verified, payload, envelope) = verification.await.map_err(|reason| {
        slot.report_invalid_answer(InvalidPeerAnswer {
            peer_id: peer.peer_id.clone(),
            reason: reason.clone(),
        });
        BackendError::PeerFailed(format!(
            "the answer of {} failed verification: {reason}",
            peer.name
        ))
    })?;
    let duration = started_at.elapsed();
    let is_from_engine = payload.tier.as_deref() == Some(Tier::Edge.as_str());
    let is_sampled = !request.kind().is_embedding_or_rerank();
    let mut generated = GenerationResult {
        reasoning,
        vectors,
        sent_sha256,
        sampling: (is_from_engine && is_sampled)
            .then(|| Box::new(request.sampling.clone().with_engine_defaults())),
        parent: Some(ParentEnvelopeRef {
            id: verified.id,
            content_hash: *verified.content_hash.as_bytes(),
        }),
        time_to_first_token: first_token_at.map_or(duration, |at| at - started_at),
        duration,
        ..GenerationResult::from(&payload)
    };
    // Sanitize these fields: they go into this node's envelope, and no gate checks them.
    generated.converted_from.retain(|it| Digest::from_hex(it).is_ok());
    generated.converted_from.truncate(SHARDS_MAX);
    generated.served_model = generated.served_model.map(|it| format!("{it:.MODEL_CHARS_MAX$}"));
    // The text cannot be checked without the reasoning that preceded it.
    if is_from_engine && payload.reasoning_hash.is_some() != generated.reasoning.is_empty() {
        let model = (generated.model.clone(), generated.model_digest.clone());
        queue_spot_check(ClaimedAnswer::from(&generated), true, model, envelope);
    }
    // Cap the token counts: they are only the member's claim, and are charged to the caller.
    let prefix_bytes = request.prefix.as_ref().map_or(0, |it| it.len());
    let output_max = estimate::answer_tokens_upper_bound(&generated.text, &generated.tool_calls)
        + generated.reasoning.len()
        + prefix_bytes;
    let output_max = output_max.min(request.max_tokens);
    generated.prompt_tokens =
        generated.prompt_tokens.min(estimate::prompt_tokens_upper_bound(request));
    generated.completion_tokens = generated.completion_tokens.min(output_max);
    Ok(generated)
}

/// Returns the public key with which to verify a member's answer. If the member has just changed its signing key, waits
/// briefly for gossip to deliver the new one.
async fn expected_signer(
    slot: &PeerRoutingEntry,
    peer: &AvailablePeer,
    envelope: &Value,
) -> PublicKey {
    let (started_at, mut key) = (Instant::now(), peer.public_key);
    while envelope["public_key"] != key.to_hex() && started_at.elapsed() < NEW_KEY_TIMEOUT {
        tokio::time::sleep(NEW_KEY_POLL_INTERVAL).await;
        if let Some(current) = slot.current_peer().filter(|now| now.peer_id == peer.peer_id) {
            key = current.public_key;
        }
    }
    key
}

/// Waits until the member has been missing from its router slot for several consecutive polls.
async fn wait_until_peer_leaves(slot: &PeerRoutingEntry) {
    let mut vacant_polls = 0;
    while vacant_polls < VACANT_POLLS_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        vacant_polls = if slot.is_vacant() { vacant_polls + 1 } else { 0 };
    }
}

/// Sleeps for `count` heartbeat intervals. Uses one sleep per interval, so that a long pause of this process is not
/// mistaken for many heartbeats missed by the peer.
async fn sleep_for_heartbeat_intervals(count: u32) {
    for _ in 0..count {
        tokio::time::sleep(INFERENCE_HEARTBEAT_INTERVAL).await;
    }
}

fn peer_left_error(peer: &AvailablePeer, reason: &dyn Display) -> BackendError {
    let name = &peer.name;
    BackendError::PeerLeft(format!("peer {name} left in the middle of its answer: {reason}"))
}

fn timeout_error(slot: &PeerRoutingEntry, first_token: Option<Instant>) -> BackendError {
    let stage =
        if first_token.is_some() { TimeoutStage::BetweenTokens } else { TimeoutStage::FirstToken };
    BackendError::Timeout { backend: slot.name().to_owned(), stage }
}

fn backend_error(slot: &PeerRoutingEntry, reason: String) -> BackendError {
    BackendError::Failed { backend: slot.name().to_owned(), reason }
}

/// Accumulated chunks of a member's answer.
#[derive(Default)]
struct PeerAnswerAccumulator {
    text: String,
    reasoning: String,
    /// Model that the member last announced.
    producer: Option<ModelAndEngineId>,
    /// Arrival time of the first text or reasoning chunk.
    first_token_at: Option<Instant>,
    /// Embeddings or rerank scores that the member returned.
    vectors: Vec<EncoderOutputVector>,
}

impl PeerAnswerAccumulator {
    /// Forwards a peer's answer chunks to `chunk_sender`, starting with `chunk`, and returns the peer's unverified
    /// envelope.
    async fn forward_chunks(
        &mut self,
        mut chunk: PeerInferenceChunk,
        mut frames: FrameStream,
        request: &InferenceRequest,
        (routing_entry, peer): (&PeerRoutingEntry, &AvailablePeer),
        chunk_sender: Option<mpsc::Sender<AnswerChunk>>,
        timeouts: PeerInferenceTimeouts,
    ) -> Result<Value, BackendError> {
        let mut last_progress_at = Instant::now();
        loop {
            let is_progress = !matches!(chunk, PeerInferenceChunk::Heartbeat);
            let outgoing = match chunk {
                PeerInferenceChunk::Heartbeat => None,
                PeerInferenceChunk::Text(text) | PeerInferenceChunk::Reasoning(text)
                    if text.is_empty() =>
                {
                    None
                }
                PeerInferenceChunk::Failed(failure) => {
                    return Err(failure.into_backend_error(routing_entry.name()));
                }
                PeerInferenceChunk::Producer(ModelAndEngineId { model, model_digest, engine }) => {
                    // Truncate: these strings go into the envelope.
                    let truncate = |text: String| format!("{text:.MODEL_CHARS_MAX$}");
                    let producer = ModelAndEngineId {
                        model: truncate(model),
                        model_digest: model_digest.map(truncate),
                        engine: engine.map(truncate),
                    };
                    Some(AnswerChunk::Producer(self.producer.insert(producer).clone()))
                }
                // The router must see that the same model continues the answer.
                _ if request.prefix.is_some() && self.producer.is_none() => {
                    let reason = format!(
                        "{} did not name the model that resumes the interrupted answer",
                        peer.name
                    );
                    return Err(BackendError::Unsupported { field: "prefix", reason });
                }
                PeerInferenceChunk::Text(text) => {
                    self.text.push_str(&text);
                    Some(AnswerChunk::Text(text))
                }
                PeerInferenceChunk::Reasoning(reasoning) => {
                    self.reasoning.push_str(&reasoning);
                    Some(AnswerChunk::Reasoning(reasoning))
                }
                PeerInferenceChunk::Vectors(vectors) => {
                    if self.vectors.len() + vectors.len() > INPUTS_MAX
                        || vectors.iter().any(|it| it.0.len() > DIMENSIONS_MAX)
                    {
                        return Err(backend_error(
                            routing_entry,
                            "the member sent too many or oversized embedding vectors".to_owned(),
                        ));
                    }
                    self.vectors.extend(vectors);
                    None
                }
                PeerInferenceChunk::Envelope(envelope) => return Ok(envelope),
            };
            match self.text.len() + self.reasoning.len() {
                0 => {}
                1..=PAYLOAD_BYTES_MAX => _ = self.first_token_at.get_or_insert_with(Instant::now),
                _ => {
                    return Err(backend_error(
                        routing_entry,
                        "the member sent more text than an envelope can hold".to_owned(),
                    ));
                }
            }
            if let (Some(sender), Some(outgoing)) = (&chunk_sender, outgoing) {
                sender.send(outgoing).await.map_err(|_| BackendError::Cancelled)?;
            }
            if is_progress {
                last_progress_at = Instant::now();
            }
            // Only a node's own engines can reliably continue any answer that they started.
            let is_engine = self.producer.as_ref().is_some_and(|it| it.engine.is_some());
            let missed_max = timeouts
                .heartbeats_missed_max
                .filter(|_| is_engine && self.first_token_at.is_some());
            let next = tokio::select! {
                biased;
                next = timeout_at((last_progress_at + timeouts.progress).into(), frames.receive()) => next,
                () = sleep_for_heartbeat_intervals(missed_max.unwrap_or(0)), if missed_max.is_some() => {
                    return Err(peer_left_error(peer, &"it stopped sending heartbeats"));
                }
            };
            let next = next.map_err(|_| timeout_error(routing_entry, self.first_token_at))?;
            chunk = next.map_err(|error| peer_left_error(peer, &error))?;
        }
    }
}

/// The parts of an answer that a member sent before its envelope.
#[derive(Clone, Default)]
struct StreamedPeerAnswerContent {
    /// Answer text that the member streamed, if it was forwarded to the caller.
    text: Option<String>,
    reasoning_hash: Option<String>,
    vectors_hash: Option<String>,
    /// Model and engine that the member announced.
    producer: Option<ModelAndEngineId>,
}

/// Verifies the signed envelope of a peer's answer, and returns it with its payload and serialized bytes. The envelope
/// must have the random `id` chosen for this request, which prevents replays, and be signed by `key`. Its payload must
/// match both `request` and the content that the peer `streamed`.
fn verify_answer(
    envelope: &Value,
    id: EnvelopeId,
    key: &PublicKey,
    request: &InferenceRequest,
    streamed: &StreamedPeerAnswerContent,
) -> Result<(VerifiedEnvelope, AnswerPayload, Vec<u8>), String> {
    // The id proves freshness, so the member's clock need not agree with ours.
    let created_at =
        envelope["timestamp"].as_str().and_then(|it| it.parse::<jiff::Timestamp>().ok());
    let at_ms = created_at.map_or_else(clock::now_ms, |it| it.as_millisecond());
    let bytes = envelope.to_string().into_bytes();
    let (report, verified) = verify_and_parse(&bytes, at_ms, &VerifyOptions::default());
    let mut verified = verified.ok_or_else(|| report.error.unwrap_or_default())?;
    if verified.public_key != *key {
        return Err(
            "the answer's envelope was signed by a different node than the one asked".to_owned()
        );
    }
    if verified.id != id {
        return Err("the peer returned the envelope of another answer (id mismatch)".to_owned());
    }
    let payload =
        verified.payload.take().ok_or("the peer's envelope does not include its payload")?;
    let payload = AnswerPayload::from_value(&payload)?;
    // An unsalted hash would match too, but marks an answer that is checked without its seed.
    if payload.r#type != INFERENCE
        || !payload.has_salted_prompt_hash()
        || !request.matches_answer_payload(&payload)
    {
        return Err(
            "the peer's signed envelope does not match the request that was sent".to_owned()
        );
    }
    if streamed.producer.as_ref().is_some_and(|it| {
        (&it.model_digest, &streamed.reasoning_hash)
            != (&payload.model_digest, &payload.reasoning_hash)
    }) {
        return Err(
            "the model or reasoning text that the peer signed differs from what it streamed"
                .to_owned(),
        );
    }
    if payload.vectors_hash != streamed.vectors_hash.as_ref().map(|it| request.salted_digest(it)) {
        return Err("the embeddings received differ from those signed in the envelope".to_owned());
    }
    if streamed.text.is_some() && payload.text != streamed.text {
        return Err("the text in the peer's envelope differs from the streamed text".to_owned());
    }
    Ok((verified, payload, bytes))
}

#[cfg(test)]
mod tests {
    use bizra_proof::envelope::EnvelopeDraft;
    use bizra_proof::identity::{NodeKey, SignaturePurpose};
    use serde_json::json;

    use super::*;

    const ID: EnvelopeId = EnvelopeId([7; 16]);

    fn seal_envelope(key: &NodeKey, id: EnvelopeId, at_ms: i64, payload: &Value) -> Value {
        let draft = EnvelopeDraft {
            id,
            timestamp_ms: at_ms,
            ttl_s: 60,
            audience: None,
            provenance: vec![],
            constitution: Digest::from([0; 32]),
            gates: None,
            payload: payload.clone(),
        };
        let unsigned = draft.into_unsigned_envelope(key.public_key()).unwrap();
        let signed = key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
        unsigned.attach_signature(&signed).unwrap().to_value()
    }

    #[test]
    fn verify_answer_accepts_only_matching_envelope_signed_by_the_peer() {
        let [member, other] = [1, 2].map(|byte| NodeKey::from_secret(&[byte; 32]));
        let request =
            InferenceRequest::health_check_request(None, InferenceRequestKind::Chat).unwrap();
        let request = InferenceRequest { salt: Some(Salt([3; 16])), ..request };
        let payload = json!({ "type": "inference", "prompt_hash": request.to_answer_payload().prompt_hash, "text": "yes" });
        let now = clock::now_ms();
        let valid = seal_envelope(&member, ID, now, &payload);
        let verify = |envelope: &Value, streamed: &StreamedPeerAnswerContent| {
            verify_answer(envelope, ID, member.public_key(), &request, streamed)
        };
        let verify_with_text = |envelope: &Value, streamed_text: Option<&str>| {
            verify(
                envelope,
                &StreamedPeerAnswerContent {
                    text: streamed_text.map(str::to_owned),
                    ..StreamedPeerAnswerContent::default()
                },
            )
        };
        assert!(verify_with_text(&valid, Some("yes")).is_ok());
        let with_vectors = verify(
            &valid,
            &StreamedPeerAnswerContent {
                vectors_hash: Some("aa".into()),
                ..StreamedPeerAnswerContent::default()
            },
        );
        assert!(with_vectors.unwrap_err().contains("embeddings received differ"));
        for skew_ms in [-3_600_000, 45_000] {
            assert!(
                verify_with_text(&seal_envelope(&member, ID, now + skew_ms, &payload), None)
                    .is_ok(),
                "{skew_ms}"
            );
        }
        let mut altered = valid.clone();
        altered["payload"]["text"] = "no".into();
        let mut without_payload = valid.clone();
        without_payload.as_object_mut().unwrap().remove("payload");
        let mut other_prompt_payload = payload.clone();
        other_prompt_payload["prompt_hash"] = "bb".into();
        let unsalted = InferenceRequest { salt: None, ..request.clone() }.to_answer_payload();
        let mut unsalted_payload = payload.clone();
        unsalted_payload["prompt_hash"] = unsalted.prompt_hash.into();
        for (attack, envelope) in [
            ("unsalted", seal_envelope(&member, ID, now, &unsalted_payload)),
            ("altered", altered),
            ("withheld", without_payload),
            ("wrong signer", seal_envelope(&other, ID, now, &payload)),
            ("replayed", seal_envelope(&member, EnvelopeId([8; 16]), now, &payload)),
            ("of another prompt", seal_envelope(&member, ID, now, &other_prompt_payload)),
            ("empty", json!({})),
        ] {
            assert!(verify_with_text(&envelope, None).is_err(), "{attack}");
        }
        assert!(
            verify_with_text(&valid, Some("no")).is_err(),
            "the streamed text differs from the signed text"
        );
        for (model_digest, reasoning_hash) in [(Some("aa".into()), None), (None, Some("aa".into()))]
        {
            let producer = Some(ModelAndEngineId { model_digest, ..ModelAndEngineId::default() });
            assert!(
                verify(
                    &valid,
                    &StreamedPeerAnswerContent {
                        producer,
                        reasoning_hash,
                        ..StreamedPeerAnswerContent::default()
                    }
                )
                .is_err()
            );
        }
    }
}
