//! Event sources: where the main loop gets its frames.
//!
//! [`replication`] streams the slot, or sends rows that were copied from the outbox table for a
//! recovery. [`polling`] needs no slot, and [`recorded`] chooses between the WAL and polling. The main loop
//! sees only [`EventSource`].

pub mod polling;
mod reconnect;
pub(crate) mod recorded;
pub mod replication;

use std::time::{Duration, Instant};

use postrider_postgres::preflight::identity::{Broker, Identity};
use postrider_postgres::preflight::tables;
use postrider_postgres::setup::own_poller;
use postrider_postgres::source::watch::Watch;
use postrider_postgres::{
    Admin, Error, FatalProblem, Inspection, LeaseHolder, RelayTarget, Server, TimelineHistory, findings,
    marking, preflight,
};
use postrider_relay::{CheckId, CheckOutcome, FollowedTable, Frame, Lsn, TableRoute, Watermark};
use tracing::warn;

use crate::health::NotReady;

/// A supply of committed transactions that resumes from the last acknowledged position.
///
/// A source delivers its frames in *sessions*. Only one relay can have a session at a time. When a session ends,
/// the main loop discards all outstanding events, and the next session delivers them again. The source reconnects
/// by itself while [`Self::next`] is being polled.
///
/// Positions must increase within a session, but they need not be WAL positions.
#[expect(async_fn_in_trait, reason = "the main loop runs on one thread, so the futures need not be `Send`")]
pub trait EventSource {
    /// Whether this process takes part in handovers. A command does not, because it ends when its events are sent.
    const HANDS_OVER: bool = false;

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

    /// Releases the slot or the lease if this relay has it, and does not try to take it during `pause`.
    fn stand_by(&mut self, pause: Duration) -> NoSession;

    /// What the source waits for while it has no session.
    fn watch(&self) -> &Watch;

    /// A connection of the session on which no transaction stays open, so that others can use it too.
    fn connection(&self) -> Option<&Admin>;

    /// Called when a quarantine job has found that the session's [`Fence`] no longer holds.
    fn on_fenced(&mut self, error: Error);

    /// Called repeatedly after [`SourceEvent::CutOff`], once all earlier events are delivered or quarantined.
    /// Returns true if the source has ended the session in order to start another.
    fn on_caught_up(&mut self) -> bool {
        false
    }

    /// Whether the source has sent a backfill and wants to start a new session for the stream.
    fn has_sent_backfill(&self) -> bool {
        false
    }

    /// Lets the source end the session after [`Self::has_sent_backfill`].
    fn finish_backfill(&mut self) {}

    /// Why an event committed now would not arrive although the session is open.
    fn not_ready(&self) -> Option<(NotReady, String)> {
        None
    }

    /// How long the server has had data that the session has not read. Polling reports its pending events instead.
    fn lag(&self) -> Option<Duration> {
        None
    }

    /// Since when the session's checks have found a synchronous standby missing, and a description of that.
    fn missing_standby(&self) -> Option<&(Instant, String)> {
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
pub enum SourceEvent {
    /// A session has started.
    Connected(Box<Session>),
    /// The next frame, for the state machine.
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
pub struct Session {
    pub(crate) fence: Fence,
    /// Reaches the session's server and no other.
    pub(crate) server: Server,
    pub(crate) id_scope: IdScope,
    /// What the database belongs to.
    pub(crate) identity: Identity,
    /// What is known about the configured broker.
    pub(crate) broker: Broker,
    /// Tells a command whether the session's positions are those of its own database.
    pub(crate) source_identity: String,
    /// The outbox tables by OID, so that their rows are recognized under any name.
    pub(crate) tables: Vec<FollowedTable>,
    /// The recorded routes of the tables that the configuration does not list.
    pub(crate) routes: Vec<TableRoute>,
}

/// What makes the generated message id of a row without an id unique, besides its position.
#[derive(Debug)]
pub(crate) enum IdScope {
    /// The cluster and the timeline of the commit, so that a duplicate sent after a promotion keeps its id.
    Cluster { system_identifier: String, history: TimelineHistory },
    /// The commit time, for positions that repeat in other databases and after a failover.
    CommitTime,
}

/// The condition that each quarantine job checks, so that a relay that has been replaced cannot write.
#[derive(Clone, Copy, Debug)]
pub enum Fence {
    /// The walsender with this process id holds the slot.
    Walsender(i32),
    /// The slot is inactive because the server cannot send its next transaction.
    InactiveSlot,
    /// This session has the polling lease.
    Lease(LeaseHolder),
}

/// Why a source has no session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoSession {
    /// Another relay is active.
    Standby {
        /// The server process of the active relay, if it is known.
        pid: Option<i32>,
    },
    /// Another relay has the polling lease.
    Leased,
    /// The database records another source than the one in use.
    Switching(String),
    /// PostgreSQL is unreachable or refuses the connection for now.
    Outage(String),
    /// The source has ended the session in order to start or finish a recovery.
    Recovering(String),
}

/// A missing column is fatal only at startup. Later, the events that need it are quarantined.
/// `sends_backfill` says that this process is a command, which guards the route of its rows itself.
async fn check_at_startup(
    admin: &Admin,
    target: &RelayTarget,
    inspection: &Inspection,
    sends_backfill: bool,
) -> Result<(), Error> {
    inspection.check_columns(target)?;
    if let Some(fault) = preflight::known_server_fault(inspection) {
        warn!("{fault}");
    }
    findings::check_filter_values(admin, target).await?;
    Box::pin(own_poller::check_first_start(admin, target, inspection)).await?;
    if !sends_backfill {
        marking::check_no_unrouted_backfill(admin, target).await?;
    }
    // An unrecorded filter would let its rows be marked later, so the attempt is repeated unless the failure is permanent.
    match marking::record_start_without_marks(admin, target).await {
        Err(error @ Error::Stop(_)) => warn!("failed to {error}"),
        result => result?,
    }
    for finding in findings::check_message_ids(admin, target).await? {
        warn!(fix = finding.cure.first(), "{}: {}", finding.what, finding.why);
    }
    Ok(())
}

/// The problems of the source and its tables that do not stop the relay.
fn warnings(inspection: &Inspection, target: &RelayTarget) -> Vec<String> {
    let of_tables = tables::warnings(inspection, target).into_iter().map(|problem| problem.to_string());
    inspection.coverage_warnings(target).into_iter().chain(of_tables).collect()
}

/// Logs each warning once, when it appears.
fn log_new_warnings(logged: &mut Vec<String>, current: Vec<String>) {
    for warning in current.iter().filter(|warning| !logged.contains(warning)) {
        warn!("{warning}");
    }
    *logged = current;
}
