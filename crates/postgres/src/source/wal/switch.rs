//! Replaces the walsender of a session, which is the only way to change the protocol.
//!
//! The state machine keeps its outstanding events, and the new walsender starts after the last transaction that was read. No
//! event is repeated, and an event that cannot be delivered does not delay the switch.
//!
//! Commands and other relays identify a session by its walsender, so they must not act on the moment without one:
//!
//! - The relay's row is locked throughout. No command can make a decision, and no other relay can run its first task.
//! - A command that is already waiting for the relay sees an advisory lock of the new walsender, and keeps waiting.
//!
//! If another relay takes the slot all the same, the switch fails, and the session ends as it does when a connection is lost.

use std::time::Duration;

use postrider_relay::Lsn;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::Type;

use crate::connect::admin::Admin;
use crate::connect::client::Parameter;
use crate::connect::replication::ReplicationConnection;
use crate::connect::server::Server;
use crate::connect::server_timeouts::LIMIT_IDLE_SESSION;
use crate::connect::socket::Socket;
use crate::connect::sqlstate::Operation;
use crate::connect::wire::WireError;
use crate::error::Error;
use crate::preflight::schema_level::SchemaLevel;
use crate::source::wal::receiver::start_command;
use crate::source::wal::streamed::Protocol;
use crate::sql::quote::literal;
use crate::sql::target::RelayTarget;

const WHAT: &str = "change the replication protocol";
/// The first key of the advisory lock, which `operator/requests/senders.sql` repeats. The second is a hash of the slot name.
const KEY: i32 = 1_886_548_839;
/// A switch takes milliseconds, unless it has to wait for a quarantine task or a command.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(15);
/// A walsender that is working through a large transaction reads its socket rarely, so it is terminated after this time.
const FINISH_TIMEOUT: Duration = Duration::from_millis(500);
/// This is much shorter than the time that a standby relay needs to take a free slot.
const SLOT_POLL: Duration = Duration::from_millis(2);

/// The inputs of a switch.
pub(super) struct Switch {
    /// Reaches the session's server and no other.
    pub(super) server: Server,
    pub(super) target: RelayTarget,
    pub(super) old_pid: i32,
    pub(super) protocol: Protocol,
    /// Every transaction that committed below this position has been read.
    pub(super) start: Lsn,
}

impl Switch {
    /// Returns the socket and the pid of the new walsender. `finish_old` asks the old one to exit, and waits for that.
    pub(super) async fn run(self, finish_old: impl Future<Output = ()>) -> Result<(Socket, i32), Error> {
        let switched = timeout(SWITCH_TIMEOUT, Box::pin(self.replace_walsender(finish_old))).await;
        match switched.unwrap_or_else(|_| Err(Error::outage(WHAT, "no answer in time"))) {
            // The next session finds out whether the problem is fatal.
            Err(Error::Stop(problem)) => Err(Error::Outage(problem.what)),
            result => result,
        }
    }

    async fn replace_walsender(&self, finish_old: impl Future<Output = ()>) -> Result<(Socket, i32), Error> {
        let failed = |error: WireError| Error::outage(WHAT, error);
        let (slot, old_pid) = (self.target.slot(), self.old_pid.to_string());
        let admin = Admin::connect(&self.server).await?;
        let has_decisions = SchemaLevel::read(&admin).await? >= SchemaLevel::DECISIONS;
        let mut connection = ReplicationConnection::open(&admin).await.map_err(failed)?;
        let announce = format!(
            "select pg_advisory_lock_shared({KEY}, hashtext({})), {LIMIT_IDLE_SESSION}",
            literal(slot)
        );
        connection.query(&announce).await.map_err(failed)?;

        self.lock_relay(&admin).await?;
        timeout(FINISH_TIMEOUT, finish_old).await.ok();
        let terminate = format!(
            "select pg_terminate_backend(active_pid) from pg_replication_slots
             where slot_name = {} and active_pid = {old_pid}",
            literal(slot)
        );
        while !connection.query(&terminate).await.map_err(failed)?.is_empty() {
            sleep(SLOT_POLL).await;
        }
        let (pid, start) = (connection.pid, start_command(&self.target, self.start, self.protocol));
        let socket = connection.start_streaming(&start).await.map_err(failed)?;
        if has_decisions {
            let statement = include_str!("switch/continue_session.sql");
            admin.execute_with(WHAT, Operation::Relay, statement, &[slot, &old_pid]).await?;
        }
        admin.end(WHAT, "commit").await?;
        Ok((socket, pid))
    }

    /// Begins the transaction that locks the relay's row. Fails if another relay has had the slot since the old walsender.
    async fn lock_relay(&self, admin: &Admin) -> Result<(), Error> {
        admin.begin(WHAT).await?;
        let settings = format!(
            "set local synchronous_commit = local; set local lock_timeout = {}",
            SWITCH_TIMEOUT.as_millis()
        );
        admin.batch(WHAT, Operation::Relay, &settings).await?;
        let (slot, old_pid) = (self.target.slot(), self.old_pid.to_string());
        let parameters: [Parameter<'_>; 2] = [(&slot, Type::TEXT), (&old_pid, Type::TEXT)];
        let lock = include_str!("switch/lock_relay.sql");
        let rows = admin.query_within(WHAT, Operation::Relay, SWITCH_TIMEOUT, lock, &parameters).await?;
        if rows.first().is_some_and(|row| row.get("is_ours")) {
            Ok(())
        } else {
            Err(Error::outage(WHAT, "another session may have used the slot"))
        }
    }
}
