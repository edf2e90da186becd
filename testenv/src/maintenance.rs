//! A seeded scenario that mixes DDL, capture changes, relay restarts, `prune` and `recover` under load.
//!
//! These faults can hide events from the stream, so order and duplicates are not checked. At every check, each
//! event that the slot has passed must be delivered, quarantined, or still in a table inside a reported gap.

use std::collections::HashSet;

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::consumer::Consumer;
use crate::oracle::{Slot, polled_slots};
use crate::relay::Relay;
use crate::writer::{Load, Writer};
use crate::{LIMIT, Sql, TestEnv, eventually};

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Transactions, with events written after each. `{p}` is the publication, `{n}` the step's number, and
    /// `{leaf}` the table or partition that receives the load.
    Sql(&'static [&'static str]),
    /// The same, but skipped unless the outbox is partitioned.
    PartitionSql(&'static [&'static str]),
    /// A change that stops capture for polling. Events are written before `init` restores it.
    BreakCapture(&'static str),
    StopRelay,
    KillRelay,
    ReplaceSlot,
    Prune,
    Recover,
}

const ADD_TABLE: &str = "alter publication {p} add table postrider.outbox";

const STEPS: [Step; 17] = [
    Step::Sql(&["vacuum full postrider.outbox"]),
    Step::Sql(&["alter table postrider.outbox add column c float default random()", "alter table postrider.outbox drop column c"]),
    Step::Sql(&["update postrider.outbox set event_version = event_version + 1"]),
    Step::Sql(&["alter publication {p} drop table postrider.outbox", ADD_TABLE]),
    Step::Sql(&["alter publication {p} set (publish = 'truncate')", "alter publication {p} set (publish = 'insert')"]),
    Step::Sql(&["alter publication {p} rename to away", "alter publication away rename to {p}"]),
    Step::Sql(&[
        "alter table postrider.outbox rename to old_{n};
         create table postrider.outbox (like postrider.old_{n} including defaults)",
        ADD_TABLE,
    ]),
    Step::Sql(&["alter table postrider.outbox rename to old_{n};
         create table postrider.outbox (like postrider.old_{n} including defaults) partition by list (aggregate_type);
         create table postrider.orders_{n} partition of postrider.outbox for values in ('order');
         alter publication {p} add table postrider.outbox"]),
    Step::PartitionSql(&["alter table {leaf} set unlogged", "alter table {leaf} set logged"]),
    Step::PartitionSql(&["create table postrider.loaded_{n} (like postrider.outbox including defaults);
         insert into postrider.loaded_{n} (aggregate_type, aggregate_id, event_type) values ('t{n}', '1', 'loaded');
         insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq)
           select id, aggregate_type, aggregate_id, 1 from postrider.loaded_{n};
         alter table postrider.outbox attach partition postrider.loaded_{n} for values in ('t{n}')"]),
    Step::StopRelay,
    Step::KillRelay,
    Step::ReplaceSlot,
    Step::Prune,
    Step::Prune,
    Step::Recover,
    Step::Recover,
];

/// The steps that replace those on the publication and the slot when the relay polls.
const POLLING_STEPS: [Step; 4] = [
    Step::BreakCapture("alter table postrider.outbox disable trigger user"),
    Step::BreakCapture("do $$ begin execute (select format('drop trigger %I on postrider.outbox', tgname)
         from pg_trigger where tgrelid = 'postrider.outbox'::regclass and tgdeferrable); end $$"),
    Step::BreakCapture("alter table postrider.outbox rename to old_{n};
         create table postrider.outbox (like postrider.old_{n} including defaults)"),
    Step::BreakCapture("alter table postrider.outbox rename to old_{n};
         create table postrider.outbox (like postrider.old_{n} including defaults) partition by list (aggregate_type);
         create table postrider.orders_{n} partition of postrider.outbox for values in ('order')"),
];

impl Step {
    fn replaces_table(self) -> bool {
        matches!(self, Self::Sql([first, ..]) if first.contains("rename to old_"))
    }

    fn needs_wal(self) -> bool {
        match self {
            Self::Sql(transactions) => transactions.iter().any(|sql| sql.contains("{p}")),
            other => matches!(other, Self::ReplaceSlot),
        }
    }
}

struct Scenario<'a> {
    env: &'a TestEnv,
    sql: Sql,
    relay: Relay,
    writer: Writer,
    consumer: Consumer,
    /// The outbox was replaced after the last check.
    has_new_table: bool,
}

/// Runs every step `rounds` times in random order, then recovers and expects every event. Returns the number of
/// events. `env` must be freshly initialized.
pub async fn run(env: &TestEnv, seed: u64, rounds: usize) -> Result<usize> {
    // The checks examine the gaps, and `recover` is a step of its own.
    let mut env = env.clone();
    env.set("recover.auto", "false");
    let env = &env;
    let load = Load { writers: 2, transactions_per_second: Some(50.0), seed, ..Load::default() };
    let consumer = Consumer::start(&env.queue).await?;
    let mut scenario = Scenario {
        env,
        sql: env.sql().await?,
        relay: env.program.run()?,
        writer: env.write(&load),
        consumer,
        has_new_table: false,
    };
    scenario.relay.wait_ready(LIMIT).await?;
    let mut random = fastrand::Rng::with_seed(seed);
    let mut steps = STEPS.repeat(rounds);
    if !polled_slots(&scenario.sql).await?.is_empty() {
        steps.retain(|step| !step.needs_wal());
        steps.extend(POLLING_STEPS.repeat(rounds));
    }
    random.shuffle(&mut steps);
    for (number, step) in steps.into_iter().enumerate() {
        let mut result = scenario.apply(step, number).await;
        if result.is_ok() && random.bool() {
            result = scenario.check().await.map(drop);
        }
        result.with_context(|| {
            format!("survive step {number} of seed {seed}: {step:?}\n{}", scenario.relay.log_text())
        })?;
    }
    scenario.writer.stop().await?;
    scenario.apply(Step::Recover, 0).await?;
    let events = scenario.check().await?;
    ensure!(scenario.gaps().await?.is_empty(), "close every gap by recovering");
    scenario.stop_relay().await?;
    scenario.consumer.stop().await?;
    Ok(events)
}

impl Scenario<'_> {
    async fn apply(&mut self, step: Step, number: usize) -> Result<()> {
        // A table that becomes the outbox and is replaced again between two checks is a documented limit.
        if step.replaces_table() && self.has_new_table {
            self.check().await?;
        }
        self.has_new_table |= step.replaces_table();
        let admin = &self.env.admin;
        match step {
            Step::Sql(transactions) | Step::PartitionSql(transactions) => {
                let leaf = "select max(relid::text) from pg_partition_tree('postrider.outbox') where relid::text ~ 'orders'";
                let leaf: Option<String> = self.sql.query_one(leaf, &[]).await?.get(0);
                if leaf.is_none() && matches!(step, Step::PartitionSql(_)) {
                    return Ok(());
                }
                for sql in transactions {
                    let sql = sql.replace("{p}", self.env.name()).replace("{n}", &number.to_string());
                    self.sql
                        .batch_execute(&sql.replace("{leaf}", leaf.as_deref().unwrap_or_default()))
                        .await?;
                    self.writer.wait_events(5, LIMIT).await?;
                }
            }
            Step::BreakCapture(sql) => {
                self.sql.batch_execute(&sql.replace("{n}", &number.to_string())).await?;
                self.writer.wait_events(5, LIMIT).await?;
                admin.expect(&["init"]).await?;
            }
            Step::StopRelay => self.stop_relay().await?,
            Step::KillRelay if self.relay.is_running()? => self.relay.kill().await?,
            Step::KillRelay => {}
            Step::ReplaceSlot => {
                self.stop_relay().await?;
                admin.expect(&["slot", "drop", "--yes"]).await?;
                self.writer.wait_events(5, LIMIT).await?;
                admin.expect(&["slot", "create"]).await?;
            }
            Step::Prune => drop(admin.expect(&["prune", "--older-than", "0s", "--yes"]).await?),
            Step::Recover => {
                self.stop_relay().await?;
                // A table that was dropped may have had unsent rows. The oracle still requires every event.
                let output = admin.output(&["recover"]).await?;
                if output.stderr.contains("events may be lost") {
                    admin.expect(&["recover", "--dismiss", "--yes"]).await?;
                } else {
                    ensure!(output.code == Some(0), "recover: {output}");
                }
            }
        }
        Ok(())
    }

    async fn stop_relay(&mut self) -> Result<()> {
        if self.relay.is_running()? {
            self.relay.terminate(LIMIT).await?;
        }
        Slot::wait_free(&self.sql, self.env.name(), LIMIT).await.map(drop)
    }

    /// Lets the slot pass all events committed so far, and accounts for each of them. Returns their number.
    async fn check(&mut self) -> Result<usize> {
        let committed = self.ids("select id::text from shop.ledger").await?;
        let end = Slot::end(&self.sql, self.env.name()).await?;
        eventually("the slot to pass all events", LIMIT, async || {
            // The relay exits when it finds the outbox unpublished. Restart it, as a service manager would.
            if !self.relay.is_running()? {
                self.relay = self.env.program.run()?;
            }
            Ok((self.env.slot().await?.confirmed_flush_lsn >= end).then_some(()))
        })
        .await?;
        let mut missing = &committed - &self.ids("select message_id from postrider.quarantine").await?;
        for gap in self.gaps().await? {
            let table =
                gap["name"].as_str().map_or("postrider.outbox".to_owned(), |name| format!("only {name}"));
            let in_gap = format!("select id::text from {table} where xmin::text::bigint >= {}", gap["from"]);
            missing = &missing - &self.ids(&in_gap).await?;
        }
        let delivered = eventually("the events outside the gaps", LIMIT, async || {
            for delivery in self.consumer.deliveries() {
                missing.remove(delivery.message_id());
            }
            Ok(missing.is_empty().then_some(()))
        });
        delivered.await.with_context(|| format!("account for {} events", missing.len()))?;
        self.has_new_table = false;
        Ok(committed.len())
    }

    async fn gaps(&self) -> Result<Vec<Value>> {
        let status: Value = serde_json::from_str(&self.env.admin.expect(&["status", "--json"]).await?)?;
        status["gaps"].as_array().cloned().context("read the gaps")
    }

    async fn ids(&self, query: &str) -> Result<HashSet<String>> {
        Ok(self.sql.query(query, &[]).await?.iter().map(|row| row.get(0)).collect())
    }
}
