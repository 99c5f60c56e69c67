//! Tests with days of synthetic readings.

use std::f64::consts::TAU;

use bizra_fixtures::soak_size;
use bizra_hunter::{AlertSilence, AnomalyAlert, Hunter, MetricSample, MonitoredMetric};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const INTERVAL_MS: u64 = 10_000;
const HOUR: u64 = 360;
const DAY: u64 = 24 * HOUR;

/// A small team's node: busy at noon and nearly idle at night, slower under load, with outliers, a deployment every
/// eight hours and a new user every six.
fn normal_readings(tick: u64, rng: &mut StdRng) -> Vec<MetricSample> {
    let load = 0.52 - 0.48 * (TAU * tick as f64 / DAY as f64).cos();
    let mut binomial = |count: f64, chance: f64| {
        (0..count as u32).filter(|_| rng.random_bool(chance)).count() as f64
    };
    let users: Vec<f64> = (0..2 + tick / (6 * HOUR)).map(|_| binomial(20.0, 0.2 * load)).collect();
    let (total, is_deployed) = (users.iter().sum(), tick % (8 * HOUR) == HOUR);
    let failed = if is_deployed { total } else { binomial(total, 0.005) };
    let ratio_sample = |signal, subject: &str, value, total| MetricSample {
        total,
        ..MetricSample::new(signal, subject, value)
    };
    let mut readings = vec![
        ratio_sample(MonitoredMetric::Errors, "", failed, total),
        ratio_sample(MonitoredMetric::BackendFailures, "edge", failed, total),
        ratio_sample(MonitoredMetric::Refusals, "", binomial(total, 0.02), total),
        MetricSample::new(MonitoredMetric::Restarts, "edge", is_deployed.into()),
        MetricSample::new(MonitoredMetric::Queue, "edge", binomial(total, 0.1)),
        MetricSample::new(MonitoredMetric::Silence, "", total),
    ];
    for (user, requests) in users.into_iter().enumerate().filter(|(_, requests)| *requests > 0.0) {
        readings.push(MetricSample::new(MonitoredMetric::Flood, user.to_string(), requests));
        readings.push(ratio_sample(
            MonitoredMetric::Abandoned,
            &user.to_string(),
            binomial(requests, 0.05),
            requests,
        ));
    }
    let mut noise = |width: f64| {
        let outlier = if rng.random_bool(0.01) { 6.0 } else { 1.0 };
        (outlier * width * (0..3).map(|_| rng.random_range(-1.0..1.0)).sum::<f64>()).exp()
    };
    readings.push(MetricSample::new(
        MonitoredMetric::Memory,
        "engine",
        1e9 * (1.0 + 0.2 * load) * noise(0.01),
    ));
    if total > 0.0 {
        readings.push(MetricSample::new(MonitoredMetric::Flood, "all", total));
        readings.push(MetricSample::new(
            MonitoredMetric::FirstToken,
            "edge",
            0.4 * (1.0 + 0.5 * load) * noise(0.3),
        ));
        readings.push(MetricSample::new(
            MonitoredMetric::TokenRate,
            "edge",
            40.0 / (1.0 + 0.3 * load) * noise(0.1),
        ));
    }
    readings
}

/// Notifications from these ticks, with the readings modified by `incident`.
fn simulate(
    seed: u64,
    ticks: std::ops::Range<u64>,
    incident: impl Fn(u64, &mut MetricSample),
) -> Vec<AnomalyAlert> {
    let (mut hunter, mut rng) = (Hunter::new(INTERVAL_MS, Vec::new()), StdRng::seed_from_u64(seed));
    let tick = |tick| {
        let mut readings = normal_readings(tick, &mut rng);
        readings.iter_mut().for_each(|reading| incident(tick, reading));
        hunter.tick(tick * INTERVAL_MS, readings)
    };
    ticks.flat_map(tick).collect()
}

#[test]
fn normal_day_raises_at_most_one_false_alert() {
    for seed in (0..24).step_by(soak_size(12, 3)) {
        let alerts = simulate(seed, seed * HOUR..seed * HOUR + DAY, |_, _| {});
        let found: Vec<_> =
            alerts.iter().filter(|it| !it.is_closed).map(|it| &it.summary).collect();
        assert!(found.len() <= 1, "seed {seed}: {found:#?}");
    }
}

#[test]
fn each_anomaly_kind_alerts_once_and_resolves() {
    type Change = fn(f64, &MetricSample) -> f64;
    let incidents: [(MonitoredMetric, u64, Change); 7] = [
        (MonitoredMetric::FirstToken, 12, |_, it| it.value * 3.0),
        (MonitoredMetric::FirstToken, 3, |_, it| it.value * 30.0),
        (MonitoredMetric::TokenRate, 12, |_, it| it.value / 2.0),
        (MonitoredMetric::Memory, 3 * HOUR, |ticks, it| it.value * (1.0 + ticks / 1440.0)),
        (MonitoredMetric::Restarts, 13, |ticks, _| (ticks % 6.0 == 0.0).into()),
        (MonitoredMetric::Errors, 7, |_, it| (it.total / 4.0).ceil()),
        (MonitoredMetric::Silence, 8, |_, _| 0.0),
    ];
    for (signal, ticks, change) in incidents {
        let during = DAY / 2..DAY / 2 + ticks;
        let alerts = simulate(1, 0..during.end + HOUR, |tick, reading| {
            if reading.signal == signal && during.contains(&tick) {
                reading.value = change((tick - during.start) as f64, reading);
            }
        });
        let states: Vec<_> = alerts.iter().map(|it| (it.signal, it.is_closed)).collect();
        assert_eq!(states, [(signal, false), (signal, true)]);
        assert!(during.contains(&(alerts[0].since_ms / INTERVAL_MS)), "{signal:?}");
    }
}

/// Ticks at which alerts open, if the time to first token is tenfold wherever `is_slow` is true.
fn alert_start_ticks(ticks: u64, is_slow: impl Fn(u64) -> bool) -> Vec<u64> {
    let mut hunter = Hunter::new(1, Vec::new());
    let seconds = |tick| if is_slow(tick) { 4.0 } else { 0.4 };
    let run_tick = |at| {
        hunter.tick(at, vec![MetricSample::new(MonitoredMetric::FirstToken, "edge", seconds(at))])
    };
    (0..ticks).flat_map(run_tick).filter(|it| !it.is_closed).map(|it| it.since_ms).collect()
}

#[test]
fn a_stall_of_two_ticks_raises_no_alert() {
    assert_eq!(alert_start_ticks(200, |tick| (100..102).contains(&tick)), [0; 0]);
    assert_eq!(alert_start_ticks(200, |tick| (100..103).contains(&tick)), [102]);
}

#[test]
fn errors_are_reported_once_they_outlast_a_deployment_and_its_open_breaker() {
    for (failing_ticks, expected_alerts) in [(6, 0), (7, 1)] {
        let mut hunter = Hunter::new(1, Vec::new());
        for tick in 0..200 {
            let failed = if (100..100 + failing_ticks).contains(&tick) { 5.0 } else { 0.0 };
            let errors = MetricSample {
                total: 5.0,
                ..MetricSample::new(MonitoredMetric::Errors, "", failed)
            };
            hunter.tick(tick, vec![errors]);
        }
        assert_eq!(
            (hunter.open_and_past_alerts().len(), hunter.last_incident_timeline().len()),
            (expected_alerts, 1)
        );
    }
}

#[test]
fn a_regular_burst_alerts_once_and_masks_no_sustained_or_later_anomaly() {
    let is_burst = |tick| tick < DAY && tick % HOUR >= HOUR - 4;
    assert_eq!(alert_start_ticks(DAY, is_burst), [HOUR - 2]);
    let lasting = alert_start_ticks(DAY, |tick| is_burst(tick) || tick >= DAY - 100);
    assert!(matches!(lasting[..], [_, at] if at < DAY - 90), "{lasting:?}");
    assert_eq!(alert_start_ticks(2 * DAY, |tick| is_burst(tick) || tick >= 2 * DAY - 3).len(), 2);
}

#[test]
fn the_learned_threshold_is_capped() {
    let is_slow = |tick| tick > DAY && tick % HOUR < 26;
    assert_eq!(alert_start_ticks(2 * DAY, is_slow).len(), 24);
}

#[test]
fn flapping_alerts_once_and_a_silence_lasts_until_it_expires() {
    let mut hunter = Hunter::new(1, Vec::new());
    let count_notifications = |hunter: &mut Hunter,
                               ticks: std::ops::Range<u64>,
                               period: u64|
     -> usize {
        let reading = |tick| {
            vec![MetricSample::new(MonitoredMetric::ActorDown, "edge", (tick % period < 10).into())]
        };
        ticks.map(|tick| hunter.tick(tick, reading(tick)).len()).sum()
    };
    assert_eq!(count_notifications(&mut hunter, 0..200, 40), 1);
    hunter.silence(1, AlertSilence { reason: "known".into(), until_ms: 1005 }).unwrap();
    let mut hunter = Hunter::new(1, hunter.open_and_past_alerts().to_vec());
    assert_eq!(
        (
            count_notifications(&mut hunter, 200..1005, 200),
            count_notifications(&mut hunter, 1005..1010, 200)
        ),
        (0, 1)
    );
}

#[test]
fn renamed_member_keeps_its_series_and_alert() {
    let mut hunter = Hunter::new(1, Vec::new());
    let sample = |tick| MetricSample {
        name: Some(format!("laptop-{tick}")),
        ..MetricSample::new(MonitoredMetric::TakesMore, "id", 20.0)
    };
    let alerts: Vec<_> = (0..100).flat_map(|tick| hunter.tick(tick, vec![sample(tick)])).collect();
    assert_eq!((alerts.len(), hunter.series_count(), &*alerts[0].subject), (1, 1, "id"));
    assert!(alerts[0].summary.starts_with("laptop-2 has models"), "{}", alerts[0].summary);
}

#[test]
fn invalid_and_excess_readings_are_dropped_and_mask_nothing() {
    let mut hunter = Hunter::new(1, Vec::new());
    let invalid = [f64::NAN, f64::INFINITY, -1.0]
        .map(|it| MetricSample::new(MonitoredMetric::Clock, "a", it));
    let many = (0..6000)
        .map(|it| MetricSample::new(MonitoredMetric::FeedbackBurst, it.to_string(), 100.0));
    let alerts = hunter.tick(
        0,
        many.chain(invalid)
            .chain([MetricSample::new(MonitoredMetric::DiskFull, "", 1.0)])
            .collect(),
    );
    assert_eq!(
        (hunter.dropped_sample_count(), hunter.series_count(), alerts.len()),
        (1003, 5001, 9)
    );
    assert!(alerts[0].signal == MonitoredMetric::DiskFull && alerts.iter().all(|it| it.group == 1));
}

#[test]
fn the_last_failure_is_reported_cause_first() {
    let mut hunter = Hunter::new(1, Vec::new());
    let sample = |signal| MetricSample::new(signal, "edge", 1.0);
    hunter.tick(0, vec![sample(MonitoredMetric::Mailbox)]);
    hunter.tick(100, vec![sample(MonitoredMetric::Errors), sample(MonitoredMetric::Restarts)]);
    hunter.tick(104, vec![sample(MonitoredMetric::Errors), sample(MonitoredMetric::Shed)]);
    let summaries: Vec<_> =
        hunter.last_incident_timeline().into_iter().map(|it| it.summary).collect();
    assert_eq!(
        summaries,
        [
            "edge failed once.",
            "The queue of edge rejected a request once.",
            "Clients received an error 2 times."
        ]
    );
}
