//! Tampering tests on short audit chains.

use std::io::Cursor;

use proptest::prelude::*;

use super::*;

fn call(number: u64) -> AuditEvent {
    AuditEvent::Call(AuditedApiCall {
        request_id: format!("id-{number}"),
        method: "POST".to_owned(),
        route: "/api/v1/identity/sign".to_owned(),
        peer: "loopback".to_owned(),
        address: "127.0.0.1".to_owned(),
        caller: "owner".to_owned(),
    })
}

/// `count` records as lines, and the head after them.
fn chain(count: u64) -> (Vec<Vec<u8>>, AuditChainHead) {
    let mut head = AuditChainHead::START;
    let lines = (1..=count).map(|number| head.append_record(&call(number), 1000)).collect();
    (lines, head)
}

fn read(
    lines: &[Vec<u8>],
    expected_head: AuditChainHead,
) -> (AuditChainIntegrity, AuditChainHead, Vec<AuditRecord>) {
    let mut head = AuditChainHead::START;
    let mut records = Vec::new();
    let bytes = lines.concat();
    let integrity =
        read_and_verify_records(&mut Cursor::new(bytes), &mut head, expected_head, &mut |record| {
            records.push(record);
        });
    (integrity.unwrap(), head, records)
}

fn broken_at(integrity: AuditChainIntegrity) -> u64 {
    let AuditChainIntegrity::Broken { line, .. } = integrity else {
        panic!("not broken: {integrity:?}")
    };
    line
}

#[test]
fn appended_records_are_read_back() {
    let (mut lines, mut head) = chain(3);
    lines.push(head.append_record(&AuditEvent::Truncated { bytes: 7 }, -5));
    let (integrity, read_head, records) = read(&lines, head);
    assert_eq!((integrity, read_head, records.len()), (AuditChainIntegrity::Complete, head, 4));
    assert_eq!(records[1].event, call(2));
    assert_eq!((records[3].seq, records[3].at_ms), (4, -5));
    assert_eq!(records[3].event, AuditEvent::Truncated { bytes: 7 });
    assert_eq!(records[0].previous_head(), AuditChainHead::START);
}

#[test]
fn record_encoding_matches_documented_format() {
    let (lines, _) = chain(1);
    let zeros = "0".repeat(64);
    let unhashed = format!(
        "{{\"address\":\"127.0.0.1\",\"at_ms\":1000,\"caller\":\"owner\",\"event\":\"call\",\"method\":\"POST\",\
         \"peer\":\"loopback\",\"prev\":\"{zeros}\",\"request_id\":\"id-1\",\
         \"route\":\"/api/v1/identity/sign\",\"seq\":1}}"
    );
    let hash = blake3::hash(format!("bizra-audit-v1:{unhashed}").as_bytes()).to_hex();
    let line = unhashed.replace("\"method\"", &format!("\"hash\":\"{hash}\",\"method\""));
    assert_eq!(String::from_utf8(lines[0].clone()).unwrap(), format!("{line}\n"));
}

#[test]
fn removed_record_is_detected_at_any_position() {
    let (lines, head) = chain(6);
    for removed in 0..5 {
        let mut tampered = lines.clone();
        tampered.remove(removed);
        assert_eq!(broken_at(read(&tampered, head).0), removed as u64 + 1);
    }
    // Removing the last record leaves a valid chain that ends before the anchor.
    let (integrity, reached, _) = read(&lines[..5], head);
    assert_eq!(integrity, AuditChainIntegrity::Complete);
    assert!(reached.seq < head.seq);
}

#[test]
fn reordered_or_duplicated_records_are_detected() {
    let (lines, head) = chain(5);
    for (a, b) in [(0, 1), (1, 3), (0, 4), (3, 4)] {
        let mut swapped = lines.clone();
        swapped.swap(a, b);
        assert_eq!(broken_at(read(&swapped, head).0), a as u64 + 1);
    }
    let mut repeated = lines.clone();
    repeated.insert(2, lines[1].clone());
    assert_eq!(
        read(&repeated, head).0,
        AuditChainIntegrity::Broken {
            line: 3,
            offset: (lines[0].len() + lines[1].len()) as u64,
            problem: AuditChainError::OutOfOrder { expected: 3, found: 2 }
        }
    );
}

#[test]
fn rewritten_record_breaks_the_chain() {
    let (mut lines, head) = chain(4);
    let mut forged = AuditChainHead::START;
    forged.append_record(&call(1), 1000);
    lines[1] = forged.append_record(&call(99), 1000);
    assert_eq!(read(&lines, head).0, broken(3, &lines, AuditChainError::BrokenLink));
    // A fully rewritten suffix does not match the anchor either.
    lines[2] = forged.append_record(&call(3), 1000);
    lines[3] = forged.append_record(&call(4), 1000);
    assert_eq!(read(&lines, head).0, broken(4, &lines, AuditChainError::AnchorMismatch));
}

fn broken(line: u64, lines: &[Vec<u8>], problem: AuditChainError) -> AuditChainIntegrity {
    let before = lines.iter().take(usize::try_from(line).unwrap() - 1);
    AuditChainIntegrity::Broken {
        line,
        offset: before.map(|line| line.len() as u64).sum(),
        problem,
    }
}

#[test]
fn truncated_last_record_is_reported_as_torn() {
    let (lines, head) = chain(3);
    let bytes = lines.concat();
    let intact_len = lines[0].len() + lines[1].len();
    for end_at in intact_len + 1..bytes.len() {
        let mut head_read = AuditChainHead::START;
        let integrity =
            read_and_verify_records(&mut &bytes[..end_at], &mut head_read, head, &mut |_| {})
                .unwrap();
        assert_eq!(
            (integrity, head_read.seq),
            (AuditChainIntegrity::Torn { offset: intact_len as u64 }, 2)
        );
    }
}

#[test]
fn endless_line_is_rejected_without_buffering() {
    let mut endless = std::io::repeat(b'x').take(1 << 40);
    let mut buffered = std::io::BufReader::new(&mut endless);
    let integrity = read_and_verify_records(
        &mut buffered,
        &mut AuditChainHead::START.clone(),
        AuditChainHead::START,
        &mut |_| {},
    );
    assert_eq!(
        integrity.unwrap(),
        AuditChainIntegrity::Broken { line: 1, offset: 0, problem: AuditChainError::NotARecord }
    );
}

#[test]
fn any_bit_flip_is_detected() {
    let (lines, head) = chain(2);
    let bytes = lines.concat();
    for at in 0..bytes.len() {
        for bit in 0..8 {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << bit;
            let mut reached = AuditChainHead::START;
            let integrity =
                read_and_verify_records(&mut &changed[..], &mut reached, head, &mut |_| {})
                    .unwrap();
            assert!(
                integrity != AuditChainIntegrity::Complete || reached != head,
                "byte {at}, bit {bit}"
            );
        }
    }
}

#[test]
fn chain_bounds_round_trip() {
    let (_, last) = chain(3);
    let bounds = AuditChainBounds { first: AuditChainHead { seq: 1, hash: [7; 32] }, last };
    let bytes = bounds.to_bytes();
    assert_eq!(bytes.len(), ANCHOR_BYTES);
    assert_eq!(AuditChainBounds::from_bytes(&bytes), Some(bounds));
    let largest = AuditChainBounds {
        first: last,
        last: AuditChainHead { seq: u64::MAX >> 11, hash: [9; 32] },
    };
    assert_eq!(largest.to_bytes().len(), ANCHOR_BYTES);
    let backwards = AuditChainBounds { first: last, last: AuditChainHead::START };
    for wrong in [&b""[..], b"{}", &bytes[..100], &backwards.to_bytes()] {
        assert_eq!(AuditChainBounds::from_bytes(wrong), None);
    }
}

#[test]
fn archive_names_round_trip_and_sort() {
    assert_eq!(parse_archive_name(&archive_name(7)), Some(7));
    assert!(archive_name(99) < archive_name(100));
    for other in ["audit.log", "audit-7.log", "audit-.log", "audit-0000000000000000000x.log"] {
        assert_eq!(parse_archive_name(other), None, "{other}");
    }
}

proptest! {
    #[test]
    fn no_line_makes_the_reader_panic(line in proptest::collection::vec(any::<u8>(), 0..400)) {
        let mut head = AuditChainHead::START;
        prop_assert!(head.verify_next(&line).is_err());
        prop_assert_eq!(head, AuditChainHead::START);
        let _ = AuditChainBounds::from_bytes(&line);
    }

    #[test]
    fn arbitrary_records_round_trip(
        text in ".{0,60}", at_ms in -1_000_000_000_000_i64..4_000_000_000_000, bytes in 0..1_u64 << 50
    ) {
        let call = AuditedApiCall {
            request_id: text.clone(),
            method: text.clone(),
            route: text.clone(),
            peer: text.clone(),
            address: text.clone(),
            caller: text.clone(),
        };
        let event = AuditEvent::Call(call.clone());
        let outcome = AuditEvent::Outcome { call, change: text.clone(), outcome: text };
        let mut written = AuditChainHead::START;
        let mut lines = written.append_record(&event, at_ms);
        lines.extend(written.append_record(&AuditEvent::Truncated { bytes }, at_ms));
        lines.extend(written.append_record(&outcome, at_ms));
        let (mut head, mut records) = (AuditChainHead::START, Vec::new());
        let integrity = read_and_verify_records(&mut &lines[..], &mut head, written, &mut |record| {
            records.push(record);
        });
        prop_assert_eq!(integrity.unwrap(), AuditChainIntegrity::Complete);
        prop_assert_eq!(&records[0].event, &event);
        prop_assert_eq!(&records[1].event, &AuditEvent::Truncated { bytes });
        prop_assert_eq!(&records[2].event, &outcome);
    }
}
