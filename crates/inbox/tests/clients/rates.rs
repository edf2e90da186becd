//! Measures each consumer loop with and without the inbox, and prints a Markdown table.
//!
//! `cargo run -p postrider-inbox --example client_rates [LOOP]...`
//!
//! Two consumers with a backlog take short turns, so that changes in the machine's load affect both alike.

#![expect(dead_code, reason = "the modules are shared with the conformance tests")]

mod env;
mod loops;
mod project;
mod rust_driver;

use std::time::Duration;

use anyhow::{Context as _, Result};
use env::{TestEnv, message};
use loops::{Consumer, Loop};
use testenv::consumer::Message;
use testenv::{Pair, PostgresOptions, RabbitMqOptions, Sql};
use tokio::time::{Instant, sleep};

const WARM_UP: Duration = Duration::from_millis(500);
const TURN: Duration = Duration::from_millis(150);
const TURNS: usize = 25;
const MIN_BACKLOG: u32 = 400;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let chosen = std::env::args().skip(1).map(|name| parse_loop(&name)).collect::<Result<Vec<_>>>()?;
    let postgres = PostgresOptions { fsync: true, ..PostgresOptions::default() };
    let servers = Pair::start(postgres, RabbitMqOptions::current()?).await?;
    println!("| Loop | Prefetch | With the inbox | Without | Ratio | Quartiles of the ratio |");
    println!("| --- | ---: | ---: | ---: | ---: | ---: |");
    for prefetch in [1, 32] {
        for subject in Loop::ALL.into_iter().filter(|subject| chosen.is_empty() || chosen.contains(subject)) {
            let mut inbox = PausedConsumer::start(&servers, subject, prefetch, false).await?;
            let mut baseline = PausedConsumer::start(&servers, subject, prefetch, true).await?;
            let mut rates = Vec::new();
            for _ in 0..TURNS {
                rates.push((inbox.run_for(TURN).await?, baseline.run_for(TURN).await?));
            }
            let [_, with, _] = quartiles(rates.iter().map(|(with, _)| *with));
            let [_, without, _] = quartiles(rates.iter().map(|(_, without)| *without));
            let [low, ratio, high] = quartiles(rates.iter().map(|(with, without)| with / without));
            println!(
                "| {subject:?} | {prefetch} | {with:.0} | {without:.0} | {ratio:.2} | {low:.2} to {high:.2} |"
            );
        }
    }
    Ok(())
}

fn parse_loop(name: &str) -> Result<Loop> {
    let found = Loop::ALL.into_iter().find(|subject| format!("{subject:?}").eq_ignore_ascii_case(name));
    found.with_context(|| format!("unknown loop {name:?}: choose from {:?}", Loop::ALL))
}

/// A consumer whose handler waits for a table lock between its turns.
struct PausedConsumer {
    _consumer: Consumer,
    blocker: Sql,
    env: TestEnv,
    sent: u32,
    handled: u32,
    last_turn: u32,
}

impl PausedConsumer {
    async fn start(servers: &Pair, subject: Loop, prefetch: u16, without_inbox: bool) -> Result<Self> {
        let env = TestEnv::on_servers(servers, &[]).await?;
        let blocker = env.block_handler().await?;
        let consumer = subject
            .start_with(&env, |settings| {
                // The direct URLs bypass the links that inject faults.
                (settings.database_url, settings.amqp_url) = (env.database_url(), env.scope.amqp_url());
                (settings.prefetch, settings.without_inbox) = (prefetch, without_inbox);
            })
            .await?;
        let mut paused = Self { _consumer: consumer, blocker, env, sent: 0, handled: 0, last_turn: 0 };
        paused.run_for(WARM_UP).await?;
        Ok(paused)
    }

    /// Refills the queue if it could run empty, lets the consumer work, and returns its messages per second.
    async fn run_for(&mut self, duration: Duration) -> Result<f64> {
        let backlog = MIN_BACKLOG.max(2 * self.last_turn);
        if self.sent - self.handled < backlog {
            let ids = self.sent..self.handled + 2 * backlog;
            self.sent = ids.end;
            self.env
                .send(ids.map(|id| Message { body: vec![b' '; 256], ..message(&id.to_string()) }))
                .await?;
        }
        self.env.wait_blocked(1).await?;
        let started = Instant::now();
        self.blocker.batch_execute("commit").await?;
        sleep(duration).await;
        self.blocker.batch_execute("begin; lock handled in share mode").await?;
        let elapsed = started.elapsed();
        let handled: u32 = self.env.text("select count(*) from handled").await?.parse()?;
        (self.last_turn, self.handled) = (handled - self.handled, handled);
        Ok(f64::from(self.last_turn) / elapsed.as_secs_f64())
    }
}

fn quartiles(values: impl Iterator<Item = f64>) -> [f64; 3] {
    let mut values: Vec<_> = values.collect();
    values.sort_by(f64::total_cmp);
    [1, 2, 3].map(|quarter| values[values.len() * quarter / 4])
}
