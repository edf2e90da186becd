//! Table swaps, schema-only copies and the order of recovered events.

use anyhow::Result;

use super::fixture::event;
use crate::support::{TestEnv, expect};

#[tokio::test]
async fn recovered_events_are_placed_between_pending_ones() -> Result<()> {
    let env = TestEnv::polling("recovery order").await?;
    env.execute(&event("a", 1, "null")).await?;
    env.execute("delete from postrider.outbox; alter table postrider.outbox disable trigger user").await?;
    env.execute(&event("a", 2, "null")).await?;
    expect(&env.admin, "init", 0).await?;
    env.execute(&event("a", 3, "null")).await?;
    env.recover_after_deletions().await?;
    let mut relay = env.start_relay().await?;
    let ledger = env.sql.query("select id::text from shop.ledger order by aggregate_seq", &[]).await?;
    // The last row is newer than the checkpoint, so it may be an updated row of the gap, and a copy follows it.
    for id in ledger.iter().map(|row| row.get::<_, &str>(0)) {
        assert_eq!(env.next_message().await?.message_id(), id);
    }
    relay.expect_drain().await
}

#[tokio::test]
async fn an_erasure_holds_after_a_recovery_has_renumbered_its_event() -> Result<()> {
    let env = TestEnv::polling("erase renumbered").await?;
    env.execute("alter table postrider.outbox disable trigger user").await?;
    let missed = env.write_event().await?;
    expect(&env.admin, "init", 0).await?;
    env.execute("select postrider.emit('customer', 'ada', 'joined', '{}')").await?;
    let (_, stderr) = expect(&env.admin, "erase --aggregate customer/ada --yes --wait 1", 0).await?;
    assert!(stderr.contains("deletes its copies"), "{stderr}");
    expect(&env.admin, "recover", 0).await?;
    let mut relay = env.start_relay().await?;
    env.wait_acknowledged().await?;
    relay.expect_drain().await?;
    assert_eq!(env.next_message().await?.message_id(), missed);
    env.expect_empty_queue().await
}

#[tokio::test]
async fn a_table_swap_with_its_trigger_opens_no_gap() -> Result<()> {
    let env = TestEnv::polling("swap").await?;
    env.execute(&event("a", 1, "null")).await?;
    env.execute(
        "alter table postrider.outbox rename to old;
         create table postrider.outbox (like postrider.old including all);
         select postrider.start_polling((select slot from postrider.poller), '{postrider.outbox}')",
    )
    .await?;
    env.execute(&event("a", 2, "null")).await?;
    assert_eq!(env.gap_causes().await?, "");
    env.verify_polled(env.start_relay().await?).await
}

#[tokio::test]
async fn init_adopts_the_triggers_of_a_schema_only_copy() -> Result<()> {
    let env = TestEnv::polling("schema only").await?;
    env.execute("truncate postrider.relay, postrider.poller").await?;
    env.execute(&event("a", 1, "null")).await?;
    let (findings, _) = expect(&env.admin, "doctor", 1).await?;
    assert!(findings.contains("cure: postrider init"), "{findings}");
    expect(&env.admin, "init", 0).await?;
    env.execute(&event("a", 2, "null")).await?;
    env.verify_polled(env.start_relay().await?).await
}
