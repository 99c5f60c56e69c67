//! Tests of supervision: every way in which a child can exit has one defined outcome.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bizra_domain::restart::{ChildRestartPolicy, GroupExitReason};
use bizra_omega::messages::addr::{Addr, CallError, Deadline};
use bizra_omega::messages::event::{ActorLifecycleChange, Event, EventOrLag, Topic};
use bizra_omega::messages::supervisor::{ActorState, InjectFaultError, InjectableFault};
use bizra_omega::supervisor::{RootSupervisor, nested_supervisor_spec};

use crate::support::*;

/// Starts a root with three children, `a`, `b` and `c`.
async fn three_child_tree() -> (RootSupervisor, Vec<Addr<FragileMsg>>, Journal) {
    let settings = settings();
    let journal = Journal::default();
    let (specs, addrs): (Vec<_>, Vec<_>) = ["a", "b", "c"]
        .into_iter()
        .map(|name| child(&settings, permanent(), 64, Fragile::new(name, &journal)))
        .unzip();
    (root(&settings, specs).await, addrs, journal)
}

#[tokio::test(start_paused = true)]
async fn children_start_in_order_and_stop_in_reverse() {
    let (root, _, journal) = three_child_tree().await;
    let exit = root.shutdown(10 * SECOND).await;
    assert_eq!(exit.outcome, GroupExitReason::Shutdown);
    assert_eq!(journal.read(), ["start a", "start b", "start c", "stop c", "stop b", "stop a"]);
}

#[tokio::test(start_paused = true)]
async fn an_actor_that_ends_in_any_way_is_restarted_alone() {
    for fault in InjectableFault::ALL {
        let (root, addrs, journal) = three_child_tree().await;
        inject_fault(&root, "b", fault).await;
        until(|| journal.count("start b") == 2).await;
        for addr in &addrs {
            echo(addr, 1).await.unwrap();
        }
        assert_eq!(journal.count("start a") + journal.count("start c"), 2, "{fault:?}");
        let failure = info(&root, "b").await.failures.remove(0);
        let class = if fault == InjectableFault::Freeze { "frozen" } else { fault.as_str() };
        assert_eq!(failure.class, class);
    }
}

#[tokio::test(start_paused = true)]
async fn a_frozen_actor_is_replaced_and_a_busy_one_is_not() {
    let (root, addr, journal) = single_child_tree().await;
    let sleep = |pause, is_long| move |reply| FragileMsg::Sleep { pause, is_long, reply };
    let deadline = Deadline::after(60 * SECOND);
    addr.call(deadline, sleep(10 * SECOND, true)).await.unwrap();
    assert_eq!(info(&root, "fragile").await.restarts, 0, "announced long work is not frozen");
    let stuck = addr.call(deadline, sleep(3600 * SECOND, false)).await;
    assert_eq!(
        stuck,
        Err(CallError::Down { actor: "fragile".into() }),
        "the call fails after three attempts"
    );
    assert_eq!(journal.count("start fragile"), 4);
    assert_eq!(info(&root, "fragile").await.failures.remove(0).class, "frozen");
    assert_eq!(echo(&addr, 1).await.unwrap().1, 4);
}

/// Simulates CPU overload: every task waits a long time to be scheduled again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cpu_overload_is_not_mistaken_for_a_frozen_actor() {
    let (root, addrs, journal) = three_child_tree().await;
    let is_done = Arc::new(AtomicBool::new(false));
    let mut busy_tasks = tokio::task::JoinSet::new();
    for _ in 0..300 {
        let is_done = Arc::clone(&is_done);
        busy_tasks.spawn(async move {
            while !is_done.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(5));
                tokio::task::yield_now().await;
            }
        });
    }
    // One scheduling round takes 0.75 s, and 0.5 s without a heartbeat counts as frozen.
    tokio::time::sleep(6 * SECOND).await;
    is_done.store(true, Ordering::Relaxed);
    busy_tasks.join_all().await;
    assert_eq!(journal.count("start b"), 1);
    inject_fault(&root, "b", InjectableFault::Freeze).await;
    until(|| journal.count("start b") == 2).await;
    echo(&addrs[1], 1).await.unwrap();
    assert_eq!(journal.count("start a") + journal.count("start c"), 2);
}

#[tokio::test(start_paused = true)]
async fn an_exhausted_restart_budget_fails_a_child_that_is_then_retried_slowly() {
    let settings = settings();
    let journal = Journal::default();
    let rules = ChildRestartPolicy { intensity: restart_intensity(3, 10), ..permanent() };
    let (spec, addr) = child(&settings, rules, 64, Fragile::new("fragile", &journal));
    let root = root(&settings, vec![spec]).await;
    for incarnation in 1..=4 {
        until_state(&root, "fragile", ActorState::Running).await;
        assert_eq!(info(&root, "fragile").await.incarnation, incarnation);
        inject_fault(&root, "fragile", InjectableFault::Error).await;
        until(|| {
            journal.starts.load(std::sync::atomic::Ordering::SeqCst) > incarnation
                || incarnation == 4
        })
        .await;
    }
    until_state(&root, "fragile", ActorState::Failed).await;
    let started_at = tokio::time::Instant::now();
    assert_eq!(echo(&addr, 1).await, Err(CallError::Down { actor: "fragile".into() }));
    assert_eq!(
        started_at.elapsed(),
        Duration::ZERO,
        "callers of a failed actor get an error immediately"
    );
    until_state(&root, "fragile", ActorState::Running).await;
    assert!(started_at.elapsed() >= 29 * SECOND, "retried after {:?}", started_at.elapsed());
    assert_eq!(echo(&addr, 1).await.unwrap().1, 5);
}

#[tokio::test(start_paused = true)]
async fn the_root_shuts_down_when_a_critical_child_exhausts_its_budget() {
    let settings = settings();
    let journal = Journal::default();
    let critical = ChildRestartPolicy { is_critical: true, intensity: restart_intensity(1, 10) };
    let (first, _first) = child(&settings, permanent(), 64, Fragile::new("first", &journal));
    let (spec, _addr) = child(&settings, critical, 64, Fragile::new("fragile", &journal));
    let (last, _last) = child(&settings, permanent(), 64, Fragile::new("last", &journal));
    let root = root(&settings, vec![first, spec, last]).await;
    inject_fault(&root, "fragile", InjectableFault::Panic).await;
    until(|| journal.count("start fragile") == 2).await;
    until_state(&root, "fragile", ActorState::Running).await;
    inject_fault(&root, "fragile", InjectableFault::Panic).await;
    let exit = root.wait_for_exit().await;
    assert_eq!(exit.outcome, GroupExitReason::ChildBudget { child: 1 });
    assert!(exit.reason.contains("actor fragile ended: injected test panic"), "{}", exit.reason);
    let lines = journal.read();
    assert_eq!(lines[lines.len() - 2..], ["stop last", "stop first"]);
}

#[tokio::test(start_paused = true)]
async fn a_child_that_does_not_come_up_is_tried_again() {
    let settings = settings();
    let journal = Journal::default();
    let fragile = Fragile { failing_starts: 3, ..Fragile::new("fragile", &journal) };
    let (spec, addr) = child(&settings, permanent(), 64, fragile);
    let (after, _after) = child(&settings, permanent(), 64, Fragile::new("after", &journal));
    let root = root(&settings, vec![spec, after]).await;
    assert_eq!(journal.read(), ["start fragile", "start after"], "the order is kept");
    assert_eq!(echo(&addr, 1).await.unwrap().1, 4);
    assert_eq!(info(&root, "fragile").await.failures.remove(0).text, "not yet");
}

#[tokio::test(start_paused = true)]
async fn a_child_that_takes_too_long_to_start_is_given_up_and_fails() {
    let settings = settings();
    let journal = Journal::default();
    let rules = ChildRestartPolicy { intensity: restart_intensity(2, 60), ..permanent() };
    let slow = Fragile { start_delay: 5 * SECOND, ..Fragile::new("slow", &journal) };
    let (spec, addr) = child(&settings, rules, 64, slow);
    let (after, after_addr) = child(&settings, permanent(), 64, Fragile::new("after", &journal));
    let root = root(&settings, vec![spec, after]).await;
    assert_eq!(info(&root, "slow").await.state, ActorState::Failed);
    assert_eq!(echo(&addr, 1).await, Err(CallError::Down { actor: "slow".into() }));
    echo(&after_addr, 1).await.unwrap();
}

#[tokio::test]
async fn a_child_that_dies_before_it_is_registered_is_not_lost() {
    let settings = settings();
    let journal = Journal::default();
    let fragile = Fragile { failing_starts: 1, ..Fragile::new("fragile", &journal) };
    let (spec, addr) = child(&settings, permanent(), 64, fragile);
    // Sent before the actor starts, so it is the first message of the first incarnation.
    let make_message = |reply| FragileMsg::WriteAndDie { number: 1, reply };
    let waiting = tokio::spawn({
        let addr = addr.clone();
        async move { addr.call(Deadline::after(5 * SECOND), make_message).await }
    });
    until(|| addr.mailbox_len() == 1).await;
    let _root = root(&settings, vec![spec]).await;
    assert_eq!(waiting.await.unwrap(), Err(CallError::Down { actor: "fragile".into() }));
    assert_eq!(echo(&addr, 1).await.unwrap().0, 1);
}

#[tokio::test(start_paused = true)]
async fn spawned_work_ends_with_its_incarnation_and_is_not_blamed_for_that() {
    let (root, addr, journal) = single_child_tree().await;
    let call = tokio::spawn(async move {
        addr.call(Deadline::after(60 * SECOND), |reply| FragileMsg::Hang { reply }).await
    });
    for (hangs, fault) in (1..).zip([
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Freeze,
        InjectableFault::Stop,
    ]) {
        until(|| journal.count("hang") == hangs).await;
        inject_fault(&root, "fragile", fault).await;
    }
    assert_eq!(call.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn an_overdue_durable_write_is_reported_and_left_to_finish() {
    let (root, addr, journal) = single_child_tree().await;
    let write_later = |reply| FragileMsg::WriteLater { number: 1, pause: 30 * SECOND, reply };
    addr.call(Deadline::after(SECOND), write_later).await.unwrap_err();
    until_state(&root, "fragile", ActorState::Overdue).await;
    until(|| journal.count("1") == 1).await;
    let info = info(&root, "fragile").await;
    assert_eq!((info.state, info.restarts), (ActorState::Running, 0));
}

#[tokio::test(start_paused = true)]
async fn shutdown_finishes_accepted_work() {
    let (root, addr, journal) = single_child_tree().await;
    let write_later = |reply| FragileMsg::WriteLater { number: 1, pause: SECOND / 2, reply };
    let accepted = tokio::spawn({
        let addr = addr.clone();
        async move { addr.call(Deadline::after(9 * SECOND), write_later).await }
    });
    until(|| addr.mailbox_len() == 1).await;
    let write = |number| {
        let addr = addr.clone();
        tokio::spawn(async move {
            let write = |reply| FragileMsg::Write { number, reply };
            addr.call(Deadline::after(9 * SECOND), write).await
        })
    };
    let written: Vec<_> = (2..10).map(write).collect();
    tokio::task::yield_now().await;
    assert_eq!(root.shutdown(10 * SECOND).await.outcome, GroupExitReason::Shutdown);
    assert_eq!(accepted.await.unwrap(), Ok(()));
    for written in written {
        assert!(written.await.unwrap().is_ok());
    }
    for number in 1..10 {
        assert_eq!(journal.count(&number.to_string()), 1, "{number}");
    }
    assert_eq!(echo(&addr, 1).await, Err(CallError::Down { actor: "fragile".into() }));
}

#[tokio::test(start_paused = true)]
async fn an_actor_that_does_not_stop_is_killed_after_its_grace() {
    let settings = settings();
    let journal = Journal::default();
    let stubborn = Fragile { stop_delay: 3600 * SECOND, ..Fragile::new("stubborn", &journal) };
    let (first, _first) = child(&settings, permanent(), 64, Fragile::new("first", &journal));
    let (spec, _addr) = child(&settings, permanent(), 64, stubborn);
    let root = root(&settings, vec![first, spec]).await;
    let started_at = tokio::time::Instant::now();
    root.shutdown(10 * SECOND).await;
    assert!(started_at.elapsed() < 3 * SECOND, "{:?}", started_at.elapsed());
    assert_eq!(journal.read(), ["start first", "start stubborn", "stop first"]);
}

#[tokio::test(start_paused = true)]
async fn a_child_that_dies_while_the_node_goes_down_stays_down() {
    let (root, addr, journal) = single_child_tree().await;
    let die = |reply| FragileMsg::WriteAndDie { number: 1, reply };
    let slow = |reply| FragileMsg::Sleep { pause: SECOND / 2, is_long: true, reply };
    let callers = tokio::spawn(async move {
        let deadline = Deadline::after(9 * SECOND);
        tokio::join!(addr.call(deadline, slow), addr.call(deadline, die))
    });
    until(|| journal.count("sleep") == 1).await;
    assert_eq!(root.shutdown(10 * SECOND).await.outcome, GroupExitReason::Shutdown);
    let (slept, died) = callers.await.unwrap();
    assert_eq!(slept, Ok(()));
    assert!(died.is_err());
    assert_eq!(journal.count("start fragile"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_group_is_a_child_like_any_other() {
    let settings = settings();
    let journal = Journal::default();
    let (a, a_addr) = child(&settings, permanent(), 64, Fragile::new("a", &journal));
    let (b, b_addr) = child(&settings, permanent(), 64, Fragile::new("b", &journal));
    let (c, c_addr) = child(&settings, permanent(), 64, Fragile::new("c", &journal));
    let nested =
        nested_supervisor_spec("below", permanent(), 5 * SECOND, settings.clone(), vec![a, b]);
    let root = root(&settings, vec![nested, c]).await;
    assert_eq!(journal.read(), ["start a", "start b", "start c"], "a group is up before the next");
    for fault in [
        InjectableFault::Panic,
        InjectableFault::Kill,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Freeze,
    ] {
        let before = info(&root, "b").await.incarnation;
        inject_fault(&root, "below", fault).await;
        until(|| journal.count("start b") as u64 > before).await;
        until_state(&root, "below", ActorState::Running).await;
        for addr in [&a_addr, &b_addr, &c_addr] {
            assert_eq!(echo(addr, 3).await.unwrap().0, 3, "{fault:?}");
        }
    }
    let before = info(&root, "a").await.incarnation;
    inject_fault(&root, "a", InjectableFault::Kill).await;
    until(|| journal.count("start a") as u64 > before).await;
    assert_eq!(info(&root, "c").await.restarts, 0);
    assert_eq!(root.shutdown(10 * SECOND).await.outcome, GroupExitReason::Shutdown);
    let lines = journal.read();
    assert_eq!(lines[lines.len() - 3..], ["stop c", "stop b", "stop a"]);
}

#[tokio::test(start_paused = true)]
async fn a_group_that_exhausts_its_budget_escalates() {
    let root_settings = settings();
    let mut nested_settings = root_settings.clone();
    nested_settings.restart_policy.intensity = restart_intensity(1, 60);
    let journal = Journal::default();
    let (a, a_addr) = child(&root_settings, permanent(), 64, Fragile::new("a", &journal));
    let nested = nested_supervisor_spec("below", permanent(), 5 * SECOND, nested_settings, vec![a]);
    let root = root(&root_settings, vec![nested]).await;
    for incarnation in 1..=2 {
        until_state(&root, "a", ActorState::Running).await;
        assert_eq!(info(&root, "a").await.incarnation, incarnation);
        inject_fault(&root, "a", InjectableFault::Error).await;
        until(|| journal.count("start a") as u64 > incarnation).await;
    }
    until_state(&root, "below", ActorState::Running).await;
    assert_eq!(info(&root, "below").await.incarnation, 2);
    assert_eq!(echo(&a_addr, 1).await.unwrap().0, 1);
}

#[tokio::test(start_paused = true)]
async fn two_trees_in_one_process_are_independent() {
    let (one, one_addr, _) = single_child_tree().await;
    let (two, two_addr, _) = single_child_tree().await;
    inject_fault(&one, "fragile", InjectableFault::Kill).await;
    until_state(&one, "fragile", ActorState::Running).await;
    until(|| one_addr.mailbox_len() == 0).await;
    assert_eq!(echo(&two_addr, 1).await.unwrap().1, 1);
    assert_eq!(info(&two, "fragile").await.restarts, 0);
    one.shutdown(SECOND).await;
    assert_eq!(echo(&two_addr, 1).await.unwrap().1, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_spinning_handler_is_reported_and_abandoned() {
    let settings = settings();
    let journal = Journal::default();
    let (spec, addr) = child(&settings, permanent(), 64, Fragile::new("fragile", &journal));
    let _root = root(&settings, vec![spec]).await;
    let spin = |reply| FragileMsg::Spin { time: 3 * SECOND, reply };
    let spinning = tokio::spawn({
        let addr = addr.clone();
        async move { addr.call(Deadline::after(20 * SECOND), spin).await }
    });
    let is_stuck =
        || settings.metrics.encode().unwrap().contains("bizra_actor_stuck{actor=\"fragile\"} 1");
    until(is_stuck).await;
    // The other thread still runs, and the supervisor has started a new incarnation.
    assert!(echo(&addr, 1).await.unwrap().1 >= 2);
    let _ = spinning.await.unwrap();
    until(|| !is_stuck()).await;
}

#[tokio::test(start_paused = true)]
async fn calls_fail_immediately_when_the_root_supervisor_dies() {
    for fault in [
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
    ] {
        let settings = settings();
        let journal = Journal::default();
        let (a, a_addr) = child(&settings, permanent(), 64, Fragile::new("a", &journal));
        let (b, b_addr) = child(&settings, permanent(), 64, Fragile::new("b", &journal));
        let nested =
            nested_supervisor_spec("below", permanent(), 5 * SECOND, settings.clone(), vec![a]);
        let root = root(&settings, vec![nested, b]).await;
        let sleep = |reply| FragileMsg::Sleep { pause: SECOND, is_long: true, reply };
        let pending_call = tokio::spawn({
            let addr = a_addr.clone();
            async move { addr.call(Deadline::after(3600 * SECOND), sleep).await }
        });
        until(|| journal.count("sleep") == 1).await;
        inject_fault(&root, "supervisor", fault).await;
        assert_eq!(root.wait_for_exit().await.reason, "the root supervisor died", "{fault:?}");
        let down = |name: &str| CallError::Down { actor: name.into() };
        assert_eq!(pending_call.await.unwrap(), Err(down("a")), "{fault:?}");
        let started_at = tokio::time::Instant::now();
        assert_eq!(echo(&a_addr, 1).await, Err(down("a")), "{fault:?}");
        assert_eq!(echo(&b_addr, 1).await, Err(down("b")), "{fault:?}");
        assert!(started_at.elapsed() < SECOND, "calls failed after {:?}", started_at.elapsed());
        assert_eq!(journal.count("start a") + journal.count("start b"), 2, "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_root_supervisor_cannot_be_frozen() {
    let (root, addr, _) = single_child_tree().await;
    let result = root
        .addr()
        .inject_fault(Deadline::after(SECOND), "supervisor".to_owned(), InjectableFault::Freeze)
        .await
        .unwrap();
    assert_eq!(result, Err(InjectFaultError::CannotFreezeRoot));
    assert_eq!(echo(&addr, 1).await.unwrap().0, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_actor_is_not_reported_stuck_for_its_spawned_work() {
    let settings = settings();
    let journal = Journal::default();
    let (spec, addr) = child(&settings, permanent(), 64, Fragile::new("fragile", &journal));
    let root = root(&settings, vec![spec]).await;
    let write_later = |reply| FragileMsg::WriteLater { number: 5, pause: 4 * SECOND, reply };
    let pending_write = tokio::spawn({
        let addr = addr.clone();
        async move { addr.call(Deadline::after(20 * SECOND), write_later).await }
    });
    until(|| addr.mailbox_len() == 1).await;
    echo(&addr, 1).await.unwrap();
    inject_fault(&root, "fragile", InjectableFault::Freeze).await;
    until(|| journal.count("start fragile") == 2).await;
    let is_stuck =
        || settings.metrics.encode().unwrap().contains("bizra_actor_stuck{actor=\"fragile\"} 1");
    while journal.count("5") == 0 {
        assert!(!is_stuck());
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(pending_write.await.unwrap(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn every_state_change_is_published_with_its_details() {
    let settings = settings();
    let journal = Journal::default();
    let mut events = settings.events.subscribe(Topic::Actors);
    let _slow = settings.events.subscribe(Topic::Actors);
    let (spec, _addr) = child(&settings, permanent(), 64, Fragile::new("fragile", &journal));
    let root = root(&settings, vec![spec]).await;
    inject_fault(&root, "fragile", InjectableFault::Error).await;
    until(|| journal.count("start fragile") == 2).await;
    until_state(&root, "fragile", ActorState::Running).await;
    root.shutdown(10 * SECOND).await;
    let reason = Some("injected test fault");
    let expected = [
        (ActorLifecycleChange::Started, 1, None),
        (ActorLifecycleChange::Failed, 1, reason),
        (ActorLifecycleChange::Restarted, 2, None),
        (ActorLifecycleChange::Stopped, 2, None),
    ];
    for (index, expected) in expected.into_iter().enumerate() {
        let Some(EventOrLag::Event(published)) = events.next().await else {
            panic!("{expected:?}")
        };
        assert!(published.at_ms > 1_700_000_000_000, "{published:?}");
        let Event::Actor(event) = published.event else { panic!("{published:?}") };
        assert_eq!((event.change, event.incarnation, event.reason.as_deref()), expected);
        assert_eq!((published.seq, event.actor.as_str()), (index as u64 + 1, "fragile"));
    }
    let metrics = settings.metrics.encode().unwrap();
    assert!(metrics.contains("bizra_actor_generation{actor=\"fragile\"} 2\n"), "{metrics}");
}

#[tokio::test]
async fn a_panic_in_spawned_work_is_a_failure_of_its_actor() {
    let (root, addr, journal) = single_child_tree().await;
    for (restarts, is_blocking) in [(1, false), (2, true)] {
        let lost = addr
            .call(test_deadline(), |reply| FragileMsg::PanicInSpawnedWork { is_blocking, reply })
            .await;
        assert!(matches!(lost, Err(CallError::Down { .. })), "{lost:?}");
        until(|| journal.count("start fragile") == restarts + 1).await;
        let info = info(&root, "fragile").await;
        let failure = &info.failures[0];
        assert_eq!((info.restarts, failure.class), (restarts as u64, "panic"));
        let reason = format!("spawned task panicked: lost with blocking {is_blocking}");
        assert_eq!(failure.text, reason);
        // The next call succeeds on the new incarnation.
        assert_eq!(echo(&addr, 1).await.unwrap(), (1, restarts as u64 + 1));
    }
}
