//! The fixture that gives each test its own database, slot, publication, exchange and queue.

use std::ops::{Deref, DerefMut};

use anyhow::{Context as _, Result};
use testenv::consumer::{Delivery, Queue, QueueKind};
use testenv::{Addresses, Postgres, Scope, Source, Sql, pair};

use super::process::{BINARY, LIMIT, MARKER, RelayProcess, expect};

/// The files that `init` installs for either source.
const SCHEMA: &str =
    concat!(include_str!("../../../../../sql/schema.sql"), include_str!("../../../../../sql/coverage.sql"));

/// Extends [`testenv::TestEnv`] with an open superuser connection and with assertions.
pub(crate) struct TestEnv {
    pub(crate) base: testenv::TestEnv,
    pub(crate) sql: Sql,
}

impl Deref for TestEnv {
    type Target = testenv::TestEnv;

    fn deref(&self) -> &testenv::TestEnv {
        &self.base
    }
}

impl DerefMut for TestEnv {
    fn deref_mut(&mut self) -> &mut testenv::TestEnv {
        &mut self.base
    }
}

impl TestEnv {
    /// Creates an initialised database and a bound queue on the shared servers.
    pub(crate) async fn new(test: &str) -> Result<Self> {
        let env =
            Self::connect(testenv::TestEnv::new(Self::scope_with_schema(test).await?, BINARY).await?).await?;
        env.skip_low_positions().await?;
        Ok(env)
    }

    /// A database on the shared servers in which `init` only has to set up the source.
    pub(crate) async fn scope_with_schema(test: &str) -> Result<Scope> {
        Scope::shared_with_schema(test, SCHEMA).await
    }

    /// Like [`Self::new`], but on a private PostgreSQL server.
    pub(crate) async fn on_server(server: &Postgres, test: &str) -> Result<Self> {
        let scope = Scope::create(with_shared_broker(server).await?, test).await?;
        Self::connect(testenv::TestEnv::new(scope, BINARY).await?).await
    }

    pub(crate) async fn connect(base: testenv::TestEnv) -> Result<Self> {
        let sql = base.sql().await?;
        Ok(Self { base, sql })
    }

    /// Tests insert quarantine rows at position 0/A0. The WAL starts above it, but a new polling source does not.
    async fn skip_low_positions(&self) -> Result<()> {
        if Source::selected() == Source::Wal {
            return Ok(());
        }
        self.execute(
            "update postrider.poller set seen = setval('postrider.captured_seq_seq', 999), confirmed = 1000",
        )
        .await
    }

    /// Binds a queue but leaves the database empty.
    pub(crate) async fn uninitialized(scope: Scope) -> Result<Self> {
        let queue = Queue::bound(&scope.amqp_url(), scope.name(), QueueKind::Classic, scope.name()).await?;
        Self::with_queue(scope, queue).await
    }

    /// Like [`Self::uninitialized`], but on a private PostgreSQL server.
    pub(crate) async fn uninitialized_on(server: &Postgres, test: &str) -> Result<Self> {
        Self::uninitialized(Scope::create(with_shared_broker(server).await?, test).await?).await
    }

    /// Like [`Self::uninitialized_on`], but the database shares the standard roles with the server's other databases.
    pub(crate) async fn sharing_roles_on(server: &Postgres, test: &str) -> Result<Self> {
        let mut scope = Scope::create(with_shared_broker(server).await?, test).await?;
        scope.share_roles().await?;
        Self::uninitialized(scope).await
    }

    /// Like [`Self::uninitialized`], but with an existing queue.
    pub(crate) async fn with_queue(scope: Scope, queue: Queue) -> Result<Self> {
        Self::connect(testenv::TestEnv::without_objects(scope, BINARY, queue)).await
    }

    /// Runs `statements` in an empty database, applies `settings` and runs `postrider init`, which skips any rows.
    pub(crate) async fn with_tables(test: &str, statements: &str, settings: &[(&str, &str)]) -> Result<Self> {
        let mut env = Self::uninitialized(Scope::shared(test).await?).await?;
        for (key, value) in settings {
            env.set(key, value);
        }
        env.execute(statements).await?;
        let has_rows = statements.contains("insert into");
        expect(&env.admin, if has_rows { "init --existing skip" } else { "init" }, 0).await?;
        env.grant().await?;
        Ok(env)
    }

    /// Calls [`testenv::TestEnv::set`]. Through `DerefMut`, the arguments could not borrow from `self`.
    pub(crate) fn set(&mut self, key: &str, value: &str) {
        self.base.set(key, value);
    }

    /// The server's major version.
    pub(crate) async fn postgres_version(&self) -> Result<u32> {
        Ok(self.text("show server_version_num").await?.parse::<u32>()? / 10_000)
    }

    /// Starts the relay and waits until it is ready.
    pub(crate) async fn start_relay(&self) -> Result<RelayProcess> {
        let mut relay = RelayProcess::start(&self.program)?;
        relay.wait_ready(LIMIT).await?;
        Ok(relay)
    }

    /// Replaces placeholders such as `RELAY_ROLE` with the names of this database's roles.
    pub(crate) fn with_roles(&self, text: &str) -> String {
        self.scope.roles().fill(text)
    }

    /// Runs statements as an administrator. They may contain the placeholders of [`Self::with_roles`].
    pub(crate) async fn execute(&self, statements: &str) -> Result<()> {
        let statements = self.with_roles(statements);
        self.sql.batch_execute(&statements).await.with_context(|| format!("execute {statements}"))
    }

    /// Runs a query that returns a single text value.
    pub(crate) async fn text(&self, query: &str) -> Result<String> {
        let query = self.with_roles(query);
        let row = self.sql.query_one(&query, &[]).await.with_context(|| format!("run {query}"))?;
        Ok(row.get(0))
    }

    /// Commits one event for a new aggregate and returns its id.
    pub(crate) async fn write_event(&self) -> Result<String> {
        self.write_event_into("postrider.outbox").await
    }

    /// Like [`Self::write_event`], but into `table`.
    pub(crate) async fn write_event_into(&self, table: &str) -> Result<String> {
        self.text(&format!(
            "insert into {table} (aggregate_type, aggregate_id, event_type, payload)
             values ('order', gen_random_uuid(), 'placed', '{{\"note\": \"{MARKER}\"}}') returning id::text"
        ))
        .await
    }

    /// Makes all rows that are written from now on count as written long ago, so that their event times decide about pruning.
    pub(crate) async fn backdate_writes(&self) -> Result<()> {
        self.execute(
            "alter table if exists postrider.outbox alter insert_order drop default;
             insert into postrider.clock (at, below) values ('-infinity', '1000000000000')",
        )
        .await
    }

    /// Waits for the message with this id and discards earlier messages.
    pub(crate) async fn wait_message(&self, id: &str) -> Result<Delivery> {
        loop {
            let delivery = self.queue.wait_take(LIMIT).await.with_context(|| format!("wait for {id}"))?;
            if delivery.message_id() == id {
                return Ok(delivery);
            }
        }
    }

    /// Waits for the messages with these ids, in any order.
    pub(crate) async fn wait_messages<'a>(&self, ids: impl IntoIterator<Item = &'a String>) -> Result<()> {
        let mut missing: Vec<&str> = ids.into_iter().map(String::as_str).collect();
        while !missing.is_empty() {
            let next = self.queue.wait_take(LIMIT).await;
            let delivery = next.with_context(|| format!("wait for {}", missing.join(", ")))?;
            missing.retain(|id| *id != delivery.message_id());
        }
        Ok(())
    }

    /// Waits for the next message in the queue.
    pub(crate) async fn next_message(&self) -> Result<Delivery> {
        self.queue.wait_take(LIMIT).await
    }

    pub(crate) async fn expect_empty_queue(&self) -> Result<()> {
        let left = self.queue.take().await?;
        anyhow::ensure!(left.is_none(), "expected an empty queue: {left:?}");
        Ok(())
    }

    /// Checks that a relay starts, delivers an event and shuts down cleanly.
    pub(crate) async fn expect_delivery(&self) -> Result<()> {
        let mut relay = self.start_relay().await?;
        let id = self.write_event().await?;
        self.wait_message(&id).await.with_context(|| format!("the log:\n{}", relay.log_text()))?;
        relay.expect_drain().await
    }
}

/// The addresses of a private PostgreSQL server and the shared broker.
pub(crate) async fn with_shared_broker(server: &Postgres) -> Result<Addresses> {
    Ok(Addresses { postgres_port: server.port(), ..pair::shared().await?.clone() })
}
