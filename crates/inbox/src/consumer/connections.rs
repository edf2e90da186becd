//! Lends database connections, and cleans up after those that have failed.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::REQUEST_TIMEOUT;
use super::driver::{Driver, RawConnection};
use super::errors::{BoxError, Panic, Unanswered};
use super::status::{Health, Problem};

/// The consumer's own connections are closed when they have been idle for this long, apart from one for each worker.
const MAX_IDLE: Duration = Duration::from_secs(10);

/// Limits the memory that a long outage can use. Later connections have not reached the server.
const MAX_ABANDONED: usize = 1024;

/// What a connection's transactions must override.
#[derive(Debug, Default)]
pub(super) struct Profile {
    /// The `SET LOCAL` statements that start each transaction.
    pub(super) overrides: String,
    /// Whether handlers must run in READ COMMITTED, because the inbox is too old for the session's default.
    pub(super) read_committed: bool,
}

pub(super) struct Connections {
    pub(super) driver: Box<dyn Driver>,
    /// How long to wait for an answer.
    pub(super) timeout: Duration,
    /// The number that identifies this consumer's transactions.
    pub(super) process: i32,
    workers: usize,
    next_loan: AtomicI32,
    health: Health,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The consumer's own connections, of which the last was used most recently.
    idle: VecDeque<(Box<dyn RawConnection>, Arc<Profile>, Instant)>,
    /// The profile of all connections from the application's pool. It is detected again after any failure.
    pool_profile: Option<Arc<Profile>>,
    /// The pool tests a connection that it takes back, which must not delay a worker. Each task returns the time at which
    /// it gave up, if it did.
    releases: JoinSet<Option<Instant>>,
    /// The numbers of the loans that ended inside a transaction. The server may not have noticed.
    abandoned: Vec<i32>,
    /// When a connection was last found dead.
    last_death: Option<Instant>,
    /// Whether the status has a problem that the next working connection clears.
    is_reported: bool,
}

impl Connections {
    pub(super) fn new(driver: Box<dyn Driver>, workers: usize, health: Health) -> Self {
        Self {
            driver,
            timeout: REQUEST_TIMEOUT,
            process: fastrand::i32(0..),
            workers,
            next_loan: AtomicI32::new(0),
            health,
            state: Mutex::default(),
        }
    }

    /// Returns a connection, with its profile if that is known.
    pub(super) async fn lend(&self) -> Result<(Box<dyn RawConnection>, Option<Arc<Profile>>), BoxError> {
        let reusable = std::iter::from_fn(|| self.state().idle.pop_back()).find(|(raw, ..)| !raw.is_broken());
        if let Some((raw, profile, _)) = reusable {
            return Ok((raw, Some(profile)));
        }
        match Panic::catch("the code that connects", self.driver.database(self.timeout)).await? {
            Ok(raw) => Ok((raw, self.state().pool_profile.clone())),
            Err(error) => {
                if error.is::<Unanswered>() {
                    self.on_dead(&*error);
                }
                Err(error)
            }
        }
    }

    /// Returns a number that none of this consumer's other loans has.
    pub(super) fn next_loan(&self) -> i32 {
        self.next_loan.fetch_add(1, Ordering::Relaxed) & i32::MAX
    }

    /// Takes back a connection that works.
    pub(super) fn release(&self, raw: Box<dyn RawConnection>, profile: Arc<Profile>) {
        let mut state = self.state();
        if std::mem::take(&mut state.is_reported) {
            self.health.set_connections(None);
        }
        if self.driver.pool().is_none() {
            state.idle.push_back((raw, profile, Instant::now()));
            if state.idle.len() > self.workers && state.idle[0].2.elapsed() > MAX_IDLE {
                state.idle.pop_front();
            }
            return;
        }
        state.pool_profile = Some(profile);
        let limit = self.timeout;
        state.releases.spawn(async move { timeout(limit, raw.release()).await.is_err().then(Instant::now) });
        while let Some(death) = state.releases.try_join_next() {
            state.last_death = state.last_death.max(death.unwrap_or_default());
        }
    }

    /// Notes that a connection was closed instead of released. `abandoned` are the loans whose sessions may linger.
    pub(super) fn on_discarded(&self, abandoned: &[i32]) {
        let mut state = self.state();
        state.pool_profile = None;
        state.abandoned.extend(abandoned);
        state.abandoned.truncate(MAX_ABANDONED);
    }

    pub(super) fn take_abandoned(&self) -> Vec<i32> {
        std::mem::take(&mut self.state().abandoned)
    }

    /// Reports a connection that no longer leads to the primary, and closes the idle ones. They probably share its
    /// fate, and each would take a deadline to find out.
    pub(super) fn on_dead(&self, error: &(dyn std::error::Error + 'static)) {
        self.report(error);
        let mut state = self.state();
        state.last_death = Some(Instant::now());
        state.idle.clear();
        if let Some(pool) = self.driver.pool() {
            pool.discard_idle();
        }
    }

    pub(super) fn any_died_since(&self, start: Instant) -> bool {
        self.state().last_death.is_some_and(|death| death > start)
    }

    /// Sets the status to `database` until a connection has worked.
    pub(super) fn report(&self, error: &(dyn std::error::Error + 'static)) {
        let problem = Problem::database(error);
        let mut state = self.state();
        state.is_reported = true;
        self.health.set_connections(Some(problem));
    }

    /// Whether the status still has the problem that [`Self::report`] has set.
    pub(super) fn is_reported(&self) -> bool {
        self.state().is_reported
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
