//! Requests to the agents actor, which runs programs in a sandbox and the tools of models.

use std::sync::Arc;

use bizra_agents::agent::AgentError;
use bizra_agents::permit::Grant;
use bizra_agents::place::{AgentRecord, AgentReply};
use bizra_domain::inference::tools::Tool;
use bizra_proof::envelope::{EnvelopeId, SealedEnvelope};
use bytes::Bytes;
use serde_json::Value;

use crate::messages::requests::requests;

/// An agent to start.
#[derive(Clone, Debug)]
pub struct NewAgent {
    /// What its owner calls it.
    pub name: String,
    /// A WebAssembly component.
    pub code: Bytes,
    /// What it may do.
    pub grant: Grant,
    /// What it offers to models.
    pub tools: Vec<Tool>,
    /// The text of its first event.
    pub input: String,
}

/// What a tool gave.
#[derive(Clone, Debug)]
pub struct ToolResult {
    /// Its output, or why it failed.
    pub text: String,
    /// Whether it failed.
    pub is_error: bool,
    /// The envelope that records the call.
    pub envelope: EnvelopeId,
}

requests! {
    /// Requests to the agents actor. `agent` is an id, or the name of an agent that was started here.
    AgentsMsg {
        /// Compiles an agent, signs its permit, and answers when it is on disk.
        launch => Launch { new: Box<NewAgent> } -> Result<Arc<AgentRecord>, AgentError>, once;
        /// Every agent that is known.
        list => List {} -> Result<Vec<Arc<AgentRecord>>, AgentError>;
        /// One agent.
        find => Find { agent: String } -> Result<Arc<AgentRecord>, AgentError>;
        /// Sends a message, and answers when the turn that read it is on disk.
        message => Message { agent: String, text: String } -> Result<AgentReply, AgentError>, once;
        /// Ends an agent.
        kill => Kill { agent: String } -> Result<Arc<AgentRecord>, AgentError>;
        /// The tools of agents and of MCP servers, each named `OWNER__TOOL`. With `owners`, no other server is
        /// started or waited for.
        tools => Tools { owners: Option<Vec<String>> } -> Vec<Tool>;
        /// Calls a tool and seals the call. `cause` is the answer in which a model asked for it.
        call_tool => CallTool { name: String, arguments: Value, cause: Option<SealedEnvelope> }
            -> Result<ToolResult, AgentError>, once;
    }
}
