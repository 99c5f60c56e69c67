//! Logical clock that slows down with the runtime. On an overloaded machine every task runs late, possibly by seconds,
//! and so do heartbeat responses. Measured in ticks of a periodic task, a merely slow actor stays alive while a hung
//! one times out.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::MissedTickBehavior;
use tokio_util::task::AbortOnDropHandle;

/// Clock that counts the ticks of a periodic async task. Missed ticks are not made up, so timeouts measured with this
/// clock stretch while the runtime is overloaded.
#[derive(Clone, Debug, Default)]
pub(super) struct PeriodicTickCounter(Arc<AtomicU64>);

impl PeriodicTickCounter {
    /// Starts the clock with the nominal interval `tick_interval`. It runs until the returned handle is dropped.
    pub(super) fn start(tick_interval: Duration) -> (Self, AbortOnDropHandle<()>) {
        let clock = Self::default();
        let counter = clock.clone();
        let mut interval = tokio::time::interval(tick_interval);
        // Do not catch up on missed ticks.
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let task = bizra_os::task::spawn(async move {
            loop {
                interval.tick().await;
                counter.0.fetch_add(1, Ordering::Relaxed);
            }
        });
        (clock, AbortOnDropHandle::new(task))
    }

    /// Returns the number of ticks so far.
    pub(super) fn ticks(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
