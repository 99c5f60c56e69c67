//! Model catalogue: maps short model names to Hugging Face repositories, or to files pinned by digest.

use serde::Deserialize;

use crate::model_store::{MODEL_BYTES_MAX, ModelName, Sha256};

/// The built-in catalogue, as TOML.
pub const DEFAULT_TOML: &str = include_str!("../../../../config/models.toml");

/// Maximum size of a catalogue, in bytes: enough for the maximum number of entries at about 600 bytes each, plus
/// comments.
pub const DOCUMENT_BYTES_MAX: usize = 512 << 10;
/// Maximum number of entries. The catalogue is a curated list, not an index of a hub.
pub const ENTRIES_MAX: usize = 256;
/// Allowed values of `capabilities`.
const CAPABILITIES: [&str; 5] = ["tools", "vision", "embedding", "rerank", "infill"];
/// Maximum length of a description, a licence, a repository or a path, in characters.
const TEXT_CHARS_MAX: usize = 256;
/// Maximum context length that an entry may declare, in tokens.
const CONTEXT_MAX: u32 = 1 << 24;

/// Parse or validation error of a catalogue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {reason}")]
pub struct CatalogueError {
    /// File name or label of the document.
    pub origin: String,
    /// Error message, with its location.
    pub reason: String,
}

/// One model that can be pulled.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CatalogueEntry {
    /// Name under which the model is pulled and installed.
    pub name: ModelName,
    /// An SPDX identifier, or the licence's own name.
    pub licence: String,
    /// Native context length, in tokens.
    pub context: u32,
    /// One-line description.
    pub description: String,
    /// The Hugging Face repository, as `hf.co/OWNER/REPO[:QUANT]`; `None` if the entry names a file by digest instead.
    pub hub: Option<ModelName>,
    /// Approximate download size, in bytes, of the model in the repository `hub`.
    #[serde(default)]
    bytes: u64,
    /// Model capabilities besides plain chat, such as `tools`.
    #[serde(default)]
    pub capabilities: Vec<String>,
    /// Whether the bizra-omega developers have downloaded and run this model.
    #[serde(default)]
    pub tried: bool,
    /// The model's single file, pinned by its digest. Used by entries that do not name a hub repository.
    #[serde(default, rename = "file")]
    files: Vec<ModelFile>,
}

/// A model file pinned by digest.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelFile {
    /// Download source.
    pub from: DownloadSource,
    /// Path in the repository.
    pub path: String,
    /// Size in bytes.
    pub bytes: u64,
    /// Expected SHA-256.
    pub sha256: Sha256,
    /// Quantization of the weights.
    pub quantization: String,
    /// Memory needed to run the model, in bytes, at a context length of 8,192 tokens, or its native length if that is
    /// shorter.
    pub memory_bytes: u64,
}

/// Download source of a file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "lowercase")]
pub enum DownloadSource {
    /// A repository of the model hub.
    Hub {
        /// Hugging Face repository, as `owner/name`.
        repository: String,
        /// Commit hash (40 hex digits), or `main` if it is unknown. The file's digest is verified either way.
        revision: String,
    },
}

impl CatalogueEntry {
    /// The model file that the entry names by digest; `None` if it names a repository.
    pub fn pinned_file(&self) -> Option<&ModelFile> {
        self.files.first()
    }

    /// Download size of the model, in bytes; exact only if the entry names a specific file.
    pub fn download_bytes(&self) -> u64 {
        self.pinned_file().map_or(self.bytes, |file| file.bytes)
    }

    /// Returns the download source: `hf.co/OWNER/REPO`, or `OWNER/REPO@REVISION/PATH` for a pinned file.
    pub fn download_source(&self) -> String {
        let Some(ModelFile { from: DownloadSource::Hub { repository, revision }, path, .. }) =
            self.pinned_file()
        else {
            return self.hub.as_ref().map(ModelName::to_string).unwrap_or_default();
        };
        format!("{repository}@{revision}/{path}")
    }
}

/// Every model that can be pulled, in the order of the catalogue file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelCatalogue {
    entries: Vec<CatalogueEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CatalogueDocument {
    #[serde(default)]
    model: Vec<CatalogueEntry>,
}

impl ModelCatalogue {
    /// Parses a TOML catalogue; `origin` labels it in errors.
    ///
    /// # Errors
    /// When the text is too long or not TOML, or has an unknown key or an invalid value.
    pub fn parse(origin: &str, text: &str) -> Result<Self, CatalogueError> {
        let fail = |reason: String| CatalogueError { origin: origin.to_owned(), reason };
        if text.len() > DOCUMENT_BYTES_MAX {
            return Err(fail(format!("a catalogue may have at most {DOCUMENT_BYTES_MAX} bytes")));
        }
        let document: CatalogueDocument =
            toml::from_str(text).map_err(|error| fail(error.to_string().trim_end().to_owned()))?;
        let entries = document.model;
        if entries.len() > ENTRIES_MAX {
            return Err(fail(format!(
                "{} models; a catalogue may have at most {ENTRIES_MAX}",
                entries.len()
            )));
        }
        for (index, entry) in entries.iter().enumerate() {
            validate_entry(entry)
                .map_err(|reason| fail(format!("model {}: {reason}", entry.name)))?;
            if entries[..index].iter().any(|earlier| earlier.name == entry.name) {
                return Err(fail(format!("model {} is listed twice", entry.name)));
            }
        }
        Ok(Self { entries })
    }

    /// Parses the built-in catalogue.
    ///
    /// # Errors
    /// None in practice: a test checks that the built-in catalogue is valid.
    pub fn built_in() -> Result<Self, CatalogueError> {
        Self::parse("the built-in catalogue", DEFAULT_TOML)
    }

    /// All entries, in document order.
    pub fn entries(&self) -> &[CatalogueEntry] {
        &self.entries
    }

    /// Looks up an entry by name.
    pub fn find(&self, name: &ModelName) -> Option<&CatalogueEntry> {
        self.entries.iter().find(|entry| entry.name == *name)
    }

    /// Looks up the entry whose pinned file has this digest.
    pub fn find_by_digest(&self, sha256: &Sha256) -> Option<&CatalogueEntry> {
        self.entries
            .iter()
            .find(|entry| entry.pinned_file().is_some_and(|file| file.sha256 == *sha256))
    }

    /// Recommends the largest tool-calling model of at most `bytes_max` bytes, or the smallest plain chat model if none
    /// fits.
    pub fn recommend_for_size_limit(&self, bytes_max: u64) -> Option<&CatalogueEntry> {
        let supports_tools =
            |entry: &&CatalogueEntry| entry.capabilities.iter().any(|it| it == "tools");
        let fitting = self
            .entries
            .iter()
            .filter(supports_tools)
            .filter(|entry| entry.download_bytes() <= bytes_max);
        let chat_only = self.entries.iter().filter(|entry| entry.capabilities.is_empty());
        fitting
            .max_by_key(|entry| entry.download_bytes())
            .or_else(|| chat_only.min_by_key(|entry| entry.download_bytes()))
    }
}

fn validate_entry(entry: &CatalogueEntry) -> Result<(), String> {
    match (&entry.hub, entry.files.len()) {
        (None, 1) => {}
        (Some(name), 0) if name.hub_reference().is_some() => {
            check_size_range("bytes", entry.bytes)?
        }
        _ => {
            return Err(
                "a catalogue entry needs either hub = \"hf.co/OWNER/REPO\" or one [[model.file]] table".to_owned()
            );
        }
    }
    if let Some(other) = entry.capabilities.iter().find(|it| !CAPABILITIES.contains(&it.as_str())) {
        return Err(format!("capability {other:?} is not one of {}", CAPABILITIES.join(", ")));
    }
    if !(1..=CONTEXT_MAX).contains(&entry.context) {
        return Err(format!(
            "context is {}; the context length must be 1 to {CONTEXT_MAX} tokens",
            entry.context
        ));
    }
    check_text_field("licence", &entry.licence)?;
    check_text_field("description", &entry.description)?;
    entry.files.iter().try_for_each(validate_model_file)
}

fn validate_model_file(file: &ModelFile) -> Result<(), String> {
    let DownloadSource::Hub { repository, revision } = &file.from;
    let parts: Vec<&str> = repository.split('/').collect();
    if parts.len() != 2 || !parts.iter().all(|part| is_safe_path_segment(part)) {
        return Err(format!("repository {repository:?} is not of the form owner/name"));
    }
    let is_hex = |b: u8| b.is_ascii_digit() || (b'a'..=b'f').contains(&b);
    if (revision.len() != 40 || !revision.bytes().all(is_hex)) && revision != "main" {
        return Err(format!("revision {revision:?} is neither a commit of 40 hex digits nor main"));
    }
    check_text_field("repository", repository)?;
    if !file.path.split('/').all(is_safe_path_segment) || !file.path.ends_with(".gguf") {
        return Err(format!("path {:?} is not the path of a .gguf file", file.path));
    }
    check_size_range("bytes", file.bytes)?;
    if !(file.bytes..=4 * MODEL_BYTES_MAX).contains(&file.memory_bytes) {
        return Err(format!(
            "memory_bytes {} is less than the file size, or too large for any supported model",
            file.memory_bytes
        ));
    }
    check_text_field("path", &file.path)?;
    check_text_field("quantization", &file.quantization)
}

fn check_size_range(key: &str, bytes: u64) -> Result<(), String> {
    let is_valid = (1..=MODEL_BYTES_MAX).contains(&bytes);
    is_valid
        .then_some(())
        .ok_or_else(|| format!("{key} is {bytes}; it must be 1 to {MODEL_BYTES_MAX}"))
}

fn check_text_field(key: &str, text: &str) -> Result<(), String> {
    if text.is_empty() || text.chars().count() > TEXT_CHARS_MAX {
        return Err(format!("{key} must have 1 to {TEXT_CHARS_MAX} characters"));
    }
    if text.chars().any(char::is_control) {
        return Err(format!("{key} has a control character"));
    }
    Ok(())
}

/// Whether a path segment is safe to use literally in a URL and in a file system.
fn is_safe_path_segment(part: &str) -> bool {
    !part.is_empty()
        && !part.starts_with('.')
        && part.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: &str = r#"
[[model]]
name = "a"
licence = "Apache-2.0"
context = 8192
description = "a model"

[[model.file]]
from.hub = { repository = "owner/name", revision = "9217f5db79a29953eb74d5343926648285ec7e67" }
path = "a.gguf"
bytes = 10
sha256 = "74a4da8c9fdbcd15bd1f6d01d621410d31c6fc00986f5eb687824e7b93d7a9db"
quantization = "Q4_K_M"
memory_bytes = 20
"#;

    #[test]
    fn the_built_in_catalogue_has_a_model_for_each_task_and_machine() {
        let catalogue = ModelCatalogue::built_in().unwrap();
        for capability in CAPABILITIES {
            assert!(
                catalogue
                    .entries()
                    .iter()
                    .any(|it| it.capabilities.iter().any(|it| it == capability)),
                "{capability}"
            );
        }
        for (bytes, name) in [
            (0, "smollm2-135m-instruct"),
            (7_000_000_000, "qwen3.5:9b"),
            (19_000_000_000, "qwen3.6:27b"),
        ] {
            assert_eq!(catalogue.recommend_for_size_limit(bytes).unwrap().name.as_str(), name);
        }
    }

    #[test]
    fn invalid_entries_are_rejected_with_their_location() {
        let cases = [
            ("name = \"a\"", "name = \"../a\"", "invalid model name"),
            ("owner/name", "owner", "owner/name"),
            ("owner/name", "owner/../name", "owner/name"),
            ("owner/name", "https://evil.example/x", "owner/name"),
            ("9217f5db79a29953eb74d5343926648285ec7e67", "v1", "neither a commit"),
            ("a.gguf", "../a.gguf", "path of a .gguf"),
            ("a.gguf", "a.bin", "path of a .gguf"),
            ("a.gguf", "a?x=.gguf", "path of a .gguf"),
            ("bytes = 10\n", "bytes = 0\n", "bytes is 0"),
            ("bytes = 10\n", "bytes = -1\n", "-1"),
            ("74a4", "74A4", "not lower-case hex"),
            ("74a4", "", "hex digits, found"),
            ("context = 8192", "context = 0", "context is 0"),
            ("memory_bytes = 20", "memory_bytes = 1", "less than the file"),
            ("\"Apache-2.0\"", "\"\"", "licence"),
            ("\"a model\"", "\"a\\u001b[2J\"", "control"),
            ("context = 8192", "context = 8192\nurl = \"x\"", "unknown field `url`"),
            ("path = \"a.gguf\"", "path = \"a.gguf\"\nurl = \"x\"", "unknown field `url`"),
            ("from.hub", "from.web", "unknown variant `web`"),
        ];
        for (from, to, expected) in cases {
            let text = ENTRY.replacen(from, to, 1);
            assert_ne!(text, ENTRY, "{from} is not in the entry");
            let error = ModelCatalogue::parse("site.toml", &text).unwrap_err().to_string();
            assert!(error.starts_with("site.toml: ") && error.contains(expected), "{to}: {error}");
        }
        let (without_file, _) = ENTRY.split_once("[[model.file]]").unwrap();
        for text in [without_file.to_owned(), format!("{without_file}hub = \"short\"\nbytes = 1")] {
            assert!(ModelCatalogue::parse("x", &text).unwrap_err().reason.contains("either hub"));
        }
        let twice = format!("{ENTRY}{ENTRY}");
        assert!(ModelCatalogue::parse("x", &twice).unwrap_err().reason.contains("twice"));
        let many: String = (0..=ENTRIES_MAX)
            .map(|n| ENTRY.replacen("name = \"a\"", &format!("name = \"a{n}\""), 1))
            .collect();
        assert!(ModelCatalogue::parse("x", &many).unwrap_err().reason.contains("at most 256"));
        let long = "#".repeat(DOCUMENT_BYTES_MAX + 1);
        assert!(ModelCatalogue::parse("x", &long).unwrap_err().reason.contains("at most"));
    }
}
