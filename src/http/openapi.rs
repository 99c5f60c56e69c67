//! Generation of the OpenAPI document.
//!
//! Routes contribute their handler descriptions (`#[utoipa::path]`) and types (`ToSchema`). `complete` adds the
//! security requirements and common errors that follow from a route's access class and body; `bounds` adds configurable
//! limits. The types of the native API are in `bizra_api`; `shapes` and `events` describe those of the compatible APIs.

mod bounds;
mod choices;
mod complete;
pub(super) mod events;
pub(super) mod forms;
pub(super) mod shapes;

use bizra_api::error::ErrorBody;
use bizra_api::inference::TextDeltaEvent;
use bizra_api::memory::DocumentProgressEvent;
use bizra_api::schema::{AnyJson, LogTilePath};
use serde_json::Value;
use utoipa::OpenApi;

use crate::http::limits::HttpLimits;
use crate::http::openai::chunks;
use crate::http::router;

/// Base OpenAPI document, to which the routes are added. Lists the schemas that no route references directly.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "bizra-omega",
        description = include_str!("openapi/about.md"),
        license(name = "MIT", identifier = "MIT"),
    ),
    servers((url = "/", description = "This node.")),
    components(schemas(
        ErrorBody, bizra_proof::answer::AnswerPayload,
        shapes::OpenAiError,
        shapes::AnthropicError,
        shapes::OllamaError,
        AnyJson,
        forms::DocsFileName,
        LogTilePath,
        forms::UiFileName,
        TextDeltaEvent,
        DocumentProgressEvent,
        chunks::ChatCompletionChunk,
        chunks::TextCompletionChunk,
    )),
)]
struct BaseOpenApiDocument;

/// Names and descriptions of the OpenAPI tags that group the endpoints. An endpoint gets the tag named like its first
/// path segment after `/api/v1`, or else the first tag.
const TAGS: &[(&str, &str)] = &[
    ("node", "Health, status and capabilities of the node."),
    ("actors", "Supervision tree and fault injection."),
    ("constitution", "The policy that the gates enforce."),
    ("conversations", "Saved conversations of the web UI."),
    ("federation", "Federation peers and proposals."),
    ("identity", "Keys and signatures."),
    ("inference", "Text generation."),
    ("models", "Installed models."),
    ("preferences", "Learned user preferences for answers."),
    ("agents", "Sandboxed programs that can migrate between nodes."),
    ("mcp", "Model Context Protocol (MCP) tools for assistants."),
    ("patterns", "Pattern memory with semantic search."),
    ("pci", "Signed envelopes and gate checks."),
    ("log", "Publicly verifiable transparency log of sealed envelopes."),
    ("v1", "OpenAI- and Anthropic-compatible APIs."),
    ("api", "Ollama-compatible API."),
];

/// Builds the OpenAPI document for a node with these limits.
pub fn build_document(limits: &HttpLimits) -> Value {
    let mut described = BaseOpenApiDocument::openapi();
    router::merge_openapi(&mut described);
    // Serialization cannot fail: the document has only plain values.
    let mut document = serde_json::to_value(described).unwrap_or_default();
    bounds::add_schema_limits(&mut document, limits);
    choices::add_preference_constraints(&mut document);
    complete::fill_in_openapi_document(&mut document, router::routes(), TAGS);
    document
}
