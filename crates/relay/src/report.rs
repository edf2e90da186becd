//! When a position that may be acknowledged is reported.
//!
//! Invariant: a watermark is reported only after a check of slot and publication that *began* after the
//! watermark was reached. A publication that was dropped or altered makes the server skip events in
//! silence (PostgreSQL 18 for a missing one, all versions for a missing table), and what it skipped must
//! not be acknowledged.
//!
//! While events are being confirmed the checks follow the work, so that a crash repeats little: one begins as soon as
//! something can be reported, at most one is under way, and they take no more than a share of the time. Otherwise they
//! keep a slow beat.

use std::time::Duration;

use crate::ledger::Watermark;

/// Names a check of slot and publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckId(u64);

/// What a check found. A check that finds a reason to stop is the caller's to act upon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// Slot and publication are the recorded ones, and the publication covers our tables.
    Sound,
    /// The server could not be asked.
    Unreachable,
    /// The server is shutting down.
    ShuttingDown,
}

/// What is to be done about reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Check(CheckId),
    Report(Watermark),
    Leave,
}

/// So many keepalives that want an answer within a second are a server that waits for us to shut down:
/// a healthy one sends at most a few a second.
const RUSH: u32 = 50;

/// The shortest pause between two checks that follow the work, and the interval of checks during a drain.
const HASTY: Duration = Duration::from_millis(20);

/// The pause after a check that follows the work is at least so many times as long as the check took: a slow server
/// is not asked without a break.
const PAUSE_FACTOR: u32 = 3;

/// What a watermark stands for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Reached {
    pub(crate) watermark: Option<Watermark>,
    /// Events at or below it that were delivered in this session.
    pub(crate) events: u64,
}

#[derive(Debug)]
struct Check {
    id: CheckId,
    began: Duration,
    reached: Reached,
}

/// Checks and reports of one session.
#[derive(Debug)]
pub(crate) struct Reports {
    every: Duration,
    /// The next check of the slow beat.
    next_check: Duration,
    /// No check that follows the work begins before.
    rested: Duration,
    checking: Option<Check>,
    last_id: u64,
    /// There are delivered events to report that no check has followed yet.
    is_behind: bool,
    due: Reached,
    reported: Reached,
    rush_since: Duration,
    asked: u32,
    leave: bool,
}

impl Reports {
    pub(crate) fn new(every: Duration) -> Self {
        Self {
            every,
            next_check: Duration::ZERO,
            rested: Duration::ZERO,
            checking: None,
            last_id: 0,
            is_behind: false,
            due: Reached::default(),
            reported: Reached::default(),
            rush_since: Duration::ZERO,
            asked: 0,
            leave: false,
        }
    }

    /// A new session: nothing is reported yet, an old check's answer counts for nothing.
    pub(crate) fn clear(&mut self, now: Duration) {
        *self = Self { next_check: now, last_id: self.last_id, ..Self::new(self.every) };
    }

    /// From now on whatever is reached is checked and reported at once.
    pub(crate) fn hasten(&mut self) {
        self.every = self.every.min(HASTY);
        self.next_check = Duration::ZERO;
    }

    /// The server wants an answer; one that is shutting down asks without pause.
    pub(crate) fn asked(&mut self, now: Duration) {
        if now >= self.rush_since + Duration::from_secs(1) {
            self.rush_since = now;
            self.asked = 0;
        }
        self.asked += 1;
        if self.asked == RUSH {
            self.next_check = now;
        }
    }

    pub(crate) fn checked(&mut self, now: Duration, id: CheckId, checked: CheckOutcome) {
        let Some(check) = self.checking.take_if(|checking| checking.id == id) else { return };
        self.next_check = now + self.every;
        self.rested = now + HASTY.max(now.saturating_sub(check.began) * PAUSE_FACTOR).min(self.every);
        match checked {
            CheckOutcome::Sound => self.due = self.due.max(check.reached),
            CheckOutcome::Unreachable => {
                self.rested = self.next_check;
                self.leave |= self.rushing(now);
            }
            CheckOutcome::ShuttingDown => self.leave = true,
        }
    }

    /// `owes`: something reached us and is not settled.
    pub(crate) fn poll(&mut self, now: Duration, reached: Reached, owes: bool) -> Option<Due> {
        if self.reported < self.due {
            let before = std::mem::replace(&mut self.reported, self.due);
            if let Some(watermark) = self.due.watermark.filter(|_| before.watermark < self.due.watermark) {
                return Some(Due::Report(watermark));
            }
        }
        let stuck = owes && self.rushing(now);
        if std::mem::take(&mut self.leave) || stuck {
            self.asked = 0;
            return Some(Due::Leave);
        }
        // A keepalive's position brings nothing that a crash would repeat: it waits for the beat.
        self.is_behind = reached.events > self.reported.events;
        if self.checking.is_none() && self.deadline().is_some_and(|due| due <= now) {
            self.last_id += 1;
            let id = CheckId(self.last_id);
            self.checking = Some(Check { id, began: now, reached });
            return Some(Due::Check(id));
        }
        None
    }

    pub(crate) fn reported(&self) -> Reached {
        self.reported
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        let due = if self.is_behind { self.next_check.min(self.rested) } else { self.next_check };
        self.checking.is_none().then_some(due)
    }

    fn rushing(&self, now: Duration) -> bool {
        self.asked >= RUSH && now < self.rush_since + Duration::from_secs(2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::Ledger;
    use crate::lsn::Lsn;

    fn reached(lsn: u64, events: u64) -> Reached {
        let mut ledger = Ledger::default();
        ledger.keepalive(Lsn(lsn));
        Reached { watermark: ledger.watermark(), events }
    }

    fn report(lsn: u64) -> Option<Due> {
        reached(lsn, 0).watermark.map(Due::Report)
    }

    fn check(reports: &mut Reports, now: Duration, reached: Reached) -> CheckId {
        match reports.poll(now, reached, false) {
            Some(Due::Check(id)) => id,
            other => panic!("a check is due at {now:?}: {other:?}"),
        }
    }

    const START: Duration = Duration::ZERO;
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn what_is_reached_during_a_check_waits_for_the_next() {
        let mut reports = Reports::new(SECOND);
        let first = check(&mut reports, START, reached(10, 0));
        reports.checked(START, first, CheckOutcome::Sound);
        assert_eq!(reports.poll(START, reached(20, 0), false), report(10));
        assert_eq!(reports.poll(START, reached(20, 0), false), None);
        let second = check(&mut reports, SECOND, reached(20, 0));
        reports.checked(SECOND, first, CheckOutcome::Sound);
        assert_eq!(reports.poll(SECOND, reached(20, 0), false), None, "an old check's answer");
        reports.checked(SECOND, second, CheckOutcome::Unreachable);
        assert_eq!(reports.poll(SECOND, reached(20, 0), false), None, "nobody was asked");
    }

    #[test]
    fn a_check_follows_the_work_and_not_the_beat() {
        let mut reports = Reports::new(SECOND);
        let first = check(&mut reports, START, Reached::default());
        let answered = Duration::from_millis(2);
        reports.checked(answered, first, CheckOutcome::Sound);
        assert_eq!(reports.poll(answered, reached(10, 5), false), None, "the pause");
        assert_eq!(reports.deadline(), Some(answered + HASTY));
        let second = check(&mut reports, answered + HASTY, reached(10, 5));
        // It takes long, so that the pause is long as well.
        let answered = answered + HASTY + Duration::from_millis(40);
        reports.checked(answered, second, CheckOutcome::Sound);
        assert_eq!(reports.poll(answered, reached(20, 9), false), report(10));
        assert_eq!(reports.poll(answered, reached(20, 9), false), None);
        assert_eq!(reports.deadline(), Some(answered + Duration::from_millis(120)));
        // Whatever it took, the beat is kept.
        let third = check(&mut reports, answered + Duration::from_millis(120), reached(20, 9));
        let answered = answered + Duration::from_secs(4);
        reports.checked(answered, third, CheckOutcome::Sound);
        assert_eq!(reports.poll(answered, reached(30, 12), false), report(20));
        assert_eq!(reports.poll(answered, reached(30, 12), false), None);
        assert_eq!(reports.deadline(), Some(answered + SECOND));
    }

    #[test]
    fn without_work_the_beat_is_slow() {
        let mut reports = Reports::new(SECOND);
        let mut checks = 0;
        let mut reached = reached(1, 7);
        for tick in 0..10_000 {
            let now = Duration::from_millis(tick);
            // The server writes elsewhere, so that each keepalive brings a higher position.
            if tick > 1_500 {
                reached = Reached { events: 7, ..self::reached(tick, 0) };
            }
            if let Some(Due::Check(id)) = reports.poll(now, reached, false) {
                checks += 1;
                reports.checked(now, id, CheckOutcome::Sound);
            }
        }
        assert_eq!(checks, 10);
        // A position that an earlier keepalive has reached already owes no report, and the count goes with it.
        let now = SECOND * 10;
        let same = Reached { events: 8, ..reached };
        let id = check(&mut reports, now, same);
        reports.checked(now, id, CheckOutcome::Sound);
        while let Some(due) = reports.poll(now, same, false) {
            assert!(matches!(due, Due::Report(_)), "{due:?}");
        }
        assert_eq!(reports.reported(), same);
        assert_eq!(reports.poll(now + HASTY * 2, same, false), None);
    }

    #[test]
    fn a_server_that_cannot_be_asked_is_asked_at_the_beat() {
        let mut reports = Reports::new(SECOND);
        let id = check(&mut reports, START, reached(10, 5));
        reports.checked(START, id, CheckOutcome::Unreachable);
        assert_eq!(reports.poll(HASTY * 2, reached(10, 5), false), None);
        assert_eq!(reports.deadline(), Some(SECOND));
    }

    #[test]
    fn a_server_that_shuts_down_is_left() {
        let mut reports = Reports::new(SECOND);
        for _ in 0..RUSH {
            reports.asked(START);
        }
        assert_eq!(reports.poll(START, Reached::default(), true), Some(Due::Leave), "something is owed");

        let mut reports = Reports::new(SECOND);
        let id = check(&mut reports, START, reached(10, 0));
        reports.checked(START, id, CheckOutcome::ShuttingDown);
        assert_eq!(reports.poll(START, reached(10, 0), false), Some(Due::Leave));
    }

    #[test]
    fn a_drain_does_not_wait_for_the_interval() {
        let mut reports = Reports::new(SECOND);
        let id = check(&mut reports, START, Reached::default());
        reports.checked(START, id, CheckOutcome::Sound);
        assert_eq!(reports.poll(START, reached(10, 0), false), None);
        reports.hasten();
        check(&mut reports, START, reached(10, 0));
    }
}
