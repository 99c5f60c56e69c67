//! Compares the cost per message of direct calls, Tokio channels, ractor and `Addr` in one run. Read the ratios;
//! absolute times depend on the machine.

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bizra_domain::restart::{
    Backoff, ChildRestartPolicy, RestartIntensity, SupervisorRestartPolicy,
};
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::messages::addr::{ActorMessage, Addr, Deadline, Reply};
use bizra_omega::messages::event::EventBus;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::metrics::Metrics;
use bizra_omega::supervisor::{ChildSpec, LivenessSettings, RootSupervisor, SupervisorSettings};
use criterion::{BenchmarkGroup, Criterion, Throughput, criterion_group};
use ed25519_dalek::{Signer, SigningKey};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, oneshot};

#[path = "mailbox/ratios.rs"]
mod ratios;

const CALLERS: u64 = 64;
const BATCH_SIZE: u64 = 64;

/// Workload per message.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Work {
    /// No work.
    Idle,
    /// Work that takes as long as a gate check.
    Gate,
    /// One Ed25519 signature.
    Sign,
}

#[derive(Clone, Debug)]
struct Worker {
    work: Work,
    key: Arc<SigningKey>,
}

impl Worker {
    fn new(work: Work) -> Self {
        Self { work, key: Arc::new(SigningKey::from_bytes(&[7; 32])) }
    }

    fn process(&self, input: u64) -> u64 {
        match self.work {
            Work::Idle => input,
            Work::Gate => (0..300).fold(black_box(input) | 1, |x, _| {
                let x = x ^ (x << 13);
                let x = x ^ (x >> 7);
                x ^ (x << 17)
            }),
            Work::Sign => {
                let signature = self.key.sign(&input.to_le_bytes());
                u64::from(signature.to_bytes()[0])
            }
        }
    }
}

#[derive(Debug)]
enum WorkMsg {
    One {
        input: u64,
        reply: Reply<u64>,
    },
    Many {
        inputs: Vec<u64>,
        reply: Reply<u64>,
    },
    /// Like `One`, but runs on any free core.
    Spawned {
        input: u64,
        reply: Reply<u64>,
    },
}

impl ActorMessage for WorkMsg {
    fn kind(&self) -> &'static str {
        match self {
            Self::One { .. } => "one",
            Self::Many { .. } => "many",
            Self::Spawned { .. } => "spread",
        }
    }

    fn is_idempotent(&self) -> bool {
        true
    }

    fn is_abandoned(&self) -> bool {
        match self {
            Self::One { reply, .. } | Self::Many { reply, .. } | Self::Spawned { reply, .. } => {
                reply.is_closed()
            }
        }
    }
}

impl Actor for Worker {
    type Msg = WorkMsg;
    type State = ();
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: WorkMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        match message {
            WorkMsg::One { input, reply } => reply.send(self.process(input)),
            WorkMsg::Many { inputs, reply } => {
                reply.send(inputs.into_iter().fold(0, |sum, input| sum ^ self.process(input)));
            }
            WorkMsg::Spawned { input, reply } => {
                let worker = self.clone();
                context.spawn(async move { reply.send(worker.process(input)) });
            }
        }
        Ok(())
    }
}

/// The same worker as a plain ractor actor.
#[derive(Debug)]
struct PlainRactorWorker(Worker);

impl ractor::Actor for PlainRactorWorker {
    type Msg = (u64, ractor::RpcReplyPort<u64>);
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        _: ractor::ActorRef<Self::Msg>,
        (): (),
    ) -> Result<(), ractor::ActorProcessingErr> {
        Ok(())
    }

    async fn handle(
        &self,
        _: ractor::ActorRef<Self::Msg>,
        (input, reply): Self::Msg,
        (): &mut (),
    ) -> Result<(), ractor::ActorProcessingErr> {
        let _ = reply.send(self.0.process(input));
        Ok(())
    }
}

fn settings() -> SupervisorSettings {
    let metrics = Metrics::new();
    SupervisorSettings {
        restart_policy: SupervisorRestartPolicy {
            intensity: RestartIntensity { restarts_max: u32::MAX, window: Duration::from_secs(1) },
            backoff: Backoff {
                initial_delay: Duration::ZERO,
                delay_max: Duration::ZERO,
                stable_uptime: Duration::ZERO,
            },
            retry_interval: Duration::from_secs(1),
        },
        liveness: LivenessSettings {
            heartbeat_interval: Duration::from_secs(1),
            heartbeat_timeout: Duration::from_secs(2),
            start_timeout: Duration::from_secs(1),
        },
        events: EventBus::new(metrics.dropped_events_counter()),
        metrics,
    }
}

async fn start_supervised(work: Work) -> (RootSupervisor, Addr<WorkMsg>) {
    let settings = settings();
    let restart_policy =
        ChildRestartPolicy { is_critical: false, intensity: settings.restart_policy.intensity };
    let make_actor = move || Worker::new(work);
    let (spec, addr) = ChildSpec::for_actor(
        "worker",
        restart_policy,
        Duration::from_secs(1),
        4096,
        &settings.metrics,
        make_actor,
    );
    let root =
        RootSupervisor::start(RootSupervisor::create_addr(&settings.metrics), settings, vec![spec]);
    (root.await.expect("a worker starts"), addr)
}

fn call_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(30))
}

/// Runs `calls` calls split across `callers` tasks and returns the elapsed time.
async fn timed<F, C>(calls: u64, callers: u64, call: C) -> Duration
where
    C: Fn(u64) -> F + Clone + Send + 'static,
    F: Future<Output = u64> + Send,
{
    let started_at = Instant::now();
    let calls_per_caller = calls.div_ceil(callers);
    let tasks: Vec<_> = (0..callers)
        .map(|caller| {
            let call = call.clone();
            tokio::spawn(async move {
                for number in 0..calls_per_caller {
                    black_box(call(caller ^ number).await);
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.expect("callers do not panic");
    }
    started_at.elapsed()
}

type Group<'a> = BenchmarkGroup<'a, criterion::measurement::WallTime>;

fn direct(group: &mut Group<'_>, work: Work) {
    let worker = Worker::new(work);
    group.bench_function("direct", |b| b.iter(|| worker.process(black_box(1))));
}

fn direct_on_all_cores(group: &mut Group<'_>, runtime: &Runtime, work: Work) {
    let worker = Worker::new(work);
    group.bench_function("direct, 64 tasks", |b| {
        b.to_async(runtime).iter_custom(|calls| {
            let worker = worker.clone();
            timed(calls, CALLERS, move |input| {
                let worker = worker.clone();
                async move {
                    let output = worker.process(input);
                    tokio::task::yield_now().await;
                    output
                }
            })
        });
    });
}

fn channels(group: &mut Group<'_>, runtime: &Runtime, work: Work) {
    let (sender, mut receiver) = mpsc::channel::<(u64, oneshot::Sender<u64>)>(4096);
    let worker = Worker::new(work);
    runtime.spawn(async move {
        while let Some((input, reply)) = receiver.recv().await {
            let _ = reply.send(worker.process(input));
        }
    });
    group.bench_function("tokio mpsc + oneshot, 64 callers", |b| {
        b.to_async(runtime).iter_custom(|calls| {
            let sender = sender.clone();
            timed(calls, CALLERS, move |input| {
                let sender = sender.clone();
                async move {
                    let (reply, answer) = oneshot::channel();
                    let _ = sender.send((input, reply)).await;
                    answer.await.unwrap_or_default()
                }
            })
        });
    });
}

fn plain_ractor(group: &mut Group<'_>, runtime: &Runtime, work: Work) {
    let spawned = ractor::Actor::spawn(None, PlainRactorWorker(Worker::new(work)), ());
    let (actor, _) = runtime.block_on(spawned).expect("a plain actor starts");
    for (name, callers) in [("ractor call", 1), ("ractor call, 64 callers", CALLERS)] {
        group.bench_function(name, |b| {
            b.to_async(runtime).iter_custom(|calls| {
                let actor = actor.clone();
                timed(calls, callers, move |input| {
                    let actor = actor.clone();
                    async move {
                        let timeout = Some(Duration::from_secs(30));
                        match actor.call(|reply| (input, reply), timeout).await {
                            Ok(ractor::rpc::CallResult::Success(output)) => output,
                            _ => 0,
                        }
                    }
                })
            });
        });
    }
}

fn addr_calls(group: &mut Group<'_>, runtime: &Runtime, work: Work) {
    let (_root, addr) = runtime.block_on(start_supervised(work));
    for (name, callers) in [("Addr::call", 1), ("Addr::call, 64 callers", CALLERS)] {
        group.bench_function(name, |b| {
            b.to_async(runtime).iter_custom(|calls| {
                let addr = addr.clone();
                timed(calls, callers, move |input| {
                    let addr = addr.clone();
                    async move {
                        let make_message = |reply| WorkMsg::One { input, reply };
                        addr.call(call_deadline(), make_message).await.unwrap_or_default()
                    }
                })
            });
        });
    }
    group.bench_function("Addr::call spawned, 64 callers", |b| {
        b.to_async(runtime).iter_custom(|calls| {
            let addr = addr.clone();
            timed(calls, CALLERS, move |input| {
                let addr = addr.clone();
                async move {
                    let make_message = |reply| WorkMsg::Spawned { input, reply };
                    addr.call(call_deadline(), make_message).await.unwrap_or_default()
                }
            })
        });
    });
    group.bench_function("Addr::call in batches of 64, per item", |b| {
        b.to_async(runtime).iter_custom(|calls| {
            let addr = addr.clone();
            timed(calls.div_ceil(BATCH_SIZE), 1, move |input| {
                let addr = addr.clone();
                async move {
                    let inputs: Vec<_> = (input..input + BATCH_SIZE).collect();
                    let make_message = |reply| WorkMsg::Many { inputs: inputs.clone(), reply };
                    addr.call(call_deadline(), make_message).await.unwrap_or_default()
                }
            })
        });
    });
}

fn messages(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime starts");
    for (name, work) in [("idle", Work::Idle), ("gate", Work::Gate), ("sign", Work::Sign)] {
        let mut group = criterion.benchmark_group(name);
        group.throughput(Throughput::Elements(1));
        direct(&mut group, work);
        direct_on_all_cores(&mut group, &runtime, work);
        channels(&mut group, &runtime, work);
        plain_ractor(&mut group, &runtime, work);
        addr_calls(&mut group, &runtime, work);
        group.finish();
    }
}

/// Measures the time from fault injection to the first reply of the next incarnation.
fn restarts(criterion: &mut Criterion) {
    let runtime = Runtime::new().expect("a runtime starts");
    let (root, addr) = runtime.block_on(start_supervised(Work::Idle));
    let mut group = criterion.benchmark_group("restart to first answer");
    for fault in [
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Kill,
        InjectableFault::Stop,
    ] {
        group.bench_function(fault.as_str(), |b| {
            b.to_async(&runtime).iter(|| async {
                while !matches!(
                    root.addr().inject_fault(call_deadline(), "worker".into(), fault).await,
                    Ok(Ok(()))
                ) {
                    tokio::task::yield_now().await;
                }
                let make_message = |reply| WorkMsg::One { input: 1, reply };
                addr.call(call_deadline(), make_message).await.unwrap_or_default()
            });
        });
    }
    group.finish();
}

/// Silences injected panics; a backtrace for each would bury the results.
fn restarts_without_panic_output(criterion: &mut Criterion) {
    std::panic::set_hook(Box::new(|_| {}));
    restarts(criterion);
}

criterion_group!(
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_millis(1500));
    targets = messages, restarts_without_panic_output
);

/// `cargo bench --bench mailbox -- ratios` prints the ratios and nothing else.
fn main() -> std::io::Result<()> {
    let has_arg = |word: &str| std::env::args().any(|argument| argument == word);
    if has_arg("--bench") && !has_arg("--test") {
        ratios::print_ratios(&mut std::io::stdout())?;
    }
    if !has_arg("ratios") {
        benches();
        Criterion::default().configure_from_args().final_summary();
    }
    Ok(())
}
