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

/// Each case leaves a position in the row that lies beyond undelivered events.
#[tokio::test(flavor = "multi_thread")]
async fn a_position_that_proves_nothing_is_not_skipped_to() -> Result<()> {
    let cluster = Cluster::single("not_resumed", PostgresOptions::default()).await?;
    let forge =
        "update postrider.relay set resume = resume || jsonb_build_object('lsn', pg_current_wal_flush_lsn())";
    let cases = [
        // Release 0.2.0 has predicted a position, before an upgrade or after a downgrade.
        "update postrider.relay set watermark = null, acknowledged_lsn = pg_current_wal_flush_lsn();
         update postrider.relay set delivered_lsn = acknowledged_lsn - 1"
            .to_owned(),
        // An earlier release has recorded another slot.
        format!("{forge}, created_at = now()"),
        // The row comes from a dump.
        format!(
            "{forge}; create temporary table dump as table postrider.relay;
             truncate postrider.relay cascade; insert into postrider.relay table dump"
        ),
        format!("{forge} || '{{\"timeline\": 2}}'"),
        format!("{forge} || '{{\"lsn\": \"FF/0\"}}'"),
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
