//! Tests of routing to a GPU cluster: headers per server, and DNS discovery.

use bizra_config::{Config, ModelServerHeaders};
use serde_json::json;

use crate::ledger::create_key;
use crate::live::Client;
use crate::openai::mock::Script;
use crate::support::scripted::{CHAT, body, scripted_node, user};

// Other systems have only one IPv4 loopback address by default.
#[cfg(target_os = "linux")]
mod discovery;

#[tokio::test(flavor = "multi_thread")]
async fn headers_carry_the_fairness_id_and_priority_of_the_key() {
    for is_anthropic in [false, true] {
        // The mock lists its models only with this key, so probes must send the headers too.
        let headers = "x-api-key = 'sk-right'\nx-flow = '{fairness_id}'\nx-rank = '-{priority}'";
        let configure = |config: &mut Config| {
            let inference = &mut config.inference;
            inference.openai[0].headers = toml::from_str::<ModelServerHeaders>(headers).unwrap();
            inference.openai[0].api_key = None;
            if is_anthropic {
                inference.anthropic = std::mem::take(&mut inference.openai);
            }
        };
        let fixture = scripted_node(false, configure).await;
        let owner = Client::new(fixture.node.address(), fixture.dir.path());
        let alice = create_key(&owner, "alice", json!({ "priority": 7 })).await;
        let bob = create_key(&owner, "bob", json!({})).await;
        let mut sent = Vec::new();
        for secret in [&alice, &alice, &bob] {
            fixture.mock.script(Script::Answer(400, &[], String::new()));
            let request = fixture
                .request(CHAT)
                .bearer_auth(secret)
                .header("x-flow", "forged")
                .header("x-rank", "-10");
            request.body(body(CHAT, json!([user("Hello")])).to_string()).send().await.unwrap();
            let (json, headers) = fixture.mock.requests.lock().unwrap().pop().unwrap();
            assert_eq!(headers.get_all("x-flow").iter().count(), 1);
            let [id, rank] =
                ["x-flow", "x-rank"].map(|it| headers[it].to_str().unwrap().to_owned());
            assert!(id.len() == 16 && !secret.contains(&id), "{id}");
            assert!(!json.to_string().contains(&id), "the id reveals the cache salt");
            sent.push((id, rank));
        }
        assert_eq!(sent[0], sent[1]);
        assert_ne!(sent[0].0, sent[2].0);
        assert_eq!([&sent[0].1, &sent[2].1], ["-7", "-1"]);
    }
}
