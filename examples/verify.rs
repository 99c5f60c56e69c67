//! Checks the proof of an answer. No node and no network is needed.
//!
//! ```sh
//! cargo run --example verify < envelope.json
//! ```

use std::error::Error;
use std::io::{Read, Write, stdin, stdout};

use bizra_omega::proof::envelope::{ENVELOPE_BYTES_MAX, Options, verify};
use bizra_os::clock;

fn main() -> Result<(), Box<dyn Error>> {
    let mut envelope = Vec::new();
    stdin().take(ENVELOPE_BYTES_MAX as u64 + 1).read_to_end(&mut envelope)?;

    let report = verify(&envelope, clock::now_ms(), &Options::default());
    for check in &report.checks {
        writeln!(stdout(), "{}: {}", check.check, if check.passed { "ok" } else { "failed" })?;
    }
    // Now it is certain that who holds this key signed this payload, and when.
    match report.error {
        None => Ok(()),
        Some(error) => Err(error.into()),
    }
}
