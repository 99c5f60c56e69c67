//! Tests of the model store: import, verification, removal, and sharing between processes.

use std::fs;

use bizra_domain::model_store::ModelInstallState;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::listing::FileIntegrityStatus;
use bizra_models::{
    InstalledModel, ModelStore, ModelStoreError, StopFlag, installed_models, lock_model_file,
};

use crate::models::hub::{MODEL, StoreFixture, name, sha256, test_catalogue};

impl StoreFixture {
    fn import(&self, as_name: Option<&str>) -> Result<InstalledModel, ModelStoreError> {
        let file = self.dir.path().join("Some Model.gguf");
        fs::write(&file, MODEL).unwrap();
        let empty_catalogue = ModelCatalogue::default();
        self.store.import(&file, as_name.map(name), &empty_catalogue, false, 1, &|_| {})
    }

    fn verify(&self) -> Vec<FileIntegrityStatus> {
        let verified = self.store.verify(None, &StopFlag::default(), &|_| {}).unwrap();
        verified.into_iter().map(|verified| verified.condition).collect()
    }

    fn remove(&self, model: &str, is_forced: bool) -> Result<u64, ModelStoreError> {
        let removed = self.store.remove(&name(model), &test_catalogue(b"x"), is_forced)?;
        Ok(removed.bytes_freed)
    }
}

#[test]
fn an_import_is_a_copy_named_after_its_file_or_catalogue_entry() {
    let fixture = StoreFixture::new();
    let imported = fixture.import(None).unwrap();
    assert_eq!(imported.name, "some-model");
    assert_eq!(fs::read(&imported.path).unwrap(), MODEL);
    let file = fixture.dir.path().join("Some Model.gguf");
    fs::write(&file, b"changed").unwrap();
    assert_eq!(fixture.verify(), [FileIntegrityStatus::Ok]);

    // The catalogue identifies it by digest, whatever the file name.
    fs::write(&file, MODEL).unwrap();
    let catalogue = test_catalogue(MODEL);
    let imported = fixture.store.import(&file, None, &catalogue, false, 1, &|_| {}).unwrap();
    assert_eq!(imported.name, "demo");
    let listed = fixture.store.list(&catalogue).unwrap();
    assert_eq!(listed[0].licence.as_deref(), Some("MIT"));
    // Two names, one file.
    assert_eq!(fixture.files().iter().filter(|file| file.starts_with("blobs")).count(), 1);
}

#[test]
fn an_import_may_be_a_link() {
    let fixture = StoreFixture::new();
    let file = fixture.dir.path().join("m.gguf");
    fs::write(&file, MODEL).unwrap();
    let empty_catalogue = ModelCatalogue::default();
    let linked = fixture.store.import(&file, None, &empty_catalogue, true, 1, &|_| {}).unwrap();
    assert_eq!(linked.sha256, sha256(MODEL).to_hex());
    assert_eq!(fs::read(&linked.path).unwrap(), MODEL);
    // A link reflects changes to its target, which verification detects.
    fs::write(&file, b"changed").unwrap();
    assert!(matches!(fixture.verify()[..], [FileIntegrityStatus::Damaged { .. }]));
}

#[test]
fn a_failed_import_leaves_no_files() {
    let fixture = StoreFixture::new();
    let empty_catalogue = ModelCatalogue::default();
    let dir = fixture.dir.path();
    fs::write(dir.join("zip.gguf"), b"PK\x03\x04").unwrap();
    fs::write(dir.join("empty.gguf"), b"").unwrap();
    fs::write(dir.join("half.gguf"), &MODEL[..MODEL.len() / 2]).unwrap();
    for (file, reason) in [
        ("zip.gguf", "does not begin with GGUF"),
        ("empty.gguf", "is empty"),
        ("half.gguf", "download it again"),
        ("absent.gguf", "No such file"),
        (".", "not a regular file"),
    ] {
        let imported =
            fixture.store.import(&dir.join(file), None, &empty_catalogue, false, 1, &|_| {});
        let error = imported.unwrap_err().to_string();
        assert!(error.contains(reason), "{file}: {error}");
    }
    let full = ModelStore::new(dir, 0).with_free_disk_space_fn(|_| Some(10));
    fs::write(dir.join("good.gguf"), MODEL).unwrap();
    let imported = full.import(&dir.join("good.gguf"), None, &empty_catalogue, false, 1, &|_| {});
    assert!(matches!(imported.unwrap_err(), ModelStoreError::DiskFull(_)));
    assert!(fixture.files().is_empty(), "{:?}", fixture.files());
}

#[test]
fn an_import_does_not_overwrite_an_existing_name() {
    let fixture = StoreFixture::new();
    fixture.import(Some("a")).unwrap();
    let mut other = MODEL.to_vec();
    *other.last_mut().unwrap() ^= 1;
    let file = fixture.dir.path().join("other.gguf");
    fs::write(&file, other).unwrap();
    let empty_catalogue = ModelCatalogue::default();
    let imported =
        fixture.store.import(&file, Some(name("a")), &empty_catalogue, false, 1, &|_| {});
    assert!(imported.unwrap_err().to_string().contains("already exists with different content"));
    assert_eq!(fixture.files().len(), 2, "{:?}", fixture.files());
    assert_eq!(fixture.verify(), [FileIntegrityStatus::Ok]);
}

#[test]
fn corruption_is_detected_and_reported() {
    let fixture = StoreFixture::new();
    let path = fixture.import(Some("a")).unwrap().path;
    assert_eq!(fixture.verify(), [FileIntegrityStatus::Ok]);
    let mut damaged = MODEL.to_vec();
    damaged[1_000_000] ^= 1;
    for (bytes, reason) in [(&damaged[..], "SHA-256 mismatch"), (&MODEL[1..], "bytes, expected")] {
        fs::write(&path, bytes).unwrap();
        let [FileIntegrityStatus::Damaged { reason: found }] = &fixture.verify()[..] else {
            panic!()
        };
        assert!(found.contains(reason), "{found}");
    }
    fs::remove_file(&path).unwrap();
    assert_eq!(fixture.verify(), [FileIntegrityStatus::Missing]);
    let unknown = fixture.store.verify(Some(&name("b")), &StopFlag::default(), &|_| {});
    assert!(unknown.unwrap_err().to_string().contains("or one of: a"));
}

#[test]
fn a_removal_frees_what_no_other_name_needs() {
    let fixture = StoreFixture::new();
    let path = fixture.import(Some("a")).unwrap().path;
    fixture.import(Some("b")).unwrap();
    assert_eq!(fixture.remove("a", false).unwrap(), 0);
    assert!(path.exists());
    assert_eq!(fixture.remove("b", false).unwrap(), MODEL.len() as u64);
    assert_eq!(fixture.files(), ["index.json"]);
    let error = fixture.remove("b", false).unwrap_err();
    assert!(matches!(error, ModelStoreError::NotFound { .. }), "{error}");
    // Listed in the catalogue, but not installed.
    assert!(fixture.remove("demo", false).is_err());
}

#[test]
fn a_model_in_use_is_kept_unless_it_is_forced() {
    let fixture = StoreFixture::new();
    let path = fixture.import(Some("a")).unwrap().path;
    let (first, second) = (lock_model_file(&path).unwrap(), lock_model_file(&path).unwrap());
    let install_state = || fixture.store.list(&ModelCatalogue::default()).unwrap()[0].state;
    drop(first);
    assert_eq!(install_state(), ModelInstallState::Loaded);
    let error = fixture.remove("a", false).unwrap_err();
    assert!(matches!(error, ModelStoreError::InUse(_)), "{error}");
    assert_eq!(installed_models(fixture.dir.path()).unwrap().len(), 1);
    drop(second);
    // A child forked by another test shares the lock until it calls exec.
    let started_at = std::time::Instant::now();
    while install_state() == ModelInstallState::Loaded && started_at.elapsed().as_secs() < 10 {
        std::thread::yield_now();
    }
    assert_eq!(install_state(), ModelInstallState::Installed);
    let lock = lock_model_file(&path).unwrap();
    fixture.remove("a", true).unwrap();
    assert!(!path.exists() && installed_models(fixture.dir.path()).unwrap().is_empty());
    drop(lock);
}

#[test]
fn crash_leftovers_are_cleaned_up() {
    let fixture = StoreFixture::new();
    fixture.import(Some("a")).unwrap();
    let models = fixture.dir.path().join("models");
    // An interrupted import, an unreferenced blob, and a half-written index.
    fs::write(models.join("partial/import-0123.part"), b"half").unwrap();
    fs::write(models.join("blobs/sha256").join("0".repeat(64)), b"nameless").unwrap();
    fs::write(models.join(".tmp-0123"), b"{").unwrap();
    fs::write(models.join("blobs/sha256/README"), b"not ours").unwrap();
    fixture.import(Some("b")).unwrap();
    assert!(!models.join("partial/import-0123.part").exists());
    fixture.remove("a", false).unwrap();
    let blob = format!("blobs/sha256/{}", sha256(MODEL));
    assert_eq!(fixture.files(), ["blobs/sha256/README", blob.as_str(), "index.json"]);
}

#[test]
fn a_broken_index_is_reported_and_preserved() {
    let fixture = StoreFixture::new();
    fixture.import(Some("a")).unwrap();
    let index = fixture.dir.path().join("models/index.json");
    fs::write(&index, b"{\"version\":1,").unwrap();
    let error = installed_models(fixture.dir.path()).unwrap_err().to_string();
    assert!(error.contains("the model index is damaged"), "{error}");
    assert!(fixture.import(Some("b")).is_err() && fixture.remove("a", true).is_err());
    assert_eq!(fs::read(&index).unwrap(), b"{\"version\":1,");
}

#[test]
fn concurrent_index_updates_are_not_lost() {
    let fixture = StoreFixture::new();
    fixture.import(Some("m")).unwrap();
    std::thread::scope(|scope| {
        for worker in 0..4 {
            let fixture = &fixture;
            scope.spawn(move || {
                let file = fixture.dir.path().join("Some Model.gguf");
                let empty_catalogue = ModelCatalogue::default();
                for n in 0..4 {
                    let as_name = Some(name(&format!("m{worker}-{n}")));
                    fixture
                        .store
                        .import(&file, as_name, &empty_catalogue, false, 1, &|_| {})
                        .unwrap();
                }
            });
        }
    });
    assert_eq!(installed_models(fixture.dir.path()).unwrap().len(), 17);
}
