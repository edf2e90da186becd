//! Starts and stops the consumer loop of any language.
//!
//! Each library has a *driver*: a consumer named `report-worker` that checks sequence numbers, makes three
//! attempts in place and takes [`DriverSettings`] from environment variables. On SIGTERM it stops the loop and prints
//! `driver stopped`. Its handler calls the SQL function `handle(id, type, tenant header, body, correlation id)`,
//! and misbehaves for these message types:
//!
//! - `poison`: gives up with the library's poison error and the text "unknown product".
//! - `panic`: panics or throws, with a text that PostgreSQL cannot store.
//! - `swallow`: ignores an SQL error.
//! - `rollback`: rolls the transaction back and reports success.
//! - `restart`: rolls the transaction back before it calls `handle`.
//! - `commit`: commits, ignores the result, and fails.
//! - `crash`: ends the process. The Rust driver is not a process and hangs instead.
//! - `sleep`: waits for the milliseconds in the body, and fails if the loop is stopped meanwhile.
//! - `busy`: waits for the milliseconds in the body, even if the loop is stopped meanwhile.
//! - `query`: runs each line of the body as a statement, and reads its result.
//! - `call`: connects to the port of 127.0.0.1 in the body, and waits until the other side closes the connection.
//!   It ignores a cancellation if the language allows that.
//! - `late`: fails at once. A thread or task of it calls `handle` 50 ms later, and then prints `late ID`.
//! - `echo`: prints `seen ID` with everything that the handler can see, and then changes the message if it can.
//!
//! It prints `outcome ID OUTCOME` for each attempt at a type other than `placed`, and `status ready` or
//! `status REASON: DETAIL` when its status changes. With `METRICS_PORT`, it serves its metrics for Prometheus.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use testenv::{LIMIT, Link, Pooler, Protocol, Worker, eventually};
use tokio::time::sleep;

use crate::env::{PASSWORD, Program, TestEnv};
use crate::modes::{Mode, Variant};
use crate::project::{Language, Project, run};
use crate::rust_driver::{DriverSettings, RustDriver};
use crate::rust_log;

/// The statement timeout of the scenarios that wait for a deadline.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The deadline that follows from [`SHORT_TIMEOUT`].
pub(crate) const DEADLINE: Duration = Duration::from_secs(SHORT_TIMEOUT.as_secs() + 5);
/// The handler's time limit in the scenarios that exceed it.
pub(crate) const SHORT_LIMIT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loop {
    Python,
    Asyncio,
    TypeScript,
    Go,
    Java,
    Rust,
}

/// A loop and the mode in which a scenario runs it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Subject {
    pub(crate) kind: Loop,
    pub(crate) mode: Mode,
}

pub(crate) enum Driver {
    Process(Program),
    Task(RustDriver),
}

/// A driver that reaches both servers through links of its own. Dropping it is a crash.
pub(crate) struct Consumer {
    // The links are dropped first, so that the servers hear nothing from the Rust driver's destructors.
    pub(crate) database: Link,
    pub(crate) broker: Link,
    pub(crate) driver: Driver,
    _pooler: Option<Pooler>,
}

impl Subject {
    pub(crate) fn new(kind: Loop, scenario: &str) -> Result<Self> {
        Ok(Self { kind, mode: Mode::choose(scenario, kind as usize)? })
    }

    /// The same loop with this many workers, and a transaction for each message.
    pub(crate) fn with_workers(self, workers: usize) -> Self {
        Self { mode: Mode { workers, batch_size: 1, ..self.mode }, ..self }
    }

    pub(crate) async fn start(self, env: &TestEnv) -> Result<Consumer> {
        self.start_with(env, |_| {}).await
    }

    pub(crate) async fn start_with(
        self,
        env: &TestEnv,
        adjust: impl FnOnce(&mut DriverSettings),
    ) -> Result<Consumer> {
        let port = env.scope.addresses().postgres_port;
        if !self.mode.pooled {
            return self.start_at(env, port, adjust).await;
        }
        let pooler = Pooler::start(port, &env.role, PASSWORD, "").await?;
        let consumer = self.start_at(env, pooler.port(), adjust).await?;
        Ok(Consumer { _pooler: Some(pooler), ..consumer })
    }

    /// Starts a loop that finds PostgreSQL, or a pooler of the scenario's own, on this port.
    pub(crate) async fn start_at(
        self,
        env: &TestEnv,
        port: u16,
        adjust: impl FnOnce(&mut DriverSettings),
    ) -> Result<Consumer> {
        let Mode { workers, batch_size, prefetch, .. } = self.mode;
        let database = Link::start(port, Protocol::Postgres)?;
        let broker = Link::start(env.scope.addresses().rabbitmq_port, Protocol::Amqp)?;
        let mut settings = DriverSettings {
            queue: env.queue.name().to_owned(),
            database_url: database.through(&env.database_url()),
            amqp_url: broker.through(env.queue.url()),
            prefetch,
            workers,
            batch_size,
            batch_wait: Duration::from_millis(10),
            retry_for: None,
            partitions: 0,
            statement_timeout: None,
            handler_timeout: None,
            variable: None,
        };
        adjust(&mut settings);
        Ok(Consumer { database, broker, driver: self.start_driver(settings).await?, _pooler: None })
    }

    /// Builds the driver if necessary, and returns its command. A Rust driver has none.
    pub(crate) async fn build(self) -> Result<Option<Command>> {
        let (language, line) = match self.kind {
            Loop::Python => (Language::Python, ".venv/bin/python driver.py"),
            Loop::Asyncio => (Language::Python, ".venv/bin/python driver.py asyncio"),
            Loop::TypeScript => (Language::TypeScript, "node driver.mjs"),
            Loop::Go => (Language::Go, "./driver"),
            Loop::Java => (
                Language::Java,
                r#"java -cp "driver:target/dependency/*${METRICS_PORT:+:telemetry/*}" postrider.Driver"#,
            ),
            Loop::Rust => return Ok(None),
        };
        Ok(Some(match self.mode.variant {
            Variant::Plain => Project::of_library(language).await?.program(line),
            Variant::Released => Project::of_release(language).await?.program(line),
            Variant::Adapter(adapter) => adapter.driver().await?,
            Variant::Sqlx => bail!("only the Rust loop can use sqlx"),
        }))
    }

    async fn start_driver(self, settings: DriverSettings) -> Result<Driver> {
        let Some(mut command) = self.build().await? else {
            rust_log::restart();
            return Ok(Driver::Task(match self.mode.variant {
                Variant::Sqlx => RustDriver::start_sqlx(settings),
                _ => RustDriver::start(settings),
            }));
        };
        command
            .envs(settings.variable)
            .env("QUEUE", settings.queue)
            .env("DATABASE_URL", settings.database_url)
            .env("AMQP_URL", settings.amqp_url)
            .env("PREFETCH", settings.prefetch.to_string())
            .env("RETRY_FOR_MS", settings.retry_for.unwrap_or_default().as_millis().to_string())
            .env("PARTITIONS", settings.partitions.to_string())
            .env(
                "STATEMENT_TIMEOUT_MS",
                settings.statement_timeout.unwrap_or_default().as_millis().to_string(),
            )
            .env("HANDLER_TIMEOUT_MS", settings.handler_timeout.unwrap_or_default().as_millis().to_string())
            .env("WORKERS", settings.workers.to_string())
            .env("BATCH_SIZE", settings.batch_size.to_string())
            .env("BATCH_WAIT_MS", settings.batch_wait.as_millis().to_string());
        Ok(Driver::Process(Program(Worker::start(command)?)))
    }
}

impl Loop {
    pub(crate) const ALL: [Self; 6] =
        [Self::Python, Self::Asyncio, Self::TypeScript, Self::Go, Self::Java, Self::Rust];

    /// The loops that `CONFORMANCE_LOOP` lists, such as `python,go`, or all of them.
    pub(crate) fn selected() -> Result<Vec<Self>> {
        let Ok(names) = std::env::var("CONFORMANCE_LOOP") else { return Ok(Self::ALL.into()) };
        names.split(',').map(Self::parse).collect()
    }

    pub(crate) fn parse(name: &str) -> Result<Self> {
        let found = Self::ALL.into_iter().find(|kind| format!("{kind:?}").eq_ignore_ascii_case(name));
        found.with_context(|| format!("unknown loop {name:?}: choose from {:?}", Self::ALL))
    }
}

impl Consumer {
    pub(crate) async fn wait_connected(&self) -> Result<()> {
        eventually("a broker connection", LIMIT, async || {
            Ok((self.broker.connections().await? > 0).then_some(()))
        })
        .await
    }

    /// Waits until the driver has printed a line that contains `text`.
    pub(crate) async fn wait_line(&self, text: &str) -> Result<()> {
        match &self.driver {
            Driver::Process(program) => program.0.wait_log(text, LIMIT).await.map(drop),
            Driver::Task(task) => {
                eventually(text, LIMIT, async || Ok(task.output.contains(text).then_some(()))).await
            }
        }
    }

    /// Waits until the driver's latest status is `ready` or has this reason, and returns the line.
    pub(crate) async fn wait_status(&self, status: &str) -> Result<String> {
        let prefix = format!("status {status}");
        eventually(&prefix, LIMIT, async || {
            Ok(self.lines("status ").pop().filter(|line| line.starts_with(&prefix)))
        })
        .await
    }

    /// The lines that the driver has printed so far and that start with `prefix`.
    pub(crate) fn lines(&self, prefix: &str) -> Vec<String> {
        let lines = match &self.driver {
            Driver::Process(program) => program.0.log(),
            Driver::Task(task) => task.output.lines(),
        };
        lines.into_iter().filter(|line| line.starts_with(prefix)).collect()
    }

    /// The library's warnings and errors. For a process, they are mixed with the driver's own lines.
    pub(crate) fn log(&self) -> Vec<String> {
        match &self.driver {
            Driver::Process(program) => program.0.log(),
            Driver::Task(_) => rust_log::lines(),
        }
    }

    /// How many lines of the log contain `text`. Some loggers escape quotes, so backslashes are ignored.
    pub(crate) fn count_logged(&self, text: &str) -> usize {
        self.log().iter().filter(|line| line.replace('\\', "").contains(text)).count()
    }

    pub(crate) async fn wait_logged(&self, text: &str) -> Result<()> {
        eventually(text, LIMIT, async || Ok((self.count_logged(text) > 0).then_some(()))).await
    }

    pub(crate) fn has_crashed(&mut self) -> Result<bool> {
        Ok(match &mut self.driver {
            Driver::Process(program) => program.0.status()?.is_some(),
            Driver::Task(task) => task.output.contains("crashed"),
        })
    }

    /// Sends SIGSTOP. The stalled links stand in for it if the driver is not a process.
    pub(crate) fn freeze(&self) -> Result<()> {
        self.database.stall();
        self.broker.stall();
        match &self.driver {
            Driver::Process(program) => program.0.freeze(),
            Driver::Task(_) => Ok(()),
        }
    }

    /// Keeps the driver from running any code for some time. For the Rust driver, this blocks the caller's thread.
    pub(crate) async fn pause(&self, duration: Duration) -> Result<()> {
        let Driver::Process(program) = &self.driver else {
            std::thread::sleep(duration);
            return Ok(());
        };
        program.0.freeze()?;
        sleep(duration).await;
        let mut resume = Command::new("sh");
        resume.args(["-c", &format!("kill -CONT {}", program.0.pid())]);
        run(resume).await
    }

    /// Asks the loop to stop and waits until it has returned.
    pub(crate) async fn stop(self) -> Result<()> {
        match self.driver {
            Driver::Task(task) => task.stop().await,
            Driver::Process(mut program) => {
                program.stop().await?;
                program.0.wait_log("driver stopped", LIMIT).await.map(drop)
            }
        }
    }
}
