//! `--busy`: measures how long an event waits if it is committed right after a large transaction.
//!
//! Each reader gets each job in a new database, so that it does not share the cores with another reader.

use std::pin::pin;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::QueueKind;
use testenv::relay::Usage;
use testenv::{LIMIT, Sql};
use tokio::time::{sleep, timeout};
use xtask::digits::thousands;

use super::backlog::{DEBEZIUM_OUTBOX, OUTBOX};
use super::compare::Comparison;
use super::depth::Depth;
use super::env::BenchEnv;
use super::session_cpu::SessionCpu;

/// The name of the database and of the slot.
const NAME: &str = "busy";
/// A walsender can be replaced during a job, so its CPU time is sampled at this interval.
const SAMPLE_EVERY: Duration = Duration::from_millis(100);
/// Without streaming, a loaded machine can take minutes for the job with exception blocks.
const WAIT_MAX: Duration = Duration::from_mins(15);
/// The server reports a slot's statistics with a delay.
const STATISTICS_DELAY: Duration = Duration::from_millis(600);

/// One large transaction.
struct Job {
    title: String,
    /// The rows that the table has before the slot is created.
    existing_rows: u32,
    statement: String,
    /// The events at the end of the transaction.
    events: u32,
}

#[derive(Clone, Copy)]
enum Reader<'a> {
    Wal { streaming: bool },
    Polling,
    Debezium(&'a Comparison),
}

impl Reader<'_> {
    fn name(self) -> &'static str {
        match self {
            Self::Wal { streaming: true } => "streaming on",
            Self::Wal { streaming: false } => "streaming off",
            Self::Polling => "polling",
            Self::Debezium(_) => "Debezium",
        }
    }
}

fn insert_rows(rows: u32) -> String {
    format!("insert into other select n, repeat('x', 100) from generate_series(1, {rows}) n")
}

fn insert_events(table: &str, events: u32) -> String {
    format!(
        "insert into {table} from (
           select n, to_json(lpad(n::text, 298, '0')) as payload, (n % 10000)::text as aggregate
           from generate_series(1, {events}) n) event"
    )
}

/// The jobs grow with `scale`, which is the number of events in the default workload.
fn jobs(scale: u32) -> [Job; 7] {
    let [loops, events, small, altered, large] =
        [3, 10, 30, 60, 90].map(|factor| scale.saturating_mul(factor));
    let job = |title: &str, rows, statement| Job {
        title: title.replace('N', &thousands(rows)),
        existing_rows: 0,
        statement,
        events: 0,
    };
    let alter = "alter table other alter n type bigint".to_owned();
    // Narrower rows would barely exceed the default `logical_decoding_work_mem`.
    let exceptions = format!(
        "do $$ begin for n in 1..{loops} loop
           begin insert into other values (n, repeat('x', 165)); exception when unique_violation then null; end;
         end loop; end $$"
    );
    [
        job("insert N rows", small, insert_rows(small)),
        Job { events: 1, ..job("insert N rows and one event", small, insert_rows(small)) },
        job("insert N rows", large, insert_rows(large)),
        Job { existing_rows: altered, ..job("change a column's type in N rows", altered, alter) },
        job("N inserts with exception blocks", loops, exceptions),
        Job { events, ..job("insert N events", events, String::new()) },
        // At the default scale, the relay cannot hold these events, and finds that out only at the end.
        Job { events: scale, ..job("overflow after N inserts", small, insert_rows(small)) },
    ]
}

/// Runs each selected job once with each reader, and the first one also with Debezium.
pub(super) async fn measure(
    env: &BenchEnv,
    scale: u32,
    mut debezium: Option<&Comparison>,
    selects: impl Fn(&str) -> bool,
) -> Result<()> {
    println!(
        "\n| job | reader | job, s | first event, s | wait, s | database CPU, s | spill files, MB | peak RSS, MiB |"
    );
    println!("| --- | --- | --- | --- | --- | --- | --- | --- |");
    for job in jobs(scale).iter().filter(|job| selects(&job.title)) {
        let readers = [Reader::Wal { streaming: true }, Reader::Wal { streaming: false }, Reader::Polling];
        for reader in readers.into_iter().chain(debezium.take().map(Reader::Debezium)) {
            let figures =
                run(env, job, reader).await.with_context(|| format!("measure {}", reader.name()))?;
            println!("| {} | {} | {figures} |", job.title, reader.name());
        }
    }
    Ok(())
}

async fn run(env: &BenchEnv, job: &Job, reader: Reader<'_>) -> Result<String> {
    let (sql, queue) = (env.database(NAME).await?, env.queue(QueueKind::Quorum).await?);
    sql.batch_execute(&format!(
        "create table other (n integer, note text); {}",
        insert_rows(job.existing_rows)
    ))
    .await?;
    sql.batch_execute("checkpoint").await?;
    let depth = Depth::open(queue.url(), queue.name()).await?;
    let figures = if let Reader::Debezium(comparison) = reader {
        let engine = comparison.start_engine(env, &sql, NAME).await?;
        let figures = observe(env, job, DEBEZIUM_OUTBOX, engine.pid(), &depth).await?;
        engine.kill().await?;
        figures
    } else {
        let mut program = env.program(NAME, NAME);
        if matches!(reader, Reader::Wal { streaming: false }) {
            program = program.set("postgres.streaming", "false");
        }
        program
            .expect(&["init", "--source", if matches!(reader, Reader::Polling) { "polling" } else { "wal" }])
            .await?;
        let mut relay = program.run()?;
        let figures =
            observe(env, job, OUTBOX, relay.pid(), &depth).await.with_context(|| relay.log_text())?;
        relay.terminate(LIMIT).await?;
        figures
    };
    let (count, expected) = (depth.count().await?, job.events + 2);
    ensure!(count == expected, "validate the run: {count} messages of {expected} events");
    queue.delete().await?;
    env.remove(NAME).await?;
    Ok(figures)
}

/// Runs the job between two single events, and returns the cells of its row.
async fn observe(env: &BenchEnv, job: &Job, outbox: &str, reader_pid: u32, depth: &Depth) -> Result<String> {
    let monitor = env.pair.postgres.connect("postgres").await?;
    let application = SessionCpu::uncounted_session(env, NAME).await?;
    application.batch_execute(&insert_events(outbox, 1)).await?;
    depth.reach(1).await?;
    let (before, mut after) =
        (SessionCpu::read(&monitor, NAME).await?, SessionCpu::read(&monitor, NAME).await?);
    let mut work = pin!(async {
        let started = Instant::now();
        application
            .batch_execute(&format!("{}; {}", job.statement, insert_events(outbox, job.events)))
            .await?;
        application.batch_execute(&insert_events(outbox, 1)).await?;
        let committed = Instant::now();
        depth.reach_patiently(2, WAIT_MAX).await?;
        let first = committed.elapsed();
        if job.events > 0 {
            depth.reach_patiently(job.events + 2, WAIT_MAX).await?;
        }
        anyhow::Ok([committed - started, first, committed.elapsed()])
    });
    let [took, first, waited] = loop {
        let finished = timeout(SAMPLE_EVERY, &mut work).await;
        after.update(SessionCpu::read(&monitor, NAME).await?);
        if let Ok(times) = finished {
            break times?.map(|time| time.as_secs_f64());
        }
    };
    let (cpu, rss) = (after.since(&before).as_secs_f64(), Usage::of(reader_pid)?.peak_rss_bytes >> 20);
    let spilled = spilled_bytes(&monitor).await? / 1_000_000;
    Ok(format!("{took:.1} | {first:.2} | {waited:.2} | {cpu:.1} | {spilled} | {rss}"))
}

async fn spilled_bytes(sql: &Sql) -> Result<i64> {
    sleep(STATISTICS_DELAY).await;
    let query = "select spill_bytes from pg_stat_replication_slots where slot_name = $1";
    Ok(sql
        .query_opt(query, &[&NAME])
        .await
        .context("read the slot's statistics")?
        .map_or(0, |row| row.get(0)))
}
