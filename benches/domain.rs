//! Compares domain operations with the library calls that bound their speed: called directly, through their actors
//! (singly and in batches), and on two cores. The variants of an operation are interleaved, so that background load
//! affects each equally; read the ratios.
//!
//! Without `--bench`, or with `--test`, one short round is run.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use bizra_config::Config;
use bizra_omega::node;
use cpu_time::ProcessTime;
use tokio::runtime::Runtime;

#[path = "domain/crypto.rs"]
mod crypto;
#[path = "domain/envelopes.rs"]
mod envelopes;
#[path = "domain/gates.rs"]
mod gates;
#[path = "domain/text.rs"]
mod text;

/// Items per batch message to an actor.
const BATCH_SIZE: usize = 64;

/// Number and length of the measurement rounds.
#[derive(Clone, Copy)]
struct BenchLength {
    rounds: usize,
    /// Measurement time per variant and round.
    sample_time: Duration,
}

/// Runs an operation at least the given number of times and returns the actual count.
type Run = Box<dyn FnMut(u64) -> u64>;

/// One variant of running an operation.
struct BenchVariant {
    name: &'static str,
    run: Run,
    iterations: u64,
    wall_s: Vec<f64>,
    cpu_s: Vec<f64>,
}

/// An operation and its variants; the first variant is the baseline for the others.
struct Operation {
    name: &'static str,
    variants: Vec<BenchVariant>,
}

/// Required throughput, in operations per second of CPU time.
struct Goal {
    operation: &'static str,
    variant: &'static str,
    min_rate: MinRate,
}

enum MinRate {
    PerSecond(f64),
    /// Fraction of another variant's rate.
    RelativeTo(&'static str, f64),
}

const DIRECT: &str = "domain";
const BATCHED: &str = "actor, batches of 64";

const GOALS: [Goal; 16] = [
    Goal {
        operation: crypto::SIGN,
        variant: DIRECT,
        min_rate: MinRate::RelativeTo(crypto::SIGN_BASELINE, 0.95),
    },
    Goal { operation: crypto::SIGN, variant: DIRECT, min_rate: MinRate::PerSecond(46e3) },
    Goal { operation: crypto::VERIFY, variant: DIRECT, min_rate: MinRate::PerSecond(42e3) },
    Goal {
        operation: crypto::VERIFY,
        variant: DIRECT,
        min_rate: MinRate::RelativeTo(crypto::VERIFY_BASELINE, 0.95),
    },
    Goal { operation: crypto::VERIFY, variant: BATCHED, min_rate: MinRate::PerSecond(0.9 * 42e3) },
    Goal {
        operation: crypto::VERIFY,
        variant: BATCHED,
        min_rate: MinRate::RelativeTo(DIRECT, 0.9),
    },
    Goal { operation: crypto::DIGEST, variant: DIRECT, min_rate: MinRate::PerSecond(9e6) },
    Goal {
        operation: crypto::DIGEST,
        variant: DIRECT,
        min_rate: MinRate::RelativeTo(crypto::DIGEST_BASELINE, 0.95),
    },
    Goal { operation: envelopes::CREATE, variant: DIRECT, min_rate: MinRate::PerSecond(47e3) },
    Goal {
        operation: envelopes::CREATE_AND_VERIFY,
        variant: DIRECT,
        min_rate: MinRate::PerSecond(28e3),
    },
    Goal {
        operation: envelopes::CREATE_AND_VERIFY,
        variant: DIRECT,
        min_rate: MinRate::PerSecond(15.7e3),
    },
    Goal {
        operation: text::PARSE,
        variant: DIRECT,
        min_rate: MinRate::RelativeTo(text::PARSE_BASELINE, 0.95),
    },
    Goal {
        operation: text::CANONICAL,
        variant: DIRECT,
        min_rate: MinRate::RelativeTo(text::CANONICAL_BASELINE, 0.95),
    },
    Goal { operation: gates::CHAIN, variant: DIRECT, min_rate: MinRate::PerSecond(10e6) },
    Goal { operation: gates::CHAIN, variant: DIRECT, min_rate: MinRate::PerSecond(2.8e6) },
    Goal { operation: gates::CHAIN, variant: BATCHED, min_rate: MinRate::RelativeTo(DIRECT, 0.9) },
];

impl BenchVariant {
    fn new(name: &'static str, run: impl FnMut(u64) -> u64 + 'static) -> Self {
        let run = Box::new(run);
        Self { name, run, iterations: 1, wall_s: Vec::new(), cpu_s: Vec::new() }
    }

    /// Calls `operation` repeatedly on this thread.
    fn direct<T>(name: &'static str, mut operation: impl FnMut() -> T + 'static) -> Self {
        Self::new(name, move |iterations| {
            for _ in 0..iterations {
                std::hint::black_box(operation());
            }
            iterations
        })
    }

    /// Calls `operation` on two threads; the rate is that of both together.
    fn two_threads<T>(
        name: &'static str,
        operation: impl Fn() -> T + Clone + Send + 'static,
    ) -> Self {
        Self::new(name, move |iterations| {
            let per_worker = iterations.div_ceil(2);
            let threads = [(), ()].map(|()| {
                let operation = operation.clone();
                std::thread::spawn(move || {
                    for _ in 0..per_worker {
                        std::hint::black_box(operation());
                    }
                })
            });
            threads.into_iter().for_each(|thread| thread.join().expect("no operation panics"));
            2 * per_worker
        })
    }

    /// Awaits `call`, which performs `items` operations, repeatedly in each of `callers` tasks.
    fn concurrent<F>(
        name: &'static str,
        runtime: &'static Runtime,
        (callers, items): (u64, u64),
        call: impl Fn() -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = ()> + Send,
    {
        Self::new(name, move |iterations| {
            let per_worker = iterations.div_ceil(callers * items);
            let tasks: Vec<_> = (0..callers)
                .map(|_| {
                    let call = call.clone();
                    runtime.spawn(async move {
                        for _ in 0..per_worker {
                            call().await;
                        }
                    })
                })
                .collect();
            for task in tasks {
                runtime.block_on(task).expect("no call fails");
            }
            per_worker * callers * items
        })
    }

    /// Calibrates how many iterations fit into `sample_time`. Uses CPU time, which background load does not affect.
    fn calibrate(&mut self, sample_time: Duration) {
        loop {
            let started_at = ProcessTime::now();
            let done = (self.run)(self.iterations);
            let elapsed = started_at.elapsed();
            if elapsed * 4 >= sample_time {
                let estimate = done as f64 * sample_time.as_secs_f64() / elapsed.as_secs_f64();
                self.iterations = (estimate as u64).max(1);
                return;
            }
            self.iterations *= 2;
        }
    }

    fn measure(&mut self) {
        // CPU time of the whole process: while one thread works, the others sleep.
        let (started_at, cpu_started_at) = (Instant::now(), ProcessTime::now());
        let done = (self.run)(self.iterations) as f64;
        self.cpu_s.push(cpu_started_at.elapsed().as_secs_f64() / done);
        self.wall_s.push(started_at.elapsed().as_secs_f64() / done);
    }
}

fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}

fn format_rate(per_second: f64) -> String {
    if per_second >= 1e6 {
        format!("{:.2} M/s", per_second / 1e6)
    } else {
        format!("{:.1} K/s", per_second / 1e3)
    }
}

fn report(out: &mut impl Write, operations: &[Operation]) -> io::Result<()> {
    let title = "CPU time";
    writeln!(out, "{:<66} {:>11} {title:>13} {:>6}", "operation, variant", "wall clock", "ratio")?;
    for Operation { name, variants } in operations {
        let baseline = variants.first().map_or(f64::NAN, |variant| median(&variant.cpu_s));
        for variant in variants {
            let (wall, cpu) = (1.0 / median(&variant.wall_s), 1.0 / median(&variant.cpu_s));
            let (wall, per_cpu, ratio) = (format_rate(wall), format_rate(cpu), baseline * cpu);
            let name = format!("{name}: {}", variant.name);
            writeln!(out, "{name:<66} {wall:>11} {per_cpu:>13} {ratio:>6.2}")?;
        }
    }
    writeln!(out, "\ngoals, by processor time")?;
    for Goal { operation, variant, min_rate } in &GOALS {
        let variants =
            operations.iter().find(|other| other.name == *operation).map(|found| &found.variants);
        let per_cpu = |name: &str| {
            let found =
                variants.and_then(|variants| variants.iter().find(|variant| variant.name == name));
            found.map_or(f64::NAN, |variant| 1.0 / median(&variant.cpu_s))
        };
        let actual_rate = per_cpu(variant);
        let (measured, goal, is_met) = match min_rate {
            MinRate::PerSecond(goal) => {
                (format_rate(actual_rate), format_rate(*goal), actual_rate >= *goal)
            }
            MinRate::RelativeTo(baseline, goal) => {
                let ratio = actual_rate / per_cpu(baseline);
                (format!("{ratio:.2}"), format!("{goal:.2} of {baseline}"), ratio >= *goal)
            }
        };
        let verdict = if is_met { "met" } else { "MISSED" };
        let name = format!("{operation}: {variant}");
        writeln!(out, "{name:<56} {measured:>10}, at least {goal:<40} {verdict}")?;
    }
    Ok(())
}

fn config(data_dir: &std::path::Path) -> Config {
    let mut config = Config::default();
    config.node.data_dir = data_dir.to_owned();
    config.http.port = 0;
    // Nothing listens on this port, so a local Ollama is never used.
    config.inference.ollama.url = "http://127.0.0.1:9".to_owned();
    config
}

fn main() -> io::Result<()> {
    let has_flag = |flag: &str| std::env::args().any(|argument| argument == flag);
    let is_short = has_flag("--test") || !has_flag("--bench");
    let length = if is_short {
        BenchLength { rounds: 1, sample_time: Duration::from_micros(100) }
    } else {
        BenchLength { rounds: 31, sample_time: Duration::from_millis(20) }
    };
    let dir = tempfile::tempdir()?;
    // Leaked, so that the variants can borrow it for `'static`.
    let runtime: &'static Runtime = Box::leak(Box::new(Runtime::new()?));
    let node = runtime.block_on(node::start(config(dir.path()))).map_err(io::Error::other)?;
    let handles = node.handles();
    let mut operations = crypto::operations(runtime, &handles.identity);
    operations.extend(envelopes::operations(runtime, &handles.envelope));
    operations.extend(text::operations());
    operations.push(gates::operation(runtime, &handles.gate_chain));
    for variant in operations.iter_mut().flat_map(|operation| &mut operation.variants) {
        variant.calibrate(length.sample_time);
    }
    for _ in 0..length.rounds {
        operations
            .iter_mut()
            .flat_map(|operation| &mut operation.variants)
            .for_each(BenchVariant::measure);
    }
    runtime.block_on(node.shutdown());
    report(&mut io::stdout(), &operations)
}
