//! Every adapter works with each of its database drivers behind pgbouncer and behind Pgpool-II.
//!
//! The variable `POOLED_DRIVER` tells a consumer which database driver to use, without prepared statements. If its ORM
//! has commit hooks, the consumer prints `hook ID` from one. `CONFORMANCE_LOOP` limits the languages.

mod helpers;
mod restart;
mod servers;

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use testenv::{LIMIT, eventually};
use tokio::time::sleep;

use self::servers::{Cluster, beside_a_neighbour};
use super::catching_up::driver_of_adapter;
use crate::env::{TestEnv, alone};
use crate::loops::{Consumer, Loop, Subject};
use crate::modes::{Mode, Variant};
use crate::neighbour;

/// lib/pq, and the query modes of pgx that suit a pooler.
const GO_DRIVERS: &[&str] = &["lib/pq", "describe_exec", "cache_describe", "exec", "simple_protocol"];

const EVERY_DRIVER: &[(&str, &[&str])] = &[
    ("django", &["psycopg", "server_side_binding"]),
    ("sqlalchemy", &["psycopg", "psycopg2"]),
    ("sqlalchemy_asyncio", &["asyncpg", "psycopg"]),
    ("prisma", &["pg"]),
    ("prisma8", &["pg"]),
    ("drizzle", &["pg", "postgres-js"]),
    ("gorm", GO_DRIVERS),
    ("database_sql", GO_DRIVERS),
    ("spring", &["extended", "simple", "lazy"]),
    ("jpa", &["extended", "lazy"]),
    ("sqlx", &["sqlx"]),
];

/// Two drivers that prepare and execute in separate exchanges, and one that asks about a commit without a transaction.
const SOME_DRIVERS: &[(&str, &[&str])] =
    &[("database_sql", &["lib/pq"]), ("sqlalchemy_asyncio", &["asyncpg"]), ("django", &["psycopg"])];

const MESSAGES: usize = 40;

#[derive(Clone, Copy)]
struct Case {
    subject: Subject,
    driver: &'static str,
}

#[tokio::test]
async fn some_drivers_work_behind_poolers() -> Result<()> {
    check(SOME_DRIVERS, &[]).await
}

#[tokio::test]
async fn every_driver_works_behind_poolers() -> Result<()> {
    check(EVERY_DRIVER, &Loop::ALL).await
}

#[tokio::test]
async fn every_driver_catches_up_after_a_restart() -> Result<()> {
    run_all(build_cases(EVERY_DRIVER, &Loop::ALL).await?, restart::catch_up).await
}

async fn check(adapters: &[(&str, &[&'static str])], loops: &[Loop]) -> Result<()> {
    let cases = build_cases(adapters, loops).await?;
    let cluster = Cluster::start().await?;
    run_all(cases, async |case| case.run(&cluster).await).await
}

/// Builds the adapters with their drivers, and the `loops` with their own connections.
async fn build_cases(adapters: &[(&str, &[&'static str])], loops: &[Loop]) -> Result<Vec<Case>> {
    let mut cases: Vec<_> =
        loops.iter().map(|kind| Case::new(*kind, Variant::Plain, "its own pool")).collect();
    for (name, drivers) in adapters {
        let (kind, variant) = driver_of_adapter(name)?;
        cases.extend(drivers.iter().map(|driver| Case::new(kind, variant, driver)));
    }
    let selected = Loop::selected()?;
    cases.retain(|case| selected.contains(&case.subject.kind));
    // If a build fails, its case reports the error when it starts the consumer.
    join_all(cases.iter().map(|case| case.subject.build())).await;
    Ok(cases)
}

/// Runs a few cases at a time, and reports all that fail.
async fn run_all(cases: Vec<Case>, run: impl AsyncFn(Case) -> Result<()>) -> Result<()> {
    let runs = cases.into_iter().map(async |case| {
        let result = run(case).await;
        let name = format!("{:?} {:?} with {}", case.subject.kind, case.subject.mode.variant, case.driver);
        let failure = result.err().map(|error| format!("{name}: {error:#}"));
        eprintln!("finished {}", failure.as_ref().unwrap_or(&name));
        failure
    });
    let failures: Vec<_> =
        stream::iter(runs).buffer_unordered(5).filter_map(std::future::ready).collect().await;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

impl Case {
    fn new(kind: Loop, variant: Variant, driver: &'static str) -> Self {
        let mode = Mode { batch_size: 2, variant, ..Mode::BATCHES };
        Self { subject: Subject { kind, mode }, driver }
    }

    async fn start(self, env: &TestEnv, port: u16) -> Result<Consumer> {
        let variable = Some(("POOLED_DRIVER", self.driver.to_owned()));
        self.subject.start_at(env, port, |settings| settings.variable = variable).await
    }

    async fn run(self, cluster: &Cluster) -> Result<()> {
        let consume = async |env: &TestEnv, port: u16| self.consume(env, port).await;
        tokio::try_join!(beside_a_neighbour(consume), cluster.behind_pgpool(consume)).map(drop)
    }

    /// Takes a consumer through batches, a slow handler, and the failure and retry of a message.
    async fn consume(self, env: &TestEnv, port: u16) -> Result<()> {
        env.execute(neighbour::SCHEMA).await?;
        env.execute("select setval('flaky_calls', 1)").await?;
        let consumer = self.start(env, port).await?;

        let mut ids: Vec<_> = (0..MESSAGES).map(|number| format!("E-{number:02}")).collect();
        let blocker = env.block_handler().await?;
        env.send(ids.iter().map(|id| alone(id, "paid", "{}"))).await?;
        env.wait_blocked(1).await?;
        sleep(Duration::from_secs(2)).await;
        blocker.batch_execute("commit").await?;
        let mut outcomes: Vec<_> = ids.iter().map(|id| format!("{id} process")).collect();
        expect_lines(&consumer, "outcome ", &outcomes).await?;

        env.send([alone("F", "flaky", "{}")]).await?;
        ids.push("F".to_owned());
        outcomes.extend(["F process", "F retry"].map(str::to_owned));
        expect_lines(&consumer, "outcome ", &outcomes).await?;
        let handled = env.text("select string_agg(id, ' ' order by id) from handled").await?;
        ensure!(handled == ids.join(" "), "these messages were handled: {handled}");

        if let Variant::Adapter(adapter) = self.subject.mode.variant {
            if matches!(self.subject.kind, Loop::Python | Loop::Asyncio | Loop::Java) {
                expect_lines(&consumer, "hook ", &ids).await?;
            }
            if adapter.has_pool() {
                neighbour::check_printed(env, &consumer, false).await?;
            }
        }
        ensure!(consumer.count_logged("cannot ") == 0, "a statement has failed: {:?}", consumer.log());
        if self.subject.kind == Loop::Rust {
            // Dropping it would cut its connections, and the Rust consumers of a test share one log.
            consumer.stop().await?;
        }
        Ok(())
    }
}

/// Waits for as many lines with this prefix as are expected, and compares them in sorted order.
async fn expect_lines(consumer: &Consumer, prefix: &str, expected: &[String]) -> Result<()> {
    let enough = async || Ok(Some(consumer.lines(prefix)).filter(|lines| lines.len() >= expected.len()));
    let lines = eventually(prefix, LIMIT, enough).await?;
    let mut found: Vec<_> = lines.iter().map(|line| &line[prefix.len()..]).collect();
    found.sort_unstable();
    ensure!(found == expected, "unexpected lines with {prefix:?}: {found:?}");
    Ok(())
}
