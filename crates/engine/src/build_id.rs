//! What the built-in engine is: where it is the same, the same weights give the same numbers.

use std::sync::OnceLock;

/// The engine in one line: version, build and what of the processor it computes with. Builds differ
/// when the engine's sources, any dependency, the compiler or the target differs.
#[must_use]
pub fn id() -> &'static str {
    static ID: OnceLock<String> = OnceLock::new();
    ID.get_or_init(|| {
        let (version, arch) = (env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
        let (build, features) = (env!("BIZRA_ENGINE_BUILD"), features().join("+"));
        let with = if features.is_empty() { "" } else { " " };
        format!("{OWN} {version} {build} {arch}{with}{features}")
    })
}

/// Whether a line is that of this engine, whichever build made it.
#[must_use]
pub fn is_own(id: &str) -> bool {
    id.starts_with(OWN)
}

const OWN: &str = "bizra-omega";

/// The extensions that the matrix library chooses its kernels by, when it runs.
#[cfg(target_arch = "x86_64")]
fn features() -> Vec<&'static str> {
    let found = [
        ("fma", is_x86_feature_detected!("fma")),
        ("avx2", is_x86_feature_detected!("avx2")),
        ("avx512f", is_x86_feature_detected!("avx512f")),
        ("avxvnni", is_x86_feature_detected!("avxvnni")),
        ("avx512vnni", is_x86_feature_detected!("avx512vnni")),
    ];
    found.into_iter().filter_map(|(name, is)| is.then_some(name)).collect()
}

/// Elsewhere it has one set.
#[cfg(not(target_arch = "x86_64"))]
fn features() -> Vec<&'static str> {
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_is_one_line_that_stays_the_same() {
        let id = id();
        assert!(is_own(id) && id.contains(std::env::consts::ARCH));
        assert!(id.len() < 128 && id.chars().all(|c| c.is_ascii_graphic() || c == ' '));
        assert_eq!(id, super::id());
        assert!(!is_own("llama.cpp b11549"));
    }
}
