//! Trains the scorer's tables from directories of English text.

use std::collections::HashMap;
use std::io;
use std::path::Path;

use bizra_gates::snr::classes::{
    CAPITAL, CLASS_COUNT, CLUSTER_CLASS_START, END, FUNCTION_CLASS_START, NUMBER, SentenceSplitter,
    bigram_context_for_first_word, is_capitalized_mid_sentence, out_of_vocabulary_class,
    punctuation_class,
};
use bizra_gates::snr::tables::{
    COMMON, DIGEST, FOREIGN, FOREIGN_MAX, LENGTH, MAGIC, PAIRS, SLOTS, TRIGRAMS, VOCABULARY,
    table_slot_and_fingerprint, trigram_index,
};
use bizra_gates::snr::words::{Punctuation, TextToken, WordKind, hash_lowercase_word, tokenize};

use crate::clusters;
use crate::corpus::{FormatFilter, read_paragraphs};

/// Maximum vocabulary size. The hash table stays at most 6/7 full, so that probe sequences are short.
const WORDS_MAX: usize = SLOTS / 7 * 6;

/// Number of most frequent words, which say nothing about a source.
const COMMON_MAX: usize = 500;

/// Frequency rank up to which a word counts as English, even if it also occurs in other languages.
const ENGLISH_RANK_MAX: usize = 1000;

/// Maximum bytes per directory, so that no single manual dominates.
const DIR_BYTES_MAX: usize = 6 << 20;

/// Closed-class words of English.
const ENGLISH_FUNCTION_WORDS: &str = include_str!("../english.txt");
/// Closed-class words of other languages.
const FOREIGN_FUNCTION_WORDS: &str = include_str!("../foreign.txt");

/// Corpus statistics.
#[derive(Default)]
struct CorpusCounts {
    /// Text and count of every natural-language word, by hash.
    words: HashMap<u64, (String, u32)>,
    /// Sentences as sequences of fixed classes and word hashes.
    sentences: Vec<Vec<SentenceElement>>,
}

/// An element of a sentence: a fixed class or a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum SentenceElement {
    Class(u8),
    /// A word's hash, and its fallback class if it is not in the vocabulary.
    Word(u64, u8),
}

/// Builds the tables; also returns one summary line per directory.
pub(crate) fn build_tables(dirs: &[&Path]) -> io::Result<(Vec<u8>, Vec<String>)> {
    let mut counts = CorpusCounts::default();
    let mut report = Vec::new();
    for dir in dirs {
        let (mut bytes, mut paragraph_count) = (0, 0);
        let corpus = read_paragraphs(dir, FormatFilter::All)?;
        // Sample evenly if the directory exceeds its byte limit.
        let total: usize = corpus.iter().map(String::len).sum();
        let mut byte_budget = 0;
        for paragraph in &corpus {
            byte_budget += paragraph.len().min(paragraph.len() * DIR_BYTES_MAX / total.max(1));
            if bytes < byte_budget {
                counts.add(paragraph);
                bytes += paragraph.len();
                paragraph_count += 1;
            }
        }
        report.push(format!("{}: {paragraph_count} paragraphs, {bytes} bytes", dir.display()));
    }
    Ok((counts.encode_tables(), report))
}

/// Takes the sentence, appending the end marker if it has no final punctuation.
fn finish_sentence(sentence: &mut Vec<SentenceElement>, has_ended: bool) -> Vec<SentenceElement> {
    if !has_ended {
        sentence.push(SentenceElement::Class(END));
    }
    std::mem::take(sentence)
}

fn parse_word_list(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.starts_with('#')).flat_map(str::split_whitespace)
}

impl CorpusCounts {
    fn add(&mut self, paragraph: &str) {
        let mut splitter = SentenceSplitter::default();
        let mut sentence: Vec<SentenceElement> = Vec::new();
        let mut has_ended = false;
        // There is no deadline here, so the whole text is always scanned.
        tokenize(paragraph, &mut |token| {
            if splitter.sentence_ends_before(&token) {
                self.sentences.push(finish_sentence(&mut sentence, has_ended));
            }
            match token {
                TextToken::Word(word) => {
                    if sentence.is_empty() {
                        sentence.push(SentenceElement::Class(bigram_context_for_first_word(&word)));
                    } else if is_capitalized_mid_sentence(&word, false) {
                        sentence.push(SentenceElement::Class(CAPITAL));
                    }
                    if word.kind == WordKind::Natural {
                        let text = || String::from_utf8_lossy(word.letters).into_owned();
                        self.words.entry(word.hash).or_insert_with(|| (text(), 0)).1 += 1;
                        sentence
                            .push(SentenceElement::Word(word.hash, out_of_vocabulary_class(&word)));
                    } else {
                        sentence.push(SentenceElement::Class(out_of_vocabulary_class(&word)));
                    }
                    has_ended = false;
                }
                TextToken::Mark(punctuation) if !sentence.is_empty() => {
                    has_ended = punctuation == Punctuation::Stop;
                    sentence.push(SentenceElement::Class(punctuation_class(punctuation)));
                }
                TextToken::Mark(_) | TextToken::Break => {}
            }
        });
        if !sentence.is_empty() {
            self.sentences.push(finish_sentence(&mut sentence, has_ended));
        }
    }

    fn encode_tables(&self) -> Vec<u8> {
        let mut table = vec![0; LENGTH];
        table[..MAGIC.len()].copy_from_slice(MAGIC);
        self.write_letter_trigrams(&mut table);
        let ranked = self.ranked_words();
        let classes = self.assign_classes(&ranked);
        self.write_class_bigrams(&mut table, &classes);
        write_vocabulary(&mut table, &ranked, &classes);
        write_foreign_words(&mut table, &ranked);
        let digest = blake3::hash(&table[..DIGEST]);
        table[DIGEST..].copy_from_slice(digest.as_bytes());
        table
    }

    /// Returns hash, text and count of up to `WORDS_MAX` words that occur at least three times, by descending
    /// frequency, then alphabetically.
    fn ranked_words(&self) -> Vec<(u64, &str, u32)> {
        let mut ranked: Vec<_> =
            self.words.iter().map(|(hash, (text, count))| (*hash, text.as_str(), *count)).collect();
        ranked.sort_by(|a, b| b.2.cmp(&a.2).then(a.1.cmp(b.1)));
        ranked.retain(|word| word.2 >= 3);
        ranked.truncate(WORDS_MAX);
        ranked
    }

    /// Assigns a class to every word in the vocabulary.
    fn assign_classes(&self, ranked: &[(u64, &str, u32)]) -> HashMap<u64, u8> {
        let mut classes: HashMap<u64, u8> = parse_word_list(ENGLISH_FUNCTION_WORDS)
            .zip(FUNCTION_CLASS_START..CLUSTER_CLASS_START)
            .map(|(word, class)| (hash_lowercase_word(word), class))
            .collect();
        assert_eq!(
            classes.len(),
            parse_word_list(ENGLISH_FUNCTION_WORDS).count(),
            "duplicate function word"
        );
        let unclassified: Vec<u64> =
            ranked.iter().map(|word| word.0).filter(|hash| !classes.contains_key(hash)).collect();
        // Type ids: the fixed classes by number, then the unclassified words.
        let index: HashMap<u64, u32> = unclassified
            .iter()
            .zip(CLASS_COUNT as u32..)
            .map(|(hash, type_id)| (*hash, type_id))
            .collect();
        let type_id_of = |element: &SentenceElement| match element {
            SentenceElement::Class(class) => u32::from(*class),
            SentenceElement::Word(hash, fallback_class) => {
                match (index.get(hash), classes.get(hash)) {
                    (Some(type_id), _) => *type_id,
                    (None, Some(class)) => u32::from(*class),
                    (None, None) => u32::from(*fallback_class),
                }
            }
        };
        let mut pairs: HashMap<(u32, u32), u32> = HashMap::new();
        for sentence in &self.sentences {
            for pair in sentence.windows(2) {
                *pairs.entry((type_id_of(&pair[0]), type_id_of(&pair[1]))).or_default() += 1;
            }
        }
        let clustered = clusters::cluster_words(unclassified.len(), &pairs);
        classes.extend(unclassified.into_iter().zip(clustered));
        classes
    }

    fn write_letter_trigrams(&self, table: &mut [u8]) {
        let mut trigrams = vec![0.0_f64; 27 * 27 * 27];
        let mut words: Vec<_> = self.words.values().collect();
        words.sort();
        for (text, count) in words {
            let (mut first, mut second) = (0, 0);
            for third in text.bytes().map(|byte| byte - b'a' + 1).chain([0]) {
                // Dampen the counts, or the most common words would dominate the letter costs.
                trigrams[trigram_index(first, second, third)] += f64::from(*count).sqrt();
                (first, second) = (second, third);
            }
        }
        let alphabet_size = 27_usize;
        let total: f64 = trigrams.iter().sum();
        let mut unigrams = vec![0.0; alphabet_size];
        let mut bigrams = vec![0.0; alphabet_size * alphabet_size];
        for (index, count) in trigrams.iter().enumerate() {
            unigrams[index % alphabet_size] += count;
            bigrams[index % (alphabet_size * alphabet_size)] += count;
        }
        let context: Vec<f64> =
            bigrams.chunks(alphabet_size).map(|row| row.iter().sum::<f64>()).collect();
        for (index, cost) in table[TRIGRAMS..PAIRS].iter_mut().enumerate() {
            let (row, third) = (index / alphabet_size * alphabet_size, index % alphabet_size);
            let context_count: f64 = trigrams[row..row + alphabet_size].iter().sum();
            let second = index / alphabet_size % alphabet_size;
            let backoff = 0.9 * bigrams[second * alphabet_size + third] / context[second].max(1.0)
                + 0.1 * (unigrams[third] + 1.0) / (total + alphabet_size as f64);
            let weight = 20.0;
            let probability = (trigrams[index] + weight * backoff) / (context_count + weight);
            *cost = (-probability.log2() * 16.0).round().clamp(0.0, 255.0) as u8;
        }
    }

    fn write_class_bigrams(&self, table: &mut [u8], classes: &HashMap<u64, u8>) {
        let class_of = |element: &SentenceElement| match element {
            SentenceElement::Class(class) => *class,
            SentenceElement::Word(hash, fallback_class) => {
                *classes.get(hash).unwrap_or(fallback_class)
            }
        };
        let mut pairs = vec![0.0_f64; CLASS_COUNT * CLASS_COUNT];
        for sentence in &self.sentences {
            for pair in sentence.windows(2) {
                pairs[usize::from(class_of(&pair[0])) * CLASS_COUNT
                    + usize::from(class_of(&pair[1]))] += 1.0;
            }
        }
        let mut first_totals = vec![0.0; CLASS_COUNT];
        let mut second_totals = vec![0.0; CLASS_COUNT];
        for (index, count) in pairs.iter().enumerate() {
            first_totals[index / CLASS_COUNT] += count;
            second_totals[index % CLASS_COUNT] += count;
        }
        let total: f64 = first_totals.iter().sum();
        for (index, weight) in table[PAIRS..VOCABULARY].iter_mut().enumerate() {
            let expected =
                first_totals[index / CLASS_COUNT] * second_totals[index % CLASS_COUNT] / total;
            let prior = 2.0;
            let ratio = (pairs[index] + prior) / (expected + prior);
            // The order of two out-of-vocabulary words carries no information.
            let is_known = is_known(index / CLASS_COUNT) || is_known(index % CLASS_COUNT);
            let weight_max = if is_known { 127.0 } else { 0.0 };
            *weight = (ratio.log2() * 16.0).round().clamp(-127.0, weight_max) as i8 as u8;
        }
    }
}

/// Returns whether a class is for punctuation or for in-vocabulary words.
fn is_known(class: usize) -> bool {
    !(usize::from(NUMBER)..usize::from(FUNCTION_CLASS_START)).contains(&class)
        || class == usize::from(CAPITAL)
}

fn write_vocabulary(table: &mut [u8], ranked: &[(u64, &str, u32)], classes: &HashMap<u64, u8>) {
    let mut entries: Vec<(u64, bool)> =
        ranked.iter().enumerate().map(|(rank, word)| (word.0, rank < COMMON_MAX)).collect();
    let known: Vec<u64> = entries.iter().map(|word| word.0).collect();
    entries.extend(
        parse_word_list(ENGLISH_FUNCTION_WORDS)
            .map(hash_lowercase_word)
            .filter(|hash| !known.contains(hash))
            .map(|h| (h, true)),
    );
    for (hash, is_common) in entries {
        let (start, tag) = table_slot_and_fingerprint(hash);
        let slot = u32::from(classes[&hash]) << 24 | tag | if is_common { COMMON } else { 0 };
        for index in 0..SLOTS {
            let offset = VOCABULARY + 4 * ((start + index) % SLOTS);
            if table[offset..offset + 4] == [0; 4] {
                table[offset..offset + 4].copy_from_slice(&slot.to_le_bytes());
                break;
            }
        }
    }
}

fn write_foreign_words(table: &mut [u8], ranked: &[(u64, &str, u32)]) {
    let english: Vec<u64> = ranked.iter().take(ENGLISH_RANK_MAX).map(|word| word.0).collect();
    let mut hashes: Vec<u32> = FOREIGN_FUNCTION_WORDS
        .lines()
        .filter(|line| !line.starts_with('#'))
        .flat_map(|line| line.split_whitespace().skip(1))
        .map(hash_lowercase_word)
        .filter(|hash| {
            !english.contains(hash)
                && !parse_word_list(ENGLISH_FUNCTION_WORDS)
                    .any(|word| hash_lowercase_word(word) == *hash)
        })
        .map(|hash| (hash >> 32) as u32)
        .collect();
    hashes.sort_unstable();
    hashes.dedup();
    hashes.resize(FOREIGN_MAX, u32::MAX);
    for (index, hash) in hashes.iter().enumerate() {
        table[FOREIGN + 4 * index..FOREIGN + 4 * index + 4].copy_from_slice(&hash.to_le_bytes());
    }
}
