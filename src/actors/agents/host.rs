//! Host functions that the node provides to sandboxed agents.

use std::path::PathBuf;
use std::sync::Arc;

use bizra_agents::registry::{AgentRecord, AgentRegistry};
use bizra_agents::turn::{AgentHost, HostFuture, ModelCompletionForAgent};
use bizra_domain::gossip::roster::public_key_from_peer_id;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_domain::pattern::snapshot::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use bizra_domain::pattern::{PatternSubmitterName, PatternTags, StorePatternInput};
use bizra_domain::rate::ClientIdentity;

use super::{AgentRuntime, CALL_TIMEOUT, envelope_id_and_hash};
use crate::actor::{ActorError, run_blocking};
use crate::adapters::agent_io;
use crate::messages::addr::Deadline;

/// Maximum number of patterns returned by one recall.
const RECALLED_MAX: usize = 8;

pub(super) struct AgentHostFunctions {
    pub(super) runtime: Arc<AgentRuntime>,
    pub(super) record: Arc<AgentRecord>,
}

fn into_host_future<'a, T>(
    work: impl Future<Output = Result<T, ActorError>> + Send + 'a,
) -> HostFuture<'a, T> {
    Box::pin(async { work.await.map_err(|error| error.to_string()) })
}

impl AgentHostFunctions {
    /// Returns the account to charge for an agent's inference. An agent visiting from another node is charged to its home
    /// node, so that the quotas for that node apply.
    fn billed_client(&self) -> Option<ClientIdentity> {
        match &self.record.home {
            Some(home) => {
                public_key_from_peer_id(home).map(|key| ClientIdentity::Member(key.node_id()))
            }
            None => format!("{:24}", self.record.agent.permit.name)
                .as_bytes()
                .try_into()
                .ok()
                .map(ClientIdentity::Agent),
        }
    }

    fn configured_folder_path(&self, name: &str) -> Result<PathBuf, String> {
        let path = self.runtime.config.folders.get(name).cloned();
        path.ok_or_else(|| {
            format!("folder {name} is not configured on this node; see agents.folders")
        })
    }
}

impl AgentHost for AgentHostFunctions {
    fn generate(&self, prompt: String, max_tokens: u64) -> HostFuture<'_, ModelCompletionForAgent> {
        into_host_future(async move {
            let max_tokens = Some(i64::try_from(max_tokens)?);
            let raw = RawInferenceRequest {
                task: Task::from_prompt(prompt),
                max_tokens,
                temperature: Some(0.0),
                ..RawInferenceRequest::default()
            };
            let mut request = Box::new(raw.validate(&self.runtime.limits)?);
            // Treat this as a peer's request, so that it is never forwarded: the data must stay on this node.
            request.is_from_peer = true;
            let (deadline, id) = (Deadline::after(self.runtime.turn_timeout()), self.record.id());
            let client = self
                .billed_client()
                .ok_or("cannot bill the agent: no usage account for the node that launched it")?;
            let answer = self
                .runtime
                .dependencies
                .inference
                .generate(deadline, id.to_owned(), client, request, None, None)
                .await??;
            let tokens =
                answer.generated.prompt_tokens.saturating_add(answer.generated.completion_tokens)
                    as u64;
            Ok(ModelCompletionForAgent {
                proof: envelope_id_and_hash(&answer.envelope),
                text: answer.generated.text,
                tokens,
            })
        })
    }

    fn learn_pattern(&self, text: String) -> HostFuture<'_, ()> {
        into_host_future(async move {
            let source = PatternSubmitterName::new(&format!("agent:{}", self.record.id()))?;
            let draft = StorePatternInput::new(&text, PatternTags::default(), source, None)?;
            let memory = &self.runtime.dependencies.pattern_memory;
            memory.learn(Deadline::after(CALL_TIMEOUT), vec![draft]).await??.pop().transpose()?;
            Ok(())
        })
    }

    fn recall(&self, query: String) -> HostFuture<'_, Vec<String>> {
        into_host_future(async move {
            let query = RecallQuery::new(
                QueryTextOrEmbedding::Text(query.into()),
                RECALLED_MAX,
                None,
                RecallFilter::default(),
            )?;
            let memory = &self.runtime.dependencies.pattern_memory;
            let patterns = memory.recall(Deadline::after(CALL_TIMEOUT), Box::new(query)).await??;
            Ok(patterns.into_iter().map(|it| it.content).collect())
        })
    }

    fn list_agents(&self) -> HostFuture<'_, Vec<(String, String)>> {
        Box::pin(self.runtime.journal.with_registry(|registry: &AgentRegistry| {
            let others =
                registry.records().filter(|it| it.is_active() && it.id() != self.record.id());
            let others = others.filter(|it| registry.effective_grant(it).messages);
            Ok(others.map(|it| (it.id().to_owned(), it.agent.permit.name.clone())).collect())
        }))
    }

    fn fetch(&self, url: reqwest::Url) -> HostFuture<'_, String> {
        Box::pin(self.runtime.web_fetcher.get(url))
    }

    fn list_files(&self, folder: String) -> HostFuture<'_, Vec<String>> {
        into_host_future(async move {
            let dir = self.configured_folder_path(&folder)?;
            Ok(run_blocking(move || agent_io::list_files(&dir)).await?)
        })
    }

    fn read_file(&self, folder: String, path: String) -> HostFuture<'_, String> {
        into_host_future(async move {
            let dir = self.configured_folder_path(&folder)?;
            Ok(run_blocking(move || agent_io::read_text_file(&dir, &path)).await?)
        })
    }
}
