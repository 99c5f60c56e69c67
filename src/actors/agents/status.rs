//! Reports agents as entries of the supervision tree.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bizra_agents::registry::{AgentRecord, AgentRegistry, INBOX_MAX};
use tokio_util::sync::CancellationToken;

use super::{NAME, now_ms};
use crate::actor::ChildProcesses;
use crate::messages::addr::ActorName;
use crate::messages::supervisor::{
    ActorFailure, ActorInfo, ActorState, FAILURES_MAX, HandledMessageTotals,
};

/// Status of the active agents on this node, by id. The supervisor reads it without waiting for journal I/O.
#[derive(Debug, Default)]
pub(super) struct ActiveAgentStatuses(Mutex<BTreeMap<String, AgentSupervisionStatus>>);

#[derive(Debug)]
struct AgentSupervisionStatus {
    name: ActorName,
    started_at: Instant,
    restarts: u64,
    inbox_len: usize,
    turns: HandledMessageTotals,
    failures: Vec<ActorFailure>,
    /// Cancellation token of the agent's latest invocation (turn); cancelled once that invocation ends.
    turn_token: Option<CancellationToken>,
}

impl AgentSupervisionStatus {
    fn new(record: &AgentRecord) -> Self {
        // Agents from other nodes get an id suffix, so that they cannot take the name of a local agent.
        let suffix =
            record.home.as_ref().map(|_| format!("@{:.8}", record.id())).unwrap_or_default();
        Self {
            name: format!("{NAME}:{}{suffix}", record.agent.permit.name).as_str().into(),
            started_at: Instant::now(),
            restarts: 0,
            inbox_len: 0,
            turns: HandledMessageTotals { kind: "turn", count: 0, time: Duration::ZERO },
            failures: Vec::new(),
            turn_token: None,
        }
    }

    fn record_failure(&mut self, class: &'static str, text: String) {
        (self.restarts, self.started_at) = (self.restarts + 1, Instant::now());
        (self.turns.count, self.turns.time) = (0, Duration::ZERO);
        self.failures.insert(0, ActorFailure { class, text, at_ms: now_ms() });
        self.failures.truncate(FAILURES_MAX);
    }
}

impl ActiveAgentStatuses {
    fn lock_entries(&self) -> MutexGuard<'_, BTreeMap<String, AgentSupervisionStatus>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn sync_with_registry(&self, registry: &AgentRegistry) {
        let mut statuses = self.lock_entries();
        statuses.retain(|id, _| registry.find(id).is_ok_and(|it| it.is_active()));
        for record in registry.records().filter(|it| it.is_active()) {
            statuses
                .entry(record.id().to_owned())
                .or_insert_with(|| AgentSupervisionStatus::new(record))
                .inbox_len = record.agent.inbox.len();
        }
    }

    /// Runs one invocation (`turn`) of the agent `agent_id` and records its outcome. Returns `None` if an injected
    /// fault cancelled it. `error_message_of` extracts the error message from the outcome, if any.
    pub(super) async fn supervise_turn<T>(
        &self,
        agent_id: &str,
        turn: impl Future<Output = T>,
        error_message_of: impl FnOnce(&T) -> Option<String>,
    ) -> Option<T> {
        let (started_at, token) = (Instant::now(), CancellationToken::new());
        if let Some(status) = self.lock_entries().get_mut(agent_id) {
            status.turn_token = Some(token.clone());
        }
        let _cancel_guard = token.drop_guard_ref();
        let outcome = token.run_until_cancelled(turn).await?;
        if let Some(status) = self.lock_entries().get_mut(agent_id) {
            (status.turns.count, status.turns.time) =
                (status.turns.count + 1, status.turns.time + started_at.elapsed());
            if let Some(text) = error_message_of(&outcome) {
                status.record_failure("error", text);
            }
        }
        Some(outcome)
    }
}

impl ChildProcesses for ActiveAgentStatuses {
    fn list(&self) -> Vec<ActorInfo> {
        let describe = |status: &AgentSupervisionStatus| ActorInfo {
            name: status.name.clone(),
            state: ActorState::Running,
            incarnation: status.restarts + 1,
            uptime: Some(status.started_at.elapsed()),
            restarts: status.restarts,
            mailbox_len: status.inbox_len,
            mailbox_capacity: INBOX_MAX,
            current_message: status
                .turn_token
                .as_ref()
                .filter(|it| !it.is_cancelled())
                .map(|_| status.turns.kind),
            handler_totals: vec![status.turns.clone()],
            is_critical: false,
            failures: status.failures.clone(),
            children: Vec::new(),
            callers: BTreeMap::new(),
            processes: Vec::new(),
            pid: None,
        };
        self.lock_entries().values().map(describe).collect()
    }

    fn kill(&self, name: &str) {
        for status in self.lock_entries().values_mut().filter(|status| name == status.name.as_str())
        {
            status.turn_token.iter().for_each(CancellationToken::cancel);
            status.record_failure(
                "kill",
                "fault injected; the agent resumes from its checkpoint".to_owned(),
            );
        }
    }
}
