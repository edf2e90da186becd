//! Lets a relay wait for the slot or the lease at little cost to the server.
//!
//! A login and an inspection cost far more than a small query on an open connection. After an attempt
//! that ends in a [`Wait`], the [`Watch`] therefore keeps the connection, and only asks whether the cause is still there.
//! Nothing but a prompt "yes" prolongs the wait. Any other answer, an error or silence leads to a full attempt on a new
//! connection, so the question decides nothing about the slot.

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
        let started = Instant::now();
        let admin = Admin::connect(server).await?;
        self.state().login_time = started.elapsed();
        Ok(Next::Inspect(admin))
    }

    /// Notes the result of a full attempt. The connection is kept only if the question confirms `wait`.
    pub async fn finish_attempt(&self, admin: &Admin, slot: &str, wait: Option<Wait>) {
        let wait = match wait {
            Some(wait) if !admin.may_hold_locks() => self.confirm(admin, slot, wait).await,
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

    /// Logs in anew. A standby must do that periodically, because it shows what an open connection cannot: whether the login
    /// still works, where the address leads, and whether a connection is left for the active relay.
    pub async fn log_in(&self, server: &Server) -> Result<Admin, Error> {
        let Some(Waiting { connection, .. }) = self.waiting() else { return Admin::connect(server).await };
        let shared = connection.get().await?;
        let login = Admin::connect(server).await;
        let mut state = self.state();
        match login {
            Ok(admin) => {
                state.is_at_limit = false;
                connection.keep(Some(&shared));
                if admin.0.primary != shared.0.primary {
                    state.waiting = None;
                }
                Ok(admin)
            }
            Err(error) if error.is_too_many_connections() => {
                if !std::mem::replace(&mut state.is_at_limit, true) {
                    warn!(
                        "this standby logs in for every check, to leave the last connection to the active relay; raise the \
                         connection limit: failed to {error}"
                    );
                }
                connection.keep(None);
                Ok(shared)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns `None` if the attempt needs a new connection.
    async fn continue_waiting(&self, slot: &str) -> Option<Next> {
        let Waiting { wait, inspected_at, connection } = self.waiting()?;
        let is_due = inspected_at.elapsed() >= INSPECT_EVERY;
        // During an outage, nothing else logs in to see where the address leads.
        if connection.is_superseded() || (is_due && wait.is_outage()) {
            return None;
        }
        let admin = connection.get().await.ok()?;
        let wait = self.confirm(&admin, slot, wait).await?;
        Some(if is_due { Next::Inspect(admin) } else { Next::Wait(wait) })
    }

    async fn confirm(&self, admin: &Admin, slot: &str, mut wait: Wait) -> Option<Wait> {
        let limit = ANSWER_TIMEOUT.max(self.state().login_time);
        let answer = timeout(limit, Box::pin(wait.persists(admin, slot))).await;
        if matches!(answer, Ok(Ok(true))) {
            return Some(wait);
        }
        debug!(?answer, "the wait for the slot or the lease may be over");
        None
    }

    fn waiting(&self) -> Option<Waiting> {
        self.state().waiting.clone()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
