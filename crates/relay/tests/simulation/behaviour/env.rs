//! A relay with a simulated WAL and quarantine table. The test plays the broker.

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_relay::{
    Broker, BrokerLimits, CheckOutcome, Lsn, Notice, Now, Options, Output, Position, PublishResult, Relay,
    Settings, Verdict, Window, WindowEnd, WindowId,
};

use crate::settings::settings;
use crate::table::Table;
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
    pub(super) predecessors: BTreeMap<WindowId, WindowId>,
    /// The position to which a server crash would reset the slot.
    pub(super) persisted: Lsn,
}

impl TestEnv {
    pub(super) fn new(change: impl FnOnce(&mut Settings)) -> Self {
        Self::with_options(|_| {}, change)
    }

    pub(super) fn with_spilling(spill_bytes: u64, change: impl FnOnce(&mut Settings)) -> Self {
        Self::with_options(|options| options.spill_bytes = spill_bytes, change)
    }

    pub(super) fn with_options(
        enable: impl FnOnce(&mut Options),
        change: impl FnOnce(&mut Settings),
    ) -> Self {
        let mut options = Options::default();
        enable(&mut options);
        let mut settings = Settings { lanes: 8, window_events: 128, ..settings(1) };
        settings.in_flight_events = 16_384;
        change(&mut settings);
        let wal = Wal::new();
        let walsender = Walsender::start(&wal);
        let (notices, reported, disconnected) = (Vec::new(), None, false);
        let mut relay = Relay::with_options(settings, &options);
        let now = Duration::from_secs(1);
        relay.on_session_start(Now { mono: now, unix_us: 0 });
        relay.on_broker_state(Now { mono: now, unix_us: 0 }, READY);
        let (table, predecessors, persisted) = (Table::default(), BTreeMap::new(), Lsn(0));
        let mut env = Self {
            relay,
            now,
            wal,
            walsender,
            notices,
            reported,
            disconnected,
            table,
            predecessors,
            persisted,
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

    pub(super) fn now(&self) -> Now {
        Now { mono: self.now, unix_us: 0 }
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
        while let Some(output) = self.relay.next_output(self.now()) {
            match output {
                Output::Task(id, task) => {
                    let result = self.table.perform_task(&task, [Lsn(0), self.persisted]);
                    self.relay.on_task_result(self.now(), id, Some(result));
                }
                Output::Publish { window, predecessor } => {
                    self.predecessors.extend(predecessor.map(|predecessor| (window.id, predecessor)));
                    windows.push(window);
                }
                Output::Check(id) => self.relay.on_slot_check(self.now(), id, CheckOutcome::Sound),
                Output::Report(watermark) => self.reported = Some(watermark.lsn()),
                Output::Notice(notice) => self.notices.push(notice),
                Output::LeavePostgres => self.disconnected = true,
                _ => {}
            }
        }
        windows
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

pub(super) const READY: Broker = Broker::Ready(BrokerLimits { frame_max: 131_072 });
pub(super) const RETURNED: Verdict = Verdict::Returned { code: 312 };

pub(super) fn events(window: &Window) -> Vec<(u32, u32)> {
    let of = |id: &str| (event(id).aggregate, event(id).seq);
    window.messages.iter().map(|message| of(message.message_id())).collect()
}

pub(super) fn unroutable(event: Event) -> Verdict {
    if route(event) == 1 { RETURNED } else { Verdict::Confirmed }
}
