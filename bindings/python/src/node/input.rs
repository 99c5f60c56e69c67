//! Converts Python arguments to the types of actor messages.

use bizra_omega::gates::score::Score;
use bytes::Bytes;
use pyo3::exceptions::PyOverflowError;
use pyo3::prelude::*;

use super::exceptions::invalid_argument;
use crate::error::Result;
use crate::input::{BytesArg, parse_score};

/// Size in bytes up to which copying an argument is cheaper than holding a reference to the Python object.
const COPIED_BYTES_MAX: usize = 4096;

/// Wrapper that keeps a Python bytes argument alive, so that `Bytes::from_owner` can share it without copying.
struct PyBytesOwner(BytesArg);

impl AsRef<[u8]> for PyBytesOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Converts a bytes argument to `Bytes` for an actor message. Large inputs are not copied.
pub(super) fn into_bytes(data: BytesArg) -> Bytes {
    match data.len() {
        ..=COPIED_BYTES_MAX => Bytes::copy_from_slice(&data),
        _ => Bytes::from_owner(PyBytesOwner(data)),
    }
}

/// Extracts an optional `i64` argument; overflow is an `OUT_OF_RANGE` error.
pub(super) fn extract_i64(
    argument: &str,
    value: Option<&Bound<'_, PyAny>>,
) -> PyResult<Option<i64>> {
    let Some(value) = value else { return Ok(None) };
    match value.extract::<i64>() {
        Ok(number) => Ok(Some(number)),
        Err(error) if error.is_instance_of::<PyOverflowError>(value.py()) => {
            let message = format!("{argument} does not fit in 64 bits");
            Err(invalid_argument(argument, "OUT_OF_RANGE", message).into())
        }
        Err(error) => Err(error),
    }
}

/// Extracts a caller-supplied score (0 to 1) for each of the `batch_size` texts in a batch, from a Python list or from
/// a single number that applies to all of them.
pub(super) fn extract_scores(
    argument_name: &str,
    value: Option<&Bound<'_, PyAny>>,
    batch_size: usize,
) -> PyResult<Vec<Option<Score>>> {
    let Some(value) = value else { return Ok(vec![None; batch_size]) };
    if let Ok(score) = value.extract::<f64>() {
        return Ok(vec![parse_score(argument_name, Some(score))?; batch_size]);
    }
    let scores = value.extract::<Vec<Option<f64>>>()?;
    if scores.len() != batch_size {
        let message = format!(
            "{argument_name} has {} items; expected {batch_size}, one per content",
            scores.len()
        );
        return Err(invalid_argument(argument_name, "OUT_OF_RANGE", message).into());
    }
    let scores = scores.into_iter().map(|score| parse_score(argument_name, score));
    Ok(scores.collect::<Result<_>>()?)
}

/// Checks that a batch has at most `max` items.
pub(super) fn check_batch_size(argument: &str, count: usize, max: usize) -> Result<()> {
    if count <= max {
        return Ok(());
    }
    let message = format!("{argument} has {count} items; a batch may have at most {max}");
    Err(invalid_argument(argument, "BATCH_TOO_LARGE", message))
}
