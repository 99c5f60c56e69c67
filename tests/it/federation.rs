//! Tests of the supervised consensus and gossip actors of a single node, including across restarts.

mod conditions;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bizra_domain::consensus::ConsensusStats;
use bizra_domain::federation::{
    PatternProposal, ProposalDraft, ProposalOutcome, ProposalPageRequest, ProposalRetentionLimits,
    RecordedProposal,
};
use bizra_domain::gossip::P2pNetworkSnapshot;
use bizra_gates::constitution::Constitution;
use bizra_omega::actors::consensus::{self, ConsensusActor};
use bizra_omega::actors::gossip;
use bizra_omega::actors::identity::{self, IdentityActor};
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::messages::addr::{Addr, Reply};
use bizra_omega::messages::consensus::{ConsensusError, ConsensusMsg};
use bizra_omega::messages::event::{ConsensusEvent, Event, EventOrLag, FederationEvent, Topic};
use bizra_omega::messages::gossip::GossipMsg;
use bizra_omega::messages::identity::IdentityMsg;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor, SupervisorSettings};
use bizra_proof::identity::IdentityInfo;
use bizra_store::Store;
use bizra_store::keystore::Keystore;

use crate::support::*;

const NOW_MS: i64 = 1_767_225_600_123;

fn fixed_now_ms() -> i64 {
    NOW_MS
}

/// Settings and directory of a test node, which outlive its actors.
struct FederationSetup {
    dir: tempfile::TempDir,
    constitution: Constitution,
    limits: ProposalRetentionLimits,
    now_ms: fn() -> i64,
    free_bytes_min: u64,
}

impl Default for FederationSetup {
    fn default() -> Self {
        Self {
            dir: tempfile::tempdir().unwrap(),
            constitution: Constitution::default(),
            limits: ProposalRetentionLimits::default(),
            now_ms: fixed_now_ms,
            free_bytes_min: 0,
        }
    }
}

struct Node {
    root: RootSupervisor,
    settings: SupervisorSettings,
    identity: Addr<IdentityMsg>,
    gossip: Addr<GossipMsg>,
    consensus: Addr<ConsensusMsg>,
    store: Arc<Store>,
    dir: tempfile::TempDir,
}

async fn start_node(setup: FederationSetup) -> Node {
    let FederationSetup { dir, constitution, limits, now_ms, free_bytes_min } = setup;
    let mut settings = settings();
    // Cap the backoff, or the constantly killed actors would be down most of the time.
    settings.restart_policy.backoff.delay_max = std::time::Duration::from_millis(50);
    let metrics = &settings.metrics;
    let keystore = Arc::new(Keystore::new(dir.path()));
    let make_actor = move || IdentityActor { keystore: Arc::clone(&keystore) };
    let (identity_child, identity) =
        ChildSpec::for_actor(identity::NAME, permanent(), SECOND, 256, metrics, make_actor);
    let store = Arc::new(Store::open(dir.path(), free_bytes_min).unwrap());
    let (events, meter) = (settings.events.clone(), metrics.federation_meter());
    let gates = GateRunner::new(constitution, metrics);
    let gossip_actor = gossip(&settings, &identity, &gates, &store);
    let (gossip_child, gossip) =
        ChildSpec::for_actor(gossip::NAME, permanent(), SECOND, 64, metrics, move || {
            gossip_actor.clone()
        });
    let consensus_actor = ConsensusActor {
        shared: crate::support::standalone_chain(),
        identity: identity.clone(),
        gates,
        store: Arc::clone(&store),
        retention: limits,
        now_ms,
        events,
        meter,
    };
    let make_actor = move || consensus_actor.clone();
    let (consensus_child, consensus) =
        ChildSpec::for_actor(consensus::NAME, permanent(), SECOND, 64, metrics, make_actor);
    let children = vec![identity_child, gossip_child, consensus_child];
    let root = root(&settings, children).await;
    Node { root, settings, identity, gossip, consensus, store, dir }
}

fn proposal(number: u64) -> PatternProposal {
    proposal_with_content(number, &format!("Pattern {number}: ask before you act."))
}

fn proposal_with_content(number: u64, content: &str) -> PatternProposal {
    let draft = ProposalDraft {
        pattern_id: format!("pat_{number}"),
        pattern_embedding: vec![0.5, -0.25, 1.0],
        source_node: "ab".repeat(16),
        confidence: 0.97,
        content: Some(content.to_owned()),
    };
    PatternProposal::new(draft).unwrap()
}

impl Node {
    async fn call_consensus<T: Send>(
        &self,
        make_message: impl Fn(Reply<T>) -> ConsensusMsg + Send,
    ) -> T {
        self.consensus.call(test_deadline(), make_message).await.unwrap()
    }

    async fn propose(
        &self,
        proposal: &PatternProposal,
    ) -> Result<RecordedProposal, ConsensusError> {
        let proposal = Box::new(proposal.clone());
        self.call_consensus(|reply| ConsensusMsg::Propose { proposal: proposal.clone(), reply })
            .await
    }

    async fn find(&self, proposal: &PatternProposal) -> Option<RecordedProposal> {
        let id = proposal.id();
        self.call_consensus(|reply| ConsensusMsg::Find { id, reply }).await.unwrap()
    }

    async fn list(&self) -> Vec<RecordedProposal> {
        let page = ProposalPageRequest { limit: 1000, after: None };
        self.call_consensus(|reply| ConsensusMsg::List { page, reply }).await.unwrap()
    }

    async fn decisions(&self) -> ConsensusStats {
        self.consensus.decisions(test_deadline()).await.unwrap().unwrap()
    }

    async fn active_identity(&self) -> IdentityInfo {
        self.identity.active(test_deadline()).await.unwrap()
    }

    fn metrics(&self) -> String {
        self.settings.metrics.encode().unwrap()
    }

    /// Stops the node and returns its directory.
    async fn stop(self) -> tempfile::TempDir {
        self.root.shutdown(5 * SECOND).await;
        self.store.close();
        self.dir
    }
}

#[tokio::test]
async fn a_standalone_node_reports_no_peers() {
    let node = start_node(FederationSetup::default()).await;
    let mut events = node.settings.events.subscribe(Topic::Federation);
    for fault in [None, Some(InjectableFault::Panic), Some(InjectableFault::Kill)] {
        if let Some(fault) = fault {
            inject_fault(&node.root, gossip::NAME, fault).await;
            let Some(EventOrLag::Event(published)) = events.next().await else {
                panic!("expected an event")
            };
            let Event::Federation(FederationEvent::Started { connected, peers, .. }) =
                published.event
            else {
                panic!("{published:?}")
            };
            assert_eq!((connected, peers), (false, 0));
        }
        let view = node.gossip.view(test_deadline()).await.unwrap();
        assert_eq!(view, P2pNetworkSnapshot::standalone(7946));
    }
    assert!(node.metrics().contains("bizra_federation_peers 0"), "{}", node.metrics());
}

#[tokio::test]
async fn a_single_validator_commits_verifiable_decisions() {
    let node = start_node(FederationSetup::default()).await;
    let mut events = node.settings.events.subscribe(Topic::Consensus);
    assert_eq!(node.decisions().await, ConsensusStats { height: 0, patterns: 0 });
    let key = node.active_identity().await.public_key;
    for number in 1..=3 {
        let record = node.propose(&proposal(number)).await.unwrap();
        assert_eq!((record.status(), record.commit_height()), ("committed", Some(number)));
        assert_eq!((record.quorum_needed(), record.votes_received()), (1, 1));
        assert_eq!(record.proposal, proposal(number));
        // The serialized record alone is enough to verify it.
        let parsed = RecordedProposal::from_json(&record.to_json()).unwrap();
        parsed.verify().unwrap();
        let ProposalOutcome::CommittedSolo(certificate) = &parsed.outcome else {
            panic!("{parsed:?}")
        };
        assert_eq!(*certificate.validator(), key);
        assert_eq!(certificate.constitution_digest(), Constitution::default().digest());
        assert_eq!(certificate.to_json()["mode"], "solo");
        // Proposing again returns the same record.
        assert_eq!(node.propose(&proposal(number)).await.unwrap(), record);
        assert_eq!(node.find(&proposal(number)).await, Some(record.clone()));
        let (id, status) = (record.id().to_string(), "committed");
        for expected in [
            ConsensusEvent::Proposal {
                proposal_id: id.clone(),
                pattern_id: format!("pat_{number}"),
            },
            ConsensusEvent::Decided { proposal_id: id, status, height: Some(number) },
        ] {
            let Some(EventOrLag::Event(published)) = events.next().await else {
                panic!("expected an event")
            };
            assert_eq!(published.event, Event::Consensus(expected));
        }
    }
    assert_eq!(node.decisions().await, ConsensusStats { height: 3, patterns: 3 });
    let heights: Vec<_> = node.list().await.iter().map(RecordedProposal::commit_height).collect();
    assert_eq!(heights, [Some(3), Some(2), Some(1)], "newest first");
    assert_eq!(node.find(&proposal(9)).await, None);
    let metrics = node.metrics();
    for line in [
        "bizra_consensus_height 3",
        "bizra_consensus_proposals_total{outcome=\"committed\"} 3",
        "bizra_consensus_proposals_total{outcome=\"repeated\"} 3",
    ] {
        assert!(metrics.contains(line), "{line}: {metrics}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_proposals_are_each_decided_once() {
    let node = Arc::new(start_node(FederationSetup::default()).await);
    let tasks: Vec<_> = (0..60)
        .map(|number| {
            let node = Arc::clone(&node);
            // Submit each proposal three times.
            tokio::spawn(async move { node.propose(&proposal(number / 3)).await.unwrap() })
        })
        .collect();
    let mut heights = Vec::new();
    for task in tasks {
        let record = task.await.unwrap();
        heights.push((record.id(), record.commit_height().unwrap()));
    }
    heights.sort_unstable();
    heights.dedup();
    let heights: BTreeSet<u64> = heights.into_iter().map(|(_, height)| height).collect();
    assert!(heights.into_iter().eq(1..=20));
}

#[tokio::test]
async fn a_proposal_that_fails_the_gates_is_rejected_and_not_stored() {
    let node = start_node(FederationSetup::default()).await;
    let secret = "AKIAQX7C5WTRB3DKM2LF";
    let leaking = proposal_with_content(1, &format!("Use the key {secret} for the upload."));
    let record = node.propose(&leaking).await.unwrap();
    let ProposalOutcome::Rejected { code, reason } = &record.outcome else { panic!("{record:?}") };
    assert_eq!(code, "RejectGateIhsan");
    assert!(reason.contains("harm"), "{reason}");
    assert_eq!(
        (record.status(), record.commit_height(), record.votes_received()),
        ("rejected", None, 0)
    );
    assert_eq!(record.gate_receipt["passed"], false);
    assert_eq!(record.id(), leaking.id(), "its hash is in its id");
    assert!(record.verify().is_err(), "nothing was decided");
    assert_eq!(node.propose(&leaking).await.unwrap(), record, "again the same answer");
    assert_eq!(node.decisions().await.height, 0);
    // The next proposal is the first decision.
    assert_eq!(node.propose(&proposal(2)).await.unwrap().commit_height(), Some(1));
    assert!(node.metrics().contains("bizra_consensus_proposals_total{outcome=\"rejected\"} 1"));
    let dir = node.stop().await;
    let bytes = std::fs::read(dir.path().join("node.redb")).unwrap();
    assert!(
        !bytes.windows(secret.len()).any(|part| part == secret.as_bytes()),
        "the secret was written to disk"
    );
}

#[tokio::test]
async fn a_harmful_name_is_not_stored() {
    let node = start_node(FederationSetup::default()).await;
    let proposal_named = |name: &str| {
        let (pattern_embedding, source_node) = (vec![0.5], "ab".repeat(16));
        let pattern_id = name.to_owned();
        let draft = ProposalDraft {
            pattern_id,
            pattern_embedding,
            source_node,
            confidence: 1.0,
            content: None,
        };
        PatternProposal::new(draft).unwrap()
    };
    let secret = proposal_named("AKIAQX7C5WTRB3DKM2LF");
    let result = node.propose(&secret).await;
    assert!(matches!(result, Err(ConsensusError::Refused { .. })), "{result:?}");
    assert_eq!(node.find(&secret).await, None);
    // Ordinary names are not flagged as harmful.
    for name in ["pat_0123456789abcdef", "greeting:v2", "a.b-c_d"] {
        assert_eq!(
            node.propose(&proposal_named(name)).await.unwrap().status(),
            "committed",
            "{name}"
        );
    }
}

#[tokio::test]
async fn acknowledged_proposals_survive_every_fault() {
    let node = start_node(FederationSetup::default()).await;
    let mut acknowledged = Vec::new();
    for (number, fault) in (1..).zip([
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
    ]) {
        acknowledged.push(node.propose(&proposal(number)).await.unwrap());
        inject_fault(&node.root, consensus::NAME, fault).await;
        for record in &acknowledged {
            assert_eq!(node.find(&record.proposal).await.as_ref(), Some(record), "{fault:?}");
            assert_eq!(&node.propose(&record.proposal).await.unwrap(), record, "{fault:?}");
        }
    }
    assert_eq!(node.decisions().await.height, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heights_have_no_gap_while_the_actors_are_killed_all_the_time() {
    let node = Arc::new(start_node(FederationSetup::default()).await);
    let stop = Arc::new(AtomicBool::new(false));
    let proposers: Vec<_> = (0..4_u64)
        .map(|proposer| {
            let (node, stop) = (Arc::clone(&node), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut acknowledged = Vec::new();
                let mut number = proposer;
                while !stop.load(Ordering::SeqCst) {
                    acknowledged.push(node.propose(&proposal(number)).await.unwrap());
                    number += 4;
                }
                acknowledged
            })
        })
        .collect();
    let mut faults = 0;
    while faults < 36 {
        let name = [consensus::NAME, identity::NAME][faults % 2];
        let fault =
            [InjectableFault::Kill, InjectableFault::Panic, InjectableFault::Error][faults / 2 % 3];
        // Fails while the actor is between two incarnations.
        if node
            .root
            .addr()
            .inject_fault(test_deadline(), name.to_owned(), fault)
            .await
            .unwrap()
            .is_ok()
        {
            faults += 1;
        }
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    stop.store(true, Ordering::SeqCst);
    let mut acknowledged = Vec::new();
    for proposer in proposers {
        acknowledged.extend(proposer.await.unwrap());
    }
    assert!(acknowledged.len() > 8, "{}", acknowledged.len());
    let mut heights = BTreeSet::new();
    for record in &acknowledged {
        record.verify().unwrap();
        assert_eq!(node.find(&record.proposal).await.as_ref(), Some(record));
        assert!(heights.insert(record.commit_height().unwrap()), "two decisions have one height");
    }
    assert!(heights.into_iter().eq(1..=node.decisions().await.height));
}
