//! `cargo xtask demo`: runs a sample shop, the relay and a consumer on real servers, and kills the relay
//! halfway.
//!
//! All figures come from PostgreSQL and the consumer, not from the relay.

mod progress;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser as _;
use testenv::consumer::Consumer;
use testenv::oracle::{Slot, Truth, Verdict, judge};
use testenv::relay::Relay;
use testenv::writer::{Load, Writer};
use testenv::{Source, Sql, install};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_postgres::Row;
use xtask::cli::{self, Cli, Task};
use xtask::digits::thousands;
use xtask::workspace;
use xtask_demo::{Fixture, SLOT};

use progress::{Latencies, Screen};

const LIMIT: Duration = Duration::from_secs(60);
/// The refresh interval of the progress line.
const TICK: Duration = Duration::from_millis(250);
/// How long the relay stays down, so that the outage is visible.
const DOWNTIME: Duration = Duration::from_secs(1);

#[tokio::main]
async fn main() -> ExitCode {
    cli::finish(run(Cli::parse().task).await.map(|()| ExitCode::SUCCESS))
}

async fn run(task: Task) -> Result<()> {
    let Task::Demo(arguments) = task else { bail!("run this command here: start it with `cargo xtask`") };
    let servers = install::available_servers()?;
    let binary = workspace::relay_binary()?;
    let fixture = Fixture::new(&binary, servers, arguments.source.parse()?).await?;
    let sql = fixture.admin().await?;
    let consumer = Consumer::start(&fixture.queue).await?;
    let mut relay = fixture.start_relay().await?;
    let load = Load { transactions_per_second: Some(f64::from(arguments.rate)), ..Load::default() };
    let mut show = Demo {
        fixture: &fixture,
        sql: &sql,
        consumer: &consumer,
        writer: Writer::start(&fixture.shop_url, &load),
        latencies: Latencies::default(),
        screen: Screen::new(),
        begun: Instant::now(),
    };
    let half = Duration::from_secs(arguments.seconds) / 2;
    show.run_for(half).await?;
    show.kill(&mut relay).await?;
    show.run_for(DOWNTIME).await?;
    relay = fixture.start_relay().await?;
    show.screen.print("relay restarted");
    show.run_for(half.saturating_sub(DOWNTIME)).await?;
    let Demo { mut writer, mut latencies, mut screen, .. } = show;
    writer.stop().await?;
    latencies.commit(writer.take_commit_times());
    screen.print("writer stopped; waiting for the remaining events");

    let truth = Truth::of_ledger(&sql).await?;
    consumer.wait_all(&truth, LIMIT).await.unwrap_or_else(|error| screen.print(&format!("{error:#}")));
    latencies.arrive(&consumer);
    let verdict = judge(&truth, &consumer.finish(&truth, Duration::from_secs(5)).await?, &[]);
    progress::table(&verdict, &latencies);
    check_verdict(&verdict)?;
    if arguments.keep {
        return keep(&fixture, &relay).await;
    }
    let exit = relay.terminate(LIMIT).await?;
    ensure!(exit.success(), "end the relay: {exit}; its log:\n{}", relay.log_text());
    Ok(())
}

/// Fails if a delivery guarantee was violated or nothing was written.
fn check_verdict(verdict: &Verdict) -> Result<()> {
    ensure!(verdict.is_clean(), "verify the delivery guarantees:\n{verdict}");
    ensure!(verdict.committed > 0, "run the demo: no events were written");
    Ok(())
}

/// The state of the demo while the writer runs.
struct Demo<'a> {
    fixture: &'a Fixture,
    sql: &'a Sql,
    consumer: &'a Consumer,
    writer: Writer,
    latencies: Latencies,
    screen: Screen,
    begun: Instant,
}

impl Demo<'_> {
    /// Displays progress for `time`.
    async fn run_for(&mut self, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while Instant::now() < end {
            tick.tick().await;
            self.count();
            let lag = self.lag().await?;
            self.screen.progress(self.begun.elapsed(), &mut self.latencies, &lag);
        }
        Ok(())
    }

    /// Records the commits and deliveries since the last call.
    fn count(&mut self) {
        self.latencies.commit(self.writer.take_commit_times());
        self.latencies.arrive(self.consumer);
    }

    /// Waits up to a second for events to be in flight, kills the relay, and queues a fault marker for the
    /// oracle.
    async fn kill(&mut self, relay: &mut Relay) -> Result<()> {
        let limit = Instant::now() + DOWNTIME;
        while self.latencies.in_flight() == 0 && Instant::now() < limit {
            sleep(Duration::from_millis(1)).await;
            self.count();
        }
        relay.kill().await?;
        let count = self.latencies.in_flight();
        self.screen
            .print(&format!("relay killed (SIGKILL) with {count} events in flight; the writer continues"));
        let slot = Slot::wait_free(self.sql, SLOT, LIMIT).await?;
        self.fixture.queue.add_fault_marker(slot.confirmed_flush_lsn).await
    }

    /// Describes how much the relay has not acknowledged.
    async fn lag(&self) -> Result<String> {
        let number = |row: Row| thousands(usize::try_from(row.get::<_, i64>(0)).unwrap_or(0));
        if self.fixture.source == Source::Polling {
            let row = self.sql.query_one("select count(*) from postrider.captured", &[]).await;
            return Ok(format!("pending {:>6}", number(row.context("count the pending events")?)));
        }
        let query = "select pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::bigint / 1024
                       from pg_replication_slots where slot_name = $1";
        let row = self.sql.query_one(query, &[&SLOT]).await.context("read the slot's lag")?;
        Ok(format!("slot lag {:>6} kB", number(row)))
    }
}

/// Leaves everything running until Ctrl-C, and prints what arrives.
async fn keep(fixture: &Fixture, relay: &Relay) -> Result<()> {
    println!("\nThe servers and the relay are still running. Press Ctrl-C to stop them.\n");
    println!("  Postgres   {}", fixture.shop_url);
    println!("  RabbitMQ   {}, exchange postrider, queue {}", fixture.queue.url(), fixture.queue.name());
    println!("  relay      http://{}/status, /metrics, /readyz, /livez", relay.http_address().await?);
    println!("\nInsert an event to see it printed here:\n\n  psql '{}' -c \\", fixture.shop_url);
    println!(
        "    \"insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload) \
             values ('order', '4711', 'placed', '{{\\\"total\\\": 42}}')\"\n"
    );
    let consumer = Consumer::start(&fixture.queue).await?;
    let show = async {
        let mut seen = 0;
        loop {
            for delivery in consumer.since(seen) {
                let body = String::from_utf8_lossy(&delivery.body);
                println!("arrived: {} {} {body}", delivery.routing_key, delivery.message_id());
                seen += 1;
            }
            sleep(TICK).await;
        }
    };
    tokio::select! {
        biased;
        stop = tokio::signal::ctrl_c() => stop.context("wait for Ctrl-C"),
        () = show => Ok(()),
    }
}
