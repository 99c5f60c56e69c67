//! Identity and signing calls of the embedded node.

use bizra_omega::messages::identity::BATCH_MAX;
use bizra_omega::proof::id::NodeId;
use bizra_omega::proof::identity::{IdentityInfo, SignaturePurpose, UnverifiedSignature};
use bytes::Bytes;
use pyo3::prelude::*;
use serde_json::{Value, json};

use super::answers::{JsonCallOutput, PyConvertibleResult};
use super::call::Call;
use super::failure::invalid_argument;
use super::input::{check_batch_size, into_bytes};
use super::running::{RunningNodeHandle, deadline_from_timeout};
use crate::input::BytesArg;

/// Handle to the identity actor. Internal: `bizra.Node.identity` wraps it.
#[pyclass(frozen, name = "IdentityPort", module = "bizra._native")]
pub(crate) struct PyIdentityHandle(pub(super) RunningNodeHandle);

fn identity_json(info: &IdentityInfo) -> Value {
    json!({
        "node_id": info.node_id.to_hex(),
        "public_key": info.public_key.to_hex(),
        "label": info.label,
        "active": info.is_active,
        "rotation": info.rotation.as_ref().map(|record| record.to_json()),
    })
}

#[pymethods]
impl PyIdentityHandle {
    /// Signs each message with the node's active signing key and returns the signatures in hex.
    fn sign(&self, messages: Vec<BytesArg>, timeout: Option<f64>) -> PyResult<Call> {
        check_batch_size("messages", messages.len(), BATCH_MAX)?;
        let messages: Vec<Bytes> = messages.into_iter().map(into_bytes).collect();
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, until, async move {
            let signed = addr.sign(until, SignaturePurpose::Message, messages).await??;
            let signatures = signed.iter().map(|signed| signed.signature.to_hex());
            Ok(PyConvertibleResult(signatures.collect::<Vec<_>>()))
        })?)
    }

    /// Verifies (message, signature, public key) triples. Returns an error message for each, or None if valid.
    fn verify(
        &self,
        claims: Vec<(BytesArg, String, String)>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        check_batch_size("claims", claims.len(), BATCH_MAX)?;
        let claim = |(message, signature, public_key)| {
            let message = into_bytes(message);
            UnverifiedSignature { message, signature, public_key }
        };
        let claims: Vec<UnverifiedSignature> = claims.into_iter().map(claim).collect();
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, until, async move {
            let verdicts = addr.verify(until, claims).await?.into_iter();
            let faults = verdicts.map(|verdict| verdict.err().map(|why| why.to_string()));
            Ok(PyConvertibleResult(faults.collect::<Vec<_>>()))
        })?)
    }

    /// Generates a new identity (Ed25519 signing key).
    fn generate(
        &self,
        label: Option<String>,
        activate: bool,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, until, async move {
            Ok(JsonCallOutput(identity_json(&addr.generate(until, label, activate).await??)))
        })?)
    }

    /// Makes the given identity the active signing identity.
    fn activate(&self, node_id: &str, timeout: Option<f64>) -> PyResult<Call> {
        let id = NodeId::from_hex(node_id)
            .map_err(|error| invalid_argument("node_id", "INVALID_NODE_ID", error.to_string()))?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, until, async move {
            Ok(JsonCallOutput(identity_json(&addr.activate(until, id).await??)))
        })?)
    }

    /// Returns the active signing identity.
    fn active(&self, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, until, async move {
            let active = addr.active(until).await?;
            Ok(JsonCallOutput(identity_json(&active)))
        })?)
    }

    /// Lists the identities, the active one first.
    fn list(&self, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, until, async move {
            let all = addr.list(until).await?;
            Ok(JsonCallOutput(all.iter().map(identity_json).collect()))
        })?)
    }
}
