//! Capabilities and quotas of an agent, and the signed permit that grants them.

use std::collections::BTreeSet;

use bizra_proof::identity::{PublicKey, Signature, SignaturePurpose};
use bizra_proof::json::to_canonical_bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use crate::agent::AgentError;

/// Maximum lifetime of an agent: 366 days, in seconds.
pub const LIFETIME_S_MAX: u64 = 366 * 86_400;

/// Capabilities and quotas granted to a sandboxed agent. Quotas cover the agent's whole lifetime. Unknown fields are
/// rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = AgentGrant)]
pub struct AgentCapabilityGrant {
    /// Compute quota in Wasmtime fuel: about one unit per instruction, plus a million per invocation.
    pub fuel: u64,
    /// Quota of prompt and completion tokens; 0 denies access to models.
    pub tokens: u64,
    /// I/O quota in bytes. Covers file reads, URL fetches, and reads and writes of the node's semantic text store.
    pub bytes: u64,
    /// Maximum number of migrations to other nodes that the agent may start.
    pub trips: u64,
    /// Lifetime in seconds; at most a year.
    pub seconds: u64,
    /// Memory limit while the agent runs, in bytes; at most 1 GiB.
    pub memory_bytes: u64,
    /// Size limit of the agent's key-value storage, in bytes; at most 256 KiB.
    pub storage_bytes: u64,
    /// Whether the agent may store and search texts in the node's pattern memory (semantic text store).
    pub patterns: bool,
    /// Whether the agent may exchange messages with other agents.
    pub messages: bool,
    /// Whether the agent may read the clock.
    pub clock: bool,
    /// Whether the agent may generate random numbers.
    pub random: bool,
    /// Allowlist of hosts to fetch from, each with its port unless that is the default.
    #[schema(value_type = Vec<String>)]
    pub hosts: BTreeSet<String>,
    /// Directories that the agent may read, by the names that the node's `agents.folders` setting gives them.
    #[schema(value_type = Vec<String>)]
    pub folders: BTreeSet<String>,
}

impl Default for AgentCapabilityGrant {
    /// Returns a grant with no capabilities, a lifetime of one day, and fuel for a few seconds of computation.
    fn default() -> Self {
        Self {
            fuel: 20_000_000_000,
            tokens: 0,
            bytes: 64 << 20,
            trips: 0,
            seconds: 86_400,
            memory_bytes: 64 << 20,
            storage_bytes: 256 << 10,
            patterns: false,
            messages: false,
            clock: false,
            random: false,
            hosts: BTreeSet::new(),
            folders: BTreeSet::new(),
        }
    }
}

impl AgentCapabilityGrant {
    /// Intersects two grants: the lower of each quota, and the capabilities that both have.
    #[must_use]
    pub fn intersect(&self, other: &Self) -> Self {
        Self {
            fuel: self.fuel.min(other.fuel),
            tokens: self.tokens.min(other.tokens),
            bytes: self.bytes.min(other.bytes),
            trips: self.trips.min(other.trips),
            seconds: self.seconds.min(other.seconds),
            memory_bytes: self.memory_bytes.min(other.memory_bytes),
            storage_bytes: self.storage_bytes.min(other.storage_bytes),
            patterns: self.patterns && other.patterns,
            messages: self.messages && other.messages,
            clock: self.clock && other.clock,
            random: self.random && other.random,
            hosts: &self.hosts & &other.hosts,
            folders: &self.folders & &other.folders,
        }
    }
}

/// Resources that an agent has consumed under its permit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = AgentUsage)]
pub struct AgentUsage {
    /// Fuel (compute) consumed.
    pub fuel: u64,
    /// Prompt and completion tokens that the agent has consumed.
    pub tokens: u64,
    /// I/O bytes used by file reads, URL fetches, and reads and writes of the node's semantic text store.
    pub bytes: u64,
    /// Number of migrations to other nodes that the agent has started.
    pub trips: u64,
}

impl AgentUsage {
    /// Returns the larger value of each usage counter.
    pub(crate) fn fieldwise_max(self, other: Self) -> Self {
        Self {
            fuel: self.fuel.max(other.fuel),
            tokens: self.tokens.max(other.tokens),
            bytes: self.bytes.max(other.bytes),
            trips: self.trips.max(other.trips),
        }
    }
}

/// Signed authorization of one agent: binds its capabilities and quotas to its id and WebAssembly code. The node that
/// launched the agent signs it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentPermit {
    /// The agent's id: 32 hex digits.
    pub agent: String,
    /// Agent name, chosen by the owner.
    pub name: String,
    /// Digest of the WebAssembly component.
    pub code: String,
    /// Upper bound on the agent's capabilities and quotas.
    pub grant: AgentCapabilityGrant,
    /// Start of the agent's lifetime, in Unix milliseconds.
    pub issued_ms: u64,
    /// Public key of the node that issued the permit, in hex.
    pub issuer: String,
    /// Signature over [`AgentPermit::signing_bytes`], in hex.
    pub signature: String,
}

impl AgentPermit {
    /// Returns the canonical bytes that are signed with [`SignaturePurpose::Agent`].
    ///
    /// # Errors
    /// When a field is out of its range.
    pub fn signing_bytes(&self) -> Result<Vec<u8>, AgentError> {
        let Self { agent, name, code, grant, issued_ms, .. } = self;
        validate_agent_or_tool_name(name)?;
        let invalid = |reason: String| AgentError::Invalid(format!("invalid permit: {reason}"));
        bizra_proof::bytes::from_hex::<16>(agent).map_err(|error| invalid(error.to_string()))?;
        let name_lengths =
            grant.hosts.iter().chain(&grant.folders).map(|name| name.len() as u64 + 1);
        for (key, value, max) in [
            ("seconds", grant.seconds, LIFETIME_S_MAX),
            ("memory_bytes", grant.memory_bytes, 1 << 30),
            // An agent must fit in one peer-to-peer message, even with worst-case escaping.
            ("storage_bytes", grant.storage_bytes, 256 << 10),
            ("the total length of host and folder names", name_lengths.sum(), 4096),
        ] {
            if value > max {
                return Err(invalid(format!("{key} must be at most {max}")));
            }
        }
        let statement = json!({
            "type": "permit", "agent": agent, "name": name, "code": code, "grant": grant,
            "issued_ms": issued_ms,
        });
        to_canonical_bytes(&statement).map_err(|error| invalid(error.to_string()))
    }

    /// Verifies the issuer's signature. The caller decides whether the issuer is trusted.
    ///
    /// # Errors
    /// When the permit is malformed or its signature is invalid.
    pub fn verify(&self) -> Result<(), AgentError> {
        let invalid_signature = || {
            AgentError::Invalid(
                "the agent's permit (its capability grant) is not signed by its issuer".to_owned(),
            )
        };
        is_valid_signature(&self.issuer, &self.signing_bytes()?, &self.signature)
            .then_some(())
            .ok_or_else(invalid_signature)
    }

    /// Returns the time at which the agent's lifetime, as limited by `grant`, ends, in Unix milliseconds.
    pub fn expires_ms(&self, grant: &AgentCapabilityGrant) -> u64 {
        self.issued_ms.saturating_add(grant.seconds.saturating_mul(1000))
    }

    /// Returns the bytes that a node signs with [`SignaturePurpose::Agent`] to confirm that it accepted this migrating
    /// agent.
    pub fn migration_ack_signing_bytes(&self, attempt_number: u32) -> Vec<u8> {
        let receipt = json!({ "type": "receipt", "agent": self.agent, "hop": attempt_number });
        // Strings and a small integer always have a canonical form.
        to_canonical_bytes(&receipt).unwrap_or_default()
    }
}

/// Verifies a signature over `signed_bytes`, the bytes of an agent's permit or of a migration acknowledgement. The
/// public `key` and the `signature` are in hex.
pub fn is_valid_signature(key: &str, signed_bytes: &[u8], signature: &str) -> bool {
    let verify = |key: PublicKey| {
        key.verify(SignaturePurpose::Agent, signed_bytes, &Signature::from_hex(signature)?)
    };
    PublicKey::from_hex(key).and_then(verify).is_ok()
}

/// Validates an agent or tool name. Names are short because the two are joined into one tool name, which LLM clients
/// limit to 64 characters.
///
/// # Errors
/// Unless the name has 1 to 24 of `a-z`, `0-9` and `-`, and starts with a letter.
pub fn validate_agent_or_tool_name(name: &str) -> Result<(), AgentError> {
    let has_valid_chars = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    if has_valid_chars && name.len() <= 24 && name.starts_with(char::is_alphabetic) {
        return Ok(());
    }
    Err(AgentError::Invalid(
        "an agent or tool name must have 1 to 24 characters of a-z, 0-9 and -, and start with a letter".into(),
    ))
}
