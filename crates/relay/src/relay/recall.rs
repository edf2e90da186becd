//! Rows that were released and are to be sent no more: they are taken back before the table says so.
//!
//! Invariant: a row is parked or discarded only while it is not at the broker and no answer for it is awaited, so
//! that what is confirmed is marked delivered, and what is not is not sent again. Its aggregate's rows leave memory
//! together, and those that stay released are read again, in their order.

use std::collections::{BTreeSet, HashSet};

use super::Relay;
use super::sentence::delivery;
use crate::aggregate::AggregateId;
use crate::lsn::Position;
use crate::quarantine::{AggregateHash, Job, Request};
use crate::releases::Delivery;

impl Relay {
    /// Takes back what the next request takes away, as far as it is on its way: at once what waits, and what is at
    /// the broker when it has come back.
    pub(super) fn recall(&mut self) {
        if let Some(work) = self.works.recall() {
            let on_the_way = self.aggregates.queued().chain(self.windows.out());
            let rows: Vec<_> = on_the_way.filter_map(|(id, row)| Some((id, delivery(row)?))).collect();
            let ids = match work {
                Job::Discard(request) => named(request, &rows),
                Job::Park(request) => with_aggregates(request, &rows),
                other => unreachable!("{other:?} takes nothing away"),
            };
            self.routes.leave(&ids);
            self.exchanges.leave(&ids);
            self.aggregates.recall(&ids);
        }
        while let Some(id) = self.aggregates.next_back() {
            if let Some(message) = self.aggregates.head(id).message().cloned() {
                // It may have been about to find out about its route or its exchange.
                self.routes.undecided(&message);
                let waiters = self.exchanges.unmet(&message);
                self.resume(waiters);
            }
            let (_, queue) = self.aggregates.take_queue(id);
            for row in queue.iter().filter_map(delivery) {
                self.releases.unload(row);
            }
            // Those that stay released are read again.
            self.releases.expect();
        }
    }
}

/// Where the rows are that a request names.
fn named(request: &Request, rows: &[(AggregateId, Delivery)]) -> BTreeSet<AggregateId> {
    let keys: HashSet<AggregateHash> = request.aggregates.iter().copied().collect();
    let positions: HashSet<Position> = request.positions.iter().copied().collect();
    let meant = |row: &Delivery| {
        positions.contains(&row.position) || row.aggregate.is_some_and(|key| keys.contains(&key))
    };
    rows.iter().filter(|(_, row)| meant(row)).map(|(id, _)| *id).collect()
}

/// The same for a request that means their whole aggregates. Of a row that is not on its way only the table knows
/// the aggregate, of which others may be: then it is all.
fn with_aggregates(request: &Request, rows: &[(AggregateId, Delivery)]) -> BTreeSet<AggregateId> {
    let known: HashSet<Position> = rows.iter().map(|(_, row)| row.position).collect();
    if request.positions.iter().all(|position| known.contains(position)) {
        named(request, rows)
    } else {
        rows.iter().map(|(id, _)| *id).collect()
    }
}
