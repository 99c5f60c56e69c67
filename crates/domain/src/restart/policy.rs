//! Parameters of the restart policy: intensity and backoff.

use std::collections::VecDeque;
use std::time::Duration;

/// Uptime below which an exit counts as an immediate failure. Repeated immediate failures trigger backoff.
pub const QUICK_EXIT_UPTIME: Duration = Duration::from_millis(100);

/// Reason why a supervised actor exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ActorExitKind {
    /// Stopped by itself or on request.
    Normal,
    /// The actor was terminated forcibly.
    Killed,
    /// The actor's message handler panicked.
    Panic,
    /// The actor's message handler returned an error.
    Error,
    /// Failed its liveness check.
    Frozen,
    /// Failed to start.
    StartFailed,
}

impl ActorExitKind {
    /// Returns the exit reason as one word, for metric labels and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Normal => "stop",
            Self::Killed => "kill",
            Self::Panic => "panic",
            Self::Error => "error",
            Self::Frozen => "frozen",
            Self::StartFailed => "start",
        }
    }
}

/// Maximum restart rate (OTP's intensity and period).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartIntensity {
    /// Maximum number of restarts within the time window.
    pub restarts_max: u32,
    /// Length of the sliding window.
    pub window: Duration,
}

/// Exponential backoff for a child that keeps failing immediately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// Initial delay.
    pub initial_delay: Duration,
    /// Maximum delay, before jitter.
    pub delay_max: Duration,
    /// Uptime after which a child's failure history is reset.
    pub stable_uptime: Duration,
}

impl Backoff {
    /// Returns the restart delay after `consecutive_early_crashes` consecutive crashes, each within
    /// [`QUICK_EXIT_UPTIME`] of starting.
    ///
    /// There is none after the first failure; then it doubles, with 20 % jitter either way. `jitter_fraction` is a
    /// random number in [0, 1).
    pub fn delay(&self, consecutive_early_crashes: u32, jitter_fraction: f64) -> Duration {
        let Some(doublings) = consecutive_early_crashes.checked_sub(2) else {
            return Duration::ZERO;
        };
        let factor = 2_u32.saturating_pow(doublings.min(31));
        let delay = self.initial_delay.saturating_mul(factor).min(self.delay_max);
        delay.mul_f64(0.8 + 0.4 * jitter_fraction.clamp(0.0, 1.0))
    }
}

/// Restart policy for one supervised child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChildRestartPolicy {
    /// Whether the whole supervision group terminates when this child exhausts its restart budget.
    pub is_critical: bool,
    /// Restart budget of the child.
    pub intensity: RestartIntensity,
}

/// Restart policy for all children of a supervisor together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SupervisorRestartPolicy {
    /// Restart budget of the whole group; the group terminates when it is exhausted.
    pub intensity: RestartIntensity,
    /// Restart delay for a child that keeps failing shortly after it starts.
    pub backoff: Backoff,
    /// Interval between attempts to start a child whose restart budget is exhausted.
    pub retry_interval: Duration,
}

/// Counts the restarts in a sliding time window against a maximum.
#[derive(Clone, Debug)]
pub(super) struct RestartBudget {
    intensity: RestartIntensity,
    restart_times: VecDeque<Duration>,
}

impl RestartBudget {
    pub(super) fn new(intensity: RestartIntensity) -> Self {
        Self { intensity, restart_times: VecDeque::new() }
    }

    /// Records a restart at `now` if the limit for the sliding window allows another; otherwise returns `false`.
    pub(super) fn try_spend(&mut self, now: Duration) -> bool {
        let window = self.intensity.window;
        while self.restart_times.front().is_some_and(|at| now.saturating_sub(*at) >= window) {
            self.restart_times.pop_front();
        }
        if self.restart_times.len() >= self.intensity.restarts_max as usize {
            return false;
        }
        self.restart_times.push_back(now);
        true
    }
}
