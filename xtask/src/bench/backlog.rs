//! Describes and writes the backlog of a throughput case.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;
use testenv::consumer::QueueKind;
use tokio::time::timeout;
use tokio_postgres::types::PgLsn;

use crate::digits::thousands;

const LIMIT: Duration = Duration::from_secs(1800);

/// The parameters of one throughput case.
#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) queue: QueueKind,
    /// The total number of events.
    pub(super) events: u32,
    /// Events in one transaction.
    pub(super) rows: u32,
    /// The number of aggregates. Events are assigned to them by hash.
    pub(super) aggregates: u32,
    /// The size of a payload.
    pub(super) bytes: u32,
    /// `rabbitmq.events_per_key`
    pub(super) per_key: u32,
}

impl Case {
    /// The number of unconfirmed events that per-aggregate ordering allows.
    pub(super) fn out(&self) -> u32 {
        self.aggregates.saturating_mul(self.per_key)
    }

    /// Writes the events with asynchronous commits and returns the end of the WAL.
    pub(super) async fn write(&self, sql: &Sql) -> Result<PgLsn> {
        let Self { events, rows, aggregates, bytes, .. } = self;
        ensure!(events % rows == 0, "write {events} events: the count must be a multiple of {rows}");
        let block = format!(
            "do $$
            begin
                for t in 0 .. {events} / {rows} - 1 loop
                    insert into postrider.outbox
                                (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
                    select 'order', ((hashint4(n) & 2147483647) % {aggregates})::text, 'placed',
                           to_json(lpad(n::text, {bytes} - 2, '0')), n
                      from generate_series(t * {rows}, (t + 1) * {rows} - 1) n;
                    commit;
                end loop;
            end $$"
        );
        sql.batch_execute("set synchronous_commit = off").await.context("set synchronous_commit")?;
        let written = timeout(LIMIT, sql.batch_execute(&block)).await.context("write the events in time")?;
        written.context("write the events")?;
        let end = sql.query_one("select pg_current_wal_insert_lsn()", &[]).await?.get(0);
        // Run maintenance now, so that it does not disturb a measurement.
        for statement in ["vacuum (analyze) postrider.outbox", "checkpoint"] {
            sql.batch_execute(statement).await.with_context(|| format!("run {statement}"))?;
        }
        Ok(end)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, events, rows, aggregates, bytes, per_key } = *self;
        let queue = match queue {
            QueueKind::Classic => "classic",
            QueueKind::Quorum => "quorum",
        };
        let transactions = if rows == 1 { "one row".to_owned() } else { format!("{} rows", thousands(rows)) };
        let (events, aggregates, bytes) = (thousands(events), thousands(aggregates), thousands(bytes));
        let at_once = if per_key == 1 { String::new() } else { format!(", {per_key} of each at once") };
        write!(
            f,
            "{queue} queue: {events} events of {bytes} bytes, {transactions} per transaction, {aggregates} aggregates{at_once}"
        )
    }
}
