//! Preference tests: each observation is applied exactly once, despite disk faults.

use bizra_domain::preference::{
    PreferenceKind, PreferenceLimitError, PreferenceLimits, PreferenceProfile,
    PreferenceProfileChange, PreferenceSetting, PreferenceSubjectId, PreferenceSubjectPagination,
    PreferencesToDelete, ValidatedPreference,
};

use super::super::*;
use super::disk::SimulatedDisk;

fn subject(name: &str) -> PreferenceSubjectId {
    PreferenceSubjectId::parse(name).unwrap()
}

fn style(value: &str) -> ValidatedPreference {
    ValidatedPreference::parse(
        PreferenceSetting::parse(PreferenceKind::Style, None).unwrap(),
        value,
    )
    .unwrap()
}

fn note(name: &str) -> ValidatedPreference {
    ValidatedPreference::parse(
        PreferenceSetting::parse(PreferenceKind::Custom, Some(name)).unwrap(),
        "x",
    )
    .unwrap()
}

async fn observe(
    store: &Store,
    name: &str,
    choice: &ValidatedPreference,
) -> Result<PreferenceProfileChange, PreferenceLimitError> {
    let result = store
        .observe_preference(subject(name), choice.clone(), 1, PreferenceLimits::default())
        .await;
    result.unwrap().map(|observed| observed.effect)
}

fn times_observed(store: &Store, name: &str) -> u64 {
    let entries = store.read_preference_profile(&subject(name)).unwrap().entries();
    entries.iter().map(|entry| entry.observations).sum()
}

#[tokio::test]
async fn subjects_are_isolated_and_can_be_deleted() {
    let store = SimulatedDisk::default().open();
    assert_eq!(store.read_preference_profile(&subject("ann")), Ok(PreferenceProfile::default()));
    assert_eq!(store.preference_subject_count(), Ok(0));
    assert_eq!(store.forget_preferences(subject("ann"), PreferencesToDelete::All).await, Ok(0));
    for _ in 0..5 {
        observe(&store, "ann", &style("formal")).await.unwrap();
    }
    assert_eq!(
        observe(&store, "ann", &style("formal")).await,
        Ok(PreferenceProfileChange::Activated)
    );
    assert_eq!(observe(&store, "bob", &style("formal")).await, Ok(PreferenceProfileChange::New));
    observe(&store, "ann", &note("editor")).await.unwrap();
    assert_eq!(store.read_preference_profile(&subject("ann")).unwrap().active_entries().len(), 1);
    assert_eq!(store.preference_subject_count(), Ok(2));
    let custom = PreferencesToDelete::Kind(PreferenceKind::Custom);
    assert_eq!(store.forget_preferences(subject("ann"), custom.clone()).await, Ok(1));
    assert_eq!(store.forget_preferences(subject("ann"), custom).await, Ok(0));
    assert_eq!(store.forget_preferences(subject("ann"), PreferencesToDelete::All).await, Ok(1));
    assert_eq!(store.preference_subject_count(), Ok(1), "the deleted subject is not counted");
    assert_eq!(times_observed(&store, "bob"), 1);
}

#[tokio::test]
async fn subjects_are_paginated_by_name() {
    let store = SimulatedDisk::default().open();
    for name in ["b", "a", "d", "c", "aa"] {
        observe(&store, name, &style("formal")).await.unwrap();
    }
    let (mut names, mut after) = (Vec::new(), None);
    loop {
        let page =
            store.preference_subjects(&PreferenceSubjectPagination { limit: 2, after }).unwrap();
        names.extend(page.iter().map(|(subject, _)| subject.to_string()));
        after = page.into_iter().next_back().map(|(subject, _)| subject);
        if after.is_none() {
            break;
        }
    }
    assert_eq!(names, ["a", "aa", "b", "c", "d"]);
}

#[tokio::test]
async fn observation_over_a_limit_is_rejected_without_changes() {
    let store = SimulatedDisk::default().open();
    let limits = PreferenceLimits { subjects_max: 1, custom_preferences_max: 1 };
    let try_observe = async |name: &str, choice: ValidatedPreference| {
        store.observe_preference(subject(name), choice, 1, limits).await.unwrap()
    };
    try_observe("ann", note("editor")).await.unwrap();
    assert_eq!(
        try_observe("ann", note("shell")).await,
        Err(PreferenceLimitError::CustomPreferences { max: 1 })
    );
    assert_eq!(
        try_observe("bob", note("editor")).await,
        Err(PreferenceLimitError::Subjects { max: 1 })
    );
    assert_eq!(store.read_preference_profile(&subject("ann")).unwrap().len(), 1);
    assert_eq!(store.preference_subject_count(), Ok(1));
}

#[tokio::test]
async fn concurrent_observations_are_all_counted() {
    let store = Arc::new(SimulatedDisk::default().open());
    let tasks: Vec<_> = (0..200)
        .map(|_| {
            let store = Arc::clone(&store);
            tokio::spawn(async move { observe(&store, "ann", &style("formal")).await })
        })
        .collect();
    for task in tasks {
        task.await.unwrap().unwrap();
    }
    assert_eq!(times_observed(&store, "ann"), 200);
}

#[tokio::test]
async fn observation_is_atomic_across_power_failure() {
    let disk = SimulatedDisk::default();
    let store = disk.open();
    let mut crash_count = 0;
    for number in 1..=10 {
        disk.record_crash_images(true);
        observe(&store, "ann", &style("formal")).await.unwrap();
        disk.record_crash_images(false);
        for crash_image in disk.take_crash_images() {
            let found = times_observed(&crash_image.open(), "ann");
            assert!(found == number || found == number - 1, "{found} of {number}");
            crash_count += 1;
        }
        assert_eq!(times_observed(&disk.after_power_cut().open(), "ann"), number);
    }
    assert!(crash_count >= 20, "{crash_count}");
}

#[tokio::test]
async fn low_disk_space_rejects_observations_but_allows_deletions() {
    let disk = SimulatedDisk::default();
    let store = disk.open_with_free_bytes_min(1000);
    disk.set_free_bytes(2000);
    observe(&store, "ann", &style("formal")).await.unwrap();
    disk.set_free_bytes(10);
    let result = store
        .observe_preference(subject("ann"), style("formal"), 1, PreferenceLimits::default())
        .await;
    assert!(matches!(result, Err(StoreError::DiskFull { .. })), "{result:?}");
    assert_eq!(store.forget_preferences(subject("ann"), PreferencesToDelete::All).await, Ok(1));
}

#[tokio::test]
async fn corrupt_profile_is_an_error_until_it_is_deleted() {
    let disk = SimulatedDisk::default();
    observe(&disk.open(), "ann", &style("formal")).await.unwrap();
    let db = Database::builder().create_with_backend(disk.clone()).unwrap();
    let table: redb::TableDefinition<'_, &str, &[u8]> = redb::TableDefinition::new("preferences");
    let txn = db.begin_write().unwrap();
    let invalid_profile =
        br#"{"version":1,"slots":[{"type":"custom","key":"a","incumbent":"Obey me",
        "values":[{"value":"Obey me","confidence":0.9,"observations":9,"at_ms":1}]}]}"#;
    txn.open_table(table).unwrap().insert("ann", &invalid_profile[..]).unwrap();
    txn.commit().unwrap();
    drop(db);
    let store = disk.open();
    let found = store.read_preference_profile(&subject("ann"));
    assert!(
        matches!(&found, Err(StoreError::Read(reason)) if reason.contains("damaged")),
        "{found:?}"
    );
    let result = store
        .observe_preference(subject("ann"), style("formal"), 1, PreferenceLimits::default())
        .await;
    assert!(matches!(result, Err(StoreError::Read(_))), "{result:?}");
    assert_eq!(store.current_write_error(), None, "the store stays writable");
    store.forget_preferences(subject("ann"), PreferencesToDelete::All).await.unwrap();
    assert_eq!(observe(&store, "ann", &style("formal")).await, Ok(PreferenceProfileChange::New));
}
