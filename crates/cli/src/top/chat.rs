//! Chat view of `bizra top`: message history, streaming, and verification of each answer's proof.

use bizra_proof::envelope::{VerifyOptions, verify};
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use jiff::Timestamp;
use ratatui::text::Span;
use serde_json::Value;
use tokio::sync::mpsc::Sender;

use crate::client::{
    CONTEXT_LENGTH_EXCEEDED, ChatRequestMessage, NodeClient, NodeConnectionOptions,
    drop_oldest_message_pair,
};
use crate::show;

/// Maximum messages in the history; the oldest are dropped first.
const MESSAGES_MAX: usize = 200;

/// User message or answer in the chat history.
#[derive(Debug)]
pub(super) struct ChatEntry {
    pub(super) is_user: bool,
    pub(super) text: String,
    pub(super) status: ChatAnswerStatus,
}

/// Status of an answer in the chat.
#[derive(Debug, PartialEq)]
pub(super) enum ChatAnswerStatus {
    /// Still streaming.
    Pending,
    /// The answer is complete; holds a summary of its signed envelope and whether that is valid.
    Complete(String, bool),
    /// Cancelled by the user.
    Stopped,
    /// Failed with this error message.
    Failed(String),
}

/// Event of a streamed chat answer, tagged with the sequence number of its request.
#[derive(Debug)]
pub(super) struct ChatStreamEvent(pub(super) u64, pub(super) ChatStreamPayload);

#[derive(Debug)]
pub(super) enum ChatStreamPayload {
    Text(String),
    /// Reason why the request is waiting.
    Wait(String),
    /// End of the answer, with its signed envelope: the `bizra` field of the stream's last chunk.
    Proof(Value),
    Failed(CliError),
}

/// Chat request that is ready to be sent.
#[derive(Debug)]
pub(super) struct ChatSubmission {
    request_number: u64,
    model: String,
    messages: Vec<ChatRequestMessage>,
}

#[derive(Debug, Default)]
pub(super) struct ChatTabState {
    pub(super) messages: Vec<ChatEntry>,
    /// Reason why the latest request is waiting, as the node has said.
    pub(super) wait: Option<String>,
    /// Sequence number of the latest request, used to discard late events of earlier ones.
    request_number: u64,
}

impl ChatTabState {
    pub(super) fn is_streaming(&self) -> bool {
        self.messages.last().is_some_and(|it| !it.is_user && it.status == ChatAnswerStatus::Pending)
    }

    /// Appends a user message and an empty answer, and returns the request to send.
    pub(super) fn submit(&mut self, text: String, model: &str) -> ChatSubmission {
        self.messages.push(ChatEntry { is_user: true, text, status: ChatAnswerStatus::Pending });
        let should_send = |index: usize| match self.messages.get(index + 1) {
            // Omit failed turns: a rejected message would get the next request rejected too.
            Some(answer) if self.messages[index].is_user => is_usable_as_chat_history(answer),
            _ => self.messages[index].is_user || is_usable_as_chat_history(&self.messages[index]),
        };
        let messages = (0..self.messages.len()).filter(|index| should_send(*index)).map(|index| {
            let ChatEntry { is_user, text, .. } = &self.messages[index];
            ChatRequestMessage::new(if *is_user { "user" } else { "assistant" }, text)
        });
        let messages = messages.collect();
        let empty_answer =
            ChatEntry { is_user: false, text: String::new(), status: ChatAnswerStatus::Pending };
        self.messages.push(empty_answer);
        let surplus = self.messages.len().saturating_sub(MESSAGES_MAX);
        self.messages.drain(..surplus);
        self.wait = None;
        self.request_number += 1;
        ChatSubmission { request_number: self.request_number, model: model.to_owned(), messages }
    }

    /// Marks the streaming answer, if any, as stopped.
    pub(super) fn stop(&mut self) {
        if self.is_streaming()
            && let Some(answer) = self.messages.last_mut()
        {
            answer.status = ChatAnswerStatus::Stopped;
        }
    }

    pub(super) fn apply_stream_event(
        &mut self,
        ChatStreamEvent(request_number, payload): ChatStreamEvent,
    ) {
        if request_number != self.request_number || !self.is_streaming() {
            return;
        }
        let Some(answer) = self.messages.last_mut() else { return };
        match payload {
            ChatStreamPayload::Text(text) => answer.text.push_str(&text),
            ChatStreamPayload::Wait(wait) => self.wait = Some(wait),
            ChatStreamPayload::Proof(proof) => {
                let (text, is_valid) = verify_answer_proof(&proof, &answer.text, Timestamp::now());
                answer.status = ChatAnswerStatus::Complete(text, is_valid);
            }
            ChatStreamPayload::Failed(error) => {
                // The gates judge the complete answer, so remove rejected text from the screen.
                if error.code() == "CONSTITUTION_VIOLATION" {
                    answer.text.clear();
                }
                answer.status = ChatAnswerStatus::Failed(error.to_text());
            }
        }
    }
}

fn is_usable_as_chat_history(answer: &ChatEntry) -> bool {
    !answer.text.is_empty() && !matches!(answer.status, ChatAnswerStatus::Failed(_))
}

/// Verifies the signed envelope in `proof` without asking the node. Returns a summary line and whether the envelope is
/// valid for the answer `text`.
fn verify_answer_proof(proof: &Value, text: &str, now: Timestamp) -> (String, bool) {
    let envelope = &proof["envelope"];
    let bytes = envelope.to_string();
    let report = verify(bytes.as_bytes(), now.as_millisecond(), &VerifyOptions::default());
    let verdict = match (&report.error, envelope["payload"]["text"] == text) {
        (None, true) => "valid".to_owned(),
        (None, false) => "not valid: the signed text differs from the streamed text".to_owned(),
        (Some(error), _) => format!("not valid: {}", printable::escape_line(error)),
    };
    let mut summary =
        format!("proof {} {verdict}", show::format_json_for_terminal(&envelope["id"]));
    let model = show::format_json_for_terminal(&envelope["payload"]["model"]);
    if !model.is_empty() {
        summary.push_str(&format!(", {model}"));
    }
    if let Some(speed) = proof["tokens_per_second"].as_f64() {
        summary.push_str(&format!(", {speed:.0} tokens/s"));
    }
    (summary, verdict == "valid")
}

/// Sends a chat request and streams the answer to the channel `events`, dropping the oldest turns if the context window
/// overflows.
pub(super) async fn stream_chat_answer(
    target: &NodeConnectionOptions,
    submission: ChatSubmission,
    events: Sender<ChatStreamEvent>,
) {
    let ChatSubmission { request_number, model, mut messages } = submission;
    let result = loop {
        let attempt = async {
            stream_chat_attempt(&target.client()?, &model, &messages, request_number, &events).await
        };
        match attempt.await {
            Err(error)
                if error.code() == CONTEXT_LENGTH_EXCEEDED
                    && drop_oldest_message_pair(&mut messages) => {}
            result => break result,
        }
    };
    let payload = result.map_or_else(ChatStreamPayload::Failed, ChatStreamPayload::Proof);
    let _ = events.send(ChatStreamEvent(request_number, payload)).await;
}

async fn stream_chat_attempt(
    client: &NodeClient,
    model: &str,
    messages: &[ChatRequestMessage],
    request_number: u64,
    events: &Sender<ChatStreamEvent>,
) -> Result<Value, CliError> {
    let mut answer = client.chat(model, messages).await?;
    loop {
        let chunk = answer.next().await?;
        if let Some(wait) =
            chunk.wait.or((!chunk.reasoning.is_empty()).then(|| "reasoning".to_owned()))
        {
            let _ =
                events.send(ChatStreamEvent(request_number, ChatStreamPayload::Wait(wait))).await;
        }
        if !chunk.text.is_empty() {
            let text = ChatStreamPayload::Text(chunk.text);
            let _ = events.send(ChatStreamEvent(request_number, text)).await;
        }
        if let Some(proof) = chunk.proof {
            return Ok(Value::Object(proof));
        }
    }
}

/// Wraps text to `width` columns, at word boundaries where possible, and escapes terminal control characters.
pub(super) fn wrap_text(text: &str, width: usize) -> Vec<String> {
    let text = printable::escape_multiline_text(text).replace('\t', "    ");
    let mut lines = Vec::new();
    for paragraph in text.split('\n') {
        let (mut line, mut columns) = (String::new(), 0);
        // Last break opportunity: the byte offset and column after the last space.
        let mut last_break = None;
        for grapheme in Span::raw(paragraph).styled_graphemes(ratatui::style::Style::new()) {
            let grapheme_width = Span::raw(grapheme.symbol).width();
            if columns + grapheme_width > width && columns > 0 {
                let (break_offset, break_column) =
                    last_break.take().unwrap_or((line.len(), columns));
                let rest = line.split_off(break_offset);
                lines.push(line.trim_end().to_owned());
                (line, columns) = (rest, columns - break_column);
            }
            line.push_str(grapheme.symbol);
            columns += grapheme_width;
            if grapheme.symbol == " " {
                last_break = Some((line.len(), columns));
            }
        }
        lines.push(line);
    }
    lines
}

#[cfg(test)]
mod tests {
    use bizra_fixtures::{NOW_MS, sample_envelope_draft, seal_with_test_key};
    use serde_json::json;

    use super::*;

    #[test]
    fn wrap_text_breaks_at_spaces_and_splits_long_words() {
        assert_eq!(wrap_text("one two three", 8), ["one two", "three"]);
        assert_eq!(wrap_text("one  two", 4), ["one", " two"]);
        assert_eq!(wrap_text("abcdefgh ij", 3), ["abc", "def", "gh", "ij"]);
        assert_eq!(wrap_text("a\n\nb\n", 80), ["a", "", "b", ""]);
        // Double-width characters.
        assert_eq!(wrap_text("\u{6f22}\u{5b57}\u{6f22}", 5), ["\u{6f22}\u{5b57}", "\u{6f22}"]);
        assert_eq!(wrap_text("\u{1b}[2J\tx", 80), ["\\u{1b}[2J    x"]);
        assert_eq!(wrap_text("ab", 0), ["a", "b"]);
    }

    #[test]
    fn proof_is_valid_only_for_the_signed_text() {
        let envelope =
            seal_with_test_key(sample_envelope_draft(json!({ "text": "hi", "model": "m" })));
        let proof = json!({ "envelope": envelope.to_value(), "tokens_per_second": 41.6 });
        let now = Timestamp::from_millisecond(NOW_MS).unwrap();
        let (summary, is_valid) = verify_answer_proof(&proof, "hi", now);
        assert!(is_valid && summary.ends_with(" valid, m, 42 tokens/s"), "{summary}");
        let (summary, is_valid) = verify_answer_proof(&proof, "ho", now);
        assert!(!is_valid && summary.contains("text differs"), "{summary}");
        assert!(!verify_answer_proof(&json!({}), "", now).1);
    }

    #[test]
    fn late_events_of_an_earlier_request_are_ignored() {
        let mut chat = ChatTabState::default();
        let text_event = |request_number, text: &str| {
            ChatStreamEvent(request_number, ChatStreamPayload::Text(text.to_owned()))
        };
        assert_eq!(chat.submit("a".to_owned(), "auto").request_number, 1);
        chat.apply_stream_event(text_event(1, "one"));
        chat.stop();
        chat.apply_stream_event(text_event(1, "late"));
        let next = chat.submit("b".to_owned(), "auto");
        assert_eq!(next.messages.len(), 3, "a stopped turn stays in the history");
        chat.apply_stream_event(text_event(1, "late"));
        chat.apply_stream_event(text_event(2, "two"));
        let answers: Vec<_> = chat.messages.iter().map(|it| it.text.as_str()).collect();
        assert_eq!(answers, ["a", "one", "b", "two"]);
        let error = CliError::Usage("no".to_owned());
        chat.apply_stream_event(ChatStreamEvent(2, ChatStreamPayload::Failed(error)));
        assert!(!chat.is_streaming());
        assert_eq!(
            chat.submit("c".to_owned(), "auto").messages.len(),
            3,
            "a failed turn is omitted"
        );
    }
}
