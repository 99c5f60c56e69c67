//! `GET /metrics`, in OpenMetrics or Prometheus text format.

use std::time::Duration;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bizra_api::actors::ActorState;
use bytes::Bytes;
use hyper::HeaderMap;
use hyper::header::{ACCEPT, CONTENT_TYPE};
use utoipa_axum::routes;

use crate::http::actors::visit_actors;
use crate::http::app::{AppState, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::http::single_flight::SingleFlight;
use crate::messages::addr::Deadline;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(metrics)],
        )
        .allow_guests(),
    ]
}

const OPEN_METRICS_CONTENT_TYPE: &str =
    "application/openmetrics-text; version=1.0.0; charset=utf-8";
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Timeout for reading the supervision tree. After it, a scrape reports the last known values.
const TREE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the node's metrics.
///
/// The format is OpenMetrics if `Accept` names it, otherwise the Prometheus text format 0.0.4. Concurrent scrapes share
/// one result.
#[utoipa::path(
    get,
    path = "/api/v1/metrics",
    responses((status = 200, content(
        (String = "text/plain"),
        (String = "application/openmetrics-text"),
    ))),
)]
pub(super) async fn metrics(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let text = app
        .metrics_cache()
        .get_or_compute(Duration::ZERO, collect_and_encode(&app, deadline))
        .await;
    let MetricsText { open_metrics, prometheus } = text.1.clone().map_err(ApiError::internal)?;
    Ok(if wants_open_metrics(&headers) {
        ([(CONTENT_TYPE, OPEN_METRICS_CONTENT_TYPE)], open_metrics).into_response()
    } else {
        ([(CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], prometheus).into_response()
    })
}

/// The node's metrics, encoded in both the OpenMetrics and the Prometheus text format.
#[derive(Clone, Debug)]
pub(super) struct MetricsText {
    open_metrics: Bytes,
    prometheus: Bytes,
}

/// Cache of the latest scrape, or of its error.
pub(super) type MetricsScrapeCache = SingleFlight<Result<MetricsText, String>>;

async fn collect_and_encode(app: &AppState, deadline: Deadline) -> Result<MetricsText, String> {
    let tree = app.handles.supervisor.tree(deadline.capped_to_timeout(TREE_TIMEOUT)).await;
    visit_actors(&tree.unwrap_or_default(), &mut |actor| {
        let (name, is_up) = (actor.name.as_str(), actor.state == ActorState::Running);
        app.metrics.set_mailbox_len(name, actor.mailbox_len, actor.mailbox_capacity);
        app.metrics.set_actor_status(name, is_up, actor.is_critical);
    });
    // Encode on a blocking thread: it produces thousands of lines and queries the OS for some values.
    let metrics = app.metrics.clone();
    let encode = move || {
        let text = metrics.encode().map_err(|error| error.to_string())?;
        Ok(MetricsText {
            prometheus: open_metrics_to_prometheus_text(&text).into(),
            open_metrics: text.into(),
        })
    };
    bizra_os::task::spawn_blocking(encode).await.map_err(|error| error.to_string())?
}

/// Whether `Accept` names OpenMetrics. Other scrapers get the Prometheus format, which all of them can read.
fn wants_open_metrics(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .any(|range| {
            let essence = range.split(';').next().unwrap_or_default().trim();
            essence.eq_ignore_ascii_case("application/openmetrics-text")
        })
}

/// Converts OpenMetrics text to the Prometheus text format 0.0.4: counters and infos are declared under their sample
/// names, and the `UNIT` and `EOF` lines are dropped.
fn open_metrics_to_prometheus_text(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help: Option<&str> = None;
    for line in open_metrics.lines() {
        if let Some(help_line) = line.strip_prefix("# HELP ") {
            // Deferred until the `TYPE` line, which determines the name.
            help = Some(help_line);
        } else if let Some(type_line) = line.strip_prefix("# TYPE ") {
            let (name, kind) = type_line.split_once(' ').unwrap_or((type_line, "untyped"));
            let suffix = match kind {
                "counter" => "_total",
                "info" => "_info",
                _ => "",
            };
            let kind = match kind {
                "unknown" => "untyped",
                "info" | "stateset" => "gauge",
                other => other,
            };
            if let Some((_, description)) = help.take().and_then(|help| help.split_once(' ')) {
                text.extend(["# HELP ", name, suffix, " ", description, "\n"]);
            }
            text.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with("# UNIT ") && line != "# EOF" {
            text.extend([line, "\n"]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderValue;

    use super::*;

    #[test]
    fn open_metrics_requires_explicit_accept_header() {
        let wants = |accept: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(ACCEPT, HeaderValue::from_static(accept));
            wants_open_metrics(&headers)
        };
        assert!(wants("application/openmetrics-text;version=1.0.0;q=0.75,text/plain;q=0.5"));
        assert!(wants("text/plain, Application/OpenMetrics-Text"));
        assert!(!wants("text/plain"));
        assert!(!wants("*/*"));
        assert!(!wants_open_metrics(&HeaderMap::new()));
    }

    #[test]
    fn prometheus_format_declares_metrics_by_sample_name() {
        let open_metrics = "# HELP http_requests Requests answered, by kind.\n\
                    # TYPE http_requests counter\n\
                    http_requests_total{status=\"200\"} 3\n\
                    # HELP handle_seconds Time.\n\
                    # TYPE handle_seconds histogram\n\
                    # UNIT handle_seconds seconds\n\
                    handle_seconds_sum 1.5\n\
                    # HELP build Which.\n\
                    # TYPE build info\n\
                    build_info{version=\"1\"} 1\n\
                    # EOF\n";
        assert_eq!(
            open_metrics_to_prometheus_text(open_metrics),
            "# HELP http_requests_total Requests answered, by kind.\n\
             # TYPE http_requests_total counter\n\
             http_requests_total{status=\"200\"} 3\n\
             # HELP handle_seconds Time.\n\
             # TYPE handle_seconds histogram\n\
             handle_seconds_sum 1.5\n\
             # HELP build_info Which.\n\
             # TYPE build_info gauge\n\
             build_info{version=\"1\"} 1\n"
        );
    }
}
