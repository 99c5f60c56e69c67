//! Randomized tests of real supervisors over random trees, faults and timings. Time is paused, so a seed reproduces its
//! schedule. Also checks that under any schedule nothing bypasses the gates.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bizra_domain::restart::{Backoff, GroupExitReason};
use bizra_fixtures::soak_size;
use bizra_gates::constitution::Constitution;
use bizra_gates::gate::GateInput;
use bizra_gates::profile::GateProfile;
use bizra_gates::score::Score;
use bizra_omega::actors::gate_chain;
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::messages::addr::{Addr, CallError, Deadline};
use bizra_omega::messages::gate_chain::GateChainMsg;
use bizra_omega::messages::supervisor::{ActorState, InjectableFault};
use bizra_omega::supervisor::{ChildSpec, nested_supervisor_spec};
use bizra_store::Store;

use crate::support::random::Random;
use crate::support::*;

/// Injects faults into a random tree at random times while its actors handle reads and writes.
async fn run_schedule(seed: u64) {
    let mut random = Random(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1);
    let mut settings = settings();
    settings.restart_policy.backoff.delay_max = Duration::from_millis(50);
    let journal = Journal::default();
    let names = ["a", "b", "c", "d"];
    let count = 2 + random.below(3) as usize;
    let (mut specs, addrs): (Vec<_>, Vec<_>) = names[..count]
        .iter()
        .map(|name| {
            let start_delay = Duration::from_millis(random.below(3) * 5);
            let fragile = Fragile { start_delay, ..Fragile::new(name, &journal) };
            child(&settings, permanent(), 64, fragile)
        })
        .unzip();
    let mut targets: Vec<_> = names[..count].to_vec();
    if random.below(2) == 0 {
        let nested = specs.split_off(count / 2);
        specs.push(nested_supervisor_spec(
            "below",
            permanent(),
            5 * SECOND,
            settings.clone(),
            nested,
        ));
        targets.push("below");
    }
    let root = root(&settings, specs).await;

    let callers: Vec<_> = addrs
        .iter()
        .enumerate()
        .map(|(index, addr)| {
            let addr = addr.clone();
            tokio::spawn(async move {
                let mut written = Vec::new();
                for step in 0..20 {
                    let number = (index * 1000 + step) as u64;
                    assert_eq!(echo(&addr, number).await.unwrap().0, number);
                    match write(&addr, number).await {
                        Ok(_) => written.push(number),
                        Err(CallError::Down { .. }) => {}
                        Err(error) => panic!("{error}"),
                    }
                    tokio::time::sleep(Duration::from_millis(7)).await;
                }
                written
            })
        })
        .collect();
    for _ in 0..8 {
        tokio::time::sleep(Duration::from_millis(random.below(40))).await;
        let name = targets[random.below(targets.len() as u64) as usize];
        let fault = InjectableFault::ALL[random.below(5) as usize];
        // Fails while the actor is restarting.
        let _ = root
            .addr()
            .inject_fault(Deadline::after(5 * SECOND), name.to_owned(), fault)
            .await
            .unwrap();
    }
    for caller in callers {
        for number in caller.await.unwrap() {
            assert_eq!(journal.count(&number.to_string()), 1, "{number}");
        }
    }
    for name in &targets {
        until_state(&root, name, ActorState::Running).await;
    }
    for addr in &addrs {
        echo(addr, 1).await.unwrap();
        until(|| addr.mailbox_len() == 0).await;
    }
    // Exactly one incarnation of each actor is alive at the end, and they stop in reverse order.
    let stops = |journal: &Journal| {
        let lines = journal.read();
        lines.into_iter().filter(|line| line.starts_with("stop")).collect::<Vec<_>>()
    };
    let before = stops(&journal).len();
    assert_eq!(root.shutdown(60 * SECOND).await.outcome, GroupExitReason::Shutdown);
    let mut expected: Vec<_> = names[..count].iter().map(|name| format!("stop {name}")).collect();
    expected.reverse();
    assert_eq!(stops(&journal)[before..], expected);
}

#[test]
fn random_schedules_keep_every_invariant() {
    for seed in 1..=soak_size(60, 1000) {
        let run = || {
            let mut builder = tokio::runtime::Builder::new_current_thread();
            builder.enable_all().start_paused(true).build().unwrap().block_on(run_schedule(seed));
        };
        assert!(std::panic::catch_unwind(run).is_ok(), "schedule of seed {seed}");
    }
}

fn input_with_score(content: &'static [u8], score: f64) -> GateInput {
    let score = Score::try_from(score).ok();
    GateInput { snr_claim: score, ihsan_claim: score, ..GateInput::from_plain_text(content) }
}

async fn passes(addr: &Addr<GateChainMsg>, input: GateInput) -> Result<bool, CallError> {
    let receipts =
        addr.check(Deadline::after(10 * SECOND), GateProfile::Check, vec![input]).await?.receipts;
    assert_eq!(receipts.len(), 1);
    Ok(receipts[0].passed())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_passes_ungated_while_the_gates_are_killed_again_and_again() {
    let kills = soak_size(500, 10_000);
    let mut settings = settings();
    let zero = Duration::ZERO;
    settings.restart_policy.intensity = restart_intensity(u32::MAX, 1);
    settings.restart_policy.backoff =
        Backoff { initial_delay: zero, delay_max: zero, stable_uptime: zero };
    let mut rules = permanent();
    rules.intensity = restart_intensity(u32::MAX, 1);
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(dir.path(), 0).unwrap());
    let gate_actor =
        gate_chain_actor(&GateRunner::new(Constitution::default(), &settings.metrics), &store);
    let make_actor = move || gate_actor.clone();
    let (spec, addr) =
        ChildSpec::for_actor(gate_chain::NAME, rules, SECOND, 2048, &settings.metrics, make_actor);
    let root = root(&settings, vec![spec]).await;

    let is_done = Arc::new(AtomicBool::new(false));
    let check_counts = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let callers: Vec<_> = (0..4)
        .map(|_| {
            let (addr, is_done, check_counts) =
                (addr.clone(), is_done.clone(), check_counts.clone());
            tokio::spawn(async move {
                while !is_done.load(Ordering::Relaxed) {
                    // The call is idempotent: it may be late, but its result is correct.
                    let bad = passes(&addr, input_with_score(b"refuse this", 0.1)).await;
                    assert_eq!(bad, Ok(false), "passed ungated, or was not answered");
                    check_counts[0].fetch_add(1, Ordering::Relaxed);
                    let good = passes(&addr, input_with_score(b"text", 0.97)).await;
                    assert_eq!(good, Ok(true));
                    check_counts[1].fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    while info(&root, gate_chain::NAME).await.restarts < kills {
        // Fails while the actor is restarting.
        let _ = root
            .addr()
            .inject_fault(
                Deadline::after(10 * SECOND),
                gate_chain::NAME.to_owned(),
                InjectableFault::Kill,
            )
            .await
            .unwrap();
    }
    is_done.store(true, Ordering::Relaxed);
    for caller in callers {
        caller.await.unwrap();
    }
    let check_counts =
        [&check_counts[0], &check_counts[1]].map(|count| count.load(Ordering::Relaxed));
    assert!(check_counts.iter().all(|count| *count > kills / 10), "{check_counts:?}");
}
