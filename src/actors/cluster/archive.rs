//! Reads and erases the envelopes that all replicas have uploaded.

use std::sync::Arc;
use std::time::Duration;

use bizra_api::envelope::{EnvelopeSearchPage, EraseEnvelopesResponse};
use bizra_api::replicas::{ReplicaInfo, ReplicaList};
use bizra_cluster::protocol::{ErasureSelection, ReplicaRow};
use bizra_cluster::{ConnectionSettings, DatabaseConnection};
use bizra_domain::envelope_search::{EnvelopeSearch, SearchScope};
use bizra_domain::ledger::account_from_client_storage_id;
use bizra_domain::replica::{ReplicaState, StoredEnvelope};
use bizra_proof::bytes::from_hex;
use bizra_proof::envelope::{EnvelopeId, LoggedEnvelope, SealedEnvelope};
use bizra_proof::tlog::LogVerifierKey;
use bizra_store::{decode_envelope_row_json, search_cluster_envelopes};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::SYNC_INTERVAL_MIN;
use crate::actor::run_blocking;
use crate::messages::cluster::ClusterError;

/// Longest wait of a read for the live replicas' uploads.
const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(2);

/// Longest wait of a revocation for the live replicas to confirm it.
const CONFIRMATION_WAIT_MAX: Duration = Duration::from_secs(2);

/// Longest wait of an erasure for the live replicas to compact their stores.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(30);

/// Maximum envelopes that one search reads.
const SCANNED_ENVELOPES_MAX: usize = 2000;

/// Reader of the archive, with a connection that is opened on demand.
#[derive(Debug)]
pub(super) struct ArchiveReader {
    settings: ConnectionSettings,
    connection: Mutex<Option<Arc<DatabaseConnection>>>,
    /// Start of the latest finished wait for uploads. Locked during a wait, so that concurrent reads share the next one.
    uploads_requested_at: Mutex<Option<Instant>>,
}

impl ArchiveReader {
    pub(super) fn new(settings: ConnectionSettings) -> Self {
        Self { settings, connection: Mutex::default(), uploads_requested_at: Mutex::default() }
    }

    pub(super) async fn connection(&self) -> Result<Arc<DatabaseConnection>, ClusterError> {
        let mut slot = self.connection.lock().await;
        let connection = match slot.take().filter(|it| !it.is_closed()) {
            Some(connection) => connection,
            None => Arc::new(self.settings.connect().await?),
        };
        Ok(Arc::clone(slot.insert(connection)))
    }

    /// Returns the connection once the live replicas have uploaded what they had stored at the time of this call, so that a
    /// client reads its own writes through any replica.
    pub(super) async fn read_your_writes_connection(
        &self,
    ) -> Result<Arc<DatabaseConnection>, ClusterError> {
        let called_at = Instant::now();
        let mut requested_at = self.uploads_requested_at.lock().await;
        let connection = self.connection().await?;
        if *requested_at < Some(called_at) {
            let now = Instant::now();
            wait_for_uploads(&connection, UPLOAD_WAIT_MAX).await?;
            *requested_at = Some(now);
        }
        Ok(connection)
    }

    pub(super) async fn replicas(&self) -> Result<ReplicaList, ClusterError> {
        let to_replica_info = |row: ReplicaRow| {
            let active = from_hex(&row.log).ok().zip(row.keys.iter().find(|it| it.is_active));
            ReplicaInfo {
                log_key: active
                    .map(|(log_id, it)| LogVerifierKey { log_id, key: it.public_key }.to_string()),
                public_keys: row.keys.iter().map(|it| it.public_key.to_string()).collect(),
                log: row.log,
                name: Some(row.name),
                state: row.state,
                log_size: row.log_size,
                erasure_pending: row.has_pending_erasure,
            }
        };
        let rows = self.connection().await?.list_replicas().await?;
        Ok(ReplicaList { replicas: rows.into_iter().map(to_replica_info).collect() })
    }

    pub(super) async fn lagging_replicas(
        &self,
        revision: u64,
    ) -> Result<Vec<String>, ClusterError> {
        let deadline = Instant::now() + CONFIRMATION_WAIT_MAX;
        loop {
            let lagging = self.connection().await?.list_lagging_replicas(revision).await?;
            if Instant::now() >= deadline || lagging.iter().all(|it| it.2 != ReplicaState::Live) {
                return Ok(lagging.iter().map(|(id, name, _)| replica_label(name, id)).collect());
            }
            sleep(SYNC_INTERVAL_MIN).await;
        }
    }

    pub(super) async fn find(
        &self,
        id: EnvelopeId,
    ) -> Result<Option<LoggedEnvelope>, ClusterError> {
        let mut found = self.connection().await?.find_envelope(id).await?;
        if found.is_none() {
            found = self.read_your_writes_connection().await?.find_envelope(id).await?;
        }
        let Some(StoredEnvelope { summary, owner, salt, compressed, .. }) = found else {
            return Ok(None);
        };
        let parse = move || {
            let json = decode_envelope_row_json(&compressed.unwrap_or_default())
                .map_err(|it| it.to_string())?;
            json.map(|it| SealedEnvelope::from_trusted_bytes(&it)).transpose()
        };
        let damaged =
            |error| ClusterError::new(format!("archived envelope {id} is damaged: {error}"));
        let envelope = run_blocking(parse).await.map_err(damaged)?;
        Ok(Some(LoggedEnvelope { summary, envelope, owner, salt }))
    }

    pub(super) async fn search(
        &self,
        search: EnvelopeSearch,
    ) -> Result<EnvelopeSearchPage, ClusterError> {
        let account = match &search.scope {
            SearchScope::All => None,
            SearchScope::Account(id) | SearchScope::Client(id) => {
                Some(account_from_client_storage_id(id))
            }
        };
        let limit = if search.matches_everything() { search.limit } else { SCANNED_ENVELOPES_MAX };
        let connection = self.read_your_writes_connection().await?;
        let rows = connection.scan_envelopes(account, search.before, limit).await?;
        let mut next_position = rows.last().map(|(position, _)| *position);
        if let Some(before) = next_position
            && connection.scan_envelopes(account, before, 1).await?.is_empty()
        {
            next_position = None;
        }
        let result = run_blocking(move || search_cluster_envelopes(&search, &rows)).await;
        let (matches, next) = result.map_err(ClusterError::new)?;
        Ok(EnvelopeSearchPage { matches, next: next.or(next_position) })
    }

    pub(super) async fn erase(
        &self,
        selection: ErasureSelection,
    ) -> Result<EraseEnvelopesResponse, ClusterError> {
        // Wait for pending uploads, so that the count of erased envelopes includes the latest answers.
        self.read_your_writes_connection().await?;
        // Erasing many envelopes takes minutes, during which reads would queue on the shared connection.
        let connection = self.settings.connect().await?;
        let erased = connection.erase(&selection).await?;
        wait_for_uploads(&connection, COMPACTION_WAIT_MAX).await?;
        // After the wait, because PostgreSQL keeps the rows that an older transaction can still see.
        if matches!(selection, ErasureSelection::RemovedAccount(_)) {
            connection.vacuum_personal_data().await?;
        }
        let pending =
            connection.list_replicas().await?.into_iter().filter(|it| it.has_pending_erasure);
        let pending_replicas = pending.map(|it| replica_label(&it.name, &it.log)).collect();
        Ok(EraseEnvelopesResponse { erased, pending_replicas })
    }
}

fn replica_label(name: &str, id: &str) -> String {
    format!("{name} ({id:.8})")
}

/// Waits until each live replica has completed an upload that began after this call, or for `limit`.
async fn wait_for_uploads(
    connection: &DatabaseConnection,
    limit: Duration,
) -> Result<(), ClusterError> {
    let (deadline, mut pending) = (Instant::now() + limit, connection.request_uploads().await?);
    while !pending.is_empty() && Instant::now() < deadline {
        sleep(SYNC_INTERVAL_MIN).await;
        let counts = connection.request_uploads().await?;
        // The first upload to complete may have begun before this call.
        pending.retain(|replica, initial_count| {
            counts.get(replica).is_some_and(|count| *count < *initial_count + 2)
        });
    }
    Ok(())
}
