//! Single-flight execution: concurrent callers share one computation.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// Cache of the latest result of a computation. One caller computes while the others wait, so the cost does not grow
/// with the number of callers.
#[derive(Debug)]
pub(super) struct SingleFlight<T> {
    /// Latest result, with the time at which its computation started.
    cached: ArcSwapOption<(Instant, T)>,
    /// Held by the caller that is computing.
    compute_lock: Mutex<()>,
}

impl<T> Default for SingleFlight<T> {
    fn default() -> Self {
        Self { cached: ArcSwapOption::default(), compute_lock: Mutex::default() }
    }
}

impl<T> SingleFlight<T> {
    /// Returns the cached result if its computation started at most `age_max` before this call; otherwise runs `work`.
    pub(super) async fn get_or_compute(
        &self,
        age_max: Duration,
        work: impl Future<Output = T>,
    ) -> Arc<(Instant, T)> {
        let called_at = Instant::now();
        let load_if_fresh =
            || self.cached.load_full().filter(|cached| cached.0 + age_max >= called_at);
        if let Some(cached) = load_if_fresh() {
            return cached;
        }
        let _guard = self.compute_lock.lock().await;
        if let Some(cached) = load_if_fresh() {
            return cached;
        }
        let started_at = Instant::now();
        let entry = Arc::new((started_at, work.await));
        self.cached.store(Some(Arc::clone(&entry)));
        entry
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_one_result() {
        let (single_flight, run_count) = (SingleFlight::default(), AtomicU32::new(0));
        let work = async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            run_count.fetch_add(1, Ordering::Relaxed)
        };
        let call = || single_flight.get_or_compute(Duration::ZERO, work());
        let calls = (0..50).map(|_| call());
        futures_util::future::join_all(calls).await;
        // With a zero `age_max`, no caller gets a result that predates its call.
        assert_eq!(call().await.1, run_count.load(Ordering::Relaxed) - 1);
        assert!(run_count.load(Ordering::Relaxed) <= 3, "{run_count:?}");
        let cached = single_flight.get_or_compute(Duration::from_secs(1), work());
        assert_eq!(cached.await.1, run_count.load(Ordering::Relaxed) - 1);
    }
}
