//! Test fixtures: a local mock model hub with scripted faults, and a store to pull into.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::{ModelName, Sha256};
use bizra_models::download::pull;
use bizra_models::hub::{HubClient, HubTimeouts};
use bizra_models::plan::PullPlan;
use bizra_models::{InstalledModel, ModelStore, ModelStoreError};
use sha2::Digest;
use tempfile::TempDir;

/// The demo model: 2.5 MB, runnable by the engine.
pub(crate) const MODEL: &[u8] = include_bytes!("../../../models/bizra-demo.gguf");

/// Scripted response of the hub to one request.
#[derive(Clone, Debug)]
pub(crate) enum HubReply {
    /// Correct response: the whole file, or the requested range.
    Normal,
    /// Correct response without a `Content-Length`.
    NoLength,
    /// The whole file, ignoring any requested range.
    IgnoreRange,
    /// Correct response, truncated after this many bytes.
    Truncated(usize),
    /// Correct response that stalls after this many bytes until the client disconnects.
    Hang(usize),
    /// One byte at a time, with a pause after each.
    Trickle(Duration),
    /// Correct response with the byte at this file offset changed.
    Corrupt(usize),
    /// The whole file plus extra bytes, without a `Content-Length`.
    Oversized,
    /// This status and these headers, without a body.
    Status(u16, Vec<(&'static str, String)>),
    /// 206 with this `Content-Range` and the whole file.
    Range(&'static str),
    /// The whole file, labelled with this `Content-Encoding`.
    Encoded(&'static str),
}

/// A request received by the hub.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) path: String,
    pub(crate) headers: BTreeMap<String, String>,
}

impl Request {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }
}

#[derive(Debug)]
pub(crate) struct State {
    file: Vec<u8>,
    /// Responses to the next requests; after them the hub responds correctly.
    script: VecDeque<HubReply>,
    requests: Vec<Request>,
}

/// Mock model hub.
#[derive(Clone, Debug)]
pub(crate) struct MockHub {
    pub(crate) address: SocketAddr,
    pub(crate) state: Arc<Mutex<State>>,
}

impl MockHub {
    /// Serves `file` at every path, following `script` first.
    pub(crate) fn serve(file: &[u8], script: impl IntoIterator<Item = HubReply>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let script = script.into_iter().collect();
        let state = State { file: file.to_vec(), script, requests: Vec::new() };
        let state = Arc::new(Mutex::new(state));
        let mock = Self { address, state };
        let server = mock.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (server, stream) = (server.clone(), stream.unwrap());
                // A client disconnect is not a hub failure.
                std::thread::spawn(move || drop(server.handle_connection(&stream)));
            }
        });
        mock
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(crate) fn requests(&self) -> Vec<Request> {
        self.state.lock().unwrap().requests.clone()
    }

    fn handle_connection(&self, mut stream: &TcpStream) -> std::io::Result<()> {
        let request = read_request(stream)?;
        let (reply, file) = {
            let mut state = self.state.lock().unwrap();
            state.requests.push(request.clone());
            (state.script.pop_front().unwrap_or(HubReply::Normal), state.file.clone())
        };
        let range = request.header("range").and_then(|range| {
            range.strip_prefix("bytes=")?.strip_suffix('-')?.parse::<usize>().ok()
        });
        // Ignore the range if `If-Range` names another version.
        let range = range.filter(|_| request.header("if-range").is_none_or(|etag| etag == ETAG));
        let total = file.len();
        let (status, start) = match range {
            Some(start) if start >= total => (416, total),
            Some(start) => (206, start),
            None => (200, 0),
        };
        let mut headers = vec![("etag", ETAG.to_owned())];
        if status == 206 {
            headers.push(("content-range", format!("bytes {start}-{}/{total}", total - 1)));
        }
        let length = ("content-length", (total - start).to_string());
        let mut body = file[start..].to_vec();
        match reply {
            HubReply::Normal => {
                headers.push(length);
                write_head(stream, status, &headers)?;
                stream.write_all(&body)
            }
            HubReply::NoLength => {
                write_head(stream, status, &headers)?;
                stream.write_all(&body)
            }
            HubReply::IgnoreRange => {
                write_head(stream, 200, &[("content-length", total.to_string())])?;
                stream.write_all(&file)
            }
            HubReply::Truncated(bytes) => {
                headers.push(length);
                write_head(stream, status, &headers)?;
                stream.write_all(&body[..bytes])
            }
            HubReply::Hang(bytes) => {
                headers.push(length);
                write_head(stream, status, &headers)?;
                stream.write_all(&body[..bytes])?;
                // Block until the client disconnects.
                std::io::copy(&mut stream, &mut std::io::sink()).map(drop)
            }
            HubReply::Trickle(pause) => {
                headers.push(length);
                write_head(stream, status, &headers)?;
                for byte in body {
                    stream.write_all(&[byte])?;
                    std::thread::sleep(pause);
                }
                Ok(())
            }
            HubReply::Corrupt(offset) => {
                body[offset - start] ^= 1;
                headers.push(length);
                write_head(stream, status, &headers)?;
                stream.write_all(&body)
            }
            HubReply::Oversized => {
                write_head(stream, 200, &[])?;
                stream.write_all(&file)?;
                stream.write_all(&file)
            }
            HubReply::Status(status, mut response_headers) => {
                response_headers.push(("content-length", "0".to_owned()));
                write_head(stream, status, &response_headers)
            }
            HubReply::Range(range) => {
                let response_headers =
                    [("content-range", range.to_owned()), ("content-length", total.to_string())];
                write_head(stream, 206, &response_headers)?;
                stream.write_all(&file)
            }
            HubReply::Encoded(encoding) => {
                let response_headers = [
                    ("content-encoding", encoding.to_owned()),
                    ("content-length", total.to_string()),
                ];
                write_head(stream, 200, &response_headers)?;
                stream.write_all(&file)
            }
        }
    }
}

pub(crate) const ETAG: &str = "\"version-1\"";

fn read_request(stream: &TcpStream) -> std::io::Result<Request> {
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next().unwrap_or_else(|| Ok(String::new()))?;
    let path = first.split(' ').nth(1).unwrap_or_default().to_owned();
    let mut headers = BTreeMap::new();
    for line in lines {
        let line = line?;
        let Some((name, value)) = line.split_once(": ") else { break };
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }
    Ok(Request { path, headers })
}

fn write_head(
    mut stream: &TcpStream,
    status: u16,
    headers: &[(&str, String)],
) -> std::io::Result<()> {
    let mut text = format!("HTTP/1.1 {status} X\r\nconnection: close\r\n");
    for (name, value) in headers {
        text.push_str(&format!("{name}: {value}\r\n"));
    }
    stream.write_all(format!("{text}\r\n").as_bytes())
}

/// A data directory with an empty store.
pub(crate) struct StoreFixture {
    pub(crate) dir: TempDir,
    pub(crate) store: ModelStore,
}

impl StoreFixture {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = ModelStore::new(dir.path(), 0);
        Self { dir, store }
    }

    /// Pulls the model that `mock` serves, with timeouts long enough for a loaded machine. A test that waits for a
    /// timeout uses `pull_with`.
    pub(crate) async fn pull(&self, mock: &MockHub) -> Result<InstalledModel, ModelStoreError> {
        self.pull_with(mock, MODEL, test_timeouts()).await
    }

    pub(crate) async fn pull_with(
        &self,
        mock: &MockHub,
        expected_bytes: &[u8],
        timeouts: HubTimeouts,
    ) -> Result<InstalledModel, ModelStoreError> {
        let hub = HubClient::new(&mock.url(), "hf_token", false, timeouts).unwrap();
        pull(&self.store, &hub, &plan(&self.store, &hub, expected_bytes).await, 1, Arc::new(|_| {}))
            .await
    }

    /// Lists the store's files, relative to its directory.
    pub(crate) fn files(&self) -> Vec<String> {
        let mut files = Vec::new();
        let root = self.dir.path().join("models");
        walk(&root, &root, &mut files);
        files.retain(|file| file != "lock");
        files.sort();
        files
    }
}

fn walk(root: &Path, dir: &Path, files: &mut Vec<String>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            walk(root, &path, files);
        } else {
            files.push(path.strip_prefix(root).unwrap().to_str().unwrap().to_owned());
        }
    }
}

/// Returns settings with a short backoff and long timeouts.
pub(crate) fn test_timeouts() -> HubTimeouts {
    HubTimeouts {
        initial_backoff: Duration::from_millis(1),
        window_bytes_min: 1024,
        ..HubTimeouts::default()
    }
}

pub(crate) fn sha256(bytes: &[u8]) -> Sha256 {
    Sha256::from(<[u8; 32]>::from(sha2::Sha256::digest(bytes)))
}

pub(crate) fn name(text: &str) -> ModelName {
    ModelName::parse(text).unwrap()
}

/// Returns a catalogue that lists `bytes` as `demo`.
pub(crate) fn catalogue_toml(bytes: &[u8]) -> String {
    format!(
        "[[model]]\nname = \"demo\"\nlicence = \"MIT\"\ncontext = 512\ndescription = \"for tests\"\n\
         [[model.file]]\nfrom.hub = {{ repository = \"bizra/demo\", revision = \"main\" }}\n\
         path = \"Demo.Q8_0.gguf\"\n{}",
        file_metadata_toml(bytes),
    )
}

fn file_metadata_toml(bytes: &[u8]) -> String {
    format!(
        "bytes = {}\nsha256 = \"{}\"\nquantization = \"Q8_0\"\nmemory_bytes = {}\n",
        bytes.len(),
        sha256(bytes),
        2 * bytes.len(),
    )
}

pub(crate) fn test_catalogue(bytes: &[u8]) -> ModelCatalogue {
    ModelCatalogue::parse("test", &catalogue_toml(bytes)).unwrap()
}

/// Returns the pull plan for the only entry of [`catalogue_toml`].
pub(crate) async fn plan(store: &ModelStore, hub: &HubClient, bytes: &[u8]) -> PullPlan {
    let catalogue = test_catalogue(bytes);
    PullPlan::resolve(store, hub, &catalogue, &catalogue.entries()[0].name).await.unwrap()
}
