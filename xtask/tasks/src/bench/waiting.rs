//! `cargo xtask bench --waiting`: measures live events behind a backlog of spilled or scheduled ones.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result};
use testenv::consumer::{Consumer, Queue, QueueKind, Value};
use testenv::relay::Relay;
use testenv::{Sql, eventually};
use tokio::time::sleep;
use xtask::digits::thousands;

use super::env::BenchEnv;
use super::pace::{Steady, WARM_UP};
use super::quantile::Latency;
use super::steady::writer::Writer;

const DATABASE: &str = "waiting";
/// The queue that receives the backlog. It has no consumer.
const BACKLOG: &str = "backlog";
const LIMIT: Duration = Duration::from_secs(600);
/// The most events that are delivered to measure a rate.
const DELIVERED_MAX: u32 = 100_000;
const PUBLISHED: &str = "postrider_events_published_total";

/// The title of each case, and the SQL for the aggregate, the queue and the due time of event `n`.
const CASES: [(&str, &str, &str, &str); 3] = [
    ("busy aggregate", "0", BACKLOG, "null"),
    ("full queue", "n % 10000", "full", "null"),
    ("scheduled", "n % 10000", BACKLOG, "now() + interval '1 day'"),
];

struct Run<'a> {
    env: &'a BenchEnv,
    sql: Sql,
    relay: Relay,
    consumer: Consumer,
    steady: Steady,
}

/// Measures each selected case once for each size.
pub(super) async fn measure(
    env: &BenchEnv,
    sizes: &[u32],
    steady: Steady,
    selects: impl Fn(&str) -> bool,
) -> Result<()> {
    let url = env.pair.rabbitmq.guest_url();
    let rejects =
        [("x-max-length", Value::Long(0)), ("x-overflow", Value::Text("reject-publish".to_owned()))];
    Queue::declare(&url, "full", QueueKind::Classic, &rejects).await?;
    for (title, aggregate, queue, due) in CASES.into_iter().filter(|case| selects(case.0)) {
        for &events in sizes {
            println!("\n{title}: {} events, {} live events/s", thousands(events), steady.rate);
            let sql = env.database(DATABASE).await?;
            let backlog = Queue::declare(&url, BACKLOG, QueueKind::Quorum, &[]).await?;
            let live = env.queue(QueueKind::Quorum).await?;
            let mut relay =
                env.relay(DATABASE, DATABASE).await?.set("limits.spill_bytes", "100000000000").run()?;
            relay.wait_ready(LIMIT).await?;
            let mut run = Run { env, sql, relay, consumer: Consumer::start(&live).await?, steady };
            let delivered = events.min(DELIVERED_MAX);
            let normal = run.write("normal delivery", delivered, "n % 10000", BACKLOG, "null").await?;
            env.wait_idle().await?;
            run.live("live latency, idle", sleep(run.duration())).await?;
            let storing = run.write("storing", events, aggregate, queue, due).await?;
            sleep(WARM_UP).await;
            run.live("live latency behind the backlog", sleep(run.duration())).await?;
            if due != "null" {
                run.lateness().await?;
                run.fall_due_together(delivered, storing.min(normal)).await?;
            }
            println!("{:<36}{} MiB", "peak RSS", run.relay.usage()?.peak_rss_bytes >> 20);
            run.relay.kill().await?;
            drop(run);
            for queue in [backlog, live] {
                queue.delete().await?;
            }
            env.remove(DATABASE).await?;
        }
    }
    Ok(())
}

impl Run<'_> {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.steady.seconds.into())
    }

    /// Commits events in one transaction, and returns the rate at which the relay delivers or stores them.
    /// The last ones may stay in memory and hold the slot back, so an event behind them marks the end. A second one
    /// waits until the source has passed the WAL that storing has written.
    async fn write(&self, name: &str, events: u32, aggregate: &str, queue: &str, due: &str) -> Result<f64> {
        let insert = format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, exchange, routing_key, due_at)
             select 'backlog', ({aggregate})::text, 'placed', to_json(lpad(n::text, 298, '0')), '', '{queue}',
                    ({due})::timestamptz
               from generate_series(1, {events}) n"
        );
        let seen = self.consumer.distinct();
        self.sql.batch_execute(&insert).await.context("write the backlog")?;
        let (began, cpu) = (Instant::now(), self.relay.usage()?.cpu);
        for marker in 1..=2 {
            self.sql.batch_execute("select postrider.emit('end', '1', 'placed', '{}')").await?;
            self.consumer.wait_distinct(seen + marker, LIMIT).await?;
        }
        let rate = f64::from(events) / began.elapsed().as_secs_f64();
        let cpu_us = self.relay.usage()?.cpu.saturating_sub(cpu).as_secs_f64() * 1e6 / f64::from(events);
        println!("{name:<36}{rate:.0} events/s, relay CPU {cpu_us:.1} µs/event");
        Ok(rate)
    }

    /// Prints the latency of the events that are written while `work` runs, from the insert's response.
    async fn live<T>(&self, name: &str, work: impl Future<Output = T>) -> Result<T> {
        let (seen, distinct) = (self.consumer.count(), self.consumer.distinct());
        let writer =
            Writer::start(&self.env.pair.postgres.admin_url(DATABASE), "postrider.outbox", self.steady.rate);
        let (result, ()) = tokio::join!(work, sleep(WARM_UP));
        let written = writer.stop(0).await?;
        self.consumer.wait_distinct(distinct + written.len(), LIMIT).await?;
        let deliveries = self.consumer.since(seen);
        let arrived: HashMap<_, _> = deliveries.iter().map(|it| (it.message_id(), it.arrived)).collect();
        let took = written
            .iter()
            .map(|event| Some(arrived.get(&*event.id)?.saturating_duration_since(event.answered)));
        print_latency(name, took.collect::<Option<_>>().context("find an event at the consumer")?)?;
        Ok(result)
    }

    /// Schedules events over the following seconds, and prints how late they arrive.
    async fn lateness(&self) -> Result<()> {
        let (seen, distinct) = (self.consumer.count(), self.consumer.distinct());
        let insert = format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, due_at)
             select 'reminder', n::text, 'due', now() + (100 + n) * interval '10 ms' from generate_series(1, {}) n
             returning id::text, due_at",
            self.steady.seconds * 100
        );
        let rows = self.sql.query(&insert, &[]).await.context("schedule events")?;
        let due: HashMap<&str, SystemTime> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        self.consumer.wait_distinct(distinct + due.len(), LIMIT).await?;
        let deliveries = self.consumer.since(seen);
        let late =
            deliveries.iter().filter_map(|it| Some(it.arrived_at.duration_since(*due.get(it.message_id())?)));
        print_latency("lateness", late.collect::<Result<_, _>>().context("verify that no event is early")?)
    }

    /// Schedules events for one moment, late enough to store them first at `rate`.
    async fn fall_due_together(&self, events: u32, rate: f64) -> Result<()> {
        let delay = Duration::from_secs_f64(5.0 + 3.0 * f64::from(events) / rate);
        let due = Instant::now() + delay;
        let time = format!("now() + interval '{} ms'", delay.as_millis());
        self.write("storing events with one due time", events, "n % 10000", BACKLOG, &time).await?;
        let before = self.relay.metric(PUBLISHED).await?;
        let distinct = self.consumer.distinct();
        tokio::time::sleep_until(due.into()).await;
        let drained = eventually("the due events to be delivered", LIMIT, async || {
            let live = f64::from(u32::try_from(self.consumer.distinct() - distinct)?);
            let sent = self.relay.metric(PUBLISHED).await? - before - live;
            Ok((sent >= 0.99 * f64::from(events)).then(|| sent / due.elapsed().as_secs_f64()))
        });
        let rate = self.live("live latency while they drain", drained).await??;
        println!("{:<36}{rate:.0} events/s", "draining");
        Ok(())
    }
}

fn print_latency(name: &str, samples: Vec<Duration>) -> Result<()> {
    let Latency { p50, p99, .. } = Latency::of(samples)?;
    println!("{name:<36}p50 {p50:.1} ms, p99 {p99:.1} ms");
    Ok(())
}
