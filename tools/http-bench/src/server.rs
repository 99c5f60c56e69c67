//! Runs the two servers under test as child processes.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::load::Request;

/// Startup timeout, long enough for a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Node process with default settings except for its port and data directory; it logs to a file in that directory.
#[derive(Debug)]
pub(crate) struct NodeUnderTest {
    child: Child,
    address: SocketAddr,
    token: String,
    data_dir: tempfile::TempDir,
}

impl NodeUnderTest {
    pub(crate) fn start(environment: &[(&str, &str)]) -> io::Result<Self> {
        Self::with_config("", environment)
    }

    /// Starts the node with this text as its configuration file.
    pub(crate) fn with_config(config: &str, environment: &[(&str, &str)]) -> io::Result<Self> {
        let data_dir = tempfile::tempdir()?;
        fs::write(data_dir.path().join("node.toml"), config)?;
        let log = data_dir.path().join("log");
        let child = Command::new(sibling_binary("bizra-api")?)
            .args(["--port", "0", "--log-format", "json", "--data-dir"])
            .arg(data_dir.path())
            .env_clear()
            // Nothing listens on this port, so a local Ollama is never used.
            .env("BIZRA_INFERENCE__OLLAMA__URL", "http://127.0.0.1:9")
            .envs(environment.iter().copied())
            .stderr(File::create(&log)?)
            .spawn()?;
        let mut child = ChildKillGuard(Some(child));
        let deadline = Instant::now() + START_TIMEOUT;
        let address = loop {
            if let Some(address) = listen_address_from_log(&fs::read_to_string(&log)?) {
                break address;
            }
            let has_exited = child.0.as_mut().is_some_and(|it| !matches!(it.try_wait(), Ok(None)));
            if has_exited || Instant::now() > deadline {
                return Err(io::Error::other(format!(
                    "the node did not start:\n{}",
                    fs::read_to_string(&log)?
                )));
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        let token = fs::read_to_string(data_dir.path().join("api-token"))?.trim().to_owned();
        let child = child.0.take().ok_or_else(|| io::Error::other("the node is gone"))?;
        Ok(Self { child, address, token, data_dir })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn token(&self) -> &str {
        &self.token
    }

    /// Sends `request` and returns the response body.
    pub(crate) fn send(&self, request: &Request) -> io::Result<Value> {
        let body = request.body.as_deref().unwrap_or_default();
        let mut head = format!(
            "{} {} HTTP/1.1\r\nhost: {}\r\nconnection: close\r\ncontent-length: {}\r\n",
            request.method,
            request.path,
            self.address,
            body.len()
        );
        if let Some(token) = &request.token {
            head += &format!("authorization: Bearer {token}\r\n");
        }
        let mut stream = TcpStream::connect(self.address)?;
        write!(stream, "{head}content-type: application/json\r\n\r\n{body}")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        serde_json::from_str(body).map_err(|_| io::Error::other(response.clone()))
    }

    /// Resident memory, in bytes.
    pub(crate) fn resident_bytes(&self) -> io::Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        kib.map(|kib| kib * 1024).ok_or_else(|| io::Error::other("no VmRSS"))
    }

    fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }
}

impl Drop for NodeUnderTest {
    fn drop(&mut self) {
        kill_and_wait(&mut self.child);
    }
}

/// A server run by this binary in a child process, killed on drop.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    child: Child,
    address: SocketAddr,
}

impl ServerProcess {
    /// Starts the baseline server with the same responses as the node.
    pub(crate) fn bare(node: &NodeUnderTest) -> io::Result<Self> {
        let health = node.data_dir().join("health.json");
        fs::write(&health, node.send(&Request::get("/api/v1/health"))?.to_string())?;
        Self::start(["serve".as_ref(), health.as_os_str()])
    }

    /// Runs this binary with these arguments and reads the address that it listens on.
    pub(crate) fn start<'a>(arguments: impl IntoIterator<Item = &'a OsStr>) -> io::Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()?;
        let mut line = String::new();
        let read = child.stdout.take().map(|out| BufReader::new(out).read_line(&mut line));
        let mut child = ChildKillGuard(Some(child));
        read.transpose()?;
        let address = line.trim().parse();
        let address = address.map_err(|_| io::Error::other("the helper server did not start"))?;
        let child = child.0.take().ok_or_else(|| io::Error::other("the helper server is gone"))?;
        Ok(Self { child, address })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    pub(crate) fn kill(&mut self) {
        kill_and_wait(&mut self.child);
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Guard that kills a child process on drop, unless the child was taken out.
struct ChildKillGuard(Option<Child>);

impl Drop for ChildKillGuard {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            kill_and_wait(child);
        }
    }
}

fn kill_and_wait(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

/// Returns the path of a binary that cargo built next to this one.
fn sibling_binary(name: &str) -> io::Result<PathBuf> {
    let path = std::env::current_exe()?.with_file_name(name);
    let hint = "is not built; run cargo xtask bench-http";
    if path.exists() {
        Ok(path)
    } else {
        Err(io::Error::other(format!("{} {hint}", path.display())))
    }
}

fn listen_address_from_log(log: &str) -> Option<SocketAddr> {
    log.lines().find_map(|line| {
        let entry: Value = serde_json::from_str(line).ok()?;
        entry["fields"]["address"].as_str()?.parse().ok()
    })
}
