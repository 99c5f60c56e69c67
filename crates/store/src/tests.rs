use std::os::unix::fs::MetadataExt;

use super::*;

mod disk;
mod log;
mod patterns;
mod preferences;
mod proposals;
mod tree;
mod wal;

use disk::SimulatedDisk;

const ID: EnvelopeId = EnvelopeId([1; 16]);

/// Transparency log entry for a dummy envelope.
const ENTRY: Hash = [6; 32];

fn sample_summary(id: EnvelopeId) -> EnvelopeSummary {
    EnvelopeSummary {
        id,
        at_ms: 5,
        content_hash: [2; 32],
        constitution: [3; 32],
        public_key: [4; 32],
    }
}

fn nonce(id: u8) -> Nonce {
    Nonce { public_key: [9; 32], id: EnvelopeId([id; 16]) }
}

#[tokio::test]
async fn acknowledged_writes_survive_power_failure() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    for id in 0..20 {
        let appended = store
            .append_envelope(sample_summary(EnvelopeId([id; 16])), ENTRY, vec![id; 100], None)
            .await;
        assert_eq!(appended, Ok(AppendOutcome::New));
        assert_eq!(
            store.record_nonce(nonce(id), [7; 32], 1000, i64::MIN).await,
            Ok(NonceCheckResult::New)
        );
        // Power failure right at the acknowledgement, with the first store still running.
        let recovered = disk.after_power_cut().open();
        assert_eq!(recovered.find_envelope(EnvelopeId([id; 16])), Ok(Some(vec![id; 100])));
        assert_eq!(recovered.load_replay_window(1000).unwrap().nonces.len(), usize::from(id) + 1);
        assert_eq!(
            recovered.record_nonce(nonce(id), [7; 32], 1000, i64::MIN).await,
            Ok(NonceCheckResult::Seen)
        );
    }
}

#[tokio::test]
async fn store_is_read_only_after_a_write_error_until_the_disk_recovers() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    store.append_envelope(sample_summary(ID), ENTRY, b"one".to_vec(), None).await.unwrap();
    disk.fail_after(0);
    let error = store.record_nonce(nonce(1), [7; 32], 1000, 0).await.unwrap_err();
    assert!(
        matches!(&error, StoreError::ReadOnly(reason) if reason.contains("no space")),
        "{error}"
    );
    let retry = store
        .append_envelope(sample_summary(EnvelopeId([2; 16])), ENTRY, b"two".to_vec(), None)
        .await;
    assert_eq!(retry, Err(error.clone()));
    assert_eq!(store.current_write_error().as_deref(), Some(&error));
    assert_eq!(store.find_envelope(ID), Ok(Some(b"one".to_vec())));
    disk.recover();
    // Recovery needs no write to trigger it.
    while store.current_write_error().is_some() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    // Exactly the acknowledged writes are present.
    assert_eq!(store.record_nonce(nonce(1), [7; 32], 1000, 0).await, Ok(NonceCheckResult::New));
    let retry = store
        .append_envelope(sample_summary(EnvelopeId([2; 16])), ENTRY, b"two".to_vec(), None)
        .await;
    assert_eq!(retry, Ok(AppendOutcome::New));
    let recovered = disk.after_power_cut().open();
    assert_eq!(
        recovered.record_nonce(nonce(1), [7; 32], 1000, 0).await,
        Ok(NonceCheckResult::Seen)
    );
    assert_eq!(recovered.find_envelope(ID), Ok(Some(b"one".to_vec())));
    assert_eq!(recovered.find_envelope(EnvelopeId([2; 16])), Ok(Some(b"two".to_vec())));
}

#[tokio::test]
async fn an_id_is_logged_once() {
    let store = SimulatedDisk::default().open();
    assert_eq!(
        store.append_envelope(sample_summary(ID), ENTRY, b"one".to_vec(), None).await,
        Ok(AppendOutcome::New)
    );
    let retry = store.append_envelope(sample_summary(ID), ENTRY, b"two".to_vec(), None).await;
    assert_eq!(retry, Ok(AppendOutcome::Existing(Some(b"one".to_vec()))));
    assert_eq!(store.find_envelope(ID), Ok(Some(b"one".to_vec())));
    assert_eq!(store.find_envelope(EnvelopeId([2; 16])), Ok(None));
}

#[tokio::test]
async fn expired_nonces_are_removed_and_the_cutoff_never_decreases() {
    let store = SimulatedDisk::default().open();
    let (eviction_cutoff_ms, history_start_ms) = (i64::MIN, i64::MIN);
    let empty = StoredReplayWindow { nonces: Vec::new(), eviction_cutoff_ms, history_start_ms };
    assert_eq!(store.load_replay_window(1000), Ok(empty));
    store.record_nonce(nonce(1), [7; 32], 100, i64::MIN).await.unwrap();
    store.record_nonce(nonce(2), [7; 32], 200, i64::MIN).await.unwrap();
    store.record_nonce(nonce(3), [7; 32], 300, 100).await.unwrap();
    let replay = store.load_replay_window(1000).unwrap();
    assert_eq!(replay.nonces, [(nonce(3), 300), (nonce(2), 200)]);
    assert_eq!(replay.eviction_cutoff_ms, 100);
    store.record_nonce(nonce(4), [7; 32], 400, 50).await.unwrap();
    assert_eq!(
        store.load_replay_window(1000).unwrap().eviction_cutoff_ms,
        100,
        "the cutoff never decreases"
    );
}

#[tokio::test]
async fn concurrent_appends_all_complete_and_are_deduplicated() {
    let store = Arc::new(SimulatedDisk::default().open());
    let tasks: Vec<_> = (0..600_u32)
        .map(|number| {
            let store = Arc::clone(&store);
            tokio::spawn(async move {
                // Every id twice.
                let mut id = [0; 16];
                id[..4].copy_from_slice(&(number / 2).to_le_bytes());
                store
                    .append_envelope(sample_summary(EnvelopeId(id)), ENTRY, b"x".to_vec(), None)
                    .await
                    .unwrap()
            })
        })
        .collect();
    let mut new = 0;
    for task in tasks {
        new += usize::from(task.await.unwrap() == AppendOutcome::New);
    }
    assert_eq!(new, 300);
}

#[tokio::test]
async fn close_persists_queued_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(dir.path(), 0).unwrap());
    let pending_append = tokio::spawn({
        let store = Arc::clone(&store);
        async move { store.append_envelope(sample_summary(ID), ENTRY, b"one".to_vec(), None).await }
    });
    tokio::task::yield_now().await;
    store.flush().await.unwrap();
    store.close();
    assert_eq!(pending_append.await.unwrap(), Ok(AppendOutcome::New));
    assert_eq!(store.flush().await, Err(StoreError::Closed));
    drop(store);
    let reopened = Store::open(dir.path(), 0).unwrap();
    assert_eq!(reopened.find_envelope(ID), Ok(Some(b"one".to_vec())));
    let mode = std::fs::metadata(dir.path().join(FILE)).unwrap().mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[tokio::test]
async fn close_releases_the_file_despite_open_handles_and_readers() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(dir.path(), 0).unwrap());
    store.append_envelope(sample_summary(ID), ENTRY, b"one".to_vec(), None).await.unwrap();
    store.flush().await.unwrap();
    let (closed, reading) = (std::sync::mpsc::channel(), std::sync::mpsc::channel());
    let reader = std::thread::spawn({
        let store = Arc::clone(&store);
        move || {
            store.read(|txn| {
                reading.0.send(()).unwrap();
                closed.1.recv().unwrap();
                super::log::find_envelope_json(txn, ID)
            })
        }
    });
    reading.1.recv().unwrap();
    assert!(matches!(Store::open(dir.path(), 0), Err(StoreError::Open { .. })));
    store.close();
    let reopened = Store::open(dir.path(), 0).unwrap();
    reopened
        .append_envelope(sample_summary(EnvelopeId([2; 16])), ENTRY, b"two".to_vec(), None)
        .await
        .unwrap();
    closed.0.send(()).unwrap();
    assert_eq!(reader.join().unwrap(), Err(StoreError::Closed));
    assert_eq!(store.find_envelope(ID), Err(StoreError::Closed));
    assert_eq!(store.reputation(&[1; 32]), Err(StoreError::Closed));
    assert_eq!(reopened.find_envelope(ID), Ok(Some(b"one".to_vec())));
}

#[test]
fn invalid_or_already_open_database_fails_to_open() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join(FILE), "not a database at all").unwrap();
    let error = Store::open(dir.path(), 0).unwrap_err();
    assert!(error.to_string().contains("node.redb"), "{error}");
    let other_dir = tempfile::tempdir().unwrap();
    let first = Store::open(other_dir.path(), 0).unwrap();
    assert!(
        matches!(Store::open(other_dir.path(), 0), Err(StoreError::Open { .. })),
        "opened twice"
    );
    drop(first);
}

#[tokio::test]
async fn acknowledged_writes_survive_torn_writes() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    let mut crash_count = 0;
    for id in 0..12 {
        store
            .append_envelope(sample_summary(EnvelopeId([id; 16])), ENTRY, vec![id; 3000], None)
            .await
            .unwrap();
        store.record_nonce(nonce(id), [7; 32], 1000, i64::MIN).await.unwrap();
        let next = EnvelopeId([100 + id; 16]);
        disk.record_crash_images(true);
        store.append_envelope(sample_summary(next), ENTRY, vec![id; 3000], None).await.unwrap();
        disk.record_crash_images(false);
        // Power failure during the third operation, with any subset of its sectors on disk.
        for crash_image in disk.take_crash_images() {
            let recovered = crash_image.open();
            assert!(!crash_image.was_repaired(), "recovery needed a full file scan");
            for earlier in 0..=id {
                let found = recovered.find_envelope(EnvelopeId([earlier; 16]));
                assert_eq!(found, Ok(Some(vec![earlier; 3000])), "{id}");
            }
            assert_eq!(
                recovered.load_replay_window(1000).unwrap().nonces.len(),
                usize::from(id) + 1
            );
            let found = recovered.find_envelope(next).unwrap();
            assert!(
                found.is_none_or(|found| found == vec![id; 3000]),
                "the envelope is partially written"
            );
            crash_count += 1;
        }
    }
    assert!(crash_count >= 12 * 8, "{crash_count}");
}

#[tokio::test]
async fn acknowledged_writes_survive_an_io_error_at_any_point() {
    for ops_before_failure in 0..200 {
        let disk = SimulatedDisk::default();
        let store = disk.open();
        store.append_envelope(sample_summary(ID), ENTRY, b"one".to_vec(), None).await.unwrap();
        disk.fail_after(ops_before_failure);
        let second = store.record_nonce(nonce(1), [7; 32], 1000, i64::MIN).await;
        let third = store
            .append_envelope(sample_summary(EnvelopeId([3; 16])), ENTRY, b"three".to_vec(), None)
            .await;
        if third.is_ok() {
            assert!(
                ops_before_failure > 5,
                "{ops_before_failure} writes were enough for two transactions"
            );
            return;
        }
        assert!(second.is_ok() || store.current_write_error().is_some(), "{ops_before_failure}");
        disk.recover();
        drop(store);
        let recovered = disk.after_power_cut().open();
        assert_eq!(recovered.find_envelope(ID), Ok(Some(b"one".to_vec())), "{ops_before_failure}");
        if second.is_ok() {
            let retry = recovered.record_nonce(nonce(1), [7; 32], 1000, i64::MIN).await;
            assert_eq!(retry, Ok(NonceCheckResult::Seen), "{ops_before_failure}");
        }
    }
    panic!("a transaction does not take hundreds of writes");
}

#[tokio::test]
async fn truncating_the_replay_window_raises_its_cutoff() {
    let store = SimulatedDisk::default().open();
    for id in 1..=6 {
        store.record_nonce(nonce(id), [7; 32], 100 * i64::from(id), i64::MIN).await.unwrap();
    }
    let all = store.load_replay_window(6).unwrap();
    assert_eq!((all.nonces.len(), all.eviction_cutoff_ms), (6, i64::MIN));
    let truncated = store.load_replay_window(4).unwrap();
    assert_eq!(
        truncated.nonces.iter().map(|(_, expires_ms)| *expires_ms).collect::<Vec<_>>(),
        [600, 500, 400, 300]
    );
    assert_eq!(truncated.eviction_cutoff_ms, 200, "the cutoff covers the omitted nonces");
    // Expired nonces are not loaded, even before they are removed.
    store.record_nonce(nonce(7), [7; 32], 700, 650).await.unwrap();
    assert_eq!(store.load_replay_window(4).unwrap().nonces, [(nonce(7), 700)]);
}

#[tokio::test]
async fn accepted_envelope_is_recognized_by_content_hash_until_it_expires() {
    let store = SimulatedDisk::default().open();
    let id = nonce(1).id;
    assert_eq!(store.is_envelope_already_accepted(id, &[7; 32]), Ok(false));
    store.record_nonce(nonce(1), [7; 32], 100, i64::MIN).await.unwrap();
    // Another sender may use the same id; neither hides the other.
    let other = Nonce { public_key: [1; 32], id };
    store.record_nonce(other, [8; 32], 200, i64::MIN).await.unwrap();
    assert_eq!(store.is_envelope_already_accepted(id, &[7; 32]), Ok(true));
    assert_eq!(store.is_envelope_already_accepted(id, &[8; 32]), Ok(true));
    assert_eq!(store.is_envelope_already_accepted(id, &[9; 32]), Ok(false));
    assert_eq!(store.is_envelope_already_accepted(EnvelopeId([2; 16]), &[7; 32]), Ok(false));
    store.record_nonce(nonce(3), [7; 32], 300, 100).await.unwrap();
    assert_eq!(store.is_envelope_already_accepted(id, &[7; 32]), Ok(false), "it has expired");
    assert_eq!(store.is_envelope_already_accepted(id, &[8; 32]), Ok(true));
}

#[tokio::test]
async fn a_damaged_page_is_an_error_that_names_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.redb");
    let store = Store::open(dir.path(), 0).unwrap();
    store.append_envelope(sample_summary(ID), ENTRY, b"one".to_vec(), None).await.unwrap();
    drop(store);
    let original = std::fs::read(&path).unwrap();
    let mut failures = 0;
    for page in 1..16 {
        let mut bytes = original.clone();
        let Some(byte) = bytes.get_mut(page * 4096) else { break };
        *byte = 0xa5;
        std::fs::write(&path, bytes).unwrap();
        if let Err(error) = Store::open(dir.path(), 0) {
            assert!(error.to_string().contains("node.redb"), "{error}");
            failures += 1;
        }
    }
    assert!(failures > 0, "no corrupted page was detected");
}

#[tokio::test]
async fn writes_fail_after_the_file_is_moved_or_modified_externally() {
    let dir = tempfile::tempdir().unwrap();
    let (path, moved_path) = (dir.path().join(FILE), dir.path().join("away"));
    let store = Store::open(dir.path(), 0).unwrap();
    store.append_envelope(sample_summary(ID), ENTRY, b"one".to_vec(), None).await.unwrap();
    fs::rename(&path, &moved_path).unwrap();
    let two = EnvelopeId([2; 16]);
    for is_replaced in [false, true] {
        if is_replaced {
            fs::write(&path, "another").unwrap();
        }
        let error = store
            .append_envelope(sample_summary(two), ENTRY, b"two".to_vec(), None)
            .await
            .unwrap_err();
        assert!(error.to_string().contains("moved or removed"), "{error}");
        assert_eq!(store.current_write_error().as_deref(), Some(&error));
    }
    // The store recovers by itself once the file is back.
    fs::rename(&moved_path, &path).unwrap();
    while store.current_write_error().is_some() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    assert_eq!(
        store.append_envelope(sample_summary(two), ENTRY, b"two".to_vec(), None).await,
        Ok(AppendOutcome::New)
    );
    let other = tempfile::tempdir().unwrap();
    drop(Store::open(other.path(), 0).unwrap());
    fs::copy(other.path().join(FILE), &path).unwrap();
    // Detection needs no write to trigger it.
    while store.current_write_error().is_none() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    let error =
        store.append_envelope(sample_summary(two), ENTRY, b"two".to_vec(), None).await.unwrap_err();
    assert!(error.to_string().contains("another program"), "{error}");
}
