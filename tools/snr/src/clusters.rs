//! Clusters words into classes by their neighbours, with the exchange algorithm of Kneser and Ney (1993), which moves
//! one word at a time to the class that maximizes the likelihood of the text.

use std::collections::HashMap;

use bizra_gates::snr::classes::{CLASS_COUNT, CLUSTER_CLASS_START};

const ROUNDS: usize = 14;

/// Assigns a class to each of `words` words. Words are the types from [`CLASS_COUNT`] upwards; lower types are already
/// classes. `pairs` holds the bigram counts of types.
pub(crate) fn cluster_words(words: usize, pairs: &HashMap<(u32, u32), u32>) -> Vec<u8> {
    let clusters = CLASS_COUNT - usize::from(CLUSTER_CLASS_START);
    let mut class: Vec<u8> =
        (0..words).map(|index| CLUSTER_CLASS_START + (index % clusters) as u8).collect();
    let mut predecessors: Vec<Vec<(u32, u32)>> = vec![Vec::new(); words];
    let mut successors: Vec<Vec<(u32, u32)>> = vec![Vec::new(); words];
    let mut sorted: Vec<_> = pairs.iter().map(|(pair, count)| (*pair, *count)).collect();
    sorted.sort_unstable();
    for ((first, second), count) in sorted {
        if let Some(index) = (second as usize).checked_sub(CLASS_COUNT) {
            predecessors[index].push((first, count));
        }
        if let Some(index) = (first as usize).checked_sub(CLASS_COUNT) {
            successors[index].push((second, count));
        }
    }
    let mut state = ClassBigramCounts::new(pairs, &class);
    for _ in 0..ROUNDS {
        let mut moved = 0;
        for word in 0..words {
            let count_by_class = |neighbours: &[(u32, u32)], class: &[u8]| {
                let mut sums = vec![0_i64; CLASS_COUNT];
                for (other, count) in neighbours {
                    // Skip bigrams of a word with itself: both sides move together.
                    match (*other as usize).checked_sub(CLASS_COUNT) {
                        Some(index) if index == word => {}
                        Some(index) => sums[usize::from(class[index])] += i64::from(*count),
                        None => sums[*other as usize] += i64::from(*count),
                    }
                }
                let nonzero = sums.into_iter().enumerate().filter(|(_, count)| *count > 0);
                nonzero.collect::<Vec<_>>()
            };
            let left = count_by_class(&predecessors[word], &class);
            let right = count_by_class(&successors[word], &class);
            let from = class[word];
            state.add(usize::from(from), &left, &right, -1);
            let best = (usize::from(CLUSTER_CLASS_START)..CLASS_COUNT)
                .map(|to| (state.gain(to, &left, &right), to))
                .max_by(|a, b| a.0.total_cmp(&b.0).then(b.1.cmp(&a.1)));
            let to = best.map_or(from, |(_, to)| to as u8);
            state.add(usize::from(to), &left, &right, 1);
            class[word] = to;
            moved += usize::from(to != from);
        }
        if moved * 200 < words {
            break;
        }
    }
    class
}

/// Class bigram counts.
struct ClassBigramCounts {
    pairs: Vec<i64>,
    first_totals: Vec<i64>,
    second_totals: Vec<i64>,
}

impl ClassBigramCounts {
    fn new(pairs: &HashMap<(u32, u32), u32>, class: &[u8]) -> Self {
        let class_of = |index: u32| match (index as usize).checked_sub(CLASS_COUNT) {
            Some(word) => usize::from(class[word]),
            None => index as usize,
        };
        let mut state = Self {
            pairs: vec![0; CLASS_COUNT * CLASS_COUNT],
            first_totals: vec![0; CLASS_COUNT],
            second_totals: vec![0; CLASS_COUNT],
        };
        for ((first, second), count) in pairs {
            // Bigrams of a word with itself never move in the sums, so they are excluded.
            if first != second || (*first as usize) < CLASS_COUNT {
                state.pairs[class_of(*first) * CLASS_COUNT + class_of(*second)] +=
                    i64::from(*count);
                state.first_totals[class_of(*first)] += i64::from(*count);
                state.second_totals[class_of(*second)] += i64::from(*count);
            }
        }
        state
    }

    fn add(&mut self, class: usize, left: &[(usize, i64)], right: &[(usize, i64)], sign: i64) {
        for (other, count) in left {
            self.pairs[other * CLASS_COUNT + class] += sign * count;
            self.second_totals[class] += sign * count;
        }
        for (other, count) in right {
            self.pairs[class * CLASS_COUNT + other] += sign * count;
            self.first_totals[class] += sign * count;
        }
    }

    /// Returns the log-likelihood gain when a word with these neighbours joins the class.
    fn gain(&self, class: usize, left: &[(usize, i64)], right: &[(usize, i64)]) -> f64 {
        let mut gain = 0.0;
        let (mut left_total, mut right_total) = (0, 0);
        for (other, count) in left {
            gain += n_log_n_increase(self.pairs[other * CLASS_COUNT + class], *count);
            left_total += count;
        }
        for (other, count) in right {
            gain += n_log_n_increase(self.pairs[class * CLASS_COUNT + other], *count);
            right_total += count;
        }
        gain - n_log_n_increase(self.second_totals[class], left_total)
            - n_log_n_increase(self.first_totals[class], right_total)
    }
}

/// Returns n log n at `count + more` minus n log n at `count`.
fn n_log_n_increase(count: i64, more: i64) -> f64 {
    let n_log_n = |n: i64| if n > 0 { n as f64 * (n as f64).ln() } else { 0.0 };
    n_log_n(count + more) - n_log_n(count)
}
