//! Tests of the pattern memory actor's guarantees, including across crashes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::pattern::document::DocumentId;
use bizra_domain::pattern::feedback::PatternFeedback;
use bizra_domain::pattern::snapshot::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use bizra_domain::pattern::table::PatternSubmitOutcome;
use bizra_domain::pattern::{
    PatternEmbedding, PatternError, PatternId, PatternLimits, PatternSubmitterName, PatternTags,
    StorePatternInput,
};
use bizra_omega::actors::pattern_memory;
use bizra_omega::messages::event::{Event, EventOrLag, PatternEvent, Topic};
use bizra_omega::messages::pattern_memory::PatternMemoryError;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_store::Store;

use crate::patterns::fixture::{
    NOW_MS, PatternFixture, PatternSetup, distinct_text, pattern_draft, pattern_fixture,
};
use crate::support::random::Random;
use crate::support::{inject_fault, test_deadline, until};

fn no_filter() -> RecallFilter {
    RecallFilter::default()
}

#[tokio::test]
async fn a_pattern_is_recalled_by_similarity_until_forgotten() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let mut subscription = fixture.settings.events.subscribe(Topic::Patterns);
    let submitted =
        fixture.learn_one(pattern_draft("Ask before you delete a file.", &["style"], "a")).await;
    assert_eq!(submitted.outcome, PatternSubmitOutcome::New);
    fixture
        .learn_one(pattern_draft("The harbour closes at nine in winter.", &["place"], "b"))
        .await;
    let found = fixture.recall_by_text("may I delete this file? ask before", no_filter()).await;
    assert_eq!(found.first().map(|it| it.pattern.id), Some(submitted.pattern.id), "{found:?}");
    assert_eq!(found[0].content, "Ask before you delete a file.");
    // Identical text has the maximum similarity.
    let same = fixture.recall_by_text("Ask before you delete a file.", no_filter()).await;
    assert!(same[0].similarity > 0.999 && same[0].pattern.id == submitted.pattern.id);

    let tagged = |tag: &str| RecallFilter {
        tags: PatternTags::new(vec![tag.into()]).unwrap(),
        ..no_filter()
    };
    let query = "Ask before you delete a file.";
    assert_eq!(fixture.recall_by_text(query, tagged("style")).await.len(), 1);
    assert_eq!(fixture.recall_by_text(query, tagged("place")).await.len(), 0);
    let from_source = |source: &str| RecallFilter {
        source: Some(PatternSubmitterName::new(source).unwrap()),
        ..no_filter()
    };
    assert_eq!(fixture.recall_by_text(query, from_source("a")).await.len(), 1);
    assert_eq!(fixture.recall_by_text(query, from_source("b")).await.len(), 0);
    assert_eq!(
        fixture
            .recall_by_text(query, RecallFilter { is_elevated: Some(true), ..no_filter() })
            .await
            .len(),
        0
    );

    let merged =
        fixture.learn_one(pattern_draft("Ask before you delete a file.\n", &["style"], "b")).await;
    assert_eq!(merged.outcome, PatternSubmitOutcome::Merged);
    let changed =
        fixture.feedback(submitted.pattern.id, PatternFeedback::unsigned(true)).await.unwrap();
    assert_eq!(changed.pattern.confidence.value(), 0.55);
    fixture.forget(submitted.pattern.id).await.unwrap();
    assert!(fixture.recall_by_text(query, tagged("style")).await.is_empty());
    assert_eq!(fixture.find(submitted.pattern.id).await, None);
    let unknown = PatternError::NotFound(submitted.pattern.id);
    assert_eq!(
        fixture.forget(submitted.pattern.id).await,
        Err(PatternMemoryError::Pattern(unknown))
    );

    let id = submitted.pattern.id.to_string();
    let mut events = Vec::new();
    while events.len() < 5 {
        let Some(EventOrLag::Event(next)) = subscription.next().await else {
            panic!("expected an event")
        };
        let Event::Pattern(event) = next.event else { panic!("{next:?}") };
        events.push(event);
    }
    assert_eq!(events[0], PatternEvent::Learned { id: id.clone(), source: "a".into() });
    assert_eq!(events[2], PatternEvent::Merged { id: id.clone(), evidence: 2 });
    let is_feedback = |it: &PatternEvent| matches!(it, PatternEvent::Feedback { .. });
    assert!(is_feedback(&events[3]), "{events:?}");
    assert_eq!(events[4], PatternEvent::Forgotten { id });
    let metrics = fixture.metrics();
    for line in [
        "bizra_pattern_stored 1",
        "bizra_pattern_submissions_total{outcome=\"new\"} 2",
        "bizra_pattern_submissions_total{outcome=\"merged\"} 1",
        "bizra_pattern_feedbacks_total{outcome=\"positive\"} 1",
        "bizra_pattern_removed_total{reason=\"forgotten\"} 1",
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
}

#[tokio::test]
async fn vectors_of_different_embedders_are_never_compared() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let id = |version| EmbedderId { name: "own".into(), version, dimension: 2 };
    let embedding = |version| PatternEmbedding::new(id(version), &[1.0, 0.0]).unwrap();
    for version in [1, 2] {
        let draft = StorePatternInput::new(
            &format!("by version {version}"),
            PatternTags::default(),
            PatternSubmitterName::new("a").unwrap(),
            Some(embedding(version)),
        );
        assert_eq!(fixture.learn_one(draft.unwrap()).await.outcome, PatternSubmitOutcome::New);
    }
    let query = |version| {
        RecallQuery::new(QueryTextOrEmbedding::Embedding(embedding(version)), 10, None, no_filter())
            .unwrap()
    };
    for version in [1, 2] {
        let found = fixture.recall(query(version)).await;
        let contents: Vec<_> = found.iter().map(|it| it.content.as_str()).collect();
        assert_eq!(contents, [format!("by version {version}")]);
    }
    assert!(fixture.recall(query(3)).await.is_empty());
}

#[tokio::test]
async fn an_unembeddable_text_rejects_its_whole_batch() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let drafts = vec![pattern_draft("a text", &[], "a"), pattern_draft("\u{0}", &[], "a")];
    let result = fixture.learn(drafts).await;
    assert!(matches!(result, Err(PatternMemoryError::Embedding(_))), "{result:?}");
    assert_eq!(fixture.stats().await.usage.patterns, 0);
}

#[tokio::test]
async fn limits_are_enforced_and_reported() {
    let limits =
        PatternLimits { patterns_max: 3, source_patterns_max: 3, ..PatternLimits::default() };
    let fixture = pattern_fixture(PatternSetup { limits, ..PatternSetup::default() }).await;
    let mut ids = Vec::new();
    for number in 0..3 {
        ids.push(
            fixture.learn_one(pattern_draft(&distinct_text(number), &[], "a")).await.pattern.id,
        );
    }
    fixture.pin(ids[0]).await.unwrap();
    let fourth = fixture.learn_one(pattern_draft(&distinct_text(3), &[], "a")).await;
    assert_eq!(fourth.evicted, [ids[1]]);
    assert_eq!(fixture.find(ids[1]).await, None);
    for id in [ids[2], fourth.pattern.id] {
        fixture.pin(id).await.unwrap();
    }
    let full = fixture.learn(vec![pattern_draft(&distinct_text(4), &[], "a")]).await.unwrap();
    assert!(matches!(full[0], Err(PatternError::Full { .. })), "{full:?}");
    assert_eq!(fixture.stats().await.usage.patterns, 3);
    assert!(fixture.metrics().contains("bizra_pattern_removed_total{reason=\"evicted\"} 1"));
}

#[tokio::test]
async fn low_disk_space_blocks_only_learning() {
    let setup = PatternSetup::default();
    let first = pattern_fixture(setup).await;
    let id = first.learn_one(pattern_draft("a text to keep", &[], "a")).await.pattern.id;
    let dir = first.stop().await;
    let fixture =
        pattern_fixture(PatternSetup { dir, free_bytes_min: u64::MAX, ..PatternSetup::default() })
            .await;
    // Send them concurrently, so that they share a write.
    let (learned, changed) = tokio::join!(
        fixture.learn(vec![pattern_draft("another text", &[], "a")]),
        fixture.feedback(id, PatternFeedback::unsigned(true)),
    );
    assert!(matches!(learned, Err(PatternMemoryError::DiskFull(_))), "{learned:?}");
    assert_eq!(changed.unwrap().pattern.positives, 1);
    assert_eq!(fixture.recall_by_text("a text to keep", no_filter()).await.len(), 1);
    assert_eq!(fixture.list_all().await.len(), 1);
    fixture.forget(id).await.unwrap();
}

#[tokio::test]
async fn nothing_is_acknowledged_when_the_store_cannot_write_and_recall_works() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    fixture.learn_one(pattern_draft("a text to keep", &[], "a")).await;
    fixture.store.stop_writing();
    let result = fixture.learn(vec![pattern_draft("another text", &[], "a")]).await;
    assert!(matches!(result, Err(PatternMemoryError::Unavailable(_))), "{result:?}");
    assert_eq!(fixture.recall_by_text("a text to keep", no_filter()).await.len(), 1);
    assert!(
        fixture
            .recall_by_text("another text", no_filter())
            .await
            .iter()
            .all(|it| it.content != "another text")
    );
}

#[tokio::test]
async fn uses_are_persisted_and_unused_patterns_decay() {
    static CLOCK: AtomicI64 = AtomicI64::new(0);
    const DAY_MS: i64 = 86_400_000;
    let setup = PatternSetup { now_ms: || CLOCK.load(Ordering::SeqCst), ..PatternSetup::default() };
    let fixture = pattern_fixture(setup).await;
    let id = fixture.learn_one(pattern_draft("a text to use", &[], "a")).await.pattern.id;
    for _ in 0..8 {
        fixture.feedback(id, PatternFeedback::unsigned(true)).await.unwrap();
    }
    CLOCK.store(30 * DAY_MS, Ordering::SeqCst);
    let found = fixture.find(id).await.unwrap().pattern;
    assert_eq!(found.confidence_at(30 * DAY_MS).value(), 0.7);
    assert_eq!(fixture.recall_by_text("a text to use", no_filter()).await.len(), 1);
    // A graceful stop persists the use counts.
    inject_fault(&fixture.root, pattern_memory::NAME, InjectableFault::Stop).await;
    assert_eq!(fixture.stats().await.usage.patterns, 1);
    let found = fixture.find(id).await.unwrap().pattern;
    assert_eq!((found.uses, found.used_at_ms), (9, 30 * DAY_MS));
    assert_eq!(found.confidence.value(), 0.7);
}

#[tokio::test]
async fn acknowledged_patterns_survive_every_fault() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let mut known = Vec::new();
    for (number, fault) in (1..).zip([
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
    ]) {
        known.push(
            fixture.learn_one(pattern_draft(&distinct_text(number), &[], "a")).await.pattern.id,
        );
        inject_fault(&fixture.root, pattern_memory::NAME, fault).await;
        for (text_number, id) in (1..).zip(&known) {
            assert_eq!(
                fixture.find(*id).await.unwrap().content,
                distinct_text(text_number),
                "{fault:?}"
            );
            let recalled = fixture.recall_by_text(&distinct_text(text_number), no_filter()).await;
            assert_eq!(recalled[0].pattern.id, *id, "{fault:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_does_not_wait_for_a_batch_that_is_being_written() {
    let fixture = Arc::new(pattern_fixture(PatternSetup::default()).await);
    fixture.learn_one(pattern_draft("a text to keep", &[], "a")).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let (fixture, stop) = (Arc::clone(&fixture), Arc::clone(&stop));
        async move {
            let mut number = 0;
            while !stop.load(Ordering::SeqCst) {
                let drafts =
                    (number..number + 64).map(|it| pattern_draft(&distinct_text(it), &[], "w"));
                fixture.learn(drafts.collect()).await.unwrap();
                number += 64;
            }
            number
        }
    });
    // Every concurrent recall is consistent: acknowledged patterns, with their text.
    for _ in 0..200 {
        let found = fixture.recall_by_text("a text to keep", no_filter()).await;
        assert_eq!(found[0].content, "a text to keep");
    }
    stop.store(true, Ordering::SeqCst);
    let written = writer.await.unwrap();
    assert_eq!(fixture.stats().await.usage.patterns, written + 1);
}

/// Outcomes acknowledged to one writer.
#[derive(Default)]
struct AckedWrites {
    stored: BTreeMap<PatternId, (String, u64)>,
    forgotten: Vec<PatternId>,
    /// Patterns in an unknown state, because the call got no reply.
    unknown: Vec<PatternId>,
}

async fn run_writer(
    fixture: Arc<PatternFixture>,
    writer: u64,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
) -> AckedWrites {
    let mut acked = AckedWrites::default();
    let mut random = Random(writer + 1);
    let source = format!("writer{writer}");
    let mut number = writer << 32;
    while !stop.load(Ordering::SeqCst) {
        let picked = acked.stored.keys().nth(usize::try_from(random.below(5)).unwrap()).copied();
        match (random.below(8), picked) {
            (0, Some(id)) => {
                acked.stored.remove(&id);
                match fixture.memory.forget(test_deadline(), id).await {
                    Ok(Ok(_)) => acked.forgotten.push(id),
                    // The actor died during the call, which may or may not have taken effect.
                    _ => acked.unknown.push(id),
                }
            }
            (1 | 2, Some(id)) => {
                let feedback = PatternFeedback::unsigned(true);
                if let Ok(Ok(changed)) =
                    fixture.memory.feedback(test_deadline(), id, feedback).await
                {
                    acked.stored.get_mut(&id).unwrap().1 = changed.pattern.positives;
                }
            }
            (3, _) => {
                let recalled =
                    fixture.recall_by_text(&distinct_text(number), RecallFilter::default()).await;
                assert!(recalled.iter().all(|it| !acked.forgotten.contains(&it.pattern.id)));
            }
            _ => {
                let drafts = (0..=random.below(4))
                    .map(|it| pattern_draft(&distinct_text(number + it), &[], &source));
                for learned in fixture.learn(drafts.collect()).await.unwrap() {
                    let id = learned.unwrap().pattern.id;
                    acked.stored.insert(id, (distinct_text(number), 0));
                    acknowledged.fetch_add(1, Ordering::SeqCst);
                    number += 1;
                }
            }
        }
    }
    acked
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_and_store_agree_while_the_actor_is_killed_all_the_time() {
    let fixture = Arc::new(pattern_fixture(PatternSetup::default()).await);
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
            tokio::spawn(run_writer(Arc::clone(&fixture), writer, stop, acknowledged))
        })
        .collect();
    let mut faults = 0;
    while faults < 40 {
        let fault = [
            InjectableFault::Kill,
            InjectableFault::Panic,
            InjectableFault::Error,
            InjectableFault::Stop,
        ][faults % 4];
        let name = pattern_memory::NAME.to_owned();
        // Fails while the actor is between two incarnations.
        if fixture.root.addr().inject_fault(test_deadline(), name, fault).await.unwrap().is_ok() {
            faults += 1;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // Even on a slow machine, learn enough that a loss would show.
    until(|| acknowledged.load(Ordering::SeqCst) >= 60).await;
    stop.store(true, Ordering::SeqCst);
    let mut all = Vec::new();
    for writer in writers {
        all.push(writer.await.unwrap());
    }
    let stored_count: usize = all.iter().map(|acked| acked.stored.len()).sum();
    assert!(stored_count > 0, "{stored_count}");
    for acked in &all {
        for (id, (content, positives)) in &acked.stored {
            let found = fixture.find(*id).await.unwrap_or_else(|| panic!("{id} was lost"));
            assert_eq!(found.content, *content);
            assert!(found.pattern.positives >= *positives);
            let recalled = fixture.recall_by_text(content, RecallFilter::default()).await;
            assert!(recalled.iter().any(|it| it.pattern.id == *id), "{id} is not found");
        }
        for id in &acked.forgotten {
            assert_eq!(fixture.find(*id).await, None, "{id} came back");
        }
    }
    // Work left by dead incarnations runs in order, so this call returns only after all of it.
    fixture.learn_one(pattern_draft("the last of all", &[], "z")).await;
    // The in-memory state matches the disk.
    let in_memory = fixture.stats().await.usage.patterns;
    let fixture = Arc::into_inner(fixture).unwrap();
    let dir = fixture.stop().await;
    let store = Store::open(dir.path(), 0).unwrap();
    let mut on_disk = 0;
    let loaded = store.load_patterns(|_, _| {
        on_disk += 1;
        Ok(())
    });
    assert!(loaded.unwrap().is_consistent);
    assert_eq!(on_disk, in_memory);
}

#[tokio::test]
async fn inconsistent_stored_state_is_repaired_at_startup() {
    let first = pattern_fixture(PatternSetup::default()).await;
    let mut ids = Vec::new();
    for number in 0..3 {
        ids.push(first.learn_one(pattern_draft(&distinct_text(number), &[], "a")).await.pattern.id);
    }
    let dir = first.stop().await;
    let file = dir.path().join("node.redb");
    let db = redb::Database::open(&file).unwrap();
    let write = db.begin_write().unwrap();
    let texts: redb::TableDefinition<'_, &[u8; 16], &str> =
        redb::TableDefinition::new("pattern_texts");
    write.open_table(texts).unwrap().remove(&ids[1].0).unwrap().unwrap();
    write.commit().unwrap();
    drop(db);
    let fixture = pattern_fixture(PatternSetup { dir, ..PatternSetup::default() }).await;
    assert_eq!(fixture.stats().await.usage.patterns, 2);
    assert_eq!(fixture.find(ids[1]).await, None);
    assert!(fixture.recall_by_text(&distinct_text(1), no_filter()).await.is_empty());
    assert_eq!(
        fixture.learn_one(pattern_draft(&distinct_text(1), &[], "a")).await.outcome,
        PatternSubmitOutcome::New
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_attachment_is_deleted_once_its_conversation_is_gone() {
    let fixture = pattern_fixture(PatternSetup::default()).await;
    let names = [".chats/expired/a", ".chats/saved/a", "chats/expired/a"];
    for name in names {
        let document = DocumentId { account: "owner".into(), name: name.into() };
        let added = fixture.memory.add_document(
            test_deadline(),
            document,
            "Text.".into(),
            Default::default(),
        );
        added.await.unwrap().unwrap();
    }
    let content = serde_json::from_str(r#"{"title": "", "messages": []}"#).unwrap();
    fixture
        .store
        .save_conversation(vec!["owner".into()], "saved".into(), 0, &content, NOW_MS)
        .await
        .unwrap();
    let dir = fixture.stop().await;
    let fixture = pattern_fixture(PatternSetup {
        dir,
        now_ms: || NOW_MS + 3_600_000,
        ..PatternSetup::default()
    })
    .await;
    let swept = async {
        loop {
            let listing = fixture
                .memory
                .list_documents(test_deadline(), "owner".into())
                .await
                .unwrap()
                .unwrap();
            if listing.documents.len() < names.len() {
                return Vec::from_iter(listing.documents.into_iter().map(|it| it.name));
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert_eq!(tokio::time::timeout(Duration::from_secs(60), swept).await.unwrap(), names[1..]);
}
