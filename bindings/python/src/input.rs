//! Converts Python arguments to domain types.

use std::ops::Deref;

use bizra_omega::gates::score::Score;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::pybacked::{PyBackedBytes, PyBackedStr};
use pyo3::types::{PyBytes, PyMemoryView, PyString};
use serde_json::Value;

use crate::error::{Error, Result};

/// Bytes argument: any object that supports the buffer protocol, or a `str` as UTF-8.
///
/// Safe to read without the GIL: `bytes` and `str` are immutable, and everything else is copied.
#[derive(Debug)]
pub(crate) enum BytesArg {
    Bytes(PyBackedBytes),
    Text(PyBackedStr),
}

impl Deref for BytesArg {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Text(text) => text.as_bytes(),
        }
    }
}

impl<'py> FromPyObject<'_, 'py> for BytesArg {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        if let Ok(bytes) = object.cast::<PyBytes>() {
            return Ok(Self::Bytes(bytes.to_owned().into()));
        }
        if object.is_instance_of::<PyString>() {
            return Ok(Self::Text(object.extract()?));
        }
        // The buffer protocol is in the stable ABI from 3.11 on; memoryview is in all of them.
        let view = PyMemoryView::from(&object).map_err(|_| {
            let type_name = object.get_type().name().map(|name| name.to_string());
            let type_name = type_name.unwrap_or_else(|_| "object".to_owned());
            PyTypeError::new_err(format!(
                "a bytes-like object or str is required, not '{type_name}'"
            ))
        })?;
        let bytes = view.call_method0("tobytes")?.cast_into::<PyBytes>()?;
        Ok(Self::Bytes(bytes.into()))
    }
}

/// Validates an optional score argument; `argument_name` appears in the error.
pub(crate) fn parse_score(argument_name: &str, raw_score: Option<f64>) -> Result<Option<Score>> {
    raw_score.map(Score::try_from).transpose().map_err(|error| {
        Error::invalid(format!("{argument_name}: {error}")).with_code("INVALID_SCORE")
    })
}

/// Serializes a Python value to JSON. A `str` or `bytes` is taken to be JSON text already.
///
/// # Errors
/// The exception from `json.dumps` if the value is not serializable.
pub(crate) fn py_object_to_json_bytes(object: &Bound<'_, PyAny>) -> PyResult<BytesArg> {
    if object.is_instance_of::<PyString>() || object.is_instance_of::<PyBytes>() {
        return object.extract();
    }
    let dumps = object.py().import("json")?.getattr("dumps")?;
    // ASCII escaping passes lone surrogates on to the strict parser, which rejects them with a specific error.
    let text = dumps.call1((object,))?;
    text.extract()
}

/// Returns the string in `value`, or an empty string if it is not a JSON string.
pub(crate) fn string_or_empty(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns `N` random bytes from the operating system.
pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(|error| Error::unavailable(format!("failed to get random bytes: {error}")))?;
    Ok(bytes)
}
