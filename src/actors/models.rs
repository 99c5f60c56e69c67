//! Actor that downloads models and manages their files, with at most two concurrent pulls. The rules are in
//! `bizra_domain::model_store`, the I/O in `bizra_models`.
//!
//! An actor restart aborts running downloads, and the restarted actor resumes them from the partial files.

mod members;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_config::Config;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::index::ModelIndexError;
use bizra_domain::model_store::listing::{
    ModelIntegrityReport, ModelStoreListing, ModelStoreOperationError, RemovedModel,
};
use bizra_domain::model_store::pulls::{
    NewOrExistingPull, PullInfo, PullState, PullTracker, RUNNING_MAX,
};
use bizra_domain::model_store::{ModelName, PullProgress, PullStage};
use bizra_models::download::pull;
use bizra_models::hub::HubClient;
use bizra_models::plan::PullPlan;
use bizra_models::{ModelStore, ModelStoreError, StopFlag, load_catalogue};
use bizra_os::clock;
use bizra_p2p::link::PeerRoutingEntry;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext, run_blocking};
use crate::actors::models::members::ModelSourcePeers;
use crate::messages::addr::{Deadline, Reply, run_unless_cancelled};
use crate::messages::event::{Event, EventBus, ModelEvent};
use crate::messages::models::ModelsMsg;
use crate::metrics::ModelPullMeter;

/// Actor name in the supervision tree.
pub const NAME: &str = "models";

/// Actor that pulls, verifies, lists and removes models.
#[derive(Clone, Debug)]
pub struct ModelsActor {
    store: ModelStore,
    catalogue: Arc<ModelCatalogue>,
    /// Hugging Face Hub client, or, if the hub's URL is unusable, the error message that every model download returns.
    hub: Result<HubClient, String>,
    tasks: Arc<PullTasks>,
}

/// State of the models actor, rebuilt on restart. Dropping it aborts the downloads.
#[derive(Debug)]
pub struct ModelsActorState(ModelsActor);

impl Drop for ModelsActorState {
    fn drop(&mut self) {
        self.0.tasks.shutdown.cancel();
    }
}

/// Federation member to copy from, for each running model download, by pull id.
type SourcePeerByPullId = BTreeMap<String, String>;

/// Running model downloads, which are aborted when the actor restarts.
#[derive(Debug)]
struct PullTasks {
    /// Progress of all model downloads. Kept across actor restarts, because clients may poll a download for hours.
    pulls: Arc<Mutex<PullTracker>>,
    source_peers: Arc<Mutex<SourcePeerByPullId>>,
    abort_handles: Mutex<BTreeMap<String, AbortHandle>>,
    slots: Semaphore,
    shutdown: CancellationToken,
    events: EventBus,
    meter: ModelPullMeter,
}

impl ModelsActor {
    /// Creates an actor that pulls the models of `catalogue` from `hub` into `store`.
    pub fn new(
        store: ModelStore,
        catalogue: ModelCatalogue,
        hub: Result<HubClient, ModelStoreError>,
        events: EventBus,
        meter: ModelPullMeter,
    ) -> Self {
        Self {
            store,
            catalogue: Arc::new(catalogue),
            hub: hub.map_err(|error| error.to_string()),
            tasks: Arc::new(PullTasks::new(events, meter)),
        }
    }

    /// Creates the actor from the configuration. Model files are downloaded from the federation peers in `members` if
    /// possible, otherwise from Hugging Face.
    ///
    /// # Errors
    /// If the catalogue cannot be read.
    pub fn from_config(
        config: &Config,
        members: Vec<PeerRoutingEntry>,
        events: EventBus,
        meter: ModelPullMeter,
    ) -> Result<Self, ModelStoreError> {
        let models = &config.inference.models;
        let store = ModelStore::from_config(config);
        let catalogue = load_catalogue(models.catalogue.as_deref())?;
        let hub = HubClient::from_config(models)
            .map(|hub| hub.with_peers(Arc::new(ModelSourcePeers(members))));
        Ok(Self::new(store, catalogue, hub, events, meter))
    }

    async fn start_pull(
        &self,
        name: ModelName,
        source_peer: Option<String>,
    ) -> Result<PullInfo, ModelStoreOperationError> {
        let hub = self.hub.clone().map_err(ModelStoreOperationError::Failed)?;
        let entry = self.catalogue.find(&name);
        // Resolve names that only this machine or a member can know up front, so that a wrong name fails immediately.
        let plan = match &source_peer {
            Some(peer) => Some(PullPlan::from_peer(&hub, &name, peer).await),
            None if entry.is_none() && name.hub_reference().is_none() => {
                Some(PullPlan::resolve(&self.store, &hub, &self.catalogue, &name).await)
            }
            None => None,
        };
        let plan = plan.transpose().map_err(to_model_operation_error)?;
        let total_bytes = plan
            .as_ref()
            .map(PullPlan::total_bytes)
            .or(entry.map(|it| it.download_bytes()))
            .unwrap_or(0);
        let registered =
            self.tasks.pulls().register_pull(&name, total_bytes, clock::now_unsigned_ms())?;
        let info = match registered {
            NewOrExistingPull::Existing(info) => return Ok(info),
            NewOrExistingPull::New(info) => info,
        };
        info!(model = %name, pull = info.id, "pulling model");
        self.tasks.meter.record_start();
        self.tasks.publish_pull_event(&info);
        self.tasks.lock_source_peers().extend(source_peer.map(|peer| (info.id.clone(), peer)));
        self.spawn_pull(hub, info.clone(), plan);
        Ok(info)
    }

    fn spawn_pull(&self, hub: HubClient, info: PullInfo, plan: Option<PullPlan>) {
        let (id, shutdown) = (info.id.clone(), self.tasks.shutdown.clone());
        let task = Arc::clone(&self.tasks).run_pull(self.clone(), hub, info, plan);
        // Lock before spawning: the task removes its own handle and could finish before it is inserted.
        let mut abort_handles = self.tasks.lock_abort_handles();
        abort_handles.insert(
            id,
            bizra_os::task::spawn(shutdown.run_until_cancelled_owned(task)).abort_handle(),
        );
    }

    fn cancel_model_pull(&self, id: &str) -> Result<PullInfo, ModelStoreOperationError> {
        let now = clock::now_unsigned_ms();
        let finished = self.tasks.pulls().finish_pull(id, PullState::Cancelled, None, now);
        if let Some(info) = finished {
            self.tasks.publish_pull_ended(&info);
        }
        let task = self.tasks.lock_abort_handles().remove(id);
        if let Some(task) = task {
            task.abort();
        }
        self.find_pull(id)
    }

    fn find_pull(&self, id: &str) -> Result<PullInfo, ModelStoreOperationError> {
        let id: String = id.chars().take(64).collect();
        let found = self.tasks.pulls().find(&id);
        found.ok_or_else(|| ModelStoreOperationError::NotFound(format!("pull not found: {id:?}")))
    }

    fn list(&self) -> Result<ModelStoreListing, ModelStoreOperationError> {
        Ok(ModelStoreListing {
            models: self.store.list(&self.catalogue).map_err(to_model_operation_error)?,
            free_bytes: self.store.free_bytes(),
            pulls: self.tasks.pulls().all(),
        })
    }

    fn verify_model_integrity(
        &self,
        name: Option<&ModelName>,
        stop: &StopFlag,
    ) -> Result<Vec<ModelIntegrityReport>, ModelStoreOperationError> {
        let reports = self.store.verify(name, stop, &|_| {}).map_err(to_model_operation_error)?;
        for report in &reports {
            self.tasks.events.publish(Event::Model(ModelEvent::Verified(report.clone())));
        }
        Ok(reports)
    }

    fn remove(
        &self,
        name: &ModelName,
        is_forced: bool,
    ) -> Result<RemovedModel, ModelStoreOperationError> {
        let removed = self
            .store
            .remove(name, &self.catalogue, is_forced)
            .map_err(to_model_operation_error)?;
        info!(model = %name, bytes_freed = removed.bytes_freed, "model removed");
        self.tasks.events.publish(Event::Model(ModelEvent::Removed { name: name.clone() }));
        Ok(removed)
    }
}

impl PullTasks {
    fn new(events: EventBus, meter: ModelPullMeter) -> Self {
        Self {
            pulls: Arc::default(),
            source_peers: Arc::default(),
            abort_handles: Mutex::default(),
            slots: Semaphore::new(RUNNING_MAX),
            shutdown: CancellationToken::new(),
            events,
            meter,
        }
    }

    /// Locks the table of model downloads. Lock poisoning is ignored: the table holds plain values, which a panic leaves
    /// consistent.
    fn pulls(&self) -> MutexGuard<'_, PullTracker> {
        self.pulls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_abort_handles(&self) -> MutexGuard<'_, BTreeMap<String, AbortHandle>> {
        self.abort_handles.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_source_peers(&self) -> MutexGuard<'_, SourcePeerByPullId> {
        self.source_peers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish_pull_event(&self, info: &PullInfo) {
        self.events.publish(Event::Model(ModelEvent::Pull(info.clone())));
    }

    fn publish_pull_ended(&self, info: &PullInfo) {
        self.lock_source_peers().remove(&info.id);
        self.meter.record_end(info.state.as_str());
        self.publish_pull_event(info);
    }

    fn finish_pull(&self, id: &str, state: PullState, reason: Option<String>) {
        let finished = self.pulls().finish_pull(id, state, reason, clock::now_unsigned_ms());
        if let Some(info) = finished {
            self.publish_pull_ended(&info);
        }
        self.lock_abort_handles().remove(id);
    }

    async fn run_pull(
        self: Arc<Self>,
        actor: ModelsActor,
        hub: HubClient,
        info: PullInfo,
        plan: Option<PullPlan>,
    ) {
        let PullInfo { id, name, total, .. } = info;
        // Ends the pull however the task exits.
        let fail_guard = FailPullOnDrop { tasks: Arc::clone(&self), id: id.clone() };
        let Ok(_permit) = self.slots.acquire().await else { return };
        let (tasks, pull_id) = (Arc::clone(&self), id.clone());
        let report = move |progress: PullProgress| {
            let update =
                tasks.pulls().record_progress(&pull_id, progress, clock::now_unsigned_ms());
            if let Some(info) = update {
                tasks.publish_pull_event(&info);
            }
        };
        // Report that the pull has left the queue, even while existing files are being checked.
        report(PullProgress::new(PullStage::Checking, 0, total));
        let download = async {
            let peer = self.lock_source_peers().get(&id).cloned();
            let plan = match (plan, peer) {
                (Some(plan), _) => plan,
                (None, Some(peer)) => PullPlan::from_peer(&hub, &name, &peer).await?,
                (None, None) => {
                    PullPlan::resolve(&actor.store, &hub, &actor.catalogue, &name).await?
                }
            };
            pull(&actor.store, &hub, &plan, clock::now_unsigned_ms(), Arc::new(report)).await
        };
        match download.await {
            Ok(installed) => {
                info!(model = installed.name, sha256 = installed.sha256, "model installed");
                self.finish_pull(&id, PullState::Done, None);
            }
            Err(error) => {
                warn!(model = %name, %error, "failed to pull model");
                self.finish_pull(&id, PullState::Failed, Some(error.to_string()));
            }
        }
        drop(fail_guard);
    }
}

/// Guard that marks a model download as failed if its task panics or is cancelled, unless the actor itself is stopping.
struct FailPullOnDrop {
    tasks: Arc<PullTasks>,
    id: String,
}

impl Drop for FailPullOnDrop {
    fn drop(&mut self) {
        if self.tasks.shutdown.is_cancelled() {
            return;
        }
        let reason = "the pull task ended without a result; see the log for details".to_owned();
        self.tasks.finish_pull(&self.id, PullState::Failed, Some(reason));
    }
}

/// Maps a model store error to the error that callers see.
fn to_model_operation_error(error: ModelStoreError) -> ModelStoreOperationError {
    let text = error.to_string();
    match error {
        ModelStoreError::NotFound { .. } | ModelStoreError::Peer(_) => {
            ModelStoreOperationError::NotFound(text)
        }
        ModelStoreError::InUse(_)
        | ModelStoreError::DownloadInProgress(_)
        | ModelStoreError::Index(ModelIndexError::NameTaken { .. } | ModelIndexError::Full) => {
            ModelStoreOperationError::Conflict(text)
        }
        ModelStoreError::DiskFull(_) => ModelStoreOperationError::DiskFull(text),
        ModelStoreError::Cancelled => ModelStoreOperationError::Cancelled,
        _ => ModelStoreOperationError::Failed(text),
    }
}

/// Runs blocking `work` and replies with its result. The stop flag passed to `work` is set on cancellation or at the deadline.
async fn run_blocking_and_reply<T: Send + 'static>(
    mut reply: Reply<Result<T, ModelStoreOperationError>>,
    deadline: Deadline,
    work: impl FnOnce(&StopFlag) -> Result<T, ModelStoreOperationError> + Send + 'static,
) {
    let stop = StopFlag::default();
    let _guard = stop.drop_guard();
    let task = async move {
        let task = run_blocking(move || work(&stop));
        let result = tokio::time::timeout_at(deadline.instant(), task).await;
        result.unwrap_or(Err(ModelStoreOperationError::Cancelled))
    };
    if let Some(result) = run_unless_cancelled(&mut reply, task).await {
        reply.send(result);
    }
}

impl Actor for ModelsActor {
    type Msg = ModelsMsg;
    type State = ModelsActorState;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<ModelsActorState, ActorError> {
        let PullTasks { pulls, source_peers, events, meter, .. } = &*self.tasks;
        let tasks = PullTasks {
            pulls: Arc::clone(pulls),
            source_peers: Arc::clone(source_peers),
            ..PullTasks::new(events.clone(), meter.clone())
        };
        let this = Self { tasks: Arc::new(tasks), ..self.clone() };
        let all_pulls = this.tasks.pulls().all();
        if let Ok(hub) = &this.hub {
            let unfinished = all_pulls.into_iter().filter(|it| it.state.is_unfinished());
            unfinished.for_each(|info| this.spawn_pull(hub.clone(), info, None));
        }
        Ok(ModelsActorState(this))
    }

    async fn handle(
        &self,
        message: ModelsMsg,
        context: ActorMessageContext,
        state: &mut ModelsActorState,
    ) -> Result<(), ActorError> {
        let (this, deadline) = (state.0.clone(), context.deadline());
        match message {
            ModelsMsg::List { reply } => {
                context.spawn(run_blocking_and_reply(reply, deadline, move |_| this.list()))
            }
            ModelsMsg::Pull { name, from: peer, reply } => {
                context.spawn_reply(reply, async move { this.start_pull(name, peer).await })
            }
            ModelsMsg::Find { id, reply } => reply.send(this.find_pull(&id)),
            ModelsMsg::Cancel { id, reply } => reply.send(this.cancel_model_pull(&id)),
            ModelsMsg::Verify { name, reply } => {
                context.spawn(run_blocking_and_reply(reply, deadline, move |stop| {
                    this.verify_model_integrity(name.as_ref(), stop)
                }));
            }
            ModelsMsg::Remove { name, is_forced, reply } => {
                context.spawn_uncancellable(run_blocking_and_reply(reply, deadline, move |_| {
                    this.remove(&name, is_forced)
                }));
            }
        }
        Ok(())
    }

    /// Cancels unfinished model downloads on node shutdown. Partial downloads stay on disk.
    async fn stop(
        &self,
        ModelsActorState(this): &mut ModelsActorState,
        is_supervisor_requested: bool,
    ) {
        if is_supervisor_requested {
            let unfinished: Vec<String> = this.tasks.lock_abort_handles().keys().cloned().collect();
            for id in unfinished {
                let _ = this.cancel_model_pull(&id);
            }
        }
    }
}
