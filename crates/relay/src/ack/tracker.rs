//! Computes how far the replication slot may advance.
//!
//! The [`Watermark`] is the end of the longest prefix of completed transactions, or a keepalive's position if
//! nothing is outstanding. Each event holds a [`PendingAck`], which cannot be cloned. If one is dropped by
//! mistake, its transaction never completes and the slot stops, so no event is lost.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::pgoutput::Lsn;

/// A position that may be acknowledged to PostgreSQL. Only the acknowledgement tracker can construct one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Watermark(Lsn);

impl Watermark {
    /// The position.
    pub fn lsn(self) -> Lsn {
        self.0
    }
}

/// A watermark, and the number of this session's events at or below it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Progress {
    pub(crate) watermark: Option<Watermark>,
    pub(crate) events: u64,
}

/// Keeps the watermark below an event's transaction until it is passed to [`AckTracker::complete`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PendingAck {
    transaction: Serial,
}

/// Numbers transactions in order of arrival. A number is never reused, even across sessions.
type Serial = u64;

/// The stream violated the replication protocol, and the session must be restarted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// A transaction began inside another.
    #[error("invalid replication stream: begin at {0} inside an open transaction")]
    Nested(Lsn),
    /// A change or commit outside of a transaction.
    #[error("invalid replication stream: {0} outside of a transaction")]
    Outside(&'static str),
    /// The commit's position differs from the one in its begin message.
    #[error("invalid replication stream: expected a commit at {begun}, received one at {committed}")]
    Mismatch {
        /// The position in the begin message.
        begun: Lsn,
        /// The position in the commit message.
        committed: Lsn,
    },
    /// A message other than an insert could not be decoded.
    #[error("invalid replication stream: {0}")]
    Malformed(String),
}

#[derive(Debug)]
struct OpenTransaction {
    serial: Serial,
    commit_lsn: Lsn,
    acks: TransactionAcks,
    partly_published: bool,
}

#[derive(Debug)]
struct TransactionAcks {
    pending: u64,
    /// Completed events that are still above the watermark.
    completed: u64,
    /// When the transaction's begin message arrived.
    since: Duration,
    /// The commit time by the server's clock, in microseconds since the Unix epoch.
    committed_us: i64,
}

/// A committed transaction with pending events, merged with the completed transactions that directly follow
/// it.
#[derive(Debug)]
struct Incomplete {
    acks: TransactionAcks,
    end_lsn: Lsn,
}

/// The incomplete transactions of one session, in stream order.
#[derive(Debug, Default)]
pub(crate) struct AckTracker {
    open: Option<OpenTransaction>,
    incomplete: BTreeMap<Serial, Incomplete>,
    watermark: Option<Watermark>,
    /// Every transaction that committed below this position has been read, or was acknowledged by an earlier session.
    read: Lsn,
    next: Serial,
    /// The number of events completed in this session, and how many of them are at or below the watermark.
    completed: u64,
    below_watermark: u64,
}

impl AckTracker {
    /// Forgets all transactions for a new session. The numbering continues, so that an old [`PendingAck`]
    /// cannot complete an event of a new transaction.
    pub(crate) fn reset(&mut self) {
        *self = Self { next: self.next, ..Self::default() };
    }

    pub(crate) fn begin(
        &mut self,
        now: Duration,
        commit_lsn: Lsn,
        committed_us: i64,
    ) -> Result<(), ProtocolError> {
        if self.open.is_some() {
            return Err(ProtocolError::Nested(commit_lsn));
        }
        let acks = TransactionAcks { pending: 0, completed: 0, since: now, committed_us };
        self.open = Some(OpenTransaction { serial: self.next, commit_lsn, acks, partly_published: false });
        self.next += 1;
        Ok(())
    }

    /// Replaces the time from which the lag of the open transaction counts.
    pub(crate) fn set_commit_time(&mut self, unix_us: i64) {
        if let Some(open) = &mut self.open {
            open.acks.committed_us = unix_us;
        }
    }

    /// Adds a pending event to the open transaction.
    pub(crate) fn track(&mut self) -> Result<PendingAck, ProtocolError> {
        let open = self.open.as_mut().ok_or(ProtocolError::Outside("a row change"))?;
        open.acks.pending += 1;
        Ok(PendingAck { transaction: open.serial })
    }

    pub(crate) fn commit(&mut self, commit_lsn: Lsn, end_lsn: Lsn) -> Result<(), ProtocolError> {
        let open = self.open.take().ok_or(ProtocolError::Outside("a commit"))?;
        if open.commit_lsn != commit_lsn {
            return Err(ProtocolError::Mismatch { begun: open.commit_lsn, committed: commit_lsn });
        }
        self.read = self.read.max(end_lsn);
        self.incomplete.insert(open.serial, Incomplete { acks: open.acks, end_lsn });
        self.remove_if_complete(open.serial);
        Ok(())
    }

    #[expect(clippy::needless_pass_by_value, reason = "consuming the handle prevents a second completion")]
    pub(crate) fn complete(&mut self, ack: PendingAck) {
        let PendingAck { transaction } = ack;
        self.completed += 1;
        if let Some(open) = self.open.as_mut().filter(|open| open.serial == transaction) {
            open.acks.complete();
            return;
        }
        let incomplete = self.incomplete.get_mut(&transaction);
        incomplete.expect("a pending event's transaction is incomplete").acks.complete();
        self.remove_if_complete(transaction);
    }

    /// Advances the watermark to `wal_end`, up to which the server has sent everything, if nothing is
    /// outstanding.
    pub(crate) fn keepalive(&mut self, wal_end: Lsn) {
        if self.open.is_some() {
            return;
        }
        self.read = self.read.max(wal_end);
        if self.incomplete.is_empty() {
            self.advance(wal_end);
        }
    }

    /// The position up to which all transactions have been read.
    pub(crate) fn read(&self) -> Lsn {
        self.read
    }

    /// The number of [`PendingAck`]s that have not been completed.
    pub(crate) fn pending(&self) -> u64 {
        let committed = self.incomplete.values().map(|incomplete| &incomplete.acks);
        committed.chain(self.open.as_ref().map(|open| &open.acks)).map(|acks| acks.pending).sum()
    }

    pub(crate) fn progress(&self) -> Progress {
        Progress { watermark: self.watermark, events: self.below_watermark }
    }

    /// The commit position of the open transaction.
    pub(crate) fn open(&self) -> Option<Lsn> {
        self.open.as_ref().map(|open| open.commit_lsn)
    }

    /// Whether `ack` belongs to the transaction whose commit has not been read yet.
    pub(crate) fn is_open(&self, ack: &PendingAck) -> bool {
        self.open.as_ref().is_some_and(|open| open.serial == ack.transaction)
    }

    /// Notes that an event of the open transaction was published, and would repeat if the session ended now.
    pub(crate) fn set_open_partly_published(&mut self) {
        if let Some(open) = &mut self.open {
            open.partly_published = true;
        }
    }

    pub(crate) fn is_open_partly_published(&self) -> bool {
        self.open.as_ref().is_some_and(|open| open.partly_published)
    }

    pub(crate) fn has_pending(&self) -> bool {
        !self.incomplete.is_empty() || self.open.as_ref().is_some_and(|open| open.acks.pending > 0)
    }

    /// The arrival time and the commit time of the oldest transaction with a pending event.
    pub(crate) fn oldest(&self) -> Option<(Duration, i64)> {
        let committed = self.incomplete.first_key_value().map(|(_, incomplete)| &incomplete.acks);
        let open = self.open.as_ref().map(|open| &open.acks).filter(|acks| acks.pending > 0);
        committed.or(open).map(|acks| (acks.since, acks.committed_us))
    }

    /// The number of events completed in this session.
    pub(crate) fn completed(&self) -> u64 {
        self.completed
    }

    /// Removes the transaction if it is complete. If an earlier one is still incomplete, the two are merged,
    /// so that memory does not grow while one event waits.
    fn remove_if_complete(&mut self, serial: Serial) {
        if self.incomplete.get(&serial).is_none_or(|incomplete| incomplete.acks.pending > 0) {
            return;
        }
        let Some(finished) = self.incomplete.remove(&serial) else { return };
        if let Some((_, earlier)) = self.incomplete.range_mut(..serial).next_back() {
            earlier.end_lsn = earlier.end_lsn.max(finished.end_lsn);
            earlier.acks.completed += finished.acks.completed;
        } else {
            self.below_watermark += finished.acks.completed;
            self.advance(finished.end_lsn);
        }
    }

    fn advance(&mut self, lsn: Lsn) {
        self.watermark = self.watermark.max(Some(Watermark(lsn)));
    }
}

impl TransactionAcks {
    fn complete(&mut self) {
        self.pending = self.pending.checked_sub(1).expect("an event completes only once");
        self.completed += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// A reference model that keeps every transaction's end and number of pending events.
    #[derive(Default)]
    struct Model {
        transactions: Vec<(Option<Lsn>, usize)>,
        keepalive: Lsn,
    }

    impl Model {
        fn idle(&self) -> bool {
            self.transactions.iter().all(|(end, pending)| end.is_some() && *pending == 0)
        }

        fn watermark(&self) -> Lsn {
            let completed =
                self.transactions.iter().take_while(|(end, pending)| end.is_some() && *pending == 0);
            completed.filter_map(|(end, _)| *end).last().unwrap_or_default().max(self.keepalive)
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        Begin,
        Track,
        Commit,
        Complete(prop::sample::Index),
        Lose(prop::sample::Index),
        Keepalive,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            4 => Just(Step::Begin),
            6 => Just(Step::Track),
            4 => Just(Step::Commit),
            8 => any::<prop::sample::Index>().prop_map(Step::Complete),
            1 => any::<prop::sample::Index>().prop_map(Step::Lose),
            2 => Just(Step::Keepalive),
        ]
    }

    proptest! {
        #[test]
        fn the_tracker_agrees_with_the_reference_model(steps in prop::collection::vec(step(), 0..200)) {
            let (mut tracker, mut model) = (AckTracker::default(), Model::default());
            let (mut handles, mut lsn) = (Vec::new(), 0);
            for step in steps {
                lsn += 10;
                let open = tracker.open();
                match step {
                    Step::Begin if open.is_none() => {
                        tracker.begin(Duration::ZERO, Lsn(lsn), 0).unwrap();
                        model.transactions.push((None, 0));
                    }
                    Step::Track if open.is_some() => {
                        handles.push((model.transactions.len() - 1, tracker.track().unwrap()));
                        model.transactions.last_mut().unwrap().1 += 1;
                    }
                    Step::Commit => if let Some(commit) = open {
                        tracker.commit(commit, Lsn(lsn)).unwrap();
                        model.transactions.last_mut().unwrap().0 = Some(Lsn(lsn));
                    },
                    Step::Complete(pick) if !handles.is_empty() => {
                        let (at, ack) = handles.swap_remove(pick.index(handles.len()));
                        tracker.complete(ack);
                        model.transactions[at].1 -= 1;
                    }
                    Step::Lose(pick) if !handles.is_empty() => {
                        let _lost = handles.swap_remove(pick.index(handles.len()));
                    }
                    Step::Keepalive => {
                        tracker.keepalive(Lsn(lsn));
                        if model.idle() { model.keepalive = Lsn(lsn); }
                    }
                    _ => {}
                }
                prop_assert_eq!(tracker.progress().watermark.map_or(Lsn(0), Watermark::lsn), model.watermark());
                let unfinished = model.transactions.iter().filter(|(_, pending)| *pending > 0).count();
                prop_assert!(tracker.incomplete.len() <= unfinished, "completed transactions were not merged");
                prop_assert_eq!(tracker.has_pending(), unfinished > 0);
                let pending: usize = model.transactions.iter().map(|(_, pending)| pending).sum();
                prop_assert_eq!(tracker.pending(), pending as u64);
                prop_assert!(tracker.read() >= model.watermark() && tracker.open().is_none_or(|open| tracker.read() < open));
            }
        }
    }

    #[test]
    fn age_and_counts_follow_the_oldest_pending_event() {
        let mut tracker = AckTracker::default();
        let first = Some((Duration::from_secs(1), 100));
        tracker.begin(Duration::from_secs(1), Lsn(10), 100).unwrap();
        assert_eq!(tracker.oldest(), None, "an empty transaction has no age");
        let early = tracker.track().unwrap();
        assert_eq!(tracker.oldest(), first);
        tracker.commit(Lsn(10), Lsn(11)).unwrap();
        tracker.begin(Duration::from_secs(2), Lsn(20), 200).unwrap();
        for _ in 0..2 {
            let late = tracker.track().unwrap();
            assert_eq!(tracker.oldest(), first);
            tracker.complete(late);
        }
        tracker.commit(Lsn(20), Lsn(21)).unwrap();
        assert_eq!((tracker.completed(), tracker.progress()), (2, Progress::default()));
        tracker.complete(early);
        assert_eq!(tracker.progress(), Progress { watermark: Some(Watermark(Lsn(21))), events: 3 });
        assert_eq!((tracker.completed(), tracker.oldest()), (3, None));
    }

    #[test]
    fn a_handle_from_an_earlier_session_matches_no_new_transaction() {
        let mut tracker = AckTracker::default();
        tracker.begin(Duration::ZERO, Lsn(10), 0).unwrap();
        let stale = tracker.track().unwrap();
        tracker.reset();
        tracker.begin(Duration::ZERO, Lsn(10), 0).unwrap();
        assert!(!tracker.is_open(&stale));
    }

    #[test]
    fn a_new_session_inherits_no_position_and_no_transaction() {
        let mut tracker = AckTracker::default();
        tracker.keepalive(Lsn(5));
        tracker.begin(Duration::ZERO, Lsn(10), 0).unwrap();
        tracker.track().unwrap();
        tracker.reset();
        assert_eq!((tracker.progress(), tracker.read()), (Progress::default(), Lsn(0)));
        assert_eq!((tracker.open(), tracker.pending()), (None, 0));
    }

    #[test]
    fn reading_advances_past_a_pending_event_and_the_watermark_does_not() {
        let mut tracker = AckTracker::default();
        tracker.begin(Duration::ZERO, Lsn(10), 0).unwrap();
        let ack = tracker.track().unwrap();
        assert!(tracker.is_open(&ack) && !tracker.is_open_partly_published());
        tracker.set_open_partly_published();
        assert!(tracker.is_open_partly_published());
        tracker.commit(Lsn(10), Lsn(11)).unwrap();
        assert!(!tracker.is_open(&ack) && !tracker.is_open_partly_published());
        assert_eq!(tracker.read(), Lsn(11));
        tracker.keepalive(Lsn(20));
        assert_eq!((tracker.read(), tracker.progress().watermark), (Lsn(20), None));
    }

    #[test]
    fn frames_out_of_order_are_protocol_errors() {
        let mut tracker = AckTracker::default();
        assert_eq!(tracker.track(), Err(ProtocolError::Outside("a row change")));
        assert_eq!(tracker.commit(Lsn(1), Lsn(2)), Err(ProtocolError::Outside("a commit")));
        tracker.begin(Duration::ZERO, Lsn(5), 0).unwrap();
        assert_eq!(tracker.begin(Duration::ZERO, Lsn(9), 0), Err(ProtocolError::Nested(Lsn(9))));
        let mismatch = ProtocolError::Mismatch { begun: Lsn(5), committed: Lsn(6) };
        assert_eq!(tracker.commit(Lsn(6), Lsn(7)), Err(mismatch));
    }
}
