//! `bizra log`: checks that a node's transparency log is append-only.

use std::convert::Infallible;
use std::fs;
use std::path::Path;

use bizra_os::private_file;
use bizra_proof::tlog::{
    Hash, LogVerifierKey, MerkleTree, SignedCheckpoint, Tile, is_valid_consistency_proof,
};
use bizra_terminal::error::CliError;
use serde_json::json;

use crate::client::NodeClient;
use crate::commands::CommandOutputStreams;
use crate::show;

/// Checks that the node's transparency log is consistent with the checkpoint in `checkpoint_file`, then saves the new
/// checkpoint there.
///
/// If `checkpoint_file` does not exist, the node is trusted on first use. `new_key` replaces the saved verifier key.
/// Returns exit code 1, leaving `checkpoint_file` unchanged, if the log was rewritten.
///
/// # Errors
/// Fails if the node is unreachable, its checkpoint is not signed by the expected key, or `checkpoint_file` cannot be
/// read or written.
pub(super) async fn check_log_consistency(
    checkpoint_file: &Path,
    new_key: Option<LogVerifierKey>,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let file_error =
        |reason: String| CliError::Usage(format!("{}: {reason}", checkpoint_file.display()));
    let saved = match fs::read_to_string(checkpoint_file) {
        Ok(text) => Some(parse_checkpoint_file(&text).map_err(&file_error)?),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => return Err(file_error(error.to_string())),
    };
    let protocol_error = |reason: &dyn std::fmt::Display| client.protocol_error(reason.to_string());
    let key = match (new_key, &saved) {
        (Some(new), _) => new.key,
        (None, Some(saved)) => saved.key,
        (None, None) => {
            let key = LogVerifierKey::from_text(get_text(client, "log/key").await?.trim());
            key.map_err(|error| protocol_error(&error))?.key
        }
    };
    let current =
        SignedCheckpoint::parse_and_verify(&get_text(client, "log/checkpoint").await?, &key);
    let current = current.map_err(|error| match saved {
        Some(_) => file_error(
            "this node's transparency log is not signed by the saved key. Use a separate file and URL for each node or replica; after a change of \
             identity, pass the new key with --log-key"
                .to_owned(),
        ),
        None => protocol_error(&format!(
            "{error}; behind a load balancer, use the URL of one replica, since each has its own log"
        )),
    })?;
    let is_consistent = match &saved {
        Some(saved) => verify_consistency(client, saved, &current).await?,
        None => true,
    };
    let log_key = LogVerifierKey { log_id: current.checkpoint.log_id, key };
    let is_same_log =
        saved.as_ref().is_none_or(|it| it.checkpoint.log_id == current.checkpoint.log_id);
    let previous_size = saved.as_ref().map(|saved| saved.checkpoint.size);
    let remark = match (is_consistent, is_same_log) {
        (true, true) => None,
        (true, false) => Some("the store was copied or restored; its new log extends the old one"),
        (false, true) => Some("the log was rewritten: it does not extend the saved checkpoint"),
        (false, false) => {
            Some("a different log that does not extend the old one: entries are missing")
        }
    };
    if is_consistent {
        let name = checkpoint_file.file_name().and_then(|name| name.to_str());
        let name = name.ok_or_else(|| file_error("not a valid file name".to_owned()))?;
        let dir = checkpoint_file.parent().filter(|dir| !dir.as_os_str().is_empty());
        let text = format!("{log_key}\n\n{}", current.note);
        private_file::write(dir.unwrap_or(Path::new(".")), name, text.as_bytes())?;
    }
    let report = json!({
        "continued": is_consistent,
        "remark": remark,
        "entries": current.checkpoint.size,
        "entries_before": previous_size,
        "key": log_key.to_string(),
        // Two conflicting signed checkpoints are evidence that third parties can verify.
        "checkpoint": (!is_consistent).then_some(current.note),
    });
    output.print_pass_fail_result(&report, "continued", show::format_key_value_lines)
}

/// Parses a checkpoint file: the verifier key, an empty line, and the signed checkpoint.
fn parse_checkpoint_file(text: &str) -> Result<SignedCheckpoint, String> {
    let (key, note) = text.split_once("\n\n").unwrap_or_default();
    let key = LogVerifierKey::from_text(key).map_err(|error| error.to_string())?;
    SignedCheckpoint::parse_and_verify(note, &key.key).map_err(|error| error.to_string())
}

async fn get_text(client: &NodeClient, path: &str) -> Result<String, CliError> {
    let bytes = client.get_bytes(path).await?;
    String::from_utf8(bytes).map_err(|error| client.protocol_error(error.to_string()))
}

/// Whether the transparency log at checkpoint `newer` extends the log at `older`, by a Merkle consistency proof.
async fn verify_consistency(
    client: &NodeClient,
    older: &SignedCheckpoint,
    newer: &SignedCheckpoint,
) -> Result<bool, CliError> {
    let (previous, current) = (&older.checkpoint, &newer.checkpoint);
    let mut needed_tiles = Vec::new();
    let mut tree = MerkleTree::new(current.size, |tile| {
        needed_tiles.push(tile);
        Ok::<_, Infallible>(Vec::new())
    });
    // Dry run that collects the tiles which the proof needs.
    let Ok(_) = tree.consistency_proof(previous.size);
    drop(tree);
    let mut tiles: Vec<(Tile, Vec<Hash>)> = Vec::new();
    for tile in needed_tiles {
        let bytes = client.get_bytes(&format!("log/tile/{}", tile.path())).await?;
        tiles.push((tile, bytes.as_chunks().0.to_vec()));
    }
    let mut tree = MerkleTree::new(current.size, |tile| {
        let found = tiles.iter().find(|(it, _)| *it == tile);
        Ok::<_, Infallible>(found.map(|(_, hashes)| hashes.clone()).unwrap_or_default())
    });
    let Ok(proof) = tree.consistency_proof(previous.size);
    Ok(is_valid_consistency_proof(
        (previous.size, &previous.root),
        (current.size, &current.root),
        &proof,
    ))
}
