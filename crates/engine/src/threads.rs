//! Configuration of the number of compute threads.
//!
//! candle reads the number from the environment, and defaults to the machine's physical cores. That is too many in a
//! container with a CPU limit, where the threads then stall on each other. A running process cannot change its
//! environment safely, so the binary re-executes itself with the right value.

use std::io;
use std::sync::{LazyLock, Mutex};

use candle_core::utils::barrier_pool;

/// Environment variables from which candle reads the thread count, for unquantized and for quantized matrices.
pub(crate) const THREAD_ENV_VARS: [&str; 2] = ["RAYON_NUM_THREADS", "CANDLE_NUM_THREADS"];

/// Returns the number of compute threads.
#[must_use]
pub fn thread_count() -> usize {
    static THREADS: LazyLock<usize> = LazyLock::new(candle_core::utils::get_num_threads);
    *THREADS
}

/// Runs `work` on each of `parts`, in parallel on the compute threads.
pub(super) fn parallel_for_each<T: Send>(parts: impl Iterator<Item = T>, work: impl Fn(T) + Sync) {
    let parts: Vec<_> = parts.map(|part| Mutex::new(Some(part))).collect();
    barrier_pool().execute_chunked(parts.len(), |range| {
        for part in &parts[range] {
            // Each part is taken once, so the lock is uncontended.
            let part = part.lock().ok().and_then(|mut part| part.take());
            part.into_iter().for_each(&work);
        }
    });
}

/// Returns the thread count variables to set for an engine process, unless it inherits them. Without them candle
/// recounts the cores for each matrix product, which takes longer than a small product
/// (`findings/candle-counts-cores.sh`).
pub(super) fn engine_thread_count_env_vars() -> Vec<(&'static str, String)> {
    let is_set = |variable: &&str| std::env::var_os(variable).is_some();
    let available = std::thread::available_parallelism().map_or(1, usize::from);
    let count =
        thread_count_override(0, THREAD_ENV_VARS.iter().any(is_set), thread_count(), available)
            .unwrap_or_else(thread_count);
    THREAD_ENV_VARS.into_iter().filter(|it| !is_set(it)).map(|it| (it, count.to_string())).collect()
}

/// Sets the number of compute threads to `configured`; 0 uses the cores available to this process. Call it first in
/// `main`: if candle would use a different number, the process re-executes itself with the same arguments, and this
/// does not return. A value already in the environment takes precedence.
///
/// # Errors
/// If re-executing the binary fails.
pub fn configure_thread_count(configured: usize) -> io::Result<()> {
    let is_set = THREAD_ENV_VARS.iter().any(|variable| std::env::var_os(variable).is_some());
    let available = std::thread::available_parallelism().map_or(1, usize::from);
    match thread_count_override(configured, is_set, thread_count(), available) {
        Some(threads) => reexec_with_thread_count(threads),
        None => Ok(()),
    }
}

/// Returns the compute thread count with which the process must re-execute itself; `None` if the current count is right
/// or an environment variable sets it.
fn thread_count_override(
    configured: usize,
    is_set_by_env: bool,
    current: usize,
    available: usize,
) -> Option<usize> {
    let wanted = if configured == 0 { current.min(available) } else { configured };
    // The operator or an earlier re-exec set the variable; re-executing again could loop forever.
    (!is_set_by_env && wanted != current).then_some(wanted)
}

/// Re-executes this binary with the same arguments and with candle's thread count set to `threads`.
#[cfg(unix)]
fn reexec_with_thread_count(threads: usize) -> io::Result<()> {
    use std::os::unix::process::CommandExt;

    let mut command = std::process::Command::new(std::env::current_exe()?);
    command.args(std::env::args_os().skip(1));
    command.envs(THREAD_ENV_VARS.map(|variable| (variable, threads.to_string())));
    Err(command.exec())
}

/// Does nothing: without Unix `exec` the process cannot restart with a new thread count, so candle's default applies.
#[cfg(not(unix))]
fn reexec_with_thread_count(_threads: usize) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_thread_count_overrides_the_current_one() {
        assert_eq!(thread_count_override(3, false, 8, 8), Some(3));
        assert_eq!(thread_count_override(8, false, 8, 8), None);
    }

    #[test]
    fn default_thread_count_is_capped_at_available_cores() {
        assert_eq!(thread_count_override(0, false, 32, 2), Some(2));
        assert_eq!(thread_count_override(0, false, 4, 8), None);
    }

    #[test]
    fn thread_count_from_the_environment_takes_precedence() {
        assert_eq!(thread_count_override(3, true, 8, 8), None);
        assert_eq!(thread_count_override(0, true, 32, 2), None);
    }
}
