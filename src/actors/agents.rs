//! Actor that hosts sandboxed agents and drives the state machine in [`bizra_agents::registry`].
//!
//! Each unit of work is a task that ends with the incarnation. The next incarnation finds pending work in the journal,
//! so every agent resumes from its checkpoint.

use std::collections::{HashMap, VecDeque};
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bizra_agents::agent::{Agent, AgentError, AgentEvent, AgentExitResult, InboxMessage};
use bizra_agents::permit::AgentPermit;
use bizra_agents::registry::{
    AgentRecord, AgentRegistry, AgentRegistryChanges, AgentReply, NextAgentStep,
};
use bizra_agents::turn::{
    AgentInvocationEffects, AgentInvocationError, AgentInvocationInput, AgentInvocationOutcome,
};
use bizra_config::{AgentsConfig, Config};
use bizra_domain::inference::request::RequestLimits;
use bizra_mcp::client::McpServer;
use bizra_os::clock;
use bizra_os::clock::now_unsigned_ms as now_ms;
use bizra_p2p::membership::MembershipWatchSender;
use bizra_proof::bytes::{from_hex, to_hex};
use bizra_proof::envelope::{
    EnvelopeDraft, EnvelopeId, PARENTS_MAX, ParentEnvelopeRef, SealedEnvelope, TTL_S_MAX,
};
use bizra_proof::identity::{SignaturePurpose, SignatureWithSigner};
use bizra_store::Store;
use host::AgentHostFunctions;
use journal::AgentJournal;
use sandboxes::{SandboxProcessCache, SandboxedComponent};
use serde_json::Value;
use status::ActiveAgentStatuses;
use tokio::sync::Semaphore;
use tokio::sync::broadcast::error::RecvError;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext, ChildProcesses, output_or_panic};
use crate::adapters::agent_io::WebPageFetcher;
use crate::messages::addr::{ActorMessage, ActorName, Addr, Deadline, Reply, run_unless_cancelled};
use crate::messages::agents::{AgentLaunchParams, AgentsMsg};
use crate::messages::envelope::EnvelopeMsg;
use crate::messages::gate_chain::GateChainMsg;
use crate::messages::identity::IdentityMsg;
use crate::messages::inference_router::InferenceMsg;
use crate::messages::pattern_memory::PatternMemoryMsg;
use crate::messages::supervisor::ActorInfo;

mod host;
mod journal;
mod migration;
mod sandboxes;
mod status;
mod tools;

/// Actor name in the supervision tree.
pub const NAME: &str = "agents";

/// Interval between checks for WebAssembly agents whose timer is due or whose permission to run has expired. Also the
/// delay before failed work is retried.
const TICK: Duration = Duration::from_secs(1);

/// Timeout for calls to another actor or node that normally take milliseconds.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of sandbox crashes at which an agent invocation fails. Earlier crashes are retried transparently.
const CRASHES_MAX: usize = 3;

/// Actors and node state that agents depend on.
#[derive(Clone, Debug)]
pub struct AgentDependencies {
    /// Actor that holds the node's key. Signs each agent's permission to run, and confirmations that a migrating agent
    /// has arrived.
    pub identity: Addr<IdentityMsg>,
    /// Gate chain actor, which provides the constitution (gate policy).
    pub gate_chain: Addr<GateChainMsg>,
    /// Envelope actor, which signs and logs agent results and tool calls.
    pub envelope: Addr<EnvelopeMsg>,
    /// Generates answers to prompts.
    pub inference: Addr<InferenceMsg>,
    /// Stores and retrieves patterns.
    pub pattern_memory: Addr<PatternMemoryMsg>,
    /// Federation members that agents can migrate to.
    pub membership: MembershipWatchSender,
}

/// Actor that runs agents in sandboxes and migrates them between nodes.
#[derive(Clone, Debug)]
pub struct AgentsActor {
    config: AgentsConfig,
    limits: RequestLimits,
    dependencies: AgentDependencies,
    /// Persistent agent state, shared across actor restarts so that there is a single writer. Each restart reloads it
    /// from the store.
    journal: Arc<AgentJournal>,
}

/// State of the actor that runs WebAssembly agents, rebuilt on restart.
#[derive(Debug)]
pub struct AgentsActorState {
    runtime: Arc<AgentRuntime>,
    scheduler: AbortOnDropHandle<()>,
}

impl Drop for AgentsActorState {
    fn drop(&mut self) {
        self.runtime.sandboxes.stop_all();
    }
}

/// Runtime for WebAssembly agents: sandboxes, MCP servers and concurrency limits. Recreated when the actor restarts.
#[derive(Debug)]
struct AgentRuntime {
    config: AgentsConfig,
    limits: RequestLimits,
    dependencies: AgentDependencies,
    journal: Arc<AgentJournal>,
    sandboxes: Arc<SandboxProcessCache>,
    statuses: ActiveAgentStatuses,
    /// Most recent kill requests from other members, as (peer id, agent id).
    kill_requests: Mutex<VecDeque<(String, String)>>,
    turn_slots: Semaphore,
    /// Limits WebAssembly agents visiting from other nodes to half of the concurrent invocations (turns), so that they
    /// cannot starve this node's own agents.
    visiting_agent_turn_slots: Semaphore,
    web_fetcher: WebPageFetcher,
    mcp_servers: HashMap<String, McpServer>,
}

impl AgentsActor {
    /// Creates the actor. No process starts until an agent or a tool needs one.
    pub fn new(config: &Config, store: &Arc<Store>, dependencies: AgentDependencies) -> Self {
        let (limits, config) = (config.inference.request_limits(), config.agents.clone());
        let journal = Arc::new(AgentJournal::new(&config, Arc::clone(store)));
        Self { config, limits, dependencies, journal }
    }

    fn new_runtime(&self) -> AgentRuntime {
        let Self { config, limits, dependencies, journal } = self.clone();
        let mcp_servers =
            config.mcp.iter().map(|(name, server)| (name.clone(), McpServer::new(server.clone())));
        AgentRuntime {
            journal,
            sandboxes: Arc::new(SandboxProcessCache::new(&config)),
            statuses: ActiveAgentStatuses::default(),
            kill_requests: Mutex::default(),
            turn_slots: Semaphore::new(config.parallel),
            visiting_agent_turn_slots: Semaphore::new(config.parallel.div_ceil(2)),
            web_fetcher: WebPageFetcher::default(),
            mcp_servers: mcp_servers.collect(),
            config,
            limits,
            dependencies,
        }
    }
}

impl Actor for AgentsActor {
    type Msg = AgentsMsg;
    type State = AgentsActorState;
    /// Mailbox capacity. Large because a message counts against it until the agent invocation that it triggers has
    /// finished, and a kill request must still fit.
    const MAILBOX_CAPACITY: usize = 512;

    async fn start(&self) -> Result<Self::State, ActorError> {
        self.journal.reload_from_disk().await?;
        let runtime = Arc::new(self.new_runtime());
        if self.journal.with_registry(|registry| registry.records().any(|it| it.is_active())).await
            && let Err(error) = runtime.sandboxes.binary.path().await
        {
            warn!(actor = NAME, %error, "sandbox unavailable; agents are paused");
        }
        let scheduler_runtime = Arc::clone(&runtime);
        let scheduler = bizra_os::task::spawn(async move {
            tokio::join!(scheduler_runtime.run_scheduler(), scheduler_runtime.accept_migrations());
        });
        Ok(AgentsActorState { runtime, scheduler: AbortOnDropHandle::new(scheduler) })
    }

    async fn handle(
        &self,
        message: AgentsMsg,
        context: ActorMessageContext,
        state: &mut Self::State,
    ) -> Result<(), ActorError> {
        let runtime = Arc::clone(&state.runtime);
        let is_uncancellable =
            !message.is_idempotent() || matches!(message, AgentsMsg::Kill { .. });
        let work = async move {
            match message {
                AgentsMsg::Launch { params, reply } => {
                    run_and_reply(reply, runtime.launch(*params)).await
                }
                AgentsMsg::List { reply } => reply.send(runtime.list_agent_records().await),
                AgentsMsg::Find { agent, reply } => reply.send(runtime.find_agent(&agent).await),
                AgentsMsg::Message { agent, text, reply } => {
                    let event = AgentEvent::Message(InboxMessage { sender: String::new(), text });
                    run_and_reply(reply, runtime.post_event_and_await_reply(&agent, event)).await;
                }
                AgentsMsg::Kill { agent, reply } => {
                    let result = runtime
                        .journal
                        .apply_and_persist(None, |it| it.kill(&agent, now_ms()))
                        .await;
                    let result =
                        runtime.find_agent(&agent).await.and_then(|record| result.map(|()| record));
                    if let Ok(record) = &result
                        && record.home.is_none()
                        && record.agent.migration_seq > 0
                    {
                        runtime.broadcast_agent_kill_request(record.id()).await;
                    }
                    reply.send(result);
                }
                AgentsMsg::Tools { owners, reply } => {
                    run_and_reply(reply, runtime.list_tools(owners.as_deref())).await
                }
                AgentsMsg::CallTool { name, arguments, cause, reply } => {
                    // Runs to completion even if the caller disconnects: a tool call that was executed must be sealed.
                    reply.send(Box::pin(runtime.call_tool(&name, arguments, cause)).await);
                }
            }
        };
        if is_uncancellable {
            context.spawn_uncancellable(work)
        } else {
            context.spawn(work)
        }
        Ok(())
    }

    fn child_processes(state: &AgentsActorState) -> Option<Arc<dyn ChildProcesses>> {
        Some(state.runtime.clone())
    }

    async fn check_health(
        &self,
        AgentsActorState { scheduler: task, .. }: &mut AgentsActorState,
    ) -> Result<(), ActorError> {
        if task.is_finished() {
            task.await?;
            return Err("agent scheduler exited".into());
        }
        Ok(())
    }

    async fn stop(&self, AgentsActorState { scheduler: task, .. }: &mut AgentsActorState, _: bool) {
        task.abort();
        let _ = task.await;
    }
}

impl ChildProcesses for AgentRuntime {
    fn list(&self) -> Vec<ActorInfo> {
        let mut rows = self.statuses.list();
        rows.extend(self.sandboxes.list());
        rows.sort_by(|a, b| a.name.cmp(&b.name));
        rows
    }

    fn kill(&self, name: &str) {
        self.statuses.kill(name);
        self.sandboxes.kill(name);
    }
}

async fn run_and_reply<T>(mut reply: Reply<T>, work: impl Future<Output = T>) {
    if let Some(output) = run_unless_cancelled(&mut reply, Box::pin(work)).await {
        reply.send(output);
    }
}

fn unavailable_error(error: impl Display) -> AgentError {
    AgentError::Unavailable(error.to_string())
}

fn random_id() -> Result<[u8; 16], AgentError> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(unavailable_error)?;
    Ok(id)
}

/// Returns the id and content hash by which a later envelope references this one as a parent.
fn envelope_id_and_hash(envelope: &SealedEnvelope) -> (String, String) {
    (
        envelope.summary.id.to_string(),
        envelope.to_value()["content_hash"].as_str().unwrap_or_default().to_owned(),
    )
}

impl AgentRuntime {
    async fn find_agent(&self, agent: &str) -> Result<Arc<AgentRecord>, AgentError> {
        let found = self.journal.with_registry(|registry| registry.find(agent).cloned()).await;
        if found.is_err() {
            self.sandboxes.binary.path().await?;
        }
        found
    }

    /// Lists all agents. Agents from an earlier run can be listed, read and killed even if the sandbox is unavailable.
    async fn list_agent_records(&self) -> Result<Vec<Arc<AgentRecord>>, AgentError> {
        let records: Vec<_> =
            self.journal.with_registry(|registry| registry.records().cloned().collect()).await;
        if records.is_empty() {
            self.sandboxes.binary.path().await?;
        }
        Ok(records)
    }

    fn turn_timeout(&self) -> Duration {
        Duration::from_secs(self.config.turn_seconds)
    }

    async fn launch(&self, params: AgentLaunchParams) -> Result<Arc<AgentRecord>, AgentError> {
        let AgentLaunchParams { name, code, grant, tools, input } = params;
        if self.mcp_servers.contains_key(&name) {
            return Err(AgentError::Conflict(format!(
                "{name} is already the name of an MCP server; choose another agent name"
            )));
        }
        self.journal.check_writable()?;
        let component = self.sandboxes.compile(code).await?;
        component.check_imports_are_granted(&grant)?;
        let id = to_hex(&random_id()?);
        let mut permit = AgentPermit {
            agent: id.clone(),
            name,
            code: component.digest.clone(),
            grant,
            issued_ms: now_ms(),
            issuer: String::new(),
            signature: String::new(),
        };
        let signed = self.sign_with_node_key(permit.signing_bytes()?).await?;
        (permit.issuer, permit.signature) = (signed.public_key.to_hex(), signed.signature.to_hex());
        let agent = Agent::new(permit, input);
        self.journal
            .apply_and_persist(Some(&component), |registry| registry.launch(agent, tools, now_ms()))
            .await?;
        self.find_agent(&id).await
    }

    /// Appends an event to the agent's inbox, waits until the agent has handled it, and returns the agent's reply.
    async fn post_event_and_await_reply(
        &self,
        agent: &str,
        event: AgentEvent,
    ) -> Result<AgentReply, AgentError> {
        self.sandboxes.binary.path().await?;
        let (reply_id, mut replies) =
            (getrandom::u64().map_err(unavailable_error)?, self.journal.subscribe_replies());
        self.journal
            .apply_and_persist(None, |registry| registry.enqueue_request(agent, reply_id, event))
            .await?;
        loop {
            match replies.recv().await {
                Ok(reply) if reply.0 == reply_id => return Ok(reply.1.clone()),
                // If the reply was lost to lag, the caller's deadline ends the wait.
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(closed) => return Err(unavailable_error(closed)),
            }
        }
    }

    /// Runs one task per agent with pending work, and aborts tasks whose agent record has changed.
    async fn run_scheduler(self: &Arc<Self>) {
        let mut tasks = JoinSet::new();
        let mut running: HashMap<String, (u64, AbortHandle)> = HashMap::new();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // Sweep first, so that an agent whose permit expired while the node was down gets no turn.
                biased;
                // A failed sweep is retried at the next tick.
                _ = ticks.tick() => {
                    let _ = self.journal.apply_and_persist(None, |registry| Ok(registry.sweep_expired(now_ms()))).await;
                    self.journal.with_registry(|registry| self.sandboxes.evict_idle_except(&registry.wasm_digests_in_use(&AgentRegistryChanges::default()))).await;
                }
                Some(join_result) = tasks.join_next() => {
                    if join_result.as_ref().is_err_and(|error| error.is_panic()) {
                        output_or_panic(join_result).await;
                    }
                }
                () = self.journal.wait_for_change() => {}
            }
            let reconcile = |registry: &AgentRegistry| {
                self.statuses.sync_with_registry(registry);
                running.retain(|id, (version, task)| {
                    let is_current =
                        registry.find(id).is_ok_and(|record| record.version == *version);
                    if !is_current {
                        task.abort();
                    }
                    is_current && !task.is_finished()
                });
                let now_ms = now_ms();
                for record in registry
                    .records()
                    .filter(|it| AgentRegistry::next_due_step(it, now_ms).is_some())
                {
                    running.entry(record.id().to_owned()).or_insert_with(|| {
                        let work = Box::pin(Arc::clone(self).run_due_step(Arc::clone(record)));
                        (record.version, tasks.spawn(ActorName::from(NAME).run_as_caller(work)))
                    });
                }
            };
            self.journal.with_registry(reconcile).await;
        }
    }

    async fn run_due_step(self: Arc<Self>, record: Arc<AgentRecord>) {
        let result = match AgentRegistry::next_due_step(&record, now_ms()) {
            Some(NextAgentStep::Turn(event)) => self.run_turn(&record, event).await,
            Some(NextAgentStep::Seal(exit_result)) => {
                self.sign_and_store_exit_result(&record, exit_result).await
            }
            Some(NextAgentStep::Offer(target)) => self.migrate(&record, target).await,
            Some(NextAgentStep::QueryDecision(peer)) => {
                self.query_peer_for_migration_outcome(&record, peer).await
            }
            None => Ok(()),
        };
        if let Err(error) = result {
            debug!(actor = NAME, agent = record.id(), %error, "agent step failed; retrying");
            sleep(TICK).await;
        }
    }

    /// Returns the compiled component with this digest, or `None` if the node does not have it.
    async fn load_component(
        &self,
        digest: &str,
    ) -> Result<Option<Arc<SandboxedComponent>>, AgentError> {
        if let Some(component) = self.sandboxes.find(digest) {
            return Ok(Some(component));
        }
        // Check first, or a paused agent would read its component from the store every second.
        self.sandboxes.binary.path().await?;
        let Some(bytes) = self.journal.read_component(digest).await? else { return Ok(None) };
        self.sandboxes.compile(bytes.into()).await.map(Some)
    }

    async fn run_turn(
        self: &Arc<Self>,
        record: &Arc<AgentRecord>,
        event: &AgentEvent,
    ) -> Result<(), AgentError> {
        if self.is_abandoned_by_home_node(record) {
            return self
                .journal
                .apply_and_persist(None, |registry| registry.kill(record.id(), now_ms()))
                .await;
        }
        let _visiting_agent_slot = match record.home {
            Some(_) => {
                Some(self.visiting_agent_turn_slots.acquire().await.map_err(unavailable_error)?)
            }
            None => None,
        };
        let _slot = self.turn_slots.acquire().await.map_err(unavailable_error)?;
        let turn = self.statuses.supervise_turn(
            record.id(),
            self.run_turn_in_sandbox(record, event),
            |it| it.as_ref().ok()?.1.as_ref().err().map(ToString::to_string),
        );
        // The journal still has the event, so the scheduler runs the turn again.
        let Some(outcome) = turn.await else { return Ok(()) };
        let outcome = outcome?;
        self.journal
            .apply_and_persist_with_retry(|registry| {
                registry.record_invocation_result(record, event, outcome.clone(), now_ms())
            })
            .await;
        Ok(())
    }

    /// Runs one invocation (turn) of a WebAssembly agent in its sandbox process. After a crash, retries from the
    /// agent's last saved state in a new process.
    async fn run_turn_in_sandbox(
        self: &Arc<Self>,
        record: &Arc<AgentRecord>,
        event: &AgentEvent,
    ) -> Result<AgentInvocationOutcome, AgentError> {
        let input = AgentInvocationInput {
            before: AgentInvocationEffects::unchanged(&record.agent),
            grant: self.journal.with_registry(|registry| registry.effective_grant(record)).await,
            event: event.clone(),
            now_ms: now_ms(),
            timeout: self.turn_timeout(),
        };
        let host = AgentHostFunctions { runtime: Arc::clone(self), record: Arc::clone(record) };
        let code_not_found = || AgentError::Invalid("agent code not found in the store".to_owned());
        let mut attempts = 0;
        loop {
            let outcome = async {
                let component = self
                    .load_component(&record.agent.permit.code)
                    .await?
                    .ok_or_else(code_not_found)?;
                component.sandbox.run(&input, &host).await
            };
            attempts += 1;
            match outcome.await {
                Err(AgentError::Crashed(_)) if attempts < CRASHES_MAX => {}
                Err(error @ (AgentError::Crashed(_) | AgentError::Invalid(_))) => {
                    return Ok((
                        input.before,
                        Err(AgentInvocationError::Failed(error.to_string())),
                    ));
                }
                outcome => return outcome,
            }
        }
    }

    async fn sign_and_store_exit_result(
        &self,
        record: &AgentRecord,
        exit_result: &AgentExitResult,
    ) -> Result<(), AgentError> {
        let Agent { permit, proofs, .. } = &record.agent;
        let envelope = self.seal_payload(exit_result.envelope_payload(permit), proofs).await?;
        info!(actor = NAME, agent = record.id(), is_done = exit_result.is_done, envelope = %envelope.summary.id, "agent ended");
        self.journal
            .apply_and_persist_with_retry(|registry| {
                registry.store_result_envelope(record, envelope.to_value(), now_ms())
            })
            .await;
        Ok(())
    }

    async fn seal_payload(
        &self,
        payload: Value,
        parent_ids_and_hashes: &[(String, String)],
    ) -> Result<SealedEnvelope, AgentError> {
        let deadline = Deadline::after(CALL_TIMEOUT);
        let parse_parent = |(id, hash): &(String, String)| {
            Some(ParentEnvelopeRef {
                id: EnvelopeId::from_text(id)?,
                content_hash: from_hex(hash).ok()?,
            })
        };
        let constitution =
            self.dependencies.gate_chain.constitution(deadline).await.map_err(unavailable_error)?;
        let draft = EnvelopeDraft {
            id: EnvelopeId(random_id()?),
            timestamp_ms: clock::now_ms(),
            ttl_s: TTL_S_MAX,
            audience: None,
            provenance: parent_ids_and_hashes
                .iter()
                .filter_map(parse_parent)
                .take(PARENTS_MAX)
                .collect(),
            constitution: constitution.digest(),
            gates: None,
            payload,
        };
        self.dependencies
            .envelope
            .create(deadline, Box::new(draft), None)
            .await
            .map_err(unavailable_error)?
            .map_err(unavailable_error)
    }

    async fn sign_with_node_key(
        &self,
        message: Vec<u8>,
    ) -> Result<SignatureWithSigner, AgentError> {
        let signed = self.dependencies.identity.sign(
            Deadline::after(CALL_TIMEOUT),
            SignaturePurpose::Agent,
            vec![message.into()],
        );
        signed
            .await
            .map_err(unavailable_error)?
            .map_err(unavailable_error)?
            .pop()
            .ok_or_else(|| unavailable_error("identity actor returned no signature"))
    }
}
