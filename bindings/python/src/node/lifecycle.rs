//! Lifecycle of an embedded node and its Tokio runtime.

use std::future::Future;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bizra_omega::config::Config;
use bizra_omega::domain::inference::request;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::handles::ActorHandles;
use bizra_omega::node::{self, InProcessClient, InProcessNode, Node, StartError};
use serde_json::json;
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::AbortHandle;

use super::call::{Call, CallResultSender, IntoPythonResult};
use super::concurrency::ActorConcurrencyLimits;
use super::data_dir::NodeDataDir;
use super::event_loops::EventLoopNotifier;
use super::process::{self, CreatorProcessId};
use crate::error::{Error, ExceptionClass, Result};

/// Maximum number of unfinished calls from Python to one node, including queued ones. Bounds their memory use to a few
/// hundred megabytes for typical messages.
const CALLS_MAX: usize = 65_536;

/// Maximum call timeout in seconds. Larger values are probably in the wrong unit.
const TIMEOUT_S_MAX: f64 = 86_400.0;

/// Grace period for runtime threads to finish their work after all actors have stopped.
const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// A node with an HTTP server, or one that only this process can call.
#[derive(Debug)]
enum NodeInstance {
    WithHttp(Box<Node>),
    InProcess(InProcessNode),
}

impl NodeInstance {
    async fn start(config: Config, serves_http: bool) -> Result<Self, StartError> {
        Ok(match serves_http {
            true => Self::WithHttp(Box::new(node::start(config).await?)),
            false => Self::InProcess(node::start_in_process(config).await?),
        })
    }

    fn handles(&self) -> &ActorHandles {
        match self {
            Self::WithHttp(node) => node.handles(),
            Self::InProcess(node) => node.handles(),
        }
    }

    fn client(&self) -> InProcessClient {
        match self {
            Self::WithHttp(node) => node.client(),
            Self::InProcess(node) => node.client(),
        }
    }

    fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::WithHttp(node) => Some(node.address()),
            Self::InProcess(_) => None,
        }
    }

    async fn wait_for_exit_reason(&self) -> String {
        match self {
            Self::WithHttp(node) => node.wait_for_exit().await.reason,
            Self::InProcess(node) => node.wait_for_exit().await.reason,
        }
    }

    async fn shutdown(&self) {
        match self {
            Self::WithHttp(node) => node.shutdown().await,
            Self::InProcess(node) => node.shutdown().await,
        };
    }
}

/// Resources that are released when a node stops.
#[derive(Debug)]
struct NodeResources {
    runtime: Runtime,
    instance: Arc<NodeInstance>,
    data_dir: NodeDataDir,
    notifier_thread: JoinHandle<()>,
}

/// Shutdown progress of a node.
enum ShutdownPhase {
    Running,
    /// Shutting down. Holds the pending `stop()` calls from Python, which complete once the node has stopped.
    Stopping(Vec<CallResultSender>),
    /// The actors have stopped and the data directory is released.
    Stopped,
    /// All threads of the node that could acquire the GIL have exited.
    Terminated,
}

/// State of an embedded node, shared by all of its Python handles.
pub(super) struct SharedNodeState {
    creator_pid: CreatorProcessId,
    resources: Mutex<Option<NodeResources>>,
    phase: Mutex<ShutdownPhase>,
    phase_changed: Condvar,
    /// Reason why the node terminated on its own, if it did.
    exit_reason: Arc<OnceLock<String>>,
    runtime: Handle,
    notifier: EventLoopNotifier,
    call_permits: Arc<Semaphore>,
    /// Shutdown signal, set once the node is asked to stop. Ends all answer streams, so that an unread stream cannot
    /// delay the shutdown.
    is_stopping: watch::Sender<bool>,
    pub(super) handles: ActorHandles,
    pub(super) client: InProcessClient,
    pub(super) limiters: ActorConcurrencyLimits,
    pub(super) settings: RunningNodeSettings,
}

/// Settings that are fixed while a node runs.
#[derive(Debug)]
pub(super) struct RunningNodeSettings {
    pub(super) data_dir: PathBuf,
    pub(super) is_temporary: bool,
    pub(super) address: Option<SocketAddr>,
    /// Default timeout of a call.
    pub(super) call_timeout: Duration,
    /// Default timeout of a generation request.
    pub(super) generate_timeout: Duration,
    pub(super) request_limits: request::RequestLimits,
}

impl RunningNodeSettings {
    fn new(config: &Config, data_dir: &NodeDataDir, address: Option<SocketAddr>) -> Self {
        Self {
            data_dir: config.node.data_dir.clone(),
            is_temporary: data_dir.is_temporary(),
            address,
            call_timeout: Duration::from_secs(config.http.request_seconds),
            generate_timeout: config.http.generate_timeout(),
            request_limits: config.inference.request_limits(),
        }
    }
}

/// Handle to a running node. The node stops when the last clone is dropped.
pub(super) struct RunningNodeHandle(Arc<StopNodeOnDrop>);

/// Drop guard that stops the node.
struct StopNodeOnDrop(Arc<SharedNodeState>);

impl Clone for RunningNodeHandle {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl std::ops::Deref for RunningNodeHandle {
    type Target = Arc<SharedNodeState>;

    fn deref(&self) -> &Arc<SharedNodeState> {
        &self.0.0
    }
}

impl Drop for StopNodeOnDrop {
    fn drop(&mut self) {
        if self.0.creator_pid.is_current_process() {
            self.0.stop();
        } else {
            // In a forked child the node's threads do not exist, and the data directory belongs to the parent.
            std::mem::forget(Arc::clone(&self.0));
        }
    }
}

impl RunningNodeHandle {
    /// Starts a node on its own runtime. Blocks until it has started, so call it on a dedicated thread.
    pub(super) fn start(
        config: Config,
        data_dir: NodeDataDir,
        serves_http: bool,
        notifier: EventLoopNotifier,
        notifier_thread: JoinHandle<()>,
    ) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .thread_name("bizra-node")
            .enable_all()
            .build()
            .map_err(|error| {
                Error::internal(format!("failed to build the Tokio runtime: {error}"))
            })?;
        let start_result = runtime.block_on(NodeInstance::start(config.clone(), serves_http));
        let instance = match start_result {
            Ok(instance) => Arc::new(instance),
            Err(error) => {
                runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
                return Err(error.into());
            }
        };
        let exit_reason = Arc::<OnceLock<String>>::default();
        let (task_instance, task_exit_reason) = (Arc::clone(&instance), Arc::clone(&exit_reason));
        runtime.spawn(async move {
            let _ = task_exit_reason.set(task_instance.wait_for_exit_reason().await);
        });
        let handles = instance.handles().clone();
        let inner = Arc::new(SharedNodeState {
            creator_pid: CreatorProcessId::of_current_process(),
            limiters: ActorConcurrencyLimits::new(&handles, &config),
            settings: RunningNodeSettings::new(&config, &data_dir, instance.address()),
            handles,
            client: instance.client(),
            phase: Mutex::new(ShutdownPhase::Running),
            phase_changed: Condvar::new(),
            exit_reason,
            runtime: runtime.handle().clone(),
            notifier,
            call_permits: Arc::new(Semaphore::new(CALLS_MAX)),
            is_stopping: watch::channel(false).0,
            resources: Mutex::new(Some(NodeResources {
                runtime,
                instance,
                data_dir,
                notifier_thread,
            })),
        });
        process::register_node(&inner);
        Ok(Self(Arc::new(StopNodeOnDrop(inner))))
    }
}

impl SharedNodeState {
    pub(super) fn is_in_creator_process(&self) -> bool {
        self.creator_pid.is_current_process()
    }

    fn phase(&self) -> MutexGuard<'_, ShutdownPhase> {
        self.phase.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the node accepts calls.
    pub(super) fn is_running(&self) -> bool {
        self.check_running().is_ok()
    }

    /// Checks that the node accepts calls.
    ///
    /// # Errors
    /// `FORKED` in a forked process, `NODE_STOPPED` after a stop, `NODE_ENDED` if the node terminated on its own.
    pub(super) fn check_running(&self) -> Result<()> {
        self.creator_pid.check_not_forked()?;
        if !matches!(*self.phase(), ShutdownPhase::Running) {
            return Err(process::node_stopped_error());
        }
        if let Some(reason) = self.exit_reason.get() {
            let message = format!("the node has ended: {reason}");
            return Err(Error::unavailable(message).with_code("NODE_ENDED"));
        }
        Ok(())
    }

    /// Spawns an actor call that first waits, until `deadline`, for a permit from `semaphore`.
    ///
    /// # Errors
    /// If the node does not accept calls or too many are in flight.
    pub(super) fn spawn_with_permit<T: IntoPythonResult>(
        &self,
        semaphore: &Arc<Semaphore>,
        deadline: Deadline,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<Call> {
        let semaphore = Arc::clone(semaphore);
        self.spawn(async move {
            // The semaphore is never closed.
            let permit =
                tokio::time::timeout_at(deadline.instant(), semaphore.acquire_owned()).await;
            let _permit = permit.map_err(|_| {
                timeout_error("timed out while queued behind other calls to the node")
            })?;
            work.await
        })
    }

    /// Spawns `work` as a task that is aborted when the returned call is dropped.
    ///
    /// # Errors
    /// If the node does not accept calls or too many are in flight.
    pub(super) fn spawn<T: IntoPythonResult>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<Call> {
        self.check_running()?;
        let permit = Arc::clone(&self.call_permits).try_acquire_owned().map_err(|_| {
            let message = format!("too many calls in flight (limit {CALLS_MAX})");
            Error::unavailable(message).with_code("NODE_BUSY")
        })?;
        let (mut call, sender) = Call::new(&self.notifier);
        let is_stopping = self.is_stopping.subscribe();
        let task = self.runtime.spawn(async move {
            let _permit = permit;
            let outcome = work.await;
            // `ACTOR_DOWN` during shutdown is caused by the shutdown, so report it as `NODE_STOPPED`.
            let is_stopped = *is_stopping.borrow()
                && outcome.as_ref().is_err_and(|error| error.has_code("ACTOR_DOWN"));
            sender.complete(if is_stopped { Err(process::node_stopped_error()) } else { outcome });
        });
        call.attach_task(task.abort_handle());
        Ok(call)
    }

    /// Returns a call that has already completed with `result`.
    pub(super) fn completed_call<T: IntoPythonResult>(&self, result: T) -> Result<Call> {
        self.check_running()?;
        let (call, sender) = Call::new(&self.notifier);
        sender.complete(Ok(result));
        Ok(call)
    }

    /// Spawns the task that produces a stream's items. The task ends when the node begins to stop. The outcome is sent
    /// to `result_sender`.
    pub(super) fn spawn_stream_producer<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T>> + Send + 'static,
        result_sender: oneshot::Sender<Result<T>>,
    ) -> Result<AbortHandle> {
        self.check_running()?;
        let mut is_stopping = self.is_stopping.subscribe();
        let task = self.runtime.spawn(async move {
            let outcome = tokio::select! {
                biased;
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => Err(process::node_stopped_error()),
                outcome = work => outcome,
            };
            // The receiver is gone if the stream was dropped.
            let _ = result_sender.send(outcome);
        });
        Ok(task.abort_handle())
    }

    /// Stops the actors in order on a dedicated thread. Does not block.
    pub(super) fn stop(self: &Arc<Self>) {
        let resources = self.resources.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(resources) = resources else { return };
        self.is_stopping.send_replace(true);
        *self.phase() = ShutdownPhase::Stopping(Vec::new());
        let guard = NodeShutdownGuard(Arc::clone(self));
        let thread = std::thread::Builder::new().name("bizra-stop".to_owned());
        // If spawning fails, the resources are dropped here, which stops the actors in no particular order.
        let _ = thread.spawn(move || guard.stop(resources));
    }

    /// Begins to stop the node and returns a call that completes when it has stopped.
    pub(super) fn begin_awaitable_stop(self: &Arc<Self>) -> Result<Call> {
        self.creator_pid.check_not_forked()?;
        self.stop();
        let (call, sender) = Call::new(&self.notifier);
        let mut phase = self.phase();
        if let ShutdownPhase::Stopping(waiters) = &mut *phase {
            waiters.push(sender);
        } else {
            drop(phase);
            sender.complete(Ok(()));
        }
        Ok(call)
    }

    /// Blocks until all threads of the node have exited, or until `deadline`.
    pub(super) fn wait_until_terminated(&self, deadline: Instant) {
        let mut phase = self.phase();
        while !matches!(*phase, ShutdownPhase::Terminated) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return;
            }
            let result = self.phase_changed.wait_timeout(phase, remaining);
            (phase, _) = result.unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Guard that shuts a node down and publishes the final shutdown phase, even after a panic.
struct NodeShutdownGuard(Arc<SharedNodeState>);

impl NodeShutdownGuard {
    fn stop(self, resources: NodeResources) {
        let NodeResources { runtime, instance, data_dir, notifier_thread } = resources;
        runtime.block_on(instance.shutdown());
        drop(instance);
        // This fails every call that is still in flight.
        runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
        drop(data_dir);
        self.set_phase(ShutdownPhase::Stopped);
        self.0.notifier.quit();
        // The notifier thread may wait for the GIL. This cannot deadlock, because no thread holds the GIL while it
        // waits for this node to stop.
        let _ = notifier_thread.join();
    }

    fn set_phase(&self, next: ShutdownPhase) {
        let previous = std::mem::replace(&mut *self.0.phase(), next);
        self.0.phase_changed.notify_all();
        if let ShutdownPhase::Stopping(waiters) = previous {
            for sender in waiters {
                sender.complete(Ok(()));
            }
        }
    }
}

impl Drop for NodeShutdownGuard {
    fn drop(&mut self) {
        self.set_phase(ShutdownPhase::Terminated);
    }
}

/// Returns the deadline for an optional `timeout_s` in seconds, which defaults to `default_timeout`.
///
/// # Errors
/// `OUT_OF_RANGE` unless the timeout is above zero and at most one day.
pub(super) fn deadline_from_timeout(
    timeout_s: Option<f64>,
    default_timeout: Duration,
) -> Result<Deadline> {
    let Some(seconds) = timeout_s else { return Ok(Deadline::after(default_timeout)) };
    if !(seconds > 0.0 && seconds <= TIMEOUT_S_MAX) {
        let message =
            format!("timeout must be above 0 and at most {TIMEOUT_S_MAX} s, got {seconds}");
        let error = Error::invalid(message).with_code("OUT_OF_RANGE");
        return Err(error.with_details(json!({ "argument": "timeout" })));
    }
    Ok(Deadline::after(Duration::from_secs_f64(seconds)))
}

/// Creates a `Timeout` exception.
pub(super) fn timeout_error(message: impl Into<String>) -> Error {
    Error::new(ExceptionClass::Timeout, message)
}
