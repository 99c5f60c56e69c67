//! Tools that the node executes itself, provided by its agents and by MCP servers.

use bizra_agents::agent::{AgentError, AgentEvent, AgentToolCall};
use bizra_agents::registry::AgentRegistry;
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
    pub(super) async fn list_tools(&self, mcp_server_names: Option<&[String]>) -> Vec<Tool> {
        let agent_tools = |registry: &AgentRegistry| -> Vec<Tool> {
            let active = registry.records().filter(|it| it.is_active());
            active.flat_map(|it| prefix_tool_names(&it.agent.permit.name, &it.tools)).collect()
        };
        let mut all_tools = self.journal.with_registry(agent_tools).await;
        let selected_servers: Vec<_> = self
            .mcp_servers
            .iter()
            .filter(|(name, _)| mcp_server_names.is_none_or(|it| it.contains(name)))
            .collect();
        let results = join_all(selected_servers.iter().map(|(_, server)| server.tools())).await;
        for ((server, _), tools) in selected_servers.into_iter().zip(results) {
            match tools {
                Ok(tools) => all_tools.extend(prefix_tool_names(server, &tools)),
                Err(error) => {
                    warn!(actor = NAME, server, %error, "failed to list tools of MCP server")
                }
            }
        }
        all_tools.sort_by(|a, b| a.name.cmp(&b.name));
        all_tools
    }

    pub(super) async fn call_tool(
        &self,
        name: &str,
        arguments: Value,
        parent_envelope: Option<SealedEnvelope>,
    ) -> Result<ToolResult, AgentError> {
        let (provider, tool) = name.split_once("__").ok_or(AgentError::Unknown)?;
        // Do not execute a call whose result could not be sealed.
        self.journal.check_writable()?;
        let mut code_digest = None;
        let call = async {
            if let Some(server) = self.mcp_servers.get(provider) {
                return Ok(server.call(tool, &arguments).await.map_err(|error| error.to_string()));
            }
            let record = self.find_agent(provider).await?;
            record.tools.iter().find(|it| it.name == tool).ok_or(AgentError::Unknown)?;
            code_digest = Some(record.agent.permit.code.clone());
            let call = AgentToolCall { name: tool.to_owned(), arguments: arguments.to_string() };
            Ok(self
                .post_event_and_await_reply(record.id(), AgentEvent::Call(call))
                .await?
                .map(Option::unwrap_or_default))
        };
        let timed_out =
            |_| Ok(Err("the tool call timed out (limit: agents.turn_seconds)".to_owned()));
        let output = timeout(self.turn_timeout(), call).await.unwrap_or_else(timed_out)?;
        let (is_error, text) = (output.is_err(), output.unwrap_or_else(|reason| reason));
        // As with prompts, only a hash of the arguments is stored.
        let arguments_hash = domain_separated_digest(arguments.to_string().as_bytes()).to_hex();
        let payload = json!({
            "type": "tool-call", "tool": name, "code": code_digest, "arguments_hash": arguments_hash,
            "text": text, "is_error": is_error,
        });
        let envelope = self
            .seal_payload(payload, parent_envelope.as_ref().map(envelope_id_and_hash).as_slice())
            .await?;
        Ok(ToolResult { text, is_error, envelope: envelope.summary.id })
    }
}
