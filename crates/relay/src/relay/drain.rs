//! Graceful shutdown: finish the work in progress and start no new transaction.

use super::Relay;

impl Relay {
    /// Starts a shutdown. The relay reads the rest of a partly published transaction, publishes the complete
    /// transactions that it has, and reports progress without delay.
    pub fn drain(&mut self) {
        self.draining = true;
        self.reporter.report_at_once();
    }

    /// The number of events for which only some routes have been delivered. After a restart, all messages of
    /// such an event are sent again.
    pub fn partly_delivered(&self) -> usize {
        self.scheduler.partly_delivered()
    }

    /// Whether the drain is finished: no confirm is awaited, nothing can be published now, and progress has
    /// been reported.
    pub fn drained(&self) -> bool {
        self.draining && self.scheduler.is_idle() && !self.accepting() && self.is_progress_saved()
    }

    /// Whether every event read so far is complete and every fully read transaction has been reported.
    pub fn caught_up(&self) -> bool {
        !self.cx.acks.has_pending() && self.is_progress_saved()
    }

    /// Stops loading stored rows until the next session. Returns true once those that were sent are confirmed and
    /// recorded, so that ending the session repeats none of them.
    pub fn prepare_session_end(&mut self) -> bool {
        self.is_session_ending = true;
        self.scheduler.is_idle() && self.quarantine.is_idle()
    }

    /// Records that the stream has ended, so that a drain does not wait for the open transaction's commit.
    pub fn on_stream_cut(&mut self) {
        self.transaction.is_cut_off = true;
    }

    /// A drain keeps reading only to finish a partly published transaction. Without its commit that
    /// transaction could not be acknowledged, and its events would be delivered again.
    pub(super) fn wants_frames(&self) -> bool {
        let can_finish = self.scheduler.is_broker_ready() && !self.transaction.is_cut_off;
        !self.draining || (can_finish && self.cx.acks.is_open_partly_published())
    }

    fn is_progress_saved(&self) -> bool {
        self.cx.acks.progress().watermark <= self.reporter.reported().watermark
            && !self.quarantine.has_pending_writes()
            && !self.cx.replays.has_progress()
    }
}
