//! Executable lookup, signal masks, and child processes that exit with their parent.

use std::ffi::OsStr;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use nix::sys::signal::{SIGHUP, SigSet};
use rustix::fs::{Access, access};
use rustix::process::Signal;

/// Resolves an executable, given as a path or as a name in `PATH`.
pub fn find_executable(program: &Path) -> Option<PathBuf> {
    let is_executable = |path: &PathBuf| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    if program.components().count() > 1 {
        return Some(program.to_owned()).filter(is_executable);
    }
    let paths = std::env::var_os("PATH")?;
    std::env::split_paths(&paths).map(|dir| dir.join(program)).find(is_executable)
}

/// Finds another binary of this project: next to the running executable, or in `PATH`.
pub fn find_sibling_binary(name: &str) -> Option<PathBuf> {
    let mut dir = std::env::current_exe().unwrap_or_default();
    dir.pop();
    // Cargo puts tests and examples one level below the binaries.
    if dir.ends_with("deps") || dir.ends_with("examples") {
        dir.pop();
    }
    find_executable(&dir.join(name)).or_else(|| find_executable(Path::new(name)))
}

/// Wraps `command` in util-linux's `setpriv --pdeathsig`, so that the child receives `signal` when the spawning thread
/// exits.
///
/// Only the executable, its arguments and the variables set on it are carried over. Without `setpriv`, returns
/// `command` unchanged.
pub fn with_parent_death_signal(command: Command, signal: &str) -> Command {
    // A service may have no PATH, and its engines must not outlive it either.
    let setpriv =
        ["setpriv", "/usr/bin/setpriv"].into_iter().find_map(|it| find_executable(Path::new(it)));
    let Some(setpriv) = setpriv else { return command };
    let mut wrapped = Command::new(setpriv);
    wrapped.args(["--pdeathsig", signal, "--"]).arg(command.get_program()).args(command.get_args());
    let env_vars = command.get_envs().filter_map(|(name, value)| Some((name, value?)));
    wrapped.envs(env_vars.collect::<Vec<(&OsStr, &OsStr)>>());
    wrapped
}

/// Blocks SIGHUP in this thread, and in the threads and programs that it starts. Unlike a handler, this outlasts `exec`.
/// A signal that arrives stays pending until [`unblock_sighup`].
pub fn block_sighup() {
    // `pthread_sigmask` fails only for an unknown operation.
    let _ = SigSet::from(SIGHUP).thread_block();
}

/// Lets this thread receive SIGHUP again. Install a handler first.
pub fn unblock_sighup() {
    let _ = SigSet::from(SIGHUP).thread_unblock();
}

/// Describes a child's exit `status`. A `SIGKILL` that this process did not send gets a hint at its usual cause.
pub fn describe_exit(status: ExitStatus, is_killed_by_us: bool) -> String {
    if status.signal() == Some(Signal::KILL.as_raw()) && !is_killed_by_us {
        return format!("{status}{KILLED_FROM_OUTSIDE}");
    }
    status.to_string()
}

const KILLED_FROM_OUTSIDE: &str = ", which the system sends when memory runs out";

/// Whether `reason`, which contains the result of [`describe_exit`], is about a `SIGKILL` of another process.
pub fn was_killed_from_outside(reason: &str) -> bool {
    reason.contains(KILLED_FROM_OUTSIDE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setpriv_wrapper_preserves_arguments() {
        let mut command = Command::new("sh");
        command.args(["-c", "true"]);
        let wrapped = with_parent_death_signal(command, "TERM");
        let arguments: Vec<_> = wrapped.get_args().collect();
        assert!(arguments.ends_with(&["-c".as_ref(), "true".as_ref()]));
    }
}
