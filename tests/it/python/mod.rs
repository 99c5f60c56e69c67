//! Python scripts that run third-party programs against the node. `requirements.txt` lists their packages.

use std::path::{Path, PathBuf};

use crate::tools;

/// Returns the interpreter of the environment with those packages.
pub(crate) fn interpreter() -> PathBuf {
    tools::path("clients/bin/python").into()
}

/// Returns the path of a file in this directory.
pub(crate) fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/python").join(name)
}
