//! Benchmark of CPU and memory for 10,000 series.
//!
//! With `NAB` set to a checkout of the Numenta Anomaly Benchmark (MIT), it also scores the time-to-first-token rule on
//! the real series, against three sigma and the best fixed threshold with at least the same recall. Every second series
//! is used for tuning.

#![expect(clippy::print_stdout, reason = "it prints what it measured")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::time::Instant;

use bizra_hunter::{CusumAnomalyDetector, Hunter, MetricSample, MonitoredMetric};

fn peak_rss_mib() -> f64 {
    let status = read_to_string("/proc/self/status").unwrap();
    status
        .split_once("VmHWM:")
        .unwrap()
        .1
        .split_whitespace()
        .next()
        .unwrap()
        .parse::<f64>()
        .unwrap()
        / 1024.0
}

fn measure_overhead() {
    let (mut hunter, rss_before, started_at) =
        (Hunter::new(10_000, Vec::new()), peak_rss_mib(), Instant::now());
    // While a series is young, every tick recomputes its baseline.
    for tick in 0..256_u32 {
        let reading = |at: u32| {
            MetricSample::new(
                [MonitoredMetric::Flood, MonitoredMetric::Queue][at as usize % 2],
                format!("key:user-{at}"),
                f64::from((at + tick * 7) % 23),
            )
        };
        hunter.tick(u64::from(tick) * 10_000, (0..10_000).map(reading).collect());
    }
    let (ms, mib) =
        (started_at.elapsed().as_secs_f64() * 1000.0 / 256.0, peak_rss_mib() - rss_before);
    println!(
        "{} series: {ms:.1} ms per tick, {:.2} % of a core, {mib:.1} MiB",
        hunter.series_count(),
        ms / 100.0
    );
}

/// Time series from the Numenta Anomaly Benchmark (NAB), with each value labelled by the known anomaly it belongs to.
struct LabelledSeries {
    file: String,
    values: Vec<f64>,
    windows: Vec<Option<usize>>,
}

impl LabelledSeries {
    fn read(root: &str, file: String, windows: &[[String; 2]]) -> Self {
        let text = read_to_string(format!("{root}/data/{file}")).unwrap();
        let window =
            |at| windows.iter().position(|[from, to]| (&from[..19]..=&to[..19]).contains(&at));
        let rows = text.lines().skip(1).filter_map(|line| line.split_once(','));
        let (values, windows) =
            rows.map(|(at, value)| (value.parse::<f64>().unwrap(), window(at))).unzip();
        Self { file, values, windows }
    }

    /// Returns the first 15 % of the values, which the Numenta Anomaly Benchmark (NAB) reserves for training.
    fn training_prefix(&self) -> &[f64] {
        &self.values[..self.values.len() * 15 / 100]
    }

    fn detector_alarms(&self) -> Vec<bool> {
        let mut detector = CusumAnomalyDetector::default();
        let observe = |value: &f64| {
            detector.observe_metric_reading(
                MonitoredMetric::FirstToken.anomaly_condition(),
                *value,
                1.0,
            );
            detector.is_alarmed()
        };
        self.values.iter().map(observe).collect()
    }

    fn alarms_from_sigma_threshold(&self, sigmas: f64, consecutive_samples: usize) -> Vec<bool> {
        let count = self.training_prefix().len() as f64;
        let mean = self.training_prefix().iter().sum::<f64>() / count;
        let squares = self.training_prefix().iter().map(|it| (it - mean).powi(2)).sum::<f64>();
        let (limit, mut run) = (mean + sigmas * (squares / count).sqrt(), 0);
        let observe = |value: &f64| {
            run = if *value > limit { run + 1 } else { 0 };
            run >= consecutive_samples
        };
        self.values.iter().map(observe).collect()
    }
}

/// Scores the alarm `detect_alarms` on labelled time series. Returns the numbers of detected anomalies and of false alarms.
///
/// An alarm within 60 samples of an earlier one is not counted.
fn score(
    dataset: &[&LabelledSeries],
    detect_alarms: impl Fn(&LabelledSeries) -> Vec<bool>,
) -> (usize, usize) {
    dataset.iter().fold((0, 0), |(detected, false_alarms), series| {
        let alarms = detect_alarms(series);
        let is_onset = |at: &usize| alarms[*at] && !alarms[at - 60..*at].contains(&true);
        let onsets = (series.training_prefix().len()..alarms.len()).filter(is_onset);
        let windows: Vec<_> = onsets.map(|at| series.windows[at]).collect();
        (
            detected + BTreeSet::from_iter(windows.iter().flatten()).len(),
            false_alarms + windows.iter().filter(|it| it.is_none()).count(),
        )
    })
}

fn compare(name: &str, dataset: &[&LabelledSeries]) {
    let count_anomalies =
        |it: &&LabelledSeries| BTreeSet::from_iter(it.windows.iter().flatten()).len();
    let (detected, false_alarms) = score(dataset, LabelledSeries::detector_alarms);
    println!(
        "{name}: {} series, {} anomalies",
        dataset.len(),
        dataset.iter().map(count_anomalies).sum::<usize>()
    );
    println!("  the hunter: {detected} found, {false_alarms} false alarms");
    // The threshold is chosen with hindsight, on the very series that it is scored on.
    let thresholds =
        (2..=40).flat_map(|it| (1..=24).map(move |samples| (f64::from(it) / 2.0, samples)));
    let scored = thresholds
        .map(|rule| (rule, score(dataset, |it| it.alarms_from_sigma_threshold(rule.0, rule.1))));
    let scored: Vec<_> = scored.collect();
    let best = scored.iter().filter(|(_, it)| it.0 >= detected).min_by_key(|(_, it)| it.1);
    let three_sigma = scored.iter().filter(|(rule, _)| *rule == (3.0, 2));
    for ((sigmas, samples), (detected, false_alarms)) in three_sigma.chain(best) {
        println!(
            "  above {sigmas} sigma {samples} times: {detected} found, {false_alarms} false alarms"
        );
    }
}

fn evaluate_nab(root: &str) {
    let windows = read_to_string(format!("{root}/labels/combined_windows.json")).unwrap();
    let windows: BTreeMap<String, Vec<[String; 2]>> = serde_json::from_str(&windows).unwrap();
    let real = windows.into_iter().filter(|(file, _)| file.starts_with("real"));
    let all: Vec<_> = real.map(|(file, it)| LabelledSeries::read(root, file, &it)).collect();
    let is_server = |it: &&LabelledSeries| it.file.starts_with("realAWSCloudwatch");
    let held_out = || all.iter().skip(1).step_by(2);
    compare("for tuning", &Vec::from_iter(all.iter().step_by(2)));
    compare("held out", &Vec::from_iter(held_out()));
    compare("servers, held out", &Vec::from_iter(held_out().filter(is_server)));
    compare("servers, all", &Vec::from_iter(all.iter().filter(is_server)));
}

fn main() {
    measure_overhead();
    if let Ok(root) = std::env::var("NAB") {
        evaluate_nab(&root);
    }
}
