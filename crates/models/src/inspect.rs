//! Checks from a model's GGUF header whether an engine can run it, without loading the weights.

use std::path::Path;

/// Summary of a model's GGUF header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GgufHeaderSummary {
    /// Value of `general.architecture`, such as `llama`.
    pub architecture: String,
    /// Quantization type, such as `Q4_K_M`, or `unknown`.
    pub quantization: String,
    /// Parameter count; 0 if the file has tensor types that only llama.cpp knows.
    pub parameters: u64,
    /// Training context length, in tokens.
    pub context_length: u32,
    /// Reason why the built-in engine cannot run the model, if it requires llama.cpp.
    pub built_in_unsupported_reason: Option<String>,
}

/// Reads and validates the header of the model at `path` in a child process, with the same checks as loading. If
/// `has_llama_server`, variants of a known architecture that only llama.cpp can run are accepted too.
///
/// # Errors
/// The reason why no engine can run the model.
pub fn inspect_model_header(
    path: &Path,
    has_llama_server: bool,
) -> Result<GgufHeaderSummary, String> {
    let header =
        bizra_engine::program::inspect_models_in_subprocess(&[path.to_owned()], has_llama_server)
            .into_iter()
            .next();
    let header = header.unwrap_or_else(|| {
        Err("failed to read the model's header: the inspection process returned no result"
            .to_owned())
    })?;
    Ok(GgufHeaderSummary {
        architecture: header.architecture,
        quantization: header.quantization.unwrap_or_else(|| "unknown".to_owned()),
        parameters: header.parameters.unwrap_or(0),
        context_length: u32::try_from(header.context_length).unwrap_or(u32::MAX),
        built_in_unsupported_reason: header.needs_server,
    })
}
