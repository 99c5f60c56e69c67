//! Fingerprints of a chat's turns: which earlier turn a request continues, and why it missed the prompt cache.

use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher};

use bizra_proof::json::to_canonical_bytes;
use serde::{Deserialize, Serialize};

use crate::inference::conversation::{ChatMessage, Role};
use crate::inference::tools::ToolCall;
use crate::inference::{GenerationResult, InferenceRequest, Tier};

/// Number of leading messages among which a change is located.
const LOCATED_MESSAGES_MAX: usize = 256;

/// Number of a request's last answers by which its conversation is looked up. aider appends answers of its own.
const ANSWERS_MAX: usize = 3;

/// Reason why a turn did not reuse the prompt cache of the turn before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheMiss {
    /// Another model answered.
    OtherModel,
    /// Another backend answered.
    OtherBackend,
    /// The tool definitions differ, or their order.
    ToolsChanged,
    /// The message with this number, counted from 1, is the first that differs. It now has this role.
    MessageChanged(usize, Role),
    /// A message differs, beyond those whose hashes are kept.
    LateMessageChanged,
    /// The node's own engine no longer had the prompt.
    Evicted,
    /// A server did not reuse the prompt.
    NotReused,
    /// The node has restarted since, and cannot compare the prompts.
    Restart,
}

impl CacheMiss {
    /// Returns the label in metrics.
    pub const fn label(self) -> &'static str {
        match self {
            Self::OtherModel => "other_model",
            Self::OtherBackend => "other_backend",
            Self::ToolsChanged => "tools_changed",
            Self::MessageChanged(..) | Self::LateMessageChanged => "message_changed",
            Self::Evicted => "evicted",
            Self::NotReused => "not_reused",
            Self::Restart => "restart",
        }
    }
}

impl fmt::Display for CacheMiss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherModel => f.write_str("another model answered the last turn"),
            Self::OtherBackend => f.write_str("another backend answered the last turn"),
            Self::ToolsChanged => f.write_str("the tool definitions changed"),
            Self::MessageChanged(number, role) => {
                write!(f, "message {number} ({}) changed", role.as_str())
            }
            Self::LateMessageChanged => {
                write!(f, "a message after the first {LOCATED_MESSAGES_MAX} changed")
            }
            Self::Evicted => f.write_str("evicted"),
            Self::NotReused => f.write_str("evicted or not cached by the server"),
            Self::Restart => f.write_str("the node has restarted since the last turn"),
        }
    }
}

/// Hashes by which a later request finds a turn, the most specific first. They cover the conversation's opening, the
/// turn's question and its answer, and then each two of these: clients drop old messages, and edit the others.
pub(super) type TurnKeys = [u64; 4];

/// Returns a hash that is the same in every version, since it is stored.
pub(super) fn stable_hash<'p>(parts: impl IntoIterator<Item = &'p [u8]>) -> u64 {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    u64::from_le_bytes(hasher.finalize().as_bytes().first_chunk().copied().unwrap_or_default())
}

fn message_hash(owner: &str, text: &str, calls: &[ToolCall]) -> u64 {
    // Without the ids, which some clients drop, and without the layout of the JSON, which most change.
    let arguments = |it: &ToolCall| to_canonical_bytes(&it.arguments_object()).unwrap_or_default();
    let arguments: Vec<_> = calls.iter().map(arguments).collect();
    let calls = calls.iter().zip(&arguments).flat_map(|(it, json)| [it.name.as_bytes(), json]);
    stable_hash([owner.as_bytes(), text.trim().as_bytes()].into_iter().chain(calls))
}

fn turn_keys(opening: u64, question: u64, answer: u64) -> TurnKeys {
    // Rotated, since the first question is also the opening.
    let (question, answer) = (question.rotate_left(21), answer.rotate_left(42));
    [opening ^ question ^ answer, opening ^ answer, question ^ answer, opening ^ question]
}

/// Hashes of a chat request, kept until it has ended.
#[derive(Clone, Debug, Default)]
pub struct PromptFingerprint {
    opening: u64,
    question: u64,
    /// Keys of the turns that the request may continue, the likeliest first.
    pub(super) previous_keys: Vec<u64>,
    tools: u64,
    /// For each message, its role and the hash of all messages up to it.
    prefixes: Vec<(Role, u32)>,
}

impl PromptFingerprint {
    /// Hashes `request`. `owner` is the storage id of its account, so that no two accounts have a key in common.
    pub fn new(owner: &str, request: &InferenceRequest) -> Self {
        let messages = request.task.chat_messages();
        let hash_at = |index: Option<usize>| {
            let message = index.map(|it| &messages[it]);
            message.map_or(0, |it| message_hash(owner, it.text(), it.tool_calls()))
        };
        let is_question = |it: &ChatMessage| matches!(it.role(), Role::User | Role::Tool);
        let question_before = |end: usize| messages[..end].iter().rposition(is_question);
        let (first, last) =
            (messages.iter().position(is_question), question_before(messages.len()));
        let opening = hash_at(first);
        let earlier = messages[..last.unwrap_or(0)].iter().enumerate().rev();
        let answers = earlier.filter(|(_, it)| it.role() == Role::Assistant).take(ANSWERS_MAX);
        let previous_keys = answers.enumerate().flat_map(|(age, (at, _))| {
            let keys = turn_keys(opening, hash_at(question_before(at)), hash_at(Some(at)));
            // Without the answer, an earlier turn would match too many conversations.
            keys.into_iter().take(if age == 0 { 4 } else { 3 })
        });
        let previous_keys = previous_keys.collect();

        // These hashes read the whole prompt on every turn, and are never stored.
        let state = foldhash::quality::FixedState::default();
        let mut hasher = state.build_hasher();
        for tool in request.tools.iter().flat_map(|it| &it.tools) {
            (&tool.name, &tool.description, &tool.parameters).hash(&mut hasher);
        }
        let tools = hasher.finish();
        let mut hasher = state.build_hasher();
        let prefixes = messages.iter().map(|message| {
            message.role().as_str().hash(&mut hasher);
            message.texts().for_each(|it| it.hash(&mut hasher));
            message.images().iter().for_each(|it| it.hash(&mut hasher));
            (message.role(), hasher.finish() as u32)
        });
        let question = if last == first { opening } else { hash_at(last) };
        Self { opening, question, previous_keys, tools, prefixes: prefixes.collect() }
    }

    /// Returns a hash that a retry of the request has too, but not the request with a further message.
    pub(super) fn retry_key(&self) -> u64 {
        self.question.wrapping_add(self.prefixes.len() as u64)
    }

    /// Whether a user's message follows the last answer and its tool results.
    pub(super) fn ends_with_user_message(&self) -> bool {
        self.prefixes.iter().rfind(|it| it.0 != Role::System).is_some_and(|it| it.0 == Role::User)
    }

    /// Returns the turn that this prompt makes with its `answer`, from the backend of that name. `None` is an answer that
    /// broke off.
    pub(super) fn to_turn(&self, owner: &str, answer: Option<(&GenerationResult, &str)>) -> Turn {
        let answer_hash = answer.map_or(0, |(it, _)| message_hash(owner, &it.text, &it.tool_calls));
        let hashes = self.prefixes.iter().take(LOCATED_MESSAGES_MAX).map(|it| it.1);
        let mut keys = turn_keys(self.opening, self.question, answer_hash);
        // An opening alone would match every chat that begins alike.
        if self.question == self.opening {
            keys[3] = keys[0];
        }
        Turn {
            keys,
            model: answer.map(|it| it.0.model.clone()).unwrap_or_default(),
            backend: answer.map(|it| it.1.to_owned()).unwrap_or_default(),
            prompt_tokens: answer.map_or(0, |it| it.0.prompt_tokens),
            is_continued: false,
            hashes: self.prefixes.last().map(|last| PromptHashes {
                tools: self.tools,
                leading: hashes.collect(),
                whole: (self.prefixes.len(), last.1),
            }),
        }
    }

    /// Returns why `answer` did not reuse the prompt of `previous`; `None` if it did, or if nothing shows that it did not.
    pub(super) fn cache_miss(
        &self,
        previous: &Turn,
        (answer, backend): (&GenerationResult, &str),
        tier: Tier,
    ) -> Option<CacheMiss> {
        // Chat templates render the end of a prompt differently once it has an answer.
        let is_below = |percent: usize| {
            answer.cached_tokens.map(|it| 100 * it < percent * previous.prompt_tokens)
        };
        if previous.prompt_tokens == 0 || is_below(90) == Some(false) {
            return None;
        }
        if previous.model != answer.model {
            return Some(CacheMiss::OtherModel);
        }
        if previous.backend != backend {
            return Some(CacheMiss::OtherBackend);
        }
        let is_lost = is_below(50) == Some(true);
        let Some(hashes) = &previous.hashes else { return is_lost.then_some(CacheMiss::Restart) };
        let changed =
            self.prefixes.iter().zip(&hashes.leading).position(|(new, old)| new.1 != *old);
        let (count, whole) = hashes.whole;
        match changed {
            _ if hashes.tools != self.tools => Some(CacheMiss::ToolsChanged),
            Some(index) => Some(CacheMiss::MessageChanged(index + 1, self.prefixes[index].0)),
            None if self.prefixes.get(count - 1).is_none_or(|it| it.1 != whole) => {
                (count > LOCATED_MESSAGES_MAX).then_some(CacheMiss::LateMessageChanged)
            }
            None if tier == Tier::Edge => is_lost.then_some(CacheMiss::Evicted),
            None => is_lost.then_some(CacheMiss::NotReused),
        }
    }
}

/// A turn that has ended.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Turn {
    pub(super) keys: TurnKeys,
    model: String,
    backend: String,
    /// 0 if the answer broke off.
    prompt_tokens: usize,
    /// Whether a later turn follows it.
    pub(super) is_continued: bool,
    #[serde(skip)]
    hashes: Option<PromptHashes>,
}

#[derive(Clone, Debug)]
struct PromptHashes {
    tools: u64,
    /// The first of [`PromptFingerprint::prefixes`].
    leading: Vec<u32>,
    /// The number of messages, at least 1, and the hash of all.
    whole: (usize, u32),
}
