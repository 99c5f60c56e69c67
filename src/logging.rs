//! Logging to standard error, and trace setup.

use std::io::{self, BufWriter, IsTerminal, Stderr, Write};
use std::panic::PanicHookInfo;
use std::sync::mpsc::sync_channel;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use bizra_config::{LogFormat, LoggingConfig, TelemetryConfig};
use tracing::error;
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// Timeout at exit for flushing spans, and again for flushing log lines. Together with the node's shutdown grace period
/// it stays below the 30 s that service managers wait.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Capacity of the log queue: one second's worth on a busy node. Further lines are dropped and counted, so a blocked
/// log reader stalls no request.
const QUEUED_LINES_MAX: usize = 8192;

/// Delay after each flush, which batches lines. Without it the writer thread wakes for every line, which cost a busy
/// node a third of its throughput.
const BATCH_DELAY: Duration = Duration::from_millis(2);

/// Guard that stops the log writer thread when dropped.
static WRITER_GUARD: Mutex<Option<WorkerGuard>> = Mutex::new(None);

static DROPPED_LINES: OnceLock<ErrorCounter> = OnceLock::new();

/// Error initializing logging, with the configuration key at fault.
#[derive(Debug)]
pub struct LoggingError {
    /// Configuration key, such as `log.filter`.
    pub key: &'static str,
    /// Description of the problem.
    pub reason: String,
}

/// Installs the global subscriber and the panic hook, and exports traces if a collector is configured. Call once per
/// process.
///
/// # Errors
/// When the log filter is invalid, or the trace exporter cannot be created.
pub fn start(log: &LoggingConfig, telemetry: &TelemetryConfig) -> Result<(), LoggingError> {
    let fail = |key, reason: String| LoggingError { key, reason };
    // Trace spans are enabled regardless of the log filter.
    let span_directive = match telemetry.endpoint {
        Some(_) => concat!(",", "bizra_omega::span=debug"),
        None => "",
    };
    // Silence noisy dependencies: ractor identifies actors only by number (our own log lines name them), mDNS warns
    // repeatedly about every network without multicast, Malachite logs each vote, and rmcp logs several lines per
    // request, with the client's text or an MCP server's URL.
    let default_directives = "ractor=warn,libp2p_mdns=off,arc_malachitebft=off,rmcp=off";
    let filter =
        EnvFilter::builder().parse(format!("{default_directives},{}{span_directive}", log.filter));
    let filter = filter
        .map_err(|error| fail("log.filter", format!("log.filter: {:?}: {error}", log.filter)))?;
    let is_terminal = io::stderr().is_terminal();
    let builder =
        NonBlockingBuilder::default().buffered_lines_limit(QUEUED_LINES_MAX).thread_name("log");
    let (writer, guard) = builder.finish(BatchedStderr(BufWriter::new(io::stderr())));
    let _ = DROPPED_LINES.set(writer.error_counter());
    *WRITER_GUARD.lock().unwrap_or_else(PoisonError::into_inner) = Some(guard);
    let log_layer = tracing_subscriber::fmt::layer().with_writer(writer);
    let log_layer = match log.format {
        LogFormat::Json => log_layer.json().boxed(),
        LogFormat::Auto if !is_terminal => log_layer.json().boxed(),
        LogFormat::Auto | LogFormat::Text => log_layer.with_ansi(is_terminal).boxed(),
    };
    let subscriber = tracing_subscriber::registry().with(filter).with(log_layer);
    #[cfg(feature = "otlp")]
    let subscriber = subscriber.with(match &telemetry.endpoint {
        Some(endpoint) => {
            let sampling_ratio = telemetry.sampling_ratio.as_f64();
            let traces = crate::adapters::otlp::export_layer(
                endpoint,
                sampling_ratio,
                &telemetry.service_name,
            );
            Some(traces.map_err(|error| fail("telemetry.endpoint", error.to_string()))?)
        }
        None => None,
    });
    subscriber.init();
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Returns the number of log lines dropped because the queue was full.
pub fn lines_dropped() -> u64 {
    DROPPED_LINES.get().map_or(0, |dropped| dropped.dropped_lines() as u64)
}

/// Logs the fatal error that ends the process, and flushes the log.
pub fn log_fatal(reason: &str) {
    error!(reason, "the node failed with a fatal error and is exiting");
    flush_and_stop_writer();
}

/// Flushes pending spans and log lines at exit. Blocks for a bounded time on the network and on standard error.
pub fn shutdown() {
    #[cfg(feature = "otlp")]
    crate::adapters::otlp::shutdown_exporter(FLUSH_TIMEOUT);
    flush_and_stop_writer();
}

/// Flushes queued log lines. Later lines are lost.
fn flush_and_stop_writer() {
    let guard = WRITER_GUARD.lock().unwrap_or_else(PoisonError::into_inner).take();
    let (done_tx, done_rx) = sync_channel::<()>(0);
    // Drop the guard on another thread: if standard error is blocked, the guard prints a warning to standard output,
    // which may be blocked too.
    let _ = thread::Builder::new().spawn(move || {
        drop(guard);
        drop(done_tx);
    });
    let _ = done_rx.recv_timeout(FLUSH_TIMEOUT);
}

/// Standard error with batched writes.
struct BatchedStderr(BufWriter<Stderr>);

impl Write for BatchedStderr {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        let flushed = self.0.flush();
        thread::sleep(BATCH_DELAY);
        flushed
    }
}

/// Logs a panic as one line. The supervisor restarts the actor, so the process continues.
fn log_panic(info: &PanicHookInfo<'_>) {
    let reason = info.payload_as_str().unwrap_or("non-string panic payload");
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let thread = thread::current();
    error!(thread = thread.name().unwrap_or("unnamed"), location, reason, "panicked");
}
