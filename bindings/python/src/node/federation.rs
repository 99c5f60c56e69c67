//! Federation status and proposals of the embedded node.

use bizra_omega::domain::federation::{
    PAGE_MAX, PatternProposal, ProposalDraft, ProposalId, ProposalOutcome, ProposalPageRequest,
    RecordedProposal,
};
use pyo3::prelude::*;
use serde_json::{Value, json};

use super::answers::JsonCallOutput;
use super::call::Call;
use super::failure::invalid_argument;
use super::input::parse_page_limit;
use super::running::{RunningNodeHandle, deadline_from_timeout};
use crate::error::{Error, ExceptionClass, Result};

/// Handle to the gossip and consensus actors. Internal: `bizra.Node.federation` wraps it.
#[pyclass(frozen, name = "FederationPort", module = "bizra._native")]
pub(crate) struct PyFederationHandle(pub(super) RunningNodeHandle);

#[pymethods]
impl PyFederationHandle {
    /// Returns the node's federation and consensus status.
    fn status(&self, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let handles = self.0.handles.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.consensus, until, async move {
            let (view, decisions, active) = tokio::join!(
                handles.gossip.view(until),
                handles.consensus.decisions(until),
                handles.identity.active(until),
            );
            let (view, decisions, active) = (view?, decisions??, active?); let chain = handles.consensus.status(until).await??;
            Ok(JsonCallOutput(json!({
                "connected": view.is_connected,
                "mode": view.mode,
                "node_id": active.node_id.to_hex(),
                "listen_addrs": view.listen_addrs,
                "gossip_port": view.port,
                "peers": view.peers.len(),
                "peer_list": view.peers,
                "gossip_round": view.round,
                "consensus_height": if chain.is_federated() { chain.height } else { decisions.height },
                "pattern_count": decisions.patterns,
                "pending_count": chain.pending,
                "validators": chain.validators.len().max(1),
                "fault_tolerance": chain.fault_tolerance,
                "quorum": chain.quorum,
            })))
        })?)
    }

    /// Lists the known peers.
    fn peers(&self, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.gossip.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.gossip, until, async move {
            let view = addr.view(until).await?;
            Ok(JsonCallOutput(json!(view.peers)))
        })?)
    }

    /// Submits a pattern (a stored text with its embedding) to the federation's vote. `source_node` defaults to this
    /// node.
    fn propose(
        &self,
        pattern_id: String,
        pattern_embedding: Vec<f64>,
        confidence: f64,
        content: Option<String>,
        source_node: Option<String>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let (consensus, identity) =
            (self.0.handles.consensus.clone(), self.0.handles.identity.clone());
        Ok(self.0.spawn_with_permit(&self.0.limiters.consensus, until, async move {
            let source_node = match source_node {
                Some(source_node) => source_node,
                None => identity.active(until).await?.node_id.to_hex(),
            };
            let draft =
                ProposalDraft { pattern_id, pattern_embedding, source_node, confidence, content };
            let proposal = Box::new(PatternProposal::new(draft)?);
            proposal_outcome(&consensus.propose(until, proposal).await??)
        })?)
    }

    /// Looks up a consensus proposal by id; None if it is not stored.
    fn proposal(&self, id: &str, timeout: Option<f64>) -> PyResult<Call> {
        let id = parse_proposal_id("proposal_id", id)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.consensus.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.consensus, until, async move {
            let record = addr.find(until, id).await??;
            Ok(JsonCallOutput(record.map_or(Value::Null, |record| record.to_json())))
        })?)
    }

    /// Lists the stored proposals, newest first, without embeddings and contents.
    fn proposals(&self, limit: i64, after: Option<&str>, timeout: Option<f64>) -> PyResult<Call> {
        let limit = parse_page_limit(limit, PAGE_MAX)?;
        let after = after.map(|after| parse_proposal_id("after", after)).transpose()?;
        let page = ProposalPageRequest { limit, after };
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.consensus.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.consensus, until, async move {
            let records = addr.list(until, page).await??;
            Ok(JsonCallOutput(records.iter().map(RecordedProposal::summary_json).collect()))
        })?)
    }
}

/// Returns the outcome of a proposal as JSON, or a `GateRejected` error if it was rejected.
pub(super) fn proposal_outcome(record: &RecordedProposal) -> Result<JsonCallOutput> {
    let told = json!({
        "proposal_id": record.id().to_string(),
        "status": record.status(),
        "mode": record.federation_mode(),
        "quorum_needed": record.quorum_needed(),
        "votes_received": record.votes_received(),
        "height": record.commit_height(),
    });
    let ProposalOutcome::Rejected { code, reason } = &record.outcome else {
        return Ok(JsonCallOutput(told));
    };
    let details = json!({ "proposal": told, "receipt": record.gates });
    let refused = Error::new(ExceptionClass::GateRejected, reason.clone());
    Err(refused.with_code(code.clone()).with_details(details))
}

fn parse_proposal_id(argument: &str, text: &str) -> Result<ProposalId> {
    let form = "a proposal id must be prop_ and 64 lower-case hex digits";
    ProposalId::from_text(text).ok_or_else(|| invalid_argument(argument, "INVALID_HEX", form))
}
