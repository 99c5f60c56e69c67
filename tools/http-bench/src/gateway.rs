//! Measures the node's overhead as a gateway compared with calling the model server directly, and failover when one of
//! two such servers dies.

use std::ffi::OsStr;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::client::{RequestSample, Target, run_clients};
use crate::mock::MODEL;
use crate::server::{NodeUnderTest, ServerProcess};
use crate::table::median_of;

/// Connection count of each row.
const CONNECTIONS: [usize; 3] = [1, 64, 256];

/// Mock time to first token; the next constant is the delay between chunks. They model a small model on a good GPU, so
/// that a row measures overhead and not CPU saturation of two cores.
const FIRST_CHUNK_DELAY: Duration = Duration::from_millis(40);
const CHUNK_INTERVAL: Duration = Duration::from_millis(5);

/// Number of clients during the failover test.
const FAILOVER_CLIENTS: usize = 32;

/// Starts a mock model server in a child process.
fn start_mock() -> io::Result<ServerProcess> {
    let delays_ms = [FIRST_CHUNK_DELAY, CHUNK_INTERVAL].map(|it| it.as_millis().to_string());
    ServerProcess::start(["mock", &delays_ms[0], &delays_ms[1]].map(OsStr::new))
}

/// Starts a node in front of these servers, with no effective limit on requests to them.
fn start_node(servers: &[&ServerProcess]) -> io::Result<NodeUnderTest> {
    let mut config = String::from("[inference.queue]\nwaiting_max = 1024\n");
    for (index, server) in servers.iter().enumerate() {
        config += &format!(
            "[[inference.openai]]\nname = \"mock{index}\"\nurl = \"http://{}/v1\"\n\
             parallel = 512\nprobe_seconds = 1\n",
            server.address()
        );
    }
    let node = NodeUnderTest::with_config(
        &config,
        &[
            ("BIZRA_HTTP__REQUESTS_MAX", "1024"),
            ("BIZRA_HTTP__CONNECTIONS_MAX", "2048"),
            ("BIZRA_HTTP__CONNECTIONS_PER_CLIENT_MAX", "1024"),
        ],
    )?;
    let deadline = Instant::now() + Duration::from_secs(20);
    loop {
        let models = node.send(&crate::load::Request::get("/v1/models"))?;
        if models["data"].as_array().is_some_and(|all| all.iter().any(|it| it["id"] == MODEL)) {
            return Ok(node);
        }
        if Instant::now() > deadline {
            return Err(io::Error::other(format!(
                "the node does not see the model server: {models}"
            )));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Prints all rows. `other` is an optional third-party gateway in front of the same kind of server.
pub(crate) fn measure(
    out: &mut impl Write,
    duration: Duration,
    rounds: usize,
    other: Option<SocketAddr>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let mock = start_mock()?;
    let node = start_node(&[&mock])?;
    let token = node.token().to_owned();
    let mut targets = vec![
        ("direct", Target { address: mock.address(), token: "none".to_owned() }),
        ("node", Target { address: node.address(), token: token.clone() }),
    ];
    targets.extend(other.map(|address| ("other", Target { address, token })));
    writeln!(
        out,
        "\n/v1/chat/completions in front of a server that takes {} ms to the first of 8 chunks and {} ms \
         to the last; ms, medians of {rounds}; added latency is relative to direct\n\
         answer        connections  gateway      req/s      p50      p99   added p50   added p99  failed",
        FIRST_CHUNK_DELAY.as_millis(),
        (FIRST_CHUNK_DELAY + CHUNK_INTERVAL * 7).as_millis()
    )?;
    for is_streaming in [false, true] {
        for connections in CONNECTIONS {
            let mut rows: Vec<Vec<GatewayStats>> = vec![Vec::new(); targets.len()];
            for _ in 0..rounds {
                for (rows, (_, target)) in rows.iter_mut().zip(&targets) {
                    let samples = runtime.block_on(run_clients(
                        target,
                        connections,
                        duration,
                        is_streaming,
                    ))?;
                    rows.push(GatewayStats::from_samples(&samples, duration, is_streaming));
                }
            }
            let rows: Vec<GatewayStats> =
                rows.iter().map(|rows| GatewayStats::median(rows)).collect();
            if let Some(failure) = &rows.iter().find_map(|row| row.failure.as_ref()) {
                writeln!(out, "request failed: {}", failure.trim())?;
            }
            for (row, (name, _)) in rows.iter().zip(&targets) {
                let metric = if is_streaming { "first token" } else { "whole" };
                write!(out, "{metric:<13} {connections:>11}  {name:<8} {row}")?;
                let (p50, p99) = (row.p50 - rows[0].p50, row.p99 - rows[0].p99);
                writeln!(out, "   {p50:>9.3}   {p99:>9.3} {:>7}", row.failed)?;
            }
        }
    }
    drop((node, mock));
    measure_peak_throughput(out, &runtime, duration, rounds)?;
    measure_failover(out, &runtime, rounds)
}

/// Measures peak throughput against a server with no delay. With a 75 ms server, 256 connections are capped at 3,413
/// requests per second whatever the node does.
fn measure_peak_throughput(
    out: &mut impl Write,
    runtime: &tokio::runtime::Runtime,
    duration: Duration,
    rounds: usize,
) -> io::Result<()> {
    let mock = ServerProcess::start(["mock", "0", "0"].map(OsStr::new))?;
    let node = start_node(&[&mock])?;
    let target = Target { address: node.address(), token: node.token().to_owned() };
    let round = |_| {
        Ok(GatewayStats::from_samples(
            &runtime.block_on(run_clients(&target, 256, duration, false))?,
            duration,
            false,
        ))
    };
    let GatewayStats { rate, failed, .. } =
        GatewayStats::median(&(0..rounds).map(round).collect::<io::Result<Vec<_>>>()?);
    writeln!(
        out,
        "\nin front of a server with no delay, 256 connections: {rate:.0} requests per second, {failed} failed"
    )
}

#[derive(Clone)]
struct GatewayStats {
    rate: f64,
    p50: f64,
    p99: f64,
    failed: usize,
    /// Error of one of the failed requests.
    failure: Option<String>,
}

impl GatewayStats {
    fn from_samples(samples: &[RequestSample], duration: Duration, is_streaming: bool) -> Self {
        let succeeded = samples.iter().filter(|it| it.failure.is_none());
        let mut latencies_ms: Vec<f64> = succeeded
            .map(|it| if is_streaming { it.first_token } else { it.latency }.as_secs_f64() * 1e3)
            .collect();
        latencies_ms.sort_unstable_by(f64::total_cmp);
        Self {
            rate: latencies_ms.len() as f64 / duration.as_secs_f64(),
            p50: quantile(&latencies_ms, 0.5),
            p99: quantile(&latencies_ms, 0.99),
            failed: samples.len() - latencies_ms.len(),
            failure: samples.iter().find_map(|it| it.failure.clone()),
        }
    }

    fn median(rows: &[Self]) -> Self {
        Self {
            rate: median_of(rows, |it| it.rate),
            p50: median_of(rows, |it| it.p50),
            p99: median_of(rows, |it| it.p99),
            failed: rows.iter().map(|it| it.failed).sum(),
            failure: rows.iter().find_map(|it| it.failure.clone()),
        }
    }
}

impl std::fmt::Display for GatewayStats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:>9.0} {:>8.3} {:>8.3}", self.rate, self.p50, self.p99)
    }
}

/// Returns the `fraction` quantile of sorted values.
fn quantile(sorted: &[f64], fraction: f64) -> f64 {
    let index = (sorted.len() as f64 * fraction) as usize;
    sorted.get(index.min(sorted.len().saturating_sub(1))).copied().unwrap_or(f64::NAN)
}

/// Kills one of two identical servers under load, with a fresh node each time.
fn measure_failover(
    out: &mut impl Write,
    runtime: &tokio::runtime::Runtime,
    rounds: usize,
) -> io::Result<()> {
    let (before, after) = (Duration::from_secs(2), Duration::from_secs(2));
    let (mut baseline_ms, mut affected_ms, mut failed, mut total) = (Vec::new(), Vec::new(), 0, 0);
    for _ in 0..rounds * 3 {
        let (mut first, second) = (start_mock()?, start_mock()?);
        let node = start_node(&[&first, &second])?;
        let target = Target { address: node.address(), token: node.token().to_owned() };
        let samples = runtime.block_on(async {
            let load = run_clients(&target, FAILOVER_CLIENTS, before + after, false);
            let kill = async {
                tokio::time::sleep(before).await;
                first.kill();
                Instant::now()
            };
            let (samples, killed_at) = tokio::join!(load, kill);
            samples.map(|samples| (samples, killed_at))
        });
        let (samples, killed_at) = samples?;
        total += samples.len();
        failed += samples.iter().filter(|it| it.failure.is_some()).count();
        if let Some(failure) = samples.iter().find_map(|it| it.failure.as_ref()) {
            writeln!(out, "request failed: {}", failure.trim())?;
        }
        let milliseconds = |it: &RequestSample| it.latency.as_secs_f64() * 1e3;
        // Requests that were in flight at the kill, or that started within the next 500 ms.
        let is_affected = |it: &&RequestSample| {
            it.started_at + it.latency > killed_at
                && it.started_at < killed_at + Duration::from_millis(500)
        };
        affected_ms.extend(samples.iter().filter(is_affected).map(milliseconds));
        baseline_ms.extend(
            samples.iter().filter(|it| it.started_at + it.latency < killed_at).map(milliseconds),
        );
    }
    for times in [&mut baseline_ms, &mut affected_ms] {
        times.sort_unstable_by(f64::total_cmp);
    }
    writeln!(
        out,
        "\none of two equal servers is killed under {FAILOVER_CLIENTS} clients, {} times: {failed} of {total} \
         requests failed\nbefore: p50 {:.1} ms, p99 {:.1} ms; in flight at the kill, or started within 0.5 s: \
         p50 {:.1} ms, p99 {:.1} ms",
        rounds * 3,
        quantile(&baseline_ms, 0.5),
        quantile(&baseline_ms, 0.99),
        quantile(&affected_ms, 0.5),
        quantile(&affected_ms, 0.99)
    )
}
