//! Tests that the OpenAPI document is complete, describes every field, and matches the committed copy.

use std::collections::BTreeSet;
use std::path::Path;

use bizra_omega::http::auth::Audience;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::openapi::build_document;
use bizra_omega::http::router::routes;
use serde_json::Value;

const HELP: &str = "describe the handler (`#[utoipa::path]`) and its types (`ToSchema`); \
                    CONTRIBUTING.md says how";

/// Environment variable that makes the test regenerate the committed copy.
const REGENERATE_ENV_VAR: &str = "BIZRA_RENEW_OPENAPI";

fn generate_document() -> Value {
    build_document(&HttpLimits::default())
}

fn entries(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

/// Iterates over all operations as path, method and operation object.
fn operations(document: &Value) -> impl Iterator<Item = (&String, &String, &Value)> {
    let items = entries(&document["paths"]);
    items.flat_map(|(path, item)| entries(item).map(move |(method, it)| (path, method, it)))
}

#[test]
fn operation_security_matches_the_audience() {
    let document = generate_document();
    for route in routes() {
        let security = match route.audience {
            Audience { everyone: true, .. } => "[]",
            Audience { guests: true, .. } => "[{},{\"token\":[]}]",
            _ => "[{\"token\":[]}]",
        };
        let operation = &document["paths"][&route.path][route.method.as_str().to_lowercase()];
        assert_eq!(operation["security"].to_string(), security, "{route:?}");
        // Signing in takes its credential in the body.
        let checks_credential = !route.audience.everyone || route.path == "/api/v1/sign-in";
        assert_eq!(operation["responses"].get("401").is_some(), checks_credential, "{route:?}");
    }
}

#[test]
fn every_operation_has_a_unique_id_and_a_description() {
    let document = generate_document();
    let mut names = BTreeSet::new();
    for (path, method, operation) in operations(&document) {
        let context = format!("{method} {path}: {HELP}");
        let summary = operation["summary"].as_str().unwrap_or_default();
        assert!(summary.len() > 3 && summary.ends_with('.'), "no summary: {context}");
        assert!(!summary.contains('\n'), "a summary is one line: {context}");
        assert!(names.insert(operation["operationId"].as_str().unwrap()), "{context}");
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            assert!(parameter["description"].is_string(), "{} of {context}", parameter["name"]);
        }
        for (status, response) in entries(&operation["responses"]) {
            assert!(response.get("$ref").is_some() || response["description"] != "", "{context}");
            if status.starts_with(['4', '5']) && response.get("$ref").is_none() {
                let schema = &response["content"]["application/json"]["schema"]["$ref"];
                let name = match path.as_str() {
                    path if path.starts_with("/v1/messages") => "AnthropicError",
                    path if ["/v1/", "/v2/", "/infill", "/tokenize", "/detokenize"]
                        .iter()
                        .any(|it| path.starts_with(it)) =>
                    {
                        "OpenAiError"
                    }
                    path if path.starts_with("/api/v1/") || !path.starts_with("/api/") => {
                        "ApiError"
                    }
                    _ => "OllamaError",
                };
                let expected = format!("#/components/schemas/{name}");
                assert_eq!(*schema, expected, "{status} of {context}");
            }
        }
        let is_websocket = path.ends_with("/ws");
        assert_eq!(operation["responses"].get("200").is_some(), !is_websocket, "{context}");
    }
}

#[test]
fn every_schema_and_every_field_is_described() {
    let document = generate_document();
    let mut undocumented = Vec::new();
    for (name, schema) in entries(&document["components"]["schemas"]) {
        let parts = schema["allOf"].as_array().into_iter().flatten().chain([schema]);
        if !parts.clone().any(|part| part["description"].is_string()) {
            undocumented.push(format!("{name} has no description"));
        }
        for (field, schema) in parts.flat_map(|part| entries(&part["properties"])) {
            if !schema["description"].is_string() {
                undocumented.push(format!("{name}.{field} has no description"));
            }
        }
    }
    assert!(undocumented.is_empty(), "write doc comments: {undocumented:#?}");
}

#[test]
fn the_committed_copy_is_what_the_code_says() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/openapi.json");
    let text = serde_json::to_string_pretty(&generate_document()).unwrap() + "\n";
    if std::env::var_os(REGENERATE_ENV_VAR).is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let committed = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        committed == text,
        "docs/openapi.json is out of date; check that the change is intended, then run: \
         cargo xtask openapi"
    );
}

#[test]
fn the_version_is_that_of_the_node() {
    let document = generate_document();
    assert_eq!(document["info"]["version"], env!("CARGO_PKG_VERSION"));
    assert!(document["openapi"].as_str().unwrap().starts_with("3.1."));
}
