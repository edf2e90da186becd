//! Measures how long the WAL has waited that the stream has not reached yet.
//!
//! The stream alone cannot show that it has caught up. A keepalive has the walsender's position and not the end of the WAL,
//! and it can have waited in the network like any other message. So each check notes where the server's WAL ends, and the lag is
//! the age of the oldest such *sample* that the stream has not reached. This needs no further query, and uses only the relay's
//! clock.
//!
//! The samples say nothing about the age of WAL that was written before the session, or while checks were failing. Until the
//! stream reaches a sample again, the time since the commit of the latest transaction therefore counts too.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use postrider_relay::{Frame, Lsn};

use super::stall::WAL_PAGE_BYTES;

/// Samples are at least this fraction of the lag apart, so that a stream that has stopped for days has only about a thousand.
const RESOLUTION: u32 = 100;

/// The lag of one session's stream.
pub(super) struct StreamLag {
    /// Every transaction that committed below this position has been read.
    read: Lsn,
    /// The ends of the WAL that lie beyond `read`, and when they were seen. The oldest comes first.
    samples: VecDeque<(Lsn, Instant)>,
    /// Present while the samples may understate the lag. It is the latest commit time, or else the time at which that began.
    unsampled_since: Option<SystemTime>,
}

impl StreamLag {
    /// The lag counts from `since` until a transaction arrives or the stream has caught up.
    pub(super) fn new(since: SystemTime) -> Self {
        Self { read: Lsn(0), samples: VecDeque::new(), unsampled_since: Some(since) }
    }

    pub(super) fn on_frame(&mut self, frame: &Frame) {
        match *frame {
            Frame::Begin { commit_lsn, committed_us } => {
                if let Some(since) = &mut self.unsampled_since {
                    let committed = Duration::from_micros(committed_us.try_into().unwrap_or(0));
                    *since = UNIX_EPOCH.checked_add(committed).unwrap_or(*since);
                }
                self.advance(commit_lsn);
            }
            Frame::Commit { end_lsn: lsn, .. } | Frame::Keepalive { wal_end: lsn, .. } => self.advance(lsn),
            _ => {}
        }
    }

    /// `acknowledged` is the slot's position. It counts as read, because a walsender that starts at the end of the WAL sends nothing.
    pub(super) fn on_checked(&mut self, now: Instant, wal_end: Lsn, acknowledged: Lsn) {
        // An idle server can pause at a page boundary in the middle of a record, which cannot be decoded yet.
        let partial_record = if wal_end.0.is_multiple_of(WAL_PAGE_BYTES) { 2 * WAL_PAGE_BYTES } else { 0 };
        let spacing = self.oldest_sample_age(now) / RESOLUTION;
        if self.samples.back().is_none_or(|&(_, at)| now >= at + spacing) {
            self.samples.push_back((Lsn(wal_end.0.saturating_sub(partial_record)), now));
        }
        self.advance(acknowledged);
    }

    pub(super) fn on_check_failed(&mut self, now: SystemTime) {
        self.unsampled_since.get_or_insert(now);
    }

    /// The lag, which is zero only if the stream has reached the latest sample.
    pub(super) fn at(&self, now: Instant, wall_clock: SystemTime) -> Duration {
        let unsampled = self.unsampled_since.and_then(|since| wall_clock.duration_since(since).ok());
        self.oldest_sample_age(now).max(unsampled.unwrap_or_default())
    }

    fn oldest_sample_age(&self, now: Instant) -> Duration {
        self.samples.front().map_or(Duration::ZERO, |&(_, at)| now.saturating_duration_since(at))
    }

    fn advance(&mut self, position: Lsn) {
        self.read = self.read.max(position);
        while self.samples.front().is_some_and(|&(wal_end, _)| wal_end <= self.read) {
            self.samples.pop_front();
            self.unsampled_since = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The relay's wall clock at the start of the session, in seconds.
    const START: u64 = 1000;

    #[derive(Clone, Copy, Debug)]
    enum Step {
        /// A check finds this end of the WAL. The slot is at position 10.
        Check(u64),
        FailedCheck,
        Keepalive(u64),
        /// A transaction begins to arrive, with its commit position and its commit time in seconds.
        Begin(u64, i64),
    }
    use Step::{Begin, Check, FailedCheck, Keepalive};

    /// Runs one step per second, and compares the lag after each with its number of seconds.
    fn expect(steps: &[(Step, u64)]) {
        let (started, wall_clock) = (Instant::now(), UNIX_EPOCH + Duration::from_secs(START));
        let mut lag = StreamLag::new(wall_clock);
        for (second, &(step, expected)) in (0..).zip(steps) {
            let elapsed = Duration::from_secs(second);
            let (now, wall_clock) = (started + elapsed, wall_clock + elapsed);
            match step {
                Check(wal_end) => lag.on_checked(now, Lsn(wal_end), Lsn(10)),
                FailedCheck => lag.on_check_failed(wall_clock),
                Keepalive(lsn) => {
                    lag.on_frame(&Frame::Keepalive { wal_end: Lsn(lsn), reply_requested: false });
                }
                Begin(lsn, at) => {
                    lag.on_frame(&Frame::Begin { commit_lsn: Lsn(lsn), committed_us: at * 1_000_000 });
                }
            }
            assert_eq!(lag.at(now, wall_clock), Duration::from_secs(expected), "{step:?} after {second} s");
        }
    }

    #[test]
    fn an_idle_server_has_no_lag_although_it_sends_nothing() {
        expect(&[(Check(10), 0), (Check(10), 0), (Check(10), 0)]);
    }

    #[test]
    fn a_backlog_from_before_the_session_counts_from_its_commits_until_the_stream_has_caught_up() {
        expect(&[
            (Check(90), 0),
            (Keepalive(10), 1),
            (Begin(20, 700), 302),
            (Keepalive(30), 303),
            (Begin(40, 900), 104),
            (Keepalive(90), 0),
        ]);
    }

    #[test]
    fn a_stream_that_falls_behind_has_a_lag_even_without_events() {
        expect(&[
            (Check(10), 0),
            (Check(20), 0),
            (Check(30), 1),
            (Keepalive(15), 2),
            (Check(40), 3),
            (Keepalive(30), 1),
            (Keepalive(40), 0),
        ]);
    }

    #[test]
    fn a_server_clock_that_differs_neither_causes_nor_hides_a_lag() {
        expect(&[(Check(10), 0), (Begin(20, 1), 0), (Check(20), 0)]);
        expect(&[(Check(90), 0), (Begin(20, 5000), 1), (Begin(30, 5000), 2)]);
    }

    #[test]
    fn failed_checks_are_no_evidence() {
        expect(&[(Check(10), 0), (FailedCheck, 0), (Keepalive(20), 1), (FailedCheck, 2), (Check(20), 0)]);
    }

    #[test]
    fn a_partly_written_record_of_an_open_transaction_is_no_lag() {
        let page_boundary = 5 * WAL_PAGE_BYTES;
        expect(&[(Keepalive(page_boundary - 100), 0), (Check(page_boundary), 0), (Check(page_boundary), 0)]);
    }

    #[test]
    fn a_stream_that_has_stopped_keeps_few_samples() {
        let (started, mut lag) = (Instant::now(), StreamLag::new(UNIX_EPOCH));
        for second in 0..7 * 86_400 {
            lag.on_checked(started + Duration::from_secs(second), Lsn(2 * second + 1), Lsn(0));
        }
        assert!((100..1100).contains(&lag.samples.len()), "{}", lag.samples.len());
    }
}
