//! Measures generation throughput in tokens per second: through a node, against llama.cpp's server directly with the
//! same client, and with the built-in engine. The variants are interleaved in one run, so that background load affects
//! each equally; read the ratios. Also measures an agent workload, and the latency that a node adds to a short answer
//! over HTTP, with and without tools.
//!
//! `cargo bench --bench engines -- MODEL.gguf` needs `llama-server` in the `PATH`. Without a model, or when run as a
//! test, it only prints a notice.

use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use bizra_backends::edge::llama_server::{
    LlamaServer, LlamaServerSettings, find_llama_server_on_path,
};
use bizra_backends::edge::process::generate_text;
use bizra_backends::models::tuning::code_edit_benchmark_prompt;
use bizra_config::{Config, EngineSelection, SpeculativeDecoding};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::rate::ClientIdentity;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::node::{InProcessNode, start, start_in_process};
use futures_util::future::try_join_all;
use jiff::Timestamp;
use reqwest::Client;
use serde_json::{Value, json};
use tokio::process::Command;

const ROUNDS: usize = 5;
const TOKENS: i64 = 60;
const CALLERS: [usize; 2] = [1, 8];

/// Number of four-line functions in the file that the agent rewrites.
const FUNCTIONS: usize = 50;

/// Interleaved rounds of short answers; the median is reported.
const SHORT_ROUNDS: usize = 200;

type Failure = Box<dyn std::error::Error>;

/// Target of the requests: llama.cpp directly, or a node.
enum BenchTarget {
    Direct(Box<LlamaServer>),
    Node(InProcessNode),
}

impl BenchTarget {
    /// Runs a completion; returns the text and the elapsed seconds.
    async fn complete(&self, raw: RawInferenceRequest) -> Result<(String, f64), Failure> {
        let request = raw.validate(&RequestLimits::default())?;
        let started_at = Instant::now();
        let text = match self {
            Self::Direct(server) => generate_text(&**server, &request, Timestamp::now()).await?,
            Self::Node(node) => {
                let deadline = Deadline::after(Duration::from_secs(600));
                let (id, client) = ("bench".to_owned(), ClientIdentity::V4(1));
                let inference = &node.handles().inference;
                let answer =
                    inference.generate(deadline, id, client, Box::new(request), None, None);
                answer.await??.generated.text
            }
        };
        Ok((text, started_at.elapsed().as_secs_f64()))
    }

    /// Measures the total tokens per second of `callers` concurrent callers. Each text is new, so that speculative
    /// decoding cannot help.
    async fn measure(&self, callers: usize, round: usize) -> Result<f64, Failure> {
        let complete = |caller: usize| {
            let prompt = format!("In the year 1{callers}{round}{caller} there was a miller who");
            self.complete(RawInferenceRequest {
                temperature: Some(0.7),
                ..completion(prompt, TOKENS)
            })
        };
        let started_at = Instant::now();
        try_join_all((0..callers).map(complete)).await?;
        Ok(callers as f64 * TOKENS as f64 / started_at.elapsed().as_secs_f64())
    }
}

fn completion(prompt: String, tokens: i64) -> RawInferenceRequest {
    let (kind, max_tokens, temperature) =
        (InferenceRequestKind::Completion, Some(tokens), Some(0.0));
    RawInferenceRequest { prompt, kind, max_tokens, temperature, ..RawInferenceRequest::default() }
}

/// Measures an agent workload: rewriting a file with one change, where the node's engine uses speculative decoding,
/// followed by another turn of the conversation.
async fn bench_agent_workload(direct: &BenchTarget, node: &BenchTarget) -> Result<(), Failure> {
    let prompt = code_edit_benchmark_prompt(0..FUNCTIONS);
    let rewrite =
        || RawInferenceRequest { stop: vec!["# ".to_owned()], ..completion(prompt.clone(), 1500) };
    let ((direct_text, direct_s), (node_text, node_s)) =
        (direct.complete(rewrite()).await?, node.complete(rewrite()).await?);
    let (lines, comparison) = (
        node_text.lines().count(),
        if node_text == direct_text { "the same" } else { "different" },
    );
    let mut out = std::io::stdout();
    writeln!(
        out,
        "\n{lines} lines rewritten, {comparison} text: llama-server {direct_s:.1} s, node {node_s:.1} s, ratio {:.2}",
        direct_s / node_s
    )?;
    let (_, cached_s) =
        node.complete(completion(format!("{prompt}{node_text}# What changed?"), 1)).await?;
    let (_, uncached_s) =
        node.complete(completion(format!("Read this.\n{prompt}{node_text}"), 1)).await?;
    writeln!(
        out,
        "first token of the next turn {cached_s:.2} s, without the prompt cache {uncached_s:.1} s, ratio {:.3}",
        cached_s / uncached_s
    )?;
    Ok(())
}

async fn start_node(
    model: &Path,
    engine: EngineSelection,
    data_dir: &Path,
) -> Result<BenchTarget, Failure> {
    let mut config = Config::default();
    config.node.data_dir = data_dir.join(format!("{engine:?}"));
    config.inference.edge.engine = engine;
    config.inference.edge.speculation = SpeculativeDecoding::NgramMod;
    config.inference.edge.model = Some(model.to_owned());
    Ok(BenchTarget::Node(start_in_process(config).await?))
}

/// Measures the latency of a one-token answer in milliseconds; `None` if the request was rejected.
async fn one_token_latency_ms(
    client: &Client,
    url: &str,
    tools: &Value,
) -> Result<Option<f64>, Failure> {
    let messages = json!([{ "role": "user", "content": "What is the capital of France?" }]);
    let body = json!({ "messages": messages, "tools": tools, "max_tokens": 1, "temperature": 0 });
    let request = client.post(format!("{url}/v1/chat/completions")).bearer_auth("bench");
    let request = request.header("content-type", "application/json").body(body.to_string());
    let started_at = Instant::now();
    let response = request.send().await?;
    let is_success = response.status().is_success();
    response.bytes().await?;
    Ok(is_success.then(|| started_at.elapsed().as_secs_f64() * 1e3))
}

/// Measures the latency that a node adds to a short answer from llama.cpp's server.
async fn bench_overhead(model: &Path, program: &Path, data_dir: &Path) -> Result<(), Failure> {
    let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port().to_string();
    let mut server = Command::new(program);
    server.arg("--model").arg(model).args(["--host", "127.0.0.1", "--port", &port]);
    server.args(["--ctx-size", "8192", "--parallel", "4", "--kv-unified"]);
    server.stdout(Stdio::null()).stderr(Stdio::null());
    let _server = server.env("LLAMA_API_KEY", "bench").kill_on_drop(true).spawn()?;
    let mut config = Config::default();
    config.node.data_dir = data_dir.join("overhead");
    config.http.port = 0;
    config.inference.edge.engine = EngineSelection::LlamaServer;
    config.inference.edge.model = Some(model.to_owned());
    let node = start(config).await?;
    let urls = [format!("http://127.0.0.1:{port}"), format!("http://{}", node.address())];
    let client = Client::builder().no_proxy().build()?;
    for url in &urls {
        while !matches!(one_token_latency_ms(&client, url, &json!([])).await, Ok(Some(_))) {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    let tool = |index: usize| {
        let parameters =
            json!({ "type": "object", "properties": { "city": { "type": "string" } } });
        let function = json!({ "name": format!("tool_{index}"), "parameters": parameters });
        json!({ "type": "function", "function": function })
    };
    let mut out = std::io::stdout();
    writeln!(
        out,
        "\n{:<12} {:>16} {:>12} {:>12}",
        "answer", "llama-server ms", "node ms", "added ms"
    )?;
    for (name, tools) in [("plain", json!([])), ("with tools", (0..8).map(tool).collect())] {
        let mut times = [Vec::new(), Vec::new()];
        for _ in 0..SHORT_ROUNDS {
            for (url, times) in urls.iter().zip(&mut times) {
                times.extend(one_token_latency_ms(&client, url, &tools).await?);
            }
        }
        if times.iter().any(Vec::is_empty) {
            writeln!(out, "{name:<12} this model does not support tool calls")?;
            continue;
        }
        let [direct, node] = times.map(|mut times| median(&mut times));
        writeln!(out, "{name:<12} {direct:>16.2} {node:>12.2} {:>12.2}", node - direct)?;
    }
    node.shutdown().await;
    Ok(())
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_unstable_by(f64::total_cmp);
    values[values.len() / 2]
}

async fn run(model: PathBuf, program: PathBuf) -> Result<(), Failure> {
    let dir = tempfile::tempdir()?;
    let settings = LlamaServerSettings {
        program: program.clone(),
        context_tokens: 8192,
        parallel: 4,
        ..LlamaServerSettings::default()
    };
    let targets = [
        ("llama-server", BenchTarget::Direct(LlamaServer::start(&model, &settings).await?.into())),
        ("node, llama-server", start_node(&model, EngineSelection::LlamaServer, dir.path()).await?),
        ("node, built-in", start_node(&model, EngineSelection::BuiltIn, dir.path()).await?),
    ];
    for (_, target) in &targets {
        target.measure(1, ROUNDS).await?;
    }
    let mut out = std::io::stdout();
    writeln!(out, "{:<20} {:>8} {:>14} {:>8}", "target", "callers", "tokens/s", "ratio")?;
    for callers in CALLERS {
        let mut samples = vec![Vec::new(); targets.len()];
        for round in 0..ROUNDS {
            for ((_, target), rates) in targets.iter().zip(&mut samples) {
                rates.push(target.measure(callers, round).await?);
            }
        }
        let medians: Vec<f64> = samples.iter_mut().map(|rates| median(rates)).collect();
        for ((name, _), rate) in targets.iter().zip(&medians) {
            writeln!(out, "{name:<20} {callers:>8} {rate:>14.1} {:>8.2}", rate / medians[0])?;
        }
    }
    bench_agent_workload(&targets[0].1, &targets[1].1).await?;
    drop(targets);
    bench_overhead(&model, &program, dir.path()).await
}

fn main() -> Result<(), Failure> {
    let model = std::env::args().skip(1).find(|argument| argument.ends_with(".gguf"));
    let (Some(model), Some(program)) = (model, find_llama_server_on_path()) else {
        let usage = "cargo bench --bench engines -- MODEL.gguf, with llama-server in the PATH";
        writeln!(std::io::stdout(), "nothing is measured; to measure: {usage}")?;
        return Ok(());
    };
    tokio::runtime::Runtime::new()?.block_on(run(model.into(), program))
}
