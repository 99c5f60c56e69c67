//! Runs the conversion from safetensors to GGUF in an engine process.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use bizra_backends::upstream::sanitize_message;
use bizra_domain::inference::memory::ModelMemoryBudget;
use bizra_domain::model_store::hub::{QuantVariant, choose_variant};
use bizra_domain::model_store::{Blob, PullProgress, PullStage};
use bizra_engine::convert::{QUANTIZATIONS, gguf_architecture, is_weight_file};
use bizra_engine::program::build_convert_command;
use bizra_os::program::with_parent_death_signal;
use serde_json::Value;

use crate::index::StagedFile;
use crate::{ModelStore, ModelStoreError, ProgressCallbackRef, StopFlag};

/// Interval between polls of the safetensors-to-GGUF converter's status and output size.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Validated plan for converting a safetensors model to GGUF.
#[derive(Debug)]
pub(crate) struct GgufConversionPlan {
    model_name: String,
    pub(crate) quantization: String,
    /// Estimated size of the GGUF file, in bytes.
    pub(crate) bytes: u64,
}

/// Lists the safetensors weight files in a directory, sorted.
pub(crate) fn weight_files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries
        .filter(|it| it.file_name().to_str().is_some_and(is_weight_file))
        .map(|it| it.path())
        .collect();
    paths.sort();
    paths
}

impl GgufConversionPlan {
    /// Plans the conversion of a safetensors model to GGUF: validates the config and tokenizer files in `dir`, and
    /// chooses the quantization. The `weights` files need not be downloaded yet.
    ///
    /// Encoders are small and stay `F32`; decoders get `Q8_0`, or fewer bits if that does not fit in memory.
    pub(crate) fn plan(
        dir: &Path,
        model_name: &str,
        quantization_tag: Option<&str>,
        weights: &[Blob],
        memory: ModelMemoryBudget,
    ) -> Result<Self, ModelStoreError> {
        let is_encoder = gguf_architecture(dir)
            .map_err(|reason| conversion_error(model_name, &reason))?
            == "bert";
        if weights.is_empty() {
            return Err(conversion_error(model_name, "model.safetensors is missing"));
        }
        let config = fs::read(dir.join("config.json")).unwrap_or_default();
        let config: Value = serde_json::from_slice(&config).unwrap_or_default();
        let is_16_bit = ["torch_dtype", "dtype"]
            .iter()
            .any(|key| config[key].as_str().is_some_and(|it| it.ends_with("16")));
        let parameter_count = weights.iter().map(|blob| blob.bytes as f64).sum::<f64>()
            / if is_16_bit { 2.0 } else { 4.0 };
        let to_variant = |(name, bits): (&str, f64)| QuantVariant {
            quantization: name.to_owned(),
            bytes: (parameter_count * bits / 8.0) as u64,
            paths: Vec::new(),
        };
        let variants = QUANTIZATIONS.map(to_variant);
        let chosen = choose_variant(
            &variants,
            quantization_tag,
            &[if is_encoder { "F32" } else { "Q8_0" }],
            memory,
        );
        let chosen = chosen.map_err(|error| ModelStoreError::Repository {
            name: model_name.to_owned(),
            reason: error.to_string(),
        })?;
        Ok(Self {
            model_name: model_name.to_owned(),
            quantization: chosen.quantization.clone(),
            bytes: chosen.bytes,
        })
    }

    /// Converts the safetensors model in `dir` to a GGUF file. Blocks until it is done or `stop` is set.
    pub(crate) fn convert_to_gguf(
        &self,
        store: &ModelStore,
        dir: &Path,
        stop: &StopFlag,
        on_progress: ProgressCallbackRef<'_>,
    ) -> Result<StagedFile, ModelStoreError> {
        store.ensure_free_space(self.bytes)?;
        let to_error = |reason: &dyn std::fmt::Display| {
            conversion_error(&self.model_name, &reason.to_string())
        };
        let name = self.model_name.rsplit('/').next().unwrap_or_default();
        store.stage_new_file(|part| {
            let command = build_convert_command(dir, part.path(), &self.quantization, name)
                .map_err(|it| to_error(&it))?;
            let mut command = with_parent_death_signal(command, "KILL");
            let mut child = command
                .stdin(Stdio::null())
                .stderr(Stdio::piped())
                .spawn()
                .map_err(|it| to_error(&it))?;
            let status = loop {
                if let Some(status) = child.try_wait().map_err(|it| to_error(&it))? {
                    break status;
                }
                if let Err(error) = if stop.is_set() {
                    Err(ModelStoreError::Cancelled)
                } else {
                    store.ensure_free_space(0)
                } {
                    let _ = child.kill().and_then(|()| child.wait());
                    return Err(error);
                }
                let written = fs::metadata(part.path()).map_or(0, |file| file.len());
                on_progress(PullProgress::new(
                    PullStage::Converting,
                    written.min(self.bytes),
                    self.bytes,
                ));
                std::thread::sleep(POLL_INTERVAL);
            };
            if !status.success() {
                let mut stderr = String::new();
                let _ = child.stderr.take().map(|mut it| it.read_to_string(&mut stderr));
                let reason = stderr.lines().find_map(|line| line.strip_prefix("error: "));
                return Err(to_error(&reason.map_or_else(
                    || format!("the converter exited with {status}"),
                    sanitize_message,
                )));
            }
            part.rehash_for_resume(u64::MAX, stop, &|_| {})
        })
    }
}

fn conversion_error(model_name: &str, reason: &str) -> ModelStoreError {
    let reason = format!(
        "cannot convert to GGUF: {}. Pull a GGUF version instead; such repositories usually end in -GGUF",
        sanitize_message(reason)
    );
    ModelStoreError::Repository { name: model_name.to_owned(), reason }
}
