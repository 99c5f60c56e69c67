//! Runs one turn of an agent (its handling of one event) in a fresh WebAssembly instance, within its granted resource
//! limits.
//!
//! An agent has no instance between turns, so an idle agent costs only its checkpoint, and a failed turn leaves nothing
//! to clean up.
//!
//! # Example
//!
//! Run the first turn of `wat`, a component in text format that echoes a JSON input. `NoHost` is a stub [`AgentHost`],
//! which this guest never calls.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use std::{sync::Arc, time::Duration};
//!
//! use bizra_agents::agent::{AgentEvent, AgentNextAction};
//! use bizra_agents::{permit::AgentCapabilityGrant, turn::{AgentInvocationInput, AgentInvocationEffects}};
//! use bizra_sandbox::{CompiledComponent, TURN_FUEL};
//! # use bizra_agents::turn::{ModelCompletionForAgent, AgentHost, HostFuture};
//! # struct NoHost;
//! # impl AgentHost for NoHost {
//! #     fn generate(&self, _: String, _: u64) -> HostFuture<'_, ModelCompletionForAgent> { unreachable!() }
//! #     fn learn_pattern(&self, _: String) -> HostFuture<'_, ()> { unreachable!() }
//! #     fn recall(&self, _: String) -> HostFuture<'_, Vec<String>> { unreachable!() }
//! #     fn list_agents(&self) -> HostFuture<'_, Vec<(String, String)>> { unreachable!() }
//! #     fn fetch(&self, _: url::Url) -> HostFuture<'_, String> { unreachable!() }
//! #     fn list_files(&self, _: String) -> HostFuture<'_, Vec<String>> { unreachable!() }
//! #     fn read_file(&self, _: String, _: String) -> HostFuture<'_, String> { unreachable!() }
//! # }
//! # let wat = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/scripted_guest.wat"))
//! #     .replace("IMPORT", "").replace("FUNCTION", "$storage \"log\"")
//! #     .replace("PARAMETERS", "i32 i32").replace("ARGUMENTS", "(local.get $at) (local.get $size)");
//!
//! let component = CompiledComponent::compile(wat.as_bytes())?;
//! let input = r#"{"text":"hello"}"#;
//! let turn = AgentInvocationInput {
//!     before: AgentInvocationEffects::default(),
//!     grant: AgentCapabilityGrant::default(),
//!     event: AgentEvent::Start(input.into()),
//!     now_ms: 0,
//!     timeout: Duration::from_secs(30),
//! };
//! let (effects, next) = component.invoke_agent(turn, Arc::new(NoHost)).await;
//! assert_eq!(next?, AgentNextAction::Reply(input.into()));
//! assert!(effects.usage.fuel > TURN_FUEL);
//! # Ok(()) }
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

use std::fmt;
use std::sync::Arc;

use bizra_agents::agent::{
    AgentError, AgentEvent, AgentNextAction, TEXT_BYTES_MAX, storage_bytes, storage_entry_bytes,
    truncate_log_line,
};
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::turn::{
    AgentHost, AgentInvocationEffects, AgentInvocationError, AgentInvocationInput,
    AgentInvocationOutcome, CODE_BYTES_MAX, check_imports,
};
use bizra_proof::envelope::PARENTS_MAX;
use tokio::task::coop::consume_budget;
use wasmtime::component::{Component, HasSelf, Linker};
use wasmtime::{Config, Engine, ResourceLimiter, Store, Trap, ensure};

use self::bindings::bizra::agent as wit;

mod bindings {
    wasmtime::component::bindgen!({
        path: "../agents/wit",
        imports: { default: async | trappable },
        exports: { default: async },
    });
}

/// Fixed wasmtime fuel (CPU budget) charged each time an agent handles an event. It accounts for the disk write, and
/// ensures that agents that only exchange messages also run out of fuel.
pub const TURN_FUEL: u64 = 1_000_000;

/// Wasmtime fuel (about one unit per instruction) that a guest consumes before it yields to other tasks and can be
/// cancelled: less than a millisecond.
const YIELD_FUEL: u64 = 1_000_000;

/// Maximum bytes that a guest passes to the host in one call.
const CALL_BYTES_MAX: usize = 1 << 20;

/// Maximum messages that an agent may send while handling one event.
const OUTBOX_MAX: usize = 16;

/// Minimum bytes deducted from an agent's I/O budget per request to the host, so that failed requests also use up
/// budget.
const REQUEST_BYTES: usize = 1024;

/// WebAssembly component of an agent, compiled and ready to instantiate.
pub struct CompiledComponent {
    imports: Vec<String>,
    instance_pre: bindings::AgentPre<GuestState>,
}

impl fmt::Debug for CompiledComponent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CompiledComponent").field("imports", &self.imports).finish_non_exhaustive()
    }
}

impl CompiledComponent {
    /// Compiles a component in binary or text format. Blocks, for many seconds if the component is large.
    ///
    /// # Errors
    /// When the input is too large, is not a component, or does not target the WIT world `agent`.
    pub fn compile(bytes: &[u8]) -> Result<Self, AgentError> {
        let compile = || {
            ensure!(
                bytes.len() <= CODE_BYTES_MAX,
                "the component is larger than {CODE_BYTES_MAX} bytes"
            );
            let mut config = Config::new();
            config.consume_fuel(true).wasm_memory64(false).wasm_backtrace_max_frames(None);
            // Make execution deterministic across machines.
            config.cranelift_nan_canonicalization(true).relaxed_simd_deterministic(true);
            let engine = Engine::new(&config)?;
            let component = Component::new(&engine, bytes)?;
            let mut linker = Linker::new(&engine);
            bindings::Agent::add_to_linker::<_, HasSelf<_>>(&mut linker, |guest| guest)?;
            let instance_pre = bindings::AgentPre::new(linker.instantiate_pre(&component)?)?;
            let component_type = component.component_type();
            let imports =
                component_type.imports(&engine).map(|(name, _)| name.to_owned()).collect();
            Ok(Self { imports, instance_pre })
        };
        compile().map_err(|error: wasmtime::Error| {
            AgentError::Invalid(truncate_log_line(&format!(
                "invalid agent component (see docs/agents.md): {error:#}"
            )))
        })
    }

    /// Names of the imported interfaces, such as `bizra:agent/model@0.1.0`.
    pub fn imports(&self) -> &[String] {
        &self.imports
    }

    /// Runs one turn: the agent handles one event in a fresh instance. Dropping the future stops the guest.
    pub async fn invoke_agent(
        &self,
        turn: AgentInvocationInput,
        host: Arc<dyn AgentHost>,
    ) -> AgentInvocationOutcome {
        let AgentInvocationInput { before: effects, grant, event, now_ms, timeout } = turn;
        // The host node may have narrowed the grant since the agent arrived.
        if let Err(error) = check_imports(&self.imports, &grant) {
            return (effects, Err(AgentInvocationError::Failed(error.to_string())));
        }
        let (total, used) = (grant.fuel, effects.usage.fuel);
        let fuel = total.saturating_sub(used).saturating_sub(TURN_FUEL);
        let storage_bytes = storage_bytes(&effects.storage);
        let guest = GuestState { effects, grant, host, now_ms, storage_bytes, memory_bytes: 0 };
        let mut store = Store::new(self.instance_pre.engine(), guest);
        store.limiter(|guest| guest);
        store.set_hostcall_fuel(CALL_BYTES_MAX);
        let turn = async {
            store.set_fuel(fuel)?;
            store.fuel_async_yield_interval(Some(YIELD_FUEL))?;
            let instance = self.instance_pre.instantiate_async(&mut store).await?;
            let next = instance.call_handle(&mut store, &event.into()).await?;
            let next = AgentNextAction::from(next.map_err(wasmtime::Error::msg)?);
            if let AgentNextAction::Reply(text)
            | AgentNextAction::Go(text)
            | AgentNextAction::Done(text) = &next
            {
                ensure!(
                    text.len() <= TEXT_BYTES_MAX,
                    "the agent's output has more than {TEXT_BYTES_MAX} bytes"
                );
            }
            Ok(next)
        };
        let next = match tokio::time::timeout(timeout, turn).await {
            Ok(next) => next.map_err(|error| to_agent_invocation_error(&error)),
            Err(_) => Err(AgentInvocationError::Failed(format!(
                "the agent invocation took more than {timeout:?} (agents.turn_seconds)"
            ))),
        };
        let fuel_left = store.get_fuel().unwrap_or(0);
        let mut effects = store.into_data().effects;
        effects.usage.fuel = total.saturating_sub(fuel_left).max(used);
        (effects, next)
    }
}

impl From<AgentEvent> for wit::types::Event {
    fn from(event: AgentEvent) -> Self {
        match event {
            AgentEvent::Start(input) => Self::Start(input),
            AgentEvent::Message(it) => {
                Self::Message(wit::types::Letter { sender: it.sender, text: it.text })
            }
            AgentEvent::Call(it) => {
                Self::Call(wit::types::ToolCall { name: it.name, arguments: it.arguments })
            }
            AgentEvent::Arrived(destination) => Self::Arrived(destination),
            AgentEvent::TripFailed(reason) => Self::TripFailed(reason),
            AgentEvent::Timer => Self::Timer,
        }
    }
}

impl From<wit::types::Next> for AgentNextAction {
    fn from(next: wit::types::Next) -> Self {
        match next {
            wit::types::Next::Wait => Self::Wait,
            wit::types::Next::Reply(text) => Self::Reply(text),
            wit::types::Next::Sleep(seconds) => Self::Sleep(seconds),
            wit::types::Next::Go(destination) => Self::Go(destination),
            wit::types::Next::Done(result) => Self::Done(result),
        }
    }
}

fn to_agent_invocation_error(error: &wasmtime::Error) -> AgentInvocationError {
    match (error.downcast_ref::<Trap>(), error.downcast_ref::<AgentInvocationError>()) {
        (Some(Trap::OutOfFuel), _) => AgentInvocationError::Spent("fuel".into()),
        (_, Some(error)) => error.clone(),
        _ => AgentInvocationError::Failed(truncate_log_line(&format!("{error:#}"))),
    }
}

/// Host-side state of one running WebAssembly instance: the agent's limits, usage and pending changes.
struct GuestState {
    effects: AgentInvocationEffects,
    grant: AgentCapabilityGrant,
    host: Arc<dyn AgentHost>,
    now_ms: u64,
    storage_bytes: u64,
    /// Total size in bytes of the instance's WebAssembly linear memories and tables; a component may have several.
    memory_bytes: u64,
}

/// Result of a host call. An outer error traps and ends the agent's invocation; an inner one is returned to the guest.
type HostCallResult<T> = wasmtime::Result<Result<T, String>>;

impl GuestState {
    fn charge_io_bytes(&mut self, bytes: usize) -> wasmtime::Result<()> {
        let usage = &mut self.effects.usage;
        usage.bytes = usage.bytes.saturating_add(bytes as u64);
        if usage.bytes > self.grant.bytes {
            Err(AgentInvocationError::Spent("bytes".into()).into())
        } else {
            Ok(())
        }
    }

    fn reserve_memory(&mut self, bytes: usize) -> wasmtime::Result<bool> {
        self.memory_bytes = self.memory_bytes.saturating_add(bytes as u64);
        let limit = self.grant.memory_bytes;
        ensure!(self.memory_bytes <= limit, "memory limit exceeded: memory_bytes = {limit}");
        Ok(true)
    }
}

impl ResourceLimiter for GuestState {
    fn memory_growing(
        &mut self,
        current_bytes: usize,
        desired_bytes: usize,
        _maximum_bytes: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.reserve_memory(desired_bytes.saturating_sub(current_bytes))
    }

    fn table_growing(
        &mut self,
        current_elements: usize,
        desired_elements: usize,
        _maximum_elements: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.reserve_memory(
            desired_elements.saturating_sub(current_elements).saturating_mul(size_of::<usize>()),
        )
    }

    fn instances(&self) -> usize {
        64
    }

    // Each memory reserves gigabytes of address space.
    fn memories(&self) -> usize {
        4
    }
}

impl wit::types::Host for GuestState {}

// These calls cost the guest little fuel but the host a copy, so they yield explicitly.
impl wit::storage::Host for GuestState {
    async fn get(&mut self, key: String) -> wasmtime::Result<Option<String>> {
        consume_budget().await;
        Ok(self.effects.storage.get(&key).cloned())
    }

    async fn set(&mut self, key: String, value: Option<String>) -> wasmtime::Result<()> {
        consume_budget().await;
        if let Some(old) = self.effects.storage.remove(&key) {
            self.storage_bytes -= storage_entry_bytes(&key, &old);
        }
        if let Some(value) = value {
            self.storage_bytes += storage_entry_bytes(&key, &value);
            let limit = self.grant.storage_bytes;
            ensure!(self.storage_bytes <= limit, "storage limit exceeded: storage_bytes = {limit}");
            self.effects.storage.insert(key, value);
        }
        Ok(())
    }

    async fn log(&mut self, line: String) -> wasmtime::Result<()> {
        consume_budget().await;
        self.effects.log.push(&line);
        Ok(())
    }
}

impl wit::model::Host for GuestState {
    async fn generate(&mut self, prompt: String, max_tokens: u32) -> HostCallResult<String> {
        // Only the model can count a prompt's tokens; estimate four bytes per token.
        let (tokens_used, prompt_tokens) = (self.effects.usage.tokens, prompt.len() as u64 / 4 + 1);
        let tokens_left =
            self.grant.tokens.saturating_sub(tokens_used).saturating_sub(prompt_tokens);
        if tokens_left == 0 {
            return Err(AgentInvocationError::Spent("tokens".into()).into());
        }
        let max_tokens = tokens_left.min(max_tokens.into());
        // Charge in advance: a rejected or cancelled completion also costs work.
        self.effects.usage.tokens += prompt_tokens + max_tokens;
        Ok(self.host.generate(prompt, max_tokens).await.map(|completion| {
            self.effects.usage.tokens = tokens_used.saturating_add(completion.tokens);
            let proofs = &mut self.effects.proofs;
            proofs.push(completion.proof);
            proofs.drain(..proofs.len().saturating_sub(PARENTS_MAX));
            completion.text
        }))
    }
}

impl wit::patterns::Host for GuestState {
    async fn learn(&mut self, text: String) -> HostCallResult<()> {
        self.charge_io_bytes(REQUEST_BYTES + text.len())?;
        Ok(self.host.learn_pattern(text).await)
    }

    async fn recall(&mut self, query: String) -> HostCallResult<Vec<String>> {
        self.charge_io_bytes(REQUEST_BYTES + query.len())?;
        let matches = self.host.recall(query).await;
        self.charge_io_bytes(matches.iter().flatten().map(String::len).sum())?;
        Ok(matches)
    }
}

impl wit::messages::Host for GuestState {
    async fn meet(&mut self) -> HostCallResult<Vec<(String, String)>> {
        self.charge_io_bytes(REQUEST_BYTES)?;
        Ok(self.host.list_agents().await)
    }

    async fn send(&mut self, to: String, text: String) -> wasmtime::Result<()> {
        ensure!(
            self.effects.outbox.len() < OUTBOX_MAX,
            "an agent may send at most {OUTBOX_MAX} messages per turn"
        );
        self.effects.outbox.push((to, text));
        Ok(())
    }
}

impl wit::web::Host for GuestState {
    async fn get(&mut self, url: String) -> HostCallResult<String> {
        self.charge_io_bytes(REQUEST_BYTES + url.len())?;
        let is_granted = |url: &url::Url| {
            matches!(url.scheme(), "http" | "https") && self.grant.hosts.contains(url.authority())
        };
        let Some(url) = url::Url::parse(&url).ok().filter(is_granted) else {
            return Ok(Err(
                "the URL is not an HTTP(S) URL on one of this agent's granted `hosts`".to_owned()
            ));
        };
        let text = self.host.fetch(url).await;
        self.charge_io_bytes(text.as_ref().map_or(0, String::len))?;
        Ok(text)
    }
}

const FOLDER_NOT_GRANTED: &str = "the directory is not one of the granted `folders` of this agent";

impl wit::files::Host for GuestState {
    async fn paths(&mut self, folder: String) -> HostCallResult<Vec<String>> {
        self.charge_io_bytes(REQUEST_BYTES + folder.len())?;
        if !self.grant.folders.contains(&folder) {
            return Ok(Err(FOLDER_NOT_GRANTED.to_owned()));
        }
        let paths = self.host.list_files(folder).await;
        self.charge_io_bytes(paths.iter().flatten().map(String::len).sum())?;
        Ok(paths)
    }

    async fn read(&mut self, folder: String, path: String) -> HostCallResult<String> {
        self.charge_io_bytes(REQUEST_BYTES + folder.len() + path.len())?;
        if !self.grant.folders.contains(&folder) {
            return Ok(Err(FOLDER_NOT_GRANTED.to_owned()));
        }
        let text = self.host.read_file(folder, path).await;
        self.charge_io_bytes(text.as_ref().map_or(0, String::len))?;
        Ok(text)
    }
}

impl wit::clock::Host for GuestState {
    async fn now(&mut self) -> wasmtime::Result<u64> {
        Ok(self.now_ms)
    }
}

impl wit::entropy::Host for GuestState {
    async fn draw(&mut self) -> wasmtime::Result<u64> {
        getrandom::u64().map_err(wasmtime::Error::msg)
    }
}
