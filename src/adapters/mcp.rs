//! A client of the Model Context Protocol (<https://modelcontextprotocol.io>) for tools: JSON-RPC in lines, over
//! the standard input and output of a program that the operator has named.

use std::io::{Error, Result};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bizra_agents::agent::TEXT_BYTES_MAX;
use bizra_backends::upstream::clip;
use bizra_domain::inference::tools::Tool;
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_util::codec::{FramedRead, LinesCodec};

/// Bytes of one message.
const LINE_BYTES_MAX: usize = 4 << 20;

/// Pages of the list of tools.
const PAGES_MAX: usize = 16;

/// Time for a server to start and list its tools.
const START_WAIT: Duration = Duration::from_secs(30);

/// A server, which is started when it is needed and again after it has failed. It gets one call at a time.
#[derive(Debug)]
pub struct McpServer {
    command: Vec<String>,
    session: Mutex<Option<McpSession>>,
    tools: ArcSwapOption<Vec<Tool>>,
}

impl McpServer {
    /// `command` is a program and its arguments.
    pub fn new(command: Vec<String>) -> Self {
        Self { command, session: Mutex::default(), tools: ArcSwapOption::empty() }
    }

    /// Its tools, as it listed them at its last start.
    ///
    /// # Errors
    /// When it does not start.
    pub async fn tools(&self) -> Result<Arc<Vec<Tool>>> {
        if self.tools.load().is_none() {
            let mut kept = self.session.lock().await;
            *kept = Some(self.running(kept.take()).await?);
        }
        Ok(self.tools.load_full().unwrap_or_default())
    }

    /// Calls a tool and gives its text. Dropping the call kills the server, which may hang.
    ///
    /// # Errors
    /// When the server or the tool fails.
    pub async fn call(&self, tool: &str, arguments: &Value) -> Result<String> {
        let mut kept = self.session.lock().await;
        let mut session = self.running(kept.take()).await?;
        let answer =
            session.ask("tools/call", json!({ "name": tool, "arguments": arguments })).await?;
        *kept = Some(session);
        let result = result_of(answer)?;
        let parts = result["content"].as_array().into_iter().flatten();
        let texts: Vec<_> =
            parts.map(|part| part["text"].as_str().unwrap_or("(no text)")).collect();
        match texts.join("\n") {
            text if text.len() > TEXT_BYTES_MAX => Err(Error::other(format!(
                "the tool gave more than {TEXT_BYTES_MAX} bytes; ask for less"
            ))),
            text if result["isError"] == true => Err(Error::other(text)),
            text => Ok(text),
        }
    }

    async fn running(&self, kept: Option<McpSession>) -> Result<McpSession> {
        if let Some(mut session) = kept
            && session.child.try_wait()?.is_none()
        {
            return Ok(session);
        }
        let mut session = McpSession::spawn(&self.command)?;
        self.tools.store(Some(Arc::new(timeout(START_WAIT, session.initialize()).await??)));
        Ok(session)
    }
}

fn result_of(mut answer: Value) -> Result<Value> {
    let result = answer.get_mut("result").map(Value::take);
    result.ok_or_else(|| Error::other(clip(&answer["error"]["message"].to_string())))
}

#[derive(Debug)]
struct McpSession {
    child: Child,
    input: ChildStdin,
    output: FramedRead<ChildStdout, LinesCodec>,
    last_id: u64,
}

impl McpSession {
    fn spawn(command: &[String]) -> Result<Self> {
        let (program, arguments) =
            command.split_first().ok_or_else(|| Error::other("no program"))?;
        // The node's environment may hold its secrets.
        let kept = ["PATH", "HOME", "LANG"].map(|name| Some((name, std::env::var_os(name)?)));
        let mut child = Command::new(program)
            .args(arguments)
            .env_clear()
            .envs(kept.into_iter().flatten())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let (input, output) =
            child.stdin.take().zip(child.stdout.take()).ok_or_else(|| Error::other("no pipes"))?;
        let output = FramedRead::new(output, LinesCodec::new_with_max_length(LINE_BYTES_MAX));
        Ok(Self { child, input, output, last_id: 0 })
    }

    async fn initialize(&mut self) -> Result<Vec<Tool>> {
        let client = json!({ "name": "bizra", "version": env!("CARGO_PKG_VERSION") });
        let hello =
            json!({ "protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": client });
        result_of(self.ask("initialize", hello).await?)?;
        self.send(json!({ "method": "notifications/initialized" })).await?;
        let (mut tools, mut params) = (Vec::new(), json!({}));
        for _ in 0..PAGES_MAX {
            let page = result_of(self.ask("tools/list", params).await?)?;
            tools.extend(page["tools"].as_array().into_iter().flatten().filter_map(|tool| {
                Some(Tool {
                    name: tool["name"].as_str()?.to_owned(),
                    description: tool["description"].as_str().map(str::to_owned),
                    parameters: tool.get("inputSchema")?.clone(),
                })
            }));
            let Some(cursor) = page["nextCursor"].as_str() else { return Ok(tools) };
            params = json!({ "cursor": cursor });
        }
        Err(Error::other(format!("its tools fill more than {PAGES_MAX} pages")))
    }

    async fn send(&mut self, mut message: Value) -> Result<()> {
        message["jsonrpc"] = "2.0".into();
        self.input.write_all(format!("{message}\n").as_bytes()).await
    }

    async fn ask(&mut self, method: &str, params: Value) -> Result<Value> {
        self.last_id += 1;
        self.send(json!({ "id": self.last_id, "method": method, "params": params })).await?;
        while let Some(line) = self.output.next().await {
            let message: Value =
                serde_json::from_str(&line.map_err(Error::other)?).unwrap_or_default();
            match (message.get("id"), message["method"].as_str()) {
                (Some(id), None) if *id == self.last_id => return Ok(message),
                (Some(id), Some("ping")) => self.send(json!({ "id": id, "result": {} })).await?,
                (Some(id), Some(_)) => {
                    let error =
                        json!({ "code": -32601, "message": "this client only calls tools" });
                    self.send(json!({ "id": id, "error": error })).await?;
                }
                _ => {}
            }
        }
        Err(Error::other("the MCP server ended; run its command in a terminal to see why"))
    }
}
