//! Event sources: where the main loop gets its frames.
//!
//! [`replication`] streams the slot, and [`backfill`] reads rows that were copied from the outbox table.
//! [`recovering`] alternates between the two. The main loop sees only [`EventSource`].

pub(crate) mod backfill;
pub(crate) mod recovering;
pub(crate) mod replication;

use std::time::Duration;

use postrider_postgres::{Error, FatalProblem, Inspection, Server, TimelineHistory};
use postrider_relay::{CheckId, CheckOutcome, FollowedTable, Frame, Lsn, Watermark};

use crate::http::health::NotReady;

/// A supply of committed transactions that resumes from the last acknowledged position.
///
/// A source delivers its frames in *sessions*. Only one relay can have a session at a time. When a session ends,
/// the main loop discards all outstanding events, and the next session delivers them again. The source reconnects
/// by itself while [`Self::next`] is being polled.
///
/// Positions must increase within a session, but they need not be WAL positions.
pub(crate) trait EventSource {
    /// Waits for the next event. Frames are read only if `accepting` is true. Must be cancel safe.
    async fn next(&mut self, accepting: bool) -> SourceEvent;

    /// Returns a frame that is available without waiting.
    fn try_next(&mut self) -> Option<Frame>;

    /// Starts verifying that the source misses no events. The result arrives as [`SourceEvent::Checked`], unless
    /// the session ends first.
    fn check(&mut self, id: CheckId);

    /// Records that every event below `watermark` is delivered or quarantined.
    fn acknowledge(&mut self, watermark: Watermark);

    /// Called when a quarantine job has committed, because later acknowledgements may depend on what it wrote.
    fn on_quarantine_job(&mut self) {}

    /// Ends the session immediately and schedules a new connection.
    fn disconnect(&mut self, why: &str) -> NoSession;

    /// Called when a quarantine job has found that the session's [`Fence`] no longer holds.
    fn on_fenced(&mut self, error: Error);

    /// Called repeatedly after [`SourceEvent::CutOff`], once all earlier events are delivered or quarantined.
    /// Returns true if the source has ended the session in order to start another.
    fn on_caught_up(&mut self) -> bool {
        false
    }

    /// Why an event committed now would not arrive although the session is open.
    fn not_ready(&self) -> Option<(NotReady, String)> {
        None
    }

    /// Whether a finite source has had all its events acknowledged.
    fn is_finished(&self) -> bool {
        false
    }

    /// Acknowledges `last` and disconnects. Returns the stored position if it could be read within `limit`.
    async fn close(self, last: Option<Watermark>, limit: Duration) -> Option<Lsn>;
}

/// What [`EventSource::next`] returns.
#[derive(Debug)]
pub(crate) enum SourceEvent {
    /// A session has started.
    Connected(Box<Session>),
    Frame(Frame),
    /// A check has finished. The server's state is included if the server responded.
    Checked(CheckId, CheckOutcome, Option<Box<Inspection>>),
    /// The session continues under another fence.
    FenceChanged(Fence),
    /// This session will deliver no more frames, even if a transaction is incomplete. Events already read must
    /// still be delivered.
    CutOff,
    /// The session has ended, or an attempt to start one has failed.
    Disconnected(NoSession),
    /// The relay cannot continue without an operator.
    Fatal(Box<FatalProblem>),
}

/// Describes a session that has just started.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) fence: Fence,
    /// Reaches the session's server and no other.
    pub(crate) server: Server,
    /// The cluster and its timelines, from which message ids are derived for rows that have none.
    pub(crate) system_identifier: String,
    pub(crate) history: TimelineHistory,
    /// The outbox tables by OID, so that their rows are recognized under any name.
    pub(crate) tables: Vec<FollowedTable>,
}

/// The condition that each quarantine job checks, so that a relay that has been replaced cannot write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fence {
    /// The walsender with this process id holds the slot.
    Walsender(i32),
    /// The slot is inactive because the server cannot send its next transaction.
    InactiveSlot,
}

impl Fence {
    pub(crate) fn walsender_pid(self) -> Option<i32> {
        match self {
            Self::Walsender(pid) => Some(pid),
            Self::InactiveSlot => None,
        }
    }
}

/// Why a source has no session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NoSession {
    /// Another relay is active, through the server process `pid`.
    Standby { pid: Option<i32> },
    /// PostgreSQL is unreachable or refuses the connection for now.
    Outage(String),
    /// The source has ended the session in order to start or finish a recovery.
    Recovering(String),
}
