//! Tests of federated inference: nodes on separate addresses that join by invitation and use each other's models,
//! including a malicious member.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use bizra_config::Config;
use bizra_domain::gossip::roster::{MemberRole, Roster, SignedPeerRecord, public_key_from_peer_id};
use bizra_domain::gossip::wire::{
    INFERENCE_PROTOCOL, Invitation, MEMBERSHIP_PROTOCOL, MembershipRequest, MembershipResponse,
    PeerInferenceChunk, PeerInferenceRequest, PeerReportedState, SharedModel,
};
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_domain::ledger::{LOCAL_MACHINE, LedgerEntry, UsageCounters, member_account_name};
use bizra_omega::node::{self, Node};
use bizra_os::clock;
use bizra_p2p::{P2pError, P2pNetwork};
use bizra_proof::bytes::from_hex;
use bizra_proof::digest::Digest;
use bizra_proof::envelope::{EnvelopeDraft, EnvelopeId};
use bizra_proof::identity::{NodeKey, SignaturePurpose};
use bizra_proof::question::Salt;
use bizra_store::Store;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::live::{self, Client, SECOND};

mod agent_migration;
mod byzantine;
mod chain;
mod continuation;
mod models;
mod trust;

/// A test node in the federation.
struct Machine {
    node: Node,
    client: Client,
    dir: TempDir,
    host: IpAddr,
}

fn config(dir: &Path, host: IpAddr) -> Config {
    let mut config = live::config(dir);
    config.gossip.host = host;
    config.gossip.port = 0;
    config.hunter.interval_ms = 1000;
    config
}

/// Starts a node reachable at 127.0.0.`last_octet`, with either a model or only the demo model.
async fn start_machine(last_octet: u8, has_model: bool) -> Machine {
    start_machine_with(last_octet, has_model, |_| ()).await
}

/// Like [`start_machine`]. `prepare` gets the model's file before the node has read it.
async fn start_machine_with(
    last_octet: u8,
    has_model: bool,
    prepare: impl FnOnce(&std::path::Path),
) -> Machine {
    let dir = tempfile::tempdir().unwrap();
    if has_model {
        std::fs::create_dir(dir.path().join("models")).unwrap();
        let model = concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf");
        std::fs::copy(model, dir.path().join("models/story.gguf")).unwrap();
        prepare(&dir.path().join("models/story.gguf"));
    }
    let host = IpAddr::from([127, 0, 0, last_octet]);
    let node = node::start(config(dir.path(), host)).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    Machine { node, client, dir, host }
}

impl Machine {
    async fn invite(&self, uses: u32) -> String {
        self.invite_as(MemberRole::Member, uses).await
    }

    async fn invite_as(&self, role: MemberRole, uses: u32) -> String {
        let (status, created) = self
            .client
            .post("/federation/invitations", &json!({ "uses": uses, "role": role }))
            .await;
        assert_eq!(status, 200, "{created}");
        created["invitation"].as_str().unwrap().to_owned()
    }

    async fn join(&self, invitation: &str) -> (u16, Value) {
        self.client.post("/federation/join", &json!({ "invitation": invitation })).await
    }

    async fn peers(&self) -> Vec<Value> {
        let (_, answer) = self.client.get("/federation/peers").await;
        answer["peers"].as_array().unwrap().clone()
    }

    async fn generate(&self, body: Value) -> (u16, Value) {
        let mut request = json!({ "prompt": "Once upon a time", "max_tokens": 8 });
        request.as_object_mut().unwrap().extend(body.as_object().unwrap().clone());
        self.client.post("/inference/generate", &request).await
    }

    /// Waits until the list of peers satisfies `predicate`.
    async fn wait_for_peers(&self, description: &str, predicate: impl Fn(&[Value]) -> bool) {
        for _ in 0..300 {
            if predicate(&self.peers().await) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("timed out waiting for {description}: {:#?}", self.peers().await);
    }
}

fn has_model(peer: &Value) -> bool {
    peer["state"] == "alive" && !peer["models"].as_array().unwrap().is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_laptop_uses_the_model_of_a_desktop_and_proves_whose_answer_it_is() {
    let (desktop, laptop) = tokio::join!(start_machine(2, true), start_machine(3, false));
    let (_, solo_status) = laptop.client.get("/federation/status").await;
    assert_eq!((&solo_status["mode"], &solo_status["connected"]), (&json!("solo"), &json!(false)));
    let invitation = desktop.invite(1).await;
    let (status, joined) = laptop.join(&invitation).await;
    assert_eq!(status, 200, "{joined}");
    laptop.wait_for_peers("the desktop's model", |peers| peers.iter().any(has_model)).await;
    desktop.wait_for_peers("the laptop", |peers| peers.len() == 1).await;
    let (_, second_join) = start_machine(4, false).await.join(&invitation).await;
    assert_eq!(
        second_join["code"], "FEDERATION_REFUSED",
        "an invitation admits once: {second_join}"
    );
    assert_eq!(
        second_join["error"].as_str().unwrap().matches("refused").count(),
        1,
        "{second_join}"
    );

    // No setting is needed, since the laptop has only the demo model.
    for body in [json!({}), json!({ "tier": "pool" })] {
        let (status, answer) = laptop.generate(body.clone()).await;
        assert_eq!((status, &answer["tier"]), (200, &json!("Pool")), "{body}: {answer}");
        let parent = &answer["envelope"]["provenance"][0];
        let id = parent["id"].as_str().unwrap();
        let (status, parent_envelope) = desktop.client.get(&format!("/pci/envelope/{id}")).await;
        assert_eq!(status, 200, "the desktop made the parent: {parent_envelope}");
        let (_, verdict) = laptop.client.post("/pci/envelope/verify", &answer).await;
        assert_eq!(verdict["valid"], true, "{verdict}");
    }
    // The desktop has a model of its own and uses that.
    let (_, answer) = desktop.generate(json!({})).await;
    assert_eq!(answer["tier"], "Edge", "{answer}");

    // The desktop generates a new identity that is not linked to the old one.
    let (status, identity) = desktop.client.post("/identity/generate", &json!({})).await;
    assert_eq!(status, 200, "{identity}");
    // It signs with the new key before the laptop has learned of it.
    let (status, answer) = laptop.generate(json!({ "tier": "pool" })).await;
    assert_eq!((status, &answer["tier"]), (200, &json!("Pool")), "{answer}");
    let is_new = |peers: &[Value]| peers[0]["node_id"] == identity["node_id"];
    laptop.wait_for_peers("the desktop's new identity", is_new).await;
    assert_eq!(laptop.peers().await[0]["bad_answers"], 0);

    let Machine { node, dir, host, .. } = desktop;
    node.shutdown().await;
    // Dropping the node releases its directory lock.
    drop(node);
    let (status, answer) = laptop.generate(json!({ "tier": "pool" })).await;
    assert_eq!(status, 503, "{answer}");
    laptop.wait_for_peers("the loss of the desktop", |peers| peers[0]["state"] != "alive").await;
    assert_eq!(laptop.peers().await[0]["unavailable_reason"], "nothing_listens");
    // The demo model is not used as a fallback, but answers when requested by name.
    for body in [json!({}), json!({ "tier": "pool" }), json!({ "tier": "local" })] {
        let (status, answer) = laptop.generate(body.clone()).await;
        let reason = answer["error"].as_str().unwrap();
        assert!(status == 503 && reason.contains("bizra models pull"), "{body}: {answer}");
    }
    let (status, answer) = laptop.generate(json!({ "model": "bizra-demo" })).await;
    assert_eq!((status, &answer["tier"]), (200, &json!("Edge")), "{answer}");

    // After a restart the desktop remembers its federation and is rediscovered.
    let restarted = node::start(config(dir.path(), host)).await.unwrap();
    laptop.wait_for_peers("the desktop's return", |peers| peers.iter().any(has_model)).await;
    let (status, _) = laptop.client.post("/federation/leave", &json!({})).await;
    assert_eq!((status, laptop.peers().await.len()), (200, 0));
    let client = Client::new(restarted.address(), dir.path());
    let (_, remaining) = client.get("/federation/peers").await;
    assert_eq!(remaining["peers"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_discover_each_other_and_a_removed_one_is_rejected_everywhere() {
    let (one, two, three) =
        tokio::join!(start_machine(5, false), start_machine(6, false), start_machine(7, false));
    let invitation = one.invite_as(MemberRole::Admin, 2).await;
    for other in [&two, &three] {
        assert_eq!(other.join(&invitation).await.0, 200);
    }
    let is_alive =
        |peers: &[Value]| peers.len() == 2 && peers.iter().all(|peer| peer["state"] == "alive");
    for machine in [&one, &two, &three] {
        machine.wait_for_peers("all peers", is_alive).await;
    }
    let (_, status) = three.client.get("/federation/status").await;
    let id = status["node_id"].as_str().unwrap();
    let (status, removed) = two.client.delete(&format!("/federation/peers/{id}")).await.unwrap();
    assert_eq!((status, &removed["node_id"]), (200, &json!(id)));
    one.wait_for_peers("the removal", |peers| peers.len() == 1).await;
    three.wait_for_peers("its own removal", <[Value]>::is_empty).await;
    let (_, status) = three.client.get("/federation/status").await;
    assert_eq!((&status["mode"], &status["connected"]), (&json!("solo"), &json!(false)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejoined_machine_stays_a_member_despite_stale_gossip() {
    let (host, laptop) = tokio::join!(start_machine(12, false), start_machine(13, false));
    assert_eq!(laptop.join(&host.invite(1).await).await.0, 200);
    assert_eq!(laptop.client.post("/federation/leave", &json!({})).await.0, 200);
    // A third member invites it again, without informing the host yet.
    let inviter = RoguePeer::new(14);
    let host_invitation =
        Invitation::from_base64url_line(&host.invite_as(MemberRole::Admin, 1).await).unwrap();
    let join = MembershipRequest::Join {
        secret: host_invitation.secret.clone(),
        record: inviter.peer_record().await,
    };
    let mut requests = inviter.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
    let MembershipResponse::Done { members } = inviter.request(&host_invitation, &join).await
    else {
        panic!("refused")
    };
    let (roster, informs_host) = (RefCell::new(Roster::default()), Cell::new(false));
    *roster.borrow_mut() = Roster::from_join_response(members);
    let inviter_id = inviter.network.peer_id();
    let responder = async {
        while let Some((from, mut frames)) = requests.next().await {
            let Ok(request) = frames.receive_request().await else { continue };
            let answer = if let MembershipRequest::Join { record, .. } = request {
                roster
                    .borrow_mut()
                    .admit(record, MemberRole::Member, &inviter.key, clock::now_unsigned_ms())
                    .unwrap();
                MembershipResponse::Done { members: roster.borrow().entries() }
            } else {
                let sends_roster = informs_host.get() && from == host_invitation.peer_id;
                let members = sends_roster.then(|| roster.borrow().entries());
                let clock_ms = clock::now_ms();
                MembershipResponse::State(PeerReportedState {
                    members,
                    clock_ms,
                    ..PeerReportedState::default()
                })
            };
            let _ = frames.send(&answer).await;
            let _ = frames.receive::<Value>().await;
        }
    };
    let scenario = async {
        let invitation = Invitation {
            genesis: None,
            peer_id: inviter_id.clone(),
            addresses: inviter.network.advertised_addresses().await,
            secret: "00".repeat(16),
            expires_ms: clock::now_ms() + 60_000,
        };
        let (status, joined) = laptop.join(&invitation.to_base64url_line()).await;
        assert_eq!(status, 200, "{joined}");
        let is_unknown = |peer: &Value| {
            peer["note"].as_str().is_some_and(|note| note.contains("does not know yet"))
        };
        laptop.wait_for_peers("the host's old view", |peers| peers.iter().any(is_unknown)).await;
        informs_host.set(true);
        let all_alive =
            |peers: &[Value]| peers.len() == 2 && peers.iter().all(|it| it["state"] == "alive");
        laptop.wait_for_peers("all peers", all_alive).await;
        // The laptop is removed without being notified, and learns of the removal from the host.
        let (_, status) = laptop.client.get("/federation/status").await;
        let laptop_id = status["node_id"].as_str().unwrap().to_owned();
        let entries = roster.borrow().entries();
        let entry = entries.iter().find(|it| it.record.public_key.starts_with(&laptop_id)).unwrap();
        roster
            .borrow_mut()
            .remove(&entry.record.peer_id, &inviter.key, clock::now_unsigned_ms())
            .unwrap();
        laptop.wait_for_peers("its removal", <[Value]>::is_empty).await;
    };
    tokio::select! {
        () = responder => panic!("the inviter's network ended"),
        () = scenario => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_extreme_clock_reading_saturates_the_reported_skew() {
    let (host, member) = (start_machine(231, false).await, RoguePeer::new(232));
    let invitation = Invitation::from_base64url_line(&host.invite(1).await).unwrap();
    let mut requests = member.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
    let join = MembershipRequest::Join {
        secret: invitation.secret.clone(),
        record: member.peer_record().await,
    };
    member.request(&invitation, &join).await;
    let responder = async {
        while let Some((_, mut frames)) = requests.next().await {
            let _: Result<MembershipRequest, _> = frames.receive_request().await;
            let state = PeerReportedState { clock_ms: i64::MIN, ..PeerReportedState::default() };
            let _ = frames.send(&MembershipResponse::State(state)).await;
            let _ = frames.receive::<Value>().await;
        }
    };
    let shows_skew = |peers: &[Value]| peers.iter().any(|it| it["clock_ahead_ms"] == i64::MIN);
    tokio::select! {
        () = responder => panic!("the member's network stopped"),
        () = host.wait_for_peers("the clock skew", shows_skew) => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_sent_once_whatever_happens_to_its_response() {
    let (client, server) = (RoguePeer::new(15), RoguePeer::new(16));
    let mut requests = server.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
    let received = Cell::new(0);
    let drop_requests = async {
        while let Some((_, mut frames)) = requests.next().await {
            let _: MembershipRequest = frames.receive_request().await.unwrap();
            received.set(received.get() + 1);
        }
    };
    let (peer_id, addresses) =
        (server.network.peer_id(), server.network.advertised_addresses().await);
    let request = client.network.request::<MembershipResponse>(
        &peer_id,
        &addresses,
        MEMBERSHIP_PROTOCOL,
        &MembershipRequest::Removed,
    );
    let answer = tokio::select! {
        () = drop_requests => panic!("the network ended"),
        answer = request => answer.map(|(answer, _)| answer),
    };
    assert_eq!((answer, received.get()), (Err(P2pError::Closed), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_on_one_machine_keep_their_ports_in_whatever_order_they_start() {
    let host = IpAddr::from([127, 0, 0, 17]);
    let port = std::net::TcpListener::bind((host, 0)).unwrap().local_addr().unwrap().port();
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let start = async |dir: &TempDir| {
        let mut config = config(dir.path(), host);
        config.gossip.port = port;
        let node = node::start(config).await.unwrap();
        let client = Client::new(node.address(), dir.path());
        (node, client)
    };
    let listen_addrs =
        async |client: &Client| client.get("/federation/status").await.1["listen_addrs"].clone();
    let [(one, client_one), (two, client_two)] = [start(&dirs[0]).await, start(&dirs[1]).await];
    let (_, created) = client_one.post("/federation/invitations", &json!({})).await;
    let (status, joined) = client_two.post("/federation/join", &created).await;
    assert_eq!(status, 200, "{joined}");
    let ports = [listen_addrs(&client_one).await, listen_addrs(&client_two).await];
    assert_ne!(ports[0], ports[1]);
    for node in [one, two] {
        node.shutdown().await;
    }
    // Start in reverse order, while the other node's port is free.
    let (two, client_two) = start(&dirs[1]).await;
    let (one, client_one) = start(&dirs[0]).await;
    assert_eq!([listen_addrs(&client_one).await, listen_addrs(&client_two).await], ports);
    for node in [one, two] {
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_clone_of_a_member_is_detected() {
    let (host, member) = tokio::join!(start_machine(18, false), start_machine(19, false));
    assert_eq!(member.join(&host.invite(1).await).await.0, 200);
    let Machine { node, dir, host: address, .. } = member;
    node.shutdown().await;
    drop(node);
    let copy = tempfile::tempdir().unwrap();
    let from = dir.path().join(".");
    let copied = std::process::Command::new("cp").arg("-r").arg(from).arg(copy.path()).status();
    assert!(copied.unwrap().success());
    let original = node::start(config(dir.path(), address)).await.unwrap();
    let clone = node::start(config(copy.path(), IpAddr::from([127, 0, 0, 20]))).await.unwrap();
    let clients =
        [Client::new(original.address(), dir.path()), Client::new(clone.address(), copy.path())];
    let is_detected = async || {
        for client in &clients {
            if client.get("/health").await.1.to_string().contains("another node signs") {
                return true;
            }
        }
        false
    };
    for _ in 0..300 {
        if is_detected().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the clone was not detected");
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_do_not_block_other_peers() {
    let (server, client) = (RoguePeer::new(21), RoguePeer::new(22));
    let mut requests = server.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
    let address = std::net::SocketAddr::new(IpAddr::from([127, 0, 0, 21]), server.network.port());
    let mut idle_connections = Vec::new();
    for _ in 0..100 {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.23:0".parse().unwrap()).unwrap();
        idle_connections.push(socket.connect(address).await.unwrap());
    }
    let responder = async {
        let (_, mut frames) = requests.next().await.unwrap();
        let _: MembershipRequest = frames.receive_request().await.unwrap();
        frames.send(&MembershipResponse::Done { members: Vec::new() }).await.unwrap();
        std::future::pending::<()>().await;
    };
    let (peer_id, addresses) =
        (server.network.peer_id(), server.network.advertised_addresses().await);
    let request = client.network.request::<MembershipResponse>(
        &peer_id,
        &addresses,
        MEMBERSHIP_PROTOCOL,
        &MembershipRequest::Removed,
    );
    tokio::select! {
        () = responder => {}
        answer = request => assert!(answer.is_ok(), "{answer:?}"),
    }
}

/// A peer controlled by the test, which can send arbitrary protocol messages.
struct RoguePeer {
    key: NodeKey,
    network: P2pNetwork,
}

impl RoguePeer {
    fn new(last_octet: u8) -> Self {
        let network =
            P2pNetwork::start(&[last_octet; 32], IpAddr::from([127, 0, 0, last_octet]), 0).unwrap();
        Self { key: NodeKey::from_secret(&[last_octet; 32]), network }
    }

    async fn peer_record(&self) -> SignedPeerRecord {
        let mut record = SignedPeerRecord {
            public_key: self.key.public_key().to_hex(),
            peer_id: self.network.peer_id(),
            name: "stranger".to_owned(),
            addresses: self.network.advertised_addresses().await,
            version: 1,
            signature: String::new(),
            transport_signature: String::new(),
        };
        let signing_bytes = record.signing_bytes().unwrap();
        // Its transport uses the same key.
        record.signature =
            self.key.sign(SignaturePurpose::Member, &signing_bytes).signature.to_hex();
        record.transport_signature.clone_from(&record.signature);
        record
    }

    async fn request(
        &self,
        invitation: &Invitation,
        request: &MembershipRequest,
    ) -> MembershipResponse {
        let response = self.network.request(
            &invitation.peer_id,
            &invitation.addresses,
            MEMBERSHIP_PROTOCOL,
            request,
        );
        tokio::time::timeout(10 * SECOND, response).await.unwrap().unwrap().0
    }

    /// Acts as a member that alters every text after signing it. After a prompt, it first ignores `unanswered`
    /// requests.
    async fn serve_tampered_answers(self, mut unanswered: usize) {
        let (mut waiting, mut open_streams) = (None, Vec::new());
        let mut requests = self.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
        let mut prompts = self.network.accept_protocol_streams(INFERENCE_PROTOCOL).unwrap();
        loop {
            tokio::select! {
                Some((_, mut frames)) = requests.next() => {
                    if waiting.is_some() && unanswered > 0 {
                        unanswered -= 1;
                        open_streams.push(frames);
                        continue;
                    }
                    let _: MembershipRequest = frames.receive_request().await.unwrap();
                    let model = SharedModel {
                        name: "large".to_owned(),
                        parameters: None,
                        quantization: None,
                        context_length: None,
                        is_loaded: true,
                        request_kinds: vec!["chat".to_owned()], supports_tools: false,
                    };
                    let state = PeerReportedState {
                        clock_ms: clock::now_ms(),
                        models: vec![model],
                        ..PeerReportedState::default()
                    };
                    let _ = frames.send(&MembershipResponse::State(state)).await;
                }
                Some((_, mut frames)) = prompts.next() => {
                    let request: PeerInferenceRequest = frames.receive_request().await.unwrap();
                    let _ = frames.send(&PeerInferenceChunk::Text("half".to_owned())).await;
                    waiting = Some((request, frames));
                }
            }
            if unanswered == 0
                && let Some((request, mut frames)) = waiting.take()
            {
                let draft = EnvelopeDraft {
                    id: EnvelopeId(from_hex(&request.envelope_id).unwrap()),
                    timestamp_ms: clock::now_ms(),
                    ttl_s: 60,
                    audience: None,
                    provenance: vec![],
                    constitution: Digest::from([0; 32]),
                    gates: None,
                    payload: json!({ "type": "inference", "text": "yes" }),
                };
                let unsigned = draft.into_unsigned_envelope(self.key.public_key()).unwrap();
                let signed = self.key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
                let mut envelope = unsigned.attach_signature(&signed).unwrap().to_value();
                envelope["payload"]["text"] = "no".into();
                let _ = frames.send(&PeerInferenceChunk::Envelope(envelope)).await;
                open_streams.push(frames);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uninvited_peer_gets_nothing() {
    let host = start_machine(8, true).await;
    let line = host.invite(1).await;
    let invitation = Invitation::from_base64url_line(&line).unwrap();
    let non_member = RoguePeer::new(9);
    let record = non_member.peer_record().await;
    let join = |secret: &str, record: &SignedPeerRecord| MembershipRequest::Join {
        secret: secret.to_owned(),
        record: record.clone(),
    };
    let mut forged = record.clone();
    forged.name = "somebody else".to_owned();
    let mut own_roster = Roster::default();
    own_roster.admit(record.clone(), MemberRole::Admin, &non_member.key, 1).unwrap();
    let departure = own_roster.remove(&record.peer_id, &non_member.key, 2).unwrap();
    for request in [
        MembershipRequest::Sync { digest: String::new() },
        MembershipRequest::Leave { entry: Box::new(departure) },
        MembershipRequest::Removed,
        join(&"00".repeat(16), &record),
        join(&invitation.secret, &forged),
    ] {
        let answer = non_member.request(&invitation, &request).await;
        assert!(matches!(answer, MembershipResponse::Refused { .. }), "{request:?}: {answer:?}");
    }
    let request = PeerInferenceRequest {
        envelope_id: "00".repeat(16),
        request: RawInferenceRequest {
            task: Task::from_prompt("hi"),
            ..RawInferenceRequest::default()
        },
        wait_ms: 1000,
        is_streamed: true,
        salt: Salt([0; 16]),
    };
    let (peer_id, addresses) = (&invitation.peer_id, &invitation.addresses);
    let answer = non_member
        .network
        .request::<PeerInferenceChunk>(peer_id, addresses, INFERENCE_PROTOCOL, &request)
        .await;
    assert!(answer.is_err(), "{answer:?}");
    let (_, status) = host.client.get("/federation/status").await;
    assert!(status["refused_messages"].as_u64().unwrap() >= 6, "{status}");
    assert_eq!(host.peers().await.len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_alters_answers_is_detected_and_avoided() {
    let host = start_machine(10, false).await;
    let invitation = Invitation::from_base64url_line(&host.invite(1).await).unwrap();
    let rogue = RoguePeer::new(11);
    let join = MembershipRequest::Join {
        secret: invitation.secret.clone(),
        record: rogue.peer_record().await,
    };
    // Repeat as if the first response was lost: the invitation is used up, but the peer is already a member.
    for _ in 0..2 {
        assert!(matches!(rogue.request(&invitation, &join).await, MembershipResponse::Done { .. }));
    }
    let rogue_task = tokio::spawn(rogue.serve_tampered_answers(0));
    host.wait_for_peers("the rogue peer's model", |peers| peers.iter().any(has_model)).await;
    let mut attempts = 0;
    while host.peers().await[0]["backend"] != Value::Null {
        let (_, answer) = host.generate(json!({ "tier": "pool" })).await;
        assert_ne!(answer["tier"], "Pool", "{answer}");
        assert_ne!(answer["text"], "no");
        attempts += 1;
        assert!(attempts <= 20, "{:#?}", host.peers().await);
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let peer = &host.peers().await[0];
    assert!(peer["bad_answers"].as_u64() >= Some(1), "{peer}");
    rogue_task.abort();
}

/// Returns the response to a prompt whose peer ignores `unanswered` requests while working on it.
async fn generate_with_unresponsive_peer(last_octet: u8, unanswered: usize) -> Value {
    let host = start_machine(last_octet, false).await;
    let invitation = Invitation::from_base64url_line(&host.invite(1).await).unwrap();
    let member = RoguePeer::new(last_octet + 1);
    let join = MembershipRequest::Join {
        secret: invitation.secret.clone(),
        record: member.peer_record().await,
    };
    assert!(matches!(member.request(&invitation, &join).await, MembershipResponse::Done { .. }));
    let member_task = tokio::spawn(member.serve_tampered_answers(unanswered));
    host.wait_for_peers("the member's model", |peers| peers.iter().any(has_model)).await;
    let (_, answer) = host.generate(json!({ "tier": "pool" })).await;
    member_task.abort();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_hangs_mid_answer_times_out_and_a_busy_one_does_not() {
    let (hung, busy) = tokio::join!(
        generate_with_unresponsive_peer(24, usize::MAX),
        generate_with_unresponsive_peer(26, 1)
    );
    let reason = hung["error"].as_str().unwrap();
    assert!(hung["code"] == "PEER_FAILED" && reason.contains("in the middle"), "{hung}");
    // The answer arrived, and then failed verification.
    assert!(busy["error"].as_str().unwrap().contains("failed verification"), "{busy}");
}

#[tokio::test(flavor = "multi_thread")]
async fn members_sign_their_mutual_usage_and_budgets_hold_on_both_sides() {
    crate::ledger::wait_if_near_midnight().await;
    let (desktop, laptop) = tokio::join!(start_machine(60, true), start_machine(61, false));
    assert_eq!(laptop.join(&desktop.invite(1).await).await.0, 200);
    laptop.wait_for_peers("the desktop's model", |peers| peers.iter().any(has_model)).await;
    let key =
        crate::ledger::create_key(&laptop.client, "ann", json!({ "tokens_per_day": 3 })).await;
    let (ann, body) = (
        Client::with_token(laptop.node.address(), &key),
        json!({ "prompt": "Once upon a time", "tier": "pool" }),
    );
    let tokens =
        crate::ledger::total_tokens(&ann.post("/inference/generate", &body).await.1["envelope"]);
    assert_eq!(ann.post("/inference/generate", &body).await.0, 429);
    let laptop_balance = laptop
        .wait_for_response("/pool/balance", |it| {
            it["members"][0]["tokens_served_by_member"] == tokens
        })
        .await;
    let desktop_balance = desktop
        .wait_for_response("/pool/balance", |it| {
            it["members"][0]["tokens_served_to_member"] == tokens
        })
        .await;
    assert_eq!(laptop_balance["members"][0]["receipts"], desktop_balance["members"][0]["receipts"]);
    assert_eq!(desktop_balance["members"][0]["unsigned"], 0);
    assert!(desktop.bizra(0, &["pool", "levies"]).await.contains(&format!("-{tokens}")));

    desktop
        .bizra(
            0,
            &[
                "keys",
                "create",
                "laptop",
                "--member",
                &laptop.node_id().await,
                "--tokens-per-day",
                "3",
            ],
        )
        .await;
    // A new identity does not get a new account.
    assert_eq!(laptop.client.post("/identity/generate", &json!({})).await.0, 200);
    let (status, error) = laptop.generate(body).await;
    assert!(status == 503 && error.to_string().contains("has spent"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_free_riding_member_is_flagged_and_still_served() {
    let (provider, free_rider) = tokio::join!(start_machine(62, true), start_machine(63, true));
    assert_eq!(free_rider.join(&provider.invite(1).await).await.0, 200);
    free_rider
        .bizra(
            0,
            &[
                "keys",
                "create",
                "nothing",
                "--member",
                &provider.node_id().await,
                "--tokens-per-day",
                "0",
            ],
        )
        .await;
    let key =
        public_key_from_peer_id(provider.peers().await[0]["peer_id"].as_str().unwrap()).unwrap();
    // Record the equivalent of weeks of usage.
    let (stopped, usage) =
        (provider.stop().await, UsageCounters::for_request(2_000_000, 0, 0, Duration::ZERO));
    let debit = LedgerEntry {
        day: 1,
        account: member_account_name(key.node_id()),
        machine: LOCAL_MACHINE.into(),
        model: "story".into(),
        usage,
    };
    Store::open(stopped.0.path(), 0).unwrap().record_usage(debit).await.unwrap();
    let provider = chain::start(stopped).await;
    let generate_on_both = async || {
        tokio::join!(
            provider.generate(json!({ "tier": "pool" })),
            free_rider.generate(json!({ "tier": "pool" }))
        );
    };
    for signal in ["takes_more", "declines"] {
        let alert = crate::hunter::wait_for_alert(&provider.client, signal, generate_on_both).await;
        assert!(
            alert["summary"].as_str().unwrap().contains(&free_rider.node_id().await[..8]),
            "{alert}"
        );
    }
    assert_eq!(free_rider.generate(json!({ "tier": "pool" })).await.1["tier"], "Pool");
}
