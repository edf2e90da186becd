//! One simulation run: a relay and its simulated peers, advanced by random steps on a virtual clock.
//!
//! The oracle checks the delivery guarantees. The modules here check the relay's other promises.

mod calm;
mod ending;
mod figures;
mod timing;

use std::collections::BTreeMap;
use std::time::Duration;

use postrider_relay::{
    CheckId, CheckOutcome, Frame, Lsn, Notice, Now, Output, QuarantineScope, Relay, Settings, Window,
};

use crate::ENDLESS;
use crate::broker::{Broker, Outcome};
use crate::faults::Faults;
use crate::operator::Operator;
use crate::oracle::Oracle;
use crate::quarantine::Quarantine;
use crate::settings::seeded;
use crate::wal::{Wal, Walsender, key_columns};
use crate::watcher::Watcher;
use crate::workload::Workload;
use ending::Ending;
use figures::Session;
use timing::TaskLog;

pub(crate) struct World {
    faults: Faults,
    now: Duration,
    settings: Settings,
    relay: Relay,
    workload: Workload,
    wal: Wal,
    walsender: Option<Walsender>,
    /// The running slot check, and whether the publication covered the outbox when it started.
    check: Option<(CheckId, bool)>,
    broker: Broker,
    quarantine: Quarantine,
    operator: Operator,
    oracle: Oracle,
    watcher: Watcher,
    session: Session,
    tasks: TaskLog,
    last_task: Option<u64>,
    /// The clean end that the main loop is waiting for.
    ending: Option<Ending>,
    marks_rows: bool,
    /// Otherwise every transaction seems to be old, as it does to a relay that is far behind.
    has_current_commit_times: bool,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let settings = seeded(&mut random);
        let (marks_rows, has_current_commit_times) = (random.u32(..4) == 0, random.bool());
        // Under `halt`, an unmappable row would stop the relay forever.
        let workload = Workload::new(&mut random, settings.scope != QuarantineScope::Halt);
        let operator = Operator::new(random.u32(..4) == 0);
        Self {
            faults: Faults::new(random),
            now: Duration::ZERO,
            relay: Self::new_relay(&settings, marks_rows),
            workload,
            wal: Wal::new(),
            walsender: None,
            check: None,
            broker: Broker::new(!settings.mapping.further.is_empty()),
            quarantine: Quarantine::default(),
            operator,
            oracle: Oracle::new(seed, settings.clone()),
            watcher: Watcher::default(),
            session: Session::default(),
            tasks: TaskLog::default(),
            last_task: None,
            ending: None,
            marks_rows,
            has_current_commit_times,
            settings,
        }
    }

    /// Runs with faults, then without them until all events are complete. Returns how often each fault
    /// occurred.
    pub(crate) fn run(mut self) -> BTreeMap<&'static str, u64> {
        for _ in 0..self.faults.random.usize(50..600) {
            self.step();
            self.run_outputs();
            self.check_figures();
            self.end_if_ready();
        }
        self.run_without_faults();
        self.prune();
        let end = self.relay.snapshot(self.now());
        self.oracle.end(&end, &self.wal, &self.quarantine.table);
        assert_eq!(self.relay.waiting(), postrider_relay::WaitingStats::default());
        self.watcher.end(&end.counters);
        if end.counters.stored_before > 0 {
            self.faults.count("quarantine: event read again and found stored");
        }
        self.faults.counts
    }

    fn step(&mut self) {
        let pause = Duration::from_micros(self.faults.random.u64(..2000));
        self.sleep(pause);
        match self.faults.random.u32(..1090) {
            0..250 if self.workload.is_quiet && self.faults.random.u32(..8) > 0 => {}
            0..250 => self.write(),
            250..600 => self.stream(),
            600..850 => self.step_broker(),
            850..875 => self.finish_check(),
            875..900 => self.finish_task(),
            900..925 => self.keepalive(),
            925..931 => self.wal.noise(500),
            931..935 => self.broker.fill_or_drain(&mut self.faults),
            935..950 => {
                let outcomes = self.broker.toggle(&mut self.faults);
                self.on_broker_outcomes(outcomes);
            }
            950..960 => self.cut(),
            960..967 => self.crash(),
            967..975 => self.server_checkpoints(),
            975..980 => self.broker.rebind(&mut self.faults),
            980..984 => self.alter_publication(),
            984..988 => {
                let outcomes = self.broker.deliver_abandoned(&mut self.faults);
                self.on_broker_outcomes(outcomes);
            }
            988..990 => self.broker.choose_killer(&mut self.faults),
            990..1011 => self.operator.ask(&mut self.faults, &mut self.quarantine.table, &mut self.wal),
            1011..1020 => {
                let in_flight: Vec<_> = self.broker.awaited().map(|(_, position)| position).collect();
                self.operator.intervene(
                    &mut self.faults,
                    &mut self.quarantine.table,
                    &mut self.wal,
                    &in_flight,
                );
            }
            // The oracle does not track the requests that the publication skips.
            1020..1026 if !self.wal.covered => {}
            1020..1026 => {
                self.operator.replay(
                    &mut self.faults,
                    &mut self.oracle,
                    &mut self.quarantine.table,
                    &mut self.wal,
                );
            }
            1026..1032 => {
                self.operator.erase(
                    &mut self.faults,
                    &mut self.oracle,
                    &mut self.quarantine.table,
                    &mut self.wal,
                );
            }
            1032..1040 => self.start_ending(),
            1040..1046 => self.await_decisions(),
            1046..1076 => self.commit_task(),
            1076..1086 => self.deliver_stale_result(),
            _ => {
                let pause = Duration::from_millis(self.faults.random.u64(..40_000));
                self.sleep(pause);
            }
        }
        // The relay spills only after it has watched a full buffer for a while, and then runs many tasks.
        if self.settings.spill_bytes > 0 && self.faults.random.bool() {
            let pause = Duration::from_millis(self.faults.random.u64(..100));
            self.sleep(pause);
            self.finish_task();
        }
    }

    fn now(&self) -> Now {
        Now { mono: self.now, unix_us: i64::try_from(self.now.as_micros()).unwrap() }
    }

    /// Executes the relay's outputs.
    fn run_outputs(&mut self) {
        for _ in 0..ENDLESS {
            let Some(output) = self.relay.next_output(self.now()) else { return };
            self.execute(output);
        }
        panic!("the relay never runs out of outputs");
    }

    fn execute(&mut self, output: Output) {
        match output {
            // The quarantine connection exists only during a session.
            Output::Task(..) if self.walsender.is_none() => {}
            Output::Task(id, task) => {
                assert!(self.last_task.replace(id.0) < Some(id.0), "{id:?} is used again");
                self.check_task(&task);
                self.quarantine.take(id, task);
            }
            Output::Publish(window) => self.publish(window),
            Output::Check(id) => self.check = Some((id, self.wal.covered)),
            Output::Report(watermark) => self.report(watermark.lsn()),
            Output::LeavePostgres => self.end_session(),
            Output::Notice(Notice::Held { .. }) => self.faults.count("poison held"),
            Output::Notice(Notice::Quarantined { position, .. }) => {
                self.faults.count("poison quarantined");
                self.oracle.quarantined(position, &self.wal);
            }
            Output::Notice(Notice::PutBack { reason, .. }) => {
                self.faults.count("quarantine: row put back");
                *self.watcher.put_back.entry(reason).or_default() += 1;
            }
            Output::Outcomes(outcomes) => self.watcher.record(&outcomes),
            _ => {}
        }
    }

    fn publish(&mut self, window: Window) {
        self.oracle.published(&window, &self.quarantine.table);
        self.check_window_during_drain(&window);
        self.broker.take(window);
    }

    fn report(&mut self, position: Lsn) {
        self.oracle.reported(position, &self.wal, &self.quarantine.table);
        self.session.reported = Some(position);
        self.wal.reported = self.wal.reported.max(position);
    }

    fn write(&mut self) {
        let rows = self.workload.rows(&mut self.faults.random);
        self.wal.commit(rows);
    }

    fn stream(&mut self) {
        if self.walsender.is_none() {
            self.walsender = Some(Walsender::start(&self.wal));
            self.oracle.new_session();
            self.quarantine.table.database.decisions.start_session();
            self.relay.on_session_start(self.now());
            (self.session, self.tasks) = (Session::default(), TaskLog::default());
        }
        if self.ending == Some(Ending::CutOff) {
            return;
        }
        for _ in 0..self.faults.random.usize(1..40) {
            if !self.relay.accepting() {
                self.faults.count("limit full");
                // The relay may be waiting for its quarantine index. Without this, most runs would make
                // little progress.
                if self.faults.random.bool() {
                    self.finish_task();
                }
                return;
            }
            let Some(walsender) = &mut self.walsender else { return };
            let event = walsender.next_event(&self.wal);
            let Some(frame) = walsender.next(&self.wal) else { return };
            let starts_transaction = matches!(frame, Frame::Begin { .. });
            assert!(
                !starts_transaction || self.ending != Some(Ending::Drain),
                "a drain reads a new transaction"
            );
            self.session.on_frame(self.now, &frame, event);
            self.relay.on_frame(self.now(), frame).expect("the stream is in order");
            let events = self.relay.snapshot(self.now()).in_flight_events;
            assert!(events <= self.settings.in_flight_events, "{events} in flight are over the limit");
        }
    }

    fn keepalive(&mut self) {
        let Some(walsender) = self.walsender.as_ref().filter(|_| self.ending != Some(Ending::CutOff)) else {
            return;
        };
        let (wal_end, fault) = if walsender.inside() {
            // The worst case: the keepalive names the end of a half-sent transaction.
            (walsender.sending(&self.wal), Some("keepalive inside a transaction"))
        } else if self.faults.random.u32(..4) == 0 {
            (Lsn(self.faults.random.u64(..=walsender.sent(&self.wal).0)), Some("stale keepalive"))
        } else {
            let has_pending = self.relay.snapshot(self.now()).oldest.is_some();
            (walsender.sent(&self.wal), has_pending.then_some("keepalive with outstanding events"))
        };
        if let Some(fault) = fault {
            self.faults.count(fault);
        }
        let keepalive = Frame::Keepalive { wal_end, reply_requested: false };
        self.relay.on_frame(self.now(), keepalive).expect("a keepalive fits anywhere");
    }

    fn step_broker(&mut self) {
        let outcomes = self.broker.step(&mut self.faults);
        self.on_broker_outcomes(outcomes);
    }

    /// Reports what the broker stored to the oracle, and its responses to the relay.
    fn on_broker_outcomes(&mut self, outcomes: impl IntoIterator<Item = Outcome>) {
        for outcome in outcomes {
            match outcome {
                Outcome::Stored(event) => {
                    self.oracle.stored(event, &self.quarantine.table, &mut self.faults);
                }
                Outcome::Returned(event) => self.oracle.returned(event),
                Outcome::First(event) => self.oracle.first(event),
                Outcome::State(state) => self.relay.on_broker_state(self.now(), state),
                Outcome::PublishResult(answer, confirmed) => {
                    let before = self.relay.snapshot(self.now()).counters;
                    self.relay.on_publish_result(self.now(), &answer);
                    let after = self.relay.snapshot(self.now()).counters;
                    if after.unrouted > before.unrouted {
                        self.faults.count("message returned and accepted");
                    }
                    if after.dead_answers > before.dead_answers {
                        self.faults.count("result from an earlier session");
                    } else {
                        self.check_confirms(&confirmed);
                        self.oracle.confirmed(answer.window, confirmed);
                    }
                }
            }
        }
    }

    fn commit_task(&mut self) {
        let slot = self.slot();
        self.quarantine.commit_task(&mut self.faults, &mut self.oracle, slot);
        self.oracle.awaited(self.broker.awaited(), &self.quarantine.table);
    }

    fn deliver_stale_result(&mut self) {
        if self.walsender.is_some()
            && let Some((id, result)) = self.quarantine.stale_result.take()
        {
            self.faults.count("quarantine: result from an earlier session");
            let result = self.faults.random.bool().then_some(result);
            self.relay.on_task_result(self.now(), id, result);
        }
    }

    fn finish_task(&mut self) {
        let Some(task) = self.quarantine.running().cloned() else { return };
        let slot = self.slot();
        let end = self.quarantine.finish_task(&mut self.faults, &mut self.oracle, slot);
        self.oracle.awaited(self.broker.awaited(), &self.quarantine.table);
        if let Some((id, result)) = end {
            self.tasks.on_result(self.now, &task, result.is_some());
            self.relay.on_task_result(self.now(), id, result);
        }
    }

    fn finish_check(&mut self) {
        let Some((id, covered)) = self.check.take() else { return };
        if !covered {
            // The main loop exits, and an operator fixes the publication and restarts the relay.
            self.fix_publication();
            return;
        }
        let unreachable = self.faults.enabled && self.faults.random.u32(..8) == 0;
        if unreachable {
            self.faults.count("check unreachable");
        }
        self.relay.on_slot_check(
            self.now(),
            id,
            if unreachable { CheckOutcome::Unreachable } else { CheckOutcome::Sound },
        );
    }

    fn alter_publication(&mut self) {
        if self.walsender.is_none() || !self.wal.covered {
            return;
        }
        self.wal.covered = false;
        self.faults.count("publication altered, events skipped");
        self.write();
        // A check that started before the change may still be running.
        self.stream();
        self.keepalive();
    }

    /// The operator now knows about the skipped events, so the oracle no longer expects them.
    fn fix_publication(&mut self) {
        for event in self.wal.cover_again() {
            self.oracle.skipped(event);
        }
        self.crash();
    }

    fn server_checkpoints(&mut self) {
        if self.faults.random.bool() {
            self.wal.persisted = self.wal.reported;
            return;
        }
        self.faults.count("crash of the server, slot position lost");
        self.end_session();
        self.wal.reported = self.wal.persisted;
    }

    fn cut(&mut self) {
        if self.walsender.is_some() {
            self.faults.count("session restarted");
            self.end_session();
        }
    }

    /// Checks that finished quarantine rows are pruned once the slot has passed them, and are not sent again.
    fn prune(&mut self) {
        self.wal.persisted = self.wal.reported;
        self.end_session();
        self.stream();
        self.run_outputs();
        while self.quarantine.is_busy() {
            self.finish_task();
            self.run_outputs();
        }
        let left = self.quarantine.table.rows.iter().find(|(_, row)| !row.deleted);
        assert!(left.is_none(), "{left:?} was never pruned");
        self.wal.reported = self.wal.persisted;
        self.cut();
        self.stream();
        self.run_outputs();
    }

    fn end_session(&mut self) {
        self.walsender = None;
        self.check = None;
        self.ending = self.ending.filter(|ending| *ending == Ending::Drain);
        let slot = self.slot();
        self.quarantine.end_session(&mut self.faults, &mut self.oracle, slot);
    }

    /// The slot's current position, and the persisted one to which a server crash resets it.
    fn slot(&self) -> [Lsn; 2] {
        [self.wal.reported, self.wal.persisted]
    }

    fn crash(&mut self) {
        self.faults.count("crash of the relay");
        self.end_session();
        self.settings.seed = self.faults.random.u64(..);
        self.relay = Self::new_relay(&self.settings, self.marks_rows);
        (self.ending, self.last_task, self.quarantine.stale_result) = (None, None, None);
        self.watcher = Watcher::default();
        self.broker.lose_relay();
        self.quarantine.table.database.decisions.start_session();
        self.oracle.new_session();
    }

    /// A relay that reports per-event outcomes and, in some runs, the rows that it has sent.
    fn new_relay(settings: &Settings, marks_rows: bool) -> Relay {
        let mut relay = Relay::new(settings.clone());
        relay.report_outcomes(true);
        if marks_rows {
            relay.set_key_columns(vec![key_columns()]);
        }
        relay
    }
}
