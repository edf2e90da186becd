//! The relay follows a promotion, and records a gap exactly when it cannot prove that the slot skips nothing.

use std::collections::BTreeSet;

use anyhow::Result;
use testenv::consumer::drain;
use testenv::{LIMIT, PostgresOptions, Stop};

use super::cluster::Cluster;

async fn with_copied_slot(test: &str) -> Result<Cluster> {
    let mut cluster = Cluster::with_standby(test, PostgresOptions::default()).await?;
    cluster.copy_slot(1).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_relay_continues_on_a_copied_slot() -> Result<()> {
    let mut cluster = Cluster::with_standby("copied", PostgresOptions::default()).await?;
    cluster.expect_finding("PR-052", "is missing on the standby").await?;
    cluster.copy_slot(1).await?;
    let relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    // The copy is ahead of the stored checkpoint, so only the running relay can verify it.
    let copy = cluster.deliver(&relay).await?;
    cluster.advance_copy(1, copy).await?;
    cluster.deliver(&relay).await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    cluster.deliver(&relay).await?;
    assert_eq!(cluster.verify(copy).await?.duplicates, 0, "the stored position is beyond the copy");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_relay_verifies_the_slot_against_its_checkpoint() -> Result<()> {
    let mut cluster = with_copied_slot("restarted").await?;
    cluster.write().await?;
    let copy = cluster.wal_end().await?;
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    cluster.wait_until(0, &format!("select lsn >= '{copy}' from postrider.acknowledgement")).await?;
    relay.kill().await?;
    cluster.write().await?;
    cluster.advance_copy(1, copy).await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.verify(copy).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_skips_events_before_the_switch_point_is_kept_with_a_gap() -> Result<()> {
    let mut cluster = with_copied_slot("skipping").await?;
    cluster.env.set("recover.auto", "false");
    cluster.write().await?;
    cluster.advance_copy(1, cluster.wal_end().await?).await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    // An init container must not fail, or hide the gap.
    cluster.admin().expect(&["init"]).await?;
    let mut relay = cluster.start_relay().await?;
    relay.wait_log("recorded a gap", LIMIT).await?;
    relay.terminate(LIMIT).await?;
    assert!(cluster.has_gap().await?);
    cluster.admin().expect(&["recover"]).await?;
    cluster.verify_recovered().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_leaves_an_unfenced_primary_and_never_returns() -> Result<()> {
    let mut cluster = with_copied_slot("unfenced").await?;
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    cluster.wait_replayed(1).await?;
    cluster.promote(1).await?;
    cluster.deliver(&relay).await?;
    relay.wait_log("there are two primaries", LIMIT).await?;

    cluster.nodes[1].stop(Stop::Fast).await?;
    relay.wait_log("is a former primary on timeline 1", LIMIT).await?;
    relay.wait_reason("postgres", LIMIT).await?;
    cluster.nodes[1].start_again().await?;
    cluster.deliver(&relay).await?;

    // A new process also finds the higher timeline, although the former primary is listed first.
    relay.terminate(LIMIT).await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    cluster.expect_finding("PR-051", "there are two primaries").await?;
    cluster.verify(0.into()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_ids_are_the_same_after_a_promotion() -> Result<()> {
    let mut cluster = with_copied_slot("generated_ids").await?;
    cluster.env.set("outbox.id", "");
    let mut relay = cluster.start_relay().await?;
    cluster.deliver(&relay).await?;
    cluster.kill_relay(&mut relay).await?;
    // Without its stored position, the next relay starts at the copy of the slot.
    cluster.execute("delete from postrider.acknowledgement").await?;
    cluster.fail_over(1, Stop::Immediate).await?;
    cluster.deliver(&cluster.start_relay().await?).await?;
    let deliveries = drain(&cluster.env.queue).await?;
    assert!(deliveries.len() >= 120, "the first 40 events are sent twice");
    let ids: BTreeSet<_> = deliveries.iter().map(testenv::consumer::Delivery::message_id).collect();
    let on_timeline = |timeline| ids.iter().filter(|id| id.split('/').nth(1) == Some(timeline)).count();
    assert_eq!((on_timeline("1"), on_timeline("2")), (40, 40));
    Ok(())
}

mod extended {
    use super::*;
    use crate::recovery::scheduled::Reminders;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_standby_relay_leaves_an_unfenced_primary() -> Result<()> {
        let mut cluster = with_copied_slot("left_behind").await?;
        // The active relay knows only the first host, and keeps its slot there.
        let _active = cluster.env.start_relay().await?;
        let mut standby = cluster.program().run()?;
        standby.wait_reason("standby", LIMIT).await?;
        cluster.wait_replayed(1).await?;
        cluster.promote(1).await?;
        cluster.deliver(&standby).await?;
        cluster.verify(0.into()).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_standby_relay_follows_a_promotion_with_what_it_has_seen_delivered() -> Result<()> {
        let mut cluster = with_copied_slot("watching").await?;
        let active = cluster.env.start_relay().await?;
        let mut standby = cluster.program().run()?;
        standby.wait_reason("standby", LIMIT).await?;
        let copy = cluster.deliver(&active).await?;
        for _ in 0..2 {
            let now = cluster.env.text("select now()::text").await?;
            let has_asked = format!(
                "select count(*) > 0 from pg_stat_activity
                 where usename = 'postrider_relay' and query like '%is_in_place%' and query_start > '{now}'"
            );
            cluster.wait_until(0, &has_asked).await?;
        }
        // Without a stored position, only the standby can verify the copy.
        active.signal(nix::sys::signal::Signal::SIGSTOP)?;
        cluster.execute("delete from postrider.acknowledgement").await?;
        cluster.advance_copy(1, copy).await?;
        cluster.fail_over(1, Stop::Immediate).await?;
        standby.wait_log("its slot skips no event", LIMIT).await?;
        cluster.deliver(&standby).await?;
        cluster.verify(copy).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn scheduled_events_and_cancellations_survive_a_promotion() -> Result<()> {
        let mut cluster = with_copied_slot("scheduled").await?;
        let mut relay = cluster.start_relay().await?;
        let mut reminders = Reminders::store(&cluster.env).await?;
        relay.kill().await?;
        reminders.add_unread(&cluster.env).await?;
        cluster.fail_over(1, Stop::Immediate).await?;
        (cluster.env.sql, cluster.env.base.admin) = (cluster.sql(1).await?, cluster.admin());
        let _relay = cluster.start_relay().await?;
        reminders.verify(&cluster.env).await.map(drop)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_switchover_and_back_continues_on_the_first_primarys_own_slot() -> Result<()> {
        let mut cluster = Cluster::with_standby("switchback", PostgresOptions::version(18)?).await?;
        let relay = cluster.start_relay().await?;
        cluster.set(0, "sync_replication_slots", "on")?;
        cluster.synchronize_slot(1, &relay).await?;
        cluster.fail_over(1, Stop::Fast).await?;
        cluster.start_as_standby(0).await?;
        cluster.deliver(&relay).await?;
        cluster.expect_finding("PR-052", "is not synchronized on the standby").await?;
        cluster.fail_over(0, Stop::Fast).await?;
        cluster.deliver(&relay).await?;
        cluster.verify(0.into()).await.map(drop)
    }
}
