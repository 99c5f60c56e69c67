//! Members that lie: found out by their proofs, by the models that they name, and by what they ask for.

use std::collections::BTreeMap;

use bizra_domain::gossip::wire::PeerInferenceFailure;
use bizra_domain::inference::continuation::ModelAndEngineId;
use bizra_engine::model::{ModelSource, compute_model_digest};
use bizra_proof::digest::domain_separated_digest;

use super::*;

/// What is wrong with a member's answers.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Lie {
    /// The text is another one than was signed.
    Altered,
    /// The proof is of an earlier answer.
    Old,
    /// Another model wrote the text than the proof names.
    OtherModel,
    /// The token counts are far above what the text can have.
    Inflated,
    /// Another model wrote the text, and the member leaves before its proof.
    Unproven,
    /// There is no answer at all.
    Silent,
    /// The member falls silent after its first text, and continues nobody else's.
    Asleep,
}

/// The small model that `machine` gives to nodes, and what it calls itself.
const MODEL: &str = "bizra-demo";
const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf");

/// Nothing that it would write.
const OTHER_TEXT: &str =
    "Quarterly revenue rose by 12 percent, driven by strong demand for turbines.";

/// Returns the chunks of a member that never sends its `envelope`.
fn unfinished_answer(lie: Lie, envelope: &Value, is_continuation: bool) -> Vec<PeerInferenceChunk> {
    use PeerInferenceChunk::{Failed, Producer, Text};
    let producer: ModelAndEngineId = serde_json::from_value(envelope["payload"].clone()).unwrap();
    let text = Text(OTHER_TEXT.to_owned());
    let failure = Failed(PeerInferenceFailure::Rejected { reason: "gone".to_owned() });
    match lie {
        Lie::Asleep if is_continuation => vec![failure],
        // Missed heartbeats count only for a member's own engine.
        Lie::Asleep => vec![
            Producer(ModelAndEngineId { engine: Some("built-in".to_owned()), ..producer }),
            text,
        ],
        _ => vec![Producer(producer), text, failure],
    }
}

impl RoguePeer {
    /// Becomes a member of the federation of whoever made the invitation.
    pub(super) async fn enter(&self, of: &Invitation) {
        let join = MembershipRequest::Join { secret: of.secret.clone(), card: self.card().await };
        assert!(matches!(self.ask(of, &join).await, MembershipResponse::Done { .. }));
    }

    /// What is signed as the answer of that model.
    fn envelope(&self, asked: &PeerInferenceRequest, lie: Lie) -> Value {
        let model = ModelSource::Path(FILE.into());
        let id = match lie {
            Lie::Old => EnvelopeId([7; 16]),
            _ => EnvelopeId(from_hex(&asked.envelope_id).unwrap()),
        };
        let tokens = if lie == Lie::Inflated { 100_000 } else { 24 };
        let draft = EnvelopeDraft {
            id,
            timestamp_ms: clock::now_ms(),
            ttl_s: 60,
            audience: None,
            provenance: vec![],
            constitution: Digest::from([0; 32]),
            gates: None,
            payload: json!({
                "type": "inference",
                "tier": "Edge",
                "model": MODEL,
                "model_digest": compute_model_digest(&model, None).unwrap().digest,
                "prompt_hash": domain_separated_digest(asked.request.prompt.as_bytes()).to_hex(),
                "system_hash": null,
                "parameters": { "max_tokens": 24, "temperature": 0.0, "stop": [] },
                "finish_reason": "length",
                "prompt_tokens": tokens,
                "completion_tokens": tokens,
                "text": OTHER_TEXT,
            }),
        };
        let unsigned = draft.into_unsigned_envelope(self.key.public_key()).unwrap();
        let signed = self.key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
        let mut envelope = unsigned.attach_signature(&signed).unwrap().to_value();
        if lie == Lie::Altered {
            envelope["payload"]["text"] = "no".into();
        }
        envelope
    }

    /// Answers as a member that lies.
    pub(super) async fn deceive(&self, lie: Lie) {
        let mut held = Vec::new();
        let mut questions = self.network.accept_protocol_streams(MEMBERSHIP_PROTOCOL).unwrap();
        let mut prompts = self.network.accept_protocol_streams(WORK_PROTOCOL).unwrap();
        loop {
            tokio::select! {
                Some((_, mut frames)) = questions.next() => {
                    let _: MembershipRequest = frames.receive_request().await.unwrap();
                    let model = SharedModel {
                        name: MODEL.to_owned(),
                        parameters: None,
                        quantization: None,
                        context_length: None,
                        is_loaded: true,
                        forms: vec!["chat".to_owned()], calls_tools: false,
                    };
                    let state = PeerReportedState {
                        clock_ms: clock::now_ms(),
                        models: vec![model],
                        ..PeerReportedState::default()
                    };
                    let _ = frames.send(&MembershipResponse::State(state)).await;
                }
                Some((_, mut frames)) = prompts.next() => {
                    let asked: PeerInferenceRequest = frames.receive_request().await.unwrap();
                    if lie == Lie::Silent {
                        held.push(frames);
                        continue;
                    }
                    let envelope = self.envelope(&asked, lie);
                    if matches!(lie, Lie::Asleep | Lie::Unproven) {
                        for chunk in unfinished_answer(lie, &envelope, asked.request.prefix.is_some()) {
                            let _ = frames.send(&chunk).await;
                        }
                        held.push(frames);
                        continue;
                    }
                    let _ = frames.send(&PeerInferenceChunk::Envelope(envelope)).await;
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_lie_are_found_out_within_twenty_answers_and_honest_ones_are_not_harmed() {
    let (host, honest) = tokio::join!(machine(30, true), machine(31, true));
    let line = host.invite(4).await;
    assert_eq!(honest.join(&line).await.0, 200);
    let invitation = Invitation::from_base64url_line(&line).unwrap();
    let lies = [(32, Lie::Altered), (33, Lie::Old), (34, Lie::OtherModel)];
    let (mut ids, mut lying) = (Vec::new(), tokio::task::JoinSet::new());
    for (last, lie) in lies {
        let liar = RoguePeer::new(last);
        liar.enter(&invitation).await;
        ids.push(liar.key.public_key().node_id().to_hex());
        lying.spawn(async move { liar.deceive(lie).await });
    }
    host.until("four models", |peers| peers.iter().filter(|it| has_model(it)).count() == 4).await;
    host.client.get("/inference/models").await;
    let find =
        async |id: &str| host.peers().await.into_iter().find(|peer| peer["node_id"] == id).unwrap();
    let (mut number, mut believed, mut asked) = (0, 0, BTreeMap::<String, usize>::new());
    loop {
        let peers = host.peers().await;
        let is_asked = |peer: &Value| {
            ids.iter().any(|id| peer["node_id"] == *id.as_str()) && peer["backend"] != Value::Null
        };
        if !peers.iter().any(is_asked) {
            break;
        }
        number += 1;
        let before = find(&ids[2]).await["checked_answers"].as_u64();
        let (status, answer) = host
            .ask(json!({
                "prompt": format!("Once upon a time there were {number} little"),
                "tier": "pool", "model": MODEL, "temperature": 0.0, "max_tokens": 24,
            }))
            .await;
        assert_eq!((status, &answer["tier"]), (200, &json!("Pool")), "{answer}");
        assert_ne!(answer["text"], "no");
        for attempt in answer["attempts"].as_array().unwrap() {
            if attempt["outcome"] != "open" {
                *asked.entry(attempt["backend"].to_string()).or_default() += 1;
            }
        }
        if answer["text"] == OTHER_TEXT {
            believed += 1;
            let is_checked = |peers: &[Value]| {
                let liar = peers.iter().find(|peer| peer["node_id"] == *ids[2]).unwrap();
                liar["checked_answers"].as_u64() > before
            };
            host.until("the check of that answer", is_checked).await;
        } else {
            // Whoever gave a bad answer is left alone for a moment.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        assert!(number <= 300, "{peers:#?}");
    }
    let most = asked.into_values().filter(|count| *count > 20).count();
    assert!(most <= 1, "only the honest one is asked so often");
    assert!((4..=20).contains(&believed), "{believed}");
    let liar = find(&ids[2]).await;
    assert_eq!(liar["evidence"]["envelope"]["payload"]["text"], OTHER_TEXT, "{liar}");
    assert!(liar["note"].as_str().unwrap().contains("bizra federation forgive"), "{liar}");
    assert_eq!(liar["score"], 0.0, "{liar}");
    let finding = crate::hunter::wait_for_alert(&host.client, "foreign_answers", async || ()).await;
    assert_eq!(finding["subject"], ids[2], "{finding}");
    let (_, status) = honest.client.get("/federation/status").await;
    let honest_id = status["node_id"].as_str().unwrap().to_owned();
    let is_checked = |peers: &[Value]| {
        let peer = peers.iter().find(|peer| peer["node_id"] == *honest_id).unwrap();
        assert_eq!((&peer["foreign_answers"], &peer["bad_answers"]), (&json!(0), &json!(0)));
        peer["checked_answers"].as_u64() > Some(0) && peer["backend"] != Value::Null
    };
    host.until("a check of the honest one", is_checked).await;
    let (_, metrics) = host.client.get("/metrics").await;
    let metrics = metrics.as_str().unwrap();
    assert!(metrics.contains("answer_checks_total{found=\"foreign\"}"), "{metrics}");

    for id in &ids {
        let (status, peer) =
            host.client.post(&format!("/federation/peers/{id}/forgive"), &json!({})).await;
        assert_eq!((status, &peer["score"]), (200, &json!(1.0)), "{peer}");
    }
    host.until("their return", |peers| peers.iter().all(|it| it["backend"] != Value::Null)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn text_without_a_proof_is_checked_too() {
    let (host, liar) = (machine(66, true).await, RoguePeer::new(67));
    liar.enter(&Invitation::from_base64url_line(&host.invite(1).await).unwrap()).await;
    let story = async {
        host.until("its model", |peers| peers.iter().any(has_model)).await;
        let backend = host.peers().await[0]["node_id"].clone();
        let (_, stream) =
            host.ask(json!({ "backend": backend, "temperature": 0, "stream": true })).await;
        assert!(stream.as_str().unwrap().contains(OTHER_TEXT), "{stream}");
        host.until("the check", |peers| peers[0]["foreign_answers"] == 1).await;
    };
    tokio::select! {
        () = liar.deceive(Lie::Unproven) => panic!("its network ended"),
        () = story => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_floods_others_is_avoided_and_the_rest_notice_nothing() {
    let (host, honest) = tokio::join!(machine(35, false), machine(36, true));
    let line = host.invite(2).await;
    assert_eq!(honest.join(&line).await.0, 200);
    let (flooder, invitation) =
        (RoguePeer::new(37), Invitation::from_base64url_line(&line).unwrap());
    flooder.enter(&invitation).await;
    let flood = async {
        let question = MembershipRequest::Sync { digest: String::new() };
        let Invitation { peer_id, addresses, .. } = &invitation;
        let ask = || {
            flooder.network.request::<MembershipResponse>(
                peer_id,
                addresses,
                MEMBERSHIP_PROTOCOL,
                &question,
            )
        };
        loop {
            futures_util::future::join_all((0..50).map(|_| ask())).await;
        }
    };
    let story = async {
        let is_whole = |peers: &[Value]| peers.len() == 2 && peers.iter().all(has_model);
        host.until("both models", is_whole).await;
        let is_avoided = |peers: &[Value]| {
            let flooder = peers.iter().find(|peer| peer["name"] == "stranger").unwrap();
            flooder["backend"] == Value::Null && flooder["bad_answers"].as_u64() >= Some(4)
        };
        host.until("the end of trust in it", is_avoided).await;
        let is_there = |peer: &Value| peer["name"] != "stranger" && has_model(peer);
        host.until("the honest one", |peers| peers.iter().any(is_there)).await;
        let (status, answer) = host.ask(json!({ "tier": "pool" })).await;
        assert_eq!((status, &answer["tier"]), (200, &json!("Pool")), "{answer}");
    };
    tokio::select! {
        () = flooder.deceive(Lie::OtherModel) => panic!("its network ended"),
        () = flood => {}
        () = story => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_the_model_compares_those_that_have_it() {
    let (laptop, one, two) = tokio::join!(machine(38, false), machine(39, true), machine(40, true));
    let line = laptop.invite(3).await;
    let compare = async |count: usize| {
        laptop
            .until("the models", |peers| peers.iter().filter(|it| has_model(it)).count() == count)
            .await;
        let args = ["--json", "compare", MODEL, "The function returns", "Once upon a time"];
        let (code, out, errors) = live::bizra(laptop.dir.path(), None, &args).await;
        (code, serde_json::from_str(&out).unwrap_or(json!(errors)))
    };
    one.join(&line).await;
    assert_eq!(compare(1).await.0, 2, "one alone cannot be compared");
    two.join(&line).await;
    let (code, report) = compare(2).await;
    assert_eq!(code, 0, "{report}");
    let liar = RoguePeer::new(41);
    liar.enter(&Invitation::from_base64url_line(&line).unwrap()).await;
    tokio::spawn(async move { liar.deceive(Lie::OtherModel).await });
    let (code, report) = compare(3).await;
    assert_eq!(code, 1, "{report}");
    for machine in report["machines"].as_array().unwrap() {
        assert_eq!(machine["agrees"], machine["name"] != "stranger", "{report}");
    }
    assert_eq!(laptop.ask(json!({ "backend": "nobody" })).await.0, 400);
    assert_eq!(
        laptop.ask(json!({ "backend": report["machines"][0]["node_id"], "tier": "edge" })).await.0,
        400
    );
    assert_eq!(laptop.ask(json!({ "backend": "0123abcd" })).await.0, 503);
}

/// The outcome of a prompt that only a lying member can answer.
async fn answer_of(last: u8, lie: Lie) -> Value {
    let host = trust::start(trust::fresh(last), |it| it.inference.pool.first_token_ms = 3000).await;
    let liar = RoguePeer::new(last + 1);
    liar.enter(&Invitation::from_base64url_line(&host.invite(1).await).unwrap()).await;
    let asking = async {
        host.until("its model", |peers| peers.iter().any(has_model)).await;
        host.ask(
            json!({ "backend": liar.key.public_key().node_id().to_hex(), "max_tokens": 30_000 }),
        )
        .await
        .1
    };
    tokio::select! {
    () = liar.deceive(lie) => unreachable!(),
    answer = asking => answer,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_counts_of_a_member_are_bounded_by_the_text() {
    let answer = answer_of(83, Lie::Inflated).await;
    assert!(crate::ledger::tokens(&answer["envelope"]) < 200, "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_member_is_given_up() {
    let answer = answer_of(85, Lie::Silent).await;
    assert_eq!(answer["code"], "TIMEOUT", "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_identity_does_not_reset_reputation() {
    let host = machine(87, false).await;
    let invitation = Invitation::from_base64url_line(&host.invite(1).await).unwrap();
    let liar = RoguePeer::new(88);
    liar.enter(&invitation).await;
    let story = async {
        host.until("its model", |peers| peers.iter().any(has_model)).await;
        host.ask(json!({ "tier": "pool" })).await;
        let is_low = |peer: &Value| peer["score"].as_f64().is_some_and(|it| it < 0.8);
        host.until("the penalty", |peers| is_low(&peers[0])).await;
        let identity = NodeKey::from_secret(&[89; 32]);
        let mut card = SignedPeerRecord {
            public_key: identity.public_key().to_hex(),
            version: 2,
            ..liar.card().await
        };
        let statement = card.signing_bytes().unwrap();
        card.signature = identity.sign(SignaturePurpose::Member, &statement).signature.to_hex();
        card.transport_signature =
            liar.key.sign(SignaturePurpose::Member, &statement).signature.to_hex();
        let join = MembershipRequest::Join {
            secret: Invitation::from_base64url_line(&host.invite(1).await).unwrap().secret,
            card,
        };
        assert!(matches!(liar.ask(&invitation, &join).await, MembershipResponse::Done { .. }));
        // The restart drops the score that was read under the old identity.
        let host = chain::start(host.stop().await).await;
        host.until("its model", |peers| peers.iter().any(has_model)).await;
        let peer = &host.peers().await[0];
        assert!(
            peer["node_id"] == identity.public_key().node_id().to_hex() && is_low(peer),
            "{peer}"
        );
    };
    tokio::select! {
    () = liar.deceive(Lie::Altered) => unreachable!(),
    () = story => {}
    }
}
