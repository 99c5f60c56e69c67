//! The node's API bearer token: created on first start, loaded on later starts, and rotated on request.

use std::path::Path;

use axum::Json;
use axum::extract::State;
use bizra_api::token::RotateTokenResponse;
use bizra_store::token_file;
use bizra_store::token_file::TokenError;
use hyper::{HeaderMap, StatusCode};
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::auth::BearerToken;
use crate::http::error::ApiError;
use crate::http::ledger::pending_replicas;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![route_group(
        AccessClass::Privileged,
        RateLimitClass::Privileged,
        RouteTimeoutKind::Request,
        [routes!(rotate_token)],
    )]
}

/// Reads the owner's bearer token from `data_dir`, creating one if there is none.
///
/// # Errors
/// If the file cannot be read or created, is accessible to other users, or is malformed.
pub fn read_or_create_token(data_dir: &Path) -> Result<BearerToken, TokenError> {
    match read_bearer_token(data_dir) {
        Err(error) if error.is_not_found() => {
            token_file::generate_and_store_token(data_dir).map(BearerToken::new)
        }
        other => other,
    }
}

/// Reads the owner's existing bearer token from `data_dir`, as clients on the node's machine do.
///
/// # Errors
/// If the file is missing, unreadable, accessible to other users, or malformed.
pub fn read_bearer_token(data_dir: &Path) -> Result<BearerToken, TokenError> {
    token_file::read(data_dir).map(BearerToken::new)
}

/// Rotates the API token.
///
/// The old token is revoked immediately. The new token is not returned; the node's owner reads it from the token file. Each replica has
/// a token of its own that is valid on all, and all are replaced.
#[utoipa::path(post, path = "/api/v1/token/rotate", responses((status = 200, body = RotateTokenResponse)))]
pub(super) async fn rotate_token(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    headers: HeaderMap,
) -> Result<Json<RotateTokenResponse>, ApiError> {
    // Required in every auth mode, so that a client without the token cannot lock out those that have it.
    app.auth.verify_owner_token(&headers)?;
    if let Some(cluster) = &app.handles.cluster {
        cluster.rotate_token(deadline).await??;
        let pending_replicas = pending_replicas(&app, deadline, true).await;
        return Ok(Json(RotateTokenResponse { rotated: true, pending_replicas }));
    }
    let task = bizra_os::task::spawn_blocking(move || {
        let generate = || token_file::generate_and_store_token(&app.data_dir).map(BearerToken::new);
        app.auth.replace_token(generate).inspect(|()| app.handles.accounts.notify_revocation())
    });
    let rotation_error = |reason: String| {
        let (status, error) = (StatusCode::INTERNAL_SERVER_ERROR, "failed to rotate the token");
        ApiError::new(status, "TOKEN_FAILED", error).with_log_reason(reason)
    };
    match task.await {
        Ok(Ok(())) => Ok(Json(RotateTokenResponse { rotated: true, pending_replicas: Vec::new() })),
        Ok(Err(error)) => Err(rotation_error(error.to_string())),
        Err(error) => Err(rotation_error(error.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use bizra_store::token_file::FILE_NAME;

    use super::*;

    fn write_token_file(dir: &Path, text: &[u8], mode: u32) {
        let path = dir.join(FILE_NAME);
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn token_is_created_on_first_start_and_then_reused() {
        let dir = tempfile::tempdir().unwrap();
        let token = read_or_create_token(dir.path()).unwrap();
        assert_eq!(token.expose().len(), 43);
        let metadata = fs::metadata(dir.path().join(FILE_NAME)).unwrap();
        assert_eq!(metadata.mode() & 0o777, 0o600);
        assert!(read_or_create_token(dir.path()).unwrap().matches(token.expose().as_bytes()));

        let other = tempfile::tempdir().unwrap();
        assert_ne!(read_or_create_token(other.path()).unwrap().expose(), token.expose());
    }

    #[test]
    fn leftover_partial_token_file_does_not_block_creation() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("api-token.new"), b"half").unwrap();
        assert!(read_or_create_token(dir.path()).is_ok());
    }

    #[test]
    fn non_private_token_file_is_rejected_with_chmod_hint() {
        let dir = tempfile::tempdir().unwrap();
        read_or_create_token(dir.path()).unwrap();
        for mode in [0o640, 0o604, 0o620, 0o602, 0o610, 0o666] {
            let path = dir.path().join(FILE_NAME);
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let error = read_or_create_token(dir.path()).unwrap_err();
            assert!(error.to_string().contains("run: chmod 600 /"), "{mode:o}: {error}");
        }
    }

    #[test]
    fn malformed_token_file_is_rejected_and_left_unchanged() {
        let long = "A".repeat(100_000);
        for text in ["", "\n", "short", "A".repeat(44).as_str(), &long, "caf\u{e9}", "====", "A B"]
        {
            let dir = tempfile::tempdir().unwrap();
            write_token_file(dir.path(), text.as_bytes(), 0o600);
            assert!(
                matches!(read_or_create_token(dir.path()), Err(TokenError::Malformed { .. })),
                "{text:.20}"
            );
            assert_eq!(fs::read(dir.path().join(FILE_NAME)).unwrap(), text.as_bytes());
        }
        let dir = tempfile::tempdir().unwrap();
        write_token_file(dir.path(), b"\xff\xfe", 0o600);
        assert!(matches!(read_or_create_token(dir.path()), Err(TokenError::Malformed { .. })));
    }

    #[test]
    fn symlink_target_must_be_private_and_a_directory_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("elsewhere");
        fs::write(&target, "A".repeat(43)).unwrap();
        symlink(&target, dir.path().join(FILE_NAME)).unwrap();
        fs::set_permissions(&target, fs::Permissions::from_mode(0o644)).unwrap();
        let error = read_or_create_token(dir.path()).unwrap_err();
        assert!(error.to_string().contains("is accessible to other users"), "{error}");
        fs::set_permissions(&target, fs::Permissions::from_mode(0o600)).unwrap();
        assert!(read_or_create_token(dir.path()).is_ok());

        fs::remove_file(dir.path().join(FILE_NAME)).unwrap();
        fs::create_dir(dir.path().join(FILE_NAME)).unwrap();
        assert!(read_or_create_token(dir.path()).is_err());
    }
}
