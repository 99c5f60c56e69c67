//! Tracing spans: one per request, per handled actor message, and per backend attempt. They never contain prompt or
//! answer text.
//!
//! Each span is a child of its caller's span. The log shows the request span. With the `otlp` feature and an endpoint,
//! all spans form a trace with OpenTelemetry attribute names; see `adapters::otlp`.

use bizra_domain::inference::{GenerationResult, InferenceRequest};
use bizra_domain::request_record::RequestRecord;
use hyper::HeaderMap;
use tracing::Span;

#[cfg(feature = "otlp")]
mod otel;

/// Target of all the node's spans, which distinguishes them from those of libraries.
pub const TARGET: &str = "bizra_omega::span";

/// Creates the span of an HTTP request. With `otlp`, continues the trace in the `traceparent` header.
pub fn request_span(
    id: &str,
    method: &'static str,
    route: &'static str,
    headers: &HeaderMap,
) -> Span {
    #[cfg(not(feature = "otlp"))]
    let (span, _) =
        (tracing::info_span!(target: TARGET, "request", request_id = id, route), (method, headers));
    #[cfg(feature = "otlp")]
    let span = otel::request_span(id, method, route, headers);
    span
}

/// Records the response status on a request span.
pub fn record_response(span: &Span, status: u16) {
    #[cfg(not(feature = "otlp"))]
    let _ = (span, status);
    #[cfg(feature = "otlp")]
    otel::record_response(span, status);
}

/// Creates the span of a handled actor message, or returns the caller's span if debug spans are disabled.
pub(crate) fn message_span(caller: Span, actor: &str, kind: &'static str) -> Span {
    let span = tracing::debug_span!(target: TARGET, parent: &caller, "message", actor, kind);
    if span.is_disabled() {
        return caller;
    }
    #[cfg(feature = "otlp")]
    otel::set_message_attributes(&span, actor, kind);
    span
}

/// Adds the record of an inference request to the span in which the router handles it.
pub fn record_request(span: &Span, record: &RequestRecord) {
    #[cfg(not(feature = "otlp"))]
    let _ = (span, record);
    #[cfg(feature = "otlp")]
    otel::record_request(span, record);
}

/// Creates the span of one attempt on a backend.
pub fn backend_attempt_span(backend: &str, request: &InferenceRequest) -> Span {
    #[cfg(not(feature = "otlp"))]
    let (span, _) = (tracing::debug_span!(target: TARGET, "attempt", backend), request);
    #[cfg(feature = "otlp")]
    let span = otel::backend_attempt_span(backend, request);
    span
}

/// Records the outcome and token usage of a backend attempt on its span.
pub fn record_attempt(span: &Span, outcome: &'static str, generated: Option<&GenerationResult>) {
    #[cfg(not(feature = "otlp"))]
    let _ = (span, outcome, generated);
    #[cfg(feature = "otlp")]
    otel::record_attempt(span, outcome, generated);
}
