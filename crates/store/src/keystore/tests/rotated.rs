//! Rotation and activation.

use bizra_proof::rotation::KeyRotation;

use super::*;

const AT_MS: i64 = 1_767_225_600_123;

#[test]
fn rotation_retires_the_old_key_and_persists_its_record() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap()[0].info.clone();
    let rotated = fixture.store.rotate(Some("new".to_owned()), AT_MS).unwrap();
    let second = rotated.new.clone();
    assert!(second.is_active && second.label.as_deref() == Some("new"));
    assert_eq!(
        (rotated.rotation.old_key(), rotated.rotation.new_key()),
        (&first.public_key, &second.public_key)
    );
    let third = fixture.store.rotate(None, AT_MS + 1).unwrap().new;
    assert_eq!(third.label.as_deref(), Some("new"), "it keeps the label");

    let all = Keystore::new(fixture.dir.path()).load_or_generate().unwrap();
    assert_eq!((all.len(), all[0].info.clone()), (3, third.clone()));
    let found = all.iter().find(|it| it.info.node_id == first.node_id).unwrap();
    assert_eq!(found.info.rotation, Some(rotated.rotation));
    // The record file can be verified on its own.
    let record = fs::read(fixture.path(&format!("{}.rotation", first.node_id))).unwrap();
    assert_eq!(KeyRotation::parse(&record).unwrap().new_key(), &second.public_key);

    for retired in [first.node_id, second.node_id] {
        let result = fixture.store.activate(retired);
        assert!(matches!(result, Err(KeystoreError::Retired { old, .. }) if old == retired));
    }
    assert_eq!(fixture.store.identities()[0].info, third);
}

#[test]
fn activation_is_persistent_and_idempotent() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap()[0].info.clone();
    let spare = fixture.store.generate_identity(None, false).unwrap();
    let activated = fixture.store.activate(spare.node_id).unwrap();
    assert_eq!(activated, IdentityInfo { is_active: true, ..spare.clone() });
    assert_eq!(
        fixture.store.activate(spare.node_id).unwrap(),
        activated,
        "activation is idempotent"
    );
    assert_eq!(fixture.store.identities()[0].info, activated);
    assert_eq!(Keystore::new(fixture.dir.path()).load_or_generate().unwrap()[0].info, activated);
    let unknown = NodeId::from_hex(&"00".repeat(16)).unwrap();
    assert!(matches!(fixture.store.activate(unknown), Err(KeystoreError::IdentityNotFound(_))));
    fixture.store.activate(first.node_id).unwrap();
    assert_eq!(fixture.store.identities()[0].info.node_id, first.node_id);
}

/// Every state that a crash can leave, step by step.
#[test]
fn interrupted_rotation_is_completed_or_rolled_back() {
    let fixture = new_fixture();
    let old = fixture.store.load_or_generate().unwrap()[0].info.clone();
    let pointer = fs::read(fixture.path("active")).unwrap();
    let new = fixture.store.rotate(None, AT_MS).unwrap().new;
    let (json, pending) = (
        fixture.path(&format!("{}.json", new.node_id)),
        fixture.path(&format!("{}.pending", new.node_id)),
    );
    let record = fixture.path(&format!("{}.rotation", old.node_id));
    let record_text = fs::read(&record).unwrap();

    // Renamed, but not active yet.
    fs::write(fixture.path("active"), &pointer).unwrap();
    assert_eq!(fixture.store.load_or_generate().unwrap()[0].info, new);
    // Recorded, but not renamed yet.
    fs::write(fixture.path("active"), &pointer).unwrap();
    fs::rename(&json, &pending).unwrap();
    assert_eq!(fixture.store.load_or_generate().unwrap()[0].info, new);
    assert!(json.exists() && !pending.exists());
    assert_eq!(fs::read_to_string(fixture.path("active")).unwrap(), format!("{}\n", new.node_id));
    // Not recorded.
    fs::write(fixture.path("active"), &pointer).unwrap();
    fs::rename(&json, &pending).unwrap();
    fs::remove_file(&record).unwrap();
    let all = fixture.store.load_or_generate().unwrap();
    assert_eq!((all.len(), &all[0].info), (1, &old));
    assert!(!pending.exists(), "an uncommitted key is deleted");
    // Recorded, and the new key is gone: nothing may sign instead.
    write(&fixture.path(""), &format!("{}.rotation", old.node_id), &record_text).unwrap();
    assert!(fixture.load_error().contains("does not name an identity"));
}

#[test]
fn invalid_rotation_record_is_rejected_with_its_file_name() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap()[0].info.node_id;
    fixture.store.rotate(None, AT_MS).unwrap();
    let name = format!("{first}.rotation");
    let original = fs::read_to_string(fixture.path(&name)).unwrap();
    for (text, problem) in [
        (original.replace("600.123", "600.124").replace(".123Z", ".124Z"), "did not sign"),
        (String::new(), "not a key rotation record"),
        (original[..original.len() / 2].to_owned(), "not a key rotation record"),
    ] {
        fs::write(fixture.path(&name), text).unwrap();
        let error = fixture.load_error();
        assert!(error.contains(&name) && error.contains(problem), "{problem}: {error}");
    }
    fs::write(fixture.path(&name), &original).unwrap();
    fs::rename(fixture.path(&name), fixture.path(&format!("{}.rotation", "00".repeat(16))))
        .unwrap();
    assert!(fixture.load_error().contains("file name does not match"));
}

#[test]
fn failed_rotation_leaves_the_keystore_unchanged() {
    let fixture = new_fixture();
    let old = fixture.store.load_or_generate().unwrap()[0].info.clone();
    // A directory in the record's place: the rename fails.
    let record = fixture.path(&format!("{}.rotation", old.node_id));
    fs::create_dir(&record).unwrap();
    assert!(fixture.store.rotate(None, AT_MS).is_err());
    fs::remove_dir(&record).unwrap();
    assert_eq!(fixture.store.identities()[0].info, old);
    let all = fixture.store.load_or_generate().unwrap();
    assert_eq!((all.len(), &all[0].info), (1, &old));
    assert!(fixture.store.rotate(None, -1).is_err(), "a negative timestamp is rejected");
    assert_eq!(fixture.store.load_or_generate().unwrap().len(), 1);
}

#[test]
fn rotation_fails_if_the_active_file_is_unreadable() {
    let fixture = new_fixture();
    let old = fixture.store.load_or_generate().unwrap()[0].info.clone();
    fs::remove_file(fixture.path("active")).unwrap();
    fs::create_dir(fixture.path("active")).unwrap();
    assert!(fixture.store.rotate(None, AT_MS).is_err());
    fs::remove_dir(fixture.path("active")).unwrap();
    write(&fixture.path(""), "active", old.node_id.to_hex().as_bytes()).unwrap();
    let all = fixture.store.load_or_generate().unwrap();
    assert_eq!((all.len(), &all[0].info), (1, &old));
}

#[test]
fn a_full_keystore_is_not_rotated() {
    let fixture = new_fixture();
    for _ in 0..IDENTITIES_MAX {
        fixture.store.generate_identity(None, false).unwrap();
    }
    let result = fixture.store.rotate(None, AT_MS);
    assert!(matches!(result, Err(KeystoreError::Full { .. })), "{result:?}");
}

#[test]
fn reading_a_missing_keystore_does_not_create_it() {
    let fixture = new_fixture();
    assert!(fixture.store.read_identities().unwrap().is_empty());
    assert!(!fixture.path("").exists());
    let id = NodeId::from_hex(&"00".repeat(16)).unwrap();
    for result in [fixture.store.activate(id).map(drop), fixture.store.rotate(None, 0).map(drop)] {
        assert!(matches!(result, Err(KeystoreError::Empty { .. })), "{result:?}");
    }
    fixture.store.load_or_generate().unwrap();
    assert_eq!(fixture.store.read_identities().unwrap().len(), 1);
}
