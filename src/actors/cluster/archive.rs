//! Reads and erases the envelopes that all replicas have uploaded.

use std::sync::Arc;
use std::time::Duration;

use bizra_api::envelope::{EnvelopeSearchPage, EraseEnvelopesResponse};
use bizra_api::replicas::{ReplicaInfo, ReplicaList};
use bizra_cluster::protocol::ReplicaRow;
use bizra_cluster::{ConnectionSettings, DatabaseConnection};
use bizra_domain::envelope_search::{EnvelopeSearch, SearchScope};
use bizra_domain::ledger::account_from_client_storage_id;
use bizra_domain::replica::StoredEnvelope;
use bizra_proof::bytes::from_hex;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{EnvelopeId, LoggedEnvelope, SealedEnvelope};
use bizra_proof::tlog::LogVerifierKey;
use bizra_store::{decode_envelope_row_json, search_stored_envelopes};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::PAUSE_MIN;
use crate::actor::run_blocking;
use crate::messages::cluster::ClusterError;

/// Longest wait of a read for the live replicas' uploads.
const READ_WAIT: Duration = Duration::from_secs(2);

/// Longest wait of an erasure for the live replicas to rewrite their stores.
const ERASE_WAIT: Duration = Duration::from_secs(30);

/// Maximum envelopes that one search reads.
const SEARCHED_MAX: usize = 2000;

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
            Some(open) => open,
            None => Arc::new(self.settings.connect().await?),
        };
        Ok(Arc::clone(slot.insert(connection)))
    }

    /// Returns the connection once the live replicas have uploaded what they had stored at the time of this call, so that a
    /// client reads its own writes through any replica.
    pub(super) async fn after_uploads(&self) -> Result<Arc<DatabaseConnection>, ClusterError> {
        let called_at = Instant::now();
        let mut requested_at = self.uploads_requested_at.lock().await;
        let connection = self.connection().await?;
        if *requested_at < Some(called_at) {
            let now = Instant::now();
            wait_for_uploads(&connection, READ_WAIT).await?;
            *requested_at = Some(now);
        }
        Ok(connection)
    }

    pub(super) async fn replicas(&self) -> Result<ReplicaList, ClusterError> {
        let info = |row: ReplicaRow| {
            let active = from_hex(&row.log).ok().zip(row.keys.iter().find(|it| it.is_active));
            ReplicaInfo {
                log_key: active
                    .map(|(log, it)| LogVerifierKey { log, key: it.public_key }.to_string()),
                public_keys: row.keys.iter().map(|it| it.public_key.to_string()).collect(),
                log: row.log,
                name: Some(row.name),
                state: row.state,
                log_size: row.log_size,
                erasure_pending: row.has_pending_erasure,
            }
        };
        let rows = self.connection().await?.list_replicas().await?;
        Ok(ReplicaList { replicas: rows.into_iter().map(info).collect() })
    }

    pub(super) async fn find(
        &self,
        id: EnvelopeId,
    ) -> Result<Option<LoggedEnvelope>, ClusterError> {
        let mut found = self.connection().await?.find_envelope(id).await?;
        if found.is_none() {
            found = self.after_uploads().await?.find_envelope(id).await?;
        }
        let Some(StoredEnvelope { head, owner, salt, compressed, .. }) = found else {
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
        Ok(Some(LoggedEnvelope { head, envelope, owner, salt }))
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
        let limit = if search.matches_everything() { search.limit } else { SEARCHED_MAX };
        let connection = self.after_uploads().await?;
        let rows = connection.scan_envelopes(account, search.before, limit).await?;
        let mut end = rows.last().map(|(position, _)| *position);
        if let Some(before) = end
            && connection.scan_envelopes(account, before, 1).await?.is_empty()
        {
            end = None;
        }
        let found = run_blocking(move || search_stored_envelopes(&search, &rows)).await;
        let (matches, next) = found.map_err(ClusterError::new)?;
        Ok(EnvelopeSearchPage { matches, next: next.or(end) })
    }

    pub(super) async fn erase(
        &self,
        erasure: EnvelopesToErase,
    ) -> Result<EraseEnvelopesResponse, ClusterError> {
        // So that the count includes the latest answers.
        self.after_uploads().await?;
        // Erasing many envelopes takes minutes, during which reads would queue on the shared connection.
        let connection = self.settings.connect().await?;
        let erased = connection.erase(&erasure.into()).await?;
        wait_for_uploads(&connection, ERASE_WAIT).await?;
        let pending =
            connection.list_replicas().await?.into_iter().filter(|it| it.has_pending_erasure);
        let pending_replicas = pending.map(|it| format!("{} ({:.8})", it.name, it.log)).collect();
        Ok(EraseEnvelopesResponse { erased, pending_replicas })
    }
}

/// Waits until each live replica has completed an upload that began after this call, or for `limit`.
async fn wait_for_uploads(
    connection: &DatabaseConnection,
    limit: Duration,
) -> Result<(), ClusterError> {
    let (end, mut waiting) = (Instant::now() + limit, connection.request_uploads().await?);
    while !waiting.is_empty() && Instant::now() < end {
        sleep(PAUSE_MIN).await;
        let counts = connection.request_uploads().await?;
        // The first upload to complete may have begun before this call.
        waiting.retain(|replica, before| counts.get(replica).is_some_and(|now| *now < *before + 2));
    }
    Ok(())
}
