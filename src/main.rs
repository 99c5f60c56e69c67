//! Entry point of `bizra-api`: reads the command line and configuration, then runs the node until a signal stops it.

use std::cell::Cell;
use std::fs::File;
use std::io::{ErrorKind, IsTerminal, Read, Write};
use std::path::Path;
use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use bizra_config::{Config, ConfigSource, ConfigValueSources, LogFormat};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::passphrase::Passphrase;
use bizra_engine::threads;
use bizra_omega::http::question::print_reconstructed_model_inputs;
use bizra_omega::logging;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::node::{self, ConfigFile, Node, StartError};
use bizra_os::{open_files, program};
use bizra_terminal::args::{NodeArgs, PARSE_REQUEST_ARGUMENT, env_vars_lossy};
use bizra_terminal::download::ensure_startup_model;
use bizra_terminal::{passphrase, printable};
use clap::Parser;
use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture};
use sd_notify::{NotifyState, watchdog_enabled};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Interval, interval};
use tracing::{error, info, warn};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit code for invalid usage or configuration, the same as clap's.
const EXIT_USAGE: u8 = 2;

/// Minimum interval between systemd watchdog notifications.
const WATCHDOG_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Interval between checks whether the self-signed certificate of `http.lan` needs renewal.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(3600);

/// Timeout for listing the models at startup. On timeout, the startup summary omits the default model.
const MODEL_LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time that a start gets to finish after a shutdown signal. A longer start, such as a store's recovery, is abandoned.
const INTERRUPTED_START_TIMEOUT: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    // SIGHUP must end neither a starting node, which may prompt, download and re-execute itself before `run` handles
    // signals, nor an engine, which `pkill -HUP bizra-api` also reaches.
    program::block_sighup();
    if let Some(code) = bizra_engine::program::run_as_engine_if_requested(std::env::args_os()) {
        return ExitCode::from(code);
    }
    if std::env::args_os().nth(1).is_some_and(|it| it == PARSE_REQUEST_ARGUMENT) {
        return print_reconstructed_model_inputs()
            .map_or_else(|error| report_usage_error(&error.to_string()), |()| ExitCode::SUCCESS);
    }
    let code = run_node_from_args();
    logging::shutdown();
    code
}

/// Parses the command line, loads the configuration and runs the node to its end.
fn run_node_from_args() -> ExitCode {
    let args = match NodeArgs::try_parse() {
        Ok(args) => args,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(EXIT_USAGE));
        }
    };
    let assumes_yes = args.assumes_yes();
    let (path, flags) = args.into_parts();
    let has_model_flag = flags.model.is_some();
    let source = ConfigSource::new(path.as_deref(), env_vars_lossy(), &flags);
    let (mut config, sources) = match source.load() {
        Ok(loaded) => loaded,
        Err(error) => return report_usage_error(&error.to_string()),
    };
    let file = ConfigFile { source, loaded: config.clone() };
    if let Err(error) = logging::start(&config.log, &config.telemetry) {
        return report_usage_error(&format!("{}: {}", sources.source_of(error.key), error.reason));
    }
    if let Some(reason) = open_files::raise_open_file_limit(config.http.connections_max) {
        warn!(reason, "the open file limit is too low for http.connections_max");
    }
    if let Err(error) = threads::configure_thread_count(config.inference.edge.threads) {
        return report_failure(&format!("failed to apply inference.edge.threads: {error}"));
    }
    // Prompt before the runtime starts: its signal handling would keep Ctrl-C from cancelling the prompt.
    let passphrase = match passphrase::prompt_for_keystore_passphrase(&config.node) {
        Ok(passphrase) => passphrase,
        Err(error) => return report_usage_error(&error.to_string()),
    };
    if let Err(error) = ensure_startup_model(&mut config, assumes_yes) {
        return match error.exit_code() {
            EXIT_USAGE => report_usage_error(&error.to_text()),
            _ => report_failure(&error.to_text()),
        };
    }
    let model = config.inference.edge.model.as_deref().filter(|_| has_model_flag);
    if let Some(missing) = model.filter(|model| !model.exists()) {
        let missing = missing.display();
        return report_usage_error(&format!(
            "--model: file not found: {missing}; see: bizra models list"
        ));
    }
    if let Some(non_gguf) = model.filter(|model| !is_gguf(model)) {
        return report_usage_error(&format!("--model: {} is not a GGUF file", non_gguf.display()));
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_park(return_freed_memory_to_os)
        .build()
    {
        Ok(runtime) => runtime,
        Err(error) => return report_failure(&error.to_string()),
    };
    let code = runtime.block_on(run(config, file, passphrase, &sources));
    // The node has stopped or is being abandoned, so do not wait for its blocking threads.
    runtime.shutdown_background();
    code
}

/// Returns freed memory to the system, at most every few seconds for each thread. mimalloc does so only while it
/// allocates, so an idle node would keep what its last requests used.
fn return_freed_memory_to_os() {
    const INTERVAL: Duration = Duration::from_secs(5);
    thread_local!(static LAST_COLLECTED_AT: Cell<Instant> = Cell::new(Instant::now()));
    if LAST_COLLECTED_AT.get().elapsed() >= INTERVAL {
        mimalloc::collect(true);
        LAST_COLLECTED_AT.set(Instant::now());
    }
}

/// Whether a file starts with the GGUF magic. Also true for an unreadable file, so that the I/O error is reported
/// later, when the model is loaded.
fn is_gguf(path: &Path) -> bool {
    let mut magic = [0; 4];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    !path.is_dir()
        && (read.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
            || magic == *b"GGUF")
}

/// Runs the node until a signal arrives or it exits by itself.
async fn run(
    config: Config,
    file: ConfigFile,
    passphrase: Option<Passphrase>,
    sources: &ConfigValueSources,
) -> ExitCode {
    let signals = signal(SignalKind::interrupt()).and_then(|interrupt| {
        Ok((interrupt, signal(SignalKind::terminate())?, signal(SignalKind::hangup())?))
    });
    let (mut interrupt, mut terminate, mut hangup) = match signals {
        Ok(signals) => signals,
        Err(error) => return report_failure(&error.to_string()),
    };
    program::unblock_sighup();
    let hints = usage_hints(&config);
    // A log filter that hides INFO also hides the startup summary table.
    let prints_table = std::io::stderr().is_terminal()
        && config.log.format != LogFormat::Json
        && tracing::enabled!(tracing::Level::INFO);
    let mut start = node::start_with_passphrase(config, passphrase, Some(file));
    let start_result = tokio::select! {
        start_result = &mut start => start_result,
        name = wait_for_shutdown_signal(&mut interrupt, &mut terminate) => {
            info!(signal = name, "stopping");
            // Actors that have started may already serve requests or hold a replica's leases, and must stop cleanly.
            let stop = async {
                if let Ok(Ok(node)) = tokio::time::timeout(INTERRUPTED_START_TIMEOUT, start).await {
                    let exit = node.shutdown().await;
                    info!(reason = exit.reason, "stopped");
                }
            };
            tokio::select! {
                () = stop => {}
                _ = wait_for_shutdown_signal(&mut interrupt, &mut terminate) => {}
            }
            return ExitCode::SUCCESS;
        }
    };
    let node = match start_result {
        Ok(node) => node,
        Err(error) => return report_start_error(&error, sources),
    };
    notify_systemd(NotifyState::Ready);
    // Notify at twice the required rate; a zero interval would panic.
    let mut watchdog =
        watchdog_enabled().map(|timeout| interval((timeout / 2).max(WATCHDOG_INTERVAL_MIN)));
    let mut renewal = interval(CERTIFICATE_CHECK_INTERVAL);
    // Polled in the loop below, so that a slow model server does not delay signal handling.
    let mut startup_summary = pin!(report_startup_summary(&node, hints, prints_table).fuse());
    let mut reload = pin!(Fuse::terminated());
    loop {
        tokio::select! {
            () = &mut startup_summary => {}
            _ = renewal.tick() => node.renew_certificate_if_needed(),
            exit = node.wait_for_exit() => {
                node.shutdown().await;
                return report_failure(&exit.reason);
            }
            name = wait_for_shutdown_signal(&mut interrupt, &mut terminate) => {
                info!(signal = name, "stopping");
                notify_systemd(NotifyState::Stopping);
                break;
            }
            () = next_watchdog_tick(watchdog.as_mut()) => notify_systemd(NotifyState::Watchdog),
            // A signal that arrives during a reload stays pending.
            _ = hangup.recv(), if reload.is_terminated() => reload.set(node.reload().fuse()),
            () = &mut reload => info!(signal = "SIGHUP", "reload finished"),
        }
    }
    tokio::select! {
        exit = node.shutdown() => {
            info!(reason = exit.reason, "stopped");
            ExitCode::SUCCESS
        }
        name = wait_for_shutdown_signal(&mut interrupt, &mut terminate) => {
            warn!(signal = name, "signal received during shutdown: stopping immediately, in-flight work is lost");
            ExitCode::FAILURE
        }
    }
}

/// Returns the suggested commands for the startup summary, as (label, text) pairs.
fn usage_hints(config: &Config) -> Vec<(&'static str, String)> {
    let data_dir = &config.node.data_dir;
    let bizra = match std::env::home_dir().is_some_and(|home| home.join(".bizra") == *data_dir) {
        true => "bizra".to_owned(),
        false => format!("bizra --data-dir {}", data_dir.display()),
    };
    let mut hints = vec![("Chat", format!("{bizra} run"))];
    if config.http.lan {
        hints.push(("API keys", format!("other devices need one: {bizra} keys invite alice")));
    }
    hints
}

/// Reports the node's addresses and default model: as a table on standard error if `prints_table`, otherwise in the
/// log.
async fn report_startup_summary(
    node: &Node,
    hints: Vec<(&'static str, String)>,
    prints_table: bool,
) {
    let models = node.handles().inference.models(Deadline::after(MODEL_LIST_TIMEOUT)).await;
    let mut models = models.unwrap_or_default();
    models.retain(|it| it.is_available && it.request_kinds.contains(&InferenceRequestKind::Chat));
    let model = models.iter().min_by_key(|it| it.is_demo).map(|it| match it.is_demo {
        true => format!("{} (demo only; bizra doctor recommends a real model)", it.name),
        false => printable::escape_line(&it.name),
    });
    let model = model.map(|name| ("Model", name));
    // The link is a credential, so it goes only to a terminal.
    let link = if prints_table { node.owner_sign_in_link() } else { None };
    let link =
        link.map(|link| ("Sign in", format!("{link} (works once; for another: bizra open)")));
    let lines = model.into_iter().chain(node.startup_banner_rows()).chain(link).chain(hints);
    if prints_table {
        let table: String = lines.map(|(label, text)| format!("  {label:<13}{text}\n")).collect();
        let _ = write!(std::io::stderr().lock(), "\n{table}\n");
    } else {
        lines.for_each(|(label, text)| info!("{label}: {text}"));
    }
}

/// Notifies systemd, if the unit has `Type=notify`. A failed notification is only logged: systemd then treats the node
/// as hung.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        warn!(%error, "failed to notify systemd");
    }
}

/// Waits until the next systemd watchdog notification is due; forever if the watchdog is off.
async fn next_watchdog_tick(watchdog: Option<&mut Interval>) {
    match watchdog {
        Some(watchdog) => _ = watchdog.tick().await,
        None => std::future::pending().await,
    }
}

/// Waits for SIGINT or SIGTERM and returns its name.
async fn wait_for_shutdown_signal(interrupt: &mut Signal, terminate: &mut Signal) -> &'static str {
    tokio::select! {
        _ = interrupt.recv() => "SIGINT",
        _ = terminate.recv() => "SIGTERM",
    }
}

/// Logs a startup error, with the source of the invalid setting if there is one, and returns the exit code.
fn report_start_error(error: &StartError, sources: &ConfigValueSources) -> ExitCode {
    if !error.is_usage_error() {
        return report_failure(&error.to_string());
    }
    error!(reason = error.with_source(sources), "invalid configuration");
    ExitCode::from(EXIT_USAGE)
}

fn report_failure(reason: &str) -> ExitCode {
    logging::log_fatal(reason);
    ExitCode::FAILURE
}

/// Prints a usage error to standard error, for use before logging starts, and returns the exit code.
fn report_usage_error(reason: &str) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "error: {reason}");
    ExitCode::from(EXIT_USAGE)
}
