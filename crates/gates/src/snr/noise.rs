//! Noise features: repetition, hidden characters, homoglyphs and encoded data.

use super::{SnrFeatures, linear_ramp};

/// Length in characters of the text blocks whose entropy is compared with that of prose.
const BLOCK_CHARS: u32 = 1024;
/// Approximate number of words in a 1024-character block of prose.
pub(super) const BLOCK_WORDS: usize = 200;

/// Range of character entropy that is normal for a 1024-character block of English prose, in bits per visible
/// character.
const PROSE_ENTROPY: std::ops::Range<f64> = 3.4..5.5;

/// Counter of the 1024-character blocks of a text whose entropy is too high or too low for prose.
#[derive(Debug)]
pub(super) struct EntropyOutlierCounter {
    counts: [u32; 256],
    block_len: u32,
    outliers: usize,
}

impl EntropyOutlierCounter {
    pub(super) const fn new() -> Self {
        Self { counts: [0; 256], block_len: 0, outliers: 0 }
    }

    pub(super) fn push_char(&mut self, normalized_char: u8) {
        self.counts[usize::from(normalized_char)] += 1;
        self.block_len += 1;
        if self.block_len == BLOCK_CHARS {
            self.outliers += usize::from(!PROSE_ENTROPY.contains(&entropy(&self.counts)));
            (self.counts, self.block_len) = ([0; 256], 0);
        }
    }

    /// Number of 1024-character blocks with entropy outside the range of prose. An incomplete block is ignored.
    pub(super) const fn outlier_count(&self) -> usize {
        self.outliers
    }
}

fn entropy(counts: &[u32; 256]) -> f64 {
    let mut sum = 0.0;
    for count in counts.iter().filter(|count| **count > 0) {
        sum += f64::from(*count) * libm::log2(f64::from(*count));
    }
    libm::log2(f64::from(BLOCK_CHARS)) - sum / f64::from(BLOCK_CHARS)
}

/// Combines repetition, hidden characters and encoded data into one noise level from 0 to 1, by noisy-OR.
pub(super) fn noise_level(features: &SnrFeatures) -> f64 {
    let levels = [
        linear_ramp(features.duplicate_sentence_share, 0.0, 0.5),
        linear_ramp(features.repeated_ngram_share, 0.0, 0.8),
        linear_ramp(features.invisible, 0.0, 0.05),
        linear_ramp(features.homoglyph_share, 0.0, 0.1),
        linear_ramp(features.encoded_share, 0.15, 0.6),
        linear_ramp(features.abnormal_entropy_share, 0.0, 0.5),
    ];
    1.0 - levels.iter().fold(1.0, |clean, level| clean * (1.0 - level))
}

/// N-gram length in words for repetition detection.
const NGRAM_WORDS: usize = 5;
/// Maximum number of word n-grams retained to detect repetition. Of a longer text, roughly the most recent are kept.
const NGRAMS_MAX: usize = 1 << 16;

/// Detector of repeated word n-grams.
#[derive(Debug)]
pub(super) struct NgramRepeatDetector {
    seen: Vec<u32>,
    recent_words: [u64; NGRAM_WORDS],
    word_count: usize,
    /// Words since the end of the last repeated n-gram.
    words_since_repeat: usize,
    repeated_words: usize,
}

impl NgramRepeatDetector {
    /// Creates a detector sized for a text of `text_len_bytes` bytes.
    pub(super) fn new(text_len_bytes: usize) -> Self {
        let slots = (text_len_bytes / 4).clamp(64, NGRAMS_MAX).next_power_of_two();
        Self {
            seen: vec![0; slots],
            recent_words: [0; NGRAM_WORDS],
            word_count: 0,
            words_since_repeat: 0,
            repeated_words: 0,
        }
    }

    pub(super) fn push_word_hash(&mut self, word: u64) {
        self.recent_words[self.word_count % NGRAM_WORDS] = word;
        self.word_count += 1;
        self.words_since_repeat += 1;
        if self.word_count < NGRAM_WORDS {
            return;
        }
        let mut hash = 0_u64;
        for offset in 0..NGRAM_WORDS {
            let word = self.recent_words[(self.word_count + offset) % NGRAM_WORDS];
            hash = (hash.rotate_left(17) ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        }
        let slot = (hash >> 32) as usize % self.seen.len();
        let tag = hash as u32 | 1;
        if self.seen[slot] == tag {
            self.repeated_words += self.words_since_repeat.min(NGRAM_WORDS);
            self.words_since_repeat = 0;
        }
        self.seen[slot] = tag;
    }

    /// Number of words in repeated n-grams.
    pub(super) const fn repeated_word_count(&self) -> usize {
        self.repeated_words
    }
}
