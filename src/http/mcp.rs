//! The node as a server of the Model Context Protocol (<https://modelcontextprotocol.io>): tools over
//! "Streamable HTTP", without sessions, so that each request is one POST behind the node's own checks.

use axum::Json;
use axum::response::{IntoResponse, Response};
use bizra_domain::inference::request::RawRequest;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::{Body, read_as};
use crate::http::error::ApiError;
use crate::http::generation::Generation;
use crate::http::openapi::forms::AnyJson;
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};
use crate::messages::agents::ToolResult;

/// Revisions of the protocol that are spoken, the newest first.
const VERSIONS: [&str; 3] = ["2025-11-25", "2025-06-18", "2025-03-26"];

/// Error codes of JSON-RPC 2.0.
const METHOD_NOT_FOUND: i32 = -32601;
const INVALID_PARAMS: i32 = -32602;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![group(Class::Act, RateLimit::Act, TimeLimit::Generate, [routes!(mcp)])]
}

/// A request or a notification of JSON-RPC 2.0.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/list" })))]
pub(super) struct McpRequest {
    /// Comes back with the answer; a notification has none.
    #[schema(value_type = Option<AnyJson>)]
    id: Option<Value>,
    /// `initialize`, `ping`, `tools/list` or `tools/call`.
    method: String,
    /// As the method needs them.
    #[schema(value_type = Option<AnyJson>)]
    params: Option<Value>,
}

/// An answer of JSON-RPC 2.0.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct McpAnswer {
    /// `2.0`.
    jsonrpc: &'static str,
    /// That of the request.
    #[schema(value_type = AnyJson)]
    id: Value,
    /// What the method gives.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    result: Option<Value>,
    /// `code` and `message`, if there is no result.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    error: Option<Value>,
}

/// Speaks the Model Context Protocol.
///
/// Offers the tool `generate`, the tools of agents, and those of the node's own MCP servers.
#[utoipa::path(
    post,
    path = "/api/v1/mcp",
    request_body = McpRequest,
    responses((status = 200, body = McpAnswer), (status = 202, description = "It was a notification.")),
)]
pub(super) async fn mcp(
    generation: Generation,
    Body(request): Body<McpRequest>,
) -> Result<Response, ApiError> {
    let Some(id) = request.id else { return Ok(StatusCode::ACCEPTED.into_response()) };
    let params = request.params.unwrap_or_default();
    let content = |text: &str| json!([{ "type": "text", "text": text }]);
    let outcome = match request.method.as_str() {
        "initialize" => Ok(json!({
            "protocolVersion": VERSIONS.into_iter().find(|it| params["protocolVersion"] == *it).unwrap_or(VERSIONS[0]),
            "capabilities": { "tools": {} },
            "serverInfo": { "name": "bizra", "version": env!("CARGO_PKG_VERSION") },
        })),
        "ping" => Ok(json!({})),
        "tools/list" => Ok(json!({ "tools": tools(&generation).await? })),
        "tools/call" => match call(generation, &params).await {
            Ok(ToolResult { text, is_error, envelope }) => Ok(json!({
                "content": content(&text), "isError": is_error,
                "_meta": { "bizra/envelope": envelope.to_string() },
            })),
            Err(error) if error.code() == "AGENT_NOT_FOUND" => {
                Err((INVALID_PARAMS, "no such tool"))
            }
            // As a result, so that the model reads why.
            Err(error) => Ok(json!({ "content": content(error.parts().0), "isError": true })),
        },
        _ => Err((METHOD_NOT_FOUND, "this server has only tools")),
    };
    let error = outcome.as_ref().err().map(|(code, text)| json!({ "code": code, "message": text }));
    Ok(Json(McpAnswer { jsonrpc: "2.0", id, result: outcome.ok(), error }).into_response())
}

/// The arguments of the tool `generate`.
#[derive(Debug, Deserialize)]
struct GenerateArguments {
    prompt: String,
    model: Option<String>,
    max_tokens: Option<i64>,
}

async fn tools(generation: &Generation) -> Result<Vec<Value>, ApiError> {
    let properties = json!({
        "prompt": { "type": "string" }, "model": { "type": "string" }, "max_tokens": { "type": "integer" },
    });
    let generate = json!({
        "name": "generate",
        "description": "Has a model of this node answer a prompt. The node signs the answer.",
        "inputSchema": { "type": "object", "properties": properties, "required": ["prompt"] },
    });
    let others = generation.app.handles.agents.tools(generation.deadline, None).await?;
    let others = others.into_iter().map(|tool| {
        let description = tool.description.unwrap_or_default();
        json!({ "name": tool.name, "description": description, "inputSchema": tool.parameters })
    });
    Ok([generate].into_iter().chain(others).collect())
}

async fn call(generation: Generation, params: &Value) -> Result<ToolResult, ApiError> {
    let Generation { app, deadline, client, id, .. } = generation;
    let name = params["name"].as_str().unwrap_or_default().to_owned();
    let arguments = Value::Object(params["arguments"].as_object().cloned().unwrap_or_default());
    if name != "generate" {
        return Ok(app.handles.agents.call_tool(deadline, name, arguments, None).await??);
    }
    let GenerateArguments { prompt, model, max_tokens } = read_as(&arguments)?;
    let raw = RawRequest { prompt, model, max_tokens, ..RawRequest::default() };
    let (id, request) = (id.as_str().to_owned(), Box::new(raw.validate(&app.limits.prompts)?));
    let answer =
        app.handles.inference.generate(deadline, id, client, request, None, None).await??;
    Ok(ToolResult {
        text: answer.generated.text,
        is_error: false,
        envelope: answer.envelope.head.id,
    })
}
