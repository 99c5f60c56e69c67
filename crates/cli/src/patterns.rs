//! `bizra patterns`: manages the node's pattern memory.

use std::path::PathBuf;

use bizra_terminal::error::CliError;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, json_object_omitting_none, read_json, text_or_stdin};
use crate::show;

/// Maximum characters of a pattern's content in a table.
const PREVIEW_CHARS_MAX: usize = 60;

#[derive(Debug, Subcommand)]
pub(super) enum PatternsCommand {
    /// Add a text to pattern memory; an exact duplicate changes nothing, and a near-duplicate counts as evidence for
    /// the existing pattern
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
    /// Delete a pattern and all its associated data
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
        PatternsCommand::Learn { content, tags, source } => {
            let body = json_object_omitting_none([
                ("content", Some(json!(text_or_stdin(content)?))),
                ("tags", Some(json!(tags))),
                ("source", source.map(Value::from)),
            ]);
            output.print(&client.post(&["patterns"], &body).await?, show::format_key_value_lines)
        }
        PatternsCommand::Recall { query, limit, min_similarity, tags, source, elevated } => {
            let body = json_object_omitting_none([
                ("query", Some(json!(text_or_stdin(query)?))),
                ("limit", Some(json!(limit))),
                ("min_similarity", min_similarity.map(Value::from)),
                ("tags", Some(json!(tags))),
                ("source", source.map(Value::from)),
                ("elevated", elevated.then_some(json!(true))),
            ]);
            output.print(&client.post(&["patterns", "recall"], &body).await?, format_search_results)
        }
        PatternsCommand::Get { id } => {
            output.print(&client.get(&["patterns", &id]).await?, show::format_key_value_lines)
        }
        PatternsCommand::List { limit, after } => {
            let mut query = vec![("limit", limit.to_string())];
            query.extend(after.map(|after| ("after", after)));
            output.print(&client.get_with_query(&["patterns"], &query).await?, format_pattern_page)
        }
        PatternsCommand::Stats => {
            output.print(&client.get(&["patterns", "stats"]).await?, show::format_key_value_lines)
        }
        PatternsCommand::Feedback { id, verdict } => {
            let body = match verdict.signed {
                Some(file) => read_json(&file)?,
                None => json!({ "positive": verdict.is_positive() }),
            };
            let counted = client.post(&["patterns", &id, "feedback"], &body).await?;
            output.print(&counted, format_feedback_response)
        }
        PatternsCommand::SignFeedback { id, verdict } => {
            let body = json!({ "positive": verdict.is_positive() });
            let signed = client.post(&["patterns", &id, "feedback", "sign"], &body).await?;
            // Always JSON, because the output is the input of `feedback --signed`.
            output.print(&signed, |signed| {
                bizra_terminal::printable::format_terminal_safe_json(signed, true)
            })
        }
        PatternsCommand::Elevate { id } => {
            let elevated = client.post(&["patterns", &id, "elevate"], &json!({})).await?;
            output.print(&elevated, format_pattern_approval_result)
        }
        PatternsCommand::Pin { id, undo } => {
            let last = if undo { "unpin" } else { "pin" };
            let pinned = client.post(&["patterns", &id, last], &json!({})).await?;
            output.print(&pinned, show::format_key_value_lines)
        }
        PatternsCommand::Forget { id } => {
            output.print(&client.delete(&["patterns", &id]).await?, show::format_key_value_lines)
        }
    }
}

/// Formats patterns as a table, truncating each content to one line.
fn pattern_table(response: &Value, header: &[&str], keys: &[&str]) -> String {
    let mut items = response["patterns"].clone();
    for item in items.as_array_mut().into_iter().flatten() {
        if let Some(content) = item["content"].as_str() {
            let mut cut: String = content.chars().take(PREVIEW_CHARS_MAX).collect();
            if cut.len() < content.len() {
                cut.push_str("...");
            }
            item["content"] = json!(cut);
        }
    }
    show::format_json_array_as_table(&items, header, keys)
}

fn format_search_results(response: &Value) -> String {
    if response["patterns"].as_array().is_some_and(Vec::is_empty) {
        return "no similar patterns found; try a lower threshold, such as --min-similarity 0.2\n"
            .into();
    }
    let header = ["SIMILARITY", "CONFIDENCE", "ID", "TAGS", "CONTENT"];
    pattern_table(response, &header, &["similarity", "confidence", "id", "tags", "content"])
}

fn format_pattern_page(answer: &Value) -> String {
    let header = ["LEARNED", "CONFIDENCE", "EVIDENCE", "ID", "SOURCE", "CONTENT"];
    let keys = ["learned_at", "confidence", "evidence", "id", "source", "content"];
    pattern_table(answer, &header, &keys) + &show::next_page_hint(answer)
}

fn format_feedback_response(response: &Value) -> String {
    let pattern = &response["pattern"];
    show::format_key_value_lines(&json_object_omitting_none([
        ("id", Some(pattern["id"].clone())),
        ("counted", Some(response["counted"].clone())),
        ("confidence", Some(pattern["confidence"].clone())),
        ("positive", Some(pattern["positive"].clone())),
        ("negative", Some(pattern["negative"].clone())),
        ("candidate", Some(pattern["candidate"].clone())),
    ]))
}

fn format_pattern_approval_result(answer: &Value) -> String {
    let proposal = &answer["proposal"];
    show::format_key_value_lines(&json_object_omitting_none([
        ("id", Some(answer["id"].clone())),
        ("is_elevated", Some(answer["is_elevated"].clone())),
        ("proposal_id", Some(proposal["proposal_id"].clone())),
        ("status", Some(proposal["status"].clone())),
        ("mode", Some(proposal["mode"].clone())),
        ("height", Some(proposal["height"].clone())),
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contents_are_cut_to_a_line() {
        let page = json!({ "patterns": [{
            "id": "pat_1", "similarity": 0.9, "confidence": 0.5, "tags": ["a"],
            "content": format!("one\n\u{1b}[2J{}", "\u{6f22}".repeat(100)),
        }], "next": "pat_1" });
        let text = format_search_results(&page);
        assert_eq!(text.lines().count(), 2, "{text}");
        assert!(text.contains("one\\n") && text.ends_with("...\n"), "{text}");
        assert!(format_pattern_page(&page).ends_with("for more: --after pat_1\n"));
        for answer in [json!(null), json!({ "patterns": 3 }), json!([1])] {
            for show in [
                format_search_results,
                format_pattern_page,
                format_feedback_response,
                format_pattern_approval_result,
            ] {
                show(&answer);
            }
        }
    }
}
