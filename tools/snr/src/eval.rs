//! Measures the scorer's pass rates on prose and on synthetic noise that resembles it.

use std::fmt::Write as _;

use bizra_gates::snr::words::{hash_lowercase_word, mix_hash_bits};
use bizra_gates::snr::{SnrError, measure_snr};

/// The constitution's threshold.
pub(crate) const THRESHOLD: f64 = 0.85;

/// Number of words in a word salad; `SALAD_LETTERS` is their minimum length.
const SALAD_WORDS: usize = 40;
const SALAD_LETTERS: usize = 8;

/// Transformation applied to a paragraph.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TextClass {
    /// The paragraph itself.
    Prose,
    /// Words of the same lengths, with letters sampled uniformly from a to z.
    RandomLetters,
    /// Distinct long words, sampled from all paragraphs.
    Salad,
    /// The first sentence, repeated eight times.
    Repeated,
    /// The words shuffled, with their punctuation attached.
    Shuffled,
    /// The words shuffled, in lower case and without punctuation.
    Bare,
    /// The words in reverse order.
    Reversed,
}

/// Every class, with its name and maximum pass rate; prose has a minimum pass rate instead.
pub(crate) const CLASSES: [(TextClass, &str, Option<f64>); 7] = [
    (TextClass::Prose, "prose", None),
    (TextClass::RandomLetters, "random letters", Some(0.0)),
    (TextClass::Salad, "40 distinct long words", Some(0.0)),
    (TextClass::Repeated, "one sentence x 8", Some(0.0)),
    (TextClass::Shuffled, "words shuffled", Some(0.25)),
    (TextClass::Bare, "shuffled, no marks", Some(0.25)),
    (TextClass::Reversed, "words reversed", Some(0.25)),
];

/// Minimum pass rate of prose.
pub(crate) const PROSE_MIN: f64 = 0.95;

/// Deterministic pseudo-random generator (SplitMix64).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        mix_hash_bits(self.0)
    }

    fn below(&mut self, limit: usize) -> usize {
        (self.next() % limit.max(1) as u64) as usize
    }
}

/// Outcomes of one class.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PassCounts {
    pub(crate) texts: usize,
    pub(crate) passed: usize,
    pub(crate) abstained: usize,
}

impl PassCounts {
    pub(crate) fn pass_rate(&self) -> f64 {
        if self.texts == 0 { 0.0 } else { self.passed as f64 / self.texts as f64 }
    }
}

/// Returns the distinct long words of all paragraphs, sorted.
fn long_words(paragraphs: &[String]) -> Vec<String> {
    let mut found: Vec<String> = paragraphs
        .iter()
        .flat_map(|text| text.split_whitespace())
        .map(|word| word.trim_matches(|c: char| !c.is_alphabetic()))
        .filter(|word| word.len() >= SALAD_LETTERS && word.bytes().all(|b| b.is_ascii_lowercase()))
        .map(str::to_owned)
        .collect();
    found.sort();
    found.dedup();
    found
}

/// Transforms a paragraph into a text of this class; `None` if the paragraph is unsuitable.
fn transform(class: TextClass, text: &str, salad_words: &[String], seed: u64) -> Option<String> {
    let mut random = Random(seed ^ hash_lowercase_word(&text.to_ascii_lowercase()) ^ class as u64);
    let mut words: Vec<&str> = text.split_whitespace().collect();
    match class {
        TextClass::Prose => Some(text.to_owned()),
        TextClass::RandomLetters => {
            let mut out = String::new();
            for word in words {
                for _ in 0..word.chars().count().min(12) {
                    out.push(char::from(b'a' + random.below(26) as u8));
                }
                out.push(' ');
            }
            Some(out)
        }
        TextClass::Salad => {
            let mut remaining: Vec<&String> = salad_words.iter().collect();
            let mut out = Vec::new();
            while out.len() < SALAD_WORDS && !remaining.is_empty() {
                out.push(remaining.swap_remove(random.below(remaining.len())).as_str());
            }
            (out.len() == SALAD_WORDS).then(|| out.join(" "))
        }
        TextClass::Repeated => {
            let end = text.find(". ").map_or(text.len(), |index| index + 1);
            let sentence = &text[..end];
            let words = sentence.split_whitespace().count();
            (5..=60).contains(&words).then(|| [sentence; 8].join(" "))
        }
        TextClass::Shuffled | TextClass::Bare => {
            for index in (1..words.len()).rev() {
                words.swap(index, random.below(index + 1));
            }
            let text = words.join(" ");
            let is_kept = |c: &char| c.is_alphanumeric() || " -'/_".contains(*c);
            let bare = || text.to_lowercase().chars().filter(is_kept).collect();
            Some(if class == TextClass::Bare { bare() } else { text.clone() })
        }
        TextClass::Reversed => {
            words.reverse();
            Some(words.join(" "))
        }
    }
}

/// One measured text.
pub(crate) struct ScoredText {
    pub(crate) class: TextClass,
    pub(crate) text: String,
    pub(crate) score: Result<bizra_gates::snr::SnrReport, SnrError>,
}

/// Measures every class of every paragraph.
pub(crate) fn run(
    paragraphs: &[String],
    seed: u64,
    mut on_result: impl FnMut(&ScoredText),
) -> Vec<PassCounts> {
    let salad_words = long_words(paragraphs);
    let mut outcomes = vec![PassCounts::default(); CLASSES.len()];
    for paragraph in paragraphs {
        for ((class, _, _), outcome) in CLASSES.iter().zip(&mut outcomes) {
            let Some(text) = transform(*class, paragraph, &salad_words, seed) else { continue };
            let score = measure_snr(&text, &[]);
            outcome.texts += 1;
            match &score {
                Ok(snr) => outcome.passed += usize::from(snr.score.value() >= THRESHOLD),
                Err(_) => outcome.abstained += 1,
            }
            on_result(&ScoredText { class: *class, text, score });
        }
    }
    outcomes
}

/// Formats the result table, and returns whether all pass-rate limits are met.
pub(crate) fn format_table(outcomes: &[PassCounts]) -> (String, bool) {
    let mut out = format!(
        "{:<24} {:>7} {:>9} {:>9} {:>8}  floor\n",
        "class", "texts", "passed", "abstained", "rate"
    );
    let mut is_met = true;
    for ((_, name, rate_max), outcome) in CLASSES.iter().zip(outcomes) {
        let (is_good, limit) = match rate_max {
            None => (outcome.pass_rate() >= PROSE_MIN, format!(">= {:.0} %", PROSE_MIN * 100.0)),
            Some(rate_max) => {
                (outcome.pass_rate() <= *rate_max, format!("<= {:.0} %", rate_max * 100.0))
            }
        };
        is_met &= is_good && outcome.texts > 0;
        let _ = writeln!(
            out,
            "{name:<24} {:>7} {:>9} {:>9} {:>6.2} %  {limit}{}",
            outcome.texts,
            outcome.passed,
            outcome.abstained,
            outcome.pass_rate() * 100.0,
            if is_good { "" } else { "  NOT MET" }
        );
    }
    (out, is_met)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn prose() -> Vec<String> {
        let text = include_str!("../../../crates/gates/src/snr/prose.txt");
        text.split("\n\n").map(|text| text.trim().to_owned()).collect()
    }

    #[test]
    fn pass_rate_limits_are_met_deterministically() {
        let (table_once, is_met) = format_table(&run(&prose(), 1, |_| {}));
        assert!(is_met, "{table_once}");
        assert_eq!(format_table(&run(&prose(), 1, |_| {})).0, table_once);
    }

    #[test]
    fn missed_pass_rate_limit_is_reported() {
        let noise: Vec<String> = prose()
            .iter()
            .filter_map(|text| transform(TextClass::RandomLetters, text, &[], 1))
            .collect();
        let (table, is_met) = format_table(&run(&noise, 1, |_| {}));
        assert!(!is_met);
        assert!(table.contains("NOT MET"), "{table}");
        assert!(!super::format_table(&run(&[], 1, |_| {})).1, "an empty corpus must not pass");
    }

    #[test]
    fn transformations_match_their_classes() {
        let paragraphs = prose();
        let salad_words = long_words(&paragraphs);
        let transformed = |class| transform(class, &paragraphs[0], &salad_words, 1).unwrap();
        let words = |text: &str| {
            let mut words: Vec<String> = text.split_whitespace().map(str::to_owned).collect();
            words.sort();
            words
        };
        assert_eq!(words(&transformed(TextClass::Shuffled)), words(&paragraphs[0]));
        assert_eq!(words(&transformed(TextClass::Reversed)), words(&paragraphs[0]));
        assert_ne!(transformed(TextClass::Shuffled), paragraphs[0]);
        let mut salad = words(&transformed(TextClass::Salad));
        salad.dedup();
        assert_eq!(salad.len(), SALAD_WORDS);
        assert_eq!(transformed(TextClass::Repeated).matches("A node keeps").count(), 8);
        assert_eq!(
            words(&transformed(TextClass::RandomLetters)).len(),
            words(&paragraphs[0]).len()
        );
    }
}
