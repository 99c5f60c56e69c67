//! Model store types: names, digests and disk space checks.
//!
//! Models are content-addressed by SHA-256: the digest decides whether a file is the requested one, whatever its
//! source. Names only point to digests.

pub mod catalogue;
pub mod hub;
pub mod index;
pub mod listing;
pub mod pulls;
pub mod transfer;

use std::fmt;

use bizra_proof::bytes;
use bizra_proof::bytes::HexError;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use utoipa::ToSchema;

use crate::model_store::hub::HuggingFaceModelRef;

/// Maximum length in characters of a model name that is not a Hugging Face reference.
const NAME_CHARS_MAX: usize = 64;

/// Maximum size of a model file, in bytes: 1 TiB, more than any current dense model at full precision.
pub const MODEL_BYTES_MAX: u64 = 1 << 40;

/// An invalid model name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid model name {0:?}: expected hf.co/OWNER/REPO[:QUANT], or 1 to {NAME_CHARS_MAX} characters from a-z, 0-9, '.', '_', '-' and ':', starting with a letter or digit"
)]
pub struct ModelNameError(String);

/// Model name: a short name in lower case, or a Hugging Face repository as `hf.co/OWNER/REPO[:QUANT]`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, ToSchema)]
#[schema(
    pattern = "^([a-z0-9][a-z0-9._:-]{0,63}|hf\\.co/[A-Za-z0-9][A-Za-z0-9._-]{0,95}/[A-Za-z0-9][A-Za-z0-9._-]{0,95}(:[A-Za-z0-9][A-Za-z0-9._-]{0,95})?)$",
    example = "smollm2-135m-instruct"
)]
pub struct ModelName(String);

impl ModelName {
    /// Parses a model name, ignoring case and a trailing `:latest` (Ollama's default tag).
    ///
    /// # Errors
    /// For any other text.
    pub fn parse(text: &str) -> Result<Self, ModelNameError> {
        let untagged = text.strip_suffix(":latest").unwrap_or(text);
        if let Some(reference) = HuggingFaceModelRef::parse(untagged) {
            return Ok(Self(reference.to_string()));
        }
        let name = untagged.to_ascii_lowercase();
        let is_alphanumeric = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let is_valid = (1..=NAME_CHARS_MAX).contains(&name.len())
            && name.bytes().next().is_some_and(is_alphanumeric)
            && name.bytes().all(|byte| is_alphanumeric(byte) || b"._-:".contains(&byte));
        let truncated = || text.chars().take(NAME_CHARS_MAX).collect();
        if is_valid { Ok(Self(name)) } else { Err(ModelNameError(truncated())) }
    }

    /// The Hugging Face repository that this name refers to; `None` for a short name.
    pub fn hub_reference(&self) -> Option<HuggingFaceModelRef<'_>> {
        HuggingFaceModelRef::parse(&self.0)
    }

    /// Whether both names refer to the same model, ignoring case as Hugging Face does. Names keep their original case
    /// because mirrors need it.
    pub fn eq_ignore_case(&self, other: &Self) -> bool {
        self.0.eq_ignore_ascii_case(&other.0)
    }

    /// Derives a name for an imported file: its lower-case stem, with each disallowed character replaced by a hyphen.
    ///
    /// # Errors
    /// When no valid name remains.
    pub fn from_file_name(file_name: &str) -> Result<Self, ModelNameError> {
        let lower = file_name.to_ascii_lowercase();
        let sanitized: String = file_stem(&lower)
            .chars()
            .map(|c| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '-' })
            .take(NAME_CHARS_MAX)
            .collect();
        Self::parse(sanitized.trim_matches(['.', '_', '-']))
    }

    /// The name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ModelName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Serialize for ModelName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for ModelName {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// Maximum number of shards per model; the largest published ones have a few dozen.
pub const SHARDS_MAX: usize = 256;

/// A file name of the form `STEM-00002-of-00003.gguf`, as `llama-gguf-split` writes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GgufShardName<'n> {
    /// File name without the shard numbers and the extension.
    pub stem: &'n str,
    /// Position of this shard, 1 to `count`.
    pub number: usize,
    /// Total number of shards of the model, 1 to [`SHARDS_MAX`].
    pub count: usize,
}

impl<'n> GgufShardName<'n> {
    /// Parses the file name or path of a GGUF shard; `None` if it has no shard numbers.
    pub fn parse(name: &'n str) -> Option<Self> {
        let parse_number = |text: &str| {
            let is_number = text.len() == 5 && text.bytes().all(|byte| byte.is_ascii_digit());
            text.parse().ok().filter(|_| is_number)
        };
        let (rest, count) = name.strip_suffix(".gguf")?.rsplit_once("-of-")?;
        let (stem, number) = rest.rsplit_once('-')?;
        let (number, count) = (parse_number(number)?, parse_number(count)?);
        ((1..=count).contains(&number) && count <= SHARDS_MAX).then_some(Self {
            stem,
            number,
            count,
        })
    }

    /// Names of all shards of the model, in order.
    pub fn all_shard_names(self) -> impl Iterator<Item = String> {
        (1..=self.count).map(move |it| format!("{}-{it:05}-of-{:05}.gguf", self.stem, self.count))
    }
}

/// The name of a model file without `.gguf` and shard numbers.
pub fn file_stem(name: &str) -> &str {
    GgufShardName::parse(name)
        .map_or(name.strip_suffix(".gguf").unwrap_or(name), |shard| shard.stem)
}

/// The SHA-256 of a file. Its text form is 64 lower-case hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, ToSchema)]
#[schema(
    value_type = String,
    pattern = "^[0-9a-f]{64}$",
    example = "74a4da8c9fdbcd15bd1f6d01d621410d31c6fc00986f5eb687824e7b93d7a9db"
)]
pub struct Sha256([u8; 32]);

impl Sha256 {
    /// Parses 64 lower-case hex digits.
    ///
    /// # Errors
    /// [`HexError`] for anything else.
    pub fn from_hex(text: &str) -> Result<Self, HexError> {
        bytes::from_hex(text).map(Self)
    }

    /// Parses `sha256:` and the hex digits, the digest format of registries.
    pub fn from_prefixed_hex(text: &str) -> Option<Self> {
        Self::from_hex(text.strip_prefix("sha256:")?).ok()
    }

    /// 64 lower-case hex digits.
    pub fn to_hex(&self) -> String {
        bytes::to_hex(&self.0)
    }
}

impl From<[u8; 32]> for Sha256 {
    fn from(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }
}

impl fmt::Display for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_hex())
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl Serialize for Sha256 {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.to_hex())
    }
}

impl<'de> Deserialize<'de> for Sha256 {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_hex(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// A content-addressed file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// SHA-256 of the file's content.
    pub sha256: Sha256,
    /// Size in bytes.
    pub bytes: u64,
}

/// Installation state of a model on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ModelInstallState {
    /// Installed and in use by a process.
    Loaded,
    /// Installed, but not currently loaded.
    Installed,
    /// Listed as installed, but its file is gone or has a different size.
    Missing,
    /// Installed, but its file content has changed. The node refuses to load the model until it is pulled again.
    Damaged,
    /// The model is already in the cache of Ollama, LM Studio or `huggingface_hub`. Pulling it links to that file
    /// instead of copying it.
    Cached,
    /// Partially downloaded; a pull resumes from there.
    Partial,
    /// Listed in the model catalogue, but not downloaded.
    Available,
}

impl ModelInstallState {
    /// Serialized name of the installation state.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Loaded => "loaded",
            Self::Installed => "installed",
            Self::Missing => "missing",
            Self::Damaged => "damaged",
            Self::Cached => "cached",
            Self::Partial => "partial",
            Self::Available => "available",
        }
    }
}

/// Current stage of a model download (pull).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Stage)]
pub enum PullStage {
    /// Queued behind other pulls, or behind a process that downloads the same file.
    Waiting,
    /// Hashing bytes that are already on disk.
    Checking,
    /// The model's files are being downloaded.
    Downloading,
    /// Backing off before the next retry.
    Pausing,
    /// Copying a local file.
    Copying,
    /// Converting safetensors to GGUF.
    Converting,
    /// Rehashing installed files.
    Verifying,
}

/// Progress of a model download (pull).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullProgress {
    /// Current stage.
    pub stage: PullStage,
    /// Bytes completed.
    pub bytes: u64,
    /// Total bytes to process in the current stage of the pull.
    pub total: u64,
    /// Error that caused the pull to wait before a retry, if it is waiting.
    pub reason: Option<String>,
}

impl PullProgress {
    /// Creates a progress report of `bytes` out of `total` in the given stage.
    pub fn new(stage: PullStage, bytes: u64, total: u64) -> Self {
        Self { stage, bytes, total, reason: None }
    }
}

/// Insufficient disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the disk is too full: {} MB more are needed and {} MB must stay free (store.free_bytes_min), but only {} MB are free; \
     remove a model with bizra models rm, or choose a smaller quantization",
    needed_bytes.div_ceil(1_000_000), free_bytes_min / 1_000_000, free_bytes / 1_000_000
)]
pub struct DiskFull {
    /// Bytes still to be written.
    pub needed_bytes: u64,
    /// Disk space that must stay free, in bytes.
    pub free_bytes_min: u64,
    /// Disk space that is currently free, in bytes.
    pub free_bytes: u64,
}

/// Checks that `needed_bytes` more bytes fit on a disk while `free_bytes_min` bytes stay free.
///
/// Unknown free space (`None`) passes; the write itself fails if the disk is full.
///
/// # Errors
/// [`DiskFull`] when they do not fit.
pub fn check_disk_space(
    needed_bytes: u64,
    free_bytes_min: u64,
    free_bytes: Option<u64>,
) -> Result<(), DiskFull> {
    match free_bytes {
        Some(free_bytes) if free_bytes < needed_bytes.saturating_add(free_bytes_min) => {
            Err(DiskFull { needed_bytes, free_bytes_min, free_bytes })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_safe_in_a_path_and_a_url() {
        for name in ["a", "qwen2.5-0.5b-instruct", "7b", "a_b-c.d", &"x".repeat(64)] {
            assert_eq!(ModelName::parse(name).unwrap().as_str(), name);
        }
        assert_eq!(ModelName::parse("SmolLM2").unwrap().as_str(), "smollm2");
        let long = "x".repeat(65);
        for text in [
            "",
            ".",
            "..",
            "../x",
            "a/b",
            "hf.co/a/../b",
            "hf.co/a",
            "-a",
            "_a",
            "a b",
            "a\0",
            "a\n",
            "\u{e9}",
            &long,
        ] {
            assert!(ModelName::parse(text).is_err(), "{text:?}");
        }
        let error = ModelName::parse(&"/".repeat(1000)).unwrap_err();
        assert!(error.to_string().len() < 300, "{error}");
    }

    #[test]
    fn model_name_is_derived_from_the_file_name() {
        for (file, name) in [
            ("Qwen2.5-0.5B-Instruct-Q4_K_M.gguf", "qwen2.5-0.5b-instruct-q4_k_m"),
            ("My Model (1).GGUF", "my-model--1"),
            ("model", "model"),
            ("Big-Q8_0-00001-of-00003.gguf", "big-q8_0"),
            ("caf\u{e9}.gguf", "caf"),
        ] {
            assert_eq!(ModelName::from_file_name(file).unwrap().as_str(), name, "{file}");
        }
        for file in ["", ".gguf", "...", "\u{6a21}\u{578b}.gguf"] {
            assert!(ModelName::from_file_name(file).is_err(), "{file}");
        }
    }

    #[test]
    fn disk_space_check_keeps_the_minimum_free() {
        for (needed, free_min, free, fits) in [
            (10, 5, Some(15), true),
            (10, 5, Some(14), false),
            (0, 5, Some(4), false),
            (10, 5, None, true),
            (u64::MAX, 5, Some(u64::MAX - 1), false),
        ] {
            assert_eq!(
                check_disk_space(needed, free_min, free).is_ok(),
                fits,
                "{needed} {free_min} {free:?}"
            );
        }
    }
}
