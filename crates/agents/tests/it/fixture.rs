//! An agent with a signed permit.

use bizra_agents::agent::Agent;
use bizra_agents::permit::{AgentCapabilityGrant, AgentPermit};
use bizra_proof::identity::{NodeKey, SignaturePurpose};

/// Creates the agent `a0`, `a1` and so on, with a permit issued at time 0.
pub(crate) fn agent(index: usize, grant: AgentCapabilityGrant) -> Agent {
    let key = NodeKey::from_secret(&[7; 32]);
    let mut permit = AgentPermit {
        agent: format!("{index:032x}"),
        name: format!("a{index}"),
        code: "code".to_owned(),
        grant,
        issued_ms: 0,
        issuer: key.public_key().to_hex(),
        signature: String::new(),
    };
    permit.signature =
        key.sign(SignaturePurpose::Agent, &permit.signing_bytes().unwrap()).signature.to_hex();
    Agent::new(permit, String::new())
}
