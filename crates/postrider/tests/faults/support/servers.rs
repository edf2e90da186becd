//! A pool of private PostgreSQL and RabbitMQ servers. Tests reuse them because starting a broker takes longer
//! than most tests.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Turn, eventually};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// How long a test may wait for servers. The limit on running servers is shared with other test binaries.
const TURN_LIMIT: Duration = Duration::from_mins(30);

/// Servers that no test is using. They stop when this process exits.
static IDLE: Mutex<Vec<Pair>> = Mutex::new(Vec::new());

/// Every running test holds a read lock. A test that must run alone holds the write lock.
static RUNNING: RwLock<()> = RwLock::const_new(());

/// Servers borrowed from the pool. A failed test does not return them, because their state is unknown.
pub(crate) struct Servers {
    pair: Pair,
    _running: Running,
}

/// A guard of [`RUNNING`].
enum Running {
    Shared { _guard: RwLockReadGuard<'static, ()> },
    Exclusive { _guard: RwLockWriteGuard<'static, ()> },
}

/// Either idle servers or the permission to start new ones.
enum Available {
    Pair(Box<Pair>),
    Turn(Turn),
}

impl Servers {
    /// Borrows idle servers or starts new ones. With `alone`, first waits for all other tests to finish.
    pub(crate) async fn take(alone: bool) -> Result<Self> {
        let running = if alone {
            Running::Exclusive { _guard: RUNNING.write().await }
        } else {
            Running::Shared { _guard: RUNNING.read().await }
        };
        let found = eventually("a pair of servers", TURN_LIMIT, async || {
            let idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner).pop();
            match idle {
                Some(pair) => Ok(Some(Available::Pair(Box::new(pair)))),
                None => Ok(Turn::free()?.map(Available::Turn)),
            }
        });
        let pair = match found.await? {
            Available::Pair(pair) => *pair,
            Available::Turn(turn) => Pair::in_turn(turn, postgres(), RabbitMqOptions::default()).await?,
        };
        Ok(Self { pair, _running: running })
    }

    /// Returns the servers to the pool. Both must be running and healthy.
    pub(crate) fn give_back(self) {
        IDLE.lock().unwrap_or_else(PoisonError::into_inner).push(self.pair);
    }
}

/// Disables fsync, which is safe because tests kill only processes. Crash recovery would otherwise sync the
/// databases of all earlier tests.
fn postgres() -> PostgresOptions {
    // Autovacuum would also visit each of those databases every minute.
    let settings = vec![("autovacuum_naptime".to_owned(), "1h".to_owned())];
    PostgresOptions { fsync: false, settings, ..PostgresOptions::default() }
}

impl Deref for Servers {
    type Target = Pair;

    fn deref(&self) -> &Pair {
        &self.pair
    }
}

impl DerefMut for Servers {
    fn deref_mut(&mut self) -> &mut Pair {
        &mut self.pair
    }
}
