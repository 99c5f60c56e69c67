//! Encrypted keystores and exports.

use bizra_domain::passphrase::Passphrase;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::{bytes, json};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn passphrase(text: &str) -> Passphrase {
    Passphrase::new(Zeroizing::new(text.to_owned())).unwrap()
}

fn main_passphrase() -> Passphrase {
    passphrase("correct horse")
}

fn other_passphrase() -> Passphrase {
    passphrase("battery staple")
}

fn infos(identities: &[StoredIdentity]) -> Vec<IdentityInfo> {
    identities.iter().map(|identity| identity.info.clone()).collect()
}

/// Two identities, encrypted.
fn encrypted_fixture() -> (KeystoreFixture, Vec<IdentityInfo>) {
    let fixture = new_fixture();
    fixture.store.load_or_generate().unwrap();
    fixture.store.generate_identity(Some("work".to_owned()), true).unwrap();
    let all = infos(&fixture.store.load_or_generate().unwrap());
    fixture.store.encrypt(&main_passphrase()).unwrap();
    (fixture, all)
}

/// Returns an identity's secret as it appears in a plaintext file.
fn secret_hex(identity: &StoredIdentity) -> String {
    bytes::to_hex(identity.key.expose_secret())
}

impl KeystoreFixture {
    fn reopen(&self) -> Keystore {
        Keystore::new(self.dir.path())
    }

    /// Every byte of every file of the keystore.
    fn read_all_files(&self) -> String {
        let files = fs::read_dir(self.path("")).unwrap().map(|entry| entry.unwrap().path());
        files.map(|path| fs::read_to_string(path).unwrap()).collect()
    }
}

#[test]
fn encrypted_keystore_requires_its_passphrase() {
    let (fixture, all) = encrypted_fixture();
    let secrets: Vec<_> =
        fixture.store.load_or_generate().unwrap().iter().map(secret_hex).collect();
    let content = fixture.read_all_files();
    assert!(secrets.iter().all(|secret| !content.contains(secret.as_str())));
    for entry in fs::read_dir(fixture.path("")).unwrap() {
        assert_eq!(mode(&entry.unwrap().path()), 0o600);
    }

    let store = fixture.reopen();
    assert!(store.is_encrypted().unwrap());
    let locked = store.load_or_generate().unwrap_err();
    assert!(locked.is_passphrase_error() && locked.to_string().contains("BIZRA_PASSPHRASE_FILE"));
    assert!(matches!(store.generate_identity(None, true), Err(KeystoreError::Locked { .. })));
    let error = store.unlock(&other_passphrase()).unwrap_err();
    assert!(error.is_passphrase_error(), "{error}");
    assert!(error.to_string().ends_with("keystore.key: the passphrase is wrong"), "{error}");
    store.unlock(&main_passphrase()).unwrap();
    assert_eq!(infos(&store.load_or_generate().unwrap()), all);
    // Identities generated later are encrypted too.
    let generated = store.generate_identity(None, false).unwrap();
    let identities = store.identities();
    let generated =
        identities.iter().find(|identity| identity.info.node_id == generated.node_id).unwrap();
    assert!(!fixture.read_all_files().contains(&secret_hex(generated)));

    assert!(matches!(
        store.encrypt(&main_passphrase()),
        Err(KeystoreError::AlreadyEncrypted { .. })
    ));
    store.decrypt().unwrap();
    assert!(matches!(store.decrypt(), Err(KeystoreError::NotEncrypted { .. })));
    let decrypted_store = fixture.reopen();
    assert!(!decrypted_store.is_encrypted().unwrap());
    assert_eq!(decrypted_store.load_or_generate().unwrap().len(), 3);
}

#[test]
fn changed_passphrase_replaces_the_old_one() {
    let (fixture, all) = encrypted_fixture();
    fixture.store.change_passphrase(&other_passphrase()).unwrap();
    let store = fixture.reopen();
    assert!(
        store.change_passphrase(&main_passphrase()).unwrap_err().is_passphrase_error(),
        "the keystore is locked"
    );
    assert!(store.unlock(&main_passphrase()).unwrap_err().is_passphrase_error());
    store.unlock(&other_passphrase()).unwrap();
    assert_eq!(infos(&store.load_or_generate().unwrap()), all);
}

#[test]
fn damaged_key_file_is_distinguished_from_a_wrong_passphrase() {
    let (fixture, _) = encrypted_fixture();
    let path = fixture.path("keystore.key");
    let original = fs::read(&path).unwrap();
    let unlock_error = || fixture.reopen().unlock(&other_passphrase()).unwrap_err();
    for length in (0..original.len() - 1).step_by(37) {
        fs::write(&path, &original[..length]).unwrap();
        assert!(!unlock_error().is_passphrase_error(), "{length}: {}", unlock_error());
    }
    for bit in (0..8 * (original.len() - 1)).step_by(211) {
        let mut flipped = original.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        fs::write(&path, &flipped).unwrap();
        assert!(!unlock_error().is_passphrase_error(), "{bit}: {}", unlock_error());
    }
    fs::write(&path, &original).unwrap();
    assert!(unlock_error().is_passphrase_error());
}

/// Modifies the file and recomputes its checksum, as an attacker would.
fn forge(original: &[u8], modify: impl Fn(&mut Value)) -> Vec<u8> {
    let mut file = json::parse(original).unwrap();
    modify(&mut file);
    file.as_object_mut().unwrap().remove("checksum");
    let sum = domain_separated_digest(&json::to_canonical_bytes(&file).unwrap());
    file["checksum"] = json!(sum.to_hex());
    json::to_canonical_bytes(&file).unwrap()
}

#[test]
fn forged_header_or_out_of_range_kdf_costs_are_rejected() {
    let (fixture, _) = encrypted_fixture();
    let path = fixture.path("keystore.key");
    let original = fs::read(&path).unwrap();
    for (member, value, problem) in [
        ("memory_kib", json!(64 << 20), "parameter memory_kib is 67108864, but must be between"),
        ("memory_kib", json!(u32::MAX), "parameter memory_kib is 4294967295"),
        (
            "memory_kib",
            json!(8),
            "parameter memory_kib is 8, but must be between 65536 and 1048576",
        ),
        ("passes", json!(11), "parameter passes is 11, but must be between 3 and 10"),
        ("passes", json!(0), "parameter passes is 0"),
        ("lanes", json!(17), "parameter lanes is 17, but must be between 1 and 16"),
        ("lanes", json!(0), "parameter lanes is 0"),
        ("memory_kib", json!(-1), "newer version"),
        ("name", json!("scrypt"), "newer version"),
        ("salt", json!(""), "modified or truncated"),
    ] {
        fs::write(&path, forge(&original, |file| file["kdf"][member] = value.clone())).unwrap();
        let error = fixture.reopen().unlock(&main_passphrase()).unwrap_err().to_string();
        assert!(error.contains(problem), "{member} {value}: {error}");
    }
    for (member, value, problem) in [
        ("type", json!("bizra-identity-export"), "not of type bizra-keystore-key"),
        ("version", json!(2), "newer version"),
        ("cipher", json!("none"), "newer version"),
        ("more", json!(1), "newer version"),
        // The header is authenticated, so any change makes decryption fail.
        ("label", json!("x"), "the passphrase is wrong"),
        ("nonce", json!("00".repeat(24)), "the passphrase is wrong"),
    ] {
        fs::write(&path, forge(&original, |file| file[member] = value.clone())).unwrap();
        let error = fixture.reopen().unlock(&main_passphrase()).unwrap_err().to_string();
        assert!(error.contains(problem), "{member} {value}: {error}");
    }
}

#[test]
fn an_identity_file_that_was_changed_is_refused() {
    let (fixture, all) = encrypted_fixture();
    let path = fixture.path(&format!("{}.json", all[0].node_id));
    let other = fixture.path(&format!("{}.json", all[1].node_id));
    let original = fs::read_to_string(&path).unwrap();
    let swapped = fs::read_to_string(&other).unwrap();
    let (a, b) = (all[0].public_key.to_hex(), all[1].public_key.to_hex());
    for text in [
        original.replace("\"label\":\"work\"", "\"label\":\"home\""),
        original.replace(&a, &b),
        swapped.clone(),
        swapped.replace(&b, &a),
    ] {
        assert_ne!(text, original);
        fs::write(&path, text).unwrap();
        let error = fixture.store.load_or_generate().unwrap_err();
        assert!(!error.is_passphrase_error() && error.to_string().contains(".json"), "{error}");
    }
}

#[test]
fn interrupted_encryption_or_decryption_leaves_an_unlockable_keystore() {
    let (fixture, all) = encrypted_fixture();
    let key = fs::read(fixture.path("keystore.key")).unwrap();
    let names: Vec<_> = all.iter().map(|info| format!("{}.json", info.node_id)).collect();
    let encrypted_files: Vec<_> =
        names.iter().map(|name| fs::read(fixture.path(name)).unwrap()).collect();
    fixture.store.decrypt().unwrap();
    let plaintext_files: Vec<_> =
        names.iter().map(|name| fs::read(fixture.path(name)).unwrap()).collect();
    // Every intermediate state of an interrupted encryption or decryption.
    for first_sealed in [false, true] {
        for second_sealed in [false, true] {
            write(&fixture.path(""), "keystore.key", &key).unwrap();
            for (index, is_sealed) in [first_sealed, second_sealed].into_iter().enumerate() {
                let content =
                    if is_sealed { &encrypted_files[index] } else { &plaintext_files[index] };
                write(&fixture.path(""), &names[index], content).unwrap();
            }
            let store = fixture.reopen();
            assert!(store.load_or_generate().unwrap_err().is_passphrase_error());
            store.unlock(&main_passphrase()).unwrap();
            let identities = store.load_or_generate().unwrap();
            assert_eq!(infos(&identities), all);
            assert!(
                identities.iter().all(|it| !fixture.read_all_files().contains(&secret_hex(it)))
            );
        }
    }
    fs::remove_file(fixture.path("keystore.key")).unwrap();
    assert!(
        fixture
            .reopen()
            .load_or_generate()
            .unwrap_err()
            .to_string()
            .contains("data key file is missing")
    );
}

#[test]
fn import_requires_the_export_passphrase_and_rejects_duplicates() {
    let (fixture, all) = encrypted_fixture();
    let export = fixture.store.export(all[0].node_id, &other_passphrase()).unwrap();
    let secret = secret_hex(&fixture.store.load_or_generate().unwrap()[0]);
    assert!(!String::from_utf8(export.clone()).unwrap().contains(&secret));
    let duplicate = fixture.store.import(&export, &other_passphrase(), None);
    assert!(
        matches!(duplicate, Err(KeystoreError::Exists(id)) if id == all[0].node_id),
        "{duplicate:?}"
    );

    let other = super::new_fixture();
    other.store.load_or_generate().unwrap();
    let before = other.read_all_files();
    let error = other.store.import(&export, &main_passphrase(), None).unwrap_err();
    assert_eq!(error.to_string(), "the passphrase is wrong");
    for damaged in [&export[..export.len() / 2], b"", b"{}", b"[]", &[0xff; 64]] {
        let error = other.store.import(damaged, &other_passphrase(), None).unwrap_err();
        assert!(!error.is_passphrase_error(), "{error}");
    }
    let label = Some("a\nb".to_owned());
    let error = other.store.import(&export, &other_passphrase(), label).unwrap_err();
    assert!(matches!(error, KeystoreError::InvalidLabel));
    assert_eq!(other.read_all_files(), before, "nothing was imported");

    let imported = other.store.import(&export, &other_passphrase(), None).unwrap();
    assert_eq!(imported, IdentityInfo { is_active: false, ..all[0].clone() });
    let identities = other.reopen().load_or_generate().unwrap();
    assert_eq!(secret_hex(identities.iter().find(|it| it.info == imported).unwrap()), secret);
    let unknown = NodeId::from_hex(&"00".repeat(16)).unwrap();
    assert!(matches!(
        other.store.export(unknown, &main_passphrase()),
        Err(KeystoreError::IdentityNotFound(_))
    ));
}

#[test]
fn identity_imported_into_an_empty_keystore_becomes_active() {
    let (fixture, all) = encrypted_fixture();
    let export = fixture.store.export(all[0].node_id, &main_passphrase()).unwrap();
    let other = super::new_fixture();
    let imported =
        other.store.import(&export, &main_passphrase(), Some("moved".to_owned())).unwrap();
    assert!(imported.is_active && imported.label.as_deref() == Some("moved"));
    assert_eq!(other.reopen().load_or_generate().unwrap().len(), 1);
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_rejected_as_an_export(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
        let result = key_file::decrypt_key_file(key_file::KeyFileKind::Export, &bytes, &main_passphrase());
        prop_assert!(result.is_err_and(|error| error != KeyFileError::WrongPassphrase));
    }
}
