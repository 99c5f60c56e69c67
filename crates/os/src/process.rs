//! Process statistics.

use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use sysinfo::{Pid, Process, ProcessRefreshKind, ProcessesToUpdate, System};

/// Resource usage of this process. Unavailable values are `None`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ProcessStats {
    /// CPU time in user and system mode.
    pub cpu_seconds: Option<f64>,
    /// Resident set size.
    pub resident_bytes: Option<u64>,
    /// Open file descriptors.
    pub open_fds: Option<u64>,
    /// Soft limit on open file descriptors.
    pub max_fds: Option<u64>,
    /// Process start time, in seconds since the Unix epoch.
    pub start_time_seconds: Option<f64>,
}

/// Reads this process's statistics.
pub fn stats() -> ProcessStats {
    // Reused, because a `System` parses all of `/proc/cpuinfo` when it first reads a CPU time.
    static SYSTEM: LazyLock<Option<Mutex<System>>> =
        LazyLock::new(|| System::new().ok().map(Mutex::new));
    let mut system = SYSTEM.as_ref().map(|it| it.lock().unwrap_or_else(PoisonError::into_inner));
    let details = ProcessRefreshKind::nothing().with_cpu().with_memory();
    let process = system.as_mut().and_then(|it| refresh(it, std::process::id(), details));
    // On Linux, sysinfo also counts the descriptor with which it lists the others.
    let listing_fds = usize::from(cfg!(target_os = "linux"));
    let open_fds = process.and_then(Process::open_files);
    ProcessStats {
        cpu_seconds: process
            .map(|it| Duration::from_millis(it.accumulated_cpu_time()).as_secs_f64()),
        resident_bytes: process.map(Process::memory),
        open_fds: open_fds.map(|count| count.saturating_sub(listing_fds) as u64),
        max_fds: getrlimit(Resource::Nofile).current,
        start_time_seconds: process.map(|it| Duration::from_secs(it.start_time()).as_secs_f64()),
    }
}

/// Returns the resident set size of process `pid` in bytes; `None` if it has exited.
pub fn resident_bytes_of(pid: u32) -> Option<u64> {
    let details = ProcessRefreshKind::nothing().with_memory();
    let bytes = refresh(&mut System::new().ok()?, pid, details)?.memory();
    // A zombie is still listed, without memory.
    (bytes > 0).then_some(bytes)
}

/// Returns the program name of process `pid`, which Linux truncates to 15 bytes; `None` if there is no such process.
pub fn name_of(pid: u32) -> Option<String> {
    let mut system = System::new().ok()?;
    let process = refresh(&mut system, pid, ProcessRefreshKind::nothing())?;
    Some(process.name().to_string_lossy().into_owned())
}

/// Returns the soft limit on open files of process `pid`, or of this process if `None`; `u64::MAX` if unlimited.
pub fn open_files_limit(pid: Option<u32>) -> Option<u64> {
    let Some(pid) = pid else {
        return Some(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX));
    };
    // Elsewhere, sysinfo returns the caller's limit for every process.
    if !cfg!(target_os = "linux") {
        return None;
    }
    let mut system = System::new().ok()?;
    let limit = refresh(&mut system, pid, ProcessRefreshKind::nothing())?.open_files_limit()?;
    Some(limit as u64)
}

/// Reads `details` of one process, without listing other processes or its threads.
fn refresh(system: &mut System, pid: u32, details: ProcessRefreshKind) -> Option<&Process> {
    let pid = Pid::from_u32(pid);
    // A failed read, as when no descriptor is left, keeps the last values instead of dropping the process.
    system.refresh_processes_specifics(
        ProcessesToUpdate::Some(&[pid]),
        false,
        details.without_tasks(),
    );
    system.process(pid)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn another_process_is_found_until_it_exits() {
        let mut child =
            Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let pid = child.id();
        // The echo proves that the program is loaded.
        child.stdin.as_mut().unwrap().write_all(b"x").unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        assert_eq!(name_of(pid).as_deref(), Some("cat"));
        assert!(resident_bytes_of(pid).is_some());
        assert_eq!(open_files_limit(Some(pid)).is_some(), cfg!(target_os = "linux"));
        child.wait().unwrap();
        assert_eq!(
            (name_of(pid), resident_bytes_of(pid), open_files_limit(Some(pid))),
            (None, None, None)
        );
    }

    #[test]
    fn stats_reflect_current_process() {
        let before = stats();
        let files: Vec<_> = (0..20).map(|_| File::open("/dev/null").unwrap()).collect();
        let memory = vec![1_u8; 64 << 20];
        let after = stats();
        // Other tests of this process open and close files meanwhile.
        assert!(after.open_fds.unwrap() + 10 >= before.open_fds.unwrap() + files.len() as u64);
        assert!(after.resident_bytes > Some(memory.iter().map(|byte| u64::from(*byte)).sum()));
        assert!(after.cpu_seconds >= before.cpu_seconds && after.cpu_seconds.is_some());
        assert!(after.max_fds > after.open_fds && open_files_limit(None) > after.open_fds);
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let age = now.as_secs_f64() - after.start_time_seconds.unwrap();
        assert!((-2.0..86_400.0).contains(&age), "{age}");
    }
}
