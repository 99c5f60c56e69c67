//! Selection of a llama.cpp build, and parsing of its device list.

use crate::hardware::Gpu;

/// Variant of llama.cpp to install, such as the Metal, CUDA or ROCm release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LlamaCppBuild {
    /// The llama.cpp build for Apple silicon (Metal).
    Metal,
    /// The release for NVIDIA GPUs, with the CUDA runtime.
    Cuda,
    /// The release for AMD GPUs, which needs ROCm on the machine.
    Rocm,
    /// The release for any GPU with a Vulkan driver.
    Vulkan,
    /// Upstream's prebuilt llama.cpp release for CPUs only.
    Cpu,
    /// The llama.cpp package from conda-forge. The package manager selects its CUDA, Vulkan or Metal variant.
    CondaForge,
}

impl LlamaCppBuild {
    /// All llama.cpp build variants, such as CUDA, Metal and CPU.
    pub const ALL: [Self; 6] =
        [Self::Metal, Self::Cuda, Self::Rocm, Self::Vulkan, Self::Cpu, Self::CondaForge];

    /// Returns the name of this llama.cpp build on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Metal => "metal",
            Self::Cuda => "cuda",
            Self::Rocm => "rocm",
            Self::Vulkan => "vulkan",
            Self::Cpu => "cpu",
            Self::CondaForge => "conda-forge",
        }
    }

    /// Whether this llama.cpp build is useful only on a machine with a GPU.
    pub const fn needs_gpu(self) -> bool {
        matches!(self, Self::Cuda | Self::Rocm | Self::Vulkan)
    }

    /// Returns the llama.cpp builds to try on a platform, best first. `os` and `arch` are as in [`std::env::consts`].
    pub fn candidates_for_platform(
        os: &str,
        arch: &str,
        gpus: &[Gpu],
        has_rocm: bool,
    ) -> Vec<Self> {
        let has_vendor = |vendor: &str| gpus.iter().any(|gpu| gpu.name.contains(vendor));
        // NVIDIA's driver reports product names, which may omit the vendor, so any GPU not named AMD or Intel counts as
        // NVIDIA.
        let has_nvidia = gpus.iter().any(|gpu| !["AMD", "Intel"].contains(&gpu.name.as_str()));
        let candidates = [
            (Self::Metal, os == "macos" && arch == "aarch64"),
            (Self::Cuda, has_nvidia),
            (Self::Rocm, has_vendor("AMD") && has_rocm),
            (Self::Vulkan, !gpus.is_empty()),
            // If no GPU release starts, try conda-forge's build before the CPU one: it bundles its own libraries.
            (Self::CondaForge, has_nvidia),
            (Self::Cpu, true),
            (Self::CondaForge, !has_nvidia),
        ];
        candidates.into_iter().filter(|(_, is_wanted)| *is_wanted).map(|(build, _)| build).collect()
    }

    /// Selects this build's download archives among the `assets` of the llama.cpp release `tag`; empty if it has none.
    /// Of several CUDA or ROCm versions the oldest is taken, which runs with the most drivers.
    pub fn select_assets<'a>(
        self,
        os: &str,
        arch: &str,
        tag: &str,
        assets: &[&'a str],
    ) -> Vec<&'a str> {
        let system = if os == "macos" { "macos" } else { "ubuntu" };
        let arch = match arch {
            "x86_64" => "x64",
            "aarch64" => "arm64",
            other => other,
        };
        let (prefix, suffix) = (format!("llama-{tag}-bin-{system}"), format!("-{arch}.tar.gz"));
        let parse_version = |name: &str| -> Option<Vec<u32>> {
            let variant = name.strip_prefix(&prefix)?.strip_suffix(&suffix)?;
            match self {
                Self::Metal => (variant.is_empty() && os == "macos").then(Vec::new),
                Self::Cpu => variant.is_empty().then(Vec::new),
                Self::Vulkan => (variant == "-vulkan").then(Vec::new),
                Self::Cuda | Self::Rocm => variant
                    .strip_prefix(&format!("-{}-", self.as_str()))?
                    .split('.')
                    .map(|it| it.parse().ok())
                    .collect(),
                Self::CondaForge => None,
            }
        };
        let Some((_, main)) =
            assets.iter().filter_map(|name| Some((parse_version(name)?, *name))).min()
        else {
            return Vec::new();
        };
        let runtime = assets.iter().find(|name| name.strip_prefix("cudart-") == Some(main));
        [main].into_iter().chain(runtime.copied()).collect()
    }
}

/// The GPUs in the output of `llama-server --list-devices`, whose lines are `  NAME: TEXT (TOTAL MiB, FREE MiB free)`.
pub fn parse_llama_server_gpu_list(output: &str) -> Vec<Gpu> {
    let parse_device = |line: &str| {
        let (name, memory) =
            line.split_once(": ")?.1.strip_suffix(" MiB free)")?.rsplit_once(" (")?;
        let total_mib: u64 = memory.split_once(" MiB")?.0.parse().ok()?;
        // BLAS libraries are listed too, without memory.
        (total_mib > 0)
            .then(|| Gpu { name: name.to_owned(), memory: Some(total_mib.saturating_mul(1 << 20)) })
    };
    output
        .lines()
        .skip_while(|line| !line.starts_with("Available devices"))
        .filter_map(parse_device)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gpu_decides_the_order_of_builds() {
        use LlamaCppBuild::*;
        let candidates = |os, arch, name: &str, has_rocm| {
            let gpus = Vec::from_iter(
                (!name.is_empty()).then(|| Gpu { name: name.to_owned(), memory: None }),
            );
            LlamaCppBuild::candidates_for_platform(os, arch, &gpus, has_rocm)
        };
        assert_eq!(
            candidates("linux", "x86_64", "Tesla T4", false),
            [Cuda, Vulkan, CondaForge, Cpu]
        );
        assert_eq!(candidates("linux", "x86_64", "AMD", true), [Rocm, Vulkan, Cpu, CondaForge]);
        assert_eq!(candidates("linux", "x86_64", "AMD", false), [Vulkan, Cpu, CondaForge]);
        assert_eq!(candidates("linux", "aarch64", "", false), [Cpu, CondaForge]);
        assert_eq!(candidates("macos", "aarch64", "", false), [Metal, Cpu, CondaForge]);
    }

    #[test]
    fn each_build_finds_its_archives() {
        let variants = [
            "macos-arm64",
            "ubuntu-x64",
            "ubuntu-arm64",
            "ubuntu-vulkan-x64",
            "ubuntu-rocm-7.2-x64",
            "ubuntu-cuda-13.4-x64",
            "ubuntu-cuda-12.8-x64",
            "ubuntu-openvino-2026.2-x64",
        ];
        let mut names = variants.map(|it| format!("llama-b1-bin-{it}.tar.gz")).to_vec();
        names.push(format!("cudart-{}", names[6]));
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        for (build, os, arch, expected) in [
            (LlamaCppBuild::Metal, "macos", "aarch64", &[0][..]),
            (LlamaCppBuild::Metal, "linux", "x86_64", &[]),
            (LlamaCppBuild::Cpu, "linux", "x86_64", &[1]),
            (LlamaCppBuild::Cpu, "linux", "aarch64", &[2]),
            (LlamaCppBuild::Vulkan, "linux", "x86_64", &[3]),
            (LlamaCppBuild::Rocm, "linux", "x86_64", &[4]),
            (LlamaCppBuild::Cuda, "linux", "x86_64", &[6, 8]),
            (LlamaCppBuild::Cuda, "linux", "aarch64", &[]),
        ] {
            assert_eq!(
                build.select_assets(os, arch, "b1", &names),
                expected.iter().map(|index| names[*index]).collect::<Vec<_>>(),
                "{build:?} {os}"
            );
        }
    }

    #[test]
    fn only_devices_with_memory_are_gpus() {
        let output = "init: found 1 (2 MiB, 1 MiB free)\nAvailable devices:\n  Vulkan0: Radeon (RADV) (16384 MiB, 900 MiB free)\n  BLAS: MKL (0 MiB, 0 MiB free)\n";
        assert_eq!(
            parse_llama_server_gpu_list(output),
            [Gpu { name: "Radeon (RADV)".to_owned(), memory: Some(16 << 30) }]
        );
    }
}
