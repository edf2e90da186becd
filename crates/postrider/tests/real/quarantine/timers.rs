//! Timers by name, reused ids, the clean-up of their records, and warnings about events that would be early.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use testenv::consumer::drain;
use testenv::eventually;

use crate::support::{LIMIT, TestEnv, expect};

const PARTITIONED: &str = include_str!("../../../../../sql/outbox_partitioned.sql");

const ID: &str = "5b0c1a9e-7f0e-4f6e-9a54-2f1f3b6f8a11";

/// Sets the timer `abandoned` of a cart to tomorrow.
fn schedule(cart: &str, payload: u32) -> String {
    format!(
        "select postrider.schedule('cart', '{cart}', 'abandoned', '{payload}', now() + interval '1 day')::text"
    )
}

/// Writes an event with the id [`ID`] that is due tomorrow.
fn emit_with_id(payload: u32) -> String {
    format!(
        "select postrider.emit('cart', 'reused', 'abandoned', '{payload}', '{ID}', due_at => now() + interval '1 day')"
    )
}

/// Sends all pending events, and returns their bodies.
async fn send_pending(env: &TestEnv) -> Result<Vec<String>> {
    env.wait_acknowledged().await?;
    env.expect_empty_queue().await?;
    expect(&env.admin, "scheduled send --all", 0).await?;
    let mut bodies: Vec<_> = drain(&env.queue)
        .await?
        .iter()
        .map(|delivery| String::from_utf8_lossy(&delivery.body).into_owned())
        .collect();
    bodies.sort();
    Ok(bodies)
}

#[tokio::test]
async fn a_writer_replaces_and_cancels_timers_by_name() -> Result<()> {
    let env = TestEnv::new("timers").await?;
    let mut relay = env.start_relay().await?;
    for statements in [
        schedule("1", 1),
        [schedule("1", 2), schedule("2", 3), schedule("1", 4), schedule("1", 5)].join(";"),
        "select postrider.schedule('cart', '1', 'abandoned', '6', 'infinity', name => 'final')".to_owned(),
        "select postrider.cancel('cart', '2', 'abandoned'), postrider.cancel('cart', '3', 'abandoned')"
            .to_owned(),
        format!("savepoint s; {}; rollback to s", schedule("1", 7)),
        "select postrider.schedule('cart', repeat('x', 100000), 'abandoned', '8', 'infinity')".to_owned(),
        "select postrider.cancel('cart', repeat('x', 100000), 'abandoned')".to_owned(),
    ] {
        env.execute(&format!("begin; set local role WRITER_ROLE; {statements}; commit")).await?;
    }
    assert_eq!(send_pending(&env).await?, ["5", "6"]);

    env.execute(&schedule("4", 9)).await?;
    let soon = "select postrider.schedule('cart', '4', 'abandoned', '10', now() + interval '1 second')::text";
    env.wait_message(&env.text(soon).await?).await?;
    assert!(send_pending(&env).await?.is_empty());
    let error = env.text("select postrider.schedule('cart', '1', 'abandoned', '{}', null)::text").await;
    ensure!(format!("{error:?}").contains("due_at must not be null"), "{error:?}");
    relay.expect_drain().await
}

#[tokio::test]
async fn the_last_of_concurrent_calls_to_commit_wins() -> Result<()> {
    let env = TestEnv::new("timer race").await?;
    let cancel = "select postrider.cancel('cart', 'cancelled', 'abandoned')".to_owned();
    let waiting = "select count(*)::text from pg_stat_activity where datname = current_database() and wait_event_type = 'Lock'";
    let (first, second) = (env.scope.connect().await?, env.scope.connect().await?);
    for (earlier, later) in
        [(schedule("replaced", 1), schedule("replaced", 2)), (schedule("cancelled", 3), cancel)]
    {
        first.batch_execute(&format!("begin; {earlier}")).await?;
        let commit = async {
            eventually("the second call to wait", LIMIT, async || {
                Ok((env.text(waiting).await? == "1").then_some(()))
            })
            .await?;
            anyhow::Ok(first.batch_execute("commit").await?)
        };
        tokio::try_join!(commit, async { Ok(second.batch_execute(&later).await?) })?;
    }
    let writer = async |_| {
        let sql = env.scope.connect().await?;
        sql.batch_execute(&format!("begin; {}; commit;", schedule("contended", 4)).repeat(20)).await?;
        anyhow::Ok(())
    };
    try_join_all((0..4).map(writer)).await?;
    let mut relay = env.start_relay().await?;
    assert_eq!(send_pending(&env).await?, ["2", "4"]);
    relay.expect_drain().await
}

#[tokio::test]
async fn only_the_last_version_of_a_reused_id_is_sent() -> Result<()> {
    let env = TestEnv::new("reused id").await?;
    let mut relay = env.start_relay().await?;
    let cancel =
        format!("select postrider.cancel('{ID}'), postrider.cancel('{ID}'); delete from postrider.outbox");
    env.execute(&[emit_with_id(1), cancel.clone(), emit_with_id(2), cancel, emit_with_id(3)].join(";"))
        .await?;
    assert_eq!(send_pending(&env).await?, ["3"]);
    assert_eq!(env.text("select count(*)::text from postrider.cancellation where not reused").await?, "2");
    relay.expect_drain().await
}

#[tokio::test]
async fn a_recovery_does_not_revive_earlier_versions_in_the_partitioned_outbox() -> Result<()> {
    let env = TestEnv::with_tables("timer recovery", PARTITIONED, &[]).await?;
    expect(&env.admin, "slot drop --yes", 0).await?;
    for statement in [
        emit_with_id(1),
        format!("select postrider.cancel('{ID}')"),
        emit_with_id(2),
        schedule("1", 3),
        schedule("1", 4),
    ] {
        env.execute(&statement).await?;
    }
    env.recover_after_deletions().await?;
    let mut relay = env.start_relay().await?;
    assert_eq!(send_pending(&env).await?, ["2", "4"]);
    relay.expect_drain().await
}

#[tokio::test]
async fn init_grants_each_variant_of_cancel() -> Result<()> {
    let env = TestEnv::new("cancel grants").await?;
    env.execute(
        "drop function postrider.cancel(text, text, text), postrider.schedule, postrider.replace_timer;
         drop table postrider.timer;
         alter default privileges revoke execute on functions from public",
    )
    .await?;
    expect(&env.admin, "init", 0).await?;
    let cancel = "select postrider.cancel('cart', '1', 'abandoned')";
    env.execute(&format!("begin; set local role WRITER_ROLE; {}; {cancel}; commit", schedule("1", 1))).await
}

#[tokio::test]
async fn the_cleanup_skips_a_table_that_is_dropped_while_it_waits() -> Result<()> {
    let env = TestEnv::new("dropped timers").await?;
    env.start_relay().await?.expect_drain().await?;
    env.execute("begin; drop table postrider.timer").await?;
    let commit = async {
        let is_waiting = "select exists (select from pg_locks where not granted
          and pg_backend_pid() = any (pg_blocking_pids(pid)))::text";
        eventually("the clean-up to wait for the table", LIMIT, async || {
            Ok((env.text(is_waiting).await? == "true").then_some(()))
        })
        .await?;
        env.execute("commit").await
    };
    tokio::try_join!(expect(&env.admin, "prune --older-than 1d --yes", 0), commit).map(drop)
}

#[tokio::test]
async fn lateness_includes_an_event_that_is_not_stored_yet() -> Result<()> {
    let env = TestEnv::new("late unstored").await?;
    let mut relay = env.start_relay().await?;
    let lock = env.scope.connect().await?;
    lock.batch_execute("begin; lock table postrider.quarantine in share mode").await?;
    let id = env
        .text("select postrider.schedule('cart', '1', 'abandoned', '{}', now() + interval '1 second')::text")
        .await?;
    eventually("the lateness to grow", LIMIT, async || {
        Ok((relay.metric("postrider_scheduled_late_seconds").await? > 0.2).then_some(()))
    })
    .await?;
    lock.batch_execute("rollback").await?;
    env.wait_message(&id).await?;
    relay.wait_metric("postrider_scheduled_late_seconds", &[], 0.0).await?;
    relay.expect_drain().await
}

#[tokio::test]
async fn run_and_doctor_warn_about_due_times_that_would_be_misread() -> Result<()> {
    let table = "create table events (id uuid primary key default gen_random_uuid(), aggregate_type text default 'cart',
        aggregate_id text default '1', event_type text default 'abandoned', payload json, send_at timestamp)";
    let env =
        TestEnv::with_tables("early", table, &[("outbox.table", "public.events"), ("outbox.due", "send_at")])
            .await?;
    let warnings = async |env: &TestEnv| {
        let (report, _) = expect(&env.admin, "doctor", 0).await?;
        anyhow::Ok(report.lines().filter(|line| line.contains("PR-130")).collect::<String>())
    };
    let expect_warning = async |env: &TestEnv, text: &str| {
        let found = warnings(env).await?;
        ensure!(found.contains(text), "{text}: {found}");
        Ok(())
    };
    expect_warning(&env, "has no time zone").await?;
    let mut relay = env.start_relay().await?;
    relay.wait_log("has no time zone", LIMIT).await?;

    env.execute("alter table events alter send_at type timestamptz; insert into events (send_at) values (now() + interval '1 day')").await?;
    env.wait_acknowledged().await?;
    assert_eq!(warnings(&env).await?, "");
    env.execute(
        "set local postrider.correct_timers = on; update events set send_at = send_at + interval '1 day'",
    )
    .await?;
    expect_warning(&env, "was updated for a pending event").await?;

    env.execute("alter table events alter send_at type text; insert into events (send_at) values ('2020-01-01T09:00')").await?;
    expect_warning(&env, "without an offset").await?;
    relay.wait_log("a due time has no offset", LIMIT).await?;
    relay.expect_drain().await
}

mod extended {
    use super::*;

    /// Restarts the relay until the query returns `expected`. A relay stores a checkpoint when it stops, and cleans up
    /// when it starts.
    async fn wait_for_cleanup(env: &TestEnv, query: &str, expected: &str) -> Result<()> {
        eventually("the records to be deleted", LIMIT * 4, async || {
            let mut relay = env.start_relay().await?;
            env.execute("checkpoint").await?;
            env.wait_acknowledged().await?;
            relay.expect_drain().await?;
            Ok((env.text(query).await? == expected).then_some(()))
        })
        .await
    }

    #[tokio::test]
    async fn the_relay_deletes_the_records_that_cannot_matter() -> Result<()> {
        let env = TestEnv::new("timer cleanup").await?;
        let cancel = format!("select postrider.cancel('{ID}'); delete from postrider.outbox");
        for version in 1..=5 {
            env.execute(&format!(
                "{}; {cancel}; {}",
                schedule("pending", version),
                emit_with_id(10 + version)
            ))
            .await?;
        }
        let in_outbox = env.text(&schedule("cancelled", 20)).await?;
        env.execute("select postrider.cancel('cart', 'cancelled', 'abandoned')").await?;
        let counts = "select concat_ws(' ', (select count(*) from postrider.timer), (select count(*) from postrider.cancellation),
            (select count(*) from postrider.quarantine where state = 'cancelled'))";
        // The reused id keeps its last two records and its last cancelled version.
        wait_for_cleanup(&env, counts, "1 3 2").await?;
        let kept = env.text("select string_agg(outbox_id, ' ') from postrider.cancellation").await?;
        assert_eq!(kept.split(' ').collect::<BTreeSet<_>>(), [ID, &in_outbox].into());

        let mut relay = env.start_relay().await?;
        env.execute(&schedule("pending", 6)).await?;
        assert_eq!(send_pending(&env).await?, ["15", "6"]);
        // The relay marks the replaced event at its next survey, which the short runs below do not reach.
        let scheduled = "select count(*)::text from postrider.quarantine where state = 'scheduled'";
        eventually("the replaced event to be marked", LIMIT, async || {
            Ok((env.text(scheduled).await? == "0").then_some(()))
        })
        .await?;
        relay.expect_drain().await?;
        env.execute(
            "select postrider.schedule('cart', 'due', 'abandoned', '0', now()); delete from postrider.outbox",
        )
        .await?;
        // The timer that was sent early stays until its due time, so that it can cancel a replayed copy.
        wait_for_cleanup(&env, counts, "1 0 0").await
    }
}
