//! Validation of inference requests, with their limits and defaults.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::inference::continuation::AnswerPrefix;
use crate::inference::conversation::{ChatMessage, InferenceRequestKind, Role, normalize_messages};
use crate::inference::extra::ExtraParameters;
use crate::pattern::sources::RetrievalOptions;

use crate::inference::logprobs::{LogprobsOptions, TOP_LOGPROBS_MAX};
use crate::inference::route::PromptComplexity;
use crate::inference::schema::{SCHEMA_NODES_MAX, exceeds_schema_size_limit};
use crate::inference::task::{EmbedOrRerankInput, INPUTS_MAX, QUERY_BYTES_MAX, Task};
use crate::inference::tools::{StructuredOutputFormat, Tool, ToolCallingOptions, ToolChoice};
use crate::inference::{InferenceRequest, ModelLoadOptions, SamplingParams, Tier, UnknownTier};

/// Maximum number of messages in a conversation history. High enough for long coding-agent sessions, while bounding the
/// cost of rendering the chat template (a few hundred template instructions per message).
pub const HISTORY_TURNS_MAX: usize = 8192;

/// Maximum number of tools per request; an agent with many MCP servers has a few hundred.
pub const TOOLS_MAX: usize = 1024;

/// Maximum length of a tool name, in characters: Anthropic's limit, the highest among the APIs.
pub const TOOL_NAME_CHARS_MAX: usize = 128;

/// Maximum number of stop sequences; role-playing clients send a dozen.
pub const STOP_STRINGS_MAX: usize = 64;

/// Maximum length of a stop sequence, in characters; each is searched for in every chunk of the answer.
pub const STOP_CHARS_MAX: usize = 64;

/// Maximum length of a model name, in characters.
pub const MODEL_CHARS_MAX: usize = 256;

/// Maximum seed. Seeds go into signed JSON, where larger integers are not exact (RFC 7493, section 2.2).
pub const SEED_MAX: u64 = (1 << 53) - 1;

/// Allowed range of `repeat_penalty`; values below 1 make recent tokens more likely.
pub const REPEAT_PENALTY_RANGE: RangeInclusive<f64> = 0.1..=10.0;

/// Maximum number of `logit_bias` entries; OpenAI's limit.
pub const LOGIT_BIASES_MAX: usize = 1024;

/// Allowed values of `reasoning_effort`: OpenAI's, plus those that other servers added.
pub const REASONING_EFFORTS: [&str; 7] =
    ["none", "minimal", "low", "medium", "high", "xhigh", "max"];

/// Size limits of a request. Lengths are in characters, not bytes, so that non-Latin text has the same limits.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RequestLimits {
    /// Maximum total characters of prompt, system prompt, history and tools.
    pub prompt_chars_max: usize,
    /// Maximum tokens per answer; a higher `max_tokens` is clamped to this.
    pub max_tokens_max: usize,
    /// Default `max_tokens`.
    pub max_tokens_default: usize,
}

impl Default for RequestLimits {
    /// Returns the default limits on prompt length and `max_tokens`.
    ///
    /// 8 Mi characters exceed a context of a million tokens, so clients hit the model's context limit first. Coding
    /// agents request answers of 32,000 tokens. The default `max_tokens` of 512 is part of the API contract.
    fn default() -> Self {
        Self { prompt_chars_max: 8 << 20, max_tokens_max: 32_768, max_tokens_default: 512 }
    }
}

/// An unvalidated inference request. Nodes send it to each other as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RawInferenceRequest {
    /// The model's input.
    #[serde(flatten, with = "crate::inference::task::wire")]
    pub task: Task,
    /// Already generated start of an interrupted answer, for another federation member to continue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<AnswerPrefix>,
    /// Options for loading the model.
    #[serde(skip)]
    pub load: ModelLoadOptions,

    /// Whether images may be replaced by text notes if the model lacks vision. Set unless the user has just sent an
    /// image.
    #[serde(skip)]
    pub may_omit_images: bool,
    /// Whether the request must not be sent to an external backend.
    pub never_external: bool,
    /// Whether to add the client's stored documents (RAG) and preferences to the prompt; `None` uses the API key's
    /// setting.
    #[serde(skip)]
    pub memory: Option<bool>,
    /// Documents to answer from even without `memory`, and the text to search for.
    #[serde(skip)]
    pub retrieval: RetrievalOptions,

    /// Tools that the model may call.
    pub tools: Vec<Tool>,
    /// Whether a tool call is required, and of which tool.
    pub tool_choice: ToolChoice,
    /// Whether one answer may contain several tool calls.
    pub parallel_tool_calls: Option<bool>,
    /// Required format of the answer (structured output).
    pub format: Option<StructuredOutputFormat>,
    /// Maximum number of tokens to generate; a negative value means the node's maximum.
    pub max_tokens: Option<i64>,
    /// Number of most likely tokens to list per position; `None` disables log probabilities.
    pub top_logprobs: Option<i64>,
    /// Whether to include the prompt's log probabilities; only for text completion.
    pub has_prompt_logprobs: bool,
    /// Expected answer length in tokens, if known. Unlike `max_tokens`, it affects the complexity estimate.
    pub expected_tokens: Option<i64>,
    /// Temperature, 0 (greedy) to 2.
    pub temperature: Option<f64>,
    /// Probability mass for nucleus sampling, 0 to 1.
    pub top_p: Option<f64>,
    /// Number of most likely tokens to sample from; 0 or less means all.
    pub top_k: Option<i64>,
    /// Minimum probability of a token relative to the most likely one, 0 to 1.
    pub min_p: Option<f64>,
    /// Multiplicative penalty on recent tokens, 0.1 to 10; 1 disables it.
    pub repeat_penalty: Option<f64>,
    /// Penalty for each recent occurrence of a token, -2 to 2.
    pub frequency_penalty: Option<f64>,
    /// Penalty for tokens that occurred recently, -2 to 2.
    pub presence_penalty: Option<f64>,
    /// Bias added to the logits, keyed by token id; -100 to 100.
    pub logit_bias: BTreeMap<u32, f64>,
    /// Random seed, for reproducible sampling; -1 means none.
    pub seed: Option<i64>,
    /// Parameters that the node does not know. Other nodes do not get them.
    #[serde(skip)]
    pub extra: ExtraParameters,
    /// Stop sequences; empty ones are ignored.
    pub stop: Vec<String>,
    /// Reasoning effort for a reasoning model, from `none` to `max`; see `REASONING_EFFORTS`.
    pub reasoning_effort: Option<String>,
    /// Name of the requested tier.
    pub tier: Option<String>,
    /// Name of the requested model.
    pub model: Option<String>,
}

/// Validation error of an inference request.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum RequestError {
    /// The request has no text and no image.
    #[error("prompt is empty")]
    PromptEmpty,
    /// The input exceeds the character limit.
    #[error("prompt, system, history and tools have {chars} characters; the limit is {chars_max}")]
    PromptTooLong {
        /// Actual length, in characters.
        chars: usize,
        /// Maximum allowed length, in characters.
        chars_max: usize,
    },
    /// An [`EmbedOrRerankInput`] exceeds its limits.
    #[error(
        "invalid embedding or rerank request: expected 1 to {INPUTS_MAX} inputs, and the query size times the number of \
         inputs must not exceed {QUERY_BYTES_MAX} bytes"
    )]
    InvalidEmbedOrRerankInput,
    /// The conversation has no messages.
    #[error("the chat request has no messages")]
    NoMessages,
    /// The last message has tool calls without results.
    #[error("the last chat message contains tool calls; append a tool result message for each")]
    MissingToolResults,
    /// The chat history has too many messages.
    #[error("the chat history has {0} messages; the limit is {HISTORY_TURNS_MAX}")]
    HistoryTooLong(usize),
    /// This field is only allowed in a chat request.
    #[error("{0} is only supported in chat requests; make it part of the prompt")]
    ChatOnly(&'static str),
    /// There are too many tools.
    #[error("the request defines {0} tools; the limit is {TOOLS_MAX}")]
    ToolCount(usize),
    /// A tool name is empty or too long.
    #[error("the name of tool {index} has {chars} characters; expected 1 to {TOOL_NAME_CHARS_MAX}")]
    ToolName {
        /// Index of the tool.
        index: usize,
        /// Actual length, in characters.
        chars: usize,
    },
    /// The parameters of the tool at this index are not a JSON object.
    #[error("the parameters of tool {0} must be a JSON schema object")]
    ToolParameters(usize),
    /// The schema of the tool at this index is too large for an engine.
    #[error(
        "the schema of tool {0} has more than {SCHEMA_NODES_MAX} JSON nodes once its $refs are expanded"
    )]
    ToolSize(usize),
    /// `tool_choice` requires a tool that is not defined.
    #[error("tool_choice requires a call of {0}, but no such tool is defined")]
    ToolChoice(String),
    /// The schema of the response format is invalid or too large.
    #[error("invalid schema in the response format: {0}")]
    Format(String),
    /// The grammar exceeds a limit.
    #[error("{0}")]
    Grammar(String),
    /// `max_tokens` is 0.
    #[error("the output token limit must be at least 1, or -1 for no limit")]
    MaxTokens,
    /// A number is out of its range.
    #[error("{field} is {value}; expected {min} to {max}")]
    Range {
        /// Name of the field.
        field: &'static str,
        /// Out-of-range value of the field.
        value: f64,
        /// Minimum allowed value.
        min: f64,
        /// Maximum allowed value.
        max: f64,
    },
    /// `logit_bias` has too many entries.
    #[error("logit_bias has {0} tokens; the limit is {LOGIT_BIASES_MAX}")]
    LogitBiases(usize),
    /// `top_logprobs` is out of range.
    #[error("{0} top log probabilities were requested; expected 0 to {TOP_LOGPROBS_MAX}")]
    TopLogprobs(i64),
    /// The seed is below -1, or too large to be exact in JSON.
    #[error("seed is {0}; expected 0 to {SEED_MAX}, or -1 for a random seed")]
    Seed(i64),
    /// Unknown reasoning effort.
    #[error("reasoning effort must be one of: {}", REASONING_EFFORTS.join(", "))]
    Effort,
    /// Too many stop strings.
    #[error("the stop parameter has {0} strings; the limit is {STOP_STRINGS_MAX}")]
    StopCount(usize),
    /// A stop string is too long.
    #[error("stop[{index}] has {chars} characters; the limit is {STOP_CHARS_MAX}")]
    StopLength {
        /// Index of the stop string.
        index: usize,
        /// Length of the stop string, in characters.
        chars: usize,
    },
    /// The request names an unknown backend tier.
    #[error(transparent)]
    Tier(#[from] UnknownTier),
    /// The model name is empty, too long, or has control characters.
    #[error(
        "the model name has {0} characters; expected 1 to {MODEL_CHARS_MAX} and no control characters"
    )]
    Model(usize),
}

impl RequestError {
    /// Name of the invalid request field.
    pub fn field(&self) -> &'static str {
        match self {
            Self::PromptEmpty | Self::PromptTooLong { .. } | Self::InvalidEmbedOrRerankInput => {
                "prompt"
            }
            Self::HistoryTooLong(_) | Self::NoMessages | Self::MissingToolResults => "history",
            Self::ChatOnly(field) => field,
            Self::ToolCount(_)
            | Self::ToolName { .. }
            | Self::ToolParameters(_)
            | Self::ToolSize(_) => "tools",
            Self::ToolChoice(_) => "tool_choice",
            Self::Format(_) => "response_format",
            Self::Grammar(_) => "grammar",
            Self::MaxTokens => "max_tokens",
            Self::Range { field, .. } => field,
            Self::LogitBiases(_) => "logit_bias",
            Self::TopLogprobs(_) => "top_logprobs",
            Self::Seed(_) => "seed",
            Self::Effort => "reasoning_effort",
            Self::StopCount(_) | Self::StopLength { .. } => "stop",
            Self::Tier(_) => "tier",
            Self::Model(_) => "model",
        }
    }

    /// Machine-readable error code, the same in every API.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::PromptEmpty => "EMPTY_PROMPT",
            Self::PromptTooLong { .. } => "PROMPT_TOO_LONG",
            Self::Tier(_) => "UNKNOWN_TIER",
            Self::HistoryTooLong(_) => "HISTORY_TOO_LONG",
            Self::InvalidEmbedOrRerankInput
            | Self::NoMessages
            | Self::MissingToolResults
            | Self::ChatOnly(_)
            | Self::ToolParameters(_)
            | Self::ToolChoice(_)
            | Self::Format(_) => "INVALID_FIELD",
            Self::MaxTokens
            | Self::Grammar(_)
            | Self::ToolCount(_)
            | Self::ToolName { .. }
            | Self::ToolSize(_)
            | Self::Range { .. }
            | Self::LogitBiases(_)
            | Self::TopLogprobs(_)
            | Self::Seed(_)
            | Self::Effort
            | Self::StopCount(_)
            | Self::StopLength { .. }
            | Self::Model(_) => "OUT_OF_RANGE",
        }
    }
}

impl RawInferenceRequest {
    /// Creates a request from the messages of a conversation, oldest first, with defaults for all other fields.
    ///
    /// # Errors
    /// When there are no messages, or the last message calls tools whose results are missing.
    pub fn from_messages(messages: Vec<ChatMessage>) -> Result<Self, RequestError> {
        let messages = normalize_messages(messages);
        match messages.last() {
            None => Err(RequestError::NoMessages),
            Some(last) if !last.tool_calls().is_empty() => Err(RequestError::MissingToolResults),
            Some(_) => Ok(Self { task: Task::Chat(messages), ..Self::default() }),
        }
    }

    /// Validates every field and fills in defaults.
    ///
    /// # Errors
    /// The first invalid field.
    pub fn validate(self, limits: &RequestLimits) -> Result<InferenceRequest, RequestError> {
        let mut task = self.task;
        match &task {
            Task::EmbedOrRerank(input) if input.is_within_limits() => {}
            Task::EmbedOrRerank(_) => return Err(RequestError::InvalidEmbedOrRerankInput),
            task if is_blank(task) => return Err(RequestError::PromptEmpty),
            _ => {}
        }
        let tools = validate_tools(self.tools, self.tool_choice, self.parallel_tool_calls)?;
        // Embedding and rerank inputs are processed one by one; only the body size limits their sum.
        if !task.kind().is_embedding_or_rerank() {
            let definitions = tools.as_ref().map(ToolCallingOptions::tool_definitions_text);
            let extra = self.extra.text();
            let prefix = self.prefix.iter().flat_map(|it| [&*it.text, &*it.reasoning]);
            let others = prefix.chain(definitions.as_deref()).chain([&*extra]);
            check_length(&task, others.collect(), limits.prompt_chars_max)?;
        }
        if task.history().len() > HISTORY_TURNS_MAX {
            return Err(RequestError::HistoryTooLong(task.history().len()));
        }
        if task.system().is_some_and(|text| text.trim().is_empty()) {
            task.set_system(None);
        }
        if task.kind() != InferenceRequestKind::Chat && tools.is_some() {
            return Err(RequestError::ChatOnly("tools"));
        }
        let expected_tokens = self.expected_tokens.and_then(|tokens| usize::try_from(tokens).ok());
        let user_texts =
            task.history().iter().filter(|turn| turn.role() == Role::User).map(ChatMessage::text);
        let complexity = PromptComplexity::estimate_highest(
            user_texts.chain([task.prompt()]),
            expected_tokens.unwrap_or(0),
        );
        if let Some(reason) = self.format.as_ref().and_then(StructuredOutputFormat::schema_error) {
            return Err(RequestError::Format(reason));
        }
        if let Some(StructuredOutputFormat::Grammar(grammar)) = &self.format
            && let Some(reason) = super::grammar::exceeded_grammar_limit(grammar)
        {
            return Err(RequestError::Grammar(reason));
        }
        let logprobs = validate_logprobs(self.top_logprobs, self.has_prompt_logprobs)?;
        Ok(InferenceRequest {
            tools: tools.map(Arc::new),
            format: self.format.map(Box::new),
            task: Arc::new(task),
            may_omit_images: self.may_omit_images,
            never_external: self.never_external,
            caller_key: None,
            is_outbound: false,
            original: None,
            is_max_tokens_implicit: self.max_tokens.is_none_or(|it| it < 0)
                && resolve_max_tokens(self.max_tokens, limits)?
                    == RequestLimits::default().max_tokens_max,
            is_max_tokens_lowered: self
                .max_tokens
                .is_some_and(|it| usize::try_from(it).is_ok_and(|it| it > limits.max_tokens_max)),
            complexity,
            estimated_prompt_tokens: None,
            max_tokens: match self.max_tokens {
                Some(0) if logprobs.is_some_and(|options| options.has_prompt) => 0,
                requested => resolve_max_tokens(requested, limits)?,
            },
            logprobs,
            sampling: SamplingParams {
                temperature: check_range("temperature", self.temperature, 0.0..=2.0)?,
                top_p: check_range("top_p", self.top_p, 0.0..=1.0)?,
                seed: validate_seed(self.seed)?,
                top_k: self.top_k.map(|count| u32::try_from(count.max(0)).unwrap_or(u32::MAX)),
                min_p: check_range("min_p", self.min_p, 0.0..=1.0)?,
                repeat_penalty: check_range(
                    "repeat_penalty",
                    self.repeat_penalty,
                    REPEAT_PENALTY_RANGE,
                )?,
                frequency_penalty: check_range(
                    "frequency_penalty",
                    self.frequency_penalty,
                    -2.0..=2.0,
                )?,
                presence_penalty: check_range(
                    "presence_penalty",
                    self.presence_penalty,
                    -2.0..=2.0,
                )?,
                logit_bias: validate_logit_bias(self.logit_bias)?,
            },
            reasoning_effort: validate_reasoning_effort(self.reasoning_effort)?,
            extra: Arc::new(self.extra),
            stop: validate_stop_sequences(self.stop)?,
            tier: self.tier.as_deref().map(str::parse::<Tier>).transpose()?,
            model: self.model.map(validate_model_name).transpose()?,
            prefix: self.prefix.filter(|it| !it.is_empty()).map(Box::new),
            load: self.load,
            is_from_peer: false,
            is_default_model: false,
            tier_max: None,
            cache_salt: None,
            flow: None,
            salt: None,
            session_id: None,
            client_program: None,
            observer: Default::default(),
            source_texts: Vec::new(),
            is_streamed: false,
            backend: None,
        })
    }
}

impl InferenceRequest {
    /// Builds the smallest request of this `kind` that a working model answers, for health checks.
    ///
    /// # Errors
    /// If `model` is not a valid name.
    pub fn health_check_request(
        model: Option<String>,
        kind: InferenceRequestKind,
    ) -> Result<Self, RequestError> {
        let prompt = "Hi".to_owned();
        let raw = match kind.is_embedding_or_rerank() {
            true => EmbedOrRerankInput {
                query: (kind == InferenceRequestKind::Rerank).then(|| prompt.clone()),
                inputs: vec![prompt],
                truncate: true,
            }
            .to_request(),
            false => RawInferenceRequest {
                task: Task::from_prompt(prompt),
                max_tokens: Some(1),
                ..RawInferenceRequest::default()
            },
        };
        RawInferenceRequest { model, ..raw }.validate(&RequestLimits::default())
    }
}

impl From<&InferenceRequest> for RawInferenceRequest {
    /// Converts a request for forwarding to a peer, which validates it against its own limits. Tier and model are
    /// omitted, because their names are local to this node.
    fn from(request: &InferenceRequest) -> Self {
        let (tools, sampling) = (request.tools.as_deref(), &request.sampling);
        let must_call = tools.is_some_and(|tools| tools.must_call);
        Self {
            task: Task::clone(&request.task),
            prefix: request.prefix.as_deref().cloned(),
            load: ModelLoadOptions::default(),

            may_omit_images: false,
            never_external: request.never_external,
            memory: None,
            retrieval: RetrievalOptions::default(),

            tools: tools.map(|tools| tools.tools.clone()).unwrap_or_default(),
            tool_choice: if must_call { ToolChoice::Required } else { ToolChoice::Auto },
            parallel_tool_calls: tools.and_then(|tools| tools.is_parallel),
            format: request.format.as_deref().cloned(),
            max_tokens: i64::try_from(request.max_tokens).ok(),
            expected_tokens: None,
            temperature: sampling.temperature,
            top_p: sampling.top_p,
            top_k: sampling.top_k.map(i64::from),
            min_p: sampling.min_p,
            repeat_penalty: sampling.repeat_penalty,
            frequency_penalty: sampling.frequency_penalty,
            presence_penalty: sampling.presence_penalty,
            logit_bias: sampling.logit_bias.clone(),
            top_logprobs: request.logprobs.map(|options| i64::from(options.top)),
            has_prompt_logprobs: request.logprobs.is_some_and(|options| options.has_prompt),
            seed: sampling.seed.and_then(|seed| i64::try_from(seed).ok()),
            extra: ExtraParameters::default(),
            stop: request.stop.clone(),
            reasoning_effort: request.reasoning_effort.map(str::to_owned),
            tier: None,
            model: None,
        }
    }
}

/// Whether a task has no text, and no image in its last message.
fn is_blank(task: &Task) -> bool {
    task.messages().map(|it| it.text).chain(task.suffix()).all(|text| text.trim().is_empty())
        && task.chat_messages().last().is_none_or(|it| it.images().is_empty())
}

/// Checks that `task` and `other_texts` together have at most `chars_max` characters.
fn check_length(task: &Task, other_texts: Vec<&str>, chars_max: usize) -> Result<(), RequestError> {
    let states = task.messages().filter_map(|it| Some(it.reasoning_state?.size())).sum::<usize>();
    let texts = || {
        let calls =
            task.messages().flat_map(|it| it.tool_calls).flat_map(|it| [&*it.name, &*it.arguments]);
        let messages = task.messages().flat_map(|it| [it.text, it.reasoning]);
        messages.chain(calls).chain(task.suffix()).chain(other_texts.iter().copied())
    };
    // Nearly all requests are short enough in bytes, and need not be read.
    if states + texts().map(str::len).sum::<usize>() <= chars_max {
        return Ok(());
    }
    match states + texts().map(|it| it.chars().count()).sum::<usize>() {
        chars if chars > chars_max => Err(RequestError::PromptTooLong { chars, chars_max }),
        _ => Ok(()),
    }
}

/// Validates the tools and returns the callable ones: all, or only the one that `choice` names.
fn validate_tools(
    mut tools: Vec<Tool>,
    choice: ToolChoice,
    is_parallel: Option<bool>,
) -> Result<Option<ToolCallingOptions>, RequestError> {
    if tools.len() > TOOLS_MAX {
        return Err(RequestError::ToolCount(tools.len()));
    }
    for (index, tool) in tools.iter().enumerate() {
        let chars = tool.name.chars().count();
        if !(1..=TOOL_NAME_CHARS_MAX).contains(&chars) {
            return Err(RequestError::ToolName { index, chars });
        }
        if !tool.parameters.is_object() {
            return Err(RequestError::ToolParameters(index));
        }
        if exceeds_schema_size_limit(&tool.parameters) {
            return Err(RequestError::ToolSize(index));
        }
    }
    let must_call = choice != ToolChoice::Auto;
    if let ToolChoice::Named(name) = &choice {
        // Not every server supports choosing a tool by name, but all can be forced to call the only one.
        tools.retain(|tool| tool.name == *name);
    }
    match (tools.is_empty(), choice) {
        (false, _) => Ok(Some(ToolCallingOptions { tools, must_call, is_parallel })),
        (true, ToolChoice::Auto) => Ok(None),
        (true, ToolChoice::Required) => Err(RequestError::ToolChoice("any tool".to_owned())),
        (true, ToolChoice::Named(name)) => Err(RequestError::ToolChoice(name)),
    }
}

/// Validates the options for log probabilities; `None` if none are requested.
///
/// # Errors
/// [`RequestError::TopLogprobs`].
pub fn validate_logprobs(
    top_logprobs: Option<i64>,
    includes_prompt_logprobs: bool,
) -> Result<Option<LogprobsOptions>, RequestError> {
    let Some(requested) = top_logprobs else { return Ok(None) };
    match u32::try_from(requested) {
        Ok(top @ 0..=TOP_LOGPROBS_MAX) => {
            Ok(Some(LogprobsOptions { top, has_prompt: includes_prompt_logprobs }))
        }
        _ => Err(RequestError::TopLogprobs(requested)),
    }
}

/// Resolves `max_tokens`: the requested value or the default, clamped to the limit.
fn resolve_max_tokens(
    requested: Option<i64>,
    limits: &RequestLimits,
) -> Result<usize, RequestError> {
    let tokens = match requested {
        Some(0) => return Err(RequestError::MaxTokens),
        // A negative or oversized value means no limit.
        Some(tokens) => usize::try_from(tokens).unwrap_or(usize::MAX),
        None => limits.max_tokens_default,
    };
    Ok(tokens.min(limits.max_tokens_max))
}

fn check_range(
    field: &'static str,
    value: Option<f64>,
    range: RangeInclusive<f64>,
) -> Result<Option<f64>, RequestError> {
    match value {
        Some(value) if !range.contains(&value) => {
            let (min, max) = range.into_inner();
            Err(RequestError::Range { field, value, min, max })
        }
        // Adding 0.0 normalizes negative zero, which has no canonical JSON form of its own.
        other => Ok(other.map(|value| value + 0.0)),
    }
}

fn validate_logit_bias(biases: BTreeMap<u32, f64>) -> Result<BTreeMap<u32, f64>, RequestError> {
    if biases.len() > LOGIT_BIASES_MAX {
        return Err(RequestError::LogitBiases(biases.len()));
    }
    let bias = |(token, bias)| {
        Ok((token, check_range("logit_bias", Some(bias), -100.0..=100.0)?.unwrap_or_default()))
    };
    biases.into_iter().map(bias).collect()
}

fn validate_seed(requested_seed: Option<i64>) -> Result<Option<u64>, RequestError> {
    match requested_seed {
        None | Some(-1) => Ok(None),
        Some(seed) => match u64::try_from(seed) {
            Ok(exact) if exact <= SEED_MAX => Ok(Some(exact)),
            _ => Err(RequestError::Seed(seed)),
        },
    }
}

fn validate_reasoning_effort(effort: Option<String>) -> Result<Option<&'static str>, RequestError> {
    let find_effort = |name: String| REASONING_EFFORTS.into_iter().find(|it| *it == name);
    effort.map(|name| find_effort(name).ok_or(RequestError::Effort)).transpose()
}

fn validate_stop_sequences(mut strings: Vec<String>) -> Result<Vec<String>, RequestError> {
    strings.retain(|text| !text.is_empty());
    if strings.len() > STOP_STRINGS_MAX {
        return Err(RequestError::StopCount(strings.len()));
    }
    for (index, text) in strings.iter().enumerate() {
        let chars = text.chars().count();
        if chars > STOP_CHARS_MAX {
            return Err(RequestError::StopLength { index, chars });
        }
    }
    Ok(strings)
}

fn validate_model_name(name: String) -> Result<String, RequestError> {
    let chars = name.chars().count();
    if !(1..=MODEL_CHARS_MAX).contains(&chars) || name.chars().any(char::is_control) {
        return Err(RequestError::Model(chars));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn raw() -> RawInferenceRequest {
        with_prompt(None, "why?")
    }

    fn with_prompt(system: Option<&str>, prompt: &str) -> RawInferenceRequest {
        let task = Task::from_system_and_prompt(system.map(str::to_owned), prompt);
        RawInferenceRequest { task, ..RawInferenceRequest::default() }
    }

    fn with_history(mut messages: Vec<ChatMessage>, prompt: &str) -> RawInferenceRequest {
        messages.push(ChatMessage::user(prompt));
        RawInferenceRequest { task: Task::Chat(messages), ..RawInferenceRequest::default() }
    }

    fn rejected_field(raw: RawInferenceRequest) -> &'static str {
        raw.validate(&RequestLimits::default()).unwrap_err().field()
    }

    #[test]
    fn a_bare_prompt_gets_the_defaults() {
        let request = raw().validate(&RequestLimits::default()).unwrap();
        assert_eq!(request.max_tokens, 512);
        assert_eq!(request.sampling.temperature, None);
        assert_eq!(request.sampling.top_p, None);
        assert_eq!((request.tier, request.model, request.task.system()), (None, None, None));
    }

    #[test]
    fn an_empty_or_blank_prompt_is_refused() {
        for prompt in ["", " ", "\n\t", "\u{2003}\u{a0}"] {
            assert_eq!(rejected_field(with_prompt(None, prompt)), "prompt");
        }
    }

    #[test]
    fn empty_prompt_is_accepted_with_system_prompt_or_history() {
        assert!(
            with_prompt(Some("greet whoever comes"), "")
                .validate(&RequestLimits::default())
                .is_ok()
        );
        let history = vec![ChatMessage::user("hi"), ChatMessage::assistant("hello")];
        assert!(with_history(history, "").validate(&RequestLimits::default()).is_ok());
        assert_eq!(rejected_field(with_prompt(Some(" "), "")), "prompt");
    }

    #[test]
    fn complexity_is_the_maximum_over_user_messages() {
        let complexity =
            |raw: RawInferenceRequest| raw.validate(&RequestLimits::default()).unwrap().complexity;
        assert_eq!(complexity(raw()), PromptComplexity::Simple);
        let history =
            vec![ChatMessage::user("Explain gravity."), ChatMessage::assistant("It pulls.")];
        assert_eq!(complexity(with_history(history, "why?")), PromptComplexity::Complex);
        let history = vec![ChatMessage::user("hi"), ChatMessage::assistant("I explain.")];
        assert_eq!(complexity(with_history(history, "why?")), PromptComplexity::Simple);
        let limited = RawInferenceRequest { max_tokens: Some(32_000), ..raw() };
        assert_eq!(
            complexity(limited),
            PromptComplexity::Simple,
            "max_tokens does not raise the complexity"
        );
        let complexity_for =
            |expected| complexity(RawInferenceRequest { expected_tokens: Some(expected), ..raw() });
        assert_eq!(
            (complexity_for(-1), complexity_for(2001)),
            (PromptComplexity::Simple, PromptComplexity::Expert)
        );
    }

    #[test]
    fn lengths_are_counted_in_characters() {
        let limits = RequestLimits { prompt_chars_max: 4, ..RequestLimits::default() };
        let prompt = "\u{1f600}\u{5b57}\u{e9}x";
        assert!(with_prompt(None, prompt).validate(&limits).is_ok());
        let over = with_prompt(None, &format!("{prompt}x"));
        assert_eq!(
            over.validate(&limits),
            Err(RequestError::PromptTooLong { chars: 5, chars_max: 4 })
        );
        let over = with_prompt(Some("\u{5b57}"), "why?");
        assert_eq!(over.validate(&limits).unwrap_err().field(), "prompt");
        let over = with_history(vec![ChatMessage::assistant("\u{5b57}\u{e9}")], "why?");
        assert_eq!(
            over.validate(&limits),
            Err(RequestError::PromptTooLong { chars: 6, chars_max: 4 })
        );
    }

    #[test]
    fn the_history_length_is_limited() {
        let with_turns = |count| with_history(vec![ChatMessage::user(""); count], "why?");
        assert!(with_turns(HISTORY_TURNS_MAX).validate(&RequestLimits::default()).is_ok());
        assert_eq!(rejected_field(with_turns(HISTORY_TURNS_MAX + 1)), "history");
    }

    #[test]
    fn tasks_travel_in_the_fields_that_older_members_read() {
        let embed = EmbedOrRerankInput { query: None, inputs: vec!["a".into()], truncate: true };
        let chat = vec![ChatMessage::system("s"), ChatMessage::tool_result("c", "3")];
        let inputs = r#"{"query":null,"inputs":["a"],"truncate":true}"#;
        for (task, fields) in [
            (
                Task::Chat(chat),
                json!({ "system": "s", "prompt": "3", "prompt_role": "tool", "call_id": "c" }),
            ),
            (Task::Completion("a".into()), json!({ "kind": "completion", "prompt": "a" })),
            (
                Task::Infill { prompt: "a".into(), suffix: "b".into() },
                json!({ "kind": "infill", "prompt": "a", "suffix": "b" }),
            ),
            (Task::Decision("{}".into()), json!({ "kind": "decision", "prompt": "{}" })),
            (Task::EmbedOrRerank(embed), json!({ "kind": "embedding", "prompt": inputs })),
        ] {
            let raw = RawInferenceRequest { task, ..raw() };
            let sent = json!(raw);
            assert!(fields.as_object().unwrap().iter().all(|(key, it)| sent[key] == *it), "{sent}");
            assert_eq!(serde_json::from_value::<RawInferenceRequest>(fields).unwrap(), raw);
        }
        for fields in [
            json!({ "kind": "completion", "prompt": "a", "system": "s" }),
            json!({ "kind": "rerank", "prompt": inputs }),
        ] {
            assert!(serde_json::from_value::<RawInferenceRequest>(fields).is_err());
        }
    }

    #[test]
    fn tools_are_validated_and_filtered_by_tool_choice() {
        let tool = |name: &str| Tool {
            name: name.into(),
            description: None,
            parameters: serde_json::json!({ "type": "object" }),
            is_strict: false,
        };
        let callable_tools = |tool_choice| {
            let raw =
                RawInferenceRequest { tools: vec![tool("a"), tool("b")], tool_choice, ..raw() };
            raw.validate(&RequestLimits::default()).map(|request| {
                let tools = request.tools.unwrap();
                let names: Vec<_> = tools.tools.iter().map(|tool| tool.name.clone()).collect();
                (names.concat(), tools.must_call)
            })
        };
        assert_eq!(callable_tools(ToolChoice::Auto), Ok(("ab".into(), false)));
        assert_eq!(callable_tools(ToolChoice::Required), Ok(("ab".into(), true)));
        assert_eq!(callable_tools(ToolChoice::Named("b".into())), Ok(("b".into(), true)));
        assert_eq!(
            callable_tools(ToolChoice::Named("c".into())).unwrap_err().field(),
            "tool_choice"
        );
        let none = RawInferenceRequest { tool_choice: ToolChoice::Required, ..raw() };
        assert_eq!(rejected_field(none), "tool_choice");
        for tools in [
            vec![tool(""); 1],
            vec![tool(&"x".repeat(TOOL_NAME_CHARS_MAX + 1))],
            vec![tool("a"); TOOLS_MAX + 1],
            vec![Tool { parameters: serde_json::json!([]), ..tool("a") }],
        ] {
            assert_eq!(rejected_field(RawInferenceRequest { tools, ..raw() }), "tools");
        }
        let long = Tool { description: Some("x".repeat(8 << 20)), ..tool("a") };
        assert_eq!(rejected_field(RawInferenceRequest { tools: vec![long], ..raw() }), "prompt");
        let format =
            Some(StructuredOutputFormat::JsonSchema(serde_json::json!({ "type": "text" })));
        assert_eq!(rejected_field(RawInferenceRequest { format, ..raw() }), "response_format");
    }

    #[test]
    fn max_tokens_is_clamped_to_the_limit() {
        const MAX: i64 = 32_768;
        let resolve = |max_tokens| {
            let raw = RawInferenceRequest { max_tokens: Some(max_tokens), ..raw() };
            raw.validate(&RequestLimits::default()).unwrap().max_tokens
        };
        for (requested, expected) in
            [(1, 1), (MAX, MAX), (MAX + 1, MAX), (i64::MAX, MAX), (-1, MAX), (i64::MIN, MAX)]
        {
            assert_eq!(resolve(requested), usize::try_from(expected).unwrap());
        }
        assert_eq!(
            rejected_field(RawInferenceRequest { max_tokens: Some(0), ..raw() }),
            "max_tokens"
        );
    }

    #[test]
    fn numbers_out_of_range_are_refused() {
        for value in [-0.1, 2.0000001, f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            let raw = RawInferenceRequest { temperature: Some(value), ..raw() };
            assert_eq!(rejected_field(raw), "temperature", "{value}");
        }
        for value in [-1.0, 1.0000001, f64::NAN, f64::INFINITY] {
            assert_eq!(
                rejected_field(RawInferenceRequest { top_p: Some(value), ..raw() }),
                "top_p"
            );
            assert_eq!(
                rejected_field(RawInferenceRequest { min_p: Some(value), ..raw() }),
                "min_p"
            );
        }
        for value in [-2.1, 2.1, f64::NAN] {
            let frequency = RawInferenceRequest { frequency_penalty: Some(value), ..raw() };
            assert_eq!(rejected_field(frequency), "frequency_penalty");
            let presence = RawInferenceRequest { presence_penalty: Some(value), ..raw() };
            assert_eq!(rejected_field(presence), "presence_penalty");
        }
        for value in [0.0, -1.0, 10.1, f64::NAN] {
            let raw = RawInferenceRequest { repeat_penalty: Some(value), ..raw() };
            assert_eq!(rejected_field(raw), "repeat_penalty");
        }
        for seed in [-2, 1 << 53] {
            assert_eq!(rejected_field(RawInferenceRequest { seed: Some(seed), ..raw() }), "seed");
        }
        let effort = RawInferenceRequest { reasoning_effort: Some("much".into()), ..raw() };
        assert_eq!(rejected_field(effort), "reasoning_effort");
    }

    #[test]
    fn range_boundaries_are_accepted() {
        for temperature in [0.0, -0.0, 2.0] {
            let request = RawInferenceRequest { temperature: Some(temperature), ..raw() };
            let request = request.validate(&RequestLimits::default()).unwrap();
            assert!(request.sampling.temperature.unwrap().is_sign_positive());
        }
        for top_p in [0.0, 1.0] {
            let at_bounds =
                RawInferenceRequest { top_p: Some(top_p), seed: Some((1 << 53) - 1), ..raw() };
            assert!(at_bounds.validate(&RequestLimits::default()).is_ok());
        }
    }

    #[test]
    fn negative_seed_means_random_and_negative_top_k_means_all() {
        let raw = RawInferenceRequest { seed: Some(-1), top_k: Some(-1), ..raw() };
        let sampling = raw.validate(&RequestLimits::default()).unwrap().sampling;
        assert_eq!((sampling.seed, sampling.top_k), (None, Some(0)));
    }

    #[test]
    fn stop_sequences_are_limited_and_empty_ones_dropped() {
        let stop = |strings: Vec<String>| RawInferenceRequest { stop: strings, ..raw() };
        assert!(stop(vec!["\u{5b57}".repeat(64); 64]).validate(&RequestLimits::default()).is_ok());
        assert_eq!(rejected_field(stop(vec!["x".into(); 65])), "stop");
        assert_eq!(rejected_field(stop(vec!["\u{5b57}".repeat(65)])), "stop");
        let request =
            stop(vec![String::new(), "x".into()]).validate(&RequestLimits::default()).unwrap();
        assert_eq!(request.stop, ["x"]);
    }

    #[test]
    fn an_unknown_tier_is_refused_and_the_tiers_are_listed() {
        let raw = RawInferenceRequest { tier: Some("cloud".into()), ..raw() };
        let message = raw.validate(&RequestLimits::default()).unwrap_err().to_string();
        assert_eq!(
            message,
            "unknown tier \"cloud\"; expected edge, local or pool (or their aliases nano, medium or large)"
        );
    }

    #[test]
    fn a_model_name_has_no_control_characters() {
        for name in ["", "a\nb", "\u{0}"] {
            assert_eq!(
                rejected_field(RawInferenceRequest { model: Some(name.into()), ..raw() }),
                "model"
            );
        }
        let long = RawInferenceRequest { model: Some("m".repeat(257)), ..raw() };
        assert_eq!(rejected_field(long), "model");
    }

    proptest! {
        #[test]
        fn validated_requests_are_within_limits(
            prompt: String, system: Option<String>, turns: Vec<String>, max_tokens: Option<i64>,
            temperature: Option<f64>, top_p: Option<f64>, seed: Option<i64>, stop: Vec<String>,
            tier: Option<String>, model: Option<String>,
        ) {
            let limits = RequestLimits { prompt_chars_max: 20, ..RequestLimits::default() };
            let history = system.map(ChatMessage::system).into_iter().chain(turns.into_iter().map(ChatMessage::assistant));
            let raw = RawInferenceRequest {
                max_tokens, temperature, top_p, seed, stop, tier, model,
                ..with_history(history.collect(), &prompt)
            };
            if let Ok(request) = raw.validate(&limits) {
                prop_assert!(request.messages().any(|it| !it.text.trim().is_empty()));
                let chars: usize = request.messages().map(|it| it.text.chars().count()).sum();
                prop_assert!(chars <= 20);
                prop_assert!(request.task.history().len() <= HISTORY_TURNS_MAX);
                prop_assert!((1..=limits.max_tokens_max).contains(&request.max_tokens));
                prop_assert!((0.0..=2.0).contains(&request.sampling.temperature.unwrap_or_default()));
                prop_assert!(request.stop.len() <= STOP_STRINGS_MAX);
            }
        }
    }
}
