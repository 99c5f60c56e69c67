//! Tests of the conditions that affect consensus: the constitution, keys, limits, disk and clock.

use std::sync::atomic::AtomicI64;

use bizra_gates::constitution::DEFAULT_TOML;

use super::*;

#[tokio::test]
async fn an_unsatisfiable_vote_rule_rejects_proposals() {
    let odd = DEFAULT_TOML.replace("version = \"1.0.0\"", "version = \"1.1.0\"").replace(
        "comparator = \">\"\nthreshold = 0.6666666666666666",
        "comparator = \">\"\nthreshold = 1.0",
    );
    let constitution = Constitution::parse("odd", &odd).unwrap();
    let node = node(FederationSetup { constitution, ..FederationSetup::default() }).await;
    let record = node.propose(&proposal(1)).await.unwrap();
    let ProposalOutcome::Rejected { code, .. } = &record.outcome else { panic!("{record:?}") };
    assert_eq!((code.as_str(), node.decisions().await.height), ("BFT_001", 0));
}

#[tokio::test]
async fn a_new_key_votes_once_it_is_active() {
    let node = node(FederationSetup::default()).await;
    let first = node.propose(&proposal(1)).await.unwrap();
    let new = node.identity.generate(soon(), None, true).await.unwrap().unwrap();
    let second = node.propose(&proposal(2)).await.unwrap();
    assert_eq!(second.validators()[0], new.public_key);
    assert_eq!((first.verify(), second.verify()), (Ok(()), Ok(())));
    assert_ne!(first.validators()[0], new.public_key);
}

#[tokio::test]
async fn limits_are_enforced_and_reported() {
    let two = ProposalRetentionLimits { total_max: 2, ..ProposalRetentionLimits::default() };
    let small = node(FederationSetup { bounds: two, ..FederationSetup::default() }).await;
    for number in 1..=4 {
        assert_eq!(small.propose(&proposal(number)).await.unwrap().commit_height(), Some(number));
    }
    let heights: Vec<_> = small.list().await.iter().map(RecordedProposal::commit_height).collect();
    assert_eq!(heights, [Some(4), Some(3)]);

    let full =
        node(FederationSetup { free_bytes_min: u64::MAX, ..FederationSetup::default() }).await;
    let refused = full.propose(&proposal(1)).await;
    assert!(matches!(refused, Err(ConsensusError::DiskFull(_))), "{refused:?}");
    assert!(full.metrics().contains("consensus_proposals_total{outcome=\"failed\"} 1"));
    assert_eq!(full.find(&proposal(1)).await, None);
}

#[tokio::test]
async fn nothing_is_acknowledged_when_the_store_cannot_write() {
    let node = node(FederationSetup::default()).await;
    let first = node.propose(&proposal(1)).await.unwrap();
    node.store.stop_writing();
    let refused = node.propose(&proposal(2)).await;
    assert!(matches!(refused, Err(ConsensusError::Unavailable(_))), "{refused:?}");
    // Existing decisions are still returned.
    assert_eq!(node.propose(&proposal(1)).await.unwrap(), first);
}

#[tokio::test]
async fn a_clock_that_stands_still_or_goes_back_changes_no_height() {
    static CLOCK: AtomicI64 = AtomicI64::new(NOW_MS);
    let node = node(FederationSetup {
        now_ms: || CLOCK.load(Ordering::SeqCst),
        ..FederationSetup::default()
    })
    .await;
    for (number, now_ms) in [(1, NOW_MS), (2, NOW_MS), (3, NOW_MS - 3_600_000), (4, 0)] {
        CLOCK.store(now_ms, Ordering::SeqCst);
        let record = node.propose(&proposal(number)).await.unwrap();
        assert_eq!(record.commit_height(), Some(number));
        record.verify().unwrap();
    }
}
