//! Tests of the conditions that affect consensus: the constitution, keys, limits, disk and clock.

use std::sync::atomic::AtomicI64;

use bizra_gates::constitution::DEFAULT_TOML;

use super::*;

#[tokio::test]
async fn an_unsatisfiable_vote_rule_rejects_proposals() {
    let toml = DEFAULT_TOML.replace("version = \"1.0.0\"", "version = \"1.1.0\"").replace(
        "comparator = \">\"\nthreshold = 0.6666666666666666",
        "comparator = \">\"\nthreshold = 1.0",
    );
    let constitution = Constitution::parse("odd", &toml).unwrap();
    let node = start_node(FederationSetup { constitution, ..FederationSetup::default() }).await;
    let record = node.propose(&proposal(1)).await.unwrap();
    let ProposalOutcome::Rejected { code, .. } = &record.outcome else { panic!("{record:?}") };
    assert_eq!((code.as_str(), node.decisions().await.height), ("BFT_001", 0));
}

#[tokio::test]
async fn a_new_key_votes_once_it_is_active() {
    let node = start_node(FederationSetup::default()).await;
    let first = node.propose(&proposal(1)).await.unwrap();
    let new_identity = node.identity.generate(test_deadline(), None, true).await.unwrap().unwrap();
    let second = node.propose(&proposal(2)).await.unwrap();
    assert_eq!(second.validators()[0], new_identity.public_key);
    assert_eq!((first.verify(), second.verify()), (Ok(()), Ok(())));
    assert_ne!(first.validators()[0], new_identity.public_key);
}

#[tokio::test]
async fn limits_are_enforced_and_reported() {
    let retention = ProposalRetentionLimits { total_max: 2, ..ProposalRetentionLimits::default() };
    let small =
        start_node(FederationSetup { limits: retention, ..FederationSetup::default() }).await;
    for number in 1..=4 {
        assert_eq!(small.propose(&proposal(number)).await.unwrap().commit_height(), Some(number));
    }
    let heights: Vec<_> = small.list().await.iter().map(RecordedProposal::commit_height).collect();
    assert_eq!(heights, [Some(4), Some(3)]);

    let full =
        start_node(FederationSetup { free_bytes_min: u64::MAX, ..FederationSetup::default() })
            .await;
    let result = full.propose(&proposal(1)).await;
    assert!(matches!(result, Err(ConsensusError::DiskFull(_))), "{result:?}");
    assert!(full.metrics().contains("consensus_proposals_total{outcome=\"failed\"} 1"));
    assert_eq!(full.find(&proposal(1)).await, None);
}

#[tokio::test]
async fn nothing_is_acknowledged_when_the_store_cannot_write() {
    let node = start_node(FederationSetup::default()).await;
    let first = node.propose(&proposal(1)).await.unwrap();
    node.store.stop_writing();
    let result = node.propose(&proposal(2)).await;
    assert!(matches!(result, Err(ConsensusError::Unavailable(_))), "{result:?}");
    // Existing decisions are still returned.
    assert_eq!(node.propose(&proposal(1)).await.unwrap(), first);
}

#[tokio::test]
async fn heights_increase_when_the_clock_stalls_or_goes_backwards() {
    static CLOCK: AtomicI64 = AtomicI64::new(NOW_MS);
    let node = start_node(FederationSetup {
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
