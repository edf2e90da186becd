//! Describes and writes the backlog of a throughput case.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::Sql;
use testenv::consumer::QueueKind;
use tokio::time::timeout;
use tokio_postgres::types::PgLsn;
use xtask::digits::thousands;

use super::env::wal_position;

const LIMIT: Duration = Duration::from_mins(30);

/// The start of an insert that selects from the columns `n`, `aggregate` and `payload`.
pub(super) const OUTBOX: &str =
    "postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
    select 'order', aggregate, 'placed', payload, n";
/// The same for the poller's table.
pub(super) const POLLER_OUTBOX: &str =
    "public.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
    select 'order', aggregate, 'placed', payload, n";
/// The same for Debezium's table.
pub(super) const DEBEZIUM_OUTBOX: &str =
    "public.outbox select gen_random_uuid(), 'order', aggregate, 'placed', payload::jsonb";

/// What the application pays for an event, without network or disk waits.
pub(super) struct WriteCost {
    pub(super) us_per_event: f64,
    pub(super) wal_bytes_per_event: f64,
}

/// The parameters of one throughput case.
#[derive(Clone, Copy, Debug, PartialEq)]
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
    /// If set, one additional aggregate has one in this many events.
    pub(super) busy: Option<u32>,
    /// `rabbitmq.events_per_key`, or `None` for `outbox.ordered = false`.
    pub(super) per_key: Option<u32>,
}

impl Case {
    /// The default workload.
    pub(super) fn new(events: u32) -> Self {
        Self {
            queue: QueueKind::Quorum,
            events,
            rows: 1,
            aggregates: 10_000,
            bytes: 300,
            busy: None,
            per_key: Some(1),
        }
    }

    /// The number of events per round trip that per-aggregate ordering allows if the events are spread evenly.
    pub(super) fn out(&self) -> u32 {
        self.per_key.map_or(u32::MAX, |per_key| self.busy.unwrap_or(self.aggregates).saturating_mul(per_key))
    }

    /// The same for the backlog that was written. Its busiest aggregate decides how many round trips are needed.
    pub(super) async fn order_limit(&self, sql: &Sql) -> Result<Option<f64>> {
        let Some(per_key) = self.per_key else { return Ok(None) };
        let query =
            "select count(*)::float8 from postrider.outbox group by aggregate_id order by 1 desc limit 1";
        let busiest: f64 = sql.query_one(query, &[]).await.context("find the busiest aggregate")?.get(0);
        Ok(Some(f64::from(self.events) / (busiest / f64::from(per_key)).ceil()))
    }

    /// Shortens a case that is limited by round trips, so that it takes about as long as the others.
    pub(super) fn shortened(self, rtt_ms: u32) -> Self {
        let round_trips = (self.events / 25 / (rtt_ms + 1)).max(20);
        Self { events: self.events.min(round_trips.saturating_mul(self.out()).max(self.rows)), ..self }
    }

    pub(super) fn us_per_event(&self, time: Duration) -> f64 {
        time.as_secs_f64() * 1e6 / f64::from(self.events)
    }

    /// Writes the events to `table` with asynchronous commits. Returns the end of the WAL and the cost.
    pub(super) async fn write(&self, sql: &Sql, table: &str) -> Result<(PgLsn, WriteCost)> {
        let Self { events, rows, aggregates, bytes, busy, .. } = self;
        let is_busy = busy.map_or_else(|| "false".to_owned(), |every| format!("n % {every} = 0"));
        ensure!(events % rows == 0, "write {events} events: the count must be a multiple of {rows}");
        let block = format!(
            "do $$
            begin
                for t in 0 .. {events} / {rows} - 1 loop
                    insert into {table} from (
                        select n, to_json(lpad(n::text, {bytes} - 2, '0')) as payload,
                               case when {is_busy} then 'busy'
                                    else ((hashint4(n) & 2147483647) % {aggregates})::text end as aggregate
                          from generate_series(t * {rows}, (t + 1) * {rows} - 1) n) event;
                    commit;
                end loop;
            end $$"
        );
        sql.batch_execute("set synchronous_commit = off").await.context("set synchronous_commit")?;
        let (wal, started) = (wal_position(sql).await?, Instant::now());
        let written = timeout(LIMIT, sql.batch_execute(&block)).await.context("write the events in time")?;
        written.context("write the events")?;
        let cost = WriteCost {
            us_per_event: self.us_per_event(started.elapsed()),
            wal_bytes_per_event: (wal_position(sql).await? - wal) / f64::from(*events),
        };
        let end = sql.query_one("select pg_current_wal_insert_lsn()", &[]).await?.get(0);
        // Run maintenance now, so that it does not disturb a measurement.
        for statement in ["vacuum (analyze)", "checkpoint"] {
            sql.batch_execute(statement).await.with_context(|| format!("run {statement}"))?;
        }
        Ok((end, cost))
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, events, rows, aggregates, bytes, busy, per_key } = *self;
        let queue = match queue {
            QueueKind::Classic => "classic",
            QueueKind::Quorum => "quorum",
        };
        let transactions = if rows == 1 { "one row".to_owned() } else { format!("{} rows", thousands(rows)) };
        let (events, aggregates, bytes) = (thousands(events), thousands(aggregates), thousands(bytes));
        let busy = busy.map_or_else(String::new, |every| format!(", a busy one with 1 in {every} events"));
        let at_once = match per_key {
            None => ", unordered".to_owned(),
            Some(1) => String::new(),
            Some(per_key) => format!(", {per_key} of each at once"),
        };
        write!(
            f,
            "{queue} queue: {events} events of {bytes} bytes, {transactions} per transaction, {aggregates} aggregates{busy}{at_once}"
        )
    }
}
