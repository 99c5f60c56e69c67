//! `bizra accounts`: exports an account's data, or removes the account with all its data.

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use bizra_api::envelope::EraseEnvelopesResponse;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use clap::Subcommand;
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, ERASE_TIMEOUT};

/// Number of trailing bytes of an export that are kept to check its last record, which is shorter.
const TAIL_BYTES: usize = 256;

/// Subcommands of `bizra accounts`.
#[derive(Debug, Subcommand)]
pub(super) enum AccountsCommand {
    /// Export an account's conversations, documents, preferences, envelopes and usage as JSON Lines
    Export {
        /// Name of the account, as shown by bizra keys
        name: String,
        /// Write to this new file, which only you can read [default: standard output]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
    /// Remove an account with its keys and all its data, on all replicas; this cannot be undone
    Remove {
        /// Name of the account, or of a key that an earlier version revoked
        name: String,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
    },
}

/// Runs `bizra accounts`, and returns the exit code.
///
/// # Errors
/// Fails if the node rejects the request, the export is incomplete or cannot be written, or the removal is not
/// confirmed.
pub(super) async fn run(
    command: AccountsCommand,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        AccountsCommand::Export { name, out: Some(path) } => {
            let records = export_to_file(&name, &path, client).await?;
            let file = path.display().to_string();
            output.print(&json!({ "file": file, "records": records }), |_| {
                format!("Exported {records} records to {file}.\n")
            })
        }
        // The text is a user's, and could contain control sequences.
        AccountsCommand::Export { .. } if io::stdout().is_terminal() => Err(CliError::Usage(
            "an export is not printed on a terminal; add --out FILE, or redirect the output".into(),
        )),
        AccountsCommand::Export { name, .. } => export(&name, client, output.out).await.map(|_| 0),
        AccountsCommand::Remove { name, yes } => {
            if !yes {
                confirm_removal(&name)?;
            }
            let path = ["accounts", name.as_str()];
            let request = client.delete_with_timeout(&path, ERASE_TIMEOUT);
            let response =
                Spinner::during("Deleting the data and rewriting the database", request).await?;
            output.print_response(client, &response, |it| format_removal(&name, it))
        }
    }
}

/// Exports to a new file (mode 0600), which appears only once it is complete. Returns the number of records.
async fn export_to_file(name: &str, path: &Path, client: &NodeClient) -> Result<u64, CliError> {
    let file_error = |error: io::Error| {
        io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display()))
    };
    if path.exists() {
        return Err(CliError::Usage(format!("{} already exists; name a new file", path.display())));
    }
    let dir = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = tempfile::NamedTempFile::new_in(dir).map_err(file_error)?;
    let records = export(name, client, &mut file).await?;
    // The account may be removed next, which leaves this file as the only copy.
    file.as_file().sync_all().map_err(file_error)?;
    file.persist_noclobber(path).map_err(|it| file_error(it.error))?;
    Ok(records)
}

/// Writes the export to `out`, and returns its number of records.
async fn export(name: &str, client: &NodeClient, out: &mut dyn Write) -> Result<u64, CliError> {
    let mut progress = ExportProgress::default();
    let write = |chunk: &[u8]| {
        progress.record(chunk);
        out.write_all(chunk)
    };
    client.download(&["accounts", name, "export"], &[], write).await?;
    out.flush()?;
    progress.records_if_complete().ok_or_else(|| {
        client.protocol_error("the export is incomplete; run the command again".to_owned())
    })
}

/// Line count and trailing bytes of a download. A proxy can end a broken response as if it were complete.
#[derive(Default)]
struct ExportProgress {
    lines: u64,
    tail: Vec<u8>,
}

impl ExportProgress {
    fn record(&mut self, chunk: &[u8]) {
        self.lines += chunk.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.tail.extend_from_slice(chunk);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
    }

    /// Returns the number of records before the `end` record, if that is the last line and counts them correctly.
    fn records_if_complete(&self) -> Option<u64> {
        let last_line = self.tail.strip_suffix(b"\n")?.rsplit(|byte| *byte == b'\n').next()?;
        let end: Value = serde_json::from_slice(last_line).ok()?;
        let records = self.lines.checked_sub(1)?;
        (end["type"] == "end" && end["records"] == records).then_some(records)
    }
}

/// Has the user type the account's name, since a reflexive Enter must not delete anything.
fn confirm_removal(name: &str) -> Result<(), CliError> {
    let notice = format!(
        "This permanently deletes the keys, conversations, documents, preferences and stored answers of {name}."
    );
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Err(CliError::Usage(format!("{notice} To confirm, add --yes")));
    }
    write!(io::stderr(), "{notice}\nTo confirm, type the account's name: ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    if answer.trim() != name {
        return Err(CliError::Usage("the name does not match; nothing was removed".into()));
    }
    Ok(())
}

fn format_removal(name: &str, response: &EraseEnvelopesResponse) -> String {
    let removed = format!("Removed {name} and its data. Envelopes erased: {}.\n", response.erased);
    if response.pending_replicas.is_empty() {
        return removed;
    }
    let replicas = printable::escape_line(&response.pending_replicas.join(", "));
    format!(
        "{removed}These replicas still have their copies, and delete them when they catch up: {replicas}\n\
         If one of them will never run again, delete its data directory.\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(download: &[u8], chunk_bytes: usize) -> Option<u64> {
        let mut progress = ExportProgress::default();
        download.chunks(chunk_bytes).for_each(|chunk| progress.record(chunk));
        progress.records_if_complete()
    }

    #[test]
    fn only_a_whole_export_is_complete() {
        let end = json!({ "type": "end", "records": 2 });
        let document = json!({ "type": "document", "text": format!("{:300}\n{end}\n", "") });
        let export = format!("{document}\n{document}\n{end}\n").into_bytes();
        for chunk_bytes in [1, 7, 1000] {
            assert_eq!(records(&export, chunk_bytes), Some(2));
            for length in 0..export.len() {
                assert_eq!(records(&export[..length], chunk_bytes), None, "{length}");
            }
        }
        assert_eq!(records(format!("{document}\n{end}\n").as_bytes(), 7), None);
    }
}
