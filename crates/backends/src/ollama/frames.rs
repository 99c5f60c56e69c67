//! Parses Ollama's newline-delimited JSON stream into frames, independent of chunk boundaries.

use bizra_domain::inference::logprobs::TokenLogprobs;
use bizra_domain::inference::tools::ToolCall;
use serde::Deserialize;
use serde_json::Value;

use crate::ollama::ndjson::NdjsonParser;
use crate::openai::chunk::parse_logprobs;
use crate::upstream::TEXT_BYTES_MAX;

/// Parsed element of an Ollama response stream.
#[derive(Clone, Debug, PartialEq)]
pub enum OllamaFrame {
    /// Chunk of answer text, possibly empty.
    Text(String),
    /// Chunk of reasoning (`thinking`).
    Reasoning(String),
    /// Tool calls made by the model.
    ToolCalls(Vec<ToolCall>),
    /// Log probabilities of the tokens in the preceding text frame.
    Logprobs(Vec<TokenLogprobs>),
    /// The final frame of the response, with token counts and the finish reason.
    End {
        /// Prompt tokens, if reported; some servers exclude cached tokens.
        prompt_tokens: Option<usize>,
        /// Tokens generated, if reported.
        completion_tokens: Option<usize>,
        /// Value of `done_reason`, such as `stop` or `length`.
        reason: Option<String>,
    },
}

/// Error reading an Ollama response stream.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OllamaStreamError {
    /// The server reported an error in the stream.
    #[error("{0}")]
    Reported(String),
    /// A line of the response is not valid JSON of the expected shape.
    #[error("invalid frame in Ollama's JSON stream: {0}")]
    Invalid(String),
    /// A line or the accumulated text exceeds its size limit.
    #[error("{what} in Ollama's response stream exceeds {bytes_max} bytes")]
    TooLong {
        /// Name of the part of the response (a line or the accumulated text) that exceeds the limit.
        what: &'static str,
        /// Size limit, in bytes.
        bytes_max: usize,
    },
    /// The stream ended without its final frame.
    #[error("the Ollama response stream ended without its final frame")]
    Truncated,
}

/// Incremental parser from response bytes to frames.
#[derive(Debug, Default)]
pub struct OllamaFrameParser {
    lines: NdjsonParser,
    text_bytes: usize,
    /// Frames parsed from the current line but not returned yet, in reverse order.
    pending: Vec<OllamaFrame>,
    /// Model name in the latest line that had one.
    pub(super) model: Option<String>,
}

#[derive(Deserialize)]
struct OllamaStreamLine {
    model: Option<String>,
    error: Option<String>,
    #[serde(default)]
    message: OllamaMessage,
    /// Text of an `/api/generate` response, which has no `message`.
    #[serde(default)]
    response: String,
    #[serde(default)]
    done: bool,
    done_reason: Option<String>,
    #[serde(default)]
    logprobs: Value,
    prompt_eval_count: Option<usize>,
    eval_count: Option<usize>,
}

#[derive(Default, Deserialize)]
struct OllamaMessage {
    content: Option<String>,
    thinking: Option<String>,
    tool_calls: Option<Vec<OllamaToolCall>>,
}

#[derive(Deserialize)]
struct OllamaToolCall {
    #[serde(default)]
    id: String,
    function: OllamaStreamedFunctionCall,
}

#[derive(Deserialize)]
struct OllamaStreamedFunctionCall {
    name: String,
    arguments: Option<Value>,
}

impl From<OllamaToolCall> for ToolCall {
    fn from(call: OllamaToolCall) -> Self {
        let arguments = call.function.arguments.map(|arguments| arguments.to_string());
        let arguments = arguments.unwrap_or_else(|| "{}".to_owned());
        Self { id: call.id, name: call.function.name, arguments }
    }
}

impl OllamaFrameParser {
    /// Buffers a chunk of the response body.
    ///
    /// # Errors
    /// [`OllamaStreamError::TooLong`] if a line exceeds the size limit.
    pub fn push(&mut self, chunk: &[u8]) -> Result<(), OllamaStreamError> {
        self.lines.push(chunk)
    }

    /// Signals the end of input, so that the remaining bytes are parsed as the last line.
    ///
    /// # Errors
    /// [`OllamaStreamError::Truncated`] if no bytes remain, meaning that the final frame never arrived.
    pub fn finish(&mut self) -> Result<(), OllamaStreamError> {
        if self.lines.finish()? { Ok(()) } else { Err(OllamaStreamError::Truncated) }
    }

    /// Returns the next frame, or `None` if no complete line is buffered.
    ///
    /// # Errors
    /// If the line is invalid or reports an error, or the accumulated text exceeds the size limit.
    pub fn next_frame(&mut self) -> Result<Option<OllamaFrame>, OllamaStreamError> {
        if let Some(frame) = self.pending.pop() {
            return Ok(Some(frame));
        }
        let line = self.lines.parse_next_line()?;
        line.map(|line| self.parse_line(line)).transpose()
    }

    fn parse_line(&mut self, line: OllamaStreamLine) -> Result<OllamaFrame, OllamaStreamError> {
        if let Some(error) = line.error {
            return Err(OllamaStreamError::Reported(error));
        }
        self.model = line.model.or(self.model.take());
        let mut text = line.message.content.unwrap_or_default();
        text.push_str(&line.response);
        let calls = line.message.tool_calls.into_iter().flatten().map(ToolCall::from);
        let calls: Vec<ToolCall> = calls.collect();
        self.text_bytes += calls.iter().map(|call| call.arguments.len()).sum::<usize>();
        let reasoning = line.message.thinking.unwrap_or_default();
        self.text_bytes += text.len() + reasoning.len();
        if self.text_bytes > TEXT_BYTES_MAX {
            return Err(OllamaStreamError::TooLong { what: "answer", bytes_max: TEXT_BYTES_MAX });
        }
        if line.done {
            self.pending.push(OllamaFrame::End {
                prompt_tokens: line.prompt_eval_count,
                completion_tokens: line.eval_count,
                reason: line.done_reason,
            });
        }
        if !calls.is_empty() {
            self.pending.push(OllamaFrame::ToolCalls(calls));
        }
        let logprobs = parse_logprobs(&line.logprobs);
        if !text.is_empty() && !logprobs.is_empty() {
            self.pending.push(OllamaFrame::Logprobs(logprobs));
        }
        if !reasoning.is_empty() {
            // Before the text, if one line has both.
            self.pending.extend((!text.is_empty()).then_some(OllamaFrame::Text(text)));
            return Ok(OllamaFrame::Reasoning(reasoning));
        }
        match self.pending.pop() {
            Some(frame) if text.is_empty() => Ok(frame),
            frame => {
                self.pending.extend(frame);
                Ok(OllamaFrame::Text(text))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const STREAM: &str = concat!(
        "{\"model\":\"m\",\"message\":{\"role\":\"assistant\",\"content\":\"na\u{ef}ve \"},",
        "\"done\":false}\r\n\n",
        "{\"message\":{\"content\":\"\u{1f600}\"},\"done\":false}\n",
        "{\"message\":{\"content\":\"\",\"thinking\":\"hm\"},\"done\":false}\n",
        "{\"message\":{\"content\":\"!\"},\"done\":true,\"done_reason\":\"length\",",
        "\"prompt_eval_count\":7,\"eval_count\":3}\n",
    );

    fn text(content: &str) -> OllamaFrame {
        OllamaFrame::Text(content.into())
    }

    fn expected_frames() -> Vec<OllamaFrame> {
        let reason = Some("length".to_owned());
        let end = OllamaFrame::End { prompt_tokens: Some(7), completion_tokens: Some(3), reason };
        let reasoning = OllamaFrame::Reasoning("hm".to_owned());
        vec![text("na\u{ef}ve "), text("\u{1f600}"), reasoning, text("!"), end]
    }

    fn drain_frames(parser: &mut OllamaFrameParser) -> Result<Vec<OllamaFrame>, OllamaStreamError> {
        let mut parsed = Vec::new();
        while let Some(frame) = parser.next_frame()? {
            parsed.push(frame);
        }
        Ok(parsed)
    }

    fn parse_chunk(line: &str) -> Result<Vec<OllamaFrame>, OllamaStreamError> {
        let mut parser = OllamaFrameParser::default();
        parser.push(line.as_bytes())?;
        drain_frames(&mut parser)
    }

    proptest! {
        #[test]
        fn frames_do_not_depend_on_where_chunks_end(
            mut cuts in proptest::collection::vec(0..STREAM.len(), 0..12),
        ) {
            cuts.sort_unstable();
            let mut parser = OllamaFrameParser::default();
            let mut parsed = Vec::new();
            let mut from = 0;
            for to in cuts.into_iter().chain([STREAM.len()]) {
                parser.push(&STREAM.as_bytes()[from..to]).unwrap();
                parsed.extend(drain_frames(&mut parser).unwrap());
                from = to;
            }
            prop_assert_eq!(parsed, expected_frames());
            prop_assert_eq!(parser.finish(), Err(OllamaStreamError::Truncated));
        }

        #[test]
        fn arbitrary_bytes_never_panic(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..64), 0..8),
        ) {
            let mut parser = OllamaFrameParser::default();
            for chunk in chunks {
                if parser.push(&chunk).is_err() || drain_frames(&mut parser).is_err() {
                    break;
                }
            }
            let _ = parser.finish();
        }
    }

    #[test]
    fn a_last_line_needs_no_newline() {
        let mut parser = OllamaFrameParser::default();
        parser.push(STREAM.trim_end().as_bytes()).unwrap();
        assert_eq!(drain_frames(&mut parser).unwrap(), &expected_frames()[..3]);
        parser.finish().unwrap();
        assert_eq!(drain_frames(&mut parser).unwrap(), &expected_frames()[3..]);
    }

    #[test]
    fn generate_response_is_parsed_without_message() {
        let parsed =
            parse_chunk("{\"model\":\"m\",\"response\":\"na\u{ef}ve\",\"done\":false}\n").unwrap();
        assert_eq!(parsed, [text("na\u{ef}ve")]);
    }

    #[test]
    fn tool_calls_follow_text_of_same_line() {
        let parsed = parse_chunk(
            r#"{"message":{"content":"so","tool_calls":[{"function":{"name":"f","arguments":{"x":1}}}]},"done":true}
"#,
        );
        let call = ToolCall { id: String::new(), name: "f".into(), arguments: r#"{"x":1}"#.into() };
        let end = OllamaFrame::End { prompt_tokens: None, completion_tokens: None, reason: None };
        assert_eq!(parsed, Ok(vec![text("so"), OllamaFrame::ToolCalls(vec![call]), end]));
    }

    #[test]
    fn an_error_inside_the_stream_is_an_error() {
        let parsed =
            parse_chunk("{\"message\":{\"content\":\"a\"}}\n{\"error\":\"out of memory\"}\n");
        assert_eq!(parsed, Err(OllamaStreamError::Reported("out of memory".into())));
    }

    #[test]
    fn an_invalid_frame_is_an_error_and_not_skipped() {
        for line in ["<html>\n", "{\"message\":\n", "[]\n", "\"\u{e9}\"\n", "{\"done\":1}\n"] {
            assert!(matches!(parse_chunk(line), Err(OllamaStreamError::Invalid(_))), "{line}");
        }
        let mut parser = OllamaFrameParser::default();
        parser.push(b"{\"message\":{\"content\":\"\xff\"}}\n").unwrap();
        assert!(matches!(parser.next_frame(), Err(OllamaStreamError::Invalid(_))));
    }

    #[test]
    fn missing_token_counts_are_none() {
        let end = OllamaFrame::End { prompt_tokens: None, completion_tokens: None, reason: None };
        assert_eq!(parse_chunk("{\"done\":true}\n"), Ok(vec![end]));
    }

    #[test]
    fn total_text_size_is_limited() {
        let line = format!("{{\"message\":{{\"content\":\"{}\"}}}}\n", "x".repeat(100_000));
        let mut parser = OllamaFrameParser::default();
        let exceeded_limit = (0..6).any(|_| {
            parser.push(line.as_bytes()).unwrap();
            drain_frames(&mut parser).is_err()
        });
        assert!(exceeded_limit);
    }
}
