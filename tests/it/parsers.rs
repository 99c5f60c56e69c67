//! Checks the properties of the fuzz targets on generated inputs and on the fuzz seeds: no untrusted input may cause a
//! panic.

use std::fs;
use std::path::PathBuf;

use proptest::prelude::*;
use proptest::sample::Index;

/// Properties shared with the fuzz targets.
#[expect(unreachable_pub, reason = "the fuzz targets use them from outside")]
#[path = "../../fuzz/src/lib.rs"]
mod properties;

fn seeds(target: &str) -> Vec<Vec<u8>> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("fuzz/seeds").join(target);
    let read = |entry: std::io::Result<fs::DirEntry>| fs::read(entry.unwrap().path()).unwrap();
    let mut seeds: Vec<Vec<u8>> = fs::read_dir(dir).unwrap().map(read).collect();
    assert!(!seeds.is_empty());
    seeds.sort();
    seeds
}

/// Generates a seed with some bytes replaced, removed or repeated.
fn mutated_seed(target: &'static str) -> impl Strategy<Value = Vec<u8>> {
    let mutations = prop::collection::vec((any::<Index>(), 0_u8..4, any::<u8>()), 0..6);
    (prop::sample::select(seeds(target)), mutations).prop_map(|(mut bytes, mutations)| {
        for (index, kind, byte) in mutations {
            if bytes.is_empty() {
                break;
            }
            let index = index.index(bytes.len());
            match kind {
                0 => bytes[index] = byte,
                1 => _ = bytes.remove(index),
                2 => bytes.insert(index, byte),
                _ => bytes.truncate(index),
            }
        }
        bytes
    })
}

fn mutated_text(target: &'static str) -> impl Strategy<Value = String> {
    mutated_seed(target).prop_map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

#[test]
fn properties_hold_for_every_seed() {
    for bytes in seeds("hex") {
        properties::hex(std::str::from_utf8(&bytes).unwrap());
    }
    seeds("json").iter().for_each(|bytes| properties::json(bytes));
    seeds("envelope").iter().for_each(|bytes| properties::envelope(bytes));
    seeds("gates").iter().for_each(|bytes| properties::gates(bytes));
    for bytes in seeds("constitution") {
        properties::constitution(std::str::from_utf8(&bytes).unwrap());
    }
}

#[test]
fn the_seeds_of_envelopes_are_valid() {
    use bizra_proof::envelope::{VerifyOptions, verify};
    for bytes in seeds("envelope") {
        let report = verify(&bytes, properties::NOW_MS, &VerifyOptions::default());
        assert!(report.is_valid(), "{report:?}");
    }
}

proptest! {
    #[test]
    fn hex_properties_hold_for_any_text(text in mutated_text("hex"), arbitrary: String) {
        properties::hex(&text);
        properties::hex(&arbitrary);
    }

    #[test]
    fn json_properties_hold_for_any_bytes(bytes in mutated_seed("json")) {
        properties::json(&bytes);
    }

    #[test]
    fn envelope_properties_hold_for_any_bytes(bytes in mutated_seed("envelope")) {
        properties::envelope(&bytes);
    }

    #[test]
    fn constitution_properties_hold_for_any_text(text in mutated_text("constitution")) {
        properties::constitution(&text);
    }

    #[test]
    fn gate_properties_hold_for_any_content(bytes in mutated_seed("gates"), arbitrary: Vec<u8>) {
        properties::gates(&bytes);
        properties::gates(&arbitrary);
    }
}
