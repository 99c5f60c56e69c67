//! Chat messages, their roles, and the kinds of request.

use std::sync::Arc;

use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::json::{JsonError, to_canonical_bytes};
use bizra_protocol::opaque::ReasoningState;
use bizra_protocol::strings::{TextEditFn, edit_strings_in_serialized_json};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::inference::InferenceRequest;
use crate::inference::image::Image;
use crate::inference::tools::ToolCall;

/// Prefix hashed before the chat history, for domain separation of its digest.
const HISTORY_DOMAIN: &[u8] = b"inference-history-v1:";

/// Separator for texts that are joined into one.
const EMPTY_LINE: &str = "\n\n";

/// Kind of inference request: chat, text completion, decision, fill-in-the-middle, embedding or rerank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InferenceRequestKind {
    /// A conversation, rendered with the model's chat template.
    #[default]
    Chat,
    /// Text completion of the raw prompt, without a template.
    Completion,
    /// Typed questions for a decision model (a classifier that generates no text). The prompt is a JSON object with
    /// `state` and `questions`, and the answer a JSON object with the probabilities, in the format of `/v1/systemone`.
    Decision,
    /// Fill-in-the-middle: the answer is the text between the prompt and the request's suffix.
    Infill,
    /// Text embedding: one vector per input of an [`EmbedOrRerankInput`](crate::inference::task::EmbedOrRerankInput).
    Embedding,
    /// Reranking: one relevance score per input of an
    /// [`EmbedOrRerankInput`](crate::inference::task::EmbedOrRerankInput).
    Rerank,
}

impl InferenceRequestKind {
    /// Serialized name of the request kind.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Chat => "chat",
            Self::Completion => "completion",
            Self::Decision => "decision",
            Self::Infill => "infill",
            Self::Embedding => "embedding",
            Self::Rerank => "rerank",
        }
    }

    /// Whether this is an embedding or rerank request, whose result is vectors and not text.
    pub const fn is_embedding_or_rerank(self) -> bool {
        matches!(self, Self::Embedding | Self::Rerank)
    }
}

/// Role of a message's author.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// System instructions.
    System,
    /// The user.
    #[default]
    User,
    /// A message written by the model.
    Assistant,
    /// A tool that the model called.
    Tool,
}

impl Role {
    /// Name on the wire and in chat templates.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::User => "user",
            Self::Assistant => "assistant",
            Self::Tool => "tool",
        }
    }

    /// Parses a name returned by [`as_str`](Self::as_str).
    pub fn from_name(name: &str) -> Option<Self> {
        let all = [Self::System, Self::User, Self::Assistant, Self::Tool];
        all.into_iter().find(|role| role.as_str() == name)
    }
}

/// An owned chat message of any role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChatMessage {
    role: Role,
    text: String,
    tool_calls: Vec<ToolCall>,
    call_id: Option<String>,
    images: Vec<Image>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    reasoning: String,
    #[serde(skip)]
    reasoning_state: Option<Arc<ReasoningState>>,
}

impl ChatMessage {
    /// Creates a system message.
    pub fn system(text: impl Into<String>) -> Self {
        Self::from_role_and_text(Role::System, text)
    }

    /// Creates a user message.
    pub fn user(text: impl Into<String>) -> Self {
        Self::from_role_and_text(Role::User, text)
    }

    /// Creates an assistant message.
    pub fn assistant(text: impl Into<String>) -> Self {
        Self::from_role_and_text(Role::Assistant, text)
    }

    /// Creates the result message of the tool call with this id.
    pub fn tool_result(call_id: impl Into<String>, text: impl Into<String>) -> Self {
        Self { call_id: Some(call_id.into()), ..Self::from_role_and_text(Role::Tool, text) }
    }

    /// Sets the assistant's tool calls.
    #[must_use]
    pub fn with_tool_calls(self, tool_calls: Vec<ToolCall>) -> Self {
        Self { tool_calls, ..self }
    }

    /// Sets the attached images.
    #[must_use]
    pub fn with_images(self, images: Vec<Image>) -> Self {
        Self { images, ..self }
    }

    /// Sets the reasoning that preceded an assistant's text and tool calls.
    #[must_use]
    pub fn with_reasoning(self, reasoning: impl Into<String>) -> Self {
        Self { reasoning: reasoning.into(), ..self }
    }

    /// Sets the provider's state that came with an assistant message.
    #[must_use]
    pub fn with_reasoning_state(self, state: Option<ReasoningState>) -> Self {
        Self { reasoning_state: state.map(Arc::new), ..self }
    }

    /// Appends the text, reasoning, tool calls and images of `next`. An empty line separates two texts.
    pub fn append(&mut self, next: Self) {
        for (target, addition) in
            [(&mut self.text, &next.text), (&mut self.reasoning, &next.reasoning)]
        {
            if !target.is_empty() && !addition.is_empty() {
                target.push_str(EMPTY_LINE);
            }
            target.push_str(addition);
        }
        self.reasoning_state = next.reasoning_state.or(self.reasoning_state.take());
        self.tool_calls.extend(next.tool_calls);
        self.images.extend(next.images);
    }

    /// Replaces the text.
    #[must_use]
    pub fn with_text(self, text: impl Into<String>) -> Self {
        Self { text: text.into(), ..self }
    }

    /// Calls `edit` for every text of the message; see [`InferenceRequest::for_each_outbound_text_mut`].
    pub(super) fn for_each_text_mut(&mut self, edit: &mut TextEditFn<'_>) {
        edit(None, &mut self.text);
        edit(None, &mut self.reasoning);
        // An edit would invalidate its signature.
        self.reasoning_state.take_if(|state| {
            let (text, mut edited) = (state.text(), state.text());
            edit(None, &mut edited);
            edited != text
        });
        self.tool_calls
            .iter_mut()
            .for_each(|call| edit_strings_in_serialized_json(&mut call.arguments, edit));
    }

    fn from_role_and_text(role: Role, text: impl Into<String>) -> Self {
        let (tool_calls, images) = (Vec::new(), Vec::new());
        Self {
            role,
            text: text.into(),
            tool_calls,
            call_id: None,
            images,
            reasoning: String::new(),
            reasoning_state: None,
        }
    }

    /// Role of the author.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// Text of the message; may be empty.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(crate) fn text_mut(&mut self) -> &mut String {
        &mut self.text
    }

    /// Reasoning of an assistant turn, as the client sent it back; otherwise empty.
    pub fn reasoning(&self) -> &str {
        &self.reasoning
    }

    /// The provider's state of an assistant turn, as the client sent it back.
    pub fn reasoning_state(&self) -> Option<&ReasoningState> {
        self.reasoning_state.as_deref()
    }

    /// The assistant's tool calls.
    pub fn tool_calls(&self) -> &[ToolCall] {
        &self.tool_calls
    }

    /// Id of the tool call that this message is the result of.
    pub fn tool_call_id(&self) -> Option<&str> {
        self.call_id.as_deref()
    }

    /// Attached images.
    pub fn images(&self) -> &[Image] {
        &self.images
    }

    /// Iterates over the reasoning, the text and the arguments of each tool call; any may be empty.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        let arguments = self.tool_calls.iter().map(|call| call.arguments.as_str());
        [self.reasoning(), self.text()].into_iter().chain(arguments)
    }
}

/// A borrowed chat message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChatMessageRef<'r> {
    /// Role of the author.
    pub role: Role,
    /// Text of the message.
    pub text: &'r str,
    /// The assistant's tool calls.
    pub tool_calls: &'r [ToolCall],
    /// Id of the tool call that this message is the result of.
    pub call_id: Option<&'r str>,
    /// Attached images.
    pub images: &'r [Image],
    /// Reasoning of an earlier assistant turn; otherwise empty.
    pub reasoning: &'r str,
    /// The provider's state of an earlier assistant turn.
    pub reasoning_state: Option<&'r ReasoningState>,
}

impl<'r> ChatMessageRef<'r> {
    /// Creates a text-only message.
    pub const fn new(role: Role, text: &'r str) -> Self {
        Self {
            role,
            text,
            tool_calls: &[],
            call_id: None,
            images: &[],
            reasoning: "",
            reasoning_state: None,
        }
    }
}

impl<'r> From<&'r ChatMessage> for ChatMessageRef<'r> {
    fn from(message: &'r ChatMessage) -> Self {
        Self {
            role: message.role,
            text: &message.text,
            tool_calls: &message.tool_calls,
            call_id: message.tool_call_id(),
            images: &message.images,
            reasoning: &message.reasoning,
            reasoning_state: message.reasoning_state(),
        }
    }
}

impl From<ChatMessageRef<'_>> for ChatMessage {
    fn from(message: ChatMessageRef<'_>) -> Self {
        let call_id = message.call_id.map(str::to_owned);
        let (tool_calls, images) = (message.tool_calls.to_vec(), message.images.to_vec());
        Self { tool_calls, call_id, images, ..Self::from_role_and_text(message.role, message.text) }
            .with_reasoning(message.reasoning)
            .with_reasoning_state(message.reasoning_state.cloned())
    }
}

/// Joins the leading system messages with empty lines, and drops blank assistant messages at the end, in which there is
/// nothing to continue. An assistant message that is left there is a prefill, and loses its reasoning.
pub(super) fn normalize_messages(mut messages: Vec<ChatMessage>) -> Vec<ChatMessage> {
    let is_blank = |it: &mut ChatMessage| {
        it.role == Role::Assistant && it.text.trim().is_empty() && it.tool_calls.is_empty()
    };
    while messages.len() > 1 && messages.pop_if(is_blank).is_some() {}
    let Some((last, earlier)) = messages.split_last_mut() else { return messages };
    (last.reasoning, last.reasoning_state) = (String::new(), None);
    let instructions = earlier.iter().take_while(|it| it.role == Role::System);
    let texts: Vec<&str> = instructions.map(ChatMessage::text).collect();
    if let count @ 2.. = texts.len() {
        let system = ChatMessage::system(texts.join(EMPTY_LINE));
        messages.splice(..count, [system]);
    }
    messages
}

impl InferenceRequest {
    /// Iterates over the messages; see [`Task::messages`](super::task::Task::messages).
    pub fn messages(&self) -> impl Iterator<Item = ChatMessageRef<'_>> {
        self.task.messages()
    }

    /// Removes the reasoning state for which `is_kept` is false. Returns the number of messages that lose it.
    pub fn retain_reasoning_state(&mut self, is_kept: impl Fn(&ReasoningState) -> bool) -> usize {
        // Most requests have none, and stay shared.
        if self.messages().filter_map(|it| it.reasoning_state).all(&is_kept) {
            return 0;
        }
        let messages = Arc::make_mut(&mut self.task).chat_messages_mut().iter_mut();
        messages.filter_map(|it| it.reasoning_state.take_if(|it| !is_kept(it))).count()
    }

    /// Whether any message has images.
    pub fn has_images(&self) -> bool {
        self.messages().any(|message| !message.images.is_empty())
    }

    /// Replaces each image by a text placeholder, for a model without vision, and returns the number of images
    /// replaced. Changes nothing unless `may_omit_images` is set.
    pub fn omit_images(&mut self) -> usize {
        const PLACEHOLDER: &str = "[Image left out: this model cannot read images.]";
        if !self.may_omit_images {
            return 0;
        }
        if let Some(original) = &mut self.original {
            Arc::make_mut(original).replace_images(PLACEHOLDER);
        }
        let mut count = 0;
        for ChatMessage { text, images, .. } in self.task_mut().chat_messages_mut() {
            count += images.len();
            for _ in images.drain(..) {
                text.extend([if text.is_empty() { "" } else { "\n" }, PLACEHOLDER]);
            }
        }
        count
    }

    /// Joins the chat history into one text for the content checks (gates) to scan: each message's reasoning, text and
    /// tool call arguments, separated by empty lines. `None` if the history is empty or blank.
    pub fn history_text(&self) -> Option<String> {
        let texts = self.task.history().iter().flat_map(ChatMessage::texts);
        let texts: Vec<&str> = texts.filter(|text| !text.trim().is_empty()).collect();
        (!texts.is_empty()).then(|| texts.join(EMPTY_LINE))
    }

    /// Unsalted digest of the chat history, as earlier versions signed it; `None` if there is no history.
    ///
    /// It is the domain-separated digest of `inference-history-v1:` and the canonical JSON of the turns,
    /// `[{"role":"user","text":"..."},...]`. Where present, a turn also has `calls`, `call_id`, and the digests of its
    /// images in `images`.
    ///
    /// # Errors
    /// None in practice: strings always have a canonical form.
    pub fn history_digest(&self) -> Result<Option<Digest>, JsonError> {
        if self.task.history().is_empty() {
            return Ok(None);
        }
        let turn = |turn: &ChatMessage| {
            let mut json = json!({ "role": turn.role.as_str(), "text": turn.text });
            if !turn.tool_calls.is_empty() {
                json["calls"] = turn.tool_calls.iter().map(ToolCall::to_json).collect();
            }
            if let Some(id) = &turn.call_id {
                json["call_id"] = id.as_str().into();
            }
            if !turn.images.is_empty() {
                json["images"] = turn.images.iter().map(|it| it.digest().to_hex()).collect();
            }
            json
        };
        let turns =
            to_canonical_bytes(&Value::Array(self.task.history().iter().map(turn).collect()))?;
        Ok(Some(domain_separated_digest(&[HISTORY_DOMAIN, &turns].concat())))
    }
}

/// Joins the texts of messages, for models without a chat template.
pub fn join_message_texts<'r>(messages: impl IntoIterator<Item = ChatMessageRef<'r>>) -> String {
    let texts = messages.into_iter().map(|message| message.text).filter(|text| !text.is_empty());
    texts.collect::<Vec<_>>().join(EMPTY_LINE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inference::request::{RawInferenceRequest, RequestLimits};

    fn request(mut messages: Vec<ChatMessage>) -> InferenceRequest {
        messages.insert(0, ChatMessage::system("be brief"));
        messages.push(ChatMessage::user("and then?"));
        let raw = RawInferenceRequest::from_messages(messages).unwrap();
        raw.validate(&RequestLimits::default()).unwrap()
    }

    #[test]
    fn messages_are_in_conversation_order() {
        let request = request(vec![
            ChatMessage::user("why?"),
            ChatMessage::assistant("so."),
            ChatMessage::user(""),
        ]);
        let messages: Vec<_> = request.messages().map(|it| (it.role.as_str(), it.text)).collect();
        let expected = [
            ("system", "be brief"),
            ("user", "why?"),
            ("assistant", "so."),
            ("user", ""),
            ("user", "and then?"),
        ];
        assert_eq!(messages, expected);
        assert_eq!(join_message_texts(request.messages()), "be brief\n\nwhy?\n\nso.\n\nand then?");
        assert_eq!(request.history_text().as_deref(), Some("why?\n\nso."));
    }

    #[test]
    fn history_digest_covers_every_role_and_text() {
        let digest = |history| request(history).history_digest().unwrap();
        assert_eq!(digest(vec![]), None);
        let turns = b"inference-history-v1:[{\"role\":\"user\",\"text\":\"a\"},\
                      {\"role\":\"assistant\",\"text\":\"\xc3\xa9\\n\"}]";
        let baseline = digest(vec![ChatMessage::user("a"), ChatMessage::assistant("\u{e9}\n")]);
        assert_eq!(baseline, Some(domain_separated_digest(turns)));
        for other in [
            vec![ChatMessage::user("a"), ChatMessage::user("\u{e9}\n")],
            vec![ChatMessage::assistant("\u{e9}\n"), ChatMessage::user("a")],
            vec![ChatMessage::user("a\u{e9}\n"), ChatMessage::assistant("")],
            vec![ChatMessage::user("a")],
        ] {
            assert_ne!(digest(other), baseline);
        }
    }

    #[test]
    fn from_messages_splits_system_prompt_history_and_last_message() {
        let (system, user, assistant) =
            (ChatMessage::system, ChatMessage::user, ChatMessage::assistant);
        let split = |messages: &[ChatMessage]| {
            let task = RawInferenceRequest::from_messages(messages.to_vec()).unwrap().task;
            let last = task.chat_messages().last().unwrap().clone();
            (task.system().map(str::to_owned), task.history().to_vec(), last)
        };
        let brief = || Some("be brief".to_owned());
        for (messages, expected) in [
            (vec![user("a")], (None, vec![], user("a"))),
            (
                vec![system("be"), system("kind"), user("a")],
                (Some("be\n\nkind".into()), vec![], user("a")),
            ),
            (
                vec![system("be brief"), user("a"), system("now"), user("b")],
                (brief(), vec![user("a"), system("now")], user("b")),
            ),
            (
                vec![system("be brief"), user("a"), assistant("It")],
                (brief(), vec![user("a")], assistant("It")),
            ),
            (vec![user("a"), assistant(" "), assistant("")], (None, vec![], user("a"))),
            (vec![user("a"), system("now")], (None, vec![user("a")], system("now"))),
            (vec![system("a")], (None, vec![], system("a"))),
        ] {
            assert_eq!(split(&messages), expected, "{messages:?}");
        }
        assert!(RawInferenceRequest::from_messages(Vec::new()).is_err());
    }

    #[test]
    fn blank_history_has_a_digest_but_no_text() {
        assert_eq!(request(vec![ChatMessage::assistant(" \n")]).history_text(), None);
        assert!(request(vec![ChatMessage::assistant(" \n")]).history_digest().unwrap().is_some());
    }
}
