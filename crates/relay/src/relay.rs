//! The state machine's entry points.

mod drain;
mod effect;
mod intake;
mod snapshot;

use std::time::Duration;

use crate::ack::{AckReporter, CheckId, CheckOutcome};
use crate::context::{BufferUsage, Context, Now, Options, Replays, Settings, StuckEvents, TracedEvent};
use crate::mapping::Mapper;
use crate::outbox::FollowedTable;
use crate::publish::{Broker, PublishResult, Scheduler, WindowId};
use crate::quarantine::task::TaskResult;
use crate::quarantine::{JobId, JobResult, Quarantine, WaitingStats};

pub use effect::{Effect, Output};
pub use snapshot::{NotReadyReason, Snapshot};

/// The relay's state machine. The caller performs all I/O and supplies the time.
///
/// # Calling protocol
///
/// 1. Whenever a replication session starts, call [`set_server_identity`](Self::set_server_identity) and
///    [`on_session_start`](Self::on_session_start).
/// 2. Pass the stream's frames to [`on_frame`](Self::on_frame) in order, but only while
///    [`accepting`](Self::accepting) is true. Pass each change of the broker connection to
///    [`on_broker_state`](Self::on_broker_state).
/// 3. After an input or a batch of inputs, call [`poll`](Self::poll) until it returns `None` and execute each
///    [`Effect`]. Without input, poll again at [`deadline`](Self::deadline).
/// 4. Return the results of the three effects in the table below. They may run concurrently. A result from an
///    earlier session is safe to pass in and completes no event.
/// 5. To shut down, call [`drain`](Self::drain) and continue until [`drained`](Self::drained) is true.
///
/// | effect | result |
/// | --- | --- |
/// | [`Effect::Publish`] | [`on_publish_result`](Self::on_publish_result) |
/// | [`Effect::Quarantine`] | [`on_job_result`](Self::on_job_result) |
/// | [`Effect::Check`] | [`on_slot_check`](Self::on_slot_check) |
///
/// Acknowledge only the positions given by [`Effect::Report`]. If the caller loses an effect or its result, the
/// slot stops advancing, but no event is lost.
///
/// The `postrider` binary creates its relay with `with_options`, which adds spilling, scheduled events and the counts
/// of replays. It then calls `next_output` and `on_task_result` instead of `poll` and `on_job_result`. These three
/// are not part of the public interface.
#[derive(Debug)]
pub struct Relay {
    cx: Context,
    mapper: Mapper,
    scheduler: Scheduler,
    quarantine: Quarantine,
    reporter: AckReporter,
    transaction: Transaction,
    draining: bool,
    /// The relay was created with [`Self::with_options`].
    runs_tasks: bool,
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
        Self {
            mapper: Mapper::new(settings.mapping.clone()),
            scheduler: Scheduler::new(&settings),
            quarantine: Quarantine::default(),
            reporter: AckReporter::new(settings.report_every),
            transaction: Transaction::default(),
            draining: false,
            runs_tasks: false,
            polled_at: Duration::ZERO,
            cx: Context::new(settings),
        }
    }

    /// Creates a relay that also spills and schedules events. It must be polled with [`Self::next_output`].
    #[doc(hidden)]
    pub fn with_options(settings: Settings, options: &Options) -> Self {
        let quarantine = Quarantine::new(Some(options.spill_bytes));
        let mut relay = Self { quarantine, runs_tasks: true, ..Self::new(settings) };
        relay.mapper.accept_scheduled_rows();
        relay
    }

    /// Sets the cluster and timeline of the next session. They prefix generated message ids.
    pub fn set_server_identity(&mut self, system_identifier: &str, timeline: u32) {
        self.mapper.set_server_identity(system_identifier, timeline);
    }

    /// Sets the tables that are outboxes even if the stream gives them a name that is not configured. Call this
    /// before [`on_session_start`](Self::on_session_start). The list stays in effect until it is replaced.
    pub fn follow_tables(&mut self, tables: Vec<FollowedTable>) {
        self.mapper.follow_tables(tables);
    }

    /// Sets whether events that were quarantined because of their route are retried without an operator.
    pub fn set_auto_retry(&mut self, enabled: bool) {
        self.quarantine.set_auto_retry(enabled);
    }

    /// Allows this many windows in flight beyond [`Settings::lanes`]. They are used only while the round trip to
    /// the broker would otherwise limit throughput or delay new events. The default is 0.
    pub fn set_extra_lanes(&mut self, lanes: usize) {
        self.scheduler.set_extra_lanes(lanes);
    }

    /// Sets whether an aggregate may have several windows in flight, within [`Settings::events_per_key`]. A caller
    /// that enables this must look up the [`predecessor`](Self::predecessor) of each window.
    pub fn set_pipelining(&mut self, enabled: bool) {
        self.scheduler.set_pipelining(enabled);
    }

    /// The window that `window` must not overtake. If the caller can neither publish both on one channel nor
    /// tell that the broker has answered all earlier ones, it must not publish `window`, and must report it as
    /// [`WindowEnd::Disconnected`](crate::WindowEnd::Disconnected).
    pub fn predecessor(&self, window: WindowId) -> Option<WindowId> {
        self.scheduler.predecessor(window)
    }

    /// Turns [`Effect::Outcomes`] on or off.
    pub fn report_outcomes(&mut self, on: bool) {
        self.cx.telemetry.wants_outcomes = on;
    }

    /// Starts collecting the outcomes of events with a sampled trace context. The caller must then call
    /// [`Self::take_traced`] regularly.
    #[doc(hidden)]
    pub fn enable_tracing(&mut self) {
        self.cx.telemetry.traced.get_or_insert_default();
        self.mapper.keep_traceparents();
    }

    /// Removes and returns the collected outcomes.
    #[doc(hidden)]
    pub fn take_traced(&mut self) -> Vec<TracedEvent> {
        self.cx.telemetry.traced.as_mut().map(std::mem::take).unwrap_or_default()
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
        if self.draining {
            self.reporter.report_at_once();
        }
    }

    /// Updates the broker's state. [`Broker::Down`] requeues unconfirmed events and keeps the session.
    pub fn on_broker_state(&mut self, now: Now, broker: Broker) {
        self.scheduler.on_broker_state(now.mono, broker);
    }

    /// Handles the result of an [`Effect::Publish`].
    pub fn on_publish_result(&mut self, now: Now, result: &PublishResult) {
        let retried = self.scheduler.on_result(&mut self.cx, now, result);
        self.quarantine.on_rows_delivered(now.mono, retried);
    }

    /// Handles the result of an [`Effect::Quarantine`]. Pass `None` if the job failed or may not have
    /// committed; it is then repeated after a delay.
    pub fn on_job_result(&mut self, now: Now, id: JobId, result: Option<JobResult>) {
        self.on_task_result(now, id, result.map(TaskResult::from));
    }

    /// Like [`Self::on_job_result`], for an [`Output::Task`].
    #[doc(hidden)]
    pub fn on_task_result(&mut self, now: Now, id: JobId, result: Option<TaskResult>) {
        self.quarantine.on_task_result(&mut self.cx, &mut self.scheduler, now.mono, id, result);
    }

    /// The numbers of spilled and scheduled events.
    #[doc(hidden)]
    pub fn waiting(&self) -> WaitingStats {
        self.quarantine.waiting()
    }

    /// Handles the result of an [`Effect::Check`].
    pub fn on_slot_check(&mut self, now: Now, id: CheckId, outcome: CheckOutcome) {
        self.reporter.on_check(now.mono, id, outcome);
    }

    /// Whether the caller may pass another frame. This is false while the buffer is full, while the quarantine
    /// index is loading, and once a drain needs no more frames. One event may exceed the byte limit.
    pub fn accepting(&self) -> bool {
        self.wants_frames() && !self.is_full() && self.quarantine.covers_next_event()
    }

    /// Returns the next effect to execute.
    pub fn poll(&mut self, now: Now) -> Option<Effect> {
        self.next_output(now).map(Effect::from)
    }

    /// Returns the next effect or task to execute.
    #[doc(hidden)]
    pub fn next_output(&mut self, now: Now) -> Option<Output> {
        self.polled_at = now.mono;
        if let Some(effect) = self.next_report(now) {
            return Some(Output::Effect(effect));
        }
        if self.is_full() {
            self.quarantine.on_paused(now.mono);
        }
        let withhold_open = !self.wants_frames();
        // The position of a backfill can lie after events that it must precede, and the table is read by position.
        let may_spill = !self.draining && !self.mapper.is_backfill();
        let Self { cx, scheduler, quarantine, .. } = self;
        scheduler.wake(now.mono);
        loop {
            quarantine.handle_undeliverable(cx, scheduler, now.mono);
            quarantine.withdraw(cx, scheduler, now.mono, may_spill);
            scheduler.start_probes(cx, now.mono);
            if let Some((id, task)) = quarantine.next_task(cx, scheduler, now.mono, self.draining) {
                return Some(Output::Task(id, task));
            }
            let window = scheduler.next_window(cx, now.mono, withhold_open);
            let effect =
                window.map(Effect::Publish).or_else(|| cx.telemetry.records.pop_front().map(Effect::from));
            // Building a window can reveal undeliverable events or make a probe due, which takes another pass.
            if effect.is_some() || !scheduler.has_undecided_events(now.mono) {
                return effect.map(Output::Effect);
            }
        }
    }

    /// The next effect that tells observers or PostgreSQL about finished work.
    fn next_report(&mut self, now: Now) -> Option<Effect> {
        let Context { telemetry, acks, .. } = &mut self.cx;
        if let Some(record) = telemetry.records.pop_front() {
            return Some(record.into());
        }
        if !telemetry.outcomes.is_empty() {
            return Some(Effect::Outcomes(std::mem::take(&mut telemetry.outcomes)));
        }
        self.reporter.poll(now.mono, acks.progress(), acks.has_pending()).map(Effect::from)
    }

    /// The [`Now::mono`] time at which to poll again if no input arrives.
    pub fn deadline(&self) -> Option<Duration> {
        let deadlines = [
            self.scheduler.deadline(&self.cx),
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
