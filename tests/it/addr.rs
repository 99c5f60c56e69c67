//! Tests of actor addresses: bounded mailboxes, deadlines, validity across restarts, and reporting of lost calls.

use std::time::Duration;

use bizra_omega::messages::addr::{CallError, Deadline};
use bizra_omega::messages::supervisor::{ActorState, InjectableFault};
use futures_util::FutureExt;

use crate::support::*;

fn down_error() -> CallError {
    CallError::Down { actor: "fragile".into() }
}

fn sleep_message(pause: Duration) -> impl Fn(bizra_omega::messages::addr::Reply<()>) -> FragileMsg {
    move |reply| FragileMsg::Sleep { pause, is_long: true, reply }
}

#[tokio::test]
async fn an_address_survives_every_fault() {
    let (root, addr, _) = single_child_tree().await;
    let mut previous_generation = echo(&addr, 0).await.unwrap().1;
    for fault in [
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
    ] {
        inject_fault(&root, "fragile", fault).await;
        until(|| addr.mailbox_len() == 0).await;
        let reply = echo(&addr, 7).await.unwrap();
        assert_eq!(reply.0, 7);
        // The fault may still be in flight when the first echo is answered.
        let mut generation = reply.1;
        while generation == previous_generation {
            generation = echo(&addr, 7).await.unwrap().1;
        }
        assert_eq!(generation, previous_generation + 1, "{fault:?}");
        previous_generation = generation;
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_ends_at_its_deadline() {
    let (_root, addr, _) = single_child_tree().await;
    let started_at = tokio::time::Instant::now();
    let result = addr.call(Deadline::after(SECOND), sleep_message(3600 * SECOND)).await;
    assert_eq!(result, Err(CallError::Timeout { actor: "fragile".into() }));
    assert_eq!(started_at.elapsed(), SECOND);
}

#[tokio::test(start_paused = true)]
async fn a_full_mailbox_returns_busy_immediately() {
    let (_root, addr, _) = single_child_tree().await;
    let calls: Vec<_> = (0..64)
        .map(|_| {
            let addr = addr.clone();
            tokio::spawn(async move {
                addr.call(Deadline::after(9 * SECOND), sleep_message(SECOND)).await
            })
        })
        .collect();
    until(|| addr.mailbox_len() == 64).await;
    let busy = CallError::Busy { actor: "fragile".into(), capacity: 64 };
    assert_eq!(echo(&addr, 1).await, Err(busy));
    for call in calls {
        let _ = call.await.unwrap();
    }
    assert_eq!(echo(&addr, 2).await.unwrap().0, 2);
    assert_eq!(addr.mailbox_len(), 0);
}

#[tokio::test]
async fn excess_calls_are_rejected_and_the_mailbox_drains() {
    let (_root, addr, journal) = single_child_tree().await;
    let sleeper = addr.clone();
    let sleep_call = tokio::spawn(async move {
        sleeper.call(Deadline::after(9 * SECOND), sleep_message(Duration::from_millis(300))).await
    });
    until(|| journal.count("sleep") == 1).await;
    let accepted = (0..1_000_000)
        .filter(|number| {
            let write = |reply| FragileMsg::Write { number: *number, reply };
            // Polling once either enqueues the call or rejects it.
            addr.call(test_deadline(), write).now_or_never().is_none()
        })
        .count();
    assert!(accepted <= 64, "accepted {accepted} of a bound of 64");
    sleep_call.await.unwrap().unwrap();
    assert_eq!(echo(&addr, 1).await.unwrap().0, 1);
    until(|| addr.mailbox_len() == 0).await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_calls_are_skipped() {
    let (_root, addr, journal) = single_child_tree().await;
    let sleeper = addr.clone();
    let sleep_call = tokio::spawn(async move {
        sleeper.call(Deadline::after(9 * SECOND), sleep_message(SECOND)).await
    });
    until(|| journal.count("sleep") == 1).await;
    let deadline = Deadline::after(Duration::from_millis(10));
    let abandoned = addr.call(deadline, |reply| FragileMsg::Write { number: 5, reply }).await;
    assert!(matches!(abandoned, Err(CallError::Timeout { .. })));
    sleep_call.await.unwrap().unwrap();
    assert_eq!(echo(&addr, 1).await.unwrap().0, 1);
    assert_eq!(journal.count("5"), 0);
}

#[tokio::test]
async fn an_idempotent_call_is_retried_after_a_crash() {
    let (root, addr, journal) = single_child_tree().await;
    let sleeper = addr.clone();
    let sleep_call = tokio::spawn(async move {
        sleeper.call(Deadline::after(9 * SECOND), sleep_message(Duration::from_millis(50))).await
    });
    until(|| journal.count("sleep") == 1).await;
    inject_fault(&root, "fragile", InjectableFault::Kill).await;
    assert_eq!(sleep_call.await.unwrap(), Ok(()));
    assert_eq!(journal.count("sleep"), 2, "both incarnations started the call");
}

#[tokio::test]
async fn a_started_non_idempotent_call_fails_with_down() {
    let (_root, addr, journal) = single_child_tree().await;
    let make_message = |reply| FragileMsg::WriteAndDie { number: 9, reply };
    assert_eq!(addr.call(Deadline::after(5 * SECOND), make_message).await, Err(down_error()));
    assert_eq!(journal.count("9"), 1);
    assert_eq!(write(&addr, 10).await, Ok(10));
}

#[tokio::test]
async fn an_unstarted_non_idempotent_call_runs_once_after_a_crash() {
    let (root, addr, journal) = single_child_tree().await;
    let sleeper = addr.clone();
    // Long enough for a loaded machine to queue the writes meanwhile, and too short to count as a hang.
    let sleep_call = tokio::spawn(async move {
        sleeper.call(Deadline::after(9 * SECOND), sleep_message(Duration::from_millis(800))).await
    });
    until(|| journal.count("sleep") == 1).await;
    let writers: Vec<_> = (0..20)
        .map(|number| {
            let addr = addr.clone();
            tokio::spawn(async move { write(&addr, number).await })
        })
        .collect();
    until(|| addr.mailbox_len() == 21).await;
    inject_fault(&root, "fragile", InjectableFault::Kill).await;
    for (number, writer) in writers.into_iter().enumerate() {
        assert_eq!(writer.await.unwrap(), Ok(number as u64));
        assert_eq!(journal.count(&number.to_string()), 1);
    }
    sleep_call.await.unwrap().unwrap();
}

#[tokio::test]
async fn a_poison_message_is_dropped_after_three_crashes() {
    let (_root, addr, journal) = single_child_tree().await;
    let poison = addr.call(Deadline::after(9 * SECOND), |reply| FragileMsg::Poison { reply }).await;
    assert_eq!(poison, Err(down_error()));
    assert_eq!(echo(&addr, 1).await.unwrap().0, 1);
    assert_eq!(journal.count("start fragile"), 4);
}

#[tokio::test]
async fn no_call_is_lost_or_duplicated_under_repeated_faults() {
    let (root, addr, journal) = single_child_tree().await;
    let writers: Vec<_> = (0..8_u64)
        .map(|writer| {
            let addr = addr.clone();
            tokio::spawn(async move {
                let mut acked = Vec::new();
                for number in (writer * 1000)..(writer * 1000 + 250) {
                    match write(&addr, number).await {
                        Ok(_) => acked.push(number),
                        Err(CallError::Down { .. }) => {}
                        Err(error) => panic!("{error}"),
                    }
                    assert_eq!(echo(&addr, number).await.unwrap().0, number);
                }
                acked
            })
        })
        .collect();
    let done = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let chaos = tokio::spawn({
        let done = done.clone();
        async move {
            let faults = [
                InjectableFault::Kill,
                InjectableFault::Panic,
                InjectableFault::Error,
                InjectableFault::Stop,
            ];
            for fault in faults.into_iter().cycle().take(800) {
                if done.load(std::sync::atomic::Ordering::Relaxed) {
                    break;
                }
                let make_message =
                    |reply| bizra_omega::messages::supervisor::SupervisorMsg::InjectFault {
                        name: "fragile".to_owned(),
                        fault,
                        reply,
                    };
                // The actor may be between two incarnations.
                let _ = root.addr().call(Deadline::after(SECOND), make_message).await.unwrap();
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            root
        }
    });
    for writer in writers {
        for number in writer.await.unwrap() {
            assert_eq!(journal.count(&number.to_string()), 1, "{number}");
        }
    }
    done.store(true, std::sync::atomic::Ordering::Relaxed);
    let root = chaos.await.unwrap();
    assert!(info(&root, "fragile").await.restarts > 0);
    let lines = journal.read();
    let mut numbers: Vec<_> = lines.iter().filter_map(|line| line.parse::<u64>().ok()).collect();
    let written = numbers.len();
    numbers.sort_unstable();
    numbers.dedup();
    assert_eq!(numbers.len(), written, "a number was written twice");
}

#[tokio::test]
async fn the_callers_span_propagates_to_the_handler() {
    use tracing::Instrument;
    // With a single subscriber, tracing takes a callsite's interest from whichever thread reaches it first, which may
    // belong to another test.
    let _other = tracing::Dispatch::new(tracing_subscriber::registry());
    let _enabled = tracing::subscriber::set_default(tracing_subscriber::registry());
    let (_root, addr, _) = single_child_tree().await;
    let request = tracing::info_span!("request");
    let call = addr.call(Deadline::after(SECOND), |reply| FragileMsg::Spans { reply });
    let spans = call.instrument(request).await.unwrap();
    assert_eq!(spans, ["request/message", "request/message"]);
}

#[tokio::test]
async fn external_kills_do_not_mark_a_message_as_poison() {
    let (root, addr, journal) = single_child_tree().await;
    let sleeper = addr.clone();
    let sleep_call = tokio::spawn(async move {
        sleeper.call(Deadline::after(20 * SECOND), sleep_message(Duration::from_millis(300))).await
    });
    for kills in 1..=5 {
        until(|| journal.count("sleep") == kills).await;
        until_state(&root, "fragile", ActorState::Running).await;
        inject_fault(&root, "fragile", InjectableFault::Kill).await;
    }
    assert_eq!(sleep_call.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn admitted_calls_are_not_rejected_when_the_actor_dies() {
    let settings = settings();
    let journal = Journal::default();
    let slow = Fragile { start_delay: SECOND / 5, ..Fragile::new("fragile", &journal) };
    let (spec, addr) = child(&settings, permanent(), 4, slow);
    let root = root(&settings, vec![spec]).await;
    let sleep_long = sleep_message(Duration::from_millis(50));
    let mut admitted = tokio::task::JoinSet::new();
    let sleeper = addr.clone();
    admitted.spawn(async move { sleeper.call(Deadline::after(9 * SECOND), sleep_long).await });
    until(|| journal.count("sleep") == 1).await;
    for number in 0..3 {
        let addr = addr.clone();
        admitted.spawn(async move { write(&addr, number).await.map(|_| ()) });
    }
    until(|| addr.mailbox_len() == 4).await;
    inject_fault(&root, "fragile", InjectableFault::Kill).await;
    until_state(&root, "fragile", ActorState::Restarting).await;
    // These wait for the next incarnation, and no new call overtakes them.
    let busy = CallError::Busy { actor: "fragile".into(), capacity: 4 };
    for _ in 0..20 {
        assert_eq!(addr.mailbox_len(), 4);
        assert_eq!(echo(&addr, 1).await, Err(busy.clone()));
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    while let Some(answer) = admitted.join_next().await {
        assert_eq!(answer.unwrap(), Ok(()));
    }
    until(|| addr.mailbox_len() == 0).await;
    assert_eq!(journal.count("start fragile"), 2);
}
