//! Computes the engine's build id from its sources and toolchain, so that a signed answer can identify the code that
//! generated it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Source paths that are hashed into the engine's build id, because they affect generated text: the engine,
/// detokenization, the kernels and the dependency versions.
const SOURCES: [&str; 4] =
    ["src", "../domain/src/text_stream.rs", "../kernels/src", "../../Cargo.lock"];

fn main() {
    let mut hash = Fnv1a::new();
    let mut pending: Vec<PathBuf> = SOURCES.iter().map(PathBuf::from).collect();
    let mut files = Vec::new();
    for source in &pending {
        println!("cargo::rerun-if-changed={}", source.display());
    }
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            pending.extend(entries.map(|entry| entry.path()));
        } else {
            files.push(path);
        }
    }
    files.sort();
    for file in &files {
        hash.add(file.to_string_lossy().as_bytes());
        hash.add(&fs::read(Path::new(file)).unwrap_or_default());
    }
    for name in ["TARGET", "CARGO_CFG_TARGET_FEATURE"] {
        hash.add(env::var(name).unwrap_or_default().as_bytes());
    }
    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let version = Command::new(rustc).arg("--version").output();
    hash.add(&version.map(|output| output.stdout).unwrap_or_default());
    println!("cargo::rustc-env=BIZRA_ENGINE_BUILD={:016x}", hash.0);
}

/// FNV-1a hasher. Not cryptographic: it only distinguishes builds, and no security property depends on it.
struct Fnv1a(u64);

impl Fnv1a {
    fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    /// Hashes `part` followed by its length, so that part boundaries are unambiguous.
    fn add(&mut self, part: &[u8]) {
        for byte in part.iter().chain(&(part.len() as u64).to_le_bytes()) {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
