//! Model Context Protocol server (<https://modelcontextprotocol.io>). Serves tools over Streamable HTTP without
//! sessions, so each request is one POST that passes the node's usual checks.

use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bizra_api::schema::AnyJson;
use bizra_domain::inference::request::RawInferenceRequest;
use hyper::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::{JsonBody, deserialize_value};
use crate::http::error::ApiError;
use crate::http::generation::GenerationRequestContext;
use crate::http::request_log::PreserveErrorBody;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::agents::ToolResult;

/// Supported MCP protocol versions, newest first. The newest has no `initialize` handshake; each request states its
/// version instead.
const VERSIONS: [&str; 4] = ["2026-07-28", "2025-11-25", "2025-06-18", "2025-03-26"];

/// JSON-RPC error code of MCP for an HTTP header that contradicts the request body.
const HEADER_MISMATCH: i32 = -32020;
const UNSUPPORTED_VERSION: i32 = -32022;
const METHOD_NOT_FOUND: i32 = -32601;
const INVALID_PARAMS: i32 = -32602;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![route_group(
        AccessClass::Act,
        RateLimitClass::Act,
        RouteTimeoutKind::Generate,
        [routes!(mcp)],
    )]
}

/// A JSON-RPC 2.0 request or notification.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/list" })))]
pub(super) struct McpRequest {
    /// Request id, echoed in the response; absent in a notification.
    #[schema(value_type = Option<AnyJson>)]
    id: Option<Value>,
    /// `server/discover`, `initialize`, `ping`, `tools/list` or `tools/call`.
    method: String,
    /// Parameters of the method.
    #[schema(value_type = Option<AnyJson>)]
    params: Option<Value>,
}

/// A JSON-RPC 2.0 response.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = McpAnswer)]
pub(super) struct McpResponse {
    /// Always `2.0`.
    jsonrpc: &'static str,
    /// Id of the request.
    #[schema(value_type = AnyJson)]
    id: Value,
    /// Result of the method, on success.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    result: Option<Value>,
    /// Error with `code` and `message`, on failure.
    #[serde(skip_serializing_if = "Option::is_none")]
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
    JsonBody(request): JsonBody<McpRequest>,
) -> Result<Response, ApiError> {
    let is_stateless = match uses_stateless_mcp_version(&headers, &request) {
        Ok(is_stateless) => is_stateless,
        Err(error) => {
            let response = McpResponse {
                jsonrpc: "2.0",
                id: request.id.unwrap_or_default(),
                result: None,
                error: Some(error),
            };
            return Ok((StatusCode::BAD_REQUEST, Extension(PreserveErrorBody), Json(response))
                .into_response());
        }
    };
    let Some(id) = request.id else { return Ok(StatusCode::ACCEPTED.into_response()) };
    let params = request.params.unwrap_or_default();
    let text_content = |text: &str| json!([{ "type": "text", "text": text }]);
    let (server, capabilities) =
        (json!({ "name": "bizra", "version": env!("CARGO_PKG_VERSION") }), json!({ "tools": {} }));
    let mut outcome = match request.method.as_str() {
        "server/discover" if is_stateless => Ok(json!({
            "supportedVersions": VERSIONS, "capabilities": capabilities,
            "_meta": { "io.modelcontextprotocol/serverInfo": server },
        })),
        "initialize" => Ok(json!({
            "protocolVersion": VERSIONS[1..].iter().find(|it| params["protocolVersion"] == **it).unwrap_or(&VERSIONS[1]),
            "capabilities": capabilities,
            "serverInfo": server,
        })),
        "ping" => Ok(json!({})),
        "tools/list" => Ok(json!({ "tools": list_tools(&generation).await? })),
        "tools/call" => match call_tool(generation, &params).await {
            Ok(ToolResult { text, is_error, envelope }) => Ok(json!({
                "content": text_content(&text), "isError": is_error,
                "_meta": { "bizra/envelope": envelope.to_string() },
            })),
            Err(error) if error.code() == "AGENT_NOT_FOUND" => {
                Err((INVALID_PARAMS, "no such tool"))
            }
            // Returned as a tool result, so that the model sees the reason.
            Err(error) => Ok(
                json!({ "content": text_content(error.message_and_extra_body_fields().0), "isError": true }),
            ),
        },
        _ => Err((METHOD_NOT_FOUND, "method not found; this server supports only tools")),
    };
    if let (true, Ok(result)) = (is_stateless, &mut outcome) {
        result["resultType"] = "complete".into();
        if request.method != "tools/call" {
            // The tool list changes as agents start and stop, so it must not be cached.
            (result["ttlMs"], result["cacheScope"]) = (0.into(), "private".into());
        }
    }
    let error = outcome.as_ref().err().map(|(code, text)| json!({ "code": code, "message": text }));
    Ok(Json(McpResponse { jsonrpc: "2.0", id, result: outcome.ok(), error }).into_response())
}

/// Returns whether a request uses the newest, stateless revision of MCP. Its headers must then match its body, since
/// proxies route by them.
///
/// # Errors
/// A JSON-RPC error for an unknown revision or a mismatched header.
fn uses_stateless_mcp_version(headers: &HeaderMap, request: &McpRequest) -> Result<bool, Value> {
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let param = |pointer: &str| request.params.as_ref()?.pointer(pointer)?.as_str();
    let body_version = param("/_meta/io.modelcontextprotocol~1protocolVersion");
    let Some(version) = header("mcp-protocol-version").or(body_version) else { return Ok(false) };
    if !VERSIONS.contains(&version) {
        let data = json!({ "supported": VERSIONS, "requested": version });
        return Err(
            json!({ "code": UNSUPPORTED_VERSION, "message": "unsupported protocol version", "data": data }),
        );
    }
    if version != VERSIONS[0] && body_version.is_none()
        || request.id.is_none()
        || request.method == "initialize"
    {
        return Ok(false);
    }
    // A non-ASCII name is encoded in the header, and no tool here has one.
    let name = param("/name").filter(|name| request.method == "tools/call" && name.is_ascii());
    let expected_headers =
        [("mcp-protocol-version", body_version), ("mcp-method", Some(request.method.as_str()))];
    match expected_headers
        .into_iter()
        .chain(name.map(|it| ("mcp-name", Some(it))))
        .find(|(key, value)| header(key) != *value)
    {
        Some((key, _)) => Err(
            json!({ "code": HEADER_MISMATCH, "message": format!("the header {key} does not match the body") }),
        ),
        None => Ok(version == VERSIONS[0]),
    }
}

/// The arguments of the tool `generate`.
#[derive(Debug, Deserialize)]
struct GenerateToolArguments {
    prompt: String,
    model: Option<String>,
    max_tokens: Option<i64>,
}

async fn list_tools(generation: &GenerationRequestContext) -> Result<Vec<Value>, ApiError> {
    let properties = json!({
        "prompt": { "type": "string" }, "model": { "type": "string" }, "max_tokens": { "type": "integer" },
    });
    let generate = json!({
        "name": "generate",
        "description": "Has a model of this node answer a prompt. The node signs the answer.",
        "inputSchema": { "type": "object", "properties": properties, "required": ["prompt"] },
    });
    let agent_tools = generation.app.handles.agents.tools(generation.deadline, None).await?;
    let agent_tools = agent_tools.into_iter().map(|tool| {
        let description = tool.description.unwrap_or_default();
        json!({ "name": tool.name, "description": description, "inputSchema": tool.parameters })
    });
    Ok([generate].into_iter().chain(agent_tools).collect())
}

async fn call_tool(
    generation: GenerationRequestContext,
    params: &Value,
) -> Result<ToolResult, ApiError> {
    let GenerationRequestContext { app, deadline, client, request_id, never_external, .. } =
        generation;
    let name = params["name"].as_str().unwrap_or_default().to_owned();
    let arguments = Value::Object(params["arguments"].as_object().cloned().unwrap_or_default());
    if name != "generate" {
        return Ok(app.handles.agents.call_tool(deadline, name, arguments, None).await??);
    }
    let GenerateToolArguments { prompt, model, max_tokens } = deserialize_value(&arguments)?;
    let raw = RawInferenceRequest {
        prompt,
        model,
        max_tokens,
        never_external,
        ..RawInferenceRequest::default()
    };
    let (request_id, request) =
        (request_id.as_str().to_owned(), Box::new(raw.validate(&app.limits.prompts)?));
    let answer =
        app.handles.inference.generate(deadline, request_id, client, request, None, None).await??;
    Ok(ToolResult {
        text: answer.generated.text,
        is_error: false,
        envelope: answer.envelope.summary.id,
    })
}
