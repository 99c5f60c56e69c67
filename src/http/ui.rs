//! Web UI at `GET /`. It uses the same API as every other client.
//!
//! Its files in `web` are embedded in the binary and served unchanged, without a build step. `web/vendor/update.sh`
//! copies the libraries for Markdown from Debian's packages.

use axum::extract::Path;
use axum::extract::rejection::PathRejection;
use axum::response::{Html, IntoResponse, Response};
use hyper::header::{ACCEPT, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, VARY};
use hyper::{HeaderMap, StatusCode};
use utoipa_axum::routes;

use crate::http::error::ApiError;
use crate::http::openapi::file_names::UiFileName;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    // The static files contain no node data; the UI prompts for the token when the API requires it.
    vec![route_group(
        AccessClass::Open,
        RateLimitClass::Open,
        RouteTimeoutKind::Request,
        [routes!(serve_index), routes!(serve_asset), routes!(serve_verify_page)],
    )]
}

macro_rules! files {
    ($($dir:literal: [$($name:literal)+])+) => {
        &[$($(($name, include_str!(concat!("../../", $dir, "/", $name)))),+),+]
    };
}

const INDEX: &str = include_str!("../../web/index.html");

/// Static assets of the UI, as name and content. All are served from `/ui/`, whatever their directory.
pub(super) const FILES: &[(&str, &str)] = files![
    "web": [
        "account.js"
        "actors.js"
        "app.js"
        "attachments.js"
        "chat-settings.js"
        "chat.css"
        "composer.js"
        "controls.js"
        "conversation.js"
        "direction.js"
        "envelopes.js"
        "findings.js"
        "generation.js"
        "health.js"
        "icon.svg"
        "icons.js"
        "key-dialogs.js"
        "keys.js"
        "machines.js"
        "manage.css"
        "manifest.json"
        "markdown-worker.js"
        "markdown.js"
        "memory.js"
        "message.js"
        "models.js"
        "node.js"
        "own-account.js"
        "proof.js"
        "providers.js"
        "requests.js"
        "sharing.js"
        "sidebar.js"
        "style.css"
        "talk.js"
        "usage.js"
        "words.js"
    ]
    "web/vendor": [
        "katex.js"
        "licences.txt"
        "marked.js"
        "preact.js"
        "prism.js"
        "purify.js"
    ]
];

/// Content Security Policy: same-origin resources only, no inline code, and Trusted Types, so that model output becomes
/// markup only through the sanitizer. A web worker does not inherit the page's policy, but uses the one sent with its
/// script.
const UI_CSP: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; connect-src 'self'; \
     manifest-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; \
     trusted-types dompurify markdown-worker",
);

/// Serves the web UI.
///
/// Browsers get HTML. Other clients, which probe for a node or an Ollama server, get one line of text.
#[utoipa::path(
    get,
    path = "/",
    responses((status = 200, content((String = "text/plain"), (String = "text/html")))),
)]
pub(super) async fn serve_index(headers: HeaderMap) -> Response {
    let accepted = headers.get(ACCEPT).and_then(|value| value.to_str().ok());
    let vary = (VARY, HeaderValue::from_static("accept"));
    if !accepted.is_some_and(|accepted| accepted.contains("text/html")) {
        return ([vary], "bizra is running. See /docs for the API.\n").into_response();
    }
    let html = HeaderValue::from_static("text/html; charset=utf-8");
    ([vary, (CONTENT_TYPE, html), (CONTENT_SECURITY_POLICY, UI_CSP)], INDEX).into_response()
}

/// Serves the offline envelope verification page.
///
/// The page is a single self-contained file that can be saved and shared, and works without a node.
#[utoipa::path(get, path = "/verify", responses((status = 200, body = String, content_type = "text/html")))]
pub(super) async fn serve_verify_page() -> Response {
    // The rest of the policy is inside the file, so that it also applies to saved copies.
    (
        [(CONTENT_SECURITY_POLICY, "frame-ancestors 'none'")],
        Html(include_str!("../../web/verify.html")),
    )
        .into_response()
}

/// Serves a static asset of the web UI.
#[utoipa::path(
    get,
    path = "/ui/{file}",
    params(("file" = UiFileName, Path, description = "Name of the file.")),
    responses(
        (status = 200, content(
            (String = "text/javascript"), (String = "text/css"), (String = "image/svg+xml"),
            (String = "text/plain"), (String = "application/manifest+json"),
        )),
        (status = 404, description = "File not found."),
    ),
)]
pub(super) async fn serve_asset(
    name: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let Path(name) = name?;
    let asset = FILES.iter().find(|(file_name, _)| *file_name == name);
    let (name, text) = asset.ok_or_else(|| ApiError::from_status(StatusCode::NOT_FOUND))?;
    let content_type = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("json") => "application/manifest+json",
        Some("svg") => "image/svg+xml",
        Some("txt") => "text/plain; charset=utf-8",
        _ => "text/javascript; charset=utf-8",
    };
    let content_type = (CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(([content_type, (CONTENT_SECURITY_POLICY, UI_CSP)], *text).into_response())
}
