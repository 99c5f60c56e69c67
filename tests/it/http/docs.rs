//! Tests of the served API documentation: the OpenAPI document and the self-hosted Swagger UI.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::openapi::build_document;
use http_body_util::BodyExt;
use serde_json::Value;
use tower::ServiceExt;

use crate::http::fixture::{LOCAL, REMOTE, test_app, test_app_with};

#[tokio::test]
async fn the_served_document_has_the_nodes_limits() {
    let mut limits = HttpLimits::default();
    limits.prompts.max_tokens_max = 7;
    let app = test_app_with(AuthMode::Local, limits.clone());
    let response = app
        .send(app.request(Method::GET, "/openapi.json").body(Body::empty()).unwrap(), LOCAL)
        .await;
    assert_eq!(response.status, 200);
    assert_eq!(response.headers[header::CONTENT_TYPE], "application/json");
    assert_eq!(response.json, build_document(&limits));
    let pointer = "/components/schemas/GenerationParameters/properties/max_tokens/default";
    assert_eq!(response.json.pointer(pointer), Some(&Value::from(7)));
}

#[tokio::test]
async fn the_docs_need_no_token() {
    let app = test_app(AuthMode::Token);
    for path in ["/openapi.json", "/docs"] {
        let mut request = app.request(Method::GET, path).body(Body::empty()).unwrap();
        request.headers_mut().remove(header::AUTHORIZATION);
        assert_eq!(app.send(request, REMOTE).await.status, 200, "{path}");
    }
}

/// Returns the values of all HTML attributes called `name`.
fn attributes<'a>(page: &'a str, name: &str) -> Vec<&'a str> {
    let prefix = format!(" {name}=\"");
    let values = page.split(prefix.as_str()).skip(1);
    values.map(|rest| rest.split('"').next().unwrap()).collect()
}

#[tokio::test]
async fn swagger_ui_loads_only_same_origin_assets() {
    let app = test_app(AuthMode::Local);
    let get = async |path: &str| {
        let request = app.request(Method::GET, path).body(Body::empty()).unwrap();
        let response = app.router.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        (parts, String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap())
    };
    let (head, page) = get("/docs").await;
    assert_eq!(head.status, 200);
    assert_eq!(head.headers[header::CONTENT_TYPE], "text/html; charset=utf-8");
    // The CSP makes the browser block anything that Swagger UI would load from or send to other origins.
    let policy = head.headers[header::CONTENT_SECURITY_POLICY].to_str().unwrap();
    let directives: Vec<_> = policy.split(';').map(str::trim).collect();
    assert!(
        directives.contains(&"default-src 'none'") && directives.contains(&"script-src 'self'")
    );
    for source in directives.iter().flat_map(|directive| directive.split(' ').skip(1)) {
        let is_own = ["'none'", "'self'", "data:"].contains(&source);
        assert!(
            is_own || source == "'unsafe-inline'" && policy.contains("style-src 'self' 'unsafe-")
        );
    }
    assert!(!page.contains("<script>") && !page.contains("//"), "{page}");
    let links = [attributes(&page, "href"), attributes(&page, "src")].concat();
    assert_eq!(links.len(), 4);
    for link in links {
        let (head, text) = get(&format!("/{link}")).await;
        assert_eq!(head.status, 200, "{link}");
        let content_type = head.headers[header::CONTENT_TYPE].to_str().unwrap();
        let expected = match link.rsplit('.').next().unwrap() {
            "css" => "text/css",
            "js" => "text/javascript; charset=utf-8",
            _ => "application/json",
        };
        assert_eq!(content_type, expected, "{link}");
        assert!(!text.is_empty());
    }
    for absent in ["/docs/index.css", "/docs/x", "/docs/..%2fopenapi.json"] {
        assert_eq!(get(absent).await.0.status, 404, "{absent}");
    }
}

#[tokio::test]
async fn the_root_serves_html_or_plain_text_by_accept_header() {
    let app = test_app(AuthMode::Token);
    for (accept, content_type, prefix) in [
        ("text/html,*/*;q=0.8", "text/html; charset=utf-8", "<!doctype html>"),
        ("*/*", "text/plain; charset=utf-8", "bizra is running"),
    ] {
        let request = app.request(Method::GET, "/").header(header::ACCEPT, accept);
        let mut request = request.body(Body::empty()).unwrap();
        request.headers_mut().remove(header::AUTHORIZATION);
        let response = app.router.clone().oneshot(request).await.unwrap();
        assert_eq!(response.headers()[header::CONTENT_TYPE], content_type);
        assert_eq!(response.headers()[header::VARY], "accept");
        // Model output must never become markup or script.
        let policy = response.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
        let body = response.into_body().collect().await.unwrap().to_bytes();
        assert!(body.starts_with(prefix.as_bytes()), "{body:?}");
    }
}

#[tokio::test]
async fn allowed_methods_match_the_openapi_document() {
    let app = test_app(AuthMode::Local);
    let document = build_document(&HttpLimits::default());
    for (path, item) in document["paths"].as_object().unwrap() {
        let concrete_path = path.replace("{name}", "x").replace("{id}", "x").replace("{file}", "x");
        let request = app.request(Method::PATCH, &concrete_path).body(Body::empty()).unwrap();
        let response = app.send(request, LOCAL).await;
        response.assert_error_for_path(path, 405, "METHOD_NOT_ALLOWED", "METHOD_NOT_ALLOWED");
        let allowed = response.headers[header::ALLOW].to_str().unwrap().to_ascii_lowercase();
        // Every GET route also allows HEAD.
        let allowed: BTreeSet<&str> = allowed.split(',').filter(|it| *it != "head").collect();
        let documented: BTreeSet<&str> =
            item.as_object().unwrap().keys().map(String::as_str).collect();
        assert_eq!(allowed, documented, "{path}");
    }
}
