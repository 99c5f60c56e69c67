//! Sandbox processes of the agents actor, one per WebAssembly component. They are cached, because compiling a large
//! component takes many seconds.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bizra_agents::agent::AgentError;
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::place::COMPONENTS_MAX;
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
    code: Arc<SandboxedComponent>,
    started: Instant,
    used: Instant,
    restarts: u64,
    /// Exits of earlier sandbox processes for this component, newest first.
    failures: Vec<ActorFailure>,
}

impl CachedSandboxProcess {
    fn name(&self) -> String {
        // An agent's name has no colon.
        format!("{NAME}:sandbox:{:.8}", self.code.digest)
    }

    fn is_running(&self) -> bool {
        self.code.sandbox.exit_info().is_none()
    }

    /// Returns the recorded exits of the agent's current and earlier sandbox processes, newest first.
    fn failures(&self) -> Vec<ActorFailure> {
        let last = self.code.sandbox.exit_info().map(|it| ActorFailure {
            class: "error",
            text: it.reason.clone(),
            at_ms: it.at_ms,
        });
        last.into_iter().chain(self.failures.iter().cloned()).take(FAILURES_MAX).collect()
    }
}

#[derive(Debug)]
pub(super) struct SandboxProcessCache {
    pub(super) program: SandboxBinaryLocator,
    /// Cached sandbox processes, least recently used first; at most [`COMPONENTS_MAX`].
    entries: Mutex<VecDeque<CachedSandboxProcess>>,
    compiler: Arc<tokio::sync::Mutex<()>>,
}

impl SandboxProcessCache {
    pub(super) fn new(config: &AgentsConfig) -> Self {
        Self {
            program: SandboxBinaryLocator::new(config.sandbox.clone()),
            entries: Mutex::default(),
            compiler: Arc::default(),
        }
    }

    fn entries(&self) -> MutexGuard<'_, VecDeque<CachedSandboxProcess>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the component with this digest if its process is running, and marks it as recently used.
    pub(super) fn find(&self, digest: &str) -> Option<Arc<SandboxedComponent>> {
        let mut entries = self.entries();
        let at = entries.iter().position(|it| it.code.digest == digest && it.is_running())?;
        let entry = entries.remove(at)?;
        let code = Arc::clone(&entry.code);
        entries.push_back(CachedSandboxProcess { used: Instant::now(), ..entry });
        Some(code)
    }

    /// Stops the idle sandbox processes whose WebAssembly component digest is not in `needed_digests`.
    pub(super) fn evict_idle_except(&self, needed_digests: &BTreeSet<&str>) {
        self.entries().retain(|it| {
            needed_digests.contains(it.code.digest.as_str()) || it.used.elapsed() < IDLE_TIMEOUT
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
        if let Some(code) = self.find(&digest) {
            return Ok(code);
        }
        let (permit, this) = (Arc::clone(&self.compiler).lock_owned().await, Arc::clone(self));
        // Continues if the caller is cancelled, so that a retried migration or launch finds the result.
        let compiled = tokio::spawn(async move {
            let _permit = permit;
            if let Some(code) = this.find(&digest) {
                return Ok(code);
            }
            let program = this.program.path().await?;
            let (sandbox, imports) = Sandbox::start(&program, bytes.clone()).await?;
            let code = Arc::new(SandboxedComponent { digest, bytes, sandbox, imports });
            this.insert(Arc::clone(&code));
            Ok(code)
        });
        output_or_panic(compiled.await).await
    }

    fn insert(&self, code: Arc<SandboxedComponent>) {
        let mut entries = self.entries();
        let previous = entries.iter().position(|it| it.code.digest == code.digest);
        let previous = previous.and_then(|at| entries.remove(at));
        let (restarts, failures) =
            previous.map(|it| (it.restarts + 1, it.failures())).unwrap_or_default();
        if entries.len() == COMPONENTS_MAX {
            entries.pop_front();
        }
        let now = Instant::now();
        entries.push_back(CachedSandboxProcess {
            code,
            started: now,
            used: now,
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
            uptime: entry.is_running().then(|| entry.started.elapsed()),
            restarts: entry.restarts,
            waiting: 0,
            waiting_max: 0,
            handling: None,
            handled: Vec::new(),
            is_critical: false,
            failures: entry.failures(),
            children: Vec::new(),
            callers: BTreeMap::new(),
            processes: Vec::new(),
            pid: entry.code.sandbox.pid().filter(|_| entry.is_running()),
        };
        self.entries().iter().map(describe).collect()
    }

    fn kill(&self, name: &str) {
        for entry in self.entries().iter().filter(|it| name == it.name()) {
            entry.code.sandbox.kill();
        }
    }
}
