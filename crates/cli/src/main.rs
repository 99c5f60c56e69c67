//! The `bizra` command-line client. Most commands call a running node over HTTP.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

mod accounts;
mod agent;
mod args;
mod audit;
mod backup;
mod chain;
mod chaos;
mod chaos_report;
mod check_endpoint;
mod client;
mod commands;
mod compare;
mod constitution;
mod doctor;
mod documents;
mod engine;
mod envelope;
mod federation;
mod findings;
mod generate;
mod identity;
mod launch;
mod ledger;
mod manual;
mod models;
mod parse;
mod patterns;
mod preferences;
mod providers;
mod replay;
mod requests;
mod run;
mod secrets;
mod serve;
mod show;
mod sign_in;
mod target;
mod tlog;
mod token;
mod top;
mod trust;

use std::io::Write;
use std::process::ExitCode;

use bizra_terminal::error::CliError;

use crate::commands::run;

fn main() -> ExitCode {
    if let Some(code) = bizra_engine::program::run_as_engine_if_requested(std::env::args_os()) {
        return ExitCode::from(code);
    }
    let args = match parse::parse(std::env::args_os().collect()) {
        Ok(args) => args,
        Err(clap_error)
            if clap_error.use_stderr() && std::env::args_os().any(|arg| arg == "--json") =>
        {
            let text = clap_error.render().to_string();
            let error = CliError::Usage(text.trim().trim_start_matches("error: ").to_owned());
            let _ = writeln!(std::io::stdout(), "{}", error.to_json());
            return ExitCode::from(error.exit_code());
        }
        Err(clap_error) => {
            let _ = clap_error.print();
            return ExitCode::from(u8::try_from(clap_error.exit_code()).unwrap_or(2));
        }
    };
    let (mut stdout, mut stderr) = (std::io::stdout(), std::io::stderr());
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_error(&error.into()),
    };
    match runtime.block_on(run(args, &mut stdout, &mut stderr)) {
        Ok(code) => ExitCode::from(code),
        // The reader closed the pipe, as in `bizra actors | head -1`.
        Err(CliError::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => {
            ExitCode::SUCCESS
        }
        Err(error) => report_error(&error),
    }
}

fn report_error(error: &CliError) -> ExitCode {
    let _ = writeln!(std::io::stderr(), "bizra: {}", error.to_text());
    ExitCode::from(error.exit_code())
}
