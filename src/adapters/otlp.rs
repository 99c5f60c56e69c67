//! Exports traces to an OpenTelemetry collector with OTLP (protobuf over HTTP).
//!
//! A dedicated thread sends finished spans from a bounded queue in batches. Spans are dropped when the queue is full,
//! so no actor ever waits for the collector.

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::trace::TracerProvider;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Sampler, SdkTracerProvider, SpanData,
};
use tokio::runtime::Runtime;
use tracing::{Subscriber, info, warn};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::registry::LookupSpan;

use crate::trace::TARGET;

/// Capacity of the span queue, about 2 MiB: one second at 2,000 spans per second.
const QUEUE_CAPACITY: usize = 2048;

/// Maximum spans per export request: a quarter of the queue.
const BATCH_MAX: usize = 512;

/// Maximum delay before a partial batch is sent.
const BATCH_DELAY: Duration = Duration::from_secs(1);

/// Timeout of one export request, including retries. The final flush at shutdown has its own timeout.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum bytes read from the collector's response, which is short on success.
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Tracer provider. One per process, like the global `tracing` subscriber.
static TRACER_PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Whether trace export is enabled.
pub(crate) fn is_enabled() -> bool {
    TRACER_PROVIDER.get().is_some()
}

/// Error setting up the trace exporter.
#[derive(Debug, thiserror::Error)]
#[error("cannot export traces to {endpoint}: {reason}")]
pub struct OtlpError {
    endpoint: String,
    reason: String,
}

/// Builds a layer that exports the node's spans to `endpoint` (`http://host:port`). `sample_ratio` is the sampling ratio, 0 to
/// 1, for traces that start here; other traces follow the parent's sampling decision.
///
/// # Errors
/// [`OtlpError`] if the endpoint is not a valid URL, or the exporter cannot be created.
pub fn export_layer<S>(
    endpoint: &str,
    sample_ratio: f64,
    service_name: &str,
) -> Result<impl Layer<S> + use<S>, OtlpError>
where
    S: Subscriber + for<'span> LookupSpan<'span> + Send + Sync,
{
    let fail = |reason: String| OtlpError { endpoint: endpoint.to_owned(), reason };
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(OtlpHttpClient::new().map_err(fail)?)
        .with_endpoint(format!("{endpoint}/v1/traces"))
        .with_timeout(EXPORT_TIMEOUT)
        .build()
        .map_err(|error| fail(error.to_string()))?;
    let batch_config = BatchConfigBuilder::default()
        .with_max_queue_size(QUEUE_CAPACITY)
        .with_max_export_batch_size(BATCH_MAX)
        .with_scheduled_delay(BATCH_DELAY)
        .build();
    let logging_exporter = LoggingExporter { exporter, has_failed: AtomicBool::new(false) };
    let processor =
        BatchSpanProcessor::builder(logging_exporter).with_batch_config(batch_config).build();
    let attributes = [
        opentelemetry::KeyValue::new("service.name", service_name.to_owned()),
        opentelemetry::KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
    ];
    let provider = SdkTracerProvider::builder()
        .with_span_processor(processor)
        .with_sampler(Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(sample_ratio))))
        .with_resource(Resource::builder_empty().with_attributes(attributes).build())
        .build();
    let provider = TRACER_PROVIDER.get_or_init(|| provider);
    let layer = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("bizra-omega"))
        .with_context_activation(false)
        .with_location(false)
        .with_threads(false)
        .with_target(false)
        .with_tracked_inactivity(false);
    Ok(layer.with_filter(filter_fn(|metadata| metadata.is_span() && metadata.target() == TARGET)))
}

/// Flushes queued spans and shuts the exporter down. Blocks for at most `timeout`.
pub fn shutdown_exporter(timeout: Duration) {
    if let Some(Err(error)) =
        TRACER_PROVIDER.get().map(|provider| provider.shutdown_with_timeout(timeout))
    {
        warn!(%error, "failed to flush the remaining spans");
    }
}

/// Exporter that logs when exports start to fail and when they recover, instead of on every failure.
#[derive(Debug)]
struct LoggingExporter {
    exporter: SpanExporter,
    has_failed: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let spans = batch.len();
        let outcome = self.exporter.export(batch).await;
        let had_failed = self.has_failed.swap(outcome.is_err(), Ordering::Relaxed);
        match &outcome {
            Err(error) if !had_failed => warn!(%error, spans, "span export failed, dropping spans"),
            Ok(()) if had_failed => info!("span export recovered"),
            _ => {}
        }
        outcome
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

/// HTTP client of the export thread. It has its own runtime, since that thread has none and the node's runtime shuts
/// down before the final flush.
struct OtlpHttpClient {
    client: reqwest::Client,
    runtime: Runtime,
}

impl fmt::Debug for OtlpHttpClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OtlpHttpClient").finish_non_exhaustive()
    }
}

impl OtlpHttpClient {
    fn new() -> Result<Self, String> {
        let redirects = reqwest::redirect::Policy::none();
        let client = reqwest::Client::builder().no_proxy().redirect(redirects);
        let client = client.timeout(EXPORT_TIMEOUT).build().map_err(|error| error.to_string())?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Self { client, runtime: runtime.map_err(|error| error.to_string())? })
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let mut collector_response = self.client.execute(request.try_into()?).await?;
        let mut body = Vec::new();
        while body.len() < RESPONSE_BYTES_MAX
            && let Some(chunk) = collector_response.chunk().await?
        {
            body.extend_from_slice(&chunk[..chunk.len().min(RESPONSE_BYTES_MAX - body.len())]);
        }
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = collector_response.status();
        *response.headers_mut() = collector_response.headers().clone();
        Ok(response)
    }
}

impl HttpClient for OtlpHttpClient {
    fn send_bytes<'a, 'async_trait>(
        &'a self,
        request: Request<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Result<Response<Bytes>, HttpError>> + Send + 'async_trait>>
    where
        'a: 'async_trait,
        Self: 'async_trait,
    {
        // Blocking is fine: the export thread does nothing else.
        Box::pin(async move { self.runtime.block_on(self.send(request)) })
    }
}
