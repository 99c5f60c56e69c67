//! `bizra documents`: manages the caller's documents, from which chats retrieve their sources.

use std::collections::HashSet;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_api::memory::{
    AddDocumentRequest, ChangeShareRequest, DocumentListResponse, DocumentProgressEvent,
    DocumentResponse, MemoryPassage, MemorySearchRequest, MemorySearchResponse, ShareAction,
    ShareResponse,
};
use bizra_terminal::error::CliError;
use bizra_terminal::printable::escape_line;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, read_bytes, text_or_stdin};
use crate::patterns::truncate_for_table_cell;
use crate::show;

/// Timeout for a request that may have to load an embedding model first.
const MODEL_TIMEOUT: Duration = Duration::from_secs(130);

/// Delays after which an upload that hit a rate limit is sent again, in seconds. Together they exceed a minute.
const RATE_LIMIT_DELAYS_S: [u64; 6] = [1, 2, 4, 8, 16, 32];

const PROGRESS_TEMPLATE: &str = "{msg} {wide_bar} {pos}/{len} chunks, {eta} left";

#[derive(Debug, Subcommand)]
pub(super) enum DocumentsCommand {
    /// Add PDF, DOCX, HTML, CSV, Markdown or other text files; exit code 1 if one was skipped
    Add {
        /// Files or folders; hidden files and symbolic links in a folder, and files that its .gitignore names, are left out
        #[arg(required = true, value_name = "PATH")]
        paths: Vec<PathBuf>,
        /// Name of the document, if there is one file [default: its path from the current folder, or else its name]
        #[arg(long)]
        name: Option<String>,
        /// Replace documents of the same names
        #[arg(long)]
        replace: bool,
    },
    /// List your documents and shares
    List,
    /// Delete documents
    Rm {
        /// Names, as listed; one that ends in / is a folder
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Show the passages of your documents and patterns that a chat would retrieve for a question
    Search {
        /// Question; - reads standard input
        query: String,
        /// Maximum number of results, up to 100 [default: 4]
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
    /// Offer another account to search a folder of yours, with the documents that it has or gets
    Share(ShareArgs),
    /// Stop sharing a folder with an account
    Unshare(ShareArgs),
    /// Let your chats use a folder that an account has offered you
    Accept(ShareArgs),
    /// Refuse or leave a folder of another account
    Decline(ShareArgs),
}

#[derive(Debug, Args)]
pub(super) struct ShareArgs {
    /// Start of document names up to a /, or the name of one document
    folder: String,
    /// Name of the other account; owner for the node's owner
    account: String,
}

/// Runs a `bizra documents` subcommand and returns the exit code.
pub(super) async fn run(
    command: DocumentsCommand,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        DocumentsCommand::Add { paths, name, replace } => {
            add_documents(list_files(&paths, name)?, replace, client, output).await
        }
        DocumentsCommand::List => {
            let response = client.get(&["memory", "documents"]).await?;
            output.print_response(client, &response, format_listing)
        }
        DocumentsCommand::Rm { names } => {
            for name in expand_folders(names, client).await? {
                let response = client.delete(&["memory", "documents", &name]).await;
                let response = response.inspect_err(|_| {
                    _ = writeln!(output.errors, "bizra: stopped at {}", escape_line(&name))
                })?;
                output.print(&response, |_| format!("deleted {}\n", escape_line(&name)))?;
            }
            Ok(0)
        }
        DocumentsCommand::Search { query, limit } => {
            let body = MemorySearchRequest { query: text_or_stdin(query)?, limit };
            let response =
                client.post_with_timeout(&["memory", "search"], &body, MODEL_TIMEOUT).await?;
            output.print_response(client, &response, |it: &MemorySearchResponse| {
                format_retrieved_sources(&it.sources)
            })
        }
        DocumentsCommand::Share(args) => {
            change_share(ShareAction::Share, args, client, output).await
        }
        DocumentsCommand::Unshare(args) => {
            change_share(ShareAction::Unshare, args, client, output).await
        }
        DocumentsCommand::Accept(args) => {
            change_share(ShareAction::Accept, args, client, output).await
        }
        DocumentsCommand::Decline(args) => {
            change_share(ShareAction::Decline, args, client, output).await
        }
    }
}

async fn change_share(
    action: ShareAction,
    ShareArgs { folder, account }: ShareArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let response =
        client.post(&["memory", "shares"], &ChangeShareRequest { action, folder, account }).await?;
    output.print_response(client, &response, |ShareResponse { folder, from, to, accepted, .. }: &ShareResponse| {
        let line = match action {
            ShareAction::Unshare | ShareAction::Decline => format!("{from} no longer shares {folder} with {to}"),
            _ if *accepted => format!("{from} shares {folder} with {to}"),
            _ => format!("offered {folder} to {to}, who can accept it on the page, or with: bizra documents accept {folder:?} {from}"),
        };
        format!("{}\n", escape_line(&line))
    })
}

/// Replaces each of `names` that ends in `/` with the documents in that folder, if it has any.
async fn expand_folders(names: Vec<String>, client: &NodeClient) -> Result<Vec<String>, CliError> {
    let stored: DocumentListResponse =
        client.parse(&client.get(&["memory", "documents"]).await?)?;
    let expand = |name: String| {
        let below =
            stored.documents.iter().filter(|it| name.ends_with('/') && it.name.starts_with(&name));
        Some(Vec::from_iter(below.map(|it| it.name.clone())))
            .filter(|it| !it.is_empty())
            .unwrap_or(vec![name])
    };
    Ok(names.into_iter().flat_map(expand).collect())
}

/// Returns the files in `paths`, each with its document name.
fn list_files(paths: &[PathBuf], name: Option<String>) -> Result<Vec<(PathBuf, String)>, CliError> {
    let (current, mut files) = (std::env::current_dir()?, Vec::new());
    for path in paths {
        let is_below = |it: &&Path| {
            it.components().all(|it| matches!(it, Component::Normal(_) | Component::CurDir))
        };
        let relative = Some(path.strip_prefix(&current).unwrap_or(path)).filter(is_below);
        let base = relative.unwrap_or(path.file_name().unwrap_or_default().as_ref());
        let name_of = |file: &Path| {
            let name = base.join(file.strip_prefix(path).unwrap_or(file));
            let parts = name.iter().filter(|it| *it != ".").map(|it| it.to_string_lossy());
            parts.collect::<Vec<_>>().join("/")
        };
        if !path.is_dir() {
            files.push((path.clone(), name_of(path)));
            continue;
        }
        for entry in
            ignore::WalkBuilder::new(path).require_git(false).sort_by_file_name(Ord::cmp).build()
        {
            let entry = entry.map_err(|error| CliError::Usage(error.to_string()))?;
            // A link may lead out of a folder that is shared.
            if entry.file_type().is_some_and(|it| it.is_file()) {
                let name = name_of(entry.path());
                files.push((entry.into_path(), name));
            }
        }
    }
    match (&mut files[..], name) {
        ([], _) => return Err(CliError::Usage("there is no file to add".to_owned())),
        ([(_, only)], Some(name)) => *only = name,
        (_, Some(_)) => return Err(CliError::Usage("--name needs exactly one file".to_owned())),
        _ => {}
    }
    let mut names = HashSet::new();
    if let Some((_, name)) = files.iter().find(|it| !names.insert(&it.1)) {
        let error = format!(
            "two files would get the name {name}; run this in a folder that has both, or add each with --name"
        );
        return Err(CliError::Usage(error));
    }
    Ok(files)
}

/// Adds each file as a document, and prints those that were added. A file that cannot be added is skipped; any other failure
/// ends the command.
async fn add_documents(
    files: Vec<(PathBuf, String)>,
    may_replace: bool,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let stored: DocumentListResponse =
        client.parse(&client.get(&["memory", "documents"]).await?)?;
    let mut exit_code = 0;
    for (file, name) in files {
        let exists = stored.documents.iter().any(|it| it.name == name);
        let result = match exists && !may_replace {
            true => Err(CliError::Usage(
                "a document of this name exists; add --replace, or choose another --name"
                    .to_owned(),
            )),
            false => upload_document(&file, &name, client).await,
        };
        let reason = match result {
            Ok(response) => {
                output.print_response(client, &response, |it: &DocumentResponse| {
                    let verb = if exists { "replaced" } else { "added" };
                    let unit = if it.chunks == 1 { "chunk" } else { "chunks" };
                    let index = match &it.embedder {
                        Some(embedder) => format!("embedded with {}", embedder.name),
                        None => "found by keywords only".to_owned(),
                    };
                    format!(
                        "{}\n",
                        escape_line(&format!("{verb} {}: {} {unit}, {index}", it.name, it.chunks))
                    )
                })?;
                for warning in client.parse::<DocumentResponse>(&response)?.warnings {
                    writeln!(
                        output.errors,
                        "bizra: {}",
                        escape_line(&format!("warning: {name}: {warning}"))
                    )?;
                }
                continue;
            }
            Err(CliError::Usage(reason)) => reason,
            Err(CliError::ErrorResponse { status: 413, .. }) => {
                "the file is larger than the node accepts".to_owned()
            }
            Err(CliError::UploadFailed { body } | CliError::ErrorResponse { body, .. })
                if body["code"] == "INVALID_DOCUMENT" =>
            {
                body["error"].as_str().unwrap_or_default().to_owned()
            }
            Err(error) => {
                writeln!(output.errors, "bizra: stopped at {}", escape_line(&name))?;
                return Err(error);
            }
        };
        writeln!(output.errors, "bizra: {}", escape_line(&format!("skipped {name}: {reason}")))?;
        exit_code = 1;
    }
    if stored.embedding_model.is_none() {
        writeln!(
            output.errors,
            "bizra: to search by meaning too, run: bizra models pull all-minilm"
        )?;
    }
    Ok(exit_code)
}

async fn upload_document(file: &Path, name: &str, client: &NodeClient) -> Result<Value, CliError> {
    let data = Some(BASE64_STANDARD.encode(read_bytes(file)?));
    let request =
        AddDocumentRequest { name: name.to_owned(), text: None, data, stream: Some(true) };
    let style = ProgressStyle::with_template(PROGRESS_TEMPLATE)
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    // It is cleared when it is dropped.
    let progress_bar = ProgressBar::no_length().with_message(escape_line(name)).with_style(style);
    let (request, mut delays) = (json!(request), RATE_LIMIT_DELAYS_S.into_iter());
    let mut events = loop {
        let response =
            client.post_for_event_stream(&["memory", "documents"], &request, MODEL_TIMEOUT).await;
        match (response, delays.next()) {
            (Err(CliError::ErrorResponse { status: 429, body }), Some(delay))
                if body["code"].as_str().is_some_and(|it| it.contains("RATE_LIMITED")) =>
            {
                tokio::time::sleep(Duration::from_secs(delay)).await
            }
            (response, _) => break response?,
        }
    };
    while let Some(event) = events.next().await? {
        let data: Value = serde_json::from_str(&event.data)
            .map_err(|error| client.protocol_error(error.to_string()))?;
        match event.name.as_str() {
            "progress" => {
                let DocumentProgressEvent { embedded, chunks } = client.parse(&data)?;
                progress_bar.set_length(chunks as u64);
                progress_bar.set_position(embedded as u64);
            }
            "done" => return Ok(data),
            "error" => return Err(CliError::UploadFailed { body: data }),
            _ => {}
        }
    }
    Err(client.protocol_error("the stream ended before the document was stored".to_owned()))
}

fn format_listing(listing: &DocumentListResponse) -> String {
    let rows = listing.documents.iter().map(|it| {
        let embedder = it.embedder.as_ref().map_or("-", |it| &it.name);
        show::row![it.name, it.chunks, it.bytes, it.added_at, embedder]
    });
    let mut text = match listing.documents.is_empty() {
        true => "no documents; add one with: bizra documents add FILE\n".to_owned(),
        false => show::format_rows(&["NAME", "CHUNKS", "BYTES", "ADDED", "EMBEDDER"], rows),
    };
    if let Some((progress, model)) = listing.reindexing.zip(listing.embedding_model.as_deref()) {
        let DocumentProgressEvent { embedded, chunks } = progress;
        text += &format!(
            "\nreindexing with {}: {embedded} of {chunks} chunks; keywords find the others\n",
            escape_line(model)
        );
    }
    if !listing.shares.is_empty() {
        let state = |it: &ShareResponse| if it.accepted { "accepted" } else { "offered" };
        let rows = listing.shares.iter().map(|it| {
            show::row![
                it.folder,
                it.from,
                it.to,
                state(it),
                truncate_for_table_cell(&it.documents.join(", "))
            ]
        });
        text += &format!(
            "\n{}",
            show::format_rows(&["SHARED", "FROM", "TO", "STATE", "DOCUMENTS"], rows)
        );
    }
    text
}

/// Formats the document passages and patterns retrieved for an answer or a search as a table.
pub(super) fn format_retrieved_sources(sources: &[MemoryPassage]) -> String {
    if sources.is_empty() {
        return "no sources: nothing in your memory matches\n".to_owned();
    }
    let rows = sources.iter().map(|it| {
        let text = it.text.split_whitespace().collect::<Vec<_>>().join(" ");
        let mut origin = it.document.as_ref().unwrap_or(&it.pattern).clone();
        origin.extend(it.page.map(|page| format!(", page {page}")));
        origin.extend(it.shared_by.as_ref().map(|account| format!(" (from {account})")));
        show::row![
            format!("[{}]", it.number),
            format!("{:.2}", it.score),
            origin,
            truncate_for_table_cell(&text)
        ]
    });
    show::format_rows(&["SOURCE", "SCORE", "FROM", "TEXT"], rows)
}
