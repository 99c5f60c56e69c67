//! Embedding and reranking with the models that are installed on this machine.
//!
//! Requests go straight to the node's own engines and not through the router, so a private text cannot reach a model
//! server or a peer, and leaves no envelope.

use std::time::Duration;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::RequestLimits;
use bizra_domain::inference::task::EmbedOrRerankInput;
use bizra_domain::inference::{BackendError, GenerationResult, ModelInfo};
use bizra_domain::pattern::document::no_embedder;
use bizra_domain::pattern::{EMBEDDER_CHARS_MAX, PatternEmbedding};

use super::service::unavailable_error;
use crate::messages::addr::{Addr, Deadline};
use crate::messages::backend::BackendMsg;
use crate::messages::pattern_memory::PatternMemoryError;

/// Timeout for one batch of texts, including loading the model.
const TASK_TIMEOUT: Duration = Duration::from_secs(120);

/// Number of hex digits of the model's hash in the id (`name@hash`) that records which model made an embedding.
const DIGEST_DIGITS: usize = 12;

/// Snapshot of the embedding and rerank models that this node can run itself.
#[derive(Debug, Default)]
pub(super) struct InstalledEncoders(Vec<InstalledEncoder>);

/// An embedding or rerank model on this machine.
#[derive(Debug)]
pub(super) struct InstalledEncoder {
    edge: Addr<BackendMsg>,
    pub(super) model: ModelInfo,
}

impl InstalledEncoders {
    /// Lists the embedding and rerank models of `edge`, the backend that runs this node's own models. Returns an empty
    /// list if `edge` is `None`.
    pub(super) async fn list(edge: Option<&Addr<BackendMsg>>) -> Result<Self, PatternMemoryError> {
        let Some(edge) = edge else { return Ok(Self::default()) };
        let models = edge.models(Deadline::after(TASK_TIMEOUT)).await.map_err(unavailable_error)?;
        let usable = models.into_iter().flatten().filter(|it| it.is_encoder() && it.is_available);
        Ok(Self(usable.map(|model| InstalledEncoder { edge: edge.clone(), model }).collect()))
    }

    fn of_kind(&self, kind: InferenceRequestKind) -> impl Iterator<Item = &InstalledEncoder> {
        self.0.iter().filter(move |it| it.model.request_kinds.contains(&kind))
    }

    /// Finds the installed embedding model whose name matches `embedder`. The hash is not compared, so the model may be
    /// another version than the one that `embedder` identifies.
    pub(super) fn find_embedder(&self, embedder: &EmbedderId) -> Option<&InstalledEncoder> {
        self.of_kind(InferenceRequestKind::Embedding).find(|it| it.has_name_of(embedder))
    }

    /// Chooses the embedding model for new texts: the first of `preferred` that is installed, or else any installed
    /// embedding model.
    pub(super) fn choose_embedder<'e>(
        &self,
        preferred: impl IntoIterator<Item = &'e EmbedderId>,
    ) -> Option<&InstalledEncoder> {
        let preferred = preferred.into_iter().find_map(|it| self.find_embedder(it));
        preferred.or_else(|| self.of_kind(InferenceRequestKind::Embedding).next())
    }

    pub(super) fn reranker(&self) -> Option<&InstalledEncoder> {
        self.of_kind(InferenceRequestKind::Rerank).next()
    }
}

impl InstalledEncoder {
    /// Returns the model's name, truncated so that the id `name@hash` has at most `EMBEDDER_CHARS_MAX` characters.
    fn truncated_model_name(&self) -> &str {
        let name = &self.model.name;
        &name[..name.floor_char_boundary(EMBEDDER_CHARS_MAX - DIGEST_DIGITS - 1)]
    }

    /// Whether `embedder` is this model, or another version of it.
    pub(super) fn has_name_of(&self, embedder: &EmbedderId) -> bool {
        self.truncated_model_name() == embedder.model_name() && *embedder != no_embedder()
    }

    /// Counts the tokens of `text` with the model's tokenizer, up to its context window.
    pub(super) async fn count_tokens(&self, text: String) -> Result<usize, PatternMemoryError> {
        let task = EmbedOrRerankInput { query: None, inputs: vec![text], truncate: true };
        Ok(self.run(&task).await?.map_or(0, |it| it.prompt_tokens))
    }

    /// Embeds `texts`, in order. A text that exceeds the context window is truncated if `truncate` is set, and otherwise
    /// makes the result `None`.
    pub(super) async fn embed(
        &self,
        texts: Vec<String>,
        truncate: bool,
    ) -> Result<Option<Vec<PatternEmbedding>>, PatternMemoryError> {
        let task = EmbedOrRerankInput { query: None, inputs: texts, truncate };
        let Some(GenerationResult { vectors, model_digest, .. }) = self.run(&task).await? else {
            return Ok(None);
        };
        // With the digest in the name, other weights under the same model name get an index of their own.
        let digest =
            model_digest.as_deref().and_then(|it| it.rsplit(':').next()).unwrap_or_default();
        let name = format!("{}@{digest:.DIGEST_DIGITS$}", self.truncated_model_name());
        let embeddings = vectors.iter().map(|vector| {
            let embedder = EmbedderId { name: name.clone(), version: 1, dimension: vector.0.len() };
            PatternEmbedding::from_f32(&embedder, &vector.0)
                .map_err(|error| self.model_error(error))
        });
        embeddings.collect::<Result<_, _>>().map(Some)
    }

    /// Returns one embedding per text, truncating texts that exceed the model's context window.
    pub(super) async fn embed_truncated(
        &self,
        texts: Vec<String>,
    ) -> Result<Vec<PatternEmbedding>, PatternMemoryError> {
        self.embed(texts, true)
            .await?
            .ok_or_else(|| self.model_error("a text does not fit its context window"))
    }

    /// Scores the relevance of each of `texts` to `query`, in order.
    pub(super) async fn rerank(
        &self,
        query: &str,
        texts: Vec<String>,
    ) -> Result<Vec<f32>, PatternMemoryError> {
        let task =
            EmbedOrRerankInput { query: Some(query.to_owned()), inputs: texts, truncate: true };
        let result = self
            .run(&task)
            .await?
            .ok_or_else(|| self.model_error("the query does not fit its context window"))?;
        Ok(result.vectors.into_iter().flat_map(|it| it.0).collect())
    }

    /// Runs an embedding or rerank request on this model. Returns `None` if an input exceeds the context window.
    async fn run(
        &self,
        task: &EmbedOrRerankInput,
    ) -> Result<Option<GenerationResult>, PatternMemoryError> {
        let mut request =
            task.to_request().validate(&RequestLimits::default()).map_err(unavailable_error)?;
        request.model = Some(self.model.name.clone());
        let deadline = Deadline::after(TASK_TIMEOUT);
        match self
            .edge
            .generate(deadline, Box::new(request), None, None, deadline)
            .await
            .map_err(unavailable_error)?
        {
            Ok(result) => task
                .check_vectors(&result.vectors)
                .map(|()| Some(result))
                .map_err(|it| self.model_error(it)),
            Err(BackendError::TooLong { .. }) => Ok(None),
            Err(error) => Err(self.model_error(error)),
        }
    }

    pub(super) fn model_error(&self, reason: impl std::fmt::Display) -> PatternMemoryError {
        PatternMemoryError::Model { model: self.model.name.clone(), reason: reason.to_string() }
    }
}
