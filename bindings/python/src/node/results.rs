//! Converts call results to Python objects.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use serde_json::Value;

use super::call::IntoPythonResult;
use crate::error::json_to_python;

/// JSON result, converted to Python dictionaries, lists and scalars.
pub(super) struct JsonCallOutput(pub(super) Value);

impl IntoPythonResult for JsonCallOutput {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Ok(json_to_python(py, &self.0)?.unbind())
    }
}

impl IntoPythonResult for () {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        Ok(py.None())
    }
}

/// Return value of a node call that PyO3 can convert to a Python object directly, without going through JSON.
pub(super) struct PyConvertibleResult<T>(pub(super) T);

impl<T> IntoPythonResult for PyConvertibleResult<T>
where
    T: Send + 'static + for<'py> IntoPyObject<'py>,
{
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.0.into_py_any(py)
    }
}
