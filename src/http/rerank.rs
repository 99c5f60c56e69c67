//! `/v1/rerank`, in the shape that llama.cpp, vLLM, Jina and Cohere share.

use axum::Json;
use bizra_domain::inference::LoadOptions;
use bizra_domain::inference::task::{INPUTS_MAX, Task};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::Body;
use crate::http::error::{ApiError, invalid_at, invalid_field};
use crate::http::generation::Generation;
use crate::http::openai::embeddings::{TaskDetails, TaskUsage};
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(
            Class::Act,
            RateLimit::Act,
            TimeLimit::Generate,
            [routes!(rerank), routes!(rerank_v2)],
        )
        .for_keys(),
    ]
}

/// A query, and documents to rank for it.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "query": "How many people live in Berlin?", "documents": ["Berlin has 3.5 million inhabitants.", "Berlin has many museums."] })))]
pub(in crate::http) struct RerankRequest {
    /// A rerank model. With `auto`, or without, it is the first that `/v1/models` lists.
    #[schema(min_length = 1, max_length = 256)]
    model: Option<String>,
    /// The query.
    #[schema(min_length = 1)]
    query: String,
    /// The documents.
    #[schema(min_items = 1, max_items = 2048)]
    documents: Vec<RerankInput>,
    /// Number of results; 0 or none is all.
    top_n: Option<u32>,
    /// Whether each result repeats its document.
    return_documents: Option<bool>,
    /// Whether a document that exceeds the model's context is cut (the default). Otherwise it is an error.
    truncate: Option<bool>,
    /// Not served; refused unless empty.
    #[schema(ignore)]
    rank_fields: Option<Vec<String>>,
}

/// A document as text, or as an object with its text.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(untagged, expecting = "a document is a string, or an object with text")]
pub(in crate::http) enum RerankInput {
    Text(String),
    Object(RerankDocument),
}

/// A document.
#[derive(Debug, Deserialize, Serialize, ToSchema)]
pub(in crate::http) struct RerankDocument {
    /// Its text.
    text: String,
}

/// Ranked documents.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct RerankResponse {
    /// Id of the envelope.
    id: String,
    /// Always `list`.
    object: &'static str,
    /// The model that ranked them.
    model: String,
    /// The most relevant first.
    results: Vec<RerankResult>,
    /// Tokens that the model read.
    usage: TaskUsage,
    /// Details and proof.
    bizra: TaskDetails,
}

/// The score of one document.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct RerankResult {
    /// Position in the request.
    index: usize,
    /// The model's own score; of BERT cross-encoders a logit, whose sigmoid lies in 0 to 1.
    relevance_score: f32,
    /// With `return_documents`.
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
        (status = 404, description = "There is no such model."),
        (status = 507, description = "There is too little room on the disk (`DISK_FULL`)."),
    ),
)]
pub(super) async fn rerank(
    generation: Generation,
    Body(request): Body<RerankRequest>,
) -> Result<Json<RerankResponse>, ApiError> {
    if request.rank_fields.is_some_and(|fields| !fields.is_empty()) {
        return Err(invalid_at(
            "UNSUPPORTED_PARAMETER",
            "rank_fields",
            "documents are ranked by their text; join the fields into it",
        ));
    }
    if request.query.is_empty() {
        return Err(invalid_at("EMPTY_INPUT", "query", "the query is empty"));
    }
    if !(1..=INPUTS_MAX).contains(&request.documents.len()) {
        return Err(invalid_field(
            "documents",
            format!("there are {} documents; it is 1 to {INPUTS_MAX}", request.documents.len()),
        ));
    }
    let inputs = request
        .documents
        .into_iter()
        .map(|(RerankInput::Text(text) | RerankInput::Object(RerankDocument { text }))| text);
    let task = Task {
        query: Some(request.query),
        inputs: inputs.collect(),
        truncate: request.truncate != Some(false),
    };
    let answer =
        generation.compute(&task, request.model, LoadOptions::default(), "documents").await?;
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
        (answer.envelope.head.id.to_string(), (&*answer).into(), (&*answer).into());
    Ok(Json(RerankResponse {
        id,
        object: "list",
        model: answer.generated.model,
        results,
        usage,
        bizra,
    }))
}

/// Ranks documents, at the path of Cohere's newer client.
#[utoipa::path(
    post,
    path = "/v2/rerank",
    request_body = RerankRequest,
    responses(
        (status = 200, body = RerankResponse),
        (status = 404, description = "There is no such model."),
        (status = 507, description = "There is too little room on the disk (`DISK_FULL`)."),
    ),
)]
pub(super) async fn rerank_v2(
    generation: Generation,
    body: Body<RerankRequest>,
) -> Result<Json<RerankResponse>, ApiError> {
    rerank(generation, body).await
}
