//! Writes individual events, and records slot positions and commits for the oracle.

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Consumer;
use testenv::oracle::{Commits, Slot};
use tokio_postgres::types::ToSql;

use super::scenario::{LIMIT, Scenario};

/// The name of the oracle's own slot and publication.
const ORACLE: &str = "oracle";

/// An event that a test writes in addition to the background workload.
#[derive(Clone, Copy)]
pub(crate) struct TestEvent<'a> {
    /// The aggregate id. The aggregate type is always `single`.
    pub(crate) aggregate: &'a str,
    /// The sequence number within the aggregate, starting at 1.
    pub(crate) seq: i64,
    /// Overrides the configured exchange.
    pub(crate) exchange: Option<&'a str>,
    /// Overrides the default routing key, `single.placed`.
    pub(crate) routing_key: Option<&'a str>,
    /// `None` writes NULL.
    pub(crate) event_type: Option<&'a str>,
    /// Headers, a JSON object.
    pub(crate) headers: Option<&'a str>,
    /// The size of the payload, at least thirty bytes.
    pub(crate) payload_bytes: i32,
}

impl<'a> TestEvent<'a> {
    /// A valid event that uses the configured route.
    pub(crate) fn new(aggregate: &'a str, seq: i64) -> Self {
        Self {
            aggregate,
            seq,
            exchange: None,
            routing_key: None,
            event_type: Some("placed"),
            headers: None,
            payload_bytes: 30,
        }
    }
}

impl Scenario {
    /// The Erlang process ids of the relay's broker connections. They change when it reconnects.
    pub(crate) async fn connections(&self) -> Result<Vec<String>> {
        let list = self.servers.rabbitmq.ctl().run(&["list_connections", "pid", "client_properties"]).await?;
        let ours = format!("postrider {}", self.env.name());
        let pid = |line: &str| line.split_whitespace().next().unwrap_or_default().to_owned();
        Ok(list.lines().filter(|line| line.contains(&ours)).map(pid).collect())
    }

    /// Waits until the slot is inactive and publishes a fault marker, which allows duplicates above the slot's
    /// position.
    pub(crate) async fn add_fault_marker_when_inactive(&mut self) -> Result<Slot> {
        let slot = Slot::wait_free(&*self.env.sql().await?, self.env.name(), LIMIT).await?;
        self.env.queue.add_fault_marker(slot.confirmed_flush_lsn).await?;
        Ok(slot)
    }

    /// Commits one event and returns its message id.
    pub(crate) async fn write_event(&self, event: &TestEvent<'_>) -> Result<String> {
        let statement = "with event as (
                 insert into postrider.outbox
                        (aggregate_type, aggregate_id, event_type, payload, aggregate_seq, exchange, routing_key,
                         headers)
                 values ('single', $1, $5, (rpad('{ \"alone\":\"', $6 - 3, 'x') || '\" }')::json, $2, $3, $4,
                         $7::text::jsonb)
                 returning id, aggregate_type, aggregate_id, aggregate_seq, payload
             )
             insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
             select id, aggregate_type, aggregate_id, aggregate_seq, payload::text from event
             returning id::text";
        let TestEvent { aggregate, seq, exchange, routing_key, event_type, headers, payload_bytes } = event;
        let sql = self.env.sql().await?;
        let values: [&(dyn ToSql + Sync); 7] =
            [aggregate, seq, exchange, routing_key, event_type, payload_bytes, headers];
        let row = sql.query_one(statement, &values).await;
        Ok(row.context("write an event")?.get(0))
    }

    /// Writes `count` events in one transaction, with consecutive aggregate ids starting at `from`.
    pub(crate) async fn write_events(&self, from: i32, count: i32) -> Result<()> {
        let statement = "with event as (
                insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
                select 'single', n::text, 'placed', '{ \"alone\":1 }', 1
                  from generate_series($1::int, $1::int + $2::int - 1) n
                returning id, aggregate_type, aggregate_id, aggregate_seq, payload
            )
            insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
            select id, aggregate_type, aggregate_id, aggregate_seq, payload::text from event";
        let sql = self.env.sql().await?;
        sql.execute(statement, &[&from, &count]).await.context("write single events").map(drop)
    }

    /// Starts recording commit LSNs through a separate slot and publication.
    pub(crate) async fn watch_commits(&self) -> Result<()> {
        let sql = self.env.sql().await?;
        sql.batch_execute(&format!("create publication {ORACLE} for table postrider.outbox"))
            .await
            .context("create the oracle's publication")?;
        Commits::watch(&sql, &self.env.scope.named(ORACLE)).await
    }

    /// The commits since [`Self::watch_commits`].
    pub(crate) async fn commits(&self) -> Result<Commits> {
        Commits::read(&*self.env.sql().await?, &self.env.scope.named(ORACLE), ORACLE).await
    }

    /// Checks that `slot` has not passed any event that the consumer has not received.
    pub(crate) async fn ensure_nothing_passed(&self, slot: &Slot, consumer: &Consumer) -> Result<()> {
        let passed =
            slot.passed_undelivered(&self.env.truth().await?, &self.commits().await?, &consumer.deliveries());
        ensure!(
            passed.is_empty(),
            "the slot passed {} undelivered events, starting with {}",
            passed.len(),
            passed[0]
        );
        Ok(())
    }
}
