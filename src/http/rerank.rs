//! `/v1/rerank`, in the format shared by llama.cpp, vLLM, Jina and Cohere.

use axum::Json;
use bizra_domain::inference::ModelLoadOptions;
use bizra_domain::inference::task::{EmbedOrRerankInput, INPUTS_MAX};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::JsonBody;
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};
use crate::http::generation::GenerationRequestContext;
use crate::http::openai::embeddings::{EmbedOrRerankMetadata, EmbedOrRerankUsage};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(rerank), routes!(rerank_v2)],
        )
        .allow_guests()
        .allow_api_keys(),
    ]
}

/// A query, and documents to rank for it.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "query": "How many people live in Berlin?", "documents": ["Berlin has 3.5 million inhabitants.", "Berlin has many museums."] })))]
pub(in crate::http) struct RerankRequest {
    /// Rerank model. If `auto` or absent, the first one listed by `/v1/models`.
    #[schema(min_length = 1, max_length = 256)]
    model: Option<String>,
    /// Search query that the documents are ranked against.
    #[schema(min_length = 1)]
    query: String,
    /// Documents to rank by their relevance to the query.
    #[schema(min_items = 1, max_items = 2048)]
    documents: Vec<RerankTextOrDocument>,
    /// Maximum number of results; all if 0 or absent.
    top_n: Option<u32>,
    /// Whether each result includes its document.
    return_documents: Option<bool>,
    /// Whether to truncate a document that exceeds the model's context window (default) instead of failing.
    truncate: Option<bool>,
    /// Unsupported; rejected unless empty.
    #[schema(ignore)]
    rank_fields: Option<Vec<String>>,
}

/// A document as text, or as an object with its text.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(untagged, expecting = "document must be a string or an object with a text field")]
#[schema(as = RerankInput)]
pub(in crate::http) enum RerankTextOrDocument {
    Text(String),
    Object(RerankDocument),
}

/// A document to rank, as an object with its text.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
pub(in crate::http) struct RerankDocument {
    /// Document text.
    text: String,
}

/// Ranked documents.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct RerankResponse {
    /// Id of the signed envelope that proves this response.
    id: String,
    /// Object type; always `list`.
    object: &'static str,
    /// Model that ranked the documents.
    model: String,
    /// Results, most relevant first.
    results: Vec<RerankResult>,
    /// Token usage.
    usage: EmbedOrRerankUsage,
    /// Vendor field with the model digest and the id of the signed envelope that covers the scores.
    bizra: EmbedOrRerankMetadata,
}

/// The score of one document.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct RerankResult {
    /// Index of the document in the request's `documents`.
    index: usize,
    /// Raw model score. For BERT cross-encoders it is a logit; apply a sigmoid to get 0 to 1.
    relevance_score: f32,
    /// The document; present only with `return_documents`.
    #[serde(skip_serializing_if = "Option::is_none")]
    document: Option<RerankDocument>,
}

/// Ranks documents by their relevance to a query.
#[utoipa::path(
    post,
    path = "/v1/rerank",
    request_body = RerankRequest,
    responses(
        (status = 200, body = RerankResponse),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn rerank(
    generation: GenerationRequestContext,
    JsonBody(request): JsonBody<RerankRequest>,
) -> Result<Json<RerankResponse>, ApiError> {
    if request.rank_fields.is_some_and(|fields| !fields.is_empty()) {
        return Err(bad_request_at_json_path(
            "UNSUPPORTED_PARAMETER",
            "rank_fields",
            "rank_fields is not supported; join the fields into the document text",
        ));
    }
    if request.query.is_empty() {
        return Err(bad_request_at_json_path("EMPTY_INPUT", "query", "the query is empty"));
    }
    if !(1..=INPUTS_MAX).contains(&request.documents.len()) {
        return Err(invalid_field(
            "documents",
            format!("got {} documents; expected 1 to {INPUTS_MAX}", request.documents.len()),
        ));
    }
    let inputs = request.documents.into_iter().map(
        |(RerankTextOrDocument::Text(text)
         | RerankTextOrDocument::Object(RerankDocument { text }))| text,
    );
    let task = EmbedOrRerankInput {
        query: Some(request.query),
        inputs: inputs.collect(),
        truncate: request.truncate != Some(false),
    };
    let answer = generation
        .run_embed_or_rerank(&task, request.model, ModelLoadOptions::default(), "documents")
        .await?;
    let scores = answer.generated.vectors.iter().flat_map(|score| score.0.iter().copied());
    let results =
        task.inputs.into_iter().zip(scores).enumerate().map(|(index, (text, relevance_score))| {
            RerankResult {
                index,
                relevance_score,
                document: (request.return_documents == Some(true))
                    .then_some(RerankDocument { text }),
            }
        });
    let mut results: Vec<_> = results.collect();
    results.sort_by(|a, b| b.relevance_score.total_cmp(&a.relevance_score));
    results.truncate(
        request.top_n.filter(|count| *count > 0).map_or(usize::MAX, |count| count as usize),
    );
    let (id, usage, bizra) =
        (answer.envelope.summary.id.to_string(), (&*answer).into(), (&*answer).into());
    Ok(Json(RerankResponse {
        id,
        object: "list",
        model: answer.generated.model,
        results,
        usage,
        bizra,
    }))
}

/// Ranks documents by their relevance to a query (Cohere v2 path).
#[utoipa::path(
    post,
    path = "/v2/rerank",
    request_body = RerankRequest,
    responses(
        (status = 200, body = RerankResponse),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn rerank_v2(
    generation: GenerationRequestContext,
    body: JsonBody<RerankRequest>,
) -> Result<Json<RerankResponse>, ApiError> {
    rerank(generation, body).await
}
