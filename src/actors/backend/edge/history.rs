//! Engine statistics for the supervision tree: starts, answers and failures.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bizra_backends::edge::process::ChildProcess;
use bizra_backends::edge::scanner::{EngineProcessPurpose, ScannedModel};
use bizra_os::clock;
use tracing::warn;

use crate::actors::backend::edge::NAME;
use crate::messages::addr::ActorName;
use crate::messages::event::{ActorEvent, ActorLifecycleChange, Event, EventBus};
use crate::messages::supervisor::{
    ActorFailure, ActorInfo, ActorState, FAILURES_MAX, HandledMessageTotals,
};

/// History of one model's engine processes, kept until the model is unloaded.
#[derive(Debug)]
pub(super) struct EngineProcessHistory {
    name: ActorName,
    /// Starts, answers and failures of the engine; shared with the task that waits for the process to exit.
    stats: Arc<Mutex<EngineRunStats>>,
}

#[derive(Debug, Default)]
struct EngineRunStats {
    events: Option<EventBus>,
    starts: u64,
    is_starting: bool,
    /// Pid and start time of the running process.
    running: Option<(u32, Instant)>,
    /// Answer count and total generation time of the latest process.
    answers: (u64, Duration),
    failures: Vec<ActorFailure>,
}

impl EngineRunStats {
    fn publish_actor_event(
        &self,
        name: &ActorName,
        change: ActorLifecycleChange,
        reason: Option<String>,
    ) {
        if let Some(events) = &self.events {
            let (actor, incarnation) = (name.clone(), self.starts);
            events.publish(Event::Actor(ActorEvent { actor, change, incarnation, reason }));
        }
    }

    fn record_failure(&mut self, name: &ActorName, class: &'static str, text: String) {
        self.publish_actor_event(name, ActorLifecycleChange::Failed, Some(text.clone()));
        self.failures.insert(0, ActorFailure { class, text, at_ms: clock::now_unsigned_ms() });
        self.failures.truncate(FAILURES_MAX);
    }
}

impl EngineProcessHistory {
    pub(super) fn new(model: &ScannedModel, events: Option<EventBus>) -> Self {
        let suffix = match model.purpose {
            EngineProcessPurpose::Main => "",
            EngineProcessPurpose::Logprobs => ":logprobs",
            EngineProcessPurpose::BuiltIn => ":built-in",
        };
        let stats = Arc::new(Mutex::new(EngineRunStats { events, ..EngineRunStats::default() }));
        Self { name: format!("{NAME}:{}{suffix}", model.name).as_str().into(), stats }
    }

    pub(super) fn name(&self) -> &ActorName {
        &self.name
    }

    /// Records that a process is starting.
    pub(super) fn record_starting(&self) {
        let mut stats = lock(&self.stats);
        stats.starts += 1;
        (stats.is_starting, stats.running, stats.answers) = (true, None, Default::default());
    }

    /// Records that the process is ready. Its exit counts as a failure unless the model was unloaded first.
    pub(super) fn record_running(&self, process: &ChildProcess) {
        let (pid, exit) = (process.id(), process.wait_for_exit());
        let mut stats = lock(&self.stats);
        (stats.is_starting, stats.running) = (false, Some((pid, Instant::now())));
        if stats.starts > 1 {
            stats.publish_actor_event(&self.name, ActorLifecycleChange::Restarted, None);
        }
        let (name, stats) = (self.name.clone(), Arc::downgrade(&self.stats));
        bizra_os::task::spawn(async move {
            let exit_reason = exit.await;
            let Some(stats) = stats.upgrade() else { return };
            warn!(actor = NAME, engine = name.as_str(), end = exit_reason, "engine exited");
            let mut stats = lock(&stats);
            stats.running.take_if(|(running, _)| *running == pid);
            stats.record_failure(&name, "exit", exit_reason);
        });
    }

    pub(super) fn record_start_failure(&self, reason: &str) {
        let mut stats = lock(&self.stats);
        stats.is_starting = false;
        stats.record_failure(&self.name, "start", reason.to_owned());
    }

    pub(super) fn record_answer_duration(&self, duration: Duration) {
        let answers = &mut lock(&self.stats).answers;
        *answers = (answers.0 + 1, answers.1 + duration);
    }

    /// Returns the engine's status for the supervision tree. `active_requests` is the number of active requests,
    /// `active_requests_max` its limit.
    pub(super) fn to_actor_info(
        &self,
        active_requests: usize,
        active_requests_max: usize,
    ) -> ActorInfo {
        let stats = lock(&self.stats);
        let (kind, (count, time)) = ("generate", stats.answers);
        ActorInfo {
            name: self.name.clone(),
            state: match (stats.running, stats.is_starting) {
                (Some(_), _) => ActorState::Running,
                (None, true) if stats.starts == 1 => ActorState::Starting,
                (None, true) => ActorState::Restarting,
                (None, false) => ActorState::Stopped,
            },
            incarnation: stats.starts,
            uptime: stats.running.map(|(_, started_at)| started_at.elapsed()),
            restarts: stats.starts.saturating_sub(1),
            mailbox_len: active_requests,
            mailbox_capacity: active_requests_max,
            current_message: (stats.running.is_some() && active_requests > 0).then_some(kind),
            handler_totals: vec![HandledMessageTotals { kind, count, time }],
            is_critical: false,
            failures: stats.failures.clone(),
            children: Vec::new(),
            callers: (active_requests > 0)
                .then(|| (NAME.into(), active_requests))
                .into_iter()
                .collect(),
            processes: Vec::new(),
            pid: stats.running.map(|(pid, _)| pid),
        }
    }
}

fn lock(stats: &Mutex<EngineRunStats>) -> MutexGuard<'_, EngineRunStats> {
    stats.lock().unwrap_or_else(PoisonError::into_inner)
}
