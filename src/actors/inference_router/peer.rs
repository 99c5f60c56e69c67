//! Asks another node and holds it to its proof: text counts as an answer when the envelope around it was
//! signed by that member, for this request.

use std::fmt::Display;
use std::time::{Duration, Instant};

use bizra_domain::gossip::wire::{SharedModel, WORK, WorkPiece, WorkRequest};
use bizra_domain::inference::conversation::Form;
use bizra_domain::inference::recorded::RecordedAnswer;
use bizra_domain::inference::request::RawRequest;
use bizra_domain::inference::task::{DIMENSIONS_MAX, INPUTS_MAX, Vector, vectors_digest};
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{
    AnswerPiece, BackendError, FinishReason, Footprint, Generated, InferenceRequest, ModelInfo,
    Tier, WaitStage, estimate,
};
use bizra_os::clock;
use bizra_p2p::link::{BadAnswer, PeerLink, PeerPlace, ProvenAnswer};
use bizra_p2p::{FrameStream, P2pError};
use bizra_proof::envelope::{
    EnvelopeId, Options, PAYLOAD_BYTES_MAX, Parent, VerifiedEnvelope, examine,
};
use bizra_proof::identity::PublicKey;
use bizra_proof::json::canonical;
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::actor::run_blocking;
use crate::actors::inference_router::proof::asked;
use crate::messages::addr::Deadline;

/// Another node is given up in the middle of an answer when it was away at so many looks in a row. One that is only
/// busy misses fewer. The end of the connection does not tell: yamux 0.14 wakes no reader when this side closes.
const AWAY_LOOKS: u32 = 3;
const LOOK_PAUSE: Duration = Duration::from_secs(5);

/// How long the new key of a member is waited for, and the time between two looks.
const NEW_KEY_WAIT: Duration = Duration::from_secs(8);
const NEW_KEY_PAUSE: Duration = Duration::from_millis(50);

/// The forms of request that are sent to members.
const SHARED_FORMS: [Form; 5] =
    [Form::Chat, Form::Completion, Form::Infill, Form::Embedding, Form::Rerank];

/// The models of whoever has the place.
pub(super) fn models(place: &PeerPlace) -> Vec<ModelInfo> {
    let Some(link) = place.link() else { return Vec::new() };
    let model = |model: &SharedModel| ModelInfo {
        name: model.name.clone(),
        aliases: Vec::new(),
        tier: Tier::Pool,
        backend: place.name().to_owned(),
        parameters: model.parameters,
        quantization: model.quantization.clone(),
        context_length: model.context_length,
        is_available: true,
        is_loaded: model.is_loaded,
        calls_tools: model.calls_tools,
        reads_images: false,
        forms: SHARED_FORMS
            .into_iter()
            .filter(|form| model.forms.iter().any(|name| name == form.as_str()))
            .collect(),
        footprint: Footprint::default(),
        is_demo: false,
        last_seen_ms: link.seen_ms,
        note: Some(format!("on {}", link.name)),
    };
    link.models.iter().map(model).collect()
}

/// Has the node that has the place answer, unless it shows no progress for `silence`. Dropping the future cancels the work there.
pub(super) async fn generate(
    place: &PeerPlace,
    request: &InferenceRequest,
    pieces: Option<mpsc::Sender<AnswerPiece>>,
    until: Deadline,
    silence: Duration,
) -> Result<Generated, BackendError> {
    let began = Instant::now();
    let Some(link) = place.link() else {
        let reason = "the other node has left; see bizra peers".to_owned();
        return Err(BackendError::Unavailable(reason));
    };
    let unasked = [
        ("images", request.has_images()),
        ("logprobs", request.logprobs.is_some()),
        ("questions", request.form == Form::Decision),
    ];
    if let Some((field, _)) = unasked.into_iter().find(|(_, is_wanted)| *is_wanted) {
        let reason = format!("{}: other nodes are not asked for {field}", link.name);
        return Err(BackendError::Unable { field, reason });
    }
    let mut drawn = [0; 16];
    getrandom::fill(&mut drawn)
        .map_err(|error| failed(place, format!("no randomness: {error}")))?;
    let id = EnvelopeId(drawn);
    let wait = until.remaining();
    let work = WorkRequest {
        envelope_id: id.to_hex(),
        request: RawRequest { model: request.model.clone(), ..RawRequest::from(request) },
        wait_ms: u64::try_from(wait.as_millis()).unwrap_or(u64::MAX),
        // Also for a caller that does not stream: nothing else tells a working member from a silent one.
        is_streamed: true,
    };
    let unreachable =
        |error: P2pError| BackendError::Unreachable(format!("{}: {error}", link.name));
    let (peer_id, addresses) = (&link.peer_id, &link.addresses);
    let answer = async {
        let asked = timeout(silence, link.network.ask(peer_id, addresses, WORK, &work)).await;
        let (first, frames) = asked.map_err(|_| silent(place, None))?.map_err(unreachable)?;
        tokio::select! {
            received = receive(first, frames, place, &link, pieces, began, silence) => received,
            () = gone(place) => Err(left(&link, &"it answers nothing any more")),
        }
    };
    let late = BackendError::Timeout { backend: place.name().to_owned(), stage: WaitStage::Total };
    let answer = tokio::time::timeout_at(until.instant(), answer).await.unwrap_or(Err(late))?;
    let Received { shown, first, envelope, vectors } = answer;
    let vectors_hash = (!vectors.is_empty()).then(|| vectors_digest(&vectors).to_hex());
    let asked = asked(request).map_err(|error| failed(place, error.to_string()))?;
    let key = signer(place, &link, &envelope).await;
    // Reads up to two mebibytes.
    let proven = run_blocking(move || {
        prove(&envelope, id, &key, &asked, shown.as_deref(), vectors_hash.as_deref())
    });
    let (verified, payload, envelope) = proven.await.map_err(|reason| {
        place.report(BadAnswer { peer_id: link.peer_id.clone(), reason: reason.clone() });
        BackendError::PeerFailed(format!("the answer of {} is not believed: {reason}", link.name))
    })?;
    let duration = began.elapsed();
    offer(place, &link, request, &payload, envelope);
    let parent = Parent { id: verified.id, content_hash: *verified.content_hash.as_bytes() };
    let mut generated = generated(&payload, parent, first.unwrap_or(duration), duration);
    generated.vectors = vectors;
    // The counts are the member's claim, and are charged to the caller.
    let output_max =
        estimate::answer_tokens_max(&generated.text, &generated.calls).min(request.max_tokens);
    generated.prompt_tokens = generated.prompt_tokens.min(estimate::prompt_tokens_max(request));
    generated.completion_tokens = generated.completion_tokens.min(output_max);
    Ok(generated)
}

/// Has an answer checked later, if a model that reads it can say whether it is its own.
fn offer(
    place: &PeerPlace,
    link: &PeerLink,
    request: &InferenceRequest,
    payload: &Value,
    envelope: Vec<u8>,
) {
    // Thoughts come before the text, and only their author has them.
    if payload.get("thoughts_hash").is_some()
        || !matches!(request.form, Form::Chat | Form::Completion)
    {
        return;
    }
    let Ok(recorded) = RecordedAnswer::read_any(payload) else { return };
    place.offer(ProvenAnswer {
        peer_id: link.peer_id.clone(),
        request: request.clone(),
        answer: recorded.claimed(),
        model: payload["model"].as_str().unwrap_or_default().to_owned(),
        model_digest: recorded.model_digest,
        envelope,
    });
}

/// Whose signature the answer needs. A member whose identity changed a moment ago signs with its new key before the
/// others have heard of it, which takes two rounds of questions.
async fn signer(place: &PeerPlace, link: &PeerLink, envelope: &Value) -> PublicKey {
    let (began, mut key) = (Instant::now(), link.public_key);
    while envelope["public_key"] != key.to_hex() && began.elapsed() < NEW_KEY_WAIT {
        tokio::time::sleep(NEW_KEY_PAUSE).await;
        if let Some(now) = place.link().filter(|now| now.peer_id == link.peer_id) {
            key = now.public_key;
        }
    }
    key
}

/// Waits until the other node has been away for a while.
async fn gone(place: &PeerPlace) {
    let mut looks = 0;
    while looks < AWAY_LOOKS {
        tokio::time::sleep(LOOK_PAUSE).await;
        looks = if place.is_vacant() { looks + 1 } else { 0 };
    }
}

fn left(link: &PeerLink, reason: &dyn Display) -> BackendError {
    let name = &link.name;
    BackendError::PeerFailed(format!("{name} left in the middle of its answer: {reason}"))
}

fn silent(place: &PeerPlace, first_token: Option<Duration>) -> BackendError {
    let stage =
        if first_token.is_some() { WaitStage::BetweenTokens } else { WaitStage::FirstToken };
    BackendError::Timeout { backend: place.name().to_owned(), stage }
}

fn failed(place: &PeerPlace, reason: String) -> BackendError {
    BackendError::Failed { backend: place.name().to_owned(), reason }
}

struct Received {
    /// The text that was handed on, if it was wanted as it came.
    shown: Option<String>,
    /// When the first of it came.
    first: Option<Duration>,
    /// The envelope as it came.
    envelope: Value,
    /// Results of a task.
    vectors: Vec<Vector>,
}

async fn receive(
    mut piece: WorkPiece,
    mut frames: FrameStream,
    place: &PeerPlace,
    link: &PeerLink,
    pieces: Option<mpsc::Sender<AnswerPiece>>,
    began: Instant,
    silence: Duration,
) -> Result<Received, BackendError> {
    let (mut shown, mut first) = (pieces.is_some().then(String::new), None);
    let mut vectors = Vec::new();
    loop {
        match piece {
            WorkPiece::Text(text) if text.is_empty() => {}
            WorkPiece::Text(text) => {
                first.get_or_insert_with(|| began.elapsed());
                // What was not asked for is not kept.
                if let (Some(pieces), Some(shown)) = (&pieces, &mut shown) {
                    shown.push_str(&text);
                    if shown.len() > PAYLOAD_BYTES_MAX {
                        let reason = "it sends more than any proof holds".to_owned();
                        return Err(failed(place, reason));
                    }
                    let sent = pieces.send(AnswerPiece::Text(text)).await;
                    sent.map_err(|_| BackendError::Cancelled)?;
                }
            }
            WorkPiece::Vectors(more) => {
                if vectors.len() + more.len() > INPUTS_MAX
                    || more.iter().any(|it| it.0.len() > DIMENSIONS_MAX)
                {
                    return Err(failed(
                        place,
                        "it sends more vectors than any task has".to_owned(),
                    ));
                }
                vectors.extend(more);
            }
            WorkPiece::Envelope(envelope) => {
                return Ok(Received { shown, first, envelope, vectors });
            }
            WorkPiece::Failed(failure) => return Err(failure.into_backend_error(place.name())),
        }
        let next = timeout(silence, frames.receive()).await.map_err(|_| silent(place, first))?;
        piece = next.map_err(|error| left(link, &error))?;
    }
}

/// The payload of the envelope, if it is the one that was asked for: with the id that was drawn for it, so
/// that it is no older one, signed by `key`, over what was asked, with the text that was shown.
fn prove(
    envelope: &Value,
    id: EnvelopeId,
    key: &PublicKey,
    asked: &Value,
    shown: Option<&str>,
    vectors_hash: Option<&str>,
) -> Result<(VerifiedEnvelope, Value, Vec<u8>), String> {
    // The id proves that it is fresh, so the member's clock need not agree with ours.
    let made = envelope["timestamp"].as_str().and_then(|it| it.parse::<jiff::Timestamp>().ok());
    let at_ms = made.map_or_else(clock::now_ms, |it| it.as_millisecond());
    let bytes = envelope.to_string().into_bytes();
    let (report, verified) = examine(&bytes, at_ms, &Options::default());
    let mut verified = verified.ok_or_else(|| report.error.unwrap_or_default())?;
    if verified.public_key != *key {
        return Err("another node signed it".to_owned());
    }
    if verified.id != id {
        return Err("it is the proof of another answer".to_owned());
    }
    let payload = verified.payload.take().ok_or("its content is withheld")?;
    let is_alike = |name: &str| {
        let (said, own) = (payload.get(name), asked.get(name));
        said.map(canonical) == own.map(canonical)
    };
    let asked_for = [
        "prompt_hash",
        "system_hash",
        "history_hash",
        "tools_hash",
        "format_hash",
        "suffix_hash",
        "form",
    ];
    if payload["type"] != "inference" || !asked_for.into_iter().all(is_alike) {
        return Err("it answers something else than was asked".to_owned());
    }
    if payload["vectors_hash"].as_str() != vectors_hash {
        return Err("it proves other vectors than were sent".to_owned());
    }
    if shown.is_some_and(|shown| payload["text"] != shown) {
        return Err("it proves another text than was sent".to_owned());
    }
    Ok((verified, payload, bytes))
}

/// What was proven, as from any backend.
fn generated(
    payload: &Value,
    parent: Parent,
    time_to_first_token: Duration,
    duration: Duration,
) -> Generated {
    let text = |name: &str| payload[name].as_str().map(str::to_owned);
    let count = |name: &str| {
        payload[name].as_u64().and_then(|count| usize::try_from(count).ok()).unwrap_or_default()
    };
    let calls = payload["tool_calls"].as_array().into_iter().flatten();
    let reasons = [FinishReason::Length, FinishReason::Timeout, FinishReason::ToolCalls];
    let reason = reasons.into_iter().find(|it| payload["finish_reason"] == it.as_str());
    Generated {
        text: text("text").unwrap_or_default(),
        calls: calls
            .filter_map(|call| serde_json::from_value::<ToolCall>(call.clone()).ok())
            .collect(),
        thoughts: String::new(),
        stop_sequence: None,
        logprobs: Vec::new(),
        vectors: Vec::new(),
        sampling: None,
        model: text("model").unwrap_or_default(),
        model_digest: text("model_digest"),
        prompt_tokens: count("prompt_tokens"),
        cached_tokens: None,
        completion_tokens: count("completion_tokens"),
        is_estimated: payload["tokens_estimated"] == true,
        engine: text("engine"),
        finish_reason: reason.unwrap_or(FinishReason::Stop),
        parent: Some(parent),
        time_to_first_token,
        duration,
    }
}

#[cfg(test)]
mod tests {
    use bizra_proof::digest::Digest;
    use bizra_proof::envelope::EnvelopeDraft;
    use bizra_proof::identity::{KeyUse, NodeKey};
    use serde_json::json;

    use super::*;

    const ID: EnvelopeId = EnvelopeId([7; 16]);

    fn sealed(key: &NodeKey, id: EnvelopeId, at_ms: i64, payload: &Value) -> Value {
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
        let unsigned = draft.prepare(key.public_key()).unwrap();
        let signed = key.sign(KeyUse::Envelope, unsigned.signing_bytes());
        unsigned.finish(&signed).unwrap().to_value()
    }

    #[test]
    fn only_the_members_own_proof_of_this_answer_counts() {
        let [member, other] = [1, 2].map(|byte| NodeKey::from_secret(&[byte; 32]));
        let asked = json!({ "prompt_hash": "aa", "system_hash": null });
        let payload = json!({
            "type": "inference", "prompt_hash": "aa", "system_hash": null, "text": "yes",
        });
        let now = clock::now_ms();
        let honest = sealed(&member, ID, now, &payload);
        let judge = |envelope: &Value, shown| {
            prove(envelope, ID, member.public_key(), &asked, shown, None)
                .map(|(_, payload, _)| payload)
        };
        assert_eq!(judge(&honest, Some("yes")), Ok(payload.clone()));
        let with_vectors = prove(&honest, ID, member.public_key(), &asked, None, Some("aa"));
        assert!(with_vectors.unwrap_err().contains("other vectors"));
        for skew_ms in [-3_600_000, 45_000] {
            assert!(
                judge(&sealed(&member, ID, now + skew_ms, &payload), None).is_ok(),
                "{skew_ms}"
            );
        }
        let mut altered = honest.clone();
        altered["payload"]["text"] = "no".into();
        let mut withheld = honest.clone();
        withheld.as_object_mut().unwrap().remove("payload");
        let mut elsewhere = payload.clone();
        elsewhere["prompt_hash"] = "bb".into();
        for (attack, envelope) in [
            ("altered", altered),
            ("withheld", withheld),
            ("foreign", sealed(&other, ID, now, &payload)),
            ("replayed", sealed(&member, EnvelopeId([8; 16]), now, &payload)),
            ("of another prompt", sealed(&member, ID, now, &elsewhere)),
            ("nothing", json!({})),
        ] {
            assert!(judge(&envelope, None).is_err(), "{attack}");
        }
        assert!(judge(&honest, Some("no")).is_err(), "another text was shown");
    }
}
