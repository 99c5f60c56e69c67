//! Endpoints of the pattern memory, a store of short texts with embeddings: adding, semantic search, feedback, and
//! elevation (endorsement by a consensus vote).

mod error;

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_api::patterns::{
    DeletePatternResponse, FeedbackRequest, FeedbackResponse, FeedbackSignature,
    PatternConsensusDecision, PatternListResponse, PatternResponse, PatternSearchHit,
    PatternSearchRequest, PatternSearchResponse, PatternStatsResponse, ProposePatternResponse,
    SEARCH_LIMIT_DEFAULT, SignPatternFeedbackRequest, StorePatternBatchRequest,
    StorePatternBatchResponse, StorePatternRequest, StorePatternResponse,
};
use bizra_api::schema::PatternIdText;
use bizra_domain::pattern::feedback::{PatternFeedback, feedback_signing_bytes};
use bizra_domain::pattern::snapshot::{RecallFilter, RecallQuery as Wanted};
use bizra_domain::pattern::{
    BATCH_MAX, CONTENT_BYTES_MAX, PAGE_MAX, PatternError, PatternId, PatternPagination,
    PatternSubmitterName, PatternTags, StorePatternInput,
};
use bizra_os::clock;
use bizra_proof::bytes::from_hex;
use bizra_proof::identity::{PublicKey, Signature, SignaturePurpose};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::error::{ApiError, invalid_hex};
use crate::http::federation::proposal_response;
use crate::http::identity::sign_with_active_key;
use crate::http::pagination::{next_cursor, validate_page_size};
use crate::http::patterns::error::to_api_error;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::addr::Deadline;
use crate::messages::pattern_memory::{PatternChangeResult, PatternInsertResults};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Act,
            [
                routes!(list_patterns, learn),
                routes!(learn_batch),
                routes!(recall),
                routes!(stats),
                routes!(find, forget),
                routes!(feedback),
                routes!(pin),
                routes!(unpin),
            ],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(propose_for_consensus), routes!(sign_feedback)],
        ),
    ]
}

/// Stores a pattern: a short text with tags and an embedding, which can later be found by similarity.
///
/// The pattern is persisted before the response is sent. An exact duplicate changes nothing. A near-duplicate (cosine
/// similarity of at least 0.98, same tags) is merged into the existing pattern.
#[utoipa::path(
    post,
    path = "/api/v1/patterns",
    request_body = StorePatternRequest,
    responses(
        (status = 200, body = StorePatternResponse),
        (status = 409, description = "Pattern memory is full and no pattern can be evicted."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn learn(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<StorePatternRequest>,
) -> Result<Json<StorePatternResponse>, ApiError> {
    let new_patterns = vec![request.into_validated_pattern()?];
    let report = store_patterns(&app, deadline, new_patterns).await?.pop();
    let report = report.ok_or_else(|| {
        ApiError::internal(
            "the pattern memory actor returned no result for a request to store a pattern",
        )
    })??;
    Ok(Json(StorePatternResponse::from_insert_report(&report, clock::now_ms())))
}

/// Stores a batch of patterns (short texts that can later be found by similarity).
///
/// Patterns are stored in order and persisted in one write. An invalid pattern rejects the whole batch; a pattern that
/// exceeds the capacity is rejected individually.
#[utoipa::path(
    post,
    path = "/api/v1/patterns/batch",
    request_body = StorePatternBatchRequest,
    responses(
        (status = 200, body = StorePatternBatchResponse),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn learn_batch(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<StorePatternBatchRequest>,
) -> Result<Json<StorePatternBatchResponse>, ApiError> {
    if !(1..=BATCH_MAX).contains(&request.patterns.len()) {
        let error = format!("batch must contain 1 to {BATCH_MAX} patterns");
        return Err(ApiError::bad_request("BATCH_TOO_LARGE", error).with_details("$.patterns"));
    }
    let validate = |(index, pattern): (usize, StorePatternRequest)| {
        pattern
            .into_validated_pattern()
            .map_err(|error| to_api_error(&error, &format!("$.patterns[{index}]")))
    };
    let new_patterns =
        request.patterns.into_iter().enumerate().map(validate).collect::<Result<_, _>>()?;
    let reports = store_patterns(&app, deadline, new_patterns).await?;
    let now_ms = clock::now_ms();
    let results = reports.into_iter().map(|result| match result {
        Ok(report) => StorePatternResponse::from_insert_report(&report, now_ms),
        Err(error) => StorePatternResponse::from_error(to_api_error(&error, "$").code(), &error),
    });
    Ok(Json(StorePatternBatchResponse { results: results.collect() }))
}

async fn store_patterns(
    app: &AppState,
    deadline: Deadline,
    drafts: Vec<StorePatternInput>,
) -> Result<PatternInsertResults, ApiError> {
    Ok(app.handles.pattern_memory.learn(deadline, drafts).await??)
}

/// Searches patterns by semantic similarity.
///
/// Runs an exact nearest-neighbor search for a text or an embedding over the persisted patterns. Each returned pattern has
/// its use count and time of last use updated.
#[utoipa::path(
    post,
    path = "/api/v1/patterns/recall",
    request_body = PatternSearchRequest,
    responses((status = 200, body = PatternSearchResponse)),
)]
pub(super) async fn recall(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(mut request): JsonBody<PatternSearchRequest>,
) -> Result<Json<PatternSearchResponse>, ApiError> {
    if let Some(query_bytes) = request.query.as_ref().map(String::len)
        && !(1..=CONTENT_BYTES_MAX).contains(&query_bytes)
    {
        let error = format!("query has {query_bytes} bytes; expected 1 to {CONTENT_BYTES_MAX}");
        return Err(ApiError::bad_request("OUT_OF_RANGE", error).with_details("$.query"));
    }
    let target = request.take_query()?;
    let filter = RecallFilter {
        tags: PatternTags::new(request.tags)?,
        source: request.source.as_deref().map(PatternSubmitterName::new).transpose()?,
        is_elevated: request.elevated,
        ..RecallFilter::default()
    };
    let limit = request.limit.unwrap_or(SEARCH_LIMIT_DEFAULT);
    let query = Box::new(Wanted::new(target, limit, request.min_similarity, filter)?);
    let matches = app.handles.pattern_memory.recall(deadline, query).await??;
    let now_ms = clock::now_ms();
    let hits = matches.into_iter().map(|it| {
        let pattern = PatternResponse::from_pattern(&it.pattern, Some(it.content), now_ms);
        PatternSearchHit::new(pattern, it.similarity, &it.near_duplicates)
    });
    Ok(Json(PatternSearchResponse { patterns: hits.collect() }))
}

/// Returns size and limits of the pattern memory, the node's store of short texts with embeddings.
#[utoipa::path(get, path = "/api/v1/patterns/stats", responses((status = 200, body = PatternStatsResponse)))]
pub(super) async fn stats(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<PatternStatsResponse>, ApiError> {
    Ok(Json(app.handles.pattern_memory.stats(deadline).await??.into()))
}

/// Pagination parameters of the pattern list.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct PatternsQuery {
    /// Page size. Default: 50.
    #[param(nullable = false, minimum = 1)]
    limit: Option<usize>,
    /// Last ID of the previous page.
    #[param(value_type = PatternIdText, required = false)]
    after: Option<String>,
}

/// Lists the patterns.
///
/// Newest first. Pass `next` as `after` to get the next page; it is null on the last page.
#[utoipa::path(
    get,
    path = "/api/v1/patterns",
    params(PatternsQuery),
    responses((status = 200, body = PatternListResponse)),
)]
pub(super) async fn list_patterns(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<PatternsQuery>, QueryRejection>,
) -> Result<Json<PatternListResponse>, ApiError> {
    let Query(PatternsQuery { limit, after }) = query?;
    let limit = validate_page_size(limit, PAGE_MAX)?;
    let after = after.map(|after| parse_pattern_id("after", &after)).transpose()?;
    let page = PatternPagination { limit, after };
    let entries = app.handles.pattern_memory.list(deadline, page).await??;
    let next = next_cursor(&entries, limit, |last| last.pattern.id.to_string());
    let now_ms = clock::now_ms();
    let patterns = entries
        .into_iter()
        .map(|it| PatternResponse::from_pattern(&it.pattern, Some(it.content), now_ms))
        .collect();
    Ok(Json(PatternListResponse { patterns, next }))
}

/// Returns a pattern.
#[utoipa::path(
    get,
    path = "/api/v1/patterns/{id}",
    params(("id" = PatternIdText, Path, description = "Id of the pattern.")),
    responses(
        (status = 200, body = PatternResponse),
        (status = 404, description = "Pattern not found."),
    ),
)]
pub(super) async fn find(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<PatternResponse>, ApiError> {
    let id = id_from_path(id)?;
    let entry = app.handles.pattern_memory.find(deadline, id).await??;
    let entry = entry.ok_or(PatternError::NotFound(id))?;
    Ok(Json(PatternResponse::from_pattern(&entry.pattern, Some(entry.content), clock::now_ms())))
}

/// Deletes a pattern.
///
/// Also deletes all associated data, so that searches no longer find it.
#[utoipa::path(
    delete,
    path = "/api/v1/patterns/{id}",
    params(("id" = PatternIdText, Path, description = "Id of the pattern.")),
    responses(
        (status = 200, body = DeletePatternResponse),
        (status = 404, description = "Pattern not found."),
    ),
)]
pub(super) async fn forget(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<DeletePatternResponse>, ApiError> {
    let id = id_from_path(id)?;
    app.handles.pattern_memory.forget(deadline, id).await??;
    Ok(Json(DeletePatternResponse { id: id.to_string(), forgotten: true }))
}

/// Records positive or negative feedback on a pattern.
///
/// Positive feedback adds 0.05 confidence; negative feedback subtracts 0.03. Signed feedback counts once, even if
/// resent. A pattern may be proposed for elevation (endorsement by a consensus vote) once it has nine positive
/// feedbacks signed by three keys and a confidence of 0.95.
#[utoipa::path(
    post,
    path = "/api/v1/patterns/{id}/feedback",
    params(("id" = PatternIdText, Path, description = "Id of the pattern.")),
    request_body = FeedbackRequest,
    responses(
        (status = 200, body = FeedbackResponse),
        (status = 403, description = "The signature is invalid (`FEEDBACK_SIGNATURE`), or the host \
                                      or origin is not allowed."),
        (status = 404, description = "Pattern not found."),
        (status = 409, description = "The key has already given newer feedback, or the pattern has too many \
                                      signers."),
    ),
)]
pub(super) async fn feedback(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
    JsonBody(request): JsonBody<FeedbackRequest>,
) -> Result<Json<FeedbackResponse>, ApiError> {
    let id = id_from_path(id)?;
    let pattern_feedback = match request.signed {
        None => PatternFeedback::unsigned(request.positive),
        Some(FeedbackSignature { public_key, number, signature }) => {
            let signature = Signature::from_hex(&signature)
                .map_err(|error| invalid_hex("$.signed.signature", &error))?;
            let bytes = from_hex::<32>(&public_key)
                .map_err(|error| invalid_hex("$.signed.public_key", &error))?;
            let key = PublicKey::from_bytes(&bytes).map_err(|_| PatternError::InvalidSignature)?;
            PatternFeedback::verify_signed(id, request.positive, number, key, &signature)?
        }
    };
    let PatternChangeResult { pattern, has_changed } =
        app.handles.pattern_memory.feedback(deadline, id, pattern_feedback).await??;
    let pattern = PatternResponse::from_pattern(&pattern, None, clock::now_ms());
    Ok(Json(FeedbackResponse { counted: has_changed, pattern }))
}

/// Signs feedback with the node's active key.
///
/// Submit the signed result to the feedback endpoint of this node, or of any other node that has the pattern. Pattern IDs
/// are content digests, so they are the same on every node.
#[utoipa::path(
    post,
    path = "/api/v1/patterns/{id}/feedback/sign",
    params(("id" = PatternIdText, Path, description = "Id of the pattern.")),
    request_body = SignPatternFeedbackRequest,
    responses((status = 200, body = FeedbackRequest)),
)]
pub(super) async fn sign_feedback(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
    JsonBody(request): JsonBody<SignPatternFeedbackRequest>,
) -> Result<Json<FeedbackRequest>, ApiError> {
    let id = id_from_path(id)?;
    let number = request.number.unwrap_or(clock::now_unsigned_ms());
    let message = feedback_signing_bytes(id, request.positive, number).map_err(|error| {
        ApiError::bad_request("OUT_OF_RANGE", error.to_string()).with_details("$.number")
    })?;
    let signed =
        sign_with_active_key(&app, deadline, SignaturePurpose::Feedback, message.into()).await?;
    let (public_key, signature) = (signed.public_key.to_hex(), signed.signature.to_hex());
    let signed = Some(FeedbackSignature { public_key, number, signature });
    Ok(Json(FeedbackRequest { positive: request.positive, signed }))
}

/// Pins a pattern, protecting it from eviction.
#[utoipa::path(
    post,
    path = "/api/v1/patterns/{id}/pin",
    params(("id" = PatternIdText, Path, description = "Id of the pattern.")),
    responses(
        (status = 200, body = PatternResponse),
        (status = 404, description = "Pattern not found."),
    ),
)]
pub(super) async fn pin(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<PatternResponse>, ApiError> {
    set_pinned(&app, deadline, id_from_path(id)?, true).await
}

/// Unpins a pattern, allowing its eviction.
#[utoipa::path(
    post,
    path = "/api/v1/patterns/{id}/unpin",
    params(("id" = PatternIdText, Path, description = "Id of the pattern.")),
    responses(
        (status = 200, body = PatternResponse),
        (status = 404, description = "Pattern not found."),
    ),
)]
pub(super) async fn unpin(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<PatternResponse>, ApiError> {
    set_pinned(&app, deadline, id_from_path(id)?, false).await
}

async fn set_pinned(
    app: &AppState,
    deadline: Deadline,
    id: PatternId,
    is_pinned: bool,
) -> Result<Json<PatternResponse>, ApiError> {
    let PatternChangeResult { pattern, .. } =
        app.handles.pattern_memory.pin(deadline, id, is_pinned).await??;
    Ok(Json(PatternResponse::from_pattern(&pattern, None, clock::now_ms())))
}

/// Proposes a pattern with enough positive feedback for elevation (endorsement by a consensus vote).
///
/// As with `POST /api/v1/federation/propose`, the proposal is signed, checked by the gates and decided by the validators. A
/// standalone node decides alone, and the proposal's record says so. A gate rejection returns 403.
#[utoipa::path(
    post,
    path = "/api/v1/patterns/{id}/elevate",
    params(("id" = PatternIdText, Path, description = "Id of the pattern.")),
    responses(
        (status = 200, body = ProposePatternResponse),
        (status = 403, description = "The gates rejected the pattern (`REFUSED_BY_GATES`), or the host or \
                                      origin is not allowed."),
        (status = 404, description = "Pattern not found."),
        (status = 409, description = "The pattern is not a candidate (`NOT_A_CANDIDATE`)."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn propose_for_consensus(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<ProposePatternResponse>, ApiError> {
    let id = id_from_path(id)?;
    let outcome = app.handles.pattern_memory.elevate(deadline, id).await??;
    let record = outcome.record.as_deref();
    Ok(Json(ProposePatternResponse {
        id: id.to_string(),
        is_elevated: outcome.pattern.elevation.is_some(),
        elevation: outcome.pattern.elevation.map(PatternConsensusDecision::from),
        proposal: record.map(proposal_response).transpose()?,
    }))
}

fn id_from_path(id: Result<Path<String>, PathRejection>) -> Result<PatternId, ApiError> {
    parse_pattern_id("id", &id?.0)
}

fn parse_pattern_id(field_path: &str, text: &str) -> Result<PatternId, ApiError> {
    PatternId::from_text(text).ok_or_else(|| {
        invalid_hex(field_path, &"pattern id must be pat_ followed by 32 lower-case hex digits")
    })
}
