//! Actor that learns users' answer preferences and renders them as instructions for models. The rules are in
//! `bizra_domain::preference`. All state is in the store, which applies observations serially, so a restart loses
//! nothing.

use std::sync::Arc;

use bizra_cluster::items::ItemKind;
use bizra_cluster::{Database, DatabaseError};
use bizra_domain::preference::render::render_preferences_prompt;
use bizra_domain::preference::{
    PAGE_MAX, PreferenceLimitError, PreferenceLimits, PreferenceObservationResult,
    PreferenceProfile, PreferenceProfileChange, PreferenceSubjectId, PreferencesToDelete,
    RenderedPreferences, ValidatedPreference,
};
use bizra_os::clock;
use bizra_store::{Store, StoreError};

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::messages::preferences::{PreferencesError, PreferencesMsg};
use crate::metrics::{Metrics, PreferenceMeter};

/// Actor name in the supervision tree.
pub const NAME: &str = "preferences";

/// Actor that stores user preferences and renders them as text for system prompts.
#[derive(Clone, Debug)]
pub struct PreferencesActor {
    /// Database that holds the preferences; kept across actor restarts.
    pub store: Arc<Store>,
    /// The replicas' database, which then holds them instead.
    pub database: Option<Database>,
    /// Limits on the number of users with stored preferences, and on each user's free-text notes.
    pub limits: PreferenceLimits,
    /// The wall clock, in milliseconds since the Unix epoch: [`bizra_os::clock::now_ms`] outside tests.
    pub now_ms: fn() -> i64,
    /// Metrics of observed and rendered preferences.
    pub meter: PreferenceMeter,
}

impl PreferencesActor {
    /// Creates the actor from the `preferences` configuration section.
    pub fn from_config(
        config: &bizra_config::PreferencesConfig,
        store: &Arc<Store>,
        database: Option<Database>,
        metrics: &Metrics,
    ) -> Self {
        let limits = PreferenceLimits {
            subjects_max: config.subjects_max,
            custom_preferences_max: config.custom_max,
        };
        let (store, meter) = (Arc::clone(store), metrics.preference_meter());
        Self { store, database, limits, now_ms: clock::now_ms, meter }
    }
}

impl Actor for PreferencesActor {
    type Msg = PreferencesMsg;
    type State = ();
    /// Maximum number of queued messages: about as many as the database can commit in 50 ms.
    const MAILBOX_CAPACITY: usize = 256;

    async fn start(&self) -> Result<(), ActorError> {
        let subjects = self.store.run_blocking(Store::preference_subject_count).await?;
        self.meter.set_user_count(subjects);
        Ok(())
    }

    async fn handle(
        &self,
        message: PreferencesMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let actor = self.clone();
        match message {
            PreferencesMsg::Observe { subject, choice, reply } => {
                context.spawn_uncancellable(async move {
                    // Continues if the caller disconnects, so that a started observation is always recorded.
                    reply.send(actor.record_observed_preference(subject, choice).await);
                })
            }
            PreferencesMsg::Set { subject, choice, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(actor.set_active_preference(subject, choice).await);
                })
            }
            PreferencesMsg::Forget { subject, selection, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(actor.delete_preferences(subject, selection).await);
                })
            }
            PreferencesMsg::Find { subject, reply } => {
                context.spawn_reply(reply, async move { actor.load_profile(subject).await })
            }
            PreferencesMsg::List { mut page, reply } => context.spawn_reply(reply, async move {
                page.limit = page.limit.min(PAGE_MAX);
                if let Some(database) = &actor.database {
                    return Ok(database.list_preferences(&page).await?);
                }
                let subjects =
                    actor.store.run_blocking(move |store| store.preference_subjects(&page));
                subjects.await.map_err(map_store_error)
            }),
            PreferencesMsg::Render { subject, reply } => context
                .spawn_reply(reply, async move { actor.render_for_system_prompt(subject).await }),
        }
        Ok(())
    }
}

impl PreferencesActor {
    /// Sets `choice` if it `is_explicit`, and otherwise records that it was observed.
    async fn write_choice(
        &self,
        subject: PreferenceSubjectId,
        choice: ValidatedPreference,
        is_explicit: bool,
    ) -> Result<Result<PreferenceObservationResult, PreferenceLimitError>, PreferencesError> {
        let (at_ms, limits) = ((self.now_ms)(), self.limits);
        let Some(database) = &self.database else {
            let result = match is_explicit {
                true => self.store.set_preference(subject, choice, at_ms, limits).await,
                false => self.store.observe_preference(subject, choice, at_ms, limits).await,
            };
            return result.map_err(map_store_error);
        };
        if database.read_preferences(&subject).await?.is_empty()
            && database.count_items(ItemKind::Preferences).await? >= limits.subjects_max
        {
            return Ok(Err(PreferenceLimitError::Subjects { max: limits.subjects_max }));
        }
        let update = if is_explicit {
            PreferenceProfile::set_active_choice
        } else {
            PreferenceProfile::observe_choice
        };
        let update =
            |profile: &mut _| update(profile, &choice, at_ms, limits.custom_preferences_max);
        Ok(database.update_preferences(&subject, None, update).await?)
    }

    async fn record_observed_preference(
        &self,
        subject: PreferenceSubjectId,
        preference: ValidatedPreference,
    ) -> Result<PreferenceObservationResult, PreferencesError> {
        let observation = match self.write_choice(subject, preference, false).await? {
            Ok(observation) => observation,
            Err(limit_error) => {
                self.meter.record_observation("full");
                return Err(limit_error.into());
            }
        };
        self.meter.record_observation(observation.effect.as_str());
        // A new value may be the user's first, which changes the user count.
        if observation.effect == PreferenceProfileChange::New {
            self.update_user_count_gauge().await;
        }
        Ok(observation)
    }

    async fn set_active_preference(
        &self,
        subject: PreferenceSubjectId,
        preference: ValidatedPreference,
    ) -> Result<(), PreferencesError> {
        self.write_choice(subject, preference, true).await??;
        self.update_user_count_gauge().await;
        Ok(())
    }

    async fn delete_preferences(
        &self,
        subject: PreferenceSubjectId,
        selection: PreferencesToDelete,
    ) -> Result<usize, PreferencesError> {
        let count = match &self.database {
            Some(database) => {
                let remove =
                    |it: &mut PreferenceProfile| Ok::<_, PreferencesError>(it.remove(&selection));
                database.update_preferences(&subject, None, remove).await??
            }
            None => {
                self.store.forget_preferences(subject, selection).await.map_err(map_store_error)?
            }
        };
        self.meter.record_deleted_values(count);
        self.update_user_count_gauge().await;
        Ok(count)
    }

    async fn load_profile(
        &self,
        subject: PreferenceSubjectId,
    ) -> Result<PreferenceProfile, PreferencesError> {
        if let Some(database) = &self.database {
            return Ok(database.read_preferences(&subject).await?);
        }
        self.store
            .run_blocking(move |store| store.read_preference_profile(&subject))
            .await
            .map_err(map_store_error)
    }

    async fn render_for_system_prompt(
        &self,
        subject: PreferenceSubjectId,
    ) -> Result<RenderedPreferences, PreferencesError> {
        let rendered = render_preferences_prompt(&self.load_profile(subject).await?);
        self.meter.record_preferences_in_prompt(rendered.included.len(), rendered.omitted);
        Ok(rendered)
    }

    /// Refreshes the gauge of users with stored preferences, after one may have been added or removed.
    async fn update_user_count_gauge(&self) {
        let subjects = match &self.database {
            Some(database) => database.count_items(ItemKind::Preferences).await.ok(),
            None => self.store.run_blocking(Store::preference_subject_count).await.ok(),
        };
        subjects.into_iter().for_each(|it| self.meter.set_user_count(it));
    }
}

impl From<DatabaseError> for PreferencesError {
    fn from(error: DatabaseError) -> Self {
        Self::Unavailable(format!("PostgreSQL: {error}"))
    }
}

fn map_store_error(error: StoreError) -> PreferencesError {
    match error {
        StoreError::DiskFull { .. } => PreferencesError::DiskFull(error.to_string()),
        error => PreferencesError::Unavailable(error.to_string()),
    }
}
