//! Decides what a relay that marks rows may acknowledge.

use std::time::Duration;

use postrider_postgres::{FatalProblem, Reason};
use postrider_relay::{Lsn, Watermark};
use tokio::time::timeout;

use super::MainLoop;
use crate::run::marking::receipt_writer::{ReceiptWriter, Written};
use crate::run::source::EventSource;

/// Protects a poller's backlog from a wrong route, which would drop every event and then mark every row.
pub(super) struct RouteGuard {
    /// The watermark at which the backfill is complete.
    end: Lsn,
    /// The latest watermark, while no message has reached a queue.
    withheld: Option<Watermark>,
}

impl<S: EventSource> MainLoop<S> {
    /// Acknowledges no dropped event until a message has reached a queue, and fails if none has at the watermark `end`.
    pub(crate) fn require_route_before(&mut self, end: Lsn) {
        self.route_guard = Some(RouteGuard { end, withheld: None });
    }

    /// Passes the sent rows and a new watermark to the receipt writer, and acknowledges what that has stored.
    pub(super) fn acknowledge(&mut self, mut watermark: Option<Watermark>) {
        if let Some(guard) = self.route_guard.take_if(|_| self.relay.has_routed()) {
            watermark = watermark.or(guard.withheld);
        }
        if self.route_guard.is_some()
            && watermark.is_some()
            && self.dropped_events() > 0
            && let Some(guard) = &mut self.route_guard
        {
            guard.withheld = watermark.take();
        }
        self.receipts.add(self.relay.take_sent_rows(), watermark);
        if let Some(watermark) = self.receipts.take_watermark() {
            self.source.acknowledge(watermark);
        }
    }

    /// Fails if the whole backfill has been dropped.
    pub(super) fn check_route_guard(&self) -> Result<(), Box<FatalProblem>> {
        if self.route_guard.as_ref().is_none_or(|guard| guard.withheld.map(Watermark::lsn) < Some(guard.end))
        {
            return Ok(());
        }
        Err(Box::new(FatalProblem {
            reason: Reason::ExistingRows,
            what: format!("none of the existing rows has reached a queue ({} had no route)", self.dropped_events()),
            why: "no row was marked or deleted; correct rabbitmq.exchange and rabbitmq.routing_key, or bind a queue, and \
                repeat this command; if no consumer needs these rows, use --existing skip instead".to_owned(),
            cure: Vec::new(),
        }))
    }

    pub(super) fn on_receipts_written(&mut self, Written { keys, unstored }: Written) {
        self.relay.set_key_columns(keys);
        self.maintenance.remember_sent_rows(unstored);
    }

    /// Forgets the rows and watermarks of a session that has ended.
    pub(super) fn discard_receipts(&mut self) {
        self.relay.take_sent_rows();
        self.receipts = ReceiptWriter::default();
        if let Some(guard) = &mut self.route_guard {
            guard.withheld = None;
        }
    }

    /// Stores the last receipts within `limit`, and returns the last watermark that may be acknowledged.
    pub(super) async fn finish_receipts(&mut self, limit: Duration) -> Option<Watermark> {
        let finish = async {
            while !self.receipts.is_idle() {
                let written = self.receipts.next().await;
                self.on_receipts_written(written);
                self.acknowledge(None);
            }
        };
        timeout(limit, finish).await.ok();
        self.receipts.last_watermark()
    }

    fn dropped_events(&self) -> u64 {
        self.relay.snapshot(self.now()).counters.unrouted
    }
}
