//! Latency of one sandboxed turn, compared with the same call on plain wasmtime without fuel or limits.
#![expect(clippy::print_stdout, reason = "it prints its figures")]

use std::sync::Arc;
use std::time::Instant;

use bizra_agents::permit::AgentCapabilityGrant;
use bizra_sandbox::CompiledComponent;
use wasmtime::component::{Component, Linker};
use wasmtime::{Engine, Store};

use self::bindings::bizra::agent::types::{Event, Next};

mod bindings {
    wasmtime::component::bindgen!("agent" in "../agents/wit");
}
#[path = "../tests/it/fixture.rs"]
mod fixture;
#[path = "../tests/it/scripted_guest.rs"]
mod scripted_guest;

const ROUNDS: usize = 10_000;

#[tokio::main(flavor = "current_thread")]
async fn main() -> wasmtime::Result<()> {
    let (text, engine) = (scripted_guest::scripted_guest_wat("storage"), Engine::default());
    let (component, mut linker) = (Component::new(&engine, &text)?, Linker::new(&engine));
    linker.define_unknown_imports_as_traps(&component)?;
    let (plain_pre, sandboxed) =
        (linker.instantiate_pre(&component)?, CompiledComponent::compile(text.as_bytes())?);
    let event = Event::Start("dhello".into());
    let mut times = [const { Vec::new() }; 3];
    // Interleaved, so that machine load affects all variants equally.
    for _ in 0..ROUNDS {
        let start = Instant::now();
        sandboxed
            .invoke_agent(
                fixture::turn(AgentCapabilityGrant::default(), "dhello"),
                Arc::new(fixture::Echo),
            )
            .await
            .1?;
        times[0].push(start.elapsed());

        let start = Instant::now();
        let mut store = Store::new(&engine, ());
        let instance = plain_pre.instantiate_async(&mut store).await?;
        let handle = instance.get_typed_func::<_, (Result<Next, String>,)>(&mut store, "handle")?;
        assert!(handle.call_async(&mut store, (&event,)).await?.0.is_ok());
        let reuse_start = Instant::now();
        assert!(handle.call_async(&mut store, (&event,)).await?.0.is_ok());
        let reuse_time = reuse_start.elapsed();
        drop(store);
        times[1].push(start.elapsed() - reuse_time);
        times[2].push(reuse_time);
    }
    let [turn, fresh, reused] = times.map(|mut samples| *samples.select_nth_unstable(ROUNDS / 2).1);
    println!("a turn, median: {turn:?}");
    for (name, time) in [("fresh", fresh), ("kept", reused)] {
        println!(
            "wasmtime alone, {name} instance: {time:?}; ratio {:.2}",
            turn.div_duration_f64(time)
        );
    }
    Ok(())
}
