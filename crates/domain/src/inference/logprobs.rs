//! Token log probabilities.

use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::json::{JsonError, to_canonical_bytes};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Domain separator for the digest of log probabilities.
const LOGPROBS_DOMAIN: &[u8] = b"inference-logprobs-v1:";

/// Maximum number of top alternatives per position; OpenAI's limit.
pub const TOP_LOGPROBS_MAX: u32 = 20;

/// Log probability reported for a practically impossible token, as by OpenAI: JSON has no infinity.
pub const LOGPROB_MIN: f64 = -9999.0;

/// Options of a request for log probabilities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogprobsOptions {
    /// Number of most likely tokens to list per position; at most [`TOP_LOGPROBS_MAX`].
    pub top: u32,
    /// Whether the prompt's log probabilities are included, before those of the answer.
    pub has_prompt: bool,
}

/// A token with its log probability and top alternatives.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TokenLogprobs {
    /// Bytes of the token: possibly part of a character, and empty for a control token.
    pub bytes: Vec<u8>,
    /// Natural logarithm of the token's probability, before temperature and penalties. `None` for the first token of a
    /// text.
    pub logprob: Option<f64>,
    /// Most likely tokens at this position with their log probabilities, most likely first.
    pub top: Vec<(Vec<u8>, f64)>,
}

/// Decodes a token's bytes as UTF-8, replacing invalid sequences.
pub fn token_text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

impl TokenLogprobs {
    /// Serializes the token in the format of OpenAI's chat completions.
    pub fn to_json(&self) -> Value {
        let token_json = |bytes: &[u8], logprob: Option<f64>| json!({ "token": token_text(bytes), "logprob": logprob, "bytes": bytes });
        let mut object = token_json(&self.bytes, self.logprob);
        let top = self.top.iter().map(|(bytes, logprob)| token_json(bytes, Some(*logprob)));
        object["top_logprobs"] = top.collect();
        object
    }
}

/// Digest of log probabilities in envelopes: the domain-separated digest of `inference-logprobs-v1:` and the canonical
/// JSON of the list of [`TokenLogprobs::to_json`] values.
///
/// # Errors
/// When a number has no canonical JSON form.
pub fn logprobs_digest(tokens: &[TokenLogprobs]) -> Result<Digest, JsonError> {
    let list = to_canonical_bytes(&tokens.iter().map(TokenLogprobs::to_json).collect())?;
    Ok(domain_separated_digest(&[LOGPROBS_DOMAIN, &list].concat()))
}
