//! Result table with one row per workload.

use std::fmt;

use crate::load::LoadStats;
use crate::workload::Workload;

pub(crate) const HEADER: &str = "\
                            node                        bare                       rate    p99
work                         req/s     p50     p99      req/s     p50     p99     ratio  ratio  goals";

/// Maximum ratio of the node's p99 latency to the bare server's.
const P99_RATIO_MAX: f64 = 2.0;

/// Medians over the load runs of one workload.
pub(crate) struct WorkloadRow {
    name: &'static str,
    node: LoadStats,
    bare: LoadStats,
    rate_ratio_min: Option<f64>,
}

impl WorkloadRow {
    pub(crate) fn new(workload: &Workload, node: &[LoadStats], bare: &[LoadStats]) -> Self {
        let (node, bare) = (median(node), median(bare));
        Self { name: workload.name, node, bare, rate_ratio_min: workload.rate_ratio_min }
    }
}

fn median(runs: &[LoadStats]) -> LoadStats {
    LoadStats {
        rate: median_of(runs, |it| it.rate),
        p50_ms: median_of(runs, |it| it.p50_ms),
        p99_ms: median_of(runs, |it| it.p99_ms),
    }
}

/// Returns the median of one statistic.
pub(crate) fn median_of<T>(runs: &[T], statistic: fn(&T) -> f64) -> f64 {
    let mut values: Vec<f64> = runs.iter().map(statistic).collect();
    values.sort_unstable_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

impl fmt::Display for WorkloadRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, node, bare, rate_ratio_min } = self;
        let (rate_ratio, p99_ratio) = (node.rate / bare.rate, node.p99_ms / bare.p99_ms);
        write!(f, "{name:<24}")?;
        for it in [node, bare] {
            write!(f, " {:>9.0} {:>7.3} {:>7.3} ", it.rate, it.p50_ms, it.p99_ms)?;
        }
        write!(f, "   {rate_ratio:>5.2}  {p99_ratio:>5.2}")?;
        let verdict = |is_met: bool| if is_met { "met" } else { "MISSED" };
        if let Some(min) = rate_ratio_min {
            write!(f, "  rate >= {min:.2} {}", verdict(rate_ratio >= *min))?;
            write!(f, ", p99 <= {P99_RATIO_MAX} {}", verdict(p99_ratio <= P99_RATIO_MAX))?;
        }
        Ok(())
    }
}
