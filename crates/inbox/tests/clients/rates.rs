//! Measures each consumer loop with its defaults, with workers and with batches, and prints a Markdown table.
//!
//! `cargo run --release -p postrider-inbox --example client_rates -- [--deferred] [LOOP]...`
//!
//! With `--deferred`, it measures `retry_for` instead.

#![expect(dead_code, reason = "the modules are shared with the conformance tests")]

mod env;
mod loops;
mod modes;
mod project;
mod rust_driver;

use std::time::Duration;

use anyhow::Result;
use env::{TestEnv, aggregate, typed};
use loops::{Consumer, Driver, Loop, Subject};
use modes::Mode;
use rust_driver::DriverSettings;
use testenv::consumer::Message;
use testenv::{Pair, PostgresOptions, RabbitMqOptions};

const RETRY_FOR: Duration = Duration::from_secs(3600);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (flags, names): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|word| word == "--deferred");
    let chosen = names.iter().map(|name| Loop::parse(name)).collect::<Result<Vec<_>>>()?;
    let chosen = if chosen.is_empty() { Loop::ALL.into() } else { chosen };
    let postgres = PostgresOptions { fsync: true, ..PostgresOptions::default() };
    let servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    if flags.is_empty() {
        compare_modes(&servers, &chosen).await
    } else {
        compare_deferring(&servers, &chosen).await
    }
}

async fn compare_modes(servers: &Pair, loops: &[Loop]) -> Result<()> {
    println!(
        "| Loop | Defaults | 20 ms handler | 8 workers | Fast handler | Batches of 16, no wait | Batches of 100 \
         | Batches, 4 workers |"
    );
    println!("| --- |{}", " ---: |".repeat(7));
    let mode = |workers, batch_size, prefetch| Mode { workers, batch_size, prefetch, ..Mode::SINGLE };
    for &subject in loops {
        print!("| {subject:?} |");
        let defaults = if subject == Loop::Rust { mode(8, 1, 64) } else { Mode::SINGLE };
        for (kind, messages, mode, batch_wait_ms) in [
            ("placed", 1500, defaults, 10),
            ("sleep", 100, mode(1, 1, 200), 10),
            ("sleep", 800, mode(8, 1, 200), 10),
            ("placed", 3000, mode(1, 1, 200), 10),
            ("placed", 6000, mode(1, 16, 32), 0),
            ("placed", 10_000, mode(1, 100, 200), 10),
            ("placed", 15_000, mode(4, 100, 800), 10),
        ] {
            let (subject, batch_wait) =
                (Subject { kind: subject, mode }, Duration::from_millis(batch_wait_ms));
            print!(" {} |", measure(servers, subject, kind, messages, batch_wait, None).await?);
        }
        println!();
    }
    Ok(())
}

async fn compare_deferring(servers: &Pair, loops: &[Loop]) -> Result<()> {
    println!(
        "| Loop | Defaults | Defaults with `retry_for` | The same prefetch without it | Retries, 1,000 deferred \
         | Retries, 100,000 deferred | Peak RSS, MiB |"
    );
    println!("| --- |{}", " ---: |".repeat(6));
    for &kind in loops {
        let (workers, prefetch) = if kind == Loop::Rust { (8, 64) } else { (1, 32) };
        let subject = |prefetch| Subject { kind, mode: Mode { workers, prefetch, ..Mode::SINGLE } };
        let variants = [(0, None), (0, Some(RETRY_FOR)), (prefetch, None)];
        let mut rates = [const { Vec::new() }; 3];
        // The variants alternate, so that a change of the machine's speed affects all of them.
        for _ in 0..3 {
            for (rates, (prefetch, retry_for)) in rates.iter_mut().zip(variants) {
                rates.push(
                    measure(servers, subject(prefetch), "placed", 1500, Duration::ZERO, retry_for).await?,
                );
                rates.sort_unstable();
            }
        }
        let [defaults, deferring, plain] = rates.map(|rates| rates[1]);
        let (few, few_memory) = measure_retries(servers, subject(0), 1000).await?;
        let (many, many_memory) = measure_retries(servers, subject(0), 100_000).await?;
        let memory =
            few_memory.zip(many_memory).map(|(few, many)| format!("{few} / {many}")).unwrap_or_default();
        println!("| {kind:?} | {defaults} | {deferring} | {plain} | {few} | {many} | {memory} |");
    }
    Ok(())
}

/// Returns the messages per second with which a backlog is handled.
async fn measure(
    servers: &Pair,
    subject: Subject,
    kind: &str,
    messages: usize,
    batch_wait: Duration,
    retry_for: Option<Duration>,
) -> Result<u32> {
    let env = TestEnv::on_servers(servers, &[]).await?;
    env.send((0..messages).map(|id| Message {
        body: b"20".to_vec(),
        headers: aggregate(&(id % 1000).to_string()),
        ..typed(&id.to_string(), kind)
    }))
    .await?;
    let _consumer = start(&env, subject, batch_wait, retry_for).await?;
    rate(&env, messages).await
}

/// Returns the retries per second for the first 1,000 of `deferred` due messages, and the loop's peak memory.
async fn measure_retries(servers: &Pair, subject: Subject, deferred: usize) -> Result<(u32, Option<u64>)> {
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
    let consumer = start(&env, subject, Duration::ZERO, Some(RETRY_FOR)).await?;
    Ok((rate(&env, 1000).await?, peak_memory(&consumer)))
}

async fn start(
    env: &TestEnv,
    subject: Subject,
    batch_wait: Duration,
    retry_for: Option<Duration>,
) -> Result<Consumer> {
    let adjust = |settings: &mut DriverSettings| {
        // The direct URLs bypass the links that inject faults.
        (settings.database_url, settings.amqp_url) = (env.database_url(), env.scope.amqp_url());
        (settings.batch_wait, settings.retry_for) = (batch_wait, retry_for);
    };
    subject.start_with(env, adjust).await
}

/// Waits for this many calls of the handler and returns their rate. The first fifth is a warm-up.
async fn rate(env: &TestEnv, messages: usize) -> Result<u32> {
    env.wait_until(&format!("select last_value >= {messages} from handled_position_seq")).await?;
    let rate = "round(count(*) / extract(epoch from max(at) - min(at)))";
    Ok(env.text(&format!("select {rate} from handled where position > {messages} / 5")).await?.parse()?)
}

/// The peak resident memory of a driver that is a process, in MiB.
fn peak_memory(consumer: &Consumer) -> Option<u64> {
    let Driver::Process(program) = &consumer.driver else { return None };
    let status = std::fs::read_to_string(format!("/proc/{}/status", program.0.pid())).ok()?;
    let kibibytes: u64 = status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()?;
    Some(kibibytes / 1024)
}
