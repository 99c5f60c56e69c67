use bizra_proof::identity::NodeKey;
use proptest::prelude::*;

use super::*;
use crate::federation::ProposalId;

pub(crate) fn embedder(dimension: usize) -> EmbedderId {
    EmbedderId { name: "test".to_owned(), version: 1, dimension }
}

pub(crate) fn test_embedding(components: &[f64]) -> PatternEmbedding {
    PatternEmbedding::new(embedder(components.len()), components).unwrap()
}

pub(crate) fn pattern_input(
    content: &str,
    tags: &[&str],
    source: &str,
    components: &[f64],
) -> StorePatternInput {
    let tags = PatternTags::new(tags.iter().map(|&tag| tag.to_owned()).collect()).unwrap();
    let source = PatternSubmitterName::new(source).unwrap();
    StorePatternInput::new(content, tags, source, Some(test_embedding(components))).unwrap()
}

/// A pattern with every field populated.
pub(crate) fn sample_pattern() -> Pattern {
    let key = *NodeKey::from_secret(&[3; 32]).public_key();
    Pattern {
        id: PatternId([1; 16]),
        sequence: 7,
        document: None,
        embedder: Arc::new(embedder(3)),
        tags: PatternTags::new(vec!["b".into(), "\u{6f22}".into(), "a".into()]).unwrap(),
        source: PatternSubmitterName::new("node:1").unwrap(),
        content_bytes: 12,
        learned_at_ms: 1_767_225_600_123,
        used_at_ms: 1_767_225_600_124,
        uses: 3,
        submitter_count: 2,
        confidence: Confidence::from_millionths(950_001),
        positives: 9,
        negatives: 1,
        signers: vec![PerSignerFeedbackSummary {
            key,
            last_sequence: 5,
            is_last_positive: true,
            positives: 4,
        }],
        is_pinned: true,
        elevation: Some(PatternConsensusAcceptance {
            proposal: ProposalId([9; 32]),
            height: 4,
            validators: 1,
            at_ms: 1_767_225_600_125,
        }),
        pending_proposal: Some(ProposalId([8; 32])),
        submissions: vec![PatternSubmissionId([2; 16]), PatternSubmissionId([3; 16])],
    }
}

#[test]
fn id_depends_on_content_tags_and_embedder_but_not_source() {
    let ids = |input: &StorePatternInput, embedder: &EmbedderId| {
        input.pattern_and_submission_ids(embedder).unwrap()
    };
    let first = pattern_input("a", &["x", "y"], "one", &[1.0, 0.0]);
    let base = ids(&first, &embedder(2));
    assert_eq!(base, ids(&pattern_input("a", &["y", "x", "x"], "one", &[0.0, 1.0]), &embedder(2)));
    let other_source = ids(&pattern_input("a", &["x", "y"], "two", &[1.0, 0.0]), &embedder(2));
    assert_eq!(other_source.0, base.0);
    assert_ne!(other_source.1, base.1, "the submission id depends on the source");
    for other in [
        ids(&pattern_input("b", &["x", "y"], "one", &[1.0, 0.0]), &embedder(2)),
        ids(&pattern_input("a", &["x"], "one", &[1.0, 0.0]), &embedder(2)),
        ids(&first, &embedder(3)),
        ids(&first, &EmbedderId { version: 2, ..embedder(2) }),
        ids(&first, &EmbedderId { name: "other".into(), ..embedder(2) }),
    ] {
        assert_ne!(other.0, base.0);
    }
    let text = base.0.to_string();
    assert_eq!(text.len(), 36);
    assert_eq!(PatternId::from_text(&text), Some(base.0));
    for text in ["", "pat_", "pat_x", &text[4..], &text.to_uppercase(), "pat_\u{e9}"] {
        assert_eq!(PatternId::from_text(text), None, "{text}");
    }
}

#[test]
fn content_tags_and_source_are_validated() {
    let source = || PatternSubmitterName::new("s").unwrap();
    let with_content_len =
        |len| StorePatternInput::new(&"x".repeat(len), PatternTags::default(), source(), None);
    assert_eq!(with_content_len(0).unwrap_err(), PatternError::ContentSize { found: 0 });
    assert!(with_content_len(1).is_ok() && with_content_len(CONTENT_BYTES_MAX).is_ok());
    let blank = StorePatternInput::new(" \n\t ", PatternTags::default(), source(), None);
    assert_eq!(blank.unwrap_err(), PatternError::ContentSize { found: 0 });
    let found = CONTENT_BYTES_MAX + 1;
    assert_eq!(with_content_len(found).unwrap_err(), PatternError::ContentSize { found });

    let tags = |tags: Vec<String>| PatternTags::new(tags).map(drop);
    assert_eq!(tags(vec!["a".into(); TAGS_MAX]), Ok(()));
    assert_eq!(tags(vec!["a".into(); 17]), Err(PatternError::TooManyTags { found: 17 }));
    assert_eq!(tags(vec!["\u{6f22}".repeat(TAG_CHARS_MAX)]), Ok(()));
    for tag in ["", "a\nb", &"x".repeat(TAG_CHARS_MAX + 1), "\u{7f}"] {
        assert_eq!(tags(vec![tag.to_owned()]), Err(PatternError::InvalidTag), "{tag:?}");
    }
    for name in ["a", "node:1.b-c_d", &"x".repeat(SOURCE_CHARS_MAX)] {
        assert!(PatternSubmitterName::new(name).is_ok(), "{name}");
    }
    for name in ["", "a b", "a/b", "\u{e9}", &"x".repeat(SOURCE_CHARS_MAX + 1)] {
        assert_eq!(PatternSubmitterName::new(name), Err(PatternError::InvalidSource), "{name}");
    }
}

#[test]
fn embedding_is_validated_and_normalized() {
    let new =
        |dimension, components: &[f64]| PatternEmbedding::new(embedder(dimension), components);
    let embedding = new(2, &[3.0, -4.0]).unwrap();
    assert_eq!(embedding.unit_vector()[..], [0.6, -0.8]);
    let wrong = PatternError::DimensionMismatch { found: 2, expected: 3 };
    assert_eq!(new(3, &[1.0, 2.0]), Err(wrong));
    assert_eq!(new(2, &[1.0, f64::NAN]), Err(PatternError::NotFinite { at: 1 }));
    assert_eq!(new(2, &[f64::INFINITY, 1.0]), Err(PatternError::NotFinite { at: 0 }));
    assert_eq!(new(2, &[0.0, -0.0]), Err(PatternError::ZeroVector));
    assert_eq!(new(0, &[]), Err(PatternError::InvalidEmbedder));
    assert_eq!(new(4097, &vec![1.0; 4097]), Err(PatternError::InvalidEmbedder));
    for name in ["", "a\u{0}", &"x".repeat(EMBEDDER_CHARS_MAX + 1)] {
        let embedder = EmbedderId { name: name.to_owned(), ..embedder(1) };
        assert_eq!(
            PatternEmbedding::new(embedder, &[1.0]),
            Err(PatternError::InvalidEmbedder),
            "{name:?}"
        );
    }
    // Normalization works at any magnitude.
    for size in [f64::MAX, f64::MIN_POSITIVE, 5e-324] {
        assert_eq!(new(2, &[size, 0.0]).unwrap().unit_vector()[..], [1.0, 0.0]);
    }
}

#[test]
fn pattern_round_trips_and_truncated_bytes_are_rejected() {
    let pattern = sample_pattern();
    let bytes = pattern.to_bytes().unwrap();
    assert_eq!(Pattern::from_bytes(&bytes), Ok(pattern));
    for len in 0..bytes.len() {
        assert!(Pattern::from_bytes(&bytes[..len]).is_err(), "{len}");
    }
    assert!(Pattern::from_bytes(b"{}").is_err());
}

#[test]
fn eligibility_needs_high_confidence_and_nine_upvotes_from_three_keys() {
    let signers = |positives: &[u64]| {
        let key = |index| *NodeKey::from_secret(&[index; 32]).public_key();
        let signer = |(index, &positives)| PerSignerFeedbackSummary {
            key: key(u8::try_from(index).unwrap() + 1),
            last_sequence: 1,
            is_last_positive: true,
            positives,
        };
        positives.iter().enumerate().map(signer).collect::<Vec<_>>()
    };
    let base =
        Pattern { elevation: None, pending_proposal: None, used_at_ms: 0, ..sample_pattern() };
    let is_eligible = |confidence: u32, positives: &[u64]| {
        let confidence = Confidence::from_millionths(confidence);
        let pattern = Pattern { confidence, signers: signers(positives), ..base.clone() };
        pattern.check_eligible_for_proposal(0).is_ok()
    };
    assert!(is_eligible(950_000, &[3, 3, 3]) && is_eligible(1_000_000, &[7, 1, 1, 0]));
    assert!(!is_eligible(949_999, &[3, 3, 3]), "confidence is too low");
    assert!(!is_eligible(950_000, &[3, 3, 2]), "only eight upvotes");
    assert!(!is_eligible(950_000, &[8, 8]), "only two signers");
    assert!(!is_eligible(950_000, &[9, 0, 0]), "signers without upvotes do not count");
    // Decay takes the confidence below the threshold.
    let confidence = Confidence::from_millionths(950_000);
    let pattern = Pattern { confidence, signers: signers(&[3, 3, 3]), ..base.clone() };
    assert!(pattern.check_eligible_for_proposal(86_400_000).is_err());
}

proptest! {
    #[test]
    fn from_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
        let _ = Pattern::from_bytes(&bytes);
    }

    #[test]
    fn corrupted_byte_never_yields_confidence_above_one(index in 0_usize..400, byte: u8) {
        let mut bytes = sample_pattern().to_bytes().unwrap();
        let len = bytes.len();
        bytes[index % len] = byte;
        if let Ok(parsed) = Pattern::from_bytes(&bytes) {
            prop_assert!(parsed.confidence.value() <= 1.0);
        }
    }

    #[test]
    fn normalization_is_idempotent(text in any::<String>()) {
        let normalized = normalize_unicode_and_line_ends(&text);
        prop_assert_eq!(&normalize_unicode_and_line_ends(&normalized), &normalized);
        prop_assert_eq!(normalize_unicode_and_line_ends(&text.replace('\n', " \r\n")), normalized);
    }

    #[test]
    fn embedding_has_unit_norm(components in proptest::collection::vec(-1e300..1e300_f64, 1..64)) {
        if let Ok(embedding) = PatternEmbedding::new(embedder(components.len()), &components) {
            let norm_squared: f64 = embedding.unit_vector().iter().map(|it| f64::from(*it).powi(2)).sum();
            prop_assert!((norm_squared - 1.0).abs() < 1e-5);
        }
    }
}
