//! What an agent may do, and who says so.

use std::collections::BTreeSet;

use bizra_proof::identity::{KeyUse, PublicKey, Signature};
use bizra_proof::json::canonical;
use serde::{Deserialize, Serialize};
use serde_json::json;
use utoipa::ToSchema;

use crate::agent::AgentError;

/// The longest life of an agent: a year.
pub const SECONDS_MAX: u64 = 366 * 86_400;

/// Capabilities and amounts. Amounts are for the agent's whole life. Other keys are refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(as = AgentGrant)]
pub struct Grant {
    /// Computation: about one for each instruction, and a million for each turn.
    pub fuel: u64,
    /// Tokens of prompts and answers; with 0 it may not use models.
    pub tokens: u64,
    /// Bytes from files and hosts, and to and from pattern memory.
    pub bytes: u64,
    /// Trips that it may begin.
    pub trips: u64,
    /// Length of its life; at most a year.
    pub seconds: u64,
    /// Bytes of memory during a turn; at most 1 GiB.
    pub memory_bytes: u64,
    /// Bytes of its checkpoint; at most 256 KiB.
    pub storage_bytes: u64,
    /// Whether it may use pattern memory.
    pub patterns: bool,
    /// Whether it may exchange messages with other agents.
    pub messages: bool,
    /// Whether it may read the time.
    pub clock: bool,
    /// Whether it may draw random numbers.
    pub random: bool,
    /// Hosts that it may fetch from, each with its port unless that is the usual one.
    #[schema(value_type = Vec<String>)]
    pub hosts: BTreeSet<String>,
    /// Folders that it may read, by their names in `agents.folders`.
    #[schema(value_type = Vec<String>)]
    pub folders: BTreeSet<String>,
}

impl Default for Grant {
    /// No capability, a day of life, and some seconds of computation.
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

impl Grant {
    /// What both allow.
    #[must_use]
    pub fn narrowed(&self, other: &Self) -> Self {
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

/// What an agent has used of its permit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = AgentUsage)]
pub struct Usage {
    /// Computation.
    pub fuel: u64,
    /// Tokens of prompts and answers.
    pub tokens: u64,
    /// Bytes from files and hosts, and to and from pattern memory.
    pub bytes: u64,
    /// Trips begun.
    pub trips: u64,
}

impl Usage {
    /// The greater of each amount.
    pub(crate) fn at_least(self, other: Self) -> Self {
        Self {
            fuel: self.fuel.max(other.fuel),
            tokens: self.tokens.max(other.tokens),
            bytes: self.bytes.max(other.bytes),
            trips: self.trips.max(other.trips),
        }
    }
}

/// A grant for one agent with one code, signed by the node that started it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permit {
    /// The agent's id: 32 hex digits.
    pub agent: String,
    /// What its owner calls it.
    pub name: String,
    /// Digest of its component.
    pub code: String,
    /// What it may do at most.
    pub grant: Grant,
    /// When its life began, in milliseconds since the Unix epoch.
    pub issued_ms: u64,
    /// The key that signed, in hex.
    pub issuer: String,
    /// Over [`Permit::statement`], in hex.
    pub signature: String,
}

impl Permit {
    /// The bytes that are signed with [`KeyUse::Agent`].
    ///
    /// # Errors
    /// When a field is out of its range.
    pub fn statement(&self) -> Result<Vec<u8>, AgentError> {
        let Self { agent, name, code, grant, issued_ms, .. } = self;
        check_name(name)?;
        let invalid = |reason: String| AgentError::Invalid(format!("the permit: {reason}"));
        bizra_proof::bytes::from_hex::<16>(agent).map_err(|error| invalid(error.to_string()))?;
        let names = grant.hosts.iter().chain(&grant.folders).map(|name| name.len() as u64 + 1);
        for (key, value, most) in [
            ("seconds", grant.seconds, SECONDS_MAX),
            ("memory_bytes", grant.memory_bytes, 1 << 30),
            // An agent has to fit one message between nodes, however its text is escaped.
            ("storage_bytes", grant.storage_bytes, 256 << 10),
            ("the length of hosts and folders", names.sum(), 4096),
        ] {
            if value > most {
                return Err(invalid(format!("{key} is at most {most}")));
            }
        }
        let statement = json!({
            "type": "permit", "agent": agent, "name": name, "code": code, "grant": grant,
            "issued_ms": issued_ms,
        });
        canonical(&statement).map_err(|error| invalid(error.to_string()))
    }

    /// Checks that the issuer signed it. Whether the issuer counts is for the caller to say.
    ///
    /// # Errors
    /// When it is malformed or forged.
    pub fn verify(&self) -> Result<(), AgentError> {
        let forged = || AgentError::Invalid("the permit is not signed by its issuer".to_owned());
        is_signed(&self.issuer, &self.statement()?, &self.signature)
            .then_some(())
            .ok_or_else(forged)
    }

    /// When the agent's life ends under `grant`, in milliseconds since the Unix epoch.
    pub fn expires_ms(&self, grant: &Grant) -> u64 {
        self.issued_ms.saturating_add(grant.seconds.saturating_mul(1000))
    }

    /// The bytes that a place signs with [`KeyUse::Agent`] when it has taken the agent over.
    pub fn receipt(&self, hop: u32) -> Vec<u8> {
        let receipt = json!({ "type": "receipt", "agent": self.agent, "hop": hop });
        // Texts and a small number always have a canonical form.
        canonical(&receipt).unwrap_or_default()
    }
}

/// Whether the key signed a permit's statement or a receipt. Key and signature are in hex.
pub fn is_signed(key: &str, statement: &[u8], signature: &str) -> bool {
    let verify =
        |key: PublicKey| key.verify(KeyUse::Agent, statement, &Signature::from_hex(signature)?);
    PublicKey::admit_hex(key).and_then(verify).is_ok()
}

/// Checks the name of an agent or a tool. Two of them fit the 64 characters that clients allow for a tool.
///
/// # Errors
/// When it is none.
pub fn check_name(name: &str) -> Result<(), AgentError> {
    let is_plain = name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    if is_plain && name.len() <= 24 && name.starts_with(char::is_alphabetic) {
        return Ok(());
    }
    Err(AgentError::Invalid(
        "a name has 1 to 24 of a-z, 0-9 and -, and begins with a letter".into(),
    ))
}
