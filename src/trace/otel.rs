//! Span attributes that follow the OpenTelemetry semantic conventions `http` and `gen_ai`.

use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::{GenerationResult, InferenceRequest};
use bizra_domain::request_record::RequestRecord;
use bizra_domain::traceparent::TraceParent;
use hyper::HeaderMap;
use opentelemetry::trace::{
    SpanContext, SpanId, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{Array, Context, StringValue, Value};
use tracing::Span;
use tracing::field::Empty;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::TARGET;

const TRACEPARENT: &str = "traceparent";

pub(super) fn request_span(
    id: &str,
    method: &'static str,
    route: &'static str,
    headers: &HeaderMap,
) -> Span {
    let span = tracing::info_span!(
        target: TARGET, "request", request_id = id, route, "otel.kind" = Empty
    );
    if let Some(parent) = remote_parent_context(headers) {
        // Fails if trace export is disabled.
        let _ = span.set_parent(Context::new().with_remote_span_context(parent));
    }
    record_span_kind(&span, "server");
    // The raw path is client input and may contain anything, so only the route is recorded.
    span.set_attribute("http.request.method", if method == "other" { "_OTHER" } else { method });
    let verb = if method == "other" { "HTTP" } else { method };
    if route == "none" {
        start_span_with_name(&span, || verb.to_owned());
    } else {
        span.set_attribute("http.route", route);
        start_span_with_name(&span, || format!("{verb} {route}"));
    }
    span
}

/// Parses the remote parent span, if there is exactly one valid `traceparent` header.
fn remote_parent_context(headers: &HeaderMap) -> Option<SpanContext> {
    let mut values = headers.get_all(TRACEPARENT).iter();
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let parent = TraceParent::parse(value.to_str().ok()?)?;
    let flags = if parent.is_sampled { TraceFlags::SAMPLED } else { TraceFlags::default() };
    Some(SpanContext::new(
        TraceId::from_bytes(parent.trace_id),
        SpanId::from_bytes(parent.span_id),
        flags,
        true,
        // Other vendors' `tracestate` entries are not propagated.
        TraceState::default(),
    ))
}

pub(super) fn record_response(span: &Span, status: u16) {
    span.set_attribute("http.response.status_code", i64::from(status));
    if status >= 500 {
        span.set_attribute("error.type", status.to_string());
        span.set_status(Status::error(""));
    }
    // A span's end time is its last exit, and a streamed response outlasts its headers.
    span.in_scope(|| {});
}

pub(super) fn set_message_attributes(span: &Span, actor: &str, kind: &'static str) {
    start_span_with_name(span, || format!("{actor} {kind}"));
}

pub(super) fn record_request(span: &Span, record: &RequestRecord) {
    if !crate::adapters::otlp::is_enabled() {
        return;
    }
    for (key, text) in [
        ("gen_ai.conversation.id", &record.conversation),
        ("error.type", &record.error_class),
        ("bizra.cache_miss", &record.cache_miss),
        ("bizra.repetition", &record.repetition),
    ] {
        text.iter().for_each(|it| span.set_attribute(key, it.clone()));
    }
    // The other token counts are on the attempt's span, and a backend that adds up spans must not count them twice.
    for (key, count) in [
        ("gen_ai.usage.cache_read.input_tokens", record.cached_tokens.map(saturating_i64)),
        ("bizra.cost.nanousd", record.cost_nanousd.map(u64::cast_signed)),
    ] {
        count.into_iter().for_each(|it| span.set_attribute(key, it));
    }
    for (phase, time_ms) in record.times.by_phase() {
        span.set_attribute(format!("bizra.phase.{}", phase.as_str()), time_ms / 1e3);
    }
}

pub(super) fn backend_attempt_span(backend: &str, request: &InferenceRequest) -> Span {
    let span = tracing::debug_span!(target: TARGET, "attempt", backend, "otel.kind" = Empty);
    record_span_kind(&span, "client");
    let operation = match request.kind() {
        InferenceRequestKind::Chat => "chat",
        InferenceRequestKind::Completion => "text_completion",
        // The conventions define no such operation yet, and allow custom names.
        InferenceRequestKind::Decision => "decision",
        InferenceRequestKind::Infill => "text_completion",
        InferenceRequestKind::Embedding => "embeddings",
        InferenceRequestKind::Rerank => "rerank",
    };
    span.set_attribute("gen_ai.operation.name", operation);
    span.set_attribute("gen_ai.provider.name", backend.to_owned());
    if let Some(model) = &request.model {
        span.set_attribute("gen_ai.request.model", model.clone());
    }
    span.set_attribute("gen_ai.request.max_tokens", saturating_i64(request.max_tokens));
    if let Some(temperature) = request.sampling.temperature {
        span.set_attribute("gen_ai.request.temperature", temperature);
    }
    if let Some(top_p) = request.sampling.top_p {
        span.set_attribute("gen_ai.request.top_p", top_p);
    }
    start_span_with_name(&span, || format!("{operation} {backend}"));
    span
}

pub(super) fn record_attempt(
    span: &Span,
    outcome: &'static str,
    generated: Option<&GenerationResult>,
) {
    span.set_attribute("bizra.attempt.outcome", outcome);
    let Some(generated) = generated else {
        span.set_attribute("error.type", outcome);
        span.set_status(Status::error(""));
        return;
    };
    span.set_attribute("gen_ai.response.model", generated.model.clone());
    let reason = StringValue::from(generated.finish_reason.as_str());
    let reasons = Value::Array(Array::String(vec![reason]));
    span.set_attribute("gen_ai.response.finish_reasons", reasons);
    span.set_attribute("gen_ai.usage.input_tokens", saturating_i64(generated.prompt_tokens));
    span.set_attribute("gen_ai.usage.output_tokens", saturating_i64(generated.completion_tokens));
    let ttft_s = generated.time_to_first_token.as_secs_f64();
    span.set_attribute("gen_ai.response.time_to_first_chunk", ttft_s);
}

/// Sets the span's name. This starts the span, so its parent must already be set.
fn start_span_with_name(span: &Span, name: impl FnOnce() -> String) {
    let context = span.context();
    let otel_span = context.span();
    if otel_span.is_recording() {
        otel_span.update_name(name());
    }
}

/// Records `otel.kind` only if traces are exported, since the field also appears in the log.
fn record_span_kind(span: &Span, kind: &'static str) {
    if crate::adapters::otlp::is_enabled() {
        span.record("otel.kind", kind);
    }
}

fn saturating_i64(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}
