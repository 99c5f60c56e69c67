//! Session affinity: tracks which backend served a conversation last, so that the next turn hits its prompt cache.

use std::collections::{HashMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::inference::InferenceRequest;
use crate::inference::conversation::ChatMessage;

/// Maximum number of conversations tracked for session affinity. Tracking more would not help, because the backends'
/// prompt caches hold fewer conversations.
const CONVERSATIONS_MAX: usize = 4096;

/// Hash of the start of a conversation, which is the same for every request in that conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ConversationPrefixHash(u64);

impl ConversationPrefixHash {
    /// Hashes the system prompt, the tool names and the first message.
    pub fn from_request(request: &InferenceRequest) -> Self {
        let first = request.task.history().first().map_or(request.task.prompt(), ChatMessage::text);
        let tools: Vec<_> =
            request.tools.iter().flat_map(|it| &it.tools).map(|it| &it.name).collect();
        let mut hasher = DefaultHasher::new();
        (request.task.system(), tools, first).hash(&mut hasher);
        Self(hasher.finish())
    }
}

/// Map from conversation to its last backend, with first-in, first-out eviction.
#[derive(Debug, Default)]
pub struct SessionAffinity {
    backends: HashMap<ConversationPrefixHash, usize>,
    order: VecDeque<ConversationPrefixHash>,
}

impl SessionAffinity {
    /// Records that the backend at `backend_index` served the conversation.
    pub fn record(&mut self, key: ConversationPrefixHash, backend_index: usize) {
        if self.backends.insert(key, backend_index).is_some() {
            return;
        }
        self.order.push_back(key);
        if self.order.len() > CONVERSATIONS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.backends.remove(&oldest);
        }
    }

    /// Index of the backend that served a conversation last.
    pub fn last_backend(&self, key: ConversationPrefixHash) -> Option<usize> {
        self.backends.get(&key).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inference::request::{RawInferenceRequest, RequestLimits};

    fn chat_request(texts: &[&str]) -> InferenceRequest {
        let messages = texts.iter().enumerate().map(|(index, text)| match index % 2 {
            0 => ChatMessage::user(*text),
            _ => ChatMessage::assistant(*text),
        });
        let raw = RawInferenceRequest::from_messages(messages.collect()).unwrap();
        raw.validate(&RequestLimits::default()).unwrap()
    }

    #[test]
    fn later_turns_map_to_the_same_backend() {
        let mut affinity = SessionAffinity::default();
        let first = chat_request(&["why?"]);
        affinity.record(ConversationPrefixHash::from_request(&first), 2);
        let last_backend = |texts: &[&str]| {
            affinity.last_backend(ConversationPrefixHash::from_request(&chat_request(texts)))
        };
        assert_eq!(last_backend(&["why?", "so", "and then?"]), Some(2));
        assert_eq!(last_backend(&["what?", "so", "and then?"]), None);
    }

    #[test]
    fn the_oldest_conversation_is_evicted() {
        let mut affinity = SessionAffinity::default();
        for number in 0..=CONVERSATIONS_MAX {
            affinity.record(
                ConversationPrefixHash::from_request(&chat_request(&[&number.to_string()])),
                0,
            );
        }
        let last_backend = |texts: &[&str]| {
            affinity.last_backend(ConversationPrefixHash::from_request(&chat_request(texts)))
        };
        assert_eq!(
            (last_backend(&["0", "a", "b"]), last_backend(&["1", "a", "b"])),
            (None, Some(0))
        );
        assert_eq!(affinity.backends.len(), affinity.order.len());
    }
}
