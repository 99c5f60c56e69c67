//! Tests of pulls that fail, and of their error messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bizra_models::download::pull;
use bizra_models::hub::HubClient;
use bizra_models::{ModelStore, ModelStoreError};

use crate::models::hub::{HubReply, MODEL, MockHub, StoreFixture, plan, test_timeouts};
use crate::support::tiny_gguf::TinyGguf;

fn status(status: u16) -> HubReply {
    HubReply::Status(status, Vec::new())
}

fn redirect(location: &str) -> HubReply {
    HubReply::Status(302, vec![("location", location.to_owned())])
}

#[tokio::test]
async fn permanent_errors_are_reported_without_retry() {
    let cases: Vec<(HubReply, &str)> = vec![
        (status(401), "rejected this HF_TOKEN (HTTP 401)"),
        (status(403), "accept the license"),
        (status(404), "has no such repository or file"),
        (status(400), "HTTP 400"),
        (status(302), "HTTP 302"),
        (HubReply::Status(429, vec![("retry-after", "3600".into())]), "retry in 3600 s"),
        (HubReply::Encoded("gzip"), "content encoding gzip"),
        (HubReply::Range("bytes 0-9/10"), "a range that was not requested"),
        (HubReply::Oversized, "more than the"),
        (HubReply::Corrupt(1_000_000), "the download was discarded"),
        (redirect("http://192.0.2.1/file"), "redirected to http://192.0.2.1, which"),
        (redirect("ftp://127.0.0.1/file"), "ftp://127.0.0.1"),
        (redirect("file:///etc/passwd"), "file://"),
        (redirect("http://[broken"), "invalid redirect URL"),
    ];
    for (reply, expected) in cases {
        let case = format!("{reply:?}");
        let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, [reply]));
        let error = fixture.pull(&mock).await.expect_err(&case).to_string();
        assert!(error.contains(expected), "{case}: {error}");
        assert!(!error.contains("hf_token"), "{case}");
        assert_eq!(mock.requests().len(), 1, "{case}");
        // Nothing is installed, and no invalid data is kept.
        let files = fixture.files();
        let is_empty = |file: &String| {
            let path = fixture.dir.path().join("models").join(file);
            std::fs::metadata(path).unwrap().len() == 0
        };
        assert!(files.iter().all(is_empty), "{case}: {files:?}");
    }
}

#[tokio::test]
async fn a_file_of_the_wrong_size_is_rejected_before_download() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(&MODEL[1..], []));
    let error = fixture.pull(&mock).await.unwrap_err();
    assert!(matches!(error, ModelStoreError::Transfer(_)), "{error}");
}

#[tokio::test]
async fn a_missing_token_error_suggests_hf_token() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, [status(401)]));
    let hub = HubClient::new(&mock.url(), "", false, test_timeouts()).unwrap();
    let pulled =
        pull(&fixture.store, &hub, &plan(&fixture.store, &hub, MODEL).await, 1, Arc::new(|_| {}))
            .await;
    assert!(pulled.unwrap_err().to_string().contains("set HF_TOKEN"));
    assert_eq!(mock.requests()[0].header("authorization"), None);
}

#[tokio::test]
async fn a_pull_fails_after_six_attempts() {
    let always = |reply: HubReply| (0..50).map(move |_| reply.clone());
    for (reply, reason) in [(status(503), "HTTP 503"), (HubReply::Truncated(10), "")] {
        let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, always(reply)));
        let error = fixture.pull(&mock).await.unwrap_err().to_string();
        assert!(error.contains("failed after 6 attempts") && error.contains(reason), "{error}");
        assert_eq!(mock.requests().len(), 6);
    }
    // The hub is unreachable.
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let unreachable_hub = MockHub { address: listener.local_addr().unwrap(), ..mock };
    drop(listener);
    let error = fixture.pull(&unreachable_hub).await.unwrap_err().to_string();
    assert!(error.contains("failed after 6 attempts"), "{error}");
}

#[tokio::test]
async fn a_redirect_loop_is_abandoned() {
    let (fixture, mock) =
        (StoreFixture::new(), MockHub::serve(MODEL, (0..50).map(|_| redirect("/round"))));
    let error = fixture.pull(&mock).await.unwrap_err().to_string();
    assert!(error.contains("more than 5 times"), "{error}");
    assert_eq!(mock.requests().len(), 6);
}

#[tokio::test]
async fn low_disk_space_prevents_or_stops_a_download() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let size = MODEL.len() as u64;
    // One byte too few above the free-space minimum.
    let store = ModelStore::new(fixture.dir.path(), 1000)
        .with_free_disk_space_fn(move |_| Some(size + 999));
    let hub = HubClient::new(&mock.url(), "", false, test_timeouts()).unwrap();
    let pulled = pull(&store, &hub, &plan(&store, &hub, MODEL).await, 1, Arc::new(|_| {})).await;
    assert!(matches!(pulled.unwrap_err(), ModelStoreError::DiskFull(_)));
    assert!(mock.requests().is_empty());

    // Another program fills the disk meanwhile.
    let checks = AtomicU64::new(0);
    let free_space = move |_: &std::path::Path| {
        Some(if checks.fetch_add(1, Ordering::Relaxed) == 0 { size + 1000 } else { 999 })
    };
    let store = ModelStore::new(fixture.dir.path(), 1000).with_free_disk_space_fn(free_space);
    let pulled = pull(&store, &hub, &plan(&store, &hub, MODEL).await, 1, Arc::new(|_| {})).await;
    assert!(matches!(pulled.unwrap_err(), ModelStoreError::DiskFull(_)));
    assert_eq!(mock.requests().len(), 1);
    // The partial download is kept for when there is space again.
    fixture.pull(&mock).await.unwrap();
    assert!(mock.requests()[1].header("range").is_some());
}

#[tokio::test]
async fn offline_mode_makes_no_requests_and_finds_installed_models() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let hub = HubClient::new(&mock.url(), "", true, test_timeouts()).unwrap();
    let ignore_progress = || Arc::new(|_| {});
    let error =
        pull(&fixture.store, &hub, &plan(&fixture.store, &hub, MODEL).await, 1, ignore_progress())
            .await
            .unwrap_err()
            .to_string();
    assert!(error.contains("offline") && error.contains("bizra models import"), "{error}");
    assert!(mock.requests().is_empty());
    fixture.pull(&mock).await.unwrap();
    pull(&fixture.store, &hub, &plan(&fixture.store, &hub, MODEL).await, 1, ignore_progress())
        .await
        .unwrap();
    assert_eq!(mock.requests().len(), 1);
}

#[tokio::test]
async fn a_non_model_file_is_rejected_despite_a_matching_digest() {
    let other = TinyGguf::new("clip").bytes();
    for (bytes, reason) in [
        (b"<html>not found</html>".to_vec(), "does not begin with GGUF"),
        (MODEL[..MODEL.len() / 2].to_vec(), "download it again"),
        (other, "a vision projector, not a model"),
    ] {
        let (fixture, mock) = (StoreFixture::new(), MockHub::serve(&bytes, []));
        let error = fixture.pull_with(&mock, &bytes, test_timeouts()).await.unwrap_err();
        assert!(matches!(&error, ModelStoreError::NotAModel { .. }), "{error}");
        assert!(error.to_string().contains(reason), "{error}");
        assert!(fixture.files().is_empty(), "{:?}", fixture.files());
    }
}

#[tokio::test]
async fn dropping_a_pull_cancels_it() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, [HubReply::Hang(1_500_000)]));
    let pulling = fixture.pull(&mock);
    tokio::time::timeout(Duration::from_millis(500), pulling).await.unwrap_err();
    // The lock is released as soon as the pull's thread notices the cancellation.
    fixture.pull(&mock).await.unwrap();
    assert_eq!(mock.requests().len(), 2);
}
