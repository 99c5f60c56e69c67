//! Envelope verification report.

use bizra_omega::proof::envelope::VerifyReport;
use pyo3::prelude::*;

use crate::error::json_to_python;

/// Result of verifying an envelope. Truthy if the envelope is valid.
#[pyclass(module = "bizra", name = "Verification", frozen)]
pub(crate) struct EnvelopeVerification(VerifyReport);

impl EnvelopeVerification {
    pub(crate) fn new(report: VerifyReport) -> Self {
        Self(report)
    }
}

#[pymethods]
impl EnvelopeVerification {
    /// Whether every check passed.
    #[getter]
    fn valid(&self) -> bool {
        self.0.is_valid()
    }

    /// The reject code of the check that failed, such as "RejectExpired"; None when valid.
    #[getter]
    fn code(&self) -> Option<&'static str> {
        self.0.code.map(|code| code.as_str())
    }

    /// Reason why the envelope is invalid; None when valid.
    #[getter]
    fn error(&self) -> Option<&str> {
        self.0.error.as_deref()
    }

    /// The checks in order, up to the first that failed: (name, passed, detail or None).
    #[getter]
    fn checks(&self) -> Vec<(&'static str, bool, Option<String>)> {
        let check = |check: &bizra_omega::proof::envelope::VerificationStepResult| {
            (check.check, check.passed, check.detail.clone())
        };
        self.0.checks.iter().map(check).collect()
    }

    /// Returns the report as a dictionary, in the format of the HTTP API.
    fn to_dict<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        json_to_python(py, &self.0.to_json())
    }

    fn __bool__(&self) -> bool {
        self.0.is_valid()
    }

    fn __repr__(&self) -> String {
        match (&self.0.code, &self.0.error) {
            (Some(code), Some(error)) => {
                format!("Verification(valid=False, code='{}', error={error:?})", code.as_str())
            }
            _ => "Verification(valid=True)".to_owned(),
        }
    }
}
