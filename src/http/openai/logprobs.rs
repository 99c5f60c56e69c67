//! Log probabilities as OpenAI's clients ask for them and read them.

use bizra_domain::inference::logprobs::{TokenLogprobs, token_text};
use bizra_domain::inference::request::RawRequest;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use crate::http::body::read_as;
use crate::http::error::{ApiError, invalid_field};

/// Whether to tell how likely the tokens of an answer were.
#[derive(Clone, Copy, Debug, Default, Deserialize, ToSchema)]
#[schema(as = OpenAiChatLogprobs, examples(json!({ "logprobs": true, "top_logprobs": 2 })))]
pub(in crate::http) struct ChatLogprobs {
    /// Whether to tell how likely each token was.
    logprobs: Option<bool>,
    /// How many of the likeliest tokens to list for each place; only with `logprobs`.
    #[schema(minimum = 0, maximum = 20)]
    top_logprobs: Option<i64>,
}

impl ChatLogprobs {
    /// Puts them into a request.
    ///
    /// # Errors
    /// 400 for alternatives to what is not told.
    pub(in crate::http) fn fill(self, raw: RawRequest) -> Result<RawRequest, ApiError> {
        let top_logprobs = match (self.logprobs, self.top_logprobs) {
            (Some(true), top) => Some(top.unwrap_or(0)),
            (_, None | Some(0)) => None,
            (_, Some(_)) => {
                return Err(invalid_field("top_logprobs", "it needs logprobs to be true"));
            }
        };
        Ok(RawRequest { top_logprobs, ..raw })
    }
}

/// The same for a text that is continued.
#[derive(Clone, Copy, Debug, Default, Deserialize, ToSchema)]
#[schema(as = OpenAiTextLogprobs, examples(json!({ "logprobs": 1, "echo": true })))]
pub(in crate::http) struct TextLogprobs {
    /// Tells how likely each token was, and so many of the likeliest in its place.
    #[schema(minimum = 0, maximum = 20)]
    logprobs: Option<i64>,
    /// Whether the answer begins with the prompt. With `logprobs` its tokens are told too, and `max_tokens` may be 0.
    echo: Option<bool>,
}

impl TextLogprobs {
    /// Reads them.
    ///
    /// # Errors
    /// 400 for another type.
    pub(super) fn read(mut body: Value) -> Result<Self, ApiError> {
        if body["logprobs"] == false {
            // Some clients say so that they want none, as in a chat.
            body["logprobs"] = Value::Null;
        }
        read_as(&body)
    }

    /// Puts them into a request.
    pub(super) fn fill(self, raw: RawRequest) -> RawRequest {
        let has_prompt_logprobs = self.logprobs.is_some() && self.has_echo();
        RawRequest { top_logprobs: self.logprobs, has_prompt_logprobs, ..raw }
    }

    /// Whether the answer is to begin with the prompt.
    pub(super) fn has_echo(self) -> bool {
        self.echo == Some(true)
    }
}

/// As chats have them: a list of tokens.
pub(in crate::http) fn listed(tokens: &[TokenLogprobs]) -> Vec<Value> {
    tokens.iter().map(TokenLogprobs::to_json).collect()
}

/// Those of a choice of a chat; null if there are none.
pub(super) fn of_chat(tokens: &[TokenLogprobs]) -> Value {
    match tokens {
        [] => Value::Null,
        tokens => json!({ "content": listed(tokens), "refusal": null }),
    }
}

/// Those of a choice of a completion: four lists; null if there are none.
pub(super) fn of_text(tokens: &[TokenLogprobs]) -> Value {
    if tokens.is_empty() {
        return Value::Null;
    }
    // Characters that began before a token, of which some have several.
    let mut characters = 0;
    let offsets = tokens.iter().map(|token| {
        let offset = characters;
        characters += token.bytes.iter().filter(|byte| **byte & 0xc0 != 0x80).count();
        offset
    });
    let offsets: Vec<usize> = offsets.collect();
    // The chosen one is among them always. Of tokens that look the same the likeliest counts.
    let top = |token: &TokenLogprobs| {
        let chosen = (token.bytes.clone(), token.logprob?);
        let mut all = Map::new();
        for (bytes, logprob) in token.top.iter().chain([&chosen]) {
            all.entry(token_text(bytes)).or_insert_with(|| (*logprob).into());
        }
        Some(all)
    };
    json!({
        "tokens": tokens.iter().map(|token| token_text(&token.bytes)).collect::<Vec<_>>(),
        "token_logprobs": tokens.iter().map(|token| token.logprob).collect::<Vec<_>>(),
        "top_logprobs": tokens.iter().map(top).collect::<Vec<_>>(),
        "text_offset": offsets,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_has_its_tokens_in_lists() {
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
        assert_eq!(of_text(&tokens), expected);
        assert_eq!((of_text(&[]), of_chat(&[])), (Value::Null, Value::Null));
    }

    #[test]
    fn alternatives_to_what_is_not_told_are_refused() {
        let read = |logprobs, top_logprobs| {
            let raw = ChatLogprobs { logprobs, top_logprobs }.fill(RawRequest::default());
            raw.map(|raw| raw.top_logprobs).map_err(|error| error.details().unwrap().to_owned())
        };
        for (logprobs, top, expected) in [
            (None, None, Ok(None)),
            (Some(false), Some(0), Ok(None)),
            (Some(true), None, Ok(Some(0))),
            (Some(true), Some(3), Ok(Some(3))),
            (None, Some(3), Err("$.top_logprobs".to_owned())),
        ] {
            assert_eq!(read(logprobs, top), expected);
        }
    }
}
