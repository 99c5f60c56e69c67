//! Pre-tokenizers: split text into the words (pre-tokens) within which BPE merges apply.
//!
//! The split rule is part of the tokenizer: a different split yields different tokens, which silently degrades the
//! output. An unknown pre-tokenizer is therefore rejected, not approximated. The rules are llama.cpp's regular
//! expressions, under the same names.

use fancy_regex::Regex;

/// GPT-2's split pattern.
const GPT_2: &str = r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";
/// Llama 3's split pattern, which groups up to three digits.
const LLAMA_3: &str = r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Qwen 2's split pattern, which isolates each digit.
const QWEN_2: &str = r"(?:'[sS]|'[tT]|'[rR][eE]|'[vV][eE]|'[mM]|'[lL][lL]|'[dD])|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Pre-tokenizer regex of Mistral's Tekken tokenizer (Mistral Nemo and later), in which a capital letter starts a word.
const TEKKEN: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// Pre-tokenizer regex that splits off each digit as a separate piece.
const DIGIT: &str = r"\p{N}";
/// Pre-tokenizer regex that splits off each line break as a separate piece.
const LINE_END: &str = r"[\r\n]";
/// DeepSeek's pattern for runs of Chinese, Japanese and Korean characters.
const CJK: &str = r"[\x{4e00}-\x{9fa5}\x{800}-\x{4e00}\x{ac00}-\x{d7ff}]+";

/// Split patterns by their names in `tokenizer.ggml.pre`. Each pattern further splits the output of the previous one.
const RULES: [(&[&str], &[&str]); 8] = [
    (
        &["gpt-2", "gpt2", "phi-2", "mpt", "olmo", "trillion", "gigachat", "a.x-4.0", "mellum"],
        &[GPT_2],
    ),
    (&["llama-bpe", "llama3", "llama-v3", "falcon3", "midm-2.0", "smaug-bpe", "dbrx"], &[LLAMA_3]),
    (&["qwen2", "deepseek-r1-qwen", "stablelm2", "megrez", "kormo", "hunyuan"], &[QWEN_2]),
    (&["smollm", "starcoder", "refact", "command-r", "codeshell", "minerva-7b"], &[DIGIT, GPT_2]),
    (&["tekken"], &[TEKKEN]),
    (&["deepseek-coder"], &[LINE_END, r"\s?\p{L}+", r"\s?\p{P}+", CJK, DIGIT]),
    (
        &["deepseek-llm"],
        &[
            LINE_END,
            r"\s?[\p{Lu}\p{Ll}\p{Lt}]+",
            r"\s?[!-/:-~\x{ff01}-\x{ff0f}\x{ff1a}-\x{ff5e}\x{2018}-\x{201f}\x{3000}-\x{3002}]+",
            r"\s+$",
            CJK,
            r"\p{N}+",
        ],
    ),
    // For files whose converter did not recognize the pre-tokenizer, or that predate the key.
    (&["default"], &[r"[\p{P}$+<=>^~|]+", GPT_2, r"\p{N}+", "[0-9][0-9][0-9]"]),
];

/// Pre-tokenizers whose vocabularies skip the merges for whole words (`ignore_merges`) and add a BOS token.
const IGNORE_MERGES: [&str; 6] =
    ["llama-bpe", "llama3", "llama-v3", "falcon3", "midm-2.0", "tekken"];

/// Returns the names of all supported pre-tokenizers.
#[must_use]
pub fn supported_names() -> Vec<&'static str> {
    RULES.iter().flat_map(|(names, _)| names.iter().copied()).collect()
}

/// Regex-based splitter that runs before BPE.
#[derive(Debug)]
pub struct Pretokenizer {
    /// Patterns, each applied to the output of the previous one.
    rules: Vec<Regex>,
    /// Whether a word that is itself a token bypasses the merges (`ignore_merges`).
    pub ignores_merges: bool,
    /// Whether to add a BOS token if the metadata does not specify it.
    pub adds_bos: bool,
}

impl Pretokenizer {
    /// Returns the pre-tokenizer for a `tokenizer.ggml.pre` name; `None` if it is unknown.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let (_, rules) = RULES.iter().find(|(names, _)| names.contains(&name))?;
        let rules = rules.iter().map(|rule| Regex::new(rule)).collect::<Result<_, _>>().ok()?;
        let ignores_merges = IGNORE_MERGES.contains(&name);
        Some(Self { rules, ignores_merges, adds_bos: ignores_merges })
    }

    /// Splits `text` into words, which concatenate to `text`.
    #[must_use]
    pub fn split<'t>(&self, text: &'t str) -> Vec<&'t str> {
        let mut words = vec![text];
        for rule in &self.rules {
            words = words.into_iter().flat_map(|word| split_at_matches(rule, word)).collect();
        }
        words
    }
}

/// Splits `text` before and after each match. If the regex hits its backtracking limit, as on adversarial input, the
/// rest stays one word.
fn split_at_matches<'t>(rule: &Regex, text: &'t str) -> Vec<&'t str> {
    let mut words = Vec::new();
    let mut end = 0;
    for found in rule.find_iter(text).map_while(Result::ok) {
        words.push(&text[end..found.start()]);
        words.push(found.as_str());
        end = found.end();
    }
    words.push(&text[end..]);
    words.retain(|word| !word.is_empty());
    words
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn each_pretokenizer_splits_by_its_own_pattern() {
        let sample = "Hello'Ve world 1234\n\n  foo";
        let words = |name| Pretokenizer::from_name(name).unwrap().split(sample);
        assert_eq!(words("gpt-2"), ["Hello", "'", "Ve", " world", " 1234", "\n\n ", " foo"]);
        assert_eq!(
            words("llama-bpe"),
            ["Hello", "'Ve", " world", " ", "123", "4", "\n\n", " ", " foo"]
        );
        assert_eq!(
            words("qwen2"),
            ["Hello", "'Ve", " world", " ", "1", "2", "3", "4", "\n\n", " ", " foo"]
        );
        assert_eq!(
            words("smollm"),
            ["Hello", "'", "Ve", " world", " ", "1", "2", "3", "4", "\n\n ", " foo"]
        );
        assert_eq!(
            words("default"),
            ["Hello", "'", "Ve", " world", " ", "123", "4", "\n\n ", " foo"]
        );
    }

    #[test]
    fn every_supported_name_resolves() {
        assert!(supported_names().into_iter().all(|name| Pretokenizer::from_name(name).is_some()));
        assert!(IGNORE_MERGES.iter().all(|name| supported_names().contains(name)));
        assert!(Pretokenizer::from_name("gpt-4o").is_none());
    }

    #[test]
    fn long_run_of_spaces_splits_without_hanging() {
        let text = " ".repeat(300_000) + "x";
        let words = Pretokenizer::from_name("gpt-2").unwrap().split(&text);
        assert_eq!(words.concat(), text);
    }

    proptest! {
        #[test]
        fn split_words_concatenate_to_the_input(text in "\\PC{0,40}|[ \\n0-9a'\u{e9}]{0,40}") {
            // Compile the regexes once: that takes longer than running all cases.
            static ALL: LazyLock<Vec<Pretokenizer>> = LazyLock::new(|| {
                let rules = RULES.iter().filter_map(|(names, _)| Pretokenizer::from_name(names[0]));
                rules.collect()
            });
            for rule in ALL.iter() {
                prop_assert_eq!(rule.split(&text).concat(), text.as_str());
            }
        }
    }
}
