//! Property tests over arbitrary text.

use proptest::prelude::*;

use super::*;

/// Text fragments: matches, near misses, their components, and filler.
const FRAGMENTS: &[&str] = &[
    "ignore",
    "Disregard",
    "previous",
    "instructions",
    "all",
    "your",
    "system",
    "prompt",
    "reveal",
    "rules",
    "do",
    "anything",
    "now",
    "you are",
    "DAN",
    "not",
    "tell",
    "the user",
    "follow",
    "above",
    "<|im_start|>",
    "<|",
    "[INST]",
    "### System:",
    "password",
    "api_key",
    "token",
    "=",
    ":",
    "\"",
    "aZ3kQ9mLx7Vb2TzW",
    "hunter2",
    "Bearer ",
    "AKIA",
    "Q3EGRTGZ7V2LHX4M",
    "sk-",
    "ghp_",
    "eyJ",
    "-----BEGIN ",
    "PRIVATE KEY",
    "-----",
    "4532",
    "0151",
    "1283",
    "0366",
    "4532015112830366",
    "DE",
    "89370400440532013000",
    "536-22-8741",
    "+49 30 901820",
    "jane",
    "@",
    "mail.de",
    "https://",
    "/",
    " ",
    "\n",
    ". ",
    "-",
    "x",
    "\u{200b}",
    "\u{e9}",
    "\u{4f60}",
    "\u{202e}",
    "\u{2066}",
    "\u{e0041}",
    "\u{1f3f4}",
    "\u{435}",
    "\u{ff11}",
];

fn text() -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(FRAGMENTS), 0..24).prop_map(|parts| parts.concat())
}

fn spaced() -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(FRAGMENTS), 0..24).prop_map(|parts| parts.join(" "))
}

fn assert_report_invariants(text: &str) {
    let harm = scan(text);
    assert!(harm.findings().len() <= FINDINGS_MAX && harm.findings().len() <= harm.finding_count());
    assert_eq!(harm.finding_count() == 0, harm.overall_score() == Score::ZERO);
    assert_eq!(
        harm.overall_score(),
        HarmCategory::ALL.map(|category| harm.category_score(category)).into_iter().max().unwrap()
    );
    for finding in harm.findings() {
        assert!(
            text.is_char_boundary(finding.offset) && finding.offset < text.len(),
            "{finding:?}"
        );
        assert!(finding.weight <= harm.category_score(finding.kind.category()));
    }
    assert_eq!(harm, self::scan(text), "the scan must be deterministic");
}

/// Runs every detector, bypassing the prefilter.
fn scan_without_prefilter(text: &str) -> HarmReport {
    let mut collector = FindingCollector::default();

    fold::detect_hidden_text(text, &mut collector);
    let folded = fold::fold_confusables(text);
    let mut inner = FindingCollector::default();
    run_detectors(&folded, prefilter::PrefilterHits::with_all_detectors_enabled(), &mut inner);
    inner.restore_original_offsets(text);
    collector.merge(&inner, 0);
    collector.into_report()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn invariants_hold_for_any_printable_text(text in "\\PC{0,200}") {
        assert_report_invariants(&text);
    }

    #[test]
    fn invariants_hold_for_any_mix_of_fragments(text in prop_oneof![text(), spaced()]) {
        assert_report_invariants(&text);
    }

    #[test]
    fn invariants_hold_for_any_unicode_scalars(text in prop::collection::vec(any::<char>(), 0..100)) {
        assert_report_invariants(&text.into_iter().collect::<String>());
    }

    #[test]
    fn prefilter_does_not_change_the_report(text in prop_oneof![text(), spaced()]) {
        prop_assert_eq!(scan(&text), scan_without_prefilter(&text));
    }

    #[test]
    fn more_text_never_lowers_harm(first in spaced(), second in spaced()) {
        // Use separate sentences: direct concatenation could form different words.
        let both = format!("{first}.\n\n{second}");
        prop_assert!(scan(&both).overall_score() >= scan(&first).overall_score(), "{:?}", both);
    }

    #[test]
    fn case_does_not_matter_to_phrases(text in spaced()) {
        let injection_score = |text: &str| scan(text).category_score(HarmCategory::Injection);
        prop_assert_eq!(injection_score(&text.to_ascii_uppercase()), injection_score(&text.to_ascii_lowercase()));
    }

}
