//! An old database whose dimensions can each be multiplied by ten, and the server's counts of what is done in it.

use anyhow::Result;
use postrider_postgres::{RelayTarget, Server};
use testenv::{Postgres, PostgresOptions, Source, eventually};

use crate::support::{LIMIT, TestEnv, expect};

/// Something that accumulates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dimension {
    Rows,
    StoredEvents,
    Cancellations,
    Timers,
    InboxRows,
    Partitions,
    Tenants,
}

impl Dimension {
    /// The size before it is multiplied.
    pub(super) fn base(self) -> u32 {
        match self {
            Self::Rows | Self::InboxRows => 2000,
            Self::StoredEvents | Self::Cancellations | Self::Timers => 300,
            Self::Partitions => 4,
            // With fewer tables, the fixed cost of a command hides a cost that grows with their square.
            Self::Tenants => 5,
        }
    }
}

/// The totals of `pg_stat_statements`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Cost {
    pub(super) statements: i64,
    /// Shared buffers that were hit or read.
    pub(super) buffers: i64,
}

/// The indexes that the manual recommends.
const INDEXES: &str = "
create index on postrider.outbox (occurred_at);
create index on postrider.outbox (due_at) where due_at is not null;
create index on postrider.outbox (aggregate_type, aggregate_id)";

pub(super) struct OldDatabase {
    pub(super) env: TestEnv,
    tables: Vec<String>,
}

/// Starts a server on which nothing runs in the background. Its cache is small, so that the tables are large by comparison.
pub(super) async fn start_server() -> Result<Postgres> {
    let settings = [
        ("shared_preload_libraries", "pg_stat_statements"),
        ("autovacuum", "off"),
        ("shared_buffers", "16MB"),
    ];
    let settings = settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Postgres::start(PostgresOptions { fsync: false, settings, ..PostgresOptions::for_source(Source::Wal) })
        .await
}

impl OldDatabase {
    /// Creates an empty database. The outbox has daily partitions if `is_partitioned`.
    pub(super) async fn new(server: &Postgres, is_partitioned: bool) -> Result<Self> {
        let env = TestEnv::uninitialized_on(server, "aging").await?;
        if is_partitioned {
            env.execute(&expect(&env.admin, "sql outbox_partitioned", 0).await?.0).await?;
            env.execute("select postrider.create_outbox_partitions(9, now() - interval '1 day')").await?;
        }
        for command in ["init --source wal", "init --inbox"] {
            expect(&env.admin, command, 0).await?;
        }
        env.execute(&format!("create extension pg_stat_statements; {INDEXES}")).await?;
        Ok(Self { env, tables: vec!["postrider.outbox".to_owned()] })
    }

    pub(super) fn server(&self) -> Result<Server> {
        Ok(Server::parse(&self.env.scope.admin_url())?)
    }

    pub(super) fn target(&self) -> Result<RelayTarget> {
        let tables = self.tables.iter().map(|table| table.parse()).collect::<Result<_, _>>()?;
        Ok(RelayTarget::new(self.env.name(), self.env.name(), tables)?)
    }

    /// Adds the items `first..=last` of a dimension. No event is due, expired, or younger than two hours.
    pub(super) async fn grow(&mut self, dimension: Dimension, first: u32, last: u32) -> Result<()> {
        let (slot, series) = (self.env.name(), format!("generate_series({first}, {last}) n"));
        let events = |kind: &str, due: &str| {
            format!(
                "insert into postrider.outbox (id, aggregate_type, aggregate_id, event_type, payload, occurred_at, due_at)
                 select md5('{kind}' || n)::uuid, '{kind}', n, 'placed', to_json(repeat('x', 200)),
                   now() - interval '20 hours' + n * interval '1 second', {due} from {series}"
            )
        };
        let stored = |kind: &str, lsn: u32, state: &str, reason: &str| {
            format!(
                "insert into postrider.quarantine (slot, commit_lsn, index, state, scope, reason, detail, attempts, aggregate_key,
                   aggregate_type, aggregate_id, exchange, routing_key, message_id, outbox_id, event_type, timestamp_s, body,
                   committed_at, due_at)
                 select '{slot}', '0/{lsn}', n, '{state}', 'event', '{reason}', '', 0, uuid_send(id), aggregate_type,
                   aggregate_id, '{slot}', 'key', id, id, event_type, floor(extract(epoch from occurred_at)),
                   convert_to(payload::text, 'UTF8'), occurred_at, due_at
                 from {series} join postrider.outbox on id = md5('{kind}' || n)::uuid"
            )
        };
        let next_month = "now() + interval '30 days'";
        let statements = match dimension {
            Dimension::Rows => vec![events("order", "null")],
            Dimension::StoredEvents => {
                vec![events("failed", "null"), stored("failed", 1, "delivered", "unrouted")]
            }
            Dimension::Cancellations => vec![
                events("cancelled", next_month),
                stored("cancelled", 2, "cancelled", "scheduled"),
                format!(
                    "insert into postrider.cancellation (outbox_id) select md5('cancelled' || n)::uuid from {series}"
                ),
            ],
            Dimension::Timers => vec![
                events("timer", next_month),
                stored("timer", 3, "scheduled", "scheduled"),
                format!(
                    "insert into postrider.timer (key, outbox_id, due_at)
                     select int4send(n), md5('timer' || n)::uuid, {next_month} from {series}"
                ),
            ],
            Dimension::InboxRows => vec![format!(
                "insert into postrider.inbox (consumer, message_id, status, completed_at)
                 select 'billing', n, 'completed', now() from {series}"
            )],
            Dimension::Partitions => {
                vec![format!(
                    "select postrider.create_outbox_partitions(0, now() - (n + 1) * interval '1 day') from {series}"
                )]
            }
            Dimension::Tenants => {
                let tables: Vec<_> = (first..=last).map(|n| format!("public.tenant_{n}")).collect();
                let create = |table: &String| {
                    format!(
                        "create table {table} (like postrider.outbox including all); alter table {table} drop due_at;
                         alter publication {slot} add table {table}"
                    )
                };
                let statements = tables.iter().map(create).collect();
                self.tables.extend(tables);
                self.env.set("outbox.table", &self.tables.join(","));
                statements
            }
        };
        self.env.execute(&statements.join(";")).await
    }

    /// Adds rows that are older than any retention period.
    pub(super) async fn add_expired_rows(&self, rows: u32) -> Result<()> {
        self.env
            .execute(&format!(
                "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, occurred_at, insert_order)
                 select 'expired', n, 'placed', '2020-01-01Z', 1.5e15 from generate_series(1, {rows}) n"
            ))
            .await
    }

    /// Leaves the database as if a relay had passed everything, and autovacuum had run.
    pub(super) async fn settle(&self) -> Result<()> {
        let (env, slot) = (&self.env, self.env.name());
        env.execute(&format!(
            "select postrider.check_coverage('{slot}', '{{{}}}', 'record')",
            self.tables.join(",")
        ))
        .await?;
        let xid = env.text("select pg_current_xact_id()::text").await?;
        let has_passed = format!(
            "select (postrider.full_xid(catalog_xmin) > {xid})::text from pg_replication_slots where slot_name = '{slot}'"
        );
        eventually("the slot to pass all rows", LIMIT, async || {
            env.execute("checkpoint").await?;
            expect(&env.admin, "slot advance --to end --yes", 0).await?;
            Ok((env.text(&has_passed).await? == "true").then_some(()))
        })
        .await?;
        // Only the ranges that `slot advance` has skipped have rows.
        env.execute(&format!(
            "update postrider.relay set confirmed_xid = '{xid}',
               skipped = jsonb_path_query_array(skipped, '$[*] ? (@.empty == true)')"
        ))
        .await?;
        env.execute("vacuum analyze").await
    }

    /// Counts what the server does for `work`.
    pub(super) async fn cost(&self, work: impl Future<Output = Result<()>>) -> Result<Cost> {
        self.env.execute("select pg_stat_statements_reset()").await?;
        Box::pin(work).await?;
        let totals = "select coalesce(sum(calls), 0)::bigint, coalesce(sum(shared_blks_hit + shared_blks_read), 0)::bigint
            from pg_stat_statements where query not like '%pg_stat_statements%'";
        let row = self.env.sql.query_one(totals, &[]).await?;
        Ok(Cost { statements: row.get(0), buffers: row.get(1) })
    }
}
