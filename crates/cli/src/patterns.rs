//! `bizra patterns`: manages the node's pattern memory.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_api::memory::{
    AddDocumentRequest, DocumentListResponse, DocumentProgressEvent, DocumentResponse,
    MemoryPassage, MemorySearchRequest, MemorySearchResponse,
};
use bizra_api::patterns::{
    FeedbackRequest, FeedbackResponse, PatternListResponse, PatternSearchRequest,
    PatternSearchResponse, ProposePatternResponse, SignPatternFeedbackRequest, StorePatternRequest,
};
use bizra_terminal::error::CliError;
use bizra_terminal::printable::escape_line;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, read_bytes, read_json, text_or_stdin};
use crate::show;

/// Maximum characters of a pattern's content in a table.
const PREVIEW_CHARS_MAX: usize = 60;

/// Timeout for a request that may have to load an embedding model first.
const MODEL_TIMEOUT: Duration = Duration::from_secs(130);

const PROGRESS_TEMPLATE: &str = "{msg} {wide_bar} {pos}/{len} chunks, {eta} left";

#[derive(Debug, Subcommand)]
pub(super) enum PatternsCommand {
    /// Store a text or documents in the node's memory, from which chats retrieve context
    Learn {
        /// Pattern text; - reads standard input
        #[arg(required_unless_present = "files")]
        content: Option<String>,
        /// Text, Markdown or PDF files to add as private documents; a stored document of the same name is replaced
        #[arg(long = "file", value_name = "FILE", num_args = 1.., conflicts_with_all = ["content", "tags", "source"])]
        files: Vec<PathBuf>,
        /// Name of the document, if there is one file [default: the file name]
        #[arg(long, requires = "files")]
        name: Option<String>,
        /// Topic tag; repeatable
        #[arg(long = "tag", value_name = "TAG")]
        tags: Vec<String>,
        /// Label for the pattern's origin [default: local]
        #[arg(long, value_name = "NAME")]
        source: Option<String>,
    },
    /// List your documents
    Documents,
    /// Show the passages of your documents and patterns that a chat would retrieve for a question
    Search {
        /// Question; - reads standard input
        query: String,
        /// Maximum number of results, up to 100 [default: 4]
        #[arg(long, value_name = "N")]
        limit: Option<usize>,
    },
    /// Search for the patterns most similar to a text
    Recall {
        /// Query text; - reads standard input
        query: String,
        /// Maximum number of results, up to 100
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: u32,
        /// Minimum cosine similarity, -1 to 1 [default: 0.5]
        #[arg(long, value_name = "COSINE", allow_negative_numbers = true)]
        min_similarity: Option<f64>,
        /// Only patterns with this tag; repeatable
        #[arg(long = "tag", value_name = "TAG")]
        tags: Vec<String>,
        /// Only patterns with this source (origin label)
        #[arg(long, value_name = "NAME")]
        source: Option<String>,
        /// Only patterns that the federation has approved by consensus (elevated)
        #[arg(long)]
        elevated: bool,
    },
    /// Print a pattern
    Get {
        /// Pattern id: pat_ followed by 32 hex digits
        id: String,
    },
    /// List the patterns, newest first
    List {
        /// Maximum number of entries, up to 100
        #[arg(long, value_name = "N", default_value_t = 50)]
        limit: u32,
        /// Pagination cursor: the last id of the previous page
        #[arg(long, value_name = "ID")]
        after: Option<String>,
    },
    /// Print the size and capacity of pattern memory
    Stats,
    /// Give positive or negative feedback on a pattern
    Feedback {
        /// Pattern id: pat_ followed by 32 hex digits
        id: String,
        #[command(flatten)]
        verdict: FeedbackArgs,
    },
    /// Sign feedback on a pattern with the node's signing key, for submission to this or another node
    SignFeedback {
        /// Pattern id: pat_ followed by 32 hex digits
        id: String,
        #[command(flatten)]
        verdict: SignFeedbackArgs,
    },
    /// Ask the federation to approve (elevate) a pattern by consensus; exit code 1 if it is not eligible or is rejected
    Elevate {
        /// Pattern id: pat_ followed by 32 hex digits
        id: String,
    },
    /// Protect a pattern from eviction
    Pin {
        /// Pattern id: pat_ followed by 32 hex digits
        id: String,
        /// Unpin the pattern
        #[arg(long)]
        undo: bool,
    },
    /// Delete a pattern or a document
    Forget {
        /// Pattern id: pat_ followed by 32 hex digits
        #[arg(required_unless_present = "document")]
        id: Option<String>,
        /// Name of the document to delete
        #[arg(long, value_name = "NAME", conflicts_with = "id")]
        document: Option<String>,
    },
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct SignFeedbackArgs {
    /// Rate the pattern as correct
    #[arg(long)]
    positive: bool,
    /// Rate the pattern as wrong
    #[arg(long)]
    negative: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct FeedbackArgs {
    /// Rate the pattern as correct
    #[arg(long)]
    positive: bool,
    /// Rate the pattern as wrong
    #[arg(long)]
    negative: bool,
    /// File with the --json output of sign-feedback from any node; - reads standard input
    #[arg(long, value_name = "FILE")]
    signed: Option<PathBuf>,
}

impl SignFeedbackArgs {
    fn is_positive(&self) -> bool {
        self.positive && !self.negative
    }
}

impl FeedbackArgs {
    fn is_positive(&self) -> bool {
        self.positive && !self.negative
    }
}

/// Runs a `bizra patterns` subcommand and returns the exit code.
pub(super) async fn run(
    command: PatternsCommand,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        PatternsCommand::Learn { content: None, files, name, .. } => {
            add_documents(&files, name, client, output).await
        }
        PatternsCommand::Documents => {
            let response = client.get(&["memory", "documents"]).await?;
            output.print_response(client, &response, |it: &DocumentListResponse| {
                match it.documents.as_slice() {
                    [] => {
                        "no documents; add one with: bizra patterns learn --file FILE\n".to_owned()
                    }
                    documents => format_documents(documents),
                }
            })
        }
        PatternsCommand::Search { query, limit } => {
            let body = MemorySearchRequest { query: text_or_stdin(query)?, limit };
            let response =
                client.post_with_timeout(&["memory", "search"], &body, MODEL_TIMEOUT).await?;
            output.print_response(client, &response, |it: &MemorySearchResponse| {
                format_retrieved_sources(&it.sources)
            })
        }
        PatternsCommand::Learn { content: Some(content), tags, source, .. } => {
            let body = StorePatternRequest {
                content: text_or_stdin(content)?,
                tags,
                source,
                ..StorePatternRequest::default()
            };
            output.print(&client.post(&["patterns"], &body).await?, show::format_key_value_lines)
        }
        PatternsCommand::Recall { query, limit, min_similarity, tags, source, elevated } => {
            let body = PatternSearchRequest {
                query: Some(text_or_stdin(query)?),
                limit: Some(limit as usize),
                min_similarity,
                tags,
                source,
                elevated: elevated.then_some(true),
                ..PatternSearchRequest::default()
            };
            let response = client.post(&["patterns", "recall"], &body).await?;
            output.print_response(client, &response, format_search_results)
        }
        PatternsCommand::Get { id } => {
            output.print(&client.get(&["patterns", &id]).await?, show::format_key_value_lines)
        }
        PatternsCommand::List { limit, after } => {
            let mut query = vec![("limit", limit.to_string())];
            query.extend(after.map(|after| ("after", after)));
            let page = client.get_with_query(&["patterns"], &query).await?;
            output.print_response(client, &page, format_pattern_page)
        }
        PatternsCommand::Stats => {
            output.print(&client.get(&["patterns", "stats"]).await?, show::format_key_value_lines)
        }
        PatternsCommand::Feedback { id, verdict } => {
            let body = match verdict.signed {
                Some(file) => read_json(&file)?,
                None => json!(FeedbackRequest { positive: verdict.is_positive(), signed: None }),
            };
            let response = client.post(&["patterns", &id, "feedback"], &body).await?;
            output.print_response(client, &response, format_feedback_response)
        }
        PatternsCommand::SignFeedback { id, verdict } => {
            let body = SignPatternFeedbackRequest { positive: verdict.is_positive(), number: None };
            let signed = client.post(&["patterns", &id, "feedback", "sign"], &body).await?;
            // Always JSON, because the output is the input of `feedback --signed`.
            output.print(&signed, |signed| {
                bizra_terminal::printable::format_terminal_safe_json(signed, true)
            })
        }
        PatternsCommand::Elevate { id } => {
            let response = client.post(&["patterns", &id, "elevate"], &json!({})).await?;
            output.print_response(client, &response, format_pattern_proposal)
        }
        PatternsCommand::Pin { id, undo } => {
            let action = if undo { "unpin" } else { "pin" };
            let response = client.post(&["patterns", &id, action], &json!({})).await?;
            output.print(&response, show::format_key_value_lines)
        }
        PatternsCommand::Forget { id: None, document } => {
            let response =
                client.delete(&["memory", "documents", &document.unwrap_or_default()]).await?;
            output.print(&response, show::format_key_value_lines)
        }
        PatternsCommand::Forget { id: Some(id), .. } => {
            output.print(&client.delete(&["patterns", &id]).await?, show::format_key_value_lines)
        }
    }
}

/// Adds each file as a document, and prints those that were added. Stops at the first failure.
async fn add_documents(
    files: &[PathBuf],
    name: Option<String>,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let document_name = |file: &PathBuf| {
        name.clone()
            .unwrap_or_else(|| file.file_name().unwrap_or_default().to_string_lossy().into_owned())
    };
    let mut names = HashSet::new();
    if let Some(duplicate) = files.iter().map(document_name).find(|it| !names.insert(it.clone())) {
        let error = format!(
            "two files would get the same document name, {duplicate}; add each separately with its own --name"
        );
        return Err(CliError::Usage(error));
    }
    for file in files {
        let data = Some(BASE64_STANDARD.encode(read_bytes(file)?));
        let request =
            AddDocumentRequest { name: document_name(file), text: None, data, stream: Some(true) };
        let bar = ProgressBar::no_length().with_message(escape_line(&request.name));
        bar.set_style(
            ProgressStyle::with_template(PROGRESS_TEMPLATE)
                .unwrap_or_else(|_| ProgressStyle::default_bar()),
        );
        let result = upload_document(&request, client, &bar).await;
        bar.finish_and_clear();
        if result.is_err() && files.len() > 1 {
            writeln!(
                output.errors,
                "bizra: failed to add {}; skipping any remaining files",
                escape_line(&request.name)
            )?;
        }
        output.print_response(client, &result?, |it: &DocumentResponse| {
            let unit = if it.chunks == 1 { "chunk" } else { "chunks" };
            let line = format!(
                "added {}: {} {unit}, embedded with {}",
                it.name, it.chunks, it.embedder.name
            );
            format!("{}\n", escape_line(&line))
        })?;
    }
    Ok(0)
}

async fn upload_document(
    request: &AddDocumentRequest,
    client: &NodeClient,
    progress_bar: &ProgressBar,
) -> Result<Value, CliError> {
    let mut events = client
        .post_for_event_stream(&["memory", "documents"], &json!(request), MODEL_TIMEOUT)
        .await?;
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

fn format_documents(documents: &[DocumentResponse]) -> String {
    let rows = documents
        .iter()
        .map(|it| show::row![it.name, it.chunks, it.bytes, it.added_at, it.embedder.name]);
    show::format_rows(&["NAME", "CHUNKS", "BYTES", "ADDED", "EMBEDDER"], rows)
}

/// Formats the document passages and patterns retrieved for an answer or a search as a table.
pub(super) fn format_retrieved_sources(sources: &[MemoryPassage]) -> String {
    if sources.is_empty() {
        return "no sources: nothing in your memory matches\n".to_owned();
    }
    let rows = sources.iter().map(|it| {
        let text = it.text.split_whitespace().collect::<Vec<_>>().join(" ");
        let origin = it.document.as_ref().unwrap_or(&it.pattern);
        show::row![
            format!("[{}]", it.number),
            format!("{:.2}", it.score),
            origin,
            truncate_for_table_cell(&text)
        ]
    });
    show::format_rows(&["SOURCE", "SCORE", "FROM", "TEXT"], rows)
}

/// Truncates a text to fit a table cell.
fn truncate_for_table_cell(content: &str) -> String {
    let preview: String = content.chars().take(PREVIEW_CHARS_MAX).collect();
    if preview.len() < content.len() { preview + "..." } else { preview }
}

fn format_search_results(response: &PatternSearchResponse) -> String {
    if response.patterns.is_empty() {
        return "no similar patterns found; try a lower threshold, such as --min-similarity 0.2\n"
            .into();
    }
    let rows = response.patterns.iter().map(|hit| {
        let pattern = &hit.pattern;
        show::row![
            hit.similarity,
            pattern.confidence,
            pattern.id,
            pattern.tags,
            truncate_for_table_cell(pattern.content.as_deref().unwrap_or_default())
        ]
    });
    show::format_rows(&["SIMILARITY", "CONFIDENCE", "ID", "TAGS", "CONTENT"], rows)
}

fn format_pattern_page(page: &PatternListResponse) -> String {
    let header = ["LEARNED", "CONFIDENCE", "EVIDENCE", "ID", "SOURCE", "CONTENT"];
    let rows = page.patterns.iter().map(|it| {
        show::row![
            it.learned_at,
            it.confidence,
            it.evidence,
            it.id,
            it.source,
            truncate_for_table_cell(it.content.as_deref().unwrap_or_default())
        ]
    });
    show::format_rows(&header, rows) + &show::next_page_hint(page.next.as_deref())
}

fn format_feedback_response(response: &FeedbackResponse) -> String {
    let pattern = &response.pattern;
    show::format_key_value_lines(&json!({
        "id": pattern.id,
        "counted": response.counted,
        "confidence": pattern.confidence,
        "positive": pattern.positive,
        "negative": pattern.negative,
        "candidate": pattern.candidate,
    }))
}

fn format_pattern_proposal(response: &ProposePatternResponse) -> String {
    let proposal = response.proposal.as_ref();
    show::format_key_value_lines(&json!({
        "id": response.id,
        "is_elevated": response.is_elevated,
        "proposal_id": proposal.map(|it| &it.proposal_id),
        "status": proposal.map(|it| &it.status),
        "mode": proposal.map(|it| &it.mode),
        "height": proposal.and_then(|it| it.height),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_truncate_content_to_one_line() {
        let page = json!({ "patterns": [{
            "id": "pat_1", "similarity": 0.9, "confidence": 0.5, "tags": ["a"],
            "similar": [], "source": "local", "evidence": 1, "positive": 0, "negative": 0,
            "embedder": { "name": "e", "version": 1, "dimension": 1 },
            "signed_positive": 0, "signers": 0, "uses": 0, "age_seconds": 0,
            "pinned": false, "candidate": false, "is_elevated": false,
            "content": format!("one\n\u{1b}[2J{}", "\u{6f22}".repeat(100)),
        }], "next": "pat_1" });
        let text = format_search_results(&serde_json::from_value(page.clone()).unwrap());
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(text.contains("one\\n") && text.ends_with("...\n"), "{text}");
        let page = serde_json::from_value(page).unwrap();
        assert!(format_pattern_page(&page).ends_with("for more: --after pat_1\n"));
    }
}
