//! Tests of agent migration with a member that drops and forges messages.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_agents::agent::Agent;
use bizra_agents::permit::{AgentCapabilityGrant, AgentPermit};
use bizra_agents::turn::wasm_component_digest;
use bizra_p2p::FrameStream;

use super::*;
use crate::agents::scripted_guest::scripted_guest_wat;
use crate::agents::{run_agent, send, wait_for_agent_text};

const AGENTS_PROTOCOL: &str = "/bizra/agents/1";

async fn start_host() -> (Machine, Invitation) {
    let (dir, host) = (tempfile::tempdir().unwrap(), IpAddr::from([127, 0, 0, 1]));
    let mut config = config(dir.path(), host);
    config.agents.visitors_max = 2;
    let node = node::start(config).await.unwrap();
    let machine = Machine { client: Client::new(node.address(), dir.path()), node, dir, host };
    let invitation = Invitation::from_base64url_line(&machine.invite(1).await).unwrap();
    (machine, invitation)
}

async fn join_rogue_peer(invitation: &Invitation) -> RoguePeer {
    let member = RoguePeer::new(201);
    let join = MembershipRequest::Join {
        secret: invitation.secret.clone(),
        record: member.peer_record().await,
    };
    assert!(matches!(member.request(invitation, &join).await, MembershipResponse::Done { .. }));
    // A node drops its connections to a member that is silent.
    let (key, network) = (NodeKey::from_secret(&[201; 32]), member.network.clone());
    tokio::spawn(RoguePeer { key, network }.serve_tampered_answers(0));
    member
}

async fn exchange(frames: &mut FrameStream, message: Value) -> Value {
    frames.send(&message).await.unwrap();
    frames.receive().await.unwrap_or_default()
}

#[tokio::test]
async fn an_in_doubt_source_retries_until_it_has_a_valid_receipt() {
    let (home, invitation) = start_host().await;
    let member = join_rogue_peer(&invitation).await;
    home.wait_for_peers("the member", |peers| peers.iter().any(has_model)).await;
    let mut streams = member.network.accept_protocol_streams(AGENTS_PROTOCOL).unwrap();
    let mut next_request = async || {
        let (_, mut frames) =
            tokio::time::timeout(60 * SECOND, streams.next()).await.unwrap().unwrap();
        (frames.receive_request::<Value>().await.unwrap(), frames)
    };
    run_agent(&home.client, "one", "storage", json!({ "trips": 1 })).await;
    send(&home.client, "one", "gstranger").await;
    // First the commit is lost, then the receipt.
    for (hop, receipts) in [(1, vec![None]), (2, vec![Some(1), Some(2)])] {
        let (offer, mut frames) = next_request().await;
        let agent: Agent = serde_json::from_value(offer["Offer"].clone()).unwrap();
        assert_eq!(exchange(&mut frames, json!("Ready")).await, "Commit");
        drop(frames);
        for signed_hop in receipts {
            let (request, mut frames) = next_request().await;
            assert_eq!(request["Ask"][1], hop);
            wait_for_agent_text(&home.client, "one", "in_doubt").await;
            let sign = |hop| {
                member
                    .key
                    .sign(SignaturePurpose::Agent, &agent.permit.migration_ack_signing_bytes(hop))
                    .signature
                    .to_hex()
            };
            exchange(&mut frames, json!({ "Decided": signed_hop.map(sign) })).await;
        }
    }
    wait_for_agent_text(&home.client, "one", "\"away\"").await;
}

#[tokio::test]
async fn destination_accepts_only_permitted_code_from_a_member_and_only_once() {
    let (destination, invitation) = start_host().await;
    let (member, code) = (join_rogue_peer(&invitation).await, scripted_guest_wat("storage"));
    destination.wait_for_peers("the member", |peers| peers.iter().any(has_model)).await;
    let mut permit = AgentPermit {
        agent: "a".repeat(32),
        name: "guest".into(),
        code: wasm_component_digest(code.as_bytes()),
        grant: AgentCapabilityGrant::default(),
        issued_ms: clock::now_unsigned_ms(),
        issuer: member.key.public_key().to_hex(),
        signature: String::new(),
    };
    permit.signature = member
        .key
        .sign(SignaturePurpose::Agent, &permit.signing_bytes().unwrap())
        .signature
        .to_hex();
    let offer = |migration_seq| json!({ "Offer": Agent { migration_seq, ..Agent::new(permit.clone(), "carrived".into()) } });
    let open = async |peer: &RoguePeer, first_message: Value| {
        peer.network
            .request::<Value>(
                &invitation.peer_id,
                &invitation.addresses,
                AGENTS_PROTOCOL,
                &first_message,
            )
            .await
    };
    assert!(open(&RoguePeer::new(202), offer(1)).await.is_err(), "a non-member is rejected");
    for (code, expected) in [(format!("{code} "), "does not match the permit"), (code, "Ready")] {
        let (_, mut frames) = open(&member, offer(1)).await.unwrap();
        frames.send(&json!({ "Code": STANDARD.encode(code) })).await.unwrap();
        assert!(exchange(&mut frames, json!({ "Code": "" })).await.to_string().contains(expected));
    }
    let decision = async |hop: u32| open(&member, json!({ "Ask": [permit, hop] })).await.unwrap().0;
    let (_, mut late_stream) = open(&member, offer(1)).await.unwrap();
    assert_eq!(decision(1).await, json!({ "Decided": null }));
    assert_eq!(exchange(&mut late_stream, json!("Commit")).await, json!({ "Decided": null }));
    for (_, mut duplicate) in
        [open(&member, offer(2)).await.unwrap(), open(&member, offer(2)).await.unwrap()]
    {
        let receipt = exchange(&mut duplicate, json!("Commit")).await;
        assert!(receipt["Decided"].is_string() && receipt == decision(2).await, "{receipt}");
    }
    assert!(open(&member, offer(3)).await.unwrap().0.to_string().contains("second copy"));
    wait_for_agent_text(&destination.client, &permit.agent, "arrived").await;

    // A kill request that arrives before its agent.
    let mut other = AgentPermit { agent: "b".repeat(32), ..permit.clone() };
    other.signature = member
        .key
        .sign(SignaturePurpose::Agent, &other.signing_bytes().unwrap())
        .signature
        .to_hex();
    open(&member, json!({ "Kill": other.agent })).await.unwrap();
    let offer =
        json!({ "Offer": Agent { migration_seq: 1, ..Agent::new(other.clone(), "k".into()) } });
    exchange(&mut open(&member, offer).await.unwrap().1, json!("Commit")).await;
    wait_for_agent_text(&destination.client, &other.agent, "it was killed").await;
}

#[tokio::test]
async fn a_member_kills_no_agent_but_its_own() {
    let ((destination, invitation), home) = tokio::join!(start_host(), start_machine(42, false));
    let member = join_rogue_peer(&invitation).await;
    let node_id = destination.client.get("/federation/status").await.1["node_id"].take();
    home.join(&destination.invite(1).await).await;
    let local_agent = run_agent(&destination.client, "one", "storage", json!({})).await;
    let visiting_agent = run_agent(&home.client, "two", "storage", json!({ "trips": 1 })).await;
    send(&home.client, "two", &format!("g{}", node_id.as_str().unwrap())).await;
    wait_for_agent_text(&destination.client, &visiting_agent, "\"here\"").await;
    for name in ["one", &local_agent, &visiting_agent] {
        let kill = json!({ "Kill": name });
        member
            .network
            .request::<Value>(&invitation.peer_id, &invitation.addresses, AGENTS_PROTOCOL, &kill)
            .await
            .unwrap();
        assert_eq!(send(&destination.client, name, "{}").await, "{}");
    }
}
