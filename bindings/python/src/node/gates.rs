//! Gate calls of the embedded node.

use bizra_omega::gates::gate::{ContentMetadata, ContentType, GateInput, SOURCES_MAX};
use bizra_omega::gates::profile::GateProfile;
use bizra_omega::messages::gate_chain::BATCH_MAX;
use pyo3::prelude::*;

use super::call::Call;
use super::exceptions::invalid_argument;
use super::input::{check_batch_size, extract_scores, into_bytes};
use super::lifecycle::{RunningNodeHandle, deadline_from_timeout};
use super::results::PyConvertibleResult;
use crate::error::Result;
use crate::gate::GateReceipt;
use crate::input::BytesArg;

/// Handle to the actor that runs the gates (content checks). Internal: `bizra.Node.gates` wraps it.
#[pyclass(frozen, name = "GatesPort", module = "bizra._native")]
pub(crate) struct PyGatesHandle(pub(super) RunningNodeHandle);

#[pymethods]
impl PyGatesHandle {
    /// Runs the gates (content checks) on each item of `contents`, and returns one record of their verdicts per item.
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python signature")]
    fn check(
        &self,
        contents: Vec<BytesArg>,
        snr_score: Option<Bound<'_, PyAny>>,
        ihsan_score: Option<Bound<'_, PyAny>>,
        content_type: &str,
        profile: &str,
        sources: Vec<String>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let count = contents.len();
        check_batch_size("contents", count, BATCH_MAX)?;
        let profile = parse_gate_profile(profile)?;
        let content_type = parse_content_type(content_type)?;
        let metadata = content_metadata_from_sources(sources)?;
        let snr = extract_scores("snr_score", snr_score.as_ref(), count)?;
        let ihsan = extract_scores("ihsan_score", ihsan_score.as_ref(), count)?;
        let mut inputs = Vec::with_capacity(count);
        for ((content, snr_claim), ihsan_claim) in contents.into_iter().zip(snr).zip(ihsan) {
            let (content, metadata) = (into_bytes(content), metadata.clone());
            inputs.push(GateInput { content, content_type, snr_claim, ihsan_claim, metadata });
        }
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.gate_chain.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.gates, deadline, async move {
            let receipts = addr.check(deadline, profile, inputs).await?.receipts;
            Ok(PyConvertibleResult(receipts.into_iter().map(GateReceipt::new).collect::<Vec<_>>()))
        })?)
    }
}

fn parse_gate_profile(profile: &str) -> Result<GateProfile> {
    GateProfile::from_name(profile).ok_or_else(|| {
        let known = GateProfile::ALL.map(GateProfile::as_str).join(", ");
        invalid_argument("profile", "UNKNOWN_PROFILE", format!("profile must be one of: {known}"))
    })
}

fn parse_content_type(content_type: &str) -> Result<ContentType> {
    match content_type {
        "text" | "text/plain" => Ok(ContentType::Text),
        "json" | "application/json" => Ok(ContentType::Json),
        _ => {
            let message = "content_type must be 'text' or 'json'";
            Err(invalid_argument("content_type", "UNKNOWN_CONTENT_TYPE", message))
        }
    }
}

fn content_metadata_from_sources(sources: Vec<String>) -> Result<Option<Box<ContentMetadata>>> {
    if sources.len() > SOURCES_MAX {
        let message = format!("at most {SOURCES_MAX} sources are allowed per gate check");
        return Err(invalid_argument("sources", "OUT_OF_RANGE", message));
    }
    let has_sources = !sources.is_empty();
    Ok(has_sources.then(|| Box::new(ContentMetadata { sources, ..ContentMetadata::default() })))
}
