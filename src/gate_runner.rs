//! Evaluates content against the active constitution. The gates are in `bizra_gates::gate`.
//!
//! The **gate-chain** actor checks prompts and answers with a [`GateRunner`]. Other holders use it to read the active
//! constitution, an immutable snapshot.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;
use std::time::Instant;

use arc_swap::ArcSwap;
use bizra_gates::constitution::{Constitution, ConstitutionError};
use bizra_gates::gate::{
    GateCheckReceipt, GateContext, GateInput, GateVerdict, run, run_gates_timed,
};
use bizra_gates::profile::{Gate, GateProfile};
use bizra_proof::reject::RejectCode;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tracing::error;

use crate::actor::join_in_order;
use crate::messages::gate_chain::BATCH_MAX;
use crate::metrics::{GateMeter, Metrics};

/// Maximum size of a batch, in bytes, that the gates check directly on the async task instead of on a blocking thread.
/// Checking this much takes a few hundred microseconds.
const INLINE_BYTES_MAX: usize = 4 * 1024;

/// Maximum number of inputs in a batch that the gates check directly on the async task instead of on a blocking thread.
const INLINE_INPUTS_MAX: usize = 64;

/// Content bytes per chunk when a batch of gate inputs is split for parallel evaluation.
const CHUNK_BYTES: usize = 64 * 1024;

/// Runs the gates on content. Cheap to clone; clones share the constitution and the worker permits.
#[derive(Clone, Debug)]
pub struct GateRunner {
    /// Active constitution, swapped atomically. Running evaluations keep the previous snapshot.
    constitution: Arc<ArcSwap<Constitution>>,
    /// Semaphore that limits concurrent gate evaluations to the number of cores.
    workers: Arc<Semaphore>,
    meter: GateMeter,
}

impl GateRunner {
    /// Creates a runner that enforces `constitution`.
    pub fn new(constitution: Constitution, metrics: &Metrics) -> Self {
        Self {
            constitution: Arc::new(ArcSwap::from_pointee(constitution)),
            workers: worker_semaphore(),
            meter: metrics.gate_meter(&Gate::ALL.map(Gate::as_str)),
        }
    }

    /// Returns a clone with its own concurrency semaphore, so that stuck evaluations of this runner cannot block the
    /// clone.
    #[must_use]
    pub fn clone_with_own_semaphore(&self) -> Self {
        Self { workers: worker_semaphore(), ..self.clone() }
    }

    /// Returns the active constitution.
    pub fn constitution(&self) -> Arc<Constitution> {
        self.constitution.load_full()
    }

    /// Makes `new_constitution` the active constitution (gate policy) for all later evaluations. `source_name` names
    /// where it was read from.
    ///
    /// # Errors
    /// When `new_constitution` differs from the active constitution but does not have a higher version.
    pub fn set_constitution(
        &self,
        new_constitution: Constitution,
        source_name: &str,
    ) -> Result<Arc<Constitution>, ConstitutionError> {
        let new_constitution = Arc::new(new_constitution);
        loop {
            let current = self.constitution.load();
            new_constitution.check_upgrade_from(&current, source_name)?;
            let observed =
                self.constitution.compare_and_swap(&*current, Arc::clone(&new_constitution));
            if Arc::ptr_eq(&observed, &current) {
                return Ok(new_constitution);
            }
        }
    }

    /// Evaluates `inputs` with the gates of `profile` and returns one receipt each, in order. A batch larger than
    /// [`BATCH_MAX`] is rejected entirely.
    pub async fn check(
        &self,
        profile: GateProfile,
        inputs: Vec<GateInput>,
    ) -> Vec<GateCheckReceipt> {
        self.evaluator(profile, GateContext::default()).run_gates_on_batch(inputs).await
    }

    /// Returns an evaluator for `profile`, bound to the currently active constitution.
    pub fn evaluator(&self, profile: GateProfile, context: GateContext) -> GateEvaluator {
        let (constitution, meter) = (self.constitution(), self.meter.clone());
        GateEvaluator { constitution, profile, context, workers: Arc::clone(&self.workers), meter }
    }
}

fn worker_semaphore() -> Arc<Semaphore> {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| available_parallelism().map_or(1, usize::from));
    Arc::new(Semaphore::new(*CORES))
}

/// Runs one fixed set of gates (a profile) under one snapshot of the constitution.
#[derive(Clone, Debug)]
pub struct GateEvaluator {
    constitution: Arc<Constitution>,
    profile: GateProfile,
    context: GateContext,
    workers: Arc<Semaphore>,
    meter: GateMeter,
}

impl GateEvaluator {
    /// Returns the constitution (gate policy) that this evaluator applies.
    pub fn constitution(&self) -> &Arc<Constitution> {
        &self.constitution
    }

    /// Whether evaluating `inputs` takes less than half a millisecond, so that a handler may do it inline.
    pub fn is_small_batch(&self, inputs: &[GateInput]) -> bool {
        let bytes = inputs
            .iter()
            .map(|input| input.estimated_bytes_to_scan(&self.constitution, self.profile));
        inputs.len() > BATCH_MAX
            || (inputs.len() <= INLINE_INPUTS_MAX && bytes.sum::<usize>() <= INLINE_BYTES_MAX)
    }

    /// Runs the gates on `inputs` and returns one receipt each, in order. Inputs are checked in parallel unless the
    /// batch is small ([`Self::is_small_batch`]).
    pub async fn run_gates_on_batch(&self, inputs: Vec<GateInput>) -> Vec<GateCheckReceipt> {
        if inputs.len() > BATCH_MAX {
            let reason =
                format!("too many inputs in one gate check batch; the limit is {BATCH_MAX}");
            let reject = |input| self.rejection_receipt(input, RejectCode::RejectQuota, &reason);
            return inputs.into_iter().map(reject).collect();
        }
        if self.is_small_batch(&inputs) {
            return self.run_gates_sequentially(inputs);
        }
        let mut tasks = JoinSet::new();
        for (index, chunk) in split_into_chunks(inputs).into_iter().enumerate() {
            // Dropped with this future when the caller cancels; the semaphore is never closed.
            let permit = Arc::clone(&self.workers).acquire_owned().await;
            let evaluator = self.clone();
            tasks.spawn_blocking(move || {
                let _permit = permit;
                (index, evaluator.run_gates_sequentially(chunk))
            });
        }
        join_in_order(tasks).await
    }

    /// Runs the gates on one input and returns its receipt, as [`GateRunner::check`] does.
    pub async fn check_one(&self, input: GateInput) -> GateCheckReceipt {
        let content = input.content.clone();
        // There are as many receipts as inputs.
        self.run_gates_on_batch(vec![input]).await.pop().unwrap_or_else(|| {
            let reason = "internal error: the gates gave no verdict on this content";
            self.rejection_receipt(
                GateInput::from_plain_text(content),
                RejectCode::RejectInternal,
                reason,
            )
        })
    }

    /// Builds a gate check result (receipt) that rejects `input`, without running any gate.
    pub fn rejection_receipt(
        &self,
        input: GateInput,
        code: RejectCode,
        reason: &str,
    ) -> GateCheckReceipt {
        let digest = self.constitution.digest();
        GateCheckReceipt::rejected_without_checks(self.profile, digest, input.content, code, reason)
    }

    /// Evaluates `inputs` in order on the current thread.
    fn run_gates_sequentially(&self, inputs: Vec<GateInput>) -> Vec<GateCheckReceipt> {
        // Gates are timed only for a single input, whose receipt a person may read. In a batch, reading the clock would
        // cost more than the gates.
        let is_timed = inputs.len() == 1;
        let started_at = Instant::now();
        let run_gates = |input: GateInput| {
            let (constitution, context) = (&self.constitution, &self.context);
            match is_timed {
                true => run_gates_timed(constitution, self.profile, input, context, || {
                    started_at.elapsed()
                }),
                false => run(constitution, self.profile, input, context),
            }
        };
        let mut pass_counts = [0; Gate::ALL.len()];
        let receipts = inputs
            .into_iter()
            .map(|input| {
                let receipt = self.run_catching_panic(input, run_gates);
                record_verdict_metrics(&self.meter, receipt.verdicts(), &mut pass_counts);
                receipt
            })
            .collect();
        self.meter.record_pass_counts(&pass_counts);
        receipts
    }

    /// Runs `run_gates`, and turns a panic into a rejection of this one input.
    fn run_catching_panic(
        &self,
        input: GateInput,
        run_gates: impl Fn(GateInput) -> GateCheckReceipt,
    ) -> GateCheckReceipt {
        let content = input.content.clone();
        catch_unwind(AssertUnwindSafe(|| run_gates(input))).unwrap_or_else(|_| {
            // The panic hook has logged the message; this needs investigation.
            error!(
                profile = self.profile.as_str(),
                "a gate panicked; rejecting the content it was checking"
            );
            let digest = self.constitution.digest();
            let reason = "internal error: a gate (content check) panicked; see the node's log";
            GateCheckReceipt::rejected_without_checks(
                self.profile,
                digest,
                content,
                RejectCode::RejectInternal,
                reason,
            )
        })
    }
}

/// Counts only the last gate verdict of `receipt` in the metrics. Call this after appending a verdict to a receipt
/// whose earlier verdicts are already counted.
pub fn record_last_verdict_metric(meter: &GateMeter, receipt: &GateCheckReceipt) {
    let mut pass_counts = [0; Gate::ALL.len()];
    record_verdict_metrics(meter, receipt.verdicts().last(), &mut pass_counts);
    meter.record_pass_counts(&pass_counts);
}

/// Adds gate verdicts to the metrics: failures go to `meter` immediately, and passes, the common case, accumulate in
/// `pass_counts_by_gate`.
fn record_verdict_metrics<'v>(
    meter: &GateMeter,
    verdicts: impl IntoIterator<Item = &'v GateVerdict>,
    pass_counts_by_gate: &mut [u64; Gate::ALL.len()],
) {
    for verdict in verdicts {
        match verdict.code {
            None if verdict.passed => pass_counts_by_gate[verdict.gate as usize] += 1,
            None => meter.record_verdict(verdict.gate.as_str(), "unavailable"),
            Some(code) => meter.record_verdict(verdict.gate.as_str(), code.as_str()),
        }
    }
}

/// Splits a batch of gate inputs into chunks of bounded size, for parallel evaluation.
fn split_into_chunks(inputs: Vec<GateInput>) -> Vec<Vec<GateInput>> {
    let mut chunks = vec![Vec::new()];
    let mut bytes = 0;
    for input in inputs {
        bytes += input.content.len();
        if let Some(last) = chunks.last_mut() {
            last.push(input);
            if last.len() >= INLINE_INPUTS_MAX || bytes >= CHUNK_BYTES {
                chunks.push(Vec::new());
                bytes = 0;
            }
        }
    }
    chunks.retain(|chunk| !chunk.is_empty());
    chunks
}

#[cfg(test)]
mod tests {

    use bizra_gates::score::Score;
    use proptest::prelude::*;

    use super::*;

    fn evaluator_with_metrics(metrics: &Metrics) -> GateEvaluator {
        let runner = GateRunner::new(Constitution::default(), metrics);
        runner.evaluator(GateProfile::Check, GateContext::default())
    }

    fn default_evaluator() -> GateEvaluator {
        evaluator_with_metrics(&Metrics::new())
    }

    fn input(content: Vec<u8>, score: Option<f64>) -> GateInput {
        let score = score.map(|score| Score::try_from(score).unwrap());
        GateInput { snr_claim: score, ihsan_claim: score, ..GateInput::from_plain_text(content) }
    }

    #[test]
    fn chunks_keep_every_input_in_order() {
        let inputs: Vec<_> =
            (0..500).map(|n| GateInput::from_plain_text(vec![b'x'; n * 100])).collect();
        let sizes: Vec<_> = inputs.iter().map(|input| input.content.len()).collect();
        let chunks = split_into_chunks(inputs);
        assert!(chunks.len() > 100);
        let chunked_sizes: Vec<_> =
            chunks.iter().flatten().map(|input| input.content.len()).collect();
        assert_eq!(chunked_sizes, sizes);
    }

    #[test]
    fn gate_panic_becomes_internal_rejection() {
        let receipt =
            default_evaluator().run_catching_panic(input(vec![], None), |_| panic!("a gate"));
        assert!(!receipt.passed());
        assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectInternal));
    }

    #[test]
    fn single_input_is_timed_but_batch_is_not() {
        let one = default_evaluator().run_gates_sequentially(vec![input(vec![], Some(1.0))]);
        assert!(one[0].gate_duration(0).is_some());
        let two = default_evaluator().run_gates_sequentially(vec![input(vec![], Some(1.0)); 2]);
        assert!(two[0].gate_duration(0).is_none());
    }

    #[test]
    fn every_verdict_is_counted_by_gate_and_outcome() {
        let metrics = Metrics::new();
        evaluator_with_metrics(&metrics)
            .run_gates_sequentially(vec![input(vec![], Some(1.0)), input(vec![0xff], None)]);
        let text = metrics.encode().unwrap();
        for line in [
            "bizra_gate_verdicts_total{gate=\"schema\",outcome=\"passed\"} 1",
            "bizra_gate_verdicts_total{gate=\"schema\",outcome=\"RejectGateSchema\"} 1",
            "bizra_gate_verdicts_total{gate=\"snr\",outcome=\"passed\"} 1",
        ] {
            assert!(text.contains(line), "{line} is not in:\n{text}");
        }
    }

    proptest! {
        #[test]
        fn batch_receipts_match_individual_receipts(
            batch in proptest::collection::vec(
                (proptest::collection::vec(any::<u8>(), 0..8), proptest::option::of(0.8..=1.0f64)),
                0..100,
            ),
        ) {
            let evaluator = default_evaluator();
            let inputs: Vec<_> =
                batch.into_iter().map(|(content, score)| input(content, score)).collect();
            let individual_receipts: Vec<_> = inputs
                .iter()
                .flat_map(|input| evaluator.run_gates_sequentially(vec![input.clone()]))
                .collect();
            prop_assert_eq!(evaluator.run_gates_sequentially(inputs), individual_receipts);
        }
    }
}
