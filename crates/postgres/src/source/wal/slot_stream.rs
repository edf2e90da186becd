//! A replication session that yields [`Frame`]s and acknowledges [`Watermark`]s.
//!
//! This file joins the stages that the [parent module](super) lists. Its submodules start, check and end the session.

mod checks;
mod close;
mod pg_upgrade;
mod replace_walsender;
mod start;

use std::collections::VecDeque;
use std::time::Duration;

use postrider_relay::{FollowedTable, Frame, Lsn, Watermark};
use tokio::sync::watch;

use crate::connect::admin::Admin;
use crate::error::Error;
use crate::preflight::coverage::Coverage;
use crate::source::wal::decode::{OpenTransaction, Received};
use crate::source::wal::diagnose::classify_error;
use crate::source::wal::read_position::ReadPosition;
use crate::source::wal::reader::End;
use crate::source::wal::receiver::Receiver;
use crate::source::wal::streamed::definitions::Obstacle;
use crate::source::wal::visibility::VisibilityGate;
use crate::source::wal::watchdog::StreamWatchdog;
use crate::sql::target::RelayTarget;
pub use replace_walsender::Replaced;
use replace_walsender::ReplacementTask;

/// The pause between two looks at the slot while the walsender is expected to change it.
const SLOT_POLL: Duration = Duration::from_millis(20);
const TABLES_CHANGED: &str = "the recorded outbox tables have changed";

/// An active stream that holds the slot. Dropping it without [`Self::close`] aborts the session.
///
/// With synchronous replication, the stream pauses before the first change of a transaction until other sessions can see
/// that transaction. It keeps sending status updates meanwhile.
///
/// # Calling protocol
///
/// 1. Pass the frames from [`next`](Self::next) and [`try_next`](Self::try_next) to the state machine.
/// 2. After each check, call `on_checked`. If the check has succeeded, pass its connection to `use_connection`, and end the
///    session if [`tables_changed`](Self::tables_changed) or [`dead_link`](Self::dead_link) returns an error.
/// 3. Store each watermark from the state machine with `store_position`, and only then pass it to [`report`](Self::report).
///    A slot that is beyond the stored position counts as moved by another client.
/// 4. Store the last watermark too, and pass it to [`close`](Self::close).
///
/// An error from `next` ends the session, unless `needs_fallback` returns true. That happens only if the stream was started with
/// streaming of large transactions. The session then continues with protocol 1:
///
/// 1. Call `replace_walsender`. If `position_between_transactions` is `None`, start a new session instead.
/// 2. Wait for `replaced`. Meanwhile, do not read frames, run checks or store positions. After an error, end the session unless
///    `can_continue` returns true.
/// 3. Use the new [`walsender_pid`](Self::walsender_pid) for checks, stored positions and quarantine tasks.
///
/// The same steps return to streaming, once the `doubtful_transactions` have ended and have been read.
pub struct SlotStream {
    pub(crate) receiver: Receiver,
    visibility: VisibilityGate,
    position: ReadPosition,
    watchdog: StreamWatchdog,
    session: Session,
    /// Why the receiver has no more frames. [`Self::next`] classifies it.
    ended: Option<End>,
    /// Frames that were read and then put back. They precede all others.
    unread: VecDeque<Frame>,
    /// Present while the walsender is being replaced.
    replacement: Option<ReplacementTask>,
}

/// What the stream needs for its SQL statements, and to start another walsender.
struct Session {
    /// The latest SQL connection that is known to work. The reader shares it.
    connection: watch::Sender<Admin>,
    target: RelayTarget,
    report_every: Duration,
    /// The coverage at the start of the session.
    coverage: Option<Coverage>,
    initial_obstacle: Option<Obstacle>,
}

impl Session {
    fn admin(&self) -> Admin {
        self.connection.borrow().clone()
    }
}

impl SlotStream {
    /// Waits for the next frame, without a timeout, because an idle server sends nothing. Cancel safe.
    pub async fn next(&mut self) -> Result<Frame, Error> {
        if let Some(frame) = self.unread.pop_front() {
            return Ok(frame);
        }
        while self.ended.is_none() {
            if let Some(received) = self.visibility.release_held(self.position.open()).await {
                return Ok(self.position.track(received));
            }
            let mut listening = self.watchdog.listen();
            match self.receiver.next().await {
                Ok(received) => {
                    listening.on_message();
                    drop(listening);
                    if let Some(frame) = self.pass_or_hold(received) {
                        return Ok(frame);
                    }
                }
                Err(error) => self.ended = Some(error),
            }
        }
        Err(match self.ended.as_ref().expect("the session has ended") {
            End::Failed(error) => {
                classify_error(&self.session.admin(), &self.session.target, error, self.position.open()).await
            }
            End::Doubt(doubt) => Error::Outage(doubt.cause.clone().into()),
        })
    }

    /// Returns a buffered frame without waiting. If the session has ended, this returns `None` and
    /// [`Self::next`] returns the error. It does not update the watchdog, which saves reading the clock for
    /// every frame.
    pub fn try_next(&mut self) -> Option<Frame> {
        if self.visibility.is_holding() || self.ended.is_some() || !self.unread.is_empty() {
            return None;
        }
        match self.receiver.try_next()? {
            Ok(received) => self.pass_or_hold(received),
            Err(error) => {
                self.ended = Some(error);
                None
            }
        }
    }

    fn pass_or_hold(&mut self, received: Received) -> Option<Frame> {
        let received = self.visibility.pass_or_hold(received, self.position.open())?;
        Some(self.position.track(received))
    }

    /// Acknowledges everything below the watermark within a few milliseconds. The position never moves back.
    pub fn report(&self, watermark: Watermark) {
        self.receiver.status().acknowledge(watermark.lsn());
    }

    /// The tables that this session must follow by OID.
    pub fn followed_tables(&self) -> Vec<FollowedTable> {
        self.session.coverage.as_ref().map_or_default(Coverage::followed_tables)
    }

    /// The pid of this session's walsender, which is the slot's `active_pid`.
    pub fn walsender_pid(&self) -> i32 {
        self.receiver.walsender_pid
    }

    /// The slot position that would skip the transaction being received.
    pub fn position_after_transaction(&self) -> Option<Lsn> {
        self.position.open().map(OpenTransaction::position_after_transaction)
    }

    /// Whether an insert or a logical message has arrived that a restart at `position` would read again.
    pub fn has_events_after(&self, position: Lsn) -> bool {
        self.position.has_events_after(position)
    }
}
