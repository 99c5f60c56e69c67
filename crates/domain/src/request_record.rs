//! The record of one inference request: who made it, where its time went, and why it failed. It holds no text of the
//! conversation.

pub mod conversations;
pub mod repetition;
pub mod turn;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::inference::InferenceRequest;

/// Maximum length of an error message in a record, in bytes.
const MESSAGE_BYTES_MAX: usize = 600;

/// Length in characters from which a part of an error message that is also in the conversation counts as a quotation.
const QUOTE_CHARS_MIN: usize = 16;

/// Outcome of an attempt that has not ended.
pub const RUNNING: &str = "running";

/// The stage that a running request is in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = RequestPhase)]
pub enum Phase {
    /// The node's own work: budgets, gates, routing, redaction and the proof.
    #[default]
    Node,
    /// Waiting for a backend, for memory, or before a retry.
    Queued,
    /// Waiting for the node's own engine to load the model.
    Loading,
    /// Waiting for that engine to restore the conversation's saved KV cache.
    Restoring,
    /// Waiting for the first token. At a server, this includes its own queue and loading.
    Prefill,
    /// Receiving tokens.
    Decoding,
    /// Waiting for the client to read the stream.
    SlowClient,
}

impl Phase {
    /// Returns the serialized name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Queued => "queued",
            Self::Loading => "loading",
            Self::Restoring => "restoring",
            Self::Prefill => "prefill",
            Self::Decoding => "decoding",
            Self::SlowClient => "slow_client",
        }
    }
}

/// Reason why a request is waiting, as its client is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Queued behind this many requests.
    Queue(usize),
    /// The model has been loading for this many seconds. Engines do not report how far they are.
    Loading(u64),
    /// The saved KV cache is being restored.
    Restoring,
    /// The engine has read `processed` of the prompt's `tokens`.
    Prefill {
        /// Length of the prompt.
        tokens: usize,
        /// Tokens in the KV cache.
        processed: usize,
    },
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Queue(ahead) => write!(f, "position {} in the queue", ahead + 1),
            Self::Loading(seconds) => write!(f, "loading the model, {seconds} s"),
            Self::Restoring => f.write_str("restoring the conversation"),
            Self::Prefill { tokens, processed } => {
                let percent = 100 * processed.min(tokens) / tokens.max(1);
                write!(f, "reading the prompt, {percent} % of {tokens} tokens")
            }
        }
    }
}

/// Time that a request has spent in each [`Phase`], in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = RequestPhaseTimes)]
pub struct PhaseTimes {
    /// In the node's own work.
    pub node_ms: f64,
    /// In queues.
    pub queued_ms: f64,
    /// Loading the model.
    pub loading_ms: f64,
    /// Restoring the saved KV cache.
    #[serde(default)]
    pub restoring_ms: f64,
    /// Until the first token.
    pub prefill_ms: f64,
    /// From the first token to the last.
    pub decoding_ms: f64,
    /// Waiting for the client.
    pub slow_client_ms: f64,
}

impl PhaseTimes {
    /// Adds `elapsed` to the time of `phase`, rounded to a microsecond.
    pub fn add(&mut self, phase: Phase, elapsed: Duration) {
        let time_ms = match phase {
            Phase::Node => &mut self.node_ms,
            Phase::Queued => &mut self.queued_ms,
            Phase::Loading => &mut self.loading_ms,
            Phase::Restoring => &mut self.restoring_ms,
            Phase::Prefill => &mut self.prefill_ms,
            Phase::Decoding => &mut self.decoding_ms,
            Phase::SlowClient => &mut self.slow_client_ms,
        };
        *time_ms = (*time_ms * 1e3 + elapsed.as_secs_f64() * 1e6).round() / 1e3;
    }

    /// Returns each phase with its time, in the usual order of a request.
    pub fn by_phase(&self) -> [(Phase, f64); 7] {
        [
            (Phase::Queued, self.queued_ms),
            (Phase::Loading, self.loading_ms),
            (Phase::Restoring, self.restoring_ms),
            (Phase::Prefill, self.prefill_ms),
            (Phase::Decoding, self.decoding_ms),
            (Phase::SlowClient, self.slow_client_ms),
            (Phase::Node, self.node_ms),
        ]
    }

    /// Returns the time before a backend began to work on the request, in milliseconds.
    pub fn waiting_ms(&self) -> f64 {
        ((self.queued_ms + self.loading_ms + self.restoring_ms) * 1e3).round() / 1e3
    }

    /// Returns the time from the first token to the last without the pauses for other requests, in milliseconds.
    pub fn generating_ms(&self) -> f64 {
        self.decoding_ms + self.slow_client_ms
    }

    /// Returns the sum of all phases, in milliseconds.
    pub fn total_ms(&self) -> f64 {
        (self.by_phase().iter().map(|it| it.1).sum::<f64>() * 1e3).round() / 1e3
    }
}

/// Whether a request has ended, and how.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RequestState {
    /// Waiting or being answered.
    #[default]
    Running,
    /// Answered.
    Ok,
    /// Ended with an error.
    Failed,
    /// The client left, or somebody cancelled it.
    Cancelled,
}

/// One call of a backend.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RecordedAttempt {
    /// Name of the backend.
    pub backend: String,
    /// Model that it was asked for; null for its default.
    pub model: Option<String>,
    /// `ok`, `running`, `interrupted`, or the class of the error, such as `timeout`.
    pub outcome: String,
    /// The backend's own error. Only the node's owner gets it, since it may have addresses and paths.
    pub error: Option<String>,
}

/// The record of an inference request.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RequestRecord {
    /// The `x-request-id` of the response. The choices of one request have the same, and a client can choose it.
    pub id: String,
    /// Arrival at the router, in Unix milliseconds.
    pub started_ms: i64,
    /// Name of the account, `owner` or `guest`; for a member or an agent, its name in the usage report.
    pub account: String,
    /// First product of the `User-Agent` header, such as `claude-cli/2.1.0`.
    pub client: Option<String>,
    /// Id that the turns of a chat share.
    pub conversation: Option<String>,
    /// `chat`, `completion`, `infill`, `decision`, `embedding` or `rerank`; for a request that could not be read, its route.
    pub kind: String,
    /// The model that answered; otherwise the requested one, if any.
    pub model: Option<String>,
    /// The name that the client asked for, if the model that answered has another.
    pub requested_model: Option<String>,
    /// Whether it has ended, and how.
    pub state: RequestState,
    /// The current phase, or the last one of a request that did not succeed.
    pub phase: Phase,
    /// Reason why a running request is waiting, such as `position 2 in the queue`.
    pub waiting_for: Option<String>,
    /// Class of the error, such as `busy`, `denied`, `refused`, or `provider_401` for a provider's status.
    pub error_class: Option<String>,
    /// The error, or who cancelled the request.
    pub error: Option<String>,
    /// Calls of backends, in order; at most 32.
    pub attempts: Vec<RecordedAttempt>,
    /// Prompt tokens; an estimate unless the request succeeded.
    pub prompt_tokens: usize,
    /// Prompt tokens from the prompt cache, if the backend reports them.
    pub cached_tokens: Option<usize>,
    /// Reason why the prompt cache of the turn before was not reused, such as `evicted` or `message 1 (system) changed`.
    pub cache_miss: Option<String>,
    /// The loop that the conversation is in, or the repetition in the answer.
    pub repetition: Option<String>,
    /// Generated tokens; unless the request succeeded, an estimate of those that were streamed.
    pub completion_tokens: usize,
    /// Speed after the first token.
    pub tokens_per_second: Option<f64>,
    /// Cost of all attempts at providers, in billionths of a US dollar.
    pub cost_nanousd: Option<u64>,
    /// Whether a provider was called whose price is unknown.
    #[serde(default)]
    pub is_cost_incomplete: bool,
    /// Number of secrets that were replaced in the last request to an external backend.
    pub redactions: usize,
    /// Time in each phase. They add up to the time since arrival.
    pub times: PhaseTimes,
    /// Id of the answer's envelope.
    pub envelope_id: Option<String>,
}

/// Conditions that records must all meet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestFilter {
    /// Request id.
    pub id: Option<String>,
    /// Name of the account.
    pub account: Option<String>,
    /// Name of the model.
    pub model: Option<String>,
    /// Conversation id.
    pub conversation: Option<String>,
    /// State.
    pub state: Option<RequestState>,
}

impl RequestFilter {
    /// Whether `record` meets every condition.
    pub fn matches(&self, record: &RequestRecord) -> bool {
        let is =
            |wanted: &Option<String>, value: &str| wanted.as_ref().is_none_or(|it| it == value);
        is(&self.id, &record.id)
            && is(&self.account, &record.account)
            && [&record.model, &record.requested_model]
                .iter()
                .any(|it| is(&self.model, it.as_deref().unwrap_or_default()))
            && is(&self.conversation, record.conversation.as_deref().unwrap_or_default())
            && self.state.is_none_or(|it| it == record.state)
    }

    /// Returns the JSON of each value that a matching record has, by which others are passed over without parsing.
    pub fn json_values(&self) -> Vec<String> {
        let texts =
            [&self.id, &self.account, &self.model, &self.conversation].into_iter().flatten();
        let texts = texts.map(|it| serde_json::json!(it));
        texts.chain(self.state.map(|it| serde_json::json!(it))).map(|it| it.to_string()).collect()
    }
}

/// Receiver of what happens to a request.
pub trait RequestObserver: Send + Sync {
    /// Ends the current phase, and begins `phase`.
    fn enter(&self, phase: Phase);

    /// Records `event`.
    fn report(&self, event: RequestEvent);
}

/// Something that happens to a request within a phase.
#[derive(Debug)]
pub enum RequestEvent {
    /// A call of a backend. An outcome other than [`RUNNING`] ends the call that is running.
    Attempt(RecordedAttempt),
    /// The progress of its wait.
    Waiting(Wait),
    /// A provider charges this many billionths of a US dollar; `None` if its price is unknown.
    Cost(Option<u64>),
    /// The answer so far ends in a repetition.
    Repetition,
}

/// The observer of a request, if it has one. It is no part of what is asked, so all are equal.
#[derive(Clone, Default)]
pub struct Observer(pub Option<Arc<dyn RequestObserver>>);

impl PartialEq for Observer {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

impl Observer {
    /// Reports that the request is now in `phase`.
    pub fn enter(&self, phase: Phase) {
        self.0.iter().for_each(|it| it.enter(phase));
    }

    /// Reports `event`.
    pub fn report(&self, event: RequestEvent) {
        if let Some(observer) = &self.0 {
            observer.report(event);
        }
    }
}

impl InferenceRequest {
    /// Reports a call of `backend` to the request's observer. `outcome` is `ok` or the class of `error`.
    pub fn record_attempt(&self, backend: &str, outcome: &str, error: Option<&dyn fmt::Display>) {
        self.observer.report(RequestEvent::Attempt(RecordedAttempt {
            backend: backend.to_owned(),
            model: self.model.clone(),
            outcome: outcome.to_owned(),
            error: error.map(|it| self.without_quotations(&it.to_string())),
        }));
    }

    /// Shortens an error message to 600 bytes, and replaces with `...` each run of 16 characters or more that it shares with
    /// the conversation. Servers quote the input that they reject.
    pub fn without_quotations(&self, message: &str) -> String {
        // Twice, since a server's JSON may hold that of the request.
        let message =
            unescape(&unescape(&message[..message.floor_char_boundary(16 * MESSAGE_BYTES_MAX)]));
        let message = &message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)];
        let windows = || {
            let boundaries = || message.char_indices().map(|it| it.0).chain([message.len()]);
            boundaries().zip(boundaries().skip(QUOTE_CHARS_MIN)).map(|(start, end)| start..end)
        };
        let Ok(searcher) = aho_corasick::AhoCorasick::new(windows().map(|it| &message[it])) else {
            return String::new();
        };
        let mut is_found = vec![false; searcher.patterns_len()];
        let descriptions =
            self.tools.iter().flat_map(|it| &it.tools).filter_map(|it| it.description.as_deref());
        for text in self.texts().chain(descriptions) {
            // Source code and arguments have escapes of their own.
            let text = &unescape(&unescape(text));
            searcher
                .find_overlapping_iter(text)
                .for_each(|it| is_found[it.pattern().as_usize()] = true);
        }
        let (mut kept, mut end) = (String::new(), 0);
        for (quoted, _) in windows().zip(is_found).filter(|it| it.1) {
            if quoted.start > end || end == 0 {
                kept.extend([&message[end..quoted.start], "..."]);
            }
            end = quoted.end;
        }
        kept + &message[end..]
    }
}

/// Resolves the escapes of JSON and Python strings in `text`. A backslash that begins none stays.
fn unescape(mut text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    while let Some((before, rest)) = text.split_once('\\') {
        plain.push_str(before);
        let unit =
            |at: usize| u16::from_str_radix(rest.get(at..)?.strip_prefix('u')?.get(..4)?, 16).ok();
        let second = unit(6).filter(|_| rest.get(5..6) == Some("\\"));
        let decoded =
            unit(0).and_then(|it| char::decode_utf16([it].into_iter().chain(second)).next()?.ok());
        let (ch, length) = match (decoded, rest.bytes().next()) {
            (Some(ch), _) => (ch, 6 * ch.len_utf16() - 1),
            (_, Some(b'n')) => ('\n', 1),
            (_, Some(b'r')) => ('\r', 1),
            (_, Some(b't')) => ('\t', 1),
            (_, Some(byte @ (b'"' | b'\'' | b'/' | b'\\'))) => (char::from(byte), 1),
            _ => ('\\', 0),
        };
        plain.push(ch);
        text = &rest[length..];
    }
    plain + text
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::inference::request::{RawInferenceRequest, RequestLimits};
    use crate::inference::task::Task;

    proptest! {
        #[test]
        fn an_error_keeps_its_own_words_and_none_of_the_prompt(
            prompt in "[a-z\n\u{e9}\u{5b57}\u{1f600}]{40,90}", start in 0..20_usize, length in 16..20_usize,
        ) {
            let quoted: String = prompt.chars().skip(start).take(length).collect();
            let raw = RawInferenceRequest { task: Task::from_prompt(prompt), ..Default::default() };
            let request = raw.validate(&RequestLimits::default())?;
            prop_assert_eq!(request.without_quotations(&format!("BAD '{quoted}' HERE")), "BAD '...' HERE");
            prop_assert_eq!(request.without_quotations(&quoted), "...");
            let escaped: String = quoted.encode_utf16().map(|it| format!("\\u{it:04x}")).collect();
            prop_assert_eq!(request.without_quotations(&escaped), "...");
            prop_assert_eq!(request.without_quotations(&serde_json::to_string(&quoted)?), "\"...\"");
            prop_assert_eq!(request.without_quotations("CUDA: OUT OF MEMORY"), "CUDA: OUT OF MEMORY");
        }
    }
}
