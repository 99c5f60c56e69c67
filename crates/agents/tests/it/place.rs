//! Turns, messages and admission of visitors.

use std::sync::Arc;

use bizra_agents::agent::{Agent, AgentEvent, AgentNextAction, InboxMessage};
use bizra_agents::permit::AgentCapabilityGrant;
use bizra_agents::place::{
    AgentHostingLimits, AgentLocation, AgentRecord, AgentRegistry, GRACE_MS, NextAgentStep,
};
use bizra_agents::turn::{AgentInvocationEffects, AgentInvocationError};
use serde_json::json;

use crate::fixture::agent;

pub(crate) const TICKET_MS: u64 = 5000;

pub(crate) fn place(visitors_max: usize) -> AgentRegistry {
    let visitors =
        AgentCapabilityGrant { tokens: 10, clock: true, ..AgentCapabilityGrant::default() };
    AgentRegistry::new(AgentHostingLimits {
        agents_max: 3,
        visitors_max,
        visitors,
        ticket_ms: TICKET_MS,
    })
}

/// A place with `a0` and `a1`, which accept messages, and `a2`, which does not.
fn home() -> AgentRegistry {
    let mut place = place(0);
    for number in 0..3 {
        let grant = AgentCapabilityGrant {
            messages: number < 2,
            trips: 1,
            ..AgentCapabilityGrant::default()
        };
        place.apply_persisted_entries(
            place.launch(agent(number, grant), Vec::new(), 0).unwrap().rows,
        );
    }
    place
}

fn first(place: &AgentRegistry) -> Arc<AgentRecord> {
    place.find("a0").unwrap().clone()
}

/// Runs a turn of `a0` that writes to storage and sends messages to `receivers`.
fn turn(
    place: &mut AgentRegistry,
    receivers: &[&str],
    next: Result<AgentNextAction, AgentInvocationError>,
) -> Agent {
    let seen = first(place);
    let Some(NextAgentStep::Turn(event)) = AgentRegistry::next_due_step(&seen, 9000) else {
        panic!("{seen:?}")
    };
    let mut effects = AgentInvocationEffects::unchanged(&seen.agent);
    effects.usage.fuel += 1;
    effects.storage.insert("key".into(), "value".into());
    effects.outbox = receivers.iter().map(|to| (to.to_string(), "hello".into())).collect();
    place.apply_persisted_entries(
        place.record_invocation_result(&seen, event, (effects, next), 0).rows,
    );
    first(place).agent.clone()
}

#[test]
fn a_failed_start_is_paid_for_and_tried_three_times() {
    let mut place = home();
    for attempt in 1..=3 {
        let agent = turn(&mut place, &["a1"], Err(AgentInvocationError::Failed("no".into())));
        assert_eq!((agent.storage.len(), agent.usage.fuel), (0, attempt));
        assert_eq!(agent.ending.is_some(), attempt == 3);
    }
    assert!(place.find("a1").unwrap().agent.inbox.is_empty());
}

#[test]
fn all_messages_of_a_turn_are_delivered_or_none() {
    for (second, delivered) in [("a1", 2), ("a2", 0), ("a0", 0), ("nobody", 0)] {
        let mut place = home();
        let sender = turn(&mut place, &["a1", second], Ok(AgentNextAction::Wait));
        assert_eq!(place.find("a1").unwrap().agent.inbox.len(), delivered, "{second}");
        assert_eq!(sender.storage.is_empty(), delivered == 0);
    }
}

#[test]
fn an_inbox_is_bounded_and_a_kill_answers_all_who_wait() {
    let mut place = home();
    let letter = AgentEvent::Message(InboxMessage { sender: String::new(), text: String::new() });
    for number in 0..64 {
        place.apply_persisted_entries(
            place.enqueue_event_expecting_reply("a0", number, letter.clone()).unwrap().rows,
        );
    }
    assert!(
        place
            .enqueue_event_expecting_reply("a0", 64, letter.clone())
            .unwrap_err()
            .to_string()
            .contains("full")
    );
    let (seen, killed) = (first(&place), place.kill("a0", 0).unwrap());
    assert_eq!(killed.replies.len(), 64);
    place.apply_persisted_entries(killed.rows);
    let late = (AgentInvocationEffects::unchanged(&seen.agent), Ok(AgentNextAction::Wait));
    assert!(place.record_invocation_result(&seen, &letter, late, 0).rows.is_empty());
}

#[test]
fn a_permit_holds_for_one_agent_one_code_and_one_grant() {
    let (place, honest) = (place(1), agent(0, AgentCapabilityGrant::default()));
    assert!(place.validate_incoming_agent(&honest, Some("peer"), 0).is_ok());
    assert!(place.validate_incoming_agent(&honest, None, 0).is_err(), "of a stranger");
    assert!(place.validate_incoming_agent(&honest, Some("peer"), 86_400_000).is_err(), "too late");
    let forgeries: [fn(&mut Agent); 5] = [
        |it| it.permit.agent = "f".repeat(32),
        |it| it.permit.name.push('x'),
        |it| it.permit.code.push('x'),
        |it| it.permit.grant.tokens += 1,
        |it| it.permit.issued_ms += 1,
    ];
    for forge in forgeries {
        let mut forged = honest.clone();
        forge(&mut forged);
        let error = place.validate_incoming_agent(&forged, Some("peer"), 0).unwrap_err();
        assert!(error.to_string().contains("not signed"), "{error}");
    }
}

#[test]
fn a_visitor_gets_what_permit_and_place_both_allow_and_no_name() {
    let (mut place, folders) = (place(1), ["notes".to_owned()].into());
    let visitor = agent(
        0,
        AgentCapabilityGrant {
            tokens: 99,
            fuel: 5,
            patterns: true,
            folders,
            ..AgentCapabilityGrant::default()
        },
    );
    let record = place.validate_incoming_agent(&visitor, Some("peer"), 0).unwrap();
    assert_eq!(
        place.effective_grant(&record),
        AgentCapabilityGrant { tokens: 10, fuel: 5, ..AgentCapabilityGrant::default() }
    );
    place.apply_persisted_entries(
        place
            .accept_or_refuse_migration("peer", &visitor.permit, 0, Some(record), 0)
            .unwrap()
            .1
            .rows,
    );
    assert!(place.find("a0").is_err());
    for (other, reason) in [
        (Agent { hop: 9, ..visitor }, "second copy"),
        (agent(1, AgentCapabilityGrant::default()), "visitors_max"),
    ] {
        assert!(
            place
                .validate_incoming_agent(&other, Some("peer"), 0)
                .unwrap_err()
                .to_string()
                .contains(reason)
        );
    }
}

#[test]
fn an_agent_in_doubt_never_resumes_by_itself_and_gets_no_refund() {
    let mut place = home();
    let gone = turn(&mut place, &[], Ok(AgentNextAction::Go("there".into())));
    let seen = first(&place);
    place.apply_persisted_entries(place.mark_migration_as_committing(&seen, "peer").unwrap().rows);
    place.apply_persisted_entries(place.abort_migration(&seen, "late", 2 * TICKET_MS).rows);
    assert!(matches!(first(&place).location, AgentLocation::InDoubt(..)));
    let back = Agent { hop: 2, usage: Default::default(), ..gone.clone() };
    assert_eq!(place.validate_incoming_agent(&back, None, 0).unwrap().agent.usage, gone.usage);

    place.apply_persisted_entries(place.sweep_expired(86_400_000).rows);
    let obituary =
        |place: &AgentRegistry, name| Some(place.find(name).unwrap().agent.ending.clone()?.text);
    assert_eq!(obituary(&place, "a1").unwrap(), "the agent exhausted a quota: seconds");
    assert_eq!(obituary(&place, "a0"), None);
    place.apply_persisted_entries(place.sweep_expired(86_400_000 + GRACE_MS).rows);
    assert_eq!(obituary(&place, "a0").unwrap(), "it did not come back");
    assert!(place.validate_incoming_agent(&back, None, 0).is_err());
}

#[test]
fn the_oldest_endings_are_forgotten() {
    let mut place = place(0);
    for number in 0..257 {
        let (name, now_ms) = (format!("a{number}"), number as u64);
        place.apply_persisted_entries(
            place
                .launch(agent(number, AgentCapabilityGrant::default()), Vec::new(), now_ms)
                .unwrap()
                .rows,
        );
        place.apply_persisted_entries(place.kill(&name, now_ms).unwrap().rows);
        place.apply_persisted_entries(
            place.store_signed_agent_result(place.find(&name).unwrap(), json!({}), now_ms).rows,
        );
    }
    place.apply_persisted_entries(place.sweep_expired(300).rows);
    assert!(
        place.find("a0").is_err()
            && place.find("a1").is_ok()
            && place.wasm_digests_in_use(&Default::default()).is_empty()
    );
}

#[test]
fn an_arrival_carries_no_more_than_honest_places_give_it() {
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
            place(1)
                .validate_incoming_agent(&padded, Some("peer"), 0)
                .unwrap_err()
                .to_string()
                .contains("exceeds the size limits")
        );
    }
}

#[test]
fn a_member_that_asks_about_invented_hops_blocks_only_itself() {
    let (mut place, visitor) = (place(1), agent(0, AgentCapabilityGrant::default()));
    let is_blocked = (0..10_000).any(|hop| {
        place
            .accept_or_refuse_migration("liar", &visitor.permit, hop, None, 0)
            .map(|(_, changes)| place.apply_persisted_entries(changes.rows))
            .is_err()
    });
    let record = place.validate_incoming_agent(&visitor, Some("peer"), 0).ok();
    assert!(
        is_blocked
            && place.accept_or_refuse_migration("peer", &visitor.permit, 0, record, 0).unwrap().0
    );
}

#[test]
fn a_kill_frees_the_room_of_a_visitor_whose_home_is_silent() {
    for is_in_doubt in [false, true] {
        let (mut place, visitor) = (place(1), agent(0, AgentCapabilityGrant::default()));
        let (id, record) =
            (&visitor.permit.agent, place.validate_incoming_agent(&visitor, Some("peer"), 0).ok());
        place.apply_persisted_entries(
            place.accept_or_refuse_migration("peer", &visitor.permit, 0, record, 0).unwrap().1.rows,
        );
        place.apply_persisted_entries(place.kill(id, 0).unwrap().rows);
        place.apply_persisted_entries(
            place.store_signed_agent_result(place.find(id).unwrap(), json!({}), 0).rows,
        );
        if is_in_doubt {
            place.apply_persisted_entries(
                place.mark_migration_as_committing(place.find(id).unwrap(), "peer").unwrap().rows,
            );
        }
        let has_room = |place: &AgentRegistry| {
            place
                .validate_incoming_agent(
                    &agent(1, AgentCapabilityGrant::default()),
                    Some("peer"),
                    0,
                )
                .is_ok()
        };
        assert!(!has_room(&place));
        place.apply_persisted_entries(place.kill(id, 0).unwrap().rows);
        assert!(has_room(&place));
    }
}
