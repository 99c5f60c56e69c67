//! Tests of pulls that succeed despite faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bizra_domain::model_store::{ModelInstallState, PullStage};
use bizra_models::download::pull;
use bizra_models::hub::{HubClient, HubTimeouts};
use bizra_models::{ModelStoreError, installed_models};

use crate::models::hub::{
    ETAG, HubReply, MODEL, MockHub, StoreFixture, name, plan, sha256, test_catalogue, test_timeouts,
};

const SECOND: Duration = Duration::from_secs(1);

fn status(status: u16) -> HubReply {
    HubReply::Status(status, Vec::new())
}

#[tokio::test]
async fn a_pull_installs_the_complete_file_with_its_metadata() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let pulled = fixture.pull(&mock).await.unwrap();
    assert_eq!(std::fs::read(&pulled.path).unwrap(), MODEL);
    assert_eq!((pulled.name.as_str(), pulled.bytes), ("demo", MODEL.len() as u64));
    assert_eq!(pulled.sha256, sha256(MODEL).to_hex());
    assert_eq!(pulled.architecture, "llama");
    assert!(pulled.parameters > 2_000_000 && pulled.context_length >= 128);
    assert_eq!(installed_models(fixture.dir.path()).unwrap(), [pulled]);
    let listed = fixture.store.list(&test_catalogue(MODEL)).unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!(
        (listed[0].state, listed[0].licence.as_deref()),
        (ModelInstallState::Installed, Some("MIT"))
    );
    assert_eq!(
        fixture.files(),
        ["blobs/sha256/".to_owned() + &sha256(MODEL).to_hex(), "index.json".into()]
    );

    let requests = mock.requests();
    assert_eq!(requests.len(), 1);
    assert_eq!(requests[0].path, "/bizra/demo/resolve/main/Demo.Q8_0.gguf");
    assert_eq!(requests[0].header("accept-encoding"), Some("identity"));
    assert_eq!(requests[0].header("authorization"), Some("Bearer hf_token"));
    // An installed model is not downloaded again.
    fixture.pull(&mock).await.unwrap();
    assert_eq!(mock.requests().len(), 1);
}

#[tokio::test]
async fn a_pull_resumes_after_any_fault() {
    let scripts: Vec<(&str, Vec<HubReply>)> = vec![
        ("cut off", vec![HubReply::Truncated(1_500_000)]),
        ("cut off again and again", (1..5).map(|n| HubReply::Truncated(n * 100_000)).collect()),
        ("cut off at once", vec![HubReply::Truncated(0), HubReply::Truncated(0)]),
        ("no length", vec![HubReply::NoLength]),
        ("cut off, then no length", vec![HubReply::Truncated(70_000), HubReply::NoLength]),
        ("errors", vec![status(500), status(502), status(503), status(504)]),
        ("too many requests", vec![HubReply::Status(429, vec![("retry-after", "0".into())])]),
        ("range ignored", vec![HubReply::Truncated(70_000), HubReply::IgnoreRange]),
        (
            "wrong total size",
            vec![HubReply::Truncated(70_000), HubReply::Range("bytes 5-9/10000000000")],
        ),
        (
            "range restarts at zero",
            vec![HubReply::Truncated(70_000), HubReply::Range("bytes 0-99/*")],
        ),
        ("malformed range", vec![HubReply::Truncated(70_000), HubReply::Range("pages 1-2")]),
        ("range not satisfiable", vec![HubReply::Truncated(70_000), status(416)]),
    ];
    for (case, script) in scripts {
        let is_size_mismatch = case == "wrong total size";
        let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, script));
        let pulled = fixture.pull(&mock).await;
        if is_size_mismatch {
            assert!(pulled.unwrap_err().to_string().contains("10000000000 bytes"), "{case}");
            continue;
        }
        assert_eq!(std::fs::read(pulled.unwrap().path).unwrap(), MODEL, "{case}");
        assert_eq!(fixture.files().len(), 2, "{case}: {:?}", fixture.files());
    }
}

#[tokio::test]
async fn a_stalled_or_slow_download_is_retried() {
    let quick = HubTimeouts {
        idle: SECOND / 5,
        rate_window: SECOND / 5,
        window_bytes_min: 4096,
        ..test_timeouts()
    };
    for (reply, reason) in [
        (HubReply::Hang(70_000), "no data received for"),
        (HubReply::Trickle(SECOND / 100), "transfer too slow"),
    ] {
        let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, [reply]));
        let hub = HubClient::new(&mock.url(), "", false, quick).unwrap();
        let was_reported = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&was_reported);
        let on_progress = Arc::new(move |progress: bizra_domain::model_store::PullProgress| {
            if progress.stage == PullStage::Pausing && progress.reason.unwrap().contains(reason) {
                flag.store(true, Ordering::Relaxed);
            }
        });
        pull(&fixture.store, &hub, &plan(&fixture.store, &hub, MODEL).await, 1, on_progress)
            .await
            .unwrap();
        assert!(was_reported.load(Ordering::Relaxed), "{reason}");
        assert_eq!(mock.requests().len(), 2, "{reason}");
    }
}

#[tokio::test]
async fn a_resume_requests_only_missing_bytes_of_the_same_version() {
    let (fixture, mock) =
        (StoreFixture::new(), MockHub::serve(MODEL, [HubReply::Truncated(1_234_567)]));
    fixture.pull(&mock).await.unwrap();
    let requests = mock.requests();
    assert_eq!(requests[0].header("range"), None);
    assert_eq!(requests[1].header("range"), Some("bytes=1234567-"));
    assert_eq!(requests[1].header("if-range"), Some(ETAG));
}

#[tokio::test]
async fn a_later_pull_resumes_an_abandoned_one() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, [HubReply::Hang(1_234_567)]));
    let timeouts = HubTimeouts { total: SECOND / 2, ..test_timeouts() };
    // The total timeout expires while the hub stalls: the download is kept up to the last full megabyte.
    let error = fixture.pull_with(&mock, MODEL, timeouts).await.unwrap_err();
    assert!(error.to_string().contains("pull again to resume"), "{error}");
    let listed = fixture.store.list(&test_catalogue(MODEL)).unwrap();
    assert_eq!(listed[0].state, ModelInstallState::Partial);
    assert!(listed[0].bytes_on_disk >= 1 << 20, "{}", listed[0].bytes_on_disk);
    fixture.pull(&mock).await.unwrap();
    let expected_range = format!("bytes={}-", listed[0].bytes_on_disk);
    assert_eq!(mock.requests()[1].header("range"), Some(expected_range.as_str()));
}

#[tokio::test]
async fn a_wrongly_assembled_file_is_downloaded_again() {
    // The first megabyte is from another version, which only the digest detects.
    let mut other = MODEL.to_vec();
    other[1000] ^= 1;
    let (fixture, bad) = (StoreFixture::new(), MockHub::serve(&other, [HubReply::Hang(2_000_000)]));
    let short = HubTimeouts { total: SECOND / 2, ..test_timeouts() };
    fixture.pull_with(&bad, MODEL, short).await.unwrap_err();
    let good = MockHub::serve(MODEL, []);
    fixture.pull(&good).await.unwrap();
    let ranges: Vec<bool> =
        good.requests().iter().map(|request| request.header("range").is_some()).collect();
    assert_eq!(ranges, [true, false]);
}

#[tokio::test]
async fn a_damaged_model_is_pulled_again() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let path = fixture.pull(&mock).await.unwrap().path;
    for damage in [b"short".to_vec(), vec![0; MODEL.len()]] {
        std::fs::write(&path, damage).unwrap();
        fixture.pull(&mock).await.unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), MODEL);
    }
    std::fs::remove_file(&path).unwrap();
    assert_eq!(
        fixture.store.list(&test_catalogue(MODEL)).unwrap()[0].state,
        ModelInstallState::Missing
    );
    assert!(installed_models(fixture.dir.path()).unwrap()[0].damage.is_some());
    fixture.pull(&mock).await.unwrap();
    assert_eq!(mock.requests().len(), 4);
}

#[tokio::test]
async fn concurrent_pulls_of_one_model_download_it_once() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let pulls = (0..4).map(|_| fixture.pull(&mock));
    for pulled in futures_util::future::join_all(pulls).await {
        assert_eq!(pulled.unwrap().sha256, sha256(MODEL).to_hex());
    }
    assert_eq!(mock.requests().len(), 1);
    assert_eq!(fixture.files().len(), 2, "{:?}", fixture.files());
}

#[tokio::test]
async fn removal_spares_an_active_download_and_deletes_an_abandoned_one() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, [HubReply::Hang(3_000_000)]));
    let catalogue = test_catalogue(MODEL);
    let remove_until = async |is_expected: &dyn Fn(&Result<u64, ModelStoreError>) -> bool| {
        loop {
            let removed = fixture.store.remove(&name("demo"), &catalogue, false);
            let removed = removed.map(|removed| removed.bytes_freed);
            if is_expected(&removed) {
                return;
            }
            tokio::time::sleep(SECOND / 100).await;
        }
    };
    tokio::select! {
        pulled = fixture.pull(&mock) => panic!("{pulled:?}"),
        () = remove_until(&|removed| matches!(removed, Err(ModelStoreError::DownloadInProgress(_)))) => {}
    }
    // The pull has ended, but its last megabyte may still be being written.
    let removal =
        remove_until(&|removed| !matches!(removed, Err(ModelStoreError::DownloadInProgress(_))));
    tokio::time::timeout(60 * SECOND, removal).await.unwrap();
    assert!(
        fixture.files().iter().all(|file| !file.starts_with("partial")),
        "{:?}",
        fixture.files()
    );
}

#[tokio::test]
async fn redirects_are_followed_without_leaking_the_token() {
    let cdn = MockHub::serve(MODEL, [HubReply::Truncated(70_000)]);
    let redirect = |location: String| HubReply::Status(302, vec![("location", location)]);
    // Redirect to the hub itself, then to another host, which must not receive the token.
    let script =
        [redirect("/elsewhere?x=1".into()), redirect(format!("{}/cdn/file?sig=2", cdn.url()))];
    let twice = script.iter().chain(&script).cloned();
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, twice));
    fixture.pull(&mock).await.unwrap();
    let hub_requests = mock.requests();
    assert_eq!(hub_requests.len(), 4);
    assert!(
        hub_requests
            .iter()
            .all(|request| request.header("authorization") == Some("Bearer hf_token"))
    );
    assert_eq!(hub_requests[1].path, "/elsewhere?x=1");
    let cdn_requests = cdn.requests();
    assert_eq!(cdn_requests.len(), 2);
    assert!(cdn_requests.iter().all(|request| request.header("authorization").is_none()));
    assert_eq!(cdn_requests[1].header("range"), Some("bytes=70000-"));
}
