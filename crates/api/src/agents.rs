//! WebAssembly agents: `/api/v1/agents`.

use bizra_agents::agent::AgentExitResult;
use bizra_agents::permit::{AgentCapabilityGrant, AgentUsage};
use bizra_agents::registry::{AgentLocation, AgentRecord};
use bizra_domain::inference::tools::Tool;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::schema::AnyJson;

/// Request to start a WebAssembly agent in the node's sandbox.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct AgentRunRequest {
    /// Agent name.
    #[schema(pattern = "^[a-z][a-z0-9-]{0,23}$")]
    pub name: String,
    /// A WebAssembly component of at most 32 MiB, in base64.
    pub code_b64: String,
    /// Capabilities granted to the agent. By default, the agent can compute, but cannot use models, files or the
    /// network.
    pub grant: Option<AgentCapabilityGrant>,
    /// Tools that the agent offers to models.
    pub tools: Option<Vec<OpenAiFunction>>,
    /// Input text, delivered to the agent as its first event.
    pub input: Option<String>,
}

/// Identity, location and resource usage of a WebAssembly agent, as known to this node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentSummary {
    /// Agent id, the same on every node.
    pub id: String,
    /// Name given by the agent's owner.
    pub name: String,
    /// Whether the agent is on this node, migrating or terminated. `in_doubt` means that the destination node has not yet
    /// confirmed that it received the agent.
    #[schema(pattern = "^(here|leaving|in_doubt|away|done|ended)$")]
    pub state: String,
    /// Node that the agent is migrating to or has migrated to.
    pub destination: Option<String>,
    /// Whether the agent was started on another node and migrated here.
    pub is_visitor: bool,
    /// Resources that the agent had used when it last ran on this node.
    #[serde(flatten)]
    pub usage: AgentUsage,
}

impl From<&AgentRecord> for AgentSummary {
    fn from(record: &AgentRecord) -> Self {
        let (state, target) = match &record.location {
            AgentLocation::Here => ("here", None),
            AgentLocation::Leaving(target) => ("leaving", Some(target)),
            AgentLocation::InDoubt(target, _) => ("in_doubt", Some(target)),
            AgentLocation::Migrated(target, _) => ("away", Some(target)),
        };
        let exit_result = record.agent.exit_result.as_ref();
        Self {
            id: record.id().to_owned(),
            name: record.agent.permit.name.clone(),
            state: exit_result
                .map_or(state, |it| if it.is_done { "done" } else { "ended" })
                .to_owned(),
            destination: target.map(|it| it.to.clone()),
            is_visitor: record.home.is_some(),
            usage: record.agent.usage,
        }
    }
}

/// A WebAssembly agent with its log and outcome.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentDetails {
    /// Identity and location of the agent.
    #[serde(flatten)]
    pub summary: AgentSummary,
    /// Most recent log lines, oldest first.
    pub log: Vec<String>,
    /// Signature with which the destination node confirmed that it received the migrating agent.
    pub receipt: Option<String>,
    /// Result of the agent, or the reason it was terminated.
    pub exit_result: Option<AgentExitResult>,
}

impl From<&AgentRecord> for AgentDetails {
    fn from(record: &AgentRecord) -> Self {
        let receipt = match &record.location {
            AgentLocation::Migrated(_, receipt) => Some(receipt.clone()),
            _ => None,
        };
        let (log, exit_result) =
            (record.agent.log.0.clone().into(), record.agent.exit_result.clone());
        Self { summary: record.into(), log, receipt, exit_result }
    }
}

/// The WebAssembly agents known to the node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct AgentList {
    /// Agents, oldest first, including the last 256 that have terminated or migrated away.
    pub agents: Vec<AgentSummary>,
}

/// A message for a WebAssembly agent.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct AgentMessage {
    /// Message text, at most 64 KiB.
    pub text: String,
}

/// A WebAssembly agent's reply to a message.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = AgentAnswer)]
pub struct AgentMessageResponse {
    /// Reply text; null if the agent did not reply.
    pub reply: Option<String>,
}

/// Function definition of a tool.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = OpenAiFunction)]
pub struct OpenAiFunction {
    /// Function name.
    #[schema(min_length = 1, max_length = 128)]
    pub name: String,
    /// Description shown to the model.
    pub description: Option<String>,
    /// JSON schema of the arguments. Default: no arguments.
    #[schema(value_type = Option<AnyJson>)]
    pub parameters: Option<Value>,
    /// Whether a server that can is to constrain the arguments to the schema.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub strict: Option<bool>,
}

impl From<OpenAiFunction> for Tool {
    fn from(function: OpenAiFunction) -> Self {
        let empty_schema = || json!({ "type": "object", "properties": {} });
        let parameters = function.parameters.unwrap_or_else(empty_schema);
        Self {
            name: function.name,
            description: function.description,
            parameters,
            is_strict: function.strict == Some(true),
        }
    }
}
