//! Result of a single gate.

use bizra_omega::gates::constitution::document::Enforcement;
use bizra_omega::gates::gate::GateVerdict;
use bizra_omega::gates::profile::Gate;
use bizra_omega::gates::score::Score;
use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyTuple};

use crate::error::json_to_python;

/// Result of a single gate. Unpacks and compares as the triple (gate, passed, code).
#[pyclass(module = "bizra", frozen, sequence)]
pub(crate) struct GateResult(GateVerdict);

impl GateResult {
    pub(crate) fn new(verdict: GateVerdict) -> Self {
        Self(verdict)
    }

    /// Whether the content is allowed: it passed this gate (content check), or the gate is in a non-blocking mode.
    pub(crate) fn allows_content(&self) -> bool {
        self.0.passed || self.0.enforcement != Enforcement::Strict
    }

    fn to_py_tuple<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        (self.gate(), self.0.passed, self.code()).into_pyobject(py)
    }
}

#[pymethods]
impl GateResult {
    /// Name of the gate (content check): Schema, Signature, Rate, Harm, Ihsan, SNR, FATE or Meaning.
    #[getter]
    fn gate(&self) -> &'static str {
        match self.0.gate {
            Gate::Schema => "Schema",
            Gate::Signature => "Signature",
            Gate::Rate => "Rate",
            Gate::Harm => "Harm",
            Gate::Ihsan => "Ihsan",
            Gate::Snr => "SNR",
            Gate::Fate => "FATE",
            Gate::Meaning => "Meaning",
        }
    }

    /// Whether the content passed this gate.
    #[getter]
    fn passed(&self) -> bool {
        self.0.passed
    }

    /// Result code: "Success", a reject code, or "Unavailable" if a non-blocking gate had nothing to evaluate.
    #[getter]
    fn code(&self) -> &'static str {
        match self.0.code {
            Some(code) => code.as_str(),
            None if self.0.passed => "Success",
            None => "Unavailable",
        }
    }

    /// Score that the gate evaluated, 0 to 1; None if the gate had no score.
    #[getter]
    fn score(&self) -> Option<f64> {
        self.0.score.map(Score::value)
    }

    /// Threshold that the score is compared with, 0 to 1; None for a gate without a score.
    #[getter]
    fn threshold(&self) -> Option<f64> {
        self.0.threshold.map(Score::value)
    }

    /// Origin of the score: "measured" from the content, "attested" by a third party, "claimed" by the caller, or
    /// "unavailable".
    #[getter]
    fn source(&self) -> &'static str {
        self.0.source.as_str()
    }

    /// Effect of failing this gate (content check): "strict" rejects, "advisory" warns, and "monitoring" only counts.
    #[getter]
    fn enforcement(&self) -> &'static str {
        self.0.enforcement.as_str()
    }

    /// Evidence for the verdict: a dictionary, a string, or None. Never includes the content.
    #[getter]
    fn evidence<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let evidence = serde_json::json!(self.0.evidence);
        json_to_python(py, &evidence)
    }

    fn __len__(&self) -> usize {
        3
    }

    fn __getitem__<'py>(
        &self,
        py: Python<'py>,
        index: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.to_py_tuple(py)?.as_any().get_item(index)
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyIterator>> {
        self.to_py_tuple(py)?.try_iter()
    }

    fn __eq__(&self, py: Python<'_>, other: &Bound<'_, PyAny>) -> PyResult<bool> {
        match other.cast::<Self>() {
            Ok(other) => self.to_py_tuple(py)?.eq(other.get().to_py_tuple(py)?),
            Err(_) => self.to_py_tuple(py)?.eq(other),
        }
    }

    fn __hash__(&self, py: Python<'_>) -> PyResult<isize> {
        self.to_py_tuple(py)?.hash()
    }

    fn __repr__(&self) -> String {
        let passed = if self.0.passed { "True" } else { "False" };
        format!("GateResult(gate='{}', passed={passed}, code='{}')", self.gate(), self.code())
    }
}
