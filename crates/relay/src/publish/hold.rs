//! A circuit breaker for the quarantine.
//!
//! Many failures in a row suggest a misconfiguration, not bad events. The relay then *holds*: failed events stay in
//! memory and are retried instead of filling the quarantine. One successful delivery resets the count. When
//! the buffer is nearly full, the hold *overflows*: events are quarantined again, so that valid events behind them are
//! still read.

use crate::context::HoldCause;

#[derive(Debug)]
pub(super) struct Hold {
    halts: bool,
    /// 0 for no limit.
    burst_events: u32,
    consecutive_failures: u32,
    /// The number of events being held.
    pub(super) events: usize,
    is_overflowing: bool,
}

impl Hold {
    pub(super) fn new(halts: bool, burst_events: u32) -> Self {
        Self { halts, burst_events, consecutive_failures: 0, events: 0, is_overflowing: false }
    }

    /// Why the next undeliverable event must be held, or `None` if it may be quarantined.
    pub(super) fn cause(&self) -> Option<HoldCause> {
        self.tripped().filter(|_| !self.is_overflowing)
    }

    /// Records whether the buffer is nearly full, and returns true if that starts an overflow.
    pub(super) fn set_nearly_full(&mut self, is_nearly_full: bool) -> bool {
        let overflows = is_nearly_full && self.tripped() == Some(HoldCause::Burst);
        !std::mem::replace(&mut self.is_overflowing, overflows) && overflows
    }

    fn tripped(&self) -> Option<HoldCause> {
        if self.halts {
            return Some(HoldCause::Halt);
        }
        (self.burst_events > 0 && self.consecutive_failures >= self.burst_events).then_some(HoldCause::Burst)
    }

    /// The cause to show in the status. Under `halt` the hold is active only once an event has failed.
    pub(super) fn active(&self) -> Option<HoldCause> {
        self.tripped().filter(|cause| *cause == HoldCause::Burst || self.events > 0)
    }

    pub(super) fn record_failure(&mut self) {
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
    }

    /// Records a delivery and returns whether it ended a hold.
    pub(super) fn record_success(&mut self) -> bool {
        let held = self.tripped() == Some(HoldCause::Burst);
        self.consecutive_failures = 0;
        held
    }

    /// Under `halt`, no new event is published until the held ones have been delivered.
    pub(super) fn blocks_new_events(&self) -> bool {
        self.halts && self.events > 0
    }
}
