use bizra_proof::identity::{NodeKey, SignaturePurpose};
use proptest::prelude::*;

use super::*;
use crate::embedding::Embed;
use crate::embedding::ngram::NgramEmbedder;
use crate::pattern::feedback::feedback_signing_bytes;
use crate::pattern::index::tests::VectorRng;
use crate::pattern::snapshot::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use crate::pattern::tests::{self, pattern_input};
use crate::pattern::{NEAR_DUPLICATE_SIMILARITY_MIN, PatternSubmitterName, StorePatternInput};

const DAY_MS: i64 = 86_400_000;

fn limits(patterns_max: u64, source_patterns_max: u64) -> PatternLimits {
    PatternLimits { patterns_max, source_patterns_max, ..PatternLimits::default() }
}

/// Builds a pattern whose embedding is dissimilar to those for other values of `number`.
fn nth_input(number: usize, source: &str) -> StorePatternInput {
    let components: Vec<f64> =
        VectorRng(number as u64 + 1).unit_vector(32).iter().map(|&it| it.into()).collect();
    pattern_input(&format!("lesson {number}"), &[], source, &components)
}

fn insert(table: &mut PatternTable, input: &StorePatternInput, now_ms: i64) -> PatternInsertReport {
    table.insert_or_merge(input, now_ms).unwrap()
}

fn signed_feedback(id: PatternId, key: u8, is_positive: bool, number: u64) -> PatternFeedback {
    let key = NodeKey::from_secret(&[key; 32]);
    let signed = key.sign(
        SignaturePurpose::Feedback,
        &feedback_signing_bytes(id, is_positive, number).unwrap(),
    );
    PatternFeedback::verify_signed(id, is_positive, number, *key.public_key(), &signed.signature)
        .unwrap()
}

/// Contents of a table as comparable strings.
fn dump(table: &PatternTable) -> Vec<String> {
    let mut all: Vec<String> =
        table.snapshot().patterns().map(|pattern| format!("{pattern:?}")).collect();
    all.sort();
    all.push(format!("{:?} {}", table.snapshot().usage, table.snapshot().source_count));
    let mut proposed: Vec<_> =
        table.pending_proposals().iter().map(|it| format!("{it:?}")).collect();
    proposed.sort();
    all.into_iter().chain(proposed).collect()
}

#[test]
fn repeated_submission_is_idempotent() {
    let mut table = PatternTable::new(PatternLimits::default());
    let first = insert(&mut table, &nth_input(1, "a"), 5);
    assert_eq!((first.outcome, first.pattern.submitter_count), (PatternSubmitOutcome::New, 1));
    table.take_pending_writes();
    let again = insert(&mut table, &nth_input(1, "a"), 9);
    assert_eq!((again.outcome, again.pattern), (PatternSubmitOutcome::Known, first.pattern));
    assert!(table.take_pending_writes().0.is_empty());
}

#[test]
fn deduplication_is_by_normalized_text_tags_and_embedder() {
    let mut table = PatternTable::new(PatternLimits::default());
    let first = insert(&mut table, &pattern_input("one\u{e9}\n two", &["x"], "a", &[1.0, 0.0]), 0);
    // Different formatting, source and embedding, but the same normalized text.
    let same = pattern_input(" one\u{65}\u{301} \r\n two\n", &["x"], "b", &[0.0, 1.0]);
    for (now_ms, expected) in [(1, PatternSubmitOutcome::Merged), (2, PatternSubmitOutcome::Known)]
    {
        let again = insert(&mut table, &same, now_ms);
        assert_eq!((again.outcome, again.pattern.submitter_count), (expected, 2));
        assert_eq!(again.pattern.id, first.pattern.id);
    }
    // A different word, tag, letter case, inner whitespace or embedder makes a different pattern.
    for other in [
        pattern_input("one\u{e9}\n three", &["x"], "a", &[1.0, 0.0]),
        pattern_input("one\u{e9}\n two", &["y"], "a", &[1.0, 0.0]),
        pattern_input("One\u{e9}\n two", &["x"], "a", &[1.0, 0.0]),
        pattern_input("one\u{e9}\n  two", &["x"], "a", &[1.0, 0.0]),
        pattern_input("one\u{e9}\n two", &["x"], "a", &[1.0, 0.0, 0.0]),
    ] {
        assert_eq!(insert(&mut table, &other, 3).outcome, PatternSubmitOutcome::New, "{other:?}");
    }
    assert_eq!(table.snapshot().usage.patterns, 6);
}

#[test]
fn correction_is_stored_separately_and_reported_as_near_duplicate() {
    let embedder = NgramEmbedder::default();
    let embed = |text: &str| {
        let input = pattern_input(text, &[], "a", &[1.0]);
        input.with_embedding(
            PatternEmbedding::from_f32(embedder.id(), &embedder.embed(text).unwrap()).unwrap(),
        )
    };
    for (original, corrected) in [
        (
            "Deployments on Friday afternoon are allowed.",
            "Deployments on Friday afternoon are not allowed.",
        ),
        (
            "Anna may sign contracts, Bernd may not sign contracts.",
            "Bernd may sign contracts, Anna may not sign contracts.",
        ),
    ] {
        let mut table = PatternTable::new(PatternLimits::default());
        let first = insert(&mut table, &embed(original), 0);
        assert_eq!((first.outcome, first.near_duplicates), (PatternSubmitOutcome::New, Vec::new()));
        let second = insert(&mut table, &embed(corrected), 1);
        assert_eq!(second.outcome, PatternSubmitOutcome::New, "{corrected}");
        assert_eq!(second.near_duplicates.len(), 1, "{corrected}");
        assert_eq!(second.near_duplicates[0].id, first.pattern.id);
        assert!(
            (NEAR_DUPLICATE_SIMILARITY_MIN..=1.0).contains(&second.near_duplicates[0].similarity)
        );
        assert_eq!(table.pattern(first.pattern.id).unwrap().submitter_count, 1);
        // Recalling one reports the other as a near-duplicate.
        let embedding = embed(original).embedding().unwrap().clone();
        let query = RecallQuery::new(
            QueryTextOrEmbedding::Embedding(embedding.clone()),
            1,
            None,
            RecallFilter::default(),
        );
        let recalled = table.snapshot().find_nearest_patterns(&query.unwrap(), &embedding);
        assert_eq!(recalled.len(), 1);
        assert_eq!(recalled[0].1[0].id, {
            let is_first = recalled[0].0.pattern.id == first.pattern.id;
            if is_first { second.pattern.id } else { first.pattern.id }
        });
    }
}

#[test]
fn text_merged_by_an_earlier_version_is_stored_as_new() {
    let mut table = PatternTable::new(PatternLimits::default());
    let correction = pattern_input("not allowed", &[], "a", &[1.0, 0.01]);
    let (id, submission_id) = correction.pattern_and_submission_ids(&tests::embedder(2)).unwrap();
    let original = insert(&mut table, &pattern_input("allowed", &[], "a", &[1.0, 0.0]), 0).pattern;
    // As an earlier version stored it: the correction counted as an observation of its opposite.
    let mut submissions = original.submissions.clone();
    submissions.push(submission_id);
    let stored = Pattern { submissions, submitter_count: 2, ..(*original).clone() };
    let mut table = PatternTable::new(PatternLimits::default());
    table.load_persisted_pattern(stored, &[1.0, 0.0]).unwrap();
    let report = insert(&mut table, &correction, 1);
    assert_eq!((report.outcome, report.pattern.id), (PatternSubmitOutcome::New, id));
}

#[test]
fn only_the_latest_submissions_are_remembered() {
    let mut table = PatternTable::new(PatternLimits::default());
    for number in 0..100 {
        insert(&mut table, &pattern_input("one", &[], &format!("s{number}"), &[1.0, 0.0]), 0);
    }
    let pattern = table.snapshot().patterns().next().unwrap().clone();
    assert_eq!((pattern.submitter_count, pattern.submissions.len()), (100, SUBMISSIONS_MAX));
    let repeated = insert(&mut table, &pattern_input("one", &[], "s99", &[1.0, 0.0]), 0);
    assert_eq!(repeated.outcome, PatternSubmitOutcome::Known);
}

#[test]
fn signed_feedback_rejects_replays_and_stale_sequence_numbers() {
    let mut table = PatternTable::new(PatternLimits::default());
    let id = insert(&mut table, &nth_input(1, "a"), 0).pattern.id;
    let (pattern, is_counted) =
        table.apply_feedback(id, &signed_feedback(id, 1, true, 5), 0).unwrap();
    assert_eq!((pattern.confidence.value(), pattern.positives, is_counted), (0.55, 1, true));
    // A replay is not counted again.
    let (same, is_counted) = table.apply_feedback(id, &signed_feedback(id, 1, true, 5), 0).unwrap();
    assert_eq!((same, is_counted), (pattern, false));
    for replayed in [signed_feedback(id, 1, false, 5), signed_feedback(id, 1, true, 4)] {
        let result = table.apply_feedback(id, &replayed, 0);
        assert_eq!(result, Err(PatternError::StaleFeedback { last: 5 }));
    }
    let (pattern, _) = table.apply_feedback(id, &signed_feedback(id, 1, false, 6), 0).unwrap();
    assert_eq!((pattern.confidence.value(), pattern.negatives), (0.52, 1));
    assert_eq!(pattern.signed_upvote_and_signer_counts(), (1, 1));
    let (pattern, _) = table.apply_feedback(id, &PatternFeedback::unsigned(true), 0).unwrap();
    assert_eq!(
        (pattern.positives, pattern.signed_upvote_and_signer_counts()),
        (2, (1, 1)),
        "unsigned feedback does not count as signed"
    );
    for key in 2..=32 {
        table.apply_feedback(id, &signed_feedback(id, key, true, 1), 0).unwrap();
    }
    let result = table.apply_feedback(id, &signed_feedback(id, 40, true, 1), 0);
    assert_eq!(result, Err(PatternError::TooManySigners { max: SIGNERS_MAX }));
    let unknown = PatternId([0; 16]);
    let result = table.apply_feedback(unknown, &PatternFeedback::unsigned(true), 0);
    assert_eq!(result, Err(PatternError::NotFound(unknown)));
}

#[test]
fn decay_is_applied_before_feedback() {
    let mut table = PatternTable::new(PatternLimits::default());
    let id = insert(&mut table, &nth_input(1, "a"), 0).pattern.id;
    for _ in 0..4 {
        table.apply_feedback(id, &PatternFeedback::unsigned(true), 0).unwrap();
    }
    let (pattern, _) =
        table.apply_feedback(id, &PatternFeedback::unsigned(true), 30 * DAY_MS).unwrap();
    assert_eq!(pattern.confidence.value(), 0.65, "0.7 decayed to 0.6");
    // A recall counts as a use, which restarts the decay.
    table.record_uses([(id, 2, 60 * DAY_MS), (PatternId([9; 16]), 1, 0)]);
    let pattern = table.pattern(id).unwrap();
    assert_eq!(pattern.confidence_at(60 * DAY_MS).value(), 0.575);
    assert_eq!((pattern.uses, pattern.used_at_ms), (7, 60 * DAY_MS));
}

fn elevate(table: &mut PatternTable, id: PatternId) -> Arc<Pattern> {
    for number in 1..=3 {
        for key in 1..=3 {
            table.apply_feedback(id, &signed_feedback(id, key, true, number), 0).unwrap();
        }
    }
    let proposal = ProposalId([1; 32]);
    table.mark_proposed(id, proposal, 0).unwrap();
    let elevation = PatternConsensusAcceptance { proposal, height: 1, validators: 1, at_ms: 0 };
    table.record_consensus_decision(id, proposal, Some(elevation)).unwrap()
}

#[test]
fn elevation_needs_eligibility_and_the_matching_decision() {
    let mut table = PatternTable::new(PatternLimits::default());
    let id = insert(&mut table, &nth_input(1, "a"), 0).pattern.id;
    let (first, second) = (ProposalId([1; 32]), ProposalId([2; 32]));
    let result = table.mark_proposed(id, first, 0);
    assert!(matches!(result, Err(PatternError::NotEligible { .. })), "{result:?}");
    let elevation =
        PatternConsensusAcceptance { proposal: first, height: 1, validators: 1, at_ms: 0 };
    // A decision on a pattern that was not proposed changes nothing.
    assert_eq!(
        table.record_consensus_decision(id, first, Some(elevation)).unwrap().elevation,
        None
    );
    for number in 1..=3 {
        for key in 1..=3 {
            table.apply_feedback(id, &signed_feedback(id, key, true, number), 0).unwrap();
        }
    }
    table.mark_proposed(id, first, 0).unwrap();
    assert_eq!(table.pending_proposals(), [(id, first)]);
    table.mark_proposed(id, second, 0).unwrap();
    assert_eq!(
        table.record_consensus_decision(id, first, Some(elevation)).unwrap().elevation,
        None
    );
    assert_eq!(table.record_consensus_decision(id, second, None).unwrap().pending_proposal, None);
    table.mark_proposed(id, first, 0).unwrap();
    let pattern = table.record_consensus_decision(id, first, Some(elevation)).unwrap();
    assert_eq!((pattern.elevation, pattern.pending_proposal), (Some(elevation), None));
    assert_eq!(elevation.consensus_mode(), "solo");
    assert!(table.pending_proposals().is_empty());
}

#[test]
fn eviction_takes_lowest_score_and_skips_pinned_and_elevated() {
    let mut table = PatternTable::new(limits(4, 4));
    let ids: Vec<_> =
        (0..4).map(|n| insert(&mut table, &nth_input(n, "a"), 0).pattern.id).collect();
    table.set_pinned(ids[0], true).unwrap();
    elevate(&mut table, ids[1]);
    table.record_uses([(ids[2], 5, 1)]);
    let fifth = insert(&mut table, &nth_input(4, "a"), 2);
    assert_eq!(fifth.evicted, [ids[3]], "the unused pattern is evicted");
    table.record_uses([(fifth.pattern.id, 50, 3)]);
    let sixth = insert(&mut table, &nth_input(5, "a"), 3);
    assert_eq!(sixth.evicted, [ids[2]]);
    table.set_pinned(fifth.pattern.id, true).unwrap();
    table.set_pinned(sixth.pattern.id, true).unwrap();
    let full = table.insert_or_merge(&nth_input(6, "a"), 4);
    assert!(matches!(full, Err(PatternError::Full { .. })), "{full:?}");
    assert_eq!(table.snapshot().usage.patterns, 4);
    table.set_pinned(ids[0], false).unwrap();
    assert_eq!(insert(&mut table, &nth_input(6, "a"), 5).evicted, [ids[0]]);
}

#[test]
fn source_over_quota_evicts_its_own_patterns() {
    let mut table = PatternTable::new(limits(6, 3));
    let source_a_ids: Vec<_> =
        (0..2).map(|n| insert(&mut table, &nth_input(n, "a"), 0).pattern.id).collect();
    for number in 10..30 {
        insert(&mut table, &nth_input(number, "b"), 1);
    }
    assert!(source_a_ids.iter().all(|id| table.pattern(*id).is_ok()));
    assert_eq!(table.snapshot().usage.patterns, 5);
    assert_eq!(table.snapshot().source_count, 2);
    for number in 30..40 {
        insert(&mut table, &nth_input(number, "c"), 2);
    }
    assert_eq!(table.snapshot().usage.patterns, 6);
}

#[test]
fn byte_limits_are_enforced() {
    let size = record::pattern_quota_usage_bytes("lesson 0".len(), 32);
    let byte_limits = PatternLimits {
        bytes_max: 3 * size,
        source_bytes_max: 2 * size,
        ..PatternLimits::default()
    };
    let mut table = PatternTable::new(byte_limits);
    for number in 0..5 {
        insert(&mut table, &nth_input(number, "a"), 0);
    }
    assert_eq!(table.snapshot().usage, PatternCountAndSize { patterns: 2, bytes: 2 * size });
    for number in 5..9 {
        insert(&mut table, &nth_input(number, "b"), 0);
    }
    assert_eq!(table.snapshot().usage, PatternCountAndSize { patterns: 3, bytes: 3 * size });
    let large = pattern_input(&"x".repeat(3000), &[], "c", &[1.0; 32]);
    let result = table.insert_or_merge(&large, 0);
    assert!(matches!(result, Err(PatternError::TooLarge { .. })), "{result:?}");
    assert_eq!(table.snapshot().usage.patterns, 3, "nothing is evicted for a rejected pattern");
}

#[test]
fn large_batch_evicts_one_pattern_per_insert() {
    let mut table = PatternTable::new(limits(300, 300));
    for number in 0..1000 {
        let report = insert(&mut table, &nth_input(number, "a"), number as i64);
        assert_eq!(report.evicted.len(), usize::from(number >= 300), "{number}");
    }
    assert_eq!(table.snapshot().usage.patterns, 300);
    // With equal usage the oldest were evicted.
    let oldest = table.snapshot().patterns().map(|pattern| pattern.sequence).min();
    assert_eq!(oldest, Some(701));
}

#[test]
fn embedder_count_is_limited_and_empty_indexes_are_reused() {
    let mut table = PatternTable::new(PatternLimits::default());
    let with_dimension = |dimension: usize| pattern_input("x", &[], "a", &vec![1.0; dimension]);
    let ids: Vec<_> = (1..=EMBEDDERS_MAX)
        .map(|it| insert(&mut table, &with_dimension(it), 0).pattern.id)
        .collect();
    let result = table.insert_or_merge(&with_dimension(100), 0);
    assert_eq!(result, Err(PatternError::TooManyEmbedders { max: EMBEDDERS_MAX }));
    table.remove(ids[3]).unwrap();
    assert_eq!(insert(&mut table, &with_dimension(100), 0).outcome, PatternSubmitOutcome::New);
}

#[derive(Clone, Debug)]
enum Step {
    Learn(usize, usize),
    Feedback(usize, bool),
    Use(usize),
    Pin(usize, bool),
    Forget(usize),
    Commit,
    Rollback,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (0_usize..40, 0_usize..3).prop_map(|(number, source)| Step::Learn(number, source)),
        2 => (0_usize..40, any::<bool>()).prop_map(|(index, it)| Step::Feedback(index, it)),
        1 => (0_usize..40).prop_map(Step::Use),
        1 => (0_usize..40, any::<bool>()).prop_map(|(index, it)| Step::Pin(index, it)),
        3 => (0_usize..40).prop_map(Step::Forget),
        2 => Just(Step::Commit),
        2 => Just(Step::Rollback),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]
    #[test]
    fn rollback_restores_state_and_committed_writes_match_memory(
        steps in proptest::collection::vec(step(), 1..120)
    ) {
        let mut table = PatternTable::new(limits(12, 7));
        let mut committed = dump(&table);
        let mut disk: HashMap<PatternId, (Arc<Pattern>, Arc<[f32]>)> = HashMap::new();
        for (now_ms, step) in (0..).zip(steps) {
            let id_at = |index: usize| table.snapshot().patterns().nth(index).map(|pattern| pattern.id);
            match step {
                Step::Learn(number, source) => {
                    let source = PatternSubmitterName::new(["a", "b", "c"][source]).unwrap();
                    let _ = table.insert_or_merge(&nth_input(number, source.as_str()), now_ms);
                }
                Step::Feedback(index, is_positive) => if let Some(id) = id_at(index) {
                    table.apply_feedback(id, &PatternFeedback::unsigned(is_positive), now_ms).unwrap();
                },
                Step::Use(index) => table.record_uses(id_at(index).map(|id| (id, 1, now_ms))),
                Step::Pin(index, is_pinned) => if let Some(id) = id_at(index) {
                    table.set_pinned(id, is_pinned).unwrap();
                },
                Step::Forget(index) => if let Some(id) = id_at(index) {
                    table.remove(id).unwrap();
                    prop_assert!(table.pattern(id).is_err());
                },
                Step::Commit => {
                    let (rows, revision) = table.take_pending_writes();
                    for row in rows {
                        match row {
                            PendingPatternWrite::Add { pattern, unit_vector, .. } => {
                                disk.insert(pattern.id, (pattern, unit_vector));
                            }
                            PendingPatternWrite::Update(pattern) => {
                                let id = pattern.id;
                                disk.get_mut(&id).unwrap().0 = pattern;
                            }
                            PendingPatternWrite::Remove(pattern) => _ = disk.remove(&pattern.id),
                        }
                    }
                    table.commit(revision);
                    committed = dump(&table);
                    let mut reloaded = PatternTable::new(limits(12, 7));
                    for (pattern, unit) in disk.values() {
                        reloaded.load_persisted_pattern((**pattern).clone(), unit).unwrap();
                    }
                    prop_assert_eq!(dump(&reloaded), committed.clone(), "state after reloading from disk");
                }
                Step::Rollback => {
                    table.rollback();
                    prop_assert_eq!(dump(&table), committed.clone());
                }
            }
            prop_assert!(table.snapshot().usage.patterns <= 12);
            let count = table.snapshot().patterns().count() as u64;
            prop_assert_eq!(count, table.snapshot().usage.patterns);
        }
    }
}
