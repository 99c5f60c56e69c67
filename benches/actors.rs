//! Time of `Addr::call` relative to ractor's own call, to an actor that does no work.

use std::hint::black_box;
use std::time::{Duration, Instant};

use bizra_domain::restart::{
    Backoff, ChildRestartPolicy, RestartIntensity, SupervisorRestartPolicy,
};
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::messages::addr::{ActorMessage, Addr, Deadline, Reply};
use bizra_omega::messages::event::EventBus;
use bizra_omega::metrics::Metrics;
use bizra_omega::supervisor::{ChildSpec, LivenessSettings, RootSupervisor, SupervisorSettings};
use tokio::runtime::Runtime;

mod common;

const CALL_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug)]
struct EchoMsg {
    input: u64,
    reply: Reply<u64>,
}

impl ActorMessage for EchoMsg {
    fn kind(&self) -> &'static str {
        "echo"
    }

    fn is_idempotent(&self) -> bool {
        true
    }

    fn is_abandoned(&self) -> bool {
        self.reply.is_closed()
    }
}

#[derive(Debug)]
struct Echo;

impl Actor for Echo {
    type Msg = EchoMsg;
    type State = ();
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: EchoMsg,
        _: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        message.reply.send(message.input);
        Ok(())
    }
}

/// [`Echo`] as a plain ractor actor.
#[derive(Debug)]
struct PlainEcho;

impl ractor::Actor for PlainEcho {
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
        let _ = reply.send(input);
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

async fn start_supervised() -> (RootSupervisor, Addr<EchoMsg>) {
    let settings = settings();
    let restart_policy =
        ChildRestartPolicy { is_critical: false, intensity: settings.restart_policy.intensity };
    let (spec, addr) = ChildSpec::for_actor(
        "echo",
        restart_policy,
        Duration::from_secs(1),
        4096,
        &settings.metrics,
        || Echo,
    );
    let root =
        RootSupervisor::start(RootSupervisor::create_addr(&settings.metrics), settings, vec![spec]);
    (root.await.expect("the actor starts"), addr)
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

fn main() -> std::io::Result<()> {
    let runtime = Runtime::new()?;
    let (_root, addr) = runtime.block_on(start_supervised());
    let spawned = runtime.block_on(ractor::Actor::spawn(None, PlainEcho, ()));
    let (plain, _) = spawned.expect("the actor starts");
    let call_addr = move |input| {
        let addr = addr.clone();
        async move {
            let call = addr.call(Deadline::after(CALL_TIMEOUT), |reply| EchoMsg { input, reply });
            call.await.expect("the actor replies")
        }
    };
    let call_ractor = move |input| {
        let plain = plain.clone();
        async move {
            let result = plain.call(|reply| (input, reply), Some(CALL_TIMEOUT)).await;
            result.expect("the actor runs").expect("the actor replies")
        }
    };
    common::print_header();
    for (label, callers, calls) in [("64 callers", 64, 12_800), ("one caller", 1, 5_000)] {
        common::compare(
            &format!("`Addr::call` to ractor's call, {label}"),
            calls,
            |calls| runtime.block_on(timed(calls, callers, call_addr.clone())),
            |calls| runtime.block_on(timed(calls, callers, call_ractor.clone())),
        );
    }
    Ok(())
}
