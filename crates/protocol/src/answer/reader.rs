//! Reads a provider's events or response, and decides which events can be sent before the gates have run.

use std::borrow::Cow;
use std::collections::{HashSet, VecDeque};
use std::mem::take;

use serde_json::{Map, Value, json};

use super::{AnswerSummary, Event, EventKind, Output, Part, StopReason, Withheld, visit_parts};
use crate::error::ProviderError;
use crate::tool_calls::{ClientToolCall, ToolCallAccumulator, ToolCallDelta};
use crate::{Api, type_of};

/// Query parameters that sign a link to a file in S3, Google Cloud Storage or Azure.
const URL_SIGNING_PARAMETERS: [&str; 8] = [
    "X-Amz-Credential=",
    "X-Amz-Security-Token=",
    "X-Amz-Signature=",
    "AWSAccessKeyId=",
    "X-Goog-Credential=",
    "X-Goog-Signature=",
    "Signature=",
    "sig=",
];

/// Domains of such links.
const STORAGE_DOMAINS: [&str; 5] = [
    ".amazonaws.com",
    ".blob.core.windows.net",
    ".oaiusercontent.com",
    ".r2.cloudflarestorage.com",
    "storage.googleapis.com",
];

/// Removes the signatures of links to stored files. A hosted tool returns its files that way, and the gates would take
/// them for leaks.
fn without_url_signatures(text: &str) -> Cow<'_, str> {
    let is_signing = |parameter: &str| {
        URL_SIGNING_PARAMETERS
            .iter()
            .any(|it| parameter.get(..it.len()).is_some_and(|name| name.eq_ignore_ascii_case(it)))
    };
    let without_signature = |word: &str| {
        let host = word.split_once("https://")?.1.split(['/', '?', '#']).next()?;
        let (path, query) =
            word.split_once('?').filter(|_| STORAGE_DOMAINS.iter().any(|it| host.ends_with(it)))?;
        let kept: Vec<_> = query.split('&').filter(|it| !is_signing(it)).collect();
        Some(format!("{path}?{}", kept.join("&")))
    };
    if !STORAGE_DOMAINS.iter().any(|it| text.contains(it)) {
        return text.into();
    }
    let words = text.split_inclusive(|it: char| it.is_whitespace() || "\"'<>()".contains(it));
    words
        .map(|it| without_signature(it).map_or(Cow::Borrowed(it), |it| (it + " ").into()))
        .collect::<String>()
        .into()
}

/// Reason why an answer cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadError {
    /// The provider reported an error.
    Provider(Box<ProviderError>),
    /// The data is not an answer in this API.
    Invalid(String),
}

/// Reader of one answer. The caller limits the size of the input.
#[derive(Debug)]
pub struct AnswerReader {
    api: Api,
    /// Whether the events are returned or withheld for the client, and not only read.
    keeps_events: bool,
    /// Whether to count cached tokens as ordinary input in the events and the response.
    pub hides_cache_usage: bool,
    /// Whether the usage of a chat completion was requested by the node and not by the client. It then gets no chunk
    /// of its own, since many clients expect a choice in every chunk.
    pub is_usage_unrequested: bool,
    outputs: VecDeque<Output>,
    /// Opening events, which wait for the first content: until then, another backend can still take over.
    opening: Vec<Event>,
    has_content: bool,
    withheld: Vec<Event>,
    is_withholding: bool,
    text: String,
    other_texts: HashSet<String>,
    usage: Map<String, Value>,
    /// Assembles the arguments of chat completions.
    accumulator: ToolCallAccumulator,
    /// The fields of each call of a chat completion, and whether it is a deprecated `function_call`.
    call_fields: Vec<(Map<String, Value>, bool)>,
    /// Index of the latest content block of a message.
    block_index: Option<u64>,
    /// Index, position in `withheld` and arguments of each `tool_use` block.
    tool_blocks: Vec<(Value, usize, String)>,
    has_stopped: bool,
    is_complete: bool,
    summary: AnswerSummary,
}

impl AnswerReader {
    /// Creates a reader. Unless `keeps_events` is set, it returns only text and reasoning.
    pub fn new(api: Api, keeps_events: bool) -> Self {
        Self {
            api,
            keeps_events,
            hides_cache_usage: false,
            is_usage_unrequested: false,
            outputs: VecDeque::new(),
            opening: Vec::new(),
            has_content: false,
            withheld: Vec::new(),
            is_withholding: false,
            text: String::new(),
            other_texts: HashSet::new(),
            usage: Map::new(),
            accumulator: ToolCallAccumulator::default(),
            call_fields: Vec::new(),
            block_index: None,
            tool_blocks: Vec::new(),
            has_stopped: false,
            is_complete: false,
            summary: AnswerSummary::default(),
        }
    }

    /// Returns the next thing that was found in the input so far.
    pub fn next_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Whether the model has stopped, so that at most the usage is missing.
    pub const fn has_stopped(&self) -> bool {
        self.has_stopped || self.is_complete
    }

    /// Whether the last event has been read.
    pub const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Reads a whole response. If `is_kept`, it is withheld for the client.
    ///
    /// # Errors
    /// If the response is an error, or has no content field.
    pub fn read_response(&mut self, mut response: Value, is_kept: bool) -> Result<(), ReadError> {
        check_for_error("", &response)?;
        let field = match self.api {
            Api::Chat => "choices",
            Api::Responses => "output",
            Api::Messages => "content",
        };
        if !response[field].is_array() || self.api == Api::Chat && !response[field][0].is_object() {
            return Err(ReadError::Invalid(format!("the response has no `{field}`")));
        }
        self.read_metadata(&mut response);
        let items = response[field].as_array().filter(|_| !is_kept).into_iter().flatten();
        self.summary.reasoning_items.extend(items.filter(|it| is_reasoning_item(it)).cloned());
        let (mut text, mut reasoning) = (String::new(), String::new());
        visit_parts(&mut response, &mut |part| match part {
            Part::Text(it) => text.push_str(it),
            Part::Reasoning(it) => reasoning.push_str(it),
            Part::ToolCall { .. } | Part::Other(_) => {}
        });
        self.output_reasoning(reasoning);
        self.output_text(text);
        self.other_text_of(&mut response);
        self.read_tool_calls(&mut response);
        (self.keeps_events, self.is_complete) = (false, true);
        self.summary.withheld = is_kept.then_some(Withheld::Response(response));
        Ok(())
    }

    /// Reads the server-sent event with this name and data. Returns whether it shows that the model makes progress.
    ///
    /// # Errors
    /// If the event is an error, is not a JSON object, or is out of order.
    pub fn read_event(&mut self, name: &str, data: &str) -> Result<bool, ReadError> {
        if data.trim() == "[DONE]" {
            self.is_complete |= self.api == Api::Chat;
            return Ok(true);
        }
        let mut data = match serde_json::from_str(data) {
            Ok(object @ Value::Object(_)) => object,
            _ if name == "error" => data.into(),
            _ => return Err(ReadError::Invalid("an event is not a JSON object".to_owned())),
        };
        check_for_error(name, &data)?;
        // The node sends its own.
        if name == "ping" || ["ping", "keepalive"].contains(&type_of(&data)) {
            return Ok(false);
        }
        self.read_metadata(&mut data);
        if !self.keeps_events {
            self.collect_reasoning_item(&data);
        }
        let name = if name == "message" { "" } else { name };
        let event = Event {
            name: name.to_owned(),
            data,
            kind: EventKind::Other,
            other_text: String::new(),
        };
        match self.api {
            Api::Chat => self.read_chunk(event),
            Api::Responses => self.read_responses_event(event),
            Api::Messages => self.read_messages_event(event)?,
        }
        Ok(true)
    }

    /// Ends the answer, once [`Self::next_output`] has returned everything.
    pub fn finish(&mut self) -> AnswerSummary {
        self.insert_chat_tool_calls();
        for (_, position, arguments) in take(&mut self.tool_blocks) {
            let Event { data, kind, .. } = &mut self.withheld[position];
            let input = &mut data["content_block"]["input"];
            if !arguments.trim().is_empty() {
                // The JSON is incomplete if the token limit was reached.
                let object = serde_json::from_str(&arguments).ok().filter(Value::is_object);
                *input = object.unwrap_or(arguments.into());
            } else if !is_blank(input) {
                // A call from code arrives whole, so the writer must not stream its arguments.
                *kind = EventKind::Other;
            }
        }
        let mut events = take(&mut self.opening);
        events.append(&mut self.withheld);
        for event in &mut events {
            self.read_tool_calls(&mut event.data);
            self.other_text_of(&mut event.data);
        }
        let mut summary = take(&mut self.summary);
        summary.withheld =
            summary.withheld.or(self.keeps_events.then_some(Withheld::Events(events)));
        let usage = Value::Object(take(&mut self.usage));
        summary.usage_details = crate::usage::UsageDetails::read(&usage);
        let count = |pointer: &str| usage.pointer(pointer)?.as_u64();
        (summary.input_tokens, summary.cached_tokens, summary.output_tokens) = match self.api {
            Api::Chat => {
                let input = count("/prompt_tokens");
                // Gemini and xAI count reasoning only in the total.
                let rest =
                    count("/total_tokens").zip(input).map(|(all, it)| all.saturating_sub(it));
                let cached = count("/prompt_tokens_details/cached_tokens");
                (input, cached, count("/completion_tokens").max(rest))
            }
            Api::Responses => (
                count("/input_tokens"),
                count("/input_tokens_details/cached_tokens"),
                count("/output_tokens"),
            ),
            Api::Messages => {
                // The work of compacting a conversation is reported only among the iterations.
                let iterations = || usage["iterations"].as_array().into_iter().flatten();
                let total = |of: fn(&Value) -> Option<u64>| {
                    of(&usage).max(iterations().filter_map(of).reduce(u64::saturating_add))
                };
                let output = total(|it| it["output_tokens"].as_u64());
                (total(anthropic_input_tokens), count("/cache_read_input_tokens"), output)
            }
        };
        summary
    }

    fn collect_reasoning_item(&mut self, event: &Value) {
        let items = &mut self.summary.reasoning_items;
        let item = match type_of(event) {
            "response.output_item.done" => &event["item"],
            "content_block_start" => &event["content_block"],
            _ => &Value::Null,
        };
        items.extend(is_reasoning_item(item).then(|| item.clone()));
        for key in ["thinking", "signature"] {
            if let (Some(delta), Some(block)) = (event["delta"][key].as_str(), items.last_mut()) {
                match &mut block[key] {
                    Value::String(text) => text.push_str(delta),
                    other => *other = delta.into(),
                }
            }
        }
    }

    /// Reads the model, the usage and the stop reason from a response or an event.
    fn read_metadata(&mut self, data: &mut Value) {
        let nested = ["response", "message"].into_iter().find(|it| data[it].is_object());
        let object = match nested {
            Some(key) => &mut data[key],
            None => data,
        };
        if let Some(model) = object["model"].as_str().filter(|it| !it.is_empty()) {
            self.summary.model = Some(model.to_owned());
        }
        for usage in [&object["x_groq"]["usage"], &object["usage"]] {
            let counts = usage.as_object().into_iter().flatten().filter(|(_, it)| !it.is_null());
            self.usage.extend(counts.map(|(key, it)| (key.clone(), it.clone())));
        }
        if object["usage"].is_object() {
            // OpenAI charges for both, and reports neither in the usage.
            let items = object["output"].as_array().into_iter().flatten();
            let searches = items.filter(|it| {
                type_of(it) == "web_search_call" && ["", "search"].contains(&type_of(&it["action"]))
            });
            if let searches @ 1.. = searches.count() {
                let counts = json!({ "web_search_requests": searches });
                self.usage.insert("server_tool_use".to_owned(), counts);
            }
            self.usage
                .extend(object.get("service_tier").map(|it| ("service_tier".into(), it.clone())));
        }
        if self.hides_cache_usage && self.api == Api::Chat {
            // Each server has its own names for the hits, so only the counts that metering needs stay.
            const COUNTS: [&str; 4] =
                ["prompt_tokens", "completion_tokens", "total_tokens", "completion_tokens_details"];
            if let Some(usage) = object.get_mut("usage").and_then(Value::as_object_mut) {
                usage.retain(|name, _| COUNTS.contains(&name.as_str()));
            }
            if let Some(fields) = object.as_object_mut() {
                fields.retain(|name, _| {
                    !["timings", "__verbose", "prompt_progress"].contains(&name.as_str())
                });
            }
        } else if self.hides_cache_usage && object["usage"].is_object() {
            let usage = Value::Object(self.usage.clone());
            object["usage"] = json!({
                "input_tokens": anthropic_input_tokens(&usage).unwrap_or(0),
                "output_tokens": usage["output_tokens"].as_u64().unwrap_or(0),
            });
        }
        let stop = object.get("delta").unwrap_or(object);
        if let Some(sequence) = stop["stop_sequence"].as_str() {
            self.summary.stop_sequence = Some(sequence.to_owned());
        }
        let reason = match self.api {
            Api::Chat => &object["choices"][0]["finish_reason"],
            Api::Responses => &object["incomplete_details"]["reason"],
            Api::Messages => &stop["stop_reason"],
        };
        self.summary.stop_reason = match reason.as_str() {
            None | Some("") => return,
            Some("length" | "model_length" | "max_tokens" | "max_output_tokens") => {
                StopReason::Length
            }
            Some("model_context_window_exceeded") => StopReason::Length,
            Some("content_filter" | "refusal") => StopReason::ContentFilter,
            Some(_) => StopReason::End,
        };
        self.has_stopped |= self.api == Api::Chat;
    }

    /// Reads a chunk of a chat completion. Its text is never withheld, since text and tool calls have no order here.
    fn read_chunk(&mut self, mut event: Event) {
        let has_calls = self.take_chat_tool_calls(&mut event.data);
        let (text, reasoning) = take_deltas(&mut event.data);
        if self.has_stopped {
            // The last chunk is signed, so the writer must find nothing to remove.
            super::writer::chat_delta(&mut event.data).map(|it| it.shift_remove("role"));
        }
        let choice = &event.data["choices"][0];
        let delta = choice["delta"].as_object().into_iter().flatten();
        let has_delta = delta.filter(|(key, _)| *key != "role").any(|(_, it)| !is_blank(it));
        // Log probabilities spell out text that the node may be holding back.
        let has_logprobs = !is_blank(&choice["logprobs"]);
        let is_only_usage = choice.is_null() && event.data["usage"].is_object();
        let is_last = !is_blank(&choice["finish_reason"]);
        if is_only_usage
            && self.is_usage_unrequested
            && let Some(last) = self.withheld.last_mut()
        {
            last.data["usage"] = event.data["usage"].take();
        } else if self.has_stopped || has_logprobs || is_only_usage {
            self.withheld.push(event);
        } else if has_calls
            && !has_delta
            && !is_last
            && (self.has_content || !self.opening.is_empty())
        {
            // Nothing is left of this chunk.
        } else {
            event.kind = match () {
                () if !text.is_empty() => EventKind::TextDelta,
                () if !reasoning.is_empty() => EventKind::Boundary,
                () if !has_delta && !self.has_content => EventKind::Opening,
                () => EventKind::Other,
            };
            self.output_event(event);
        }
        self.output_reasoning(reasoning);
        self.output_text(text);
    }

    /// Moves the fragments of tool calls out of a chunk. Returns whether there were any.
    fn take_chat_tool_calls(&mut self, chunk: &mut Value) -> bool {
        let mut fragments = Vec::new();
        let choices = chunk.get_mut("choices").and_then(Value::as_array_mut).into_iter().flatten();
        for delta in choices.filter_map(|it| it.get_mut("delta")?.as_object_mut()) {
            if let Some(Value::Array(calls)) = delta.shift_remove("tool_calls") {
                fragments.extend(calls.into_iter().map(|it| (it, false)));
            }
            if let Some(function @ Value::Object(_)) = delta.shift_remove("function_call") {
                fragments.push((json!({ "function": function }), true));
            }
        }
        let has_fragments = !fragments.is_empty();
        for (fragment, is_deprecated) in fragments {
            let string = |it: &Value| it.as_str().filter(|it| !it.is_empty()).map(str::to_owned);
            let function = fragment.get("custom").unwrap_or(&fragment["function"]);
            let position = self.accumulator.add(ToolCallDelta {
                index: fragment["index"].as_u64(),
                id: string(&fragment["id"]),
                name: string(&function["name"]),
                arguments: arguments_text(function.get("input").unwrap_or(&function["arguments"])),
            });
            self.call_fields
                .resize(self.call_fields.len().max(position + 1), (Map::new(), is_deprecated));
            let Value::Object(fields) = fragment else { continue };
            for (key, value) in fields.into_iter().filter(|(_, it)| !it.is_null()) {
                self.call_fields[position].0.entry(key).or_insert(value);
            }
        }
        has_fragments
    }

    /// Inserts one chunk per assembled tool call before the final chunks.
    fn insert_chat_tool_calls(&mut self) {
        let calls = self.accumulator.take_calls().into_iter().zip(take(&mut self.call_fields));
        let head = self.withheld.last().map_or(Value::Null, |it| it.data.clone());
        let events = calls.enumerate().map(|(index, (call, (mut fields, is_deprecated)))| {
            let (key, arguments) = match fields.get("type").is_some_and(|it| it == "custom") {
                true => ("custom", "input"),
                false => ("function", "arguments"),
            };
            let function = json!({ "name": call.name, arguments: call.arguments });
            fields.extend([("index".to_owned(), index.into()), (key.to_owned(), function.clone())]);
            let delta = match is_deprecated {
                true => json!({ "function_call": function }),
                false => json!({ "tool_calls": [fields] }),
            };
            let data = super::writer::chat_chunk(&head, delta);
            Event { name: String::new(), data, kind: EventKind::Other, other_text: String::new() }
        });
        self.withheld.splice(..0, events);
    }

    fn read_messages_event(&mut self, event: Event) -> Result<(), ReadError> {
        let index = event.data["index"].clone();
        let kind = match type_of(&event.data) {
            "message_start" if is_blank(&event.data["message"]["content"]) => EventKind::Opening,
            "content_block_start" => {
                // Clients find a block by its position. With a repeated index, they would give the arguments that
                // were checked for one tool to another.
                if index.as_u64() <= self.block_index {
                    return Err(ReadError::Invalid("content blocks are out of order".to_owned()));
                }
                self.block_index = index.as_u64();
                if type_of(&event.data["content_block"]) == "tool_use" {
                    self.tool_blocks.push((index, self.withheld.len(), String::new()));
                }
                EventKind::Boundary
            }
            "content_block_delta" => {
                let delta = &event.data["delta"];
                if let Some((.., arguments)) = self.tool_blocks.iter_mut().rfind(|it| it.0 == index)
                {
                    arguments.push_str(delta["partial_json"].as_str().unwrap_or_default());
                    return Ok(());
                }
                match type_of(delta) {
                    "text_delta" => EventKind::TextDelta,
                    _ => EventKind::Other,
                }
            }
            "content_block_stop" => EventKind::Boundary,
            kind @ ("message_delta" | "message_stop") => {
                (self.is_withholding, self.is_complete) = (true, kind == "message_stop");
                EventKind::Boundary
            }
            _ => EventKind::Other,
        };
        let is_delta = type_of(&event.data) == "content_block_delta";
        self.read_ordered_event(Event { kind, ..event }, is_delta);
        Ok(())
    }

    fn read_responses_event(&mut self, mut event: Event) {
        let name = type_of(&event.data).trim_start_matches("response.").to_owned();
        let is_function = super::writer::arguments_event(&event.data["item"]).is_some();
        event.kind = match &*name {
            "created" | "queued" | "in_progress" if !self.has_content => EventKind::Opening,
            // The writer makes these from the complete call, so that the client sees only what the gates saw.
            "output_item.added" if is_function => return self.is_withholding = true,
            _ if name.starts_with("function_call_arguments.") => return,
            _ if name.starts_with("custom_tool_call_input.") => return,
            "output_text.delta" => {
                // They spell out text that the node may be holding back, and the `done` event repeats them.
                if let Some(logprobs) = event.data.get_mut("logprobs") {
                    *logprobs = json!([]);
                }
                EventKind::TextDelta
            }
            "completed" | "incomplete" => {
                (self.is_withholding, self.is_complete) = (true, true);
                EventKind::Boundary
            }
            "output_text.annotation.added" => EventKind::Other,
            _ if name.ends_with(".added") || name.ends_with(".done") => EventKind::Boundary,
            _ => EventKind::Other,
        };
        if self.is_complete && self.text.is_empty() {
            // The server sent no deltas.
            let text = take_deltas(&mut event.data.clone()).0;
            self.withhold_text(text);
        }
        self.read_ordered_event(event, name.ends_with(".delta"));
    }

    /// Reads an event of an API in which everything after a tool call has to wait for that call.
    fn read_ordered_event(&mut self, mut event: Event, is_delta: bool) {
        visit_parts(&mut event.data, &mut |part| {
            self.is_withholding |= matches!(part, Part::ToolCall { .. });
        });
        let (text, reasoning) =
            if is_delta { take_deltas(&mut event.data) } else { Default::default() };
        if !self.is_withholding {
            self.output_event(event);
            self.output_reasoning(reasoning);
            return self.output_text(text);
        }
        // Consecutive deltas are merged, so that no placeholder is split between two events.
        let is_same_block = |last: &Event| {
            [last.kind, event.kind] == [EventKind::TextDelta; 2]
                && ["index", "output_index", "content_index"]
                    .iter()
                    .all(|it| last.data[it] == event.data[it])
        };
        if !self.withheld.last().is_some_and(is_same_block) {
            self.withheld.push(event);
        }
        if let Some(last) = self.withheld.last_mut().filter(|_| !text.is_empty()) {
            super::writer::append_text(self.api, &mut last.data, &text);
        }
        self.output_reasoning(reasoning);
        self.withhold_text(text);
    }

    fn output_event(&mut self, mut event: Event) {
        event.other_text = self.other_text_of(&mut event.data);
        if event.kind == EventKind::Opening {
            return self.opening.push(event);
        }
        self.output_opening();
        self.outputs.extend(self.keeps_events.then(|| Output::Event(Box::new(event))));
    }

    fn output_opening(&mut self) {
        self.has_content = true;
        let events = self.opening.drain(..).filter(|_| self.keeps_events);
        self.outputs.extend(events.map(|it| Output::Event(Box::new(it))));
    }

    fn output_reasoning(&mut self, reasoning: String) {
        if !reasoning.is_empty() {
            self.output_opening();
            self.outputs.push_back(Output::Reasoning(reasoning));
        }
    }

    fn output_text(&mut self, text: String) {
        if !text.is_empty() {
            self.output_opening();
            self.text.push_str(&text);
            self.outputs.push_back(Output::Text(text));
        }
    }

    fn withhold_text(&mut self, text: String) {
        if !self.keeps_events {
            return self.output_text(text);
        }
        self.text.push_str(&text);
        self.summary.withheld_text.push_str(&text);
    }

    /// Returns the strings of `data` that the gates see neither as text nor as reasoning or tool calls, and adds new
    /// ones to the summary.
    fn other_text_of(&mut self, data: &mut Value) -> String {
        let mut lines = String::new();
        visit_parts(data, &mut |part| {
            let text: &str = match part {
                Part::Other(text) => text,
                // The Responses API repeats the text, and a client may trust the copy.
                Part::Text(text) if !self.text.contains(text.as_str()) => text,
                _ => return,
            };
            let text = &*without_url_signatures(text);
            lines.extend([text, "\n"]);
            if self.other_texts.insert(text.to_owned()) {
                self.summary.other_text.extend([text, "\n"]);
            }
        });
        lines
    }

    fn read_tool_calls(&mut self, data: &mut Value) {
        let AnswerSummary { tool_calls, other_text, .. } = &mut self.summary;
        let repeats_calls = self.api == Api::Responses;
        let mut earlier_count = tool_calls.len();
        visit_parts(data, &mut |part| {
            let Part::ToolCall { id, name, arguments, .. } = part else { return };
            let arguments = arguments_text(arguments);
            let call = ClientToolCall { id: id.to_owned(), name: name.clone(), arguments };
            let earlier =
                tool_calls[..earlier_count].iter().position(|it| repeats_calls && it.id == id);
            if let Some(copy) = earlier.map(|it| tool_calls.remove(it)) {
                earlier_count -= 1;
                if copy != call {
                    other_text.extend([&copy.arguments, "\n"]);
                }
            }
            tool_calls.push(call);
        });
    }
}

/// Whether an item or a block is reasoning that the provider wants back.
fn is_reasoning_item(item: &Value) -> bool {
    match type_of(item) {
        "reasoning" => item["encrypted_content"].is_string(),
        kind => kind == "thinking" || kind == "redacted_thinking",
    }
}

fn check_for_error(event_name: &str, data: &Value) -> Result<(), ReadError> {
    let is_error = event_name == "error"
        || ["error", "response.failed"].contains(&type_of(data))
        || !is_blank(&data["error"]);
    match is_error {
        true => Err(ReadError::Provider(Box::new(ProviderError::new(None, data)))),
        false => Ok(()),
    }
}

/// Takes the text out of a delta event, and copies its reasoning.
fn take_deltas(data: &mut Value) -> (String, String) {
    let (mut text, mut reasoning) = (String::new(), String::new());
    visit_parts(data, &mut |part| match part {
        Part::Text(it) => text.push_str(&take(it)),
        // vLLM sends the same reasoning under two names.
        Part::Reasoning(it) if reasoning != it => reasoning.push_str(it),
        _ => {}
    });
    (text, reasoning)
}

fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.values().all(is_blank),
        Value::Bool(true) | Value::Number(_) => false,
    }
}

/// Returns the arguments of a tool call as text.
pub fn arguments_text(arguments: &Value) -> String {
    match arguments {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        object => object.to_string(),
    }
}

/// Returns all input tokens of Anthropic's `usage`, in which `input_tokens` excludes those of the prompt cache.
fn anthropic_input_tokens(usage: &Value) -> Option<u64> {
    let cached = ["cache_read_input_tokens", "cache_creation_input_tokens"];
    let cached = cached.iter().filter_map(|it| usage[it].as_u64());
    Some(cached.fold(usage["input_tokens"].as_u64()?, u64::saturating_add))
}
