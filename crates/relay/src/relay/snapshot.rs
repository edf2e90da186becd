//! The state machine's status, for metrics, `/status` and `/readyz`.

use std::time::Duration;

use super::Relay;
use crate::ack::Watermark;
use crate::context::{Context, Counters, HoldCause, Now, StuckEvent, TracedEvent};
use crate::message::{AggregateKey, Message, Reason};
use crate::pgoutput::Lsn;
use crate::publish::Broker;
use crate::quarantine::waiting::WaitingStats;

type Cause<'a> = (Option<&'a AggregateKey>, Option<&'a Message>);

/// The relay's state at one point in time.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// The state of the broker connection.
    pub broker: Broker,
    /// Events that have been read and are neither delivered nor quarantined.
    pub in_flight_events: usize,
    /// The memory used by those events, in bytes.
    pub in_flight_bytes: usize,
    /// Aggregates with outstanding events.
    pub aggregates: usize,
    /// Undeliverable events that are kept in memory because the relay is holding.
    pub held_events: usize,
    /// Why the relay holds, if it does.
    pub hold: Option<HoldCause>,
    /// The quarantine index is not loaded yet, or the last quarantine task failed.
    pub quarantine_away: bool,
    /// Rows of the quarantine that are parked or released.
    pub quarantine_events: u64,
    /// Aggregates whose new events go straight to the quarantine.
    pub parked_aggregates: usize,
    /// Routes whose messages are returned or not confirmed.
    pub bad_routes: usize,
    /// The memory used by events, retried rows and the quarantine index, in bytes.
    pub memory_bytes: usize,
    /// The time since the oldest outstanding transaction began to arrive.
    pub oldest: Option<Duration>,
    /// The time since that transaction committed. Clock skew against the server affects it.
    pub lag: Option<Duration>,
    /// Completed events that have not been reported, and would be read again after a crash.
    pub unreported_events: u64,
    /// The highest position that may be acknowledged.
    pub reached: Option<Watermark>,
    /// The highest position that was reported.
    pub reported: Option<Watermark>,
    /// Windows in flight, including stalled ones.
    pub windows: usize,
    /// Stalled windows that have given up their lanes and still await confirms.
    pub strays: usize,
    /// The buffer is full and no event has completed for a second.
    pub saturated: bool,
    /// The relay is shutting down.
    pub draining: bool,
    /// Totals since the process started.
    pub counters: Counters,
}

impl Relay {
    /// The aggregate that limits throughput, if there is one, and the number of its events that wait in memory.
    /// An aggregate that waits for a retry or for the broker does not count. Call this after [`Self::next_output`] has
    /// returned `None`. It visits each unconfirmed event once.
    pub fn limiting_aggregate(&self) -> Option<(&AggregateKey, usize)> {
        self.scheduler.limiting_aggregate(&self.cx)
    }

    /// Returns the current status.
    pub fn snapshot(&self, now: Now) -> Snapshot {
        let Context { acks, buffer, telemetry, .. } = &self.cx;
        let (scheduler, quarantine) = (self.scheduler.stats(), self.quarantine.stats());
        Snapshot {
            broker: scheduler.broker,
            in_flight_events: buffer.events,
            in_flight_bytes: buffer.bytes,
            aggregates: scheduler.aggregates,
            held_events: scheduler.held_events,
            hold: scheduler.hold,
            quarantine_away: quarantine.is_unavailable,
            quarantine_events: quarantine.undelivered_rows,
            parked_aggregates: quarantine.parked_aggregates,
            bad_routes: scheduler.failing_routes,
            memory_bytes: buffer.bytes + quarantine.memory_bytes,
            oldest: acks.oldest().map(|(since, _)| now.mono.saturating_sub(since)),
            lag: acks.oldest().map(|(_, committed_us)| now.since(committed_us)),
            unreported_events: acks.completed() - self.reporter.reported().events,
            reached: acks.progress().watermark,
            reported: self.reporter.reported().watermark,
            windows: scheduler.windows,
            strays: scheduler.detached_windows,
            saturated: self.is_full()
                && now.mono.saturating_sub(buffer.last_progress) > Duration::from_secs(1),
            draining: self.draining,
            counters: telemetry.counters.clone(),
        }
    }
}

/// Details for the status page, the metrics and the traces of the `postrider` binary.
impl Relay {
    /// Whether reading is paused because an in-flight limit is reached.
    pub fn is_at_in_flight_limit(&self) -> bool {
        let Context { buffer, settings, .. } = &self.cx;
        buffer.events >= settings.in_flight_events || buffer.bytes >= settings.in_flight_bytes
    }

    /// What fills the buffer, if something stands out: an aggregate or a message of a failing route, why its
    /// events fail unless it is only busy, and their number. This visits every event in memory.
    pub fn bottleneck(&self) -> Option<(Cause<'_>, Option<Reason>, usize)> {
        self.scheduler.bottleneck(&self.cx)
    }

    /// The oldest failing event of each of a few routes, oldest first.
    pub fn stuck_events(&self, now: Now) -> Vec<&StuckEvent> {
        self.cx.telemetry.stuck.list(now.mono, self.cx.settings.backoff.max)
    }

    /// A position, and ids such that every other event that was committed below the position is complete. Returns `None`
    /// if there are more than `max` outstanding events, or if they cannot all be named.
    pub fn outstanding_ids(&self, max: usize) -> Option<(Lsn, Vec<&str>)> {
        if self.cx.buffer.events > max || self.mapper.is_backfill() {
            return None;
        }
        let ids = self.scheduler.unacknowledged_ids().collect::<Option<Vec<_>>>()?;
        // An event that is on its way into the quarantine table is outstanding too, but the scheduler no longer has it.
        (ids.len() as u64 == self.cx.acks.pending()).then(|| (self.cx.acks.read(), ids))
    }

    /// The numbers of spilled and scheduled events.
    pub fn waiting(&self) -> WaitingStats {
        WaitingStats {
            saw_due_without_offset: self.cx.telemetry.saw_due_without_offset,
            ..self.quarantine.waiting()
        }
    }

    /// Whether any message of an event has reached a queue since the relay was created.
    pub fn has_routed(&self) -> bool {
        self.scheduler.has_routed()
    }

    /// Makes the relay note the keys of these tables' rows. The caller must then call [`Self::take_sent_rows`] regularly.
    pub fn set_key_columns(&mut self, keys: Vec<crate::marking::KeyColumns>) {
        self.mapper.set_key_columns(keys);
    }

    /// Removes and returns the rows whose events were sent from memory. The key of a stored event is in its quarantine row.
    pub fn take_sent_rows(&mut self) -> Vec<crate::marking::SentRow> {
        std::mem::take(&mut self.cx.sent_rows)
    }

    /// Removes and returns the outcomes that [`Settings::tracing`](crate::Settings::tracing) has collected.
    pub fn take_traced(&mut self) -> Vec<TracedEvent> {
        self.cx.telemetry.traced.as_mut().map_or_default(std::mem::take)
    }
}

/// Why the state machine is not ready, in order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotReadyReason {
    /// The relay is shutting down.
    Draining,
    /// No connection to the broker.
    Broker,
    /// The broker is blocked.
    Blocked,
    /// The quarantine table is unavailable.
    Quarantine,
    /// The relay is holding undeliverable events.
    Held,
    /// An outstanding event is older than allowed.
    Stalled,
    /// The buffer is full and no event is completing.
    Saturated,
}

impl Snapshot {
    /// Returns why the relay is not ready, or `None` if it is ready.
    pub fn trouble(&self, stalled_after: Duration) -> Option<NotReadyReason> {
        let reasons = [
            (self.draining, NotReadyReason::Draining),
            (self.broker == Broker::Down, NotReadyReason::Broker),
            (self.broker == Broker::Blocked, NotReadyReason::Blocked),
            (self.quarantine_away, NotReadyReason::Quarantine),
            (self.hold.is_some(), NotReadyReason::Held),
            (self.oldest.is_some_and(|age| age > stalled_after), NotReadyReason::Stalled),
            (self.saturated, NotReadyReason::Saturated),
        ];
        reasons.into_iter().find(|(applies, _)| *applies).map(|(_, trouble)| trouble)
    }
}
