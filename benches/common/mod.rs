//! Alternating rounds and Markdown tables for the Rust benchmarks.

#![expect(clippy::print_stdout, reason = "it prints what it measured")]

use std::time::Duration;

const ROUNDS: usize = 41;

/// Prints the head of the table of [`compare`].
pub(crate) fn print_header() {
    println!("| ns per call | result | baseline | ratio |\n|---|---|---|---|");
}

/// Prints a row with the time per call of `measured` and `baseline`, which each make `calls` calls, and their ratio.
///
/// Many short rounds and the median of their ratios give stable results on a shared machine.
pub(crate) fn compare(
    label: &str,
    calls: u64,
    measured: impl Fn(u64) -> Duration,
    baseline: impl Fn(u64) -> Duration,
) {
    let variants: [&dyn Fn(u64) -> Duration; 2] = [&measured, &baseline];
    let mut rounds = [[0.0; 2]; ROUNDS];
    for (round, times_ns) in rounds.iter_mut().enumerate() {
        // The order may affect the result, so it alternates.
        for index in [round % 2, 1 - round % 2] {
            times_ns[index] = variants[index](calls).as_secs_f64() * 1e9 / calls as f64;
        }
    }
    let measured_ns = median(rounds.map(|times_ns| times_ns[0]));
    let baseline_ns = median(rounds.map(|times_ns| times_ns[1]));
    let ratio = median(rounds.map(|times_ns| times_ns[0] / times_ns[1]));
    println!("| {label} | {measured_ns:.0} | {baseline_ns:.0} | {ratio:.2} |");
}

fn median(mut samples: [f64; ROUNDS]) -> f64 {
    samples.sort_unstable_by(f64::total_cmp);
    samples[ROUNDS / 2]
}
