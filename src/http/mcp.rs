//! The node's tools over the Model Context Protocol. Each request is one POST that passes the node's usual checks.

use std::sync::Arc;

use axum::Extension;
use axum::response::{IntoResponse, Response};
use bizra_api::schema::AnyJson;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::tools::Tool;
use bizra_mcp::server::{self, JsonObject, JsonRpcVersion2_0, RequestId, ToolOutput, ToolProvider};
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use hyper::HeaderMap;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::{JsonBody, deserialize_value};
use crate::http::error::ApiError;
use crate::http::generation::GenerationRequestContext;
use crate::http::request_log::PreserveErrorBody;
use crate::http::router::{
    AccessClass, CALLER, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group,
};
use crate::messages::agents::ToolResult;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![route_group(
        AccessClass::Act,
        RateLimitClass::Act,
        RouteTimeoutKind::Generate,
        [routes!(mcp)],
    )]
}

/// A JSON-RPC 2.0 request or notification.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
#[schema(examples(json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/list" })))]
pub(super) struct McpRequest {
    #[serde(skip_deserializing)]
    jsonrpc: JsonRpcVersion2_0,
    /// Request id, a string or an integer that is echoed in the response; absent in a notification.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<AnyJson>)]
    id: Option<RequestId>,
    /// `server/discover`, `initialize`, `ping`, `tools/list` or `tools/call`.
    method: String,
    /// Parameters of the method, as an object.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<AnyJson>)]
    params: Option<JsonObject>,
}

/// A JSON-RPC 2.0 response.
#[derive(Debug, ToSchema)]
#[expect(dead_code, reason = "schema-only type for the JSON that rmcp builds")]
#[schema(as = McpAnswer)]
pub(super) struct McpResponse {
    /// Always `2.0`.
    jsonrpc: &'static str,
    /// Id of the request.
    #[schema(value_type = AnyJson)]
    id: Value,
    /// Result of the method, on success.
    #[schema(value_type = Option<Object>)]
    result: Option<Value>,
    /// Error with `code` and `message`, on failure.
    #[schema(value_type = Option<Object>)]
    error: Option<Value>,
}

/// Handles a Model Context Protocol request.
///
/// Offers the tool `generate`, the tools of WebAssembly agents, and the tools of the node's configured MCP servers.
#[utoipa::path(
    post,
    path = "/api/v1/mcp",
    request_body = McpRequest,
    responses((status = 200, body = McpResponse), (status = 202, description = "The notification was accepted.")),
)]
pub(super) async fn mcp(
    generation: GenerationRequestContext,
    headers: HeaderMap,
    JsonBody(message): JsonBody<McpRequest>,
) -> Result<Response, ApiError> {
    let tools = Arc::new(NodeTools(generation));
    let response = server::respond(tools, &headers, message.id.clone(), json!(message)).await;
    Ok((Extension(PreserveErrorBody), response.map_err(ApiError::internal)?).into_response())
}

/// The tools of the node, for one request.
struct NodeTools(GenerationRequestContext);

impl ToolProvider for NodeTools {
    fn list(&self) -> BoxFuture<'_, Result<Vec<Tool>, String>> {
        Box::pin(CALLER.clone().run_as_caller(list_tools(&self.0)).map_err(to_message))
    }

    fn call(&self, name: String, arguments: Value) -> BoxFuture<'_, Option<ToolOutput>> {
        Box::pin(async {
            match CALLER.clone().run_as_caller(call_tool(&self.0, name, arguments)).await {
                Ok(ToolResult { text, is_error, envelope }) => {
                    Some(ToolOutput { text, is_error, envelope: Some(envelope.to_string()) })
                }
                Err(error) if error.code() == "AGENT_NOT_FOUND" => None,
                // Returned as a tool result, so that the model sees the reason.
                Err(error) => {
                    Some(ToolOutput { text: to_message(error), is_error: true, envelope: None })
                }
            }
        })
    }
}

fn to_message(error: ApiError) -> String {
    error.message_and_extra_body_fields().0.to_owned()
}

/// The arguments of the tool `generate`.
#[derive(Debug, Deserialize)]
struct GenerateToolArguments {
    prompt: String,
    model: Option<String>,
    max_tokens: Option<i64>,
}

async fn list_tools(generation: &GenerationRequestContext) -> Result<Vec<Tool>, ApiError> {
    let properties = json!({
        "prompt": { "type": "string" }, "model": { "type": "string" }, "max_tokens": { "type": "integer" },
    });
    let generate = Tool {
        name: "generate".to_owned(),
        description: Some(
            "Has a model of this node answer a prompt. The node signs the answer.".to_owned(),
        ),
        parameters: json!({ "type": "object", "properties": properties, "required": ["prompt"] }),
        is_strict: false,
    };
    let agent_tools = generation.app.handles.agents.tools(generation.deadline, None).await?;
    Ok([generate].into_iter().chain(agent_tools).collect())
}

async fn call_tool(
    generation: &GenerationRequestContext,
    name: String,
    arguments: Value,
) -> Result<ToolResult, ApiError> {
    let GenerationRequestContext {
        ref app, deadline, client, ref request_id, never_external, ..
    } = *generation;
    if name != "generate" {
        return Ok(app.handles.agents.call_tool(deadline, name, arguments, None).await??);
    }
    let GenerateToolArguments { prompt, model, max_tokens } = deserialize_value(&arguments)?;
    let raw = RawInferenceRequest {
        task: Task::from_prompt(prompt),
        model,
        max_tokens,
        never_external,
        ..RawInferenceRequest::default()
    };
    let (request_id, request) =
        (request_id.as_str().to_owned(), Box::new(raw.validate(&app.limits.get().prompts)?));
    let answer =
        app.handles.inference.generate(deadline, request_id, client, request, None, None).await??;
    Ok(ToolResult {
        text: answer.generated.text,
        is_error: false,
        envelope: answer.envelope.summary.id,
    })
}
