//! How likely a model found the tokens of a text.

use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::json::{JsonError, canonical};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Put before hashed log probabilities, so that they have the hash of nothing else.
const LOGPROBS_DOMAIN: &[u8] = b"inference-logprobs-v1:";

/// Likeliest tokens that can be listed for each place: OpenAI's limit.
pub const TOP_LOGPROBS_MAX: u32 = 20;

/// What is said of a token that is all but impossible, as OpenAI does: JSON has no infinity.
pub const LOGPROB_MIN: f64 = -9999.0;

/// Which log probabilities are wanted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogprobsUse {
    /// How many of the likeliest tokens to list for each place; at most [`TOP_LOGPROBS_MAX`].
    pub top: u32,
    /// Whether those of the prompt are wanted as well, which then go first.
    pub has_prompt: bool,
}

/// A token of a text.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenLogprobs {
    /// What it adds to the text: perhaps part of a character, nothing for a control token.
    pub bytes: Vec<u8>,
    /// The natural logarithm of its probability after the text before it, as the model computed it: no
    /// temperature and no penalty has a part in it. `None` of a text's first token.
    pub logprob: Option<f64>,
    /// The likeliest tokens in its place, the likeliest first.
    pub top: Vec<(Vec<u8>, f64)>,
}

/// What a token is called where only text is possible.
pub fn token_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl TokenLogprobs {
    /// As OpenAI's chat completions have it.
    pub fn to_json(&self) -> Value {
        let token = |bytes: &[u8], logprob: Option<f64>| json!({ "token": token_text(bytes), "logprob": logprob, "bytes": bytes });
        let mut object = token(&self.bytes, self.logprob);
        let top = self.top.iter().map(|(bytes, logprob)| token(bytes, Some(*logprob)));
        object["top_logprobs"] = top.collect();
        object
    }
}

/// What names log probabilities in a proof: the domain-separated digest of `inference-logprobs-v1:` and the
/// canonical JSON of the list that [`TokenLogprobs::to_json`] makes.
///
/// # Errors
/// When a number is none.
pub fn logprobs_digest(tokens: &[TokenLogprobs]) -> Result<Digest, JsonError> {
    let list = canonical(&tokens.iter().map(TokenLogprobs::to_json).collect())?;
    Ok(domain_separated_digest(&[LOGPROBS_DOMAIN, &list].concat()))
}
