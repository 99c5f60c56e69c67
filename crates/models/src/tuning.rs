//! Benchmarks which engine is faster for a model on this machine and whether speculative decoding helps, and persists
//! both results.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use bizra_backends::edge::llama_server::{LlamaServer, LlamaServerSettings};
use bizra_backends::edge::process::generate_text;
use bizra_backends::edge::scanner::ScannedModel;
use bizra_backends::model_server::ServerStream;
use bizra_config::{Config, SpeculativeDecoding};
use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::answer::{GenerationEvent, ServerError};
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::task::Task;
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::model::ModelSource;
use bizra_os::private_file;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::scanner::ModelScanner;

const SPECULATION_FILE: &str = "speculation.json";

/// Rounds of the speculative decoding benchmark. In each, the model rewrites a source file without and with
/// speculation; the median speed ratio is used.
const ROUNDS: usize = 3;

/// Minimum measured speedup ratio for enabling speculative decoding. A smaller speedup may be measurement noise, and
/// speculation slows down requests whose draft tokens are rejected.
const SPEEDUP_MIN: f64 = 1.15;

/// Persisted set of the models that benefit from speculative decoding.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SpeculativeDecodingAllowlist(BTreeSet<String>);

fn model_tuning_key(model: &ScannedModel) -> String {
    format!("{} {}", model.name, model.header.as_ref().map_or(0, |it| it.weights_bytes))
}

impl SpeculativeDecodingAllowlist {
    /// Reads the speculative decoding benchmark results stored in `data_dir`; empty if they are missing or unreadable.
    pub fn read(data_dir: &Path) -> Self {
        serde_json::from_slice(&fs::read(data_dir.join(SPECULATION_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// Returns the speculative decoding mode to use for `model`.
    pub fn mode_for(&self, model: &ScannedModel) -> SpeculativeDecoding {
        if self.0.contains(&model_tuning_key(model)) {
            SpeculativeDecoding::NgramMod
        } else {
            SpeculativeDecoding::None
        }
    }

    /// Enables or disables speculative decoding for `model` according to the measured `speedup` ratio, persists the
    /// choice and returns it.
    ///
    /// # Errors
    /// When the data directory cannot be written.
    pub fn record_speedup(
        data_dir: &Path,
        model: &ScannedModel,
        speedup: f64,
    ) -> io::Result<SpeculativeDecoding> {
        let mut allowlist = Self::read(data_dir);
        allowlist.0.remove(&model_tuning_key(model));
        allowlist.0.extend((speedup >= SPEEDUP_MIN).then(|| model_tuning_key(model)));
        private_file::write(data_dir, SPECULATION_FILE, &serde_json::to_vec(&allowlist)?)
            .map_err(io::Error::other)?;
        Ok(allowlist.mode_for(model))
    }
}

const ENGINES_FILE: &str = "engine-speeds.json";

/// Maximum stored engine speed measurements. When the limit is reached, the stored measurements are cleared.
const MEASUREMENTS_MAX: usize = 1024;

/// Number of tokens generated to measure an engine's speed.
const TIMED_TOKENS: i64 = 24;
/// Assumed length of a typical answer, in tokens, for comparing the speed of engines.
const ANSWER_TOKENS: f64 = 200.0;

/// Break-even prompt lengths in tokens, per model and llama.cpp build. For shorter prompts, the built-in engine answers
/// sooner than llama.cpp.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EngineBreakEvenTable(BTreeMap<String, usize>);

/// Prefill and decode time of an engine, in seconds per token.
#[derive(Clone, Copy, Debug)]
pub struct EngineTokenTimings {
    prefill_secs: f64,
    decode_secs: f64,
}

impl EngineBreakEvenTable {
    /// Reads the break-even prompt lengths stored in `data_dir`; empty if they are missing or unreadable.
    pub fn read(data_dir: &Path) -> Self {
        serde_json::from_slice(&fs::read(data_dir.join(ENGINES_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// Persists the prompt length in tokens below which the built-in engine runs `model` faster than llama.cpp.
    ///
    /// # Errors
    /// When the data directory cannot be written.
    pub fn store(data_dir: &Path, model: &ScannedModel, tokens: usize) -> io::Result<()> {
        let mut stored = Self::read(data_dir);
        stored.insert(model, tokens);
        private_file::write(data_dir, ENGINES_FILE, &serde_json::to_vec(&stored)?)
            .map_err(io::Error::other)
    }

    fn measurement_key(model: &ScannedModel) -> String {
        let modified_at = model.llama_settings.as_ref().map(|server| {
            FileSetFingerprint::for_model(&server.program).ok().map(|it| it.modified())
        });
        format!("{} {:?}", model_tuning_key(model), modified_at.flatten().unwrap_or_default())
    }

    /// Returns the prompt length in tokens below which the built-in engine runs `model` faster than llama.cpp; `None`
    /// if it has not been measured.
    pub fn get(&self, model: &ScannedModel) -> Option<usize> {
        self.0.get(&Self::measurement_key(model)).copied()
    }

    /// Sets, in memory only, the prompt length in tokens below which the built-in engine runs `model` faster than
    /// llama.cpp.
    pub fn insert(&mut self, model: &ScannedModel, tokens: usize) {
        if self.0.len() >= MEASUREMENTS_MAX {
            self.0.clear();
        }
        self.0.insert(Self::measurement_key(model), tokens);
    }
}

impl EngineTokenTimings {
    /// Returns the prompt length in tokens below which the built-in engine (`self`) finishes a typical answer sooner
    /// than llama.cpp (`llama_cpp_timings`), counting the whole prefill against it.
    pub fn break_even_prompt_tokens(self, llama_cpp_timings: Self) -> usize {
        if llama_cpp_timings.decode_secs < self.decode_secs * SPEEDUP_MIN {
            return 0;
        }
        (ANSWER_TOKENS * (llama_cpp_timings.decode_secs - self.decode_secs) / self.prefill_secs)
            as usize
    }
}

/// Measures prefill and decode time with a short completion, which `start` sends to the engine. Decode time is the
/// median inter-token latency, which is robust to load spikes.
///
/// # Errors
/// If the engine fails or the model generates too few tokens.
pub async fn measure_prefill_and_decode_times<
    F: Future<Output = Result<ServerStream, ServerError>>,
>(
    start: impl FnOnce(InferenceRequest) -> F,
) -> Result<EngineTokenTimings, ServerError> {
    let raw = RawInferenceRequest {
        task: Task::Completion(code_edit_benchmark_prompt(0..2)),
        max_tokens: Some(TIMED_TOKENS),
        temperature: Some(0.0),
        ..RawInferenceRequest::default()
    };
    let request = raw
        .validate(&RequestLimits::default())
        .map_err(|error| ServerError::Failed(error.to_string()))?;
    let (mut last_token_at, mut latencies) = (Instant::now(), Vec::new());
    let mut stream = start(request).await?;
    let prompt_tokens = loop {
        match stream.next().await? {
            GenerationEvent::End(end) => break end.prompt_tokens.unwrap_or(1).max(1),
            GenerationEvent::Prompt { .. } => {}
            _ => latencies.push(
                std::mem::replace(&mut last_token_at, Instant::now()).elapsed().as_secs_f64(),
            ),
        }
    };
    let Some((first, rest @ [_, _, _, _, ..])) = latencies.split_first_mut() else {
        return Err(ServerError::Failed(
            "the model generated too few tokens to measure its speed".to_owned(),
        ));
    };
    rest.sort_unstable_by(f64::total_cmp);
    Ok(EngineTokenTimings {
        prefill_secs: *first / prompt_tokens as f64,
        decode_secs: rest[rest.len() / 2],
    })
}

/// Builds a benchmark prompt that makes the model repeat a Python file with one change. The file has one four-line
/// function per index in `function_indices`.
fn code_edit_benchmark_prompt(function_indices: std::ops::Range<usize>) -> String {
    let verbs = ["count", "sort", "load", "check", "merge"];
    let nouns = [
        "rows", "users", "files", "keys", "jobs", "pages", "tags", "links", "notes", "days", "maps",
    ];
    let render_function = |index: usize| {
        let (verb, noun) = (verbs[index % verbs.len()], nouns[index % nouns.len()]);
        format!(
            "def {verb}_{noun}(store):\n    {noun} = store.{verb}({index})\n    return {noun}[:LIMIT]\n\n"
        )
    };
    let file: String = function_indices.map(render_function).collect();
    let prefix = file.split('(').next().unwrap_or_default();
    format!("# Before\nLIMIT = 10\n\n{file}# After\nLIMIT = 20\n\n{prefix}")
}

/// Result of the speculative decoding benchmark for one model.
#[derive(Debug, Serialize)]
pub struct SpeculativeDecodingBenchmark {
    model: String,
    /// Throughput with speculative decoding divided by throughput without, in a benchmark that rewrites a source file.
    speedup: f64,
    speculation: SpeculativeDecoding,
}

/// Benchmarks speculative decoding for the model `name`, or the default model, and persists the choice. `progress`
/// receives the speedup of each round.
///
/// # Errors
/// When there is no such model, llama.cpp is missing or fails, or the data directory cannot be written.
pub async fn tune_speculative_decoding(
    config: &Config,
    name: Option<&str>,
    progress: impl FnMut(f64),
) -> Result<SpeculativeDecodingBenchmark, Box<dyn Error + Send + Sync>> {
    let (edge, data_dir) = (&config.inference.edge, &config.node.data_dir);
    let settings = LlamaServerSettings::from_config(edge, data_dir)
        .ok_or("speculative decoding requires llama.cpp; run bizra engine install")?;
    let sources = edge.model.iter().chain(&edge.models).cloned().map(ModelSource::Path).collect();
    let models =
        ModelScanner::new(sources, Some(data_dir.clone())).scan(Some(&Arc::new(settings.clone())));
    let found = models
        .iter()
        .find(|it| name.is_none_or(|name| it.aliases.iter().any(|alias| alias == name)));
    let Some(model @ ScannedModel { source: ModelSource::Path(path), .. }) = found else {
        return Err("model file not found; list models with bizra models, or add one with bizra models import FILE".into());
    };
    let speedup = (measure_speedup(path, &settings, progress).await? * 100.0).round() / 100.0;
    Ok(SpeculativeDecodingBenchmark {
        model: model.name.clone(),
        speedup,
        speculation: SpeculativeDecodingAllowlist::record_speedup(data_dir, model, speedup)?,
    })
}

async fn measure_speedup(
    model: &Path,
    settings: &LlamaServerSettings,
    mut progress: impl FnMut(f64),
) -> Result<f64, Box<dyn Error + Send + Sync>> {
    let mut ratios = Vec::new();
    for round in 0..ROUNDS {
        let build_request = |tokens| {
            let prompt = code_edit_benchmark_prompt(10 * round..10 * round + 10);
            RawInferenceRequest {
                task: Task::Completion(prompt),
                max_tokens: Some(tokens),
                temperature: Some(0.0),
                ..RawInferenceRequest::default()
            }
            .validate(&RequestLimits::default())
        };
        let mut rates = Vec::new();
        // One server at a time: the GPU may not fit both.
        for speculation in [SpeculativeDecoding::None, SpeculativeDecoding::NgramMod] {
            let settings =
                LlamaServerSettings { speculation, context_tokens: 2048, ..settings.clone() };
            let server = Arc::new(LlamaServer::start(model, &settings).await?);
            // Warm the prompt cache, so that only decoding is timed.
            generate_text(server.clone(), &build_request(1)?, Timestamp::now()).await?;
            let started_at = Instant::now();
            let text =
                generate_text(server.clone(), &build_request(200)?, Timestamp::now()).await?;
            if text.len() < 200 {
                return Err(
                    "cannot benchmark speculative decoding: the model's answer to the test prompt is too short".into()
                );
            }
            rates.push(text.len() as f64 / started_at.elapsed().as_secs_f64());
        }
        progress(rates[1] / rates[0]);
        ratios.push(rates[1] / rates[0]);
    }
    ratios.sort_unstable_by(f64::total_cmp);
    Ok(ratios[ROUNDS / 2])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builtin_engine_is_preferred_only_if_llama_cpp_is_clearly_slower() {
        let timings = |decode_secs| EngineTokenTimings { prefill_secs: 0.5, decode_secs };
        let lengths = [0.5, 1.1, 2.0]
            .map(|llama_cpp_secs| timings(1.0).break_even_prompt_tokens(timings(llama_cpp_secs)));
        assert_eq!(lengths, [0, 0, 2 * ANSWER_TOKENS as usize]);
    }
}
