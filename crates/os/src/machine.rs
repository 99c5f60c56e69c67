//! Hardware and resource limit detection.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use bizra_domain::hardware::{Gpu, MachineResources, MemoryStats};
use sysinfo::{MemoryRefreshKind, RefreshKind, System};

use crate::cgroup;

/// Maximum bytes read from a system file; all of them are much smaller.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of entries read from each system directory that lists GPUs.
const GPUS_MAX: usize = 64;

/// Detects the CPUs, memory, cgroup limits and GPUs available to this process.
pub fn detect_resources() -> MachineResources {
    let root = Path::new("/");
    MachineResources {
        cores: std::thread::available_parallelism().ok().map(usize::from),
        cpu_quota: cgroup::cpu_quota(root),
        memory: physical_memory(),
        memory_limit: cgroup::memory_limit(root),
        gpus: gpus(root),
    }
}

fn physical_memory() -> Option<MemoryStats> {
    let ram = RefreshKind::nothing().with_memory(MemoryRefreshKind::nothing().with_ram());
    let system = System::new_with_specifics(ram).ok()?;
    let total = system.total_memory();
    // sysinfo reports 0 for a value that it cannot read.
    (total > 0).then(|| MemoryStats { total, available: system.available_memory() })
}

/// Returns the host name, from `uname(2)`.
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Bytes available to unprivileged users on the file system of `path`, or of its nearest existing ancestor.
pub fn available_disk_bytes(path: &Path) -> Option<u64> {
    // sysinfo has no lookup by path, and listing every mount can block on a network file system.
    let existing = path.ancestors().find(|path| path.exists())?;
    let stat = rustix::fs::statvfs(existing).ok()?;
    stat.f_bavail.checked_mul(stat.f_frsize)
}

/// Reads a small system file; `None` if it is missing or unreadable.
pub(crate) fn read_text(path: &Path) -> Option<String> {
    let mut text = String::new();
    File::open(path).ok()?.take(FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Reads a system file that holds one unsigned number; `None` for other content, such as `max` or `-1`.
pub(crate) fn read_number(path: &Path) -> Option<u64> {
    read_text(path)?.trim().parse().ok()
}

/// Lists the NVIDIA, AMD and Intel GPUs that have a driver.
///
/// sysinfo's `gpu` feature would load the vendors' NVML and Vulkan libraries into the process that holds the keys.
fn gpus(root: &Path) -> Option<Vec<Gpu>> {
    // Without sysfs, the devices are unknown.
    if !root.join("sys/class").is_dir() {
        return None;
    }
    let mut gpus = Vec::new();
    for dir in sorted_dir_entries(&root.join("proc/driver/nvidia/gpus")) {
        let information = read_text(&dir.join("information")).unwrap_or_default();
        let model = information.lines().find_map(|line| line.strip_prefix("Model:"));
        let name = model.map_or("NVIDIA", str::trim).to_owned();
        // Only NVIDIA's own library reports the memory size.
        gpus.push(Gpu { name, memory: None });
    }
    let has_nvidia = !gpus.is_empty();
    for dir in sorted_dir_entries(&root.join("sys/class/drm")) {
        let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        let is_card = name.strip_prefix("card").is_some_and(|rest| rest.parse::<u32>().is_ok());
        let vendor = read_text(&dir.join("device/vendor")).unwrap_or_default();
        let name = match vendor.trim() {
            "0x10de" if !has_nvidia => "NVIDIA",
            "0x1002" => "AMD",
            "0x8086" => "Intel",
            _ => continue,
        };
        if is_card {
            let memory = read_number(&dir.join("device/mem_info_vram_total"));
            gpus.push(Gpu { name: name.to_owned(), memory });
        }
    }
    Some(gpus)
}

/// Lists a directory's entries, sorted by name.
fn sorted_dir_entries(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).take(GPUS_MAX).collect();
    paths.sort();
    paths
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Creates a fake root directory with these files.
    pub(crate) fn fake_root(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    #[test]
    fn only_compute_capable_gpus_are_listed() {
        let root = fake_root(&[
            (
                "proc/driver/nvidia/gpus/0000:01:00.0/information",
                "Model: \t\t NVIDIA H100\nIRQ: 1\n",
            ),
            ("sys/class/drm/card0/device/vendor", "0x10de\n"),
            ("sys/class/drm/card1/device/vendor", "0x1002\n"),
            ("sys/class/drm/card1/device/mem_info_vram_total", "17163091968\n"),
            ("sys/class/drm/card1-DP-1/device/vendor", "0x1002\n"),
            ("sys/class/drm/card2/device/vendor", "0x1234\n"),
            ("sys/class/drm/renderD128/device/vendor", "0x1002\n"),
        ]);
        assert_eq!(
            gpus(root.path()).unwrap(),
            [
                Gpu { name: "NVIDIA H100".to_owned(), memory: None },
                Gpu { name: "AMD".to_owned(), memory: Some(17_163_091_968) },
            ]
        );
        assert_eq!(gpus(fake_root(&[("sys/class/x", "")]).path()), Some(Vec::new()));
        assert_eq!(gpus(fake_root(&[]).path()), None);
    }

    #[test]
    fn detects_host_resources() {
        let machine = detect_resources();
        assert!(machine.cores.is_some_and(|cores| cores > 0));
        assert!(machine.memory.is_some_and(|it| (1..=it.total).contains(&it.available)));
        assert!(available_disk_bytes(Path::new("/absent/and/deeper")).is_some());
    }
}
