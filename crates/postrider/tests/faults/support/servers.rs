//! The private pairs that all rows share, each pair one row at a time: booting a broker takes longer than most rows.

use std::ops::{Deref, DerefMut};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::Result;
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Turn, eventually};
use tokio::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

/// Other rows and other programs have their turns, each for some seconds.
const TURN_LIMIT: Duration = Duration::from_secs(30 * 60);

/// Here between two rows, as many as there are turns at most; the servers end with this process.
static IDLE: Mutex<Vec<Pair>> = Mutex::new(Vec::new());

/// Held by each row while it runs: by one that runs alone as a writer.
static RUNNING: RwLock<()> = RwLock::const_new(());

/// A pair, until it is given back. A row that fails does not give it back: who knows what it has left behind.
pub(crate) struct Servers {
    pair: Pair,
    _running: Running,
}

/// What is dropped when a row ends.
enum Running {
    Beside { _guard: RwLockReadGuard<'static, ()> },
    Alone { _guard: RwLockWriteGuard<'static, ()> },
}

/// What a row may begin with.
enum Found {
    Pair(Box<Pair>),
    Turn(Turn),
}

impl Servers {
    /// Waits for a pair that rests, or for a turn, and then starts a pair; before that, if asked, until no other row runs.
    pub(crate) async fn take(alone: bool) -> Result<Self> {
        let running = if alone {
            Running::Alone { _guard: RUNNING.write().await }
        } else {
            Running::Beside { _guard: RUNNING.read().await }
        };
        let found = eventually("a pair of servers", TURN_LIMIT, async || {
            let resting = IDLE.lock().unwrap_or_else(PoisonError::into_inner).pop();
            match resting {
                Some(pair) => Ok(Some(Found::Pair(Box::new(pair)))),
                None => Ok(Turn::free()?.map(Found::Turn)),
            }
        });
        let pair = match found.await? {
            Found::Pair(pair) => *pair,
            Found::Turn(turn) => Pair::in_turn(turn, postgres(), RabbitMqOptions::default()).await?,
        };
        Ok(Self { pair, _running: running })
    }

    /// Leaves the servers, both running and unhurt, to the next row.
    pub(crate) fn give_back(self) {
        IDLE.lock().unwrap_or_else(PoisonError::into_inner).push(self.pair);
    }
}

/// Processes are killed here, never the machine: without this, recovery would first sync the databases of all rows.
pub(crate) fn postgres() -> PostgresOptions {
    PostgresOptions { fsync: false, ..PostgresOptions::default() }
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
