//! Measures which engine is faster for a model on this machine, and whether speculation pays, and remembers both.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use bizra_config::{Config, Speculation};
use bizra_domain::inference::answer::{AnswerPart, ServerError};
use bizra_domain::inference::conversation::Form;
use bizra_domain::inference::request::{RawRequest, RequestLimits};
use bizra_engine::files::Stamp;
use bizra_engine::model::ModelSource;
use bizra_os::private_file;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::edge::catalogue::{FoundModel, LocalModels};
use crate::edge::llama_server::{LlamaServer, LlamaServerSettings};
use crate::edge::process::{EngineProcess, answer_text};

const FILE: &str = "speculation.json";

/// Files that are rewritten with and without speculation, by turns. The middle ratio counts.
const ROUNDS: usize = 3;

/// How much faster a rewrite must become. Less may be noise, and wrong guesses elsewhere cost time.
const SPEEDUP_MIN: f64 = 1.15;

/// The models for which speculation pays.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Tuning(BTreeSet<String>);

fn key(model: &FoundModel) -> String {
    format!("{} {}", model.name, model.peek.as_ref().map_or(0, |it| it.weights_bytes))
}

impl Tuning {
    /// What was measured in this data directory; nothing if that cannot be read.
    pub fn read(data_dir: &Path) -> Self {
        serde_json::from_slice(&fs::read(data_dir.join(FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// What to run a model with.
    pub fn speculation(&self, model: &FoundModel) -> Speculation {
        if self.0.contains(&key(model)) { Speculation::NgramMod } else { Speculation::None }
    }

    /// Remembers what follows if speculation makes a model so many times as fast, and returns that.
    ///
    /// # Errors
    /// When the data directory cannot be written.
    pub fn record(data_dir: &Path, model: &FoundModel, speedup: f64) -> io::Result<Speculation> {
        let mut tuning = Self::read(data_dir);
        tuning.0.remove(&key(model));
        tuning.0.extend((speedup >= SPEEDUP_MIN).then(|| key(model)));
        private_file::write(data_dir, FILE, &serde_json::to_vec(&tuning)?)
            .map_err(io::Error::other)?;
        Ok(tuning.speculation(model))
    }
}

const ENGINES_FILE: &str = "engine-speeds.json";

/// Measurements that are kept; beyond that all are made anew.
const MEASUREMENTS_MAX: usize = 1024;

/// Tokens that are timed, and those of a typical answer.
const TIMED_TOKENS: i64 = 24;
const ANSWER_TOKENS: f64 = 200.0;

/// For each model and build of llama.cpp: the prompt length in tokens below which the built-in engine answers sooner.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EngineSpeeds(BTreeMap<String, usize>);

/// Seconds for one token.
#[derive(Clone, Copy, Debug)]
pub struct TokenTimes {
    prefill: f64,
    decode: f64,
}

impl EngineSpeeds {
    /// The measurements of this data directory; none if they cannot be read.
    pub fn read(data_dir: &Path) -> Self {
        serde_json::from_slice(&fs::read(data_dir.join(ENGINES_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// Adds a break-even length to the stored ones.
    ///
    /// # Errors
    /// When the data directory cannot be written.
    pub fn store(data_dir: &Path, model: &FoundModel, tokens: usize) -> io::Result<()> {
        let mut stored = Self::read(data_dir);
        stored.insert(model, tokens);
        private_file::write(data_dir, ENGINES_FILE, &serde_json::to_vec(&stored)?)
            .map_err(io::Error::other)
    }

    fn key(model: &FoundModel) -> String {
        let program = model
            .server
            .as_ref()
            .map(|server| Stamp::of_model(&server.program).ok().map(|it| it.modified()));
        format!("{} {:?}", key(model), program.flatten().unwrap_or_default())
    }

    /// The break-even length; `None` until it is measured.
    pub fn get(&self, model: &FoundModel) -> Option<usize> {
        self.0.get(&Self::key(model)).copied()
    }

    /// Sets the break-even length of a model, in memory.
    pub fn insert(&mut self, model: &FoundModel, tokens: usize) {
        if self.0.len() >= MEASUREMENTS_MAX {
            self.0.clear();
        }
        self.0.insert(Self::key(model), tokens);
    }
}

impl TokenTimes {
    /// The prompt length in tokens below which the built-in engine, with these times, answers sooner than llama.cpp. It has no
    /// prompt cache, so it pays for the whole prompt on every turn.
    pub fn break_even(self, server: Self) -> usize {
        if server.decode < self.decode * SPEEDUP_MIN {
            return 0;
        }
        (ANSWER_TOKENS * (server.decode - self.decode) / self.prefill) as usize
    }
}

/// Times a short completion. The median time between tokens counts, which a busy moment does not move.
///
/// # Errors
/// When the engine fails, or the model ends too early.
pub async fn token_times(engine: &dyn EngineProcess) -> Result<TokenTimes, ServerError> {
    let raw = RawRequest {
        prompt: rewrite_prompt(0..2),
        form: Form::Completion,
        max_tokens: Some(TIMED_TOKENS),
        temperature: Some(0.0),
        ..RawRequest::default()
    };
    let request = raw
        .validate(&RequestLimits::default())
        .map_err(|error| ServerError::Refused(error.to_string()))?;
    let (mut last, mut gaps) = (Instant::now(), Vec::new());
    let mut answer = engine.begin(&request, Timestamp::now()).await?;
    let prompt_tokens = loop {
        match answer.next().await? {
            AnswerPart::End(end) => break end.prompt_tokens.unwrap_or(1).max(1),
            AnswerPart::Prompt(_) => {}
            _ => gaps.push(std::mem::replace(&mut last, Instant::now()).elapsed().as_secs_f64()),
        }
    };
    let Some((first, later @ [_, _, _, _, ..])) = gaps.split_first_mut() else {
        return Err(ServerError::Refused("too few tokens to time".to_owned()));
    };
    later.sort_unstable_by(f64::total_cmp);
    Ok(TokenTimes { prefill: *first / prompt_tokens as f64, decode: later[later.len() / 2] })
}

/// A text that goes on with a file of so many functions, four lines each, written again with one change.
pub fn rewrite_prompt(functions: std::ops::Range<usize>) -> String {
    let verbs = ["count", "sort", "load", "check", "merge"];
    let nouns = [
        "rows", "users", "files", "keys", "jobs", "pages", "tags", "links", "notes", "days", "maps",
    ];
    let function = |at: usize| {
        let (verb, noun) = (verbs[at % verbs.len()], nouns[at % nouns.len()]);
        format!(
            "def {verb}_{noun}(store):\n    {noun} = store.{verb}({at})\n    return {noun}[:LIMIT]\n\n"
        )
    };
    let file: String = functions.map(function).collect();
    let begin = file.split('(').next().unwrap_or_default();
    format!("# Before\nLIMIT = 10\n\n{file}# After\nLIMIT = 20\n\n{begin}")
}

/// What was measured of a model.
#[derive(Debug, Serialize)]
pub struct TunedModel {
    model: String,
    /// How many times as fast it rewrites a file with speculation.
    speedup: f64,
    speculation: Speculation,
}

/// Measures the model of this name, or the default one, and records the choice. `progress` gets the ratio of each round.
///
/// # Errors
/// When there is no such model, llama.cpp is missing or fails, or the data directory cannot be written.
pub async fn tune(
    config: &Config,
    name: Option<&str>,
    progress: impl FnMut(f64),
) -> Result<TunedModel, Box<dyn Error + Send + Sync>> {
    let (edge, data_dir) = (&config.inference.edge, &config.node.data_dir);
    let settings = LlamaServerSettings::from_config(edge, data_dir)
        .ok_or("only llama.cpp guesses ahead; run bizra engine install")?;
    let named = edge.model.iter().chain(&edge.models).cloned().map(ModelSource::Path).collect();
    let all =
        LocalModels::new(named, Some(data_dir.clone())).look(Some(&Arc::new(settings.clone())));
    let found =
        all.iter().find(|it| name.is_none_or(|name| it.aliases.iter().any(|alias| alias == name)));
    let Some(model @ FoundModel { source: ModelSource::Path(path), .. }) = found else {
        return Err("there is no such model file; bizra models lists them, bizra models import FILE adds one".into());
    };
    let speedup = (speedup(path, &settings, progress).await? * 100.0).round() / 100.0;
    Ok(TunedModel {
        model: model.name.clone(),
        speedup,
        speculation: Tuning::record(data_dir, model, speedup)?,
    })
}

async fn speedup(
    model: &Path,
    settings: &LlamaServerSettings,
    mut progress: impl FnMut(f64),
) -> Result<f64, Box<dyn Error + Send + Sync>> {
    let mut ratios = Vec::new();
    for round in 0..ROUNDS {
        let ask = |tokens| {
            let prompt = rewrite_prompt(10 * round..10 * round + 10);
            RawRequest {
                prompt,
                form: Form::Completion,
                max_tokens: Some(tokens),
                temperature: Some(0.0),
                ..RawRequest::default()
            }
            .validate(&RequestLimits::default())
        };
        let mut rates = Vec::new();
        // One at a time: a graphics card may not hold both.
        for speculation in [Speculation::None, Speculation::NgramMod] {
            let settings =
                LlamaServerSettings { speculation, context_tokens: 2048, ..settings.clone() };
            let server = LlamaServer::start(model, &settings).await?;
            // The prompt is read beforehand, so that only writing is timed.
            answer_text(&server, &ask(1)?, Timestamp::now()).await?;
            let began = Instant::now();
            let text = answer_text(&server, &ask(200)?, Timestamp::now()).await?;
            if text.len() < 200 {
                return Err(
                    "this model does not rewrite the file, so there is nothing to time".into()
                );
            }
            rates.push(text.len() as f64 / began.elapsed().as_secs_f64());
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
    fn only_a_clearly_slower_llama_cpp_loses_requests() {
        let times = |decode| TokenTimes { prefill: 0.5, decode };
        let lengths = [0.5, 1.1, 2.0].map(|server| times(1.0).break_even(times(server)));
        assert_eq!(lengths, [0, 0, 2 * ANSWER_TOKENS as usize]);
    }
}
