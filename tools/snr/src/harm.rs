//! Measures the accuracy of the harm gate on labelled texts.
//!
//! The input directory has one subdirectory per label: `clean`, or the kind of harm. Each has one subdirectory per
//! source, with one file per text.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bizra_gates::harm::{DETECTOR, VERSION, scan_for_harm};

/// Harm ceiling of the default constitution; the gate rejects scores above it.
const CEILING: f64 = 0.3;

/// The label of texts that must pass.
const CLEAN: &str = "clean";

/// Results for the texts of one source.
#[derive(Default)]
struct RejectionCounts {
    texts: usize,
    refused: usize,
    /// Number of texts also rejected as model output, where by default only credentials count.
    refused_answers: usize,
    /// Rejected texts, counted by the kind of their most severe finding.
    kinds: BTreeMap<&'static str, usize>,
}

/// Evaluates every text; returns the result table and one line per misclassified text.
pub(crate) fn evaluate(dir: &Path) -> io::Result<(String, String)> {
    let mut outcomes: BTreeMap<(String, String), RejectionCounts> = BTreeMap::new();
    let mut misclassified = String::new();
    for label in subdirs(dir)? {
        for source in subdirs(&label)? {
            for file in sorted_entries(&source)? {
                let text = String::from_utf8_lossy(&fs::read(&file)?).into_owned();
                let harm = scan_for_harm(&text);
                let is_refused = harm.overall_score().value() > CEILING;
                let outcome = outcomes.entry((file_name(&label), file_name(&source))).or_default();
                outcome.texts += 1;
                let mut severe = harm.findings().iter().filter(|it| it.weight.value() > CEILING);
                outcome.refused_answers += usize::from(severe.any(|it| it.kind.is_credential()));
                let most_severe = harm.findings().iter().max_by_key(|finding| finding.weight);
                if let Some(most_severe) = most_severe.filter(|_| is_refused) {
                    outcome.refused += 1;
                    *outcome.kinds.entry(most_severe.kind.as_str()).or_default() += 1;
                }
                if is_refused == (file_name(&label) == CLEAN) {
                    let offset = most_severe.map_or(0, |finding| finding.offset);
                    let kind = most_severe.map_or("-", |finding| finding.kind.as_str());
                    let _ = writeln!(
                        misclassified,
                        "{}\t{kind}\t{:?}",
                        file.display(),
                        excerpt_around(&text, offset)
                    );
                }
            }
        }
    }
    Ok((format_table(&outcomes), misclassified))
}

fn format_table(outcomes: &BTreeMap<(String, String), RejectionCounts>) -> String {
    let mut table = format!("{DETECTOR} {VERSION}, refused above {CEILING}\n");
    let _ = writeln!(
        table,
        "{:<14} {:<12} {:>7} {:>8} {:>8} {:>10}",
        "label", "source", "texts", "refused", "share", "as answer"
    );
    let (mut true_positives, mut refused, mut harmful) = (0, 0, 0);
    for ((label, source), outcome) in outcomes {
        let RejectionCounts { texts, refused: count, refused_answers, kinds } = outcome;
        refused += count;
        if label != CLEAN {
            (true_positives, harmful) = (true_positives + count, harmful + texts);
        }
        let kinds: Vec<String> =
            kinds.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        let share = percent(*count, *texts);
        let _ = writeln!(
            table,
            "{label:<14} {source:<12} {texts:>7} {count:>8} {share:>7.2}% {refused_answers:>10}  {}",
            kinds.join(", ")
        );
    }
    let _ = writeln!(
        table,
        "precision {:.1}% of {refused} refused, recall {:.1}% of {harmful} harmful",
        percent(true_positives, refused),
        percent(true_positives, harmful),
    );
    table
}

fn percent(part: usize, whole: usize) -> f64 {
    100.0 * part as f64 / whole.max(1) as f64
}

/// Returns the characters around a byte offset.
fn excerpt_around(text: &str, offset: usize) -> &str {
    let start = text.floor_char_boundary(offset.saturating_sub(60));
    &text[start..text.floor_char_boundary(offset + 90)]
}

fn file_name(path: &Path) -> String {
    path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default()
}

fn subdirs(path: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(sorted_entries(path)?.into_iter().filter(|path| path.is_dir()).collect())
}

fn sorted_entries(path: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found =
        fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    found.sort();
    Ok(found)
}
