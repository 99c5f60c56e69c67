//! Constrained decoding for structured output, using llguidance: before each sampling step, tokens that would violate
//! the JSON schema are masked.

use std::fmt;
use std::sync::Arc;

use bizra_domain::inference::tools::StructuredOutputFormat;
use llguidance::api::TopLevelGrammar;
use llguidance::toktrie::{ApproximateTokEnv, TokEnv, TokRxInfo, TokTrie};
use llguidance::{Matcher, ParserFactory};
use serde_json::{Value, json};

use crate::vocabulary::Vocabulary;

/// Compiler of grammar constraints for structured output, which holds the vocabulary's token trie. Built once per model
/// and shared by all requests.
pub(super) struct GrammarConstraintFactory(ParserFactory);

impl fmt::Debug for GrammarConstraintFactory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GrammarConstraintFactory").finish_non_exhaustive()
    }
}

impl GrammarConstraintFactory {
    /// Builds the token trie for `vocabulary`.
    ///
    /// # Errors
    /// If the vocabulary has no end-of-generation token.
    pub(super) fn new(vocabulary: &Vocabulary) -> Result<Self, String> {
        let eos = vocabulary
            .first_end_of_generation_token()
            .ok_or("the model's vocabulary has no EOS token")?;
        let size = u32::try_from(vocabulary.size()).map_err(|error| error.to_string())?;
        let token_bytes = |token: u32| match vocabulary.token_bytes(token) {
            // Give control tokens a marker that no text contains, so that no grammar can require one.
            [] => [&[TokTrie::SPECIAL_TOKEN_MARKER], format!("<{token}>").as_bytes()].concat(),
            bytes => bytes.to_vec(),
        };
        let tokens: Vec<Vec<u8>> = (0..size).map(token_bytes).collect();
        let trie = TokTrie::from(&TokRxInfo::new(size, eos), &tokens);
        let token_env: TokEnv = Arc::new(ApproximateTokEnv::new(trie));
        let mut factory =
            ParserFactory::new_simple(&token_env).map_err(|error| error.to_string())?;
        factory.quiet();
        Ok(Self(factory))
    }

    /// Compiles `format` into a constraint for one answer.
    ///
    /// # Errors
    /// If the schema uses unsupported features, or `format` is a grammar.
    pub(super) fn compile(
        &self,
        format: &StructuredOutputFormat,
    ) -> Result<GrammarConstraint, String> {
        // Small models pad their output with whitespace if allowed to.
        compile_grammar_matcher(&self.0, format, false).map(GrammarConstraint)
    }
}

fn compile_grammar_matcher(
    factory: &ParserFactory,
    format: &StructuredOutputFormat,
    allows_whitespace: bool,
) -> Result<Matcher, String> {
    let mut schema = match format {
        StructuredOutputFormat::JsonObject => json!({ "type": "object" }),
        StructuredOutputFormat::JsonSchema(schema) => schema.clone(),
        StructuredOutputFormat::Grammar(_) => return Err("the built-in engine cannot constrain output with a grammar; grammars require llama.cpp".to_owned()),
    };
    if let Value::Object(schema) = &mut schema {
        schema.insert("x-guidance".to_owned(), json!({ "whitespace_flexible": allows_whitespace }));
    }
    let parser = factory.create_parser(TopLevelGrammar::from_json_schema(schema));
    Ok(Matcher::new(Ok(parser.map_err(|error| format!("{error:#}"))?)))
}

/// Parser that tracks a structured output (JSON) answer, to find the positions where the grammar did not restrict
/// sampling. Only tokens at those positions show which model generated the answer.
///
/// Grammars for the same schema differ in whitespace and escapes, so only the inside of a string qualifies.
pub(super) struct UnconstrainedJsonStringDetector(Matcher);

impl UnconstrainedJsonStringDetector {
    /// Creates a detector positioned at the start of an answer in `format`; `None` if `format` cannot be compiled.
    pub(super) fn new(format: &StructuredOutputFormat) -> Option<Self> {
        let mut factory = ParserFactory::new_simple(&ApproximateTokEnv::single_byte_env()).ok()?;
        factory.quiet();
        compile_grammar_matcher(&factory, format, true).ok().map(Self)
    }

    /// Whether the parser is inside a free-text JSON string, where the grammar accepts each of `continuations` (the
    /// bytes of candidate tokens) as plain characters.
    pub(super) fn accepts_all_as_string_content<'c>(
        &mut self,
        continuations: impl Iterator<Item = &'c [u8]>,
    ) -> bool {
        let is_plain = |byte: &u8| *byte >= b' ' && !b"\"\\".contains(byte);
        continuations.chain([&b"~ z"[..]]).all(|bytes| {
            let tokens: Vec<u32> = bytes.iter().copied().map(u32::from).collect();
            !bytes.is_empty()
                && bytes.iter().all(is_plain)
                && self.0.validate_tokens(&tokens).ok() == Some(tokens.len())
        })
    }

    /// Advances the grammar state over `bytes`. If the grammar rejects them, all later positions count as constrained.
    pub(super) fn consume_bytes(&mut self, bytes: &[u8]) {
        let _ = self.0.consume_tokens(&bytes.iter().copied().map(u32::from).collect::<Vec<_>>());
    }
}

/// Grammar state of one answer during constrained decoding.
pub(super) struct GrammarConstraint(Matcher);

impl GrammarConstraint {
    /// Sets the logits (`[vocab_size]`) of all tokens that cannot come next to negative infinity.
    ///
    /// # Errors
    /// If the parser exceeds its complexity limits.
    pub(super) fn mask_logits(&mut self, logits: &mut [f32]) -> Result<(), String> {
        let allowed = self.0.compute_mask_or_eos().map_err(|error| error.to_string())?;
        for (token, logit) in logits.iter_mut().enumerate() {
            if token >= allowed.len() || !allowed.get(token) {
                *logit = f32::NEG_INFINITY;
            }
        }
        Ok(())
    }

    /// Advances the grammar state over answer text that was generated earlier.
    ///
    /// # Errors
    /// If the text violates the schema.
    pub(super) fn accept_text(&mut self, text: &str) -> Result<(), String> {
        let token_env = self.0.tok_env().map_err(|error| error.to_string())?;
        let tokens = token_env.tok_trie().greedy_tokenize(text.as_bytes());
        self.0.consume_tokens(&tokens).map_err(|error| error.to_string())
    }

    /// Advances the grammar state over the sampled token.
    ///
    /// # Errors
    /// If the token was masked.
    pub(super) fn accept_token(&mut self, token: u32) -> Result<(), String> {
        self.0.consume_token(token).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::gguf::Value as Entry;
    use crate::metadata::GgufMetadata;

    /// Builds a vocabulary of EOS, the 256 bytes and a few longer tokens.
    fn test_factory() -> (GrammarConstraintFactory, Vocabulary) {
        let bytes = (0..256).map(|byte| format!("<0x{byte:02X}>"));
        let words = ["\",\"", "{\"", "\":", "}}", "true", "nul", "12"];
        let texts = std::iter::once("</s>".to_owned()).chain(bytes);
        let texts: Vec<String> = texts.chain(words.map(str::to_owned)).collect();
        let types = [3].into_iter().chain([6; 256]).chain([1; 7]).collect();
        let entries = [
            ("tokenizer.ggml.model", Entry::Text("llama".into())),
            ("tokenizer.ggml.scores", Entry::Floats(vec![0.0; texts.len()])),
            ("tokenizer.ggml.tokens", Entry::Texts(texts)),
            ("tokenizer.ggml.token_type", Entry::Integers(types)),
            ("tokenizer.ggml.eos_token_id", Entry::Integer(0)),
        ];
        let entries: BTreeMap<String, Entry> =
            entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
        let vocabulary = Vocabulary::from_metadata(GgufMetadata(&entries)).unwrap();
        (GrammarConstraintFactory::new(&vocabulary).unwrap(), vocabulary)
    }

    fn schemas() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            Just(json!({ "type": "boolean" })),
            Just(json!({ "type": "null" })),
            (-50..50, 0..50)
                .prop_map(|(min, extra)| json!({ "type": "integer", "minimum": min, "maximum": min + extra })),
            (0..3, 0..4).prop_map(
                |(min, extra)| json!({ "type": "string", "minLength": min, "maxLength": min + extra })
            ),
            vec(prop_oneof![any::<i16>().prop_map(Value::from), "[a-z\"\\\\\u{e9}]{0,4}".prop_map(Value::from)], 1..4)
                .prop_map(|values| json!({ "enum": values })),
            Just(json!({ "type": "string", "pattern": "^[A-Z]{2}-[0-9]+$", "maxLength": 9 })),
        ];
        leaf.prop_recursive(3, 12, 3, |inner| {
            prop_oneof![
                (vec(inner.clone(), 1..4), any::<u8>()).prop_map(|(members, required)| {
                    let names = ["a", "b c", "\u{e9}\""];
                    let required_names = (0..members.len()).filter(|n| required & (1 << n) != 0);
                    let required_names: Vec<&str> = required_names.map(|n| names[n]).collect();
                    let members: serde_json::Map<String, Value> =
                        names.map(str::to_owned).into_iter().zip(members).collect();
                    json!({ "type": "object", "properties": members, "required": required_names,
                            "additionalProperties": false })
                }),
                (inner.clone(), 0..3, 0..3).prop_map(|(items, min, extra)| {
                    json!({ "type": "array", "items": items, "minItems": min, "maxItems": min + extra })
                }),
                vec(inner, 1..3).prop_map(|choices| json!({ "anyOf": choices })),
            ]
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn output_matches_the_schema_for_any_logits(
            schema in schemas(),
            base_logits in vec(any::<f32>().prop_filter("a number", |it| it.is_finite()), 264..=264),
        ) {
            let (factory, vocabulary) = test_factory();
            let format = StructuredOutputFormat::JsonSchema(schema.clone());
            let mut constraint = factory.compile(&format).unwrap();
            let mut text = Vec::new();
            loop {
                let shift = text.len() % 7;
                let mut logits = base_logits.clone();
                logits.rotate_left(shift);
                constraint.mask_logits(&mut logits).unwrap();
                let best = (0..logits.len()).max_by(|a, b| logits[*a].total_cmp(&logits[*b]));
                let token = u32::try_from(best.unwrap()).unwrap();
                if vocabulary.is_end_of_generation(token) {
                    break;
                }
                constraint.accept_token(token).unwrap();
                text.extend_from_slice(vocabulary.token_bytes(token));
                prop_assert!(text.len() < 4096, "{schema}: {}", text.escape_ascii());
            }
            let text = String::from_utf8(text).unwrap();
            prop_assert_eq!(format.validate_answer(&text), Ok(()), "{}: {}", schema, text);
        }
    }
}
