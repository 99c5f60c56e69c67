//! Writes privileged calls to the audit log before they take effect.

use axum::extract::{MatchedPath, Request};
use bizra_proof::audit::AuditedApiCall;
use hyper::HeaderMap;

use crate::http::app::AppState;
use crate::http::auth::classify_caller_location;
use crate::http::error::ApiError;
use crate::http::request_id::RequestId;
use crate::http::server::PeerAddr;
use crate::messages::addr::Deadline;

/// Timeout for writing an audit record. The caller can retry.
const RECORD_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// Builds the audit log entry for a request. Records the route template, such as `/api/v1/keys/{name}`, not the URL.
pub(super) fn audit_entry_from_request(request: &Request) -> AuditedApiCall {
    let extensions = request.extensions();
    let route = extensions.get::<MatchedPath>().map_or("none", MatchedPath::as_str);
    let id = extensions.get::<RequestId>().map(RequestId::as_str).unwrap_or_default();
    let peer = extensions.get::<PeerAddr>().copied();
    new_audit_entry(id, request.method().as_str(), route, peer, request.headers())
}

/// Builds an audit log entry for an API call. `method` and `route` are logged verbatim, so they must not be free text
/// from the client.
pub(super) fn new_audit_entry(
    request_id: &str,
    method: &str,
    route: &str,
    peer: Option<PeerAddr>,
    headers: &HeaderMap,
) -> AuditedApiCall {
    let address = peer.map(|PeerAddr(address)| address.ip().to_canonical().to_string());
    AuditedApiCall {
        request_id: request_id.to_owned(),
        method: method.to_owned(),
        route: route.to_owned(),
        peer: classify_caller_location(peer, headers).as_str().to_owned(),
        address: address.unwrap_or_else(|| "unknown".to_owned()),
    }
}

/// HTTP method and route that revoke an API key. Revocation proceeds even if a full disk prevents writing its audit record.
const REVOCATION: (&str, &str) = ("DELETE", "/api/v1/keys/{name}");

/// Writes the call to the audit log. The call may proceed only if this succeeds.
///
/// # Errors
/// 503 if the record cannot be written, unless the call revokes an API key.
pub(super) async fn write_audit_record(
    app: &AppState,
    call: AuditedApiCall,
) -> Result<(), ApiError> {
    let is_revocation = (call.method.as_str(), call.route.as_str()) == REVOCATION;
    let reason = match app.handles.audit.record(Deadline::after(RECORD_TIMEOUT), call).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    if is_revocation {
        tracing::warn!(reason, "revoking an API key without an audit record");
        return Ok(());
    }
    let error = "failed to write the audit log, so the privileged call was not executed";
    Err(ApiError::unavailable("AUDIT_UNAVAILABLE", error).with_log_reason(reason))
}
