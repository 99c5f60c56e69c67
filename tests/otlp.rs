//! Tests of exported traces, as an OTLP collector receives them. Compiled only with the `otlp` feature.
#![cfg(feature = "otlp")]

#[path = "it/live/mod.rs"]
mod live;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use axum::Router;
use axum::body::Bytes;
use axum::routing::post;
use live::{Process, SECOND};
use serde_json::{Value, json};

const PROMPT_MARKER: &str = "zebrafish";
const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER_SPAN_ID: &str = "00f067aa0ba902b7";

/// Mock collector that stores the requests it receives.
struct Collector {
    url: String,
    bodies: Arc<Mutex<Vec<Bytes>>>,
}

impl Collector {
    async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let bodies = Arc::<Mutex<Vec<Bytes>>>::default();
        let received = bodies.clone();
        let handler = post(move |body: Bytes| async move { received.lock().unwrap().push(body) });
        let router = Router::new().route("/v1/traces", handler);
        tokio::spawn(async move { axum::serve(listener, router).await });
        Self { url, bodies }
    }

    fn spans(&self) -> Vec<Span> {
        let bodies = self.bodies.lock().unwrap();
        bodies.iter().flat_map(|body| spans(body)).collect()
    }
}

/// A span received by the collector.
#[derive(Clone, Debug)]
struct Span {
    trace: String,
    id: String,
    parent: String,
    name: String,
    kind: u64,
    duration_ns: u64,
    attributes: BTreeMap<String, String>,
    service: String,
}

/// A protobuf field: its field number, its value if numeric, and otherwise its bytes.
type Field<'b> = (u64, u64, &'b [u8]);

fn varint(bytes: &mut &[u8]) -> u64 {
    let mut value = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first().unwrap();
        *bytes = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            break;
        }
    }
    value
}

fn fields(mut bytes: &[u8]) -> Vec<Field<'_>> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let tag = varint(&mut bytes);
        let (number, raw) = match tag & 7 {
            0 => (varint(&mut bytes), &[][..]),
            kind => {
                let length = match kind {
                    1 => 8,
                    2 => usize::try_from(varint(&mut bytes)).unwrap(),
                    5 => 4,
                    other => panic!("wire type {other}"),
                };
                let (raw, rest) = bytes.split_at(length);
                bytes = rest;
                let fixed =
                    raw.iter().rev().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte));
                (if kind == 1 { fixed } else { 0 }, raw)
            }
        };
        found.push((tag >> 3, number, raw));
    }
    found
}

fn fields_with_number<'b>(bytes: &'b [u8], number: u64) -> impl Iterator<Item = Field<'b>> {
    fields(bytes).into_iter().filter(move |(found, ..)| *found == number)
}

fn text(bytes: &[u8], number: u64) -> String {
    fields_with_number(bytes, number)
        .map(|(.., raw)| String::from_utf8(raw.to_vec()).unwrap())
        .collect()
}

fn hex(bytes: &[u8], number: u64) -> String {
    let raw = fields_with_number(bytes, number).flat_map(|(.., raw)| raw.to_vec());
    raw.map(|byte| format!("{byte:02x}")).collect()
}

/// Decodes the `KeyValue` messages in the fields with this number.
fn attributes(bytes: &[u8], number: u64) -> BTreeMap<String, String> {
    let decode_entry = |(.., raw): Field<'_>| {
        let value: String = fields_with_number(raw, 2)
            .flat_map(|(.., any)| {
                let format_value = |(kind, value, raw): Field<'_>| match kind {
                    1 => String::from_utf8(raw.to_vec()).unwrap(),
                    3 => value.to_string(),
                    4 => f64::from_bits(value).to_string(),
                    5 => fields(raw).iter().map(|(.., any)| text(any, 1)).collect(),
                    other => format!("kind {other}"),
                };
                fields(any).into_iter().map(format_value).collect::<Vec<_>>()
            })
            .collect();
        (text(raw, 1), value)
    };
    fields_with_number(bytes, number).map(decode_entry).collect()
}

/// Decodes the spans of an `ExportTraceServiceRequest`.
fn spans(body: &[u8]) -> Vec<Span> {
    let mut found = Vec::new();
    for (.., resource) in fields_with_number(body, 1) {
        let service: String = fields_with_number(resource, 1)
            .filter_map(|(.., raw)| attributes(raw, 1).remove("service.name"))
            .collect();
        for (.., scope) in fields_with_number(resource, 2) {
            for (.., raw) in fields_with_number(scope, 2) {
                let number =
                    |number| fields_with_number(raw, number).map(|(_, value, _)| value).next();
                found.push(Span {
                    trace: hex(raw, 1),
                    id: hex(raw, 2),
                    parent: hex(raw, 4),
                    name: text(raw, 5),
                    kind: number(6).unwrap_or_default(),
                    duration_ns: number(8).unwrap() - number(7).unwrap(),
                    attributes: attributes(raw, 9),
                    service: service.clone(),
                });
            }
        }
    }
    found
}

async fn generate(process: &Process, traceparent: &str, body: &Value) -> u16 {
    let url = format!("http://{}/api/v1/inference/generate", process.address);
    let http = reqwest::Client::builder().no_proxy().timeout(60 * SECOND).build().unwrap();
    let request = http.post(url).header("content-type", "application/json");
    let request = request.header("traceparent", traceparent).body(body.to_string());
    let answer = request.send().await.unwrap();
    let status = answer.status().as_u16();
    answer.bytes().await.unwrap();
    status
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trace_goes_from_the_request_through_every_actor() {
    let collector = Collector::start().await;
    let dir = tempfile::tempdir().unwrap();
    let environment = [
        ("BIZRA_TELEMETRY__ENDPOINT", collector.url.as_str()),
        ("RUST_LOG", "warn,bizra_omega=info"),
    ];
    let mut process = Process::start_with(dir.path(), &environment).await;
    let body = json!({ "prompt": format!("Once upon a {PROMPT_MARKER}"), "system": PROMPT_MARKER, "max_tokens": 4 });
    assert_eq!(generate(&process, &format!("00-{TRACE_ID}-{CALLER_SPAN_ID}-01"), &body).await, 200);
    let streamed =
        json!({ "prompt": format!("{PROMPT_MARKER} was"), "max_tokens": 4, "stream": true });
    assert_eq!(
        generate(&process, &format!("00-{TRACE_ID}-{CALLER_SPAN_ID}-1"), &streamed).await,
        200
    );
    assert_eq!(generate(&process, &format!("00-{TRACE_ID}-{CALLER_SPAN_ID}-00"), &body).await, 200);
    // Pending spans are flushed at shutdown.
    process.terminate();
    assert_eq!(process.wait_for_exit().await.0, Some(0));

    let spans = collector.spans();
    let spans_named = |name: &str, trace: &str| -> Vec<&Span> {
        spans.iter().filter(|span| span.name == name && span.trace == trace).collect()
    };
    let only_span = |name: &str| match spans_named(name, TRACE_ID)[..] {
        [span] => span,
        ref found => panic!("{name}: {found:?} of {spans:#?}"),
    };
    let request = only_span("POST /api/v1/inference/generate");
    assert_eq!((request.parent.as_str(), request.kind), (CALLER_SPAN_ID, 2));
    assert_eq!(request.attributes["http.request.method"], "POST");
    assert_eq!(request.attributes["http.route"], "/api/v1/inference/generate");
    assert_eq!(request.attributes["http.response.status_code"], "200");
    assert_eq!(request.service, "bizra-node");
    let router = only_span("inference-router generate");
    assert_eq!(router.parent, request.id);
    let attempt = only_span("chat edge");
    assert_eq!((attempt.parent.as_str(), attempt.kind), (router.id.as_str(), 3));
    for (key, value) in [
        ("gen_ai.operation.name", "chat"),
        ("gen_ai.provider.name", "edge"),
        ("gen_ai.request.max_tokens", "4"),
        ("gen_ai.response.finish_reasons", "length"),
        ("gen_ai.usage.output_tokens", "4"),
    ] {
        assert_eq!(attempt.attributes[key], value, "{key}");
    }
    assert!(!attempt.attributes["gen_ai.response.model"].is_empty());
    assert!(attempt.attributes["gen_ai.usage.input_tokens"].parse::<u64>().unwrap() > 3);
    assert!(
        attempt.attributes["gen_ai.response.time_to_first_chunk"].parse::<f64>().unwrap() > 0.0
    );
    assert_eq!(only_span("edge generate").parent, attempt.id);
    let envelope_span = only_span("envelope create");
    assert_eq!(envelope_span.parent, router.id);
    assert_eq!(only_span("identity sign").parent, envelope_span.id);
    assert!(
        request.duration_ns >= router.duration_ns
            && router.duration_ns >= attempt.duration_ns
            && attempt.duration_ns > 0
    );

    // An invalid `traceparent` starts a new trace, and an unsampled trace is not exported.
    let others: Vec<_> =
        spans.iter().filter(|span| span.name == request.name && span.trace != TRACE_ID).collect();
    let [other] = others[..] else { panic!("{others:?}") };
    assert_eq!(other.parent, "");
    let first = spans_named("chat edge", &other.trace);
    assert!(other.duration_ns >= first[0].duration_ns, "a streamed answer ends with its last byte");
    for body in collector.bodies.lock().unwrap().iter() {
        let has_text =
            body.windows(PROMPT_MARKER.len()).any(|part| part == PROMPT_MARKER.as_bytes());
        assert!(!has_text, "text of a prompt was sent");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_or_hanging_collector_blocks_neither_requests_nor_shutdown() {
    // This collector accepts connections and never responds.
    let unresponsive_listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let hanging = format!("http://{}", unresponsive_listener.local_addr().unwrap());
    // The hanging one gets more spans than the export queue and one export hold.
    for (url, rounds) in [(hanging.as_str(), 70), ("http://127.0.0.1:9", 5)] {
        let dir = tempfile::tempdir().unwrap();
        let mut process =
            Process::start_with(dir.path(), &[("BIZRA_TELEMETRY__ENDPOINT", url)]).await;
        let client = process.client();
        for _ in 0..rounds {
            let requests = (0..40).map(|_| client.get("/actors"));
            for (status, _) in futures_util::future::join_all(requests).await {
                assert_eq!(status, 200);
            }
        }
        let started_at = Instant::now();
        process.terminate();
        assert_eq!(process.wait_for_exit().await.0, Some(0), "{url}");
        assert!(started_at.elapsed() < 15 * SECOND, "{url}: {:?}", started_at.elapsed());
    }
}
