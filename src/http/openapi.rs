//! The OpenAPI document: what handlers and their types say of themselves, and what holds for all.
//!
//! Routes bring their handlers' descriptions (`#[utoipa::path]`) and the types that are served
//! (`ToSchema`). What follows from a route's class and from having a body is added in `complete`,
//! bounds that are settings in `bounds`. Values that are built as JSON elsewhere are described in
//! `shapes` and `proposals`, single values that many types share in `forms`.

mod bounds;
mod choices;
mod complete;
pub(super) mod events;
pub(super) mod forms;
pub(super) mod proposals;
pub(super) mod shapes;

use serde_json::Value;
use utoipa::OpenApi;

use crate::http::limits::HttpLimits;
use crate::http::router;

/// The document without its operations, with the schemas that none of them names as its own.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "bizra-omega",
        description = include_str!("openapi/about.md"),
        license(name = "MIT", identifier = "MIT"),
    ),
    servers((url = "/", description = "This node.")),
    components(schemas(
        shapes::ErrorSchema,
        shapes::OpenAiError,
        shapes::AnthropicError,
        shapes::OllamaError,
        forms::AnyJson,
        forms::DocsFileName,
        forms::LogTilePath,
        forms::UiFileName,
        events::TokenEvent,
        events::ChatCompletionChunk,
        events::TextCompletionChunk,
    )),
)]
struct Described;

/// The groups of operations, by the first part of their path below `/api/v1`. What has none of them
/// belongs to the first.
const TAGS: &[(&str, &str)] = &[
    ("node", "Whether the node lives, how its parts stand, and what it offers."),
    ("actors", "The supervision tree, and faults injected into it."),
    ("constitution", "What is enforced."),
    ("federation", "Other nodes."),
    ("identity", "Keys and signatures."),
    ("inference", "Prompts and their answers."),
    ("models", "Models that the node holds."),
    ("preferences", "How people like to be answered."),
    ("agents", "Programs that run in a sandbox and travel between nodes."),
    ("mcp", "Tools for assistants, by the Model Context Protocol."),
    ("patterns", "What the node has learned, found by meaning."),
    ("pci", "Envelopes, which prove, and gates, which judge."),
    ("log", "What was sealed, as a transparency log that anybody can check."),
    ("v1", "The interfaces of the clients of OpenAI and Anthropic."),
    ("api", "The interface of Ollama's clients."),
];

/// The document of a node with these limits.
pub fn document(limits: &HttpLimits) -> Value {
    let mut described = Described::openapi();
    router::describe(&mut described);
    // It is built of plain values, for which this does not fail.
    let mut document = serde_json::to_value(described).unwrap_or_default();
    bounds::set(&mut document, limits);
    choices::set(&mut document);
    complete::complete(&mut document, router::routes(), TAGS);
    document
}
