//! Request body and response stream of OpenAI's chat completions and completions endpoints.

use std::time::Duration;

use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::conversation::{ChatMessageRef, InferenceRequestKind, Role};
use bizra_domain::inference::image::Image;
use bizra_domain::inference::logprobs::TokenLogprobs;
use bizra_domain::inference::tools::{StructuredOutputFormat, Tool, ToolCall};
use bizra_domain::inference::{FinishReason, InferenceRequest};
use bizra_domain::sse::{SseEvent, SseParser};
use bizra_domain::text_stream::TextStreamDecoder;
use bizra_engine::sampler::REPEAT_LAST_N;
use bizra_protocol::opaque::TOOL_CALL_ITEM;
use bizra_protocol::tool_calls::ToolCallAccumulator;
use reqwest::Response;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::openai::chunk::{
    ChunkDelta, ChunkUsage, CompletionStreamEvent, TextChunkTemplate, parse_chunk_or_response,
    parse_event,
};
use crate::upstream::{
    LOGPROBS_MAX, RESPONSE_BYTES_MAX, ServerTimeouts, TEXT_BYTES_MAX, drain_in_background,
    read_body_limited, root_cause_message,
};

/// Timeout for events after the finish reason, such as usage. The text is complete by then, so a timeout loses none of
/// it.
const USAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size of one event, in bytes. An event holds one token's text, or the final statistics.
const EVENT_BYTES_MAX: usize = 256 * 1024;

/// Server-sent event stream from an OpenAI-compatible server. Dropping it closes the connection, which cancels
/// generation.
#[derive(Debug)]
pub struct OpenAiEventStream {
    response: Option<Response>,
    parser: SseParser,
    template: TextChunkTemplate,
    timeouts: ServerTimeouts,
    has_started: bool,
    finish_reason: Option<FinishReason>,
    usage: ChunkUsage,
    tool_calls: ToolCallAccumulator,
    reasoning_items: Vec<Value>,
    /// Text received so far, if the request forces a tool call and the whole text is to be parsed as that call.
    tool_call_text: String,
    /// Bytes of text, reasoning and tool calls received so far.
    received_bytes: usize,
    logprobs: Vec<TokenLogprobs>,
    stop_sequence: Option<String>,
    token_texts: Vec<String>,
    /// Model name in the latest chunk that had one.
    model: Option<String>,
    /// Text that arrived in the same event as reasoning, and is emitted after it.
    pending_text: Option<String>,
    /// Matcher for the stop strings in [`ResponsePostprocessOptions::stop`]; `None` once the text has ended.
    stop_decoder: Option<TextStreamDecoder>,
    /// Bytes of text emitted so far.
    emitted_bytes: usize,
    /// Whether a stop string was matched.
    is_stopped: bool,
    options: ResponsePostprocessOptions,
}

/// Settings from the request that determine how the response text is post-processed.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResponsePostprocessOptions {
    /// Start of the answer as supplied in the request (assistant prefill). Some servers repeat it in their response.
    pub(crate) prefill: String,
    /// Whether the whole text is a tool call, to be parsed by [`ToolCall::parse_constrained_output`].
    pub(crate) is_tool_call: bool,
    /// Whether to record the text of each generated token; llama.cpp sends one token per chunk.
    pub(crate) records_tokens: bool,
    /// Stop strings that the node detects itself, rather than sending them to the server.
    pub(crate) stop: Vec<String>,
    /// Names of the request's parameters that were not sent.
    pub(crate) omitted_parameters: Vec<String>,
    /// Whether the request has parameters that the node does not know.
    pub(crate) has_extra_parameters: bool,
}

impl OpenAiEventStream {
    /// Wraps the streaming HTTP response `response`.
    pub(super) fn new(
        response: Response,
        timeouts: ServerTimeouts,
        options: ResponsePostprocessOptions,
    ) -> Self {
        Self {
            response: Some(response),
            parser: SseParser::new(EVENT_BYTES_MAX),
            template: TextChunkTemplate::default(),
            timeouts,
            has_started: false,
            finish_reason: None,
            usage: ChunkUsage::default(),
            tool_calls: ToolCallAccumulator::default(),
            reasoning_items: Vec::new(),
            received_bytes: 0,
            logprobs: Vec::new(),
            stop_sequence: None,
            token_texts: Vec::new(),
            model: None,
            pending_text: None,
            tool_call_text: String::new(),
            stop_decoder: (!options.stop.is_empty()).then(|| TextStreamDecoder::new(&options.stop)),
            emitted_bytes: 0,
            is_stopped: false,
            options,
        }
    }

    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// If the connection breaks, the server reports an error or times out, or the stream ends without a finish reason.
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        if let Some(text) = self.pending_text.take() {
            return Ok(GenerationEvent::Text(text));
        }
        if self.is_stopped {
            return Ok(self.finish_at_stop_sequence());
        }
        let mut timeout_at = None;
        loop {
            while let Some(event) =
                self.parser.next_event().map_err(|error| self.invalid_response_error(&error))?
            {
                // Only events reset the timeout; keep-alive comments are not progress.
                timeout_at = None;
                if let Some(output) = self.handle_event(&event)? {
                    return Ok(output);
                }
            }
            let timeout = match self.finish_reason {
                Some(_) => self.next_token_timeout().min(USAGE_TIMEOUT),
                None => self.next_token_timeout(),
            };
            let Some(response) = &mut self.response else { return self.handle_eof() };
            let deadline = *timeout_at.get_or_insert_with(|| Instant::now() + timeout);
            match tokio::time::timeout_at(deadline, response.chunk()).await {
                Ok(Ok(Some(bytes))) => {
                    self.parser
                        .push(&bytes)
                        .map_err(|error| self.invalid_response_error(&error))?;
                }
                Ok(Ok(None)) => {
                    self.response = None;
                    let last = self
                        .parser
                        .finish()
                        .map_err(|error| self.invalid_response_error(&error))?;
                    let output = last.map(|event| self.handle_event(&event)).transpose()?;
                    if let Some(output) = output.flatten() {
                        return Ok(output);
                    }
                }
                // The text is complete; only usage is missing.
                Ok(Err(_)) | Err(_) if self.finish_reason.is_some() => return self.handle_eof(),
                Ok(Err(error)) => return Err(self.connection_error(root_cause_message(&error))),
                Err(_) if self.has_started => {
                    return Err(ServerError::Stalled(self.next_token_timeout()));
                }
                Err(_) => return Err(ServerError::ResponseTimeout(self.next_token_timeout())),
            }
        }
    }

    fn next_token_timeout(&self) -> Duration {
        if self.has_started { self.timeouts.between_tokens } else { self.timeouts.first_token }
    }

    fn handle_event(&mut self, event: &SseEvent) -> Result<Option<GenerationEvent>, ServerError> {
        if let Some(text) = self.template.read(event) {
            // Nearly every chunk is text that needs no more than its limit.
            let ResponsePostprocessOptions { prefill, is_tool_call, records_tokens, .. } =
                &self.options;
            let is_plain = prefill.is_empty()
                && !is_tool_call
                && !records_tokens
                && self.stop_decoder.is_none();
            if is_plain && self.received_bytes + text.len() <= TEXT_BYTES_MAX {
                self.received_bytes += text.len();
                return Ok(Some(GenerationEvent::Text(text)));
            }
            return self.handle_delta(ChunkDelta { text, ..ChunkDelta::default() });
        }
        let delta = match parse_event(event)? {
            // llama-cpp-python sends only `[DONE]` when it aborts an answer for another request, so this alone does not
            // prove that the text is complete.
            CompletionStreamEvent::Done => {
                let Some(finish) = self.finish_reason else {
                    let reason = "the response stream ended without a finish reason";
                    return Err(ServerError::InvalidResponse(reason.to_owned()));
                };
                drain_in_background(self.response.take());
                return Ok(Some(self.build_end_event(finish)));
            }
            CompletionStreamEvent::Delta(delta) => delta,
        };
        self.template.learn(event, &delta);
        self.handle_delta(delta)
    }

    fn handle_delta(
        &mut self,
        mut delta: ChunkDelta,
    ) -> Result<Option<GenerationEvent>, ServerError> {
        self.has_started = true;
        let has_call = !delta.tool_calls.is_empty();
        self.received_bytes +=
            take_calls_and_state(&mut self.tool_calls, &mut self.reasoning_items, &mut delta);
        self.finish_reason = delta.finish_reason.or(self.finish_reason);
        if let Some(usage) = delta.usage {
            // Some servers send cumulative usage in every event; the last one wins.
            self.usage = usage;
        }
        self.stop_sequence = delta.stop_sequence.or(self.stop_sequence.take());
        self.model = delta.model.or(self.model.take());
        self.received_bytes += delta.text.len() + delta.reasoning.len();
        if self.received_bytes > TEXT_BYTES_MAX || self.logprobs.len() > LOGPROBS_MAX {
            return Err(answer_too_long_error());
        }
        if let Some((tokens, processed)) = delta.prompt_progress {
            return Ok(Some(GenerationEvent::Prompt { tokens, processed }));
        }
        if self.options.records_tokens && !delta.text.is_empty() {
            self.token_texts.push(delta.text.clone());
        }
        if self.options.is_tool_call {
            self.tool_call_text.push_str(&delta.text);
            return Ok((!delta.text.is_empty()).then_some(GenerationEvent::ToolCallToken));
        }
        self.logprobs.extend(delta.logprobs);
        let has_token = !delta.text.is_empty();
        let text = strip_echoed_prefill(&mut self.options.prefill, delta.text);
        let text = self.text_before_stop_string(text);
        if self.is_stopped && text.is_empty() {
            return Ok(Some(self.finish_at_stop_sequence()));
        }
        let text = (!text.is_empty()).then_some(text);
        if !delta.reasoning.is_empty() {
            self.pending_text = text;
            return Ok(Some(GenerationEvent::Reasoning(delta.reasoning)));
        }
        // A withheld token still occupies the KV cache.
        let is_withheld = has_token && self.stop_decoder.is_some();
        Ok(text
            .map(GenerationEvent::Text)
            .or(has_call.then_some(GenerationEvent::ToolCallToken))
            .or(is_withheld.then_some(GenerationEvent::WithheldToken)))
    }

    /// Returns the part of the streamed `text` that can be emitted, holding back any suffix that might begin a stop
    /// string. Closes the connection if a stop string is found.
    fn text_before_stop_string(&mut self, text: String) -> String {
        let Some(mut stop_decoder) = self.stop_decoder.take() else { return text };
        let mut decoded = stop_decoder.push(text.as_bytes());
        match (decoded.stopped_by, self.finish_reason) {
            (Some(stop), _) => {
                (self.stop_sequence, self.response, self.is_stopped) = (Some(stop), None, true)
            }
            (None, Some(_)) => decoded.text.push_str(&stop_decoder.finish().text),
            (None, None) => self.stop_decoder = Some(stop_decoder),
        }
        self.emitted_bytes += decoded.text.len();
        decoded.text
    }

    fn finish_at_stop_sequence(&mut self) -> GenerationEvent {
        let mut start = 0;
        self.logprobs.retain(|token| {
            start += token.bytes.len();
            start - token.bytes.len() < self.emitted_bytes
        });
        self.build_end_event(FinishReason::Stop)
    }

    /// Handles a stream that ended without `[DONE]`. The answer counts as complete only if a finish reason was
    /// received.
    fn handle_eof(&mut self) -> Result<GenerationEvent, ServerError> {
        match self.finish_reason {
            Some(finish) => Ok(self.build_end_event(finish)),
            None => Err(self.connection_error("stream ended without its final event".to_owned())),
        }
    }

    /// Classifies a broken connection: unreachable if nothing was received yet, otherwise interrupted.
    fn connection_error(&self, reason: String) -> ServerError {
        if self.has_started {
            ServerError::Disconnected(reason)
        } else {
            ServerError::Unreachable(reason)
        }
    }

    fn invalid_response_error(&self, error: &dyn std::fmt::Display) -> ServerError {
        ServerError::InvalidResponse(error.to_string())
    }

    fn build_end_event(&mut self, finish_reason: FinishReason) -> GenerationEvent {
        let calls = self
            .tool_calls
            .take_calls()
            .into_iter()
            .map(ToolCall::from)
            .chain(ToolCall::parse_constrained_output(&self.tool_call_text));
        let logprobs = std::mem::take(&mut self.logprobs);
        let stop_sequence = self.stop_sequence.take();
        let end = build_generation_end_event(finish_reason, self.usage, calls.collect());
        let (token_texts, model) = (std::mem::take(&mut self.token_texts), self.model.take());
        GenerationEvent::from(GenerationEndEvent {
            logprobs,
            stop_sequence,
            token_texts,
            model,
            omitted_parameters: std::mem::take(&mut self.options.omitted_parameters),
            reasoning_items: std::mem::take(&mut self.reasoning_items),
            ..end
        })
    }
}

/// Takes the fragments of tool calls and of reasoning state out of `delta`, and returns their size in bytes.
fn take_calls_and_state(
    calls: &mut ToolCallAccumulator,
    reasoning_items: &mut Vec<Value>,
    delta: &mut ChunkDelta,
) -> usize {
    let mut bytes = 0;
    for detail in delta.reasoning_details.drain(..).filter(Value::is_object) {
        bytes += add_reasoning_detail(reasoning_items, detail);
    }
    for (position, fragment) in delta.tool_calls.drain(..).enumerate() {
        bytes += fragment.arguments.len() + fragment.name.as_ref().map_or(0, String::len);
        let index = calls.add(fragment);
        if let Some((_, content)) = delta.extra_contents.iter().find(|it| it.0 == position) {
            let item = json!({ "type": TOOL_CALL_ITEM, "index": index, "extra_content": content });
            bytes += item.to_string().len();
            reasoning_items.push(item);
        }
    }
    bytes
}

/// Appends a fragment of `reasoning_details`, which continues the last item if that is the same text. Returns the
/// number of bytes that it adds.
fn add_reasoning_detail(items: &mut Vec<Value>, detail: Value) -> usize {
    let continues = |last: &&mut Value| {
        ["type", "index"].iter().all(|key| last[key] == detail[key])
            && last["data"].is_null()
            && last["signature"].as_str().is_none_or(str::is_empty)
    };
    let Some(last) = items.last_mut().filter(continues) else {
        let bytes = detail.to_string().len();
        items.push(detail);
        return bytes;
    };
    let mut bytes = 0;
    for key in ["text", "summary", "signature"] {
        let Some(fragment) = detail[key].as_str() else { continue };
        bytes += fragment.len();
        match &mut last[key] {
            Value::String(text) => text.push_str(fragment),
            other => *other = fragment.into(),
        }
    }
    bytes
}

fn build_generation_end_event(
    finish_reason: FinishReason,
    usage: ChunkUsage,
    calls: Vec<ToolCall>,
) -> GenerationEndEvent {
    let ChunkUsage { prompt_tokens, cached_tokens, completion_tokens, details: usage_details } =
        usage;
    let end = GenerationEndEvent::new(finish_reason);
    GenerationEndEvent { prompt_tokens, cached_tokens, completion_tokens, usage_details, ..end }
        .with_tool_calls(calls)
}

fn answer_too_long_error() -> ServerError {
    ServerError::InvalidResponse(format!("answer exceeds {TEXT_BYTES_MAX} bytes"))
}

/// Length in bytes up to which an assistant prefill (the given start of an answer) is too short to detect an echo. Some
/// servers echo the prefill, and the echo is removed. But a first chunk that equals such a short prefill may be real
/// output, so it is kept.
const AMBIGUOUS_PREFILL_BYTES_MAX: usize = 4;

/// Removes the assistant prefill `prefill` from the first non-empty `text` if the server echoed it, and clears
/// `prefill`.
fn strip_echoed_prefill(prefill: &mut String, text: String) -> String {
    if text.is_empty() || prefill.is_empty() {
        return text;
    }
    let original = std::mem::take(prefill);
    let rest = text.strip_prefix(original.trim_end());
    rest.filter(|rest| !rest.is_empty() || original.len() > AMBIGUOUS_PREFILL_BYTES_MAX)
        .map(str::to_owned)
        .unwrap_or(text)
}

/// Reads a non-streaming response into its reasoning, text and end parts.
pub(super) async fn read_complete_response(
    response: Response,
    mut options: ResponsePostprocessOptions,
) -> Result<[GenerationEvent; 3], ServerError> {
    let body = read_body_limited(response, RESPONSE_BYTES_MAX).await?;
    let body =
        String::from_utf8(body).map_err(|error| ServerError::InvalidResponse(error.to_string()))?;
    let mut delta = parse_chunk_or_response(&body)?;
    let (mut calls, mut reasoning_items) = (ToolCallAccumulator::default(), Vec::new());
    let tool_call_bytes = take_calls_and_state(&mut calls, &mut reasoning_items, &mut delta);
    if delta.text.len() + delta.reasoning.len() + tool_call_bytes > TEXT_BYTES_MAX {
        return Err(answer_too_long_error());
    }
    let Some(mut finish_reason) = delta.finish_reason else {
        return Err(ServerError::InvalidResponse(
            "the chat completion response has no finish reason".to_owned(),
        ));
    };
    let mut calls: Vec<_> = calls.take_calls().into_iter().map(ToolCall::from).collect();
    let (text, logprobs) = match options.is_tool_call {
        true => {
            calls.extend(ToolCall::parse_constrained_output(&delta.text));
            (String::new(), Vec::new())
        }
        false => (strip_echoed_prefill(&mut options.prefill, delta.text), delta.logprobs),
    };
    let mut stop_decoder = TextStreamDecoder::new(&options.stop);
    let (head, tail) = (stop_decoder.push(text.as_bytes()), stop_decoder.finish());
    if tail.stopped_by.is_some() {
        finish_reason = FinishReason::Stop;
    }
    let text = head.text + &tail.text;
    let end = build_generation_end_event(finish_reason, delta.usage.unwrap_or_default(), calls);
    let end = GenerationEndEvent {
        logprobs,
        stop_sequence: tail.stopped_by.or(delta.stop_sequence),
        model: delta.model,
        omitted_parameters: options.omitted_parameters,
        reasoning_items,
        ..end
    };
    Ok([
        GenerationEvent::Reasoning(delta.reasoning),
        GenerationEvent::Text(text),
        GenerationEvent::from(end),
    ])
}

/// Returns the endpoint for a request kind, relative to the base URL.
pub(super) const fn endpoint_path(kind: InferenceRequestKind) -> &'static str {
    match kind {
        InferenceRequestKind::Chat => "chat/completions",
        InferenceRequestKind::Completion | InferenceRequestKind::Infill => "completions",
        InferenceRequestKind::Decision => "systemone",
        InferenceRequestKind::Embedding => "embeddings",
        InferenceRequestKind::Rerank => "rerank",
    }
}

/// Request field for chat template variables in llama.cpp, vLLM and SGLang.
pub(crate) const TEMPLATE_KWARGS_FIELD: &str = "chat_template_kwargs";

/// Names of a message's reasoning field: the first for llama.cpp and DeepSeek, the second for vLLM, Ollama and
/// OpenRouter.
const REASONING_KEYS: [&str; 2] = ["reasoning_content", "reasoning"];

/// Name of `max_tokens` for OpenAI's newer models.
pub(super) const MAX_COMPLETION_TOKENS_FIELD: &str = "max_completion_tokens";

/// Minimum `top_p` sent. vLLM rejects 0; like 0, this value keeps only the most likely token.
const TOP_P_MIN: f64 = 1e-6;

/// Optional request fields that a server may reject. Each entry is a substring to look for in the error message, and
/// the fields to remove before retrying.
const OPTIONAL_FIELDS: [(&str, &[&str]); 9] = [
    // A server that rejects unknown fields.
    ("cache_salt", &["cache_salt"]),
    (TEMPLATE_KWARGS_FIELD, &[TEMPLATE_KWARGS_FIELD]),
    // A model with a fixed temperature.
    ("temperature", &["temperature"]),
    // A model without reasoning.
    ("reasoning_effort", &["reasoning_effort"]),
    // A server that does not support assistant prefill.
    ("continue_final_message", &["continue_final_message", "add_generation_prompt"]),
    ("add_generation_prompt", &["continue_final_message", "add_generation_prompt"]),
    // `max_tokens` exceeds the remaining context. Without it, the server uses what remains.
    ("context length", &["max_tokens"]),
    ("too large", &["max_tokens"]),
    ("max_new_tokens", &["max_tokens"]),
];

/// Removes or renames the optional fields of `body` that the error `server_error` mentions. Returns whether `body`
/// changed.
pub(super) fn remove_rejected_fields(body: &mut Map<String, Value>, server_error: &str) -> bool {
    if server_error.contains(MAX_COMPLETION_TOKENS_FIELD)
        && let Some(max_tokens) = body.remove("max_tokens")
    {
        body.insert(MAX_COMPLETION_TOKENS_FIELD.to_owned(), max_tokens);
        return true;
    }
    let rejected = OPTIONAL_FIELDS.iter().filter(|(needle, _)| server_error.contains(needle));
    let mut is_changed = false;
    for key in rejected.flat_map(|(_, keys)| *keys) {
        is_changed |= body.remove(*key).is_some();
    }
    // A server that rejects the reasoning fields has no model that reads them.
    let words: Vec<&str> =
        server_error.split(|it: char| !it.is_alphanumeric() && it != '_').collect();
    let messages = body.get_mut("messages").and_then(Value::as_array_mut).into_iter().flatten();
    for message in messages.filter_map(Value::as_object_mut) {
        for key in REASONING_KEYS.iter().filter(|key| words.contains(key)) {
            is_changed |= message.remove(*key).is_some();
        }
    }
    is_changed
}

/// Serializes a message in OpenAI's chat format.
pub(super) fn message_json(chat_message: ChatMessageRef<'_>, is_llama_cpp: bool) -> Value {
    let mut message = json!({ "role": chat_message.role.as_str(), "content": chat_message.text });
    if !chat_message.reasoning.is_empty() {
        for key in &REASONING_KEYS[..if is_llama_cpp { 1 } else { 2 }] {
            message[key] = chat_message.reasoning.into();
        }
    }
    if let Some(id) = chat_message.call_id {
        message["tool_call_id"] = id.into();
    }
    if !chat_message.images.is_empty() {
        let image_json =
            |image: &Image| json!({ "type": "image_url", "image_url": { "url": image.to_url() } });
        let text = Some(chat_message.text).filter(|text| !text.is_empty());
        let text = text.map(|text| json!({ "type": "text", "text": text }));
        message["content"] = chat_message.images.iter().map(image_json).chain(text).collect();
    }
    if !chat_message.tool_calls.is_empty() {
        let call = |call: &ToolCall| {
            // Servers reject arguments that are not JSON, and clients send an empty string for no arguments.
            let arguments = call.arguments_object().to_string();
            let function = json!({ "name": call.name, "arguments": arguments });
            json!({ "id": call.id, "type": "function", "function": function })
        };
        message["tool_calls"] = chat_message.tool_calls.iter().map(call).collect();
        if chat_message.text.is_empty() {
            message["content"] = Value::Null;
        }
    }
    if let Some(state) = chat_message.reasoning_state.filter(|_| !is_llama_cpp) {
        let details: Vec<Value> = state.items(|it| it.starts_with("reasoning.")).cloned().collect();
        if !details.is_empty() {
            message["reasoning_details"] = details.into();
        }
        for item in
            state.items(|it| it == TOOL_CALL_ITEM).filter(|it| it["extra_content"].is_object())
        {
            if let Some(call) =
                message.pointer_mut(&format!("/tool_calls/{}", item["index"].as_u64().unwrap_or(0)))
            {
                call["extra_content"] = item["extra_content"].clone();
            }
        }
    }
    message
}

/// Copies the reasoning text of an interrupted answer into the last message of `body`, so that llama.cpp resumes the
/// answer instead of reasoning again from the start.
pub(crate) fn add_reasoning_prefill(request: &InferenceRequest, body: &mut Map<String, Value>) {
    let last = body.get_mut("messages").and_then(Value::as_array_mut).and_then(|it| it.last_mut());
    if let (Some(last), Some(prefix)) =
        (last, request.prefix.as_ref().filter(|it| !it.reasoning.is_empty()))
    {
        last["reasoning_content"] = prefix.reasoning.as_str().into();
    }
}

/// Makes llama.cpp apply the same sampling steps, in the same order, as the node's built-in engine, and sets penalties
/// missing from `body` to neutral values. Adds a further sampler, in llama.cpp's order, only if `body` sets it.
pub(super) fn set_fixed_sampler_chain(body: &mut Map<String, Value>) {
    let samplers = [
        ("penalties", None),
        ("dry", Some("dry_multiplier")),
        ("top_n_sigma", Some("top_n_sigma")),
        ("top_k", None),
        ("typ_p", Some("typical_p")),
        ("top_p", None),
        ("min_p", None),
        ("xtc", Some("xtc_probability")),
        ("temperature", None),
        ("adaptive_p", Some("adaptive_target")),
    ];
    let samplers =
        samplers.iter().filter(|(_, switch)| switch.is_none_or(|it| body.contains_key(it)));
    let samplers: Value = samplers.map(|it| it.0).collect();
    for (name, value) in [
        ("samplers", samplers),
        ("mirostat", json!(0)),
        ("dynatemp_range", json!(0)),
        ("min_keep", json!(0)),
        ("ignore_eos", json!(false)),
        ("repeat_last_n", json!(REPEAT_LAST_N)),
        ("repeat_penalty", json!(1)),
        ("frequency_penalty", json!(0)),
        ("presence_penalty", json!(0)),
    ] {
        body.entry(name).or_insert(value);
    }
}

/// Serializes a tool definition in OpenAI's format, which Ollama also uses.
pub(crate) fn tool_json(tool: &Tool) -> Value {
    let mut function = json!({ "name": tool.name, "parameters": tool.parameters });
    if let Some(description) = &tool.description {
        function["description"] = description.as_str().into();
    }
    if tool.is_strict {
        function["strict"] = true.into();
    }
    json!({ "type": "function", "function": function })
}

/// Builds the JSON request body, except for `stream` and `stream_options`.
pub(crate) fn request_body(
    model: &str,
    request: &InferenceRequest,
    is_llama_cpp: bool,
) -> Map<String, Value> {
    let sampling = &request.sampling;
    let mut body = Map::new();
    let mut set = |name: &str, value: Value| body.insert(name.to_owned(), value);
    set("model", model.into());
    // A provider gets none of the defaults and synonyms that self-hosted servers need, since it may reject them.
    let is_provider = request.is_outbound && !is_llama_cpp;
    if !(is_provider && request.is_max_tokens_implicit) {
        set("max_tokens", request.max_tokens.into());
    }
    match request.kind() {
        InferenceRequestKind::Chat => {
            set("messages", request.messages().map(|it| message_json(it, is_llama_cpp)).collect());
            if request.task.prompt_role() == Role::Assistant && !is_provider {
                // vLLM and llama.cpp need these flags to continue an assistant prefill.
                set("continue_final_message", true.into());
                set("add_generation_prompt", false.into());
            }
        }
        _ => _ = set("prompt", request.task.prompt().into()),
    }
    if let Some(suffix) = request.task.suffix() {
        set("suffix", suffix.into());
    }
    if let Some(temperature) = sampling.temperature {
        set("temperature", temperature.into());
    }
    if let Some(top_p) = sampling.top_p {
        set("top_p", top_p.max(TOP_P_MIN).into());
    }
    if let Some(seed) = sampling.seed {
        set("seed", seed.into());
    }
    for (name, value) in sampling.extra_parameters() {
        if name == "repeat_penalty" {
            // vLLM, SGLang and TGI use this name; llama.cpp and LM Studio use `repeat_penalty`.
            set("repetition_penalty", value.clone());
            if is_provider {
                continue;
            }
        }
        set(name, value);
    }
    if let Some(logprobs) = request.logprobs {
        // llama.cpp returns no log probabilities if zero alternatives are requested.
        let top = logprobs.top.max(1).into();
        match request.kind() {
            InferenceRequestKind::Chat => {
                set("logprobs", true.into());
                set("top_logprobs", top);
            }
            _ => _ = set("logprobs", top),
        }
    }
    if let Some(effort) = request.reasoning_effort {
        set("reasoning_effort", effort.into());
        // Most templates switch reasoning by this variable, and not every server derives it from the effort.
        if request.kind() == InferenceRequestKind::Chat
            && (is_llama_cpp || effort == "none" && !is_provider)
        {
            let mut arguments = json!({ "enable_thinking": effort != "none" });
            if is_llama_cpp {
                arguments["reasoning_effort"] = effort.into();
            }
            set(TEMPLATE_KWARGS_FIELD, arguments);
        }
    }
    if let Some(tools) = &request.tools {
        set("tools", tools.tools.iter().map(tool_json).collect());
        set("tool_choice", if tools.must_call { "required" } else { "auto" }.into());
        if let Some(is_parallel) = tools.is_parallel {
            set("parallel_tool_calls", is_parallel.into());
        }
    }
    match request.format.as_deref() {
        None => {}
        Some(StructuredOutputFormat::Grammar(grammar)) => {
            _ = set("grammar", grammar.as_str().into())
        }
        Some(format) => {
            let any_object = json!({ "type": "object" });
            let (response_format, schema) = match format {
                StructuredOutputFormat::JsonSchema(schema) => (
                    json!({
                        "type": "json_schema",
                        "json_schema": { "name": "answer", "schema": schema },
                    }),
                    schema,
                ),
                _ => (json!({ "type": "json_object" }), &any_object),
            };
            set("response_format", response_format);
            if request.kind() == InferenceRequestKind::Completion {
                // For text completions, llama.cpp's server reads `json_schema` and ignores `response_format`.
                set("json_schema", schema.clone());
            }
        }
    }
    if !request.stop.is_empty() {
        set("stop", json!(request.stop));
    }
    // At an external server, they could name state that belongs to another account.
    for (name, value) in request.extra.values().iter().filter(|_| !request.is_outbound) {
        match (body.get_mut(name), value) {
            (None, _) => _ = body.insert(name.clone(), value.clone()),
            (Some(Value::Object(own)), Value::Object(given)) if name == TEMPLATE_KWARGS_FIELD => {
                own.extend(given.clone());
            }
            (Some(_), _) => {}
        }
    }
    body
}

/// Streaming options of a request: `stream` and `stream_options.include_usage`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamingOptions {
    pub(super) stream: bool,
    pub(super) include_usage: bool,
}

impl StreamingOptions {
    /// Disables `stream` or `include_usage` if the server's error `server_error` mentions it. Returns whether anything
    /// changed.
    pub(super) fn disable_rejected_option(&mut self, server_error: &str) -> bool {
        let (before, mut words) = (*self, server_error.split(|c: char| !c.is_alphanumeric()));
        if self.stream && self.include_usage && server_error.contains("stream_options") {
            self.include_usage = false;
        } else if words.any(|word| ["stream", "streaming", "streamed"].contains(&word)) {
            self.stream = false;
        }
        *self != before
    }

    /// Sets `stream` and `stream_options` in the request body.
    pub(super) fn write_to_request_body(self, body: &mut Map<String, Value>) {
        body.insert("stream".to_owned(), self.stream.into());
        if self.stream && self.include_usage {
            body.insert("stream_options".to_owned(), json!({ "include_usage": true }));
        } else {
            body.remove("stream_options");
        }
    }
}
