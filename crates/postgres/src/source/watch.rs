//! Lets a relay wait for the slot or the lease at little cost to the server.
//!
//! A login and an inspection cost far more than a small query on an open connection. After an attempt
//! that ends in a [`Wait`], the [`Watch`] therefore keeps the connection, and only asks whether the cause is still there.
//! Nothing but a prompt "yes" prolongs the wait. Any other answer, an error or silence leads to a full attempt, so
//! the question decides nothing about the slot.
//!
//! A relay waits in the same way for another process's recovery, for a free walsender, and for the repair of a polling
//! table. While it finds no primary, it logs in twice per second, because only a new connection shows where an address
//! leads.

mod connection;
mod wait;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio::time::timeout;
use tracing::{debug, warn};

use crate::connect::admin::Admin;
use crate::connect::server::Server;
use crate::error::Error;
use connection::SharedConnection;
pub use wait::Wait;

/// How often a standby repeats its inspection, to find what the question does not show, such as a renamed table.
const INSPECT_EVERY: Duration = Duration::from_secs(10);
/// How long an answer may take, unless the login took longer. Giving up too early only costs another login.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// What a relay without a session waits for, and its connection. Clones share both.
#[derive(Clone, Default)]
pub struct Watch(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    waiting: Option<Waiting>,
    /// The server has no room for a further connection, so a kept one would be missed by the active relay.
    is_at_limit: bool,
    login_time: Duration,
}

#[derive(Clone)]
struct Waiting {
    wait: Wait,
    inspected_at: Instant,
    connection: Arc<SharedConnection>,
}

/// Whether a connection limit has refused one of the logins of a probe.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Room {
    /// It has not.
    Enough,
    /// It has, so it would also refuse the connections that the active relay opens briefly.
    AtLimit,
}

/// How an attempt continues.
pub enum Next {
    /// Nothing has changed.
    Wait(Wait),
    /// Make a full attempt on this connection, and then call [`Watch::finish_attempt`].
    Inspect(Admin),
}

impl Watch {
    /// Begins an attempt to start a session.
    pub async fn begin_attempt(&self, server: &Server, slot: &str) -> Result<Next, Error> {
        if let Some(next) = Box::pin(self.continue_waiting(slot)).await {
            return Ok(next);
        }
        self.state().waiting = None;
        let login = Admin::connect_timed(server).await?;
        self.state().login_time = login.took;
        Ok(Next::Inspect(login.admin))
    }

    /// Notes the result of a full attempt. The connection is kept only if the question confirms `wait`.
    pub async fn finish_attempt(&self, admin: &Admin, slot: &str, wait: Option<Wait>) {
        let wait = match wait {
            Some(mut wait) if !admin.may_hold_locks() => {
                (self.ask(admin, slot, &mut wait).await == Some(true)).then_some(wait)
            }
            _ => None,
        };
        let mut state = self.state();
        let previous = state.waiting.take();
        let Some(wait) = wait else { return };
        let connection =
            previous.map_or_else(|| Arc::new(SharedConnection::new(admin)), |previous| previous.connection);
        connection.keep((!state.is_at_limit).then_some(admin));
        state.waiting = Some(Waiting { wait, inspected_at: Instant::now(), connection });
    }

    /// The connection of the wait, or else a new one. Do not begin a transaction on it.
    pub async fn connection(&self, server: &Server) -> Result<Admin, Error> {
        match self.waiting() {
            Some(waiting) => waiting.connection.get().await,
            None => Admin::connect(server).await,
        }
    }

    /// Logs in anew and runs `check`, which may open a walsender. A standby must do that periodically, because it shows what
    /// an open connection cannot: whether the login still works, where the address leads, and whether room is left for the
    /// active relay.
    pub async fn probe<F>(&self, server: &Server, check: impl FnOnce(Admin) -> F) -> Result<(), Error>
    where
        F: Future<Output = Result<Room, Error>>,
    {
        let Some(Waiting { connection, .. }) = self.waiting() else {
            return check(Admin::connect(server).await?).await.map(drop);
        };
        let shared = connection.get().await?;
        let (admin, room) = match Admin::connect(server).await {
            Err(error) if error.is_too_many_connections() => (shared.clone(), Room::AtLimit),
            login => (login?, Room::Enough),
        };
        if admin.0.primary != shared.0.primary {
            connection.supersede();
        }
        let checked = check(admin).await;
        let is_at_limit = room == Room::AtLimit || matches!(checked, Ok(Room::AtLimit));
        connection.keep((!is_at_limit).then_some(&shared));
        if !std::mem::replace(&mut self.state().is_at_limit, is_at_limit) && is_at_limit {
            warn!(
                "PostgreSQL has too few spare connections, so this standby logs in for every check; raise the connection limit"
            );
        }
        checked.map(drop)
    }

    /// Returns `None` if the attempt needs a new connection.
    async fn continue_waiting(&self, slot: &str) -> Option<Next> {
        let Waiting { mut wait, inspected_at, connection } = self.waiting()?;
        let is_due = inspected_at.elapsed() >= INSPECT_EVERY;
        // During an outage, nothing else logs in to see where the address leads.
        if connection.is_superseded() || (is_due && wait.is_outage()) {
            return None;
        }
        let admin = connection.get().await.ok()?;
        if self.ask(&admin, slot, &mut wait).await? {
            return Some(if is_due { Next::Inspect(admin) } else { Next::Wait(wait) });
        }
        // The other relay may have left because of a promotion, which only a login finds.
        None
    }

    /// Returns whether the wait continues, or `None` after an error or silence.
    async fn ask(&self, admin: &Admin, slot: &str, wait: &mut Wait) -> Option<bool> {
        let limit = ANSWER_TIMEOUT.max(self.state().login_time);
        let answer = timeout(limit, Box::pin(wait.persists(admin, slot))).await.ok()?;
        answer.inspect_err(|error| debug!("failed to {error}")).ok()
    }

    fn waiting(&self) -> Option<Waiting> {
        self.state().waiting.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
