//! Engine statistics for the supervision tree: starts, answers and failures.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bizra_backends::edge::catalogue::{EngineProcessPurpose, ScannedModel};
use bizra_backends::edge::process::ChildProcess;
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
    log: Arc<Mutex<EngineRunStats>>,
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
        let role = match model.role {
            EngineProcessPurpose::Main => "",
            EngineProcessPurpose::Logprobs => ":logprobs",
            EngineProcessPurpose::BuiltIn => ":built-in",
        };
        let log = Arc::new(Mutex::new(EngineRunStats { events, ..EngineRunStats::default() }));
        Self { name: format!("{NAME}:{}{role}", model.name).as_str().into(), log }
    }

    pub(super) fn name(&self) -> &ActorName {
        &self.name
    }

    /// Records that a process is starting.
    pub(super) fn record_starting(&self) {
        let mut log = lock(&self.log);
        log.starts += 1;
        (log.is_starting, log.running, log.answers) = (true, None, Default::default());
    }

    /// Records that the process is ready. Its exit counts as a failure unless the model was unloaded first.
    pub(super) fn record_running(&self, process: &ChildProcess) {
        let (pid, ended) = (process.id(), process.wait_for_exit());
        let mut log = lock(&self.log);
        (log.is_starting, log.running) = (false, Some((pid, Instant::now())));
        if log.starts > 1 {
            log.publish_actor_event(&self.name, ActorLifecycleChange::Restarted, None);
        }
        let (name, log) = (self.name.clone(), Arc::downgrade(&self.log));
        tokio::spawn(async move {
            let text = ended.await;
            let Some(log) = log.upgrade() else { return };
            warn!(actor = NAME, engine = name.as_str(), end = text, "engine exited");
            let mut log = lock(&log);
            log.running.take_if(|(running, _)| *running == pid);
            log.record_failure(&name, "exit", text);
        });
    }

    pub(super) fn record_start_failure(&self, reason: &str) {
        let mut log = lock(&self.log);
        log.is_starting = false;
        log.record_failure(&self.name, "start", reason.to_owned());
    }

    pub(super) fn record_answer_duration(&self, duration: Duration) {
        let answers = &mut lock(&self.log).answers;
        *answers = (answers.0 + 1, answers.1 + duration);
    }

    /// Returns the engine's status for the supervision tree. `active_requests` is the number of active requests,
    /// `active_requests_max` its limit.
    pub(super) fn to_actor_info(
        &self,
        active_requests: usize,
        active_requests_max: usize,
    ) -> ActorInfo {
        let log = lock(&self.log);
        let (kind, (count, time)) = ("generate", log.answers);
        ActorInfo {
            name: self.name.clone(),
            state: match (log.running, log.is_starting) {
                (Some(_), _) => ActorState::Running,
                (None, true) if log.starts == 1 => ActorState::Starting,
                (None, true) => ActorState::Restarting,
                (None, false) => ActorState::Stopped,
            },
            incarnation: log.starts,
            uptime: log.running.map(|(_, since)| since.elapsed()),
            restarts: log.starts.saturating_sub(1),
            waiting: active_requests,
            waiting_max: active_requests_max,
            handling: (log.running.is_some() && active_requests > 0).then_some(kind),
            handled: vec![HandledMessageTotals { kind, count, time }],
            is_critical: false,
            failures: log.failures.clone(),
            children: Vec::new(),
            callers: (active_requests > 0)
                .then(|| (NAME.into(), active_requests))
                .into_iter()
                .collect(),
            processes: Vec::new(),
            pid: log.running.map(|(pid, _)| pid),
        }
    }
}

fn lock(stats: &Mutex<EngineRunStats>) -> MutexGuard<'_, EngineRunStats> {
    stats.lock().unwrap_or_else(PoisonError::into_inner)
}
