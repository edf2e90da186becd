//! Measures each consumer loop with its defaults, with workers and with batches, and prints a Markdown table.
//!
//! `cargo run --release -p postrider-inbox --example client_rates [LOOP]...`

#![expect(dead_code, reason = "the modules are shared with the conformance tests")]

mod env;
mod loops;
mod modes;
mod project;
mod rust_driver;

use std::time::Duration;

use anyhow::Result;
use env::{TestEnv, aggregate, typed};
use loops::{Loop, Subject};
use modes::Mode;
use testenv::consumer::Message;
use testenv::{Pair, PostgresOptions, RabbitMqOptions};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let chosen = std::env::args().skip(1).map(|name| Loop::parse(&name)).collect::<Result<Vec<_>>>()?;
    let postgres = PostgresOptions { fsync: true, ..PostgresOptions::default() };
    let servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    println!(
        "| Loop | Defaults | 20 ms handler | 8 workers | Fast handler | Batches of 16, no wait | Batches of 100 \
         | Batches, 4 workers |"
    );
    println!("| --- |{}", " ---: |".repeat(7));
    let mode = |workers, batch_size, prefetch| Mode { workers, batch_size, prefetch, pooled: false };
    for subject in Loop::ALL.into_iter().filter(|subject| chosen.is_empty() || chosen.contains(subject)) {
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
            print!(" {} |", measure(&servers, subject, kind, messages, batch_wait).await?);
        }
        println!();
    }
    Ok(())
}

/// Returns the messages per second with which a backlog is handled. Its first fifth is a warm-up.
async fn measure(
    servers: &Pair,
    subject: Subject,
    kind: &str,
    messages: usize,
    batch_wait: Duration,
) -> Result<String> {
    let env = TestEnv::on_servers(servers, &[]).await?;
    env.send((0..messages).map(|id| Message {
        body: b"20".to_vec(),
        headers: aggregate(&(id % 1000).to_string()),
        ..typed(&id.to_string(), kind)
    }))
    .await?;
    let _consumer = subject
        .start_with(&env, |settings| {
            // The direct URLs bypass the links that inject faults.
            (settings.database_url, settings.amqp_url) = (env.database_url(), env.scope.amqp_url());
            settings.batch_wait = batch_wait;
        })
        .await?;
    env.wait_until(&format!("select last_value >= {messages} from handled_position_seq")).await?;
    let rate = "round(count(*) / extract(epoch from max(at) - min(at)))";
    env.text(&format!("select {rate} from handled where position > {messages} / 5")).await
}
