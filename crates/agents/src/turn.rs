//! One turn of an agent: its input, the host calls it may make, and its effects.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use bizra_proof::digest::domain_separated_digest;
use serde::{Deserialize, Serialize};

use crate::agent::{Agent, AgentError, AgentEvent, AgentLog, AgentNextAction};
use crate::permit::{AgentCapabilityGrant, AgentUsage};

/// Maximum size of an agent's WebAssembly component, in bytes. One with a Python interpreter has about 20 MiB.
pub const CODE_BYTES_MAX: usize = 32 << 20;

/// Input for one invocation of a sandboxed agent: the event to handle, and the agent's state and limits.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgentInvocationInput {
    /// State of the agent before this invocation; see [`AgentInvocationEffects::unchanged`].
    pub before: AgentInvocationEffects,
    /// The agent's capabilities and quotas on this node.
    pub grant: AgentCapabilityGrant,
    /// The event to handle.
    pub event: AgentEvent,
    /// Start of the agent invocation, in Unix milliseconds.
    pub now_ms: u64,
    /// Wall-clock limit of the agent invocation, including host calls.
    pub timeout: Duration,
}

/// Result of one agent invocation: its side effects, and its next action or error.
pub type AgentInvocationOutcome =
    (AgentInvocationEffects, Result<AgentNextAction, AgentInvocationError>);

/// Future returned by a call from a WebAssembly agent to the node. The error text is passed to the agent.
pub type HostFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, String>> + Send + 'a>>;

/// Text that a model generated for a sandboxed agent, with its token count and envelope id.
#[derive(Debug, Serialize, Deserialize)]
pub struct ModelCompletionForAgent {
    /// Generated text.
    pub text: String,
    /// Total number of prompt and completion tokens.
    pub tokens: u64,
    /// Id and content hash of the completion's signed envelope.
    pub proof: (String, String),
}

/// Functions that the node provides to a sandboxed agent. The sandbox checks the agent's permit before it calls them.
pub trait AgentHost: Send + Sync {
    /// Generates a completion.
    fn generate(&self, prompt: String, max_tokens: u64) -> HostFuture<'_, ModelCompletionForAgent>;
    /// Stores `text` in the node's pattern memory (semantic text store).
    fn learn_pattern(&self, text: String) -> HostFuture<'_, ()>;
    /// Returns the texts in pattern memory that are most similar to `query`.
    fn recall(&self, query: String) -> HostFuture<'_, Vec<String>>;
    /// Lists id and name of the other agents that accept messages.
    fn list_agents(&self) -> HostFuture<'_, Vec<(String, String)>>;
    /// Fetches a URL and returns the body as text.
    fn fetch(&self, url: url::Url) -> HostFuture<'_, String>;
    /// Lists the files in `folder`, a directory that the agent has permission to read.
    fn list_files(&self, folder: String) -> HostFuture<'_, Vec<String>>;
    /// Reads the file at `path` inside `folder`, a directory that the agent has permission to read.
    fn read_file(&self, folder: String, path: String) -> HostFuture<'_, String>;
}

/// Failure of an agent while it handles an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AgentInvocationError {
    /// The agent has used up one of its resource quotas, and is terminated.
    #[error("the agent exhausted a quota: {0}")]
    Spent(String),
    /// The agent's WebAssembly code trapped, returned an error or took too long.
    #[error("{0}")]
    Failed(String),
}

/// Side effects of one invocation of a sandboxed agent. Resource usage and log lines are kept even if it fails.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct AgentInvocationEffects {
    /// The agent's cumulative resource usage, including this invocation.
    pub usage: AgentUsage,
    /// The agent's log lines, including those written during this invocation.
    pub log: AgentLog,
    /// The agent's key-value storage, including the changes of this invocation.
    pub storage: BTreeMap<String, String>,
    /// Envelope id and content hash of the latest model answers; see [`Agent::proofs`].
    pub proofs: Vec<(String, String)>,
    /// Recipient and text of each message that the agent sent.
    pub outbox: Vec<(String, String)>,
}

impl AgentInvocationEffects {
    /// Returns the effects of an agent invocation that changes nothing.
    pub fn unchanged(agent: &Agent) -> Self {
        let (log, storage, proofs) =
            (agent.log.clone(), agent.storage.clone(), agent.proofs.clone());
        Self { usage: agent.usage, log, storage, proofs, outbox: Vec::new() }
    }
}

/// Returns the digest that identifies a WebAssembly component in an agent's permit.
pub fn wasm_component_digest(bytes: &[u8]) -> String {
    domain_separated_digest(bytes).to_hex()
}

/// Checks that `grant` allows every host interface that an agent's WebAssembly component imports.
///
/// # Errors
/// [`AgentError::Invalid`] with the import and the permit field that would allow it.
pub fn check_imports(imports: &[String], grant: &AgentCapabilityGrant) -> Result<(), AgentError> {
    for import in imports {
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
            "the agent's code imports {import}, but `{key}` is not granted"
        )));
    }
    Ok(())
}
