//! Tests of the page's text. An integration test renders it in a browser.

use std::time::Duration;

use postrider_config::Sources;
use postrider_relay::{Reason, Snapshot};
use tracing_subscriber::prelude::*;

use super::*;
use crate::health::{DeliveryState, Health, NotReady, Paused, Pending, SlotFigures, Undelivered, sample};

fn page(set: &[&str]) -> Page {
    let set = set.iter().map(|&setting| setting.to_owned()).collect();
    let loaded = Sources { set, ..Sources::default() }.load().expect("a configuration");
    Page::new(&loaded, Recent::default())
}

/// The text of the page's body, without tags.
fn body_text(page: &str) -> String {
    let body = page.split_once("<body").expect("a body").1;
    let text: String =
        body.split('<').filter_map(|part| Some(part.split_once('>')?.1)).collect::<Vec<_>>().join(" ");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn every_state_has_a_heading_and_an_icon() {
    let page = page(&[]);
    let mut headings = std::collections::BTreeSet::new();
    for ready in NotReady::ALL.map(Err).into_iter().chain([Ok(())]) {
        let health_state = HealthState::new();
        health_state.publish(Health { ready, detail: "why <it> is".to_owned(), relay: None, slot: None });
        let html = page.render(&health_state, false);
        let (severity, heading, sentence) = labels::state(ready);
        assert!(html.contains(&format!("<title>{heading} · postrider</title>")), "{html}");
        assert!(html.contains(icon(severity)) && html.contains(sentence), "{html}");
        assert_eq!(
            html.contains("why &lt;it&gt; is"),
            ready.is_err() && ready != Err(NotReady::Held),
            "{html}"
        );
        assert!(!sentence.contains(['_', '`']), "{sentence}");
        headings.insert(heading);
    }
    assert_eq!(headings.len(), NotReady::ALL.len() + 1, "no two states look alike: {headings:?}");
}

#[test]
fn the_page_shows_the_published_figures() {
    let page = page(&["postgres.slot=shop"]);
    let health_state = HealthState::new();
    let ready = Err(NotReady::Broker);
    health_state.publish(Health {
        ready,
        detail: "no".to_owned(),
        relay: Some(sample::relay()),
        slot: Some(sample::slot()),
    });
    let uncounted = body_text(&page.render(&health_state, false));
    assert!(uncounted.contains("postrider quarantine list --set postgres.slot=shop Copy"), "{uncounted}");
    health_state.update_peers(|peers| {
        peers.postgres = Some("15.4".to_owned());
        peers.quarantine = Some([("follower".to_owned(), 2), ("unrouted".to_owned(), 12)].into());
    });
    let text = body_text(&page.render(&health_state, false));
    for expected in [
        "Lag 3 h 12 min 976.5 kB behind, 2.8 MB of WAL retained",
        "Events per second 0.0 1,234,567 since the start",
        "Events in flight 1,024 1.2 MB",
        "Oldest outstanding event 1 min 23 s",
        "unrouted 12 No queue is bound",
        "nacked 3,210 RabbitMQ rejected the event",
        "postrider doctor --set postgres.slot=shop Copy",
        "follower 2 The event is waiting",
        "PostgreSQL 15.4 RabbitMQ unknown",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }

    health_state.set_source(Source::Polling(Some(Pending { events: 4200, oldest_seconds: 18_000.0 })));
    let text = body_text(&page.render(&health_state, false));
    assert!(text.contains("relay shop, polling"), "{text}");
    assert!(text.contains("Lag 5 h 0 min 4,200 pending in Postgres Events per second"), "{text}");
}

#[test]
fn the_page_shows_waiting_events_and_what_pauses_reading() {
    let health_state = HealthState::new();
    health_state.publish(Health {
        ready: Err(NotReady::Saturated),
        detail: String::new(),
        relay: None,
        slot: None,
    });
    let mut waiting = sample::waiting();
    waiting.spilled.at_limit = true;
    health_state.set_waiting(Some(waiting));
    health_state.set_paused(Some(Paused {
        aggregate: Some("order/<b>".into()),
        events: 9,
        ..Paused::default()
    }));
    let text = body_text(&page(&[]).render(&health_state, false));
    for expected in [
        "9 events of aggregate order/&lt;b&gt;",
        "Raise limits.spill_bytes",
        "spilled 20,000 The oldest has waited for 1 min 7 s. They take up 8.0 MB. The limit of 1.0 GB is reached.",
        "scheduled 1,500 The oldest is 2.5 s late.",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
}

/// The text of the banner.
fn headline(health_state: &HealthState) -> String {
    let html = page(&[]).render(health_state, false);
    let banner =
        html.split_once("<main>").and_then(|(_, main)| main.split_once("</section>")).expect("a banner").0;
    body_text(&format!("<body>{banner}"))
}

fn publish(health_state: &HealthState, ready: Result<(), NotReady>, quarantine_events: u64, gaps: u64) {
    health_state.publish(Health {
        ready,
        detail: "run `postrider doctor`".to_owned(),
        relay: Some(Snapshot { quarantine_events, ..sample::relay() }),
        slot: Some(SlotFigures { gaps, ..sample::slot() }),
    });
}

fn undelivered(reason: Reason, state: DeliveryState) -> Undelivered {
    Undelivered {
        aggregate: Some("order/4 2".to_owned()),
        message_id: None,
        event_type: None,
        route: Some(("shop".to_owned(), "order.placed".to_owned())),
        reason,
        is_refused: false,
        attempts: 7,
        state,
        queues: vec!["billing".to_owned()],
    }
}

#[test]
fn the_headline_names_a_stuck_event_while_the_relay_publishes() {
    let health_state = HealthState::new();
    let state =
        DeliveryState::Stuck { waited: Duration::from_secs(67), retry_in: Some(Duration::from_secs(12)) };
    health_state.set_stuck(vec![undelivered(Reason::Nacked, state)]);
    for (ready, heading) in [(Ok(()), "An event is stuck"), (Err(NotReady::Stalled), "Stalled")] {
        publish(&health_state, ready, 0, 0);
        let text = headline(&health_state);
        for expected in [
            heading,
            "An event of order/4 2 has waited for 1 min 7 s because RabbitMQ rejects it.",
            "Exchange shop Routing key order.placed Attempts 7 Next retry in 12 s",
            "The queue &quot;billing&quot; is probably full.",
            "postrider find --aggregate &#39;order/4 2&#39; Copy",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }
    publish(&health_state, Err(NotReady::Broker), 0, 0);
    let text = headline(&health_state);
    assert!(!text.contains("order/4 2") && !text.contains('`'), "{text}");
}

#[test]
fn the_headline_has_a_command_for_every_reason_in_quarantine() {
    let health_state = HealthState::new();
    for reason in Reason::ALL {
        let event = undelivered(reason, DeliveryState::Quarantined { detail: "it failed".to_owned() });
        health_state.update_peers(|peers| peers.quarantine_examples = vec![event]);
        publish(&health_state, Ok(()), 1, 0);
        let text = headline(&health_state);
        assert!(text.contains(&format!("postrider quarantine retry --reason {reason} Copy")), "{text}");
        assert_eq!(text.contains("--remap"), reason == Reason::Unrouted, "{text}");
        // The examples are refreshed later than the count.
        publish(&health_state, Ok(()), 0, 0);
        assert!(headline(&health_state).starts_with("Streaming Events go to RabbitMQ"));
    }
}

#[test]
fn the_headline_shows_an_open_gap() {
    let health_state = HealthState::new();
    for (ready, heading) in [(Ok(()), "Events may be missing"), (Err(NotReady::Blocked), "Blocked")] {
        publish(&health_state, ready, 0, 1);
        let text = headline(&health_state);
        assert!(text.starts_with(heading) && text.contains("There is a gap"), "{text}");
    }
}

#[test]
fn the_page_stays_small_whatever_is_logged() {
    let recent = Recent::default();
    tracing::subscriber::with_default(tracing_subscriber::registry().with(recent.clone()), || {
        for _ in 0..100 {
            tracing::warn!("{}", "<&>".repeat(10_000));
        }
    });
    let loaded = Sources::default().load().expect("a configuration");
    let html = Page::new(&loaded, recent).render(&HealthState::new(), false);
    assert!(html.len() < 60_000, "{} bytes", html.len());
    assert!(!html.contains("<&>"), "{html}");
}
