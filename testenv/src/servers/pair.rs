//! A PostgreSQL server and a RabbitMQ node, either shared by many tests or private to a fault test.
//!
//! Each test process starts its shared pair on first use, unless [`SHARED`] points to running servers. The test
//! runner sets that variable when the servers come from Docker Compose, and `cargo xtask servers` prints it.

use std::fs::{File, OpenOptions};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::Uid;
use tokio::sync::OnceCell;

use crate::eventually;
use crate::install::temporary;
use crate::servers::addresses::Addresses;
use crate::servers::postgres::{Postgres, PostgresOptions};
use crate::servers::rabbitmq::{RabbitMq, RabbitMqOptions};
use crate::servers::roles::Roles;

/// The environment variable with the path of a file that [`Addresses::write`] wrote.
pub const SHARED: &str = "TESTENV_PAIR";

/// The lowest value of [`turns`].
pub const TURNS: usize = 3;
/// The highest value of [`turns`]. Each pair of servers needs several hundred megabytes of memory.
const MOST_TURNS: usize = 12;
/// How long a test may wait for a [`Turn`].
const TURN_LIMIT: Duration = Duration::from_mins(30);

/// The maximum number of private pairs on this machine. It exceeds the number of cores, because tests often wait.
pub fn turns() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    (cores * 3 / 2).clamp(TURNS, MOST_TURNS)
}

/// Both servers. Dropping the pair stops them and removes their data.
#[derive(Debug)]
pub struct Pair {
    /// The database server.
    pub postgres: Postgres,
    /// The broker.
    pub rabbitmq: RabbitMq,
    // Dropped last, so that the next test starts only after these servers have stopped.
    _turn: Option<Turn>,
}

impl Pair {
    /// Starts both servers at the same time.
    pub async fn start(postgres: PostgresOptions, rabbitmq: RabbitMqOptions) -> Result<Self> {
        let (postgres, rabbitmq) = tokio::try_join!(Postgres::start(postgres), RabbitMq::start(rabbitmq))?;
        Ok(Self { postgres, rabbitmq, _turn: None })
    }

    /// Waits for a [`Turn`] and starts a pair that the test may break.
    pub async fn private(postgres: PostgresOptions, rabbitmq: RabbitMqOptions) -> Result<Self> {
        Self::in_turn(Turn::take().await?, postgres, rabbitmq).await
    }

    /// Like [`Self::private`], for a caller that already holds a turn.
    pub async fn in_turn(turn: Turn, postgres: PostgresOptions, rabbitmq: RabbitMqOptions) -> Result<Self> {
        Ok(Self { _turn: Some(turn), ..Self::start(postgres, rabbitmq).await? })
    }

    /// Starts a pair for many concurrent tests, with `fsync` off.
    pub async fn for_sharing() -> Result<Self> {
        Self::start(PostgresOptions::for_sharing(), RabbitMqOptions::default()).await
    }

    /// The connection details of both servers.
    pub fn addresses(&self) -> Addresses {
        Addresses {
            postgres_port: self.postgres.port(),
            rabbitmq_port: self.rabbitmq.port(),
            ctl: self.rabbitmq.ctl().clone(),
        }
    }
}

/// Returns the addresses of the shared pair, starting it if necessary.
pub async fn shared() -> Result<&'static Addresses> {
    static FOUND: OnceCell<Addresses> = OnceCell::const_new();
    // This is never dropped. The watchdogs stop the servers when the process exits.
    static STARTED: OnceCell<Pair> = OnceCell::const_new();
    let find = async || {
        let addresses = match std::env::var_os(SHARED) {
            Some(path) => Addresses::read(Path::new(&path))?,
            None => STARTED.get_or_try_init(Pair::for_sharing).await?.addresses(),
        };
        Roles::reserve_on(&addresses).await?;
        anyhow::Ok(addresses)
    };
    FOUND.get_or_try_init(find).await.context("find the servers that tests share")
}

/// A machine-wide permit to run private servers. It is released on drop or process exit.
#[derive(Debug)]
pub struct Turn {
    _lock: Flock<File>,
}

impl Turn {
    /// Waits for one of the [`turns`] permits.
    pub async fn take() -> Result<Self> {
        eventually("this test's turn", TURN_LIMIT, async || Self::free()).await
    }

    /// Takes a permit if one is available.
    pub fn free() -> Result<Option<Self>> {
        for number in 0..turns() {
            let path = temporary::folder().join(format!("postrider-turn-{}-{number}", Uid::effective()));
            let file = OpenOptions::new().create(true).append(true).open(&path);
            let file = file.context("open the turn's lock")?;
            if let Ok(lock) = Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                return Ok(Some(Self { _lock: lock }));
            }
        }
        Ok(None)
    }
}
