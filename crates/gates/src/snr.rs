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
pub mod tables;
mod tally;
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
    pub type_token: f64,
    /// Fraction of the words that consist of Latin letters only, as opposed to numbers, code or other scripts.
    pub natural_share: f64,
    /// Mean words per sentence.
    pub sentence_words: f64,
    /// Share of words in duplicate sentences.
    pub repeated: f64,
    /// Fraction of the words that are in repeated five-word sequences, not counting duplicate sentences.
    pub recurring: f64,
    /// Number of invisible characters and misplaced combining marks (accents) per five letters, capped at 1.
    pub invisible: f64,
    /// Number of disguised words (mixing Latin and look-alike letters) and stylized Latin letters, divided by the word
    /// count.
    pub alike: f64,
    /// Amount of apparently encoded data (hex or base64) in the text, 0 to 1: its length in units of eight characters,
    /// divided by the text's word count.
    pub blob: f64,
    /// Fraction of the text that is in 1024-character blocks with higher or lower entropy than prose.
    pub odd_spans: f64,
}

impl SnrReport {
    /// Whether source texts were supplied, so that the score includes how well they support the text.
    pub const fn has_grounding_score(&self) -> bool {
        self.grounding.is_some()
    }

    /// Serializes the component scores and raw text statistics as JSON, to be recorded as evidence for the score.
    pub fn to_evidence_json(&self) -> Value {
        let figures = &self.features;
        json!({
            "balance": canonical_json_number(self.balance.value()),
            "diversity": canonical_json_number(self.diversity.value()),
            "figures": {
                "alike": canonical_json_number(figures.alike),
                "blob": canonical_json_number(figures.blob),
                "function_share": canonical_json_number(figures.function_share),
                "invisible": canonical_json_number(figures.invisible),
                "letter_bits": canonical_json_number(figures.letter_bits),
                "natural_share": canonical_json_number(figures.natural_share),
                "odd_spans": canonical_json_number(figures.odd_spans),
                "order_bits": canonical_json_number(figures.order_bits),
                "recurring": canonical_json_number(figures.recurring),
                "repeated": canonical_json_number(figures.repeated),
                "sentence_words": canonical_json_number(figures.sentence_words),
                "type_token": canonical_json_number(figures.type_token),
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
    let whole = value as i64;
    if whole as f64 == value { Value::from(whole) } else { Value::from(value) }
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
    let tally = tally::TextStats::from_text(text, index.as_ref());
    if tally.non_numeric_word_count() < WORDS_MIN {
        return Err(SnrError::TooShort { words: tally.non_numeric_word_count() });
    }
    if tally.is_non_english() {
        return Err(SnrError::UnknownLanguage);
    }
    Ok(snr_report_from_stats(&tally))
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
    let (mut starts, mut run, mut longest) = (0, 0, 0);
    for byte in text.bytes() {
        let is_space = byte <= b' ';
        starts += usize::from(((run == 0) & !is_space) | (byte == b'-') | (byte == b'/'));
        run = if is_space { 0 } else { run + 1 };
        longest = longest.max(run);
    }
    let parts = if longest < words::BLOB_MIN { 0 } else { text.len() / 8 };
    (starts + parts < WORDS_MIN).then_some(starts)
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

fn snr_report_from_stats(stats: &tally::TextStats) -> SnrReport {
    let figures = stats.features();
    let signal = linear_ramp(figures.letter_bits, 5.2, 4.2)
        * linear_ramp(figures.function_share, 0.02, 0.16)
        * linear_ramp(figures.order_bits, -0.8, 0.0);
    let diversity = linear_ramp(figures.type_token, 0.25, 0.5);
    let balance = linear_ramp(figures.natural_share, 0.2, 0.5)
        * linear_ramp(figures.function_share, 0.95, 0.8)
        * linear_ramp(figures.sentence_words, 1.0, 4.0);
    let noise = noise::noise_level(&figures);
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
        features: figures,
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
