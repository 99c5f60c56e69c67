//! Adds, tests and removes the cloud providers in `node.toml`, for a running node and for the command line without one.

use std::sync::LazyLock;
use std::time::Duration;

use bizra_api::config::{Provider, ProviderList, ProviderPreset, ProviderSettings, ProviderTest};
use bizra_config::edit::{self, Value};
use bizra_config::{Config, ConfigError, ConfigSource};
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::task::Task;
use bizra_os::private_file;

use crate::model_server::configured::ConfiguredServer;
use crate::model_server::{ModelServer, ServerKind};

/// Timeout for a provider's model list, which may have half a megabyte and come through a proxy.
const PROBE_TIMEOUT_MS: i64 = 5000;

/// Timeout for a test prompt to be accepted.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(15);

/// Failure to change or test a provider. The file is then as it was.
#[derive(Debug, thiserror::Error)]
pub enum ProviderSetupError {
    /// The configuration is invalid, or would be after the change.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The settings are incomplete or cannot be applied.
    #[error("{0}")]
    Invalid(String),
    /// There is no provider of this name.
    #[error("provider not found: {0}; bizra providers lists them")]
    Unknown(String),
    /// The provider is unreachable, or refuses the key.
    #[error("{0}")]
    TestFailed(String),
}

/// Returns the settings of well-known providers.
pub fn presets() -> &'static [ProviderPreset] {
    static PRESETS: LazyLock<Vec<ProviderPreset>> = LazyLock::new(|| {
        serde_json::from_str(include_str!("providers/presets.json")).unwrap_or_default()
    });
    &PRESETS
}

fn servers(config: &Config) -> impl Iterator<Item = ConfiguredServer> {
    let all = ConfiguredServer::all_from_config(&config.inference);
    all.into_iter().filter(|it| it.kind != ServerKind::Ollama)
}

fn find(config: &Config, name: &str) -> Result<ConfiguredServer, ProviderSetupError> {
    servers(config)
        .find(|it| it.config.name == name)
        .ok_or_else(|| ProviderSetupError::Unknown(name.into()))
}

/// Lists the providers of `config`, without their keys.
pub fn list(config: &Config) -> ProviderList {
    let describe = |server: ConfiguredServer| {
        let config = server.config;
        let key = match () {
            () if config.forward_key => "caller",
            () if config.api_key.is_some() => "stored",
            () if config.api_key_file.is_some() => "file",
            () => "none",
        };
        Provider {
            api: server.kind.as_str().to_owned(),
            host: config.host().to_owned(),
            external: config.is_external(),
            key: key.to_owned(),
            name: config.name,
            models: config.models,
            usd_per_day: config.usd_per_day,
            usd_per_month: config.usd_per_month,
        }
    };
    ProviderList { providers: servers(config).map(describe).collect(), presets: presets().to_vec() }
}

/// Adds the provider `name` to the file, or changes it, if it passes [`test()`].
///
/// # Errors
/// [`ProviderSetupError`].
pub async fn put(
    source: &ConfigSource,
    name: &str,
    settings: ProviderSettings,
) -> Result<ProviderTest, ProviderSetupError> {
    let (_, server) = edit_text(source, name, &settings)?;
    let outcome = match settings.skip_test {
        true => ProviderTest::default(),
        false => test_server(&server).await?,
    };
    // Edited anew, since somebody may have saved the file during the test.
    write(source, &edit_text(source, name, &settings)?.0)?;
    Ok(outcome)
}

/// Returns the file's text with `settings` applied, and the server that it then configures.
fn edit_text(
    source: &ConfigSource,
    name: &str,
    settings: &ProviderSettings,
) -> Result<(String, ConfiguredServer), ProviderSetupError> {
    let invalid = |reason: &str| ProviderSetupError::Invalid(reason.to_owned());
    let text = source.read()?;
    let config = source.load_text(text.clone())?.0;
    let mut entries = servers(&config).filter(|it| it.config.name == name);
    let existing = entries.next();
    if entries.next().is_some() {
        return Err(invalid(
            "this name has an entry for each API; edit node.toml, and run bizra reload",
        ));
    }
    let preset = presets().iter().find(|it| it.name == settings.preset.as_deref().unwrap_or(name));
    let names = || presets().iter().map(|it| &*it.name).collect::<Vec<_>>().join(", ");
    if preset.is_none() && settings.preset.is_some() {
        return Err(invalid(&format!("unknown preset; the presets are {}", names())));
    }
    let mut fields: Vec<(&str, Option<Value>)> = Vec::new();
    let mut models = settings.models.clone();
    let api = if let Some(server) = &existing {
        let is_same_url =
            |url: &str| url.trim_end_matches('/') == server.config.url.trim_end_matches('/');
        if !settings.url.as_deref().is_none_or(is_same_url)
            || settings.api.as_ref().is_some_and(|it| it != server.kind.as_str())
        {
            return Err(invalid("a provider of this name has another URL or API; remove it first"));
        }
        server.kind.as_str()
    } else {
        let url = settings.url.as_ref().or(preset.map(|it| &it.url)).ok_or_else(|| {
            invalid(&format!("give the provider's URL, or use one of the presets: {}", names()))
        })?;
        if url.contains("RESOURCE") {
            return Err(invalid(&format!("give the URL of your resource, in the form {url}")));
        }
        fields.push(("url", Some(url.into())));
        // Also at a private address, where it is likely a gateway to the cloud.
        fields.push(("external", Some(true.into())));
        fields.push(("probe_timeout_ms", Some(PROBE_TIMEOUT_MS.into())));
        models = models.or(preset.map(|it| it.models.clone()).filter(|it| !it.is_empty()));
        settings.api.as_deref().or(preset.map(|it| &*it.api)).unwrap_or("openai")
    };
    if !["openai", "anthropic"].contains(&api) {
        return Err(invalid("the API must be openai or anthropic"));
    }
    if settings.api_key.is_some() || settings.forward_key {
        fields.extend([
            ("api_key", settings.api_key.as_deref().map(|it| it.trim().into())),
            ("api_key_file", None),
            ("forward_key", settings.forward_key.then(|| true.into())),
        ]);
    }
    fields.extend(models.map(|it| ("models", Some(it.iter().collect()))));
    for (key, usd) in
        [("usd_per_day", settings.usd_per_day), ("usd_per_month", settings.usd_per_month)]
    {
        fields.extend(usd.map(|it| (key, Some(f64::from(it).into()))));
    }
    let text = edit::put_server(&text, api, name, &fields)
        .ok_or_else(|| invalid("cannot edit the file"))?;
    let (config, sources) = source.load_text(text.clone()).map_err(|error| match error {
        // The line is in a text that is not saved.
        ConfigError::Value { key, reason, .. } => {
            invalid(&format!("{}: {reason}", key.rsplit('.').next().unwrap_or_default()))
        }
        error => error.into(),
    })?;
    if let from @ bizra_config::ValueSource::Variable(_) =
        sources.source_of(&format!("inference.{api}"))
    {
        return Err(invalid(&format!(
            "the {from} replaces the providers of the file; change it there"
        )));
    }
    Ok((text, find(&config, name)?))
}

/// Removes the provider `name` and its key from the file.
///
/// # Errors
/// [`ProviderSetupError`].
pub fn remove(source: &ConfigSource, name: &str) -> Result<(), ProviderSetupError> {
    let mut text = source.read()?;
    let config = source.load_text(text.clone())?.0;
    find(&config, name)?;
    // One name may have an entry for each API.
    for server in servers(&config).filter(|it| it.config.name == name) {
        text = edit::remove_server(&text, server.kind.as_str(), name).ok_or_else(|| {
            ProviderSetupError::Invalid(format!(
                "{name} is set by an environment variable; remove it there"
            ))
        })?;
    }
    source.load_text(text.clone())?;
    write(source, &text)
}

/// Replaces the file atomically, with one that only its owner can read.
fn write(source: &ConfigSource, text: &str) -> Result<(), ProviderSetupError> {
    let path = source.path()?;
    // A symbolic link stays one.
    let path = path.canonicalize().unwrap_or(path);
    let (dir, name) = (path.parent(), path.file_name().and_then(|it| it.to_str()));
    let written =
        private_file::write(dir.unwrap_or(&path), name.unwrap_or_default(), text.as_bytes());
    written.map_err(|error| {
        ProviderSetupError::Invalid(format!(
            "cannot save the configuration: {error}; edit the file, and run bizra reload"
        ))
    })
}

/// Checks that the provider `name` is reachable and accepts its key. That is free if its model list needs a key. Otherwise a
/// prompt for a few tokens goes to the first model in its `models`.
///
/// # Errors
/// [`ProviderSetupError`].
pub async fn test(config: &Config, name: &str) -> Result<ProviderTest, ProviderSetupError> {
    test_server(&find(config, name)?).await
}

async fn test_server(server: &ConfiguredServer) -> Result<ProviderTest, ProviderSetupError> {
    let config = &server.config;
    let client = server.client().map_err(|error| ProviderSetupError::Invalid(error.to_string()))?;
    let failed = |error: ServerError| {
        let host = config.host();
        ProviderSetupError::TestFailed(match error {
            ServerError::Rejected { status: 401 | 403, reason } => {
                format!("{host} refused the API key: {reason}")
            }
            ServerError::Unreachable(_) | ServerError::ResponseTimeout(_) => {
                format!(
                    "{host} {error}; behind a proxy, check HTTPS_PROXY in the node's environment"
                )
            }
            error => format!("{host} {error}"),
        })
    };
    let catalog = server.catalog();
    let (listed, mut key_accepted) = match client.models(&[]).await {
        Ok(listed) => (listed, !config.forward_key),
        Err(error) if catalog.means_no_list(&error) => (Vec::new(), false),
        Err(error) => return Err(failed(error)),
    };
    let preset = presets().iter().find(|it| it.url == config.url.trim_end_matches('/'));
    if let (Some(path), ModelServer::OpenAi(client), true) =
        (preset.and_then(|it| it.key_check_path.as_ref()), &client, key_accepted)
    {
        client
            .request_json(&format!("{}{path}", client.url().path()), None)
            .await
            .map_err(failed)?;
    } else if key_accepted
        && !listed.is_empty()
        && (config.api_key.is_some() || config.api_key_file.is_some())
    {
        // A list that anybody can read proves nothing.
        let mut keyless = server.clone();
        (keyless.config.api_key, keyless.config.api_key_file) = (None, None);
        if let Ok(client) = keyless.client() {
            key_accepted = client.models(&[]).await.is_err();
        }
    }
    let mut models = catalog.offered_models(listed);
    models.retain(|it| it.supports(InferenceRequestKind::Chat));
    if !key_accepted && !config.forward_key {
        let model = models.first().ok_or_else(|| {
            ProviderSetupError::TestFailed(format!(
                "{} has no model list at this URL; check the URL, or name one of its models to test the key with",
                config.host()
            ))
        })?;
        // The smallest limit that every API accepts.
        let raw = RawInferenceRequest {
            task: Task::from_prompt("Hi"),
            max_tokens: Some(16),
            ..Default::default()
        };
        let mut request = raw
            .validate(&RequestLimits::default())
            .map_err(|it| ProviderSetupError::Invalid(it.to_string()))?;
        request.is_outbound = true;
        let accepted =
            tokio::time::timeout(PROMPT_TIMEOUT, client.generate(&model.name, &request)).await;
        accepted.unwrap_or(Err(ServerError::ResponseTimeout(PROMPT_TIMEOUT))).map_err(failed)?;
        key_accepted = true;
    }
    Ok(ProviderTest { key_accepted, models: models.into_iter().map(|it| it.name).collect() })
}
