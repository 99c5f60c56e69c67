//! Actor that reloads `node.toml` and edits the providers in it. `crate::node` applies a configuration to the other
//! actors.

use std::fmt::Debug;
use std::sync::Arc;

use bizra_backends::providers::{self, ProviderSetupError};
use bizra_config::{Config, ConfigSource, ConfigValueSources};
use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tracing::{info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext, run_blocking};
use crate::messages::config::{ConfigChangeError, ConfigMsg, ConfigReload};
use crate::reloadable::Reloadable;

/// Actor name in the supervision tree.
pub const NAME: &str = "config";

/// The parts of a node that can change while it runs.
pub trait Reconfigure: Debug + Send {
    /// Applies all of `config` or nothing. Returns the names of the backends that were started or replaced, or else
    /// an error that names the setting's place in `sources`.
    fn apply<'a>(
        &'a mut self,
        config: &'a Config,
        sources: &'a ConfigValueSources,
    ) -> BoxFuture<'a, Result<Vec<String>, String>>;
}

/// The origin of a node's configuration, for reloads.
#[derive(Clone, Debug)]
pub struct ConfigFile {
    /// File, environment and flags.
    pub source: ConfigSource,
    /// Their values when the node started, before the program changed anything.
    pub loaded: Config,
}

/// Actor that changes the configuration of the running node.
#[derive(Clone, Debug)]
pub struct ConfigActor {
    /// `None` if the program that embeds the node supplied the configuration.
    pub file: Option<Arc<ConfigFile>>,
    /// The configuration in effect.
    pub running: Reloadable<Config>,
    /// Locked during a change, also across restarts of the actor.
    pub node: Arc<Mutex<dyn Reconfigure>>,
}

impl From<ProviderSetupError> for ConfigChangeError {
    fn from(error: ProviderSetupError) -> Self {
        let text = error.to_string();
        match error {
            ProviderSetupError::Config(_) => Self::InvalidFile(text),
            ProviderSetupError::Invalid(_) => Self::InvalidProvider(text),
            ProviderSetupError::Unknown(_) => Self::UnknownProvider(text),
            ProviderSetupError::TestFailed(_) => Self::TestFailed(text),
        }
    }
}

impl ConfigActor {
    fn file(&self) -> Result<Arc<ConfigFile>, ConfigChangeError> {
        self.file.clone().ok_or(ConfigChangeError::NoFile)
    }

    /// Reloads after an edit of the file, which can still fail over a key or rule file that it names.
    async fn reload_saved(
        &self,
        node: &mut dyn Reconfigure,
    ) -> Result<ConfigReload, ConfigChangeError> {
        self.reload(node).await.map_err(|error| {
            ConfigChangeError::InvalidFile(format!(
                "the change is saved, but takes effect only once bizra reload succeeds: {error}"
            ))
        })
    }

    async fn reload(&self, node: &mut dyn Reconfigure) -> Result<ConfigReload, ConfigChangeError> {
        let file = self.file()?;
        let source = file.source.clone();
        let invalid = |error: String| {
            warn!(actor = NAME, error, "invalid configuration; keeping the current one");
            ConfigChangeError::InvalidFile(error)
        };
        let (new, sources) =
            run_blocking(move || source.load()).await.map_err(|it| invalid(it.to_string()))?;
        let running = self.running.get();
        let next = running.with_reloadable_settings_of(&new);
        let applied = running.changed_keys(&next);
        // An editor may be replacing the file. Its absence must not remove every backend and budget.
        if let Some(path) = file.source.path().ok().filter(|it| !applied.is_empty() && !it.exists())
        {
            return Err(invalid(format!(
                "{} is missing; to return to the defaults, create it empty",
                path.display()
            )));
        }
        let started = node.apply(&next, &sources).await.map_err(invalid)?;
        let needs_restart = file.loaded.with_reloadable_settings_of(&new).changed_keys(&new);
        self.running.set(next);
        info!(
            actor = NAME,
            applied = applied.join(", "),
            started = started.join(", "),
            "configuration reloaded"
        );
        if !needs_restart.is_empty() {
            warn!(actor = NAME, keys = needs_restart.join(", "), "these changes need a restart");
        }
        Ok(ConfigReload { applied, started_backends: started, needs_restart })
    }
}

impl Actor for ConfigActor {
    type Msg = ConfigMsg;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: ConfigMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let actor = self.clone();
        // A change runs to its end, or the node would be left with half of it.
        match message {
            ConfigMsg::Reload { reply } => context.spawn_uncancellable(async move {
                reply.send(actor.reload(&mut *actor.node.lock().await).await);
            }),
            ConfigMsg::PutProvider { name, settings, reply } => {
                context.spawn_uncancellable(async move {
                    let change = async {
                        let mut node = actor.node.lock().await;
                        // Otherwise the new file would have only this provider.
                        if actor.file()?.source.path().is_ok_and(|it| !it.exists()) {
                            actor.reload(&mut *node).await?;
                        }
                        let outcome =
                            providers::put(&actor.file()?.source, &name, *settings).await?;
                        actor.reload_saved(&mut *node).await.map(|_| outcome)
                    };
                    reply.send(change.await);
                })
            }
            ConfigMsg::RemoveProvider { name, reply } => context.spawn_uncancellable(async move {
                let change = async {
                    let (mut node, file) = (actor.node.lock().await, actor.file()?);
                    run_blocking(move || providers::remove(&file.source, &name)).await?;
                    actor.reload_saved(&mut *node).await
                };
                reply.send(change.await);
            }),
            ConfigMsg::TestProvider { name, reply } => context.spawn_reply(reply, async move {
                Ok(providers::test(&actor.running.get(), &name).await?)
            }),
            ConfigMsg::Providers { reply } => reply.send(providers::list(&self.running.get())),
        }
        Ok(())
    }
}
