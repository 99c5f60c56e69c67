//! Sans-I/O state machine that tracks all agents on one node.
//!
//! A transition only returns [`AgentRegistryChanges`]. The node persists them in one transaction, applies them, and only then acts.
//! Transitions are therefore atomic across crashes, and [`AgentRegistry::next_due_step`] returns the step to resume with.
//!
//! A migration is a two-phase commit that the destination decides:
//!
//! ```text
//! source                              destination
//! Leaving    -- offer, code -->       validates the agent, stores nothing
//!            <-- ready ---------
//! InDoubt    -- commit ------->       stores the agent and "accepted" for this attempt
//! Migrated   <-- receipt -------
//! ```
//!
//! A `Leaving` agent resumes at the source when the migration times out. An `InDoubt` agent waits for the destination,
//! which records "refused" when it is queried about an undecided attempt. No timeout can end that wait: the source
//! cannot distinguish a lost commit from a lost receipt, and would duplicate the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bizra_domain::inference::tools::Tool;
use bizra_proof::envelope::PARENTS_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::agent::{
    Agent, AgentError, AgentEvent, AgentExitResult, AgentNextAction, AgentToolCall, InboxMessage,
    TEXT_BYTES_MAX, storage_bytes, truncate_log_line,
};
use crate::permit::{
    AgentCapabilityGrant, AgentPermit, LIFETIME_S_MAX, validate_agent_or_tool_name,
};
use crate::turn::{AgentInvocationEffects, AgentInvocationError};

/// Migration destination that means the node on which the agent was launched.
pub const HOME: &str = "home";

/// Maximum number of distinct WebAssembly components (agent programs) on one node; all stay compiled in memory.
pub const COMPONENTS_MAX: usize = 32;

/// Time after an agent's expiry during which its result can still be delivered to the node that launched it. Seven
/// days, in milliseconds, since that node may be a laptop that is switched off.
pub const RESULT_DELIVERY_GRACE_MS: u64 = 7 * 86_400_000;

/// Tolerated clock skew between two nodes.
const CLOCK_SKEW_MS_MAX: u64 = 300_000;

/// Maximum number of agents still listed after they ended or migrated to another node. The oldest are evicted first.
const HISTORY_MAX: usize = 256;

/// Maximum number of incoming agent migrations per source node whose outcome (accepted or refused) is stored. Each
/// entry takes about 150 bytes.
const DECISIONS_MAX: usize = 8192;

/// Maximum number of queued messages per agent.
pub const INBOX_MAX: usize = 64;
/// Maximum total size of one agent's queued messages.
const INBOX_BYTES_MAX: usize = 2 * TEXT_BYTES_MAX;

/// Number of times an agent may fail to handle its start, timer or migration event before it is terminated. The backoff
/// grows by one second per failure.
const ATTEMPTS_MAX: u64 = 3;

/// Limits on the agents that a node hosts, configured by its owner.
#[derive(Clone, Debug)]
pub struct AgentHostingLimits {
    /// Maximum number of live agents launched on this node.
    pub agents_max: usize,
    /// Maximum number of visiting agents, launched on other nodes.
    pub visiting_agents_max: usize,
    /// Upper bound on the capabilities and quotas of agents launched on other nodes.
    pub visiting_agent_grant: AgentCapabilityGrant,
    /// Timeout of a migration, retries included, in milliseconds.
    pub migration_timeout_ms: u64,
}

/// Destination and deadline of an agent's migration to another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentMigrationTarget {
    /// Destination node, as the agent named it: a member's name, a node id or `home`.
    pub to: String,
    /// Deadline of the migration, in Unix milliseconds.
    pub expires_ms: u64,
}

/// Location of an agent, as known to this node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentLocation {
    /// The agent is on this node.
    Here,
    /// The agent is still on this node, but is suspended while it migrates to another one.
    Leaving(AgentMigrationTarget),
    /// The agent was handed to the destination node (the peer id held here), which has not yet said whether it accepted
    /// the agent.
    InDoubt(AgentMigrationTarget, String),
    /// The agent has migrated away. Holds the destination's signed acknowledgement, which is empty if the agent was
    /// killed before the destination replied.
    #[serde(rename = "Away")]
    Migrated(AgentMigrationTarget, String),
}

/// State that a node stores for one agent: its last known state and location, its home node and its tools.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AgentRecord {
    /// Last known state of the agent.
    pub agent: Agent,
    /// Last known location of the agent.
    pub location: AgentLocation,
    /// Peer id of the node that launched the agent; `None` if that is this node.
    pub home: Option<String>,
    /// Tools that the agent offers to models while it is on the node that launched it.
    pub tools: Vec<Tool>,
    /// Version counter of this record. The result of work that began under an older version is discarded.
    pub version: u64,
    failures: u64,
    changed_ms: u64,
}

impl AgentRecord {
    fn new(agent: Agent, origin_peer_id: Option<String>) -> Self {
        let (location, tools) = (AgentLocation::Here, Vec::new());
        Self {
            agent,
            location,
            home: origin_peer_id,
            tools,
            version: 0,
            failures: 0,
            changed_ms: 0,
        }
    }

    /// The agent's id.
    pub fn id(&self) -> &str {
        &self.agent.permit.agent
    }

    /// Whether the agent is on this node, and has neither ended nor begun to migrate.
    pub fn is_active(&self) -> bool {
        self.location == AgentLocation::Here && self.agent.exit_result.is_none()
    }

    /// Whether this node is done with the agent: the agent ended here and its result is signed, or it was visiting from
    /// another node and has left. Such a record is kept only for listings.
    pub fn has_ended_or_migrated_away(&self) -> bool {
        match self.location {
            AgentLocation::Here => {
                self.agent.exit_result.as_ref().is_some_and(|it| it.envelope.is_some())
            }
            AgentLocation::Migrated(..) => self.home.is_some(),
            _ => false,
        }
    }

    fn result_delivery_deadline_ms(&self) -> u64 {
        let permit = &self.agent.permit;
        permit.expires_ms(&permit.grant).saturating_add(RESULT_DELIVERY_GRACE_MS)
    }

    fn record_termination(&mut self, is_success: bool, result_or_reason: String) {
        self.agent.log.push(&if is_success {
            "done".to_owned()
        } else {
            format!("ended: {result_or_reason}")
        });
        self.agent.exit_result =
            Some(AgentExitResult { is_done: is_success, text: result_or_reason, envelope: None });
        // Only the result returns home, not data that the agent collected on a host.
        self.agent.storage.clear();
        (self.agent.pending, self.location) = (None, AgentLocation::Here);
    }

    fn begin_outbound_migration(&mut self, target: AgentMigrationTarget) {
        self.agent.migration_seq = self.agent.migration_seq.saturating_add(1);
        self.location = AgentLocation::Leaving(target);
    }

    fn enqueue_event(
        &mut self,
        correlation_id: Option<u64>,
        event: AgentEvent,
    ) -> Result<(), AgentError> {
        check_event_text_size(event.text_bytes())?;
        let Agent { inbox, permit: AgentPermit { name, .. }, .. } = &self.agent;
        if !self.is_active() {
            return Err(AgentError::Conflict(format!(
                "agent {name} has ended or left this node; see: bizra agent ps"
            )));
        }
        let bytes: usize = inbox.iter().map(|(_, event)| event.text_bytes()).sum();
        if inbox.len() >= INBOX_MAX || bytes + event.text_bytes() > INBOX_BYTES_MAX {
            return Err(AgentError::Conflict(format!(
                "the inbox of agent {name} is full; try again later"
            )));
        }
        self.agent.inbox.push_back((correlation_id, event));
        Ok(())
    }
}

/// Whether an agent's state respects the size limits. Used on agents that arrive from other nodes, which are untrusted.
fn is_agent_state_within_limits(agent: &Agent) -> bool {
    let Agent { permit, pending, inbox, log, proofs, exit_result, .. } = agent;
    let is_within_limits = |event: &AgentEvent| match event {
        AgentEvent::Message(InboxMessage { sender: name, .. })
        | AgentEvent::Call(AgentToolCall { name, .. })
            if name.len() > 64 =>
        {
            false
        }
        _ => event.text_bytes() <= TEXT_BYTES_MAX,
    };
    storage_bytes(&agent.storage)
        <= if exit_result.is_some() { 0 } else { permit.grant.storage_bytes }
        && pending.iter().all(|(_, event)| is_within_limits(event))
        && inbox.iter().all(|(_, event)| is_within_limits(event))
        && inbox.len() <= INBOX_MAX
        && inbox.iter().map(|(_, event)| event.text_bytes()).sum::<usize>() <= INBOX_BYTES_MAX
        && log.is_within_limits()
        && proofs.len() <= PARENTS_MAX
        && proofs.iter().all(|(id, hash)| id.len() + hash.len() <= 128)
        && exit_result.iter().all(|it| it.text.len() <= TEXT_BYTES_MAX)
}

fn check_event_text_size(bytes: usize) -> Result<(), AgentError> {
    let too_long = || {
        AgentError::Invalid(format!(
            "text too long: an agent accepts at most {TEXT_BYTES_MAX} bytes"
        ))
    };
    (bytes <= TEXT_BYTES_MAX).then_some(()).ok_or_else(too_long)
}

/// A persisted row of agent state: an agent's record, or whether this node accepted an agent that asked to migrate
/// here.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PersistedAgentEntry {
    /// An agent record, keyed by agent id.
    Agent(Box<AgentRecord>),
    /// Outcome of an agent's migration to this node: whether it was accepted, and the entry's expiry in Unix
    /// milliseconds. Keyed by source node, agent id and attempt number.
    Decision(bool, u64),
}

/// An agent's optional reply, or the error of the invocation that handled the message.
pub type AgentReply = Result<Option<String>, String>;

/// Changes that an operation on an agent produces: database rows to write, and replies to send to waiting callers.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct AgentRegistryChanges {
    /// Rows to write; `None` deletes the row.
    pub rows: BTreeMap<String, Option<PersistedAgentEntry>>,
    /// Replies for waiting senders, by correlation id.
    pub replies: Vec<(u64, AgentReply)>,
}

impl AgentRegistryChanges {
    fn put_record(&mut self, record: AgentRecord) {
        self.rows
            .insert(record.id().to_owned(), Some(PersistedAgentEntry::Agent(Box::new(record))));
    }

    /// Stores a new version of an agent's record. If the agent has ended or left, waiting senders get an error.
    fn put_new_record_version(mut self, mut record: AgentRecord, now_ms: u64) -> Self {
        (record.version, record.changed_ms) = (record.version + 1, now_ms);
        if !record.is_active() {
            let has_ended = record.agent.exit_result.is_some();
            let reason = if has_ended {
                "the agent ended before reading this message"
            } else {
                "the agent left this node and will read this message later"
            };
            let waiting_ids = record
                .agent
                .inbox
                .iter_mut()
                .filter_map(|(correlation_id, _)| correlation_id.take());
            self.replies
                .extend(waiting_ids.map(|correlation_id| (correlation_id, Err(reason.to_owned()))));
            record.agent.inbox.retain(|_| !has_ended);
        }
        self.put_record(record);
        self
    }
}

/// The node's next action for an agent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NextAgentStep<'a> {
    /// Invoke the agent with this event, then call [`AgentRegistry::record_invocation_result`].
    Turn(&'a AgentEvent),
    /// Sign the agent's final outcome, then call [`AgentRegistry::store_result_envelope`].
    Seal(&'a AgentExitResult),
    /// Ask the destination node to take the migrating agent, then call [`AgentRegistry::mark_migration_as_committing`]
    /// or [`AgentRegistry::abort_migration`].
    Offer(&'a AgentMigrationTarget),
    /// Ask this peer whether it accepted the migrating agent, then call [`AgentRegistry::apply_migration_decision`].
    QueryDecision(&'a str),
}

/// Registry of the WebAssembly agents on one node. Also records which agents arriving from other nodes were accepted or
/// refused.
#[derive(Clone, Debug)]
pub struct AgentRegistry {
    limits: AgentHostingLimits,
    records: BTreeMap<String, Arc<AgentRecord>>,
    /// Outcome of each inbound migration, as in [`PersistedAgentEntry::Decision`].
    decisions: BTreeMap<String, (bool, u64)>,
}

impl AgentRegistry {
    /// Creates the state of a node without agents.
    pub fn new(limits: AgentHostingLimits) -> Self {
        Self { limits, records: BTreeMap::new(), decisions: BTreeMap::new() }
    }

    /// Applies persisted agent records and migration decisions to the in-memory state.
    pub fn apply_persisted_entries(
        &mut self,
        rows: impl IntoIterator<Item = (String, Option<PersistedAgentEntry>)>,
    ) {
        for (key, row) in rows {
            match row {
                Some(PersistedAgentEntry::Agent(record)) => {
                    _ = self.records.insert(key, record.into())
                }
                Some(PersistedAgentEntry::Decision(is_accepted, expires_ms)) => {
                    _ = self.decisions.insert(key, (is_accepted, expires_ms))
                }
                None => _ = (self.records.remove(&key), self.decisions.remove(&key)),
            }
        }
    }

    /// Iterates over all agent records.
    pub fn records(&self) -> impl Iterator<Item = &Arc<AgentRecord>> {
        self.records.values()
    }

    fn live_records(&self) -> impl Iterator<Item = &Arc<AgentRecord>> {
        self.records().filter(|record| !record.has_ended_or_migrated_away())
    }

    /// Digests of the WebAssembly components that agents still need once `changes` are applied.
    pub fn wasm_digests_in_use<'a>(
        &'a self,
        changes: &'a AgentRegistryChanges,
    ) -> BTreeSet<&'a str> {
        let unchanged =
            self.records().map(Arc::as_ref).filter(|it| !changes.rows.contains_key(it.id()));
        let changed = changes.rows.values().filter_map(|row| match row {
            Some(PersistedAgentEntry::Agent(record)) => Some(&**record),
            _ => None,
        });
        unchanged
            .chain(changed)
            .filter(|it| !it.has_ended_or_migrated_away())
            .map(|it| it.agent.permit.code.as_str())
            .collect()
    }

    /// Finds an agent by id, or by name among those launched here, preferring a live one and then the latest.
    ///
    /// An agent launched on another node is not found by its name alone, but as `NAME@` plus at least eight leading
    /// digits of its id.
    ///
    /// # Errors
    /// [`AgentError::Unknown`].
    pub fn find(&self, name: &str) -> Result<&Arc<AgentRecord>, AgentError> {
        let named = self.records().filter(|it| it.home.is_none() && it.agent.permit.name == name);
        let find_latest =
            || named.max_by_key(|it| (it.agent.exit_result.is_none(), it.agent.permit.issued_ms));
        let find_visiting_agent = || {
            let (name, id) = name.split_once('@').filter(|(_, id)| id.len() >= 8)?;
            self.live_records().find(|it| it.agent.permit.name == name && it.id().starts_with(id))
        };
        self.records
            .get(name)
            .or_else(find_latest)
            .or_else(find_visiting_agent)
            .ok_or(AgentError::Unknown)
    }

    /// Returns an agent's capabilities and quotas on this node. Those of an agent from another node are capped by this
    /// node's limits.
    pub fn effective_grant(&self, record: &AgentRecord) -> AgentCapabilityGrant {
        let grant = &record.agent.permit.grant;
        if record.home.is_some() {
            grant.intersect(&self.limits.visiting_agent_grant)
        } else {
            grant.clone()
        }
    }

    /// Returns the action that is due for an agent, if any.
    pub fn next_due_step(record: &AgentRecord, now_ms: u64) -> Option<NextAgentStep<'_>> {
        let agent = &record.agent;
        match (&record.location, &agent.exit_result, &agent.pending) {
            (AgentLocation::Migrated(..), ..) => None,
            (AgentLocation::Leaving(target), ..) => Some(NextAgentStep::Offer(target)),
            (AgentLocation::InDoubt(_, peer), ..) => Some(NextAgentStep::QueryDecision(peer)),
            (_, Some(exit_result), _) => {
                exit_result.envelope.is_none().then_some(NextAgentStep::Seal(exit_result))
            }
            (.., Some((due_ms, event))) if *due_ms <= now_ms => Some(NextAgentStep::Turn(event)),
            (.., None | Some((_, AgentEvent::Timer))) => {
                agent.inbox.front().map(|(_, event)| NextAgentStep::Turn(event))
            }
            // Messages stay queued until the agent has started or arrived.
            _ => None,
        }
    }

    /// Returns the agent's current record, or `None` if its version or migration count has changed since `snapshot`.
    fn current_record_if_unchanged(&self, snapshot: &AgentRecord) -> Option<AgentRecord> {
        let is_same = |it: &&Arc<AgentRecord>| {
            (it.version, it.agent.migration_seq) == (snapshot.version, snapshot.agent.migration_seq)
        };
        self.records.get(snapshot.id()).filter(is_same).map(|record| AgentRecord::clone(record))
    }

    fn update_record_if_unchanged(
        &self,
        snapshot: &AgentRecord,
        now_ms: u64,
        change: impl FnOnce(&mut AgentRecord),
    ) -> AgentRegistryChanges {
        self.current_record_if_unchanged(snapshot).map_or_else(
            AgentRegistryChanges::default,
            |mut record| {
                change(&mut record);
                AgentRegistryChanges::default().put_new_record_version(record, now_ms)
            },
        )
    }

    fn check_live_agent_limit(&self, new_record: &AgentRecord) -> Result<(), AgentError> {
        let (key, max) = match new_record.home {
            Some(_) => ("visitors_max", self.limits.visiting_agents_max),
            None => ("agents_max", self.limits.agents_max),
        };
        let others = self.live_records().filter(|it| {
            it.home.is_some() == new_record.home.is_some() && it.id() != new_record.id()
        });
        if others.count() >= max {
            return Err(AgentError::Conflict(format!(
                "agent limit reached: agents.{key} is {max}"
            )));
        }
        let component_digests: BTreeSet<_> =
            self.live_records().map(|it| it.agent.permit.code.as_str()).collect();
        if component_digests.len() >= COMPONENTS_MAX
            && !component_digests.contains(new_record.agent.permit.code.as_str())
        {
            return Err(AgentError::Conflict(format!(
                "component limit reached: this node runs {COMPONENTS_MAX} different WebAssembly components; kill an agent"
            )));
        }
        Ok(())
    }

    /// Launches an agent on this node, which becomes its home node.
    ///
    /// # Errors
    /// When the name is taken, the node is at capacity, or the input or tools are invalid.
    pub fn launch(
        &self,
        agent: Agent,
        tools: Vec<Tool>,
        now_ms: u64,
    ) -> Result<AgentRegistryChanges, AgentError> {
        check_event_text_size(agent.pending.as_ref().map_or(0, |(_, event)| event.text_bytes()))?;
        check_event_text_size(serde_json::json!(tools).to_string().len())?;
        tools.iter().try_for_each(|tool| validate_agent_or_tool_name(&tool.name))?;
        // MCP clients reject the whole tool list if one schema lacks this type.
        if tools.iter().any(|tool| tool.parameters["type"] != "object") {
            return Err(AgentError::Invalid(
                "the parameter schema of a tool must have type object".into(),
            ));
        }
        let name = &agent.permit.name;
        if self.find(name).is_ok_and(|record| record.agent.exit_result.is_none()) {
            return Err(AgentError::Conflict(format!(
                "agent {name} is already running; choose another name, or: bizra agent kill {name}"
            )));
        }
        let record = AgentRecord { tools, ..AgentRecord::new(agent, None) };
        self.check_live_agent_limit(&record)?;
        Ok(AgentRegistryChanges::default().put_new_record_version(record, now_ms))
    }

    /// Enqueues a message or a tool call. The agent's reply will carry `correlation_id`.
    ///
    /// # Errors
    /// When the agent is not active on this node, its inbox is full, or the text is too long.
    pub fn enqueue_request(
        &self,
        recipient: &str,
        correlation_id: u64,
        event: AgentEvent,
    ) -> Result<AgentRegistryChanges, AgentError> {
        let (mut record, mut changes) =
            (AgentRecord::clone(self.find(recipient)?), AgentRegistryChanges::default());
        record.enqueue_event(Some(correlation_id), event)?;
        changes.put_record(record);
        Ok(changes)
    }

    /// Delivers all messages that an agent sent during one invocation, or none of them.
    fn deliver_outbox(
        &self,
        sender: &str,
        outbox: Vec<(String, String)>,
    ) -> Result<AgentRegistryChanges, AgentError> {
        let mut recipients = BTreeMap::new();
        for (to, text) in outbox {
            let found = self.find(&to)?;
            if found.id() == sender || !self.effective_grant(found).messages {
                return Err(AgentError::Conflict(format!(
                    "{to} does not accept messages from this agent"
                )));
            }
            let recipient =
                recipients.entry(found.id()).or_insert_with(|| AgentRecord::clone(found));
            recipient.enqueue_event(
                None,
                AgentEvent::Message(InboxMessage { sender: sender.to_owned(), text }),
            )?;
        }
        let mut changes = AgentRegistryChanges::default();
        recipients.into_values().for_each(|record| changes.put_record(record));
        Ok(changes)
    }

    /// Records the result of invoking the agent `invoked_record` with `event`. A failed invocation leaves the agent's
    /// storage unchanged.
    pub fn record_invocation_result(
        &self,
        invoked_record: &AgentRecord,
        event: &AgentEvent,
        (effects, next): (AgentInvocationEffects, Result<AgentNextAction, AgentInvocationError>),
        now_ms: u64,
    ) -> AgentRegistryChanges {
        let mut changes = AgentRegistryChanges::default();
        let Some(mut record) = self.current_record_if_unchanged(invoked_record) else {
            return changes;
        };
        let agent = &mut record.agent;
        let scheduled_event = agent.pending.take_if(|(_, pending)| pending == event);
        let correlation_id = if scheduled_event.is_none() {
            agent.inbox.pop_front().and_then(|(correlation_id, _)| correlation_id)
        } else {
            None
        };
        (agent.usage, agent.log) = (effects.usage, effects.log);
        let next = next.and_then(|next| {
            let delivery_error = |error| {
                AgentInvocationError::Failed(format!(
                    "a message that the agent sent was not delivered: {error}"
                ))
            };
            changes =
                self.deliver_outbox(invoked_record.id(), effects.outbox).map_err(delivery_error)?;
            (agent.storage, agent.proofs, record.failures) = (effects.storage, effects.proofs, 0);
            Ok(next)
        });
        let reply = match &next {
            Ok(AgentNextAction::Reply(text) | AgentNextAction::Done(text)) => {
                Ok(Some(text.clone()))
            }
            Ok(_) => Ok(None),
            Err(error) => Err(error.to_string()),
        };
        changes.replies.extend(correlation_id.map(|correlation_id| (correlation_id, reply)));
        match next {
            Ok(AgentNextAction::Wait | AgentNextAction::Reply(_)) => {}
            Ok(AgentNextAction::Sleep(seconds)) => {
                // Sleep at least one second, or the timer would starve the inbox.
                agent.pending =
                    Some((now_ms + u64::from(seconds.max(1)) * 1000, AgentEvent::Timer));
            }
            Ok(AgentNextAction::Go(to)) => {
                self.start_migration_if_permitted(&mut record, truncate_log_line(&to), now_ms)
            }
            Ok(AgentNextAction::Done(result)) => record.record_termination(true, result),
            Err(quota_error @ AgentInvocationError::Spent(_)) => {
                record.record_termination(false, quota_error.to_string())
            }
            Err(AgentInvocationError::Failed(reason)) => {
                agent.log.push(&format!("the turn failed: {reason}"));
                // A failed message is not retried; its sender gets the error. A start, timer or migration event is
                // retried, or the agent would be stuck.
                if let Some((_, event)) = scheduled_event {
                    record.failures += 1;
                    agent.pending = Some((now_ms + record.failures * 1000, event));
                    if record.failures >= ATTEMPTS_MAX {
                        record.record_termination(
                            false,
                            format!("it failed {ATTEMPTS_MAX} times: {reason}"),
                        );
                    }
                }
            }
        }
        changes.put_new_record_version(record, now_ms)
    }

    fn start_migration_if_permitted(
        &self,
        record: &mut AgentRecord,
        destination: String,
        now_ms: u64,
    ) {
        let agent = &mut record.agent;
        agent.pending = Some((0, AgentEvent::Arrived(destination.clone())));
        if destination == HOME && record.home.is_none() {
            return;
        }
        // Only the permit applies here: a host cannot stop a visitor from leaving.
        if agent.usage.trips >= agent.permit.grant.trips {
            return record.record_termination(
                false,
                AgentInvocationError::Spent("trips".into()).to_string(),
            );
        }
        agent.usage.trips += 1;
        agent.log.push(&format!("leaves for {destination}"));
        record.begin_outbound_migration(AgentMigrationTarget {
            to: destination,
            expires_ms: now_ms.saturating_add(self.limits.migration_timeout_ms),
        });
    }

    /// Terminates an agent. An agent that has migrated to another node cannot be stopped from here; it is marked as
    /// ended, and is refused if it tries to return.
    ///
    /// # Errors
    /// When the agent is unknown, or was launched on another node and has left this one.
    pub fn kill(&self, name: &str, now_ms: u64) -> Result<AgentRegistryChanges, AgentError> {
        let snapshot = self.find(name)?;
        let reason = match &snapshot.location {
            // An in-doubt visiting agent would hold its slot for as long as the other node is unresponsive.
            AgentLocation::InDoubt(target, _) if snapshot.home.is_some() => {
                let migrated = AgentLocation::Migrated(target.clone(), String::new());
                return Ok(self.update_record_if_unchanged(snapshot, now_ms, |record| {
                    record.location = migrated
                }));
            }
            AgentLocation::Leaving(_) if snapshot.agent.exit_result.is_some() => {
                return Ok(self.abort_migration(snapshot, "it was killed", now_ms));
            }
            _ if snapshot.agent.exit_result.is_some() => return Ok(AgentRegistryChanges::default()),
            AgentLocation::Here | AgentLocation::Leaving(_) => "it was killed".to_owned(),
            AgentLocation::InDoubt(AgentMigrationTarget { to, .. }, _)
            | AgentLocation::Migrated(AgentMigrationTarget { to, .. }, _) => {
                if snapshot.home.is_some() {
                    return Err(AgentError::Conflict(format!(
                        "the agent migrated to {to}; kill it there"
                    )));
                }
                format!(
                    "it was given up after it left for {to}; a member that cannot be reached runs it until its permit ends or it is killed again"
                )
            }
        };
        Ok(self.update_record_if_unchanged(snapshot, now_ms, |record| {
            record.record_termination(false, reason)
        }))
    }

    /// Stores the signed envelope with an agent's result. For an agent launched on another node, the result is then
    /// sent to that node.
    pub fn store_result_envelope(
        &self,
        snapshot: &AgentRecord,
        envelope: Value,
        now_ms: u64,
    ) -> AgentRegistryChanges {
        self.update_record_if_unchanged(snapshot, now_ms, |record| {
            if let Some(exit_result) = &mut record.agent.exit_result {
                exit_result.envelope = Some(envelope);
            }
            if record.home.is_some() {
                record.begin_outbound_migration(AgentMigrationTarget {
                    to: HOME.to_owned(),
                    expires_ms: record.result_delivery_deadline_ms(),
                });
            }
        })
    }

    /// Terminates expired agents, and deletes old agent records and migration decisions.
    pub fn sweep_expired(&self, now_ms: u64) -> AgentRegistryChanges {
        let mut changes = AgentRegistryChanges::default();
        for record in self.live_records() {
            let is_past_delivery_deadline = now_ms >= record.result_delivery_deadline_ms();
            let reason = if record.is_active()
                && now_ms >= record.agent.permit.expires_ms(&self.effective_grant(record))
            {
                AgentInvocationError::Spent("seconds".into()).to_string()
            } else if is_past_delivery_deadline && record.home.is_some() {
                changes.rows.insert(record.id().to_owned(), None);
                continue;
            } else if is_past_delivery_deadline && record.agent.exit_result.is_none() {
                "it did not come back".to_owned()
            } else {
                continue;
            };
            let mut record = AgentRecord::clone(record);
            record.record_termination(false, reason);
            changes = changes.put_new_record_version(record, now_ms);
        }
        let mut history: Vec<_> =
            self.records.iter().filter(|(_, it)| it.has_ended_or_migrated_away()).collect();
        // Evict visitors first, so that they do not displace the results of this node's own agents.
        history.sort_by_key(|(_, record)| (record.home.is_none(), record.changed_ms));
        let evicted = history.into_iter().rev().skip(HISTORY_MAX).map(|(key, _)| key);
        let expired_decisions =
            self.decisions.iter().filter(|(_, (_, expires_ms))| now_ms > *expires_ms);
        changes.rows.extend(
            evicted.chain(expired_decisions.map(|(key, _)| key)).map(|key| (key.clone(), None)),
        );
        changes
    }

    /// Aborts an agent's outgoing migration that has not been committed. The agent resumes here with
    /// [`AgentEvent::TripFailed`].
    pub fn abort_migration(
        &self,
        expected_record: &AgentRecord,
        reason: &str,
        now_ms: u64,
    ) -> AgentRegistryChanges {
        self.update_record_if_unchanged(expected_record, now_ms, |record| {
            if matches!(record.location, AgentLocation::Leaving(_)) {
                record.agent.log.push(&format!("the trip failed: {reason}"));
                record.agent.pending = Some((0, AgentEvent::TripFailed(truncate_log_line(reason))));
                record.location = AgentLocation::Here;
            }
        })
    }

    /// Records that an agent leaving this node is being handed over to the destination `peer`, which now decides
    /// whether to accept it. Call this before sending the commit message to `peer`.
    ///
    /// # Errors
    /// When the agent is no longer leaving.
    pub fn mark_migration_as_committing(
        &self,
        snapshot: &AgentRecord,
        peer: &str,
    ) -> Result<AgentRegistryChanges, AgentError> {
        let not_in_progress = || {
            AgentError::Conflict(
                "cannot commit the agent's migration: it is no longer in progress".to_owned(),
            )
        };
        let (mut record, mut changes) = (
            self.current_record_if_unchanged(snapshot).ok_or_else(not_in_progress)?,
            AgentRegistryChanges::default(),
        );
        let AgentLocation::Leaving(target) = record.location else { return Err(not_in_progress()) };
        record.location = AgentLocation::InDoubt(target, peer.to_owned());
        changes.put_record(record);
        Ok(changes)
    }

    /// Records whether the destination node accepted an agent that is leaving this node. `signed_acceptance` is the
    /// destination's signed acknowledgement; `None` means that it refused, and the migration is retried.
    pub fn apply_migration_decision(
        &self,
        snapshot: &AgentRecord,
        signed_acceptance: Option<String>,
        now_ms: u64,
    ) -> AgentRegistryChanges {
        self.update_record_if_unchanged(snapshot, now_ms, |record| {
            match (record.location.clone(), signed_acceptance) {
                (AgentLocation::InDoubt(target, _), Some(signed_acceptance)) => {
                    record.agent.storage.clear();
                    record.agent.inbox.clear();
                    record.location = AgentLocation::Migrated(target, signed_acceptance);
                }
                (AgentLocation::InDoubt(target, _), None) => {
                    record.begin_outbound_migration(target)
                }
                _ => {}
            }
        })
    }

    /// Validates an agent that asks to migrate to this node, and returns the record that would be stored for the agent.
    ///
    /// `permit_issuer_peer` is the peer id of the member whose public key signed the agent's permit, if that is another
    /// member.
    ///
    /// # Errors
    /// The reason for refusing the agent.
    pub fn validate_incoming_agent(
        &self,
        agent: &Agent,
        permit_issuer_peer: Option<&str>,
        now_ms: u64,
    ) -> Result<AgentRecord, AgentError> {
        let refuse = |reason: &str| Err(AgentError::Conflict(reason.to_owned()));
        let permit = &agent.permit;
        let mut record = match (self.records.get(&permit.agent), permit_issuer_peer) {
            (Some(known), _) if known.agent.permit != *permit => {
                return refuse("an agent with this id already exists with a different permit");
            }
            (Some(known), _) if known.agent.exit_result.is_some() => {
                return refuse("the agent has already ended on this node");
            }
            (Some(known), _) => {
                let has_left = matches!(
                    known.location,
                    AgentLocation::InDoubt(..) | AgentLocation::Migrated(..)
                );
                if !has_left || agent.migration_seq <= known.agent.migration_seq {
                    return refuse(
                        "the migrating agent is a second copy of one that this node already knows",
                    );
                }
                let agent =
                    Agent { usage: agent.usage.fieldwise_max(known.agent.usage), ..agent.clone() };
                AgentRecord { agent, location: AgentLocation::Here, ..AgentRecord::clone(known) }
            }
            (None, None) => {
                return refuse("the permit was not issued by a member of the federation");
            }
            (None, Some(permit_issuer_peer)) => {
                permit.verify()?;
                AgentRecord::new(agent.clone(), Some(permit_issuer_peer.to_owned()))
            }
        };
        if !is_agent_state_within_limits(agent) {
            return refuse("the agent's state exceeds the size limits");
        }
        // Correlation ids are local to the node where the senders waited.
        record.agent.inbox.iter_mut().for_each(|(correlation_id, _)| *correlation_id = None);
        if agent
            .exit_result
            .as_ref()
            .is_some_and(|it| it.envelope.is_none() || record.home.is_some())
        {
            return refuse(
                "an ended agent may only return to its home node, with a sealed envelope",
            );
        }
        if record.home.is_some() {
            self.check_live_agent_limit(&record)?;
            let grant = self.effective_grant(&record);
            if now_ms >= permit.expires_ms(&grant) || permit.issued_ms > now_ms + CLOCK_SKEW_MS_MAX
            {
                return refuse(
                    "the permit is expired or not yet valid; check the clocks and agents.visitors.seconds",
                );
            }
            if agent.usage.fuel >= grant.fuel || storage_bytes(&agent.storage) > grant.storage_bytes
            {
                return refuse(
                    "the agent has used more fuel or storage than agents.visitors allows",
                );
            }
        }
        Ok(record)
    }

    /// Decides whether to accept an agent that is migrating here from `source_peer`, and returns true if it is
    /// accepted. The decision is final: repeating the call with the same `attempt_number` returns the same result.
    ///
    /// The agent is accepted if `validated_record` is given, which [`AgentRegistry::validate_incoming_agent`] must just
    /// have returned.
    ///
    /// # Errors
    /// When the limit on retained decisions for `source_peer` is reached.
    pub fn accept_or_refuse_migration(
        &self,
        source_peer: &str,
        permit: &AgentPermit,
        attempt_number: u32,
        validated_record: Option<AgentRecord>,
        now_ms: u64,
    ) -> Result<(bool, AgentRegistryChanges), AgentError> {
        let (key, mut changes) = (
            format!("{source_peer}/{:.32}/{attempt_number}", permit.agent),
            AgentRegistryChanges::default(),
        );
        if let Some((is_accepted, _)) = self.decisions.get(&key) {
            return Ok((*is_accepted, changes));
        }
        self.check_inbound_migration_limit(source_peer)?;
        let expires_ms =
            permit.expires_ms(&permit.grant).clamp(now_ms, now_ms + LIFETIME_S_MAX * 1000);
        let is_accepted = validated_record.is_some();
        changes.rows.insert(
            key,
            Some(PersistedAgentEntry::Decision(is_accepted, expires_ms + RESULT_DELIVERY_GRACE_MS)),
        );
        if let Some(record) = validated_record {
            changes = changes.put_new_record_version(record, now_ms);
        }
        Ok((is_accepted, changes))
    }

    /// Checks that the peer `source_peer` has not reached its limit of recent agent migrations to this node. The limit
    /// is per peer, so that one peer cannot starve the others.
    ///
    /// # Errors
    /// When the limit on retained decisions for `source_peer` is reached.
    pub fn check_inbound_migration_limit(&self, source_peer: &str) -> Result<(), AgentError> {
        let limit_error = || {
            AgentError::Unavailable(format!(
                "too many agent migrations from this member (limit {DECISIONS_MAX}); retry after the earlier agents' permits expire"
            ))
        };
        let prefix = format!("{source_peer}/");
        let peer_decisions =
            self.decisions.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
        (peer_decisions.count() < DECISIONS_MAX).then_some(()).ok_or_else(limit_error)
    }
}
