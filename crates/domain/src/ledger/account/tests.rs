use bizra_proof::digest::domain_separated_digest;
use proptest::prelude::*;

use super::*;
use crate::ledger::{
    ApiKeyDenial, ApiKeyRegistry, LedgerEntry, RequestTokenUpperBound, UsageCounters,
    utc_days_since_epoch,
};

const NOW_MS: i64 = 20_000 * DAY_MS;
const OWNER: ClientIdentity = ClientIdentity::V4(1);
const REQUEST: RequestTokenUpperBound<'_> =
    RequestTokenUpperBound { model: None, input_max: 1, output_max: 1, is_overdue: false };

fn create(limits: Value) -> KeyChange {
    KeyChange::Create(serde_json::from_value(limits).unwrap())
}

#[derive(Default)]
struct Node(ApiKeyRegistry);

impl Node {
    /// Makes a change whose new secret, if any, is `secret`.
    fn change(
        &mut self,
        caller: ClientIdentity,
        name: &str,
        change: &KeyChange,
        secret: &str,
    ) -> Result<(), ApiKeyManagementError> {
        let digest = domain_separated_digest(secret.as_bytes());
        let account = self.0.plan_change(caller, &KeyName::parse(name)?, change, digest, NOW_MS)?;
        // Through the stored form, as after a restart.
        self.0.insert(serde_json::from_value(json!(account)).unwrap());
        Ok(())
    }

    /// Creates a key whose secret is its name.
    fn add(&mut self, name: &str, limits: Value) -> ClientIdentity {
        self.change(OWNER, name, &create(limits), name).unwrap();
        self.client(name).unwrap()
    }

    fn client(&self, secret: &str) -> Option<ClientIdentity> {
        self.0.authenticate(secret.as_bytes(), NOW_MS).ok()
    }

    /// Returns the number of requests of two tokens that are served in a row, up to 50.
    fn spend_all(&mut self, client: ClientIdentity) -> usize {
        let mut spend = || {
            let reservation = self.0.reserve(client, REQUEST, NOW_MS).ok()?;
            self.0.settle_reservation(&reservation, 2);
            Some(())
        };
        (0..50).map_while(|_| spend()).count()
    }
}

fn any_change() -> impl Strategy<Value = KeyChange> {
    let limits = prop::sample::select(vec![
        json!({}),
        json!({ "tokens_per_day": 1000 }),
        json!({ "priority": 10, "models": ["large"] }),
        json!({ "fallback_model": "small", "tokens_per_day": 0 }),
        json!({ "networks": ["0.0.0.0/0"] }),
    ]);
    (0..7, limits).prop_map(|(kind, limits)| match kind {
        0 => create(limits),
        1 => KeyChange::ReplaceLimits(serde_json::from_value(limits).unwrap()),
        2 => KeyChange::MergeLimits(limits.as_object().unwrap().clone()),
        3 => KeyChange::Invite,
        4 => KeyChange::Rotate,
        5 => KeyChange::Confirm,
        _ => KeyChange::Revoke,
    })
}

proptest! {
    #[test]
    fn keys_never_give_more_than_their_account_has(
        steps in prop::collection::vec((any::<prop::sample::Index>(), 0..7_usize, any_change()), 0..30),
    ) {
        let mut node = Node::default();
        let first = node.add("a", json!({ "tokens_per_day": 10, "models": ["small"], "priority": 2 }));
        node.add("b", json!({}));
        let storage_id = node.0.storage_id(first);
        let before: Vec<_> = node.0.accounts().cloned().collect();
        let mut secrets = vec!["a".to_owned()];
        let mut served = 0;
        for (step, (caller, name, change)) in steps.into_iter().enumerate() {
            let Some(caller) = node.client(caller.get::<String>(&secrets)) else { continue };
            let may_manage = node.0.may_manage_account(caller, "a");
            let name = ["a", "a:default", "a:x", "a:y", "b", "b:default", "c:x"][name];
            if node.change(caller, name, &change, &step.to_string()).is_ok() {
                prop_assert!(may_manage);
                secrets.push(step.to_string());
            }
            for client in secrets.iter().filter_map(|it| node.client(it)).collect::<Vec<_>>() {
                prop_assert_eq!(&node.0.storage_id(client), &storage_id);
                prop_assert_eq!(client.without_key(), first.without_key());
                prop_assert!(node.0.permissions(client).allowed_models.unwrap().iter().all(|it| it == "small"));
                if let Ok(reservation) = node.0.reserve(client, REQUEST, NOW_MS) {
                    prop_assert_eq!(reservation.model.as_deref(), Some("small"));
                    prop_assert!(reservation.priority <= 2);
                    node.0.settle_reservation(&reservation, 2);
                    served += 1;
                }
            }
        }
        let after: Vec<_> = node.0.accounts().cloned().collect();
        prop_assert!(served <= 5);
        prop_assert_eq!(&after[0].limits, &before[0].limits);
        prop_assert_eq!(&after[1..], &before[1..]);
        prop_assert!(node.0.authenticate_address([10, 0, 0, 1].into(), NOW_MS).is_none());
    }
}

#[test]
fn a_request_counts_against_its_key_and_its_account_or_against_neither() {
    for (limit, wide, narrow) in [("tokens_per_day", 10, 4), ("requests_per_minute", 5, 2)] {
        let mut node = Node::default();
        let laptop = node.add("a", json!({ limit: wide }));
        let agent = node.add("a:agent", json!({ limit: narrow }));
        let phone = node.add("a:phone", json!({ limit: wide }));
        assert_eq!([agent, agent, laptop, phone].map(|it| node.spend_all(it)), [2, 0, 3, 0]);
        let unlimited = KeyChange::MergeLimits(Map::from_iter([(limit.into(), Value::Null)]));
        node.change(OWNER, "a", &unlimited, "").unwrap();
        assert_eq!(node.spend_all(phone), 5, "{limit}: denied requests are free");
    }
}

#[test]
fn the_budgets_of_a_key_and_its_account_survive_a_restart() {
    let mut node = Node::default();
    let laptop = node.add("a", json!({ "tokens_per_day": 10 }));
    let agent = node.add("a:agent", json!({ "tokens_per_day": 4 }));
    let entry = LedgerEntry {
        day: utc_days_since_epoch(NOW_MS),
        account: node.0.reserve(agent, REQUEST, NOW_MS).unwrap().subaccount.unwrap(),
        machine: "local".into(),
        model: "m".into(),
        usage: UsageCounters { input_tokens: 2, ..UsageCounters::default() },
    };
    node.0 = ApiKeyRegistry::new(node.0.accounts().cloned().collect(), &[entry], NOW_MS);
    assert_eq!([agent, laptop].map(|it| node.spend_all(it)), [1, 3]);
}

#[test]
fn an_invitation_is_no_key_and_is_redeemed_once_before_it_expires() {
    let mut node = Node::default();
    node.change(OWNER, "a", &KeyChange::Invite, "code").unwrap();
    assert_eq!(node.client("code"), None);
    let code = domain_separated_digest(b"code");
    let name = node.0.find_invitation(&code, NOW_MS).unwrap();
    assert_eq!(node.0.find_invitation(&code, NOW_MS + INVITATION_VALID_MS), None);
    let redeem = KeyChange::Redeem(code);
    let guest = ClientIdentity::Anonymous;
    assert!(node.0.plan_change(guest, &name, &redeem, code, NOW_MS + INVITATION_VALID_MS).is_err());
    node.change(guest, &name.to_string(), &redeem, "first").unwrap();
    assert!(node.change(guest, &name.to_string(), &redeem, "second").is_err());
    assert!(node.client("first").is_some());
}

#[test]
fn rotating_an_account_replaces_a_key_or_fails() {
    let mut node = Node::default();
    node.add("a:phone", json!({ "tokens_per_day": 2 }));
    node.change(OWNER, "a", &KeyChange::Rotate, "new").unwrap();
    assert_eq!(node.client("a:phone"), None);
    assert_eq!(node.spend_all(node.client("new").unwrap()), 1);
    node.add("a:laptop", json!({}));
    assert!(node.change(OWNER, "a", &KeyChange::Rotate, "which").is_err());
    node.change(OWNER, "a", &KeyChange::Revoke, "").unwrap();
    assert!(node.change(OWNER, "a", &KeyChange::Rotate, "revived").is_err());
}

#[test]
fn a_change_that_would_not_do_what_it_says_is_refused() {
    let mut node = Node::default();
    node.change(OWNER, "expired", &create(json!({ "expires": "2020-01-01T00:00:00Z" })), "1")
        .unwrap();
    node.add("mapped", json!({ "networks": ["10.0.0.0/8"] }));
    node.change(OWNER, "mapped:old", &create(json!({ "expires": "2020-01-01T00:00:00Z" })), "old")
        .unwrap();
    let unmap = KeyChange::MergeLimits(Map::from_iter([("networks".into(), json!([]))]));
    for (name, change) in [
        ("expired", KeyChange::Invite),
        ("expired", KeyChange::Rotate),
        ("expired:phone", create(json!({}))),
        ("mapped", unmap),
        ("mapped:old", KeyChange::Rotate),
        ("owner:laptop", create(json!({}))),
    ] {
        let result = node.change(OWNER, name, &change, "2");
        assert!(matches!(result, Err(ApiKeyManagementError::Invalid(..))), "{name}");
    }
}

#[test]
fn the_narrowest_network_decides_and_ends_with_its_key() {
    let mut node = Node::default();
    let wide = node.add("a", json!({ "networks": ["10.0.0.0/8"] }));
    let narrow = node.add("b:tv", json!({ "networks": ["10.0.0.7"] }));
    let client = |node: &Node, ip: &str| node.0.authenticate_address(ip.parse().unwrap(), NOW_MS);
    let clients = ["10.0.0.1", "::ffff:10.0.0.7", "11.0.0.7"].map(|it| client(&node, it));
    assert_eq!(clients, [Some(Ok(wide)), Some(Ok(narrow)), None]);
    let taken = node.change(OWNER, "c", &create(json!({ "networks": ["10.1.1.1/8"] })), "c");
    assert_eq!(taken, Err(ApiKeyManagementError::Exists("a:default".into())));
    node.change(OWNER, "a", &KeyChange::Revoke, "").unwrap();
    assert_eq!(client(&node, "10.0.0.1"), None);
}

#[test]
fn a_key_from_before_accounts_keeps_its_storage_id_and_suspension() {
    let digest = domain_separated_digest(b"a");
    let record = json!({ "name": "a", "digest": digest, "terms": {}, "is_suspended": true });
    let account: Account = serde_json::from_value(record).unwrap();
    assert_eq!(account.storage_id(), format!("key:a#{}", &digest.to_hex()[..16]));
    let registry = ApiKeyRegistry::new(vec![account], &[], NOW_MS);
    assert_eq!(registry.authenticate(b"a", NOW_MS), Err(ApiKeyDenial::Suspended));
}

#[test]
fn a_new_key_for_a_revoked_account_removes_no_limit() {
    let mut node = Node::default();
    node.add("a", json!({ "tokens_per_day": 2, "models": ["small"] }));
    node.change(OWNER, "a", &KeyChange::Revoke, "").unwrap();
    node.add("a", json!({ "memory": true }));
    let expected = json!({ "tokens_per_day": 2, "models": ["small"], "memory": true });
    assert_eq!(node.0.account("a").unwrap().limits, serde_json::from_value(expected).unwrap());
}

proptest! {
    /// Each step of a history rotates the key, adds one, revokes one or changes a limit.
    #[test]
    fn replicas_restore_the_latest_version_in_any_order(
        steps in prop::collection::vec(0..4_u8, 1..12),
        database_at: prop::sample::Index,
        replicas_at in prop::collection::vec(any::<prop::sample::Index>(), 1..5),
    ) {
        let digest = |at: usize| domain_separated_digest(&at.to_le_bytes());
        let mut history = vec![Account::new("ann", digest(0), ApiKeyLimits::default())];
        for (at, step) in (1..).zip(steps) {
            let (name, change) = match step {
                0 => ("ann".to_owned(), KeyChange::Rotate),
                1 => (format!("ann:k{at}"), create(json!({}))),
                2 => (format!("ann:k{}", at - 1), KeyChange::Revoke),
                _ => ("ann".to_owned(), KeyChange::MergeLimits(Map::from_iter([("tokens_per_day".to_owned(), json!(at))]))),
            };
            let changed = Account::changed(history.last(), &KeyName::parse(&name).unwrap(), &change, digest(at), NOW_MS);
            history.extend(changed);
        }
        let promoted = database_at.get(&history);
        let mut database = promoted.clone();
        let latest = replicas_at.iter().chain([&database_at]).map(|it| it.index(history.len())).max().unwrap();
        for at in replicas_at.iter().map(|it| it.index(history.len())) {
            let revoked = Vec::from_iter(history[..=at].windows(2).flat_map(|it| it[0].revoked_digests(Some(&it[1]))));
            database = database.repaired(Some(&history[at]), |it| revoked.contains(it), false).unwrap_or(database);
        }
        let mut expected = history[latest].clone();
        for key in &mut expected.keys {
            key.is_suspended = promoted.keys.iter().all(|it| it.digest != key.digest);
        }
        prop_assert_eq!(database, expected);
    }
}

#[test]
fn changes_on_both_sides_of_a_failover_revive_no_key_and_no_limit() {
    let digest = domain_separated_digest(b"secret");
    let with_budget = |version, tokens| Account {
        version,
        ..Account::new(
            "ann",
            digest,
            ApiKeyLimits { tokens_per_day: Some(tokens), ..Default::default() },
        )
    };
    let repaired = with_budget(7, 900).repaired(None, |_| true, false).unwrap();
    assert_eq!((repaired.version, repaired.keys.len()), (8, 0));
    let repaired =
        with_budget(7, 900).repaired(Some(&with_budget(7, 5)), |_| false, false).unwrap();
    assert_eq!((repaired.version, repaired.keys[0].is_suspended), (8, true));
    let mut with_new_key = with_budget(8, 900);
    with_new_key.keys.push(ApiKey::new("spare", domain_separated_digest(b"spare")));
    let repaired =
        with_new_key.repaired(Some(&with_budget(7, 900)), |it| *it == digest, false).unwrap();
    assert_eq!((repaired.keys.len(), repaired.keys[0].is_suspended), (1, true));
    let unreadable = with_budget(Account::READ_ONLY_VERSION, 0);
    assert_eq!(with_budget(7, 900).repaired(Some(&unreadable), |_| false, false), None);
    assert_eq!(unreadable.repaired(None, |_| true, false), None);
}

#[test]
fn a_limit_that_was_narrowed_before_a_failover_is_not_lost_to_more_changes_after_it() {
    let change = |before: &Account, limit: Value| {
        let change = KeyChange::MergeLimits(limit.as_object().unwrap().clone());
        let digest = domain_separated_digest(limit.to_string().as_bytes());
        Account::changed(Some(before), &KeyName::parse("ann").unwrap(), &change, digest, NOW_MS)
            .unwrap()
    };
    let common = Account::new("ann", domain_separated_digest(b"secret"), ApiKeyLimits::default());
    let narrowed = change(&common, json!({ "tokens_per_day": 5 }));
    let changed_twice =
        |it| change(&change(it, json!({ "priority": 2 })), json!({ "priority": 3 }));
    assert!(
        changed_twice(&common).repaired(Some(&narrowed), |_| false, false).unwrap().keys[0]
            .is_suspended
    );
    assert_eq!(changed_twice(&narrowed).repaired(Some(&narrowed), |_| false, false), None);
}
