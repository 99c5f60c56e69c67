//! Pulls a model on an Ollama server (`POST /api/pull`) and streams the progress.

use bizra_domain::inference::answer::ServerError;
use reqwest::Response;
use serde::Deserialize;
use serde_json::json;

use crate::ollama::OllamaServer;
use crate::ollama::frames::OllamaStreamError;
use crate::ollama::ndjson::NdjsonParser;
use crate::upstream::{ServerTimeouts, error_from_response, root_cause_message, sanitize_message};

/// Progress event of a pull on an Ollama server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OllamaPullEvent {
    /// Status text from the server, such as `pulling manifest`.
    Status(String),
    /// Download progress of one layer.
    Layer {
        /// Digest of the layer.
        digest: String,
        /// Bytes downloaded so far.
        done_bytes: u64,
        /// Total size of the layer, in bytes.
        total_bytes: u64,
    },
    /// The pull has completed.
    Done,
}

/// Running pull on an Ollama server. Dropping it cancels the pull; the server keeps the partial download and resumes it
/// next time.
#[derive(Debug)]
pub struct OllamaPull {
    response: Response,
    lines: NdjsonParser,
    timeouts: ServerTimeouts,
    is_done: bool,
}

#[derive(Deserialize)]
struct PullProgressLine {
    error: Option<String>,
    status: Option<String>,
    digest: Option<String>,
    total: Option<u64>,
    #[serde(default)]
    completed: u64,
}

impl OllamaServer {
    /// Starts pulling `model` on the server.
    ///
    /// # Errors
    /// If the server is unreachable, rejects the request, or does not respond within [`ServerTimeouts::first_token`].
    pub async fn pull(&self, model: &str) -> Result<OllamaPull, ServerError> {
        let response = self.post("pull", &json!({ "model": model, "stream": true })).await?;
        if !response.status().is_success() {
            return Err(error_from_response(response, model, self.timeouts.probe).await);
        }
        Ok(OllamaPull {
            response,
            lines: NdjsonParser::default(),
            timeouts: self.timeouts,
            is_done: false,
        })
    }
}

impl OllamaPull {
    /// Returns the next progress event, or `None` after [`OllamaPullEvent::Done`].
    ///
    /// # Errors
    /// If the connection breaks, the server reports an error or sends nothing for [`ServerTimeouts::first_token`] (long
    /// enough for it to verify the download), or the stream ends without `success`.
    pub async fn next(&mut self) -> Result<Option<OllamaPullEvent>, ServerError> {
        if self.is_done {
            return Ok(None);
        }
        loop {
            if let Some(line) = self.lines.parse_next_line()? {
                let progress = parse_progress(line)?;
                self.is_done = progress == OllamaPullEvent::Done;
                return Ok(Some(progress));
            }
            let timeout = self.timeouts.first_token;
            match tokio::time::timeout(timeout, self.response.chunk()).await {
                Ok(Ok(Some(bytes))) => self.lines.push(&bytes)?,
                Ok(Ok(None)) if self.lines.finish()? => {}
                Ok(Ok(None)) => return Err(OllamaStreamError::Truncated.into()),
                Ok(Err(error)) => {
                    return Err(ServerError::InvalidResponse(root_cause_message(&error)));
                }
                Err(_) => return Err(ServerError::Stalled(timeout)),
            }
        }
    }
}

fn parse_progress(line: PullProgressLine) -> Result<OllamaPullEvent, OllamaStreamError> {
    if let Some(error) = line.error {
        return Err(OllamaStreamError::Reported(error));
    }
    match (line.status, line.digest, line.total) {
        (Some(status), ..) if status == "success" => Ok(OllamaPullEvent::Done),
        (_, Some(digest), Some(total_bytes)) => Ok(OllamaPullEvent::Layer {
            digest: sanitize_message(&digest),
            done_bytes: line.completed.min(total_bytes),
            total_bytes,
        }),
        (Some(status), ..) => Ok(OllamaPullEvent::Status(sanitize_message(&status))),
        (None, ..) => Err(OllamaStreamError::Invalid("missing `status`".to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<OllamaPullEvent, OllamaStreamError> {
        parse_progress(serde_json::from_str(text).unwrap())
    }

    #[test]
    fn progress_lines_are_parsed() {
        let layer = |done_bytes| OllamaPullEvent::Layer {
            digest: "sha256:ab".into(),
            done_bytes,
            total_bytes: 9,
        };
        for (line, expected) in [
            (
                r#"{"status":"pulling manifest"}"#,
                OllamaPullEvent::Status("pulling manifest".into()),
            ),
            (r#"{"status":"pulling ab","digest":"sha256:ab","total":9}"#, layer(0)),
            (r#"{"status":"pulling ab","digest":"sha256:ab","total":9,"completed":5}"#, layer(5)),
            (r#"{"status":"pulling ab","digest":"sha256:ab","total":9,"completed":99}"#, layer(9)),
            (r#"{"status":"success"}"#, OllamaPullEvent::Done),
        ] {
            assert_eq!(parse(line), Ok(expected), "{line}");
        }
        assert_eq!(
            parse(r#"{"error":"no space"}"#),
            Err(OllamaStreamError::Reported("no space".into()))
        );
        assert!(matches!(parse("{}"), Err(OllamaStreamError::Invalid(_))));
    }
}
