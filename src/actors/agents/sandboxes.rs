//! Sandbox processes of the agents actor, one per WebAssembly component. They are cached, because compiling a large
//! component takes many seconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bizra_agents::agent::AgentError;
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::registry::COMPONENTS_MAX;
use bizra_agents::turn::{check_imports, wasm_component_digest};
use bizra_config::AgentsConfig;
use bytes::Bytes;

use super::NAME;
use crate::actor::{ChildProcesses, output_or_panic, run_blocking};
use crate::adapters::sandbox::{Sandbox, SandboxBinaryLocator};
use crate::messages::supervisor::{ActorFailure, ActorInfo, ActorState, FAILURES_MAX};

/// Time for which an unused sandbox process is kept running, in case an agent that needs its WebAssembly component is
/// migrating to this node.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// WebAssembly component, compiled in its sandbox process.
#[derive(Debug)]
pub(super) struct SandboxedComponent {
    pub(super) digest: String,
    /// Uncompiled component. Only this is sent between nodes: native code from a peer cannot be trusted.
    pub(super) bytes: Bytes,
    pub(super) sandbox: Sandbox,
    imports: Vec<String>,
}

impl SandboxedComponent {
    /// Checks that the component imports nothing beyond `grant`.
    pub(super) fn check_imports_are_granted(
        &self,
        grant: &AgentCapabilityGrant,
    ) -> Result<(), AgentError> {
        check_imports(&self.imports, grant)
    }
}

#[derive(Debug)]
struct CachedSandboxProcess {
    component: Arc<SandboxedComponent>,
    started_at: Instant,
    last_used_at: Instant,
    restarts: u64,
    /// Exits of earlier sandbox processes for this component, newest first.
    failures: Vec<ActorFailure>,
}

impl CachedSandboxProcess {
    fn name(&self) -> String {
        // Cannot collide with an agent's entry, since agent names contain no colon.
        format!("{NAME}:sandbox:{:.8}", self.component.digest)
    }

    fn is_running(&self) -> bool {
        self.component.sandbox.exit_info().is_none()
    }

    /// Returns the recorded exits of the agent's current and earlier sandbox processes, newest first.
    fn failures(&self) -> Vec<ActorFailure> {
        let last = self.component.sandbox.exit_info().map(|it| ActorFailure {
            class: "error",
            text: it.reason.clone(),
            at_ms: it.at_ms,
        });
        last.into_iter().chain(self.failures.iter().cloned()).take(FAILURES_MAX).collect()
    }
}

#[derive(Debug)]
pub(super) struct SandboxProcessCache {
    pub(super) binary: SandboxBinaryLocator,
    /// Cached sandbox processes, least recently used first; at most [`COMPONENTS_MAX`].
    entries: Mutex<VecDeque<CachedSandboxProcess>>,
    compile_lock: Arc<tokio::sync::Mutex<()>>,
}

impl SandboxProcessCache {
    pub(super) fn new(config: &AgentsConfig) -> Self {
        Self {
            binary: SandboxBinaryLocator::new(config.sandbox.clone()),
            entries: Mutex::default(),
            compile_lock: Arc::default(),
        }
    }

    fn entries(&self) -> MutexGuard<'_, VecDeque<CachedSandboxProcess>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the component with this digest if its process is running, and marks it as recently used.
    pub(super) fn find(&self, digest: &str) -> Option<Arc<SandboxedComponent>> {
        let mut entries = self.entries();
        let index =
            entries.iter().position(|it| it.component.digest == digest && it.is_running())?;
        let entry = entries.remove(index)?;
        let component = Arc::clone(&entry.component);
        entries.push_back(CachedSandboxProcess { last_used_at: Instant::now(), ..entry });
        Some(component)
    }

    /// Stops the idle sandbox processes whose WebAssembly component digest is not in `needed_digests`.
    pub(super) fn evict_idle_except(&self, needed_digests: &BTreeSet<&str>) {
        self.entries().retain(|it| {
            needed_digests.contains(it.component.digest.as_str())
                || it.last_used_at.elapsed() < IDLE_TIMEOUT
        });
    }

    /// Stops every sandbox process, as soon as no agent is running in it.
    pub(super) fn stop_all(&self) {
        self.entries().clear();
    }

    /// Starts the sandbox process for a component unless one is running. Compiles one component at a time.
    pub(super) async fn compile(
        self: &Arc<Self>,
        bytes: Bytes,
    ) -> Result<Arc<SandboxedComponent>, AgentError> {
        let (digest, bytes) = run_blocking(move || (wasm_component_digest(&bytes), bytes)).await;
        if let Some(component) = self.find(&digest) {
            return Ok(component);
        }
        let (permit, this) = (Arc::clone(&self.compile_lock).lock_owned().await, Arc::clone(self));
        // Continues if the caller is cancelled, so that a retried migration or launch finds the result.
        let compile_task = bizra_os::task::spawn(async move {
            let _permit = permit;
            if let Some(component) = this.find(&digest) {
                return Ok(component);
            }
            let binary_path = this.binary.path().await?;
            let (sandbox, imports) = Sandbox::start(&binary_path, bytes.clone()).await?;
            let component = Arc::new(SandboxedComponent { digest, bytes, sandbox, imports });
            this.insert(Arc::clone(&component));
            Ok(component)
        });
        output_or_panic(compile_task.await).await
    }

    fn insert(&self, component: Arc<SandboxedComponent>) {
        let mut entries = self.entries();
        let previous = entries.iter().position(|it| it.component.digest == component.digest);
        let previous = previous.and_then(|index| entries.remove(index));
        let (restarts, failures) =
            previous.map(|it| (it.restarts + 1, it.failures())).unwrap_or_default();
        if entries.len() == COMPONENTS_MAX {
            entries.pop_front();
        }
        let now = Instant::now();
        entries.push_back(CachedSandboxProcess {
            component,
            started_at: now,
            last_used_at: now,
            restarts,
            failures,
        });
    }
}

impl ChildProcesses for SandboxProcessCache {
    fn list(&self) -> Vec<ActorInfo> {
        let describe = |entry: &CachedSandboxProcess| ActorInfo {
            name: entry.name().as_str().into(),
            state: if entry.is_running() { ActorState::Running } else { ActorState::Stopped },
            incarnation: entry.restarts + 1,
            uptime: entry.is_running().then(|| entry.started_at.elapsed()),
            restarts: entry.restarts,
            mailbox_len: 0,
            mailbox_capacity: 0,
            current_message: None,
            handler_totals: Vec::new(),
            is_critical: false,
            failures: entry.failures(),
            children: Vec::new(),
            callers: BTreeMap::new(),
            processes: Vec::new(),
            pid: entry.component.sandbox.pid().filter(|_| entry.is_running()),
        };
        self.entries().iter().map(describe).collect()
    }

    fn kill(&self, name: &str) {
        for entry in self.entries().iter().filter(|it| name == it.name()) {
            entry.component.sandbox.kill();
        }
    }
}
