//! Periods without faults, in which the relay must make progress within a bounded time and without a restart.

use std::time::Duration;

use postrider_relay::{Broker, StuckEvent};

use super::World;
use crate::ENDLESS;
use crate::table::{Row, State};

/// The time between two rounds.
const ROUND: Duration = Duration::from_millis(200);
/// The longest time for which a command may have to wait for a relay whose database has just recovered.
const DECISION_TIME: Duration = Duration::from_secs(8);
/// The latest due time of a scheduled event.
const LAST_DUE: Duration = Duration::from_secs(31);

impl World {
    /// Checks that the relay follows the operators' decisions promptly, even if routes fail and the buffer is full. With
    /// stored rows, it does not even need the stream for that.
    pub(super) fn await_decisions(&mut self) {
        if self.ending.is_some() || !self.wal.covered || self.walsender.is_none() {
            return;
        }
        let is_followed = |world: &Self| world.quarantine.table.database.decisions.awaited.is_empty();
        let has_rows = |world: &Self| !world.quarantine.table.rows.values().all(Row::is_finished);
        let (started, had_faults) = (self.now, std::mem::replace(&mut self.faults.enabled, false));
        while !is_followed(self) && has_rows(self) {
            assert!(self.now < started + DECISION_TIME, "a decision waits for the stream");
            self.sleep(ROUND);
            self.answer_everything();
        }
        self.faults.enabled = had_faults;
        self.run_calmly_until(DECISION_TIME, "a decision", is_followed);
    }

    /// Stops all faults, and runs until every event is delivered or discarded.
    pub(super) fn run_without_faults(&mut self) {
        self.faults.enabled = false;
        if !self.wal.covered {
            self.fix_publication();
        }
        if self.ending.is_some() {
            self.crash();
        }
        self.await_decisions();
        self.broker.repair();
        // An event can wait for its own backoff, and then for that of its route.
        let recovery = LAST_DUE.saturating_sub(self.now) + self.settings.backoff.max * 3 + DECISION_TIME;
        self.run_calmly_until(recovery, "the recovery of the routes", Self::needs_operator);
        self.check_idle();
        for _ in 0..20 {
            let table = &self.quarantine.table;
            if table.rows.values().all(Row::is_finished) && self.wal.reported.0 == self.wal.end {
                return self.check_idle();
            }
            self.operator.clear(&mut self.faults, &mut self.quarantine.table, &mut self.wal);
            // A hold ends only with a successful delivery.
            self.write();
            let limit = LAST_DUE.saturating_sub(self.now) + DECISION_TIME;
            let earliest = self.now + ROUND;
            self.run_calmly_until(limit, "an operator's request", |world| {
                world.now > earliest && world.needs_operator()
            });
        }
        panic!("the relay does not finish: {:?}", self.quarantine.table);
    }

    /// Whether only parked rows and held events are left.
    fn needs_operator(&self) -> bool {
        let table = &self.quarantine.table;
        table.rows.values().all(|row| row.is_finished() || row.state == State::Parked)
            && (self.wal.reported.0 == self.wal.end || self.is_holding())
    }

    /// Only an unmappable event can stay held while the routes work.
    fn is_holding(&self) -> bool {
        let is_unmappable = |stuck: &&StuckEvent| stuck.is_message_at_fault && stuck.retry_at.is_none();
        self.relay.snapshot(self.now()).held_events > 0
            && self.relay.stuck_events(self.now()).iter().any(is_unmappable)
    }

    /// Checks that an idle relay has exact figures, and leaves the database alone unless it has rows to watch.
    fn check_idle(&mut self) {
        let idle = |world: &mut Self, seconds| {
            let (until, before) = (world.now + Duration::from_secs(seconds), world.tasks.started);
            world.run_calmly_until(Duration::MAX, "time", |world| world.now >= until);
            world.tasks.started - before
        };
        let will_change = |world: &Self| {
            world.is_holding()
                || (world.settings.auto_retry && !world.quarantine.table.next_automatic_retry().is_empty())
        };
        if will_change(self) {
            return;
        }
        idle(self, 2);
        self.check_settled_figures();
        let has_rows = !self.quarantine.table.rows.values().all(Row::is_finished);
        // Without rows, the relay may still look for a scheduled one that was cancelled.
        let allowed = if has_rows { 10 } else { 1 };
        let tasks = idle(self, 2);
        assert!(tasks <= allowed, "an idle relay has run {tasks} tasks in two seconds");
    }

    /// Runs without new faults. Routes that are unbound or full stay so.
    pub(super) fn run_calmly_until(&mut self, limit: Duration, what: &str, is_done: impl Fn(&Self) -> bool) {
        let (started, had_faults) = (self.now, std::mem::replace(&mut self.faults.enabled, false));
        while !is_done(self) {
            let waited = self.now.saturating_sub(started);
            assert!(
                waited < limit,
                "{what} takes more than {limit:?}: {:?}",
                self.relay.snapshot(self.now())
            );
            self.sleep(ROUND);
            while self.read_and_answer() {}
            self.keepalive();
            self.run_outputs();
            self.finish_check();
            self.run_outputs();
            self.check_figures();
            self.end_if_ready();
        }
        self.faults.enabled = had_faults;
    }

    /// Returns whether the relay has read a whole transaction.
    fn read_and_answer(&mut self) -> bool {
        let before = self.session.committed;
        self.stream();
        self.answer_everything();
        self.session.committed > before
    }

    fn answer_everything(&mut self) {
        if !matches!(self.broker.state(), Broker::Ready(_)) {
            let recovered = self.broker.recover();
            self.on_broker_outcomes([recovered]);
        }
        for _ in 0..ENDLESS {
            self.run_outputs();
            if self.broker.has_windows() {
                self.step_broker();
            } else if self.quarantine.is_busy() {
                self.finish_task();
            } else {
                return;
            }
        }
        panic!("the relay works without end while no time passes");
    }
}
