//! `bizra identity`: manages signing keys through the running node, or directly in the data directory if none is
//! running.

use std::io::Read;
use std::path::Path;

use bizra_api::identity::{
    ActivateIdentityRequest, IdentityGenerateRequest, IdentityResponse, KeystoreResponse,
    RotateIdentityRequest, SignRequest, SignatureVerifyRequest, SigningKeyWithRotationRecord,
};
use bizra_config::{Config, ValueSource};
use bizra_os::{clock, private_file};
use bizra_proof::id::NodeId;
use bizra_proof::identity::IdentityInfo;
use bizra_proof::json;
use bizra_proof::rotation::KeyRotation;
use bizra_store::keystore::{FILE_BYTES_MAX, Keystore};
use bizra_store::lock::{DirLock, LockError};
use bizra_terminal::error::CliError;
use bizra_terminal::passphrase;
use serde::Serialize;
use serde_json::{Value, json};

use crate::args::{IdentityCommand, KeystoreCommand};
use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::{CommandOutputStreams, open_input, text_or_stdin};
use crate::show;
use crate::target::running_node_address;

/// Maximum size of a file of key rotation records, in bytes; enough for all records of a full keystore.
const RECORDS_BYTES_MAX: u64 = 256 << 10;

/// Hint on supplying the keystore passphrase without a terminal.
const KEYSTORE_PASSPHRASE_HINT: &str =
    "set BIZRA_PASSPHRASE_FILE to a file that contains the passphrase";
/// Hint on supplying the passphrase of an exported key without a terminal.
const EXPORT_PASSPHRASE_HINT: &str = "pass --passphrase-file FILE";
/// Hint on supplying a new passphrase without a terminal.
const NEW_PASSPHRASE_HINT: &str = "pass --new-passphrase-file FILE";

/// Runs a `bizra identity` subcommand and returns the exit code.
pub(super) async fn run_identity_command(
    command: IdentityCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        IdentityCommand::Sign { message, raw } => {
            let body = SignRequest {
                message: Some(text_or_stdin(message)?),
                message_b64: None,
                raw: Some(raw),
            };
            let response = target.client()?.post(&["identity", "sign"], &body).await?;
            output.print(&response, show::format_key_value_lines)
        }
        IdentityCommand::Verify { message, signature, public_key } => {
            let body = SignatureVerifyRequest {
                message: Some(text_or_stdin(message)?),
                message_b64: None,
                signature,
                public_key,
            };
            let response = target.client()?.post(&["identity", "verify"], &body).await?;
            output.print_pass_fail_result(&response, "valid", show::format_key_value_lines)
        }
        IdentityCommand::List => match choose_keystore_backend(target, false).await? {
            KeystoreBackend::Node(node) => {
                let client = node.client.clone();
                output.print_response(
                    &client,
                    &node.get("identity").await?,
                    show::format_identities,
                )
            }
            KeystoreBackend::Offline(offline) => {
                let stored = offline.unlock_keystore()?.read_identities()?;
                let identities = stored.iter().map(|it| SigningKeyWithRotationRecord {
                    identity: it.info.clone().into(),
                    rotation: it.info.rotation.as_ref().map(|record| record.to_json()),
                });
                let response = KeystoreResponse { identities: identities.collect() };
                output.print(&json!(response), |_| show::format_identities(&response))
            }
        },
        IdentityCommand::Generate { label, idle } => {
            let response = match choose_keystore_backend(target, true).await? {
                KeystoreBackend::Node(node) => {
                    let body = IdentityGenerateRequest { label, activate: Some(!idle) };
                    node.post("generate", &body).await?
                }
                KeystoreBackend::Offline(offline) => {
                    to_json(offline.unlock_keystore()?.generate_identity(label, !idle)?)
                }
            };
            output.print(&response, show::format_key_value_lines)
        }
        IdentityCommand::Activate { node_id } => {
            let response = match choose_keystore_backend(target, true).await? {
                KeystoreBackend::Node(node) => {
                    node.post("activate", &ActivateIdentityRequest { node_id: node_id.to_hex() })
                        .await?
                }
                KeystoreBackend::Offline(offline) => {
                    to_json(offline.unlock_keystore()?.activate(node_id)?)
                }
            };
            output.print(&response, show::format_key_value_lines)
        }
        IdentityCommand::Rotate { label } => {
            let response = match choose_keystore_backend(target, true).await? {
                KeystoreBackend::Node(node) => {
                    node.post("rotate", &RotateIdentityRequest { label }).await?
                }
                KeystoreBackend::Offline(offline) => {
                    let rotated = offline.unlock_keystore()?.rotate(label, clock::now_ms())?;
                    let rotation = Some(rotated.rotation.to_json());
                    json!(SigningKeyWithRotationRecord { identity: rotated.new.into(), rotation })
                }
            };
            output.print(&response, show::format_key_rotation)
        }
        IdentityCommand::VerifyRotation { file } => output.print_pass_fail_result(
            &verify_key_rotation_file(&file)?,
            "valid",
            show::format_rotation_records,
        ),
        IdentityCommand::Keystore(command) => output.print(
            &run_keystore_command(command, &OfflineKeystore::open(target)?)?,
            show::format_key_value_lines,
        ),
    }
}

/// Runs a keystore command on the data directory. The node's API does not offer keystore commands, so that the API token is
/// not enough to extract private keys.
fn run_keystore_command(
    command: KeystoreCommand,
    offline: &OfflineKeystore,
) -> Result<Value, CliError> {
    match command {
        KeystoreCommand::Export { node_id, out, passphrase_file } => {
            let keystore = offline.unlock_keystore()?;
            let identities = keystore.read_identities()?;
            let active = identities.first().map(|identity| identity.info.node_id);
            let id = node_id.or(active).ok_or_else(|| no_identity_error(offline))?;
            let file = passphrase_file.as_deref();
            let passphrase = passphrase::read_new_passphrase(
                file,
                "passphrase for the exported key",
                EXPORT_PASSPHRASE_HINT,
            )?;
            private_file::write_new(&out, &keystore.export(id, &passphrase)?)?;
            Ok(json!({ "node_id": id.to_hex(), "file": out }))
        }
        KeystoreCommand::Import { file, label, passphrase_file } => {
            let keystore = offline.unlock_keystore()?;
            let export = read_bounded(&file, FILE_BYTES_MAX as u64)?;
            let passphrase_path = passphrase_file.as_deref();
            let passphrase = passphrase::read_existing_passphrase(
                passphrase_path,
                "passphrase for the exported key",
                EXPORT_PASSPHRASE_HINT,
            )?;
            Ok(to_json(keystore.import(&export, &passphrase, label)?))
        }
        KeystoreCommand::Encrypt => {
            let keystore = &offline.keystore;
            if !keystore.is_encrypted()? && keystore.read_identities()?.is_empty() {
                return Err(no_identity_error(offline));
            }
            if keystore.is_encrypted()? {
                let text = "the keystore is already encrypted; `bizra identity passwd` changes its \
                            passphrase";
                return Err(CliError::Usage(text.to_owned()));
            }
            let file = offline.config.node.passphrase_file.as_deref();
            let prompt = "keystore passphrase";
            keystore.encrypt(&passphrase::read_new_passphrase(
                file,
                prompt,
                KEYSTORE_PASSPHRASE_HINT,
            )?)?;
            Ok(json!({ "encrypted": true, "identities": keystore.read_identities()?.len() }))
        }
        KeystoreCommand::Decrypt => {
            let keystore = offline.unlock_keystore()?;
            keystore.decrypt()?;
            Ok(json!({ "encrypted": false, "identities": keystore.read_identities()?.len() }))
        }
        KeystoreCommand::Passwd { new_passphrase_file } => {
            let keystore = offline.unlock_keystore()?;
            let file = new_passphrase_file.as_deref();
            let passphrase =
                passphrase::read_new_passphrase(file, "new passphrase", NEW_PASSPHRASE_HINT)?;
            keystore.change_passphrase(&passphrase)?;
            Ok(json!({ "encrypted": true, "identities": keystore.read_identities()?.len() }))
        }
    }
}

fn no_identity_error(keystore: &OfflineKeystore) -> CliError {
    let dir = keystore.config.node.data_dir.display();
    CliError::Usage(format!("no identity in {dir}; create one with: bizra identity generate"))
}

/// Way to access the signing keys: through a running node's API, or directly on disk.
enum KeystoreBackend {
    Node(IdentityApiClient),
    Offline(Box<OfflineKeystore>),
}

/// Client for the identity endpoints of a running node.
struct IdentityApiClient {
    client: NodeClient,
    /// Error from locking the data directory, if that was attempted.
    lock_error: Option<LockError>,
}

impl IdentityApiClient {
    async fn get(self, path: &str) -> Result<Value, CliError> {
        let result = self.client.get(&[path]).await;
        result.map_err(|error| with_data_dir_lock_error(error, self.lock_error))
    }

    async fn post(self, path: &str, body: &impl Serialize) -> Result<Value, CliError> {
        let result = self.client.post(&["identity", path], body).await;
        result.map_err(|error| with_data_dir_lock_error(error, self.lock_error))
    }
}

/// Extends a "node unreachable" error with `lock_error`, the failure to lock the data directory, if there was one.
/// Returns other errors unchanged.
fn with_data_dir_lock_error(error: CliError, lock_error: Option<LockError>) -> CliError {
    match (error, lock_error) {
        (CliError::Unreachable { url, .. }, Some(lock)) => {
            CliError::LockedAndUnreachable { lock, url }
        }
        (error, _) => error,
    }
}

/// Direct access to the keystore of a data directory on which no node is running.
struct OfflineKeystore {
    config: Config,
    keystore: Keystore,
    /// Lock on the data directory; `None` if the directory does not exist and should not be created.
    _lock: Option<DirLock>,
}

impl OfflineKeystore {
    fn open(target: &NodeConnectionOptions) -> Result<Self, CliError> {
        let config = target.config()?;
        let lock = DirLock::acquire(&config.node.data_dir)?;
        Ok(Self::new(config, Some(lock)))
    }

    fn new(config: Config, lock: Option<DirLock>) -> Self {
        let keystore = Keystore::new(&config.node.data_dir);
        Self { config, keystore, _lock: lock }
    }

    fn unlock_keystore(&self) -> Result<&Keystore, CliError> {
        passphrase::unlock(&self.keystore, self.config.node.passphrase_file.as_deref())?;
        Ok(&self.keystore)
    }
}

/// Decides whether to access the signing keys through a running node's API or directly in the data directory.
///
/// Uses the API if `--url` is given or a node holds the directory's lock. If no data directory is configured, also uses
/// any node that responds, such as one in a container. With `creates_data_dir`, a missing directory is created.
async fn choose_keystore_backend(
    target: &NodeConnectionOptions,
    creates_data_dir: bool,
) -> Result<KeystoreBackend, CliError> {
    if target.url.is_some() {
        return Ok(KeystoreBackend::Node(IdentityApiClient {
            client: target.client()?,
            lock_error: None,
        }));
    }
    let (config, sources) = target.config_with_sources()?;
    let is_data_dir_configured = sources.source_of("node.data_dir") != ValueSource::Default;
    let data_dir = &config.node.data_dir;
    let mut lock = None;
    if running_node_address(data_dir)?.is_some() {
        return Ok(KeystoreBackend::Node(IdentityApiClient {
            client: target.client()?,
            lock_error: None,
        }));
    }
    if data_dir.exists() {
        match DirLock::acquire(data_dir) {
            Ok(acquired) => lock = Some(acquired),
            Err(error @ LockError::Held { .. }) => {
                return Ok(KeystoreBackend::Node(IdentityApiClient {
                    client: target.client()?,
                    lock_error: Some(error),
                }));
            }
            Err(error) => return Err(error.into()),
        }
    }
    if !is_data_dir_configured {
        let client = target.client()?;
        match client.get(&["health"]).await {
            Err(CliError::Unreachable { .. }) => {}
            _ => return Ok(KeystoreBackend::Node(IdentityApiClient { client, lock_error: None })),
        }
    }
    if lock.is_none() && creates_data_dir {
        lock = Some(DirLock::acquire(data_dir)?);
    }
    Ok(KeystoreBackend::Offline(Box::new(OfflineKeystore::new(config, lock))))
}

/// Serializes an identity in the format of the node's API.
fn to_json(info: IdentityInfo) -> Value {
    json!(IdentityResponse::from(info))
}

/// Verifies all rotation records in a file: a single record, an array, or the output of `rotate` or `list`.
fn verify_key_rotation_file(file: &Path) -> Result<Value, CliError> {
    let verdict = |reason: Option<String>, records: Vec<Value>| json!({ "valid": reason.is_none(), "reason": reason, "records": records });
    let value = match json::parse(&read_bounded(file, RECORDS_BYTES_MAX)?) {
        Ok(value) => value,
        Err(error) => return Ok(verdict(Some(error.to_string()), Vec::new())),
    };
    let candidates = match &value {
        Value::Array(records) => records.iter().collect(),
        Value::Object(object) => match (object.get("rotation"), object.get("identities")) {
            (Some(record), _) => vec![record],
            (None, Some(Value::Array(identities))) => identities
                .iter()
                .map(|it| &it["rotation"])
                .filter(|record| !record.is_null())
                .collect(),
            (None, _) => vec![&value],
        },
        _ => vec![&value],
    };
    let mut records = Vec::with_capacity(candidates.len());
    for candidate in &candidates {
        match KeyRotation::from_json(candidate) {
            Ok(record) => records.push(json!({
                "old_node_id": record.old_key().node_id().to_hex(),
                "new_node_id": record.new_key().node_id().to_hex(),
                "old_public_key": record.old_key().to_hex(),
                "new_public_key": record.new_key().to_hex(),
                "at": record.rotated_at(),
            })),
            Err(error) => return Ok(verdict(Some(error.to_string()), records)),
        }
    }
    let is_empty = candidates.is_empty();
    Ok(verdict(is_empty.then(|| "no rotation record found".to_owned()), records))
}

fn read_bounded(file: &Path, bytes_max: u64) -> Result<Vec<u8>, CliError> {
    let mut bytes = Vec::new();
    let result = open_input(file)?.take(bytes_max + 1).read_to_end(&mut bytes);
    result.map_err(|error| CliError::Usage(format!("{}: {error}", file.display())))?;
    if bytes.len() as u64 > bytes_max {
        let text = format!("{} is larger than {bytes_max} bytes", file.display());
        return Err(CliError::Usage(text));
    }
    Ok(bytes)
}

/// Parses a node id argument.
pub(super) fn parse_node_id(text: &str) -> Result<NodeId, String> {
    NodeId::from_hex(text).map_err(|_| "expected a node id of 32 lower-case hex digits".to_owned())
}
