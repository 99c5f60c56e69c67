//! Requests to the agents actor, which runs sandboxed WebAssembly agents and the tool calls of models.

use std::sync::Arc;

use bizra_agents::agent::AgentError;
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::registry::{AgentRecord, AgentReply};
use bizra_domain::inference::tools::Tool;
use bizra_proof::envelope::{EnvelopeId, SealedEnvelope};
use bytes::Bytes;
use serde_json::Value;

use crate::messages::requests::requests;

/// Parameters for launching an agent.
#[derive(Clone, Debug)]
pub struct AgentLaunchParams {
    /// Name chosen by the owner.
    pub name: String,
    /// A WebAssembly component.
    pub code: Bytes,
    /// Capabilities and limits granted to the agent.
    pub grant: AgentCapabilityGrant,
    /// Tools that the agent offers to models.
    pub tools: Vec<Tool>,
    /// Input text that the agent receives when it first runs.
    pub input: String,
}

/// Result of a tool call.
#[derive(Clone, Debug)]
pub struct ToolResult {
    /// Tool output, or the error message.
    pub text: String,
    /// Whether the call failed.
    pub is_error: bool,
    /// The envelope that records the call.
    pub envelope: EnvelopeId,
}

requests! {
    /// Requests to the agents actor. `agent` is a WebAssembly agent's id, or its name if it was started on this node.
    AgentsMsg {
        /// Compiles a WebAssembly agent and signs its permit (the capabilities granted to it). Replies once it is
        /// persisted.
        launch => Launch { params: Box<AgentLaunchParams> } -> Result<Arc<AgentRecord>, AgentError>, once;
        /// Lists all known agents.
        list => List {} -> Result<Vec<Arc<AgentRecord>>, AgentError>;
        /// Looks up one agent.
        find => Find { agent: String } -> Result<Arc<AgentRecord>, AgentError>;
        /// Sends a message to an agent. Replies once the agent has processed it and the result is persisted.
        message => Message { agent: String, text: String } -> Result<AgentReply, AgentError>, once;
        /// Terminates an agent.
        kill => Kill { agent: String } -> Result<Arc<AgentRecord>, AgentError>;
        /// Lists the tools of agents and MCP servers, each named `OWNER__TOOL` after the agent or server that provides it.
        /// If `owners` is set, only the MCP servers that it names are started or waited for.
        tools => Tools { owners: Option<Vec<String>> } -> Vec<Tool>;
        /// Calls a tool and records the call in a signed envelope. `cause` is the envelope of the answer that requested
        /// it.
        call_tool => CallTool { name: String, arguments: Value, cause: Option<SealedEnvelope> }
            -> Result<ToolResult, AgentError>, once;
    }
}
