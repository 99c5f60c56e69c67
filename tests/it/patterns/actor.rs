//! Tests of the pattern memory actor's guarantees, including across crashes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::pattern::feedback::PatternFeedback;
use bizra_domain::pattern::table::PatternSubmitOutcome;
use bizra_domain::pattern::view::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use bizra_domain::pattern::{
    PatternDraft, PatternEmbedding, PatternError, PatternId, PatternLimits, PatternSubmitterName,
    PatternTags,
};
use bizra_omega::actors::pattern_memory;
use bizra_omega::messages::event::{Event, EventOrLag, PatternEvent, Topic};
use bizra_omega::messages::pattern_memory::PatternMemoryError;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_store::Store;

use crate::patterns::fixture::{PatternFixture, PatternSetup, lesson, pattern_fixture, text};
use crate::support::random::Random;
use crate::support::{inject_fault, soon, until};

fn none() -> RecallFilter {
    RecallFilter::default()
}

#[tokio::test]
async fn a_pattern_is_recalled_by_similarity_until_forgotten() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let mut heard = house.settings.events.subscribe(Topic::Patterns);
    let asked = house.learned(lesson("Ask before you delete a file.", &["style"], "a")).await;
    assert_eq!(asked.learning, PatternSubmitOutcome::New);
    house.learned(lesson("The harbour closes at nine in winter.", &["place"], "b")).await;
    let found = house.near("may I delete this file? ask before", none()).await;
    assert_eq!(found.first().map(|it| it.pattern.id), Some(asked.pattern.id), "{found:?}");
    assert_eq!(found[0].content, "Ask before you delete a file.");
    // Identical text has the maximum similarity.
    let same = house.near("Ask before you delete a file.", none()).await;
    assert!(same[0].similarity > 0.999 && same[0].pattern.id == asked.pattern.id);

    let tagged =
        |tag: &str| RecallFilter { tags: PatternTags::new(vec![tag.into()]).unwrap(), ..none() };
    let query = "Ask before you delete a file.";
    assert_eq!(house.near(query, tagged("style")).await.len(), 1);
    assert_eq!(house.near(query, tagged("place")).await.len(), 0);
    let of = |source: &str| RecallFilter {
        source: Some(PatternSubmitterName::new(source).unwrap()),
        ..none()
    };
    assert_eq!(house.near(query, of("a")).await.len(), 1);
    assert_eq!(house.near(query, of("b")).await.len(), 0);
    assert_eq!(
        house.near(query, RecallFilter { is_elevated: Some(true), ..none() }).await.len(),
        0
    );

    let merged = house.learned(lesson("Ask before you delete a file.\n", &["style"], "b")).await;
    assert_eq!(merged.learning, PatternSubmitOutcome::Merged);
    let changed = house.feedback(asked.pattern.id, PatternFeedback::unsigned(true)).await.unwrap();
    assert_eq!(changed.pattern.confidence.value(), 0.55);
    house.forget(asked.pattern.id).await.unwrap();
    assert!(house.near(query, tagged("style")).await.is_empty());
    assert_eq!(house.find(asked.pattern.id).await, None);
    let unknown = PatternError::Unknown(asked.pattern.id);
    assert_eq!(house.forget(asked.pattern.id).await, Err(PatternMemoryError::Pattern(unknown)));

    let id = asked.pattern.id.to_string();
    let mut told = Vec::new();
    while told.len() < 5 {
        let Some(EventOrLag::Event(next)) = heard.next().await else { panic!("nothing") };
        let Event::Pattern(event) = next.event else { panic!("{next:?}") };
        told.push(event);
    }
    assert_eq!(told[0], PatternEvent::Learned { id: id.clone(), source: "a".into() });
    assert_eq!(told[2], PatternEvent::Merged { id: id.clone(), evidence: 2 });
    let is_feedback = |it: &PatternEvent| matches!(it, PatternEvent::Feedback { .. });
    assert!(is_feedback(&told[3]), "{told:?}");
    assert_eq!(told[4], PatternEvent::Forgotten { id });
    let metrics = house.metrics();
    for line in [
        "bizra_pattern_held 1",
        "bizra_pattern_lessons_total{outcome=\"new\"} 2",
        "bizra_pattern_lessons_total{outcome=\"merged\"} 1",
        "bizra_pattern_feedbacks_total{outcome=\"positive\"} 1",
        "bizra_pattern_removed_total{reason=\"forgotten\"} 1",
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
}

#[tokio::test]
async fn vectors_of_different_embedders_are_never_compared() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let id = |version| EmbedderId { name: "own".into(), version, dimension: 2 };
    let position = |version| PatternEmbedding::new(id(version), &[1.0, 0.0]).unwrap();
    for version in [1, 2] {
        let lesson = PatternDraft::new(
            &format!("by version {version}"),
            PatternTags::default(),
            PatternSubmitterName::new("a").unwrap(),
            Some(position(version)),
        );
        assert_eq!(house.learned(lesson.unwrap()).await.learning, PatternSubmitOutcome::New);
    }
    let at = |version| {
        RecallQuery::new(QueryTextOrEmbedding::Embedding(position(version)), 10, None, none())
            .unwrap()
    };
    for version in [1, 2] {
        let found = house.recall(at(version)).await;
        let contents: Vec<_> = found.iter().map(|it| it.content.as_str()).collect();
        assert_eq!(contents, [format!("by version {version}")]);
    }
    assert!(house.recall(at(3)).await.is_empty());
}

#[tokio::test]
async fn a_text_with_nothing_to_embed_is_refused_and_nothing_of_its_batch_is_learned() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let lessons = vec![lesson("a text", &[], "a"), lesson("\u{0}", &[], "a")];
    let refused = house.learn(lessons).await;
    assert!(matches!(refused, Err(PatternMemoryError::Embedding(_))), "{refused:?}");
    assert_eq!(house.stats().await.held.patterns, 0);
}

#[tokio::test]
async fn limits_are_enforced_and_reported() {
    let bounds =
        PatternLimits { patterns_max: 3, source_patterns_max: 3, ..PatternLimits::default() };
    let house = pattern_fixture(PatternSetup { bounds, ..PatternSetup::default() }).await;
    let mut ids = Vec::new();
    for number in 0..3 {
        ids.push(house.learned(lesson(&text(number), &[], "a")).await.pattern.id);
    }
    house.pin(ids[0]).await.unwrap();
    let fourth = house.learned(lesson(&text(3), &[], "a")).await;
    assert_eq!(fourth.evicted, [ids[1]]);
    assert_eq!(house.find(ids[1]).await, None);
    for id in [ids[2], fourth.pattern.id] {
        house.pin(id).await.unwrap();
    }
    let full = house.learn(vec![lesson(&text(4), &[], "a")]).await.unwrap();
    assert!(matches!(full[0], Err(PatternError::Full { .. })), "{full:?}");
    assert_eq!(house.stats().await.held.patterns, 3);
    assert!(house.metrics().contains("bizra_pattern_removed_total{reason=\"evicted\"} 1"));
}

#[tokio::test]
async fn low_disk_space_blocks_only_learning() {
    let floor = PatternSetup::default();
    let first = pattern_fixture(floor).await;
    let id = first.learned(lesson("a text to keep", &[], "a")).await.pattern.id;
    let dir = first.stopped().await;
    let house =
        pattern_fixture(PatternSetup { dir, free_bytes_min: u64::MAX, ..PatternSetup::default() })
            .await;
    // Send them concurrently, so that they share a write.
    let (learned, changed) = tokio::join!(
        house.learn(vec![lesson("another text", &[], "a")]),
        house.feedback(id, PatternFeedback::unsigned(true)),
    );
    assert!(matches!(learned, Err(PatternMemoryError::DiskFull(_))), "{learned:?}");
    assert_eq!(changed.unwrap().pattern.positives, 1);
    assert_eq!(house.near("a text to keep", none()).await.len(), 1);
    assert_eq!(house.all().await.len(), 1);
    house.forget(id).await.unwrap();
}

#[tokio::test]
async fn nothing_is_acknowledged_when_the_store_cannot_write_and_recall_works() {
    let house = pattern_fixture(PatternSetup::default()).await;
    house.learned(lesson("a text to keep", &[], "a")).await;
    house.store.stop_writing();
    let refused = house.learn(vec![lesson("another text", &[], "a")]).await;
    assert!(matches!(refused, Err(PatternMemoryError::Unavailable(_))), "{refused:?}");
    assert_eq!(house.near("a text to keep", none()).await.len(), 1);
    assert!(house.near("another text", none()).await.iter().all(|it| it.content != "another text"));
}

#[tokio::test]
async fn uses_are_persisted_and_unused_patterns_decay() {
    static CLOCK: AtomicI64 = AtomicI64::new(0);
    const DAY_MS: i64 = 86_400_000;
    let floor = PatternSetup { now_ms: || CLOCK.load(Ordering::SeqCst), ..PatternSetup::default() };
    let house = pattern_fixture(floor).await;
    let id = house.learned(lesson("a text to use", &[], "a")).await.pattern.id;
    for _ in 0..8 {
        house.feedback(id, PatternFeedback::unsigned(true)).await.unwrap();
    }
    CLOCK.store(30 * DAY_MS, Ordering::SeqCst);
    let found = house.find(id).await.unwrap().pattern;
    assert_eq!(found.confidence_at(30 * DAY_MS).value(), 0.7);
    assert_eq!(house.near("a text to use", none()).await.len(), 1);
    // A graceful stop persists the use counts.
    inject_fault(&house.root, pattern_memory::NAME, InjectableFault::Stop).await;
    assert_eq!(house.stats().await.held.patterns, 1);
    let found = house.find(id).await.unwrap().pattern;
    assert_eq!((found.uses, found.used_at_ms), (9, 30 * DAY_MS));
    assert_eq!(found.confidence.value(), 0.7);
}

#[tokio::test]
async fn acknowledged_patterns_survive_every_fault() {
    let house = pattern_fixture(PatternSetup::default()).await;
    let mut known = Vec::new();
    for (number, fault) in (1..).zip([
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
    ]) {
        known.push(house.learned(lesson(&text(number), &[], "a")).await.pattern.id);
        inject_fault(&house.root, pattern_memory::NAME, fault).await;
        for (at, id) in (1..).zip(&known) {
            assert_eq!(house.find(*id).await.unwrap().content, text(at), "{fault:?}");
            let near = house.near(&text(at), none()).await;
            assert_eq!(near[0].pattern.id, *id, "{fault:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recall_does_not_wait_for_a_batch_that_is_being_written() {
    let house = Arc::new(pattern_fixture(PatternSetup::default()).await);
    house.learned(lesson("a text to keep", &[], "a")).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = tokio::spawn({
        let (house, stop) = (Arc::clone(&house), Arc::clone(&stop));
        async move {
            let mut number = 0;
            while !stop.load(Ordering::SeqCst) {
                let lessons = (number..number + 64).map(|it| lesson(&text(it), &[], "w"));
                house.learn(lessons.collect()).await.unwrap();
                number += 64;
            }
            number
        }
    });
    // Every concurrent recall is consistent: acknowledged patterns, with their text.
    for _ in 0..200 {
        let found = house.near("a text to keep", none()).await;
        assert_eq!(found[0].content, "a text to keep");
    }
    stop.store(true, Ordering::SeqCst);
    let written = writer.await.unwrap();
    assert_eq!(house.stats().await.held.patterns, written + 1);
}

/// Outcomes acknowledged to one writer.
#[derive(Default)]
struct AckedWrites {
    held: BTreeMap<PatternId, (String, u64)>,
    gone: Vec<PatternId>,
    /// Patterns in an unknown state, because the call got no reply.
    unknown: Vec<PatternId>,
}

async fn write(
    house: Arc<PatternFixture>,
    writer: u64,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicU64>,
) -> AckedWrites {
    let mut told = AckedWrites::default();
    let mut random = Random(writer + 1);
    let source = format!("writer{writer}");
    let mut number = writer << 32;
    while !stop.load(Ordering::SeqCst) {
        let some = told.held.keys().nth(usize::try_from(random.below(5)).unwrap()).copied();
        match (random.below(8), some) {
            (0, Some(id)) => {
                told.held.remove(&id);
                match house.memory.forget(soon(), id).await {
                    Ok(Ok(_)) => told.gone.push(id),
                    // The actor died during the call, which may or may not have taken effect.
                    _ => told.unknown.push(id),
                }
            }
            (1 | 2, Some(id)) => {
                let opinion = PatternFeedback::unsigned(true);
                if let Ok(Ok(changed)) = house.memory.feedback(soon(), id, opinion).await {
                    told.held.get_mut(&id).unwrap().1 = changed.pattern.positives;
                }
            }
            (3, _) => {
                let near = house.near(&text(number), RecallFilter::default()).await;
                assert!(near.iter().all(|it| !told.gone.contains(&it.pattern.id)));
            }
            _ => {
                let lessons =
                    (0..=random.below(4)).map(|it| lesson(&text(number + it), &[], &source));
                for learned in house.learn(lessons.collect()).await.unwrap() {
                    let id = learned.unwrap().pattern.id;
                    told.held.insert(id, (text(number), 0));
                    acknowledged.fetch_add(1, Ordering::SeqCst);
                    number += 1;
                }
            }
        }
    }
    told
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_and_store_agree_while_the_actor_is_killed_all_the_time() {
    let house = Arc::new(pattern_fixture(PatternSetup::default()).await);
    let stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::new(AtomicU64::new(0));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (stop, acknowledged) = (Arc::clone(&stop), Arc::clone(&acknowledged));
            tokio::spawn(write(Arc::clone(&house), writer, stop, acknowledged))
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
        if house.root.addr().inject_fault(soon(), name, fault).await.unwrap().is_ok() {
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
    let held: usize = all.iter().map(|told| told.held.len()).sum();
    assert!(held > 0, "{held}");
    for told in &all {
        for (id, (content, positives)) in &told.held {
            let found = house.find(*id).await.unwrap_or_else(|| panic!("{id} was lost"));
            assert_eq!(found.content, *content);
            assert!(found.pattern.positives >= *positives);
            let near = house.near(content, RecallFilter::default()).await;
            assert!(near.iter().any(|it| it.pattern.id == *id), "{id} is not found");
        }
        for id in &told.gone {
            assert_eq!(house.find(*id).await, None, "{id} came back");
        }
    }
    // Work left by dead incarnations runs in order, so this call returns only after all of it.
    house.learned(lesson("the last of all", &[], "z")).await;
    // The in-memory state matches the disk.
    let in_memory = house.stats().await.held.patterns;
    let house = Arc::into_inner(house).unwrap();
    let dir = house.stopped().await;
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
        ids.push(first.learned(lesson(&text(number), &[], "a")).await.pattern.id);
    }
    let dir = first.stopped().await;
    let file = dir.path().join("node.redb");
    let db = redb::Database::open(&file).unwrap();
    let write = db.begin_write().unwrap();
    let texts: redb::TableDefinition<'_, &[u8; 16], &str> =
        redb::TableDefinition::new("pattern_texts");
    write.open_table(texts).unwrap().remove(&ids[1].0).unwrap().unwrap();
    write.commit().unwrap();
    drop(db);
    let house = pattern_fixture(PatternSetup { dir, ..PatternSetup::default() }).await;
    assert_eq!(house.stats().await.held.patterns, 2);
    assert_eq!(house.find(ids[1]).await, None);
    assert!(house.near(&text(1), none()).await.is_empty());
    assert_eq!(house.learned(lesson(&text(1), &[], "a")).await.learning, PatternSubmitOutcome::New);
}
