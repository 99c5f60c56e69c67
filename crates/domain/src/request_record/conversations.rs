//! Requests grouped by conversation: totals, limits, and the decision whether a further turn may run.

use std::collections::{BTreeSet, HashMap, VecDeque};

use lru::LruCache;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::repetition::LoopPolicy;
use super::turn::{CacheMiss, PromptFingerprint, Turn, stable_hash};
use super::{RequestRecord, RequestState};
use crate::inference::{GenerationResult, Tier};
use crate::ledger::Usd;

/// Maximum number of conversations that have gone on, are limited, or were stuck. Each takes up to 10 kB.
const ESTABLISHED_MAX: usize = 4096;

/// Maximum number of other conversations. They are apart, so that a batch of single prompts displaces no agent's.
const OPENINGS_MAX: usize = 2048;

/// Number of a conversation's latest turns that a request can continue. Subagents and regenerated answers branch off.
const TURNS_MAX: usize = 8;

/// Time for which a request that the node has ended is refused if it comes again, in milliseconds. Claude Code retries
/// every error within a stream.
const RETRY_REFUSAL_MS: u64 = 10_000;

/// Maximum number of such requests.
const RETRY_REFUSALS_MAX: usize = 256;

/// Limits that an account or its key puts on each of its conversations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConversationRules {
    /// Reaction to a loop.
    pub on_loop: LoopPolicy,
    /// Limit on prompt and completion tokens.
    pub tokens_max: Option<u64>,
    /// Limit on the cost at providers.
    pub usd_max: Option<Usd>,
}

/// Returns the lower of two limits, where `None` is no limit.
pub(crate) fn lower_limit<T: Ord>(first: Option<T>, second: Option<T>) -> Option<T> {
    first.into_iter().chain(second).min()
}

/// Totals and limits of the requests of one conversation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = RequestConversation)]
pub struct ConversationSummary {
    /// The `conversation` of its requests: 16 hex digits.
    pub id: String,
    /// Name of the account.
    pub account: String,
    /// Client program of the latest turn.
    pub client: Option<String>,
    /// Model of the latest answer.
    pub model: Option<String>,
    /// Start of the first turn, in Unix milliseconds.
    pub started_ms: i64,
    /// Start of the latest request, in Unix milliseconds.
    pub updated_ms: i64,
    /// Number of requests that a backend has worked on.
    pub turns: u64,
    /// Prompt tokens of all turns, including cached ones.
    pub prompt_tokens: u64,
    /// Those of them that came from the prompt cache; null if no turn reported any count.
    pub cached_tokens: Option<u64>,
    /// Generated tokens.
    pub completion_tokens: u64,
    /// Cost at providers, in billionths of a US dollar.
    pub cost_nanousd: u64,
    /// Whether a provider answered whose price is unknown.
    pub is_cost_incomplete: bool,
    /// Whether further turns are refused.
    pub is_stopped: bool,
    /// Tokens after which further turns are refused, besides the account's limit.
    pub tokens_max: Option<u64>,
    /// Cost in US dollars after which further turns are refused, besides the account's limit.
    #[schema(value_type = Option<f64>)]
    pub usd_max: Option<Usd>,
    /// Whether the node's owner has stopped or limited it, so that its account cannot undo that.
    pub is_set_by_owner: bool,
    /// The latest loop or repetition.
    pub repetition: Option<String>,
    /// Time of that, in Unix milliseconds.
    pub repetition_ms: Option<i64>,
}

impl ConversationSummary {
    /// Adds up the records of one conversation, oldest first. It has no limits. Returns `None` if there is no record.
    pub fn from_records<'r>(records: impl Iterator<Item = &'r RequestRecord>) -> Option<Self> {
        records.fold(None, |summary, record| {
            let mut summary = summary.unwrap_or_else(|| Self {
                id: record.conversation.clone().unwrap_or_default(),
                account: record.account.clone(),
                started_ms: record.started_ms,
                ..Self::default()
            });
            (summary.client, summary.updated_ms) = (record.client.clone(), record.started_ms);
            summary.add_cost(record);
            if !record.attempts.is_empty() {
                summary.add_turn(record);
            }
            Some(summary)
        })
    }

    /// Returns the summary with the stop and limits of `change`.
    #[must_use]
    pub fn with_change(self, change: ConversationChange) -> Self {
        Self {
            is_stopped: change.is_stopped.unwrap_or(self.is_stopped),
            tokens_max: change.tokens_max.unwrap_or(self.tokens_max),
            usd_max: change.usd_max.unwrap_or(self.usd_max),
            ..self
        }
    }

    fn add_cost(&mut self, record: &RequestRecord) {
        self.cost_nanousd = self.cost_nanousd.saturating_add(record.cost_nanousd.unwrap_or(0));
        self.is_cost_incomplete |= record.is_cost_incomplete;
    }

    fn add_turn(&mut self, record: &RequestRecord) {
        self.turns += 1;
        let add = |total: u64, tokens: usize| total.saturating_add(tokens as u64);
        self.prompt_tokens = add(self.prompt_tokens, record.prompt_tokens);
        self.completion_tokens = add(self.completion_tokens, record.completion_tokens);
        if let Some(cached) = record.cached_tokens {
            self.cached_tokens = Some(add(self.cached_tokens.unwrap_or(0), cached));
        }
        self.model.clone_from(&record.model);
    }

    fn is_limited(&self) -> bool {
        self.is_stopped || self.tokens_max.is_some() || self.usd_max.is_some()
    }

    /// Checks that a further turn may run.
    ///
    /// # Errors
    /// The reason why not, and the remedy.
    fn check_limits(&self, rules: &ConversationRules) -> Result<(), String> {
        let tokens = self.prompt_tokens.saturating_add(self.completion_tokens);
        let tokens_max = lower_limit(self.tokens_max, rules.tokens_max);
        let reason = match lower_limit(self.usd_max, rules.usd_max) {
            _ if self.is_stopped => "was stopped".to_owned(),
            _ if let Some(limit) = tokens_max.filter(|it| tokens >= *it) => {
                format!("has used {tokens} tokens, and its limit is {limit}")
            }
            // A limit of 0 does not refuse turns that are free.
            Some(limit) if self.cost_nanousd >= limit.0.max(1) => {
                format!("has cost {}, and its limit is {limit}", Usd(self.cost_nanousd))
            }
            Some(_) if self.is_cost_incomplete => {
                "has a limit in money, and used a model whose price is unknown".to_owned()
            }
            _ => return Ok(()),
        };
        Err(format!(
            "this conversation {reason}. Start a new one, or see: bizra requests --conversations --conversation {}",
            self.id
        ))
    }
}

/// A change to a conversation. `None` keeps a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConversationChange {
    /// Whether further turns are refused.
    pub is_stopped: Option<bool>,
    /// The new limit in tokens, or none.
    pub tokens_max: Option<Option<u64>>,
    /// The new limit in money, or none.
    pub usd_max: Option<Option<Usd>>,
}

/// Reason why a conversation was not changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeError {
    /// The caller has no such conversation.
    Unknown,
    /// The node's owner has stopped or limited it.
    SetByOwner,
}

/// A conversation as it is stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TrackedConversation {
    owner: String,
    summary: ConversationSummary,
    /// Whether its client names it, so that it is never found by its messages.
    is_named: bool,
    /// Oldest first.
    turns: VecDeque<Turn>,
    /// Number of turns before the one with which it moved to another model because of a loop.
    moved_after: Option<u64>,
    /// See [`OpenTurn::left_models`].
    left_models: Vec<String>,
    /// The [`PromptFingerprint::retry_key`] of the last request, if that was refused because of a loop.
    refused_prompt: Option<u64>,
}

/// A turn that has begun.
#[derive(Debug)]
pub struct OpenTurn {
    id: u64,
    prompt: PromptFingerprint,
    previous: Option<Turn>,
    rules: ConversationRules,
    /// Hash of the model, the session and the [`PromptFingerprint::retry_key`].
    request_key: u64,
    /// Number of rounds that the conversation's present model is to blame for.
    pub rounds_max: usize,
    /// The reaction to the loop that it is in, if any.
    pub reaction: Option<LoopPolicy>,
    /// Models of fallback chains that the conversation has left because of a loop.
    pub left_models: Vec<String>,
}

/// The recent conversations of all accounts.
#[derive(Debug)]
pub struct Conversations {
    /// These are stored.
    established: LruCache<u64, TrackedConversation>,
    openings: LruCache<u64, TrackedConversation>,
    ids_by_turn_key: HashMap<u64, u64>,
    /// The established ones that have changed or left since [`Self::changes`].
    changed: BTreeSet<u64>,
    /// Those from before, whose write may still fail.
    storing: BTreeSet<u64>,
    /// The [`OpenTurn::request_key`], the time and the reason of the last requests that the node has ended.
    retry_refusals: VecDeque<(u64, i64, &'static str)>,
}

impl Default for Conversations {
    fn default() -> Self {
        Self {
            established: LruCache::unbounded(),
            openings: LruCache::unbounded(),
            ids_by_turn_key: HashMap::new(),
            changed: BTreeSet::new(),
            storing: BTreeSet::new(),
            retry_refusals: VecDeque::new(),
        }
    }
}

fn parse_id(id: &str) -> Option<u64> {
    u64::from_str_radix(id, 16).ok().filter(|_| id.len() == 16)
}

impl Conversations {
    /// Adds the conversations of an earlier process.
    pub fn load(&mut self, mut stored: Vec<TrackedConversation>) {
        stored.sort_by_key(|it| it.summary.updated_ms);
        for conversation in stored {
            let Some(id) = parse_id(&conversation.summary.id) else { continue };
            let turns = conversation.turns.iter().filter(|_| !conversation.is_named);
            self.ids_by_turn_key.extend(turns.flat_map(|it| it.keys).map(|key| (key, id)));
            self.established.put(id, conversation);
        }
    }

    /// Finds or creates the conversation of a request, and writes its id into `record`. It is the one that the client
    /// names as `session`, or else the one with the turn that `prompt` continues, or else a new one with `random_id`.
    /// Also returns the reason why the turn may not run, if there is one.
    pub fn begin_turn(
        &mut self,
        owner: &str,
        session: Option<&str>,
        prompt: PromptFingerprint,
        rules: ConversationRules,
        random_id: u64,
        record: &mut RequestRecord,
    ) -> (OpenTurn, Option<String>) {
        let keys = || prompt.previous_keys.iter().copied();
        let id = match session {
            Some(session) => stable_hash([owner.as_bytes(), session.as_bytes()]),
            None => {
                keys().find_map(|it| self.ids_by_turn_key.get(&it).copied()).unwrap_or(random_id)
            }
        };
        record.conversation = Some(format!("{id:016x}"));
        if self.openings.contains(&id) {
            self.establish(id);
        } else if self.openings.len() >= OPENINGS_MAX
            && let Some(oldest) = self.openings.peek_lru().map(|it| *it.0)
        {
            self.remove(oldest);
        }
        let tier =
            if self.established.contains(&id) { &mut self.established } else { &mut self.openings };
        let conversation = tier.get_or_insert_mut(id, || TrackedConversation {
            owner: owner.to_owned(),
            summary: ConversationSummary {
                id: format!("{id:016x}"),
                account: record.account.clone(),
                started_ms: record.started_ms,
                ..ConversationSummary::default()
            },
            is_named: session.is_some(),
            turns: VecDeque::new(),
            moved_after: None,
            left_models: Vec::new(),
            refused_prompt: None,
        });
        let TrackedConversation {
            summary, turns, moved_after, refused_prompt, left_models, ..
        } = conversation;
        summary.updated_ms = record.started_ms;
        summary.client.clone_from(&record.client);
        let previous = keys().find_map(|key| turns.iter().rfind(|it| it.keys.contains(&key)));
        let rounds_max = match refused_prompt {
            // Somebody has stepped in, and gets an answer.
            Some(refused) if *refused != prompt.retry_key() && prompt.ends_with_user_message() => 0,
            _ => moved_after.map_or(usize::MAX, |it| summary.turns.saturating_sub(it) as usize),
        };
        let previous = previous.cloned();
        let names = [record.model.as_deref(), session].map(|it| it.unwrap_or_default().as_bytes());
        let request_key = prompt.retry_key() ^ stable_hash(names);
        self.retry_refusals.retain(|it| record.started_ms.abs_diff(it.1) < RETRY_REFUSAL_MS);
        let refusal = summary.check_limits(&rules).err().or_else(|| {
            let (.., reason) = self.retry_refusals.iter().find(|it| it.0 == request_key)?;
            Some(format!("{reason}. Change the request, or send it again in a few seconds"))
        });
        (
            OpenTurn {
                id,
                prompt,
                previous,
                rules,
                request_key,
                rounds_max,
                reaction: None,
                left_models: left_models.clone(),
            },
            refusal,
        )
    }

    /// Refuses the request of `turn`, which the node has ended for `reason`, if it comes again within ten seconds.
    pub fn refuse_retry(&mut self, turn: &OpenTurn, reason: &'static str, now_ms: i64) {
        self.retry_refusals.truncate(RETRY_REFUSALS_MAX - 1);
        self.retry_refusals.push_front((turn.request_key, now_ms, reason));
    }

    /// Adds an ended request to its conversation, and returns why it missed the prompt cache, if it did.
    pub fn end_turn(
        &mut self,
        turn: &OpenTurn,
        record: &RequestRecord,
        answer: Option<(&GenerationResult, Tier)>,
        now_ms: i64,
    ) -> Option<CacheMiss> {
        let id = turn.id;
        if record.repetition.is_some() {
            self.establish(id);
        }
        self.changed.extend(self.established.contains(&id).then_some(id));
        let conversation = self.established.peek_mut(&id).or(self.openings.peek_mut(&id))?;
        let TrackedConversation {
            owner,
            summary,
            is_named,
            turns,
            moved_after,
            refused_prompt,
            left_models,
        } = conversation;
        if record.repetition.is_some() {
            (summary.repetition, summary.repetition_ms) = (record.repetition.clone(), Some(now_ms));
        }
        summary.add_cost(record);
        if turn.reaction > Some(LoopPolicy::Report) || answer.is_some() {
            *refused_prompt = answer.is_none().then(|| turn.prompt.retry_key());
        }
        // As in the ledger, a request that fails without output is free.
        let was_cut_off = record.state == RequestState::Cancelled
            || record.repetition.is_some()
            || record.completion_tokens > 0;
        if answer.is_none() && (!was_cut_off || record.attempts.is_empty()) {
            return None;
        }
        if turn.reaction == Some(LoopPolicy::NextModel) && answer.is_some() {
            *moved_after = Some(summary.turns);
            left_models.clone_from(&turn.left_models);
        }
        summary.add_turn(record);

        let backend = record.attempts.last().map_or("", |it| &it.backend);
        let ended = turn.prompt.to_turn(owner, answer.map(|it| (it.0, backend)));
        turns.retain(|it| it.keys != ended.keys);
        if !*is_named {
            self.ids_by_turn_key.extend(ended.keys.map(|key| (key, id)));
        }
        let is_previous = |it: &&mut Turn| {
            turn.previous.as_ref().is_some_and(|previous| previous.keys == it.keys)
        };
        turns.iter_mut().filter(is_previous).for_each(|it| it.is_continued = true);
        turns.push_back(ended);
        // An agent's last turn stays while its subagents take many.
        if turns.len() > TURNS_MAX
            && let Some(oldest) =
                turns.remove(turns.iter().position(|it| it.is_continued).unwrap_or(0))
        {
            let unused =
                oldest.keys.into_iter().filter(|key| turns.iter().all(|it| !it.keys.contains(key)));
            forget_keys(&mut self.ids_by_turn_key, unused, id);
        }
        // A restart must not lift a limit that the first turn has reached.
        if summary.check_limits(&turn.rules).is_err() {
            self.establish(id);
            self.changed.insert(id);
        }
        let (answer, tier) = answer?;
        turn.prompt.cache_miss(turn.previous.as_ref()?, (answer, backend), tier)
    }

    /// Keeps a conversation longer, and across restarts. If there are too many, the account with the most loses its oldest,
    /// and those that are stopped or limited last.
    fn establish(&mut self, id: u64) {
        let Some(conversation) = self.openings.pop(&id) else { return };
        if self.established.len() >= ESTABLISHED_MAX {
            let mut accounts = HashMap::<&str, (usize, bool, u64)>::new();
            for (id, it) in &self.established {
                let (count, is_unlimited, oldest) = accounts.entry(&it.owner).or_default();
                *count += 1;
                if !*is_unlimited || !it.summary.is_limited() {
                    (*is_unlimited, *oldest) = (!it.summary.is_limited(), *id);
                }
            }
            accounts.into_values().max().into_iter().for_each(|(.., oldest)| self.remove(oldest));
        }
        self.established.put(id, conversation);
    }

    fn remove(&mut self, id: u64) {
        let established = self.established.pop(&id).inspect(|_| _ = self.changed.insert(id));
        let turns = established.or(self.openings.pop(&id)).into_iter().flat_map(|it| it.turns);
        forget_keys(&mut self.ids_by_turn_key, turns.flat_map(|it| it.keys), id);
    }

    /// Removes the conversations for which `is_selected` is true, given the storage id of the account and the summary.
    pub fn remove_where(&mut self, is_selected: impl Fn(&str, &ConversationSummary) -> bool) {
        let all = self.established.iter().chain(&self.openings);
        let selected = all.filter(|(_, it)| is_selected(&it.owner, &it.summary));
        selected.map(|it| *it.0).collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
    }

    /// Iterates over the conversations that have gone on, are limited or were stuck, the latest first, each with the
    /// storage id of its account. With an `id`, over that conversation alone.
    pub fn list(&self, id: Option<&str>) -> impl Iterator<Item = (&str, &ConversationSummary)> {
        let named = id.and_then(parse_id);
        let named = named.and_then(|it| self.established.peek(&it).or(self.openings.peek(&it)));
        let all =
            self.established.iter().map(|it| it.1).take(if id.is_some() { 0 } else { usize::MAX });
        named.into_iter().chain(all).map(|it| (&*it.owner, &it.summary))
    }

    /// Applies `change` for the account with the storage id `caller`, or for the node's owner.
    ///
    /// # Errors
    /// [`ChangeError`].
    pub fn change(
        &mut self,
        id: &str,
        caller: Option<&str>,
        change: ConversationChange,
    ) -> Result<ConversationSummary, ChangeError> {
        if self.list(Some(id)).all(|(owner, _)| caller.is_some_and(|it| it != owner)) {
            return Err(ChangeError::Unknown);
        }
        let id = parse_id(id).ok_or(ChangeError::Unknown)?;
        self.establish(id);
        let summary = &mut self.established.get_mut(&id).ok_or(ChangeError::Unknown)?.summary;
        let only_stop = ConversationChange { is_stopped: Some(true), ..Default::default() };
        if summary.is_set_by_owner && caller.is_some() && change != only_stop {
            return Err(ChangeError::SetByOwner);
        }
        *summary = std::mem::take(summary).with_change(change);
        if caller.is_none() {
            summary.is_set_by_owner = summary.is_limited();
        }
        self.changed.insert(id);
        Ok(summary.clone())
    }

    /// Whether anything has to be stored.
    pub fn has_changes(&self) -> bool {
        !self.changed.is_empty() || !self.storing.is_empty()
    }

    /// Returns what has to be stored, by id; `None` is one to delete.
    pub fn changes(&mut self) -> Vec<(u64, Option<TrackedConversation>)> {
        self.storing.append(&mut self.changed);
        self.storing.iter().map(|id| (*id, self.established.peek(id).cloned())).collect()
    }

    /// Records that the last [`Self::changes`] are on disk.
    pub fn mark_stored(&mut self) {
        self.storing.clear();
    }
}

/// Removes those of `keys` that still lead to the conversation `id`.
fn forget_keys(ids: &mut HashMap<u64, u64>, keys: impl Iterator<Item = u64>, id: u64) {
    for key in keys {
        if ids.get(&key) == Some(&id) {
            ids.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::inference::conversation::{ChatMessage, Role};
    use crate::inference::request::{RawInferenceRequest, RequestLimits};

    #[derive(Default)]
    struct Node {
        conversations: Conversations,
        requests: u64,
    }

    impl Node {
        /// Answers `messages` without any cached token, and returns the conversation's id and the reason.
        fn answer(
            &mut self,
            owner: &str,
            messages: &mut Vec<ChatMessage>,
        ) -> (String, Option<CacheMiss>) {
            let raw = RawInferenceRequest::from_messages(messages.clone()).unwrap();
            let prompt =
                PromptFingerprint::new(owner, &raw.validate(&RequestLimits::default()).unwrap());
            let mut record = RequestRecord::default();
            self.requests += 1;
            let (turn, _) = self.conversations.begin_turn(
                owner,
                None,
                prompt,
                Default::default(),
                self.requests,
                &mut record,
            );
            let text = format!("answer {}", self.requests);
            messages.extend([ChatMessage::assistant(&text), ChatMessage::user(format!("{text}?"))]);
            let answer = GenerationResult {
                text,
                prompt_tokens: 99,
                cached_tokens: Some(0),
                ..Default::default()
            };
            let miss = self.conversations.end_turn(&turn, &record, Some((&answer, Tier::Edge)), 0);
            (record.conversation.unwrap(), miss)
        }
    }

    fn opening() -> Vec<ChatMessage> {
        vec![ChatMessage::system("Be brief."), ChatMessage::user("Hello")]
    }

    proptest! {
        #[test]
        fn an_edit_is_located_and_keeps_the_conversation(turns in 2..12_usize, edited: prop::sample::Index) {
            let (mut node, mut messages, mut other) = (Node::default(), opening(), opening());
            let (id, _) = node.answer("ann", &mut messages);
            for _ in 1..turns {
                prop_assert_ne!(&node.answer("ann", &mut other).0, &id);
                prop_assert_eq!(node.answer("ann", &mut messages), (id.clone(), Some(CacheMiss::Evicted)));
            }
            prop_assert_ne!(&node.answer("bob", &mut messages.clone()).0, &id);
            let index = edited.index(messages.len() - 2);
            messages[index] = messages[index].clone().with_text("edited");
            let miss = CacheMiss::MessageChanged(index + 1, messages[index].role());
            prop_assert_eq!(node.answer("ann", &mut messages), (id.clone(), Some(miss)));
            messages.drain(1..3);
            prop_assert_eq!(node.answer("ann", &mut messages), (id, Some(CacheMiss::MessageChanged(2, Role::User))));
        }
    }

    #[test]
    fn an_answer_that_the_node_never_gave_starts_another_conversation() {
        let (mut node, mut example) = (Node::default(), opening());
        let (id, _) = node.answer("ann", &mut opening());
        example.extend([ChatMessage::assistant("Hi"), ChatMessage::user("Another question")]);
        assert_ne!(node.answer("ann", &mut example).0, id);
    }

    #[test]
    fn no_flood_displaces_the_conversation_of_another_account() {
        let (mut node, mut messages) = (Node::default(), opening());
        node.answer("ann", &mut messages);
        let (id, _) = node.answer("ann", &mut messages);
        for _ in 0..ESTABLISHED_MAX + 2 {
            let mut flood = opening();
            node.answer("bob", &mut flood);
            node.answer("bob", &mut flood);
            node.answer("ann", &mut vec![ChatMessage::user(node.requests.to_string())]);
        }
        assert_eq!(node.answer("ann", &mut messages).0, id);
        assert_eq!(node.conversations.list(None).count(), ESTABLISHED_MAX);
        node.conversations.remove_where(|_, _| true);
        assert!(node.conversations.ids_by_turn_key.is_empty());
    }
}
