//! The authorization matrix: every operation of the OpenAPI document and every topic, against every kind of caller.

use std::net::SocketAddr;

use bizra_omega::messages::event::Topic;

use super::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Caller {
    /// On this machine, without a key.
    Local,
    /// Through a plain TCP forwarder, which the node cannot tell from a local caller.
    Forwarded,
    /// Through a proxy, without a key.
    Remote,
    /// Another machine of the federation, with its own token. Membership gives no rights over HTTP.
    Member,
    /// The key that owns the requested envelope.
    Key,
    /// Another key of the same account.
    SecondKey,
    OtherKey,
    Owner,
}

/// All callers. The owner is last, because its calls change the node.
const CALLERS: [Caller; 8] = [
    Caller::Local,
    Caller::Forwarded,
    Caller::Remote,
    Caller::Member,
    Caller::Key,
    Caller::SecondKey,
    Caller::OtherKey,
    Caller::Owner,
];

/// Paths below `/api/v1` that a guest may use. A new operation is closed to guests until it is listed here.
const GUEST_PATHS: &[&str] = &[
    "/actors",
    "/constitution",
    "/constitution/check",
    "/federation/peers",
    "/federation/status",
    "/findings",
    "/identity",
    "/identity/verify",
    "/inference/backends",
    "/inference/generate",
    "/inference/models",
    "/inference/tier",
    "/memory/extract",
    "/metrics",
    "/models",
    "/models/pulls/{id}",
    "/pci/envelope/verify",
    "/pci/envelope/{id}",
    "/pci/envelope/{id}/attestation",
    "/pci/envelope/{id}/bundle",
    "/pci/envelope/{id}/conversation",
    "/pci/envelope/{id}/proof",
    "/pci/gates/check",
    "/session",
    "/status",
    "/streams/{id}",
    "/why",
    "/ws",
];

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
    "/memory/extract",
    "/memory/search",
    "/memory/shares",
    "/pci/envelope/verify",
    "/pci/envelope/{id}",
    "/pci/envelope/{id}/attestation",
    "/pci/envelope/{id}/bundle",
    "/pci/envelope/{id}/conversation",
    "/pci/envelope/{id}/proof",
    "/preferences/own",
    "/preferences/set",
    "/requests",
    "/requests/{id}/cancel",
    "/requests/conversations",
    "/requests/conversations/{id}/change",
    "/secrets",
    "/secrets/forget",
    "/session",
    "/streams/{id}",
    "/ws",
];

/// Returns the status that rejects this caller, if any. Operations on keys and accounts name none of the caller's.
fn expected_rejection(
    caller: Caller,
    has_accounts: bool,
    path: &str,
    security: &Value,
) -> Option<u16> {
    let is_listed = |paths: &[&str]| match path.strip_prefix("/api/v1") {
        Some(path) => paths.contains(&path),
        None if ["/api/pull", "/api/delete"].contains(&path) => false,
        None => ["/v1/", "/v2/", "/api/", "/infill", "/tokenize", "/detokenize"]
            .iter()
            .any(|it| path.starts_with(it)),
    };
    match caller {
        _ if security == &json!([]) => None,
        Caller::Remote | Caller::Member => Some(401),
        Caller::Local | Caller::Forwarded if has_accounts || !is_listed(GUEST_PATHS) => Some(401),
        Caller::Key | Caller::SecondKey | Caller::OtherKey if !is_listed(API_KEY_PATHS) => {
            Some(403)
        }
        Caller::Local | Caller::Forwarded | Caller::OtherKey if is_envelope(path) => Some(404),
        _ => None,
    }
}

/// Starts a forwarder like `ssh -R` or `socat`, and returns its address.
async fn start_forwarder(target: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut node = TcpStream::connect(target).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut node).await },
            );
        }
    });
    address
}

/// Generates an answer within a conversation, and returns the path of its envelope.
async fn generate_turn(address: SocketAddr, client: &Client) -> String {
    let turn = json!({ "model": "small", "messages": [{ "role": "user", "content": "Hello" }] });
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = http.post(format!("http://{address}/v1/chat/completions"));
    let request = request.bearer_auth(client.token()).header("x-session-id", "one");
    let request = request.header("content-type", "application/json").body(turn.to_string());
    let response = request.send().await.unwrap();
    format!("/pci/envelope/{}", response.headers()["x-bizra-envelope"].to_str().unwrap())
}

/// Calls every operation as `caller`, and returns those that admit or reject it wrongly.
async fn mismatches(
    caller: Caller,
    has_accounts: bool,
    address: SocketAddr,
    envelope: &str,
    headers: impl Fn() -> Vec<(&'static str, String)>,
) -> Vec<String> {
    let address =
        if caller == Caller::Forwarded { start_forwarder(address).await } else { address };
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    // Use the committed copy, so that a route that is opened to everyone fails here.
    let document =
        std::fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/openapi.json")).unwrap();
    let document: Value = serde_json::from_slice(&document).unwrap();
    let paths = document["paths"].as_object().unwrap();
    assert!(paths.len() > 100);
    let mut mismatches = Vec::new();
    for (path, item) in paths {
        for (method, operation) in item.as_object().unwrap() {
            let concrete_path =
                path.replace("/pci/envelope/{id}", envelope).replace(['{', '}', '*'], "");
            let url = format!("http://{address}{concrete_path}");
            let mut request = http.request(method.to_uppercase().parse().unwrap(), url);
            for (name, value) in headers() {
                request = request.header(name, value);
            }
            // An invitation is authorized after its body is read.
            let body = if path.ends_with("/invite") { r#"{"url":"http://a/"}"# } else { "{}" };
            let request = request.header("content-type", "application/json").body(body);
            let status = request.send().await.unwrap().status().as_u16();
            let is_refused = matches!(status, 401 | 403) || is_envelope(path) && status != 200;
            let expected = expected_rejection(caller, has_accounts, path, &operation["security"]);
            if is_refused.then_some(status) != expected {
                mismatches
                    .push(format!("{caller:?}: {method} {path} is {status}, and not {expected:?}"));
            }
        }
    }
    mismatches
}

fn is_envelope(path: &str) -> bool {
    path.starts_with("/api/v1/pci/envelope/{id}")
}

struct Matrix {
    team: Team,
    second_key: Client,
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
        let second_key = team.client(&create_key(&team.owner, "alice:phone", json!({})).await);
        Self { team, second_key, member, _member: (node, dir) }
    }

    fn headers(&self, caller: Caller) -> Vec<(&'static str, String)> {
        let (team, proxy) = (&self.team, ("x-forwarded-for", "203.0.113.7".to_owned()));
        match caller {
            Caller::Local | Caller::Forwarded => vec![],
            Caller::Remote => vec![proxy],
            Caller::Member => vec![proxy, bearer(&self.member)],
            Caller::Key => vec![bearer(&team.alice)],
            Caller::SecondKey => vec![bearer(&self.second_key)],
            Caller::OtherKey => vec![bearer(&team.bob)],
            // Read the token each time, since one operation rotates it.
            Caller::Owner => vec![bearer(&Client::new(team.node.address(), team.dir.path()))],
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_operation_admits_exactly_the_callers_that_it_should() {
    let matrix = Matrix::start().await;
    let address = matrix.team.node.address();
    let envelope = generate_turn(address, &matrix.team.alice).await;
    let mut all = Vec::new();
    for caller in CALLERS {
        all.extend(mismatches(caller, true, address, &envelope, || matrix.headers(caller)).await);
    }
    assert!(all.is_empty(), "{all:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_reaches_inference_but_no_tools_keys_data_or_memory() {
    let dir = tempfile::tempdir().unwrap();
    let upstream = Upstream::start("small").await;
    let node = node::start(config(dir.path(), &upstream)).await.unwrap();
    let envelope = generate_turn(node.address(), &Client::new(node.address(), dir.path())).await;
    for caller in [Caller::Local, Caller::Forwarded] {
        let all = mismatches(caller, false, node.address(), &envelope, Vec::new).await;
        assert!(all.is_empty(), "{all:#?}");
    }
    let guest = Client::with_token(node.address(), "none");
    let tool = json!({ "type": "function", "function": { "name": "bizra__files__read" } });
    for (field, value, status) in [
        ("bizra", json!({}), 200),
        ("bizra", json!({ "memory": true }), 401),
        ("tools", json!([tool]), 401),
    ] {
        let chat = json!({ "messages": [{ "role": "user", "content": "Hello" }], field: value });
        let (actual, response) = guest.post("/../../v1/chat/completions", &chat).await;
        assert_eq!(actual, status, "{chat}: {response}");
    }
    let mut socket = open_socket(node.address(), &[]).await.unwrap();
    for (topic, name) in Topic::ALL {
        let expected =
            matches!(topic, Topic::Actors | Topic::Models | Topic::Federation | Topic::Findings);
        assert_eq!(try_subscribe(&mut socket, name).await, expected, "{name}");
    }

    let owner = Client::new(node.address(), dir.path());
    assert_eq!(owner.post("/keys/alice", &json!({})).await.1["is_first_account"], true);
    assert_eq!(generate(&guest, "Hello").await.0, 401);
    assert!(matches!(socket.next().await, Some(Ok(Message::Close(_)))));
    assert_eq!(owner.post("/keys/bob", &json!({})).await.1["is_first_account"], false);
}

#[tokio::test(flavor = "multi_thread")]
async fn every_topic_admits_exactly_the_callers_that_it_should() {
    let matrix = Matrix::start().await;
    for caller in CALLERS {
        for (_, name) in Topic::ALL {
            let is_subscribed = match matrix.team.socket(&matrix.headers(caller)).await {
                Some(mut socket) => try_subscribe(&mut socket, name).await,
                None => false,
            };
            assert_eq!(is_subscribed, caller == Caller::Owner, "{caller:?}: {name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_envelope_is_read_by_its_owner_and_with_the_token_also_after_a_restart() {
    let team = Team::start().await;
    let clients = [team.alice.clone(), team.bob.clone(), team.owner.clone()];
    let mut envelopes = Vec::new();
    for client in &clients {
        envelopes.push(generate_envelope(client, "Hello").await);
    }
    let check = async |node: &Node| {
        for (reader, client) in clients.iter().enumerate() {
            let client = Client::with_token(node.address(), client.token());
            for (author, path) in envelopes.iter().enumerate() {
                let expected = if reader == author || reader == 2 { 200 } else { 404 };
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
async fn a_new_account_of_an_old_name_reads_nothing_of_the_old_one() {
    let team = Team::start().await;
    let envelope = generate_envelope(&team.alice, "Hello").await;
    assert_eq!(team.owner.delete("/accounts/alice").await.unwrap().0, 200);
    let successor =
        Client::with_token(team.node.address(), &create_key(&team.owner, "alice", json!({})).await);
    assert_eq!(successor.get(&envelope).await.0, 404);
}
