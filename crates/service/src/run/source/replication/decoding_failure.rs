//! Tells whether the walsender's internal errors repeat at one position.
//!
//! This follows what the server has sent. The delivered position would not do, because one stuck event holds it back.

use postrider_relay::{Frame, Lsn};

/// Outlives the sessions, each of which reads again from the acknowledged position.
#[derive(Default)]
pub(super) struct DecodingFailure {
    /// The timeline to which the positions belong.
    timeline: Option<i32>,
    /// The latest position that the server has sent.
    received: Lsn,
    /// That position at the first failure, until the server has sent a later one.
    failed_at: Option<Lsn>,
    /// The latest error, unless it was the first at that position.
    repeated: Option<String>,
}

impl DecodingFailure {
    /// Forgets the failure after a promotion, because the new primary may have less WAL than the position of the failure.
    pub(super) fn on_timeline(&mut self, timeline: Option<i32>) {
        if self.timeline.is_some() && self.timeline != timeline {
            *self = Self::default();
        }
        self.timeline = timeline;
    }

    pub(super) fn on_frame(&mut self, frame: &Frame) {
        if let Frame::Keepalive { wal_end: lsn, .. } | Frame::Commit { end_lsn: lsn, .. } = *frame {
            self.received = lsn;
            if self.failed_at.is_some_and(|failed_at| lsn > failed_at) {
                (self.failed_at, self.repeated) = (None, None);
            }
        }
    }

    /// `delivered` counts if the session has failed before it has received any position.
    pub(super) fn on_error(&mut self, delivered: Lsn, description: String) {
        self.repeated = self.failed_at.map(|_| description);
        self.failed_at.get_or_insert(self.received.max(delivered));
    }

    /// Describes the failure if it has occurred repeatedly, and the server has not got past it since.
    pub(super) fn repeated(&self) -> Option<String> {
        self.repeated.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_repeated_until_the_server_gets_past_it() {
        // A number is a position that the server sends, and `x` is an error. The delivered position is 1.
        for (steps, is_repeated) in [
            ("1 5 x", false),
            ("x x", true),
            ("x x 1", true),
            ("1 5 x 1 5 x", true),
            ("1 5 x 1 3 x 1 5", true),
            ("1 5 x 1 5 x 1 6", false),
            // An event at 1 is stuck, so every session starts there.
            ("1 5 x 1 9 x 1", false),
            ("1 5 x 1 5 x 1 6 1", false),
        ] {
            let mut failure = DecodingFailure::default();
            for step in steps.split(' ') {
                match step.parse() {
                    Ok(lsn) => {
                        failure.on_frame(&Frame::Keepalive { wal_end: Lsn(lsn), reply_requested: false });
                    }
                    Err(_) => failure.on_error(Lsn(1), "an internal error".to_owned()),
                }
            }
            assert_eq!(failure.repeated().is_some(), is_repeated, "{steps}");
        }
    }

    #[test]
    fn a_failure_is_forgotten_when_the_timeline_changes() {
        let keepalive = |lsn| Frame::Keepalive { wal_end: Lsn(lsn), reply_requested: false };
        let mut failure = DecodingFailure::default();
        for _ in 0..2 {
            failure.on_timeline(Some(1));
            failure.on_frame(&keepalive(9));
            failure.on_error(Lsn(1), "an internal error".to_owned());
        }
        failure.on_timeline(Some(1));
        assert!(failure.repeated().is_some());
        failure.on_timeline(Some(2));
        assert_eq!(failure.repeated(), None);

        // A failure on the new timeline does not inherit the old position.
        for _ in 0..2 {
            failure.on_error(Lsn(1), "an internal error".to_owned());
        }
        failure.on_frame(&keepalive(2));
        assert_eq!(failure.repeated(), None);
    }
}
