//! Lends database connections, and cleans up after those that have failed.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::watch::Waits;
use crate::consumer::database::driver::{Driver, RawConnection};
use crate::consumer::errors::{BoxError, Panic, Unanswered};
use crate::consumer::telemetry::status::Health;
use crate::consumer::{REQUEST_TIMEOUT, Settings};

/// The consumer's own connections are closed when they have been idle for this long, apart from one for each worker.
const MAX_IDLE: Duration = Duration::from_secs(10);

/// How long a worker waits for a lock outside a handler's transaction.
pub(crate) const LOCK_WAIT: Duration = Duration::from_secs(3);

/// The time by which the server gives up a lock before the deadline passes.
const GRACE: Duration = Duration::from_secs(5);

/// The time by which the server's limit on a handler's transaction exceeds `handle_limit`. A process that is running
/// thus reaches its own limit first.
const SERVER_MARGIN: Duration = Duration::from_secs(2);

pub(crate) struct Connections {
    pub(crate) driver: Box<dyn Driver>,
    pub(crate) waits: Waits,
    handle_limit: Duration,
    /// Held during a question about a late commit or a slow handler, so that all of them together need one connection.
    pub(super) questions: tokio::sync::Mutex<()>,
    pub(super) workers: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The consumer's own connections, of which the last was used most recently.
    idle: VecDeque<(Box<dyn RawConnection>, Instant)>,
    /// The pool tests a connection that it takes back, which must not delay a worker.
    releases: JoinSet<()>,
}

impl Connections {
    pub(crate) fn new(driver: Box<dyn Driver>, settings: &Settings, health: Health) -> Self {
        Self {
            driver,
            waits: Waits::new(REQUEST_TIMEOUT, health),
            handle_limit: settings.handle_limit,
            questions: tokio::sync::Mutex::default(),
            workers: settings.workers,
            state: Mutex::default(),
        }
    }

    /// How long a claim may wait for a concurrent copy of its message.
    pub(crate) fn claim_wait(&self) -> Duration {
        self.waits.deadline.saturating_sub(GRACE).max(LOCK_WAIT)
    }

    /// How long the server lets a handler's transaction run one statement, or stay idle.
    pub(crate) fn server_limit(&self) -> Duration {
        self.handle_limit + SERVER_MARGIN
    }

    /// Returns an idle connection, or gets another from the driver.
    pub(crate) async fn lend(&self) -> Result<Box<dyn RawConnection>, BoxError> {
        let reusable = std::iter::from_fn(|| self.state().idle.pop_back()).find(|(raw, _)| !raw.is_broken());
        if let Some((raw, _)) = reusable {
            return Ok(raw);
        }
        Panic::catch("the code that connects", self.driver.database()).await?.inspect_err(|error| {
            if error.is::<Unanswered>() {
                self.discard_idle();
            }
        })
    }

    /// Takes back a connection that works.
    pub(crate) fn release(&self, raw: Box<dyn RawConnection>) {
        let mut state = self.state();
        if self.driver.pool().is_none() {
            state.idle.push_back((raw, Instant::now()));
            if state.idle.len() > self.workers && state.idle[0].1.elapsed() > MAX_IDLE {
                state.idle.pop_front();
            }
            return;
        }
        let limit = self.waits.deadline;
        // A connection that does not answer in time is closed.
        state.releases.spawn(async move { timeout(limit, raw.release()).await.unwrap_or_default() });
        while state.releases.try_join_next().is_some() {}
    }

    /// Closes the idle connections after one has gone silent or led to a standby. They probably share its fate, and each
    /// would take a deadline to find out.
    pub(crate) fn discard_idle(&self) {
        self.state().idle.clear();
        if let Some(pool) = self.driver.pool() {
            pool.discard_idle();
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
