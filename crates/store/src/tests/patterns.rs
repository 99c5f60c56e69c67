//! Pattern table tests: atomicity, revisions and repair.

use std::sync::Arc;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::pattern::table::{PatternTable, PendingPatternWrite};
use bizra_domain::pattern::{
    Pattern, PatternEmbedding, PatternId, PatternLimits, PatternPagination, PatternSubmitterName,
    PatternTags, PatternWithContent, StorePatternInput,
};

use super::super::*;
use super::disk::SimulatedDisk;

const ALL: PatternPagination = PatternPagination { limit: 100, after: None };

/// Loads the in-memory pattern table from the store, with the status of the stored tables.
fn load(store: &Store) -> (PatternTable, PatternTablesStatus) {
    let mut pattern_table = PatternTable::new(PatternLimits::default());
    let status = store.load_patterns(|pattern, embedding| {
        pattern_table.load_persisted_pattern(pattern, embedding).map_err(|error| error.to_string())
    });
    let status = status.unwrap();
    pattern_table.commit(status.revision);
    (pattern_table, status)
}

fn insert_pattern(pattern_table: &mut PatternTable, number: u8, source: &str) -> PatternId {
    let mut vector = [0.0; 8];
    vector[usize::from(number % 8)] = 1.0;
    let embedder = EmbedderId { name: "test".to_owned(), version: 1, dimension: vector.len() };
    let embedding = PatternEmbedding::new(embedder, &vector).unwrap();
    let tags = PatternTags::new(vec![number.to_string()]).unwrap();
    let source = PatternSubmitterName::new(source).unwrap();
    let draft =
        StorePatternInput::new(&format!("lesson {number}"), tags, source, Some(embedding)).unwrap();
    pattern_table.insert_or_merge(&draft, i64::from(number)).unwrap().pattern.id
}

async fn persist(
    store: &Store,
    pattern_table: &mut PatternTable,
) -> Result<PatternWriteOutcome, StoreError> {
    let (rows, revision) = pattern_table.take_pending_writes();
    let outcome = store.write_patterns(PatternWriteBatch::new(&rows, revision)?).await?;
    pattern_table.commit(revision);
    Ok(outcome)
}

fn sorted_patterns(pattern_table: &PatternTable) -> Vec<Arc<Pattern>> {
    let mut all: Vec<_> = pattern_table.snapshot().patterns().cloned().collect();
    all.sort_by_key(|pattern| pattern.id);
    all
}

#[tokio::test]
async fn inserts_updates_and_deletions_are_persisted() {
    let store = SimulatedDisk::default().open();
    let (mut pattern_table, status) = load(&store);
    assert_eq!(status, PatternTablesStatus { revision: 0, is_consistent: true });
    assert_eq!(store.patterns(&ALL), Ok(Vec::new()));
    assert_eq!(store.find_pattern(PatternId([1; 16])), Ok(None));
    assert_eq!(store.pattern_texts(&[PatternId([1; 16])]), Ok(vec![None]));
    let ids: Vec<_> =
        (1..=5).map(|number| insert_pattern(&mut pattern_table, number, "a")).collect();
    insert_pattern(&mut pattern_table, 1, "b");
    assert_eq!(persist(&store, &mut pattern_table).await, Ok(PatternWriteOutcome::Done));
    pattern_table.set_pinned(ids[1], true).unwrap();
    pattern_table.remove(ids[3]).unwrap();
    assert_eq!(persist(&store, &mut pattern_table).await, Ok(PatternWriteOutcome::Done));

    let (reloaded, status) = load(&store);
    assert_eq!(status, PatternTablesStatus { revision: 2, is_consistent: true });
    assert_eq!(store.pattern_revision(), Ok(2));
    assert_eq!(sorted_patterns(&reloaded), sorted_patterns(&pattern_table));
    for pattern in sorted_patterns(&pattern_table) {
        assert_eq!(reloaded.unit_vector(pattern.id), pattern_table.unit_vector(pattern.id));
        let content = format!("lesson {}", pattern.sequence);
        let found = store.find_pattern(pattern.id).unwrap();
        assert_eq!(found, Some(PatternWithContent { pattern, content }));
    }
    assert_eq!(store.find_pattern(ids[3]), Ok(None));
    assert_eq!(
        store.pattern_texts(&[ids[4], ids[3], ids[0]]),
        Ok(vec![Some("lesson 5".into()), None, Some("lesson 1".into())])
    );
    // Newest first, page by page.
    let list_numbers = |page: &PatternPagination| {
        let listed = store.patterns(page).unwrap();
        listed.iter().map(|it| it.pattern.sequence).collect::<Vec<_>>()
    };
    assert_eq!(list_numbers(&ALL), [5, 3, 2, 1]);
    assert_eq!(list_numbers(&PatternPagination { limit: 2, after: None }), [5, 3]);
    assert_eq!(list_numbers(&PatternPagination { limit: 2, after: Some(ids[2]) }), [2, 1]);
    assert_eq!(
        list_numbers(&PatternPagination { limit: 2, after: Some(ids[3]) }),
        Vec::<u64>::new(),
        "the cursor's pattern was deleted"
    );
}

#[tokio::test]
async fn batch_with_a_stale_revision_is_rejected() {
    let store = SimulatedDisk::default().open();
    let (mut first, _) = load(&store);
    let (mut second, _) = load(&store);
    insert_pattern(&mut first, 1, "a");
    assert_eq!(persist(&store, &mut first).await, Ok(PatternWriteOutcome::Done));
    insert_pattern(&mut second, 2, "a");
    assert_eq!(persist(&store, &mut second).await, Ok(PatternWriteOutcome::Conflict(1)));
    assert_eq!(sorted_patterns(&load(&store).0), sorted_patterns(&first));
}

#[tokio::test]
async fn batch_is_atomic_across_power_failure() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    let (mut pattern_table, _) = load(&store);
    let mut crash_count = 0;
    for round in 0..12_u8 {
        let before = sorted_patterns(&pattern_table);
        let ids: Vec<_> =
            (0..4).map(|it| insert_pattern(&mut pattern_table, 4 * round + it, "a")).collect();
        if round % 3 == 2 {
            pattern_table.remove(ids[0]).unwrap();
            pattern_table.remove(before[0].id).unwrap();
            pattern_table.set_pinned(before[1].id, true).unwrap();
        }
        disk.record_crash_images(true);
        assert_eq!(persist(&store, &mut pattern_table).await, Ok(PatternWriteOutcome::Done));
        disk.record_crash_images(false);
        let after = sorted_patterns(&pattern_table);
        for crash_image in disk.take_crash_images() {
            let (found, status) = load(&crash_image.open());
            assert!(status.is_consistent);
            let found = sorted_patterns(&found);
            let is_before = status.revision == u64::from(round);
            assert_eq!(found, if is_before { before.clone() } else { after.clone() });
            crash_count += 1;
        }
        // Acknowledged writes survive an immediate power failure.
        assert_eq!(sorted_patterns(&load(&disk.after_power_cut().open()).0), after);
    }
    assert!(crash_count >= 24, "{crash_count}");
}

#[tokio::test]
async fn low_disk_space_rejects_inserts_but_allows_deletions() {
    let disk = SimulatedDisk::default();
    let store = disk.open_with_free_bytes_min(1000);
    disk.set_free_bytes(2000);
    let (mut pattern_table, _) = load(&store);
    let id = insert_pattern(&mut pattern_table, 1, "a");
    persist(&store, &mut pattern_table).await.unwrap();
    disk.set_free_bytes(10);
    insert_pattern(&mut pattern_table, 2, "a");
    let (rows, revision) = pattern_table.take_pending_writes();
    let result = store.write_patterns(PatternWriteBatch::new(&rows, revision).unwrap()).await;
    assert!(matches!(result, Err(StoreError::DiskFull { .. })), "{result:?}");
    pattern_table.rollback();
    pattern_table.remove(id).unwrap();
    assert_eq!(persist(&store, &mut pattern_table).await, Ok(PatternWriteOutcome::Done));
    assert!(load(&store).0.snapshot().patterns().next().is_none());
}

type Id = &'static [u8; 16];

/// Corrupts the tables directly, bypassing the store.
fn corrupt_tables(disk: &SimulatedDisk, corrupt: impl FnOnce(&redb::WriteTransaction)) {
    let db = Database::builder().create_with_backend(disk.clone()).unwrap();
    let txn = db.begin_write().unwrap();
    corrupt(&txn);
    txn.commit().unwrap();
}

fn table_definition<V: redb::Value + 'static>(name: &str) -> redb::TableDefinition<'_, Id, V> {
    redb::TableDefinition::new(name)
}

#[tokio::test]
async fn inconsistent_tables_are_repaired() {
    let order: redb::TableDefinition<'_, u64, Id> = redb::TableDefinition::new("pattern_order");
    type CorruptTablesFn = Box<dyn Fn(&redb::WriteTransaction, PatternId)>;
    let cases: Vec<(&str, CorruptTablesFn, PatternRepairCounts, usize)> = vec![
        (
            "a vector is missing",
            Box::new(|txn, id| {
                let mut vectors =
                    txn.open_table(table_definition::<&[u8]>("pattern_vectors")).unwrap();
                vectors.remove(&id.0).unwrap().unwrap();
            }),
            PatternRepairCounts { removed: 1, ..PatternRepairCounts::default() },
            2,
        ),
        (
            "a vector is cut off",
            Box::new(|txn, id| {
                let mut vectors =
                    txn.open_table(table_definition::<&[u8]>("pattern_vectors")).unwrap();
                vectors.insert(&id.0, &[0; 5][..]).unwrap();
            }),
            PatternRepairCounts { removed: 1, ..PatternRepairCounts::default() },
            2,
        ),
        (
            "a text is missing",
            Box::new(|txn, id| {
                let mut texts = txn.open_table(table_definition::<&str>("pattern_texts")).unwrap();
                texts.remove(&id.0).unwrap().unwrap();
            }),
            PatternRepairCounts { removed: 1, ..PatternRepairCounts::default() },
            2,
        ),
        (
            "a pattern is missing",
            Box::new(|txn, id| {
                let mut patterns = txn.open_table(table_definition::<&[u8]>("patterns")).unwrap();
                patterns.remove(&id.0).unwrap().unwrap();
            }),
            // The pattern's vector, text and order index entry.
            PatternRepairCounts { orphaned: 3, ..PatternRepairCounts::default() },
            2,
        ),
        (
            "numbers are missing",
            Box::new(move |txn, _| {
                let mut order = txn.open_table(order).unwrap();
                order.remove(1).unwrap().unwrap();
                order.remove(3).unwrap().unwrap();
            }),
            PatternRepairCounts { reindexed: 2, ..PatternRepairCounts::default() },
            3,
        ),
    ];
    for (case, corrupt, expected, remaining) in cases {
        let disk = SimulatedDisk::default();
        let store = disk.open();
        let (mut pattern_table, _) = load(&store);
        let ids: Vec<_> =
            (1..=3).map(|number| insert_pattern(&mut pattern_table, number, "a")).collect();
        persist(&store, &mut pattern_table).await.unwrap();
        drop(store);
        corrupt_tables(&disk, |txn| corrupt(txn, ids[1]));
        let store = disk.open();
        assert!(!load(&store).1.is_consistent, "{case}");
        assert_eq!(store.repair_patterns().await, Ok(expected), "{case}");
        let (repaired, status) = load(&store);
        assert_eq!(status, PatternTablesStatus { revision: 2, is_consistent: true }, "{case}");
        assert_eq!(repaired.snapshot().patterns().count(), remaining, "{case}");
        assert_eq!(store.patterns(&ALL).unwrap().len(), remaining, "{case}");
        assert_eq!(store.repair_patterns().await, Ok(PatternRepairCounts::default()), "{case}");
    }
}

#[tokio::test]
async fn a_store_of_an_earlier_version_opens() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    let (mut pattern_table, _) = load(&store);
    insert_pattern(&mut pattern_table, 1, "a");
    persist(&store, &mut pattern_table).await.unwrap();
    drop(store);
    // Earlier versions had a table of observations.
    corrupt_tables(&disk, |txn| {
        let mut observations =
            txn.open_table(table_definition::<Id>("pattern_observations")).unwrap();
        observations.insert(&[7; 16], &[8; 16]).unwrap();
    });
    let store = disk.open();
    let (mut pattern_table, status) = load(&store);
    assert_eq!(status, PatternTablesStatus { revision: 1, is_consistent: true });
    insert_pattern(&mut pattern_table, 2, "a");
    assert_eq!(persist(&store, &mut pattern_table).await, Ok(PatternWriteOutcome::Done));
    assert_eq!(store.repair_patterns().await, Ok(PatternRepairCounts::default()));
}

#[tokio::test]
async fn undecodable_pattern_is_an_error_and_survives_repair() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    let (mut pattern_table, _) = load(&store);
    let id = insert_pattern(&mut pattern_table, 1, "a");
    persist(&store, &mut pattern_table).await.unwrap();
    drop(store);
    corrupt_tables(&disk, |txn| {
        let mut patterns = txn.open_table(table_definition::<&[u8]>("patterns")).unwrap();
        patterns.insert(&id.0, &b"of a later version"[..]).unwrap();
    });
    let store = disk.open();
    for result in [
        store.load_patterns(|_, _| Ok(())).map(drop),
        store.find_pattern(id).map(drop),
        store.patterns(&ALL).map(drop),
    ] {
        assert!(matches!(&result, Err(StoreError::Read(reason)) if reason.contains("damaged")));
    }
    store.repair_patterns().await.unwrap();
    assert!(store.find_pattern(id).is_err());
    assert_eq!(store.pattern_texts(&[id]), Ok(vec![Some("lesson 1".into())]));
}

#[test]
fn adds_patterns_is_set_only_for_batches_with_inserts() {
    // Low disk space blocks only batches that add patterns.
    let mut pattern_table = PatternTable::new(PatternLimits::default());
    let id = insert_pattern(&mut pattern_table, 1, "a");
    pattern_table.set_pinned(id, true).unwrap();
    pattern_table.remove(id).unwrap();
    let (rows, _) = pattern_table.take_pending_writes();
    assert!(PatternWriteBatch::new(&rows, 1).unwrap().adds_patterns);
    let rows: Vec<PendingPatternWrite> =
        rows.into_iter().filter(|row| !matches!(row, PendingPatternWrite::Add { .. })).collect();
    assert!(!rows.is_empty() && !PatternWriteBatch::new(&rows, 1).unwrap().adds_patterns);
}
