//! Merges the file, the environment and the command line into one [`Config`].

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use serde::Serialize;
use toml::{Table, Value};

use super::environment::overrides_from_env;
use super::renamed::renamed_key_reason;
use super::secrets::redact_quoted_values;
use super::{Config, LogFormat, validate};

/// Name of the configuration file in the data directory.
const FILE_NAME: &str = "node.toml";

/// Configuration overrides from command line flags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CliConfigOverrides {
    /// Listen address (`--host`).
    pub host: Option<IpAddr>,
    /// Whether to share the node with the local network (`--lan`).
    pub lan: bool,
    /// Listen port (`--port`).
    pub port: Option<u16>,
    /// TLS certificate file (`--tls-cert`).
    pub tls_cert: Option<PathBuf>,
    /// TLS private key file (`--tls-key`).
    pub tls_key: Option<PathBuf>,
    /// Whether to serve other machines without TLS (`--insecure`).
    pub insecure: bool,
    /// Port for peers (`--gossip-port`).
    pub gossip_port: Option<u16>,
    /// Data directory (`--data-dir`).
    pub data_dir: Option<PathBuf>,
    /// Default model file or name (`--model`).
    pub model: Option<PathBuf>,
    /// Log format (`--log-format`).
    pub log_format: Option<LogFormat>,
}

/// Source of a configuration value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ValueSource {
    /// A file, and the line if it is known.
    File(PathBuf, Option<usize>),
    /// An environment variable.
    Variable(String),
    /// A command line flag.
    Flag(&'static str),
    /// Values passed by a program that runs the node as a library.
    Program,
    /// The built-in default.
    Default,
}

impl fmt::Display for ValueSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path, Some(line)) => write!(f, "{}:{line}", path.display()),
            Self::File(path, None) => write!(f, "{}", path.display()),
            Self::Variable(name) => write!(f, "environment variable {name}"),
            Self::Flag(name) => write!(f, "flag {name}"),
            Self::Program => write!(f, "supplied configuration"),
            Self::Default => write!(f, "default"),
        }
    }
}

/// Error loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: {source}", path.display())]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The file is not valid TOML.
    #[error("{from}: {reason}")]
    Syntax {
        /// File and line of the TOML syntax error.
        from: ValueSource,
        /// Parser's error message.
        reason: String,
    },
    /// A key is unknown, or its value is invalid.
    #[error("{from}: {key}: {reason}")]
    Value {
        /// Configuration source that set the value, such as a file, an environment variable or a flag.
        from: ValueSource,
        /// Dotted key, such as `http.port`.
        key: String,
        /// Description of the problem.
        reason: String,
    },
    /// A path begins with `~`, but `HOME` is not set.
    #[error("{key} begins with ~ but HOME is not set; use an absolute path")]
    HomeNotSet {
        /// Configuration key whose value is the path, in dotted form.
        key: &'static str,
    },
}

impl Config {
    /// Loads the configuration by layering the defaults, the file at `path`, `env` and `flags`. Without a `path`, uses
    /// `node.toml` in the data directory if it exists. Reads no other file.
    ///
    /// # Errors
    /// When the file cannot be read, a key is unknown or a value is invalid.
    pub fn load(
        path: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        flags: &CliConfigOverrides,
    ) -> Result<Self, ConfigError> {
        Self::load_with_sources(path, env, flags).map(|(config, _)| config)
    }

    /// Like [`Config::load`], but also returns the source of each value, for errors that surface only when a value is
    /// used.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn load_with_sources(
        path: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        flags: &CliConfigOverrides,
    ) -> Result<(Self, ConfigValueSources), ConfigError> {
        ConfigSource::new(path, env, flags).load()
    }

    /// Builds the configuration of an embedded node by layering the defaults, `values` (shaped like the file) and
    /// `flags`. Reads neither a file nor the environment; `home` is the expansion of `~`.
    ///
    /// # Errors
    /// When `values` is not a table, a key is unknown or a value is invalid.
    pub fn from_values(
        values: &impl Serialize,
        home: Option<&Path>,
        flags: &CliConfigOverrides,
    ) -> Result<Self, ConfigError> {
        let mut layers = ConfigLayers::default();
        layers.load_values(values)?;
        for config_override in overrides_from_flags(flags)? {
            layers.apply_override(config_override)?;
        }
        layers.build_config(home)
    }
}

/// The file, environment and flags from which a node's configuration is loaded, and loaded again on a reload.
#[derive(Clone)]
pub struct ConfigSource {
    path: Option<PathBuf>,
    env: Vec<(String, String)>,
    flags: CliConfigOverrides,
}

impl fmt::Debug for ConfigSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigSource").field("path", &self.path).finish_non_exhaustive()
    }
}

impl ConfigSource {
    /// Takes the arguments of [`Config::load`].
    pub fn new(
        path: Option<&Path>,
        env: impl Iterator<Item = (String, String)>,
        flags: &CliConfigOverrides,
    ) -> Self {
        Self { path: path.map(Path::to_owned), env: env.collect(), flags: flags.clone() }
    }

    fn home(&self) -> Option<&Path> {
        let home = self.env.iter().find(|(name, home)| name == "HOME" && !home.is_empty());
        home.map(|(_, home)| Path::new(home))
    }

    fn overrides(&self) -> Result<Vec<ConfigOverride>, ConfigError> {
        let mut overrides = overrides_from_env(&self.env)?;
        overrides.extend(overrides_from_flags(&self.flags)?);
        Ok(overrides)
    }

    /// Returns the path of the file, which need not exist.
    ///
    /// # Errors
    /// When an environment variable or flag is invalid.
    pub fn path(&self) -> Result<PathBuf, ConfigError> {
        self.path.clone().map_or_else(|| default_config_path(&self.overrides()?, self.home()), Ok)
    }

    /// Reads the file. A missing `node.toml` in the data directory is empty.
    ///
    /// # Errors
    /// When the file cannot be read.
    pub fn read(&self) -> Result<String, ConfigError> {
        let path = self.path()?;
        match std::fs::read_to_string(&path) {
            Err(error) if self.path.is_none() && error.kind() == std::io::ErrorKind::NotFound => {
                Ok(String::new())
            }
            result => result.map_err(|source| ConfigError::Unreadable { path, source }),
        }
    }

    /// Loads the configuration, with the source of each value.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn load(&self) -> Result<(Config, ConfigValueSources), ConfigError> {
        self.load_text(self.read()?)
    }

    /// Like [`Self::load`], as if the file held `text`.
    ///
    /// # Errors
    /// When a key is unknown or a value is invalid.
    pub fn load_text(&self, text: String) -> Result<(Config, ConfigValueSources), ConfigError> {
        let mut layers = ConfigLayers::default();
        layers.load_file(self.path()?, text)?;
        for config_override in self.overrides()? {
            layers.apply_override(config_override)?;
        }
        let config = layers.build_config(self.home())?;
        Ok((config, ConfigValueSources(layers)))
    }
}

/// Sources of the loaded configuration values.
pub struct ConfigValueSources(ConfigLayers);

impl fmt::Debug for ConfigValueSources {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConfigValueSources").field("base", &self.0.base).finish_non_exhaustive()
    }
}

impl ConfigValueSources {
    /// Returns the file, environment variable or flag that set `key` (such as `http.port`) or a key nested under it.
    pub fn source_of(&self, key: &str) -> ValueSource {
        self.0.source(key)
    }
}

/// Override of one configuration value by an environment variable or command-line flag.
pub(super) struct ConfigOverride {
    /// Dotted key, such as `http.port`.
    pub(super) key: String,
    pub(super) value: Value,
    pub(super) source: ValueSource,
}

/// Configuration values merged so far from the file, environment and flags, with the source of each.
#[derive(Default)]
struct ConfigLayers {
    table: Table,
    /// Text of the file, for line numbers.
    text: String,
    /// Origin of the settings before environment variables and flags are applied: a configuration file, or the program
    /// that embeds the node.
    base: Option<ValueSource>,
    override_sources: Vec<(String, ValueSource)>,
}

impl ConfigLayers {
    fn load_file(&mut self, path: PathBuf, text: String) -> Result<(), ConfigError> {
        let line_of = |error: &toml::de::Error| {
            error.span().map(|span| 1 + text[..span.start].bytes().filter(|b| *b == b'\n').count())
        };
        let table: Table = toml::from_str(&text).map_err(|error| ConfigError::Syntax {
            from: ValueSource::File(path.clone(), line_of(&error)),
            reason: error.message().to_owned(),
        })?;
        // Parsed twice: an error from the text has the line, and one from the table has the key.
        if let Err(error) = toml::from_str::<Config>(&text) {
            let from = ValueSource::File(path, line_of(&error));
            return Err(config_error_from_toml(from, &table, &error));
        }
        self.table = table;
        self.text = text;
        self.base = Some(ValueSource::File(path, None));
        Ok(())
    }

    fn load_values(&mut self, values: &impl Serialize) -> Result<(), ConfigError> {
        let table = Table::try_from(values).map_err(|error| ConfigError::Syntax {
            from: ValueSource::Program,
            reason: error.to_string(),
        })?;
        if let Err(error) = table.clone().try_into::<Config>() {
            return Err(config_error_from_toml(ValueSource::Program, &table, &error));
        }
        self.table = table;
        self.base = Some(ValueSource::Program);
        Ok(())
    }

    fn apply_override(&mut self, config_override: ConfigOverride) -> Result<(), ConfigError> {
        let ConfigOverride { key, value, source } = config_override;
        let mut single_key_table = Table::new();
        set_dotted_key(&mut single_key_table, &key, value.clone());
        if let Err(error) = single_key_table.clone().try_into::<Config>() {
            return Err(config_error_from_toml(source, &single_key_table, &error));
        }
        set_dotted_key(&mut self.table, &key, value);
        self.override_sources.push((key, source));
        Ok(())
    }

    fn build_config(&self, home: Option<&Path>) -> Result<Config, ConfigError> {
        let mut config: Config = self
            .table
            .clone()
            .try_into()
            .map_err(|error| config_error_from_toml(self.source(""), &self.table, &error))?;
        validate::validate(&config).map_err(|invalid| {
            let from = self.source(&invalid.key);
            value_error(from, &invalid.key, &invalid.reason, &self.table)
        })?;
        config.node.data_dir = self.resolve_path("node.data_dir", &config.node.data_dir, home)?;
        if let Some(file) = &mut config.hunter.webhook_file {
            *file = self.resolve_path("hunter.webhook_file", file, home)?;
        }
        if let Some(file) = &mut config.cluster.postgres_url_file {
            *file = self.resolve_path("cluster.postgres_url_file", file, home)?;
        }
        if let Some(file) = &mut config.cluster.postgres_ca_file {
            *file = self.resolve_path("cluster.postgres_ca_file", file, home)?;
        }
        if let Some(program) = &mut config.agents.sandbox {
            *program = self.resolve_path("agents.sandbox", program, home)?;
        }
        if let Some(file) = &mut config.node.passphrase_file {
            *file = self.resolve_path("node.passphrase_file", file, home)?;
        }
        if let Some(certificate) = &mut config.http.tls_cert {
            *certificate = self.resolve_path("http.tls_cert", certificate, home)?;
        }
        if let Some(key) = &mut config.http.tls_key {
            *key = self.resolve_path("http.tls_key", key, home)?;
        }
        if let Some(model) = &mut config.inference.edge.model {
            *model = expand_home("inference.edge.model", model, home)?;
        }
        for model in &mut config.inference.edge.models {
            *model = expand_home("inference.edge.models", model, home)?;
        }
        let inference = &mut config.inference;
        for (section, servers) in [
            ("inference.ollama.servers", &mut inference.ollama.servers),
            ("inference.openai", &mut inference.openai),
            ("inference.anthropic", &mut inference.anthropic),
        ] {
            for server in servers {
                for file in [&mut server.api_key_file, &mut server.ca_file].into_iter().flatten() {
                    *file = self.resolve_path(section, file, home)?;
                }
            }
        }
        let redaction = &mut inference.redaction;
        for file in redaction.rule_files.iter_mut().chain(&mut redaction.literals_file) {
            *file = self.resolve_path("inference.redaction", file, home)?;
        }
        if let Some(catalogue) = &mut config.inference.models.catalogue {
            *catalogue = self.resolve_path("inference.models.catalogue", catalogue, home)?;
        }
        if let Some(constitution) = &mut config.gates.constitution {
            *constitution = self.resolve_path("gates.constitution", constitution, home)?;
        }
        if let Some(model) = &mut config.embedding.model {
            *model = self.resolve_path("embedding.model", model, home)?;
        }
        Ok(config)
    }

    /// Expands `~` in the path of a local file. Rejects a URL, because later errors would quote it as a path.
    fn resolve_path(
        &self,
        key: &'static str,
        path: &Path,
        home: Option<&Path>,
    ) -> Result<PathBuf, ConfigError> {
        if path.to_string_lossy().contains("://") {
            let reason = "expected the path of a local file, not a URL";
            return Err(value_error(self.source(key), key, reason, &self.table));
        }
        expand_home(key, path, home)
    }

    /// Returns the source that last set `key` or a key nested under it.
    fn source(&self, full_key: &str) -> ValueSource {
        // A list is set as a whole, so ignore the index. The name of a model may have dots.
        let maps = ["inference.aliases", "inference.prices"].into_iter();
        let key = maps.chain(full_key.split('[')).find(|it| full_key.starts_with(it));
        let key = key.unwrap_or(full_key);
        let is_within = |override_key: &str| {
            override_key
                .strip_prefix(key)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        if let Some((_, source)) =
            self.override_sources.iter().rev().find(|(override_key, _)| is_within(override_key))
        {
            return source.clone();
        }
        match &self.base {
            _ if get_dotted_key(&self.table, key).is_none() => ValueSource::Default,
            Some(ValueSource::File(path, _)) => {
                ValueSource::File(path.clone(), crate::edit::line_of_key(&self.text, full_key))
            }
            base => base.clone().unwrap_or(ValueSource::Default),
        }
    }
}

/// Converts a serde error to a `ConfigError` with the offending key.
fn config_error_from_toml(
    from: ValueSource,
    table: &Table,
    error: &toml::de::Error,
) -> ConfigError {
    // An error from deserializing the table names the key, but only in its message.
    let table_error = table.clone().try_into::<Config>().err().map(|error| error.to_string());
    let section = table_error.as_deref().and_then(|text| text.rsplit_once("in `"));
    let mut key = section.map_or("", |(_, rest)| rest.trim_end().trim_end_matches('`')).to_owned();
    let reason = error.message();
    if let Some(rest) = reason.strip_prefix("unknown field `") {
        let field = rest.split('`').next().unwrap_or_default();
        if !key.is_empty() {
            key.push('.');
        }
        key.push_str(field);
    }
    let reason = renamed_key_reason(&key).unwrap_or_else(|| reason.to_owned());
    value_error(from, &key, &reason, table)
}

/// Builds the error for a key of `table`. Every error that can quote a value must be built here, which masks secrets.
fn value_error(from: ValueSource, key: &str, reason: &str, table: &Table) -> ConfigError {
    let redact = |text| redact_quoted_values(text, table);
    ConfigError::Value { from, key: redact(key), reason: redact(reason) }
}

pub(super) fn not_utf8_error(from: ValueSource, key: String) -> ConfigError {
    ConfigError::Value { from, key, reason: "is not UTF-8".to_owned() }
}

fn overrides_from_flags(flags: &CliConfigOverrides) -> Result<Vec<ConfigOverride>, ConfigError> {
    let mut overrides = Vec::new();
    let mut push = |flag, key: &str, value: Option<Value>| {
        let make_override =
            |value| ConfigOverride { key: key.to_owned(), value, source: ValueSource::Flag(flag) };
        overrides.extend(value.map(make_override));
    };
    let path = |flag, key: &str, path: &Option<PathBuf>| match path.as_ref().map(|p| p.to_str()) {
        None => Ok(None),
        Some(Some(text)) => Ok(Some(Value::String(text.to_owned()))),
        Some(None) => Err(not_utf8_error(ValueSource::Flag(flag), key.to_owned())),
    };
    let port = |port: u16| Value::Integer(port.into());
    let format = |format| Value::try_from(format).ok();
    let data_dir = path("--data-dir", "node.data_dir", &flags.data_dir)?;
    let model = path("--model", "inference.edge.model", &flags.model)?;
    let tls_cert = path("--tls-cert", "http.tls_cert", &flags.tls_cert)?;
    let tls_key = path("--tls-key", "http.tls_key", &flags.tls_key)?;
    push("--tls-cert", "http.tls_cert", tls_cert);
    push("--tls-key", "http.tls_key", tls_key);
    push("--lan", "http.lan", flags.lan.then_some(Value::Boolean(true)));
    push("--insecure", "http.insecure", flags.insecure.then_some(Value::Boolean(true)));
    push("--host", "http.host", flags.host.map(|host| Value::String(host.to_string())));
    push("--port", "http.port", flags.port.map(port));
    push("--gossip-port", "gossip.port", flags.gossip_port.map(port));
    push("--data-dir", "node.data_dir", data_dir);
    push("--model", "inference.edge.model", model);
    push("--log-format", "log.format", flags.log_format.and_then(format));
    Ok(overrides)
}

/// Returns the path of `node.toml` in the data directory.
fn default_config_path(
    overrides: &[ConfigOverride],
    home: Option<&Path>,
) -> Result<PathBuf, ConfigError> {
    let key = "node.data_dir";
    let data_dir_override =
        overrides.iter().rev().find(|config_override| config_override.key == key);
    let data_dir =
        match data_dir_override.and_then(|config_override| config_override.value.as_str()) {
            Some(text) => PathBuf::from(text),
            None => Config::default().node.data_dir,
        };
    Ok(expand_home(key, &data_dir, home)?.join(FILE_NAME))
}

/// Expands a leading `~` to the home directory.
fn expand_home(
    key: &'static str,
    path: &Path,
    home: Option<&Path>,
) -> Result<PathBuf, ConfigError> {
    let Ok(rest) = path.strip_prefix("~") else { return Ok(path.to_owned()) };
    let home = home.ok_or(ConfigError::HomeNotSet { key })?;
    Ok(if rest.as_os_str().is_empty() { home.to_owned() } else { home.join(rest) })
}

pub(super) fn get_dotted_key<'a>(table: &'a Table, key: &str) -> Option<&'a Value> {
    let mut parts = key.split('.');
    let first = table.get(parts.next()?)?;
    parts.try_fold(first, |value, part| value.get(part))
}

/// Sets the dotted `key`, creating its sections. If a section's name already holds a plain value, that value is
/// replaced by a table.
fn set_dotted_key(table: &mut Table, key: &str, value: Value) {
    match key.split_once('.') {
        None => {
            table.insert(key.to_owned(), value);
        }
        Some((section, rest)) => {
            let entry = table.entry(section).or_insert_with(|| Value::Table(Table::new()));
            if !entry.is_table() {
                *entry = Value::Table(Table::new());
            }
            if let Some(section) = entry.as_table_mut() {
                set_dotted_key(section, rest, value);
            }
        }
    }
}
