//! Signal-to-noise (SNR) score in [0, 1] for English prose, computed from the text and optional sources.
//!
//! The score is the weighted geometric mean of signal, diversity, grounding and balance, minus half the noise. It
//! separates prose from gibberish (random letters, word lists, shuffled words, repetition), but does not measure truth
//! or harm. Results are bit-identical on all platforms: the code uses only integers, basic IEEE double arithmetic in a
//! fixed order, and the logarithm and exponential of `libm`.

use serde_json::{Value, json};

use super::score::Score;

pub mod classes;
mod diversity;
mod grounding;
mod letters;
mod noise;
mod stats;
pub mod tables;
pub mod words;

#[cfg(test)]
mod tests;

/// Name of the signal-to-noise scorer, as recorded in the results of content checks (gate receipts).
pub const SCORER: &str = "snr-en";

/// Minimum number of words that a text needs to get a signal-to-noise score.
pub const WORDS_MIN: usize = 12;

/// Version of the signal-to-noise scorer, which changes with its algorithm and its language model tables.
pub fn version() -> &'static str {
    tables::version()
}

/// Signal-to-noise (SNR) score of a text, which rates content against filler and gibberish, with its components.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SnrReport {
    /// Overall signal-to-noise score, from 0 (gibberish) to 1 (ordinary prose).
    pub score: Score,
    /// Similarity to English in letter trigrams, function words and word order.
    pub signal: Score,
    /// Lexical diversity over 50-word windows.
    pub diversity: Score,
    /// Fraction of the text's sentences that the supplied source texts support; `None` without sources.
    pub grounding: Option<Score>,
    /// Score for how closely the text resembles typical prose in sentence length and in its shares of ordinary and
    /// function words.
    pub balance: Score,
    /// Amount of repeated, invisible, disguised or encoded content.
    pub noise: Score,
    /// Words in the text.
    pub words: usize,
    /// Raw text statistics from which the component scores were computed.
    pub features: SnrFeatures,
}

/// Raw text features from which the SNR components are computed.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SnrFeatures {
    /// Cross-entropy in bits per letter under the English trigram model.
    pub letter_bits: f64,
    /// Fraction of the words that are function words, such as "the" and "of".
    pub function_share: f64,
    /// Score for how English-like the word order is, in bits per pair of adjacent words; 0 is no better than chance.
    pub order_bits: f64,
    /// Moving-average type-token ratio (MATTR) over 50-word windows.
    pub type_token_ratio: f64,
    /// Fraction of the words that consist of Latin letters only, as opposed to numbers, code or other scripts.
    pub natural_share: f64,
    /// Mean words per sentence.
    pub sentence_words: f64,
    /// Share of words in duplicate sentences.
    pub duplicate_sentence_share: f64,
    /// Fraction of the words that are in repeated five-word sequences, not counting duplicate sentences.
    pub repeated_ngram_share: f64,
    /// Number of invisible characters and misplaced combining marks (accents) per five letters, capped at 1.
    pub invisible: f64,
    /// Number of disguised words (mixing Latin and look-alike letters) and stylized Latin letters, divided by the word
    /// count.
    pub homoglyph_share: f64,
    /// Amount of apparently encoded data (hex or base64) in the text, 0 to 1: its length in units of eight characters,
    /// divided by the text's word count.
    pub encoded_share: f64,
    /// Fraction of the text that is in 1024-character blocks with higher or lower entropy than prose.
    pub abnormal_entropy_share: f64,
}

impl SnrReport {
    /// Whether source texts were supplied, so that the score includes how well they support the text.
    pub const fn has_grounding_score(&self) -> bool {
        self.grounding.is_some()
    }

    /// Serializes the component scores and raw text statistics as JSON, to be recorded as evidence for the score.
    pub fn to_evidence_json(&self) -> Value {
        let features = &self.features;
        json!({
            "balance": canonical_json_number(self.balance.value()),
            "diversity": canonical_json_number(self.diversity.value()),
            "figures": {
                "alike": canonical_json_number(features.homoglyph_share),
                "blob": canonical_json_number(features.encoded_share),
                "function_share": canonical_json_number(features.function_share),
                "invisible": canonical_json_number(features.invisible),
                "letter_bits": canonical_json_number(features.letter_bits),
                "natural_share": canonical_json_number(features.natural_share),
                "odd_spans": canonical_json_number(features.abnormal_entropy_share),
                "order_bits": canonical_json_number(features.order_bits),
                "recurring": canonical_json_number(features.repeated_ngram_share),
                "repeated": canonical_json_number(features.duplicate_sentence_share),
                "sentence_words": canonical_json_number(features.sentence_words),
                "type_token": canonical_json_number(features.type_token_ratio),
            },
            "grounding": self.grounding.map(|grounding| canonical_json_number(grounding.value())),
            "noise": canonical_json_number(self.noise.value()),
            "signal": canonical_json_number(self.signal.value()),
            "words": self.words,
        })
    }
}

/// Encodes whole numbers as integers, as canonical JSON does, so that they round-trip.
fn canonical_json_number(value: f64) -> Value {
    let integer = value as i64;
    if integer as f64 == value { Value::from(integer) } else { Value::from(value) }
}

/// Reason why a text cannot be given a signal-to-noise score.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnrError {
    /// The text has fewer than [`WORDS_MIN`] words, not counting numbers.
    #[error("text is too short for a signal-to-noise score: {words} words")]
    TooShort {
        /// Number of words in the text. May be too high, because standalone punctuation in a short text is counted too.
        words: usize,
    },
    /// The text is not English, the only supported language.
    #[error("the text is not in English, the only language that can be scored")]
    UnknownLanguage,
}

/// Computes the signal-to-noise score of `text`, including how well `sources` support it if any is non-blank.
///
/// Time is linear in the length of both; memory is bounded by a few MiB.
///
/// # Errors
///
/// If the text is too short or not English. Gibberish is not an error; it gets a low score.
pub fn measure_snr(text: &str, sources: &[&str]) -> Result<SnrReport, SnrError> {
    if let Some(words) = word_count_if_too_short(text) {
        return Err(SnrError::TooShort { words });
    }

    let has_sources = sources.iter().any(|source| !source.trim_ascii().is_empty());
    let index = has_sources.then(|| grounding::GroundingSourceIndex::from_sources(sources));
    let stats = stats::TextStats::from_text(text, index.as_ref());
    if stats.non_numeric_word_count() < WORDS_MIN {
        return Err(SnrError::TooShort { words: stats.non_numeric_word_count() });
    }
    if stats.is_non_english() {
        return Err(SnrError::UnknownLanguage);
    }
    Ok(snr_report_from_stats(&stats))
}

/// Maximum text length in bytes for the fast path that rejects a text with too few words before tokenizing it.
const FAST_PATH_BYTES_MAX: usize = 256;

/// Fast path for short ASCII text: returns the word count if it is certainly too low for a score.
///
/// One branchless pass computes an upper bound: hyphens and slashes may join words, and a long run counts as several.
fn word_count_if_too_short(text: &str) -> Option<usize> {
    if text.len() > FAST_PATH_BYTES_MAX || !text.is_ascii() {
        return None;
    }
    let (mut word_starts, mut run_length, mut longest_run) = (0, 0, 0);
    for byte in text.bytes() {
        let is_space = byte <= b' ';
        word_starts +=
            usize::from(((run_length == 0) & !is_space) | (byte == b'-') | (byte == b'/'));
        run_length = if is_space { 0 } else { run_length + 1 };
        longest_run = longest_run.max(run_length);
    }
    let blob_words = if longest_run < words::BLOB_MIN { 0 } else { text.len() / 8 };
    (word_starts + blob_words < WORDS_MIN).then_some(word_starts)
}

/// Linear ramp from 0 at `low` to 1 at `high`, clamped. Decreasing if `low > high`.
fn linear_ramp(value: f64, low: f64, high: f64) -> f64 {
    ((value - low) / (high - low)).clamp(0.0, 1.0)
}

/// Rounds to four decimal places to keep the serialized form short.
fn round_to_4_decimals(value: f64) -> f64 {
    // Adding zero turns a negative zero, which has no canonical form, into a positive one.
    libm::floor(value * 1e4 + 0.5) / 1e4 + 0.0
}

fn to_score(value: f64) -> Score {
    Score::try_from(round_to_4_decimals(value.clamp(0.0, 1.0))).unwrap_or(Score::ZERO)
}

fn snr_report_from_stats(stats: &stats::TextStats) -> SnrReport {
    let features = stats.features();
    let signal = linear_ramp(features.letter_bits, 5.2, 4.2)
        * linear_ramp(features.function_share, 0.02, 0.16)
        * linear_ramp(features.order_bits, -0.8, 0.0);
    let diversity = linear_ramp(features.type_token_ratio, 0.25, 0.5);
    let balance = linear_ramp(features.natural_share, 0.2, 0.5)
        * linear_ramp(features.function_share, 0.95, 0.8)
        * linear_ramp(features.sentence_words, 1.0, 4.0);
    let noise = noise::noise_level(&features);
    let parts = [
        (0.30, Some(to_score(signal))),
        (0.25, Some(to_score(diversity))),
        (0.25, stats.grounded_sentence_fraction().map(to_score)),
        (0.20, Some(to_score(balance))),
    ];
    let noise = to_score(noise);
    SnrReport {
        score: to_score(geometric_mean(&parts) - noise.value() / 2.0),
        signal: to_score(signal),
        diversity: to_score(diversity),
        grounding: stats.grounded_sentence_fraction().map(to_score),
        balance: to_score(balance),
        noise,
        words: stats.word_count(),
        features,
    }
}

/// Weighted geometric mean of `parts`, given as (weight, score); parts without a score are skipped.
fn geometric_mean(parts: &[(f64, Option<Score>)]) -> f64 {
    let (mut sum, mut weights) = (0.0, 0.0);
    for (weight, part) in parts {
        if let Some(part) = part {
            if *part == Score::ZERO {
                return 0.0;
            }
            sum += weight * libm::log(part.value());
            weights += weight;
        }
    }
    libm::exp(sum / weights)
}
