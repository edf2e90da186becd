//! The application's database, which can move between two clusters.

use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;

use super::queues::PROBE;
use crate::model::reference::EventId;
use crate::model::step::{Aggregate, Route, Setup, Shape, Table};
use crate::postgres::fast_password;
use crate::process::seed;
use crate::{LIMIT, Postgres, PostgresOptions, Source, Sql, eventually};

const NAME: &str = "shop";
const PASSWORD: &str = "model-secret";

pub(super) const ADMIN: &str = "shop_admin";
pub(super) const RELAY: &str = "postrider_relay";
pub(super) const OPERATOR: &str = "postrider_operator";
/// This login has only what `consumers apply --operator` grants.
pub(super) const ON_CALL: &str = "shop_on_call";
pub(super) const WRITER: &str = "postrider_writer";

/// The cluster that has the database, and a spare one once a restore has needed it.
#[derive(Debug)]
pub(in crate::model) struct Clusters {
    current: Postgres,
    spare: Option<Postgres>,
}

impl Clusters {
    pub(in crate::model) async fn start() -> Result<Self> {
        Ok(Self { current: start_cluster().await?, spare: None })
    }

    pub(super) fn url(&self, role: &str) -> String {
        self.current.url(role, PASSWORD, NAME)
    }

    pub(super) async fn connect(&self, role: &str) -> Result<Sql> {
        eventually("a connection to the database", LIMIT, async || {
            Ok(Sql::connect(&self.url(role)).await.ok())
        })
        .await
    }

    /// Replaces the database by an empty one. No relay may be running.
    pub(super) async fn reset(&self, source: Source) -> Result<()> {
        let sql = self.current.connect("postgres").await?;
        // This fails until the walsenders have released their slots.
        let drop = format!("drop database if exists {NAME} with (force)");
        eventually("the database to be dropped", LIMIT, async || Ok(sql.batch_execute(&drop).await.ok()))
            .await?;
        sql.batch_execute(&format!("create database {NAME}")).await?;
        let attribute = if source == Source::Wal { "replication" } else { "noreplication" };
        Ok(sql.batch_execute(&format!("alter role {RELAY} {attribute}")).await?)
    }

    pub(super) async fn crash(&self) -> Result<()> {
        self.current.crash().await
    }

    /// Dumps the database without its privileges, and restores it into the other cluster.
    pub(super) async fn restore(&mut self, source: Source) -> Result<()> {
        let dump = self.current.socket_folder().join("dump.sql");
        let run = async |server: &Postgres, program: &str, arguments: &[&str]| {
            let mut command = Command::new(server.bin().join(program));
            command
                .args(arguments)
                .args(["--dbname", &server.url(ADMIN, PASSWORD, NAME), "--file"])
                .arg(&dump);
            let done = tokio::time::timeout(LIMIT, command.kill_on_drop(true).output()).await??;
            ensure!(done.status.success(), "run {program}: {}", String::from_utf8_lossy(&done.stderr));
            Ok(())
        };
        run(&self.current, "pg_dump", &["--no-privileges"]).await?;
        let next = match self.spare.take() {
            Some(spare) => spare,
            None => start_cluster().await?,
        };
        self.spare = Some(std::mem::replace(&mut self.current, next));
        self.reset(source).await?;
        run(&self.current, "psql", &["--no-psqlrc", "--quiet", "--set", "ON_ERROR_STOP=1"]).await
    }
}

async fn start_cluster() -> Result<Postgres> {
    // A crash of the server keeps the operating system's cache, so it loses nothing without `fsync`.
    let settings = ["autovacuum", "jit"].map(|name| (name.to_owned(), "off".to_owned())).into();
    let options = PostgresOptions { fsync: false, settings, ..PostgresOptions::for_source(Source::Wal) };
    let server = Postgres::start(options).await?;
    let (sql, password) = (server.connect("postgres").await?, fast_password(PASSWORD));
    for role in [ADMIN, RELAY, OPERATOR, ON_CALL, WRITER] {
        sql.batch_execute(&format!("create role {role} login password '{password}'")).await?;
    }
    sql.batch_execute(&format!("alter role {ADMIN} superuser")).await?;
    Ok(server)
}

/// Builds the application's statements for its outbox table.
#[derive(Clone, Copy)]
pub(super) struct Outbox {
    pub(super) table: &'static str,
    id: &'static str,
    is_own: bool,
}

impl Outbox {
    pub(super) fn of(setup: &Setup) -> Self {
        match setup.table {
            Table::Own => Self { table: "public.events", id: "event_id", is_own: true },
            Table::Standard | Table::Partitioned => {
                Self { table: "postrider.outbox", id: "id", is_own: false }
            }
        }
    }

    /// Inserts one row with each of `ids`. `due` is an SQL expression.
    pub(super) fn insert(
        self,
        ids: &[String],
        aggregate: &str,
        event_type: &str,
        shape: Shape,
        due: &str,
    ) -> String {
        let headers = if shape == Shape::Malformed { r#"'{"CC": "x"}'"# } else { "null" };
        let live = shape != Shape::Filtered;
        let insert = |id| {
            if self.is_own {
                format!(
                    "insert into public.events (event_id, customer, kind, body, extra, live, due)
                     values ('{id}', '{aggregate}', '{event_type}', '{{}}', {headers}, {live}, {due});"
                )
            } else {
                format!(
                    "select postrider.emit('order', '{aggregate}', '{event_type}', '{{}}', id => '{id}',
                       headers => {headers}, due_at => {due});"
                )
            }
        };
        ids.iter().map(insert).collect()
    }

    /// Writes an event whose row is deleted at once, so that no command finds it.
    pub(super) fn probe(self, id: &str) -> String {
        self.lasting_probe(id) + &self.delete(&[id.to_owned()])
    }

    /// Writes such an event, but keeps its row.
    pub(super) fn lasting_probe(self, id: &str) -> String {
        self.insert(&[id.to_owned()], PROBE, PROBE, Shape::Plain, "null")
    }

    /// Like [`Self::probe`], for another table with the same columns.
    pub(super) fn probe_in(self, table: &str, id: &str) -> String {
        let (columns, first) = if self.is_own {
            ("live, event_id, customer, kind, body", "true")
        } else {
            ("aggregate_type, id, aggregate_id, event_type, payload", "'order'")
        };
        format!(
            "insert into {table} ({columns}) values ({first}, '{id}', '{PROBE}', '{PROBE}', '{{}}'); delete from {table}"
        )
    }

    pub(super) fn delete(self, ids: &[String]) -> String {
        format!("delete from {} where {} in ('{}')", self.table, self.id, ids.join("', '"))
    }

    /// Postpones those of the rows that are not about to be due.
    pub(super) fn postpone(self, ids: &[String]) -> String {
        let due = if self.is_own { "due" } else { "due_at" };
        format!(
            "update {} set {due} = {due} + interval '1 day' where {} in ('{}') and {due} > now() + interval '1 second'",
            self.table,
            self.id,
            ids.join("', '")
        )
    }

    /// Removes a malformed header, and makes a filtered row match `outbox.only` and a failed one unsent.
    pub(super) fn correct(self, ids: &[String]) -> String {
        let set = if self.is_own {
            "extra = null, live = true, status = replace(status, 'failed', 'new')"
        } else {
            "headers = null"
        };
        format!("update {} set {set} where {} in ('{}')", self.table, self.id, ids.join("', '"))
    }
}

/// The id of an event, unless `postrider.schedule` chooses one. Ids do not sort in the order of their events.
pub(super) fn row_id(EventId(label, number): EventId) -> String {
    format!("{:08x}-0000-4000-8000-{:012x}", u32::MAX - u32::from(label), 0xffff - number)
}

pub(super) fn probe_id() -> String {
    format!("00000000-0000-4000-8000-{:012x}", seed::random() >> 16)
}

pub(super) fn aggregate_id(aggregate: Aggregate) -> &'static str {
    aggregate.word().trim_start_matches("order/")
}

/// Calls `postrider.schedule` and returns the id of the new event.
pub(super) async fn schedule(sql: &Sql, aggregate: Aggregate, route: Route, due: &str) -> Result<String> {
    let call = format!(
        "select postrider.schedule('order', '{}', '{route}', '{{}}', {due})::text",
        aggregate_id(aggregate)
    );
    Ok(sql.query_one(&call, &[]).await.context("call postrider.schedule")?.get(0))
}

/// An SQL expression for a point in time.
pub(super) fn timestamp(time: SystemTime) -> Result<String> {
    Ok(format!("to_timestamp({})", time.duration_since(SystemTime::UNIX_EPOCH)?.as_secs_f64()))
}
