//! Clients that measure the time to the first token, which wrk cannot.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::mock::MODEL;

/// Request timeout; a request that takes longer counts as failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Address and bearer token of a gateway.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) address: SocketAddr,
    pub(crate) token: String,
}

/// Measurements of one request.
#[derive(Clone, Debug)]
pub(crate) struct RequestSample {
    pub(crate) started_at: Instant,
    /// Time to the first token.
    pub(crate) first_token: Duration,
    /// Time to the last byte.
    pub(crate) latency: Duration,
    /// Failure reason, unless the response was complete with status 200.
    pub(crate) failure: Option<String>,
}

/// Runs `connections` closed-loop clients for `duration`: each sends its next request as soon as it has a response.
pub(crate) async fn run_clients(
    target: &Target,
    connections: usize,
    duration: Duration,
    is_streaming: bool,
) -> io::Result<Vec<RequestSample>> {
    let deadline = Instant::now() + duration;
    let clients: Vec<_> = (0..connections)
        .map(|_| tokio::spawn(run_client(target.clone(), deadline, is_streaming)))
        .collect();
    let mut samples = Vec::new();
    for client in clients {
        samples.extend(client.await.map_err(io::Error::other)?);
    }
    Ok(samples)
}

async fn run_client(target: Target, deadline: Instant, is_streaming: bool) -> Vec<RequestSample> {
    let message = json!([{ "role": "user", "content": "Say some words." }]);
    let body = json!({ "model": MODEL, "messages": message, "stream": is_streaming }).to_string();
    let request = format!(
        "POST /v1/chat/completions HTTP/1.1\r\nhost: {}\r\nauthorization: Bearer {}\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        target.address,
        target.token,
        body.len()
    );
    let mut samples = Vec::new();
    let mut connection = None;
    while Instant::now() < deadline {
        let started_at = Instant::now();
        let response =
            send_request(&mut connection, target.address, request.as_bytes(), started_at);
        let result = match tokio::time::timeout(REQUEST_TIMEOUT, response).await {
            Ok(result) => result.unwrap_or_else(|error| Err(error.to_string())),
            Err(_) => Err(format!("timed out after {} s", REQUEST_TIMEOUT.as_secs())),
        };
        let failure = result.as_ref().err().cloned();
        let first_token = result.unwrap_or_else(|_| started_at.elapsed());
        samples.push(RequestSample {
            started_at,
            first_token,
            latency: started_at.elapsed(),
            failure,
        });
        if samples.last().is_some_and(|sample| sample.failure.is_some()) {
            connection = None;
            // Back off after a rejection.
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    samples
}

/// Sends one request, reusing the connection if there is one. Returns the time to the first token, or the error
/// response.
async fn send_request(
    connection: &mut Option<TcpStream>,
    address: SocketAddr,
    request: &[u8],
    started_at: Instant,
) -> io::Result<Result<Duration, String>> {
    let stream = match connection {
        Some(stream) => stream,
        None => {
            let stream = TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            connection.insert(stream)
        }
    };
    stream.write_all(request).await?;
    let (mut response, mut first_token) = (Vec::with_capacity(16 * 1024), None);
    loop {
        if stream.read_buf(&mut response).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first_token.is_none() && contains(&response, b"some words") {
            first_token = Some(started_at.elapsed());
        }
        if is_complete(&response) {
            break;
        }
    }
    let is_ok = response.starts_with(b"HTTP/1.1 200");
    Ok(first_token.filter(|_| is_ok).ok_or_else(|| String::from_utf8_lossy(&response).into_owned()))
}

fn contains(bytes: &[u8], needle: &[u8]) -> bool {
    bytes.windows(needle.len()).any(|it| it == needle)
}

/// Returns whether the response is complete, by its content length or its last chunk.
fn is_complete(response: &[u8]) -> bool {
    let Some(end) = response.windows(4).position(|it| it == b"\r\n\r\n") else { return false };
    let head = String::from_utf8_lossy(&response[..end]).to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length:"));
    match length.and_then(|length| length.trim().parse::<usize>().ok()) {
        Some(length) => response.len() >= end + 4 + length,
        None => response.ends_with(b"\r\n0\r\n\r\n"),
    }
}
