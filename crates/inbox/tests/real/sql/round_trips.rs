//! A claim takes one round trip, even on a new connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use anyhow::Result;
use postrider_inbox::{Inbox, Message, Verdict};
use testenv::{Direction, Link, Protocol, Sql};

use super::fixture::InboxDatabase;

#[tokio::test]
async fn a_claim_is_one_round_trip() -> Result<()> {
    let db = InboxDatabase::new("trips", "").await?;
    let link = Link::start(db.scope.addresses().postgres_port, Protocol::Postgres)?;
    let mut sql = Sql::connect(&link.through(&db.scope.admin_url())).await?;
    // Each round trip ends with a Sync or a simple Query. The filter only counts frames and never cuts the
    // connection.
    let round_trips = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&round_trips);
    let _armed = link.cut_inside_frame(Direction::ToServer, move |frame| {
        count.fetch_add(usize::from(matches!(frame.kind, b'S' | b'Q')), Relaxed);
        false
    });
    let inbox = Inbox::new("worker");
    let message = Message::new("E-42").content(b"body").sequence("order/1", 1);
    for expected in [Verdict::Process, Verdict::Duplicate] {
        let transaction = sql.transaction().await?;
        let before = round_trips.load(Relaxed);
        assert_eq!(inbox.claim(&transaction, message).await?, expected);
        assert_eq!(round_trips.load(Relaxed) - before, 1, "{expected:?}");
        transaction.commit().await?;
    }
    assert_eq!(round_trips.load(Relaxed), 6, "BEGIN, claim and COMMIT, twice");
    Ok(())
}
