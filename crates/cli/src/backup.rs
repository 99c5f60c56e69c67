//! `bizra backup` and `bizra restore`: back up and restore a data directory.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Seek};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use bizra_domain::passphrase::Passphrase;
use bizra_os::machine::available_disk_bytes;
use bizra_proof::audit::{ANCHOR_NAME, ARCHIVE_PREFIX, FILE_NAME};
use bizra_store::keystore::{Keystore, encrypted_file};
use bizra_store::lock::{DirLock, LockError};
use bizra_store::{
    ANCHOR_FILE, Store, run_crash_recovery, snapshot_store_to_dir, snapshot_store_to_file,
};
use bizra_terminal::error::CliError;
use bizra_terminal::passphrase;
use bizra_terminal::spinner::Spinner;
use clap::Args;
use serde_json::json;

use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;
use crate::show;

const PASSPHRASE_HINT: &str =
    "pass --passphrase-file FILE, or create an unencrypted backup with --without-keys";

/// File name of the node's database in a data directory.
const STORE_FILE: &str = "node.redb";
const KEYS_DIR: &str = "identities";
const CONFIG_FILE: &str = "node.toml";

/// Suffix of encrypted files.
const ENCRYPTED_SUFFIX: &str = ".enc";

/// Staging directory that a backup is copied to before its files are renamed into place.
const STAGING_DIR: &str = "restoring";

/// Maximum attempts to copy the audit log while the node keeps rotating it.
const AUDIT_COPY_ATTEMPTS_MAX: u32 = 10;

/// Help text that lists the contents of a backup.
const CONTENTS: &str = "\
A backup contains:
  node.redb.enc  the store: envelopes with their answers, API keys, usage, proposals, patterns, preferences
  node.toml.enc  the configuration with its upstream keys, if it is in the data directory
  identities/    the signing keys; those of an encrypted keystore keep its passphrase
  audit*         the audit log, not encrypted

With --without-keys and no --passphrase-file nothing is encrypted.

Not included: models (pull them again), the prompt cache, the API token (a new one is generated),
federation membership (join again), private files (bizra secrets add), and external files that the
configuration refers to, such as a constitution or a certificate.";

/// Arguments of `bizra backup`.
#[derive(Debug, Args)]
#[command(after_help = CONTENTS)]
pub(super) struct BackupArgs {
    /// Backup directory to create
    to: PathBuf,
    /// Omit the signing keys; a restored node loses its identity unless they are saved elsewhere
    #[arg(long)]
    without_keys: bool,
    /// File with the passphrase that encrypts the backup [default: node.passphrase_file, or prompt]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

/// Arguments of `bizra restore`.
#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    /// Directory created by `bizra backup`; the data directory must not contain a database or signing keys yet
    #[arg(required_unless_present = "accept")]
    from: Option<PathBuf>,
    /// File with the passphrase of the backup [default: node.passphrase_file, or prompt]
    #[arg(long, value_name = "FILE", requires = "from")]
    passphrase_file: Option<PathBuf>,
    /// Confirm that the node that was backed up is no longer running, so that this node may vote in consensus. If no
    /// backup directory is given, applies to a data directory that was restored or copied earlier, and also
    /// acknowledges any data loss that the health check reports
    #[arg(long)]
    accept: bool,
}

/// Backs up the data directory, whether or not a node is running on it.
pub(super) fn backup(
    args: &BackupArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let bizra_config::NodeConfig { data_dir, passphrase_file } = target.config()?.node;
    if !data_dir.join(STORE_FILE).exists() {
        let text =
            format!("no node data found in {}; specify it with --data-dir", data_dir.display());
        return Err(CliError::Usage(text));
    }
    // The lock keeps a node from starting during the backup. A node that already holds it keeps running.
    let lock = match DirLock::acquire(&data_dir) {
        Ok(lock) => Some(lock),
        Err(LockError::Held { .. }) => None,
        Err(error) => return Err(error.into()),
    };
    let file = args.passphrase_file.as_deref();
    let passphrase = match file.or(passphrase_file.as_deref()) {
        _ if args.without_keys && file.is_none() => None,
        file => Some(passphrase::read_new_passphrase(
            file,
            "passphrase for the backup",
            PASSPHRASE_HINT,
        )?),
    };
    let is_encrypted = passphrase.is_some();
    let create_result = DirBuilder::new().mode(0o700).create(&args.to);
    create_result.map_err(|error| CliError::Usage(format!("{}: {error}", args.to.display())))?;
    let result = write_backup(args, &data_dir, lock.is_some(), passphrase);
    if result.is_err() {
        // A partial backup is useless. Ignore cleanup errors so that the original error is reported.
        let _ = fs::remove_dir_all(&args.to);
    }
    result?;
    let summary =
        json!({ "backup": args.to, "keys": !args.without_keys, "encrypted": is_encrypted });
    output.print(&summary, show::format_key_value_lines)
}

fn write_backup(
    args: &BackupArgs,
    data_dir: &Path,
    holds_dir_lock: bool,
    passphrase: Option<Passphrase>,
) -> Result<(), CliError> {
    let _spinner = Spinner::start("Writing the backup");
    if holds_dir_lock {
        run_crash_recovery(data_dir)?;
    }
    let config = data_dir.join(CONFIG_FILE);
    if let Some(passphrase) = passphrase {
        // The plaintext copy is an unnamed file, kept off the backup medium if the data directory has enough space.
        let has_space = available_disk_bytes(data_dir)
            > Some(2 * fs::metadata(data_dir.join(STORE_FILE))?.len());
        let mut plaintext = tempfile::tempfile_in(if has_space { data_dir } else { &args.to })?;
        snapshot_store_to_file(data_dir, plaintext.try_clone()?)?;
        plaintext.rewind()?;
        let encrypt = |from: File, name| {
            write_private_file(&encrypted_file_path(&args.to, name), |to| {
                encrypted_file::encrypt(from, to, &passphrase)
            })
        };
        encrypt(plaintext, STORE_FILE)?;
        if config.exists() {
            encrypt(File::open(config)?, CONFIG_FILE)?;
        }
        if !args.without_keys {
            Keystore::new(data_dir).copy_to(&args.to, || Ok::<_, CliError>(passphrase))?;
        }
    } else {
        snapshot_store_to_dir(data_dir, &args.to)?;
        if config.exists() {
            copy_file(data_dir, &args.to, CONFIG_FILE)?;
        }
    }
    copy_audit_log(data_dir, &args.to)?;
    Ok(File::open(&args.to)?.sync_all()?)
}

fn encrypted_file_path(dir: &Path, name: &str) -> PathBuf {
    dir.join(format!("{name}{ENCRYPTED_SUFFIX}"))
}

/// Creates a file (mode 0600), fills it and flushes it.
fn write_private_file(path: &Path, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    fill(&file)?;
    file.sync_all()
}

/// Copies the audit log, retrying if the node rotates it meanwhile.
///
/// The anchor file, which records the log's last position, is copied first: the log only grows, so the copy never looks
/// truncated.
fn copy_audit_log(from: &Path, to: &Path) -> Result<(), CliError> {
    for _ in 0..AUDIT_COPY_ATTEMPTS_MAX {
        let files = list_audit_files(from)?;
        if files.iter().any(|name| name == ANCHOR_NAME) {
            copy_file(from, to, ANCHOR_NAME)?;
        }
        files
            .iter()
            .filter(|name| *name != ANCHOR_NAME)
            .try_for_each(|name| copy_file(from, to, name))?;
        if list_audit_files(from)? == files {
            return Ok(());
        }
    }
    Err(CliError::Usage(
        "failed to copy the audit log: the node rotated its files during every attempt".to_owned(),
    ))
}

fn list_audit_files(dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().into_string().ok()));
    let names = names.collect::<io::Result<Vec<_>>>()?.into_iter().flatten();
    let is_audit = |name: &String| {
        name == ANCHOR_NAME || name == FILE_NAME || name.starts_with(ARCHIVE_PREFIX)
    };
    let mut names: Vec<_> = names.filter(is_audit).collect();
    names.sort_unstable();
    Ok(names)
}

fn copy_file(from: &Path, to: &Path, name: &str) -> Result<(), CliError> {
    let copy = || -> io::Result<()> {
        let to = to.join(name);
        fs::copy(from.join(name), &to)?;
        fs::set_permissions(&to, fs::Permissions::from_mode(0o600))?;
        File::open(to)?.sync_all()
    };
    copy().map_err(|error| CliError::Usage(format!("{}: {error}", from.join(name).display())))
}

/// Runs `bizra restore`: restores a backup into the data directory. With `--accept`, also records that the original
/// node has stopped, so that the restored node may vote in consensus.
pub(super) async fn restore(
    args: &RestoreArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let bizra_config::NodeConfig { data_dir, passphrase_file } = target.config()?.node;
    let _lock = DirLock::acquire(&data_dir)?;
    if let Some(from) = &args.from {
        restore_files(
            from,
            &data_dir,
            args.passphrase_file.as_deref().or(passphrase_file.as_deref()),
        )?;
    }
    // The first open reads the whole store, which detects torn writes.
    let spinner = Spinner::start("Checking the database");
    let store = Store::open(&data_dir, 0)?;
    drop(spinner);
    if args.accept {
        store.acknowledge_restored_copy().await?;
    }
    let owner = store.owner_node_id()?.map(|owner| owner.to_hex());
    let (accounts, revoked) = (store.list_accounts("", usize::MAX)?, store.revoked_keys()?);
    let suspended = accounts.iter().flat_map(|account| {
        account.keys.iter().filter(|key| key.is_suspended && !revoked.contains(&key.digest)).map(
            |key| match account.keys.len() {
                1 => account.name.clone(),
                _ => format!("{}:{}", account.name, key.label),
            },
        )
    });
    let suspended: Vec<_> = suspended.collect();
    if !suspended.is_empty() && !output.is_json {
        writeln!(
            output.errors,
            "API keys are suspended, since some may have been revoked after the backup. Start the node, then re-enable the valid ones with: bizra keys confirm {}",
            suspended.join(" ")
        )?;
    }
    let summary = json!({
        "data_dir": data_dir,
        "suspended_api_keys": suspended,
        "node_id": owner,
        "keys": data_dir.join(KEYS_DIR).exists(),
        "decides_on_proposals": store.database_copy_detected_ms().is_none(),
    });
    store.close();
    output.print(&summary, show::format_key_value_lines)
}

fn restore_files(
    backup_dir: &Path,
    data_dir: &Path,
    passphrase_file: Option<&Path>,
) -> Result<(), CliError> {
    let is_encrypted = encrypted_file_path(backup_dir, STORE_FILE).is_file();
    if !is_encrypted && !backup_dir.join(STORE_FILE).is_file() {
        let text = format!("{} is not a backup: {STORE_FILE} is missing", backup_dir.display());
        return Err(CliError::Usage(text));
    }
    // An interrupted restore leaves its staging directory behind. Keys are moved into place last and no node starts
    // without them, so files that are present without keys can be replaced.
    let staging_dir = data_dir.join(STAGING_DIR);
    let was_interrupted = staging_dir.join(KEYS_DIR).exists() && !data_dir.join(KEYS_DIR).exists();
    if let Some(existing) = [STORE_FILE, KEYS_DIR].iter().find(|name| data_dir.join(name).exists())
        && !was_interrupted
    {
        let text = format!(
            "{} already exists; move it and node.wal out of the data directory before restoring",
            data_dir.join(existing).display()
        );
        return Err(CliError::Usage(text));
    }
    if staging_dir.exists() {
        fs::remove_dir_all(&staging_dir)?;
    }
    let mut dir_builder = DirBuilder::new();
    dir_builder.mode(0o700).create(&staging_dir)?;
    let mut names = list_audit_files(backup_dir)?;
    names.extend(
        [CONFIG_FILE, STORE_FILE]
            .iter()
            .filter(|name| backup_dir.join(name).exists())
            .map(|&it| it.into()),
    );
    let (prompt, hint) = ("passphrase for the backup", "pass --passphrase-file FILE");
    let passphrase = is_encrypted
        .then(|| passphrase::read_existing_passphrase(passphrase_file, prompt, hint))
        .transpose()?;
    let _spinner = Spinner::start("Restoring the backup");
    names.iter().try_for_each(|name| copy_file(backup_dir, &staging_dir, name))?;
    if let Some(passphrase) = passphrase {
        for name in [CONFIG_FILE, STORE_FILE]
            .into_iter()
            .filter(|name| encrypted_file_path(backup_dir, name).exists())
        {
            let source = encrypted_file_path(backup_dir, name);
            let result = write_private_file(&staging_dir.join(name), |to| {
                encrypted_file::decrypt(File::open(&source)?, to, &passphrase)
            });
            result.map_err(|error| {
                let _ = fs::remove_dir_all(&staging_dir);
                CliError::Usage(format!("{}: {error}", source.display()))
            })?;
            names.push(name.to_owned());
        }
    }
    if backup_dir.join(KEYS_DIR).exists() {
        dir_builder.create(staging_dir.join(KEYS_DIR))?;
        for entry in fs::read_dir(backup_dir.join(KEYS_DIR))? {
            if let Ok(name) = entry?.file_name().into_string() {
                copy_file(backup_dir, &staging_dir, &format!("{KEYS_DIR}/{name}"))?;
            }
        }
        File::open(staging_dir.join(KEYS_DIR))?.sync_all()?;
        names.push(KEYS_DIR.to_owned());
    }
    File::open(&staging_dir)?.sync_all()?;
    // The old anchor describes the store that was moved away, and would make the backup look like data loss.
    let _ = fs::remove_file(data_dir.join(ANCHOR_FILE));
    for name in &names {
        fs::rename(staging_dir.join(name), data_dir.join(name))?;
        // Sync after each rename so that their order survives a power loss.
        File::open(data_dir)?.sync_all()?;
    }
    Ok(fs::remove_dir(&staging_dir)?)
}
