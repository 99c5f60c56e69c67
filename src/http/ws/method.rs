//! Resolves the method name of a WebSocket call to an HTTP request.

use bizra_domain::name::is_ascii_identifier;
use hyper::Method;
use hyper::http::uri::PathAndQuery;
use serde_json::{Map, Value};

use crate::http::error::ApiError;
use crate::http::router::{Route, path_to_dotted_name, routes};

const API_PREFIX: &str = "/api/v1/";

/// Maximum length of a path parameter, in characters. A proposal id has 69.
const PATH_PARAM_CHARS_MAX: usize = 72;

/// API call received over a WebSocket, converted to an HTTP request for the node's own router.
#[derive(Debug, PartialEq)]
pub(super) struct InternalHttpRequest {
    pub(super) method: Method,
    pub(super) path: PathAndQuery,
    pub(super) body: Option<Value>,
}

impl InternalHttpRequest {
    /// Builds the internal HTTP request for the method name of a WebSocket call: `POST /inference/tier`, or the dotted form
    /// `inference.tier`. In the dotted form, path parameters such as an actor's name come from `params`, and a trailing verb
    /// selects among the methods of one path: `patterns.delete`. Without a verb, GET is preferred.
    ///
    /// # Errors
    /// If the method is unknown or the parameters do not fit it.
    pub(super) fn from_method_name(name: &str, params: Option<Value>) -> Result<Self, ApiError> {
        match name.split_once(' ') {
            Some((verb, path)) => Self::from_verb_and_path(verb, path, params),
            None => Self::from_dotted_name(name, params),
        }
    }

    fn from_verb_and_path(verb: &str, path: &str, params: Option<Value>) -> Result<Self, ApiError> {
        let method = match verb {
            "GET" => Method::GET,
            "POST" => Method::POST,
            "DELETE" => Method::DELETE,
            _ => return Err(unknown_method_error()),
        };
        let path = match path.strip_prefix('/') {
            Some(rest) if !needs_no_api_prefix(path) => format!("{API_PREFIX}{rest}"),
            Some(_) => path.to_owned(),
            None => return Err(unknown_method_error()),
        };
        Self::new(method, &path, params)
    }

    fn from_dotted_name(name: &str, params: Option<Value>) -> Result<Self, ApiError> {
        let (dotted_path, verb) = match name.rsplit_once('.') {
            Some((prefix, "get")) => (prefix, Some(Method::GET)),
            Some((prefix, "post")) => (prefix, Some(Method::POST)),
            Some((prefix, "delete")) => (prefix, Some(Method::DELETE)),
            _ => (name, None),
        };
        let candidates = routes()
            .iter()
            .filter(|route| route.name == name || path_to_dotted_name(&route.path) == dotted_path);
        // A collection and its items may share a name; a given path parameter selects the item route.
        let has_param = |param| params.as_ref().is_some_and(|params| params.get(param).is_some());
        let route = candidates.max_by_key(|Route { path, method, .. }| {
            let param = path_param_name(path);
            (param.is_some_and(has_param), param.is_none(), *method == Method::GET)
        });
        let Route { method, path: pattern, .. } = route.ok_or_else(unknown_method_error)?;
        let method = verb.unwrap_or_else(|| method.clone());
        let mut params = params;
        let mut path = String::new();
        for segment in pattern.split('/').skip(1) {
            path.push('/');
            match segment.strip_prefix('{').and_then(|rest| rest.strip_suffix('}')) {
                Some(key) => path.push_str(&take_path_param(params.as_mut(), key)?),
                None => path.push_str(segment),
            }
        }
        if method != Method::POST && params.as_ref().is_some_and(is_empty_object) {
            params = None;
        }
        Self::new(method, &path, params)
    }

    fn new(method: Method, path: &str, params: Option<Value>) -> Result<Self, ApiError> {
        let path = PathAndQuery::try_from(path).map_err(|_| unknown_method_error())?;
        let body = match (&method, params) {
            (&Method::GET | &Method::DELETE, None) => None,
            (&Method::GET | &Method::DELETE, Some(_)) => {
                let error = "this call takes no `params`; put its parameters in the path";
                return Err(ApiError::bad_request("INVALID_PARAMS", error).with_details("$.params"));
            }
            (_, params) => Some(params.unwrap_or_else(|| Value::Object(Map::new()))),
        };
        Ok(Self { method, path, body })
    }
}

/// Whether a path must not be prefixed with `/api/v1`: it already has that prefix, or belongs to a route outside it.
fn needs_no_api_prefix(path: &str) -> bool {
    fn first_segment(path: &str) -> &str {
        path[1..].split(['/', '?']).next().unwrap_or_default()
    }
    path.starts_with(API_PREFIX)
        || routes().iter().any(|Route { path: route_path, .. }| {
            !route_path.starts_with(API_PREFIX) && first_segment(route_path) == first_segment(path)
        })
}

/// Returns the name of the first path parameter in a route pattern.
fn path_param_name(pattern: &str) -> Option<&str> {
    pattern.split(['{', '}']).nth(1)
}

/// Removes a path parameter from the call's parameters and validates it.
fn take_path_param(params: Option<&mut Value>, key: &str) -> Result<String, ApiError> {
    let value = params.and_then(Value::as_object_mut).and_then(|params| params.remove(key));
    let is_valid_segment = |text: &str| {
        is_ascii_identifier(text, b"._-:", PATH_PARAM_CHARS_MAX) && !text.starts_with('.')
    };
    match value {
        Some(Value::String(value)) if is_valid_segment(&value) => Ok(value),
        _ => {
            let error = format!(
                "{key} must be 1 to {PATH_PARAM_CHARS_MAX} characters from: letters, digits, . _ - :"
            );
            Err(ApiError::bad_request("INVALID_PARAMS", error)
                .with_details(format!("$.params.{key}")))
        }
    }
}

fn is_empty_object(params: &Value) -> bool {
    params.as_object().is_some_and(Map::is_empty)
}

fn unknown_method_error() -> ApiError {
    let error = "unknown method; expected a verb and a path, such as \"POST /inference/tier\", or \
                 \"inference.tier\"";
    ApiError::new(hyper::StatusCode::NOT_FOUND, "UNKNOWN_METHOD", error).with_details("$.method")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn resolve(name: &str, params: Option<Value>) -> (String, String, Option<Value>) {
        let operation = InternalHttpRequest::from_method_name(name, params).unwrap();
        (operation.method.to_string(), operation.path.to_string(), operation.body)
    }

    #[test]
    fn verb_with_path_and_dotted_name_both_resolve() {
        let empty = Some(json!({}));
        for (name, verb, path) in [
            ("POST /inference/tier", "POST", "/api/v1/inference/tier"),
            ("POST /api/v1/inference/tier", "POST", "/api/v1/inference/tier"),
            ("inference.tier", "POST", "/api/v1/inference/tier"),
            (
                "POST /pci/envelope/verify?consume=true",
                "POST",
                "/api/v1/pci/envelope/verify?consume=true",
            ),
            ("pci.gates.check", "POST", "/api/v1/pci/gates/check"),
            ("constitution.check", "POST", "/api/v1/constitution/check"),
        ] {
            let expected = (verb.to_owned(), path.to_owned(), empty.clone());
            assert_eq!(resolve(name, None), expected, "{name}");
        }
        for (name, path) in [
            ("GET /status", "/api/v1/status"),
            ("status", "/api/v1/status"),
            ("inference.models", "/api/v1/inference/models"),
            ("models", "/api/v1/models"),
            ("preferences", "/api/v1/preferences"),
            ("actors", "/api/v1/actors"),
            ("GET /livez", "/livez"),
        ] {
            assert_eq!(resolve(name, None), ("GET".to_owned(), path.to_owned(), None), "{name}");
        }
    }

    #[test]
    fn path_parameters_are_taken_from_params() {
        let (_, path, body) =
            resolve("actors.stop", Some(json!({"name": "gate-chain", "kind": "kill"})));
        assert_eq!(path, "/api/v1/actors/gate-chain/stop");
        assert_eq!(body, Some(json!({"kind": "kill"})));
        // The collection and item routes share a name; the path parameter selects the item route.
        let collection = resolve("federation.proposals", Some(json!({})));
        assert_eq!(collection, ("GET".to_owned(), "/api/v1/federation/proposals".to_owned(), None));
        let id = format!("prop_{}", "0".repeat(64));
        let item = resolve("federation.proposals", Some(json!({ "id": id })));
        assert_eq!(item.1, format!("/api/v1/federation/proposals/{id}"));
        let (verb, path, _) = resolve("models.pulls", Some(json!({"id": "pull_1_2"})));
        assert_eq!((verb.as_str(), path.as_str()), ("GET", "/api/v1/models/pulls/pull_1_2"));
        let (verb, path, _) = resolve("preferences.of", Some(json!({"subject": "ann"})));
        assert_eq!((verb.as_str(), path.as_str()), ("GET", "/api/v1/preferences/of/ann"));
        let (verb, path, _) = resolve("models.pulls.cancel", Some(json!({"id": "pull_1_2"})));
        assert_eq!(
            (verb.as_str(), path.as_str()),
            ("POST", "/api/v1/models/pulls/pull_1_2/cancel")
        );
        let id = format!("pat_{}", "0".repeat(32));
        for (name, params, verb, path) in [
            ("patterns", json!({}), "GET", "/api/v1/patterns".to_owned()),
            ("patterns.post", json!({}), "POST", "/api/v1/patterns".to_owned()),
            ("patterns", json!({ "id": id }), "GET", format!("/api/v1/patterns/{id}")),
            ("patterns.delete", json!({ "id": id }), "DELETE", format!("/api/v1/patterns/{id}")),
            ("patterns.pin", json!({ "id": id }), "POST", format!("/api/v1/patterns/{id}/pin")),
            ("patterns.stats", json!({}), "GET", "/api/v1/patterns/stats".to_owned()),
            ("patterns.id.get", json!({ "id": id }), "GET", format!("/api/v1/patterns/{id}")),
            ("v1.models.id", json!({ "id": "auto" }), "GET", "/v1/models/auto".to_owned()),
        ] {
            let (found_verb, found_path, _) = resolve(name, Some(params));
            assert_eq!((found_verb.as_str(), found_path), (verb, path), "{name}");
        }
        for name in [json!("a/b"), json!(".."), json!(""), json!("a?b"), json!(1), json!("\u{e9}")]
        {
            let result =
                InternalHttpRequest::from_method_name("actors.stop", Some(json!({ "name": name })));
            assert_eq!(result.unwrap_err().code(), "INVALID_PARAMS");
        }
    }

    #[test]
    fn invalid_method_names_are_rejected() {
        for name in [
            "",
            " ",
            "tier",
            "inference",
            "Inference.tier",
            "inference.tier ",
            "patterns.put",
            "get",
            ".get",
            "PUT /inference/tier",
            "POST inference/tier",
            "POST http://evil.example/",
            "POST /a b",
            "POST /\u{7f}",
            "GET /\r\nx: y",
        ] {
            assert_eq!(
                InternalHttpRequest::from_method_name(name, None).unwrap_err().code(),
                "UNKNOWN_METHOD",
                "{name}"
            );
        }
        let error = InternalHttpRequest::from_method_name("GET /status", Some(json!({"a": 1})))
            .unwrap_err();
        assert_eq!(error.code(), "INVALID_PARAMS");
    }
}
