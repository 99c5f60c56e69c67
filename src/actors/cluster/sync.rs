//! Exchanges API keys, the owner's token and budget leases with the database.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_cluster::protocol::{
    AccountWriteBack, ApiKeyRow, Bytea, OwnerToken, RegisterRequest, SyncCursor, SyncRequest,
    WriteBackRequest,
};
use bizra_cluster::{DatabaseConnection, NotificationChannel};
use bizra_domain::ledger::{Account, utc_days_since_epoch};
use bizra_domain::preference::{PreferenceSubjectId, PreferencesToDelete};
use bizra_os::{clock, machine};
use bizra_proof::digest::Digest;
use bizra_store::{
    KeyValueTable, KeyValueWriteBatch, ReplicaClusterMembership, RevokedKeys, Store, StoreError,
    token_file,
};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::timeout;
use tracing::{info, warn};

use super::ClusterActor;
use crate::actor::run_blocking;
use crate::messages::cluster::ClusterError;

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
    cluster: String,
    epoch: u64,
    cursor: SyncCursor,
    /// Content of the token file; `None` if it is missing or unreadable.
    token: Option<OwnerToken>,
    /// Number of rotations of the latest token that this replica has seen.
    token_version: u64,
    /// Revocations from before this session, or made without the database. Later ones have raised their account's version.
    revoked: RevokedKeys,
    /// Version of the leases that is on disk.
    saved_lease_version: Option<u64>,
    /// Whether the keys or the token could not be written to the data directory.
    is_local_copy_stale: bool,
}

impl SyncSession {
    pub(super) async fn open(actor: &ClusterActor, is_joining: bool) -> Result<Self, ClusterError> {
        let notifier = Arc::clone(actor.accounts.cluster_sync_notifier());
        let connection = actor.settings.listen(NotificationChannel::Sync, notifier).await?;
        let membership = actor.store.run_blocking(Store::cluster_membership).await?;
        let dir = actor.data_dir.clone();
        let token = run_blocking(move || token_file::read(&dir).ok()).await;
        let proposed_token =
            token.clone().map_or_else(token_file::generate, Ok).map_err(ClusterError::new)?;
        // Before the accounts are imported, since one may have the name of another whose removal was lost.
        if let Some(ReplicaClusterMembership { cluster, .. }) = membership.clone() {
            let owner_token = Some(OwnerToken(proposed_token.to_string()));
            let read = move |store: &Store| {
                let (token_version, erasures) =
                    (store.token_version(&cluster)?, store.applied_erasures(&cluster)?);
                Ok(WriteBackRequest {
                    cluster,
                    owner_token,
                    token_version,
                    erasures,
                    accounts: Vec::new(),
                })
            };
            write_back(actor, &connection, &actor.store.run_blocking(read).await?).await?;
        }
        let accounts: Vec<_> = actor.accounts.lock_key_registry().accounts().cloned().collect();
        let to_row = |mut account: Account| {
            // If the database lacks a replica's account, it was replaced or restored, and keys may have been revoked since.
            if membership.is_some() {
                account.suspend_keys();
            }
            ApiKeyRow::new(&account, false)
        };
        let first_envelope = match membership {
            Some(_) => None,
            None => {
                actor.store.run_blocking(Store::oldest_envelope_id).await?.map(|id| Bytea(id.0))
            }
        };
        let request = RegisterRequest {
            first_envelope,
            is_joining,
            replica: &actor.replica,
            name: machine::hostname(),
            cluster: membership.as_ref().map(|it| it.cluster.as_str()),
            owner_token: OwnerToken(proposed_token.to_string()),
            keys: accounts.into_iter().map(to_row).collect(),
        };
        let response = connection.register(&request).await?;
        if request.cluster != Some(response.cluster.as_str()) {
            info!(
                cluster = response.cluster,
                replica = actor.replica,
                "joined the cluster as a replica; the cluster's shared token is now this node's token"
            );
            let (cluster, replica) = (response.cluster.clone(), actor.replica.clone());
            let membership =
                ReplicaClusterMembership { cluster, replica, last_erasure: response.last_erasure };
            actor.store.save_cluster_membership(&membership).await?;
        }
        let cluster = response.cluster.clone();
        let token_version =
            actor.store.run_blocking(move |store| store.token_version(&cluster)).await?;
        actor.accounts.lock_key_registry().reset_quota_sync_on_reconnect();
        Ok(Self {
            connection,
            cluster: response.cluster,
            token_version,
            revoked: actor.store.run_blocking(Store::revoked_keys).await?,
            epoch: response.epoch,
            cursor: SyncCursor::default(),
            token: token.map(|it| OwnerToken(it.to_string())),
            saved_lease_version: None,
            is_local_copy_stale: false,
        })
    }

    pub(super) async fn sync(
        &mut self,
        actor: &ClusterActor,
        phase: SyncPhase,
    ) -> Result<(), ClusterError> {
        if self.is_local_copy_stale && actor.store.current_write_error().is_none() {
            (self.cursor.revision, self.token, self.is_local_copy_stale) = (0, None, false);
        }
        if actor.accounts.take_full_sync_request() {
            self.cursor.revision = 0;
            self.revoked = actor.store.run_blocking(Store::revoked_keys).await?;
        }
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
            is_urgent: actor.accounts.take_urgent_lease_request(),
            is_stopped: phase == SyncPhase::Stopping { has_uploaded_all: true },
            is_stopping,
        };
        let response = self.connection.sync(&request).await?;
        if response.token_version < self.token_version {
            return Err(ClusterError::new("the database has lost a rotation of the token"));
        }
        let has_all_keys = std::mem::replace(&mut self.cursor, response.cursor).revision == 0;
        let replicas = u32::try_from(self.cursor.live.len()).unwrap_or(u32::MAX);
        actor.accounts.lock_key_registry().apply_quota_updates(
            response.updates,
            replicas,
            clock::now_ms(),
        );
        let mut changes = HashMap::from_iter(response.keys);
        let repairs = self.take_outdated_accounts(actor, &mut changes);
        // Token and keys are applied in memory first, so that a failing disk cannot keep a revoked credential valid.
        let (token_result, keys_result) = tokio::join!(
            self.apply_owner_token(actor, response.owner_token, response.token_version),
            apply_api_key_changes(actor, changes, has_all_keys)
        );
        if let Err(error) = token_result.and(keys_result.map_err(Into::into)) {
            warn!(
                error = error.into_cause(),
                "failed to save the shared API keys or token in the data directory; will retry"
            );
            self.is_local_copy_stale = true;
        }
        if !repairs.is_empty() {
            let request = WriteBackRequest {
                cluster: self.cluster.clone(),
                accounts: repairs,
                ..Default::default()
            };
            write_back(actor, &self.connection, &request).await?;
        }
        Ok(())
    }

    /// Revision of the keys that are in force on this replica.
    pub(super) fn revision(&self) -> u64 {
        self.cursor.revision
    }

    /// Finds the accounts in `changes` that lack what this replica knows, and returns their repairs. In `changes`, its own copies
    /// take their place until the next sync brings the repaired ones.
    fn take_outdated_accounts(
        &self,
        actor: &ClusterActor,
        changes: &mut HashMap<Digest, Option<Account>>,
    ) -> Vec<AccountWriteBack> {
        if changes.is_empty() {
            return Vec::new();
        }
        let registry = actor.accounts.lock_key_registry();
        let own: HashMap<_, _> = registry.accounts().map(|it| (it.id, it)).collect();
        let repair = |(id, change): (&Digest, &mut Option<Account>)| {
            let (stored, own) = (change.as_ref()?, own.get(id).copied());
            let repaired = stored.repaired(own, |it| self.revoked.contains(it))?;
            let (account, stored_version) =
                (ApiKeyRow::new(&repaired, repaired.is_obsolete()), stored.version);
            *change = own.cloned();
            Some(AccountWriteBack { account, stored_version })
        };
        changes.iter_mut().filter_map(repair).collect()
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

    async fn apply_owner_token(
        &mut self,
        actor: &ClusterActor,
        token: OwnerToken,
        version: u64,
    ) -> Result<(), ClusterError> {
        if self.token.as_ref() == Some(&token) && self.token_version == version {
            return Ok(());
        }
        (actor.set_token)(&token.0);
        actor.accounts.notify_revocation();
        (self.token, self.token_version) = (Some(token.clone()), version);
        let dir = actor.data_dir.clone();
        run_blocking(move || token_file::write(&dir, &token.0)).await.map_err(ClusterError::new)?;
        // After the file, or a crash would make the old token look like the latest.
        let write = actor.store.save_token_version(&self.cluster, version);
        Ok(timeout(LOCAL_WRITE_TIMEOUT, write).await.unwrap_or(Ok(()))?)
    }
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

/// Applies changed accounts (`None` if removed) and mirrors them in the local store. If `has_all_keys`, every other account
/// is removed too.
async fn apply_api_key_changes(
    actor: &ClusterActor,
    changes: HashMap<Digest, Option<Account>>,
    has_all_keys: bool,
) -> Result<(), StoreError> {
    if changes.is_empty() && !has_all_keys {
        return Ok(());
    }
    let ClusterActor { accounts, store, .. } = actor;
    let is_affected = |account: &&Account| has_all_keys || changes.contains_key(&account.id);
    let latest = |account: &Account| changes.get(&account.id).and_then(Option::as_ref);
    let mut before: Vec<_> =
        accounts.lock_key_registry().accounts().filter(is_affected).cloned().collect();
    before.iter().filter(|it| latest(it).is_none()).for_each(|it| accounts.remove_account(it));
    for account in changes.values().flatten() {
        accounts.insert_account(account.clone());
        // The account may need a lease.
        accounts.cluster_sync_notifier().notify_one();
    }
    if has_all_keys {
        // An earlier attempt may have revoked a key only in memory.
        before =
            store.run_blocking(|store| store.rows_with_prefix(KeyValueTable::Keys, "")).await?;
    }
    for account in &before {
        let digests = account.revoked_digests(latest(account));
        if !digests.is_empty() {
            let without_keys = Account { keys: Vec::new(), ..account.clone() };
            let remaining = latest(account).unwrap_or(&without_keys);
            store.persist_api_key_revocation(digests, remaining).await?;
        }
    }
    let removed: Vec<_> = before.iter().filter(|it| latest(it).is_none()).collect();
    let mut batch = KeyValueWriteBatch::default();
    removed.iter().for_each(|it| batch.remove(KeyValueTable::Keys, &it.name));
    changes.values().flatten().for_each(|it| batch.put(KeyValueTable::Keys, &it.name, it));
    // A later account of the same name may belong to another person.
    let preference_deletes = removed.iter().filter(|it| it.limits.member.is_none()).map(|it| {
        store.forget_preferences(
            PreferenceSubjectId::from_api_key_name(Some(&it.name)),
            PreferencesToDelete::All,
        )
    });
    let preference_deletes: Vec<_> = preference_deletes.collect();
    let writes = async {
        tokio::try_join!(store.write_rows(batch), try_join_all(preference_deletes)).map(drop)
    };
    timeout(LOCAL_WRITE_TIMEOUT, writes).await.unwrap_or(Ok(()))
}
