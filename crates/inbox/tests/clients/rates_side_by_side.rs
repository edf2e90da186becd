//! Compares the rates and the CPU time of several consumers in one language.
//!
//! Each consumer has its own process, queue and database, and runs from the warm-up to the last round. In a round, the
//! consumers take turns to drain a backlog, so that a change of the machine's speed affects all of them.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use testenv::{LIMIT, Pair, eventually};
use tokio::time::sleep;

use crate::env::{Program, TestEnv};
use crate::loops::{Loop, Subject};
use crate::modes::{Mode, Variant};
use crate::project::{Language, Project};
use crate::rates_common::{HANDLER_CALLS, median, numbered, print_head, quartiles, rate_after};
use crate::{cpu_time, rates_rust};

/// Adds the handwritten consumer's inbox, and removes the faults from the drivers' handler.
const SCHEMA: &str = "
    create table handwritten_inbox (message_id text primary key);
    grant all on handwritten_inbox to ROLE;
    create or replace function handle(id text, type text, tenant text, body bytea, correlation text)
    returns int language plpgsql as $$
    begin
        insert into handled (id, type, tenant, body, correlation) values (id, type, tenant, body, correlation);
        return 0;
    end $$";

const BATCH_SIZE: u16 = 32;
const WARM_UP_ROUNDS: usize = 2;
/// How long a backlog should last. `/proc` counts CPU time in steps of 10 ms, which must be a small part of it.
const BACKLOG_TIME: Duration = Duration::from_millis(700);
/// Every consumer acknowledges a handled message well within this time.
const ACKNOWLEDGEMENT_DELAY: Duration = Duration::from_secs(1);

/// A way to consume a queue with one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Contender {
    /// A program without the library, with one transaction for each message and grouped acknowledgements.
    Handwritten,
    /// The default loop of the latest release.
    Released,
    Default,
    Batches,
}

impl Contender {
    fn name(self) -> &'static str {
        match self {
            Self::Handwritten => "handwritten",
            Self::Released => "latest release",
            Self::Default => "default loop",
            Self::Batches => "batches of 32",
        }
    }

    /// The release's Rust library is missing, because its driver would have to be compiled into this program.
    fn exists_for(self, kind: Loop) -> bool {
        !matches!((self, kind), (Self::Handwritten, Loop::Asyncio) | (Self::Released, Loop::Rust))
    }

    fn batch_size(self) -> u16 {
        if self == Self::Batches { BATCH_SIZE } else { 1 }
    }

    async fn command(self, kind: Loop) -> Result<Command> {
        if self == Self::Handwritten {
            return handwritten_command(kind).await;
        }
        let variant = if self == Self::Released { Variant::Released } else { Variant::Plain };
        let driver = Subject { kind, mode: Mode { variant, ..Mode::SINGLE } }.build().await?;
        let mut command = driver.map_or_else(|| this_program(rates_rust::DRIVER), Ok)?;
        command.envs([("WORKERS", "1"), ("PREFETCH", "0"), ("BATCH_WAIT_MS", "0")]);
        command.env("BATCH_SIZE", self.batch_size().to_string());
        Ok(command)
    }
}

async fn handwritten_command(kind: Loop) -> Result<Command> {
    let (language, script) = match kind {
        Loop::Python => (Language::Python, r#"exec .venv/bin/python "$CLIENTS/python/tests/handwritten.py""#),
        // Node.js looks for packages beside the script.
        Loop::TypeScript => (
            Language::TypeScript,
            r#"cp "$CLIENTS/node/tests/handwritten-consumer.mjs" . && exec node handwritten-consumer.mjs"#,
        ),
        Loop::Go => (Language::Go, "exec ./driver handwritten"),
        Loop::Java => {
            (Language::Java, r#"exec java -cp "driver:target/dependency/*" postrider.HandwrittenConsumer"#)
        }
        Loop::Rust => return this_program(rates_rust::HANDWRITTEN),
        Loop::Asyncio => bail!("there is no handwritten consumer for asyncio"),
    };
    Ok(Project::of_library(language).await?.shell(script))
}

fn this_program(argument: &str) -> Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(argument);
    Ok(command)
}

/// The result of draining one backlog.
struct Sample {
    rate: f64,
    /// The CPU microseconds per message of the client, PostgreSQL and the broker.
    cpu: [f64; 3],
}

impl Sample {
    fn total_cpu(&self) -> f64 {
        self.cpu.iter().sum()
    }
}

/// A running consumer and its results so far.
struct Entry {
    contender: Contender,
    program: Program,
    env: TestEnv,
    sent: u32,
    /// The number of messages in the next backlog.
    backlog: u32,
    samples: Vec<Sample>,
}

impl Entry {
    async fn start(servers: &Pair, kind: Loop, contender: Contender) -> Result<Self> {
        let mut command = contender.command(kind).await?;
        let env = TestEnv::on_servers(servers, &[]).await?;
        env.execute(SCHEMA).await?;
        command.env("QUEUE", env.queue.name());
        let program = env.start_example(command, &env.database_url())?;
        // The just-in-time compilers of Node.js and Java need several thousand messages.
        let backlog = if matches!(kind, Loop::TypeScript | Loop::Java) { 3200 } else { 320 };
        Ok(Self { contender, program, env, sent: 0, backlog, samples: Vec::new() })
    }

    async fn drain_backlog(&mut self, servers: &Pair) -> Result<Sample> {
        let (postgres, broker) =
            servers.postgres.pid().zip(servers.rabbitmq.pid()).context("the servers run")?;
        let processes = [self.program.0.pid(), postgres, broker];
        let (earlier, backlog) = (self.sent, self.backlog);
        self.sent += backlog;
        // The handler waits for this lock, so that publishing is not part of the measurement.
        let blocker = self.env.block_handler().await?;
        self.env.send((earlier..self.sent).map(|number| numbered(number, "placed"))).await?;
        let before = cpu_time::of_trees(processes)?;
        blocker.batch_execute("commit").await?;
        eventually("the end of the backlog", LIMIT, async || {
            if let Some(status) = self.program.0.status()? {
                bail!("the consumer has ended: {status}");
            }
            Ok((self.env.number(HANDLER_CALLS).await? >= self.sent).then_some(()))
        })
        .await?;
        let after = cpu_time::of_trees(processes)?;
        let cpu =
            [0, 1, 2].map(|at| after[at].saturating_sub(before[at]).as_secs_f64() * 1e6 / f64::from(backlog));
        let rate = rate_after(&self.env, earlier).await?;
        self.backlog = backlog_for(rate);
        Ok(Sample { rate, cpu })
    }

    /// Ends the consumer, and checks that every message has taken effect once and has been acknowledged.
    async fn finish(self) -> Result<Vec<Sample>> {
        let Self { program, env, sent, samples, .. } = self;
        drop(program);
        let rows = env.number("select count(*) from handled").await?;
        let ids = env.number("select count(distinct id) from handled").await?;
        ensure!((rows, ids) == (sent, sent), "{sent} messages have written {rows} rows with {ids} ids");
        let calls = env.number(HANDLER_CALLS).await?;
        ensure!(calls == sent, "{sent} messages have needed {calls} calls of the handler");
        let left = env.queue.left().await?;
        ensure!(left == 0, "{left} messages have not been acknowledged");
        env.expect_no_failure().await?;
        Ok(samples)
    }
}

/// Returns a number of whole batches that lasts for [`BACKLOG_TIME`] at this rate.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rate is positive and small")]
fn backlog_for(rate: f64) -> u32 {
    ((rate * BACKLOG_TIME.as_secs_f64()).ceil() as u32).next_multiple_of(BATCH_SIZE.into())
}

/// Prints a table in which the ratios refer to the first contender.
pub(crate) async fn compare(
    servers: &Pair,
    loops: &[Loop],
    contenders: &[Contender],
    rounds: usize,
) -> Result<()> {
    print_head(
        &format!("Medians of {rounds} rounds, with the quartiles of the ratios"),
        &[
            "Consumer",
            "Messages per second",
            "Ratio",
            "Client, µs",
            "PostgreSQL, µs",
            "Broker, µs",
            "CPU ratio",
        ],
    );
    for &kind in loops.iter().filter(|&&kind| contenders.iter().all(|each| each.exists_for(kind))) {
        let results = measure(servers, kind, contenders, rounds).await;
        let results = results.with_context(|| format!("measure {kind:?}"))?;
        for (contender, samples) in contenders.iter().zip(&results) {
            print_row(&format!("{kind:?}, {}", contender.name()), samples, &results[0]);
        }
    }
    Ok(())
}

/// Returns each contender's samples, in the order of the rounds.
async fn measure(
    servers: &Pair,
    kind: Loop,
    contenders: &[Contender],
    rounds: usize,
) -> Result<Vec<Vec<Sample>>> {
    let mut entries = Vec::new();
    for &contender in contenders {
        entries.push(Entry::start(servers, kind, contender).await?);
    }
    for round in 0..WARM_UP_ROUNDS + rounds {
        for turn in 0..entries.len() {
            // Each round begins with another consumer.
            let entry = &mut entries[(round + turn) % contenders.len()];
            let sample = entry.drain_backlog(servers).await.context(entry.contender.name())?;
            if round >= WARM_UP_ROUNDS {
                entry.samples.push(sample);
            }
        }
    }
    sleep(ACKNOWLEDGEMENT_DELAY).await;
    let mut results = Vec::new();
    for entry in entries {
        let name = entry.contender.name();
        results.push(entry.finish().await.context(name)?);
    }
    Ok(results)
}

fn print_row(name: &str, samples: &[Sample], baseline: &[Sample]) {
    let ratio = |figure: fn(&Sample) -> f64| {
        let [low, middle, high] =
            quartiles(samples.iter().zip(baseline).map(|(sample, base)| figure(sample) / figure(base)));
        format!("{middle:.2} ({low:.2} to {high:.2})")
    };
    let rate = median(samples.iter().map(|sample| sample.rate));
    let [client, postgres, broker] = [0, 1, 2].map(|at| median(samples.iter().map(|sample| sample.cpu[at])));
    let (rate_ratio, cpu_ratio) = (ratio(|sample| sample.rate), ratio(Sample::total_cpu));
    println!(
        "| {name} | {rate:.0} | {rate_ratio} | {client:.0} | {postgres:.0} | {broker:.0} | {cpu_ratio} |"
    );
}
