//! Binaries of other workspace packages, for which cargo sets no `CARGO_BIN_EXE_*`.
//!
//! `cargo test --workspace` builds them, also with `--test it`, because each of their packages has an integration test
//! of that name. With a narrower selection a missing binary is built here, but an outdated one is not: use `cargo xtask
//! test`.

use std::path::Path;
use std::process::Command;
use std::sync::LazyLock;

/// Path of `bizra`.
pub(crate) static BIZRA: LazyLock<String> = LazyLock::new(|| ensure_built("bizra-cli", "bizra"));

/// Path of `bizra-sandbox`.
pub(crate) static SANDBOX: LazyLock<String> =
    LazyLock::new(|| ensure_built("bizra-sandbox", "bizra-sandbox"));

fn ensure_built(package: &str, name: &str) -> String {
    let path = Path::new(env!("CARGO_BIN_EXE_bizra-api")).with_file_name(name);
    if !path.exists() {
        let profile_dir = path.parent().unwrap().file_name().unwrap();
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["build", "--locked", "--package", package, "--profile"]);
        cargo.arg(if profile_dir == "debug" { "dev".as_ref() } else { profile_dir });
        assert!(cargo.status().unwrap().success(), "cannot build {name}");
    }
    path.into_os_string().into_string().unwrap()
}
