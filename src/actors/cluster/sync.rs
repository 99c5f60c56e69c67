//! Exchanges accounts, the owner's tokens and budget leases with the database.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_cluster::protocol::{
    AccountWriteBack, ApiKeyRow, Bytea, OwnerTokens, RegisterRequest, SyncCursor, SyncRequest,
    WriteBackRequest,
};
use bizra_cluster::{DatabaseConnection, NotificationChannel};
use bizra_domain::ledger::{
    Account, AccountLookup, AccountUpdate, Reconciliation, utc_days_since_epoch,
};
use bizra_os::{clock, machine};
use bizra_proof::digest::sha256_hex;
use bizra_store::{
    KeyValueWriteBatch, ReplicaClusterMembership, ReplicaRecord, RevokedKeys, Store, StoreError,
    token_file,
};
use serde_json::json;
use tokio::time::timeout;
use tracing::{info, warn};
use zeroize::Zeroizing;

use super::ClusterActor;
use crate::actor::run_blocking;
use crate::messages::cluster::ClusterError;

/// Number of accounts that are read from the database at once.
const ACCOUNTS_PER_PAGE: usize = 1000;

/// Age at which the stored time of a sync is renewed, in milliseconds. A restart shortens the grace period by up to this.
const SYNC_TIME_AGE_MS_MAX: u64 = 10_000;

/// Longest wait for a write to the local store, which stays queued afterwards. A slow disk must not delay revocations.
const LOCAL_WRITE_TIMEOUT: Duration = Duration::from_millis(400);

/// Longest wait for that write when the replica stops. No later sync follows, so without the write its leases would stay
/// reserved until it returns.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(4);

/// Point in a replica's life at which it syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncPhase {
    Running,
    Stopping { has_uploaded_all: bool },
}

/// Database connection on which this replica has registered, with its sync progress.
#[derive(Debug)]
pub(super) struct SyncSession {
    pub(super) connection: DatabaseConnection,
    pub(super) cluster: String,
    /// Whether the node has joined the cluster with this session.
    pub(super) is_new_member: bool,
    epoch: u64,
    cursor: SyncCursor,
    /// This replica's own token.
    token: Zeroizing<String>,
    /// The tokens that are in force.
    tokens: OwnerTokens,
    /// Name up to which this session has compared the replica's accounts with the database's; `None` once it has compared all.
    compared_until: Option<String>,
    /// Time of a sync as it is on disk, in Unix milliseconds.
    saved_sync_ms: i64,
    /// Revocations from before this session. Later ones have raised their account's version.
    revoked: RevokedKeys,
    /// Version of the leases that is on disk.
    saved_lease_version: Option<u64>,
    /// State besides accounts that is not in the data directory yet.
    unsaved: UnsavedState,
}

#[derive(Debug, Default)]
struct UnsavedState {
    has_token: bool,
    has_tokens: bool,
    confirmed_revocations: Vec<String>,
}

impl SyncSession {
    pub(super) async fn open(actor: &ClusterActor, is_joining: bool) -> Result<Self, ClusterError> {
        let notifier = Arc::clone(actor.accounts.cluster_sync_notifier());
        let connection =
            actor.database.settings().listen(NotificationChannel::Sync, notifier).await?;
        let membership = actor.store.run_blocking(Store::cluster_membership).await?;
        let dir = actor.data_dir.clone();
        let stored_token = run_blocking(move || token_file::read(&dir).ok()).await;
        let unsaved = UnsavedState { has_token: stored_token.is_none(), ..UnsavedState::default() };
        let token =
            stored_token.map_or_else(token_file::generate, Ok).map_err(ClusterError::new)?;
        // Before the accounts are imported, since one may have the name of another whose removal was lost.
        if let Some(ReplicaClusterMembership { cluster, .. }) = membership.clone() {
            let hash = sha256_hex(token.as_bytes());
            let (deletions, secrets) =
                (actor.database.recent_deletions(), actor.database.recent_secrets());
            let read = move |store: &Store| {
                let mut tokens: OwnerTokens =
                    store.replica_record(&cluster, ReplicaRecord::Tokens)?;
                let version = store.replica_record(&cluster, ReplicaRecord::TokenVersion)?;
                if tokens.version < version {
                    tokens = OwnerTokens { version, hashes: vec![hash] };
                }
                let erasures = store.applied_erasures(&cluster)?;
                Ok(WriteBackRequest {
                    cluster,
                    tokens,
                    erasures,
                    deletions,
                    secrets,
                    accounts: Vec::new(),
                })
            };
            write_back(actor, &connection, &actor.store.run_blocking(read).await?).await?;
        }
        let is_member = membership.is_some();
        let read = move |store: &Store| {
            let mut accounts =
                if is_joining { store.list_accounts("", usize::MAX)? } else { Vec::new() };
            let revoked = store.revoked_keys()?;
            accounts.iter_mut().for_each(|it| it.keys.retain(|key| !revoked.contains(&key.digest)));
            Ok((accounts, revoked, if is_member { None } else { store.oldest_envelope_id()? }))
        };
        let (accounts, revoked, first_envelope) = actor.store.run_blocking(read).await?;
        let request = RegisterRequest {
            first_envelope: first_envelope.map(|id| Bytea(id.0)),
            is_joining,
            grace_seconds: actor.grace.map(|it| it.as_secs()),
            replica: &actor.replica,
            name: machine::hostname(),
            cluster: membership.as_ref().map(|it| it.cluster.as_str()),
            token_hash: sha256_hex(token.as_bytes()),
            keys: accounts.into_iter().map(|it| to_imported_row(it, is_member)).collect(),
        };
        let response = connection.register(&request).await?;
        let is_new_member = request.cluster != Some(response.cluster.as_str());
        if is_new_member {
            info!(
                cluster = response.cluster,
                replica = actor.replica,
                "joined the cluster as a replica"
            );
            let (cluster, replica) = (response.cluster.clone(), actor.replica.clone());
            let membership =
                ReplicaClusterMembership { cluster, replica, last_erasure: response.last_erasure };
            actor.store.save_cluster_membership(&membership).await?;
        }
        let cluster = response.cluster.clone();
        let read =
            move |store: &Store| store.replica_record::<u64>(&cluster, ReplicaRecord::Revision);
        let mut cursor = SyncCursor::default();
        // After a failover the numbers may stand for other changes. The comparison finds those.
        cursor.revision = response.revision.min(actor.store.run_blocking(read).await?);
        actor.accounts.lock_key_registry().reset_quota_sync_on_reconnect();
        let mut session = Self {
            connection,
            cluster: response.cluster,
            is_new_member,
            epoch: response.epoch,
            cursor,
            token,
            tokens: OwnerTokens::default(),
            compared_until: Some(String::new()),
            saved_sync_ms: 0,
            revoked,
            saved_lease_version: None,
            unsaved,
        };
        session.apply_tokens(actor, response.tokens).await?;
        Ok(session)
    }

    /// Brings the replica up to date, and compares one more page of accounts if not all have been.
    pub(super) async fn sync(
        &mut self,
        actor: &ClusterActor,
        phase: SyncPhase,
    ) -> Result<(), ClusterError> {
        if phase == (SyncPhase::Stopping { has_uploaded_all: true }) {
            // Fails in an outage that the replica has not noticed yet, which must leave it its grace period.
            self.sync_page(actor, SyncPhase::Stopping { has_uploaded_all: false }).await?;
            // Revocations do not wait for a stopped replica, so it must not trust its accounts again before it has synced.
            let mut batch = KeyValueWriteBatch::default();
            batch.put_replica_record(&self.cluster, ReplicaRecord::SyncedMs, &0);
            timeout(FINAL_WRITE_TIMEOUT, actor.store.write_rows(batch))
                .await
                .map_err(ClusterError::new)??;
        }
        let mut synced_ms = clock::now_ms();
        while !self.sync_page(actor, phase).await? {
            self.save(actor, None).await;
            synced_ms = clock::now_ms();
        }
        if phase != SyncPhase::Running {
            self.save(actor, None).await;
            return Ok(());
        }
        self.confirm_revocations(actor).await?;
        self.compare_page(actor).await?;
        let synced_ms = (!self.is_comparing()).then_some(synced_ms);
        synced_ms.into_iter().for_each(|it| actor.trust_accounts_of(it));
        self.save(actor, synced_ms).await;
        Ok(())
    }

    /// Exchanges leases and applies a page of changes. Returns whether that was the last.
    async fn sync_page(
        &mut self,
        actor: &ClusterActor,
        phase: SyncPhase,
    ) -> Result<bool, ClusterError> {
        let (now_ms, is_stopping) = (clock::now_ms(), phase != SyncPhase::Running);
        let reports = actor.accounts.lock_key_registry().take_quota_reports(now_ms, is_stopping);
        let write_timeout = if is_stopping { FINAL_WRITE_TIMEOUT } else { LOCAL_WRITE_TIMEOUT };
        let may_release = self.save_budget_leases(actor, write_timeout).await;
        let request = SyncRequest {
            replica: &actor.replica,
            epoch: self.epoch,
            cursor: &self.cursor,
            day: utc_days_since_epoch(now_ms),
            reports,
            may_release,
            accounts_max: ACCOUNTS_PER_PAGE,
            is_stopped: phase == SyncPhase::Stopping { has_uploaded_all: true },
            is_stopping,
        };
        let response = self.connection.sync(&request).await?;
        if response.token_version < self.tokens.version {
            return Err(ClusterError::new("the database has lost a rotation of the token"));
        }
        self.cursor = response.cursor;
        let replicas = u32::try_from(self.cursor.live.len()).unwrap_or(u32::MAX);
        actor.accounts.lock_key_registry().apply_quota_updates(
            response.updates,
            replicas,
            clock::now_ms(),
        );
        if let Some(hashes) = response.token_hashes {
            // The next sync confirms the revision, for which a revocation may be waiting.
            actor.accounts.cluster_sync_notifier().notify_one();
            self.apply_tokens(actor, OwnerTokens { version: response.token_version, hashes })
                .await?;
        }
        let is_last = response.accounts.len() < ACCOUNTS_PER_PAGE;
        self.apply_accounts(actor, response.accounts.into_iter().map(|it| it.0).collect()).await?;
        Ok(is_last)
    }

    /// Whether some accounts have yet to be compared with the database's.
    pub(super) fn is_comparing(&self) -> bool {
        self.compared_until.is_some()
    }

    /// Revision of the keys that are in force on this replica.
    pub(super) fn revision(&self) -> u64 {
        self.cursor.revision
    }

    /// Compares the accounts whose keys were revoked without the database, which writes the revocations to it.
    async fn confirm_revocations(&mut self, actor: &ClusterActor) -> Result<(), ClusterError> {
        let names = actor.accounts.lock_key_registry().unconfirmed_revocations();
        let mut rows = Vec::new();
        for name in names {
            actor
                .accounts
                .load_from_store(&AccountLookup::Name(name.clone()))
                .await
                .map_err(ClusterError::new)?;
            let account = actor.accounts.lock_key_registry().account(&name).ok().cloned();
            rows.extend(account.map(|it| to_imported_row(it, true)));
        }
        if rows.is_empty() {
            return Ok(());
        }
        self.apply_accounts(actor, self.connection.import_accounts(&rows).await?).await
    }

    /// Compares the next accounts with the database's. A failover or a restore may have changed any of them.
    async fn compare_page(&mut self, actor: &ClusterActor) -> Result<(), ClusterError> {
        let Some(after) = self.compared_until.take() else { return Ok(()) };
        let mut theirs = self.connection.scan_accounts(&after, ACCOUNTS_PER_PAGE).await?;
        let first = after + "\0";
        let from = first.clone();
        let mut ours =
            actor.store.run_blocking(move |it| it.list_accounts(&from, ACCOUNTS_PER_PAGE)).await?;
        let page_ends = [
            theirs.get(ACCOUNTS_PER_PAGE - 1).map(|it| &it.name),
            ours.get(ACCOUNTS_PER_PAGE - 1).map(|it| &it.name),
        ];
        let last = page_ends.into_iter().flatten().min().cloned();
        theirs.retain(|it| last.as_ref().is_none_or(|last| it.name <= *last));
        ours.retain(|it| last.as_ref().is_none_or(|last| it.name <= *last));
        let mut ours =
            actor.accounts.lock_key_registry().update_page(&first, last.as_deref(), ours);
        let ids = HashMap::<_, _>::from_iter(theirs.iter().map(|it| (&it.name, it.id)));
        ours.retain(|it| ids.get(&it.name) != Some(&it.id));
        let missing = Vec::from_iter(ours.into_iter().map(|it| to_imported_row(it, true)));
        let mut updates = if missing.is_empty() {
            Vec::new()
        } else {
            self.connection.import_accounts(&missing).await?
        };
        updates.append(&mut theirs);
        self.apply_accounts(actor, updates).await?;
        if last.is_some() {
            actor.accounts.cluster_sync_notifier().notify_one();
        }
        self.compared_until = last;
        Ok(())
    }

    /// Puts accounts from the database in force, or writes back what they lack.
    async fn apply_accounts(
        &mut self,
        actor: &ClusterActor,
        updates: Vec<AccountUpdate>,
    ) -> Result<(), ClusterError> {
        if updates.is_empty() {
            return Ok(());
        }
        let lookups = updates.iter().map(|it| AccountLookup::Name(it.name.clone()));
        let unloaded = {
            let registry = actor.accounts.lock_key_registry();
            Vec::from_iter(lookups.filter(|it| registry.needs_load(it)))
        };
        let read = move |store: &Store| {
            let stored = unloaded.iter().filter_map(|it| store.find_account(it).transpose());
            stored.map(|it| it.map(|it| (it.name.clone(), it))).collect()
        };
        let stored = actor.store.run_blocking(read).await?;
        // In memory first, so that a failing disk cannot keep a revoked credential valid.
        let Reconciliation { repairs, replaced, mut confirmed } = actor
            .accounts
            .lock_key_registry()
            .reconcile(updates, &stored, &|it| self.revoked.contains(it));
        self.unsaved.confirmed_revocations.append(&mut confirmed);
        if !replaced.is_empty() {
            actor
                .accounts
                .on_accounts_changed(replaced.iter().filter(|it| it.1.is_none()).map(|it| &it.0));
        }
        for (before, after) in replaced {
            let digests = before.revoked_digests(after.as_ref());
            if !digests.is_empty()
                && let Err(error) = actor.store.remember_revoked_keys(digests).await
            {
                warn!(%error, "failed to record revoked API keys in the data directory");
            }
        }
        if repairs.is_empty() {
            return Ok(());
        }
        let to_write = |(account, stored_version): (Account, u64)| AccountWriteBack {
            account: ApiKeyRow::new(&account, account.is_obsolete()),
            stored_version,
        };
        let accounts = repairs.into_iter().map(to_write).collect();
        let request =
            WriteBackRequest { cluster: self.cluster.clone(), accounts, ..Default::default() };
        write_back(actor, &self.connection, &request).await
    }

    /// Puts `tokens` in force. If this replica's own is not among them, it has been revoked, and is replaced.
    async fn apply_tokens(
        &mut self,
        actor: &ClusterActor,
        tokens: OwnerTokens,
    ) -> Result<(), ClusterError> {
        let is_revoked = !tokens.hashes.contains(&sha256_hex(self.token.as_bytes()));
        if tokens == self.tokens && !is_revoked {
            return Ok(());
        }
        if is_revoked {
            self.token = token_file::generate().map_err(ClusterError::new)?;
            self.unsaved.has_token = true;
        }
        (actor.set_tokens)(Some(&self.token), tokens.hashes.clone());
        actor.accounts.notify_revocation();
        (self.tokens, self.unsaved.has_tokens) = (tokens, true);
        if is_revoked {
            let hashes = vec![sha256_hex(self.token.as_bytes())];
            let added = self.connection.add_tokens(&OwnerTokens { hashes, ..self.tokens }).await;
            // Even if that has failed, since a restart would trust the old file.
            self.save(actor, None).await;
            added?;
        }
        Ok(())
    }

    /// Writes to the data directory what it lacks, or leaves that to the next sync. `synced_ms` is the time of a complete one.
    async fn save(&mut self, actor: &ClusterActor, synced_ms: Option<i64>) {
        if self.unsaved.has_token {
            let (dir, token) = (actor.data_dir.clone(), self.token.clone());
            match run_blocking(move || token_file::write(&dir, &token)).await {
                Ok(()) => self.unsaved.has_token = false,
                Err(error) => warn!(%error, "failed to save this replica's new token; will retry"),
            }
        }
        if actor.store.current_write_error().is_none()
            && let Err(error) = self.save_rows(actor, synced_ms).await
        {
            warn!(%error, "failed to save the shared accounts in the data directory; will retry");
        }
    }

    async fn save_rows(
        &mut self,
        actor: &ClusterActor,
        synced_ms: Option<i64>,
    ) -> Result<(), StoreError> {
        let mut batch = KeyValueWriteBatch::default();
        let synced_ms =
            synced_ms.filter(|it| it.abs_diff(self.saved_sync_ms) > SYNC_TIME_AGE_MS_MAX);
        // Queued under the lock, so that a revocation without the database cannot be overtaken by an older copy.
        let (accounts, write) = {
            let registry = actor.accounts.lock_key_registry();
            let accounts = registry.unsaved_accounts().clone();
            accounts.iter().for_each(|(name, account)| batch.put_account(name, account.as_ref()));
            if !accounts.is_empty() {
                batch.put_replica_record(
                    &self.cluster,
                    ReplicaRecord::Revision,
                    &self.cursor.revision,
                );
            }
            if self.unsaved.has_tokens {
                batch.put_replica_record(&self.cluster, ReplicaRecord::Tokens, &self.tokens);
            }
            let unconfirmed = registry.unconfirmed_revocations();
            for name in &self.unsaved.confirmed_revocations {
                batch.set_unconfirmed_revocation(name, unconfirmed.contains(name));
            }
            if let Some(synced_ms) = synced_ms {
                batch.put_replica_record(&self.cluster, ReplicaRecord::SyncedMs, &synced_ms);
            }
            (accounts, actor.store.queue_rows(batch))
        };
        let Ok(result) = timeout(LOCAL_WRITE_TIMEOUT, write).await else { return Ok(()) };
        result?;
        self.saved_sync_ms = synced_ms.unwrap_or(self.saved_sync_ms);
        (self.unsaved.has_tokens, self.unsaved.confirmed_revocations) = (false, Vec::new());
        if !accounts.is_empty() {
            actor.accounts.lock_key_registry().mark_accounts_saved(&accounts);
        }
        Ok(())
    }

    /// Writes the leases to the local store if they have changed, and returns whether they are on disk.
    async fn save_budget_leases(&mut self, actor: &ClusterActor, wait_max: Duration) -> bool {
        let changed =
            actor.accounts.lock_key_registry().leases_if_changed(self.saved_lease_version);
        let Some((version, leases)) = changed else { return true };
        let is_saved = actor.store.current_write_error().is_none()
            && timeout(wait_max, actor.store.save_budget_leases(&leases)).await == Ok(Ok(()));
        self.saved_lease_version = is_saved.then_some(version);
        is_saved
    }
}

/// Returns the row for an account that the database may lack. If it lacks one of a replica that `is_member` already, it was
/// replaced or restored, and keys may have been revoked since.
fn to_imported_row(mut account: Account, is_member: bool) -> ApiKeyRow {
    if is_member {
        account.suspend_keys();
    }
    ApiKeyRow::new(&account, false)
}

/// Writes what the database lacks of `request`, and tells the owner if there was anything.
async fn write_back(
    actor: &ClusterActor,
    connection: &DatabaseConnection,
    request: &WriteBackRequest,
) -> Result<(), ClusterError> {
    let mut written = connection.write_back(request).await?;
    if written.is_empty() {
        return Ok(());
    }
    written.dedup();
    let text = format!(
        "PostgreSQL lacked changes after a failover, restore or outage, and this replica has applied them again: {}. Check `bizra keys`.",
        written.join(", ")
    );
    warn!("{text}");
    actor
        .webhook
        .iter()
        .for_each(|it| it.post_in_background(json!({ "text": text, "findings": [] })));
    Ok(())
}
