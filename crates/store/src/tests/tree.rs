//! Transparency log tests: crash safety and consistency with earlier checkpoints.

use bizra_proof::envelope::SealedEnvelope;
use bizra_proof::tlog::{
    Checkpoint, MerkleTree, envelope_entry_hash, is_valid_consistency_proof,
    is_valid_inclusion_proof, leaf_hash,
};

use super::super::*;
use super::disk::SimulatedDisk;
use super::log::{append, numbered_envelope};

fn has_valid_inclusion_proof(store: &Store, envelope: &SealedEnvelope) -> bool {
    let Some((index, hashes, current)) = store.prove_inclusion(envelope.summary.id).unwrap() else {
        return false;
    };
    let leaf = leaf_hash(&envelope_entry_hash(&envelope.to_value()).unwrap());
    is_valid_inclusion_proof(leaf, index, current.size, &current.root, &hashes)
}

/// Whether the current log is consistent with the checkpoint `before`.
fn is_consistent_with(store: &Store, before: &Checkpoint) -> bool {
    let current = store.checkpoint().unwrap();
    let read_tile = |tile| store.read_merkle_tile(tile, false).map(Option::unwrap);
    let proof = MerkleTree::new(current.size, read_tile).consistency_proof(before.size).unwrap();
    is_valid_consistency_proof((before.size, &before.root), (current.size, &current.root), &proof)
}

#[tokio::test]
async fn envelopes_have_inclusion_proofs_even_after_pruning() {
    let store = SimulatedDisk::default().open();
    assert_eq!(store.checkpoint().unwrap().size, 0);
    store.set_retention(EnvelopeRetentionPolicy { age_ms_max: None, bytes_max: Some(20_000) });
    let mut before = store.checkpoint().unwrap();
    for id in 0..600 {
        let envelope = numbered_envelope(id, 0);
        append(&store, &envelope).await;
        // A duplicate append adds nothing.
        append(&store, &envelope).await;
        if id % 50 == 0 || (250..260).contains(&id) {
            assert!(
                has_valid_inclusion_proof(&store, &envelope) && is_consistent_with(&store, &before),
                "{id}"
            );
            before = store.checkpoint().unwrap();
            assert_eq!(before.size, u64::from(id) + 1);
        }
    }
    let first = numbered_envelope(0, 0);
    assert_eq!(store.find_envelope(first.summary.id), Ok(None), "the envelope was pruned");
    assert!(has_valid_inclusion_proof(&store, &first));
    assert!(
        !has_valid_inclusion_proof(&store, &numbered_envelope(600, 0)),
        "the envelope was never appended"
    );
}

#[tokio::test]
async fn log_stays_consistent_with_signed_checkpoints_after_any_crash() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    for id in 0..254 {
        append(&store, &numbered_envelope(id, 0)).await;
    }
    let mut crash_count = 0;
    // Across a tile boundary.
    for id in 254..258 {
        let signed = store.checkpoint().unwrap();
        disk.record_crash_images(true);
        append(&store, &numbered_envelope(id, 0)).await;
        disk.record_crash_images(false);
        for crash_image in disk.take_crash_images() {
            let recovered = crash_image.open();
            assert!(is_consistent_with(&recovered, &signed), "{id}");
            assert_eq!(recovered.checkpoint().unwrap().log_id, signed.log_id);
            let is_stored =
                recovered.find_envelope(numbered_envelope(id, 0).summary.id).unwrap().is_some();
            assert_eq!(
                is_stored,
                has_valid_inclusion_proof(&recovered, &numbered_envelope(id, 0)),
                "both or neither"
            );
            append(&recovered, &numbered_envelope(999, 0)).await;
            assert!(
                is_consistent_with(&recovered, &signed)
                    && has_valid_inclusion_proof(&recovered, &numbered_envelope(999, 0)),
                "{id}"
            );
            crash_count += 1;
        }
    }
    assert!(crash_count >= 4 * 8, "{crash_count}");
}

#[tokio::test]
async fn copied_store_gets_a_new_log_id_and_moved_store_keeps_its_id() {
    let (dir, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = Store::open(dir.path(), 0).unwrap();
    append(&store, &numbered_envelope(1, 0)).await;
    let checkpoint_at_copy = store.checkpoint().unwrap();
    drop(store);
    snapshot_store_to_dir(dir.path(), copy.path()).unwrap();
    let moved = dir.path().join("moved");
    fs::create_dir(&moved).unwrap();
    fs::rename(dir.path().join(FILE), moved.join(FILE)).unwrap();
    let original = Store::open(&moved, 0).unwrap();
    assert_eq!(original.checkpoint().unwrap(), checkpoint_at_copy);
    append(&original, &numbered_envelope(2, 0)).await;
    let copied_store = Store::open(copy.path(), 0).unwrap();
    append(&copied_store, &numbered_envelope(3, 0)).await;
    let (published, other) = (original.checkpoint().unwrap(), copied_store.checkpoint().unwrap());
    assert_eq!((published.size, other.size), (2, 2));
    assert_ne!(published.root, other.root);
    assert_ne!(published.log_id, other.log_id, "diverging logs must have different ids");
    assert!(
        is_consistent_with(&copied_store, &checkpoint_at_copy)
            && !is_consistent_with(&copied_store, &published)
    );
    drop(copied_store);
    let reopened = Store::open(copy.path(), 0).unwrap();
    assert_eq!(reopened.checkpoint().unwrap(), other, "the copy keeps its log id");
}
