//! Simulates 2 to 64 recorded coding agents and one chat user on one GPU for an hour, and prints a Markdown table.
//!
//! Usage: `cargo run --release -p bizra-gateway --example agent_traces -- TRACES.jsonl`
//!
//! Each line of the file has `requests`, a list of `[input tokens, output tokens, seconds of pause before it, tokens
//! repeated from the previous request, 1 if it ended in a tool call]`.

#[path = "../tests/simulation/world.rs"]
#[expect(dead_code, reason = "the tests use the rest")]
mod world;

use std::error::Error;
use std::io::Write;

use bizra_gateway::{
    CacheLimits, EngineSpec, Interruption, Limits, ModelId, ModelSpec, Submission,
};
use world::{Client, Turn, World};

const CONTEXT_TOKENS: usize = 200_000;

/// Size of a token in the KV cache, as in current hybrid models of about 30 billion parameters.
const BYTES_PER_TOKEN: u64 = 24 << 10;

/// Longest pause between two turns, so that the agents keep the GPU busy.
const PAUSE_MAX_S: f64 = 300.0;

const HOUR_S: f64 = 3600.0;

fn main() -> Result<(), Box<dyn Error>> {
    let path = std::env::args().nth(1).ok_or("pass the path of a file with traces")?;
    let mut traces = Vec::new();
    for line in std::fs::read_to_string(path)?.lines() {
        let trace: serde_json::Value = serde_json::from_str(line)?;
        let requests: Vec<(usize, usize, f64, usize, u8)> =
            serde_json::from_value(trace["requests"].clone())?;
        let fitting = requests.into_iter().take_while(|it| it.0 + it.1 < CONTEXT_TOKENS);
        let to_turn =
            |(input, output, pause_s, repeated, is_call): (usize, usize, f64, usize, u8)| Turn {
                interruption: if is_call == 1 {
                    Interruption::Restart
                } else {
                    Interruption::Resume
                },
                ..Turn::new(
                    pause_s.min(PAUSE_MAX_S),
                    repeated,
                    (input - repeated).max(1),
                    output.max(1),
                )
            };
        traces.push(fitting.map(to_turn).collect::<Vec<_>>());
    }
    let mut out = std::io::stdout();
    writeln!(
        out,
        "| agents | saved states | turns per hour | input reused | agents' wait, p50 and p95 | chat's wait, p95 | written |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|")?;
    for agents in [2, 4, 8, 16, 32, 64] {
        for (name, gib) in [("off", [0; 3]), ("16 GiB + disk", [16, 32, 100])] {
            let world = simulate(&traces, agents, gib.map(|it| it << 30));
            let waits = |clients: &[Client], percent: usize| {
                let mut waits: Vec<_> =
                    clients.iter().flat_map(|it| &it.answers).map(|it| it.0).collect();
                waits.sort_by(f64::total_cmp);
                waits.get(waits.len() * percent / 100).copied().unwrap_or(f64::NAN)
            };
            let (agent_clients, chat) = world.clients.split_at(agents);
            writeln!(
                out,
                "| {agents} | {name} | {} | {:.0} % | {:.1} s, {:.0} s | {:.1} s | {} GiB |",
                agent_clients.iter().map(|it| it.answers.len()).sum::<usize>(),
                100.0 - 100.0 * world.prefilled_tokens as f64 / world.prompt_tokens as f64,
                waits(agent_clients, 50),
                waits(agent_clients, 95),
                waits(chat, 95),
                world.written_bytes >> 30,
            )?;
        }
    }
    Ok(())
}

/// Runs `agents` agents of as many accounts, each through one trace after another, beside a person who chats.
fn simulate(
    traces: &[Vec<Turn>],
    agents: usize,
    [memory_bytes, disk_bytes, written_bytes_per_day]: [u64; 3],
) -> World {
    let model = ModelSpec { id: ModelId(0), file: 0, ram_bytes: 0, gpu_permille: 1000 };
    let agent = |number: usize| {
        let turns = traces.iter().skip(number).step_by(agents).flatten().cloned();
        Client::new(Submission::new(&format!("agent {number}"), model), turns)
    };
    let chat = (0..1000)
        .map(|turn| Turn::new(60.0, if turn % 10 == 0 { 0 } else { usize::MAX }, 300, 200));
    let clients = (0..agents).map(agent).chain([Client::new(Submission::new("chat", model), chat)]);
    let cache = CacheLimits { memory_bytes, disk_bytes, written_bytes_per_day, age_ms: i64::MAX };
    let limits = Limits { queued_max: 128, cache, ..Limits::default() };
    let state_format = Some("format".into());
    let spec = EngineSpec {
        slots: 4,
        capacity: CONTEXT_TOKENS,
        batch_tokens: 512,
        state_format,
        bytes_per_token: BYTES_PER_TOKEN,
    };
    let mut world = World::new(limits, spec, clients.collect());
    world.run_until(HOUR_S);
    world
}
