//! A slot without its snapshot skips transactions, although its position is right.

use anyhow::Result;
use testenv::relay::Relay;
use testenv::{LIMIT, PostgresOptions, Stop};

use super::cluster::Cluster;

pub(super) const DECODER_WAITS: &str =
    "select bool_or(not granted) from pg_locks where locktype = 'transactionid'";
pub(super) const DENY_PEEK: &str =
    "revoke execute on function pg_logical_slot_peek_binary_changes from public";

/// Lets the slot's `restart_lsn` advance while a transaction is open. Without its snapshot, the slot then decodes nothing until
/// that transaction has ended. It is prepared, so that it can outlast a promotion.
pub(super) async fn advance_during_a_transaction(cluster: &mut Cluster) -> Result<Relay> {
    for node in cluster.nodes.iter_mut().rev() {
        node.configure(&[("max_prepared_transactions", "20")])?;
        node.restart(Stop::Fast).await?;
    }
    let relay = cluster.start_relay().await?;
    let (open, sql) = (cluster.sql(0).await?, cluster.sql(0).await?);
    open.batch_execute("begin; select pg_current_xact_id()").await?;
    cluster.deliver(&relay).await?;
    let has_moved = "select restart_lsn >= $1 from pg_replication_slots where slot_type = 'logical'";
    let start = cluster.wal_end().await?;
    testenv::eventually("restart_lsn to advance", LIMIT, async || {
        cluster.execute("checkpoint").await?;
        cluster.deliver(&relay).await?;
        Ok(sql.query_one(has_moved, &[&start]).await?.get::<_, bool>(0).then_some(()))
    })
    .await?;
    open.batch_execute("prepare transaction 'open'").await?;
    Ok(relay)
}

/// Copies the slot while a transaction is open at its `restart_lsn`.
async fn copy_during_a_transaction(test: &str) -> Result<(Cluster, Relay)> {
    copy_with(test, PostgresOptions::default()).await
}

async fn copy_with(test: &str, options: PostgresOptions) -> Result<(Cluster, Relay)> {
    let mut cluster = Cluster::with_standby(test, options).await?;
    let relay = advance_during_a_transaction(&mut cluster).await?;
    cluster.copy_slot(1).await?;
    Ok((cluster, relay))
}

/// Promotes the standby while the transaction is open and events are pending.
pub(super) async fn promote_during_a_transaction(test: &str) -> Result<Cluster> {
    promote_with(test, PostgresOptions::default()).await
}

async fn promote_with(test: &str, options: PostgresOptions) -> Result<Cluster> {
    let (mut cluster, mut relay) = copy_with(test, options).await?;
    cluster.kill_relay(&mut relay).await?;
    cluster.write().await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    Ok(cluster)
}

/// Waits until the decoder waits for the transaction, writes events that it skips, and ends the transaction.
async fn write_while_the_decoder_waits(cluster: &Cluster) -> Result<()> {
    cluster.wait_until(cluster.primary, DECODER_WAITS).await?;
    cluster.write().await?;
    cluster.execute("commit prepared 'open'").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gap_covers_everything_until_the_snapshot_is_complete() -> Result<()> {
    let mut cluster = promote_during_a_transaction("no_snapshot").await?;
    cluster.env.set("recover.auto", "false");
    let mut relay = cluster.program().run()?;
    write_while_the_decoder_waits(&cluster).await?;
    relay.wait_log("recorded a gap", LIMIT).await?;
    relay.terminate(LIMIT).await?;
    cluster.admin().expect(&["recover"]).await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn there_is_no_gap_if_all_skipped_events_were_delivered() -> Result<()> {
    let (mut cluster, relay) = copy_during_a_transaction("late_snapshot").await?;
    cluster.execute("commit prepared 'open'").await?;
    // Each checkpoint logs the running transactions, and completes at least one of the snapshot's two remaining stages.
    for _ in 0..2 {
        cluster.execute("checkpoint").await?;
        cluster.deliver(&relay).await?;
    }
    cluster.fail_over(1, Stop::Immediate).await?;
    let end = cluster.deliver(&relay).await?;
    cluster.verify(end).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switch_to_polling_asks_for_a_recovery_first() -> Result<()> {
    let (mut cluster, mut relay) = copy_during_a_transaction("snapshot_switch").await?;
    cluster.kill_relay(&mut relay).await?;
    cluster.write().await?;
    cluster.execute("commit prepared 'open'").await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    let refused = cluster.admin().output(&["init", "--source", "polling"]).await?;
    assert!(refused.stderr.contains("postrider recover"), "{refused}");
    cluster.admin().expect(&["recover"]).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_automatic_recovery_sends_the_skipped_events() -> Result<()> {
    let cluster = promote_during_a_transaction("snapshot_auto").await?;
    // A relay that is killed while it waits does not leave the slot occupied.
    let mut killed = cluster.program().run()?;
    killed.wait_log("pg_prepared_xacts", LIMIT).await?;
    cluster.wait_until(1, DECODER_WAITS).await?;
    cluster.kill_relay(&mut killed).await?;

    let mut relay = cluster.program().run()?;
    write_while_the_decoder_waits(&cluster).await?;
    relay.wait_log("recovering automatically", LIMIT).await?;
    relay.wait_ready(LIMIT).await?;
    cluster.deliver(&relay).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manual_recovery_waits_for_the_snapshot() -> Result<()> {
    let cluster = promote_during_a_transaction("snapshot_recover").await?;
    let admin = cluster.admin();
    let found = admin.expect(&["recover", "--dry-run"]).await?;
    assert!(found.contains("skips events, because it lacks its snapshot"), "{found}");

    // If the slot is ahead of the stored position, `recover` keeps it and no relay checks it later.
    cluster.execute("update postrider.relay set delivered_lsn = '0/1'").await?;
    let output = admin.output(&["recover", "--wait", "1"]).await?;
    assert!(output.code == Some(1) && output.stderr.contains("the slot does not decode yet"), "{output}");
    cluster.wait_until(1, "select not active from pg_replication_slots where slot_type = 'logical'").await?;
    tokio::try_join!(admin.expect(&["recover"]), write_while_the_decoder_waits(&cluster))?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_promoted_slot_that_cannot_be_checked_has_a_gap_until_it_decodes() -> Result<()> {
    let cluster = promote_during_a_transaction("snapshot_denied").await?;
    cluster.execute(DENY_PEEK).await?;
    let relay = cluster.program().run()?;
    relay.wait_log("pg_prepared_xacts", LIMIT).await?;
    write_while_the_decoder_waits(&cluster).await?;
    relay.wait_log("recovering automatically", LIMIT).await?;
    cluster.deliver(&relay).await?;
    assert!(!relay.log_text().contains("skips no event"), "{}", relay.log_text());
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_snapshots_cause_one_gap_without_a_promotion() -> Result<()> {
    let mut cluster = Cluster::single("snapshot_deleted", PostgresOptions::default()).await?;
    cluster.env.set("recover.auto", "false");
    let mut relay = advance_during_a_transaction(&mut cluster).await?;
    cluster.kill_relay(&mut relay).await?;
    for file in std::fs::read_dir(cluster.nodes[0].data_folder().join("pg_logical/snapshots"))? {
        std::fs::remove_file(file?.path())?;
    }
    cluster.write().await?;
    cluster.expect_finding("PR-035", "lacks its snapshot").await?;

    // Without a broker the relay acknowledges nothing, so the slot still lacks its snapshot at every later start.
    let no_broker = testenv::process::Port::free()?;
    let url = format!("amqp://127.0.0.1:{}", no_broker.number());
    let mut relay = cluster.program().set("rabbitmq.url", url).run()?;
    relay.wait_log("pg_prepared_xacts", LIMIT).await?;
    // The waiting relay holds the slot as a reading one would, and has not recorded the gap yet.
    cluster.expect_finding("PR-044", "checking or repairing the slot").await?;
    let refused = cluster.admin().output(&["init", "--source", "polling"]).await?;
    assert!(refused.code == Some(1) && refused.stderr.contains("repairing the slot"), "{refused}");
    write_while_the_decoder_waits(&cluster).await?;
    relay.wait_log("recorded a gap", LIMIT).await?;
    cluster.kill_relay(&mut relay).await?;
    cluster.admin().expect(&["recover"]).await?;

    let relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    assert!(!relay.log_text().contains("recorded a gap"), "{}", relay.log_text());
    cluster.verify_recovered().await.map(drop)
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failover_slot_that_was_copied_by_hand_is_checked() -> Result<()> {
        let cluster = promote_with("snapshot_failover", PostgresOptions::version(18)?).await?;
        cluster.set(1, "synchronized_standby_slots", "node0")?;
        let relay = cluster.program().run()?;
        relay.wait_log("pg_prepared_xacts", LIMIT).await?;
        write_while_the_decoder_waits(&cluster).await?;
        relay.wait_log("lacks its snapshot: recorded a gap", LIMIT).await?;
        cluster.set(1, "synchronized_standby_slots", "")?;
        cluster.deliver(&relay).await?;
        assert!(!relay.log_text().contains("skips no event"), "{}", relay.log_text());
        cluster.verify_recovered().await.map(drop)
    }
}
