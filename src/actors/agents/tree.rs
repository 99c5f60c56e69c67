//! Reports agents as entries of the supervision tree.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bizra_agents::place::{AgentRecord, AgentRegistry, INBOX_MAX};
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
    since: Instant,
    restarts: u64,
    waiting: usize,
    turns: HandledMessageTotals,
    failures: Vec<ActorFailure>,
    /// Cancellation token of the agent's latest invocation (turn); cancelled once that invocation ends.
    turn: Option<CancellationToken>,
}

impl AgentSupervisionStatus {
    fn new(record: &AgentRecord) -> Self {
        // A visitor cannot take the name of an agent of this node.
        let suffix =
            record.home.as_ref().map(|_| format!("@{:.8}", record.id())).unwrap_or_default();
        Self {
            name: format!("{NAME}:{}{suffix}", record.agent.permit.name).as_str().into(),
            since: Instant::now(),
            restarts: 0,
            waiting: 0,
            turns: HandledMessageTotals { kind: "turn", count: 0, time: Duration::ZERO },
            failures: Vec::new(),
            turn: None,
        }
    }

    fn record_failure(&mut self, class: &'static str, text: String) {
        (self.restarts, self.since) = (self.restarts + 1, Instant::now());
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
        let mut rows = self.lock_entries();
        rows.retain(|id, _| registry.find(id).is_ok_and(|it| it.is_active()));
        for record in registry.records().filter(|it| it.is_active()) {
            rows.entry(record.id().to_owned())
                .or_insert_with(|| AgentSupervisionStatus::new(record))
                .waiting = record.agent.inbox.len();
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
        let (began, token) = (Instant::now(), CancellationToken::new());
        if let Some(row) = self.lock_entries().get_mut(agent_id) {
            row.turn = Some(token.clone());
        }
        let _over = token.drop_guard_ref();
        let outcome = token.run_until_cancelled(turn).await?;
        if let Some(row) = self.lock_entries().get_mut(agent_id) {
            (row.turns.count, row.turns.time) =
                (row.turns.count + 1, row.turns.time + began.elapsed());
            if let Some(text) = error_message_of(&outcome) {
                row.record_failure("error", text);
            }
        }
        Some(outcome)
    }
}

impl ChildProcesses for ActiveAgentStatuses {
    fn list(&self) -> Vec<ActorInfo> {
        let describe = |row: &AgentSupervisionStatus| ActorInfo {
            name: row.name.clone(),
            state: ActorState::Running,
            incarnation: row.restarts + 1,
            uptime: Some(row.since.elapsed()),
            restarts: row.restarts,
            waiting: row.waiting,
            waiting_max: INBOX_MAX,
            handling: row.turn.as_ref().filter(|it| !it.is_cancelled()).map(|_| row.turns.kind),
            handled: vec![row.turns.clone()],
            is_critical: false,
            failures: row.failures.clone(),
            children: Vec::new(),
            callers: BTreeMap::new(),
            processes: Vec::new(),
            pid: None,
        };
        self.lock_entries().values().map(describe).collect()
    }

    fn kill(&self, name: &str) {
        for row in self.lock_entries().values_mut().filter(|row| name == row.name.as_str()) {
            row.turn.iter().for_each(CancellationToken::cancel);
            row.record_failure(
                "kill",
                "fault injected; the agent resumes from its checkpoint".to_owned(),
            );
        }
    }
}
