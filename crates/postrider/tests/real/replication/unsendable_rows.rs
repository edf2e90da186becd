//! PostgreSQL cannot stream past a row that has no UTF-8 form or exceeds 1 GiB as text. The relay completes
//! all earlier events and then waits for an operator to advance the slot.

use std::time::Duration;

use anyhow::{Result, ensure};
use testenv::consumer::Consumer;
use testenv::{Link, Protocol};

use super::encodings::{PASSWORD, percent_encode, setup, write};
use crate::support::{LIMIT, RelayProcess, TestEnv, expect, observe_for, wait_blocking_error};

/// The bodies of the next `N` messages, sorted because aggregates may arrive in any order.
async fn bodies<const N: usize>(env: &TestEnv) -> Result<[String; N]> {
    let mut bodies = [const { String::new() }; N];
    for body in &mut bodies {
        *body = String::from_utf8(env.next_message().await?.body)?;
    }
    bodies.sort();
    Ok(bodies)
}

#[tokio::test]
async fn relay_waits_at_an_unsendable_row_without_resending_earlier_rows() -> Result<()> {
    let env = setup("untranslatable", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    write(&env, "'0'", "'0'", "null").await?;
    let mixed = format!(
        "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         values ('order', '1', 'placed', '1'), ('order', '1', 'placed', {UNTRANSLATABLE})"
    );
    env.execute(&mixed).await?;
    write(&env, "'2'", "'2'", "null").await?;
    let mut relay = RelayProcess::start(&env.program)?;
    let error = wait_blocking_error(&mut relay, &["SQLSTATE 22P05", "has no UTF-8 form"]).await?;
    assert_eq!(bodies::<2>(&env).await?, ["0", "1"]);
    // Wait longer than a service manager's restart delay. A restart would resend the first row.
    observe_for(Duration::from_secs(7)).await;
    env.expect_empty_queue().await?;
    env.apply_fixes(&error).await?;
    assert_eq!(env.next_message().await?.body, b"2");
    relay.wait_ready(LIMIT).await?;
    relay.expect_drain().await?;
    // A backfill sends all other rows and quarantines the unsendable one.
    expect(&env.admin, "slot drop --yes", 0).await?;
    expect(&env.admin, "init --existing publish", 0).await?;
    assert_eq!(bodies::<3>(&env).await?, ["0", "1", "2"]);
    let rows = env.wait_states(&[("1", "parked")]).await?;
    assert_eq!(rows[0]["detail"], "the column payload is not valid UTF-8");
    env.expect_delivery().await
}

pub(super) const UNTRANSLATABLE: &str = r"convert_from('\x228ff5a122', 'EUC_JP')::json";

/// Writes two unroutable events, followed by a row that the server cannot send.
async fn unroutable_before_unsendable(test: &str) -> Result<TestEnv> {
    let env = setup(test, ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    env.queue.unbind(env.name(), "#").await?;
    for aggregate in ["'0'", "'1'"] {
        write(&env, aggregate, aggregate, "null").await?;
    }
    write(&env, "'1'", UNTRANSLATABLE, "null").await?;
    Ok(env)
}

/// The fix advances the slot past all earlier events, so they must be delivered or quarantined first.
#[tokio::test]
async fn fix_is_printed_only_after_earlier_events_are_complete() -> Result<()> {
    let mut env = unroutable_before_unsendable("settled first").await?;
    env.set("quarantine.auto_retry", "false");
    let program = env.program.clone().set("retry.attempts", "2").set("retry.first_ms", "1000");
    let mut relay = RelayProcess::start(&program)?;
    let error =
        wait_blocking_error(&mut relay, &["SQLSTATE 22P05", "delivering all earlier events first"]).await?;
    env.wait_states(&[("0", "parked"), ("1", "parked")]).await?;
    env.queue.bind(env.name(), "#").await?;
    env.apply_fixes(&error).await?;
    relay.wait_ready(LIMIT).await?;
    expect(&env.admin, "quarantine retry --all", 0).await?;
    assert_eq!(bodies::<2>(&env).await?, ["0", "1"]);
    relay.expect_drain().await
}

/// The server ends the session while many events are still in transit.
#[tokio::test]
async fn earlier_events_arrive_over_a_slow_connection() -> Result<()> {
    let env = setup("slowly", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    let consumer = Consumer::start(&env.queue).await?;
    let rows = "insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
         select 'order', n, 'placed', to_json(repeat('x', 1000)) from generate_series(1, 2000) n";
    env.execute(rows).await?;
    write(&env, "'2'", UNTRANSLATABLE, "null").await?;
    let link = Link::start(env.scope.addresses().postgres_port, Protocol::Postgres)?;
    link.rate(Some(400_000));
    let [database, role] = ["d", "r"].map(|name| percent_encode(&env.scope.named(name)));
    let url = format!("postgres://{role}:{PASSWORD}@127.0.0.1:{}/{database}", link.port());
    let mut relay = RelayProcess::start(&env.program.clone().set("postgres.url", url))?;
    wait_blocking_error(&mut relay, &["SQLSTATE 22P05"]).await?;
    consumer.wait_distinct(2000, LIMIT).await?;
    assert_eq!(consumer.since(0).len(), 2000, "nothing comes twice");
    relay.expect_drain().await
}

/// The slot is inactive while a relay waits, so a second relay could otherwise resend the earlier events.
#[tokio::test]
async fn second_relay_stays_on_standby_while_the_first_waits() -> Result<()> {
    let env = setup("stand by", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    write(&env, "'1'", "'1'", "null").await?;
    write(&env, "'1'", UNTRANSLATABLE, "null").await?;
    let mut first = RelayProcess::start(&env.program)?;
    let error = wait_blocking_error(&mut first, &["SQLSTATE 22P05"]).await?;
    let mut second = RelayProcess::start(&env.program)?;
    second.wait_reason("standby", LIMIT).await?;
    let (found, _) = expect(&env.program, "doctor", 1).await?;
    ensure!(found.contains("PR-082") && found.contains(&error.fixes[0]), "{found}");
    first.kill().await?;
    wait_blocking_error(&mut second, &["SQLSTATE 22P05"]).await?;
    assert_eq!(env.next_message().await?.body, b"1");
    env.expect_empty_queue().await?;
    env.apply_fixes(&error).await?;
    write(&env, "'1'", "'2'", "null").await?;
    assert_eq!(env.next_message().await?.body, b"2");
    let (found, _) = expect(&env.program, "doctor", 0).await?;
    ensure!(!found.contains("PR-082"), "{found}");
    second.expect_drain().await
}

/// If the slot moved and the relay then crashed, its outstanding events would be lost. Advancing the slot
/// with SQL anyway must not affect a relay that keeps running.
#[tokio::test]
async fn slot_advance_is_refused_while_earlier_events_are_outstanding() -> Result<()> {
    let mut env = unroutable_before_unsendable("early").await?;
    env.set("recover.auto", "false");
    let mut relay = RelayProcess::start(&env.program.clone().set("retry.first_ms", "5000"))?;
    relay.wait_log("delivering all earlier events first", LIMIT).await?;
    let (found, _) = expect(&env.program, "doctor", 1).await?;
    ensure!(found.contains("PR-082") && !found.contains("slot advance"), "{found}");
    let (_, refused) = expect(&env.admin, "slot advance --to end --yes", 1).await?;
    ensure!(refused.contains("wait until the relay logs the command"), "{refused}");
    let moved = format!("select pg_replication_slot_advance('{}', pg_current_wal_lsn())", env.name());
    env.execute(&moved).await?;
    write(&env, "'1'", "'2'", "null").await?;
    env.queue.bind(env.name(), "#").await?;
    assert_eq!(bodies::<3>(&env).await?, ["0", "1", "2"]);
    relay.expect_drain().await?;
    assert_eq!(env.gap_causes().await?, "slot_replaced");
    env.expect_empty_queue().await
}

#[tokio::test]
async fn recover_works_while_the_slot_holds_an_unsendable_row() -> Result<()> {
    let env = setup("old beside", ["d", "r"], "encoding 'EUC_JP' locale 'C'").await?;
    let consumer = Consumer::start(&env.queue).await?;
    let mut relay = env.start_relay().await?;
    write(&env, "'0'", "'0'", "null").await?;
    consumer.wait_distinct(1, LIMIT).await?;
    relay.expect_drain().await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    let rows = |rows: u32, each: &str| {
        format!(
            "do $$ begin for n in 1..{rows} loop
               insert into postrider.outbox (aggregate_type, aggregate_id, event_type, payload)
                 values ('order', n, 'placed', '1'); {each}
             end loop; end $$"
        )
    };
    env.execute(&rows(3000, "")).await?;
    expect(&env.admin, "init", 0).await?;
    env.execute(&rows(300, "commit;")).await?;
    write(&env, "'2'", UNTRANSLATABLE, "null").await?;
    let (printed, _) = expect(&env.admin, "recover", 0).await?;
    ensure!(printed.contains("sent"), "{printed}");
    consumer.wait_distinct(3001, LIMIT).await?;
    let mut relay = RelayProcess::start(&env.program)?;
    let error = wait_blocking_error(&mut relay, &["SQLSTATE 22P05"]).await?;
    consumer.wait_distinct(3301, LIMIT).await?;
    env.apply_fixes(&error).await?;
    write(&env, "'0'", "'0'", "null").await?;
    consumer.wait_distinct(3302, LIMIT).await?;
    relay.expect_drain().await
}

mod extended {
    use super::*;

    /// The row can be stored, but its text form exceeds the server's limit of 1 GiB.
    #[tokio::test]
    async fn relay_waits_at_an_oversized_row() -> Result<()> {
        let env = TestEnv::new("too large").await?;
        env.execute("alter table postrider.outbox alter payload type bytea using null").await?;
        let first = env.write_event().await?;
        write(&env, "'1'", "convert_to(repeat('x', 540000000), 'UTF8')", "null").await?;
        let mut relay = RelayProcess::start(&env.program)?;
        let error =
            wait_blocking_error(&mut relay, &["invalid memory alloc request size", "is too large"]).await?;
        env.wait_message(&first).await?;
        env.apply_fixes(&error).await?;
        let next = env.write_event().await?;
        env.wait_message(&next).await?;
        relay.expect_drain().await
    }
}
