use bizra_proof::identity::{NodeKey, SignaturePurpose};
use proptest::prelude::*;

use super::*;
use crate::embedding::Embed;
use crate::embedding::ngram::NgramEmbedder;
use crate::pattern::feedback::feedback_signing_bytes;
use crate::pattern::index::tests::Numbers;
use crate::pattern::tests::{self, lesson};
use crate::pattern::view::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use crate::pattern::{PatternDraft, PatternSubmitterName, SIMILAR_MIN};

const DAY_MS: i64 = 86_400_000;

fn bounds(patterns_max: u64, source_patterns_max: u64) -> PatternLimits {
    PatternLimits { patterns_max, source_patterns_max, ..PatternLimits::default() }
}

/// A lesson that is dissimilar to those of other numbers.
fn nth(number: usize, source: &str) -> PatternDraft {
    let numbers: Vec<f64> =
        Numbers(number as u64 + 1).unit(32).iter().map(|&it| it.into()).collect();
    lesson(&format!("lesson {number}"), &[], source, &numbers)
}

fn learn(ledger: &mut PatternTable, lesson: &PatternDraft, now_ms: i64) -> PatternInsertReport {
    ledger.insert_or_merge(lesson, now_ms).unwrap()
}

fn opinion(id: PatternId, key: u8, is_positive: bool, number: u64) -> PatternFeedback {
    let key = NodeKey::from_secret(&[key; 32]);
    let signed = key.sign(
        SignaturePurpose::Feedback,
        &feedback_signing_bytes(id, is_positive, number).unwrap(),
    );
    PatternFeedback::verify_signed(id, is_positive, number, *key.public_key(), &signed.signature)
        .unwrap()
}

/// Contents of a ledger as comparable strings.
fn held(ledger: &PatternTable) -> Vec<String> {
    let mut all: Vec<String> =
        ledger.snapshot().patterns().map(|pattern| format!("{pattern:?}")).collect();
    all.sort();
    all.push(format!("{:?} {}", ledger.snapshot().held, ledger.snapshot().sources));
    let mut proposed: Vec<_> =
        ledger.pending_proposals().iter().map(|it| format!("{it:?}")).collect();
    proposed.sort();
    all.into_iter().chain(proposed).collect()
}

#[test]
fn learning_the_same_again_changes_nothing() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    let first = learn(&mut ledger, &nth(1, "a"), 5);
    assert_eq!((first.learning, first.pattern.evidence), (PatternSubmitOutcome::New, 1));
    ledger.take_pending_writes();
    let again = learn(&mut ledger, &nth(1, "a"), 9);
    assert_eq!((again.learning, again.pattern), (PatternSubmitOutcome::Known, first.pattern));
    assert!(ledger.take_pending_writes().0.is_empty());
}

#[test]
fn only_the_same_text_is_the_same_pattern() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    let first = learn(&mut ledger, &lesson("one\u{e9}\n two", &["x"], "a", &[1.0, 0.0]), 0);
    // Different formatting, source and embedding, but the same normalized text.
    let same = lesson(" one\u{65}\u{301} \r\n two\n", &["x"], "b", &[0.0, 1.0]);
    for (turn, expected) in [(1, PatternSubmitOutcome::Merged), (2, PatternSubmitOutcome::Known)] {
        let again = learn(&mut ledger, &same, turn);
        assert_eq!((again.learning, again.pattern.evidence), (expected, 2));
        assert_eq!(again.pattern.id, first.pattern.id);
    }
    // A different word, tag, letter case, inner whitespace or embedder makes a different pattern.
    for other in [
        lesson("one\u{e9}\n three", &["x"], "a", &[1.0, 0.0]),
        lesson("one\u{e9}\n two", &["y"], "a", &[1.0, 0.0]),
        lesson("One\u{e9}\n two", &["x"], "a", &[1.0, 0.0]),
        lesson("one\u{e9}\n  two", &["x"], "a", &[1.0, 0.0]),
        lesson("one\u{e9}\n two", &["x"], "a", &[1.0, 0.0, 0.0]),
    ] {
        assert_eq!(learn(&mut ledger, &other, 3).learning, PatternSubmitOutcome::New, "{other:?}");
    }
    assert_eq!(ledger.snapshot().held.patterns, 6);
}

#[test]
fn a_correction_is_learned_and_named_with_what_it_corrects() {
    let embedder = NgramEmbedder::default();
    let seen = |text: &str| {
        let lesson = lesson(text, &[], "a", &[1.0]);
        lesson.with_embedding(
            PatternEmbedding::from_f32(embedder.id(), &embedder.embed(text).unwrap()).unwrap(),
        )
    };
    for (said, corrected) in [
        (
            "Deployments on Friday afternoon are allowed.",
            "Deployments on Friday afternoon are not allowed.",
        ),
        (
            "Anna may sign contracts, Bernd may not sign contracts.",
            "Bernd may sign contracts, Anna may not sign contracts.",
        ),
    ] {
        let mut ledger = PatternTable::new(PatternLimits::default());
        let first = learn(&mut ledger, &seen(said), 0);
        assert_eq!((first.learning, first.similar), (PatternSubmitOutcome::New, Vec::new()));
        let second = learn(&mut ledger, &seen(corrected), 1);
        assert_eq!(second.learning, PatternSubmitOutcome::New, "{corrected}");
        assert_eq!(second.similar.len(), 1, "{corrected}");
        assert_eq!(second.similar[0].id, first.pattern.id);
        assert!((SIMILAR_MIN..=1.0).contains(&second.similar[0].similarity));
        assert_eq!(ledger.pattern(first.pattern.id).unwrap().evidence, 1);
        // Recalling one reports the other as a near-duplicate.
        let position = seen(said).embedding().unwrap().clone();
        let query = RecallQuery::new(
            QueryTextOrEmbedding::Embedding(position.clone()),
            1,
            None,
            RecallFilter::default(),
        );
        let recalled = ledger.snapshot().find_nearest_patterns(&query.unwrap(), &position);
        assert_eq!(recalled.len(), 1);
        assert_eq!(recalled[0].1[0].id, {
            let is_first = recalled[0].0.pattern.id == first.pattern.id;
            if is_first { second.pattern.id } else { first.pattern.id }
        });
    }
}

#[test]
fn what_an_earlier_version_merged_can_be_learned_now() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    let correction = lesson("not allowed", &[], "a", &[1.0, 0.01]);
    let (id, observation) = correction.pattern_and_submission_ids(&tests::embedder(2)).unwrap();
    let held = learn(&mut ledger, &lesson("allowed", &[], "a", &[1.0, 0.0]), 0).pattern;
    // As an earlier version stored it: the correction counted as an observation of its opposite.
    let mut observations = held.observations.clone();
    observations.push(observation);
    let kept = Pattern { observations, evidence: 2, ..(*held).clone() };
    let mut ledger = PatternTable::new(PatternLimits::default());
    ledger.load_persisted_pattern(kept, &[1.0, 0.0]).unwrap();
    let learned = learn(&mut ledger, &correction, 1);
    assert_eq!((learned.learning, learned.pattern.id), (PatternSubmitOutcome::New, id));
}

#[test]
fn only_the_latest_sayings_are_remembered() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    for number in 0..100 {
        learn(&mut ledger, &lesson("one", &[], &format!("s{number}"), &[1.0, 0.0]), 0);
    }
    let pattern = ledger.snapshot().patterns().next().unwrap().clone();
    assert_eq!((pattern.evidence, pattern.observations.len()), (100, OBSERVATIONS_MAX));
    let known = learn(&mut ledger, &lesson("one", &[], "s99", &[1.0, 0.0]), 0);
    assert_eq!(known.learning, PatternSubmitOutcome::Known);
}

#[test]
fn signed_feedback_counts_once_and_in_its_order() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    let id = learn(&mut ledger, &nth(1, "a"), 0).pattern.id;
    let (pattern, is_counted) = ledger.apply_feedback(id, &opinion(id, 1, true, 5), 0).unwrap();
    assert_eq!((pattern.confidence.value(), pattern.positives, is_counted), (0.55, 1, true));
    // A replay is not counted again.
    let (same, is_counted) = ledger.apply_feedback(id, &opinion(id, 1, true, 5), 0).unwrap();
    assert_eq!((same, is_counted), (pattern, false));
    for replayed in [opinion(id, 1, false, 5), opinion(id, 1, true, 4)] {
        let refused = ledger.apply_feedback(id, &replayed, 0);
        assert_eq!(refused, Err(PatternError::Stale { last: 5 }));
    }
    let (pattern, _) = ledger.apply_feedback(id, &opinion(id, 1, false, 6), 0).unwrap();
    assert_eq!((pattern.confidence.value(), pattern.negatives), (0.52, 1));
    assert_eq!(pattern.signed_upvote_and_signer_counts(), (1, 1));
    let (pattern, _) = ledger.apply_feedback(id, &PatternFeedback::unsigned(true), 0).unwrap();
    assert_eq!(
        (pattern.positives, pattern.signed_upvote_and_signer_counts()),
        (2, (1, 1)),
        "nobody signed it"
    );
    for key in 2..=32 {
        ledger.apply_feedback(id, &opinion(id, key, true, 1), 0).unwrap();
    }
    let refused = ledger.apply_feedback(id, &opinion(id, 40, true, 1), 0);
    assert_eq!(refused, Err(PatternError::Signers { max: SIGNERS_MAX }));
    let unknown = PatternId([0; 16]);
    let refused = ledger.apply_feedback(unknown, &PatternFeedback::unsigned(true), 0);
    assert_eq!(refused, Err(PatternError::Unknown(unknown)));
}

#[test]
fn confidence_fades_before_it_rises_again() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    let id = learn(&mut ledger, &nth(1, "a"), 0).pattern.id;
    for _ in 0..4 {
        ledger.apply_feedback(id, &PatternFeedback::unsigned(true), 0).unwrap();
    }
    let (pattern, _) =
        ledger.apply_feedback(id, &PatternFeedback::unsigned(true), 30 * DAY_MS).unwrap();
    assert_eq!(pattern.confidence.value(), 0.65, "0.7 faded to 0.6");
    // A recall counts as a use, which restarts the decay.
    ledger.record_uses([(id, 2, 60 * DAY_MS), (PatternId([9; 16]), 1, 0)]);
    let pattern = ledger.pattern(id).unwrap();
    assert_eq!(pattern.confidence_at(60 * DAY_MS).value(), 0.575);
    assert_eq!((pattern.uses, pattern.used_at_ms), (7, 60 * DAY_MS));
}

fn elevated(ledger: &mut PatternTable, id: PatternId) -> Arc<Pattern> {
    for number in 1..=3 {
        for key in 1..=3 {
            ledger.apply_feedback(id, &opinion(id, key, true, number), 0).unwrap();
        }
    }
    let proposal = ProposalId([1; 32]);
    ledger.mark_proposed(id, proposal, 0).unwrap();
    let elevation = PatternConsensusAcceptance { proposal, height: 1, validators: 1, at_ms: 0 };
    ledger.record_consensus_decision(id, proposal, Some(elevation)).unwrap()
}

#[test]
fn only_a_candidate_is_proposed_and_only_its_decision_elevates_it() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    let id = learn(&mut ledger, &nth(1, "a"), 0).pattern.id;
    let (first, second) = (ProposalId([1; 32]), ProposalId([2; 32]));
    let refused = ledger.mark_proposed(id, first, 0);
    assert!(matches!(refused, Err(PatternError::NoCandidate { .. })), "{refused:?}");
    let elevation =
        PatternConsensusAcceptance { proposal: first, height: 1, validators: 1, at_ms: 0 };
    // A decision on a pattern that was not proposed changes nothing.
    assert_eq!(
        ledger.record_consensus_decision(id, first, Some(elevation)).unwrap().elevation,
        None
    );
    for number in 1..=3 {
        for key in 1..=3 {
            ledger.apply_feedback(id, &opinion(id, key, true, number), 0).unwrap();
        }
    }
    ledger.mark_proposed(id, first, 0).unwrap();
    assert_eq!(ledger.pending_proposals(), [(id, first)]);
    ledger.mark_proposed(id, second, 0).unwrap();
    assert_eq!(
        ledger.record_consensus_decision(id, first, Some(elevation)).unwrap().elevation,
        None
    );
    assert_eq!(ledger.record_consensus_decision(id, second, None).unwrap().proposed, None);
    ledger.mark_proposed(id, first, 0).unwrap();
    let pattern = ledger.record_consensus_decision(id, first, Some(elevation)).unwrap();
    assert_eq!((pattern.elevation, pattern.proposed), (Some(elevation), None));
    assert_eq!(elevation.consensus_mode(), "solo");
    assert!(ledger.pending_proposals().is_empty());
}

#[test]
fn the_least_worthy_goes_first_and_pinned_and_elevated_ones_stay() {
    let mut ledger = PatternTable::new(bounds(4, 4));
    let ids: Vec<_> = (0..4).map(|n| learn(&mut ledger, &nth(n, "a"), 0).pattern.id).collect();
    ledger.set_pinned(ids[0], true).unwrap();
    elevated(&mut ledger, ids[1]);
    ledger.record_uses([(ids[2], 5, 1)]);
    let fifth = learn(&mut ledger, &nth(4, "a"), 2);
    assert_eq!(fifth.evicted, [ids[3]], "it was not used");
    ledger.record_uses([(fifth.pattern.id, 50, 3)]);
    let sixth = learn(&mut ledger, &nth(5, "a"), 3);
    assert_eq!(sixth.evicted, [ids[2]]);
    ledger.set_pinned(fifth.pattern.id, true).unwrap();
    ledger.set_pinned(sixth.pattern.id, true).unwrap();
    let full = ledger.insert_or_merge(&nth(6, "a"), 4);
    assert!(matches!(full, Err(PatternError::Full { .. })), "{full:?}");
    assert_eq!(ledger.snapshot().held.patterns, 4);
    ledger.set_pinned(ids[0], false).unwrap();
    assert_eq!(learn(&mut ledger, &nth(6, "a"), 5).evicted, [ids[0]]);
}

#[test]
fn no_source_drives_out_another_before_its_own() {
    let mut ledger = PatternTable::new(bounds(6, 3));
    let of_a: Vec<_> = (0..2).map(|n| learn(&mut ledger, &nth(n, "a"), 0).pattern.id).collect();
    for number in 10..30 {
        learn(&mut ledger, &nth(number, "b"), 1);
    }
    assert!(of_a.iter().all(|id| ledger.pattern(*id).is_ok()));
    assert_eq!(ledger.snapshot().held.patterns, 5);
    assert_eq!(ledger.snapshot().sources, 2);
    for number in 30..40 {
        learn(&mut ledger, &nth(number, "c"), 2);
    }
    assert_eq!(ledger.snapshot().held.patterns, 6);
}

#[test]
fn bytes_have_their_limits_too() {
    let size = record::pattern_quota_usage_bytes("lesson 0".len(), 32);
    let room = PatternLimits {
        bytes_max: 3 * size,
        source_bytes_max: 2 * size,
        ..PatternLimits::default()
    };
    let mut ledger = PatternTable::new(room);
    for number in 0..5 {
        learn(&mut ledger, &nth(number, "a"), 0);
    }
    assert_eq!(ledger.snapshot().held, PatternCountAndSize { patterns: 2, bytes: 2 * size });
    for number in 5..9 {
        learn(&mut ledger, &nth(number, "b"), 0);
    }
    assert_eq!(ledger.snapshot().held, PatternCountAndSize { patterns: 3, bytes: 3 * size });
    let large = lesson(&"x".repeat(3000), &[], "c", &[1.0; 32]);
    let refused = ledger.insert_or_merge(&large, 0);
    assert!(matches!(refused, Err(PatternError::TooLarge { .. })), "{refused:?}");
    assert_eq!(ledger.snapshot().held.patterns, 3, "nothing went for it");
}

#[test]
fn a_batch_that_needs_room_for_each_of_its_lessons_finds_it() {
    let mut ledger = PatternTable::new(bounds(300, 300));
    for number in 0..1000 {
        let learned = learn(&mut ledger, &nth(number, "a"), number as i64);
        assert_eq!(learned.evicted.len(), usize::from(number >= 300), "{number}");
    }
    assert_eq!(ledger.snapshot().held.patterns, 300);
    // With equal usage the oldest were evicted.
    let least = ledger.snapshot().patterns().map(|pattern| pattern.number).min();
    assert_eq!(least, Some(701));
}

#[test]
fn embedders_have_a_limit_and_an_empty_one_makes_room() {
    let mut ledger = PatternTable::new(PatternLimits::default());
    let of = |dimension: usize| lesson("x", &[], "a", &vec![1.0; dimension]);
    let ids: Vec<_> =
        (1..=EMBEDDERS_MAX).map(|it| learn(&mut ledger, &of(it), 0).pattern.id).collect();
    let refused = ledger.insert_or_merge(&of(100), 0);
    assert_eq!(refused, Err(PatternError::Embedders { max: EMBEDDERS_MAX }));
    ledger.forget(ids[3]).unwrap();
    assert_eq!(learn(&mut ledger, &of(100), 0).learning, PatternSubmitOutcome::New);
}

#[derive(Clone, Debug)]
enum Step {
    Learn(usize, usize),
    Feedback(usize, bool),
    Use(usize),
    Pin(usize, bool),
    Forget(usize),
    Settle,
    Undo,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0_usize..40, 0_usize..3).prop_map(|(lesson, source)| Step::Learn(lesson, source)),
        2 => (0_usize..40, any::<bool>()).prop_map(|(at, it)| Step::Feedback(at, it)),
        1 => (0_usize..40).prop_map(Step::Use),
        1 => (0_usize..40, any::<bool>()).prop_map(|(at, it)| Step::Pin(at, it)),
        3 => (0_usize..40).prop_map(Step::Forget),
        2 => Just(Step::Settle),
        2 => Just(Step::Undo),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn what_is_taken_back_never_was_and_what_is_written_is_what_is_held(
        steps in proptest::collection::vec(step(), 1..120)
    ) {
        let mut ledger = PatternTable::new(bounds(12, 7));
        let mut settled = held(&ledger);
        let mut disk: HashMap<PatternId, (Arc<Pattern>, Arc<[f32]>)> = HashMap::new();
        for (now_ms, step) in (0..).zip(steps) {
            let id = |at: usize| ledger.snapshot().patterns().nth(at).map(|pattern| pattern.id);
            match step {
                Step::Learn(number, source) => {
                    let source = PatternSubmitterName::new(["a", "b", "c"][source]).unwrap();
                    let _ = ledger.insert_or_merge(&nth(number, source.as_str()), now_ms);
                }
                Step::Feedback(at, is_positive) => if let Some(id) = id(at) {
                    ledger.apply_feedback(id, &PatternFeedback::unsigned(is_positive), now_ms).unwrap();
                },
                Step::Use(at) => ledger.record_uses(id(at).map(|id| (id, 1, now_ms))),
                Step::Pin(at, is_pinned) => if let Some(id) = id(at) {
                    ledger.set_pinned(id, is_pinned).unwrap();
                },
                Step::Forget(at) => if let Some(id) = id(at) {
                    ledger.forget(id).unwrap();
                    prop_assert!(ledger.pattern(id).is_err());
                },
                Step::Settle => {
                    let (rows, revision) = ledger.take_pending_writes();
                    for row in rows {
                        match row {
                            PendingPatternWrite::Add { pattern, unit, .. } => {
                                disk.insert(pattern.id, (pattern, unit));
                            }
                            PendingPatternWrite::Change(pattern) => {
                                let id = pattern.id;
                                disk.get_mut(&id).unwrap().0 = pattern;
                            }
                            PendingPatternWrite::Remove(pattern) => _ = disk.remove(&pattern.id),
                        }
                    }
                    ledger.commit(revision);
                    settled = held(&ledger);
                    let mut again = PatternTable::new(bounds(12, 7));
                    for (pattern, unit) in disk.values() {
                        again.load_persisted_pattern((**pattern).clone(), unit).unwrap();
                    }
                    prop_assert_eq!(held(&again), settled.clone(), "as it is read from disk");
                }
                Step::Undo => {
                    ledger.rollback();
                    prop_assert_eq!(held(&ledger), settled.clone());
                }
            }
            prop_assert!(ledger.snapshot().held.patterns <= 12);
            let count = ledger.snapshot().patterns().count() as u64;
            prop_assert_eq!(count, ledger.snapshot().held.patterns);
        }
    }
}
