//! The input of a request: a conversation, a text to complete, or texts to embed or rank.
//!
//! Routing, limits, charging and proofs treat all tasks alike. A new one needs a variant of [`Task`], an
//! [`InferenceRequestKind`], an endpoint, and support in the backends that can compute it.

pub(super) mod wire;

use std::borrow::Cow;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bizra_proof::digest::{Digest, domain_separated_digest};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::inference::conversation::{ChatMessage, ChatMessageRef, InferenceRequestKind, Role};
use crate::inference::request::RawInferenceRequest;

/// Maximum number of inputs or documents per request; OpenAI's limit for embeddings.
pub const INPUTS_MAX: usize = 2048;

/// Limit on a rerank query's size in bytes multiplied by the number of documents, since the query is processed once per
/// document.
pub const QUERY_BYTES_MAX: usize = 4 << 20;

/// Maximum vector dimension. The widest published models have 8,192.
pub const DIMENSIONS_MAX: usize = 16_384;

/// The input that a model reads, by kind of request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Task {
    /// Messages, oldest first, for the model's chat template. The answer follows the last one, or continues it if it is
    /// the assistant's.
    Chat(Vec<ChatMessage>),
    /// Text to continue, without a template.
    Completion(String),
    /// Fill-in-the-middle.
    Infill {
        /// Text before the part to generate.
        prompt: String,
        /// Text after it.
        suffix: String,
    },
    /// JSON object with the `state` and `questions` of [`InferenceRequestKind::Decision`].
    Decision(String),
    /// Texts to embed or rank. The result is one [`EncoderOutputVector`] per input.
    EmbedOrRerank(EmbedOrRerankInput),
}

impl Default for Task {
    /// Returns a chat without messages, which is not valid.
    fn default() -> Self {
        Self::Chat(Vec::new())
    }
}

impl Task {
    /// Creates a chat of one user message.
    pub fn from_prompt(prompt: impl Into<String>) -> Self {
        Self::Chat(vec![ChatMessage::user(prompt)])
    }

    /// Creates a chat of a system prompt, if there is one, and one user message.
    pub fn from_system_and_prompt(system: Option<String>, prompt: impl Into<String>) -> Self {
        let system = system.map(ChatMessage::system);
        Self::Chat(system.into_iter().chain([ChatMessage::user(prompt)]).collect())
    }

    /// Kind of request, by which models declare what they support.
    pub fn kind(&self) -> InferenceRequestKind {
        match self {
            Self::Chat(_) => InferenceRequestKind::Chat,
            Self::Completion(_) => InferenceRequestKind::Completion,
            Self::Infill { .. } => InferenceRequestKind::Infill,
            Self::Decision(_) => InferenceRequestKind::Decision,
            Self::EmbedOrRerank(input) => input.request_kind(),
        }
    }

    /// All messages of a chat; empty for another task.
    pub fn chat_messages(&self) -> &[ChatMessage] {
        if let Self::Chat(messages) = self { messages } else { &[] }
    }

    pub(crate) fn chat_messages_mut(&mut self) -> &mut [ChatMessage] {
        if let Self::Chat(messages) = self { messages } else { &mut [] }
    }

    /// Iterates over the messages of a chat, or over the texts of another task as user messages, without a suffix.
    pub fn messages(&self) -> impl Iterator<Item = ChatMessageRef<'_>> {
        let (prompt, inputs) = match self {
            Self::Chat(_) => (None, &[][..]),
            Self::Completion(prompt) | Self::Infill { prompt, .. } | Self::Decision(prompt) => {
                (Some(prompt), &[][..])
            }
            Self::EmbedOrRerank(input) => (input.query.as_ref(), &input.inputs[..]),
        };
        let texts = prompt.into_iter().chain(inputs).map(|it| ChatMessageRef::new(Role::User, it));
        self.chat_messages().iter().map(ChatMessageRef::from).chain(texts)
    }

    /// The system prompt of a chat: its first message, if that has the system role and is not also the last.
    pub fn system(&self) -> Option<&str> {
        match self.chat_messages() {
            [first, _, ..] if first.role() == Role::System => Some(first.text()),
            _ => None,
        }
    }

    /// Replaces, adds or removes the system prompt of a chat. Other tasks have none, and stay as they are.
    pub fn set_system(&mut self, system: Option<String>) {
        let count = usize::from(self.system().is_some());
        if let Self::Chat(messages) = self {
            messages.splice(..count, system.map(ChatMessage::system));
        }
    }

    /// The messages of a chat between the system prompt and the last one.
    pub fn history(&self) -> &[ChatMessage] {
        let earlier = self.chat_messages().split_last().map_or(&[][..], |(_, earlier)| earlier);
        &earlier[usize::from(self.system().is_some())..]
    }

    /// Text of the last message, or the text to complete; empty for embeddings and rerank.
    pub fn prompt(&self) -> &str {
        match self {
            Self::Chat(messages) => messages.last().map_or("", ChatMessage::text),
            Self::Completion(prompt) | Self::Infill { prompt, .. } | Self::Decision(prompt) => {
                prompt
            }
            Self::EmbedOrRerank(_) => "",
        }
    }

    /// Role of the last message; the user's if this is no chat.
    pub fn prompt_role(&self) -> Role {
        self.chat_messages().last().map_or(Role::User, ChatMessage::role)
    }

    /// Text that follows the part to generate, in a fill-in-the-middle request.
    pub fn suffix(&self) -> Option<&str> {
        if let Self::Infill { suffix, .. } = self { Some(suffix) } else { None }
    }

    /// Returns the prompt as envelopes sign it and members exchange it: for embeddings and rerank, the JSON of the input.
    pub(super) fn recorded_prompt(&self) -> Cow<'_, str> {
        match self {
            // Cannot fail: the fields are strings and booleans.
            Self::EmbedOrRerank(input) => serde_json::to_string(input).unwrap_or_default().into(),
            task => task.prompt().into(),
        }
    }

    /// Rebuilds a task from its recorded form. Only a chat has more than one message, and only infill a suffix.
    ///
    /// # Errors
    /// If the messages do not fit `kind`.
    pub(super) fn from_record(
        kind: InferenceRequestKind,
        messages: Vec<ChatMessage>,
        suffix: Option<String>,
    ) -> Result<Self, &'static str> {
        let prompt = || match &messages[..] {
            [only] if only.images().is_empty() => Ok(only.text().to_owned()),
            _ => Err("only a chat has images or several messages"),
        };
        Ok(match kind {
            InferenceRequestKind::Chat => Self::Chat(messages),
            InferenceRequestKind::Completion => Self::Completion(prompt()?),
            InferenceRequestKind::Decision => Self::Decision(prompt()?),
            InferenceRequestKind::Infill => {
                Self::Infill { prompt: prompt()?, suffix: suffix.unwrap_or_default() }
            }
            InferenceRequestKind::Embedding | InferenceRequestKind::Rerank => {
                let input = serde_json::from_str(&prompt()?).map(Self::EmbedOrRerank).ok();
                input
                    .filter(|it| it.kind() == kind)
                    .ok_or("invalid input for embeddings or rerank")?
            }
        })
    }
}

/// Input of an embedding or rerank request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmbedOrRerankInput {
    /// The query that each input is scored against; `None` requests embeddings.
    pub query: Option<String>,
    /// Texts to embed, or documents to score: 1 to [`INPUTS_MAX`].
    pub inputs: Vec<String>,
    /// Whether an input longer than the model's context is truncated. Otherwise it is an error.
    pub truncate: bool,
}

impl EmbedOrRerankInput {
    /// Whether the number of inputs and the work for the query are within [`INPUTS_MAX`] and [`QUERY_BYTES_MAX`].
    pub(super) fn is_within_limits(&self) -> bool {
        let query_bytes =
            self.query.as_ref().map_or(0, String::len).saturating_mul(self.inputs.len());
        (1..=INPUTS_MAX).contains(&self.inputs.len()) && query_bytes <= QUERY_BYTES_MAX
    }

    /// Returns the request kind: [`InferenceRequestKind::Rerank`] if there is a query, otherwise
    /// [`InferenceRequestKind::Embedding`].
    pub fn request_kind(&self) -> InferenceRequestKind {
        if self.query.is_some() {
            InferenceRequestKind::Rerank
        } else {
            InferenceRequestKind::Embedding
        }
    }

    /// Creates the request for these inputs.
    pub fn to_request(&self) -> RawInferenceRequest {
        RawInferenceRequest {
            task: Task::EmbedOrRerank(self.clone()),
            max_tokens: Some(1),
            ..RawInferenceRequest::default()
        }
    }

    /// Checks a backend's result: one finite vector per input, all of one width, which is 1 for rerank.
    ///
    /// # Errors
    /// The first violation.
    pub fn check_vectors(&self, vectors: &[EncoderOutputVector]) -> Result<(), String> {
        if vectors.len() != self.inputs.len() {
            return Err(format!(
                "the backend returned {} vectors for {} inputs",
                vectors.len(),
                self.inputs.len()
            ));
        }
        let width_max = if self.query.is_some() { 1 } else { DIMENSIONS_MAX };
        let width = vectors.first().map_or(1, |vector| vector.0.len());
        if !(1..=width_max).contains(&width) || vectors.iter().any(|it| it.0.len() != width) {
            return Err(
                "the backend returned vectors of inconsistent or invalid dimensions".to_owned()
            );
        }
        if vectors.iter().flat_map(|vector| &vector.0).any(|number| !number.is_finite()) {
            return Err("a returned embedding or rerank score contains NaN or infinity".to_owned());
        }
        Ok(())
    }
}

/// An embedding, or a rerank score as a vector of width 1. Serialized as [`EncoderOutputVector::to_base64`].
#[derive(Clone, Debug, PartialEq)]
pub struct EncoderOutputVector(pub Vec<f32>);

impl EncoderOutputVector {
    /// Little-endian `f32` values in standard base64, as OpenAI's `encoding_format: base64`.
    pub fn to_base64(&self) -> String {
        BASE64_STANDARD.encode(self.le_bytes().collect::<Vec<_>>())
    }

    /// Scales the vector to an L2 norm of 1. A zero vector is unchanged.
    #[must_use]
    pub fn normalized(mut self) -> Self {
        let norm = self.0.iter().map(|it| f64::from(*it).powi(2)).sum::<f64>().sqrt();
        if norm > 0.0 {
            self.0.iter_mut().for_each(|it| *it = (f64::from(*it) / norm) as f32);
        }
        self
    }

    fn le_bytes(&self) -> impl Iterator<Item = u8> {
        self.0.iter().flat_map(|number| number.to_le_bytes())
    }
}

impl Serialize for EncoderOutputVector {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_base64())
    }
}

impl<'de> Deserialize<'de> for EncoderOutputVector {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        let bytes = bytes.map_err(serde::de::Error::custom)?;
        Ok(Self(bytes.as_chunks().0.iter().copied().map(f32::from_le_bytes).collect()))
    }
}

/// Hashes embeddings or rerank scores for the `vectors_hash` field of a signed envelope; the caller adds the salt. The
/// hashed bytes are `inference-vectors-v1:`, then all values in order as little-endian `f32`.
pub fn vectors_digest(vectors: &[EncoderOutputVector]) -> Digest {
    let mut bytes = b"inference-vectors-v1:".to_vec();
    vectors.iter().for_each(|vector| bytes.extend(vector.le_bytes()));
    domain_separated_digest(&bytes)
}
