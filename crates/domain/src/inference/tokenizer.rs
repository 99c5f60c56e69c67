//! Requests to the tokenizer of a model.

use serde::{Deserialize, Serialize};

/// A request to a model's tokenizer. Control tokens such as `<|im_end|>` are read and written as their text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenizerRequest {
    /// Text to token ids.
    Encode {
        /// The text.
        text: String,
        /// Whether to add the BOS token, if the model has one before each prompt.
        adds_special: bool,
    },
    /// Token ids to text. Bytes that are not UTF-8 become U+FFFD.
    Decode(Vec<u32>),
    /// The special tokens and the chat template.
    Describe,
}

/// The result of a [`TokenizerRequest`]. The fields that it did not ask for are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenizerResponse {
    /// Token ids.
    pub tokens: Vec<u32>,
    /// Decoded text.
    pub text: String,
    /// Text of the token that begins a sequence.
    pub bos_token: Option<String>,
    /// Text of the token that ends a sequence.
    pub eos_token: Option<String>,
    /// Source of the Jinja chat template.
    pub chat_template: Option<String>,
}
