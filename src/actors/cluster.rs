//! Actor that makes a node one replica of a cluster, through a shared PostgreSQL database (ADR 0029).
//!
//! It has three connections, so that neither a backlog of envelopes nor a large report delays a revocation: `sync`
//! exchanges keys and leases, `upload` copies usage and envelopes, and `archive` serves reads. Inference uses none of
//! them.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bizra_cluster::protocol::{ApiKeyRow, ErasureSelection, OwnerToken};
use bizra_cluster::{ConnectionSettings, DatabaseError};
use bizra_store::{Store, StoreError, token_file};
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard, Notify};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::adapters::webhook::Webhook;
use crate::messages::accounts::ClientAccounts;
use crate::messages::addr::Addr;
use crate::messages::backend::BackendMsg;
use crate::messages::cluster::{ClusterError, ClusterMsg};
use crate::messages::gossip::GossipMsg;
use crate::messages::identity::IdentityMsg;
use crate::messages::pattern_memory::PatternMemoryMsg;
use crate::messages::request_records::RequestRecordsMsg;
use crate::messages::secrets::SecretsMsg;

mod archive;
mod sync;
mod upload;

use archive::ArchiveReader;
use sync::{SyncPhase, SyncSession};
use upload::UploadSession;

/// Actor name in the supervision tree.
pub const NAME: &str = "cluster";

/// Interval of syncs and of uploads, unless a notification requests one sooner.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum pause between two syncs or uploads, which bounds the load that notifications can cause.
const SYNC_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Longest wait for the database when the actor starts.
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(6);

/// Longest wait for the uploads at shutdown, which comes on top of `supervisor.stop_seconds`.
pub const FINAL_UPLOAD_TIMEOUT: Duration = Duration::from_secs(5);

/// Function that makes the HTTP server accept this owner's token instead of the previous one.
pub type SetOwnerTokenFn = dyn Fn(&str) + Send + Sync;

/// Actor that owns a replica's connections to the shared database.
#[derive(Clone)]
pub struct ClusterActor {
    /// Address and credentials of the database.
    pub settings: ConnectionSettings,
    /// Id of this replica: that of its transparency log, in hex.
    pub replica: String,
    /// This replica's own store, which also mirrors the keys and leases for restarts during an outage.
    pub store: Arc<Store>,
    /// Data directory, which holds the token file.
    pub data_dir: PathBuf,
    /// API keys and budgets that requests are checked against.
    pub accounts: ClientAccounts,
    /// Callback that installs the cluster's owner token in the HTTP server.
    pub set_token: Arc<SetOwnerTokenFn>,
    /// Identity actor, which signs the uploaded checkpoints.
    pub identity: Addr<IdentityMsg>,
    /// Gossip actor. Its evidence against federation members contains answers, so an erasure must delete it too.
    pub gossip: Addr<GossipMsg>,
    /// Pattern-memory actor, which deletes the documents of a removed account.
    pub pattern_memory: Addr<PatternMemoryMsg>,
    /// Backend actor of the node's own models, whose prompt cache holds conversations.
    pub edge: Addr<BackendMsg>,
    /// Secrets actor, which has to forget a removed account.
    pub secrets: Addr<SecretsMsg>,
    /// Actor that has the records of a removed account's requests.
    pub request_records: Addr<RequestRecordsMsg>,
    /// Webhook for the alert that the database has lost changes.
    pub webhook: Option<Webhook>,
    /// Maximum age of archived envelopes in milliseconds; `None` for no limit.
    pub envelope_age_ms_max: Option<i64>,
}

impl ClusterActor {
    /// Joins the cluster: uploads this node's API keys, and adopts the cluster's keys and token. Does nothing if the
    /// node already belongs to a cluster, unless `may_leave` allows it to leave that one.
    ///
    /// # Errors
    /// If the database is unreachable, or one of the node's keys has the name of a different key of the cluster.
    pub async fn ensure_joined(&self, may_leave: bool) -> Result<(), ClusterError> {
        if may_leave || self.store.run_blocking(Store::cluster_membership).await?.is_none() {
            self.settings.create_schema().await?;
            SyncSession::open(self, true).await?.sync(self, SyncPhase::Running).await?;
        }
        Ok(())
    }
}

impl fmt::Debug for ClusterActor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterActor").field("replica", &self.replica).finish_non_exhaustive()
    }
}

/// State of the cluster actor, rebuilt on restart.
#[derive(Debug)]
pub struct ClusterActorState {
    service: Arc<ClusterService>,
    loops: JoinSet<()>,
}

/// Database connections, shared between the actor and its tasks. A session is taken out of its slot while in use, so
/// that it is dropped after an error or a cancellation, and the next one starts from the database's state.
#[derive(Debug)]
struct ClusterService {
    actor: ClusterActor,
    sync: Mutex<Option<SyncSession>>,
    upload: Mutex<Option<UploadSession>>,
    archive: ArchiveReader,
    upload_trigger: Arc<Notify>,
    sync_error: ArcSwapOption<ClusterError>,
    upload_error: ArcSwapOption<ClusterError>,
}

impl Actor for ClusterActor {
    type Msg = ClusterMsg;
    type State = ClusterActorState;
    /// Critical, because a replica without this actor would miss revocations. A database outage does not fail it.
    const IS_CRITICAL: bool = true;
    /// Mailbox size: above the default `http.requests_max`, so that waiting reads leave room for a revocation.
    const MAILBOX_CAPACITY: usize = 512;

    async fn start(&self) -> Result<ClusterActorState, ActorError> {
        let service = Arc::new(ClusterService {
            actor: self.clone(),
            sync: Mutex::default(),
            upload: Mutex::default(),
            archive: ArchiveReader::new(self.settings.clone()),
            upload_trigger: Arc::default(),
            sync_error: ArcSwapOption::empty(),
            upload_error: ArcSwapOption::empty(),
        });
        // Keys may have been revoked while the node was down. If the database is unreachable, use the local copies.
        let first_round = async {
            service.sync(SyncPhase::Running).await?;
            UploadSession::open(self, Arc::clone(&service.upload_trigger)).await
        };
        match timeout(FIRST_SYNC_TIMEOUT, Box::pin(first_round)).await {
            Ok(Ok(session)) => *service.upload.lock().await = Some(session),
            Ok(Err(error @ ClusterError::LogDiverged)) => return Err(error.into()),
            Ok(Err(_)) | Err(_) => {}
        }
        let mut loops = JoinSet::new();
        loops.spawn(Arc::clone(&service).sync_periodically());
        loops.spawn(Arc::clone(&service).upload_periodically());
        Ok(ClusterActorState { service, loops })
    }

    async fn handle(
        &self,
        message: ClusterMsg,
        context: ActorMessageContext,
        state: &mut ClusterActorState,
    ) -> Result<(), ActorError> {
        let service = Arc::clone(&state.service);
        match message {
            ClusterMsg::Status { reply } => reply.send(
                check_last_error(&service.sync_error).and(check_last_error(&service.upload_error)),
            ),
            ClusterMsg::Sync { reply } => context.spawn_reply(reply, async move {
                check_last_error(&service.sync_error)?;
                service.sync(SyncPhase::Running).await
            }),
            ClusterMsg::PutKey { account, is_removed, reply } => {
                context.spawn_reply(reply, async move {
                    let row = ApiKeyRow::new(&account, is_removed);
                    let outcome = service.sync_session().await?.connection.put_key(&row).await?;
                    service.sync(SyncPhase::Running).await.map(|()| outcome)
                })
            }
            ClusterMsg::Lagging { reply } => context.spawn_reply(reply, async move {
                check_last_error(&service.sync_error)?;
                // The first sync may write a revocation back, and the second then learns its revision.
                service.sync(SyncPhase::Running).await?;
                service.sync(SyncPhase::Running).await?;
                let revision = service.sync_session().await?.revision();
                service.archive.lagging_replicas(revision).await
            }),
            ClusterMsg::RotateToken { reply } => context.spawn_reply(reply, async move {
                let token =
                    OwnerToken(token_file::generate().map_err(ClusterError::new)?.to_string());
                service.sync_session().await?.connection.put_token(&token).await?;
                service.sync(SyncPhase::Running).await
            }),
            ClusterMsg::Usage { days, account, reply } => context.spawn_reply(reply, async move {
                Ok(service
                    .archive()?
                    .read_your_writes_connection()
                    .await?
                    .usage_between(days, account.as_deref())
                    .await?)
            }),
            ClusterMsg::Replicas { reply } => {
                context.spawn_reply(reply, async move { service.archive()?.replicas().await })
            }
            ClusterMsg::Find { id, reply } => {
                context.spawn_reply(reply, async move { service.archive()?.find(id).await })
            }
            ClusterMsg::Prove { id, reply } => context.spawn_reply(reply, async move {
                Ok(service.archive()?.connection().await?.find_proof(id).await?)
            }),
            ClusterMsg::Turns { conversation, count, reply } => {
                context.spawn_reply(reply, async move {
                    Ok(service
                        .archive()?
                        .read_your_writes_connection()
                        .await?
                        .list_turns(&conversation, count)
                        .await?)
                })
            }
            ClusterMsg::Log { page, reply } => context.spawn_reply(reply, async move {
                Ok(service
                    .archive()?
                    .read_your_writes_connection()
                    .await?
                    .list_envelopes(&page)
                    .await?)
            }),
            ClusterMsg::Search { search, reply } => {
                context.spawn_reply(reply, async move { service.archive()?.search(search).await })
            }
            ClusterMsg::Erase { erasure, reply } => context
                .spawn_reply(reply, async move { service.archive()?.erase(erasure.into()).await }),
            ClusterMsg::EraseAccount { removed, reply } => context.spawn_reply(reply, async move {
                service.archive()?.erase(ErasureSelection::RemovedAccount(removed)).await
            }),
        }
        Ok(())
    }

    async fn check_health(&self, state: &mut ClusterActorState) -> Result<(), ActorError> {
        if check_last_error(&state.service.upload_error) == Err(ClusterError::LogDiverged) {
            return Err(ClusterError::LogDiverged.into());
        }
        // The loops end only by a panic.
        Ok(state.loops.try_join_next().unwrap_or(Ok(()))?)
    }

    async fn stop(&self, state: &mut ClusterActorState, is_supervisor_requested: bool) {
        state.loops.shutdown().await;
        if !is_supervisor_requested {
            return;
        }
        let service = &state.service;
        let upload = async {
            // Charges for interrupted answers are queued without waiting. A failed store has already reported itself.
            let _ = self.store.flush().await;
            while !service.upload_batch().await? {}
            Ok(())
        };
        let upload_result =
            timeout(FINAL_UPLOAD_TIMEOUT, upload).await.map_err(ClusterError::new).flatten();
        let sync_result =
            service.sync(SyncPhase::Stopping { has_uploaded_all: upload_result.is_ok() }).await;
        if let Err(error) = upload_result.and(sync_result) {
            warn!(%error, "keep this replica's data directory: its latest usage and envelopes are uploaded at its next start");
        }
    }
}

impl ClusterService {
    /// Returns the archive reader. Fails at once during an outage, instead of after a timeout.
    fn archive(&self) -> Result<&ArchiveReader, ClusterError> {
        check_last_error(&self.sync_error).map(|()| &self.archive)
    }

    async fn sync_session(&self) -> Result<MappedMutexGuard<'_, SyncSession>, ClusterError> {
        check_last_error(&self.sync_error)?;
        MutexGuard::try_map(self.sync.lock().await, Option::as_mut)
            .map_err(|_| ClusterError::new("the connection was lost"))
    }

    async fn sync(&self, phase: SyncPhase) -> Result<(), ClusterError> {
        let mut slot = self.sync.lock().await;
        let sync = async {
            let mut session = match slot.take().filter(|it| !it.connection.is_closed()) {
                Some(session) => session,
                None => SyncSession::open(&self.actor, false).await?,
            };
            session.sync(&self.actor, phase).await?;
            *slot = Some(session);
            Ok(())
        };
        let outcome = Box::pin(sync).await;
        // Wake the budget waiters after a failed sync too, since that may also end their wait for a lease.
        self.actor.accounts.wake_budget_waiters();
        record_outcome(&self.sync_error, "keys and budgets", outcome)
    }

    /// Uploads one batch, and returns whether nothing is left.
    async fn upload_batch(&self) -> Result<bool, ClusterError> {
        let mut slot = self.upload.lock().await;
        let upload = async {
            let mut session = match slot.take().filter(|it| !it.connection.is_closed()) {
                Some(session) => session,
                None => UploadSession::open(&self.actor, Arc::clone(&self.upload_trigger)).await?,
            };
            let is_complete = session.upload_batch(self).await?;
            *slot = Some(session);
            Ok(is_complete)
        };
        record_outcome(&self.upload_error, "usage and envelopes", Box::pin(upload).await)
    }

    async fn sync_periodically(self: Arc<Self>) {
        loop {
            match self.sync(SyncPhase::Running).await {
                Ok(()) => wait_for_next_round(self.actor.accounts.cluster_sync_notifier()).await,
                Err(_) => sleep(SYNC_INTERVAL).await,
            }
        }
    }

    async fn upload_periodically(self: Arc<Self>) {
        loop {
            match self.upload_batch().await {
                Ok(false) => {}
                Ok(true) => wait_for_next_round(&self.upload_trigger).await,
                Err(_) => sleep(SYNC_INTERVAL).await,
            }
        }
    }
}

async fn wait_for_next_round(trigger: &Notify) {
    sleep(SYNC_INTERVAL_MIN).await;
    let _ = timeout(SYNC_INTERVAL - SYNC_INTERVAL_MIN, trigger.notified()).await;
}

fn check_last_error(error: &ArcSwapOption<ClusterError>) -> Result<(), ClusterError> {
    error.load().as_deref().cloned().map_or(Ok(()), Err)
}

/// Stores the error of `outcome` for the health check, and logs it unless it is the same as the last.
fn record_outcome<T>(
    slot: &ArcSwapOption<ClusterError>,
    data: &str,
    outcome: Result<T, ClusterError>,
) -> Result<T, ClusterError> {
    let error = outcome.as_ref().err();
    if slot.swap(error.cloned().map(Arc::new)).as_deref() != error {
        match error {
            Some(error) => warn!(data, "{error}"),
            None => info!(data, "syncing with PostgreSQL again"),
        }
    }
    outcome
}

impl From<DatabaseError> for ClusterError {
    fn from(error: DatabaseError) -> Self {
        Self::new(error)
    }
}

impl From<StoreError> for ClusterError {
    fn from(error: StoreError) -> Self {
        Self::new(error)
    }
}
