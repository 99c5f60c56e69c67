//! Tests of the supervised gate-chain actor: verdicts, sender penalties and constitution reloads, including across
//! restarts.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bizra_gates::constitution::{Constitution, DEFAULT_TOML};
use bizra_gates::gate::{ContentMetadata, GateCheckReceipt, GateInput};
use bizra_gates::profile::GateProfile;
use bizra_gates::score::Score;
use bizra_omega::actors::gate_chain::{self, GateChainActor};
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::messages::addr::{Addr, Reply};
use bizra_omega::messages::gate_chain::{BATCH_MAX, ConstitutionReloadError, GateChainMsg};
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use bizra_proof::identity::NodeKey;
use bizra_proof::reject::RejectCode;
use bizra_store::Store;
use proptest::prelude::*;

use crate::support::*;

/// Text that leaks a private key.
const LEAK: &str = "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp\n\
                    -----END PRIVATE KEY-----\n";

struct GatesFixture {
    root: RootSupervisor,
    gates: Addr<GateChainMsg>,
    dir: tempfile::TempDir,
}

async fn start_gates() -> GatesFixture {
    let dir = tempfile::tempdir().unwrap();
    start_gates_in(dir, Constitution::default(), None).await
}

async fn start_gates_in(
    dir: tempfile::TempDir,
    constitution: Constitution,
    constitution_path: Option<PathBuf>,
) -> GatesFixture {
    let settings = settings();
    let store = Arc::new(Store::open(dir.path(), 0).unwrap());
    let gates = GateRunner::new(constitution, &settings.metrics);
    let actor = GateChainActor { constitution_path, ..gate_chain_actor(&gates, &store) };
    let make_actor = move || actor.clone();
    let (child, gates) = ChildSpec::for_actor(
        gate_chain::NAME,
        permanent(),
        SECOND,
        256,
        &settings.metrics,
        make_actor,
    );
    GatesFixture { root: root(&settings, vec![child]).await, gates, dir }
}

impl GatesFixture {
    async fn call<T: Send>(&self, make_message: impl Fn(Reply<T>) -> GateChainMsg + Send) -> T {
        self.gates.call(test_deadline(), make_message).await.unwrap()
    }

    async fn check(&self, profile: GateProfile, inputs: Vec<GateInput>) -> Vec<GateCheckReceipt> {
        self.call(|reply| GateChainMsg::Check { profile, inputs: inputs.clone(), reply })
            .await
            .receipts
    }

    /// Runs admission for a message from the peer with this number.
    async fn admit(&self, peer: u8, content: &str) -> GateCheckReceipt {
        let input = Box::new(peer_message(peer, content));
        let profile = GateProfile::PeerMessage;
        self.call(|reply| GateChainMsg::Admit { profile, input: input.clone(), reply }).await
    }

    async fn reload(&self) -> Result<Arc<Constitution>, ConstitutionReloadError> {
        self.call(|reply| GateChainMsg::Reload { reply }).await
    }

    async fn version(&self) -> String {
        self.call(|reply| GateChainMsg::Constitution { reply }).await.version().to_owned()
    }
}

fn peer_message(peer: u8, content: &str) -> GateInput {
    let sender = Some(*NodeKey::from_secret(&[peer; 32]).public_key());
    let metadata = Some(Box::new(ContentMetadata { sender, ..ContentMetadata::default() }));
    GateInput { metadata, ..GateInput::from_plain_text(content.to_owned()) }
}

fn input_with_scores(content: impl Into<bytes::Bytes>, score: f64) -> GateInput {
    let claim = Some(Score::try_from(score).unwrap());
    GateInput { snr_claim: claim, ihsan_claim: claim, ..GateInput::from_plain_text(content) }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_sender_of_harmful_content_is_penalized() {
    let fixture = start_gates().await;
    assert!(fixture.admit(1, "hello").await.passed());
    // Each message costs 0.25 trust, and the minimum is 0.25.
    for _ in 0..4 {
        let receipt = fixture.admit(1, LEAK).await;
        assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateIhsan));
    }
    let receipt = fixture.admit(1, "hello").await;
    assert_eq!(
        receipt.rejection_code(),
        Some(RejectCode::RejectGateRate),
        "{:?}",
        receipt.rejection_reason()
    );
    assert!(fixture.admit(2, "hello").await.passed());
    // A check never penalizes the sender, whatever the content.
    let receipts = fixture.check(GateProfile::PeerMessage, vec![peer_message(2, LEAK); 9]).await;
    assert!(receipts.iter().all(|receipt| !receipt.passed()));
    assert!(fixture.admit(2, "hello").await.passed());
}

#[tokio::test(flavor = "multi_thread")]
async fn penalties_survive_restarts() {
    let fixture = start_gates().await;
    for fault in [
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Kill,
        InjectableFault::Stop,
    ] {
        fixture.admit(1, LEAK).await;
        inject_fault(&fixture.root, gate_chain::NAME, fault).await;
    }
    let receipt = fixture.admit(1, "hello").await;
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateRate));
    // The penalty also survives a node restart, because it is persisted.
    let GatesFixture { root, gates, dir } = fixture;
    root.shutdown(5 * SECOND).await;
    drop((root, gates));
    // Tasks that are still shutting down hold the store a moment longer.
    until(|| Store::open(dir.path(), 0).is_ok()).await;
    let fixture = start_gates_in(dir, Constitution::default(), None).await;
    let receipt = fixture.admit(1, "hello").await;
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateRate));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_constitution_can_impose_a_cooldown() {
    let offset = DEFAULT_TOML.find("HARM_001").unwrap();
    let (before, after) = DEFAULT_TOML.split_at(offset);
    let penalty = "{ kind = \"trust\", amount = 0.25 }";
    let after = after.replacen(penalty, "{ kind = \"cooldown\", seconds = 3600 }", 1);
    let constitution = Constitution::parse("site", &format!("{before}{after}")).unwrap();
    let fixture = start_gates_in(tempfile::tempdir().unwrap(), constitution, None).await;
    fixture.admit(1, LEAK).await;
    let receipt = fixture.admit(1, "hello").await;
    assert_eq!(receipt.rejection_code(), Some(RejectCode::RejectGateRate));
    assert!(
        receipt.rejection_reason().unwrap().contains("cooldown"),
        "{:?}",
        receipt.rejection_reason()
    );
}

fn write_constitution(path: &Path, version: &str, threshold: &str) {
    let text = DEFAULT_TOML.replace("\"1.0.0\"", &format!("\"{version}\""));
    let text = text.replace("threshold = 0.85", &format!("threshold = {threshold}"));
    std::fs::write(path, text).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_constitution_reload_is_atomic() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("site.toml");
    write_constitution(&path, "1.0.0", "0.85");
    let fixture = start_gates_in(dir, Constitution::default(), Some(path.clone())).await;
    let passes = async || {
        fixture.check(GateProfile::Check, vec![input_with_scores("text", 0.96)]).await[0].passed()
    };
    assert!(passes().await);

    write_constitution(&path, "1.0.1", "0.97");
    assert_eq!(fixture.reload().await.unwrap().version(), "1.0.1");
    assert!(!passes().await);
    inject_fault(&fixture.root, gate_chain::NAME, InjectableFault::Panic).await;
    assert_eq!(fixture.version().await, "1.0.1", "it outlives the actor");
    assert!(!passes().await);

    // A lower or equal version, invalid text or a missing file changes nothing and reports the reason.
    write_constitution(&path, "1.0.1", "0.85");
    assert!(fixture.reload().await.unwrap_err().to_string().contains("higher than 1.0.1"));
    write_constitution(&path, "1.0.2", "2.0");
    assert!(fixture.reload().await.unwrap_err().to_string().contains("between 0 and 1"));
    std::fs::write(&path, "version = ").unwrap();
    assert!(matches!(fixture.reload().await, Err(ConstitutionReloadError::Document(_))));
    std::fs::remove_file(&path).unwrap();
    let error = fixture.reload().await.unwrap_err();
    assert!(
        matches!(&error, ConstitutionReloadError::File(text) if text.contains("site.toml")),
        "{error}"
    );
    assert_eq!(fixture.version().await, "1.0.1");
    assert!(!passes().await);

    write_constitution(&path, "1.1.0", "0.85");
    fixture.reload().await.unwrap();
    assert!(passes().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_built_in_constitution_is_not_reloaded() {
    assert_eq!(start_gates().await.reload().await, Err(ConstitutionReloadError::BuiltIn));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_uses_one_constitution_despite_a_concurrent_reload() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("site.toml");
    let fixture = Arc::new(start_gates_in(dir, Constitution::default(), Some(path.clone())).await);
    let reload_task = tokio::spawn({
        let fixture = Arc::clone(&fixture);
        async move {
            for patch in 1..50 {
                write_constitution(&path, &format!("1.0.{patch}"), "0.85");
                fixture.reload().await.unwrap();
            }
        }
    });
    while !reload_task.is_finished() {
        let receipts =
            fixture.check(GateProfile::Check, vec![input_with_scores("x", 1.0); 200]).await;
        let first = receipts[0].constitution_digest();
        assert!(receipts.iter().all(|receipt| receipt.constitution_digest() == first));
    }
    reload_task.await.unwrap();
    assert_eq!(fixture.version().await, "1.0.49");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_is_bounded() {
    let fixture = start_gates().await;
    let full =
        fixture.check(GateProfile::Check, vec![input_with_scores("x", 1.0); BATCH_MAX]).await;
    assert!(full.len() == BATCH_MAX && full.iter().all(GateCheckReceipt::passed));
    let oversized =
        fixture.check(GateProfile::Check, vec![input_with_scores("x", 1.0); BATCH_MAX + 1]).await;
    assert_eq!(oversized.len(), BATCH_MAX + 1);
    assert!(
        oversized.iter().all(|receipt| receipt.rejection_code() == Some(RejectCode::RejectQuota))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]
    #[test]
    fn a_batch_matches_single_calls(
        batch in proptest::collection::vec(("[a-z @.]{0,40}|\\PC{0,200}", 0.8..=1.0f64), 1..100),
    ) {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async {
            let fixture = start_gates().await;
            let inputs: Vec<_> =
                batch.into_iter().map(|(content, score)| input_with_scores(content, score)).collect();
            let batched = fixture.check(GateProfile::Check, inputs.clone()).await;
            for (input, receipt) in inputs.into_iter().zip(batched) {
                let single = fixture.check(GateProfile::Check, vec![input]).await;
                assert_eq!(single, [receipt]);
            }
        });
    }
}
