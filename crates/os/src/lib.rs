//! Operating system services: clock, private files, resource limits, tasks, hardware and process statistics.
//! Cgroup limits and GPUs are detected only on Linux.
//!
//! # Example
//!
//! Write a secret atomically. Reading it fails once other users have access.
//!
//! ```
//! use std::fs::{self, Permissions};
//! use std::os::unix::fs::PermissionsExt;
//!
//! use bizra_os::private_file::{self, PrivateFileError};
//!
//! let dir = tempfile::tempdir()?;
//! let path = dir.path().join("token");
//! private_file::write(dir.path(), "token", b"secret")?;
//! assert_eq!(private_file::read(&path, 64)?.as_slice(), b"secret");
//!
//! fs::set_permissions(&path, Permissions::from_mode(0o644))?;
//! assert!(matches!(private_file::read(&path, 64), Err(PrivateFileError::InsecureMode { .. })));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

mod cgroup;
pub mod clock;
pub mod machine;
pub mod open_files;
pub mod private_file;
pub mod process;
pub mod program;
pub mod task;
