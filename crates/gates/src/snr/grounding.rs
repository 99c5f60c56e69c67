//! Lexical grounding: checks sentences against the words, numbers and word pairs of the sources.

use super::tables;
use super::words::{TextToken, WordKind, mix_hash_bits, tokenize};

/// Maximum number of words indexed from the source texts; a power of two. Further words are ignored.
const WORDS_MAX: usize = 1 << 16;
/// Maximum distance between two words of a source text for them to be indexed as occurring together. Very common words
/// such as "the" do not count toward the distance.
const PAIR_DISTANCE_MAX: usize = 3;
/// Minimum number of consecutive words without a function word (such as "the") at which a text counts as a list of
/// keywords rather than a sentence.
const WORD_LIST_LEN_MIN: usize = 7;

/// Hash of a word's stem, with the word's category (such as negation), for matching a sentence against source texts.
#[derive(Clone, Copy, Debug)]
pub(super) struct StemmedWord {
    pub(super) hash: u64,
    pub(super) role: GroundingWordClass,
}

/// Role of a word when a sentence is checked for support by the source texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroundingWordClass {
    /// Function word such as "the" or "of", which need not occur in a source.
    Function,
    /// Negation such as "not". A source text must negate the same word for the sentence to count as supported.
    Negation,
    /// Word so common that finding it in a source text is no evidence that the source supports a sentence.
    Common,
    /// Content word, which must occur in a source for the sentence to count as supported.
    Content,
}

/// Index of the words and nearby word pairs of the source texts, for checking whether they support a sentence.
#[derive(Debug)]
pub(super) struct GroundingSourceIndex {
    words: FixedCapacityHashSet,
    pairs: FixedCapacityHashSet,
}

impl GroundingSourceIndex {
    pub(super) fn from_sources(sources: &[&str]) -> Self {
        let bytes = sources.iter().map(|source| source.len()).sum::<usize>();
        let words = (bytes / 4).clamp(16, WORDS_MAX);
        let mut index = Self {
            words: FixedCapacityHashSet::new(words),
            pairs: FixedCapacityHashSet::new(words * PAIR_DISTANCE_MAX),
        };
        for source in sources {
            let mut recent = [0_u64; PAIR_DISTANCE_MAX];
            tokenize(source, &mut |token| {
                let TextToken::Word(word) = token else { return };
                let term = stem_and_classify(&word);
                if matches!(term.role, GroundingWordClass::Function | GroundingWordClass::Common) {
                    return;
                }
                index.words.insert(term.hash);
                for previous in recent.into_iter().filter(|previous| *previous != 0) {
                    index.pairs.insert(pair_hash(previous, term.hash));
                }
                recent.rotate_right(1);
                recent[0] = term.hash;
            });
        }
        index
    }

    /// Whether the sources support the sentence; `None` if it has fewer than two content words.
    ///
    /// All content words and numbers must occur in the sources, as must at least half of their adjacent pairs. A single
    /// unsupported word fails the sentence, so padding cannot help. Word lists are never supported.
    pub(super) fn supports_sentence(
        &self,
        sentence: &[StemmedWord],
        has_natural_word_order: bool,
    ) -> Option<bool> {
        let (mut content_words, mut pairs, mut matched_pairs, mut non_function_run) = (0, 0, 0, 0);
        let mut previous: Option<StemmedWord> = None;
        let mut is_supported = true;
        for term in sentence {
            non_function_run =
                if term.role == GroundingWordClass::Function { 0 } else { non_function_run + 1 };
            is_supported &= non_function_run < WORD_LIST_LEN_MIN;
            if matches!(term.role, GroundingWordClass::Function | GroundingWordClass::Common) {
                continue;
            }
            content_words += 1;
            is_supported &= self.words.contains(term.hash);
            if let Some(previous) = previous {
                let is_pair_in_sources = self.pairs.contains(pair_hash(previous.hash, term.hash));
                (pairs, matched_pairs) =
                    (pairs + 1, matched_pairs + usize::from(is_pair_in_sources));
                is_supported &= is_pair_in_sources || previous.role != GroundingWordClass::Negation;
            }
            previous = Some(*term);
        }
        let has_function_word =
            sentence.iter().any(|term| term.role == GroundingWordClass::Function);
        (content_words > 1).then_some(
            is_supported
                && has_natural_word_order
                && has_function_word
                && matched_pairs * 2 >= pairs,
        )
    }
}

/// Reduces a word to its stem's hash and its role (function word, negation, common or content word).
pub(super) fn stem_and_classify(word: &super::words::Word<'_>) -> StemmedWord {
    if word.kind != WordKind::Natural {
        return StemmedWord { hash: word.hash, role: GroundingWordClass::Content };
    }
    let (class, is_common) = tables::lookup_word_class(word);
    let role = match word.letters {
        b"not" | b"no" | b"never" | b"cannot" | b"without" | b"nor" | b"neither" | b"none" => {
            GroundingWordClass::Negation
        }
        letters if letters.ends_with(b"nt") && is_negative_contraction(letters) => {
            GroundingWordClass::Negation
        }
        _ if tables::is_function_word_class(class) => GroundingWordClass::Function,
        _ if is_common => GroundingWordClass::Common,
        _ => GroundingWordClass::Content,
    };
    StemmedWord { hash: stem_hash(word.letters), role }
}

/// Whether the word is a negative contraction without its apostrophe, such as "dont".
fn is_negative_contraction(letters: &[u8]) -> bool {
    const STEMS: [&[u8]; 18] = [
        b"is", b"are", b"was", b"were", b"do", b"does", b"did", b"has", b"have", b"had", b"ca",
        b"could", b"wo", b"would", b"should", b"must", b"might", b"need",
    ];
    letters.strip_suffix(b"nt").is_some_and(|stem| STEMS.contains(&stem))
}

/// Hashes a word with common suffixes stripped, so that "locks" and "lock" get the same hash.
fn stem_hash(letters: &[u8]) -> u64 {
    let mut end = letters.len();
    for suffix in [&b"ing"[..], b"ed", b"es", b"s", b"e"] {
        if letters.ends_with(suffix) && letters.len() >= suffix.len() + 3 {
            end -= suffix.len();
            break;
        }
    }
    mix_hash_bits(
        letters[..end].iter().fold(7, |hash: u64, letter| {
            hash.wrapping_mul(0x0000_0100_0000_01B3) ^ u64::from(*letter)
        }),
    )
}

fn pair_hash(first: u64, second: u64) -> u64 {
    mix_hash_bits(first.rotate_left(23) ^ second)
}

/// Fixed-capacity set of hashes with linear probing. Insertions are dropped when it is full.
#[derive(Debug)]
pub(super) struct FixedCapacityHashSet {
    slots: Vec<u64>,
    free: usize,
}

impl FixedCapacityHashSet {
    /// Creates a set with capacity `capacity`.
    pub(super) fn new(capacity: usize) -> Self {
        Self { slots: vec![0; (capacity * 2).next_power_of_two()], free: capacity }
    }

    /// Inserts a hash unless the set is full; returns whether it was absent.
    pub(super) fn insert(&mut self, hash: u64) -> bool {
        let (slot, is_present) = self.find_slot(hash);
        if !is_present && self.free > 0 {
            self.slots[slot] = hash.max(1);
            self.free -= 1;
        }
        !is_present
    }

    fn contains(&self, hash: u64) -> bool {
        self.find_slot(hash).1
    }

    /// Returns the hash's slot or the first free one, and whether the hash is present. Terminates because the load
    /// factor is at most 0.5.
    fn find_slot(&self, hash: u64) -> (usize, bool) {
        let hash = hash.max(1);
        let mask = self.slots.len() - 1;
        let mut slot = (hash >> 20) as usize & mask;
        while self.slots[slot] != 0 {
            if self.slots[slot] == hash {
                return (slot, true);
            }
            slot = (slot + 1) & mask;
        }
        (slot, false)
    }
}
