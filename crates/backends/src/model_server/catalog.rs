//! The models that a server offers. Its own list is only a hint: providers accept names that they do not list, list
//! models that cannot chat, or have no list.

use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::route::alias_rank;

use crate::openai::models::unlisted_model;
use crate::upstream::ServerModelInfo;

/// Words in the names of providers' models for speech, images, video and moderation, which have other endpoints.
const OTHER_MODEL_WORDS: [&str; 13] = [
    "whisper",
    "tts",
    "transcribe",
    "realtime",
    "dall",
    "imagen",
    "sora",
    "veo",
    "moderation",
    "ocr",
    "aqa",
    "lyria",
    "orpheus",
];

/// Configured facts about the models of one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelCatalog {
    /// The server's name, which is `NAME` in `NAME/MODEL`; empty for the default Ollama.
    pub name: String,
    /// The server's setting `models`.
    pub patterns: Vec<String>,
    /// Whether it is a provider.
    pub is_external: bool,
    /// Whether the node has no key to list the models with.
    pub forwards_key: bool,
}

impl ModelCatalog {
    /// Whether the setting `models` includes `model`.
    pub fn declares(&self, model: &str) -> bool {
        self.patterns.iter().any(|it| alias_rank(it, model).is_some())
    }

    /// Whether `name` reaches this server whatever it lists.
    pub fn covers(&self, name: &str) -> bool {
        self.declares(name) || self.strip_name(name).is_some()
    }

    /// Returns `MODEL` if `name` is `NAME/MODEL` for this server.
    pub fn strip_name<'n>(&self, name: &'n str) -> Option<&'n str> {
        let (server, model) = name.split_once('/')?;
        (!server.is_empty() && server.eq_ignore_ascii_case(&self.name) && !model.is_empty())
            .then_some(model)
    }

    /// Whether a request for the model list that failed with `error` shows that the server is up and has none.
    pub fn means_no_list(&self, error: &ServerError) -> bool {
        match error {
            ServerError::Rejected { status: 400 | 401 | 403, .. } => self.forwards_key,
            ServerError::Rejected { status: 404 | 405, .. }
            | ServerError::UnknownModel(_)
            | ServerError::InvalidResponse(_) => self.is_external || !self.patterns.is_empty(),
            _ => false,
        }
    }

    /// Returns the models to offer, given those that the server has `listed`.
    pub fn offered_models(&self, mut listed: Vec<ServerModelInfo>) -> Vec<ServerModelInfo> {
        listed.retain(|model| {
            let name = model.name.to_ascii_lowercase();
            let has_other_endpoint = name.contains("gpt-image")
                || name.split(['-', '/', '_', ':']).any(|it| OTHER_MODEL_WORDS.contains(&it));
            (self.patterns.is_empty() || self.declares(&model.name))
                && !(self.is_external && has_other_endpoint)
        });
        for name in self.patterns.iter().filter(|it| !it.ends_with('*')) {
            if listed.iter().all(|it| it.name != *name) {
                listed.push(unlisted_model(name));
            }
        }
        listed
    }

    /// Returns the further names of an offered model: a provider's snapshot such as `claude-x-20250929` also answers
    /// to `claude-x` and `claude-x-latest`.
    pub fn aliases(&self, model: &str) -> Vec<String> {
        let is_date = |it: &str| {
            it.len() == 8 && it.starts_with("20") && it.bytes().all(|it| it.is_ascii_digit())
        };
        let undated = model.rsplit_once('-').filter(|(_, date)| self.is_external && is_date(date));
        let undated =
            undated.into_iter().flat_map(|(name, _)| [name.to_owned(), format!("{name}-latest")]);
        undated.chain((!self.name.is_empty()).then(|| format!("{}/{model}", self.name))).collect()
    }
}
