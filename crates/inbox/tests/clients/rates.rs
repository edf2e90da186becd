//! Measures each consumer loop with and without the inbox, and prints a Markdown table.
//!
//! `cargo run -p postrider-inbox --example client_rates`

#![expect(dead_code, reason = "the modules are shared with the conformance tests")]

mod env;
mod loops;
mod project;
mod rust_driver;

use anyhow::Result;
use env::{TestEnv, message};
use loops::Loop;
use testenv::consumer::Message;
use testenv::{Pair, PostgresOptions, RabbitMqOptions};

const WARM_UP: usize = 300;
const MEASURED: usize = 1000;
const ROUNDS: usize = 3;

#[tokio::main]
async fn main() -> Result<()> {
    let postgres = PostgresOptions { fsync: true, ..PostgresOptions::default() };
    let servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    println!("| Loop | Prefetch | With the inbox | Without | Ratio |\n| --- | ---: | ---: | ---: | ---: |");
    for prefetch in [1, 32] {
        for subject in Loop::ALL {
            let (mut with, mut without) = (Vec::new(), Vec::new());
            // Alternating spreads changes in the machine's load over both sides.
            for _ in 0..ROUNDS {
                with.push(messages_per_second(&servers, subject, prefetch, false).await?);
                without.push(messages_per_second(&servers, subject, prefetch, true).await?);
            }
            let (with, without) = (median(with), median(without));
            println!("| {subject:?} | {prefetch} | {with:.0} | {without:.0} | {:.2} |", with / without);
        }
    }
    Ok(())
}

async fn messages_per_second(
    servers: &Pair,
    subject: Loop,
    prefetch: u16,
    without_inbox: bool,
) -> Result<f64> {
    let env = TestEnv::on_servers(servers, &[]).await?;
    let total = WARM_UP + MEASURED;
    env.send((0..total).map(|id| Message { body: vec![b' '; 256], ..message(&id.to_string()) })).await?;
    let _consumer = subject
        .start_with(&env, |settings| {
            // The direct URLs bypass the links that inject faults.
            (settings.database_url, settings.amqp_url) = (env.database_url(), env.scope.amqp_url());
            (settings.prefetch, settings.without_inbox) = (prefetch, without_inbox);
        })
        .await?;
    env.wait_handled(total).await?;
    let rate = format!(
        "select {MEASURED} / extract(epoch from max(at) - min(at)) from handled where position >= {WARM_UP}"
    );
    Ok(env.text(&rate).await?.parse()?)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
