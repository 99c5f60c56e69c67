//! Resumes an interrupted answer after the text that the client has already received. See ADR 0021.
//!
//! A request carries that text as its [`AnswerPrefix`]. A backend either *prefills* it, which costs as much as reading a
//! prompt, or *replays* the request and drops what it repeats, which works only if the same tokens come again.

use bizra_proof::digest::{Digest, domain_separated_digest};
use serde::{Deserialize, Serialize};

use crate::inference::answer::ServerError;
use crate::inference::conversation::{ChatMessage, InferenceRequestKind, Role};
use crate::inference::task::Task;
use crate::inference::tools::StructuredOutputFormat;
use crate::inference::{AnswerChunk, BackendError, InferenceRequest, Tier, TimeoutStage};

/// Maximum number of times in a row that an answer stream may be interrupted without producing a token. The request
/// then fails instead of being retried, because it may be what crashes the engine.
pub const STALLS_MAX: usize = 4;

/// Maximum number of segments in an answer that was resumed after interruptions. Each takes about 250 bytes of the
/// envelope.
pub const SEGMENTS_MAX: usize = 256;

/// Returns how many [heartbeats](crate::gossip::wire::INFERENCE_HEARTBEAT_INTERVAL) (3 to 50) a peer may miss while streaming an
/// answer before the request moves to another backend.
///
/// Heartbeats detect a crash sooner than QUIC, which takes seconds. The limit grows by one per 1,000 prompt tokens,
/// because the new backend has to process the whole prompt again, which makes a false alarm costlier.
pub fn missed_heartbeats_before_failover(prompt_tokens: usize) -> u32 {
    3 + (prompt_tokens / 1000).min(47) as u32
}

/// The model and engine that generate an answer, as the backend identifies them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelAndEngineId {
    /// Name of the model at that backend.
    pub model: String,
    /// Digest of the model's bytes, if the backend knows one.
    pub model_digest: Option<String>,
    /// The engine and its build, if known.
    pub engine: Option<String>,
}

/// Already generated start of an answer, for a backend to continue.
///
/// The backend returns only what follows the prefix, but counts the tokens of the whole answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AnswerPrefix {
    /// Answer text generated so far.
    pub text: String,
    /// Reasoning text generated so far.
    pub reasoning: String,
    /// Number of tokens in the text and the reasoning, estimated as one per chunk.
    pub tokens: usize,
    /// Digest of the model that generated the prefix. No other model may continue it.
    pub model_digest: Option<String>,
}

/// A place in an answer: the lengths of the text and the reasoning before it, in UTF-8 bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnswerOffset {
    /// Length of the text.
    pub text_bytes: usize,
    /// Length of the reasoning.
    pub reasoning_bytes: usize,
}

impl AnswerPrefix {
    /// Whether no text or reasoning has been generated yet.
    pub fn is_empty(&self) -> bool {
        self.text.is_empty() && self.reasoning.is_empty()
    }

    /// Total length of the answer text and reasoning so far, in UTF-8 bytes.
    pub fn len(&self) -> usize {
        self.text.len() + self.reasoning.len()
    }

    /// Checks that the server's chat template supports prefill: `rendered_prompt` must end with this partial answer, so
    /// that the model continues it.
    ///
    /// # Errors
    /// [`ServerError::CannotContinue`] if the template closes the message, so that the model would begin a new one.
    pub fn check_template_supports_prefill(
        &self,
        rendered_prompt: Option<&str>,
    ) -> Result<(), ServerError> {
        let last = if self.text.is_empty() { &self.reasoning } else { &self.text };
        // Compare only the last word, since a template may reformat the start.
        let last_word = last.trim_end().rsplit(char::is_whitespace).next().unwrap_or_default();
        match rendered_prompt {
            Some(rendered_prompt) if rendered_prompt.trim_end().ends_with(last_word) => Ok(()),
            _ => Err(ServerError::CannotContinue(
                "the chat template does not support prefill (continuing a partial assistant message)".to_owned(),
            )),
        }
    }

    /// Hashes the partial answer's text and reasoning, without a salt. Needed to check old envelopes of resumed
    /// answers, which contain this hash.
    pub fn digest(&self) -> Digest {
        let Self { text, reasoning, .. } = self;
        let preimage = format!("inference-prefix-v1:{}:{reasoning}{text}", reasoning.len());
        domain_separated_digest(preimage.as_bytes())
    }

    /// Appends a chunk of text or reasoning; other chunks are ignored.
    pub fn push(&mut self, chunk: &AnswerChunk) {
        match chunk {
            AnswerChunk::Text(text) => self.text.push_str(text),
            AnswerChunk::Reasoning(reasoning) => self.reasoning.push_str(reasoning),
            AnswerChunk::Started { .. }
            | AnswerChunk::Producer(_)
            | AnswerChunk::Forwarding
            | AnswerChunk::Event(_) => return,
        }
        self.tokens = self.tokens.saturating_add(1);
    }
}

impl InferenceRequest {
    /// Whether the request asks for unconstrained text without log probabilities.
    ///
    /// Other answers are hard to resume: only some engines can resume a grammar, and log probabilities arrive at the
    /// end.
    pub fn expects_plain_text_output(&self) -> bool {
        let is_text =
            self.kind() != InferenceRequestKind::Decision && !self.kind().is_embedding_or_rerank();
        self.format.is_none()
            && self.logprobs.is_none()
            && is_text
            && !self.extra.constrains_output()
    }

    /// Whether an engine can resume an interrupted answer by prefilling the text generated so far. True for plain text,
    /// and for chats without a raw grammar or log probabilities.
    ///
    /// llama.cpp can resume constrained decoding after a prefill only for a chat's JSON schema. It would apply any
    /// other grammar from its beginning.
    pub fn is_resumable_by_prefill(&self) -> bool {
        let is_grammar = matches!(self.format.as_deref(), Some(StructuredOutputFormat::Grammar(_)))
            || self.extra.constrains_output();
        self.expects_plain_text_output()
            || self.kind() == InferenceRequestKind::Chat && !is_grammar && self.logprobs.is_none()
    }

    /// Whether the request generates text with random sampling, that is, its temperature is not set to 0.
    pub fn uses_random_sampling(&self) -> bool {
        let is_text =
            self.kind() != InferenceRequestKind::Decision && !self.kind().is_embedding_or_rerank();
        is_text && self.sampling.temperature != Some(0.0)
    }

    /// Whether running the request again is likely to give the same tokens: sampling is greedy or seeded.
    pub fn is_deterministic(&self) -> bool {
        self.sampling.temperature == Some(0.0) || self.sampling.seed.is_some()
    }

    /// Appends the already generated start of the answer to the prompt (in a chat, as an assistant prefill), and
    /// subtracts `prefix_tokens` from `max_tokens`.
    #[must_use]
    pub fn with_partial_answer_as_prefill(mut self, prefix_tokens: usize) -> Self {
        let Some(text) = self.prefix.as_ref().map(|it| it.text.clone()) else { return self };
        match self.task_mut() {
            Task::Chat(messages) => match messages.last_mut() {
                Some(last) if last.role() == Role::Assistant => last.text_mut().push_str(&text),
                _ => messages.push(ChatMessage::assistant(text)),
            },
            Task::Completion(prompt) | Task::Infill { prompt, .. } => prompt.push_str(&text),
            Task::Decision(_) | Task::EmbedOrRerank(_) => {}
        }
        self.max_tokens = self.max_tokens.saturating_sub(prefix_tokens);
        self
    }
}

/// Filter that strips text the caller already has from a backend's regenerated output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AlreadySentTextFilter {
    expected: String,
    /// Number of bytes of the already sent text (`expected`) that the backend has regenerated so far.
    matched: usize,
    is_required: bool,
}

/// Error: the answer that was regenerated after a failover differs from the text already streamed to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the regenerated text differs from what was already sent")]
pub struct RegeneratedTextMismatch;

impl AlreadySentTextFilter {
    /// Creates a filter that requires the backend to regenerate all of `already_sent_text` first, as when a request is
    /// run again from the start.
    pub fn require_repeat_of(already_sent_text: &str) -> Self {
        Self { expected: already_sent_text.to_owned(), matched: 0, is_required: true }
    }

    /// Creates a filter that drops `already_sent_text` if the backend repeats it, such as whitespace that was trimmed
    /// from a prefill.
    pub fn drop_if_repeated(already_sent_text: &str) -> Self {
        Self { is_required: false, ..Self::require_repeat_of(already_sent_text) }
    }

    /// Strips text that was already sent to the client from the start of `chunk`.
    ///
    /// # Errors
    /// When the backend must repeat the already sent text, and `chunk` differs from it.
    pub fn strip_already_sent(
        &mut self,
        mut chunk: String,
    ) -> Result<String, RegeneratedTextMismatch> {
        let char_pairs = chunk.chars().zip(self.expected[self.matched..].chars());
        let common_bytes: usize =
            char_pairs.take_while(|(a, b)| a == b).map(|(it, _)| it.len_utf8()).sum();
        chunk.drain(..common_bytes);
        self.matched += common_bytes;
        if !chunk.is_empty() {
            self.finish()?;
        }
        Ok(chunk)
    }

    /// Stops filtering: the retried stream is not expected to repeat any more of the text that was already sent.
    ///
    /// # Errors
    /// When the backend had to repeat the already sent text, but has not repeated all of it.
    pub fn finish(&mut self) -> Result<(), RegeneratedTextMismatch> {
        if self.is_required && self.matched < self.expected.len() {
            return Err(RegeneratedTextMismatch);
        }
        self.matched = self.expected.len();
        Ok(())
    }
}

/// A stretch of an answer that one engine produced without interruption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AnswerSegment {
    /// Tier of the backend.
    pub tier: Tier,
    /// Name of the backend.
    pub backend: String,
    /// Node id of the backend, if it is a federation member.
    pub node_id: Option<String>,
    /// Model and engine that generated this segment of the answer.
    pub producer: ModelAndEngineId,
    /// Length of this segment's text, in UTF-8 bytes. The texts of all segments concatenate to the answer.
    pub text_bytes: usize,
    /// Length of this segment's reasoning, in UTF-8 bytes.
    pub reasoning_bytes: usize,
}

impl BackendError {
    /// Whether a streamed answer that this error interrupted may be resumed by a retry or on another backend. True if
    /// the backend failed, false if the request or the generated text caused the error.
    pub fn allows_stream_failover(&self) -> bool {
        if let Self::Provider(error) = self {
            return error.is_transient() || error.status >= 500;
        }
        matches!(
            self,
            Self::Unavailable(_)
                | Self::Unreachable(_)
                | Self::Busy { .. }
                | Self::RetryableStatus { .. }
                | Self::Disconnected { .. }
                | Self::PeerLeft(_)
                | Self::Failed { .. }
                | Self::Timeout {
                    stage: TimeoutStage::FirstToken | TimeoutStage::BetweenTokens,
                    ..
                }
        )
    }
}

impl AnswerSegment {
    fn is_empty(&self) -> bool {
        self.text_bytes + self.reasoning_bytes == 0
    }
}

/// The text streamed to a caller so far, with the backend and model that generated each segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamTranscript {
    sent: AnswerPrefix,
    segments: Vec<AnswerSegment>,
    /// Number of consecutive attempts that were interrupted before their first token.
    stalls: usize,
}

impl StreamTranscript {
    /// Answer text and reasoning streamed to the caller so far.
    pub fn sent_prefix(&self) -> &AnswerPrefix {
        &self.sent
    }

    /// Segments of the answer in order, one per uninterrupted run of an engine. Only the last can be empty.
    pub fn segments(&self) -> &[AnswerSegment] {
        &self.segments
    }

    /// Whether an interrupted answer may be resumed on `backend`. If the model's digest is unknown, it may be resumed
    /// only on the backend that began it.
    pub fn can_resume_on_backend(&self, backend: &str) -> bool {
        self.segments
            .first()
            .is_some_and(|it| it.producer.model_digest.is_some() || it.backend == backend)
    }

    /// Whether `producer` at `backend` may continue the answer. Its model must have the same digest as the model that
    /// began the answer or, if that digest is unknown, the same name and backend.
    pub fn can_continue_with_model(&self, backend: &str, producer: &ModelAndEngineId) -> bool {
        let Some(first) = self.segments.first().filter(|_| !self.sent.is_empty()) else {
            return true;
        };
        match &first.producer.model_digest {
            _ if self.segments.len() > SEGMENTS_MAX => false,
            Some(digest) => producer.model_digest.as_ref() == Some(digest),
            None => first.backend == backend && first.producer.model == producer.model,
        }
    }

    /// Starts a new, empty segment of the answer. Returns whether the previous segment produced any text or reasoning.
    pub fn begin_segment(&mut self, segment: AnswerSegment) -> bool {
        let empty = self.segments.pop_if(|last| last.is_empty());
        self.stalls += usize::from(empty.is_some() && !self.sent.is_empty());
        if self.sent.is_empty() {
            self.sent.model_digest.clone_from(&segment.producer.model_digest);
        }
        self.segments.push(segment);
        empty.is_none() && self.segments.len() > 1
    }

    /// Appends an answer chunk that was streamed to the caller to the transcript.
    pub fn push(&mut self, chunk: &AnswerChunk) {
        let AnswerPrefix { text, reasoning, .. } = &self.sent;
        let (text_len, reasoning_len) = (text.len(), reasoning.len());
        self.sent.push(chunk);
        let Some(segment) = self.segments.last_mut() else { return };
        segment.text_bytes += self.sent.text.len() - text_len;
        segment.reasoning_bytes += self.sent.reasoning.len() - reasoning_len;
        if !segment.is_empty() {
            self.stalls = 0;
        }
    }

    /// Whether the interrupted answer may be resumed once more. False if it has not started, has too many segments, or
    /// was interrupted too often in a row without a new token.
    pub fn can_resume_again(&self) -> bool {
        self.stalls + 1 < STALLS_MAX && (1..SEGMENTS_MAX).contains(&self.segments.len())
    }

    /// Builds a request that continues the interrupted answer to `request`, by appending the text streamed so far to
    /// its answer prefix.
    pub fn continuation_request(&self, request: &InferenceRequest) -> InferenceRequest {
        let mut next = request.clone();
        if let Some(last) = self.segments.last().filter(|_| !self.sent.is_empty()) {
            let prefix = next.prefix.get_or_insert_default();
            prefix.text.push_str(&self.sent.text);
            prefix.reasoning.push_str(&self.sent.reasoning);
            prefix.tokens = prefix.tokens.saturating_add(self.sent.tokens);
            prefix.model_digest.clone_from(&self.sent.model_digest);
            // Otherwise a request that names no model would get another backend's default.
            next.model.get_or_insert_with(|| last.producer.model.clone());
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::inference::request::{RawInferenceRequest, RequestLimits};

    fn segment(backend: &str, digest: Option<&str>) -> AnswerSegment {
        let model_digest = digest.map(str::to_owned);
        AnswerSegment {
            tier: Tier::Edge,
            backend: backend.to_owned(),
            node_id: None,
            producer: ModelAndEngineId { model: "m".into(), model_digest, engine: None },
            text_bytes: 0,
            reasoning_bytes: 0,
        }
    }

    fn started_transcript(digest: Option<&str>) -> StreamTranscript {
        let mut transcript = StreamTranscript::default();
        transcript.begin_segment(segment("a", digest));
        transcript.push(&AnswerChunk::Text("So".into()));
        transcript
    }

    #[test]
    fn only_the_same_model_continues() {
        for (first, backend, next, is_accepted) in [
            (Some("1"), "b", Some("1"), true),
            (Some("1"), "a", Some("2"), false),
            (Some("1"), "a", None, false),
            (None, "a", None, true),
            (None, "b", None, false),
        ] {
            let accepts = started_transcript(first)
                .can_continue_with_model(backend, &segment(backend, next).producer);
            assert_eq!(accepts, is_accepted, "{first:?} {backend} {next:?}");
        }
    }

    #[test]
    fn resumption_stops_after_repeated_stalls() {
        let mut transcript = started_transcript(Some("1"));
        for _ in 0..100 {
            transcript.begin_segment(segment("a", Some("1")));
            assert!(transcript.can_resume_again());
            transcript.push(&AnswerChunk::Reasoning("hm".into()));
        }
        (0..STALLS_MAX).for_each(|_| _ = transcript.begin_segment(segment("a", Some("1"))));
        assert!(!transcript.can_resume_again());
    }

    #[test]
    fn a_continuation_prefills_the_callers_prefix_and_what_was_sent() {
        let prefix = AnswerPrefix { text: "Well. ".into(), tokens: 2, ..AnswerPrefix::default() };
        let raw = RawInferenceRequest {
            task: Task::from_prompt("why?"),
            prefix: Some(prefix),
            ..RawInferenceRequest::default()
        };
        let request = raw.validate(&RequestLimits::default()).unwrap();
        let next = started_transcript(Some("1"))
            .continuation_request(&request)
            .with_partial_answer_as_prefill(3);
        assert_eq!((next.task.prompt(), next.task.prompt_role()), ("Well. So", Role::Assistant));
        assert_eq!(next.task.history(), [ChatMessage::user("why?")]);
        assert_eq!((next.model.as_deref(), next.max_tokens), (Some("m"), 509));
    }

    #[test]
    fn a_replay_that_differs_or_ends_early_is_refused() {
        assert_eq!(
            AlreadySentTextFilter::require_repeat_of("abc").strip_already_sent("abd".into()),
            Err(RegeneratedTextMismatch)
        );
        assert_eq!(
            AlreadySentTextFilter::require_repeat_of("abc").finish(),
            Err(RegeneratedTextMismatch)
        );
        assert_eq!(
            AlreadySentTextFilter::drop_if_repeated("\n\n").strip_already_sent("\nb".into()),
            Ok("b".into())
        );
    }

    proptest! {
        #[test]
        fn replay_emits_only_the_unsent_text(chunks in vec("[a \u{e9}\u{1f600}]{1,4}", 1..9), cut: prop::sample::Index) {
            let whole = chunks.concat();
            let mut text: String = whole.chars().take(cut.index(whole.chars().count() + 1)).collect();
            let mut filter = AlreadySentTextFilter::require_repeat_of(&text);
            text.extend(chunks.into_iter().map(|chunk| filter.strip_already_sent(chunk).unwrap()));
            prop_assert_eq!((filter.finish(), text), (Ok(()), whole));
        }
    }
}
