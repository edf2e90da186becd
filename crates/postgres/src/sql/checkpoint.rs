//! Periodically records a transaction id below which every event is delivered. `recover` starts from it after
//! the slot is lost.
//!
//! A checkpoint is stored only when the slot has passed a WAL position that was read after the checkpoint's
//! snapshot. Every transaction below the snapshot's `xmin` had ended by then, including its subtransactions.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use postrider_relay::Lsn;
use serde::Deserialize;

use crate::sql::position::lsn_or_zero;

/// The minimum time between two stored checkpoints.
const INTERVAL: Duration = Duration::from_secs(30);

/// Identifies the transactions that had ended at one moment.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq)]
pub struct Checkpoint {
    /// Every transaction below this id had ended.
    pub xid: String,
    /// The time of the snapshot.
    pub at: String,
    /// A WAL position after the commits of all those transactions.
    #[serde(deserialize_with = "lsn_or_zero")]
    pub wal_lsn: Lsn,
}

/// Chooses the checkpoints of one connection.
#[derive(Debug, Default)]
pub(crate) struct Checkpoints(Mutex<Candidates>);

#[derive(Debug, Default)]
struct Candidates {
    /// The oldest and the latest candidate that the slot has yet to pass. An idle slot never passes the end of the WAL.
    ahead: Vec<Checkpoint>,
    /// The latest candidate that the slot has passed.
    passed: Option<Checkpoint>,
    written_at: Option<Instant>,
}

impl Checkpoints {
    /// Returns the latest candidate that the slot (at `confirmed`) has passed, if it is newer than `stored_xid`, and
    /// [`INTERVAL`] has elapsed or this is the `last` check. `current` becomes a candidate.
    pub(crate) fn due(
        &self,
        confirmed: Lsn,
        stored_xid: Option<&str>,
        current: Option<&Checkpoint>,
        last: bool,
    ) -> Option<Checkpoint> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Candidates { ahead, passed, written_at } = &mut *state;
        *passed = ahead.extract_if(.., |checkpoint| checkpoint.wal_lsn <= confirmed).last().or(passed.take());
        ahead.truncate(1);
        ahead.extend(current.cloned());
        let checkpoint = passed.as_ref()?;
        let is_due = last || written_at.is_none_or(|at| at.elapsed() >= INTERVAL);
        let number = |xid: &str| xid.parse::<u64>().unwrap_or(0);
        // Storing a checkpoint uses one transaction id and storing the position after it another. They must not trigger
        // the next write.
        let own_xids = if last { 1 } else { 2 };
        let is_newer = stored_xid.is_none_or(|stored| number(&checkpoint.xid) > number(stored) + own_xids);
        if !(is_due && is_newer) {
            return None;
        }
        *written_at = Some(Instant::now());
        passed.take()
    }

    /// Makes the next call of [`Self::due`] return a checkpoint again, because this one could not be stored.
    pub(crate) fn retry(&self, checkpoint: Checkpoint) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.passed.get_or_insert(checkpoint);
        state.written_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checkpoint(xid: u64, wal: u64) -> Checkpoint {
        Checkpoint { xid: xid.to_string(), at: "now".to_owned(), wal_lsn: Lsn(wal) }
    }

    #[test]
    fn a_checkpoint_is_stored_after_the_slot_passes_it() {
        let checkpoints = Checkpoints::default();
        let check = |confirmed, wal, xid, last| {
            checkpoints.due(Lsn(confirmed), Some("700"), Some(&checkpoint(xid, wal)), last).map(|due| due.xid)
        };
        assert_eq!(check(0x100, 0x200, 800, false), None);
        assert_eq!(check(0x1FF, 0x300, 801, false), None, "the slot has not passed it");
        assert_eq!(check(0x200, 0x300, 802, false).as_deref(), Some("800"));
        assert_eq!(check(0x300, 0x400, 803, false), None, "the interval has not elapsed");
        assert_eq!(check(0x400, 0x500, 804, true).as_deref(), Some("803"));
    }

    #[test]
    fn an_idle_slot_keeps_the_last_checkpoint_that_it_has_passed() {
        let checkpoints = Checkpoints::default();
        let check = |confirmed, wal, xid, last| {
            checkpoints.due(Lsn(confirmed), Some("700"), Some(&checkpoint(xid, wal)), last).map(|due| due.xid)
        };
        check(0x100, 0x200, 800, false);
        check(0x100, 0x300, 801, false);
        assert_eq!(check(0x300, 0x400, 802, false).as_deref(), Some("801"));
        assert_eq!(check(0x400, 0x500, 803, false), None);
        assert_eq!(check(0x400, 0x500, 803, true).as_deref(), Some("802"));
    }

    #[test]
    fn a_checkpoint_that_was_not_stored_is_due_at_the_next_check() {
        let checkpoints = Checkpoints::default();
        let check = || checkpoints.due(Lsn(0x200), Some("700"), Some(&checkpoint(800, 0x200)), false);
        check();
        checkpoints.retry(check().unwrap());
        assert_eq!(check(), Some(checkpoint(800, 0x200)));
        assert_eq!(check(), None);
    }

    #[test]
    fn storing_a_checkpoint_does_not_trigger_another() {
        let checkpoints = Checkpoints::default();
        for _ in 0..2 {
            assert_eq!(checkpoints.due(Lsn(0x100), Some("700"), Some(&checkpoint(701, 0x10)), true), None);
        }
    }
}
