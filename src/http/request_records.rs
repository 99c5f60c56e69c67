//! Endpoints for the records of inference requests.

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, Request, State};
use bizra_api::requests::{
    CancelledRequests, ConversationChangeRequest, ConversationSummaryList, RequestPage,
};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::conversations::{ChangeError, ConversationSummary};
use bizra_domain::request_record::{PhaseTimes, RequestFilter, RequestRecord, RequestState};
use bizra_os::clock;
use hyper::StatusCode;
use hyper::header::{HeaderMap, USER_AGENT};
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::auth::require_storage_id;
use crate::http::body::JsonBody;
use crate::http::error::{ApiError, store_error};
use crate::http::error_format::ErrorFormat;
use crate::http::pagination::validate_page_size;
use crate::http::request_id::RequestId;
use crate::http::router::{
    AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, matched_route, route_group,
};
use crate::messages::addr::Deadline;
use crate::messages::request_records::RecordScope;

/// Maximum number of ended requests on a page.
pub(super) const PAGE_MAX: usize = 1000;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list_requests), routes!(list_conversations)],
        )
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Request,
            [routes!(cancel_request), routes!(change_conversation)],
        )
        .allow_api_keys(),
    ]
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct RequestQuery {
    /// Only requests with this `x-request-id`.
    id: Option<String>,
    /// Only those of this account.
    account: Option<String>,
    /// Only those of this model.
    model: Option<String>,
    /// Only the turns of this conversation.
    conversation: Option<String>,
    /// Only those in this state.
    state: Option<RequestState>,
    /// The `next` of the previous page.
    #[param(maximum = 9_007_199_254_740_991_u64)]
    before: Option<u64>,
    /// Maximum number of ended requests. Default: 50.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct CancelQuery {
    /// The account, if several use this id.
    account: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ConversationQuery {
    /// Only the conversation with this id, even if it has a single turn.
    conversation: Option<String>,
    /// Only those of this account.
    account: Option<String>,
    /// Only those whose last answer is of this model.
    model: Option<String>,
    /// Maximum number of conversations. Default: 50.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

/// Returns the first product of the `User-Agent` header.
pub(super) fn client_program(headers: &HeaderMap) -> Option<String> {
    Some(format!("{:.64}", headers.get(USER_AGENT)?.to_str().ok()?.split(' ').next()?))
}

/// The known parts of an inference request that is not yet read, in case it never reaches the router.
#[derive(Debug)]
pub(super) struct UnreadRequest {
    id: RequestId,
    route: &'static str,
    client_program: Option<String>,
    started_ms: i64,
}

impl UnreadRequest {
    /// Returns `None` unless `request` is for inference.
    pub(super) fn of(request: &Request) -> Option<Self> {
        let route = matched_route(request)?;
        let is_inference = route.class == AccessClass::Act
            && matches!(route.timeout_kind, RouteTimeoutKind::Generate)
            && (ErrorFormat::for_path(&route.path) != ErrorFormat::Native
                || route.path.ends_with("/generate"));
        Some(Self {
            id: request.extensions().get::<RequestId>().filter(|_| is_inference)?.clone(),
            route: &route.path,
            client_program: client_program(request.headers()),
            started_ms: clock::now_ms(),
        })
    }

    /// Records that the request of `client` has failed with `error`, unless it has a record.
    pub(super) fn record_error(self, app: &AppState, client: ClientIdentity, error: &ApiError) {
        // The message may quote the request.
        let field =
            error.details().filter(|it| it.starts_with('$')).map(|it| format!(", at {it:.100}"));
        let record = RequestRecord {
            id: self.id.as_str().to_owned(),
            started_ms: self.started_ms,
            client: self.client_program,
            kind: self.route.to_owned(),
            state: RequestState::Failed,
            error_class: Some(error.code().to_ascii_lowercase()),
            error: Some(format!("rejected before routing{}", field.unwrap_or_default())),
            times: PhaseTimes {
                node_ms: (clock::now_ms() - self.started_ms).max(0) as f64,
                ..PhaseTimes::default()
            },
            ..RequestRecord::default()
        };
        let tracker = &app.handles.request_tracker;
        let requester = tracker.requester(&app.handles.accounts.lock_key_registry(), client);
        tracker.record_rejection(requester, record);
    }
}

fn scope_of(app: &AppState, client: ClientIdentity) -> Result<RecordScope, ApiError> {
    if client.is_owner() {
        return Ok(RecordScope::All);
    }
    require_storage_id(app, client).map(RecordScope::Account)
}

/// Lists running and ended inference requests.
///
/// A record says who made the request, where its time went and why it failed, and has no text of the conversation. An API
/// key gets only those of its account. By default, records are kept for 30 days, and at most 100,000.
#[utoipa::path(get, path = "/api/v1/requests", params(RequestQuery), responses((status = 200, body = RequestPage)))]
async fn list_requests(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    query: Result<Query<RequestQuery>, QueryRejection>,
) -> Result<Json<RequestPage>, ApiError> {
    let RequestQuery { id, account, model, conversation, state, before, limit } = query?.0;
    let limit = validate_page_size(limit, PAGE_MAX)?;
    let filter = Box::new(RequestFilter { id, account, model, conversation, state });
    Ok(Json(read_page(&app, deadline, scope_of(&app, client)?, filter, before, limit).await?))
}

/// Lists the requests of this node, or of all replicas.
pub(super) async fn read_page(
    app: &AppState,
    deadline: Deadline,
    scope: RecordScope,
    filter: Box<RequestFilter>,
    before: Option<u64>,
    limit: usize,
) -> Result<RequestPage, ApiError> {
    match &app.handles.cluster {
        Some(cluster) => Ok(cluster.requests(deadline, scope, filter, before, limit).await??),
        None => app
            .handles
            .request_records
            .list(deadline, scope, filter, before, limit)
            .await?
            .map_err(store_error),
    }
}

/// Cancels a running inference request.
///
/// Its client gets 400 (403 in Anthropic's API), which agents do not retry, or an error event if the stream has begun. It
/// is charged as if it had disconnected. An API key can cancel only
/// those of its account.
#[utoipa::path(
    post,
    path = "/api/v1/requests/{id}/cancel",
    params(("id" = String, Path, description = "The `x-request-id`.", pattern = "^[A-Za-z0-9_-][A-Za-z0-9._-]{0,63}$", example = "req-1"), CancelQuery),
    responses((status = 409, description = "Several accounts have a request with this id; name one."), (status = 200, body = CancelledRequests), (status = 404, description = "No such request is running.")),
)]
async fn cancel_request(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
    query: Result<Query<CancelQuery>, QueryRejection>,
) -> Result<Json<CancelledRequests>, ApiError> {
    let (scope, id, account) = (scope_of(&app, client)?, id?.0, query?.0.account);
    let everywhere = match &app.handles.cluster {
        Some(cluster) => Some(
            cluster.cancel_requests(deadline, scope.clone(), id.clone(), account.clone()).await?,
        ),
        None => None,
    };
    let cancelled = match everywhere {
        Some(Ok(cancelled)) => cancelled,
        // Without its database, a replica can still cancel its own.
        outage => {
            match (app.handles.request_records.cancel(deadline, scope, id, account).await?, outage)
            {
                (Some(0), Some(Err(error))) => return Err(error.into()),
                (cancelled, _) => cancelled,
            }
        }
    };
    match cancelled {
        None => Err(ApiError::new(
            StatusCode::CONFLICT,
            "REQUEST_AMBIGUOUS",
            "several accounts have a running request with this id; name the account",
        )),
        Some(0) => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            "REQUEST_UNKNOWN",
            "no request with this id is running; see bizra requests",
        )),
        Some(cancelled) => Ok(Json(CancelledRequests { cancelled })),
    }
}

/// Lists the conversations of inference requests, with their totals.
///
/// Those with a single request are left out unless they are limited or stuck. An API key gets only those of its account.
#[utoipa::path(get, path = "/api/v1/requests/conversations", params(ConversationQuery), responses((status = 200, body = ConversationSummaryList)))]
async fn list_conversations(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    query: Result<Query<ConversationQuery>, QueryRejection>,
) -> Result<Json<ConversationSummaryList>, ApiError> {
    let ConversationQuery { conversation, account, model, limit } = query?.0;
    let limit = validate_page_size(limit, PAGE_MAX)?;
    let filter =
        Box::new(RequestFilter { account, model, conversation, ..RequestFilter::default() });
    let list =
        app.handles.request_records.conversations(deadline, scope_of(&app, client)?, filter, limit);
    Ok(Json(ConversationSummaryList { conversations: list.await? }))
}

/// Stops, resumes or limits a conversation.
///
/// A turn that is refused gets 400 `STOPPED` (403 in Anthropic's API), which agents do not retry. An API key can change only the conversations of
/// its account.
#[utoipa::path(
    post,
    path = "/api/v1/requests/conversations/{id}/change",
    params(("id" = String, Path, description = "The `conversation` of its requests.", pattern = "^[0-9a-f]{16}$", example = "506dd7d4c5b484da")),
    request_body = ConversationChangeRequest,
    responses((status = 200, body = ConversationSummary), (status = 404, description = "No such conversation."), (status = 409, description = "The node's owner has stopped or limited it.")),
)]
async fn change_conversation(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
    JsonBody(change): JsonBody<ConversationChangeRequest>,
) -> Result<Json<ConversationSummary>, ApiError> {
    if change.tokens_max.flatten() > Some(1_000_000_000_000) {
        let error =
            ApiError::bad_request("OUT_OF_RANGE", "tokens_max must be at most 1000000000000");
        return Err(error.with_details("$.tokens_max"));
    }
    let (records, scope, id) = (&app.handles.request_records, scope_of(&app, client)?, id?.0);
    let changed =
        records.change_conversation(deadline, scope.clone(), id.clone(), change.into()).await?;
    let mut changed = changed.map_err(store_error)?;
    if let Some(cluster) = &app.handles.cluster
        && changed != Err(ChangeError::SetByOwner)
    {
        // An outage is an error even if this replica has made the change, since the conversation may go on elsewhere.
        let recorded = cluster.change_conversation(deadline, scope, id, change).await??;
        changed = changed.or_else(|error| recorded.ok_or(error));
    }
    changed.map(Json).map_err(|error| match error {
        ChangeError::Unknown => ApiError::new(
            StatusCode::NOT_FOUND,
            "CONVERSATION_UNKNOWN",
            "no conversation has this id; see bizra requests --conversations",
        ),
        ChangeError::SetByOwner => ApiError::new(
            StatusCode::CONFLICT,
            "CONVERSATION_SET_BY_OWNER",
            "the node's owner has stopped or limited this conversation; start a new one, or ask the owner",
        ),
    })
}
