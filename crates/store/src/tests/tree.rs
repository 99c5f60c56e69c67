//! Transparency log tests: crash safety and consistency with earlier checkpoints.

use std::path::Path;

use bizra_proof::envelope::SealedEnvelope;
use bizra_proof::tlog::{
    Checkpoint, MerkleTree, Tile, UNKNOWN_ENTRY, envelope_entry_hash, is_valid_consistency_proof,
    is_valid_inclusion_proof, leaf_hash,
};
use redb::{Database, TableDefinition};

use super::super::*;
use super::disk::Disk;
use super::log::{FIRST_STORE, append, sealed};

fn is_proven(store: &Store, sealed: &SealedEnvelope) -> bool {
    let Some((index, hashes, now)) = store.prove_inclusion(sealed.head.id).unwrap() else {
        return false;
    };
    let leaf = leaf_hash(&envelope_entry_hash(&sealed.to_value()).unwrap());
    is_valid_inclusion_proof(leaf, index, now.size, &now.root, &hashes)
}

/// Whether the current log is consistent with the checkpoint `before`.
fn continues(store: &Store, before: &Checkpoint) -> bool {
    let now = store.checkpoint().unwrap();
    let read = |tile| store.read_merkle_tile(tile, false).map(Option::unwrap);
    let proof = MerkleTree::new(now.size, read).consistency_proof(before.size).unwrap();
    is_valid_consistency_proof((before.size, &before.root), (now.size, &now.root), &proof)
}

#[tokio::test]
async fn every_envelope_is_proven_by_the_next_checkpoint_also_when_it_is_removed() {
    let store = Disk::default().open();
    assert_eq!(store.checkpoint().unwrap().size, 0);
    store.set_retention(EnvelopeRetentionPolicy { age_ms_max: None, bytes_max: Some(20_000) });
    let mut before = store.checkpoint().unwrap();
    for id in 0..600 {
        let sealed = sealed(id, 0);
        append(&store, &sealed).await;
        // A duplicate append adds nothing.
        append(&store, &sealed).await;
        if id % 50 == 0 || (250..260).contains(&id) {
            assert!(is_proven(&store, &sealed) && continues(&store, &before), "{id}");
            before = store.checkpoint().unwrap();
            assert_eq!(before.size, u64::from(id) + 1);
        }
    }
    let first = sealed(0, 0);
    assert_eq!(store.find_envelope(first.head.id), Ok(None), "it is removed");
    assert!(is_proven(&store, &first));
    assert!(!is_proven(&store, &sealed(600, 0)), "it was never made");
}

#[tokio::test]
async fn what_was_signed_holds_after_a_crash_at_any_moment() {
    let disk = Disk::default();
    let store = disk.open();
    for id in 0..254 {
        append(&store, &sealed(id, 0)).await;
    }
    let mut cuts = 0;
    // Across a tile boundary.
    for id in 254..258 {
        let signed = store.checkpoint().unwrap();
        disk.record_cuts(true);
        append(&store, &sealed(id, 0)).await;
        disk.record_cuts(false);
        for cut in disk.take_cuts() {
            let after = cut.open();
            assert!(continues(&after, &signed), "{id}");
            assert_eq!(after.checkpoint().unwrap().log, signed.log);
            let is_there = after.find_envelope(sealed(id, 0).head.id).unwrap().is_some();
            assert_eq!(is_there, is_proven(&after, &sealed(id, 0)), "both or neither");
            append(&after, &sealed(999, 0)).await;
            assert!(continues(&after, &signed) && is_proven(&after, &sealed(999, 0)), "{id}");
            cuts += 1;
        }
    }
    assert!(cuts >= 4 * 8, "{cuts}");
}

#[tokio::test]
async fn a_copy_goes_on_as_another_log_and_a_moved_store_as_the_same() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = Store::open(dir.path(), 0).unwrap();
    append(&store, &sealed(1, 0)).await;
    let copied = store.checkpoint().unwrap();
    drop(store);
    snapshot_store_to_dir(dir.path(), copy.path()).unwrap();
    let moved = dir.path().join("moved");
    fs::create_dir(&moved).unwrap();
    fs::rename(dir.path().join(FILE), moved.join(FILE)).unwrap();
    let original = Store::open(&moved, 0).unwrap();
    assert_eq!(original.checkpoint().unwrap(), copied);
    append(&original, &sealed(2, 0)).await;
    let twin = Store::open(copy.path(), 0).unwrap();
    append(&twin, &sealed(3, 0)).await;
    let (published, other) = (original.checkpoint().unwrap(), twin.checkpoint().unwrap());
    assert_eq!((published.size, other.size), (2, 2));
    assert_ne!(published.root, other.root);
    assert_ne!(published.log, other.log, "one log would contradict itself");
    assert!(continues(&twin, &copied) && !continues(&twin, &published));
    drop(twin);
    let again = Store::open(copy.path(), 0).unwrap();
    assert_eq!(again.checkpoint().unwrap(), other, "it keeps its name");
}

/// Downgrades a current store to format 2.
fn downgrade(dir: &Path) {
    let db = Database::create(dir.join(FILE)).unwrap();
    let write = db.begin_write().unwrap();
    let tree: TableDefinition<'_, (u8, u64), &Hash> = TableDefinition::new("log_tree");
    assert!(write.delete_table(tree).unwrap());
    {
        let about: TableDefinition<'_, &str, &str> = TableDefinition::new("about");
        let mut about = write.open_table(about).unwrap();
        about.insert("format", "2").unwrap();
        assert!(about.remove("log").unwrap().is_some());
    }
    write.commit().unwrap();
}

#[tokio::test]
async fn a_store_of_the_second_format_gets_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    for id in 0..300 {
        append(&store, &sealed(id, 0)).await;
    }
    let whole = store.checkpoint().unwrap();
    drop(store);
    downgrade(dir.path());
    let store = Store::open(dir.path(), 0).unwrap();
    let grown = store.checkpoint().unwrap();
    assert_eq!((grown.size, grown.root), (whole.size, whole.root));
    assert!(is_proven(&store, &sealed(0, 0)) && is_proven(&store, &sealed(299, 0)));

    // Envelopes pruned before the migration cannot be proven.
    store.set_retention(EnvelopeRetentionPolicy { age_ms_max: None, bytes_max: Some(20_000) });
    let new = sealed(300, 0);
    append(&store, &new).await;
    drop(store);
    downgrade(dir.path());
    let store = Store::open(dir.path(), 0).unwrap();
    assert_eq!(store.checkpoint().unwrap().size, 301);
    assert!(is_proven(&store, &new) && !is_proven(&store, &sealed(0, 0)));
    let tile = Tile { level: 0, index: 0, width: 3 };
    assert_eq!(store.read_merkle_tile(tile, true), Ok(Some(vec![UNKNOWN_ENTRY; 3])));
}

#[tokio::test]
async fn a_store_of_the_first_format_gets_its_log() {
    let dir = tempfile::tempdir().unwrap();
    let mut bytes = Vec::new();
    io::copy(&mut flate2::read::GzDecoder::new(FIRST_STORE), &mut bytes).unwrap();
    fs::write(dir.path().join(FILE), bytes).unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    assert_eq!(store.checkpoint().unwrap().size, 3);
    let all = EnvelopeLogPageQuery { limit: 9, since_ms: i64::MIN, after: None };
    for head in store.list_envelopes(&all).unwrap() {
        let json = store.find_envelope(head.id).unwrap().unwrap();
        assert!(is_proven(&store, &SealedEnvelope::from_trusted_bytes(&json).unwrap()));
    }
}
