//! A client for the tools of an MCP server, over stdio or Streamable HTTP.

use std::io::{Error, ErrorKind, Result};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bizra_agents::agent::TEXT_BYTES_MAX;
use bizra_backends::upstream::{ConnectOptions, build_tls_config, sanitize_message};
use bizra_config::secrets::register_secret;
use bizra_config::{API_KEY_BYTES_MAX, McpServerConfig};
use bizra_domain::inference::tools::Tool;
use bizra_os::private_file;
use futures_util::future::BoxFuture;
use rmcp::model::{
    CallToolRequestParams, ClientConfig, ErrorCode, Implementation, ProtocolVersion,
};
use rmcp::service::{ClientInitializeError, RunningService};
use rmcp::transport::StreamableHttpClientTransport;
use rmcp::transport::streamable_http_client::StreamableHttpClientTransportConfig;
use rmcp::{ClientLifecycleMode, ClientServiceExt, RoleClient, ServiceError};
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::sync::Mutex;
use tokio::time::timeout;

/// Maximum number of pages fetched from an MCP server's paginated tool list.
const PAGES_MAX: usize = 16;

/// Timeout for an MCP server to start and list its tools.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Client for one MCP server. Connects lazily, reconnects after a failure, and sends one call at a time.
#[derive(Debug)]
pub struct McpServer {
    config: McpServerConfig,
    session: Mutex<Option<McpSession>>,
    tools: ArcSwapOption<Vec<Tool>>,
}

#[derive(Debug)]
struct McpSession {
    client: RunningService<RoleClient, ClientConfig>,
    /// Server process, if the stdio transport is used; killed on drop.
    _child: Option<Child>,
}

impl McpServer {
    /// Creates the client without connecting.
    pub fn new(config: McpServerConfig) -> Self {
        Self { config, session: Mutex::default(), tools: ArcSwapOption::empty() }
    }

    /// Returns the tools that the server listed on the last connection, connecting first if no list is cached.
    ///
    /// # Errors
    /// When the server fails to start or is unreachable.
    pub fn tools(&self) -> BoxFuture<'_, Result<Arc<Vec<Tool>>>> {
        Box::pin(async {
            if self.tools.load().is_none() {
                let mut cached_session = self.session.lock().await;
                *cached_session = Some(self.reuse_or_connect(cached_session.take()).await?);
            }
            Ok(self.tools.load_full().unwrap_or_default())
        })
    }

    /// Calls a tool and returns its result as text. Dropping the future ends the session and kills the possibly hung
    /// server.
    ///
    /// # Errors
    /// When the server or the tool fails.
    pub fn call<'c>(
        &'c self,
        tool: &'c str,
        arguments: &'c Value,
    ) -> BoxFuture<'c, Result<String>> {
        Box::pin(async {
            let mut cached_session = self.session.lock().await;
            let session = self.reuse_or_connect(cached_session.take()).await?;
            let mut call = CallToolRequestParams::new(tool.to_owned());
            call.arguments = arguments.as_object().cloned();
            let result = Box::pin(session.client.call_tool(call)).await;
            if matches!(result, Ok(_) | Err(ServiceError::McpError(_))) {
                *cached_session = Some(session);
            }
            let result = serde_json::to_value(result.map_err(to_io_error)?)?;
            match tool_result_text(&result) {
                text if text.len() > TEXT_BYTES_MAX => Err(Error::other(format!(
                    "tool output exceeds {TEXT_BYTES_MAX} bytes; request less data"
                ))),
                text if result["isError"] == true => Err(Error::other(text)),
                text => Ok(text),
            }
        })
    }

    async fn reuse_or_connect(&self, cached_session: Option<McpSession>) -> Result<McpSession> {
        if let Some(session) = cached_session.filter(|it| !it.client.is_transport_closed()) {
            return Ok(session);
        }
        let preferred_versions = vec![ProtocolVersion::LATEST];
        let auto = ClientLifecycleMode::Auto {
            preferred_versions: preferred_versions.clone(),
            legacy_version: Some(ProtocolVersion::LATEST_WITH_INITIALIZE),
        };
        match self.connect_and_list_tools(auto).await {
            // After 10 s, `Auto` falls back to the legacy handshake. A server that was only slow to start rejects that,
            // because it has read the newer handshake first.
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                self.connect_and_list_tools(ClientLifecycleMode::Discover { preferred_versions })
                    .await
            }
            result => result,
        }
    }

    async fn connect_and_list_tools(&self, lifecycle: ClientLifecycleMode) -> Result<McpSession> {
        let start = async {
            let session = McpSession::connect(&self.config, lifecycle).await?;
            let listing = session
                .client
                .list_all_tools_with_max_pages(PAGES_MAX)
                .await
                .map_err(to_io_error)?;
            let tools = listing.items.into_iter().map(|tool| Tool {
                name: tool.name.into_owned(),
                description: tool.description.map(String::from),
                parameters: Value::Object(Arc::unwrap_or_clone(tool.input_schema)),
                is_strict: false,
            });
            self.tools.store(Some(Arc::new(tools.collect())));
            Ok(session)
        };
        timeout(START_TIMEOUT, Box::pin(start)).await?
    }
}

impl McpSession {
    async fn connect(config: &McpServerConfig, lifecycle: ClientLifecycleMode) -> Result<Self> {
        let info = ClientConfig::new(
            Default::default(),
            Implementation::new("bizra", env!("CARGO_PKG_VERSION")),
        );
        let (client, child) = match config {
            McpServerConfig::Command(command) => {
                let mut child = spawn_server_process(command)?;
                let pipes = child.stdout.take().zip(child.stdin.take()).ok_or_else(|| {
                    Error::other("failed to open stdin and stdout of the MCP server process")
                })?;
                (info.serve_with_lifecycle(pipes, lifecycle).await, Some(child))
            }
            McpServerConfig::Http { url, api_key_file } => (
                info.serve_with_lifecycle(http_transport(url, api_key_file.as_deref())?, lifecycle)
                    .await,
                None,
            ),
        };
        let client = client.map_err(|error| {
            // The SDK's error messages start with its type names.
            let causes =
                std::iter::successors(Some(&error as &dyn std::error::Error), |it| it.source());
            let cause = causes.last().map(ToString::to_string).unwrap_or_default();
            let cause = cause.rsplit_once("] error: ").map_or(&*cause, |(_, cause)| cause);
            let kind = match error {
                ClientInitializeError::JsonRpcError(it)
                    if it.code == ErrorCode::UNSUPPORTED_PROTOCOL_VERSION =>
                {
                    ErrorKind::Unsupported
                }
                _ => ErrorKind::Other,
            };
            Error::new(
                kind,
                format!("failed to connect to the MCP server: {}", sanitize_message(cause)),
            )
        })?;
        Ok(Self { client, _child: child })
    }
}

fn spawn_server_process(command: &[String]) -> Result<Child> {
    let (program, arguments) =
        command.split_first().ok_or_else(|| Error::other("empty command"))?;
    // The node's environment may hold its secrets.
    let inherited_env = ["PATH", "HOME", "LANG"].map(|name| Some((name, std::env::var_os(name)?)));
    Command::new(program)
        .args(arguments)
        .env_clear()
        .envs(inherited_env.into_iter().flatten())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
}

fn http_transport(
    url: &str,
    api_key_file: Option<&Path>,
) -> Result<StreamableHttpClientTransport<reqwest_mcp::Client>> {
    let mut config = StreamableHttpClientTransportConfig::with_uri(url);
    if let Some(path) = api_key_file {
        let key = private_file::read(path, API_KEY_BYTES_MAX + 2).map_err(Error::other)?;
        let key = String::from_utf8_lossy(&key);
        register_secret(&key);
        config = config.auth_header(key.trim());
    }
    // Hosted servers take their token in any of these parts, and the SDK's errors quote the URL.
    if let Ok(url) = reqwest_mcp::Url::parse(url) {
        for part in [url.username(), url.password().unwrap_or_default(), url.path()] {
            register_secret(part);
        }
        url.query_pairs().for_each(|(_, value)| register_secret(&value));
    }
    // No redirects or proxies: only the configured address may receive the tool arguments and the API key.
    let client = reqwest_mcp::Client::builder()
        .use_preconfigured_tls(build_tls_config(&ConnectOptions::default()).map_err(Error::other)?)
        .redirect(reqwest_mcp::redirect::Policy::none())
        .no_proxy();
    Ok(StreamableHttpClientTransport::with_client(client.build().map_err(Error::other)?, config))
}

fn to_io_error(error: ServiceError) -> Error {
    match error {
        ServiceError::TransportClosed => {
            Error::other("the MCP server exited; run it in a terminal to see why")
        }
        error => Error::other(sanitize_message(&error.to_string())),
    }
}

/// Converts a tool result to text for a model: text and embedded text verbatim, links by URI, a placeholder for other
/// content, and the structured content if there is no text.
fn tool_result_text(result: &Value) -> String {
    let parts = || result["content"].as_array().into_iter().flatten();
    let part_to_text = |part: &Value| {
        let inner = part.get("resource").unwrap_or(part);
        let field = |key: &str| inner[key].as_str();
        match (field("text"), field("uri")) {
            (Some(text), None) => text.to_owned(),
            (Some(text), Some(uri)) => format!("[{uri}]\n{text}"),
            (None, Some(uri)) if part["type"] == "resource_link" => {
                [field("name"), Some(uri), field("description")]
                    .into_iter()
                    .flatten()
                    .collect::<Vec<_>>()
                    .join(" ")
            }
            (None, uri) => format!(
                "[{} left out: it is not text]",
                uri.or(field("mimeType")).unwrap_or("content")
            ),
        }
    };
    // Use structured content only if there is no text, because the specification asks servers to duplicate it as text.
    let structured =
        result.get("structuredContent").filter(|_| parts().all(|part| part["type"] != "text"));
    parts().map(part_to_text).chain(structured.map(Value::to_string)).collect::<Vec<_>>().join("\n")
}
