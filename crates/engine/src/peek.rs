//! Model metadata from a GGUF header, read without loading the weights.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::encoding::token_type;
use crate::gguf::{GgufHeader, HeaderError, Value, read_metadata};
use crate::metadata::Metadata;
use crate::model::{LoadProblem, check, name, quantization};

/// What tells one state of a file from another without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    device: u64,
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

impl Stamp {
    /// Modification time: seconds and nanoseconds since the Unix epoch.
    #[must_use]
    pub fn modified(&self) -> (i64, i64) {
        self.modified
    }

    /// That of an open or a named file.
    #[must_use]
    pub fn of(metadata: &fs::Metadata) -> Self {
        Self {
            device: metadata.dev(),
            inode: metadata.ino(),
            bytes: metadata.size(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
        }
    }
}

/// What a header says.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peek {
    /// From its metadata, otherwise the file's name without extension.
    pub name: String,
    /// The architecture, as the file states it.
    pub architecture: String,
    /// The number of its weights, if the built-in engine can tell.
    pub parameters: Option<u64>,
    /// The number format of its weights, if the built-in engine can tell.
    pub quantization: Option<String>,
    /// The most tokens of prompt and answer together.
    pub context_length: usize,
    /// Bytes of its weights, which is what it takes in memory.
    pub weights_bytes: u64,
    /// Bytes that a token of context takes beside them in `llama-server` (KV cache, f16).
    pub token_bytes: u64,
    /// Why it only continues texts, if it cannot chat.
    pub no_chat: Option<String>,
    /// Whether its chat template speaks of tools.
    pub knows_tools: bool,
    /// Whether it is a decision model, which answers typed questions.
    pub decides: bool,
}

/// The file's name without its extension.
pub fn stem(path: &Path) -> String {
    path.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default()
}

/// What the header of a file says, as [`inspect`](crate::program::inspect) has it read.
pub(super) fn peek_file(path: &Path, has_server: bool) -> Result<Peek, LoadProblem> {
    let open = || File::open(path).map(BufReader::new);
    peek(open, fs::metadata(path)?.len(), &stem(path), has_server)
}

/// What the control tokens of a file look like as text.
pub(super) fn control_tokens_of(path: &Path) -> Result<Vec<String>, LoadProblem> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    let metadata = read_metadata(BufReader::new(file), bytes)?;
    let metadata = Metadata(&metadata);
    let texts = metadata.texts("tokenizer.ggml.tokens").ok().flatten().unwrap_or_default();
    let types = metadata.integers("tokenizer.ggml.token_type").ok().flatten();
    let is_control = |kind: i64| [token_type::CONTROL, token_type::UNKNOWN].contains(&kind);
    let control =
        texts.iter().zip(types.unwrap_or_default()).filter(|(_, kind)| is_control(**kind));
    Ok(control.map(|(text, _)| text.clone()).collect())
}

/// What a header says. With `has_server` a file that only llama.cpp knows is none that is broken, unless a
/// part of it is missing.
///
/// # Errors
/// When the header is unreadable, truncated, or describes a model that no engine runs.
pub fn peek<R: Read>(
    open: impl Fn() -> io::Result<R>,
    bytes: u64,
    fallback_name: &str,
    has_server: bool,
) -> Result<Peek, LoadProblem> {
    let read = GgufHeader::read(open()?, bytes).map_err(LoadProblem::from);
    let checked = read.and_then(|header| check(&header).map(|checked| (header, checked)));
    let (header, checked) = match checked {
        Ok(checked) => checked,
        Err(
            cut
            @ LoadProblem::Header(HeaderError::Truncated { .. } | HeaderError::OutOfFile { .. }),
        ) => return Err(cut),
        Err(_) if has_server => {
            return describe(&read_metadata(open()?, bytes)?, bytes, fallback_name);
        }
        Err(problem) => return Err(problem),
    };
    let metadata = Metadata(&header.metadata);
    let described = describe(&header.metadata, bytes, fallback_name)?;
    Ok(Peek {
        parameters: Some(header.tensors.values().map(|tensor| tensor.elements()).sum()),
        quantization: Some(quantization(metadata.count("general.file_type")?, &header)),
        context_length: checked.shape.context,
        weights_bytes: header.tensors.values().map(|tensor| tensor.bytes).sum(),
        no_chat: checked.template.err().map(|error| error.to_string()),
        ..described
    })
}

/// What the metadata say of any model.
fn describe(
    metadata: &BTreeMap<String, Value>,
    bytes: u64,
    fallback_name: &str,
) -> Result<Peek, LoadProblem> {
    let metadata = Metadata(metadata);
    let architecture = metadata.text("general.architecture")?.unwrap_or_default();
    // Of some models these are lists, one number for each layer; then the guess is one of a wide model.
    let count = |name: &str| metadata.count(&format!("{architecture}.{name}")).ok().flatten();
    let heads = count("attention.head_count").unwrap_or(32).max(1);
    let width = count("attention.key_length")
        .or_else(|| Some(count("embedding_length")? / heads))
        .unwrap_or(128);
    let kv_heads = count("attention.head_count_kv").unwrap_or(heads);
    let layers = count("block_count").unwrap_or(32);
    // Keys and values, two bytes for each number.
    let token_bytes = [layers, kv_heads, width, 4].into_iter().map(|count| count as u64);
    Ok(Peek {
        name: name(metadata.text("general.name")?, fallback_name),
        architecture: architecture.to_owned(),
        parameters: None,
        quantization: None,
        context_length: count("context_length").unwrap_or(4096),
        weights_bytes: bytes,
        token_bytes: token_bytes.fold(1, u64::saturating_mul),
        no_chat: None,
        decides: metadata
            .text(&format!("{architecture}.decision.type"))
            .is_ok_and(|it| it.is_some()),
        // Some have a template of their own for it.
        knows_tools: ["tokenizer.chat_template", "tokenizer.chat_template.tool_use"].iter().any(
            |key| metadata.text(key).is_ok_and(|it| it.is_some_and(|it| it.contains("tools"))),
        ),
    })
}
