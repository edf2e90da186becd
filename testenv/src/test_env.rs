//! The standard fixture for tests of the `postrider` binary.

use std::path::Path;

use anyhow::{Context as _, Result};

use crate::consumer::{Consumer, Queue, QueueKind};
use crate::oracle::{Slot, Truth, Verdict, judge};
use crate::relay::Program;
use crate::servers::postgres::fast_password;
use crate::servers::postgres::sql::Sql;
use crate::servers::scope::Scope;
use crate::source::Source;
use crate::writer::{Backlog, Load, Writer, create_shop};

const ROLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../sql/roles.sql");
const RELAY_PASSWORD: &str = "relay-secret";

/// A database, slot, publication, exchange and queue named after one [`Scope`], and the binary configured to
/// use them.
#[derive(Clone, Debug)]
pub struct TestEnv {
    /// The database and the broker.
    pub scope: Scope,
    /// The binary, connecting as the relay role. Use it for `run`.
    pub program: Program,
    /// The binary, connecting as the superuser. Use it for commands such as `init`.
    pub admin: Program,
    /// A queue bound to the exchange for every routing key.
    pub queue: Queue,
}

impl TestEnv {
    /// Calls [`Self::with_source`] with [`Source::selected`].
    pub async fn new(scope: Scope, binary: impl AsRef<Path>) -> Result<Self> {
        Self::with_source(scope, binary, Source::selected()).await
    }

    /// Runs `postrider init` and creates the roles, the writer's tables and a quorum queue.
    pub async fn with_source(scope: Scope, binary: impl AsRef<Path>, source: Source) -> Result<Self> {
        let queue = Queue::bound(&scope.amqp_url(), scope.name(), QueueKind::Quorum, scope.name()).await?;
        let env = Self::without_objects(scope, binary, queue);
        env.admin.expect(source.init_arguments()).await?;
        env.grant().await?;
        let sql = env.sql().await?;
        create_shop(&sql).await?;
        Ok(env)
    }

    /// Builds the configuration without creating database objects or roles.
    pub fn without_objects(scope: Scope, binary: impl AsRef<Path>, queue: Queue) -> Self {
        let admin = Program::new(binary)
            .set("postgres.url", scope.admin_url())
            .set("postgres.slot", scope.name())
            .set("postgres.publication", scope.name())
            .set("rabbitmq.url", scope.amqp_url())
            .set("rabbitmq.exchange", scope.name());
        let program =
            admin.clone().set("postgres.url", scope.postgres_url(scope.roles().relay(), RELAY_PASSWORD));
        Self { scope, program, admin, queue }
    }

    /// Sets a configuration key for both the relay and the administrator's commands.
    pub fn set(&mut self, key: &str, value: &str) {
        self.admin = self.admin.clone().set(key, value);
        self.program = self.program.clone().set(key, value);
    }

    /// Runs `roles.sql` and gives the relay's role its password.
    pub async fn grant(&self) -> Result<()> {
        let roles = std::fs::read_to_string(ROLES).context("read sql/roles.sql")?;
        let sql = self.sql().await?;
        sql.batch_execute(&roles).await.context("run sql/roles.sql")?;
        let relay = self.scope.roles().relay();
        let password = format!("alter role {relay} password '{}'", fast_password(RELAY_PASSWORD));
        sql.batch_execute(&password).await.context("set the relay's password")
    }

    /// The database URL for the relay role.
    pub fn relay_url(&self) -> String {
        self.scope.postgres_url(self.scope.roles().relay(), RELAY_PASSWORD)
    }

    /// A superuser's connection.
    pub async fn sql(&self) -> Result<Sql> {
        self.scope.connect().await
    }

    /// The name of slot, publication and exchange.
    pub fn name(&self) -> &str {
        self.scope.name()
    }

    /// Starts writing events in the background.
    pub fn write(&self, load: &Load) -> Writer {
        Writer::start(&self.scope.admin_url(), load)
    }

    /// Writes a backlog of events.
    pub async fn write_backlog(&self, backlog: &Backlog) -> Result<()> {
        backlog.write(&self.scope.admin_url()).await
    }

    /// Reads the committed events from the writer's ledger.
    pub async fn truth(&self) -> Result<Truth> {
        let sql = self.sql().await?;
        Truth::of_ledger(&sql).await
    }

    /// Reads the state of the replication slot, or of the poller.
    pub async fn slot(&self) -> Result<Slot> {
        let sql = self.sql().await?;
        Slot::read(&sql, self.name()).await?.context("find the relay's slot")
    }

    /// Adds a fault marker with the current slot position; see [`Queue::add_fault_marker`].
    pub async fn add_fault_marker(&self) -> Result<()> {
        self.queue.add_fault_marker(self.slot().await?.confirmed_flush_lsn).await
    }

    /// Checks that every committed event arrives within `limit` and that the oracle finds no violation.
    pub async fn expect_clean(&self, consumer: Consumer, limit: std::time::Duration) -> Result<Verdict> {
        let truth = self.truth().await?;
        let verdict = judge(&truth, &consumer.finish(&truth, limit).await?, &[]);
        verdict.expect_clean()?;
        Ok(verdict)
    }
}
