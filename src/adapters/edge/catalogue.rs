//! Which models there are on this machine, as their headers say, without loading them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde::{Deserialize, Serialize};

use crate::adapters::edge::demo::DEMO;
use crate::adapters::edge::encoding::token_type;
use crate::adapters::edge::engine_program::inspect;
use crate::adapters::edge::gguf::{GgufHeader, HeaderError, Value, read_metadata};
use crate::adapters::edge::metadata::Metadata;
use crate::adapters::edge::model::{LoadProblem, ModelSource, check, name, quantization};
use crate::adapters::models::installed;

/// Files of the folder that are looked at, the first by name.
const FILES_MAX: usize = 256;

/// What tells one state of a file from another without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp {
    device: u64,
    inode: u64,
    bytes: u64,
    modified: (i64, i64),
}

impl Stamp {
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
    /// Bytes that a token of context takes beside them in [`LlamaServer`].
    ///
    /// [`LlamaServer`]: crate::adapters::edge::llama_server::LlamaServer
    pub token_bytes: u64,
    /// Why it only continues texts, if it cannot chat.
    pub no_chat: Option<String>,
    /// Whether its chat template speaks of tools.
    pub knows_tools: bool,
    /// Whether it is a decision model, which answers typed questions.
    pub decides: bool,
}

/// A model that could be loaded, or that cannot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundModel {
    /// What it is listed as: no other has this name.
    pub name: String,
    /// All that it may be asked for by, which others may have as well.
    pub aliases: Vec<String>,
    /// Where it is.
    pub source: ModelSource,
    /// The state of its file; `None` for one inside the program, or if there is no file.
    pub stamp: Option<Stamp>,
    /// What its header says, or why it cannot be loaded.
    pub peek: Result<Peek, String>,
    /// What turns pictures into tokens for it ([`Projector`]).
    pub projector: Option<Projector>,
    /// Which of its engines is meant.
    pub role: EngineRole,
}

/// What an engine of a model is for. One serves every request, but for those that llama.cpp would answer wrongly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EngineRole {
    /// Whatever no other is for.
    Main,
    /// llama.cpp without speculation: it calls guessed tokens certain, and a request cannot turn that off.
    Logprobs,
    /// The built-in engine: llama.cpp tells no log probabilities of a prompt.
    PromptLogprobs,
}

/// Where models are looked for.
#[derive(Debug)]
pub struct LocalModels {
    /// Those that were named, the default first.
    named: Vec<ModelSource>,
    data_dir: Option<PathBuf>,
    /// Whether [`llama_server`](crate::adapters::edge::llama_server) runs what the built-in engine does not.
    has_server: bool,
    /// What was read of files by their state: a header is read once.
    read: Mutex<BTreeMap<Stamp, Result<Peek, String>>>,
    /// The same of models inside the program, by name. Reading one takes as long as a hundred requests.
    embedded: Mutex<BTreeMap<&'static str, Result<Peek, String>>>,
}

impl LocalModels {
    /// Looks at these, at what the model store in `data_dir` has, and at the files `*.gguf` of its
    /// folder `models`, which need not be there. Without any that is named, the demo is.
    #[must_use]
    pub fn new(named: Vec<ModelSource>, data_dir: Option<PathBuf>) -> Self {
        let named = if named.is_empty() { vec![DEMO] } else { named };
        let (read, embedded) = Default::default();
        Self { named, data_dir, has_server: false, read, embedded }
    }

    /// The same where llama.cpp's server runs the files.
    #[must_use]
    pub fn with_server(self) -> Self {
        Self { has_server: true, ..self }
    }

    /// The state of the folder `models`: another one when a file of it has come or gone.
    pub fn folder(&self) -> Option<Stamp> {
        let folder = self.data_dir.as_ref()?.join("models");
        fs::metadata(folder).ok().map(|metadata| Stamp::of(&metadata))
    }

    /// Looks at all of them, at each file once; blocks for as long as that takes. The first is the
    /// default: the first that was named, otherwise the latest file that can be read, otherwise the
    /// demo.
    #[must_use]
    pub fn look(&self) -> Vec<FoundModel> {
        // A store that cannot be read is told of by those who change it.
        let store = self.data_dir.as_deref().and_then(|data_dir| installed(data_dir).ok());
        let stored = store.into_iter().flatten().map(|model| {
            let file = model.file_name.map(|name| stem(Path::new(&name)));
            let names = [Some(model.name), file].into_iter().flatten().collect();
            (ModelSource::Path(model.path), names)
        });
        let files = self.data_dir.as_deref().map(files).unwrap_or_default();
        let files = files.into_iter().map(|path| (ModelSource::Path(path), Vec::new()));
        let named = self.named.iter().map(|source| (source.clone(), Vec::new()));
        let sources: Vec<_> = named.chain(stored).chain(files).collect();
        self.read(sources.iter().map(|(source, _)| source));
        let mut all: Vec<FoundModel> = Vec::new();
        for (source, names) in sources {
            let seen = self.look_at(source);
            let is_same = |other: &&mut FoundModel| {
                other.source == seen.source || (seen.stamp.is_some() && other.stamp == seen.stamp)
            };
            match all.iter_mut().find(is_same) {
                Some(known) => known.aliases.extend(names),
                None => all.push(FoundModel { aliases: names, ..seen }),
            }
        }
        if let [ModelSource::Embedded { .. }] = *self.named {
            let files = all.iter().enumerate().filter(|(_, seen)| seen.peek.is_ok());
            let latest = files.max_by_key(|(_, seen)| seen.stamp.map(|stamp| stamp.modified));
            let latest = latest.map_or(0, |(at, _)| at);
            all[..=latest].rotate_right(1);
        }
        let mut taken = BTreeSet::new();
        for seen in &mut all {
            // Those that the store gave it go first.
            let own = names(seen);
            seen.aliases.extend(own);
            let free = seen.aliases.iter().find(|name| !taken.contains(*name));
            // The last of its names is its path, which no other has.
            seen.name = free.cloned().unwrap_or_else(|| seen.source.title());
            taken.insert(seen.name.clone());
        }
        let present = |stamp: &Stamp| all.iter().any(|seen| seen.stamp == Some(*stamp));
        let mut read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
        read.retain(|stamp, _| present(stamp));
        all
    }

    fn look_at(&self, source: ModelSource) -> FoundModel {
        let (stamp, peek) = match &source {
            ModelSource::Embedded { name, bytes, .. } => {
                let mut known = self.embedded.lock().unwrap_or_else(PoisonError::into_inner);
                let peek = known.entry(name).or_insert_with(|| {
                    let peek = peek(|| Ok(*bytes), bytes.len() as u64, name, false);
                    peek.map_err(|problem| message_of(&source, &problem))
                });
                (None, peek.clone())
            }
            ModelSource::Path(path) => match fs::metadata(path) {
                Err(error) => (None, Err(message_of(&source, &LoadProblem::from(error)))),
                Ok(metadata) if !metadata.is_file() => {
                    (None, Err(message_of(&source, &LoadProblem::NotAFile)))
                }
                Ok(metadata) => {
                    let stamp = Stamp::of(&metadata);
                    let read = self.read.lock().unwrap_or_else(PoisonError::into_inner);
                    let changed = || Err(message_of(&source, &"it changes while it is read"));
                    (Some(stamp), read.get(&stamp).cloned().unwrap_or_else(changed))
                }
            },
        };
        let projector = match &source {
            ModelSource::Path(path) if self.has_server => Projector::beside(path),
            _ => None,
        };
        let (name, aliases) = (String::new(), Vec::new());
        FoundModel { name, aliases, source, stamp, peek, projector, role: EngineRole::Main }
    }

    /// Reads the headers of files that were not read in this state.
    fn read<'s>(&self, sources: impl Iterator<Item = &'s ModelSource>) {
        let known = || self.read.lock().unwrap_or_else(PoisonError::into_inner);
        let unread = sources.filter_map(|source| {
            let ModelSource::Path(path) = source else { return None };
            let metadata = fs::metadata(path).ok().filter(fs::Metadata::is_file)?;
            Some((Stamp::of(&metadata), path.clone()))
        });
        let unread: BTreeMap<Stamp, PathBuf> =
            unread.filter(|(stamp, _)| !known().contains_key(stamp)).collect();
        let (stamps, paths): (Vec<_>, Vec<_>) = unread.into_iter().unzip();
        let seen = inspect(&paths, self.has_server).into_iter().zip(paths);
        let seen = seen.map(|(seen, path)| {
            seen.map_err(|reason| message_of(&ModelSource::Path(path), &reason))
        });
        known().extend(stamps.into_iter().zip(seen));
    }
}

/// How the names of projectors begin.
const PROJECTOR: &str = "mmproj";

/// The part of a model that sees, which has a file of its own beside the model's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Projector {
    /// Where it is.
    pub path: PathBuf,
    /// Its size.
    pub bytes: u64,
}

impl Projector {
    /// That of the model `m.gguf` is `mmproj-m.gguf`, or the only `mmproj*.gguf` where there is no other model.
    fn beside(model: &Path) -> Option<Self> {
        let folder = model.parent()?;
        let exact = folder.join(format!("{PROJECTOR}-{}", model.file_name()?.to_str()?));
        let path = if exact.is_file() {
            exact
        } else {
            let (projectors, models): (Vec<_>, Vec<_>) =
                gguf_files(folder).into_iter().partition(|path| is_projector(path));
            match (&*projectors, &*models) {
                ([projector], [_]) => projector.clone(),
                _ => return None,
            }
        };
        let bytes = fs::metadata(&path).ok()?.len();
        Some(Self { path, bytes })
    }
}

fn is_projector(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(PROJECTOR.as_bytes()))
}

/// The file's name without its extension.
fn stem(path: &Path) -> String {
    path.file_stem().map(|stem| stem.to_string_lossy().into_owned()).unwrap_or_default()
}

/// The names of a model, the best first: its own, its file's, its path.
fn names(seen: &FoundModel) -> Vec<String> {
    let own = seen.peek.as_ref().map(|peek| peek.name.clone()).ok();
    match &seen.source {
        ModelSource::Embedded { name, .. } => vec![(*name).to_owned()],
        ModelSource::Path(path) => {
            let file = own.is_some().then(|| stem(path));
            own.into_iter().chain(file).chain([path.display().to_string()]).collect()
        }
    }
}

/// The model files of the data directory's folder, by name.
fn files(data_dir: &Path) -> Vec<PathBuf> {
    let mut files = gguf_files(&data_dir.join("models"));
    files.retain(|path| !is_projector(path));
    files.sort();
    files.truncate(FILES_MAX);
    files
}

fn gguf_files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let is_gguf = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "gguf");
    entries.map(|entry| entry.path()).filter(is_gguf).collect()
}

/// What the header of a file says, as [`inspect`] has it read.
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
fn peek<R: Read>(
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

fn message_of(source: &ModelSource, problem: &dyn Display) -> String {
    format!("model {}: {problem}", source.title())
}
