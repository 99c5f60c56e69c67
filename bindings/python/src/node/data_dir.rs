//! Data directory of an embedded node: either given by the caller, or temporary.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::error::{Error, Result};
use crate::input::random_bytes;

/// Data directory of a node embedded in Python; deleted on drop if it is temporary.
#[derive(Debug)]
pub(super) struct NodeDataDir {
    path: PathBuf,
    is_temporary: bool,
}

impl NodeDataDir {
    /// Uses `path` as a persistent data directory.
    pub(super) fn persistent(path: &Path) -> Self {
        Self { path: path.to_owned(), is_temporary: false }
    }

    /// Creates a temporary directory with mode 0700, which is deleted on drop.
    ///
    /// # Errors
    /// `DATA_DIR` if the directory cannot be created.
    pub(super) fn temporary() -> Result<Self> {
        let name = format!("bizra-{:016x}", u64::from_le_bytes(random_bytes()?));
        let path = std::env::temp_dir().join(name);
        let result = DirBuilder::new().mode(0o700).create(&path);
        result.map_err(|error| {
            let message = format!("failed to create directory {}: {error}", path.display());
            Error::invalid(message).with_code("DATA_DIR")
        })?;
        Ok(Self { path, is_temporary: true })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn is_temporary(&self) -> bool {
        self.is_temporary
    }
}

impl Drop for NodeDataDir {
    fn drop(&mut self) {
        if self.is_temporary {
            // On failure, leave it to the system's cleanup of temporary files.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}
