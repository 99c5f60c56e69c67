//! Envelope log tests: lookup by id and time, retention, and the free-space minimum.

use std::collections::BTreeMap;

use bizra_fixtures::{NOW_MS, sample_envelope_draft, seal_with_test_key};
use bizra_os::clock;
use bizra_proof::envelope::{EnvelopeDraft, SealedEnvelope};
use bizra_proof::tlog::envelope_entry_hash;
use proptest::prelude::*;
use redb::{Database, TableDefinition};
use serde_json::json;

use super::super::*;
use super::disk::SimulatedDisk;
use super::nonce;

pub(super) fn numbered_envelope(id: u16, at_ms: i64) -> SealedEnvelope {
    let mut bytes = [0; 16];
    bytes[..2].copy_from_slice(&id.to_be_bytes());
    let timestamp_ms = NOW_MS + at_ms;
    seal_with_test_key(EnvelopeDraft {
        id: EnvelopeId(bytes),
        timestamp_ms,
        ..sample_envelope_draft(json!({ "n": id }))
    })
}

fn query_all() -> EnvelopeLogPageQuery {
    EnvelopeLogPageQuery { limit: 1000, since_ms: i64::MIN, after: None }
}

pub(super) async fn append(store: &Store, envelope: &SealedEnvelope) -> AppendOutcome {
    let (summary, entry) = (envelope.summary, envelope_entry_hash(&envelope.to_value()).unwrap());
    store.append_envelope(summary, entry, envelope.to_bytes(), None).await.unwrap()
}

fn ids(summaries: &[EnvelopeSummary]) -> Vec<EnvelopeId> {
    summaries.iter().map(|summary| summary.id).collect()
}

#[tokio::test]
async fn the_log_is_listed_newest_first_in_pages() {
    let store = SimulatedDisk::default().open();
    assert_eq!(store.list_envelopes(&query_all()), Ok(Vec::new()));
    let mut expected = Vec::new();
    for (id, at_ms) in [(3, 10), (1, 20), (2, 20), (5, 0), (4, 30)] {
        let envelope = numbered_envelope(id, at_ms);
        append(&store, &envelope).await;
        expected.push(envelope.summary);
    }
    expected.sort_by_key(|summary| std::cmp::Reverse((summary.at_ms, summary.id)));
    assert_eq!(store.list_envelopes(&query_all()), Ok(expected.clone()));
    let mut pages = Vec::new();
    let mut page = EnvelopeLogPageQuery { limit: 2, ..query_all() };
    loop {
        let summaries = store.list_envelopes(&page).unwrap();
        assert!(summaries.len() <= 2);
        page.after = summaries.last().map(|last| last.id);
        pages.extend(summaries);
        if page.after.is_none() {
            break;
        }
    }
    assert_eq!(pages, expected);
    let since = store
        .list_envelopes(&EnvelopeLogPageQuery { since_ms: NOW_MS + 20, ..query_all() })
        .unwrap();
    assert_eq!(ids(&since), ids(&expected[..3]));
    let after =
        EnvelopeLogPageQuery { since_ms: NOW_MS + 20, after: Some(expected[1].id), ..query_all() };
    assert_eq!(ids(&store.list_envelopes(&after).unwrap()), ids(&expected[2..3]));
    for empty_query in [
        EnvelopeLogPageQuery { since_ms: i64::MAX, ..query_all() },
        EnvelopeLogPageQuery { since_ms: NOW_MS + 20, after: Some(expected[4].id), ..query_all() },
        EnvelopeLogPageQuery { after: Some(EnvelopeId([9; 16])), ..query_all() },
        EnvelopeLogPageQuery { limit: 0, ..query_all() },
    ] {
        assert_eq!(store.list_envelopes(&empty_query), Ok(Vec::new()), "{empty_query:?}");
    }
    for summary in expected {
        assert_eq!(store.find_envelope_summary(summary.id), Ok(Some(summary)));
    }
    assert_eq!(store.find_envelope_summary(EnvelopeId([9; 16])), Ok(None));
}

#[tokio::test]
async fn store_of_another_format_is_refused_and_left_unchanged() {
    for (format, reason) in [
        (None, "early development build (format 1"),
        (Some("2"), "early development build (format 2"),
        (Some("4"), "early development build (format 4"),
        (Some("6"), "newer version of the node (format 6"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let db = Database::create(dir.path().join(FILE)).unwrap();
        let txn = db.begin_write().unwrap();
        let (table, key) = format.map_or(("envelopes", "id"), |_| ("about", "format"));
        let table: TableDefinition<'_, &str, &str> = TableDefinition::new(table);
        txn.open_table(table).unwrap().insert(key, format.unwrap_or_default()).unwrap();
        txn.commit().unwrap();
        let crashed = tempfile::tempdir().unwrap();
        fs::copy(dir.path().join(FILE), crashed.path().join(FILE)).unwrap();
        drop(db);

        let before = fs::read(dir.path().join(FILE)).unwrap();
        for dir in [dir.path(), crashed.path()] {
            for error in [Store::open(dir, 0).unwrap_err(), run_crash_recovery(dir).unwrap_err()] {
                assert!(error.to_string().contains(reason), "{error}");
            }
        }
        assert!(fs::read(dir.path().join(FILE)).unwrap() == before, "{reason}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "{reason}");
    }
}

#[tokio::test]
async fn pruned_envelope_keeps_its_summary() {
    let store = SimulatedDisk::default().open();
    store.set_retention(EnvelopeRetentionPolicy { age_ms_max: None, bytes_max: Some(20_000) });
    for id in 0..200 {
        append(&store, &numbered_envelope(id, i64::from(id))).await;
    }
    store.flush().await.unwrap();
    let is_stored = |id| {
        store.find_envelope(numbered_envelope(id, i64::from(id)).summary.id).unwrap().is_some()
    };
    let kept: Vec<bool> = (0..200).map(is_stored).collect();
    let first = kept.iter().position(|is_kept| *is_kept).unwrap();
    assert!(first > 100 && kept[first..].iter().all(|is_kept| *is_kept), "{first}");
    // The summary of a pruned envelope remains, and its id cannot be reused.
    let oldest = numbered_envelope(0, 0);
    assert_eq!(store.find_envelope_summary(oldest.summary.id), Ok(Some(oldest.summary)));
    assert_eq!(store.list_envelopes(&query_all()).unwrap().len(), 200);
    assert_eq!(append(&store, &oldest).await, AppendOutcome::Existing(None));
}

const DAY_MS: i64 = 86_400_000;

#[tokio::test]
async fn clock_jump_neither_triggers_nor_prevents_pruning() {
    let disk = SimulatedDisk::default();
    let (now_ms, retention) = (
        clock::now_ms(),
        EnvelopeRetentionPolicy { age_ms_max: Some(30 * DAY_MS), bytes_max: None },
    );
    let (first, during_jump, last) =
        (numbered_envelope(1, 0), numbered_envelope(2, 0), numbered_envelope(3, 0));
    let open = |clock_ms| {
        disk.set_clock(clock_ms);
        let store = disk.open();
        store.set_retention(retention);
        store
    };
    let store = open(now_ms);
    append(&store, &first).await;
    // The clock briefly jumps a year ahead.
    disk.set_clock(now_ms + 365 * DAY_MS);
    append(&store, &during_jump).await;
    disk.set_clock(now_ms);
    append(&store, &last).await;
    drop(store);
    let store = open(now_ms + 365 * DAY_MS);
    append(&store, &numbered_envelope(4, 0)).await;
    for kept in [&first, &during_jump, &last] {
        assert!(store.find_envelope(kept.summary.id).unwrap().is_some());
    }
    drop(store);
    // As time passes all of them expire, including the one logged during the jump.
    for day in 1..=40 {
        append(&open(now_ms + day * DAY_MS), &numbered_envelope(10 + day as u16, 0)).await;
    }
    let store = open(now_ms + 40 * DAY_MS);
    for pruned in [&first, &during_jump, &last] {
        assert_eq!(store.find_envelope(pruned.summary.id), Ok(None));
    }
    assert!(store.find_envelope(numbered_envelope(45, 0).summary.id).unwrap().is_some());
}

#[tokio::test]
async fn implausible_system_clock_is_reported() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    assert_eq!(store.system_clock_error(), None);
    for (clock_ms, fault) in [
        (1000, Some(ImplausibleSystemClock::Behind)),
        (clock::now_ms() + 3650 * DAY_MS, Some(ImplausibleSystemClock::Ahead)),
        (clock::now_ms(), None),
    ] {
        disk.set_clock(clock_ms);
        store.flush().await.unwrap();
        assert_eq!(store.system_clock_error(), fault);
    }
}

#[tokio::test]
async fn near_a_full_disk_envelopes_are_refused_and_nonces_are_still_written() {
    let disk = SimulatedDisk::default();
    let store = disk.open_with_free_bytes_min(1000);
    disk.set_free_bytes(1000);
    assert_eq!(append(&store, &numbered_envelope(1, 0)).await, AppendOutcome::New);
    disk.set_free_bytes(999);
    let second = numbered_envelope(2, 0);
    let summary = second.summary;
    let result = store.append_envelope(summary, [6; 32], second.to_bytes(), None).await;
    assert_eq!(result, Err(StoreError::DiskFull { free: 999, free_min: 1000 }));
    assert_eq!(store.record_nonce(nonce(1), [7; 32], 1000, 0).await, Ok(NonceCheckResult::New));
    assert_eq!(store.flush().await, Ok(()));
    assert!(matches!(store.current_write_error().as_deref(), Some(StoreError::DiskFull { .. })));
    // Appends resume once there is free space.
    disk.set_free_bytes(1000);
    assert_eq!(append(&store, &second).await, AppendOutcome::New);
    assert_eq!(store.list_envelopes(&query_all()).unwrap().len(), 2);
}

/// Operation in the property test.
#[derive(Clone, Debug)]
enum Step {
    Append(u16, i64),
    AppendDuplicateId(u16),
    RecordNonce(u8, i64),
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0_u16..20, 0_i64..5).prop_map(|(id, at)| Step::Append(id, at)),
        2 => (0_u16..20).prop_map(Step::AppendDuplicateId),
        2 => (0_u8..20, 0_i64..50).prop_map(|(id, cutoff_ms)| Step::RecordNonce(id, cutoff_ms)),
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
            let mut disk = SimulatedDisk::default();
            let mut store = disk.open();
            let mut logged: BTreeMap<EnvelopeId, SealedEnvelope> = BTreeMap::new();
            for step in steps {
                match step {
                    Step::Append(id, at_ms) => {
                        let envelope = numbered_envelope(id, at_ms);
                        let appended = append(&store, &envelope).await;
                        match logged.get(&envelope.summary.id) {
                            Some(first) => {
                                assert_eq!(appended, AppendOutcome::Existing(Some(first.to_bytes())));
                            }
                            None => {
                                assert_eq!(appended, AppendOutcome::New);
                                logged.insert(envelope.summary.id, envelope);
                            }
                        }
                    }
                    Step::AppendDuplicateId(id) => {
                        let first = numbered_envelope(id, 0);
                        let other = seal_with_test_key(EnvelopeDraft { id: first.summary.id, ..sample_envelope_draft(json!("other")) });
                        if logged.contains_key(&first.summary.id) {
                            assert!(matches!(append(&store, &other).await, AppendOutcome::Existing(_)));
                        }
                    }
                    Step::RecordNonce(id, cutoff_ms) => {
                        store.record_nonce(nonce(id), [7; 32], 40, cutoff_ms).await.unwrap();
                    }
                    Step::Reopen => {
                        drop(store);
                        disk = disk.after_power_cut();
                        store = disk.open();
                    }
                }
                for (id, envelope) in &logged {
                    assert_eq!(store.find_envelope(*id), Ok(Some(envelope.to_bytes())));
                    assert_eq!(store.find_envelope_summary(*id), Ok(Some(envelope.summary)));
                }
                assert_eq!(store.list_envelopes(&query_all()).unwrap().len(), logged.len());
            }
        });
    }
}

#[tokio::test]
async fn an_expired_conversation_leaves_the_file() {
    use bizra_domain::conversation::ConversationContent;

    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    for (title, age_days) in [("swordfish", 31), ("marlin", 29)] {
        let content = ConversationContent {
            title: title.to_owned(),
            messages: Vec::new(),
            metadata: serde_json::Value::Null,
        };
        let owners = vec!["key:alice#01".to_owned()];
        let saved_ms = clock::now_ms() - age_days * DAY_MS;
        store.save_conversation(owners, title.to_owned(), 0, &content, saved_ms).await.unwrap();
    }
    store.set_retention(EnvelopeRetentionPolicy { age_ms_max: Some(30 * DAY_MS), bytes_max: None });
    let pruned = async {
        while store.account_conversations("key:alice").unwrap().len() == 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), pruned).await.unwrap();
    drop(store);
    let file = fs::read(dir.path().join(FILE)).unwrap();
    let is_in_file = |text: &[u8]| file.windows(text.len()).any(|it| it == text);
    assert!(is_in_file(b"marlin") && !is_in_file(b"swordfish"));
}
