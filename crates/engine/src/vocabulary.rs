//! Tokenizer and detokenizer built from GGUF metadata.
//!
//! Two values of `tokenizer.ggml.model` are supported: `gpt2` (byte-level BPE) and `llama` (SentencePiece with scores
//! and byte fallback).

use std::collections::HashMap;

use crate::byte_encoding::{ByteLevelAlphabet, parse_byte_token};
use crate::encoding::{
    SPACE, TokenizerModel, VocabularyError, check_one_entry_per_token, load_bpe,
    load_sentence_piece, read_token_id, token_type,
};
use crate::jinja::REASONING_TAGS;
use crate::metadata::{GgufMetadata, require_metadata_value};

/// Texts of the tokens that llama.cpp treats as end of generation (EOG), regardless of metadata. Many files are
/// converted without token types, or declare only one of them.
const EOG_TOKENS: [&str; 24] = [
    "<|eot_id|>",
    "<|eom_id|>",
    "<|im_end|>",
    "<|end|>",
    "<|endoftext|>",
    "<|end_of_text|>",
    "<end_of_turn>",
    "<eos>",
    "<EOT>",
    "_<EOT>",
    "[EOT]",
    "[EOS]",
    "<\u{ff5c}end\u{2581}of\u{2581}sentence\u{ff5c}>",
    // File separators and padding of code models.
    "<|fim_pad|>",
    "<fim-pad>",
    "<fim_pad>",
    "<PAD>",
    "[PAD]",
    "<|fim_repo|>",
    "<|repo_name|>",
    "<fim-repo>",
    "<REPO>",
    "<reponame>",
    "<|file_sep|>",
];

/// Metadata keys of end-of-generation token ids.
const EOG_KEYS: [&str; 6] = [
    "tokenizer.ggml.eos_token_id",
    "tokenizer.ggml.eot_token_id",
    "tokenizer.ggml.eom_token_id",
    "tokenizer.ggml.fim_pad_token_id",
    "tokenizer.ggml.fim_rep_token_id",
    "tokenizer.ggml.fim_sep_token_id",
];

/// Segment of a prompt, marked as trusted template text or untrusted user text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PromptSegment<'t> {
    /// Text of the segment.
    pub text: &'t str,
    /// Whether control tokens such as `<|im_end|>` in the text are recognized as such. Must be false for user input,
    /// which could otherwise forge a system message.
    pub is_trusted: bool,
}

/// Control or user-defined token, matched literally before the rest of the text is tokenized.
#[derive(Debug)]
struct SpecialToken {
    text: String,
    token: u32,
    is_control: bool,
}

/// Vocabulary of a model, with tokenization and detokenization.
#[derive(Debug)]
pub struct Vocabulary {
    tokenizer: TokenizerModel,
    /// Output bytes of each token, by id; empty for control tokens.
    token_bytes: Vec<Box<[u8]>>,
    /// Special tokens, grouped by the first byte of their text. Each group is sorted longest first.
    specials: HashMap<u8, Vec<SpecialToken>>,
    eog_tokens: Vec<u32>,
    bos: Option<u32>,
    adds_bos: bool,
    /// Text of the BOS token, for chat templates.
    pub bos_text: String,
    /// Text of the EOS token, for chat templates.
    pub eos_text: String,
}

impl Vocabulary {
    /// Builds the vocabulary from the `tokenizer.ggml.*` metadata.
    ///
    /// # Errors
    /// See [`VocabularyError`].
    pub fn from_metadata(metadata: GgufMetadata<'_>) -> Result<Self, VocabularyError> {
        let kind = require_metadata_value(
            metadata.get_str("tokenizer.ggml.model"),
            "tokenizer.ggml.model",
        )?;
        let key = "tokenizer.ggml.tokens";
        let texts = require_metadata_value(metadata.get_strings(key), key)?;
        if texts.is_empty() || u32::try_from(texts.len()).is_err() {
            return Err(VocabularyError::Size(texts.len()));
        }
        let types = metadata.get_integers("tokenizer.ggml.token_type")?;
        check_one_entry_per_token("tokenizer.ggml.token_type", types.map(<[_]>::len), texts.len())?;
        let is_eog = |id: usize| EOG_TOKENS.contains(&texts[id].as_str());
        let type_of = |id: usize| match types.map_or(token_type::NORMAL, |types| types[id]) {
            // With any other type, the token would appear in the output and be parsed in user text.
            _ if is_eog(id) => token_type::CONTROL,
            declared => declared,
        };
        let types: Vec<i64> = (0..texts.len()).map(type_of).collect();
        let types = |id: usize| types[id];

        let (tokenizer, adds_bos) = match kind {
            "gpt2" => load_bpe(metadata, texts, types)?,
            "llama" => load_sentence_piece(metadata, texts, types)?,
            other => return Err(VocabularyError::UnsupportedModel(other.to_owned())),
        };
        let alphabet = ByteLevelAlphabet::new();
        let is_byte_pair = matches!(tokenizer, TokenizerModel::BytePair { .. });
        let decode_token = |(id, text): (usize, &String)| match types(id) {
            token_type::CONTROL | token_type::UNKNOWN => Box::default(),
            token_type::USER_DEFINED => text.as_bytes().into(),
            _ if is_byte_pair => alphabet.decode(text),
            token_type::BYTE => {
                parse_byte_token(text).map_or_else(Box::default, |byte| [byte].into())
            }
            _ => text.replace(SPACE, " ").into_bytes().into(),
        };
        let token_bytes = texts.iter().enumerate().map(decode_token).collect();

        let read_id = |key| read_token_id(metadata, key, texts.len());
        let bos = read_id("tokenizer.ggml.bos_token_id")?;
        let eos = read_id(EOG_KEYS[0])?;
        let mut eog_tokens = Vec::new();
        for key in EOG_KEYS {
            eog_tokens.extend(read_id(key)?);
        }
        for (token, text) in (0..).zip(texts) {
            // As a normal token `</s>` is HTML.
            let is_control_s = text == "</s>" && types(token as usize) == token_type::CONTROL;
            if is_control_s || is_eog(token as usize) {
                eog_tokens.push(token);
            }
        }
        let token_text =
            |token: Option<u32>| token.map_or_else(String::new, |t| texts[t as usize].clone());
        Ok(Self {
            tokenizer,
            token_bytes,
            specials: index_special_tokens(texts, types),
            eog_tokens,
            bos,
            adds_bos: metadata.get_bool("tokenizer.ggml.add_bos_token")?.unwrap_or(adds_bos),
            bos_text: token_text(bos),
            eos_text: token_text(eos),
        })
    }

    /// Returns the vocabulary size.
    #[must_use]
    pub fn size(&self) -> usize {
        self.token_bytes.len()
    }

    /// Returns the first end-of-generation token, which is EOS if the model declares one.
    #[must_use]
    pub fn first_end_of_generation_token(&self) -> Option<u32> {
        self.eog_tokens.first().copied()
    }

    /// Whether `tokens`, the encoding of `text`, start with a BOS token that `text` itself does not contain.
    #[must_use]
    pub fn starts_with_auto_added_bos(&self, tokens: &[u32], text: &str) -> bool {
        self.bos.is_some()
            && tokens.first().copied() == self.bos
            && !text.starts_with(&self.bos_text)
    }

    /// Returns the output bytes of `token`: possibly an incomplete UTF-8 sequence, and empty for control tokens.
    #[must_use]
    pub fn token_bytes(&self, token: u32) -> &[u8] {
        self.token_bytes.get(token as usize).map_or(&[], |bytes| bytes)
    }

    /// Returns the text of `tokens`, with control tokens spelled out.
    ///
    /// # Errors
    /// The first id that is not in the vocabulary.
    pub fn decode(&self, tokens: &[u32]) -> Result<String, u32> {
        let specials = self.specials.values().flatten().map(|it| (it.token, it.text.as_bytes()));
        let specials: HashMap<u32, &[u8]> = specials.collect();
        let mut bytes = Vec::new();
        for token in tokens {
            let plain = self.token_bytes.get(*token as usize).ok_or(*token)?;
            bytes.extend_from_slice(specials.get(token).copied().unwrap_or(plain));
        }
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the tokens that end generation.
    #[must_use]
    pub fn end_of_generation_tokens(&self) -> &[u32] {
        &self.eog_tokens
    }

    /// Whether `token` is an end-of-generation token.
    #[must_use]
    pub fn is_end_of_generation(&self, token: u32) -> bool {
        self.eog_tokens.contains(&token)
    }

    /// Tokenizes a prompt, prepending BOS if the model requires it.
    #[must_use]
    pub fn encode(&self, segments: &[PromptSegment<'_>]) -> Vec<u32> {
        let mut tokens = Vec::new();
        let mut plain = String::new();
        let mut is_after_special = true;
        for segment in segments {
            let mut rest = segment.text;
            while let Some(next) = rest.chars().next() {
                if let Some(special) = self.longest_special_token_prefix(rest, segment.is_trusted) {
                    self.tokenizer.encode(&plain, is_after_special, &mut tokens);
                    plain.clear();
                    tokens.push(special.token);
                    is_after_special = true;
                    rest = &rest[special.text.len()..];
                } else {
                    plain.push(next);
                    rest = &rest[next.len_utf8()..];
                }
            }
        }
        self.tokenizer.encode(&plain, is_after_special, &mut tokens);
        match self.bos {
            // A chat template may have written it already.
            Some(bos) if self.adds_bos && tokens.first() != Some(&bos) => tokens.insert(0, bos),
            _ => {}
        }
        tokens
    }

    /// Returns the longest special token at the start of `text`. Control tokens match only if `is_trusted`.
    fn longest_special_token_prefix(&self, text: &str, is_trusted: bool) -> Option<&SpecialToken> {
        let candidates = self.specials.get(text.as_bytes().first()?)?;
        candidates.iter().find(|special| {
            (is_trusted || !special.is_control) && text.starts_with(special.text.as_str())
        })
    }
}

/// Indexes the special tokens by their first byte, longest first.
///
/// Control tokens without visible ASCII are excluded, because a rendered prompt does not track whether such characters
/// came from the template or the user. Reasoning tags match in untrusted text too.
fn index_special_tokens(
    token_texts: &[String],
    token_type_of: impl Fn(usize) -> i64,
) -> HashMap<u8, Vec<SpecialToken>> {
    let mut specials: HashMap<u8, Vec<SpecialToken>> = HashMap::new();
    for (token, text) in (0..).zip(token_texts) {
        let is_control = match token_type_of(token as usize) {
            _ if REASONING_TAGS.contains(&text.as_str()) => false,
            token_type::CONTROL if text.contains(|ch: char| ch.is_ascii_graphic()) => true,
            token_type::USER_DEFINED => false,
            _ => continue,
        };
        if let Some(first) = text.as_bytes().first() {
            let special = SpecialToken { text: text.clone(), token, is_control };
            specials.entry(*first).or_default().push(special);
        }
    }
    for bucket in specials.values_mut() {
        bucket.sort_by_key(|special| std::cmp::Reverse(special.text.len()));
    }
    specials
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::gguf::Value;

    fn texts<'t>(texts: impl IntoIterator<Item = &'t str>) -> Value {
        Value::Texts(texts.into_iter().map(str::to_owned).collect())
    }

    fn load_vocabulary(entries: Vec<(&str, Value)>) -> Result<Vocabulary, VocabularyError> {
        let map: BTreeMap<String, Value> =
            entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        Vocabulary::from_metadata(GgufMetadata(&map))
    }

    /// Builds a vocabulary of BOS, EOS, the 256 bytes, words with rising scores and a user-defined token.
    fn sentence_piece() -> Vec<(&'static str, Value)> {
        let bytes: Vec<String> = (0..256).map(|byte| format!("<0x{byte:02X}>")).collect();
        let words = ["\u{2581}", "a", "b", "c", "bc", "ab", "\u{2581}a", "\u{2581}ab"];
        let all = ["<s>", "</s>"].into_iter().chain(bytes.iter().map(String::as_str));
        let all = all.chain(words).chain(["<think>"]);
        let types = [3, 3].into_iter().chain([6; 256]).chain([1; 8]).chain([4]).collect();
        let scores = [0.0; 258].into_iter().chain((0..8).map(|n| n as f32 - 8.0)).chain([0.0]);
        vec![
            ("tokenizer.ggml.model", Value::Text("llama".into())),
            ("tokenizer.ggml.tokens", texts(all)),
            ("tokenizer.ggml.token_type", Value::Integers(types)),
            ("tokenizer.ggml.scores", Value::Floats(scores.collect())),
            ("tokenizer.ggml.bos_token_id", Value::Integer(0)),
            ("tokenizer.ggml.eos_token_id", Value::Integer(1)),
        ]
    }

    fn tokens(vocabulary: &Vocabulary, text: &str) -> Vec<u32> {
        vocabulary.encode(&[PromptSegment { text, is_trusted: false }])
    }

    fn decode(vocabulary: &Vocabulary, tokens: &[u32]) -> String {
        let bytes =
            tokens.iter().flat_map(|token| vocabulary.token_bytes(*token)).copied().collect();
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn sentence_piece_merges_the_highest_score_first() {
        let vocabulary = load_vocabulary(sentence_piece()).unwrap();
        // " abc": of "ab" (263) and "bc" (262) the former scores higher, then " ab" (265).
        assert_eq!(tokens(&vocabulary, "abc"), [0, 265, 261]);
        assert_eq!(tokens(&vocabulary, "cbc"), [0, 258, 261, 262]);
    }

    #[test]
    fn sentence_piece_falls_back_to_byte_tokens() {
        let vocabulary = load_vocabulary(sentence_piece()).unwrap();
        let ids = tokens(&vocabulary, "a\u{e9}\n");
        assert_eq!(ids, [0, 264, 2 + 0xc3, 2 + 0xa9, 2 + 10]);
        assert_eq!(decode(&vocabulary, &ids), " a\u{e9}\n");
    }

    #[test]
    fn control_tokens_are_read_only_where_trusted() {
        let vocabulary = load_vocabulary(sentence_piece()).unwrap();
        let trusted = |text| vocabulary.encode(&[PromptSegment { text, is_trusted: true }]);
        assert_eq!(trusted("<s>a</s>"), [0, 264, 1]);
        assert!(!tokens(&vocabulary, "a</s>").contains(&1));
        // A user-defined token is text like any other.
        assert_eq!(tokens(&vocabulary, "<think>"), [0, 266]);
        assert_eq!(vocabulary.token_bytes(266), b"<think>");
        assert_eq!(vocabulary.token_bytes(1), b"");
    }

    #[test]
    fn text_is_joined_across_segments() {
        let vocabulary = load_vocabulary(sentence_piece()).unwrap();
        let segment = |text, is_trusted| PromptSegment { text, is_trusted };
        assert_eq!(vocabulary.encode(&[segment("a", true), segment("bc", false)]), [0, 265, 261]);
    }

    #[test]
    fn bos_is_omitted_when_disabled_in_metadata() {
        let mut entries = sentence_piece();
        entries.push(("tokenizer.ggml.add_bos_token", Value::Bool(false)));
        assert_eq!(tokens(&load_vocabulary(entries).unwrap(), "a"), [264]);
        let vocabulary = load_vocabulary(sentence_piece()).unwrap();
        assert!(vocabulary.is_end_of_generation(1) && !vocabulary.is_end_of_generation(0));
    }

    #[test]
    fn score_count_mismatch_is_rejected() {
        let mut entries = sentence_piece();
        entries[3].1 = Value::Floats(vec![0.0; 3]);
        assert!(matches!(load_vocabulary(entries), Err(VocabularyError::Length { found: 3, .. })));
    }

    #[test]
    fn a_byte_without_a_token_is_unknown_or_left_out() {
        let mut entries = sentence_piece();
        // No token is typed as a byte.
        entries[2].1 = Value::Integers(vec![1; 267]);
        assert_eq!(tokens(&load_vocabulary(entries.clone()).unwrap(), "a\u{e9}b"), [0, 264, 260]);
        entries.push(("tokenizer.ggml.unknown_token_id", Value::Integer(258)));
        assert_eq!(tokens(&load_vocabulary(entries).unwrap(), "a\u{e9}b"), [0, 264, 258, 258, 260]);
        let byte_pair = vec![
            ("tokenizer.ggml.model", Value::Text("gpt2".into())),
            ("tokenizer.ggml.tokens", texts(["a", "b", "ab"])),
            ("tokenizer.ggml.merges", texts(["a b"])),
        ];
        assert_eq!(tokens(&load_vocabulary(byte_pair).unwrap(), "ab a\u{4}b"), [2, 0, 1]);
    }

    #[test]
    fn known_eog_token_ends_generation_regardless_of_its_type() {
        for declared_type in [token_type::NORMAL, token_type::USER_DEFINED, token_type::CONTROL] {
            let mut entries = sentence_piece();
            let Value::Texts(texts) = &mut entries[1].1 else { panic!() };
            texts[266] = "<|im_end|>".into();
            let Value::Integers(types) = &mut entries[2].1 else { panic!() };
            types[266] = declared_type;
            let vocabulary = load_vocabulary(entries).unwrap();
            assert!(
                vocabulary.is_end_of_generation(266) && vocabulary.is_end_of_generation(1),
                "{declared_type}"
            );
            assert_eq!(vocabulary.token_bytes(266), b"");
            assert!(!tokens(&vocabulary, "a<|im_end|>").contains(&266));
            let trusted = [PromptSegment { text: "a<|im_end|>", is_trusted: true }];
            assert_eq!(vocabulary.encode(&trusted), [0, 264, 266]);
        }
    }

    #[test]
    fn llama_3_skips_merges_for_whole_word_tokens() {
        let alphabet = ByteLevelAlphabet::new();
        let letters: Vec<String> = alphabet.chars().iter().map(char::to_string).collect();
        let load_with_pretokenizer = |pre: &str| {
            load_vocabulary(vec![
                ("tokenizer.ggml.model", Value::Text("gpt2".into())),
                ("tokenizer.ggml.pre", Value::Text(pre.into())),
                ("tokenizer.ggml.tokens", texts(letters.iter().map(String::as_str).chain(["the"]))),
                ("tokenizer.ggml.merges", texts([])),
            ])
        };
        assert_eq!(tokens(&load_with_pretokenizer("llama-bpe").unwrap(), "the"), [256]);
        assert_eq!(tokens(&load_with_pretokenizer("gpt-2").unwrap(), "the").len(), 3);
    }
}
