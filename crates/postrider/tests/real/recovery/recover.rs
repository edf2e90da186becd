//! `postrider recover`: a slot that is gone, and what it had not delivered.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::{Consumer, Value};

use crate::support::{LIMIT, RelayProcess, TestEnv, expect};

/// Events that are delivered before the slot is lost.
const BEFORE: usize = 300;

async fn delivered(env: &TestEnv, consumer: &Consumer) -> Result<()> {
    let mut relay = env.start_relay().await?;
    for _ in 0..BEFORE {
        env.write_event().await?;
    }
    consumer.wait_distinct(BEFORE, LIMIT).await.with_context(|| relay.log_text())?;
    relay.expect_drain().await
}

#[tokio::test]
async fn what_a_dropped_slot_had_not_delivered_is_sent() -> Result<()> {
    let env = TestEnv::new("recover dropped").await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    delivered(&env, &consumer).await?;
    env.text(&format!("select pg_drop_replication_slot('{}')::text", env.name())).await.ok();
    let mut missing = BTreeSet::new();
    for _ in 0..1000 {
        missing.insert(env.write_event().await?);
    }
    let (_, said) = expect(&env.rig.program, "run", 1).await?;
    ensure!(said.contains("postrider recover"), "{said}");

    let (found, _) = expect(&env.rig.admin, "recover --dry-run", 0).await?;
    println!("{found}");
    ensure!(found.contains("in the outbox: 1300 events, "), "{found}");
    let (printed, _) = expect(&env.rig.admin, "recover", 0).await?;
    ensure!(printed.ends_with(" sent\nnext: postrider run\n"), "{printed}");
    consumer.wait_distinct(BEFORE + 1000, LIMIT).await?;
    let mut relay = env.start_relay().await?;
    missing.insert(env.write_event().await?);
    consumer.wait_distinct(BEFORE + 1001, LIMIT).await.with_context(|| relay.log_text())?;
    let after = consumer.since(BEFORE);
    let arrived: BTreeSet<String> = after.iter().map(|delivery| delivery.message_id().to_owned()).collect();
    ensure!(missing.is_subset(&arrived), "{} of 1001 have arrived", missing.intersection(&arrived).count());
    // Those of the last second before the drain, at most.
    println!("{} came again", after.len() - missing.len());
    ensure!(after.len() - missing.len() <= BEFORE, "{} came again", after.len() - missing.len());
    relay.expect_drain().await?;
    let (found, _) = expect(&env.rig.admin, "recover", 0).await?;
    ensure!(found.contains("nothing to recover"), "{found}");
    Ok(())
}

/// The cure that a relay prints creates a slot, and the relay runs: what lies between can still be sent.
#[tokio::test]
async fn what_a_new_slot_has_passed_over_can_be_sent_later() -> Result<()> {
    let env = TestEnv::new("recover later").await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    delivered(&env, &consumer).await?;
    expect(&env.rig.admin, "slot drop --yes", 0).await?;
    let mut missing = BTreeSet::new();
    for _ in 0..20 {
        missing.insert(env.write_event().await?);
    }
    expect(&env.rig.admin, "slot create", 0).await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("may not have delivered its last events", LIMIT).await?;
    env.write_event().await?;
    consumer.wait_distinct(BEFORE + 1, LIMIT).await.with_context(|| relay.log_text())?;
    let (_, said) = expect(&env.rig.admin, "recover", 1).await?;
    ensure!(said.contains("stop that relay first"), "{said}");
    relay.expect_drain().await?;
    expect(&env.rig.admin, "recover", 0).await?;
    consumer.wait_distinct(BEFORE + 21, LIMIT).await?;
    let after: BTreeSet<String> =
        consumer.since(BEFORE).iter().map(|it| it.message_id().to_owned()).collect();
    ensure!(missing.is_subset(&after), "{after:?}");
    let (printed, _) = expect(&env.rig.admin, "recover", 0).await?;
    ensure!(printed.contains("nothing to recover"), "{printed}");
    Ok(())
}

/// Events that no queue took, then a lost slot, then again events that no queue takes: they come in their order.
#[tokio::test]
async fn recovered_events_stand_behind_what_is_parked() -> Result<()> {
    let env = TestEnv::new("recover parked").await?;
    let admin = env.rig.admin.clone().set("retry.attempts", "1");
    let write = |from: u32| {
        format!(
            "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload, aggregate_seq)
             select 'order', '1', 'placed', '1', n from generate_series({from}, {from} + 2) n"
        )
    };
    env.rig.queue.unbind(env.name(), "#").await?;
    let mut relay = RelayProcess::start(&env.rig.program.clone().set("retry.attempts", "1"))?;
    relay.wait_ready(LIMIT).await?;
    env.execute(&write(1)).await?;
    env.wait_rows("three rows", |rows| rows.len() == 3).await?;
    relay.expect_drain().await?;
    for from in [4, 7] {
        expect(&env.rig.admin, "slot drop --yes", 0).await?;
        env.execute(&write(from)).await?;
        expect(&admin, "recover", 0).await?;
    }
    env.rig.queue.bind(env.name(), "#").await?;
    let mut relay = env.start_relay().await?;
    expect(&env.rig.admin, "quarantine retry --all", 0).await?;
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

/// A dump that is read in elsewhere has other transactions, and the record of another server.
#[tokio::test]
async fn on_another_server_the_times_tell_what_was_delivered() -> Result<()> {
    let env = TestEnv::new("recover elsewhere").await?;
    let consumer = Consumer::start(&env.rig.queue).await?;
    delivered(&env, &consumer).await?;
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
    let (printed, _) = expect(&env.rig.admin, "recover --margin 1h", 0).await?;
    ensure!(printed.contains("in the outbox: 301 events, 1 of them not shown to be delivered"), "{printed}");
    consumer.wait_distinct(BEFORE + 1, LIMIT).await?;
    let after: Vec<_> = consumer.since(BEFORE).iter().map(|it| it.message_id().to_owned()).collect();
    assert_eq!(after, [id]);
    Ok(())
}
