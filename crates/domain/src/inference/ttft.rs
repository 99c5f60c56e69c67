//! Recent time to first token (TTFT) of a backend.

use std::collections::VecDeque;
use std::time::Duration;

/// Maximum number of recent time-to-first-token samples kept per backend; small enough to sort cheaply.
const SAMPLES_MAX: usize = 128;

/// Sliding window of one backend's times to first token.
#[derive(Clone, Debug, Default)]
pub struct TimeToFirstTokenWindow(VecDeque<Duration>);

impl TimeToFirstTokenWindow {
    /// Adds a sample, evicting the oldest if the window is full.
    pub fn add_sample(&mut self, time_to_first_token: Duration) {
        if self.0.len() == SAMPLES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(time_to_first_token);
    }

    /// Nearest-rank percentile, with `percent` from 0 to 100; `None` without samples.
    pub fn percentile(&self, percent: usize) -> Option<Duration> {
        let mut sorted: Vec<_> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        let rank = (sorted.len() * percent.min(100)).div_ceil(100);
        sorted.get(rank.saturating_sub(1)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn window_of(times_ms: impl IntoIterator<Item = u64>) -> TimeToFirstTokenWindow {
        let mut window = TimeToFirstTokenWindow::default();
        times_ms.into_iter().for_each(|ms| window.add_sample(Duration::from_millis(ms)));
        window
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        assert_eq!(window_of([]).percentile(50), None);
        let window = window_of(1..=100);
        for (percent, expected) in [(0, 1), (50, 50), (95, 95), (100, 100), (999, 100)] {
            assert_eq!(window.percentile(percent), Some(Duration::from_millis(expected)));
        }
    }

    #[test]
    fn old_samples_are_evicted() {
        let slow_then_fast = (0..1000).map(|n| if n < 800 { 5000 } else { 10 });
        assert_eq!(window_of(slow_then_fast).percentile(95), Some(Duration::from_millis(10)));
    }
}
