//! Python class for the constitution, the policy document whose thresholds and rules the gates enforce.

use bizra_omega::gates::constitution as domain;
use bizra_omega::gates::score::Score;
use pyo3::prelude::*;
use serde_json::json;

use crate::error::{Error, Result, catch_panic_without_gil, json_to_python};
use crate::id::hash_of;

/// Policy document with thresholds, rules and gate enforcement modes, identified by its digest.
///
/// Constitution() is the built-in document. Constitution(text) parses TOML in the format of bizra-omega's
/// ``config/constitution.toml``. Two constitutions are equal if their digests are.
///
/// Raises InvalidInput, with the location and the reason, if the text is not a valid constitution.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct Constitution {
    pub(crate) inner: domain::Constitution,
    /// TOML source; `None` for the built-in constitution.
    text: Option<String>,
}

#[pymethods]
impl Constitution {
    #[new]
    #[pyo3(signature = (text=None))]
    fn new(py: Python<'_>, text: Option<String>) -> Result<Self> {
        catch_panic_without_gil(py, || {
            let inner = match &text {
                None => domain::Constitution::default(),
                Some(text) => domain::Constitution::parse("the given text", text)
                    .map_err(|error| Error::invalid(error.to_string()))?,
            };
            Ok(Self { inner, text })
        })
    }

    /// Minimum Ihsan (quality) score that content needs to pass, 0 to 1.
    #[getter]
    fn ihsan_threshold(&self) -> f64 {
        self.inner.ihsan_threshold().value()
    }

    /// Minimum signal-to-noise score (substance versus filler) that a text needs to pass, 0 to 1.
    #[getter]
    fn snr_threshold(&self) -> f64 {
        self.inner.snr_threshold().value()
    }

    /// Highest harm score (secrets, personal data, prompt injection) that content may have and still pass, 0 to 1.
    #[getter]
    fn harm_ceiling(&self) -> f64 {
        self.inner.harm_score_max().value()
    }

    /// TOML source of the constitution.
    #[getter]
    fn text(&self) -> &str {
        self.text.as_deref().unwrap_or(domain::DEFAULT_TOML)
    }

    /// Version of the constitution, such as "1.0.0".
    #[getter]
    fn version(&self) -> &str {
        self.inner.version()
    }

    /// Digest that identifies this constitution (policy document) in signed records: a domain-separated hash of its
    /// canonical form, 64 hex digits.
    #[getter]
    fn digest(&self) -> String {
        self.inner.digest().to_hex()
    }

    /// The constitution's rules in document order, as dictionaries with id, name, target, metric, comparator,
    /// threshold, enforcement and penalty.
    #[getter]
    fn rules<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        json_to_python(py, &json!(self.inner.rules()))
    }

    /// Whether a score reaches the Ihsan (quality) threshold; False for an invalid score (NaN, or outside 0 to 1).
    fn check_ihsan(&self, score: f64) -> bool {
        Score::try_from(score).is_ok_and(|score| score >= self.inner.ihsan_threshold())
    }

    /// Whether a score reaches the signal-to-noise (SNR) threshold; False for an invalid score (NaN, or outside 0 to
    /// 1).
    fn check_snr(&self, score: f64) -> bool {
        Score::try_from(score).is_ok_and(|score| score >= self.inner.snr_threshold())
    }

    /// Checks the given scores and envelope properties against the constitution's rules for outputs and envelopes.
    ///
    /// Returns a dictionary with compliant, verdict ("compliant", "violation" or "indeterminate") and checks, one per
    /// rule. A rule that needs an omitted value is never reported as compliant.
    #[pyo3(signature = (ihsan_score=None, snr_score=None, has_signature=false, has_provenance=false))]
    fn check<'py>(
        &self,
        py: Python<'py>,
        ihsan_score: Option<f64>,
        snr_score: Option<f64>,
        has_signature: bool,
        has_provenance: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let inputs = domain::ConstitutionRuleInputs {
            ihsan: crate::input::parse_score("ihsan_score", ihsan_score)?,
            snr: crate::input::parse_score("snr_score", snr_score)?,
            has_signature,
            has_provenance,
        };
        let outcome = catch_panic_without_gil(py, || Ok(self.inner.check_rules(&inputs)))?;
        let check = |check: &domain::RuleCheck| {
            json!({
                "rule": check.rule,
                "passed": check.passed,
                "value": check.value,
                "threshold": check.threshold,
                "comparator": check.comparator.as_str(),
                "enforcement": check.enforcement.as_str(),
            })
        };
        let checks: Vec<_> = outcome.checks.iter().map(check).collect();
        let result = json!({
            "compliant": outcome.verdict == domain::ConstitutionVerdict::Compliant,
            "verdict": outcome.verdict.as_str(),
            "checks": checks,
        });
        json_to_python(py, &result)
    }

    fn __repr__(&self) -> String {
        let (ihsan, snr) = (self.ihsan_threshold(), self.snr_threshold());
        format!("Constitution(version='{}', ihsan={ihsan}, snr={snr})", self.version())
    }

    fn __eq__(&self, other: &Self) -> bool {
        self.inner.digest() == other.inner.digest()
    }

    fn __hash__(&self) -> u64 {
        hash_of(&self.inner.digest())
    }

    fn __getnewargs__(&self) -> (Option<&str>,) {
        (self.text.as_deref(),)
    }
}
