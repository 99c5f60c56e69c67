//! `bizra patterns`: manages the node's pattern memory.

use std::path::{Path, PathBuf};

use bizra_api::patterns::{
    FeedbackRequest, FeedbackResponse, PatternListResponse, PatternSearchRequest,
    PatternSearchResponse, ProposePatternResponse, SignPatternFeedbackRequest, StorePatternRequest,
};
use bizra_terminal::error::CliError;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, read_json, text_or_stdin};
use crate::show;

/// Maximum characters of a pattern's content in a table.
const PREVIEW_CHARS_MAX: usize = 60;

#[derive(Debug, Subcommand)]
pub(super) enum PatternsCommand {
    /// Store a short text in the node's memory, from which chats retrieve context
    Learn {
        /// Pattern text; - reads standard input
        content: String,
        /// Topic tag; repeatable
        #[arg(long = "tag", value_name = "TAG")]
        tags: Vec<String>,
        /// Label for the pattern's origin [default: local]
        #[arg(long, value_name = "NAME")]
        source: Option<String>,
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
    /// Delete a pattern
    Forget {
        /// Pattern id: pat_ followed by 32 hex digits
        id: String,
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
        PatternsCommand::Learn { content, .. } if Path::new(&content).is_file() => {
            Err(CliError::Usage(format!(
                "{content} is a file; add it with `bizra documents add`, or pass a text that is a file's name on standard input"
            )))
        }
        PatternsCommand::Learn { content, tags, source } => {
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
        PatternsCommand::Forget { id } => {
            output.print(&client.delete(&["patterns", &id]).await?, show::format_key_value_lines)
        }
    }
}

/// Truncates a text to fit a table cell.
pub(super) fn truncate_for_table_cell(content: &str) -> String {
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
