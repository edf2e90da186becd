//! Measures the consumer loops, and prints Markdown tables.
//!
//! `cargo run --release -p postrider-inbox --features sqlx --example client_rates -- [PART]... [LOOP]...`
//!
//! | Part | Measurement |
//! | --- | --- |
//! | `--cost` | The CPU time for a message in Python and Go, compared with a handwritten consumer |
//! | `--modes` | The rates with workers and with batches |
//! | `--replicas` | The rates of one and four replicas of the first loop |
//! | `--deferred` | The rate of retries and the peak memory, with few and with many deferred messages |
//! | `--defaults` | The rates with default settings, compared with the latest release |
//!
//! The first three parts run by default. Every commit is flushed to disk. Variants
//! that are compared alternate, so that a change of the machine's speed affects all of them.

#![expect(dead_code, reason = "the modules are shared with the conformance tests")]

mod adapters;
mod cpu_time;
mod env;
mod loops;
mod modes;
mod project;
mod rust_driver;
mod rust_log;

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use env::{TestEnv, aggregate, typed};
use futures_util::future::try_join_all;
use loops::{Consumer, Driver, Loop, Subject};
use modes::{Mode, Variant};
use project::{Language, Project};
use rust_driver::DriverSettings;
use testenv::consumer::{Message, Publisher};
use testenv::relay::Usage;
use testenv::{Pair, PostgresOptions, RabbitMqOptions};

const PLAIN: Mode = Mode { prefetch: 32, ..Mode::SINGLE };
const WORKERS: Mode = Mode { workers: 8, prefetch: 64, ..PLAIN };
const BATCHES: Mode = Mode { batch_size: 16, ..PLAIN };
const PARTITIONS: u16 = 16;
const COST_ROUNDS: usize = 3;
const REPLICA_ROUNDS: usize = 5;
const HANDLER_CALLS: &str = "select last_value from handled_position_seq";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let (parts, names): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|word| word.starts_with("--"));
    let parts =
        if parts.is_empty() { ["--cost", "--modes", "--replicas"].map(str::to_owned).into() } else { parts };
    let chosen = names.iter().map(|name| Loop::parse(name)).collect::<Result<Vec<_>>>()?;
    let chosen = if chosen.is_empty() { Loop::ALL.into() } else { chosen };
    // Autovacuum would spend CPU time on the databases of earlier measurements.
    let settings = vec![("autovacuum_naptime".to_owned(), "1h".to_owned())];
    let postgres = PostgresOptions { fsync: true, settings, ..PostgresOptions::default() };
    let servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    for part in parts {
        match part.as_str() {
            "--cost" => compare_costs(&servers, &chosen).await?,
            "--modes" => compare_modes(&servers, &chosen).await?,
            "--replicas" => compare_replicas(&servers, chosen[0]).await?,
            "--deferred" => compare_retries(&servers, &chosen).await?,
            "--defaults" => compare_defaults(&servers, &chosen).await?,
            _ => bail!(
                "unknown part {part}: choose from --cost, --modes, --replicas, --deferred and --defaults"
            ),
        }
    }
    Ok(())
}

async fn compare_costs(servers: &Pair, loops: &[Loop]) -> Result<()> {
    let title = format!("CPU microseconds per message, as medians of {COST_ROUNDS} rounds");
    print_head(&title, &["Consumer", "Client", "PostgreSQL", "Broker", "Total", "Ratio"]);
    for &kind in loops {
        let (language, line) = match kind {
            Loop::Python => (Language::Python, r#".venv/bin/python "$CLIENTS/python/tests/handwritten.py""#),
            Loop::Go => (Language::Go, "./driver handwritten"),
            _ => continue,
        };
        let project = Project::of_library(language).await?;
        let mut rounds = Vec::new();
        for _ in 0..COST_ROUNDS {
            rounds.push([
                cost_of_handwritten(servers, &project, line, 2000).await?,
                cost_of_loop(servers, Subject { kind, mode: PLAIN }, 2000).await?,
                cost_of_loop(servers, Subject { kind, mode: BATCHES }, 4000).await?,
            ]);
        }
        for (row, name) in ["handwritten", "library", "batches of 16"].into_iter().enumerate() {
            let total = |costs: [f64; 3]| costs.iter().sum::<f64>();
            let [client, postgres, broker] =
                [0, 1, 2].map(|column| median(rounds.iter().map(|round| round[row][column])));
            let ratio = median(rounds.iter().map(|round| total(round[row]) / total(round[0])));
            let total = median(rounds.iter().map(|round| total(round[row])));
            println!(
                "| {kind:?}, {name} | {client:.0} | {postgres:.0} | {broker:.0} | {total:.0} | {ratio:.2} |"
            );
        }
    }
    Ok(())
}

async fn cost_of_handwritten(
    servers: &Pair,
    project: &Project,
    line: &str,
    messages: u32,
) -> Result<[f64; 3]> {
    let env = with_backlog(servers, "placed", messages).await?;
    env.execute("create table handwritten_inbox (message_id text primary key); grant all on handwritten_inbox to ROLE").await?;
    let mut command = project.program(line);
    command.env("QUEUE", env.queue.name());
    let program = env.start_example(command, &env.database_url())?;
    cost(servers, &env, program.0.pid(), messages).await
}

async fn cost_of_loop(servers: &Pair, subject: Subject, messages: u32) -> Result<[f64; 3]> {
    let env = with_backlog(servers, "placed", messages).await?;
    let consumer = start(&env, subject, 0).await?;
    cost(servers, &env, pid(&consumer).context("the driver is a process")?, messages).await
}

/// Returns the CPU microseconds per message of the client, PostgreSQL and the broker. The first tenth is a warm-up.
async fn cost(servers: &Pair, env: &TestEnv, client: u32, messages: u32) -> Result<[f64; 3]> {
    let (postgres, broker) = servers.postgres.pid().zip(servers.rabbitmq.pid()).context("the servers run")?;
    let read_after = async |calls: u32| {
        env.wait_until(&format!("select ({HANDLER_CALLS}) >= {calls}")).await?;
        anyhow::Ok((cpu_time::of_trees([client, postgres, broker])?, env.number(HANDLER_CALLS).await?))
    };
    let (before, first) = read_after(messages / 10).await?;
    let (after, last) = read_after(messages).await?;
    Ok([0, 1, 2].map(|at| after[at].saturating_sub(before[at]).as_secs_f64() * 1e6 / f64::from(last - first)))
}

async fn compare_modes(servers: &Pair, loops: &[Loop]) -> Result<()> {
    let columns =
        ["Loop", "20 ms handler", "20 ms handler, 8 workers", "Fast handler", "Fast handler, batches of 16"];
    print_head("Messages per second, in a single run", &columns);
    for &kind in loops {
        let mut rates = Vec::new();
        for (handler, messages, mode) in [
            ("sleep", 50, PLAIN),
            ("sleep", 500, WORKERS),
            ("placed", 1500, PLAIN),
            ("placed", 4000, BATCHES),
        ] {
            let env = with_backlog(servers, handler, messages).await?;
            let _consumer = start(&env, Subject { kind, mode }, 0).await?;
            rates.push(format!("{:.0}", rate(&env, messages / 5, messages).await?));
        }
        println!("| {kind:?} | {} |", rates.join(" | "));
    }
    Ok(())
}

/// The release's Rust library is left out, because its driver would have to be compiled into this program.
async fn compare_defaults(servers: &Pair, loops: &[Loop]) -> Result<()> {
    // The first quarter must be enough for the just-in-time compilers of Java and Node.js.
    const MESSAGES: u32 = 3000;
    let title = format!("Messages per second with default settings, as medians of {COST_ROUNDS} rounds");
    print_head(&title, &["Loop", "Latest release", "This version", "Ratio"]);
    for &kind in loops.iter().filter(|&&kind| kind != Loop::Rust) {
        let measure = async |variant| {
            let env = with_backlog(servers, "placed", MESSAGES).await?;
            let subject = Subject { kind, mode: Mode { variant, ..Mode::SINGLE } };
            let adjust = |settings: &mut DriverSettings| {
                (settings.database_url, settings.amqp_url) = (env.database_url(), env.scope.amqp_url());
                (settings.retry_for, settings.prefetch) = (None, 0);
            };
            let _consumer = subject.start_with(&env, adjust).await?;
            rate(&env, MESSAGES / 4, MESSAGES).await
        };
        let mut rounds = Vec::new();
        for _ in 0..COST_ROUNDS {
            rounds.push([measure(Variant::Released).await?, measure(Variant::Plain).await?]);
        }
        let [old, new] = [0, 1].map(|column| median(rounds.iter().map(|round| round[column])));
        let ratio = median(rounds.iter().map(|[old, new]| new / old));
        println!("| {kind:?} | {old:.0} | {new:.0} | {ratio:.2} |");
    }
    Ok(())
}

async fn compare_replicas(servers: &Pair, kind: Loop) -> Result<()> {
    let mut rounds = Vec::new();
    for _ in 0..REPLICA_ROUNDS {
        rounds.push((rate_of_replicas(servers, kind, 1).await?, rate_of_replicas(servers, kind, 4).await?));
    }
    let title = format!(
        "Messages per second with a 20 ms handler and {PARTITIONS} partitions, as medians of {REPLICA_ROUNDS} rounds"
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

async fn with_backlog(servers: &Pair, kind: &str, messages: u32) -> Result<TestEnv> {
    let env = TestEnv::on_servers(servers, &[]).await?;
    env.send((0..messages).map(|id| numbered(id, kind))).await?;
    Ok(env)
}

/// The body is the number of milliseconds that a message of the type `sleep` takes.
fn numbered(id: u32, kind: &str) -> Message {
    Message {
        body: b"20".to_vec(),
        headers: aggregate(&(id % 1000).to_string()),
        ..typed(&id.to_string(), kind)
    }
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
    let rate = "(count(*) - 1) / extract(epoch from max(at) - min(at))";
    Ok(env.text(&format!("select {rate} from handled where position > {warm_up}")).await?.parse()?)
}

fn pid(consumer: &Consumer) -> Option<u32> {
    if let Driver::Process(program) = &consumer.driver { Some(program.0.pid()) } else { None }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn print_head(title: &str, columns: &[&str]) {
    println!("\n{title}:\n\n| {} |\n| --- |{}", columns.join(" | "), " ---: |".repeat(columns.len() - 1));
}
