//! `cargo xtask bench`: builds the node, installs a benchmark's peers below `target`, and runs it.

use std::env;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::program::{self, ensure_venv};
use crate::real_model::{OLLAMA, install_conda_binary, install_model_and_server};
use crate::replicas;

const USAGE: &str = "\
Usage: cargo xtask bench NAME [--profile PROFILE | --programs DIR] [OPTIONS]

Builds the node with --release or PROFILE, unless DIR has bizra-api and bizra. Rust benchmarks use
the dist profile by default. NAME --help lists the OPTIONS. To measure another version of a peer,
set its path in BIZRA_TEST_OLLAMA, BIZRA_TEST_LLAMA_SERVER, BIZRA_TEST_LITELLM and so on.
";

/// Name, description and implementation of each benchmark.
#[rustfmt::skip]
const BENCHMARKS: &[(&str, &str, Kind)] = &[
    ("ollama", "cold starts, decoding and embeddings, beside Ollama", Kind::Script(&[Peer::Conda("ollama", OLLAMA), Peer::LlamaCpp])),
    ("llama-cpp", "prefill and decoding of both engines, beside llama.cpp alone", Kind::Script(&[Peer::LlamaCpp, XLLAMACPP])),
    ("router", "CPU time, latency and memory, beside vLLM's router", Kind::Script(&[VLLM_ROUTER])),
    ("litellm", "the same, beside LiteLLM's proxy", Kind::Script(&[LITELLM])),
    ("retrieval", "search quality, beside sentence-transformers", Kind::Script(&[SENTENCE_TRANSFORMERS])),
    ("redaction", "detection of secrets, beside gitleaks", Kind::Script(&[GITLEAKS])),
    ("checks", "error rates of checking which model generated an answer", Kind::Script(&[Peer::LlamaCpp])),
    ("federation", "cost of inference on another member", Kind::Script(&[])),
    ("replicas", "cost, scaling and faults of replicas on PostgreSQL", Kind::Script(&[Peer::Replicas])),
    ("streams", "test: streams survive kills of engines, actors and members", Kind::Script(&[])),
    ("soak", "test: no answer is lost or charged twice under random faults", Kind::Script(&[])),
    ("sharing", "test: eight API keys share one llama.cpp engine", Kind::Script(&[Peer::LlamaCpp])),
    ("machines", "test: partitions, NAT and consensus in network namespaces", Kind::Script(&[Peer::LlamaCpp])),
    ("clients", "test: the quick starts of 15 Python clients", Kind::Script(&[Peer::LlamaCpp])),
    ("actors", "Rust: Addr::call, beside ractor's call", Kind::Cargo("bizra-omega")),
    ("gates", "Rust: signatures and the gate chain, beside ed25519-dalek", Kind::Cargo("bizra-omega")),
    ("heights", "Rust: consensus throughput, beside Malachite alone", Kind::Cargo("bizra-consensus")),
    ("hunter", "Rust: cost and accuracy of anomaly detection", Kind::Cargo("bizra-hunter")),
];

const XLLAMACPP: Peer = Peer::Pip("xllamacpp", "xllamacpp==2026.10.11549");
const VLLM_ROUTER: Peer = Peer::Pip("vllm-router", "vllm-router==0.1.17");
const LITELLM: Peer = Peer::Pip("litellm", "litellm[proxy]==1.114.1");
const SENTENCE_TRANSFORMERS: Peer =
    Peer::Pip("sentence-transformers", "sentence-transformers==5.3.0");
const GITLEAKS: Peer = Peer::Conda("gitleaks", "gitleaks=8");

enum Kind {
    /// The script `benches/NAME.py`, and the programs that it needs.
    Script(&'static [Peer]),
    /// The bench target `NAME` of this package.
    Cargo(&'static str),
}

/// A program that a script finds through the variable `BIZRA_TEST_NAME`.
enum Peer {
    /// Name and PyPI requirement. For a library, the program is the interpreter of its environment.
    Pip(&'static str, &'static str),
    /// Name and conda-forge package.
    Conda(&'static str, &'static str),
    /// The `llama-server` of the tests.
    LlamaCpp,
    /// PostgreSQL and nginx.
    Replicas,
}

impl Peer {
    /// Installs the peer, unless its variable is already set. Returns the variables to add.
    fn install(&self) -> Result<Vec<(String, PathBuf)>, String> {
        match *self {
            Self::Pip(name, requirement) => unless_set(name, || {
                let venv_dir = format!("target/bench/{name}");
                let python = ensure_venv(&venv_dir, requirement, &["--quiet", requirement])?;
                let script = python.with_file_name(name);
                Ok(if script.exists() { script } else { python })
            }),
            Self::Conda(name, package) => {
                unless_set(name, || Ok(install_conda_binary(name, package)?.into()))
            }
            Self::LlamaCpp => {
                unless_set("llama-server", || Ok(install_model_and_server()?.1.into()))
            }
            Self::Replicas => {
                Ok(replicas::install()?.map(|(variable, path)| (variable.to_owned(), path)).into())
            }
        }
    }
}

fn unless_set(
    name: &str,
    install: impl FnOnce() -> Result<PathBuf, String>,
) -> Result<Vec<(String, PathBuf)>, String> {
    let variable = format!("BIZRA_TEST_{}", name.to_uppercase().replace('-', "_"));
    Ok(if env::var_os(&variable).is_some() { Vec::new() } else { vec![(variable, install()?)] })
}

/// Runs the benchmark that the first argument names, or lists the benchmarks.
pub(crate) fn run(arguments: &[&str]) -> Result<(), String> {
    let Some((name, options)) = arguments.split_first().filter(|(name, _)| !is_help(name)) else {
        let lines = BENCHMARKS.iter().map(|(name, about, _)| format!("  {name:<11} {about}"));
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
            program::run(&program::cargo(), &[&bench, options].concat(), Path::new("."))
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
            python.envs(peer.install()?);
        }
        if built_programs.is_none() {
            let build = ["build", "--locked", "--profile", profile];
            program::run(&program::cargo(), &build, Path::new("."))?;
        }
    }
    let target_dir = PathBuf::from(env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into()));
    let profile_dir = target_dir.join(if profile == "dev" { "debug" } else { profile });
    python.env("BIZRA_TEST_PROGRAMS", built_programs.map_or(profile_dir, PathBuf::from));
    match python.args(["-B", &format!("benches/{name}.py")]).args(options).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("bench {name} failed with {status}")),
        Err(error) => Err(format!("failed to start python3: {error}")),
    }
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
