//! Puts privileged calls on record, before they take effect.

use axum::extract::{MatchedPath, Request};
use bizra_proof::audit::Call;
use hyper::HeaderMap;

use crate::http::app::App;
use crate::http::auth::locality;
use crate::http::error::ApiError;
use crate::http::request_id::RequestId;
use crate::http::server::PeerAddr;
use crate::messages::addr::Deadline;

/// Longest time to wait for the disk: whoever may call may also try again.
const RECORD_WAIT: std::time::Duration = std::time::Duration::from_secs(5);

/// What is recorded of this request. Its path is told as the pattern that matched.
pub(super) fn call_of(request: &Request) -> Call {
    let extensions = request.extensions();
    let route = extensions.get::<MatchedPath>().map_or("none", MatchedPath::as_str);
    let id = extensions.get::<RequestId>().map(RequestId::as_str).unwrap_or_default();
    let peer = extensions.get::<PeerAddr>().copied();
    call(id, request.method().as_str(), route, peer, request.headers())
}

/// What is recorded of a call with these properties. `method` and `route` are ours, not text of the
/// caller.
pub(super) fn call(
    request_id: &str,
    method: &str,
    route: &str,
    peer: Option<PeerAddr>,
    headers: &HeaderMap,
) -> Call {
    let address = peer.map(|PeerAddr(address)| address.ip().to_canonical().to_string());
    Call {
        request_id: request_id.to_owned(),
        method: method.to_owned(),
        route: route.to_owned(),
        peer: locality(peer, headers).as_str().to_owned(),
        address: address.unwrap_or_else(|| "unknown".to_owned()),
    }
}

/// Method and route of the revocation of a key, which a full disk must not prevent.
const REVOCATION: (&str, &str) = ("DELETE", "/api/v1/keys/{name}");

/// Records the call. It may take effect when this returns, and must not if it fails.
///
/// # Errors
/// 503 when the call cannot be put on record.
pub(super) async fn record(app: &App, call: Call) -> Result<(), ApiError> {
    let is_revocation = (call.method.as_str(), call.route.as_str()) == REVOCATION;
    let reason = match app.handles.audit.record(Deadline::after(RECORD_WAIT), call).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    if is_revocation {
        tracing::warn!(reason, "a key is revoked without an audit record");
        return Ok(());
    }
    let error = "the audit record cannot be written, so nothing privileged is done";
    Err(ApiError::unavailable("AUDIT_UNAVAILABLE", error).with_log_reason(reason))
}
