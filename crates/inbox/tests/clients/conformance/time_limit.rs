//! A handler that hangs, a process that freezes and a connection that goes silent hold up nothing for long.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::consumer::Message;
use tokio::time::Instant;

use crate::env::{TestEnv, aggregate, alone, message, typed};
use crate::loops::{Consumer, Loop, SHORT_LIMIT, SHORT_TIMEOUT, Subject};
use crate::modes::Mode;
use crate::remote_service::RemoteService;

/// How much longer than the time limit other aggregates may wait on a busy machine.
const SLACK: Duration = Duration::from_secs(12);

/// Whether the error of the message `hung` names the option, in any language's spelling.
const NAMES_THE_OPTION: &str = "
    select bool_or(last_error ~* 'handler_?timeout|handle_limit' and reason = 'failed')
    from postrider.inbox_deferred where message_id = 'hung'";

async fn start(subject: Subject, env: &TestEnv) -> Result<Consumer> {
    subject.start_with(env, |it| it.handler_timeout = Some(SHORT_LIMIT)).await
}

async fn wait_effect(env: &TestEnv, id: &str) -> Result<()> {
    env.wait_until(&format!("select count(*) > 0 from handled where id = '{id}'")).await
}

pub(super) async fn a_hung_handler_fails_at_its_time_limit(subject: Subject) -> Result<()> {
    let batches = Subject { mode: Mode { workers: 1, batch_size: 10, ..subject.mode }, ..subject };
    tokio::try_join!(
        async { check_delivery_and_retry(subject.with_workers(1)).await.context("with one worker") },
        async { check_batch(batches).await.context("in a batch") },
    )
    .map(drop)
}

/// With one worker, a retry excludes the deliveries too.
async fn check_delivery_and_retry(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let service = RemoteService::start(usize::MAX).await?;
    let consumer = start(subject, &env).await?;
    let successor = Message { headers: aggregate("hung"), ..typed("successor", "later") };
    env.send([service.message("hung"), successor]).await?;
    for (call, id) in [(1, "delivery"), (2, "retry")] {
        service.wait_calls(call).await?;
        env.send([alone(id, "placed", "{}")]).await?;
        let sent = Instant::now();
        wait_effect(&env, id).await?;
        ensure!(sent.elapsed() < SHORT_LIMIT + SLACK, "a hung {id} has cost {:.0?}", sent.elapsed());
        env.wait_until(NAMES_THE_OPTION).await?;
    }
    env.wait_until("select max(attempts) >= 2 from postrider.inbox_deferred").await?;
    consumer.wait_status("ready").await?;

    // The calls that have timed out now return too, and must not commit.
    service.release();
    env.expect_handled("delivery retry hung successor").await?;
    consumer.stop().await
}

/// The first handlers together take longer than the limit.
async fn check_batch(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    let service = RemoteService::start(usize::MAX).await?;
    let slow = ["a", "b", "c", "d"].map(|id| alone(id, "busy", "900"));
    env.send(slow.into_iter().chain([service.message("hung"), alone("last", "placed", "{}")])).await?;
    let consumer = start(subject, &env).await?;
    wait_effect(&env, "last").await?;
    env.wait_until(NAMES_THE_OPTION).await?;
    let outcomes = consumer.lines("outcome ");
    ensure!(
        outcomes.iter().all(|line| line.ends_with(" process") || line.contains(" hung ")),
        "{outcomes:?}"
    );
    assert_eq!(env.text("select string_agg(id, ' ' order by position) from handled").await?, "a b c d last");
    Ok(())
}

pub(super) async fn many_stuck_calls_make_a_loop_unready(subject: Subject) -> Result<()> {
    const WORKERS: usize = 4;
    if subject.kind == Loop::Rust {
        return Ok(()); // It drops the future of a call, so none can be stuck.
    }
    let env = TestEnv::new().await?;
    let service = RemoteService::start(usize::MAX).await?;
    let consumer = start(subject.with_workers(WORKERS), &env).await?;
    env.send((0..2 * WORKERS).map(|number| service.message(&number.to_string()))).await?;
    consumer.wait_status("stuck").await?;
    ensure!(service.calls() >= WORKERS + 8, "the loop is not ready after {} calls", service.calls());
    env.send([message("healthy")]).await?;
    wait_effect(&env, "healthy").await?;
    service.release();
    consumer.wait_status("ready").await.map(drop)
}

pub(super) async fn a_frozen_process_gives_up_its_message(subject: Subject) -> Result<()> {
    const LARGE_RESULT: &str = "select repeat('x', 1000) from generate_series(1, 100000) where (select true from \
        pg_advisory_xact_lock_shared(1))";
    tokio::try_join!(
        async {
            check_frozen(subject, "select pg_advisory_xact_lock_shared(1)::text").await.context("while idle")
        },
        async { check_frozen(subject, LARGE_RESULT).await.context("during a large result") },
    )
    .map(drop)
}

/// The process freezes while its statement waits for a lock. No other process is running that could end its session.
async fn check_frozen(subject: Subject, statement: &str) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute("select pg_advisory_lock(1)").await?;
    let consumer = start(subject, &env).await?;
    env.send([alone("E-1", "query", statement)]).await?;
    env.wait_blocked(1).await?;
    consumer.freeze()?;
    env.execute("select pg_advisory_unlock(1)").await?;
    let frozen = Instant::now();
    env.wait_until(
        "select count(*) = 0 from pg_locks join pg_stat_activity using (pid)
         where datname = current_database() and relation = 'handled'::regclass",
    )
    .await?;
    ensure!(frozen.elapsed() < SHORT_LIMIT + 2 * SLACK, "the locks were held for {:.0?}", frozen.elapsed());
    Ok(())
}

/// The server commits, but its answer is lost. Until the loop has asked, that looks like a wait for a standby.
pub(super) async fn a_silent_connection_is_replaced_during_a_commit(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    env.execute(
        "create function wait_for_lock() returns trigger language plpgsql as
             $$ begin perform pg_advisory_xact_lock_shared(1); return null; end $$;
         create constraint trigger wait_for_lock after insert on handled initially deferred
             for each row execute function wait_for_lock();
         select pg_advisory_lock(1)",
    )
    .await?;
    let consumer = subject.start_with(&env, |it| it.statement_timeout = Some(SHORT_TIMEOUT)).await?;
    env.send([message("E-1")]).await?;
    env.wait_blocked(1).await?;
    consumer.database.silence(true);
    env.execute("select pg_advisory_unlock(1)").await?;
    env.expect_handled("E-1").await?;
    consumer.wait_line("status database").await?;
    consumer.wait_status("ready").await?;
    assert_eq!(env.number("select last_value from handled_position_seq").await?, 2, "{subject:?}");
    env.expect_no_failure().await
}

/// The only retry worker is in the handler, so no poll for retries can notice the silence.
pub(super) async fn a_silent_database_is_noticed_during_a_retry(subject: Subject) -> Result<()> {
    const FAIL_THEN_WAIT: &str =
        "select pg_advisory_xact_lock_shared(1 / (nextval('flaky_calls') > 1)::integer)::text";
    let env = TestEnv::new().await?;
    env.execute("select pg_advisory_lock(1)").await?;
    let consumer = subject
        .with_workers(1)
        .start_with(&env, |it| {
            it.statement_timeout = Some(SHORT_TIMEOUT);
            it.handler_timeout = Some(Duration::from_hours(1));
        })
        .await?;
    env.send([alone("E-1", "query", FAIL_THEN_WAIT)]).await?;
    env.wait_blocked(1).await?;
    consumer.database.stall();
    consumer.wait_status("database").await?;
    env.execute("select pg_advisory_unlock(1)").await?;
    consumer.database.resume();
    env.expect_handled("E-1").await?;
    consumer.wait_status("ready").await.map(drop)
}
