//! Transparency log of this node's sealed envelopes, served as public, cacheable C2SP tlog-tiles files. They contain
//! only hashes.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use bizra_api::replicas::ReplicaList;
use bizra_api::schema::LogTilePath;
use bizra_proof::tlog::{LogVerifierKey, Tile};
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use utoipa_axum::routes;

use crate::http::app::{AppState, MaySeeDiagnostics, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    let paths = [
        routes!(checkpoint),
        routes!(cosigned_checkpoint),
        routes!(verifier_key),
        routes!(list_replicas),
        routes!(tile),
    ];
    vec![route_group(AccessClass::Open, RateLimitClass::Read, RouteTimeoutKind::Request, paths)]
}

pub(super) const TEXT_CONTENT_TYPE: &str = "text/plain; charset=utf-8";

/// `Cache-Control` for resources that change.
const CACHE_REVALIDATE: &str = "no-cache";

/// `Cache-Control` for immutable resources: one year, the longest that caches honor.
const CACHE_IMMUTABLE: &str = "public, max-age=31536000, immutable";

/// Returns a signed checkpoint of the transparency log.
///
/// A checkpoint (C2SP tlog-checkpoint) has the log's name, its number of entries and the Merkle root.
#[utoipa::path(
    get,
    path = "/log/checkpoint",
    responses((status = 200, body = String, content_type = "text/plain")),
)]
pub(super) async fn checkpoint(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Response, ApiError> {
    let signed = app.handles.envelope.checkpoint(deadline).await??;
    Ok(([(CONTENT_TYPE, TEXT_CONTENT_TYPE), (CACHE_CONTROL, CACHE_REVALIDATE)], signed.note)
        .into_response())
}

/// Returns the latest checkpoint that the federation cosigned.
///
/// Each additional signature line is from a validator that verified that this checkpoint of the transparency log is
/// consistent with all earlier ones (C2SP tlog-cosignature).
#[utoipa::path(
    get,
    path = "/log/witnessed",
    responses(
        (status = 200, body = String, content_type = "text/plain"),
        (status = 404, description = "The log has no cosigned checkpoint."),
    ),
)]
pub(super) async fn cosigned_checkpoint(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Response, ApiError> {
    let note = app.handles.consensus.witnessed(deadline).await??.ok_or_else(|| {
        let error = "no validator has cosigned a checkpoint of this transparency log; that requires a federation founded with `bizra federation genesis`";
        ApiError::new(StatusCode::NOT_FOUND, "NOT_WITNESSED", error)
    })?;
    Ok(([(CONTENT_TYPE, TEXT_CONTENT_TYPE), (CACHE_CONTROL, CACHE_REVALIDATE)], note)
        .into_response())
}

/// Returns the public key that verifies the transparency log's signed checkpoints.
///
/// Uses the signed note key format, which contains the node's public key. Confirm the key out of band before relying on it.
#[utoipa::path(
    get,
    path = "/log/key",
    responses((status = 200, body = String, content_type = "text/plain")),
)]
pub(super) async fn verifier_key(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Response, ApiError> {
    let signed = app.handles.envelope.checkpoint(deadline).await??;
    let key = LogVerifierKey { log_id: signed.checkpoint.log_id, key: signed.key };
    Ok(([(CONTENT_TYPE, TEXT_CONTENT_TYPE), (CACHE_CONTROL, CACHE_REVALIDATE)], format!("{key}\n"))
        .into_response())
}

/// Lists the replicas of this cluster with their public keys.
///
/// Each replica signs with its own key. Give this document to verifiers, through a channel that they trust, for
/// `bizra envelope verify --signer FILE`.
#[utoipa::path(
    get,
    path = "/log/replicas",
    responses((status = 200, body = ReplicaList), (status = 404, description = "The node is not a replica.")),
)]
pub(super) async fn list_replicas(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    MaySeeDiagnostics(may_see_names): MaySeeDiagnostics,
) -> Result<Json<ReplicaList>, ApiError> {
    let cluster = app.handles.cluster.as_ref().ok_or_else(|| {
        let error = "cannot list replicas: this node is not in a cluster (cluster.postgres_url is not set); its own public key is at /log/key";
        ApiError::new(StatusCode::NOT_FOUND, "NOT_A_REPLICA", error)
    })?;
    let mut list = cluster.replicas(deadline).await??;
    if !may_see_names {
        list.replicas.iter_mut().for_each(|it| it.name = None);
    }
    Ok(Json(list))
}

/// Returns a tile of the transparency log.
///
/// A tile is 256 adjacent Merkle tree hashes (`LEVEL/INDEX`), or the entries behind a level 0 tile (`entries/INDEX`).
/// Each entry is the SHA-256 of an envelope's signed bytes, with a two-byte length prefix.
#[utoipa::path(
    get,
    path = "/log/tile/{*path}",
    params(("*path" = LogTilePath, Path, description = "Tile path (C2SP tlog-tiles).")),
    responses(
        (status = 200, body = String, content_type = "application/octet-stream"),
        (status = 404, description = "The tile is beyond the end of the log."),
    ),
)]
pub(super) async fn tile(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    path: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let Path(path) = path?;
    let not_found = || {
        let error = "the transparency log has no tile (block of Merkle tree hashes or entries) at this path";
        ApiError::new(StatusCode::NOT_FOUND, "TILE_UNKNOWN", error)
    };
    let (tile, is_entry_bundle) = Tile::from_path(&path).ok_or_else(not_found)?;
    let hashes = app.handles.envelope.tile(deadline, tile, is_entry_bundle).await??;
    let hashes = hashes.ok_or_else(not_found)?;
    let bytes = if is_entry_bundle {
        hashes.iter().flat_map(|entry| [&[0, 32][..], entry].concat()).collect()
    } else {
        hashes.concat()
    };
    let headers = [(CONTENT_TYPE, "application/octet-stream"), (CACHE_CONTROL, CACHE_IMMUTABLE)];
    Ok((headers, bytes).into_response())
}
