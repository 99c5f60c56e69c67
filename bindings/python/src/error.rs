//! Converts errors to Python exceptions. The exception classes are in `bizra/_errors.py`.

use std::borrow::Cow;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use serde_json::Value;

use crate::{exit, guard};

/// Python exception class to raise.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ExceptionClass {
    /// Invalid argument value.
    InvalidInput,
    /// The gates (content checks) rejected the content.
    GateRejected,
    /// Temporarily unavailable or overloaded.
    Unavailable,
    /// The requested item, such as a pattern, does not exist.
    NotFound,
    /// The call did not complete before its deadline.
    Timeout,
    /// Permission was denied, or a secret file (such as a key) is accessible to or owned by another user.
    Forbidden,
    /// A file or the node's persistent storage could not be read or written.
    StorageError,
    /// A bug in this package.
    InternalError,
    /// Python's built-in `TypeError`, for an argument of the wrong type. It has no `code` or `details` attribute.
    TypeError,
}

impl ExceptionClass {
    const fn name(self) -> &'static str {
        match self {
            Self::InvalidInput => "InvalidInput",
            Self::GateRejected => "GateRejected",
            Self::Unavailable => "Unavailable",
            Self::NotFound => "NotFound",
            Self::Timeout => "Timeout",
            Self::Forbidden => "Forbidden",
            Self::StorageError => "StorageError",
            Self::InternalError => "InternalError",
            Self::TypeError => "TypeError",
        }
    }
}

/// Error that becomes a Python exception: its class, code, message and details.
#[derive(Clone, Debug)]
pub(crate) struct Error {
    class: ExceptionClass,
    /// Error code; `None` uses the default of the exception class.
    code: Option<Cow<'static, str>>,
    message: String,
    /// JSON object with extra details; boxed, since most errors have none.
    details: Option<Box<Value>>,
}

/// Result type of this crate.
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

impl Error {
    /// Creates an exception of class `class` with that class's default code.
    pub(crate) fn new(class: ExceptionClass, message: impl Into<String>) -> Self {
        Self { class, code: None, message: message.into(), details: None }
    }

    /// Creates an `InvalidInput` exception.
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ExceptionClass::InvalidInput, message)
    }

    /// Creates an `Unavailable` exception.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(ExceptionClass::Unavailable, message)
    }

    /// Creates an `InternalError` exception.
    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::new(ExceptionClass::InternalError, message)
    }

    pub(crate) fn has_code(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }

    /// Overrides the default error code.
    pub(crate) fn with_code(self, code: impl Into<Cow<'static, str>>) -> Self {
        Self { code: Some(code.into()), ..self }
    }

    /// Replaces the message.
    pub(crate) fn with_message(self, message: String) -> Self {
        Self { message, ..self }
    }

    /// Attaches details, which must be a JSON object. `None` changes nothing.
    pub(crate) fn with_details(self, details: impl Into<Option<Value>>) -> Self {
        Self { details: details.into().map(Box::new).or(self.details), ..self }
    }

    fn into_py_err(self, py: Python<'_>) -> PyResult<PyErr> {
        if self.class == ExceptionClass::TypeError {
            return Ok(PyTypeError::new_err(self.message));
        }
        let class = py.import("bizra._errors")?.getattr(self.class.name())?;
        let details = self.details.map(|details| json_to_python(py, &details)).transpose()?;
        Ok(PyErr::from_value(class.call1((self.message, self.code, details))?))
    }
}

impl From<Error> for PyErr {
    fn from(error: Error) -> Self {
        Python::attach(|py| {
            // During interpreter shutdown a daemon thread would print this error, when nobody can act on it.
            exit::park_thread_if_interpreter_exiting(py);
            error.into_py_err(py).unwrap_or_else(|other| other)
        })
    }
}

/// Converts a JSON value to Python objects.
pub(crate) fn json_to_python<'py>(py: Python<'py>, value: &Value) -> PyResult<Bound<'py, PyAny>> {
    py.import("json")?.call_method1("loads", (value.to_string(),))
}

/// Runs `work` with the GIL held, so it must take only microseconds. A panic becomes [`ExceptionClass::InternalError`].
pub(crate) fn catch_panic_with_gil<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    guard::catch_panic(work)
        .unwrap_or_else(|panic| Err(Error::internal(format!("internal panic: {panic}"))))
}

/// Like [`catch_panic_with_gil`], but releases the GIL so that other Python threads can run.
pub(crate) fn catch_panic_without_gil<T: Send>(
    py: Python<'_>,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    exit::run_without_gil(py, || catch_panic_with_gil(work))
}
