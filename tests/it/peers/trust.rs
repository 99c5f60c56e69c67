//! Tests of limited trust between members: prompt routing, roles, blocking and limits.

use bizra_config::ModelServerApiKey;

use super::*;
use crate::ledger::key;
use crate::sharing::{Condition, Upstream, until_ready};

pub(super) async fn start(
    (dir, host): (TempDir, IpAddr),
    change: impl FnOnce(&mut Config),
) -> Machine {
    let mut config = config(dir.path(), host);
    change(&mut config);
    let node = node::start(config).await.unwrap();
    Machine { client: Client::new(node.address(), dir.path()), node, dir, host }
}

pub(super) fn fresh(last: u8) -> (TempDir, IpAddr) {
    (tempfile::tempdir().unwrap(), IpAddr::from([127, 0, 0, last]))
}

async fn serving(last: u8, upstream: &Upstream) -> Machine {
    start(fresh(last), |it| it.inference.openai = vec![upstream.config()]).await
}

impl Machine {
    async fn sees_models_of(&self, members: usize) {
        let is_asked = |peer: &&Value| has_model(peer) && peer["backend"].is_string();
        self.until("the members' models", |peers| peers.iter().filter(is_asked).count() == members)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prompt_leaves_only_when_it_is_allowed_to() {
    let (here, there) = (Upstream::start("small").await, Upstream::start("small").await);
    let (home, member) = tokio::join!(serving(70, &here), serving(71, &there));
    assert_eq!(member.join(&home.invite(1).await).await.0, 200);
    home.sees_models_of(1).await;
    let hard = format!("Explain step by step why {}", "the sea is salty and ".repeat(60));
    let requests = [
        json!({ "prompt": hard }),
        json!({ "prompt": hard, "model": "small" }),
        json!({ "prompt": "hi" }),
    ];
    for request in &requests {
        assert_eq!(home.ask(request.clone()).await.1["tier"], "Local");
    }

    here.set(Condition::Empty);
    until_ready(&home.client, false).await;
    assert_eq!(home.ask(json!({})).await.0, 503);

    here.set(Condition::Down);

    let home = start(home.stop().await, |it| it.inference.openai = vec![here.config()]).await;
    home.sees_models_of(1).await;
    for request in &requests {
        let (status, refused) = home.ask(request.clone()).await;
        assert!(
            status == 503 && refused.to_string().contains("inference.pool.overflow"),
            "{refused}"
        );
    }
    until_ready(&home.client, false).await;
    assert_eq!(there.requests(), [Value::Null; 0]);
    assert_eq!(home.ask(json!({ "tier": "pool" })).await.1["tier"], "Pool");

    let home = start(home.stop().await, |config| {
        (config.inference.openai, config.inference.pool.overflow) = (vec![here.config()], true);
    })
    .await;
    home.sees_models_of(1).await;
    for request in requests {
        assert_eq!(home.ask(request).await.1["tier"], "Pool");
    }
    until_ready(&home.client, true).await;
    member.stop().await;
    until_ready(&home.client, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn allow_lists_of_the_node_and_of_a_key_both_hold() {
    let (first, second) = (Upstream::start("large").await, Upstream::start("large").await);
    let (home, trusted, other) =
        tokio::join!(machine(72, false), serving(73, &first), serving(74, &second));
    let invitation = home.invite(2).await;
    for member in [&trusted, &other] {
        assert_eq!(member.join(&invitation).await.0, 200);
    }
    let (trusted, other) = (trusted.node_id().await, other.node_id().await);
    let answers = async |client: &Client| {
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
    home.sees_models_of(2).await;
    let holder = async |name, members| {
        let secret = home.bizra(0, &["keys", "create", name, "--allowed-members", members]).await;
        Client::with_token(home.node.address(), secret.trim())
    };
    assert_eq!(answers(&holder("ann", "none").await).await, 0);
    assert_eq!(answers(&holder("bob", &trusted).await).await, 6);
    let home =
        start(home.stop().await, |it| it.inference.pool.members = vec![trusted.clone()]).await;
    home.sees_models_of(2).await;
    assert_eq!(answers(&home.client).await, 6);
    let secret = key(&home.client, "cy", json!({ "allowed_members": [other] })).await;
    assert_eq!(answers(&Client::with_token(home.node.address(), &secret)).await, 0);
    assert_eq!((first.requests().len(), second.requests().len()), (12, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn members_get_default_limits_and_no_backend_that_has_a_key() {
    let (free, paid) = (Upstream::start("free").await, Upstream::start("paid").await);
    let host = start(fresh(75), |config| {
        config.inference.openai = vec![paid.config(), free.config()];
        config.inference.openai[0].api_key = ModelServerApiKey::new("sk-upstream");
        config.gossip.member_tokens_per_day = 100;
    })
    .await;
    crate::ledger::not_at_midnight().await;
    let guest = machine(76, false).await;
    assert_eq!(guest.join(&host.invite(1).await).await.0, 200);
    guest.sees_models_of(1).await;
    assert_eq!(guest.ask(json!({ "model": "paid" })).await.0, 404);
    // 26 tokens each.
    for _ in 0..4 {
        assert_eq!(guest.ask(json!({})).await.1["model"], "free");
    }
    let (status, refused) = guest.ask(json!({})).await;
    assert!(status == 503 && refused.to_string().contains("has spent"), "{refused}");
    assert_eq!(paid.requests(), [Value::Null; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_admins_invite_and_remove_and_a_removal_cascades_to_invitees() {
    let (founder, admin, plain, invited) = tokio::join!(
        machine(77, false),
        machine(78, false),
        machine(79, false),
        machine(80, false)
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
    plain.until("everybody", |peers| peers.len() == 3).await;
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
        .until("the new name", |peers| {
            peers.len() == 3 && peers.iter().any(|it| it["name"] == "laptop")
        })
        .await;
    assert_eq!(founder.bizra(0, &["remove", "admin"]).await.matches("was removed").count(), 2);
    plain.until("the removals", |peers| peers.len() == 1).await;
    invited.until("its own removal", <[Value]>::is_empty).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ordinary_member_blocks_the_founder_in_both_directions() {
    let (theirs, ours) = (Upstream::start("theirs").await, Upstream::start("ours").await);
    let (founder, member) = tokio::join!(serving(81, &theirs), serving(82, &ours));
    assert_eq!(member.join(&founder.invite(1).await).await.0, 200);
    tokio::join!(founder.sees_models_of(1), member.sees_models_of(1));
    let id = founder.node_id().await;
    member.bizra(0, &["peers", "block", &id]).await;
    let is_answered = async |member: &Machine| {
        [
            member.ask(json!({ "model": "theirs" })).await.0,
            founder.ask(json!({ "model": "ours" })).await.0,
        ]
        .map(|it| it == 200)
    };
    assert_eq!(is_answered(&member).await, [false; 2]);
    let member = start(member.stop().await, |it| it.inference.openai = vec![ours.config()]).await;
    member
        .until("the block", |peers| peers[0]["blocked"] == true && peers[0]["note"].is_string())
        .await;
    assert_eq!(is_answered(&member).await, [false; 2]);
    member.bizra(0, &["peers", "unblock", &id]).await;
    member.sees_models_of(1).await;
    assert_eq!(member.ask(json!({ "model": "theirs" })).await.0, 200);
}
