//! Finds out by measuring whether speculation pays for a model on this machine, and remembers it.

use std::collections::BTreeSet;
use std::error::Error;
use std::path::Path;
use std::time::Instant;
use std::{fs, io};

use bizra_config::{Config, Speculation};
use bizra_domain::inference::conversation::Form;
use bizra_domain::inference::request::{RawRequest, RequestLimits};
use bizra_engine::model::ModelSource;
use bizra_os::private_file;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::edge::catalogue::{FoundModel, LocalModels};
use crate::edge::llama_server::{LlamaServer, LlamaServerSettings};
use crate::edge::process::answer_text;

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
    let all = LocalModels::new(named, Some(data_dir.clone())).with_server().look();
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
