//! Looks into a file whether an engine can run it, without loading it.

use std::path::Path;

/// What the header of a model says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeaderFacts {
    /// The architecture, as the file states it.
    pub architecture: String,
    /// The number format of its weights.
    pub quantization: String,
    /// Number of its weights; 0 if only llama.cpp can tell.
    pub parameters: u64,
    /// Tokens of context that it was made for.
    pub context: u32,
    /// The reason why only llama.cpp can run it.
    pub needs_server: Option<String>,
}

/// Has the header of the file at `path` read and checked as loading does. With `has_server`, variants of a
/// known architecture are left to llama.cpp.
///
/// # Errors
/// The reason, when no engine could run it.
pub fn inspect(path: &Path, has_server: bool) -> Result<HeaderFacts, String> {
    let seen = bizra_engine::program::inspect(&[path.to_owned()], has_server).into_iter().next();
    let seen = seen.unwrap_or_else(|| Err("nobody looked into it".to_owned()))?;
    Ok(HeaderFacts {
        architecture: seen.architecture,
        quantization: seen.quantization.unwrap_or_else(|| "unknown".to_owned()),
        parameters: seen.parameters.unwrap_or(0),
        context: u32::try_from(seen.context_length).unwrap_or(u32::MAX),
        needs_server: seen.needs_server,
    })
}
