//! Measures what an event adds to the application's transaction, for `--polling`.
//!
//! Each transaction updates one row, and then writes an event in one of several ways. No relay runs, so the figures do not
//! depend on how the relay was built.

use std::time::Duration;

use anyhow::{Context as _, Result};
use testenv::{Source, Sql};
use tokio_postgres::types::Type;
use xtask::digits::thousands;

use super::env::{BenchEnv, wal_position};
use super::{server_cpu, table};

/// The rows that the application updates.
pub(super) const ACCOUNTS: &str =
    "create table account as select n as id, 0 as balance from generate_series(0, 9999) n;
    create index on account (id)";
pub(super) const UPDATE: &str = "update account set balance = balance + 1 where id = $1";
pub(super) const EMIT: &str =
    "select postrider.emit('account', $1::integer::text, 'changed', to_json(repeat('x', 300)))";

/// The least that a home-made outbox would have.
const PLAIN_TABLE: &str = "create table plain (id bigint generated always as identity primary key,
    aggregate_type text, aggregate_id text, event_type text, payload json)";
const INSERT_PLAIN: &str = "insert into plain (aggregate_type, aggregate_id, event_type, payload)
    values ('account', $1::integer::text, 'changed', to_json(repeat('x', 300)))";
const INSERT: &str = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
    values ('account', $1::integer::text, 'changed', to_json(repeat('x', 300)))";

/// One way to write the event.
struct Variant {
    name: &'static str,
    source: Source,
    statement: Option<&'static str>,
    /// Whether `statement` is prepared. The update always is.
    is_prepared: bool,
}

/// The others are compared with the first.
const VARIANTS: [Variant; 8] = [
    Variant { name: "no event", source: Source::Wal, statement: None, is_prepared: true },
    Variant {
        name: "insert, plain table",
        source: Source::Wal,
        statement: Some(INSERT_PLAIN),
        is_prepared: true,
    },
    Variant { name: "insert, wal", source: Source::Wal, statement: Some(INSERT), is_prepared: true },
    Variant { name: "emit, wal", source: Source::Wal, statement: Some(EMIT), is_prepared: true },
    Variant {
        name: "unprepared insert, plain table",
        source: Source::Wal,
        statement: Some(INSERT_PLAIN),
        is_prepared: false,
    },
    Variant { name: "unprepared emit, wal", source: Source::Wal, statement: Some(EMIT), is_prepared: false },
    Variant { name: "insert, polling", source: Source::Polling, statement: Some(INSERT), is_prepared: true },
    Variant { name: "emit, polling", source: Source::Polling, statement: Some(EMIT), is_prepared: true },
];

/// The cost of one transaction.
struct Cost {
    cpu_us: f64,
    wal_bytes: f64,
}

/// Measures each variant `runs` times. The variants take turns, so that a drift of the machine's speed affects them all.
pub(super) async fn measure(env: &BenchEnv, transactions: u32, runs: u32) -> Result<()> {
    let sources = [Source::Wal, Source::Polling];
    for source in sources {
        let name = database(source);
        let sql = env.database(&name).await?;
        env.program(&name, &name).expect(&["init", "--source", &source.to_string()]).await?;
        sql.batch_execute(&format!("{ACCOUNTS}; {PLAIN_TABLE}")).await?;
    }
    let mut costs = VARIANTS.map(|_| Vec::new());
    for _ in 0..runs {
        for (variant, costs) in VARIANTS.iter().zip(&mut costs) {
            let cost = variant.measure(env, transactions).await;
            costs.push(cost.with_context(|| format!("measure {}", variant.name))?);
        }
    }
    println!("\ncost of an event: {} transactions on one connection", thousands(transactions));
    table::heading(runs as usize);
    print_figure(&costs, "session CPU µs", |cost| cost.cpu_us);
    print_figure(&costs, "WAL bytes", |cost| cost.wal_bytes);
    for source in sources {
        env.remove(&database(source)).await?;
    }
    Ok(())
}

/// Prints the figure of the first variant, and what each other variant adds to it in the same run.
fn print_figure(costs: &[Vec<Cost>], unit: &str, figure: fn(&Cost) -> f64) {
    let baseline: Vec<_> = costs[0].iter().map(figure).collect();
    table::line(&format!("{}: {unit}", VARIANTS[0].name), 0, &baseline);
    for (variant, costs) in VARIANTS.iter().zip(costs).skip(1) {
        let added: Vec<_> = costs.iter().zip(&baseline).map(|(cost, base)| figure(cost) - base).collect();
        table::line(&format!("  added by {}", variant.name), 0, &added);
    }
}

fn database(source: Source) -> String {
    format!("cost_{source}")
}

impl Variant {
    async fn measure(&self, env: &BenchEnv, transactions: u32) -> Result<Cost> {
        let sql = env.pair.postgres.connect(&database(self.source)).await?;
        // Every variant then starts without dead rows. The flush is the same for all of them, and would only add noise.
        sql.batch_execute("vacuum account").await?;
        sql.batch_execute("set synchronous_commit = off").await?;
        // A new session first fills its caches.
        self.write(&sql, transactions / 10).await?;
        let pid: i32 = sql.query_one("select pg_backend_pid()", &[]).await?.get(0);
        let cpu = || server_cpu::of_process(pid.cast_unsigned()).context("read the session's CPU time");
        let (wal_before, cpu_before) = (wal_position(&sql).await?, cpu()?);
        self.write(&sql, transactions).await?;
        let used: Duration = cpu()?.saturating_sub(cpu_before);
        let count = f64::from(transactions);
        Ok(Cost {
            cpu_us: used.as_secs_f64() * 1e6 / count,
            wal_bytes: (wal_position(&sql).await? - wal_before) / count,
        })
    }

    async fn write(&self, sql: &Sql, transactions: u32) -> Result<()> {
        let mut statements = Vec::new();
        for text in [UPDATE].into_iter().chain(self.statement.filter(|_| self.is_prepared)) {
            statements.push(sql.prepare(text).await?);
        }
        for number in 0..transactions {
            let id = (number % 10_000).cast_signed();
            sql.batch_execute("begin").await?;
            for statement in &statements {
                sql.execute(statement, &[&id]).await?;
            }
            if let Some(text) = self.statement.filter(|_| !self.is_prepared) {
                sql.query_typed(text, &[(&id, Type::INT4)]).await?;
            }
            sql.batch_execute("commit").await?;
        }
        Ok(())
    }
}
