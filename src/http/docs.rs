//! `GET /openapi.json` and `GET /docs`: the OpenAPI document and its Swagger UI.
//!
//! The Swagger UI files are embedded in the binary, so the page works offline.

use std::sync::OnceLock;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use bizra_api::schema::AnyJson;
use hyper::StatusCode;
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use swagger_ui_redist::SwaggerUi;
use utoipa_axum::routes;

use crate::http::app::AppState;
use crate::http::error::ApiError;
use crate::http::openapi;
use crate::http::openapi::file_names::DocsFileName;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(serve_openapi_json), routes!(serve_swagger_ui), routes!(serve_asset)],
        )
        .allow_everyone(),
    ]
}

const INDEX_HTML: &str = include_str!("docs/index.html");

/// Name and source of the script that starts Swagger UI. It is a separate file because the CSP forbids inline scripts.
const INIT_SCRIPT: (&str, &str) = ("start.js", include_str!("docs/start.js"));

/// Names of the static files that the Swagger UI page loads.
pub(super) const ASSET_NAMES: [&str; 3] = ["swagger-ui.css", "swagger-ui-bundle.js", INIT_SCRIPT.0];

/// Content Security Policy of the Swagger UI page: only the node's own files, and the images and styles embedded in them.
/// Scripts on this origin can call the node with the visitor's privileges, so nothing is loaded from or sent to other origins.
const CSP: HeaderValue = HeaderValue::from_static(
    "default-src 'none'; script-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
);

/// The OpenAPI document as JSON text, built on first use.
#[derive(Debug, Default)]
pub(super) struct CachedOpenApiJson(OnceLock<String>);

/// Returns this OpenAPI document.
#[utoipa::path(get, path = "/openapi.json", responses((status = 200, body = AnyJson)))]
pub(super) async fn serve_openapi_json(State(app): State<AppState>) -> Response {
    let document = app
        .openapi_document()
        .0
        .get_or_init(|| openapi::build_document(&app.limits.get()).to_string());
    let json = HeaderValue::from_static("application/json");
    ([(CONTENT_TYPE, json)], document.clone()).into_response()
}

/// Serves the interactive API documentation.
///
/// The page is Swagger UI, which can also send requests to the node.
#[utoipa::path(
    get,
    path = "/docs",
    responses((status = 200, body = String, content_type = "text/html")),
)]
pub(super) async fn serve_swagger_ui() -> Response {
    let html = HeaderValue::from_static("text/html; charset=utf-8");
    ([(CONTENT_TYPE, html), (CONTENT_SECURITY_POLICY, CSP)], INDEX_HTML).into_response()
}

/// Serves a static asset of the documentation page.
#[utoipa::path(
    get,
    path = "/docs/{file}",
    params(("file" = DocsFileName, Path, description = "Name of the file.")),
    responses(
        (status = 200, content((String = "text/css"), (String = "text/javascript"))),
        (status = 404, description = "File not found."),
    ),
)]
pub(super) async fn serve_asset(
    name: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let Path(name) = name?;
    let bytes = find_asset(&name).ok_or_else(|| ApiError::from_status(StatusCode::NOT_FOUND))?;
    let is_css = name.ends_with(".css");
    let content_type = if is_css { "text/css" } else { "text/javascript; charset=utf-8" };
    Ok(([(CONTENT_TYPE, HeaderValue::from_static(content_type))], bytes).into_response())
}

fn find_asset(name: &str) -> Option<&'static [u8]> {
    if !ASSET_NAMES.contains(&name) {
        return None;
    }
    if name == INIT_SCRIPT.0 {
        return Some(INIT_SCRIPT.1.as_bytes());
    }
    let mut files = SwaggerUi::static_files().iter();
    files.find(|(file, _)| file.file_name() == name).map(|(_, bytes)| *bytes)
}
