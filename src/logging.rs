//! Log lines on standard error, and traces.

use std::io::{self, BufWriter, IsTerminal, Stderr, Write};
use std::panic::PanicHookInfo;
use std::sync::mpsc::sync_channel;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use bizra_config::{LogConfig, LogFormat, TelemetryConfig};
use tracing::error;
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer};

/// Longest wait at the end of the program for the last spans, and then for the last lines. With the
/// grace of the node it stays below the 30 s that service managers wait.
const LAST_WAIT: Duration = Duration::from_secs(2);

/// Lines that wait to be written: a second of a busy node. Further ones are dropped and counted, so
/// that a log that nobody reads stops no request.
const LINES_MAX: usize = 8192;

/// Pause after a write, in which lines gather. Without it the writing thread is woken for every line,
/// which cost a busy node a third of its requests.
const GATHER: Duration = Duration::from_millis(2);

/// Ends the thread that writes the log when it is dropped.
static WRITER: Mutex<Option<WorkerGuard>> = Mutex::new(None);

static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();

/// Why nothing can be logged: the key of the configuration that is wrong, and what is.
#[derive(Debug)]
pub struct LoggingError {
    /// The key.
    pub key: &'static str,
    /// What is wrong with it.
    pub reason: String,
}

/// Logs from now on, panics included, and makes traces if there is a collector. Once per process.
///
/// # Errors
/// When the filter cannot be read, or traces cannot be sent.
pub fn start(log: &LogConfig, telemetry: &TelemetryConfig) -> Result<(), LoggingError> {
    let fail = |key, reason: String| LoggingError { key, reason };
    // ractor names actors by number; ours say their names themselves. Spans of traces are there
    // whatever is logged.
    let spans = match telemetry.endpoint {
        Some(_) => concat!(",", "bizra_omega::span=debug"),
        None => "",
    };
    // The other complains of every network without multicast, again and again.
    // And the third logs each vote.
    let quiet = "ractor=warn,libp2p_mdns=off,arc_malachitebft=off";
    let filter = EnvFilter::builder().parse(format!("{quiet},{}{spans}", log.filter));
    let filter = filter
        .map_err(|error| fail("log.filter", format!("log.filter: {:?}: {error}", log.filter)))?;
    let is_terminal = io::stderr().is_terminal();
    let builder = NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX).thread_name("log");
    let (writer, guard) = builder.finish(Gathered(BufWriter::new(io::stderr())));
    let _ = DROPPED.set(writer.error_counter());
    *WRITER.lock().unwrap_or_else(PoisonError::into_inner) = Some(guard);
    let lines = tracing_subscriber::fmt::layer().with_writer(writer);
    let lines = match log.format {
        LogFormat::Json => lines.json().boxed(),
        LogFormat::Auto if !is_terminal => lines.json().boxed(),
        LogFormat::Auto | LogFormat::Text => lines.with_ansi(is_terminal).boxed(),
    };
    let subscriber = tracing_subscriber::registry().with(filter).with(lines);
    #[cfg(feature = "otlp")]
    let subscriber = subscriber.with(match &telemetry.endpoint {
        Some(endpoint) => {
            let share = telemetry.sampling_ratio.as_f64();
            let traces = crate::adapters::otlp::layer(endpoint, share, &telemetry.service_name);
            Some(traces.map_err(|error| fail("telemetry.endpoint", error.to_string()))?)
        }
        None => None,
    });
    subscriber.init();
    std::panic::set_hook(Box::new(log_panic));
    Ok(())
}

/// Lines that were dropped because nobody read the log in time.
pub fn lines_dropped() -> u64 {
    DROPPED.get().map_or(0, |dropped| dropped.dropped_lines() as u64)
}

/// Logs why the program ends: its last error, and as a rule its last line.
pub fn last_word(reason: &str) {
    error!(reason, "the node failed");
    close();
}

/// Sends and writes what waits, at the end of the program. Waits for the network and for whoever
/// reads standard error, but not for ever.
pub fn end() {
    #[cfg(feature = "otlp")]
    crate::adapters::otlp::close(LAST_WAIT);
    close();
}

/// Writes the lines that wait. Later ones are lost.
fn close() {
    let guard = WRITER.lock().unwrap_or_else(PoisonError::into_inner).take();
    let (done, closed) = sync_channel::<()>(0);
    // If nobody reads the log, the guard says so on standard output, which perhaps nobody reads either.
    let _ = thread::Builder::new().spawn(move || {
        drop(guard);
        drop(done);
    });
    let _ = closed.recv_timeout(LAST_WAIT);
}

/// Standard error, written in large pieces.
struct Gathered(BufWriter<Stderr>);

impl Write for Gathered {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.0.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        let flushed = self.0.flush();
        thread::sleep(GATHER);
        flushed
    }
}

/// One line per panic. The supervisor restarts the actor, so the process goes on.
fn log_panic(info: &PanicHookInfo<'_>) {
    let reason = info.payload_as_str().unwrap_or("a payload that is no text");
    let location = info.location().map(ToString::to_string).unwrap_or_default();
    let thread = thread::current();
    error!(thread = thread.name().unwrap_or("unnamed"), location, reason, "panicked");
}
