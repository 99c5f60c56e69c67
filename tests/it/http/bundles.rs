//! Tests of bundle export while the signing key changes.

use axum::body::Body;
use axum::http::Method;
use bizra_config::AuthMode;
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::messages::envelope::EnvelopeMsg;
use bizra_omega::messages::handles::ActorHandles;
use bizra_omega::supervisor::ChildSpec;
use bizra_os::clock;
use bizra_proof::bundle::ProofBundle;
use bizra_proof::tlog::{InclusionProof, envelope_entry_hash};
use serde_json::{Value, json};

use super::fixture::{LOCAL, test_app_with_handles};
use crate::live;
use crate::support::{SECOND, permanent, root, settings, test_deadline};

/// Proxy of a node's envelope actor that rotates the signing key just before and just after it gets an inclusion proof.
#[derive(Clone)]
struct RotatingProxy(ActorHandles);

impl Actor for RotatingProxy {
    type Msg = EnvelopeMsg;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: EnvelopeMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let ActorHandles { envelope, identity, .. } = self.0.clone();
        context.spawn(async move {
            let deadline = test_deadline();
            match message {
                EnvelopeMsg::Find { id, reply } => {
                    reply.send(envelope.find(deadline, id).await.unwrap());
                }
                EnvelopeMsg::Turns { conversation, count, reply } => {
                    reply.send(envelope.turns(deadline, conversation, count).await.unwrap());
                }
                EnvelopeMsg::Prove { id, reply } => {
                    identity.rotate(deadline, None, clock::now_ms()).await.unwrap().unwrap();
                    let proof = envelope.prove(deadline, id).await.unwrap();
                    identity.rotate(deadline, None, clock::now_ms()).await.unwrap().unwrap();
                    reply.send(proof);
                }
                other => panic!("unexpected {other:?}"),
            }
        });
        Ok(())
    }
}

fn assert_log_proof_verifies(bundle: &Value) {
    let bundle: ProofBundle = serde_json::from_value(bundle.clone()).unwrap();
    let proof = InclusionProof::from_text(bundle.log_proof.as_ref().unwrap()).unwrap();
    let entry = envelope_entry_hash(&bundle.envelope).unwrap();
    proof.verify(&entry, bundle.signing_keys().last().unwrap()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_rotation_during_an_export_leaves_the_log_proof_verifiable() {
    let dir = tempfile::tempdir().unwrap();
    let node = live::start(dir.path()).await;
    let settings = settings();
    let proxy = RotatingProxy(node.handles().clone());
    let make_actor = move || proxy.clone();
    let (spec, envelope) =
        ChildSpec::for_actor("envelope", permanent(), SECOND, 16, &settings.metrics, make_actor);
    let _root = root(&settings, vec![spec]).await;
    let handles = ActorHandles { envelope, ..node.handles().clone() };
    let app = test_app_with_handles(
        handles,
        settings.metrics.clone(),
        AuthMode::Local,
        HttpLimits::default(),
    );

    let chat = json!({ "messages": [{ "role": "user", "content": "Hello" }], "max_tokens": 1 });
    let request = app.request(Method::POST, "/v1/chat/completions").header("x-session-id", "one");
    let answer = app.send(request.body(chat.to_string().into()).unwrap(), LOCAL).await.json;
    let path = format!("/api/v1/pci/envelope/{}", answer["id"].as_str().unwrap());

    assert_log_proof_verifies(&app.post(&format!("{path}/bundle"), "{}").await.json);
    let request = app.request(Method::GET, &format!("{path}/conversation"));
    assert_log_proof_verifies(&app.send(request.body(Body::empty()).unwrap(), LOCAL).await.json[0]);
    node.shutdown().await;
}
