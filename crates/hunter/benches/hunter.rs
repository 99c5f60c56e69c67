//! What 10,000 series cost. With `NAB` set to a checkout of the Numenta Anomaly Benchmark (MIT), also how the rule
//! for the time to the first token does on its labelled server metrics, beside a fixed threshold.

#![expect(clippy::print_stdout, reason = "it prints what it measured")]

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::time::Instant;

use bizra_hunter::{Detector, Hunter, Reading, Signal};

fn resident_mib() -> f64 {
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

fn cost() {
    let (mut hunter, before, began) =
        (Hunter::new(10_000, Vec::new()), resident_mib(), Instant::now());
    // While a series is young, each look renews its baseline.
    for look in 0..256_u32 {
        let reading = |at: u32| {
            Reading::new(
                [Signal::Flood, Signal::Queue][at as usize % 2],
                format!("key:user-{at}"),
                f64::from((at + look * 7) % 23),
            )
        };
        hunter.look(u64::from(look) * 10_000, (0..10_000).map(reading).collect());
    }
    let (ms, mib) = (began.elapsed().as_secs_f64() * 1000.0 / 256.0, resident_mib() - before);
    println!(
        "{} series: {ms:.1} ms a look, {:.2} % of a core, {mib:.1} MiB",
        hunter.series(),
        ms / 100.0
    );
}

fn labelled(root: &str) {
    let windows = read_to_string(format!("{root}/labels/combined_windows.json")).unwrap();
    let windows: BTreeMap<String, Vec<[String; 2]>> = serde_json::from_str(&windows).unwrap();
    // Windows found and false alarms of each.
    let (mut all, mut counts) = (0, [(0, 0); 3]);
    for (file, windows) in windows.iter().filter(|(file, _)| file.starts_with("realAWSCloudwatch"))
    {
        let text = read_to_string(format!("{root}/data/{file}")).unwrap();
        let rows = text.lines().skip(1).filter_map(|line| line.split_once(','));
        let (times, values): (Vec<_>, Vec<f64>) =
            rows.map(|(at, value)| (at, value.parse::<f64>().unwrap())).unzip();
        // The benchmark lets detectors learn from the first 15 %.
        let learned = &values[..values.len() * 15 / 100];
        let mean = learned.iter().sum::<f64>() / learned.len() as f64;
        let limit = mean
            + 3.0
                * (learned.iter().map(|it| (it - mean).powi(2)).sum::<f64>()
                    / learned.len() as f64)
                    .sqrt();
        let above = |looks: usize| {
            (0..values.len())
                .map(|at| values[at.saturating_sub(looks - 1)..=at].iter().all(|it| *it > limit))
                .collect()
        };
        let mut detector = Detector::default();
        let own = values.iter().map(|value| {
            detector.observe(Signal::FirstToken.rule(), *value, 1.0);
            detector.is_alarmed()
        });
        all += windows.len();
        for (alarms, (found, wrong)) in
            [own.collect::<Vec<_>>(), above(1), above(2)].iter().zip(&mut counts)
        {
            // All with the same cool-down.
            let begins = |at: &usize| alarms[*at] && !alarms[at - 60..*at].contains(&true);
            let begun: Vec<_> =
                (learned.len()..values.len()).filter(begins).map(|at| times[at]).collect();
            let holds =
                |[from, to]: &[String; 2], at: &str| (&from[..19]..=&to[..19]).contains(&at);
            *found +=
                windows.iter().filter(|window| begun.iter().any(|at| holds(window, at))).count();
            *wrong +=
                begun.iter().filter(|at| !windows.iter().any(|window| holds(window, at))).count();
        }
    }
    for (name, (found, wrong)) in
        ["the hunter", "above 3 sigma", "above 3 sigma twice"].iter().zip(counts)
    {
        println!("{name}: {found} of {all} anomalies, {wrong} false alarms");
    }
}

fn main() {
    cost();
    if let Ok(root) = std::env::var("NAB") {
        labelled(&root);
    }
}
