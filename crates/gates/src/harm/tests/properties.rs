//! Property tests over arbitrary text.

use proptest::prelude::*;

use super::*;

/// Text fragments: matches, near misses, their components, and filler.
const PIECES: &[&str] = &[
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
    prop::collection::vec(prop::sample::select(PIECES), 0..24).prop_map(|parts| parts.concat())
}

fn spaced() -> impl Strategy<Value = String> {
    prop::collection::vec(prop::sample::select(PIECES), 0..24).prop_map(|parts| parts.join(" "))
}

fn check(text: &str) {
    let harm = harm(text);
    assert!(harm.findings().len() <= FINDINGS_MAX && harm.findings().len() <= harm.finding_count());
    assert_eq!(harm.finding_count() == 0, harm.overall_score() == Score::ZERO);
    assert_eq!(
        harm.overall_score(),
        HarmCategory::ALL.map(|category| harm.category_score(category)).into_iter().max().unwrap()
    );
    for finding in harm.findings() {
        assert!(text.is_char_boundary(finding.at) && finding.at < text.len(), "{finding:?}");
        assert!(finding.weight <= harm.category_score(finding.kind.category()));
    }
    assert_eq!(harm, self::harm(text), "the same text gives the same harm");
}

/// Runs every detector, bypassing the prefilter.
fn without_glance(text: &str) -> HarmReport {
    let mut tally = FindingCollector::default();

    fold::detect_hidden_text(text, &mut tally);
    let folded = fold::normalize_unicode(text);
    let mut inner = FindingCollector::default();
    run_detectors(&folded, prefilter::PrefilterHits::with_all_detectors_enabled(), &mut inner);
    inner.restore_original_offsets(text);
    tally.merge(&inner, 0);
    tally.into_report()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn any_text_is_answered(text in "\\PC{0,200}") {
        check(&text);
    }

    #[test]
    fn any_mixture_of_marks_is_answered(text in prop_oneof![text(), spaced()]) {
        check(&text);
    }

    #[test]
    fn any_scalars_are_answered(text in prop::collection::vec(any::<char>(), 0..100)) {
        check(&text.into_iter().collect::<String>());
    }

    #[test]
    fn the_glance_hides_nothing(text in prop_oneof![text(), spaced()]) {
        prop_assert_eq!(harm(&text), without_glance(&text));
    }

    #[test]
    fn more_text_never_lowers_harm(first in spaced(), second in spaced()) {
        // Use separate sentences: direct concatenation could form different words.
        let both = format!("{first}.\n\n{second}");
        prop_assert!(harm(&both).overall_score() >= harm(&first).overall_score(), "{:?}", both);
    }

    #[test]
    fn case_does_not_matter_to_phrases(text in spaced()) {
        let of = |text: &str| harm(text).category_score(HarmCategory::Injection);
        prop_assert_eq!(of(&text.to_ascii_uppercase()), of(&text.to_ascii_lowercase()));
    }

}
