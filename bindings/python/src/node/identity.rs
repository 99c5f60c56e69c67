//! Signing and signature verification of the embedded node.

use bizra_omega::messages::identity::BATCH_MAX;
use bizra_omega::node::ApiError;
use bizra_omega::proof::identity::{SignaturePurpose, SignatureVerificationInput};
use bytes::Bytes;
use pyo3::prelude::*;

use super::call::Call;
use super::input::{check_batch_size, into_bytes};
use super::lifecycle::{RunningNodeHandle, deadline_from_timeout};
use super::results::PyConvertibleResult;
use crate::input::BytesArg;

/// Handle to the actor that holds the node's signing keys. Internal: `bizra.Node.identity` wraps it.
#[pyclass(frozen, name = "IdentityPort", module = "bizra._native")]
pub(crate) struct PyIdentityHandle(pub(super) RunningNodeHandle);

#[pymethods]
impl PyIdentityHandle {
    /// Signs each message with the node's active signing key and returns the signatures in hex.
    fn sign(&self, messages: Vec<BytesArg>, timeout: Option<f64>) -> PyResult<Call> {
        check_batch_size("messages", messages.len(), BATCH_MAX)?;
        let messages: Vec<Bytes> = messages.into_iter().map(into_bytes).collect();
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, deadline, async move {
            let signed = addr.sign(deadline, SignaturePurpose::Message, messages).await?;
            let signed = signed.map_err(ApiError::from)?;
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
        let to_unverified = |(message, signature, public_key)| {
            let message = into_bytes(message);
            SignatureVerificationInput { message, signature, public_key }
        };
        let signatures: Vec<SignatureVerificationInput> =
            claims.into_iter().map(to_unverified).collect();
        let deadline = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, deadline, async move {
            let results = addr.verify(deadline, signatures).await?.into_iter();
            let errors = results.map(|result| result.err().map(|error| error.to_string()));
            Ok(PyConvertibleResult(errors.collect::<Vec<_>>()))
        })?)
    }
}
