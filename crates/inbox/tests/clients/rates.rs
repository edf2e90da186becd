//! Measures the consumer loops, and prints Markdown tables.
//!
//! `cargo run --release -p postrider-inbox --features sqlx --example client_rates -- [PART]... [--rounds=N] [LOOP]...`
//!
//! | Part | Measurement |
//! | --- | --- |
//! | `--cost` | The rates and the CPU time of the default loop and of batches, compared with a handwritten consumer |
//! | `--defaults` | The same for the default loop, compared with the latest release |
//! | `--workers` | The rates of one and eight workers with a slow handler |
//! | `--replicas` | The rates of one and four replicas of the first loop |
//! | `--deferred` | The rate of retries and the peak memory, with few and with many deferred messages |
//!
//! By default, `--cost` runs for all loops. Every commit is flushed to disk. `--cost`, `--defaults` and `--replicas`
//! alternate between their variants in each round, so that a change of the machine's speed affects all of them.

#![expect(dead_code, reason = "the modules are shared with the conformance tests")]

mod adapters;
mod cpu_time;
mod env;
mod loops;
mod modes;
mod project;
mod rates_common;
mod rates_rust;
mod rates_side_by_side;
mod rust_driver;
mod rust_log;

use std::num::NonZeroUsize;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use env::TestEnv;
use futures_util::future::try_join_all;
use loops::{Consumer, Driver, Loop, Subject};
use modes::Mode;
use rates_common::{HANDLER_CALLS, median, numbered, print_head, rate_after};
use rates_side_by_side::{Contender, compare};
use rust_driver::DriverSettings;
use testenv::consumer::Publisher;
use testenv::relay::Usage;
use testenv::{Pair, PostgresOptions, RabbitMqOptions};

const PLAIN: Mode = Mode { prefetch: 32, ..Mode::SINGLE };
const PARTITIONS: u16 = 16;
const DEFAULT_ROUNDS: usize = 9;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (mut parts, mut loops, mut rounds) = (Vec::new(), Vec::new(), DEFAULT_ROUNDS);
    for word in std::env::args().skip(1) {
        match word.as_str() {
            rates_rust::DRIVER => return rates_rust::run_driver().await,
            rates_rust::HANDWRITTEN => return rates_rust::run_handwritten().await,
            _ if let Some(number) = word.strip_prefix("--rounds=") => {
                rounds = number.parse::<NonZeroUsize>().context("--rounds needs a positive number")?.get();
            }
            _ if word.starts_with("--") => parts.push(word),
            _ => loops.push(Loop::parse(&word)?),
        }
    }
    let parts = if parts.is_empty() { vec!["--cost".to_owned()] } else { parts };
    let loops = if loops.is_empty() { Loop::ALL.into() } else { loops };
    // Autovacuum would spend CPU time on the databases of earlier measurements.
    let settings = vec![("autovacuum_naptime".to_owned(), "1h".to_owned())];
    let postgres = PostgresOptions { fsync: true, settings, ..PostgresOptions::default() };
    let servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    for part in parts {
        match part.as_str() {
            "--cost" => {
                let contenders = [Contender::Handwritten, Contender::Default, Contender::Batches];
                compare(&servers, &loops, &contenders, rounds).await?;
            }
            "--defaults" => {
                compare(&servers, &loops, &[Contender::Released, Contender::Default], rounds).await?;
            }
            "--workers" => compare_workers(&servers, &loops).await?,
            "--replicas" => compare_replicas(&servers, loops[0], rounds).await?,
            "--deferred" => compare_retries(&servers, &loops).await?,
            _ => bail!(
                "unknown part {part}: choose from --cost, --defaults, --workers, --replicas and --deferred"
            ),
        }
    }
    Ok(())
}

async fn compare_workers(servers: &Pair, loops: &[Loop]) -> Result<()> {
    let title = "Messages per second with a 20 ms handler, in a single run";
    print_head(title, &["Loop", "One worker", "8 workers"]);
    for &kind in loops {
        let mut rates = Vec::new();
        for (messages, mode) in [(50, Mode::SINGLE), (500, Mode::WORKERS)] {
            let env = TestEnv::on_servers(servers, &[]).await?;
            env.send((0..messages).map(|number| numbered(number, "sleep"))).await?;
            let _consumer = start(&env, Subject { kind, mode }, 0).await?;
            rates.push(format!("{:.0}", rate(&env, messages / 5, messages).await?));
        }
        println!("| {kind:?} | {} |", rates.join(" | "));
    }
    Ok(())
}

async fn compare_replicas(servers: &Pair, kind: Loop, count: usize) -> Result<()> {
    let mut rounds = Vec::new();
    for _ in 0..count {
        rounds.push((rate_of_replicas(servers, kind, 1).await?, rate_of_replicas(servers, kind, 4).await?));
    }
    let title = format!(
        "Messages per second with a 20 ms handler and {PARTITIONS} partitions, as medians of {count} rounds"
    );
    print_head(&title, &["Loop", "One replica", "Four replicas", "Ratio", "Ratio in each round"]);
    let (one, four) =
        (median(rounds.iter().map(|round| round.0)), median(rounds.iter().map(|round| round.1)));
    let ratios = rounds.iter().map(|(one, four)| four / one);
    let each: Vec<_> = ratios.clone().map(|ratio| format!("{ratio:.1}")).collect();
    println!("| {kind:?} | {one:.0} | {four:.0} | {:.2} | {} |", median(ratios), each.join(", "));
    Ok(())
}

/// Every partition gets the same backlog, so the replica with the most partitions decides the rate.
async fn rate_of_replicas(servers: &Pair, kind: Loop, count: u32) -> Result<f64> {
    let env = TestEnv::on_servers(servers, &[]).await?;
    let partitions = env.declare_partitions(PARTITIONS).await?;
    let replicas =
        try_join_all((0..count).map(|_| start(&env, Subject { kind, mode: PLAIN }, PARTITIONS))).await?;
    try_join_all(replicas.iter().map(|replica| replica.wait_status("ready"))).await?;
    // The handlers wait for this lock, so that all replicas begin at the same moment.
    let blocker = env.block_handler().await?;
    let mut publisher = Publisher::open(env.queue.url()).await?;
    let (each, mut sent) = (5 * count, 0);
    for partition in &partitions {
        publisher
            .publish("", partition.name(), (sent..sent + each).map(|id| numbered(id, "sleep")).collect())
            .await?;
        sent += each;
    }
    blocker.batch_execute("commit").await?;
    rate(&env, 0, sent).await
}

async fn compare_retries(servers: &Pair, loops: &[Loop]) -> Result<()> {
    print_head(
        "Retries per second, in a single run",
        &["Loop", "1,000 deferred", "100,000 deferred", "Peak memory with each, MiB"],
    );
    for &kind in loops {
        let (few, few_memory) = measure_retries(servers, kind, 1000).await?;
        let (many, many_memory) = measure_retries(servers, kind, 100_000).await?;
        let memory = few_memory.zip(many_memory).map_or_default(|(few, many)| format!("{few}, {many}"));
        println!("| {kind:?} | {few:.0} | {many:.0} | {memory} |");
    }
    Ok(())
}

/// Returns the retries per second for the first 1,000 of `deferred` due messages, and the loop's peak memory in MiB.
async fn measure_retries(servers: &Pair, kind: Loop, deferred: usize) -> Result<(f64, Option<u64>)> {
    let env = TestEnv::on_servers(servers, &[]).await?;
    env.execute(&format!(
        r#"insert into postrider.inbox_deferred (consumer, queue, source, message_id, key, rank, state, due_at, bytes,
               content_sha256, properties, body)
           select 'report-worker', '{}', '', id, postrider.inbox_key('report-worker', '', null, id::text), 0, 'retrying',
               clock_timestamp(), 50, sha256('20'), format('{{"message_id": "%s", "type": "placed", "exchange": "",
               "routing_key": "", "redelivered": false, "headers": []}}', id)::bytea, '20'
           from generate_series(1, {deferred}) id"#,
        env.queue.name()
    ))
    .await?;
    let consumer = start(&env, Subject { kind, mode: PLAIN }, 0).await?;
    let rate = rate(&env, 200, 1000).await?;
    Ok((rate, pid(&consumer).map(Usage::of).transpose()?.map(|usage| usage.peak_rss_bytes >> 20)))
}

async fn start(env: &TestEnv, subject: Subject, partitions: u16) -> Result<Consumer> {
    let adjust = |settings: &mut DriverSettings| {
        // The direct URLs bypass the links that inject faults.
        (settings.database_url, settings.amqp_url) = (env.database_url(), env.scope.amqp_url());
        (settings.batch_wait, settings.partitions) = (Duration::ZERO, partitions);
    };
    subject.start_with(env, adjust).await
}

/// Waits for this many calls of the handler, and returns the rate of those after the warm-up.
async fn rate(env: &TestEnv, warm_up: u32, messages: u32) -> Result<f64> {
    env.wait_until(&format!("select ({HANDLER_CALLS}) >= {messages}")).await?;
    rate_after(env, warm_up).await
}

fn pid(consumer: &Consumer) -> Option<u32> {
    if let Driver::Process(program) = &consumer.driver { Some(program.0.pid()) } else { None }
}
