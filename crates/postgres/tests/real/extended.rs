//! The oldest and newest supported PostgreSQL versions.

use anyhow::{Context as _, Result};
use postrider_postgres::{Reason, preflight};
use testenv::{Postgres, PostgresOptions, install};

use crate::support::{LIMIT, TestEnv, expect_fatal, options, receive_commit, receives};

async fn exercise(bin: std::path::PathBuf, major: u32) -> Result<()> {
    let server = Postgres::start(PostgresOptions { bin: Some(bin), ..options() }).await?;
    let env = TestEnv::ready_on(&server, "version").await?;
    let (admin, mut stream) = env.run().await?;
    assert_eq!(admin.version(), major);
    crate::settings::assert_all_reviewed(&env).await?;
    env.insert("one").await?;
    let end = receive_commit(&mut stream, "one").await?;
    let inspection = preflight::check(&admin, &env.target, Some(stream.walsender_pid())).await?;
    let slot = inspection.slot.context("find the slot")?;
    assert_eq!(slot.failover, (major >= 17).then_some(true));
    // `sent_lsn` is visible only with `pg_read_all_stats`.
    assert_eq!(slot.sent_lsn, None);
    // The server updates it after sending.
    testenv::eventually("the server to say how far it has sent", LIMIT, async || {
        let slot = env.inspect().await?.slot.context("find the slot")?;
        Ok(slot.sent_lsn.filter(|&sent| sent >= end))
    })
    .await?;
    env.close_at(stream, end).await?;

    // The slot is replaced after a relay was killed.
    let (admin, mut stream) = env.run().await?;
    env.insert("two").await?;
    receives(&mut stream, "two").await?;
    testenv::eventually("the count to be recorded", LIMIT, async || {
        let inspection = preflight::check(&admin, &env.target, Some(stream.walsender_pid())).await?;
        Ok(inspection.record.filter(|record| record.decoded_txns > 0))
    })
    .await?;
    drop(stream);
    env.slot_is_free().await?;
    env.execute("select pg_drop_replication_slot('version')").await?;
    env.execute("select pg_create_logical_replication_slot('version', 'pgoutput')").await?;
    // PostgreSQL 14 collects statistics every half second.
    testenv::eventually("the new slot's count", LIMIT, async || {
        let slot = env.inspect().await?.slot.context("find the slot")?;
        Ok((slot.decoded_txns == Some(0)).then_some(()))
    })
    .await?;
    env.expect_problem_and_fix(Reason::SlotReplaced).await?;
    env.slot_is_free().await?;

    // Dropping the publication under a running relay is detected.
    let (admin, stream) = env.run().await?;
    env.execute("drop publication postrider").await?;
    env.insert("unpublished").await?;
    let problem = expect_fatal(preflight::check(&admin, &env.target, Some(stream.walsender_pid())).await)?;
    assert_eq!(problem.reason, Reason::NoPublication, "{problem}");
    drop(stream);
    env.slot_is_free().await?;
    env.fix_and_stream(problem).await?;
    env.slot_is_free().await?;
    let (_admin, stream) = env.run().await?;
    Box::pin(crate::quarantine::exercise(env, stream)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_14() -> Result<()> {
    Box::pin(exercise(tokio::task::spawn_blocking(install::postgres_14).await??, 14)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_18() -> Result<()> {
    Box::pin(exercise(tokio::task::spawn_blocking(install::postgres_18).await??, 18)).await
}
