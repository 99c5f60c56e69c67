//! Model Context Protocol server (<https://modelcontextprotocol.io>). rmcp serves the tools over Streamable HTTP without
//! sessions, so each request is one POST that passes the node's usual checks.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use bizra_api::schema::AnyJson;
use bizra_domain::inference::request::RawInferenceRequest;
use hyper::header::{ACCEPT, CONTENT_TYPE, HOST};
use hyper::{HeaderMap, Request, StatusCode};
use rmcp::model::{
    CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, CustomRequest,
    CustomResult, ErrorCode, Implementation, JsonObject, JsonRpcError, JsonRpcVersion2_0,
    ListToolsResult, PaginatedRequestParams, ProtocolVersion, RequestId, ServerCapabilities,
    ServerConfig, Tool,
};
use rmcp::service::RequestContext;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::{StreamableHttpServerConfig, StreamableHttpService};
use rmcp::{ErrorData, RoleServer, ServerHandler, object};
use serde::{Deserialize, Serialize};
use serde_json::Value;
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
    // rmcp rejects an unknown version in plain text, unless the body states it too.
    let version = headers.get("mcp-protocol-version").and_then(|it| it.to_str().ok());
    let version = version.and_then(|it| ProtocolVersion::deserialize(Value::from(it)).ok());
    if let Some(version) = version.filter(|it| !ProtocolVersion::KNOWN_VERSIONS.contains(it)) {
        let error =
            ErrorData::unsupported_protocol_version(version, ProtocolVersion::KNOWN_VERSIONS);
        let error = Json(JsonRpcError::new(message.id, error));
        return Ok((StatusCode::BAD_REQUEST, Extension(PreserveErrorBody), error).into_response());
    }
    // The node has checked the host, the content type and the body's size. rmcp would check them again and require an
    // `Accept` header, which would exclude curl and WebSocket calls.
    let mut request = Request::post("/")
        .header(HOST, "localhost")
        .header(CONTENT_TYPE, "application/json")
        .header(ACCEPT, "application/json, text/event-stream");
    for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("mcp-")) {
        request = request.header(name, value);
    }
    let body = Json(message).into_response().into_body();
    let request = request.body(body).map_err(|error| ApiError::internal(error.to_string()))?;
    let config = StreamableHttpServerConfig::default()
        .with_legacy_session_mode(false)
        .with_json_response(true)
        .with_max_request_body_bytes(usize::MAX);
    let handler = Arc::new(McpHandler(generation));
    let sessions = Arc::new(NeverSessionManager::default());
    let service = StreamableHttpService::new(move || Ok(Arc::clone(&handler)), sessions, config);
    let response = Box::pin(service.handle(request)).await;
    Ok((Extension(PreserveErrorBody), response.map(Body::new)).into_response())
}

/// MCP methods for one HTTP request, with its client and deadline.
struct McpHandler(GenerationRequestContext);

impl ServerHandler for McpHandler {
    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().build())
            .with_server_info(Implementation::new("bizra", env!("CARGO_PKG_VERSION")))
    }

    async fn list_tools(
        &self,
        _page: Option<PaginatedRequestParams>,
        context: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let tools = run_for_request(&context, list_tools(&self.0)).await.map_err(|error| {
            ErrorData::internal_error(error.message_and_extra_body_fields().0.to_owned(), None)
        })?;
        Ok(ListToolsResult::with_all_items(tools))
    }

    async fn call_tool(
        &self,
        params: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let result = match run_for_request(&context, call_tool(&self.0, params)).await {
            Ok(ToolResult { text, is_error, envelope }) => {
                let result = if is_error { CallToolResult::error } else { CallToolResult::success };
                let meta = object!({ "bizra/envelope": envelope.to_string() });
                result(vec![ContentBlock::text(text)]).with_meta(Some(meta.into()))
            }
            Err(error) if error.code() == "AGENT_NOT_FOUND" => {
                return Err(ErrorData::invalid_params("no such tool", None));
            }
            // Returned as a tool result, so that the model sees the reason.
            Err(error) => CallToolResult::error(vec![ContentBlock::text(
                error.message_and_extra_body_fields().0,
            )]),
        };
        Ok(result.into())
    }

    /// Answers an unknown method, and a known one whose parameters rmcp could not parse.
    async fn on_custom_request(
        &self,
        request: CustomRequest,
        _context: RequestContext<RoleServer>,
    ) -> Result<CustomResult, ErrorData> {
        let message = "method not found; this server supports only tools";
        Err(match request.method.as_str() {
            "initialize" => ErrorData::invalid_params(
                "initialize needs protocolVersion, capabilities and clientInfo",
                None,
            ),
            _ => ErrorData::new(ErrorCode::METHOD_NOT_FOUND, message, None),
        })
    }
}

/// Runs `work` as part of its HTTP request. rmcp calls handlers in a task of their own, which would otherwise go on after
/// the client has disconnected, and whose calls would be missing from the supervision tree.
async fn run_for_request<T>(
    context: &RequestContext<RoleServer>,
    work: impl Future<Output = Result<T, ApiError>>,
) -> Result<T, ApiError> {
    let work = CALLER.clone().run_as_caller(work);
    context.ct.run_until_cancelled(work).await.unwrap_or_else(|| Err(ApiError::timeout()))
}

/// The arguments of the tool `generate`.
#[derive(Debug, Deserialize)]
struct GenerateToolArguments {
    prompt: String,
    model: Option<String>,
    max_tokens: Option<i64>,
}

async fn list_tools(generation: &GenerationRequestContext) -> Result<Vec<Tool>, ApiError> {
    let properties = object!({
        "prompt": { "type": "string" }, "model": { "type": "string" }, "max_tokens": { "type": "integer" },
    });
    let generate = Tool::new(
        "generate",
        "Has a model of this node answer a prompt. The node signs the answer.",
        object!({ "type": "object", "properties": properties, "required": ["prompt"] }),
    );
    let agent_tools = generation.app.handles.agents.tools(generation.deadline, None).await?;
    let agent_tools = agent_tools.into_iter().map(|tool| {
        let schema = tool.parameters.as_object().cloned().unwrap_or_default();
        Tool::new(tool.name, tool.description.unwrap_or_default(), schema)
    });
    Ok([generate].into_iter().chain(agent_tools).collect())
}

async fn call_tool(
    generation: &GenerationRequestContext,
    params: CallToolRequestParams,
) -> Result<ToolResult, ApiError> {
    let GenerationRequestContext {
        ref app, deadline, client, ref request_id, never_external, ..
    } = *generation;
    let name = params.name.into_owned();
    let arguments = Value::Object(params.arguments.unwrap_or_default());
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
