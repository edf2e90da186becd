//! Pauses the stream where a gap may have ended, until a check has had the chance to find it.
//!
//! A periodic check would notice the gap only after later events had been published. But every change that lets a table's rows
//! reach the stream again also makes the server describe the table anew, with a Relation message ahead of its next row.

use postrider_relay::{Frame, Lsn};

/// Decides whether the next frame may be read.
#[derive(Default)]
pub(super) struct CheckGate {
    /// The commit position of the transaction being received.
    commit: Lsn,
    /// The server is known to have written this position.
    written: Lsn,
    /// The value of `written` when the running check began.
    checking: Lsn,
    /// A finished check began after this position was written. A backlog therefore needs only one.
    checked: Lsn,
    is_closed: bool,
}

impl CheckGate {
    /// Returns true if the gate has closed and no running check will open it.
    pub(super) fn on_frame(&mut self, frame: &Frame) -> bool {
        match frame {
            Frame::Begin { commit_lsn, .. } => {
                (self.commit, self.written) = (*commit_lsn, self.written.max(*commit_lsn));
            }
            Frame::Change(change) if change.starts_with(b"R") && self.commit > self.checked => {
                self.is_closed = true;
                return self.commit > self.checking;
            }
            _ => {}
        }
        false
    }

    pub(super) fn on_check_started(&mut self) {
        self.checking = self.written;
    }

    /// `wal_end` is `None` if the check has failed. The gate then opens too, because a failure is no evidence of a gap.
    pub(super) fn on_check_finished(&mut self, wal_end: Option<Lsn>) {
        self.checked = self.checking;
        self.written = self.written.max(wal_end.unwrap_or_default());
        self.is_closed &= self.commit > self.checked;
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Receives the start of a transaction with a Relation message.
    fn describe(gate: &mut CheckGate, commit: u64) -> bool {
        gate.on_frame(&Frame::Begin { commit_lsn: Lsn(commit), committed_us: 0 });
        gate.on_frame(&Frame::Change("R".into()))
    }

    #[test]
    fn only_a_check_that_began_after_the_commit_opens_the_gate() {
        let mut gate = CheckGate::default();
        gate.on_check_started();
        assert!(describe(&mut gate, 10));
        gate.on_check_finished(Some(Lsn(100)));
        assert!(gate.is_closed());
        gate.on_check_started();
        gate.on_check_finished(None);
        assert!(!gate.is_closed());
        assert!(!describe(&mut gate, 100) && !gate.is_closed(), "the backlog is covered");
        assert!(describe(&mut gate, 101) && gate.is_closed());
    }
}
