//! The authorization matrix: every operation of the OpenAPI document and every topic, against every kind of caller.

use bizra_omega::messages::event::Topic;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    /// On this machine, without a key.
    Local,
    /// Through a proxy, without a key.
    Remote,
    /// Another machine of the federation, with its own token. Membership gives no rights over HTTP.
    Member,
    /// The key that owns the requested envelope.
    Key,
    OtherKey,
    Owner,
}

/// All callers. The owner is last, because its calls change the node.
const CALLERS: [Caller; 6] =
    [Caller::Local, Caller::Remote, Caller::Member, Caller::Key, Caller::OtherKey, Caller::Owner];

/// Paths below `/api/v1` that a key may use. A new operation is closed to keys until it is listed here.
const API_KEY_PATHS: &[&str] = &[
    "/conversations",
    "/conversations/{id}",
    "/inference/generate",
    "/inference/models",
    "/inference/tier",
    "/key",
    "/key/envelopes",
    "/key/usage",
    "/memory/documents",
    "/memory/documents/{name}",
    "/memory/search",
    "/pci/envelope/verify",
    "/pci/envelope/{id}",
    "/pci/envelope/{id}/attestation",
    "/pci/envelope/{id}/bundle",
    "/pci/envelope/{id}/conversation",
    "/pci/envelope/{id}/proof",
    "/preferences/own",
    "/preferences/set",
    "/ws",
];

/// Returns the status that rejects this caller, if any, according to the operation's `security` in the document.
fn expected_rejection(caller: Caller, path: &str, security: &Value) -> Option<u16> {
    let schemes = security.as_array().unwrap();
    let needs_token = !schemes.contains(&json!({}));
    let is_for_keys = match path.strip_prefix("/api/v1") {
        Some(path) => API_KEY_PATHS.contains(&path),
        None => ["/v1/", "/v2/", "/api/", "/infill"].iter().any(|it| path.starts_with(it)),
    };
    match caller {
        _ if schemes.is_empty() => None,
        Caller::Remote | Caller::Member => Some(401),
        Caller::Local if needs_token => Some(401),
        Caller::Key | Caller::OtherKey if needs_token || !is_for_keys => Some(403),
        Caller::Local | Caller::OtherKey if is_envelope(path) => Some(404),
        _ => None,
    }
}

fn is_envelope(path: &str) -> bool {
    path.starts_with("/api/v1/pci/envelope/{id}")
}

struct Matrix {
    team: Team,
    member: Client,
    _member: (Node, TempDir),
}

impl Matrix {
    async fn start() -> Self {
        let on_loopback = |config: &mut Config| {
            (config.gossip.host, config.gossip.port) = ([127, 0, 0, 1].into(), 0)
        };
        let team = Team::start_with(Upstream::start("small").await, |config| {
            on_loopback(config);
            let rate = &mut config.http.rate;
            (
                rate.read_per_second,
                rate.act_per_second,
                rate.privileged_per_second,
                rate.bad_tokens_per_minute,
            ) = (0, 0, 0, 0);
        })
        .await;
        let dir = tempfile::tempdir().unwrap();
        let mut config = live::config(dir.path());
        on_loopback(&mut config);
        let node = node::start(config).await.unwrap();
        let member = Client::new(node.address(), dir.path());
        let (_, invitation) = team.owner.post("/federation/invitations", &json!({})).await;
        assert_eq!(member.post("/federation/join", &invitation).await.0, 200);
        Self { team, member, _member: (node, dir) }
    }

    fn headers(&self, caller: Caller) -> Vec<(&'static str, String)> {
        let (team, proxy) = (&self.team, ("x-forwarded-for", "203.0.113.7".to_owned()));
        match caller {
            Caller::Local => vec![],
            Caller::Remote => vec![proxy],
            Caller::Member => vec![proxy, bearer(&self.member)],
            Caller::Key => vec![bearer(&team.alice)],
            Caller::OtherKey => vec![bearer(&team.bob)],
            // Read the token each time, since one operation rotates it.
            Caller::Owner => vec![bearer(&Client::new(team.node.address(), team.dir.path()))],
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_admits_exactly_the_callers_that_it_should() {
    let matrix = Matrix::start().await;
    let turn = json!({ "model": "small", "messages": [{ "role": "user", "content": "Hello" }] });
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = http.post(format!("http://{}/v1/chat/completions", matrix.team.node.address()));
    let request = request.bearer_auth(matrix.team.alice.token()).header("x-session-id", "one");
    let response = request
        .header("content-type", "application/json")
        .body(turn.to_string())
        .send()
        .await
        .unwrap();
    let envelope =
        format!("/pci/envelope/{}", response.headers()["x-bizra-envelope"].to_str().unwrap());
    // Use the committed copy, so that a change of a route's access class fails here.
    let document: Value = serde_json::from_str(include_str!("../../../docs/openapi.json")).unwrap();
    let (mut cells, mut mismatches) = (0, Vec::new());
    for caller in CALLERS {
        for (path, item) in document["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap() {
                let concrete_path =
                    path.replace("/pci/envelope/{id}", &envelope).replace(['{', '}', '*'], "");
                let url = format!("http://{}{concrete_path}", matrix.team.node.address());
                let mut request = http.request(method.to_uppercase().parse().unwrap(), url);
                for (name, value) in matrix.headers(caller) {
                    request = request.header(name, value);
                }
                let request = request.header("content-type", "application/json").body("{}");
                let status = request.send().await.unwrap().status().as_u16();
                let is_refused = matches!(status, 401 | 403) || is_envelope(path) && status != 200;
                let expected = expected_rejection(caller, path, &operation["security"]);
                if is_refused.then_some(status) != expected {
                    mismatches.push(format!(
                        "{caller:?}: {method} {path} is {status}, and not {expected:?}"
                    ));
                }
                cells += 1;
            }
        }
    }
    assert!(cells > 600 && mismatches.is_empty(), "{cells} cells: {mismatches:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_topic_admits_exactly_the_callers_that_it_should() {
    let matrix = Matrix::start().await;
    for caller in CALLERS {
        for (topic, name) in Topic::ALL {
            let is_subscribed = match matrix.team.socket(&matrix.headers(caller)).await {
                Some(mut socket) => try_subscribe(&mut socket, name).await,
                None => false,
            };
            let expected =
                caller == Caller::Owner || caller == Caller::Local && topic != Topic::Envelopes;
            assert_eq!(is_subscribed, expected, "{caller:?}: {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_envelope_is_read_by_its_owner_and_with_the_token_also_after_a_restart() {
    let team = Team::start().await;
    let clients = [team.alice.clone(), team.bob.clone(), team.without_key(), team.owner.clone()];
    let mut envelopes = Vec::new();
    for client in &clients {
        envelopes.push(generate_envelope(client, "Hello").await);
    }
    let check = async |node: &Node| {
        for (reader, client) in clients.iter().enumerate() {
            let client = Client::with_token(node.address(), client.token());
            for (author, path) in envelopes.iter().enumerate() {
                let expected = if reader == author || reader == 3 { 200 } else { 404 };
                assert_eq!(client.get(path).await.0, expected, "{reader} reads that of {author}");
            }
        }
    };
    let Team { node, dir, upstream, .. } = team;
    check(&node).await;
    node.shutdown().await;
    drop(node);
    check(&node::start(config(dir.path(), &upstream)).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_key_of_an_old_name_reads_nothing_of_the_old_one() {
    let team = Team::start().await;
    let envelope = generate_envelope(&team.alice, "Hello").await;
    assert_eq!(team.owner.delete("/keys/alice").await.unwrap().0, 200);
    let successor =
        Client::with_token(team.node.address(), &create_key(&team.owner, "alice", json!({})).await);
    assert_eq!(successor.get(&envelope).await.0, 404);
}
