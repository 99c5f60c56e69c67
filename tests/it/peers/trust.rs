//! Tests of limited trust between members: prompt routing, roles, blocking and limits.

use bizra_config::ModelServerApiKey;

use super::*;
use crate::ledger::create_key;
use crate::sharing::{Upstream, UpstreamCondition, until_ready};

pub(super) async fn start(
    (dir, host): (TempDir, IpAddr),
    configure: impl FnOnce(&mut Config),
) -> Machine {
    let mut config = config(dir.path(), host);
    configure(&mut config);
    let node = node::start(config).await.unwrap();
    Machine { client: Client::new(node.address(), dir.path()), node, dir, host }
}

pub(super) fn new_dir_and_host(last_octet: u8) -> (TempDir, IpAddr) {
    (tempfile::tempdir().unwrap(), IpAddr::from([127, 0, 0, last_octet]))
}

async fn start_with_upstream(last_octet: u8, upstream: &Upstream) -> Machine {
    start(new_dir_and_host(last_octet), |it| it.inference.openai = vec![upstream.config()]).await
}

impl Machine {
    async fn wait_for_peers_with_models(&self, members: usize) {
        let is_routable = |peer: &&Value| has_model(peer) && peer["backend"].is_string();
        self.wait_for_peers("the members' models", |peers| {
            peers.iter().filter(is_routable).count() == members
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prompt_is_sent_to_a_peer_only_if_allowed() {
    let (local_upstream, peer_upstream) =
        (Upstream::start("small").await, Upstream::start("small").await);
    let (home, member) = tokio::join!(
        start_with_upstream(70, &local_upstream),
        start_with_upstream(71, &peer_upstream)
    );
    assert_eq!(member.join(&home.invite(1).await).await.0, 200);
    home.wait_for_peers_with_models(1).await;
    let complex_prompt = format!("Explain step by step why {}", "the sea is salty and ".repeat(60));
    let requests = [
        json!({ "prompt": complex_prompt }),
        json!({ "prompt": complex_prompt, "model": "small" }),
        json!({ "prompt": "hi" }),
    ];
    for request in &requests {
        assert_eq!(home.generate(request.clone()).await.1["tier"], "Local");
    }

    local_upstream.set(UpstreamCondition::Empty);
    until_ready(&home.client, false).await;
    assert_eq!(home.generate(json!({})).await.0, 503);

    local_upstream.set(UpstreamCondition::Down);

    let home =
        start(home.stop().await, |it| it.inference.openai = vec![local_upstream.config()]).await;
    home.wait_for_peers_with_models(1).await;
    for request in &requests {
        let (status, error) = home.generate(request.clone()).await;
        assert!(status == 503 && error.to_string().contains("inference.pool.overflow"), "{error}");
    }
    until_ready(&home.client, false).await;
    assert_eq!(peer_upstream.requests(), [Value::Null; 0]);
    assert_eq!(home.generate(json!({ "tier": "pool" })).await.1["tier"], "Pool");

    let home = start(home.stop().await, |config| {
        (config.inference.openai, config.inference.pool.overflow) =
            (vec![local_upstream.config()], true);
    })
    .await;
    home.wait_for_peers_with_models(1).await;
    for request in requests {
        assert_eq!(home.generate(request).await.1["tier"], "Pool");
    }
    until_ready(&home.client, true).await;
    member.stop().await;
    until_ready(&home.client, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn allow_lists_of_the_node_and_of_a_key_both_hold() {
    let (first, second) = (Upstream::start("large").await, Upstream::start("large").await);
    let (home, trusted, other) = tokio::join!(
        start_machine(72, false),
        start_with_upstream(73, &first),
        start_with_upstream(74, &second)
    );
    let invitation = home.invite(2).await;
    for member in [&trusted, &other] {
        assert_eq!(member.join(&invitation).await.0, 200);
    }
    let (trusted, other) = (trusted.node_id().await, other.node_id().await);
    let count_pool_answers = async |client: &Client| {
        let mut statuses = Vec::new();
        for (name, value) in
            [("tier", "pool"), ("model", "large"), ("system", "Be brief."), ("backend", &other)]
        {
            for _ in 0..2 {
                statuses.push(
                    client
                        .post("/inference/generate", &json!({ "prompt": "hi", name: value }))
                        .await
                        .1["tier"]
                        == "Pool",
                );
            }
        }
        statuses.into_iter().filter(|it| *it).count()
    };
    home.wait_for_peers_with_models(2).await;
    let client_with_key = async |name, members| {
        let secret = home.bizra(0, &["keys", "create", name, "--allowed-members", members]).await;
        Client::with_token(home.node.address(), secret.trim())
    };
    assert_eq!(count_pool_answers(&client_with_key("ann", "none").await).await, 0);
    assert_eq!(count_pool_answers(&client_with_key("bob", &trusted).await).await, 6);
    let home =
        start(home.stop().await, |it| it.inference.pool.members = vec![trusted.clone()]).await;
    home.wait_for_peers_with_models(2).await;
    assert_eq!(count_pool_answers(&home.client).await, 6);
    let secret = create_key(&home.client, "cy", json!({ "allowed_members": [other] })).await;
    assert_eq!(count_pool_answers(&Client::with_token(home.node.address(), &secret)).await, 0);
    assert_eq!((first.requests().len(), second.requests().len()), (12, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_get_default_limits_and_no_backend_that_has_a_key() {
    let (free, paid) = (Upstream::start("free").await, Upstream::start("paid").await);
    let host = start(new_dir_and_host(75), |config| {
        config.inference.openai = vec![paid.config(), free.config()];
        config.inference.openai[0].api_key = ModelServerApiKey::new("sk-upstream");
        config.gossip.member_tokens_per_day = 100;
    })
    .await;
    crate::ledger::wait_if_near_midnight().await;
    let guest = start_machine(76, false).await;
    assert_eq!(guest.join(&host.invite(1).await).await.0, 200);
    guest.wait_for_peers_with_models(1).await;
    assert_eq!(guest.generate(json!({ "model": "paid" })).await.0, 404);
    // 26 tokens each.
    for _ in 0..4 {
        assert_eq!(guest.generate(json!({})).await.1["model"], "free");
    }
    let (status, error) = guest.generate(json!({})).await;
    assert!(status == 503 && error.to_string().contains("has spent"), "{error}");
    assert_eq!(paid.requests(), [Value::Null; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_invite_and_remove_and_a_removal_cascades_to_invitees() {
    let (founder, admin, plain, invited) = tokio::join!(
        start_machine(77, false),
        start_machine(78, false),
        start_machine(79, false),
        start_machine(80, false)
    );
    for (machine, name) in
        [(&founder, "founder"), (&admin, "admin"), (&plain, "plain"), (&invited, "invited")]
    {
        machine.bizra(0, &["rename", name]).await;
    }
    let line = founder.bizra(0, &["invite", "--admin"]).await;
    assert_eq!(admin.join(line.split_whitespace().nth(2).unwrap()).await.0, 200);
    assert_eq!(plain.join(&founder.invite(1).await).await.0, 200);
    assert_eq!(invited.join(&admin.invite(1).await).await.0, 200);
    plain.wait_for_peers("all peers", |peers| peers.len() == 3).await;
    let table = plain.bizra(0, &["peers"]).await;
    let row = table.lines().find(|it| it.starts_with("invited")).unwrap();
    assert!(
        row.split_whitespace().collect::<Vec<_>>().join(" ").contains("member admin"),
        "{table}"
    );
    for command in [&["invite"][..], &["remove", "founder"]] {
        assert!(plain.bizra(1, command).await.contains("only an admin"));
    }

    plain.bizra(0, &["rename", "laptop"]).await;
    founder
        .wait_for_peers("the new name", |peers| {
            peers.len() == 3 && peers.iter().any(|it| it["name"] == "laptop")
        })
        .await;
    assert_eq!(founder.bizra(0, &["remove", "admin"]).await.matches("was removed").count(), 2);
    plain.wait_for_peers("the removals", |peers| peers.len() == 1).await;
    invited.wait_for_peers("its own removal", <[Value]>::is_empty).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_member_blocks_the_founder_in_both_directions() {
    let (founder_upstream, member_upstream) =
        (Upstream::start("theirs").await, Upstream::start("ours").await);
    let (founder, member) = tokio::join!(
        start_with_upstream(81, &founder_upstream),
        start_with_upstream(82, &member_upstream)
    );
    assert_eq!(member.join(&founder.invite(1).await).await.0, 200);
    tokio::join!(founder.wait_for_peers_with_models(1), member.wait_for_peers_with_models(1));
    let id = founder.node_id().await;
    member.bizra(0, &["peers", "block", &id]).await;
    let is_answered = async |member: &Machine| {
        [
            member.generate(json!({ "model": "theirs" })).await.0,
            founder.generate(json!({ "model": "ours" })).await.0,
        ]
        .map(|it| it == 200)
    };
    assert_eq!(is_answered(&member).await, [false; 2]);
    let member =
        start(member.stop().await, |it| it.inference.openai = vec![member_upstream.config()]).await;
    member
        .wait_for_peers("the block", |peers| {
            peers[0]["blocked"] == true && peers[0]["note"].is_string()
        })
        .await;
    assert_eq!(is_answered(&member).await, [false; 2]);
    member.bizra(0, &["peers", "unblock", &id]).await;
    member.wait_for_peers_with_models(1).await;
    assert_eq!(member.generate(json!({ "model": "theirs" })).await.0, 200);
}
