//! Validates the `postrider_position` header against WAL positions recorded by the writer.
//!
//! Polled events have no WAL position. Their positions must be unique and must rise within each aggregate.

use std::collections::{BTreeMap, HashMap};

use tokio_postgres::types::PgLsn;

use super::truth::Event;
use super::verdict::Violation;
use crate::delivery::{Delivery, Position};

/// The positions seen in deliveries.
#[derive(Default)]
pub(super) struct Positions<'a> {
    polled: bool,
    /// The mapping between transactions and commit LSNs must be one-to-one.
    commits: HashMap<u32, PgLsn>,
    transactions: BTreeMap<PgLsn, u32>,
    owners: BTreeMap<Position, &'a str>,
    /// The highest sequence number of each aggregate, and its position.
    latest: HashMap<(&'a str, &'a str), (i64, Position)>,
}

impl<'a> Positions<'a> {
    pub(super) fn new(polled: bool) -> Self {
        Self { polled, ..Self::default() }
    }

    /// Records a delivery and reports it if its position is impossible.
    pub(super) fn check(&mut self, event: &'a Event, delivery: &Delivery) -> Option<Violation> {
        let Some(position) = delivery.position() else {
            let sent = delivery.headers.get("postrider_position");
            return Some(Violation::new(event, format!("postrider_position is unreadable: {sent:?}")));
        };
        if self.polled {
            return self.check_polled(event, position);
        }
        let place = event.place?;
        let commit_lsn = *self.commits.entry(place.xid).or_insert(position.commit_lsn);
        let xid = *self.transactions.entry(position.commit_lsn).or_insert(place.xid);
        let problem = if position.index != place.index {
            format!("it is number {} of its transaction", place.index)
        } else if position.commit_lsn < place.written_lsn {
            format!("it was inserted after {}", place.written_lsn)
        } else if let Some(next_lsn) = place.next_lsn.filter(|next_lsn| position.commit_lsn >= *next_lsn) {
            format!("the aggregate's next event was inserted after its commit, at {next_lsn}")
        } else if position.commit_lsn != commit_lsn {
            format!("another event of its transaction has {commit_lsn}")
        } else if xid != place.xid {
            format!("an event of transaction {xid} has it too, its own is {}", place.xid)
        } else {
            return None;
        };
        Some(Violation::new(event, format!("postrider_position is {position}, but {problem}")))
    }

    fn check_polled(&mut self, event: &'a Event, position: Position) -> Option<Violation> {
        let owner = *self.owners.entry(position).or_insert(&event.id);
        let own = (event.aggregate_seq, position);
        let latest = self.latest.entry((&event.aggregate_type, &event.aggregate_id)).or_insert(own);
        let (other_seq, other_position) = *latest;
        *latest = own.max(*latest);
        let problem = if owner != event.id {
            format!("event {owner} has it too")
        } else if event.aggregate_seq.cmp(&other_seq) != position.cmp(&other_position) {
            format!("#{other_seq} has {other_position}")
        } else {
            return None;
        };
        Some(Violation::new(event, format!("postrider_position is {position}, but {problem}")))
    }
}
