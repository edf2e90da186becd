//! Replaces the walsender of a session, which is the only way to change the protocol.
//!
//! The state machine keeps its outstanding events, and the new walsender starts after the last transaction that was read. No
//! event is repeated, and an event that cannot be delivered does not delay the replacement.
//!
//! Commands and other relays identify a session by its walsender, so they must not act on the moment without one:
//!
//! - The relay's row is locked throughout. No command can make a decision, and no other relay can run its first task.
//! - A command that is already waiting for the relay sees an advisory lock of the new walsender, and keeps waiting.
//!
//! If another relay takes the slot all the same, the replacement fails, and the session ends as it does when a connection is lost.
//!
//! A server without a free connection would not admit a new session either. A fallback then locks the row on the session's SQL
//! connection. If a second walsender is refused too, it ends the old one before it logs in again. The return to streaming does
//! neither, because it can wait for a free connection.

use std::time::Duration;

use futures_util::FutureExt as _;
use postrider_relay::{Frame, Lsn};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::Type;

use super::SlotStream;
use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::replication::ReplicationConnection;
use crate::connect::server_timeouts::LIMIT_IDLE_SESSION;
use crate::connect::sqlstate::Operation;
use crate::connect::wire::WireError;
use crate::error::Error;
use crate::source::wal::reader::End;
use crate::source::wal::receiver::Receiver;
use crate::source::wal::streamed::StreamedTransactions;
use crate::source::wal::streamed::definitions::{Obstacle, Scope};
use crate::source::wal::walsender::{Protocol, Walsender};
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

const WHAT: &str = "change the replication protocol";
/// The first key of the advisory lock, which `operator/requests/senders.sql` repeats. The second is a hash of the slot name.
const KEY: i32 = 1_886_548_839;
/// A replacement takes milliseconds, unless it has to wait for a quarantine task or a command.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(15);
/// A walsender that is working through a large transaction reads its socket rarely, so it is terminated after this time.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);
/// This is much shorter than the time that a standby relay needs to take a free slot.
const SLOT_POLL: Duration = Duration::from_millis(2);
/// The pause between logins while the old walsender, which has left the slot, still counts against a limit.
const LOGIN_PAUSE: Duration = Duration::from_millis(50);

/// The task that returns the receiver of the new walsender, unless an obstacle keeps it from starting one.
pub(super) type ReplacementTask = JoinSet<Result<Result<Receiver, Obstacle>, Error>>;

/// The result of [`SlotStream::replace_walsender`].
#[derive(Debug)]
pub enum Replaced {
    /// The walsender with this pid continues the session.
    By(i32),
    /// Streaming is not safe, so the old walsender continues.
    Declined(Obstacle),
}

impl SlotStream {
    /// Whether the error from [`Self::next`] only means that the stream must continue with [`Protocol::AtCommit`].
    pub fn needs_fallback(&self) -> bool {
        matches!(self.ended, Some(End::Doubt(_)))
    }

    /// The transactions that must end before streaming can resume after a fallback.
    pub fn doubtful_transactions(&self) -> Vec<u32> {
        match &self.ended {
            Some(End::Doubt(doubt)) => doubt.transactions.clone(),
            _ => Vec::new(),
        }
    }

    /// Why the session has begun with protocol 1, although streaming was requested.
    pub fn initial_obstacle(&self) -> Option<Obstacle> {
        self.session.initial_obstacle.clone()
    }

    /// The position below which every transaction has been read, unless a transaction is being received.
    pub fn position_between_transactions(&self) -> Option<Lsn> {
        self.position.between_transactions()
    }

    /// Makes [`Self::next`] return the frames from [`Self::drain_until_error`] again.
    pub fn put_back(&mut self, frames: Vec<Frame>) {
        self.unread = frames.into();
    }

    /// Starts to replace the walsender with one that uses `protocol`. The stream must be between two transactions, and must not
    /// be read until [`Self::replaced`] has returned. Until then, nothing may write on the session's SQL connection, because
    /// the replacement can have a transaction open on it.
    pub fn replace_walsender(&mut self, protocol: Protocol) {
        let start = self.position_between_transactions().expect("no transaction is being received");
        let (admin, connection) = (self.session.admin(), self.session.connection.clone());
        let target = self.session.target.clone();
        let scope = Scope::new(&admin, &target, self.session.coverage.as_ref(), start);
        let replacement =
            Replacement { session_admin: admin, target, old_pid: self.walsender_pid(), protocol, start };
        let (finish_old, report_every) = (self.receiver.finish(), self.session.report_every);
        let row_bytes_max = self.session.target.row_bytes_max;
        self.replacement.insert(JoinSet::new()).spawn(async move {
            let streamed = match StreamedTransactions::prepare(protocol, &connection, scope).await {
                Ok(streamed) => streamed,
                Err(obstacle) => return Ok(Err(obstacle)),
            };
            let walsender = replacement.run(finish_old).await?;
            Ok(Ok(Receiver::spawn(walsender, report_every, streamed, row_bytes_max)))
        });
    }

    /// Whether [`Self::replaced`] has yet to return.
    pub fn is_replacing(&self) -> bool {
        self.replacement.is_some()
    }

    /// Whether the old walsender can still be read after [`Self::replaced`] has failed.
    pub fn can_continue(&self) -> bool {
        self.ended.is_none() && !self.receiver.status().is_finishing()
    }

    /// Waits for the new walsender. Cancel safe.
    pub async fn replaced(&mut self) -> Result<Replaced, Error> {
        let result = self.replacement.as_mut().expect("a replacement has started").join_next().await;
        self.replacement = None;
        let receiver = match result.and_then(Result::ok).expect("the task neither panics nor is cancelled")? {
            Ok(receiver) => receiver,
            Err(obstacle) => return Ok(Replaced::Declined(obstacle)),
        };
        receiver.status().continue_reports_of(self.receiver.status());
        (self.receiver, self.ended) = (receiver, None);
        Ok(Replaced::By(self.walsender_pid()))
    }
}

/// The inputs of a replacement.
struct Replacement {
    /// The session's SQL connection, which outlives the replacement.
    session_admin: Admin,
    target: RelayTarget,
    old_pid: i32,
    protocol: Protocol,
    /// Every transaction that committed below this position has been read.
    start: Lsn,
}

impl Replacement {
    /// Returns the new walsender. `finish_old` asks the old one to exit, and waits for that.
    async fn run(self, finish_old: impl Future<Output = ()>) -> Result<Walsender, Error> {
        let replaced = timeout(REPLACEMENT_TIMEOUT, Box::pin(self.take_slot(finish_old))).await;
        match replaced.unwrap_or_else(|_| Err(Error::outage(WHAT, "no answer in time"))) {
            // The next session finds out whether the problem is fatal.
            Err(Error::Stop(problem)) => Err(Error::Outage(problem.what.into())),
            result => result,
        }
    }

    async fn take_slot(&self, finish_old: impl Future<Output = ()>) -> Result<Walsender, Error> {
        // The walsender logs in first, because only the SQL connection has a substitute.
        let spare = self.log_in_walsender().await;
        let (admin, is_server_full) = match Admin::connect(&self.session_admin.pinned_server()).await {
            Err(error) if self.protocol == Protocol::AtCommit && error.is_too_many_connections() => {
                // An interrupted statement may still be running, and its warning would fail the next one.
                let idle = self.session_admin.0.client.raw.batch_execute("").await;
                idle.map_err(|error| Error::outage(WHAT, error))?;
                (self.session_admin.clone(), true)
            }
            login => (login?, false),
        };
        let spare = match spare {
            Err(error) if is_server_full && error.is_too_many_connections() => None,
            login => Some(login?),
        };

        let _rollback = RollbackOnDrop(&admin);
        self.lock_relay(&admin).await?;
        let connection = match spare {
            Some(connection) => self.end_old(connection, finish_old).await?,
            None => self.end_old_and_log_in(&admin, finish_old).await?,
        };
        let walsender =
            Walsender::start(connection, &self.target, self.start, self.protocol).await.map_err(failed)?;
        // The address may have led the new walsender to another server than the session's.
        self.lock_row_of(&admin, walsender.pid).await?;
        let statement = include_str!("replace_walsender/continue_session.sql");
        let (slot, old_pid) = (self.target.slot(), self.old_pid.to_string());
        admin.execute_with(WHAT, Operation::Relay, statement, &[slot, &old_pid]).await?;
        admin.end(WHAT, "commit").await?;
        Ok(walsender)
    }

    /// Opens the new walsender's connection, and takes the advisory lock on it.
    async fn log_in_walsender(&self) -> Result<ReplicationConnection, Error> {
        let mut connection = ReplicationConnection::open(&self.session_admin).await.map_err(failed)?;
        let announce = format!("select pg_advisory_lock_shared({}), {LIMIT_IDLE_SESSION}", self.lock_keys());
        connection.query(&announce).await.map_err(failed)?;
        Ok(connection)
    }

    /// Ends the old walsender, and returns `successor` once the slot is free.
    async fn end_old(
        &self,
        mut successor: ReplicationConnection,
        finish_old: impl Future<Output = ()>,
    ) -> Result<ReplicationConnection, Error> {
        timeout(FINISH_TIMEOUT, finish_old).await.ok();
        while !successor.query(&self.terminate_statement()).await.map_err(failed)?.is_empty() {
            sleep(SLOT_POLL).await;
        }
        Ok(successor)
    }

    /// Ends the old walsender to make room for the new one. The transaction on `admin` has the advisory lock meanwhile.
    async fn end_old_and_log_in(
        &self,
        admin: &Admin,
        finish_old: impl Future<Output = ()>,
    ) -> Result<ReplicationConnection, Error> {
        let announce = format!("select pg_advisory_xact_lock_shared({})", self.lock_keys());
        admin.batch(WHAT, Operation::Relay, &announce).await?;
        timeout(FINISH_TIMEOUT, finish_old).await.ok();
        while admin.exists(WHAT, Operation::Relay, &self.terminate_statement(), &[]).await? {
            sleep(SLOT_POLL).await;
        }
        loop {
            match self.log_in_walsender().await {
                Err(error) if error.is_too_many_connections() => sleep(LOGIN_PAUSE).await,
                login => return login,
            }
            // The server may end a transaction that stays idle, which would release both locks.
            admin.batch(WHAT, Operation::Relay, "select").await?;
        }
    }

    fn lock_keys(&self) -> String {
        format!("{KEY}, hashtext({})", literal(self.target.slot()))
    }

    /// A statement that terminates the old walsender, and returns a row as long as that has the slot.
    fn terminate_statement(&self) -> String {
        format!(
            "select pg_terminate_backend(active_pid) from pg_replication_slots
             where slot_name = {} and active_pid = {}",
            literal(self.target.slot()),
            self.old_pid
        )
    }

    /// Begins the transaction that locks the relay's row. Fails if another relay has had the slot since the old walsender.
    async fn lock_relay(&self, admin: &Admin) -> Result<(), Error> {
        admin.begin(WHAT).await?;
        let settings = format!(
            "set local synchronous_commit = local; set local lock_timeout = {}",
            REPLACEMENT_TIMEOUT.as_millis()
        );
        admin.batch(WHAT, Operation::Relay, &settings).await?;
        self.lock_row_of(admin, self.old_pid).await
    }

    /// Locks the relay's row. Fails unless this walsender has the slot, or was the last one that a relay has used.
    async fn lock_row_of(&self, admin: &Admin, walsender_pid: i32) -> Result<(), Error> {
        let (slot, pid) = (self.target.slot(), walsender_pid.to_string());
        let parameters: [Parameter<'_>; 2] = [(&slot, Type::TEXT), (&pid, Type::TEXT)];
        let lock = include_str!("replace_walsender/lock_relay.sql");
        let rows = admin.query_within(WHAT, Operation::Relay, REPLACEMENT_TIMEOUT, lock, &parameters).await?;
        if rows.first().is_some_and(|row| row.get("is_ours")) {
            Ok(())
        } else {
            Err(Error::outage(WHAT, "another session may have used the slot"))
        }
    }
}

fn failed(error: WireError) -> Error {
    error.into_outage(WHAT)
}

/// Ends the transaction of a replacement that has failed or timed out, because other tasks may keep the connection open.
struct RollbackOnDrop<'a>(&'a Admin);

impl Drop for RollbackOnDrop<'_> {
    fn drop(&mut self) {
        let Self(admin) = self;
        if admin.0.client.is_in_transaction() {
            // The first poll sends the statement.
            let _ = admin.0.client.end("rollback").now_or_never();
        }
    }
}
