//! Passes the state machine's watermarks to the source. If the relay [marks rows](crate::run::marking), each first waits for
//! its receipts.

use std::time::Duration;

use postrider_relay::{Lsn, Watermark};
use tokio::time::timeout;

use super::{MainLoop, SessionState};
use crate::run::marking::route_guard::RouteGuard;
use crate::run::source::EventSource;

impl<S: EventSource> MainLoop<S> {
    /// Acknowledges no dropped event until a message has reached a queue, and fails if none has at the watermark `end`.
    pub fn require_route_before(&mut self, end: Lsn) {
        self.route_guard = Some(RouteGuard::new(end));
    }

    /// Passes the sent rows and a new watermark to the receipt writer, and acknowledges what that has stored.
    pub(super) fn acknowledge(&mut self, mut watermark: Option<Watermark>) {
        if let Some(mut guard) = self.route_guard.take_if(|_| self.relay.has_routed()) {
            watermark = watermark.or(guard.take_withheld());
        }
        if let Some(new) = watermark.filter(|_| self.route_guard.is_some()) {
            let dropped_events = self.relay.snapshot(self.now()).counters.unrouted;
            watermark = self.route_guard.as_mut().and_then(|guard| guard.pass(new, dropped_events));
        }
        let SessionState::Open(session) = &mut self.session else { return };
        session.receipts.gate.add(self.relay.take_sent_rows(), watermark);
        if let Some(watermark) = session.receipts.gate.take_watermark() {
            self.source.acknowledge(watermark);
        }
    }

    /// Stores the last receipts within `limit`, and returns the last watermark that may be acknowledged.
    pub(super) async fn finish_receipts(&mut self, limit: Duration) -> Option<Watermark> {
        let finish = async {
            while let SessionState::Open(session) = &mut self.session
                && !session.receipts.gate.is_idle()
            {
                let keys = session.receipts.next().await;
                self.relay.set_key_columns(keys);
                self.acknowledge(None);
            }
        };
        timeout(limit, finish).await.ok();
        self.session.as_open()?.receipts.gate.last_watermark()
    }
}
