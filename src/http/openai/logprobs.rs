//! Log probability parameters and results in OpenAI's format.

use bizra_domain::inference::logprobs::{TokenLogprobs, token_text};
use bizra_domain::inference::request::RawInferenceRequest;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use crate::http::body::deserialize_value;
use crate::http::error::{ApiError, invalid_field};

/// Log probability options of a chat request.
#[derive(Clone, Copy, Debug, Default, Deserialize, ToSchema)]
#[schema(as = OpenAiChatLogprobs, examples(json!({ "logprobs": true, "top_logprobs": 2 })))]
pub(in crate::http) struct ChatLogprobOptions {
    /// Whether to return the log probability of each generated token.
    logprobs: Option<bool>,
    /// Number of most likely tokens to return per position. Requires `logprobs`.
    #[schema(minimum = 0, maximum = 20)]
    top_logprobs: Option<i64>,
}

impl ChatLogprobOptions {
    /// Copies these log probability options into the unvalidated request `raw`.
    ///
    /// # Errors
    /// 400 if `top_logprobs` is nonzero and `logprobs` is not true.
    pub(in crate::http) fn apply_to(
        self,
        raw: RawInferenceRequest,
    ) -> Result<RawInferenceRequest, ApiError> {
        let top_logprobs = match (self.logprobs, self.top_logprobs) {
            (Some(true), top) => Some(top.unwrap_or(0)),
            (_, None | Some(0)) => None,
            (_, Some(_)) => {
                return Err(invalid_field(
                    "top_logprobs",
                    "top_logprobs requires logprobs to be true",
                ));
            }
        };
        Ok(RawInferenceRequest { top_logprobs, ..raw })
    }
}

/// Log probability and echo options of a text completion request.
#[derive(Clone, Copy, Debug, Default, Deserialize, ToSchema)]
#[schema(as = OpenAiTextLogprobs, examples(json!({ "logprobs": 1, "echo": true })))]
pub(in crate::http) struct CompletionLogprobOptions {
    /// Number of most likely tokens to return per position, in addition to the chosen token's log probability.
    #[schema(minimum = 0, maximum = 20)]
    logprobs: Option<i64>,
    /// Whether the completion starts with the prompt. With `logprobs`, prompt tokens are scored too, and `max_tokens`
    /// may be 0.
    echo: Option<bool>,
}

impl CompletionLogprobOptions {
    /// Parses the options from a request body.
    ///
    /// # Errors
    /// 400 if a field has the wrong type.
    pub(super) fn from_request_body(mut body: Value) -> Result<Self, ApiError> {
        if body["logprobs"] == false {
            // Some clients send `false`, as in chat requests, to disable log probabilities.
            body["logprobs"] = Value::Null;
        }
        deserialize_value(&body)
    }

    /// Applies these options to `raw`.
    pub(super) fn apply_to(self, raw: RawInferenceRequest) -> RawInferenceRequest {
        let has_prompt_logprobs = self.logprobs.is_some() && self.has_echo();
        RawInferenceRequest { top_logprobs: self.logprobs, has_prompt_logprobs, ..raw }
    }

    /// Whether the completion starts with the prompt.
    pub(super) fn has_echo(self) -> bool {
        self.echo == Some(true)
    }
}

/// Converts log probabilities to the chat format: one JSON object per token.
pub(in crate::http) fn logprob_entries(tokens: &[TokenLogprobs]) -> Vec<Value> {
    tokens.iter().map(TokenLogprobs::to_json).collect()
}

/// Builds the `logprobs` field of a chat choice; null if there are no tokens.
pub(super) fn chat_logprobs(tokens: &[TokenLogprobs]) -> Value {
    match tokens {
        [] => Value::Null,
        tokens => json!({ "content": logprob_entries(tokens), "refusal": null }),
    }
}

/// Builds the `logprobs` field of a text completion choice (four parallel lists); null if there are no tokens.
pub(super) fn text_completion_logprobs(tokens: &[TokenLogprobs]) -> Value {
    if tokens.is_empty() {
        return Value::Null;
    }
    // Offsets count UTF-8 start bytes, because one character can span several tokens.
    let mut characters = 0;
    let offsets = tokens.iter().map(|token| {
        let offset = characters;
        characters += token.bytes.iter().filter(|byte| **byte & 0xc0 != 0x80).count();
        offset
    });
    let offsets: Vec<usize> = offsets.collect();
    // The chosen token is always included. Of tokens with the same text, the most likely one wins.
    let top_logprobs = |token: &TokenLogprobs| {
        let chosen = (token.bytes.clone(), token.logprob?);
        let mut by_text = Map::new();
        for (bytes, logprob) in token.top.iter().chain([&chosen]) {
            by_text.entry(token_text(bytes)).or_insert_with(|| (*logprob).into());
        }
        Some(by_text)
    };
    json!({
        "tokens": tokens.iter().map(|token| token_text(&token.bytes)).collect::<Vec<_>>(),
        "token_logprobs": tokens.iter().map(|token| token.logprob).collect::<Vec<_>>(),
        "top_logprobs": tokens.iter().map(top_logprobs).collect::<Vec<_>>(),
        "text_offset": offsets,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_logprobs_are_parallel_lists() {
        let token = |bytes: &[u8], logprob, top: &[(&[u8], f64)]| TokenLogprobs {
            bytes: bytes.to_vec(),
            logprob,
            top: top.iter().map(|(bytes, logprob)| (bytes.to_vec(), *logprob)).collect(),
        };
        let tokens = [
            token(b"a", None, &[]),
            token(b"\xc3", Some(-2.0), &[(b"b", -1.0), (b"\xc3", -2.0), (b"\xc4", -3.0)]),
            token(b"\xa9c", Some(-4.0), &[(b"d", -0.5)]),
            token(b"e", Some(0.0), &[(b"e", 0.0)]),
        ];
        let expected = json!({
            "tokens": ["a", "\u{fffd}", "\u{fffd}c", "e"],
            "token_logprobs": [null, -2.0, -4.0, 0.0],
            "top_logprobs": [null, { "b": -1.0, "\u{fffd}": -2.0 }, { "d": -0.5, "\u{fffd}c": -4.0 }, { "e": 0.0 }],
            "text_offset": [0, 1, 2, 3],
        });
        assert_eq!(text_completion_logprobs(&tokens), expected);
        assert_eq!((text_completion_logprobs(&[]), chat_logprobs(&[])), (Value::Null, Value::Null));
    }

    #[test]
    fn top_logprobs_without_logprobs_is_rejected() {
        let apply = |logprobs, top_logprobs| {
            let raw = ChatLogprobOptions { logprobs, top_logprobs }
                .apply_to(RawInferenceRequest::default());
            raw.map(|raw| raw.top_logprobs).map_err(|error| error.details().unwrap().to_owned())
        };
        for (logprobs, top, expected) in [
            (None, None, Ok(None)),
            (Some(false), Some(0), Ok(None)),
            (Some(true), None, Ok(Some(0))),
            (Some(true), Some(3), Ok(Some(3))),
            (None, Some(3), Err("$.top_logprobs".to_owned())),
        ] {
            assert_eq!(apply(logprobs, top), expected);
        }
    }
}
