//! Build id of the built-in engine. Engines with the same id compute identical logits from the same weights.

use std::sync::OnceLock;

/// Returns the one-line engine id: version, build hash, CPU architecture and SIMD features. The build hash changes with
/// the engine's sources, any dependency, the compiler or the target.
#[must_use]
pub fn engine_id() -> &'static str {
    static ID: OnceLock<String> = OnceLock::new();
    ID.get_or_init(|| {
        let (version, arch) = (env!("CARGO_PKG_VERSION"), std::env::consts::ARCH);
        let (build, features) = (env!("BIZRA_ENGINE_BUILD"), detected_cpu_features().join("+"));
        let separator = if features.is_empty() { "" } else { " " };
        format!("{ENGINE_NAME} {version} {build} {arch}{separator}{features}")
    })
}

/// Whether the engine id `id` names this project's own CPU inference engine (in any version), as opposed to llama.cpp.
#[must_use]
pub fn is_built_in_engine_id(id: &str) -> bool {
    id.starts_with(ENGINE_NAME)
}

const ENGINE_NAME: &str = "bizra-omega";

/// Returns the CPU features by which the matrix kernels are selected at run time.
#[cfg(target_arch = "x86_64")]
fn detected_cpu_features() -> Vec<&'static str> {
    let features = [
        ("fma", is_x86_feature_detected!("fma")),
        ("avx2", is_x86_feature_detected!("avx2")),
        ("avx512f", is_x86_feature_detected!("avx512f")),
        ("avxvnni", is_x86_feature_detected!("avxvnni")),
        ("avx512vnni", is_x86_feature_detected!("avx512vnni")),
    ];
    features.into_iter().filter_map(|(name, is_detected)| is_detected.then_some(name)).collect()
}

/// Returns an empty list of CPU features: only x86-64 selects its matrix kernels at run time.
#[cfg(not(target_arch = "x86_64"))]
fn detected_cpu_features() -> Vec<&'static str> {
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_id_is_a_stable_single_line() {
        let id = engine_id();
        assert!(is_built_in_engine_id(id) && id.contains(std::env::consts::ARCH));
        assert!(id.len() < 128 && id.chars().all(|c| c.is_ascii_graphic() || c == ' '));
        assert_eq!(id, super::engine_id());
        assert!(!is_built_in_engine_id("llama.cpp b11549"));
    }
}
