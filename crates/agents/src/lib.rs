//! Mobile agents: small programs that run next to a model under a permit and migrate between nodes.
//!
//! [`permit`] defines an agent's capabilities, [`turn`] describes one invocation, and [`registry`] is the state machine
//! of all agents on one node. Guest code runs in the `bizra-sandbox` binary, which speaks [`protocol`].
//!
//! # Example
//!
//! Launch an agent and get its first action.
//!
//! ```
//! use bizra_agents::agent::{Agent, AgentEvent};
//! use bizra_agents::permit::{AgentCapabilityGrant, AgentPermit};
//! use bizra_agents::registry::{NextAgentStep, AgentHostingLimits, AgentRegistry};
//!
//! # let permit = AgentPermit {
//! #     agent: "0".repeat(32), name: "greeter".into(), code: String::new(), grant: AgentCapabilityGrant::default(),
//! #     issued_ms: 0, issuer: String::new(), signature: String::new(),
//! # };
//! let visiting_agent_grant = AgentCapabilityGrant::default();
//! let limits = AgentHostingLimits { agents_max: 8, visiting_agents_max: 0, visiting_agent_grant, migration_timeout_ms: 5000 };
//! let (mut registry, now_ms) = (AgentRegistry::new(limits), 0);
//!
//! // `permit` names the agent "greeter". A node persists the changes before it applies them.
//! let changes = registry.launch(Agent::new(permit, "hello".into()), Vec::new(), now_ms)?;
//! registry.apply_persisted_entries(changes.rows);
//!
//! let action = AgentRegistry::next_due_step(registry.find("greeter")?, now_ms);
//! assert_eq!(action, Some(NextAgentStep::Turn(&AgentEvent::Start("hello".into()))));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod agent;
pub mod permit;
pub mod protocol;
pub mod registry;
pub mod turn;

/// WIT interface between an agent and its host.
pub const WIT: &str = include_str!("../wit/agent.wit");
