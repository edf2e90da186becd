//! Measures how fast the relay and Debezium drain the same backlog into a quorum queue.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Queue, QueueKind};
use testenv::debezium::{Connector, Debezium};
use testenv::relay::{Program, Usage};
use testenv::{Sql, eventually};
use tokio::time::timeout;

use crate::bench::depth::Depth;
use crate::bench::env::{BenchEnv, EXCHANGE};
use crate::bench::throughput::Reading;
use crate::digits::thousands;

const LIMIT: Duration = Duration::from_secs(60);
const WRITE_LIMIT: Duration = Duration::from_secs(1800);
/// Larger batches and a shorter poll interval, which are faster than Debezium's defaults.
const TUNED: [(&str, &str); 3] =
    [("max.batch.size", "16384"), ("max.queue.size", "65536"), ("poll.interval.ms", "5")];

/// A throughput comparison on one backlog.
pub(super) struct Comparison<'a> {
    pub(super) env: &'a BenchEnv,
    /// If this is `None`, only the relay is measured.
    pub(super) debezium: Option<&'a Debezium>,
    pub(super) sql: Sql,
    pub(super) database: &'a str,
    pub(super) events: u32,
}

impl Comparison<'_> {
    /// Alternates between the programs. Returns the relay's readings and then Debezium's.
    pub(super) async fn run(&self, runs: u32) -> Result<(Vec<Reading>, Vec<Reading>)> {
        let mut slots = Vec::new();
        for run in 1..=runs {
            let (slot, other) = (format!("relay{run}"), format!("debezium{run}"));
            let program = self.env.program(self.database, &slot).set("outbox.preset", "debezium");
            program.expect(&["init"]).await?;
            if self.debezium.is_some() {
                let create = "select pg_create_logical_replication_slot($1, 'pgoutput')";
                self.sql.execute(create, &[&other]).await.context("create a slot")?;
            }
            slots.push((program, slot, other));
        }
        self.write().await?;
        let (mut relay, mut others) = (Vec::new(), Vec::new());
        for (run, (program, slot, other)) in (1..).zip(&slots) {
            let reading = self.relay(program, slot).await.context("measure the relay")?;
            eprintln!("run {run} of {runs}: relay {reading}");
            relay.push(reading);
            if let Some(debezium) = self.debezium {
                let reading = self.other(debezium, other).await.context("measure Debezium")?;
                eprintln!("run {run} of {runs}: Debezium {reading}");
                others.push(reading);
            }
        }
        Ok((relay, others))
    }

    /// Writes one row per transaction, with asynchronous commits.
    async fn write(&self) -> Result<()> {
        let block = format!(
            r#"do $$
            begin
                for n in 1 .. {} loop
                    insert into public.outbox values (gen_random_uuid(), 'order', (n * 7919 % 10000)::text, 'placed',
                        (rpad(format('{{"order": %s, "note": "', n), 298, 'x') || '"}}')::jsonb);
                    commit;
                end loop;
            end $$"#,
            self.events
        );
        self.sql.batch_execute("set synchronous_commit = off").await.context("set synchronous_commit")?;
        let written = timeout(WRITE_LIMIT, self.sql.batch_execute(&block)).await;
        written.context("write the events in time")?.context("write the events")?;
        for rest in ["vacuum (analyze) public.outbox", "checkpoint"] {
            self.sql.batch_execute(rest).await.with_context(|| format!("run {rest}"))?;
        }
        Ok(())
    }

    async fn relay(&self, program: &Program, slot: &str) -> Result<Reading> {
        let (queue, depth) = self.empty_queue().await?;
        let mut relay = program.run()?;
        let reading = self.measure(relay.pid(), slot, &depth).await;
        let reading = reading.with_context(|| format!("read its log:\n{}", relay.log_text()))?;
        relay.terminate(LIMIT).await?;
        self.close(queue, &depth, slot).await?;
        Ok(reading)
    }

    async fn other(&self, debezium: &Debezium, slot: &str) -> Result<Reading> {
        let (queue, depth) = self.empty_queue().await?;
        let connector = Connector {
            database: self.database,
            slot,
            publication: "debezium",
            exchange: EXCHANGE,
            format: "simplestring",
            properties: &TUNED,
        };
        let engine = debezium.start(&self.env.pair, &connector)?;
        let reading = self.measure(engine.pid(), slot, &depth).await;
        let reading = reading.with_context(|| format!("read its log:\n{}", engine.log().join("\n")))?;
        engine.kill().await?;
        self.close(queue, &depth, slot).await?;
        Ok(reading)
    }

    /// Measures from the first message in the queue to the last, which excludes startup time.
    async fn measure(&self, pid: u32, slot: &str, depth: &Depth) -> Result<Reading> {
        let walsender = self.env.walsender(&self.sql, slot).await?;
        depth.reach(1).await?;
        let usage = || anyhow::Ok((Usage::of(pid)?, Usage::of(walsender)?.cpu, self.env.broker_cpu()?));
        let (own, sender, broker) = usage()?;
        let rest = self.events.saturating_sub(depth.count().await?);
        let events_per_s = depth.fill(self.events).await?;
        let (own_after, sender_after, broker_after) = usage()?;
        let per_event =
            |after: Duration, before| after.saturating_sub(before).as_secs_f64() * 1e6 / f64::from(rest);
        let peak_rss = u32::try_from(own_after.peak_rss_bytes / 1024).context("measure the memory")?;
        Ok(Reading {
            events_per_s,
            own_us: per_event(own_after.cpu, own.cpu),
            walsender_us: per_event(sender_after, sender),
            broker_us: per_event(broker_after, broker),
            peak_rss_mib: f64::from(peak_rss) / 1024.0,
        })
    }

    async fn empty_queue(&self) -> Result<(Queue, Depth)> {
        let queue = self.env.queue(QueueKind::Quorum).await?;
        let depth = Depth::open(queue.url(), queue.name()).await?;
        self.env.wait_idle().await?;
        Ok((queue, depth))
    }

    /// Checks the message count, deletes the queue and waits until the slot is inactive.
    async fn close(&self, queue: Queue, depth: &Depth, slot: &str) -> Result<()> {
        let (count, events) = (depth.count().await?, self.events);
        ensure!(count == events, "validate the run: {count} messages of {events} events");
        queue.delete().await?;
        let query = "select not active from pg_replication_slots where slot_name = $1";
        eventually(format!("slot {slot} to be free"), LIMIT, async || {
            let free: bool = self.sql.query_one(query, &[&slot]).await.context("inspect the slot")?.get(0);
            Ok(free.then_some(()))
        })
        .await
    }
}

impl fmt::Display for Comparison<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "quorum queue: {} events of 300 bytes, one row per transaction, 10,000 aggregates",
            thousands(self.events)
        )
    }
}
