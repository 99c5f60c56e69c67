use super::*;

fn event_bus() -> EventBus {
    EventBus::new(Counter::default())
}

fn sealed_event(id: u64) -> Event {
    Event::Envelope(EnvelopeEvent::Created { id: id.to_string() })
}

#[test]
fn topic_names_round_trip_and_match_their_index() {
    for (index, (topic, name)) in Topic::ALL.into_iter().enumerate() {
        assert_eq!((topic as usize, topic.as_str()), (index, name));
        assert_eq!(Topic::from_name(name), Some(topic));
    }
    assert_eq!(Topic::from_name("Actors"), None);
}

#[test]
fn try_subscribe_fails_without_a_publisher() {
    let events = event_bus();
    assert!(events.try_subscribe(Topic::Patterns).is_none());
    events.register_published_topics([Topic::Patterns]);
    assert!(events.try_subscribe(Topic::Patterns).is_some());
    assert_eq!(events.topics_with_publisher().collect::<Vec<_>>(), [Topic::Patterns]);
}

#[tokio::test]
async fn per_topic_sequence_advances_without_subscribers() {
    let events = event_bus();
    events.publish(sealed_event(1));
    let mut envelopes = events.subscribe(Topic::Envelopes);
    let mut actors = events.subscribe(Topic::Actors);
    events.publish_at(7, sealed_event(2));
    let expected = TopicEvent { seq: 2, at_ms: 7, event: sealed_event(2) };
    assert_eq!(envelopes.next().await, Some(EventOrLag::Event(expected)));
    drop(events);
    assert_eq!(actors.next().await, None);
}

#[tokio::test]
async fn topic_without_subscribers_skips_the_clock_and_allows_resubscribing() {
    let events = event_bus();
    drop(events.subscribe(Topic::Envelopes));
    events.publish(sealed_event(1));
    events.send(|| panic!("the clock must not be read without subscribers"), sealed_event(2));
    let mut subscription = events.subscribe(Topic::Envelopes);
    events.publish_at(7, sealed_event(3));
    drop(events);
    let expected = TopicEvent { seq: 3, at_ms: 7, event: sealed_event(3) };
    assert_eq!(subscription.next().await, Some(EventOrLag::Event(expected)));
}

#[tokio::test]
async fn a_slow_subscriber_blocks_no_publisher_and_gets_a_missed_count() {
    let missed = Counter::default();
    let events = EventBus::new(missed.clone());
    let mut slow = events.subscribe(Topic::Envelopes);
    let lag_max = LAG_MAX as u64;
    // Publishing is synchronous, so it cannot wait for a subscriber.
    (0..lag_max + 10).for_each(|id| events.publish(sealed_event(id)));
    assert_eq!(slow.next().await, Some(EventOrLag::Missed(10)));
    assert_eq!(missed.get(), 10);
    for seq in 11..=lag_max + 10 {
        let Some(EventOrLag::Event(received)) = slow.next().await else { panic!("{seq}") };
        assert_eq!((received.seq, received.event), (seq, sealed_event(seq - 1)));
    }
    drop(events);
    assert_eq!(slow.next().await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrently_published_events_arrive_in_sequence_order() {
    let events = event_bus();
    let mut reader = events.subscribe(Topic::Envelopes);
    let publishers = (0..4).map(|_| {
        let events = events.clone();
        tokio::spawn(async move { (0..200).for_each(|id| events.publish(sealed_event(id))) })
    });
    for publisher in publishers.collect::<Vec<_>>() {
        publisher.await.unwrap();
    }
    for seq in 1..=800 {
        let Some(EventOrLag::Event(received)) = reader.next().await else { panic!("{seq}") };
        assert_eq!(received.seq, seq);
    }
}

#[test]
fn events_serialize_to_flat_json() {
    let event = InferenceEvent::Refused { request_id: "r".into(), code: "RejectGateIhsan" };
    let json = serde_json::to_value(Event::Inference(event)).unwrap();
    let expected = serde_json::json!({
        "what": "refused", "request_id": "r", "code": "RejectGateIhsan",
    });
    assert_eq!(json, expected);
    let (actor, change, reason) = ("one".into(), ActorLifecycleChange::Failed, Some("why".into()));
    let event = Event::Actor(ActorEvent { actor, change, incarnation: 2, reason });
    let expected = serde_json::json!({
        "name": "one", "what": "failed", "incarnation": 2, "reason": "why",
    });
    assert_eq!(serde_json::to_value(event).unwrap(), expected);
}
