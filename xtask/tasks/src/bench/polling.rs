//! `--polling`: measures the polling source beside the WAL source, on the same servers.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use testenv::relay::{Program, Relay};
use testenv::{Source, Sql};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::backlog::{Case, OUTBOX, WriteCost};
use super::depth::Depth;
use super::env::{BenchEnv, wal_position};
use super::event_cost::{ACCOUNTS, EMIT, UPDATE};
use super::pace::Steady;
use super::quantile::Latency;
use super::session_cpu::SessionCpu;
use super::table;

const DATABASE: &str = "source";
const LIMIT: Duration = Duration::from_secs(60);
/// PostgreSQL publishes a session's statistics up to a second late.
const SETTLE: Duration = Duration::from_secs(2);

const WRITERS: i32 = 16;
const WRITING: Duration = Duration::from_secs(2);

/// One run with one source.
struct Run {
    idle: Idle,
    /// From sending the insert to the consumer.
    latency: Latency,
    backlog: Drained,
    /// Transactions per second of [`WRITERS`] connections, without and with a deferrable constraint in the database.
    writers: [f64; 2],
}

/// The load on the database while there are no events, per second.
struct Idle {
    transactions: f64,
    wal_bytes: f64,
}

struct Drained {
    insert: WriteCost,
    events_per_s: f64,
    relay_us: f64,
    database_us: f64,
    peak_rss_mib: f64,
}

/// Measures both sources `runs` times, and then once with a backlog of `large` events.
pub(super) async fn compare(
    env: &BenchEnv,
    case: Case,
    steady: Steady,
    runs: u32,
    large: Option<u32>,
) -> Result<()> {
    let mut all = [(Source::Wal, Vec::new()), (Source::Polling, Vec::new())];
    for run in 1..=runs {
        for (source, results) in &mut all {
            let result = measure(env, *source, case, steady).await;
            results.push(result.with_context(|| format!("measure the {source} source"))?);
            eprintln!("run {run} of {runs}: {source} done");
        }
    }
    println!("\n{case}; latency at {} events/s", steady.rate);
    table::heading(runs as usize);
    let lines = |name: &str, decimals, figure: fn(&Run) -> f64| {
        for (source, runs) in &all {
            let figures: Vec<_> = runs.iter().map(figure).collect();
            table::line(&format!("{name:<42}{source}"), decimals, &figures);
        }
    };
    lines("backlog: events/s", 0, |run| run.backlog.events_per_s);
    lines("backlog: relay CPU µs/event", 1, |run| run.backlog.relay_us);
    lines("backlog: database CPU µs/event", 1, |run| run.backlog.database_us);
    lines("insert and commit: µs", 0, |run| run.backlog.insert.us_per_event);
    lines("insert and commit: WAL bytes", 0, |run| run.backlog.insert.wal_bytes_per_event);
    lines("16 writers: transactions/s", 0, |run| run.writers[0]);
    lines("the same with deferrable constraints", 0, |run| run.writers[1]);
    lines("insert sent → at the consumer: p50 ms", 1, |run| run.latency.p50);
    lines("insert sent → at the consumer: p99 ms", 1, |run| run.latency.p99);
    lines("idle: transactions/s", 1, |run| run.idle.transactions);
    lines("idle: WAL bytes/s", 0, |run| run.idle.wal_bytes);
    let [(_, wal), (_, polling)] = &all;
    let ratios =
        polling.iter().zip(wal).map(|(polling, wal)| polling.backlog.events_per_s / wal.backlog.events_per_s);
    table::line("backlog: polling / wal", 2, &ratios.collect::<Vec<_>>());

    let Some(events) = large else { return Ok(()) };
    let case = Case { events: events.next_multiple_of(1000), rows: 1000, ..case };
    println!("\n{case}");
    for (source, _) in all {
        let (sql, program) = install(env, source).await?;
        let Drained { events_per_s, peak_rss_mib, .. } = drain(env, &sql, &program, case).await?;
        println!("{source}: {events_per_s:.0} events/s, peak RSS {peak_rss_mib:.1} MiB");
        env.remove(DATABASE).await?;
    }
    Ok(())
}

async fn measure(env: &BenchEnv, source: Source, case: Case, steady: Steady) -> Result<Run> {
    let (sql, program) = install(env, source).await?;
    let idle = idle(env, &program, Duration::from_secs(steady.seconds.into())).await?;
    let latency = steady.relay(env, &program, &env.pair.postgres.admin_url(DATABASE), 0).await?.sent;
    let backlog = drain(env, &sql, &program, case).await?;
    sql.batch_execute(ACCOUNTS).await?;
    let plain = write(env).await?;
    sql.batch_execute("create table other (id integer unique deferrable)").await?;
    let writers = [plain, write(env).await?];
    env.remove(DATABASE).await?;
    Ok(Run { idle, latency, backlog, writers })
}

/// Returns the rate of transactions that update a row and write an event. No relay runs, so with the WAL source this is
/// the rate without a trigger.
async fn write(env: &BenchEnv) -> Result<f64> {
    let mut connections = Vec::new();
    for _ in 0..WRITERS {
        connections.push(env.pair.postgres.connect(DATABASE).await?);
    }
    let (mut tasks, started) = (JoinSet::new(), Instant::now());
    for (first, sql) in (0..).zip(connections) {
        tasks.spawn(async move {
            let update = sql.prepare(UPDATE).await?;
            let emit = sql.prepare(EMIT).await?;
            let mut count = 0;
            while started.elapsed() < WRITING {
                let id: i32 = (first + count * WRITERS) % 10_000;
                sql.batch_execute("begin").await?;
                sql.execute(&update, &[&id]).await?;
                sql.execute(&emit, &[&id]).await?;
                sql.batch_execute("commit").await?;
                count += 1;
            }
            anyhow::Ok(count)
        });
    }
    let count = tasks.join_all().await.into_iter().sum::<Result<i32>>()?;
    Ok(f64::from(count) / started.elapsed().as_secs_f64())
}

async fn install(env: &BenchEnv, source: Source) -> Result<(Sql, Program)> {
    let sql = env.database(DATABASE).await?;
    let program = env.program(DATABASE, DATABASE);
    program.expect(&["init", "--source", &source.to_string()]).await?;
    Ok((sql, program))
}

async fn idle(env: &BenchEnv, program: &Program, period: Duration) -> Result<Idle> {
    // Observe from another database, so that these queries are not counted.
    let sql = env.pair.postgres.connect("postgres").await?;
    let transactions = async || {
        let query = "select (xact_commit + xact_rollback)::float8 from pg_stat_database where datname = $1";
        anyhow::Ok(sql.query_one(query, &[&DATABASE]).await?.get::<_, f64>(0))
    };
    let mut relay = program.run()?;
    relay.wait_ready(LIMIT).await?;
    sleep(SETTLE).await;
    let (count, wal) = (transactions().await?, wal_position(&sql).await?);
    let started = Instant::now();
    sleep(period).await;
    let seconds = started.elapsed().as_secs_f64();
    let idle = Idle {
        transactions: (transactions().await? - count) / seconds,
        wal_bytes: (wal_position(&sql).await? - wal) / seconds,
    };
    stop(relay).await?;
    Ok(idle)
}

async fn drain(env: &BenchEnv, sql: &Sql, program: &Program, case: Case) -> Result<Drained> {
    let (_, insert) = case.write(sql, OUTBOX).await?;
    let queue = env.queue(case.queue).await?;
    let depth = Depth::open(queue.url(), queue.name()).await?;
    env.wait_idle().await?;
    let cpu = SessionCpu::read(sql, DATABASE).await?;
    let relay = program.run()?;
    let filled = depth.fill(case.events).await;
    let events_per_s = filled.with_context(|| format!("the relay's log:\n{}", relay.log_text()))?;
    let (usage, database) = (relay.usage()?, SessionCpu::read(sql, DATABASE).await?.since(&cpu));
    stop(relay).await?;
    let count = depth.count().await?;
    ensure!(count == case.events, "validate the run: {count} messages of {} events", case.events);
    queue.delete().await?;
    Ok(Drained {
        insert,
        events_per_s,
        relay_us: case.us_per_event(usage.cpu),
        database_us: case.us_per_event(database),
        peak_rss_mib: f64::from(u32::try_from(usage.peak_rss_bytes / 1024)?) / 1024.0,
    })
}

async fn stop(mut relay: Relay) -> Result<()> {
    let exit = relay.terminate(LIMIT).await?;
    ensure!(exit.success(), "end the relay: {exit}; its log:\n{}", relay.log_text());
    Ok(())
}
