//! Tokenization algorithms: byte-level BPE and SentencePiece.

use std::collections::HashMap;

use crate::byte_encoding::{ByteLevelAlphabet, parse_byte_token};
use crate::merge::{MergeRule, TokenSpan, merge_symbols};
use crate::metadata::{GgufMetadata, MetadataError, require_metadata_value};
use crate::pretokenizer::{Pretokenizer, supported_names};

/// Character that represents a space in a SentencePiece vocabulary.
pub(super) const SPACE: char = '\u{2581}';

/// Invalid or unsupported tokenizer metadata.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VocabularyError {
    /// A GGUF metadata entry is missing or of the wrong type.
    #[error(transparent)]
    Metadata(#[from] MetadataError),
    /// Unsupported `tokenizer.ggml.model`.
    #[error("tokenizer model {0} is not supported; expected gpt2 or llama")]
    UnsupportedModel(String),
    /// Unsupported `tokenizer.ggml.pre`.
    #[error("the pre-tokenizer {0} is not supported; expected one of: {names}", names = supported_names().join(", "))]
    Pretokenizer(String),
    /// The vocabulary is empty, or too large for `u32` ids.
    #[error("invalid vocabulary size of {0} tokens")]
    Size(usize),
    /// A per-token array's length differs from the vocabulary size.
    #[error("GGUF metadata {key} has {found} elements, but the vocabulary has {tokens} tokens")]
    Length {
        /// Metadata key of the array.
        key: &'static str,
        /// Length of the array.
        found: usize,
        /// Vocabulary size.
        tokens: usize,
    },
    /// A special token id is out of range.
    #[error("GGUF metadata {key} is {id}, but the vocabulary has only {tokens} tokens")]
    IdOutOfRange {
        /// GGUF metadata key that holds the out-of-range token id.
        key: &'static str,
        /// Out-of-range id.
        id: usize,
        /// Vocabulary size.
        tokens: usize,
    },
    /// A BPE merge whose parts or result are not in the vocabulary.
    #[error(
        "invalid BPE merge {index}, {merge:?}: both parts and their concatenation must be in the vocabulary"
    )]
    Merge {
        /// Index of the invalid BPE merge in `tokenizer.ggml.merges`.
        index: usize,
        /// Text of the merge rule.
        merge: String,
    },
}

/// The values of `tokenizer.ggml.token_type`.
pub(super) mod token_type {
    pub(in super::super) const NORMAL: i64 = 1;
    pub(in super::super) const UNKNOWN: i64 = 2;
    pub(in super::super) const CONTROL: i64 = 3;
    pub(in super::super) const USER_DEFINED: i64 = 4;
    pub(in super::super) const BYTE: i64 = 6;
}

/// Tokenization algorithm (byte-level BPE or SentencePiece) with its lookup tables. A byte that has no token is
/// dropped, unless a SentencePiece vocabulary has an unknown token to use for it.
#[derive(Debug)]
pub(super) enum TokenizerModel {
    BytePair {
        pretokenizer: Pretokenizer,
        bytes: Box<[Option<u32>; 256]>,
        /// Merge rank and resulting token, by token pair.
        merges: HashMap<(u32, u32), (u32, u32)>,
        /// Map from a whole word's bytes to its token id, looked up before BPE merging. Empty unless the tokenizer sets
        /// `ignore_merges`.
        words: HashMap<Box<[u8]>, u32>,
    },
    SentencePiece {
        /// Map from token text to token id.
        tokens: HashMap<Box<str>, u32>,
        scores: Vec<f32>,
        bytes: Box<[Option<u32>; 256]>,
        unknown: Option<u32>,
        adds_space_prefix: bool,
    },
}

impl TokenizerModel {
    /// Appends the tokens of `text` to `tokens`.
    pub(super) fn encode(&self, text: &str, follows_special_token: bool, tokens: &mut Vec<u32>) {
        if text.is_empty() {
            return;
        }
        match self {
            TokenizerModel::BytePair { pretokenizer, bytes, merges, words } => {
                for word in pretokenizer.split(text) {
                    if let Some(token) = words.get(word.as_bytes()) {
                        tokens.push(*token);
                    } else {
                        tokens.extend(bpe_merge(word, bytes, merges));
                    }
                }
            }
            TokenizerModel::SentencePiece {
                tokens: ids,
                scores,
                bytes,
                unknown,
                adds_space_prefix,
            } => {
                let prefix = if *adds_space_prefix && follows_special_token { " " } else { "" };
                let text = [prefix, text].concat().replace(' ', SPACE.encode_utf8(&mut [0; 4]));
                for symbol in sentence_piece_merge(&text, ids, scores) {
                    let raw = &text.as_bytes()[symbol.start..symbol.start + symbol.len];
                    match symbol.token {
                        Some(token) => tokens.push(token),
                        None => tokens
                            .extend(raw.iter().filter_map(|&b| bytes[usize::from(b)].or(*unknown))),
                    }
                }
            }
        }
    }
}

/// Checks that a per-token array, if present, has one element per token.
pub(super) fn check_one_entry_per_token(
    key: &'static str,
    actual_len: Option<usize>,
    token_count: usize,
) -> Result<(), VocabularyError> {
    match actual_len {
        Some(found) if found != token_count => {
            Err(VocabularyError::Length { key, found, tokens: token_count })
        }
        _ => Ok(()),
    }
}

/// Reads the token id at metadata `key`, and checks that it is below `vocabulary_size`.
pub(super) fn read_token_id(
    metadata: GgufMetadata<'_>,
    key: &'static str,
    vocabulary_size: usize,
) -> Result<Option<u32>, VocabularyError> {
    match metadata.get_usize(key)? {
        Some(id) if id >= vocabulary_size => {
            Err(VocabularyError::IdOutOfRange { key, id, tokens: vocabulary_size })
        }
        id => Ok(id.map(|id| id as u32)),
    }
}

/// Loads the byte-level BPE tokenizer (`gpt2`), and returns it with the default of `add_bos_token`.
///
/// Ordinary text never produces a control token. Single-byte control tokens are the exception, because some models use
/// `!` as their padding token.
pub(super) fn load_bpe(
    metadata: GgufMetadata<'_>,
    token_texts: &[String],
    token_type_of: impl Fn(usize) -> i64,
) -> Result<(TokenizerModel, bool), VocabularyError> {
    let name = metadata.get_str("tokenizer.ggml.pre")?.unwrap_or("default");
    let pretokenizer = Pretokenizer::from_name(name)
        .ok_or_else(|| VocabularyError::Pretokenizer(name.to_owned()))?;
    let ids: HashMap<&str, u32> = token_texts.iter().map(String::as_str).zip(0..).collect();
    let is_control = |token: u32| token_type_of(token as usize) == token_type::CONTROL;
    let alphabet = ByteLevelAlphabet::new();
    let token_of = |ch: &char| ids.get(&*ch.encode_utf8(&mut [0; 4])).copied();
    let bytes = Box::new(alphabet.chars().each_ref().map(token_of));
    let key = "tokenizer.ggml.merges";
    let mut merges = HashMap::new();
    for (index, merge) in require_metadata_value(metadata.get_strings(key), key)?.iter().enumerate()
    {
        let pair = merge.split_once(' ').and_then(|(left, right)| {
            let result = ids.get([left, right].concat().as_str())?;
            Some(((*ids.get(left)?, *ids.get(right)?), *result))
        });
        let (pair, result) =
            pair.ok_or_else(|| VocabularyError::Merge { index, merge: merge.clone() })?;
        if !is_control(result) {
            merges.entry(pair).or_insert((index as u32, result));
        }
    }
    let words = match pretokenizer.ignores_merges {
        true => {
            let words = ids.iter().filter(|(_, token)| !is_control(**token));
            words.map(|(text, token)| (alphabet.decode(text), *token)).collect()
        }
        false => HashMap::new(),
    };
    let adds_bos = pretokenizer.adds_bos;
    Ok((TokenizerModel::BytePair { pretokenizer, bytes, merges, words }, adds_bos))
}

/// Loads the SentencePiece tokenizer (`llama`), and returns it with the default of `add_bos_token`.
pub(super) fn load_sentence_piece(
    metadata: GgufMetadata<'_>,
    token_texts: &[String],
    token_type_of: impl Fn(usize) -> i64,
) -> Result<(TokenizerModel, bool), VocabularyError> {
    let key = "tokenizer.ggml.scores";
    let scores = require_metadata_value(metadata.get_floats(key), key)?;
    check_one_entry_per_token(key, Some(scores.len()), token_texts.len())?;
    let mut bytes = Box::new([None; 256]);
    let mut tokens = HashMap::new();
    for ((token, text), id) in (0..).zip(token_texts).zip(0_usize..) {
        match token_type_of(id) {
            token_type::CONTROL | token_type::UNKNOWN => {}
            token_type::BYTE => {
                if let Some(byte) = parse_byte_token(text) {
                    bytes[usize::from(byte)] = Some(token);
                }
            }
            _ => {
                tokens.entry(text.as_str().into()).or_insert(token);
            }
        }
    }
    let unknown = read_token_id(metadata, "tokenizer.ggml.unknown_token_id", token_texts.len())?;
    let adds_space_prefix = metadata.get_bool("tokenizer.ggml.add_space_prefix")?.unwrap_or(true);
    let scores = scores.to_vec();
    Ok((TokenizerModel::SentencePiece { tokens, scores, bytes, unknown, adds_space_prefix }, true))
}

/// Applies the BPE merges to one pre-token.
fn bpe_merge(
    word: &str,
    byte_token_ids: &[Option<u32>; 256],
    merges: &HashMap<(u32, u32), (u32, u32)>,
) -> impl Iterator<Item = u32> {
    let symbol =
        |(start, byte)| TokenSpan { start, len: 1, token: byte_token_ids[usize::from(byte)] };
    let find_rule = |a: &TokenSpan, b: &TokenSpan| {
        let (rank, token) = *merges.get(&(a.token?, b.token?))?;
        Some(MergeRule { rank: rank.into(), token })
    };
    let symbols = merge_symbols(word.bytes().enumerate().map(symbol).collect(), find_rule);
    symbols.into_iter().filter_map(|symbol| symbol.token)
}

/// Applies SentencePiece merges to the characters of `text`, highest score first.
fn sentence_piece_merge(
    text: &str,
    tokens: &HashMap<Box<str>, u32>,
    scores: &[f32],
) -> Vec<TokenSpan> {
    let symbol = |(start, ch): (usize, char)| {
        let len = ch.len_utf8();
        TokenSpan { start, len, token: tokens.get(&text[start..start + len]).copied() }
    };
    let find_rule = |a: &TokenSpan, b: &TokenSpan| {
        let token = *tokens.get(&text[a.start..b.start + b.len])?;
        Some(MergeRule { rank: merge_rank_from_score(scores[token as usize]), token })
    };
    merge_symbols(text.char_indices().map(symbol).collect(), find_rule)
}

/// Converts a SentencePiece token score to a merge rank. A higher score gives a lower rank, which is merged first.
fn merge_rank_from_score(score: f32) -> u64 {
    let bits = score.to_bits();
    // Flipping all bits of a negative float and the sign bit of a positive one makes the bits sort like the values.
    let sort_key = if bits >> 31 == 1 { !bits } else { bits | 1 << 31 };
    u64::from(!sort_key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn higher_score_gives_lower_merge_rank() {
        let scores = [f32::INFINITY, 3.5, 1e-9, 0.0, -0.5, -1e9, f32::NEG_INFINITY];
        assert!(
            scores
                .windows(2)
                .all(|pair| merge_rank_from_score(pair[0]) < merge_rank_from_score(pair[1]))
        );
    }
}
