//! Finds the aggregate whose ordering limits throughput.

use super::Scheduler;
use crate::context::Context;
use crate::message::AggregateKey;

/// A shorter queue is an ordinary burst, unless it fills half of the buffer.
const QUEUED_MIN: usize = 100;
/// If the longest queue holds less than one in this many outstanding events, no aggregate stands out.
const SHARE: usize = 16;

impl Scheduler {
    /// Returns the aggregate with the longest queue, if that queue waits only for the aggregate's own confirms.
    pub(crate) fn limiting_aggregate(&self, cx: &Context) -> Option<(&AggregateKey, usize)> {
        let settings = &cx.settings;
        // While whole windows wait for a lane, the broker or the rate limit is the bottleneck.
        if !self.is_broker_ready()
            || self.aggregates.ready_len() >= settings.window_events
            || self.rate.deadline().is_some()
        {
            return None;
        }
        let id = self.windows.flowing_aggregates().max_by_key(|id| self.aggregates.queue_len(*id))?;
        let queued = self.aggregates.queue_len(id);
        let long = QUEUED_MIN.max(settings.events_per_key).min(settings.in_flight_events.div_ceil(2));
        let stands_out = queued >= long && queued * SHARE >= cx.buffer.events;
        self.aggregates.key(id).filter(|_| stands_out).map(|key| (key, queued))
    }
}
