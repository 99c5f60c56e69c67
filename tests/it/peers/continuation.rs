//! Tests of mid-stream failover: if a member leaves, only a member with the same model continues its answer.

use std::fs::OpenOptions;
use std::io::Write;
use std::path::Path;

use bizra_domain::gossip::wire::{
    Invitation, MEMBERSHIP_PROTOCOL, MembershipRequest, MembershipResponse, PeerReportedState,
};
use bizra_os::clock;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::byzantine::PeerMisbehavior;
use super::{Machine, RoguePeer, has_model, start_machine, start_machine_with};
use crate::continuation::{Stream, forced_text_request, kill, stream_with_fault};
use crate::engines::{engine_pids, send_signal};
use crate::live::Client;

/// Starts a laptop and two desktops, and waits until the laptop lists their models. `customize` is applied to the
/// second desktop's model file.
async fn start_laptop_and_desktops(
    first_octet: u8,
    customize: impl FnOnce(&Path),
) -> (Machine, [Machine; 2]) {
    let (laptop, one, other) = tokio::join!(
        start_machine(first_octet, false),
        start_machine(first_octet + 1, true),
        start_machine_with(first_octet + 2, true, customize)
    );
    let invitation = laptop.invite(2).await;
    for member in [&one, &other] {
        assert_eq!(member.join(&invitation).await.0, 200);
    }
    wait_for_both_models(&laptop).await;
    (laptop, [one, other])
}

async fn wait_for_both_models(laptop: &Machine) {
    laptop
        .wait_for_peers("both models", |peers| peers.iter().filter(|it| has_model(it)).count() == 2)
        .await;
}

/// The member that is answering.
async fn busy_member(members: &[Machine; 2]) -> Option<&Machine> {
    for member in members {
        if member.client.get("/inference/backends").await.1["backends"][0]["in_flight"] == 1 {
            return Some(member);
        }
    }
    None
}

#[tokio::test(flavor = "multi_thread")]
async fn another_member_continues_and_signs_only_its_own_part() {
    let (laptop, members) = start_laptop_and_desktops(90, |_| ()).await;
    let leave = async || {
        if let Some(member) = busy_member(&members).await {
            kill(&member.client, "gossip").await;
        }
    };
    let envelope = stream_with_fault(&laptop.client, &forced_text_request(), 1, leave).await;
    let (parts, text) =
        (&envelope["payload"]["parts"], envelope["payload"]["text"].as_str().unwrap());
    assert!(
        parts[0]["node_id"].is_string() && parts[0]["node_id"] != parts[1]["node_id"],
        "{parts}"
    );
    let path = format!("/pci/envelope/{}", envelope["provenance"][0]["id"].as_str().unwrap());
    let found = tokio::join!(members[0].client.get(&path), members[1].client.get(&path));
    let member_payload =
        &(if found.0.0 == 200 { found.0.1 } else { found.1.1 })["envelope"]["payload"];
    assert_eq!(member_payload["text"], text[parts[0]["text_bytes"].as_u64().unwrap() as usize..]);
    assert_ne!(
        member_payload["prompt_hash"], envelope["payload"]["prompt_hash"],
        "its question includes the prefix"
    );
    assert!(laptop.peers().await.iter().all(|it| it["bad_answers"] == 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn other_weights_of_the_same_name_do_not_continue() {
    let (laptop, members) = start_laptop_and_desktops(93, |model| {
        let file = OpenOptions::new().append(true).open(model);
        file.unwrap().write_all(&[0; 32]).unwrap();
    })
    .await;
    for _ in 0..20 {
        let mut stream = Stream::open(&laptop.client, &forced_text_request()).await;
        stream.read(1).await;
        let all_engines: Vec<_> =
            members.iter().flat_map(|it| engine_pids(it.dir.path())).collect();
        send_signal(Signal::STOP, &all_engines);
        let member = busy_member(&members).await;
        if let Some(member) = member {
            send_signal(
                Signal::CONT,
                &members
                    .iter()
                    .filter(|it| it.host != member.host)
                    .flat_map(|it| engine_pids(it.dir.path()))
                    .collect::<Vec<_>>(),
            );
            member.client.post("/federation/leave", &json!({})).await;
            let envelope = match stream.end().await {
                Ok(envelope) => envelope,
                Err(error) => {
                    return assert!(error.contains("the model digest differs"), "{error}");
                }
            };
            // The engine had written its whole answer before it was frozen.
            assert!(envelope["payload"]["parts"].is_null(), "{envelope}");
            assert_eq!(member.join(&laptop.invite(1).await).await.0, 200);
        }
        send_signal(Signal::CONT, &all_engines);
        wait_for_both_models(&laptop).await;
    }
    panic!("every stream ended before the fault was injected");
}

/// A stream of `laptop` whose engine at `member` is frozen after its first text.
async fn frozen_stream(laptop: &Machine, member: &Client, dir: &Path) -> Stream {
    for _ in 0..20 {
        let mut stream = Stream::open(&laptop.client, &forced_text_request()).await;
        stream.read(1).await;
        let engines = engine_pids(&dir.join("models"));
        send_signal(Signal::STOP, &engines);
        if member.get("/inference/backends").await.1["backends"][0]["in_flight"] == 1 {
            return stream;
        }
        send_signal(Signal::CONT, &engines);
    }
    panic!("every stream ended before the fault was injected");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joined_after_the_stream_began_continues_it() {
    let (laptop, first, late) =
        tokio::join!(start_machine(96, false), start_machine(97, true), start_machine(98, true));
    let invitation = laptop.invite(2).await;
    let with_models =
        |count| move |peers: &[Value]| peers.iter().filter(|it| has_model(it)).count() == count;
    assert_eq!(first.join(&invitation).await.0, 200);
    laptop.wait_for_peers("one model", with_models(1)).await;
    let mut stream = frozen_stream(&laptop, &first.client, first.dir.path()).await;
    assert_eq!(late.join(&invitation).await.0, 200);
    laptop.wait_for_peers("both models", with_models(2)).await;
    first.client.post("/federation/leave", &json!({})).await;
    stream.end().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_member_is_abandoned_after_missed_heartbeats() {
    let laptop = start_machine(99, false).await;
    let invitation = Invitation::from_base64url_line(&laptop.invite(2).await).unwrap();
    let mut members = JoinSet::new();
    // Heartbeats count only if there is a standby. Neither continues, so that the error names the cause.
    for member in [100, 101].map(RoguePeer::new) {
        member.join(&invitation).await;
        members.spawn(async move { member.serve_maliciously(PeerMisbehavior::Stalled).await });
    }
    laptop
        .wait_for_peers("both models", |peers| peers.iter().filter(|it| has_model(it)).count() == 2)
        .await;
    let error = Stream::open(&laptop.client, &json!({})).await.end().await.unwrap_err();
    assert!(error.contains("it stopped sending heartbeats"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn probe_lost_in_a_restart_does_not_mark_the_member_as_down() {
    let laptop = start_machine(102, false).await;
    let invitation = Invitation::from_base64url_line(&laptop.invite(1).await).unwrap();
    let crashed = RoguePeer::new(103);
    let mut probes = crashed.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
    crashed.join(&invitation).await;
    loop {
        let (_, mut frames) = probes.next().await.unwrap();
        let _: MembershipRequest = frames.receive_request().await.unwrap();
        if laptop.peers().await[0]["state"] == "alive" {
            let restarted = RoguePeer::new(103);
            let mut probes =
                restarted.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
            restarted
                .request(&invitation, &MembershipRequest::Sync { digest: String::new() })
                .await;
            // The unanswered probe has timed out by the time of the next.
            let _next = probes.next().await;
            return assert_eq!(laptop.peers().await[0]["state"], "alive");
        }
        let state = PeerReportedState { clock_ms: clock::now_ms(), ..PeerReportedState::default() };
        frames.send(&MembershipResponse::State(state)).await.unwrap();
    }
}
