//! Agent invocations, messages, and admission of agents from other nodes.

use std::sync::Arc;

use bizra_agents::agent::{Agent, AgentEvent, AgentNextAction, InboxMessage};
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::registry::{
    AgentHostingLimits, AgentLocation, AgentRecord, AgentRegistry, NextAgentStep,
    RESULT_DELIVERY_GRACE_MS,
};
use bizra_agents::turn::{AgentInvocationEffects, AgentInvocationError};
use serde_json::json;

use crate::fixture::agent;

pub(crate) const MIGRATION_TIMEOUT_MS: u64 = 5000;

pub(crate) fn empty_registry(visiting_agents_max: usize) -> AgentRegistry {
    let visiting_agent_grant =
        AgentCapabilityGrant { tokens: 10, clock: true, ..AgentCapabilityGrant::default() };
    AgentRegistry::new(AgentHostingLimits {
        agents_max: 3,
        visiting_agents_max,
        visiting_agent_grant,
        migration_timeout_ms: MIGRATION_TIMEOUT_MS,
    })
}

/// Creates a registry with `a0` and `a1`, which accept messages, and `a2`, which does not.
fn registry_with_agents() -> AgentRegistry {
    let mut registry = empty_registry(0);
    for index in 0..3 {
        let grant = AgentCapabilityGrant {
            messages: index < 2,
            trips: 1,
            ..AgentCapabilityGrant::default()
        };
        registry.apply_persisted_entries(
            registry.launch(agent(index, grant), Vec::new(), 0).unwrap().rows,
        );
    }
    registry
}

fn first_agent(registry: &AgentRegistry) -> Arc<AgentRecord> {
    registry.find("a0").unwrap().clone()
}

/// Runs a turn of `a0` that writes to storage and sends messages to `receivers`.
fn run_turn(
    registry: &mut AgentRegistry,
    receivers: &[&str],
    next: Result<AgentNextAction, AgentInvocationError>,
) -> Agent {
    let snapshot = first_agent(registry);
    let Some(NextAgentStep::Turn(event)) = AgentRegistry::next_due_step(&snapshot, 9000) else {
        panic!("{snapshot:?}")
    };
    let mut effects = AgentInvocationEffects::unchanged(&snapshot.agent);
    effects.usage.fuel += 1;
    effects.storage.insert("key".into(), "value".into());
    effects.outbox = receivers.iter().map(|to| (to.to_string(), "hello".into())).collect();
    registry.apply_persisted_entries(
        registry.record_invocation_result(&snapshot, event, (effects, next), 0).rows,
    );
    first_agent(registry).agent.clone()
}

#[test]
fn failed_start_consumes_fuel_and_is_attempted_three_times() {
    let mut registry = registry_with_agents();
    for attempt in 1..=3 {
        let agent =
            run_turn(&mut registry, &["a1"], Err(AgentInvocationError::Failed("no".into())));
        assert_eq!((agent.storage.len(), agent.usage.fuel), (0, attempt));
        assert_eq!(agent.exit_result.is_some(), attempt == 3);
    }
    assert!(registry.find("a1").unwrap().agent.inbox.is_empty());
}

#[test]
fn all_messages_of_a_turn_are_delivered_or_none() {
    for (second, delivered) in [("a1", 2), ("a2", 0), ("a0", 0), ("nobody", 0)] {
        let mut registry = registry_with_agents();
        let sender = run_turn(&mut registry, &["a1", second], Ok(AgentNextAction::Wait));
        assert_eq!(registry.find("a1").unwrap().agent.inbox.len(), delivered, "{second}");
        assert_eq!(sender.storage.is_empty(), delivered == 0);
    }
}

#[test]
fn inbox_is_bounded_and_kill_replies_to_waiting_senders() {
    let mut registry = registry_with_agents();
    let message = AgentEvent::Message(InboxMessage { sender: String::new(), text: String::new() });
    for correlation_id in 0..64 {
        registry.apply_persisted_entries(
            registry.enqueue_request("a0", correlation_id, message.clone()).unwrap().rows,
        );
    }
    assert!(
        registry
            .enqueue_request("a0", 64, message.clone())
            .unwrap_err()
            .to_string()
            .contains("full")
    );
    let (snapshot, changes) = (first_agent(&registry), registry.kill("a0", 0).unwrap());
    assert_eq!(changes.replies.len(), 64);
    registry.apply_persisted_entries(changes.rows);
    let stale_outcome =
        (AgentInvocationEffects::unchanged(&snapshot.agent), Ok(AgentNextAction::Wait));
    assert!(
        registry.record_invocation_result(&snapshot, &message, stale_outcome, 0).rows.is_empty()
    );
}

#[test]
fn permit_is_bound_to_agent_code_and_grant() {
    let (registry, valid_agent) = (empty_registry(1), agent(0, AgentCapabilityGrant::default()));
    assert!(registry.validate_incoming_agent(&valid_agent, Some("peer"), 0).is_ok());
    assert!(
        registry.validate_incoming_agent(&valid_agent, None, 0).is_err(),
        "issuer is not a member"
    );
    assert!(
        registry.validate_incoming_agent(&valid_agent, Some("peer"), 86_400_000).is_err(),
        "permit has expired"
    );
    let forgeries: [fn(&mut Agent); 5] = [
        |it| it.permit.agent = "f".repeat(32),
        |it| it.permit.name.push('x'),
        |it| it.permit.code.push('x'),
        |it| it.permit.grant.tokens += 1,
        |it| it.permit.issued_ms += 1,
    ];
    for forge in forgeries {
        let mut forged = valid_agent.clone();
        forge(&mut forged);
        let error = registry.validate_incoming_agent(&forged, Some("peer"), 0).unwrap_err();
        assert!(error.to_string().contains("not signed"), "{error}");
    }
}

#[test]
fn visitor_gets_intersected_grant_and_is_not_found_by_name() {
    let (mut registry, folders) = (empty_registry(1), ["notes".to_owned()].into());
    let visiting_agent = agent(
        0,
        AgentCapabilityGrant {
            tokens: 99,
            fuel: 5,
            patterns: true,
            folders,
            ..AgentCapabilityGrant::default()
        },
    );
    let record = registry.validate_incoming_agent(&visiting_agent, Some("peer"), 0).unwrap();
    assert_eq!(
        registry.effective_grant(&record),
        AgentCapabilityGrant { tokens: 10, fuel: 5, ..AgentCapabilityGrant::default() }
    );
    registry.apply_persisted_entries(
        registry
            .accept_or_refuse_migration("peer", &visiting_agent.permit, 0, Some(record), 0)
            .unwrap()
            .1
            .rows,
    );
    assert!(registry.find("a0").is_err());
    for (other, reason) in [
        (Agent { migration_seq: 9, ..visiting_agent }, "second copy"),
        (agent(1, AgentCapabilityGrant::default()), "visitors_max"),
    ] {
        assert!(
            registry
                .validate_incoming_agent(&other, Some("peer"), 0)
                .unwrap_err()
                .to_string()
                .contains(reason)
        );
    }
}

#[test]
fn in_doubt_agent_never_resumes_and_usage_never_decreases() {
    let mut registry = registry_with_agents();
    let departed = run_turn(&mut registry, &[], Ok(AgentNextAction::Go("there".into())));
    let snapshot = first_agent(&registry);
    registry.apply_persisted_entries(
        registry.mark_migration_as_committing(&snapshot, "peer").unwrap().rows,
    );
    registry.apply_persisted_entries(
        registry.abort_migration(&snapshot, "late", 2 * MIGRATION_TIMEOUT_MS).rows,
    );
    assert!(matches!(first_agent(&registry).location, AgentLocation::InDoubt(..)));
    let returning = Agent { migration_seq: 2, usage: Default::default(), ..departed.clone() };
    assert_eq!(
        registry.validate_incoming_agent(&returning, None, 0).unwrap().agent.usage,
        departed.usage
    );

    registry.apply_persisted_entries(registry.sweep_expired(86_400_000).rows);
    let exit_reason = |registry: &AgentRegistry, name| {
        Some(registry.find(name).unwrap().agent.exit_result.clone()?.text)
    };
    assert_eq!(exit_reason(&registry, "a1").unwrap(), "the agent exhausted a quota: seconds");
    assert_eq!(exit_reason(&registry, "a0"), None);
    registry.apply_persisted_entries(
        registry.sweep_expired(86_400_000 + RESULT_DELIVERY_GRACE_MS).rows,
    );
    assert_eq!(exit_reason(&registry, "a0").unwrap(), "it did not come back");
    assert!(registry.validate_incoming_agent(&returning, None, 0).is_err());
}

#[test]
fn oldest_ended_agents_are_evicted() {
    let mut registry = empty_registry(0);
    for index in 0..257 {
        let (name, now_ms) = (format!("a{index}"), index as u64);
        registry.apply_persisted_entries(
            registry
                .launch(agent(index, AgentCapabilityGrant::default()), Vec::new(), now_ms)
                .unwrap()
                .rows,
        );
        registry.apply_persisted_entries(registry.kill(&name, now_ms).unwrap().rows);
        registry.apply_persisted_entries(
            registry.store_result_envelope(registry.find(&name).unwrap(), json!({}), now_ms).rows,
        );
    }
    registry.apply_persisted_entries(registry.sweep_expired(300).rows);
    assert!(
        registry.find("a0").is_err()
            && registry.find("a1").is_ok()
            && registry.wasm_digests_in_use(&Default::default()).is_empty()
    );
}

#[test]
fn incoming_agent_over_size_limits_is_rejected() {
    let paddings: [fn(&mut Agent); 5] = [
        |it| it.proofs = vec![Default::default(); 65],
        |it| it.log.0 = vec![String::new(); 65].into(),
        |it| it.inbox = vec![(None, AgentEvent::Timer); 65].into(),
        |it| it.pending = Some((0, AgentEvent::Start("x".repeat(1 << 17)))),
        |it| {
            it.inbox.push_back((
                None,
                AgentEvent::Message(InboxMessage { sender: "x".repeat(99), text: String::new() }),
            ))
        },
    ];
    for pad in paddings {
        let mut padded = agent(0, AgentCapabilityGrant::default());
        pad(&mut padded);
        assert!(
            empty_registry(1)
                .validate_incoming_agent(&padded, Some("peer"), 0)
                .unwrap_err()
                .to_string()
                .contains("exceeds the size limits")
        );
    }
}

#[test]
fn inbound_migration_limit_is_per_peer() {
    let (mut registry, visiting_agent) =
        (empty_registry(1), agent(0, AgentCapabilityGrant::default()));
    let is_blocked = (0..10_000).any(|attempt| {
        registry
            .accept_or_refuse_migration("liar", &visiting_agent.permit, attempt, None, 0)
            .map(|(_, changes)| registry.apply_persisted_entries(changes.rows))
            .is_err()
    });
    let record = registry.validate_incoming_agent(&visiting_agent, Some("peer"), 0).ok();
    assert!(
        is_blocked
            && registry
                .accept_or_refuse_migration("peer", &visiting_agent.permit, 0, record, 0)
                .unwrap()
                .0
    );
}

#[test]
fn kill_frees_slot_of_visitor_with_unreachable_home_node() {
    for is_in_doubt in [false, true] {
        let (mut registry, visiting_agent) =
            (empty_registry(1), agent(0, AgentCapabilityGrant::default()));
        let (id, record) = (
            &visiting_agent.permit.agent,
            registry.validate_incoming_agent(&visiting_agent, Some("peer"), 0).ok(),
        );
        registry.apply_persisted_entries(
            registry
                .accept_or_refuse_migration("peer", &visiting_agent.permit, 0, record, 0)
                .unwrap()
                .1
                .rows,
        );
        registry.apply_persisted_entries(registry.kill(id, 0).unwrap().rows);
        registry.apply_persisted_entries(
            registry.store_result_envelope(registry.find(id).unwrap(), json!({}), 0).rows,
        );
        if is_in_doubt {
            registry.apply_persisted_entries(
                registry
                    .mark_migration_as_committing(registry.find(id).unwrap(), "peer")
                    .unwrap()
                    .rows,
            );
        }
        let has_capacity = |registry: &AgentRegistry| {
            registry
                .validate_incoming_agent(
                    &agent(1, AgentCapabilityGrant::default()),
                    Some("peer"),
                    0,
                )
                .is_ok()
        };
        assert!(!has_capacity(&registry));
        registry.apply_persisted_entries(registry.kill(id, 0).unwrap().rows);
        assert!(has_capacity(&registry));
    }
}
