//! Write-ahead log tests: unapplied records are readable, charged once, backed up, and bound to their store.

use bizra_domain::ledger::{LOCAL_MACHINE, LedgerEntry, OWNER_ACCOUNT, UsageCounters};

use super::super::*;
use super::disk::SimulatedDisk;
use super::{ENTRY, sample_summary};

const DAY: u32 = 20_000;

fn id(number: u16) -> EnvelopeId {
    EnvelopeId(u128::from(number).to_be_bytes())
}

fn json(number: u16) -> Vec<u8> {
    format!("envelope {number}").into_bytes()
}

async fn append(store: &Store, number: u16) -> Result<AppendOutcome, StoreError> {
    let (account, machine, model) = (OWNER_ACCOUNT.into(), LOCAL_MACHINE.into(), "model".into());
    let usage = UsageCounters { requests: 1, ..UsageCounters::default() };
    let debit = LedgerEntry { day: DAY, account, machine, model, usage };
    store
        .append_envelope(
            sample_summary(id(number)),
            ENTRY,
            json(number),
            Some(PrivateAnswerMetadata {
                debit,
                owner: Some(format!("key:{}", number % 2)),
                salt: None,
                turn: None,
            }),
        )
        .await
}

fn charged_requests(store: &Store) -> i64 {
    let totals = store.usage_totals(DAY).unwrap();
    totals.iter().filter(|it| it.account == OWNER_ACCOUNT).map(|it| it.usage.requests).sum()
}

/// Asserts that the log has exactly the first `count` envelopes, each charged once.
#[track_caller]
fn assert_stored_and_charged(store: &Store, count: u16) {
    for number in 0..=count {
        assert_eq!(store.find_envelope(id(number)), Ok((number < count).then(|| json(number))));
    }
    assert_eq!(charged_requests(store), i64::from(count));
    assert_eq!(store.checkpoint().unwrap().size, u64::from(count));
}

#[tokio::test]
async fn an_envelope_takes_one_write_and_one_flush() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    disk.fail_after(2);
    assert_eq!(append(&store, 0).await, Ok(AppendOutcome::New));
    assert_stored_and_charged(&disk.after_power_cut().open(), 1);
}

#[tokio::test]
async fn stale_wal_records_are_not_reapplied() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    for number in 0..9 {
        append(&store, number).await.unwrap();
        if number == 5 {
            store.flush().await.unwrap();
        }
        let crash_image = disk.after_power_cut();
        let reopened = crash_image.open();
        assert_stored_and_charged(&reopened, number + 1);
        assert_stored_and_charged(&crash_image.after_power_cut().open(), number + 1);
    }
    assert_stored_and_charged(&store, 9);
}

#[tokio::test]
async fn wal_size_is_bounded_without_readers() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    let mut noise = vec![0; 100_000];
    for number in 0..30 {
        getrandom::fill(&mut noise).unwrap();
        store
            .append_envelope(sample_summary(id(number)), ENTRY, noise.clone(), None)
            .await
            .unwrap();
    }
    let metadata = fs::metadata(dir.path().join("node.wal")).unwrap();
    assert!(metadata.len() < 1_100_000, "{}", metadata.len());
    assert_eq!(metadata.mode() & 0o777, 0o600);
}

#[tokio::test]
async fn failed_wal_apply_keeps_each_envelope_stored_and_charged_once() {
    for ops_before_failure in 0..200 {
        let disk = SimulatedDisk::default();
        let store = disk.open();
        for number in 0..3 {
            append(&store, number).await.unwrap();
        }
        disk.fail_after(ops_before_failure);
        if store.flush().await.is_ok() {
            return;
        }
        assert_eq!(store.find_envelope(id(2)), Ok(Some(json(2))), "{ops_before_failure}");
        let size = store.checkpoint().map(|it| it.size);
        assert!(
            matches!(size, Ok(3) | Err(_)),
            "the checkpoint omits acknowledged envelopes: {size:?}"
        );
        assert_stored_and_charged(&disk.after_power_cut().open(), 3);
    }
    panic!("a transaction does not take hundreds of writes");
}

#[tokio::test]
async fn a_transaction_that_failed_at_its_very_end_is_not_applied_twice() {
    let mut stores = Vec::new();
    for ops_before_failure in 0..200 {
        let disk = SimulatedDisk::default();
        let store = disk.open();
        append(&store, 0).await.unwrap();
        disk.fail_after(ops_before_failure);
        let is_done = store.flush().await.is_ok();
        disk.recover();
        if is_done {
            break;
        }
        stores.push(store);
    }
    // The stores recover concurrently, each within a second.
    for store in stores {
        while store.current_write_error().is_some() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        append(&store, 1).await.unwrap();
        assert_stored_and_charged(&store, 2);
    }
}

#[tokio::test]
async fn backup_includes_unapplied_wal_records() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = Store::open(dir.path(), 0).unwrap();
    append(&store, 0).await.unwrap();
    store.flush().await.unwrap();
    append(&store, 1).await.unwrap();
    snapshot_store_to_dir(dir.path(), copy.path()).unwrap();
    assert_stored_and_charged(&Store::open(copy.path(), 0).unwrap(), 2);
}

#[tokio::test]
async fn wal_of_another_store_is_ignored() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    drop(Store::open(dir.path(), 0).unwrap());
    append(&Store::open(other.path(), 0).unwrap(), 0).await.unwrap();
    assert!(fs::copy(other.path().join("node.wal"), dir.path().join("node.wal")).unwrap() > 0);
    assert_stored_and_charged(&Store::open(dir.path(), 0).unwrap(), 0);
}

#[tokio::test]
async fn deleting_or_truncating_the_wal_of_a_running_store_loses_nothing() {
    for damage in [fs::remove_file, |path| fs::write(path, "")] {
        let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let store = Store::open(dir.path(), 0).unwrap();
        append(&store, 0).await.unwrap();
        damage(dir.path().join("node.wal")).unwrap();
        append(&store, 1).await.unwrap();
        append(&store, 2).await.unwrap();
        snapshot_store_to_dir(dir.path(), copy.path()).unwrap();
        assert_stored_and_charged(&Store::open(copy.path(), 0).unwrap(), 3);
        assert!(
            fs::metadata(dir.path().join("node.wal")).unwrap().len() > 100,
            "the WAL is in use again"
        );
    }
}

#[tokio::test]
async fn a_store_whose_records_cannot_be_applied_opens_for_reading() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    append(&store, 0).await.unwrap();
    // Find the fewest successful disk operations that suffice to open the tables.
    let opened = (0..200).find_map(|ops_before_failure| {
        let crash_image = disk.after_power_cut();
        crash_image.fail_after(ops_before_failure);
        crash_image.try_open(0).ok()
    });
    let opened = opened.unwrap();
    // Unless the idle writer applied the record before the power failure.
    assert!(
        opened.current_write_error().is_some() || store.shared.unapplied_wal_records().is_empty()
    );
    assert_eq!(opened.find_envelope(id(0)), Ok(Some(json(0))));
}

#[tokio::test]
async fn wal_records_stay_readable_on_a_full_disk() {
    let disk = SimulatedDisk::default();
    disk.set_free_bytes(1000);
    let store = disk.open_with_free_bytes_min(1000);
    append(&store, 0).await.unwrap();
    disk.set_full(true);
    let has_unapplied = !store.shared.unapplied_wal_records().is_empty();
    drop(store);
    let store = disk.open_with_free_bytes_min(1000);
    store.flush().await.unwrap();
    // Unless the idle writer applied the record before the disk filled up.
    assert_eq!(matches!(store.checkpoint(), Err(StoreError::DiskFull { .. })), has_unapplied);
    assert_eq!((store.find_envelope(id(0)), charged_requests(&store)), (Ok(Some(json(0))), 1));
    disk.set_full(false);
    append(&store, 1).await.unwrap();
    assert_stored_and_charged(&disk.after_power_cut().open(), 2);
}

#[tokio::test]
async fn failed_append_does_not_reappear_after_reopening() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    // The record is written, and not flushed.
    disk.fail_after(1);
    append(&store, 0).await.unwrap_err();
    disk.recover();
    while store.current_write_error().is_some() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    drop(store);
    assert_stored_and_charged(&disk.open(), 0);
}

#[tokio::test]
async fn reading_usage_totals_needs_no_disk_write() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    append(&store, 0).await.unwrap();
    store.flush().await.unwrap();
    append(&store, 1).await.unwrap();
    disk.fail_after(0);
    assert_eq!(charged_requests(&store), 2);
}

#[tokio::test]
async fn a_transaction_prunes_as_much_as_it_adds() {
    let store = SimulatedDisk::default().open();
    store.set_retention(EnvelopeRetentionPolicy { age_ms_max: None, bytes_max: Some(1) });
    append(&store, 0).await.unwrap();
    store.flush().await.unwrap();
    // The last append finds the write-ahead log full, unless the idle writer has applied it.
    for number in 1..=513 {
        append(&store, number).await.unwrap();
    }
    if store.shared.unapplied_wal_records().is_empty() {
        assert_eq!(store.find_envelope(id(512)), Ok(None));
    }
}

/// The data directory as a crash leaves it, with 40 envelopes that are only in the write-ahead log.
fn crashed_data_dir() -> tempfile::TempDir {
    let (dir, mut bytes) = (tempfile::tempdir().unwrap(), Vec::new());
    let store = Store::open(dir.path(), 0).unwrap();
    let log_id = store.shared.with_read_transaction(metadata::read_transparency_log_id).unwrap();
    drop(store);
    for number in 0..40 {
        let encoded = crate::log::encode_envelope_row(0, &json(number)).unwrap();
        let record = crate::wal::WalRecord {
            seq: number.into(),
            summary: sample_summary(id(number)),
            entry: ENTRY,
            attribution: None,
            encoded,
        };
        record.encode(&log_id, &mut bytes);
    }
    fs::write(dir.path().join("node.wal"), bytes).unwrap();
    anchor::DurableEnvelopeCount { log_id, envelopes: 40 }
        .write(&anchor::open_envelope_count_file(dir.path()).unwrap())
        .unwrap();
    dir
}

#[test]
fn a_flipped_bit_costs_one_envelope_and_is_reported() {
    // In the length, the checksum and the body of the first record, and further on.
    for offset in [0, 3, 10, 60, 2000, usize::MAX] {
        let dir = crashed_data_dir();
        let mut bytes = fs::read(dir.path().join("node.wal")).unwrap();
        let offset = offset.min(bytes.len() - 1);
        bytes[offset] ^= 1;
        fs::write(dir.path().join("node.wal"), bytes).unwrap();
        for _ in 0..2 {
            let store = Store::open(dir.path(), 0).unwrap();
            let found = (0..40).filter(|it| store.find_envelope(id(*it)) == Ok(Some(json(*it))));
            assert_eq!(found.count(), 39, "at {offset}");
            assert!(
                store.data_loss_message().unwrap().starts_with("1 acknowledged"),
                "at {offset}"
            );
        }
    }
}

#[test]
fn wal_deleted_after_a_crash_is_reported_as_data_loss() {
    assert_eq!(Store::open(crashed_data_dir().path(), 0).unwrap().data_loss_message(), None);
    let dir = crashed_data_dir();
    fs::remove_file(dir.path().join("node.wal")).unwrap();
    assert!(
        Store::open(dir.path(), 0)
            .unwrap()
            .data_loss_message()
            .unwrap()
            .starts_with("40 acknowledged")
    );
}

#[tokio::test]
async fn the_anchor_counts_an_envelope_before_it_is_acknowledged() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    for number in 0..3 {
        append(&store, number).await.unwrap();
        assert_eq!(
            anchor::DurableEnvelopeCount::read(dir.path()).unwrap().envelopes,
            u64::from(number) + 1
        );
    }
}

#[tokio::test]
async fn store_with_every_table_is_backed_up_and_compacted() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (store, mut batch) = (Store::open(dir.path(), 0).unwrap(), KeyValueWriteBatch::default());
    let tables = [
        KeyValueTable::Agents,
        KeyValueTable::AgentCode,
        KeyValueTable::Chain,
        KeyValueTable::Blocks,
        KeyValueTable::Findings,
        KeyValueTable::Servers,
    ];
    tables.iter().for_each(|table| batch.put(*table, "a", &1));
    store.write_rows(batch).await.unwrap();
    snapshot_store_to_dir(dir.path(), copy.path()).unwrap();
    assert_eq!(store.erase_envelopes_and_compact(EnvelopesToErase::All).await, Ok(0));
    assert!(tables.iter().all(|table| store.read_row(*table, "a") == Ok(Some(1))));
}
