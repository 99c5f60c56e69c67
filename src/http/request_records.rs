//! Endpoints for the records of inference requests.

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_api::requests::{CancelledRequests, RequestPage};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::{RequestFilter, RequestState};
use hyper::StatusCode;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::auth::require_storage_id;
use crate::http::error::{ApiError, store_error};
use crate::http::pagination::validate_page_size;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::request_records::RecordScope;

/// Maximum number of ended requests on a page.
pub(super) const PAGE_MAX: usize = 1000;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list_requests)],
        )
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Request,
            [routes!(cancel_request)],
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

fn scope_of(app: &AppState, client: ClientIdentity) -> Result<RecordScope, ApiError> {
    if client.is_owner() {
        return Ok(RecordScope::All);
    }
    require_storage_id(app, client).map(RecordScope::Account)
}

/// Lists running and ended inference requests.
///
/// A record says who made the request, where its time went and why it failed, and has no text of the conversation. An API
/// key gets only those of its account. Records are kept for 30 days, and at most 100,000.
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
    let page =
        app.handles.request_records.list(deadline, scope_of(&app, client)?, filter, before, limit);
    Ok(Json(page.await?.map_err(store_error)?))
}

/// Cancels a running inference request.
///
/// Its client gets 400, which agents do not retry, or an error event if the stream has begun. It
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
    match app
        .handles
        .request_records
        .cancel(deadline, scope_of(&app, client)?, id?.0, query?.0.account)
        .await?
    {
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
