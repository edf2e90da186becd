//! Decides when the watermark is reported to PostgreSQL.
//!
//! A watermark is reported only after a check of the slot and the publication that *started* after the
//! watermark was reached. PostgreSQL silently skips events if their table has left the publication (version
//! 18 also if the publication was dropped), and skipped events must not be acknowledged.
//!
//! One check runs at a time. While events are completing, *fast* checks run with short pauses, so that a
//! crash causes few duplicates. Otherwise checks run at the configured interval.

use std::time::Duration;

use super::tracker::{Progress, Watermark};

/// Identifies one check of the slot and the publication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckId(u64);

/// The outcome of a check. If a check finds a fatal problem, the caller stops instead of reporting an
/// outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckOutcome {
    /// Slot and publication are the recorded ones, and the publication covers our tables. Other sessions can see every
    /// transaction that was read before the check began.
    Sound,
    /// The server could not be queried, or a commit is not visible yet.
    Unreachable,
    /// The server is shutting down.
    ShuttingDown,
}

/// What the caller of [`AckReporter::poll`] must do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Check(CheckId),
    Report(Watermark),
    Disconnect,
}

/// This many reply-requested keepalives within a second mean that PostgreSQL is shutting down and waiting for
/// our walsender. A healthy server sends only a few per second.
const SHUTDOWN_KEEPALIVES: u32 = 50;

/// The minimum pause between fast checks. Each report costs the database a commit, so there are at most ten per second.
const FAST_CHECK_PAUSE: Duration = Duration::from_millis(100);

/// The check interval during a drain.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);

/// The pause before a fast check is at least this multiple of the previous check's duration, to spare a slow
/// server.
const PAUSE_FACTOR: u32 = 3;

#[derive(Debug)]
struct Check {
    id: CheckId,
    began: Duration,
    progress: Progress,
}

/// Checks and reports of one session.
#[derive(Debug, Default)]
pub(crate) struct AckReporter {
    interval: Duration,
    /// When the next regular check is due.
    next_check: Duration,
    /// The earliest time for the next fast check.
    next_fast_check: Duration,
    checking: Option<Check>,
    last_id: u64,
    /// A check with this or a later id has yet to succeed.
    required: Option<u64>,
    /// Completed events are waiting to be reported, so fast checks apply.
    is_behind: bool,
    /// The progress that a successful check has covered.
    verified: Progress,
    reported: Progress,
    /// The start of the second in which `reply_requests` are counted.
    counting_since: Duration,
    reply_requests: u32,
    /// A check found the server shutting down, so the next poll ends the session.
    disconnect: bool,
}

impl AckReporter {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, ..Self::default() }
    }

    /// Starts a new session. The result of an earlier session's check will be ignored.
    pub(crate) fn reset(&mut self, now: Duration) {
        *self = Self { next_check: now, last_id: self.last_id, ..Self::new(self.interval) };
    }

    /// Shortens the check interval for a drain.
    pub(crate) fn report_at_once(&mut self) {
        self.interval = self.interval.min(DRAIN_INTERVAL);
        self.next_check = Duration::ZERO;
    }

    /// Asks for a successful check that starts after this call.
    pub(crate) fn require_check(&mut self) {
        self.required = Some(self.last_id + 1);
    }

    /// Whether the last call of [`Self::require_check`] has been satisfied.
    pub(crate) fn is_checked(&self) -> bool {
        self.required.is_none()
    }

    /// Counts a keepalive that requested a reply. See [`SHUTDOWN_KEEPALIVES`].
    pub(crate) fn on_reply_request(&mut self, now: Duration) {
        if now >= self.counting_since + Duration::from_secs(1) {
            self.counting_since = now;
            self.reply_requests = 0;
        }
        self.reply_requests += 1;
        if self.reply_requests == SHUTDOWN_KEEPALIVES {
            self.next_check = now;
        }
    }

    pub(crate) fn on_check(&mut self, now: Duration, id: CheckId, outcome: CheckOutcome) {
        let Some(check) = self.checking.take_if(|checking| checking.id == id) else { return };
        self.next_check = now + self.interval;
        self.next_fast_check =
            now + FAST_CHECK_PAUSE.max(now.saturating_sub(check.began) * PAUSE_FACTOR).min(self.interval);
        match outcome {
            CheckOutcome::Sound => {
                self.verified = self.verified.max(check.progress);
                self.required.take_if(|required| *required <= id.0);
            }
            CheckOutcome::Unreachable => {
                self.next_fast_check = self.next_check;
                self.disconnect |= self.server_is_shutting_down(now);
            }
            CheckOutcome::ShuttingDown => self.disconnect = true,
        }
    }

    /// `has_pending` means that events are outstanding, which would make a server shutdown hang.
    pub(crate) fn poll(&mut self, now: Duration, progress: Progress, has_pending: bool) -> Option<Action> {
        if self.reported < self.verified {
            let before = std::mem::replace(&mut self.reported, self.verified);
            if let Some(watermark) =
                self.verified.watermark.filter(|_| before.watermark < self.verified.watermark)
            {
                return Some(Action::Report(watermark));
            }
        }
        let blocks_shutdown = has_pending && self.server_is_shutting_down(now);
        if std::mem::take(&mut self.disconnect) || blocks_shutdown {
            self.reply_requests = 0;
            return Some(Action::Disconnect);
        }
        // Progress from keepalives alone cannot cause duplicates, so it waits for the regular check.
        self.is_behind = progress.events > self.reported.events;
        if self.checking.is_none() && self.deadline().is_some_and(|at| at <= now) {
            self.last_id += 1;
            let id = CheckId(self.last_id);
            self.checking = Some(Check { id, began: now, progress });
            return Some(Action::Check(id));
        }
        None
    }

    pub(crate) fn reported(&self) -> Progress {
        self.reported
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        let is_urgent = self.is_behind || !self.is_checked();
        let next = if is_urgent { self.next_check.min(self.next_fast_check) } else { self.next_check };
        self.checking.is_none().then_some(next)
    }

    fn server_is_shutting_down(&self, now: Duration) -> bool {
        self.reply_requests >= SHUTDOWN_KEEPALIVES && now < self.counting_since + Duration::from_secs(2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ack::tracker::AckTracker;
    use crate::pgoutput::Lsn;

    fn progress(lsn: u64, events: u64) -> Progress {
        let mut tracker = AckTracker::default();
        tracker.keepalive(Lsn(lsn));
        Progress { events, ..tracker.progress() }
    }

    fn report(lsn: u64) -> Option<Action> {
        progress(lsn, 0).watermark.map(Action::Report)
    }

    fn check(reporter: &mut AckReporter, now: Duration, progress: Progress) -> CheckId {
        match reporter.poll(now, progress, false) {
            Some(Action::Check(id)) => id,
            other => panic!("a check is due at {now:?}: {other:?}"),
        }
    }

    const START: Duration = Duration::ZERO;
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn progress_made_during_a_check_waits_for_the_next() {
        let mut reporter = AckReporter::new(SECOND);
        let first = check(&mut reporter, START, progress(10, 0));
        reporter.on_check(START, first, CheckOutcome::Sound);
        assert_eq!(reporter.poll(START, progress(20, 0), false), report(10));
        assert_eq!(reporter.poll(START, progress(20, 0), false), None);
        let second = check(&mut reporter, SECOND, progress(20, 0));
        reporter.on_check(SECOND, first, CheckOutcome::Sound);
        assert_eq!(reporter.poll(SECOND, progress(20, 0), false), None, "a stale result is ignored");
        reporter.on_check(SECOND, second, CheckOutcome::Unreachable);
        assert_eq!(reporter.poll(SECOND, progress(20, 0), false), None, "the check did not reach the server");
    }

    #[test]
    fn completed_events_trigger_fast_checks() {
        let mut reporter = AckReporter::new(SECOND);
        let first = check(&mut reporter, START, Progress::default());
        let answered = Duration::from_millis(2);
        reporter.on_check(answered, first, CheckOutcome::Sound);
        assert_eq!(reporter.poll(answered, progress(10, 5), false), None, "fast checks have a minimum pause");
        assert_eq!(reporter.deadline(), Some(answered + FAST_CHECK_PAUSE));
        let second = check(&mut reporter, answered + FAST_CHECK_PAUSE, progress(10, 5));
        // A slow check is followed by a longer pause.
        let answered = answered + FAST_CHECK_PAUSE + Duration::from_millis(40);
        reporter.on_check(answered, second, CheckOutcome::Sound);
        assert_eq!(reporter.poll(answered, progress(20, 9), false), report(10));
        assert_eq!(reporter.poll(answered, progress(20, 9), false), None);
        assert_eq!(reporter.deadline(), Some(answered + Duration::from_millis(120)));
        // The pause never exceeds the regular interval.
        let third = check(&mut reporter, answered + Duration::from_millis(120), progress(20, 9));
        let answered = answered + Duration::from_secs(4);
        reporter.on_check(answered, third, CheckOutcome::Sound);
        assert_eq!(reporter.poll(answered, progress(30, 12), false), report(20));
        assert_eq!(reporter.poll(answered, progress(30, 12), false), None);
        assert_eq!(reporter.deadline(), Some(answered + SECOND));
    }

    #[test]
    fn an_idle_relay_checks_at_the_regular_interval() {
        let mut reporter = AckReporter::new(SECOND);
        let mut checks = 0;
        let mut progress = progress(1, 7);
        for tick in 0..10_000 {
            let now = Duration::from_millis(tick);
            // Writes to other tables make each keepalive carry a higher position.
            if tick > 1_500 {
                progress = Progress { events: 7, ..self::progress(tick, 0) };
            }
            if let Some(Action::Check(id)) = reporter.poll(now, progress, false) {
                checks += 1;
                reporter.on_check(now, id, CheckOutcome::Sound);
            }
        }
        assert_eq!(checks, 10);
        // The event count is updated too, which ends the fast checks.
        let now = SECOND * 10;
        let same = Progress { events: 8, ..progress };
        let id = check(&mut reporter, now, same);
        reporter.on_check(now, id, CheckOutcome::Sound);
        while let Some(action) = reporter.poll(now, same, false) {
            assert!(matches!(action, Action::Report(_)), "{action:?}");
        }
        assert_eq!(reporter.reported(), same);
        assert_eq!(reporter.poll(now + FAST_CHECK_PAUSE * 2, same, false), None);
    }

    #[test]
    fn an_unreachable_server_gets_no_fast_checks() {
        let mut reporter = AckReporter::new(SECOND);
        let id = check(&mut reporter, START, progress(10, 5));
        reporter.on_check(START, id, CheckOutcome::Unreachable);
        assert_eq!(reporter.poll(FAST_CHECK_PAUSE * 2, progress(10, 5), false), None);
        assert_eq!(reporter.deadline(), Some(SECOND));
    }

    #[test]
    fn a_server_shutdown_causes_a_disconnect() {
        let mut reporter = AckReporter::new(SECOND);
        for _ in 0..SHUTDOWN_KEEPALIVES {
            reporter.on_reply_request(START);
        }
        assert_eq!(
            reporter.poll(START, Progress::default(), true),
            Some(Action::Disconnect),
            "pending events would block the shutdown"
        );

        let mut reporter = AckReporter::new(SECOND);
        let id = check(&mut reporter, START, progress(10, 0));
        reporter.on_check(START, id, CheckOutcome::ShuttingDown);
        assert_eq!(reporter.poll(START, progress(10, 0), false), Some(Action::Disconnect));
    }

    #[test]
    fn only_a_recent_burst_of_reply_requests_means_a_shutdown() {
        let disconnects = |spacing: Duration, delay: Duration| {
            let mut reporter = AckReporter::new(SECOND);
            let mut now = SECOND * 10;
            for _ in 0..SHUTDOWN_KEEPALIVES {
                now += spacing;
                reporter.on_reply_request(now);
            }
            reporter.poll(now + delay, Progress::default(), true) == Some(Action::Disconnect)
        };
        assert!(disconnects(Duration::ZERO, SECOND));
        assert!(!disconnects(Duration::ZERO, SECOND * 2));
        assert!(!disconnects(SECOND / 10, Duration::ZERO));
    }

    #[test]
    fn an_idle_relay_checks_after_a_burst_and_disconnects_if_that_fails() {
        let mut reporter = AckReporter::new(SECOND);
        let id = check(&mut reporter, START, Progress::default());
        reporter.on_check(START, id, CheckOutcome::Sound);
        for _ in 0..SHUTDOWN_KEEPALIVES {
            assert_eq!(reporter.poll(START, Progress::default(), false), None);
            reporter.on_reply_request(START);
        }
        let id = check(&mut reporter, START, Progress::default());
        reporter.on_check(START, id, CheckOutcome::Unreachable);
        assert_eq!(reporter.poll(START, Progress::default(), false), Some(Action::Disconnect));
    }

    #[test]
    fn a_check_from_an_earlier_session_verifies_nothing() {
        let mut reporter = AckReporter::new(SECOND);
        let stale = check(&mut reporter, START, progress(10, 1));
        reporter.reset(SECOND);
        assert_eq!(reporter.deadline(), Some(SECOND));
        check(&mut reporter, SECOND, progress(20, 1));
        reporter.on_check(SECOND, stale, CheckOutcome::Sound);
        assert_eq!(reporter.poll(SECOND, progress(20, 1), false), None);
    }

    #[test]
    fn a_new_session_does_not_report_what_an_earlier_one_has_verified() {
        let mut reporter = AckReporter::new(SECOND);
        let id = check(&mut reporter, START, progress(10, 1));
        reporter.on_check(START, id, CheckOutcome::Sound);
        reporter.reset(SECOND);
        assert_ne!(check(&mut reporter, SECOND, Progress::default()), id);
        assert_eq!(reporter.reported(), Progress::default());
    }

    #[test]
    fn a_position_is_reported_only_once() {
        let mut reporter = AckReporter::new(SECOND);
        for (now, events, expected) in [(START, 1, report(10)), (SECOND, 2, None)] {
            let id = check(&mut reporter, now, progress(10, events));
            reporter.on_check(now, id, CheckOutcome::Sound);
            assert_eq!(reporter.poll(now, progress(10, events), false), expected);
        }
    }

    #[test]
    fn a_drain_does_not_wait_for_the_interval() {
        let mut reporter = AckReporter::new(SECOND);
        let id = check(&mut reporter, START, Progress::default());
        reporter.on_check(START, id, CheckOutcome::Sound);
        assert_eq!(reporter.poll(START, progress(10, 0), false), None);
        reporter.report_at_once();
        check(&mut reporter, START, progress(10, 0));
    }
}
