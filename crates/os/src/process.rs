//! Process statistics from `/proc`.

use std::fs;
use std::io::{BufRead, BufReader};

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

/// Clock ticks per second (`USER_HZ`); the same on every Linux architecture that Rust supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads this process's statistics. Without `/proc`, only `max_fds` is available.
pub fn stats() -> ProcessStats {
    let read = |path| fs::read_to_string(path).ok();
    let stat = read("/proc/self/stat").as_deref().and_then(ProcessTimeTicks::parse);
    ProcessStats {
        cpu_seconds: stat.map(|stat| ticks_to_seconds(stat.cpu_ticks)),
        resident_bytes: read("/proc/self/status").as_deref().and_then(parse_resident_bytes),
        open_fds: open_fd_count(),
        max_fds: rustix::process::getrlimit(rustix::process::Resource::Nofile).current,
        start_time_seconds: stat.zip(boot_time_seconds()).map(|(stat, boot)| {
            #[expect(clippy::cast_precision_loss, reason = "seconds are far below 2^53")]
            let boot = boot as f64;
            boot + ticks_to_seconds(stat.start_ticks)
        }),
    }
}

/// CPU time and start time of this process, from `/proc/self/stat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ProcessTimeTicks {
    cpu_ticks: u64,
    /// Start time in ticks since boot.
    start_ticks: u64,
}

impl ProcessTimeTicks {
    fn parse(text: &str) -> Option<Self> {
        // Skip the command name, which is in parentheses and may contain any character.
        let fields: Vec<&str> = text.rsplit_once(')')?.1.split_ascii_whitespace().collect();
        // Field numbers as in proc_pid_stat(5); `fields` starts at the third.
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self { cpu_ticks: field(14)?.checked_add(field(15)?)?, start_ticks: field(22)? })
    }
}

#[expect(clippy::cast_precision_loss, reason = "ticks are far below 2^53")]
fn ticks_to_seconds(ticks: u64) -> f64 {
    ticks as f64 / TICKS_PER_SECOND
}

fn parse_resident_bytes(status: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    line.trim().strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

fn open_fd_count() -> Option<u64> {
    let open = fs::read_dir("/proc/self/fd").ok()?.count();
    // Exclude the descriptor used to read the directory.
    u64::try_from(open.saturating_sub(1)).ok()
}

/// Returns the boot time, in seconds since the Unix epoch.
fn boot_time_seconds() -> Option<u64> {
    let lines = BufReader::new(fs::File::open("/proc/stat").ok()?).lines();
    lines.map_while(Result::ok).find_map(|line| line.strip_prefix("btime ")?.trim().parse().ok())
}

/// Returns the resident set size of process `pid` in bytes; `None` if it has exited.
pub fn resident_bytes_of(pid: u32) -> Option<u64> {
    parse_resident_bytes(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stat_parser_accepts_any_command_name() {
        let rest =
            "S 1 2 3 4 5 6 7 8 9 10 120 30 0 0 20 0 4 0 5000 1000000 250 18446744073709551615";
        for name in ["bizra-api", "a b", ") S 1 2 (", "(("] {
            let stat = ProcessTimeTicks::parse(&format!("42 ({name}) {rest}\n"));
            let expected = ProcessTimeTicks { cpu_ticks: 150, start_ticks: 5000 };
            assert_eq!(stat, Some(expected), "{name}");
        }
        for text in ["", "42", "42 (x", "42 (x) S 1 2", "42 (x) S a b c d e f g h i j k l m n o p"]
        {
            assert_eq!(ProcessTimeTicks::parse(text), None, "{text}");
        }
    }

    #[test]
    fn rss_is_parsed_as_kibibytes() {
        assert_eq!(parse_resident_bytes("VmPeak:\t  9 kB\nVmRSS:\t    2048 kB\n"), Some(2 << 20));
        for text in ["", "VmRSS:", "VmRSS: 1", "VmRSS: x kB", "VmRSS: -1 kB"] {
            assert_eq!(parse_resident_bytes(text), None, "{text}");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn stats_reflect_current_process() {
        let before = stats();
        let files: Vec<_> = (0..20).map(|_| fs::File::open("/proc/self/stat").unwrap()).collect();
        let memory = vec![1_u8; 64 << 20];
        let after = stats();
        // Other tests of this process open and close files meanwhile.
        assert!(after.open_fds.unwrap() + 10 >= before.open_fds.unwrap() + files.len() as u64);
        assert!(after.resident_bytes > Some(memory.iter().map(|byte| u64::from(*byte)).sum()));
        assert!(after.cpu_seconds >= before.cpu_seconds && after.cpu_seconds.is_some());
        assert!(after.max_fds > after.open_fds);
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
        let age = now.as_secs_f64() - after.start_time_seconds.unwrap();
        assert!((-2.0..86_400.0).contains(&age), "{age}");
    }
}
