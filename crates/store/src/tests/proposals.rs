//! Proposal and decision tests: gapless numbering and bounds, despite disk faults.

use bizra_domain::consensus::ConsensusDecisionCounts;
use bizra_domain::federation::{
    PatternProposal, ProposalDraft, ProposalOutcome, ProposalPageRequest, ProposalRetentionLimits,
    RecordedProposal,
};
use bizra_fixtures::{expired_proposal_record, mark_proposal_committed, sample_proposal_draft};

use super::super::*;
use super::disk::Disk;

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

fn bounds(kept_max: u64, per_source_max: u64) -> ProposalRetentionLimits {
    ProposalRetentionLimits { total_max: kept_max, per_source_max }
}

async fn commit(store: &Store, record: &RecordedProposal, bounds: ProposalRetentionLimits) -> u64 {
    let height = store.consensus_decision_counts().unwrap().height + 1;
    let record = mark_proposal_committed(record.clone(), height);
    assert_eq!(store.save_proposal(&record, bounds).await, Ok(SaveProposalOutcome::New));
    height
}

fn patterns(store: &Store) -> Vec<String> {
    let all = store.proposals(&ALL).unwrap();
    all.iter().map(|record| record.proposal.pattern_id().to_owned()).collect()
}

#[tokio::test]
async fn a_proposal_is_kept_once_and_its_height_is_the_next() {
    let store = Disk::default().open();
    let (first, bounds) = (record(1, 1), ProposalRetentionLimits::default());
    assert_eq!(store.consensus_decision_counts(), Ok(ConsensusDecisionCounts::default()));
    assert_eq!(store.find_proposal(first.id()), Ok(None));
    assert_eq!(store.proposals(&ALL), Ok(Vec::new()));
    // Neither a gap nor a repeat.
    for height in [2, 3] {
        let wrong =
            store.save_proposal(&mark_proposal_committed(first.clone(), height), bounds).await;
        assert_eq!(wrong, Ok(SaveProposalOutcome::Conflict(0)));
    }
    assert_eq!(store.find_proposal(first.id()), Ok(None));
    let done = mark_proposal_committed(first.clone(), 1);
    assert_eq!(store.save_proposal(&done, bounds).await, Ok(SaveProposalOutcome::New));
    for other in [&done, &first, &mark_proposal_committed(first.clone(), 2)] {
        let again = store.save_proposal(other, bounds).await;
        assert_eq!(again, Ok(SaveProposalOutcome::Existing(Box::new(done.clone()))));
    }
    assert_eq!(store.find_proposal(first.id()), Ok(Some(done)));
    assert_eq!(
        store.consensus_decision_counts(),
        Ok(ConsensusDecisionCounts { height: 1, patterns: 1 })
    );
    let repeated = store.save_proposal(&mark_proposal_committed(record(2, 1), 1), bounds).await;
    assert_eq!(repeated, Ok(SaveProposalOutcome::Conflict(1)));
    // A rejected proposal takes no height.
    let refused = ProposalOutcome::Rejected { code: "x".into(), reason: "y".into() };
    let refused = RecordedProposal { outcome: refused, ..record(2, 1) };
    assert_eq!(store.save_proposal(&refused, bounds).await, Ok(SaveProposalOutcome::New));
    assert_eq!(
        store.consensus_decision_counts(),
        Ok(ConsensusDecisionCounts { height: 1, patterns: 1 })
    );
}

#[tokio::test]
async fn the_oldest_go_and_heights_go_on() {
    let store = Disk::default().open();
    let bounds = bounds(3, 3);
    for number in 1..=5 {
        assert_eq!(commit(&store, &record(number, 1), bounds).await, u64::from(number));
    }
    assert_eq!(patterns(&store), ["pat_5", "pat_4", "pat_3"]);
    assert_eq!(
        store.consensus_decision_counts(),
        Ok(ConsensusDecisionCounts { height: 5, patterns: 3 })
    );
    // An evicted proposal that is submitted again counts as new and gets a new height.
    assert_eq!(commit(&store, &record(1, 1), bounds).await, 6);
    assert_eq!(patterns(&store), ["pat_1", "pat_5", "pat_4"]);
}

#[tokio::test]
async fn no_source_drives_out_the_others() {
    let store = Disk::default().open();
    let bounds = bounds(100, 2);
    commit(&store, &record(1, 1), bounds).await;
    for number in 2..=9 {
        commit(&store, &record(number, 2), bounds).await;
    }
    assert_eq!(patterns(&store), ["pat_9", "pat_8", "pat_1"]);
    for number in 10..=11 {
        commit(&store, &record(number, 1), bounds).await;
    }
    assert_eq!(patterns(&store), ["pat_11", "pat_10", "pat_9", "pat_8"]);
}

#[tokio::test]
async fn a_page_begins_after_the_one_before() {
    let store = Disk::default().open();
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
async fn a_pattern_counts_once_for_as_long_as_a_decision_speaks_for_it() {
    let store = Disk::default().open();
    let bounds = bounds(2, 2);
    let of_one_pattern = |confidence| {
        let draft =
            ProposalDraft { confidence, source_node: "01".repeat(16), ..sample_proposal_draft() };
        expired_proposal_record(PatternProposal::new(draft).unwrap())
    };
    commit(&store, &of_one_pattern(0.96), bounds).await;
    commit(&store, &of_one_pattern(0.97), bounds).await;
    assert_eq!(store.consensus_decision_counts().unwrap().patterns, 1);
    commit(&store, &record(1, 1), bounds).await;
    assert_eq!(
        store.consensus_decision_counts().unwrap().patterns,
        2,
        "the later decision still stands"
    );
    commit(&store, &record(2, 1), bounds).await;
    assert_eq!(store.consensus_decision_counts().unwrap().patterns, 2, "and goes with its record");
}

#[tokio::test]
async fn a_decision_is_whole_or_not_at_all_wherever_the_power_is_cut() {
    let disk = Disk::default();
    let store = disk.open();
    let mut cuts = 0;
    for number in 1..=8 {
        let height = u64::from(number);
        let done = mark_proposal_committed(record(number, 1), height);
        disk.record_cuts(true);
        store.save_proposal(&done, ProposalRetentionLimits::default()).await.unwrap();
        disk.record_cuts(false);
        for cut in disk.take_cuts() {
            let after = cut.open();
            let found = after.find_proposal(done.id()).unwrap();
            let last = after.consensus_decision_counts().unwrap().height;
            assert_eq!(last, if found.is_some() { height } else { height - 1 });
            assert!(found.is_none_or(|found| found == done));
            // A retry after recovery decides the same height exactly once.
            let again =
                after.save_proposal(&done, ProposalRetentionLimits::default()).await.unwrap();
            assert_eq!(again == SaveProposalOutcome::New, last == height - 1);
            assert_eq!(after.consensus_decision_counts().unwrap().height, height);
            cuts += 1;
        }
        // Acknowledged writes survive an immediate power failure.
        let after = disk.after_power_cut().open();
        assert_eq!(after.find_proposal(done.id()), Ok(Some(done)));
    }
    assert!(cuts >= 8, "{cuts}");
}

#[tokio::test]
async fn below_the_floor_nothing_is_decided() {
    let disk = Disk::default();
    let store = disk.open_with_floor(1000);
    disk.set_free(10);
    let refused = store
        .save_proposal(
            &mark_proposal_committed(record(1, 1), 1),
            ProposalRetentionLimits::default(),
        )
        .await;
    assert!(matches!(refused, Err(StoreError::DiskFull { .. })), "{refused:?}");
    assert_eq!(store.consensus_decision_counts(), Ok(ConsensusDecisionCounts::default()));
}

#[tokio::test]
async fn what_is_damaged_is_an_error_and_no_record() {
    let disk = Disk::default();
    let first = record(1, 1);
    disk.open().save_proposal(&first, ProposalRetentionLimits::default()).await.unwrap();
    let db = Database::builder().create_with_backend(disk.clone()).unwrap();
    type Place = (u64, &'static [u8; 16], &'static [u8]);
    let table: redb::TableDefinition<'_, &[u8; 32], Place> =
        redb::TableDefinition::new("proposals");
    let write = db.begin_write().unwrap();
    write.open_table(table).unwrap().insert(&first.id().0, (1, &[1; 16], &b"{}"[..])).unwrap();
    write.commit().unwrap();
    drop(db);
    let found = disk.open().find_proposal(first.id());
    assert!(matches!(&found, Err(StoreError::Read(why)) if why.contains("damaged")), "{found:?}");
}
