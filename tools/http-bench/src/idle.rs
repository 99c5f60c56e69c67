//! Measures the memory used by an idle WebSocket.

use std::io::{self, Read as _, Write};
use std::net::{SocketAddr, TcpStream};

use crate::server::NodeUnderTest;

/// Maximum memory per socket, in bytes.
const BYTES_MAX: f64 = 32.0 * 1024.0;

/// Number of warm-up sockets, so that one-time allocations are not counted.
const WARMUP_SOCKETS: usize = 200;

/// Opens `count` sockets on a dedicated node whose limits allow them, and prints their memory use.
pub(crate) fn measure(out: &mut impl Write, count: usize) -> io::Result<()> {
    let sockets_max = (count + WARMUP_SOCKETS + 64).to_string();
    let node = NodeUnderTest::start(&[
        ("BIZRA_HTTP__CONNECTIONS_MAX", &sockets_max),
        ("BIZRA_WS__SOCKETS_MAX", &sockets_max),
        ("BIZRA_WS__SOCKETS_PER_CLIENT_MAX", &sockets_max),
        ("BIZRA_WS__IDLE_SECONDS", "3600"),
    ])?;
    let open = |count: usize| -> io::Result<Vec<TcpStream>> {
        (0..count).map(|_| open_websocket(node.address())).collect()
    };
    let warm = open(WARMUP_SOCKETS)?;
    let before = node.resident_bytes()?;
    let sockets = open(count)?;
    let after = node.resident_bytes()?;
    let bytes_per_socket = after.saturating_sub(before) as f64 / count as f64;
    let goal = if bytes_per_socket <= BYTES_MAX { "met" } else { "MISSED" };
    writeln!(
        out,
        "{count} idle WebSockets: {:.1} KiB each; at most {:.0} KiB {goal}",
        bytes_per_socket / 1024.0,
        BYTES_MAX / 1024.0
    )?;
    drop((warm, sockets));
    Ok(())
}

/// Opens a socket and waits for the welcome frame.
fn open_websocket(address: SocketAddr) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address)?;
    write!(
        stream,
        "GET /api/v1/ws HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )?;
    let mut response = Vec::new();
    let mut buffer = [0; 1024];
    while !response.windows(7).any(|it| it == b"welcome") {
        let read = stream.read(&mut buffer)?;
        if read == 0 {
            let response = String::from_utf8_lossy(&response).into_owned();
            return Err(io::Error::other(format!("WebSocket upgrade failed: {response}")));
        }
        response.extend_from_slice(&buffer[..read]);
    }
    Ok(stream)
}
