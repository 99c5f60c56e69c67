use std::os::unix::fs::{MetadataExt, PermissionsExt};

use bizra_os::private_file::write;

use super::*;

mod encrypted;
mod rotated;

struct KeystoreFixture {
    dir: tempfile::TempDir,
    store: Keystore,
}

fn new_fixture() -> KeystoreFixture {
    let dir = tempfile::tempdir().unwrap();
    let store = Keystore::new(dir.path());
    KeystoreFixture { dir, store }
}

impl KeystoreFixture {
    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("identities").join(name)
    }

    fn key_path(&self, identity: &StoredIdentity) -> PathBuf {
        self.path(&format!("{}.json", identity.info.node_id))
    }

    /// The error of loading, as text.
    fn load_error(&self) -> String {
        self.store.load_or_generate().expect_err("the keystore is broken").to_string()
    }
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().mode() & 0o7777
}

#[test]
fn empty_keystore_generates_a_persistent_identity() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap();
    assert_eq!(first.len(), 1);
    assert!(first[0].info.is_active);
    let reloaded = Keystore::new(fixture.dir.path()).load_or_generate().unwrap();
    assert_eq!(reloaded[0].info, first[0].info);
    assert_eq!(reloaded[0].key.public_key(), first[0].key.public_key());
}

#[test]
fn keystore_files_are_owner_only() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap();
    assert_eq!(mode(&fixture.path("")), 0o700);
    assert_eq!(mode(&fixture.key_path(&first[0])), 0o600);
    assert_eq!(mode(&fixture.path("active")), 0o600);
}

#[test]
fn a_generated_identity_is_kept_and_signs_only_when_activated() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap()[0].info.clone();
    let second = fixture.store.generate_identity(Some("work".to_owned()), false).unwrap();
    let all = fixture.store.identities();
    assert!(!second.is_active);
    assert_eq!((all.len(), all[0].info.node_id), (2, first.node_id));
    let third = fixture.store.generate_identity(None, true).unwrap();
    let all = fixture.store.identities();
    assert!(third.is_active);
    assert_eq!(all[0].info, third);
    let reloaded = Keystore::new(fixture.dir.path()).load_or_generate().unwrap();
    let infos = |identities: Arc<Vec<StoredIdentity>>| -> Vec<_> {
        identities.iter().map(|identity| identity.info.clone()).collect()
    };
    let reloaded = infos(reloaded);
    assert_eq!(reloaded, infos(all));
    assert!(reloaded.iter().any(|info| info.label.as_deref() == Some("work")));
}

#[test]
fn a_key_that_others_can_read_is_refused_with_the_remedy() {
    let fixture = new_fixture();
    let path = fixture.key_path(&fixture.store.load_or_generate().unwrap()[0]);
    for permissive_mode in [0o640, 0o604, 0o660] {
        set_mode(&path, permissive_mode);
        let text = fixture.load_error();
        assert!(text.contains(&format!("chmod 600 {}", path.display())), "{text}");
    }
    set_mode(&path, 0o600);
    set_mode(&fixture.path(""), 0o755);
    assert!(fixture.load_error().contains("chmod 700"));
    set_mode(&fixture.path(""), 0o700);
    fixture.store.load_or_generate().unwrap();
}

#[test]
fn file_truncated_at_any_length_is_rejected() {
    let fixture = new_fixture();
    let path = fixture.key_path(&fixture.store.load_or_generate().unwrap()[0]);
    let original = fs::read(&path).unwrap();
    // The file is still valid without its trailing newline.
    for length in 0..original.len() - 1 {
        fs::write(&path, &original[..length]).unwrap();
        let text = fixture.load_error();
        assert!(text.contains("truncated") && text.contains(".json"), "{length}: {text}");
    }
}

#[test]
fn a_garbled_file_is_refused_with_its_name() {
    let fixture = new_fixture();
    let path = fixture.key_path(&fixture.store.load_or_generate().unwrap()[0]);
    let original = fs::read_to_string(&path).unwrap();
    let secret_offset = original.find("\"secret\":\"").unwrap() + "\"secret\":\"".len();
    let mut other_secret = original.clone().into_bytes();
    other_secret[secret_offset] = if other_secret[secret_offset] == b'0' { b'1' } else { b'0' };
    for (text, problem) in [
        (String::from_utf8(other_secret).unwrap(), "public key"),
        (original.replace("\"version\":1", "\"version\":2"), "version"),
        (original.replace("none", "argon"), "protection"),
        (original.replace("\"label\":null", "\"label\":\"\""), "label"),
        (original.replace("\"label\":null", "\"else\":null"), "identity file"),
        ("x".repeat(5000), "regular file"),
        (original.replace("none", "xchacha20poly1305"), "the data key file is missing"),
    ] {
        fs::write(&path, text).unwrap();
        let text = fixture.load_error();
        assert!(text.contains(problem) && text.contains(".json"), "{problem}: {text}");
    }
    fs::write(&path, &original).unwrap();
    fs::rename(&path, fixture.path(&format!("{}.json", "00".repeat(16)))).unwrap();
    assert!(fixture.load_error().contains("file name does not match"));
}

#[test]
fn symlinked_key_is_accepted_unless_world_readable() {
    let fixture = new_fixture();
    let path = fixture.key_path(&fixture.store.load_or_generate().unwrap()[0]);
    let elsewhere = fixture.dir.path().join("elsewhere");
    fs::rename(&path, &elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, &path).unwrap();
    assert!(fixture.store.load_or_generate().is_ok());
    set_mode(&elsewhere, 0o644);
    assert!(fixture.load_error().contains(".json"));
}

#[test]
fn the_active_pointer_must_name_an_identity() {
    let fixture = new_fixture();
    fixture.store.load_or_generate().unwrap();
    fs::write(fixture.path("active"), "00".repeat(16)).unwrap();
    assert!(fixture.load_error().contains("active"));
    fs::write(fixture.path("active"), "not an id").unwrap();
    assert!(fixture.load_error().contains("active"));
    // Pointer lost in a crash at the first start: the only identity becomes active.
    fs::remove_file(fixture.path("active")).unwrap();
    assert!(fixture.store.load_or_generate().unwrap()[0].info.is_active);
    fixture.store.generate_identity(None, false).unwrap();
    fs::remove_file(fixture.path("active")).unwrap();
    assert!(fixture.load_error().contains("active"));
}

#[test]
fn missing_identity_file_is_an_error_and_is_not_regenerated() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap()[0].clone();
    let (file, backup) = (fixture.key_path(&first), fixture.dir.path().join("backup"));
    fs::rename(&file, &backup).unwrap();
    assert!(fixture.load_error().contains("restore the key file from a backup, or remove"));
    assert!(matches!(
        fixture.store.generate_identity(None, true),
        Err(KeystoreError::IdentityFilesMissing { .. })
    ));
    assert!(matches!(
        fixture.store.read_identities(),
        Err(KeystoreError::IdentityFilesMissing { .. })
    ));
    fs::rename(&backup, &file).unwrap();
    assert_eq!(fixture.store.load_or_generate().unwrap()[0].info, first.info);
    // A new identity requires removing the pointer too, and a restart.
    fs::remove_file(&file).unwrap();
    fs::remove_file(fixture.path("active")).unwrap();
    assert!(matches!(
        fixture.store.load_or_generate(),
        Err(KeystoreError::IdentityFilesMissing { .. })
    ));
    assert_ne!(Keystore::new(fixture.dir.path()).load_or_generate().unwrap()[0].info, first.info);
}

#[test]
fn leftover_temp_files_are_removed() {
    let fixture = new_fixture();
    fixture.store.load_or_generate().unwrap();
    let temp_file = fixture.path(".tmp-0011223344556677");
    fs::write(&temp_file, "half a secret").unwrap();
    fixture.store.load_or_generate().unwrap();
    assert!(!temp_file.exists());
}

#[test]
fn full_keystore_rejects_new_identities() {
    let fixture = new_fixture();
    for _ in 0..IDENTITIES_MAX {
        fixture.store.generate_identity(None, false).unwrap();
    }
    let result = fixture.store.generate_identity(None, false);
    assert!(matches!(result, Err(KeystoreError::Full { max: IDENTITIES_MAX })), "{result:?}");
    assert_eq!(fixture.store.load_or_generate().unwrap().len(), IDENTITIES_MAX);
}

#[test]
fn invalid_label_is_rejected_without_creating_files() {
    let fixture = new_fixture();
    for label in ["", "a\nb", &"x".repeat(65)] {
        let result = fixture.store.generate_identity(Some(label.to_owned()), true);
        assert!(matches!(result, Err(KeystoreError::InvalidLabel)), "{label:?}");
    }
    assert!(!fixture.path("").exists());
}

#[test]
fn failed_activation_keeps_all_identities() {
    let fixture = new_fixture();
    let first = fixture.store.load_or_generate().unwrap()[0].info.clone();
    // A directory in the pointer's place: the rename fails.
    fs::remove_file(fixture.path("active")).unwrap();
    fs::create_dir(fixture.path("active")).unwrap();
    assert!(fixture.store.generate_identity(None, true).is_err());
    fs::remove_dir(fixture.path("active")).unwrap();
    write(&fixture.path(""), "active", first.node_id.to_hex().as_bytes()).unwrap();
    // The generated key is stored, but not active.
    let all = fixture.store.load_or_generate().unwrap();
    assert_eq!((all.len(), all[0].info.node_id), (2, first.node_id));
}

#[test]
fn concurrently_generated_identities_are_all_stored() {
    let fixture = new_fixture();
    let node_ids: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8)
            .map(|_| scope.spawn(|| fixture.store.generate_identity(None, true).unwrap().node_id))
            .collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let all = fixture.store.load_or_generate().unwrap();
    assert_eq!(all.len(), 8);
    assert!(node_ids.iter().all(|id| all.iter().any(|identity| identity.info.node_id == *id)));
    assert_eq!(all.iter().filter(|identity| identity.info.is_active).count(), 1);
}
