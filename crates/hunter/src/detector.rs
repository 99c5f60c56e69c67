//! Anomaly detector for one time series. Time is counted in ticks, which a node runs every ten seconds.
//!
//! Each rule maps a reading to a positive or negative step, which is summed into an anomaly score between 0 and a cap
//! (CUSUM; Page, 1954). An alarm fires when the score reaches the threshold (initially 1) and clears when it is back at
//! 0, so it does not flap. For rise and fall rules, earlier peaks raise the threshold, so that regular spikes count as
//! normal.

use std::collections::VecDeque;
use std::mem::take;

/// Number of readings needed to learn a baseline before a rise or fall can raise an alarm.
const WARM_UP_TICKS: u32 = 30;
/// Number of past readings of a metric from which its baseline is computed, sampled from up to the last two days.
const HISTORY_LEN: usize = 128;
/// Maximum number of ticks between two readings that are added to the history.
const STRIDE_MAX: u32 = 128;
/// Decay factor for the running count that detects bursts of events. Applied every 10 s, for a half-life of 6 minutes.
const COUNT_DECAY: f64 = 0.98;
/// Smoothing factor of the moving average (EWMA) that tracks the normal level of a failure ratio or event count. With
/// one sample every 10 s, the average adapts within hours.
const BASELINE_EWMA_WEIGHT: f64 = 0.001;
/// Number of ticks (10 s each) of steady traffic after which a drop to zero counts as an anomaly.
const STEADY_TICKS: u32 = 60;
/// Safety margin for the adaptive alarm threshold, which is this multiple of earlier peaks of the anomaly score. Keeps
/// regularly recurring spikes from raising an alarm.
const THRESHOLD_MARGIN: f64 = 1.5;
/// Factor per tick (10 s) by which the alarm threshold learned from earlier peaks decays; the half-life is two hours.
const THRESHOLD_DECAY: f64 = 0.999;
/// Upper limit of the adaptive alarm threshold, so that a lasting anomaly always raises an alarm within ten minutes.
const THRESHOLD_MAX: f64 = 10.0;

/// Condition under which a metric's time series counts as anomalous.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum AnomalyCondition {
    /// The value is above `floor` and above `factor` times its baseline, the 90th percentile.
    ///
    /// The baseline excludes the newest quarter of the history, so that it does not follow a slow drift.
    Rise {
        /// Multiple of the baseline above which a value is anomalous.
        factor: f64,
        /// Value below which nothing is reported, in the unit of the series.
        floor: f64,
    },
    /// The metric is below its baseline (the 10th percentile of its history) divided by the given factor.
    Fall(f64),
    /// The fraction of failed requests is abnormally high: a likelihood-ratio test favors an elevated failure rate over
    /// the normal one. The elevated rate is the given ratio or four times the normal rate, whichever is higher.
    FailureRatio(f64),
    /// A burst of events: their count over the last few minutes is above four times the baseline plus this value.
    Burst(f64),
    /// The metric stays at or above a fixed threshold (first field). Each such sample counts up, each lower one counts
    /// down, and the alarm fires when the count reaches the second field.
    Limit(f64, u32),
    /// Steady traffic, averaging at least the given count per tick (10 s), has dropped to zero.
    Silence(f64),
}

/// Anomaly detector for one time series, which learns a baseline and accumulates an anomaly score (CUSUM). At most 600
/// bytes.
#[derive(Debug, Default)]
pub struct CusumAnomalyDetector {
    score: f64,
    /// Peak of the anomaly score since it was last 0, from which the adaptive alarm threshold is learned.
    peak: f64,
    learned_threshold: f64,
    is_alarmed: bool,
    ticks: u32,
    history: VecDeque<f32>,
    /// Normal value of the series, with which the latest `value` was compared.
    pub(crate) baseline: f64,
    pub(crate) value: f64,
}

impl CusumAnomalyDetector {
    /// Whether the alarm is firing.
    pub fn is_alarmed(&self) -> bool {
        self.is_alarmed
    }

    /// Resets the accumulated anomaly score and the alarm, and keeps the baseline.
    pub(crate) fn clear_alarm(&mut self) {
        (self.score, self.is_alarmed) = (0.0, false);
    }

    /// Updates the anomaly score and the alarm with one metric reading, which must be finite and non-negative. For a
    /// failure ratio, `value` counts the failures and `denominator` all requests.
    pub fn observe_metric_reading(&mut self, rule: AnomalyCondition, value: f64, denominator: f64) {
        self.ticks = self.ticks.saturating_add(1);
        let step = match rule {
            AnomalyCondition::Rise { factor, floor } => {
                self.score_deviation_from_baseline(value, 9, |baseline| {
                    value / (factor * baseline).max(floor)
                })
            }
            AnomalyCondition::Fall(factor) => {
                self.score_deviation_from_baseline(value, 1, |baseline| baseline / factor / value)
            }
            AnomalyCondition::FailureRatio(ratio_min) => {
                self.score_failure_ratio(ratio_min, value, denominator)
            }
            AnomalyCondition::Burst(count_min) => {
                self.value = self.value * COUNT_DECAY + value;
                // The 0.8 allows for the decay of a burst's first events before its last one arrives.
                let excess = self.value / (0.8 * count_min + 4.0 * self.baseline);
                self.update_baseline();
                if excess >= 1.0 { 1.0 } else { -0.2 }
            }
            AnomalyCondition::Limit(limit, samples) => {
                (self.value, self.baseline) = (value, limit);
                // Slightly more than 1, so that rounding cannot leave the sum just below the threshold.
                (if value >= limit { 1.001 } else { -1.0 }) / f64::from(samples)
            }
            AnomalyCondition::Silence(baseline_min) => {
                self.score_traffic_outage(baseline_min, value)
            }
        };
        let threshold = self.learned_threshold.max(1.0);
        self.score = (self.score + step).clamp(0.0, threshold + 1.0);
        self.is_alarmed = self.score >= threshold || self.is_alarmed && self.score > 0.0;
    }

    /// Updates the baseline with `value` and returns the amount to add to the cumulative anomaly score (CUSUM), for a
    /// metric that is monitored for a lasting rise or fall.
    ///
    /// `excess` maps the baseline to the sample's deviation, where more than 1 is anomalous. An alarm needs three to
    /// six such samples, because one short stall of the machine can affect two.
    fn score_deviation_from_baseline(
        &mut self,
        value: f64,
        baseline_decile: usize,
        excess: impl Fn(f64) -> f64,
    ) -> f64 {
        let excess = excess(self.baseline);
        self.value = value;
        (self.peak, self.learned_threshold) =
            (self.peak.max(self.score), self.learned_threshold * THRESHOLD_DECAY);
        if self.score == 0.0 {
            self.learned_threshold = self
                .learned_threshold
                .max(THRESHOLD_MARGIN * take(&mut self.peak))
                .min(THRESHOLD_MAX);
        }
        if self.ticks.is_multiple_of((self.ticks / HISTORY_LEN as u32).clamp(1, STRIDE_MAX)) {
            if self.history.len() == HISTORY_LEN {
                self.history.pop_front();
            }
            self.history.push_back(value as f32);
            let count = self.history.len() - self.history.len() / 4;
            let mut older: Vec<f32> = self.history.iter().take(count).copied().collect();
            self.baseline =
                (*older.select_nth_unstable_by(count * baseline_decile / 10, f32::total_cmp).1)
                    .into();
        }
        if self.ticks > WARM_UP_TICKS && excess > 1.0 {
            ((1.0 + excess.log2()) / 6.0).min(0.4)
        } else {
            -1.0 / 6.0
        }
    }

    /// Returns the amount to add to the cumulative anomaly score (CUSUM) when `failures` of `total` requests failed.
    ///
    /// The amount is a log-likelihood ratio, capped so that an alarm needs at least seven samples (70 s). A brief
    /// outage, such as the redeployment of a backend, therefore raises none.
    fn score_failure_ratio(&mut self, alarm_ratio_min: f64, failures: f64, total: f64) -> f64 {
        let baseline = self.baseline.clamp(alarm_ratio_min / 8.0, 0.2);
        let alarm_ratio = alarm_ratio_min.max(4.0 * baseline);
        let ratio = failures * (alarm_ratio / baseline).ln()
            + (total - failures) * ((1.0 - alarm_ratio) / (1.0 - baseline)).ln();
        self.value = failures / total;
        self.update_baseline();
        if self.score == 0.0 {
            self.ticks = 1;
        }
        let step_max = if failures == 0.0 && self.is_alarmed { -0.1 } else { 0.4 };
        (ratio / 9.0).clamp(-0.4, step_max).min(0.15 * f64::from(self.ticks) - self.score)
    }

    fn update_baseline(&mut self) {
        if !self.is_alarmed {
            self.baseline += BASELINE_EWMA_WEIGHT * (self.value - self.baseline);
        }
    }

    fn score_traffic_outage(&mut self, baseline_min: f64, value: f64) -> f64 {
        self.value = value;
        // After ten minutes, silence becomes the baseline.
        self.baseline += if value > 0.0 { 0.05 } else { 0.02 } * (value - self.baseline);
        if self.baseline < if self.is_alarmed { baseline_min / 3.0 } else { baseline_min } {
            self.ticks = 0;
        }
        if value == 0.0 && self.ticks > STEADY_TICKS { 0.17 } else { -1.0 }
    }
}
