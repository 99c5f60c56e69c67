//! Tools that the node executes itself, provided by its agents and by MCP servers.

use bizra_agents::agent::{AgentError, AgentEvent, AgentToolCall};
use bizra_agents::place::AgentRegistry;
use bizra_domain::inference::tools::Tool;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::SealedEnvelope;
use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;
use tracing::warn;

use super::{AgentRuntime, NAME, envelope_id_and_hash};
use crate::messages::agents::ToolResult;

fn prefix_tool_names(agent_or_server_name: &str, tools: &[Tool]) -> Vec<Tool> {
    tools
        .iter()
        .map(|tool| Tool { name: format!("{agent_or_server_name}__{}", tool.name), ..tool.clone() })
        .collect()
}

impl AgentRuntime {
    pub(super) async fn tools(&self, mcp_server_names: Option<&[String]>) -> Vec<Tool> {
        let of_agents = |place: &AgentRegistry| -> Vec<Tool> {
            let active = place.records().filter(|it| it.is_active());
            active.flat_map(|it| prefix_tool_names(&it.agent.permit.name, &it.tools)).collect()
        };
        let mut all = self.journal.with_registry(of_agents).await;
        let wanted: Vec<_> = self
            .servers
            .iter()
            .filter(|(name, _)| mcp_server_names.is_none_or(|it| it.contains(name)))
            .collect();
        let listed = join_all(wanted.iter().map(|(_, server)| server.tools())).await;
        for ((server, _), tools) in wanted.into_iter().zip(listed) {
            match tools {
                Ok(tools) => all.extend(prefix_tool_names(server, &tools)),
                Err(error) => {
                    warn!(actor = NAME, server, %error, "failed to list tools of MCP server")
                }
            }
        }
        all.sort_by(|one, other| one.name.cmp(&other.name));
        all
    }

    pub(super) async fn call_tool(
        &self,
        name: &str,
        arguments: Value,
        parent_envelope: Option<SealedEnvelope>,
    ) -> Result<ToolResult, AgentError> {
        let (owner, tool) = name.split_once("__").ok_or(AgentError::Unknown)?;
        // Do not execute a call whose result could not be sealed.
        self.journal.check_writable()?;
        let mut code = None;
        let call = async {
            if let Some(server) = self.servers.get(owner) {
                return Ok(server.call(tool, &arguments).await.map_err(|error| error.to_string()));
            }
            let record = self.find_agent(owner).await?;
            record.tools.iter().find(|it| it.name == tool).ok_or(AgentError::Unknown)?;
            code = Some(record.agent.permit.code.clone());
            let call = AgentToolCall { name: tool.to_owned(), arguments: arguments.to_string() };
            Ok(self
                .post_event_and_await_reply(record.id(), AgentEvent::Call(call))
                .await?
                .map(Option::unwrap_or_default))
        };
        let late = |_| Ok(Err("the tool call timed out (limit: agents.turn_seconds)".to_owned()));
        let output = timeout(self.turn_timeout(), call).await.unwrap_or_else(late)?;
        let (is_error, text) = (output.is_err(), output.unwrap_or_else(|reason| reason));
        // As with prompts, only a hash of the arguments is stored.
        let arguments_hash = domain_separated_digest(arguments.to_string().as_bytes()).to_hex();
        let payload = json!({
            "type": "tool-call", "tool": name, "code": code, "arguments_hash": arguments_hash,
            "text": text, "is_error": is_error,
        });
        let envelope = self
            .seal_payload(payload, parent_envelope.as_ref().map(envelope_id_and_hash).as_slice())
            .await?;
        Ok(ToolResult { text, is_error, envelope: envelope.head.id })
    }
}
