use postrider_relay::{AggregateKey, Fate, Lsn, Position, Reason};

use super::*;

fn outcome(id: &str, fate: Fate) -> Outcome {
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
    text.lines().map(|line| serde_json::from_str(line).expect("one object a line")).collect()
}

#[tokio::test]
async fn a_reader_sees_what_it_asks_for_from_then_on() {
    let events = Arc::new(Events::default());
    events.tell(0, &[outcome("0", Fate::Delivered)]);
    assert!(!events.are_watched());
    let wanted = Filter { aggregates: vec![AggregateKey::new("order", "7")], ..Filter::default() };
    let mut watching = events.watch(wanted).expect("there is room");
    assert!(events.are_watched());
    let refused = outcome("7", Fate::Retried(Reason::Nacked));
    events.tell(1_250_000, &[outcome("7", Fate::Delivered), outcome("8", Fate::Delivered), refused]);
    let seen = lines(&watching.next().await);
    let expected = serde_json::json!({
        "at": "1970-01-01T00:00:01.250000Z", "position": "0/10/3", "message_id": "E-1", "aggregate_type": "order",
        "aggregate_id": "7", "event_type": "placed", "verdict": "delivered", "reason": null, "delay_ms": 250
    });
    assert_eq!((seen.len(), &seen[0]), (2, &expected));
    assert_eq!((&seen[1]["verdict"], &seen[1]["reason"]), (&"retried".into(), &"nacked".into()));
    drop(watching);
    assert!(!events.are_watched());
}

#[tokio::test]
async fn a_slow_reader_loses_events_and_is_told_how_many() {
    let events = Arc::new(Events::default());
    let mut watching = events.watch(Filter::default()).expect("there is room");
    let long = "é".repeat(100_000);
    for _ in 0..10_000 {
        events.tell(0, &[outcome(&long, Fate::Delivered)]);
    }
    let part = watching.next().await;
    assert!(part.len() < BUFFER_BYTES + 8 * TEXT_CHARS_MAX, "{} bytes are kept", part.len());
    let seen = lines(&part);
    let (last, kept) = seen.split_last().expect("there are lines");
    assert_eq!(last["lost"], 10_000 - kept.len());
    events.tell(0, &[outcome("1", Fate::Delivered)]);
    assert_eq!(lines(&watching.next().await)[0]["aggregate_id"], "1", "it goes on");
}

#[tokio::test]
async fn only_a_few_may_watch() {
    let events = Arc::new(Events::default());
    let watching: Vec<_> = (0..READERS_MAX).map_while(|_| events.watch(Filter::default())).collect();
    assert_eq!(watching.len(), READERS_MAX);
    assert!(events.watch(Filter::default()).is_none());
    drop(watching);
    assert!(events.watch(Filter::default()).is_some());
}
