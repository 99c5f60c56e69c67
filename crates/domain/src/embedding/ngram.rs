//! Model-free embedder based on feature hashing of character n-grams.
//!
//! # Capabilities and limits
//!
//! Similarity is **lexical**. It tolerates typos, inflection (`restart`, `restarted`, `restarting`), compounds, word
//! order and letter case, in every script. It captures no semantics: no synonyms, no translations, and no difference
//! between "the dog bit him" and "he bit the dog". Stop words add a little similarity, less so the longer the other
//! words are. For semantic similarity, configure a model (`[embedding]`).
//!
//! # Algorithm, version 1
//!
//! 1. Each character is lowercased (`char::to_lowercase`; U+0130 becomes two).
//! 2. The text is split into words, which are maximal runs of letters, digits (`char::is_alphanumeric`) and combining
//!    marks (U+0300 to U+036F), and maximal runs of other characters. Whitespace and control characters only separate.
//! 3. Each run is wrapped in `<` and `>`. Its features are all n-grams of 3, 4 and 5 characters, plus the whole run if
//!    it is longer. A one-character run thus has one feature and a long word many, which suits the lower information
//!    content of short words.
//! 4. Each feature is hashed: 64-bit FNV-1a of its UTF-8, then the `MurmurHash3` finalizer.
//! 5. A feature that occurs `c` times has the weight `1 + ln(c)` (sublinear term frequency).
//! 6. Hash bits 0 to 15, 16 to 31, 32 to 47 and 48 to 63 each select one of the 96 dimensions of their own block,
//!    `(low 15 bits * 96) >> 15`; the top bit of the 16 is the sign of the weight added there. Signs make collisions
//!    cancel on average \[1\]. With four buckets instead of one, two features practically never collide in all of them,
//!    so short texts do not become similar or zero by chance \[2\].
//! 7. The vector is L2-normalized.
//!
//! Sums are accumulated in hash order, in IEEE doubles and with the logarithm of `libm`, so that results are
//! bit-identical on every platform. Steps 1 and 2 use the Unicode tables of the standard library, so letters added by a
//! later Unicode version may be tokenized differently.
//!
//! 1. K. Weinberger and others, Feature Hashing for Large Scale Multitask Learning, ICML 2009.
//! 2. D. Kane and J. Nelson, Sparser Johnson-Lindenstrauss Transforms, J. ACM 61 (2014): the block
//!    construction.

use crate::embedding::{Embed, EmbedError, EmbedderId, l2_normalize, validate_text_to_embed};

/// Embedder name.
pub const NAME: &str = "bizra-ngram";

/// Version of the n-gram embedding algorithm. Increment it with any code change that alters the output, so that old and
/// new embeddings are not compared.
pub const VERSION: u32 = 1;

/// Embedding dimension, the same as in small embedding models.
pub const DIMENSION: usize = 384;

/// Number of embedding components that each n-gram adds to (feature hashing). The vector is split into this many equal
/// blocks, and the hash selects one component in each.
const BUCKETS_PER_FEATURE: usize = 4;

/// Size of each of the equal blocks into which the embedding vector is split for feature hashing.
const BLOCK_DIMENSIONS: usize = DIMENSION / BUCKETS_PER_FEATURE;

/// Minimum n-gram length, in characters.
const NGRAM_CHARS_MIN: usize = 3;
/// Maximum n-gram length, in characters.
const NGRAM_CHARS_MAX: usize = 5;

/// The default text embedder, which hashes character n-grams and needs no model. Stateless and cheap to create.
#[derive(Clone, Debug)]
pub struct NgramEmbedder {
    id: EmbedderId,
}

impl Default for NgramEmbedder {
    fn default() -> Self {
        Self { id: EmbedderId { name: NAME.to_owned(), version: VERSION, dimension: DIMENSION } }
    }
}

impl Embed for NgramEmbedder {
    fn id(&self) -> &EmbedderId {
        &self.id
    }

    fn embed(&self, text: &str) -> Result<Vec<f32>, EmbedError> {
        let mut features = ngram_hashes(validate_text_to_embed(text)?);
        features.sort_unstable();
        let mut sums = [0.0; DIMENSION];
        for occurrences in features.chunk_by(|a, b| a == b) {
            // The input size limit keeps the count exact in an f64.
            add_hashed_feature(
                &mut sums,
                occurrences[0],
                1.0 + libm::log(occurrences.len() as f64),
            );
        }
        l2_normalize(&sums)
    }
}

/// Hashes of all character n-grams of a text, in text order.
fn ngram_hashes(text: &str) -> Vec<u64> {
    let mut features = Vec::new();
    let mut run: Vec<char> = vec!['<'];
    let mut kind = NgramCharClass::Space;
    for char in text.chars().flat_map(char::to_lowercase) {
        let next = NgramCharClass::from_char(char);
        if next != kind {
            append_ngram_hashes(&mut run, &mut features);
            kind = next;
        }
        if kind != NgramCharClass::Space {
            run.push(char);
        }
    }
    append_ngram_hashes(&mut run, &mut features);
    features
}

/// Appends the character n-gram hashes of the word (or sequence of symbols) in `word_chars` to `features`. `word_chars`
/// begins with the word boundary marker `<`, and is reset to just that marker.
fn append_ngram_hashes(word_chars: &mut Vec<char>, features: &mut Vec<u64>) {
    if word_chars.len() > 1 {
        word_chars.push('>');
        for length in NGRAM_CHARS_MIN..=NGRAM_CHARS_MAX {
            features.extend(word_chars.windows(length).map(hash_ngram));
        }
        if word_chars.len() > NGRAM_CHARS_MAX {
            features.push(hash_ngram(word_chars));
        }
    }
    word_chars.truncate(1);
}

/// Character class by which a text is split into runs: word, whitespace or symbol.
#[derive(Clone, Copy, PartialEq, Eq)]
enum NgramCharClass {
    Word,
    Symbol,
    Space,
}

impl NgramCharClass {
    fn from_char(char: char) -> Self {
        if char.is_alphanumeric() || matches!(char, '\u{300}'..='\u{36f}') {
            Self::Word
        } else if char.is_whitespace() || char.is_control() {
            Self::Space
        } else {
            Self::Symbol
        }
    }
}

fn hash_ngram(gram: &[char]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for char in gram {
        for byte in char.encode_utf8(&mut [0; 4]).bytes() {
            hash = (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}

fn add_hashed_feature(sums: &mut [f64; DIMENSION], hash: u64, weight: f64) {
    let bytes = hash.to_le_bytes();
    for (block, bits) in sums.chunks_exact_mut(BLOCK_DIMENSIONS).zip(bytes.chunks_exact(2)) {
        let bits = u16::from_le_bytes([bits[0], bits[1]]);
        let index = (usize::from(bits & 0x7fff) * BLOCK_DIMENSIONS) >> 15;
        block[index] += if bits & 0x8000 == 0 { weight } else { -weight };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn embed(text: &str) -> Vec<f32> {
        NgramEmbedder::default().embed(text).unwrap()
    }

    fn cosine(a: &str, b: &str) -> f32 {
        embed(a).iter().zip(embed(b)).map(|(a, b)| a * b).sum()
    }

    #[test]
    fn similarity_follows_lexical_overlap() {
        for (text, close, far, similarity_min) in [
            ("restart the actor", "restarted actors", "a recipe for bread", 0.4),
            ("supervision tree", "the supervison tre", "quarterly revenue", 0.4),
            ("ask before you act", "ASK Before You Act!", "never mind the cost", 0.9),
            ("Fehlerbehandlung im Aktor", "Fehlerbehandlungen", "guten Morgen", 0.5),
            (
                "\u{43f}\u{440}\u{438}\u{432}\u{435}\u{442} \u{43c}\u{438}\u{440}",
                "\u{41f}\u{420}\u{418}\u{412}\u{415}\u{422}",
                "\u{434}\u{43e}\u{43c}",
                0.5,
            ),
            (
                "\u{6771}\u{4eac}\u{90fd}\u{5e81}",
                "\u{6771}\u{4eac}\u{90fd}",
                "\u{5927}\u{962a}",
                0.3,
            ),
            ("if (a != b) { return; }", "if (c != d) { return; }", "SELECT name FROM t", 0.5),
        ] {
            let (close, far) = (cosine(text, close), cosine(text, far));
            assert!(close > similarity_min && far < 0.25, "{text}: {close}, {far}");
        }
    }

    #[test]
    fn synonyms_and_word_order_are_not_captured() {
        // If this fails, the embedder has become better than its documentation.
        assert!(cosine("buy a car", "purchase an automobile") < 0.25);
        assert!(cosine("the dog bit him", "him bit the dog") > 0.99);
    }

    #[test]
    fn case_and_white_space_make_no_difference() {
        let plain = embed("stra\u{df}e \u{e9}t\u{e9} \u{3b1}\u{3b2}");
        assert_eq!(plain, embed("  STRA\u{1e9e}E\n\u{c9}T\u{c9}\t\u{391}\u{392}\u{0}"));
    }

    #[test]
    fn term_frequency_is_sublinear() {
        let once = cosine("alpha beta", "alpha");
        let often = cosine(&format!("{}beta", "alpha ".repeat(50)), "alpha");
        assert!(once < often && often < 0.99, "{once}, {often}");
    }

    #[test]
    fn unrelated_words_have_low_similarity() {
        // 400 distinct two-letter words: none of the 79,800 pairs collides.
        let letters: Vec<char> = ('a'..='t').collect();
        let words: Vec<Vec<f32>> = letters
            .iter()
            .flat_map(|a| letters.iter().map(move |b| embed(&format!("{a}{b}"))))
            .collect();
        let mut similarity_max = 0.0_f32;
        for (index, a) in words.iter().enumerate() {
            for b in &words[..index] {
                similarity_max = similarity_max.max(a.iter().zip(b).map(|(a, b)| a * b).sum());
            }
        }
        assert!(similarity_max < 0.5, "{similarity_max}");
    }

    #[test]
    fn blank_or_oversized_text_is_rejected() {
        let embedder = NgramEmbedder::default();
        for blank in ["", "  ", "\u{0}\u{1}\n"] {
            assert_eq!(embedder.embed(blank), Err(EmbedError::Empty), "{blank:?}");
        }
        let long = embedder.embed(&"x".repeat(40_000));
        assert_eq!(long, Err(EmbedError::TooLong { bytes: 40_000 }));
        assert_eq!(embedder.id().to_string(), "bizra-ngram/1/384");
    }

    proptest! {
        #[test]
        fn embedding_is_deterministic_and_unit_length(text in "\\PC{0,200}") {
            let embedder = NgramEmbedder::default();
            let first = embedder.embed(&text);
            prop_assert_eq!(&first, &embedder.embed(&text));
            match first {
                Err(error) => prop_assert_eq!(error, EmbedError::Empty),
                Ok(vector) => {
                    prop_assert_eq!(vector.len(), DIMENSION);
                    let length: f64 = vector.iter().map(|it| f64::from(*it).powi(2)).sum();
                    prop_assert!((length - 1.0).abs() < 1e-5, "{}", length);
                }
            }
        }

        #[test]
        fn arbitrary_text_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let text = String::from_utf8_lossy(&bytes);
            let _ = NgramEmbedder::default().embed(&text);
        }

        #[test]
        fn the_order_of_words_makes_no_difference(
            mut words in proptest::collection::vec("[a-z]{1,8}", 1..12),
        ) {
            let original = embed(&words.join(" "));
            words.reverse();
            prop_assert_eq!(original, embed(&words.join(" ")));
        }
    }

    /// Reference values from an independent Python implementation of the documented algorithm.
    #[test]
    fn output_matches_version_1_reference_values() {
        for (text, count, first, value, expected_checksum) in [
            ("a", 4, 20, -0.5, 0x00f5_0b62_cc40_a9b5),
            ("hello bizra", 82, 2, 0.094_491_12, 0x94c7_4cac_054e_fdb9),
            ("Ask before you act, and ask again.", 151, 0, 0.063_073_67, 0x9cc2_7276_d5fd_c221),
            (
                "Stra\u{df}e \u{6771}\u{4eac} != \u{391}\u{392}",
                85,
                7,
                0.103_142_13,
                0x333a_05f6_c95e_f996,
            ),
            (
                "na\u{308}ive \u{130} na\u{308}ive \u{130} na\u{308}ive \u{130} ",
                63,
                8,
                0.117_851_13,
                0x80a4_8528_57b0_e224,
            ),
        ] {
            let vector = embed(text);
            let (mut nonzero_indices, mut checksum) = (Vec::new(), 0xcbf2_9ce4_8422_2325_u64);
            for (index, component) in vector.iter().enumerate() {
                nonzero_indices.extend((*component != 0.0).then_some(index));
                for byte in component.to_le_bytes() {
                    checksum = (checksum ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
                }
            }
            assert_eq!(
                (nonzero_indices.len(), nonzero_indices[0], vector[first]),
                (count, first, value),
                "{text}"
            );
            assert_eq!(checksum, expected_checksum, "{text}: {checksum:x}");
        }
    }
}
