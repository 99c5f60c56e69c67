//! Detects handlers stuck in CPU-bound loops. Heartbeats cannot: they run on the threads that such handlers block, and
//! a kill takes effect only at an await point. So one OS thread polls the actors of every node in the process and
//! reports those that make no progress.

use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tracing::{error, info, warn};

use crate::actor::ActorLiveness;
use crate::messages::addr::ActorName;
use crate::metrics::Metrics;
use crate::supervisor::task_clock::PeriodicTickCounter;

/// Interval at which the watchdog checks for stuck message handlers. A handler seen in three consecutive polls has run
/// for at least a second, so it is reported within two seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Number of consecutive watchdog polls, after the first, that must see the same message handler running before it is
/// reported as stuck. Applies only if other async tasks ran meanwhile, which rules out an overloaded machine.
const STUCK_POLLS: u32 = 2;
/// Minimum number of clock ticks that shows that other async tasks ran while a handler was running.
const TICKS_MIN: u64 = 3;

/// Number of watchdog polls after which a still-running message handler is always reported as stuck, even if no other
/// async task ran meanwhile: the handler may be blocking the runtime's only thread.
const STUCK_POLLS_UNCONDITIONAL: u32 = 20;

/// Maximum number of newly started actors queued for registration with the watchdog thread.
const PENDING_MAX: usize = 4096;

struct WatchedChild {
    name: ActorName,
    metrics: Metrics,
    liveness: Weak<ActorLiveness>,
    clock: PeriodicTickCounter,
    /// Message handler that was running at the last poll.
    running_handler: Option<RunningMessageHandler>,
}

/// Message handler invocation that the watchdog has seen still running in consecutive polls.
struct RunningMessageHandler {
    message_number: u64,
    polls: u32,
    /// Clock tick at which the handler was first seen running.
    since_tick: u64,
    is_reported: bool,
}

/// Registers a running actor with the watchdog, until the actor is dropped.
pub(super) fn watch_actor(
    name: &ActorName,
    metrics: &Metrics,
    liveness: &Arc<ActorLiveness>,
    clock: &PeriodicTickCounter,
) {
    static THREAD: OnceLock<Option<SyncSender<WatchedChild>>> = OnceLock::new();
    let Some(sender) = THREAD.get_or_init(start_watchdog_thread) else { return };
    let watched = WatchedChild {
        name: name.clone(),
        metrics: metrics.clone(),
        liveness: Arc::downgrade(liveness),
        clock: clock.clone(),
        running_handler: None,
    };
    if sender.try_send(watched).is_err() {
        warn!(actor = name.as_str(), "watchdog queue is full, not monitoring this actor");
    }
}

fn start_watchdog_thread() -> Option<SyncSender<WatchedChild>> {
    let (sender, receiver) = sync_channel::<WatchedChild>(PENDING_MAX);
    let poll_loop = move || {
        let mut children = Vec::new();
        loop {
            match receiver.recv_timeout(POLL_INTERVAL) {
                Ok(watched) => {
                    children.push(watched);
                    children.extend(receiver.try_iter());
                    std::thread::sleep(POLL_INTERVAL);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
            children.retain_mut(WatchedChild::poll_heartbeat);
        }
    };
    let thread = std::thread::Builder::new().name("watchdog".to_owned()).spawn(poll_loop);
    thread.inspect_err(|error| warn!(%error, "failed to start the watchdog thread")).ok()?;
    Some(sender)
}

impl WatchedChild {
    /// Checks once whether the actor's handler is stuck. Returns false when the actor no longer exists.
    fn poll_heartbeat(&mut self) -> bool {
        let Some(liveness) = self.liveness.upgrade() else {
            self.reset_stuck_handler_state();
            return false;
        };
        let message_number =
            liveness.current_message_number().filter(|_| !liveness.is_exempt_from_watchdog());
        match (message_number, &mut self.running_handler) {
            (Some(current), Some(running)) if current == running.message_number => {
                running.polls = running.polls.saturating_add(1);
                let other_tasks_ran = self.clock.ticks() - running.since_tick >= TICKS_MIN;
                let is_stuck = running.polls >= STUCK_POLLS && other_tasks_ran
                    || running.polls >= STUCK_POLLS_UNCONDITIONAL;
                if is_stuck && !running.is_reported {
                    running.is_reported = true;
                    error!(
                        actor = self.name.as_str(),
                        "an actor's message handler has run for more than a second"
                    );
                    self.metrics.set_actor_stuck(self.name.as_str(), true);
                }
            }
            (Some(message_number), _) => {
                self.reset_stuck_handler_state();
                let since_tick = self.clock.ticks();
                self.running_handler = Some(RunningMessageHandler {
                    message_number,
                    polls: 0,
                    since_tick,
                    is_reported: false,
                });
            }
            (None, _) => self.reset_stuck_handler_state(),
        }
        true
    }

    fn reset_stuck_handler_state(&mut self) {
        if self.running_handler.take().is_some_and(|running| running.is_reported) {
            info!(actor = self.name.as_str(), "the stuck message handler has returned");
            self.metrics.set_actor_stuck(self.name.as_str(), false);
        }
    }
}
