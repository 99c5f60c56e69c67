//! API keys with budgets, for applications that serve several users.

use pyo3::prelude::*;
use serde_json::json;

use super::answers::JsonCallOutput;
use super::call::Call;
use super::running::{RunningNodeHandle, deadline_from_timeout};
use crate::error::Error;

/// Handle for managing API keys, through the actor that accounts for their usage. Internal: `bizra.Node.keys` wraps it.
#[pyclass(frozen, name = "KeysPort", module = "bizra._native")]
pub(crate) struct PyApiKeysHandle(pub(super) RunningNodeHandle);

#[pymethods]
impl PyApiKeysHandle {
    /// Creates an API key; `terms` holds its limits as JSON.
    fn create(&self, name: String, terms: &str) -> PyResult<Call> {
        let terms = serde_json::from_str(terms);
        let terms = terms
            .map_err(|error| Error::invalid(error.to_string()).with_code("INVALID_KEY_TERMS"))?;
        let (until, ledger) = (
            deadline_from_timeout(None, self.0.settings.call_timeout)?,
            self.0.handles.ledger.clone(),
        );
        let made =
            async move { Ok(JsonCallOutput(json!(ledger.create_key(until, name, terms).await??))) };
        Ok(self.0.spawn_with_permit(&self.0.limiters.ledger, until, made)?)
    }

    /// Lists the API keys.
    fn list(&self) -> PyResult<Call> {
        let (until, ledger) = (
            deadline_from_timeout(None, self.0.settings.call_timeout)?,
            self.0.handles.ledger.clone(),
        );
        Ok(self.0.spawn_with_permit(&self.0.limiters.ledger, until, async move {
            Ok(JsonCallOutput(json!(ledger.keys(until).await?)))
        })?)
    }

    /// Revokes an API key.
    fn revoke(&self, name: String) -> PyResult<Call> {
        let (until, ledger) = (
            deadline_from_timeout(None, self.0.settings.call_timeout)?,
            self.0.handles.ledger.clone(),
        );
        Ok(self.0.spawn_with_permit(&self.0.limiters.ledger, until, async move {
            Ok(JsonCallOutput(json!(ledger.revoke_key(until, name).await??)))
        })?)
    }
}
