//! Endpoints that export answers as bundles, which hold everything that is needed to verify them offline.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use bizra_api::envelope::BundleRequest;
use bizra_api::schema::EnvelopeIdText;
use bizra_os::clock;
use bizra_proof::answer::AnswerPayload;
use bizra_proof::bundle::{BUNDLE_BYTES_MAX, ProofBundle};
use bizra_proof::envelope::{EnvelopeId, LoggedEnvelope, VerifyOptions, verify_and_extract_bundle};
use bizra_proof::identity::IdentityInfo;
use bizra_proof::tlog::{InclusionProof, SignedCheckpoint};
use serde_json::Value;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::envelope::{envelope_removed_error, find_inclusion_proof, find_log_entry};
use crate::http::error::{ApiError, invalid_field};
use crate::http::question::reconstruct_model_inputs;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::addr::Deadline;

/// Maximum number of turns in an exported conversation.
const TURNS_MAX: usize = 8192;

pub(super) fn routes() -> Vec<RouteGroup> {
    let routes = [routes!(export_bundle), routes!(export_conversation)];
    vec![
        route_group(AccessClass::Act, RateLimitClass::Act, RouteTimeoutKind::Generate, routes)
            .allow_guests()
            .allow_api_keys(),
    ]
}

/// Exports an answer as a proof bundle that can be verified offline.
///
/// A bundle has the question, the answer, its envelope, and the transparency log's proof with any cosignatures. The
/// node does not store prompts, so to include the question, send the original request again.
#[utoipa::path(
    post,
    path = "/api/v1/pci/envelope/{id}/bundle",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope or of the answer.")),
    request_body = BundleRequest,
    responses((status = 200, body = ProofBundle), (status = 404, description = "Envelope not found on this node.")),
)]
pub(super) async fn export_bundle(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
    JsonBody(BundleRequest { request, response }): JsonBody<BundleRequest>,
) -> Result<Json<ProofBundle>, ApiError> {
    let entry = find_log_entry(&app, deadline, client, id).await?;
    let id = entry.summary.id;
    let mut bundle = match &response {
        Value::Null => bundle_from_log_entry(entry).ok_or_else(envelope_removed_error)?,
        response => verify_bundle_from_response(response, &entry).await?,
    };
    let salt = bundle.salt.take();
    if !request.is_null() {
        let payload = AnswerPayload::from_value(&bundle.envelope["payload"]).ok();
        let (salt, payload) = salt.zip(payload.filter(AnswerPayload::has_salted_prompt_hash)).ok_or_else(|| {
            invalid_field("request", "cannot include the request, because the salt of the prompt hash is missing: the answer was erased, or is from an earlier version")
        })?;
        let questions =
            reconstruct_model_inputs(&request, &response, app.file_reader(), client).await;
        let questions = questions.map_err(|error| error.with_details("$.request"))?;
        let question = questions
            .into_iter()
            .map(|it| it.with_signed_extra(&payload))
            .find(|it| it.salted_hash(salt) == payload.prompt_hash);
        let question = question.ok_or_else(|| {
            invalid_field("request", "the request does not match the envelope's signed prompt hash")
        })?;
        (bundle.question, bundle.salt) = (Some(question), Some(salt));
    }
    Ok(Json(with_inclusion_proof(&app, deadline, id, bundle).await?))
}

/// Adds the transparency log's proof for the envelope `id` to its bundle.
pub(super) async fn with_inclusion_proof(
    app: &AppState,
    deadline: Deadline,
    id: EnvelopeId,
    bundle: ProofBundle,
) -> Result<ProofBundle, ApiError> {
    let proof = find_inclusion_proof(app, deadline, id).await?;
    let local_keys = app.handles.identity.list(deadline).await?;
    Ok(add_transparency_log_proof(bundle, proof, &local_keys))
}

/// Exports every turn of a conversation.
///
/// Returns a proof bundle for each answer in the same conversation as the given answer, oldest first. The bundles do
/// not contain the prompts. Clients identify a conversation with a header such as `x-session-id`. Erased answers are
/// left out, and verification reports the gap.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelope/{id}/conversation",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope or of the answer of any turn.")),
    responses(
        (status = 200, body = Vec<ProofBundle>),
        (status = 404, description = "Envelope not found, or not part of a conversation."),
        (status = 409, description = "Replicas answered the same turn while they could not reach their database (`CONVERSATION_SPLIT`)."),
    ),
)]
pub(super) async fn export_conversation(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Vec<ProofBundle>>, ApiError> {
    let envelope = find_log_entry(&app, deadline, client, id)
        .await?
        .envelope
        .ok_or_else(envelope_removed_error)?;
    let link = AnswerPayload::from_value(&envelope.to_value()["payload"])
        .ok()
        .and_then(|it| it.conversation);
    let link = link.ok_or_else(|| {
        let error = "this answer is not part of a conversation: its request had no header such as x-session-id";
        ApiError::new(StatusCode::NOT_FOUND, "NO_CONVERSATION", error)
    })?;
    let ids = list_conversation_envelope_ids(&app, deadline, link.id).await?;
    let (mut turns, mut bytes) = (Vec::new(), 0);
    for id in ids.iter().rev() {
        let entry = find_log_entry(&app, deadline, client, Ok(Path(id.to_string()))).await?;
        bytes += entry.envelope.as_ref().map_or(0, |it| it.json.as_str().len());
        // Leave headroom: each answer text appears twice in its bundle, and the saved file is pretty-printed.
        if ids.len() > TURNS_MAX || bytes > BUNDLE_BYTES_MAX / 4 {
            return Err(ApiError::bad_request(
                "OUT_OF_RANGE",
                "the conversation is too long for one file; export its answers one by one",
            ));
        }
        if let Some(bundle) = bundle_from_log_entry(entry) {
            let bundle = ProofBundle { salt: None, ..bundle };
            turns.push((bundle, find_inclusion_proof(&app, deadline, *id).await?));
        }
    }
    let number = |(bundle, _): &(ProofBundle, _)| {
        bundle.envelope["payload"]["conversation"]["turn"].as_u64()
    };
    turns.sort_by_key(number);
    // One branch alone would wrongly verify as complete.
    if turns.windows(2).any(|pair| number(&pair[0]) == number(&pair[1])) {
        let error = "cannot prove that this conversation is complete, because replicas answered it without agreeing on the order \
                     of its turns, as during an outage of their database; export the answers one by one";
        return Err(ApiError::new(StatusCode::CONFLICT, "CONVERSATION_SPLIT", error));
    }
    let local_keys = app.handles.identity.list(deadline).await?;
    // Verifies one signature per turn.
    let bundles = bizra_os::task::spawn_blocking(move || {
        let add_proof = |(bundle, proof)| add_transparency_log_proof(bundle, proof, &local_keys);
        turns.into_iter().map(add_proof).collect()
    });
    bundles.await.map(Json).map_err(|error| ApiError::internal(error.to_string()))
}

/// Lists the envelope ids of a conversation's answers. Returns at most [`TURNS_MAX`] + 1 ids, so that the
/// caller can detect a conversation that is too long.
async fn list_conversation_envelope_ids(
    app: &AppState,
    deadline: Deadline,
    conversation: String,
) -> Result<Vec<EnvelopeId>, ApiError> {
    let Some(cluster) = &app.handles.cluster else {
        return Ok(app.handles.envelope.turns(deadline, conversation, TURNS_MAX + 1).await??);
    };
    let turns = cluster.turns(deadline, conversation, TURNS_MAX + 1).await??;
    Ok(turns.into_iter().map(|(_, id)| id).collect())
}

pub(super) fn bundle_from_log_entry(entry: LoggedEnvelope) -> Option<ProofBundle> {
    let envelope = entry.envelope?.to_value();
    let text = envelope["payload"]["text"].as_str().map(str::to_owned);
    Some(ProofBundle { salt: entry.salt, text, envelope, ..ProofBundle::default() })
}

/// Verifies a response that the client sent back, and extracts its proof bundle. Fails if the signed envelope in the
/// response is not the one that this node recorded in `entry`.
async fn verify_bundle_from_response(
    response: &Value,
    entry: &LoggedEnvelope,
) -> Result<ProofBundle, ApiError> {
    let bytes = response.to_string();
    let options = VerifyOptions {
        requires_fresh: false,
        bytes_max: BUNDLE_BYTES_MAX,
        ..VerifyOptions::default()
    };
    let verify_task = bizra_os::task::spawn_blocking(move || {
        verify_and_extract_bundle(bytes.as_bytes(), clock::now_ms(), &options)
    });
    let (report, verified) =
        verify_task.await.map_err(|error| ApiError::internal(error.to_string()))?;
    let (envelope, bundle) =
        verified.ok_or_else(|| invalid_field("response", report.error.unwrap_or_default()))?;
    if (envelope.id, *envelope.content_hash.as_bytes())
        != (entry.summary.id, entry.summary.content_hash)
    {
        return Err(invalid_field(
            "response",
            "the envelope in `response` is not the one whose id is in the URL",
        ));
    }
    Ok(ProofBundle { question: None, salt: bundle.salt.or(entry.salt), ..bundle })
}

/// Adds to `bundle` the proof that its envelope is in the transparency log, with the rotation records that lead from the
/// envelope's key to the key that signed the proof. If no records lead there, the proof is left out.
///
/// `local_keys` must have been listed after `proof` was signed, or they may lack the latest rotation.
fn add_transparency_log_proof(
    mut bundle: ProofBundle,
    proof: Option<(InclusionProof, Option<Vec<IdentityInfo>>)>,
    local_keys: &[IdentityInfo],
) -> ProofBundle {
    let (proof, replica_keys) = proof.unzip();
    let identities = replica_keys.as_ref().and_then(Option::as_deref).unwrap_or(local_keys);
    let mut next_key = bundle.signing_keys().first().copied();
    bundle.key_rotations.clear();
    bundle.log_proof = None;
    while let Some(key) = next_key.filter(|_| bundle.key_rotations.len() <= identities.len()) {
        // Verifiers check the proof with the last key, so later rotations must not be included.
        if let Some(proof) = &proof
            && SignedCheckpoint::parse_and_verify(&proof.checkpoint, &key).is_ok()
        {
            bundle.log_proof = Some(proof.to_string());
            break;
        }
        let mut rotations = identities.iter().filter_map(|it| it.rotation.as_ref());
        let rotation = rotations.find(|it| *it.old_key() == key);
        bundle.key_rotations.extend(rotation.map(|it| it.to_json()));
        next_key = rotation.map(|it| *it.new_key());
    }
    bundle
}
