//! Measures the per-answer cost of the usage ledger and the transparency log, and how they scale. An argument selects
//! one of: charges, keys, shares, log, events.

#![expect(clippy::print_stdout, reason = "it prints what it measured")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use axum::Router;
use axum::routing::{get, post};
use bizra_config::Config;
use bizra_domain::inference::admission::{AdmissionController, AdmissionLimits};
use bizra_domain::inference::fairness::RecentClientUsage;
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::route::{BackendLoad, RouteCandidate, RouteStep};
use bizra_domain::inference::{Tier, route};
use bizra_domain::ledger::{ApiKeyLimits, LOCAL_MACHINE, RequestTokenUpperBound, UsageCounters};
use bizra_domain::rate::ClientIdentity;
use bizra_omega::actors::hunter;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::event::{ConsensusEvent, Event, EventBus, InferenceEvent};
use bizra_omega::messages::handles::ActorHandles;
use bizra_omega::node;
use bizra_os::clock;
use bizra_proof::envelope::{EnvelopeDraft, EnvelopeId};
use bizra_proof::tlog::MerkleTree;
use bizra_store::Store;
use futures_util::future::join_all;
use redb::{Database, TableDefinition};

const KEYS: usize = 1000;
const ANSWER: &str = "data: {\"choices\":[{\"delta\":{\"content\":\"Good morning.\"},\"finish_reason\":\"stop\"}]}\n\ndata: [DONE]\n\n";

fn call_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(60))
}

fn median(mut samples: Vec<f64>) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}

fn time_us(work: impl FnOnce()) -> f64 {
    let started_at = Instant::now();
    work();
    started_at.elapsed().as_secs_f64() * 1e6
}

fn request(words: usize) -> bizra_domain::inference::InferenceRequest {
    let raw = RawInferenceRequest {
        prompt: "Say hello. ".repeat(1 + words),
        model: Some("m".into()),
        ..RawInferenceRequest::default()
    };
    raw.validate(&RequestLimits::default()).unwrap()
}

/// Seals envelopes alternately with and without a budget reservation and a charge.
async fn bench_charges(node: &ActorHandles, keys: &[ClientIdentity]) {
    let seal = async |is_charged: bool| {
        let number = getrandom::u64().unwrap();
        let (key, mut charge) = (keys[number as usize % KEYS], None);
        if is_charged {
            let reservation = node
                .accounts
                .reserve_token_budget(
                    key,
                    RequestTokenUpperBound { model: None, input_max: 9, output_max: 9 },
                )
                .await;
            charge = Some(Box::new(reservation.unwrap().create_usage_charge(
                LOCAL_MACHINE,
                "m",
                UsageCounters::for_request(9, 0, 9, Duration::ZERO),
            )));
        }
        let draft = EnvelopeDraft {
            id: EnvelopeId(u128::from(number).to_le_bytes()),
            timestamp_ms: clock::now_ms(),
            ttl_s: 60,
            audience: None,
            provenance: Vec::new(),
            constitution: [0; 32].into(),
            gates: None,
            payload: "Good morning.".into(),
        };
        node.envelope.create(call_deadline(), Box::new(draft), charge).await.unwrap().unwrap();
    };
    for (callers, rounds) in [(1, 4000), (64, 200)] {
        let mut times = [Vec::new(), Vec::new()];
        for round in 0..rounds {
            let started_at = Instant::now();
            join_all((0..callers).map(|_| seal(round % 2 == 1))).await;
            times[round % 2].push(started_at.elapsed().as_secs_f64() * 1e6 / f64::from(callers));
        }
        let [uncharged_us, charged_us] = times.map(median);
        println!(
            "{callers} callers: an envelope takes {uncharged_us:.0} us, with its charge {charged_us:.0} us"
        );
    }
}

async fn bench_many_keys(node: &ActorHandles, keys: &[ClientIdentity]) {
    let caller = async |first: usize| {
        let mut tokens = vec![0; KEYS];
        for number in (first..100_000).step_by(64) {
            let (key, request) = (number % KEYS, Box::new(request(number % 7)));
            let answer = node
                .inference
                .generate(call_deadline(), number.to_string(), keys[key], request, None, None)
                .await;
            let generated = answer.unwrap().unwrap().generated;
            tokens[key] += (generated.prompt_tokens + generated.completion_tokens) as u64;
        }
        tokens
    };
    let (started_at, tokens_by_caller) = (Instant::now(), join_all((0..64).map(&caller)).await);
    let report = node.ledger.usage(call_deadline(), 2).await.unwrap().unwrap();
    assert!(report.balanced && report.usage.len() == KEYS);
    for line in &report.usage {
        let key: usize = line.account["key:".len()..].parse().unwrap();
        assert_eq!(
            (line.usage.requests, line.usage.total_tokens()),
            (100, tokens_by_caller.iter().map(|it| it[key]).sum())
        );
    }
    println!(
        "100000 answers for {KEYS} keys in {:.0?}: the ledger matches the callers' token counts exactly",
        started_at.elapsed()
    );
}

/// Measures fair queuing of 1,000 requests from 1,000 clients: each is routed, queued, and admitted by its share.
fn bench_fair_queuing() {
    for count in [10, 100, 1000] {
        let new_controller =
            |_| AdmissionController::new(AdmissionLimits { parallel: 1, queued_max: 1000 });
        let (mut controllers, mut usage): (Vec<_>, _) =
            ((0..count).map(new_controller).collect(), RecentClientUsage::default());
        let status = BackendLoad {
            is_breaker_open: false,
            load: 0.0,
            time_to_first_token: None,
            has_cached_prefix: false,
        };
        let mut candidates = vec![
            RouteCandidate {
                tier: Tier::Local,
                models: Vec::new(),
                status,
                is_last_resort: false
            };
            count
        ];
        let (complexity, mut assignments) = (request(0).complexity, Vec::new());
        let elapsed_us = time_us(|| {
            for round in 0..1000 {
                let RouteStep::Try(index) = route::plan_route(
                    Some(Tier::Local),
                    None,
                    complexity,
                    &candidates,
                    round,
                    false,
                )
                .unwrap()[0] else {
                    continue;
                };
                controllers[index].admit(ClientIdentity::V6(round as u64), Duration::MAX);
                candidates[index].status.load = controllers[index].load_factor();
                assignments.push((ClientIdentity::V6(round as u64), index));
            }
            for (client, index) in assignments {
                usage.record_request_cost(client, index, 1.0);
                black_box(controllers[index].release(None, &usage));
            }
        });
        println!("1000 requests over {count} backends: {:.1} ms", elapsed_us / 1000.0);
    }
}

/// Measures the transparency log. Writes the tree directly, since ten million envelopes would take hours; the hash
/// values do not affect the cost.
fn bench_transparency_log() {
    let tree = TableDefinition::<(u8, u64), &[u8; 32]>::new("log_tree");
    for size in [10_000, 100_000, 1_000_000, 10_000_000_u64] {
        let dir = tempfile::tempdir().unwrap();
        drop(Store::open(dir.path(), 0).unwrap());
        let db = Database::open(dir.path().join("node.redb")).unwrap();
        let append = |entries: std::ops::Range<u64>| {
            let mut write = db.begin_write().unwrap();
            write.set_quick_repair(true);
            write
                .open_table(TableDefinition::<u8, u64>::new("envelope"))
                .unwrap()
                .insert(0, entries.end)
                .unwrap();
            for level in
                (0..4_u8).filter(|level| entries.start >> (8 * level) < entries.end >> (8 * level))
            {
                let mut table = write.open_table(tree).unwrap();
                (entries.start >> (8 * level)..entries.end >> (8 * level))
                    .for_each(|index| drop(table.insert((level, index), &[1; 32]).unwrap()));
            }
            write.commit().unwrap();
        };
        append(0..size);
        let append_us = (size..size + 301)
            .map(|index| time_us(|| append(index..index + 1)) - time_us(|| append(index..index)));
        let append_us = median(append_us.collect());
        drop(db);
        let store = Store::open(dir.path(), 0).unwrap();
        let prove = |index| {
            MerkleTree::new(size, |tile| store.read_merkle_tile(tile, false).map(Option::unwrap))
                .inclusion_proof(index)
                .unwrap()
        };
        let proof_us = median(
            (0..501)
                .map(|index| time_us(|| drop(black_box(prove(index * (size / 501))))))
                .collect(),
        );
        println!(
            "{size} entries: one more adds {append_us:.0} us to a commit, a proof takes {proof_us:.0} us"
        );
    }
}

#[tokio::main]
async fn main() {
    let filter = std::env::args().nth(1).filter(|it| !it.starts_with('-'));
    let is_selected = |name| filter.as_ref().is_none_or(|it| it == name);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server =
        format!("name = 'mock'\nparallel = 64\nurl = 'http://{}'", listener.local_addr().unwrap());
    let answer = post(async |_: String| ([("content-type", "text/event-stream")], ANSWER));
    let routes = Router::new()
        .route("/v1/models", get(r#"{"data":[{"id":"m"}]}"#))
        .route("/v1/chat/completions", answer);
    tokio::spawn(axum::serve(listener, routes).into_future());
    let (dir, mut config) = (tempfile::tempdir().unwrap(), Config::default());
    (config.node.data_dir, config.inference.openai) =
        (dir.path().to_owned(), vec![toml::from_str(&server).unwrap()]);
    let node = node::start_in_process(config).await.unwrap();
    let mut keys = Vec::new();
    for name in 0..KEYS {
        let limits = ApiKeyLimits { tokens_per_day: Some(1 << 30), ..ApiKeyLimits::default() };
        let new_key = node
            .handles()
            .ledger
            .create_key(call_deadline(), name.to_string(), limits)
            .await
            .unwrap()
            .unwrap();
        keys.push(
            node.handles().accounts.authenticate(new_key.secret.unwrap().as_bytes()).unwrap(),
        );
    }
    if is_selected("keys") {
        bench_many_keys(node.handles(), &keys).await;
    }
    if is_selected("charges") {
        bench_charges(node.handles(), &keys).await;
    }
    node.shutdown().await;
    is_selected("shares").then(bench_fair_queuing);
    is_selected("events").then(bench_events);
    is_selected("log").then(bench_transparency_log);
}

/// Measures the cost of publishing an event while the hunter's subscriptions lag as far as possible.
fn bench_events() {
    let events = EventBus::new(Default::default());
    let _subscriptions = hunter::TOPICS.map(|topic| events.subscribe(topic));
    let measure = |name: &str, event: fn() -> Event| {
        let publish = |_| events.publish(black_box(event()));
        let nanoseconds =
            median((0..999).map(|_| time_us(|| (0..1000).for_each(publish))).collect());
        println!("{name}: {nanoseconds:.0} ns");
    };
    measure("inference event (hunter not subscribed)", || {
        Event::Inference(InferenceEvent::Started { request_id: String::new() })
    });
    measure("consensus event (hunter subscribed)", || {
        Event::Consensus(ConsensusEvent::Block { height: 1, round: 0 })
    });
}
