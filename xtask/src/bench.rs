//! `cargo xtask bench`: builds the node, installs a benchmark's peers below `target`, and runs it.

use std::env;
use std::io::{self, Write as _};
use std::path::PathBuf;

use crate::program;
use crate::tools::{self, Source, Tool};

const USAGE: &str = "\
Usage: cargo xtask bench NAME [--profile PROFILE | --programs DIR] [OPTIONS]

Builds the node with --release or PROFILE, unless DIR has bizra-api and bizra. Rust benchmarks use
the dist profile by default. NAME --help lists the OPTIONS. To measure another version of a peer,
set its path in BIZRA_TEST_OLLAMA, BIZRA_TEST_LLAMA_SERVER, BIZRA_TEST_LITELLM and so on.
";

/// Name, description and implementation of each benchmark.
#[rustfmt::skip]
const BENCHMARKS: &[(&str, &str, Kind)] = &[
    ("ollama", "cold starts, decoding and embeddings, beside Ollama", Kind::Script(&[OLLAMA, LLAMA_CPP])),
    ("llama-cpp", "prefill and decoding of both engines, beside llama.cpp alone", Kind::Script(&[LLAMA_CPP, XLLAMACPP])),
    ("agents", "four recorded agents and a chat, beside llama-server and Ollama", Kind::Script(&[OLLAMA, XLLAMACPP])),
    ("router", "CPU time, latency and memory, beside vLLM's router", Kind::Script(&[VLLM_ROUTER])),
    ("litellm", "the same, beside LiteLLM's proxy", Kind::Script(&[LITELLM])),
    ("records", "cost of the records of requests, and of listing a million", Kind::Script(&[])),
    ("retrieval", "search quality, beside sentence-transformers, and search time", Kind::Script(&[SENTENCE_TRANSFORMERS])),
    ("pdf", "words and time of text extraction, beside PDFium", Kind::Script(&[PDFIUM])),
    ("redaction", "detection of secrets, beside the gitleaks in your PATH", Kind::Script(&[])),
    ("private_files", "cost of redaction, its recall, and its false positives in projects", Kind::Script(&[])),
    ("checks", "error rates of checking which model generated an answer", Kind::Script(&[LLAMA_CPP])),
    ("federation", "cost of inference on another member", Kind::Script(&[])),
    ("replicas", "cost, scaling and faults of replicas on PostgreSQL", Kind::Script(&[POSTGRES, NGINX])),
    ("streams", "test: streams survive kills of engines, actors and members", Kind::Script(&[])),
    ("soak", "test: no answer is lost or charged twice under random faults", Kind::Script(&[])),
    ("sharing", "test: eight API keys share one llama.cpp engine", Kind::Script(&[LLAMA_CPP])),
    ("machines", "test: partitions, NAT and consensus in network namespaces", Kind::Script(&[LLAMA_CPP])),
    ("clients", "test: the quick starts of 15 Python clients", Kind::Script(&[LLAMA_CPP])),
    ("actors", "Rust: Addr::call, beside ractor's call", Kind::Cargo("bizra-omega")),
    ("gates", "Rust: signatures and the gate chain, beside ed25519-dalek", Kind::Cargo("bizra-omega")),
    ("heights", "Rust: consensus throughput, beside Malachite alone", Kind::Cargo("bizra-consensus")),
    ("hunter", "Rust: cost and accuracy of anomaly detection", Kind::Cargo("bizra-hunter")),
];

const OLLAMA: Peer = Peer::new(tools::OLLAMA, "ollama");
const LLAMA_CPP: Peer = Peer::new(tools::LLAMA_CPP, "llama-server");
const POSTGRES: Peer = Peer::new(tools::REPLICAS, "postgres");
const NGINX: Peer = Peer::new(tools::REPLICAS, "nginx");
const XLLAMACPP: Peer = Peer::only_here("xllamacpp", Source::Venv(&["xllamacpp==2026.10.11549"]));
const VLLM_ROUTER: Peer = Peer::only_here("vllm-router", Source::Venv(&["vllm-router==0.1.17"]));
const LITELLM: Peer = Peer::only_here("litellm", Source::Venv(&["litellm[proxy]==1.108.7"]));
const PDFIUM: Peer = Peer::only_here("pypdfium2", Source::Venv(&["pypdfium2==5.16.1"]));
const SENTENCE_TRANSFORMERS: Peer =
    Peer::only_here("sentence-transformers", Source::Venv(&["sentence-transformers==5.3.0"]));

enum Kind {
    /// The script `benches/NAME.py`, and the programs that it needs.
    Script(&'static [Peer]),
    /// The bench target `NAME` of this package.
    Cargo(&'static str),
}

/// A program that a script finds through the variable `BIZRA_TEST_NAME`.
struct Peer {
    tool: Tool,
    /// Name of the program. For a library, the variable names the interpreter of its environment.
    name: &'static str,
}

impl Peer {
    const fn new(tool: Tool, name: &'static str) -> Self {
        Self { tool, name }
    }

    /// Declares a peer that no test uses.
    const fn only_here(name: &'static str, source: Source) -> Self {
        Self::new(Tool { name, suite: name, source }, name)
    }

    /// Returns the peer's variable and its value. Installs the peer unless the variable is already set.
    fn variable(&self) -> Result<(String, PathBuf), String> {
        let variable = format!("BIZRA_TEST_{}", self.name.to_uppercase().replace('-', "_"));
        if let Some(path) = env::var_os(&variable) {
            return Ok((variable, path.into()));
        }
        let path = self.tool.program(self.name)?;
        Ok((variable, if path.exists() { path } else { path.with_file_name("python") }))
    }
}

/// Runs the benchmark that the first argument names, or lists the benchmarks.
pub(crate) fn run(arguments: &[&str]) -> Result<(), String> {
    let Some((name, options)) = arguments.split_first().filter(|(name, _)| !is_help(name)) else {
        let lines = BENCHMARKS.iter().map(|(name, about, _)| format!("  {name:<13} {about}"));
        let list = lines.collect::<Vec<_>>().join("\n");
        return writeln!(io::stdout(), "{USAGE}\n{list}").map_err(|error| error.to_string());
    };
    let Some((_, _, kind)) = BENCHMARKS.iter().find(|benchmark| benchmark.0 == *name) else {
        return Err(format!("unknown benchmark {name}; cargo xtask bench lists the names"));
    };
    match kind {
        Kind::Script(peers) => run_script(name, peers, options.to_vec()),
        Kind::Cargo(package) => {
            let bench = ["bench", "--locked", "--package", package, "--bench", name];
            program::run(program::cargo(&bench).args(options))
        }
    }
}

fn run_script(name: &str, peers: &[Peer], mut options: Vec<&str>) -> Result<(), String> {
    let profile = take_option(&mut options, "--profile")?.unwrap_or("release");
    let built_programs = take_option(&mut options, "--programs")?;
    let mut python = program::command("python3");
    if !options.iter().any(|option| is_help(option)) {
        // Peers first: a failed download should not wait for a long build.
        for peer in peers {
            python.envs([peer.variable()?]);
        }
        if built_programs.is_none() {
            let build = ["build", "--locked", "--profile", profile];
            program::run(&mut program::cargo(&build))?;
        }
    }
    let target_dir = PathBuf::from(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()));
    let profile_dir = target_dir.join(if profile == "dev" { "debug" } else { profile });
    python.env("BIZRA_TEST_PROGRAMS", built_programs.map_or(profile_dir, PathBuf::from));
    program::run(python.args(["-B", &format!("benches/{name}.py")]).args(options))
}

fn is_help(argument: &str) -> bool {
    matches!(argument, "--help" | "-h")
}

/// Removes the option `name` and its value from `options`, and returns the value.
fn take_option<'a>(options: &mut Vec<&'a str>, name: &str) -> Result<Option<&'a str>, String> {
    let Some(index) = options.iter().position(|option| *option == name) else { return Ok(None) };
    let value = *options.get(index + 1).ok_or(format!("{name} needs a value"))?;
    options.drain(index..=index + 1);
    Ok(Some(value))
}
