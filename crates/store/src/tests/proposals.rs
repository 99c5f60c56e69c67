//! Proposal and decision tests: gapless numbering and bounds, despite disk faults.

use bizra_domain::consensus::ConsensusStats;
use bizra_domain::federation::{
    PatternProposal, ProposalDraft, ProposalOutcome, ProposalPageRequest, ProposalRetentionLimits,
    RecordedProposal,
};
use bizra_fixtures::{expired_proposal_record, mark_proposal_committed, sample_proposal_draft};

use super::super::*;
use super::disk::SimulatedDisk;

const ALL: ProposalPageRequest = ProposalPageRequest { limit: 100, after: None };

/// Builds an undecided proposal with this number and source.
fn record(number: u32, source: u8) -> RecordedProposal {
    let draft = ProposalDraft {
        pattern_id: format!("pat_{number}"),
        source_node: format!("{source:02x}").repeat(16),
        ..sample_proposal_draft()
    };
    expired_proposal_record(PatternProposal::new(draft).unwrap())
}

fn retention_limits(total_max: u64, per_source_max: u64) -> ProposalRetentionLimits {
    ProposalRetentionLimits { total_max, per_source_max }
}

async fn commit(store: &Store, record: &RecordedProposal, limits: ProposalRetentionLimits) -> u64 {
    let height = store.consensus_decision_counts().unwrap().height + 1;
    let record = mark_proposal_committed(record.clone(), height);
    assert_eq!(store.save_proposal(&record, limits).await, Ok(SaveProposalOutcome::New));
    height
}

fn stored_pattern_ids(store: &Store) -> Vec<String> {
    let all = store.proposals(&ALL).unwrap();
    all.iter().map(|record| record.proposal.pattern_id().to_owned()).collect()
}

#[tokio::test]
async fn proposal_is_stored_once_and_heights_are_consecutive() {
    let store = SimulatedDisk::default().open();
    let (first, limits) = (record(1, 1), ProposalRetentionLimits::default());
    assert_eq!(store.consensus_decision_counts(), Ok(ConsensusStats::default()));
    assert_eq!(store.find_proposal(first.id()), Ok(None));
    assert_eq!(store.proposals(&ALL), Ok(Vec::new()));
    // Neither a gap nor a repeat.
    for height in [2, 3] {
        let wrong =
            store.save_proposal(&mark_proposal_committed(first.clone(), height), limits).await;
        assert_eq!(wrong, Ok(SaveProposalOutcome::Conflict(0)));
    }
    assert_eq!(store.find_proposal(first.id()), Ok(None));
    let committed = mark_proposal_committed(first.clone(), 1);
    assert_eq!(store.save_proposal(&committed, limits).await, Ok(SaveProposalOutcome::New));
    for other in [&committed, &first, &mark_proposal_committed(first.clone(), 2)] {
        let retry = store.save_proposal(other, limits).await;
        assert_eq!(retry, Ok(SaveProposalOutcome::Existing(Box::new(committed.clone()))));
    }
    assert_eq!(store.find_proposal(first.id()), Ok(Some(committed)));
    assert_eq!(store.consensus_decision_counts(), Ok(ConsensusStats { height: 1, patterns: 1 }));
    let repeated = store.save_proposal(&mark_proposal_committed(record(2, 1), 1), limits).await;
    assert_eq!(repeated, Ok(SaveProposalOutcome::Conflict(1)));
    // A rejected proposal takes no height.
    let rejection = ProposalOutcome::Rejected { code: "x".into(), reason: "y".into() };
    let rejected = RecordedProposal { outcome: rejection, ..record(2, 1) };
    assert_eq!(store.save_proposal(&rejected, limits).await, Ok(SaveProposalOutcome::New));
    assert_eq!(store.consensus_decision_counts(), Ok(ConsensusStats { height: 1, patterns: 1 }));
}

#[tokio::test]
async fn oldest_proposals_are_evicted_and_heights_keep_increasing() {
    let store = SimulatedDisk::default().open();
    let limits = retention_limits(3, 3);
    for number in 1..=5 {
        assert_eq!(commit(&store, &record(number, 1), limits).await, u64::from(number));
    }
    assert_eq!(stored_pattern_ids(&store), ["pat_5", "pat_4", "pat_3"]);
    assert_eq!(store.consensus_decision_counts(), Ok(ConsensusStats { height: 5, patterns: 3 }));
    // An evicted proposal that is submitted again counts as new and gets a new height.
    assert_eq!(commit(&store, &record(1, 1), limits).await, 6);
    assert_eq!(stored_pattern_ids(&store), ["pat_1", "pat_5", "pat_4"]);
}

#[tokio::test]
async fn per_source_limit_evicts_only_that_sources_proposals() {
    let store = SimulatedDisk::default().open();
    let limits = retention_limits(100, 2);
    commit(&store, &record(1, 1), limits).await;
    for number in 2..=9 {
        commit(&store, &record(number, 2), limits).await;
    }
    assert_eq!(stored_pattern_ids(&store), ["pat_9", "pat_8", "pat_1"]);
    for number in 10..=11 {
        commit(&store, &record(number, 1), limits).await;
    }
    assert_eq!(stored_pattern_ids(&store), ["pat_11", "pat_10", "pat_9", "pat_8"]);
}

#[tokio::test]
async fn proposals_are_paginated() {
    let store = SimulatedDisk::default().open();
    for number in 0..5 {
        commit(&store, &record(number, 1), ProposalRetentionLimits::default()).await;
    }
    let all = store.proposals(&ALL).unwrap();
    let mut paged = Vec::new();
    let mut after = None;
    loop {
        let page = store.proposals(&ProposalPageRequest { limit: 2, after }).unwrap();
        after = page.last().map(RecordedProposal::id);
        paged.extend(page);
        if after.is_none() {
            break;
        }
    }
    assert_eq!(paged, all);
    assert_eq!(all.len(), 5);
    let unknown = ProposalPageRequest { limit: 2, after: Some(record(9, 9).id()) };
    assert_eq!(store.proposals(&unknown), Ok(Vec::new()));
}

#[tokio::test]
async fn pattern_is_counted_once_while_a_decision_on_it_is_stored() {
    let store = SimulatedDisk::default().open();
    let limits = retention_limits(2, 2);
    let record_with_confidence = |confidence| {
        let draft =
            ProposalDraft { confidence, source_node: "01".repeat(16), ..sample_proposal_draft() };
        expired_proposal_record(PatternProposal::new(draft).unwrap())
    };
    commit(&store, &record_with_confidence(0.96), limits).await;
    commit(&store, &record_with_confidence(0.97), limits).await;
    assert_eq!(store.consensus_decision_counts().unwrap().patterns, 1);
    commit(&store, &record(1, 1), limits).await;
    assert_eq!(
        store.consensus_decision_counts().unwrap().patterns,
        2,
        "the later decision is still stored"
    );
    commit(&store, &record(2, 1), limits).await;
    assert_eq!(
        store.consensus_decision_counts().unwrap().patterns,
        2,
        "the pattern is evicted with its last decision"
    );
}

#[tokio::test]
async fn decision_is_atomic_across_power_failure() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    let mut crash_count = 0;
    for number in 1..=8 {
        let height = u64::from(number);
        let committed = mark_proposal_committed(record(number, 1), height);
        disk.record_crash_images(true);
        store.save_proposal(&committed, ProposalRetentionLimits::default()).await.unwrap();
        disk.record_crash_images(false);
        for crash_image in disk.take_crash_images() {
            let recovered = crash_image.open();
            let found = recovered.find_proposal(committed.id()).unwrap();
            let last_height = recovered.consensus_decision_counts().unwrap().height;
            assert_eq!(last_height, if found.is_some() { height } else { height - 1 });
            assert!(found.is_none_or(|found| found == committed));
            // A retry after recovery decides the same height exactly once.
            let retry = recovered
                .save_proposal(&committed, ProposalRetentionLimits::default())
                .await
                .unwrap();
            assert_eq!(retry == SaveProposalOutcome::New, last_height == height - 1);
            assert_eq!(recovered.consensus_decision_counts().unwrap().height, height);
            crash_count += 1;
        }
        // Acknowledged writes survive an immediate power failure.
        let recovered = disk.after_power_cut().open();
        assert_eq!(recovered.find_proposal(committed.id()), Ok(Some(committed)));
    }
    assert!(crash_count >= 8, "{crash_count}");
}

#[tokio::test]
async fn low_disk_space_rejects_proposals() {
    let disk = SimulatedDisk::default();
    let store = disk.open_with_free_bytes_min(1000);
    disk.set_free_bytes(10);
    let result = store
        .save_proposal(
            &mark_proposal_committed(record(1, 1), 1),
            ProposalRetentionLimits::default(),
        )
        .await;
    assert!(matches!(result, Err(StoreError::DiskFull { .. })), "{result:?}");
    assert_eq!(store.consensus_decision_counts(), Ok(ConsensusStats::default()));
}

#[tokio::test]
async fn corrupt_proposal_is_a_read_error() {
    let disk = SimulatedDisk::default();
    let first = record(1, 1);
    disk.open().save_proposal(&first, ProposalRetentionLimits::default()).await.unwrap();
    let db = Database::builder().create_with_backend(disk.clone()).unwrap();
    type RawProposalRow = (u64, &'static [u8; 16], &'static [u8]);
    let table: redb::TableDefinition<'_, &[u8; 32], RawProposalRow> =
        redb::TableDefinition::new("proposals");
    let txn = db.begin_write().unwrap();
    txn.open_table(table).unwrap().insert(&first.id().0, (1, &[1; 16], &b"{}"[..])).unwrap();
    txn.commit().unwrap();
    drop(db);
    let found = disk.open().find_proposal(first.id());
    assert!(
        matches!(&found, Err(StoreError::Read(reason)) if reason.contains("damaged")),
        "{found:?}"
    );
}
