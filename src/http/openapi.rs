//! Generation of the OpenAPI document.
//!
//! Routes contribute their handler descriptions (`#[utoipa::path]`) and types (`ToSchema`). `postprocess` adds the
//! security requirements and common errors that follow from a route's access class and body; `bounds` adds configurable
//! limits. The types of the native API are in `bizra_api`; `error_schemas` describes the errors of the compatible APIs,
//! and `events` the stream events.

mod bounds;
pub(super) mod error_schemas;
pub(super) mod events;
pub(super) mod file_names;
mod postprocess;
mod preference_constraints;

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
        error_schemas::OpenAiError,
        error_schemas::AnthropicError,
        error_schemas::OllamaError,
        AnyJson,
        file_names::DocsFileName,
        LogTilePath,
        file_names::UiFileName,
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
    ("accounts", "Export and removal of a person's data."),
    ("actors", "Supervision tree and fault injection."),
    ("config", "Reloading node.toml."),
    ("providers", "Cloud providers."),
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
    let mut openapi = BaseOpenApiDocument::openapi();
    router::merge_openapi(&mut openapi);
    // Serialization cannot fail: the document has only plain values.
    let mut document = serde_json::to_value(openapi).unwrap_or_default();
    bounds::add_schema_limits(&mut document, limits);
    preference_constraints::add_preference_constraints(&mut document);
    postprocess::fill_in_openapi_document(&mut document, router::routes(), TAGS);
    document
}
