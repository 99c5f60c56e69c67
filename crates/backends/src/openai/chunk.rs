//! Parses streamed chunks and complete responses of OpenAI-compatible servers.

use bizra_domain::inference::FinishReason;
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::logprobs::{LOGPROB_MIN, TOP_LOGPROBS_MAX, TokenLogprobs};
use bizra_domain::sse::SseEvent;
use bizra_protocol::error::ProviderError;
use bizra_protocol::tool_calls::ToolCallDelta;
use bizra_protocol::usage::UsageDetails;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::upstream::{classify_server_error, extract_error_message, record_provider_error};

/// Data of the event that terminates a stream.
const DONE: &str = "[DONE]";

/// Parsed server-sent event of a completion stream.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "boxing would allocate for every chunk")]
pub enum CompletionStreamEvent {
    /// Next chunk of the streamed answer.
    Delta(ChunkDelta),
    /// The `[DONE]` terminator.
    Done,
}

/// Content of one streamed chunk, or of a complete response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ChunkDelta {
    /// Answer text; empty while the model is reasoning, for example.
    pub text: String,
    /// Finish reason, if generation has ended.
    pub finish_reason: Option<FinishReason>,
    /// Token usage, if this chunk reports it.
    pub usage: Option<ChunkUsage>,
    /// Tool call fragments.
    pub tool_calls: Vec<ToolCallDelta>,
    /// Log probabilities of the tokens in `text`.
    pub logprobs: Vec<TokenLogprobs>,
    /// Reasoning text.
    pub reasoning: String,
    /// Fragments of OpenRouter's `reasoning_details`.
    pub reasoning_details: Vec<Value>,
    /// Gemini's `extra_content` of the tool call fragment at each of these positions in `tool_calls`.
    pub extra_contents: Vec<(usize, Value)>,
    /// Prompt length in tokens and the number of them that are processed, which llama.cpp sends during prefill.
    pub prompt_progress: Option<(usize, usize)>,
    /// The stop string that ended the text, if one did.
    pub stop_sequence: Option<String>,
    /// Name of the model that answers, according to the server.
    pub model: Option<String>,
}

/// Token usage reported by a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChunkUsage {
    /// Prompt tokens.
    pub prompt_tokens: Option<usize>,
    /// Prompt tokens that were served from the prompt cache.
    pub cached_tokens: Option<usize>,
    /// Tokens generated.
    pub completion_tokens: Option<usize>,
    /// The parts that a provider prices separately.
    pub details: UsageDetails,
}

impl ChunkUsage {
    /// Parses a `usage` object. Invalid counts become `None`, so that they do not fail the request.
    fn from_json(object: &Value) -> Self {
        let count = |key: &str| {
            let number = object.pointer(key).unwrap_or(&Value::Null);
            let integral = number.as_f64().filter(|number| number.fract() == 0.0 && *number >= 0.0);
            number.as_u64().or(integral.map(|number| number as u64))
        };
        let count = |key| count(key).and_then(|count| count.try_into().ok());
        Self {
            prompt_tokens: count("/prompt_tokens"),
            cached_tokens: count("/prompt_tokens_details/cached_tokens"),
            completion_tokens: count("/completion_tokens"),
            details: UsageDetails::read(object),
        }
    }
}

/// Wire format of a chunk or complete response. Fields that servers omit or vary are optional or
/// left unparsed until needed.
#[derive(Deserialize)]
struct RawCompletionChunk<'j> {
    #[serde(borrow)]
    choices: Option<Vec<ChunkChoice<'j>>>,
    #[serde(borrow)]
    model: Option<&'j RawValue>,
    #[serde(borrow)]
    usage: Option<&'j RawValue>,
    /// Progress of prompt processing. Only llama.cpp sends this field and `timings`.
    #[serde(borrow)]
    prompt_progress: Option<&'j RawValue>,
    #[serde(borrow)]
    timings: Option<&'j RawValue>,
    /// The response's `object` field. Some servers mark an error there; others use the `error` or `detail` field.
    #[serde(borrow)]
    object: Option<&'j RawValue>,
    error: Option<IgnoredAny>,
    detail: Option<IgnoredAny>,
}

impl RawCompletionChunk<'_> {
    /// Whether this chunk is certainly not an error response. Only chunks that might be one are parsed again as a
    /// `Value`.
    fn is_success(&self) -> bool {
        self.choices.is_some()
            && self.error.or(self.detail).is_none()
            && self.object.is_none_or(|it| it.get() != "\"error\"")
    }
}

#[derive(Deserialize)]
struct ChunkChoice<'j> {
    index: Option<u64>,
    /// Message increment, in a streamed chat response.
    delta: Option<ChunkMessage>,
    /// Complete message, in a non-streaming chat response.
    message: Option<ChunkMessage>,
    /// Generated text, in a text completion (streamed or not).
    text: Option<String>,
    finish_reason: Option<String>,
    #[serde(borrow)]
    logprobs: Option<&'j RawValue>,
    /// vLLM's matched stop string or stop token id.
    #[serde(borrow)]
    stop_reason: Option<&'j RawValue>,
    /// SGLang's matched stop string or stop token id.
    #[serde(borrow)]
    matched_stop: Option<&'j RawValue>,
}

#[derive(Deserialize)]
struct ChunkMessage {
    content: Option<ChunkContent>,
    /// Reasoning text, under the field name that DeepSeek, llama.cpp and older vLLM use.
    reasoning_content: Option<String>,
    /// Reasoning text, under the field name that current vLLM and OpenRouter use.
    reasoning: Option<String>,
    reasoning_details: Option<Value>,
    tool_calls: Option<Vec<WireToolCall>>,
}

#[derive(Deserialize)]
struct WireToolCall {
    index: Option<u64>,
    id: Option<String>,
    function: Option<WireFunctionCall>,
    extra_content: Option<Value>,
}

#[derive(Deserialize)]
struct WireFunctionCall {
    name: Option<String>,
    /// Tool call arguments as a JSON-encoded string; some servers send the object itself.
    arguments: Option<Value>,
}

impl From<WireToolCall> for ToolCallDelta {
    fn from(call: WireToolCall) -> Self {
        let function = call.function.unwrap_or(WireFunctionCall { name: None, arguments: None });
        let is_non_empty = |text: &String| !text.is_empty();
        Self {
            index: call.index,
            id: call.id.filter(is_non_empty),
            name: function.name.filter(is_non_empty),
            arguments: match function.arguments {
                None | Some(Value::Null) => String::new(),
                Some(Value::String(text)) => text,
                Some(object) => object.to_string(),
            },
        }
    }
}

/// Message content: a string, or an array of parts of which some are text.
#[derive(Deserialize)]
#[serde(untagged)]
enum ChunkContent {
    Text(String),
    Parts(Vec<ContentPart>),
}

#[derive(Deserialize)]
struct ContentPart {
    text: Option<String>,
}

impl ChunkContent {
    fn into_text(self) -> String {
        match self {
            Self::Text(text) => text,
            Self::Parts(parts) => parts.into_iter().filter_map(|part| part.text).collect(),
        }
    }
}

/// Reads the chunks that differ from an earlier one only in their text, which is nearly all of them, without parsing
/// the rest again.
#[derive(Debug, Default)]
pub struct TextChunkTemplate {
    /// The JSON before and after the string that holds the text; empty until a chunk has shown them.
    before: String,
    after: String,
}

impl TextChunkTemplate {
    /// Returns the text of `event`, if that is not empty and all else is as in the chunk that was learned.
    pub fn read(&self, event: &SseEvent) -> Option<String> {
        let string = event.data.strip_prefix(&self.before)?.strip_suffix(&self.after)?;
        let is_chunk = !self.before.is_empty() && event.name != "error";
        serde_json::from_str(string).ok().filter(|text: &String| is_chunk && !text.is_empty())
    }

    /// Learns from `event`, which was parsed as `delta`, if it has nothing but text.
    pub fn learn(&mut self, event: &SseEvent, delta: &ChunkDelta) {
        self.before.clear();
        let plain = ChunkDelta {
            text: delta.text.clone(),
            model: delta.model.clone(),
            ..ChunkDelta::default()
        };
        if delta.text.is_empty() || *delta != plain {
            return;
        }
        let string = Value::from(plain.text).to_string();
        let mut parts = event.data.split(&string);
        if let (Some(before), Some(after), None) = (parts.next(), parts.next(), parts.next())
            && before.trim_end().ends_with("\"content\":")
        {
            self.before.push_str(before);
            after.clone_into(&mut self.after);
        }
    }
}

/// Parses one server-sent event.
///
/// # Errors
/// If the event reports an error or is not a valid chunk.
pub fn parse_event(event: &SseEvent) -> Result<CompletionStreamEvent, ServerError> {
    let data = event.data.trim();
    if data == DONE {
        return Ok(CompletionStreamEvent::Done);
    }
    if event.name == "error" {
        let object = serde_json::from_str::<Value>(data).ok();
        record_provider_error(ProviderError::new(None, &object.clone().unwrap_or(data.into())));
        let reason =
            object.as_ref().and_then(extract_error_message).unwrap_or_else(|| data.to_owned());
        return Err(classify_server_error(&reason));
    }
    parse_chunk_or_response(data).map(CompletionStreamEvent::Delta)
}

/// Parses the JSON of a streamed chunk or a complete response.
///
/// # Errors
/// As [`parse_event`].
pub fn parse_chunk_or_response(json: &str) -> Result<ChunkDelta, ServerError> {
    let invalid_chunk =
        |error| ServerError::InvalidResponse(format!("invalid completion chunk: {error}"));
    let normalized;
    let chunk = match serde_json::from_str(json).ok().filter(RawCompletionChunk::is_success) {
        Some(chunk) => chunk,
        None => {
            let object: Value = serde_json::from_str(json).map_err(invalid_chunk)?;
            if let Some(reason) = extract_error_message(&object) {
                record_provider_error(ProviderError::new(None, &object));
                return Err(classify_server_error(&reason));
            }
            if object.get("choices").is_none() && object.get("usage").is_none() {
                let reason = "invalid completion chunk: missing both `choices` and `usage`";
                return Err(ServerError::InvalidResponse(reason.to_owned()));
            }
            // Re-serializing removes duplicate keys, keeping the last value of each.
            normalized = object.to_string();
            serde_json::from_str(&normalized).map_err(invalid_chunk)?
        }
    };
    let usage_from_timings = || {
        let timings: Value = parse_field(chunk.timings)?;
        let count = |key: &str| timings[key].as_u64().and_then(|count| usize::try_from(count).ok());
        let (cached_tokens, completion_tokens) = (count("cache_n"), count("predicted_n"));
        Some(ChunkUsage {
            prompt_tokens: Some(count("prompt_n")?.saturating_add(cached_tokens.unwrap_or(0))),
            cached_tokens,
            completion_tokens,
            details: UsageDetails::default(),
        })
    };
    let usage = parse_field(chunk.usage).filter(Value::is_object);
    let usage = usage.map(|it| ChunkUsage::from_json(&it)).or_else(usage_from_timings);
    let prompt_progress = parse_field(chunk.prompt_progress).and_then(|it: Value| {
        let count = |key: &str| usize::try_from(it[key].as_u64()?).ok();
        Some((count("total")?, count("processed").unwrap_or(0)))
    });
    let non_empty_string = |field| parse_field(field).filter(|it: &String| !it.is_empty());
    let mut delta = ChunkDelta {
        usage,
        model: non_empty_string(chunk.model),
        prompt_progress,
        ..ChunkDelta::default()
    };
    // Only one choice was requested.
    let choices = chunk.choices.into_iter().flatten();
    for choice in choices.filter(|choice| choice.index.unwrap_or_default() == 0) {
        let stop_sequence =
            non_empty_string(choice.stop_reason).or_else(|| non_empty_string(choice.matched_stop));
        delta.stop_sequence = delta.stop_sequence.or(stop_sequence);
        let message = choice.delta.or(choice.message);
        let (content, calls) = match message {
            Some(message) => {
                delta.reasoning.extend(message.reasoning_content.or(message.reasoning));
                if let Some(Value::Array(details)) = message.reasoning_details {
                    delta.reasoning_details.extend(details);
                }
                (message.content, message.tool_calls)
            }
            None => (None, None),
        };
        let text = content.map(ChunkContent::into_text).or(choice.text).unwrap_or_default();
        // Log probabilities of reasoning tokens are not returned.
        if !text.is_empty()
            && let Some(logprobs) = parse_field(choice.logprobs)
        {
            delta.logprobs.extend(parse_logprobs(&logprobs));
        }
        delta.text = if delta.text.is_empty() { text } else { delta.text + &text };
        for mut call in calls.into_iter().flatten() {
            delta
                .extra_contents
                .extend(call.extra_content.take().map(|it| (delta.tool_calls.len(), it)));
            delta.tool_calls.push(call.into());
        }
        // Some servers send an empty finish reason until the last chunk.
        if let Some(reason) = choice.finish_reason.filter(|reason| !reason.is_empty()) {
            delta.finish_reason = Some(parse_finish_reason(&reason));
        }
    }
    Ok(delta)
}

/// Parses an optional field; `None` if it has an unexpected type, so that malformed usage or timing data does not fail
/// the request.
fn parse_field<T: DeserializeOwned>(field: Option<&RawValue>) -> Option<T> {
    serde_json::from_str(field?.get()).ok()
}

/// Parses log probabilities: a token array (under `content` in chats), or the parallel arrays of OpenAI's completions
/// API. Invalid values are skipped.
pub(crate) fn parse_logprobs(logprobs: &Value) -> Vec<TokenLogprobs> {
    // Adding 0.0 normalizes negative zero, which has no canonical JSON form.
    let parse_logprob = |value: &Value| value.as_f64().map(|it| it.clamp(LOGPROB_MIN, 0.0) + 0.0);
    let token_bytes = |token: &Value| match token["bytes"].as_array() {
        Some(bytes) => bytes.iter().filter_map(|byte| u8::try_from(byte.as_u64()?).ok()).collect(),
        None => token["token"].as_str().unwrap_or_default().as_bytes().to_vec(),
    };
    let to_array = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let top_max = TOP_LOGPROBS_MAX as usize;
    if let Some(texts) = logprobs["tokens"].as_array() {
        let (token_logprobs, top_logprobs) =
            (to_array(&logprobs["token_logprobs"]), to_array(&logprobs["top_logprobs"]));
        let parse_token = |(index, text): (usize, &Value)| {
            let top = top_logprobs.get(index).and_then(Value::as_object).into_iter().flatten();
            let top = top.filter_map(|(text, value)| {
                Some((text.as_bytes().to_vec(), parse_logprob(value)?))
            });
            let mut top: Vec<_> = top.collect();
            top.sort_by(|(_, a), (_, b)| b.total_cmp(a));
            top.truncate(top_max);
            let bytes = text.as_str().unwrap_or_default().as_bytes().to_vec();
            TokenLogprobs { bytes, logprob: token_logprobs.get(index).and_then(parse_logprob), top }
        };
        return texts.iter().enumerate().map(parse_token).collect();
    }
    let tokens = logprobs.as_array().or_else(|| logprobs["content"].as_array());
    let token = |token: &Value| {
        let top = to_array(&token["top_logprobs"]);
        let top =
            top.iter().filter_map(|it| Some((token_bytes(it), parse_logprob(&it["logprob"])?)));
        let (top, logprob) = (top.take(top_max).collect(), parse_logprob(&token["logprob"]));
        TokenLogprobs { bytes: token_bytes(token), logprob, top }
    };
    tokens.into_iter().flatten().map(token).collect()
}

fn parse_finish_reason(finish_reason: &str) -> FinishReason {
    match finish_reason {
        "length" => FinishReason::Length,
        "tool_calls" => FinishReason::ToolCalls,
        "content_filter" => FinishReason::ContentFilter,
        _ => FinishReason::Stop,
    }
}

#[cfg(test)]
mod tests {
    proptest::proptest! {
        #[test]
        fn a_template_reads_what_the_parser_reads(
            texts in proptest::collection::vec("|m|content|[a\"\\\\,:{} ]{1,6}", 2..6),
            // Raw JSON that follows a text, and may end its object.
            tails in proptest::collection::vec(r#"|||,"reasoning":"r"|\},"finish_reason":"stop","x":\{"a":"b""#, 6),
        ) {
            let mut template = TextChunkTemplate::default();
            for (text, tail) in texts.into_iter().zip(tails) {
                let data = format!(r#"{{"model":"m","choices":[{{"delta":{{"content":{}{tail}}}}}]}}"#, Value::from(text));
                let event = SseEvent { name: String::new(), data };
                let delta = parse_chunk_or_response(&event.data).unwrap();
                match template.read(&event) {
                    Some(text) => assert_eq!(ChunkDelta { text, model: Some("m".to_owned()), ..ChunkDelta::default() }, delta),
                    None => template.learn(&event, &delta),
                }
            }
        }
    }

    use bizra_protocol::tool_calls::{ClientToolCall, ToolCallAccumulator};

    use super::*;

    fn parse(data: &str) -> Result<CompletionStreamEvent, ServerError> {
        parse_event(&SseEvent { name: String::new(), data: data.into() })
    }

    fn delta(
        text: &str,
        finish_reason: Option<FinishReason>,
        usage: Option<ChunkUsage>,
    ) -> CompletionStreamEvent {
        CompletionStreamEvent::Delta(ChunkDelta {
            text: text.into(),
            finish_reason,
            usage,
            ..ChunkDelta::default()
        })
    }

    #[test]
    fn all_chunk_formats_are_parsed() {
        let usage =
            ChunkUsage { prompt_tokens: Some(7), completion_tokens: Some(3), ..Default::default() };
        for (data, expected) in [
            (r#"{"choices":[{"index":0,"delta":{"role":"assistant"}}]}"#, delta("", None, None)),
            (r#"{"choices":[{"delta":{"content":"","content":"a"}}]}"#, delta("a", None, None)),
            (
                r#"{"choices":[{"index":0,"delta":{"content":"a"},"finish_reason":null}],"usage":null}"#,
                delta("a", None, None),
            ),
            (
                r#"{"choices":[{"delta":{"content":null}}],"prompt_progress":{"total":9,"processed":4}}"#,
                CompletionStreamEvent::Delta(ChunkDelta {
                    prompt_progress: Some((9, 4)),
                    ..ChunkDelta::default()
                }),
            ),
            (
                r#"{"choices":[{"delta":{"content":null,"reasoning_content":"hm"}}]}"#,
                CompletionStreamEvent::Delta(ChunkDelta {
                    reasoning: "hm".into(),
                    ..ChunkDelta::default()
                }),
            ),
            (
                r#"{"choices":[{"finish_reason":"stop","delta":{},"stop_reason":"\n"}]}"#,
                CompletionStreamEvent::Delta(ChunkDelta {
                    finish_reason: Some(FinishReason::Stop),
                    stop_sequence: Some("\n".into()),
                    ..ChunkDelta::default()
                }),
            ),
            (
                r#"{"choices":[{"index":0,"text":"b","finish_reason":"length"}]}"#,
                delta("b", Some(FinishReason::Length), None),
            ),
            (
                r#"{"choices":[{"message":{"content":"c"},"finish_reason":"stop"}],
                    "usage":{"prompt_tokens":7,"completion_tokens":3}}"#,
                delta("c", Some(FinishReason::Stop), Some(usage)),
            ),
            (
                r#"{"choices":[],"usage":{"prompt_tokens":7,"completion_tokens":3}}"#,
                delta("", None, Some(usage)),
            ),
            (r#"{"choices":[{"index":1,"delta":{"content":"other"}}]}"#, delta("", None, None)),
            (
                r#"{"choices":[{"index":null,"text":"d","finish_reason":""}]}"#,
                delta("d", None, None),
            ),
            (
                r#"{"choices":null,"usage":{"prompt_tokens":7.0,"completion_tokens":3},"error":""}"#,
                delta("", None, Some(usage)),
            ),
            (
                r#"{"choices":[{"delta":{"content":[{"type":"text","text":"e"},{"type":"x"}]}}]}"#,
                delta("e", None, None),
            ),
            (" [DONE] ", CompletionStreamEvent::Done),
        ] {
            assert_eq!(parse(data), Ok(expected), "{data}");
        }
    }

    #[test]
    fn all_logprobs_formats_are_parsed() {
        let token = |bytes: &[u8], logprob, top: &[(&[u8], f64)]| TokenLogprobs {
            bytes: bytes.to_vec(),
            logprob,
            top: top.iter().map(|(bytes, logprob)| (bytes.to_vec(), *logprob)).collect(),
        };
        let chat = r#"[{"token":"\ufffd","bytes":[159],"logprob":-0.5,
                        "top_logprobs":[{"token":"a","logprob":-0.0},{"token":"b","logprob":-1e99}]}]"#;
        let expected = [token(&[159], Some(-0.5), &[(b"a", 0.0), (b"b", LOGPROB_MIN)])];
        for shape in [chat.to_owned(), format!(r#"{{"content":{chat}}}"#)] {
            assert_eq!(parse_logprobs(&serde_json::from_str(&shape).unwrap()), expected);
        }
        let lists = r#"{"tokens":["a","b"],"token_logprobs":[null,-2],"text_offset":[0,1],
                        "top_logprobs":[null,{"b":-2,"c":-1}]}"#;
        let expected =
            [token(b"a", None, &[]), token(b"b", Some(-2.0), &[(b"c", -1.0), (b"b", -2.0)])];
        assert_eq!(parse_logprobs(&serde_json::from_str(lists).unwrap()), expected);
        assert_eq!(parse_logprobs(&Value::Null), []);
        let reasoning_chunk = r#"{"choices":[{"delta":{"reasoning_content":"hm"},
                          "logprobs":{"content":[{"token":"hm","logprob":-1}]}}]}"#;
        let event = parse(reasoning_chunk).unwrap();
        assert!(matches!(event, CompletionStreamEvent::Delta(delta) if delta.logprobs.is_empty()));
    }

    #[test]
    fn tool_calls_are_assembled_from_fragments() {
        let assemble = |events: &[&str]| {
            let mut calls = ToolCallAccumulator::default();
            for event in events {
                let data = format!(r#"{{"choices":[{{"delta":{{"tool_calls":{event}}}}}]}}"#);
                let CompletionStreamEvent::Delta(delta) = parse(&data).unwrap() else {
                    panic!("{data}")
                };
                for call in delta.tool_calls {
                    calls.add(call);
                }
            }
            let render =
                |call: ClientToolCall| format!("{}:{}{}", call.id, call.name, call.arguments);
            calls.take_calls().into_iter().map(render).collect::<Vec<_>>()
        };
        let interleaved = [
            r#"[{"index":0,"id":"a","function":{"name":"f","arguments":""}}]"#,
            r#"[{"index":0,"function":{"arguments":"{\"x\":"}}]"#,
            r#"[{"index":1,"id":"b","function":{"name":"g","arguments":"{}"}}]"#,
            r#"[{"index":0,"id":"","function":{"name":"","arguments":"1}"}}]"#,
        ];
        assert_eq!(assemble(&interleaved), [r#"a:f{"x":1}"#, "b:g{}"]);
        let complete =
            r#"[{"function":{"name":"f","arguments":{"x":1}}},{"function":{"name":"f"}}]"#;
        assert_eq!(assemble(&[complete]), [r#":f{"x":1}"#, ":f"]);
        let without_index = [
            r#"[{"id":"a","function":{"name":"f","arguments":"{"}}]"#,
            r#"[{"function":{"arguments":"}"}}]"#,
            r#"[{"id":"b","function":{"name":"f","arguments":"{}"}}]"#,
        ];
        assert_eq!(assemble(&without_index), ["a:f{}", "b:f{}"]);
        let all_index_zero = [
            r#"[{"index":0,"id":"a","function":{"name":"f","arguments":"{}"}}]"#,
            r#"[{"index":0,"id":"b","function":{"arguments":"{"}}]"#,
            r#"[{"index":0,"function":{"name":"g","arguments":"}"}}]"#,
        ];
        assert_eq!(assemble(&all_index_zero), ["a:f{}", "b:g{}"]);
    }

    #[test]
    fn a_reported_error_is_an_error() {
        for data in [
            r#"{"error":"out of memory"}"#,
            r#"{"error":{"message":"out of memory","code":500},"choices":[]}"#,
            r#"{"object":"error","message":"out of memory"}"#,
        ] {
            let reason = "out of memory".to_owned();
            assert_eq!(parse(data), Err(ServerError::Failed(reason)));
        }
        let error_event = SseEvent { name: "error".into(), data: "out\nof memory".into() };
        let reason = "out of memory".to_owned();
        assert_eq!(parse_event(&error_event), Err(ServerError::Failed(reason)));
    }

    #[test]
    fn an_invalid_chunk_is_an_error_and_not_skipped() {
        for data in ["", "<html>", "[]", "{}", "1", r#"{"choices":1}"#, r#"{"choices":[{"delta":"#]
        {
            assert!(matches!(parse(data), Err(ServerError::InvalidResponse(_))), "{data}");
        }
    }
}
