//! Domain-separated BLAKE3 digest, as used in signed envelopes (the PCI format).

use bizra_omega::proof::digest::domain_separated_digest as digest;
use pyo3::prelude::*;

use crate::error::{Result, catch_panic_with_gil, catch_panic_without_gil};
use crate::input::BytesArg;

/// Maximum input size in bytes that is hashed with the GIL held; releasing the GIL would take longer than the hash.
const INLINE_BYTES_MAX: usize = 4096;

/// Returns the domain-separated digest of a message: BLAKE3 over ``bizra-pci-v1:`` and the message.
///
/// The result is 64 lower-case hex digits, the same as a node computes. Accepts any bytes-like object, or a str as
/// UTF-8, of any length.
#[pyfunction]
pub(crate) fn domain_separated_digest(py: Python<'_>, message: BytesArg) -> Result<String> {
    if message.len() <= INLINE_BYTES_MAX {
        catch_panic_with_gil(|| Ok(digest(&message).to_hex()))
    } else {
        catch_panic_without_gil(py, || Ok(digest(&message).to_hex()))
    }
}
