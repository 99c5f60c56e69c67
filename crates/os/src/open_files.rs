//! File descriptor limit (`RLIMIT_NOFILE`) of this process.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Number of file descriptors reserved for uses other than connections: the database, log and model files, and the
/// runtime.
const RESERVED_FDS: u64 = 64;

/// Raises this process's soft limit on open files to the hard limit. Returns a warning if it is still too low for
/// `connections_max` connections.
pub fn raise_open_file_limit(connections_max: usize) -> Option<String> {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        // On failure the limit is unchanged, and the check below reports it.
        let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
        let _ = setrlimit(Resource::Nofile, raised);
    }
    let files_max = getrlimit(Resource::Nofile).current?;
    let needed = u64::try_from(connections_max).unwrap_or(u64::MAX).saturating_add(RESERVED_FDS);
    (needed > files_max).then(|| {
        format!(
            "http.connections_max is {connections_max}, but this process may have only {files_max} files \
             open; raise the limit (ulimit -n, LimitNOFILE=) or lower the setting"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_too_low_for_the_connections_is_reported() {
        assert_eq!(raise_open_file_limit(1), None);
        let limit = getrlimit(Resource::Nofile);
        assert_eq!(limit.current, limit.maximum);
        if let Some(files_max) = limit.current {
            let warning = raise_open_file_limit(usize::try_from(files_max).unwrap()).unwrap();
            assert!(
                warning.contains(&format!("may have only {files_max} files open")),
                "{warning}"
            );
        }
    }
}
