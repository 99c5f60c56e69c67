//! Hardware and resource limit detection. This module reads system files; the parsers are in `bizra_domain::hardware`.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use bizra_domain::hardware;
use bizra_domain::hardware::{
    CgroupPaths, Gpu, MachineResources, MemoryStats, cgroup_ancestors,
    memory_stats_for_cgroup_limit, parse_cpu_max, parse_cpu_quota, parse_meminfo,
    parse_memory_limit, parse_memory_stat,
};
use rustix::process::{Resource, getrlimit};

/// Maximum bytes read from a system file; all of them are much smaller.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of entries read from each system directory that lists GPUs.
const GPUS_MAX: usize = 64;

/// Detects the CPUs, memory, cgroup limits and GPUs available to this process.
pub fn detect_resources() -> MachineResources {
    let mut machine = read_resources_from(Path::new("/"));
    // CPU affinity is per process, so `read_resources_from` cannot provide it.
    machine.cores = std::thread::available_parallelism().ok().map(usize::from);
    machine
}

/// Reads the memory, cgroup limits and GPUs from the system files under `root`. Unlike [`detect_resources`], leaves the
/// number of CPU cores unset.
pub fn read_resources_from(root: &Path) -> MachineResources {
    let cgroups =
        read_text(&root.join("proc/self/cgroup")).map(|text| hardware::parse_cgroups(&text));
    let cgroups = cgroups.unwrap_or_default();
    MachineResources {
        cores: None,
        cpu_quota: cpu_quota(root, &cgroups),
        memory: read_text(&root.join("proc/meminfo")).and_then(|text| parse_meminfo(&text)),
        memory_limit: tightest_cgroup_memory_limit(root, &cgroups),
        gpus: gpus(root),
    }
}

/// Returns the host name, from `uname(2)`.
pub fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Bytes available to unprivileged users on the file system of `path`, or of its nearest existing ancestor.
pub fn available_disk_bytes(path: &Path) -> Option<u64> {
    let existing = path.ancestors().find(|path| path.exists())?;
    let stat = rustix::fs::statvfs(existing).ok()?;
    stat.f_bavail.checked_mul(stat.f_frsize)
}

/// Limit on open files of process `pid`, or of this process if `None`.
pub fn open_files_limit(pid: Option<u32>) -> Option<u64> {
    match pid {
        Some(pid) => {
            hardware::parse_open_files_limit(&read_text(Path::new(&format!("/proc/{pid}/limits")))?)
        }
        None => Some(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)),
    }
}

/// Reads a small system file; `None` if it is missing or unreadable.
fn read_text(path: &Path) -> Option<String> {
    let mut text = String::new();
    File::open(path).ok()?.take(FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
    Some(text)
}

/// Returns the tightest memory limit among this process's cgroups.
fn tightest_cgroup_memory_limit(root: &Path, cgroups: &CgroupPaths) -> Option<MemoryStats> {
    let mut limits = Vec::new();
    for dir in cgroup_v2_dirs(root, cgroups) {
        let high = read_text(&dir.join("memory.high")).and_then(|text| parse_memory_limit(&text));
        let max = read_text(&dir.join("memory.max")).and_then(|text| parse_memory_limit(&text));
        if let Some(limit) = high.into_iter().chain(max).min() {
            let used =
                read_text(&dir.join("memory.current")).and_then(|text| parse_memory_limit(&text));
            limits.push(cgroup_memory(&dir, limit, used, "inactive_file"));
        }
    }
    for dir in cgroup_v1_dirs(root, cgroups.memory.as_ref()) {
        let limit = read_text(&dir.join("memory.limit_in_bytes"))
            .and_then(|text| parse_memory_limit(&text));
        if let Some(limit) = limit {
            let used = read_text(&dir.join("memory.usage_in_bytes"))
                .and_then(|text| parse_memory_limit(&text));
            limits.push(cgroup_memory(&dir, limit, used, "total_inactive_file"));
        }
    }
    limits.into_iter().min_by_key(|memory| memory.available)
}

fn cgroup_memory(
    dir: &Path,
    limit_bytes: u64,
    used_bytes: Option<u64>,
    reclaimable_stat_key: &str,
) -> MemoryStats {
    let reclaimable = read_text(&dir.join("memory.stat"))
        .and_then(|text| parse_memory_stat(&text, reclaimable_stat_key));
    memory_stats_for_cgroup_limit(
        limit_bytes,
        used_bytes.unwrap_or_default(),
        reclaimable.unwrap_or_default(),
    )
}

/// Returns the tightest CPU quota among this process's cgroups.
fn cpu_quota(root: &Path, cgroups: &CgroupPaths) -> Option<f64> {
    let v2_quotas = cgroup_v2_dirs(root, cgroups)
        .into_iter()
        .filter_map(|dir| parse_cpu_max(&read_text(&dir.join("cpu.max"))?));
    let v1_quotas = cgroup_v1_dirs(root, cgroups.cpu.as_ref()).into_iter().filter_map(|dir| {
        parse_cpu_quota(
            &read_text(&dir.join("cpu.cfs_quota_us"))?,
            &read_text(&dir.join("cpu.cfs_period_us"))?,
        )
    });
    v2_quotas.chain(v1_quotas).reduce(f64::min)
}

/// Lists the cgroup v2 directories, innermost first.
fn cgroup_v2_dirs(root: &Path, cgroups: &CgroupPaths) -> Vec<PathBuf> {
    let mount = root.join("sys/fs/cgroup");
    let path = cgroups.unified.as_deref().filter(|_| mount.join("cgroup.controllers").exists());
    path.map(cgroup_ancestors).unwrap_or_default().iter().map(|level| mount.join(level)).collect()
}

/// Lists the directories of this process's cgroup (v1) and its ancestors, innermost first.
///
/// In a container, often only the outermost one exists, because the kernel reports the host's path.
fn cgroup_v1_dirs(root: &Path, controllers_and_path: Option<&(String, String)>) -> Vec<PathBuf> {
    let Some((controllers, path)) = controllers_and_path else { return Vec::new() };
    let mount = root.join("sys/fs/cgroup").join(controllers);
    cgroup_ancestors(path).iter().map(|level| mount.join(level)).collect()
}

/// Lists the NVIDIA, AMD and Intel GPUs that have a driver.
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
            let memory = read_text(&dir.join("device/mem_info_vram_total"));
            let memory = memory.and_then(|text| parse_memory_limit(&text));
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
mod tests {
    use super::*;

    /// Creates a fake root directory with these files.
    fn fake_root(files: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        root
    }

    const MEMINFO: (&str, &str) = ("proc/meminfo", "MemTotal: 1000 kB\nMemAvailable: 800 kB\n");

    #[test]
    fn the_tightest_cgroup_v2_limit_applies() {
        let root = fake_root(&[
            MEMINFO,
            ("proc/self/cgroup", "0::/a/b\n"),
            ("sys/fs/cgroup/cgroup.controllers", "cpu memory\n"),
            ("sys/fs/cgroup/a/memory.max", "100000\n"),
            ("sys/fs/cgroup/a/memory.current", "70000\n"),
            ("sys/fs/cgroup/a/memory.stat", "anon 1\ninactive_file 20000\n"),
            ("sys/fs/cgroup/a/cpu.max", "150000 100000\n"),
            ("sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("sys/fs/cgroup/a/b/memory.high", "90000\n"),
            ("sys/fs/cgroup/a/b/memory.current", "10000\n"),
            ("sys/fs/cgroup/a/b/cpu.max", "max 100000\n"),
        ]);
        let machine = read_resources_from(root.path());
        assert_eq!(machine.memory, Some(MemoryStats { total: 1000 << 10, available: 800 << 10 }));
        assert_eq!(machine.memory_limit, Some(MemoryStats { total: 100_000, available: 50_000 }));
        assert_eq!(machine.cpu_quota, Some(1.5));
        assert_eq!(machine.memory_available(), Some(50_000));
    }

    #[test]
    fn cgroup_v1_limits_are_found_when_the_path_is_the_hosts() {
        let container_files = [
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "50000\n"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "10000\n"),
            ("sys/fs/cgroup/memory/memory.stat", "inactive_file 1\ntotal_inactive_file 5000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us", "200000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
            ("proc/self/cgroup", "4:memory:/docker/abc\n1:cpu,cpuacct:/docker/abc\n0::/\n"),
        ];
        let machine = read_resources_from(fake_root(&container_files).path());
        assert_eq!(machine.memory_limit, Some(MemoryStats { total: 50_000, available: 45_000 }));
        assert_eq!(machine.cpu_quota, Some(2.0));
        let unlimited = [
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1\n"),
            ("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n"),
            ("proc/self/cgroup", "4:memory:/\n1:cpu:/\n"),
        ];
        let machine = read_resources_from(fake_root(&unlimited).path());
        assert_eq!((machine.memory_limit, machine.cpu_quota), (None, None));
    }

    #[test]
    fn missing_system_files_yield_unknown_values() {
        let root = fake_root(&[]);
        assert_eq!(read_resources_from(root.path()), MachineResources::default());
        assert_eq!(read_resources_from(&root.path().join("absent")), MachineResources::default());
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
        let gpus = read_resources_from(root.path()).gpus.unwrap();
        assert_eq!(
            gpus,
            [
                Gpu { name: "NVIDIA H100".to_owned(), memory: None },
                Gpu { name: "AMD".to_owned(), memory: Some(17_163_091_968) },
            ]
        );
        assert_eq!(
            read_resources_from(fake_root(&[("sys/class/x", "")]).path()).gpus,
            Some(Vec::new())
        );
    }

    #[test]
    fn detects_host_resources() {
        let machine = detect_resources();
        assert!(machine.cores.is_some_and(|cores| cores > 0));
        assert!(open_files_limit(None).is_some_and(|files| files > 0));
        assert!(available_disk_bytes(Path::new("/absent/and/deeper")).is_some());
        assert_eq!(open_files_limit(Some(u32::MAX)), None);
    }
}
