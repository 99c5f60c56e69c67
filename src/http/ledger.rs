//! Endpoints for API keys and usage reports.

use axum::Json;
use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use bizra_api::ledger::{
    ApiKeyList, ApiKeyStatus, CreatedApiKey, KeyUsageReport, MemberUsageBalances, UsageReport,
};
use bizra_domain::ledger::{
    ApiKeyDenial, ApiKeyLimits, ApiKeyManagementError, RETENTION_DAYS, StoredApiKey,
};
use bizra_domain::preference::{PreferenceSubjectId, PreferencesToDelete};
use bizra_domain::rate::ClientIdentity;
use hyper::StatusCode;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::ledger::UsageLedgerError;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list_api_keys), routes!(usage_report), routes!(peer_usage_balances)],
        ),
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(current_key), routes!(current_key_usage)],
        )
        .allow_api_keys(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [
                routes!(create_api_key, revoke_api_key),
                routes!(replace_key_limits),
                routes!(reactivate_key),
            ],
        ),
    ]
}

/// Lists the API keys, without their secrets.
#[utoipa::path(get, path = "/api/v1/keys", responses((status = 200, body = ApiKeyList)))]
async fn list_api_keys(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ApiKeyList>, ApiError> {
    Ok(Json(ApiKeyList { keys: app.handles.ledger.keys(deadline).await? }))
}

/// Returns the limits and usage of the calling API key.
#[utoipa::path(
    get,
    path = "/api/v1/key",
    responses((status = 200, body = ApiKeyStatus), (status = 404, description = "The request has no API key.")),
)]
async fn current_key(
    State(app): State<AppState>,
    IdentifiedClient(client): IdentifiedClient,
) -> Result<Json<ApiKeyStatus>, ApiError> {
    Ok(Json(app.handles.accounts.key_status(api_key_of_client(&app, client)?)))
}

/// Returns the API key that authenticated `client`.
///
/// # Errors
/// 404 if the request has no API key.
pub(super) fn api_key_of_client(
    app: &AppState,
    client: ClientIdentity,
) -> Result<StoredApiKey, ApiError> {
    let key = app.handles.accounts.lock_key_registry().key_for_client(client).cloned();
    Ok(key.ok_or(UsageLedgerError::Key(ApiKeyManagementError::Unknown))?)
}

/// Returns the token usage of the calling API key, by model and by day.
#[utoipa::path(
    get,
    path = "/api/v1/key/usage",
    params(UsageQuery),
    responses((status = 200, body = KeyUsageReport), (status = 404, description = "The request has no API key.")),
)]
async fn current_key_usage(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    query: Result<Query<UsageQuery>, QueryRejection>,
) -> Result<Json<KeyUsageReport>, ApiError> {
    let days = query?.validated_days()?;
    let account = api_key_of_client(&app, client)?.ledger_account();
    Ok(Json(app.handles.ledger.account_usage(deadline, account, days).await??))
}

/// Path parameter that names an API key.
#[derive(Debug, Deserialize, IntoParams)]
struct ApiKeyPathParams {
    /// Name of the API key.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}$", example = "alice")]
    name: String,
}

/// Creates an API key.
///
/// The key grants access only to inference and to the envelopes of its answers. The secret is returned only once.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}",
    params(ApiKeyPathParams),
    request_body = ApiKeyLimits,
    responses((status = 200, body = CreatedApiKey), (status = 409, description = "The name is taken, or there are too many keys.")),
)]
async fn create_api_key(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    path: Result<Path<ApiKeyPathParams>, PathRejection>,
    JsonBody(limits): JsonBody<ApiKeyLimits>,
) -> Result<Json<CreatedApiKey>, ApiError> {
    Ok(Json(app.handles.ledger.create_key(deadline, path?.0.name, limits).await??))
}

/// Replaces the limits of an API key.
///
/// All limits are replaced: an omitted one becomes unlimited.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}/limits",
    params(ApiKeyPathParams),
    request_body = ApiKeyLimits,
    responses(
        (status = 200, body = ApiKeyStatus),
        (status = 404, description = "API key not found."),
        (status = 409, description = "The member already has another key."),
    ),
)]
async fn replace_key_limits(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    path: Result<Path<ApiKeyPathParams>, PathRejection>,
    JsonBody(limits): JsonBody<ApiKeyLimits>,
) -> Result<Json<ApiKeyStatus>, ApiError> {
    Ok(Json(app.handles.ledger.change_key(deadline, path?.0.name, limits).await??))
}

/// Reactivates an API key that was restored from a backup.
///
/// Such keys are suspended, because they may have been revoked after the backup was made.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}/confirm",
    params(ApiKeyPathParams),
    responses((status = 200, body = ApiKeyStatus), (status = 404, description = "API key not found.")),
)]
async fn reactivate_key(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    path: Result<Path<ApiKeyPathParams>, PathRejection>,
) -> Result<Json<ApiKeyStatus>, ApiError> {
    Ok(Json(app.handles.ledger.confirm_key(deadline, path?.0.name).await??))
}

/// Revokes an API key.
///
/// WebSockets opened with the key are closed, and its documents and preferences are deleted. Revocation works even if
/// the disk is full.
#[utoipa::path(
    delete,
    path = "/api/v1/keys/{name}",
    params(ApiKeyPathParams),
    responses((status = 200, body = ApiKeyStatus), (status = 404, description = "API key not found.")),
)]
async fn revoke_api_key(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    path: Result<Path<ApiKeyPathParams>, PathRejection>,
) -> Result<Json<ApiKeyStatus>, ApiError> {
    let revoked = app.handles.ledger.revoke_key(deadline, path?.0.name).await??;
    if revoked.limits.member.is_some() {
        return Ok(Json(revoked));
    }
    // A later key of the same name may belong to another person. A replica's sync deletes the
    // preferences too, but neither waits for a slow disk nor updates the metrics.
    let subject = PreferenceSubjectId::from_api_key_name(Some(&revoked.name));
    let result = app.handles.preferences.forget(deadline, subject, PreferencesToDelete::All).await;
    if !matches!(result, Ok(Ok(_))) {
        tracing::warn!(
            key = revoked.name,
            "failed to delete the preferences of a revoked API key; run bizra preferences forget"
        );
    }
    Ok(Json(revoked))
}

/// Query parameters of the usage report.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct UsageQuery {
    /// Number of UTC days to cover, including today. Default: 1.
    #[param(nullable = false, minimum = 1, maximum = 400)]
    days: Option<u32>,
}

impl UsageQuery {
    fn validated_days(&self) -> Result<u32, ApiError> {
        let days = Some(self.days.unwrap_or(1)).filter(|it| (1..=RETENTION_DAYS).contains(it));
        days.ok_or_else(|| {
            ApiError::bad_request("OUT_OF_RANGE", format!("days must be 1 to {RETENTION_DAYS}"))
        })
    }
}

/// Returns token usage by account, model and machine, and by day.
#[utoipa::path(get, path = "/api/v1/usage", params(UsageQuery), responses((status = 200, body = UsageReport)))]
async fn usage_report(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<UsageQuery>, QueryRejection>,
) -> Result<Json<UsageReport>, ApiError> {
    let days = query?.validated_days()?;
    Ok(Json(app.handles.ledger.usage(deadline, days).await??))
}

/// Returns the usage that this node and each member have served for each other.
#[utoipa::path(get, path = "/api/v1/pool/balance", responses((status = 200, body = MemberUsageBalances)))]
async fn peer_usage_balances(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<MemberUsageBalances>, ApiError> {
    Ok(Json(MemberUsageBalances { members: app.handles.ledger.balances(deadline).await?? }))
}

impl From<UsageLedgerError> for ApiError {
    fn from(error: UsageLedgerError) -> Self {
        let (code, text) = (error.code(), error.to_string());
        match error {
            UsageLedgerError::Key(ApiKeyManagementError::Invalid(field, _)) => {
                Self::bad_request(code, text).with_details(format!("$.{field}"))
            }
            UsageLedgerError::Key(ApiKeyManagementError::Unknown) => {
                Self::new(StatusCode::NOT_FOUND, code, text)
            }
            UsageLedgerError::Key(_) => Self::new(StatusCode::CONFLICT, code, text),
            UsageLedgerError::Cluster(error) => error.into(),
            UsageLedgerError::Unavailable(_) => Self::unavailable(
                code,
                "the usage ledger is temporarily unavailable; run `bizra health` for the reason",
            )
            .with_log_reason(text),
        }
    }
}

impl From<ApiKeyDenial> for ApiError {
    fn from(denial: ApiKeyDenial) -> Self {
        let (code, text) = (denial.code(), denial.to_string());
        match denial {
            ApiKeyDenial::UnknownKey | ApiKeyDenial::Expired | ApiKeyDenial::Suspended => {
                Self::new(StatusCode::UNAUTHORIZED, code, text)
            }
            ApiKeyDenial::ModelNotAllowed(_) => Self::forbidden(code, text).with_details("$.model"),
            ApiKeyDenial::LeaseUnavailable => Self::unavailable(code, text),
            ApiKeyDenial::BudgetReserved
            | ApiKeyDenial::LeasePending
            | ApiKeyDenial::LeaseStranded => {
                Self::too_many_requests(code, text, Self::SHORT_RETRY_DELAY)
            }
            ApiKeyDenial::RateLimited(wait) | ApiKeyDenial::BudgetSpent { wait, .. } => {
                Self::too_many_requests(code, text, wait).with_uncapped_retry_after(wait)
            }
        }
    }
}
