//! `postrider recover` publishes the events that a lost slot had not delivered.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, Value};

use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

/// Events that are delivered before the slot is lost.
const BEFORE: usize = 300;

async fn deliver_initial_events(env: &TestEnv, consumer: &Consumer) -> Result<()> {
    let mut relay = env.start_relay().await?;
    for _ in 0..BEFORE {
        env.write_event().await?;
    }
    consumer.wait_distinct(BEFORE, LIMIT).await.with_context(|| relay.log_text())?;
    relay.expect_drain().await
}

#[tokio::test]
async fn recover_sends_events_missed_by_a_dropped_slot() -> Result<()> {
    let env = TestEnv::new("recover dropped").await?;
    let consumer = Consumer::start(&env.queue).await?;
    deliver_initial_events(&env, &consumer).await?;
    env.text(&format!("select pg_drop_replication_slot('{}')::text", env.name())).await.ok();
    let mut missing = BTreeSet::new();
    for _ in 0..1000 {
        missing.insert(env.write_event().await?);
    }
    let (_, stderr) = expect(&env.program.clone().set("recover.auto", "false"), "run", 1).await?;
    ensure!(stderr.contains("postrider recover"), "{stderr}");

    let (_, warnings) = expect(&env.admin.clone().set("outbox.id", ""), "recover --dry-run", 0).await?;
    ensure!(warnings.contains("recovered events get new ids"), "{warnings}");
    let (found, warnings) = expect(&env.admin, "recover --dry-run", 0).await?;
    ensure!(!warnings.contains("new ids"), "{warnings}");
    ensure!(found.contains("in the outbox: 1300 events, "), "{found}");
    let (printed, log) = expect(&env.admin, "recover --set prune.older_than=30d", 0).await?;
    ensure!(printed.ends_with(" sent\nnext: postrider run\n"), "{printed}");
    ensure!(!log.contains("--existing skip"), "a healthy recovery advises giving up its events: {log}");
    consumer.wait_distinct(BEFORE + 1000, LIMIT).await?;
    let mut relay = env.start_relay().await?;
    missing.insert(env.write_event().await?);
    consumer.wait_distinct(BEFORE + 1001, LIMIT).await.with_context(|| relay.log_text())?;
    let after = consumer.since(BEFORE);
    let arrived: BTreeSet<String> = after.iter().map(|delivery| delivery.message_id().to_owned()).collect();
    ensure!(missing.is_subset(&arrived), "{} of 1001 have arrived", missing.intersection(&arrived).count());
    // Only events delivered shortly before the shutdown may be duplicated.
    println!("{} were duplicates", after.len() - missing.len());
    ensure!(after.len() - missing.len() <= BEFORE, "{} were duplicates", after.len() - missing.len());
    relay.expect_drain().await?;
    let (found, _) = expect(&env.admin, "recover", 0).await?;
    ensure!(found.contains("nothing to recover"), "{found}");

    // Without ids, no inbox could recognize the duplicates, so the relay leaves the recovery to an operator.
    expect(&env.admin, "slot drop --yes", 0).await?;
    let (_, error) = expect(&env.program.clone().set("outbox.id", ""), "run", 1).await?;
    ensure!(error.contains("postrider recover"), "{error}");
    Ok(())
}

#[tokio::test]
async fn gap_can_be_recovered_after_a_new_slot_is_in_use() -> Result<()> {
    let mut env = TestEnv::new("recover later").await?;
    env.set("recover.auto", "false");
    let consumer = Consumer::start(&env.queue).await?;
    deliver_initial_events(&env, &consumer).await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    let mut missing = BTreeSet::new();
    for _ in 0..20 {
        missing.insert(env.write_event().await?);
    }
    expect(&env.admin, "slot create", 0).await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("may not have delivered its last events", LIMIT).await?;
    env.write_event().await?;
    consumer.wait_distinct(BEFORE + 1, LIMIT).await.with_context(|| relay.log_text())?;
    let (_, stderr) = expect(&env.admin, "recover", 1).await?;
    ensure!(stderr.contains("stop that relay first"), "{stderr}");
    relay.expect_drain().await?;
    expect(&env.admin, "recover", 0).await?;
    consumer.wait_distinct(BEFORE + 21, LIMIT).await?;
    let after: BTreeSet<String> =
        consumer.since(BEFORE).iter().map(|it| it.message_id().to_owned()).collect();
    ensure!(missing.is_subset(&after), "{after:?}");
    let (printed, _) = expect(&env.admin, "recover", 0).await?;
    ensure!(printed.contains("nothing to recover"), "{printed}");
    Ok(())
}

/// The slot is lost twice while the aggregate is parked. All events must still arrive in order.
#[tokio::test]
async fn recovered_events_queue_behind_quarantined_ones() -> Result<()> {
    let mut env = TestEnv::new("recover parked").await?;
    env.set("quarantine.auto_retry", "false");
    let admin = env.admin.clone().set("retry.attempts", "1");
    let write = |from: u32| {
        format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
             select 'order', '1', 'placed', '1', n from generate_series({from}, {from} + 2) n"
        )
    };
    env.queue.unbind(env.name(), "#").await?;
    let mut relay = RelayProcess::start(&env.program.clone().set("retry.attempts", "1"))?;
    relay.wait_ready(LIMIT).await?;
    env.execute(&write(1)).await?;
    env.wait_rows("three rows", |rows| rows.len() == 3).await?;
    relay.expect_drain().await?;
    for from in [4, 7] {
        expect(&env.admin, "slot drop --yes", 0).await?;
        env.execute(&write(from)).await?;
        expect(&admin, "recover", 0).await?;
    }
    env.queue.bind(env.name(), "#").await?;
    let mut relay = env.start_relay().await?;
    expect(&env.admin, "quarantine retry --all", 0).await?;
    let mut seen = Vec::new();
    while seen.iter().collect::<BTreeSet<_>>().len() < 9 {
        let Some(Value::Long(number)) = env.next_message().await?.headers.get("aggregate_seq").cloned()
        else {
            anyhow::bail!("a message has no number")
        };
        seen.push(number);
    }
    let mut first = Vec::new();
    for number in seen {
        if !first.contains(&number) {
            first.push(number);
        }
    }
    assert_eq!(first, [1, 2, 3, 4, 5, 6, 7, 8, 9]);
    relay.expect_drain().await
}

/// Transaction ids are meaningless after a dump is restored on another server.
#[tokio::test]
async fn recover_uses_timestamps_on_another_server() -> Result<()> {
    let env = TestEnv::new("recover elsewhere").await?;
    let consumer = Consumer::start(&env.queue).await?;
    deliver_initial_events(&env, &consumer).await?;
    let elsewhere = format!(
        "update postrider.relay set system_identifier = '1', confirmed_at = now();
         alter table postrider.outbox alter occurred_at drop default, alter occurred_at type text,
           alter occurred_at set default now();
         update postrider.outbox set occurred_at = now() - interval '2 hours';
         update postrider.outbox set occurred_at = '20/12/2026 07:00' where ctid = '(0,1)';
         select pg_drop_replication_slot('{}')",
        env.name()
    );
    env.execute(&elsewhere).await?;
    let id = env.write_event().await?;
    let (printed, _) = expect(&env.admin, "recover --margin 1h", 0).await?;
    ensure!(printed.contains("in the outbox: 301 events, 1 of them not known to be delivered"), "{printed}");
    consumer.wait_distinct(BEFORE + 1, LIMIT).await?;
    let after: Vec<_> = consumer.since(BEFORE).iter().map(|it| it.message_id().to_owned()).collect();
    assert_eq!(after, [id]);
    Ok(())
}

mod extended {
    use super::*;

    /// A small backfill ends while the relay's first tasks on the quarantine still hold the lock on its row.
    #[tokio::test]
    async fn recover_does_not_wait_for_its_own_lock() -> Result<()> {
        let env = TestEnv::new("recover repeatedly").await?;
        for _ in 0..10 {
            env.wait_slot_free().await?;
            env.execute(&format!("select pg_drop_replication_slot('{}')", env.name())).await?;
            let id = env.write_event().await?;
            let (_, stderr) = expect(&env.admin, "recover", 0).await?;
            ensure!(!stderr.contains("failed to"), "{stderr}");
            env.wait_message(&id).await?;
        }
        Ok(())
    }
}
