//! Word and punctuation classes for the bigram model of word order.

use super::words::{Punctuation, TextToken, Word, WordKind};

/// Pseudo word class for the start of a sentence, in the bigram model of word order.
const START: u8 = 0;
/// Pseudo word class for the end of a sentence that has no final punctuation.
pub const END: u8 = 1;
const STOP: u8 = 2;
const COMMA: u8 = 3;
const COLON: u8 = 4;
const SEMICOLON: u8 = 5;
const OPEN: u8 = 6;
const CLOSE: u8 = 7;
const DASH: u8 = 8;
/// Class id assigned to numbers in the language model that scores word order.
pub const NUMBER: u8 = 9;
const CODE: u8 = 10;
const FOREIGN: u8 = 11;
/// Id of a pseudo-word that is inserted before a capitalized word in mid-sentence, so that the bigram model of word
/// order can take capitalization into account.
pub const CAPITAL: u8 = 12;
const ACRONYM: u8 = 13;
const SHORT: u8 = 14;
const UNKNOWN: u8 = 15;
/// Suffixes, each with the word class assigned to unknown words that end in it.
const SUFFIX_CLASSES: [(&[u8], u8); 15] = [
    (b"ing", 16),
    (b"ed", 17),
    (b"ly", 18),
    (b"tion", 19),
    (b"sion", 19),
    (b"ment", 20),
    (b"ness", 21),
    (b"ity", 21),
    (b"able", 22),
    (b"al", 23),
    (b"ic", 23),
    (b"ive", 24),
    (b"ous", 24),
    (b"er", 25),
    (b"s", 26),
];
/// Start of the range of class ids for function words such as "the". Each of these words has its own id.
pub const FUNCTION_CLASS_START: u8 = 32;
/// Start of the range of class ids for ordinary vocabulary words, which are clustered so that many words share one id.
pub const CLUSTER_CLASS_START: u8 = 192;
/// Number of word classes in the bigram model of word order.
pub const CLASS_COUNT: usize = 256;

/// Guesses the class id (similar to a part-of-speech tag) of an unknown word from its form and suffix.
pub fn out_of_vocabulary_class(word: &Word<'_>) -> u8 {
    match word.kind {
        WordKind::Number => NUMBER,
        WordKind::Code | WordKind::Blob => CODE,
        WordKind::Foreign => FOREIGN,
        WordKind::Natural if word.is_upper => ACRONYM,
        WordKind::Natural if word.letters.len() < 4 => SHORT,
        WordKind::Natural => SUFFIX_CLASSES
            .iter()
            .find(|(suffix, _)| word.letters.ends_with(suffix))
            .map_or(UNKNOWN, |(_, class)| *class),
    }
}

/// Class id of a punctuation mark in the word order model.
pub const fn punctuation_class(mark: Punctuation) -> u8 {
    match mark {
        Punctuation::Stop => STOP,
        Punctuation::Comma => COMMA,
        Punctuation::Colon => COLON,
        Punctuation::Semicolon => SEMICOLON,
        Punctuation::Open => OPEN,
        Punctuation::Close => CLOSE,
        Punctuation::Dash => DASH,
    }
}

/// Whether the token class id `class` denotes punctuation that attaches to the preceding word, such as a comma.
pub const fn is_trailing_punctuation(class: u8) -> bool {
    matches!(class, STOP | COMMA | COLON | SEMICOLON | CLOSE)
}

/// Maximum words per sentence for signal-to-noise scoring; a longer sentence is scored as several.
const WORDS_MAX: usize = 100;

/// Sentence boundary detector.
#[derive(Clone, Copy, Debug, Default)]
pub struct SentenceSplitter {
    words: usize,
    is_after_terminator: bool,
}

impl SentenceSplitter {
    /// Whether a sentence ends before `token`, which then belongs to the next sentence.
    ///
    /// A sentence ends at a blank line, after final punctuation, or at 100 words.
    pub fn sentence_ends_before(&mut self, token: &TextToken<'_>) -> bool {
        let is_boundary = match token {
            TextToken::Break => self.words > 0,
            TextToken::Word(_) => self.is_after_terminator || self.words >= WORDS_MAX,
            TextToken::Mark(Punctuation::Open) => self.is_after_terminator,
            TextToken::Mark(_) => false,
        };
        if is_boundary {
            *self = Self::default();
        }
        match token {
            TextToken::Word(_) => (self.words, self.is_after_terminator) = (self.words + 1, false),
            TextToken::Mark(Punctuation::Stop) => self.is_after_terminator = true,
            TextToken::Mark(Punctuation::Close) | TextToken::Break => {}
            TextToken::Mark(_) => self.is_after_terminator = false,
        }
        is_boundary
    }
}

/// Returns the word class that the bigram model assumes to precede `word`, the first word of a sentence: a period if
/// `word` is lower case, otherwise the start-of-sentence marker.
///
/// The real preceding token is ignored, so that a sentence's score does not depend on its position.
pub fn bigram_context_for_first_word(word: &Word<'_>) -> u8 {
    match word.kind == WordKind::Natural && !word.is_capital {
        true => STOP,
        false => START,
    }
}

/// Whether `word` starts with a capital letter but is neither first in its sentence nor all capitals, like a name.
pub fn is_capitalized_mid_sentence(word: &Word<'_>, is_first: bool) -> bool {
    word.is_capital && !word.is_upper && word.kind == WordKind::Natural && !is_first
}
