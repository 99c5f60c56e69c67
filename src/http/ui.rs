//! `GET /`: the node in a browser. The page speaks the same interface as every other client.
//!
//! Its files are part of the program and are served as they are, without a build step.

use axum::extract::Path;
use axum::extract::rejection::PathRejection;
use axum::response::{Html, IntoResponse, Response};
use hyper::header::{ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, VARY};
use hyper::{HeaderMap, StatusCode};
use utoipa_axum::routes;

use crate::http::error::ApiError;
use crate::http::openapi::forms::UiFileName;
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};

pub(super) fn routes() -> Vec<RouteGroup> {
    // The page holds nothing of the node, and asks for the token where the node does.
    vec![group(
        Class::Open,
        RateLimit::Open,
        TimeLimit::Request,
        [routes!(root), routes!(file), routes!(verify)],
    )]
}

macro_rules! files {
    ($($name:literal)+) => {
        [$(($name, include_str!(concat!("ui/", $name)))),+]
    };
}

const INDEX: &str = include_str!("ui/index.html");

/// What the page loads: names and texts.
pub(super) const FILES: [(&str, &str); 15] = files![
    "app.js" "actors.js" "findings.js" "health.js" "machines.js" "models.js" "node.js" "preact.js" "proof.js"
    "record.js" "talk.js" "usage.js" "words.js" "style.css" "icon.svg"
];

/// Nothing from elsewhere, nothing inline, and no text that becomes markup: what a model says cannot act.
const POLICY: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
     base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
     trusted-types 'none'",
);

/// Shows the node.
///
/// As a page to browsers; other programs, which look whether a node or an Ollama is here, get a line of text.
#[utoipa::path(
    get,
    path = "/",
    responses((status = 200, content((String = "text/plain"), (String = "text/html")))),
)]
pub(super) async fn root(headers: HeaderMap) -> Response {
    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let vary = (VARY, HeaderValue::from_static("accept"));
    if !accepted.is_some_and(|accepted| accepted.contains("text/html")) {
        return ([vary], "bizra is running. /docs shows its interface.\n").into_response();
    }
    let html = HeaderValue::from_static("text/html; charset=utf-8");
    ([vary, (CONTENT_TYPE, html), (CONTENT_SECURITY_POLICY, POLICY)], INDEX).into_response()
}

/// Shows the page that checks an answer.
///
/// It needs no node: it is one file, which can be saved and passed on.
#[utoipa::path(get, path = "/verify", responses((status = 200, body = String, content_type = "text/html")))]
pub(super) async fn verify() -> Response {
    // The rest of its policy is in the file, and goes with it.
    ([(CONTENT_SECURITY_POLICY, "frame-ancestors 'none'")], Html(include_str!("ui/verify.html")))
        .into_response()
}

/// Loads a part of the page.
#[utoipa::path(
    get,
    path = "/ui/{file}",
    params(("file" = UiFileName, Path, description = "Name of the file.")),
    responses(
        (status = 200, content(
            (String = "text/javascript"), (String = "text/css"), (String = "image/svg+xml"),
        )),
        (status = 404, description = "The page has no such file."),
    ),
)]
pub(super) async fn file(name: Result<Path<String>, PathRejection>) -> Result<Response, ApiError> {
    let Path(name) = name?;
    let found = FILES.iter().find(|(known, _)| *known == name);
    let (name, text) = found.ok_or_else(|| ApiError::from_status(StatusCode::NOT_FOUND))?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Ok(([(CONTENT_TYPE, HeaderValue::from_static(content_type))], *text).into_response())
}
