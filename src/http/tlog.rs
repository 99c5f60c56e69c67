//! The transparency log of what was sealed here, as C2SP tlog-tiles has it: files that anybody may read and
//! keep. They hold hashes only.

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use bizra_proof::tlog::{LogKey, Tile};
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE};
use utoipa_axum::routes;

use crate::http::app::{App, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::openapi::forms::LogTilePath;
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};

pub(super) fn routes() -> Vec<RouteGroup> {
    let paths = [routes!(checkpoint), routes!(witnessed), routes!(key), routes!(tile)];
    vec![group(Class::Open, RateLimit::Read, TimeLimit::Request, paths)]
}

pub(super) const TEXT: &str = "text/plain; charset=utf-8";

/// The next one may be another.
const CHANGES: &str = "no-cache";

/// A year, which is the longest that caches go by.
const NEVER_CHANGES: &str = "public, max-age=31536000, immutable";

/// Signs what the transparency log holds.
///
/// A checkpoint (C2SP tlog-checkpoint): the log's name, its number of entries and the root of their Merkle tree.
#[utoipa::path(
    get,
    path = "/log/checkpoint",
    responses((status = 200, body = String, content_type = "text/plain")),
)]
pub(super) async fn checkpoint(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Response, ApiError> {
    let signed = app.handles.envelope.checkpoint(deadline).await??;
    Ok(([(CONTENT_TYPE, TEXT), (CACHE_CONTROL, CHANGES)], signed.note).into_response())
}

/// Shows the last checkpoint that the federation cosigned.
///
/// Each further line is of a validator that saw it continue all earlier ones (C2SP tlog-cosignature).
#[utoipa::path(
    get,
    path = "/log/witnessed",
    responses(
        (status = 200, body = String, content_type = "text/plain"),
        (status = 404, description = "Nobody has witnessed this log."),
    ),
)]
pub(super) async fn witnessed(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Response, ApiError> {
    let note = app.handles.consensus.witnessed(deadline).await??.ok_or_else(|| {
        let error = "nobody has witnessed this log; a founded federation does (bizra genesis)";
        ApiError::new(StatusCode::NOT_FOUND, "NOT_WITNESSED", error)
    })?;
    Ok(([(CONTENT_TYPE, TEXT), (CACHE_CONTROL, CHANGES)], note).into_response())
}

/// Shows the key that signs checkpoints.
///
/// In the form that tools for signed notes take. Whoever relies on it gets it by another way as well: the node's
/// public key is in it.
#[utoipa::path(
    get,
    path = "/log/key",
    responses((status = 200, body = String, content_type = "text/plain")),
)]
pub(super) async fn key(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Response, ApiError> {
    let signed = app.handles.envelope.checkpoint(deadline).await??;
    let key = LogKey { log: signed.checkpoint.log, key: signed.key };
    Ok(([(CONTENT_TYPE, TEXT), (CACHE_CONTROL, CHANGES)], format!("{key}\n")).into_response())
}

/// Reads a part of the transparency log.
///
/// 256 neighbouring hashes of the Merkle tree (`LEVEL/PLACE`), or the entries that those of level 0 are made of
/// (`entries/PLACE`): each the SHA-256 of what was signed of an envelope, after its length in two bytes.
#[utoipa::path(
    get,
    path = "/log/tile/{*path}",
    params(("*path" = LogTilePath, Path, description = "Which part, as C2SP tlog-tiles names them.")),
    responses(
        (status = 200, body = String, content_type = "application/octet-stream"),
        (status = 404, description = "The log does not reach so far."),
    ),
)]
pub(super) async fn tile(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    path: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let Path(path) = path?;
    let unknown = || {
        let error = "the transparency log has no such tile";
        ApiError::new(StatusCode::NOT_FOUND, "TILE_UNKNOWN", error)
    };
    let (tile, are_entries) = Tile::from_path(&path).ok_or_else(unknown)?;
    let hashes = app.handles.envelope.tile(deadline, tile, are_entries).await??;
    let hashes = hashes.ok_or_else(unknown)?;
    let bytes = if are_entries {
        hashes.iter().flat_map(|entry| [&[0, 32][..], entry].concat()).collect()
    } else {
        hashes.concat()
    };
    let headers = [(CONTENT_TYPE, "application/octet-stream"), (CACHE_CONTROL, NEVER_CHANGES)];
    Ok((headers, bytes).into_response())
}
