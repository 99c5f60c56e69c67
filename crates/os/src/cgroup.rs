//! Memory and CPU limits of this process's cgroups (v1 and v2). `root` is the root of the file system.
//!
//! sysinfo's `cgroup_limits` cannot replace this module: it has no CPU quota, ignores `memory.high`, and counts the page
//! cache as used, so a container would have no free memory once it has read a model file.

use std::path::{Path, PathBuf};

use bizra_domain::hardware::MemoryStats;

use crate::machine::{read_number, read_text};

/// Smallest memory limit that means "unlimited", which cgroup v1 writes as a huge number.
const UNLIMITED_BYTES: u64 = 1 << 60;

/// Returns the memory limit that leaves the least memory available; `None` if there is no limit.
pub(crate) fn memory_limit(root: &Path) -> Option<MemoryStats> {
    let limits = directories(root, "memory").into_iter().filter_map(|dir| {
        let number = |file: &str| read_number(&dir.join(file));
        let limits = ["memory.max", "memory.high", "memory.limit_in_bytes"].map(number);
        let total = limits.into_iter().flatten().min().filter(|bytes| *bytes < UNLIMITED_BYTES)?;
        let usage = number("memory.current").or_else(|| number("memory.usage_in_bytes"));
        let stat = read_text(&dir.join("memory.stat")).unwrap_or_default();
        let counter = |key: &str| stat.lines().find_map(|it| it.strip_prefix(key)?.parse().ok());
        // In v1, only the `total_` counters include the descendants.
        let reclaimable = counter("total_inactive_file ").or_else(|| counter("inactive_file "));
        let used = usage.unwrap_or(0).saturating_sub(reclaimable.unwrap_or(0));
        Some(MemoryStats { total, available: total.saturating_sub(used) })
    });
    limits.min_by_key(|memory| memory.available)
}

/// Returns the smallest CPU quota, in CPUs; `None` if there is no quota.
pub(crate) fn cpu_quota(root: &Path) -> Option<f64> {
    let quotas = directories(root, "cpu").into_iter().filter_map(|dir| {
        let text = |file: &str| read_text(&dir.join(file));
        let limit = text("cpu.max")
            .or_else(|| Some(text("cpu.cfs_quota_us")? + &text("cpu.cfs_period_us")?))?;
        // No quota is `max` in v2 and `-1` in v1; neither parses.
        let mut numbers = limit.split_whitespace().map(|it| it.parse::<u32>().ok());
        let quota = numbers.next()??;
        let period = numbers.next()??;
        (quota > 0 && period > 0).then(|| f64::from(quota) / f64::from(period))
    });
    quotas.reduce(f64::min)
}

/// Lists the directories of this process's cgroup and its ancestors, in v2 and in the v1 hierarchy of `controller`.
///
/// In a v1 container, often only the outermost one exists, because the kernel reports the host's path.
fn directories(root: &Path, controller: &str) -> Vec<PathBuf> {
    let mut dirs = Vec::new();
    for line in read_text(&root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(path)) = (fields.next(), fields.next()) else { continue };
        // The v2 hierarchy lists no controllers.
        if controllers.is_empty() || controllers.split(',').any(|it| it == controller) {
            let mount = root.join("sys/fs/cgroup").join(controllers);
            // A cgroup outside this process's namespace is treated as the root.
            let path = if path.starts_with("/..") { "" } else { path.trim_start_matches('/') };
            dirs.extend(Path::new(path).ancestors().map(|level| mount.join(level)));
        }
    }
    dirs
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::fake_root;

    fn limits(files: &[(&str, &str)]) -> (Option<MemoryStats>, Option<f64>) {
        let root = fake_root(files);
        (memory_limit(root.path()), cpu_quota(root.path()))
    }

    #[test]
    fn the_tightest_cgroup_v2_limit_applies() {
        let files = [
            ("proc/self/cgroup", "0::/a/b:c\nnonsense\n"),
            ("sys/fs/cgroup/a/memory.max", "100000\n"),
            ("sys/fs/cgroup/a/memory.current", "70000\n"),
            ("sys/fs/cgroup/a/memory.stat", "anon 1\ninactive_file 20000\n"),
            ("sys/fs/cgroup/a/cpu.max", "150000 100000\n"),
            ("sys/fs/cgroup/a/b:c/memory.max", "max\n"),
            ("sys/fs/cgroup/a/b:c/memory.high", "90000\n"),
            ("sys/fs/cgroup/a/b:c/memory.current", "10000\n"),
            ("sys/fs/cgroup/a/b:c/cpu.max", "max 100000\n"),
        ];
        let memory = MemoryStats { total: 100_000, available: 50_000 };
        assert_eq!(limits(&files), (Some(memory), Some(1.5)));
    }

    #[test]
    fn a_cgroup_outside_the_namespace_has_the_limits_of_the_root() {
        let files = [
            ("proc/self/cgroup", "0::/../other\n"),
            ("sys/fs/other/cpu.max", "50000 100000\n"),
            ("sys/fs/cgroup/memory.high", "100\n"),
            ("sys/fs/cgroup/memory.current", "200\n"),
        ];
        assert_eq!(limits(&files), (Some(MemoryStats { total: 100, available: 0 }), None));
    }

    #[test]
    fn cgroup_v1_limits_are_found_when_the_path_is_the_hosts() {
        let files = [
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "50000\n"),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "10000\n"),
            ("sys/fs/cgroup/memory/memory.stat", "inactive_file 1\ntotal_inactive_file 5000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_quota_us", "200000\n"),
            ("sys/fs/cgroup/cpu,cpuacct/cpu.cfs_period_us", "100000\n"),
            ("proc/self/cgroup", "4:memory:/docker/abc\n1:cpu,cpuacct:/docker/abc\n0::/\n"),
        ];
        let memory = MemoryStats { total: 50_000, available: 45_000 };
        assert_eq!(limits(&files), (Some(memory), Some(2.0)));
    }

    #[test]
    fn unlimited_or_missing_cgroups_have_no_limits() {
        let unlimited = [
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n"),
            ("sys/fs/cgroup/cpu/cpu.cfs_quota_us", "-1\n"),
            ("sys/fs/cgroup/cpu/cpu.cfs_period_us", "100000\n"),
            ("proc/self/cgroup", "4:memory:/\n1:cpu:/\n"),
        ];
        assert_eq!(limits(&unlimited), (None, None));
        assert_eq!(limits(&[]), (None, None));
    }
}
