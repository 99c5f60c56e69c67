//! Post-processing of the OpenAPI document: adds the security requirements, headers and common errors that follow from
//! a route's access class and body, so that handlers need not declare them.

use serde_json::{Map, Value, json};

use crate::http::error_format::ErrorFormat;
use crate::http::router::{AccessClass, Audience, Route};

/// OpenAPI `$ref` to the schema that accepts any JSON value, used for unknown keys in requests.
const ANY_JSON_REF: &str = "#/components/schemas/AnyJson";

/// Error response that comes from middleware or extractors rather than a handler.
struct MiddlewareErrorResponse {
    status: &'static str,
    name: &'static str,
    description: &'static str,
    scope: MiddlewareErrorScope,
}

/// Set of API operations that can return a given middleware or extractor error.
#[derive(PartialEq)]
enum MiddlewareErrorScope {
    Always,
    /// API operations that may require the node's bearer token.
    Token,
    /// Operations with a request body.
    Body,
}

const COMMON_ERRORS: [MiddlewareErrorResponse; 12] = [
    MiddlewareErrorResponse {
        status: "400",
        name: "BadRequest",
        description: "The request is malformed or a value is out of range.",
        scope: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "401",
        name: "Unauthorized",
        description: "The token is missing or invalid.",
        scope: MiddlewareErrorScope::Token,
    },
    MiddlewareErrorResponse {
        status: "403",
        name: "Forbidden",
        description: "The Host or Origin is not allowed.",
        scope: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "408",
        name: "RequestTimeout",
        description: "The request body was not received in time.",
        scope: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "413",
        name: "ContentTooLarge",
        description: "The body is too large.",
        scope: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "415",
        name: "UnsupportedMediaType",
        description: "The body is not application/json, or has an encoding other than gzip.",
        scope: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "422",
        name: "UnprocessableContent",
        description: "The JSON body lacks a required key or has a value of the wrong type; `details` \
                      is its path.",
        scope: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "429",
        name: "TooManyRequests",
        description: "Rate limit exceeded.",
        scope: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "431",
        name: "HeaderFieldsTooLarge",
        description: "The header fields are too large.",
        scope: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "500",
        name: "InternalServerError",
        description: "Internal error; see the node's log for details.",
        scope: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "503",
        name: "ServiceUnavailable",
        description: "The node is overloaded or shutting down, or the responsible actor is restarting.",
        scope: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "504",
        name: "GatewayTimeout",
        description: "The request timed out before the response was complete.",
        scope: MiddlewareErrorScope::Always,
    },
];

/// Adds tags, security schemes, headers and common error responses for `routes` to the document.
pub(super) fn fill_in_openapi_document(
    document: &mut Value,
    routes: &[Route],
    tags: &[(&str, &str)],
) {
    add_one_of_field_constraints(document);
    normalize_schema_keywords(document);
    let mut request_schemas = Vec::new();
    for route in routes {
        let method = route.method.as_str().to_ascii_lowercase();
        let operation = &mut document["paths"][&route.path][method];
        request_schemas.extend(fill_in_openapi_operation(operation, route));
        operation["tags"] = json!([tag_for_path(&route.path, tags)]);
    }
    let tags =
        tags.iter().map(|(name, description)| json!({ "name": name, "description": description }));
    let used: Vec<Value> = tags.filter(|tag| is_tag_used(document, &tag["name"])).collect();
    document["tags"] = used.into();
    allow_unknown_keys(document, request_schemas);
    let components = &mut document["components"];
    let common_responses = ErrorFormat::ALL.into_iter().flat_map(|error_format| {
        COMMON_ERRORS
            .iter()
            .filter(move |it| error_format_uses_status(error_format, it.status))
            .map(move |it| error_response_component(error_format, it))
    });
    components["responses"] = common_responses.collect::<Map<_, _>>().into();
    components["headers"] = json!({
        "RequestId": {
            "description": "Id of the request, as in the node's log.",
            "required": true,
            "schema": { "$ref": "#/components/schemas/RequestIdText" },
        },
        "RetryAfter": {
            "description": "Seconds to wait before retrying.",
            "required": true,
            "schema": { "type": "integer", "minimum": 1, "maximum": 5 },
        },
        "ShouldRetry": {
            "description": "Instructs OpenAI clients not to retry, because a retry would not help.",
            "required": true,
            "schema": { "const": "false" },
        },
    });
    components["securitySchemes"] = json!({ "token": {
        "type": "http",
        "scheme": "bearer",
        "description": "The token of the node, which `bizra token` prints, or for inference and an account's own data an API key.",
    }});
}

/// Pairs of (request schema, field name) for fields that accept either text or, under the name `FIELD_b64`, base64.
const TEXT_OR_BASE64: [(&str, &str); 3] =
    [("GatesCheckRequest", "content"), ("SignRequest", "message"), ("VerifyRequest", "message")];

/// Adds `oneOf` constraints to request schemas with alternative fields, such as `message` and `message_b64`.
fn add_one_of_field_constraints(document: &mut Value) {
    for (name, key) in TEXT_OR_BASE64 {
        let base64 = format!("{key}_b64");
        let require_only = |field: &str, other: &str| {
            json!({
                "required": [field],
                "properties": {
                    (field): { "type": "string" },
                    (other): { "type": "null" },
                },
            })
        };
        if let Some(schema) = document.pointer_mut(&format!("/components/schemas/{name}")) {
            schema["oneOf"] = json!([require_only(key, &base64), require_only(&base64, key)]);
        }
    }
    // `embedding` and `embedder` go together. A recall request takes either an embedding or a query; when storing a
    // pattern, the embedding is optional.
    let schemas = &mut document["components"]["schemas"];
    let with_embedding = json!({
        "required": ["embedding", "embedder"],
        "properties": { "embedding": { "type": "array" }, "embedder": { "type": "object" } },
    });
    let without_embedding = json!({
        "properties": { "embedding": { "type": "null" }, "embedder": { "type": "null" } },
    });
    schemas["StorePatternRequest"]["oneOf"] = json!([with_embedding, without_embedding]);
    let (mut by_embedding, mut by_text) = (with_embedding, without_embedding);
    by_embedding["properties"]["query"] = json!({ "type": "null" });
    by_text["required"] = json!(["query"]);
    by_text["properties"]["query"] = json!({ "type": "string" });
    schemas["PatternRecallRequest"]["oneOf"] = json!([by_text, by_embedding]);
}

/// Placeholder `x-` extensions and the JSON Schema keywords that replace them in the final document. The placeholders
/// let a field use a constant as its limit, whereas utoipa's own attributes accept only literals.
const EXTENSION_KEYWORDS: [(&str, &str); 5] = [
    ("x-maxLength", "maxLength"),
    ("x-maximum", "maximum"),
    ("x-minimum", "minimum"),
    ("x-not", "not"),
    ("x-pattern", "pattern"),
];

/// Recursively rewrites utoipa's output to standard JSON Schema keywords.
fn normalize_schema_keywords(value: &mut Value) {
    match value {
        Value::Object(object) => {
            for (key, value) in object.iter_mut() {
                if !matches!(key.as_str(), "examples" | "example" | "default" | "enum") {
                    normalize_schema_keywords(value);
                }
            }
            for (extension, keyword) in EXTENSION_KEYWORDS {
                if let Some(bound) = object.remove(extension) {
                    object.insert(keyword.to_owned(), bound);
                }
            }
            // A property can itself be named `type`; its value is then a schema object.
            if object.get("type").is_some_and(|it| !it.is_object())
                && let Some(example) = object.remove("example")
            {
                object.insert("examples".to_owned(), json!([example]));
            }
            // Responses may gain keys, even where the node's own parser denies unknown fields.
            if object.get("additionalProperties") == Some(&json!(false)) {
                object.remove("additionalProperties");
            }
            normalize_nullable(object);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize_schema_keywords),
        _ => {}
    }
}

/// Rewrites a `oneOf` with a null alternative to `anyOf`, and moves the description to the outer schema. `oneOf` would
/// reject null if another alternative accepted it too.
fn normalize_nullable(schema: &mut Map<String, Value>) {
    let is_nullable = schema
        .get("oneOf")
        .and_then(Value::as_array)
        .is_some_and(|choices| choices.iter().any(|choice| *choice == json!({ "type": "null" })));
    if !is_nullable {
        return;
    }
    let Some(mut choices) = schema.remove("oneOf") else { return };
    for choice in choices.as_array_mut().into_iter().flatten() {
        if let Some(description) =
            choice.as_object_mut().and_then(|choice| choice.remove("description"))
        {
            schema.insert("description".to_owned(), description);
        }
    }
    schema.insert("anyOf".to_owned(), choices);
}

fn tag_for_path<'a>(path: &str, tags: &'a [(&str, &str)]) -> &'a str {
    let path = path.strip_prefix("/api/v1").unwrap_or(path);
    let first_segment = path.split('/').nth(1).unwrap_or_default();
    let matching_tag = tags.iter().find(|(tag, _)| *tag == first_segment).or(tags.first());
    matching_tag.map_or("", |(tag, _)| tag)
}

fn is_tag_used(document: &Value, tag: &Value) -> bool {
    let items = document["paths"].as_object().into_iter().flat_map(Map::values);
    let mut operations = items.filter_map(Value::as_object).flat_map(Map::values);
    operations.any(|operation| operation["tags"][0] == *tag)
}

/// Whether this error format uses `status`. Only the native API returns 422.
fn error_format_uses_status(format: ErrorFormat, status: &str) -> bool {
    format == ErrorFormat::Native || status != "422"
}

fn error_body_schema(error_format: ErrorFormat) -> Value {
    let name = match error_format {
        ErrorFormat::Native => "ApiError".to_owned(),
        other => format!("{}Error", other.schema_name_prefix()),
    };
    let reference = format!("#/components/schemas/{name}");
    json!({ "application/json": { "schema": { "$ref": reference } } })
}

fn error_response_component(
    error_format: ErrorFormat,
    middleware_error: &MiddlewareErrorResponse,
) -> (String, Value) {
    let response = json!({
        "description": middleware_error.description,
        "headers": response_headers_for_status(middleware_error.status),
        "content": error_body_schema(error_format),
    });
    (error_response_component_name(error_format, middleware_error), response)
}

fn error_response_component_name(
    error_format: ErrorFormat,
    middleware_error: &MiddlewareErrorResponse,
) -> String {
    format!("{}{}", error_format.schema_name_prefix(), middleware_error.name)
}

/// Adds the standard security requirements, headers and errors to one OpenAPI operation. Returns the schema of its
/// request body, if any.
fn fill_in_openapi_operation(operation: &mut Value, route: &Route) -> Option<Value> {
    let error_format = ErrorFormat::for_path(&route.path);
    operation["operationId"] = route.name.as_str().into();
    let token = json!({ "token": [] });
    let class_name = match route.class {
        AccessClass::Open => "open",
        AccessClass::Read => "read",
        AccessClass::Act => "act",
        AccessClass::Privileged => "privileged",
    };
    let security = match route.audience {
        Audience { everyone: true, .. } => json!([]),
        Audience { guests: true, .. } => json!([{}, token]),
        _ => json!([token]),
    };
    operation["x-class"] = class_name.into();
    operation["security"] = security;
    let body = operation.pointer_mut("/requestBody").map(|body| {
        let is_required = body["required"] == true;
        body["required"] = is_required.into();
        let schema = &mut body["content"]["application/json"]["schema"];
        if !is_required {
            remove_null_alternative(schema);
        }
        schema.clone()
    });
    let is_in_scope = |scope: &MiddlewareErrorScope| match scope {
        MiddlewareErrorScope::Always => true,
        MiddlewareErrorScope::Token => !route.audience.everyone,
        MiddlewareErrorScope::Body => body.is_some(),
    };
    if let Some(responses) = operation["responses"].as_object_mut() {
        for (status, response) in responses.iter_mut() {
            fill_in_response_defaults(status, response, error_format);
        }
        let applies = |common: &&MiddlewareErrorResponse| {
            is_in_scope(&common.scope) && error_format_uses_status(error_format, common.status)
        };
        for common in COMMON_ERRORS.iter().filter(applies) {
            let reference = format!(
                "#/components/responses/{}",
                error_response_component_name(error_format, common)
            );
            let response_ref = json!({ "$ref": reference });
            responses.entry(common.status).or_insert(response_ref);
        }
    }
    body
}

/// Removes the `null` alternative from an optional body: it may be omitted, but not be `null`.
fn remove_null_alternative(schema: &mut Value) {
    let others = schema["anyOf"].as_array().into_iter().flatten();
    let mut others = others.filter(|other| other["type"] != "null");
    if let (Some(only), None) = (others.next().cloned(), others.next()) {
        *schema = only;
    }
}

fn fill_in_response_defaults(status: &str, response: &mut Value, error_format: ErrorFormat) {
    if response["description"].as_str().is_none_or(str::is_empty) {
        response["description"] = "OK".into();
    }
    response["headers"] = response_headers_for_status(status);
    if status.starts_with(['4', '5']) && response.get("content").is_none() {
        response["content"] = error_body_schema(error_format);
    }
}

fn response_headers_for_status(status: &str) -> Value {
    let reference = |name: &str| json!({ "$ref": format!("#/components/headers/{name}") });
    let mut headers = json!({ "x-request-id": reference("RequestId") });
    if matches!(status, "429" | "503") {
        headers["retry-after"] = reference("RetryAfter");
    }
    if matches!(status, "504" | "507") {
        headers["x-should-retry"] = reference("ShouldRetry");
    }
    headers
}

/// Removes the I-JSON restriction (RFC 7493), which forbids integers beyond 2^53, from a schema of a compatibility API.
fn allow_large_integers(schema: &mut Value) {
    match schema {
        Value::Object(object) => {
            if object.get("$ref").is_some_and(|reference| reference == ANY_JSON_REF) {
                object.remove("$ref");
            }
            object.values_mut().for_each(allow_large_integers);
        }
        Value::Array(items) => items.iter_mut().for_each(allow_large_integers),
        _ => {}
    }
}

/// Declares that request objects accept unknown keys with any JSON value.
fn allow_unknown_keys(document: &mut Value, mut schemas: Vec<Value>) {
    let mut seen = Vec::new();
    while let Some(schema) = schemas.pop() {
        match schema {
            Value::Object(object) => {
                schemas.extend(object.into_iter().map(|(key, value)| match (key.as_str(), value) {
                    ("examples" | "enum" | "default", _) => Value::Null,
                    (_, value) => value,
                }))
            }
            Value::Array(items) => schemas.extend(items),
            Value::String(reference) => {
                let name = reference.strip_prefix("#/components/schemas/");
                let Some(name) = name.filter(|_| reference != ANY_JSON_REF) else { continue };
                if seen.iter().any(|other| other == name) {
                    continue;
                }
                seen.push(name.to_owned());
                let schema = &mut document["components"]["schemas"][name];
                if name == "ApiKeyLimits" {
                    // A misspelled limit must be rejected, not treated as unlimited.
                    schema["additionalProperties"] = json!(false);
                } else if schema.get("properties").is_some() {
                    schema["additionalProperties"] = json!({ "$ref": ANY_JSON_REF });
                }
                let mut error_formats = ErrorFormat::ALL.into_iter();
                if error_formats.any(|it| {
                    it != ErrorFormat::Native && name.starts_with(it.schema_name_prefix())
                }) {
                    allow_large_integers(schema);
                }
                schemas.push(schema.clone());
            }
            _ => {}
        }
    }
}
