//! A first turn, and a host that echoes its arguments.

use std::time::Duration;

use bizra_agents::agent::AgentEvent;
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::turn::{
    AgentHost, AgentInvocationEffects, AgentInvocationInput, HostFuture, ModelCompletionForAgent,
};

pub(crate) fn turn(grant: AgentCapabilityGrant, input: &str) -> AgentInvocationInput {
    let (before, event) = (AgentInvocationEffects::default(), AgentEvent::Start(input.to_owned()));
    AgentInvocationInput { before, grant, event, now_ms: 0, timeout: Duration::from_secs(600) }
}

pub(crate) struct Echo;

impl AgentHost for Echo {
    fn generate(&self, text: String, tokens: u64) -> HostFuture<'_, ModelCompletionForAgent> {
        Box::pin(async move {
            Ok(ModelCompletionForAgent { text, tokens: tokens + 1, proof: Default::default() })
        })
    }
    fn learn_pattern(&self, _: String) -> HostFuture<'_, ()> {
        Box::pin(std::future::pending())
    }
    fn recall(&self, query: String) -> HostFuture<'_, Vec<String>> {
        Box::pin(async { Ok(vec![query]) })
    }
    fn list_agents(&self) -> HostFuture<'_, Vec<(String, String)>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    fn fetch(&self, url: url::Url) -> HostFuture<'_, String> {
        Box::pin(async { Ok(url.into()) })
    }
    fn list_files(&self, folder: String) -> HostFuture<'_, Vec<String>> {
        self.recall(folder)
    }
    fn read_file(&self, _: String, path: String) -> HostFuture<'_, String> {
        Box::pin(async { Ok(path) })
    }
}
