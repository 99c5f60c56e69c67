//! Runs the gates without a node.

use bizra_omega::gates::constitution as domain;
use bizra_omega::gates::gate::{
    ContentMetadata, ContentType, GateCheckReceipt, GateContext, GateInput, SOURCES_MAX, run,
};
use bizra_omega::gates::profile::GateProfile;
use pyo3::prelude::*;

use crate::constitution::Constitution;
use crate::error::{Error, Result, catch_panic_with_gil, catch_panic_without_gil, json_to_python};
use crate::input::{BytesArg, parse_score};
use crate::verdict::GateResult;

/// Maximum content size in bytes that the gates check with the GIL held; such a check takes at most five microseconds.
const INLINE_BYTES_MAX: usize = 256;

/// Sequence of gates (content checks) that enforces a constitution (policy document), by default the built-in one.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct GateChain {
    constitution: domain::Constitution,
}

/// Options for running the gates (content checks) on one input: content type, set of gates and source texts.
struct GateCheckOptions {
    profile: GateProfile,
    content_type: ContentType,
    sources: Vec<String>,
}

impl GateChain {
    fn run_gates(
        &self,
        py: Python<'_>,
        content: &BytesArg,
        snr_score: Option<f64>,
        ihsan_score: Option<f64>,
        options: GateCheckOptions,
    ) -> Result<GateCheckReceipt> {
        let GateCheckOptions { profile, content_type, sources } = options;
        let (snr_claim, ihsan_claim) =
            (parse_score("snr_score", snr_score)?, parse_score("ihsan_score", ihsan_score)?);
        let runs_inline = content.len() <= INLINE_BYTES_MAX && sources.is_empty();
        let work = || {
            let metadata = (!sources.is_empty())
                .then(|| Box::new(ContentMetadata { sources, ..ContentMetadata::default() }));
            let content = content.to_vec().into();
            let input = GateInput { content, content_type, snr_claim, ihsan_claim, metadata };

            let context = GateContext::default();
            Ok(run(&self.constitution, profile, input, &context))
        };
        if runs_inline { catch_panic_with_gil(work) } else { catch_panic_without_gil(py, work) }
    }
}

#[pymethods]
impl GateChain {
    #[new]
    #[pyo3(signature = (constitution=None))]
    fn new(py: Python<'_>, constitution: Option<&Constitution>) -> Result<Self> {
        let custom = constitution.map(|constitution| constitution.inner.clone());
        catch_panic_without_gil(py, || Ok(Self { constitution: custom.unwrap_or_default() }))
    }

    /// Checks content and returns the result of each gate, in order, up to the first rejection.
    ///
    /// ``content`` is JSON, as bytes or text; with ``content_type="text"`` it is any text. The SNR (signal-to-noise)
    /// and Ihsan (quality) scores are measured if there is enough content. A score that you pass, 0 to 1, is used if
    /// none could be measured, and otherwise can only lower the measured score. A gate rejects the content if it has
    /// neither a measured nor a given score. ``sources`` are up to 32 texts that should support the content.
    /// ``profile`` is one of check, peer-message, inference-input, inference-output, proposal.
    ///
    /// Each result unpacks as (gate, passed, code). Raises InvalidInput for a score outside 0 to 1.
    #[pyo3(signature = (content, snr_score=None, ihsan_score=None, *, content_type="json", profile="check", sources=None))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python signature")]
    fn verify(
        &self,
        py: Python<'_>,
        content: BytesArg,
        snr_score: Option<f64>,
        ihsan_score: Option<f64>,
        content_type: &str,
        profile: &str,
        sources: Option<Vec<String>>,
    ) -> Result<Vec<GateResult>> {
        let options = parse_gate_check_options(content_type, profile, sources)?;
        let receipt = self.run_gates(py, &content, snr_score, ihsan_score, options)?;
        Ok(gate_results(&receipt))
    }

    /// Like verify(), but returns the full gate receipt: verdict, rejection reason and findings.
    #[pyo3(signature = (content, snr_score=None, ihsan_score=None, *, content_type="json", profile="check", sources=None))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python signature")]
    fn check(
        &self,
        py: Python<'_>,
        content: BytesArg,
        snr_score: Option<f64>,
        ihsan_score: Option<f64>,
        content_type: &str,
        profile: &str,
        sources: Option<Vec<String>>,
    ) -> Result<GateReceipt> {
        let options = parse_gate_check_options(content_type, profile, sources)?;
        self.run_gates(py, &content, snr_score, ihsan_score, options).map(GateReceipt)
    }

    /// Whether no gate rejected, given the results of verify() or any (gate, passed, code) triples. Failures of
    /// advisory gates are ignored. False for an empty list.
    #[staticmethod]
    fn all_passed(results: &Bound<'_, PyAny>) -> PyResult<bool> {
        let mut has_results = false;
        for result in results.try_iter()? {
            let result = result?;
            let passed = match result.cast::<GateResult>() {
                Ok(result) => result.get().allows_content(),
                Err(_) => result.get_item(1)?.extract()?,
            };
            if !passed {
                return Ok(false);
            }
            has_results = true;
        }
        Ok(has_results)
    }

    fn __repr__(&self) -> String {
        format!("GateChain(constitution='{}')", self.constitution.version())
    }
}

fn parse_gate_check_options(
    content_type: &str,
    profile: &str,
    sources: Option<Vec<String>>,
) -> Result<GateCheckOptions> {
    let content_type = match content_type {
        "json" | "application/json" => ContentType::Json,
        "text" | "text/plain" => ContentType::Text,
        _ => return Err(Error::invalid("content_type must be 'json' or 'text'")),
    };
    let profile = GateProfile::from_name(profile).ok_or_else(|| {
        let known = GateProfile::ALL.map(GateProfile::as_str).join(", ");
        Error::invalid(format!("profile must be one of {known}")).with_code("UNKNOWN_PROFILE")
    })?;
    let sources = sources.unwrap_or_default();
    if sources.len() > SOURCES_MAX {
        return Err(Error::invalid(format!(
            "at most {SOURCES_MAX} sources are allowed per gate check"
        )));
    }
    Ok(GateCheckOptions { profile, content_type, sources })
}

fn gate_results(receipt: &GateCheckReceipt) -> Vec<GateResult> {
    receipt.verdicts().iter().cloned().map(GateResult::new).collect()
}

/// Record of one run of the gates (content checks). Truthy if no strict (blocking) gate rejected the content.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct GateReceipt(GateCheckReceipt);

impl GateReceipt {
    pub(crate) fn new(receipt: GateCheckReceipt) -> Self {
        Self(receipt)
    }
}

#[pymethods]
impl GateReceipt {
    /// Whether the content was accepted: no gate in strict (blocking) mode rejected it.
    #[getter]
    fn passed(&self) -> bool {
        self.0.passed()
    }

    /// Machine-readable code of the gate (content check) that rejected the content; None if the content passed.
    #[getter]
    fn code(&self) -> Option<&'static str> {
        self.0.rejection_code().map(|code| code.as_str())
    }

    /// Human-readable rejection reason; None if the content passed.
    #[getter]
    fn reason(&self) -> Option<String> {
        self.0.rejection_reason()
    }

    /// Human-readable warnings from gates in advisory mode, which warn but do not reject.
    #[getter]
    fn warnings(&self) -> Vec<String> {
        self.0.warnings()
    }

    /// Name of the profile (set of gates) that was run, such as "inference-input".
    #[getter]
    fn profile(&self) -> &'static str {
        self.0.profile().as_str()
    }

    /// Result of each gate, in order, up to the first rejection.
    #[getter]
    fn results(&self) -> Vec<GateResult> {
        gate_results(&self.0)
    }

    /// Digest of the constitution that was applied, 64 hex digits.
    #[getter]
    fn constitution_digest(&self) -> String {
        self.0.constitution_digest().to_hex()
    }

    /// Digest of the content that the gates checked, 64 hex digits.
    #[getter]
    fn input_hash(&self, py: Python<'_>) -> Result<String> {
        catch_panic_without_gil(py, || Ok(self.0.input_hash().to_hex()))
    }

    /// Returns the receipt as a dictionary, as embedded in an envelope. Excludes the content.
    fn to_dict<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        let receipt = catch_panic_without_gil(py, || Ok(self.0.to_json()))?;
        json_to_python(py, &receipt)
    }

    fn __bool__(&self) -> bool {
        self.0.passed()
    }

    fn __repr__(&self) -> String {
        match self.0.rejection_reason() {
            Some(reason) => format!("GateReceipt(passed=False, reason={reason:?})"),
            None => "GateReceipt(passed=True)".to_owned(),
        }
    }
}
