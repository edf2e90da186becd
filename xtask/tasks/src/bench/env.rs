//! The benchmark's private servers, with durable settings, and their resource usage.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use testenv::consumer::{Queue, QueueKind};
use testenv::link::delay::Delay;
use testenv::relay::{Program, Usage};
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Sql, eventually};
use tokio::time::sleep;
use tokio_postgres::types::PgLsn;
use xtask::workspace;

const LIMIT: Duration = Duration::from_secs(60);
/// The timeout for draining a backlog on a busy machine.
const DRAIN_LIMIT: Duration = Duration::from_secs(600);
pub(super) const QUEUE: &str = "bench";
/// The relay's default exchange.
pub(super) const EXCHANGE: &str = "postrider";
/// The broker counts as idle when it uses less CPU time than this in one second.
const IDLE_CPU: Duration = Duration::from_millis(50);

/// The number of WAL bytes that the server has written.
pub(super) async fn wal_position(sql: &Sql) -> Result<f64> {
    let row = sql.query_one("select (pg_current_wal_insert_lsn() - '0/0')::float8", &[]).await;
    Ok(row.context("read the WAL position")?.get(0))
}

/// Both servers, and the relay's binary.
pub(super) struct BenchEnv {
    pub(super) pair: Pair,
    binary: PathBuf,
    /// The process id of the broker's Erlang VM.
    broker: u32,
    /// The added round-trip time in milliseconds, and the proxy that adds it.
    delay: Option<(u32, Delay)>,
}

impl BenchEnv {
    /// Starts the servers. Without `binary`, the relay that was built with this program is measured.
    pub(super) async fn start(binary: Option<PathBuf>) -> Result<Self> {
        let binary = binary.map_or_else(workspace::relay_binary, Ok)?;
        let pair = Pair::start(PostgresOptions::default(), RabbitMqOptions::default()).await?;
        let answer = pair.rabbitmq.ctl().eval("os:getpid().").await?;
        let broker = answer.trim().trim_matches('"').parse();
        let broker = broker.with_context(|| format!("read the broker's process id: {answer:?}"))?;
        Ok(Self { pair, binary, broker, delay: None })
    }

    /// Sets the round-trip time of [`Self::broker_url`]. With 0, clients connect directly.
    pub(super) fn set_rtt_ms(&mut self, rtt_ms: u32) -> Result<()> {
        let start = || Delay::start(self.pair.rabbitmq.port(), Duration::from_millis(rtt_ms.into()));
        self.delay = if rtt_ms == 0 { None } else { Some((rtt_ms, start()?)) };
        Ok(())
    }

    pub(super) fn rtt_ms(&self) -> u32 {
        self.delay.as_ref().map_or(0, |(rtt_ms, _)| *rtt_ms)
    }

    /// The URL for the clients that are measured.
    pub(super) fn broker_url(&self) -> String {
        let url = self.pair.rabbitmq.guest_url();
        self.delay.as_ref().map(|(_, delay)| delay.through(&url)).unwrap_or(url)
    }

    /// Describes the commit, hardware, load and server versions.
    pub(super) async fn machine(&self) -> Result<String> {
        let sql = self.pair.postgres.connect("postgres").await?;
        let postgres: String = sql.query_one("show server_version", &[]).await?.get(0);
        let rabbitmq = self.pair.rabbitmq.ctl().run(&["version"]).await?;
        let cores = std::thread::available_parallelism().context("count the cores")?;
        let load = std::fs::read_to_string("/proc/loadavg").context("read the load")?;
        let load = load.split(' ').next().unwrap_or_default();
        let processors = std::fs::read_to_string("/proc/cpuinfo").context("inspect the processor")?;
        let model = processors.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let model = model.map_or_else(String::new, |(_, model)| format!(" ({model})"));
        let commit = Command::new("git").args(["describe", "--always", "--dirty"]).output();
        let commit = commit.ok().filter(|output| output.status.success()).map(|output| output.stdout);
        let commit =
            commit.map_or_else(|| "unknown".into(), |name| String::from_utf8_lossy(&name).into_owned());
        Ok(format!(
            "commit {}; {cores} cores{model}, load average {load} before; PostgreSQL {postgres}, RabbitMQ {}",
            commit.trim(),
            rabbitmq.trim()
        ))
    }

    /// Creates a database.
    pub(super) async fn database(&self, name: &str) -> Result<Sql> {
        self.pair.postgres.create_database(name).await?;
        self.pair.postgres.connect(name).await
    }

    /// Removes the slots of a database, and then the database.
    pub(super) async fn remove(&self, database: &str) -> Result<()> {
        let sql = self.pair.postgres.connect("postgres").await?;
        let active = "select from pg_replication_slots where database = $1 and active";
        eventually("the slots to be free", LIMIT, async || {
            Ok(sql.query(active, &[&database]).await?.is_empty().then_some(()))
        })
        .await?;
        sql.execute(
            "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = $1",
            &[&database],
        )
        .await
        .context("drop the slots")?;
        let drop = format!("drop database {database} with (force)");
        sql.batch_execute(&drop).await.context("drop the database")
    }

    /// Runs `postrider init` for `slot` and returns the configured program.
    pub(super) async fn relay(&self, database: &str, slot: &str) -> Result<Program> {
        let program = self.program(database, slot);
        program.expect(&["init", "--existing", "skip"]).await?;
        Ok(program)
    }

    /// The relay with default settings for `database` and `slot`.
    pub(super) fn program(&self, database: &str, slot: &str) -> Program {
        Program::new(&self.binary)
            .set("postgres.url", self.pair.postgres.admin_url(database))
            .set("rabbitmq.url", self.broker_url())
            .set("postgres.slot", slot)
    }

    /// Declares the benchmark queue and binds it to the exchange.
    pub(super) async fn queue(&self, kind: QueueKind) -> Result<Queue> {
        Queue::bound(&self.pair.rabbitmq.guest_url(), QUEUE, kind, EXCHANGE).await
    }

    /// The CPU time that the broker has used so far.
    pub(super) fn broker_cpu(&self) -> Result<Duration> {
        Ok(Usage::of(self.broker)?.cpu)
    }

    /// Waits until the broker has finished background work from earlier measurements.
    pub(super) async fn wait_idle(&self) -> Result<()> {
        for _ in 0..60 {
            let before = self.broker_cpu()?;
            sleep(Duration::from_secs(1)).await;
            if self.broker_cpu()?.saturating_sub(before) < IDLE_CPU {
                return Ok(());
            }
        }
        bail!("wait for the broker to become idle: it is busy after a minute");
    }

    /// Waits until the slot is active and returns its walsender's process id.
    pub(super) async fn walsender(&self, sql: &Sql, slot: &str) -> Result<u32> {
        let query = "select active_pid from pg_replication_slots where slot_name = $1";
        let pid = eventually("the slot to be read", LIMIT, async || {
            Ok(sql.query_one(query, &[&slot]).await.context("inspect the slot")?.get::<_, Option<i32>>(0))
        });
        Ok(pid.await?.cast_unsigned())
    }

    /// Waits until the slot is acknowledged up to `end`.
    pub(super) async fn acknowledged(&self, sql: &Sql, slot: &str, end: PgLsn) -> Result<()> {
        let query = "select confirmed_flush_lsn >= $2 from pg_replication_slots where slot_name = $1";
        eventually(format!("slot {slot} to be acknowledged to {end}"), DRAIN_LIMIT, async || {
            let reached: bool =
                sql.query_one(query, &[&slot, &end]).await.context("inspect the slot")?.get(0);
            Ok(reached.then_some(()))
        })
        .await
    }
}
