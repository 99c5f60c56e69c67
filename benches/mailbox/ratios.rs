//! Measures the target ratios in a way that is reliable on a shared machine: the variants are interleaved, a few
//! milliseconds each, for many rounds, and each result is the median of the per-round ratios.

use std::io::{self, Write};
use std::time::Duration;

use bizra_omega::messages::addr::Addr;
use bizra_omega::supervisor::RootSupervisor;
use tokio::runtime::Runtime;

use super::{
    BATCH_SIZE, CALLERS, PlainRactorWorker, Work, WorkMsg, Worker, call_deadline, start_supervised,
    timed,
};

const ROUNDS: usize = 41;

/// One variant of dispatching work, with a call count that takes a few milliseconds.
struct CallVariant<'w> {
    name: &'static str,
    calls: u64,
    /// Makes the given number of calls and returns the elapsed time.
    run: Box<dyn Fn(u64) -> Duration + 'w>,
    samples_ns: Vec<f64>,
}

impl<'w> CallVariant<'w> {
    fn new(name: &'static str, calls: u64, run: impl Fn(u64) -> Duration + 'w) -> Self {
        Self { name, calls, run: Box::new(run), samples_ns: Vec::new() }
    }
}

fn median(samples: impl IntoIterator<Item = f64>) -> f64 {
    let mut sorted: Vec<_> = samples.into_iter().collect();
    sorted.sort_unstable_by(f64::total_cmp);
    sorted.get(sorted.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Measures the variants interleaved and prints each relative to the first.
fn compare(out: &mut impl Write, title: &str, variants: &mut [CallVariant<'_>]) -> io::Result<()> {
    for variant in &*variants {
        (variant.run)(variant.calls);
    }
    for round in 0..ROUNDS {
        // Rotate which variant starts the round, because the order may affect the result.
        for offset in 0..variants.len() {
            let index = (round + offset) % variants.len();
            let variant = &mut variants[index];
            let time = (variant.run)(variant.calls);
            variant.samples_ns.push(time.as_secs_f64() * 1e9 / variant.calls as f64);
        }
    }
    writeln!(out, "\n{title}; medians of {ROUNDS} interleaved rounds")?;
    let base = variants[0].samples_ns.clone();
    for variant in variants {
        let time = median(variant.samples_ns.iter().copied());
        let ratio = median(variant.samples_ns.iter().zip(&base).map(|(ns, base)| ns / base));
        writeln!(out, "{:<34} {time:>9.0} ns {ratio:>6.3} {:>6.3}", variant.name, 1.0 / ratio)?;
    }
    Ok(())
}

fn spawn_plain_actor(
    runtime: &Runtime,
    work: Work,
) -> ractor::ActorRef<(u64, ractor::RpcReplyPort<u64>)> {
    let spawned = ractor::Actor::spawn(None, PlainRactorWorker(Worker::new(work)), ());
    runtime.block_on(spawned).expect("a plain actor starts").0
}

fn time_ractor_calls(
    runtime: &Runtime,
    actor: &ractor::ActorRef<(u64, ractor::RpcReplyPort<u64>)>,
    calls: u64,
    callers: u64,
) -> Duration {
    let actor = actor.clone();
    let call = move |input| {
        let actor = actor.clone();
        async move {
            let timeout = Some(Duration::from_secs(30));
            match actor.call(|reply| (input, reply), timeout).await {
                Ok(ractor::rpc::CallResult::Success(output)) => output,
                _ => 0,
            }
        }
    };
    runtime.block_on(runtime.spawn(timed(calls, callers, call))).expect("callers do not panic")
}

fn time_addr_calls(
    runtime: &Runtime,
    addr: &Addr<WorkMsg>,
    calls: u64,
    callers: u64,
    is_spawned: bool,
) -> Duration {
    let addr = addr.clone();
    let call = move |input| {
        let addr = addr.clone();
        async move {
            let make_message = |reply| match is_spawned {
                true => WorkMsg::Spawned { input, reply },
                false => WorkMsg::One { input, reply },
            };
            addr.call(call_deadline(), make_message).await.unwrap_or_default()
        }
    };
    runtime.block_on(runtime.spawn(timed(calls, callers, call))).expect("callers do not panic")
}

fn time_batched_calls(runtime: &Runtime, addr: &Addr<WorkMsg>, items: u64) -> Duration {
    let addr = addr.clone();
    let call = move |input: u64| {
        let addr = addr.clone();
        async move {
            let inputs: Vec<_> = (input..input + BATCH_SIZE).collect();
            let make_message = |reply| WorkMsg::Many { inputs: inputs.clone(), reply };
            addr.call(call_deadline(), make_message).await.unwrap_or_default()
        }
    };
    runtime
        .block_on(runtime.spawn(timed(items / BATCH_SIZE, 1, call)))
        .expect("callers do not panic")
}

/// Runs the same work as plain function calls, in tasks that yield after each call.
fn time_direct_calls(runtime: &Runtime, work: Work, calls: u64, callers: u64) -> Duration {
    let worker = Worker::new(work);
    let should_yield = callers > 1;
    let call = move |input| {
        let worker = worker.clone();
        async move {
            let output = worker.process(input);
            if should_yield {
                tokio::task::yield_now().await;
            }
            output
        }
    };
    runtime.block_on(runtime.spawn(timed(calls, callers, call))).expect("callers do not panic")
}

/// Prints every ratio that has a target.
pub(super) fn print_ratios(out: &mut impl Write) -> io::Result<()> {
    let runtime = Runtime::new()?;
    let start =
        |work| -> (RootSupervisor, Addr<WorkMsg>) { runtime.block_on(start_supervised(work)) };

    let (_idle_root, idle) = start(Work::Idle);
    let idle_plain = spawn_plain_actor(&runtime, Work::Idle);
    for (title, callers, calls) in
        [("idle, 64 callers", CALLERS, 12_800), ("idle, one caller", 1, 5_000)]
    {
        let title = format!("{title}: time per call, ratio of times, of rates (goal: 1.20, 0.83)");
        let mut variants = [
            CallVariant::new("ractor call with a timeout", calls, |calls| {
                time_ractor_calls(&runtime, &idle_plain, calls, callers)
            }),
            CallVariant::new("Addr::call", calls, |calls| {
                time_addr_calls(&runtime, &idle, calls, callers, false)
            }),
        ];
        compare(out, &title, &mut variants)?;
    }

    let (_gate_root, gate) = start(Work::Gate);
    let mut variants = [
        CallVariant::new("direct, one task", 64 * 200, |calls| {
            time_direct_calls(&runtime, Work::Gate, calls, 1)
        }),
        CallVariant::new("Addr::call, batches of 64", 64 * 200, |calls| {
            time_batched_calls(&runtime, &gate, calls)
        }),
    ];
    compare(out, "gate checks, per item (goal: rate 0.90)", &mut variants)?;

    let (_sign_root, sign) = start(Work::Sign);
    let mut variants = [
        CallVariant::new("direct, 64 tasks on all cores", 1_280, |calls| {
            time_direct_calls(&runtime, Work::Sign, calls, CALLERS)
        }),
        CallVariant::new("Addr::call spawned, 64 callers", 1_280, |calls| {
            time_addr_calls(&runtime, &sign, calls, CALLERS, true)
        }),
    ];
    compare(out, "signatures (goal: rate 0.90)", &mut variants)?;
    writeln!(out)
}
