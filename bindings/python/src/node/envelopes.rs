//! Envelope calls of the embedded node.

use bizra_omega::messages::envelope::{BATCH_BYTES_MAX, BATCH_MAX};
use bizra_omega::node::ApiError;
use bizra_omega::proof::bytes::from_hex;
use bizra_omega::proof::envelope::{EnvelopeDraft, EnvelopeId, ParentEnvelopeRef, TTL_S_MAX};
use bizra_omega::proof::id::NodeId;
use bizra_omega::proof::json;
use bytes::Bytes;
use pyo3::prelude::*;

use super::call::Call;
use super::exceptions::invalid_argument;
use super::input::{check_batch_size, into_bytes};
use super::lifecycle::{RunningNodeHandle, deadline_from_timeout};
use super::results::PyConvertibleResult;
use crate::clock::now_ms;
use crate::envelope::PCIEnvelope;
use crate::error::{Error, Result};
use crate::input::{BytesArg, random_bytes};
use crate::verification::EnvelopeVerification;

/// Handle to the actor that creates and verifies envelopes (signed JSON records). Internal: `bizra.Node.envelopes`
/// wraps it.
#[pyclass(frozen, name = "EnvelopesPort", module = "bizra._native")]
pub(crate) struct PyEnvelopesHandle(pub(super) RunningNodeHandle);

#[pymethods]
impl PyEnvelopesHandle {
    /// Creates a signed envelope around the JSON text `payload`.
    fn create(
        &self,
        payload: String,
        ttl: Option<i64>,
        provenance: Vec<(String, String)>,
        audience: Option<String>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let (id, timestamp_ms) = (EnvelopeId(random_bytes()?), now_ms());
        let (gates, addr) = (self.0.handles.gate_chain.clone(), self.0.handles.envelope.clone());
        Ok(self.0.spawn_with_permit(&self.0.limiters.envelopes, deadline, async move {
            // Parse inside the task, so that a large payload does not hold the GIL.
            let payload = json::parse(payload.as_bytes()).map_err(|error| {
                invalid_argument("payload", "INVALID_JSON", format!("payload: {error}"))
            })?;
            let ttl_s = parse_ttl(ttl)?;
            let audience = audience.as_deref().map(NodeId::from_hex).transpose();
            let audience = audience
                .map_err(|error| invalid_argument("audience", "INVALID_HEX", error.to_string()))?;
            let provenance = provenance.iter().map(parse_parent).collect::<Result<Vec<_>>>()?;
            let constitution = gates.constitution(deadline).await?.digest();
            let draft = EnvelopeDraft {
                id,
                timestamp_ms,
                ttl_s,
                audience,
                provenance,
                constitution,
                gates: None,
                payload,
            };
            Ok(PyConvertibleResult(PCIEnvelope::from_signed_envelope(
                &addr.create(deadline, Box::new(draft), None).await?.map_err(ApiError::from)?,
            )))
        })?)
    }

    /// Verifies a batch of envelopes.
    fn verify(
        &self,
        envelopes: Vec<BytesArg>,
        fresh: bool,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        check_batch_size("envelopes", envelopes.len(), BATCH_MAX)?;
        let items: Vec<Bytes> = envelopes.into_iter().map(into_bytes).collect();
        if items.iter().map(Bytes::len).sum::<usize>() > BATCH_BYTES_MAX {
            let message = format!("a batch may have at most {BATCH_BYTES_MAX} bytes");
            return Err(invalid_argument("envelopes", "BATCH_TOO_LARGE", message).into());
        }
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.envelope.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.envelopes, deadline, async move {
            let reports = addr.verify_many(deadline, items, fresh).await?;
            Ok(PyConvertibleResult(
                reports.into_iter().map(EnvelopeVerification::new).collect::<Vec<_>>(),
            ))
        })?)
    }

    /// Verifies an envelope and marks it as consumed, so that a second use (a replay attack) is rejected.
    fn consume(&self, envelope: BytesArg, timeout: Option<f64>) -> PyResult<Call> {
        let bytes = into_bytes(envelope);
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.envelope.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.envelopes, deadline, async move {
            Ok(PyConvertibleResult(vec![EnvelopeVerification::new(
                addr.consume(deadline, bytes).await?,
            )]))
        })?)
    }

    /// Looks up an envelope created by this node; None if it is unknown or no longer stored.
    fn get(&self, id: &str, timeout: Option<f64>) -> PyResult<Call> {
        let id = parse_envelope_id("id", id)?;
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.envelope.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.envelopes, deadline, async move {
            let entry = addr.find(deadline, id).await?.map_err(ApiError::from)?;
            let envelope = entry.and_then(|logged| logged.envelope);
            Ok(PyConvertibleResult(envelope.as_ref().map(PCIEnvelope::from_signed_envelope)))
        })?)
    }
}

fn parse_ttl(ttl: Option<i64>) -> Result<u32, Error> {
    let ttl = ttl.map_or(Ok(TTL_S_MAX), u32::try_from).ok();
    ttl.filter(|ttl| (1..=TTL_S_MAX).contains(ttl)).ok_or_else(|| {
        invalid_argument("ttl", "INVALID_TTL", format!("ttl must be 1 to {TTL_S_MAX} seconds"))
    })
}

fn parse_parent((id, content_hash): &(String, String)) -> Result<ParentEnvelopeRef> {
    Ok(ParentEnvelopeRef {
        id: parse_envelope_id("provenance", id)?,
        content_hash: from_hex(content_hash)
            .map_err(|error| invalid_argument("provenance", "INVALID_HEX", error.to_string()))?,
    })
}

fn parse_envelope_id(argument: &str, text: &str) -> Result<EnvelopeId> {
    let message = "an envelope id must be pci_ and 32 lower-case hex digits";
    EnvelopeId::from_text(text).ok_or_else(|| invalid_argument(argument, "INVALID_HEX", message))
}
