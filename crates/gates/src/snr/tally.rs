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
use super::noise::{NgramRepeatDetector, SPAN_WORDS};
use super::words::{CharCounts, Punctuation, TextToken, Word, WordKind, mix_hash_bits, tokenize};
use super::{SnrFeatures, round_to_4_decimals, tables};

/// Approximate length of an English word in letters.
const WORD_LETTERS: usize = 5;

/// Maximum number of sentence hashes retained for duplicate detection; further sentences always count as new.
const SENTENCES_MAX: usize = 1 << 16;

/// Capacity of the buffers for one sentence's words; longer sentences are split before they reach it.
const TERMS_MAX: usize = 128;

/// Threshold above which a text counts as random letters rather than a language: the mean negative log probability of
/// its three-letter sequences, in units of 1/16 bit.
const LETTER_COST_MAX: u64 = 88;

/// Word counts and language model scores, summed over one sentence or over all distinct sentences of a text.
#[derive(Clone, Copy, Debug, Default)]
struct SentenceStats {
    words: usize,
    natural: usize,
    function: usize,
    /// Number of words that are function words (articles, prepositions) of languages other than English.
    others: usize,
    letters: u64,
    /// Measure of how unlike English the spelling is: the summed negative log probability of all three-letter
    /// sequences, in units of 1/16 bit.
    cost: u64,
    pairs: u64,
    order: i64,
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
    measurable: usize,
    /// Number of eight-character chunks of apparently encoded data, such as base64.
    blobs: usize,
    /// Words in duplicate sentences.
    repeated: usize,
    recurring: usize,
    window: LexicalDiversityWindow,
    judged: usize,
    supported: usize,
    has_sources: bool,
}

impl TextStats {
    pub(super) fn from_text(text: &str, index: Option<&GroundingSourceIndex>) -> Self {
        let mut counter = TextStatsBuilder {
            tally: Self {
                counts: CharCounts::default(),
                sums: SentenceStats::default(),
                sentences: 0,
                words: 0,
                measurable: 0,
                blobs: 0,
                repeated: 0,
                recurring: 0,
                window: LexicalDiversityWindow::new(),
                judged: 0,
                supported: 0,
                has_sources: index.is_some(),
            },
            index,
            splitter: SentenceSplitter::default(),
            sentence: SentenceStats::default(),
            last: 0,
            has_ended: false,
            hash: 0,
            hashes: [0; TERMS_MAX],
            terms: Vec::with_capacity(if index.is_some() { TERMS_MAX } else { 0 }),
            seen: FixedCapacityHashSet::new((text.len() / 16).clamp(16, SENTENCES_MAX)),
            runs: NgramRepeatDetector::new(text.len()),
        };
        let counts = tokenize(text, &mut |token| counter.push_token(&token));
        counter.end_sentence();
        counter.tally.counts = counts;
        counter.tally.recurring = counter.runs.repeated_word_count();
        counter.tally
    }

    /// Total count of words, identifiers and numbers.
    pub(super) const fn word_count(&self) -> usize {
        self.words
    }

    /// Word count excluding numbers.
    pub(super) const fn non_numeric_word_count(&self) -> usize {
        self.measurable
    }

    /// Fraction of the sentences with two or more content words that the source texts support; `None` without sources.
    pub(super) fn grounded_sentence_fraction(&self) -> Option<f64> {
        self.has_sources.then(|| capped_ratio(self.supported, self.judged))
    }

    /// Whether the text's script, function words or accents indicate a language other than English.
    pub(super) fn is_non_english(&self) -> bool {
        let counts = &self.counts;
        let is_of_another_script = counts.foreign > counts.latin;
        let SentenceStats { natural, function, others, cost, letters, .. } = self.sums;
        let speaks_another = others >= 3 && others > function && others * 12 >= natural;
        let is_accented = counts.marked * 40 > counts.latin && function * 6 < natural;
        let is_pronounced = cost < LETTER_COST_MAX * letters;
        is_of_another_script || (is_pronounced && (speaks_another || is_accented))
    }

    pub(super) fn features(&self) -> SnrFeatures {
        let sums = &self.sums;
        let per = |sum: f64, count: usize| if count == 0 { 0.0 } else { sum / count as f64 };
        SnrFeatures {
            letter_bits: round_to_4_decimals(per(sums.cost as f64 / 16.0, sums.letters as usize)),
            function_share: round_to_4_decimals(capped_ratio(sums.function, sums.natural)),
            order_bits: round_to_4_decimals(per(sums.order as f64 / 16.0, sums.pairs as usize)),
            type_token: round_to_4_decimals(self.window.type_token_ratio()),
            natural_share: round_to_4_decimals(capped_ratio(sums.natural, sums.words)),
            sentence_words: round_to_4_decimals(per(sums.words as f64, self.sentences)),
            repeated: round_to_4_decimals(capped_ratio(self.repeated, self.words)),
            recurring: round_to_4_decimals(capped_ratio(self.recurring, sums.words)),
            // Noise is counted in all sentences but normalized by the distinct ones, so that repeating clean sentences
            // cannot dilute it.
            invisible: round_to_4_decimals(capped_ratio(
                self.counts.invisible,
                sums.words * WORD_LETTERS,
            )),
            alike: round_to_4_decimals(capped_ratio(self.counts.alike, sums.words)),
            blob: round_to_4_decimals(capped_ratio(self.blobs, sums.words)),
            odd_spans: round_to_4_decimals(capped_ratio(
                self.counts.odd_spans * SPAN_WORDS,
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
    tally: TextStats,
    index: Option<&'a GroundingSourceIndex>,
    splitter: SentenceSplitter,
    /// Word counts and language model scores of the sentence being read.
    sentence: SentenceStats,
    last: u8,
    has_ended: bool,
    hash: u64,
    hashes: [u64; TERMS_MAX],
    terms: Vec<StemmedWord>,
    seen: FixedCapacityHashSet,
    runs: NgramRepeatDetector,
}

impl TextStatsBuilder<'_> {
    fn push_token(&mut self, token: &TextToken<'_>) {
        if self.splitter.sentence_ends_before(token) {
            self.end_sentence();
        }
        match token {
            TextToken::Word(word) => self.push_word(word),
            // Punctuation before the first word does not affect word order.
            TextToken::Mark(_) if self.sentence.words == 0 => {}
            TextToken::Mark(sign) => {
                self.push_word_class(punctuation_class(*sign));
                self.has_ended = *sign == Punctuation::Stop;
            }
            TextToken::Break => {}
        }
    }

    fn push_word(&mut self, word: &Word<'_>) {
        let (class, _) = tables::lookup_word_class(word);
        if self.sentence.words == 0 {
            self.last = bigram_context_for_first_word(word);
        }
        if is_capitalized_mid_sentence(word, self.sentence.words == 0) {
            self.push_word_class(CAPITAL);
        }
        self.push_word_class(class);
        self.has_ended = false;
        if self.sentence.words < TERMS_MAX {
            self.hashes[self.sentence.words] = word.hash;
        }
        if self.index.is_some() && self.terms.len() < TERMS_MAX {
            self.terms.push(stem_and_classify(word));
        }
        self.hash = mix_hash_bits(self.hash ^ word.hash);
        let sums = &mut self.sentence;
        sums.words += 1;
        self.tally.words += 1;
        self.tally.measurable += usize::from(word.kind != WordKind::Number);
        self.tally.blobs += usize::from(word.kind == WordKind::Blob);
        if word.kind == WordKind::Natural {
            sums.natural += 1;
            let is_function = tables::is_function_word_class(class);
            sums.function += usize::from(is_function);
            sums.others +=
                usize::from(!is_function && tables::is_non_english_function_word(word.hash));
            // Skip short all-caps words: acronyms do not follow English spelling.
            if !word.is_upper || word.letters.len() > 6 {
                let (cost, letters) = tables::letter_trigram_surprisal(word.letters);
                sums.cost += u64::from(cost);
                sums.letters += u64::from(letters);
            }
        }
    }

    fn push_word_class(&mut self, class: u8) {
        // Punctuation attached to the preceding word carries no word order information.
        if !is_trailing_punctuation(class) {
            self.sentence.order +=
                i64::from(tables::class_bigram_log_likelihood_ratio(self.last, class));
            self.sentence.pairs += 1;
        }
        self.last = class;
    }

    fn end_sentence(&mut self) {
        if self.sentence.words == 0 {
            return;
        }
        if !self.has_ended {
            self.push_word_class(END);
        }
        let sentence = std::mem::take(&mut self.sentence);
        let hash = std::mem::take(&mut self.hash);
        self.has_ended = false;
        let tally = &mut self.tally;
        if self.seen.insert(hash) {
            tally.sentences += 1;
            tally.sums.add(&sentence);
            let words = sentence.words.min(TERMS_MAX);
            for hash in &self.hashes[..words] {
                tally.window.push_word_hash(*hash);
                self.runs.push_word_hash(*hash);
            }
            // Threshold of -0.3 bits per pair: shuffled words score far lower, and few real sentences do.
            let is_ordered = sentence.order * 10 > -3 * 16 * sentence.pairs as i64;
            let judged =
                self.index.and_then(|index| index.supports_sentence(&self.terms, is_ordered));
            if let Some(is_supported) = judged {
                tally.judged += 1;
                tally.supported += usize::from(is_supported);
            }
        } else {
            tally.repeated += sentence.words;
        }
        self.terms.clear();
    }
}

impl SentenceStats {
    fn add(&mut self, other: &Self) {
        self.words += other.words;
        self.natural += other.natural;
        self.function += other.function;
        self.others += other.others;
        self.letters += other.letters;
        self.cost += other.cost;
        self.pairs += other.pairs;
        self.order += other.order;
    }
}
