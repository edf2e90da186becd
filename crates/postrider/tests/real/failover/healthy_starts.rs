//! The check at the start of each session records no gap for a healthy slot.

use anyhow::{Result, ensure};
use testenv::relay::Relay;
use testenv::{LIMIT, PostgresOptions, Stop};

use super::cluster::Cluster;
use super::missing_snapshot::{DECODER_WAITS, DENY_PEEK};

const UNPROVEN: &str = "continuing without proof";

/// Checks that the relay delivers, and has proven its slot.
async fn expect_proof(cluster: &Cluster, relay: &Relay) -> Result<()> {
    cluster.deliver(relay).await?;
    let log = relay.log_text();
    ensure!(!log.contains("gap") && !log.contains(UNPROVEN), "{log}");
    Ok(())
}

/// Starts a relay with pending events several times. Every other one is killed.
pub(super) async fn restart(cluster: &Cluster, times: u32) -> Result<()> {
    for time in 0..times {
        cluster.write().await?;
        let mut relay = cluster.start_relay().await?;
        expect_proof(cluster, &relay).await?;
        // This lets the slot's start advance.
        cluster.execute("checkpoint").await?;
        if time % 2 == 0 {
            cluster.kill_relay(&mut relay).await?;
        } else {
            relay.terminate(LIMIT).await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn restarts_crashes_and_takeovers_record_no_gap() -> Result<()> {
    let mut cluster = Cluster::single("healthy_starts", PostgresOptions::default()).await?;

    // A slot that is created while a transaction is open has no snapshot at its start either.
    let (admin, open) = (cluster.admin(), cluster.sql(0).await?);
    admin.expect(&["slot", "drop", "--yes"]).await?;
    admin.expect(&["slot", "forget", "--yes"]).await?;
    open.batch_execute("begin; select pg_current_xact_id()").await?;
    let commit = async {
        cluster.wait_until(0, DECODER_WAITS).await?;
        Ok(open.batch_execute("commit").await?)
    };
    tokio::try_join!(admin.expect(&["init"]), commit)?;
    restart(&cluster, 3).await?;

    open.batch_execute("begin; create table bulk as select generate_series(1, 200000)").await?;
    restart(&cluster, 3).await?;

    for _ in 0..2 {
        cluster.nodes[0].restart(Stop::Immediate).await?;
        restart(&cluster, 2).await?;
    }

    let mut active = cluster.start_relay().await?;
    for _ in 0..2 {
        let mut standby = cluster.program().run()?;
        standby.wait_reason("standby", LIMIT).await?;
        active.kill().await?;
        expect_proof(&cluster, &standby).await?;
        active = standby;
    }
    cluster.kill_relay(&mut active).await?;
    ensure!(admin.expect(&["recover"]).await?.contains("is healthy"));

    cluster.execute(DENY_PEEK).await?;
    for _ in 0..2 {
        let mut relay = cluster.start_relay().await?;
        relay.wait_log(UNPROVEN, LIMIT).await?;
        cluster.deliver(&relay).await?;
        cluster.kill_relay(&mut relay).await?;
    }
    let unproven = cluster.program().expect(&["recover", "--dry-run"]).await?;
    ensure!(unproven.contains("has no recorded gap"), "{unproven}");
    cluster.verify(0.into()).await.map(drop)
}

mod extended {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_slot_that_waits_for_standbys_is_proven_even_without_them() -> Result<()> {
        let mut cluster = Cluster::with_standby("healthy_failover", PostgresOptions::version(18)?).await?;
        cluster.set(0, "synchronized_standby_slots", "node1")?;
        restart(&cluster, 2).await?;

        cluster.nodes[1].stop(Stop::Fast).await?;
        let relay = cluster.program().run()?;
        relay.wait_log("the replication slot streams", LIMIT).await?;
        cluster.nodes[1].start_again().await?;
        expect_proof(&cluster, &relay).await?;
        cluster.verify(0.into()).await.map(drop)
    }
}
