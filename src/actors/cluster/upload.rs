//! Copies this replica's usage and envelopes from its store to the database, and applies erasures to the store.
//!
//! The local store serves as the queue and the database records the upload position, so an outage or a crash causes
//! neither loss nor duplicates.

use std::sync::Arc;
use std::time::Duration;

use bizra_api::requests::ConversationChangeRequest;
use bizra_cluster::protocol::{
    Erasure, ErasureSelection, LogSegmentUpload, Order, OrderAction, PendingErasure, PruneRequest,
    SigningKeyRow, UploadRequest,
};
use bizra_cluster::{DatabaseConnection, NotificationChannel};
use bizra_domain::ledger::{RETENTION_DAYS, utc_days_since_epoch};
use bizra_domain::pattern::document::DocumentSelection;
use bizra_domain::personal_data::RemovedAccount;
use bizra_os::clock;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::tlog::Checkpoint;
use bizra_store::{
    EnvelopeExportCache, LogSegment, ReplicaClusterMembership, Store, UsageExportCache,
};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::records::RecordBatch;
use super::sync::SyncPhase;
use super::{ClusterActor, ClusterService};
use crate::messages::addr::Deadline;
use crate::messages::backend::ConversationsToErase;
use crate::messages::cluster::ClusterError;
use crate::messages::personal_data::{cached_conversations_of, wait_for_running_requests};
use crate::messages::request_records::RecordScope;

/// Timeout of calls to other actors.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for deleting copies of documents.
const DOCUMENTS_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval at which retention limits are applied to the database.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// Days of usage history per upload, for a node that joins with old data.
const USAGE_DAYS_MAX: u32 = 7;

/// A connection, with the position that the uploads on it have reached.
#[derive(Debug)]
pub(super) struct UploadSession {
    pub(super) connection: DatabaseConnection,
    membership: ReplicaClusterMembership,
    log_size: u64,
    /// Latest checkpoint that the database has acknowledged.
    checkpoint: Option<String>,
    usage_day: u32,
    signing_keys: Vec<SigningKeyRow>,
    caches: (EnvelopeExportCache, UsageExportCache),
    prune_at: Instant,
}

impl UploadSession {
    pub(super) async fn open(
        actor: &ClusterActor,
        notifier: Arc<Notify>,
    ) -> Result<Self, ClusterError> {
        let connection =
            actor.database.settings().listen(NotificationChannel::Upload, notifier).await?;
        let membership = actor.store.run_blocking(Store::cluster_membership).await?;
        let membership = membership
            .ok_or_else(|| ClusterError::new("this replica has not joined the cluster yet"))?;
        let archived = connection.upload(empty_request(&membership)).await?;
        if let Some(checkpoint) = archived.checkpoint.as_deref().and_then(Checkpoint::from_note)
            && actor.store.run_blocking(move |store| store.checkpoint_at(checkpoint.size)).await?
                != checkpoint
        {
            return Err(ClusterError::LogDiverged);
        }
        let inherited = actor.store.run_blocking(Store::inherited_usage).await?;
        if !inherited.is_empty() {
            for (original_replica, usage) in inherited {
                connection
                    .upload(UploadRequest {
                        usage,
                        usage_replica: Some(original_replica),
                        ..empty_request(&membership)
                    })
                    .await?;
            }
            actor.store.delete_inherited_usage().await?;
        }
        Ok(Self {
            connection,
            membership,
            log_size: archived.size,
            checkpoint: archived.checkpoint,
            usage_day: archived.usage_day,
            signing_keys: Vec::new(),
            caches: Default::default(),
            prune_at: Instant::now(),
        })
    }

    /// Uploads one batch, and returns whether nothing is left.
    pub(super) async fn upload_batch(
        &mut self,
        service: &ClusterService,
    ) -> Result<bool, ClusterError> {
        let actor = &service.actor;
        let (start, today) = (self.log_size, utc_days_since_epoch(clock::now_ms()));
        // A request is charged to the day on which it began, so the previous day can still change.
        let first_day =
            self.usage_day.clamp(today.saturating_sub(RETENTION_DAYS), today).saturating_sub(1);
        let mut caches = std::mem::take(&mut self.caches);
        let tracker = actor.tracker.clone();
        let read = move |store: &Store| {
            let records = RecordBatch::read(&tracker, store)?;
            let segment = store.export_log_segment(start, &mut caches.0)?;
            let mut last_day = first_day;
            loop {
                let days = last_day..=today.min(last_day + USAGE_DAYS_MAX);
                last_day = *days.end();
                let usage = store.export_changed_usage(days, &mut caches.1)?;
                if !usage.is_empty() || last_day == today {
                    return Ok((segment, usage, records, last_day, caches));
                }
            }
        };
        let (segment, usage, batch, records);
        (segment, usage, (batch, records), self.usage_day, self.caches) =
            actor.store.run_blocking(read).await?;
        let is_complete = segment.is_last && batch.is_last && self.usage_day == today;
        let segment = self.sign_segment(actor, segment).await?;
        let sent_checkpoint = segment.as_ref().map(|it| it.checkpoint.clone());
        let is_compacted = !actor.store.run_blocking(Store::may_hold_erased_data).await?;
        let usage_day = Some(self.usage_day);
        let request = UploadRequest {
            usage,
            usage_day,
            segment,
            is_complete,
            is_compacted,
            records: Some(records),
            ..empty_request(&self.membership)
        };
        let response = self.connection.upload(request).await?;
        for Order { caller, id, action } in response.orders {
            let scope = caller.map_or(RecordScope::All, RecordScope::Account);
            let (records, deadline) = (&actor.request_records, Deadline::after(CALL_TIMEOUT));
            match action {
                OrderAction::Cancel(account) => {
                    records.cancel(deadline, scope, id, Some(account)).await?;
                }
                OrderAction::ChangeConversation(change) => {
                    let change: ConversationChangeRequest =
                        serde_json::from_value(change).map_err(ClusterError::new)?;
                    // Not every replica has seen the conversation.
                    let _ = records.change_conversation(deadline, scope, id, change.into()).await?;
                }
            }
        }
        batch.delete(actor).await?;
        if ![&sent_checkpoint, &self.checkpoint].contains(&&response.checkpoint) {
            // The next session determines whether the cause was a delayed SQL statement or a cloned replica.
            return Err(ClusterError::new(
                "another connection has uploaded envelopes for this replica",
            ));
        }
        (self.log_size, self.checkpoint) = (response.size, response.checkpoint);
        if let Some(erasure) = response.erasure {
            // The database has ignored the segment, and with it the keys.
            self.signing_keys.clear();
            return self.apply_erasure(service, erasure).await.map(|()| false);
        }
        if Instant::now() >= self.prune_at {
            self.prune_at = Instant::now() + PRUNE_INTERVAL;
            let request = PruneRequest {
                replica: &actor.replica,
                now_ms: clock::now_ms(),
                usage_days: RETENTION_DAYS,
                request_days: actor.requests.retention_days,
                requests_max: actor.requests.records_max,
                age_ms_max: actor.envelope_age_ms_max,
                pruned_until_ms: actor.store.run_blocking(Store::pruned_until_ms).await?,
            };
            self.connection.prune(&request).await?;
        }
        Ok(is_complete)
    }

    /// Signs the segment's checkpoint. Returns `None` if neither the log nor the signing keys have changed.
    async fn sign_segment(
        &mut self,
        actor: &ClusterActor,
        LogSegment { envelopes, tiles, checkpoint, .. }: LogSegment,
    ) -> Result<Option<LogSegmentUpload>, ClusterError> {
        let deadline = Deadline::after(CALL_TIMEOUT);
        let keys: Vec<SigningKeyRow> =
            actor.identity.list(deadline).await?.into_iter().map(Into::into).collect();
        if checkpoint.size == self.log_size && keys == self.signing_keys {
            return Ok(None);
        }
        self.signing_keys.clone_from(&keys);
        let end = checkpoint.size;
        let signed = actor.identity.sign_checkpoint(deadline, checkpoint).await;
        Ok(Some(LogSegmentUpload {
            start: self.log_size,
            end,
            checkpoint: signed.map_err(ClusterError::new)?.note,
            envelopes: envelopes.into_iter().map(Into::into).collect(),
            tiles: tiles.into_iter().map(Into::into).collect(),
            keys,
        }))
    }

    async fn apply_erasure(
        &mut self,
        service: &ClusterService,
        PendingErasure { id, erasure, age_ms }: PendingErasure,
    ) -> Result<(), ClusterError> {
        let (store, cluster) = (&service.actor.store, self.membership.cluster.clone());
        let mut applied: Vec<Erasure> =
            store.run_blocking(move |it| it.applied_erasures(&cluster)).await?;
        if let ErasureSelection::RemovedAccount(removed) = &erasure.selection {
            delete_account_data(service, removed).await?;
        }
        // Every replica does this, since it may have uploaded more, and the one that was asked may be gone.
        service.actor.database.erase_account_data(&erasure).await?;
        // One that was written back comes again under a new id.
        if applied.iter().all(|it| it.requested_us != erasure.requested_us) {
            // A replica that was cut off keeps the answers from after the erasure was requested.
            erase_own_data(service, &erasure.selection, clock::now_ms() - age_ms).await?;
            applied.push(erasure);
            store.save_applied_erasures(&self.membership.cluster, &applied).await?;
        }
        self.membership.last_erasure = id;
        // Save before compacting: the store retries a failed compaction by itself.
        store.save_cluster_membership(&self.membership).await?;
        store.compact_database().await?;
        // Report the compaction immediately, because pruning may soon free more pages.
        self.connection
            .upload(UploadRequest { is_compacted: true, ..empty_request(&self.membership) })
            .await?;
        Ok(())
    }
}

async fn erase_own_data(
    service: &ClusterService,
    selection: &ErasureSelection,
    until_ms: i64,
) -> Result<(), ClusterError> {
    let actor = &service.actor;
    let mut cached = ConversationsToErase::All;
    if let ErasureSelection::RemovedAccount(removed) = selection {
        cached = cached_conversations_of(removed.storage_id.as_deref());
    }
    let erased = actor.edge.erase_prompt_cache(Deadline::after(CALL_TIMEOUT), cached).await?;
    erased.map_err(ClusterError::new)?;
    let selection: EnvelopesToErase = selection.clone().into();
    // The key's name may be mistyped, and evidence cannot be collected again.
    let may_be_in_evidence = match &selection {
        EnvelopesToErase::Owner(account) => {
            let account = account.clone();
            actor.store.run_blocking(move |store| store.has_answered(&account)).await?
        }
        _ => true,
    };
    if may_be_in_evidence {
        let deadline = Deadline::after(CALL_TIMEOUT);
        actor.gossip.forget_evidence(deadline).await?.map_err(ClusterError::new)?;
    }
    // On a replica, this drops its copies of all documents that the database no longer has.
    if let Some(attachments) = DocumentSelection::attachments_of(&selection) {
        let deadline = Deadline::after(DOCUMENTS_TIMEOUT);
        actor
            .pattern_memory
            .forget_documents(deadline, attachments)
            .await?
            .map_err(ClusterError::new)?;
    }
    actor.store.erase_envelopes(selection, until_ms).await?;
    Ok(())
}

/// Deletes the data of a removed account that an erasure of its envelopes would leave on this replica.
async fn delete_account_data(
    service: &ClusterService,
    removed: &RemovedAccount,
) -> Result<(), ClusterError> {
    let actor = &service.actor;
    // The revocation arrives on another connection. Until it is in force, the account can store more.
    service.sync(SyncPhase::Running).await?;
    wait_for_running_requests(&actor.accounts, &removed.account).await;
    let deadline = Deadline::after(CALL_TIMEOUT);
    actor
        .secrets
        .erase_account(deadline, removed.account.clone())
        .await?
        .map_err(ClusterError::new)?;
    let records = actor.request_records.erase_account(deadline, removed.account.clone());
    records.await?.map_err(ClusterError::new)?;
    let Some(storage_id) = &removed.storage_id else { return Ok(()) };
    // No time limit: a replica that was cut off has gone on answering, and no later account has this id.
    actor.store.erase_envelopes(EnvelopesToErase::Owner(storage_id.clone()), i64::MAX).await?;
    Ok(())
}

fn empty_request(membership: &ReplicaClusterMembership) -> UploadRequest {
    let (replica, last_erasure) = (membership.replica.clone(), membership.last_erasure);
    UploadRequest { replica, last_erasure, ..UploadRequest::default() }
}
