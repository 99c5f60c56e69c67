//! Writes a provider's events to the client, with the text that the node has released.

use serde_json::{Map, Value, json};

use super::{Event, EventKind, arguments_text};
use crate::{Api, type_of};

/// Writer of one answer. Its methods return server-sent events.
#[derive(Debug)]
pub struct EventWriter {
    api: Api,
    id: String,
    /// A text delta that waits for its text.
    pending: Option<Event>,
    /// Pattern for the text that arrives without a delta of its own, because it was held back.
    pattern: Value,
    sequence_number: u64,
    /// Whether the node has already announced the answer with events of its own.
    skips_opening: bool,
    /// The usage in a skipped `message_start`.
    opening_usage: Map<String, Value>,
    /// Whether a chunk has had the role. OpenAI's SDK would concatenate a second one.
    has_sent_role: bool,
    /// The response as the provider announced it.
    announced: Option<Value>,
}

impl EventWriter {
    /// Creates a writer that gives the answer the id `id`, by which its proof is found. `events_sent` is the number of
    /// events with which the node has announced the answer while it waited.
    ///
    /// The Responses API keeps the provider's id, since later requests refer to it.
    pub fn new(api: Api, id: String, events_sent: u64) -> Self {
        Self {
            api,
            id,
            pending: None,
            pattern: Value::Null,
            sequence_number: events_sent,
            skips_opening: events_sent > 0,
            opening_usage: Map::new(),
            has_sent_role: events_sent > 0,
            announced: None,
        }
    }

    /// Writes an event. A text delta is written with the next text.
    pub fn event(&mut self, event: Event) -> String {
        let mut out = self.flush();
        if event.kind == EventKind::TextDelta || self.api == Api::Chat {
            self.pattern = match self.api {
                // Its deltas have no field that clients accumulate, except the text.
                Api::Responses => event.data.clone(),
                api => text_delta_like(api, &event.data),
            };
        }
        match event.kind {
            EventKind::TextDelta => self.pending = Some(event),
            _ => out += &self.write_expanded(event),
        }
        out
    }

    /// Writes a chunk of text.
    pub fn text(&mut self, text: &str) -> String {
        let (name, mut data) = match self.pending.take() {
            Some(event) => (event.name, event.data),
            None if self.pattern.is_null() => {
                (String::new(), text_delta_like(self.api, &Value::Null))
            }
            None => (String::new(), self.pattern.clone()),
        };
        append_text(self.api, &mut data, text);
        self.write(&name, data)
    }

    /// Writes the withheld events, and adds `metadata` as the field `bizra` of the event that ends the answer.
    pub fn finish(&mut self, mut events: Vec<Event>, metadata: Value) -> String {
        let position = events.iter().rposition(is_end).unwrap_or(events.len());
        if position == events.len() && self.api == Api::Chat {
            let has_calls =
                events.iter().any(|it| it.data["choices"][0]["delta"]["tool_calls"].is_array());
            let mut data = chat_chunk(&self.pattern, json!({}));
            data["choices"][0]["finish_reason"] =
                if has_calls { "tool_calls" } else { "stop" }.into();
            events.push(Event {
                name: String::new(),
                data,
                kind: EventKind::Other,
                other_text: String::new(),
            });
        }
        match (events.get_mut(position), self.api) {
            (Some(end), Api::Responses) if end.data["response"].is_object() => {
                end.data["response"]["bizra"] = metadata
            }
            (Some(end), _) => end.data["bizra"] = metadata,
            (None, _) => {}
        }
        let mut out = self.flush();
        out.extend(events.into_iter().map(|it| self.write_expanded(it)));
        out + if self.api == Api::Chat { "data: [DONE]\n\n" } else { "" }
    }

    /// Writes the event that ends a stream of the Responses API with `error`.
    pub fn responses_failure(&mut self, error: Value) -> String {
        let mut response = self.announced.take().unwrap_or_else(|| json!({ "output": [] }));
        (response["status"], response["error"]) = ("failed".into(), error);
        self.write("", json!({ "type": "response.failed", "response": response }))
    }

    /// Writes the keep-alive event of the Responses API.
    pub fn responses_keep_alive(&mut self) -> String {
        self.write("", json!({ "type": "keepalive" }))
    }

    /// Writes a text delta whose text is held back, since it may have other fields.
    fn flush(&mut self) -> String {
        self.pending.take().map(|it| self.write(&it.name, it.data)).unwrap_or_default()
    }

    /// Writes an event, and with a complete tool call the events in which its API streams the arguments.
    fn write_expanded(&mut self, event: Event) -> String {
        let Event { name, mut data, kind, .. } = event;
        if kind == EventKind::Opening && data["response"].is_object() {
            self.announced = Some(data["response"].clone());
        }
        if kind == EventKind::Opening && self.skips_opening && self.api != Api::Chat {
            self.opening_usage = data["message"]["usage"].as_object().cloned().unwrap_or_default();
            return String::new();
        }
        match type_of(&data) {
            "content_block_start"
                if kind == EventKind::Boundary && type_of(&data["content_block"]) == "tool_use" =>
            {
                let input = std::mem::replace(&mut data["content_block"]["input"], json!({}));
                let delta =
                    json!({ "type": "input_json_delta", "partial_json": arguments_text(&input) });
                let delta = json!({ "type": "content_block_delta", "index": data["index"], "delta": delta });
                self.write(&name, data) + &self.write("", delta)
            }
            "message_delta" if data["usage"].is_object() => {
                for (key, count) in &self.opening_usage {
                    if data["usage"][key].is_null() {
                        data["usage"][key] = count.clone();
                    }
                }
                self.write(&name, data)
            }
            "response.output_item.done" => {
                let mut out = String::new();
                if let Some((prefix, key)) = arguments_event(&data["item"]) {
                    let (item, index) = (&data["item"], &data["output_index"]);
                    let mut started = item.clone();
                    (started["status"], started[key]) = ("in_progress".into(), "".into());
                    let id = &item["id"];
                    let mut done = json!({ "type": format!("{prefix}.done"), "output_index": index, "item_id": id, key: item[key] });
                    if type_of(item) == "function_call" {
                        done["name"] = item["name"].clone();
                    }
                    for event in [
                        json!({ "type": "response.output_item.added", "output_index": index, "item": started }),
                        json!({ "type": format!("{prefix}.delta"), "output_index": index, "item_id": id, "delta": item[key] }),
                        done,
                    ] {
                        out += &self.write("", event);
                    }
                }
                out + &self.write(&name, data)
            }
            _ => self.write(&name, data),
        }
    }

    fn write(&mut self, name: &str, mut data: Value) -> String {
        match self.api {
            Api::Chat if data.get("choices").is_some() => {
                data["id"] = self.id.as_str().into();
                if let Some(delta) = chat_delta(&mut data) {
                    match std::mem::replace(&mut self.has_sent_role, true) {
                        true => delta.shift_remove("role"),
                        false => delta.insert("role".to_owned(), "assistant".into()),
                    };
                }
            }
            Api::Messages if data["message"].is_object() => {
                data["message"]["id"] = self.id.as_str().into()
            }
            Api::Responses => {
                data["sequence_number"] = self.sequence_number.into();
                self.sequence_number += 1;
            }
            Api::Chat | Api::Messages => {}
        }
        let name = if name.is_empty() && self.api != Api::Chat { type_of(&data) } else { name };
        // A line break in the name would let a provider send events that the node has not read.
        match name.is_empty() || name.contains(['\r', '\n']) {
            true => format!("data: {data}\n\n"),
            false => format!("event: {name}\ndata: {data}\n\n"),
        }
    }
}

/// Whether an event is of the kind that ends an answer, and gets its proof.
pub(super) fn is_end(event: &Event) -> bool {
    let data = &event.data;
    data["choices"][0]["finish_reason"].as_str().is_some_and(|it| !it.is_empty())
        || data["response"].is_object() && type_of(data).starts_with("response.")
        || type_of(data) == "message_delta"
}

pub(super) fn chat_delta(chunk: &mut Value) -> Option<&mut Map<String, Value>> {
    chunk.pointer_mut("/choices/0/delta")?.as_object_mut()
}

/// Returns the prefix of the events that stream the arguments of a Responses item, and the field that holds them.
pub(super) fn arguments_event(item: &Value) -> Option<(&'static str, &'static str)> {
    match type_of(item) {
        "function_call" => Some(("response.function_call_arguments", "arguments")),
        "custom_tool_call" => Some(("response.custom_tool_call_input", "input")),
        _ => None,
    }
}

/// Builds a chunk with `delta`, for the same chat completion as the chunk `other`.
pub(super) fn chat_chunk(other: &Value, delta: Value) -> Value {
    json!({
        "object": "chat.completion.chunk",
        "created": other["created"].as_u64().unwrap_or_default(),
        "model": other["model"].as_str().unwrap_or_default(),
        "choices": [{ "index": 0, "delta": delta, "finish_reason": null }],
    })
}

/// Builds an empty text delta for the same block as the event `other`.
fn text_delta_like(api: Api, other: &Value) -> Value {
    match api {
        Api::Chat => chat_chunk(other, json!({})),
        Api::Messages => json!({
            "type": "content_block_delta", "index": other["index"], "delta": { "type": "text_delta" },
        }),
        Api::Responses => json!({
            "type": "response.output_text.delta", "item_id": other["item_id"], "logprobs": [],
            "output_index": other["output_index"], "content_index": other["content_index"],
        }),
    }
}

/// Appends `text` to the text of a delta event.
pub(super) fn append_text(api: Api, data: &mut Value, text: &str) {
    let (pointer, key) = match api {
        Api::Chat => ("/choices/0/delta", "content"),
        Api::Messages => ("/delta", "text"),
        Api::Responses => ("", "delta"),
    };
    let Some(fields) = data.pointer_mut(pointer).and_then(Value::as_object_mut) else {
        // The text was in a place where this API does not have it.
        *data = text_delta_like(api, data);
        return append_text(api, data, text);
    };
    match fields.entry(key).or_insert(Value::Null) {
        Value::String(existing) => existing.push_str(text),
        // Mistral streams a list of parts.
        Value::Array(parts) => parts.push(json!({ "type": "text", "text": text })),
        other => *other = text.into(),
    }
}
