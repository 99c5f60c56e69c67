//! `/v1/embeddings`, and helpers shared with the embedding endpoints of other APIs.

use axum::Json;
use bizra_api::schema::EmbeddingInput;
use bizra_domain::inference::task::{EmbedOrRerankInput, EncoderOutputVector, INPUTS_MAX};
use bizra_domain::inference::{FinishReason, ModelLoadOptions};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::http::body::JsonBody;
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};
use crate::http::generation::GenerationRequestContext;
use crate::messages::inference_router::SignedAnswer;

/// Texts to embed.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiEmbeddingsRequest, examples(json!({ "model": "auto", "input": ["ask before you act", "never mind the cost"] })))]
pub(in crate::http) struct EmbeddingsRequest {
    /// One text, or a list of up to 2,048. Token IDs are not supported.
    #[schema(value_type = EmbeddingInput)]
    input: Value,
    /// Format of the returned vectors: `float` for numbers (the default), or `base64` for little-endian 32-bit floats.
    #[schema(pattern = "^(float|base64)$")]
    encoding_format: Option<String>,
    /// Model, dimensions and truncation.
    #[serde(flatten)]
    options: EmbeddingOptions,
}

/// Parameters of all embedding endpoints.
#[derive(Debug, Deserialize, ToSchema)]
pub(in crate::http) struct EmbeddingOptions {
    /// Embedding model. If `auto` or absent, the first one listed by `/v1/models`.
    #[schema(min_length = 1, max_length = 256)]
    pub(in crate::http) model: Option<String>,
    /// Truncates each vector to this many dimensions and renormalizes it. Intended for Matryoshka models.
    #[schema(minimum = 1)]
    dimensions: Option<i64>,
    /// Whether to truncate an input that exceeds the model's context window (default) instead of failing.
    truncate: Option<bool>,
}

/// One embedding for each input, in order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiEmbeddings)]
pub(in crate::http) struct OpenAiEmbeddings {
    /// Always `list`.
    object: &'static str,
    /// The embeddings.
    data: Vec<OpenAiEmbedding>,
    /// Model that computed the embeddings.
    model: String,
    /// Token usage.
    usage: EmbedOrRerankUsage,
    /// Vendor field with the model digest and the id of the signed envelope that covers the embeddings.
    bizra: EmbedOrRerankMetadata,
}

/// The L2-normalized vector of one input.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiEmbedding)]
pub(in crate::http) struct OpenAiEmbedding {
    /// Always `embedding`.
    object: &'static str,
    /// Zero-based index of the embedded text in the request's `input`.
    index: usize,
    /// The vector.
    embedding: FloatsOrBase64Embedding,
}

/// Vector as an array of numbers, or as base64 of little-endian 32-bit floats.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiVector, examples(json!([0.6, -0.8])))]
#[serde(untagged)]
pub(in crate::http) enum FloatsOrBase64Embedding {
    Numbers(Vec<f32>),
    Base64(String),
}

/// Token usage, including special tokens and excluding truncated ones.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TaskUsage)]
pub(in crate::http) struct EmbedOrRerankUsage {
    /// Number of tokens in all inputs.
    prompt_tokens: usize,
    /// Equal to `prompt_tokens`.
    total_tokens: usize,
}

/// Vendor metadata of an embeddings or rerank response: model digest, truncation, and the id of the signed envelope.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TaskDetails)]
pub(in crate::http) struct EmbedOrRerankMetadata {
    /// Digest of the model, if its backend reports one. Only vectors of the same model are comparable.
    #[schema(required)]
    model_digest: Option<String>,
    /// Whether an input was truncated to the context window, as far as the backend reports it.
    truncated: bool,
    /// Whether the number of tokens is an estimate.
    tokens_estimated: bool,
    /// ID of the envelope, which holds the digest of the results before `dimensions` or `top_n` is applied.
    envelope_id: String,
}

impl From<&SignedAnswer> for EmbedOrRerankUsage {
    fn from(answer: &SignedAnswer) -> Self {
        let tokens = answer.generated.prompt_tokens;
        Self { prompt_tokens: tokens, total_tokens: tokens }
    }
}

impl From<&SignedAnswer> for EmbedOrRerankMetadata {
    fn from(SignedAnswer { generated, envelope, .. }: &SignedAnswer) -> Self {
        Self {
            model_digest: generated.model_digest.clone(),
            truncated: generated.finish_reason == FinishReason::Length,
            tokens_estimated: generated.is_estimated,
            envelope_id: envelope.summary.id.to_string(),
        }
    }
}

/// Computes embeddings (OpenAI API).
///
/// Uses an embedding model of this node, a model server or a federation member.
#[utoipa::path(
    post,
    path = "/v1/embeddings",
    request_body = EmbeddingsRequest,
    responses(
        (status = 200, body = OpenAiEmbeddings),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(in crate::http) async fn create(
    generation: GenerationRequestContext,
    JsonBody(request): JsonBody<EmbeddingsRequest>,
) -> Result<Json<OpenAiEmbeddings>, ApiError> {
    let encode: fn(EncoderOutputVector) -> FloatsOrBase64Embedding =
        match request.encoding_format.as_deref() {
            None | Some("float") => |vector| FloatsOrBase64Embedding::Numbers(vector.0),
            Some("base64") => |vector| FloatsOrBase64Embedding::Base64(vector.to_base64()),
            Some(_) => {
                return Err(bad_request_at_json_path(
                    "UNSUPPORTED_VALUE",
                    "encoding_format",
                    "encoding_format must be float or base64",
                ));
            }
        };
    let inputs = parse_inputs(request.input, "input")?;
    // OpenAI rejects empty inputs; Ollama accepts them.
    if let Some(index) = inputs.iter().position(String::is_empty) {
        let path = if inputs.len() == 1 { "input".to_owned() } else { format!("input[{index}]") };
        return Err(bad_request_at_json_path("EMPTY_INPUT", &path, "input text is empty"));
    }
    let answer =
        request.options.embed(&generation, inputs, "input", ModelLoadOptions::default()).await?;
    let (usage, bizra) = ((&*answer).into(), (&*answer).into());
    let data = answer.generated.vectors.into_iter().enumerate();
    let data = data.map(|(index, vector)| OpenAiEmbedding {
        object: "embedding",
        index,
        embedding: encode(vector),
    });
    Ok(Json(OpenAiEmbeddings {
        object: "list",
        data: data.collect(),
        model: answer.generated.model,
        usage,
        bizra,
    }))
}

impl EmbeddingOptions {
    /// Embeds `inputs`. `field_path` is the request field to name in errors.
    ///
    /// # Errors
    /// 400 for more dimensions than the model has; otherwise as [`GenerationRequestContext::run_embed_or_rerank`].
    pub(in crate::http) async fn embed(
        self,
        generation: &GenerationRequestContext,
        inputs: Vec<String>,
        field_path: &str,
        load: ModelLoadOptions,
    ) -> Result<Box<SignedAnswer>, ApiError> {
        let unsupported =
            |error: String| bad_request_at_json_path("UNSUPPORTED_VALUE", "dimensions", error);
        let dimensions = self.dimensions.map(|count| {
            usize::try_from(count)
                .ok()
                .filter(|it| *it > 0)
                .ok_or_else(|| unsupported("dimensions must be at least 1".to_owned()))
        });
        let dimensions = dimensions.transpose()?;
        let task =
            EmbedOrRerankInput { query: None, inputs, truncate: self.truncate != Some(false) };
        let mut answer =
            generation.run_embed_or_rerank(&task, self.model, load, field_path).await?;
        for vector in &mut answer.generated.vectors {
            match (dimensions, vector.0.len()) {
                (Some(requested), width) if requested > width => {
                    return Err(unsupported(format!(
                        "this model supports at most {width} dimensions"
                    )));
                }
                (Some(requested), width) if requested < width => {
                    *vector = EncoderOutputVector(vector.0[..requested].to_vec()).normalized()
                }
                _ => {}
            }
        }
        task.inputs.iter().for_each(|text| generation.app.metrics.record_embedded_text(text.len()));
        generation.app.metrics.record_embedding_request(answer.elapsed);
        Ok(answer)
    }
}

/// Parses `input` as one text or a list of 1 to [`INPUTS_MAX`] texts. `field_path` is the field to name in errors.
///
/// # Errors
/// 400 for anything else.
pub(in crate::http) fn parse_inputs(
    input: Value,
    field_path: &str,
) -> Result<Vec<String>, ApiError> {
    let texts: Vec<String> = match input {
        Value::String(text) => vec![text],
        Value::Array(items) if items.iter().any(|item| item.is_number() || item.is_array()) => {
            return Err(invalid_field(
                field_path,
                "token IDs are not supported because they differ between models; send text instead (in LangChain: check_embedding_ctx_length=False)",
            ));
        }
        other => serde_json::from_value(other).map_err(|_| {
            invalid_field(field_path, "input must be a string or a list of strings")
        })?,
    };
    if !(1..=INPUTS_MAX).contains(&texts.len()) {
        return Err(invalid_field(
            field_path,
            format!("input has {} texts; expected 1 to {INPUTS_MAX}", texts.len()),
        ));
    }
    Ok(texts)
}
