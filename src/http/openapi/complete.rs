//! Post-processing of the OpenAPI document: adds the security requirements, headers and common errors that follow from
//! a route's access class and body, so that handlers need not declare them.

use serde_json::{Map, Value, json};

use crate::http::error_shape::ErrorFormat;
use crate::http::router::{AccessClass, Route};

/// OpenAPI `$ref` to the schema that accepts any JSON value, used for unknown keys in requests.
const ANY: &str = "#/components/schemas/AnyJson";

/// Error response that comes from middleware or extractors rather than a handler.
struct MiddlewareErrorResponse {
    status: &'static str,
    name: &'static str,
    description: &'static str,
    when: MiddlewareErrorScope,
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
        when: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "401",
        name: "Unauthorized",
        description: "The token is missing or invalid.",
        when: MiddlewareErrorScope::Token,
    },
    MiddlewareErrorResponse {
        status: "403",
        name: "Forbidden",
        description: "The Host or Origin is not allowed.",
        when: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "408",
        name: "RequestTimeout",
        description: "The request body was not received in time.",
        when: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "413",
        name: "ContentTooLarge",
        description: "The body is too large.",
        when: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "415",
        name: "UnsupportedMediaType",
        description: "The body is not application/json, or has an encoding other than gzip.",
        when: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "422",
        name: "UnprocessableContent",
        description: "The JSON body lacks a required key or has a value of the wrong type; `details` \
                      is its path.",
        when: MiddlewareErrorScope::Body,
    },
    MiddlewareErrorResponse {
        status: "429",
        name: "TooManyRequests",
        description: "Rate limit exceeded.",
        when: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "431",
        name: "HeaderFieldsTooLarge",
        description: "The header fields are too large.",
        when: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "500",
        name: "InternalServerError",
        description: "Internal error; see the node's log for details.",
        when: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "503",
        name: "ServiceUnavailable",
        description: "The node is overloaded or shutting down, or the responsible actor is restarting.",
        when: MiddlewareErrorScope::Always,
    },
    MiddlewareErrorResponse {
        status: "504",
        name: "GatewayTimeout",
        description: "The request timed out before the response was complete.",
        when: MiddlewareErrorScope::Always,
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
    let mut requests = Vec::new();
    for route in routes {
        let method = route.method.as_str().to_ascii_lowercase();
        let operation = &mut document["paths"][&route.path][method];
        requests.extend(fill_in_openapi_operation(operation, route));
        operation["tags"] = json!([tag_for_path(&route.path, tags)]);
    }
    let tags = tags.iter().map(|(name, about)| json!({ "name": name, "description": about }));
    let used: Vec<Value> = tags.filter(|tag| is_tag_used(document, &tag["name"])).collect();
    document["tags"] = used.into();
    allow_unknown_keys(document, requests);
    let components = &mut document["components"];
    let shared = ErrorFormat::ALL.into_iter().flat_map(|shape| {
        COMMON_ERRORS
            .iter()
            .filter(move |it| error_format_uses_status(shape, it.status))
            .map(move |it| openapi_response_for_middleware_error(shape, it))
    });
    components["responses"] = shared.collect::<Map<_, _>>().into();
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
        "description": "The token of the node; `bizra token` prints it.",
    }});
}

/// Pairs of (request schema, field name) for fields that accept either text or, under the name `FIELD_b64`, base64.
const TEXT_OR_BASE64: [(&str, &str); 3] =
    [("GatesCheckRequest", "content"), ("SignRequest", "message"), ("VerifyRequest", "message")];

/// Adds `oneOf` constraints to request schemas with alternative fields, such as `message` and `message_b64`.
fn add_one_of_field_constraints(document: &mut Value) {
    for (name, key) in TEXT_OR_BASE64 {
        let base64 = format!("{key}_b64");
        let only = |given: &str, other: &str| {
            json!({
                "required": [given],
                "properties": {
                    (given): { "type": "string" },
                    (other): { "type": "null" },
                },
            })
        };
        if let Some(schema) = document.pointer_mut(&format!("/components/schemas/{name}")) {
            schema["oneOf"] = json!([only(key, &base64), only(&base64, key)]);
        }
    }
    // An embedding requires its embedder. A recall takes an embedding or a query; for a lesson it is optional.
    let schemas = &mut document["components"]["schemas"];
    let position = json!({
        "required": ["embedding", "embedder"],
        "properties": { "embedding": { "type": "array" }, "embedder": { "type": "object" } },
    });
    let no_position = json!({
        "properties": { "embedding": { "type": "null" }, "embedder": { "type": "null" } },
    });
    schemas["PatternLesson"]["oneOf"] = json!([position, no_position]);
    let (mut by_position, mut by_text) = (position, no_position);
    by_position["properties"]["query"] = json!({ "type": "null" });
    by_text["required"] = json!(["query"]);
    by_text["properties"]["query"] = json!({ "type": "string" });
    schemas["PatternRecallRequest"]["oneOf"] = json!([by_text, by_position]);
}

/// Placeholder `x-` extensions and the JSON Schema keywords that replace them in the final document. The placeholders
/// let a field use a constant as its limit, whereas utoipa's own attributes accept only literals.
const KEYWORDS: [(&str, &str); 5] = [
    ("x-maxLength", "maxLength"),
    ("x-maximum", "maximum"),
    ("x-minimum", "minimum"),
    ("x-not", "not"),
    ("x-pattern", "pattern"),
];

/// Recursively rewrites utoipa's output to standard JSON Schema keywords.
fn normalize_schema_keywords(value: &mut Value) {
    match value {
        Value::Object(keys) => {
            for (key, value) in keys.iter_mut() {
                if !matches!(key.as_str(), "examples" | "example" | "default" | "enum") {
                    normalize_schema_keywords(value);
                }
            }
            for (extension, keyword) in KEYWORDS {
                if let Some(bound) = keys.remove(extension) {
                    keys.insert(keyword.to_owned(), bound);
                }
            }
            // A property can itself be named `type`; its value is then a schema object.
            if keys.get("type").is_some_and(|it| !it.is_object())
                && let Some(example) = keys.remove("example")
            {
                keys.insert("examples".to_owned(), json!([example]));
            }
            // Responses may gain keys, even where the node's own parser denies unknown fields.
            if keys.get("additionalProperties") == Some(&json!(false)) {
                keys.remove("additionalProperties");
            }
            normalize_nullable(keys);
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
        if let Some(about) = choice.as_object_mut().and_then(|choice| choice.remove("description"))
        {
            schema.insert("description".to_owned(), about);
        }
    }
    schema.insert("anyOf".to_owned(), choices);
}

fn tag_for_path<'a>(path: &str, tags: &'a [(&str, &str)]) -> &'a str {
    let path = path.strip_prefix("/api/v1").unwrap_or(path);
    let first = path.split('/').nth(1).unwrap_or_default();
    let known = tags.iter().find(|(tag, _)| *tag == first).or(tags.first());
    known.map_or("", |(tag, _)| tag)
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

fn openapi_response_for_middleware_error(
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
    let shape = ErrorFormat::of_path(&route.path);
    operation["operationId"] = route.name.as_str().into();
    let token = json!({ "token": [] });
    let (class_name, security) = match route.class {
        AccessClass::Open => ("open", json!([])),
        AccessClass::Read => ("read", json!([{}, token])),
        AccessClass::Act => ("act", json!([{}, token])),
        AccessClass::Privileged => ("privileged", json!([token])),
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
    let is_met = |when: &MiddlewareErrorScope| match when {
        MiddlewareErrorScope::Always => true,
        MiddlewareErrorScope::Token => route.class != AccessClass::Open,
        MiddlewareErrorScope::Body => body.is_some(),
    };
    if let Some(responses) = operation["responses"].as_object_mut() {
        for (status, response) in responses.iter_mut() {
            fill_in_response_defaults(status, response, shape);
        }
        let is_met = |common: &&MiddlewareErrorResponse| {
            is_met(&common.when) && error_format_uses_status(shape, common.status)
        };
        for common in COMMON_ERRORS.iter().filter(is_met) {
            let reference =
                format!("#/components/responses/{}", error_response_component_name(shape, common));
            let shared = json!({ "$ref": reference });
            responses.entry(common.status).or_insert(shared);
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
        Value::Object(keys) => {
            if keys.get("$ref").is_some_and(|reference| reference == ANY) {
                keys.remove("$ref");
            }
            keys.values_mut().for_each(allow_large_integers);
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
            Value::Object(keys) => {
                schemas.extend(keys.into_iter().map(|(key, value)| match (key.as_str(), value) {
                    ("examples" | "enum" | "default", _) => Value::Null,
                    (_, value) => value,
                }))
            }
            Value::Array(items) => schemas.extend(items),
            Value::String(reference) => {
                let name = reference.strip_prefix("#/components/schemas/");
                let Some(name) = name.filter(|_| reference != ANY) else { continue };
                if seen.iter().any(|other| other == name) {
                    continue;
                }
                seen.push(name.to_owned());
                let schema = &mut document["components"]["schemas"][name];
                if name == "KeyTerms" {
                    // A misspelled limit must be rejected, not treated as unlimited.
                    schema["additionalProperties"] = json!(false);
                } else if schema.get("properties").is_some() {
                    schema["additionalProperties"] = json!({ "$ref": ANY });
                }
                let mut shapes = ErrorFormat::ALL.into_iter();
                if shapes.any(|it| {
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
