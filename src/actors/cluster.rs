//! Actor that makes a node one replica of a cluster, through a shared PostgreSQL database (ADR 0029).
//!
//! It has three connections, so that neither a backlog of envelopes nor a large report delays a revocation: `sync`
//! exchanges keys and leases, `upload` copies usage, envelopes and records, and `archive` serves reads. Other actors
//! reach the accounts' data through [`Database`], which this actor closes during an outage.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use bizra_cluster::protocol::{ApiKeyRow, ErasureSelection, OwnerTokens};
use bizra_cluster::{Database, DatabaseError};
use bizra_config::RequestsConfig;
use bizra_gates::redaction::Redactor;
use bizra_os::clock;
use bizra_store::{ReplicaRecord, Store, StoreError};
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard, Notify};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::adapters::webhook::Webhook;
use crate::messages::accounts::ClientAccounts;
use crate::messages::addr::{Addr, Deadline};
use crate::messages::backend::BackendMsg;
use crate::messages::cluster::{ClusterError, ClusterMsg};
use crate::messages::gossip::GossipMsg;
use crate::messages::identity::IdentityMsg;
use crate::messages::pattern_memory::PatternMemoryMsg;
use crate::messages::request_records::{RequestRecordsMsg, RequestTracker};
use crate::messages::secrets::SecretsMsg;

mod archive;
mod import;
mod records;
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

/// Function that gives the HTTP server this replica's token, if that is known, and the hashes of the other valid ones.
pub type SetOwnerTokensFn = dyn Fn(Option<&str>, Vec<String>) + Send + Sync;

/// Actor that owns a replica's connections to the shared database.
#[derive(Clone)]
pub struct ClusterActor {
    /// The database.
    pub database: Database,
    /// Time for which credentials are accepted without the database; `None` for no limit.
    pub grace: Option<Duration>,
    /// Id of this replica: that of its transparency log, in hex.
    pub replica: String,
    /// This replica's own store, which also mirrors the keys and leases for restarts during an outage.
    pub store: Arc<Store>,
    /// Data directory, which holds the token file.
    pub data_dir: PathBuf,
    /// API keys and budgets that requests are checked against.
    pub accounts: ClientAccounts,
    /// Callback that installs the cluster's tokens in the HTTP server.
    pub set_tokens: Arc<SetOwnerTokensFn>,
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
    /// Source of the records that are uploaded.
    pub tracker: RequestTracker,
    /// Their retention.
    pub requests: RequestsConfig,
    /// Webhook for the alert that the database has lost changes.
    pub webhook: Option<Webhook>,
    /// Maximum age of archived envelopes in milliseconds; `None` for no limit.
    pub envelope_age_ms_max: Option<i64>,
}

impl ClusterActor {
    /// Prepares the replica before any actor starts. Unless it is a member already, or if `may_leave`, it joins the cluster
    /// with its accounts. Then it uploads the accounts' data that its store has, whose fingerprints are those of `redactor`.
    ///
    /// # Errors
    /// If either is needed and the database is unreachable, or an account has the name of a different one of the cluster.
    pub async fn prepare(&self, may_leave: bool, redactor: &Redactor) -> Result<(), ClusterError> {
        let cluster =
            self.store.run_blocking(Store::cluster_membership).await?.map(|it| it.cluster);
        for name in self.store.run_blocking(Store::unconfirmed_revocations).await? {
            self.accounts.lock_key_registry().record_unconfirmed_revocation(name, Vec::new());
        }
        let is_joining = may_leave || cluster.is_none();
        if let Some(cluster) = cluster.filter(|_| !is_joining) {
            let read = move |store: &Store| {
                let tokens: OwnerTokens = store.replica_record(&cluster, ReplicaRecord::Tokens)?;
                Ok((
                    tokens,
                    store.replica_record(&cluster, ReplicaRecord::SyncedMs)?,
                    import::is_needed(store, &cluster)?,
                ))
            };
            let (tokens, synced_ms, needs_import) = self.store.run_blocking(read).await?;
            (self.set_tokens)(None, tokens.hashes);
            self.trust_accounts_of(synced_ms);
            if !needs_import {
                return Ok(());
            }
        } else {
            self.database.settings().create_schema().await?;
        }
        let mut session = SyncSession::open(self, is_joining).await?;
        session.sync(self, SyncPhase::Running).await?;
        self.database.set_outage(None);
        import::run(self, &session.cluster, redactor, session.is_new_member).await
    }

    /// Starts the grace period at `synced_ms`, the time at which the accounts were up to date.
    fn trust_accounts_of(&self, synced_ms: i64) {
        if let Some(grace) = self.grace {
            let grace_ms = i64::try_from(grace.as_millis()).unwrap_or(i64::MAX);
            self.accounts.lock_key_registry().trust_until(synced_ms.saturating_add(grace_ms));
        }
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
            archive: ArchiveReader::new(self.database.settings().clone()),
            upload_trigger: Arc::default(),
            sync_error: ArcSwapOption::empty(),
            upload_error: ArcSwapOption::empty(),
        });
        // Keys may have been revoked while the node was down. If the database is unreachable, use the local copies.
        let first_round = async {
            let until = Instant::now() + FIRST_SYNC_TIMEOUT - SYNC_INTERVAL;
            service.sync(SyncPhase::Running).await?;
            // Keys may be refused until then, and not every load balancer asks whether a replica is ready.
            while Instant::now() < until && service.sync_session().await?.is_comparing() {
                service.sync(SyncPhase::Running).await?;
            }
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
        loops.spawn(refresh_secrets_periodically(self.secrets.clone()));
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
                // A revocation is confirmed by the sync after the one that has written it back.
                if !service.actor.accounts.lock_key_registry().unconfirmed_revocations().is_empty()
                {
                    service.sync(SyncPhase::Running).await?;
                }
                service.sync(SyncPhase::Running).await?;
                let revision = service.sync_session().await?.revision();
                service.archive.lagging_replicas(revision).await
            }),
            ClusterMsg::RotateToken { reply } => context.spawn_reply(reply, async move {
                service.sync_session().await?.connection.revoke_tokens().await?;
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
            ClusterMsg::Requests { scope, filter, before, limit, reply } => context
                .spawn_reply(reply, async move {
                    service.archive()?.list_requests(&scope, &filter, before, limit).await
                }),
            ClusterMsg::CancelRequests { scope, id, account, reply } => context
                .spawn_reply(reply, async move {
                    service.archive()?.cancel_requests(&scope, id, account).await
                }),
            ClusterMsg::ChangeConversation { scope, id, change, reply } => context
                .spawn_reply(reply, async move {
                    service.archive()?.change_conversation(&scope, id, change).await
                }),
            ClusterMsg::PutSignInCode { digest, lifetime, reply } => context
                .spawn_reply(reply, async move {
                    Ok(service.actor.database.put_sign_in_code(digest, lifetime).await?)
                }),
            ClusterMsg::RedeemSignInCode { digest, reply } => context
                .spawn_reply(reply, async move {
                    Ok(service.actor.database.redeem_sign_in_code(digest).await?)
                }),
            ClusterMsg::OpenStream { owner, id, recording, streams_max, reply } => context
                .spawn_reply(reply, async move {
                    if !service.actor.store.stores_envelope_bodies() {
                        return Ok(false);
                    }
                    service
                        .actor
                        .database
                        .open_stream(&owner, &id, &recording, streams_max)
                        .await?;
                    Ok(true)
                }),
            ClusterMsg::AppendStream { part, reply } => context.spawn_reply(reply, async move {
                Ok(service.actor.database.append_stream(&part).await?)
            }),
            ClusterMsg::ReadStream { owner, id, start, reply } => context
                .spawn_reply(reply, async move {
                    Ok(service.actor.database.read_stream(&owner, &id, start).await?)
                }),
            ClusterMsg::DeleteStreams { owner, id, conversation, reply } => {
                context.spawn_reply(reply, async move {
                    Ok(service
                        .actor
                        .database
                        .delete_streams(&owner, id.as_deref(), conversation.as_deref())
                        .await?)
                })
            }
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
        let ClusterActor { accounts, database, .. } = &self.actor;
        let number = accounts.begin_sync();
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
        database.set_outage(outcome.clone().err().map(ClusterError::into_cause));
        accounts.end_sync(outcome.is_ok().then_some(number));
        if accounts.lock_key_registry().check_grace_period(clock::now_ms()).is_err() {
            accounts.notify_revocation();
        }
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

/// Keeps the secrets in memory recent, since requests to providers go on with them in an outage.
async fn refresh_secrets_periodically(secrets: Addr<SecretsMsg>) {
    loop {
        sleep(SYNC_INTERVAL).await;
        // The sync reports an outage, and the supervisor an actor that is down.
        let _ = secrets.refresh(Deadline::after(FIRST_SYNC_TIMEOUT)).await;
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
