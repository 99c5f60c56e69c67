//! `bizra doctor`: checks the machine, the data directory and the configuration, and recommends a model. Read-only;
//! needs no running node.

use std::path::PathBuf;

use bizra_config::{CliConfigOverrides, Config};
use bizra_domain::hardware::{
    LargestRunnableModel, LimitingResource, MachineResources, MemoryStats,
    estimate_model_memory_bytes, largest_runnable_model,
};
use bizra_models::ModelStore;
use bizra_os::{machine, program};
use bizra_terminal::download::installed_model_path;
use bizra_terminal::error::CliError;
use bizra_terminal::spinner::Spinner;
use clap::Args;
use serde_json::{Value, json};

use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;
use crate::show;

mod checks;
mod database;
mod models;
mod network;
mod servers;

/// Arguments of `bizra doctor`.
#[derive(Debug, Args)]
pub(super) struct DoctorArgs {
    /// Configuration file of the node [default: node.toml in the data directory, if present]
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Only diagnose the running node's connectivity to its federation peers
    #[arg(long, conflicts_with = "config")]
    network: bool,
}

/// Severity of a check result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Severity {
    /// The check passed.
    Ok,
    /// The node works, but not optimally.
    Warn,
    /// The problem would keep a node from starting or serving requests.
    Fail,
}

impl Severity {
    fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Fail => "fail",
        }
    }
}

/// Result of one `bizra doctor` check: its severity, a message and a suggested fix.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DoctorFinding {
    check: &'static str,
    severity: Severity,
    text: String,
    /// Suggested fix.
    remedy: Option<String>,
}

impl DoctorFinding {
    fn ok(check: &'static str, text: impl Into<String>) -> Self {
        Self { check, severity: Severity::Ok, text: text.into(), remedy: None }
    }

    fn warn(
        check: &'static str,
        text: impl Into<String>,
        remedy: impl Into<Option<String>>,
    ) -> Self {
        Self { check, severity: Severity::Warn, text: text.into(), remedy: remedy.into() }
    }

    fn fail(
        check: &'static str,
        text: impl Into<String>,
        remedy: impl Into<Option<String>>,
    ) -> Self {
        Self { check, severity: Severity::Fail, text: text.into(), remedy: remedy.into() }
    }

    fn to_json(&self) -> Value {
        json!({
            "check": self.check,
            "state": self.severity.as_str(),
            "text": self.text,
            "remedy": self.remedy,
        })
    }
}

/// Runs `bizra doctor`. Returns exit code 1 if a check failed.
///
/// # Errors
/// Fails if the report cannot be written.
pub(super) async fn run(
    args: &DoctorArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if args.network {
        let status = target.client()?.get_as(&["federation", "status"]).await?;
        let findings = network::diagnose_federation_network(&status);
        let failed = findings.iter().filter(|finding| finding.severity == Severity::Fail).count();
        let checks: Vec<Value> = findings.iter().map(DoctorFinding::to_json).collect();
        let report = json!({ "failed": failed, "checks": checks });
        output.print(&report, |_| format_findings_table(&findings))?;
        return Ok(u8::from(failed > 0));
    }
    let spinner = Spinner::start("Checking this machine and its model servers");
    let machine = machine::detect_resources();
    let mut findings = checks::check_hardware(&machine);
    let flags =
        CliConfigOverrides { data_dir: target.data_dir.clone(), ..CliConfigOverrides::default() };
    let env = bizra_terminal::args::env_vars_lossy();
    let mut advice = Value::Null;
    match Config::load(args.config.as_deref(), env, &flags) {
        Err(error) => {
            let remedy = "fix the configuration; checks that depend on it were skipped".to_owned();
            findings.push(DoctorFinding::fail("configuration", error.to_string(), remedy));
        }
        Ok(mut config) => {
            if let Some(path) = installed_model_path(&config) {
                config.inference.edge.model = Some(path);
            }
            findings.push(checks::check_configuration(&config));
            findings.extend(checks::check_data_files(&config));
            let (node_findings, pid) = checks::check_running_node(&config, target).await;
            findings.extend(node_findings);
            findings.extend(database::check_database(&config.cluster).await);
            findings.push(checks::check_open_file_limit(&config, pid));
            findings.push(models::check_embedding_model(&config.embedding).await);
            let servers = servers::probe_model_servers(&config.inference).await;
            findings.extend(servers.iter().map(servers::ProbedModelServer::to_finding));
            let has_model_server = servers::any_local_tier_server_has_models(&servers);
            findings.push(models::check_engine(&config));
            findings.push(check_sandbox(&config));
            findings.extend(models::check_edge_models(
                &config.inference.edge,
                &config.node.data_dir,
                &machine,
                has_model_server,
            ));
            findings.push(models::check_max_model_size(&machine));
            advice = models::tier_recommendation_json(&machine, has_model_server);
            let memory = ModelStore::from_config(&config).detect_model_memory_budget();
            findings.extend(models::model_recommendation_finding(&config, &machine, memory));
            findings.push(models::tier_recommendation_finding(
                &machine,
                has_model_server,
                memory.gpu_bytes,
            ));
        }
    }
    let failed = findings.iter().filter(|finding| finding.severity == Severity::Fail).count();
    let report = json!({
        "failed": failed,
        "checks": findings.iter().map(DoctorFinding::to_json).collect::<Vec<_>>(),
        "machine": machine_json(&machine),
        "advice": advice,
    });
    drop(spinner);
    output.print(&report, |_| format_report(&findings, failed))?;
    Ok(u8::from(failed > 0))
}

/// Checks that the agent sandbox binary is installed. Most nodes run no agents, so a missing binary is a warning only
/// if its path is configured.
fn check_sandbox(config: &Config) -> DoctorFinding {
    let configured = config.agents.sandbox.as_deref();
    match (
        configured.map_or_else(
            || program::find_sibling_binary("bizra-sandbox"),
            program::find_executable,
        ),
        configured,
    ) {
        (Some(path), _) => DoctorFinding::ok("sandbox", path.display().to_string()),
        (None, Some(path)) => DoctorFinding::warn(
            "sandbox",
            format!("{} is not an executable, so agents cannot run", path.display()),
            "correct agents.sandbox".to_owned(),
        ),
        (None, None) => {
            DoctorFinding::ok("sandbox", "not installed, so agents cannot run; see docs/agents.md")
        }
    }
}

fn format_findings_table(findings: &[DoctorFinding]) -> String {
    let mut rows = Vec::new();
    for finding in findings {
        let check = finding.check.to_owned();
        rows.push(vec![finding.severity.as_str().to_owned(), check, finding.text.clone()]);
        if let Some(remedy) = &finding.remedy {
            rows.push(vec![String::new(), String::new(), format!("-> {remedy}")]);
        }
    }
    show::format_table(&rows)
}

fn format_report(findings: &[DoctorFinding], failed_count: usize) -> String {
    let mut text = format_findings_table(findings);
    text.push_str(&match failed_count {
        0 => "a node can run here\n".to_owned(),
        1 => "1 check failed\n".to_owned(),
        failed => format!("{failed} checks failed\n"),
    });
    text
}

fn machine_json(machine: &MachineResources) -> Value {
    let memory = |memory: Option<MemoryStats>| {
        memory.map(
            |memory| json!({ "total_bytes": memory.total, "available_bytes": memory.available }),
        )
    };
    let gpus = machine.gpus.as_ref().map(|gpus| {
        gpus.iter()
            .map(|gpu| json!({ "name": gpu.name, "memory_bytes": gpu.memory }))
            .collect::<Vec<_>>()
    });
    json!({
        "cores": machine.cores,
        "processor_limit": machine.cpu_quota,
        "memory": memory(machine.memory),
        "memory_limit": memory(machine.memory_limit),
        "gpus": gpus,
    })
}

/// Returns, as JSON, the size of the largest model that this machine can run.
fn max_runnable_model_size_json(machine: &MachineResources) -> Value {
    let Some(LargestRunnableModel { parameter_count, limited_by, tokens_per_second }) =
        largest_runnable_model(machine)
    else {
        return Value::Null;
    };
    let bound = match limited_by {
        LimitingResource::Memory => json!("memory"),
        LimitingResource::Cpu => json!("processors"),
        LimitingResource::None => Value::Null,
    };
    json!({
        "weights_max": parameter_count,
        "memory_bytes": parameter_count.map(estimate_model_memory_bytes),
        "tokens_per_second": tokens_per_second.map(f64::round),
        "bound_by": bound,
    })
}

/// Formats a size in MB or GB.
fn format_bytes(bytes: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "display only")]
    let gigabytes = bytes as f64 / 1e9;
    if gigabytes < 1.0 {
        format!("{:.0} MB", gigabytes * 1e3)
    } else {
        format!("{gigabytes:.1} GB")
    }
}

/// Formats a parameter count in billions.
fn format_parameter_count(parameter_count: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "display only")]
    let billions = parameter_count as f64 / 1e9;
    format!("{billions} billion parameters")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_finding_shows_severity_and_remedy() {
        let findings = [
            DoctorFinding::ok("memory", "2.0 GB"),
            DoctorFinding::fail("port", "taken by\u{1b}[2J", Some("choose another".to_owned())),
        ];
        let expected = "\
ok    memory  2.0 GB
fail  port    taken by\\u{1b}[2J
              -> choose another
1 check failed
";
        assert_eq!(format_report(&findings, 1), expected);
    }

    #[test]
    fn sizes_use_readable_units() {
        assert_eq!(
            (format_bytes(999_000_000), format_bytes(1_500_000_000)),
            ("999 MB".into(), "1.5 GB".into())
        );
        assert_eq!(format_parameter_count(1_500_000_000), "1.5 billion parameters");
        assert_eq!(format_parameter_count(7_000_000_000), "7 billion parameters");
    }
}
