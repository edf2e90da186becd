//! How a relay ends: what is out is waited for, and nothing new begins.

use super::Relay;
use crate::aggregate::Course;
use crate::message::Broker;

impl Relay {
    /// The relay ends: it reads no more than the rest of a transaction that is out in part, publishes what is
    /// complete, and reports at once.
    pub fn drain(&mut self) {
        self.draining = true;
        self.reports.hasten();
    }

    /// How many events some of their routes have delivered and others have not: a relay that starts anew sends all their
    /// messages again.
    pub fn partly_delivered(&self) -> usize {
        self.aggregates.queued().filter(|(_, pending)| pending.begun).count()
    }

    /// Whether a drain has nothing left to wait for: nothing is at the broker, nothing can be handed to
    /// it, and what was reached is reported.
    pub fn drained(&self) -> bool {
        let ready = matches!(self.broker, Broker::Ready(_));
        let fresh = self.aggregates.has(Course::Fresh) && !self.hold.stops_fresh();
        let suspect = self.aggregates.has(Course::Suspect) || self.aggregates.has(Course::Trial);
        let publishable = ready && (fresh || suspect);
        let reported = self.ledger.watermark() <= self.reports.reported().watermark;
        let stored = !self.works.owes() && !self.releases.has_delivered();
        let idle = self.windows.live() == 0 && !publishable && stored;
        self.draining && idle && !self.accepting() && reported
    }

    /// Whether all that was read is settled, and reported as far as it is whole: the open transaction may have no end.
    pub fn caught_up(&self) -> bool {
        let reported = self.ledger.watermark() <= self.reports.reported().watermark;
        let stored = !self.works.owes() && !self.releases.has_delivered();
        !self.ledger.owes() && reported && stored
    }

    /// The session has sent all that it can, and the open transaction has no end.
    pub fn on_stream_cut(&mut self) {
        self.transaction.is_cut_off = true;
    }

    /// A drain follows a transaction to its end if some of it is out already: without its end that could not be
    /// acknowledged, and would arrive again.
    pub(super) fn finishing(&self) -> bool {
        let ready = matches!(self.broker, Broker::Ready(_));
        let ends = !self.transaction.is_cut_off && self.ledger.open().is_some();
        self.draining && ready && self.transaction.is_out && ends
    }
}
