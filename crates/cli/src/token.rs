//! `bizra token`: prints or rotates the API token. Rotation goes through the node if one is running, and otherwise
//! rewrites the token file.

use bizra_store::lock::{DirLock, LockError};
use bizra_store::{Store, token_file};
use bizra_terminal::error::CliError;
use serde_json::json;

use crate::args::{TokenArgs, TokenCommand};
use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;

/// Runs `bizra token` and returns the exit code.
///
/// # Errors
/// Fails if there is no token, the node rejects the request or holds the directory lock but is unreachable, or the
/// token file cannot be written.
pub(super) async fn run_token_command(
    args: TokenArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let Some(TokenCommand::Rotate) = args.command else {
        let token = target.token()?;
        return output.print(&json!({ "token": token }), |_| format!("{token}\n"));
    };
    let data_dir = target.config()?.node.data_dir;
    let request = async { target.client()?.post(&["token", "rotate"], &json!({})).await };
    let mut pending = Vec::new();
    match request.await {
        Ok(response) => {
            pending.extend(response["pending_replicas"].as_array().into_iter().flatten().cloned())
        }
        Err(connection_error @ (CliError::Unreachable { .. } | CliError::NotRunning(_))) => {
            // The local token file does not belong to a node given by `--url`.
            if target.url.is_some() || !data_dir.is_dir() {
                return Err(connection_error);
            }
            let _lock = DirLock::acquire(&data_dir)
                .map_err(|lock| lock_error_to_cli_error(lock, connection_error))?;
            if data_dir.join("node.redb").exists()
                && Store::open(&data_dir, 0)
                    .is_ok_and(|it| it.cluster_membership().is_ok_and(|it| it.is_some()))
            {
                let text = "the old token would stay valid on the other replicas; run this on one that is running";
                return Err(CliError::Usage(text.to_owned()));
            }
            token_file::generate_and_store_token(&data_dir)
                .map_err(|error| CliError::Token(error.into()))?;
        }
        Err(error) => return Err(error),
    }
    let file = data_dir.join(token_file::FILE_NAME);
    let mut response = json!({ "rotated": true, "file": file.display().to_string() });
    if !pending.is_empty() {
        let names = Vec::from_iter(pending.iter().filter_map(|it| it.as_str())).join(", ");
        writeln!(
            output.errors,
            "These replicas accept the old token until they reach PostgreSQL or their grace period ends: {}",
            bizra_terminal::printable::escape_line(&names)
        )?;
        response["pending_replicas"] = pending.into();
    }
    output.print(&response, |_| {
        "the old token is no longer valid; `bizra token` prints the new one\n".to_owned()
    })
}

/// Converts a failure to lock the data directory into a CLI error. If another process holds the lock, adds the node's
/// URL from `connection_error`, the error of the earlier attempt to connect to the node.
pub(super) fn lock_error_to_cli_error(lock: LockError, connection_error: CliError) -> CliError {
    match (lock, connection_error) {
        (lock @ LockError::Held { .. }, CliError::Unreachable { url, .. }) => {
            CliError::LockedAndUnreachable { lock, url }
        }
        (lock, _) => lock.into(),
    }
}
