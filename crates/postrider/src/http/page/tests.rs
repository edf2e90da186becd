//! The page as text; a browser looks at it in ring `real`.

use tracing_subscriber::prelude::*;

use super::*;
use crate::config::Sources;
use crate::http::health::{Health, NotReady, sample};

fn page(set: &[&str]) -> Page {
    let set = set.iter().map(|&setting| setting.to_owned()).collect();
    let loaded = Sources { set, ..Sources::default() }.load().expect("a configuration");
    Page::new(&loaded, Recent::default())
}

/// What is between the tags of the body, without them.
fn words(page: &str) -> String {
    let body = page.split_once("<body").expect("a body").1;
    let text: String =
        body.split('<').filter_map(|part| Some(part.split_once('>')?.1)).collect::<Vec<_>>().join(" ");
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn every_state_is_told_in_words_and_by_a_shape() {
    let page = page(&[]);
    let mut headings = std::collections::BTreeSet::new();
    for ready in NotReady::ALL.map(Err).into_iter().chain([Ok(())]) {
        let board = Board::new();
        board.publish(Health { ready, detail: "why <it> is".to_owned(), relay: None, slot: None });
        let html = page.render(&board);
        let (mark, heading, sentence) = words::state(ready);
        assert!(html.contains(&format!("<title>{heading} · postrider</title>")), "{html}");
        assert!(html.contains(icon(mark)) && html.contains(sentence), "{html}");
        assert_eq!(html.contains("why &lt;it&gt; is"), ready.is_err(), "{html}");
        headings.insert(heading);
    }
    assert_eq!(headings.len(), NotReady::ALL.len() + 1, "no two states look alike: {headings:?}");
}

#[test]
fn the_figures_are_those_of_the_board() {
    let page = page(&["postgres.slot=shop"]);
    let board = Board::new();
    let ready = Err(NotReady::Broker);
    board.publish(Health {
        ready,
        detail: "no".to_owned(),
        relay: Some(sample::relay()),
        slot: Some(sample::slot()),
    });
    let uncounted = words(&page.render(&board));
    assert!(uncounted.contains("postrider quarantine list --set postgres.slot=shop Copy"), "{uncounted}");
    board.learn(|peers| {
        peers.postgres = Some("15.4".to_owned());
        peers.quarantine = Some([("follower".to_owned(), 2), ("unrouted".to_owned(), 12)].into());
    });
    let text = words(&page.render(&board));
    for expected in [
        "Lag 3 h 12 min 976.5 kB behind, 2.8 MB of log kept",
        "Events a second 0.0 1,234,567 since the start",
        "Events in flight 1,024 1.2 MB",
        "Oldest outstanding event 1 min 23 s",
        "unrouted 12 No queue is bound",
        "nacked 3,210 The broker refuses it",
        "postrider quarantine list --reason unrouted --set postgres.slot=shop Copy",
        "postrider quarantine retry --reason unrouted --set postgres.slot=shop Copy",
        "follower 2 Nothing is wrong with it",
        "PostgreSQL 15.4 RabbitMQ unknown",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    assert!(!text.contains("--reason follower"), "{text}");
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
    let html = Page::new(&loaded, recent).render(&Board::new());
    assert!(html.len() < 60_000, "{} bytes", html.len());
    assert!(!html.contains("<&>"), "{html}");
}
