//! The state machine's entry points.

mod drain;
mod intake;
mod output;
mod pause;
mod snapshot;

use std::time::Duration;

use crate::ack::{AckReporter, CheckId, CheckOutcome};
use crate::context::{BufferUsage, Context, Now, Replays, Settings, StuckEvents};
use crate::mapping::{Mapper, TableRoute};
use crate::outbox::FollowedTable;
use crate::publish::{Broker, PublishResult, Scheduler};
use crate::quarantine::Quarantine;
use crate::quarantine::task::{TaskId, TaskResult};

use pause::Pause;

pub use output::Output;
pub use snapshot::{NotReadyReason, Snapshot};

/// The relay's state machine. The caller performs all I/O and supplies the time.
///
/// # Calling protocol
///
/// 1. Create the relay with [`new`](Self::new).
/// 2. Whenever a replication session starts, call [`set_server_identity`](Self::set_server_identity) and
///    [`on_session_start`](Self::on_session_start).
/// 3. Pass the stream's frames to [`on_frame`](Self::on_frame) in order, but only while
///    [`accepting`](Self::accepting) is true. Pass each change of the broker connection to
///    [`on_broker_state`](Self::on_broker_state).
/// 4. After an input or a batch of inputs, call [`next_output`](Self::next_output) until it returns `None` and execute
///    each [`Output`]. Without input, call it again at [`deadline`](Self::deadline).
/// 5. Return the results of the three outputs in the table below. They may run concurrently. A result from an
///    earlier session is safe to pass in and completes no event.
/// 6. To shut down, call [`drain`](Self::drain) and continue until [`drained`](Self::drained) is true.
///
/// | output | result |
/// | --- | --- |
/// | [`Output::Publish`] | [`on_publish_result`](Self::on_publish_result) |
/// | [`Output::Task`] | [`on_task_result`](Self::on_task_result) |
/// | [`Output::Check`] | [`on_slot_check`](Self::on_slot_check) |
///
/// Acknowledge only the positions given by [`Output::Report`]. If the caller loses an output or its result, the
/// slot stops advancing, but no event is lost.
#[derive(Debug)]
pub struct Relay {
    cx: Context,
    mapper: Mapper,
    scheduler: Scheduler,
    quarantine: Quarantine,
    reporter: AckReporter,
    transaction: Transaction,
    pause: Option<Pause>,
    draining: bool,
    /// See [`Self::prepare_session_end`].
    is_session_ending: bool,
    /// The time of the last call of [`Self::next_output`].
    polled_at: Duration,
}

/// The transaction that is being read from the stream.
#[derive(Clone, Copy, Debug, Default)]
struct Transaction {
    /// The index of the next row change.
    index: u32,
    committed_us: i64,
    /// The stream ended, so the commit will never arrive.
    is_cut_off: bool,
}

impl Relay {
    /// Creates a relay that has no session and considers the broker down.
    pub fn new(settings: Settings) -> Self {
        let mut relay = Self {
            mapper: Mapper::new(settings.mapping.clone()),
            scheduler: Scheduler::new(&settings),
            quarantine: Quarantine::new(settings.spill_bytes),
            reporter: AckReporter::new(settings.report_every),
            transaction: Transaction::default(),
            pause: None,
            draining: false,
            is_session_ending: false,
            polled_at: Duration::ZERO,
            cx: Context::new(settings),
        };
        if relay.cx.settings.tracing {
            relay.cx.telemetry.traced = Some(Vec::new());
            relay.mapper.keep_traceparents();
        }
        relay
    }

    /// Sets the cluster and timeline of the next session. They prefix generated message ids.
    pub fn set_server_identity(&mut self, system_identifier: &str, timeline: u32) {
        self.mapper.set_server_identity(system_identifier, timeline);
    }

    /// Sets the tables that are outboxes even if the stream gives them a name that is not configured. Call this
    /// before [`on_session_start`](Self::on_session_start). The list stays in effect until it is replaced.
    ///
    /// `routes` are those of the tables that the settings do not list. If such a route uses a column that the settings do
    /// not declare, the table's events are quarantined.
    pub fn follow_tables(&mut self, tables: Vec<FollowedTable>, routes: &[TableRoute]) {
        self.mapper.follow_tables(tables, routes);
    }

    /// Turns [`Output::Outcomes`] on or off.
    pub fn report_outcomes(&mut self, on: bool) {
        self.cx.telemetry.wants_outcomes = on;
    }

    /// Starts a replication session. All outstanding events are discarded, because the slot sends them again.
    pub fn on_session_start(&mut self, now: Now) {
        self.mapper.reset();
        self.scheduler.reset();
        self.quarantine.reset();
        self.reporter.reset(now.mono);
        self.cx.acks.reset();
        self.cx.replays = Replays::default();
        self.cx.telemetry.stuck = StuckEvents::default();
        self.cx.buffer = BufferUsage { events: 0, bytes: 0, last_progress: now.mono };
        self.transaction = Transaction::default();
        self.pause = None;
        self.is_session_ending = false;
        if self.draining {
            self.reporter.report_at_once();
        }
    }

    /// Updates the broker's state. [`Broker::Down`] requeues unconfirmed events and keeps the session.
    pub fn on_broker_state(&mut self, now: Now, broker: Broker) {
        self.scheduler.on_broker_state(now.mono, broker);
    }

    /// Handles the result of an [`Output::Publish`].
    pub fn on_publish_result(&mut self, now: Now, result: &PublishResult) {
        let retried = self.scheduler.on_result(&mut self.cx, now, result);
        self.quarantine.on_rows_delivered(now.mono, retried);
    }

    /// Handles the result of an [`Output::Task`]. Pass `None` if the task failed or may not have committed; it is
    /// then repeated after a delay.
    pub fn on_task_result(&mut self, now: Now, id: TaskId, result: Option<TaskResult>) {
        self.quarantine.on_task_result(&mut self.cx, &mut self.scheduler, now.mono, id, result);
    }

    /// Handles the result of an [`Output::Check`].
    pub fn on_slot_check(&mut self, now: Now, id: CheckId, outcome: CheckOutcome) {
        self.reporter.on_check(now.mono, id, outcome);
    }

    /// Whether the caller may pass another frame. This is false while the buffer is full, while the quarantine
    /// index is loading, during a pause, and once a drain needs no more frames. One event may exceed the byte limit.
    pub fn accepting(&self) -> bool {
        self.wants_frames() && self.pause.is_none() && !self.is_full() && self.quarantine.covers_next_event()
    }

    /// Returns the next output to execute. After `None`, nothing is left to do until the next input or the
    /// [`deadline`](Self::deadline).
    pub fn next_output(&mut self, now: Now) -> Option<Output> {
        self.polled_at = now.mono;
        self.advance_pause(now.mono);
        if let Some(output) = self.next_report(now) {
            return Some(output);
        }
        if self.is_full() {
            self.quarantine.on_paused(now.mono);
        }
        if self.transaction.is_cut_off && self.cx.buffer.events > 0 {
            self.quarantine.on_behind();
        }
        let withhold_open = !self.wants_frames();
        // The position of a backfill can lie after events that it must precede, and the table is read by position.
        let may_spill = !self.draining && !self.mapper.is_backfill();
        let is_ending = self.draining || self.is_session_ending || self.pause.is_some();
        let is_quiet = self.is_quiet();
        let Self { cx, scheduler, quarantine, .. } = self;
        scheduler.wake(now.mono);
        loop {
            quarantine.handle_undeliverable(cx, scheduler, now.mono);
            quarantine.withdraw(cx, scheduler, now.mono, may_spill);
            scheduler.start_probes(cx, now.mono);
            if let Some((id, task)) = quarantine.next_task(cx, scheduler, now.mono, is_ending) {
                return Some(Output::Task(id, task));
            }
            if !is_quiet && let Some(window) = scheduler.next_window(cx, now.mono, withhold_open) {
                return Some(Output::Publish(window));
            }
            // Building a window can reveal undeliverable events or make a probe due, which takes another pass.
            if !scheduler.has_undecided_events(now.mono) {
                // The passes may have completed events.
                return self.next_report(now);
            }
        }
    }

    /// The next output that tells observers or PostgreSQL about finished work.
    fn next_report(&mut self, now: Now) -> Option<Output> {
        let Context { telemetry, acks, .. } = &mut self.cx;
        if let Some(record) = telemetry.records.pop_front() {
            return Some(record.into());
        }
        if !telemetry.outcomes.is_empty() {
            return Some(Output::Outcomes(std::mem::take(&mut telemetry.outcomes)));
        }
        self.reporter.poll(now.mono, acks.progress(), acks.has_pending()).map(Output::from)
    }

    /// The [`Now::mono`] time at which to call [`Self::next_output`] again if no input arrives.
    pub fn deadline(&self) -> Option<Duration> {
        let deadlines = [
            self.scheduler.deadline(&self.cx).filter(|_| !self.is_quiet()),
            self.pause_deadline(),
            self.reporter.deadline(),
            self.quarantine.deadline(self.polled_at),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn is_full(&self) -> bool {
        let Context { buffer, settings, .. } = &self.cx;
        buffer.events >= settings.in_flight_events
            || buffer.bytes >= settings.in_flight_bytes
            || self.scheduler.has_enough_queued(settings)
    }
}
