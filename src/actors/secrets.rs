//! Actor that redacts requests with each account's secrets, and stores their fingerprints. The rules are in
//! `bizra_domain::secrets`. Every change is stored before its reply, so a restart loses only caches.

mod shared;

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Read;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use bizra_api::secrets::{
    ForgetSecretsRequest, RegisterSecretsRequest, SecretList, SecretSourceStatus,
};
use bizra_cluster::Database;
use bizra_config::RedactionMode;
use bizra_domain::inference::InferenceRequest;
use bizra_domain::secrets::{
    AccountSecrets, FILE_BYTES_MAX, SecretRow, SecretSource, SourceName, row_prefix,
};
use bizra_gates::redaction::Redactor;
use bizra_os::clock;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};
use serde::de::IgnoredAny;
use tokio::sync::Mutex;
use tokio::time::Instant;
use tracing::warn;

use crate::actor::{Actor, ActorError, ActorMessageContext, run_blocking};
use crate::messages::secrets::{RestoredText, SecretsError, SecretsMsg, SecretsOwner};
use crate::reloadable::Reloadable;

/// Actor name in the supervision tree.
pub const NAME: &str = "secrets";

/// Number of accounts that stay in memory while idle.
const IDLE_ACCOUNTS_MAX: usize = 64;

/// The redaction settings, which a reload replaces.
#[derive(Clone, Debug)]
pub struct RedactionSetup {
    /// The rules and the node's key.
    pub redactor: Arc<Redactor>,
    /// Action for a request that contains a secret.
    pub mode: RedactionMode,
}

/// Actor that keeps secrets from external backends.
#[derive(Clone, Debug)]
pub struct SecretsActor {
    /// Database that holds the fingerprints.
    pub store: Arc<Store>,
    /// The settings in effect.
    pub setup: Reloadable<RedactionSetup>,
    /// The replicas' database, which then holds them instead.
    pub database: Option<Database>,
}

/// An account's secrets; `None` until they are read from the store. Its requests take turns.
type AccountSlot = Arc<Mutex<Option<LoadedSecrets>>>;

/// An account's secrets in memory.
#[derive(Debug)]
pub struct LoadedSecrets {
    secrets: AccountSecrets,
    /// On a replica, how they relate to the database.
    copy: Option<shared::CopyState>,
}

impl Actor for SecretsActor {
    type Msg = SecretsMsg;
    /// The accounts in use, each with the time of its last request.
    type State = HashMap<SecretsOwner, (AccountSlot, Instant)>;
    /// Mailbox size: every request that the router has admitted may be here.
    const MAILBOX_CAPACITY: usize = 4096;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<Self::State, ActorError> {
        Ok(HashMap::new())
    }

    async fn handle(
        &self,
        message: SecretsMsg,
        context: ActorMessageContext,
        accounts: &mut Self::State,
    ) -> Result<(), ActorError> {
        let mut open = |owner: SecretsOwner| self.open_account(accounts, owner);
        match message {
            SecretsMsg::Redact { owner, destination, request, reply } => {
                let work = open(owner).update_for_request(request, move |secrets, request| {
                    reread_changed_files(secrets);
                    let mut request = Box::new(request);
                    let redaction = secrets.redact(&mut request, &destination, clock::now_ms())?;
                    for SourceName { name, .. } in &redaction.newly_exposed {
                        warn!(
                            actor = NAME,
                            destination,
                            source = name,
                            "a secret was sent before it was known; rotate it"
                        );
                    }
                    Ok((request, redaction))
                });
                context.spawn_reply(reply, work);
            }
            SecretsMsg::Observe { owner, request, reply } => {
                let work = open(owner).update_for_request(request, move |secrets, mut request| {
                    secrets.observe(&mut request, clock::now_ms());
                    Ok(())
                });
                context.spawn_reply(reply, work);
            }
            SecretsMsg::RecordUnsent { owner, sequence, reply } => {
                let work = open(owner).update(Outage::GoOn, move |secrets| {
                    secrets.forget_sent(sequence);
                    Ok(())
                });
                context.spawn_reply(reply, work);
            }
            SecretsMsg::RememberRestored { owner, restored, reply } => {
                let work = open(owner).update(Outage::GoOn, move |secrets| {
                    for RestoredText(text, ranges) in &restored {
                        secrets.remember_restored(text, ranges, clock::now_ms());
                    }
                    Ok(())
                });
                context.spawn_reply(reply, work);
            }
            SecretsMsg::Register { owner, request, reply } => {
                let (may_read_files, warnings) = (owner.is_node_owner(), self.warnings());
                let work = open(owner).update(Outage::Fail, move |secrets| {
                    let rejected = register(secrets, &request, may_read_files);
                    Ok(SecretList { rejected, ..list(secrets, &warnings) })
                });
                context.spawn_reply(reply, work);
            }
            SecretsMsg::List { owner, reply } => {
                let (warnings, account) = (self.warnings(), open(owner));
                context.spawn_reply(reply, async move {
                    let warnings = [warnings, account.import_warnings().await?].concat();
                    let list = move |secrets: &mut _| {
                        reread_changed_files(secrets);
                        Ok(list(secrets, &warnings))
                    };
                    account.update(Outage::Fail, list).await
                });
            }
            SecretsMsg::Forget {
                owner,
                selection: ForgetSecretsRequest { names, remembered },
                reply,
            } => {
                let warnings = self.warnings();
                let work = open(owner).update(Outage::Fail, move |secrets| {
                    let is_registered = |name: &String| {
                        !name.is_empty() && secrets.sources().any(|it| it.id.name == *name)
                    };
                    if let Some(unknown) = names.iter().find(|it| !is_registered(it)) {
                        return Err(SecretsError::Unknown(unknown.clone()));
                    }
                    secrets.remove(|it| {
                        if it.name.is_empty() { remembered } else { names.contains(&it.name) }
                    });
                    Ok(list(secrets, &warnings))
                });
                context.spawn_reply(reply, work);
            }
            SecretsMsg::Refresh { reply } => {
                let loaded =
                    accounts.iter().map(|(owner, (slot, _))| self.account(owner.clone(), slot));
                context.spawn_reply(reply, shared::refresh(loaded.collect()));
            }
            SecretsMsg::EraseAccount { account, reply } => {
                // A storage id is the account's name, for a key with `#` and an id.
                let is_erased = |owner: &SecretsOwner| owner.0.split('#').next() == Some(&account);
                let slots: Vec<_> = accounts
                    .iter()
                    .filter(|it| is_erased(it.0))
                    .map(|it| Arc::clone(&it.1.0))
                    .collect();
                let store = Arc::clone(&self.store);
                context.spawn_reply(reply, async move {
                    let mut guards = Vec::new();
                    for slot in slots {
                        guards.push(slot.lock_owned().await);
                    }
                    guards.iter_mut().for_each(|it| **it = None);
                    let mut batch = KeyValueWriteBatch::default();
                    for separator in ['#', '/'] {
                        batch
                            .remove_prefix(KeyValueTable::Secrets, format!("{account}{separator}"));
                    }
                    Ok(store.write_rows(batch).await?)
                });
            }
        }
        Ok(())
    }
}

impl SecretsActor {
    fn open_account(&self, accounts: &mut <Self as Actor>::State, owner: SecretsOwner) -> Account {
        if accounts.len() > IDLE_ACCOUNTS_MAX {
            let idle = accounts.iter().filter(|(_, (slot, _))| Arc::strong_count(slot) == 1);
            if let Some(oldest) =
                idle.min_by_key(|(_, (_, used_at))| *used_at).map(|it| it.0.clone())
            {
                accounts.remove(&oldest);
            }
        }
        let (slot, used_at) =
            accounts.entry(owner.clone()).or_insert_with(|| (Arc::default(), Instant::now()));
        *used_at = Instant::now();
        self.account(owner, slot)
    }

    fn account(&self, owner: SecretsOwner, slot: &AccountSlot) -> Account {
        let redactor = Arc::clone(&self.setup.get().redactor);
        Account {
            store: Arc::clone(&self.store),
            database: self.database.clone(),
            slot: Arc::clone(slot),
            redactor,
            owner,
        }
    }

    fn warnings(&self) -> Vec<String> {
        let warning = "nothing is redacted, because inference.redaction.mode is \"allow\"";
        Vec::from_iter((self.setup.get().mode == RedactionMode::Allow).then(|| warning.to_owned()))
    }
}

/// Access to one account's secrets.
struct Account {
    store: Arc<Store>,
    database: Option<Database>,
    slot: AccountSlot,
    redactor: Arc<Redactor>,
    owner: SecretsOwner,
}

/// Handling of an operation while the replica's database is unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    /// Use the secrets in memory, if any.
    GoOn,
    Fail,
}

impl Account {
    /// Like [`Self::update`], with a copy of `request` for `work`.
    async fn update_for_request<T: Send + 'static>(
        self,
        request: Arc<InferenceRequest>,
        work: impl Fn(&mut AccountSecrets, InferenceRequest) -> Result<T, SecretsError> + Send + 'static,
    ) -> Result<T, SecretsError> {
        self.update(Outage::GoOn, move |secrets| work(secrets, (*request).clone())).await
    }

    /// Runs `work` on a blocking thread, and stores what it has changed. A replica runs it again after a concurrent change.
    async fn update<T: Send + 'static>(
        self,
        outage: Outage,
        work: impl Fn(&mut AccountSecrets) -> Result<T, SecretsError> + Send + 'static,
    ) -> Result<T, SecretsError> {
        if let Some(database) = &self.database {
            return Box::pin(self.update_shared(database, outage, work)).await;
        }
        let slot = Arc::clone(&self.slot);
        let mut guard = Arc::clone(&slot).lock_owned().await;
        let task = run_blocking(move || {
            let prefix = row_prefix(&self.owner.0, &self.redactor);
            let mut batch = KeyValueWriteBatch::default();
            // Left empty by a panic, so that the next request reads the store again.
            let mut secrets = match guard
                .take()
                .map(|it| it.secrets)
                .filter(|it| it.has_key_of(&self.redactor))
            {
                Some(secrets) => secrets,
                None => self.load(&prefix, &mut batch)?,
            };
            secrets.set_redactor(&self.redactor);
            let output = work(&mut secrets);
            for (key, row) in
                guard.insert(LoadedSecrets { secrets, copy: None }).secrets.take_changed_rows()
            {
                match row {
                    Some(row) => batch.put(KeyValueTable::Secrets, format!("{prefix}{key}"), &row),
                    None => batch.remove(KeyValueTable::Secrets, format!("{prefix}{key}")),
                }
            }
            // Queued under the lock and awaited outside, so that concurrent requests keep their order and share a commit.
            Ok::<_, StoreError>((output, self.store.queue_rows(batch)))
        });
        let (output, write) = task.await?;
        if let Err(error) = write.await {
            *slot.lock().await = None;
            return Err(error.into());
        }
        output
    }

    /// Reads the rows whose keys start with `prefix`. Others were made with a key that is lost, and `batch` removes them.
    fn load(
        &self,
        prefix: &str,
        batch: &mut KeyValueWriteBatch,
    ) -> Result<AccountSecrets, StoreError> {
        let rows: Vec<SecretRow> = self.store.rows_with_prefix(KeyValueTable::Secrets, prefix)?;
        let any_key = format!("{}/", self.owner.0);
        if rows.is_empty()
            && !self
                .store
                .rows_with_prefix::<IgnoredAny>(KeyValueTable::Secrets, &any_key)?
                .is_empty()
        {
            warn!(
                actor = NAME,
                account = self.owner.0,
                "the file redaction-key was lost, and with it all known secrets; run bizra secrets add again"
            );
            batch.remove_prefix(KeyValueTable::Secrets, any_key);
        }
        Ok(AccountSecrets::new(Arc::clone(&self.redactor), &self.owner.scope(), rows))
    }
}

impl From<StoreError> for SecretsError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::DiskFull { .. } => Self::DiskFull(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// Registers the sources of `request`, and returns the reasons for those that were rejected.
fn register(
    secrets: &mut AccountSecrets,
    request: &RegisterSecretsRequest,
    may_read_files: bool,
) -> Vec<String> {
    let mut rejected = Vec::new();
    for source in &request.sources {
        let id = SourceName { machine: request.machine.clone(), name: source.name.clone() };
        if let Err(error) = secrets.register(&id, &source.content, clock::now_ms()) {
            rejected.push(error.to_string());
        } else if may_read_files
            && id.name.starts_with('/')
            && let Some(stamp) = file_stamp(&id.name)
            // The same content shows that it is the same file.
            && read_file(&id.name).is_some_and(|it| it == source.content)
        {
            secrets.set_stamp(&id, stamp);
        }
    }
    rejected
}

/// Registers the new content of the files that the node can read itself. Done for each request, since an agent may write
/// a secret and read it back at once.
fn reread_changed_files(secrets: &mut AccountSecrets) {
    let changed = |it: &SecretSource| {
        let stamp = it.stamp.and_then(|old| file_stamp(&it.id.name).filter(|new| *new != old))?;
        Some((it.id.clone(), stamp))
    };
    for (id, stamp) in secrets.sources().filter_map(changed).collect::<Vec<_>>() {
        let Some(content) = read_file(&id.name) else { continue };
        if let Err(error) = secrets.register(&id, &content, clock::now_ms()) {
            warn!(actor = NAME, %error, "the new content of a private file is not protected");
        }
        secrets.set_stamp(&id, stamp);
    }
}

/// Returns the size and the modification time of a regular file.
fn file_stamp(path: &str) -> Option<(u64, u64)> {
    let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
    let modified = metadata.modified().ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some((metadata.len(), modified.as_nanos().try_into().ok()?))
}

/// Reads a file, and one byte more than the limit, so that a larger one is rejected.
fn read_file(path: &str) -> Option<String> {
    let mut bytes = Vec::new();
    File::open(path).ok()?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn list(secrets: &AccountSecrets, warnings: &[String]) -> SecretList {
    let mut list = SecretList { warnings: warnings.to_vec(), ..SecretList::default() };
    for source in secrets.sources() {
        let exposed_to = source.exposed_to.iter().cloned().collect();
        if source.id.name.is_empty() {
            (list.remembered, list.remembered_exposed_to) =
                (source.fingerprint_count(), exposed_to);
            continue;
        }
        list.sources.push(SecretSourceStatus {
            name: source.id.name.clone(),
            machine: source.id.machine.clone(),
            lines: source.lines,
            weak_lines: source.weak_lines,
            fingerprints: source.fingerprint_count(),
            updated_ms: source.updated_ms,
            followed: source.stamp.is_some(),
            exposed_to,
        });
    }
    list
}
