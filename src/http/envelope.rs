//! Endpoints to create, verify, look up and erase envelopes.

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bizra_api::envelope::{
    Attestation, CreatedEnvelope, EnvelopeCreateRequest, EnvelopeLogPage, EnvelopeLookupResponse,
    EraseEnvelopesRequest, EraseEnvelopesResponse, UnvalidatedParentEnvelopeRef,
    VerifyEnvelopeResponse,
};
use bizra_api::schema::{EnvelopeIdText, TimeText, UnverifiedEnvelopeJson};
use bizra_domain::ledger::{Account, ledger_account_name};
use bizra_domain::pattern::document::DocumentSelection;
use bizra_domain::rate::ClientIdentity;
use bizra_os::clock;
use bizra_proof::attestation::InTotoStatement;
use bizra_proof::bytes::from_hex;
use bizra_proof::envelope::log::{EnvelopesToErase, PAGE_MAX};
use bizra_proof::envelope::{
    EnvelopeDraft, EnvelopeId, EnvelopeLogPageQuery, EnvelopeSummary, LoggedEnvelope,
    ParentEnvelopeRef, TTL_S_MAX,
};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{IdentityInfo, SignaturePurpose};
use bizra_proof::json::JsonErrorKind;
use bizra_proof::reject::RejectCode;
use bizra_proof::tlog::InclusionProof;
use serde::Deserialize;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::audit::AuditedCall;
use crate::http::auth::require_owner;
use crate::http::body;
use crate::http::body::{JsonBody, RawBody};
use crate::http::error::{ApiError, deserialize_as_api_response, invalid_hex};
use crate::http::openai::CHOICES_MAX;
use crate::http::pagination::{next_cursor, validate_page_size};
use crate::http::request_id::random_bytes;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::http::tlog::TEXT_CONTENT_TYPE;
use crate::messages::addr::Deadline;
use crate::messages::backend::ConversationsToErase;
use hyper::http::request::Parts;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [
                routes!(verify),
                routes!(get_envelope),
                routes!(export_attestation),
                routes!(inclusion_proof),
            ],
        )
        .allow_guests()
        .allow_api_keys(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(create_envelope), routes!(list_issued_envelopes)],
        ),
        // Rewriting a large store can take as long as a long generation.
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Generate,
            [routes!(erase_envelopes)],
        ),
    ]
}

/// Seals a payload in a signed envelope.
///
/// The response has the envelope's fields at the top level, and the whole envelope again under `envelope`, where some
/// clients expect it.
#[utoipa::path(
    post,
    path = "/api/v1/pci/envelope/create",
    request_body = EnvelopeCreateRequest,
    responses(
        (status = 200, body = CreatedEnvelope),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn create_envelope(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<EnvelopeCreateRequest>,
) -> Result<Json<CreatedEnvelope>, ApiError> {
    let header = EnvelopeHeaderParams::from_request(&request)?;
    let constitution = app.handles.gate_chain.constitution(deadline).await?.digest();
    let draft = EnvelopeDraft {
        id: EnvelopeId(random_bytes()?),
        timestamp_ms: now_ms()?,
        ttl_s: header.ttl_s,
        audience: header.audience,
        provenance: header.provenance,
        constitution,
        gates: None,
        payload: request.payload,
    };
    let sealed = app.handles.envelope.create(deadline, Box::new(draft), None).await??;
    let envelope = sealed.to_value();
    Ok(Json(CreatedEnvelope { fields: envelope.clone(), envelope }))
}

/// Validated header fields of a request to create an envelope.
#[derive(Debug, PartialEq)]
struct EnvelopeHeaderParams {
    ttl_s: u32,
    audience: Option<NodeId>,
    provenance: Vec<ParentEnvelopeRef>,
}

impl EnvelopeHeaderParams {
    fn from_request(request: &EnvelopeCreateRequest) -> Result<Self, ApiError> {
        let ttl_s = match request.ttl.map(u32::try_from) {
            None => TTL_S_MAX,
            Some(Ok(ttl)) if (1..=TTL_S_MAX).contains(&ttl) => ttl,
            Some(_) => {
                let error = format!("ttl must be 1 to {TTL_S_MAX} seconds");
                return Err(ApiError::bad_request("INVALID_TTL", error).with_details("$.ttl"));
            }
        };
        let audience = request.audience.as_deref().map(NodeId::from_hex).transpose();
        let audience = audience.map_err(|error| invalid_hex("$.audience", &error))?;
        let parents = request.provenance.iter().flatten().enumerate();
        let provenance = parents
            .map(|(index, it)| parse_parent_envelope_ref(index, it))
            .collect::<Result<_, _>>()?;
        Ok(Self { ttl_s, audience, provenance })
    }
}

fn parse_parent_envelope_ref(
    index: usize,
    request: &UnvalidatedParentEnvelopeRef,
) -> Result<ParentEnvelopeRef, ApiError> {
    let path = |field: &str| format!("$.provenance[{index}].{field}");
    Ok(ParentEnvelopeRef {
        id: parse_envelope_id(&path("id"), &request.id)?,
        content_hash: from_hex(&request.content_hash)
            .map_err(|error| invalid_hex(&path("content_hash"), &error))?,
    })
}

/// Returns the current time in Unix milliseconds, or an error if the clock is before 1970.
fn now_ms() -> Result<i64, ApiError> {
    let now = Some(clock::now_ms()).filter(|now| *now >= 0);
    now.ok_or_else(|| ApiError::internal("the system clock is before 1970"))
}

/// Query parameters of `POST /pci/envelope/verify`.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct VerifyEnvelopeQuery {
    /// Whether to also record the nonce, so that the envelope is accepted only once. Requires the node's bearer token.
    /// Default: false.
    #[param(nullable = false)]
    consume: Option<bool>,
    /// Whether an envelope past its `ttl` is invalid. Pass false to verify a stored answer. Default: true, and always
    /// true with `consume`.
    #[param(nullable = false)]
    fresh: Option<bool>,
}

/// Verifies an envelope.
///
/// The body is the envelope, or an object that has it under `envelope`, such as a response of `inference/generate`. It
/// may be twice as large as other bodies. An invalid envelope returns 200 with `"valid": false`; only malformed JSON
/// returns 400.
#[utoipa::path(
    post,
    path = "/api/v1/pci/envelope/verify",
    params(VerifyEnvelopeQuery),
    request_body = UnverifiedEnvelopeJson,
    responses((status = 200, body = VerifyEnvelopeResponse)),
)]
pub(super) async fn verify(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<VerifyEnvelopeQuery>, QueryRejection>,
    IdentifiedClient(client): IdentifiedClient,
    mut request: Parts,
    RawBody(body): RawBody,
) -> Result<Json<VerifyEnvelopeResponse>, ApiError> {
    let Query(VerifyEnvelopeQuery { consume, fresh }) = query?;
    let report = if consume.unwrap_or(false) {
        // Verifying is read-only, but recording the nonce uses up space in the replay window.
        require_owner(client)?;
        let audited = AuditedCall::begin(&app, client, &mut request).await?;
        let report = app.handles.envelope.consume(deadline, body.clone()).await;
        let report = report.map_err(ApiError::from);
        audited.finish(report.as_ref().map(|_| StatusCode::OK)).await;
        report?
    } else {
        app.handles.envelope.verify(deadline, body.clone(), fresh.unwrap_or(true)).await?
    };
    if report.code == Some(RejectCode::RejectSchema) {
        check_is_json(&body)?;
    }
    Ok(Json(deserialize_as_api_response(report.to_json())?))
}

/// Looks up a signed envelope in this node's log of issued envelopes.
///
/// Reports whether this node issued the envelope, when, and under which constitution. `envelope` is null if it was
/// erased, pruned (`store.log_days_max`, `store.log_bytes_max`) or not stored (`store.keep_answer_text`); its hashes
/// remain. Response ids of the compatible APIs are accepted too: `chatcmpl-...`, `resp_...` or `msg_...`. An API key
/// finds only its own envelopes. A replica also finds those of the other replicas.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelope/{id}",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope."), ExportFormatQuery),
    responses(
        (status = 200, content(
            (EnvelopeLookupResponse = "application/json"), (Attestation = "application/vnd.dsse.envelope.v1+json"),
        )),
        (status = 404, description = "Envelope not found on this node."),
    ),
)]
pub(super) async fn get_envelope(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
    query: Result<Query<ExportFormatQuery>, QueryRejection>,
    headers: hyper::HeaderMap,
) -> Result<Response, ApiError> {
    let accept = headers.get(hyper::header::ACCEPT).and_then(|value| value.to_str().ok());
    if query?.format.is_some() || accept.is_some_and(|it| it.starts_with(DSSE_MEDIA_TYPE)) {
        let attestation =
            export_attestation(State(app), RequestDeadline(deadline), IdentifiedClient(client), id)
                .await?;
        return Ok(([(CONTENT_TYPE, DSSE_MEDIA_TYPE)], attestation).into_response());
    }
    let entry = find_log_entry(&app, deadline, client, id).await?;
    let head = deserialize_as_api_response(entry.summary.to_json())?;
    let envelope = entry.envelope.map(|sealed| sealed.to_value());
    Ok(Json(EnvelopeLookupResponse { entry: head, issued: true, envelope }).into_response())
}

const DSSE_MEDIA_TYPE: &str = "application/vnd.dsse.envelope.v1+json";

/// Query parameter that selects the export format of an envelope.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ExportFormatQuery {
    /// Export format. `dsse` returns an in-toto attestation, as `/attestation` does. The DSSE media type in `Accept`
    /// has the same effect.
    #[param(inline, nullable = false)]
    format: Option<ExportFormat>,
}

/// Format in which a signed envelope is exported for third-party tools.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum ExportFormat {
    Dsse,
}

/// Exports an envelope as an in-toto attestation.
///
/// Returns an in-toto statement in a DSSE envelope, signed by the node's active key, for securesystemslib, in-toto and
/// cosign. Its subject is the exact text of the answer, with its SHA-256.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelope/{id}/attestation",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope or of the answer.")),
    responses(
        (status = 200, body = Attestation),
        (status = 404, description = "Envelope not found on this node."),
    ),
)]
pub(super) async fn export_attestation(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<Attestation>, ApiError> {
    let entry = find_log_entry(&app, deadline, client, id).await?;
    let sealed = entry.envelope.ok_or_else(envelope_removed_error)?;
    let statement = InTotoStatement::from_envelope(&sealed.to_value())
        .map_err(|error| ApiError::internal(error.to_string()))?;
    let messages = vec![statement.signing_bytes().into()];
    let signatures =
        app.handles.identity.sign(deadline, SignaturePurpose::Attestation, messages).await??;
    let signature = signatures
        .first()
        .ok_or_else(|| ApiError::internal("the identity actor returned no signature"))?;
    Ok(Json(deserialize_as_api_response(statement.into_dsse(signature))?))
}

/// Returns a transparency log inclusion proof for an envelope.
///
/// The response is a C2SP tlog-proof: the envelope's index in the log, its Merkle inclusion path, and the signed
/// checkpoint. It can be verified offline, and stays valid after the envelope is removed from the node.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelope/{id}/proof",
    params(("id" = EnvelopeIdText, Path, description = "Id of the envelope or of the answer.")),
    responses(
        (status = 200, body = String, content_type = "text/plain"),
        (status = 404, description = "Envelope not found in the log."),
    ),
)]
pub(super) async fn inclusion_proof(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let id = find_log_entry(&app, deadline, client, id).await?.summary.id;
    let proof = find_inclusion_proof(&app, deadline, id).await?;
    let (proof, _) = proof.ok_or_else(|| envelope_not_found(id))?;
    Ok(([(CONTENT_TYPE, TEXT_CONTENT_TYPE)], proof.to_string()).into_response())
}

/// Returns an envelope's inclusion proof. If another replica logged the envelope, also returns that
/// replica's public keys.
pub(super) async fn find_inclusion_proof(
    app: &AppState,
    deadline: Deadline,
    id: EnvelopeId,
) -> Result<Option<(InclusionProof, Option<Vec<IdentityInfo>>)>, ApiError> {
    Ok(match (app.handles.envelope.prove(deadline, id).await??, &app.handles.cluster) {
        (Some(proof), _) => Some((proof, None)),
        (None, Some(cluster)) => {
            cluster.prove(deadline, id).await??.map(|(proof, keys)| (proof, Some(keys)))
        }
        (None, None) => None,
    })
}

/// Looks up a log entry by envelope id or answer id. Another user's entry is reported as not found.
pub(super) async fn find_log_entry(
    app: &AppState,
    deadline: Deadline,
    client: ClientIdentity,
    id: Result<Path<String>, PathRejection>,
) -> Result<LoggedEnvelope, ApiError> {
    let id = parse_envelope_id_param(id)?;
    let entry = match (app.handles.envelope.find(deadline, id).await??, &app.handles.cluster) {
        (None, Some(cluster)) => cluster.find(deadline, id).await??,
        (local_entry, _) => local_entry,
    };
    let may_read = |it: &LoggedEnvelope| {
        app.handles.accounts.lock_key_registry().may_read_envelope(client, it.owner.as_deref())
    };
    entry.filter(may_read).ok_or_else(|| envelope_not_found(id))
}

fn parse_envelope_id_param(
    id: Result<Path<String>, PathRejection>,
) -> Result<EnvelopeId, ApiError> {
    let Path(id) = id?;
    EnvelopeId::from_response_id(&id).map_or_else(|| parse_envelope_id("id", &id), Ok)
}

pub(super) fn envelope_removed_error() -> ApiError {
    let error = "cannot export the envelope: its content was erased, pruned or never stored, and only its hashes remain";
    ApiError::new(StatusCode::NOT_FOUND, "ENVELOPE_REMOVED", error)
}

fn envelope_not_found(id: EnvelopeId) -> ApiError {
    let error = format!(
        "envelope not found for this caller: {id}; use the node's token to access all callers' envelopes"
    );
    ApiError::new(StatusCode::NOT_FOUND, "ENVELOPE_UNKNOWN", error)
}

/// Erases the stored content of signed envelopes.
///
/// Afterwards no file of the store contains their text: answers are also removed from saved conversations, and erasing
/// by API key (`key`) or erasing everything (`all`) deletes whole conversations. The hashes remain, so the transparency
/// log and the copies that clients hold stay valid. The database is then compacted, which temporarily needs free disk
/// space equal to its size.
#[utoipa::path(
    post,
    path = "/api/v1/pci/envelopes/erase",
    request_body = EraseEnvelopesRequest,
    responses(
        (status = 200, body = EraseEnvelopesResponse),
        (status = 404, description = "Envelope or API key not found; no envelope was erased."),
        (status = 507, description = "Insufficient disk space to compact the store (`DISK_FULL`)."),
    ),
)]
pub(super) async fn erase_envelopes(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    JsonBody(request): JsonBody<EraseEnvelopesRequest>,
) -> Result<Json<EraseEnvelopesResponse>, ApiError> {
    let mut unknown_key = None;
    let erasure = match (request.ids, request.key, request.all) {
        (Some(raw_ids), None, None) => {
            let mut ids = Vec::new();
            for raw_id in raw_ids {
                let id = find_log_entry(&app, deadline, client, Ok(Path(raw_id))).await?.summary.id;
                ids.extend((0..).take(CHOICES_MAX).map(|index| id.for_completion_choice(index)));
            }
            EnvelopesToErase::Ids(ids)
        }
        (None, Some(name), None) => {
            let account = app.handles.accounts.find(&name).await?;
            unknown_key = account.is_none().then(|| name.clone());
            EnvelopesToErase::Owner(
                account
                    .as_ref()
                    .map_or_else(|| ledger_account_name(&name), Account::ledger_account),
            )
        }
        (None, None, Some(true)) => EnvelopesToErase::All,
        _ => {
            return Err(ApiError::bad_request(
                "INVALID_FIELD",
                "an erase request must set exactly one of `ids`, `key` or `all: true`",
            ));
        }
    };
    app.resumable_streams().forget_ended(&erasure);
    let response = if let Some(cluster) = &app.handles.cluster {
        cluster.erase(deadline, erasure).await??
    } else {
        let is_mistyped = match &erasure {
            EnvelopesToErase::Owner(account) if unknown_key.is_some() => {
                !app.handles.envelope.has_answered(deadline, account.clone()).await??
            }
            _ => false,
        };
        if !is_mistyped {
            // The cache does not know which conversation an answer was in.
            erase_prompt_cache(&app, deadline, ConversationsToErase::All).await?;
        }
        erase_from_store(&app, deadline, erasure, !is_mistyped).await?
    };
    if let Some(name) = unknown_key.filter(|_| response.erased == 0) {
        let error = format!(
            "API key not found: {name:?}; no revoked key of that name has stored answers either"
        );
        return Err(nothing_erased(error, &response));
    }
    Ok(Json(response))
}

/// Returns the error for an erasure by a name that is probably mistyped.
pub(super) fn nothing_erased(mut error: String, response: &EraseEnvelopesResponse) -> ApiError {
    if !response.pending_replicas.is_empty() {
        error += ". These replicas erase what they have of that name when they return: ";
        error += &response.pending_replicas.join(", ");
    }
    ApiError::new(StatusCode::NOT_FOUND, "KEY_UNKNOWN", error)
}

/// Erases conversations from this node's prompt cache.
pub(super) async fn erase_prompt_cache(
    app: &AppState,
    deadline: Deadline,
    selection: ConversationsToErase,
) -> Result<(), ApiError> {
    let erased = app.handles.edge.erase_prompt_cache(deadline, selection).await?;
    erased.map_err(|reason| {
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "STORE_UNAVAILABLE", reason)
    })
}

/// Erases envelopes and their saved conversations on a node that is not a replica, and compacts its store.
///
/// Evidence of peer misbehavior contains copies of answers. If `may_be_in_evidence`, it is deleted first, so that the
/// compaction also removes it from disk.
pub(super) async fn erase_from_store(
    app: &AppState,
    deadline: Deadline,
    erasure: EnvelopesToErase,
    may_be_in_evidence: bool,
) -> Result<EraseEnvelopesResponse, ApiError> {
    if may_be_in_evidence {
        app.handles.gossip.forget_evidence(deadline).await??;
    }
    if let Some(attachments) = DocumentSelection::attachments_of(&erasure) {
        app.handles.pattern_memory.forget_documents(deadline, attachments).await??;
    }
    let erased = app.handles.envelope.erase(deadline, erasure).await??;
    Ok(EraseEnvelopesResponse { erased, pending_replicas: Vec::new() })
}

/// Query parameters of `GET /pci/envelopes`.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct EnvelopeLogQueryParams {
    /// Maximum number of entries. Default: 50.
    #[param(nullable = false, minimum = 1)]
    limit: Option<usize>,
    /// Return only envelopes issued at or after this time.
    #[param(value_type = TimeText, required = false)]
    since: Option<String>,
    /// Pagination cursor: the last id of the previous page.
    #[param(value_type = EnvelopeIdText, required = false)]
    after: Option<String>,
}

/// Lists the envelopes that this node, or any replica of its cluster, issued.
///
/// Newest first. Pass `next` as `after` to get the next page; it is null on the last page.
#[utoipa::path(
    get,
    path = "/api/v1/pci/envelopes",
    params(EnvelopeLogQueryParams),
    responses((status = 200, body = EnvelopeLogPage)),
)]
pub(super) async fn list_issued_envelopes(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<EnvelopeLogQueryParams>, QueryRejection>,
) -> Result<Json<EnvelopeLogPage>, ApiError> {
    let Query(query) = query?;
    let page = query.to_page_query()?;
    let limit = page.limit;
    let summaries = match &app.handles.cluster {
        Some(cluster) => cluster.log(deadline, page).await??,
        None => app.handles.envelope.log(deadline, page).await??,
    };
    let next = next_cursor(&summaries, limit, |last| last.id.to_string());
    let envelopes =
        deserialize_as_api_response(summaries.iter().map(EnvelopeSummary::to_json).collect())?;
    Ok(Json(EnvelopeLogPage { envelopes, next }))
}

impl EnvelopeLogQueryParams {
    fn to_page_query(&self) -> Result<EnvelopeLogPageQuery, ApiError> {
        let limit = validate_page_size(self.limit, PAGE_MAX)?;
        let since = self.since.as_deref().map(str::parse::<jiff::Timestamp>).transpose();
        let since = since.map_err(|_| {
            let error = "the `since` parameter must be a timestamp such as 2026-01-31T12:00:00Z";
            ApiError::bad_request("INVALID_TIME", error).with_details("since")
        })?;
        let after = self.after.as_deref().map(|id| parse_envelope_id("after", id)).transpose()?;
        Ok(EnvelopeLogPageQuery {
            limit,
            since_ms: since.map_or(i64::MIN, |time| time.as_millisecond()),
            after,
        })
    }
}

fn parse_envelope_id(field_path: &str, text: &str) -> Result<EnvelopeId, ApiError> {
    EnvelopeId::from_text(text).ok_or_else(|| {
        invalid_hex(field_path, &"an envelope id must be pci_ followed by 32 lower-case hex digits")
    })
}

/// Returns a 400 error if `body` is not syntactically valid JSON. Violations of the stricter I-JSON rules, such as
/// duplicate keys, pass here and are reported later by envelope verification.
fn check_is_json(body: &[u8]) -> Result<(), ApiError> {
    match body::parse_strict_json(body) {
        Err(error) if !lenient_parser_accepts(error.problem) => {
            Err(body::malformed_json_error(error))
        }
        _ => Ok(()),
    }
}

/// Whether a lenient JSON parser would accept input with this problem.
fn lenient_parser_accepts(problem: JsonErrorKind) -> bool {
    match problem {
        JsonErrorKind::Utf8 | JsonErrorKind::Syntax(_) | JsonErrorKind::Trailing => false,
        JsonErrorKind::RepeatedKey
        | JsonErrorKind::UnsafeInteger
        | JsonErrorKind::NumberRange
        | JsonErrorKind::LoneSurrogate
        | JsonErrorKind::Depth(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::error_format::ErrorFormat;
    use serde_json::Value;

    const HASH: &str = "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664";

    fn parse_header(text: &str) -> Result<EnvelopeHeaderParams, (u16, &'static str, Value)> {
        let request: EnvelopeCreateRequest =
            body::deserialize_request_body(ErrorFormat::Native, text.as_bytes()).unwrap();
        EnvelopeHeaderParams::from_request(&request).map_err(|error| {
            (error.status().as_u16(), error.code(), error.to_json("")["details"].clone())
        })
    }

    #[test]
    fn header_uses_defaults_unless_fields_are_given() {
        let defaults = parse_header("{\"payload\":null}").unwrap();
        assert_eq!(
            defaults,
            EnvelopeHeaderParams { ttl_s: 3600, audience: None, provenance: vec![] }
        );
        let json = format!(
            "{{\"payload\":1,\"ttl\":1,\"audience\":\"{}\",\
             \"provenance\":[{{\"id\":\"pci_{}\",\"content_hash\":\"{HASH}\"}}]}}",
            &HASH[..32],
            &HASH[..32],
        );
        let header = parse_header(&json).unwrap();
        assert_eq!((header.ttl_s, header.provenance.len()), (1, 1));
        assert_eq!(header.audience.unwrap().to_hex(), HASH[..32]);
    }

    #[test]
    fn invalid_header_field_is_reported_with_its_path() {
        for ttl in ["0", "-1", "3601", "4294967297", "9007199254740991"] {
            let result = parse_header(&format!("{{\"payload\":1,\"ttl\":{ttl}}}"));
            assert_eq!(result, Err((400, "INVALID_TTL", "$.ttl".into())));
        }
        for audience in ["", "node_79b5562e", "\u{e9}\u{e9}", &HASH.to_uppercase()[..32]] {
            let result = parse_header(&format!("{{\"payload\":1,\"audience\":\"{audience}\"}}"));
            assert_eq!(result, Err((400, "INVALID_HEX", "$.audience".into())));
        }
        for id in ["", "pci_", "pci_12", "79b5562e8fe654f94078b112e8a98ba7", "pci_\u{6f22}"] {
            let result = parse_header(&format!(
                "{{\"payload\":1,\"provenance\":[{{\"id\":\"{id}\",\"content_hash\":\"{HASH}\"}}]}}"
            ));
            assert_eq!(result, Err((400, "INVALID_HEX", "$.provenance[0].id".into())), "{id}");
        }
    }

    #[test]
    fn json_that_only_violates_i_json_is_not_malformed() {
        for text in ["{}", "[]", "1", "{\"a\":1,\"a\":1}", "{\"a\":1e999}", "[\"\\ud800\"]"] {
            assert!(check_is_json(text.as_bytes()).is_ok(), "{text}");
        }
        for text in ["", "{", "{}{}", "x", "{\"envelope\":}"] {
            assert_eq!(
                check_is_json(text.as_bytes()).unwrap_err().code(),
                "INVALID_JSON",
                "{text}"
            );
        }
    }
}
