//! Node ids.

use std::hash::{DefaultHasher, Hash, Hasher};

use bizra_omega::proof::id;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedStr;

use crate::error::{Error, Result};

/// The id of a node: the first 16 bytes of its public key, as 32 lower-case hex digits.
///
/// The id names a node in messages and logs; trust decisions use the full key. str() gives ``node_`` and the first
/// eight digits. Ids are ordered by their bytes.
///
/// Raises InvalidInput (a ValueError) for anything but 32 lower-case hex digits.
#[pyclass(module = "bizra", frozen, eq, ord, hash, skip_from_py_object)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct NodeId(pub(crate) id::NodeId);

#[pymethods]
impl NodeId {
    #[new]
    fn new(id: &str) -> Result<Self> {
        let to_invalid_input = |error| {
            Error::invalid(format!("NodeId must be 32 hex characters, in lower case: {error}"))
        };
        id::NodeId::from_hex(id).map(Self).map_err(to_invalid_input)
    }

    /// Full id, 32 hex digits.
    #[getter]
    fn id(&self) -> String {
        self.0.to_hex()
    }

    fn __str__(&self) -> String {
        self.0.short()
    }

    fn __repr__(&self) -> String {
        format!("NodeId('{}')", self.0)
    }

    fn __getnewargs__(&self) -> (String,) {
        (self.0.to_hex(),)
    }
}

/// Python argument that identifies a node: a `NodeId`, or a string of 32 hex digits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeIdArg(pub(crate) id::NodeId);

impl<'py> FromPyObject<'_, 'py> for NodeIdArg {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        if let Ok(node) = object.cast::<NodeId>() {
            return Ok(Self(node.get().0));
        }
        let text: PyBackedStr = object.extract()?;
        Ok(Self(NodeId::new(&text)?.0))
    }
}

/// Hashes a Rust value for Python's `__hash__`. The result is the same in every process.
pub(crate) fn hash_of(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
