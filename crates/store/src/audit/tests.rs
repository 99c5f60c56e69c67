//! Audit file tests: crashes, tampering and rotation.

use std::fs::{self, OpenOptions};
use std::io::BufReader;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use bizra_proof::audit::{
    ANCHOR_NAME, AuditChainBounds, AuditChainHead, AuditChainIntegrity, AuditedApiCall, FILE_NAME,
    parse_archive_name, read_and_verify_records,
};

use super::*;

fn call(number: usize) -> AuditEvent {
    AuditEvent::Call(AuditedApiCall {
        request_id: format!("id-{number}"),
        method: "POST".to_owned(),
        route: "/r".to_owned(),
        peer: "loopback".to_owned(),
        address: "127.0.0.1".to_owned(),
        caller: "owner".to_owned(),
    })
}

fn new_log(dir: &Path, limits: AuditLogRotationLimits) -> AuditLog {
    AuditLog::new(dir, limits, || 1000)
}

fn start_log(dir: &Path) -> AuditLog {
    let log = new_log(dir, AuditLogRotationLimits::default());
    log.start().unwrap();
    log
}

async fn append(log: &AuditLog, count: usize) -> u64 {
    let mut last = 0;
    for number in 0..count {
        last = log.append(call(number)).await.unwrap();
    }
    last
}

/// Reads all records as `bizra audit verify` does; returns the events, the end state and the chain head.
fn read_and_verify(dir: &Path) -> (Vec<AuditEvent>, AuditChainIntegrity, AuditChainHead) {
    let anchor = AuditChainBounds::from_bytes(&fs::read(dir.join(ANCHOR_NAME)).unwrap()).unwrap();
    let mut paths: Vec<PathBuf> = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| parse_archive_name(path.file_name().unwrap().to_str().unwrap()).is_some())
        .collect();
    paths.sort();
    paths.push(dir.join(FILE_NAME));
    let (mut head, mut events, mut integrity) =
        (anchor.first, Vec::new(), AuditChainIntegrity::Complete);
    for path in paths {
        assert_eq!(integrity, AuditChainIntegrity::Complete);
        let mut reader = BufReader::new(fs::File::open(path).unwrap());
        let mut visit = |record: bizra_proof::audit::AuditRecord| events.push(record.event);
        integrity =
            read_and_verify_records(&mut reader, &mut head, anchor.last, &mut visit).unwrap();
    }
    assert!(head.seq >= anchor.last.seq, "the anchor is ahead");
    (events, integrity, head)
}

fn modify_file(path: &Path, modify: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    modify(&mut bytes);
    fs::write(path, bytes).unwrap();
}

#[tokio::test]
async fn sequence_numbers_continue_across_restarts_and_files_are_owner_only() {
    let dir = tempfile::tempdir().unwrap();
    for start in 0..3 {
        let log = start_log(dir.path());
        assert_eq!(append(&log, 5).await, 5 * (start + 1));
    }
    let (events, integrity, head) = read_and_verify(dir.path());
    assert_eq!((events.len(), integrity, head.seq), (15, AuditChainIntegrity::Complete, 15));
    for name in [FILE_NAME, ANCHOR_NAME] {
        let mode = fs::metadata(dir.path().join(name)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_appends_get_distinct_sequence_numbers() {
    let dir = tempfile::tempdir().unwrap();
    let log = Arc::new(start_log(dir.path()));
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..200 {
        let log = Arc::clone(&log);
        tasks.spawn(async move { log.append(call(number)).await.unwrap() });
    }
    let mut numbers = tasks.join_all().await;
    numbers.sort_unstable();
    assert_eq!(numbers, (1..=200).collect::<Vec<u64>>());
    assert_eq!(read_and_verify(dir.path()).0.len(), 200);
}

#[tokio::test]
async fn torn_tail_is_truncated_and_the_truncation_is_logged() {
    for (garbage, truncated_bytes) in [
        (&b"{\"address\":\"127.0"[..], 17),
        (b"\0\0\0\0\0\0\0\0", 8),
        (b"garbage\nand more\n", 17),
        (b"{}\n", 3),
    ] {
        let dir = tempfile::tempdir().unwrap();
        append(&start_log(dir.path()), 3).await;
        modify_file(&dir.path().join(FILE_NAME), |bytes| bytes.extend_from_slice(garbage));
        assert_eq!(append(&start_log(dir.path()), 1).await, 5);
        let (events, integrity, _) = read_and_verify(dir.path());
        assert_eq!((events.len(), integrity), (5, AuditChainIntegrity::Complete));
        assert_eq!(events[3], AuditEvent::Truncated { bytes: truncated_bytes });
    }
}

#[tokio::test]
async fn a_record_that_was_written_and_not_yet_anchored_stays() {
    let dir = tempfile::tempdir().unwrap();
    let log = start_log(dir.path());
    append(&log, 2).await;
    let anchor = fs::read(dir.path().join(ANCHOR_NAME)).unwrap();
    append(&log, 1).await;
    drop(log);
    // Simulate a power failure that loses the anchor's last writes.
    fs::write(dir.path().join(ANCHOR_NAME), anchor).unwrap();
    assert_eq!(append(&start_log(dir.path()), 1).await, 4);
}

#[tokio::test]
async fn log_fails_to_start_if_acknowledged_records_are_damaged() {
    type Attack = fn(&Path);
    let attacks: [(&str, Attack); 6] = [
        ("changed", |dir| modify_file(&dir.join(FILE_NAME), |bytes| bytes[12] ^= 1)),
        ("cut", |dir| modify_file(&dir.join(FILE_NAME), |bytes| bytes.truncate(bytes.len() - 9))),
        ("emptied", |dir| modify_file(&dir.join(FILE_NAME), Vec::clear)),
        ("removed", |dir| fs::remove_file(dir.join(FILE_NAME)).unwrap()),
        ("unanchored", |dir| fs::remove_file(dir.join(ANCHOR_NAME)).unwrap()),
        ("anchor changed", |dir| modify_file(&dir.join(ANCHOR_NAME), |bytes| bytes[3] ^= 1)),
    ];
    for (attack, tamper) in attacks {
        let dir = tempfile::tempdir().unwrap();
        append(&start_log(dir.path()), 3).await;
        tamper(dir.path());
        let before = fs::read(dir.path().join(FILE_NAME)).unwrap_or_default();
        let error =
            new_log(dir.path(), AuditLogRotationLimits::default()).start().unwrap_err().to_string();
        assert!(error.contains("audit."), "{attack}: {error}");
        assert_eq!(fs::read(dir.path().join(FILE_NAME)).unwrap_or_default(), before, "{attack}");
    }
}

#[tokio::test]
async fn appends_fail_until_a_deleted_file_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let log = start_log(dir.path());
    append(&log, 2).await;
    let (path, temp_path) = (dir.path().join(FILE_NAME), dir.path().join("aside"));
    let contents = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(log.append(call(1)).await.is_err(), "an append to an unlinked file must fail");
    assert!(matches!(log.append(call(1)).await, Err(AuditError::WriteFailed(_))));
    tokio::time::sleep(RETRY_BACKOFF + Duration::from_millis(50)).await;
    assert!(log.append(call(1)).await.is_err());
    fs::write(&temp_path, &contents).unwrap();
    fs::rename(&temp_path, &path).unwrap();
    tokio::time::sleep(RETRY_BACKOFF + Duration::from_millis(50)).await;
    assert_eq!(log.append(call(9)).await.unwrap(), 3);
    assert!(!log.has_writer_exited());
}

#[tokio::test]
async fn externally_appended_data_is_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let log = start_log(dir.path());
    append(&log, 2).await;
    let mut file = OpenOptions::new().append(true).open(dir.path().join(FILE_NAME)).unwrap();
    io::Write::write_all(&mut file, b"forged\n").unwrap();
    assert!(log.append(call(1)).await.is_err());
    tokio::time::sleep(RETRY_BACKOFF + Duration::from_millis(50)).await;
    assert_eq!(log.append(call(2)).await.unwrap(), 4);
    let (events, ..) = read_and_verify(dir.path());
    assert_eq!(events[2], AuditEvent::Truncated { bytes: 7 });
}

#[tokio::test]
async fn full_file_is_rotated_and_the_hash_chain_continues() {
    let dir = tempfile::tempdir().unwrap();
    let limits = AuditLogRotationLimits { file_bytes_max: 2000, archives_max: 3 };
    let small = new_log(dir.path(), limits);
    small.start().unwrap();
    let last = append(&small, 40).await;
    drop(small);
    let (events, integrity, head) = read_and_verify(dir.path());
    assert_eq!((integrity, head.seq), (AuditChainIntegrity::Complete, last));
    let files = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap());
    let sizes: Vec<u64> = files.map(|entry| entry.metadata().unwrap().len()).collect();
    assert_eq!(sizes.len(), 3 + 2, "{sizes:?}");
    assert!(sizes.iter().all(|size| *size <= 2000), "{sizes:?}");
    assert!(events.len() < 40, "the oldest are not kept");
    // Simulate a crash during rotation, before the new file is created.
    fs::rename(dir.path().join(FILE_NAME), dir.path().join("audit-00000000000000000041.log")).ok();
    let current = fs::read(dir.path().join("audit-00000000000000000041.log")).unwrap();
    let first = current.split(|byte| *byte == b'\n').next().unwrap();
    let first_seq = bizra_proof::audit::AuditRecord::parse(first).unwrap().seq;
    let archive_path = dir.path().join(bizra_proof::audit::archive_name(first_seq));
    fs::rename(dir.path().join("audit-00000000000000000041.log"), archive_path).unwrap();
    let reopened = new_log(dir.path(), limits);
    reopened.start().unwrap();
    assert_eq!(append(&reopened, 1).await, last + 1);
    drop(reopened);
    assert_eq!(read_and_verify(dir.path()).1, AuditChainIntegrity::Complete);
}

#[tokio::test]
async fn symlink_is_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(dir.path().join("elsewhere"), dir.path().join(FILE_NAME)).unwrap();
    assert!(new_log(dir.path(), AuditLogRotationLimits::default()).start().is_err());
    assert!(!dir.path().join("elsewhere").exists());
}

#[tokio::test]
async fn start_is_idempotent_and_works_after_close() {
    let dir = tempfile::tempdir().unwrap();
    let log = start_log(dir.path());
    log.start().unwrap();
    assert_eq!(append(&log, 1).await, 1);
    log.close();
    assert!(log.has_writer_exited());
    assert!(matches!(log.append(call(1)).await, Err(AuditError::WriterStopped)));
    log.start().unwrap();
    assert_eq!(append(&log, 1).await, 2);
}
