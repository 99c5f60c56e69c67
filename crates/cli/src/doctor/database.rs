//! Checks of the PostgreSQL database that replicas share.

use bizra_cluster::{ConnectionSettings, ServerStatus};
use bizra_config::ClusterConfig;
use bizra_os::clock;

use super::DoctorFinding;

const CHECK: &str = "database";

const VERSION_MIN: u32 = 14;

/// Largest difference between the clocks, in milliseconds. Budgets are renewed, and erasures dated, by both.
const CLOCK_DIFFERENCE_MS_MAX: u64 = 10_000;

/// Connects to the database, if there is one, and changes nothing in it.
pub(super) async fn check_database(config: &ClusterConfig) -> Vec<DoctorFinding> {
    let status = match ConnectionSettings::from_config(config) {
        Ok(None) => return Vec::new(),
        Ok(Some(settings)) => settings.inspect().await,
        Err((key, reason)) => {
            return vec![DoctorFinding::fail(CHECK, reason, format!("correct {key}"))];
        }
    };
    match status {
        Ok(status) => assess(&status, clock::now_ms()),
        Err(error) => {
            let remedy = "check that PostgreSQL runs, and the host, user and password in [cluster]";
            vec![DoctorFinding::fail(CHECK, error.to_string(), remedy.to_owned())]
        }
    }
}

fn assess(status: &ServerStatus, now_ms: i64) -> Vec<DoctorFinding> {
    let pooler = if status.is_pooled { ", behind a pooler" } else { "" };
    let schema = match status.schema_version {
        0 => "empty".to_owned(),
        version => format!("schema version {version}"),
    };
    let problems = [
        (status.version < VERSION_MIN, "is too old", "upgrade to PostgreSQL 14 or newer"),
        (
            !["UTF8", "SQL_ASCII"].contains(&&*status.encoding),
            "is not in UTF-8",
            "create it with: createdb -E UTF8",
        ),
        (
            !status.has_privileges,
            "the role may not create or change the schema bizra",
            "make it the owner of the database",
        ),
        (
            status.is_pooled && status.default_isolation != "read committed",
            "its isolation level cannot be set through the pooler",
            "run: ALTER ROLE CURRENT_USER SET default_transaction_isolation = 'read committed'",
        ),
        (
            status.now_ms.abs_diff(now_ms) > CLOCK_DIFFERENCE_MS_MAX,
            "its clock differs from this machine's",
            "synchronize both",
        ),
    ];
    let problems = problems.into_iter().filter(|it| it.0);
    let mut findings = Vec::from_iter(
        problems.map(|(_, text, remedy)| DoctorFinding::fail(CHECK, text, remedy.to_owned())),
    );
    if findings.is_empty() {
        findings.push(DoctorFinding::ok(
            CHECK,
            format!("PostgreSQL {}{pooler}, {schema}", status.version),
        ));
    }
    if !status.has_synchronous_standby {
        let text =
            "no synchronous standby, so a failover can lose the latest conversations and documents";
        findings.push(DoctorFinding::warn(
            CHECK,
            text,
            "set synchronous_standby_names, if there is a standby".to_owned(),
        ));
    }
    findings
}
