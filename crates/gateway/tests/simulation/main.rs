//! Tests of the scheduler in a simulated world, which also checks its capacity and isolation rules at every step.

mod world;

use bizra_gateway::{
    CacheLimits, EngineSpec, Interruption, Limits, ModelId, ModelSpec, Operation, Outcome,
    Progress, Prompt, Scheduler, Status, Submission,
};
use proptest::prelude::*;
use world::{Client, Turn, World};

const HOUR_S: f64 = 3600.0;

/// Limits under which a token takes one byte, and a model of ten bytes leaves room for all states.
fn limits(memory_bytes: u64, disk_bytes: u64) -> Limits {
    let cache =
        CacheLimits { memory_bytes, disk_bytes, written_bytes_per_day: u64::MAX, age_ms: i64::MAX };
    Limits { ram_bytes: 1 << 40, queued_max: 64, cache }
}

fn engine(slots: usize, capacity: usize) -> EngineSpec {
    EngineSpec {
        slots,
        capacity,
        batch_tokens: 512,
        state_format: Some("format".into()),
        bytes_per_token: 1,
    }
}

fn model(number: u64, gpu_permille: u64) -> ModelSpec {
    ModelSpec { id: ModelId(number), file: number, ram_bytes: 10, gpu_permille }
}

fn client(account: &str, turns: impl IntoIterator<Item = Turn>) -> Client {
    Client::new(Submission::new(account, model(0, 0)), turns)
}

/// A conversation that starts with `tokens`, and grows by 20 in each of ten turns.
fn conversation(tokens: usize) -> impl Iterator<Item = Turn> {
    (0..10).map(move |turn| Turn::new(1.0, usize::MAX, if turn == 0 { tokens } else { 20 }, 2))
}

fn run(limits: Limits, spec: EngineSpec, clients: Vec<Client>) -> World {
    let mut world = World::new(limits, spec, clients);
    assert!(world.run_until(24.0 * HOUR_S), "somebody starves");
    world
}

#[test]
fn conversations_that_do_not_fit_together_are_read_once() {
    for (users, tokens) in [(2, 1100), (5, 160), (12, 1500)] {
        let prefill_to_minimum = |limits| {
            let clients = (0..users).map(|user| client(&user.to_string(), conversation(tokens)));
            let world = run(limits, engine(4, 2048), clients.collect());
            world.prefilled_tokens as f64 / (users * (tokens + 9 * 20)) as f64
        };
        for (memory, disk) in [(1 << 20, 0), (0, 1 << 20), (2000, 1 << 20)] {
            assert!(prefill_to_minimum(limits(memory, disk)) < 1.01, "{users} {memory} {disk}");
        }
        assert!(prefill_to_minimum(limits(0, 0)) > 2.0);
    }
}

#[test]
fn the_daily_limit_bounds_what_is_written() {
    let mut limits = limits(0, 1 << 20);
    limits.cache.written_bytes_per_day = 5000;
    let clients = ["a", "b"].map(|name| client(name, conversation(1100)));
    let world = run(limits, engine(4, 2048), clients.into());
    assert!((3000..=5000).contains(&world.written_bytes), "{}", world.written_bytes);
    assert!(world.scheduler.cache_usage().dropped > 0);
}

#[test]
fn files_use_the_free_space_give_it_back_and_expire() {
    for memory_bytes in [0, 1200] {
        let mut limits = limits(memory_bytes, 1 << 20);
        limits.cache.age_ms = 3_600_000;
        let clients = (0..6)
            .map(|user| client(&user.to_string(), [Turn::new(10.0 * f64::from(user), 0, 1099, 1)]));
        let mut world = World::new(limits, engine(1, 2048), clients.collect());
        let mut file_bytes_with = |disk_bytes, later_s| {
            (world.disk_bytes, world.now_s) = (disk_bytes, world.now_s + later_s);
            world.tick();
            assert!(world.run_until(24.0 * HOUR_S));
            world.file_bytes()
        };
        let sizes =
            [(3500, 0.0), (1500, 0.0), (1500, 2.0 * HOUR_S)].map(|it| file_bytes_with(it.0, it.1));
        assert_eq!(sizes, [3300, 1100, 0], "{memory_bytes}");
    }
}

#[test]
fn a_long_prompt_does_not_starve_behind_its_own_account() {
    let endless = |account| client(account, (0..100_000).map(|_| Turn::new(0.0, 0, 100, 50)));
    let steady = client("other", [Turn::new(0.0, 0, 10, 50_000)]);
    let clients = vec![
        client("busy", [Turn::new(30.0, 0, 5000, 1)]),
        endless("busy"),
        endless("busy"),
        steady,
    ];
    let mut world = World::new(limits(1 << 20, 0), engine(4, 100_000), clients);
    world.run_until(600.0);
    assert_eq!(world.clients[0].answers.len(), 1);
}

#[test]
fn a_request_that_cannot_be_saved_is_not_started_over_and_over() {
    // Its account is erased while it runs, or it competes with another model.
    for (is_erased, chat_model) in [(true, model(0, 1000)), (false, model(1, 1000))] {
        let long =
            Client::new(Submission::new("long", model(0, 1000)), [Turn::new(0.0, 0, 90_000, 1)]);
        let turns = (0..300).map(|_| Turn::new(0.0, 0, 100, 50));
        let chat = || Client::new(Submission::new("chat", chat_model), turns.clone());
        let limits = limits(if is_erased { 1 << 20 } else { 0 }, 0);
        let mut world = World::new(limits, engine(4, 100_000), vec![long, chat(), chat()]);
        world.run_until(10.0);
        is_erased.then(|| world.scheduler.erase(Some("long")));
        assert!(world.run_until(24.0 * HOUR_S));
        assert!(
            world.prefilled_tokens < world.prompt_tokens + 90_000,
            "{}",
            world.prefilled_tokens
        );
    }
}

#[test]
fn without_a_queue_a_model_is_still_swapped() {
    let request = |number, at_s| {
        Client::new(Submission::new("a", model(number, 1000)), [Turn::new(at_s, 0, 100, 1)])
    };
    let limits = Limits { queued_max: 0, ..limits(1 << 20, 0) };
    assert_eq!(run(limits, engine(1, 4096), vec![request(0, 0.0), request(1, 20.0)]).loads, 2);
}

#[test]
fn a_short_request_waits_for_neither_long_answers_nor_a_long_prefill() {
    let long_answers = || (0..4).map(|_| client("busy", [Turn::new(0.0, 0, 10, 20_000)])).collect();
    let long_prefill = |tokens| vec![client("busy", [Turn::new(0.0, 0, tokens, 1)])];
    // The second prefill leaves no room beside it. Within an account, the slices are longer.
    for (mut clients, account, limit_s) in [
        (long_answers(), "other", 1.0),
        (long_answers(), "busy", 20.0),
        (long_prefill(80_000), "other", 2.0),
        (long_prefill(80_000), "busy", 2.0),
        (long_prefill(99_950), "other", 3.0),
    ] {
        clients.push(client(account, [Turn::new(15.0, 0, 100, 20)]));
        let world = run(limits(1 << 20, 0), engine(4, 100_000), clients);
        let (_, answered_s) = world.clients.last().unwrap().answers[0];
        assert!(answered_s < limit_s, "{account}: {answered_s} s");
        assert!(world.prefilled_tokens < world.prompt_tokens + 100, "a pause loses nothing");
    }
}

#[test]
fn a_short_request_waits_little_whoever_came_first_and_whenever_it_arrives() {
    for (slots, long) in [
        (1, Turn::new(5.1, 0, 10, 400)),
        (1, Turn::new(5.1, 0, 2000, 1)),
        (4, Turn::new(5.1, 0, 2000, 1)),
    ] {
        for pause_s in [0.0, 0.1, 1.0, 4.0] {
            // Its first turn is running when the long request arrives.
            let short = client("short", [Turn::new(0.0, 0, 10, 8), Turn::new(pause_s, 0, 10, 1)]);
            let world = run(
                limits(1 << 20, 0),
                engine(slots, 4096),
                vec![short, client("long", [long.clone()])],
            );
            // 60 decode steps, or two batches of a prefill.
            let limit_s = if long.new == 10 { 1.5 } else { 0.65 };
            let waited_s = world.clients[0].answers[1].0;
            assert!(waited_s < limit_s, "{slots} {long:?} {pause_s}: {waited_s}");
        }
    }
}

#[test]
fn fairness_wastes_little_work_when_nothing_can_be_saved() {
    let agent = |number: usize| {
        client(&number.to_string(), [Turn::new(number as f64, 0, 30_000 + 10_000 * number, 200)])
    };
    let chat = client("chat", (0..50).map(|_| Turn::new(3.0, 0, 100, 20)));
    let world = run(limits(0, 0), engine(4, 100_000), (0..6).map(agent).chain([chat]).collect());
    assert!(world.prefilled_tokens < world.prompt_tokens * 5 / 4, "{}", world.prefilled_tokens);
}

#[test]
fn a_cancelled_prefill_keeps_its_progress() {
    let impatient = Turn { timeout_s: 20.0, ..Turn::new(0.0, 0, 50_000, 1) };
    let retry = Turn::new(30.0, usize::MAX, 0, 1);
    let between = client("b", [Turn::new(25.0, 0, 40_000, 1)]);
    let world =
        run(limits(1 << 20, 0), engine(4, 60_000), vec![client("a", [impatient, retry]), between]);
    assert_eq!((world.clients[0].answers.len(), world.prefilled_tokens), (1, 90_000));
}

#[test]
fn a_crash_loses_only_what_followed_the_last_checkpoint() {
    let turns = [(0.0, 10_000), (1.0, 100), (60.0, 100)];
    let turns = turns.map(|(pause_s, new)| Turn::new(pause_s, usize::MAX, new, 1));
    let mut world = World::new(limits(1 << 20, 0), engine(4, 20_000), vec![client("a", turns)]);
    world.run_until(30.0);
    world.crash();
    assert!(world.run_until(HOUR_S));
    assert_eq!(world.prefilled_tokens, 10_300);
}

#[test]
fn accounts_share_the_work_by_weight_however_many_requests_they_send() {
    let endless = |account: &str, weight| {
        let submission = Submission { weight, ..Submission::new(account, model(0, 0)) };
        Client::new(submission, (0..1000).map(|_| Turn::new(0.0, 0, 50, 300)))
    };
    let mut clients: Vec<_> = (0..6).map(|_| endless("many", 1)).collect();
    clients.extend([endless("one", 1), endless("heavy", 3), endless("heavy", 3)]);
    let mut world = World::new(limits(1 << 20, 0), engine(1, 4096), clients);
    world.run_until(HOUR_S);
    let generated = |range: std::ops::Range<usize>| {
        world.clients[range].iter().map(|it| it.generated).sum::<usize>() as f64
    };
    let shares = [generated(0..6), generated(7..9) / 3.0].map(|it| it / generated(6..7));
    assert!(shares.iter().all(|it| (0.8..1.25).contains(it)), "{shares:?}");
}

#[test]
fn an_endless_stream_of_short_requests_starves_nobody() {
    for account in ["short", "other"] {
        for (large_model, tokens) in [(model(0, 600), 4000), (model(1, 1000), 10)] {
            let short = |_| {
                let turns = (0..100_000).map(|_| Turn::new(0.0, 0, 100, 10));
                Client::new(Submission::new("short", model(0, 600)), turns)
            };
            let mut clients: Vec<_> = (0..8).map(short).collect();
            clients.push(Client::new(
                Submission::new(account, large_model),
                [Turn::new(10.0, 0, tokens, 90)],
            ));
            let mut world = World::new(limits(1 << 20, 0), engine(4, 4096), clients);
            world.run_until(300.0);
            assert_eq!(world.clients[8].answers.len(), 1, "{account} {tokens}");
        }
    }
}

#[test]
fn requests_for_the_loaded_model_go_first() {
    let alternating = (0..12).map(|number| {
        Client::new(Submission::new("a", model(number % 2, 1000)), [Turn::new(0.0, 0, 100, 400)])
    });
    assert_eq!(run(limits(0, 0), engine(4, 4096), alternating.collect()).loads, 2);
}

#[test]
fn a_request_that_waits_for_memory_blocks_no_other_model() {
    let request = |model, pause_s, output| {
        let turn = Turn { interruption: Interruption::Never, ..Turn::new(pause_s, 0, 10, output) };
        Client::new(Submission::new("a", model), [turn])
    };
    let encoder = model(2, 0);
    let clients = vec![
        request(model(0, 1000), 0.0, 3000),
        request(model(1, 1000), 6.0, 1),
        request(encoder, 7.0, 1),
    ];
    let world = run(limits(0, 0), engine(4, 4096), clients);
    let ends_s = [1, 2].map(|index| world.clients[index].answers[0].1);
    assert!(ends_s[0] > 60.0 && ends_s[1] < 10.0, "{ends_s:?}");
    assert_eq!(world.loads, 3);
}

#[test]
fn a_pinned_model_is_evicted_last() {
    for is_pinned in [false, true] {
        let request = |number, at_s| {
            Client::new(Submission::new("a", model(number, 500)), [Turn::new(at_s, 0, 10, 1)])
        };
        let clients = vec![request(0, 0.0), request(1, 10.0), request(2, 30.0), request(0, 40.0)];
        let mut world = World::new(limits(0, 0), engine(4, 4096), clients);
        world.run_until(20.0);
        world.scheduler.set_pinned(ModelId(0), is_pinned);
        assert!(world.run_until(HOUR_S));
        assert_eq!(world.loads, if is_pinned { 3 } else { 4 });
    }
}

#[test]
fn a_full_queue_rejects_the_account_with_the_most_requests() {
    let request = |account, at_s| client(account, [Turn::new(at_s, 0, 10, 50)]);
    let mut clients: Vec<_> =
        (0..10).map(|number| request("many", 10.0 + f64::from(number) / 20.0)).collect();
    clients.extend([request("one", 10.6), request("first", 0.0)]);
    clients
        .iter_mut()
        .flat_map(|it| &mut it.turns)
        .for_each(|it| it.interruption = Interruption::Never);
    let world = run(Limits { queued_max: 4, ..limits(0, 0) }, engine(1, 4096), clients);
    let rejected: Vec<_> = world.clients.iter().map(|it| it.rejected).collect();
    assert_eq!(rejected, [0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 0, 0]);
}

#[test]
fn answers_that_outgrow_the_cache_together_all_end() {
    for interruption in [Interruption::Resume, Interruption::Restart, Interruption::Never] {
        let turn = Turn { interruption, ..Turn::new(0.0, 0, 100, 1500) };
        let clients = (0..4).map(|_| client("a", [turn.clone()]));
        run(limits(1 << 20, 0), engine(4, 2048), clients.collect());
    }
}

#[test]
fn a_small_request_passes_a_blocked_one_that_it_does_not_delay() {
    let tool_call = Turn { interruption: Interruption::Restart, ..Turn::new(0.0, 0, 60_000, 8000) };
    let clients = vec![
        client("running", [tool_call]),
        client("blocked", [Turn::new(40.0, 0, 60_000, 1)]),
        client("chat", [Turn::new(150.0, 0, 100, 20)]),
    ];
    let world = run(limits(1 << 20, 0), engine(4, 100_000), clients);
    assert!(world.clients[2].answers[0].1 < 2.0, "{:?}", world.clients[2].answers);
}

#[test]
fn a_run_that_was_cancelled_at_once_does_not_inherit_the_slot() {
    let mut scheduler = Scheduler::new(limits(0, 0));
    let _keeps_model = scheduler.submit(Submission::new("owner", model(0, 0)));
    let engine = scheduler.attach_engine(ModelId(0), engine(1, 4096)).unwrap();
    let runs = [("a", 3), ("a", 3), ("b", 0), ("b", 3), ("b", 3)];
    let may_reuse = runs.map(|(account, processed)| {
        let id = scheduler.submit(Submission::new(account, model(0, 0))).unwrap();
        scheduler.enqueue(id, engine, Prompt::new(vec![1, 2, 3], 1, Interruption::Resume));
        // As an engine that cannot erase its slots.
        scheduler.finish_operation(0, Some(Outcome::Failed));
        let Status::Running(start) = scheduler.status(id) else { panic!("{account} waits") };
        scheduler.record(start.run, Progress::Prefill { length: 3, processed });
        scheduler.release(id);
        scheduler.end_run(start.run);
        start.may_reuse_cache
    });
    assert_eq!(may_reuse, [false, true, false, false, true]);
}

#[test]
fn a_restore_waits_until_a_starting_run_has_trimmed_its_slot() {
    let mut scheduler = Scheduler::new(limits(1 << 20, 0));
    let _keeps_model = scheduler.submit(Submission::new("owner", model(0, 0)));
    let engine = scheduler.attach_engine(ModelId(0), engine(4, 2048)).unwrap();
    let send = |scheduler: &mut Scheduler, account, length| {
        let id = scheduler.submit(Submission::new(account, model(0, 0))).unwrap();
        scheduler.enqueue(id, engine, Prompt::new((0..length).collect(), 1, Interruption::Resume));
        id
    };
    let answer = |scheduler: &mut Scheduler, account, length| {
        let id = send(scheduler, account, length);
        while let Some(operation) = scheduler.operation() {
            let outcome = match operation {
                Operation::Save { state, .. } => {
                    Outcome::Saved { tokens: state.conversation.size, bytes: 1 }
                }
                _ => Outcome::Done,
            };
            scheduler.finish_operation(0, Some(outcome));
        }
        let Status::Running(start) = scheduler.status(id) else { panic!("{account} waits") };
        (id, start.run)
    };
    for (account, length) in [("a", 1000), ("b", 1500)] {
        let (id, run) = answer(&mut scheduler, account, length);
        scheduler.record(run, Progress::Token);
        scheduler.end_run(run);
        scheduler.release(id);
    }
    let (_, run) = answer(&mut scheduler, "b", 900);
    send(&mut scheduler, "a", 1000);
    assert_eq!(scheduler.operation(), None);
    scheduler.record(run, Progress::Prefill { length: 900, processed: 899 });
    assert!(matches!(scheduler.operation(), Some(Operation::Restore { .. })));
}

#[test]
fn an_answer_is_not_paused_in_vain() {
    let clients = vec![
        client("a", [Turn::new(0.0, 0, 10, 3000)]),
        client("b", [Turn::new(20.0, 0, 9000, 1)]),
    ];
    let world = run(limits(1 << 20, 0), engine(1, 10_000), clients);
    assert!(world.starts <= 5, "{}", world.starts);
}

fn any_turn() -> impl Strategy<Value = Turn> {
    let interruptions = [Interruption::Resume, Interruption::Restart, Interruption::Never];
    let timeout_s = prop_oneof![4 => Just(f64::INFINITY), 1 => 0.0..3.0];
    let sizes = (0..3000_usize, 1..3000_usize, 1..1000_usize);
    (0.0..3.0, sizes, prop::sample::select(interruptions.to_vec()), timeout_s).prop_map(
        |(pause_s, (repeated, new, output), interruption, timeout_s)| Turn {
            pause_s,
            repeated,
            new,
            output,
            interruption,
            timeout_s,
        },
    )
}

fn any_client() -> impl Strategy<Value = Client> {
    (0..3_u8, 1..4_u8, 0..4_u64, any::<bool>(), prop::collection::vec(any_turn(), 1..6)).prop_map(
        |(account, weight, number, may_persist, turns)| {
            // Models 2 and 3 are one file in two engines.
            let model = ModelSpec {
                file: number.min(2),
                ..model(number, [0, 600, 600, 0][number as usize])
            };
            let submission = Submission::new(&account.to_string(), model);
            Client::new(Submission { weight, may_persist, ..submission }, turns)
        },
    )
}

proptest! {
    #[test]
    fn every_request_ends_within_the_limits_and_an_erasure_leaves_nothing(
        clients in prop::collection::vec(any_client(), 1..10),
        (slots, can_save) in (1..5_usize, prop::bool::weighted(0.8)),
        (memory_bytes, disk_bytes) in (0..20_000_u64, 0..20_000_u64),
        failure_period in prop_oneof![Just(0), 2..10_usize],
        (crash_s, erase_s) in (0.0..60.0, 0.0..60.0),
    ) {
        let patient = |it: &Client| it.turns.iter().filter(|it| it.timeout_s.is_infinite()).count();
        let expected: Vec<_> = clients.iter().map(patient).collect();
        let mut spec = engine(slots, 7000);
        spec.state_format.take_if(|_| !can_save);
        let mut world = World::new(limits(memory_bytes, disk_bytes), spec, clients);
        world.failure_period = failure_period;
        world.run_until(crash_s);
        world.crash();
        world.run_until(crash_s + erase_s);
        world.clients.iter_mut().filter(|it| &*it.submission.account == "0").for_each(|it| it.turns.clear());
        world.scheduler.erase(Some("0"));
        prop_assert!(world.run_until(HOUR_S), "somebody starves");
        prop_assert!(!world.holds_tokens_of("0"));
        prop_assert!(world.scheduler.cache_usage().memory_bytes <= memory_bytes);
        for (client, expected) in world.clients.iter().zip(expected) {
            prop_assert!(client.answers.len() >= expected || &*client.submission.account == "0");
        }
        world.scheduler.close();
        world.run_until(world.now_s + HOUR_S);
        prop_assert!(world.scheduler.is_closed());
    }
}
