//! Conditions that are slow but healthy. Each lasts longer than the deadline, and no handler may run twice.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use testenv::Pooler;
use testenv::consumer::Message;
use tokio::runtime::Builder;
use tokio::task::spawn_blocking;

use crate::env::{PASSWORD, TestEnv, alone};
use crate::loops::{Consumer, DEADLINE, SHORT_TIMEOUT, Subject};

/// Long enough for a deadline to pass, and for a question about the late commit afterwards.
const SLOW: Duration = Duration::from_secs(12);

/// Makes the claim of the message `claim` take one second, and the commit of the message `commit` the given time.
/// `slow_phases` counts those that have begun.
async fn slow_down_phases(env: &TestEnv, commit: Duration) -> Result<()> {
    env.execute(&format!(
        "create sequence slow_phases;
         grant all on slow_phases to public;
         create function be_slow() returns trigger language plpgsql as $$
         begin
             perform nextval('public.slow_phases');
             perform pg_sleep(tg_argv[0]::float8);
             return new;
         end $$;
         create trigger slow_claim before insert on postrider.inbox
             for each row when (new.message_id = 'claim') execute function be_slow(1);
         create constraint trigger slow_commit after insert on handled initially deferred
             for each row when (new.id = 'commit') execute function be_slow({})",
        commit.as_secs()
    ))
    .await
}

/// A message whose handler lifts the statement timeout, and then runs this statement.
fn without_timeout(id: &str, statement: &str) -> Message {
    alone(id, "query", &format!("set local statement_timeout = 0\n{statement}"))
}

/// Three messages that are slow in a handler's statement, between its statements, and in the commit.
fn slow_messages(duration: Duration) -> [Message; 3] {
    let statement = format!("select nextval('slow_phases'), pg_sleep({})", duration.as_secs());
    [
        without_timeout("statement", &statement),
        alone("between", "busy", &duration.as_millis().to_string()),
        alone("commit", "placed", "{}"),
    ]
}

async fn start(subject: Subject, env: &TestEnv, port: u16) -> Result<Consumer> {
    let consumer = subject
        .start_at(env, port, |it| {
            it.statement_timeout = Some(SHORT_TIMEOUT);
            // The broker must not take a paused process for dead.
            it.amqp_url.push_str("?heartbeat=60");
        })
        .await?;
    consumer.wait_status("ready").await?;
    Ok(consumer)
}

async fn start_pooler(env: &TestEnv, size: usize) -> Result<Pooler> {
    Pooler::with_size(env.scope.addresses().postgres_port, &env.role, PASSWORD, size).await
}

/// Waits for this many effects, and checks that no handler has run twice and that the loop is ready afterwards.
async fn expect_one_run_each(env: &TestEnv, consumer: &Consumer, messages: u32) -> Result<()> {
    let runs = "(select last_value from handled_position_seq)";
    env.wait_until(&format!("select count(*) = {messages} or {runs} > {messages} from handled")).await?;
    let runs = env.number(runs).await?;
    let outcomes = consumer.lines("outcome ");
    ensure!(runs == messages, "the handlers of {messages} messages have run {runs} times: {outcomes:?}");
    consumer.wait_status("ready").await?;
    env.expect_no_failure().await
}

pub(super) async fn slow_phases_run_once(subject: Subject) -> Result<()> {
    let subject = subject.with_workers(4);
    tokio::try_join!(
        async { check_with_direct_connections(subject).await.context("with direct connections") },
        async { check_with_a_full_pool(subject).await.context("with a full pool") },
    )
    .map(drop)
}

async fn check_with_direct_connections(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    slow_down_phases(&env, SLOW).await?;
    let consumer = start(subject, &env, env.scope.addresses().postgres_port).await?;
    env.send(slow_messages(SLOW)).await?;
    expect_one_run_each(&env, &consumer, 3).await
}

/// Three transactions fill the pool, so the server cannot be asked about the commit. A fourth has to wait for a connection.
async fn check_with_a_full_pool(subject: Subject) -> Result<()> {
    let env = TestEnv::new().await?;
    slow_down_phases(&env, SLOW).await?;
    let pooler = start_pooler(&env, 3).await?;
    let consumer = start(subject, &env, pooler.port()).await?;
    env.send(slow_messages(SLOW)).await?;
    env.wait_until("select last_value >= 3 from handled_position_seq").await?;
    env.send([alone("waiting", "placed", "{}")]).await?;
    expect_one_run_each(&env, &consumer, 4).await
}

pub(super) async fn a_busy_process_runs_each_handler_once(subject: Subject) -> Result<()> {
    // Pausing the Rust driver blocks its thread, which the other loops' scenarios must not share.
    spawn_blocking(move || Builder::new_current_thread().enable_all().build()?.block_on(check_pause(subject)))
        .await?
}

/// The process runs no code for longer than the deadline, as with a busy event loop or a long garbage collection.
/// Meanwhile the answers to a claim, a statement and a commit arrive, and their sessions become idle.
async fn check_pause(subject: Subject) -> Result<()> {
    const PHASE: Duration = Duration::from_secs(1);
    let env = TestEnv::new().await?;
    slow_down_phases(&env, PHASE).await?;
    let consumer = start(subject.with_workers(4), &env, env.scope.addresses().postgres_port).await?;
    env.send(slow_messages(PHASE).into_iter().chain([alone("claim", "placed", "{}")])).await?;
    env.wait_until("select last_value >= 3 from slow_phases").await?;
    consumer.pause(DEADLINE + 3 * PHASE).await?;
    expect_one_run_each(&env, &consumer, 4).await
}
