//! A relay with a simulated WAL and quarantine table. The test plays the broker.

use std::sync::Arc;
use std::time::Duration;

use postrider_relay::quarantine::AggregateHash;
use postrider_relay::quarantine::task::{Task, TaskId};
use postrider_relay::{
    Broker, BrokerLimits, CheckOutcome, Frame, Lsn, Notice, Now, Output, Position, PublishResult, Relay,
    Settings, Snapshot, Verdict, Window, WindowEnd,
};

use crate::ENDLESS;
use crate::settings::settings;
use crate::table::decisions::Action;
use crate::table::{State, Table};
use crate::wal::{Command, Event, Wal, Walsender, event, route};

pub(super) struct TestEnv {
    pub(super) relay: Relay,
    pub(super) now: Duration,
    pub(super) wal: Wal,
    pub(super) walsender: Walsender,
    pub(super) notices: Vec<Notice>,
    pub(super) reported: Option<Lsn>,
    pub(super) disconnected: bool,
    pub(super) table: Table,
    /// The position to which a server crash would reset the slot.
    pub(super) persisted: Lsn,
    /// The relay's wall clock.
    pub(super) unix_us: i64,
    /// The number of transactions that the relay has started on the quarantine table.
    pub(super) transactions: usize,
    /// How long a transaction takes if it reads the whole table.
    pub(super) scan_time: Duration,
    /// The time that those transactions have taken.
    pub(super) time_scanning: Duration,
    /// Leave each task running until [`Self::finish_task`] is called.
    pub(super) holds_tasks: bool,
    pub(super) running: Option<(TaskId, Arc<Task>)>,
}

impl TestEnv {
    pub(super) fn with_spilling(spill_bytes: u64, change: impl FnOnce(&mut Settings)) -> Self {
        Self::new(|settings| {
            settings.spill_bytes = spill_bytes;
            change(settings);
        })
    }

    pub(super) fn new(change: impl FnOnce(&mut Settings)) -> Self {
        let mut settings = Settings { lanes: 8, window_events: 128, ..settings(1) };
        settings.in_flight_events = 16_384;
        change(&mut settings);
        let wal = Wal::new();
        let walsender = Walsender::start(&wal);
        let (notices, reported, disconnected) = (Vec::new(), None, false);
        let mut relay = Relay::new(settings);
        let now = Duration::from_secs(1);
        relay.on_session_start(Now { mono: now, unix_us: 0 });
        relay.on_broker_state(Now { mono: now, unix_us: 0 }, READY);
        let (table, persisted) = (Table::default(), Lsn(0));
        let mut env = Self {
            relay,
            now,
            wal,
            walsender,
            notices,
            reported,
            disconnected,
            table,
            persisted,
            unix_us: 0,
            transactions: 0,
            scan_time: Duration::ZERO,
            time_scanning: Duration::ZERO,
            holds_tasks: false,
            running: None,
        };
        env.windows();
        env
    }

    /// Replaces the relay with a new one that continues at the end of the WAL.
    pub(super) fn restart(&mut self, change: impl FnOnce(&mut Settings)) {
        self.relay = Self::new(change).relay;
        self.relay.on_session_start(self.now());
        self.wal.reported = Lsn(self.wal.end);
        self.walsender = Walsender::start(&self.wal);
        self.windows();
    }

    /// Starts a new session of the same relay, in which the slot is at `position`.
    pub(super) fn start_session_at(&mut self, position: Lsn) {
        self.relay.on_session_start(self.now());
        self.wal.reported = position;
        self.walsender = Walsender::start(&self.wal);
        self.windows();
    }

    pub(super) fn now(&self) -> Now {
        Now { mono: self.now, unix_us: self.unix_us }
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        self.relay.snapshot(self.now())
    }

    /// The number of rows in a state.
    pub(super) fn rows(&self, state: State) -> usize {
        self.table.rows.values().filter(|row| row.state == state).count()
    }

    /// Commits one event of an aggregate in a transaction of its own, and streams it.
    pub(super) fn commit(&mut self, aggregate: u32, seq: u32) {
        self.commit_unread(aggregate, seq);
        self.stream();
    }

    /// Commits an event without streaming it.
    pub(super) fn commit_unread(&mut self, aggregate: u32, seq: u32) {
        self.wal.commit(vec![Some(Event { aggregate, seq, poison: false })]);
    }

    /// Commits events, given as aggregate and number, in one transaction without streaming it.
    pub(super) fn commit_all(&mut self, events: impl IntoIterator<Item = (u32, u32)>) {
        let row = |(aggregate, seq)| Some(Event { aggregate, seq, poison: false });
        self.wal.commit(events.into_iter().map(row).collect());
    }

    /// Commits and streams a row that cannot be mapped.
    pub(super) fn commit_unmappable(&mut self, aggregate: u32, seq: u32) {
        self.wal.commit(vec![Some(Event { aggregate, seq, poison: true })]);
        self.stream();
    }

    /// Streams events as a backfill does.
    pub(super) fn backfill(&mut self, events: impl IntoIterator<Item = (u32, u32)>) {
        self.commit_all(events);
        for frame in [self.walsender.next(&self.wal).unwrap(), Frame::Skip(0)] {
            self.relay.on_frame(self.now(), frame).unwrap();
        }
        self.stream();
    }

    /// Commits an operator's decision without streaming it.
    pub(super) fn decide(&mut self, action: Action, keys: &[AggregateHash], positions: &[Position]) {
        let id = u32::try_from(self.table.database.decisions.last + 1).unwrap();
        self.table.decide(id, action, keys, positions, &mut self.wal);
    }

    /// Commits a decision about all quarantined rows.
    pub(super) fn decide_all(&mut self, action: Action) {
        let rows = self.table.rows.iter().filter(|(_, row)| row.is_undelivered());
        let positions: Vec<_> = rows.map(|(at, _)| *at).collect();
        self.decide(action, &[], &positions);
    }

    /// Commits and streams an operator's request.
    pub(super) fn request(&mut self, verb: &'static str, positions: &[Position]) {
        self.wal.commit_with(Vec::new(), Some(Command::new(1, verb, positions)));
        self.stream();
    }

    pub(super) fn stream(&mut self) {
        while let Some(frame) = self.walsender.next(&self.wal) {
            self.relay.on_frame(self.now(), frame).unwrap();
        }
    }

    /// Executes all outputs except publishing, and returns the windows to publish.
    pub(super) fn windows(&mut self) -> Vec<Window> {
        let mut windows = Vec::new();
        for count in 0.. {
            assert!(count < ENDLESS, "the relay never runs out of outputs");
            let Some(output) = self.relay.next_output(self.now()) else { break };
            match output {
                Output::Task(id, task) => {
                    self.transactions += 1;
                    self.running = Some((id, task));
                    if !self.holds_tasks {
                        self.finish_task();
                    }
                }
                Output::Publish(window) => windows.push(window),
                Output::Check(id) => self.relay.on_slot_check(self.now(), id, CheckOutcome::Sound),
                Output::Report(watermark) => self.reported = Some(watermark.lsn()),
                Output::Notice(notice) => self.notices.push(notice),
                Output::LeavePostgres => self.disconnected = true,
                _ => {}
            }
        }
        windows
    }

    /// Completes the running task, if there is one.
    pub(super) fn finish_task(&mut self) {
        let Some((id, task)) = self.running.take() else { return };
        let result = self.table.perform_task(&task, [Lsn(0), self.persisted]);
        if matches!(*task, Task::Recount { .. } | Task::AutoRetry) {
            self.now += self.scan_time;
            self.time_scanning += self.scan_time;
        }
        self.relay.on_task_result(self.now(), id, Some(result));
    }

    /// Completes one task after another while `condition` is true.
    pub(super) fn finish_tasks_while(&mut self, condition: impl Fn(&Self) -> bool) {
        self.windows();
        while self.running.is_some() && condition(self) {
            self.finish_task();
            self.windows();
        }
    }

    /// Runs like the main loop with a broker that answers at once, while the database's clock advances too. Returns the
    /// published events with their times.
    pub(super) fn run_for(
        &mut self,
        time: Duration,
        verdict: impl Fn(Event) -> Verdict,
    ) -> Vec<(Duration, Event)> {
        let (until, mut sent) = (self.now + time, Vec::new());
        while self.now < until {
            loop {
                let has_read = self.read_while_accepting();
                let events = self.answer_all(&verdict);
                sent.extend(events.iter().map(|event| (self.now, *event)));
                if !has_read && events.is_empty() && !self.read_while_accepting() {
                    break;
                }
            }
            let next = self.relay.deadline().unwrap_or(until).min(until).min(self.now + HEALTH_UPDATE);
            assert!(
                next >= self.now || self.now > until,
                "the deadline has passed, so the main loop would spin"
            );
            assert!(self.now < 3600 * SECOND, "the test waits without end");
            let pause = next.saturating_sub(self.now).max(Duration::from_micros(1));
            self.now += pause;
            self.table.database.now_us += i64::try_from(pause.as_micros()).unwrap();
        }
        sent
    }

    /// Returns whether there was a frame.
    fn read_while_accepting(&mut self) -> bool {
        let mut has_read = false;
        while self.relay.accepting()
            && let Some(frame) = self.walsender.next(&self.wal)
        {
            self.relay.on_frame(self.now(), frame).unwrap();
            has_read = true;
        }
        has_read
    }

    pub(super) fn answer(&mut self, window: &Window, verdict: impl Fn(Event) -> Verdict, end: WindowEnd) {
        let verdicts = window.messages.iter().map(|message| verdict(event(message.message_id()))).collect();
        let answer = PublishResult { window: window.id, verdicts, end, took: Duration::ZERO };
        self.relay.on_publish_result(self.now(), &answer);
    }

    /// Answers windows until there are no more, and returns the published events.
    pub(super) fn answer_all(&mut self, verdict: impl Fn(Event) -> Verdict) -> Vec<Event> {
        let mut out = Vec::new();
        loop {
            let windows = self.windows();
            if windows.is_empty() {
                return out;
            }
            assert!(out.len() < ENDLESS, "the relay publishes without end");
            for window in windows {
                out.extend(window.messages.iter().map(|message| event(message.message_id())));
                self.answer(&window, &verdict, WindowEnd::Complete);
            }
        }
    }

    pub(super) fn advance(&mut self, by: Duration) {
        self.now += by;
    }
}

pub(super) const MS: Duration = Duration::from_millis(1);
pub(super) const SECOND: Duration = Duration::from_secs(1);
/// The main loop polls the relay at least this often.
const HEALTH_UPDATE: Duration = Duration::from_millis(250);

pub(super) const READY: Broker = Broker::Ready(BrokerLimits { frame_max: 131_072 });
pub(super) const RETURNED: Verdict = Verdict::Returned { code: 312 };

pub(super) fn events(window: &Window) -> Vec<(u32, u32)> {
    let of = |id: &str| (event(id).aggregate, event(id).seq);
    window.messages.iter().map(|message| of(message.message_id())).collect()
}

pub(super) fn confirm(_: Event) -> Verdict {
    Verdict::Confirmed
}

pub(super) fn nack(_: Event) -> Verdict {
    Verdict::Nacked
}

pub(super) fn unroutable(event: Event) -> Verdict {
    if route(event) == 1 { RETURNED } else { Verdict::Confirmed }
}
