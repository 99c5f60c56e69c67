//! Links the dev build's executables at a fixed address.
//!
//! The tests start them thousands of times, and a position-independent executable of this size spends most of its
//! start-up on relocations. Optimized builds keep address space layout randomization.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |variable, value| env::var(variable).is_ok_and(|it| it == value);
    if is("PROFILE", "debug") && is("CARGO_CFG_TARGET_ENV", "gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
        println!("cargo::rustc-link-arg-tests=-no-pie");
    }
}
