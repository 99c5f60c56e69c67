//! Tests with days of synthetic readings. `tools/hunter/incidents.py` does the same with real nodes.

use std::f64::consts::TAU;

use bizra_hunter::{AlertSilence, AnomalyAlert, Hunter, MetricSample, MonitoredMetric};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const EVERY_MS: u64 = 10_000;
const HOUR: u64 = 360;
const DAY: u64 = 24 * HOUR;

/// A small team's node: busy at noon and nearly idle at night, slower under load, with outliers, a deployment every
/// eight hours and a new user every six.
fn ordinary(look: u64, random: &mut StdRng) -> Vec<MetricSample> {
    let load = 0.52 - 0.48 * (TAU * look as f64 / DAY as f64).cos();
    let mut of = |count: f64, chance: f64| {
        (0..count as u32).filter(|_| random.random_bool(chance)).count() as f64
    };
    let users: Vec<f64> = (0..2 + look / (6 * HOUR)).map(|_| of(20.0, 0.2 * load)).collect();
    let (total, is_deployed) = (users.iter().sum(), look % (8 * HOUR) == HOUR);
    let failed = if is_deployed { total } else { of(total, 0.005) };
    let share = |signal, subject: &str, value, total| MetricSample {
        total,
        ..MetricSample::new(signal, subject, value)
    };
    let mut readings = vec![
        share(MonitoredMetric::Errors, "", failed, total),
        share(MonitoredMetric::BackendFailures, "edge", failed, total),
        share(MonitoredMetric::Refusals, "", of(total, 0.02), total),
        MetricSample::new(MonitoredMetric::Restarts, "edge", is_deployed.into()),
        MetricSample::new(MonitoredMetric::Queue, "edge", of(total, 0.1)),
        MetricSample::new(MonitoredMetric::Silence, "", total),
    ];
    for (user, asked) in users.into_iter().enumerate().filter(|(_, asked)| *asked > 0.0) {
        readings.push(MetricSample::new(MonitoredMetric::Flood, user.to_string(), asked));
        readings.push(share(MonitoredMetric::Abandoned, &user.to_string(), of(asked, 0.05), asked));
    }
    let mut noise = |width: f64| {
        let outlier = if random.random_bool(0.01) { 6.0 } else { 1.0 };
        (outlier * width * (0..3).map(|_| random.random_range(-1.0..1.0)).sum::<f64>()).exp()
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
fn news(
    seed: u64,
    looks: std::ops::Range<u64>,
    incident: impl Fn(u64, &mut MetricSample),
) -> Vec<AnomalyAlert> {
    let (mut hunter, mut random) = (Hunter::new(EVERY_MS, Vec::new()), StdRng::seed_from_u64(seed));
    let look = |look| {
        let mut readings = ordinary(look, &mut random);
        readings.iter_mut().for_each(|reading| incident(look, reading));
        hunter.tick(look * EVERY_MS, readings)
    };
    looks.flat_map(look).collect()
}

#[test]
fn an_ordinary_day_has_one_false_finding_at_most_whenever_it_begins() {
    for seed in (0..24).step_by(3) {
        let news = news(seed, seed * HOUR..seed * HOUR + DAY, |_, _| {});
        let found: Vec<_> = news.iter().filter(|it| !it.is_closed).map(|it| &it.summary).collect();
        assert!(found.len() <= 1, "seed {seed}: {found:#?}");
    }
}

#[test]
fn shifts_spikes_drifts_bursts_and_silence_are_found_once_and_resolve() {
    type Change = fn(f64, &MetricSample) -> f64;
    let incidents: [(MonitoredMetric, u64, Change); 7] = [
        (MonitoredMetric::FirstToken, 12, |_, it| it.value * 3.0),
        (MonitoredMetric::FirstToken, 3, |_, it| it.value * 30.0),
        (MonitoredMetric::TokenRate, 12, |_, it| it.value / 2.0),
        (MonitoredMetric::Memory, 3 * HOUR, |looks, it| it.value * (1.0 + looks / 1440.0)),
        (MonitoredMetric::Restarts, 13, |looks, _| (looks % 6.0 == 0.0).into()),
        (MonitoredMetric::Errors, 7, |_, it| (it.total / 4.0).ceil()),
        (MonitoredMetric::Silence, 8, |_, _| 0.0),
    ];
    for (signal, looks, change) in incidents {
        let during = DAY / 2..DAY / 2 + looks;
        let news = news(1, 0..during.end + HOUR, |look, reading| {
            if reading.signal == signal && during.contains(&look) {
                reading.value = change((look - during.start) as f64, reading);
            }
        });
        let told: Vec<_> = news.iter().map(|it| (it.signal, it.is_closed)).collect();
        assert_eq!(told, [(signal, false), (signal, true)]);
        assert!(during.contains(&(news[0].since_ms / EVERY_MS)), "{signal:?}");
    }
}

/// Ticks at which alerts open, if the time to first token is tenfold wherever `is_slow` is true.
fn begun(looks: u64, is_slow: impl Fn(u64) -> bool) -> Vec<u64> {
    let mut hunter = Hunter::new(1, Vec::new());
    let seconds = |look| if is_slow(look) { 4.0 } else { 0.4 };
    let look = |at| {
        hunter.tick(at, vec![MetricSample::new(MonitoredMetric::FirstToken, "edge", seconds(at))])
    };
    (0..looks).flat_map(look).filter(|it| !it.is_closed).map(|it| it.since_ms).collect()
}

#[test]
fn a_stall_of_two_ticks_raises_no_alert() {
    assert_eq!(begun(200, |look| (100..102).contains(&look)), [0; 0]);
    assert_eq!(begun(200, |look| (100..103).contains(&look)), [102]);
}

#[test]
fn errors_are_reported_once_they_outlast_a_deployment_and_its_open_breaker() {
    for (failing, told) in [(6, 0), (7, 1)] {
        let mut hunter = Hunter::new(1, Vec::new());
        for look in 0..200 {
            let failed = if (100..100 + failing).contains(&look) { 5.0 } else { 0.0 };
            let errors = MetricSample {
                total: 5.0,
                ..MetricSample::new(MonitoredMetric::Errors, "", failed)
            };
            hunter.tick(look, vec![errors]);
        }
        assert_eq!(
            (hunter.open_and_past_alerts().len(), hunter.last_incident_timeline().len()),
            (told, 1)
        );
    }
}

#[test]
fn a_regular_burst_alerts_once_and_masks_no_sustained_or_later_anomaly() {
    let is_burst = |look| look < DAY && look % HOUR >= HOUR - 4;
    assert_eq!(begun(DAY, is_burst), [HOUR - 2]);
    let lasting = begun(DAY, |look| is_burst(look) || look >= DAY - 100);
    assert!(matches!(lasting[..], [_, at] if at < DAY - 90), "{lasting:?}");
    assert_eq!(begun(2 * DAY, |look| is_burst(look) || look >= 2 * DAY - 3).len(), 2);
}

#[test]
fn the_learned_threshold_is_capped() {
    let is_slow = |look| look > DAY && look % HOUR < 26;
    assert_eq!(begun(2 * DAY, is_slow).len(), 24);
}

#[test]
fn flapping_alerts_once_and_a_silence_lasts_until_it_expires() {
    let mut hunter = Hunter::new(1, Vec::new());
    let told = |hunter: &mut Hunter, looks: std::ops::Range<u64>, period: u64| -> usize {
        let reading = |look| {
            vec![MetricSample::new(MonitoredMetric::ActorDown, "edge", (look % period < 10).into())]
        };
        looks.map(|look| hunter.tick(look, reading(look)).len()).sum()
    };
    assert_eq!(told(&mut hunter, 0..200, 40), 1);
    hunter.silence(1, AlertSilence { reason: "known".into(), until_ms: 1005 }).unwrap();
    let mut hunter = Hunter::new(1, hunter.open_and_past_alerts().to_vec());
    assert_eq!((told(&mut hunter, 200..1005, 200), told(&mut hunter, 1005..1010, 200)), (0, 1));
}

#[test]
fn a_member_that_renames_itself_keeps_its_series_and_its_finding() {
    let mut hunter = Hunter::new(1, Vec::new());
    let takes = |look| MetricSample {
        name: Some(format!("laptop-{look}")),
        ..MetricSample::new(MonitoredMetric::TakesMore, "id", 20.0)
    };
    let news: Vec<_> = (0..100).flat_map(|look| hunter.tick(look, vec![takes(look)])).collect();
    assert_eq!((news.len(), hunter.series_count(), &*news[0].subject), (1, 1, "id"));
    assert!(news[0].summary.starts_with("laptop-2 has models"), "{}", news[0].summary);
}

#[test]
fn invalid_and_excess_readings_are_dropped_and_mask_nothing() {
    let mut hunter = Hunter::new(1, Vec::new());
    let nonsense = [f64::NAN, f64::INFINITY, -1.0]
        .map(|it| MetricSample::new(MonitoredMetric::Clock, "a", it));
    let many = (0..6000)
        .map(|it| MetricSample::new(MonitoredMetric::FeedbackBurst, it.to_string(), 100.0));
    let news = hunter.tick(
        0,
        many.chain(nonsense)
            .chain([MetricSample::new(MonitoredMetric::DiskFull, "", 1.0)])
            .collect(),
    );
    assert_eq!((hunter.dropped_sample_count(), hunter.series_count(), news.len()), (1003, 5001, 9));
    assert!(news[0].signal == MonitoredMetric::DiskFull && news.iter().all(|it| it.group == 1));
}

#[test]
fn the_last_failure_is_reported_cause_first() {
    let mut hunter = Hunter::new(1, Vec::new());
    let one = |signal| MetricSample::new(signal, "edge", 1.0);
    hunter.tick(0, vec![one(MonitoredMetric::Mailbox)]);
    hunter.tick(100, vec![one(MonitoredMetric::Errors), one(MonitoredMetric::Restarts)]);
    hunter.tick(104, vec![one(MonitoredMetric::Errors), one(MonitoredMetric::Shed)]);
    let chain: Vec<_> = hunter.last_incident_timeline().into_iter().map(|it| it.summary).collect();
    assert_eq!(
        chain,
        [
            "edge failed once.",
            "The queue of edge rejected a request once.",
            "Clients received an error 2 times."
        ]
    );
}
