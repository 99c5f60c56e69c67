//! Distribution of recent requests over the backends that served them.

use std::collections::VecDeque;

/// Number of recent requests whose backend is tracked: enough to tell a trend from chance, and about a day's use by one
/// person.
pub const REQUEST_WINDOW_LEN: usize = 256;

/// Sliding window of the backends, by index, that served the last [`REQUEST_WINDOW_LEN`] requests.
#[derive(Clone, Debug)]
pub struct RecentRequestsByBackend {
    window: VecDeque<usize>,
    counts: Vec<u64>,
}

impl RecentRequestsByBackend {
    /// Creates an empty window of recent requests for this number of backends.
    pub fn new(backend_count: usize) -> Self {
        Self { window: VecDeque::with_capacity(REQUEST_WINDOW_LEN), counts: vec![0; backend_count] }
    }

    /// Records a request served by the backend at index `backend_index`, evicting the oldest if the window is full.
    /// Unknown indexes are ignored.
    pub fn record_request(&mut self, backend_index: usize) {
        let Some(count) = self.counts.get_mut(backend_index) else { return };
        *count += 1;
        if self.window.len() == REQUEST_WINDOW_LEN
            && let Some(oldest) = self.window.pop_front()
        {
            self.counts[oldest] -= 1;
        }
        self.window.push_back(backend_index);
    }

    /// Number of recent requests that each backend served, by backend index.
    pub fn counts(&self) -> &[u64] {
        &self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_in_the_window_are_counted() {
        let mut recent = RecentRequestsByBackend::new(2);
        assert_eq!(recent.counts(), [0, 0]);
        for _ in 0..REQUEST_WINDOW_LEN {
            recent.record_request(0);
        }
        recent.record_request(1);
        recent.record_request(2);
        assert_eq!(recent.counts(), [REQUEST_WINDOW_LEN as u64 - 1, 1]);
        for _ in 0..REQUEST_WINDOW_LEN {
            recent.record_request(1);
        }
        assert_eq!(recent.counts(), [0, REQUEST_WINDOW_LEN as u64]);
    }
}
