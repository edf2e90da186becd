//! `prune` and partition drops keep every row that a relay may still need.

use anyhow::Result;

use super::{PLAIN, PRUNE, with_outbox};
use crate::support::{TestEnv, expect};

#[tokio::test]
async fn rows_are_kept_for_another_relay_until_it_recovers_or_is_forgotten() -> Result<()> {
    let env = with_outbox("two relays", PLAIN).await?;
    let slot = env.scope.named("other");
    let other = env.admin.clone().set("postgres.slot", &slot);
    expect(&other, "init", 0).await?;
    expect(&other, "slot forget --yes", 1).await?;
    expect(&other, "slot drop --yes", 0).await?;
    let mut relay = env.start_relay().await?;
    let id = env.write_event_into("o").await?;
    env.wait_message(&id).await?;
    assert!(expect(&env.admin, PRUNE, 0).await?.0.contains(&format!("postrider slot forget {slot}")));
    expect(&other, "recover", 0).await?;
    env.wait_message(&id).await?;

    expect(&other, "slot drop --yes", 0).await?;
    expect(&other, "slot forget", 2).await?;
    expect(&other, "slot forget --yes", 0).await?;
    env.prune_until("o", &[]).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn the_row_of_a_quarantined_event_is_kept_whatever_its_message_id() -> Result<()> {
    for (key, value) in [("message.id", "{schema}/{id}"), ("outbox.id", "")] {
        let mut env = with_outbox("message id", &format!("{PLAIN}; alter table o add headers json")).await?;
        env.set(key, value);
        let mut relay = env.start_relay().await?;
        let kept = [env.text("insert into o (headers) values ('[]') returning id::text").await?];
        env.wait_rows("the quarantined event", |rows| rows.len() == 1).await?;
        // An operator may edit the message id, and earlier releases stored no row id.
        for edit in ["message_id = 'edited'", "outbox_id = null"] {
            env.execute(&format!("update postrider.quarantine set {edit}")).await?;
            env.write_event_into("o").await?;
            env.prune_until("o", &kept).await?;
        }
        relay.expect_drain().await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_partition_with_rows_in_a_gap_is_not_dropped() -> Result<()> {
    let script = include_str!("../../../../../sql/outbox_partitioned.sql");
    let env = TestEnv::with_tables("partition gap", script, &[("postgres.publication", "p")]).await?;
    env.execute(
        "select postrider.create_outbox_partitions(0, '2020-01-01Z');
         alter publication p drop table postrider.outbox;
         insert into postrider.outbox (aggregate_type, aggregate_id, event_type, occurred_at, insert_order)
           values ('order', '1', 'placed', '2020-01-01Z', 1.5e15);
         alter publication p add table postrider.outbox",
    )
    .await?;
    let drop = "select coalesce(dropped, 'none') from postrider.relay, postrider.drop_outbox_partition('1 day', slot)";
    env.catch_up_and_prune().await?;
    env.execute("update postrider.relay set confirmed_xid = pg_current_xact_id()").await?;
    assert_eq!(env.text(drop).await?, "none");
    expect(&env.admin, "recover --dismiss --yes", 0).await?;
    assert_eq!(env.text(drop).await?, "postrider.outbox_20200101");
    assert_eq!(env.gap_causes().await?, "");
    Ok(())
}
