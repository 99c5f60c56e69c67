//! Metrics of the gates.

use std::sync::Arc;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

use crate::metrics::Metrics;

/// Labels: gate and outcome.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct GateLabels {
    /// The gate's name.
    pub gate: &'static str,
    /// Verdict of the gate: `passed`, a reject code, or `unavailable` if there was nothing to evaluate.
    pub outcome: &'static str,
}

#[derive(Debug)]
pub(super) struct GateMetrics {
    verdicts: Family<GateLabels, Counter>,
}

impl GateMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let verdicts = Family::default();
        registry.register("verdicts", "Verdicts by gate and outcome", verdicts.clone());
        Self { verdicts }
    }
}

impl Metrics {
    /// Returns the gate counters. `gates` lists the gate names in index order.
    pub fn gate_meter(&self, gates: &[&'static str]) -> GateMeter {
        let verdicts = &self.0.gates.verdicts;
        let passed = gates.iter().map(|gate| {
            let labels = GateLabels { gate, outcome: "passed" };
            verdicts.get_or_create_owned(&labels)
        });
        GateMeter { passed: passed.collect(), verdicts: verdicts.clone() }
    }
}

/// Verdict counters of the gates.
#[derive(Clone, Debug)]
pub struct GateMeter {
    /// Counters of the most frequent outcome, `passed`, by gate index.
    passed: Arc<[Counter]>,
    verdicts: Family<GateLabels, Counter>,
}

impl GateMeter {
    /// Adds to each gate's counter of passed checks; `counts_by_gate` is indexed by gate.
    pub(crate) fn record_pass_counts(&self, counts_by_gate: &[u64]) {
        for (counter, count) in
            self.passed.iter().zip(counts_by_gate).filter(|(_, count)| **count > 0)
        {
            counter.inc_by(*count);
        }
    }

    /// Counts a verdict other than `passed`.
    pub(crate) fn record_verdict(&self, gate: &'static str, outcome: &'static str) {
        self.verdicts.get_or_create(&GateLabels { gate, outcome }).inc();
    }
}
