//! Listing, advancing and dropping slots.

use anyhow::{Context as _, Result};
use postrider_postgres::{AdvanceTo, Error, Reason, setup};
use postrider_relay::Lsn;
use testenv::Sql;

use crate::support::{TestEnv, expect_fatal, receives, shared, socket_url};

#[tokio::test(flavor = "multi_thread")]
async fn slots_are_listed() -> Result<()> {
    let env = TestEnv::ready("listed").await?;
    env.execute("select pg_create_physical_replication_slot('listed_physical')").await?;
    env.insert("pending").await?;
    let slots = setup::slot_list(&env.admin().await?).await?;
    let ours = slots.iter().find(|slot| slot.name == "listed").context("find our slot")?;
    assert!(ours.recorded && ours.lag_bytes > Some(0) && ours.retained_bytes >= ours.lag_bytes, "{ours:?}");
    assert_eq!((ours.plugin.as_deref(), ours.database.as_deref()), (Some("pgoutput"), Some("listed")));
    let physical = slots.iter().find(|slot| slot.name == "listed_physical").context("find the other")?;
    assert!(
        !physical.recorded && physical.plugin.is_none() && physical.restart_lsn.is_none(),
        "{physical:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_advanced_slot_is_still_the_recorded_one() -> Result<()> {
    let env = TestEnv::ready("advanced").await?;
    env.insert("skipped").await?;
    let admin = env.admin().await?;
    let position = setup::slot_advance(&admin, "advanced", AdvanceTo::End).await?;
    assert_eq!(env.inspect().await?.slot.and_then(|slot| slot.confirmed_flush_lsn), Some(position));
    let (_admin, mut stream) = env.run().await?;
    env.insert("read").await?;
    receives(&mut stream, "read").await?;
    let end = env.inspect().await?.wal_lsn;
    match setup::slot_advance(&admin, "advanced", AdvanceTo::Lsn(end)).await {
        Err(Error::Standby { pid }) => assert_eq!(pid, Some(stream.walsender_pid())),
        other => panic!("{other:?}"),
    }
    Ok(())
}

/// The commit that records the advance flushes more WAL, so the end of the WAL moves during the command.
#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_is_advanced_beyond_the_flushed_wal_is_still_the_recorded_one() -> Result<()> {
    let env = TestEnv::ready("beyond").await?;
    env.insert("skipped").await?;
    let future = Lsn(env.inspect().await?.wal_lsn.0 + (1 << 40));
    setup::slot_advance(&env.admin().await?, "beyond", AdvanceTo::Lsn(future)).await?;
    let (_admin, mut stream) = env.run().await?;
    env.insert("read").await?;
    receives(&mut stream, "read").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_in_use_is_not_dropped() -> Result<()> {
    let env = TestEnv::ready("dropped").await?;
    let (admin, stream) = env.run().await?;
    match setup::slot_drop(&admin, "dropped").await {
        Err(Error::Standby { pid }) => assert_eq!(pid, Some(stream.walsender_pid())),
        other => panic!("{other:?}"),
    }
    drop(stream);
    env.slot_is_free().await?;
    assert!(setup::slot_drop(&admin, "dropped").await?);
    assert!(!setup::slot_drop(&admin, "dropped").await?);
    let problem = expect_fatal(env.run().await)?;
    assert_eq!(problem.reason, Reason::NoSlot, "{problem}");
    assert!(problem.why.contains("dropped"), "{problem}");
    env.fix_and_stream(problem).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backslash_in_the_name_of_another_database_does_not_break_the_list() -> Result<()> {
    let env = TestEnv::ready("backslash").await?;
    env.execute(r#"create database "a\b" template template0 encoding 'LATIN1' locale 'C'"#).await?;
    let other = Sql::connect(&socket_url(shared().await?, "postgres", "a%5Cb")).await?;
    other.batch_execute("select pg_create_logical_replication_slot('backslash_other', 'pgoutput')").await?;
    let slots = setup::slot_list(&env.admin().await?).await?;
    assert!(slots.iter().any(|slot| slot.name == "backslash_other" && slot.elsewhere));
    Ok(())
}
