//! Tests of pattern elevation: the required evidence, the consensus decision, and crashes in between.

use bizra_domain::federation::ProposalOutcome;
use bizra_domain::pattern::feedback::{PatternFeedback, feedback_signing_bytes};
use bizra_domain::pattern::view::RecallFilter;
use bizra_domain::pattern::{PatternError, PatternId};
use bizra_omega::actors::{consensus, pattern_memory};
use bizra_omega::messages::event::{Event, EventOrLag, PatternEvent, Topic};
use bizra_omega::messages::pattern_memory::{PatternEndorsementOutcome, PatternMemoryError};
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_proof::identity::{NodeKey, SignaturePurpose};

use crate::patterns::fixture::{PatternFixture, PatternSetup, lesson, pattern_fixture};
use crate::support::{inject_fault, soon};

fn signed(id: PatternId, key: u8, number: u64) -> PatternFeedback {
    let key = NodeKey::from_secret(&[key; 32]);
    let signed =
        key.sign(SignaturePurpose::Feedback, &feedback_signing_bytes(id, true, number).unwrap());
    PatternFeedback::verify_signed(id, true, number, *key.public_key(), &signed.signature).unwrap()
}

async fn candidate(house: &PatternFixture, content: &str) -> PatternId {
    let id = house.learned(lesson(content, &[], "a")).await.pattern.id;
    for number in 1..=3 {
        for key in 1..=3 {
            house.feedback(id, signed(id, key, number)).await.unwrap();
        }
    }
    id
}

#[tokio::test]
async fn a_candidate_is_elevated_by_a_decision_and_the_record_says_the_node_was_alone() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let mut heard = house.settings.events.subscribe(Topic::Patterns);
    let id = candidate(&house, "Ask before you act.").await;
    let PatternEndorsementOutcome { pattern, record } = house.elevate(id).await.unwrap();
    let record = record.unwrap();
    assert_eq!(record.status(), "committed");
    assert_eq!((record.verify(), record.federation_mode().as_str()), (Ok(()), "solo"));
    assert_eq!(record.proposal.pattern_id(), id.to_string());
    assert_eq!(record.to_json()["proposal"]["content"], "Ask before you act.");
    let elevation = pattern.elevation.unwrap();
    assert_eq!((elevation.proposal, elevation.height), (record.id(), 1));
    assert_eq!((elevation.validators, elevation.consensus_mode()), (1, "solo"));
    // A repeated request returns the same decision.
    let again = house.elevate(id).await.unwrap();
    assert_eq!((again.pattern.elevation, again.record), (Some(elevation), Some(record)));
    let only = RecallFilter { is_elevated: Some(true), ..RecallFilter::default() };
    assert_eq!(house.near("Ask before you act.", only).await.len(), 1);
    assert_eq!(house.stats().await.elevated, 1);
    let told = loop {
        let Some(EventOrLag::Event(next)) = heard.next().await else { panic!("nothing") };
        if let Event::Pattern(event @ PatternEvent::Elevated { .. }) = next.event {
            break event;
        }
    };
    let proposal_id = elevation.proposal.to_string();
    let expected =
        PatternEvent::Elevated { id: id.to_string(), proposal_id, height: 1, mode: "solo" };
    assert_eq!(told, expected);
    assert!(house.metrics().contains("bizra_pattern_elevated_total 1"));
}

#[tokio::test]
async fn elevation_needs_nine_signed_feedbacks_from_three_signers() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let id = house.learned(lesson("Ask before you act.", &[], "a")).await.pattern.id;
    for _ in 0..20 {
        house.feedback(id, PatternFeedback::unsigned(true)).await.unwrap();
    }
    let refused = |elevated: Result<PatternEndorsementOutcome, PatternMemoryError>| {
        let is_it =
            matches!(elevated, Err(PatternMemoryError::Pattern(PatternError::NoCandidate { .. })));
        assert!(is_it, "{elevated:?}");
    };
    refused(house.elevate(id).await);
    // Repeated feedback from the same signers does not count again.
    for _ in 0..9 {
        for key in 1..=3 {
            house.feedback(id, signed(id, key, 1)).await.unwrap();
        }
    }
    refused(house.elevate(id).await);
    for number in 2..=10 {
        house.feedback(id, signed(id, 1, number)).await.unwrap();
    }
    let elevated = house.elevate(id).await.unwrap();
    assert!(elevated.pattern.elevation.is_some(), "three keys, more than nine");
    let decisions = house.consensus.decisions(soon());
    assert_eq!(decisions.await.unwrap().unwrap().height, 1);
}

#[tokio::test]
async fn a_pattern_that_fails_the_gates_is_not_elevated() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let id = candidate(&house, "The key is AKIAQX7C5WTRB3DKM2LF.").await;
    let elevated = house.elevate(id).await.unwrap();
    let record = elevated.record.unwrap();
    assert!(matches!(record.outcome, ProposalOutcome::Rejected { .. }), "{record:?}");
    assert_eq!((elevated.pattern.elevation, elevated.pattern.proposed), (None, None));
    assert_eq!(house.stats().await.elevated, 0);
}

#[tokio::test]
async fn overlong_content_cannot_be_proposed() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let id = candidate(&house, &"word ".repeat(5000)).await;
    let refused = house.elevate(id).await;
    assert!(matches!(refused, Err(PatternMemoryError::Proposal(_))), "{refused:?}");
}

#[tokio::test]
async fn a_decision_made_during_a_crash_is_still_applied() {
    let house = pattern_fixture(PatternSetup::default()).await;
    for (turn, fault) in [InjectableFault::Kill, InjectableFault::Panic, InjectableFault::Error]
        .into_iter()
        .enumerate()
    {
        let id = candidate(
            &house,
            &format!("Rule {turn}: {}", crate::patterns::fixture::text(turn as u64)),
        )
        .await;
        let (elevated, ()) = tokio::join!(house.elevate(id), async {
            tokio::task::yield_now().await;
            inject_fault(&house.root, pattern_memory::NAME, fault).await;
            inject_fault(&house.root, consensus::NAME, fault).await;
        });
        // Elevated now, or once the next incarnation has queried the decision.
        drop(elevated);
        let is_elevated = async {
            while house.find(id).await.unwrap().pattern.elevation.is_none() {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
                // A repeated request yields the same proposal.
                let _ = house.elevate(id).await;
            }
        };
        let in_time = tokio::time::timeout(60 * crate::support::SECOND, is_elevated).await;
        assert!(in_time.is_ok(), "{fault:?}");
        let found = house.find(id).await.unwrap().pattern;
        assert_eq!((found.elevation.unwrap().height, found.proposed), (turn as u64 + 1, None));
    }
}
