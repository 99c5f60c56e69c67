//! Which models there are on this machine, as their headers say, without loading them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use bizra_engine::demo::DEMO;
use bizra_engine::model::{LoadProblem, ModelSource};
use bizra_engine::peek::{Peek, Stamp, peek, stem};
use bizra_engine::program::inspect;

use crate::models::installed;

/// Files of the folder that are looked at, the first by name.
const FILES_MAX: usize = 256;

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
    /// Whether [`llama_server`](crate::edge::llama_server) runs what the built-in engine does not.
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
            let latest = files.max_by_key(|(_, seen)| seen.stamp.map(|stamp| stamp.modified()));
            let latest = latest.map_or(0, |(at, _)| at);
            all[..=latest].rotate_right(1);
        }
        let mut taken = BTreeSet::new();
        for seen in &mut all {
            // Those that the store gave it go first.
            let own = names(seen);
            seen.aliases.extend(own);
            let first = seen.aliases.first().cloned().unwrap_or_default();
            let numbered = (2_usize..).map(|number| format!("{first}-{number}"));
            let free =
                seen.aliases.iter().cloned().chain(numbered).find(|name| !taken.contains(name));
            seen.name = free.unwrap_or_default();
            // Only an alias, since key holders and members read the name.
            if let ModelSource::Path(path) = &seen.source {
                seen.aliases.push(path.display().to_string());
            }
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

/// The names of a model, the best first: its own, and its file's.
fn names(seen: &FoundModel) -> Vec<String> {
    let own = seen.peek.as_ref().map(|peek| peek.name.clone()).ok();
    match &seen.source {
        ModelSource::Embedded { name, .. } => vec![(*name).to_owned()],
        ModelSource::Path(path) => own.into_iter().chain([stem(path)]).collect(),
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

fn message_of(source: &ModelSource, problem: &dyn Display) -> String {
    format!("model {}: {problem}", source.title())
}
