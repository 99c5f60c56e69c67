//! Endpoints for one-time sign-in links, and for the caller's identity.
//!
//! The code is in the link's fragment, which browsers do not send, so neither proxy logs nor link previews see it.

use axum::Json;
use axum::extract::{Request, State};
use bizra_api::ledger::{
    Session, SessionRole, SignInLink, SignInLinkRequest, SignInRequest, SignInResponse,
};
use bizra_domain::ledger::{AccountLookup, ApiKeyManagementError, INVITATION_VALID_MS, KeyChange};
use bizra_domain::rate::ClientIdentity;
use bizra_os::clock;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::format_timestamp;
use hyper::{StatusCode, Uri};
use qrcode::QrCode;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::audit::AuditedCall;
use crate::http::auth::{SIGN_IN_CODE_PREFIX, SIGN_IN_LINK_VALID, new_sign_in_code};
use crate::http::body::{JsonBody, read_json_body_with_limit};
use crate::http::error::{ApiError, bad_request_at_json_path};
use crate::http::ledger::{ApiKeyPathParams, NamedKey};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::ledger::UsageLedgerError;

/// Maximum length of the URL in a sign-in link, in bytes, which keeps its QR code readable.
const URL_BYTES_MAX: usize = 512;

/// Maximum size of a sign-in request, in bytes. It is read before the caller is known.
const SIGN_IN_BYTES_MAX: usize = 4096;

pub(super) fn routes() -> Vec<RouteGroup> {
    let rate = RateLimitClass::Privileged;
    let timeout = RouteTimeoutKind::Request;
    vec![
        route_group(AccessClass::Read, RateLimitClass::Read, timeout, [routes!(session)])
            .allow_api_keys()
            .allow_guests(),
        route_group(AccessClass::Open, rate, timeout, [routes!(sign_in)]),
        route_group(AccessClass::Privileged, rate, timeout, [routes!(create_owner_link)]),
        route_group(AccessClass::Privileged, rate, timeout, [routes!(invite)]).allow_api_keys(),
    ]
}

/// Returns who the caller is.
#[utoipa::path(get, path = "/api/v1/session", responses((status = 200, body = Session)))]
async fn session(
    State(app): State<AppState>,
    IdentifiedClient(client): IdentifiedClient,
) -> Json<Session> {
    let accounts = &app.handles.accounts;
    let found = accounts
        .lock_key_registry()
        .key_for_client(client)
        .map(|(account, key)| (account.clone(), key.clone()));
    let (account, key) = found.unzip();
    Json(Session {
        role: match client {
            ClientIdentity::Anonymous => SessionRole::Guest,
            _ if client.is_owner() => SessionRole::Owner,
            _ => SessionRole::Account,
        },
        account: account.map(|it| accounts.account_status(&it)),
        may_manage_keys: client.is_owner()
            || key.as_ref().is_some_and(|it| it.may_manage_account()),
        key: key.map(|it| it.label),
    })
}

/// Creates a link that signs the node's owner in to the web UI.
///
/// The link works once, within 15 minutes.
#[utoipa::path(
    post,
    path = "/api/v1/sign-in/link",
    request_body = SignInLinkRequest,
    responses((status = 200, body = SignInLink)),
)]
async fn create_owner_link(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    request: Request,
) -> Result<Json<SignInLink>, ApiError> {
    // Required in every auth mode, because the link is exchanged for the token, which works from anywhere.
    app.auth.verify_owner_token(request.headers())?;
    let request: SignInLinkRequest =
        read_json_body_with_limit(request, SIGN_IN_BYTES_MAX, &app.limits.get()).await?;
    validate_url(&request.url)?;
    let valid_ms = i64::try_from(SIGN_IN_LINK_VALID.as_millis()).unwrap_or_default();
    let code = match &app.handles.cluster {
        Some(cluster) => {
            let code = new_sign_in_code()?;
            cluster
                .put_sign_in_code(
                    deadline,
                    domain_separated_digest(code.as_bytes()),
                    SIGN_IN_LINK_VALID,
                )
                .await??;
            code
        }
        None => app.auth.issue_sign_in_code()?,
    };
    build_link(&request.url, &code, valid_ms, false).map(Json)
}

/// Creates a link that signs a device in to an account.
///
/// The link works once, within 7 days, and gives the device a key of its own. Until then the key is listed as invited, and
/// can be revoked. With only the name of an account, the node chooses the label. A missing account is created.
#[utoipa::path(
    post,
    path = "/api/v1/keys/{name}/invite",
    params(ApiKeyPathParams),
    request_body = SignInLinkRequest,
    responses((status = 200, body = SignInLink), (status = 409, description = "The name is taken, or there are too many keys.")),
)]
async fn invite(
    key: NamedKey,
    JsonBody(request): JsonBody<SignInLinkRequest>,
) -> Result<Json<SignInLink>, ApiError> {
    validate_url(&request.url)?;
    let created = key.change(KeyChange::Invite).await?;
    let code = created.secret.unwrap_or_default();
    build_link(&request.url, &code, INVITATION_VALID_MS, created.is_first_account).map(Json)
}

/// Exchanges the code of a sign-in link for a credential.
#[utoipa::path(
    post,
    path = "/api/v1/sign-in",
    request_body = SignInRequest,
    responses(
        (status = 200, body = SignInResponse),
        (status = 401, description = "The link was used, revoked or has expired (`SIGN_IN_LINK_INVALID`)."),
    ),
)]
async fn sign_in(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    request: Request,
) -> Result<Json<SignInResponse>, ApiError> {
    let (mut parts, body) = request.into_parts();
    let request = Request::from_parts(parts.clone(), body);
    let SignInRequest { code } =
        read_json_body_with_limit(request, SIGN_IN_BYTES_MAX, &app.limits.get()).await?;
    let digest = domain_separated_digest(code.as_bytes());
    let mut token = app.auth.redeem_sign_in_code(&digest);
    if !code.starts_with(SIGN_IN_CODE_PREFIX) {
        app.handles.accounts.load(&AccountLookup::Key(digest)).await?;
    } else if let Some(cluster) = app.handles.cluster.as_ref().filter(|_| token.is_none()) {
        token = cluster.redeem_sign_in_code(deadline, digest).await??.then(|| app.auth.token());
    }
    let invited =
        app.handles.accounts.lock_key_registry().find_invitation(&digest, clock::now_ms());
    // Unknown and expired codes are not audited, or anybody could fill the log.
    if token.is_none() && invited.is_none() {
        return Err(invalid_link_error());
    }
    let caller = ClientIdentity::Anonymous;
    let audited = AuditedCall::begin(&app, caller, &mut parts).await?;
    audited.set_target(&invited.as_ref().map_or_else(|| "owner".to_owned(), ToString::to_string));
    let secret = async {
        let Some(name) = invited else { return Ok(token.map(|it| it.expose().to_owned())) };
        let change = KeyChange::Redeem(digest);
        match app.handles.ledger.change_key(deadline, caller, name, change).await? {
            Err(UsageLedgerError::Key(ApiKeyManagementError::Unknown)) => Ok(None),
            result => Ok::<_, ApiError>(result?.secret),
        }
    };
    let secret = secret.await.and_then(|secret| secret.ok_or_else(invalid_link_error));
    audited.finish(secret.as_ref().map(|_| StatusCode::OK)).await;
    Ok(Json(SignInResponse { secret: secret? }))
}

fn invalid_link_error() -> ApiError {
    let error = "this sign-in link has been used or has expired. Ask for a new one; the node's owner gets one with `bizra open`";
    ApiError::new(StatusCode::UNAUTHORIZED, "SIGN_IN_LINK_INVALID", error)
}

fn validate_url(url: &str) -> Result<(), ApiError> {
    let is_http =
        url.parse::<Uri>().is_ok_and(|it| matches!(it.scheme_str(), Some("http" | "https")));
    if is_http && url.len() <= URL_BYTES_MAX && !url.contains('#') {
        return Ok(());
    }
    let error = "url must be the http or https address of the web UI, without a fragment";
    Err(bad_request_at_json_path("INVALID_FIELD", "url", error))
}

/// Returns the link to the web UI at `url` that signs in with `code`.
pub(crate) fn link_with_code(url: &str, code: &str) -> String {
    format!("{url}#sign-in={code}")
}

fn build_link(
    url: &str,
    code: &str,
    valid_ms: i64,
    is_first_account: bool,
) -> Result<SignInLink, ApiError> {
    let link = link_with_code(url, code);
    let qr = QrCode::new(&link).map_err(|error| ApiError::internal(error.to_string()))?;
    let modules = qr.to_colors();
    let rows = modules.chunks(qr.width());
    Ok(SignInLink {
        expires: format_timestamp(clock::now_ms() + valid_ms).unwrap_or_default(),
        qr: rows.map(|row| row.iter().map(|it| it.select('1', '0')).collect()).collect(),
        link,
        is_first_account,
    })
}
