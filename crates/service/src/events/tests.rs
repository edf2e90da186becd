use postrider_relay::{AggregateKey, Lsn, OutcomeKind, Position, Reason};

use super::*;

fn outcome(id: &str, fate: OutcomeKind) -> Outcome {
    Outcome {
        position: Position { commit_lsn: Lsn(16), index: 3 },
        message_id: Some("E-1".into()),
        aggregate: Some(AggregateKey::new("order", id)),
        event_type: Some("placed".into()),
        committed_us: 1_000_000,
        fate,
    }
}

fn lines(part: &[u8]) -> Vec<serde_json::Value> {
    let text = std::str::from_utf8(part).expect("UTF-8");
    text.lines().map(|line| serde_json::from_str(line).expect("one object per line")).collect()
}

#[tokio::test]
async fn a_reader_receives_matching_outcomes_after_subscribing() {
    let events = Arc::new(Events::default());
    events.broadcast(0, &[outcome("0", OutcomeKind::Delivered)]);
    assert!(!events.has_readers());
    let wanted = Filter { aggregates: vec![AggregateKey::new("order", "7")], ..Filter::default() };
    let mut subscription = events.subscribe(wanted, false).expect("subscribe");
    assert!(events.has_readers());
    let refused = outcome("7", OutcomeKind::Retried(Reason::Nacked));
    events.broadcast(
        1_250_000,
        &[outcome("7", OutcomeKind::Delivered), outcome("8", OutcomeKind::Delivered), refused],
    );
    let received = lines(&subscription.next().await.expect("a chunk"));
    let expected = serde_json::json!({
        "at": "1970-01-01T00:00:01.250000Z", "position": "0/10/3", "message_id": "E-1", "aggregate_type": "order",
        "aggregate_id": "7", "event_type": "placed", "verdict": "delivered", "reason": null, "delay_ms": 250
    });
    assert_eq!((received.len(), &received[0]), (2, &expected));
    assert_eq!((&received[1]["verdict"], &received[1]["reason"]), (&"retried".into(), &"nacked".into()));
    drop(subscription);
    assert!(!events.has_readers());
}

#[tokio::test]
async fn a_slow_reader_loses_events_and_is_told_how_many() {
    let events = Arc::new(Events::default());
    let mut subscription = events.subscribe(Filter::default(), false).expect("subscribe");
    let long = "é".repeat(100_000);
    for _ in 0..10_000 {
        events.broadcast(0, &[outcome(&long, OutcomeKind::Delivered)]);
    }
    let part = subscription.next().await.expect("a chunk");
    assert!(part.len() < BUFFER_BYTES + 8 * TEXT_CHARS_MAX, "{} bytes are kept", part.len());
    let received = lines(&part);
    let (last, kept) = received.split_last().expect("there are lines");
    assert_eq!(last["lost"], 10_000 - kept.len());
    events.broadcast(0, &[outcome("1", OutcomeKind::Delivered)]);
    assert_eq!(
        lines(&subscription.next().await.expect("a chunk"))[0]["aggregate_id"],
        "1",
        "the stream continues"
    );
}

#[tokio::test]
async fn the_number_of_readers_is_limited() {
    let events = Arc::new(Events::default());
    let subscription: Vec<_> =
        (0..READERS_MAX).map_while(|_| events.subscribe(Filter::default(), false)).collect();
    assert_eq!(subscription.len(), READERS_MAX);
    assert!(events.subscribe(Filter::default(), false).is_none());
    drop(subscription);
    assert!(events.subscribe(Filter::default(), false).is_some());
}
