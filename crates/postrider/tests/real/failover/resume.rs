//! The relay resumes at its stored position if the slot has fallen back, and only if that position belongs to this WAL.

use anyhow::{Context as _, Result};
use testenv::{LIMIT, PostgresOptions, Stop};

use super::cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_repeated_after_a_crash_or_a_restart_of_postgres() -> Result<()> {
    let mut cluster = Cluster::single("resumed", PostgresOptions::default()).await?;
    let relay = cluster.start_relay().await?;
    for mode in [Stop::Immediate, Stop::Fast] {
        cluster.deliver(&relay).await?;
        cluster.nodes[0].restart(mode).await?;
    }
    relay.wait_log("resuming at", LIMIT).await?;
    assert_eq!(cluster.verify(cluster.deliver(&relay).await?).await?.duplicates, 0);
    Ok(())
}

/// Each case leaves a stored position that lies beyond undelivered events.
#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_proves_nothing_is_not_skipped_to() -> Result<()> {
    let cluster = Cluster::single("not_resumed", PostgresOptions::default()).await?;
    let forge = "select postrider.store_position(slot, pg_current_wal_flush_lsn()) from postrider.relay";
    let dump = format!("{forge}; create temporary table dump as table postrider.acknowledgement");
    let restore = "delete from postrider.acknowledgement; insert into postrider.acknowledgement table dump";
    let cases = [
        // Release 0.2.0 has predicted a position, before an upgrade or after a downgrade.
        "update postrider.relay set watermark = null, acknowledged_lsn = pg_current_wal_flush_lsn();
         update postrider.relay set delivered_lsn = acknowledged_lsn - 1"
            .to_owned(),
        // Release 0.3.0 has stored a position, which may have come from another server.
        "update postrider.relay set resume = jsonb_build_object('lsn', pg_current_wal_flush_lsn(), 'timeline', 1,
           'origin', concat_ws('/', system_identifier, pg_relation_filenode(tableoid), extract(epoch from created_at)))"
            .to_owned(),
        // An earlier release has recorded another slot.
        format!("{forge}; update postrider.relay set created_at = now()"),
        // The position is copied by a transaction that happens to have the id of its writer.
        format!("{dump}; {restore}"),
        // The position comes from a dump.
        format!(
            "{dump}; commit; alter table postrider.acknowledgement disable trigger stamp; {restore};
             alter table postrider.acknowledgement enable always trigger stamp"
        ),
    ];
    let mut relay = cluster.start_relay().await?;
    for case in cases {
        assert!(relay.terminate(LIMIT).await?.success());
        cluster.write().await?;
        cluster.execute(&case).await?;
        relay = cluster.start_relay().await.with_context(|| case.clone())?;
        assert!(!relay.log_text().contains("resuming at"), "{case}");
    }
    cluster.verify(cluster.deliver(&relay).await?).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_position_survives_a_rewrite_of_its_table() -> Result<()> {
    let mut cluster = Cluster::single("rewritten", PostgresOptions::default()).await?;
    let slot_file = cluster.nodes[0].data_folder().join(format!("pg_replslot/{}/state", cluster.env.name()));
    let old_slot = std::fs::read(&slot_file)?;
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    relay.kill().await?;
    cluster.execute("vacuum (full, freeze) postrider.relay, postrider.acknowledgement").await?;
    cluster.nodes[0].stop(Stop::Immediate).await?;
    // The slot must fall back even if the server has just saved it.
    std::fs::write(&slot_file, old_slot)?;
    cluster.nodes[0].start_again().await?;
    let relay = cluster.start_relay().await?;
    relay.wait_log("resuming at", LIMIT).await?;
    assert_eq!(cluster.verify(cluster.deliver(&relay).await?).await?.duplicates, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_snapshot_does_not_make_positions_more_expensive() -> Result<()> {
    let cluster = Cluster::single("old_snapshot", PostgresOptions::default()).await?;
    let (report, sql) = (cluster.sql(0).await?, cluster.sql(0).await?);
    report.batch_execute("begin isolation level repeatable read; select from postrider.outbox").await?;
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    cluster.kill_relay(&mut relay).await?;
    let version =
        async || anyhow::Ok(sql.query_one("select ctid::text from postrider.relay", &[]).await?.get(0));
    let store =
        "select postrider.store_position(slot, pg_current_wal_insert_lsn()), postrider.stored_position(slot)
                 from postrider.relay";
    let (before, mut buffers): (String, _) = (version().await?, Vec::new());
    for stores in [1000, 10_000] {
        let repeat =
            format!("do $$ begin for n in 1..{stores} loop execute '{store}'; commit; end loop; end $$");
        sql.batch_execute(&repeat).await?;
        let plan = sql.query(&format!("explain (analyze, buffers) {store}"), &[]).await?;
        let hits = plan.iter().find_map(|line| line.get::<_, &str>(0).split_once("shared hit="));
        let hits = hits.and_then(|(_, rest)| rest.split(' ').next()?.parse::<u64>().ok());
        buffers.push(hits.context("the plan shows its buffers")?);
    }
    // A split of an index page costs a few more.
    assert!(buffers[1] <= buffers[0] + 8, "{buffers:?}");
    assert_eq!(version().await?, before, "the relay's row was rewritten");
    Ok(())
}

mod extended {
    use super::*;

    /// The server goes back to before the relay's position, and then writes other events at the same positions. That is
    /// a point-in-time restore if it is promoted, and otherwise a copy that stays on the original's timeline.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_that_has_gone_back_loses_no_event() -> Result<()> {
        for is_promoted in [true, false] {
            let mut cluster = Cluster::with_standby("gone_back", PostgresOptions::default()).await?;
            cluster.copy_slot(1).await?;
            let mut relay = cluster.start_relay().await?;
            cluster.deliver(&relay).await?;
            cluster.wait_replayed(1).await?;
            cluster.nodes[1].stop(Stop::Fast).await?;
            cluster.deliver(&relay).await?;
            let passed = cluster.deliver(&relay).await?;
            relay.kill().await?;
            cluster.nodes[0].stop(Stop::Immediate).await?;

            if !is_promoted {
                std::fs::remove_file(cluster.nodes[1].data_folder().join("standby.signal"))?;
            }
            cluster.nodes[1].start_again().await?;
            cluster.primary = 1;
            if is_promoted {
                cluster.promote(1).await?;
            }
            cluster.env.sql = cluster.sql(1).await?;
            let mut ids = Vec::new();
            while ids.is_empty() || cluster.wal_end().await? <= passed {
                ids.push(cluster.env.write_event().await?);
            }
            let relay = cluster.start_relay().await?;
            cluster.env.wait_messages(&ids).await.with_context(|| relay.log_text())?;
            relay.wait_log("resuming at", LIMIT).await?;
        }
        Ok(())
    }
}
