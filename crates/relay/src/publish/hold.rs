//! A circuit breaker for the quarantine.
//!
//! Many failures in a row suggest a misconfiguration, not bad events. The relay then *holds*: failed events stay in
//! memory and are retried instead of filling the quarantine. One successful delivery resets the count.

use crate::context::HoldCause;

#[derive(Debug)]
pub(super) struct Hold {
    halts: bool,
    /// 0 for no limit.
    burst_events: u32,
    consecutive_failures: u32,
    /// The number of events being held.
    pub(super) events: usize,
}

impl Hold {
    pub(super) fn new(halts: bool, burst_events: u32) -> Self {
        Self { halts, burst_events, consecutive_failures: 0, events: 0 }
    }

    /// Why the next undeliverable event must be held, or `None` if it may be quarantined.
    pub(super) fn cause(&self) -> Option<HoldCause> {
        if self.halts {
            return Some(HoldCause::Halt);
        }
        (self.burst_events > 0 && self.consecutive_failures >= self.burst_events).then_some(HoldCause::Burst)
    }

    /// The cause to show in the status. Under `halt` the hold is active only once an event has failed.
    pub(super) fn active(&self) -> Option<HoldCause> {
        self.cause().filter(|cause| *cause == HoldCause::Burst || self.events > 0)
    }

    pub(super) fn record_failure(&mut self) {
        self.consecutive_failures = self.consecutive_failures.saturating_add(1);
    }

    /// Records a delivery and returns whether it ended a hold.
    pub(super) fn record_success(&mut self) -> bool {
        let held = self.cause() == Some(HoldCause::Burst);
        self.consecutive_failures = 0;
        held
    }

    /// Under `halt`, no new event is published until the held ones have been delivered.
    pub(super) fn blocks_new_events(&self) -> bool {
        self.halts && self.events > 0
    }
}
