//! Checks of the hardware, configuration, data directory, running node and port.

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, SystemTime};

use bizra_config::Config;
use bizra_domain::hardware::MachineResources;
use bizra_gates::constitution::{Constitution, DOCUMENT_BYTES_MAX};
use bizra_os::private_file::check_permissions;
use bizra_os::{machine, process};
use bizra_proof::envelope::CLOCK_MIN_MS;
use bizra_store::keystore::Keystore;
use bizra_store::lock::LockHolder;
use bizra_store::{address_file, lock, token_file};
use bizra_terminal::error::CliError;
use rustix::fs::{Access, access};
use serde_json::Value;

use super::{DoctorFinding, format_bytes};
use crate::client::NodeConnectionOptions;
use crate::trust;

/// File descriptors needed besides those of HTTP connections: for the database, logs, models and model server.
const RESERVED_FDS: u64 = 128;
/// Recommended free disk space above `store.free_bytes_min`, in bytes. With less, a node may reach that limit within
/// days.
const DISK_HEADROOM_BYTES: u64 = 1 << 30;
/// Maximum time by which a file's modification time may be ahead of the clock.
const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);
/// Marker file that systemd-timesyncd creates once the clock is synchronized.
const CLOCK_SYNC_MARKER_PATH: &str = "/run/systemd/timesync/synchronized";

/// Checks CPUs, memory, GPUs and the clock.
pub(super) fn check_hardware(machine: &MachineResources) -> Vec<DoctorFinding> {
    let processors = match (machine.cores, machine.cpu_quota) {
        (None, _) => DoctorFinding::warn("processors", "unknown", None),
        (Some(cores), None) => DoctorFinding::ok("processors", cores.to_string()),
        (Some(cores), Some(quota)) => {
            let text = format!("{cores}, limited to {quota:.1} by the cgroup CPU quota");
            DoctorFinding::ok("processors", text)
        }
    };
    let memory = match (machine.memory, machine.memory_limit) {
        (None, None) => DoctorFinding::warn("memory", "unknown", None),
        (Some(memory), None) => {
            let text =
                format!("{}, {} free", format_bytes(memory.total), format_bytes(memory.available));
            DoctorFinding::ok("memory", text)
        }
        (memory, Some(limit)) => {
            let total =
                memory.map_or_else(|| "unknown".to_owned(), |memory| format_bytes(memory.total));
            let text = format!(
                "{total}, limited to {} by the cgroup, {} free",
                format_bytes(limit.total),
                format_bytes(machine.memory_available().unwrap_or(limit.available)),
            );
            DoctorFinding::ok("memory", text)
        }
    };
    let gpus = match machine.gpus.as_deref() {
        None => "unknown".to_owned(),
        Some([]) => "none detected".to_owned(),
        Some(gpus) => {
            let descriptions = gpus.iter().map(|gpu| match gpu.memory {
                Some(memory) => format!("{} with {}", gpu.name, format_bytes(memory)),
                None => format!("{}, memory unknown", gpu.name),
            });
            descriptions.collect::<Vec<_>>().join("; ")
        }
    };
    vec![
        processors,
        memory,
        DoctorFinding::ok("graphics", gpus),
        check_clock(SystemTime::now(), None),
    ]
}

/// Checks that the clock is plausible, since envelopes carry timestamps and expire.
fn check_clock(now: SystemTime, last_modified_file: Option<(&Path, SystemTime)>) -> DoctorFinding {
    let remedy = || Some("set the clock, for example with: timedatectl set-ntp true".to_owned());
    let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    if since_epoch.as_millis() < CLOCK_MIN_MS as u128 {
        return DoctorFinding::fail(
            "clock",
            "is set to a time before this program was written",
            remedy(),
        );
    }
    if let Some((path, modified_at)) = last_modified_file
        && modified_at.duration_since(now).is_ok_and(|ahead| ahead > CLOCK_TOLERANCE)
    {
        let text = format!("is behind the modification time of {}", path.display());
        return DoctorFinding::fail("clock", text, remedy());
    }
    if Path::new(CLOCK_SYNC_MARKER_PATH).exists() {
        return DoctorFinding::ok("clock", "plausible and synchronized");
    }
    DoctorFinding::ok("clock", "plausible; synchronization status unknown")
}

/// Checks the configuration for startup errors that can be detected without starting a node.
pub(super) fn check_configuration(config: &Config) -> DoctorFinding {
    let (check, http) = ("configuration", &config.http);
    let is_exposed = !http.host.to_canonical().is_loopback();
    let fail = |text: String, remedy: &str| DoctorFinding::fail(check, text, remedy.to_owned());
    match (&http.tls_cert, &http.tls_key) {
        (Some(certificate), Some(key)) => {
            if let Err(error) = trust::read_certificates(certificate) {
                return fail(error.to_string(), "set http.tls_cert to a PEM certificate");
            }
            if let Err(error) = std::fs::File::open(key) {
                let text = format!("{}: {error}", key.display());
                return fail(text, "set http.tls_key to the certificate's private key");
            }
        }
        (None, None) if is_exposed && !http.insecure && !http.lan => {
            let text = format!("http.host {} without TLS would expose the API token", http.host);
            return fail(text, "add --lan, or --tls-cert and --tls-key, or --insecure");
        }
        (None, None) => {}
        _ => {
            let text = "http.tls_cert and http.tls_key must be set together".to_owned();
            return fail(text, "set both");
        }
    }
    if let Some(file) = &config.gates.constitution {
        let parsed = std::fs::read(file).map_err(|error| error.to_string()).and_then(|text| {
            let text = text.get(..DOCUMENT_BYTES_MAX + 1).unwrap_or(&text);
            let text = std::str::from_utf8(text).map_err(|error| error.to_string())?;
            let origin = file.display().to_string();
            Constitution::parse(&origin, text).map_err(|error| error.to_string())
        });
        return match parsed {
            Ok(constitution) => {
                let (version, file) = (constitution.version(), file.display());
                DoctorFinding::ok(check, format!("valid; constitution {version} from {file}"))
            }
            Err(error) => fail(
                format!("gates.constitution: {}: {error}", file.display()),
                &format!("see: bizra constitution check {}", file.display()),
            ),
        };
    }
    let version = Constitution::default().version().to_string();
    DoctorFinding::ok(check, format!("valid; constitution {version}, built in"))
}

/// Checks the data directory: permissions, free space, keys and API token.
pub(super) fn check_data_files(config: &Config) -> Vec<DoctorFinding> {
    let dir = &config.node.data_dir;
    let mut findings = vec![check_data_directory(dir)];
    findings.push(check_disk_space(dir, config.store.free_bytes_min));
    if dir.is_dir() {
        findings.push(check_signing_keys(dir));
        findings.push(check_token_file(dir));
        if let Some((path, modified_at)) = newest_file(dir) {
            let clock = check_clock(SystemTime::now(), Some((&path, modified_at)));
            findings.extend((clock.severity == super::Severity::Fail).then_some(clock));
        }
    }
    findings
}

fn check_data_directory(dir: &Path) -> DoctorFinding {
    let (check, display_path) = ("data directory", dir.display());
    let metadata = match std::fs::metadata(dir) {
        Ok(metadata) => metadata,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            let ancestor =
                dir.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(Path::new("."));
            return if ancestor.is_dir() && access(ancestor, Access::WRITE_OK).is_ok() {
                DoctorFinding::ok(check, format!("{display_path} will be created on first start"))
            } else {
                let text = format!("{display_path} cannot be created in {}", ancestor.display());
                DoctorFinding::fail(check, text, "choose another with --data-dir".to_owned())
            };
        }
        Err(error) => {
            let remedy = "choose another with --data-dir".to_owned();
            return DoctorFinding::fail(check, format!("{display_path}: {error}"), remedy);
        }
    };
    if !metadata.is_dir() || access(dir, Access::WRITE_OK | Access::EXEC_OK).is_err() {
        let text = format!("{display_path} is not a writable directory");
        return DoctorFinding::fail(check, text, "choose another with --data-dir".to_owned());
    }
    match check_permissions(dir, &metadata) {
        Ok(()) => DoctorFinding::ok(check, format!("{display_path}, accessible only to its owner")),
        // Only a warning, since the files inside have their own permissions.
        Err(error) => DoctorFinding::warn(check, error.to_string(), None),
    }
}

fn check_disk_space(dir: &Path, free_bytes_min: u64) -> DoctorFinding {
    let check = "disk";
    let Some(free) = machine::available_disk_bytes(dir) else {
        return DoctorFinding::warn(check, "free space unknown", None);
    };
    let text = format!("{} free", format_bytes(free));
    if free < free_bytes_min {
        let text =
            format!("{text}; sealing envelopes requires at least {}", format_bytes(free_bytes_min));
        return DoctorFinding::fail(
            check,
            text,
            "free disk space, or lower store.free_bytes_min".to_owned(),
        );
    }
    if free < free_bytes_min.saturating_add(DISK_HEADROOM_BYTES) {
        let text =
            format!("{text}; sealing envelopes requires at least {}", format_bytes(free_bytes_min));
        return DoctorFinding::warn(check, text, "free disk space".to_owned());
    }
    DoctorFinding::ok(check, text)
}

fn check_signing_keys(dir: &Path) -> DoctorFinding {
    let (check, keystore) = ("keys", Keystore::new(dir));
    let key_count = keystore.is_encrypted().and_then(|is_encrypted| {
        if is_encrypted {
            Ok(None)
        } else {
            keystore.read_identities().map(|identities| Some(identities.len()))
        }
    });
    match key_count {
        Ok(None) => DoctorFinding::ok(check, "encrypted"),
        Ok(Some(0)) => DoctorFinding::ok(check, "none yet; generated on first start"),
        Ok(Some(count)) => DoctorFinding::ok(
            check,
            format!("{count}, readable only by their owner, not encrypted"),
        ),
        // The error message already includes the remedy.
        Err(error) => DoctorFinding::fail(check, error.to_string(), None),
    }
}

fn check_token_file(dir: &Path) -> DoctorFinding {
    match token_file::read(dir) {
        Ok(_) => DoctorFinding::ok("token", "readable only by its owner"),
        Err(error) if error.is_not_found() => {
            DoctorFinding::ok("token", "none yet; generated on first start")
        }
        Err(error) => DoctorFinding::fail("token", error.to_string(), None),
    }
}

/// Returns the most recently modified entry of `dir`, looking at no more than 1,024 entries.
fn newest_file(dir: &Path) -> Option<(std::path::PathBuf, SystemTime)> {
    let entries = std::fs::read_dir(dir).ok()?.flatten().take(1024);
    let files =
        entries.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?.modified().ok()?)));
    files.max_by_key(|(_, modified_at)| *modified_at)
}

/// Checks the running node's health or, if no node is running, that its HTTP port is available. Also returns the node's PID.
pub(super) async fn check_running_node(
    config: &Config,
    target: &NodeConnectionOptions,
) -> (Vec<DoctorFinding>, Option<u32>) {
    let check = "node";
    let dir = &config.node.data_dir;
    let pid = match lock::read_lock_holder(dir) {
        Err(error) => return (vec![DoctorFinding::fail(check, error.to_string(), None)], None),
        Ok(LockHolder::None) => {
            return (vec![DoctorFinding::ok(check, "not running"), check_port(config)], None);
        }
        Ok(LockHolder::Process(pid)) => pid,
    };
    let holder = pid.map_or_else(|| "a process".to_owned(), |pid| format!("process {pid}"));
    let address = match address_file::read_address_file(dir, pid) {
        Ok(Some(address)) => address,
        Ok(None) => {
            let text =
                format!("{holder} has locked the data directory but not published an address");
            let remedy = "wait until it has started or exited".to_owned();
            return (vec![DoctorFinding::warn(check, text, remedy)], pid);
        }
        Err(error) => return (vec![DoctorFinding::fail(check, error.to_string(), None)], pid),
    };
    let target = NodeConnectionOptions { url: None, data_dir: Some(dir.clone()), ..target.clone() };
    let health = match target.client() {
        Ok(client) => client.get(&["health"]).await,
        Err(error) => Err(error),
    };
    let summary = format!("{holder} serves at {}", address.url);
    let format_status = |body: &Value| {
        let reason =
            body["reason"].as_str().map(|it| format!(": {}", it.replace(char::is_control, " ")));
        format!("{}{}", body["status"].as_str().unwrap_or("unknown"), reason.unwrap_or_default())
    };
    let finding = match health {
        Ok(body) if body["status"] == "healthy" => {
            DoctorFinding::ok(check, format!("{summary}, healthy"))
        }
        Ok(body) => {
            let text = format!("{summary}, {}", format_status(&body));
            DoctorFinding::warn(check, text, "see: bizra actors".to_owned())
        }
        Err(CliError::ErrorResponse { body, .. }) => {
            let text = format!("{summary}, {}", format_status(&body));
            DoctorFinding::fail(check, text, "see: bizra actors, and its log".to_owned())
        }
        Err(error) => {
            let remedy = "check its log and restart it".to_owned();
            DoctorFinding::fail(check, format!("{holder} is not responding: {error}"), remedy)
        }
    };
    (vec![finding], pid)
}

/// Checks that the configured HTTP listen address can be bound.
fn check_port(config: &Config) -> DoctorFinding {
    let (check, address) = ("port", SocketAddr::new(config.http.host, config.http.port));
    match TcpListener::bind(address) {
        Ok(_) => DoctorFinding::ok(check, format!("{address} is free")),
        Err(error) => {
            let remedy = "choose another with --host and --port, or stop the process that listens there; if it is \
                          a node, it uses a different data directory";
            DoctorFinding::fail(check, format!("{address}: {error}"), remedy.to_owned())
        }
    }
}

/// Checks that the open file limit covers `http.connections_max`, for process `pid` or else for this process.
pub(super) fn check_open_file_limit(config: &Config, pid: Option<u32>) -> DoctorFinding {
    let (check, connections) = ("open files", config.http.connections_max as u64);
    let needed = connections.saturating_add(RESERVED_FDS);
    match process::open_files_limit(pid) {
        None => DoctorFinding::warn(check, "the open file limit is unknown", None),
        Some(u64::MAX) => DoctorFinding::ok(check, "unlimited"),
        Some(limit) if limit >= needed => {
            DoctorFinding::ok(check, format!("{limit} for {connections} connections"))
        }
        Some(limit) => {
            let text = format!("limit of {limit} is too low for {connections} connections");
            let remedy = format!(
                "raise the limit to {needed} (ulimit -n, LimitNOFILE), or lower http.connections_max"
            );
            DoctorFinding::warn(check, text, remedy)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::doctor::Severity;

    #[test]
    fn clock_before_build_date_or_file_mtime_fails() {
        let now = SystemTime::now();
        let path = Path::new("store");
        assert_eq!(check_clock(now, None).severity, Severity::Ok);
        assert_eq!(check_clock(SystemTime::UNIX_EPOCH, None).severity, Severity::Fail);
        assert_eq!(check_clock(now, Some((path, now + CLOCK_TOLERANCE))).severity, Severity::Ok);
        let ahead = now + CLOCK_TOLERANCE + Duration::from_secs(1);
        let finding = check_clock(now, Some((path, ahead)));
        assert!(
            finding.severity == Severity::Fail && finding.text.contains("store"),
            "{finding:?}"
        );
    }

    #[test]
    fn an_invalid_configuration_fails() {
        let mut config = Config::default();
        assert_eq!(check_configuration(&config).severity, Severity::Ok);
        config.http.host = "0.0.0.0".parse().unwrap();
        assert_eq!(check_configuration(&config).severity, Severity::Fail);
        config.http.insecure = true;
        assert_eq!(check_configuration(&config).severity, Severity::Ok);
        config.http.tls_key = Some("/k.pem".into());
        assert!(check_configuration(&config).text.contains("must be set together"));
        config.http.tls_cert = Some("/absent.pem".into());
        assert!(check_configuration(&config).text.contains("/absent.pem"));
        let mut config = Config::default();
        config.gates.constitution = Some("/absent.toml".into());
        assert!(check_configuration(&config).text.contains("/absent.toml"));
    }

    #[test]
    fn loose_permissions_are_reported_with_a_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config::default();
        config.node.data_dir = dir.path().join("data");
        config.store.free_bytes_min = 0;
        let findings = check_data_files(&config);
        assert_eq!(findings.len(), 2, "{findings:?}");
        assert!(findings[0].text.contains("will be created on first start"), "{findings:?}");
        std::fs::create_dir(&config.node.data_dir).unwrap();
        token_file::generate_and_store_token(&config.node.data_dir).unwrap();
        Keystore::new(&config.node.data_dir).load_or_generate().unwrap();
        let run_check = |check: &str| {
            let result =
                check_data_files(&config).into_iter().find(|finding| finding.check == check);
            let result = result.unwrap();
            (result.severity, result.text)
        };
        let chmod = |path: &Path, mode: u32| {
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
        };
        let data_dir = &config.node.data_dir;
        chmod(data_dir, 0o755);
        assert_eq!(run_check("data directory").0, Severity::Warn);
        chmod(data_dir, 0o700);
        for check in ["data directory", "disk", "keys", "token"] {
            assert_eq!(run_check(check).0, Severity::Ok, "{check}: {}", run_check(check).1);
        }
        chmod(&data_dir.join(token_file::FILE_NAME), 0o644);
        let (severity, text) = run_check("token");
        assert!(severity == Severity::Fail && text.contains("chmod 600"), "{text}");
        chmod(&data_dir.join("identities"), 0o755);
        let (severity, text) = run_check("keys");
        assert!(severity == Severity::Fail && text.contains("chmod 700"), "{text}");
        config.store.free_bytes_min = u64::MAX;
        assert_eq!(check_disk_space(&config.node.data_dir, u64::MAX).severity, Severity::Fail);
    }

    #[test]
    fn port_availability_and_open_file_limit_are_checked() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut config = Config::default();
        config.http.port = listener.local_addr().unwrap().port();
        assert_eq!(check_port(&config).severity, Severity::Fail);
        drop(listener);
        config.http.port = 0;
        assert_eq!(check_port(&config).severity, Severity::Ok);
        config.http.connections_max = 1;
        assert_eq!(check_open_file_limit(&config, None).severity, Severity::Ok);
        config.http.connections_max = usize::MAX;
        assert_ne!(check_open_file_limit(&config, None).severity, Severity::Fail);
        assert_eq!(check_open_file_limit(&config, Some(u32::MAX)).severity, Severity::Warn);
    }
}
