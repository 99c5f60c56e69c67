//! Runs one turn of an agent in a fresh WebAssembly instance, within its permit.
//!
//! An agent has no instance between turns. So an idle agent costs its checkpoint and nothing else, and a turn
//! that fails leaves nothing to clean up.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bindings::bizra::agent as wit;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::PARENTS_MAX;
use tokio::task::coop::consume_budget;
use wasmtime::component::{Component, HasSelf, Linker};
use wasmtime::{Config, Engine, ResourceLimiter, Store, Trap, ensure};

use crate::agent::{Agent, AgentError, AgentLog, Event, Next, TEXT_BYTES_MAX, clip, entry_bytes};
use crate::permit::{Grant, Usage};

#[expect(missing_docs, reason = "generated from the WIT file, which has the documentation")]
pub(crate) mod bindings {
    wasmtime::component::bindgen!({
        imports: { default: async | trappable },
        exports: { default: async },
        additional_derives: [PartialEq, serde::Serialize, serde::Deserialize],
    });
}

/// Bytes of a component. One with a Python interpreter has about 20 MiB.
pub const CODE_BYTES_MAX: usize = 32 << 20;

/// What a turn costs beside its instructions. It is a write to the disk, and agents that only send messages
/// to each other must run out too.
pub const TURN_FUEL: u64 = 1_000_000;

/// Fuel after which a guest lets other tasks run and can be stopped: less than a millisecond.
const YIELD_FUEL: u64 = 1_000_000;

/// Bytes that a guest hands to the host in one call.
const CALL_BYTES_MAX: usize = 1 << 20;

/// Messages that one turn sends.
const OUTBOX_MAX: usize = 16;

/// What a request to the place costs at least, in bytes, so that failed ones are not free.
const REQUEST_BYTES: usize = 1024;

/// What the place answers, or why it does not, in words for the guest.
pub type HostAnswer<'a, T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send + 'a>>;

/// An answer of a model.
#[derive(Debug)]
pub struct Completion {
    /// Its text.
    pub text: String,
    /// Tokens of prompt and text.
    pub tokens: u64,
    /// Id and content hash of its envelope.
    pub proof: (String, String),
}

/// What a place does for a guest. The sandbox has checked the permit before it asks.
pub trait Host: Send + Sync {
    /// Asks a model.
    fn generate(&self, prompt: String, max_tokens: u64) -> HostAnswer<'_, Completion>;
    /// Adds to pattern memory.
    fn learn(&self, text: String) -> HostAnswer<'_, ()>;
    /// Searches pattern memory.
    fn recall(&self, query: String) -> HostAnswer<'_, Vec<String>>;
    /// Lists id and name of the other agents that take messages.
    fn meet(&self) -> HostAnswer<'_, Vec<(String, String)>>;
    /// Fetches a text.
    fn fetch(&self, url: url::Url) -> HostAnswer<'_, String>;
    /// Lists the files of a folder.
    fn paths(&self, folder: String) -> HostAnswer<'_, Vec<String>>;
    /// Reads a file, which must be inside the folder.
    fn read(&self, folder: String, path: String) -> HostAnswer<'_, String>;
}

/// Why a turn came to nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TurnError {
    /// An amount of the permit is used up, which ends the agent.
    #[error("its permit is spent: {0}")]
    Spent(&'static str),
    /// The guest trapped, returned an error or took too long.
    #[error("{0}")]
    Failed(String),
}

/// What a turn has done. Usage and log count also when it fails.
#[derive(Clone, Debug, PartialEq)]
pub struct Effects {
    /// The agent's usage, with this turn.
    pub usage: Usage,
    /// Its log, with this turn.
    pub log: AgentLog,
    /// Its new checkpoint.
    pub storage: BTreeMap<String, String>,
    /// See [`Agent::proofs`].
    pub proofs: Vec<(String, String)>,
    /// Receiver and text of each message.
    pub outbox: Vec<(String, String)>,
}

impl Effects {
    /// Those of a turn that does nothing.
    pub fn none(agent: &Agent) -> Self {
        let (log, storage, proofs) =
            (agent.log.clone(), agent.storage.clone(), agent.proofs.clone());
        Self { usage: agent.usage, log, storage, proofs, outbox: Vec::new() }
    }
}

/// A compiled component.
pub struct Code {
    digest: String,
    bytes: Vec<u8>,
    imports: Vec<String>,
    linked: bindings::AgentPre<Guest>,
}

impl fmt::Debug for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Code").field("digest", &self.digest).finish_non_exhaustive()
    }
}

/// What a permit names a component by.
pub fn code_digest(bytes: &[u8]) -> String {
    domain_separated_digest(bytes).to_hex()
}

impl Code {
    /// Compiles a component in the binary or the text format. Blocks, for a large one for many seconds.
    ///
    /// # Errors
    /// When it is too large, no component, or not of the world `agent`.
    pub fn compile(bytes: Vec<u8>) -> Result<Self, AgentError> {
        let compile = || {
            ensure!(bytes.len() <= CODE_BYTES_MAX, "it has more than {CODE_BYTES_MAX} bytes");
            let mut config = Config::new();
            config.consume_fuel(true).wasm_memory64(false).wasm_backtrace_max_frames(None);
            // The same turn gives the same bytes on every machine.
            config.cranelift_nan_canonicalization(true).relaxed_simd_deterministic(true);
            let engine = Engine::new(&config)?;
            let component = Component::new(&engine, &bytes)?;
            let mut linker = Linker::new(&engine);
            bindings::Agent::add_to_linker::<_, HasSelf<_>>(&mut linker, |guest| guest)?;
            let linked = bindings::AgentPre::new(linker.instantiate_pre(&component)?)?;
            let kind = component.component_type();
            let imports = kind.imports(&engine).map(|(name, _)| name.to_owned()).collect();
            Ok(Self { digest: code_digest(&bytes), bytes, imports, linked })
        };
        compile().map_err(|error: wasmtime::Error| {
            AgentError::Invalid(clip(&format!(
                "the code is no agent (see docs/agents.md): {error:#}"
            )))
        })
    }

    /// See [`code_digest`].
    pub fn digest(&self) -> &str {
        &self.digest
    }

    /// What it was compiled from. Only this travels: compiled code from elsewhere could do anything.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Checks that it imports nothing beyond `grant`.
    ///
    /// # Errors
    /// With the import and the key that would grant it.
    pub fn check(&self, grant: &Grant) -> Result<(), AgentError> {
        for import in &self.imports {
            let key = match import.split(['/', '@']).nth(1) {
                Some("model") if grant.tokens == 0 => "tokens",
                Some("patterns") if !grant.patterns => "patterns",
                Some("messages") if !grant.messages => "messages",
                Some("web") if grant.hosts.is_empty() => "hosts",
                Some("files") if grant.folders.is_empty() => "folders",
                Some("clock") if !grant.clock => "clock",
                Some("entropy") if !grant.random => "random",
                _ => continue,
            };
            return Err(AgentError::Invalid(format!(
                "the code imports {import}, but `{key}` is not granted"
            )));
        }
        Ok(())
    }

    /// Has `agent` handle `event` within `grant` and `limit`. Dropping the future stops the guest.
    pub async fn run(
        &self,
        agent: &Agent,
        grant: Grant,
        event: &Event,
        host: Arc<dyn Host>,
        now_ms: u64,
        limit: Duration,
    ) -> (Effects, Result<Next, TurnError>) {
        let effects = Effects::none(agent);
        // The place may have narrowed its grant since the agent came.
        if let Err(error) = self.check(&grant) {
            return (effects, Err(TurnError::Failed(error.to_string())));
        }
        let (total, storage_bytes) = (grant.fuel, agent.storage_bytes());
        let fuel = total.saturating_sub(agent.usage.fuel).saturating_sub(TURN_FUEL);
        let guest = Guest { effects, grant, host, now_ms, storage_bytes, memory_bytes: 0 };
        let mut store = Store::new(self.linked.engine(), guest);
        store.limiter(|guest| guest);
        store.set_hostcall_fuel(CALL_BYTES_MAX);
        let turn = async {
            store.set_fuel(fuel)?;
            store.fuel_async_yield_interval(Some(YIELD_FUEL))?;
            let instance = self.linked.instantiate_async(&mut store).await?;
            let next =
                instance.call_handle(&mut store, event).await?.map_err(wasmtime::Error::msg)?;
            if let Next::Reply(text) | Next::Go(text) | Next::Done(text) = &next {
                ensure!(
                    text.len() <= TEXT_BYTES_MAX,
                    "its answer has more than {TEXT_BYTES_MAX} bytes"
                );
            }
            Ok(next)
        };
        let next = match tokio::time::timeout(limit, turn).await {
            Ok(next) => next.map_err(|error| explain(&error)),
            Err(_) => Err(TurnError::Failed(format!(
                "the turn took more than {limit:?} (agents.turn_seconds)"
            ))),
        };
        let left = store.get_fuel().unwrap_or(0);
        let mut effects = store.into_data().effects;
        effects.usage.fuel = total.saturating_sub(left).max(agent.usage.fuel);
        (effects, next)
    }
}

fn explain(error: &wasmtime::Error) -> TurnError {
    match (error.downcast_ref::<Trap>(), error.downcast_ref::<TurnError>()) {
        (Some(Trap::OutOfFuel), _) => TurnError::Spent("fuel"),
        (_, Some(error)) => error.clone(),
        _ => TurnError::Failed(clip(&format!("{error:#}"))),
    }
}

/// The host's side of one instance.
struct Guest {
    effects: Effects,
    grant: Grant,
    host: Arc<dyn Host>,
    now_ms: u64,
    storage_bytes: u64,
    /// Of all memories and tables together: a component may have several.
    memory_bytes: u64,
}

/// An outer error ends the turn; an inner one is for the guest.
type Fallible<T> = wasmtime::Result<Result<T, String>>;

impl Guest {
    fn charge(&mut self, bytes: usize) -> wasmtime::Result<()> {
        let usage = &mut self.effects.usage;
        usage.bytes = usage.bytes.saturating_add(bytes as u64);
        if usage.bytes > self.grant.bytes { Err(TurnError::Spent("bytes").into()) } else { Ok(()) }
    }

    fn grow(&mut self, bytes: usize) -> wasmtime::Result<bool> {
        self.memory_bytes = self.memory_bytes.saturating_add(bytes as u64);
        let most = self.grant.memory_bytes;
        ensure!(self.memory_bytes <= most, "it needs more than memory_bytes = {most}");
        Ok(true)
    }
}

impl ResourceLimiter for Guest {
    fn memory_growing(
        &mut self,
        now: usize,
        wanted: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.grow(wanted.saturating_sub(now))
    }

    fn table_growing(
        &mut self,
        now: usize,
        wanted: usize,
        _: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.grow(wanted.saturating_sub(now).saturating_mul(size_of::<usize>()))
    }

    fn instances(&self) -> usize {
        64
    }

    // Each reserves gigabytes of addresses.
    fn memories(&self) -> usize {
        4
    }
}

impl wit::types::Host for Guest {}

// These calls cost the guest little fuel and the host a copy, so they yield by themselves.
impl wit::storage::Host for Guest {
    async fn get(&mut self, key: String) -> wasmtime::Result<Option<String>> {
        consume_budget().await;
        Ok(self.effects.storage.get(&key).cloned())
    }

    async fn set(&mut self, key: String, value: Option<String>) -> wasmtime::Result<()> {
        consume_budget().await;
        if let Some(old) = self.effects.storage.remove(&key) {
            self.storage_bytes -= entry_bytes(&key, &old);
        }
        if let Some(value) = value {
            self.storage_bytes += entry_bytes(&key, &value);
            let most = self.grant.storage_bytes;
            ensure!(self.storage_bytes <= most, "it stores more than storage_bytes = {most}");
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

impl wit::model::Host for Guest {
    async fn generate(&mut self, prompt: String, max_tokens: u32) -> Fallible<String> {
        // Only the model knows the tokens of a prompt; they have about four bytes.
        let (before, prompt_tokens) = (self.effects.usage.tokens, prompt.len() as u64 / 4 + 1);
        let left = self.grant.tokens.saturating_sub(before).saturating_sub(prompt_tokens);
        if left == 0 {
            return Err(TurnError::Spent("tokens").into());
        }
        let max_tokens = left.min(max_tokens.into());
        // Paid in advance: an answer that is refused or cut off was work too.
        self.effects.usage.tokens += prompt_tokens + max_tokens;
        Ok(self.host.generate(prompt, max_tokens).await.map(|completion| {
            self.effects.usage.tokens = before.saturating_add(completion.tokens);
            let proofs = &mut self.effects.proofs;
            proofs.push(completion.proof);
            proofs.drain(..proofs.len().saturating_sub(PARENTS_MAX));
            completion.text
        }))
    }
}

impl wit::patterns::Host for Guest {
    async fn learn(&mut self, text: String) -> Fallible<()> {
        self.charge(REQUEST_BYTES + text.len())?;
        Ok(self.host.learn(text).await)
    }

    async fn recall(&mut self, query: String) -> Fallible<Vec<String>> {
        self.charge(REQUEST_BYTES + query.len())?;
        let found = self.host.recall(query).await;
        self.charge(found.iter().flatten().map(String::len).sum())?;
        Ok(found)
    }
}

impl wit::messages::Host for Guest {
    async fn meet(&mut self) -> Fallible<Vec<(String, String)>> {
        self.charge(REQUEST_BYTES)?;
        Ok(self.host.meet().await)
    }

    async fn send(&mut self, to: String, text: String) -> wasmtime::Result<()> {
        ensure!(
            self.effects.outbox.len() < OUTBOX_MAX,
            "a turn sends at most {OUTBOX_MAX} messages"
        );
        self.effects.outbox.push((to, text));
        Ok(())
    }
}

impl wit::web::Host for Guest {
    async fn get(&mut self, url: String) -> Fallible<String> {
        self.charge(REQUEST_BYTES + url.len())?;
        let is_granted = |url: &url::Url| {
            matches!(url.scheme(), "http" | "https") && self.grant.hosts.contains(url.authority())
        };
        let Some(url) = url::Url::parse(&url).ok().filter(is_granted) else {
            return Ok(Err("this is no address at one of the granted `hosts`".to_owned()));
        };
        let text = self.host.fetch(url).await;
        self.charge(text.as_ref().map_or(0, String::len))?;
        Ok(text)
    }
}

const NO_FOLDER: &str = "this is none of the granted `folders`";

impl wit::files::Host for Guest {
    async fn paths(&mut self, folder: String) -> Fallible<Vec<String>> {
        self.charge(REQUEST_BYTES + folder.len())?;
        if !self.grant.folders.contains(&folder) {
            return Ok(Err(NO_FOLDER.to_owned()));
        }
        let paths = self.host.paths(folder).await;
        self.charge(paths.iter().flatten().map(String::len).sum())?;
        Ok(paths)
    }

    async fn read(&mut self, folder: String, path: String) -> Fallible<String> {
        self.charge(REQUEST_BYTES + folder.len() + path.len())?;
        if !self.grant.folders.contains(&folder) {
            return Ok(Err(NO_FOLDER.to_owned()));
        }
        let text = self.host.read(folder, path).await;
        self.charge(text.as_ref().map_or(0, String::len))?;
        Ok(text)
    }
}

impl wit::clock::Host for Guest {
    async fn now(&mut self) -> wasmtime::Result<u64> {
        Ok(self.now_ms)
    }
}

impl wit::entropy::Host for Guest {
    async fn draw(&mut self) -> wasmtime::Result<u64> {
        getrandom::u64().map_err(wasmtime::Error::msg)
    }
}
