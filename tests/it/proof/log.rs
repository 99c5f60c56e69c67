//! Tests of envelope batches, the envelope log and its pagination, foreign parents, and full replay windows.

use bizra_omega::messages::envelope::{BATCH_BYTES_MAX, BATCH_MAX};
use bizra_proof::envelope::EnvelopeLogPageQuery;
use bizra_proof::identity::NodeKey;

use super::*;

impl ProofFixture {
    async fn verify_many(&self, items: Vec<Bytes>) -> Vec<VerifyReport> {
        self.call_envelope(|reply| EnvelopeMsg::VerifyMany {
            items: items.clone(),
            requires_fresh: true,
            reply,
        })
        .await
    }

    async fn log(&self, page: EnvelopeLogPageQuery) -> Vec<EnvelopeSummary> {
        self.call_envelope(|reply| EnvelopeMsg::Log { page, reply }).await.unwrap()
    }
}

/// Creates an envelope signed by another node.
fn foreign_envelope(key: &NodeKey, draft: EnvelopeDraft) -> Value {
    let unsigned = draft.into_unsigned_envelope(key.public_key()).unwrap();
    let signed = key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
    unsigned.attach_signature(&signed).unwrap().to_value()
}

fn last_check_detail(report: &VerifyReport) -> String {
    report.checks.last().unwrap().detail.clone().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batch_verification_matches_individual_verification() {
    let fixture = proof_fixture().await;
    let parent = fixture.create(&draft(1, json!("parent"))).await.unwrap();
    let known =
        ParentEnvelopeRef { id: parent.summary.id, content_hash: parent.summary.content_hash };
    let wrong_hash = ParentEnvelopeRef { content_hash: [0; 32], ..known.clone() };
    let mut items = Vec::new();
    for number in 0..120_u8 {
        let provenance = match number % 3 {
            0 => Vec::new(),
            1 => vec![known.clone()],
            _ => vec![known.clone(), wrong_hash.clone()],
        };
        let payload = json!("x".repeat(usize::from(number) * 300));
        let draft = EnvelopeDraft { provenance, ..draft(number, payload) };
        let mut json = foreign_envelope(&NodeKey::from_secret(&[9; 32]), draft);
        match number % 7 {
            1 => json["ttl"] = json!(61),
            2 => json["payload"] = json!(1),
            3 => json["public_key"] = json!("00".repeat(32)),
            4 => json["timestamp"] = json!("2036-01-01T00:00:00.123Z"),
            5 => json["signature"] = json!(number),
            _ => (),
        }
        items.push(Bytes::from(json.to_string()));
    }
    items.extend([Bytes::new(), Bytes::from_static(b"\xff{"), Bytes::from_static(b"[[[[")]);
    let batch = fixture.verify_many(items.clone()).await;
    assert_eq!(batch.len(), items.len());
    let valid = batch.iter().filter(|report| report.is_valid()).count();
    assert!((10..100).contains(&valid), "{valid}");
    for (item, in_batch) in items.into_iter().zip(batch) {
        let single = fixture
            .call_envelope(|reply| EnvelopeMsg::Verify {
                bytes: item.clone(),
                requires_fresh: true,
                reply,
            })
            .await;
        assert_eq!(in_batch, single);
    }
    assert_eq!(fixture.verify_many(Vec::new()).await, []);
}

#[tokio::test]
async fn a_batch_of_envelopes_over_a_limit_is_refused_as_a_whole() {
    let fixture = proof_fixture().await;
    let large = Bytes::from(vec![b' '; BATCH_BYTES_MAX / 4]);
    for items in [vec![Bytes::new(); BATCH_MAX + 1], vec![large; 5]] {
        let reports = fixture.verify_many(items.clone()).await;
        assert_eq!(reports.len(), items.len());
        assert!(reports.iter().all(|it| it.code == Some(RejectCode::RejectQuota)), "{reports:?}");
    }
    let at_limit = fixture.verify_many(vec![Bytes::new(); BATCH_MAX]).await;
    assert!(at_limit.iter().all(|it| it.code == Some(RejectCode::RejectSchema)));
}

#[tokio::test]
async fn a_foreign_envelope_is_a_known_parent_once_consumed() {
    static CLOCK: AtomicI64 = AtomicI64::new(NOW_MS);
    let fixture =
        proof_fixture_with(|| CLOCK.load(Ordering::SeqCst), ReplayWindowLimits::default()).await;
    let parent = foreign_envelope(&NodeKey::from_secret(&[9; 32]), draft(1, json!("parent")));
    let hash = from_hex(parent["content_hash"].as_str().unwrap()).unwrap();
    let known = ParentEnvelopeRef { id: EnvelopeId([1; 16]), content_hash: hash };
    let child =
        EnvelopeDraft { provenance: vec![known.clone()], ttl_s: 3600, ..draft(2, json!("child")) };
    let child = fixture.create(&child).await.unwrap();
    assert_eq!(
        last_check_detail(&fixture.verify(&child.to_value()).await),
        "unresolved: 1 of 1 parents"
    );
    assert!(fixture.consume(&parent).await.is_valid());
    assert_eq!(
        last_check_detail(&fixture.verify(&child.to_value()).await),
        "resolved: 1 of 1 parents"
    );
    inject_fault(&fixture.root, "envelope", InjectableFault::Kill).await;
    assert_eq!(
        last_check_detail(&fixture.verify(&child.to_value()).await),
        "resolved: 1 of 1 parents"
    );
    // Other nodes choose their own ids, so different content under the same id is an unknown parent, not a forgery.
    let other = ParentEnvelopeRef { content_hash: [0; 32], ..known };
    let other = EnvelopeDraft { provenance: vec![other], ..draft(3, json!("child")) };
    let other = fixture.create(&other).await.unwrap();
    let report = fixture.verify(&other.to_value()).await;
    assert_eq!(
        (report.is_valid(), last_check_detail(&report)),
        (true, "unresolved: 1 of 1 parents".into())
    );
    // The parent is known only as long as its nonce is retained.
    CLOCK.store(NOW_MS + 100_000, Ordering::SeqCst);
    let late = EnvelopeDraft { timestamp_ms: NOW_MS + 100_000, ..draft(4, json!(1)) };
    let late = foreign_envelope(&NodeKey::from_secret(&[9; 32]), late);
    assert!(fixture.consume(&late).await.is_valid());
    assert_eq!(
        last_check_detail(&fixture.verify(&child.to_value()).await),
        "unresolved: 1 of 1 parents"
    );
}

#[tokio::test]
async fn a_window_that_is_full_refuses_every_sender_also_after_a_restart() {
    let limits = ReplayWindowLimits { nonces_max: 3, per_sender_max: 2 };
    let fixture = proof_fixture_with(fixed_clock, limits).await;
    let envelope_from = |sender: u8, id: u8| {
        foreign_envelope(&NodeKey::from_secret(&[sender; 32]), draft(id, json!(1)))
    };
    assert!(fixture.consume(&envelope_from(1, 1)).await.is_valid());
    assert!(fixture.consume(&envelope_from(1, 2)).await.is_valid());
    // One sender cannot use the other senders' slots.
    assert_eq!(fixture.consume(&envelope_from(1, 3)).await.code, Some(RejectCode::RejectQuota));
    assert!(fixture.consume(&envelope_from(2, 1)).await.is_valid());
    for fault in [InjectableFault::Kill, InjectableFault::Panic] {
        assert_eq!(fixture.consume(&envelope_from(3, 1)).await.code, Some(RejectCode::RejectQuota));
        // Stored nonces are not evicted.
        assert_eq!(
            fixture.consume(&envelope_from(1, 1)).await.code,
            Some(RejectCode::RejectReplay)
        );
        assert_eq!(
            fixture.consume(&envelope_from(2, 1)).await.code,
            Some(RejectCode::RejectReplay)
        );
        inject_fault(&fixture.root, "envelope", fault).await;
    }
}

#[tokio::test]
async fn the_log_records_each_envelope_with_its_time_and_constitution() {
    let fixture = proof_fixture().await;
    let mut summaries = Vec::new();
    for id in 1..=5 {
        let timestamp_ms = NOW_MS - 1000 * i64::from(id % 3);
        let draft = EnvelopeDraft { timestamp_ms, ..draft(id, json!(id)) };
        summaries.push(fixture.create(&draft).await.unwrap().summary);
        // A repeated request is not logged again.
        fixture.create(&draft).await.unwrap();
    }
    summaries.sort_by_key(|head| std::cmp::Reverse((head.at_ms, head.id)));
    inject_fault(&fixture.root, "envelope", InjectableFault::Kill).await;
    let page = EnvelopeLogPageQuery { limit: usize::MAX, since_ms: i64::MIN, after: None };
    assert_eq!(fixture.log(page).await, summaries);
    assert_eq!(
        fixture.log(EnvelopeLogPageQuery { limit: 2, after: Some(summaries[1].id), ..page }).await,
        summaries[2..4]
    );
    assert_eq!(
        fixture.log(EnvelopeLogPageQuery { since_ms: NOW_MS, ..page }).await,
        summaries[..1]
    );
    let constitution = domain_separated_digest(b"constitution");
    assert!(summaries.iter().all(|head| head.constitution == *constitution.as_bytes()));
    // An envelope that was only consumed here is not in the log.
    let other = foreign_envelope(&NodeKey::from_secret(&[9; 32]), draft(9, json!(1)));
    assert!(fixture.consume(&other).await.is_valid());
    assert_eq!(fixture.log(page).await, summaries);
}
