//! A service with its own table, relay, exchange and queue, in a database that it shares.

use anyhow::Result;
use testenv::consumer::{Queue, QueueKind};
use testenv::oracle::Slot;
use testenv::relay::Program;
use testenv::{Source, postgres};

use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

pub(super) struct Service<'a> {
    env: &'a TestEnv,
    table: &'static str,
    /// The name of its slot, publication, exchange and queue.
    pub(super) name: String,
    pub(super) admin: Program,
    queue: Queue,
}

impl<'a> Service<'a> {
    /// Creates the table and the queue. All services use the same ids and aggregates.
    pub(super) async fn new(env: &'a TestEnv, table: &'static str) -> Result<Self> {
        env.execute(&format!(
            "create table {table} (id bigserial primary key, aggregate_type text default 'customer', aggregate_id text,
               event_type text default '{table}', payload json, headers jsonb, occurred_at timestamptz default now(), due timestamptz)"
        ))
        .await?;
        let name = env.scope.named(table);
        let queue = Queue::bound(&env.scope.amqp_url(), &name, QueueKind::Classic, &name).await?;
        let admin = ["postgres.slot", "postgres.publication", "rabbitmq.exchange"]
            .into_iter()
            .fold(env.admin.clone(), |program, key| program.set(key, &name))
            .set("outbox.table", table)
            .set("outbox.due", "due");
        Ok(Self { env, table, name, admin, queue })
    }

    /// Sets up the relay and an operator's role, and returns the warnings of `init`.
    pub(super) async fn init(&self, source: Source) -> Result<String> {
        let (_, warnings) = expect(&self.admin, &format!("init --source {source}"), 0).await?;
        self.env.grant().await?;
        let (Self { name, table, .. }, password) = (self, postgres::fast_password("relay-secret"));
        self.env
            .execute(&format!(
                "create role {name} login password '{password}' in role OPERATOR_ROLE;
                 grant select, delete on {table} to {name}"
            ))
            .await?;
        Ok(warnings)
    }

    pub(super) fn operator(&self) -> Program {
        self.admin.clone().set("postgres.url", self.env.scope.postgres_url(&self.name, "relay-secret"))
    }

    /// Runs the relay until it has delivered or stored everything.
    pub(super) async fn catch_up(&self) -> Result<()> {
        let mut relay = RelayProcess::start(&self.admin.clone().set("postgres.url", self.env.relay_url()))?;
        relay.wait_ready(LIMIT).await?;
        Slot::wait_caught_up(&self.env.sql, &self.name, LIMIT).await?;
        relay.expect_drain().await?;
        Slot::wait_free(&self.env.sql, &self.name, LIMIT).await.map(drop)
    }

    /// Leaves the relay stopped, with the event 1 delivered, 2 scheduled, 3 quarantined, 4 unread, and 5 unread behind 3.
    pub(super) async fn fill(&self) -> Result<()> {
        let insert = format!("insert into {} (aggregate_id, due, headers) values", self.table);
        let read = r#"('42', null, null), ('42', now() + '1 day', null), ('7', null, '{"nested": []}')"#;
        self.env.execute(&format!("{insert} {read}")).await?;
        self.catch_up().await?;
        self.env.execute(&format!("{insert} ('42', null, null), ('7', null, null)")).await
    }

    /// Everything that the database holds for this service.
    pub(super) async fn state(&self) -> Result<String> {
        let Self { name, table, .. } = self;
        self.env
            .text(&format!(
                r"select string_agg(line, E'\n' order by line) from (
                    select o::text from {table} o
                    union all select q::text from postrider.quarantine q where slot = '{name}'
                    union all select r::text from postrider.relay r where slot = '{name}'
                    union all select c::text from postrider.command c where argument ->> 'slot' = '{name}'
                    union all select c::text from postrider.cancellation c
                    union all select confirmed_flush_lsn::text from pg_replication_slots where slot_name = '{name}'
                    union all select tablename::text from pg_publication_tables where pubname = '{name}'
                    union all select tgrelid::regclass::text from pg_trigger where tgname like '%{name}') lines (line)"
            ))
            .await
    }

    /// Empties the queue, and returns the table and the id of each distinct event.
    pub(super) async fn received(&self) -> Result<Vec<String>> {
        let mut events = Vec::new();
        while let Some(message) = self.queue.take().await? {
            events.push(format!(
                "{} {}",
                message.routing_key.trim_start_matches("customer."),
                message.message_id()
            ));
        }
        events.sort();
        events.dedup();
        Ok(events)
    }
}
