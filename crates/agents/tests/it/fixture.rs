//! An agent with a signed permit, and a host that repeats what it is asked.

use bizra_agents::agent::Agent;
use bizra_agents::permit::{Grant, Permit};
use bizra_agents::sandbox::{Completion, Host, HostAnswer};
use bizra_proof::identity::{KeyUse, NodeKey};

/// The agent `a0`, `a1` and so on, born at time 0.
pub(crate) fn agent(number: usize, grant: Grant) -> Agent {
    let key = NodeKey::from_secret(&[7; 32]);
    let mut permit = Permit {
        agent: format!("{number:032x}"),
        name: format!("a{number}"),
        code: "code".to_owned(),
        grant,
        issued_ms: 0,
        issuer: key.public_key().to_hex(),
        signature: String::new(),
    };
    permit.signature = key.sign(KeyUse::Agent, &permit.statement().unwrap()).signature.to_hex();
    Agent::new(permit, String::new())
}

pub(crate) struct Echo;

impl Host for Echo {
    fn generate(&self, text: String, tokens: u64) -> HostAnswer<'_, Completion> {
        Box::pin(
            async move { Ok(Completion { text, tokens: tokens + 1, proof: Default::default() }) },
        )
    }
    fn learn(&self, _: String) -> HostAnswer<'_, ()> {
        Box::pin(std::future::pending())
    }
    fn recall(&self, query: String) -> HostAnswer<'_, Vec<String>> {
        Box::pin(async { Ok(vec![query]) })
    }
    fn meet(&self) -> HostAnswer<'_, Vec<(String, String)>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    fn fetch(&self, url: url::Url) -> HostAnswer<'_, String> {
        Box::pin(async { Ok(url.into()) })
    }
    fn paths(&self, folder: String) -> HostAnswer<'_, Vec<String>> {
        self.recall(folder)
    }
    fn read(&self, _: String, path: String) -> HostAnswer<'_, String> {
        Box::pin(async { Ok(path) })
    }
}
