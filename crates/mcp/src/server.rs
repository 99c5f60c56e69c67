//! Serves tools over Streamable HTTP without sessions, so that each request is one POST.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::header::{ACCEPT, CONTENT_TYPE, HOST};
use axum::http::{HeaderMap, Request, StatusCode};
use axum::response::{IntoResponse, Response};
use bizra_domain::inference::tools::Tool;
use futures_util::future::BoxFuture;
use rmcp::model::{
    self, CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, CustomRequest,
    CustomResult, ErrorCode, Implementation, JsonRpcError, ListToolsResult, PaginatedRequestParams,
    ProtocolVersion, ServerCapabilities, ServerConfig,
};
pub use rmcp::model::{JsonObject, JsonRpcVersion2_0, RequestId};
use rmcp::service::RequestContext;
use rmcp::transport::streamable_http_server::session::never::NeverSessionManager;
use rmcp::transport::{StreamableHttpServerConfig, StreamableHttpService};
use rmcp::{ErrorData, RoleServer, ServerHandler, object};
use serde::Deserialize;
use serde_json::Value;

/// The tools that one request may use.
pub trait ToolProvider: Send + Sync {
    /// Lists the tools, or returns the reason why it cannot.
    fn list(&self) -> BoxFuture<'_, Result<Vec<Tool>, String>>;

    /// Calls a tool with a JSON object. Returns `None` if there is no such tool.
    fn call(&self, name: String, arguments: Value) -> BoxFuture<'_, Option<ToolOutput>>;
}

/// The result of a tool call.
#[derive(Debug)]
pub struct ToolOutput {
    /// The output, or the reason for the failure.
    pub text: String,
    /// Whether the call failed.
    pub is_error: bool,
    /// Id of the envelope that records the call.
    pub envelope: Option<String>,
}

/// Answers the JSON-RPC `message` with this `id`. The caller must have checked the host, the content type and the size.
///
/// # Errors
/// If a header cannot be passed on.
pub fn respond(
    tools: Arc<dyn ToolProvider>,
    headers: &HeaderMap,
    id: Option<RequestId>,
    message: Value,
) -> BoxFuture<'_, Result<Response, String>> {
    Box::pin(async move {
        // rmcp rejects an unknown version in plain text, unless the body states it too.
        let version = headers.get("mcp-protocol-version").and_then(|it| it.to_str().ok());
        let version = version.and_then(|it| ProtocolVersion::deserialize(Value::from(it)).ok());
        if let Some(version) = version.filter(|it| !ProtocolVersion::KNOWN_VERSIONS.contains(it)) {
            let error =
                ErrorData::unsupported_protocol_version(version, ProtocolVersion::KNOWN_VERSIONS);
            return Ok(
                (StatusCode::BAD_REQUEST, Json(JsonRpcError::new(id, error))).into_response()
            );
        }
        // rmcp would repeat the caller's checks and require an `Accept` header, which would exclude curl and WebSocket
        // calls.
        let mut request = Request::post("/")
            .header(HOST, "localhost")
            .header(CONTENT_TYPE, "application/json")
            .header(ACCEPT, "application/json, text/event-stream");
        for (name, value) in headers.iter().filter(|(name, _)| name.as_str().starts_with("mcp-")) {
            request = request.header(name, value);
        }
        let request =
            request.body(Body::from(message.to_string())).map_err(|error| error.to_string())?;
        let config = StreamableHttpServerConfig::default()
            .with_legacy_session_mode(false)
            .with_json_response(true)
            .with_max_request_body_bytes(usize::MAX);
        let sessions = Arc::new(NeverSessionManager::default());
        let service =
            StreamableHttpService::new(move || Ok(Handler(Arc::clone(&tools))), sessions, config);
        Ok(Box::pin(service.handle(request)).await.map(Body::new))
    })
}

struct Handler(Arc<dyn ToolProvider>);

impl ServerHandler for Handler {
    fn get_info(&self) -> ServerConfig {
        ServerConfig::new(ServerCapabilities::builder().enable_tools().build())
            .with_server_info(Implementation::new("bizra", env!("CARGO_PKG_VERSION")))
    }

    async fn list_tools(
        &self,
        _page: Option<PaginatedRequestParams>,
        context: RequestContext<RoleServer>,
    ) -> Result<ListToolsResult, ErrorData> {
        let tools = run_until_disconnected(&context, self.0.list()).await?;
        let tools = tools
            .map_err(|reason| ErrorData::internal_error(reason, None))?
            .into_iter()
            .map(|tool| {
                let schema = tool.parameters.as_object().cloned().unwrap_or_default();
                model::Tool::new(tool.name, tool.description.unwrap_or_default(), schema)
            });
        Ok(ListToolsResult::with_all_items(tools.collect()))
    }

    async fn call_tool(
        &self,
        params: CallToolRequestParams,
        context: RequestContext<RoleServer>,
    ) -> Result<CallToolResponse, ErrorData> {
        let call =
            self.0.call(params.name.into_owned(), params.arguments.unwrap_or_default().into());
        let output = run_until_disconnected(&context, call).await?;
        let ToolOutput { text, is_error, envelope } =
            output.ok_or_else(|| ErrorData::invalid_params("no such tool", None))?;
        let result = if is_error { CallToolResult::error } else { CallToolResult::success };
        let meta = envelope.map(|it| object!({ "bizra/envelope": it }).into());
        Ok(result(vec![ContentBlock::text(text)]).with_meta(meta).into())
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

/// Runs `work` until the client disconnects. rmcp calls a handler in a task of its own, which would outlive the request.
async fn run_until_disconnected<T>(
    context: &RequestContext<RoleServer>,
    work: BoxFuture<'_, T>,
) -> Result<T, ErrorData> {
    context
        .ct
        .run_until_cancelled(work)
        .await
        .ok_or_else(|| ErrorData::internal_error("the request was cancelled", None))
}
