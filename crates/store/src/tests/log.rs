//! Envelope log tests: lookup by id and time, retention, and the free-space minimum.

use std::collections::BTreeMap;

use bizra_fixtures::{NOW_MS, sample_envelope_draft, seal_with_test_key};
use bizra_os::clock;
use bizra_proof::envelope::{EnvelopeDraft, SealedEnvelope};
use bizra_proof::tlog::envelope_entry_hash;
use proptest::prelude::*;
use redb::{Database, ReadableTable, TableDefinition};
use serde_json::json;

use super::super::*;
use super::disk::Disk;
use super::nonce;

/// Log table of format 1.
const FIRST: TableDefinition<'_, &[u8; 16], &[u8]> = TableDefinition::new("envelopes");

pub(super) fn sealed(id: u16, at_ms: i64) -> SealedEnvelope {
    let mut bytes = [0; 16];
    bytes[..2].copy_from_slice(&id.to_be_bytes());
    let timestamp_ms = NOW_MS + at_ms;
    seal_with_test_key(EnvelopeDraft {
        id: EnvelopeId(bytes),
        timestamp_ms,
        ..sample_envelope_draft(json!({ "n": id }))
    })
}

fn all() -> EnvelopeLogPageQuery {
    EnvelopeLogPageQuery { limit: 1000, since_ms: i64::MIN, after: None }
}

pub(super) async fn append(store: &Store, sealed: &SealedEnvelope) -> AppendOutcome {
    let (head, entry) = (sealed.head, envelope_entry_hash(&sealed.to_value()).unwrap());
    store.append_envelope(head, entry, sealed.to_bytes(), None).await.unwrap()
}

fn ids(heads: &[EnvelopeSummary]) -> Vec<EnvelopeId> {
    heads.iter().map(|head| head.id).collect()
}

#[tokio::test]
async fn the_log_is_listed_newest_first_in_pages() {
    let store = Disk::default().open();
    assert_eq!(store.list_envelopes(&all()), Ok(Vec::new()));
    let mut made = Vec::new();
    for (id, at_ms) in [(3, 10), (1, 20), (2, 20), (5, 0), (4, 30)] {
        let sealed = sealed(id, at_ms);
        append(&store, &sealed).await;
        made.push(sealed.head);
    }
    made.sort_by_key(|head| std::cmp::Reverse((head.at_ms, head.id)));
    assert_eq!(store.list_envelopes(&all()), Ok(made.clone()));
    let mut pages = Vec::new();
    let mut page = EnvelopeLogPageQuery { limit: 2, ..all() };
    loop {
        let heads = store.list_envelopes(&page).unwrap();
        assert!(heads.len() <= 2);
        page.after = heads.last().map(|last| last.id);
        pages.extend(heads);
        if page.after.is_none() {
            break;
        }
    }
    assert_eq!(pages, made);
    let since =
        store.list_envelopes(&EnvelopeLogPageQuery { since_ms: NOW_MS + 20, ..all() }).unwrap();
    assert_eq!(ids(&since), ids(&made[..3]));
    let after = EnvelopeLogPageQuery { since_ms: NOW_MS + 20, after: Some(made[1].id), ..all() };
    assert_eq!(ids(&store.list_envelopes(&after).unwrap()), ids(&made[2..3]));
    for nothing in [
        EnvelopeLogPageQuery { since_ms: i64::MAX, ..all() },
        EnvelopeLogPageQuery { since_ms: NOW_MS + 20, after: Some(made[4].id), ..all() },
        EnvelopeLogPageQuery { after: Some(EnvelopeId([9; 16])), ..all() },
        EnvelopeLogPageQuery { limit: 0, ..all() },
    ] {
        assert_eq!(store.list_envelopes(&nothing), Ok(Vec::new()), "{nothing:?}");
    }
    for head in made {
        assert_eq!(store.find_envelope_summary(head.id), Ok(Some(head)));
    }
    assert_eq!(store.find_envelope_summary(EnvelopeId([9; 16])), Ok(None));
}

/// A data directory of version 0.1.0 from before stores had a format, with two answers, a document, a consumed
/// envelope, a proposal, a pattern and a preference; only the file is kept, compressed.
pub(super) const FIRST_STORE: &[u8] = include_bytes!("first_format.redb.gz");

#[tokio::test]
async fn a_store_of_the_first_format_is_brought_up_to_date() {
    let dir = tempfile::tempdir().unwrap();
    let mut bytes = Vec::new();
    io::copy(&mut flate2::read::GzDecoder::new(FIRST_STORE), &mut bytes).unwrap();
    fs::write(dir.path().join(FILE), bytes).unwrap();
    let mut before = BTreeMap::new();
    {
        let db = Database::open(dir.path().join(FILE)).unwrap();
        for entry in db.begin_read().unwrap().open_table(FIRST).unwrap().iter().unwrap() {
            let (id, json) = entry.unwrap();
            before.insert(EnvelopeId(*id.value()), json.value().to_vec());
        }
    }
    assert_eq!(before.len(), 3);
    for _ in 0..2 {
        let store = Store::open(dir.path(), 0).unwrap();
        for (id, json) in &before {
            assert_eq!(store.find_envelope(*id), Ok(Some(json.clone())));
            let sealed = SealedEnvelope::from_trusted_bytes(json).unwrap();
            assert_eq!(store.find_envelope_summary(*id), Ok(Some(sealed.head)));
        }
        assert_eq!(store.list_envelopes(&all()).unwrap().len(), 3);
        assert_eq!(store.load_replay_window(9).unwrap().nonces.len(), 1);
        assert_eq!(store.consensus_decision_counts().unwrap().height, 1);
        assert!(store.owner_node_id().unwrap().is_some(), "its envelopes say who made them");
        assert_eq!(store.database_copy_detected_ms(), None);
    }
}

#[tokio::test]
async fn an_upgrade_that_was_cut_off_goes_on() {
    let disk = Disk::default();
    let db = Database::builder().create_with_backend(disk.clone()).unwrap();
    let write = db.begin_write().unwrap();
    {
        let mut table = write.open_table(FIRST).unwrap();
        for id in 0..300 {
            let sealed = sealed(id, i64::from(id % 7));
            table.insert(&sealed.head.id.0, sealed.to_bytes().as_slice()).unwrap();
        }
    }
    write.commit().unwrap();
    db.close().unwrap();
    disk.record_cuts(true);
    drop(disk.open());
    disk.record_cuts(false);
    for cut in disk.take_cuts().into_iter().step_by(9) {
        let store = cut.open();
        assert_eq!(store.list_envelopes(&all()).unwrap().len(), 300);
        for id in [0, 150, 299] {
            let sealed = sealed(id, i64::from(id % 7));
            assert_eq!(store.find_envelope(sealed.head.id), Ok(Some(sealed.to_bytes())));
        }
    }
}

#[tokio::test]
async fn a_damaged_entry_of_the_first_format_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let db = Database::create(dir.path().join(FILE)).unwrap();
    let write = db.begin_write().unwrap();
    write.open_table(FIRST).unwrap().insert(&[5; 16], &b"{\"id\":"[..]).unwrap();
    write.commit().unwrap();
    drop(db);
    let error = Store::open(dir.path(), 0).unwrap_err().to_string();
    assert!(error.contains(&format!("log entry {} is damaged", EnvelopeId([5; 16]))), "{error}");
}

#[tokio::test]
async fn a_store_of_a_later_version_is_left_alone() {
    let dir = tempfile::tempdir().unwrap();
    drop(Store::open(dir.path(), 0).unwrap());
    let db = Database::create(dir.path().join(FILE)).unwrap();
    let write = db.begin_write().unwrap();
    let about: TableDefinition<'_, &str, &str> = TableDefinition::new("about");
    write.open_table(about).unwrap().insert("format", "6").unwrap();
    write.commit().unwrap();
    drop(db);
    let error = Store::open(dir.path(), 0).unwrap_err().to_string();
    assert!(error.contains("written by a newer version of the node (format 6"), "{error}");
}

#[tokio::test]
async fn what_is_too_old_or_too_much_leaves_its_head() {
    let store = Disk::default().open();
    store.set_retention(EnvelopeRetentionPolicy { age_ms_max: None, bytes_max: Some(20_000) });
    for id in 0..200 {
        append(&store, &sealed(id, i64::from(id))).await;
    }
    store.flush().await.unwrap();
    let kept = |id| store.find_envelope(sealed(id, i64::from(id)).head.id).unwrap().is_some();
    let kept: Vec<bool> = (0..200).map(kept).collect();
    let first = kept.iter().position(|is_kept| *is_kept).unwrap();
    assert!(first > 100 && kept[first..].iter().all(|is_kept| *is_kept), "{first}");
    // The head of a pruned envelope remains, and its id cannot be reused.
    let oldest = sealed(0, 0);
    assert_eq!(store.find_envelope_summary(oldest.head.id), Ok(Some(oldest.head)));
    assert_eq!(store.list_envelopes(&all()).unwrap().len(), 200);
    assert_eq!(append(&store, &oldest).await, AppendOutcome::Existing(None));
}

const DAY_MS: i64 = 86_400_000;

#[tokio::test]
async fn a_wrong_clock_neither_empties_the_log_nor_keeps_it() {
    let disk = Disk::default();
    let (right, month) = (
        clock::now_ms(),
        EnvelopeRetentionPolicy { age_ms_max: Some(30 * DAY_MS), bytes_max: None },
    );
    let (first, wrong, last) = (sealed(1, 0), sealed(2, 0), sealed(3, 0));
    let open = |clock_ms| {
        disk.set_clock(clock_ms);
        let store = disk.open();
        store.set_retention(month);
        store
    };
    let store = open(right);
    append(&store, &first).await;
    // The clock briefly jumps a year ahead.
    disk.set_clock(right + 365 * DAY_MS);
    append(&store, &wrong).await;
    disk.set_clock(right);
    append(&store, &last).await;
    drop(store);
    let store = open(right + 365 * DAY_MS);
    append(&store, &sealed(4, 0)).await;
    for kept in [&first, &wrong, &last] {
        assert!(store.find_envelope(kept.head.id).unwrap().is_some());
    }
    drop(store);
    // As time passes all of them expire, including the one logged during the jump.
    for day in 1..=40 {
        append(&open(right + day * DAY_MS), &sealed(10 + day as u16, 0)).await;
    }
    let store = open(right + 40 * DAY_MS);
    for forgotten in [&first, &wrong, &last] {
        assert_eq!(store.find_envelope(forgotten.head.id), Ok(None));
    }
    assert!(store.find_envelope(sealed(45, 0).head.id).unwrap().is_some());
}

#[tokio::test]
async fn a_clock_that_is_plainly_wrong_is_remarked_on() {
    let disk = Disk::default();
    let store = disk.open();
    assert_eq!(store.implausible_clock_reading(), None);
    for (clock_ms, fault) in [
        (1000, Some(ImplausibleSystemClock::Behind)),
        (clock::now_ms() + 3650 * DAY_MS, Some(ImplausibleSystemClock::Ahead)),
        (clock::now_ms(), None),
    ] {
        disk.set_clock(clock_ms);
        store.flush().await.unwrap();
        assert_eq!(store.implausible_clock_reading(), fault);
    }
}

#[tokio::test]
async fn near_a_full_disk_envelopes_are_refused_and_nonces_are_still_written() {
    let disk = Disk::default();
    let store = disk.open_with_floor(1000);
    disk.set_free(1000);
    assert_eq!(append(&store, &sealed(1, 0)).await, AppendOutcome::New);
    disk.set_free(999);
    let refused = sealed(2, 0);
    let head = refused.head;
    let full = store.append_envelope(head, [6; 32], refused.to_bytes(), None).await;
    assert_eq!(full, Err(StoreError::DiskFull { free: 999, free_min: 1000 }));
    assert_eq!(store.record_nonce(nonce(1), [7; 32], 1000, 0).await, Ok(NonceCheckResult::New));
    assert_eq!(store.flush().await, Ok(()));
    assert!(matches!(store.current_write_error().as_deref(), Some(StoreError::DiskFull { .. })));
    // Appends resume once there is free space.
    disk.set_free(1000);
    assert_eq!(append(&store, &refused).await, AppendOutcome::New);
    assert_eq!(store.list_envelopes(&all()).unwrap().len(), 2);
}

/// Operation in the property test.
#[derive(Clone, Debug)]
enum Step {
    Append(u16, i64),
    AppendOther(u16),
    Record(u8, i64),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0_u16..20, 0_i64..5).prop_map(|(id, at)| Step::Append(id, at)),
        2 => (0_u16..20).prop_map(Step::AppendOther),
        2 => (0_u8..20, 0_i64..50).prop_map(|(id, closed)| Step::Record(id, closed)),
        1 => Just(Step::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    /// Checks the store against an in-memory model of all appends.
    #[test]
    fn nothing_changes_or_removes_an_entry(steps in prop::collection::vec(step(), 1..30)) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            let mut disk = Disk::default();
            let mut store = disk.open();
            let mut logged: BTreeMap<EnvelopeId, SealedEnvelope> = BTreeMap::new();
            for step in steps {
                match step {
                    Step::Append(id, at_ms) => {
                        let sealed = sealed(id, at_ms);
                        let appended = append(&store, &sealed).await;
                        match logged.get(&sealed.head.id) {
                            Some(first) => {
                                assert_eq!(appended, AppendOutcome::Existing(Some(first.to_bytes())));
                            }
                            None => {
                                assert_eq!(appended, AppendOutcome::New);
                                logged.insert(sealed.head.id, sealed);
                            }
                        }
                    }
                    Step::AppendOther(id) => {
                        let first = sealed(id, 0);
                        let other = seal_with_test_key(EnvelopeDraft { id: first.head.id, ..sample_envelope_draft(json!("other")) });
                        if logged.contains_key(&first.head.id) {
                            assert!(matches!(append(&store, &other).await, AppendOutcome::Existing(_)));
                        }
                    }
                    Step::Record(id, closed) => {
                        store.record_nonce(nonce(id), [7; 32], 40, closed).await.unwrap();
                    }
                    Step::Reopen => {
                        drop(store);
                        disk = disk.after_power_cut();
                        store = disk.open();
                    }
                }
                for (id, sealed) in &logged {
                    assert_eq!(store.find_envelope(*id), Ok(Some(sealed.to_bytes())));
                    assert_eq!(store.find_envelope_summary(*id), Ok(Some(sealed.head)));
                }
                assert_eq!(store.list_envelopes(&all()).unwrap().len(), logged.len());
            }
        });
    }
}
