//! Tests of the preferences actor: acknowledged observations survive every kind of crash.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bizra_domain::preference::{
    PAGE_MAX, PreferenceKind, PreferenceLimitError, PreferenceLimits, PreferenceObservationResult,
    PreferenceProfile, PreferenceProfileChange, PreferenceSetting, PreferenceSubjectId,
    PreferenceSubjectPagination, PreferencesToDelete, RenderedPreferences, ValidatedPreference,
};
use bizra_omega::actors::preferences::{self, PreferencesActor};
use bizra_omega::messages::addr::{Addr, CallError, Reply};
use bizra_omega::messages::preferences::{PreferencesError, PreferencesMsg};
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor, SupervisorSettings};
use bizra_store::Store;

use crate::support::{SECOND, inject_fault, permanent, root, settings, test_deadline};

struct Node {
    root: RootSupervisor,
    settings: SupervisorSettings,
    preferences: Addr<PreferencesMsg>,
    store: Arc<Store>,
    dir: tempfile::TempDir,
}

async fn node_in(dir: tempfile::TempDir, limits: PreferenceLimits, free_bytes_min: u64) -> Node {
    let mut settings = settings();
    // The actor is killed constantly and must restart immediately.
    settings.restart_policy.backoff.delay_max = settings.restart_policy.backoff.initial_delay;
    let store = Arc::new(Store::open(dir.path(), free_bytes_min).unwrap());
    let (now_ms, meter) = (|| 1_767_225_600_123, settings.metrics.preference_meter());
    let actor =
        PreferencesActor { store: Arc::clone(&store), database: None, limits, now_ms, meter };
    let make_actor = move || actor.clone();
    let (child, preferences) = ChildSpec::for_actor(
        preferences::NAME,
        permanent(),
        SECOND,
        256,
        &settings.metrics,
        make_actor,
    );
    let root = root(&settings, vec![child]).await;
    Node { root, settings, preferences, store, dir }
}

async fn node() -> Node {
    node_in(tempfile::tempdir().unwrap(), PreferenceLimits::default(), 0).await
}

fn subject(name: &str) -> PreferenceSubjectId {
    PreferenceSubjectId::parse(name).unwrap()
}

fn choice(kind: PreferenceKind, value: &str) -> ValidatedPreference {
    ValidatedPreference::parse(PreferenceSetting::parse(kind, None).unwrap(), value).unwrap()
}

impl Node {
    async fn call<T: Send>(&self, make_message: impl Fn(Reply<T>) -> PreferencesMsg + Send) -> T {
        self.preferences.call(test_deadline(), make_message).await.unwrap()
    }

    async fn try_observe(
        &self,
        name: &str,
        choice: &ValidatedPreference,
    ) -> Result<Result<PreferenceObservationResult, PreferencesError>, CallError> {
        let (subject, choice) = (subject(name), choice.clone());
        self.preferences.observe(test_deadline(), subject, choice).await
    }

    async fn observe(
        &self,
        name: &str,
        choice: &ValidatedPreference,
    ) -> Result<PreferenceObservationResult, PreferencesError> {
        self.try_observe(name, choice).await.unwrap()
    }

    async fn find(&self, name: &str) -> PreferenceProfile {
        self.call(|reply| PreferencesMsg::Find { subject: subject(name), reply }).await.unwrap()
    }

    async fn times_observed(&self, name: &str) -> u64 {
        self.find(name).await.entries().iter().map(|entry| entry.observations).sum()
    }

    async fn forget(&self, name: &str, selection: PreferencesToDelete) -> usize {
        let make_message = |reply| PreferencesMsg::Forget {
            subject: subject(name),
            selection: selection.clone(),
            reply,
        };
        self.call(make_message).await.unwrap()
    }

    async fn render(&self, name: &str) -> RenderedPreferences {
        self.call(|reply| PreferencesMsg::Render { subject: subject(name), reply }).await.unwrap()
    }

    fn metrics(&self) -> String {
        self.settings.metrics.encode().unwrap()
    }

    /// Stops the actors and returns the directory.
    async fn stop(self) -> tempfile::TempDir {
        self.root.shutdown(5 * SECOND).await;
        self.store.close();
        self.dir
    }
}

#[tokio::test]
async fn observations_are_learned_applied_and_forgotten() {
    let node = node().await;
    let (formal, brief) =
        (choice(PreferenceKind::Style, "formal"), choice(PreferenceKind::Verbosity, "brief"));
    assert_eq!(node.render("ann").await, RenderedPreferences::default());
    for number in 1..=6 {
        let observed = node.observe("ann", &formal).await.unwrap();
        let expected = match number {
            1 => PreferenceProfileChange::New,
            6 => PreferenceProfileChange::Activated,
            _ => PreferenceProfileChange::Confirmed,
        };
        assert_eq!((observed.effect, observed.entry.observations), (expected, number));
        assert_eq!(observed.entry.observed_at(), "2026-01-01T00:00:00.123Z");
    }
    node.observe("ann", &brief).await.unwrap();
    node.observe("bob", &brief).await.unwrap();
    let rendered = node.render("ann").await;
    assert!(rendered.text.unwrap().ends_with("\n- Write in a formal tone."));
    assert_eq!(node.render("bob").await.text, None, "subjects are isolated");

    let page = PreferenceSubjectPagination { limit: PAGE_MAX + 1, after: None };
    let make_message = |reply| PreferencesMsg::List { page: page.clone(), reply };
    let listed = node.call(make_message).await.unwrap();
    let listed: Vec<_> =
        listed.iter().map(|(name, profile)| (name.as_str(), profile.len())).collect();
    assert_eq!(listed, [("ann", 2), ("bob", 1)]);

    assert_eq!(node.forget("ann", PreferencesToDelete::Kind(PreferenceKind::Style)).await, 1);
    assert_eq!(node.render("ann").await.text, None);
    assert_eq!(node.forget("ann", PreferencesToDelete::All).await, 1);
    assert!(node.find("ann").await.is_empty());
    let metrics = node.metrics();
    for line in [
        "bizra_preference_subjects 1",
        "bizra_preference_observations_total{effect=\"new\"} 3",
        "bizra_preference_observations_total{effect=\"confirmed\"} 4",
        "bizra_preference_observations_total{effect=\"activated\"} 1",
        "bizra_preference_forgotten_total 2",
        "bizra_preference_rendered_total 1",
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
}

#[tokio::test]
async fn acknowledged_observations_survive_every_fault_and_a_restart() {
    let node = node().await;
    let formal = choice(PreferenceKind::Style, "formal");
    for (number, fault) in (1..).zip([
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
        InjectableFault::Panic,
        InjectableFault::Kill,
    ]) {
        node.observe("ann", &formal).await.unwrap();
        inject_fault(&node.root, preferences::NAME, fault).await;
        assert_eq!(node.times_observed("ann").await, number, "{fault:?}");
    }
    let rendered = node.render("ann").await;
    assert_eq!(rendered.included.len(), 1);
    let node = node_in(node.stop().await, PreferenceLimits::default(), 0).await;
    assert!(node.metrics().contains("bizra_preference_subjects 1"), "{}", node.metrics());
    assert_eq!(node.render("ann").await, rendered);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_observation_is_lost_or_counted_twice_while_the_actor_is_killed_all_the_time() {
    let node = Arc::new(node().await);
    let (stop, total_acked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let observers: Vec<_> = (0..4)
        .map(|number| {
            let (node, stop, total_acked) =
                (Arc::clone(&node), Arc::clone(&stop), Arc::clone(&total_acked));
            let name = ["ann", "bob"][number % 2];
            tokio::spawn(async move {
                let formal = choice(PreferenceKind::Style, "formal");
                let (mut acknowledged, mut unknown) = (0, 0);
                while !stop.load(Ordering::SeqCst) {
                    match node.try_observe(name, &formal).await {
                        Ok(observed) => {
                            observed.unwrap();
                            acknowledged += 1;
                            total_acked.fetch_add(1, Ordering::SeqCst);
                        }
                        // The actor died during this observation, which may or may not have been recorded.
                        Err(CallError::Down { .. }) => unknown += 1,
                        Err(error) => panic!("{error}"),
                    }
                }
                (name, acknowledged, unknown)
            })
        })
        .collect();
    let mut faults = 0;
    // Continue until enough has happened, however slow the disk is.
    while faults < 30 || total_acked.load(Ordering::SeqCst) < 60 {
        let (name, fault) = (
            preferences::NAME.to_owned(),
            [InjectableFault::Kill, InjectableFault::Panic, InjectableFault::Error][faults % 3],
        );
        // Fails while the actor is restarting.
        if node.root.addr().inject_fault(test_deadline(), name, fault).await.unwrap().is_ok() {
            faults += 1;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    stop.store(true, Ordering::SeqCst);
    let mut expected = std::collections::BTreeMap::<_, (u64, u64)>::new();
    for observer in observers {
        let (name, acknowledged, unknown) = observer.await.unwrap();
        let entry = expected.entry(name).or_default();
        *entry = (entry.0 + acknowledged, entry.1 + unknown);
    }
    for (name, (acknowledged, unknown)) in expected {
        let stored = node.times_observed(name).await;
        let range = acknowledged..=acknowledged + unknown;
        assert!(acknowledged > 0 && range.contains(&stored), "{name}: {stored} of {range:?}");
    }
}

#[tokio::test]
async fn an_observation_over_a_limit_is_rejected() {
    let limits = PreferenceLimits { subjects_max: 1, custom_preferences_max: 1 };
    let node = node_in(tempfile::tempdir().unwrap(), limits, 0).await;
    let note = |name: &str| {
        ValidatedPreference::parse(
            PreferenceSetting::parse(PreferenceKind::Custom, Some(name)).unwrap(),
            "vim",
        )
        .unwrap()
    };
    node.observe("ann", &note("editor")).await.unwrap();
    let error = node.observe("ann", &note("shell")).await.unwrap_err();
    assert_eq!(error, PreferencesError::Full(PreferenceLimitError::CustomPreferences { max: 1 }));
    let error = node.observe("bob", &note("editor")).await.unwrap_err();
    assert_eq!(error, PreferencesError::Full(PreferenceLimitError::Subjects { max: 1 }));
    assert!(node.metrics().contains("bizra_preference_observations_total{effect=\"full\"} 2"));

    let full = node_in(tempfile::tempdir().unwrap(), PreferenceLimits::default(), u64::MAX).await;
    let error = full.observe("ann", &note("editor")).await.unwrap_err();
    assert!(matches!(error, PreferencesError::DiskFull(_)), "{error:?}");
}
