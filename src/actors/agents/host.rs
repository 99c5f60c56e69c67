//! Host functions that the node provides to sandboxed agents.

use std::path::PathBuf;
use std::sync::Arc;

use bizra_agents::place::{AgentRecord, AgentRegistry};
use bizra_agents::turn::{AgentHost, HostFuture, ModelCompletionForAgent};
use bizra_domain::gossip::roster::public_key_from_peer_id;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::pattern::view::{QueryTextOrEmbedding, RecallFilter, RecallQuery};
use bizra_domain::pattern::{PatternDraft, PatternSubmitterName, PatternTags};
use bizra_domain::rate::ClientIdentity;

use super::{AgentRuntime, CALL_TIMEOUT, envelope_id_and_hash};
use crate::actor::{ActorError, run_blocking};
use crate::adapters::texts;
use crate::messages::addr::Deadline;

/// Maximum number of patterns returned by one recall.
const RECALLED_MAX: usize = 8;

pub(super) struct AgentHostFunctions {
    pub(super) place: Arc<AgentRuntime>,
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
        let path = self.place.config.folders.get(name).cloned();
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
                prompt,
                max_tokens,
                temperature: Some(0.0),
                ..RawInferenceRequest::default()
            };
            let mut request = Box::new(raw.validate(&self.place.limits)?);
            // Like a peer's request, it is never forwarded to another node: the data must stay on this one.
            request.is_from_peer = true;
            let (deadline, id) = (Deadline::after(self.place.turn_timeout()), self.record.id());
            let client = self
                .billed_client()
                .ok_or("cannot bill the agent: no usage account for the node that launched it")?;
            let answer = self
                .place
                .node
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
            let lesson = PatternDraft::new(&text, PatternTags::default(), source, None)?;
            let memory = &self.place.node.pattern_memory;
            memory.learn(Deadline::after(CALL_TIMEOUT), vec![lesson]).await??.pop().transpose()?;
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
            let memory = &self.place.node.pattern_memory;
            let found = memory.recall(Deadline::after(CALL_TIMEOUT), Box::new(query)).await??;
            Ok(found.into_iter().map(|it| it.content).collect())
        })
    }

    fn list_agents(&self) -> HostFuture<'_, Vec<(String, String)>> {
        Box::pin(self.place.journal.with_registry(|place: &AgentRegistry| {
            let others = place.records().filter(|it| it.is_active() && it.id() != self.record.id());
            let others = others.filter(|it| place.effective_grant(it).messages);
            Ok(others.map(|it| (it.id().to_owned(), it.agent.permit.name.clone())).collect())
        }))
    }

    fn fetch(&self, url: reqwest::Url) -> HostFuture<'_, String> {
        Box::pin(self.place.web.get(url))
    }

    fn list_files(&self, folder: String) -> HostFuture<'_, Vec<String>> {
        into_host_future(async move {
            let folder = self.configured_folder_path(&folder)?;
            Ok(run_blocking(move || texts::list_files(&folder)).await?)
        })
    }

    fn read_file(&self, folder: String, path: String) -> HostFuture<'_, String> {
        into_host_future(async move {
            let folder = self.configured_folder_path(&folder)?;
            Ok(run_blocking(move || texts::read_text_file(&folder, &path)).await?)
        })
    }
}
