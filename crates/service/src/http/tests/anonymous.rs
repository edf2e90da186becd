//! What a listener reveals, depending on its address and its token.

use postrider_lookup::running_relay::Unacknowledged;
use postrider_lookup::watch::{Inbox, Queue, Reading, Watched};
use postrider_postgres::marking::Unmarked;
use postrider_relay::{AggregateKey, Lsn, Outcome, OutcomeKind, Position, Reason, Snapshot};
use tracing_subscriber::prelude::*;

use super::*;
use crate::health::{DeliveryState, LimitingAggregate, Paused, Undelivered, sample};

/// Every value that can come from a row has this text.
const NAME: &str = "ann@example.org";

fn event(routing_key: &str, state: DeliveryState) -> Undelivered {
    Undelivered {
        aggregate: Some(format!("customer/{NAME}")),
        message_id: Some(NAME.to_owned()),
        event_type: Some("joined".to_owned()),
        route: Some(("shop".to_owned(), routing_key.to_owned())),
        reason: Reason::BadValue,
        is_refused: false,
        attempts: 7,
        state,
        queues: Vec::new(),
    }
}

fn troubled_relay() -> Arc<HealthState> {
    let (state, name) = (HealthState::new(), || NAME.to_owned());
    let stuck = DeliveryState::Stuck { waited: Duration::from_secs(67), retry_in: None };
    state.set_stuck(vec![event("customer.joined", stuck.clone()), event(&format!("customer.{NAME}"), stuck)]);
    state.update_peers(|peers| {
        peers.quarantine_examples = vec![event(NAME, DeliveryState::Quarantined { detail: name() })];
        peers.unmarked = Some(Unmarked { rows: 1, error: Some(name()) });
        let consumer = Watched {
            name: "billing".to_owned(),
            inbox: Inbox::Unreadable { error: name() },
            queue: Queue::Unknown,
            holds_pruning: None,
            hold: None,
            problems: Vec::new(),
            next: None,
        };
        peers.consumers = Some(Reading { read_at: 0, list: vec![consumer.judged()] });
    });
    state.set_limiting_aggregate(Some(LimitingAggregate {
        aggregate_id: name(),
        ..LimitingAggregate::default()
    }));
    state.set_paused(Some(Paused {
        aggregate: Some(name()),
        routing_key: Some(name()),
        ..Paused::default()
    }));
    state.set_unacknowledged(Some(Unacknowledged { ids: vec![name()], ..Unacknowledged::default() }));
    let relay = Some(Snapshot { quarantine_events: 1, ..sample::relay() });
    state.publish(Health { ready: Err(NotReady::Stalled), detail: name(), relay, slot: None });
    Arc::new(state)
}

/// Returns what `/events` says about one delivery.
async fn followed_event(http: &Http, address: &str, state: &HealthState) -> anyhow::Result<String> {
    let client = crate::events::Client::open(address, request(http, address, "/events")?).await;
    let outcome = Outcome {
        position: Position { commit_lsn: Lsn(16), index: 0 },
        message_id: Some(NAME.into()),
        aggregate: Some(AggregateKey::new("customer", NAME)),
        event_type: Some("joined".into()),
        committed_us: 0,
        fate: OutcomeKind::Delivered,
    };
    state.events.broadcast(0, &[outcome]);
    Ok(client.map_err(anyhow::Error::msg)?.lines().await?)
}

#[tokio::test]
async fn a_listener_on_all_interfaces_names_nothing_without_a_token() -> anyhow::Result<()> {
    let token = tempfile::NamedTempFile::new()?.into_temp_path();
    std::fs::write(&token, "t0ken")?;
    let log = Recent::default();
    let subscriber = tracing_subscriber::registry().with(log.clone());
    tracing::subscriber::with_default(subscriber, || tracing::warn!("{NAME} is stuck"));

    for (listen, token_file, has_names) in [
        ("0.0.0.0:0", None, false),
        ("0.0.0.0:0", Some(token.to_path_buf()), true),
        ("127.0.0.1:0", None, true),
    ] {
        let (http, state) = (Http { listen: listen.to_owned(), token_file, ..http() }, troubled_relay());
        let (address, _server) = server_with_log(&http, &state, Timeouts::default(), log.clone()).await;
        for (path, figure) in [("/", "1,234,567"), ("/status", "1234567")] {
            let (_, text) = fetch(&http, &address, path).await?;
            assert_eq!(text.contains(NAME), has_names, "{listen}{path}: {text}");
            assert!(text.contains(figure) && text.contains("customer.joined"), "{listen}{path}: {text}");
        }
        let (code, ready) = fetch(&http, &address, "/readyz").await?;
        assert_eq!((code, ready.contains(NAME)), (503, listen == "127.0.0.1:0"), "{ready}");
        let (code, metrics) = fetch(&http, &address, "/metrics").await?;
        assert_eq!((code, metrics.contains(NAME)), (200, false));

        let line = followed_event(&http, &address, &state).await?;
        assert!(line.contains("delivered") && line.contains(NAME) == has_names, "{listen}: {line}");
        let guess = http_client::send(request(&http, &address, "/events?aggregate=customer/1")?).await?;
        assert_eq!(guess.status(), if has_names { 200 } else { 403 });
    }
    Ok(())
}
