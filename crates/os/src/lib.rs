//! Operating system services: clock, private files, resource limits, hardware and process statistics.
//! Linux-only sources such as `/proc` yield `None` on other systems.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod clock;
pub mod machine;
pub mod open_files;
pub mod private_file;
pub mod process;
pub mod program;
