//! Protects a poller's backlog from a wrong route, which would drop every event and then mark every row.

use postrider_postgres::{FatalProblem, Reason};
use postrider_relay::{Lsn, Watermark};

/// The state of a backfill of which no message has reached a queue.
pub(in crate::run) struct RouteGuard {
    /// The watermark at which the backfill is complete.
    end: Lsn,
    /// The latest watermark, if it covers a dropped event.
    withheld: Option<Watermark>,
    dropped_events: u64,
}

impl RouteGuard {
    pub(in crate::run) fn new(end: Lsn) -> Self {
        Self { end, withheld: None, dropped_events: 0 }
    }

    /// Returns the watermark, unless events have been dropped.
    pub(in crate::run) fn pass(&mut self, watermark: Watermark, dropped_events: u64) -> Option<Watermark> {
        if dropped_events == 0 {
            return Some(watermark);
        }
        (self.withheld, self.dropped_events) = (Some(watermark), dropped_events);
        None
    }

    pub(in crate::run) fn take_withheld(&mut self) -> Option<Watermark> {
        self.withheld.take()
    }

    /// Fails if the whole backfill has been dropped.
    pub(in crate::run) fn check(&self) -> Result<(), Box<FatalProblem>> {
        if self.withheld.map(Watermark::lsn) < Some(self.end) {
            return Ok(());
        }
        Err(Box::new(FatalProblem {
            reason: Reason::ExistingRows,
            what: format!("none of the existing rows has reached a queue ({} had no route)", self.dropped_events),
            why: "no row was marked or deleted; correct rabbitmq.exchange and rabbitmq.routing_key, or bind a queue, and \
                repeat this command; if no consumer needs these rows, use --existing skip instead".to_owned(),
            cure: Vec::new(),
        }))
    }
}
