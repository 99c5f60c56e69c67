//! Parallel batch verification of envelopes on all cores.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::available_parallelism;

use bizra_proof::envelope::VerifyReport;
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::actor::output_or_panic;

struct EnvelopeVerificationBatch<F> {
    items: Vec<Bytes>,
    verify_item: F,
    next_index: AtomicUsize,
    is_cancelled: AtomicBool,
}

/// Drop guard that cancels a batch verification's worker threads when the calling future is dropped.
struct BatchCancelGuard<F>(Arc<EnvelopeVerificationBatch<F>>);

impl<F> Drop for BatchCancelGuard<F> {
    fn drop(&mut self) {
        self.0.is_cancelled.store(true, Ordering::Relaxed);
    }
}

/// Verifies all items on up to one blocking thread per core and returns the reports in input order. If the future is
/// dropped, the threads stop after their current item.
pub(super) async fn verify_all<F>(items: Vec<Bytes>, verify_item: F) -> Vec<VerifyReport>
where
    F: Fn(&Bytes) -> VerifyReport + Send + Sync + 'static,
{
    let count = items.len();
    let cores = available_parallelism().map_or(1, std::num::NonZero::get);
    let (next_index, is_cancelled) = (AtomicUsize::new(0), AtomicBool::new(false));
    let guard = BatchCancelGuard(Arc::new(EnvelopeVerificationBatch {
        items,
        verify_item,
        next_index,
        is_cancelled,
    }));
    let mut threads = JoinSet::new();
    for _ in 0..cores.min(count) {
        let batch = Arc::clone(&guard.0);
        threads.spawn_blocking(move || run_worker(&batch));
    }
    let mut reports = Vec::with_capacity(count);
    while let Some(result) = threads.join_next().await {
        reports.extend(output_or_panic(result).await);
    }
    reports.sort_unstable_by_key(|(index, _): &(usize, VerifyReport)| *index);
    reports.into_iter().map(|(_, report)| report).collect()
}

/// Verifies envelopes from the shared queue until it is empty, and returns each report with its index. The queue is
/// shared so that a few large envelopes do not delay the rest.
fn run_worker<F: Fn(&Bytes) -> VerifyReport>(
    batch: &EnvelopeVerificationBatch<F>,
) -> Vec<(usize, VerifyReport)> {
    let mut reports = Vec::new();
    while !batch.is_cancelled.load(Ordering::Relaxed) {
        let index = batch.next_index.fetch_add(1, Ordering::Relaxed);
        let Some(item) = batch.items.get(index) else { break };
        reports.push((index, (batch.verify_item)(item)));
    }
    reports
}
