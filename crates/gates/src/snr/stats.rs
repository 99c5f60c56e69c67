//! Text statistics for the signal-to-noise score, collected per sentence. A duplicate sentence counts only as
//! repetition, so repeating good text cannot raise the score.

use super::classes::{
    CAPITAL, END, SentenceSplitter, bigram_context_for_first_word, is_capitalized_mid_sentence,
    is_trailing_punctuation, punctuation_class,
};
use super::diversity::LexicalDiversityWindow;
use super::grounding::{
    FixedCapacityHashSet, GroundingSourceIndex, StemmedWord, stem_and_classify,
};
use super::noise::{BLOCK_WORDS, NgramRepeatDetector};
use super::words::{CharCounts, Punctuation, TextToken, Word, WordKind, mix_hash_bits, tokenize};
use super::{SnrFeatures, round_to_4_decimals, tables};

/// Approximate length of an English word in letters.
const WORD_LETTERS: usize = 5;

/// Maximum number of sentence hashes retained for duplicate detection; further sentences always count as new.
const SENTENCES_MAX: usize = 1 << 16;

/// Capacity of the buffers for one sentence's words; longer sentences are split before they reach it.
const SENTENCE_WORDS_CAPACITY: usize = 128;

/// Threshold above which a text counts as random letters rather than a language: the mean negative log probability of
/// its three-letter sequences, in units of 1/16 bit.
const TRIGRAM_SURPRISAL_MAX: u64 = 88;

/// Word counts and language model scores, summed over one sentence or over all distinct sentences of a text.
#[derive(Clone, Copy, Debug, Default)]
struct SentenceStats {
    words: usize,
    natural_words: usize,
    function_words: usize,
    /// Number of words that are function words (articles, prepositions) of languages other than English.
    foreign_function_words: usize,
    letters: u64,
    /// Measure of how unlike English the spelling is: the summed negative log probability of all three-letter
    /// sequences, in units of 1/16 bit.
    surprisal: u64,
    bigrams: u64,
    order_score: i64,
}

/// Word, sentence and character statistics of a text, from which its signal-to-noise score is computed.
#[derive(Debug)]
pub(super) struct TextStats {
    counts: CharCounts,
    /// Word counts and language model scores of the text, with each repeated sentence counted once.
    sums: SentenceStats,
    sentences: usize,
    /// Number of words in all sentences of the text; each number counts as a word.
    words: usize,
    non_numeric_words: usize,
    /// Number of eight-character chunks of apparently encoded data, such as base64.
    blobs: usize,
    /// Words in duplicate sentences.
    duplicate_sentence_words: usize,
    repeated_ngram_words: usize,
    window: LexicalDiversityWindow,
    checked_sentences: usize,
    supported_sentences: usize,
    has_sources: bool,
}

impl TextStats {
    pub(super) fn from_text(text: &str, index: Option<&GroundingSourceIndex>) -> Self {
        let mut builder = TextStatsBuilder {
            stats: Self {
                counts: CharCounts::default(),
                sums: SentenceStats::default(),
                sentences: 0,
                words: 0,
                non_numeric_words: 0,
                blobs: 0,
                duplicate_sentence_words: 0,
                repeated_ngram_words: 0,
                window: LexicalDiversityWindow::new(),
                checked_sentences: 0,
                supported_sentences: 0,
                has_sources: index.is_some(),
            },
            index,
            splitter: SentenceSplitter::default(),
            sentence: SentenceStats::default(),
            previous_class: 0,
            ends_with_stop: false,
            sentence_hash: 0,
            word_hashes: [0; SENTENCE_WORDS_CAPACITY],
            stemmed_words: Vec::with_capacity(if index.is_some() {
                SENTENCE_WORDS_CAPACITY
            } else {
                0
            }),
            seen_sentences: FixedCapacityHashSet::new((text.len() / 16).clamp(16, SENTENCES_MAX)),
            ngram_repeats: NgramRepeatDetector::new(text.len()),
        };
        let counts = tokenize(text, &mut |token| builder.push_token(&token));
        builder.end_sentence();
        builder.stats.counts = counts;
        builder.stats.repeated_ngram_words = builder.ngram_repeats.repeated_word_count();
        builder.stats
    }

    /// Total count of words, identifiers and numbers.
    pub(super) const fn word_count(&self) -> usize {
        self.words
    }

    /// Word count excluding numbers.
    pub(super) const fn non_numeric_word_count(&self) -> usize {
        self.non_numeric_words
    }

    /// Fraction of the sentences with two or more content words that the source texts support; `None` without sources.
    pub(super) fn grounded_sentence_fraction(&self) -> Option<f64> {
        self.has_sources.then(|| capped_ratio(self.supported_sentences, self.checked_sentences))
    }

    /// Whether the text's script, function words or accents indicate a language other than English.
    pub(super) fn is_non_english(&self) -> bool {
        let counts = &self.counts;
        let is_non_latin = counts.foreign > counts.latin;
        let SentenceStats {
            natural_words,
            function_words,
            foreign_function_words,
            surprisal,
            letters,
            ..
        } = self.sums;
        let has_foreign_words = foreign_function_words >= 3
            && foreign_function_words > function_words
            && foreign_function_words * 12 >= natural_words;
        let is_accented = counts.accented * 40 > counts.latin && function_words * 6 < natural_words;
        let is_pronounceable = surprisal < TRIGRAM_SURPRISAL_MAX * letters;
        is_non_latin || (is_pronounceable && (has_foreign_words || is_accented))
    }

    pub(super) fn features(&self) -> SnrFeatures {
        let sums = &self.sums;
        let mean = |sum: f64, count: usize| if count == 0 { 0.0 } else { sum / count as f64 };
        SnrFeatures {
            letter_bits: round_to_4_decimals(mean(
                sums.surprisal as f64 / 16.0,
                sums.letters as usize,
            )),
            function_share: round_to_4_decimals(capped_ratio(
                sums.function_words,
                sums.natural_words,
            )),
            order_bits: round_to_4_decimals(mean(
                sums.order_score as f64 / 16.0,
                sums.bigrams as usize,
            )),
            type_token_ratio: round_to_4_decimals(self.window.type_token_ratio()),
            natural_share: round_to_4_decimals(capped_ratio(sums.natural_words, sums.words)),
            sentence_words: round_to_4_decimals(mean(sums.words as f64, self.sentences)),
            duplicate_sentence_share: round_to_4_decimals(capped_ratio(
                self.duplicate_sentence_words,
                self.words,
            )),
            repeated_ngram_share: round_to_4_decimals(capped_ratio(
                self.repeated_ngram_words,
                sums.words,
            )),
            // Noise is counted in all sentences but normalized by the distinct ones, so that repeating clean sentences
            // cannot dilute it.
            invisible: round_to_4_decimals(capped_ratio(
                self.counts.invisible,
                sums.words * WORD_LETTERS,
            )),
            homoglyph_share: round_to_4_decimals(capped_ratio(self.counts.homoglyphs, sums.words)),
            encoded_share: round_to_4_decimals(capped_ratio(self.blobs, sums.words)),
            abnormal_entropy_share: round_to_4_decimals(capped_ratio(
                self.counts.entropy_outliers * BLOCK_WORDS,
                sums.words,
            )),
        }
    }
}

/// `part / whole`, capped at 1; 0 if `whole` is 0.
fn capped_ratio(part: usize, whole: usize) -> f64 {
    if whole == 0 { 0.0 } else { (part as f64 / whole as f64).min(1.0) }
}

/// Accumulates a text's words and punctuation into its statistics, sentence by sentence.
struct TextStatsBuilder<'a> {
    stats: TextStats,
    index: Option<&'a GroundingSourceIndex>,
    splitter: SentenceSplitter,
    /// Word counts and language model scores of the sentence being read.
    sentence: SentenceStats,
    previous_class: u8,
    ends_with_stop: bool,
    sentence_hash: u64,
    word_hashes: [u64; SENTENCE_WORDS_CAPACITY],
    stemmed_words: Vec<StemmedWord>,
    seen_sentences: FixedCapacityHashSet,
    ngram_repeats: NgramRepeatDetector,
}

impl TextStatsBuilder<'_> {
    fn push_token(&mut self, token: &TextToken<'_>) {
        if self.splitter.sentence_ends_before(token) {
            self.end_sentence();
        }
        match token {
            TextToken::Word(word) => self.add_word_to_sentence(word),
            // Punctuation before the first word does not affect word order.
            TextToken::Mark(_) if self.sentence.words == 0 => {}
            TextToken::Mark(mark) => {
                self.push_word_class(punctuation_class(*mark));
                self.ends_with_stop = *mark == Punctuation::Stop;
            }
            TextToken::Break => {}
        }
    }

    fn add_word_to_sentence(&mut self, word: &Word<'_>) {
        let (class, _) = tables::lookup_word_class(word);
        if self.sentence.words == 0 {
            self.previous_class = bigram_context_for_first_word(word);
        }
        if is_capitalized_mid_sentence(word, self.sentence.words == 0) {
            self.push_word_class(CAPITAL);
        }
        self.push_word_class(class);
        self.ends_with_stop = false;
        if self.sentence.words < SENTENCE_WORDS_CAPACITY {
            self.word_hashes[self.sentence.words] = word.hash;
        }
        if self.index.is_some() && self.stemmed_words.len() < SENTENCE_WORDS_CAPACITY {
            self.stemmed_words.push(stem_and_classify(word));
        }
        self.sentence_hash = mix_hash_bits(self.sentence_hash ^ word.hash);
        let sums = &mut self.sentence;
        sums.words += 1;
        self.stats.words += 1;
        self.stats.non_numeric_words += usize::from(word.kind != WordKind::Number);
        self.stats.blobs += usize::from(word.kind == WordKind::Blob);
        if word.kind == WordKind::Natural {
            sums.natural_words += 1;
            let is_function = tables::is_function_word_class(class);
            sums.function_words += usize::from(is_function);
            sums.foreign_function_words +=
                usize::from(!is_function && tables::is_non_english_function_word(word.hash));
            // Skip short all-caps words: acronyms do not follow English spelling.
            if !word.is_upper || word.letters.len() > 6 {
                let (surprisal, letters) = tables::letter_trigram_surprisal(word.letters);
                sums.surprisal += u64::from(surprisal);
                sums.letters += u64::from(letters);
            }
        }
    }

    fn push_word_class(&mut self, class: u8) {
        // Punctuation attached to the preceding word carries no word order information.
        if !is_trailing_punctuation(class) {
            self.sentence.order_score +=
                i64::from(tables::class_bigram_log_likelihood_ratio(self.previous_class, class));
            self.sentence.bigrams += 1;
        }
        self.previous_class = class;
    }

    fn end_sentence(&mut self) {
        if self.sentence.words == 0 {
            return;
        }
        if !self.ends_with_stop {
            self.push_word_class(END);
        }
        let sentence = std::mem::take(&mut self.sentence);
        let hash = std::mem::take(&mut self.sentence_hash);
        self.ends_with_stop = false;
        let stats = &mut self.stats;
        if self.seen_sentences.insert(hash) {
            stats.sentences += 1;
            stats.sums.add(&sentence);
            let words = sentence.words.min(SENTENCE_WORDS_CAPACITY);
            for hash in &self.word_hashes[..words] {
                stats.window.push_word_hash(*hash);
                self.ngram_repeats.push_word_hash(*hash);
            }
            // Threshold of -0.3 bits per pair: shuffled words score far lower, and few real sentences do.
            let is_ordered = sentence.order_score * 10 > -3 * 16 * sentence.bigrams as i64;
            let support = self
                .index
                .and_then(|index| index.supports_sentence(&self.stemmed_words, is_ordered));
            if let Some(is_supported) = support {
                stats.checked_sentences += 1;
                stats.supported_sentences += usize::from(is_supported);
            }
        } else {
            stats.duplicate_sentence_words += sentence.words;
        }
        self.stemmed_words.clear();
    }
}

impl SentenceStats {
    fn add(&mut self, other: &Self) {
        self.words += other.words;
        self.natural_words += other.natural_words;
        self.function_words += other.function_words;
        self.foreign_function_words += other.foreign_function_words;
        self.letters += other.letters;
        self.surprisal += other.surprisal;
        self.bigrams += other.bigrams;
        self.order_score += other.order_score;
    }
}
