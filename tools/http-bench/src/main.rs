//! Measures the overhead of the node's HTTP layer: the node and a bare axum server that does the same work are run
//! alternately under the same wrk load.

use std::env;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

mod bare;
mod client;
mod gateway;
mod idle;
mod load;
mod mock;
mod server;
mod table;
mod workload;

use table::WorkloadRow;
use workload::Workload;

const HELP: &str = "\
Usage: cargo xtask bench-http [--seconds N] [--rounds N] [--connections N] [--idle N]
       cargo xtask bench-http gateway [--seconds N] [--rounds N] [--other ADDRESS]

Builds the node and a bare axum server that returns the same bytes, loads both in turn with wrk,
which must be installed, and prints rates, latencies and their ratios; then opens idle WebSockets
and prints the memory that each takes.

  --seconds      duration of each run; 5 if not given
  --rounds       runs per server and row; 3 if not given. Medians are printed
  --connections  concurrent wrk connections; 64 if not given
  --idle         number of idle WebSockets; 2000 if not given, 0 for none

With gateway, loads /v1/chat/completions of the node and of the model server behind it, which only
waits, in turn, and prints the latency that the node adds; then kills one of two such servers.

  --other        another gateway, already running, that serves a model \"mock\", for example LiteLLM with
                 api_base http://127.0.0.1:PORT/v1; cargo xtask bench-http mock FIRST_MS BETWEEN_MS
                 is such a server
";

/// Command-line options.
struct Options {
    seconds: u64,
    rounds: usize,
    connections: usize,
    idle: usize,
}

impl Options {
    fn from_args(args: &[&str]) -> Result<Self, String> {
        let mut options = Self { seconds: 5, rounds: 3, connections: 64, idle: 2000 };
        let mut rest = args.iter();
        while let Some(name) = rest.next() {
            let value = rest.next().ok_or_else(|| format!("{name} needs a number"))?;
            let number: u32 =
                value.parse().map_err(|_| format!("{name}: {value} is not a number"))?;
            let count = number as usize;
            match *name {
                "--seconds" if number > 0 => options.seconds = u64::from(number),
                "--rounds" if count > 0 => options.rounds = count,
                "--connections" if count > 1 => options.connections = count,
                "--idle" => options.idle = count,
                _ => return Err(format!("unknown option or invalid value: {name} {value}")),
            }
        }
        Ok(options)
    }
}

fn main() -> ExitCode {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args.as_slice() {
        ["serve", health] => bare::serve(health).map_err(|error| error.to_string()),
        ["mock", first_chunk_ms, chunk_interval_ms] => {
            serve_mock(first_chunk_ms, chunk_interval_ms)
        }
        ["gateway", flags @ ..] => measure_gateway(flags),
        ["help" | "--help" | "-h"] => Err(HELP.to_owned()),
        flags => Options::from_args(flags)
            .map_err(|reason| format!("{reason}\n\n{HELP}"))
            .and_then(|options| measure(&options).map_err(|error| error.to_string())),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            let _ = writeln!(io::stderr().lock(), "{reason}");
            ExitCode::FAILURE
        }
    }
}

fn serve_mock(first_chunk_ms: &str, chunk_interval_ms: &str) -> Result<(), String> {
    let milliseconds = |text: &str| {
        let number = text.parse().map_err(|_| format!("{text} is not a number of milliseconds"))?;
        Ok::<_, String>(Duration::from_millis(number))
    };
    mock::serve(milliseconds(first_chunk_ms)?, milliseconds(chunk_interval_ms)?)
        .map_err(|error| error.to_string())
}

fn measure_gateway(flags: &[&str]) -> Result<(), String> {
    let (flags, other) = match flags {
        [rest @ .., "--other", address] => {
            let address: SocketAddr =
                address.parse().map_err(|_| format!("--other: {address} is not an address"))?;
            (rest, Some(address))
        }
        rest => (rest, None),
    };
    let options = Options::from_args(flags).map_err(|reason| format!("{reason}\n\n{HELP}"))?;
    let duration = Duration::from_secs(options.seconds);
    gateway::measure(&mut io::stdout().lock(), duration, options.rounds, other)
        .map_err(|error| error.to_string())
}

fn measure(options: &Options) -> io::Result<()> {
    load::check_wrk_installed()?;
    let mut out = io::stdout().lock();
    let node = server::NodeUnderTest::start(&[])?;
    let workloads = Workload::all(&node)?;
    let bare = server::ServerProcess::bare(&node)?;
    writeln!(
        out,
        "{} connections, {} s per run, medians of {} alternating runs; latency in ms",
        options.connections, options.seconds, options.rounds
    )?;
    writeln!(out, "{}", table::HEADER)?;
    let duration = Duration::from_secs(options.seconds);
    for workload in workloads {
        let (mut node_runs, mut bare_runs) = (Vec::new(), Vec::new());
        for _ in 0..options.rounds {
            node_runs.push(load::run(
                node.address(),
                &workload.node_request,
                options.connections,
                duration,
            )?);
            bare_runs.push(load::run(
                bare.address(),
                &workload.bare_request,
                options.connections,
                duration,
            )?);
        }
        writeln!(out, "{}", WorkloadRow::new(&workload, &node_runs, &bare_runs))?;
    }
    let unknown_path = [load::Request::get("/api/v1/livez-not-there")];
    // Measure rejected requests too: they must not be a cheap way to keep the node busy.
    let rejected =
        load::run_any_status(node.address(), &unknown_path[0], options.connections, duration)?;
    writeln!(out, "\nunknown path: {:.0} rejections per second", rejected.rate)?;
    drop((node, bare));
    if options.idle > 0 {
        idle::measure(&mut out, options.idle)?;
    }
    Ok(())
}
