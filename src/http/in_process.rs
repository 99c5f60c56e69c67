//! Calls to the API from the program that embeds the node, without a socket.

use std::net::Ipv4Addr;

use axum::Router;
use axum::body::{Body, to_bytes};
use bizra_config::{AuthMode, Config};
use bizra_domain::embedding::EmbedderId;
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use serde_json::Value;
use tokio::time::Instant;
use tower::ServiceExt;

use crate::http::app::{AppState, AppStateArgs, IdentifiedClient, RequestDeadline};
use crate::http::auth::{BearerToken, TokenAuthPolicy};
use crate::http::error::ApiError;
use crate::http::limits::HttpLimits;
use crate::http::request_id::RequestId;
use crate::http::router::router_without_middleware;
use crate::http::server::{PeerAddr, ServerShutdownState};
use crate::messages::addr::Deadline;
use crate::messages::handles::ActorHandles;
use crate::metrics::Metrics;
use crate::reloadable::Reloadable;

/// Client that calls the API's handlers as the node's owner. Cheap to clone.
///
/// Like direct actor calls, its calls bypass authentication, rate and size limits, the request log and the audit log.
#[derive(Clone, Debug)]
pub struct InProcessClient(Router);

impl InProcessClient {
    /// Returns the limits of in-process calls.
    pub(crate) fn limits(config: &Config) -> HttpLimits {
        HttpLimits {
            body_bytes_max: usize::MAX,
            body_values_max: usize::MAX,
            ..HttpLimits::from_config(config)
        }
    }

    /// Creates the handler state for in-process calls, which is separate from that of the listener.
    pub(crate) fn build_app_state(
        config: &Config,
        limits: Reloadable<HttpLimits>,
        handles: ActorHandles,
        metrics: Metrics,
        embedder: EmbedderId,
    ) -> AppState {
        AppState::new(AppStateArgs {
            handles,
            metrics,
            // In-process requests carry no credentials, so this token is never compared.
            auth: TokenAuthPolicy::new(
                AuthMode::TrustLoopback,
                BearerToken::new(String::new().into()),
            ),
            origins: Reloadable::default(),
            limits,
            readiness: ServerShutdownState::default(),
            started_at: Instant::now(),
            data_dir: config.node.data_dir.clone(),
            may_inject_faults: config.chaos.enabled,
            embedder,
        })
    }

    pub(crate) fn new(app: AppState) -> Self {
        Self(router_without_middleware(app))
    }

    /// Calls an endpoint that responds with JSON. `path` is percent-encoded and may have a query; `body` is JSON text or
    /// empty. Dropping the future cancels the call.
    ///
    /// # Errors
    /// The endpoint's error, which is `TIMEOUT` after `deadline`; `INVALID_PATH` for a malformed method or path.
    pub async fn call(
        &self,
        method: &str,
        path: &str,
        body: String,
        deadline: Deadline,
    ) -> Result<Value, ApiError> {
        let peer = PeerAddr((Ipv4Addr::LOCALHOST, 0).into());
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(CONTENT_TYPE, "application/json")
            .extension(peer)
            .extension(IdentifiedClient(peer.0.ip().into()))
            .extension(RequestDeadline(deadline))
            .extension(RequestId::random())
            .body(Body::from(body))
            .map_err(|error| ApiError::bad_request("INVALID_PATH", error.to_string()))?;
        let Ok(mut response) = self.0.clone().oneshot(request).await;
        if !response.status().is_success() {
            let error = response.extensions_mut().remove::<ApiError>();
            return Err(error.unwrap_or_else(|| ApiError::from_status(response.status())));
        }
        let body = to_bytes(response.into_body(), usize::MAX).await;
        let body = body.map_err(|error| ApiError::internal(error.to_string()))?;
        serde_json::from_slice(&body).map_err(|error| ApiError::internal(error.to_string()))
    }
}
