//! Computes the text embeddings by which stored patterns are searched.

use std::path::PathBuf;
use std::time::Duration;

use bizra_config::EmbeddingConfig;
use bizra_domain::embedding::ngram::NgramEmbedder;
use bizra_domain::embedding::{
    Embed, EmbedError, EmbedderId, l2_normalize, validate_text_to_embed,
};
use bizra_domain::inference::request::RequestLimits;
use bizra_domain::inference::task::EmbedOrRerankInput;
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::program::probe_embedder_id_in_subprocess;
use tokio::runtime::Handle;
use tracing::info;

use crate::actor::run_blocking;
use crate::messages::addr::{Addr, Deadline};
use crate::messages::backend::BackendMsg;
use crate::metrics::Metrics;
use crate::node::StartError;

/// Timeout for embedding one text, including loading the model.
const EMBED_TIMEOUT: Duration = Duration::from_secs(20);

/// The embedding model configured in `embedding.model`, as it was when the node started.
#[derive(Debug)]
pub(super) struct EmbeddingModel {
    dir: PathBuf,
    fingerprint: Option<FileSetFingerprint>,
    id: EmbedderId,
}

impl EmbeddingModel {
    /// Loads the configured embedding model in an engine process to check it and get its id; `None` if no model is configured.
    ///
    /// # Errors
    /// When the model cannot be used. There is no fallback, since another embedder's vectors would be incompatible.
    pub(super) async fn from_config(config: &EmbeddingConfig) -> Result<Option<Self>, StartError> {
        let Some(dir) = config.model.clone() else { return Ok(None) };
        run_blocking(move || {
            let fingerprint = FileSetFingerprint::for_model(&dir).ok();
            let id = probe_embedder_id_in_subprocess(&dir).map_err(StartError::Embedding)?;
            info!(embedder = %id, "the embedding model is ready");
            Ok(Some(Self { dir, fingerprint, id }))
        })
        .await
    }
}

/// Computes text embeddings with the configured model in an engine process, or from n-grams if there is no model, and
/// counts the texts in the metrics.
#[derive(Debug)]
pub(super) struct NodeEmbedder {
    pub(super) model: Option<EmbeddingModel>,
    pub(super) edge: Addr<BackendMsg>,
    pub(super) ngrams: NgramEmbedder,
    pub(super) runtime: Handle,
    pub(super) metrics: Metrics,
}

impl NodeEmbedder {
    fn embed_with_engine(&self, model: &EmbeddingModel, text: &str) -> Result<Vec<f64>, String> {
        // The edge actor would load the new files, whose vectors are incompatible with the stored ones.
        if FileSetFingerprint::for_model(&model.dir).ok() != model.fingerprint {
            return Err("the embedding model's files have changed; restart the node".to_owned());
        }
        let input =
            EmbedOrRerankInput { query: None, inputs: vec![text.to_owned()], truncate: true };
        let mut request = input
            .to_request()
            .validate(&RequestLimits::default())
            .map_err(|error| error.to_string())?;
        request.model = Some(model.dir.display().to_string());
        let deadline = Deadline::after(EMBED_TIMEOUT);
        let answer = self.runtime.block_on(self.edge.generate(
            deadline,
            Box::new(request),
            None,
            None,
            deadline,
        ));
        let vectors = answer.map_err(|it| it.to_string())?.map_err(|it| it.to_string())?.vectors;
        input.check_vectors(&vectors)?;
        Ok(vectors.into_iter().flat_map(|it| it.0).map(f64::from).collect())
    }
}

impl Embed for NodeEmbedder {
    fn id(&self) -> &EmbedderId {
        self.model.as_ref().map_or(self.ngrams.id(), |model| &model.id)
    }

    fn embed(&self, text: &str) -> Result<Vec<f32>, EmbedError> {
        let vector = match &self.model {
            Some(model) => l2_normalize(
                &self
                    .embed_with_engine(model, validate_text_to_embed(text)?)
                    .map_err(EmbedError::Failed)?,
            ),
            None => self.ngrams.embed(text),
        };
        vector.inspect(|_| self.metrics.record_embedded_text(text.len()))
    }
}
