//! With `recover.auto`, `run` repairs a lost slot or a gap from the outbox table, in order.

use anyhow::Result;
use testenv::{LIMIT, PostgresOptions, Stop};

use super::cluster::{Cluster, FIRST_SEGMENT};

const RECOVERIES: &str = "postrider_recoveries_total";

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_relays_recovers_from_a_promotion_without_a_slot() -> Result<()> {
    let mut cluster = Cluster::with_standby("no_slot", PostgresOptions::default()).await?;
    let first = cluster.start_relay().await?;
    let mut second = cluster.program().run()?;
    second.wait_reason("standby", LIMIT).await?;
    cluster.deliver(&first).await?;
    // The lock delays the recovery until there are events that only the table has.
    let lock = cluster.sql(1).await?;
    let key = format!("hashtextextended('postrider recover {}', 0)", cluster.env.name());
    lock.batch_execute(&format!("select pg_advisory_lock({key})")).await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    cluster.write().await?;
    drop(lock);
    cluster.deliver(&first).await?;
    let recoveries = first.metric(RECOVERIES).await? + second.metric(RECOVERIES).await?;
    assert_eq!(recoveries.to_string(), "1");
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recovery_of_an_invalidated_slot_survives_a_kill() -> Result<()> {
    let options = PostgresOptions { max_slot_wal_keep_size_mb: Some(1), ..PostgresOptions::default() };
    let cluster = Cluster::single("invalidated", options).await?;
    cluster.set(0, "wal_keep_size", "0")?;
    for _ in 0..3 {
        cluster.write().await?;
        cluster.execute("select pg_switch_wal(); checkpoint").await?;
    }
    cluster.wait_until(0, "select wal_status = 'lost' from pg_replication_slots").await?;
    let mut slow = cluster.program().set("limits.events_per_second", "1").run()?;
    slow.wait_log("recovering automatically", LIMIT).await?;
    assert!(slow.log_text().contains(&format!("because the slot {} is lost", cluster.env.name())));
    slow.wait_reason("postgres", LIMIT).await?;
    slow.kill().await?;
    cluster.write().await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copied_slot_whose_wal_the_standby_never_had_counts_as_lost() -> Result<()> {
    let mut cluster = Cluster::with_standby("no_wal", PostgresOptions::default()).await?;
    cluster.copy_slot(1).await?;
    std::fs::remove_file(cluster.nodes[1].data_folder().join(FIRST_SEGMENT))?;
    cluster.write().await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    let output = cluster.program().set("recover.auto", "false").output(&["run"]).await?;
    assert!(output.code == Some(1) && output.stderr.contains("postrider recover"), "{output}");
    cluster.deliver(&cluster.program().run()?).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gap_that_opens_while_streaming_is_repaired() -> Result<()> {
    let cluster = Cluster::single("gap", PostgresOptions::default()).await?;
    let relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    let publication = cluster.env.name();
    let unpublished = format!(
        "alter publication {publication} drop table postrider.outbox;
         with event as (
           insert into postrider.outbox (aggregate_type, aggregate_id, event_type, aggregate_seq, payload)
           values ('order', 'missed', 'placed', 1, '{{}}') returning *)
         insert into shop.ledger (id, aggregate_type, aggregate_id, aggregate_seq, payload)
         select id, aggregate_type, aggregate_id, aggregate_seq, payload::text from event;
         alter publication {publication} add table postrider.outbox"
    );
    cluster.execute(&unpublished).await?;
    relay.wait_log("recovering automatically", LIMIT).await?;
    cluster.deliver(&relay).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_that_only_init_can_restore_does_not_prevent_a_recovery() -> Result<()> {
    let cluster = Cluster::single("revoked", PostgresOptions::default()).await?;
    cluster.execute("revoke delete on postrider.outbox from postrider_writer").await?;
    cluster.write().await?;
    cluster.execute("select pg_drop_replication_slot(slot) from postrider.relay").await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_privilege_leaves_the_gap_open_until_it_is_granted() -> Result<()> {
    let cluster = Cluster::single("no_privilege", PostgresOptions::default()).await?;
    cluster.execute("revoke select on postrider.outbox from postrider_relay").await?;
    cluster.write().await?;
    cluster
        .execute("select pg_replication_slot_advance(slot, pg_current_wal_lsn()) from postrider.relay")
        .await?;
    let mut relay = cluster.start_relay().await?;
    relay.wait_log("automatic recovery failed", LIMIT).await?;
    relay.terminate(LIMIT).await?;
    assert!(cluster.has_gap().await?);
    cluster.env.grant().await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn no_slot_is_created_for_a_copied_or_unrecorded_database() -> Result<()> {
    let cluster = Cluster::single("not_ours", PostgresOptions::default()).await?;
    cluster.write().await?;
    cluster.admin().expect(&["slot", "drop", "--yes"]).await?;
    for change in ["update postrider.relay set system_identifier = '1'", "delete from postrider.relay"] {
        cluster.execute(change).await?;
        let output = cluster.program().output(&["run"]).await?;
        assert!(output.code == Some(1) && output.stderr.contains("does not exist"), "{output}");
    }
    cluster.env.expect_empty_queue().await
}
