use std::convert::Infallible;

use ct_merkle::mem_backed_tree::MemoryBackedTree;
use proptest::prelude::*;

use super::note::key_id;
use super::*;
use crate::bytes::{from_hex, to_hex};
use crate::identity::{NodeKey, PublicKey};

/// The tiles of a log with these entries.
fn tiles(entries: &[Vec<u8>]) -> impl FnMut(Tile) -> Result<Vec<Hash>, Infallible> {
    let mut levels = vec![entries.iter().map(|entry| leaf_hash(entry)).collect::<Vec<Hash>>()];
    while levels[levels.len() - 1].len() >= 256 {
        let full = levels[levels.len() - 1].chunks_exact(256);
        levels.push(full.map(reference_root).collect());
    }
    move |tile| {
        let first = (tile.index * 256) as usize;
        Ok(levels[tile.level as usize][first..first + tile.width as usize].to_vec())
    }
}

/// Reference implementation of the tree hash, directly from RFC 6962.
fn reference_root(hashes: &[Hash]) -> Hash {
    match hashes {
        [one] => *one,
        _ => {
            let left = hashes.len().next_power_of_two() / 2;
            node_hash(&reference_root(&hashes[..left]), &reference_root(&hashes[left..]))
        }
    }
}

fn entries(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|number| number.to_string().into_bytes()).collect()
}

fn tree(entries: &[Vec<u8>]) -> MerkleTree<impl FnMut(Tile) -> Result<Vec<Hash>, Infallible>> {
    MerkleTree::new(entries.len() as u64, tiles(entries))
}

fn root(entries: &[Vec<u8>]) -> Hash {
    let Ok(root) = tree(entries).root();
    root
}

#[test]
fn roots_match_certificate_transparency_vectors() {
    let entries = [
        "",
        "00",
        "10",
        "2021",
        "3031",
        "40414243",
        "5051525354555657",
        "606162636465666768696a6b6c6d6e6f",
    ];
    let entries: Vec<Vec<u8>> = entries
        .iter()
        .map(|hex| hex.as_bytes().chunks(2))
        .map(|pairs| pairs.map(|it| from_hex::<1>(str::from_utf8(it).unwrap()).unwrap()[0]))
        .map(Iterator::collect)
        .collect();
    for (size, expected) in [
        "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
        "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
        "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
        "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
        "d37ee418976dd95753c1c73862b9398fa2a2cf9b4ff0fdfe8b30cd95209614b7",
        "4e3bbb1f7b478dcfe71fb631631519a3bca12c9aefca1612bfce4c13a86264d4",
        "76e67dadbcdf1e10e1b74ddc608abd2f98dfb16fbce75277b5232a127f2087ef",
        "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
        "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
    ]
    .iter()
    .enumerate()
    {
        assert_eq!(to_hex(&root(&entries[..size])), *expected, "{size}");
    }
}

#[test]
fn tile_paths_and_widths_follow_spec() {
    let tile = |level, index, width| Tile { level, index, width };
    for (path, expected) in [
        ("0/000", tile(0, 0, 256)),
        ("1/x001/x234/067", tile(1, 1_234_067, 256)),
        ("0/273.p/112", tile(0, 273, 112)),
        ("7/x018/x446/x744/x073/x709/551.p/1", tile(7, 18_446_744_073_709_551, 1)),
    ] {
        assert_eq!(Tile::from_path(path), Some((expected, false)));
        assert_eq!(expected.path(), path);
    }
    assert_eq!(Tile::from_path("entries/x001/000.p/7"), Some((tile(0, 1000, 7), true)));
    for other in [
        "",
        "0",
        "0/",
        "0/0",
        "0/0000",
        "00/000",
        "8/000",
        "-1/000",
        "0/x000/001",
        "0/001/002",
        "0/x001",
        "0/000.p/0",
        "0/000.p/256",
        "0/000.p/07",
        "0/000.p/",
        "0/000/",
        "0/+00",
        "0/../1",
        "data/000",
        "0/x999/x999/x999/x999/x999/x999/x999/999",
    ] {
        assert_eq!(Tile::from_path(other), None, "{other}");
    }
    // The example of the specification.
    let widths = |level| -> Vec<u64> {
        (0..)
            .map_while(|index| Tile::at_position(70_000, level, index))
            .map(|tile| tile.width)
            .collect()
    };
    assert_eq!(widths(0), [vec![256; 273], vec![112]].concat());
    assert_eq!((widths(1), widths(2), widths(3)), (vec![256, 17], vec![1], vec![]));
    assert_eq!(
        (Tile::at_position(256, 0, 1), Tile::at_position(256, 1, 0)),
        (None, Some(tile(1, 0, 1)))
    );
    assert_eq!(Tile::at_position(u64::MAX, 9, u64::MAX), None);
}

#[test]
fn proofs_verify_across_tile_levels() {
    let log_entries = entries(66_000);
    let mut read_tile = tiles(&log_entries);
    let Ok(tree_root) = MerkleTree::new(66_000, &mut read_tile).root();
    for index in [0, 255, 256, 65_535, 65_536, 65_999] {
        let Ok(proof) = MerkleTree::new(66_000, &mut read_tile).inclusion_proof(index);
        let leaf = leaf_hash(&log_entries[index as usize]);
        assert!(is_valid_inclusion_proof(leaf, index, 66_000, &tree_root, &proof), "{index}");
        assert!(!is_valid_inclusion_proof(leaf, index ^ 1, 66_000, &tree_root, &proof), "{index}");
    }
    for old_size in [1, 300, 65_537] {
        let Ok(proof) = MerkleTree::new(66_000, &mut read_tile).consistency_proof(old_size as u64);
        let old_root = root(&log_entries[..old_size]);
        assert!(
            is_valid_consistency_proof((old_size as u64, &old_root), (66_000, &tree_root), &proof),
            "{old_size}"
        );
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Differential test against the independent `ct-merkle` crate.
    #[test]
    fn proofs_match_ct_merkle(size in 1_usize..700, pick: prop::sample::Index) {
        let log_entries = entries(size);
        let mut reference = MemoryBackedTree::<Sha256, Vec<u8>>::new();
        log_entries.iter().for_each(|entry| reference.push(entry.clone()));
        let expected_root = reference.root();
        prop_assert_eq!(&root(&log_entries)[..], expected_root.as_bytes().as_slice());
        let index = pick.index(size);
        let Ok(proof) = tree(&log_entries).inclusion_proof(index as u64);
        let expected = reference.prove_inclusion(index);
        prop_assert_eq!(&proof.concat()[..], expected.as_bytes());
        if index > 0 {
            let Ok(proof) = tree(&log_entries).consistency_proof(index as u64);
            let expected = reference.prove_consistency(size - index);
            prop_assert_eq!(&proof.concat()[..], expected.as_bytes());
        }
    }

    #[test]
    fn inclusion_proof_rejects_wrong_leaf_index_or_path(
        size in 2_usize..600,
        pick: prop::sample::Index,
        other: prop::sample::Index,
        position: prop::sample::Index,
    ) {
        let log_entries = entries(size);
        let (tree_root, index) = (root(&log_entries), pick.index(size));
        let Ok(mut proof) = tree(&log_entries).inclusion_proof(index as u64);
        let (leaf, total) = (leaf_hash(&log_entries[index]), size as u64);
        let verifies = |leaf, index: usize, total, proof: &[Hash]| {
            is_valid_inclusion_proof(leaf, index as u64, total, &tree_root, proof)
        };
        prop_assert!(verifies(leaf, index, total, &proof));
        let other_index = other.index(size);
        prop_assert_eq!(verifies(leaf, other_index, total, &proof), other_index == index);
        prop_assert_eq!(verifies(leaf_hash(&log_entries[other_index]), index, total, &proof), other_index == index);
        prop_assert!(!verifies(leaf, index, total, &proof[1..]));
        let at = position.index(proof.len());
        proof[at][7] ^= 1;
        prop_assert!(!verifies(leaf, index, total, &proof));
    }

    /// Covers entries changed, removed or inserted before the old size.
    #[test]
    fn rewritten_log_fails_consistency_proof(
        size in 2_usize..600,
        pick: prop::sample::Index,
        position: prop::sample::Index,
        kind in 0..3,
    ) {
        let log_entries = entries(size);
        let old_size = 1 + pick.index(size - 1);
        let old_root = root(&log_entries[..old_size]);
        let is_proven = |current: &[Vec<u8>]| {
            let Ok(proof) = tree(current).consistency_proof(old_size as u64);
            is_valid_consistency_proof((old_size as u64, &old_root), (current.len() as u64, &root(current)), &proof)
        };
        prop_assert!(is_proven(&log_entries));
        let (mut rewritten, at) = (log_entries.clone(), position.index(old_size));
        match kind {
            0 => rewritten[at] = b"another".to_vec(),
            1 => rewritten.insert(at, b"more".to_vec()),
            _ => _ = rewritten.remove(at),
        }
        prop_assert!(!is_proven(&rewritten), "{kind} at {at}");
    }

    #[test]
    fn parsers_never_panic(text in "(c2sp.org/tlog-proof@v1\n)?(index [0-9]{0,3}\n)?\\PC{0,40}\n\n?\\PC{0,40}") {
        let key = *key().public_key();
        let _ = InclusionProof::from_text(&text).map(|proof| proof.verify(&[7; 32], &key));
        let _ = (SignedCheckpoint::parse_and_verify(&text, &key), LogVerifierKey::from_text(&text), Tile::from_path(&text));
    }
}

#[test]
fn extreme_tree_sizes_do_not_panic() {
    let hashes = vec![[1; 32]; 70];
    let read_empty_tile = |_| Ok::<_, Infallible>(Vec::new());
    for size in [0, 1, u64::MAX, 1 << 63, (1 << 63) + 1] {
        assert!(!is_valid_inclusion_proof([1; 32], size / 2, size, &[2; 32], &hashes));
        assert!(!is_valid_consistency_proof((size / 3, &[1; 32]), (size, &[2; 32]), &hashes));
        let mut tree = MerkleTree::new(size, read_empty_tile);
        let (Ok(_), Ok(_), Ok(_)) =
            (tree.root(), tree.inclusion_proof(size / 2), tree.consistency_proof(size / 3));
    }
}

fn key() -> NodeKey {
    NodeKey::from_secret(&[7; 32])
}

fn checkpoint(size: u64, root: Hash) -> SignedCheckpoint {
    let checkpoint = Checkpoint { log_id: [0xab; 16], size, root };
    let signed = key().sign(SignaturePurpose::Log, &checkpoint.signing_bytes());
    checkpoint.attach_signature(&signed)
}

#[test]
fn checkpoint_verifies_only_with_its_signing_key() {
    let signed = checkpoint(3, [5; 32]);
    let origin = format!("bizra-log-v1/{}", "ab".repeat(16));
    let root = "BQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQU=";
    assert!(signed.note.starts_with(&format!("{origin}\n3\n{root}\n\n\u{2014} {origin} ")));
    let public_key = *key().public_key();
    assert_eq!(SignedCheckpoint::parse_and_verify(&signed.note, &public_key), Ok(signed.clone()));
    // Witnesses add lines.
    let witnessed = format!("{}\u{2014} witness.example AAAA\n", signed.note);
    assert_eq!(
        SignedCheckpoint::parse_and_verify(&witnessed, &public_key).unwrap().checkpoint,
        signed.checkpoint
    );
    let other_key = *NodeKey::from_secret(&[8; 32]).public_key();
    let error = SignedCheckpoint::parse_and_verify(&signed.note, &other_key).unwrap_err();
    assert_eq!(error, NoteError::Signature);
    let larger = signed.note.replacen("\n3\n", "\n4\n", 1);
    assert_eq!(SignedCheckpoint::parse_and_verify(&larger, &public_key), Err(NoteError::Signature));
    for other in ["\n03\n", "\n+3\n", "\n3\nmore\n", "\n\n3\n"] {
        let note = signed.note.replacen("\n3\n", other, 1);
        assert_eq!(
            SignedCheckpoint::parse_and_verify(&note, &public_key),
            Err(NoteError::Malformed),
            "{other:?}"
        );
    }
}

#[test]
fn key_id_matches_go_sumdb_and_key_text_round_trips() {
    // The key of Go's checksum database.
    let sumdb_key = PublicKey::from_bytes(&{
        use base64::Engine as _;
        let key = base64::engine::general_purpose::STANDARD
            .decode("Ac4zctda0e5eza+HJyk9SxEdh+s3Ux18htTTAD8OuAn8")
            .unwrap();
        key[1..].try_into().unwrap()
    });
    assert_eq!(to_hex(&key_id("sum.golang.org", sumdb_key.unwrap().as_bytes())), "033de0ae");
    let log_key = LogVerifierKey { log_id: [0xab; 16], key: *key().public_key() };
    let text = log_key.to_string();
    assert_eq!(LogVerifierKey::from_text(&text), Ok(log_key));
    assert_eq!(LogVerifierKey::from_text(&text.replace("ab+", "ac+")), Err(NoteError::Malformed));
}

#[test]
fn inclusion_proof_round_trips_in_spec_format() {
    let log_entries: Vec<Vec<u8>> = (0..5_u8).map(|number| vec![number + 1; 32]).collect();
    let Ok(hashes) = tree(&log_entries).inclusion_proof(2);
    let signed = checkpoint(5, root(&log_entries));
    let proof = InclusionProof { index: 2, hashes, checkpoint: signed.note.clone() };
    let text = proof.to_string();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(lines[..2], ["c2sp.org/tlog-proof@v1", "index 2"]);
    assert_eq!((lines[5], lines[7]), ("", "5"), "{text}");
    assert_eq!(InclusionProof::from_text(&text).as_ref(), Ok(&proof));
    let with_extra = text.replacen("index", "extra AAAA\nindex", 1);
    assert_eq!(InclusionProof::from_text(&with_extra).as_ref(), Ok(&proof));
    let node_key = key();
    assert_eq!(proof.verify(&[3; 32], node_key.public_key()), Ok(signed));
    let error = proof.verify(&[4; 32], node_key.public_key()).unwrap_err();
    assert_eq!(error, ProofError::NotIncluded(2));
    for other in [text.replace("index 2", "index 02"), text.replace("@v1", "@v2"), String::new()] {
        assert_eq!(InclusionProof::from_text(&other), Err(ProofError::Malformed), "{other}");
    }
}
