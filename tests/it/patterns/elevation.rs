//! Tests of pattern elevation: the required evidence, the consensus decision, and crashes in between.

use bizra_domain::federation::ProposalOutcome;
use bizra_domain::pattern::feedback::{PatternFeedback, feedback_signing_bytes};
use bizra_domain::pattern::snapshot::RecallFilter;
use bizra_domain::pattern::{PatternError, PatternId};
use bizra_omega::actors::{consensus, pattern_memory};
use bizra_omega::messages::event::{Event, EventOrLag, PatternEvent, Topic};
use bizra_omega::messages::pattern_memory::{PatternEndorsementOutcome, PatternMemoryError};
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_proof::identity::{NodeKey, SignaturePurpose};

use crate::patterns::fixture::{PatternFixture, PatternSetup, pattern_draft, pattern_fixture};
use crate::support::{inject_fault, test_deadline};

fn signed_feedback(id: PatternId, key: u8, number: u64) -> PatternFeedback {
    let key = NodeKey::from_secret(&[key; 32]);
    let signed =
        key.sign(SignaturePurpose::Feedback, &feedback_signing_bytes(id, true, number).unwrap());
    PatternFeedback::verify_signed(id, true, number, *key.public_key(), &signed.signature).unwrap()
}

async fn create_candidate(fixture: &PatternFixture, content: &str) -> PatternId {
    let id = fixture.learn_one(pattern_draft(content, &[], "a")).await.pattern.id;
    for number in 1..=3 {
        for key in 1..=3 {
            fixture.feedback(id, signed_feedback(id, key, number)).await.unwrap();
        }
    }
    id
}

#[tokio::test]
async fn candidate_is_elevated_by_a_decision_recorded_as_solo() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let mut events = fixture.settings.events.subscribe(Topic::Patterns);
    let id = create_candidate(&fixture, "Ask before you act.").await;
    let PatternEndorsementOutcome { pattern, record } = fixture.elevate(id).await.unwrap();
    let record = record.unwrap();
    assert_eq!(record.status(), "committed");
    assert_eq!((record.verify(), record.federation_mode().as_str()), (Ok(()), "solo"));
    assert_eq!(record.proposal.pattern_id(), id.to_string());
    assert_eq!(record.to_json()["proposal"]["content"], "Ask before you act.");
    let elevation = pattern.elevation.unwrap();
    assert_eq!((elevation.proposal, elevation.height), (record.id(), 1));
    assert_eq!((elevation.validators, elevation.consensus_mode()), (1, "solo"));
    // A repeated request returns the same decision.
    let again = fixture.elevate(id).await.unwrap();
    assert_eq!((again.pattern.elevation, again.record), (Some(elevation), Some(record)));
    let filter = RecallFilter { is_elevated: Some(true), ..RecallFilter::default() };
    assert_eq!(fixture.recall_by_text("Ask before you act.", filter).await.len(), 1);
    assert_eq!(fixture.stats().await.elevated, 1);
    let event = loop {
        let Some(EventOrLag::Event(next)) = events.next().await else {
            panic!("expected an event")
        };
        if let Event::Pattern(event @ PatternEvent::Elevated { .. }) = next.event {
            break event;
        }
    };
    let proposal_id = elevation.proposal.to_string();
    let expected =
        PatternEvent::Elevated { id: id.to_string(), proposal_id, height: 1, mode: "solo" };
    assert_eq!(event, expected);
    assert!(fixture.metrics().contains("bizra_pattern_elevated_total 1"));
}

#[tokio::test]
async fn elevation_needs_nine_signed_feedbacks_from_three_signers() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let id = fixture.learn_one(pattern_draft("Ask before you act.", &[], "a")).await.pattern.id;
    for _ in 0..20 {
        fixture.feedback(id, PatternFeedback::unsigned(true)).await.unwrap();
    }
    let assert_not_candidate = |result: Result<PatternEndorsementOutcome, PatternMemoryError>| {
        let is_not_candidate =
            matches!(result, Err(PatternMemoryError::Pattern(PatternError::NotEligible { .. })));
        assert!(is_not_candidate, "{result:?}");
    };
    assert_not_candidate(fixture.elevate(id).await);
    // Repeated feedback from the same signers does not count again.
    for _ in 0..9 {
        for key in 1..=3 {
            fixture.feedback(id, signed_feedback(id, key, 1)).await.unwrap();
        }
    }
    assert_not_candidate(fixture.elevate(id).await);
    for number in 2..=10 {
        fixture.feedback(id, signed_feedback(id, 1, number)).await.unwrap();
    }
    let elevated = fixture.elevate(id).await.unwrap();
    assert!(elevated.pattern.elevation.is_some(), "three signers gave more than nine feedbacks");
    let decisions = fixture.consensus.decisions(test_deadline());
    assert_eq!(decisions.await.unwrap().unwrap().height, 1);
}

#[tokio::test]
async fn a_pattern_that_fails_the_gates_is_not_elevated() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let id = create_candidate(&fixture, "The key is AKIAQX7C5WTRB3DKM2LF.").await;
    let elevated = fixture.elevate(id).await.unwrap();
    let record = elevated.record.unwrap();
    assert!(matches!(record.outcome, ProposalOutcome::Rejected { .. }), "{record:?}");
    assert_eq!((elevated.pattern.elevation, elevated.pattern.pending_proposal), (None, None));
    assert_eq!(fixture.stats().await.elevated, 0);
}

#[tokio::test]
async fn overlong_content_cannot_be_proposed() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let id = create_candidate(&fixture, &"word ".repeat(5000)).await;
    let result = fixture.elevate(id).await;
    assert!(matches!(result, Err(PatternMemoryError::Proposal(_))), "{result:?}");
}

#[tokio::test]
async fn a_decision_made_during_a_crash_is_still_applied() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    for (round, fault) in [InjectableFault::Kill, InjectableFault::Panic, InjectableFault::Error]
        .into_iter()
        .enumerate()
    {
        let id = create_candidate(
            &fixture,
            &format!("Rule {round}: {}", crate::patterns::fixture::distinct_text(round as u64)),
        )
        .await;
        let (elevated, ()) = tokio::join!(fixture.elevate(id), async {
            tokio::task::yield_now().await;
            inject_fault(&fixture.root, pattern_memory::NAME, fault).await;
            inject_fault(&fixture.root, consensus::NAME, fault).await;
        });
        // The pattern is elevated either now, or once the restarted actor has queried the decision.
        drop(elevated);
        let is_elevated = async {
            while fixture.find(id).await.unwrap().pattern.elevation.is_none() {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                // A repeated request yields the same proposal.
                let _ = fixture.elevate(id).await;
            }
        };
        let result = tokio::time::timeout(60 * crate::support::SECOND, is_elevated).await;
        assert!(result.is_ok(), "{fault:?}");
        let found = fixture.find(id).await.unwrap().pattern;
        assert_eq!(
            (found.elevation.unwrap().height, found.pending_proposal),
            (round as u64 + 1, None)
        );
    }
}
