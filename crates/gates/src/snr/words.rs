//! Single-pass, allocation-free tokenizer: words, punctuation and paragraph breaks.

use super::letters::{CharClass, char_class};
use super::noise::EntropyOutlierCounter;

/// Maximum characters examined in a stretch of text without whitespace; a longer stretch is not a word.
const RUN_MAX: usize = 192;

/// Maximum plausible word length in languages written with spaces.
const WORD_MAX: usize = 32;

/// Minimum length of a stretch of text without whitespace that may be classified as encoded data, such as base64.
pub const BLOB_MIN: usize = 32;

/// Classification of a word: ordinary, number, code, non-Latin script or encoded data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WordKind {
    /// An ordinary word of Latin letters.
    Natural,
    /// Digits and numeric punctuation.
    Number,
    /// Code-like text: an identifier with digits or symbols, a path or an address.
    Code,
    /// A word in a script other than Latin.
    Foreign,
    /// A chunk of apparently encoded data.
    Blob,
}

/// A word produced by the tokenizer, with its normalized letters, hash and capitalization.
#[derive(Clone, Copy, Debug)]
pub struct Word<'a> {
    /// The letters, folded to `a` to `z`; empty unless the kind is [`WordKind::Natural`].
    pub letters: &'a [u8],
    /// Hash of the normalized word, which ignores case, accents, apostrophes and invisible characters.
    pub hash: u64,
    /// Whether this is an ordinary word, a number, code, non-Latin text or encoded data.
    pub kind: WordKind,
    /// Whether the word begins with a capital letter.
    pub is_capital: bool,
    /// Whether the word has two or more letters, all of them capitals.
    pub is_upper: bool,
}

/// Kind of punctuation mark (sentence end, comma, bracket and so on) that is considered when scoring word order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Punctuation {
    /// Sentence-final punctuation: `.`, `!` or `?`.
    Stop,
    /// A comma.
    Comma,
    /// A colon.
    Colon,
    /// A semicolon.
    Semicolon,
    /// An opening bracket.
    Open,
    /// A closing bracket.
    Close,
    /// A standalone dash.
    Dash,
}

/// Item that the word tokenizer emits: a word, a punctuation mark or an empty line.
#[derive(Clone, Copy, Debug)]
pub enum TextToken<'a> {
    /// A word.
    Word(Word<'a>),
    /// Punctuation.
    Mark(Punctuation),
    /// An empty line.
    Break,
}

/// Character-level counts collected during tokenization.
#[derive(Clone, Copy, Debug, Default)]
pub struct CharCounts {
    /// Number of Latin letters.
    pub latin: usize,
    /// Latin letters with a diacritic.
    pub accented: usize,
    /// Number of letters in non-Latin scripts.
    pub foreign: usize,
    /// Invisible and control characters, and stray or stacked combining marks.
    pub invisible: usize,
    /// Number of words that mix Latin letters with look-alikes from other scripts, plus stylized Latin letters.
    pub homoglyphs: usize,
    /// Number of 1024-character blocks whose entropy is outside the range of prose.
    pub entropy_outliers: usize,
}

/// Placeholder byte, in the tokenizer's buffer, for a non-Latin letter that looks Latin.
const HOMOGLYPH: u8 = 0x80;
const OTHER_SCRIPT: u8 = 0x81;
/// Byte that stands in the tokenizer's buffer for a long dash or any other non-ASCII symbol.
const SYMBOL: u8 = 0x82;

/// Tokenizes `text`, passing each token to `on_token`, and returns the character counts.
pub fn tokenize(text: &str, on_token: &mut dyn FnMut(TextToken<'_>)) -> CharCounts {
    let mut tokenizer = WordTokenizer {
        counts: CharCounts::default(),
        run: [0; RUN_MAX],
        capital: [false; RUN_MAX],
        length: 0,
        combining_marks: 0,
        line_breaks: 0,
        stylized_letters: 0,
        entropy: EntropyOutlierCounter::new(),
        last_punctuation: None,
        on_token,
    };
    text.chars().for_each(|c| tokenizer.push_char(c));
    tokenizer.flush_buffered_chars();
    tokenizer.counts.entropy_outliers = tokenizer.entropy.outlier_count();
    tokenizer.counts
}

struct WordTokenizer<'a> {
    counts: CharCounts,
    /// Normalized characters read since the last whitespace (the current "run").
    run: [u8; RUN_MAX],
    /// Whether each character of `run` is upper case.
    capital: [bool; RUN_MAX],
    /// Number of characters since the last whitespace, including those that did not fit into the buffer.
    length: usize,
    /// Number of consecutive combining marks.
    combining_marks: usize,
    /// Line breaks since the last visible character.
    line_breaks: usize,
    /// Number of stylized Latin letters (full-width, mathematical) since the last whitespace.
    stylized_letters: usize,
    entropy: EntropyOutlierCounter,
    /// Last punctuation mark that the tokenizer emitted; `None` once a word has followed it.
    last_punctuation: Option<Punctuation>,
    on_token: &'a mut dyn FnMut(TextToken<'_>),
}

impl WordTokenizer<'_> {
    fn push_char(&mut self, c: char) {
        let (code, is_capital) = match char_class(c) {
            CharClass::Letter(base, is_capital) => {
                self.counts.latin += 1;
                (base, is_capital)
            }
            CharClass::Digit(code) | CharClass::Ascii(code) => (code, false),
            CharClass::Space => return self.flush_buffered_chars(),
            CharClass::Newline => {
                self.flush_buffered_chars();
                self.line_breaks += 1;
                if self.line_breaks == 2 {
                    (self.on_token)(TextToken::Break);
                }
                return;
            }
            CharClass::Accented(base, is_capital) => {
                self.counts.latin += 1;
                self.counts.accented += 1;
                (base, is_capital)
            }
            CharClass::Stylized(base, is_capital) => {
                self.counts.latin += 1;
                self.stylized_letters += 1;
                (base, is_capital)
            }
            CharClass::CombiningMark => {
                self.combining_marks += 1;
                // Two marks on one letter are legitimate (Vietnamese); more, or a mark without a base, are not.
                let is_noise = self.combining_marks > 2 || self.length == 0;
                self.counts.invisible += usize::from(is_noise);
                return;
            }
            CharClass::Invisible => {
                self.counts.invisible += 1;
                return;
            }
            CharClass::Joiner => {
                // Joiners are legitimate in emoji sequences; elsewhere they count as hidden characters.
                let before = self.length.checked_sub(1).and_then(|at| self.run.get(at));
                let is_noise = !before.is_some_and(|code| *code == SYMBOL || code.is_ascii_digit());
                self.counts.invisible += usize::from(is_noise);
                return;
            }
            CharClass::Ideograph => {
                self.flush_buffered_chars();
                self.counts.foreign += 1;
                self.line_breaks = 0;
                self.capital[0] = false;
                self.entropy.push_char(c as u8);
                return self.emit_word(
                    0,
                    WordKind::Foreign,
                    mix_hash_bits(u64::from(u32::from(c))),
                    0..0,
                );
            }
            CharClass::Homoglyph => (HOMOGLYPH, false),
            CharClass::Other => (OTHER_SCRIPT, false),
            CharClass::Symbol => (SYMBOL, false),
        };
        self.combining_marks = 0;
        self.line_breaks = 0;
        self.entropy.push_char(if code.is_ascii() {
            code ^ (u8::from(is_capital) << 5)
        } else {
            c as u8
        });
        if self.length < RUN_MAX {
            self.run[self.length] = code;
            self.capital[self.length] = is_capital;
        }
        self.length += 1;
    }

    /// Splits the characters buffered since the last whitespace into punctuation and words, and emits them.
    fn flush_buffered_chars(&mut self) {
        self.combining_marks = 0;
        if self.length == 0 {
            return;
        }
        let untrimmed_len = std::mem::take(&mut self.length);
        self.counts.homoglyphs += std::mem::take(&mut self.stylized_letters);
        let mut end = untrimmed_len.min(RUN_MAX);
        let mut start = 0;
        while start < end && !is_word_char(self.run[start]) {
            self.emit_punctuation(leading_punctuation(self.run[start]));
            start += 1;
        }
        while end > start && !is_word_char(self.run[end - 1]) {
            end -= 1;
        }
        let mut at = end;
        if start < end {
            // An abbreviation consumes its period, so that it does not end the sentence. Check this first, because
            // emitting words overwrites the run.
            at += usize::from(is_abbreviation(&self.run[start..end]));
            self.classify_and_emit_tokens(start, end, untrimmed_len);
        }
        while at < untrimmed_len.min(RUN_MAX) {
            self.emit_punctuation(trailing_punctuation(self.run[at]));
            at += 1;
        }
    }

    /// Emits punctuation, collapsing consecutive duplicates.
    fn emit_punctuation(&mut self, mark: Option<Punctuation>) {
        if mark.is_some() && mark != self.last_punctuation {
            self.last_punctuation = mark;
            mark.into_iter().for_each(|mark| (self.on_token)(TextToken::Mark(mark)));
        }
    }

    /// Classifies the buffered characters `start..end` as words, a number, code or encoded data, and emits them.
    fn classify_and_emit_tokens(&mut self, start: usize, end: usize, untrimmed_len: usize) {
        let stats = TokenCharStats::from_chars(&self.run[start..end], &self.capital[start..end]);
        if stats.foreign > 0 {
            self.counts.foreign += stats.foreign;
            if stats.homoglyphs > 0 && stats.letters > 1 {
                self.counts.homoglyphs += 1;
            }
        }
        let hash =
            |run: &[u8]| run.iter().fold(FNV_OFFSET_BASIS, |hash, &code| fnv1a_step(hash, code));
        if untrimmed_len >= BLOB_MIN && stats.looks_encoded() {
            // Count a blob as several words, so that it cannot evade scoring as too short.
            for part in 0..untrimmed_len.div_ceil(8).min(RUN_MAX) {
                let hash = mix_hash_bits(hash(&self.run[start..end]) ^ part as u64);
                self.emit_word(start, WordKind::Blob, hash, 0..0);
            }
        } else if stats.foreign > stats.letters {
            self.emit_word(
                start,
                WordKind::Foreign,
                mix_hash_bits(hash(&self.run[start..end])),
                0..0,
            );
        } else if stats.letters == 0 {
            let kind = if stats.foreign > 0 { WordKind::Code } else { WordKind::Number };
            self.emit_word(start, kind, mix_hash_bits(hash(&self.run[start..end])), 0..0);
        } else if stats.looks_like_source_code() && !is_abbreviation(&self.run[start..end]) {
            self.emit_word(start, WordKind::Code, mix_hash_bits(hash(&self.run[start..end])), 0..0);
        } else {
            self.split_and_emit_prose_words(start, end);
        }
    }

    /// Splits the buffered characters `start..end` at hyphens and slashes, and emits each part as a word token. Also
    /// handles abbreviations such as `e.g.`.
    fn split_and_emit_prose_words(&mut self, start: usize, end: usize) {
        let is_abbreviated = is_abbreviation(&self.run[start..end]);
        // Compact the letters in place to drop apostrophes.
        let (mut from, mut to, mut hash) = (start, start, FNV_OFFSET_BASIS);
        for at in start..end {
            let code = self.run[at];
            if code.is_ascii_lowercase() {
                self.run[to] = code;
                self.capital[to] = self.capital[at];
                to += 1;
                hash = fnv1a_step(hash, code);
            } else if code != b'\'' && !is_abbreviated {
                if to > from {
                    self.emit_word(from, WordKind::Natural, mix_hash_bits(hash), from..to);
                }
                if code == SYMBOL {
                    self.emit_punctuation(Some(Punctuation::Dash));
                }
                (from, to, hash) = (at + 1, at + 1, FNV_OFFSET_BASIS);
            }
        }
        if to > from {
            self.emit_word(from, WordKind::Natural, mix_hash_bits(hash), from..to);
        }
    }

    fn emit_word(
        &mut self,
        first_char_index: usize,
        kind: WordKind,
        hash: u64,
        letters: std::ops::Range<usize>,
    ) {
        self.last_punctuation = None;
        let is_upper =
            letters.len() > 1 && self.capital[letters.clone()].iter().all(|&is_capital| is_capital);
        (self.on_token)(TextToken::Word(Word {
            letters: &self.run[letters],
            hash,
            kind,
            is_capital: self.capital[first_char_index],
            is_upper,
        }));
    }
}

/// Character counts of a stretch of text without whitespace, used to classify it as a word, code or encoded data.
#[derive(Default)]
struct TokenCharStats {
    letters: usize,
    digits: usize,
    /// Capitals that follow a small letter, as inside `camelCase`.
    camel_humps: usize,
    /// Transitions between lower case, upper case and digits.
    transitions: usize,
    hex: usize,
    /// Number of non-Latin letters, including those that look like Latin letters.
    foreign: usize,
    homoglyphs: usize,
    /// Characters that join words: hyphen, slash, apostrophe, dash.
    joiners: usize,
    /// Number of symbols other than those that join words (hyphen, slash, apostrophe, dash).
    symbols: usize,
    length: usize,
}

impl TokenCharStats {
    fn from_chars(chars: &[u8], is_uppercase: &[bool]) -> Self {
        let mut stats = Self { length: chars.len(), ..Self::default() };
        let mut last = 0;
        for (&code, &is_capital) in chars.iter().zip(is_uppercase) {
            let class = match code {
                b'a'..=b'z' if is_capital => 1,
                b'a'..=b'z' => 2,
                b'0'..=b'9' => 3,
                _ => 0,
            };
            match code {
                b'a'..=b'z' => stats.letters += 1,
                b'0'..=b'9' => stats.digits += 1,
                b'-' | b'/' | b'\'' | SYMBOL => stats.joiners += 1,
                HOMOGLYPH => {
                    (stats.foreign, stats.homoglyphs) = (stats.foreign + 1, stats.homoglyphs + 1)
                }
                OTHER_SCRIPT => stats.foreign += 1,
                // Base64 symbols, which do not join words.
                b'+' | b'=' | b'_' => stats.symbols += 1,
                _ => stats.symbols += 1,
            }
            stats.hex += usize::from(code.is_ascii_hexdigit());
            stats.camel_humps += usize::from(class == 1 && last == 2);
            stats.transitions += usize::from(class != last && last != 0 && class != 0);
            last = class;
        }
        stats
    }

    fn looks_like_source_code(&self) -> bool {
        self.digits > 0 || self.symbols > 0 || self.camel_humps > 0 || self.letters > WORD_MAX
    }

    /// Whether the characters look like encoded data: all hex, mixed like base64, or very long without symbols.
    fn looks_encoded(&self) -> bool {
        let is_hex = self.hex == self.length && self.digits > 0;
        let is_dense = self.symbols + self.joiners <= self.length / 8;
        // Camel-case identifiers also have many transitions, but few digits.
        let is_mixed = self.transitions * 4 > self.length && self.digits * 16 > self.length;
        is_hex
            || (is_mixed && is_dense)
            || (self.symbols + self.joiners == 0 && self.length >= 2 * WORD_MAX)
    }
}

/// Whether the character can start or end a word, as opposed to surrounding punctuation.
const fn is_word_char(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == HOMOGLYPH || byte == OTHER_SCRIPT
}

/// Whether `chars` is a dotted abbreviation such as `e.g`, `i.e` or `U.S`.
fn is_abbreviation(chars: &[u8]) -> bool {
    let fits_pattern = |(at, code): (usize, &u8)| match at % 2 {
        0 => code.is_ascii_lowercase(),
        _ => *code == b'.',
    };
    chars.len() > 2
        && chars.len() < 10
        && chars.len() % 2 == 1
        && chars.iter().enumerate().all(fits_pattern)
}

const fn leading_punctuation(byte: u8) -> Option<Punctuation> {
    match byte {
        b'(' | b'[' | b'{' => Some(Punctuation::Open),
        b'-' | SYMBOL => Some(Punctuation::Dash),
        b',' => Some(Punctuation::Comma),
        b';' => Some(Punctuation::Semicolon),
        b':' => Some(Punctuation::Colon),
        b'.' | b'!' | b'?' => Some(Punctuation::Stop),
        b')' | b']' | b'}' => Some(Punctuation::Close),
        _ => None,
    }
}

const fn trailing_punctuation(byte: u8) -> Option<Punctuation> {
    match leading_punctuation(byte) {
        Some(Punctuation::Open) => None,
        mark => mark,
    }
}

const FNV_OFFSET_BASIS: u64 = 0xCBF2_9CE4_8422_2325;

/// Adds one byte to an FNV-1a hash.
const fn fnv1a_step(hash: u64, byte: u8) -> u64 {
    (hash ^ byte as u64).wrapping_mul(0x0000_0100_0000_01B3)
}

/// Mixes the bits of a hash (the `SplitMix64` finalizer).
pub const fn mix_hash_bits(hash: u64) -> u64 {
    let hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let hash = (hash ^ (hash >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    hash ^ (hash >> 31)
}

/// Hashes a lower-case word in the same way as [`Word::hash`].
pub fn hash_lowercase_word(word: &str) -> u64 {
    mix_hash_bits(word.bytes().filter(u8::is_ascii_lowercase).fold(FNV_OFFSET_BASIS, fnv1a_step))
}
