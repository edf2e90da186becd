//! Multiplies one dimension after another by ten, and compares the cost of each command and periodic task.

use std::time::Duration;

use anyhow::{Result, ensure};
use postrider_postgres::prune::{check_partitions, sweep_cancellations, sweep_timers};
use postrider_postgres::quarantine::{self, view};
use postrider_postgres::{Activity, Admin, Quarantine, preflight};
use postrider_relay::quarantine::task::{Task, TaskOutput};

use super::fixture::Dimension::{
    self, Cancellations, InboxRows, Partitions, Rows, StoredEvents, Tenants, Timers,
};
use super::fixture::{Cost, OldDatabase, start_server};
use crate::support::expect;

/// The id of the first row of [`Rows`].
const ID: &str = "select md5('order1')::uuid::text";

/// A deeper index or another plan for a small table may add this many buffers.
const BUFFER_SLACK: i64 = 150;
const STATEMENT_SLACK: i64 = 3;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Command(&'static str),
    /// The check that precedes each acknowledgement.
    Check,
    /// What the relay does every 30 seconds if nothing has changed.
    IdlePass,
    DueTimeCheck,
    TimerSweep,
    CancellationSweep,
    QuarantineCount,
    QuarantineRetention,
}

/// Each operation, and the dimensions that its work depends on. Every operation also reads the catalog entries of all
/// partitions and tenant tables.
const OPERATIONS: &[(Operation, &[Dimension])] = &[
    (Operation::Command("prune --older-than 100d --dry-run"), &[]),
    (Operation::Command("prune --older-than 100d --yes"), &[Cancellations, Timers]),
    (Operation::Command("doctor"), &[Timers]),
    (Operation::Command("status"), &[Timers]),
    (Operation::Command("init --dry-run"), &[]),
    (Operation::Command("recover --dry-run"), &[]),
    (Operation::Command("preview"), &[]),
    (Operation::Command("find --id ID"), &[]),
    (Operation::Command("find --aggregate order/1"), &[]),
    (Operation::Command("find --since 1h"), &[]),
    (Operation::Command("replay --id ID --dry-run"), &[]),
    (Operation::Command("replay --since 1h --dry-run"), &[]),
    (Operation::Command("erase --aggregate order/1"), &[]),
    (Operation::Command("erase --id ID"), &[]),
    (Operation::Command("quarantine list"), &[]),
    (Operation::Command("scheduled list --limit 10"), &[]),
    (Operation::Command("inbox list"), &[]),
    (Operation::Command("inbox list --all-states"), &[]),
    (Operation::Command("inbox prune --older-than 30d --yes"), &[]),
    (Operation::Command("inbox prune --older-than 30d --dry-run"), &[]),
    (Operation::Check, &[]),
    (Operation::IdlePass, &[]),
    (Operation::DueTimeCheck, &[Timers]),
    (Operation::TimerSweep, &[Timers]),
    (Operation::CancellationSweep, &[Cancellations]),
    (Operation::QuarantineCount, &[]),
    (Operation::QuarantineRetention, &[StoredEvents, Cancellations, Timers]),
];

async fn measure(database: &OldDatabase, operation: Operation) -> Result<Cost> {
    if let Operation::Command(command) = operation {
        let command = command.replace("ID", &database.env.text(ID).await?);
        // Without --yes, erase only reports what it would do.
        let code = if command.starts_with("erase") { 2 } else { 0 };
        return database.cost(async { expect(&database.env.admin, &command, code).await.map(drop) }).await;
    }
    let (server, target) = (database.server()?, database.target()?);
    let admin = Admin::connect(&server).await?;
    if let Operation::Check = operation {
        // The relay keeps this connection and the result of the first check.
        preflight::inspect(&admin, &target).await?;
    }
    let task = async {
        match operation {
            Operation::Command(_) | Operation::Check => drop(preflight::inspect(&admin, &target).await?),
            Operation::IdlePass => {
                Activity::read(&admin, &target).await?;
                quarantine::check_due_times(&admin, &target, false).await?;
                check_partitions(&admin, &target).await?;
            }
            Operation::DueTimeCheck => drop(quarantine::check_due_times(&admin, &target, true).await?),
            Operation::TimerSweep => ensure!(sweep_timers(&admin, &target).await?.unexamined == 0),
            Operation::CancellationSweep => {
                ensure!(sweep_cancellations(&admin, &target).await?.unexamined == 0);
            }
            Operation::QuarantineCount => drop(view::undelivered(&admin, target.slot()).await?),
            Operation::QuarantineRetention => {
                let mut quarantine = Quarantine::connect(&server, &target, None).await?;
                let (mut after, keep) = (None, Duration::from_hours(7 * 24));
                while let TaskOutput::Pruned { next: Some(next), .. } =
                    quarantine.perform_task(&Task::Prune { after, keep }).await?.output
                {
                    after = Some(next);
                }
            }
        }
        Ok(())
    };
    database.cost(Box::pin(task)).await
}

async fn measure_all(database: &OldDatabase) -> Result<Vec<Cost>> {
    database.add_expired_rows(100).await?;
    database.settle().await?;
    let mut costs = Vec::new();
    for (operation, _) in OPERATIONS {
        costs.push(Box::pin(measure(database, *operation)).await?);
    }
    let expired = "select count(*)::text from postrider.outbox where aggregate_type = 'expired'";
    ensure!(database.env.text(expired).await? == "0", "prune has kept expired rows");
    Ok(costs)
}

/// Fills the dimensions `present` and `multiplied`, multiplies the latter in turn, and describes each cost that grows too much.
async fn excesses(
    database: &mut OldDatabase,
    present: &[Dimension],
    multiplied: &[Dimension],
) -> Result<Vec<String>> {
    for &dimension in present.iter().chain(multiplied) {
        database.grow(dimension, 1, dimension.base()).await?;
    }
    let (mut costs, mut excesses) = (measure_all(database).await?, Vec::new());
    for &dimension in multiplied {
        database.grow(dimension, dimension.base() + 1, dimension.base() * 10).await?;
        let earlier = std::mem::replace(&mut costs, measure_all(database).await?);
        for (((operation, depends_on), before), after) in OPERATIONS.iter().zip(earlier).zip(&costs) {
            let allowed = match dimension {
                _ if depends_on.contains(&dimension) => {
                    // A look-up in a larger index can take one more buffer.
                    Cost { statements: before.statements * 10, buffers: before.buffers * 15 }
                }
                // With the standard outbox, there are 8.5 times as many tables. The rest allows for deeper catalog indexes.
                Tenants => Cost { statements: before.statements * 9, buffers: before.buffers * 10 },
                // A partition adds its catalog entries, but no statement, and nothing for each stored record.
                Partitions => {
                    Cost { buffers: before.buffers + i64::from(dimension.base()) * 9 * 400, ..before }
                }
                // Each look-up takes another buffer if its index has gained a level.
                _ => Cost { buffers: before.buffers + before.buffers / 2, ..before },
            };
            let line = format!("{dimension:?} x 10, {operation:?}: from {before:?} to {after:?}");
            println!("{line}");
            if after.buffers > allowed.buffers + BUFFER_SLACK
                || after.statements > allowed.statements + STATEMENT_SLACK
            {
                excesses.push(line);
            }
        }
    }
    Ok(excesses)
}

/// Without an index, `prune` reads the table once and leaves it out of the cache.
async fn prune_without_an_index(database: &OldDatabase) -> Result<()> {
    let env = &database.env;
    env.execute("drop index postrider.outbox_occurred_at_idx").await?;
    database.add_expired_rows(100).await?;
    database.settle().await?;
    let pages: i64 = env.text("select (pg_relation_size('postrider.outbox') / 8192)::text").await?.parse()?;
    // The table is larger than the cache. Reading the application's table again shows whether it was evicted.
    let read = "select count(*) from hot";
    env.execute(&format!("create table hot as select generate_series(1, 20000); {read}; {read}")).await?;
    let prune = async { expect(&env.admin, "prune --older-than 100d --yes", 0).await.map(drop) };
    database.cost(prune).await?;
    let on_outbox = "select sum(shared_blks_hit + shared_blks_read)::text from pg_stat_statements
        where query like '%with pages as%' or query like '%with locked as%'";
    let buffers: i64 = env.text(on_outbox).await?.parse()?;
    ensure!(buffers < pages + 1000, "{buffers} buffers for {pages} pages");
    env.execute(read).await?;
    let misses =
        "select sum(shared_blks_read)::text from pg_stat_statements where query = 'select count(*) from hot'";
    ensure!(env.text(misses).await? == "0", "the application's pages were evicted");
    Ok(())
}

#[tokio::test]
async fn costs_follow_the_work_and_not_the_age_of_the_database() -> Result<()> {
    let server = start_server().await?;
    let mut plain = OldDatabase::new(&server, false).await?;
    let dimensions = [Rows, InboxRows, StoredEvents, Cancellations, Timers, Tenants];
    let mut found = excesses(&mut plain, &[], &dimensions).await?;
    // Its slot would keep the other database's WAL.
    expect(&plain.env.admin, "slot drop --yes", 0).await?;

    let mut partitioned = OldDatabase::new(&server, true).await?;
    partitioned.grow(Cancellations, 301, 3000).await?;
    found.extend(excesses(&mut partitioned, &[Cancellations, Timers], &[Rows, Partitions]).await?);
    ensure!(found.is_empty(), "these costs grow too much:\n{}", found.join("\n"));
    expect(&partitioned.env.admin, "slot drop --yes", 0).await?;

    let mut unindexed = OldDatabase::new(&server, false).await?;
    unindexed.grow(Rows, 1, 60_000).await?;
    prune_without_an_index(&unindexed).await
}

/// Tenants usually have a schema each, with tables of the same name and their own sequences.
#[tokio::test]
async fn the_preview_of_erase_is_linear_in_the_number_of_schemas() -> Result<()> {
    let server = start_server().await?;
    let mut database = OldDatabase::new(&server, false).await?;
    let (mut tables, mut buffers) = (vec!["postrider.outbox".to_owned()], Vec::new());
    for tenants in [1..=25, 26..=100] {
        for tenant in tenants {
            let (table, publication) = (format!("tenant_{tenant}.outbox"), database.env.name());
            let create = format!(
                "create schema tenant_{tenant}; create table {table} (like postrider.outbox, number bigserial);
                 alter table {table} drop due_at; alter publication {publication} add table {table}"
            );
            database.env.execute(&create).await?;
            tables.push(table);
        }
        database.env.set("outbox.table", &tables.join(","));
        database.env.execute("analyze").await?;
        expect(&database.env.admin, "init", 0).await?;
        let preview = async { expect(&database.env.admin, "erase --aggregate order/1", 2).await.map(drop) };
        buffers.push(database.cost(preview).await?.buffers);
    }
    ensure!(buffers[1] <= buffers[0] * 5, "four times as many tables took {buffers:?} buffers");
    Ok(())
}
