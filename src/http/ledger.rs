//! Endpoints for accounts, API keys and usage reports.

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{FromRequestParts, Path, Query, State};
use bizra_api::ledger::{
    ApiKeyList, ApiKeyStatus, CreatedApiKey, KeyUsageReport, MemberUsageBalances, UsageReport,
};
use bizra_domain::ledger::{
    Account, ApiKeyDenial, ApiKeyLimits, ApiKeyManagementError, KeyChange, KeyName, RETENTION_DAYS,
};
use bizra_domain::rate::ClientIdentity;
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;
use serde_json::{Map, Value};
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::{JsonBody, JsonObjectBody, deserialize_value};
use crate::http::error::ApiError;
use crate::http::pagination::validate_page_size;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::addr::Deadline;
use crate::messages::ledger::UsageLedgerError;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [
                routes!(list_api_keys),
                routes!(usage_report),
                routes!(usage_csv),
                routes!(peer_usage_balances),
            ],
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
                routes!(rotate_api_key),
                routes!(change_key_limits),
                routes!(replace_key_limits),
            ],
        )
        .allow_api_keys(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(reactivate_key)],
        ),
    ]
}

/// Maximum number of accounts on a page.
const PAGE_MAX: usize = 4096;

/// Query parameters of the list of accounts.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ApiKeyListQuery {
    /// Name to begin with, such as the `next` of the previous page.
    #[param(nullable = false)]
    from: Option<String>,
    /// Maximum number of accounts. Default: 4,096.
    #[param(nullable = false, minimum = 1, maximum = 4096)]
    limit: Option<usize>,
}

/// Lists the accounts with their API keys, without the secrets.
#[utoipa::path(get, path = "/api/v1/keys", params(ApiKeyListQuery), responses((status = 200, body = ApiKeyList)))]
async fn list_api_keys(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<ApiKeyListQuery>, QueryRejection>,
) -> Result<Json<ApiKeyList>, ApiError> {
    let ApiKeyListQuery { from, limit } = query?.0;
    let limit = validate_page_size(limit.or(Some(PAGE_MAX)), PAGE_MAX)?;
    Ok(Json(app.handles.ledger.keys(deadline, from.unwrap_or_default(), limit).await??))
}

/// Returns the limits, usage and keys of the caller's account.
#[utoipa::path(
    get,
    path = "/api/v1/key",
    responses((status = 200, body = ApiKeyStatus), (status = 404, description = "The request has no API key.")),
)]
async fn current_key(
    State(app): State<AppState>,
    IdentifiedClient(client): IdentifiedClient,
) -> Result<Json<ApiKeyStatus>, ApiError> {
    Ok(Json(app.handles.accounts.account_status(&account_of_client(&app, client)?)))
}

/// Returns the account of the API key that authenticated `client`.
///
/// # Errors
/// 404 if the request has no API key.
pub(super) fn account_of_client(
    app: &AppState,
    client: ClientIdentity,
) -> Result<Account, ApiError> {
    let account = app.handles.accounts.lock_key_registry().account_for_client(client).cloned();
    Ok(account.ok_or(ApiKeyManagementError::Unknown)?)
}

/// Returns the account called `name`.
///
/// # Errors
/// 403 unless `client` is the owner or may manage that account, 404 if it does not exist.
pub(super) async fn managed_account(
    app: &AppState,
    client: ClientIdentity,
    name: &str,
) -> Result<Account, ApiError> {
    if !app.handles.accounts.lock_key_registry().may_manage_account(client, name) {
        return Err(ApiKeyManagementError::Forbidden.into());
    }
    Ok(app.handles.accounts.find(name).await?.ok_or(ApiKeyManagementError::Unknown)?)
}

/// Returns the token usage of the caller's account, by key, model and day.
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
    let account = account_of_client(&app, client)?.ledger_account();
    Ok(Json(app.handles.ledger.account_usage(deadline, account, days).await??))
}

/// Path parameter that names an account or one of its keys.
#[derive(Debug, Deserialize, IntoParams)]
pub(super) struct ApiKeyPathParams {
    /// Name of an account, or `ACCOUNT:LABEL` for one of its keys. An API key can only name keys of its own account.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}(:[A-Za-z0-9_-]{1,64})?$", example = "alice")]
    name: String,
}

/// Extractor for the account or key in the path, which it changes on behalf of the caller.
#[derive(Debug)]
pub(super) struct NamedKey {
    app: AppState,
    deadline: Deadline,
    caller: ClientIdentity,
    name: KeyName,
}

impl FromRequestParts<AppState> for NamedKey {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, app: &AppState) -> Result<Self, ApiError> {
        let Path(path) = Path::<ApiKeyPathParams>::from_request_parts(parts, app).await?;
        let RequestDeadline(deadline) = RequestDeadline::from_request_parts(parts, app).await?;
        let Ok(IdentifiedClient(caller)) = IdentifiedClient::from_request_parts(parts, app).await;
        Ok(Self { app: app.clone(), deadline, caller, name: KeyName::parse(&path.name)? })
    }
}

impl NamedKey {
    pub(super) async fn change(self, change: KeyChange) -> Result<CreatedApiKey, ApiError> {
        let Self { app, deadline, caller, name } = self;
        Ok(app.handles.ledger.change_key(deadline, caller, name, change).await??)
    }
}

/// Creates an API key.
///
/// `alice` creates that account with these limits and its first key; an account whose keys are all revoked gets a key
/// again, with its data. `alice:phone` adds a key, whose limits apply in addition to the account's. A key grants access
/// only to inference and to its account's data. The secret is returned only once.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}",
    params(ApiKeyPathParams),
    request_body = ApiKeyLimits,
    responses((status = 200, body = CreatedApiKey), (status = 409, description = "The name is taken, or there are too many keys.")),
)]
async fn create_api_key(
    key: NamedKey,
    JsonBody(limits): JsonBody<ApiKeyLimits>,
) -> Result<Json<CreatedApiKey>, ApiError> {
    key.change(KeyChange::Create(Box::new(limits))).await.map(Json)
}

/// Replaces the secret of an API key.
///
/// The old secret stops working, and its running requests end. Limits, usage and data stay. The name of an account stands
/// for its key `default`.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}/rotate",
    params(ApiKeyPathParams),
    responses(
        (status = 200, body = CreatedApiKey),
        (status = 404, description = "API key not found."),
        (status = 409, description = "There are too many keys."),
    ),
)]
async fn rotate_api_key(key: NamedKey) -> Result<Json<CreatedApiKey>, ApiError> {
    key.change(KeyChange::Rotate).await.map(Json)
}

/// Changes some limits of an account or key.
///
/// Omitted limits stay as they are, also under concurrent changes, and null removes one.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}/change",
    params(ApiKeyPathParams),
    request_body = ApiKeyLimits,
    responses(
        (status = 200, body = ApiKeyStatus),
        (status = 404, description = "API key not found."),
        (status = 409, description = "The network already has another key."),
    ),
)]
async fn change_key_limits(
    key: NamedKey,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Json<ApiKeyStatus>, ApiError> {
    let patch: Map<String, Value> = body.as_object().cloned().unwrap_or_default();
    // Parsed only for the error, which names the field.
    let values = patch.clone().into_iter().filter(|(_, value)| !value.is_null());
    deserialize_value::<ApiKeyLimits>(&Value::Object(values.collect()))?;
    Ok(Json(key.change(KeyChange::MergeLimits(patch)).await?.key))
}

/// Replaces the limits of an account or key.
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
        (status = 409, description = "The network already has another key."),
    ),
)]
async fn replace_key_limits(
    key: NamedKey,
    JsonBody(limits): JsonBody<ApiKeyLimits>,
) -> Result<Json<ApiKeyStatus>, ApiError> {
    Ok(Json(key.change(KeyChange::ReplaceLimits(Box::new(limits))).await?.key))
}

/// Reactivates an API key, or all of an account's, after a restore from a backup.
///
/// Such keys are suspended, because they may have been revoked after the backup was made.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}/confirm",
    params(ApiKeyPathParams),
    responses((status = 200, body = ApiKeyStatus), (status = 404, description = "API key not found.")),
)]
async fn reactivate_key(key: NamedKey) -> Result<Json<ApiKeyStatus>, ApiError> {
    Ok(Json(key.change(KeyChange::Confirm).await?.key))
}

/// Revokes an API key, or all keys of an account.
///
/// Running requests and WebSockets of the key end. The account and its data stay. Revocation works even if the disk is
/// full, or the replicas' database is down.
#[utoipa::path(
    delete,
    path = "/api/v1/keys/{name}",
    params(ApiKeyPathParams),
    responses((status = 200, body = ApiKeyStatus), (status = 404, description = "API key not found.")),
)]
async fn revoke_api_key(key: NamedKey) -> Result<Json<ApiKeyStatus>, ApiError> {
    let (app, deadline, is_owner) = (key.app.clone(), key.deadline, key.caller.is_owner());
    let mut status = key.change(KeyChange::Revoke).await?.key;
    status.pending_replicas = pending_replicas(&app, deadline, is_owner).await;
    Ok(Json(status))
}

/// Waits for the replicas to confirm all revocations so far, and names those that have not.
pub(super) async fn pending_replicas(
    app: &AppState,
    deadline: Deadline,
    is_owner: bool,
) -> Vec<String> {
    let Some(cluster) = &app.handles.cluster else { return Vec::new() };
    match cluster.lagging_replicas(deadline).await {
        // Only the owner may see host names.
        Ok(Ok(names)) if is_owner || names.is_empty() => names,
        Ok(Ok(_)) => vec!["some others".to_owned()],
        _ => vec!["all others, since this one cannot reach PostgreSQL".to_owned()],
    }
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

/// Returns tokens and cost as CSV, with one line for each day, account, machine and model.
#[utoipa::path(get, path = "/api/v1/usage/csv", params(UsageQuery), responses((status = 200, body = String, content_type = "text/csv")))]
async fn usage_csv(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    query: Result<Query<UsageQuery>, QueryRejection>,
) -> Result<impl axum::response::IntoResponse, ApiError> {
    let csv = app.handles.ledger.usage_csv(deadline, query?.validated_days()?).await??;
    Ok(([("content-type", "text/csv; charset=utf-8")], csv))
}

/// Returns the usage that this node and each member have served for each other.
#[utoipa::path(get, path = "/api/v1/pool/balance", responses((status = 200, body = MemberUsageBalances)))]
async fn peer_usage_balances(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<MemberUsageBalances>, ApiError> {
    Ok(Json(MemberUsageBalances { members: app.handles.ledger.balances(deadline).await?? }))
}

impl From<ApiKeyManagementError> for ApiError {
    fn from(error: ApiKeyManagementError) -> Self {
        UsageLedgerError::Key(error).into()
    }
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
            UsageLedgerError::Key(ApiKeyManagementError::Forbidden) => Self::forbidden(code, text),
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
            ApiKeyDenial::ModelNotAllowed(_) | ApiKeyDenial::UnknownPrice(_) => {
                Self::forbidden(code, text).with_details("$.model")
            }
            ApiKeyDenial::LeaseUnavailable
            | ApiKeyDenial::GracePeriodOver
            | ApiKeyDenial::Unreadable => Self::unavailable(code, text),
            ApiKeyDenial::BudgetReserved
            | ApiKeyDenial::LeasePending
            | ApiKeyDenial::LeaseStranded => {
                Self::too_many_requests(code, text, Self::SHORT_RETRY_DELAY)
            }
            ApiKeyDenial::RateLimited(wait)
            | ApiKeyDenial::BudgetSpent { wait, .. }
            | ApiKeyDenial::SpendingLimit { wait, .. } => {
                Self::too_many_requests(code, text, wait).with_uncapped_retry_after(wait)
            }
        }
    }
}
